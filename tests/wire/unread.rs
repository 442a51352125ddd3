//! Clients that write many requests before they read, or never read, and long headers.
//!
//! Method: plain sockets with small buffers and handwritten frames.

use std::time::Duration;

use bytes::Bytes;
use fated::pb::etcdserverpb::{PutRequest, RangeRequest};
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
};
use tonic::Code;

use super::{
    raw::{Connection, framed},
    server::{MemberPlan, Server},
};
use crate::support::TIMEOUT;

const HEADERS: u8 = 1;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
const MIB: u64 = 1024 * 1024;
/// Number of clients that never read.
const CLIENTS: u64 = 3;
/// Maximum memory per client in addition to its responses: waiting calls, buffers and allocator
/// overhead.
const CLIENT_MAX: u64 = 25 * MIB;
/// Number of calls with more response data than the socket buffers hold.
const FIRST_CALLS: u32 = 300;
/// Number of calls in one write of a client that never reads. Divides `FIRST_CALLS`.
const CALLS_PER_WRITE: u32 = 20;
/// Maximum number of responses that the server prepares for a client that does not read.
const RESPONSES_MAX: u64 = 64;

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("small").to_be_bytes();
    let header = [&length[1..], &[kind, flags], &stream.to_be_bytes()].concat();
    [&header[..], payload].concat()
}

/// Returns the frames of a call with one message, of at most 16 KiB each.
pub fn call(stream: u32, path: &str, message: &[u8]) -> Vec<u8> {
    let string = |text: &str| [&[text.len() as u8][..], text.as_bytes()].concat();
    let mut block = [&[0x83, 0x86, 0x04][..], &string(path)].concat();
    block.push(0x01); // header `:authority`
    block.extend_from_slice(&string("localhost"));
    block.extend_from_slice(&[0x0f, 0x10]); // header `content-type`
    block.extend_from_slice(&string("application/grpc"));
    let mut out = frame(HEADERS, 4, stream, &block);
    let message = framed(0, message);
    let mut pieces = message.chunks(16_384).peekable();
    while let Some(piece) = pieces.next() {
        let end = if pieces.peek().is_none() {
            END_STREAM
        } else {
            0
        };
        out.extend_from_slice(&frame(0, end, stream, piece));
    }
    out
}

/// Connects with small socket buffers and large flow-control windows.
pub async fn connect(server: &Server) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_recv_buffer_size(16 * 1024).expect("a size");
    socket.set_send_buffer_size(16 * 1024).expect("a size");
    let address = server.address().parse().expect("an address");
    let mut socket = socket.connect(address).await.expect("the port is open");
    let window = [&[0, 4][..], &(1_u32 << 30).to_be_bytes()].concat();
    let begin = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(4, 0, 0, &window),
        frame(8, 0, 0, &(1_u32 << 30).to_be_bytes()),
    ];
    socket.write_all(&begin.concat()).await.expect("space");
    socket
}

async fn write(socket: &mut TcpStream, bytes: &[u8]) -> std::io::Result<()> {
    let written = tokio::time::timeout(TIMEOUT, socket.write_all(bytes)).await;
    written.expect("the server reads at all times")
}

/// Returns the kind, the flags and the payload of the next frame, or `None` at the end.
pub async fn next(socket: &mut TcpStream) -> Option<(u8, u8, Vec<u8>)> {
    let read = async {
        let mut header = [0; 9];
        socket.read_exact(&mut header).await.ok()?;
        let length =
            usize::from(header[0]) << 16 | usize::from(header[1]) << 8 | usize::from(header[2]);
        let mut payload = vec![0; length];
        socket.read_exact(&mut payload).await.ok()?;
        Some((header[3], header[4], payload))
    };
    let read = tokio::time::timeout(TIMEOUT, read).await;
    read.expect("a frame or the end")
}

pub fn range(key: &str) -> Vec<u8> {
    let range = RangeRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        ..Default::default()
    };
    range.encode_to_vec()
}

async fn put_large(server: &Server, bytes: usize) {
    let mut client = server.connect().await;
    let value = "v".repeat(bytes);
    client.put("large", &value).await.expect("a put");
}

