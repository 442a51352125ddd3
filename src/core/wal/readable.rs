//! Finds the last entry that a damaged log still shows.
//!
//! Recovery ends at the first damage. But each write begins on a sector, and has its own position
//! and checksums, so the writes after the damage remain readable.

use super::{
    frame,
    record::{self, DecodedRecord},
};
use crate::{
    kernel::{EntryId, SegmentId},
    raft::Amnesia,
};

/// Returns the highest entry that the intact writes of a segment contain or refer to. Its member
/// may have acknowledged that entry, and later ones in the damaged writes.
pub fn last_readable_entry(segment: SegmentId, bytes: &[u8]) -> Option<EntryId> {
    let records = frame::intact_writes(bytes, segment)
        .flat_map(|mut records| std::iter::from_fn(move || record::decode(&mut records).ok()));
    let ids = records.filter_map(|record| match record {
        DecodedRecord::Header(header) => Some(header.previous),
        DecodedRecord::Entry(entry) => Some(entry.id),
        DecodedRecord::Snapshot(snapshot, _) => Some(snapshot.id),
        DecodedRecord::Amnesia(_, Some(Amnesia::UpTo(lost))) => Some(lost),
        DecodedRecord::Amnesia(..) | DecodedRecord::HardState(_) | DecodedRecord::Format(_) => None,
    });
    ids.max()
}
