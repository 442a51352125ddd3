//! Rules for a member that may have lost votes or acknowledged entries.
//!
//! Raft is safe only if each member keeps its promises. A member that may have lost some needs two
//! bounds in their place: a term that is at least every term it voted in, and an entry that is at
//! least every committed entry it acknowledged. The owner supplies them from the remains of the log
//! or from the other members.
//!
//! Invariants: a member with amnesia is a follower. Without the bounds it grants no vote. With them
//! it votes as if its log reached the entry, and the amnesia ends when that is durably true.

use super::{Raft, Role};
use crate::kernel::{EntryId, LogIndex, MemberId, Term};

/// Extent to which a member may have lost its durable state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Amnesia {
    /// Any vote or entry may be lost. The member ignores all messages.
    Total,
    /// The last write of the log is incomplete. A crash interrupted it, or the disk damaged it
    /// after it was acknowledged. The member follows a leader.
    LastWrite,
    /// Term and vote are safe, and entries up to this one are missing. The member follows a leader.
    UpTo(EntryId),
}

impl Raft {
    /// Returns the extent to which this member may have lost its durable state.
    pub fn amnesia(&self) -> Option<Amnesia> {
        self.amnesia
    }

    /// Records that this member may have lost durable state. A leader or candidate steps down.
    pub fn set_amnesia(&mut self, amnesia: Amnesia) {
        if self.role != Role::Follower || self.leader.is_some() {
            self.become_follower(self.term, None);
        }
        self.amnesia = Some(amnesia);
        self.maybe_end_amnesia();
    }

    /// Sets the bounds of the lost state. `vote` is used if this member has none in `term`.
    pub fn bound_amnesia(&mut self, term: Term, vote: Option<MemberId>, last: EntryId) {
        assert!(self.role == Role::Follower, "only a follower has amnesia");
        if term > self.term {
            self.become_follower(term, None);
        }
        if term == self.term && !term.is_zero() {
            self.vote = self.vote.or(vote);
        }
        self.amnesia = Some(Amnesia::UpTo(last));
        self.maybe_end_amnesia();
    }

    /// Returns the last entry that this member has or is known to have lost.
    pub fn last_promised(&self) -> EntryId {
        match self.amnesia {
            Some(Amnesia::UpTo(lost)) => lost.max(self.log.last()),
            Some(Amnesia::Total | Amnesia::LastWrite) | None => self.log.last(),
        }
    }

    /// Returns true if `term` and `last_promised` cover all promises of this member.
    pub fn has_bounds(&self) -> bool {
        matches!(self.amnesia, None | Some(Amnesia::UpTo(_)))
    }

    /// Returns true if this member has led the current term since its boot.
    pub fn has_led_term(&self) -> bool {
        self.led == Some(self.term)
    }

    /// Records that the log of a peer ends at `last`, which may be before entries that it has
    /// acknowledged. A leader sends those again.
    pub fn report_log_end(&mut self, peer: MemberId, last: LogIndex) {
        if let Some(progress) = self.peer_mut(peer)
            && last < progress.matched
        {
            progress.forget_after(last);
            self.sends_due = true;
        }
    }

    pub(super) fn maybe_end_amnesia(&mut self) {
        // An accepted snapshot counts once the owner has taken it.
        if let Some(Amnesia::UpTo(lost)) = self.amnesia
            && self.output.install.is_none()
            && self.durable() >= lost
        {
            self.amnesia = None;
        }
    }
}
