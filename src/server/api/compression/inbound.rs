//! Decompresses the messages in the body of a request.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes, BytesMut};
use fated_http2::framing::{COMPRESSED, PREFIX_BYTES, UNCOMPRESSED, read_prefix};
use hyper::body::{Body as HttpBody, Frame};
use tokio::{sync::oneshot, time::Instant};
use tonic::{Status, body::Body};

use super::gzip::Decompressor;
use crate::api::{memory::MemoryCharge, pacer::Pacer};

/// Time of first slices after which the task yields. Its reader may take hundreds of short messages
/// in one poll.
const BUSY_TIME_MAX: Duration = Duration::from_millis(2);

/// Request body that returns each message uncompressed.
pub(super) struct DecompressingBody {
    body: Body,
    bytes_max: usize,
    /// Received bytes that do not yet form a complete message.
    buffer: BytesMut,
    pacer: Pacer,
    /// Position in the queue of `pacer`, and the compressed message that waits there.
    waiting: Option<(oneshot::Receiver<usize>, Bytes)>,
    running: Option<Decompressor>,
    /// Time of first slices since the last yield because of them.
    busy: Duration,
    ended: bool,
    /// Largest size of `buffer`, whose memory is reused.
    peak_bytes: usize,
    charge: MemoryCharge,
}

impl DecompressingBody {
    /// Limits each message to `bytes_max` bytes, both compressed and decompressed.
    pub fn new(body: Body, bytes_max: usize, pacer: Pacer) -> Self {
        Self {
            body,
            bytes_max,
            buffer: BytesMut::new(),
            pacer,
            waiting: None,
            running: None,
            busy: Duration::ZERO,
            ended: false,
            peak_bytes: 0,
            charge: MemoryCharge::current(),
        }
    }

    /// Processes the next complete message. Returns it with its prefix if it is uncompressed or
    /// takes one slice. A longer one waits for the pacer and starts again, so that a burst of small
    /// requests does not expand all at once.
    fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(prefix) = self.buffer.first_chunk() else {
            return Ok(None);
        };
        let (flag, length) = read_prefix(prefix);
        if flag != UNCOMPRESSED && flag != COMPRESSED {
            let text = format!("grpc: received unexpected payload format {flag}");
            return Err(Status::internal(text));
        }
        if length > self.bytes_max {
            let limit = self.bytes_max;
            let text = format!("grpc: received message larger than max ({length} vs. {limit})");
            return Err(Status::resource_exhausted(text));
        }
        if self.buffer.len() < PREFIX_BYTES + length {
            return Ok(None);
        }
        let mut message = self.buffer.split_to(PREFIX_BYTES + length).freeze();
        if flag == UNCOMPRESSED {
            return Ok(Some(message));
        }
        message.advance(PREFIX_BYTES);
        if message.is_empty() {
            let text = "grpc: failed to decompress the message: EOF";
            return Err(Status::internal(text));
        }
        let started = Instant::now();
        let complete = Decompressor::new(message.clone(), self.bytes_max).process_slice()?;
        self.busy += started.elapsed();
        if complete.is_none() {
            self.waiting = Some((self.pacer.enqueue(), message));
        }
        Ok(complete)
    }

    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            self.peak_bytes = self.peak_bytes.max(self.buffer.capacity());
            let running_bytes = self.running.as_ref().map_or(0, Decompressor::memory_bytes);
            self.charge.set(self.peak_bytes + running_bytes);
            if let Some((grant, message)) = &mut self.waiting {
                // Fails only when the runtime shuts down.
                let _ = ready!(Pin::new(grant).poll(cx));
                let message = std::mem::take(message);
                self.running = Some(Decompressor::new(message, self.bytes_max));
                self.waiting = None;
                continue;
            }
            if let Some(running) = &mut self.running {
                let Some(message) = running.process_slice()? else {
                    // Yield to other tasks between two slices.
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                };
                self.running = None;
                return Poll::Ready(Some(Ok(Frame::data(message))));
            }
            if self.busy >= BUSY_TIME_MAX && !self.buffer.is_empty() {
                self.busy = Duration::ZERO;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if let Some(message) = self.next()? {
                return Poll::Ready(Some(Ok(Frame::data(message))));
            }
            if self.waiting.is_some() {
                continue;
            }
            if self.ended {
                // The decoder of the messages reports the incomplete one.
                let rest = self.buffer.split().freeze();
                return Poll::Ready((!rest.is_empty()).then(|| Ok(Frame::data(rest))));
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                // gRPC ignores the trailers of requests.
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.buffer.extend_from_slice(&data);
                    }
                }
                Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                None => self.ended = true,
            }
        }
    }
}

impl HttpBody for DecompressingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // The reflection service reads its body in a task that is not throttled.
        let next = fated_http2::throttle(poll_fn(|cx| self.poll_message(cx)));
        pin!(next).poll(cx)
    }
}
