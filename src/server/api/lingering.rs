//! Closes an HTTP/1 connection so that its client can read the last response.
//!
//! A request can be answered before its body has arrived, for example because it is too large. If
//! the socket were closed then, the kernel would reset the connection because of the remaining
//! body, and the client could lose the response. Therefore the socket is first closed for writing,
//! and the data that the client still sends is read and discarded, up to a limit in bytes and time.
//!
//! A short rest of a body is discarded before the response instead, so the connection stays open.

use std::{
    future::Future,
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use fated_core::kernel::limits;
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::oneshot,
    time::{Instant, Sleep, sleep, timeout},
};
use tonic::{Status, body::Body};

/// Time without data after which the connection is closed although the client has not closed it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum bytes of a body that are discarded before its response. Equals the limit of Go's server.
const REST_BYTES_MAX: u64 = 256 * 1024;
/// Time that a response waits for the rest of its request. Exceeds a delayed TCP acknowledgement.
const REST_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether the last request of a connection was answered before its body was read.
#[derive(Clone, Default, Debug)]
pub(super) struct UnreadBodyFlag(Arc<AtomicBool>);

impl UnreadBodyFlag {
    /// Marks all requests as complete. Their connection can then be closed at once.
    pub fn clear(&self) {
        self.0.store(false, Ordering::Relaxed);
    }

    /// Wraps the body of a request to record whether it is read completely.
    pub fn observe(&self, body: Body) -> (ObservedBody, BodyRest) {
        self.clear();
        let (sender, receiver) = oneshot::channel();
        let (unread, rest) = (self.clone(), Some(sender));
        (ObservedBody { body, unread, rest }, BodyRest(receiver))
    }
}

/// Receives a request body that the service has dropped before its end. hyper would close the
/// connection, possibly without announcing it in the response, and the next request would fail.
#[derive(Debug)]
pub(super) struct BodyRest(oneshot::Receiver<Body>);

impl BodyRest {
    /// Discards the rest, unless the service still reads the body. Returns false if the rest is too
    /// long or late, so that the connection must be closed.
    pub async fn discard(mut self) -> bool {
        let Ok(mut body) = self.0.try_recv() else {
            return true;
        };
        let reaches_end = async move {
            let mut bytes = 0;
            while body.size_hint().lower().saturating_add(bytes) <= REST_BYTES_MAX {
                match body.frame().await {
                    Some(Ok(frame)) => bytes += frame.data_ref().map_or(0, Bytes::len) as u64,
                    Some(Err(_)) => return false,
                    None => return true,
                }
            }
            false
        };
        timeout(REST_TIMEOUT, reaches_end).await.unwrap_or(false)
    }
}

/// Request body that records whether it was read completely.
#[derive(Debug)]
pub(super) struct ObservedBody {
    body: Body,
    unread: UnreadBodyFlag,
    rest: Option<oneshot::Sender<Body>>,
}

impl HttpBody for ObservedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ObservedBody {
    fn drop(&mut self) {
        if let Some(rest) = self.rest.take().filter(|_| !self.body.is_end_stream()) {
            self.unread.0.store(true, Ordering::Relaxed);
            // Fails if the response has already begun.
            let _ = rest.send(std::mem::take(&mut self.body));
        }
    }
}

/// Socket that discards unread data before it is closed.
#[derive(Debug)]
pub(super) struct LingeringSocket<S> {
    socket: S,
    unread: UnreadBodyFlag,
    closing: Option<LingerState>,
}

#[derive(Debug)]
struct LingerState {
    start_time: Instant,
    idle: Pin<Box<Sleep>>,
    discarded: usize,
}

impl<S> LingeringSocket<S> {
    pub fn new(socket: S, unread: UnreadBodyFlag) -> Self {
        Self {
            socket,
            unread,
            closing: None,
        }
    }
}

impl<S: AsyncRead + Unpin> LingeringSocket<S> {
    /// Reads and discards data. Ready when the client has closed the connection or a limit is
    /// reached.
    fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let closing = self.closing.as_mut().expect("shutdown has started");
        let mut discarded = [0; 16 * 1024];
        loop {
            let mut buffer = ReadBuf::new(&mut discarded);
            let read = Pin::new(&mut self.socket).poll_read(cx, &mut buffer);
            let at_end = match read {
                Poll::Ready(Ok(())) => buffer.filled().is_empty(),
                Poll::Ready(Err(_)) => true,
                // No data is left, and the client sends no more.
                Poll::Pending if !self.unread.0.load(Ordering::Relaxed) => true,
                Poll::Pending => return closing.idle.as_mut().poll(cx),
            };
            closing.discarded += buffer.filled().len();
            let time_limit = Duration::from_secs(limits::UNREAD_BODY_SECONDS_MAX);
            if at_end
                || closing.discarded >= limits::UNREAD_BODY_BYTES_MAX
                || closing.start_time.elapsed() >= time_limit
            {
                return Poll::Ready(());
            }
            // The client is still sending.
            self.unread.0.store(true, Ordering::Relaxed);
            closing.idle.as_mut().reset(Instant::now() + IDLE_TIMEOUT);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LingeringSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for LingeringSocket<S> {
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
        if self.closing.is_none() {
            ready!(Pin::new(&mut self.socket).poll_shutdown(cx))?;
            self.closing = Some(LingerState {
                start_time: Instant::now(),
                idle: Box::pin(sleep(IDLE_TIMEOUT)),
                discarded: 0,
            });
        }
        self.poll_discard(cx).map(Ok)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn an_idle_connection_is_closed_at_once() {
        let (near, _far) = duplex(64);
        let mut socket = LingeringSocket::new(near, UnreadBodyFlag::default());
        timeout(Duration::from_secs(1), socket.shutdown())
            .await
            .expect("nobody is waited for")
            .unwrap();
    }

    #[tokio::test]
    async fn the_rest_of_a_body_is_read_until_its_client_is_done() {
        let (near, far) = duplex(64);
        let unread = UnreadBodyFlag::default();
        unread.0.store(true, Ordering::Relaxed);
        let mut socket = LingeringSocket::new(near, unread);
        let client = tokio::spawn(async move {
            let (mut read, mut write) = tokio::io::split(far);
            write.write_all(&vec![0; 100_000]).await.unwrap();
            write.shutdown().await.unwrap();
            let mut reply = String::new();
            read.read_to_string(&mut reply).await.unwrap();
            reply
        });
        socket.write_all(b"reply").await.unwrap();
        socket.shutdown().await.unwrap();
        drop(socket);
        assert_eq!(client.await.unwrap(), "reply");
    }
}
