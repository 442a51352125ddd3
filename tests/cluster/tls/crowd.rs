//! TLS connections that never complete their handshake.

use std::{io::Write, net::TcpStream};

use super::{TlsMember, visitor::TlsClient};
use crate::support::eventually;

/// Number of incomplete handshakes, and of connections that send nothing.
const INCOMPLETE_CONNECTIONS: usize = 500;
/// Start of a TLS ClientHello.
const CLIENT_HELLO_START: [u8; 9] = [22, 3, 1, 2, 0, 1, 0, 1, 252];

/// Goal: a thousand connections with incomplete handshakes do not delay other clients, and the
/// server closes them. Method: the oldest handshake must still be pending after the writes. If a
/// busy machine has let it time out, the attempt is repeated.
#[test]
fn stalled_handshakes_block_no_other_client() {
    let tls_member = TlsMember::start(&[], |_, _| {});
    let tls_client = TlsClient::new(tls_member.port(), &tls_member.authority.pem());
    let open = || TcpStream::connect(("127.0.0.1", tls_member.port())).expect("the port is open");
    let is_open = |socket: &TcpStream| {
        socket.set_nonblocking(true).unwrap();
        let peeked = socket.peek(&mut [0]);
        peeked.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
    };
    let crowd = eventually("clients are served beside pending handshakes", || {
        let mut crowd = Vec::new();
        for _ in 0..INCOMPLETE_CONNECTIONS {
            let mut stops = open();
            stops.write_all(&CLIENT_HELLO_START).unwrap();
            crowd.extend([stops, open()]);
        }
        for _ in 0..5 {
            tls_client.client().put("a", "1").unwrap();
        }
        is_open(&crowd[0]).then_some(crowd)
    });
    eventually("the server closes stalled connections", || {
        (!is_open(&crowd[0])).then_some(())
    });
}
