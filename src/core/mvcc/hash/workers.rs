//! Computes `HashKV` and `Hash` on read workers, which have the records but not the index.
//!
//! The rules of `HashKV` need the index only for records up to the compact revision. [`HashWalk`]
//! therefore first lists the revisions of those that count, in bounded parts. Workers then hash the
//! records in slices and skip the old ones that are not listed.
//!
//! Invariant: a compaction to the compact revision of the walk removes no record that counts, so it
//! may run at any time. A later compaction must remove nothing until the walk ends, unless it
//! restarts the walk. At most one walk delays a pass: see [`HashWalk::delays_compaction`].

use std::{ops::ControlFlow, sync::Arc};

use super::{HashKv, HashResult, add};
use crate::{
    backend::{Backend, Bucket, View},
    kernel::{DiskError, reads::HistoryHash},
    mutant,
    mvcc::{
        FINISHED_KEY, KeyRange, PartLimits, ReadError, SCHEDULED_KEY, Store,
        counts::check_count,
        record,
        revision::{RecordKey, Revision},
        store::{after, read_revision},
        writer,
    },
};

/// Size of a slice as a multiple of a part of a range. Hashing a record costs less than copying it,
/// and the result needs no memory.
const PARTS_PER_SLICE: usize = 16;

/// `HashKV` computation whose records are read by workers.
#[derive(Debug)]
pub(crate) struct HashWalk {
    /// Parameters of the hash. It is never advanced.
    origin: HashKv,
    part: PartLimits,
    /// Revision at which the index is listed.
    listed_at: i64,
    /// First key that is not listed yet, or `None` once the list is complete.
    next_key: Option<Vec<u8>>,
    state: HistoryHash,
    /// Whether the compact revision is final. Otherwise a compaction restarts the walk.
    is_fixed: bool,
}

impl HashWalk {
    /// Starts a hash at a revision. Zero selects the current one.
    pub fn new(store: &Store, revision: i64, part: PartLimits) -> Result<Self, ReadError> {
        Ok(Self::from_origin(store, store.hash_kv(revision)?, part))
    }

    fn from_origin(store: &Store, origin: HashKv, part: PartLimits) -> Self {
        let (revision, compacted) = (origin.revision, origin.compacted);
        let mut has_live_key = origin.has_live_key;
        store.index.visit(keys_from(b""), revision, |_, _| {
            has_live_key = true;
            ControlFlow::Break(())
        });
        // Without a live key, the records count that the compaction keeps: the state at the compact
        // revision, and all puts of that revision.
        let (listed_at, listed_up_to) = match has_live_key {
            true => (revision, compacted),
            false => (compacted, compacted - 1),
        };
        Self {
            part,
            listed_at,
            next_key: (listed_up_to > 0 && revision > 0).then(Vec::new),
            state: HistoryHash {
                revision,
                listed_up_to,
                compacted,
                kept: Arc::default(),
                raised: origin.raised,
                next: (revision > 0).then_some((0, 0)),
                sum: origin.strict,
                found: 0,
                records_max: part.keys_max.saturating_mul(PARTS_PER_SLICE),
                bytes_max: part.bytes_max.saturating_mul(PARTS_PER_SLICE),
            },
            // While a compaction hashes this revision, the walk has the previous compact revision.
            // The compaction then provides the result, or abandons it, which restarts the walk.
            is_fixed: compacted == store.compacted,
            origin,
        }
    }

    /// Returns the last main revision that is hashed.
    pub fn revision(&self) -> i64 {
        self.origin.revision
    }

    /// Returns true if the running pass would remove records that the walk still needs. This never
    /// holds for a walk that begins during the pass, so overlapping calls cannot keep it waiting.
    pub fn delays_compaction(&self, store: &Store) -> bool {
        self.is_fixed && store.compaction_target() > Some(self.origin.compacted)
    }

    /// Restarts the walk after a compaction, unless it is fixed. Returns the result if it is known.
    /// Must be called before `list_part` and `next_slice`, in the same step.
    pub fn refresh(&mut self, store: &Store) -> Result<Option<HashResult>, ReadError> {
        if let Some(hashed) = self.origin.result_of_compaction(store) {
            return Ok(Some(hashed));
        }
        let compacted = store.compact_revision_for_hash(self.origin.requested);
        if !self.is_fixed && compacted != self.origin.compacted {
            let origin = HashKv::new(store, self.origin.requested, self.origin.revision)?;
            *self = Self::from_origin(store, origin, self.part);
        }
        // A worker cannot check this, because only the store has the counts.
        if self.state.next.is_none() && self.state.revision > 0 {
            let state = &self.state;
            let listed: usize = state.kept.iter().map(Vec::len).sum();
            let later = store
                .counts
                .within(state.listed_up_to + 1..state.revision + 1);
            check_count(1..state.revision + 1, listed as u64 + later, state.found)?;
        }
        Ok(self.state.next.is_none().then_some(HashResult {
            hash: self.state.sum,
            compact_revision: self.origin.compacted,
            hash_revision: self.origin.revision,
        }))
    }

