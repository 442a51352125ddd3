//! Keeps the log for members that catch up by a snapshot.
//!
//! Such a member needs all entries after its snapshot. If the leader compacted them during the
//! transfer, the member would need one snapshot after the other for as long as clients write.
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
    /// Members that were sent a snapshot and have not caught up since. Each has its matched index
    /// at the last requested compaction, if it had accepted the snapshot by then.
    receivers: BTreeMap<MemberId, Option<LogIndex>>,
    /// Last index of the postponed compactions.
    postponed: LogIndex,
    /// Size in memory of the entries that they would have removed.
    bytes: u64,
    /// Used bytes of the store. Set before each call of `postpones`.
    pub store_bytes: u64,
}

impl LogRetention {
    /// Records that a snapshot is sent to a member.
    pub fn on_snapshot(&mut self, peer: MemberId) {
        self.receivers.insert(peer, None);
    }

    /// Returns true if the log must not be compacted up to `index` yet.
    pub fn postpones(&mut self, raft: &Raft, index: LogIndex) -> bool {
        let mut is_needed = false;
        self.receivers.retain(|receiver, previous| {
            let Some((_, view)) = raft.progress().find(|(id, _)| id == receiver) else {
                return false;
            };
            let is_reachable = view.state != ProgressState::Probe || view.recent_active;
            // A member is silent while it loads the snapshot, for minutes if that is large. It
            // acknowledges the snapshot and some entries first, so only later progress ends this.
            let has_snapshot = view.matched >= raft.first().index;
            let has_loaded = previous.is_some_and(|matched| matched < view.matched);
            *previous = has_snapshot.then_some(view.matched);
            let is_behind = view.matched < index;
            let is_kept = (is_reachable || has_snapshot) && (is_behind || !has_loaded);
            is_needed |= is_kept && is_behind;
            is_kept
        });
        if !is_needed {
            (self.postponed, self.bytes) = Default::default();
            return false;
        }
        let counted = self.postponed.max(raft.first().index);
        if counted < index {
            let entries = raft.entries(counted.next(), index, usize::MAX);
            let size = |entry: &Entry| (size_of::<Entry>() + entry.data.len()) as u64;
            self.bytes += entries.iter().map(size).sum::<u64>();
            self.postponed = index;
        }
        let units = (self.store_bytes / STORE_UNIT_BYTES).max(1);
        if self.bytes > units * bound!(limits::LOG_BYTES_MAX) {
            *self = Self::default();
            return false;
        }
        true
    }
}
