//! Body that counts the gRPC messages passing through it.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use fated_http2::framing::{PREFIX_BYTES, read_prefix};
use hyper::body::{Body, Frame, SizeHint};
use prometheus::IntCounter;

use super::{ActiveCall, UNKNOWN, status_code};

/// Body that counts its messages and their bytes.
pub(super) struct CountingBody<B> {
    body: B,
    messages: IntCounter,
    bytes: IntCounter,
    scanner: MessageScanner,
    /// Call that is completed by the end of this body.
    active_call: Option<ActiveCall>,
}

/// Position of the next byte in the stream of messages.
#[derive(Default, Debug)]
struct MessageScanner {
    prefix: [u8; PREFIX_BYTES],
    filled: usize,
    /// Number of bytes left in the current message.
    left: u64,
}

impl MessageScanner {
    /// Processes data. Returns the number of messages that began in it and their total length in
    /// bytes.
    fn scan(&mut self, mut data: &[u8]) -> (u64, u64) {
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
            let take = (PREFIX_BYTES - self.filled).min(data.len());
            self.prefix[self.filled..self.filled + take].copy_from_slice(&data[..take]);
            self.filled += take;
            data = &data[take..];
            if self.filled == PREFIX_BYTES {
                let (_, length) = read_prefix(&self.prefix);
                self.left = length as u64;
                self.filled = 0;
                messages += 1;
                bytes += self.left;
            }
        }
        (messages, bytes)
    }
}

impl<B> CountingBody<B> {
    /// Counts the messages of a request.
    pub(super) fn inbound(body: B, messages: IntCounter, bytes: IntCounter) -> Self {
        Self {
            body,
            messages,
            bytes,
            scanner: MessageScanner::default(),
            active_call: None,
        }
    }

    /// Counts the messages of a response. The end of the body completes the call.
    pub(super) fn outbound(
        body: B,
        messages: IntCounter,
        bytes: IntCounter,
        active_call: ActiveCall,
    ) -> Self {
        Self {
            active_call: Some(active_call),
            ..Self::inbound(body, messages, bytes)
        }
    }

    fn end(&mut self, code: usize) {
        if let Some(mut active_call) = self.active_call.take() {
            active_call.end(code);
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for CountingBody<B> {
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
                    let (messages, bytes) = self.scanner.scan(data);
                    self.messages.inc_by(messages);
                    self.bytes.inc_by(bytes);
                } else if let Some(trailers) = frame.trailers_ref() {
                    self.end(status_code(trailers).unwrap_or(UNKNOWN));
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
                let mut scanner = MessageScanner::default();
                let pieces = [&stream[..one], &stream[one..two], &stream[two..]];
                let counts = pieces.map(|piece| scanner.scan(piece));
                let messages: u64 = counts.iter().map(|(messages, _)| messages).sum();
                let bytes: u64 = counts.iter().map(|(_, bytes)| bytes).sum();
                assert_eq!((messages, bytes), (3, 8), "cut at {one} and {two}");
                assert_eq!((scanner.filled, scanner.left), (0, 0));
            }
        }
    }
}
