//! Checks invariants across all members after each step, and reports the guarantee that the step
//! violates. The recorded facts persist across crashes of members.

mod commit_floors;
mod disk_image;
#[cfg_attr(
    not(madsim),
    expect(dead_code, reason = "the world reports most of them")
)]
pub(crate) mod guarantees;
pub mod relevant;
pub(crate) mod resends;
pub mod roster;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fated_core::{
    kernel::{Digest, EntryId, LogIndex, MemberId, Term},
    node::{
        Node,
        wire::{self, Frame},
    },
    raft::{Body, ConfState, Entry, EntryKind, Message, Raft, Role},
    watch,
};
use fated_proto::fated::command::{Command, command};
pub use fated_sim_engine::trace;
use prost::Message as _;

pub use self::disk_image::DiskImage;
use self::{commit_floors::CommitFloors, resends::ResendModel, roster::Roster};
use crate::{counters::Counters, device::store::Store};

/// Violation of a guarantee.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// Name of the guarantee.
    pub guarantee: String,
    /// Description of the observation.
    pub message: String,
    /// Virtual time of the violation. `None` if it was found at the end of the run.
    pub at: Option<u64>,
}

impl Violation {
    /// Creates a violation without a time.
    pub fn new(guarantee: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            guarantee: guarantee.into(),
            message: message.into(),
            at: None,
        }
    }

    /// Sets the time at which the violation is observable.
    #[must_use]
    pub fn shown_at(mut self, nanos: u64) -> Self {
        self.at = Some(nanos);
        self
    }
}

type Verdict = Result<(), Violation>;

/// Facts observed during the run.
#[derive(Default, Debug)]
pub struct Observer {
    /// Whether the members receive wrong state hashes.
    pub expects_corruption: bool,
    /// Leader of each term, unless it was replaced within one turn.
    pub leaders: BTreeMap<Term, MemberId>,
    votes: BTreeMap<(MemberId, Term), MemberId>,
    /// Digest of each entry. `before` contains the preceding entry.
    entries: BTreeMap<EntryId, u64>,
    before: BTreeMap<EntryId, EntryId>,
    /// Committed log of the cluster.
    committed_ids: BTreeMap<LogIndex, EntryId>,
    /// Highest commit index that members have reached in each term.
    reached: BTreeMap<Term, LogIndex>,
    /// Committed entries, with the time at which each was first known to be committed. Commands
    /// have no envelope, and skipped ones have no data.
    pub log: BTreeMap<LogIndex, (u64, Entry)>,
    /// Virtual time of the current turn.
    pub now: u64,
    /// State hash after each applied index, and the first member that had it.
    states: BTreeMap<LogIndex, (u64, MemberId)>,
    /// Last entry that each member reported as durable.
    durable: BTreeMap<MemberId, EntryId>,
    /// Last durable entry that must exist after a restart. Absent while a snapshot is being
    /// received.
    claimed: BTreeMap<MemberId, EntryId>,
    /// Highest term that each member has confirmed to others.
    promised: BTreeMap<MemberId, Term>,
    commit_floors: CommitFloors,
    /// Members that have lost their log. They replace an unknown vote by one for themselves.
    forgetful: BTreeSet<MemberId>,
    /// Rolled-back members to which no peer has reported the loss yet. They cannot avoid a campaign
    /// in a term in which they have voted. Their own vote is checked if they become leader.
    unaware_of_loss: BTreeSet<MemberId>,
    /// Last durable entry of a member before its damage or rollback. A leader may still count it.
    durable_before_loss: BTreeMap<MemberId, EntryId>,
    observations: BTreeMap<MemberId, MemberObservation>,
    /// Time of the last election.
    pub elected_at: u64,
    /// Term in which each lease was granted.
    leases: BTreeMap<i64, Term>,
    /// Cluster membership.
    pub roster: Roster,
    pub(crate) resends: ResendModel,
    /// Configurations in which the newest entry may have been committed.
    bases: Vec<ConfState>,
    /// Whether a configuration change took effect in the last turn.
    pub change_applied: bool,
}

