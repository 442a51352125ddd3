//! Elections: timers, campaigns, votes and the handling of messages from other terms.
//!
//! Invariants: a member votes once per term, and only for a candidate whose log is at least as up
//! to date as its own. A pre-vote changes no durable state on either side. With CheckQuorum, a
//! member with an active leader rejects vote requests unless they belong to a leadership transfer,
//! and a leader without replies from a quorum steps down.

use crate::kernel::{EntryId, LogIndex, MemberId, Term};

use super::{
    Body, Entry, EntryKind, Message, Raft, Role,
    progress::Progress,
    quorum::{self, VoteResult},
};

/// Limit of terms and indexes. A message with a higher value is invalid.
pub(super) const TERM_OR_INDEX_MAX: u64 = 1 << 62;

/// Returns true if the entries follow `prev` without gaps and without decreasing terms.
fn is_contiguous(prev: EntryId, entries: &[Entry]) -> bool {
    let mut before = prev;
    entries.iter().all(|entry| {
        let gap = before.index.get().checked_add(1) != Some(entry.id.index.get());
        let falls = entry.id.term < before.term || entry.id.term.is_zero();
        before = entry.id;
        !gap && !falls
    })
}

/// Reason for an election.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Campaign {
    /// The election timer expired, or the owner called `campaign`.
    Timeout,
    /// The leader sent `TimeoutNow`. No pre-vote is held, because voters would reject it while that
    /// leader is active.
    Transfer,
    /// The leader's process has ended. A pre-vote is held even if pre-votes are disabled, because
    /// the evidence may be wrong.
    Failover,
}

impl Raft {
    /// Starts an election immediately if this member may campaign.
    pub fn campaign(&mut self) {
        self.start_campaign(Campaign::Timeout);
    }

    /// Clears the known leader, so that this member can vote for another candidate. Term and timer
    /// are unchanged.
    pub fn forget_leader(&mut self) {
        if self.role == Role::Follower {
            self.leader = None;
        }
    }

    /// Sets whether log writes are stalled. While they are, this member does not campaign, because
    /// its vote for itself would not become durable.
    pub fn set_stalled(&mut self, stalled: bool) {
        self.stalled = stalled;
    }

    /// Prevents further campaigns of a member that is about to stop. It still votes.
    pub fn set_stopping(&mut self) {
        self.stopping = true;
    }

    pub(super) fn campaign_in_failover(&mut self) {
        self.start_campaign(Campaign::Failover);
    }

    /// Sets the current election timeout in ticks. For tests.
    pub fn set_randomized_election_timeout(&mut self, ticks: u32) {
        assert!(ticks > 0, "the election timeout must be positive");
        self.election_timeout = ticks;
    }

    pub(super) fn draw_election_timeout(&mut self) {
        let base = self.config.election_ticks;
        let extra = self.entropy.below(u64::from(base));
        self.election_timeout = base + u32::try_from(extra).expect("less than the base");
    }

    pub(super) fn tick_election(&mut self) {
        self.election_elapsed = self.election_elapsed.saturating_add(1);
        let has_timed_out = self.election_elapsed >= self.election_timeout;
        if has_timed_out {
            // A member that starts no campaign, such as a learner, must also report the loss.
            self.forget_leader();
        }
        if has_timed_out && self.may_campaign() {
            self.election_elapsed = 0;
            self.failover = None;
            self.start_campaign(Campaign::Timeout);
        } else if self.role != Role::Follower {
            self.heartbeat_elapsed += 1;
            if self.heartbeat_elapsed >= self.config.heartbeat_ticks {
                self.heartbeat_elapsed = 0;
                self.resend_vote_requests();
            }
        } else if self.election_elapsed.is_multiple_of(self.election_timeout) {
            self.request_commit_index();
        }
    }

    /// Requests the commit index if this learner has an uncommitted change, which may promote it.
    /// The voters need it as a candidate if its log is longer than theirs. The request is a
    /// pre-vote for an empty log, which starts no election, and whose reply has that index.
    fn request_commit_index(&mut self) {
        let is_pending = || self.has_conf_change(self.log.committed(), self.log.last().index);
        if self.conf.learners.contains(&self.config.id) && is_pending() {
            for id in self.other_voters() {
                let last = EntryId::ZERO;
                self.send_in_term(id, self.term.next(), Body::PreVote { last });
            }
        }
    }

    pub(super) fn tick_leader(&mut self) {
        self.heartbeat_elapsed += 1;
        self.election_elapsed += 1;
        if self.election_elapsed >= self.config.election_ticks {
            self.election_elapsed = 0;
            if self.config.check_quorum && !self.is_quorum_active() {
                self.become_follower(self.term, None);
                return;
            }
            self.abort_transfer();
        }
        if self.heartbeat_elapsed >= self.config.heartbeat_ticks {
            self.heartbeat_elapsed = 0;
            self.send_timer_heartbeats();
        }
    }

