//! Encoding of log records. Entries use a fixed layout, so encoding copies the data once. The other
//! records are rare and use protobuf.
//!
//! The decoder validates every length, although the checksum of the write was already verified.

use bytes::Bytes;
use fated_proto::fated::record as wire;
use prost::Message;

use super::{Finding, outline::SnapshotKind};
use crate::{
    kernel::{ClusterId, EntryId, LogIndex, MemberId, Term},
    mutant,
    raft::{Amnesia, Entry, EntryKind, HardState, SnapshotMeta},
};

const RECORD_HEADER_BYTES: usize = 8;
const RECORD_ALIGN: usize = 8;
const ENTRY_FIXED_BYTES: usize = 16;

const KIND_HEADER: u8 = 1;
const KIND_ENTRY: u8 = 2;
const KIND_HARD_STATE: u8 = 3;
const KIND_SNAPSHOT: u8 = 4;
const KIND_REPLACE: u8 = 5;
const KIND_FORMAT: u8 = 6;

/// Data format of the log. A version that does not support the format rejects the log, whichever
/// segments remain.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u32)]
pub enum Format {
    /// Keys, leases and members.
    #[default]
    First = 1,
    /// Adds users and roles. A version without them would grant access to every client.
    Users = 2,
    /// Adds the writer of a revision. A version without it would store different records than the
    /// other members.
    Writers = 3,
}

impl Format {
    fn from_number(number: u32) -> Result<Self, Finding> {
        [Self::First, Self::Users, Self::Writers]
            .into_iter()
            .find(|known| *known as u32 == number)
            .ok_or(Finding::FormatUnknown(number))
    }
}

/// Log record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Record<'a> {
    /// Raft entry. Replaces an existing entry with the same index and removes all later ones.
    Entry(&'a Entry),
    /// Latest hard state.
    HardState(&'a HardState),
    /// Snapshot position. The backend, or a complete snapshot next to it, holds all entries up to
    /// here.
    Snapshot(&'a SnapshotMeta),
    /// Format required by the data from here on. Used if the data came with a snapshot, so that no
    /// entry implies the format.
    Format(Format),
    /// Hard state with which the amnesia of the member begins, changes or ends. Older versions read
    /// only the hard state.
    Amnesia(&'a HardState, Option<Amnesia>),
}

impl Record<'_> {
    /// Returns the encoded size of the record in bytes.
    pub fn encoded_bytes(&self) -> u64 {
        let body = match self {
            Self::Entry(entry) => ENTRY_FIXED_BYTES + entry.data.len(),
            Self::HardState(hard_state) => hard_state_to_wire(hard_state).encoded_len(),
            Self::Snapshot(snapshot) => snapshot_to_wire(snapshot).encoded_len(),
            Self::Amnesia(state, amnesia) => amnesia_to_wire(state, *amnesia).encoded_len(),
            Self::Format(_) => size_of::<u32>(),
        };
        (RECORD_HEADER_BYTES + body.next_multiple_of(RECORD_ALIGN)) as u64
    }

    /// Appends the encoded record to a write. `kind` applies only to snapshot records.
    pub(super) fn encode(&self, kind: SnapshotKind, buffer: &mut Vec<u8>) {
        match self {
            Self::Entry(entry) => encode_entry(entry, buffer),
            Self::HardState(hard_state) => {
                let body = hard_state_to_wire(hard_state).encode_to_vec();
                encode_body(KIND_HARD_STATE, &body, buffer);
            }
            Self::Amnesia(hard_state, amnesia) => {
                let body = amnesia_to_wire(hard_state, *amnesia).encode_to_vec();
                encode_body(KIND_HARD_STATE, &body, buffer);
            }
            Self::Snapshot(snapshot) => {
                let number = match kind {
                    SnapshotKind::WithinLog => KIND_SNAPSHOT,
                    SnapshotKind::ReplacesLog => KIND_REPLACE,
                };
                encode_body(number, &snapshot_to_wire(snapshot).encode_to_vec(), buffer);
            }
            Self::Format(format) => {
                encode_body(KIND_FORMAT, &(*format as u32).to_le_bytes(), buffer);
            }
        }
    }
}

/// First record of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SegmentHeader {
    pub format: Format,
    pub cluster: ClusterId,
    pub member: MemberId,
    /// Last entry of the log before this segment.
    pub previous: EntryId,
}

impl SegmentHeader {
    pub(super) fn encode(&self, buffer: &mut Vec<u8>) {
        let header = wire::SegmentHeader {
            format: self.format as u32,
            cluster_id: self.cluster.get(),
            member_id: self.member.get(),
            previous_index: self.previous.index.get(),
            previous_term: self.previous.term.get(),
        };
        encode_body(KIND_HEADER, &header.encode_to_vec(), buffer);
    }
}

/// Decoded record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum DecodedRecord {
    Header(SegmentHeader),
    Entry(Entry),
    HardState(HardState),
    Amnesia(HardState, Option<Amnesia>),
    Snapshot(SnapshotMeta, SnapshotKind),
    Format(Format),
}

