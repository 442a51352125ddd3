//! Invalid gRPC messages and other protocols.
//!
//! Goal: each call gets a status, each connection gets a response or is closed, the process keeps
//! running, and a normal client is served afterwards. Method: a corpus for each layer (protobuf,
//! gRPC frame, HTTP/2, TCP).

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use fated::pb::etcdserverpb::{PutRequest, RangeRequest};
use prost::Message;
use tokio::{io::AsyncWriteExt, net::TcpStream};
use tonic::Code;

use super::{
    raw::{Connection, NO_RESPONSE, first_raw_response, framed, send_raw_bytes},
    server::Server,
};

/// Every served method, with true for client streaming.
const METHODS: &[(&str, bool)] = &[
    ("/etcdserverpb.KV/Range", false),
    ("/etcdserverpb.KV/RangeStream", false),
    ("/etcdserverpb.KV/Put", false),
    ("/etcdserverpb.KV/DeleteRange", false),
    ("/etcdserverpb.KV/Txn", false),
    ("/etcdserverpb.KV/Compact", false),
    ("/etcdserverpb.Watch/Watch", true),
    ("/etcdserverpb.Lease/LeaseGrant", false),
    ("/etcdserverpb.Lease/LeaseRevoke", false),
    ("/etcdserverpb.Lease/LeaseKeepAlive", true),
    ("/etcdserverpb.Lease/LeaseTimeToLive", false),
    ("/etcdserverpb.Lease/LeaseLeases", false),
    ("/etcdserverpb.Cluster/MemberList", false),
    ("/etcdserverpb.Maintenance/Alarm", false),
    ("/etcdserverpb.Maintenance/Status", false),
    ("/etcdserverpb.Maintenance/Defragment", false),
    ("/etcdserverpb.Maintenance/Hash", false),
    ("/etcdserverpb.Maintenance/HashKV", false),
    ("/etcdserverpb.Maintenance/Snapshot", false),
    ("/etcdserverpb.Maintenance/MoveLeader", false),
];

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";

fn range(key: &str) -> Vec<u8> {
    let request = RangeRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        ..Default::default()
    };
    request.encode_to_vec()
}

fn put(key: &str, bytes: usize) -> Vec<u8> {
    let request = PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: vec![b'x'; bytes].into(),
        ..Default::default()
    };
    request.encode_to_vec()
}

/// Returns byte sequences that are no valid protobuf message of any type.
fn malformed() -> Vec<Vec<u8>> {
    vec![
        vec![0x0a, 0xff],
        vec![0x0a, 0x05, 1],
        vec![0xff; 11],
        vec![0x07],
        vec![0x00],
        vec![0x0c],
        vec![0x0b],
        vec![0x08],
        vec![0x0d, 1, 2],
        vec![0x0a, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f],
        vec![0x80; 64],
    ]
}

#[tokio::test]
async fn malformed_messages_are_internal_errors() {
    let mut server = Server::start().await;
    let foreign = server.is_external();
    let mut connection = Connection::open(&server.address()).await;
    for (method, _) in METHODS {
        if foreign && method.ends_with("RangeStream") {
            continue;
        }
        for message in malformed() {
            let (code, text) = connection.call(method, &message).await;
            assert_eq!(code, Code::Internal, "{method} {message:?}: {text}");
        }
    }
    server.assert_healthy("malformed messages").await;
}

/// Newer clients may send unknown fields, which must have no effect.
#[tokio::test]
async fn unknown_fields_are_skipped() {
    let mut server = Server::start().await;
    let mut connection = Connection::open(&server.address()).await;
    let unknown: [&[u8]; 4] = [
        &[0xc0, 0x3e, 0x01],                   // field 1000, varint
        &[0xca, 0x3e, 0x03, b'a', b'b', b'c'], // field 1001, bytes
        &[0xd1, 0x3e, 1, 2, 3, 4, 5, 6, 7, 8], // field 1002, fixed64
        &[0xdb, 0x3e, 0x08, 0x01, 0xdc, 0x3e], // field 1003, group
    ];
    for tail in unknown {
        for (method, mut message) in [(RANGE, range("k")), (PUT, put("k", 3))] {
            message.extend_from_slice(tail);
            let (code, text) = connection.call(method, &message).await;
            assert_eq!(code, Code::Ok, "{method} {tail:?}: {text}");
        }
        let (code, text) = connection
            .call("/etcdserverpb.Maintenance/Status", tail)
            .await;
        assert_eq!(code, Code::Ok, "{tail:?}: {text}");
    }
    server.assert_healthy("unknown fields").await;
}

