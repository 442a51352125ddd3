//! Raft consensus core without I/O: PreVote, CheckQuorum, pipelined replication, joint consensus,
//! learners, leadership transfer and batched linearizable reads. The core has no clock, disk or
//! network. The owner passes in events and calls `take_output` for the resulting work.
//!
//! Invariants, asserted by `check`:
//! - `applied <= applying <= min(committed, durable)`. Compaction never removes an entry that is
//!   not applied.
//! - A message that depends on durable state (vote, append reply) is sent only after the write it
//!   depends on: see `Output::after_append`.
//! - A leader counts its own log only up to the entry that `on_durable` reported, and commits by
//!   counting only entries of its own term. It may commit on the replies of other members before
//!   its own write completes.
//! - A configuration takes effect on each member when its entry is applied. A leader accepts no
//!   second change before the first is applied, so successive quorums intersect.
//! - Messages are batched: the entries, commits and reads of one step are sent in one message per
//!   peer.

mod amnesia;
mod confchange;
mod config;
mod election;
pub(crate) mod entry;
mod failover;
mod follower;
mod forward;
mod inflights;
mod log;
mod message;
mod output;
mod progress;
mod proposal;
pub mod quorum;
mod read_index;
mod replication;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::kernel::{Entropy, EntryId, LogIndex, MemberId, Term};

pub use amnesia::Amnesia;
pub use confchange::{ChangeKind, ConfChange, ConfChangeError, LEAVE_JOINT, Transition};
pub use config::{Config, RecoveredState};
pub use entry::{ConfState, Entry, EntryKind, HardState, SnapshotMeta};
pub use message::{Body, Message};
pub use output::{Output, ProposeError, ReadState, Role, RoleChange};
pub use progress::{ProgressState, ProgressView};

use failover::FailoverSchedule;
use forward::ForwardFilter;
use inflights::Inflights;
use log::RaftLog;
use progress::Progress;
use read_index::ReadIndexQueue;

/// Raft state machine of one member.
#[derive(Clone, Debug)]
pub struct Raft {
    config: Config,
    entropy: Entropy,
    /// Random number drawn at boot. Distinguishes replies to requests of this boot from replies to
    /// requests of an earlier boot.
    boot: u64,

    term: Term,
    vote: Option<MemberId>,
    role: Role,
    leader: Option<MemberId>,
    log: RaftLog,
    conf: ConfState,
    /// Whether `force_new_cluster` made this member the only voter and the corresponding
    /// configuration change is not applied yet.
    forces_new_cluster: bool,
    amnesia: Option<Amnesia>,
    /// Latest term that this member has led since its boot.
    led: Option<Term>,

    election_elapsed: u32,
    /// Ticks that parts of a frame have removed from `election_elapsed` since the last append with
    /// entries, chunk of a snapshot or new term. A heartbeat keeps them, because a link that is too
    /// slow for a frame times out, and the next link delivers a heartbeat before that frame.
    partial_ticks: u32,
    heartbeat_elapsed: u32,
    election_timeout: u32,
    /// Whether the owner currently cannot write the log.
    stalled: bool,
    /// Whether the owner is about to stop. This member then starts no campaign.
    stopping: bool,
    /// Set from the end of the leader's process until the term changes, a leader is known, or the
    /// election timer expires.
    failover: Option<FailoverSchedule>,
    /// Votes received in the running (pre-)campaign, including this member's own vote.
    votes: BTreeMap<MemberId, bool>,
    /// Vote request of the running campaign, with the term it is sent in.
    request: Option<(Term, Body)>,
    /// Whether the current term is known to be durable. A sole voter wins its election before the
    /// write completes. Until it does, the leader's messages wait in `Output::after_append`.
    term_durable: bool,

    /// Replication state of every member of the configuration, including this one. Empty unless
    /// this member leads.
    progress: BTreeMap<MemberId, Progress>,
    transferee: Option<MemberId>,
    /// Whether `TimeoutNow` was sent to the transferee.
    timeout_now_sent: bool,
    /// Target of a transfer that starts if the current one fails.
    next_transferee: Option<MemberId>,
    /// Index of the latest configuration change entry. The next change is accepted only after this
    /// entry is applied.
    pending_conf: LogIndex,
    /// Data bytes of entries of the current term above the commit index.
    uncommitted_bytes: usize,
    reads: ReadIndexQueue,
    forwards: ForwardFilter,
    /// Whether the leader has to check its peers for appends to send.
    sends_due: bool,