    /// Returns true if the message is valid. Senders outside the current configuration are
    /// accepted, because the configuration of this member may be outdated.
    pub(crate) fn is_well_formed(&self, message: &Message) -> bool {
        let addressed = message.to == self.config.id && message.from != self.config.id;
        let sane = |id: EntryId| id.index.get() < TERM_OR_INDEX_MAX && id.term <= message.term;
        let body_valid = match &message.body {
            Body::PreVote { last } | Body::Vote { last, .. } => sane(*last),
            Body::Append { prev, entries, .. } => {
                let rooted = prev.index.is_zero() == prev.term.is_zero();
                sane(*prev)
                    && rooted
                    && is_contiguous(*prev, entries)
                    && entries.iter().all(|e| sane(e.id))
            }
            Body::AppendReply { matched } => sane(*matched),
            Body::PreVoteReply { commit, .. } | Body::VoteReply { commit, .. } => sane(*commit),
            Body::AppendReject { rejected, hint } => {
                rejected.get() < TERM_OR_INDEX_MAX && hint.index.get() < TERM_OR_INDEX_MAX
            }
            Body::Heartbeat { .. }
            | Body::HeartbeatReply { .. }
            | Body::Propose { .. }
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. }
            | Body::TransferLeader { .. }
            | Body::TimeoutNow => true,
        };
        let term_valid = !message.term.is_zero() && message.term.get() < TERM_OR_INDEX_MAX;
        addressed && !message.from.is_zero() && term_valid && body_valid
    }

    /// Handles the term of a message from a later term. In most cases this member enters that term.
    /// Returns true if the message is to be processed further.
    pub(super) fn handle_later_term(&mut self, message: &Message) -> bool {
        match message.body {
            Body::PreVote { .. } => !self.has_active_leader(),
            Body::Vote { transfer, .. } => {
                if self.has_active_leader() && !transfer {
                    return false;
                }
                let timer = (self.election_elapsed, self.election_timeout);
                self.become_follower(message.term, None);
                // Only a granted vote resets the election timer (Raft thesis, 3.4). Otherwise
                // repeated campaigns that cannot succeed would delay the only member that can win.
                (self.election_elapsed, self.election_timeout) = timer;
                true
            }
            // The reply carries the term the candidate would start. No member has entered it yet.
            Body::PreVoteReply { granted: true, .. } => true,
            Body::Append { .. } | Body::Heartbeat { .. } => {
                self.become_follower(message.term, Some(message.from));
                true
            }
            Body::PreVoteReply { granted: false, .. }
            | Body::VoteReply { .. }
            | Body::AppendReply { .. }
            | Body::AppendReject { .. }
            | Body::HeartbeatReply { .. }
            | Body::Propose { .. }
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. }
            | Body::TransferLeader { .. }
            | Body::TimeoutNow => {
                self.become_follower(message.term, None);
                true
            }
        }
    }

    /// Handles a message of an earlier term. Most are ignored. A leader or pre-candidate with an
    /// outdated term gets a reply with the current term, and so does a candidate while there is no
    /// leader. Without it, that member might never catch up while no campaign reaches it.
    pub(super) fn handle_earlier_term(&mut self, message: &Message) {
        match message.body {
            Body::Append { .. } | Body::Heartbeat { .. } => {
                if self.config.check_quorum || self.config.pre_vote {
                    let matched = EntryId::ZERO;
                    self.send(message.from, Body::AppendReply { matched });
                }
            }
            Body::Vote { .. } if self.leader.is_some() => {}
            // The candidate could take a `VoteReply` as proof that its next term is durable.
            Body::PreVote { .. } | Body::Vote { .. } => {
                let (granted, commit) = (false, self.committed_id());
                self.send(message.from, Body::PreVoteReply { granted, commit });
            }
            Body::PreVoteReply { .. }
            | Body::VoteReply { .. }
            | Body::AppendReply { .. }
            | Body::AppendReject { .. }
            | Body::HeartbeatReply { .. }
            | Body::Propose { .. }
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. }
            | Body::TransferLeader { .. }
            | Body::TimeoutNow => {}
        }
    }

    pub(super) fn on_pre_vote(&mut self, from: MemberId, term: Term, last: EntryId) {
        let free = term > self.term || self.may_vote_for(from);
        let granted = free && self.is_log_up_to_date(last);
        if granted && term > self.term && !self.yield_to_candidate(from, last) {
            return;
        }
        let reply_term = if granted { term } else { self.term };
        let commit = self.committed_id();
        self.send_in_term(from, reply_term, Body::PreVoteReply { granted, commit });
    }

    pub(super) fn on_vote(&mut self, from: MemberId, last: EntryId) {
        let granted = self.may_vote_for(from) && self.is_log_up_to_date(last);
        // A repeated request does not reset the election timer again.
        if granted && self.vote.replace(from) != Some(from) {
            self.election_elapsed = 0;
            self.draw_election_timeout();
        }
        let commit = self.committed_id();
        self.send(from, Body::VoteReply { granted, commit });
    }

    /// Advances the commit index to the one a voter reported, if the log contains that entry. If
    /// this commits a configuration change, the campaign counted votes by an outdated configuration
    /// and ends.
    pub(super) fn commit_reported_entry(&mut self, commit: EntryId) {
        if self.role == Role::Leader || !self.log.contains(commit) {
            return;
        }
        let moved = self.log.commit_to(commit.index);
        if moved && self.role != Role::Follower && self.has_unapplied_conf_change() {
            self.become_follower(self.term, None);
        }
    }

    pub(super) fn on_pre_vote_reply(&mut self, from: MemberId, term: Term, granted: bool) {
        let is_current = !granted || term == self.term.next();
        if self.role == Role::PreCandidate && is_current {
            self.votes.entry(from).or_insert(granted);
            self.check_vote_result();
        }
    }

    pub(super) fn on_vote_reply(&mut self, from: MemberId, granted: bool) {
        if self.role == Role::Candidate {
            // Vote requests are sent only after term and vote are durable.
            self.term_durable = true;
            self.votes.entry(from).or_insert(granted);
            self.check_vote_result();
        }
    }

    pub(super) fn on_timeout_now(&mut self, from: MemberId) {
        let from_leader = self.leader.is_none_or(|leader| leader == from);
        if self.role == Role::Follower && from_leader {
            self.start_campaign(Campaign::Transfer);
        }
    }

    pub(super) fn become_follower(&mut self, term: Term, leader: Option<MemberId>) {
        assert!(term >= self.term, "the term must not decrease");
        assert!(
            leader != Some(self.config.id),
            "a follower cannot be its own leader"
        );
        self.enter_term(term);
        self.role = Role::Follower;
        self.leader = leader;
    }

    fn start_campaign(&mut self, reason: Campaign) {
        if self.role == Role::Leader || !self.may_campaign() || self.has_unapplied_conf_change() {
            return;
        }
        match reason {
            Campaign::Timeout if self.config.pre_vote => self.request_pre_votes(),
            Campaign::Failover => self.request_pre_votes(),
            Campaign::Timeout | Campaign::Transfer => self.request_votes(reason),
        }
    }

    fn request_pre_votes(&mut self) {
        self.role = Role::PreCandidate;
        self.leader = None;
        self.heartbeat_elapsed = 0;
        self.votes.clear();
        self.votes.insert(self.config.id, true);
        self.draw_election_timeout();
        let last = self.log.last();
        self.request = Some((self.term.next(), Body::PreVote { last }));
        self.send_vote_requests();
        self.check_vote_result();
    }

    fn request_votes(&mut self, reason: Campaign) {
        self.enter_term(self.term.next());
        self.role = Role::Candidate;
        self.vote = Some(self.config.id);
        self.votes.insert(self.config.id, true);
        let last = self.log.last();
        let transfer = reason == Campaign::Transfer;
        self.request = Some((self.term, Body::Vote { last, transfer }));
        self.send_vote_requests();
        self.check_vote_result();
    }

    /// Resends vote requests to voters that have not replied, once per heartbeat interval, because
    /// a request or reply may be lost (Raft thesis, 3.3). While log writes are stalled, requests
    /// would only accumulate behind the write, so none are sent.
    pub(super) fn resend_vote_requests(&mut self) {
        if !self.stalled {
            self.send_vote_requests();
        }
    }

    /// Sends the vote request to the voters that have not replied.
    fn send_vote_requests(&mut self) {
        let Some((term, body)) = self.request.clone() else {
            return;
        };
        for id in self.other_voters() {
            if !self.votes.contains_key(&id) {
                self.send_in_term(id, term, body.clone());
            }
        }
    }

    fn check_vote_result(&mut self) {
        let result = quorum::vote(&self.conf, |id| self.votes.get(&id).copied());
        match (self.role, result) {
            (_, VoteResult::Pending) => {}
            // The new term would not become durable, so no other member would receive it.
            (Role::PreCandidate, VoteResult::Won) if self.stalled => {
                self.become_follower(self.term, None);
            }
            (Role::PreCandidate, VoteResult::Won) => self.request_votes(Campaign::Timeout),
            (Role::Candidate, VoteResult::Won) => self.become_leader(),
            (Role::PreCandidate | Role::Candidate, VoteResult::Lost) => {
                self.become_follower(self.term, None);
            }
            (Role::Follower | Role::Leader, VoteResult::Won | VoteResult::Lost) => {
                unreachable!("only candidates count votes")
            }
        }
    }

    fn become_leader(&mut self) {
        assert!(
            self.role == Role::Candidate,
            "only a candidate can become leader"
        );
        assert!(
            self.vote == Some(self.config.id),
            "a candidate votes for itself"
        );
        self.enter_term(self.term);
        self.role = Role::Leader;
        self.leader = Some(self.config.id);
        self.led = Some(self.term);
        let last = self.log.last().index;
        for id in self.conf.members() {
            let progress = Progress::new(last.next(), self.new_inflights());
            self.progress.insert(id, progress);
        }
        let durable = self.log.durable();
        let own = self.progress.get_mut(&self.config.id);
        own.expect("a leader is a voter")
            .initialize_as_leader(durable);
        // The log may contain configuration changes of earlier terms that are not applied. No
        // further change is accepted until all entries up to here are applied.
        self.pending_conf = last;
        // A change that has waited for a leader may have been validated against earlier members.
        (self.outbound).retain(|(kind, _)| *kind != EntryKind::ConfChange);
        if self.outbound.is_empty() {
            self.outbound_bytes = 0;
        }
        self.append_entry(EntryKind::Normal, bytes::Bytes::new());
    }

    /// Resets all state that belongs to a term or role.
    fn enter_term(&mut self, term: Term) {
        if term != self.term {
            self.term = term;
            self.vote = None;
            self.term_durable = false;
            self.partial_ticks = 0;
        }
        self.leader = None;
        self.election_elapsed = 0;
        self.heartbeat_elapsed = 0;
        self.draw_election_timeout();
        self.votes.clear();
        self.request = None;
        self.failover = None;
        self.progress.clear();
        self.transferee = None;
        self.next_transferee = None;
        self.pending_conf = LogIndex::ZERO;
        self.uncommitted_bytes = 0;
        self.reads.clear();
        self.forwards.clear();
        self.sends_due = false;
    }

    fn may_campaign(&self) -> bool {
        let is_fit = self.amnesia.is_none() && !self.stalled && !self.stopping;
        is_fit && self.conf.is_voter(self.config.id)
    }

    fn may_vote_for(&self, id: MemberId) -> bool {
        self.vote == Some(id) || (self.vote.is_none() && self.leader.is_none())
    }

    /// Returns true if a log that ends with `last` contains every entry that may be committed.
    fn is_log_up_to_date(&self, last: EntryId) -> bool {
        self.has_bounds() && last >= self.last_promised()
    }

    /// Returns true if this member received a message from the leader within the shortest election
    /// timeout. It then rejects vote requests of other members.
    fn has_active_leader(&self) -> bool {
        self.config.check_quorum
            && self.leader.is_some()
            && self.election_elapsed < self.config.election_ticks
    }

    /// Returns true if this member leads only because forwards or parts of frames replace the
    /// replies of a quorum.
    pub(crate) fn is_quorum_delayed(&self) -> bool {
        let has_replied = |id| {
            let is_overdue = self
                .progress
                .get(&id)
                .is_none_or(Progress::is_reply_overdue);
            Some(id == self.config.id || !is_overdue)
        };
        self.role == Role::Leader && quorum::vote(&self.conf, has_replied) != VoteResult::Won
    }

    /// Returns true if a quorum has replied since the last call, and resets the activity flags.
    fn is_quorum_active(&mut self) -> bool {
        let own = self.config.id;
        let active = |id| {
            let is_active = self
                .progress
                .get(&id)
                .is_some_and(|peer| peer.recent_active);
            Some(id == own || is_active)
        };
        let result = quorum::vote(&self.conf, active);
        for (&id, progress) in &mut self.progress {
            progress.on_quorum_check(id == own);
        }
        result == VoteResult::Won
    }

    /// Returns true if a committed configuration change is not applied yet. Such a member may count
    /// votes by an outdated configuration.
    fn has_unapplied_conf_change(&self) -> bool {
        self.has_conf_change(self.log.applied(), self.log.committed())
    }

    /// Returns true if an entry after `after` and up to `upto` changes the configuration.
    fn has_conf_change(&self, after: LogIndex, upto: LogIndex) -> bool {
        (after.next().get()..=upto.get()).any(|index| {
            let entry = self.log.entry(LogIndex::new(index));
            entry.expect("unapplied entries are retained").kind == EntryKind::ConfChange
        })
    }

    pub(super) fn other_voters(&self) -> Vec<MemberId> {
        let own = self.config.id;
        let members = self.conf.members().into_iter();
        members
            .filter(|&id| id != own && self.conf.is_voter(id))
            .collect()
    }
}
