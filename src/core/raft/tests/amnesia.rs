//! Rules for a member that may have lost votes or acknowledged entries.

use super::*;
use crate::raft::Amnesia;

#[test]
fn amnesia_ends_a_leadership_or_campaign_and_clears_the_leader() {
    let mut pre_candidate = follower(1, 3);
    pre_candidate.campaign();
    let mut led = follower(1, 3);
    led.receive(2, 1, heartbeat(0));
    for mut raft in [leader(3), pre_candidate, led] {
        let promises = raft.hard_state();
        raft.set_amnesia(Amnesia::LastWrite);
        assert_eq!((raft.role(), raft.leader()), (Role::Follower, None));
        assert_eq!(raft.hard_state(), promises);
    }
}

#[test]
fn total_amnesia_ignores_messages_and_snapshots() {
    let mut raft = follower(1, 3);
    raft.set_amnesia(Amnesia::Total);
    raft.receive(2, 5, append(at(1, 2), vec![entry(5, 3)], 3));
    assert!(!raft.restore(snapshot(5, 9), id(2), Term::new(5)));
    assert!(!raft.has_output());
}

#[test]
fn amnesia_ends_at_once_if_the_log_reaches_its_bound() {
    for (bound, remains) in [(at(1, 2), false), (at(1, 3), true), (at(2, 1), true)] {
        let mut raft = follower(1, 3);
        raft.set_amnesia(Amnesia::UpTo(bound));
        assert_eq!(raft.amnesia().is_some(), remains, "{bound:?}");
    }
}

#[test]
fn the_bounds_exclude_a_second_vote_in_their_term() {
    let mut raft = follower(1, 3);
    raft.set_amnesia(Amnesia::Total);
    raft.bound_amnesia(Term::new(5), Some(id(2)), at(1, 3));
    let written = raft.flush().hard_state.unwrap();
    assert_eq!((written.term.get(), written.vote), (5, Some(id(2))));
    for (term, granted) in [(5, false), (6, true)] {
        raft.receive(3, term, vote(at(1, 3)));
        assert_eq!(raft.sent(), [(3, vote_reply(granted))], "term {term}");
    }
}

#[test]
fn the_vote_of_the_bounds_only_replaces_a_missing_vote_of_the_same_term() {
    for (term, own_vote, bound_term, expected) in [
        (2, None, 2, Some(id(2))),
        (2, Some(id(3)), 2, Some(id(3))),
        (2, None, 1, None),
        // Term zero has no election.
        (0, None, 0, None),
    ] {
        let mut recovered = RecoveredState::fresh(voters(3));
        recovered.hard_state.term = Term::new(term);
        recovered.hard_state.vote = own_vote;
        let mut raft = Raft::new(config(1), recovered, Entropy::from_seed(1));
        raft.bound_amnesia(Term::new(bound_term), Some(id(2)), EntryId::ZERO);
        assert_eq!(
            (raft.term().get(), raft.vote()),
            (term, expected),
            "bounds of term {bound_term}"
        );
    }
}

#[test]
fn a_candidate_must_reach_both_the_bound_and_the_log() {
    for (bound, logged) in [(4, 3), (3, 4)] {
        let mut raft = follower(1, 3);
        raft.set_amnesia(Amnesia::UpTo(at(1, bound)));
        // The entries do not become durable, so the amnesia continues.
        let entries = (3..=logged).map(|index| entry(1, index)).collect();
        raft.receive(2, 1, append(at(1, 2), entries, 0));
        raft.forget_leader();
        raft.receive(3, 2, vote(at(1, 3)));
        assert_eq!(raft.vote(), None, "bound {bound}");
        raft.receive(2, 2, vote(at(1, 4)));
        assert_eq!(raft.vote(), Some(id(2)), "bound {bound}");
    }
}

#[test]
fn a_snapshot_ends_amnesia_only_after_the_owner_has_taken_it() {
    let mut raft = follower(1, 3);
    raft.set_amnesia(Amnesia::UpTo(at(1, 9)));
    raft.receive(2, 1, append(at(1, 2), vec![entry(1, 3)], 0));
    raft.take_output();
    assert!(raft.restore(snapshot(1, 9), id(2), Term::new(1)));
    raft.on_durable(at(1, 3));
    assert_eq!(raft.amnesia(), Some(Amnesia::UpTo(at(1, 9))));
    assert_eq!(raft.take_output().install, Some(snapshot(1, 9)));
    raft.on_durable(at(1, 9));
    assert_eq!(raft.amnesia(), None);
}
