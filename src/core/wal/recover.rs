//! Log recovery: reads the segments in order and determines the valid records. The parent module
//! describes the rules. One segment is in memory at a time, in addition to the entries.
//!
//! Entries before the snapshot record are kept if their segments still exist, because followers may
//! need them. A missing segment is accepted if the snapshot record in the later segments covers all
//! entries before them. This happens when the removal of old segments is interrupted, because file
//! names may become durable in any order.
//!
//! Segments passed to `feed` are treated as durable. `wal::files` makes them durable first.

use std::{collections::BTreeMap, fmt};

use super::{
    Contradiction, FIRST_SEGMENT, Finding, LogFault, Outline, Position, Record, SECTOR_BYTES,
    frame::{self, FramePosition, FrameRead},
    outline::SnapshotKind,
    record::{self, DecodedRecord, SegmentHeader},
    segment_name,
};
use crate::{
    kernel::{ClusterId, EntryId, MemberId, SegmentId, Term},
    mutant,
    raft::{Amnesia, Entry, HardState, SnapshotMeta},
};

/// Position of a log without a complete write.
const LOG_START: FramePosition = FramePosition {
    segment: FIRST_SEGMENT,
    offset: 0,
    capacity: 0,
    chain: 0,
};

/// State of a log recovery.
#[derive(Default, Debug)]
pub struct Recovery {
    identity: Option<(ClusterId, MemberId)>,
    outline: Outline,
    /// Entries after `outline.first()`, without gaps, up to `outline.last()`.
    entries: Vec<Entry>,
    table: BTreeMap<SegmentId, EntryId>,
    /// Position after the last complete write. `None` before the first complete write.
    cursor: Option<FramePosition>,
    torn: Option<TornTail>,
    /// Sizes of the segments after the end of the log. None of them contains a complete write.
    spares: BTreeMap<SegmentId, u64>,
    /// Segment that was read last.
    last_segment: Option<SegmentId>,
    /// Last missing segment before the valid ones.
    missing: Option<SegmentId>,
}

/// Recovered content of a log.
#[derive(Clone, Debug)]
pub struct RecoveredLog {
    /// Cluster and member that own the log.
    pub header: (ClusterId, MemberId),
    /// Latest hard state. Its commit index covers the snapshot record and the backend.
    pub hard_state: HardState,
    /// Latest snapshot record. All zero if there is none.
    pub snapshot: SnapshotMeta,
    /// Entry before the first one.
    pub first: EntryId,
    /// Entries after `first`, without gaps.
    pub entries: Vec<Entry>,
    /// Torn tail that was dropped. The caller should log it.
    pub torn: Option<TornTail>,
    pub(super) resume: ResumeState,
}

impl RecoveredLog {
    /// Returns the amnesia that the log records.
    pub fn recorded_amnesia(&self) -> Option<Amnesia> {
        self.resume.outline.amnesia()
    }

    /// Returns the amnesia with which the member starts, which includes a torn tail.
    pub fn amnesia(&self) -> Option<Amnesia> {
        match (self.recorded_amnesia(), self.torn) {
            (recorded, None) => recorded,
            (None | Some(Amnesia::LastWrite), Some(_)) => Some(Amnesia::LastWrite),
            (Some(Amnesia::Total | Amnesia::UpTo(_)), Some(_)) => Some(Amnesia::Total),
        }
    }
}

/// The part of its log that a member keeps when it discards its data for a repair. The default is
/// that of a member whose log is lost.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Remains {
    /// Latest term in the log.
    pub term: Term,
    /// Vote in that term.
    pub vote: Option<MemberId>,
    /// Last entry that the member may have acknowledged. `None` if the log may be incomplete.
    pub last: Option<EntryId>,
}

/// Incomplete write. It was never acknowledged, unless the disk has damaged it later.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TornTail {
    /// Segment id.
    pub segment: SegmentId,
    /// Offset of the write in the segment, in bytes.
    pub offset: u64,
    /// Number of bytes dropped from there on.
    pub bytes_cut: u64,
}

