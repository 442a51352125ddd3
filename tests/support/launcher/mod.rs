//! Starts and controls member processes, for the tests, the comparison with etcd and the
//! benchmarks. The latter two include this file by its path, so it uses only the standard library.
//!
//! Invariant: every process ends when its owner is dropped, even if a test panics.

#![allow(dead_code, reason = "each program uses another part")]

pub mod log;
pub mod ports;

use std::{
    io,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use self::{log::LogLines, ports::free_port};

/// Limit of a wait for a condition. It only ends a test that hangs, and is far above the time that
/// a busy machine needs.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// Log message of a member that is ready.
pub const READY_LINE: &str = "ready to serve client requests";
/// Longest pause between two polls. The pause grows with the wait, because most polls are calls.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// Configuration of a member.
#[derive(Clone, Debug)]
pub struct MemberPlan {
    /// Member name.
    pub name: String,
    /// Client port.
    pub client_port: u16,
    /// Peer port.
    pub peer_port: u16,
    /// Data directory.
    pub data_dir: PathBuf,
    /// Value of `--initial-cluster`.
    pub initial_cluster: String,
    /// Whether it joins a running cluster.
    pub joins: bool,
    /// Value of `--join`. If set, the flags of the initial cluster are omitted.
    pub join: Option<String>,
    /// Additional flags. They override those that the other fields produce.
    pub flags: Vec<String>,
    /// Program that runs the binary, with its arguments. Empty to run the binary directly.
    pub prefix: Vec<String>,
    /// Environment variables.
    pub variables: Vec<(String, String)>,
}

impl MemberPlan {
    /// Creates the configuration of a single-member cluster in `home`, with free ports.
    pub fn new(name: &str, home: &Path, flags: &[String]) -> Self {
        let peer_port = free_port();
        Self {
            name: name.to_owned(),
            client_port: free_port(),
            peer_port,
            data_dir: home.join(name),
            initial_cluster: format!("{name}=http://127.0.0.1:{peer_port}"),
            joins: false,
            join: None,
            flags: flags.to_vec(),
            prefix: Vec::new(),
            variables: Vec::new(),
        }
    }

    /// Creates the configurations of a new cluster. The members are named `m0`, `m1` and so on.
    pub fn cluster(count: usize, home: &Path, flags: &[String]) -> Vec<Self> {
        let plan = |number| Self::new(&format!("m{number}"), home, flags);
        let mut plans: Vec<Self> = (0..count).map(plan).collect();
        let urls: Vec<&str> = plans.iter().map(|plan| &*plan.initial_cluster).collect();
        let urls = urls.join(",");
        for plan in &mut plans {
            plan.initial_cluster.clone_from(&urls);
        }
        plans
    }

    /// Returns the client URL.
    pub fn client_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.client_port)
    }

    /// Returns the peer URL.
    pub fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.peer_port)
    }

    /// Returns the flags of a typical Compose file.
    pub fn arguments(&self) -> Vec<String> {
        let (client, peer) = (self.client_url(), self.peer_url());
        let mut arguments = vec![
            format!("--name={}", self.name),
            format!("--data-dir={}", self.data_dir.display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
        ];
        let state = match self.joins {
            true => "existing",
            false => "new",
        };
        arguments.extend(match &self.join {
            Some(urls) => vec![format!("--join={urls}")],
            None => vec![
                format!("--initial-cluster={}", self.initial_cluster),
                format!("--initial-cluster-state={state}"),
                "--initial-cluster-token=test".to_owned(),
            ],
        });
        arguments.extend(self.flags.iter().cloned());
        arguments
    }
}

/// A program that can run several times, with the output of all its runs. It is killed on drop.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Option<Child>,
    log: LogLines,
    readers: Vec<JoinHandle<()>>,
    /// Position in the log at which the current run starts.
    run_start: usize,
    /// Exit status of the last run, once it has ended.
    status: Option<ExitStatus>,
}

