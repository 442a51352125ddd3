//! Tests of the exact finding for each kind of wrong log. Operators read these in the error.

use super::disk::{CLUSTER, MEMBER, TestDisk, TestLog, entry, hard_state, id, snapshot};
use crate::{
    kernel::{EntryId, LogIndex, MemberId, SegmentId},
    raft::Amnesia,
    wal::{
        Contradiction, Finding, Format, LogSalvage, Outline, Record,
        frame::{self, FramePosition, HEADER_BYTES},
        outline::SnapshotKind::{self, ReplacesLog, WithinLog},
        record::{self, SegmentHeader},
    },
};

const SEGMENT_BYTES: u64 = 4096;

fn index(number: u64) -> LogIndex {
    LogIndex::new(number)
}

/// Returns an outline with the entries 1 to 4 of the terms 1, 1, 2, 2, of which two are committed.
fn outline() -> Outline {
    let mut outline = Outline::default();
    for (term, index) in [(1, 1), (1, 2), (2, 3), (2, 4)] {
        outline
            .admit(Record::Entry(&entry(term, index, "")))
            .unwrap();
    }
    outline
        .admit(Record::HardState(&hard_state(2, 7, 2)))
        .unwrap();
    outline
}

fn header(previous: EntryId) -> SegmentHeader {
    SegmentHeader {
        format: Format::First,
        cluster: CLUSTER,
        member: MEMBER,
        previous,
    }
}

fn start_of(segment: u64) -> FramePosition {
    FramePosition {
        segment: SegmentId::new(segment),
        offset: 0,
        capacity: SEGMENT_BYTES,
        chain: 0,
    }
}

/// Writes one frame with valid checksums, and returns the position after it.
fn write(disk: &mut TestDisk, at: FramePosition, fill: impl FnOnce(&mut Vec<u8>)) -> FramePosition {
    let mut buffer = vec![0; HEADER_BYTES];
    fill(&mut buffer);
    let next = frame::seal(&mut buffer, at);
    let file = disk
        .0
        .entry(at.segment)
        .or_insert(vec![0; SEGMENT_BYTES as usize]);
    file[at.offset as usize..][..buffer.len()].copy_from_slice(&buffer);
    next
}

/// Returns a disk with a header and entry 1, and the position after them.
fn begun() -> (TestDisk, FramePosition) {
    let mut disk = TestDisk::default();
    let next = write(&mut disk, start_of(1), |buffer| {
        header(EntryId::ZERO).encode(buffer);
        Record::Entry(&entry(1, 1, "a")).encode(WithinLog, buffer);
    });
    (disk, next)
}

fn second_entry(buffer: &mut Vec<u8>) {
    Record::Entry(&entry(1, 2, "b")).encode(WithinLog, buffer);
}

fn finding(disk: &TestDisk) -> Finding {
    disk.recover(EntryId::ZERO).unwrap_err().finding
}

#[test]
fn entries_that_contradict_the_log() {
    let admit = |term, index| {
        outline()
            .admit(Record::Entry(&entry(term, index, "")))
            .unwrap_err()
    };
    let (last, entry) = (id(2, 4), id(2, 6));
    assert_eq!(admit(2, 6), Contradiction::EntryGap { last, entry });
    let (committed, entry) = (index(2), id(3, 2));
    assert_eq!(
        admit(3, 2),
        Contradiction::CommittedOverwritten { committed, entry }
    );
    let (before, entry) = (id(2, 3), id(1, 4));
    assert_eq!(admit(1, 4), Contradiction::TermLower { before, entry });
}

#[test]
fn a_snapshot_record_protects_its_entries() {
    let mut outline = outline();
    outline.admit(Record::Snapshot(&snapshot(2, 3))).unwrap();
    let overwrite = outline.admit(Record::Entry(&entry(3, 3, "")));
    assert!(matches!(
        overwrite,
        Err(Contradiction::CommittedOverwritten { .. })
    ));
}

#[test]
fn hard_states_that_contradict_the_log() {
    let admit = |found| outline().admit(Record::HardState(&found)).unwrap_err();
    let before = hard_state(2, 7, 2);
    for found in [hard_state(1, 7, 2), hard_state(2, 7, 1)] {
        assert_eq!(admit(found), Contradiction::HardStateBack { before, found });
    }
    let found = hard_state(2, 8, 2);
    assert_eq!(admit(found), Contradiction::VoteChanged { before, found });
    let (last, commit) = (id(2, 4), index(5));
    assert_eq!(
        admit(hard_state(2, 7, 5)),
        Contradiction::CommitBeyondEnd { last, commit }
    );

    let mut outline = outline();
    for vote in [0, 8] {
        assert_eq!(
            outline.admit(Record::HardState(&hard_state(3, vote, 2))),
            Ok(())
        );
    }
}

