//! The initial exchange of an HTTP/2 connection, performed before the connection is used.
//!
//! It detects whether the port supports HTTP/2 and whether the server accepts this client's
//! certificate, which TLS 1.3 reports only after the handshake. [`verify`] sends a preface with
//! empty settings and reads until the server has acknowledged them. The gRPC library repeats the
//! exchange on the same connection: [`VerifiedSocket`] withholds the second preface, and has
//! removed the acknowledgement that the library does not expect. A second settings frame is valid
//! at any time.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Buf, BytesMut};
use fated_net::Socket;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEADER_BYTES: usize = 9;
/// Maximum payload of a frame in bytes until this client allows more.
const FRAME_BYTES_MAX: usize = 16 * 1024;
/// Type of a settings frame.
const SETTINGS: u8 = 4;
const EMPTY_SETTINGS: [u8; HEADER_BYTES] = [0, 0, 0, SETTINGS, 0, 0, 0, 0, 0];
/// Flag of a settings frame that acknowledges the settings of the other side.
const ACK_FLAG: u8 = 1;
/// First byte of a TLS alert.
const TLS_ALERT: u8 = 0x15;

/// Reason why a connection cannot carry HTTP/2.
#[derive(Debug)]
pub enum HandshakeError {
    /// The server sent a TLS alert on a connection without TLS.
    Tls,
    /// The server replied in HTTP/1.
    Http1,
    /// The server replied in an unknown protocol.
    Unknown,
    /// The server closed the connection without a reply.
    Closed,
    /// The connection failed.
    Failed(io::Error),
}

/// A connection on which the server has replied in HTTP/2.
#[derive(Debug)]
pub struct VerifiedSocket<S> {
    socket: S,
    /// Frames of the server that the library has not read yet.
    received: BytesMut,
    /// Bytes of the library's preface that are still to be withheld.
    preface_bytes_left: usize,
}

/// Exchanges settings with the server.
pub async fn verify<S: Socket>(mut socket: S) -> Result<VerifiedSocket<S>, HandshakeError> {
    let client_preface = [PREFACE, &EMPTY_SETTINGS].concat();
    let sent = async {
        socket.write_all(&client_preface).await?;
        socket.flush().await
    };
    // Even if the write fails, the server may have sent its reason before it closed the connection.
    let sent = sent.await;
    let mut unread = BytesMut::new();
    let mut received = BytesMut::new();
    loop {
        while let Some(frame) = next_frame(&mut unread, received.is_empty())? {
            if frame[3] == SETTINGS && frame[4] & ACK_FLAG != 0 {
                received.unsplit(unread);
                return Ok(VerifiedSocket {
                    socket,
                    received,
                    preface_bytes_left: PREFACE.len(),
                });
            }
            received.unsplit(frame);
        }
        match (socket.read_buf(&mut unread).await, &sent) {
            (Ok(0), Ok(())) => return Err(HandshakeError::Closed),
            (Ok(0), Err(error)) => return Err(HandshakeError::Failed(error.kind().into())),
            (Ok(_), _) => {}
            (Err(error), _) => return Err(HandshakeError::Failed(error)),
        }
    }
}

/// Removes a complete frame from the received bytes. The first frame must contain settings.
fn next_frame(unread: &mut BytesMut, is_first: bool) -> Result<Option<BytesMut>, HandshakeError> {
    match unread.first() {
        None => return Ok(None),
        // The highest byte of the length is zero, because the length is limited.
        Some(0) => {}
        Some(&TLS_ALERT) if is_first => return Err(HandshakeError::Tls),
        Some(b'H') if is_first => return Err(HandshakeError::Http1),
        Some(_) => return Err(HandshakeError::Unknown),
    }
    let Some(header) = unread.first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };
    let length = usize::from(header[1]) << 8 | usize::from(header[2]);
    if length > FRAME_BYTES_MAX || (is_first && header[3] != SETTINGS) {
        return Err(HandshakeError::Unknown);
    }
    let frame_bytes = HEADER_BYTES + length;
    Ok((unread.len() >= frame_bytes).then(|| unread.split_to(frame_bytes)))
}

impl<S: Socket> AsyncRead for VerifiedSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.received.is_empty() {
            return Pin::new(&mut self.socket).poll_read(cx, buf);
        }
        let length = self.received.len().min(buf.remaining());
        buf.put_slice(&self.received[..length]);
        self.received.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<S: Socket> AsyncWrite for VerifiedSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.preface_bytes_left == 0 {
            return Pin::new(&mut self.socket).poll_write(cx, bytes);
        }
        let length = self.preface_bytes_left.min(bytes.len());
        self.preface_bytes_left -= length;
        Poll::Ready(Ok(length))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.preface_bytes_left == 0 {
            return Pin::new(&mut self.socket).poll_write_vectored(cx, parts);
        }
        let first = parts.iter().find(|part| !part.is_empty());
        self.poll_write(cx, first.map_or(&[], |part| part))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACKNOWLEDGEMENT: [u8; 9] = [0, 0, 0, SETTINGS, ACK_FLAG, 0, 0, 0, 0];
    const SERVER_SETTINGS: [u8; 15] = [0, 0, 6, SETTINGS, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 9];
    const WINDOW_UPDATE: [u8; 13] = [0, 0, 4, 8, 0, 0, 0, 0, 0, 0, 0, 0, 9];

    /// The library must read everything that the server sent except the acknowledgement, and the
    /// server must receive one preface, however the bytes are split.
    #[tokio::test]
    async fn the_exchange_can_be_repeated_on_the_same_connection() {
        let replies = [
            &SERVER_SETTINGS[..],
            &WINDOW_UPDATE,
            &ACKNOWLEDGEMENT,
            &WINDOW_UPDATE,
        ];
        for cut in 1..replies.concat().len() {
            let (client, mut server) = tokio::io::duplex(4096);
            let replies = replies.concat();
            let serve = async {
                server.write_all(&replies[..cut]).await.unwrap();
                tokio::task::yield_now().await;
                server.write_all(&replies[cut..]).await.unwrap();
            };
            let (verified, ()) = tokio::join!(verify(client), serve);
            let mut verified = verified.unwrap();
            let mut read = [0; 41];
            verified.read_exact(&mut read).await.unwrap();
            let expected = [&SERVER_SETTINGS[..], &WINDOW_UPDATE, &WINDOW_UPDATE].concat();
            assert_eq!(read[..], expected[..], "cut at {cut}");
            verified.write_all(PREFACE).await.unwrap();
            verified.write_all(b"request").await.unwrap();
            drop(verified);
            let mut sent = Vec::new();
            server.read_to_end(&mut sent).await.unwrap();
            assert_eq!(sent, [PREFACE, &EMPTY_SETTINGS, b"request"].concat());
        }
    }

    #[tokio::test]
    async fn other_protocols_are_recognized() {
        for (reply, expected) in [
            (&b"\x15\x03\x01\x00\x02\x02\x46"[..], "Tls"),
            (b"HTTP/1.1 400 Bad Request\r\n\r\n", "Http1"),
            (b"SSH-2.0-OpenSSH_9.2\r\n", "Unknown"),
            (b"\0\0\0\x01\0\0\0\0\x01", "Unknown"),
            (b"\0\0", "Closed"),
            (b"", "Closed"),
        ] {
            let (client, mut server) = tokio::io::duplex(4096);
            server.write_all(reply).await.unwrap();
            server.shutdown().await.unwrap();
            let mismatch = verify(client).await.unwrap_err();
            assert_eq!(format!("{mismatch:?}"), expected);
        }
    }
}