impl Process {
    /// Creates a process that is not started. `name` identifies it in reports of failures.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            child: None,
            log: LogLines::default(),
            readers: Vec::new(),
            run_start: 0,
            status: None,
        }
    }

    /// Starts a run.
    pub fn launch(&mut self, command: &mut Command) -> Result<(), String> {
        self.launch_with(command, Command::spawn)
    }

    /// Starts a run with a replacement for [`Command::spawn`].
    pub fn launch_with(
        &mut self,
        command: &mut Command,
        spawn: impl FnOnce(&mut Command) -> io::Result<Child>,
    ) -> Result<(), String> {
        assert!(self.child.is_none(), "{} runs already", self.name);
        command.stdin(Stdio::null());
        let child = spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped()));
        let program = command.get_program().display();
        let mut child = child.map_err(|error| format!("cannot start {program}: {error}"))?;
        self.run_start = self.log.position();
        let errors = child.stderr.take().expect("the stream is piped");
        let output = child.stdout.take().expect("the stream is piped");
        self.readers = vec![self.log.collect(errors), self.log.collect(output)];
        (self.child, self.status) = (Some(child), None);
        Ok(())
    }

    /// Waits for a line of this run that contains `needle`, and returns it.
    pub fn try_wait_log(&self, needle: &str, limit: Duration) -> Result<String, String> {
        let line = self.log.wait(self.run_start, needle, limit);
        line.ok_or_else(|| self.failure(&format!("did not log {needle:?} in {limit:?}")))
    }

    /// Like [`Self::try_wait_log`], but panics without the line.
    #[track_caller]
    pub fn wait_log(&self, needle: &str, limit: Duration) -> String {
        let line = self.try_wait_log(needle, limit);
        line.unwrap_or_else(|failure| panic!("{failure}"))
    }

    /// Waits until the process exits.
    pub fn try_wait_exit(&mut self, limit: Duration) -> Result<ExitStatus, String> {
        let status = wait_for(limit, || self.exit_status());
        let status = status.ok_or_else(|| self.failure(&format!("did not exit in {limit:?}")))?;
        self.kill();
        Ok(status)
    }

    /// Like [`Self::try_wait_exit`], but panics if the process keeps running.
    #[track_caller]
    pub fn wait_exit(&mut self, limit: Duration) -> ExitStatus {
        let status = self.try_wait_exit(limit);
        status.unwrap_or_else(|failure| panic!("{failure}"))
    }

    /// Kills the process with SIGKILL, unless it has ended. Reads its remaining output, so that it
    /// is not attributed to the next run.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Errors mean that the process has already ended.
            let _ = child.kill();
            self.status = child.wait().ok();
        }
        // A descendant that keeps the pipes open must not block the test.
        let is_read = || self.readers.iter().all(JoinHandle::is_finished);
        wait_for(TIMEOUT, || is_read().then_some(()));
        self.readers.clear();
    }

    /// Sends SIGTERM and waits until the process exits.
    pub fn terminate(&mut self, limit: Duration) -> ExitStatus {
        self.signal("TERM");
        self.wait_exit(limit)
    }

    /// Suspends the process (SIGSTOP) and waits until all its threads have stopped. They keep
    /// running until the one that receives the signal gets a processor.
    pub fn pause(&self) {
        self.signal("STOP");
        let stopped = wait_for(TIMEOUT, || (!has_active_thread(self.pid())).then_some(()));
        assert!(stopped.is_some(), "{}", self.failure("did not stop"));
    }

    /// Resumes a suspended process (SIGCONT).
    pub fn resume(&self) {
        self.signal("CONT");
    }

    /// Sends the signal with this name or number.
    pub fn signal(&self, name: &str) {
        // Every shell has this command, whereas small systems lack the program `kill`.
        let script = format!("kill -s {name} {}", self.pid());
        let sent = Command::new("sh").args(["-c", &script]).status();
        assert!(sent.expect("there is a shell").success(), "{script}");
    }

    /// Returns true if the process is running or suspended.
    pub fn is_running(&mut self) -> bool {
        self.child.is_some() && self.exit_status().is_none()
    }

    /// Returns the log.
    pub fn log(&self) -> &LogLines {
        &self.log
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the process is running").id()
    }

    /// Returns a report that contains the last lines of the log.
    pub fn failure(&self, symptom: &str) -> String {
        format!("{} {symptom}:\n{}", self.name, self.log.tail())
    }

    fn exit_status(&mut self) -> Option<ExitStatus> {
        match &mut self.child {
            Some(child) => child.try_wait().expect("the child's status is readable"),
            None => self.status,
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if thread::panicking() {
            eprintln!("last lines of {}:\n{}", self.name, self.log.tail());
        }
    }
}

/// Returns true if a thread of the process is running or sleeping. Only Linux reports it.
fn has_active_thread(pid: u32) -> bool {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else {
        return false;
    };
    threads.flatten().any(|thread| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        let fields = stat.rsplit_once(") ");
        fields.is_some_and(|(_, state)| state.starts_with(['R', 'S', 'D']))
    })
}

/// Returns a value of `/proc/PID/status`, such as `RssAnon:`, in bytes.
pub fn memory_bytes(pid: u32, name: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
}

/// Polls `condition` until it returns a value. Returns `None` after `limit`.
pub fn wait_for<T>(limit: Duration, mut condition: impl FnMut() -> Option<T>) -> Option<T> {
    let start = Instant::now();
    loop {
        if let Some(value) = condition() {
            return Some(value);
        }
        if start.elapsed() >= limit {
            return None;
        }
        thread::sleep((start.elapsed() / 8).clamp(POLL_INTERVAL_MAX / 10, POLL_INTERVAL_MAX));
    }
}
