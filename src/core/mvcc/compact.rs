//! Compaction: removal of the history below a revision. Readers of older revisions are rejected
//! immediately. The records are removed in bounded slices, driven by the caller.
//!
//! A pass reads no records from the backend, except to compute the `HashKV` value of its revision
//! (see `hash`): the index contains the revisions of every key. The pass walks the index in key
//! order, where neighbouring keys have unrelated revisions, and collects the records to remove.
//! Then it removes them in revision order, which is the order of the backend's pages. So a slice
//! changes a few adjacent pages instead of one page for each record. Within a key, the oldest
//! record is removed first. A crash at any point thus leaves a history that lacks only its
//! beginning, which `Store::load` accepts.
//!
//! The number of collected records is limited. A walk that collected every removable record would
//! reach the limit after a part of the keys and remove some records from every page. The next walk
//! would change the same pages again. So each walk begins with a sample and estimates the number of
//! removable records. It then covers only revisions up to a limit below which about as many records
//! lie as may be collected. This way whole pages are removed, and few pages are changed by more
//! than one walk.
//!
//! Collected records are no longer in the index but still in the backend. They are never read
//! there: they are older than the readable revisions, and `HashKV` uses the index to decide which
//! records count.
//!
//! Two keys in bucket `Meta` preserve the state over a restart: `scheduledCompactRev`, written when
//! a compaction is accepted, and `finishedCompactRev`, written after the last removal. An
//! interrupted pass starts again from the beginning and finds fewer records.
//!
//! A compaction accepted during a pass waits for its end, so that frequent compactions cannot
//! prevent a pass from reaching the last keys.

use std::collections::BTreeSet;

use super::{
    files::compaction_record,
    index::Index,
    key::Key,
    key_index::CompactionWalk,
    revision::{RecordKey, Revision},
    store::Store,
};
use crate::{
    backend::{Backend, Bucket, View},
    bound,
    kernel::limits,
};

/// Key of the scheduled compact revision in bucket `Meta`.
pub const SCHEDULED_KEY: &[u8] = b"scheduledCompactRev";
/// Key of the finished compact revision in bucket `Meta`.
pub const FINISHED_KEY: &[u8] = b"finishedCompactRev";
/// Key in bucket `Meta` of the revision to which a restored cluster was raised. etcd uses a record
/// without a key instead, which counts in `HashKV`.
pub const RAISED_KEY: &[u8] = b"raisedRevision";

/// Reason why a compaction was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CompactError {
    /// The revision is not above the compact revision.
    Compacted,
    /// The revision is above the current one.
    FutureRevision,
}

/// Ratio of the records a slice may collect to those it may remove. Collecting is cheaper, because
/// it writes nothing. With the default limit, a slice takes about 2 ms in a large index.
const COLLECT_RATIO: usize = 2;

/// Maximum number of collected records. Small in tests, so that small histories reach it.
const COLLECTED_MAX: usize = match cfg!(test) {
    true => 8,
    false => limits::COMPACTION_GATHERED_MAX,
};

/// Number of records that a walk samples to estimate the total.
const SAMPLE_RECORDS: usize = match cfg!(test) {
    true => 4,
    false => 2048,
};
/// Divisor for the smallest share of the sampled records that a walk covers.
const SHARE_MIN: usize = 64;
/// Number of walks of one pass that may stop before its target. The next walk covers all remaining
/// records, so the pass ends even if the samples were misleading.
const WALKS_MAX: usize = 64;

/// Running compaction, made up of one or more walks over the index.
#[derive(Debug)]
pub(super) struct CompactionPass {
    pub(super) target: i64,
    /// Last revision covered by this walk. Records of later revisions that the sample has collected
    /// wait for a later walk.
    limit: i64,
    walks: usize,
    /// First key that is not fully processed.
    cursor: Option<Key>,
    /// Collected records that are not removed yet.
    due: BTreeSet<RecordKey>,
    /// Number of collected records beyond the limit.
    deferred: usize,
    phase: CompactionPhase,
}

/// Phase of a pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CompactionPhase {
    /// Samples records to determine the limit of the walk.
    Sampling,
    /// Collects records until there are enough.
    Collecting,
    /// Removes the collected records. The index has more from the cursor on.
    Removing,
    /// Removes the last collected records of the walk.
    Finishing,
}

