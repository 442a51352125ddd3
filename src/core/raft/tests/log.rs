//! The log in memory, and the small tables of a leader.

use super::*;
use crate::{
    kernel::ReadId,
    raft::{
        ForwardFilter, Inflights, RaftLog, ReadIndexQueue, quorum,
        read_index::{READS_MAX, ReadIndexRequest},
    },
};

fn empty_log() -> RaftLog {
    RaftLog::new(EntryId::ZERO, Vec::new(), LogIndex::ZERO)
}

fn write(log: &mut RaftLog, term: u64, indexes: std::ops::RangeInclusive<u64>) {
    indexes.for_each(|index| log.push(entry(term, index)));
    log.take_writes();
}

#[test]
fn a_write_completes_the_earlier_ones_as_far_as_they_are_intact() {
    let mut log = empty_log();
    write(&mut log, 1, 1..=1);
    write(&mut log, 1, 2..=3);
    write(&mut log, 1, 4..=4);
    log.truncate(LogIndex::new(3));
    write(&mut log, 2, 3..=4);
    assert!(log.on_durable(at(1, 4)));
    assert_eq!(log.durable().get(), 2);
    assert!(log.on_durable(at(2, 4)));
    assert_eq!(log.durable().get(), 4);
}

/// Goal: each completion belongs to one write, although the same entry is written twice.
#[test]
fn a_completed_write_is_forgotten() {
    for last in [1, 2] {
        let mut log = empty_log();
        write(&mut log, 1, 1..=last);
        assert!(log.on_durable(at(1, 1)));
        log.truncate(LogIndex::new(1));
        write(&mut log, 1, 1..=1);
        assert!(log.on_durable(at(1, 1)), "first write up to {last}");
    }
}

#[test]
fn the_entry_before_the_log_is_not_in_it() {
    let log = RaftLog::new(at(1, 5), vec![entry(1, 6)], LogIndex::new(5));
    assert_eq!(log.entry(LogIndex::new(5)), None);
    assert_eq!(log.slice(LogIndex::new(9), LogIndex::new(9), 100), []);
}

#[test]
fn the_same_commit_index_is_no_progress() {
    let mut log = empty_log();
    write(&mut log, 1, 1..=1);
    assert!(log.commit_to(LogIndex::new(1)));
    assert!(!log.commit_to(LogIndex::new(1)));
}

#[test]
fn a_window_is_full_at_exactly_its_bytes() {
    let mut inflights = Inflights::new(10, 100);
    inflights.add(LogIndex::new(1), 99);
    assert!(!inflights.is_full());
    inflights.add(LogIndex::new(2), 1);
    assert!(inflights.is_full());
}

#[test]
fn forwards_are_remembered_for_eight_runs_of_a_member() {
    let mut filter = ForwardFilter::default();
    assert!((0..9).all(|boot| filter.accept(id(2), boot, 1)));
    assert!(!filter.accept(id(2), 1, 1));
    assert!(filter.accept(id(2), 0, 1));
    filter.clear();
    assert!(filter.accept(id(2), 8, 1));
}

#[test]
fn reads_beyond_the_limit_are_dropped() {
    let mut reads = ReadIndexQueue::default();
    let (from, boot, id) = (id(1), 0, ReadId::ZERO);
    (0..=READS_MAX).for_each(|_| reads.add(ReadIndexRequest { from, boot, id }));
    assert_eq!(reads.waiting.len(), READS_MAX);
}

#[test]
fn a_majority_of_many_voters_is_found() {
    assert_eq!(
        quorum::majority_reached(&voters(11).voters, MemberId::get),
        6
    );
}

#[test]
fn a_completion_does_not_belong_to_an_earlier_write_of_later_entries() {
    let mut log = empty_log();
    write(&mut log, 1, 1..=2);
    assert!(log.on_durable(at(1, 2)));
    write(&mut log, 1, 3..=4);
    log.truncate(LogIndex::new(2));
    write(&mut log, 1, 2..=2);
    assert!(log.on_durable(at(1, 2)));
}

#[test]
fn a_write_from_before_a_snapshot_makes_nothing_durable() {
    let mut log = empty_log();
    write(&mut log, 1, 1..=9);
    log.restart_after(at(2, 5));
    assert!(!log.on_durable(at(1, 9)));
}
