//! Reads whose work and memory are counted, so that a request can be stopped at a limit.
//!
//! A [`ReadBudget`] counts the entries of the index that reads examine, and the bytes of the
//! records that they return. The number of examined entries depends on the progress of compactions,
//! which differs between members. A budget must therefore never decide the outcome of a write.

use std::ops::ControlFlow;

use fated_proto::mvccpb::KeyValue;

use super::{
    key::KeyRange,
    key_index::{KeyIndex, KeyMeta},
    read::{RangeQuery, RangeResult, ReadError},
    read_many::{self, BATCH_RECORDS_MAX, RecordLookup},
    record,
    revision::RecordKey,
    store::Store,
    walk::{PartLimits, RangeWalk, WalkResult},
};
use crate::{
    backend::{Backend, Bucket, View},
    bound,
    kernel::DiskError,
};

/// Bytes that each record counts in addition to its encoding: the size of a decoded record.
pub const RECORD_OVERHEAD_BYTES: usize = 96;
/// Bytes of an omitted value that count as one index entry. The read computes their checksum.
const OMITTED_BYTES_PER_KEY: usize = 128;

/// Returns the number of index entries whose visit counts as one key of a slice. Reading or
/// deleting a small record takes as long.
pub(crate) fn visits_per_key() -> usize {
    bound!("slice visits", 64)
}

/// Returns the size of the records that count as one key of a slice, which so reads about 4 MiB.
pub(crate) fn bytes_per_key() -> usize {
    bound!("apply result_bytes", 4096)
}

/// Keys in the budget and `View::read_bytes` at the start of a slice.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SliceStart(ReadCost);

impl SliceStart {
    pub fn new<B: Backend>(budget: &ReadBudget, view: &View<B>) -> Self {
        let (keys, bytes) = (budget.used.keys, view.read_bytes());
        Self(ReadCost { keys, bytes })
    }

    /// Returns the work of the reads since then, as a number of index entries.
    pub fn visits_since<B: Backend>(&self, budget: &ReadBudget, view: &View<B>) -> usize {
        let bytes = view.read_bytes().wrapping_sub(self.0.bytes);
        budget.used.keys - self.0.keys + bytes / bytes_per_key() * visits_per_key()
    }
}

/// Work and memory of reads.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct ReadCost {
    /// Number of index entries examined, including those of deleted keys.
    pub keys: usize,
    /// Size of the records read, in bytes.
    pub bytes: usize,
}

/// Counts the cost of the reads of one request against a limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadBudget {
    /// Cost so far. The work exceeds `max` by at most one leaf of the index or one record.
    pub used: ReadCost,
    /// Number of records in `used`.
    pub records: usize,
    max: ReadCost,
    /// Number of keys that `add_compared` may still count in addition to `max`.
    pub compared_allowance: usize,
}

impl ReadBudget {
    /// Budget that never stops a read.
    pub const UNLIMITED: Self = Self::new(ReadCost {
        keys: usize::MAX,
        bytes: usize::MAX,
    });
    /// Budget that permits no read.
    pub const CLOSED: Self = Self {
        used: ReadCost { keys: 1, bytes: 1 },
        max: ReadCost { keys: 0, bytes: 0 },
        compared_allowance: 0,
        records: 0,
    };

    pub const fn new(max: ReadCost) -> Self {
        let used = ReadCost { keys: 0, bytes: 0 };
        Self {
            used,
            max,
            compared_allowance: 0,
            records: 0,
        }
    }

    /// Returns true if the reads have examined too many keys or returned too many bytes.
    pub fn is_exceeded(&self) -> bool {
        self.has_too_many_keys() || self.used.bytes > self.max.bytes
    }

    /// Returns true if the reads have examined too many keys.
    pub fn has_too_many_keys(&self) -> bool {
        self.used.keys > self.max.keys
    }

    /// Returns true if the reads must continue in a later step, because they have examined `keys`.
    pub fn pauses_at(&self, keys: usize) -> bool {
        self.used.keys >= keys && !self.is_exceeded()
    }

    /// Counts one record whose key and value have this size.
    pub fn add_record(&mut self, bytes: usize) {
        self.records += 1;
        self.used.bytes += RECORD_OVERHEAD_BYTES + bytes;
    }

    /// Returns the number of keys from which on `add_compared` exceeds a budget with limits.
    pub fn compared_keys_max(&self) -> usize {
        match self.max.keys {
            usize::MAX => 0,
            max => (max + 1).saturating_sub(self.used.keys) + self.compared_allowance,
        }
    }