/// State of a member after its last turn in the current run.
#[derive(Clone, Copy, Default, Debug)]
struct MemberObservation {
    term: Term,
    commit: LogIndex,
    applied: LogIndex,
    leading: bool,
    has_amnesia: bool,
    last: EntryId,
    barriers: u64,
    failovers: u64,
    resent: u64,
    watches: watch::HubCounters,
    compacting: bool,
    /// Last configuration change in its log.
    change: Option<EntryId>,
}

impl Observer {
    /// Returns the highest committed index.
    pub fn committed(&self) -> LogIndex {
        self.committed_ids
            .keys()
            .next_back()
            .copied()
            .unwrap_or_default()
    }

    /// Returns the state hash after an index, if a member was observed there.
    pub fn state_at(&self, index: LogIndex) -> Option<u64> {
        self.states.get(&index).map(|(hash, _)| *hash)
    }

    /// Clears the volatile state of a member that starts.
    pub fn on_boot(&mut self, member: MemberId) {
        self.observations.remove(&member);
        self.roster.on_boot(member);
    }

    /// Truncates the recorded log after the loss of all members but one. What counts is the log of
    /// the remaining member: entries that it reported as durable, and following committed entries
    /// that are on its disk.
    pub fn begin_anew(&mut self, left: &DiskImage<'_>) {
        let called = self.durable_of(left.member);
        let on_disk = self.committed_ids.range(called.index.next()..);
        let on_disk = on_disk.take_while(|(_, id)| left.holds(**id) == Ok(true));
        let last = on_disk.last().map_or(called, |(_, id)| *id);
        let member = left.member;
        let next_index = last.index.next();
        self.committed_ids.split_off(&next_index);
        for reached in self.reached.values_mut() {
            *reached = last.index.min(*reached);
        }
        self.log.split_off(&next_index);
        self.states.split_off(&next_index);
        self.roster.begin_anew(last.index);
        self.resends.truncate(last.index);
        self.bases = vec![ConfState::of_voters([member])];
    }

    /// Returns the last entry that a member reported as durable.
    pub fn durable_of(&self, member: MemberId) -> EntryId {
        self.durable.get(&member).copied().unwrap_or_default()
    }

    /// Records the durable entries of a member that halts for damage. It may have acknowledged
    /// them in this turn, whose other state is incomplete.
    pub fn on_damage(&mut self, raft: &Raft) {
        self.durable_before_loss.insert(raft.id(), raft.durable());
    }

    /// Records the entries that a member has committed in the turn in which it halts for a fault.
    /// It may have sent their responses.
    pub fn on_failed_turn(&mut self, node: &Node<Store>, counters: &mut Counters) -> Verdict {
        let (member, raft, known) = (node.member(), node.raft(), self.committed());
        if raft.committed() <= known {
            return Ok(());
        }
        self.durable.insert(member, raft.durable());
        self.on_commit(node, known, counters)
    }

    /// Releases a member that starts after a loss of data from the promises that it admits to have
    /// lost. After a rollback, it learns of the loss only from the other members.
    pub fn on_data_loss(&mut self, raft: &Raft, is_rolled_back: bool) {
        let member = raft.id();
        if is_rolled_back {
            let durable = self.durable_of(member);
            let before = self.durable_before_loss.entry(member).or_default();
            *before = durable.max(*before);
            self.unaware_of_loss.insert(member);
        }
        if raft.amnesia().is_some() || is_rolled_back {
            self.claimed.remove(&member);
        }
        if !raft.has_bounds() || is_rolled_back {
            self.promised.remove(&member);
            self.forgetful.insert(member);
            // A campaign whose requests were lost has left no trace at the other members.
            self.votes
                .retain(|(voter, _), voted| (*voter, *voted) != (member, member));
        }
    }

    /// Checks that a started member has everything that it confirmed to others. A member with a
    /// damaged disk may refuse to start, but must not start with missing data.
    pub fn on_booted(&mut self, node: &Node<Store>) -> Verdict {
        let counter = "resend: duplicate skipped after a restart";
        (self.resends).on_loaded(node.member(), node.machine().applied_index(), counter);
        self.check_booted(node)
    }

