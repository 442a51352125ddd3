//! Runs a compaction in slices.
//!
//! Removals are scattered over the backend's pages, and each changed page needs a free page until
//! the change is durable. The removals of one batch are therefore limited to a share of the used
//! pages. Otherwise the file would grow with every compaction.
//!
//! Removals are added to the batches that writes need anyway. If that is too slow, batches are
//! committed early for removals. These early commits use only a share of the disk's time, so that a
//! compaction does not slow down clients. If another compaction is waiting, this limit does not
//! apply.

use std::time::Duration;

use super::Applier;
use crate::{
    backend::Backend,
    kernel::{
        Context, Effect, Fault, Instant,
        effect::{Caller, LogLevel, LogLine},
    },
    mvcc::{QUARTERS_PER_PAGE, SliceLimits},
    node::mail::Mail,
};

/// Page size of the backend in bytes. One removal changes at most one page.
const PAGE_BYTES: u64 = 4096;
/// Divisor for the share of used pages that the removals of one batch may change.
const REMOVAL_SHARE: u64 = 96;
/// Number of pages that removals may always change, even in a small store.
const PAGES_MIN: usize = 42;
/// The same while a client waits for the compaction. Suffices for etcd's batch of 1,000 records.
const PHYSICAL_PAGES_MIN: usize = 250;
/// Pause between a commit and an early one for removals, as a multiple of the first one's duration.
const PAUSE_FACTOR: u32 = 5;

/// Returns the limit for the removals of one batch, in quarters of a page. `used_bytes` is the
/// number of bytes in use in the store.
pub fn quarters_max(used_bytes: u64) -> usize {
    let pages = usize::try_from(used_bytes / PAGE_BYTES / REMOVAL_SHARE);
    let pages = pages.map_or(usize::MAX, |count| count.max(PAGES_MIN));
    pages.saturating_mul(QUARTERS_PER_PAGE)
}

/// Removals in the open batch.
#[derive(Debug, Default)]
pub(super) struct BatchRemovals {
    /// Amount of data that they change, in quarters of a page.
    pub(super) quarters: usize,
    /// Earliest time at which the open batch may be committed early for more removals.
    pub(super) commit_at: Instant,
    /// Revision of the latest physical compaction.
    pub(super) physical: Option<i64>,
}

impl BatchRemovals {
    /// Sets the pause before the next early commit.
    pub(super) fn on_committed(&mut self, duration: Duration, now: Instant) {
        self.commit_at = now.after(duration.saturating_mul(PAUSE_FACTOR));
    }
}

impl<B: Backend> Applier<B> {
    /// Returns true if a compaction has removals that are not committed to the backend.
    pub(crate) fn is_compacting(&self) -> bool {
        self.machine.store().compaction_running()
            || self.compaction_done.is_some()
            || self.commits.iter().any(|it| it.compaction_done.is_some())
    }

    /// Returns the limit for the removals of the open batch, in quarters of a page.
    pub(in crate::node) fn batch_quarters_max(&self) -> usize {
        let usual = quarters_max(self.size.used_bytes);
        match self.removals.physical > Some(self.machine.store().compaction_finished()) {
            true => usual.max(PHYSICAL_PAGES_MIN * QUARTERS_PER_PAGE),
            false => usual,
        }
    }

    /// Returns the time of the next slice. Returns `None` if the slice has to wait for a commit,
    /// for an installation, or for a range or hash that still reads the revisions to be removed.
    pub(super) fn slice_at(&self) -> Option<Instant> {
        let at = self.compaction_at?;
        let store = self.machine.store();
        // A range that begins during the pass never delays it, so overlapping ones cannot stop it.
        let target = store.compaction_target();
        let is_read = target.is_some_and(|target| self.ranges.reads_below(target));
        if is_read || self.hashes.delays_compaction(store) || self.install.is_some() {
            return None;
        }
        if self.removals.quarters < self.batch_quarters_max() {
            return Some(at);
        }
        let may_commit = self.commits.is_empty();
        let commit_at = match store.compaction_waits() {
            true => at,
            false => at.max(self.removals.commit_at),
        };
        may_commit.then_some(commit_at)
    }

    pub(super) fn compaction_slice(&mut self, cx: &mut Context<'_, Mail>) -> Result<(), Fault> {
        if self.slice_at().is_none_or(|at| at > cx.now) {
            return Ok(());
        }
        let quarters_max = self.batch_quarters_max();
        if self.removals.quarters >= quarters_max {
            self.cut(cx);
        }
        let removed = self.machine.store().records_removed();
        let finished = self.machine.store().compaction_finished();
        let slice = self.machine.compact_slice(SliceLimits {
            records: self.settings.compaction_slice,
            quarters: quarters_max - self.removals.quarters,
        });
        self.removals.quarters += slice.quarters;
        let more = slice.more;
        let removed = self.machine.store().records_removed() - removed;
        self.metrics.on_slice(removed, more, cx.now, cx.wall);
        self.compaction_at = more.then(|| cx.now.after(self.settings.compaction_pause));
        let revision = self.machine.store().compaction_finished();
        let interval_end = cx.now.after(self.settings.batch_interval);
        let commit_at = self.commit_at.get_or_insert(interval_end);
        // `more` is also true if a pass has ended and a later compaction has started the next one.
        if revision > finished {
            self.compaction_done = Some(revision);
            // Physical compactions, and writes that need the space, wait for this batch.
            *commit_at = (*commit_at).min(self.removals.commit_at.max(cx.now));
        }
        if !more {
            cx.emit(Effect::Log(LogLine {
                level: LogLevel::Info,
                caller: Caller::here(),
                message: "finished scheduled compaction".to_owned(),
                fields: vec![("compact-revision", revision.to_string())],
            }));
        }
        Ok(())
    }
}
