//! Runs the command under test, and passes signals to it.

use std::{ffi::OsString, fs::File, io, os::unix::process::ExitStatusExt};

use rustix::process::{Pid, Signal, getpgrp, kill_process};
use tokio::{
    process::Command,
    signal::unix::{self, SignalKind},
};

/// Receives the signals that end a run.
pub(crate) struct StopSignals {
    interrupt: unix::Signal,
    terminate: unix::Signal,
    hangup: unix::Signal,
}

impl StopSignals {
    pub fn install() -> io::Result<Self> {
        Ok(Self {
            interrupt: unix::signal(SignalKind::interrupt())?,
            terminate: unix::signal(SignalKind::terminate())?,
            hangup: unix::signal(SignalKind::hangup())?,
        })
    }

    pub async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupt.recv() => Signal::INT,
            _ = self.terminate.recv() => Signal::TERM,
            _ = self.hangup.recv() => Signal::HUP,
        }
    }
}

/// Runs a program and returns its exit code. It receives the first signal, and a second kills it.
pub(crate) async fn run(
    program: &OsString,
    arguments: &[OsString],
    variables: Vec<(String, String)>,
    signals: &mut StopSignals,
) -> io::Result<u8> {
    let mut command = Command::new(program);
    let mut child = command.args(arguments).envs(variables).spawn()?;
    let mut is_stopping = false;
    let status = loop {
        let signal = tokio::select! {
            biased;
            signal = signals.next() => if is_stopping { Signal::KILL } else { signal },
            status = child.wait() => break status?,
        };
        is_stopping = true;
        // The terminal sends Ctrl-C to the program as well.
        if !(signal == Signal::INT && is_in_foreground())
            && let Some(pid) = child.id().and_then(|id| Pid::from_raw(id as i32))
        {
            // Fails if the program has just ended.
            let _ = kill_process(pid, signal);
        }
    };
    Ok(match status.signal() {
        Some(signal) => signal_code(signal),
        None => status.code().map_or(1, |code| code as u8),
    })
}

/// Returns the exit code that a shell reports for a process that a signal has ended.
pub(crate) fn signal_code(signal: i32) -> u8 {
    (128 + signal) as u8
}

fn is_in_foreground() -> bool {
    File::open("/dev/tty").is_ok_and(|tty| rustix::termios::tcgetpgrp(tty) == Ok(getpgrp()))
}
