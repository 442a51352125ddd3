//! etcd's write-ahead log.
//!
//! ```text
//! segment  SEQUENCE-FIRST_INDEX.wal, both in 16 hexadecimal digits: frames, then zeros
//! frame    length u64 (little-endian) | record | padding to a multiple of 8 bytes
//! record   protobuf: type, CRC-32C of the data of all records so far, data
//! ```
//!
//! The highest byte of the length describes the padding. Each segment begins with the checksum so
//! far, the ids and the hard state.
//!
//! Invariant: a record is dropped as torn only if the last segment has nothing but zeros from a
//! sector within that record on. etcd has not acknowledged such a record.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use bytes::{Buf, Bytes};
use prost::{Message, encoding::decode_varint};
use serde::{Deserialize, Serialize};

use super::request::EtcdRequest;
use crate::startup::data_dir::etcd_segment_start;

/// Types of records.
const IDS_TYPE: i64 = 1;
const ENTRY_TYPE: i64 = 2;
const STATE_TYPE: i64 = 3;
const CRC_TYPE: i64 = 4;
const SNAPSHOT_TYPE: i64 = 5;
/// Types of entries.
pub(super) const REQUEST_ENTRY: i32 = 0;
pub(super) const CHANGE_ENTRY: i32 = 1;
const LENGTH_BYTES: usize = 8;
const SECTOR_BYTES: usize = 512;
/// Limit of terms and indexes. No cluster reaches it, and sums with it do not overflow.
const NUMBER_MAX: u64 = 1 << 62;

/// Term and index of an entry, ordered as in an election.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct EtcdPosition {
    /// Term of the entry.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
}

#[derive(Message)]
struct LogRecord {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct IdsRecord {
    #[prost(uint64, tag = "1")]
    pub member: u64,
    #[prost(uint64, tag = "2")]
    pub cluster: u64,
}

#[derive(Clone, Message)]
pub(super) struct EntryRecord {
    #[prost(int32, tag = "1")]
    pub kind: i32,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(uint64, tag = "3")]
    pub index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
}

#[derive(Clone, Copy, Message)]
pub(super) struct StateRecord {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "2")]
    pub vote: u64,
    #[prost(uint64, tag = "3")]
    pub commit: u64,
}

#[derive(Message)]
struct SnapshotRecord {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(message, optional, tag = "3")]
    roles: Option<RaftRoles>,
}

/// Raft's configuration.
#[derive(Clone, Message, Serialize)]
pub(super) struct RaftRoles {
    #[prost(uint64, repeated, packed = "false", tag = "1")]
    pub voters: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    pub learners: Vec<u64>,
}

/// The end of a log.
#[derive(Default, Debug)]
pub struct EtcdLog {
    /// Whether a crash has interrupted the last write.
    pub is_torn: bool,
    pub(super) ids: Option<IdsRecord>,
    pub(super) state: StateRecord,
    /// Entries that no later one has replaced. A snapshot from the leader leaves a gap.
    entries: Vec<EntryRecord>,
    snapshots: Vec<EtcdPosition>,
    /// Index in the name of the first segment that was read.
    start: u64,
    /// `None` before the first record.
    crc: Option<u32>,
}

/// Returns the segments of a log in their order, each with the index of its first entry.
pub fn segments(dir: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let start = etcd_segment_start(&entry.file_name().to_string_lossy());
        found.extend(start.map(|start| (entry.path(), start)));
    }
    found.sort_unstable();
    Ok(found)
}

impl EtcdLog {
    /// Reads the segments that contain the entries from the index `from` on.
    pub fn read(dir: &Path, from: u64) -> io::Result<Self> {
        let segments = segments(dir)?;
        let first = segments.iter().rposition(|(_, start)| *start <= from);
        let segments = &segments[first.unwrap_or(0)..];
        let Some((_, start)) = segments.first() else {
            return Err(io::Error::other("the directory has no segment"));
        };
        let mut log = Self {
            start: *start,
            ..Self::default()
        };
        for (at, (path, _)) in segments.iter().enumerate() {
            let added = log.add_segment(&read_file(path)?.into());
            if added.is_none() || (log.is_torn && at + 1 < segments.len()) {
                return Err(io::Error::other(format!(
                    "{} has a torn or damaged record, or the segment before it is missing",
                    path.display()
                )));
            }
        }
        Ok(log)
    }

