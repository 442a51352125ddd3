//! Keeps the log for members that catch up by a snapshot.
//!
//! Such a member needs all entries after its snapshot. If the leader compacted them during the
//! transfer, the member would need one snapshot after the other for as long as clients write.
//! Entries that it has received are compacted, so they do not count towards the limit. Those that
//! its snapshot contains are compacted once the limit is reached. If that is not enough, the member
//! that lags most loses its entries.
//!
//! Invariant: beyond a requested compaction, at most `LOG_BYTES_MAX` bytes of entries are kept for
//! each `STORE_UNIT_BYTES` of the store. A smaller store counts as one unit. The operator can
//! raise this limit.

use std::collections::BTreeMap;

use crate::{
    bound,
    kernel::{Context, LogIndex, MemberId},
    node::{advisories, mail::Mail},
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
    /// `--snapshot-transfer-log-bytes`. Replaces the limit if it is higher.
    pub configured_bytes: u64,
}

impl LogRetention {
    /// Records that a member is sent a snapshot with at least the entries up to `applied`.
    pub fn on_snapshot(&mut self, peer: MemberId, applied: LogIndex) {
        self.receivers.insert(peer, (applied, None));
    }

    /// Returns the index up to which the caller must compact the log, instead of `index`.
    pub fn compact_index(
        &mut self,
        raft: &Raft,
        index: LogIndex,
        cx: &mut Context<'_, Mail>,
    ) -> LogIndex {
        let positions = self.update_receivers(raft, index);
        let mut last = raft.first().index;
        let limit = self.limit_bytes();
        if !positions.is_empty() {
            self.bytes += entries_bytes(raft, self.postponed.max(last), index);
            self.postponed = self.postponed.max(index);
        }
        for (at, furthest) in positions.iter().enumerate() {
            let received = positions[at..].iter().map(|position| position.received);
            for candidate in [received.fold(index, Ord::min), furthest.covered] {
                if candidate > last {
                    self.bytes -= entries_bytes(raft, last, candidate);
                    last = candidate;
                }
                if self.bytes <= limit || last == index {
                    return last;
                }
            }
            self.receivers.remove(&furthest.member);
            warn_of_lag(furthest.member, limit, cx);
        }
        (self.postponed, self.bytes) = Default::default();
        index
    }

    /// Removes the receivers that have caught up or are gone. Returns the positions of those that
    /// lack entries up to `index`, beginning with the one that needs the most.
    fn update_receivers(&mut self, raft: &Raft, index: LogIndex) -> Vec<ReceiverPosition> {
        let first = raft.first().index;
        let mut positions = Vec::new();
        self.receivers.retain(|&member, (snapshot, previous)| {
            let Some((_, view)) = raft.progress().find(|(id, _)| *id == member) else {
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
            if is_kept && is_behind {
                let received = view.matched.max(first);
                positions.push(ReceiverPosition {
                    member,
                    received,
                    covered: received.max(*snapshot).min(index),
                });
            }
            is_kept
        });
        positions.sort_by_key(|position| position.covered);
        positions
    }

    fn limit_bytes(&self) -> u64 {
        let units = (self.store_bytes / STORE_UNIT_BYTES).max(1);
        (units * bound!(limits::LOG_BYTES_MAX)).max(self.configured_bytes)
    }
}

/// Position of a member that catches up by a snapshot.
struct ReceiverPosition {
    member: MemberId,
    /// Last entry that the member has received, or that the log no longer has.
    received: LogIndex,
    /// Last entry that the member does not need if its transfer succeeds. At least `received`.
    covered: LogIndex,
}

fn warn_of_lag(member: MemberId, limit: u64, cx: &mut Context<'_, Mail>) {
    let message = "the receiver of a snapshot lags by more than the log that is kept for it, so it \
                   may need another one; if this repeats, raise --snapshot-transfer-log-bytes on \
                   all members or lower the write rate";
    let fields = vec![
        ("remote-peer-id", format!("{:x}", member.get())),
        ("limit-bytes", limit.to_string()),
    ];
    advisories::warn(cx, message.to_owned(), fields);
}

/// Returns the size in memory of the entries after `after` and up to `last`.
fn entries_bytes(raft: &Raft, after: LogIndex, last: LogIndex) -> u64 {
    let entries = raft.entries(after.next(), last, usize::MAX);
    let size = |entry: &Entry| (size_of::<Entry>() + entry.data.len()) as u64;
    entries.iter().map(size).sum()
}
