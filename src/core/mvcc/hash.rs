//! `HashKV`: a checksum of the history up to a revision, equal on all members and equal to etcd's.
//!
//! The checksum is a CRC-32C of the bucket name and then of the key and value of each record, in
//! order. Records that a compaction has removed or will remove must not count, because members may
//! have progressed differently in the same compaction. The rules are those of etcd:
//! - A record at or below the compact revision counts only if it is the state of its key at the
//!   hashed revision. If no key exists at the hashed revision, this rule does not apply.
//! - A tombstone at or below the compact revision does not count.
//! - A revision that was raised by a restore counts as a record without key and value.
//!
//! In the exceptional case of the first rule, etcd's result depends on the progress of the
//! compaction, and on whether the hashed revision was compacted. Here, a record that the compaction
//! will remove never counts, and the others always count.
//!
//! A compaction hashes its own revision before it removes records, using the previous compact
//! revision. The latest of these hashes are kept. So the `HashKV` value of a revision does not
//! change when the history is compacted up to it. As in etcd, these hashes are lost in a restart,
//! and there is none for a compaction accepted while another one was running. Unlike in etcd, which
//! reads every value during a compaction anyway, there is also none for a long history.
//!
//! The hash is computed in slices. Writes between slices do not change the history up to the hashed
//! revision. A new compaction does, so [`HashKv`] then restarts with the new compact revision.
//! Compactions and offline tools use it. Calls of clients use `workers`, which delay the removals.

pub(super) mod workers;

use std::ops::ControlFlow;

use super::{
    counts::check_count,
    read::ReadError,
    record,
    revision::{RecordKey, Revision},
    store::{Store, after},
    writer,
};
use crate::{
    backend::{Backend, Bucket, View},
    kernel::DiskError,
    mutant,
};

/// Maximum number of records that a compaction hashes.
const RECORDS_MAX: usize = match cfg!(test) {
    true => 1000,
    false => 100_000,
};
/// Maximum size of keys and values that a compaction hashes, in bytes.
const BYTES_MAX: usize = 64 << 20;
/// Size in bytes after which a slice ends.
const SLICE_BYTES: usize = 1 << 20;
/// Number of compaction hashes that are kept, as in etcd.
const HASHES_MAX: usize = 10;

fn hashed_records_max() -> usize {
    crate::bound!("hash records", RECORDS_MAX)
}

/// `HashKV` computation in progress. Valid only for the store on which it was started.
#[derive(Clone, Debug)]
pub struct HashKv {
    /// Requested revision, or zero for the current one at the time of the request.
    requested: i64,
    /// Result that a compaction had computed at the start. It is copied, because the next
    /// compaction may evict it from the store, and the records of its revision are removed.
    known: Option<HashResult>,
    revision: i64,
    /// Compact revision used for the hash.
    compacted: i64,
    /// First revision of the next slice.
    next: Revision,
    /// Checksum with the first rule applied.
    strict: u32,
    /// Checksum without the first rule. Not used once a key that exists at the hashed revision was
    /// found.
    lenient: u32,
    has_live_key: bool,
    /// Raised revision if it is not hashed yet.
    raised: Option<i64>,
    /// Number of records read so far.
    records: usize,
    bytes: usize,
    /// Value of `Store::removed` at the start.
    removed: u64,
}

/// Result of `HashKV`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HashResult {
    /// Checksum.
    pub hash: u32,
    /// Compact revision used for the hash, or -1 before the first compaction.
    pub compact_revision: i64,
    /// Hashed revision.
    pub hash_revision: i64,
}

