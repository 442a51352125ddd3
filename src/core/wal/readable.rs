//! Reads the entries that a damaged log still shows.
//!
//! Recovery ends at the first damage. But each write begins on a sector, and has its own position
//! and checksums, so the writes after the damage remain readable.
//!
//! A lost write may have replaced entries. Consecutive indexes around it therefore do not prove
//! that two entries belong to one log. Equal terms do, because one leader has created both.

use std::collections::BTreeSet;

use super::{
    Recovery, frame,
    outline::SnapshotKind,
    record::{self, DecodedRecord},
};
use crate::{
    kernel::{ClusterId, EntryId, MemberId, SegmentId},
    raft::{Amnesia, Entry},
};

/// Returns the highest entry that the intact writes of a segment contain or refer to. Its member
/// may have acknowledged that entry, and later ones in the damaged writes.
pub fn last_readable_entry(segment: SegmentId, bytes: &[u8]) -> Option<EntryId> {
    let records = frame::intact_writes(bytes, segment)
        .flat_map(|mut write| std::iter::from_fn(move || record::decode(&mut write.records).ok()));
    let ids = records.filter_map(|record| match record {
        DecodedRecord::Header(header) => Some(header.previous),
        DecodedRecord::Entry(entry) => Some(entry.id),
        DecodedRecord::Snapshot(snapshot, _) => Some(snapshot.id),
        DecodedRecord::Amnesia(_, Some(Amnesia::UpTo(lost))) => Some(lost),
        DecodedRecord::Amnesia(..) | DecodedRecord::HardState(_) | DecodedRecord::Format(_) => None,
    });
    ids.max()
}

/// Collects the entries of a damaged log that continue a backend.
#[derive(Debug)]
pub struct LogSalvage {
    backend: EntryId,
    /// Entries that have followed `backend` in one log, without gaps.
    entries: Vec<Entry>,
    /// Whether the log ends with `backend` and `entries` after the records read so far.
    is_current: bool,
    /// Header checksum of the last write, if all its records were read.
    chain: Option<u32>,
    owners: BTreeSet<(ClusterId, MemberId)>,
}

impl LogSalvage {
    /// Starts with the last entry of the backend.
    pub fn new(backend: EntryId) -> Self {
        Self {
            backend,
            entries: Vec::new(),
            is_current: false,
            chain: None,
            owners: BTreeSet::new(),
        }
    }

    /// Reads the intact writes of a segment. Segments must be passed in the order of their ids.
    pub fn feed(&mut self, segment: SegmentId, bytes: &[u8]) {
        for mut write in frame::intact_writes(bytes, segment) {
            self.is_current &= self.chain.replace(write.own) == Some(write.previous);
            while !write.records.is_empty() && self.chain.is_some() {
                match record::decode(&mut write.records) {
                    Ok(record) => self.add_record(record),
                    Err(_) => self.chain = None,
                }
            }
        }
    }

    /// Returns a log that begins after the backend. A member must not start with it. Returns `None`
    /// if no write continues the backend, or if the headers do not name exactly one owner.
    pub fn finish(self) -> Option<Recovery> {
        let is_usable = self.owners.len() == 1 && (self.is_current || !self.entries.is_empty());
        let owner = self.owners.first().filter(|_| is_usable)?;
        Recovery::of_entries(*owner, self.backend, self.entries)
    }

    fn add_record(&mut self, record: DecodedRecord) {
        match record {
            DecodedRecord::Header(header) => {
                self.owners.insert((header.cluster, header.member));
                self.is_current = header.previous == self.last();
            }
            DecodedRecord::Entry(entry) => self.add_entry(entry),
            DecodedRecord::Snapshot(snapshot, SnapshotKind::ReplacesLog) => {
                self.entries.clear();
                self.is_current = snapshot.id == self.backend;
            }
            DecodedRecord::Snapshot(_, SnapshotKind::WithinLog)
            | DecodedRecord::Amnesia(..)
            | DecodedRecord::HardState(_)
            | DecodedRecord::Format(_) => {}
        }
    }

    fn add_entry(&mut self, entry: Entry) {
        let id = entry.id;
        while self.entries.pop_if(|it| it.id.index >= id.index).is_some() {}
        let last = self.last();
        let follows = id.index == last.index.next() && (self.is_current || id.term == last.term);
        self.is_current = follows || id == self.backend;
        if follows {
            self.entries.push(entry);
        }
    }

    fn last(&self) -> EntryId {
        self.entries.last().map_or(self.backend, |entry| entry.id)
    }
}
