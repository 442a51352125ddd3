//! Encoder that turns log records into writes. It keeps the end of the log: the current segment,
//! the offset, the checksum chain, and the records that a new segment has to repeat.
//!
//! The detection of torn tails relies on these duties of the caller:
//! 1. Issue the writes of a batch from [`Encoder::take_writes`] in order, and sync each write
//!    before starting the next. Call [`Encoder::on_durable`] once all of them are durable. Only
//!    then take the next batch or acknowledge anything of this one.
//! 2. To prepare a segment, create a new file filled with zeros, and make it durable together with
//!    its directory entry. The encoder requests this only for segments without writes.
//! 3. Within a batch, append entries before the hard state that commits them.

use std::{collections::BTreeMap, mem};

use bytes::Bytes;

use super::{
    FIRST_SEGMENT, Format, Outline, Position, Record, RecoveredLog, SECTOR_BYTES,
    SEGMENT_BYTES_MIN, TornTail,
    frame::{self, FramePosition, HEADER_BYTES},
    outline::SnapshotKind,
    record::SegmentHeader,
    segment::sector_ceil,
};
use crate::{
    kernel::{ClusterId, EntryId, LogIndex, MemberId, SegmentId, Term, limits},
    mutant,
    raft::Amnesia,
};

/// Space reserved for the records that a new segment repeats, except the snapshot record.
const CARRY_BYTES: u64 = 256;
/// Size up to which the memory of a write is used again. Writes differ in size, so new memory for
/// each would often need page faults, which take milliseconds of a step for a full write. The
/// buffer of such a write has doubled for its last item.
const REUSED_BYTES_MAX: usize = 2 * (limits::WAL_WRITE_BYTES_MAX + SECTOR_BYTES as usize);

/// Encoder at the end of the log.
///
/// Invariant: `cursor` is the position at which the records in `buffer` will be written.
#[derive(Debug)]
pub struct Encoder {
    cluster: ClusterId,
    member: MemberId,
    segment_bytes: u64,
    outline: Outline,
    cursor: FramePosition,
    /// Unfinished write: space for its header, then records.
    buffer: Vec<u8>,
    /// Latest write of up to `REUSED_BYTES_MAX`, whose memory the next one takes if it is free.
    previous: Bytes,
    /// Complete writes that the caller has not taken yet.
    sealed: Vec<SegmentWrite>,
    /// Prepared or requested segments after the current one.
    spares: BTreeMap<SegmentId, SpareSegment>,
    /// Last log entry before each segment that contains writes.
    table: BTreeMap<SegmentId, EntryId>,
    in_flight: Option<LogExtent>,
    durable: LogExtent,
}

/// Write to one position in one segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SegmentWrite {
    /// Segment id. The segment is prepared.
    pub segment: SegmentId,
    /// Offset in the segment, in bytes.
    pub offset: u64,
    /// Data to write.
    pub bytes: Bytes,
}

/// Request to create a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Prepare {
    /// Segment id.
    pub segment: SegmentId,
    /// Segment size in bytes.
    pub bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct SpareSegment {
    bytes: u64,
    ready: bool,
}

/// End of the log and latest snapshot record, used to remove segments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct LogExtent {
    segment: SegmentId,
    snapshot: LogIndex,
}

impl Encoder {
    /// Creates the encoder of a new, empty log.
    pub fn create(cluster: ClusterId, member: MemberId, segment_bytes: u64) -> Self {
        // The initial position is a full segment before the first one, so the first record starts a
        // new segment.
        let segment = FIRST_SEGMENT.prev();
        let cursor = FramePosition {
            segment,
            offset: 0,
            capacity: 0,
            chain: 0,
        };
        let snapshot = LogIndex::ZERO;
        Self {
            cluster,
            member,
            segment_bytes: checked_segment_bytes(segment_bytes),
            outline: Outline::default(),
            cursor,
            buffer: Vec::new(),
            previous: Bytes::new(),
            sealed: Vec::new(),
            spares: BTreeMap::new(),
            table: BTreeMap::new(),
            in_flight: None,
            durable: LogExtent { segment, snapshot },
        }
    }

