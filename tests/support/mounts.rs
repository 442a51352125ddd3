//! Mount namespaces with file systems and system files that only a test and its members see. They
//! disappear with the process that holds the namespace, which exits after a time limit.
//!
//! Root can always create them, other users only if user namespaces are allowed.

use std::{
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use super::report_skipped;

/// Maximum lifetime of a namespace in seconds.
const NAMESPACE_SECONDS_MAX: &str = "600";

/// A mount namespace.
#[derive(Debug)]
pub struct MountNamespace {
    holder: Child,
    /// Whether it also has a user namespace.
    mapped: bool,
}

impl MountNamespace {
    /// Runs a shell script in a new namespace. If the system does not allow that, returns `None`
    /// and reports the test as skipped.
    pub fn new(test: &str, script: &str, arguments: &[&str]) -> Option<Self> {
        let created = Self::spawn_holder(&["--mount"], script, arguments)
            .map(|holder| (holder, false))
            .or_else(|| {
                let holder = Self::spawn_holder(
                    &["--mount", "--user", "--map-root-user"],
                    script,
                    arguments,
                );
                holder.map(|holder| (holder, true))
            });
        match created {
            Some((holder, mapped)) => Some(Self { holder, mapped }),
            None => {
                report_skipped(test, "the system allows no mounts here");
                None
            }
        }
    }

    /// Mounts a small tmpfs at a directory.
    pub fn disk(test: &str, at: &Path, options: &str) -> Option<Self> {
        let at = at.to_str().expect("a plain path");
        Self::new(
            test,
            "mount -t tmpfs -o \"$1\" tmpfs \"$0\"",
            &[at, options],
        )
    }

    fn spawn_holder(flags: &[&str], script: &str, arguments: &[&str]) -> Option<Child> {
        let script = format!("{script} && echo ready && exec sleep {NAMESPACE_SECONDS_MAX}");
        let mut holder = Command::new("unshare")
            .args(flags)
            .args(["sh", "-c", &script])
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .ok()?;
        let mut line = String::new();
        let mut output = BufReader::new(holder.stdout.take().expect("the stream is piped"));
        let read = output.read_line(&mut line);
        if read.is_ok() && line == "ready\n" {
            return Some(holder);
        }
        // Errors mean that the process has already ended.
        let _ = holder.kill();
        let _ = holder.wait();
        None
    }

    /// Returns the command prefix that runs a program in the namespace.
    pub fn prefix(&self) -> Vec<String> {
        let target = format!("--target={}", self.holder.id());
        let mut words = vec!["nsenter", &target, "--mount"];
        if self.mapped {
            words.extend(["--user", "--preserve-credentials"]);
        }
        words.into_iter().map(str::to_owned).collect()
    }

    /// Returns the path outside of the namespace for a path inside it.
    pub fn path(&self, inside: &Path) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.holder.id()));
        root.join(inside.strip_prefix("/").expect("an absolute path"))
    }
}

impl Drop for MountNamespace {
    fn drop(&mut self) {
        // Errors can be ignored, because the process also exits by itself.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}
