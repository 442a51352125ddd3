//! The leader's view of its followers: replies, rejections, snapshots and reads.

use super::*;
use crate::{kernel::ReadId, raft::ProgressState};

/// Returns a leader of three whose entries up to 6 are committed and applied. Member 3 has
/// acknowledged entry 3.
fn leader_ahead() -> Raft {
    let mut raft = leader(3);
    (0..3).for_each(|_| raft.propose(Bytes::new()).unwrap());
    raft.flush();
    raft.receive(2, 2, append_reply(2, 6));
    raft.apply();
    raft
}

/// Returns the same leader after it has compacted its log and requested a snapshot for member 3.
fn leader_sending_snapshot() -> Raft {
    let mut raft = leader_ahead();
    raft.compact(LogIndex::new(5));
    raft.report_unreachable(id(3));
    assert_eq!(raft.flush().snapshot_wanted, [id(3)]);
    raft
}

fn position(raft: &Raft, member: u64) -> (ProgressState, u64, u64) {
    let view = raft.progress_of(member);
    (view.state, view.matched.get(), view.next.get())
}

/// Answers the next heartbeat of the timer for one follower.
fn answer_heartbeat(raft: &mut Raft, from: u64) {
    raft.ticks(HEARTBEAT_TICKS);
    raft.flush();
    raft.receive(from, 2, Body::HeartbeatReply { round: 0 });
}

#[test]
fn a_snapshot_moves_the_next_index_only_if_it_has_arrived() {
    for (index, ok, next) in [
        (6, true, 7),
        (5, true, 6),
        (6, false, 4),
        (7, true, 4),
        (1, true, 4),
    ] {
        let mut raft = leader_sending_snapshot();
        raft.report_snapshot(id(3), LogIndex::new(index), ok);
        assert_eq!(
            position(&raft, 3),
            (ProgressState::Probe, 3, next),
            "{index} {ok}"
        );
    }
}

#[test]
fn an_inactive_follower_gets_no_snapshot() {
    let mut raft = leader_ahead();
    raft.compact(LogIndex::new(5));
    raft.ticks(ELECTION_TICKS);
    raft.report_unreachable(id(3));
    assert_eq!(raft.flush().snapshot_wanted, []);
}

#[test]
fn a_rejection_during_a_snapshot_changes_nothing() {
    let mut raft = leader_sending_snapshot();
    raft.receive(3, 2, append_reject(0, EntryId::ZERO));
    assert!(!raft.has_output());
}

#[test]
fn replies_that_contradict_the_log_are_ignored() {
    let mut raft = leader_ahead();
    raft.compact(LogIndex::new(5));
    for (term, index) in [(1, 6), (1, 5), (2, 7)] {
        raft.receive(3, 2, append_reply(term, index));
        assert_eq!(raft.progress_of(3).matched.get(), 3);
    }
}

#[test]
fn repeated_replies_and_old_rejections_change_nothing() {
    let mut raft = leader_ahead();
    raft.receive(3, 2, append_reply(2, 3));
    raft.receive(3, 2, append_reply(1, 2));
    raft.receive(3, 2, append_reject(3, at(1, 2)));
    assert_eq!(position(&raft, 3), (ProgressState::Replicate, 3, 7));
    assert!(!raft.has_output());
}

#[test]
fn a_probe_ends_only_with_a_reply_that_matches_it() {
    let mut raft = leader_ahead();
    raft.report_unreachable(id(3));
    raft.flush();
    raft.receive(3, 2, append_reply(1, 2));
    raft.receive(3, 2, append_reject(5, at(1, 1)));
    assert_eq!(position(&raft, 3), (ProgressState::Probe, 3, 4));
    assert!(!raft.has_output());
    raft.receive(3, 2, append_reply(2, 3));
    assert_eq!(position(&raft, 3).0, ProgressState::Replicate);
}

