//! Keeps the log for members that catch up by a snapshot.
//!
//! Such a member needs all entries after its snapshot. If the leader compacted them during the
//! transfer, the member would need one snapshot after the other for as long as clients write.
//! Entries that it has received are compacted, so they do not count towards the limit. Those that
//! its snapshot contains are compacted once the limit is reached.
//!
//! Invariant: beyond a requested compaction, at most `LOG_BYTES_MAX` bytes of entries are kept for
//! each `STORE_UNIT_BYTES` of the store. A smaller store counts as one unit.

use std::collections::BTreeMap;

use crate::{
    bound,
    kernel::{LogIndex, MemberId},
    raft::{Entry, ProgressState, Raft},
};

/// Size of the store for which `LOG_BYTES_MAX` are kept. The transfer and the load of a snapshot
/// take time in proportion to the store, so no fixed limit suits all sizes. At 125 MB/s, this ratio
/// covers writes of up to about 2 MB/s.
const STORE_UNIT_BYTES: u64 = 2 << 30;

/// Members for which the leader postpones the compaction of its log.
#[derive(Debug, Default)]
pub(super) struct LogRetention {
    /// Members that were sent a snapshot and have not caught up since. Each has an index that the
    /// snapshot contains, and its matched index at the last requested compaction, if it had
    /// accepted the snapshot by then.
    receivers: BTreeMap<MemberId, (LogIndex, Option<LogIndex>)>,
    /// Last index of the postponed compactions.
    postponed: LogIndex,
    /// Size in memory of the entries up to that index that are still in the log.
    bytes: u64,
    /// Used bytes of the store. Set before each call of `compact_index`.
    pub store_bytes: u64,
}

impl LogRetention {
    /// Records that a member is sent a snapshot with at least the entries up to `applied`.
    pub fn on_snapshot(&mut self, peer: MemberId, applied: LogIndex) {
        self.receivers.insert(peer, (applied, None));
    }

    /// Returns the index up to which the caller must compact the log, instead of `index`.
    pub fn compact_index(&mut self, raft: &Raft, index: LogIndex) -> LogIndex {
        let first = raft.first().index;
        let (mut received, mut covered) = (index, index);
        self.receivers.retain(|receiver, (snapshot, previous)| {
            let Some((_, view)) = raft.progress().find(|(id, _)| id == receiver) else {
                return false;
            };
            let is_reachable = view.state != ProgressState::Probe || view.recent_active;
            // A member is silent while it loads the snapshot, for minutes if that is large. It
            // acknowledges the snapshot and some entries first, so only later progress ends this.
            let has_snapshot = view.matched >= first;
            let has_loaded = previous.is_some_and(|matched| matched < view.matched);
            *previous = has_snapshot.then_some(view.matched);
            let is_behind = view.matched < index;
            let is_kept = (is_reachable || has_snapshot) && (is_behind || !has_loaded);
            if is_kept {
                received = received.min(view.matched.max(first));
                covered = covered.min(view.matched.max(first).max(*snapshot));
            }
            is_kept
        });
        if received == index {
            (self.postponed, self.bytes) = Default::default();
            return index;
        }
        self.bytes += entries_bytes(raft, self.postponed.max(first), index);
        self.postponed = self.postponed.max(index);
        let units = (self.store_bytes / STORE_UNIT_BYTES).max(1);
        for (after, last) in [(first, received), (received, covered)] {
            self.bytes -= entries_bytes(raft, after, last);
            if self.bytes <= units * bound!(limits::LOG_BYTES_MAX) {
                return last;
            }
        }
        *self = Self::default();
        index
    }
}

/// Returns the size in memory of the entries after `after` and up to `last`.
fn entries_bytes(raft: &Raft, after: LogIndex, last: LogIndex) -> u64 {
    let entries = raft.entries(after.next(), last, usize::MAX);
    let size = |entry: &Entry| (size_of::<Entry>() + entry.data.len()) as u64;
    entries.iter().map(size).sum()
}
