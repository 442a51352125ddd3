//! A bridge that connects machines. Each machine is a network namespace with one member.
//!
//! Everything is inside namespaces of the test and disappears with them.

use std::{
    env,
    io::{Read, Write},
    net::TcpStream,
    path::PathBuf,
    process::{Child, Command, Stdio},
    thread::{self, JoinHandle},
    time::Duration,
};

use tempfile::TempDir;

use crate::support::{Client, log::LogLines, namespaces::command as run, wait_for};

/// Shell command that checks the required features of the system.
pub const FEATURE_PROBE: &str = "mount -t tmpfs tmpfs /run && ip link add bridge type bridge && \
    ip netns add a && ip link add v0 type veth peer name eth0 netns a && \
    ip link set v0 master bridge && \
    ip netns exec a true";

/// Machines on a common bridge.
pub struct Network {
    pub machines: Vec<Machine>,
    _home: TempDir,
}

/// A machine and its member.
pub struct Machine {
    index: usize,
    home: PathBuf,
    initial_cluster: String,
    child: Option<Child>,
    readers: Vec<JoinHandle<()>>,
    log: LogLines,
}

impl Network {
    /// Creates `count` machines without starting their members.
    pub fn new(count: usize) -> Self {
        // Names of network namespaces are files in `/run`.
        run("mount -t tmpfs tmpfs /run");
        run("ip link set lo up");
        run("ip link add bridge type bridge");
        run("ip addr add 10.77.0.254/24 dev bridge");
        run("ip link set bridge up");
        run("ip link add void type bridge");
        run("ip link set void up");
        let home = tempfile::tempdir().expect("a directory for the members");
        let urls = (0..count).map(|index| format!("m{index}=http://{}:2380", address(index)));
        let urls: Vec<String> = urls.collect();
        let machine = |index| Machine {
            index,
            home: home.path().to_owned(),
            initial_cluster: urls.join(","),
            child: None,
            readers: Vec::new(),
            log: LogLines::default(),
        };
        let machines: Vec<Machine> = (0..count).map(machine).collect();
        machines.iter().for_each(Machine::install);
        Self {
            machines,
            _home: home,
        }
    }

    /// Waits until all members agree on a leader and returns its index.
    pub fn leader(&self) -> usize {
        let agreed = || {
            let status = |machine: &Machine| machine.client().status().ok();
            let all: Option<Vec<_>> = self.machines.iter().map(status).collect();
            let all = all?;
            let leader = all[0].leader;
            let same = leader != 0 && all.iter().all(|status| status.leader == leader);
            let mut members = all.iter().map(|status| status.header.as_ref());
            let index =
                members.position(|header| header.is_some_and(|header| header.member_id == leader));
            index.filter(|_| same)
        };
        wait_for(Duration::from_secs(20), agreed).expect("the members agree on a leader")
    }

    /// Returns the member ids in the order of the machines.
    pub fn ids(&self) -> Vec<u64> {
        let status = |machine: &Machine| machine.client().status().expect("the server responds");
        let headers = self.machines.iter().map(|machine| status(machine).header);
        headers
            .map(|header| header.expect("a header").member_id)
            .collect()
    }
}

impl Machine {
    /// Creates the namespace and the bridge port. The addresses are always the same, as those of a
    /// real machine after a restart.
    fn install(&self) {
        let (index, address) = (self.index, address(self.index));
        run(&format!("ip netns add m{index}"));
        run(&format!(
            "ip link add v{index} type veth peer name eth0 netns m{index}"
        ));
        run(&format!(
            "ip -n m{index} link set eth0 address 02:00:00:00:00:0{index}"
        ));
        run(&format!("ip -n m{index} addr add {address}/24 dev eth0"));
        run(&format!("ip -n m{index} link set lo up"));
        run(&format!("ip -n m{index} link set eth0 up"));
        run(&format!("ip link set v{index} master bridge"));
        run(&format!("ip link set v{index} up"));
    }

    /// Starts the member.
    pub fn start(&mut self) {
        let own = address(self.index);
        let binary = env::var_os("FATED_MACHINES_BINARY");
        let binary = binary.unwrap_or_else(|| env!("CARGO_BIN_EXE_fated").into());
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name()]).arg(binary);
        command.args([
            format!("--name={}", self.name()),
            format!("--data-dir={}", self.home.join(self.name()).display()),
            format!("--listen-client-urls=http://{own}:2379"),
            format!("--advertise-client-urls=http://{own}:2379"),
            format!("--listen-peer-urls=http://{own}:2380"),
            format!("--initial-advertise-peer-urls=http://{own}:2380"),
            format!("--initial-cluster={}", self.initial_cluster),
        ]);
        command.stdin(Stdio::null());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the ip command is installed");
        let errors = self
            .log
            .collect(child.stderr.take().expect("the stream is piped"));
        let output = self
            .log
            .collect(child.stdout.take().expect("the stream is piped"));
        self.readers = vec![errors, output];
        self.child = Some(child);
    }

    /// Disconnects the machine without a link failure on either side: its port is moved to an
    /// isolated bridge.
    pub fn unplug(&self) {
        run(&format!("ip link set v{} master void", self.index));
    }

    /// Reconnects the machine.
    pub fn plug_in(&self) {
        run(&format!("ip link set v{} master bridge", self.index));
    }

    /// Simulates a power failure. No connection is closed, neither now nor after the recovery.
    pub fn lose_power(&mut self) {
        self.unplug();
        self.end();
        let index = self.index;
        // Deleting the port prevents the kernel from closing the connections.
        run(&format!("ip link delete v{index}"));
        run(&format!("ip netns delete m{index}"));
    }

    /// Restores the power. The member is not started.
    pub fn restore_power(&self) {
        self.install();
    }

    /// Returns the name of the machine and its member.
    pub fn name(&self) -> String {
        format!("m{}", self.index)
    }

    /// Returns the client URL of the member.
    pub fn endpoint(&self) -> String {
        format!("http://{}:2379", address(self.index))
    }

    /// Returns a new client of the member.
    pub fn client(&self) -> Client {
        Client::new(&self.endpoint())
    }

    /// Returns the member's metric for connected peers.
    pub fn active_peers(&self) -> usize {
        self.sum("etcd_network_active_peers{")
    }

    /// Returns the member's metric for known peers.
    pub fn known_peers(&self) -> usize {
        self.sum("etcd_network_known_peers{")
    }

    /// Returns the sum of all values of a metric.
    fn sum(&self, metric: &str) -> usize {
        let page = self.metrics().expect("the member shows its metrics");
        let lines = page.lines().filter(|line| line.starts_with(metric));
        let values = lines.map(|line| line.rsplit(' ').next().and_then(|value| value.parse().ok()));
        values
            .map(|value: Option<usize>| value.expect("a whole number"))
            .sum()
    }

    fn metrics(&self) -> std::io::Result<String> {
        let mut stream = TcpStream::connect((address(self.index), 2379))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: m\r\nConnection: close\r\n\r\n")?;
        let mut page = String::new();
        stream.read_to_string(&mut page)?;
        Ok(page)
    }

    fn end(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Errors are ignored: a process that cannot be killed cannot be handled here.
            let _ = child.kill();
            let _ = child.wait();
            self.readers
                .drain(..)
                .for_each(|reader| drop(reader.join()));
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.end();
        if thread::panicking() {
            eprintln!("last lines of {}:\n{}", self.name(), self.log.tail());
        }
    }
}

fn address(index: usize) -> String {
    format!("10.77.0.{}", index + 1)
}
