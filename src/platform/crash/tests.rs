//! Tests of crashes and restarts. Each test runs itself again in a child process that crashes.

use std::{
    env, fs,
    io::Write,
    os::{
        fd::AsRawFd,
        unix::{net::UnixStream, process::ExitStatusExt},
    },
    path::{Path, PathBuf},
    process::{self, Command, Output},
    thread,
    time::Duration,
};

use super::{StoreAccess, handler::RESTARTS_MAX, install};
use crate::restart;

/// Variable with the directory of a child process.
const DIRECTORY: &str = "CRASH_TEST_DIRECTORY";

/// Runs `child` in another process, which must not return from it.
fn run_child(dir: &Path, child: impl FnOnce(&Path)) -> Output {
    if let Some(child_dir) = env::var_os(DIRECTORY) {
        fs::remove_dir(dir).unwrap();
        child(&PathBuf::from(child_dir));
        process::exit(7);
    }
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", "--nocapture", thread::current().name().unwrap()]);
    command.env(DIRECTORY, dir).current_dir(dir);
    command.output().unwrap()
}

/// Reads a mapped page after the end of its file.
fn read_truncated_map() {
    use rustix::mm::{MapFlags, ProtFlags, mmap};
    let (file, anywhere) = (tempfile::tempfile().unwrap(), std::ptr::null_mut());
    // SAFETY: the page is mapped, so the read raises a signal and has no other effect.
    unsafe {
        let map = mmap(anywhere, 4096, ProtFlags::READ, MapFlags::SHARED, &file, 0);
        map.unwrap().cast::<u8>().read_volatile();
    }
}

/// Replaces standard error by a full socket, and returns its other end.
fn fill_stderr() -> UnixStream {
    let (mut full, unread) = UnixStream::pair().unwrap();
    full.set_nonblocking(true).unwrap();
    while full.write(&[0; 1024]).is_ok() {}
    full.set_nonblocking(false).unwrap();
    // SAFETY: the call only replaces a descriptor that no value owns.
    unsafe { libc::dup2(full.as_raw_fd(), libc::STDERR_FILENO) };
    unread
}

/// Goal: a crash in the store writes the marker and restarts the process, a limited number of
/// times. Each run has the same id and no descriptor of an earlier run.
#[test]
fn a_crash_in_the_store_restarts_the_process() {
    let dir = tempfile::tempdir().unwrap();
    let output = run_child(dir.path(), |dir| {
        restart::prepare();
        install(Some(&dir.join("DAMAGED")));
        // SAFETY: the call only opens a descriptor, without `O_CLOEXEC`.
        let descriptor = unsafe { libc::dup(0) };
        eprintln!("run {} {descriptor}", process::id());
        let crash = thread::spawn(|| {
            let _access = StoreAccess::begin();
            read_truncated_map();
        });
        crash.join().unwrap();
    });
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{text}");
    let runs: Vec<&str> = text.lines().filter(|it| it.starts_with("run ")).collect();
    assert_eq!(runs, [runs[0]; RESTARTS_MAX as usize + 1]);
    assert_eq!(text.matches("the store is damaged").count(), runs.len());
    let marker = fs::read_to_string(dir.path().join("DAMAGED")).unwrap();
    assert!(marker.contains("SIGBUS"), "{marker}");
}

#[test]
fn a_stopping_process_is_not_restarted() {
    let dir = tempfile::tempdir().unwrap();
    let output = run_child(dir.path(), |dir| {
        restart::prepare();
        install(Some(&dir.join("DAMAGED")));
        restart::cancel();
        let _access = StoreAccess::begin();
        read_truncated_map();
    });
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert_eq!(text.matches("the store is damaged").count(), 1);
    assert!(dir.path().join("DAMAGED").exists());
}

#[test]
fn a_panic_in_the_store_ends_a_tool_with_a_message() {
    let dir = tempfile::tempdir().unwrap();
    let output = run_child(dir.path(), |_| {
        install(None);
        let _access = StoreAccess::begin();
        drop(StoreAccess::begin());
        panic!("an invalid page");
    });
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("Error: the store is damaged"), "{text}");
}

#[test]
fn other_crashes_are_not_reported_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    let output = run_child(dir.path(), |dir| {
        restart::prepare();
        install(Some(&dir.join("DAMAGED")));
        drop(StoreAccess::begin());
        process::abort();
    });
    assert_eq!(output.status.signal(), Some(libc::SIGABRT));
    assert!(!dir.path().join("DAMAGED").exists());
}

#[test]
fn a_panic_in_a_suspended_access_is_not_reported_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    let output = run_child(dir.path(), |dir| {
        install(Some(&dir.join("DAMAGED")));
        let _access = StoreAccess::begin();
        StoreAccess::suspend::<()>(|| panic!("a bug"));
    });
    assert_eq!(output.status.signal(), Some(libc::SIGABRT));
    assert!(!dir.path().join("DAMAGED").exists());
}

#[test]
fn a_lack_of_memory_is_not_reported_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    let output = run_child(dir.path(), |dir| {
        install(Some(&dir.join("DAMAGED")));
        let _access = StoreAccess::begin();
        // SAFETY: the call has no preconditions.
        let memory = unsafe { libmimalloc_sys::mi_malloc(isize::MAX as usize / 8) };
        assert!(memory.is_null());
        process::abort();
    });
    assert_eq!(output.status.signal(), Some(libc::SIGABRT));
    assert!(!dir.path().join("DAMAGED").exists());
}

#[test]
fn a_full_standard_error_does_not_block_the_report() {
    let dir = tempfile::tempdir().unwrap();
    let output = run_child(dir.path(), |dir| {
        install(Some(&dir.join("DAMAGED")));
        let _unread = fill_stderr();
        let _access = StoreAccess::begin();
        read_truncated_map();
    });
    assert_eq!(output.status.code(), Some(1));
    assert!(dir.path().join("DAMAGED").exists());
}

#[test]
fn a_full_standard_error_does_not_block_the_abort_for_a_lack_of_memory() {
    let dir = tempfile::tempdir().unwrap();
    let output = run_child(dir.path(), |dir| {
        install(Some(&dir.join("DAMAGED")));
        let _unread = fill_stderr();
        let _access = StoreAccess::begin();
        // SAFETY: the call has no preconditions.
        unsafe { libmimalloc_sys::mi_malloc(isize::MAX as usize / 8) };
    });
    assert_eq!(output.status.signal(), Some(libc::SIGABRT));
    assert!(!dir.path().join("DAMAGED").exists());
}

/// Method: the report of the first crash waits a second for standard error.
#[test]
fn a_main_thread_that_crashes_during_a_report_restarts_the_process() {
    let dir = tempfile::tempdir().unwrap();
    let output = run_child(dir.path(), |dir| {
        if dir.join("DAMAGED").exists() {
            return;
        }
        restart::prepare();
        install(Some(&dir.join("DAMAGED")));
        let _unread = fill_stderr();
        let crash = || {
            let _access = StoreAccess::begin();
            read_truncated_map();
        };
        thread::spawn(crash);
        thread::sleep(Duration::from_millis(200));
        crash();
    });
    assert_eq!(output.status.code(), Some(7), "{}", output.status);
}
