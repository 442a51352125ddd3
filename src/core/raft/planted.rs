//! Planted bugs that need code of their own. Without the feature `planted` they have no effect.

use super::{ConfState, Raft, ReadState, quorum::majority_reached, read_index::ReadIndexQueue};
use crate::{
    kernel::{LogIndex, MemberId, ReadId},
    mutant,
};

/// Returns `intact`. The bug also counts entries that were truncated during the write.
#[inline]
pub(super) fn durable_end(intact: LogIndex, end: LogIndex) -> LogIndex {
    match mutant!("late-write-counts") {
        true => end,
        false => intact,
    }
}

/// Confirms a read at the local commit index, without the leader.
#[inline]
pub(super) fn read_locally(raft: &mut Raft, id: ReadId) {
    let index = raft.log.committed();
    raft.output.read_states.push(ReadState { id, index });
}

/// Returns the value that a majority of voters and learners together has reached.
#[inline]
pub(super) fn reached_with_learners(conf: &ConfState, value: impl FnMut(MemberId) -> u64) -> u64 {
    let all = conf.voters.union(&conf.learners).copied().collect();
    majority_reached(&all, value)
}

/// Returns `matched`. The bug counts every sent entry as acknowledged.
#[inline]
pub(super) fn acknowledged_index(matched: LogIndex, next: LogIndex) -> LogIndex {
    match mutant!("reply-counts-all-sent") {
        true => matched.max(next.prev()),
        false => matched,
    }
}

/// Returns false. The bug adds the waiting reads to a round whose replies may predate them.
#[inline]
pub(super) fn join_running_round(reads: &mut ReadIndexQueue, index: LogIndex) -> bool {
    if mutant!("read-joins-running-round")
        && let Some(round) = reads.rounds.back_mut()
    {
        round.index = index;
        round.reads.append(&mut reads.waiting);
        return true;
    }
    false
}
