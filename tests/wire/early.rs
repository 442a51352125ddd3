//! Responses that the server sends before the request body has arrived.

use std::{
    io::{Read, Write},
    net::TcpStream,
};

use super::server::Server;
use crate::support::TIMEOUT;

/// Larger than the socket buffers, so that most of the body is sent after the response.
const BODY_BYTES: usize = 20 * 1024 * 1024;

/// Sends a complete request before it reads the response.
fn post(address: &str, path: &str, chunked: bool) -> String {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.set_write_timeout(Some(TIMEOUT)).unwrap();
    let length = match chunked {
        true => "Transfer-Encoding: chunked".to_owned(),
        false => format!("Content-Length: {BODY_BYTES}"),
    };
    let head = format!("POST {path} HTTP/1.1\r\nHost: m\r\n{length}\r\n\r\n");
    socket.write_all(head.as_bytes()).unwrap();
    let piece = vec![b' '; 64 * 1024];
    for _ in 0..BODY_BYTES / piece.len() {
        let mut sent = piece.clone();
        if chunked {
            sent = [format!("{:x}\r\n", piece.len()).as_bytes(), &piece, b"\r\n"].concat();
        }
        let sent = socket.write_all(&sent);
        sent.unwrap_or_else(|error| panic!("{path}: the server does not read: {error}"));
    }
    let mut reply = [0; 1024];
    let length = socket.read(&mut reply);
    let length = length.unwrap_or_else(|error| panic!("{path}: no reply: {error}"));
    String::from_utf8_lossy(&reply[..length]).into_owned()
}

/// Goal: a client that sends a complete large request before it reads receives the error response.
/// Method: requests with an invalid path, method or length.
#[tokio::test]
async fn early_replies_reach_clients_that_send_everything_first() {
    let server = Server::start().await;
    let address = server.endpoint.trim_start_matches("http://").to_owned();
    let posting = tokio::task::spawn_blocking(move || {
        for (path, chunked, status) in [
            ("/nothing", false, "404"),
            ("/nothing", true, "404"),
            ("/v3/nothing", false, "404"),
            ("/v3/kv/range", false, "400"),
        ] {
            let reply = post(&address, path, chunked);
            assert!(
                reply.starts_with(&format!("HTTP/1.1 {status}")),
                "{path}: {reply}"
            );
        }
    });
    posting.await.unwrap();
}
