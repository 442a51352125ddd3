//! Deletes the files that no moment within the retention needs.
//!
//! Files are deleted before those that they refer to, so an interruption leaves no snapshot without
//! its parts or segments.
//!
//! The age of a file is summed over the snapshots and ends of timelines after it, and each step has
//! a limit. A clock that jumps years ahead therefore ages the files by only one step.

use std::collections::BTreeSet;

use super::{Uploader, maintenance::IDLE_INTERVAL};
use crate::{
    BackupError, BackupHost, ObjectStore, UploadEvent,
    catalog::{ListScope, RestorableRange, TIME_OVERLAP_MS_MAX, Timeline},
    file::FileHeader,
    layout::{self, PARTS, SEGMENTS, SNAPSHOTS, SnapshotName},
    reader::BackupFile,
    replay,
};

impl<H: BackupHost, S: ObjectStore> Uploader<H, S> {
    /// Applies the retention. `verified` is a snapshot that was read back, and is kept.
    ///
    /// An earlier timeline that cannot be read or deleted does not keep the other files of this
    /// cluster. Its error is returned at the end.
    pub(super) async fn prune(&self, verified: &FileHeader) -> Result<(), BackupError> {
        let retention_ms = self.settings.retention.as_millis() as u64;
        if retention_ms == 0 {
            return Ok(());
        }
        let own = verified.timeline;
        let names = self.store.list(&layout::folder(own, SNAPSHOTS), "").await?;
        let parse = |name: &String| SnapshotName::parse(own, name);
        let snapshots: Vec<_> = names.iter().filter_map(parse).collect();
        let (earlier, refusal) = self.last_ranges_before(own).await?;
        let first_refused = refusal.as_ref().map_or(own, |(number, _)| *number);
        let mut result = refusal.map_or(Ok(()), |(_, error)| Err(error));
        let now_ms = self.host.wall().as_millis();
        // Single runs have no interval, and their pauses are usually long if the retention is.
        let step_max = self.settings.interval.max(self.settings.retention / 3);
        let step_max = step_max.max(IDLE_INTERVAL);
        let step_ms_max = u64::try_from(step_max.as_millis()).unwrap_or(u64::MAX);
        // A timeline does not age by the ends of earlier ones, which a wrong clock puts after it.
        let limit_of = |timeline: u64| {
            let later = earlier.iter().filter(|range| range.timeline() >= timeline);
            let ends = later.map(|range| range.end().time_ms);
            let times = snapshots.iter().map(|at| at.moment.time_ms).chain(ends);
            retention_limit(&times.collect(), now_ms, retention_ms, step_ms_max)
        };
        let limit_ms = limit_of(own);
        // The state at the limit is restored from the last snapshot before it.
        let oldest_needed = (snapshots.iter())
            .filter(|at| at.moment.time_ms <= limit_ms && at.sequence <= verified.sequence)
            .max_by_key(|snapshot| snapshot.sequence);
        let mut deleted = 0;
        if let Some(oldest) = oldest_needed
            && (oldest.sequence == verified.sequence || self.is_intact(own, oldest).await?)
        {
            deleted += self.delete_before(own, oldest.sequence).await?;
        }
        // A cluster that began after this one may have replaced it, so its timelines are kept.
        let is_own = |range: &RestorableRange| range.last.cluster == verified.cluster;
        let own_ranges = earlier.iter().filter(|range| is_own(range));
        let first_own = own_ranges.fold(verified.lineage, |first, it| first.min(it.last.lineage));
        // A timeline that the target refuses may be the first one of this cluster.
        let mut first_own = first_own.min(first_refused);
        if !earlier.iter().all(is_own) && !self.may_have_predecessor().await? {
            first_own = 0;
        }
        let mut expired = Vec::new();
        for range in &earlier {
            match self.has_expired(range, limit_of(range.timeline())).await {
                Ok(true) => expired.push(range),
                Ok(false) => {}
                Err(error) => result = result.and(Err(error)),
            }
        }
        for range in &earlier {
            let (number, end) = (range.timeline(), range.end());
            let is_successor = !is_own(range) && number > first_own;
            let is_same_history = range.last.lineage == verified.lineage;
            // An end in the future is from a wrong clock. The true end precedes the timelines that
            // continue its history.
            let is_expired = expired.iter().any(|it| it.timeline() == number)
                || (end.time_ms > now_ms && expired.iter().any(|it| range.is_set_back_by(it)))
                || (is_same_history && end.time_ms > now_ms && oldest_needed.is_some());
            let is_ahead = is_same_history && end.index > verified.end.index;
            // An abandoned history may be the only copy of the data that this cluster has lost.
            if is_expired && !is_ahead && !is_successor && !range.is_abandoned_by(verified) {
                let count = self.delete_timeline(number).await;
                result = result.and(count.map(|count| deleted += count));
            }
        }
        if deleted > 0 {
            self.host.report(UploadEvent::Deleted(deleted));
        }
        result
    }

    /// Returns true if this cluster may have replaced another one. Members that were not restored
    /// have replaced none, also if their first timeline is lost or cannot be decrypted.
    async fn may_have_predecessor(&self) -> Result<bool, BackupError> {
        // The state of a client has no origin, and only its first run needs to accept a cluster.
        if self.settings.is_external || self.settings.accepts_other_cluster {
            return Ok(true);
        }
        let pinned = self.host.pin().await?;
        Ok(replay::origin(&pinned.state)?.is_some())
    }

