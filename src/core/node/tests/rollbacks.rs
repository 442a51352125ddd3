//! Members whose histories differ, as after a rollback of a majority.

use fated_proto::fated::command::{Command, command};

use super::*;
use crate::{
    apply::envelope,
    kernel::{EntryId, LogIndex, Term},
};

/// Returns a cluster that is connected for long enough to change its members, and its leader.
fn started() -> (TestCluster, usize) {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(6 * SECOND);
    let leader = world.leader().unwrap();
    (world, leader)
}

#[test]
fn a_member_writes_again_after_an_entry_of_its_other_run() {
    let (mut world, leader) = started();
    let follower = (leader + 1) % 3;
    let command = Command {
        proposer: id_of(follower).get(),
        body: Some(command::Body::Put(put("other", "run"))),
        ..Command::default()
    };
    let node = world.members[leader].node.as_mut().unwrap();
    let data = envelope::encode(&command, Some(node.raft().last().index.next()));
    node.consensus.raft_mut().propose(data).unwrap();
    world.run_for(SECOND);
    assert_eq!(world.put(follower, "key", "a"), Err(ApiError::Timeout));
    world.put(follower, "key", "b").unwrap();
}

#[test]
fn a_member_that_ignores_the_leader_does_not_count_for_a_removal() {
    let (mut world, leader) = started();
    let (separated, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let node = world.members[separated].node.as_mut().unwrap();
    let raft = node.consensus.raft();
    let append = Message {
        from: id_of(leader),
        to: id_of(separated),
        term: raft.term(),
        body: Body::Append {
            prev: EntryId::new(Term::ZERO, raft.committed()),
            entries: Vec::new(),
            commit: LogIndex::ZERO,
        },
    };
    Outbox::of(Instant::ZERO, |cx| {
        assert!(!node.divergence.admits(&append, raft, cx));
    });
    world.run_for(6 * SECOND);
    let remove = |at: usize| {
        let id = id_of(at).get();
        Request::MemberRemove(rpc::MemberRemoveRequest { id })
    };
    assert_eq!(world.call(leader, remove(other)), Err(ApiError::Unhealthy));
    world.call(leader, remove(separated)).unwrap();
}

/// Goal: empty members cannot outvote a restored one, whose stored hash is still the same.
#[test]
fn no_store_is_sampled_before_its_first_entry() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    let samples = |world: &TestCluster| {
        let node = world.members[0].node.as_ref().unwrap();
        node.applier.store_samples().count()
    };
    world.cut_off.extend(0..3);
    world.run_for(SECOND);
    assert_eq!(samples(&world), 0);
    world.cut_off.clear();
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    assert!(samples(&world) > 0);
}

/// Goal: the only restored member sends no snapshots that its empty peers reject, and names the
/// cause. One further member with data lets it fill the third.
#[test]
fn a_leader_without_a_commit_sends_no_snapshot() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    let restart = |world: &mut TestCluster, at: usize, is_empty: bool| {
        world.kill(at);
        let joined = is_empty.then(|| world.config.initial_members.clone());
        world.members[at] = Member::new(id_of(at), joined);
        world.boot(at);
    };
    let count = |world: &TestCluster, text: &str| {
        let lines = world.logs.iter();
        lines.filter(|(_, it)| it.message.contains(text)).count()
    };
    (1..3).for_each(|at| restart(&mut world, at, true));
    world.run_for(20 * SECOND);
    assert_eq!(count(&world, "sending database snapshot"), 0);
    assert_eq!(count(&world, "cannot fill an empty member"), 1);
    restart(&mut world, 1, false);
    world.run_until("ready", TestCluster::all_ready);
}
