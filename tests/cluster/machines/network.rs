//! A bridge that connects machines. Each machine is a network namespace with one member.
//!
//! Everything is inside namespaces of the test and disappears with them.

use std::{env, fs, process::Command};

use tempfile::TempDir;

use crate::support::{
    Client, Process, TIMEOUT, eventually,
    namespaces::command as run,
    server::{MemberPlan, http_get, sum_of_series},
    wait_for,
};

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
    plan: MemberPlan,
    process: Process,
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
        let machine = |index| {
            let mut plan = MemberPlan::new(&format!("m{index}"), home.path(), &[]);
            let own = address(index);
            plan.initial_cluster = urls.join(",");
            plan.flags = vec![
                format!("--listen-client-urls=http://{own}:2379"),
                format!("--advertise-client-urls=http://{own}:2379"),
                format!("--listen-peer-urls=http://{own}:2380"),
                format!("--initial-advertise-peer-urls=http://{own}:2380"),
            ];
            let process = Process::new(&plan.name);
            Machine {
                index,
                plan,
                process,
            }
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
        wait_for(TIMEOUT, agreed).expect("the members agree on a leader")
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
        let binary = env::var_os("FATED_MACHINES_BINARY");
        let binary = binary.unwrap_or_else(|| env!("CARGO_BIN_EXE_fated").into());
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name()]).arg(binary);
        self.process
            .launch(command.args(self.plan.arguments()))
            .unwrap();
    }

    /// Disconnects the machine without a link failure on either side: its port is moved to an
    /// isolated bridge.
    pub fn unplug(&self) {
        let index = self.index;
        run(&format!("ip link set v{index} master void"));
        // Disconnected machines do not reach each other either.
        run(&format!(
            "ip link set v{index} type bridge_slave isolated on"
        ));
    }

    /// Reconnects the machine.
    pub fn plug_in(&self) {
        run(&format!("ip link set v{} master bridge", self.index));
    }

    /// Simulates a power failure. No connection is closed, neither now nor after the recovery.
    pub fn lose_power(&mut self) {
        self.unplug();
        self.process.kill();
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

    /// Returns the sum of all series of a metric.
    pub fn metric(&self, name: &str) -> u64 {
        sum_of_series(&http_get(&self.endpoint(), "/metrics"), name)
    }

    /// Waits until the member has no established connection that it has dialed.
    pub fn await_isolation(&self) {
        // The table belongs to the namespace of the member. Its columns are the slot, the local
        // and the remote address, and the state. 094C is the peer port, and 01 is established.
        let path = format!("/proc/{}/net/tcp", self.process.pid());
        let is_link = |line: &str| {
            let columns: Vec<&str> = line.split_whitespace().collect();
            columns[2].ends_with(":094C") && columns[3] == "01"
        };
        eventually("the member closes its silent links", || {
            let table = fs::read_to_string(&path).unwrap();
            (!table.lines().any(is_link)).then_some(())
        });
    }
}

fn address(index: usize) -> String {
    format!("10.77.0.{}", index + 1)
}
