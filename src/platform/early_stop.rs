//! Ends a starting process at SIGTERM or SIGINT.
//!
//! Linux discards a signal to the first process of a container unless it has a handler. Such a
//! server could not be stopped while it reads its store, or waits for other members.

use std::{
    ffi::c_int,
    sync::atomic::{AtomicBool, Ordering},
};

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Makes both signals end the process at once with status 0, until [`disable`] is called. Replaces
/// their present handlers.
pub fn enable() {
    IS_ENABLED.store(true, Ordering::SeqCst);
    for signal in [libc::SIGTERM, libc::SIGINT] {
        // SAFETY: the handler has the required signature, and is async-signal-safe.
        unsafe { libc::signal(signal, on_signal as *const () as libc::sighandler_t) };
    }
}

/// Leaves the signals to handlers that were installed later. tokio's handler calls the earlier one.
pub fn disable() {
    IS_ENABLED.store(false, Ordering::SeqCst);
}

extern "C" fn on_signal(_signal: c_int) {
    if IS_ENABLED.load(Ordering::SeqCst) {
        // SAFETY: the call has no preconditions.
        unsafe { libc::_exit(0) }
    }
}

#[cfg(test)]
mod tests {
    use std::{env, process, thread};

    use super::*;

    /// Variable with the signal that a child process raises.
    const SIGNAL: &str = "EARLY_STOP_TEST_SIGNAL";

    /// Goal: a signal ends the process only while that is enabled. Method: run this test again in a
    /// child process that ignores the signal, as the first process of a container does.
    #[test]
    fn a_signal_ends_a_starting_process() {
        if let Ok(signal) = env::var(SIGNAL) {
            let signal: c_int = signal.parse().unwrap();
            // SAFETY: the call installs no handler.
            unsafe { libc::signal(signal, libc::SIG_IGN) };
            // SAFETY: the call accesses no memory.
            let raise = || unsafe { libc::raise(signal) };
            enable();
            disable();
            raise();
            eprintln!("survived");
            enable();
            raise();
            process::exit(7);
        }
        for signal in [libc::SIGTERM, libc::SIGINT] {
            let mut command = process::Command::new(env::current_exe().unwrap());
            command.args(["--exact", "--nocapture", thread::current().name().unwrap()]);
            let output = command.env(SIGNAL, signal.to_string()).output().unwrap();
            let text = String::from_utf8_lossy(&output.stderr);
            assert!(text.contains("survived"), "{text}");
            assert_eq!(output.status.code(), Some(0));
        }
    }
}
