//! A socket that can move to another runtime. The handshake runs on one runtime, and the connection
//! is used on another.

use std::{
    io,
    net::TcpStream as DetachedTcp,
    os::unix::net::UnixStream as DetachedUnix,
    pin::Pin,
    task::{Context, Poll},
};

use rustix::net::RecvFlags;
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf},
    net::{TcpStream, UnixStream},
};

/// A movable socket. Reading and writing fail while it is not registered with a runtime.
#[derive(Debug)]
pub enum MovableSocket {
    /// TCP.
    Tcp(TcpStream),
    /// A unix socket.
    Unix(UnixStream),
    /// TCP, not registered with a runtime.
    DetachedTcp(DetachedTcp),
    /// A unix socket, not registered with a runtime.
    DetachedUnix(DetachedUnix),
    /// Moving the socket failed.
    Closed,
}

impl MovableSocket {
    /// Removes the socket from its runtime.
    pub fn detach(&mut self) -> io::Result<()> {
        *self = match std::mem::replace(self, Self::Closed) {
            Self::Tcp(socket) => Self::DetachedTcp(socket.into_std()?),
            Self::Unix(socket) => Self::DetachedUnix(socket.into_std()?),
            detached => detached,
        };
        Ok(())
    }

    /// Registers the socket with the current runtime.
    pub fn attach(&mut self) -> io::Result<()> {
        *self = match std::mem::replace(self, Self::Closed) {
            Self::DetachedTcp(socket) => Self::Tcp(TcpStream::from_std(socket)?),
            Self::DetachedUnix(socket) => Self::Unix(UnixStream::from_std(socket)?),
            other => other,
        };
        Ok(())
    }

    /// Waits for data and copies the first bytes without removing them from the socket. Returns 0
    /// at the end of the stream.
    pub async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(socket) => socket.peek(buffer).await,
            Self::Unix(socket) => {
                let peek = || Ok(rustix::net::recv(socket, &mut *buffer, RecvFlags::PEEK)?.1);
                socket.async_io(Interest::READABLE, peek).await
            }
            Self::DetachedTcp(_) | Self::DetachedUnix(_) | Self::Closed => {
                Err(io::ErrorKind::NotConnected.into())
            }
        }
    }
}

/// Forwards a call to the inner socket.
macro_rules! inner {
    ($socket:expr, $inner:ident => $call:expr) => {
        match $socket.get_mut() {
            MovableSocket::Tcp($inner) => $call,
            MovableSocket::Unix($inner) => $call,
            MovableSocket::DetachedTcp(_)
            | MovableSocket::DetachedUnix(_)
            | MovableSocket::Closed => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    };
}

impl AsyncRead for MovableSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        inner!(self, socket => Pin::new(socket).poll_read(cx, buf))
    }
}

impl AsyncWrite for MovableSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        inner!(self, socket => Pin::new(socket).poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        inner!(self, socket => Pin::new(socket).poll_write_vectored(cx, parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        inner!(self, socket => Pin::new(socket).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        inner!(self, socket => Pin::new(socket).poll_shutdown(cx))
    }
}