/// Decodes the first record of a write and removes it from `records`.
pub(super) fn decode(records: &mut &[u8]) -> Result<DecodedRecord, Finding> {
    let unreadable = Finding::RecordUnreadable;
    let (header, rest) = records
        .split_at_checked(RECORD_HEADER_BYTES)
        .ok_or(unreadable("a truncated record"))?;
    let length = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
    let (body, rest) = length
        .checked_next_multiple_of(RECORD_ALIGN)
        .and_then(|padded| rest.split_at_checked(padded))
        .ok_or(unreadable("a record that is longer than the write"))?;
    *records = rest;
    let body = &body[..length];
    match header[4] {
        KIND_ENTRY => decode_entry(header[5], body),
        KIND_HEADER => decode_header(body),
        KIND_HARD_STATE => wire::HardState::decode(body)
            .map(|wire| match &wire.amnesia {
                Some(amnesia) => {
                    DecodedRecord::Amnesia(hard_state_from_wire(&wire), amnesia_from_wire(amnesia))
                }
                None => DecodedRecord::HardState(hard_state_from_wire(&wire)),
            })
            .map_err(|_| unreadable("a hard state that cannot be decoded")),
        KIND_SNAPSHOT => decode_snapshot(body, SnapshotKind::WithinLog),
        KIND_REPLACE => decode_snapshot(body, SnapshotKind::ReplacesLog),
        KIND_FORMAT => match body.try_into() {
            Ok(number) => {
                Format::from_number(u32::from_le_bytes(number)).map(DecodedRecord::Format)
            }
            Err(_) => Err(unreadable("an invalid format number")),
        },
        _ => Err(unreadable("a record of unknown kind")),
    }
}

fn encode_body(kind: u8, body: &[u8], buffer: &mut Vec<u8>) {
    push_record_header(kind, 0, body.len(), buffer);
    buffer.extend_from_slice(body);
    pad(body.len(), buffer);
}

fn encode_entry(entry: &Entry, buffer: &mut Vec<u8>) {
    let length = ENTRY_FIXED_BYTES + entry.data.len();
    buffer.reserve(RECORD_HEADER_BYTES + length + RECORD_ALIGN);
    push_record_header(KIND_ENTRY, entry.kind as u8, length, buffer);
    buffer.extend_from_slice(&entry.id.term.get().to_le_bytes());
    buffer.extend_from_slice(&entry.id.index.get().to_le_bytes());
    buffer.extend_from_slice(&entry.data);
    pad(length, buffer);
}

fn push_record_header(kind: u8, entry_kind: u8, length: usize, buffer: &mut Vec<u8>) {
    let length = u32::try_from(length).expect("limits keep a record below 4 GiB");
    let [a, b, c, d] = length.to_le_bytes();
    buffer.extend_from_slice(&[a, b, c, d, kind, entry_kind, 0, 0]);
}

fn pad(length: usize, buffer: &mut Vec<u8>) {
    let padding = length.next_multiple_of(RECORD_ALIGN) - length;
    buffer.extend_from_slice(&[0; RECORD_ALIGN][..padding]);
}

