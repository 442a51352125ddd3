//! Detects that an HTTP/1 client has disconnected while its request is being served.
//!
//! hyper does not read past the request that it is serving. If the client has sent more bytes, the
//! end of the connection stays unread behind them, and a streaming response such as a watch would
//! never end. The task that serves the connection therefore reads ahead as well, and drops the
//! connection once the client is gone.
//!
//! Invariants: the bytes read ahead are bounded and reach hyper in order. A client that has only
//! shut down its sending side has at most `HALF_CLOSE_GRACE` to receive its responses. It has none
//! if it waits for a lock, or if hyper itself reads the end of the connection.

use std::{
    future::{Future, poll_fn},
    io,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{sleep, timeout},
};

/// Maximum number of bytes that are read ahead.
const AHEAD_BYTES_MAX: usize = 16 * 1024;
/// Time that a client may still wait for responses after it has closed its sending side.
const HALF_CLOSE_GRACE: Duration = match cfg!(any(test, feature = "fuzz")) {
    true => Duration::from_millis(100),
    false => Duration::from_secs(30),
};
/// Time after which a connection with a full read-ahead buffer is dropped if hyper has read
/// nothing. While the buffer is full, a disconnect cannot be detected.
const FULL_BUFFER_TIMEOUT: Duration = Duration::from_secs(300);

/// Socket handed to hyper. Returns the bytes read ahead first.
#[derive(Debug)]
pub(super) struct ReadAheadSocket<S>(Arc<Mutex<ReadAheadState<S>>>);

#[derive(Debug)]
struct ReadAheadState<S> {
    socket: S,
    ahead: BytesMut,
    /// Number of reads that took bytes from `ahead`.
    read_count: u64,
    ended: bool,
}

/// The same socket for the task that serves the connection.
#[derive(Debug)]
pub(super) struct DisconnectDetector<S>(Arc<Mutex<ReadAheadState<S>>>);

/// Splits a socket into the half for hyper and the half that detects a disconnect.
pub(super) fn split_socket<S>(socket: S) -> (ReadAheadSocket<S>, DisconnectDetector<S>) {
    let state = Arc::new(Mutex::new(ReadAheadState {
        socket,
        ahead: BytesMut::new(),
        read_count: 0,
        ended: false,
    }));
    (
        ReadAheadSocket(Arc::clone(&state)),
        DisconnectDetector(state),
    )
}

fn lock<S>(state: &Mutex<ReadAheadState<S>>) -> MutexGuard<'_, ReadAheadState<S>> {
    state.lock().expect("lock is not poisoned")
}

impl<S: AsyncRead + Unpin> ReadAheadState<S> {
    /// Reads ahead until no bytes are available or the buffer is full. Ready once the client has
    /// closed its sending side.
    fn poll_ahead(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.ended && self.ahead.len() < AHEAD_BYTES_MAX {
            let mut piece = [0; 1024];
            let mut read = ReadBuf::new(&mut piece);
            let result = ready!(Pin::new(&mut self.socket).poll_read(cx, &mut read));
            self.ended = result.is_err() || read.filled().is_empty();
            self.ahead.extend_from_slice(read.filled());
            // hyper polls in the same task and may be waiting for these bytes.
            cx.waker().wake_by_ref();
        }
        match self.ended {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }
}

impl<S: AsyncRead + Unpin> DisconnectDetector<S> {
    /// Completes when the connection is to be dropped: `HALF_CLOSE_GRACE` after the client has
    /// closed its sending side, or when the buffer has been full and unread for
    /// `FULL_BUFFER_TIMEOUT`. The grace period also ends with `lock_call`, because a client that is
    /// gone would win the lock.
    pub async fn disconnected(self, lock_call: impl Future) {
        loop {
            let read_count = lock(&self.0).read_count;
            let ended = poll_fn(|cx| lock(&self.0).poll_ahead(cx));
            tokio::select! {
                () = ended => return drop(timeout(HALF_CLOSE_GRACE, lock_call).await),
                () = sleep(FULL_BUFFER_TIMEOUT) => {}
            }
            let state = lock(&self.0);
            if state.read_count == read_count && state.ahead.len() >= AHEAD_BYTES_MAX {
                return;
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAheadSocket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = lock(&self.0);
        if state.ahead.is_empty() && !state.ended {
            return Pin::new(&mut state.socket).poll_read(cx, buf);
        }
        let count = state.ahead.len().min(buf.remaining());
        buf.put_slice(&state.ahead[..count]);
        state.ahead.advance(count);
        state.read_count += 1;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadAheadSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut lock(&self.0).socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut lock(&self.0).socket).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        lock(&self.0).socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(&self.0).socket).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(&self.0).socket).poll_shutdown(cx)
    }
}

/// Runs `connection` until it ends or its client has disconnected.
pub(super) async fn run_while_connected<S: AsyncRead + Unpin>(
    disconnect_detector: DisconnectDetector<S>,
    connection: impl Future<Output = ()>,
    lock_call: impl Future,
) {
    tokio::select! {
        () = connection => {}
        () = disconnect_detector.disconnected(lock_call) => {}
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn prefetched_bytes_keep_their_order() {
        let (near, mut far) = duplex(64);
        let (mut attended, disconnect_detector) = split_socket(near);
        let sent: Vec<u8> = (0..50_000_u32).map(|at| at as u8).collect();
        let expected = sent.clone();
        tokio::spawn(async move { far.write_all(&sent).await });
        let read = async {
            let mut all = Vec::new();
            attended.read_to_end(&mut all).await.unwrap();
            assert_eq!(all, expected);
        };
        run_while_connected(disconnect_detector, read, pending::<()>()).await;
    }

    #[tokio::test]
    async fn a_disconnect_is_detected_without_reads() {
        let (near, mut far) = duplex(64);
        let (_attended, disconnect_detector) = split_socket(near);
        far.write_all(b"never read").await.unwrap();
        drop(far);
        let ended = tokio::time::timeout(
            Duration::from_secs(10),
            run_while_connected(disconnect_detector, pending(), pending::<()>()),
        );
        ended.await.expect("it is noticed");
    }
}