#[test]
fn a_follower_is_not_sent_a_commit_index_beyond_its_entries() {
    let mut raft = leader_with(
        Config {
            inflight_appends_max: 1,
            ..config(1)
        },
        3,
    );
    for index in [4, 5, 6] {
        raft.propose(Bytes::new()).unwrap();
        raft.flush();
        raft.receive(2, 2, append_reply(2, index));
        raft.flush();
    }
    let view = raft.progress_of(3);
    assert_eq!((view.inflight, view.inflight_bytes), (1, 32));
    // Its window is full. It gets one empty append with the commit index, and no further ones.
    answer_heartbeat(&mut raft, 3);
    assert_eq!(raft.receivers("append"), [3]);
    assert!(!raft.progress[&id(3)].needs_empty_append(LogIndex::new(9)));
}

#[test]
fn a_follower_whose_appends_were_lost_gets_the_commit_index_again() {
    let mut raft = leader_ahead();
    let commit = raft.committed();
    let mut progress = raft.progress.remove(&id(3)).unwrap();
    progress.become_probe();
    assert!(!progress.needs_empty_append(commit));
    progress.advance(LogIndex::new(4));
    assert!(progress.needs_empty_append(commit));
}

#[test]
fn a_reply_to_the_heartbeat_of_a_read_resumes_no_probe() {
    let mut raft = new_leader_with(config(1), 3);
    raft.receive(2, 2, Body::HeartbeatReply { round: 0 });
    assert!(!raft.has_output());
    answer_heartbeat(&mut raft, 2);
    assert_eq!(raft.receivers("append"), [2]);
}

#[test]
fn only_replies_to_a_started_round_confirm_a_read() {
    let mut raft = leader(5);
    raft.receive(2, 2, Body::HeartbeatReply { round: 9 });
    for read in [1, 2] {
        raft.read_index(ReadId::new(read)).unwrap();
        raft.flush();
    }
    raft.receive(3, 2, Body::HeartbeatReply { round: 2 });
    // A late reply does not undo a later one.
    raft.receive(3, 2, Body::HeartbeatReply { round: 1 });
    assert_eq!(raft.flush().read_states, []);
    raft.receive(4, 2, Body::HeartbeatReply { round: 2 });
    assert_eq!(raft.flush().read_states.len(), 2);
}

#[test]
fn a_follower_ignores_forwarded_reads() {
    let mut raft = follower(1, 3);
    let (boot, id) = (1, ReadId::new(1));
    raft.receive(2, 1, Body::ReadIndex { boot, id });
    assert!(!raft.reads.is_ready());
}

#[test]
fn a_leader_is_never_unreachable_for_itself() {
    let mut raft = leader(3);
    raft.report_unreachable(id(1));
    assert_eq!(position(&raft, 1).0, ProgressState::Replicate);
}

#[test]
fn replication_begins_after_the_acknowledged_entry() {
    let mut raft = new_leader_with(config(1), 3);
    raft.receive(2, 2, append_reply(1, 1));
    assert_eq!(position(&raft, 2), (ProgressState::Replicate, 1, 2));
}

#[test]
fn a_leader_resends_acknowledged_entries_only_if_the_follower_has_lost_them() {
    let mut raft = leader(3);
    for last in [3, 4] {
        raft.report_log_end(id(3), LogIndex::new(last));
        assert_eq!(position(&raft, 3), (ProgressState::Replicate, 3, 4));
        assert!(!raft.has_output());
    }
    raft.report_log_end(id(3), LogIndex::new(1));
    assert_eq!(position(&raft, 3), (ProgressState::Probe, 0, 2));
    let lost = vec![entry(1, 2), entry(2, 3)];
    assert_eq!(raft.sent(), [(3, append(at(1, 1), lost, 3))]);
}

#[test]
fn a_loss_of_entries_during_a_snapshot_starts_no_second_one() {
    let mut raft = leader_sending_snapshot();
    raft.report_log_end(id(3), LogIndex::new(1));
    assert_eq!(raft.progress_of(3).matched, LogIndex::ZERO);
    assert_eq!(raft.flush().snapshot_wanted, []);
}
