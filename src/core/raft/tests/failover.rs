//! Elections after the process of the leader has ended.

use super::*;

/// Returns a member of five that has found that the leader 2 is gone.
fn orphan(own: u64) -> Raft {
    let mut raft = follower(own, 5);
    raft.receive(2, 1, heartbeat(0));
    raft.flush();
    assert!(raft.report_leader_gone(id(2)));
    assert_eq!(raft.leader(), None);
    raft
}

fn pre_vote(term: u64, index: u64) -> Body {
    let last = at(term, index);
    Body::PreVote { last }
}

#[test]
fn voters_campaign_in_the_order_of_their_ids() {
    for (own, slots) in [(1, 0), (3, 3), (4, 6), (5, 9)] {
        let mut raft = orphan(own);
        for _ in 0..slots {
            assert_eq!(raft.role(), Role::Follower, "member {own}");
            raft.tick_failover();
        }
        assert_eq!(raft.role(), Role::PreCandidate, "member {own}");
    }
}

#[test]
fn requests_are_repeated_in_each_of_twenty_slots() {
    let mut raft = orphan(1);
    for _ in 0..20 {
        assert_eq!(raft.receivers("pre-vote"), [2, 3, 4, 5]);
        let was_active = raft.is_failing_over();
        raft.tick_failover();
        assert_eq!(raft.has_output(), was_active);
    }
    assert!(!raft.is_failing_over());
}

#[test]
fn only_the_end_of_the_own_leader_counts() {
    let mut raft = follower(1, 3);
    raft.receive(2, 1, heartbeat(0));
    assert!(!raft.report_leader_gone(id(3)));
    assert!(!leader(3).report_leader_gone(id(1)));
}

#[test]
fn a_leader_a_new_term_or_the_election_timer_ends_a_failover() {
    let ends: [fn(&mut Raft); 3] = [
        |raft| raft.receive(2, 1, heartbeat(0)),
        |raft| raft.receive(1, 2, vote(at(1, 2))),
        |raft| raft.ticks(2 * ELECTION_TICKS),
    ];
    for end in ends {
        let mut raft = orphan(5);
        assert!(raft.is_failing_over());
        end(&mut raft);
        assert!(!raft.is_failing_over());
    }
}

#[test]
fn of_two_pre_candidates_the_longer_log_and_then_the_lower_id_continues() {
    for (from, index, yields) in [(4, 2, false), (1, 2, true), (4, 3, true)] {
        let mut raft = orphan(3);
        (0..3).for_each(|_| raft.tick_failover());
        raft.flush();
        raft.receive(from, 2, pre_vote(1, index));
        assert_eq!(raft.role() == Role::Follower, yields);
        let granted = Vec::from_iter(yields.then(|| (from, pre_vote_reply(true))));
        assert_eq!(raft.sent(), granted);
    }
}

#[test]
fn a_waiting_voter_yields_and_keeps_its_election_timer() {
    let mut raft = orphan(3);
    raft.set_randomized_election_timeout(50);
    raft.ticks(4);
    raft.flush();
    // Neither a rejected request nor one for the current term is a campaign to yield to.
    raft.receive(4, 2, pre_vote(1, 1));
    raft.receive(4, 1, pre_vote(1, 2));
    assert!(raft.is_failing_over());
    raft.flush();
    raft.receive(4, 2, pre_vote(1, 2));
    assert_eq!(raft.sent(), [(4, pre_vote_reply(true))]);
    assert!(!raft.is_failing_over());
    assert_eq!((raft.election_elapsed, raft.election_timeout), (4, 50));
}

#[test]
fn without_a_failover_a_pre_candidate_grants_and_continues() {
    let mut raft = follower(1, 3);
    raft.campaign();
    raft.flush();
    raft.receive(3, 2, pre_vote(1, 2));
    assert_eq!(raft.sent(), [(3, pre_vote_reply(true))]);
    assert_eq!(raft.role(), Role::PreCandidate);
}
