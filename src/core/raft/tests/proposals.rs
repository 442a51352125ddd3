//! Limits and forwarding of proposals, and transfers of leadership.

use super::*;
use crate::raft::{ChangeKind, ConfChange, ProposeError, log::ENTRY_OVERHEAD_BYTES};

const DATA_BYTES: usize = 68;
/// Size of an entry with [`data`].
const ENTRY_BYTES: usize = DATA_BYTES + ENTRY_OVERHEAD_BYTES;

fn data(bytes: usize) -> Bytes {
    vec![7; bytes].into()
}

fn limited(uncommitted_bytes_max: usize) -> Config {
    Config {
        uncommitted_bytes_max,
        ..config(1)
    }
}

fn forwarded(sequence: u64, sizes: &[usize]) -> Body {
    let entries = sizes.iter().map(|bytes| (EntryKind::Normal, data(*bytes)));
    Body::Propose {
        boot: 1,
        sequence,
        entries: entries.collect(),
    }
}

fn led_follower(config: Config) -> Raft {
    let mut raft = follower_with(config, voters(3));
    raft.receive(2, 1, heartbeat(0));
    raft.flush();
    raft
}

/// Returns the number of entries in each forwarded message.
fn forwarded_counts(raft: &mut Raft) -> Vec<usize> {
    let count = |(_, body)| match body {
        Body::Propose { entries, .. } => entries.len(),
        other => panic!("{other:?}"),
    };
    raft.sent().into_iter().map(count).collect()
}

#[test]
fn only_a_new_forward_counts_for_the_quorum_check() {
    let mut raft = leader(3);
    raft.ticks(ELECTION_TICKS);
    for (sequence, role) in [(1, Role::Leader), (2, Role::Leader), (2, Role::Follower)] {
        raft.receive(2, 2, forwarded(sequence, &[DATA_BYTES]));
        raft.ticks(ELECTION_TICKS);
        assert_eq!(raft.role(), role);
    }
}

#[test]
fn forwards_and_partial_frames_replace_replies_for_a_limited_time() {
    let mut raft = leader(3);
    for (sequences, role) in [(1..7, Role::Leader), (7..14, Role::Follower)] {
        raft.receive(2, 2, Body::HeartbeatReply { round: 0 });
        for sequence in sequences {
            raft.report_partial_frame(id(2));
            raft.receive(2, 2, forwarded(sequence, &[]));
            raft.ticks(ELECTION_TICKS);
        }
        assert_eq!(raft.role(), role);
    }
}

#[test]
fn a_follower_collects_proposals_up_to_its_limit() {
    let mut raft = led_follower(limited(2 * ENTRY_BYTES));
    for _ in 0..2 {
        assert_eq!(raft.propose(data(DATA_BYTES)), Ok(()));
        assert_eq!(
            raft.propose(data(DATA_BYTES + 1)),
            Err(ProposeError::Overloaded)
        );
        assert_eq!(raft.propose(data(DATA_BYTES)), Ok(()));
        assert_eq!(forwarded_counts(&mut raft), [2]);
    }
    assert_eq!(
        raft.propose(data(9 * DATA_BYTES)),
        Ok(()),
        "a single one always fits"
    );
}

#[test]
fn forwarded_proposals_are_split_at_the_size_of_an_append() {
    let mut raft = led_follower(Config {
        append_bytes_max: 2 * ENTRY_BYTES,
        ..config(1)
    });
    for bytes in [9 * DATA_BYTES].into_iter().chain([DATA_BYTES; 5]) {
        raft.propose(data(bytes)).unwrap();
    }
    assert_eq!(forwarded_counts(&mut raft), [1, 2, 2, 1]);
}

#[test]
fn each_run_forwards_under_its_own_number() {
    let mut raft = led_follower(config(1));
    raft.propose(data(1)).unwrap();
    let own = raft.boot;
    assert!(matches!(raft.sent()[..], [(2, Body::Propose { boot, .. })] if boot == own));
}

