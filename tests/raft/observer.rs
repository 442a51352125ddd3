//! Checks the guarantees of Raft with access to the state of all members, and reports the violated
//! one.
//!
//! Records all leaders, votes, entries and commits across crashes, so a violation is reported in
//! the step that causes it.

use std::collections::{BTreeMap, BTreeSet};

use fated_core::{
    kernel::{EntryId, LogIndex, MemberId, ReadId, Term},
    raft::{Body, ConfState, Entry, EntryKind, Message, Role, quorum},
};

use super::world::SimCluster;

/// History of the cluster.
#[derive(Default)]
pub struct Observer {
    leaders: BTreeMap<Term, MemberId>,
    votes: BTreeMap<(MemberId, Term), MemberId>,
    terms: BTreeMap<MemberId, Term>,
    /// Content of each entry, and the id of its predecessor when it was appended.
    entries: BTreeMap<EntryId, Entry>,
    predecessors: BTreeMap<EntryId, EntryId>,
    /// The committed log of the cluster.
    pub ledger: BTreeMap<LogIndex, EntryId>,
    /// State digest and configuration after each applied index.
    applied: BTreeMap<LogIndex, (u64, ConfState)>,
    /// Data of applied proposals. Each may occur only once.
    payloads: BTreeMap<Vec<u8>, LogIndex>,
    /// Commit index at the start of each read, by member, boot and read id.
    reads: BTreeMap<(MemberId, u64, ReadId), LogIndex>,
    /// Event counts, which show that a run was meaningful.
    pub event_counts: BTreeMap<&'static str, u64>,
    known_leaderships: BTreeSet<(MemberId, Term)>,
}

impl Observer {
    /// Declares that the log is committed and compacted up to this entry at the start.
    pub fn set_log_start(&mut self, id: EntryId) {
        if !id.index.is_zero() {
            self.ledger.insert(id.index, id);
        }
    }

    /// Counts an event.
    pub fn count(&mut self, event: &'static str) {
        *self.event_counts.entry(event).or_default() += 1;
    }

    /// Records the start of a read. Everything committed so far may have been acknowledged to a
    /// client.
    pub fn record_read_start(&mut self, member: MemberId, boot: u64, read: ReadId) {
        let floor = self.committed();
        let before = self.reads.insert((member, boot, read), floor);
        assert!(before.is_none(), "a read name was used twice in a boot");
    }

    /// Returns the highest index committed on any member.
    pub fn committed(&self) -> LogIndex {
        self.ledger.keys().next_back().copied().unwrap_or_default()
    }

    /// Checks all guarantees after a step.
    pub fn check(&mut self, world: &mut SimCluster) {
        for (member, entries, before) in std::mem::take(&mut world.written) {
            for entry in &entries {
                assert!(
                    before.is_none_or(|committed| entry.id.index > committed),
                    "{member} rewrites {:?} below its commit index",
                    entry.id
                );
            }
        }
        for entries in std::mem::take(&mut world.persisted) {
            self.record_entries(&entries);
        }
        for message in std::mem::take(&mut world.left) {
            self.check_message(&message);
            self.check_promise_is_durable(world, &message);
        }
        for id in world.ids() {
            self.check_member(world, id);
        }
        for applied in std::mem::take(&mut world.applied) {
            let committed = self.ledger.get(&applied.entry.id.index);
            assert_eq!(
                committed,
                Some(&applied.entry.id),
                "state-machine safety: {:?} applied what is not committed",
                applied.member
            );
            self.check_applied_entry(&applied.entry, (applied.state.digest, applied.state.conf));
        }
        for id in world.ids() {
            let boot = world.member(id).boots;
            for read in std::mem::take(&mut world.member_mut(id).reads) {
                let floor = self.reads.get(&(id, boot, read.id));
                let floor = floor.expect("the read was requested in this boot");
                assert!(
                    read.index >= *floor,
                    "linearizable reads: {id} got {} after {floor} was committed",
                    read.index
                );
                self.count("read answered");
            }
        }
    }

    /// Records entries that a member has written to disk or sent to another member. They are
    /// permanent from then on. (A sole voter that loses its memory may lead the same term again.
    /// Entries that existed only in its memory leave no trace.)
    fn record_entries(&mut self, entries: &[Entry]) {
        for entry in entries {
            let known = self
                .entries
                .entry(entry.id)
                .or_insert_with(|| entry.clone());
            assert_eq!(known, entry, "log matching: one id, two entries");
        }
        for pair in entries.windows(2) {
            let before = self.predecessors.entry(pair[1].id).or_insert(pair[0].id);
            assert_eq!(
                *before, pair[0].id,
                "log matching: one entry, two histories"
            );
        }
    }