    /// Creates an encoder that continues after the recovered log. If a torn tail was dropped, the
    /// first batch begins with the writes that replace it.
    pub fn resume(recovered: &RecoveredLog, segment_bytes: u64) -> Self {
        Self::resume_with_amnesia(recovered, segment_bytes, recovered.recorded_amnesia())
    }

    /// Runs [`Self::resume`], and records `amnesia` in the write that replaces a torn tail.
    pub fn resume_with_amnesia(
        recovered: &RecoveredLog,
        segment_bytes: u64,
        amnesia: Option<Amnesia>,
    ) -> Self {
        let resume = &recovered.resume;
        let (cluster, member) = recovered.header;
        let ready = true;
        let spares = resume
            .spares
            .iter()
            .map(|(segment, bytes)| {
                (
                    *segment,
                    SpareSegment {
                        bytes: *bytes,
                        ready,
                    },
                )
            })
            .collect();
        let mut encoder = Self {
            cluster,
            member,
            segment_bytes: checked_segment_bytes(segment_bytes),
            outline: resume.outline.clone(),
            cursor: resume.cursor,
            buffer: Vec::new(),
            previous: Bytes::new(),
            sealed: Vec::new(),
            spares,
            table: resume.table.clone(),
            in_flight: None,
            durable: LogExtent {
                segment: resume.cursor.segment,
                snapshot: resume.outline.snapshot_index(),
            },
        };
        if let Some(torn) = recovered.torn {
            encoder.replace_torn_tail(torn, amnesia);
        }
        encoder
    }

    /// Queues three writes: a mark in the first sector of the tail, zeros in its other sectors, and
    /// the amnesia over the mark. After a crash at any point, recovery finds a torn tail or the
    /// amnesia.
    fn replace_torn_tail(&mut self, torn: TornTail, amnesia: Option<Amnesia>) {
        let hard_state = *self.outline.hard_state();
        let record = Record::Amnesia(&hard_state, amnesia);
        let needed = self.spare_bytes_needed(record.encoded_bytes());
        let mut length = torn.bytes_cut;
        // A segment lacks space for the record only if its file was resized from outside. Its
        // capacity is then raised, and the zeros extend the file before the record is written.
        if let Some(spare) = self.spares.get_mut(&torn.segment) {
            spare.bytes = spare.bytes.max(needed);
            length = length.max(needed);
            self.rotate();
        } else {
            self.cursor.capacity = self.cursor.capacity.max(torn.offset + SECTOR_BYTES);
        }
        let mut tail = vec![0; usize::try_from(length).expect("the length fits in usize")];
        frame::mark_torn(&mut tail);
        let mut rest = Bytes::from(tail);
        let first = rest.split_to(SECTOR_BYTES as usize);
        let parts = [(torn.offset, first), (torn.offset + SECTOR_BYTES, rest)];
        for (offset, bytes) in parts.into_iter().filter(|(_, bytes)| !bytes.is_empty()) {
            self.sealed.push(SegmentWrite {
                segment: torn.segment,
                offset,
                bytes,
            });
        }
        let (segment, offset) = (torn.segment, torn.offset);
        assert_eq!(self.position(), Position { segment, offset });
        self.append(record);
    }

    /// Returns the segment to prepare now, if any: the next one in advance, or a larger one if
    /// `upcoming` bytes of records would not fit. Returns each request once. The caller confirms it
    /// with [`Self::on_prepared`].
    pub fn take_prepare(&mut self, upcoming: u64) -> Option<Prepare> {
        let segment = self.cursor.segment.next();
        let bytes = if self.fits_current(upcoming) {
            self.segment_bytes
        } else {
            self.segment_bytes.max(self.spare_bytes_needed(upcoming))
        };
        // A segment can be replaced by a larger one only after its preparation has finished.
        if let Some(spare) = self.spares.get(&segment)
            && (!spare.ready || spare.bytes >= bytes)
        {
            return None;
        }
        let ready = false;
        self.spares.insert(segment, SpareSegment { bytes, ready });
        Some(Prepare { segment, bytes })
    }

    /// Records that a requested segment is prepared.
    pub fn on_prepared(&mut self, segment: SegmentId) {
        let spare = self
            .spares
            .get_mut(&segment)
            .expect("a prepared segment was requested");
        assert!(!spare.ready, "a segment was prepared twice");
        spare.ready = true;
    }