    /// Checks that a member starts with all that it has promised, and with a state of the cluster.
    pub fn check_booted(&self, node: &Node<Store>) -> Verdict {
        let (member, raft, machine) = (node.member(), node.raft(), node.machine());
        if self
            .state_at(machine.applied_index())
            .is_some_and(|it| it != machine.state_hash())
        {
            let message = format!("{member:x?} starts with another state");
            return Err(Violation::new("one state after one index", message));
        }
        if let Some(claimed) = self.claimed.get(&member)
            && raft.durable() < *claimed
        {
            let message = format!(
                "{member:x?} reported {claimed:?} as durable and restarts with {:?}",
                raft.durable()
            );
            return Err(Violation::new("what was durable comes back", message));
        }
        let promised = self.promised.get(&member).copied().unwrap_or_default();
        let voted = self.votes.get(&(member, promised)).copied();
        let abstains = self.forgetful.contains(&member) && raft.vote() == Some(member);
        let voted = voted.filter(|_| !abstains);
        let kept = raft.term() > promised
            || (raft.term() == promised && (voted.is_none() || raft.vote() == voted));
        if !kept {
            let message = format!(
                "{member:x?} voted for {voted:x?} in term {promised:?} and restarts in term {:?} \
                 with a vote for {:x?}",
                raft.term(),
                raft.vote()
            );
            return Err(Violation::new("a promise outlives a restart", message));
        }
        self.commit_floors.check(raft)
    }

    /// Counts interrupted operations of a member that stops.
    pub fn on_end(&mut self, member: MemberId, counters: &mut Counters) {
        let Some(previous) = self.observations.remove(&member) else {
            return;
        };
        if previous.compacting {
            counters.hit("compaction: interrupted by the end of a run");
        }
        if previous.leading && previous.last.index > previous.commit {
            counters.hit("raft: leader lost with proposals in flight");
        }
        if let Some(change) = previous.change
            && let Some(name) = roster::stage_counter(change, previous.commit, previous.applied)
        {
            counters.hit(name);
        }
    }

    /// Checks a member after its turn.
    pub fn on_turn(&mut self, node: &Node<Store>, counters: &mut Counters) -> Verdict {
        let (member, raft) = (node.member(), node.raft());
        let known = self.observations.get(&member).copied();
        let previous = known.unwrap_or_default();
        let leading = raft.role() == Role::Leader;
        if raft.term() < previous.term {
            let message = format!(
                "{member:x?} went from term {:?} to {:?}",
                previous.term,
                raft.term()
            );
            return Err(Violation::new("a term never goes back", message));
        }
        // Requests of the turn that revealed the loss may precede the report.
        if previous.has_amnesia {
            self.unaware_of_loss.remove(&member);
        }
        // A leader may still count the acknowledgments from before a loss.
        let lost = self
            .durable
            .get(&member)
            .filter(|_| raft.amnesia().is_some());
        self.durable.insert(
            member,
            raft.durable().max(lost.copied().unwrap_or_default()),
        );
        if raft.durable().index > raft.first().index {
            self.claimed.insert(member, raft.durable());
        } else {
            self.claimed.remove(&member);
        }
        // A sole voter wins before its vote is durable. Until then it sends and commits nothing.
        let conf = raft.conf_state();
        let needs_votes = conf.voters.len() > 1 || !conf.voters_outgoing.is_empty();
        if leading && (needs_votes || raft.durable().term == raft.term()) {
            let first = *self.leaders.entry(raft.term()).or_insert(member);
            if first != member {
                let message = format!("{first:x?} and {member:x?} lead term {:?}", raft.term());
                return Err(Violation::new("election safety", message));
            }
        }
        if leading && !(previous.leading && previous.term == raft.term()) {
            counters.hit("raft: leader elected");
            self.elected_at = self.now;
            self.on_leader(node)?;
        }
        count_changes(&previous, node, counters);
        if raft.committed() < previous.commit {
            let message = format!(
                "{member:x?} went from {} to {}",
                previous.commit,
                raft.committed()
            );
            return Err(Violation::new("a commit index never goes back", message));
        }
        if raft.committed() > previous.commit {
            self.on_commit(node, previous.commit, counters)?;
        }
        if leading {
            self.roster.one_change(node, previous.last.index)?;
            if raft.last() != previous.last {
                self.commit_floors.0.insert(raft.last(), previous.commit);
            }
        }
        self.count_failover(known, node, counters);
        let applied_before = known.map(|previous| previous.applied);
        self.change_applied = self.roster.on_turn(node, applied_before, counters)?;
        let applied = node.machine().applied_index();
        if applied > previous.applied {
            let hash = node.machine().state_hash();
            let (known, first) = *self.states.entry(applied).or_insert((hash, member));
            if known != hash {
                let message = format!(
                    "after index {applied}, {member:x?} holds {hash:016x} and {first:x?} \
                     {known:016x}"
                );
                return Err(Violation::new("one state after one index", message));
            }
        }
        if node.is_corrupt() && !self.expects_corruption {
            let message = format!("{member:x?} reports its own state as corrupt");
            return Err(Violation::new("no false alarm about corruption", message));
        }
        let (term, commit) = (raft.term(), raft.committed());
        let now = MemberObservation {
            term,
            commit,
            applied,
            leading,
            has_amnesia: raft.amnesia().is_some(),
            last: raft.last(),
            barriers: node.barriers_repeated(),
            failovers: node.failovers(),
            resent: node.proposals_resent(),
            watches: node.watch_counters(),
            compacting: node.machine().store().compaction_running(),
            change: roster::last_change(node, previous.change, previous.last),
        };
        self.observations.insert(member, now);
        Ok(())
    }

