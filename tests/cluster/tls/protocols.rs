//! HTTP/2 on a TLS port: pings of idle clients, and clients without TLS.

use std::io::{Read, Write};

use super::{TlsMember, visitor::TlsClient};
use crate::support::{Client, eventually};

/// Goal: as with etcd, a TLS port that also serves HTTP accepts pings without an open call.
#[test]
fn idle_clients_may_ping_on_a_tls_port() {
    const BEGIN: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0pingping";
    const PONG: &[u8] = b"\0\0\x08\x06\x01\0\0\0\0pingping";
    let member = TlsMember::start(&[], |_, _| {});
    let client = TlsClient::new(member.port(), &member.authority.pem());
    let mut stream = client.connect().unwrap();
    let frames = [BEGIN, &PING.repeat(10)].concat();
    stream.write_all(&frames).unwrap();
    let mut received = Vec::new();
    while !received.ends_with(&PONG.repeat(10)) {
        let mut byte = [0];
        stream
            .read_exact(&mut byte)
            .expect("the connection is open");
        received.push(byte[0]);
    }
}

/// Goal: the call of a gRPC client without TLS fails with the cause and a code that is not retried.
#[test]
fn a_call_without_tls_fails_with_the_cause() {
    let member = TlsMember::start(&[], |_, _| {});
    let endpoint = format!("http://127.0.0.1:{}", member.port());
    // The member waits only 750 ms for the call after the preface.
    let status = eventually("the call fails with FailedPrecondition", || {
        let status = Client::new(&endpoint).get("a").unwrap_err();
        (status.code() == tonic::Code::FailedPrecondition).then_some(status)
    });
    assert!(status.message().contains("HTTPS server"), "{status}");
}
