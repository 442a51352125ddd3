//! State of the multi-version store, and its reconstruction after a restart.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::ControlFlow,
};

use bytes::Bytes;

use super::{
    compact::{CompactionPass, FINISHED_KEY, RAISED_KEY, SCHEDULED_KEY},
    counts::RecordCounts,
    files::compaction_of,
    hash::{HashKv, HashResult},
    index::Index,
    key_index::{KeyMeta, RestoredPut},
    record::{self, RecordBuffer},
    replaced::ReplacedEntries,
    revision::{RecordKey, Revision, corrupt},
    value_size::ValueSize,
};
use crate::{
    backend::{Backend, Bucket, View},
    kernel::DiskError,
    mutant,
};

/// Compact revision before the first compaction.
pub(super) const NEVER_COMPACTED: i64 = -1;

/// Multi-version store. Its whole state is derived from the backend. See the invariants of the
/// module.
#[derive(Debug)]
pub struct Store {
    pub(super) index: Index,
    pub(super) replaced: ReplacedEntries,
    pub(super) counts: RecordCounts,
    /// Main revision of the last transaction that changed something.
    pub(super) revision: i64,
    /// Invariant: finished <= compacted <= revision.
    pub(super) compacted: i64,
    /// Revision of the last finished compaction.
    pub(super) finished: i64,
    /// Revision to which the cluster was raised by a restore, or -1.
    pub(super) raised: i64,
    /// Running compaction. Present exactly while `finished < compacted`.
    pub(super) pass: Option<CompactionPass>,
    /// `HashKV` value that the running compaction computes before it removes records.
    pub(super) hashing: Option<HashKv>,
    /// `HashKV` values computed by the last compactions, oldest first.
    pub(super) hashed: VecDeque<HashResult>,
    /// Number of changes of the transaction that is not finished.
    pub(super) open_changes: u32,
    /// Number of records that compactions removed since the store was loaded.
    pub(super) removed: u64,
    pub(super) buffer: RecordBuffer,
    /// Encoded writer that precedes each new record. Empty if writers are not recorded.
    pub(super) writer: Bytes,
    /// Whether any revision has a recorded writer.
    pub(super) has_writers: bool,
}

impl Store {
    /// Loads the store from a view. An interrupted compaction starts again from its beginning.
    pub fn load<B: Backend>(view: &View<B>) -> Result<Self, DiskError> {
        Ok(Self::load_with_leases(view)?.0)
    }

    /// Loads the store and returns it with the lease of every existing key that has one. The lessor
    /// needs these.
    pub fn load_with_leases<B: Backend>(
        view: &View<B>,
    ) -> Result<(Self, BTreeMap<Bytes, i64>), DiskError> {
        let scheduled = read_revision(view, SCHEDULED_KEY)?;
        let finished = read_revision(view, FINISHED_KEY)?;
        let mut loader = IndexLoader::default();
        loader.counts.forget_before(finished);
        let mut failed = None;
        view.range(
            Bucket::Key,
            b"",
            None,
            &mut |key, value| match loader.add(key, value) {
                Ok(()) => ControlFlow::Continue(()),
                Err(error) => {
                    failed = Some(error);
                    ControlFlow::Break(())
                }
            },
        )?;
        if let Some(error) = failed {
            return Err(error);
        }
        // The revision must not decrease, even if a compaction removed the newest records before a
        // crash (etcd bug 17780).
        let compacted = scheduled.max(finished);
        let mut store = Self {
            index: loader.index,
            replaced: ReplacedEntries::default(),
            counts: loader.counts,
            revision: loader.last.max(compacted).max(1),
            compacted,
            finished: match finished < compacted && !mutant!("interrupted-compaction-never-ends") {
                true => finished,
                false => compacted,
            },
            raised: read_revision(view, RAISED_KEY)?,
            pass: None,
            hashing: None,
            hashed: VecDeque::new(),
            open_changes: 0,
            removed: 0,
            buffer: RecordBuffer::default(),
            writer: Bytes::new(),
            has_writers: view.get(Bucket::Meta, Bucket::WRITERS_KEY)?.is_some(),
        };
        store.start_pass();
        store.check();
        Ok((store, loader.leases))
    }

