//! HTTP/1.1 at its limits on the client port, and on the peer port.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use serde_json::{Value, json};

use crate::support::Server;

/// Sends a request with these header lines, and returns the head and the body of the response.
fn exchange(port: u16, target: &str, headers: &str) -> (String, String) {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let limit = Some(Duration::from_secs(30));
    socket.set_read_timeout(limit).unwrap();
    let request = format!("{target} HTTP/1.1\r\nHost: m\r\nConnection: close\r\n{headers}\r\n");
    socket.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").expect("a response");
    (head.to_owned(), body.to_owned())
}

/// Goal: HTTP/1.1 has the same limits for header fields as HTTP/2.
#[test]
fn header_fields_have_the_limits_of_http2() {
    let server = Server::single(&[]);
    let fields = |count| (0..count).map(|at| format!("X{at}: a\r\n")).collect();
    let cases: [(String, _); 4] = [
        (fields(150), "200"),
        (fields(16_382), "200"),
        (fields(16_383), "431"),
        (format!("X: {}\r\n", "a".repeat(900_000)), "200"),
    ];
    for (headers, status) in cases {
        let (head, _) = exchange(server.plan().client_port, "GET /version", &headers);
        assert_eq!(&head[9..12], status, "{} bytes", headers.len());
    }
}

/// Goal: the peer port serves `/version` and `/members` as etcd does, and no request of a client.
#[test]
fn the_peer_port_serves_version_and_members() {
    // The election timeout limits the time for a request on the peer port.
    let server = Server::single(&["--election-timeout=5000"]);
    let (plan, client) = (server.plan(), server.client());
    let (head, version) = exchange(plan.peer_port, "GET /version", "");
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    let version: Value = serde_json::from_str(&version).unwrap();
    let status = client.status().unwrap();
    assert_eq!(version["etcdserver"], status.version.as_str());

    let ids = status.header.unwrap();
    let (head, members) = exchange(plan.peer_port, "GET /members", "");
    let cluster = format!("X-Etcd-Cluster-Id: {:x}", ids.cluster_id);
    assert!(head.lines().any(|line| line == cluster), "{head}");
    let expected = json!([{
        "id": ids.member_id,
        "name": plan.name,
        "peerURLs": [plan.peer_url()],
        "clientURLs": [server.endpoint()],
    }]);
    assert_eq!(serde_json::from_str::<Value>(&members).unwrap(), expected);

    for (target, status) in [("POST /members", "405"), ("POST /v3/kv/range", "404")] {
        assert_eq!(&exchange(plan.peer_port, target, "").0[9..12], status);
    }
}