    /// Proposals to forward to the leader in the next output.
    outbound: Vec<(EntryKind, Bytes)>,
    outbound_bytes: usize,
    outbound_sequence: u64,

    emitted: HardState,
    reported_role: RoleChange,
    output: Output,
}

impl Raft {
    /// Creates a member from its recovered durable state. `entropy` must differ between boots.
    pub fn new(config: Config, recovered: RecoveredState, mut entropy: Entropy) -> Self {
        config.check();
        recovered.conf_state.check();
        let mut log = RaftLog::new(recovered.first, recovered.entries, recovered.applied);
        log.commit_to(recovered.hard_state.commit);
        // After a crash, the log may hold entries of a term whose hard state was not written. In
        // that case the member has not voted in that term.
        let mut hard_state = recovered.hard_state;
        if log.last().term > hard_state.term {
            hard_state.term = log.last().term;
            hard_state.vote = None;
        }
        let boot = entropy.next_u64();
        let mut raft = Self {
            config,
            entropy,
            boot,
            term: hard_state.term,
            vote: hard_state.vote,
            role: Role::Follower,
            leader: None,
            log,
            conf: recovered.conf_state,
            forces_new_cluster: false,
            amnesia: None,
            led: None,
            election_elapsed: 0,
            partial_ticks: 0,
            heartbeat_elapsed: 0,
            election_timeout: 0,
            stalled: false,
            stopping: false,
            failover: None,
            votes: BTreeMap::new(),
            request: None,
            term_durable: false,
            progress: BTreeMap::new(),
            transferee: None,
            timeout_now_sent: false,
            next_transferee: None,
            pending_conf: LogIndex::ZERO,
            uncommitted_bytes: 0,
            reads: ReadIndexQueue::default(),
            forwards: ForwardFilter::default(),
            sends_due: false,
            outbound: Vec::new(),
            outbound_bytes: 0,
            outbound_sequence: 0,
            emitted: recovered.hard_state,
            reported_role: RoleChange {
                role: Role::Follower,
                term: hard_state.term,
                leader: None,
            },
            output: Output::default(),
        };
        raft.draw_election_timeout();
        raft.check();
        raft
    }

    /// Advances the timers by one tick of the owner's clock.
    pub fn tick(&mut self) {
        match self.role {
            Role::Leader => self.tick_leader(),
            Role::Follower | Role::PreCandidate | Role::Candidate => self.tick_election(),
        }
    }

    /// Processes a message from the network. Malformed and stale messages never cause a panic or
    /// break a safety invariant.
    pub fn step(&mut self, message: Message) {
        if !self.is_well_formed(&message) || self.amnesia == Some(Amnesia::Total) {
            return;
        }
        if message.term > self.term {
            if !self.handle_later_term(&message) {
                return;
            }
        } else if message.term < self.term {
            self.handle_earlier_term(&message);
            return;
        }
        let Message {
            from, term, body, ..
        } = message;
        match body {
            Body::PreVote { last } => self.on_pre_vote(from, term, last),
            Body::Vote { last, .. } => self.on_vote(from, last),
            Body::PreVoteReply { granted, commit } => {
                self.commit_reported_entry(commit);
                self.on_pre_vote_reply(from, term, granted);
            }
            Body::VoteReply { granted, commit } => {
                self.commit_reported_entry(commit);
                self.on_vote_reply(from, granted);
            }
            Body::Append {
                prev,
                entries,
                commit,
            } => self.on_append(from, prev, entries, commit),
            Body::Heartbeat { commit, round } => self.on_heartbeat(from, commit, round),
            Body::AppendReply { matched } => self.on_append_reply(from, matched),
            Body::AppendReject { rejected, hint } => self.on_append_reject(from, rejected, hint),
            Body::HeartbeatReply { round } => self.on_heartbeat_reply(from, round),
            Body::Propose {
                boot,
                sequence,
                entries,
            } => self.on_propose(from, boot, sequence, entries),
            Body::ReadIndex { boot, id } => self.on_read_index(from, boot, id),
            Body::ReadIndexReply { boot, id, index } => self.on_read_index_reply(boot, id, index),
            Body::TransferLeader { to } => self.on_transfer_leader(to),
            Body::TimeoutNow => self.on_timeout_now(from),
        }
    }

