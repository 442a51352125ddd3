//! Holds watch streams that are opened before the member has data to serve.
//!
//! Without this, a watch would start at an outdated revision. The requests on such streams are held
//! until the member serves. If that takes longer than the call timeout, the stream ends with an
//! error, so that the client tries another member.
//!
//! Invariant: at most `HELD_BYTES_MAX` of requests are held. A further one ends its stream.

use std::{collections::BTreeMap, time::Duration};

use super::mail::{Mail, WatchesInput};
use crate::{
    bound,
    kernel::{
        ApiError, Context, Credentials, Effect, Event, Instant, StreamId, StreamItem, StreamRequest,
    },
};

/// Held streams, in the order of their ids.
#[derive(Debug)]
pub(super) struct EarlyStreams {
    streams: BTreeMap<StreamId, EarlyStream>,
    /// Sum of the `held_bytes` of all requests.
    bytes: usize,
    timeout: Duration,
}

#[derive(Debug)]
struct EarlyStream {
    credentials: Credentials,
    requests: Vec<StreamRequest>,
    deadline: Instant,
}

impl EarlyStreams {
    /// Creates an empty table. `timeout` is the timeout of each stream.
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            streams: BTreeMap::new(),
            bytes: 0,
            timeout,
        }
    }

    /// Holds the events of watch streams. Returns any other event.
    pub(super) fn intercept(&mut self, event: Event, cx: &mut Context<'_, Mail>) -> Option<Event> {
        match event {
            Event::StreamOpened {
                stream,
                credentials,
            } => {
                let early = EarlyStream {
                    credentials,
                    requests: Vec::new(),
                    deadline: cx.now.after(self.timeout),
                };
                self.streams.insert(stream, early);
            }
            Event::StreamItem { stream, item } => {
                // The stream is missing here if this member has already ended it.
                if let Some(early) = self.streams.get_mut(&stream) {
                    self.bytes += item.held_bytes();
                    early.requests.push(item);
                }
                if self.bytes > bound!(limits::HELD_BYTES_MAX) {
                    self.end(stream, ApiError::TooManyRequests, cx);
                }
            }
            Event::StreamClosed { stream } if self.streams.contains_key(&stream) => {
                self.remove(stream);
            }
            Event::StreamCredit { .. } => {}
            event @ (Event::Call { .. }
            | Event::StreamClosed { .. }
            | Event::LeaderRequired { .. }
            | Event::Cancel { .. }
            | Event::LinkUp { .. }
            | Event::Frame { .. }
            | Event::LinkDown { .. }
            | Event::DiskDone { .. }
            | Event::Signal(_)) => return Some(event),
        }
        None
    }

    /// Passes all streams to the watch actor once the member serves. Returns true if there were
    /// any.
    pub(super) fn release(&mut self, cx: &mut Context<'_, Mail>) -> bool {
        self.bytes = 0;
        let streams = std::mem::take(&mut self.streams);
        let any = !streams.is_empty();
        for (stream, early) in streams {
            let credentials = early.credentials;
            cx.send(Mail::Watches(WatchesInput::Opened {
                stream,
                credentials,
            }));
            for item in early.requests {
                cx.send(Mail::Watches(WatchesInput::Item { stream, item }));
            }
        }
        any
    }

    /// Returns the earliest deadline of a held stream.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.streams.values().map(|early| early.deadline).min()
    }

    /// Ends the streams whose deadline has passed.
    pub(super) fn on_deadline(&mut self, cx: &mut Context<'_, Mail>) {
        let expired = |(stream, early): (&StreamId, &EarlyStream)| {
            (early.deadline <= cx.now).then_some(*stream)
        };
        let expired: Vec<StreamId> = self.streams.iter().filter_map(expired).collect();
        for stream in expired {
            self.end(stream, ApiError::Timeout, cx);
        }
    }

    /// Asserts every invariant.
    pub(super) fn check(&self) {
        let requests = self.streams.values().flat_map(|early| &early.requests);
        let bytes: usize = requests.map(StreamRequest::held_bytes).sum();
        assert_eq!(bytes, self.bytes, "held requests are counted once");
        assert!(bytes <= bound!(limits::HELD_BYTES_MAX));
    }

    fn end(&mut self, stream: StreamId, error: ApiError, cx: &mut Context<'_, Mail>) {
        self.remove(stream);
        let item = StreamItem::End(error);
        cx.emit(Effect::Stream { stream, item });
    }

    fn remove(&mut self, stream: StreamId) {
        if let Some(early) = self.streams.remove(&stream) {
            self.bytes -= early
                .requests
                .iter()
                .map(StreamRequest::held_bytes)
                .sum::<usize>();
        }
    }
}