    /// Returns the position of the last entry, or of a later snapshot that is in effect.
    pub fn last(&self) -> EtcdPosition {
        let entry = self.entries.last().map(EntryRecord::position);
        let entry = entry.unwrap_or_default();
        match self.snapshot() {
            snapshot if snapshot.index > entry.index => snapshot,
            _ => entry,
        }
    }

    /// Returns the latest snapshot that is in effect, which needs a hard state that commits it.
    pub(super) fn snapshot(&self) -> EtcdPosition {
        let snapshots = self.snapshots.iter().copied();
        let committed = snapshots.filter(|snapshot| snapshot.index <= self.state.commit);
        committed.max().unwrap_or_default()
    }

    /// Returns the highest index of a snapshot record, whether it is in effect or not.
    pub fn snapshot_index(&self) -> u64 {
        let indexes = self.snapshots.iter().map(|snapshot| snapshot.index);
        indexes.max().unwrap_or(0)
    }

    /// Returns the number of entries after an index that may change keys, leases, users or roles.
    /// All of them count, because the commit index may be older than the last acknowledgment.
    pub fn writes_after(&self, index: u64) -> io::Result<usize> {
        let is_write = |entry: &&EntryRecord| {
            entry.kind == REQUEST_ENTRY
                && EtcdRequest::decode(&entry.data).is_none_or(|request| request.is_write())
        };
        Ok(self.entries_after(index)?.iter().filter(is_write).count())
    }

    /// Returns the entries up to an index that are in the segments read.
    pub(super) fn entries_up_to(&self, index: u64) -> &[EntryRecord] {
        &self.entries[..self.entries.partition_point(|entry| entry.index <= index)]
    }

    /// Returns all entries after an index, or an error if one is missing.
    pub(super) fn entries_after(&self, index: u64) -> io::Result<&[EntryRecord]> {
        let later = &self.entries[self.entries_up_to(index).len()..];
        let is_complete = self.start.saturating_sub(1) <= index
            && (later.last()).is_none_or(|last| last.index - index == later.len() as u64);
        match is_complete {
            true => Ok(later),
            false => Err(io::Error::other(format!(
                "entries after index {index} are missing"
            ))),
        }
    }

    /// Returns `None` if the segment is damaged.
    pub(super) fn add_segment(&mut self, segment: &Bytes) -> Option<()> {
        let mut at = 0;
        while let Some(length) = segment.get(at..).and_then(|rest| rest.first_chunk()) {
            let length = usize::try_from(u64::from_le_bytes(*length) << 8 >> 8).ok()?;
            if length == 0 {
                break;
            }
            let start = at + LENGTH_BYTES;
            let end = start.checked_add(length)?;
            let record = (end <= segment.len()).then(|| segment.slice(start..end));
            let record = record.and_then(|record| LogRecord::decode(record).ok());
            let Some(record) = record.filter(|record| self.has_valid_crc(record)) else {
                self.is_torn = true;
                return is_torn(segment, start, end).then_some(());
            };
            self.add_record(record)?;
            at = end.next_multiple_of(LENGTH_BYTES);
        }
        // etcd truncates a segment before it begins the next one, and the first record has the ids.
        (at > 0 && used_bytes(segment) <= at).then_some(())
    }

    fn has_valid_crc(&self, record: &LogRecord) -> bool {
        match record.kind {
            CRC_TYPE => self.crc.is_none_or(|crc| crc == record.crc),
            _ => crc32c::crc32c_append(self.crc.unwrap_or(0), &record.data) == record.crc,
        }
    }

    fn add_record(&mut self, record: LogRecord) -> Option<()> {
        self.crc = Some(record.crc);
        let highest = match record.kind {
            CRC_TYPE => 0,
            IDS_TYPE => {
                let ids = IdsRecord::decode(record.data).ok()?;
                return (*self.ids.get_or_insert(ids) == ids).then_some(());
            }
            STATE_TYPE => {
                self.state = StateRecord::decode(record.data).ok()?;
                self.state.term.max(self.state.commit)
            }
            ENTRY_TYPE => {
                let entry = EntryRecord::decode(record.data).ok()?;
                let highest = entry.term.max(entry.index);
                // An entry replaces those from its index on, which a former leader has appended.
                self.entries.truncate(self.count_before(entry.index));
                self.entries.push(entry);
                highest
            }
            SNAPSHOT_TYPE => {
                let SnapshotRecord { index, term, .. } =
                    SnapshotRecord::decode(record.data).ok()?;
                let at = self.count_before(index);
                // Entries that contradict a snapshot from the leader were never committed.
                let contradicts = |entry: &EntryRecord| entry.index == index && entry.term != term;
                if self.entries.get(at).is_some_and(contradicts) {
                    self.entries.truncate(at);
                }
                self.snapshots.push(EtcdPosition { term, index });
                term.max(index)
            }
            _ => return None,
        };
        (highest <= NUMBER_MAX).then_some(())
    }