/// Goal: a member change does not bypass the leader's check of its digest by waiting in a follower
/// that becomes leader.
#[test]
fn a_new_leader_drops_the_change_that_it_has_not_forwarded() {
    let mut raft = led_follower(config(1));
    raft.receive(2, 1, heartbeat(2));
    raft.apply();
    raft.propose_conf_change(data(1)).unwrap();
    raft.propose(data(2)).unwrap();
    raft.campaign();
    raft.receive(3, 2, pre_vote_reply(true));
    raft.receive(3, 2, vote_reply(true));
    let appended = raft.flush().append;
    let sizes = appended.iter().map(|entry| entry.data.len());
    assert_eq!(Vec::from_iter(sizes), [0, 2]);
}

/// Goal: a new leader counts its waiting proposal toward the limit, but not a change that it has
/// dropped. Method: a forward that fills the whole limit arrives during a transfer.
#[test]
fn a_dropped_change_releases_its_waiting_bytes() {
    for (is_change, expected) in [(true, [0, DATA_BYTES]), (false, [0, 1])] {
        let mut raft = led_follower(limited(ENTRY_BYTES));
        match is_change {
            true => raft.propose_conf_change(data(1)).unwrap(),
            false => raft.propose(data(1)).unwrap(),
        }
        raft.campaign();
        raft.receive(3, 2, pre_vote_reply(true));
        raft.receive(3, 2, vote_reply(true));
        raft.transfer_leadership(id(2));
        raft.receive(3, 2, forwarded(1, &[DATA_BYTES]));
        raft.transfer_leadership(id(1));
        let appended = raft.flush().append;
        let sizes = appended.iter().map(|entry| entry.data.len());
        assert_eq!(Vec::from_iter(sizes), expected);
    }
}

#[test]
fn a_member_with_an_open_proposal_or_transfer_is_not_idle() {
    let mut led = led_follower(config(1));
    led.receive(2, 1, heartbeat(2));
    led.apply();
    for mut raft in [leader(3), led] {
        assert!(raft.is_idle());
        raft.propose(Bytes::new()).unwrap();
        assert!(!raft.is_idle());
    }
    let mut raft = leader(3);
    raft.transfer_leadership(id(2));
    assert!(!raft.is_idle());
}

#[test]
fn a_full_leader_drops_the_rest_of_a_forwarded_message() {
    let mut raft = leader_with(limited(100), 3);
    raft.receive(2, 2, forwarded(1, &[60, 60, 1]));
    assert_eq!(raft.last().index.get(), 4);
    raft.propose(data(40)).unwrap();
    assert_eq!(raft.propose(data(1)), Err(ProposeError::Overloaded));
}

#[test]
fn an_empty_entry_is_always_accepted() {
    let mut raft = leader_with(limited(100), 3);
    raft.propose(data(200)).unwrap();
    assert_eq!(raft.propose(Bytes::new()), Ok(()));
}

#[test]
fn a_commit_releases_the_bytes_of_all_its_entries() {
    let mut raft = leader(3);
    (0..3).for_each(|_| raft.propose(data(10)).unwrap());
    raft.flush();
    raft.receive(2, 2, append_reply(2, 6));
    assert_eq!(raft.uncommitted_bytes, 0);
}

#[test]
fn proposals_that_arrive_during_a_transfer_are_kept_up_to_the_limit() {
    let mut raft = leader_with(limited(2 * ENTRY_BYTES), 3);
    raft.transfer_leadership(id(2));
    for (sequence, bytes) in [
        (1, DATA_BYTES),
        (2, DATA_BYTES + 1),
        (3, DATA_BYTES),
        (4, 1),
    ] {
        raft.receive(3, 2, forwarded(sequence, &[bytes]));
    }
    raft.transfer_leadership(id(1));
    let sizes: Vec<_> = raft
        .flush()
        .append
        .iter()
        .map(|one| one.data.len())
        .collect();
    assert_eq!(sizes, [DATA_BYTES; 2]);
}

#[test]
fn kept_proposals_stay_in_order_when_the_leader_is_full() {
    let mut raft = leader_with(limited(200), 3);
    raft.propose(data(150)).unwrap();
    raft.transfer_leadership(id(2));
    raft.receive(3, 2, forwarded(1, &[60, 1]));
    raft.transfer_leadership(id(1));
    raft.flush();
    assert_eq!(raft.last().index.get(), 4);
}