    /// Returns true if the timeline of a range has ended before `limit_ms`. A stale or truncated
    /// listing makes the range end too early, so the segments after it are checked too.
    async fn has_expired(
        &self,
        range: &RestorableRange,
        limit_ms: u64,
    ) -> Result<bool, BackupError> {
        if range.end().time_ms >= limit_ms {
            return Ok(false);
        }
        let (number, reached) = (range.timeline(), range.last.sequence);
        let (folder, after) = (layout::folder(number, SEGMENTS), format!("{reached:012}"));
        let names = self.store.list(&folder, &after).await?;
        let listed = names.iter().filter_map(|name| layout::numbers::<1>(name));
        let last = listed.fold(reached, |last, [sequence]| last.max(sequence));
        let next = layout::segment(number, last.saturating_add(1));
        // Some policies of S3 deny the read of a file that does not exist.
        if matches!(self.store.get(&next).await, Ok(Some(_))) {
            let text = format!(
                "the file {next} exists, but the listing of the target ends before it, so timeline \
                 {number} is kept; check that the target returns complete listings"
            );
            (self.report_retention)(&self.host, BackupError::Storage(text));
            return Ok(false);
        }
        if last == reached {
            return Ok(true);
        }
        // A time in the future would keep the rest of an interrupted deletion until that time.
        let retained_ms = limit_ms..=self.host.wall().as_millis() + TIME_OVERLAP_MS_MAX;
        match BackupFile::read(&self.store, layout::segment(number, last)).await {
            Err(error) if error.is_unusable_file() => Ok(true),
            read => Ok(!retained_ms.contains(&read?.header.end.time_ms)),
        }
    }

    /// Reads back the snapshot that is about to become the oldest one. If it is damaged, the
    /// moments after it still need the files before it.
    async fn is_intact(&self, timeline: u64, snapshot: &SnapshotName) -> Result<bool, BackupError> {
        if self.oldest_verified.get() != (timeline, snapshot.sequence) {
            let file = BackupFile::read(&self.store, snapshot.name.clone());
            match async { file.await?.verify(&self.store).await }.await {
                Ok(()) => {}
                // A file whose key was removed cannot be verified, and those before it are useless.
                Err(BackupError::Key(_)) if !self.can_read_before(timeline, snapshot).await? => {}
                Err(BackupError::Key(reason)) => {
                    let error = BackupError::damaged(&snapshot.name, reason);
                    (self.report_retention)(&self.host, error);
                    return Ok(false);
                }
                Err(error @ BackupError::Damaged { .. }) => {
                    (self.report_retention)(&self.host, error);
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        self.oldest_verified.set((timeline, snapshot.sequence));
        Ok(true)
    }

    /// Returns true if the last segment that a snapshot replaces can be read. A key error of the
    /// snapshot then results from a damaged header, or from a key that only later files have.
    async fn can_read_before(
        &self,
        timeline: u64,
        snapshot: &SnapshotName,
    ) -> Result<bool, BackupError> {
        let name = layout::segment(timeline, snapshot.sequence);
        match BackupFile::read(&self.store, name).await {
            Err(error) if error.is_unusable_file() => Ok(false),
            read => read.map(|_| true),
        }
    }

    /// Returns the last range of each earlier timeline. Omits those that cannot be read, so that
    /// they are kept, and returns the first one that the object store refuses, with its error.
    async fn last_ranges_before(
        &self,
        own: u64,
    ) -> Result<(Vec<RestorableRange>, Option<(u64, BackupError)>), BackupError> {
        let (numbers, mut ranges) = (Timeline::numbers(&self.store).await?, Vec::new());
        let mut refusal = None;
        for number in numbers.into_iter().filter(|number| *number < own) {
            match Timeline::load(&self.store, number, ListScope::Recent).await {
                Err(BackupError::Key(_) | BackupError::Format { .. }) => {}
                Err(error) => refusal = refusal.or(Some((number, error))),
                Ok(mut timeline) => ranges.extend(timeline.ranges.pop()),
            }
        }
        Ok((ranges, refusal))
    }

    /// Deletes all files of a timeline. Returns their number.
    async fn delete_timeline(&self, number: u64) -> Result<usize, BackupError> {
        let deleted = self.delete_before(number, u64::MAX).await?;
        self.store.delete(&[layout::first_snapshot(number)]).await?;
        Ok(deleted + 1)
    }

    /// Deletes the files that a snapshot with this sequence number replaces. Returns their number.
    async fn delete_before(&self, timeline: u64, sequence: u64) -> Result<usize, BackupError> {
        let mut deleted = 0;
        for kind in [SNAPSHOTS, SEGMENTS, PARTS] {
            let folder = layout::folder(timeline, kind);
            let is_replaced = |name: &&String| layout::is_replaced(kind, name, sequence);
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

/// Returns the time at which the retention begins, or zero if none of `times` is that old. The
/// distance between two of the times, or to `now_ms`, counts as at most `step_ms_max`.
fn retention_limit(times: &BTreeSet<u64>, now_ms: u64, retention_ms: u64, step_ms_max: u64) -> u64 {
    let (mut later_ms, mut remaining_ms) = (now_ms, retention_ms);
    for &time_ms in times.range(..now_ms).rev() {
        let step_ms = (later_ms - time_ms).min(step_ms_max);
        if step_ms >= remaining_ms {
            return later_ms - remaining_ms;
        }
        (later_ms, remaining_ms) = (time_ms, remaining_ms - step_ms);
    }
    0
}