impl Store {
    /// Starts a hash at a revision. Zero selects the current one.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, ReadError> {
        assert!(!self.is_writing(), "a hash within a write transaction");
        let at = if revision == 0 {
            self.revision
        } else {
            revision
        };
        if at > self.revision {
            return Err(ReadError::FutureRevision);
        }
        HashKv::new(self, revision, at)
    }

    /// Starts the hash of an accepted compaction, before it removes records.
    pub(super) fn hash_before_removal(&mut self, revision: i64, compacted_before: i64) {
        // A requested revision of zero means the current one, so there is no hash for a compaction
        // at zero.
        if revision > 0 && self.index.len() <= hashed_records_max() {
            self.hashing = Some(HashKv::with_compaction(
                self,
                compacted_before,
                revision,
                revision,
            ));
        }
    }

    /// Continues the hash of a compaction. Returns true if the removals have to wait for it.
    pub(super) fn continue_hash<B: Backend>(&mut self, view: &View<B>, records_max: usize) -> bool {
        let Some(mut hash) = self.hashing.take() else {
            return false;
        };
        let left = hashed_records_max() - hash.records;
        // A caller without a record limit gets the whole hash in one slice.
        let bytes_max = match records_max {
            usize::MAX => BYTES_MAX,
            _ => crate::bound!("hash slice_bytes", SLICE_BYTES),
        };
        match hash.advance(self, view, (records_max.min(left), bytes_max)) {
            Ok(None) if hash.records < hashed_records_max() && hash.bytes < BYTES_MAX => {
                self.hashing = Some(hash);
                return true;
            }
            Ok(Some(result)) => {
                self.hashed.push_back(result);
                if self.hashed.len() > crate::bound!("hash kept", HASHES_MAX) {
                    self.hashed.pop_front();
                }
            }
            // The history is too long, or a record is damaged. The next reader of the damaged
            // record gets the error.
            Ok(None) | Err(_) => {}
        }
        false
    }

    /// Returns the hash that the compaction of this revision computed.
    fn hashed(&self, revision: i64) -> Option<HashResult> {
        let mut kept = self.hashed.iter().copied();
        kept.find(|hashed| hashed.hash_revision == revision)
    }

    /// Returns the compact revision used to hash this revision now.
    fn compact_revision_for_hash(&self, requested: i64) -> i64 {
        let own = self
            .hashing
            .as_ref()
            .filter(|own| own.revision == requested);
        own.map_or(self.compacted, |own| own.compacted)
    }
}

impl HashKv {
    fn new(store: &Store, requested: i64, revision: i64) -> Result<Self, ReadError> {
        // Like etcd, accepts a negative revision. No record is that old, so the history is empty.
        let with_compaction = store.compact_revision_for_hash(requested);
        if revision > 0 && revision < with_compaction && store.hashed(requested).is_none() {
            return Err(ReadError::Compacted);
        }
        Ok(Self::with_compaction(
            store,
            with_compaction,
            requested,
            revision,
        ))
    }

    fn with_compaction(store: &Store, compacted: i64, requested: i64, revision: i64) -> Self {
        let seed = crc32c::crc32c(Bucket::Key.name().as_bytes());
        let raised = Some(store.raised).filter(|raised| (1..=revision).contains(raised));
        Self {
            requested,
            known: store.hashed(requested),
            revision,
            compacted,
            next: Revision::default(),
            strict: seed,
            lenient: seed,
            // etcd treats a raised revision as the state of a key that is never deleted.
            has_live_key: raised.is_some(),
            raised,
            records: 0,
            bytes: 0,
            removed: store.removed,
        }
    }

    /// Returns the result if a compaction has computed it, before the start or since.
    fn result_of_compaction(&self, store: &Store) -> Option<HashResult> {
        self.known.or_else(|| store.hashed(self.requested))
    }

    /// Hashes at most `records_max` further records. Returns the result when none are left.
    pub fn step<B: Backend>(
        &mut self,
        store: &Store,
        view: &View<B>,
        records_max: usize,
    ) -> Result<Option<HashResult>, ReadError> {
        assert!(!store.is_writing(), "a hash within a write transaction");
        if let Some(hashed) = self.result_of_compaction(store) {
            return Ok(Some(hashed));
        }
        if store.compact_revision_for_hash(self.requested) != self.compacted {
            *self = Self::new(store, self.requested, self.revision)?;
        }
        self.advance(
            store,
            view,
            (records_max, crate::bound!("hash slice_bytes", SLICE_BYTES)),
        )
    }

