//! Goal: recovery detects every loss of an acknowledged record by corruption, and accepts the log
//! after every crash. Method: corrupts every byte of a small log with several segments and writes,
//! and writes every subset of the sectors of each write. "Whole" means that recovery returns the
//! same content as for the undamaged log.

use std::panic::catch_unwind;

use proptest::prelude::*;

use super::disk::{MEMBER, TestDisk, TestLog, entry, hard_state, id, snapshot};
use crate::{
    kernel::{ClusterId, EntryId, MemberId, SegmentId},
    raft::{Amnesia, Entry, HardState},
    wal::{
        Encoder, FIRST_SEGMENT, Finding, Record, RecoveredLog, Recovery, Remains, SECTOR_BYTES,
        SegmentWrite, frame, last_readable_entry,
    },
};

const SECTOR: usize = SECTOR_BYTES as usize;

/// Returns a log of three segments. The last write has five sectors, two of them blank by content.
fn sample() -> TestLog {
    let mut log = TestLog::create(4096);
    let batch = |log: &mut TestLog, from: u64, to: u64, bytes: usize| {
        let entries: Vec<Entry> = (from..to)
            .map(|index| entry(2, index, vec![index as u8; bytes]))
            .collect();
        let state = hard_state(2, 7, from);
        let mut records: Vec<Record<'_>> = entries.iter().map(Record::Entry).collect();
        records.push(Record::HardState(&state));
        log.batch(&records);
    };
    batch(&mut log, 1, 4, 100);
    batch(&mut log, 4, 5, 900);
    batch(&mut log, 5, 9, 333);
    batch(&mut log, 9, 13, 400);
    batch(&mut log, 13, 14, 10);
    batch(&mut log, 14, 20, 100);
    batch(&mut log, 20, 21, 600);
    batch(&mut log, 21, 23, 20);
    log.batch(&[Record::Snapshot(&snapshot(2, 13))]);
    batch(&mut log, 23, 24, 20);
    let with_zero_sector = [vec![1; 600], vec![0; 1100], vec![2; 400]].concat();
    log.batch(&[Record::Entry(&entry(2, 24, with_zero_sector))]);
    assert_eq!(log.disk.0.len(), 4, "three with writes and a spare one");
    assert_eq!(log.writes.len(), 12, "one batch is split by a rotation");
    log
}

/// Returns the state with which a member would continue.
fn content(recovered: &RecoveredLog) -> (HardState, Vec<Entry>, EntryId, EntryId) {
    let snapshot = recovered.snapshot.id;
    (
        recovered.hard_state,
        recovered.entries.clone(),
        recovered.first,
        snapshot,
    )
}

fn last_write(log: &TestLog) -> (TestDisk, SegmentWrite) {
    log.writes.last().expect("writes").clone()
}

fn end_of(write: &SegmentWrite) -> usize {
    write.offset as usize + write.bytes.len()
}

/// Returns the offset of the last byte that is not zero.
fn last_byte(write: &SegmentWrite) -> usize {
    let mut bytes = write.bytes.iter();
    let last = bytes
        .rposition(|byte| *byte != 0)
        .expect("no write is blank");
    write.offset as usize + last
}

/// Goal: a changed byte or a cut hides only the writes that it hits.
#[test]
fn the_last_entry_is_readable_behind_damage() {
    let log = sample();
    let (_, last) = last_write(&log);
    let bytes = &log.disk.0[&last.segment];
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x10;
        let is_hit = (last.offset as usize..end_of(&last)).contains(&at);
        let found = last_readable_entry(last.segment, &damaged);
        assert_eq!(found, Some(id(2, 24 - u64::from(is_hit))), "byte {at}");
        let found = last_readable_entry(last.segment, &bytes[..at]);
        assert_eq!(found == Some(id(2, 24)), at >= end_of(&last), "cut at {at}");
    }
    assert_eq!(last_readable_entry(last.segment.next(), bytes), None);
}

#[test]
fn every_cut_of_a_file_is_refused() {
    let log = sample();
    let whole = content(&log.disk.recovered());
    let (_, last) = last_write(&log);
    for (segment, bytes) in &log.disk.0 {
        for length in 0..bytes.len() {
            let mut disk = log.disk.clone();
            disk.0.get_mut(segment).unwrap().truncate(length);
            let verdict = disk.recover(EntryId::ZERO);
            if *segment > last.segment {
                let recovered = verdict
                    .expect("an incomplete spare segment")
                    .expect("a log");
                assert_eq!(content(&recovered), whole, "spare cut to {length}");
            } else if *segment == last.segment && length == 0 {
                // An empty file may also result from a crash during its creation, so this
                // corruption cannot be detected.
                let recovered = verdict.expect("an empty spare").expect("a log");
                assert!(recovered.entries.len() < whole.1.len());
            } else {
                let fault = verdict.expect_err("a file that was cut");
                assert_eq!(fault.segment, *segment, "cut to {length}: {fault}");
            }
        }
    }
}