    /// Returns the last configuration change in a member's log, if it is not committed.
    pub fn uncommitted_conf_change(&self, node: &Node<Store>) -> Option<EntryId> {
        let change = self.observations.get(&node.member())?.change?;
        (change.index > node.raft().committed()).then_some(change)
    }

    /// Counts the failovers, resends and duplicates of a turn.
    fn count_failover(
        &mut self,
        known: Option<MemberObservation>,
        node: &Node<Store>,
        counters: &mut Counters,
    ) {
        let (member, previous) = (node.member(), known.unwrap_or_default());
        if node.failovers() > previous.failovers {
            counters.hit("failover: started");
            let mut running = self.observations.values();
            if running.any(|other| other.leading && other.term == previous.term) {
                counters.hit("failover: started on wrong evidence");
            }
        }
        if node.proposals_resent() > previous.resent {
            counters.add(
                "resend: write sent again",
                node.proposals_resent() - previous.resent,
            );
        }
        let (first, applied) = (node.raft().first().index, node.machine().applied_index());
        if known.is_some() && first > previous.last.index {
            let counter = "resend: duplicate skipped after a snapshot";
            self.resends.on_loaded(member, first, counter);
        }
        if applied > previous.applied {
            let entries = previous.applied.next()..applied.next();
            self.resends.on_applied(member, entries, counters);
        }
    }

    fn on_leader(&mut self, node: &Node<Store>) -> Verdict {
        let (member, raft) = (node.member(), node.raft());
        let voted = |voter| *self.votes.get(&(voter, raft.term())).unwrap_or(&voter) == member;
        if !self.roster.reached(node, voted) {
            let message = format!(
                "{member:x?} leads term {:?} of {:?} without the votes of a quorum",
                raft.term(),
                raft.conf_state()
            );
            let guarantee = "a leader has the votes of a quorum";
            return Err(Violation::new(guarantee, message));
        }
        // Delayed votes may elect a leader of an old term. It need not have entries that were
        // committed in later terms.
        let earlier = self.reached.range(..raft.term()).map(|(_, index)| *index);
        let required_index = earlier.max().unwrap_or_default();
        if let Some((index, id)) = self.committed_ids.range(..=required_index).next_back()
            && *index > raft.first().index
            && raft.term_at(*index) != Some(id.term)
        {
            let message = format!(
                "{member:x?} leads term {:?} without committed {id:?}: its log ends with {:?}",
                raft.term(),
                raft.last()
            );
            return Err(Violation::new("leader completeness", message));
        }
        Ok(())
    }

