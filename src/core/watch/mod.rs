//! Watches with etcd's semantics, without I/O and clock.
//!
//! A `Hub` manages streams, and each stream has watches. A watch is either *synced* and receives
//! new events directly, or *behind* and reads them from the history. Events are never queued: an
//! event is sent immediately, or its watch falls behind and reads it from the store later. This
//! limits the memory that a client can occupy:
//!
//! - per watch: one `Watcher`, one entry in the group or in its stream's list, its key and range
//!   end;
//! - per stream: `HubSettings::control_max` small pending responses,
//!   `limits::WATCHES_PER_STREAM_MAX` watches, `HubSettings::key_bytes_max` bytes of keys, and less
//!   than `HubSettings::window_bytes` of unacknowledged data plus one batch for one watch;
//! - all streams together: `HubSettings::windows_bytes_max`, plus `HubSettings::window_bytes_min`
//!   for each stream. The module `large` limits the batches of revisions with many events, and
//!   `catchup` reduces the others.
//!
//! Invariants:
//! - Every watch has a revision `next`. All its events before `next` were sent, in order and once.
//! - A watch is synced if and only if `next > Hub::revision`. It has then received all its events.
//! - A stream that is not blocked has no pending responses. A blocked stream is sent nothing,
//!   except the remaining parts of a response that was already begun.
//! - A progress response with revision `r` is created only if `next > r` for every watch it covers.

mod batch;
mod catchup;
mod delivery;
mod group;
mod hub;
mod interval;
mod large;
mod slices;
mod stream;
mod watcher;
mod workers;

#[cfg(test)]
mod tests;

use std::{ops::Range, time::Duration};

pub use hub::{Hub, HubCounters};
pub(crate) use large::SWEEP_INTERVAL;
pub(crate) use workers::HistoryRecords;

use fated_proto::mvccpb::{Event, KeyValue};

use crate::{
    bound,
    kernel::{DiskError, limits},
    mvcc::RevisionCursor,
};

/// Filter that the API layer adds to a create request if the signed token of its stream has
/// expired. The rejection then has its place in the order of the stream's responses.
#[doc(hidden)]
pub const EXPIRED_TOKEN_FILTER: i32 = i32::MIN;

/// Events of whole revisions in order, and the first revision after them.
pub type Replay = (Vec<(i64, Vec<Event>)>, i64);

/// Read access of the hub to the store.
pub trait History {
    /// Returns the revision of the store. The hub's own revision may be lower but never higher.
    fn revision(&self) -> i64;

    /// Returns the compact revision, which is the oldest readable one.
    fn compact_revision(&self) -> i64;

    /// Returns the record of a key at `revision`, or `None` if the key did not exist or the
    /// revision was compacted.
    fn at(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>, DiskError>;

    /// Returns the record that an event of this history has replaced, as `at` does.
    fn previous(&self, kv: &KeyValue) -> Result<Option<KeyValue>, DiskError> {
        self.at(&kv.key, kv.mod_revision - 1)
    }

    /// Returns the events of all keys from revision `from` to revision `to`, both included. The
    /// result contains only whole revisions, at most `revisions_max` of them, and ends once
    /// `bytes_max` bytes are reached. It covers at least revision `from`, which is never below the
    /// compact revision.
    fn events(
        &self,
        from: i64,
        to: i64,
        revisions_max: usize,
        bytes_max: usize,
    ) -> Result<Replay, DiskError>;

    /// Returns the lowest and the highest key that a revision changes, if they are known.
    fn key_bounds(&self, _revision: i64) -> Option<[&[u8]; 2]> {
        None
    }

    /// Returns the start of the first of these revisions that has more than `events_max` events, or
    /// whose events are too large for one step. The hub reads it with `part`. By default it reads
    /// all revisions with `events`.
    fn first_large(&self, _revisions: Range<i64>, _events_max: usize) -> Option<RevisionCursor> {
        None
    }

    /// Returns the next events of a revision that is not compacted, from one to `events_max`, and
    /// advances the cursor. The default reads the whole revision for each part.
    fn part(&self, at: &mut RevisionCursor, events_max: usize) -> Result<Vec<Event>, DiskError> {
        let (revisions, _) = self.events(at.next.main, at.next.main, 1, usize::MAX)?;
        let all = revisions.into_iter().flat_map(|(_, events)| events);
        let part = Vec::from_iter(all.skip(at.next.sub as usize).take(events_max));
        at.next.sub += part.len() as u32;
        at.left -= part.len();
        Ok(part)
    }
}

/// Limits and intervals of a hub.
#[derive(Clone, Debug)]
pub struct HubSettings {
    /// Interval between progress notifications. At least 100 ms. Up to a tenth is added at random.
    pub progress_interval: Duration,
    /// Size in bytes from which responses are split for watches with `fragment`. Equals the request
    /// limit plus its overhead.
    pub fragment_bytes: usize,
    /// Unacknowledged bytes at which a stream is blocked. It is unblocked once at most half of them
    /// are left.
    pub window_bytes: u64,
    /// Unacknowledged bytes of all streams together at which the window of each stream shrinks to
    /// `window_bytes_min`.
    pub windows_bytes_max: u64,
    /// Window of each stream in bytes while `windows_bytes_max` is reached.
    pub window_bytes_min: u64,
    /// Maximum number of pending responses of a blocked stream. The stream ends if there are more.
    pub control_max: usize,
    /// Maximum size of the keys and range ends watched by one stream, in bytes. Further watches are
    /// rejected.
    pub key_bytes_max: usize,
    /// Maximum number of revisions that one catch-up slice reads.
    pub catchup_revisions: usize,
    /// Size in bytes after which a catch-up slice reads no further revision.
    pub catchup_bytes: usize,
    /// Maximum number of watches that one catch-up slice visits.
    pub catchup_watches: usize,
    /// Number of events, summed over all watches, after which a catch-up slice serves no further
    /// watch.
    pub catchup_events: usize,
}

impl HubSettings {
    /// Returns the window of each stream in bytes, given the unacknowledged bytes of all streams.
    fn window(&self, in_flight: u64) -> u64 {
        match in_flight >= self.windows_bytes_max {
            true => self.window_bytes.min(self.window_bytes_min),
            false => self.window_bytes,
        }
    }
}

impl Default for HubSettings {
    fn default() -> Self {
        Self {
            progress_interval: Duration::from_secs(600),
            fragment_bytes: limits::REQUEST_BYTES_MAX + limits::REQUEST_OVERHEAD_BYTES,
            window_bytes: limits::STREAM_WINDOW_BYTES,
            windows_bytes_max: limits::STREAM_WINDOWS_BYTES_MAX,
            window_bytes_min: bound!(limits::STREAM_WINDOW_BYTES_MIN),
            control_max: bound!("watch control_max", 16 * 1024),
            key_bytes_max: 256 * 1024 * 1024,
            catchup_revisions: limits::CATCHUP_REVISIONS_MAX,
            catchup_bytes: bound!("watch catchup_bytes", 1024 * 1024),
            catchup_watches: bound!("watch catchup_watches", 512),
            catchup_events: bound!("watch catchup_events", 32 * 1024),
        }
    }
}
