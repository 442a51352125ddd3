//! Tests of the strict check while a connected member cannot take part in a quorum.

use super::*;

/// Returns a cluster with its leader, a follower that cannot store the leader's snapshot for ten
/// seconds, and a healthy follower. The first follower has lagged behind, or lost its disk.
fn with_slow_transfer(is_emptied: bool) -> (TestCluster, [usize; 3]) {
    let config = NodeConfig {
        snapshot_count: 5,
        catchup_entries: 2,
        ..members::quick()
    };
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    let leader = world.leader().unwrap();
    let (slow, healthy) = ((leader + 1) % 3, (leader + 2) % 3);
    world.kill(slow);
    for _ in 0..50 {
        world.put(leader, "key", "value").unwrap();
        world.run_for(SECOND / 5);
    }
    if is_emptied {
        world.members[slow].disk = Disk::default();
    }
    world.boot(slow);
    let receives = |world: &TestCluster| {
        let node = world.members[slow].node.as_ref();
        node.unwrap().snapshots.is_receiving()
    };
    world.run_until("a transfer", receives);
    let until = world.now + 10 * SECOND;
    world.stalled_until.insert((slow, IoQueue::Backend), until);
    world.run_for(6 * SECOND);
    assert!(receives(&world));
    (world, [leader, slow, healthy])
}

fn remove(at: usize) -> Request {
    let id = id_of(at).get();
    Request::MemberRemove(rpc::MemberRemoveRequest { id })
}

#[test]
fn no_change_makes_the_quorum_wait_for_a_snapshot() {
    for is_emptied in [false, true] {
        let (mut world, [leader, _, healthy]) = with_slow_transfer(is_emptied);
        let add = Request::MemberAdd(rpc::MemberAddRequest {
            peer_ur_ls: vec!["http://new:3".to_owned()],
            is_learner: false,
        });
        for at in [leader, healthy] {
            for change in [remove(healthy), add.clone()] {
                assert_eq!(world.call(at, change), Err(ApiError::Unhealthy));
            }
        }
        world.run_for(5 * SECOND);
        world.call(leader, remove(healthy)).unwrap();
    }
}

#[test]
fn a_member_that_catches_up_can_be_removed_only_while_the_others_run() {
    let (mut world, [leader, slow, _]) = with_slow_transfer(true);
    world.call(leader, remove(slow)).unwrap();

    let (mut world, [leader, slow, healthy]) = with_slow_transfer(true);
    world.kill(healthy);
    world.run_for(SECOND / 10);
    assert_eq!(world.call(leader, remove(slow)), Err(ApiError::Unhealthy));
}