#[test]
fn a_blank_file_end_is_torn_or_rejected() {
    let log = sample();
    let (_, last) = last_write(&log);
    for (segment, bytes) in &log.disk.0 {
        for from in 0..bytes.len() {
            let mut disk = log.disk.clone();
            disk.0.get_mut(segment).unwrap()[from..].fill(0);
            if disk == log.disk {
                continue;
            }
            let verdict = disk.recover(EntryId::ZERO);
            if *segment < last.segment {
                let fault = verdict.expect_err("acknowledged writes are gone");
                assert!(fault.segment <= segment.next(), "from {from}: {fault}");
                continue;
            }
            // The bytes equal those of an incomplete write. All complete writes before it must be
            // recovered.
            let (before, write) = log
                .writes
                .iter()
                .find(|(_, write)| write.segment == *segment && last_byte(write) >= from)
                .expect("something was blanked");
            let recovered = verdict.expect("an unfinished write").expect("a log");
            assert_eq!(
                content(&recovered),
                content(&before.recovered()),
                "from {from}"
            );
            let torn = recovered.torn.map(|torn| (torn.segment, torn.offset));
            let partial = (from > write.offset as usize).then_some((*segment, write.offset));
            assert_eq!(torn, partial, "from {from}");
        }
    }
}

#[test]
fn every_flipped_byte_is_refused_or_harmless() {
    let log = sample();
    let whole = content(&log.disk.recovered());
    for (segment, bytes) in &log.disk.0 {
        let mut writes = log.writes.iter().map(|(_, write)| write);
        let end = writes
            .rfind(|write| write.segment == *segment)
            .map_or(0, end_of);
        for at in 0..bytes.len() {
            for mask in [0x01, 0x80, 0xff] {
                let mut disk = log.disk.clone();
                disk.0.get_mut(segment).unwrap()[at] ^= mask;
                match disk.recover(EntryId::ZERO) {
                    Err(fault) if at < end => {
                        assert_eq!(fault.segment, *segment, "{at}: {fault}");
                        assert!(fault.offset as usize <= at, "{at}: {fault}");
                        assert!(at < fault.offset as usize + 5 * SECTOR, "{at}: {fault}");
                    }
                    Err(_) => (),
                    Ok(recovered) => {
                        assert!(at >= end, "an altered byte of {segment} passed at {at}");
                        assert_eq!(content(&recovered.unwrap()), whole);
                    }
                }
            }
        }
    }
}

#[test]
fn blank_sectors_in_complete_writes_are_rejected() {
    let log = sample();
    let (before, last) = last_write(&log);
    for (segment, bytes) in &log.disk.0 {
        for at in (0..bytes.len()).step_by(SECTOR) {
            let mut disk = log.disk.clone();
            disk.0.get_mut(segment).unwrap()[at..at + SECTOR].fill(0);
            if disk == log.disk {
                continue;
            }
            let verdict = disk.recover(EntryId::ZERO);
            if *segment == last.segment && at >= last.offset as usize {
                let recovered = verdict.expect("an unfinished write").expect("a log");
                assert_eq!(content(&recovered), content(&before.recovered()));
            } else {
                verdict.expect_err("an acknowledged sector is gone");
            }
        }
    }
}

/// Goal: for every subset of the sectors of a write, the member starts with all earlier writes,
/// and with amnesia even if the repair is interrupted. Method: writes every subset for each write,
/// then every subset for each write of the repair, and appends a new entry.
#[test]
fn a_partial_last_write_is_a_torn_tail() {
    let log = sample();
    for (before, write) in &log.writes {
        let sectors = write.bytes.len() / SECTOR;
        assert!(sectors <= 8, "subsets stay few");
        let expected = before
            .recover(EntryId::ZERO)
            .expect("sound")
            .map(|item| content(&item));
        for subset in 0..1_u32 << sectors {
            let disk = with_sectors(before, write, subset);
            let recovered = disk
                .recover(EntryId::ZERO)
                .expect("recovery succeeds after a crash");
            let mut whole = before.clone();
            whole.write(write);
            if disk == whole {
                assert!(recovered.expect("the write is whole").torn.is_none());
                continue;
            }
            assert_eq!(
                recovered.as_ref().map(content),
                expected,
                "subset {subset:b}"
            );
            if let Some(recovered) = recovered {
                assert_eq!(
                    recovered.torn.is_some(),
                    disk != *before,
                    "subset {subset:b}"
                );
                repair_and_append(&disk, &recovered);
            }
        }
    }
}

