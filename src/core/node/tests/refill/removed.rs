//! Tests of a member without data beside removed members that return with their old state.

use super::*;
use crate::kernel::LogIndex;

/// Returns a stopped cluster in which members 3 and 4 have replaced 1 and 2, and the index of the
/// key `paid`. Member 0 has an empty disk, and 1 and 2 have their disks from before the changes.
pub(super) fn with_removed_members() -> (TestCluster, u64) {
    let mut world = TestCluster::new(3, members::quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(3 * SECOND);
    let old = [1, 2].map(|at| (at, world.copy_disk(at)));
    for at in [1, 2] {
        world.join(0, false);
        world.run_for(3 * SECOND);
        world.call(0, members::remove(id_of(at))).expect("removed");
        world.run_for(3 * SECOND);
    }
    world.put(0, "paid", "yes").expect("written");
    let node = world.members[0].node.as_ref().expect("the member runs");
    let index = node.raft().last().index.get();
    (0..5).for_each(|at| world.kill(at));
    world.members[0].disk = Disk::default();
    for (at, disk) in old {
        world.members[at].disk = disk;
    }
    (world, index)
}

/// Passes the evidence of a ping to member 0. Its request for a report is lost.
fn ping_from(world: &mut TestCluster, witness: usize, applied: u64) {
    let (from, applied) = (world.members[witness].id, LogIndex::new(applied));
    let node = world.members[0].node.as_mut().expect("the member runs");
    Outbox::of(Instant::ZERO, |cx| {
        let (raft, cluster) = (node.consensus.raft_mut(), node.applier.machine().cluster());
        let input = RefillInput::Seen { from, applied };
        node.refill.on_input(input, raft, cluster, cx);
    });
}

/// Starts the removed members, and asserts that member 0 takes no bounds from them.
pub(super) fn assert_waits_beside_removed_members(world: &mut TestCluster) {
    [1, 2].into_iter().for_each(|at| world.boot(at));
    world.run_for(10 * SECOND);
    assert_eq!(world.amnesia(0), Some(Amnesia::Total));
}

/// Goal: a member whose flags name only removed members waits for the sender of a ping with a later
/// index, also after these have elected a leader.
#[test]
fn removed_members_do_not_bound_a_loss_that_a_ping_has_shown() {
    let (mut world, index) = with_removed_members();
    world.boot(0);
    ping_from(&mut world, 3, index);
    assert_waits_beside_removed_members(&mut world);
    assert!(world.leader().is_some());

    [1, 2].into_iter().for_each(|at| world.kill(at));
    [3, 4].into_iter().for_each(|at| world.boot(at));
    world.run_until("refilled", |world| {
        world.members[0].ready && world.amnesia(0).is_none()
    });
    assert_eq!(world.get(0, "paid"), Some("yes".into()));
}

/// Goal: the report of a witness that has lost its own log does not end the wait for another one.
#[test]
fn a_member_waits_for_each_witness() {
    let (mut world, index) = with_removed_members();
    world.boot(0);
    ping_from(&mut world, 3, index - 1);
    ping_from(&mut world, 4, index);
    world.members[4].disk = Disk::default();
    world.boot_with(4, Some(Remains::default()));
    assert_waits_beside_removed_members(&mut world);
}

/// Goal: a witness that is lost for good does not block a refill from voters with its index.
#[test]
fn a_lost_witness_does_not_block_a_refill() {
    let (mut world, index) = with_removed_members();
    world.boot(0);
    ping_from(&mut world, 2, index - 1);
    [3, 4].into_iter().for_each(|at| world.boot(at));
    world.run_until("refilled", |world| {
        world.members[0].ready && world.amnesia(0).is_none()
    });
    assert_eq!(world.get(0, "paid"), Some("yes".into()));
}