    /// Records that the log up to this entry is durable, and with it every hard state returned in
    /// the same or an earlier output.
    pub fn on_durable(&mut self, id: EntryId) {
        let advanced = self.log.on_durable(id);
        self.maybe_end_amnesia();
        if !advanced || self.role != Role::Leader {
            return;
        }
        if id.term == self.term {
            self.term_durable = true;
        }
        let durable = self.log.durable();
        if let Some(own) = self.progress.get_mut(&self.config.id) {
            own.advance(durable);
        }
        self.maybe_commit();
    }

    /// Records that the state machine has applied all entries up to `index`. The owner must have
    /// passed the configuration changes among them to `apply_conf_change` before.
    pub fn on_applied(&mut self, index: LogIndex) {
        self.log.on_applied(index);
        self.maybe_leave_joint();
    }

    /// Removes the entries up to `upto`, which must be applied.
    pub fn compact(&mut self, upto: LogIndex) {
        self.log.compact(upto);
    }

    /// Returns true if `take_output` would return any work.
    pub fn has_output(&self) -> bool {
        let leading = self.role == Role::Leader;
        (leading && (self.sends_due || self.reads_ready()))
            || self.forwards_ready()
            || self.log.taken() < self.log.last().index
            || self.log.has_apply()
            || self.hard_state_changed()
            || self.current_role() != self.reported_role
            || !self.output.is_empty()
    }

    /// Returns the work that is due. The owner calls it after each round of inputs.
    pub fn take_output(&mut self) -> Output {
        self.flush_forwards();
        if self.role == Role::Leader {
            self.flush_appends();
            self.flush_reads();
        }
        self.output.append = self.log.take_writes();
        let piggybacks_commit = !self.output.append.is_empty() || self.output.install.is_some();
        let commit_moved = self.log.committed() != self.emitted.commit;
        if self.hard_state_changed() || (piggybacks_commit && commit_moved) {
            self.emitted = self.hard_state();
            self.output.hard_state = Some(self.emitted);
        }
        self.output.apply = self.log.take_apply(self.config.apply_bytes_max);
        let now = self.current_role();
        if now != self.reported_role {
            self.reported_role = now;
            self.output.role = Some(now);
        }
        std::mem::take(&mut self.output)
    }

    /// Returns the id of this member.
    pub fn id(&self) -> MemberId {
        self.config.id
    }

    /// Returns the current term.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns the candidate this member voted for in the current term.
    pub fn vote(&self) -> Option<MemberId> {
        self.vote
    }

    /// Returns the role of this member.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Returns the leader of the current term, if known.
    pub fn leader(&self) -> Option<MemberId> {
        self.leader
    }

    /// Returns the highest index known to be committed.
    pub fn committed(&self) -> LogIndex {
        self.log.committed()
    }

    /// Returns the highest applied index.
    pub fn applied(&self) -> LogIndex {
        self.log.applied()
    }

    /// Returns the id of the last entry of the log, durable or not.
    pub fn last(&self) -> EntryId {
        self.log.last()
    }

    /// Returns the id of the entry just before the first retained one.
    pub fn first(&self) -> EntryId {
        self.log.first()
    }

    /// Returns the id of the last entry that is durable on this member.
    pub fn durable(&self) -> EntryId {
        let id = self.log.id_at(self.log.durable());
        id.expect("durable lies between first and last")
    }

