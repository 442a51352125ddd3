//! Reads what the disk of a member would contain after a power cut.

use std::collections::BTreeMap;

use fated_core::{
    kernel::{EntryId, MemberId, SegmentId},
    wal::Recovery,
};

/// Disk contents of a member after a power cut.
#[derive(Debug)]
pub struct DiskImage<'a> {
    /// Member that owns the disk.
    pub member: MemberId,
    /// Segments of the log.
    pub segments: BTreeMap<SegmentId, &'a [u8]>,
    /// Last entry in the backend.
    pub backend: EntryId,
    /// Last entry of the sealed snapshot, if there is one.
    pub sealed: Option<EntryId>,
    /// Whether the disk was damaged or lost. It then counts as if it had all entries: the plan
    /// ensures that a quorum remains, and such a member votes only after a repair.
    pub gone: bool,
}

impl DiskImage<'_> {
    /// Returns true if an entry is in the log, or covered by the backend or a snapshot.
    pub(super) fn holds(&self, id: EntryId) -> Result<bool, String> {
        if self.backend.index >= id.index {
            return Ok(true);
        }
        let mut recovery = Recovery::new();
        for (segment, bytes) in &self.segments {
            recovery
                .feed(*segment, bytes)
                .map_err(|fault| fault.to_string())?;
        }
        let snapshot = recovery.snapshot().map(|snapshot| snapshot.id);
        let installs = self.sealed.is_some() && self.sealed == snapshot;
        let live = match self.sealed {
            Some(sealed) if installs && sealed.index > self.backend.index => sealed,
            Some(_) | None => self.backend,
        };
        if live.index >= id.index {
            return Ok(true);
        }
        let recovered = recovery.finish(live).map_err(|fault| fault.to_string())?;
        let Some(log) = recovered else {
            return Ok(false);
        };
        let at = log.first.index.distance_to(id.index);
        let entry = usize::try_from(at).expect("logs are small").checked_sub(1);
        let entry = entry.and_then(|at| log.entries.get(at));
        Ok(entry.is_some_and(|entry| entry.id == id))
    }
}
