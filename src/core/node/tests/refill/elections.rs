//! Tests of a refill beside a voter that does not report, and may hold a lost vote.

use super::*;

impl TestCluster {
    fn wipe(&mut self, at: usize) {
        self.kill(at);
        self.members[at].disk = Disk::default();
        self.boot(at);
    }

    fn skipped_terms_warnings(&self) -> usize {
        let is_warning = |(_, line): &&(usize, LogLine)| line.message.starts_with("skipping");
        self.logs.iter().filter(is_warning).count()
    }
}

/// Returns a running cluster of five and its members. The first one is the leader.
fn five_voters() -> (TestCluster, [usize; 5]) {
    let mut world = TestCluster::new(5, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(3 * SECOND);
    let leader = world.leader().expect("a leader");
    (world, [0, 1, 2, 3, 4].map(|step| (leader + step) % 5))
}

/// Goal: a vote that its sender has lost elects no leader that lacks a later write. Method: a
/// candidate is frozen with that vote, and receives the last vote after the write.
#[test]
fn a_lost_vote_does_not_undo_a_later_write() {
    let (mut world, [leader, other, late, candidate, wiped]) = five_voters();
    let target_id = id_of(candidate).get();
    world.send(
        leader,
        Request::MoveLeader(rpc::MoveLeaderRequest { target_id }),
    );
    world.run_until("a campaign", |world| {
        world.raft(candidate).role() == Role::Candidate
    });
    world.cut_off = [leader, other, late].into();
    world.run_for(SECOND / 20);
    assert_eq!(world.raft(wiped).vote(), Some(id_of(candidate)));
    let frozen = world.members[candidate].node.take();
    world.kill(wiped);
    world.cut_off = [candidate].into();
    world.run_for(3 * SECOND);

    world.wipe(wiped);
    world.run_for(SECOND / 2);
    world.cut_off.insert(late);
    world.run_for(5 * SECOND);
    world.put(other, "paid", "y").expect("written");

    world.members[candidate].node = frozen;
    world.cut_off = [leader, other, wiped].into();
    world.reset_links(candidate, late);
    world.run_until("the last vote", |world| {
        world.raft(candidate).role() != Role::Candidate
    });
    assert_eq!(world.raft(candidate).role(), Role::Leader);
    assert!(
        world.raft(candidate).term() < world.raft(other).last().term,
        "a leader lacks a committed entry of an earlier term"
    );
    world.cut_off.clear();
    world.run_for(10 * SECOND);
    for at in 0..5 {
        assert!(world.get(at, "paid").is_some(), "member {at} lacks it");
    }
    assert_eq!(world.skipped_terms_warnings(), 1);
}

#[test]
fn a_refill_starts_no_election_if_all_voters_report() {
    let (mut world, [leader, _, _, slow, wiped]) = five_voters();
    let term = world.raft(leader).term();
    world.cut_off.insert(slow);
    world.wipe(wiped);
    world.run_for(SECOND / 2);
    world.cut_off.clear();
    world.run_until("refilled", |world| world.members[wiped].ready);
    assert_eq!(world.raft(wiped).term(), term);
    assert_eq!(world.skipped_terms_warnings(), 0);
}

/// Goal: the wait for the last report starts with the other reports, not with the process.
#[test]
fn a_member_that_connects_late_starts_no_election() {
    let (mut world, [leader, _, _, slow, wiped]) = five_voters();
    let term = world.raft(leader).term();
    world.cut_off = [slow, wiped].into();
    world.wipe(wiped);
    world.run_for(3 * SECOND);
    world.cut_off.remove(&wiped);
    world.run_for(SECOND / 2);
    world.cut_off.clear();
    world.run_until("refilled", |world| world.members[wiped].ready);
    assert_eq!(world.raft(wiped).term(), term);
}

#[test]
fn the_leader_is_elected_again_without_a_timeout() {
    let (mut world, [leader, _, _, stopped, wiped]) = five_voters();
    world.kill(stopped);
    world.wipe(wiped);
    world.run_until("the bounds", |world| world.raft(wiped).has_bounds());
    world.run_for(SECOND / 10);
    assert_eq!(world.raft(leader).role(), Role::Leader);
    assert!(world.raft(leader).term().get() > 1_000_000);
}

/// Goal: reports that were sufficient remain so. Method: the leader restarts during the wait, and
/// no other one can be elected without the emptied member.
#[test]
fn a_refill_survives_a_restart_of_the_leader() {
    let (mut world, [leader, _, _, stopped, wiped]) = five_voters();
    world.kill(stopped);
    world.wipe(wiped);
    world.run_for(SECOND / 2);
    assert!(!world.raft(wiped).has_bounds());
    world.kill(leader);
    world.kill((leader + 1) % 5);
    world.boot(leader);
    world.run_until("refilled", |world| world.members[wiped].ready);
}

#[test]
fn a_loss_that_keeps_the_term_starts_no_election() {
    let losses: [fn(&mut TestCluster, usize); 2] = [TestCluster::repair, |world, at| {
        world.tear(at);
        world.boot(at);
    }];
    for lose in losses {
        let (mut world, [leader, _, _, stopped, damaged]) = five_voters();
        let term = world.raft(leader).term();
        world.kill(stopped);
        let until = world.now + SECOND;
        world.stalled_until.insert((damaged, IoQueue::Wal), until);
        world.send(leader, Request::Put(put("paid", &"y".repeat(2000))));
        world.run_for(SECOND / 20);
        world.kill(damaged);
        world.stalled_until.clear();
        lose(&mut world, damaged);
        world.run_for(10 * SECOND);
        assert!(world.get(damaged, "paid").is_some());
        assert_eq!(world.raft(damaged).term(), term);
    }
}

#[test]
fn the_refill_of_a_learner_starts_no_election() {
    let mut world = TestCluster::new(3, members::quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(3 * SECOND);
    let leader = world.leader().expect("a leader");
    let learner = world.join(leader, true);
    world.run_for(5 * SECOND);
    let term = world.raft(leader).term();
    world.kill((leader + 1) % 3);
    world.wipe(learner);
    world.run_until("refilled", |world| world.members[learner].ready);
    assert_eq!(world.raft(learner).term(), term);
}

/// Goal: a member that is killed after the skip does not return to an earlier term.
#[test]
fn skipped_terms_outlive_a_restart() {
    let (mut world, [leader, _, _, stopped, wiped]) = five_voters();
    let term = world.raft(leader).term();
    world.kill(stopped);
    world.wipe(wiped);
    world.run_until("an election", |world| world.raft(leader).term() > term);
    world.kill(wiped);
    world.boot(wiped);
    assert!(world.raft(wiped).term().get() >= term.get() + 1_000_000);
    world.boot(stopped);
    world.run_until("ready", TestCluster::all_ready);
    assert_eq!(world.skipped_terms_warnings(), 1);
}

/// Goal: a running voter is not taken for absent because the emptied member lacks its URL. Method:
/// the pause between its dials has grown beyond the election timeout.
#[test]
fn a_refill_waits_for_the_next_dial_of_an_added_voter() {
    for tenths in [30, 33, 36] {
        let config = NodeConfig {
            heartbeat: Duration::from_millis(10),
            election: Duration::from_millis(100),
            ..members::quick()
        };
        let mut world = TestCluster::new(3, config);
        world.run_until("ready", TestCluster::all_ready);
        world.run_for(6 * SECOND);
        let leader = world.leader().expect("a leader");
        world.join(leader, false);
        world.run_for(8 * SECOND);
        let wiped = (leader + 1) % 3;
        world.kill(wiped);
        world.run_for(tenths * SECOND / 10);
        world.members[wiped].disk = Disk::default();
        world.boot(wiped);
        world.run_until("refilled", |world| world.members[wiped].ready);
        assert_eq!(world.skipped_terms_warnings(), 0, "after {tenths} tenths");
    }
}