    /// Returns the term of an entry, or `None` if the entry is compacted or does not exist yet.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.log.term_at(index)
    }

    /// Returns retained entries in `from..=to`, up to about `bytes_max` bytes but at least one
    /// entry if the range is not empty. `from` must be greater than `first().index`.
    pub fn entries(&self, from: LogIndex, to: LogIndex, bytes_max: usize) -> Vec<Entry> {
        self.log.slice(from, to, bytes_max)
    }

    /// Returns true if this member is a learner in the current configuration.
    pub fn is_learner(&self) -> bool {
        self.conf.is_learner(self.config.id)
    }

    /// Returns the current configuration.
    pub fn conf_state(&self) -> &ConfState {
        &self.conf
    }

    /// Returns the member to which leadership is being transferred.
    pub fn transferee(&self) -> Option<MemberId> {
        self.transferee
    }

    /// Returns the replication state of each member, including this one. Empty unless this member
    /// leads.
    pub fn progress(&self) -> impl Iterator<Item = (MemberId, ProgressView)> + '_ {
        self.progress
            .iter()
            .map(|(&id, progress)| (id, progress.view(self.conf.is_learner(id))))
    }

    /// Returns the term, vote and commit index to persist for a restart.
    pub fn hard_state(&self) -> HardState {
        HardState {
            term: self.term,
            vote: self.vote,
            commit: self.log.committed(),
        }
    }

    /// Returns true if the whole log is applied, and no proposal or transfer is open.
    pub(crate) fn is_idle(&self) -> bool {
        self.applied() == self.last().index
            && self.uncommitted_bytes == 0
            && self.outbound.is_empty()
            && self.transferee.is_none()
    }

    /// Asserts the invariants that can be checked on this member alone.
    pub fn check(&self) {
        self.log.check();
        self.conf.check();
        self.reads.check();
        assert!(
            self.log.last().term <= self.term,
            "the log is ahead of the term"
        );
        assert!(self.emitted.term <= self.term, "the term decreased");
        assert!(
            (self.role == Role::Leader) == (self.leader == Some(self.config.id)),
            "the role and the known leader are inconsistent"
        );
        assert!(self.amnesia.is_none() || self.role == Role::Follower);
        assert!(self.transferee.is_none() || self.role == Role::Leader);
        assert!(self.next_transferee.is_none() || self.transferee.is_some());
        match self.role {
            Role::Leader => self.check_leader(),
            Role::Candidate => assert!(self.vote == Some(self.config.id) && self.leader.is_none()),
            Role::PreCandidate => assert!(self.leader.is_none()),
            Role::Follower => {}
        }
        assert!(self.role == Role::Leader || self.progress.is_empty());
    }

    fn check_leader(&self) {
        assert!(
            self.conf.is_voter(self.config.id),
            "a leader must be a voter"
        );
        assert!(
            self.log.last().term == self.term,
            "a leader begins with an entry"
        );
        let voters = self.conf.voters.union(&self.conf.voters_outgoing);
        let mut members = voters.chain(&self.conf.learners);
        assert!(
            self.progress.len() == members.clone().count()
                && members.all(|id| self.progress.contains_key(id)),
            "progress and configuration name different members"
        );
        for (&id, progress) in &self.progress {
            progress.check();
            assert!(progress.matched <= self.log.last().index);
            assert!(id != self.config.id || progress.matched == self.log.durable());
        }
    }

    fn committed_id(&self) -> EntryId {
        let id = self.log.id_at(self.log.committed());
        id.expect("the commit index lies between first and last")
    }

    fn hard_state_changed(&self) -> bool {
        (self.term, self.vote) != (self.emitted.term, self.emitted.vote)
    }

    /// Returns the role, term and leader of this member.
    pub(crate) fn current_role(&self) -> RoleChange {
        RoleChange {
            role: self.role,
            term: self.term,
            leader: self.leader,
        }
    }

    fn new_inflights(&self) -> Inflights {
        Inflights::new(
            self.config.inflight_appends_max,
            self.config.inflight_bytes_max,
        )
    }

    fn send(&mut self, to: MemberId, body: Body) {
        self.send_in_term(to, self.term, body);
    }

    fn send_in_term(&mut self, to: MemberId, term: Term, body: Body) {
        assert!(to != self.config.id, "a member must not send to itself");
        let needs_durability = match body {
            Body::Vote { .. }
            | Body::VoteReply { .. }
            | Body::PreVoteReply { .. }
            | Body::AppendReply { .. }
            | Body::AppendReject { .. } => true,
            Body::PreVote { .. }
            | Body::Append { .. }
            | Body::Heartbeat { .. }
            | Body::HeartbeatReply { .. }
            | Body::Propose { .. }
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. }
            | Body::TransferLeader { .. }
            | Body::TimeoutNow => self.role == Role::Leader && !self.term_durable,
        };
        let message = Message {
            from: self.config.id,
            to,
            term,
            body,
        };
        if needs_durability {
            self.output.after_append.push(message);
        } else {
            self.output.messages.push(message);
        }
    }
}
