//! Clients that make the server hold ever more memory.
//!
//! Goal: whatever a connection accumulates, it is closed at `--client-memory-bytes`, and smaller
//! connections stay open. Method: each client sends as much as would take several times the limit,
//! and opens no flow-control window. The memory is read from /proc.

use std::{io::Write, time::Duration};

use fated::pb::etcdserverpb::{
    RangeRequest, WatchCreateRequest, WatchRequest, watch_request::RequestUnion,
};
use flate2::{Compression, write::GzEncoder};
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
    time::timeout,
};

use super::{
    raw::framed,
    server::{MemberPlan, Server},
    unread::{call, connect, frame, next, range},
    watches::{Stream, create_request},
};
use crate::support::TIMEOUT;

const MIB: u64 = 1024 * 1024;
const LIMIT: u64 = 16 * MIB;
const REASON: &[u8] = b"client connections exceed --client-memory-bytes";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const GRPC: (&str, &str) = ("content-type", "application/grpc");
const UPGRADE: &str = "GET /v3/watch HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\n\
    Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: a2V5\r\n\r\n";

async fn start(files_max: Option<u32>) -> Server {
    let mut plan = MemberPlan::for_cluster(1).remove(0);
    plan.flags = vec!["--client-memory-bytes=16777216", "--enable-v2"];
    plan.files_max = files_max;
    let server = Server::spawn(&plan);
    server.wait_ready().await;
    server
}

/// Content of one of the equal streams of a connection.
struct StreamPlan {
    block: Vec<u8>,
    body: Vec<u8>,
    is_complete: bool,
}

impl StreamPlan {
    fn new(path: &str, fields: &[(&str, &str)], body: &[u8]) -> Self {
        let string = |text: &str| [&[text.len() as u8][..], text.as_bytes()].concat();
        let mut block = [&[0x83, 0x86, 0x04][..], &string(path)].concat();
        for (name, value) in fields {
            block.extend([&[0][..], &string(name), &string(value)].concat());
        }
        Self {
            block,
            body: body.to_vec(),
            is_complete: false,
        }
    }

    fn call(path: &str, message: &[u8]) -> Self {
        Self {
            is_complete: true,
            ..Self::new(path, &[GRPC], &framed(0, message))
        }
    }

    fn frames(&self, stream: u32) -> Vec<u8> {
        let mut out = frame(1, 4, stream, &self.block);
        (self.body.chunks(16_384)).for_each(|it| out.extend(frame(0, 0, stream, it)));
        if self.is_complete {
            out.extend(frame(0, 1, stream, &[]));
        }
        out
    }
}

fn create(request: WatchCreateRequest) -> Vec<u8> {
    let request_union = Some(RequestUnion::CreateRequest(request));
    framed(0, &WatchRequest { request_union }.encode_to_vec()).to_vec()
}

/// Opens up to `count` streams for each plan, and checks that the server closes that connection.
async fn assert_closed(cases: Vec<(&str, u32, StreamPlan)>) {
    let mut server = start(None).await;
    let mut client = server.connect().await;
    let value = "v".repeat(200_000);
    client.put("large/1", &value).await.expect("a put");
    client
        .put("large/2", &value.repeat(3))
        .await
        .expect("a put");
    let mut healthy = Stream::open(&client);
    healthy.create(create_request("small")).await;
    assert!(healthy.next().await.created);
    for (name, count, plan) in cases {
        let before = server.memory_bytes();
        let socket = TcpStream::connect(server.address()).await.expect("a place");
        let (mut reader, mut writer) = socket.into_split();
        let received = tokio::spawn(async move {
            let mut received = Vec::new();
            // A reset after the last frame is no error.
            let _ = reader.read_to_end(&mut received).await;
            received
        });
        let begin = [
            &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..],
            &frame(4, 0, 0, &[0, 4, 0, 0, 0, 0]),
        ];
        writer.write_all(&begin.concat()).await.expect("space");
        let mut peak = before;
        for at in 0..count {
            let frames = plan.frames(2 * at + 1);
            if received.is_finished() || writer.write_all(&frames).await.is_err() {
                break;
            }
            if at % (count / 50) == 0 {
                // The response shows that the server has had time for the earlier streams.
                client.get("none").await.expect("a read");
                peak = peak.max(server.memory_bytes());
            }
        }
        let received = timeout(TIMEOUT, received).await;
        let received = received.unwrap_or_else(|_| panic!("{name}: the connection stays open"));
        let received = received.expect("no panic");
        assert!(
            received.windows(REASON.len()).any(|it| it == REASON),
            "{name}"
        );
        println!("{name}: {} MiB more", (peak - before) / MIB);
        assert!(peak - before < 5 * LIMIT, "{name}");
        client.put("small", name).await.expect("a put");
        assert_eq!(healthy.next().await.events.len(), 1);
    }
    server.assert_healthy("closed connections").await;
}