    /// Hashes at most `records_max` further records and about `bytes_max` bytes. Returns the result
    /// when no records are left.
    fn advance<B: Backend>(
        &mut self,
        store: &Store,
        view: &View<B>,
        (records_max, bytes_max): (usize, usize),
    ) -> Result<Option<HashResult>, ReadError> {
        assert!(records_max > 0, "the slice limit must be positive");
        if self.revision < 0 {
            return Ok(Some(self.result()));
        }
        let bytes_max = self.bytes.saturating_add(bytes_max);
        let mut left = records_max;
        let mut failed = None;
        let from = RecordKey::put(self.next).encode();
        let end = Revision::floor(self.revision.saturating_add(1));
        let range = (from.as_slice(), Some(end.as_slice()));
        let mut more = false;
        view.range(Bucket::Key, range.0, range.1, &mut |key, value| {
            if left == 0 || self.bytes >= bytes_max {
                more = true;
                return ControlFlow::Break(());
            }
            left -= 1;
            self.records += 1;
            self.bytes += key.len() + value.len();
            match self.add(store, key, value) {
                Ok(()) => ControlFlow::Continue(()),
                Err(error) => {
                    failed = Some(error);
                    ControlFlow::Break(())
                }
            }
        })?;
        if let Some(error) = failed {
            return Err(error.into());
        }
        // Only a compaction and offline tools hash this way, and no records are removed meanwhile.
        if !more && store.removed == self.removed && self.revision >= store.finished {
            let end = self.revision + 1;
            let stored = store.counts.below(end).saturating_sub(store.removed);
            check_count(1..end, stored, self.records)?;
        }
        Ok((!more).then(|| self.result()))
    }

    fn add(&mut self, store: &Store, key: &[u8], value: &[u8]) -> Result<(), DiskError> {
        let record = RecordKey::decode(key)?;
        let at = record.revision;
        assert!(at >= self.next, "records are hashed in order");
        self.next = after(at);
        self.feed_raised(at.main);
        let old = at.main <= self.compacted;
        if record.tombstone && old {
            return Ok(());
        }
        if !old && (record.tombstone || self.has_live_key) {
            self.feed(key, value, true);
            return Ok(());
        }
        let owner = record::header(value)?.key;
        let is_live = store
            .index
            .at(owner, self.revision)
            .is_some_and(|meta| meta.revision() == at);
        self.has_live_key |= is_live;
        if old && !is_live && !mutant!("hash-counts-what-compaction-removes") {
            if !self.has_live_key && store.index.keeps(owner, at, self.compacted) {
                self.feed(key, value, false);
            }
            return Ok(());
        }
        self.feed(key, value, true);
        Ok(())
    }

    /// Hashes the raised revision if it comes before the record at `next`.
    fn feed_raised(&mut self, next: i64) {
        if let Some(raised) = self.raised.take_if(|raised| *raised < next) {
            let key = RecordKey::put(Revision::new(raised, 0)).encode();
            self.feed(key.as_slice(), b"", true);
        }
    }

    fn feed(&mut self, key: &[u8], value: &[u8], strict: bool) {
        let value = writer::strip_writer(value);
        if strict {
            self.strict = add(self.strict, key, value);
        }
        if !self.has_live_key {
            self.lenient = add(self.lenient, key, value);
        }
    }

    fn result(&mut self) -> HashResult {
        self.feed_raised(i64::MAX);
        HashResult {
            hash: if self.has_live_key {
                self.strict
            } else {
                self.lenient
            },
            compact_revision: self.compacted,
            hash_revision: self.revision,
        }
    }
}

fn add(sum: u32, key: &[u8], value: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(sum, key), value)
}
