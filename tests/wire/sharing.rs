//! Clients that send many large requests at once, read slowly, or stop reading.
//!
//! Goal: they block neither their own other calls nor other clients, and an orderly stop completes
//! their calls. Method: connections with small flow-control windows, whose response bodies are read
//! slowly or not at all.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use fated::pb::etcdserverpb::{
    PutRequest, RangeRequest, SnapshotRequest, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use futures_util::{SinkExt, StreamExt};
use http_body_util::{BodyExt, Full};
use prost::Message;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};
use tonic::{
    body::Body,
    transport::{Channel, Endpoint},
};
use tower::ServiceExt;

use super::{
    gateway::address_of,
    raw::framed,
    unread::{call, frame},
};
use crate::support::Server;

const TIMEOUT: Duration = Duration::from_secs(60);
const RANGE: &str = "/etcdserverpb.KV/Range";
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
const VALUE_BYTES: usize = 1_100_000;

async fn connect(server: &Server) -> Channel {
    let endpoint = Endpoint::from_shared(server.endpoint()).unwrap();
    let endpoint = endpoint.initial_stream_window_size(64 * 1024);
    endpoint.connect().await.unwrap()
}

/// Starts a member with `count` large values below `large/` and a small one below `small/`.
async fn server_with_values(count: usize) -> Server {
    let server = Server::single(&[]);
    let mut kv = KvClient::new(connect(&server).await);
    let large = (0..count).map(|at| (format!("large/{at}"), VALUE_BYTES));
    for (key, bytes) in large.chain([("small/0".to_owned(), 1)]) {
        kv.put(put(key, bytes)).await.unwrap();
    }
    server
}

fn put(key: String, bytes: usize) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: vec![b'v'; bytes].into(),
        ..Default::default()
    }
}

fn list(folder: &str) -> RangeRequest {
    RangeRequest {
        key: format!("{folder}/").into(),
        range_end: format!("{folder}0").into(),
        ..Default::default()
    }
}

async fn count_keys(channel: &Channel, folder: &str) -> usize {
    let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let response = timeout(TIMEOUT, kv.range(list(folder))).await;
    response.expect("in time").unwrap().into_inner().kvs.len()
}

/// Starts a call and returns its body after the first data.
async fn begin(channel: &Channel, path: &str, message: impl Message) -> Body {
    let request = http::Request::post(path).header("content-type", "application/grpc");
    let body = Body::new(Full::new(framed(0, &message.encode_to_vec())));
    let first_data = async {
        let response = channel.clone().oneshot(request.body(body).unwrap()).await;
        let mut body = response.unwrap().into_body();
        assert!(body.frame().await.unwrap().unwrap().is_data());
        body
    };
    timeout(TIMEOUT, first_data).await.expect("in time")
}

/// Reads a body with a pause after each 64 KiB, and returns its gRPC status.
async fn finish(mut body: Body, pause: Duration) -> tonic::Code {
    let mut bytes = 0;
    loop {
        let frame = timeout(TIMEOUT, body.frame()).await.expect("in time");
        let frame = frame.expect("trailers").unwrap();
        if let Some(trailers) = frame.trailers_ref() {
            return tonic::Status::from_header_map(trailers).unwrap().code();
        }
        bytes += frame.data_ref().map_or(0, Bytes::len);
        if bytes >= 64 * 1024 {
            bytes = 0;
            sleep(pause).await;
        }
    }
}

/// Splits the bytes of a call into its frames.
fn frames_of(mut bytes: Bytes) -> VecDeque<Bytes> {
    let mut frames = VecDeque::new();
    while !bytes.is_empty() {
        let length = u32::from_be_bytes([0, bytes[0], bytes[1], bytes[2]]);
        frames.push_back(bytes.split_to(9 + length as usize));
    }
    frames
}

/// Goal: more large puts than a connection has permits complete, although their frames arrive in
/// rotation as from grpc-go. Those that wait hold more data than the window of the connection.
#[tokio::test]
async fn interleaved_large_puts_complete() {
    const CALLS: u32 = 160;
    let server = Server::single(&[]);
    let socket = TcpStream::connect(address_of(&server.endpoint())).await;
    let mut socket = socket.unwrap();
    let preface = [
        &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..],
        &frame(4, 0, 0, &[]),
    ];
    socket.write_all(&preface.concat()).await.unwrap();
    let frames = |at: u32| {
        let message = put(format!("k{at}"), 130_000).encode_to_vec();
        frames_of(call(at * 2 + 1, "/etcdserverpb.KV/Put", &message).into())
    };
    let mut calls: VecDeque<_> = (0..CALLS).map(frames).collect();
    let (mut window, mut responses) = (65_535, 0);
    while responses < CALLS {
        while window >= 16_384
            && let Some(mut frames) = calls.pop_front()
        {
            let next = frames.pop_front().unwrap();
            window -= if next[3] == 0 { next.len() - 9 } else { 0 };
            socket.write_all(&next).await.unwrap();
            calls.extend((!frames.is_empty()).then_some(frames));
        }
        let mut head = [0; 9];
        let read = timeout(TIMEOUT, socket.read_exact(&mut head)).await;
        read.expect("a response or a window update").unwrap();
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        socket.read_exact(&mut payload).await.unwrap();
        match (head[3], &head[5..]) {
            (0, _) => responses += 1,
            (8, [0, 0, 0, 0]) => window += u32::from_be_bytes(payload.try_into().unwrap()) as usize,
            (kind, _) => assert!(kind != 3 && kind != 7, "{head:?} {payload:?}"),
        }
    }
}

