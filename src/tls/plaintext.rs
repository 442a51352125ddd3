//! HTTP replies for clients that connect without TLS to a port that requires it.
//!
//! Without a reply, clients would only report a closed connection.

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

/// Waits for the first bytes of a client. Returns a reply if they are HTTP.
pub async fn reply_to(socket: &MovableSocket) -> Option<Vec<u8>> {
    let mut first = [0; PREFACE.len()];
    // An error recurs in the handshake, which reports it.
    let length = socket.peek(&mut first).await.ok()?;
    let first = &first[..length];
    if METHODS.contains(&first) {
        return Some(format!("HTTP/1.0 400 Bad Request\r\n\r\n{TEXT}\n").into_bytes());
    }
    (first == PREFACE).then(http2_goaway)
}

/// Returns an empty SETTINGS frame and a GOAWAY frame with the text.
fn http2_goaway() -> Vec<u8> {
    const PROTOCOL_ERROR: u8 = 1;
    let length = u8::try_from(8 + TEXT.len()).expect("the text is shorter than 248 bytes");
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let head = [0, 0, length, 7, 0, 0, 0, 0, 0];
    let last_stream_and_reason = [0, 0, 0, 0, 0, 0, 0, PROTOCOL_ERROR];
    [
        &settings[..],
        &head,
        &last_stream_and_reason,
        TEXT.as_bytes(),
    ]
    .concat()
}
