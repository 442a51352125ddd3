//! Replay of past changes for watches that start at an earlier revision.
//!
//! A result never contains only a part of a revision. It does not depend on a running compaction,
//! because a compaction keeps every record of the compact revision, and older revisions are
//! rejected.

use std::ops::ControlFlow;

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

/// Result of a history replay.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct History {
    /// Events by revision in increasing order. Contains only revisions with events.
    pub events: Vec<(i64, Vec<Event>)>,
    /// First revision that was not replayed, from which the next call continues. Greater than `to`
    /// of the query when the replay is complete.
    pub next: i64,
}

impl Store {
    /// Replays the changes of a range of keys. Puts contain the whole record, deletions only key
    /// and revision. The result may end before the requested revision, see `History::next`.
    pub fn history<B: Backend>(
        &self,
        view: &View<B>,
        query: &HistoryQuery<'_>,
    ) -> Result<History, ReadError> {
        assert!(!self.writing, "history within a write transaction");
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
        let mut replay = HistoryScan::new(query, to + 1);
        let mut failed = None;
        let (first, end) = (Revision::floor(from), Revision::floor(to + 1));
        let range = (first.as_slice(), Some(end.as_slice()));
        view.range(Bucket::Key, range.0, range.1, &mut |key, value| {
            replay.add(key, value).unwrap_or_else(|error| {
                failed = Some(error);
                ControlFlow::Break(())
            })
        })?;
        failed.map_or(Ok(()), Err)?;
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
    bytes: usize,
}

impl<'a> HistoryScan<'a> {
    fn new(query: &HistoryQuery<'a>, end: i64) -> Self {
        Self {
            range: KeyRange::new(query.key, query.range_end),
            revisions_max: query.revisions_max.max(1),
            bytes_max: query.bytes_max,
            history: History {
                events: Vec::new(),
                next: end,
            },
            current: 0,
            scanned: 0,
            bytes: 0,
        }
    }

    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<ControlFlow<()>, DiskError> {
        let RecordKey {
            revision,
            tombstone,
        } = RecordKey::decode(key)?;
        let events = &mut self.history.events;
        if revision.main != self.current {
            // The replay may stop only between two revisions.
            let full = events.len() >= self.revisions_max
                || (!events.is_empty() && self.bytes >= self.bytes_max)
                || self.scanned >= crate::bound!("history scanned_max", RECORDS_SCANNED_MAX);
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
        let event = if tombstone {
            let kv = KeyValue {
                key: Bytes::copy_from_slice(header.key),
                mod_revision: revision.main,
                ..KeyValue::default()
            };
            event(EventType::Delete, kv)
        } else {
            let kv = record::decode(Bytes::copy_from_slice(value))?;
            event(EventType::Put, kv)
        };
        match events.last_mut() {
            Some((main, list)) if *main == revision.main => list.push(event),
            Some(_) | None => events.push((revision.main, vec![event])),
        }
        Ok(ControlFlow::Continue(()))
    }
}
