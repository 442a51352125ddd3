//! Server processes: members on the loopback interface with new data directories.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use tempfile::TempDir;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use crate::{
    access::ServerCertificate,
    client::{Conn, text},
    launcher::{self, MemberPlan, Process, TIMEOUT, ports::free_port},
    methods::{RANGE, get},
    system,
};

/// Timeout for a server to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval of readiness checks.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Flow-control window. Long-lived etcd clients reach a similar size.
const WINDOW_BYTES: u32 = 1024 * 1024;
/// Unit of `st_blocks` in bytes.
const BLOCK_BYTES: u64 = 512;
/// Start of the error on a system that cannot delay syncs.
pub const NO_SYNC_DELAY: &str = "this system cannot delay syncs";

/// Binary of a server and the conditions under which it runs.
#[derive(Clone)]
pub struct Launch {
    pub binary: PathBuf,
    /// Parent of the data directories.
    pub directory: PathBuf,
    pub flags: Vec<String>,
    /// CPUs that the process may use, in the format of `taskset --cpu-list`.
    pub cpus: Option<String>,
    /// Time that is added to each sync.
    pub sync_delay: Option<Duration>,
    /// Scheme of the client URL.
    scheme: &'static str,
}

impl Launch {
    /// Creates a launch with default flags.
    pub fn new(binary: &Path, directory: &Path) -> Self {
        Self {
            binary: binary.to_owned(),
            directory: directory.to_owned(),
            flags: Vec::new(),
            cpus: None,
            sync_delay: None,
            scheme: "http",
        }
    }

    /// Appends flags.
    pub fn with_flags(mut self, flags: &[String]) -> Self {
        self.flags.extend_from_slice(flags);
        self
    }

    /// Enables TLS for clients if there is a certificate.
    pub fn with_tls(mut self, certificate: Option<&ServerCertificate>) -> Self {
        if let Some(certificate) = certificate {
            self.scheme = "https";
            self.flags.extend(certificate.flags());
        }
        self
    }
}

/// A member. Its process is killed on drop.
pub struct Member {
    launch: Launch,
    /// Arguments before the flags of `launch`.
    args: Vec<String>,
    process: Process,
    pub endpoint: String,
    pub data: PathBuf,
}

/// A cluster of members.
pub struct Cluster {
    pub members: Vec<Member>,
    _home: TempDir,
}

impl Cluster {
    /// Starts members with new data directories and waits until all are ready.
    pub async fn start(launch: &Launch, count: usize) -> Result<Self, String> {
        let home = TempDir::new_in(&launch.directory).map_err(text)?;
        let mut members = Vec::new();
        for mut plan in MemberPlan::cluster(count, home.path(), &[]) {
            let client = plan.client_url().replace("http", launch.scheme);
            plan.flags = vec![
                format!("--listen-client-urls={client}"),
                format!("--advertise-client-urls={client}"),
            ];
            members.push(Member::start(
                launch,
                plan.arguments(),
                client,
                plan.data_dir,
            )?);
        }
        Self::served(members, home).await
    }

    /// Starts the null server, which stores nothing. The binary must be this program.
    pub async fn start_null(launch: &Launch) -> Result<Self, String> {
        let home = TempDir::new_in(&launch.directory).map_err(text)?;
        let port = free_port();
        let args = vec!["null".to_owned(), format!("--listen=127.0.0.1:{port}")];
        let client = format!("http://127.0.0.1:{port}");
        let member = Member::start(launch, args, client, home.path().join("data"))?;
        Self::served(vec![member], home).await
    }

    async fn served(mut members: Vec<Member>, home: TempDir) -> Result<Self, String> {
        for member in &mut members {
            member.ready().await?;
        }
        Ok(Self {
            members,
            _home: home,
        })
    }

    /// Returns the client endpoints of all members.
    pub fn endpoints(&self) -> Vec<String> {
        self.members
            .iter()
            .map(|member| member.endpoint.clone())
            .collect()
    }

    /// Returns the CPU time of all members in seconds.
    pub fn cpu_seconds(&self) -> Result<f64, String> {
        self.members.iter().map(Member::cpu_seconds).sum()
    }

    /// Returns the highest peak memory of any member since the last reset, in MiB.
    pub fn peak_mib(&self) -> Result<f64, String> {
        let mut peak = 0.0_f64;
        for member in &self.members {
            peak = peak.max(member.memory_mib("VmHWM:")?);
        }
        Ok(peak)
    }