/// Decodes an entry and copies its data. A slice of the segment would avoid the copy, but a key
/// kept in the index would then keep the whole segment of 8 MiB in memory.
fn decode_entry(kind: u8, body: &[u8]) -> Result<DecodedRecord, Finding> {
    let Some((fixed, data)) = body.split_first_chunk::<ENTRY_FIXED_BYTES>() else {
        return Err(Finding::RecordUnreadable("an entry without term and index"));
    };
    let (term, index) = fixed.split_at(8);
    let number =
        |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("the slice has eight bytes"));
    let kinds = [EntryKind::Normal, EntryKind::ConfChange, EntryKind::Auth];
    let Some(kind) = kinds.into_iter().find(|known| *known as u8 == kind) else {
        return Err(Finding::RecordUnreadable("an entry of unknown kind"));
    };
    let index = number(index);
    if index == 0 || index == u64::MAX {
        return Err(Finding::RecordUnreadable(
            "an entry with an impossible index",
        ));
    }
    Ok(DecodedRecord::Entry(Entry {
        id: EntryId::new(Term::new(number(term)), LogIndex::new(index)),
        kind,
        data: Bytes::copy_from_slice(data),
    }))
}

fn decode_header(body: &[u8]) -> Result<DecodedRecord, Finding> {
    let header = wire::SegmentHeader::decode(body)
        .map_err(|_| Finding::RecordUnreadable("a segment header that cannot be decoded"))?;
    let format = Format::from_number(header.format)?;
    if header.previous_index == u64::MAX {
        return Err(Finding::RecordUnreadable(
            "a segment header with an impossible index",
        ));
    }
    Ok(DecodedRecord::Header(SegmentHeader {
        format,
        cluster: ClusterId::new(header.cluster_id),
        member: MemberId::new(header.member_id),
        previous: EntryId::new(
            Term::new(header.previous_term),
            LogIndex::new(header.previous_index),
        ),
    }))
}

fn decode_snapshot(body: &[u8], kind: SnapshotKind) -> Result<DecodedRecord, Finding> {
    wire::SnapshotRecord::decode(body)
        .ok()
        .filter(|wire| wire.index < u64::MAX)
        .map(|wire| DecodedRecord::Snapshot(snapshot_from_wire(&wire), kind))
        .ok_or(Finding::RecordUnreadable(
            "a snapshot record that cannot be decoded",
        ))
}

/// Encodes a missing vote as member id zero, which no member has.
fn hard_state_to_wire(hard_state: &HardState) -> wire::HardState {
    wire::HardState {
        term: hard_state.term.get(),
        vote: hard_state.vote.map_or(0, MemberId::get),
        commit: hard_state.commit.get(),
        amnesia: None,
    }
}

fn amnesia_to_wire(hard_state: &HardState, amnesia: Option<Amnesia>) -> wire::HardState {
    let (kind, last) = match amnesia {
        None => (0, EntryId::ZERO),
        Some(Amnesia::Total) => (1, EntryId::ZERO),
        Some(Amnesia::LastWrite) => (2, EntryId::ZERO),
        Some(Amnesia::UpTo(last)) => (3, last),
    };
    let (term, index) = (last.term.get(), last.index.get());
    wire::HardState {
        amnesia: Some(wire::Amnesia { kind, term, index }),
        ..hard_state_to_wire(hard_state)
    }
}

/// Decodes a kind of a later version as the most cautious one.
fn amnesia_from_wire(wire: &wire::Amnesia) -> Option<Amnesia> {
    let last = EntryId::new(Term::new(wire.term), LogIndex::new(wire.index));
    match wire.kind {
        0 => None,
        2 => Some(Amnesia::LastWrite),
        3 => Some(Amnesia::UpTo(last)),
        _ => Some(Amnesia::Total),
    }
}

fn hard_state_from_wire(wire: &wire::HardState) -> HardState {
    HardState {
        term: Term::new(wire.term),
        vote: (wire.vote != 0 && !mutant!("vote-forgotten-by-a-restart"))
            .then_some(MemberId::new(wire.vote)),
        commit: LogIndex::new(wire.commit),
    }
}

fn snapshot_to_wire(snapshot: &SnapshotMeta) -> wire::SnapshotRecord {
    wire::SnapshotRecord {
        index: snapshot.id.index.get(),
        term: snapshot.id.term.get(),
        conf_state: Some((&snapshot.conf_state).into()),
    }
}

fn snapshot_from_wire(wire: &wire::SnapshotRecord) -> SnapshotMeta {
    SnapshotMeta {
        id: EntryId::new(Term::new(wire.term), LogIndex::new(wire.index)),
        conf_state: wire
            .conf_state
            .as_ref()
            .map_or_else(Default::default, Into::into),
    }
}