#[test]
fn snapshot_records_that_contradict_the_log() {
    let admit = |outline: &mut Outline, term, index, kind: SnapshotKind| {
        outline.admit_snapshot(&snapshot(term, index), kind)
    };
    let mut outline = outline();
    let (last, snapshot) = (id(2, 4), id(2, 9));
    let outside = Contradiction::SnapshotOutside { last, snapshot };
    assert_eq!(admit(&mut outline, 2, 9, WithinLog), Err(outside));
    let (commit, snapshot) = (index(2), id(5, 2));
    let drops = Contradiction::SnapshotDropsCommitted { commit, snapshot };
    assert_eq!(admit(&mut outline, 5, 2, ReplacesLog), Err(drops));
    admit(&mut outline, 2, 3, WithinLog).unwrap();
    let (before, found) = (id(2, 3), id(5, 3));
    let back = Contradiction::SnapshotBack { before, found };
    assert_eq!(admit(&mut outline, 5, 3, ReplacesLog), Err(back));
}

#[test]
fn an_outline_forgets_only_entries_that_it_has() {
    let mut outline = outline();
    outline.begin_after(id(5, 3));
    assert_eq!(outline.first(), EntryId::ZERO);
    outline.begin_after(id(1, 1));
    outline.begin_after(id(2, 3));
    let mut expected = Outline::new(id(2, 3));
    expected.admit(Record::Entry(&entry(2, 4, ""))).unwrap();
    expected
        .admit(Record::HardState(outline.hard_state()))
        .unwrap();
    assert_eq!(outline, expected);
    assert_eq!(outline.term_at(index(2)), None);
    assert_eq!(outline.snapshot_kind(&snapshot(5, 3)), ReplacesLog);
}

#[test]
fn an_overwrite_in_a_removed_segment_keeps_the_other_records() {
    let mut outline = Outline::new(id(1, 5));
    let records = [
        Record::Amnesia(&hard_state(2, 7, 1), Some(Amnesia::Total)),
        Record::Snapshot(&snapshot(1, 2)),
        Record::Format(Format::Users),
        Record::Entry(&entry(2, 4, "")),
    ];
    records
        .into_iter()
        .for_each(|record| outline.admit(record).unwrap());
    assert_eq!((outline.first(), outline.last()), (id(2, 4), id(2, 4)));
    assert_eq!(*outline.hard_state(), hard_state(2, 7, 1));
    assert_eq!(outline.amnesia(), Some(Amnesia::Total));
    assert_eq!(
        (outline.snapshot_index(), outline.format()),
        (index(2), Format::Users)
    );
}

#[test]
fn impossible_indexes_are_unreadable() {
    let fills: [fn(&mut Vec<u8>); 4] = [
        |buffer| Record::Entry(&entry(1, 0, "")).encode(WithinLog, buffer),
        |buffer| Record::Entry(&entry(1, u64::MAX, "")).encode(WithinLog, buffer),
        |buffer| Record::Snapshot(&snapshot(1, u64::MAX)).encode(WithinLog, buffer),
        |buffer| header(id(1, u64::MAX)).encode(buffer),
    ];
    for fill in fills {
        let mut buffer = Vec::new();
        fill(&mut buffer);
        let decoded = record::decode(&mut &buffer[..]);
        assert!(
            matches!(decoded, Err(Finding::RecordUnreadable(_))),
            "{decoded:?}"
        );
    }
}

/// The unreadable record may have replaced the entries before it.
#[test]
fn a_salvage_joins_no_terms_across_an_unreadable_record() {
    let (mut disk, next) = begun();
    let later = entry(2, 2, "");
    let next = write(&mut disk, next, |buffer| {
        Record::Entry(&entry(2, 0, "")).encode(WithinLog, buffer);
        Record::Entry(&later).encode(WithinLog, buffer);
    });
    for _ in 0..2 {
        let mut salvage = LogSalvage::new(EntryId::ZERO);
        salvage.feed(next.segment, &disk.0[&next.segment]);
        let log = salvage.finish().unwrap().finish(EntryId::ZERO);
        assert_eq!(log.unwrap().unwrap().entries, [entry(1, 1, "a")]);
        // The second pass also has the entry in a later write.
        write(&mut disk, next, |buffer| {
            Record::Entry(&later).encode(WithinLog, buffer);
        });
    }
}

#[test]
fn a_record_takes_the_bytes_that_it_announces() {
    let (entry, mut buffer) = (entry(1, 1, "abc"), Vec::new());
    Record::Entry(&entry).encode(WithinLog, &mut buffer);
    assert_eq!(Record::Entry(&entry).encoded_bytes(), buffer.len() as u64);
}

