//! A member that lacks address space, descriptors, disk space or quota keeps running and names the
//! remedy. A program that cannot start its threads exits with an error.

use std::{fs, net::TcpStream, os::unix::net::UnixStream, process::Command};

use super::programs::{FATED, FATEDCTL, WAIT_TIMEOUT, run};
use crate::support::{Server, mounts::MountNamespace, permit::Permit, server::MemberPlan};

#[test]
fn a_defragmentation_fits_into_a_limited_address_space() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    for (name, quota, limit) in [("small", 100 << 20, 2_u64 << 30), ("default", 0, 4 << 30)] {
        let flags = [format!("--quota-backend-bytes={quota}")];
        let mut plan = MemberPlan::new(name, home.path(), &flags);
        plan.prefix = vec!["prlimit".to_owned(), format!("--as={limit}")];
        let mut server = Server::new(plan);
        server.start();
        let client = server.client().with_timeout(WAIT_TIMEOUT);
        for _ in 0..3 {
            client.put("k", "v").unwrap();
            client.defragment().unwrap();
        }
        let warning = server.log().find(0, "less than the quota");
        assert_eq!(warning.is_some(), quota == 0);
    }
}

/// Method: lowers the limit of a running member until no second map fits.
#[test]
fn a_lack_of_address_space_fails_only_the_defragmentation() {
    let server = Server::single(&[]);
    let client = server.client().with_timeout(WAIT_TIMEOUT);
    let pid = server.pid();
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let size = status.lines().find_map(|line| line.strip_prefix("VmSize:"));
    let kibibytes: u64 = size
        .unwrap()
        .trim_matches([' ', '\t', 'k', 'B'])
        .parse()
        .unwrap();
    let set_limit = |limit: &str| {
        let arguments = [format!("--pid={pid}"), format!("--as={limit}:")];
        let status = Command::new("prlimit").args(arguments).status();
        assert!(status.unwrap().success());
    };
    set_limit(&((kibibytes << 10) + (512 << 20)).to_string());
    let refused = client.defragment().unwrap_err();
    assert_eq!(refused.code(), tonic::Code::ResourceExhausted, "{refused}");
    assert!(refused.message().contains("address space"), "{refused}");
    let line = server.wait_log("failed to defragment", WAIT_TIMEOUT);
    assert!(line.contains("ulimit -v"), "{line}");
    client.put("k", "v").unwrap();
    set_limit("unlimited");
    client.defragment().unwrap();
    assert!(client.get("k").unwrap().is_some());
}

/// Goal: the error names the disk and not the quota.
#[test]
fn a_full_disk_fails_only_the_defragmentation() {
    let test = "a_full_disk_fails_only_the_defragmentation";
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let disk = home.path().join("disk");
    fs::create_dir(&disk).unwrap();
    // A defragmentation leaves 64 MiB free.
    let Some(mounts) = MountNamespace::disk(test, &disk, "size=32m") else {
        return;
    };
    let flags = [format!("--wal-dir={}", home.path().join("log").display())];
    let mut plan = MemberPlan::new("data", &disk, &flags);
    plan.prefix = mounts.prefix();
    let mut server = Server::new(plan);
    server.start();
    let client = server.client().with_timeout(WAIT_TIMEOUT);
    let refused = client.defragment().unwrap_err();
    assert!(
        refused.message().contains("no space left on device"),
        "{refused}"
    );
    client.put("k", "v").unwrap();
}

#[test]
fn the_log_names_the_commands_for_a_full_quota() {
    let server = Server::single(&["--quota-backend-bytes=1000000"]);
    server.client().put("k", vec![0; 1_100_000]).unwrap_err();
    let line = server.wait_log("raising alarm", WAIT_TIMEOUT);
    assert!(line.contains("fatedctl compaction"), "{line}");
}

#[test]
fn the_limit_of_connections_is_logged() {
    let _permit = Permit::take(1);
    // Each limit leaves descriptors outside of the reserve for the threads and for other members.
    for (threads, files, connections) in [(1, 300, 150), (24, 600, 335)] {
        let home = tempfile::tempdir().unwrap();
        let flags = [format!("--api-threads={threads}")];
        let mut plan = MemberPlan::new("crowded", home.path(), &flags);
        plan.prefix = vec!["prlimit".to_owned(), format!("--nofile={files}")];
        let mut server = Server::new(plan);
        server.start();
        let address = ("127.0.0.1", server.plan().client_port);
        let _idle = Vec::from_iter((0..connections).map(|_| TcpStream::connect(address).unwrap()));
        server.wait_log("reached the limit of connections", WAIT_TIMEOUT);
    }
}

/// Goal: idle connections to the other ports leave descriptors for the next segments of the log.
#[test]
fn connections_to_any_port_leave_descriptors_for_the_log() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let mut plan = MemberPlan::new("crowded", home.path(), &[]);
    let metrics = home.path().join("metrics");
    plan.flags = vec![
        format!("--listen-metrics-urls=unix://{}", metrics.display()),
        // A silent peer is disconnected after this time.
        "--election-timeout=5000".to_owned(),
    ];
    plan.prefix = vec!["prlimit".to_owned(), "--nofile=128".to_owned()];
    let mut server = Server::new(plan);
    server.start();
    let client = server.client().with_timeout(WAIT_TIMEOUT);
    client.put("k", "v").unwrap();
    let peer = ("127.0.0.1", server.plan().peer_port);
    let connect = |_| {
        (
            UnixStream::connect(&metrics).unwrap(),
            TcpStream::connect(peer).unwrap(),
        )
    };
    let _idle: Vec<_> = (0..120).map(connect).collect();
    for _ in 0..25 {
        client.put("k", "v".repeat(1 << 20)).unwrap();
    }
}

/// Method: lowers the limit of a running member, so that connections reach its reserve.
#[test]
fn a_lack_of_descriptors_for_clients_is_logged() {
    let server = Server::single(&[]);
    let arguments = [format!("--pid={}", server.pid()), "--nofile=128:".into()];
    let status = Command::new("prlimit").args(arguments).status();
    assert!(status.unwrap().success());
    let connect = |_| TcpStream::connect(("127.0.0.1", server.plan().client_port)).unwrap();
    let _idle: Vec<_> = (0..100).map(connect).collect();
    server.wait_log("cannot accept a client connection", WAIT_TIMEOUT);
}

/// Goal: a refused thread is an error and not a panic, also within tokio, whose message the
/// programs match. Method: the default stack of a thread exceeds the address space.
#[test]
fn a_refused_thread_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let lookup = format!("--endpoints=localhost:{port} get key");
    let tls = format!("--endpoints=https://127.0.0.1:{port} get key");
    for (program, line, needle) in [
        (FATED, "--data-dir=data", "raise the limit of threads"),
        (FATEDCTL, lookup.as_str(), "raise the limit of threads"),
        (FATEDCTL, tls.as_str(), "cannot start the TLS thread"),
    ] {
        let line = format!("RUST_MIN_STACK={} {program} {line}", 1_u64 << 60);
        let exit = run(dir.path(), "/usr/bin/env", &line);
        exit.assert_failure(needle);
        assert!(!exit.printed.contains("panicked"), "{}", exit.printed);
    }
}
