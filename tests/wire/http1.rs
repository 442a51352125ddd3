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

/// Goal: a connection stays open if a short request is answered before its end has arrived.
/// Otherwise the response announces the close.
#[test]
fn the_late_end_of_a_request_keeps_the_connection() {
    let server = Server::single(&[]);
    let chunked = "Transfer-Encoding: chunked\r\n\r\ne\r\n{\"key\":\"YQ==\"}\r\n";
    let next = "GET /version HTTP/1.1\r\nHost: m\r\nConnection: close\r\n\r\n";
    for (path, start, end) in [
        ("/v3/kv/put", chunked, Some("0\r\n\r\n")),
        ("/v3/kv/put", "Content-Length: 4\r\n\r\n{x}", Some("\n")),
        ("/v3/none", "Content-Length: 2\r\n\r\n", Some("{}")),
        ("/v3/none", "Content-Length: 2\r\n\r\n", None),
        ("/v3/none", "Content-Length: 999999\r\n\r\n", None),
    ] {
        let mut socket = TcpStream::connect(("127.0.0.1", server.plan().client_port)).unwrap();
        let limit = Some(Duration::from_secs(30));
        socket.set_read_timeout(limit).unwrap();
        let request = format!("POST {path} HTTP/1.1\r\nHost: m\r\n{start}");
        socket.write_all(request.as_bytes()).unwrap();
        if let Some(end) = end {
            std::thread::sleep(Duration::from_millis(30));
            socket.write_all(format!("{end}{next}").as_bytes()).unwrap();
        }
        let mut text = String::new();
        socket.read_to_string(&mut text).unwrap();
        assert_eq!(text.contains("etcdserver"), end.is_some(), "{text}");
        assert_eq!(text.matches("Connection: close").count(), 1, "{text}");
    }
}

/// Goal: HTTP/1.1 has the same limits for header fields as HTTP/2.
#[test]
fn header_fields_have_the_limits_of_http2() {
    let server = Server::single(&[]);
    let fields = |count| (0..count).map(|at| format!("X{at}: a\r\n")).collect();
    let cases: [(String, _); 4] = [
        (fields(150), "200"),
        (fields(6_142), "200"),
        (fields(6_143), "431"),
        (format!("X: {}\r\n", "a".repeat(900_000)), "200"),
    ];
    for (headers, status) in cases {
        let (head, _) = exchange(server.plan().client_port, "GET /version", &headers);
        assert_eq!(&head[9..12], status, "{} bytes", headers.len());
    }
}

/// Goal: names that collide in the table of header fields cause no panic, however many they are.
/// Method: 140 names with consecutive hashes, and one that moves them all, follow the others.
#[test]
fn colliding_header_names_do_not_stop_the_member() {
    // The hash of `http::HeaderMap`: FNV-1a of the variant and the name.
    let hash = |name: &str| {
        let bytes = 1_u64.to_le_bytes().into_iter().chain(name.bytes());
        let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        bytes.fold(0xcbf2_9ce4_8422_2325, step) as usize & 0x7fff
    };
    let mut by_hash = vec![Vec::new(); 0x8000];
    for name in (0..600_000).map(|number| format!("x{number:x}")) {
        by_hash[hash(&name)].push(name);
    }
    let server = Server::single(&[]);
    for (others, status) in [(5_500, "200"), (12_400, "431")] {
        let mut names = Vec::from_iter(by_hash[1000..][..others].iter().map(|it| &it[0]));
        for run in by_hash.chunks(200).take(3) {
            names.extend(run[..140].iter().map(|it| &it[0]).chain([&run[0][1]]));
        }
        let headers = String::from_iter(names.iter().map(|name| format!("{name}: a\r\n")));
        let (head, _) = exchange(server.plan().client_port, "GET /version", &headers);
        assert_eq!(&head[9..12], status);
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
