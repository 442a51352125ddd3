//! Verifies the log on the disk while the workers append to it and remove old segments.
//!
//! A verification covers the log up to its end at the time when the verification began. It skips
//! the segments that were removed since, and ignores the bytes that were written since. Unlike a
//! restart, it has the true end of the log, so it also detects the loss of the last writes. It
//! opens one segment at a time, because the workers halt the member if no descriptor is left.
//!
//! Invariant: no operation of the workers causes a finding.

use std::ops::{ControlFlow, Range};

use fated_core::{
    kernel::{DiskError, DiskErrorKind, SegmentId},
    wal::{LogFault, Position, Recovery},
};
use fated_lmdb::disk_error;

use super::{LogBounds, WalDir, segments};
use crate::host::direct_io::InputFile;

/// Finding that a start cannot repeat, because the rest of the log is intact.
pub(crate) const LOST_WRITES: &str = "the last writes before this offset are missing or incomplete";

impl WalDir {
    /// Records the present segments as those that a verification must find. Must be called before
    /// the workers start.
    pub(crate) fn record_segments(&self) -> Result<(), DiskError> {
        let all = segments(&self.path)?;
        // Segments before a gap are remains of an interrupted removal.
        let run = all.chunk_by(|a, b| a.next() == *b).next_back();
        self.bounds().segments = run.map(|run| (run[0], run[run.len() - 1]));
        Ok(())
    }

    /// Verifies all segments. Calls `pace` with the bytes read since its last call, and returns
    /// `Ok` early if that breaks.
    pub(crate) fn verify(
        &self,
        pace: &mut dyn FnMut(u64) -> ControlFlow<()>,
    ) -> Result<(), DiskError> {
        loop {
            let bounds = *self.bounds();
            let result = self.verify_segments(bounds, pace);
            // Before the first write of this process, its position is unknown.
            if result.is_ok() || bounds.end.is_some() || self.bounds().end.is_none() {
                return result;
            }
        }
    }

    /// Returns true if the removal of a segment has begun.
    fn is_removed(&self, segment: SegmentId) -> bool {
        let segments = self.bounds().segments;
        segments.is_some_and(|(first, _)| segment < first)
    }

    fn verify_segments(
        &self,
        bounds: LogBounds,
        pace: &mut dyn FnMut(u64) -> ControlFlow<()>,
    ) -> Result<(), DiskError> {
        let mut recovery = Recovery::new();
        let mut content = Vec::new();
        let (ids, end) = (bounds.segments.into_iter(), bounds.end);
        let ids = ids.flat_map(|(first, last)| first.get()..=last.get());
        for segment in ids.map(SegmentId::new) {
            let to_error = |error| disk_error(&self.file(segment), &error);
            let mut file = match InputFile::open(&self.file(segment)) {
                Ok(file) => file,
                Err(error) if !self.is_removed(segment) => return Err(to_error(error)),
                Err(_) if end.is_some_and(|end| segment < end.segment) => continue,
                // All writes that this verification covers have been removed.
                Err(_) => return Ok(()),
            };
            content.clear();
            while let read @ 1.. = file.read_piece(&mut content).map_err(to_error)? {
                if pace(read as u64).is_break() {
                    return Ok(());
                }
            }
            let current = self.bounds().end;
            if let Some((from, to)) = end.zip(current) {
                erase(&mut content, segment, from..to);
            }
            let verified = recovery.verify(segment, &content);
            verified.map_err(|fault: LogFault| {
                self.damage(fault.segment, fault.offset, &fault.finding.to_string())
            })?;
        }
        match (end, recovery.torn()) {
            (Some(end), _) if recovery.end() != Some(end) => {
                Err(self.damage(end.segment, end.offset, LOST_WRITES))
            }
            (Some(_), Some(torn)) => {
                Err(self.damage(torn.segment, torn.offset, "data after the end of the log"))
            }
            (Some(_), None) | (None, _) => Ok(()),
        }
    }

    fn damage(&self, segment: SegmentId, offset: u64, finding: &str) -> DiskError {
        let path = self.file(segment);
        let detail = format!("{}, offset {offset}: {finding}", path.display());
        DiskError::new(DiskErrorKind::Corrupt, detail)
    }
}

/// Zeros the bytes of a segment that lie in `range`.
fn erase(content: &mut [u8], segment: SegmentId, range: Range<Position>) {
    let length = content.len();
    let index = |position: Position| match position.segment.cmp(&segment) {
        std::cmp::Ordering::Less => 0,
        std::cmp::Ordering::Equal => position.offset.min(length as u64) as usize,
        std::cmp::Ordering::Greater => length,
    };
    content[index(range.start)..index(range.end)].fill(0);
}

#[cfg(test)]
mod tests {
    use std::fs;

    use fated_core::{
        kernel::{ClusterId, DiskOp, MemberId},
        raft::HardState,
        wal::{Encoder, Record, SEGMENT_BYTES_MIN},
    };

