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

use super::gzip::Compressed;

/// Response body that compresses each message unless it is empty or longer than
/// `COMPRESSED_ANSWER_BYTES_MAX`.
pub(super) struct Compressing {
    body: Body,
    /// Data received from the inner body and not yet processed.
    came: Bytes,
    place: Place,
    /// Data ready to be sent.
    out: BytesMut,
}

/// Position of the next byte in the stream of messages.
enum Place {
    /// In a prefix, of which this many bytes are known.
    Prefix([u8; PREFIX_BYTES], usize),
    /// In a message that is sent uncompressed, with this many bytes left.
    Plain(usize),
    /// In a message that is compressed, with this many bytes left.
    Compressed(Compressed, usize),
}

const BETWEEN: Place = Place::Prefix([0; PREFIX_BYTES], 0);

impl Compressing {
    pub fn new(body: Body) -> Self {
        Self {
            body,
            came: Bytes::new(),
            place: BETWEEN,
            out: BytesMut::new(),
        }
    }

    /// Processes received data until the slice is used up. Returns the number of bytes that were
    /// compressed.
    fn go_on(&mut self) -> usize {
        let mut worked = 0;
        while !self.came.is_empty() && worked < COMPRESSION_SLICE_BYTES {
            self.place = match std::mem::replace(&mut self.place, BETWEEN) {
                Place::Prefix(mut prefix, have) => {
                    let some = self.came.split_to(self.came.len().min(PREFIX_BYTES - have));
                    prefix[have..have + some.len()].copy_from_slice(&some);
                    match have + some.len() {
                        PREFIX_BYTES => self.begin(prefix),
                        have => Place::Prefix(prefix, have),
                    }
                }
                Place::Plain(left) => {
                    let some = self.came.split_to(self.came.len().min(left));
                    self.out.extend_from_slice(&some);
                    match left - some.len() {
                        0 => BETWEEN,
                        left => Place::Plain(left),
                    }
                }
                Place::Compressed(mut message, left) => {
                    let most = left.min(COMPRESSION_SLICE_BYTES - worked);
                    let some = self.came.split_to(self.came.len().min(most));
                    message.put(&some);
                    worked += some.len();
                    match left - some.len() {
                        0 => {
                            self.out.extend_from_slice(&message.finish());
                            BETWEEN
                        }
                        left => Place::Compressed(message, left),
                    }
                }
            };
        }
        worked
    }

    fn begin(&mut self, prefix: [u8; PREFIX_BYTES]) -> Place {
        let (_, length) = read_prefix(&prefix);
        if (1..=COMPRESSED_ANSWER_BYTES_MAX).contains(&length) {
            return Place::Compressed(Compressed::new(), length);
        }
        self.out.extend_from_slice(&prefix);
        match length {
            0 => BETWEEN,
            length => Place::Plain(length),
        }
    }
}

impl HttpBody for Compressing {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            let worked = self.go_on();
            if !self.out.is_empty() {
                let data = self.out.split().freeze();
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            if worked >= COMPRESSION_SLICE_BYTES {
                // Yield to other tasks between two slices.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.came = data,
                    Err(frame) => return Poll::Ready(Some(Ok(frame))),
                },
                end => return Poll::Ready(end),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.came.is_empty() && self.out.is_empty() && self.body.is_end_stream()
    }
}