#[test]
fn writes_at_the_wrong_place() {
    let (mut disk, next) = begun();
    write(
        &mut disk,
        FramePosition {
            offset: 1024,
            ..next
        },
        second_entry,
    );
    let file = disk.0.get_mut(&next.segment).unwrap();
    file.copy_within(1024..1536, 512);
    let (segment, offset) = (next.segment, 1024);
    assert_eq!(finding(&disk), Finding::Misplaced { segment, offset });

    let (mut disk, next) = begun();
    let (expected, found) = (next.chain, !next.chain);
    write(
        &mut disk,
        FramePosition {
            chain: found,
            ..next
        },
        second_entry,
    );
    assert_eq!(finding(&disk), Finding::ChainBroken { expected, found });

    disk.0.get_mut(&next.segment).unwrap().truncate(2048);
    let (found, expected) = (2048, SEGMENT_BYTES);
    assert_eq!(finding(&disk), Finding::FileShort { found, expected });
}

/// Goal: data behind a lost sector are a torn write, even if they contain the header of a write
/// from another place, and the log continues with the segments after it.
#[test]
fn a_copy_of_another_write_behind_a_blank_sector_is_torn() {
    for (segment, offset) in [(1, 2048), (5, 1024)] {
        let (mut disk, _) = begun();
        let mut other = TestDisk::default();
        write(
            &mut other,
            FramePosition {
                offset,
                ..start_of(segment)
            },
            second_entry,
        );
        let copy = &other.0[&SegmentId::new(segment)][offset as usize..][..512];
        disk.0.get_mut(&SegmentId::new(1)).unwrap()[1024..1536].copy_from_slice(copy);
        assert_eq!(disk.recovered().torn.unwrap().bytes_cut, 1024);
    }
}

#[test]
fn no_write_follows_a_torn_one() {
    let (mut disk, next) = begun();
    disk.0.get_mut(&next.segment).unwrap()[1024] = 1;
    let second = FramePosition {
        chain: next.chain,
        ..start_of(2)
    };
    write(&mut disk, second, |buffer| header(id(1, 1)).encode(buffer));
    assert_eq!(finding(&disk), Finding::WriteIncomplete);
}

#[test]
fn segments_that_do_not_continue_the_log() {
    let with_second = |header: SegmentHeader| {
        let (mut disk, next) = begun();
        let second = FramePosition {
            chain: next.chain,
            ..start_of(2)
        };
        write(&mut disk, second, |buffer| header.encode(buffer));
        finding(&disk)
    };
    let (last, previous) = (id(1, 1), id(1, 9));
    let elsewhere = Contradiction::SegmentElsewhere { last, previous };
    assert_eq!(
        with_second(header(previous)),
        Finding::Contradiction(elsewhere)
    );
    let member = MemberId::new(5);
    let (expected, found) = ((CLUSTER, MEMBER), (CLUSTER, member));
    let foreign = SegmentHeader {
        member,
        ..header(last)
    };
    assert_eq!(with_second(foreign), Finding::Foreign { expected, found });
}

#[test]
fn a_header_is_the_first_record_of_a_segment_and_no_other() {
    let mut disk = TestDisk::default();
    write(&mut disk, start_of(1), second_entry);
    assert!(matches!(finding(&disk), Finding::RecordUnreadable(_)));
    let (mut disk, next) = begun();
    write(&mut disk, next, |buffer| header(id(1, 1)).encode(buffer));
    assert!(matches!(finding(&disk), Finding::RecordUnreadable(_)));
}

#[test]
fn a_blank_segment_does_not_replace_missing_ones() {
    let disk = TestDisk([(SegmentId::new(3), vec![0; SEGMENT_BYTES as usize])].into());
    assert_eq!(finding(&disk), Finding::FileMissing);
}

#[test]
fn backends_that_do_not_fit_the_log() {
    let mut log = TestLog::create(SEGMENT_BYTES);
    log.batch(&[
        Record::Snapshot(&snapshot(1, 5)),
        Record::Entry(&entry(2, 6, "")),
    ]);
    let finding = |backend| log.disk.recover(backend).unwrap_err().finding;
    let (backend, last) = (id(2, 7), index(6));
    assert_eq!(finding(backend), Finding::BackendAhead { backend, last });
    let (backend, first) = (id(1, 4), index(5));
    assert_eq!(finding(backend), Finding::BackendBehind { backend, first });
    let (backend, log) = (id(3, 6), id(2, 6));
    assert_eq!(finding(backend), Finding::BackendDiffers { backend, log });
}

#[test]
fn an_incomplete_header_in_the_last_sector_is_a_torn_write() {
    let mut bytes = [0; 512];
    bytes[0] = 1;
    let read = frame::read(&bytes, SegmentId::new(1), 0, None);
    assert!(matches!(read, frame::FrameRead::Torn { .. }));
}

#[test]
fn a_missing_log_is_reported_for_the_first_segment() {
    let fault = TestDisk::default().recover(id(1, 1)).unwrap_err();
    assert_eq!(fault.segment, SegmentId::new(1));
}
