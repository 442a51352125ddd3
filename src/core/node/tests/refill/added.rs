//! Tests of added members that start without a log.

use super::*;

/// Returns a cluster with an added voter that has not run yet, its leader, and that voter.
fn with_an_added_voter(size: usize) -> (TestCluster, usize, usize) {
    let mut world = TestCluster::new(size, members::quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    let leader = world.leader().expect("a leader");
    let added = world.join(leader, false);
    world.kill(added);
    world.members[added].disk = Disk::default();
    world.run_for(SECOND / 2);
    (world, leader, added)
}

impl TestCluster {
    /// Returns the whole seconds until the member serves.
    fn seconds_until_ready(&mut self, at: usize) -> u64 {
        let ready = (0..60).find(|_| {
            self.run_for(SECOND);
            self.members[at].ready
        });
        ready.expect("the member serves")
    }
}

/// Goal: the write survives, although the only running voter has never seen the added one.
#[test]
fn an_added_voter_that_lost_a_write_helps_no_candidate_without_it() {
    let (mut world, leader, added) = with_an_added_voter(2);
    let follower = 1 - leader;
    world.boot(added);
    world.run_until("bounds", |it| it.amnesia(added) != Some(Amnesia::Total));
    world.kill(follower);
    world.put(leader, "paid", "y").expect("written");
    world.kill(leader);
    world.kill(added);
    world.members[added].disk = Disk::default();
    world.boot(added);
    world.boot(follower);
    world.assert_stays_without_leader(20);
    world.boot(leader);
    world.assert_heals();
}

#[test]
fn an_added_voter_waits_for_a_stopped_one_for_a_limited_time() {
    for (size, stops_leader, seconds) in [
        (3, false, 0..1),
        (3, true, 2..8),
        (2, false, 29..36),
        (2, true, 29..36),
    ] {
        let (mut world, leader, added) = with_an_added_voter(size);
        world.kill((leader + usize::from(!stops_leader)) % size);
        world.boot(added);
        let taken = world.seconds_until_ready(added);
        assert!(seconds.contains(&taken), "{size} {stops_leader}: {taken} s");
        let is_alarm = |(_, line): &(usize, LogLine)| line.message.contains("lost writes");
        assert!(!world.logs.iter().any(is_alarm));
    }
}

/// Goal: the other voters need the added one, whose bound is an entry that only the leader had.
#[test]
fn a_join_ends_after_the_loss_of_the_leader() {
    let (mut world, leader, added) = with_an_added_voter(3);
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    for follower in followers {
        let until = world.now + SECOND;
        world.stalled_until.insert((follower, IoQueue::Wal), until);
    }
    let copies = followers.map(|at| world.copy_disk(at));
    world.send(leader, large_put());
    world.boot(added);
    world.run_until("bounds", |it| it.amnesia(added) != Some(Amnesia::Total));
    (0..3).for_each(|at| world.kill(at));
    world.stalled_until.clear();
    for (at, disk) in followers.into_iter().zip(copies) {
        world.members[at].disk = disk;
        world.boot(at);
    }
    assert!(world.seconds_until_ready(added) < 10);
    assert_eq!(world.get(added, "open"), None);
}

#[test]
fn an_added_member_does_not_wait_for_an_earlier_version() {
    let (mut world, leader, added) = with_an_added_voter(1);
    world.boot(added);
    assert_eq!(world.amnesia(added), Some(Amnesia::Total));
    let from = world.members[leader].id;
    let node = world.members[added].node.as_mut().expect("the member runs");
    Outbox::of(Instant::ZERO, |cx| {
        let (raft, cluster) = (node.consensus.raft_mut(), node.applier.machine().cluster());
        let input = RefillInput::Unsupported { from };
        node.refill.on_input(input, raft, cluster, cx);
    });
    assert_eq!(world.amnesia(added), None);
    assert!(world.seconds_until_ready(added) < 5);
}
