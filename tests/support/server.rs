//! A member that runs the binary of this build.

use std::{
    io::{Read, Write},
    net::TcpStream,
    ops::{Deref, DerefMut},
    process::{Command, Stdio},
};

use tempfile::TempDir;

pub use super::launcher::{MemberPlan, READY_LINE, TIMEOUT as READY_TIMEOUT};
use super::{Client, Process, TIMEOUT, permit::Permit};

/// A member. It has the methods of its [`Process`], which is killed on drop.
#[derive(Debug)]
pub struct Server {
    process: Process,
    plan: MemberPlan,
    /// Only set for a single member. A cluster owns them for its members.
    _resources: Option<(TempDir, Permit)>,
}

impl Server {
    /// Starts a cluster of one member and waits until it is ready.
    pub fn single(flags: &[&str]) -> Self {
        let mut server = Self::prepare_single(flags);
        server.start();
        server
    }

    /// Creates a cluster of one member in a new directory, without starting it.
    pub fn prepare_single(flags: &[&str]) -> Self {
        let permit = Permit::take(1);
        let home = tempfile::tempdir().expect("a directory for the member");
        let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let mut server = Self::new(MemberPlan::new("m0", home.path(), &flags));
        server._resources = Some((home, permit));
        server
    }

    /// Creates a member without starting it.
    pub fn new(plan: MemberPlan) -> Self {
        Self {
            process: Process::new(&plan.name),
            plan,
            _resources: None,
        }
    }

    /// Starts the process and waits until it is ready.
    pub fn start(&mut self) {
        self.spawn();
        self.wait_ready();
    }

    /// Starts the process.
    pub fn spawn(&mut self) {
        let mut command = command_with_prefix(&self.plan.prefix, &self.plan.arguments());
        command.envs(self.plan.variables.iter().cloned());
        self.process.launch(&mut command).unwrap();
    }

    /// Waits until this run is ready.
    pub fn wait_ready(&self) {
        self.wait_log(READY_LINE, TIMEOUT);
    }

    /// Starts the process with 9 s more for its inquiries at other members. After a timeout, it
    /// would start as if they were stopped.
    pub fn spawn_with_long_inquiries(&mut self) {
        let flags = ["--heartbeat-interval=1000", "--election-timeout=10000"];
        self.plan.flags.extend(flags.map(String::from));
        self.spawn();
    }

    /// Kills the process, starts it again and waits until it is ready.
    pub fn restart(&mut self) {
        self.kill();
        self.start();
    }

    /// Returns a new client of this member.
    pub fn client(&self) -> Client {
        Client::new(&self.endpoint())
    }

    /// Returns the client URL.
    pub fn endpoint(&self) -> String {
        self.plan.client_url()
    }

    /// Returns the sum of all series of a metric.
    pub fn metric(&self, name: &str) -> u64 {
        sum_of_series(&http_get(&self.endpoint(), "/metrics"), name)
    }

    /// Returns the index of the last compaction of the Raft log that the member has logged.
    pub fn compacted_index(&self) -> Option<u64> {
        let log = self.log().whole();
        let (_, rest) = log.rsplit_once(r#"compacted Raft logs","compact-index":""#)?;
        rest.split('"').next()?.parse().ok()
    }

    /// Returns the configuration, to change it for the next start.
    pub fn plan_mut(&mut self) -> &mut MemberPlan {
        &mut self.plan
    }

    /// Returns the configuration.
    pub fn plan(&self) -> &MemberPlan {
        &self.plan
    }
}

impl Deref for Server {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl DerefMut for Server {
    fn deref_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}

/// Returns the complete response to a GET request, including its status line.
pub fn http_get(endpoint: &str, path: &str) -> String {
    let mut socket = TcpStream::connect(endpoint.trim_start_matches("http://")).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let request = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n");
    socket.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    response
}

/// Returns the sum of the series of a metrics page that begin with `name`. There must be one.
pub fn sum_of_series(page: &str, name: &str) -> u64 {
    let series = page.lines().filter(|line| line.starts_with(name));
    let values = series.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok());
    let sum = values.reduce(|sum, value| sum + value);
    sum.unwrap_or_else(|| panic!("metric {name} is missing"))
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
