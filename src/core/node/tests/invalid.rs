//! Goal: input of a peer that Raft rejects as invalid is no evidence of lost entries.

use super::*;
use crate::{
    kernel::{EntryId, LogIndex, SnapshotId, Term},
    raft::{Raft, SnapshotMeta},
};

/// Returns a running cluster with its leader and a follower.
fn started() -> (TestCluster, usize, usize) {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(3 * SECOND);
    let leader = world.leader().unwrap();
    (world, leader, (leader + 1) % 3)
}

/// Returns the id of the last entry with the invalid term zero.
fn without_term(raft: &Raft) -> EntryId {
    let (term, index) = (Term::ZERO, raft.last().index);
    EntryId { term, index }
}

fn assert_is_ignored(invalid: fn(&Raft) -> (Term, Body)) {
    let (mut world, leader, follower) = started();
    let (term, body) = invalid(world.members[follower].node.as_ref().unwrap().raft());
    let (from, to) = (id_of(leader), id_of(follower));
    let bytes = crate::node::wire::encode_raft(&Message {
        from,
        to,
        term,
        body,
    });
    let links = world.links.iter();
    let links = links.filter(|((at, _), (peer, _))| (*at, *peer) == (follower, leader));
    let frames = Vec::from_iter(links.map(|((_, link), _)| Event::Frame {
        link: *link,
        bytes: bytes.clone(),
    }));
    assert!(!frames.is_empty());
    world.step(follower, frames);
    let node = world.members[follower].node.as_ref().unwrap();
    assert_eq!(node.raft().amnesia(), None);
    world.put(follower, "key", "value").unwrap();
}

#[test]
fn an_invalid_append_does_not_make_a_follower_ignore_its_leader() {
    assert_is_ignored(|raft| {
        let (prev, entries, commit) = (without_term(raft), Vec::new(), raft.committed());
        (
            raft.term(),
            Body::Append {
                prev,
                entries,
                commit,
            },
        )
    });
}

#[test]
fn an_invalid_heartbeat_starts_no_refill() {
    assert_is_ignored(|_| {
        let commit = LogIndex::new(1000);
        (Term::ZERO, Body::Heartbeat { commit, round: 0 })
    });
}

#[test]
fn an_invalid_snapshot_is_no_sign_of_another_history() {
    let (mut world, leader, follower) = started();
    let node = world.members[follower].node.as_mut().unwrap();
    let raft = node.consensus.raft();
    let input = ConsensusInput::Restore {
        snapshot: SnapshotId::new(1),
        meta: SnapshotMeta {
            id: without_term(raft),
            conf_state: raft.conf_state().clone(),
        },
        from: id_of(leader),
        term: raft.term(),
    };
    Outbox::of(Instant::default(), |cx| {
        node.divergence.drops_snapshot(&input, raft, cx);
    });
    assert!(!node.divergence.persists(raft));
}
