//! Tests of single rules of the Raft core. Each drives one member with hand-written messages.
//! `tests/raft` tests whole clusters.

mod amnesia;
mod configuration;
mod elections;
mod failover;
mod input;
mod log;
mod proposals;
mod replication;

use bytes::Bytes;

use super::{
    Body, ConfState, Config, Entry, EntryKind, HardState, Message, Output, ProgressView, Raft,
    RecoveredState, Role, SnapshotMeta,
};
use crate::kernel::{Entropy, EntryId, LogIndex, MemberId, Term};

const ELECTION_TICKS: u32 = 10;
const HEARTBEAT_TICKS: u32 = 3;

fn id(number: u64) -> MemberId {
    MemberId::new(number)
}

fn at(term: u64, index: u64) -> EntryId {
    EntryId::new(Term::new(term), LogIndex::new(index))
}

fn entry(term: u64, index: u64) -> Entry {
    Entry {
        id: at(term, index),
        kind: EntryKind::Normal,
        data: Bytes::new(),
    }
}

fn config(own: u64) -> Config {
    Config::new(id(own), ELECTION_TICKS, HEARTBEAT_TICKS)
}

fn voters(count: u64) -> ConfState {
    ConfState::of_voters((1..=count).map(id))
}

fn snapshot(term: u64, index: u64) -> SnapshotMeta {
    SnapshotMeta {
        id: at(term, index),
        conf_state: voters(3),
    }
}

/// Returns a follower in term 1 whose log has the uncommitted entries 1 and 2.
fn follower_with(config: Config, conf_state: ConfState) -> Raft {
    let recovered = RecoveredState {
        hard_state: HardState {
            term: Term::new(1),
            ..HardState::default()
        },
        entries: vec![entry(1, 1), entry(1, 2)],
        ..RecoveredState::fresh(conf_state)
    };
    Raft::new(config, recovered, Entropy::from_seed(1))
}

fn follower(own: u64, count: u64) -> Raft {
    follower_with(config(own), voters(count))
}

/// Returns the leader 1 of term 2. Its entry 3 is durable, and no follower has replied.
fn new_leader_with(config: Config, count: u64) -> Raft {
    let mut raft = follower_with(config, voters(count));
    raft.campaign();
    for from in 2..=count {
        raft.receive(from, 2, pre_vote_reply(true));
    }
    for from in 2..=count {
        raft.receive(from, 2, vote_reply(true));
    }
    raft.flush();
    assert_eq!(raft.role(), Role::Leader);
    raft
}

/// Returns the same leader after all followers have entry 3, and it is applied.
fn leader_with(config: Config, count: u64) -> Raft {
    let mut raft = new_leader_with(config, count);
    for from in 2..=count {
        raft.receive(from, 2, append_reply(2, 3));
    }
    raft.apply();
    raft
}

fn leader(count: u64) -> Raft {
    leader_with(config(1), count)
}

fn pre_vote_reply(granted: bool) -> Body {
    let commit = EntryId::ZERO;
    Body::PreVoteReply { granted, commit }
}

fn vote_reply(granted: bool) -> Body {
    let commit = EntryId::ZERO;
    Body::VoteReply { granted, commit }
}

fn vote(last: EntryId) -> Body {
    let transfer = false;
    Body::Vote { last, transfer }
}

fn heartbeat(commit: u64) -> Body {
    let commit = LogIndex::new(commit);
    Body::Heartbeat { commit, round: 0 }
}

fn append(prev: EntryId, entries: Vec<Entry>, commit: u64) -> Body {
    let commit = LogIndex::new(commit);
    Body::Append {
        prev,
        entries,
        commit,
    }
}

fn append_reply(term: u64, index: u64) -> Body {
    let matched = at(term, index);
    Body::AppendReply { matched }
}

fn append_reject(rejected: u64, hint: EntryId) -> Body {
    let rejected = LogIndex::new(rejected);
    Body::AppendReject { rejected, hint }
}

impl Raft {
    fn receive(&mut self, from: u64, term: u64, body: Body) {
        self.step(Message {
            from: id(from),
            to: self.id(),
            term: Term::new(term),
            body,
        });
        self.check();
    }

    fn ticks(&mut self, count: u32) {
        (0..count).for_each(|_| self.tick());
    }

    /// Takes the output and reports its entries as durable.
    fn flush(&mut self) -> Output {
        let output = self.take_output();
        if let Some(last) = output.append.last() {
            self.on_durable(last.id);
        }
        self.check();
        output
    }

    /// Returns the receiver and the body of each message in the output.
    fn sent(&mut self) -> Vec<(u64, Body)> {
        let output = self.flush();
        let messages = output.messages.into_iter().chain(output.after_append);
        messages.map(|one| (one.to.get(), one.body)).collect()
    }

    /// Returns the receivers of the messages of one kind.
    fn receivers(&mut self, name: &str) -> Vec<u64> {
        let sent = self.sent().into_iter();
        sent.filter(|(_, body)| body.name() == name)
            .map(|(to, _)| to)
            .collect()
    }

    /// Reports all committed entries as applied, and drops the other output.
    fn apply(&mut self) {
        while self.has_output() {
            if let Some(last) = self.flush().apply.last() {
                self.on_applied(last.id.index);
            }
        }
    }

    fn progress_of(&self, member: u64) -> ProgressView {
        self.progress().find(|(of, _)| *of == id(member)).unwrap().1
    }
}