    fn check_message(&mut self, message: &Message) {
        let voted = match &message.body {
            Body::Vote { .. } => Some(message.from),
            Body::VoteReply { granted: true, .. } => Some(message.to),
            _ => None,
        };
        if let Some(voted) = voted {
            let vote = self.votes.entry((message.from, message.term));
            assert_eq!(
                *vote.or_insert(voted),
                voted,
                "vote once: two votes in a term"
            );
        }
        match &message.body {
            Body::AppendReject { .. } => self.count("append refused"),
            Body::PreVoteReply { granted: false, .. } => self.count("pre-vote refused"),
            Body::Append { entries, .. } => self.record_entries(entries),
            Body::TimeoutNow => self.count("transfer told"),
            _ => {}
        }
    }

    /// Checks that a vote or an acknowledgement is durable on the sender's disk before it is sent.
    fn check_promise_is_durable(&self, world: &SimCluster, message: &Message) {
        let disk = &world.member(message.from).disk;
        match &message.body {
            Body::Vote { .. } | Body::VoteReply { granted: true, .. } => {
                let voted = match message.body {
                    Body::Vote { .. } => message.from,
                    _ => message.to,
                };
                let durable = (disk.hard_state.term, disk.hard_state.vote);
                assert!(
                    durable == (message.term, Some(voted)) || durable.0 > message.term,
                    "a vote leaves before it is durable: {message:?}, durable {durable:?}"
                );
            }
            Body::AppendReply { matched } => assert!(
                disk.id_at(matched.index) == Some(*matched) || matched.index <= disk.first.index,
                "an acknowledgement leaves before the entry is durable: {message:?}"
            ),
            _ => {}
        }
    }

    fn check_member(&mut self, world: &SimCluster, id: MemberId) {
        let member = world.member(id);
        let disk_term = member.disk.hard_state.term;
        let term = self.terms.entry(id).or_default();
        assert!(disk_term >= *term, "{id}: the durable term goes back");
        *term = disk_term;
        let Some(raft) = &member.raft else { return };
        raft.check();
        if raft.role() == Role::Leader {
            let leader = *self.leaders.entry(raft.term()).or_insert(id);
            assert_eq!(leader, id, "election safety: two leaders of one term");
            if self.known_leaderships.insert((id, raft.term())) {
                self.count("leader elected");
                for (&index, committed) in &self.ledger {
                    let has = raft
                        .term_at(index)
                        .is_none_or(|term| term == committed.term);
                    let long_enough = index <= raft.last().index;
                    assert!(
                        has && long_enough,
                        "leader completeness: {id} lacks {committed:?}"
                    );
                }
            }
        }
        self.check_committed_entries(world, id);
    }

    fn check_committed_entries(&mut self, world: &SimCluster, id: MemberId) {
        let raft = world.member(id).raft.as_ref().expect("running");
        let (known, committed) = (self.committed(), raft.committed());
        // The log of every member must match the ledger up to its commit index.
        let recent = committed.min(known).back(8);
        for (&index, entry) in self.ledger.range(recent..=committed) {
            let term = raft.term_at(index);
            assert!(
                term.is_none_or(|term| term == entry.term),
                "log matching: {id} holds another entry than {entry:?} below its commit index"
            );
        }
        if committed <= known {
            return;
        }
        assert!(
            raft.role() == Role::Leader,
            "{id} commits {committed} before any leader did"
        );
        assert_eq!(
            raft.term_at(committed),
            Some(raft.term()),
            "commit rule (thesis 3.6.2)"
        );
        let newest = EntryId::new(raft.term(), committed);
        let durable = |voter: MemberId| {
            let disk = &world.members.get(&voter)?.disk;
            let proven = disk.id_at(committed) == Some(newest) || disk.first.index >= committed;
            Some(proven)
        };
        let result = quorum::vote(raft.conf_state(), |voter| {
            Some(durable(voter) == Some(true))
        });
        assert_eq!(
            result,
            quorum::VoteResult::Won,
            "commit <= quorum-durable: {id} commits {newest:?}"
        );
        if raft.durable().index < committed {
            self.count("committed before the own disk");
        }
        let mut index = known.next();
        while index <= committed {
            let term = raft
                .term_at(index)
                .expect("uncommitted entries are retained");
            if term < raft.term() {
                self.count("committed an older term");
            }
            self.ledger.insert(index, EntryId::new(term, index));
            index = index.next();
        }
    }

    fn check_applied_entry(&mut self, entry: &Entry, state: (u64, ConfState)) {
        let index = entry.id.index;
        let known = self.applied.entry(index).or_insert_with(|| state.clone());
        assert_eq!(*known, state, "state-machine safety: two states at {index}");
        if entry.kind == EntryKind::ConfChange {
            self.count("configuration changed");
            if state.1.is_joint() {
                self.count("joint entered");
            }
        } else if !entry.data.is_empty() {
            let first = *self.payloads.entry(entry.data.to_vec()).or_insert(index);
            assert_eq!(first, index, "a proposal was applied twice");
        }
    }
}
