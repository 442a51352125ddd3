//! Takes the periodic snapshots, reads new files back, and starts the retention.
//!
//! Damage is answered with a new snapshot, which makes the current state independent of the damaged
//! file.

use std::time::Duration;

use fated_core::kernel::Instant;

use super::Uploader;
use crate::{
    BackupError, BackupHost, BackupRole, Moment, ObjectStore, UploadEvent,
    catalog::{ListScope, Timeline},
    file::{FileHeader, FileKind},
    layout,
    reader::{BackupFile, FileSequence, read_files},
};

/// Time between the snapshots of an idle cluster. They bound the number of its empty segments.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_hours(24);
/// Number of periods between two verifications of the new segments.
const VERIFICATION_PERIODS: u32 = 15;

/// Progress of the maintenance of one timeline.
struct MaintenanceState {
    timeline: u64,
    /// Newest snapshot, or `None` if it or a segment after it is damaged.
    snapshot: Option<FileHeader>,
    /// Last segment that was read back, and when. `None` until the snapshot was.
    verified: Option<(u64, Instant)>,
    /// Last entry of the timeline at the latest check that its snapshot still exists.
    checked_index: u64,
    /// Time at which the retention was applied. `None` while it is due.
    pruned_at: Option<Instant>,
    /// End of the last run of the retention, if it has failed. It is repeated after an idle period,
    /// because the alert for lasting failures does not detect one failure per interval.
    prune_failed_at: Option<Instant>,
}

impl<H: BackupHost, S: ObjectStore> Uploader<H, S> {
    /// Maintains the timeline whenever this process uploads to one.
    pub(super) async fn maintain(&self) {
        let (mut state, mut failures, mut freed_at) = (None::<MaintenanceState>, 0, None);
        loop {
            let pause = self.settings.period / 4 * (1 << failures);
            self.host.sleep(pause).await;
            let mut kept = self.first_snapshot.take();
            let Some(tail) = self.tail.get() else {
                state = None;
                // On a full target, a new timeline needs the space of the one before it.
                let now = self.host.now();
                if kept.is_none()
                    && self.failures.get() > 0
                    && freed_at.is_none_or(|at| now.since(at) >= self.settings.idle_period())
                    && let Some(timeline) = self.ended_timeline.take()
                {
                    freed_at = Some(now);
                    kept = self.newest_snapshot(timeline).await.unwrap_or_default();
                }
                // There is never a tail if a compaction overtakes each first snapshot.
                if let Some(snapshot) = kept
                    && self.host.role().await == BackupRole::Active
                {
                    if let Err(error) = self.read_back(&snapshot).await {
                        self.host.report(UploadEvent::Failed(error));
                    } else if let Err(error) = self.prune(&snapshot).await {
                        (self.report_retention)(&self.host, error);
                    }
                }
                continue;
            };
            match self.maintain_timeline(&mut state, tail).await {
                Ok(true) => failures = 0,
                Ok(false) => {}
                Err(error) => {
                    // A target that damages every file must not receive snapshots without a pause.
                    failures = (failures + 1).min(8);
                    self.host.report(UploadEvent::Failed(error));
                }
            }
        }
    }

    /// Reads a snapshot back, and reports it as verified.
    pub(super) async fn read_back(&self, snapshot: &FileHeader) -> Result<(), BackupError> {
        self.verify_snapshot(snapshot).await?;
        self.host.report(UploadEvent::Verified(snapshot.end));
        Ok(())
    }

    /// Does the work that is due. Returns true if the newest snapshot is known to be intact.
    async fn maintain_timeline(
        &self,
        state: &mut Option<MaintenanceState>,
        tail: FileHeader,
    ) -> Result<bool, BackupError> {
        let state = match state {
            Some(state) if state.timeline == tail.timeline => state,
            _ => state.insert(MaintenanceState {
                timeline: tail.timeline,
                snapshot: self.newest_snapshot(tail.timeline).await?,
                verified: None,
                checked_index: 0,
                pruned_at: None,
                prune_failed_at: None,
            }),
        };
        let (now, interval) = (self.host.now(), self.settings.interval);
        if state.pruned_at.is_some_and(|at| now.since(at) >= interval) {
            state.pruned_at = None;
            // A short retention keeps only the newest snapshot of an idle cluster.
            let retention = self.settings.retention;
            if !retention.is_zero() && retention < 2 * IDLE_INTERVAL {
                state.verified = None;
            }
        }
        let verified = self.verify(state, &tail).await;
        if verified.as_ref().is_err_and(BackupError::is_unusable_file) {
            state.snapshot = None;
        }
        verified?;
        if let Some(snapshot) = state.snapshot {
            let is_retry_due = |at| now.since(at) >= self.settings.idle_period();
            if state.pruned_at.is_none() || state.prune_failed_at.is_some_and(is_retry_due) {
                // A failure must not hold up the snapshots.
                state.pruned_at.get_or_insert(self.host.now());
                let pruned = self.prune(&snapshot).await;
                state.prune_failed_at = pruned.is_err().then(|| self.host.now());
                if let Err(error) = pruned {
                    (self.report_retention)(&self.host, error);
                }
            }
            // A client sees changes of users only in snapshots.
            let interval = match tail.end.index > snapshot.end.index || tail.is_external {
                true => interval,
                false => interval.max(IDLE_INTERVAL),
            };
            let age_ms = (self.host.wall().as_millis()).saturating_sub(snapshot.end.time_ms);
            let is_requested = snapshot.end.index < self.journal.incomplete_index();
            if Duration::from_millis(age_ms) < interval && !is_requested {
                return Ok(true);
            }
            // A snapshot has the time of a segment. With an old time, it would be due again.
            if tail.end.index <= snapshot.end.index {
                self.outdated_tail.set(Some(tail));
                let next = async || Ok((self.tail.get() != Some(tail)).then_some(()));
                self.wait_for("a segment", next).await?;
            }
        }
        state.snapshot = Some(self.take_snapshot(tail).await?);
        (state.verified, state.pruned_at) = (None, None);
        Ok(false)
    }

