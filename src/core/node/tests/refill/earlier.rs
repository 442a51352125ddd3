//! Tests of members without a log beside members of an earlier version.

use fated_proto::fated::peer::peer_message::Body;

use super::*;
use crate::node::wire::{self, Frame};

/// Returns the frame that a version without refills sends in place of this one.
pub(in crate::node::tests) fn earlier_frame(bytes: Bytes) -> Option<Bytes> {
    let Some(Frame::Peer(mut message)) = wire::decode(bytes.clone()) else {
        return Some(bytes);
    };
    match &mut message.body {
        Some(Body::Position(_)) => return None,
        Some(Body::Pong(pong)) => pong.reports_positions = false,
        Some(Body::Ping(ping)) => (ping.receiver_applied, ping.history) = (0, 0),
        _ => {}
    }
    Some(wire::encode_peer(&message))
}

/// Goal: the emptied member does not elect the member that lacks its last write, also after a
/// restart, although no report shows that it has run before.
#[test]
fn an_emptied_member_waits_for_all_earlier_versions() {
    let (mut world, [a, b, c]) = with_a_write_on_two(NodeConfig::default());
    world.earlier_versions.extend([a, c]);
    world.members[b].disk = Disk::default();
    [b, c].into_iter().for_each(|at| world.boot(at));
    world.assert_stays_without_leader(35);
    let mut lines = world.logs.iter();
    assert!(lines.any(|(_, line)| line.message.starts_with("waiting for these members")));
    world.kill(b);
    world.boot(b);
    world.assert_stays_without_leader(5);
    world.boot(a);
    world.assert_heals();
}

#[test]
fn a_founding_timeout_of_zero_waits_for_no_absent_earlier_version() {
    let (mut world, [_, b, c]) = with_a_write_on_two(NodeConfig::default());
    world.config.founding_timeout = Duration::ZERO;
    world.earlier_versions.insert(c);
    world.members[b].disk = Disk::default();
    [b, c].into_iter().for_each(|at| world.boot(at));
    world.run_until("a leader", |world| world.leader().is_some());
}

#[test]
fn two_emptied_members_elect_the_earlier_version_with_the_data() {
    let (mut world, [a, b, c]) = with_a_write_on_two(NodeConfig::default());
    world.earlier_versions.insert(a);
    for at in [b, c] {
        world.members[at].disk = Disk::default();
        world.boot(at);
    }
    world.run_for(2 * SECOND);
    world.boot(a);
    world.assert_heals();
}

#[test]
fn a_mixed_cluster_is_founded_without_the_timeout() {
    for size in [2, 3] {
        let mut world = TestCluster::new(size, NodeConfig::default());
        world.earlier_versions.insert(0);
        world.run_for(10 * SECOND);
        assert!(world.all_ready(), "{size} members");
    }
}

/// Goal: a member that has received its first entries without a vote takes part in the next
/// election.
#[test]
fn a_late_member_beside_earlier_versions_votes_after_its_first_entries() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.kill(2);
    world.run_for(29 * SECOND);
    world.run_until("a leader", |world| world.leader().is_some());
    world.earlier_versions.extend([0, 1]);
    world.boot(2);
    world.run_until("ready", TestCluster::all_ready);
    let leader = world.leader().expect("a leader");
    // The late member misses a write, so only the other follower can be elected.
    world.cut_off.insert(2);
    world.put(leader, "paid", "y").expect("written");
    world.kill(leader);
    world.cut_off.clear();
    world.run_until("a leader", |world| world.leader().is_some());
}
