//! Fuzz target for log recovery: segments with arbitrary content.

use bytes::Bytes;

use super::{
    Encoder, FIRST_SEGMENT, Format, Record, Recovery, SEGMENT_BYTES_MIN,
    frame::{self, FramePosition, HEADER_BYTES},
    outline::SnapshotKind,
    record::SegmentHeader,
};
use crate::{
    kernel::{ClusterId, EntryId, LogIndex, MemberId, Term},
    raft::{Entry, EntryKind, HardState},
};

/// Recovers a segment made from fuzzer input. If the first byte is zero, the rest is the raw
/// segment. Otherwise the rest holds the records of each write, prefixed by their length in two
/// bytes, and valid headers and checksums are added.
pub fn segment(bytes: &[u8]) {
    let segment = match bytes.split_first() {
        None => return,
        Some((0, raw)) => raw.to_vec(),
        Some((_, writes)) => sealed(writes),
    };
    let mut recovery = Recovery::new();
    if recovery.feed(FIRST_SEGMENT, &segment).is_err() {
        return;
    }
    let backend = recovery.snapshot().map_or(EntryId::ZERO, |meta| meta.id);
    if let Ok(Some(recovered)) = recovery.finish(backend) {
        Encoder::resume(&recovered, SEGMENT_BYTES_MIN).check();
    }
}

fn sealed(mut writes: &[u8]) -> Vec<u8> {
    let mut parts = Vec::new();
    while let [low, high, rest @ ..] = writes {
        let length = rest
            .len()
            .min(usize::from(u16::from_le_bytes([*low, *high])));
        let (records, rest) = rest.split_at(length);
        if !records.is_empty() {
            parts.push(records);
        }
        writes = rest;
    }
    let lengths = parts
        .iter()
        .map(|part| frame::write_bytes(part.len() as u64));
    let mut cursor = FramePosition {
        segment: FIRST_SEGMENT,
        offset: 0,
        capacity: lengths.sum(),
        chain: 0,
    };
    let mut segment = Vec::new();
    for records in parts {
        let mut write = vec![0; HEADER_BYTES];
        write.extend_from_slice(records);
        cursor = frame::seal(&mut write, cursor);
        segment.extend_from_slice(&write);
    }
    segment
}

/// Returns a log of two writes in both input forms.
pub fn samples() -> Vec<Vec<u8>> {
    let mut first = Vec::new();
    let header = SegmentHeader {
        format: Format::First,
        cluster: ClusterId::new(7),
        member: MemberId::new(9),
        previous: EntryId::ZERO,
    };
    header.encode(&mut first);
    let (term, vote) = (Term::new(1), Some(MemberId::new(9)));
    let entry = Entry {
        id: EntryId::new(term, LogIndex::new(1)),
        kind: EntryKind::Normal,
        data: Bytes::from_static(b"data"),
    };
    let commit = LogIndex::new(1);
    let mut second = Vec::new();
    for record in [
        Record::Entry(&entry),
        Record::HardState(&HardState { term, vote, commit }),
        Record::Format(Format::Users),
    ] {
        record.encode(SnapshotKind::WithinLog, &mut second);
    }
    let mut writes = Vec::new();
    for records in [first, second] {
        let length = u16::try_from(records.len()).expect("a few records");
        writes.extend_from_slice(&length.to_le_bytes());
        writes.extend_from_slice(&records);
    }
    let raw = [&[0][..], &sealed(&writes)].concat();
    vec![raw, [&[1][..], &writes].concat()]
}