/// Returns the disk after the sectors of a write whose bits are set in `subset`.
fn with_sectors(before: &TestDisk, write: &SegmentWrite, subset: u32) -> TestDisk {
    let mut disk = before.clone();
    for (sector, part) in write.bytes.chunks(SECTOR).enumerate() {
        if subset & (1 << sector) != 0 {
            disk.write(&SegmentWrite {
                segment: write.segment,
                offset: write.offset + (sector * SECTOR) as u64,
                bytes: write.bytes.slice_ref(part),
            });
        }
    }
    disk
}

fn repair_and_append(disk: &TestDisk, recovered: &RecoveredLog) {
    let mut encoder = Encoder::resume_with_amnesia(recovered, 4096, recovered.amnesia());
    let last = recovered
        .entries
        .last()
        .map_or(recovered.first, |entry| entry.id);
    let next = entry(9, last.index.get() + 1, vec![0xee; 300]);
    let record = Record::Entry(&next);
    let mut disk = disk.clone();
    let repair = encoder.take_writes();
    assert_eq!(repair.is_empty(), recovered.torn.is_none());
    for write in &repair {
        assert!(!write.bytes.is_empty(), "a sync without data");
        for subset in 0..1_u32 << (write.bytes.len() / SECTOR) {
            let found = with_sectors(&disk, write, subset).recovered();
            assert_eq!(content(&found), content(recovered));
            assert_eq!(found.amnesia(), Some(Amnesia::LastWrite), "{subset:b}");
        }
        disk.write(write);
    }
    if !repair.is_empty() {
        encoder.on_durable();
    }
    while let Some(prepare) = encoder.take_prepare(record.encoded_bytes()) {
        disk.0
            .insert(prepare.segment, vec![0; prepare.bytes as usize]);
        encoder.on_prepared(prepare.segment);
    }
    encoder.append(record);
    let writes = encoder.take_writes();
    writes.iter().for_each(|write| disk.write(write));
    let after = disk.recovered();
    assert_eq!(after.torn, None);
    assert_eq!(after.entries.last(), Some(&next));
    assert_eq!(after.entries.len(), recovered.entries.len() + 1);
}

/// The padding of a misdirected write can cover the trailer of the acknowledged write before it,
/// which then resembles a torn one.
#[test]
fn a_write_misdirected_into_the_previous_one_is_refused() {
    let mut log = TestLog::create(8192);
    log.batch(&[Record::Entry(&entry(2, 1, vec![1; 1700]))]);
    log.batch(&[Record::Entry(&entry(2, 2, "a"))]);
    let (before, write) = last_write(&log);
    for at in (0..write.offset as usize).step_by(SECTOR) {
        let mut disk = before.clone();
        disk.0.get_mut(&write.segment).unwrap()[at..at + SECTOR].copy_from_slice(&write.bytes);
        let verdict = disk.recover(EntryId::ZERO);
        assert!(verdict.is_err(), "accepted with the write at {at}");
    }
}

#[test]
fn lost_swapped_stale_and_foreign_files_are_refused() {
    let log = sample();
    let segment = SegmentId::new;
    let refusal = |disk: &TestDisk| disk.recover(EntryId::ZERO).expect_err("refused").finding;

    let mut lost = log.disk.clone();
    lost.0.remove(&segment(2));
    assert_eq!(refusal(&lost), Finding::FileMissing);

    let mut swapped = log.disk.clone();
    let (one, two) = (
        swapped.0[&segment(1)].clone(),
        swapped.0[&segment(2)].clone(),
    );
    swapped.0.insert(segment(1), two);
    swapped.0.insert(segment(2), one);
    assert!(matches!(refusal(&swapped), Finding::Misplaced { .. }));

    // A file in its state before its last write.
    let mut stale = log.disk.clone();
    let mut writes = log.writes.iter();
    let (before, _) = writes
        .rfind(|(_, write)| write.segment == segment(2))
        .unwrap();
    stale.0.insert(segment(2), before.0[&segment(2)].clone());
    assert!(matches!(refusal(&stale), Finding::ChainBroken { .. }));

    let other = |cluster: u64, member: u64| {
        let mut other = TestLog::create(4096);
        let ids = (ClusterId::new(cluster), MemberId::new(member));
        other.encoder = Encoder::create(ids.0, ids.1, 4096);
        other
    };
    for mut foreign in [other(0xc1, 1), other(2, MEMBER.get())] {
        (1..=20).for_each(|index| foreign.batch(&[Record::Entry(&entry(2, index, "x"))]));
        let mut mixed = log.disk.clone();
        mixed
            .0
            .insert(segment(2), foreign.disk.0[&segment(2)].clone());
        let finding = refusal(&mixed);
        assert!(matches!(finding, Finding::ChainBroken { .. }), "{finding}");
        mixed.0.remove(&segment(1));
        mixed
            .0
            .insert(segment(1), foreign.disk.0[&segment(1)].clone());
        mixed.0.insert(segment(2), log.disk.0[&segment(2)].clone());
        assert!(matches!(refusal(&mixed), Finding::ChainBroken { .. }));
        // After a missing segment the checksum chain cannot be verified, but the cluster and member
        // ids can.
        let mut behind = log.disk.clone();
        behind.0.remove(&segment(2));
        behind
            .0
            .insert(segment(3), foreign.disk.0[&segment(3)].clone());
        assert!(matches!(refusal(&behind), Finding::Foreign { .. }));
    }
}

