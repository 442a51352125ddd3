//! HTTP replies for clients that connect without TLS to a port that requires it.
//!
//! Without a reply, clients would only report a closed connection. gRPC clients do not show the
//! text of a GOAWAY either, so their first call fails with it.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy, sink},
    time::{sleep, timeout},
};

use super::socket::MovableSocket;

/// Type of the first record of a TLS connection.
pub const TLS_HANDSHAKE: u8 = 0x16;
/// Logged reason of the rejection. Equals that of etcd.
pub const REASON: &str = "tls: first record does not look like a TLS handshake";
/// First bytes of HTTP/1 requests.
const METHODS: [&[u8]; 7] = [
    b"GET /", b"HEAD ", b"POST ", b"PUT /", b"DELET", b"OPTIO", b"PATCH",
];
/// First bytes of an HTTP/2 connection.
const PREFACE: &[u8] = b"PRI *";
const TEXT: &str = "Client sent an HTTP request to an HTTPS server.";
/// Length of the whole preface of HTTP/2 in bytes.
const PREFACE_BYTES: usize = 24;
/// Delay of the settings, with which a gRPC client considers the connection ready. A client with
/// several endpoints uses the others meanwhile.
const SETTINGS_DELAY: Duration = Duration::from_millis(250);
/// Time that a client has for its first call.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// gRPC status of that call: FAILED_PRECONDITION, which clients show and do not retry.
const GRPC_STATUS: &str = "9";

/// Frame types, flags and an error code of HTTP/2.
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const END_STREAM_AND_HEADERS: u8 = 5;
const PROTOCOL_ERROR: u32 = 1;

/// Version of HTTP that a client uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HttpVersion {
    Http1,
    Http2,
}

/// Waits for the first bytes of a client. Returns their version if they are HTTP.
pub async fn detect(socket: &MovableSocket) -> Option<HttpVersion> {
    let mut first = [0; PREFACE.len()];
    // An error recurs in the handshake, which reports it.
    let length = socket.peek(&mut first).await.ok()?;
    let first = &first[..length];
    if METHODS.contains(&first) {
        return Some(HttpVersion::Http1);
    }
    (first == PREFACE).then_some(HttpVersion::Http2)
}

/// Sends the reason of the rejection.
pub async fn reject(socket: &mut MovableSocket, version: HttpVersion) -> io::Result<()> {
    if version == HttpVersion::Http1 {
        let reply = format!("HTTP/1.0 400 Bad Request\r\n\r\n{TEXT}\n");
        return socket.write_all(reply.as_bytes()).await;
    }
    sleep(SETTINGS_DELAY).await;
    // The client's settings are not acknowledged, so fated's client tries its next endpoint.
    socket.write_all(&frame(SETTINGS, 0, 0, &[])).await?;
    let stream = timeout(CALL_TIMEOUT, first_stream(socket)).await;
    let stream = stream.ok().and_then(Result::ok);
    let mut reply = stream.map_or_else(Vec::new, call_error);
    let last_stream = stream.unwrap_or(0).to_be_bytes();
    let reason = [
        &last_stream[..],
        &PROTOCOL_ERROR.to_be_bytes(),
        TEXT.as_bytes(),
    ]
    .concat();
    reply.extend(frame(GOAWAY, 0, 0, &reason));
    socket.write_all(&reply).await
}

/// Reads frames until a call begins, and returns its stream.
async fn first_stream(socket: &mut MovableSocket) -> io::Result<u32> {
    socket.read_exact(&mut [0; PREFACE_BYTES]).await?;
    loop {
        let [high, middle, low, kind] = socket.read_u32().await?.to_be_bytes();
        let _flags = socket.read_u8().await?;
        let stream = socket.read_u32().await?;
        if kind == HEADERS {
            return Ok(stream);
        }
        let length = u32::from_be_bytes([0, high, middle, low]);
        copy(&mut (&mut *socket).take(length.into()), &mut sink()).await?;
    }
}

/// Returns the frame that fails a gRPC call with the reason.
fn call_error(stream: u32) -> Vec<u8> {
    let message = format!("{TEXT} Use https:// in the endpoint.");
    let mut block = Vec::new();
    for (name, value) in [
        (":status", "200"),
        ("content-type", "application/grpc"),
        ("grpc-status", GRPC_STATUS),
        ("grpc-message", message.as_str()),
    ] {
        block.push(0); // A literal field without indexing (RFC 7541 section 6.2.2).
        for text in [name, value] {
            assert!(text.len() < 127, "the length fits in one byte");
            block.push(text.len() as u8);
            block.extend_from_slice(text.as_bytes());
        }
    }
    frame(HEADERS, END_STREAM_AND_HEADERS, stream, &block)
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u8::try_from(payload.len()).expect("the payload is shorter than 256 bytes");
    [
        &[0, 0, length, kind, flags][..],
        &stream.to_be_bytes(),
        payload,
    ]
    .concat()
}
