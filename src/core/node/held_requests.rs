//! Stores the requests of watch streams that the watches actor has not received yet.
//!
//! Invariant: at most `HELD_BYTES_MAX` of requests are held. Beyond that, the stream with the most
//! bytes ends, so that a flood on one stream does not end the others.

use std::collections::{BTreeMap, BTreeSet};

use super::mail::Mail;
use crate::{
    bound,
    kernel::{ApiError, Context, Effect, StreamId, StreamItem, StreamRequest},
};

/// Held streams with their requests.
#[derive(Default, Debug)]
pub(super) struct HeldRequests {
    /// Requests of each stream, and the sum of their `held_bytes`.
    streams: BTreeMap<StreamId, (Vec<StreamRequest>, usize)>,
    /// Streams that have requests, ordered by that sum.
    by_size: BTreeSet<(usize, StreamId)>,
    /// Sum over all streams.
    bytes: usize,
}

impl HeldRequests {
    /// Begins to hold a stream.
    pub fn open(&mut self, stream: StreamId) {
        self.streams.entry(stream).or_default();
    }

    pub fn contains(&self, stream: StreamId) -> bool {
        self.streams.contains_key(&stream)
    }

    pub fn len(&self) -> usize {
        self.streams.len()
    }

    /// Adds a request of a held stream. Returns the stream that was ended with `error` to make
    /// room, if any.
    pub fn push(
        &mut self,
        stream: StreamId,
        request: StreamRequest,
        error: ApiError,
        cx: &mut Context<'_, Mail>,
    ) -> Option<StreamId> {
        let (requests, bytes) = self.streams.get_mut(&stream).expect("the stream is held");
        let added = request.held_bytes();
        requests.push(request);
        self.by_size.remove(&(*bytes, stream));
        *bytes += added;
        self.by_size.insert((*bytes, stream));
        self.bytes += added;
        let is_full = self.bytes > bound!(limits::HELD_BYTES_MAX);
        // The largest stream has at least as many bytes as were added.
        let &(_, largest) = self.by_size.last().filter(|_| is_full)?;
        self.end(largest, error, cx);
        Some(largest)
    }

    /// Stops holding a stream. Returns its requests, or `None` if it is not held.
    pub fn take(&mut self, stream: StreamId) -> Option<Vec<StreamRequest>> {
        let (requests, bytes) = self.streams.remove(&stream)?;
        self.by_size.remove(&(bytes, stream));
        self.bytes -= bytes;
        Some(requests)
    }

    /// Ends a stream with an error if it is held.
    pub fn end(&mut self, stream: StreamId, error: ApiError, cx: &mut Context<'_, Mail>) {
        if self.take(stream).is_some() {
            let item = StreamItem::End(error);
            cx.emit(Effect::Stream { stream, item });
        }
    }

    /// Asserts every invariant.
    pub fn check(&self) {
        let mut sizes = BTreeSet::new();
        for (stream, (requests, bytes)) in &self.streams {
            let sum: usize = requests.iter().map(StreamRequest::held_bytes).sum();
            assert_eq!(*bytes, sum, "held requests are counted once");
            sizes.extend((*bytes > 0).then_some((*bytes, *stream)));
        }
        assert_eq!(sizes, self.by_size, "held streams are ordered by size");
        let sum: usize = sizes.iter().map(|(bytes, _)| bytes).sum();
        assert_eq!(self.bytes, sum, "held streams are counted once");
        assert!(self.bytes <= bound!(limits::HELD_BYTES_MAX));
    }
}
