//! Replay of past changes for watches that start at an earlier revision.
//!
//! A `History` never contains only a part of a revision. A large revision can be read in parts with
//! a `RevisionCursor`. Neither depends on a running compaction, because a compaction keeps every
//! record of the compact revision, and older revisions are rejected.

pub(super) mod workers;

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use fated_proto::mvccpb::{Event, KeyValue, event::EventType};

use super::{
    counts::check_count,
    key::KeyRange,
    read::ReadError,
    record,
    revision::{RecordKey, Revision},
    store::Store,
    write::event,
};
use crate::{
    backend::{Backend, Bucket, View},
    kernel::DiskError,
};

/// Number of records that one call reads before it stops at the next revision boundary, whether
/// they match or not.
const RECORDS_SCANNED_MAX: usize = 10_000;
/// Size of the records after which a part of a revision ends. Equals that of a catch-up batch.
const PART_BYTES_MAX: usize = 1024 * 1024;

/// Parameters of a history replay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HistoryQuery<'a> {
    /// First revision to replay.
    pub from: i64,
    /// Last revision to replay. Limited to the current one.
    pub to: i64,
    /// Single key, or first key of the range.
    pub key: &'a [u8],
    /// End of the range as in etcd: empty for a single key, a zero byte for all keys from `key` on.
    pub range_end: &'a [u8],
    /// Maximum number of revisions with events. Zero counts as one.
    pub revisions_max: usize,
    /// Size in bytes of the records after which no further revision is added. The first revision is
    /// always returned.
    pub bytes_max: usize,
}

impl HistoryQuery<'_> {
    /// Returns a query for the changes of all keys.
    pub(crate) fn all_keys(from: i64, to: i64, revisions_max: usize, bytes_max: usize) -> Self {
        Self {
            from,
            to,
            key: &[0],
            range_end: &[0],
            revisions_max,
            bytes_max,
        }
    }
}

/// Result of a history replay.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct History {
    /// Events by revision in increasing order. Contains only revisions with events.
    pub events: Vec<(i64, Vec<Event>)>,
    /// First revision that was not replayed, from which the next call continues. Greater than `to`
    /// of the query when the replay is complete.
    pub next: i64,
}

/// Position in a revision that is read in parts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RevisionCursor {
    /// Main revision, and the lowest sub-revision that is not read yet.
    pub next: Revision,
    /// Number of events that are not read yet.
    pub left: usize,
}

impl Store {
    /// Returns the start of the first of these revisions with more than `events_max` events, or
    /// with records that are too large for one step.
    pub(crate) fn first_large(
        &self,
        revisions: Range<i64>,
        events_max: usize,
    ) -> Option<RevisionCursor> {
        let main = self.counts.first_above(revisions, events_max as u64)?;
        let left = self.counts.within(main..main + 1);
        Some(RevisionCursor {
            next: Revision::new(main, 0),
            left: usize::try_from(left).expect("the index fits in memory"),
        })
    }

    /// Reads the next events, from one to `events_max`, and advances the cursor. Reads fewer if
    /// they are large. The revision must not be compacted, and must have events left.
    pub(crate) fn history_part<B: Backend>(
        &self,
        view: &View<B>,
        cursor: &mut RevisionCursor,
        events_max: usize,
    ) -> Result<Vec<Event>, DiskError> {
        let (main, count) = (cursor.next.main, events_max.min(cursor.left));
        assert!(main >= self.compacted && count > 0, "the part exists");
        let (first, end) = (RecordKey::put(cursor.next), Revision::floor(main + 1));
        let (first, mut events, mut failed) = (first.encode(), Vec::with_capacity(count), None);
        let bytes_max = crate::bound!("history part_bytes", PART_BYTES_MAX);
        let mut bytes = 0;
        let mut add = |key: &[u8], value: &[u8]| {
            let key = RecordKey::decode(key)?;
            cursor.next.sub = key.revision.sub.saturating_add(1);
            events.push(event_of(key, record::header(value)?.key, value)?);
            bytes += value.len();
            Ok::<_, DiskError>(events.len() == count || bytes >= bytes_max)
        };
        let (first, end) = (first.as_slice(), Some(end.as_slice()));
        view.range(Bucket::Key, first, end, &mut |key, value| {
            match add(key, value) {
                Ok(false) => return ControlFlow::Continue(()),
                Ok(true) => {}
                Err(error) => failed = Some(error),
            }
            ControlFlow::Break(())
        })?;
        failed.map_or(Ok(()), Err)?;
        cursor.left -= events.len();
        if events.len() < count && bytes < bytes_max {
            let expected = self.counts.within(main..main + 1);
            check_count(main..main + 1, expected, expected as usize - cursor.left)?;
        }
        Ok(events)
    }

