//! Replaces a leader whose process has ended, without waiting for the election timeout.
//!
//! The owner reports its evidence with `report_leader_gone`. This member then grants pre-votes at
//! once, and requests them after a delay that grows with its rank among the remaining voters. If
//! two requests cross, the member with the shorter log, or else the higher id, withdraws.
//!
//! Invariants: a failover always begins with a pre-vote, and voters without evidence of their own
//! ignore it. Wrong evidence at a minority therefore changes no term. Safety never depends on the
//! evidence.

use std::cmp::Reverse;

use super::{Raft, Role};
use crate::kernel::{EntryId, MemberId};

/// Slots between the campaigns of two voters.
const SLOTS_PER_RANK: usize = 3;
/// Slots in which a member repeats its requests, for voters whose evidence arrives later.
/// Afterwards it repeats them once per heartbeat interval.
const CAMPAIGN_SLOTS: usize = 20;

/// Schedule of this member's campaign in a failover.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailoverSchedule {
    /// Slots until the schedule ends. The campaign runs in the last `CAMPAIGN_SLOTS` of them.
    slots_left: usize,
}

impl Raft {
    /// Starts a failover if this member follows `leader`, whose process has ended. Returns true in
    /// that case.
    pub fn report_leader_gone(&mut self, leader: MemberId) -> bool {
        if self.role != Role::Follower || self.leader != Some(leader) {
            return false;
        }
        self.leader = None;
        let voters = self.other_voters().into_iter();
        let rank = voters.filter(|id| *id != leader && *id < self.config.id);
        let slots_left = rank.count() * SLOTS_PER_RANK + CAMPAIGN_SLOTS;
        self.failover = Some(FailoverSchedule { slots_left });
        self.tick_failover();
        true
    }

    /// Returns true while the owner has to call `tick_failover`.
    pub fn is_failing_over(&self) -> bool {
        self.failover.is_some_and(|plan| plan.slots_left > 0)
    }

    /// Advances a failover by one slot, which is a fraction of a tick.
    pub fn tick_failover(&mut self) {
        let Some(schedule) = self.failover.as_mut().filter(|plan| plan.slots_left > 0) else {
            return;
        };
        schedule.slots_left -= 1;
        if schedule.slots_left >= CAMPAIGN_SLOTS {
            return;
        }
        match self.role {
            Role::Follower => self.campaign_in_failover(),
            Role::PreCandidate | Role::Candidate | Role::Leader => self.resend_vote_requests(),
        }
    }

    /// Resolves a conflict between this member's failover and the pre-vote request of a candidate
    /// with a sufficient log. Returns false if this member has precedence and ignores the request.
    pub(super) fn yield_to_candidate(&mut self, candidate: MemberId, last: EntryId) -> bool {
        if self.failover.is_none() {
            return true;
        }
        let precedes = (self.log.last(), Reverse(self.config.id)) > (last, Reverse(candidate));
        if self.role == Role::PreCandidate && precedes {
            return false;
        }
        // The election timer keeps running, because the candidate may not reach a quorum.
        let timer = (self.election_elapsed, self.election_timeout);
        self.become_follower(self.term, None);
        (self.election_elapsed, self.election_timeout) = timer;
        true
    }
}