/// Limits of one slice.
#[derive(Clone, Copy, Debug)]
pub struct SliceLimits {
    /// Maximum number of removed records.
    pub records: usize,
    /// Maximum change of the backend, in quarters of a page.
    pub quarters: usize,
}

/// Result of one slice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SliceResult {
    /// Whether more slices are needed.
    pub more: bool,
    /// Estimated change of the backend, in quarters of a page.
    pub quarters: usize,
}

/// Cost of a removal without neighbouring removals: one page, in quarters.
pub const QUARTERS_PER_PAGE: usize = 4;

impl Store {
    /// Accepts a compaction. Records it and rejects reads of older revisions from now on. The
    /// compact revision itself stays readable. `compact_slice` removes the records.
    pub fn compact<B: Backend>(
        &mut self,
        view: &mut View<B>,
        revision: i64,
    ) -> Result<(), CompactError> {
        self.check();
        if revision <= self.compacted {
            return Err(CompactError::Compacted);
        }
        if revision > self.revision {
            return Err(CompactError::FutureRevision);
        }
        assert!(revision >= 0, "the compact revision must not be negative");
        if self.pass.is_none() {
            self.hash_before_removal(revision, self.compacted);
        }
        self.compacted = revision;
        put_revision(view, SCHEDULED_KEY, revision);
        self.start_pass();
        Ok(())
    }

    /// Continues the running compaction: hashes, collects or removes some records. Must not be
    /// called within a write transaction.
    pub fn compact_slice<B: Backend>(
        &mut self,
        view: &mut View<B>,
        max: SliceLimits,
    ) -> SliceResult {
        assert!(!self.is_writing(), "a slice within a write transaction");
        let mut sliced = SliceResult {
            more: false,
            quarters: 0,
        };
        let looked_at = max.records.saturating_mul(COLLECT_RATIO);
        if self.continue_hash(view, looked_at) {
            sliced.more = true;
            return sliced;
        }
        let Some(pass) = &mut self.pass else {
            return sliced;
        };
        sliced.more = true;
        pass.scan_index(&mut self.index, looked_at);
        if pass.phase == CompactionPhase::Sampling || pass.phase == CompactionPhase::Collecting {
            return sliced;
        }
        let mut before = None;
        for _ in 0..max.records {
            if sliced.quarters >= max.quarters {
                return sliced;
            }
            let Some(record) = pass.pop() else {
                break;
            };
            sliced.quarters += quarters(before.replace(record), record);
            self.removed += 1;
            view.delete(Bucket::Key, record.encode().to_bytes());
        }
        let target = pass.target;
        if !pass.finish_phase() {
            return sliced;
        }
        assert!(target > self.finished, "a finished compaction ran again");
        put_revision(view, FINISHED_KEY, target);
        self.finished = target;
        self.counts.forget_before(target);
        self.pass = None;
        self.start_pass();
        sliced.more = self.pass.is_some();
        sliced
    }

    /// Returns true if an accepted compaction waits for the end of the running one.
    pub fn compaction_waits(&self) -> bool {
        let running = |pass: &CompactionPass| pass.target < self.compacted;
        self.pass.as_ref().is_some_and(running)
    }

    /// Returns true if a compaction is running.
    pub fn compaction_running(&self) -> bool {
        self.pass.is_some()
    }

    /// Returns the revision of the running compaction. `compact_slice` removes no record that a
    /// read at this or a later revision needs, even if a later compaction waits.
    pub(crate) fn compaction_target(&self) -> Option<i64> {
        self.pass.as_ref().map(|pass| pass.target)
    }

    /// Returns the revision of the last compaction whose removals are all in the view, or -1 before
    /// the first. A `physical` compaction is complete once this value has reached its revision and
    /// the view's batch is committed.
    pub fn compaction_finished(&self) -> i64 {
        self.finished
    }

    /// Returns the records that the running pass has collected and not removed yet.
    #[cfg(test)]
    pub(super) fn collected_records(&self) -> BTreeSet<RecordKey> {
        let pass = self.pass.as_ref();
        pass.map_or_else(BTreeSet::new, |pass| pass.due.clone())
    }