    /// Replays the changes of a range of keys. Puts contain the whole record, deletions only key
    /// and revision. The result may end before the requested revision, see `History::next`.
    pub fn history<B: Backend>(
        &self,
        view: &View<B>,
        query: &HistoryQuery<'_>,
    ) -> Result<History, ReadError> {
        let from = query.from.max(1);
        if from < self.compacted {
            return Err(ReadError::Compacted);
        }
        let to = query.to.min(self.revision);
        if from > to {
            return Ok(History {
                events: Vec::new(),
                next: from,
            });
        }
        let query = HistoryQuery { from, to, ..*query };
        let replay = HistoryScan::run(view, &query, RECORDS_SCANNED_MAX)?;
        let replayed = from..replay.history.next;
        assert!(!replayed.is_empty(), "every call must make progress");
        check_count(
            replayed.clone(),
            self.counts.within(replayed),
            replay.scanned,
        )?;
        Ok(replay.history)
    }
}

struct HistoryScan<'a> {
    range: KeyRange<'a>,
    revisions_max: usize,
    bytes_max: usize,
    history: History,
    current: i64,
    scanned: usize,
    scanned_max: usize,
    bytes: usize,
}

impl<'a> HistoryScan<'a> {
    /// Scans the revisions of a query until a limit is reached.
    fn run<B: Backend>(
        view: &View<B>,
        query: &HistoryQuery<'a>,
        scanned_max: usize,
    ) -> Result<Self, DiskError> {
        let mut replay = Self {
            range: KeyRange::new(query.key, query.range_end),
            revisions_max: query.revisions_max.max(1),
            bytes_max: query.bytes_max,
            history: History {
                events: Vec::new(),
                next: query.to + 1,
            },
            current: 0,
            scanned: 0,
            scanned_max: crate::bound!("history scanned_max", scanned_max),
            bytes: 0,
        };
        let mut failed = None;
        let (first, end) = (Revision::floor(query.from), Revision::floor(query.to + 1));
        let range = (first.as_slice(), Some(end.as_slice()));
        view.range(Bucket::Key, range.0, range.1, &mut |key, value| {
            replay.add(key, value).unwrap_or_else(|error| {
                failed = Some(error);
                ControlFlow::Break(())
            })
        })?;
        failed.map_or(Ok(replay), Err)
    }

    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<ControlFlow<()>, DiskError> {
        let key = RecordKey::decode(key)?;
        let (revision, events) = (key.revision, &mut self.history.events);
        if revision.main != self.current {
            // The replay may stop only between two revisions.
            let full = events.len() >= self.revisions_max
                || (!events.is_empty() && self.bytes >= self.bytes_max)
                || self.scanned >= self.scanned_max;
            if full {
                self.history.next = revision.main;
                return Ok(ControlFlow::Break(()));
            }
            self.current = revision.main;
        }
        self.scanned += 1;
        let header = record::header(value)?;
        if !self.range.contains(header.key) {
            return Ok(ControlFlow::Continue(()));
        }
        self.bytes += value.len();
        let event = event_of(key, header.key, value)?;
        match events.last_mut() {
            Some((main, list)) if *main == revision.main => list.push(event),
            Some(_) | None => events.push((revision.main, vec![event])),
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// Returns the event of the record of a key.
fn event_of(at: RecordKey, key: &[u8], record: &[u8]) -> Result<Event, DiskError> {
    if !at.tombstone {
        let kv = record::decode(Bytes::copy_from_slice(record))?;
        return Ok(event(EventType::Put, kv));
    }
    let kv = KeyValue {
        key: Bytes::copy_from_slice(key),
        mod_revision: at.revision.main,
        ..KeyValue::default()
    };
    Ok(event(EventType::Delete, kv))
}
