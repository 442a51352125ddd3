//! Clients with and without TLS at one port, and clients that use the wrong protocol.

use std::{
    io::{Read, Write},
    net::TcpStream,
};

use super::{TlsMember, visitor::TlsClient};
use crate::support::{Client, TIMEOUT};

fn exchange(port: u16, request: &[u8]) -> Vec<u8> {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.write_all(request).unwrap();
    let mut reply = Vec::new();
    socket.read_to_end(&mut reply).unwrap();
    reply
}

/// Goal: a port with an `http://` and an `https://` URL serves both kinds of clients. At a port
/// with only one of them, clients of the other kind get an error with the reason.
#[test]
fn one_port_serves_clients_with_tls_and_without() {
    let mut tls_member = TlsMember::start(&[], |_, _| {});
    let port = tls_member.port();
    let tls_client = TlsClient::new(port, &tls_member.authority.pem());
    let text = "Client sent an HTTP request to an HTTPS server.";
    for request in [
        "GET /health HTTP/1.1\r\nHost: m\r\n\r\n",
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    ] {
        let reply = exchange(port, request.as_bytes());
        let reply = String::from_utf8_lossy(&reply);
        assert!(reply.contains(text), "{request}: {reply}");
    }
    let reason = "first record does not look like a TLS handshake";
    tls_member.server.wait_log(reason, TIMEOUT);

    tls_member.server.terminate(TIMEOUT);
    let urls = format!("http://127.0.0.1:{port},https://127.0.0.1:{port}");
    let flags = &mut tls_member.server.plan_mut().flags;
    flags.push(format!("--listen-client-urls={urls}"));
    tls_member.server.start();
    assert!(tls_client.is_served());
    let health = tls_client.get("/health", "localhost").unwrap();
    assert!(health.starts_with("HTTP/1.1 200"), "{health}");
    let plain = Client::new(&format!("http://127.0.0.1:{port}"));
    plain.put("a", "1").unwrap();
    assert_eq!(tls_client.client().get("a").unwrap().unwrap(), "1");
    let health = exchange(
        port,
        b"GET /health HTTP/1.1\r\nHost: m\r\nConnection: close\r\n\r\n",
    );
    assert!(health.starts_with(b"HTTP/1.1 200"), "{health:?}");

    tls_member.server.terminate(TIMEOUT);
    let flags = &mut tls_member.server.plan_mut().flags;
    flags.push(format!("--listen-client-urls=http://127.0.0.1:{port}"));
    tls_member.server.start();
    let refused = tls_client.connect().unwrap_err().to_string();
    assert!(refused.contains("InvalidContentType"), "{refused}");
}