    use super::*;
    use crate::host::{io_queues::IoWorker, metrics::Metrics, wal::WalWriter};

    /// A log with segments of eight writes.
    struct TestLog {
        dir: WalDir,
        writer: WalWriter,
        encoder: Encoder,
        home: tempfile::TempDir,
    }

    impl TestLog {
        fn new(writes: usize) -> Self {
            let home = tempfile::tempdir().unwrap();
            let dir = WalDir::open(home.path(), false).unwrap();
            let mut log = Self {
                writer: WalWriter::new(dir.clone(), Metrics::default()),
                encoder: Encoder::create(ClusterId::new(1), MemberId::new(2), SEGMENT_BYTES_MIN),
                dir,
                home,
            };
            (0..writes).for_each(|_| log.append());
            log
        }

        fn append(&mut self) {
            let hard_state = HardState::default();
            let record = Record::HardState(&hard_state);
            if let Some(prepare) = self.encoder.take_prepare(record.encoded_bytes()) {
                self.dir.prepare(prepare.segment, prepare.bytes).unwrap();
                self.encoder.on_prepared(prepare.segment);
            }
            self.encoder.append(record);
            for write in self.encoder.take_writes() {
                let op = DiskOp::WalWrite {
                    segment: write.segment,
                    offset: write.offset,
                    bytes: write.bytes,
                    sync: false,
                };
                self.writer.run(op).unwrap();
            }
            self.encoder.on_durable();
        }
    }

    fn verify(dir: &WalDir) -> Result<(), DiskError> {
        dir.verify(&mut |_| ControlFlow::Continue(()))
    }

    /// Goal: a change of any sector is found, also in the last write and behind it, and so is the
    /// loss of any file.
    #[test]
    fn damage_of_each_sector_and_file_is_found() {
        let log = TestLog::new(19);
        let segments = segments(log.home.path()).unwrap();
        assert_eq!(segments.len(), 4);
        for path in segments.into_iter().map(|segment| log.dir.file(segment)) {
            let intact = fs::read(&path).unwrap();
            for at in (0..intact.len()).step_by(512) {
                let (mut flipped, mut zeroed) = (intact.clone(), intact.clone());
                flipped[at + 70] ^= 4;
                zeroed[at..at + 512].fill(0);
                for damaged in [flipped, zeroed].iter().filter(|bytes| **bytes != intact) {
                    fs::write(&path, damaged).unwrap();
                    let kind = verify(&log.dir).map_err(|error| error.kind);
                    assert_eq!(kind, Err(DiskErrorKind::Corrupt), "{path:?} at {at}");
                }
            }
            fs::remove_file(&path).unwrap();
            assert_eq!(verify(&log.dir).unwrap_err().kind, DiskErrorKind::Missing);
            fs::write(&path, intact).unwrap();
            assert_eq!(verify(&log.dir), Ok(()));
        }
    }

    /// Goal: the work of a running member causes no finding. Method: append and remove segments
    /// between any two reads.
    #[test]
    fn appends_and_removals_are_no_damage() {
        for appends in 0..20 {
            let mut log = TestLog::new(1 + appends);
            for _ in 0..2 {
                let verified = log.dir.clone().verify(&mut |_| {
                    (0..appends).for_each(|_| log.append());
                    log.dir.remove(log.encoder.position().segment).unwrap();
                    ControlFlow::Continue(())
                });
                assert_eq!(verified, Ok(()), "{appends} appends");
            }
        }
    }

    /// Goal: a long log does not take the descriptors of the workers. Method: delete a later
    /// segment during the first read, which has no effect on a file that is open already.
    #[test]
    fn one_segment_is_open_at_a_time() {
        let log = TestLog::new(19);
        let mut second = Some(log.dir.file(SegmentId::new(2)));
        let verified = log.dir.verify(&mut |_| {
            if let Some(path) = second.take() {
                fs::remove_file(path).unwrap();
            }
            ControlFlow::Continue(())
        });
        assert_eq!(verified.unwrap_err().kind, DiskErrorKind::Missing);
    }

    /// Goal: before the first write after a crash, a torn tail is no damage, and a bit flip is.
    #[test]
    fn a_log_without_new_writes_is_verified_as_at_a_start() {
        let log = TestLog::new(3);
        let path = log.dir.file(SegmentId::new(1));
        let mut bytes = fs::read(&path).unwrap();
        let reopened = WalDir::open(log.home.path(), false).unwrap();
        reopened.record_segments().unwrap();
        bytes[4 * 512] = 1;
        fs::write(&path, &bytes).unwrap();
        assert_eq!(verify(&reopened), Ok(()));
        bytes[70] ^= 1;
        fs::write(&path, &bytes).unwrap();
        assert_eq!(verify(&reopened).unwrap_err().kind, DiskErrorKind::Corrupt);
    }
}
