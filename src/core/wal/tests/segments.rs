//! Tests of the preparation and removal of segments, and of their files at a start.

use std::collections::VecDeque;

use std::collections::BTreeMap;

use super::disk::{CLUSTER, MEMBER, TestLog, entry, hard_state, id, snapshot};
use crate::{
    kernel::{EntryId, Fault, LogIndex, MemberId, SegmentId},
    raft::Amnesia,
    wal::{
        Encoder, LogFiles, Prepare, Record, extends_log, read_log, remove_unfinished, segment_name,
        unfinished_name,
    },
};

const SEGMENT_BYTES: u64 = 4096;

fn segment(number: u64) -> SegmentId {
    SegmentId::new(number)
}

/// Returns a log with one entry in each of four segments, a hard state in the first, and a snapshot
/// record for entry 3.
fn four_segments() -> TestLog {
    let mut log = TestLog::create(SEGMENT_BYTES);
    log.batch(&[Record::HardState(&hard_state(1, 7, 0))]);
    for index in 1..=4 {
        log.batch(&[Record::Entry(&entry(1, index, [1; 2500]))]);
    }
    log.batch(&[Record::Snapshot(&snapshot(1, 3))]);
    log
}

#[test]
fn a_spare_is_enlarged_only_after_its_preparation() {
    let mut encoder = Encoder::create(CLUSTER, MEMBER, SEGMENT_BYTES);
    encoder.take_prepare(0).unwrap();
    assert_eq!(encoder.take_prepare(9000), None);
    assert!(!encoder.has_space(1));
    encoder.on_prepared(segment(1));
    assert!(encoder.take_prepare(9000).unwrap().bytes > 9000);
}

#[test]
fn a_record_that_fits_the_current_segment_enlarges_no_spare() {
    let mut log = TestLog::create(16 * SEGMENT_BYTES);
    log.batch(&[Record::Entry(&entry(1, 1, ""))]);
    log.disk.0.remove(&segment(2));
    let mut encoder = Encoder::resume(&log.disk.recovered(), SEGMENT_BYTES);
    let (segment, bytes) = (segment(2), SEGMENT_BYTES);
    assert_eq!(encoder.take_prepare(9000), Some(Prepare { segment, bytes }));
}

#[test]
fn a_new_segment_has_room_for_the_repeated_snapshot_record() {
    let mut log = TestLog::create(SEGMENT_BYTES);
    let mut large = snapshot(1, 1);
    large.conf_state.learners = (1 << 60..).take(200).map(MemberId::new).collect();
    log.batch(&[Record::Snapshot(&large)]);
    log.batch(&[Record::Entry(&entry(1, 2, [1; 5000]))]);
    assert_eq!(
        log.disk.recover(id(1, 1)).unwrap().unwrap().entries.len(),
        1
    );
}

#[test]
fn a_batch_fills_its_segment_to_the_last_byte() {
    let mut log = TestLog::create(SEGMENT_BYTES);
    log.batch(&[Record::Entry(&entry(1, 1, ""))]);
    let fitting = (0..SEGMENT_BYTES).rfind(|bytes| {
        let mut encoder = Encoder::resume(&log.disk.recovered(), SEGMENT_BYTES);
        encoder.append(Record::Entry(&entry(1, 2, "")));
        let last = entry(1, 3, vec![1; *bytes as usize]);
        encoder.has_space(Record::Entry(&last).encoded_bytes()) && {
            encoder.append(Record::Entry(&last));
            let before = encoder.batch_bytes();
            let writes = encoder.take_writes();
            assert!(
                before > *bytes,
                "a batch counts its sealed and its open part"
            );
            writes.len() == 1
        }
    });
    // The rest of the segment, less the frame's header and trailer and two records without data.
    assert_eq!(fitting, Some(SEGMENT_BYTES - 512 - 48 - 8 - 2 * 24));
}

#[test]
fn a_restarted_log_removes_its_old_segments_once() {
    let log = four_segments();
    let recovered = log.disk.recover(id(1, 2)).unwrap().unwrap();
    assert_eq!(
        recovered.hard_state.commit.get(),
        3,
        "the snapshot record proves it"
    );
    let mut encoder = Encoder::resume(&recovered, SEGMENT_BYTES);
    assert_eq!(encoder.take_removable(LogIndex::ZERO), None);
    assert_eq!(encoder.take_removable(LogIndex::new(9)), Some(segment(4)));
    assert_eq!(encoder.take_removable(LogIndex::new(9)), None);
}

