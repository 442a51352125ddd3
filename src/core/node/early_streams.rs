//! Holds watch streams that are opened before the member has data to serve.
//!
//! Without this, a watch would start at an outdated revision. The requests on such streams are held
//! until the member serves. If that takes longer than the call timeout, the stream ends with an
//! error, so that the client tries another member.
//!
//! Invariant: at most `REQUESTS_MAX` requests are held. A further one ends its stream.

use std::{collections::BTreeMap, time::Duration};

use super::mail::{Mail, WatchesInput};
use crate::kernel::{
    ApiError, Context, Credentials, Effect, Event, Instant, StreamId, StreamItem, StreamRequest,
};

/// Maximum number of held requests on all streams. Few are expected, because a member usually
/// serves soon after its start.
const REQUESTS_MAX: usize = 10_000;

/// Held streams, in the order of their ids.
#[derive(Debug)]
pub(super) struct EarlyStreams {
    streams: BTreeMap<StreamId, Opened>,
    requests: usize,
    time_to_live: Duration,
}

#[derive(Debug)]
struct Opened {
    credentials: Credentials,
    requests: Vec<StreamRequest>,
    until: Instant,
}

impl EarlyStreams {
    /// Creates an empty table. `time_to_live` is the timeout of each stream.
    pub(super) fn new(time_to_live: Duration) -> Self {
        Self {
            streams: BTreeMap::new(),
            requests: 0,
            time_to_live,
        }
    }

    /// Holds the events of watch streams. Returns any other event.
    pub(super) fn keep(&mut self, event: Event, cx: &mut Context<'_, Mail>) -> Option<Event> {
        match event {
            Event::StreamOpened {
                stream,
                credentials,
            } => {
                let opened = Opened {
                    credentials,
                    requests: Vec::new(),
                    until: cx.now.after(self.time_to_live),
                };
                self.streams.insert(stream, opened);
            }
            Event::StreamItem { stream, item } => {
                // The stream is missing here if this member has already ended it.
                if let Some(opened) = self.streams.get_mut(&stream) {
                    opened.requests.push(item);
                    self.requests += 1;
                }
                if self.requests > REQUESTS_MAX {
                    self.end(stream, ApiError::TooManyRequests, cx);
                }
            }
            Event::StreamClosed { stream } if self.streams.contains_key(&stream) => {
                self.forget(stream);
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
        self.requests = 0;
        let streams = std::mem::take(&mut self.streams);
        let any = !streams.is_empty();
        for (stream, opened) in streams {
            let credentials = opened.credentials;
            cx.tell(Mail::Watches(WatchesInput::Opened {
                stream,
                credentials,
            }));
            for item in opened.requests {
                cx.tell(Mail::Watches(WatchesInput::Item { stream, item }));
            }
        }
        any
    }

    /// Returns the earliest deadline of a held stream.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.streams.values().map(|opened| opened.until).min()
    }

    /// Ends the streams whose deadline has passed.
    pub(super) fn on_deadline(&mut self, cx: &mut Context<'_, Mail>) {
        let over =
            |(stream, opened): (&StreamId, &Opened)| (opened.until <= cx.now).then_some(*stream);
        let over: Vec<StreamId> = self.streams.iter().filter_map(over).collect();
        for stream in over {
            self.end(stream, ApiError::Timeout, cx);
        }
    }

    fn end(&mut self, stream: StreamId, error: ApiError, cx: &mut Context<'_, Mail>) {
        self.forget(stream);
        let item = StreamItem::End(error);
        cx.emit(Effect::Stream { stream, item });
    }

    fn forget(&mut self, stream: StreamId) {
        if let Some(opened) = self.streams.remove(&stream) {
            self.requests -= opened.requests.len();
        }
    }
}
