//! Body that counts the gRPC messages passing through it.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use fated_http2::framing::{PREFIX_BYTES, read_prefix};
use hyper::body::{Body, Frame, SizeHint};
use prometheus::IntCounter;

use super::{Running, UNKNOWN, code_of};

/// Body that counts its messages and their bytes.
pub(super) struct Measured<B> {
    body: B,
    messages: IntCounter,
    bytes: IntCounter,
    place: Place,
    /// Call that is completed by the end of this body.
    running: Option<Running>,
}

/// Position of the next byte in the stream of messages.
#[derive(Default, Debug)]
struct Place {
    prefix: [u8; PREFIX_BYTES],
    have: usize,
    /// Number of bytes left in the current message.
    left: u64,
}

impl Place {
    /// Processes data. Returns the number of messages that began in it and their total length in
    /// bytes.
    fn pass(&mut self, mut data: &[u8]) -> (u64, u64) {
        let (mut messages, mut bytes) = (0, 0);
        while !data.is_empty() {
            if self.left > 0 {
                let skip = usize::try_from(self.left)
                    .unwrap_or(usize::MAX)
                    .min(data.len());
                data = &data[skip..];
                self.left -= skip as u64;
                continue;
            }
            let take = (PREFIX_BYTES - self.have).min(data.len());
            self.prefix[self.have..self.have + take].copy_from_slice(&data[..take]);
            self.have += take;
            data = &data[take..];
            if self.have == PREFIX_BYTES {
                let (_, length) = read_prefix(&self.prefix);
                self.left = length as u64;
                self.have = 0;
                messages += 1;
                bytes += self.left;
            }
        }
        (messages, bytes)
    }
}

impl<B> Measured<B> {
    /// Counts the messages of a request.
    pub(super) fn inbound(body: B, messages: IntCounter, bytes: IntCounter) -> Self {
        Self {
            body,
            messages,
            bytes,
            place: Place::default(),
            running: None,
        }
    }

    /// Counts the messages of a response. The end of the body completes the call.
    pub(super) fn outbound(
        body: B,
        messages: IntCounter,
        bytes: IntCounter,
        running: Running,
    ) -> Self {
        Self {
            running: Some(running),
            ..Self::inbound(body, messages, bytes)
        }
    }

    fn end(&mut self, code: usize) {
        if let Some(mut running) = self.running.take() {
            running.end(code);
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Measured<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        match &frame {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    let (messages, bytes) = self.place.pass(data);
                    self.messages.inc_by(messages);
                    self.bytes.inc_by(bytes);
                } else if let Some(trailers) = frame.trailers_ref() {
                    self.end(code_of(trailers).unwrap_or(UNKNOWN));
                }
            }
            Some(Err(_)) | None => self.end(UNKNOWN),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: messages are counted correctly however the data is split. Method: three messages,
    /// split at every pair of positions.
    #[test]
    fn messages_are_found_in_any_pieces() {
        let mut stream = Vec::new();
        for length in [0_u8, 1, 7] {
            stream.extend_from_slice(&[0, 0, 0, 0, length]);
            stream.extend((0..length).map(|_| 0xff));
        }
        for one in 0..=stream.len() {
            for two in one..=stream.len() {
                let mut place = Place::default();
                let pieces = [&stream[..one], &stream[one..two], &stream[two..]];
                let counts = pieces.map(|piece| place.pass(piece));
                let messages: u64 = counts.iter().map(|(messages, _)| messages).sum();
                let bytes: u64 = counts.iter().map(|(_, bytes)| bytes).sum();
                assert_eq!((messages, bytes), (3, 8), "cut at {one} and {two}");
                assert_eq!((place.have, place.left), (0, 0));
            }
        }
    }
}