    /// Counts compared records as the number of keys that take as long.
    pub fn add_compared(&mut self, keys: usize) {
        let allowed = keys.min(self.compared_allowance);
        self.compared_allowance -= allowed;
        self.max.keys += allowed;
        self.used.keys += keys;
    }

    /// Counts a value that `keys_only` omits. Its record is read if the key has a lease.
    fn add_omitted_value(&mut self, history: &KeyIndex, at: i64) {
        if history.at(at).is_some_and(|meta| meta.has_lease) {
            self.used.keys += history.value_bytes(at) / OMITTED_BYTES_PER_KEY;
        }
    }

    fn bytes_left(&self) -> usize {
        self.max.bytes.saturating_sub(self.used.bytes)
    }
}

/// Read access to the store, either between transactions or within one.
pub(crate) struct StoreReader<'a, B: Backend> {
    pub store: &'a Store,
    pub view: &'a View<B>,
    /// Revision that a read without a revision sees.
    pub current: i64,
}

impl Store {
    /// Returns true if a visit of all current keys of a range examines at most `keys` entries.
    pub(crate) fn visits_at_most(&self, key: &[u8], range_end: &[u8], keys: usize) -> bool {
        let mut budget = ReadBudget::new(ReadCost { keys, bytes: 0 });
        let range = KeyRange::new(key, range_end);
        self.index.estimate_visit(range, self.revision, &mut budget);
        !budget.is_exceeded()
    }

    /// Returns a reader of the current revision.
    pub(crate) fn reader<'a, B: Backend>(&'a self, view: &'a View<B>) -> StoreReader<'a, B> {
        StoreReader {
            store: self,
            view,
            current: self.revision,
        }
    }
}

impl<'a, B: Backend> StoreReader<'a, B> {
    /// Counts the cost of a range from the index alone. Stops when the budget is exceeded.
    pub fn estimate(
        &self,
        query: &RangeQuery<'_>,
        budget: &mut ReadBudget,
    ) -> Result<(), ReadError> {
        let at = self.store.readable(query.revision, self.current)?;
        self.examine(query, budget, |key, meta, history| match query.keys_only {
            true => record::response_bytes(key, meta, 0),
            false => record::response_bytes(key, meta, history.value_bytes(at)),
        })
    }

    /// Returns the highest size that the record of a put in the next revision has in a response.
    pub fn put_bytes(&self, key: &[u8], value_bytes: usize) -> usize {
        let next = self.current + 1;
        let meta = KeyMeta {
            create: next,
            modified: next,
            sub: 0,
            version: next,
            has_lease: true,
        };
        record::response_bytes(key, meta, value_bytes)
    }

    /// Reads one key, or only the number of keys. Returns `None` if the budget is exceeded.
    pub fn read_decoded(
        &self,
        query: &RangeQuery<'_>,
        budget: &mut ReadBudget,
    ) -> Result<Option<RangeResult>, ReadError> {
        assert!(query.count_only || query.range_end.is_empty());
        if query.count_only {
            self.examine(query, budget, |_, _, _| 0)?;
        }
        if budget.is_exceeded() {
            return Ok(None);
        }
        let result = self.store.range_seen_at(self.view, query, self.current)?;
        self.add_records(query, &result.kvs, budget)?;
        Ok(Some(result))
    }

    /// Counts the records that a query has read.
    pub fn add_records(
        &self,
        query: &RangeQuery<'_>,
        kvs: &[KeyValue],
        budget: &mut ReadBudget,
    ) -> Result<(), ReadError> {
        let at = self.store.readable(query.revision, self.current)?;
        for kv in kvs {
            budget.add_record(kv.key.len() + kv.value.len());
            if query.keys_only
                && let Some(history) = self.store.index.history(&kv.key)
            {
                budget.add_omitted_value(history, at);
            }
        }
        Ok(())
    }

    /// Reads the encoded records of a range. Returns `None` if the budget is exceeded.
    pub fn read_encoded(
        &self,
        query: &RangeQuery<'_>,
        budget: &mut ReadBudget,
    ) -> Result<Option<WalkResult>, ReadError> {
        let (mut walk, mut keys_left) = (self.begin_walk(query, budget)?, usize::MAX);
        self.continue_walk(&mut walk, &mut keys_left, budget)?;
        Ok(self.finish_walk(walk, budget))
    }

