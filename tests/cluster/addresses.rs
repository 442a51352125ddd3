//! Members at host names with an unreachable address, at IPv4 and IPv6 addresses, and on machines
//! with several addresses, in a separate network namespace (`support::namespaces`).

use std::{
    fs,
    net::{IpAddr, TcpStream},
    path::Path,
    process::Command,
};

use crate::support::{
    Server, TIMEOUT,
    namespaces::{self, command as run},
    server::MemberPlan,
    wait_for,
};

const NAME: &str = "cluster::addresses::members_are_reached_at_the_address_that_answers";
/// Shell command that checks the required features of the system.
const PROBE: &str = "echo 0 >/proc/sys/net/ipv6/conf/all/disable_ipv6 && ip link set lo up && \
    ip link add void type veth peer name nowhere && ip addr add 2001:db8::1/64 dev void nodad && \
    mount --bind /etc/hostname /etc/hosts";
/// Packets to this address are dropped.
const BLACKHOLE_ADDRESS: &str = "2001:db8::9";

/// Goal: members and tools reach a host name whose first address does not respond, `0.0.0.0`
/// accepts IPv6, idle client connections are probed, and with `SetMemberLocalAddr` members connect
/// from the address that they advertise.
#[test]
fn members_are_reached_at_the_address_that_answers() {
    namespaces::run(NAME, PROBE, 1, || {
        prepare();
        let home = tempfile::tempdir().unwrap();
        names_with_a_silent_address(home.path());
        machines_with_several_addresses(home.path());
    });
}

fn prepare() {
    fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "0").unwrap();
    run("ip link set lo up");
    run("ip link add void type veth peer name nowhere");
    run("ip addr add 2001:db8::1/64 dev void nodad");
    run("ip link set void up");
    run("ip link set nowhere up");
    run(&format!(
        "ip neigh add {BLACKHOLE_ADDRESS} lladdr 02:00:00:00:00:09 dev void"
    ));
    for address in ["10.99.0.1/32", "10.99.0.2/32"] {
        run(&format!("ip addr add {address} dev lo"));
    }
}

/// Returns two members without starting them.
fn two_members(
    names: [&str; 2],
    home: &Path,
    flags: impl Fn(&MemberPlan, usize) -> Vec<String>,
) -> [Server; 2] {
    let mut plans = names.map(|name| MemberPlan::new(name, home, &[]));
    let url = |flags: &[String]| {
        let advertised = "--initial-advertise-peer-urls=";
        let found = flags.iter().find_map(|flag| flag.strip_prefix(advertised));
        found.expect("each member has one").to_owned()
    };
    let mut cluster = Vec::new();
    for (at, plan) in plans.iter_mut().enumerate() {
        plan.flags = flags(plan, at);
        cluster.push(format!("{}={}", plan.name, url(&plan.flags)));
    }
    plans.map(|mut plan| {
        plan.initial_cluster = cluster.join(",");
        Server::new(plan)
    })
}

fn names_with_a_silent_address(home: &Path) {
    let hosts = home.join("hosts");
    let content = format!("{BLACKHOLE_ADDRESS} a.test b.test\n127.0.0.1 localhost a.test b.test\n");
    fs::write(&hosts, content).unwrap();
    run(&format!("mount --bind {} /etc/hosts", hosts.display()));
    let mut members = two_members(["a", "b"], home, |plan, _| {
        vec![
            format!("--listen-client-urls=http://0.0.0.0:{}", plan.client_port),
            format!("--listen-peer-urls=http://0.0.0.0:{}", plan.peer_port),
            format!(
                "--initial-advertise-peer-urls=http://{}.test:{}",
                plan.name, plan.peer_port
            ),
        ]
    });
    members.iter_mut().for_each(Server::spawn);
    members.iter().for_each(Server::wait_ready);
    let plan = members[0].plan();
    for port in [plan.client_port, plan.peer_port] {
        for host in ["127.0.0.1", "::1"] {
            let host: IpAddr = host.parse().unwrap();
            TcpStream::connect((host, port)).unwrap_or_else(|error| panic!("{host}: {error}"));
        }
    }
    let mut tool = Command::new(env!("CARGO_BIN_EXE_fatedctl"));
    tool.arg(format!("--endpoints=http://a.test:{}", plan.client_port));
    let output = tool.args(["put", "a", "b"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let idle = TcpStream::connect(("127.0.0.1", plan.client_port)).unwrap();
    let own = idle.local_addr().unwrap().port();
    let timer = || {
        let timer = sockets("tcp6")
            .find(|socket| socket.ports == (plan.client_port, own))?
            .timer;
        (timer == KEEP_ALIVE).then_some(())
    };
    wait_for(TIMEOUT, timer).expect("an idle connection is probed");
}

fn machines_with_several_addresses(home: &Path) {
    let mut members = two_members(["c", "d"], home, |plan, at| {
        let url = format!("http://10.99.0.{}:{}", at + 1, plan.peer_port);
        vec![
            "--feature-gates=SetMemberLocalAddr=true".to_owned(),
            format!("--listen-peer-urls={url}"),
            format!("--initial-advertise-peer-urls={url}"),
        ]
    });
    members.iter_mut().for_each(Server::spawn);
    members.iter().for_each(Server::wait_ready);
    for (at, member) in members.iter().enumerate() {
        member.wait_log("setting member local address", TIMEOUT);
        let port = member.plan().peer_port;
        let other = format!("0{}00630A", 2 - at);
        let from: Vec<String> = sockets("tcp")
            .filter(|socket| socket.ports.0 == port && socket.is_established)
            .map(|socket| socket.remote)
            .collect();
        assert!(
            !from.is_empty() && from.iter().all(|from| *from == other),
            "{from:?}"
        );
    }
}

/// Timer kind of a connection with TCP keep-alive in `/proc/net/tcp`.
const KEEP_ALIVE: &str = "02";

/// A connection in `/proc/net/tcp`.
struct TcpTableEntry {
    /// Remote address in hexadecimal.
    remote: String,
    /// Local and remote port.
    ports: (u16, u16),
    is_established: bool,
    timer: String,
}

fn sockets(table: &str) -> impl Iterator<Item = TcpTableEntry> {
    let table = fs::read_to_string(format!("/proc/net/{table}")).unwrap();
    let lines: Vec<String> = table.lines().skip(1).map(str::to_owned).collect();
    lines.into_iter().map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let split = |at: usize| fields[at].split_once(':').expect("address:port");
        let port = |at| u16::from_str_radix(split(at).1, 16).expect("hexadecimal");
        TcpTableEntry {
            remote: split(2).0.to_owned(),
            ports: (port(1), port(2)),
            is_established: fields[3] == "01",
            timer: split(5).0.to_owned(),
        }
    })
}
