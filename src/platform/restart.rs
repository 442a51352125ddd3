//! Replaces the process by a new run of the same program, with the same process id.
//!
//! [`prepare`] records everything that `execve` needs, so that [`exec`] allocates nothing and can
//! run in a signal handler. The new run has the arguments, the environment, the signal mask and the
//! descriptors that the first one inherited.
//!
//! Invariant: if the system has `/proc/self/exe`, the new run executes the same file, also after an
//! upgrade has replaced or removed it.

use std::{
    env,
    ffi::{CString, OsStr, c_char, c_int},
    fs, io,
    mem::MaybeUninit,
    os::unix::ffi::OsStrExt,
    ptr,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicPtr, Ordering},
    },
};

/// Variable with the number of consecutive runs that ended in a crash of the store.
pub(crate) const CRASHES_VARIABLE: &str = "_FATED_STORE_CRASHES";
/// Descriptors below this number are closed by a restart. Only LMDB opens files without
/// `O_CLOEXEC`, and it gets the lowest free numbers.
const DESCRIPTORS_MAX: c_int = 65_536;

static LAUNCH: OnceLock<Launch> = OnceLock::new();
static IS_CANCELED: AtomicBool = AtomicBool::new(false);

/// The state with which the process was started. The lists of C strings end with null pointers.
struct Launch {
    program: Option<CString>,
    arguments: Vec<AtomicPtr<c_char>>,
    /// Has a free slot before its end, for one more variable.
    variables: Vec<AtomicPtr<c_char>>,
    signal_mask: libc::sigset_t,
    descriptors: Vec<c_int>,
    /// The `pthread_t` of the main thread.
    thread: usize,
}

/// Records the program, its arguments and its environment. The main thread must call it before it
/// changes the environment or opens files.
pub fn prepare() {
    LAUNCH.get_or_init(|| {
        restore_process_name();
        let variables = env::vars_os().filter(|(name, _)| name != CRASHES_VARIABLE);
        let variables = variables.map(|(name, value)| [name, value].join(OsStr::new("=")));
        let mut variables = c_strings(variables);
        variables.push(AtomicPtr::default());
        let mut signal_mask = MaybeUninit::zeroed();
        // SAFETY: the call only stores the mask, and all zeros are a valid set as well.
        let signal_mask = unsafe {
            libc::pthread_sigmask(libc::SIG_BLOCK, ptr::null(), signal_mask.as_mut_ptr());
            signal_mask.assume_init()
        };
        let program = env::current_exe().ok();
        Launch {
            program: program.and_then(|path| CString::new(path.as_os_str().as_bytes()).ok()),
            arguments: c_strings(env::args_os()),
            variables,
            signal_mask,
            descriptors: open_descriptors(),
            thread: current_thread(),
        }
    });
}

/// Returns true if [`prepare`] was called. An embedded server is not prepared.
pub fn is_prepared() -> bool {
    LAUNCH.get().is_some()
}

/// Makes all later restarts fail. A new run would not continue a stop that a signal has begun.
pub fn cancel() {
    IS_CANCELED.store(true, Ordering::SeqCst);
}

/// Runs the program again. Returns only if that failed or nothing was prepared. Async-signal-safe.
///
/// The new run inherits the priority of the calling thread, which should be the main thread.
pub fn exec() -> io::Error {
    exec_with(ptr::null())
}

/// Runs the program again with an additional variable `NAME=value`, unless that is null.
pub(crate) fn exec_with(variable: *const c_char) -> io::Error {
    let Some(launch) = LAUNCH.get() else {
        return io::ErrorKind::Unsupported.into();
    };
    let slot = &launch.variables[launch.variables.len() - 2];
    slot.store(variable.cast_mut(), Ordering::SeqCst);
    for descriptor in (3..DESCRIPTORS_MAX).filter(|number| !launch.descriptors.contains(number)) {
        // SAFETY: the flag has no effect before `execve`. The call fails for an unused number.
        unsafe { libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
    if IS_CANCELED.load(Ordering::SeqCst) {
        return io::ErrorKind::Interrupted.into();
    }
    // SAFETY: the mask is initialized. A signal handler runs with blocked signals, which would stay
    // blocked in the new run.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &launch.signal_mask, ptr::null_mut()) };
    let (arguments, variables) = (launch.arguments.as_ptr(), launch.variables.as_ptr());
    let programs = [Some(c"/proc/self/exe"), launch.program.as_deref()];
    for program in programs.into_iter().flatten() {
        // SAFETY: an `AtomicPtr` has the layout of a pointer. Both lists end with a null pointer,
        // and their strings are never freed.
        unsafe { libc::execve(program.as_ptr(), arguments.cast(), variables.cast()) };
    }
    io::Error::last_os_error()
}

/// Returns the `pthread_t` of the thread that called [`prepare`].
pub(crate) fn main_thread() -> Option<usize> {
    LAUNCH.get().map(|launch| launch.thread)
}

/// Returns the `pthread_t` of the calling thread.
pub(crate) fn current_thread() -> usize {
    // SAFETY: the call has no preconditions.
    unsafe { libc::pthread_self() as usize }
}

/// Returns pointers to copies of the strings, followed by a null pointer.
fn c_strings(strings: impl Iterator<Item = impl AsRef<OsStr>>) -> Vec<AtomicPtr<c_char>> {
    let pointers = strings.map(|text| {
        let text = CString::new(text.as_ref().as_bytes());
        text.expect("the system passed a C string").into_raw()
    });
    let pointers = pointers.chain([ptr::null_mut()]);
    pointers.map(AtomicPtr::new).collect()
}

/// Returns the open descriptors. A flag can name one of them, as in `/dev/fd/3`.
fn open_descriptors() -> Vec<c_int> {
    let entries = fs::read_dir("/dev/fd").into_iter().flatten().flatten();
    let numbers = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut numbers: Vec<c_int> = numbers.collect();
    // SAFETY: the call only reads a flag. It fails for the descriptor of the listing.
    numbers.retain(|number| unsafe { libc::fcntl(*number, libc::F_GETFD) } >= 0);
    numbers
}

/// Restores the name that `ps` shows. Linux names a process after the path given to `execve`.
fn restore_process_name() {
    const NAME_FILE: &str = "/proc/self/comm";
    if fs::read(NAME_FILE).is_ok_and(|name| name == b"exe\n")
        && let Some(program) = env::args_os().next()
        && let Some(name) = std::path::Path::new(&program).file_name()
    {
        // The name is only informative.
        let _ = fs::write(NAME_FILE, name.as_bytes());
    }
}