    /// Returns true if records of `upcoming` bytes in total (see [`Record::encoded_bytes`]) can be
    /// appended now. If not, a segment must be prepared first.
    pub fn has_space(&self, upcoming: u64) -> bool {
        self.fits_current(upcoming)
            || self
                .spares
                .get(&self.cursor.segment.next())
                .is_some_and(|spare| {
                    let needed = self.spare_bytes_needed(upcoming);
                    let waits = spare.bytes == needed && mutant!("record-that-just-fits-waits");
                    spare.ready && spare.bytes >= needed && !waits
                })
    }

    /// Reserves buffer space for `upcoming` bytes of records in one allocation.
    pub fn expect(&mut self, upcoming: u64) {
        let bytes = usize::try_from(upcoming.min(limits::WAL_WRITE_BYTES_MAX as u64));
        let bytes = bytes.expect("the write limit fits in usize");
        if self.buffer.is_empty() && bytes > 0 {
            if self.previous.is_unique() {
                self.buffer = mem::take(&mut self.previous).into();
                self.buffer.clear();
            }
            self.buffer
                .reserve(frame::write_bytes(bytes as u64) as usize);
        }
    }

    /// Begins the next segment unless records of `upcoming` bytes fit into the current one, so that
    /// they share one write. Requires [`Self::has_space`].
    pub(crate) fn keep_together(&mut self, upcoming: u64) {
        if upcoming > 0 && !self.fits_current(upcoming) {
            self.rotate();
        }
    }

    /// Appends a record to the current batch. Panics if there is no space for it.
    pub fn append(&mut self, record: Record<'_>) {
        let bytes = record.encoded_bytes();
        if !self.fits_current(bytes) {
            self.rotate();
            assert!(
                self.fits_current(bytes),
                "a record without space for it: {bytes} bytes"
            );
        }
        let kind = match record {
            Record::Snapshot(snapshot) => self.outline.snapshot_kind(snapshot),
            Record::Entry(_) | Record::HardState(_) | Record::Format(_) | Record::Amnesia(..) => {
                SnapshotKind::WithinLog
            }
        };
        if let Err(contradiction) = self.outline.admit(record) {
            panic!("the record contradicts the log: {contradiction}");
        }
        if self.buffer.is_empty() {
            self.buffer.extend_from_slice(&[0; HEADER_BYTES]);
        }
        record.encode(kind, &mut self.buffer);
    }

    /// Returns the highest data format recorded in the log.
    pub fn format(&self) -> Format {
        self.outline.format()
    }

    /// Returns the highest commit index recorded in the log.
    pub fn commit(&self) -> LogIndex {
        self.outline.hard_state().commit
    }

    /// Returns the latest term recorded in the log.
    pub(crate) fn term(&self) -> Term {
        self.outline.hard_state().term
    }

    /// Returns the latest amnesia recorded in the log.
    pub(crate) fn amnesia(&self) -> Option<Amnesia> {
        self.outline.amnesia()
    }

    /// Returns true if a batch was taken and is not durable yet.
    pub fn is_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Returns the size of the current batch in bytes.
    pub fn batch_bytes(&self) -> u64 {
        let sealed: usize = self.sealed.iter().map(|write| write.bytes.len()).sum();
        (sealed + self.buffer.len()) as u64
    }

    /// Returns the writes of the current batch, in order. Empty if nothing was appended.
    pub fn take_writes(&mut self) -> Vec<SegmentWrite> {
        assert!(
            self.in_flight.is_none(),
            "another batch is already in flight"
        );
        self.seal();
        let writes = mem::take(&mut self.sealed);
        if !writes.is_empty() {
            self.in_flight = Some(LogExtent {
                segment: self.cursor.segment,
                snapshot: self.outline.snapshot_index(),
            });
        }
        writes
    }

    /// Records that the batch taken last is durable.
    pub fn on_durable(&mut self) {
        let extent = self.in_flight.take().expect("a batch is in flight");
        assert!(
            extent.segment >= self.durable.segment,
            "the log became shorter"
        );
        self.durable = extent;
    }