#[test]
fn segments_before_a_gap_are_ignored() {
    let mut log = four_segments();
    log.disk.0.remove(&segment(2));
    let recovered = log.disk.recover(id(1, 3)).unwrap().unwrap();
    assert_eq!((recovered.first, recovered.entries.len()), (id(1, 2), 2));
    assert_eq!(
        recovered.hard_state,
        hard_state(1, 7, 3),
        "each segment repeats it"
    );
    let mut encoder = Encoder::resume(&recovered, SEGMENT_BYTES);
    assert_eq!(encoder.take_removable(LogIndex::new(2)), None);
}

#[test]
fn a_restart_keeps_all_spares_in_whole_sectors() {
    let mut log = TestLog::create(SEGMENT_BYTES);
    log.batch(&[Record::Entry(&entry(1, 1, ""))]);
    log.disk.0.insert(segment(3), vec![0; 5000]);
    let spares = log.disk.recovered().resume.spares;
    assert_eq!(spares, [(segment(2), 4096), (segment(3), 4608)].into());
    let mut encoder = Encoder::resume(&log.disk.recovered(), SEGMENT_BYTES);
    assert_eq!(encoder.take_prepare(0), None, "the spare is large enough");
}

/// Directory that records the operations of a start.
struct RecordingFiles {
    files: BTreeMap<String, Vec<u8>>,
    operations: Vec<String>,
    /// Offset of a wrong bit in each of the next results of `read`.
    wrong_bits: VecDeque<Option<usize>>,
}

impl RecordingFiles {
    fn of_four_segments() -> Self {
        let segments = four_segments().disk.0.into_iter();
        Self {
            files: segments
                .map(|(id, bytes)| (segment_name(id), bytes))
                .collect(),
            operations: Vec::new(),
            wrong_bits: VecDeque::new(),
        }
    }

    fn record(&mut self, operation: &str, segment: SegmentId) -> Vec<u8> {
        self.operations.push(format!("{operation} {segment}"));
        self.files[&segment_name(segment)].clone()
    }
}

impl LogFiles for RecordingFiles {
    type Stop = Fault;

    fn names(&mut self) -> Result<Vec<String>, Fault> {
        Ok(self.files.keys().rev().cloned().collect())
    }

    fn remove(&mut self, name: &str) -> Result<(), Fault> {
        self.files.remove(name);
        Ok(())
    }

    fn sync_names(&mut self) -> Result<(), Fault> {
        Ok(())
    }

    fn is_begun(&mut self, segment: SegmentId) -> Result<bool, Fault> {
        Ok(self.files[&segment_name(segment)][0] != 0)
    }

    fn read_durable(&mut self, segment: SegmentId) -> Result<Vec<u8>, Fault> {
        Ok(self.record("trust", segment))
    }

    fn read(&mut self, segment: SegmentId) -> Result<Vec<u8>, Fault> {
        let mut content = self.record("read", segment);
        if let Some(offset) = self.wrong_bits.pop_front().flatten() {
            content[offset] ^= 1;
        }
        Ok(content)
    }

    fn write(&mut self, segment: SegmentId, content: &[u8]) -> Result<(), Fault> {
        assert!(self.record("write", segment) == content, "the file changes");
        Ok(())
    }

    fn sync(&mut self, segment: SegmentId) -> Result<(), Fault> {
        self.record("sync", segment);
        Ok(())
    }
}

#[test]
fn a_start_removes_unfinished_files_and_makes_the_end_of_the_log_durable() {
    let mut files = RecordingFiles::of_four_segments();
    for number in [6, 7] {
        let name = unfinished_name(&segment_name(segment(number)));
        files.files.insert(name, Vec::new());
    }
    remove_unfinished(&mut files).unwrap();
    assert_eq!(files.files.len(), 5);
    let recovered = read_log(&mut files).unwrap().finish(EntryId::ZERO);
    assert_eq!(recovered.unwrap().unwrap().entries.len(), 4);
    assert_eq!(
        files.operations.join(", "),
        "trust 1, trust 2, trust 3, read 4, read 4, write 4, sync 4, \
         read 5, read 5, write 5, sync 5"
    );
}

/// Goal: a wrong read neither changes a segment nor cuts off its last write.
#[test]
fn a_start_writes_only_what_two_reads_have_returned() {
    for (wrong_bits, entries) in [
        (vec![Some(600)], Some(4)),
        (vec![None, Some(600)], Some(4)),
        (vec![Some(600), Some(601)], None),
        (vec![Some(9), Some(9)], None),
    ] {
        let mut files = RecordingFiles::of_four_segments();
        files.wrong_bits = wrong_bits.into();
        let log = read_log(&mut files).map(|log| log.finish(EntryId::ZERO).unwrap().unwrap());
        assert_eq!(log.ok().map(|log| log.entries.len()), entries);
    }
}