    /// Starts a pass for the latest accepted compaction if one is needed and none is running.
    pub(super) fn start_pass(&mut self) {
        if self.pass.is_none() && self.finished < self.compacted {
            self.pass = Some(CompactionPass {
                target: self.compacted,
                limit: self.compacted,
                walks: 0,
                cursor: None,
                due: BTreeSet::new(),
                deferred: 0,
                phase: CompactionPhase::Sampling,
            });
        }
    }
}

impl CompactionPass {
    /// Samples or collects records, depending on the phase.
    fn scan_index(&mut self, index: &mut Index, records_max: usize) {
        match self.phase {
            CompactionPhase::Sampling => self.sample(
                index,
                records_max.min(bound!("compaction sample", SAMPLE_RECORDS)),
            ),
            CompactionPhase::Collecting => drop(self.collect_records(index, records_max)),
            CompactionPhase::Removing | CompactionPhase::Finishing => {}
        }
    }

    /// Begins a walk and determines its limit from a sample.
    fn sample(&mut self, index: &mut Index, records_max: usize) {
        self.walks += 1;
        self.limit = self.target;
        self.deferred = self.due.len();
        let keys = index.len();
        let found = self.collect_records(index, records_max);
        let target_records = collected_max() / 4 * 3;
        self.deferred = 0;
        let records = found.records.len();
        let all = records.saturating_mul(keys) / found.keys.max(1);
        if self.phase != CompactionPhase::Collecting
            || self.walks > bound!("compaction walks", WALKS_MAX)
            || all <= target_records
        {
            return;
        }
        let mut mains = found.records;
        mains.sort_unstable();
        // The sample is small, so the product does not overflow.
        let share = (records * target_records / all).max(records / SHARE_MIN);
        if let Some(limit) = mains.get(share) {
            self.limit = *limit;
            let beyond = RecordKey::put(Revision::new(limit.saturating_add(1), 0));
            self.deferred = self.due.range(beyond..).count();
        }
    }

    /// Moves at most `records_max` records from the index to the collected ones.
    fn collect_records(&mut self, index: &mut Index, records_max: usize) -> CollectResult {
        let walk = CompactionWalk {
            target: self.target,
            limit: self.limit,
        };
        let Self { cursor, due, .. } = self;
        let mut records = Vec::new();
        let visited = index.compact(cursor, walk, records_max, |record| {
            due.insert(record);
            records.push(record.revision.main);
        });
        self.phase = match visited.more {
            false => CompactionPhase::Finishing,
            true if due.len() - self.deferred >= collected_max() => CompactionPhase::Removing,
            true => CompactionPhase::Collecting,
        };
        CollectResult {
            records,
            keys: visited.keys,
        }
    }

    /// Returns the next record to remove in this walk.
    fn pop(&mut self) -> Option<RecordKey> {
        let first = self.due.first()?;
        if first.revision.main > self.limit {
            return None;
        }
        self.due.pop_first()
    }

    /// Returns true if the pass is complete. Otherwise switches to the next phase if the collected
    /// records of this walk are removed.
    fn finish_phase(&mut self) -> bool {
        let first = self.due.first();
        if first.is_some_and(|record| record.revision.main <= self.limit) {
            return false;
        }
        match self.phase {
            CompactionPhase::Finishing if self.limit == self.target => return true,
            CompactionPhase::Finishing => {
                self.phase = CompactionPhase::Sampling;
            }
            CompactionPhase::Removing => self.phase = CompactionPhase::Collecting,
            CompactionPhase::Sampling | CompactionPhase::Collecting => {}
        }
        false
    }
}

fn collected_max() -> usize {
    bound!("compaction gathered", COLLECTED_MAX)
}

/// Result of one collection step.
struct CollectResult {
    /// Main revisions of the collected records.
    records: Vec<i64>,
    /// Number of keys that were fully processed.
    keys: usize,
}

/// Estimates the change of the backend by a removal, in quarters of a page. `before` is the record
/// removed just before. Most pages hold four records or more, in revision order.
fn quarters(before: Option<RecordKey>, record: RecordKey) -> usize {
    let gap = before.map(|before| record.revision.main - before.revision.main);
    let gap = gap.and_then(|gap| usize::try_from(gap).ok());
    gap.map_or(QUARTERS_PER_PAGE, |gap| gap.clamp(1, QUARTERS_PER_PAGE))
}

fn put_revision<B: Backend>(view: &mut View<B>, key: &'static [u8], revision: i64) {
    view.put(Bucket::Meta, key.into(), compaction_record(revision));
}
