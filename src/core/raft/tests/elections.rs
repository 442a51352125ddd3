//! Timers, votes and pre-votes.

use super::*;
use crate::kernel::ReadId;

const NOBODY: [u64; 0] = [];

fn pre_candidate(count: u64) -> Raft {
    let mut raft = follower(1, count);
    raft.campaign();
    raft.flush();
    raft
}

fn candidate(count: u64) -> Raft {
    let mut raft = pre_candidate(count);
    (2..=count).for_each(|from| raft.receive(from, 2, pre_vote_reply(true)));
    raft.flush();
    assert_eq!(raft.role(), Role::Candidate);
    raft
}

/// Returns a follower of member 2 with a committed entry 3 of this kind, which is not applied.
fn follower_with_unapplied(kind: EntryKind, commit: u64) -> Raft {
    let mut raft = follower(1, 3);
    let third = Entry {
        kind,
        ..entry(1, 3)
    };
    raft.receive(2, 1, append(at(1, 2), vec![third], commit));
    raft.flush();
    raft
}

#[test]
fn a_member_that_does_not_campaign_forgets_a_silent_leader() {
    let mut conf_state = voters(3);
    conf_state.learners.insert(id(4));
    let learner = follower_with(config(4), conf_state);
    let mut stalled = follower(1, 3);
    stalled.set_stalled(true);
    let changing = follower_with_unapplied(EntryKind::ConfChange, 3);
    for mut raft in [learner, stalled, changing] {
        for _ in 0..2 {
            raft.receive(2, 1, heartbeat(0));
            raft.ticks(ELECTION_TICKS - 1);
            assert_eq!(raft.leader(), Some(id(2)));
            raft.ticks(ELECTION_TICKS);
            assert_eq!((raft.role(), raft.leader()), (Role::Follower, None));
        }
    }
}

#[test]
fn a_stalled_or_stopping_member_does_not_campaign() {
    let mut raft = follower(1, 3);
    raft.set_stalled(true);
    raft.ticks(3 * ELECTION_TICKS);
    assert_eq!(raft.sent(), []);
    // The timer has kept running.
    raft.set_stalled(false);
    raft.tick();
    assert_eq!(raft.receivers("pre-vote"), [2, 3]);

    let mut raft = follower(1, 3);
    raft.set_stopping();
    raft.campaign();
    assert_eq!(raft.sent(), []);
}

#[test]
fn a_pre_candidate_that_stalls_neither_resends_nor_starts_a_term() {
    let mut raft = pre_candidate(3);
    raft.set_stalled(true);
    raft.ticks(HEARTBEAT_TICKS);
    assert_eq!(raft.sent(), []);
    raft.receive(2, 2, pre_vote_reply(true));
    assert_eq!((raft.role(), raft.term().get()), (Role::Follower, 1));
}

#[test]
fn requests_are_resent_at_each_heartbeat_to_voters_without_a_reply() {
    let mut raft = pre_candidate(5);
    raft.set_randomized_election_timeout(100);
    raft.receive(3, 2, pre_vote_reply(true));
    for _ in 0..2 {
        raft.ticks(HEARTBEAT_TICKS - 1);
        assert_eq!(raft.receivers("pre-vote"), NOBODY);
        raft.tick();
        assert_eq!(raft.receivers("pre-vote"), [2, 4, 5]);
    }
}

#[test]
fn a_new_pre_vote_restarts_the_timers_and_forgets_earlier_replies() {
    let mut raft = pre_candidate(5);
    raft.receive(2, 2, pre_vote_reply(true));
    raft.set_randomized_election_timeout(2);
    raft.ticks(2);
    assert_eq!(raft.receivers("pre-vote"), [2, 3, 4, 5]);
    assert_eq!((raft.election_elapsed, raft.heartbeat_elapsed), (0, 0));
    assert!(raft.election_timeout >= ELECTION_TICKS);
    raft.receive(3, 2, pre_vote_reply(true));
    assert_eq!(raft.role(), Role::PreCandidate);
}

