//! Reads files and checks them against their names and their neighbors.

use bytes::Bytes;
use fated_core::backend::Bucket;

use crate::{
    BackupError, Moment, ObjectStore,
    change::{self, Change},
    file::{FileHeader, FileKind},
    layout,
    tasks::ReadAhead,
};

/// Number of concurrent downloads. Most segments are small, so latency limits their rate.
const DOWNLOADS_MAX: usize = 8;

/// A decoded file.
pub(crate) struct BackupFile {
    pub name: String,
    pub header: FileHeader,
    pub body: Bytes,
}

impl BackupFile {
    /// Downloads and decodes a file.
    pub async fn read(store: &impl ObjectStore, name: String) -> Result<Self, BackupError> {
        let Some(content) = store.get(&name).await? else {
            return Err(BackupError::missing(&name));
        };
        let (header, body) = FileHeader::decode(&name, &content)?;
        let is_first =
            header.kind == FileKind::Snapshot && name == layout::first_snapshot(header.timeline);
        let expected = layout::name_of(&header);
        match is_first || name == expected {
            true => Ok(Self { name, header, body }),
            false => Err(BackupError::damaged(
                &name,
                format_args!("it has the content of {expected}"),
            )),
        }
    }

    /// Removes the next change from the body.
    pub fn next_change(&mut self) -> Result<Option<Change>, BackupError> {
        if self.body.is_empty() {
            return Ok(None);
        }
        let change = Change::decode(&mut self.body);
        change.map(Some).ok_or_else(|| self.invalid())
    }

    /// Returns the revision in the key of one of its records.
    pub fn revision_of(&self, key: &[u8]) -> Result<i64, BackupError> {
        change::revision_of(key).map_err(|_| self.invalid())
    }

    /// Returns an error unless this segment follows a segment that ends at `end`.
    pub fn check_follows(&self, end: &Moment) -> Result<(), BackupError> {
        let start = &self.header.start;
        // A snapshot, from which a segment may start, can lack the last record.
        let record = end.record;
        match (Moment { record, ..*start }) == *end {
            true => Ok(()),
            false => Err(BackupError::damaged(
                &self.name,
                format_args!("it starts with {start}, and the file before ends with {end}"),
            )),
        }
    }

    /// Returns true if this segment starts at the entry of a snapshot. A restore from that snapshot
    /// does not need the segment before it, so catalog and replay skip an unusable first one.
    pub fn starts_at(&self, snapshot: &Moment) -> bool {
        self.header.start.index == snapshot.index
    }

    /// Returns an error if this segment starts at the entry of a snapshot, but with another state.
    pub fn check_history(&self, snapshot: &Moment) -> Result<(), BackupError> {
        match !self.starts_at(snapshot) || self.header.start.state_hash == snapshot.state_hash {
            true => Ok(()),
            false => Err(BackupError::damaged(
                &self.name,
                format_args!("it has another history than the snapshot of {snapshot}"),
            )),
        }
    }

    /// Returns an error if this snapshot was copied from the backup of another cluster. Both the
    /// first file of the timeline and the preceding segment must differ, because either may be the
    /// copy. A file that cannot be read does not count as different.
    pub async fn check_cluster(&self, store: &impl ObjectStore) -> Result<(), BackupError> {
        let (timeline, cluster) = (self.header.timeline, self.header.cluster);
        let preceding = layout::segment(timeline, self.header.sequence);
        for name in [layout::first_snapshot(timeline), preceding] {
            let read = Self::read(store, name).await;
            if !read.is_ok_and(|other| other.header.cluster != cluster) {
                return Ok(());
            }
        }
        let reason = "it belongs to another cluster than its timeline";
        Err(BackupError::damaged(&self.name, reason))
    }

    /// Checks the changes of a segment or snapshot and of its parts. A segment must have every
    /// revision between its start and its end.
    pub async fn verify(mut self, store: &impl ObjectStore) -> Result<(), BackupError> {
        let header = self.header;
        let mut revision = header.start.revision;
        let mut check = |file: &mut Self| {
            while let Some(change) = file.next_change()? {
                if let Change::Put(Bucket::Key, key, _) = change {
                    let next = file.revision_of(&key)?;
                    if next < revision || (header.kind == FileKind::Segment && next - revision > 1)
                    {
                        let reason = format!("revision {next} follows {revision}");
                        return Err(BackupError::damaged(&file.name, reason));
                    }
                    revision = next;
                }
            }
            Ok(())
        };
        check(&mut self)?;
        let mut parts = read_parts(store, header);
        while let Some(part) = parts.next().await {
            check(&mut part?)?;
        }
        match header.kind == FileKind::Segment && revision != header.end.revision {
            true => Err(self.invalid()),
            false => Ok(()),
        }
    }

    /// Returns the error for invalid changes.
    pub fn invalid(&self) -> BackupError {
        BackupError::damaged(&self.name, "its changes are invalid")
    }
}

/// Downloads files ahead of their use.
pub(crate) fn read_files(
    store: &impl ObjectStore,
    names: impl Iterator<Item = String>,
) -> impl FileSequence {
    ReadAhead::new(
        names.map(move |name| BackupFile::read(store, name)),
        DOWNLOADS_MAX,
    )
}

/// Downloads the parts of a snapshot or segment.
pub(crate) fn read_parts(store: &impl ObjectStore, owner: FileHeader) -> impl FileSequence {
    let names = (0..owner.parts).map(move |number| layout::part(&owner, number));
    read_files(store, names)
}

/// Files in the order of their names.
pub(crate) trait FileSequence {
    /// Returns the next file, or `None` after the last one.
    async fn next(&mut self) -> Option<Result<BackupFile, BackupError>>;
}

impl<F, I> FileSequence for ReadAhead<F, I>
where
    F: Future<Output = Result<BackupFile, BackupError>>,
    I: Iterator<Item = F>,
{
    async fn next(&mut self) -> Option<F::Output> {
        Self::next(self).await
    }
}