/// Messages with invalid gRPC framing.
#[tokio::test]
async fn broken_frames_are_refused() {
    let mut server = Server::start().await;
    let mut connection = Connection::open(&server.address()).await;
    let good = framed(0, &range("k"));
    let cases: Vec<(&str, Bytes)> = vec![
        ("no message", Bytes::new()),
        ("half a header", good.slice(..3)),
        ("half a message", good.slice(..good.len() - 1)),
        ("a longer length", framed_as(100, &range("k"))),
        ("the largest length", framed_as(u32::MAX, &range("k"))),
        ("compressed without saying how", framed(1, &range("k"))),
        ("an unknown flag", framed(7, &range("k"))),
    ];
    for (name, body) in cases {
        for (method, streams) in METHODS {
            // Go's server waits forever for a missing message.
            if *streams || (server.is_external() && body.is_empty()) {
                continue;
            }
            let request = connection.grpc(method, &[], body.clone());
            match connection.send(request).await {
                Ok(response) => {
                    let (code, text) = response.grpc();
                    assert_ne!(code, Code::Ok, "{method}, {name}: {text}");
                    assert_eq!(response.messages(), 0, "{method}, {name}");
                }
                // A stream reset is also a valid reaction, a timeout is not.
                Err(error) => assert!(!error.contains(NO_RESPONSE), "{method}, {name}: {error}"),
            }
        }
    }
    server.assert_healthy("broken frames").await;
}

fn framed_as(length: u32, message: &[u8]) -> Bytes {
    let mut out = framed(0, message).to_vec();
    out[1..5].copy_from_slice(&length.to_be_bytes());
    out.into()
}

/// A second request in a unary call: a server must not execute the first one and then return an
/// error.
#[tokio::test]
async fn a_second_message_of_a_unary_call_does_no_harm() {
    let mut server = Server::start().await;
    let mut connection = Connection::open(&server.address()).await;
    let mut body = framed(0, &range("k")).to_vec();
    body.extend_from_slice(&framed(0, &range("k")));
    let request = connection.grpc(RANGE, &[], body.into());
    let response = connection.send(request).await.expect("a response");
    assert!(response.messages() <= 1, "{response:?}");
    server.assert_healthy("two messages").await;
}

/// Two size limits: of messages that gRPC receives, and of requests that are proposed.
#[tokio::test]
async fn oversized_messages_are_refused_and_the_largest_is_taken() {
    let mut server = Server::start().await;
    let mut connection = Connection::open(&server.address()).await;
    let receive = 1_572_864 + 512 * 1024;
    let overhead = put("big", receive - 100).len() - (receive - 100);
    for (bytes, expected) in [
        (1_572_864 - 512, Code::Ok),
        (1_572_864, Code::InvalidArgument),
        (receive - overhead, Code::InvalidArgument),
        (receive - overhead + 1, Code::ResourceExhausted),
        (receive * 4, Code::ResourceExhausted),
    ] {
        let message = put("big", bytes);
        let (code, text) = connection.call(PUT, &message).await;
        assert_eq!(code, expected, "{bytes} bytes: {text}");
        match expected {
            Code::InvalidArgument => assert_eq!(text, "etcdserver: request is too large"),
            Code::ResourceExhausted => {
                let length = message.len();
                let ours =
                    format!("grpc: received message larger than max ({length} vs. {receive})");
                assert_eq!(text, ours);
            }
            _ => {}
        }
    }
    // The receive limit applies to every method, before the message is decoded.
    for (method, streams) in METHODS {
        if *streams || (server.is_external() && method.ends_with("RangeStream")) {
            continue;
        }
        let (code, text) = connection.call(method, &vec![0; receive + 1]).await;
        assert_eq!(code, Code::ResourceExhausted, "{method}: {text}");
    }
    server.assert_healthy("oversized messages").await;
}

