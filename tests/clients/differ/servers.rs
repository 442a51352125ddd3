//! The two servers: one member each, on the loopback interface, with new data directories.
//!
//! Both advertise the same peer URL, which is never connected to, so their member and cluster ids
//! are equal and need no translation.

use std::{path::Path, process::Command};

use tempfile::TempDir;

use crate::launcher::{MemberPlan, Process, READY_LINE, TIMEOUT};

/// Peer URL that both servers advertise.
const PEER: &str = "http://127.0.0.1:1";

/// A running server. Its process is killed on drop.
pub struct Server {
    pub process: Process,
    /// Client URL.
    pub endpoint: String,
    _home: TempDir,
}

impl Server {
    /// Starts a member with a new data directory and waits until it is ready.
    pub fn start(binary: &Path) -> Result<Self, String> {
        let home = tempfile::tempdir().map_err(|error| error.to_string())?;
        let flags = [
            "--advertise-client-urls=http://127.0.0.1:2".to_owned(),
            format!("--initial-advertise-peer-urls={PEER}"),
            // Durability is not tested here, and syncing every write would be slow.
            "--unsafe-no-fsync".to_owned(),
            "--bcrypt-cost=4".to_owned(),
        ];
        let mut plan = MemberPlan::new("m1", home.path(), &flags);
        plan.initial_cluster = format!("m1={PEER}");
        let mut command = Command::new(binary);
        let is_server_variable = |name: &str| name.starts_with("ETCD") || name.starts_with("FATED");
        for (name, _) in std::env::vars().filter(|(name, _)| is_server_variable(name)) {
            command.env_remove(name);
        }
        let mut process = Process::new(&binary.display().to_string());
        process.launch(command.args(plan.arguments()))?;
        process.try_wait_log(READY_LINE, TIMEOUT)?;
        Ok(Self {
            process,
            endpoint: plan.client_url(),
            _home: home,
        })
    }
}
