//! Output queue of a connection. Small frames are copied into a common buffer, large data is queued
//! without a copy until the socket blocks.

use std::{
    collections::VecDeque,
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::AsyncWrite;

/// Minimum size in bytes of data that is not copied.
const LARGE_BYTES: usize = 4 * 1024;
/// Maximum number of buffers per write.
const SLICES_MAX: usize = 32;
/// Initial capacity in bytes of the buffer for small frames.
const SMALL_BYTES: usize = 1024;

/// Output queue of a connection.
#[derive(Default, Debug)]
pub(super) struct SendBuffer {
    /// Buffers before `last`.
    queue: VecDeque<Bytes>,
    last: BytesMut,
    bytes_queued: usize,
    /// Number of buffers at the front of `queue` that are copies.
    copied: usize,
}

impl SendBuffer {
    /// Returns the number of queued bytes.
    pub fn len(&self) -> usize {
        self.bytes_queued + self.last.len()
    }

    /// Returns the buffer to which small frames are appended.
    pub fn frame_buffer(&mut self) -> &mut BytesMut {
        if self.last.is_empty() {
            self.last.reserve(SMALL_BYTES);
        }
        &mut self.last
    }

    /// Appends data.
    pub fn put(&mut self, data: Bytes) {
        if data.len() < LARGE_BYTES {
            self.last.extend_from_slice(&data);
            return;
        }
        let before = self.last.split().freeze();
        self.bytes_queued += before.len() + data.len();
        if !before.is_empty() {
            self.queue.push_back(before);
        }
        self.queue.push_back(data);
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Writes until the queue is empty or the socket accepts no more data.
    pub fn poll_write(
        &mut self,
        socket: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let result = self.poll_drain(socket, cx);
        if result.is_pending() {
            // A slice keeps its whole response in memory, also after its stream has ended and no
            // budget counts that response.
            for part in self.queue.range_mut(self.copied..) {
                *part = Bytes::copy_from_slice(part);
            }
            self.copied = self.queue.len();
        }
        result
    }

    fn poll_drain(
        &mut self,
        socket: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while self.len() > 0 {
            let written = if self.queue.is_empty() {
                ready!(Pin::new(&mut *socket).poll_write(cx, &self.last))?
            } else {
                let mut slices = [IoSlice::new(&[]); SLICES_MAX];
                let parts = self.queue.iter().map(|part| &part[..]);
                let parts = parts.chain([&self.last[..]]);
                let mut count = 0;
                for (slice, part) in slices.iter_mut().zip(parts) {
                    *slice = IoSlice::new(part);
                    count += 1;
                }
                ready!(Pin::new(&mut *socket).poll_write_vectored(cx, &slices[..count]))?
            };
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.advance(written);
        }
        Poll::Ready(Ok(()))
    }

    fn advance(&mut self, mut written: usize) {
        while let Some(first) = self.queue.front_mut() {
            let count = written.min(first.len());
            first.advance(count);
            written -= count;
            self.bytes_queued -= count;
            if !first.is_empty() {
                return;
            }
            self.queue.pop_front();
            self.copied = self.copied.saturating_sub(1);
        }
        self.last.advance(written);
        if self.last.is_empty() {
            // Idle connections keep no buffer.
            self.last = BytesMut::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::{AsyncReadExt, duplex};

    use super::*;

    /// Goal: data that waits for the socket does not keep the rest of its response in memory.
    #[tokio::test]
    async fn a_blocked_socket_releases_the_buffers_of_responses() {
        let (mut near, mut far) = duplex(LARGE_BYTES);
        let mut cx = Context::from_waker(Waker::noop());
        let mut out = SendBuffer::default();
        for byte in 0..4 {
            let response = Bytes::from(vec![byte; 4 * LARGE_BYTES]);
            out.put(response.slice(..2 * LARGE_BYTES));
            assert!(out.poll_write(&mut near, &mut cx).is_pending());
            assert!(response.is_unique());
            let mut received = [0; LARGE_BYTES];
            far.read_exact(&mut received).await.unwrap();
            assert_eq!(received, [byte / 2; LARGE_BYTES]);
        }
    }
}
