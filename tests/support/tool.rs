//! Runs `fatedctl` as a process.

use std::{
    process::{Command, ExitStatus},
    time::Duration,
};

use tokio::{
    runtime::Builder,
    signal::unix::{SignalKind, signal},
};

use super::{Process, TIMEOUT, log::END_MARKER};

/// A running command and its output. It is killed on drop.
#[derive(Debug)]
pub struct Tool(Process);

impl Tool {
    /// Starts the command.
    pub fn start(arguments: &[&str]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_fatedctl"));
        command.args(arguments).env_clear();
        command.env("PATH", std::env::var_os("PATH").unwrap_or_default());
        let mut process = Process::new(&arguments.join(" "));
        process.launch(&mut command).unwrap();
        Self(process)
    }

    /// Runs the command until it exits. Returns its exit code and its output.
    pub fn run(arguments: &[&str]) -> (i32, String) {
        let mut tool = Self::start(arguments);
        let status = tool.wait_exit();
        (status.code().unwrap_or(-1), tool.printed())
    }

    /// Runs the command until it exits. Returns its unchanged standard output if it succeeds.
    pub fn stdout(arguments: &[&str]) -> Option<String> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_fatedctl"));
        let output = command.args(arguments).env_clear().output();
        let output = output.expect("the binary was built with this test");
        let text = String::from_utf8(output.stdout).expect("the output is text");
        output.status.success().then_some(text)
    }

    /// Waits until a line with this text is printed.
    pub fn wait_line(&self, needle: &str, limit: Duration) -> String {
        self.0.wait_log(needle, limit)
    }

    /// Returns true if it has not exited yet.
    pub fn is_running(&mut self) -> bool {
        self.0.is_running()
    }

    /// Suspends it and waits until it has stopped.
    pub fn pause(&self) {
        self.0.pause();
    }

    /// Sends the signal with this name.
    pub fn signal(&self, name: &str) {
        self.0.signal(name);
    }

    /// Sends SIGTERM and waits until it exits.
    pub fn terminate(&mut self) -> ExitStatus {
        self.0.terminate(TIMEOUT)
    }

    /// Waits until it exits.
    pub fn wait_exit(&mut self) -> ExitStatus {
        self.0.wait_exit(TIMEOUT)
    }

    /// Returns the last lines of its output, without the end markers, whose position varies.
    pub fn printed(&self) -> String {
        let tail = self.0.log().tail();
        tail.replace(&format!("    {END_MARKER}\n"), "")
    }
}

/// Gives SIGHUP its default effect in new child processes, also if the tests run under `nohup`. A
/// child inherits an ignored signal, but not a handler.
pub fn enable_hangups() {
    if fated_platform::is_hangup_ignored() {
        let runtime = Builder::new_current_thread().enable_io().build().unwrap();
        drop(runtime.block_on(async { signal(SignalKind::hangup()).unwrap() }));
    }
}
