//! Compresses the messages in the body of a response.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use fated_core::kernel::limits::{COMPRESSED_ANSWER_BYTES_MAX, COMPRESSION_SLICE_BYTES};
use fated_http2::framing::{PREFIX_BYTES, read_prefix};
use hyper::body::{Body as HttpBody, Frame};
use tonic::{Status, body::Body};

use super::gzip::Compressor;
use crate::api::memory::MemoryCharge;

/// Response body that compresses each message unless it is empty or longer than
/// `COMPRESSED_ANSWER_BYTES_MAX`.
pub(super) struct CompressingBody {
    body: Body,
    /// Data received from the inner body and not yet processed.
    input: Bytes,
    position: MessagePosition,
    /// Data ready to be sent.
    out: BytesMut,
    /// Size of the buffer of `input`.
    charge: MemoryCharge,
}

/// Position of the next byte in the stream of messages.
enum MessagePosition {
    /// In a prefix, of which this many bytes are known.
    Prefix([u8; PREFIX_BYTES], usize),
    /// In a message that is sent uncompressed, with this many bytes left.
    Plain(usize),
    /// In a message that is compressed, with this many bytes left.
    Gzip(Compressor, usize),
}

const MESSAGE_START: MessagePosition = MessagePosition::Prefix([0; PREFIX_BYTES], 0);

impl CompressingBody {
    pub fn new(body: Body) -> Self {
        Self {
            body,
            input: Bytes::new(),
            position: MESSAGE_START,
            out: BytesMut::new(),
            charge: MemoryCharge::current(),
        }
    }

    /// Processes received data until the slice is used up. Returns the number of bytes that were
    /// compressed.
    fn process_slice(&mut self) -> usize {
        let mut compressed_bytes = 0;
        while !self.input.is_empty() && compressed_bytes < COMPRESSION_SLICE_BYTES {
            self.position = match std::mem::replace(&mut self.position, MESSAGE_START) {
                MessagePosition::Prefix(mut prefix, filled) => {
                    let chunk = self
                        .input
                        .split_to(self.input.len().min(PREFIX_BYTES - filled));
                    prefix[filled..filled + chunk.len()].copy_from_slice(&chunk);
                    match filled + chunk.len() {
                        PREFIX_BYTES => self.begin(prefix),
                        filled => MessagePosition::Prefix(prefix, filled),
                    }
                }
                MessagePosition::Plain(left) => {
                    let chunk = self.input.split_to(self.input.len().min(left));
                    self.out.extend_from_slice(&chunk);
                    match left - chunk.len() {
                        0 => MESSAGE_START,
                        left => MessagePosition::Plain(left),
                    }
                }
                MessagePosition::Gzip(mut message, left) => {
                    let limit = left.min(COMPRESSION_SLICE_BYTES - compressed_bytes);
                    let chunk = self.input.split_to(self.input.len().min(limit));
                    message.put(&chunk);
                    compressed_bytes += chunk.len();
                    match left - chunk.len() {
                        0 => {
                            self.out.extend_from_slice(&message.finish());
                            MESSAGE_START
                        }
                        left => MessagePosition::Gzip(message, left),
                    }
                }
            };
        }
        compressed_bytes
    }

    fn begin(&mut self, prefix: [u8; PREFIX_BYTES]) -> MessagePosition {
        let (_, length) = read_prefix(&prefix);
        if (1..=COMPRESSED_ANSWER_BYTES_MAX).contains(&length) {
            return MessagePosition::Gzip(Compressor::new(), length);
        }
        self.out.extend_from_slice(&prefix);
        match length {
            0 => MESSAGE_START,
            length => MessagePosition::Plain(length),
        }
    }
}

impl HttpBody for CompressingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            let compressed_bytes = self.process_slice();
            if !self.out.is_empty() {
                let data = self.out.split().freeze();
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            if compressed_bytes >= COMPRESSION_SLICE_BYTES {
                // Yield to other tasks between two slices.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => {
                        self.charge.set(data.len());
                        self.input = data;
                    }
                    Err(frame) => return Poll::Ready(Some(Ok(frame))),
                },
                end => return Poll::Ready(end),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.input.is_empty() && self.out.is_empty() && self.body.is_end_stream()
    }
}
