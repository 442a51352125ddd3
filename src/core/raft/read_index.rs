//! Read index for linearizable reads (Raft thesis, 6.4).
//!
//! A member may serve a read once it has applied the leader's commit index as of the start of the
//! read, provided that the leader was still the leader after the read began. A heartbeat round
//! confirms the latter: the leader increments the round number and sends it with heartbeats, and a
//! quorum replies with this number or a higher one. Round numbers are never reused, so a delayed or
//! duplicated reply cannot confirm a newer read.
//!
//! Invariant: pending rounds have increasing numbers, none above `round`.

use std::collections::VecDeque;

use crate::kernel::{LogIndex, MemberId, ReadId};

/// Maximum number of pending rounds. Further reads wait and share the next one.
pub const ROUNDS_MAX: usize = 4;
/// Maximum number of pending reads. Further ones are dropped without a reply.
pub const READS_MAX: usize = 1 << 18;

/// Read index request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadIndexRequest {
    /// Member that will serve the read.
    pub from: MemberId,
    /// Boot number of that member.
    pub boot: u64,
    /// Id that the member gave to the read.
    pub id: ReadId,
}

/// Unconfirmed reads of a leader.
#[derive(Clone, Debug, Default)]
pub struct ReadIndexQueue {
    /// Number of the latest round. Kept when the role changes, so that no number is reused.
    round: u64,
    pub(super) waiting: Vec<ReadIndexRequest>,
    pub(super) rounds: VecDeque<ReadRound>,
    count: usize,
}

/// Reads confirmed by the same heartbeat round.
#[derive(Clone, Debug)]
pub struct ReadRound {
    /// Number of the round.
    pub number: u64,
    /// Commit index when the round began.
    pub index: LogIndex,
    /// Reads to confirm.
    pub reads: Vec<ReadIndexRequest>,
}

impl ReadIndexQueue {
    /// Returns the number of the latest round.
    pub fn round(&self) -> u64 {
        self.round
    }

    /// Returns true if reads are waiting and a new round may begin.
    pub fn is_ready(&self) -> bool {
        !self.waiting.is_empty() && self.rounds.len() < ROUNDS_MAX
    }

    /// Adds a read to the next round, or drops it if `READS_MAX` reads are pending.
    pub fn add(&mut self, read: ReadIndexRequest) {
        if self.count < READS_MAX {
            self.waiting.push(read);
            self.count += 1;
        }
    }

    /// Begins a round with all waiting reads at this commit index. Returns its number.
    pub fn begin(&mut self, index: LogIndex) -> u64 {
        assert!(self.is_ready(), "a round needs reads and space");
        self.round += 1;
        self.rounds.push_back(ReadRound {
            number: self.round,
            index,
            reads: std::mem::take(&mut self.waiting),
        });
        self.round
    }

    /// Removes and returns the oldest round if `confirmed` covers it.
    pub fn take_confirmed(&mut self, confirmed: u64) -> Option<ReadRound> {
        if self.rounds.front()?.number > confirmed {
            return None;
        }
        let round = self.rounds.pop_front()?;
        self.count -= round.reads.len();
        Some(round)
    }

    /// Drops all reads. Their members must send new requests.
    pub fn clear(&mut self) {
        self.waiting.clear();
        self.rounds.clear();
        self.count = 0;
    }

    /// Asserts the invariants.
    pub fn check(&self) {
        let numbers: Vec<u64> = self.rounds.iter().map(|round| round.number).collect();
        assert!(numbers.is_sorted() && numbers.last().is_none_or(|&last| last <= self.round));
        let inside: usize = self.rounds.iter().map(|round| round.reads.len()).sum();
        assert!(inside + self.waiting.len() == self.count, "a read was lost");
        assert!(self.rounds.len() <= ROUNDS_MAX && self.count <= READS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_never_repeat_and_share_waiting_reads() {
        let read = |id| ReadIndexRequest {
            from: MemberId::new(1),
            boot: 0,
            id: ReadId::new(id),
        };
        let mut reads = ReadIndexQueue::default();
        reads.add(read(1));
        reads.add(read(2));
        let first = reads.begin(LogIndex::new(5));
        reads.add(read(3));
        let second = reads.begin(LogIndex::new(6));
        assert!(second > first);
        assert!(reads.take_confirmed(first - 1).is_none());
        assert_eq!(
            reads.take_confirmed(second).expect("covered").reads.len(),
            2
        );
        reads.check();
        reads.clear();
        reads.check();
        assert!(reads.take_confirmed(u64::MAX).is_none());
        reads.add(read(4));
        assert!(
            reads.begin(LogIndex::new(7)) > second,
            "also after a change of role"
        );
    }
}