#[test]
fn the_position_of_the_next_write_names_its_segment() {
    let recovered = four_segments().disk.recovered();
    let position = Encoder::resume(&recovered, SEGMENT_BYTES).position();
    assert_eq!(position.segment, segment(4));
}

#[test]
fn no_entry_before_a_gap_is_kept_if_none_follows_it() {
    let mut log = TestLog::create(SEGMENT_BYTES);
    for index in 1..=2 {
        log.batch(&[Record::Entry(&entry(1, index, [1; 3300]))]);
    }
    while log.disk.recovered().resume.cursor.segment < segment(3) {
        log.batch(&[Record::Snapshot(&snapshot(1, 2))]);
    }
    log.disk.0.remove(&segment(2));
    let recovered = log.disk.recover(id(1, 2)).unwrap().unwrap();
    assert_eq!((recovered.first, recovered.entries), (id(1, 2), Vec::new()));
}

#[test]
fn an_entry_that_overwrites_a_removed_one_marks_the_start_of_the_log() {
    let mut log = TestLog::create(SEGMENT_BYTES);
    for index in 1..=2 {
        log.batch(&[Record::Entry(&entry(1, index, [1; 2500]))]);
    }
    log.batch(&[Record::Entry(&entry(2, 1, ""))]);
    log.batch(&[Record::Snapshot(&snapshot(2, 1))]);
    log.disk.0.remove(&segment(1));
    let recovered = log.disk.recover(id(2, 1)).unwrap().unwrap();
    assert_eq!((recovered.first, recovered.entries), (id(2, 1), Vec::new()));
}

/// Method: extends a full segment, or truncates a spare below the size of the repeated records.
#[test]
fn a_torn_tail_in_a_resized_file_is_replaced_by_the_amnesia() {
    let mut log = TestLog::create(SEGMENT_BYTES);
    let mut large = snapshot(1, 1);
    large.conf_state.learners = (1 << 60..).take(200).map(MemberId::new).collect();
    log.batch(&[Record::Snapshot(&large)]);
    while log.encoder.position().offset < SEGMENT_BYTES {
        log.batch(&[Record::HardState(&hard_state(1, 7, 1))]);
    }
    let amnesia = Some(Amnesia::LastWrite);
    for (number, offset) in [(1, SEGMENT_BYTES as usize), (2, 0)] {
        let mut disk = log.disk.clone();
        let file = disk.0.get_mut(&segment(number)).unwrap();
        file.resize(offset + 1024, 0);
        file[offset + 600] = 1;
        let mut recovered = disk.recover(large.id).unwrap().unwrap();
        let mut encoder = Encoder::resume_with_amnesia(&recovered, SEGMENT_BYTES, amnesia);
        for write in encoder.take_writes() {
            // Only zeros may extend the file. A record in a short file would count as damage.
            if !extends_log(&write.bytes) {
                let file = disk.0.get_mut(&write.segment).unwrap();
                let end = write.offset as usize + write.bytes.len();
                file.resize(end.max(file.len()), 0);
            }
            disk.write(&write);
            recovered = disk.recover(large.id).unwrap().unwrap();
            assert_eq!(recovered.amnesia(), amnesia, "segment {number}");
        }
        assert_eq!(recovered.torn, None);
    }
}

#[test]
#[allow(deprecated)]
fn a_part_of_a_log_needs_no_snapshot_record() {
    let mut log = TestLog::create(SEGMENT_BYTES);
    for index in 1..=2 {
        log.batch(&[Record::Entry(&entry(1, index, [1; 2500]))]);
    }
    log.disk.0.remove(&segment(1));
    assert!(log.disk.recover(id(1, 1)).is_err());
    let part = log.disk.read().unwrap().finish_part(id(1, 1));
    assert_eq!(part.unwrap().unwrap().entries.len(), 1);
}

#[test]
fn the_encoder_reuses_the_buffer_of_a_full_write_and_frees_a_larger_one() {
    let full = crate::kernel::limits::WAL_WRITE_BYTES_MAX;
    for (upcoming, is_reused) in [(100, true), (full + full / 4, true), (3 * full, false)] {
        let mut log = TestLog::create(4 * full as u64);
        log.prepare(0);
        let mut write = |index: u64, upcoming: usize| {
            log.encoder.expect(upcoming as u64);
            let entry = entry(1, index, vec![1; upcoming]);
            log.encoder.append(Record::Entry(&entry));
            let mut writes = log.encoder.take_writes();
            log.encoder.on_durable();
            writes.remove(0).bytes
        };
        let first = write(1, upcoming);
        assert_eq!(first.is_unique(), !is_reused);
        let address = first.as_ptr();
        drop(first);
        assert!(!is_reused || write(2, 100).as_ptr() == address);
    }
}