#[tokio::test]
async fn unknown_methods_are_unimplemented() {
    let mut server = Server::start().await;
    let mut connection = Connection::open(&server.address()).await;
    for (path, expected) in [
        (
            "/etcdserverpb.KV/Nope",
            "unknown method Nope for service etcdserverpb.KV",
        ),
        (
            "/etcdserverpb.KV/range",
            "unknown method range for service etcdserverpb.KV",
        ),
        (
            "/etcdserverpb.KV/",
            "unknown method  for service etcdserverpb.KV",
        ),
        (
            "/etcdserverpb.Nope/Range",
            "unknown service etcdserverpb.Nope",
        ),
        ("/nope.KV/Range", "unknown service nope.KV"),
        ("/x/y", "unknown service x"),
        ("/a/b/c", "unknown service a/b"),
    ] {
        let (code, text) = connection.call(path, &range("k")).await;
        assert_eq!((code, text.as_str()), (Code::Unimplemented, expected));
    }
    // Paths that do not have the form service/method. Older servers use another status code for
    // them.
    for path in ["/", "/x", "/etcdserverpb.KV"] {
        let (code, text) = connection.call(path, &range("k")).await;
        let is_expected = code == Code::Unimplemented || server.is_external();
        assert!(is_expected, "{path}: {code} {text}");
        assert_eq!(text, format!("malformed method name: {path:?}"));
    }
    connection.call("//", &range("k")).await;
    server.assert_healthy("unknown methods").await;
}

#[tokio::test]
async fn odd_metadata_is_refused_or_ignored() {
    let mut server = Server::start().await;
    let mut connection = Connection::open(&server.address()).await;
    let cases: Vec<(&str, &[u8], Code)> = vec![
        ("client-api-version", b"3.5.1", Code::Ok),
        ("client-api-version", b"\xff\xfe", Code::InvalidArgument),
        ("hasleader", b"true", Code::Ok),
        ("hasleader", b"\xff", Code::Ok),
        ("hasleader", b"maybe", Code::Ok),
        ("x-anything", b"\x80\x81", Code::Ok),
        ("anything-bin", b"!!! not base64 !!!", Code::Ok),
        ("grpc-timeout", b"99999999H", Code::Ok),
        ("grpc-timeout", b"10S", Code::Ok),
    ];
    for (name, value, expected) in cases {
        // Go's server rejects invalid base64, and early 3.5 panics on an invalid client version.
        if server.is_external() && (name.ends_with("-bin") || value == b"\xff\xfe") {
            continue;
        }
        let body = framed(0, &range("k"));
        let request = connection.grpc(RANGE, &[(name, value)], body);
        let (code, text) = connection.send(request).await.expect("a response").grpc();
        assert_eq!(code, expected, "{name} {value:?}: {text}");
        if expected == Code::InvalidArgument {
            assert_eq!(text, "etcdserver: invalid client api version");
        }
    }
    if server.is_external() {
        return;
    }
    // The client version is checked before the request.
    let odd: &[(&str, &[u8])] = &[("client-api-version", b"\xff")];
    let request = connection.grpc(RANGE, odd, framed(0, &range("")));
    let (_, text) = connection.send(request).await.expect("a response").grpc();
    assert_eq!(text, "etcdserver: invalid client api version");
    server.assert_healthy("odd metadata").await;
}

/// A deadline that expires before the call starts gives one status and leaves no state.
#[tokio::test]
async fn deadlines_end_calls() {
    let mut server = Server::start().await;
    let mut connection = Connection::open(&server.address()).await;
    for timeout in ["0n", "1n", "1u", "0S", "0H", "000000000001n"] {
        for (method, _) in METHODS {
            if method.ends_with("Watch") || method.ends_with("LeaseKeepAlive") {
                continue;
            }
            let header: &[(&str, &[u8])] = &[("grpc-timeout", timeout.as_bytes())];
            let request = connection.grpc(method, header, framed(0, &[]));
            match connection.send(request).await {
                Ok(response) => {
                    let (code, _) = response.grpc();
                    // The call may complete first. The result for an empty request is tested
                    // elsewhere. etcd returns no proper status for an expired deadline in some
                    // calls.
                    let known = server.is_external() || code != Code::Unknown;
                    assert!(known, "{method} {timeout}");
                    if timeout.len() == 2 && timeout.starts_with('0') && !server.is_external() {
                        assert_eq!(code, Code::DeadlineExceeded, "{method} {timeout}");
                    }
                }
                Err(error) => assert!(!error.contains(NO_RESPONSE), "{method} {timeout}: {error}"),
            }
        }
    }
    if server.is_external() {
        return; // Go's server resets these streams.
    }
    // An invalid timeout may be rejected or ignored, but needs a response.
    for timeout in ["", "n", "-1S", "1.5S", "1x", "123456789S", "\u{fc}"] {
        let header: &[(&str, &[u8])] = &[("grpc-timeout", timeout.as_bytes())];
        let request = connection.grpc(RANGE, header, framed(0, &range("k")));
        let response = connection.send(request).await.expect("a response");
        assert!(
            response.http.is_success() || response.http.is_client_error(),
            "{response:?}"
        );
    }
    server.assert_healthy("deadlines").await;
}