    fn on_commit(
        &mut self,
        node: &Node<Store>,
        before: LogIndex,
        counters: &mut Counters,
    ) -> Verdict {
        let (member, raft) = (node.member(), node.raft());
        let commit = raft.committed();
        let known = self.committed();
        let mut index = before.max(raft.first().index).next();
        while index <= commit {
            let term = raft
                .term_at(index)
                .expect("committed entries are in the log");
            let id = EntryId::new(term, index);
            let first = *self.committed_ids.entry(index).or_insert(id);
            if first != id {
                let message = format!("{member:x?} commits {id:?} where {first:?} was committed");
                return Err(Violation::new("state-machine safety", message));
            }
            index = index.next();
        }
        let reached = self.reached.entry(raft.term()).or_default();
        *reached = commit.max(*reached);
        let from = known.max(raft.first().index).next();
        if from <= commit {
            for mut entry in raft.entries(from, commit, usize::MAX) {
                self.resends.resolve(&mut entry, &self.roster, counters)?;
                self.count_entry(&entry, counters);
                self.log.insert(entry.id.index, (self.now, entry));
            }
        }
        if commit > known {
            self.bases = self.roster.bases(node);
        }
        if raft.role() == Role::Leader && commit > known {
            self.check_quorum_durable(node)?;
            let term = raft.term_at(known.next().max(raft.first().index));
            if term.is_some_and(|term| term < raft.term()) {
                counters.hit("raft: older term committed behind a new entry");
            }
            if raft.durable().index < commit {
                counters.hit("raft: committed before the own disk");
            }
        }
        Ok(())
    }

    /// Counts expired leases, which are visible only as log entries.
    fn count_entry(&mut self, entry: &Entry, counters: &mut Counters) {
        if entry.kind != EntryKind::Normal || entry.data.is_empty() {
            return;
        }
        let Ok(command) = Command::decode(entry.data.clone()) else {
            return;
        };
        match command.body {
            Some(command::Body::LeaseGrant(grant)) => {
                self.leases.insert(grant.id, entry.id.term);
            }
            Some(command::Body::LeaseRevoke(revoke)) if revoke.expired => {
                for id in revoke.ids {
                    counters.hit("lease: ended by the leader");
                    let granted = self.leases.remove(&id);
                    if granted.is_some_and(|term| term < entry.id.term) {
                        counters.hit("lease: ended under a later leader than it was granted");
                    }
                }
            }
            _ => {}
        }
    }

    /// Checks that committed entries are durable on a quorum. A leader commits only entries of its
    /// own term, so a member that has its log up to that entry has all earlier ones.
    fn check_quorum_durable(&self, node: &Node<Store>) -> Verdict {
        let raft = node.raft();
        let (term, commit) = (raft.term(), raft.committed());
        let covers_commit =
            |id: &EntryId| id.term > term || (id.term == term && id.index >= commit);
        let holds = |member| {
            let known = [&self.durable, &self.durable_before_loss];
            known
                .iter()
                .any(|ids| ids.get(&member).is_some_and(covers_commit))
        };
        if !self.roster.reached(node, holds) {
            let message = format!(
                "{:x?} commits index {commit} of term {term:?} in {:?}, durable is {:?}",
                node.member(),
                raft.conf_state(),
                self.durable
            );
            let guarantee = "committed means durable on a quorum";
            return Err(Violation::new(guarantee, message));
        }
        Ok(())
    }

    /// Checks a frame that a member sends.
    pub fn on_frame(&mut self, bytes: &Bytes, counters: &mut Counters) -> Verdict {
        match wire::decode(bytes.clone()) {
            Some(Frame::Raft(message)) => self.on_message(&message, counters),
            Some(Frame::Peer(_)) => Ok(()),
            None => Err(Violation::new(
                "what a member sends can be read",
                format!("{bytes:?}"),
            )),
        }
    }