/// State from which an encoder continues the log.
#[derive(Clone, Debug)]
pub(super) struct ResumeState {
    pub cursor: FramePosition,
    pub outline: Outline,
    pub table: BTreeMap<SegmentId, EntryId>,
    pub spares: BTreeMap<SegmentId, u64>,
}

impl Recovery {
    /// Starts a recovery.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a recovery without segments, or `None` if the entries cannot follow `previous`.
    pub(super) fn of_entries(
        owner: (ClusterId, MemberId),
        previous: EntryId,
        entries: Vec<Entry>,
    ) -> Option<Self> {
        let mut recovery = Self {
            identity: Some(owner),
            outline: Outline::new(previous),
            cursor: Some(LOG_START),
            ..Self::default()
        };
        for entry in entries {
            recovery.replay_entry(entry).ok()?;
        }
        Some(recovery)
    }

    /// Reads the next segment. Segments must be passed in the order of their ids. After an error,
    /// no further segment may be passed.
    pub fn feed(&mut self, segment: SegmentId, bytes: &[u8]) -> Result<(), LogFault> {
        assert!(
            Some(segment) > self.last_segment,
            "segments are fed in order"
        );
        let before = self
            .last_segment
            .replace(segment)
            .unwrap_or(FIRST_SEGMENT.prev());
        if !self.spares.is_empty() || self.torn.is_some() {
            return self.feed_after_end(segment, bytes);
        }
        if before.next() != segment {
            self.begin_after_gap(segment);
        }
        let mut offset = 0;
        loop {
            let chain = self.cursor.map(|cursor| cursor.chain);
            match frame::read(bytes, segment, offset, chain) {
                FrameRead::Write { records, next } => {
                    self.replay_records(segment, offset, records)?;
                    assert!(next.offset > offset, "a write without length");
                    offset = next.offset;
                    self.cursor = Some(next);
                }
                FrameRead::End => break,
                FrameRead::Torn { end } => {
                    assert!(end > offset, "a torn write without bytes");
                    self.torn = Some(TornTail {
                        segment,
                        offset,
                        bytes_cut: end - offset,
                    });
                    break;
                }
                FrameRead::Fault(finding) => return Err(fault(segment, offset, finding)),
            }
        }
        if offset == 0 {
            self.spares.insert(segment, spare_bytes(bytes));
        }
        Ok(())
    }

    /// Validates the next segment like [`Self::feed`], but keeps no entries in memory.
    /// [`Self::finish`] must not be called afterwards.
    pub fn verify(&mut self, segment: SegmentId, bytes: &[u8]) -> Result<(), LogFault> {
        self.feed(segment, bytes)?;
        self.entries.clear();
        Ok(())
    }

    /// Returns the cluster and the member that the log belongs to, unless it is empty.
    pub fn owner(&self) -> Option<(ClusterId, MemberId)> {
        self.identity
    }

    /// Returns the position after the last complete write read so far.
    pub fn end(&self) -> Option<Position> {
        self.cursor.map(|cursor| Position {
            segment: cursor.segment,
            offset: cursor.offset,
        })
    }

    /// Returns the incomplete write at the end of the segments read so far.
    pub fn torn(&self) -> Option<TornTail> {
        self.torn
    }

    /// Returns the latest snapshot record read so far. If it is ahead of the backend, the
    /// installation of a snapshot was interrupted. The caller must complete it before
    /// [`Self::finish`].
    pub fn snapshot(&self) -> Option<&SnapshotMeta> {
        self.outline.snapshot()
    }

    /// Returns the term, the vote and the end of the log that was read.
    pub fn remains(&self) -> Remains {
        let (hard_state, last) = (self.outline.hard_state(), self.outline.last());
        let is_whole = self.cursor.is_some() && self.torn.is_none();
        Remains {
            term: hard_state.term.max(last.term),
            vote: hard_state.vote.filter(|_| hard_state.term >= last.term),
            last: match self.outline.amnesia() {
                None if is_whole => Some(last),
                Some(Amnesia::UpTo(lost)) if is_whole => Some(lost.max(last)),
                None | Some(_) => None,
            },
        }
    }