/// Goal: frozen lists block no short list, also of their own connection. If they use up the memory
/// for responses, they are cancelled in favor of a long list, and only then.
#[tokio::test]
async fn frozen_lists_block_no_other_list() {
    let server = server_with_values(4).await;
    let other = connect(&server).await;
    let mut frozen = Vec::new();
    // Eight lists exceed the share of a connection, and four shares are the whole budget.
    for connections in 1..=4 {
        let channel = connect(&server).await;
        for _ in 0..8 {
            frozen.push(begin(&channel, RANGE, list("large")).await);
        }
        assert_eq!(count_keys(&channel, "small").await, 1);
        assert_eq!(count_keys(&other, "small").await, 1);
        if connections == 1 {
            assert_eq!(count_keys(&other, "large").await, 4);
            let resumed = frozen.pop().unwrap();
            assert_eq!(finish(resumed, Duration::ZERO).await, tonic::Code::Ok);
            frozen.push(begin(&channel, RANGE, list("large")).await);
        }
    }
    assert_eq!(count_keys(&other, "large").await, 4);
    let oldest = frozen.swap_remove(0);
    assert_eq!(
        finish(oldest, Duration::ZERO).await,
        tonic::Code::Unavailable
    );
}

/// Goal: frozen downloads that hold all snapshots give way to a backup.
#[tokio::test]
async fn frozen_downloads_block_no_backup() {
    let server = server_with_values(1).await;
    let mut frozen = Vec::new();
    for _ in 0..4 {
        let channel = connect(&server).await;
        for _ in 0..4 {
            frozen.push(begin(&channel, SNAPSHOT, SnapshotRequest {}).await);
        }
    }
    let mut maintenance = MaintenanceClient::new(connect(&server).await);
    let response = maintenance.snapshot(SnapshotRequest {}).await.unwrap();
    let (mut messages, mut bytes) = (response.into_inner(), 0);
    while let Some(message) = messages.message().await.unwrap() {
        bytes += message.blob.len();
    }
    assert!(bytes > VALUE_BYTES);
}

/// Goal: a list and a backup that take longer than a stop without them are completed, and a frozen
/// list does not prevent the exit.
#[tokio::test]
async fn a_stop_completes_slow_lists_and_backups() {
    let mut server = server_with_values(2).await;
    let slow_list = begin(&connect(&server).await, RANGE, list("large")).await;
    let backup = begin(&connect(&server).await, SNAPSHOT, SnapshotRequest {}).await;
    let _frozen = begin(&connect(&server).await, RANGE, list("large")).await;
    let pid = Pid::from_raw(server.pid().cast_signed()).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    // About 30 pauses each.
    let pause = Duration::from_millis(100);
    let codes = tokio::join!(finish(slow_list, pause), finish(backup, pause));
    assert_eq!(codes, (tonic::Code::Ok, tonic::Code::Ok));
    let exit = tokio::task::spawn_blocking(move || server.wait_exit(TIMEOUT));
    assert!(exit.await.unwrap().success());
}

/// Goal: a large response, which is sent in fragments, arrives as one WebSocket message.
#[tokio::test]
async fn large_responses_arrive_whole_over_websocket() {
    let server = server_with_values(1).await;
    let endpoint = server.endpoint();
    let socket = TcpStream::connect(address_of(&endpoint)).await.unwrap();
    let url = format!("ws://{}/v3/kv/range", address_of(&endpoint));
    let (mut socket, _) = tokio_tungstenite::client_async(url, socket).await.unwrap();
    let request = r#"{"key":"bGFyZ2UvMA=="}"#; // large/0
    socket.send(request.into()).await.unwrap();
    let message = timeout(TIMEOUT, socket.next()).await.expect("in time");
    let text = message.unwrap().unwrap().into_text().unwrap();
    let response: serde_json::Value = serde_json::from_str(&text).unwrap();
    let value = response["kvs"][0]["value"].as_str().unwrap();
    assert_eq!(value.len(), VALUE_BYTES.div_ceil(3) * 4);
}
