//! Serves and fetches one page over HTTP on the peer ports, before the member runs. etcd replies to
//! such a request with status 404, while it would log an error for each handshake of fated.

use std::{io, net::IpAddr, time::Duration};

use fated_core::host::wire::HANDSHAKE_BYTES;
use fated_tls::Tls;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    links::{ACCEPT_BACKOFF, HANDSHAKES_MAX},
    socket::{LinkTimeouts, PeerAddress, PeerListener, PeerSocket},
};

/// Maximum size of a request and of a response.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;

/// Replies to requests for `path` with the latest content, and closes all other connections.
pub(crate) async fn serve(
    listener: &mut PeerListener,
    path: &'static str,
    content: watch::Receiver<String>,
    election: Duration,
) {
    let timeouts = LinkTimeouts::from_election(election);
    let mut replies = JoinSet::new();
    loop {
        while replies.try_join_next().is_some() {}
        match listener.accept(timeouts).await {
            Ok((socket, _)) if replies.len() < HANDSHAKES_MAX => {
                let reply = reply(socket, path, content.clone());
                replies.spawn(timeout(timeouts.silence, reply));
            }
            Ok(_) | Err(_) => sleep(ACCEPT_BACKOFF).await,
        }
    }
}

async fn reply(socket: PeerSocket, path: &str, content: watch::Receiver<String>) -> io::Result<()> {
    let PeerSocket { reader, mut writer } = socket;
    let mut reader = BufReader::new(reader.take(MESSAGE_BYTES_MAX));
    let expected = format!("GET {path} ");
    let mut line = vec![0; expected.len()];
    reader.read_exact(&mut line).await?;
    if line != expected.as_bytes() {
        return Ok(());
    }
    // Closing a connection with unread data would reset it.
    while line != b"\r\n" && !line.is_empty() {
        line.clear();
        reader.read_until(b'\n', &mut line).await?;
    }
    let response = format!("HTTP/1.0 200 OK\r\n\r\n{}", *content.borrow());
    writer.write_all(response.as_bytes()).await?;
    writer.shutdown().await
}

/// Returns the content of a page, which may be truncated, or the reason why there is none.
pub(crate) async fn fetch(
    url: &str,
    path: &str,
    (tls, source): (Option<&Tls>, Option<IpAddr>),
    election: Duration,
) -> io::Result<String> {
    let address = PeerAddress::parse(url).ok_or_else(|| io::Error::other("unsupported URL"))?;
    let timeouts = LinkTimeouts::from_election(election);
    let exchange = async {
        let remaining = &mut Vec::new();
        let mut socket = PeerSocket::connect(address, remaining, timeouts, source, tls).await?;
        // A member that boots waits for as many bytes as a handshake has.
        let request = format!("GET {path} HTTP/1.0\r\nConnection: close\r\n\r\n");
        assert!(request.len() >= HANDSHAKE_BYTES, "the request is too short");
        socket.writer.write_all(request.as_bytes()).await?;
        socket.writer.flush().await?;
        let mut response = Vec::new();
        let mut reader = socket.reader.take(MESSAGE_BYTES_MAX);
        while !is_complete(&response) {
            match reader.read_buf(&mut response).await {
                Err(error) if response.is_empty() => return Err(error),
                // A server may close a TLS connection without an alert.
                Ok(0) | Err(_) => break,
                Ok(_) => {}
            }
        }
        Ok(response)
    };
    let response = timeout(timeouts.silence, exchange).await??;
    match String::from_utf8_lossy(&response).split_once("\r\n\r\n") {
        Some((head, body)) if head.split(' ').nth(1) == Some("200") => Ok(body.to_owned()),
        Some(_) | None => Err(io::Error::other("not switched")),
    }
}

/// Returns true if a response has its `Content-Length`. etcd may close only seconds later.
fn is_complete(response: &[u8]) -> bool {
    let text = String::from_utf8_lossy(response);
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or_default();
    let length = (head.lines()).find_map(|line| line.strip_prefix("Content-Length: "));
    length.is_some_and(|length| length.parse().is_ok_and(|it: usize| it <= body.len()))
}

#[cfg(test)]
mod tests {
    use super::is_complete;

    #[test]
    fn a_response_ends_at_its_length() {
        let response = b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\n[]";
        assert!(is_complete(response));
        assert!((0..response.len()).all(|end| !is_complete(&response[..end])));
        assert!(!is_complete(b"HTTP/1.0 200 OK\r\n\r\n[]"));
    }
}
