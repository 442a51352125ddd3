//! Holds watch streams that are opened before the member has caught up after its start.
//!
//! Without this, a watch would start at an outdated revision, and outdated users would authorize
//! it for all later events. The requests on such streams are held until the member serves. If that
//! takes longer than the call timeout, the stream ends with an error, so that the client tries
//! another member.
//!
//! Invariant: `streams` and `requests` have the same streams.

use std::{collections::BTreeMap, time::Duration};

use super::{
    held_requests::HeldRequests,
    mail::{Mail, WatchesInput},
    watches::end_without_leader,
};
use crate::kernel::{ApiError, Context, Credentials, Event, Instant, StreamId};

/// Held streams, in the order of their ids.
#[derive(Debug)]
pub(super) struct EarlyStreams {
    streams: BTreeMap<StreamId, EarlyStream>,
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
            requests: HeldRequests::default(),
            timeout,
        }
    }

    /// Holds the events of watch streams. Returns any other event.
    pub(super) fn intercept(
        &mut self,
        event: Event,
        has_leader: bool,
        cx: &mut Context<'_, Mail>,
    ) -> Option<Event> {
        match event {
            Event::StreamOpened {
                stream,
                credentials,
            } if credentials.require_leader && !has_leader => end_without_leader(stream, cx),
            Event::StreamOpened {
                stream,
                credentials,
            } => {
                let early = EarlyStream {
                    credentials,
                    deadline: cx.now.after(self.timeout),
                };
                self.streams.insert(stream, early);
                self.requests.open(stream);
            }
            Event::StreamItem { stream, item } => {
                // The stream is missing here if this member has already ended it. Go clients
                // reopen a stream after a timeout, but not after `TooManyRequests`.
                if self.requests.contains(stream)
                    && let Some(ended) = self.requests.push(stream, item, ApiError::Timeout, cx)
                {
                    self.streams.remove(&ended);
                }
            }
            Event::StreamClosed { stream } if self.streams.contains_key(&stream) => {
                self.streams.remove(&stream);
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

    /// Passes all streams to the watch actor once the member serves. Returns true if there were
    /// any.
    pub(super) fn release(&mut self, cx: &mut Context<'_, Mail>) -> bool {
        let streams = std::mem::take(&mut self.streams);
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
        self.streams.values().map(|early| early.deadline).min()
    }

    /// Ends the streams whose deadline has passed.
    pub(super) fn on_deadline(&mut self, cx: &mut Context<'_, Mail>) {
        let expired = |(stream, early): (&StreamId, &EarlyStream)| {
            (early.deadline <= cx.now).then_some(*stream)
        };
        let expired: Vec<StreamId> = self.streams.iter().filter_map(expired).collect();
        for stream in expired {
            self.streams.remove(&stream);
            self.requests.end(stream, ApiError::Timeout, cx);
        }
    }

    /// Asserts every invariant.
    pub(super) fn check(&self) {
        assert_eq!(self.streams.len(), self.requests.len());
        self.requests.check();
    }
}
