//! Connections to the peer port from processes that are no members.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use crate::support::Server;

const REJECTED: &str = "rejected connection on peer endpoint";

/// Goal: connections that only test the peer port, as load balancers make every few seconds, cause
/// no warning. Connections with invalid data do. Method: the invalid one comes last, so its log
/// line shows that the others were handled.
#[test]
fn port_probes_cause_no_warning() {
    let server = Server::single(&["--heartbeat-interval=10", "--election-timeout=100"]);
    let port = server.plan().peer_port;
    let connect = || TcpStream::connect(("127.0.0.1", port)).expect("the port is open");
    for _ in 0..5 {
        drop(connect());
    }
    // The member closes an idle connection after at most one election timeout.
    let mut silent = connect();
    let limit = Some(Duration::from_secs(10));
    silent.set_read_timeout(limit).expect("a positive time");
    assert_eq!(silent.read(&mut [0]).expect("the connection was closed"), 0);
    let mut outsider = connect();
    let text = b"GET / HTTP/1.1\r\nHost: of another service\r\n\r\n";
    outsider.write_all(text).expect("the port is open");
    server.wait_log(REJECTED, Duration::from_secs(10));
    let log = server.log();
    let first = log.find(0, REJECTED).expect("just seen");
    assert!(first.contains("peer protocol"), "{first}");
}