    /// Frees the index of a store that is being replaced, so that only one index is in memory.
    pub(crate) fn drop_index(&mut self) {
        self.index = Index::default();
    }

    /// Returns the current revision. An empty store has revision 1.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the compact revision, or -1 before the first compaction, as in etcd.
    pub fn compact_revision(&self) -> i64 {
        self.compacted
    }

    /// Returns the current metadata of a key, or `None` if it does not exist.
    pub fn meta(&self, key: &[u8]) -> Option<KeyMeta> {
        self.index.latest(key)
    }

    /// Returns the number of records that compactions removed since the store was loaded.
    pub fn records_removed(&self) -> u64 {
        self.removed
    }

    /// Returns true if a transaction has made changes and is not finished.
    pub(crate) fn is_writing(&self) -> bool {
        self.open_changes > 0
    }

    /// Asserts the invariants of the index, and that a start would load the same one. Reads every
    /// record.
    pub(crate) fn check_loaded<B: Backend>(&self, view: &View<B>) -> Result<(), DiskError> {
        self.check();
        self.index.check();
        // A compaction removes records from the index before it removes them from the backend.
        if self.pass.is_none() {
            let loaded = Self::load(view)?;
            assert_eq!(loaded.index.dump(), self.index.dump());
            assert_eq!(
                (loaded.revision, loaded.finished, loaded.raised),
                (self.revision, self.finished, self.raised)
            );
        }
        Ok(())
    }

    /// Asserts the invariants that hold between calls.
    pub fn check(&self) {
        assert!(self.revision >= 1, "the revision starts at one");
        assert!(
            self.compacted <= self.revision,
            "the compact revision exceeds the current revision"
        );
        assert!(
            self.finished <= self.compacted,
            "a compaction is recorded before it is carried out"
        );
        assert_eq!(
            self.pass.is_some(),
            self.finished < self.compacted,
            "a recorded compaction runs until it is finished"
        );
        assert!(!self.is_writing(), "a write transaction was not finished");
    }
}

/// Reads a revision that is stored in bucket `Meta` in the form of a record key.
pub(super) fn read_revision<B: Backend>(view: &View<B>, key: &[u8]) -> Result<i64, DiskError> {
    match view.get(Bucket::Meta, key)? {
        Some(bytes) => compaction_of(&bytes),
        None => Ok(NEVER_COMPACTED),
    }
}

#[derive(Default)]
struct IndexLoader {
    index: Index,
    counts: RecordCounts,
    last: i64,
    leases: BTreeMap<Bytes, i64>,
}

impl IndexLoader {
    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), DiskError> {
        let RecordKey {
            revision,
            tombstone,
        } = RecordKey::decode(key)?;
        let header = record::header(value)?;
        let sound = if tombstone {
            !header.key.is_empty()
        } else {
            !header.key.is_empty()
                && header.modified == revision.main
                && (1..=revision.main).contains(&header.created)
                && header.version >= 1
        };
        if !sound {
            return Err(corrupt(format!(
                "record of {revision:?} does not fit its revision"
            )));
        }
        let put = (!tombstone).then_some(RestoredPut {
            created: header.created,
            version: header.version,
            has_lease: header.lease != 0,
            size: ValueSize::new(header.value.len()),
        });
        if !self.index.restore(header.key, revision, put) {
            return Err(corrupt(format!(
                "record of {revision:?} contradicts earlier records of \"{}\"",
                header.key.escape_ascii()
            )));
        }
        self.last = revision.main;
        self.counts.add(revision.main);
        self.counts.add_bytes(value.len());
        self.record_lease(header.key, header.lease);
        Ok(())
    }

    fn record_lease(&mut self, key: &[u8], lease: i64) {
        if lease == 0 {
            self.leases.remove(key);
        } else {
            self.leases.insert(Bytes::copy_from_slice(key), lease);
        }
    }
}

/// Returns the next possible revision.
pub(super) fn after(revision: Revision) -> Revision {
    match revision.sub.checked_add(1) {
        Some(sub) => Revision::new(revision.main, sub),
        None => Revision::new(revision.main + 1, 0),
    }
}
