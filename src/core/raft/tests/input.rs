//! Messages and snapshots that a member must ignore, and the replies of a follower.

use super::*;
use crate::raft::election::TERM_OR_INDEX_MAX as MAX;

/// Goal: an invalid message has no effect. Method: a valid one would raise the term.
#[test]
fn invalid_messages_are_ignored() {
    let message = |from, to, term, body| Message {
        from: id(from),
        to: id(to),
        term: Term::new(term),
        body,
    };
    let invalid_bodies = [
        vote(at(1, MAX)),
        append(at(6, 2), Vec::new(), 0),
        append(at(0, 2), Vec::new(), 0),
        append(at(1, 0), Vec::new(), 0),
        append(at(2, 2), vec![entry(1, 3)], 0),
        append(at(0, 0), vec![entry(0, 1)], 0),
        append(at(1, 2), vec![entry(6, 3)], 0),
        append_reject(MAX, at(1, 1)),
        append_reject(1, at(1, MAX)),
    ];
    let invalid_headers = [(2, 3, 5), (0, 1, 5), (2, 1, MAX), (2, 1, 0)];
    let headers = invalid_headers.map(|(from, to, term)| message(from, to, term, heartbeat(0)));
    let bodies = invalid_bodies.map(|body| message(2, 1, 5, body));
    for message in headers.into_iter().chain(bodies) {
        let mut raft = follower(1, 3);
        raft.step(message.clone());
        assert!(!raft.has_output(), "{message:?}");
    }
}

#[test]
fn invalid_and_outdated_snapshots_are_ignored() {
    for (meta, term) in [
        (snapshot(0, 9), 5),
        (snapshot(1, MAX), 5),
        (snapshot(1, 9), MAX),
        (snapshot(1, 9), 1),
    ] {
        let mut raft = follower(1, 3);
        raft.receive(3, 2, heartbeat(0));
        raft.flush();
        assert!(!raft.restore(meta.clone(), id(2), Term::new(term)));
        assert!(!raft.has_output(), "{meta:?} in term {term}");
    }
}

#[test]
fn a_leader_ignores_another_leader_of_its_term() {
    let mut raft = leader(3);
    raft.receive(2, 2, append(at(2, 3), vec![entry(2, 4)], 4));
    raft.receive(2, 2, heartbeat(3));
    assert!(!raft.restore(snapshot(2, 9), id(2), Term::new(2)));
    assert!(!raft.has_output());
}

#[test]
fn a_snapshot_within_the_log_only_advances_the_commit_index() {
    let mut raft = follower(1, 3);
    assert!(!raft.restore(snapshot(1, 1), id(2), Term::new(1)));
    assert_eq!((raft.committed().get(), raft.last()), (1, at(1, 2)));
    assert_eq!(raft.sent(), [(2, append_reply(1, 1))]);
}

#[test]
fn an_append_before_the_commit_index_is_answered_with_that_index() {
    let mut raft = follower(1, 3);
    raft.receive(2, 1, heartbeat(2));
    raft.flush();
    raft.receive(2, 1, append(at(0, 0), vec![entry(1, 1)], 1));
    assert_eq!(raft.sent(), [(2, append_reply(1, 2))]);
}

#[test]
fn replies_to_different_leaders_are_not_merged() {
    let mut raft = follower(1, 3);
    raft.receive(2, 1, append(at(1, 2), vec![entry(1, 3)], 0));
    raft.receive(3, 2, append(at(1, 2), vec![entry(2, 3)], 0));
    assert_eq!(
        raft.sent(),
        [(2, append_reply(1, 3)), (3, append_reply(2, 3))]
    );
}

#[test]
fn the_commit_index_is_written_with_the_next_entries() {
    let mut raft = follower(1, 3);
    raft.receive(2, 1, heartbeat(2));
    assert_eq!(raft.flush().hard_state, None);
    raft.receive(2, 1, append(at(1, 2), vec![entry(1, 3)], 2));
    assert_eq!(raft.flush().hard_state.unwrap().commit.get(), 2);
}
