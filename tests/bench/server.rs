//! Server processes: members on the loopback interface with new data directories.

use std::{
    fs::{self, File},
    net::TcpListener,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use tempfile::TempDir;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use crate::{
    access::ServerCertificate,
    client::{Conn, text},
    methods::{RANGE, get},
    system,
};

/// Timeout for a server to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval of readiness checks.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout for a server to stop after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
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
    log: PathBuf,
    child: Option<Child>,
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
        let mut urls = Vec::new();
        for (number, ports) in (1..).zip(free_ports(2 * count)?.chunks(2)) {
            let client = format!("{}://127.0.0.1:{}", launch.scheme, ports[0]);
            let peer = format!("http://127.0.0.1:{}", ports[1]);
            urls.push((format!("m{number}"), client, peer));
        }
        let pairs: Vec<_> = urls
            .iter()
            .map(|(name, _, peer)| format!("{name}={peer}"))
            .collect();
        let initial = pairs.join(",");
        let mut members = Vec::new();
        for (name, client, peer) in &urls {
            let data = home.path().join(name);
            let args = vec![
                format!("--name={name}"),
                format!("--data-dir={}", data.display()),
                format!("--listen-client-urls={client}"),
                format!("--advertise-client-urls={client}"),
                format!("--listen-peer-urls={peer}"),
                format!("--initial-advertise-peer-urls={peer}"),
                format!("--initial-cluster={initial}"),
            ];
            let log = home.path().join(format!("{name}.log"));
            members.push(Member::start(launch, args, (client, data, log))?);
        }
        Self::served(members, home).await
    }

    /// Starts the null server, which stores nothing. The binary must be this program.
    pub async fn start_null(launch: &Launch) -> Result<Self, String> {
        let home = TempDir::new_in(&launch.directory).map_err(text)?;
        let port = free_ports(1)?[0];
        let args = vec!["null".to_owned(), format!("--listen=127.0.0.1:{port}")];
        let client = format!("http://127.0.0.1:{port}");
        let (data, log) = (home.path().join("data"), home.path().join("log"));
        let member = Member::start(launch, args, (&client, data, log))?;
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
        (client, data, log): (&str, PathBuf, PathBuf),
    ) -> Result<Self, String> {
        let mut member = Self {
            launch: launch.clone(),
            args,
            log,
            child: None,
            endpoint: client.to_owned(),
            data,
        };
        member.spawn()?;
        Ok(member)
    }

    /// Starts or restarts the process.
    pub fn spawn(&mut self) -> Result<(), String> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .map_err(text)?;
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
        command
            .args(&self.args)
            .args(&launch.flags)
            .stdin(Stdio::null())
            .stdout(log.try_clone().map_err(text)?)
            .stderr(log);
        let child = match launch.sync_delay {
            Some(delay) => system::spawn_with_sync_delay(&mut command, delay),
            None => command.spawn(),
        };
        let program = command.get_program().display();
        let child = child.map_err(|error| format!("cannot start {program}: {error}"))?;
        self.child = Some(child);
        Ok(())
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
            let ended = self
                .child
                .as_mut()
                .and_then(|child| child.try_wait().ok())
                .flatten();
            if ended.is_some() || probe.is_err() {
                let log = fs::read_to_string(&self.log).unwrap_or_default();
                let last: Vec<_> = log.lines().rev().take(5).collect();
                let binary = self.launch.binary.display();
                return Err(format!("{binary} is not ready: {last:?}"));
            }
            sleep(READY_POLL_INTERVAL).await;
        }
    }

    /// Sends a signal and waits until the process ends.
    pub async fn stop(&mut self, signal: &str) -> Result<(), String> {
        let Some(mut child) = self.child.take() else {
            return Ok(());
        };
        let sent = Command::new("kill")
            .arg(format!("-{signal}"))
            .arg(child.id().to_string())
            .status();
        sent.map_err(text)?;
        let started_at = Instant::now();
        while child.try_wait().map_err(text)?.is_none() {
            if started_at.elapsed() > STOP_TIMEOUT {
                child.kill().map_err(text)?;
                child.wait().map_err(text)?;
                return Err(format!("the server did not exit after {signal}"));
            }
            sleep(READY_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Resets the peak memory for the next phase.
    pub fn reset_peak_memory(&self) -> Result<(), String> {
        fs::write(self.proc("clear_refs"), "5").map_err(text)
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
        self.child.as_ref().map_or(0, Child::id)
    }

    fn proc(&self, file: &str) -> String {
        format!("/proc/{}/{file}", self.pid())
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // The process may have ended already. The measurements report that.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Returns a memory value of a process in MiB.
pub fn memory_mib(pid: u32, name: &str) -> Result<f64, String> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).map_err(text)?;
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
    kib.map(|kib| kib / 1024.0)
        .ok_or_else(|| format!("no {name}"))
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

/// Returns unused ports. They differ, because all are bound at the same time.
fn free_ports(count: usize) -> Result<Vec<u16>, String> {
    let bind = |_| TcpListener::bind("127.0.0.1:0").map_err(text);
    let listeners = (0..count).map(bind).collect::<Result<Vec<_>, _>>()?;
    let port = |listener: &TcpListener| Ok(listener.local_addr().map_err(text)?.port());
    listeners.iter().map(port).collect()
}
