//! Connections to the peer port from processes that are no members.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use crate::support::{Server, TIMEOUT, eventually};

const REJECTED: &str = "rejected connection on peer endpoint";

/// Goal: connections that only test the peer port, as load balancers make every few seconds, cause
/// no warning. Connections with invalid data do. Method: the invalid one comes last, so its log
/// line shows that the others were handled.
#[test]
fn port_probes_cause_no_warning() {
    let server = Server::single(&[]);
    let port = server.plan().peer_port;
    let connect = || TcpStream::connect(("127.0.0.1", port)).expect("the port is open");
    for _ in 0..5 {
        drop(connect());
    }
    // The member closes an idle connection after at most one election timeout.
    let mut silent = connect();

    silent
        .set_read_timeout(Some(TIMEOUT))
        .expect("a positive time");
    assert_eq!(silent.read(&mut [0]).expect("the connection was closed"), 0);
    let first = eventually("a warning", || {
        // The data can arrive after the member has closed the connection as idle.
        let _ = connect().write_all(b"GET / HTTP/1.1\r\nHost: of another service\r\n\r\n");
        server.log().wait(0, REJECTED, Duration::from_secs(1))
    });
    assert!(first.contains("peer protocol"), "{first}");
}
