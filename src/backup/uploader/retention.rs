//! Deletes the files that no moment within the retention needs.
//!
//! Files are deleted before those that they refer to, so an interruption leaves no snapshot without
//! its parts or segments.

use super::Uploader;
use crate::{
    BackupError, BackupHost, ObjectStore, UploadEvent,
    catalog::{ListScope, Timeline},
    file::FileHeader,
    layout::{self, PARTS, SEGMENTS, SNAPSHOTS, SnapshotName},
    reader::BackupFile,
};

impl<H: BackupHost, S: ObjectStore> Uploader<H, S> {
    /// Applies the retention. `verified` is a snapshot that was read back, and is kept.
    pub(super) async fn prune(&self, verified: &FileHeader) -> Result<(), BackupError> {
        let retention_ms = self.settings.retention.as_millis() as u64;
        if retention_ms == 0 {
            return Ok(());
        }
        let limit_ms = self.host.wall().as_millis().saturating_sub(retention_ms);
        let own = verified.timeline;
        let names = self.store.list(&layout::folder(own, SNAPSHOTS), "").await?;
        // The state at the limit is restored from the last snapshot before it.
        let oldest_needed = (names.iter())
            .filter_map(|name| SnapshotName::parse(own, name))
            .filter(|at| at.moment.time_ms <= limit_ms && at.sequence <= verified.sequence)
            .max_by_key(|snapshot| snapshot.sequence);
        let mut deleted = 0;
        if let Some(oldest) = oldest_needed
            && (oldest.sequence == verified.sequence || self.is_intact(own, &oldest).await?)
        {
            deleted += self.delete_before(own, oldest.sequence).await?;
        }
        for number in Timeline::numbers(&self.store).await? {
            if number < own && self.is_expired(number, verified, limit_ms).await? {
                deleted += self.delete_before(number, u64::MAX).await? + 1;
                self.store.delete(&[layout::first_snapshot(number)]).await?;
            }
        }
        if deleted > 0 {
            self.host.report(UploadEvent::Deleted(deleted));
        }
        Ok(())
    }

    /// Reads back the snapshot that is about to become the oldest one. If it is damaged, the
    /// moments after it still need the files before it.
    async fn is_intact(&self, timeline: u64, snapshot: &SnapshotName) -> Result<bool, BackupError> {
        if self.oldest_verified.get() != (timeline, snapshot.sequence) {
            let file = BackupFile::read(&self.store, snapshot.name.clone());
            match async { file.await?.verify(&self.store).await }.await {
                Err(BackupError::Damaged { .. }) => return Ok(false),
                // A file whose key was removed cannot be verified.
                Ok(()) | Err(BackupError::Key(_)) => {}
                Err(error) => return Err(error),
            }
        }
        self.oldest_verified.set((timeline, snapshot.sequence));
        Ok(true)
    }

    /// Returns true if a timeline ends before the limit, and has no later state than `verified`.
    /// One that cannot be read is kept. So is an earlier history of the same cluster, because it
    /// may be the only copy of the data that this cluster has lost.
    async fn is_expired(
        &self,
        number: u64,
        verified: &FileHeader,
        limit_ms: u64,
    ) -> Result<bool, BackupError> {
        let timeline = match Timeline::load(&self.store, number, ListScope::Recent).await {
            Err(BackupError::Key(_) | BackupError::Format { .. }) => return Ok(false),
            loaded => loaded?,
        };
        Ok(timeline.ranges.last().is_some_and(|range| {
            let is_ahead =
                range.last.lineage == verified.lineage && range.end().index > verified.end.index;
            range.end().time_ms < limit_ms && !is_ahead && !range.is_abandoned_by(verified)
        }))
    }

    /// Deletes the files that a snapshot with this sequence number replaces. Returns their number.
    async fn delete_before(&self, timeline: u64, sequence: u64) -> Result<usize, BackupError> {
        let mut deleted = 0;
        for kind in [SNAPSHOTS, SEGMENTS, PARTS] {
            let folder = layout::folder(timeline, kind);
            let is_replaced = |name: &&String| match kind {
                SNAPSHOTS => layout::numbers::<5>(name).is_some_and(|at| at[0] < sequence),
                SEGMENTS => layout::numbers::<1>(name).is_some_and(|at| at[0] <= sequence),
                _ => layout::numbers::<3>(name).is_some_and(|at| at[0] < sequence),
            };
            let names = self.store.list(&folder, "").await?;
            let names = names.iter().filter(is_replaced);
            let names: Vec<String> = names.map(|name| format!("{folder}/{name}")).collect();
            // Segment 1 goes first, because it marks the first snapshot as usable.
            let (first, rest) = names.split_at(names.len().min(1));
            for names in [first, rest].into_iter().filter(|names| !names.is_empty()) {
                self.store.delete(names).await?;
            }
            deleted += names.len();
        }
        Ok(deleted)
    }
}