#[test]
fn a_new_member_waits_for_a_whole_election_timeout() {
    let mut raft = follower(1, 3);
    assert!(!raft.has_output());
    raft.ticks(ELECTION_TICKS - 1);
    assert_eq!(raft.role(), Role::Follower);
}

#[test]
fn a_new_term_restarts_the_timers() {
    let mut raft = pre_candidate(3);
    raft.set_randomized_election_timeout(5);
    raft.ticks(2);
    raft.receive(2, 2, pre_vote_reply(true));
    assert_eq!((raft.election_elapsed, raft.heartbeat_elapsed), (0, 0));
    assert!(raft.election_timeout >= ELECTION_TICKS);
}

#[test]
fn a_leader_sends_heartbeats_at_their_interval() {
    let mut raft = leader(3);
    for _ in 0..2 {
        raft.ticks(HEARTBEAT_TICKS - 1);
        assert_eq!(raft.receivers("heartbeat"), NOBODY);
        raft.tick();
        assert_eq!(raft.receivers("heartbeat"), [2, 3]);
    }
}

#[test]
fn a_leader_without_replies_steps_down_only_with_check_quorum() {
    for (check_quorum, role) in [(true, Role::Follower), (false, Role::Leader)] {
        let mut raft = leader_with(
            Config {
                check_quorum,
                ..config(1)
            },
            3,
        );
        raft.ticks(2 * ELECTION_TICKS);
        assert_eq!(raft.role(), role);
    }
}

#[test]
fn a_rejected_append_counts_as_activity() {
    let mut raft = new_leader_with(config(1), 3);
    raft.receive(2, 2, append_reject(2, at(1, 1)));
    raft.ticks(ELECTION_TICKS);
    assert_eq!(raft.role(), Role::Leader);
}

#[test]
fn only_the_first_grant_of_a_vote_restarts_the_timer() {
    let mut raft = follower(1, 3);
    raft.set_randomized_election_timeout(5);
    raft.ticks(3);
    raft.receive(2, 2, vote(at(1, 2)));
    assert_eq!(raft.election_elapsed, 0);
    assert!(raft.election_timeout >= ELECTION_TICKS);
    raft.ticks(3);
    raft.receive(2, 2, vote(at(1, 2)));
    assert_eq!(raft.election_elapsed, 3);
    assert_eq!(raft.sent(), [(2, vote_reply(true)), (2, vote_reply(true))]);
}

#[test]
fn a_follower_of_a_leader_grants_nothing_in_the_same_term() {
    let mut raft = follower(1, 3);
    let last = at(1, 2);
    raft.receive(3, 1, Body::PreVote { last });
    assert_eq!(raft.sent(), [(3, pre_vote_reply(true))]);
    raft.receive(2, 1, heartbeat(0));
    raft.flush();
    raft.receive(3, 1, Body::PreVote { last });
    raft.receive(3, 1, vote(last));
    assert_eq!(
        raft.sent(),
        [(3, pre_vote_reply(false)), (3, vote_reply(false))]
    );
}

#[test]
fn a_leader_protects_its_followers_for_one_election_timeout() {
    let mut raft = follower(1, 3);
    raft.receive(2, 1, heartbeat(0));
    raft.set_randomized_election_timeout(100);
    raft.flush();
    raft.ticks(ELECTION_TICKS - 1);
    raft.receive(3, 2, Body::PreVote { last: at(1, 2) });
    assert_eq!(raft.sent(), []);
    raft.tick();
    raft.receive(3, 2, Body::PreVote { last: at(1, 2) });
    assert_eq!(raft.sent(), [(3, pre_vote_reply(true))]);
}

#[test]
fn a_pre_vote_of_an_earlier_term_is_rejected_with_the_commit_index() {
    let mut raft = leader(3);
    raft.receive(3, 1, Body::PreVote { last: at(1, 2) });
    let (granted, commit) = (false, at(2, 3));
    assert_eq!(raft.sent(), [(3, Body::PreVoteReply { granted, commit })]);
}