/// A thousand concurrent calls that are canceled at different points.
#[tokio::test]
async fn cancelled_calls_leave_nothing_behind() {
    let mut server = Server::start().await;
    let mut client = server.connect().await;
    let mut calls = tokio::task::JoinSet::new();
    for at in 0..1000_u64 {
        let mut client = client.clone();
        calls.spawn(async move {
            let work = async {
                if at % 2 == 0 {
                    client.put("cancelled", "x").await.is_ok()
                } else {
                    client.get("cancelled").await.is_ok()
                }
            };
            let timeout = Duration::from_micros(at * 7 % 3000);
            tokio::time::timeout(timeout, work).await.unwrap_or(true)
        });
    }
    while let Some(done) = calls.join_next().await {
        assert!(done.expect("no panic"), "an error without a reason");
    }
    client.put("cancelled", "last").await.expect("a put");
    let read = client.get("cancelled").await.expect("a read");
    assert_eq!(read.as_deref(), Some(&b"last"[..]));
    server.assert_healthy("cancelled calls").await;
}

/// HTTP/1 requests get an HTTP/1 response.
#[tokio::test]
async fn http1_requests_get_http1_answers() {
    let mut server = Server::start_own().await;
    let address = server.address();
    let cases: Vec<(Vec<u8>, &[u8])> = vec![
        (
            b"GET / HTTP/1.1\r\nhost: x\r\n\r\n".to_vec(),
            b"HTTP/1.1 404",
        ),
        (
            b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n".to_vec(),
            b"HTTP/1.1 200",
        ),
        (b"GET /version HTTP/1.0\r\n\r\n".to_vec(), b"HTTP/1.0 200"),
        (
            b"POST /health HTTP/1.1\r\nhost: x\r\ncontent-length: 0\r\n\r\n".to_vec(),
            { b"HTTP/1.1 405" },
        ),
        (
            b"BREW /pot HTTP/1.1\r\nhost: x\r\n\r\n".to_vec(),
            b"HTTP/1.1 4",
        ),
        (
            b"GET /version HTTP/9.9\r\nhost: x\r\n\r\n".to_vec(),
            b"HTTP/1.1 4",
        ),
        (
            b"GET / HTTP/1.1\r\nbad header\r\n\r\n".to_vec(),
            b"HTTP/1.1 400",
        ),
        (
            b"GET / HTTP/1.1\r\ncontent-length: -5\r\n\r\n".to_vec(),
            b"HTTP/1.1 400",
        ),
        (
            [
                b"GET /".to_vec(),
                vec![b'a'; 200_000],
                b" HTTP/1.1\r\n\r\n".to_vec(),
            ]
            .concat(),
            { b"HTTP/1.1 4" },
        ),
    ];
    for (request, expected) in cases {
        let response = first_raw_response(&address, &request).await;
        let label = String::from_utf8_lossy(&request[..request.len().min(60)]).into_owned();
        let got = String::from_utf8_lossy(&response).into_owned();
        assert!(response.starts_with(expected), "{label:?} got {got:?}");
    }
    let grpc = b"POST /etcdserverpb.KV/Range HTTP/1.1\r\nhost: x\r\n\
        content-type: application/grpc\r\ncontent-length: 5\r\n\r\n\0\0\0\0\0";
    let response = first_raw_response(&address, grpc).await;
    assert!(response.starts_with(b"HTTP/1.1 "), "{response:?}");
    server.assert_healthy("requests of HTTP/1").await;
}