    /// Returns the newest snapshot of a timeline, or `None` if its header is damaged.
    async fn newest_snapshot(&self, timeline: u64) -> Result<Option<FileHeader>, BackupError> {
        let mut timeline = Timeline::load(&self.store, timeline, ListScope::Recent).await?;
        let Some(snapshot) = timeline.snapshots.pop() else {
            return Ok(None);
        };
        self.host.report(UploadEvent::Snapshot(snapshot.moment));
        match BackupFile::read(&self.store, snapshot.name).await {
            Err(error) if error.is_unusable_file() => {
                self.host.report(UploadEvent::Failed(error));
                Ok(None)
            }
            read => Ok(Some(read?.header)),
        }
    }

    /// Reads back the snapshot and the segments that are new.
    async fn verify(
        &self,
        state: &mut MaintenanceState,
        tail: &FileHeader,
    ) -> Result<(), BackupError> {
        let Some(snapshot) = &state.snapshot else {
            return Ok(());
        };
        let (now, period) = (self.host.now(), self.settings.period * VERIFICATION_PERIODS);
        let sequence = match state.verified {
            Some((sequence, at)) if sequence >= tail.sequence || now.since(at) < period => {
                return Ok(());
            }
            Some((sequence, _)) => sequence,
            None => {
                self.verify_snapshot(snapshot).await?;
                snapshot.sequence
            }
        };
        state.verified = Some((sequence, now));
        let numbers = Timeline::numbers(&self.store).await?;
        let is_deleted = !numbers.contains(&tail.timeline);
        if is_deleted || numbers.last() >= Some(&self.next_timeline.get()) {
            self.next_timeline.set(0);
        }
        if is_deleted {
            self.tail.set(None);
            let name = layout::first_snapshot(tail.timeline);
            return Err(BackupError::missing(&name));
        }
        // A volume that is mounted late may have another timeline with this number.
        if tail.end.index > state.checked_index
            && let Err(error) = self.read_snapshot(snapshot).await
        {
            // After a key error the tail stays, because `open` would fail with the same error.
            if matches!(error, BackupError::Damaged { .. }) {
                self.next_timeline.set(0);
                self.tail.set(None);
            }
            return Err(error);
        }
        state.checked_index = tail.end.index;
        let names = (sequence + 1..=tail.sequence).map(|at| layout::segment(tail.timeline, at));
        let (mut files, mut previous) = (read_files(&self.store, names), None::<Moment>);
        while let Some(file) = files.next().await {
            let file = file?;
            previous.map_or(Ok(()), |end| file.check_follows(&end))?;
            let header = file.header;
            file.verify(&self.store).await?;
            (state.verified, previous) = (Some((header.sequence, now)), Some(header.end));
            // Lets the other task run, and spreads the work.
            self.host.sleep(self.settings.tick() / 16).await;
        }
        let end = previous.unwrap_or(snapshot.end);
        self.host.report(UploadEvent::Verified(end));
        Ok(())
    }

    async fn verify_snapshot(&self, snapshot: &FileHeader) -> Result<(), BackupError> {
        self.read_snapshot(snapshot)
            .await?
            .verify(&self.store)
            .await
    }

    /// Reads the file of a snapshot, without its parts.
    async fn read_snapshot(&self, snapshot: &FileHeader) -> Result<BackupFile, BackupError> {
        let file = match BackupFile::read(&self.store, layout::name_of(snapshot)).await {
            Err(BackupError::Damaged { .. }) if snapshot.sequence == 0 => {
                let first = layout::first_snapshot(snapshot.timeline);
                BackupFile::read(&self.store, first).await?
            }
            read => read?,
        };
        match file.header == *snapshot {
            true => Ok(file),
            false => Err(file.invalid()),
        }
    }

    /// Uploads a snapshot of a state at or after the end of `tail`.
    pub(super) async fn take_snapshot(&self, tail: FileHeader) -> Result<FileHeader, BackupError> {
        let pinned = self.pin().await?;
        let index = pinned.index;
        if index < tail.end.index {
            let reason = "the cluster is behind its backup";
            return Err(BackupError::Local(reason.to_owned()));
        }
        self.awaited_index.set(index);
        // The time of the snapshot is that of the first segment that reaches it, so that a restore
        // to a time gives the same state with and without the snapshot.
        let reached = async || {
            let current = self.tail.get().filter(|at| at.timeline == tail.timeline);
            let replaced = || BackupError::Local("the snapshot is no longer needed".to_owned());
            let end = current.ok_or_else(replaced)?.end;
            Ok((end.index >= index).then_some(end))
        };
        let end = self.wait_for("the segments", reached);
        let header = FileHeader {
            kind: FileKind::Snapshot,
            start: Moment::default(),
            end: self.run_pinned(end).await?,
            ..tail
        };
        // The pause leaves most of a core to the writes.
        let pause = self.settings.tick() / 5;
        let header = self.upload_parts(header, pinned, pause).await?;
        self.publish(&layout::name_of(&header), &header, &[])
            .await?;
        self.host.report(UploadEvent::Snapshot(header.end));
        Ok(header)
    }
}
