//! Holds watch streams that are opened before the member has caught up after its start.
//!
//! Without this, a watch would start at an outdated revision, and outdated users would authorize
//! it for all later events. The requests on such streams are held until the member serves. If that
//! takes longer than the call timeout, the stream ends with an error, so that the client tries
//! another member.
//!
//! Invariant: `streams`, `deadlines` and `requests` have the same streams.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    held_requests::HeldRequests,
    mail::{Mail, WatchesInput},
};
use crate::kernel::{ApiError, Context, Credentials, Event, Instant, StreamId};

/// Held streams, in the order of their ids.
#[derive(Debug)]
pub(super) struct EarlyStreams {
    streams: BTreeMap<StreamId, EarlyStream>,
    /// The same streams by deadline, because each step reads the earliest one.
    deadlines: BTreeSet<(Instant, StreamId)>,
    requests: HeldRequests,
    timeout: Duration,
}

#[derive(Debug)]
struct EarlyStream {
    credentials: Credentials,
    deadline: Instant,
}

impl EarlyStreams {
    /// Creates an empty table. `timeout` is the timeout of each stream.
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            streams: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            requests: HeldRequests::default(),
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
                    deadline: cx.now.after(self.timeout),
                };
                self.deadlines.insert((early.deadline, stream));
                self.streams.insert(stream, early);
                self.requests.open(stream);
            }
            Event::StreamItem { stream, item } => {
                // The stream is missing here if this member has already ended it. Go clients
                // reopen a stream after a timeout, but not after `TooManyRequests`.
                if self.requests.contains(stream)
                    && let Some(ended) = self.requests.push(stream, item, ApiError::Timeout, cx)
                {
                    self.remove(ended);
                }
            }
            Event::StreamClosed { stream } if self.streams.contains_key(&stream) => {
                self.remove(stream);
                self.requests.take(stream);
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

    fn remove(&mut self, stream: StreamId) {
        let early = self.streams.remove(&stream).expect("the stream is held");
        self.deadlines.remove(&(early.deadline, stream));
    }

    /// Passes all streams to the watch actor once the member serves. Returns true if there were
    /// any.
    pub(super) fn release(&mut self, cx: &mut Context<'_, Mail>) -> bool {
        let streams = std::mem::take(&mut self.streams);
        self.deadlines.clear();
        let any = !streams.is_empty();
        for (stream, early) in streams {
            let credentials = early.credentials;
            cx.send(Mail::Watches(WatchesInput::Opened {
                stream,
                credentials,
            }));
            for item in self.requests.take(stream).expect("the stream is held") {
                cx.send(Mail::Watches(WatchesInput::Item { stream, item }));
            }
        }
        any
    }

    /// Returns the earliest deadline of a held stream.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// Ends the streams whose deadline has passed.
    pub(super) fn on_deadline(&mut self, cx: &mut Context<'_, Mail>) {
        while let Some((at, stream)) = self.deadlines.first().copied()
            && at <= cx.now
        {
            self.remove(stream);
            self.requests.end(stream, ApiError::Timeout, cx);
        }
    }

    /// Asserts every invariant.
    pub(super) fn check(&self) {
        assert_eq!(self.streams.len(), self.requests.len());
        assert_eq!(self.streams.len(), self.deadlines.len());
        self.requests.check();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::Outbox;

    /// Goal: streams expire in the order of their arrival, and a closed one leaves no deadline.
    #[test]
    fn streams_expire_in_the_order_of_their_arrival() {
        let mut early = EarlyStreams::new(Duration::from_nanos(10));
        let opened = |number| Event::StreamOpened {
            stream: StreamId::new(number),
            credentials: Credentials::default(),
        };
        let stream = StreamId::new(3);
        let closed = Event::StreamClosed { stream };
        for (at, event) in (0..).zip([opened(3), opened(2), opened(1), closed]) {
            Outbox::of(Instant::from_nanos(at), |cx| {
                assert!(early.intercept(event, cx).is_none());
            });
        }
        for (at, number) in [(11, 2), (12, 1)] {
            let at = Instant::from_nanos(at);
            assert_eq!(early.deadline(), Some(at));
            let outbox = Outbox::of(at, |cx| early.on_deadline(cx));
            assert_eq!(outbox.effects.len(), 1);
            assert!(!early.requests.contains(StreamId::new(number)));
            early.check();
        }
        assert_eq!(early.deadline(), None);
    }
}