    /// Returns true if `list_part` must be called before the first slice.
    pub fn is_listing(&self) -> bool {
        self.next_key.is_some()
    }

    /// Lists the records that count for the next keys of the index.
    pub fn list_part(&mut self, store: &Store) {
        let Some(from) = self.next_key.take() else {
            return;
        };
        let (mut kept, mut left) = (Vec::new(), self.part.keys_max);
        let keys = keys_from(&from);
        store.index.visit(keys, self.listed_at, |key, meta| {
            if left == 0 {
                self.next_key = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            left -= 1;
            if meta.modified <= self.state.listed_up_to {
                kept.push((meta.modified, meta.sub));
            }
            ControlFlow::Continue(())
        });
        Arc::make_mut(&mut self.state.kept).push(kept);
    }

    /// Returns the input of the next slice. The backend must contain the hashed revision.
    pub fn next_slice(&self) -> HistoryHash {
        assert!(!self.is_listing(), "a slice before the list is complete");
        self.state.clone()
    }

    /// Stores the output of a slice.
    pub fn on_slice(&mut self, state: HistoryHash) {
        self.state = state;
    }
}

fn keys_from(from: &[u8]) -> KeyRange<'_> {
    KeyRange::Span { from, to: None }
}

/// Hashes the next slice of records and returns the new state.
pub(crate) fn hash_slice<B: Backend>(
    view: &View<B>,
    before: &HistoryHash,
) -> Result<HistoryHash, DiskError> {
    let mut state = before.clone();
    let next = state.next.take().expect("a finished hash has no slice");
    if next == (0, 0) {
        let mut kept = state.kept.concat();
        kept.sort_unstable();
        state.kept = Arc::new(vec![kept]);
    }
    let lists = Arc::clone(&state.kept);
    let mut kept = &lists[0][lists[0].partition_point(|revision| *revision < next)..];
    let from = RecordKey::put(Revision::new(next.0, next.1)).encode();
    let end = Revision::floor(state.revision.saturating_add(1));
    let (mut records, mut bytes, mut failed) = (0, 0, None);
    let (from, end) = (from.as_slice(), Some(end.as_slice()));
    view.range(Bucket::Key, from, end, &mut |key, value| {
        records += 1;
        bytes += key.len() + value.len();
        match add_record(&mut state, &mut kept, key, value) {
            Ok(_) if records < state.records_max && bytes < state.bytes_max => {
                return ControlFlow::Continue(());
            }
            Ok(at) => state.next = Some((after(at).main, after(at).sub)),
            Err(error) => failed = Some(error),
        }
        ControlFlow::Break(())
    })?;
    if state.next.is_none() {
        add_raised(&mut state, i64::MAX);
    }
    failed.map_or(Ok(state), Err)
}

/// Hashes a record if it counts, and returns its revision. Removes earlier revisions from `kept`.
fn add_record(
    state: &mut HistoryHash,
    kept: &mut &[(i64, u32)],
    key: &[u8],
    value: &[u8],
) -> Result<Revision, DiskError> {
    let RecordKey {
        revision,
        tombstone,
    } = RecordKey::decode(key)?;
    add_raised(state, revision.main);
    state.found += usize::from(revision.main > state.listed_up_to);
    let counts = if tombstone {
        revision.main > state.compacted
    } else if revision.main <= state.listed_up_to {
        record::header(value)?;
        let at = (revision.main, revision.sub);
        *kept = &kept[kept.iter().take_while(|listed| **listed < at).count()..];
        let is_listed = kept.first() == Some(&at);
        state.found += usize::from(is_listed);
        is_listed || mutant!("hash-counts-what-compaction-removes")
    } else {
        true
    };
    if counts {
        state.sum = add(state.sum, key, writer::strip_writer(value));
    }
    Ok(revision)
}

/// Hashes the raised revision if it comes before the main revision `next`.
fn add_raised(state: &mut HistoryHash, next: i64) {
    if let Some(raised) = state.raised.take_if(|raised| *raised < next) {
        state.sum = add(state.sum, Revision::floor(raised).as_slice(), b"");
    }
}

/// Returns the CRC-32C of every bucket except `Meta`, and the revision of the hashed state.
pub(crate) fn hash_buckets<B: Backend>(view: &View<B>) -> Result<(u32, i64), DiskError> {
    // As in `Store::load`, because a compaction may have removed the newest records.
    let compacted = read_revision(view, SCHEDULED_KEY)?.max(read_revision(view, FINISHED_KEY)?);
    let (mut sum, mut last_record) = (0, Vec::new());
    for bucket in Bucket::ALL {
        if bucket == Bucket::Meta {
            continue;
        }
        sum = crc32c::crc32c_append(sum, bucket.name().as_bytes());
        view.range(bucket, &[], None, &mut |key, value| {
            sum = add(sum, key, value);
            if bucket == Bucket::Key {
                key.clone_into(&mut last_record);
            }
            ControlFlow::Continue(())
        })?;
    }
    let last = match last_record.is_empty() {
        true => 1,
        false => RecordKey::decode(&last_record)?.revision.main,
    };
    Ok((sum, last.max(compacted)))
}
