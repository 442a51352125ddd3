//! A socket from which some bytes have already been read.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Returns the bytes already read first, then reads from the socket. Writes go directly to the
/// socket.
#[derive(Debug)]
pub(super) struct PrefixedSocket<S> {
    socket: S,
    prefix: Bytes,
}

impl<S> PrefixedSocket<S> {
    /// Wraps a socket from which `prefix` was read.
    pub(super) fn new(socket: S, prefix: Vec<u8>) -> Self {
        let prefix = Bytes::from(prefix);
        Self { socket, prefix }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PrefixedSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.prefix.is_empty() {
            return Pin::new(&mut self.socket).poll_read(cx, buf);
        }
        let count = self.prefix.len().min(buf.remaining());
        buf.put_slice(&self.prefix[..count]);
        self.prefix.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PrefixedSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, parts)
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
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn bytes_already_read_are_returned_first() {
        let (near, mut far) = duplex(64);
        far.write_all(b" and more").await.unwrap();
        let mut resumed = PrefixedSocket::new(near, b"some".to_vec());
        resumed.write_all(b"answer").await.unwrap();
        drop(far.shutdown().await);
        let mut all = String::new();
        resumed.read_to_string(&mut all).await.unwrap();
        assert_eq!(all, "some and more");
        let mut response = [0; 6];
        far.read_exact(&mut response).await.unwrap();
        assert_eq!(&response, b"answer");
    }
}
