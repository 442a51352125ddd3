//! Keeps the proposals of waiting calls, and selects those that may be lost for another attempt.
//!
//! A proposal is resent once an entry of a later term than its own is applied, and shortly after
//! the link to the leader has changed or the same leader has returned. A slow cluster alone causes
//! no resend. The state machine skips duplicates.
//!
//! Invariant: each proposal here belongs to a waiting call, so the limits of calls bound the table.

use std::time::Duration;

use super::proposer::Proposal;
use crate::{
    kernel::{Instant, RequestId, Term},
    mutant,
    node::id_map::IdMap,
};

/// Time from a link change to the resend. A reconnection changes up to four links, which share one
/// resend this way.
const LINK_DELAY: Duration = Duration::from_millis(50);

/// Proposals with an envelope that are not applied yet.
#[derive(Default, Debug)]
pub(super) struct Resends {
    proposals: IdMap<RequestId, OpenProposal>,
    /// Current term of this member.
    term: Term,
    /// Time of the resend after a link change, and the first request that is not affected.
    link_change: Option<(Instant, RequestId)>,
    /// Number of resends since boot.
    count: u64,
}

#[derive(Debug)]
struct OpenProposal {
    proposal: Proposal,
    /// Term of the last attempt. `None` if raft rejected it and it waits for its retry.
    sent_in: Option<Term>,
    was_resent: bool,
}

impl Resends {
    pub fn set_term(&mut self, term: Term) {
        self.term = term;
    }

    /// Adds a proposal that is passed to raft for the first time.
    pub fn insert(&mut self, proposal: Proposal) {
        let open = OpenProposal {
            proposal,
            sent_in: Some(self.term),
            was_resent: false,
        };
        self.proposals.insert(open.proposal.request, open);
    }

    /// Removes and returns a proposal that is applied or whose call has ended.
    pub fn remove(&mut self, request: RequestId) -> Option<Proposal> {
        self.proposals.remove(request).map(|open| open.proposal)
    }

    pub fn on_rejected(&mut self, request: RequestId) {
        if let Some(open) = self.proposals.get_mut(request) {
            open.sent_in = None;
        }
    }

    pub fn on_retry(&mut self, request: RequestId) {
        if let Some(open) = self.proposals.get_mut(request) {
            open.sent_in = Some(self.term);
        }
    }

    /// Returns true if an attempt before the latest one may still take effect.
    pub fn was_resent(&self, request: RequestId) -> bool {
        let open = self.proposals.get(request);
        open.is_some_and(|open| open.was_resent)
    }

    /// Schedules a resend of the current proposals.
    pub fn on_link_changed(&mut self, now: Instant) {
        if let Some(last) = self.requests().max() {
            let at = self.deadline().unwrap_or(now.after(LINK_DELAY));
            self.link_change = Some((at, last.next()));
        }
    }

    /// Schedules a resend if the leader of this term was sent proposals before it was lost. Link
    /// changes are ignored without a leader, and no later term causes the resend.
    pub fn on_leader_found(&mut self, now: Instant) {
        let in_this_term = |open: &OpenProposal| open.sent_in == Some(self.term);
        if self.proposals.iter().any(|(_, open)| in_this_term(open)) {
            self.on_link_changed(now);
        }
    }

    /// Returns the proposals that were last sent before the term of an applied entry.
    pub fn take_before_term(&mut self, applied: Term) -> Vec<Proposal> {
        self.take(|_, sent_in| sent_in < applied && !mutant!("writes-not-resent"))
    }

    /// Returns the proposals that a link change affects, once their resend is due.
    pub fn take_due(&mut self, now: Instant) -> Vec<Proposal> {
        match self.link_change.take_if(|(at, _)| *at <= now) {
            Some((_, end)) => self.take(|request, _| request < end),
            None => Vec::new(),
        }
    }

    fn take(&mut self, may_be_lost: impl Fn(RequestId, Term) -> bool) -> Vec<Proposal> {
        let mut lost = Vec::new();
        for request in self.proposals.sorted_ids(|_| true) {
            let open = self.proposals.get_mut(request).expect("the id was listed");
            if open.sent_in.is_some_and(|term| may_be_lost(request, term)) {
                (open.sent_in, open.was_resent) = (Some(self.term), true);
                lost.push(open.proposal.clone());
            }
        }
        self.count += lost.len() as u64;
        lost
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.link_change.map(|(at, _)| at)
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn requests(&self) -> impl Iterator<Item = RequestId> {
        self.proposals.iter().map(|(request, _)| request)
    }
}
