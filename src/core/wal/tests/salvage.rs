//! Goal: a salvage returns only entries of one log, and all that the intact writes prove.

use super::disk::{TestLog, entry, id, snapshot};
use crate::{
    kernel::{ClusterId, EntryId, MemberId},
    wal::{Encoder, FIRST_SEGMENT, LogSalvage, Record},
};

/// Returns a log with one write for each pair of term and index, in a single segment.
fn log_of(ids: &[(u64, u64)]) -> TestLog {
    let mut log = TestLog::create(1 << 14);
    for (term, index) in ids {
        log.batch(&[Record::Entry(&entry(*term, *index, "data"))]);
    }
    assert_eq!(log.writes.len(), ids.len());
    log
}

/// Returns the salvaged entries after a change in each of the writes whose bit is set in `lost`.
fn salvage(log: &TestLog, lost: u32, backend: EntryId) -> Option<Vec<(u64, u64)>> {
    let mut disk = log.disk.clone();
    for (number, (_, write)) in log.writes.iter().enumerate() {
        // Hits headers and records in turn.
        let at = write.offset as usize + number % 2 * 60;
        disk.0.get_mut(&write.segment).unwrap()[at] ^= (lost >> number & 1) as u8;
    }
    let mut salvage = LogSalvage::new(backend);
    for (segment, bytes) in &disk.0 {
        salvage.feed(*segment, bytes);
    }
    let entries = salvage.finish()?.finish(backend).unwrap().unwrap().entries;
    let ids = entries
        .iter()
        .map(|it| (it.id.term.get(), it.id.index.get()));
    Some(ids.collect())
}

#[test]
fn only_a_lost_entry_after_the_backend_ends_the_log() {
    let ids = [(1, 1), (2, 2), (2, 3), (2, 4), (3, 5), (3, 6)];
    let log = log_of(&ids);
    assert_eq!(salvage(&log, 0b000110, id(2, 3)).unwrap(), ids[3..]);
    assert_eq!(salvage(&log, 0b000110, id(2, 4)).unwrap(), ids[4..]);
    assert_eq!(salvage(&log, 0b010000, EntryId::ZERO).unwrap(), ids[..4]);
    assert_eq!(salvage(&log, 0b000010, id(3, 6)).unwrap(), []);
    assert_eq!(salvage(&log, 0b001000, id(2, 3)), None);
    assert_eq!(salvage(&log, 0, id(1, 3)), None);
}

/// Method: loses every subset of the writes of a log in which two leaders replace entries.
#[test]
fn entries_of_two_logs_are_never_joined() {
    let logs: [&[(u64, u64)]; 3] = [
        &[(1, 1), (1, 2), (1, 3), (1, 4)],
        &[(1, 1), (1, 2), (2, 3), (2, 4), (2, 5)],
        &[(1, 1), (3, 2), (3, 3), (3, 4), (4, 5)],
    ];
    let log = log_of(&[logs[0], &logs[1][2..], &logs[2][1..]].concat());
    for (position, (term, index)) in logs[2].iter().enumerate() {
        let applied = &logs[2][..=position];
        for lost in (0..1 << log.writes.len()).step_by(2) {
            let found = salvage(&log, lost, id(*term, *index)).unwrap_or_default();
            let whole = [applied, &found].concat();
            let is_prefix = logs.iter().any(|log| log.starts_with(&whole));
            assert!(is_prefix && (lost > 0 || whole == logs[2]), "{lost:b}");
        }
    }
}

#[test]
fn a_snapshot_replaces_the_entries() {
    let mut log = log_of(&[(1, 1), (1, 2), (1, 3)]);
    log.batch(&[Record::Snapshot(&snapshot(2, 3))]);
    log.batch(&[Record::Entry(&entry(3, 4, "data"))]);
    assert_eq!(salvage(&log, 0b00100, id(2, 3)).unwrap(), [(3, 4)]);
    assert_eq!(salvage(&log, 0, id(1, 1)), None);
    assert_eq!(salvage(&log, 0, id(1, 3)), None);
}

#[test]
fn a_segment_continues_only_the_entry_in_its_header() {
    let mut log = TestLog::create(4096);
    for (term, index) in [(2, 1), (3, 2)] {
        log.batch(&[Record::Entry(&entry(term, index, [1; 2500]))]);
    }
    assert_eq!(salvage(&log, 0b01, id(2, 1)).unwrap(), [(3, 2)]);
    assert_eq!(salvage(&log, 0b01, id(1, 1)), None);
}

#[test]
fn a_log_needs_exactly_one_owner() {
    let mut log = log_of(&[(1, 1), (1, 2), (1, 3)]);
    assert_eq!(salvage(&log, 0b001, id(1, 2)), None);
    let mut other = TestLog::create(4096);
    other.encoder = Encoder::create(ClusterId::new(1), MemberId::new(1), 4096);
    for index in 1..20 {
        other.batch(&[Record::Entry(&entry(1, index, "data"))]);
    }
    other.disk.0.remove(&FIRST_SEGMENT);
    log.disk.0.extend(other.disk.0);
    assert_eq!(salvage(&log, 0, id(1, 2)), None);
}
