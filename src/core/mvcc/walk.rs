//! Reads a range in parts, so that a large range does not block other requests.
//!
//! Invariant: all parts are read at the same revision, which was readable when the walk began.
//! Writes do not change earlier revisions, but compactions do. So the caller must defer the
//! removals of a compaction while `revision` is below the revision of that compaction.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::{
    budget::ReadBudget,
    key::KeyRange,
    key_index::KeyMeta,
    read::{RangeQuery, ReadError},
    read_many::{self, RecordLookup},
    revision::RecordKey,
    store::Store,
};
use crate::{
    backend::{Backend, Bucket, View},
    kernel::reads::IndexEntries,
};

/// Size of the keys at which a part ends early. A step copies them for the read workers.
const PART_KEY_BYTES_MAX: usize = 1024 * 1024;
/// Memory that a part reserves for each key at most. The first key may be longer than the others.
const RESERVED_KEY_BYTES_MAX: usize = 128;

/// Limits of one part.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartLimits {
    /// Maximum number of keys.
    pub keys_max: usize,
    /// Size in bytes after which the part ends.
    pub bytes_max: usize,
}

/// Range read in progress.
#[derive(Clone, PartialEq, Debug)]
pub struct RangeWalk {
    key: Bytes,
    range_end: Bytes,
    /// Revision that is read.
    at: i64,
    /// Store revision when the walk began.
    current: i64,
    /// Maximum number of records, or zero for no limit.
    limit: usize,
    keys_only: bool,
    /// Encoded records read so far, in the format of `EncodedRange`.
    parts: Vec<Bytes>,
    records: usize,
    /// Last key that was read.
    last: Option<Vec<u8>>,
    /// Allocated size of the parts in bytes.
    bytes: usize,
    /// Number of keys in the range, if the caller has counted them.
    count: Option<u64>,
}

/// Result of a completed walk.
#[derive(Clone, PartialEq, Debug)]
pub struct WalkResult {
    /// Encoded records in key order, in the format of `EncodedRange`.
    pub parts: Vec<Bytes>,
    /// Number of records.
    pub records: usize,
    /// Number of keys in the range, as in `RangeResult`.
    pub count: u64,
    /// Store revision when the walk began.
    pub revision: i64,
}

impl Store {
    /// Begins to read a range. `count_only` queries are not supported.
    pub fn walk(&self, query: &RangeQuery<'_>) -> Result<RangeWalk, ReadError> {
        self.walk_seen_at(query, self.revision)
    }

    /// Reads a whole range at once.
    pub fn range_encoded<B: Backend>(
        &self,
        view: &View<B>,
        query: &RangeQuery<'_>,
    ) -> Result<WalkResult, ReadError> {
        self.range_encoded_at(view, query, self.revision)
    }

    /// Reads a whole range with `current` as the current revision. Within a write transaction that
    /// made changes, it is one above the store revision.
    pub(super) fn range_encoded_at<B: Backend>(
        &self,
        view: &View<B>,
        query: &RangeQuery<'_>,
        current: i64,
    ) -> Result<WalkResult, ReadError> {
        let mut walk = self.walk_seen_at(query, current)?;
        let part = PartLimits {
            keys_max: read_many::BATCH_RECORDS_MAX,
            bytes_max: usize::MAX,
        };
        while walk.step(self, view, part)? {}
        Ok(walk.finish(self))
    }

    /// Like `walk`, with `current` as the current revision.
    pub(crate) fn walk_seen_at(
        &self,
        query: &RangeQuery<'_>,
        current: i64,
    ) -> Result<RangeWalk, ReadError> {
        assert!(!query.count_only, "a walk reads records");
        Ok(RangeWalk {
            key: Bytes::copy_from_slice(query.key),
            range_end: Bytes::copy_from_slice(query.range_end),
            at: self.readable(query.revision, current)?,
            current,
            limit: query.limit,
            keys_only: query.keys_only,
            parts: Vec::new(),
            records: 0,
            last: None,
            bytes: 0,
            count: None,
        })
    }
}

impl RangeWalk {
    /// Returns the revision that is read.
    pub fn revision(&self) -> i64 {
        self.at
    }

    /// Returns true if the walk reads at most `keys` keys, as far as this can be determined without
    /// visiting them.
    pub fn is_within(&self, keys: usize, store: &Store) -> bool {
        if self.limit > 0 && self.limit <= keys {
            return true; // `finish` computes the count
        }
        if let Some(count) = self.count {
            return count <= keys as u64;
        }
        let range = KeyRange::new(&self.key, &self.range_end);
        match range {
            KeyRange::One(_) => true,
            // At an earlier revision, the count would have to visit each key that has changed
            // since.
            KeyRange::Span { .. } => {
                self.at == store.revision && store.index.count(range, self.at) <= keys as u64
            }
        }
    }

    /// Returns the number of records that the walk reads, and keeps the count of its range for
    /// `finish`. The walk must not be used if this exceeds the budget.
    pub(crate) fn count_records(&mut self, store: &Store, budget: &mut ReadBudget) -> usize {
        let range = KeyRange::new(&self.key, &self.range_end);
        let count = store.index.count_within(range, self.at, budget);
        self.count = Some(count);
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        match self.limit {
            0 => count,
            limit => count.min(limit),
        }
    }