#[tokio::test]
async fn open_streams_and_watches_are_limited() {
    let stream = |path, body: &[u8]| StreamPlan::new(path, &[GRPC], body);
    let mut long_headers = stream(WATCH, &[]);
    long_headers.block.extend([0x90; 4000]); // header `accept-encoding: gzip, deflate`
    let watches = create(create_request("none")).repeat(1000);
    let long_key = create(create_request(&"k".repeat(10_000))).repeat(12);
    assert_closed(vec![
        ("calls without a request", 400_000, stream(PUT, &[])),
        ("renewal streams", 200_000, stream(KEEP_ALIVE, &[])),
        ("watch streams", 30_000, stream(WATCH, &[])),
        ("long headers", 400, long_headers),
        ("watches", 400, stream(WATCH, &watches)),
        ("long keys", 1000, stream(WATCH, &long_key)),
    ])
    .await;
}

#[tokio::test]
async fn incomplete_requests_are_limited() {
    let message = framed(0, &[b'x'; 130_000]);
    let half = |path, fields: &[_]| StreamPlan::new(path, fields, &message[..120_000]);
    let gzip = [GRPC, ("grpc-encoding", "gzip")];
    // An unknown field of 1 MiB.
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let field = [&[0x7a, 0x80, 0x80, 0x40][..], &vec![0; 1 << 20]].concat();
    encoder.write_all(&field).expect("space");
    let compressed = framed(1, &encoder.finish().expect("space"));
    let json = [&br#"{"create_request":{"key":""#[..], &[b'a'; 120_000]].concat();
    let form = [("content-type", "application/x-www-form-urlencoded")];
    assert_closed(vec![
        ("puts", 1000, half(PUT, &[GRPC])),
        ("renewals", 1000, half(KEEP_ALIVE, &[GRPC])),
        ("watch requests", 1000, half(WATCH, &[GRPC])),
        ("requests for gzip", 1000, half(WATCH, &gzip)),
        ("expanded", 150, StreamPlan::new(WATCH, &gzip, &compressed)),
        ("JSON", 1000, StreamPlan::new("/v3/watch", &[], &json)),
        ("forms", 1000, half("/v2/keys/a", &form)),
    ])
    .await;
}

#[tokio::test]
async fn unread_responses_are_limited() {
    let history = create(WatchCreateRequest {
        start_revision: 1,
        ..create_request("large/1")
    });
    let list = RangeRequest {
        key: "large/".into(),
        range_end: "large0".into(),
        ..Default::default()
    };
    let list = StreamPlan::call("/etcdserverpb.KV/RangeStream", &list.encode_to_vec());
    // The name of an election has the field number of a key.
    let observe = StreamPlan::call("/v3electionpb.Election/Observe", &range("large"));
    // An unknown field of 120 kB, which the call keeps with the name.
    let padded = [&range("none")[..], &[0x7a, 0xc0, 0xa9, 0x07], &[0; 120_000]].concat();
    let padded = StreamPlan::call("/v3electionpb.Election/Observe", &padded);
    // Each operation reads the key `k`.
    let txn = [0x12, 0x05, 0x0a, 0x03, 0x0a, 0x01, b'k'].repeat(128);
    assert_closed(vec![
        ("padded requests", 1000, padded),
        (
            "decoded transactions",
            3000,
            StreamPlan::call("/etcdserverpb.KV/Txn", &txn),
        ),
        ("history", 600, StreamPlan::new(WATCH, &[GRPC], &history)),
        ("lists", 600, list),
        ("keys", 600, StreamPlan::call(RANGE, &range("large/2"))),
        ("leaders", 600, observe),
    ])
    .await;
}

/// Stores `count` values of 1 MB, and returns the request for a page with all of them.
async fn fill_page(server: &Server, count: usize) -> Vec<u8> {
    let (mut client, value) = (server.connect().await, "v".repeat(1_000_000));
    for at in 0..count {
        let key = format!("page/{at}");
        client.put(&key, &value).await.expect("a put");
    }
    let page = RangeRequest {
        key: "page/".into(),
        range_end: "page0".into(),
        limit: 500,
        ..Default::default()
    };
    page.encode_to_vec()
}

fn calls(count: u32, message: &[u8]) -> Vec<u8> {
    Vec::from_iter((0..count).flat_map(|at| call(2 * at + 1, RANGE, message)))
}

/// Goal: calls that arrive together do not all build their responses before any of these counts.
#[tokio::test]
async fn a_burst_of_reads_is_limited() {
    let mut server = start(None).await;
    let page = fill_page(&server, 3).await;
    let before = server.peak_memory_bytes();
    // The ranges in progress have a budget of 128 MiB in addition.
    for (request, growth_max) in [(range("page/0"), 150 * MIB), (page, 400 * MIB)] {
        let mut sockets = Vec::new();
        for _ in 0..16 {
            sockets.push(connect(&server).await);
        }
        for socket in &mut sockets {
            let calls = calls(64, &request);
            socket.write_all(&calls).await.expect("space");
        }
        // Each connection gets a response, or is closed.
        for socket in &mut sockets {
            while next(socket).await.is_some_and(|(kind, ..)| kind > 1) {}
        }
        server.assert_healthy("a burst").await;
        let growth = server.peak_memory_bytes() - before;
        assert!(growth < growth_max, "{} MiB more", growth / MIB);
    }
}

/// Goal: the limit holds for the sum over many small connections, in HTTP/1 and WebSocket too.
#[tokio::test]
async fn many_connections_are_limited_together() {
    const CONNECTIONS: usize = 60;
    let mut server = start(None).await;
    let filler = vec![b'a'; 900_000];
    let masked_frame = [&[0x81, 0xff][..], &(1_u64 << 20).to_be_bytes(), &[0; 4]].concat();
    let beginnings = [
        b"GET /version HTTP/1.1\r\nX-Long: ".to_vec(),
        b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000\r\n\r\n{\"key\":\""
            .to_vec(),
        [UPGRADE.as_bytes(), &masked_frame].concat(),
    ];
    for begin in beginnings {
        let mut sockets = JoinSet::new();
        for _ in 0..CONNECTIONS {
            let mut socket = TcpStream::connect(server.address()).await.expect("a place");
            let request = [&begin[..], &filler].concat();
            sockets.spawn(async move {
                // Both fail if the server resets the connection.
                let _ = socket.write_all(&request).await;
                let _ = socket.read_to_end(&mut Vec::new()).await;
            });
        }
        while sockets.len() * filler.len() > LIMIT as usize {
            let closed = timeout(TIMEOUT, sockets.join_next()).await;
            assert!(closed.is_ok(), "{} connections stay open", sockets.len());
        }
        server.assert_healthy("many connections").await;
    }
}

/// Goal: a WebSocket counts as a client connection, so that the member keeps descriptors for its
/// own files.
#[tokio::test]
async fn websockets_leave_descriptors_for_the_member() {
    const FILES: u32 = 200;
    let server = start(Some(FILES)).await;
    let mut sockets = Vec::new();
    loop {
        let mut socket = TcpStream::connect(server.address()).await.expect("a place");
        socket.write_all(UPGRADE.as_bytes()).await.expect("space");
        // A slow server can only end this loop early, and is then served below.
        let response = timeout(Duration::from_secs(2), socket.read_u8()).await;
        sockets.push(socket);
        if response.is_err() {
            break;
        }
        assert!(sockets.len() <= FILES as usize / 2, "too many WebSockets");
    }
    let mut waiting = sockets.pop().expect("the last one");
    drop(sockets);
    let response = timeout(TIMEOUT, waiting.read_u8()).await;
    assert_eq!(response.expect("in time").expect("a response"), b'H');
}

/// Goal: the pongs for a client that does not read do not pile up.
#[tokio::test]
async fn unread_pongs_stop_the_reading_of_pings() {
    let server = start(None).await;
    let mut socket = TcpStream::connect(server.address()).await.expect("a place");
    socket.write_all(UPGRADE.as_bytes()).await.expect("space");
    socket.read_u8().await.expect("a response");
    let pings = [&[0x89, 0x80 | 125][..], &[0; 4 + 125]]
        .concat()
        .repeat(8000);
    let before = server.memory_bytes();
    for _ in 0..200 {
        if timeout(Duration::from_secs(1), socket.write_all(&pings))
            .await
            .is_err()
        {
            break;
        }
        assert!(server.memory_bytes().saturating_sub(before) < LIMIT);
    }
}