/// Goal: a candidate that the campaigns of the others do not reach learns their term.
#[test]
fn a_vote_request_of_an_earlier_term_is_rejected_unless_there_is_a_leader() {
    let (last, transfer) = (at(1, 2), false);
    let mut raft = pre_candidate(3);
    raft.receive(2, 5, pre_vote_reply(false));
    raft.sent();
    raft.receive(3, 2, Body::Vote { last, transfer });
    let is_rejection = |body: &Body| matches!(body, Body::PreVoteReply { granted: false, .. });
    assert!(matches!(&raft.sent()[..], [(3, body)] if is_rejection(body)));

    let mut raft = leader(3);
    raft.receive(3, 1, Body::Vote { last, transfer });
    assert_eq!(raft.sent(), []);
}

#[test]
fn a_grant_for_another_term_does_not_count() {
    let mut raft = pre_candidate(3);
    raft.receive(2, 1, pre_vote_reply(true));
    raft.receive(3, 3, pre_vote_reply(true));
    assert_eq!(raft.role(), Role::PreCandidate);
}

#[test]
fn an_unapplied_configuration_change_prevents_a_campaign() {
    for (kind, commit, role) in [
        (EntryKind::ConfChange, 3, Role::Follower),
        (EntryKind::ConfChange, 2, Role::PreCandidate),
        (EntryKind::Normal, 3, Role::PreCandidate),
    ] {
        let mut raft = follower_with_unapplied(kind, commit);
        raft.campaign();
        assert_eq!(raft.role(), role, "{kind:?} at commit {commit}");
    }
}

#[test]
fn a_reply_that_commits_a_configuration_change_ends_the_campaign() {
    for (kind, role) in [
        (EntryKind::ConfChange, Role::Follower),
        (EntryKind::Normal, Role::Candidate),
    ] {
        let mut raft = follower_with_unapplied(kind, 0);
        raft.campaign();
        raft.receive(2, 2, pre_vote_reply(true));
        let (granted, commit) = (false, at(1, 3));
        raft.receive(3, 2, Body::VoteReply { granted, commit });
        assert_eq!((raft.role(), raft.committed().get()), (role, 3));
    }
}

#[test]
fn a_late_reply_changes_neither_a_leader_nor_the_leader_of_a_follower() {
    let (granted, commit) = (false, at(1, 2));
    let mut raft = new_leader_with(config(1), 3);
    raft.receive(3, 2, Body::VoteReply { granted, commit });
    assert_eq!(raft.committed().get(), 0);

    let mut raft = follower_with_unapplied(EntryKind::ConfChange, 0);
    let commit = at(1, 3);
    raft.receive(3, 1, Body::VoteReply { granted, commit });
    assert_eq!((raft.leader(), raft.committed().get()), (Some(id(2)), 3));
}

#[test]
fn timeout_now_is_accepted_only_from_the_leader_by_a_follower() {
    let mut raft = follower(1, 3);
    raft.receive(2, 1, heartbeat(0));
    raft.receive(3, 1, Body::TimeoutNow);
    assert_eq!(raft.role(), Role::Follower);
    raft.receive(2, 1, Body::TimeoutNow);
    assert_eq!((raft.role(), raft.term().get()), (Role::Candidate, 2));
    raft.receive(2, 2, Body::TimeoutNow);
    assert_eq!(raft.term().get(), 2);
}

#[test]
fn a_sole_voter_sends_nothing_before_its_term_is_durable() {
    let mut conf = voters(1);
    conf.learners.insert(id(2));
    let mut raft = follower_with(config(1), conf);
    for _ in 0..2 {
        raft.campaign();
        let output = raft.flush();
        assert_eq!((output.messages.len(), output.after_append.len()), (0, 1));
        raft.receive(2, raft.term().get() + 1, append_reply(0, 0));
    }
    // With other voters, their replies show that the term is durable.
    let mut raft = candidate(3);
    raft.receive(2, 2, vote_reply(true));
    assert_eq!(raft.flush().messages.len(), 2);
}