/// Returns invalid byte streams, mostly an HTTP/2 preface with invalid frames.
fn hostile_http2() -> Vec<Vec<u8>> {
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    let frame = |kind: u8, flags: u8, stream: u32, body: &[u8]| {
        let length = u32::try_from(body.len()).expect("small").to_be_bytes();
        let header = [length[1], length[2], length[3], kind, flags];
        [&header[..], &stream.to_be_bytes(), body].concat()
    };
    let settings = frame(4, 0, 0, &[]);
    let begin = [preface.clone(), settings.clone()].concat();
    let with = |tail: Vec<u8>| [begin.clone(), tail].concat();
    vec![
        preface[..10].to_vec(),
        [preface.clone(), vec![0xff; 500]].concat(),
        with(frame(0, 0, 0, b"data on stream zero")),
        with(frame(0, 1, 1, b"data on an idle stream")),
        with(frame(1, 4, 1, &[0xff; 50])),
        with(frame(1, 4, 2, &[0x82])),
        with(frame(9, 4, 1, &[0x82])),
        with(frame(5, 4, 1, &[0, 0, 0, 2])),
        with(frame(8, 0, 0, &[0, 0, 0, 0])),
        with(frame(8, 0, 0, &[0x7f, 0xff, 0xff, 0xff])),
        with(frame(4, 0, 0, &[0, 4, 0xff, 0xff, 0xff, 0xff])),
        with(frame(4, 0, 0, &[0, 5, 0, 0, 0, 1])),
        with(frame(4, 0, 0, &[1])),
        with(frame(6, 0, 0, &[1])),
        with(frame(77, 0, 0, &[1, 2, 3])),
        with((0..5000).flat_map(|_| frame(6, 0, 0, &[0; 8])).collect()),
        with((0..5000).flat_map(|_| settings.clone()).collect()),
        with(
            (0..5000)
                .flat_map(|_| frame(2, 0, 1, &[0, 0, 0, 0, 16]))
                .collect(),
        ),
        // Rapid reset: streams that are repeatedly opened and reset.
        with(
            (0..11_000_u32)
                .flat_map(|at| {
                    let stream = at * 2 + 1;
                    let reset = frame(3, 0, stream, &[0, 0, 0, 8]);
                    [frame(1, 5, stream, &[0x83, 0x86, 0x84]), reset].concat()
                })
                .collect(),
        ),
        // A header block that never ends.
        with({
            let mut flood = frame(1, 0, 1, &[0x82]);
            for _ in 0..2000 {
                flood.extend(frame(9, 0, 1, &[0; 64]));
            }
            flood
        }),
        // TLS hello on a plain port.
        [&[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3][..], &[7; 400]].concat(),
        vec![0; 100_000],
        vec![b'\n'; 100_000],
        (0..100_000_u32)
            .map(|at| (at.wrapping_mul(2_654_435_761) >> 13) as u8)
            .collect(),
    ]
}

#[tokio::test]
async fn garbage_on_the_client_port_is_survived() {
    let mut server = Server::start_own().await;
    for bytes in hostile_http2() {
        send_raw_bytes(&server.address(), &bytes).await;
    }
    server.assert_healthy("garbage").await;
}

#[tokio::test]
async fn garbage_on_the_peer_port_is_survived() {
    let mut server = Server::start_own().await;
    let address = format!("127.0.0.1:{}", server.peer_port);
    let mut junk = hostile_http2();
    junk.push(b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n".to_vec());
    junk.push(b"GET /raft/stream/message/1 HTTP/1.1\r\nhost: x\r\n\r\n".to_vec());
    for header in [0_u32, 1, 12, 0x7fff_ffff, u32::MAX] {
        junk.push([&header.to_be_bytes()[..], &[0xab; 3000]].concat());
        junk.push([&header.to_le_bytes()[..], &[0xab; 3000]].concat());
    }
    for bytes in junk {
        send_raw_bytes(&address, &bytes).await;
    }
    let mut silent = Vec::new();
    for _ in 0..200 {
        silent.push(TcpStream::connect(&address).await.expect("a connection"));
    }
    server.assert_healthy("junk between members").await;
}

/// Incomplete requests on open connections do not block other clients.
#[tokio::test]
async fn incomplete_requests_do_not_block_clients() {
    let mut server = Server::start_own().await;
    let beginnings: [&[u8]; 6] = [
        b"",
        b"P",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x10\x01",
        b"GET /version HTTP/1.1\r\nho",
        b"POST /v3/kv/put HTTP/1.1\r\nhost: x\r\ncontent-length: 1000\r\n\r\n{",
    ];
    let mut open = Vec::new();
    for at in 0..300 {
        let mut socket = TcpStream::connect(server.address())
            .await
            .expect("a connection");
        let bytes = beginnings[at % beginnings.len()];
        socket.write_all(bytes).await.expect("space in the socket");
        open.push(socket);
    }
    server.assert_healthy("half-open connections").await;
    assert_eq!(open.len(), 300);
}

/// Checks that every method of the table is served.
#[tokio::test]
async fn every_method_of_the_table_exists() {
    let server = Server::start_own().await;
    let mut connection = Connection::open(&server.address()).await;
    let mut missing = BTreeSet::new();
    for (method, streams) in METHODS {
        if *streams {
            continue;
        }
        let (code, _) = connection.call(method, &[]).await;
        if code == Code::Unimplemented {
            missing.insert(*method);
        }
    }
    assert!(missing.is_empty(), "{missing:?}");
}