    /// Returns the first segment to keep if entries up to `keep_after` are no longer needed, or
    /// `None` if there are no older segments. The caller removes the older ones, oldest first.
    /// Entries after the durable snapshot record are always kept.
    pub fn take_removable(&mut self, keep_after: LogIndex) -> Option<SegmentId> {
        let bound = keep_after.min(self.durable.snapshot);
        let (&stays, &previous) = self
            .table
            .range(..=self.durable.segment)
            .rev()
            .find(|(_, previous)| previous.index <= bound)?;
        let (&oldest, _) = self.table.first_key_value()?;
        if stays == oldest {
            return None;
        }
        self.table = self.table.split_off(&stays);
        self.outline.begin_after(previous);
        Some(stays)
    }

    /// Returns the position of the next write.
    pub fn position(&self) -> Position {
        Position {
            segment: self.cursor.segment,
            offset: self.cursor.offset,
        }
    }

    /// Asserts the encoder's invariants.
    pub fn check(&self) {
        assert!(
            self.cursor.offset <= self.cursor.capacity,
            "the write position is beyond the segment"
        );
        assert!(
            self.cursor.offset.is_multiple_of(SECTOR_BYTES),
            "the log ends inside a sector"
        );
        assert!(
            self.durable.segment <= self.cursor.segment,
            "durable before it was written"
        );
        assert!(
            self.durable.snapshot <= self.outline.snapshot_index(),
            "the durable snapshot is ahead of the log"
        );
        assert!(
            self.spares
                .keys()
                .all(|segment| *segment > self.cursor.segment),
            "a spare segment is in use"
        );
    }

    fn fits_current(&self, upcoming: u64) -> bool {
        let filled = self.buffer.len().saturating_sub(HEADER_BYTES) as u64;
        frame::write_bytes(filled + upcoming) <= self.cursor.capacity - self.cursor.offset
    }

    fn spare_bytes_needed(&self, upcoming: u64) -> u64 {
        let snapshot = self
            .outline
            .snapshot()
            .map_or(0, |snapshot| Record::Snapshot(snapshot).encoded_bytes());
        frame::write_bytes(CARRY_BYTES + snapshot + upcoming)
    }

    fn rotate(&mut self) {
        self.seal();
        let segment = self.cursor.segment.next();
        let spare = self.spares.remove(&segment);
        let spare = spare
            .filter(|spare| spare.ready)
            .expect("the next segment is prepared");
        self.table.insert(segment, self.outline.last());
        self.cursor = FramePosition {
            segment,
            offset: 0,
            capacity: spare.bytes,
            chain: self.cursor.chain,
        };
        self.buffer.extend_from_slice(&[0; HEADER_BYTES]);
        let header = SegmentHeader {
            format: self.outline.format(),
            cluster: self.cluster,
            member: self.member,
            previous: self.outline.last(),
        };
        header.encode(&mut self.buffer);
        let hard_state = match self.outline.amnesia() {
            None => Record::HardState(self.outline.hard_state()),
            amnesia => Record::Amnesia(self.outline.hard_state(), amnesia),
        };
        hard_state.encode(SnapshotKind::WithinLog, &mut self.buffer);
        assert!(
            self.buffer.len() - HEADER_BYTES <= CARRY_BYTES as usize,
            "the repeated records exceed their reserved space"
        );
        if let Some(snapshot) = self.outline.snapshot() {
            Record::Snapshot(snapshot).encode(SnapshotKind::WithinLog, &mut self.buffer);
        }
    }

    fn seal(&mut self) {
        if self.buffer.is_empty() {
            return;
        }
        let mut bytes = mem::take(&mut self.buffer);
        let next = frame::seal(&mut bytes, self.cursor);
        let is_reused = bytes.capacity() <= REUSED_BYTES_MAX;
        let bytes = Bytes::from(bytes);
        if is_reused {
            self.previous = bytes.clone();
        }
        self.sealed.push(SegmentWrite {
            segment: self.cursor.segment,
            offset: self.cursor.offset,
            bytes,
        });
        self.cursor = next;
    }
}

fn checked_segment_bytes(bytes: u64) -> u64 {
    assert!(
        bytes >= SEGMENT_BYTES_MIN,
        "a segment of {bytes} bytes is too small"
    );
    sector_ceil(bytes)
}
