//! A member with its process, data directory and log.

use std::{
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread::{self, JoinHandle},
    time::Duration,
};

use tempfile::TempDir;

use super::{client::Client, log::LogLines, permit::Permit, ports::free_port, wait_for};

/// Timeout for a member to become ready.
pub const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Log message of a member that is ready.
pub const READY_LINE: &str = "ready to serve client requests";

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
    /// Additional flags.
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

    /// Returns the peer URL.
    pub fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.peer_port)
    }

    /// Returns the flags of a typical Compose file.
    pub fn arguments(&self) -> Vec<String> {
        let client = format!("http://127.0.0.1:{}", self.client_port);
        let peer = format!("http://127.0.0.1:{}", self.peer_port);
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

/// A member. Its process is killed on drop.
#[derive(Debug)]
pub struct Server {
    plan: MemberPlan,
    child: Option<Child>,
    log: LogLines,
    readers: Vec<JoinHandle<()>>,
    /// Position in the log at which the current run starts.
    run_start: usize,
    /// Only set for a single member. A cluster owns them for its members.
    _home: Option<TempDir>,
    _permit: Option<Permit>,
}

impl Server {
    /// Starts a cluster of one member and waits until it is ready.
    pub fn single(flags: &[&str]) -> Self {
        let permit = Permit::take(1);
        let home = tempfile::tempdir().expect("a directory for the member");
        let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let mut server = Self::new(MemberPlan::new("m0", home.path(), &flags));
        server._home = Some(home);
        server._permit = Some(permit);
        server.start();
        server
    }

    /// Creates a member without starting it.
    pub fn new(plan: MemberPlan) -> Self {
        Self {
            plan,
            child: None,
            log: LogLines::default(),
            readers: Vec::new(),
            run_start: 0,
            _home: None,
            _permit: None,
        }
    }

    /// Starts the process and waits until it is ready.
    pub fn start(&mut self) {
        self.spawn();
        self.wait_ready();
    }

    /// Starts the process.
    pub fn spawn(&mut self) {
        assert!(self.child.is_none(), "{} runs already", self.plan.name);
        self.run_start = self.log.position();
        self.log.push("--- start ---".to_owned());
        let mut child = command_with_prefix(&self.plan.prefix, &self.plan.arguments())
            .envs(self.plan.variables.iter().cloned())
            .spawn()
            .expect("the binary was built with this test");
        let errors = self
            .log
            .collect(child.stderr.take().expect("the stream is piped"));
        let output = self
            .log
            .collect(child.stdout.take().expect("the stream is piped"));
        self.readers = vec![errors, output];
        self.child = Some(child);
    }

    /// Waits until this run is ready.
    pub fn wait_ready(&self) {
        self.wait_log(READY_LINE, READY_TIMEOUT);
    }

    /// Waits for a line of this run that contains `needle`, and returns it.
    pub fn wait_log(&self, needle: &str, limit: Duration) -> String {
        self.log
            .wait(self.run_start, needle, limit)
            .unwrap_or_else(|| {
                panic!(
                    "{} did not log {needle:?} in {limit:?}:\n{}",
                    self.plan.name,
                    self.log.tail()
                )
            })
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("the process is running");
        self.log.push("--- kill -9 ---".to_owned());
        child.kill().expect("the child can be killed");
        child.wait().expect("the child can be reaped");
        self.drain_output();
    }

    /// Sends SIGTERM and waits until the process exits.
    pub fn terminate(&mut self, limit: Duration) -> ExitStatus {
        self.signal("TERM");
        self.wait_exit(limit)
    }

    /// Waits until the process exits.
    pub fn wait_exit(&mut self, limit: Duration) -> ExitStatus {
        let child = self.child.as_mut().expect("the process is running");
        let status = wait_for(limit, || {
            child.try_wait().expect("the child's status is readable")
        });
        let status = status.unwrap_or_else(|| {
            panic!(
                "{} did not exit in {limit:?}:\n{}",
                self.plan.name,
                self.log.tail()
            )
        });
        self.child = None;
        self.drain_output();
        status
    }

    /// Suspends the process (SIGSTOP).
    pub fn pause(&self) {
        self.signal("STOP");
    }

    /// Resumes a suspended process (SIGCONT).
    pub fn resume(&self) {
        self.signal("CONT");
    }

    /// Kills the process, starts it again and waits until it is ready.
    pub fn restart(&mut self) {
        self.kill();
        self.start();
    }

    /// Returns true if the process is running or suspended.
    pub fn is_running(&mut self) -> bool {
        match &mut self.child {
            Some(child) => child
                .try_wait()
                .expect("the child's status is readable")
                .is_none(),
            None => false,
        }
    }

    /// Returns a new client of this member.
    pub fn client(&self) -> Client {
        Client::new(&self.endpoint())
    }

    /// Returns the client URL.
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.plan.client_port)
    }

    /// Returns the configuration, to change it for the next start.
    pub fn plan_mut(&mut self) -> &mut MemberPlan {
        &mut self.plan
    }

    /// Returns the configuration.
    pub fn plan(&self) -> &MemberPlan {
        &self.plan
    }

    /// Returns the log.
    pub fn log(&self) -> &LogLines {
        &self.log
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the process is running").id()
    }

    /// Reads the remaining output, so that it is not attributed to the next run.
    fn drain_output(&mut self) {
        for reader in self.readers.drain(..) {
            reader.join().expect("reading lines does not panic");
        }
    }

    fn signal(&self, name: &str) {
        self.log.push(format!("--- SIG{name} ---"));
        let pid = self.pid().to_string();
        let sent = Command::new("kill").args(["-s", name, &pid]).status();
        assert!(
            sent.expect("there is a kill command").success(),
            "SIG{name} to {pid}"
        );
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Errors are ignored: a process that cannot be killed cannot be handled here.
            let _ = child.kill();
            let _ = child.wait();
            self.drain_output();
        }
        if thread::panicking() {
            eprintln!("last lines of {}:\n{}", self.plan.name, self.log.tail());
        }
    }
}

/// Returns the variable that gives members the API threads of `FATED_TEST_THREADS`, if that is set.
pub fn api_threads() -> Option<(&'static str, String)> {
    Some((
        "ETCD_API_THREADS",
        std::env::var("FATED_TEST_THREADS").ok()?,
    ))
}

/// Returns a command for the binary with piped output and a clean environment.
pub fn command(arguments: &[String]) -> Command {
    command_with_prefix(&[], arguments)
}

/// Returns the same command, run by another program.
pub fn command_with_prefix(prefix: &[String], arguments: &[String]) -> Command {
    let binary = env!("CARGO_BIN_EXE_fated").to_owned();
    let mut words = prefix.iter().chain([&binary]).chain(arguments);
    let mut command = Command::new(words.next().expect("the command is not empty"));
    command.args(words).env_clear().env("RUST_BACKTRACE", "1");
    if !arguments.iter().any(|it| it.starts_with("--api-threads")) {
        command.envs(api_threads());
    }
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}
