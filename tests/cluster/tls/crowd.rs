//! TLS connections that never complete their handshake.

use std::{
    io::Write,
    net::TcpStream,
    time::{Duration, Instant},
};

use super::{TlsMember, visitor::TlsClient};
use crate::support::wait_for;

/// Number of incomplete handshakes, and of connections that send nothing.
const INCOMPLETE_CONNECTIONS: usize = 500;
/// Start of a TLS ClientHello.
const CLIENT_HELLO_START: [u8; 9] = [22, 3, 1, 2, 0, 1, 0, 1, 252];
/// Timeout for a new connection and a write in the meantime.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Goal: a thousand connections with incomplete handshakes do not delay other clients, and the
/// server closes them.
#[test]
fn stalled_handshakes_block_no_other_client() {
    let tls_member = TlsMember::start(&[], |_, _| {});
    let tls_client = TlsClient::new(tls_member.port(), &tls_member.authority.pem());
    let open = || TcpStream::connect(("127.0.0.1", tls_member.port())).expect("the port is open");
    let mut crowd = Vec::new();
    for _ in 0..INCOMPLETE_CONNECTIONS {
        let mut stops = open();
        stops.write_all(&CLIENT_HELLO_START).unwrap();
        crowd.extend([stops, open()]);
    }
    for _ in 0..20 {
        let started_at = Instant::now();
        let client = tls_client.client();
        client.put("a", "1").unwrap();
        assert!(started_at.elapsed() < TIMEOUT, "{:?}", started_at.elapsed());
    }
    let first = &crowd[0];
    first.set_nonblocking(true).unwrap();
    let ended = wait_for(Duration::from_secs(20), || match first.peek(&mut [0]) {
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => None,
        // An alert, the end of the stream, or an error.
        Ok(_) | Err(_) => Some(()),
    });
    ended.expect("the server closes stalled connections");
}