    fn on_message(&mut self, message: &Message, counters: &mut Counters) -> Verdict {
        let voted = match &message.body {
            Body::Vote { .. } if self.unaware_of_loss.contains(&message.from) => None,
            Body::Vote { .. } => Some(message.from),
            Body::VoteReply { granted: true, .. } => Some(message.to),
            Body::Append { prev, entries, .. } => {
                self.record_entries(*prev, entries)?;
                None
            }
            Body::PreVoteReply { granted: false, .. } => {
                counters.hit("raft: pre-vote refused");
                None
            }
            Body::AppendReject { .. } => {
                self.record_confirmed_term(message);
                counters.hit("raft: append refused");
                None
            }
            Body::TimeoutNow => {
                counters.hit("raft: leadership handed over");
                None
            }
            Body::AppendReply { .. } => {
                self.record_confirmed_term(message);
                None
            }
            Body::VoteReply { granted: false, .. }
            | Body::PreVote { .. }
            | Body::PreVoteReply { granted: true, .. }
            | Body::Heartbeat { .. }
            | Body::HeartbeatReply { .. }
            | Body::Propose { .. }
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. }
            | Body::TransferLeader { .. } => None,
        };
        if let Some(voted) = voted {
            self.record_confirmed_term(message);
            let key = (message.from, message.term);
            let first = *self.votes.entry(key).or_insert(voted);
            if first != voted {
                let message = format!(
                    "{:x?} votes for {first:x?} and {voted:x?} in term {:?}",
                    message.from, message.term
                );
                return Err(Violation::new("one vote in a term", message));
            }
        }
        Ok(())
    }

    /// Records that the sender has confirmed its term, which must therefore be durable.
    fn record_confirmed_term(&mut self, message: &Message) {
        let promised = self.promised.entry(message.from).or_default();
        *promised = message.term.max(*promised);
    }

    fn record_entries(&mut self, prev: EntryId, entries: &[Entry]) -> Verdict {
        let mut before = prev;
        for entry in entries {
            let mut digest = Digest::EMPTY;
            digest.number(entry.kind as u64);
            digest.bytes(&entry.data);
            let known = *self.entries.entry(entry.id).or_insert(digest.value());
            let follows = *self.before.entry(entry.id).or_insert(before);
            if known != digest.value() || follows != before {
                let message = format!(
                    "two entries are {:?}, or it follows both {follows:?} and {before:?}",
                    entry.id
                );
                return Err(Violation::new("log matching", message));
            }
            before = entry.id;
        }
        Ok(())
    }

    /// Checks that the newest committed entry is on the disks of a quorum.
    pub fn check_disks(&self, disks: &[DiskImage<'_>], counters: &mut Counters) -> Verdict {
        let Some((_, newest)) = self.committed_ids.last_key_value() else {
            return Ok(());
        };
        counters.hit("check: disks read for committed entries");
        let mut without = BTreeSet::new();
        let mut message = String::new();
        for disk in disks {
            let holds = disk.holds(*newest);
            if !disk.gone && holds != Ok(true) {
                without.insert(disk.member);
            }
            message += &format!("{:x?}: {holds:?}; ", disk.member);
        }
        // Members with lost or damaged disks help no candidate without the entry, so they count.
        let has_quorum = |base| roster::reached(base, |id| !without.contains(&id));
        if !self.bases.is_empty() && !self.bases.iter().any(has_quorum) {
            let bases = &self.bases;
            let message = format!("{newest:?}, committed on {bases:?}, is missing: {message}");
            return Err(Violation::new("what was committed is durable", message));
        }
        Ok(())
    }
}

/// Counts changes between two turns of a member.
fn count_changes(previous: &MemberObservation, node: &Node<Store>, counters: &mut Counters) {
    let raft = node.raft();
    if previous.leading && raft.role() != Role::Leader {
        counters.hit("raft: leader stepped down");
        if previous.last.index > raft.committed() {
            counters.hit("raft: leader lost with proposals in flight");
        }
        if raft.term() == previous.term && raft.conf_state().voters.contains(&node.member()) {
            counters.hit("raft: leader stepped down for want of a quorum");
        }
    }
    if node.machine().has_unfinished_entry() {
        counters.hit("apply: turn ends within a deletion");
    }
    node.divided_work().for_each(|name| counters.hit(name));
    let last = previous.last;
    let first = raft.first().index;
    if last.index > first && raft.term_at(last.index) != Some(last.term) {
        counters.hit("raft: uncommitted tail cut");
    }
    let repeated = node.barriers_repeated() - previous.barriers;
    counters.add("read: barrier started again", repeated);
    let (old, new) = (previous.watches, node.watch_counters());
    counters.add("watch: caught up", new.caught_up - old.caught_up);
    counters.add("watch: fell behind", new.fell_behind - old.fell_behind);
    counters.add("watch: set back by a snapshot", new.set_back - old.set_back);
}