    /// Returns the allocated size of the parts read so far, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of records read so far.
    pub(super) fn records(&self) -> usize {
        self.records
    }

    /// Returns the parts read so far.
    pub(super) fn parts(&self) -> &[Bytes] {
        &self.parts
    }

    /// Reads the next part. Returns true if there are more.
    pub fn step<B: Backend>(
        &mut self,
        store: &Store,
        view: &View<B>,
        part: PartLimits,
    ) -> Result<bool, ReadError> {
        let mut lookups = Vec::new();
        let mut more = self.visit_next(store, part.keys_max, |key, meta| {
            lookups.push(RecordLookup { key, meta });
        });
        let (bytes, taken) = match self.keys_only {
            true => read_many::append_keys(view, &lookups, &[], part.bytes_max)?,
            false => read_many::append_records(view, &lookups, part.bytes_max)?,
        };
        more |= taken < lookups.len();
        self.last = taken.checked_sub(1).map(|last| lookups[last].key.to_vec());
        self.records += taken;
        if taken > 0 {
            self.bytes += bytes.capacity();
            self.parts.push(bytes.into());
        }
        Ok(more)
    }

    /// Returns true if the walk reads at most `keys` keys. Visits up to that many.
    pub(crate) fn ends_within(&self, keys: usize, store: &Store) -> bool {
        self.is_within(keys, store)
            || (self.at != store.revision && !self.visit_next(store, keys, |_, _| {}))
    }

    /// Sets the number of keys in the range, which `finish` then does not count.
    pub(crate) fn set_count(&mut self, count: u64) {
        self.count = Some(count);
    }

    /// Sets the maximum number of records of a walk that has not read any.
    pub(crate) fn set_limit(&mut self, limit: usize) {
        assert_eq!(self.records, 0, "the walk has begun");
        self.limit = limit;
    }

    /// Returns true if values are omitted.
    pub(crate) fn is_keys_only(&self) -> bool {
        self.keys_only
    }

    /// Copies the next entries of the index, and returns true if there are more. The backend must
    /// contain all records up to the revision `committed`. The caller reads the records and passes
    /// them to `append_parts`.
    pub(crate) fn resolve<B: Backend>(
        &mut self,
        store: &Store,
        view: &View<B>,
        keys_max: usize,
        committed: i64,
    ) -> (IndexEntries, bool) {
        let (mut entries, mut last) = (IndexEntries::default(), None);
        let mut expected = keys_max.min(read_many::BATCH_RECORDS_MAX);
        if self.limit > 0 {
            expected = expected.min(self.limit - self.records);
        }
        if let Some(count) = self.count.and_then(|count| usize::try_from(count).ok()) {
            expected = expected.min(count);
        }
        entries.metas.reserve(expected);
        let more = self.visit_next(store, keys_max, |key, meta| {
            if last.replace(key).is_none() {
                let bytes = key.len().min(RESERVED_KEY_BYTES_MAX);
                entries.keys.reserve(expected * bytes);
            }
            entries.keys.extend_from_slice(key);
            entries.metas.push((entries.keys.len(), meta));
            if meta.modified > committed {
                let stored = RecordKey::put(meta.revision()).encode();
                if let Some(record) = view.uncommitted(Bucket::Key, stored.as_slice()) {
                    let position = entries.metas.len() - 1;
                    entries.uncommitted.push((position, record.clone()));
                }
            }
        });
        self.last = last.map(<[u8]>::to_vec);
        self.records += entries.metas.len();
        (entries, more)
    }

    /// Appends encoded records of the entries that `resolve` has returned, in key order.
    pub(crate) fn append_parts(&mut self, parts: Vec<Bytes>) {
        self.bytes += parts.iter().map(Bytes::len).sum::<usize>();
        self.parts.extend(parts);
    }

    /// Visits at most `keys_max` keys after the last one read, and fewer if they are long. Returns
    /// true if there are more.
    fn visit_next<'i>(
        &self,
        store: &'i Store,
        keys_max: usize,
        mut visit: impl FnMut(&'i [u8], KeyMeta),
    ) -> bool {
        assert!(keys_max > 0, "the part limits must be positive");
        let next = self.last.as_deref().map(|last| [last, &[0]].concat());
        let range = KeyRange::new(next.as_deref().unwrap_or(&self.key), &self.range_end);
        let left = match self.limit {
            0 => usize::MAX,
            limit => limit - self.records,
        };
        let (mut visited, mut bytes, mut more) = (0, 0, false);
        store.index.visit(range, self.at, |key, meta| {
            if visited == left {
                return ControlFlow::Break(());
            }
            if visited == keys_max || bytes >= crate::bound!("walk key_bytes", PART_KEY_BYTES_MAX) {
                more = true;
                return ControlFlow::Break(());
            }
            visited += 1;
            bytes += key.len();
            visit(key, meta);
            ControlFlow::Continue(())
        });
        more
    }

    /// Returns the result after the last part.
    pub fn finish(self, store: &Store) -> WalkResult {
        let count = self.count.unwrap_or_else(|| match self.limit {
            0 => self.records as u64,
            _ => store.count_at(&self.key, &self.range_end, self.at),
        });
        WalkResult {
            parts: self.parts,
            records: self.records,
            count,
            revision: self.current,
        }
    }
}
