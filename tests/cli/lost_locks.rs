//! `lock` and `elect` report the loss of their key, whether they hold it or wait with it.

use std::{
    ffi::OsStr,
    io::Write,
    os::{
        fd::OwnedFd,
        unix::{ffi::OsStrExt, net::UnixStream},
    },
    process::Command,
    time::Duration,
};

use fated::pb::mvccpb::KeyValue;

use super::programs::WAIT_TIMEOUT;
use crate::support::{Client, Process, Server, Tool, wait_for};

/// Command that prints a line, and runs for about a minute unless it receives SIGTERM.
const JOB: &str = "trap 'echo terminated; exit 0' TERM; echo started; \
                   i=0; while [ $i -lt 300 ]; do sleep 0.2; i=$((i+1)); done";

fn start(server: &Server, arguments: &[&str]) -> Tool {
    Tool::start(&[&["--endpoints", &server.endpoint()], arguments].concat())
}

/// Starts a command whose writes to this file descriptor block while the returned socket is open.
fn start_blocked(server: &Server, descriptor: u8, arguments: &[&str]) -> (Process, UnixStream) {
    let (mut full, reader) = UnixStream::pair().unwrap();
    full.set_nonblocking(true).unwrap();
    while full.write_all(b"x").is_ok() {}
    full.set_nonblocking(false).unwrap();
    let mut command = Command::new("/bin/sh");
    command
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .args(["-c", &format!("exec \"$@\" {descriptor}>&0"), "sh"])
        .arg(env!("CARGO_BIN_EXE_fatedctl"))
        .args(["--endpoints", &server.endpoint()])
        .args(arguments);
    let mut process = Process::new(&arguments.join(" "));
    let spawn = |command: &mut Command| command.stdin(OwnedFd::from(full)).spawn();
    process.launch_with(&mut command, spawn).unwrap();
    (process, reader)
}

/// Waits until this many participants exist, and returns the key of the newest.
fn newest_key(client: &Client, prefix: &str, count: usize) -> KeyValue {
    let listed = || Some(client.prefix(prefix, false).ok()?.kvs).filter(|kvs| kvs.len() == count);
    let keys = wait_for(WAIT_TIMEOUT, listed).unwrap().into_iter();
    keys.max_by_key(|kv| kv.create_revision).unwrap()
}

#[track_caller]
fn assert_exit(tool: &mut Tool, code: i32, needle: &str) {
    let (status, printed) = (tool.wait_exit(), tool.printed());
    assert_eq!(status.code(), Some(code), "{printed}");
    assert!(printed.contains(needle), "{printed}");
}

#[test]
fn a_command_receives_the_signal_that_would_end_its_holder() {
    crate::support::enable_hangups();
    let server = Server::single(&[]);
    let job = JOB.replace("TERM", "TERM HUP");
    for signal in ["TERM", "HUP"] {
        let mut holder = start(&server, &["lock", "--ttl=600", "a", "--", "sh", "-c", &job]);
        holder.wait_line("started", WAIT_TIMEOUT);
        holder.signal(signal);
        assert_exit(&mut holder, 0, "terminated");
        assert_eq!(server.client().prefix("a/", false).unwrap().count, 0);
    }
}

#[test]
fn a_holder_and_its_command_ignore_a_hangup_under_nohup() {
    let server = Server::single(&[]);
    let output = Command::new("/bin/sh")
        .env_clear()
        .args(["-c", "trap '' HUP; exec \"$@\"", "sh"])
        .arg(env!("CARGO_BIN_EXE_fatedctl"))
        .args(["--endpoints", &server.endpoint(), "lock", "a", "--"])
        .args(["/bin/sh", "-c", "kill -HUP $PPID $$"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_command_receives_a_binary_key_unchanged() {
    let server = Server::single(&[]);
    let output = Command::new(env!("CARGO_BIN_EXE_fatedctl"))
        .env_clear()
        .args(["--endpoints", &server.endpoint(), "lock"])
        .arg(OsStr::from_bytes(b"a\xff"))
        .args(["--", "/bin/sh", "-c", "printf %s \"$ETCD_LOCK_KEY\""])
        .output()
        .unwrap();
    assert!(output.stdout.starts_with(b"a\xff/"), "{output:?}");
}

#[test]
fn a_command_is_terminated_when_its_lock_is_lost() {
    let mut server = Server::single(&[]);
    let client = server.client();
    for is_revoked in [true, false] {
        let mut holder = start(&server, &["lock", "--ttl=600", "a", "--", "sh", "-c", JOB]);
        holder.wait_line("started", WAIT_TIMEOUT);
        let key = newest_key(&client, "a/", 1);
        match is_revoked {
            true => drop(client.revoke(key.lease).unwrap()),
            false => drop(client.delete(key.key).unwrap()),
        }
        assert_exit(&mut holder, 5, "lost the lock a/");
        assert!(holder.printed().contains("terminated"));
    }
    let mut holder = start(&server, &["lock", "--ttl=5", "a", "--", "sh", "-c", JOB]);
    holder.wait_line("started", WAIT_TIMEOUT);
    server.kill();
    assert_exit(&mut holder, 5, "was not renewed");
}

#[test]
fn holders_and_waiters_exit_when_their_key_is_lost() {
    let server = Server::single(&[]);
    let client = server.client();
    for arguments in [["lock", "b", "--ttl=600"], ["elect", "b", "proposal"]] {
        let mut holder = start(&server, &arguments);
        holder.wait_line("b/", WAIT_TIMEOUT);
        let held = newest_key(&client, "b/", 1);
        let mut waiter = start(&server, &arguments);
        client.revoke(newest_key(&client, "b/", 2).lease).unwrap();
        assert_exit(&mut waiter, 1, "session is expired");
        assert!(holder.is_running());
        client.delete(held.key).unwrap();
        assert_exit(&mut holder, 1, "session expired");
    }
}

/// Goal: neither the warning of the outage nor that of the loss holds back the signal.
#[test]
fn a_command_is_terminated_although_standard_error_is_blocked() {
    let mut server = Server::single(&[]);
    let arguments = ["lock", "--ttl=5", "a", "--", "sh", "-c", JOB];
    let (holder, _reader) = start_blocked(&server, 2, &arguments);
    holder.wait_log("started", WAIT_TIMEOUT);
    server.kill();
    holder.wait_log("terminated", WAIT_TIMEOUT);
}

#[test]
fn leases_are_renewed_although_standard_output_is_blocked() {
    let server = Server::single(&[]);
    let client = server.client();
    let _holder = start_blocked(&server, 1, &["lock", "--ttl=5", "a"]);
    newest_key(&client, "a/", 1);
    let lease = format!("{:x}", client.grant(5, 0).unwrap().id);
    let _renewer = start_blocked(&server, 1, &["lease", "keep-alive", &lease]);
    std::thread::sleep(Duration::from_secs(7));
    assert_eq!(client.leases().unwrap().leases.len(), 2);
}
