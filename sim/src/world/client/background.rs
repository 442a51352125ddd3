//! Checks background work of members: applied entries reach the store, and the log drops entries
//! that the store contains.
//!
//! Invariant: any fault of a member's disk or process restarts the time limits.

use std::collections::{BTreeMap, BTreeSet};

use fated_core::{
    kernel::{LogIndex, MemberId},
    node::Node,
    raft::ProgressState,
};

use crate::{
    device::store::Store,
    world::{
        env::Environment,
        hosts::{Hosts, member::SimMember},
    },
};

const GUARANTEE: &str = "store and log keep up with what is applied";

/// Number of files that a log may always have.
const FILES_MIN: u64 = 24;
/// Maximum time without progress of store or log, in nanoseconds.
const TIMEOUT: u64 = 10_000_000_000;
/// Minimum interval between checks of a member, in nanoseconds.
const POLL_NANOS: u64 = 200_000_000;
/// Time without a turn after which a member counts as paused, in nanoseconds.
const PAUSED_AFTER_NANOS: u64 = 1_000_000_000;
/// Additional entries that the log may keep until the marker that releases them is written.
const EXTRA_LOG_ENTRIES_MAX: u64 = 300;
/// Number of truncations after which old segments must be gone. A member skips the removal of one
/// truncation while that of the previous one is in progress.
const TRUNCATIONS_MAX: u64 = 2;

/// Pending background work, by member.
#[derive(Default, Debug)]
pub(super) struct PendingBackgroundWork(BTreeMap<usize, BackgroundProgress>);

#[derive(Default, Debug)]
struct BackgroundProgress {
    boot: u64,
    seen_at: u64,
    /// Entry before the log after the previous turn.
    first: LogIndex,
    /// Applied index when the log was last truncated, or could be kept for a lagging member. It may
    /// be from an earlier run of the member.
    truncated_at: LogIndex,
    /// Members that this one has sent a snapshot to.
    receivers: BTreeSet<MemberId>,
    /// Last log index in the store. `stored_at` is the time since which it has been unchanged while
    /// later entries are applied.
    stored: LogIndex,
    stored_at: u64,
    /// Time since which the log has been longer than permitted.
    long_since: Option<u64>,
    /// Size of the entries that were stored since `truncated_at`, at most the limit for each poll.
    added_bytes: u64,
    /// Number of truncations of the log.
    truncations: u64,
    /// Time since which the disk has held old segments, and `truncations` at that time.
    old_segments_since: Option<(u64, u64)>,
}

impl PendingBackgroundWork {
    /// Checks the background work of a member after its turn.
    pub(super) fn check_progress(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        at: usize,
        node: &Node<Store>,
    ) {
        let (now, boot) = (env.now(), hosts[at].boot);
        let background = self.0.entry(at).or_default();
        let (applied, first) = (node.machine().applied_index(), node.raft().first().index);
        let is_truncated = std::mem::replace(&mut background.first, first) < first;
        let is_truncated = is_truncated && background.boot == boot;
        background.truncations += u64::from(is_truncated);
        if has_lagging_peer(env, node, &mut background.receivers) || is_truncated {
            (background.truncated_at, background.added_bytes) = (applied, 0);
        }
        if background.boot == boot && now < background.seen_at + POLL_NANOS {
            return;
        }
        let healthy = is_unimpaired(&hosts[at], now);
        let Ok(stored) = node.machine().view().consistent_durable() else {
            return;
        };
        let stored = stored.index;
        let cluster = &env.plan.cluster;
        let limit = cluster.snapshot_count + cluster.catchup_entries + EXTRA_LOG_ENTRIES_MAX;
        let is_long = stored > first && first.distance_to(stored) > limit;
        // A start reads all remaining segments. They are released with the next snapshot record.
        let is_long = is_long && stored > background.truncated_at.forward(cluster.snapshot_count);
        let is_long = background.is_too_large(node, stored, boot) || is_long;
        let was_paused = now > background.seen_at + PAUSED_AFTER_NANOS;
        let is_disturbed = background.boot != boot || was_paused || !healthy;
        (background.boot, background.seen_at) = (boot, now);
        if is_disturbed || stored >= applied || stored != background.stored {
            (background.stored, background.stored_at) = (stored, now);
        }
        background.long_since =
            (is_long && !is_disturbed).then(|| background.long_since.unwrap_or(now));
        let current = (now, background.truncations);
        background.old_segments_since = (!is_disturbed && holds_old_segments(env, hosts, at, node))
            .then(|| background.old_segments_since.unwrap_or(current));
        let message = if now > background.stored_at + TIMEOUT {
            let since = background.stored_at;
            format!("m{at} has applied {applied}, and its store is at {stored} since {since}")
        } else if let Some(since) = background.long_since
            && now > since + TIMEOUT
        {
            format!("m{at} keeps all from {first} on, stored up to {stored}, since {since}")
        } else if let Some((since, truncations)) = background.old_segments_since
            && now > since + TIMEOUT
            && background.truncations >= truncations + TRUNCATIONS_MAX
        {
            format!("m{at} keeps segments with entries before {first} since {since}")
        } else {
            return;
        };
        env.fail_guarantee(GUARANTEE, message);
    }
}