    /// Returns the term and the last entry that the complete writes have or record as lost.
    #[doc(hidden)]
    pub fn progress(&self) -> (Term, EntryId) {
        let Remains { term, last, .. } = self.remains();
        (term, last.unwrap_or(self.outline.last()))
    }

    /// Ends the recovery and compares the log with the last entry applied to the backend. Returns
    /// `None` if the log was never written, as after a crash during the first start of a member.
    pub fn finish(mut self, backend: EntryId) -> Result<Option<RecoveredLog>, LogFault> {
        let cursor = self.cursor.unwrap_or(LOG_START);
        let refuse = |finding| Err(fault(cursor.segment, cursor.offset, finding));
        if let Some(missing) = self.missing {
            // Also applies if `first` is zero. In that case no complete write follows the gap.
            let first = self.outline.first().index;
            if self.cursor.is_none() || first > self.outline.snapshot_index() {
                return Err(fault(missing, 0, Finding::FileMissing));
            }
        }
        let (first, last) = (self.outline.first(), self.outline.last());
        if backend.index > last.index {
            let last = last.index;
            return refuse(Finding::BackendAhead { backend, last });
        }
        if backend.index < first.index {
            let first = first.index;
            return refuse(Finding::BackendBehind { backend, first });
        }
        let term = self.outline.term_at(backend.index);
        let term = term.expect("the backend ends inside the log");
        if term != backend.term {
            let log = EntryId::new(term, backend.index);
            return refuse(Finding::BackendDiffers { backend, log });
        }
        let Some((header, cursor)) = self.identity.zip(self.cursor) else {
            return Ok(None);
        };
        let proved = backend.index.max(self.outline.snapshot_index());
        self.outline.raise(last.term, proved);
        Ok(Some(self.recovered(header, cursor)))
    }

    /// Like [`Self::finish`], but accepts the loss of earlier segments that no snapshot record
    /// covers. The result can bring a backend up to date, but a member must not start with it.
    #[doc(hidden)]
    #[deprecated = "`LogSalvage` also reads damaged segments"]
    pub fn finish_part(mut self, backend: EntryId) -> Result<Option<RecoveredLog>, LogFault> {
        self.missing = None;
        self.finish(backend)
    }

    fn recovered(self, header: (ClusterId, MemberId), cursor: FramePosition) -> RecoveredLog {
        let (first, last) = (self.outline.first(), self.outline.last());
        let count = self.entries.len() as u64;
        assert!(
            first.index.forward(count) == last.index,
            "entries do not fill the log"
        );
        assert!(
            self.entries.last().is_none_or(|entry| entry.id == last),
            "the log ends with another entry"
        );
        RecoveredLog {
            header,
            hard_state: *self.outline.hard_state(),
            snapshot: self.outline.snapshot().cloned().unwrap_or_default(),
            first,
            entries: self.entries,
            torn: self.torn,
            resume: ResumeState {
                cursor,
                outline: self.outline,
                table: self.table,
                spares: self.spares,
            },
        }
    }

    /// Checks that a segment after the end of the log is blank. The journal starts a write only
    /// after the previous one is durable, so no data can follow an incomplete write or an empty
    /// segment.
    fn feed_after_end(&mut self, segment: SegmentId, bytes: &[u8]) -> Result<(), LogFault> {
        if !frame::is_blank(bytes) {
            let (segment, offset) = match (&self.torn, self.spares.first_key_value()) {
                (Some(torn), _) => (torn.segment, torn.offset),
                (None, Some((spare, _))) => (*spare, 0),
                (None, None) => unreachable!("the end of the log was found"),
            };
            return Err(fault(segment, offset, Finding::WriteIncomplete));
        }
        self.spares.insert(segment, spare_bytes(bytes));
        Ok(())
    }