#[test]
fn a_deposed_leader_keeps_nothing_of_its_term() {
    let mut raft = leader(3);
    raft.propose_conf_change(Bytes::from_static(b"change"))
        .unwrap();
    raft.read_index(ReadId::new(1)).unwrap();
    raft.receive(2, 3, heartbeat(0));
    assert_eq!((raft.uncommitted_bytes, raft.pending_conf.get()), (0, 0));
    assert!(!raft.reads.is_ready() && !raft.sends_due && raft.request.is_none());
}

#[test]
fn entries_of_a_later_term_than_the_hard_state_void_its_vote() {
    let recovered = RecoveredState {
        hard_state: HardState {
            term: Term::new(1),
            vote: Some(id(2)),
            commit: LogIndex::ZERO,
        },
        entries: vec![entry(2, 1)],
        ..RecoveredState::fresh(voters(3))
    };
    let raft = Raft::new(config(1), recovered, Entropy::from_seed(1));
    assert_eq!((raft.term().get(), raft.vote()), (2, None));
    assert!(raft.has_output(), "the new term must be written");
}

#[test]
fn a_rejection_from_a_later_term_reports_the_commit_index() {
    let mut raft = pre_candidate(3);
    let (granted, commit) = (false, at(1, 2));
    raft.receive(2, 5, Body::PreVoteReply { granted, commit });
    assert_eq!((raft.term().get(), raft.committed().get()), (5, 2));
}

#[test]
fn a_new_leader_has_a_whole_timeout_until_its_first_quorum_check() {
    let mut raft = candidate(3);
    raft.ticks(ELECTION_TICKS - 1);
    raft.receive(2, 2, vote_reply(true));
    raft.ticks(ELECTION_TICKS - 1);
    assert_eq!(raft.role(), Role::Leader);
}

#[test]
fn a_write_of_an_earlier_term_does_not_make_the_vote_durable() {
    let mut raft = follower(1, 1);
    raft.receive(2, 1, append(at(1, 2), vec![entry(1, 3)], 0));
    raft.take_output();
    raft.campaign();
    raft.take_output();
    raft.on_durable(at(1, 3));
    assert_eq!((raft.role(), raft.term_durable), (Role::Leader, false));
}

#[test]
fn a_completion_without_a_write_does_not_make_the_vote_durable() {
    let mut raft = follower(1, 1);
    raft.campaign();
    raft.on_durable(at(2, 3));
    assert_eq!((raft.role(), raft.term_durable), (Role::Leader, false));
}

#[test]
fn only_a_learner_with_an_uncommitted_change_requests_the_commit_index() {
    for (own, kind, receivers) in [
        (4, EntryKind::ConfChange, vec![1, 2, 3]),
        (4, EntryKind::Normal, Vec::new()),
        (1, EntryKind::ConfChange, Vec::new()),
    ] {
        let mut conf_state = voters(3);
        conf_state.learners.insert(id(4));
        let mut raft = follower_with(config(own), conf_state);
        // Otherwise the voter would campaign.
        raft.set_stopping();
        let third = Entry {
            kind,
            ..entry(1, 3)
        };
        raft.receive(2, 1, append(at(1, 2), vec![third], 2));
        raft.flush();
        raft.set_randomized_election_timeout(ELECTION_TICKS);
        raft.ticks(ELECTION_TICKS);
        assert_eq!(raft.receivers("pre-vote"), receivers, "{own} {kind:?}");
    }
}

#[test]
fn only_snapshot_traffic_of_the_leader_delays_a_campaign() {
    for (from, role) in [(2, Role::Follower), (3, Role::PreCandidate)] {
        let mut raft = follower(1, 3);
        raft.receive(2, 1, heartbeat(0));
        raft.set_randomized_election_timeout(ELECTION_TICKS);
        raft.ticks(ELECTION_TICKS - 1);
        raft.report_snapshot_traffic(id(from), Term::new(1));
        raft.tick();
        assert_eq!(raft.role(), role);
    }
}