#[test]
fn a_gap_requires_a_later_snapshot_record() {
    let mut log = TestLog::create(4096);
    for index in 1..=40 {
        log.batch(&[Record::Entry(&entry(1, index, vec![1; 300]))]);
    }
    let keep = SegmentId::new(4);
    let mut gap = log.disk.clone();
    gap.0.remove(&keep.prev());
    let fault = gap
        .recover(id(1, 30))
        .expect_err("nothing says that the part behind is enough");
    assert_eq!(
        (fault.segment, fault.finding),
        (keep.prev(), Finding::FileMissing)
    );

    log.batch(&[Record::Snapshot(&snapshot(1, 35))]);
    let whole = log.disk.recover(id(1, 35)).unwrap().unwrap();
    log.disk.0.remove(&keep.prev());
    let recovered = log.disk.recover(id(1, 35)).unwrap().unwrap();
    let kept = whole.entries.len() - recovered.entries.len();
    assert_eq!(whole.entries[kept..], recovered.entries[..]);
    assert_eq!(whole.entries[kept - 1].id, recovered.first);
    assert_eq!(whole.snapshot, recovered.snapshot);
}

#[test]
fn the_backend_must_fit_the_log() {
    let log = sample();
    let refusal = |backend| log.disk.recover(backend).expect_err("refused").finding;
    assert!(log.disk.recover(id(2, 24)).is_ok());
    assert!(matches!(refusal(id(2, 25)), Finding::BackendAhead { .. }));
    assert!(matches!(refusal(id(1, 24)), Finding::BackendDiffers { .. }));
    let empty = TestDisk::default();
    assert!(empty.recover(EntryId::ZERO).unwrap().is_none());
    assert!(empty.recover(id(1, 1)).is_err());

    let mut restored = TestLog::create(4096);
    restored.batch(&[Record::Snapshot(&snapshot(3, 50))]);
    let behind = restored.disk.recover(id(2, 49)).expect_err("refused");
    assert!(matches!(behind.finding, Finding::BackendBehind { .. }));
    let recovered = restored.disk.recover(id(3, 50)).unwrap().unwrap();
    assert_eq!(
        (recovered.first, recovered.hard_state),
        (id(3, 50), hard_state(3, 0, 50))
    );
}

#[test]
fn a_verification_finds_damage_and_the_end_of_the_log() {
    let verify = |disk: &TestDisk| {
        let (mut recovery, mut segments) = (Recovery::new(), disk.0.iter());
        let verdict = segments.try_for_each(|(segment, bytes)| recovery.verify(*segment, bytes));
        verdict.map(|()| recovery.end())
    };
    let mut log = sample();
    assert_eq!(verify(&log.disk), Ok(Some(log.encoder.position())));
    log.disk.0.get_mut(&FIRST_SEGMENT).unwrap()[100] ^= 1;
    assert!(verify(&log.disk).is_err());
}

#[test]
fn a_repair_keeps_the_latest_term_and_only_a_vote_in_that_term() {
    let mut log = TestLog::create(4096);
    log.batch(&[Record::HardState(&hard_state(2, 7, 0))]);
    for (index, term, vote) in [(1, 2, Some(7)), (2, 2, Some(7)), (3, 3, None)] {
        // The term of each entry equals its index.
        log.batch(&[Record::Entry(&entry(index, index, ""))]);
        let remains = log.disk.read().unwrap().remains();
        assert_eq!(remains.term.get(), term);
        assert_eq!(remains.vote, vote.map(MemberId::new));
    }
}

