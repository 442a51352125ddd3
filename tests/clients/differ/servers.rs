//! The two servers: one member each, on the loopback interface, with new data directories.
//!
//! Both advertise the same peer URL, which is never connected to, so their member and cluster ids
//! are equal and need no translation.

use std::{
    fs::File,
    path::Path,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use tempfile::TempDir;

/// Log message of both servers when they are ready.
const READY: &str = "ready to serve client requests";
/// Timeout for a server to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Peer URL that both servers advertise.
const PEER: &str = "http://127.0.0.1:1";

/// A running server. Its process is killed on drop.
pub struct Server {
    child: Child,
    home: TempDir,
    port: u16,
}

impl Server {
    /// Starts a member with a new data directory and waits until it is ready.
    pub fn start(binary: &Path) -> Result<Self, String> {
        let home = tempfile::tempdir().map_err(|error| error.to_string())?;
        let port = crate::ports::free_port();
        let peer = crate::ports::free_port();
        let log = File::create(home.path().join("log")).map_err(|error| error.to_string())?;
        let errors = log.try_clone().map_err(|error| error.to_string())?;
        let mut command = Command::new(binary);
        let is_server_variable = |name: &str| name.starts_with("ETCD") || name.starts_with("FATED");
        for (name, _) in std::env::vars().filter(|(name, _)| is_server_variable(name)) {
            command.env_remove(name);
        }
        let child = command
            .arg("--name=m1")
            .arg(format!("--data-dir={}", home.path().join("data").display()))
            .arg(format!("--listen-client-urls=http://127.0.0.1:{port}"))
            .arg("--advertise-client-urls=http://127.0.0.1:2")
            .arg(format!("--listen-peer-urls=http://127.0.0.1:{peer}"))
            .arg(format!("--initial-advertise-peer-urls={PEER}"))
            .arg(format!("--initial-cluster=m1={PEER}"))
            // Durability is not tested here, and syncing every write would be slow.
            .arg("--unsafe-no-fsync")
            .arg("--bcrypt-cost=4")
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(errors)
            .spawn()
            .map_err(|error| format!("cannot start {}: {error}", binary.display()))?;
        let mut server = Self { child, home, port };
        server.wait_ready(binary)?;
        Ok(server)
    }

    fn wait_ready(&mut self, binary: &Path) -> Result<(), String> {
        let end = Instant::now() + READY_TIMEOUT;
        while Instant::now() < end && matches!(self.child.try_wait(), Ok(None)) {
            if self.log().contains(READY) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Err(format!(
            "{} does not serve:\n{}",
            binary.display(),
            self.log()
        ))
    }

    /// Returns the client URL.
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Returns the log of the server.
    pub fn log(&self) -> String {
        let bytes = std::fs::read(self.home.path().join("log")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Errors mean that the process has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
