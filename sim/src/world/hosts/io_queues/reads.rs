//! Draws the order and the duration of the operations of read workers, and counts the changes of
//! the state that happen while such an operation is in progress.

use fated_core::{
    kernel::{DiskOp, DiskOutcome, Entropy, IoQueue, ReadOp},
    node::Node,
};

use super::{Hosts, IoQueueState, IoResult};
use crate::{counters::Counters, device::store::Store, plan::draw, world::env::Environment};

/// State of a member after its previous turn.
#[derive(Default, Debug)]
pub(super) struct ReadObserver {
    /// Whether a read was in progress.
    was_reading: bool,
    compact_revision: i64,
    records_removed: u64,
    auth_revision: u64,
}

/// Draws the next of `waiting` operations. Most are the oldest one, so that none waits long.
pub(super) fn draw_position(
    waiting: usize,
    entropy: &mut Entropy,
    counters: &mut Counters,
) -> usize {
    if !entropy.one_in(3) {
        return 0;
    }
    counters.hit("reads: completed out of order");
    1 + draw::index(waiting - 1, entropy)
}

/// Draws the typical duration of a read in microseconds. Most find their pages in memory. Some wait
/// for the device, so that commits and installations overtake them.
pub(super) fn draw_micros(cached_us: u64, device_us: u64, entropy: &mut Entropy) -> u64 {
    match entropy.below(64) {
        0 => 4 * device_us,
        1..=7 => device_us,
        _ => cached_us,
    }
}

/// Counts an operation by its kind.
pub(super) fn count_submission(read: &ReadOp, counters: &mut Counters) {
    counters.hit(match read {
        ReadOp::Records(_) => "reads: part of a range",
        ReadOp::Sort(_) => "reads: range sorted",
        ReadOp::HashHistory(_) => "reads: slice of HashKV",
        ReadOp::HashBuckets => "reads: Hash",
    });
    if read.has_uncommitted_records() {
        counters.hit("reads: with uncommitted records");
    }
}

fn is_reading(state: &IoQueueState) -> bool {
    state.work.is_some()
}

impl Hosts {
    /// Counts a completed operation that has replaced the backend during a read.
    pub(super) fn count_reads_beside(
        &self,
        env: &mut Environment,
        at: usize,
        op: &DiskOp,
        outcome: &IoResult,
    ) {
        let reads = self.members[at].io_queues.get(&IoQueue::Read);
        if !reads.is_some_and(is_reading) || !matches!(outcome, Ok(DiskOutcome::Backend(_))) {
            return;
        }
        if matches!(op, DiskOp::StageInstall { .. }) {
            env.counters.hit("reads: beside an installation");
        } else if matches!(op, DiskOp::Defragment { .. }) {
            env.counters.hit("reads: beside a defragmentation");
        } else {
            env.counters.hit("reads: beside a commit");
        }
    }

    /// Counts the changes that a turn has made while a read was in progress.
    pub(in crate::world::hosts) fn observe_reads(
        &mut self,
        env: &mut Environment,
        at: usize,
        node: &Node<Store>,
    ) {
        let Some(state) = self.members[at].io_queues.get_mut(&IoQueue::Read) else {
            return;
        };
        let (store, auth) = (node.machine().store(), node.machine().auth());
        let now = ReadObserver {
            was_reading: is_reading(state),
            compact_revision: store.compact_revision(),
            records_removed: store.records_removed(),
            auth_revision: auth.revision(),
        };
        let before = &state.reads;
        if before.was_reading && now.was_reading {
            if now.compact_revision > before.compact_revision {
                env.counters.hit("reads: beside an accepted compaction");
            }
            if now.records_removed > before.records_removed {
                env.counters.hit("reads: beside the removal of records");
            }
            if now.auth_revision > before.auth_revision {
                env.counters.hit("reads: beside a permission change");
            }
        }
        state.reads = now;
    }
}