#[test]
fn only_a_whole_log_bounds_the_acknowledged_entries() {
    assert_eq!(Recovery::new().remains(), Remains::default());
    for (amnesia, last) in [
        (None, Some(id(2, 1))),
        (Some(Amnesia::UpTo(id(3, 9))), Some(id(3, 9))),
        (Some(Amnesia::UpTo(id(1, 9))), Some(id(2, 1))),
        (Some(Amnesia::LastWrite), None),
        (Some(Amnesia::Total), None),
    ] {
        let mut log = TestLog::create(4096);
        log.batch(&[
            Record::Entry(&entry(2, 1, "")),
            Record::Amnesia(&hard_state(3, 7, 0), amnesia),
        ]);
        assert_eq!(log.disk.read().unwrap().remains().last, last, "{amnesia:?}");
        // Adds a torn tail.
        log.disk.0.get_mut(&FIRST_SEGMENT).unwrap()[2000] = 1;
        assert_eq!(log.disk.read().unwrap().remains().last, None, "{amnesia:?}");
    }
}

#[test]
fn a_fault_names_file_offset_and_cause() {
    let log = sample();
    let mut disk = log.disk.clone();
    disk.0.get_mut(&FIRST_SEGMENT).unwrap()[100] ^= 1;
    let text = disk.recover(EntryId::ZERO).unwrap_err().to_string();
    for part in ["0000000000000001.wal", "offset 0", "checksum"] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn the_encoder_rejects_unrecoverable_records() {
    let wrong: [fn(&mut TestLog); 6] = [
        |log| log.batch(&[Record::Entry(&entry(2, 26, "gap"))]),
        |log| log.batch(&[Record::Entry(&entry(2, 13, "below commit"))]),
        |log| log.batch(&[Record::Entry(&entry(1, 25, "lower term"))]),
        |log| log.batch(&[Record::HardState(&hard_state(2, 8, 24))]),
        |log| log.batch(&[Record::HardState(&hard_state(2, 7, 25))]),
        |log| log.batch(&[Record::Snapshot(&snapshot(2, 12))]),
    ];
    for (number, wrong) in wrong.into_iter().enumerate() {
        let caught = catch_unwind(|| wrong(&mut sample()));
        assert!(caught.is_err(), "case {number} passed");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// Goal: recovery never panics. Method: random bytes, alone and inside a valid log.
    #[test]
    fn random_segments_never_cause_a_panic(
        noise in prop::collection::vec(any::<u8>(), 0..3000),
        at in 0_usize..12_000,
        backend in 0_u64..30,
    ) {
        let mut disk = TestDisk::default();
        disk.0.insert(FIRST_SEGMENT, noise.clone());
        let _ = disk.recover(id(2, backend));
        let mut disk = sample().disk;
        let segment = SegmentId::new(1 + at as u64 / 4096);
        let file = disk.0.get_mut(&segment).unwrap();
        let at = at % 4096;
        let end = file.len().min(at + noise.len());
        file[at..end].copy_from_slice(&noise[..end - at]);
        let _ = disk.recover(id(2, backend));
    }

    /// Goal: invalid records inside a write with valid checksums are rejected without a panic.
    /// Method: random and altered records, framed as by the encoder.
    #[test]
    fn invalid_records_never_cause_a_panic(
        noise in prop::collection::vec(any::<u8>(), 1..200),
        flip in 0_usize..400,
        mask in 1_u8..,
        keep_header in any::<bool>(),
    ) {
        let log = sample();
        let (_, first) = &log.writes[0];
        let header = &log.disk.0[&FIRST_SEGMENT][frame::HEADER_BYTES..first.bytes.len()];
        let mut buffer = vec![0; frame::HEADER_BYTES];
        if keep_header {
            buffer.extend_from_slice(&header[..header.len().min(flip + 1)]);
            let at = buffer.len() - 1;
            buffer[at] ^= mask;
        }
        buffer.extend_from_slice(&noise);
        let cursor = frame::FramePosition {
            segment: FIRST_SEGMENT,
            offset: 0,
            capacity: 4096,
            chain: 0,
        };
        frame::seal(&mut buffer, cursor);
        buffer.resize(4096, 0);
        let mut disk = TestDisk::default();
        disk.0.insert(FIRST_SEGMENT, buffer);
        let verdict = disk.recover(EntryId::ZERO);
        prop_assert!(keep_header || verdict.is_err(), "noise is no segment header");
    }
}
