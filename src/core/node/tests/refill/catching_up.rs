//! Tests of the strict check while a connected member cannot take part in a quorum.

use fated_proto::fated::peer;

use super::*;
use crate::node::{
    tests::members::{add, promote, quick, remove},
    wire,
};

/// Reason for which a follower lacks entries.
#[derive(Clone, Copy, PartialEq)]
enum Lag {
    /// It has restarted, and receives the entries.
    Restart,
    /// It was cut off, and receives a snapshot.
    Partition,
    LostDisk,
}

/// Returns a cluster with its leader, a follower that cannot store the missing data for some
/// seconds, and a healthy follower. The fourth member is a learner.
fn with_slow_follower(lag: Lag) -> (TestCluster, [usize; 3]) {
    let mut config = quick();
    if lag != Lag::Restart {
        (config.snapshot_count, config.catchup_entries) = (5, 2);
    }
    config.learners_max = 2;
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    let leader = world.leader().unwrap();
    let (slow, healthy) = ((leader + 1) % 3, (leader + 2) % 3);
    world.join(leader, true);
    world.run_for(SECOND);
    world.cut_off.insert(slow);
    for _ in 0..50 {
        world.put(leader, "key", "value").unwrap();
        world.run_for(SECOND / 5);
    }
    world.cut_off.clear();
    if lag != Lag::Partition {
        world.kill(slow);
        if lag == Lag::LostDisk {
            world.members[slow].disk = Disk::default();
        }
        world.boot(slow);
    }
    let queue = match lag {
        Lag::Restart => IoQueue::Wal,
        Lag::Partition | Lag::LostDisk => {
            world.run_until("a transfer", |world| receives_snapshot(world, slow));
            IoQueue::Backend
        }
    };
    let until = world.now + 4 * SECOND;
    world.stalled_until.insert((slow, queue), until);
    world.run_for(2 * SECOND);
    (world, [leader, slow, healthy])
}

fn receives_snapshot(world: &TestCluster, at: usize) -> bool {
    let node = world.members[at].node.as_ref();
    node.unwrap().snapshots.incoming_index().is_some()
}

#[test]
fn no_change_makes_the_quorum_wait_for_a_transfer() {
    for lag in [Lag::Restart, Lag::Partition, Lag::LostDisk] {
        let (mut world, [leader, _, healthy]) = with_slow_follower(lag);
        for at in [leader, healthy] {
            for change in [remove(id_of(healthy)), add(4, false)] {
                assert_eq!(world.call(at, change), Err(ApiError::Unhealthy));
            }
        }
        world.kill(3);
        world.run_for(SECOND / 10);
        let promotion = world.call(leader, promote(world.members[3].id));
        assert_eq!(promotion, Err(ApiError::LearnerNotReady));
        world.run_for(5 * SECOND);
        world.call(leader, remove(id_of(healthy))).unwrap();
    }
}

#[test]
fn a_member_that_catches_up_can_be_removed_only_while_the_others_run() {
    let (mut world, [leader, slow, _]) = with_slow_follower(Lag::LostDisk);
    world.call(leader, remove(id_of(slow))).unwrap();

    let (mut world, [leader, slow, healthy]) = with_slow_follower(Lag::LostDisk);
    world.kill(healthy);
    world.run_for(SECOND / 10);
    let removal = world.call(leader, remove(id_of(slow)));
    assert_eq!(removal, Err(ApiError::Unhealthy));
}

/// Goal: in an idle cluster, a promotion does not depend on a `Ping` that is still in transit.
#[test]
fn a_learner_can_be_promoted_as_soon_as_it_is_ready() {
    let mut world = TestCluster::new(1, quick());
    world.run_until("ready", TestCluster::all_ready);
    let learner = world.join(0, true);
    world.run_until("ready", TestCluster::all_ready);
    world.call(0, promote(world.members[learner].id)).unwrap();
}

/// Method: a follower receives the first chunk of a snapshot, and then the entries up to its index.
#[test]
fn an_abandoned_transfer_blocks_no_change() {
    let mut world = TestCluster::new(3, quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    let leader = world.leader().unwrap();
    let follower = (leader + 1) % 3;
    let raft = world.members[leader].node.as_ref().unwrap().raft();
    let meta = peer::SnapshotMeta {
        term: raft.term().get(),
        index: raft.last().index.next().get(),
        conf_state: Some(raft.conf_state().into()),
    };
    let chunk = peer::SnapshotChunk {
        meta: Some(meta),
        ..Default::default()
    };
    let body = Some(peer::peer_message::Body::SnapshotChunk(chunk));
    let bytes = wire::encode_peer(&peer::PeerMessage { body });
    let mut links = world.links.iter();
    let link = links.find(|(from, to)| (from.0, to.0) == (leader, follower));
    let link = link.unwrap().1.1;
    world.schedule(follower, 0, Event::Frame { link, bytes });
    world.run_for(SECOND);
    assert_eq!(world.call(leader, add(3, true)), Err(ApiError::Unhealthy));
    world.put(leader, "key", "value").unwrap();
    world.run_for(SECOND);
    assert!(receives_snapshot(&world, follower));
    world.call(leader, add(3, true)).unwrap();
}

/// Method: the learner has more than 90 % of the log when it restarts, and cannot store the rest.
#[test]
fn a_learner_that_catches_up_with_a_long_log_is_not_promoted() {
    let mut world = TestCluster::new(1, quick());
    world.run_until("ready", TestCluster::all_ready);
    let learner = world.join(0, true);
    for _ in 0..200 {
        world.put(0, "key", "value").unwrap();
    }
    world.run_for(SECOND);
    world.kill(learner);
    world.put(0, "key", "value").unwrap();
    world.boot(learner);
    let until = world.now + 4 * SECOND;
    world.stalled_until.insert((learner, IoQueue::Wal), until);
    world.run_for(2 * SECOND);
    let promotion = promote(world.members[learner].id);
    let early = world.call(0, promotion.clone());
    assert_eq!(early, Err(ApiError::LearnerNotReady));
    world.run_for(3 * SECOND);
    world.call(0, promotion).unwrap();
}

/// Method: the dials of the learner fail, so the leader is connected to it before it learns that
/// the acknowledged log is lost.
#[test]
fn a_learner_that_has_lost_its_disk_is_not_promoted() {
    let mut world = TestCluster::new(1, quick());
    world.run_until("ready", TestCluster::all_ready);
    let learner = world.join(0, true);
    world.run_for(SECOND);
    world.kill(learner);
    world.run_for(SECOND / 10);
    world.members[learner].disk = Disk::default();
    world.proxy_outages.insert((learner, 0));
    world.boot(learner);
    world.run_until("the link", |world| {
        let leader = world.members[0].node.as_ref().unwrap();
        leader.peers.unreachable().next().is_none()
    });
    let promotion = promote(world.members[learner].id);
    let early = world.call(0, promotion.clone());
    assert_eq!(early, Err(ApiError::LearnerNotReady));
    world.proxy_outages.clear();
    world.run_for(5 * SECOND);
    world.call(0, promotion).unwrap();
}
