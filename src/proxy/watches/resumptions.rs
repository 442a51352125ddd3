//! Suspends watches whose events cannot be delivered now, and resumes a few of them at a time.
//!
//! A suspended watch has no source. Each new source returns a response at once, and those beyond
//! the window of the stream would be dropped and read again. A watch therefore reserves the size of
//! the response that it has missed, until its source advances. Streams resume in rotation.
//!
//! Invariants: each watch without a source is in `suspended` of its stream. A stream with such
//! entries is blocked or in `queue`.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use fated_core::{
    bound,
    kernel::{Instant, StreamId},
};

use super::ProxyWatches;
use crate::{
    endpoints::Endpoints, grpc_proxy::StepOutput, sources::WatchKey, streams::ClientStream,
};

/// Watches of one stream that resume at a time, if their responses are small.
const RESUMING_WATCHES_MAX: usize = 256;
/// Number of streams that can each reserve a full window at a time.
const RESERVED_WINDOWS_MAX: u64 = 4;
/// Time after which a reservation ends, so that a member that does not respond delays no others.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after the host has dropped a response, in which the other responses free their memory.
const MEMORY_PAUSE: Duration = Duration::from_millis(50);

/// Streams and watches that are resuming.
#[derive(Debug, Default)]
pub(super) struct Resumptions {
    /// Streams with suspended watches, in the order in which they resume one.
    queue: VecDeque<StreamId>,
    /// Reservation of each source that a watch has opened. The oldest has the lowest ID.
    reservations: BTreeMap<StreamId, WindowReservation>,
    /// Time before which no watch resumes.
    paused_until: Option<Instant>,
}

/// Part of a stream's window that is kept for the first response of a source.
#[derive(Debug)]
struct WindowReservation {
    watch: WatchKey,
    bytes: u64,
    /// Revision that the source must deliver. `None` if the watch may have missed no event, so
    /// that only the creation is awaited.
    revision: Option<i64>,
    expires_at: Instant,
}

impl Resumptions {
    /// Adds a stream to the queue if it can resume watches.
    pub fn enqueue(&mut self, id: StreamId, stream: &mut ClientStream) {
        if !stream.blocked && !stream.suspended.is_empty() && !stream.is_queued {
            stream.is_queued = true;
            self.queue.push_back(id);
        }
    }

    /// Returns the watch that has reserved space for the response of a source.
    pub fn reserving_watch(&self, source: StreamId) -> Option<WatchKey> {
        self.reservations.get(&source).map(|it| it.watch)
    }

    /// Delays all resumptions briefly, because the host has no memory for their responses.
    pub fn pause(&mut self, now: Instant) {
        self.paused_until.get_or_insert(now.after(MEMORY_PAUSE));
    }

    /// Returns the time at which the pause or the next reservation ends.
    pub fn deadline(&self) -> Option<Instant> {
        let oldest = self.reservations.values().next();
        self.paused_until.or(oldest.map(|it| it.expires_at))
    }

    /// Asserts the invariants for one stream.
    pub fn check(&self, id: StreamId, stream: &ClientStream) {
        let suspended = BTreeSet::from_iter(stream.suspended.iter().map(|(watch, _)| watch));
        for (watch, found) in &stream.watches {
            assert!(found.source.is_some() || suspended.contains(watch));
        }
        assert_eq!(stream.is_queued, self.queue.contains(&id));
        assert!(suspended.is_empty() || stream.blocked || stream.is_queued);
        assert!(!stream.is_queued || self.deadline().is_some());
    }
}

/// Returns the number of watches of one stream that resume at a time.
pub(super) fn resuming_watches_max() -> usize {
    bound!("proxy resuming_watches", RESUMING_WATCHES_MAX)
}

impl ProxyWatches {
    /// Removes a watch from its source, which has delivered all events before revision `next`.
    /// `missed_bytes` is the size of the response that the watch did not receive, if any.
    pub(super) fn suspend(
        &mut self,
        key: WatchKey,
        next: i64,
        missed_bytes: Option<u64>,
        out: &mut StepOutput<'_>,
    ) {
        let stream = (self.streams.get_mut(&key.0)).expect("sources refer to open streams");
        let watch = (stream.watches.get_mut(&key.1)).expect("sources refer to open watches");
        watch.next = watch.next.max(next);
        let source = watch.source.take().expect("the watch has a source");
        stream.suspended.push_back((key.1, missed_bytes));
        self.resumptions.enqueue(key.0, stream);
        self.sources.leave(source, key, out);
        self.restart_progress(key.0, out.now);
    }

    /// Ends the reservations that are no longer needed, and resumes watches in their place.
    pub(super) fn resume_suspended(&mut self, endpoints: &Endpoints, out: &mut StepOutput<'_>) {
        self.resumptions.paused_until.take_if(|at| *at <= out.now);
        if self.resumptions.paused_until.is_some() {
            return;
        }
        self.resumptions.reservations.retain(|id, reservation| {
            let is_awaited = self.sources.get_mut(*id).is_some_and(|source| {
                !source.serving || reservation.revision.is_some_and(|it| source.next <= it)
            });
            is_awaited && out.now < reservation.expires_at
        });
        let mut reserved: BTreeMap<StreamId, u64> = BTreeMap::new();
        for reservation in self.resumptions.reservations.values() {
            *reserved.entry(reservation.watch.0).or_default() += reservation.bytes;
        }
        let mut total: u64 = reserved.values().sum();
        let mut full_streams = Vec::new();
        while total < RESERVED_WINDOWS_MAX * ClientStream::full_window()
            && let Some(id) = self.resumptions.queue.pop_front()
        {
            let Some(stream) = self.streams.get_mut(&id) else {
                continue;
            };
            let own = reserved.entry(id).or_default();
            if stream.blocked || stream.suspended.is_empty() {
                stream.is_queued = false;
            } else if *own > 0 && stream.in_flight + *own >= ClientStream::window(self.in_flight) {
                full_streams.push(id);
            } else {
                let bytes = self.resume_next(id, endpoints, out);
                (*own, total) = (*own + bytes, total + bytes);
                self.resumptions.queue.push_back(id);
            }
        }
        self.resumptions.queue.extend(full_streams);
    }

    /// Resumes the first suspended watch of a stream. Returns the bytes that it has reserved.
    fn resume_next(
        &mut self,
        id: StreamId,
        endpoints: &Endpoints,
        out: &mut StepOutput<'_>,
    ) -> u64 {
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        let (watch, missed_bytes) = stream.suspended.pop_front().expect("a watch is suspended");
        let found = stream.watches.get(&watch).filter(|it| it.source.is_none());
        let next = found.map(|it| it.next);
        if stream.suspended.is_empty() {
            stream.suspended.shrink_to_fit();
            self.restart_progress(id, out.now);
        }
        let Some(next) = next else {
            return 0;
        };
        let source = self.attach((id, watch), endpoints, out);
        if self.sources.at(source).watches.len() > 1 {
            return 0; // The member sends no further response for this watch.
        }
        let window = ClientStream::full_window();
        let bytes_min = window.div_ceil(resuming_watches_max() as u64);
        let bytes = missed_bytes.unwrap_or(0).clamp(bytes_min, window);
        let reservation = WindowReservation {
            watch: (id, watch),
            bytes,
            revision: missed_bytes.map(|_| next),
            expires_at: out.now.after(RESERVATION_TIMEOUT),
        };
        self.resumptions.reservations.insert(source, reservation);
        bytes
    }
}