    /// Begins the work of `read_encoded`.
    pub fn begin_walk(
        &self,
        query: &RangeQuery<'_>,
        budget: &mut ReadBudget,
    ) -> Result<RangeWalk, ReadError> {
        self.examine(query, budget, |_, _, _| 0)?;
        self.store.walk_seen_at(query, self.current)
    }

    /// Reads up to `keys_left` records and subtracts them. Large ones count as several. Returns
    /// true if the walk must continue.
    pub fn continue_walk(
        &self,
        walk: &mut RangeWalk,
        keys_left: &mut usize,
        budget: &mut ReadBudget,
    ) -> Result<bool, ReadError> {
        let mut has_more = true;
        while has_more && *keys_left > 0 && !budget.is_exceeded() {
            let slice_bytes = keys_left.saturating_mul(bytes_per_key());
            let part = PartLimits {
                keys_max: BATCH_RECORDS_MAX.min(*keys_left),
                bytes_max: slice_bytes.min(budget.bytes_left().saturating_add(1)),
            };
            let (parts_before, records_before) = (walk.parts().len(), walk.records());
            let read_before = self.view.read_bytes();
            has_more = walk.step(self.store, self.view, part)?;
            budget.used.bytes += walk.parts().get(parts_before).map_or(0, |part| part.len());
            let read = self.view.read_bytes().wrapping_sub(read_before);
            let weight = (walk.records() - records_before).max(read / bytes_per_key());
            *keys_left = keys_left.saturating_sub(weight);
        }
        Ok(has_more && !budget.is_exceeded())
    }

    /// Returns the result of a walk that need not continue, or `None` if the budget is exceeded.
    pub fn finish_walk(&self, walk: RangeWalk, budget: &ReadBudget) -> Option<WalkResult> {
        (!budget.is_exceeded()).then(|| walk.finish(self.store))
    }

    /// Counts the work of visiting all keys of a range `times` times, without visiting them.
    /// Deleted keys between them count once.
    pub fn add_keys(
        &self,
        query: &RangeQuery<'_>,
        times: usize,
        budget: &mut ReadBudget,
    ) -> Result<(), ReadError> {
        let at = self.store.readable(query.revision, self.current)?;
        if !budget.is_exceeded() {
            let (index, range) = (&self.store.index, KeyRange::new(query.key, query.range_end));
            index.estimate_visit(range, at, budget);
            if times > 1 && !budget.is_exceeded() {
                budget.used.keys += index.count(range, at) as usize * (times - 1);
            }
        }
        Ok(())
    }

    /// Visits the current keys of a range in key order, and deleted ones between them with `None`.
    pub fn visit(
        &self,
        range: KeyRange<'_>,
        mut visit: impl FnMut(&'a [u8], Option<KeyMeta>) -> ControlFlow<()>,
    ) {
        let (index, at) = (&self.store.index, self.current);
        index.examine(range, at, |key, history| visit(key, history.at(at)));
    }

    /// Returns the lease and the value of a key without copying them.
    pub fn lease_and_value(&self, key: &[u8], meta: KeyMeta) -> Result<(i64, &'a [u8]), DiskError> {
        let revision = meta.revision();
        let stored = RecordKey::put(revision).encode();
        let record = self.view.find(Bucket::Key, stored.as_slice())?;
        let record = record.ok_or_else(|| read_many::missing_record_error(revision))?;
        let header = RecordLookup { key, meta }.check(record)?;
        Ok((header.lease, header.value))
    }

    /// Counts the work in the index and the overhead of each record. `record_bytes` returns the
    /// further bytes of each record that the query reads.
    fn examine(
        &self,
        query: &RangeQuery<'_>,
        budget: &mut ReadBudget,
        record_bytes: impl Fn(&[u8], KeyMeta, &KeyIndex) -> usize,
    ) -> Result<(), ReadError> {
        let at = self.store.readable(query.revision, self.current)?;
        let (index, range) = (&self.store.index, KeyRange::new(query.key, query.range_end));
        if (query.count_only || (query.limit > 0 && !query.uncounted)) && !budget.is_exceeded() {
            index.count_within(range, at, budget);
        }
        if query.count_only || budget.is_exceeded() {
            return Ok(());
        }
        let mut records = 0;
        index.examine(range, at, |key, history| {
            budget.used.keys += 1;
            if let Some(meta) = history.at(at) {
                records += 1;
                budget.add_record(record_bytes(key, meta, history));
                if query.keys_only {
                    budget.add_omitted_value(history, at);
                }
            }
            match budget.is_exceeded() || (query.limit > 0 && records == query.limit) {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            }
        });
        Ok(())
    }
}
