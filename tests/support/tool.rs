//! Runs `fatedctl` as a process.

use std::{
    process::{Child, Command, ExitStatus, Stdio},
    thread::JoinHandle,
    time::Duration,
};

use super::{
    log::{END_MARKER, LogLines},
    wait_for,
};

/// Timeout for a command to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A running command and its output. It is killed on drop.
#[derive(Debug)]
pub struct Tool {
    name: String,
    child: Child,
    readers: Vec<JoinHandle<()>>,
    lines: LogLines,
}

impl Tool {
    /// Starts the command.
    pub fn start(arguments: &[&str]) -> Self {
        let mut child = Command::new(env!("CARGO_BIN_EXE_fatedctl"))
            .args(arguments)
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the binary was built with this test");
        let lines = LogLines::default();
        let errors = lines.collect(child.stderr.take().expect("the stream is piped"));
        let output = lines.collect(child.stdout.take().expect("the stream is piped"));
        Self {
            name: arguments.join(" "),
            child,
            readers: vec![errors, output],
            lines,
        }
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
        let found = self.lines.wait(0, needle, limit);
        found.unwrap_or_else(|| panic!("{}: no {needle:?}:\n{}", self.name, self.lines.tail()))
    }

    /// Returns true if it has not exited yet.
    pub fn is_running(&mut self) -> bool {
        self.child
            .try_wait()
            .expect("the child's status is readable")
            .is_none()
    }

    /// Sends SIGTERM and waits until it exits.
    pub fn terminate(&mut self) -> ExitStatus {
        let pid = self.child.id().to_string();
        let sent = Command::new("kill").args(["-s", "TERM", &pid]).status();
        assert!(sent.expect("there is a kill command").success());
        self.wait_exit()
    }

    /// Waits until it exits.
    pub fn wait_exit(&mut self) -> ExitStatus {
        let status = wait_for(EXIT_TIMEOUT, || {
            self.child
                .try_wait()
                .expect("the child's status is readable")
        });
        let status =
            status.unwrap_or_else(|| panic!("{} did not exit:\n{}", self.name, self.lines.tail()));
        for reader in self.readers.drain(..) {
            reader.join().expect("reading lines does not panic");
        }
        status
    }

    /// Returns the last lines of its output, without the end markers, whose position varies.
    pub fn printed(&self) -> String {
        self.lines
            .tail()
            .replace(&format!("    {END_MARKER}\n"), "")
    }
}

impl Drop for Tool {
    fn drop(&mut self) {
        // Errors are ignored: a process that cannot be killed cannot be handled here.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