    /// Returns the disk usage of the first member in MiB.
    pub fn disk_mib(&self) -> f64 {
        blocks_mib(&self.members[0].data)
    }
}

impl Member {
    fn start(
        launch: &Launch,
        args: Vec<String>,
        endpoint: String,
        data: PathBuf,
    ) -> Result<Self, String> {
        let mut member = Self {
            launch: launch.clone(),
            args,
            process: Process::new(&launch.binary.display().to_string()),
            endpoint,
            data,
        };
        member.spawn()?;
        Ok(member)
    }

    /// Starts or restarts the process.
    pub fn spawn(&mut self) -> Result<(), String> {
        let launch = &self.launch;
        let mut command = match &launch.cpus {
            // `taskset` replaces itself with the server, so the process id is that of the server.
            Some(cpus) => {
                let mut command = Command::new("taskset");
                command.args(["--cpu-list", cpus]).arg(&launch.binary);
                command
            }
            None => Command::new(&launch.binary),
        };
        command.args(&self.args).args(&launch.flags);
        self.process
            .launch_with(&mut command, |command| match launch.sync_delay {
                Some(delay) => system::spawn_with_sync_delay(command, delay),
                None => command.spawn(),
            })
    }

    /// Waits until a linearizable read succeeds.
    pub async fn ready(&mut self) -> Result<(), String> {
        let started_at = Instant::now();
        loop {
            let left = READY_TIMEOUT.saturating_sub(started_at.elapsed());
            let probe = timeout(left, served(&self.endpoint)).await;
            if let Ok(Ok(())) = probe {
                return Ok(());
            }
            if !self.process.is_running() || probe.is_err() {
                return Err(self.process.failure("is not ready"));
            }
            sleep(READY_POLL_INTERVAL).await;
        }
    }

    /// Sends a signal and waits until the process ends.
    pub fn stop(&mut self, signal: &str) -> Result<(), String> {
        self.process.signal(signal);
        self.process.try_wait_exit(TIMEOUT).map(drop)
    }

    /// Resets the peak memory for the next phase.
    pub fn reset_peak_memory(&self) -> Result<(), String> {
        fs::write(format!("/proc/{}/clear_refs", self.pid()), "5").map_err(text)
    }

    /// Returns a memory value (`VmHWM:`, `VmRSS:`, `RssAnon:`) in MiB.
    pub fn memory_mib(&self, name: &str) -> Result<f64, String> {
        memory_mib(self.pid(), name)
    }

    /// Returns the CPU time so far, in seconds.
    pub fn cpu_seconds(&self) -> Result<f64, String> {
        cpu_seconds(self.pid())
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }
}

/// Returns a memory value of a process in MiB.
pub fn memory_mib(pid: u32, name: &str) -> Result<f64, String> {
    let bytes = launcher::memory_bytes(pid, name);
    let bytes = bytes.ok_or_else(|| format!("no {name} of process {pid}"))?;
    Ok(bytes as f64 / f64::from(1 << 20))
}

/// Returns the CPU time of a process so far, in seconds.
pub fn cpu_seconds(pid: u32) -> Result<f64, String> {
    match system::process_cpu_time(pid) {
        Ok(time) => Ok(time.as_secs_f64()),
        Err(error) => Err(format!("no processor time of process {pid}: {error}")),
    }
}

/// Returns the disk usage of the files below a directory in MiB.
pub fn blocks_mib(path: &Path) -> f64 {
    blocks(path) as f64 * BLOCK_BYTES as f64 / f64::from(1 << 20)
}

/// Makes a linearizable read on a new connection.
async fn served(endpoint: &str) -> Result<(), String> {
    let mut conn = Conn::open(endpoint).await?;
    conn.call(&RANGE, &get("?")).await.map(|_| ())
}

fn blocks(path: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(path) else {
        return 0;
    };
    let entry_blocks = |entry: fs::DirEntry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => blocks(&entry.path()),
        Ok(meta) => meta.blocks(),
        Err(_) => 0,
    };
    entries.flatten().map(entry_blocks).sum()
}

/// Opens a new tonic connection.
pub async fn connect(endpoint: &str) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(endpoint.to_owned()).map_err(text)?;
    let endpoint = endpoint
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .tcp_nodelay(true);
    endpoint.connect().await.map_err(text)
}
