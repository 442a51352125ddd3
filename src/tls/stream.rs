//! A TLS connection with a completed handshake.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::TlsStream;

use super::{connections::RevocationSignal, socket::MovableSocket};

/// A TLS connection. Reads and writes fail after the certificate of the other side is revoked.
#[derive(Debug)]
pub struct Stream {
    tls: Box<TlsStream<MovableSocket>>,
    /// Revocation signal, or `None` if the other side presented no certificate.
    revocation: Option<RevocationSignal>,
}

impl Stream {
    pub(super) fn new(
        tls: impl Into<TlsStream<MovableSocket>>,
        revocation: Option<RevocationSignal>,
    ) -> Self {
        let tls = Box::new(tls.into());
        Self { tls, revocation }
    }

    /// Registers the socket with the current runtime.
    pub(super) fn attach(&mut self) -> io::Result<()> {
        self.tls.get_mut().0.attach()
    }

    /// Moves the socket to the current runtime, from the one on which it was accepted.
    pub fn reattach(&mut self) -> io::Result<()> {
        self.tls.get_mut().0.detach()?;
        self.attach()
    }

    /// Returns the underlying socket if it uses TCP.
    pub fn tcp(&self) -> Option<&TcpStream> {
        match self.tls.get_ref().0 {
            MovableSocket::Tcp(socket) => Some(socket),
            MovableSocket::Unix(_)
            | MovableSocket::DetachedTcp(_)
            | MovableSocket::DetachedUnix(_)
            | MovableSocket::Closed => None,
        }
    }

    /// Fails if the certificate of the other side is no longer valid. Writes need this check,
    /// because HTTP/1 does not read during a response if a further request is in its buffer.
    fn check_certificate(&mut self) -> io::Result<()> {
        let revocation = self.revocation.as_mut();
        match revocation.is_some_and(RevocationSignal::must_close) {
            true => Err(revoked_error()),
            false => Ok(()),
        }
    }
}

fn revoked_error() -> io::Error {
    let reason = "the certificate of the other side was revoked or has expired";
    io::Error::new(io::ErrorKind::ConnectionAborted, reason)
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Some(revocation) = &mut this.revocation
            && revocation.poll_must_close(cx)
        {
            return Poll::Ready(Err(revoked_error()));
        }
        // A write completes when all data are encrypted, but the socket may not have accepted all
        // of them. The rest is flushed here, because all users of the stream read while they write.
        if this.tls.get_ref().1.wants_write()
            && let Poll::Ready(Err(error)) = Pin::new(&mut *this.tls).poll_flush(cx)
        {
            return Poll::Ready(Err(error));
        }
        match Pin::new(&mut *this.tls).poll_read(cx, buf) {
            // A missing `close_notify` is treated as the end of the stream, because the protocols
            // used here delimit their messages themselves.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Poll::Ready(Ok(()))
            }
            read => read,
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_certificate()?;
        Pin::new(&mut *self.tls).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_certificate()?;
        Pin::new(&mut *self.tls).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_certificate()?;
        Pin::new(&mut *self.tls).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.tls).poll_shutdown(cx)
    }
}