#[test]
fn a_transfer_has_one_election_timeout_to_catch_up() {
    let mut raft = leader(3);
    raft.propose(data(1)).unwrap();
    raft.ticks(5);
    raft.transfer_leadership(id(2));
    raft.ticks(ELECTION_TICKS - 1);
    // A repeated request does not extend the time.
    raft.transfer_leadership(id(2));
    assert_eq!(raft.transferee(), Some(id(2)));
    raft.tick();
    assert_eq!(raft.transferee(), None);
}

#[test]
fn only_the_first_timeout_now_restarts_the_timer() {
    let mut raft = leader(3);
    raft.transfer_leadership(id(2));
    raft.ticks(5);
    raft.report_unreachable(id(2));
    raft.receive(2, 2, append_reply(2, 3));
    assert_eq!(raft.receivers("timeout-now"), [2, 2]);
    assert_eq!(raft.election_elapsed, 5);
}

#[test]
fn timeout_now_is_repeated_while_the_transferee_follows() {
    let mut raft = leader(3);
    raft.transfer_leadership(id(2));
    assert_eq!(raft.receivers("timeout-now"), [2]);
    raft.ticks(HEARTBEAT_TICKS);
    for from in [2, 3] {
        raft.receive(from, 2, Body::HeartbeatReply { round: 0 });
    }
    assert_eq!(raft.receivers("timeout-now"), [2]);
    raft.ticks(ELECTION_TICKS - HEARTBEAT_TICKS);
    assert_eq!(raft.transferee(), None);
}

#[test]
fn a_second_transfer_waits_while_the_first_target_may_campaign() {
    let ends: [fn(&mut Raft); 2] = [
        |raft| raft.ticks(ELECTION_TICKS),
        |raft| drop(raft.apply_conf_change(&ConfChange::single(ChangeKind::Remove, id(2)))),
    ];
    for end in ends {
        let mut raft = leader(5);
        for to in [2, 3, 4, 2] {
            raft.transfer_leadership(id(to));
        }
        assert_eq!(raft.receivers("timeout-now"), [2]);
        end(&mut raft);
        assert_eq!(raft.receivers("timeout-now"), [4]);
    }
}

#[test]
fn a_second_transfer_replaces_one_whose_target_lacks_entries() {
    let mut raft = leader(3);
    raft.propose(data(1)).unwrap();
    raft.flush();
    raft.transfer_leadership(id(2));
    raft.transfer_leadership(id(3));
    for from in [2, 3] {
        raft.receive(from, 2, append_reply(2, 4));
    }
    assert_eq!(raft.receivers("timeout-now"), [3]);
}

#[test]
fn a_cancellation_or_a_new_term_drops_a_waiting_transfer() {
    let ends: [fn(&mut Raft); 2] = [
        |raft| raft.transfer_leadership(id(1)),
        |raft| raft.receive(2, 3, heartbeat(0)),
    ];
    for end in ends {
        let mut raft = leader(3);
        raft.transfer_leadership(id(2));
        raft.transfer_leadership(id(3));
        end(&mut raft);
        assert_eq!((raft.transferee(), raft.next_transferee), (None, None));
    }
}

#[test]
fn a_new_term_accepts_the_numbers_of_forwards_again() {
    let mut raft = leader(3);
    raft.receive(2, 2, forwarded(1, &[1]));
    raft.receive(2, 3, heartbeat(0));
    assert!(raft.forwards.accept(id(2), 1, 1));
}

#[test]
fn empty_proposals_count_toward_the_size_of_a_message() {
    let config = Config {
        append_bytes_max: 2 * ENTRY_OVERHEAD_BYTES,
        ..config(1)
    };
    let mut raft = follower_with(config, voters(3));
    raft.receive(2, 1, heartbeat(0));
    (0..5).for_each(|_| raft.propose(Bytes::new()).unwrap());
    assert_eq!(raft.receivers("propose"), [2, 2, 2]);
}