#[test]
fn snapshot_traffic_with_the_id_of_the_leader_does_not_delay_its_quorum_check() {
    let mut raft = leader(3);
    raft.ticks(2 * ELECTION_TICKS - 1);
    raft.report_snapshot_traffic(id(1), Term::new(2));
    assert_eq!(raft.role(), Role::Leader);
    raft.tick();
    assert_eq!(raft.role(), Role::Follower);
}

#[test]
fn only_a_partial_frame_of_the_leader_replaces_a_heartbeat() {
    for (from, role, forwards) in [(2, Role::Follower, 20), (3, Role::PreCandidate, 0)] {
        let mut raft = follower(1, 3);
        raft.receive(2, 1, heartbeat(0));
        raft.flush();
        for _ in 0..2 * ELECTION_TICKS {
            raft.tick();
            raft.report_partial_frame(id(from));
        }
        let sent = raft.sent();
        let count = |name: &str| sent.iter().filter(|(_, body)| body.name() == name).count();
        assert_eq!((raft.role(), count("propose")), (role, forwards));
        assert_eq!(count("heartbeat-reply"), 0, "a reply repeats the probe");
    }
}

/// Goal: a new or repeated entry and a new term renew the time. A heartbeat and an empty append do
/// not.
#[test]
fn partial_frames_replace_heartbeats_for_a_limited_time() {
    let mut raft = follower(1, 3);
    let probe = |commit| append(at(1, 2), vec![entry(1, 3)], commit);
    for (term, message, timeouts, role) in [
        (1, heartbeat(0), 5, Role::Follower),
        (1, probe(0), 5, Role::Follower),
        (1, probe(3), 5, Role::Follower),
        (1, probe(3), 5, Role::Follower),
        (1, heartbeat(0), 2, Role::PreCandidate),
        (1, append(at(1, 3), Vec::new(), 3), 2, Role::PreCandidate),
        (2, heartbeat(0), 5, Role::Follower),
        (3, heartbeat(0), 7, Role::PreCandidate),
    ] {
        raft.receive(2, term, message);
        for _ in 0..timeouts * ELECTION_TICKS {
            raft.tick();
            raft.report_partial_frame(id(2));
        }
        assert_eq!(raft.role(), role);
    }
}

#[test]
fn a_follower_replies_to_partial_frames_for_five_election_timeouts() {
    let mut raft = follower(1, 3);
    raft.receive(2, 1, heartbeat(0));
    raft.flush();
    for _ in 0..=5 * ELECTION_TICKS {
        raft.tick();
        raft.report_partial_frame(id(2));
    }
    assert_eq!(raft.sent().len(), 5 * ELECTION_TICKS as usize);
}

#[test]
fn a_leader_ignores_a_partial_frame_with_its_own_id() {
    let mut raft = leader(3);
    raft.flush();
    raft.report_partial_frame(id(1));
    assert_eq!(raft.sent(), []);
}

#[test]
fn a_partial_frame_counts_for_one_quorum_check() {
    let mut raft = leader(3);
    raft.ticks(ELECTION_TICKS);
    raft.report_partial_frame(id(2));
    for role in [Role::Leader, Role::Follower] {
        raft.ticks(ELECTION_TICKS);
        assert_eq!(raft.role(), role);
    }
}

#[test]
fn a_quorum_is_delayed_after_a_whole_period_without_replies() {
    assert!(!follower(1, 3).is_quorum_delayed());
    let mut raft = leader(3);
    for is_delayed in [false, true] {
        raft.report_partial_frame(id(2));
        raft.ticks(ELECTION_TICKS);
        assert_eq!(raft.is_quorum_delayed(), is_delayed);
    }
}