    fn count_before(&self, index: u64) -> usize {
        self.entries.partition_point(|entry| entry.index < index)
    }
}

impl EntryRecord {
    fn position(&self) -> EtcdPosition {
        EtcdPosition {
            term: self.term,
            index: self.index,
        }
    }
}

/// Reads a regular file. Opening a pipe would block.
pub(super) fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    match fs::metadata(path)?.is_file() {
        true => fs::read(path),
        false => Err(io::Error::other(format!("{} is no file", path.display()))),
    }
}

/// Returns the length without the zeros at the end.
fn used_bytes(segment: &[u8]) -> usize {
    let mut sectors = segment.chunks(SECTOR_BYTES);
    let Some(last) = sectors.rposition(|sector| *sector != [0; SECTOR_BYTES][..sector.len()])
    else {
        return 0;
    };
    let written = &segment[..segment.len().min((last + 1) * SECTOR_BYTES)];
    let last = written.iter().rposition(|byte| *byte != 0);
    last.map_or(0, |at| at + 1)
}

/// Returns true if the invalid record from `start` to `end` is an interrupted write. A damaged
/// length also reaches into the zeros, but contradicts the length of the data within the record.
fn is_torn(segment: &[u8], start: usize, end: usize) -> bool {
    let written = used_bytes(segment).next_multiple_of(SECTOR_BYTES);
    let written = written.min(segment.len());
    let head = segment.get(start..written).unwrap_or_default();
    written < end && declared_bytes(head).is_none_or(|bytes| bytes == (end - start) as u64)
}

/// Returns the length of a record according to its first bytes, or `None` if they are too few.
fn declared_bytes(head: &[u8]) -> Option<u64> {
    let mut rest = head;
    for tag in [0x08, 0x10, 0x1A] {
        let before = (head.len() - rest.len()) as u64;
        // A record without data ends after its checksum.
        if rest.try_get_u8().ok()? != tag {
            return Some(before);
        }
        let value = decode_varint(&mut rest).ok()?;
        if tag == 0x1A {
            return Some(value.saturating_add((head.len() - rest.len()) as u64));
        }
    }
    None
}

/// Encoder of the first segment of a new log.
pub(super) struct SegmentEncoder {
    pub bytes: Vec<u8>,
    crc: u32,
}

impl SegmentEncoder {
    pub const NAME: &str = "0000000000000000-0000000000000000.wal";

    pub fn new(ids: IdsRecord) -> Self {
        let mut encoder = Self {
            bytes: Vec::new(),
            crc: 0,
        };
        encoder.add(CRC_TYPE, Vec::new());
        encoder.add(IDS_TYPE, ids.encode_to_vec());
        encoder
    }

    pub fn add_snapshot(&mut self, at: EtcdPosition, roles: RaftRoles) {
        let (index, term, roles) = (at.index, at.term, Some(roles));
        let record = SnapshotRecord { index, term, roles };
        self.add(SNAPSHOT_TYPE, record.encode_to_vec());
    }

    pub fn add_entry(&mut self, entry: &EntryRecord) {
        self.add(ENTRY_TYPE, entry.encode_to_vec());
    }

    pub fn add_state(&mut self, state: StateRecord) {
        self.add(STATE_TYPE, state.encode_to_vec());
    }

    pub fn add(&mut self, kind: i64, data: Vec<u8>) {
        self.crc = crc32c::crc32c_append(self.crc, &data);
        let (crc, data) = (self.crc, data.into());
        let record = LogRecord { kind, crc, data }.encode_to_vec();
        let padding = record.len().wrapping_neg() % LENGTH_BYTES;
        let marker = if padding > 0 { 0x80 | padding } else { 0 };
        let length = record.len() as u64 | (marker as u64) << 56;
        self.bytes.extend(length.to_le_bytes());
        self.bytes.extend(record);
        self.bytes.resize(self.bytes.len() + padding, 0);
    }
}