impl BackgroundProgress {
    /// Counts the newly stored entries. Returns true if their size requires a truncation. A log
    /// keeps its limit for slow members, and up to twice that for each of two snapshot records.
    fn is_too_large(&mut self, node: &Node<Store>, stored: LogIndex, boot: u64) -> bool {
        let limit = fated_core::bound!("LOG_BYTES_MAX", u64::MAX);
        let after = self.stored.max(self.truncated_at).max(self.first);
        if self.boot != boot {
            self.added_bytes = 0;
        } else if after < stored && stored <= node.raft().last().index {
            let entries = node.raft().entries(after.next(), stored, usize::MAX);
            self.added_bytes += limit.min(entries.iter().map(|it| it.data.len() as u64).sum());
        }
        self.added_bytes / 5 > limit
    }
}

/// Returns true if the node leads a member for which it may have to keep its log: one that is
/// reachable, or has received a snapshot and can continue from the log.
fn has_lagging_peer(
    env: &Environment,
    node: &Node<Store>,
    receivers: &mut BTreeSet<MemberId>,
) -> bool {
    let kept = env.plan.cluster.catchup_entries + EXTRA_LOG_ENTRIES_MAX / 10;
    let sending =
        (node.raft().progress()).filter(|(_, view)| view.state == ProgressState::Snapshot);
    receivers.extend(sending.map(|(id, _)| id));
    node.raft().progress().any(|(id, view)| {
        let is_reachable = view.state != ProgressState::Probe || view.recent_active;
        let has_snapshot = receivers.contains(&id) && view.matched >= node.raft().first().index;
        (is_reachable || has_snapshot)
            && view.matched.forward(kept) < node.machine().applied_index()
    })
}

/// Returns true if a log has several times the size that its entries need. The estimate allows
/// for sector padding and for writes without entries.
fn holds_old_segments(env: &Environment, hosts: &Hosts, at: usize, node: &Node<Store>) -> bool {
    let segment = env.plan.cluster.segment_bytes;
    let files = hosts[at].disk.names().len() as u64;
    if files <= FILES_MIN {
        return false;
    }
    let raft = node.raft();
    let (first, last) = (raft.first().index, raft.last().index);
    let entries = match first < last {
        true => raft.entries(first.next(), last, usize::MAX),
        false => Vec::new(),
    };
    let bytes = entries.iter().map(|entry| entry.data.len() as u64 + 2_000);
    files > FILES_MIN + 4 * bytes.sum::<u64>().div_ceil(segment)
}

fn is_unimpaired(member: &SimMember, now: u64) -> bool {
    member.disk_slowdown == 1
        && member.paused == 0
        && !member.terminating
        && member.is_disk_ready_by(now + PAUSED_AFTER_NANOS)
}