/// Goal: a client that writes megabytes of requests before it reads gets every response.
#[tokio::test]
async fn clients_that_read_late_get_every_response() {
    const RANGES: u32 = 200;
    const PUTS: u32 = 30;
    let mut server = Server::start_own().await;
    put_large(&server, 100_000).await;
    let mut socket = connect(&server).await;
    for at in 0..RANGES {
        let call = call(at * 2 + 1, "/etcdserverpb.KV/Range", &range("large"));
        write(&mut socket, &call).await.expect("the stream is open");
    }
    for at in 0..PUTS {
        let put = PutRequest {
            key: format!("later/{at}").into(),
            value: vec![b'v'; 100_000].into(),
            ..Default::default()
        };
        let stream = (RANGES + at) * 2 + 1;
        let call = call(stream, "/etcdserverpb.KV/Put", &put.encode_to_vec());
        write(&mut socket, &call).await.expect("the stream is open");
    }
    let (mut ended, mut bytes) = (0, 0);
    while ended < RANGES + PUTS {
        let (kind, flags, payload) = next(&mut socket).await.expect("not the end");
        ended += u32::from(kind == HEADERS && flags & END_STREAM != 0);
        bytes += if kind == 0 { payload.len() } else { 0 };
    }
    assert!(bytes > RANGES as usize * 100_000, "{bytes}");
    let mut client = server.connect().await;
    let last = client.get(&format!("later/{}", PUTS - 1)).await;
    assert_eq!(last.expect("a read").expect("a value").len(), 100_000);
    server.assert_healthy("a client that read late").await;
}

/// Goal: clients that keep sending requests and never read use memory for only a few responses
/// each. Their connections are closed with the reason, and other clients are not affected. Method:
/// requests values of which the total would exceed the memory of a machine.
#[tokio::test]
async fn clients_that_never_read_are_disconnected() {
    let mut plan = MemberPlan::for_cluster(1).remove(0);
    // The server waits this long for a client to read the reason.
    plan.flags.push("--grpc-keepalive-timeout=5m");
    let mut server = Server::spawn(&plan);
    server.wait_ready().await;
    for bytes in [100_000, 1_400_000] {
        put_large(&server, bytes).await;
        let before = server.memory_bytes();
        let mut clients = tokio::task::JoinSet::new();
        for _ in 0..CLIENTS {
            clients.spawn(send_requests_without_reading(connect(&server).await));
        }
        let sockets = clients.join_all().await;
        let growth = server.memory_bytes().saturating_sub(before);
        println!("values of {bytes} bytes: {} MiB more", growth / MIB);
        let most = CLIENTS * (CLIENT_MAX + RESPONSES_MAX * bytes as u64);
        assert!(growth < most, "{} MiB more", growth / MIB);
        for mut socket in sockets {
            let mut last = None;
            while let Some(frame) = next(&mut socket).await {
                last = Some(frame);
            }
            let (kind, _, payload) = last.expect("a final frame");
            let reported = String::from_utf8_lossy(&payload[8..]).into_owned();
            assert_eq!(kind, GOAWAY);
            assert_eq!(reported, "too many calls with unread responses");
        }
    }
    server.assert_healthy("clients that never read").await;
}

async fn send_requests_without_reading(mut socket: TcpStream) -> TcpStream {
    // About 50 bytes each, twice the server's limit in total.
    for first in (0..70_000).step_by(CALLS_PER_WRITE as usize) {
        if first == FIRST_CALLS {
            // Waits until the server has detected that the client does not read.
            let first = tokio::time::timeout(TIMEOUT, socket.readable()).await;
            first.expect("a response").expect("the stream is open");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let calls: Vec<u8> = (first..first + CALLS_PER_WRITE)
            .flat_map(|at| call(at * 2 + 1, "/etcdserverpb.KV/Range", &range("large")))
            .collect();
        if write(&mut socket, &calls).await.is_err() {
            break; // the server has closed the connection
        }
    }
    socket
}

/// Goal: a call may have headers as long as with etcd.
#[tokio::test]
async fn headers_may_be_long() {
    let mut server = Server::start().await;
    let mut connection = Connection::open(&server.address()).await;
    for length in [60_000, 200_000, 900_000] {
        let token = vec![b'x'; length];
        let headers: &[(&str, &[u8])] = &[("x-long", &token)];
        let body = framed(0, &range("a"));
        let request = connection.grpc("/etcdserverpb.KV/Range", headers, body);
        let response = connection.send(request).await.expect("a response");
        assert_eq!(response.grpc(), (Code::Ok, String::new()), "{length} bytes");
    }
    server.assert_healthy("long headers").await;
}