    fn begin_after_gap(&mut self, segment: SegmentId) {
        self.missing = Some(segment.prev());
        self.outline = Outline::default();
        self.entries.clear();
        self.table.clear();
        self.cursor = None;
    }

    fn replay_records(
        &mut self,
        segment: SegmentId,
        offset: u64,
        mut records: &[u8],
    ) -> Result<(), LogFault> {
        let refuse = |finding| fault(segment, offset, finding);
        let mut at_start = offset == 0;
        while !records.is_empty() || at_start {
            let decoded = record::decode(&mut records).map_err(refuse)?;
            let is_header = matches!(decoded, DecodedRecord::Header(_));
            if is_header != at_start {
                let what = "a segment header elsewhere than at the beginning of the segment";
                return Err(refuse(Finding::RecordUnreadable(what)));
            }
            at_start = false;
            let taken = match decoded {
                DecodedRecord::Header(header) => self.replay_header(segment, header),
                DecodedRecord::Entry(entry) => self.replay_entry(entry),
                DecodedRecord::HardState(hard_state) => self.admit(Record::HardState(&hard_state)),
                DecodedRecord::Amnesia(state, lost) => self.admit(Record::Amnesia(&state, lost)),
                DecodedRecord::Snapshot(snapshot, kind) => self.replay_snapshot(&snapshot, kind),
                DecodedRecord::Format(format) => self.admit(Record::Format(format)),
            };
            taken.map_err(refuse)?;
        }
        Ok(())
    }

    fn replay_header(&mut self, segment: SegmentId, header: SegmentHeader) -> Result<(), Finding> {
        let found = (header.cluster, header.member);
        let expected = *self.identity.get_or_insert(found);
        if found != expected {
            return Err(Finding::Foreign { expected, found });
        }
        let (last, previous) = (self.outline.last(), header.previous);
        if self.cursor.is_none() {
            self.outline = Outline::new(previous);
        } else if previous != last {
            let contradiction = Contradiction::SegmentElsewhere { last, previous };
            return Err(Finding::Contradiction(contradiction));
        }
        self.outline.admit_format(header.format);
        self.table.insert(segment, previous);
        Ok(())
    }

    fn replay_entry(&mut self, entry: Entry) -> Result<(), Finding> {
        if mutant!("first-write-of-an-index-wins") && entry.id.index <= self.outline.last().index {
            return Ok(());
        }
        self.admit(Record::Entry(&entry))?;
        let first = self.outline.first();
        let keep = first.index.distance_to(entry.id.index.prev());
        self.entries
            .truncate(usize::try_from(keep).expect("entries are in memory"));
        // An entry equal to `first` only marks the beginning of the log.
        if entry.id != first {
            self.entries.push(entry);
        }
        Ok(())
    }

    fn replay_snapshot(
        &mut self,
        snapshot: &SnapshotMeta,
        kind: SnapshotKind,
    ) -> Result<(), Finding> {
        self.outline
            .admit_snapshot(snapshot, kind)
            .map_err(Finding::Contradiction)?;
        match kind {
            SnapshotKind::WithinLog => (),
            SnapshotKind::ReplacesLog => self.entries.clear(),
        }
        Ok(())
    }

    fn admit(&mut self, record: Record<'_>) -> Result<(), Finding> {
        self.outline.admit(record).map_err(Finding::Contradiction)
    }
}

impl fmt::Display for TornTail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "cut {} bytes of an incomplete last write from {} at offset {}",
            self.bytes_cut,
            segment_name(self.segment),
            self.offset
        )
    }
}

/// Returns the usable size of an unused segment. An incomplete file counts as a smaller segment.
fn spare_bytes(bytes: &[u8]) -> u64 {
    let length = bytes.len() as u64;
    length - length % SECTOR_BYTES
}

fn fault(segment: SegmentId, offset: u64, finding: Finding) -> LogFault {
    LogFault {
        segment,
        offset,
        finding,
    }
}
