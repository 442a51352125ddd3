//! Implements the history interface that watches read, on top of the store.

use std::ops::Range;

use fated_proto::mvccpb::{Event, KeyValue};

use super::StateMachine;
use crate::{
    backend::Backend,
    kernel::DiskError,
    mvcc::{HistoryQuery, ReadError, RevisionCursor},
    watch::History,
};

impl<B: Backend> History for StateMachine<B> {
    fn revision(&self) -> i64 {
        self.store.revision()
    }

    fn compact_revision(&self) -> i64 {
        self.store.compact_revision()
    }

    fn at(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>, DiskError> {
        match self.store.get(&self.view, key, revision) {
            Ok(kv) => Ok(kv),
            // A compacted previous value is omitted.
            Err(ReadError::Compacted | ReadError::FutureRevision) => Ok(None),
            Err(ReadError::Disk(error)) => Err(error),
        }
    }

    fn previous(&self, kv: &KeyValue) -> Result<Option<KeyValue>, DiskError> {
        self.store.previous(&self.view, kv)
    }

    fn key_bounds(&self, revision: i64) -> Option<[&[u8]; 2]> {
        let divided = self.divided.as_ref().filter(|it| it.revision == revision)?;
        Some(divided.keys.each_ref().map(|key| &key[..]))
    }

    fn first_large(&self, revisions: Range<i64>, events_max: usize) -> Option<RevisionCursor> {
        self.store.first_large(revisions, events_max)
    }

    fn part(&self, at: &mut RevisionCursor, events_max: usize) -> Result<Vec<Event>, DiskError> {
        self.store.history_part(&self.view, at, events_max)
    }

    fn events(
        &self,
        from: i64,
        to: i64,
        revisions_max: usize,
        bytes_max: usize,
    ) -> Result<(Vec<(i64, Vec<Event>)>, i64), DiskError> {
        let query = HistoryQuery::all_keys(from, to, revisions_max, bytes_max);
        match self.store.history(&self.view, &query) {
            Ok(history) => Ok((history.events, history.next)),
            // The watch hub requests only revisions above its compact revision.
            Err(ReadError::Compacted | ReadError::FutureRevision) => Ok((Vec::new(), from)),
            Err(ReadError::Disk(error)) => Err(error),
        }
    }
}
