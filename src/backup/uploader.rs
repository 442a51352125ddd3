//! Keeps a backup current.
//!
//! Two tasks run side by side, so that a long snapshot delays no segment. This one uploads the
//! journal. The one in `maintenance` takes snapshots, reads files back and applies the retention.
//!
//! The upload runs in sessions. A session reads the end of the timeline from the object store and
//! continues from there: from the journal, from the store if the journal lacks the entries, or with
//! a new timeline if the store lacks them too. Any error ends the session, so a request with an
//! unknown outcome needs no handling of its own.
//!
//! Invariant: only applied entries are uploaded. They are committed, so the files of a leader that
//! has been replaced are as valid as those of its successor.

mod maintenance;
mod parts;
mod retention;

use std::{cell::Cell, panic::AssertUnwindSafe, time::Duration};

use bytes::Bytes;
use fated_core::{backend::ReadSnapshot, kernel::Instant};

use crate::{
    BackupError, BackupHost, BackupRole, Journal, Moment, ObjectStore, PinLimit, PinnedState,
    UploadEvent,
    catalog::{ListScope, TIME_OVERLAP_MS_MAX, Timeline},
    change,
    file::{FileHeader, FileKind},
    journal::JournalMiss,
    layout::{self, SEGMENTS, TIMELINES},
    reader::BackupFile,
    replay,
    tasks::race,
};

/// Number of attempts to create one file. The object store may repeat each request too.
const CREATE_ATTEMPTS_MAX: u32 = 3;
/// Number of ticks for which the uploader waits for the store or for its other task.
const WAIT_TICKS_MAX: usize = 240;
/// Lead of the times in a timeline over the clock from which a new timeline begins. Times never
/// decrease, so one wrong clock would otherwise spoil all later ones. A restore detects a wrong
/// clock only by the overlap of two timelines, so both limits are equal.
const CLOCK_LEAD_MS_MAX: u64 = TIME_OVERLAP_MS_MAX;

/// Settings of an uploader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UploadSettings {
    /// Time between two snapshots.
    pub interval: Duration,
    /// Time for which each moment remains restorable. Zero keeps all files.
    pub retention: Duration,
    /// Longest time for which changes are collected. The other waits are multiples of it.
    pub period: Duration,
    /// Size in bytes at which a segment or a part ends. No file needs a multipart upload.
    pub file_bytes: usize,
    /// Whether the journal is filled by a client, which sees only what a watch reports.
    pub is_external: bool,
    /// Whether a timeline may begin beside those of an unrelated cluster.
    pub accepts_other_cluster: bool,
}

impl UploadSettings {
    /// Returns the settings of a member. With its period, the changes before a failure of the
    /// leader are uploaded within ten seconds, also if the election needs several timeouts.
    pub fn new(interval: Duration, retention: Duration) -> Self {
        Self {
            interval,
            retention,
            period: Duration::from_secs(4),
            file_bytes: 4 << 20,
            is_external: false,
            accepts_other_cluster: false,
        }
    }

    /// Returns the time between two looks at the role and the journal.
    fn tick(&self) -> Duration {
        self.period / 16
    }

    /// Returns the time between the empty segments of an idle cluster. They extend the restorable
    /// range, and reveal a target that has failed before it is needed.
    fn idle_period(&self) -> Duration {
        self.period * 150
    }
}

/// Keeps the backup of a cluster current.
#[derive(Debug)]
pub struct Uploader<H, S> {
    host: H,
    store: S,
    journal: Journal,
    settings: UploadSettings,
    /// The wrapper keeps the uploader `UnwindSafe`.
    pin_limit: Option<AssertUnwindSafe<Box<dyn PinLimit>>>,
    /// Reports an error of the retention, which affects neither uploads nor the newest snapshot.
    report_retention: fn(&H, BackupError),
    /// Last file of the timeline, once it is known to belong to the history of this cluster.
    tail: Cell<Option<FileHeader>>,
    /// End of a timeline that the target has lost, until the uploader continues or begins one.
    lost_end: Cell<Option<Moment>>,
    /// First snapshot of a new timeline, until the maintenance takes it.
    first_snapshot: Cell<Option<FileHeader>>,
    /// Timeline whose successor has no snapshot yet, until the maintenance takes it.
    ended_timeline: Cell<Option<u64>>,
    /// Entry of a snapshot that waits for the segments to reach it.
    awaited_index: Cell<u64>,
    /// Tail after which a snapshot of an idle cluster waits for a segment, even an empty one.
    outdated_tail: Cell<Option<FileHeader>>,
    /// Whether the object store has been seen to reject a second creation of a file.
    is_probed: Cell<bool>,
    /// Number for a new timeline. Zero makes the session read the timelines again.
    next_timeline: Cell<u64>,
    /// Number of sessions that have failed since a segment was created.
    failures: Cell<u32>,
    /// Whether the history of the cluster is known to continue the backup. The journal of a client
    /// has no hashes that would show this.
    is_history_checked: Cell<bool>,
    /// Timeline and sequence number of the last snapshot that the retention has read back.
    oldest_verified: Cell<(u64, u64)>,
}

/// End of a timeline that cannot be continued.
struct TimelineEnd {
    last: FileHeader,
    reason: String,
    /// Whether the next timeline continues its history.
    is_same_history: bool,
}

impl TimelineEnd {
    fn gap(last: FileHeader, reason: impl Into<String>) -> Option<Self> {
        Some(Self {
            last,
            reason: reason.into(),
            is_same_history: true,
        })
    }

    fn different(last: FileHeader) -> Option<Self> {
        Some(Self {
            last,
            reason: "the cluster has another history than the backup".to_owned(),
            is_same_history: false,
        })
    }
}

/// Returns true if the journal or the state shows that the history of the cluster does not include
/// `end`. `miss` is the result of the journal for that moment.
fn has_other_history(
    state: &impl ReadSnapshot,
    end: &Moment,
    miss: Option<JournalMiss>,
) -> Result<bool, BackupError> {
    if miss == Some(JournalMiss::Different) {
        return Ok(true);
    }
    let compacted = change::compact_revision(state)?.max(1);
    if end.revision < compacted {
        return Ok(false);
    }
    Ok(match change::last_record(state, end.revision)? {
        Some((_, stored)) => change::record_checksum(&stored) != end.record,
        // Revision 1 has no record, and etcd's compaction may remove a deletion at its revision.
        None => end.revision > compacted,
    })
}

impl<H: BackupHost, S: ObjectStore> Uploader<H, S> {
    /// Creates an uploader for the changes in `journal`.
    pub fn new(host: H, store: S, journal: Journal, settings: UploadSettings) -> Self {
        Self {
            host,
            store,
            journal,
            is_history_checked: Cell::new(!settings.is_external),
            oldest_verified: Cell::new((0, 0)),
            settings,
            pin_limit: None,
            report_retention: |host, error| host.report(UploadEvent::Failed(error)),
            tail: Cell::new(None),
            lost_end: Cell::new(None),
            first_snapshot: Cell::new(None),
            ended_timeline: Cell::new(None),
            awaited_index: Cell::new(0),
            outdated_tail: Cell::new(None),
            is_probed: Cell::new(false),
            next_timeline: Cell::new(0),
            failures: Cell::new(0),
        }
    }

    /// Sets the limit that ends uploads from a pinned state.
    #[doc(hidden)]
    #[must_use]
    pub fn with_pin_limit(mut self, limit: Box<dyn PinLimit>) -> Self {
        self.pin_limit = Some(AssertUnwindSafe(limit));
        self
    }

    /// Sets the function for errors of the retention. By default they are reported as failures.
    #[doc(hidden)]
    #[must_use]
    pub fn with_retention_report(mut self, report: fn(&H, BackupError)) -> Self {
        self.report_retention = report;
        self
    }

    /// Runs until the role is [`BackupRole::Stopping`]. Reports errors and tries again.
    pub async fn run(&self) {
        race(self.upload_changes(), self.maintain()).await;
    }

    /// Brings the backup up to date once: with a verified snapshot of the current state, and with
    /// the retention applied.
    pub async fn run_once(&self) -> Result<(), BackupError> {
        let existing = Timeline::numbers(&self.store).await?;
        let mut tail = self.bridge(self.open().await?).await?;
        if existing.contains(&tail.timeline) {
            tail = self.append(tail).await?.unwrap_or(tail);
            self.tail.set(Some(tail));
            tail = self.take_snapshot(tail).await?;
        }
        self.read_back(&tail).await?;
        self.prune(&tail).await
    }

    async fn upload_changes(&self) {
        let (tick, mut is_active) = (self.settings.tick(), false);
        loop {
            let role = self.host.role().await;
            if is_active != (role == BackupRole::Active) {
                is_active = !is_active;
                self.host.report(UploadEvent::Active(is_active));
            }
            let mut ticks = 1;
            match role {
                BackupRole::Stopping => return,
                BackupRole::Active => match self.run_session().await {
                    Ok(()) => continue,
                    // Expected once after a change of leader.
                    Err(BackupError::Conflict { .. }) if self.failures.get() == 0 => {
                        self.failures.set(1);
                    }
                    Err(error) => {
                        // Only an operator resolves the other errors.
                        let doublings_max = match error {
                            BackupError::Storage(_) | BackupError::Local(_) => 4,
                            _ => 7,
                        };
                        ticks = 1 << self.failures.get().min(doublings_max);
                        self.failures.set(self.failures.get().saturating_add(1));
                        self.host.report(UploadEvent::Failed(error));
                    }
                },
                BackupRole::Standby | BackupRole::Unfit => {
                    self.tail.set(None);
                    let kept_ms = 8 * self.settings.period.as_millis() as u64;
                    let now_ms = self.host.wall().as_millis();
                    self.journal.release_before(now_ms.saturating_sub(kept_ms));
                }
            }
            self.host.sleep(tick).await;
            while ticks > 1 && self.host.role().await == role {
                self.host.sleep(tick).await;
                ticks -= 1;
            }
        }
    }

    /// Uploads changes until the role ends.
    async fn run_session(&self) -> Result<(), BackupError> {
        let mut tail = self.open().await?;
        if !self.is_history_checked.get() {
            tail = self.bridge(tail).await?;
            // The role may end before the session uploads anything.
            self.host.report(UploadEvent::Restorable(tail.end));
        }
        let mut uploaded_at: Option<Instant> = None;
        while self.next_timeline.get() != 0 {
            let (role, now_ms) = (self.host.role().await, self.host.wall().as_millis());
            let backlog = match (role, self.journal.backlog(&tail.end)) {
                (BackupRole::Unfit, _) | (BackupRole::Standby | BackupRole::Stopping, Err(_)) => {
                    return Ok(());
                }
                (_, Ok(backlog)) if tail.end.time_ms <= now_ms + CLOCK_LEAD_MS_MAX => backlog,
                (BackupRole::Standby | BackupRole::Stopping, Ok(_)) => return Ok(()),
                (BackupRole::Active, _) => {
                    tail = self.bridge(tail).await?;
                    self.host.sleep(self.settings.tick() / 16).await;
                    continue;
                }
            };
            self.tail.set(Some(tail));
            self.journal.release(tail.end.index);
            let age = uploaded_at.map_or(Duration::MAX, |at| self.host.now().since(at));
            let is_active = role == BackupRole::Active;
            let is_outdated = self.outdated_tail.get() == Some(tail);
            let is_due = match backlog.bytes {
                0 => is_active && (is_outdated || age >= self.settings.idle_period()),
                bytes => {
                    !is_active
                        || age >= self.settings.period
                        || bytes >= self.settings.file_bytes as u64
                }
            };
            let is_awaited =
                (tail.end.index + 1..=backlog.index).contains(&self.awaited_index.get());
            if is_due || is_awaited {
                uploaded_at = Some(self.host.now());
                match self.append(tail).await? {
                    Some(segment) => tail = segment,
                    None => self.host.sleep(self.settings.tick()).await,
                }
            } else if is_active {
                if backlog.bytes == 0 {
                    let time_ms = now_ms.max(tail.end.time_ms);
                    let end = Moment {
                        time_ms,
                        ..tail.end
                    };
                    self.host.report(UploadEvent::Restorable(end));
                }
                self.host.sleep(self.settings.tick()).await;
            } else {
                break;
            }
        }
        Ok(())
    }

    /// Returns the last file of this cluster's newest timeline. Begins a timeline if there is none
    /// to continue.
    async fn open(&self) -> Result<FileHeader, BackupError> {
        let numbers = Timeline::numbers(&self.store).await?;
        // The timeline of the tail may be on an unmounted volume, so its number stays in use.
        let used = (numbers.last().copied()).max(self.tail.get().map(|tail| tail.timeline));
        let mut next = used.map_or(1, |last| last.saturating_add(1));
        if let Some(tail) = self.tail.get().filter(|at| !numbers.contains(&at.timeline)) {
            self.lost_end.set(Some(tail.end));
        }
        // An uploader may have added segments to a timeline after it was deleted.
        while !(self.store.list(&layout::folder(next, SEGMENTS), "").await?).is_empty() {
            if Timeline::numbers(&self.store).await? != numbers {
                let name = layout::first_snapshot(next);
                return Err(BackupError::Conflict { name });
            }
            next += 1;
        }
        self.next_timeline.set(next);
        let (own, mut clusters, mut ended) = (self.host.cluster(), Vec::new(), None);
        let (mut unreadable, mut refusal, mut furthest) = (None, None, None);
        for number in numbers.iter().rev() {
            let mut timeline = match Timeline::load(&self.store, *number, ListScope::Recent).await {
                // An earlier cluster may have had another key.
                Err(BackupError::Key(_)) if !clusters.is_empty() => continue,
                // A restored cluster needs none of the timelines before that of its origin.
                Err(error @ BackupError::Storage(_))
                    if !clusters.is_empty() && !clusters.contains(&own) =>
                {
                    refusal = Some(error);
                    break;
                }
                loaded => loaded?,
            };
            if timeline.ranges.is_empty() {
                unreadable = timeline.damage.last().cloned();
                // The files before a damaged snapshot still show the cluster and its history.
                match Timeline::load(&self.store, *number, ListScope::All).await {
                    Err(BackupError::Key(_)) => {}
                    loaded => timeline = loaded?,
                }
            }
            let Some(last) = timeline.ranges.last().map(|range| range.last) else {
                continue;
            };
            clusters.push(last.cluster);
            if (last.cluster, last.is_external) != (own, self.settings.is_external) {
                continue;
            }
            // Two running clusters with one id would otherwise replace each other's timelines.
            if let Some(tail) = self.tail.get().filter(|at| numbers.contains(&at.timeline))
                && last.timeline > tail.timeline
                && last.lineage != tail.lineage
                && self.journal.backlog(&tail.end).is_ok()
            {
                continue;
            }
            // A restore rejects a damaged timeline after the one with the newest state.
            if let Some(damage) = timeline.damage_at_end().or(unreadable.as_ref()) {
                ended = TimelineEnd::gap(last, damage.to_string());
                furthest = Some(self.last_readable_file(last).await?);
                break;
            }
            // From here on, a backup that is ahead of the journal has another history.
            self.require_quorum().await?;
            let (timeline, end) = (last.timeline, last.end);
            self.lost_end.set(None);
            self.host.report(UploadEvent::Continued { timeline, end });
            return Ok(last);
        }
        self.require_quorum().await?;
        let pinned = self.pin().await?;
        let origin = replay::origin(&pinned.state)?;
        if let Some(&found) = clusters.first()
            && !clusters.iter().any(|id| *id == own || Some(*id) == origin)
            && !self.settings.accepts_other_cluster
        {
            return Err(refusal.unwrap_or(BackupError::OtherCluster { found, own }));
        }
        // The failure that has damaged the timeline may also have emptied the cluster.
        if let Some(last) = furthest {
            let miss = self.journal.backlog(&last.end).err();
            if has_other_history(&pinned.state, &last.end, miss)? {
                ended = TimelineEnd::different(last);
            }
        }
        self.begin_timeline(pinned, ended).await
    }

    /// Returns the last readable segment after the end of a range, or `last` if there is none. A
    /// range that a hole ends at its first snapshot may match the history of an emptied cluster.
    async fn last_readable_file(&self, last: FileHeader) -> Result<FileHeader, BackupError> {
        let folder = layout::folder(last.timeline, SEGMENTS);
        let after = format!("{:012}", last.sequence);
        let names = self.store.list(&folder, &after).await?;
        let sequences = names.iter().filter_map(|name| layout::numbers::<1>(name));
        let sequences: Vec<u64> = sequences.map(|[sequence]| sequence).collect();
        for sequence in sequences.into_iter().rev() {
            match BackupFile::read(&self.store, layout::segment(last.timeline, sequence)).await {
                Err(error) if error.is_unusable_file() => {}
                read => return Ok(read?.header),
            }
        }
        Ok(last)
    }

    async fn require_quorum(&self) -> Result<(), BackupError> {
        match self.host.confirm().await {
            true => Ok(()),
            false => Err(BackupError::Local(
                "the cluster does not confirm a linearizable read".to_owned(),
            )),
        }
    }

    /// Uploads the next segment from the journal. Returns `None` if there is nothing to upload.
    async fn append(&self, tail: FileHeader) -> Result<Option<FileHeader>, BackupError> {
        let asked_ms = self.host.wall().as_millis();
        let is_current = self.host.confirm().await;
        let last_index = self.journal.last_index();
        let read = self.journal.read(&tail.end, self.settings.file_bytes);
        let Ok((body, mut end)) = read else {
            return Ok(None);
        };
        if self.host.role().await == BackupRole::Unfit {
            return Ok(None);
        }
        if is_current && end.index >= last_index {
            end.time_ms = end.time_ms.max(asked_ms);
        } else if end.index == tail.end.index {
            return Ok(None);
        }
        let header = FileHeader {
            kind: FileKind::Segment,
            sequence: tail.sequence + 1,
            upload: 0,
            parts: 0,
            start: tail.end,
            end,
            ..tail
        };
        self.publish(&layout::name_of(&header), &header, &body)
            .await?;
        self.failures.set(0);
        self.host.report(UploadEvent::Restorable(end));
        Ok(Some(header))
    }

    /// Returns a file from which the journal may continue: `tail` if it does, else a segment with
    /// the missing changes from the store, or the snapshot of a new timeline.
    async fn bridge(&self, tail: FileHeader) -> Result<FileHeader, BackupError> {
        let is_ahead = tail.end.time_ms > self.host.wall().as_millis() + CLOCK_LEAD_MS_MAX;
        let miss = self.journal.backlog(&tail.end).err();
        if miss.is_none() && !is_ahead && self.is_history_checked.get() {
            return Ok(tail);
        }
        let pinned = self.pin().await?;
        let compacted = change::compact_revision(&pinned.state)?;
        let ended = if has_other_history(&pinned.state, &tail.end, miss)? {
            // etcd 3.4 removes the deletions of the compact revision, so its last record varies.
            match self.settings.is_external && compacted == tail.end.revision {
                true => TimelineEnd::gap(tail, "its last revision has been compacted"),
                false => TimelineEnd::different(tail),
            }
        } else if is_ahead {
            TimelineEnd::gap(tail, "its times are more than a minute ahead of the clock")
        } else if miss.is_some()
            && tail.end.revision == 1
            && change::last_record(&pinned.state, 2)?.is_some()
        {
            // An empty start has the same end, but other users and leases.
            TimelineEnd::gap(tail, "it has no revision that identifies its history")
        } else if compacted > tail.end.revision {
            TimelineEnd::gap(tail, "the changes after it have been compacted")
        } else {
            self.is_history_checked.set(true);
            self.tail.set(Some(tail));
            return match miss {
                Some(_) => self.catch_up(tail, pinned).await,
                None => Ok(tail),
            };
        };
        self.begin_timeline(pinned, ended).await
    }

    async fn catch_up(
        &self,
        tail: FileHeader,
        pinned: PinnedState<H::State>,
    ) -> Result<FileHeader, BackupError> {
        let mut header = FileHeader {
            kind: FileKind::Segment,
            sequence: tail.sequence + 1,
            start: tail.end,
            ..tail
        };
        header.end.time_ms = self.time_of(&pinned).max(tail.end.time_ms + 1);
        let header = self.upload_parts(header, pinned, Duration::ZERO).await?;
        self.publish(&layout::name_of(&header), &header, &[])
            .await?;
        let (from, to) = (tail.end, header.end);
        self.host.report(UploadEvent::CaughtUp { from, to });
        self.host.report(UploadEvent::Restorable(to));
        Ok(header)
    }

    async fn begin_timeline(
        &self,
        pinned: PinnedState<H::State>,
        ended: Option<TimelineEnd>,
    ) -> Result<FileHeader, BackupError> {
        let timeline = self.next_timeline.get();
        if timeline == 0 {
            let name = TIMELINES.to_owned();
            return Err(BackupError::Conflict { name });
        }
        let continued = ended.as_ref().filter(|ended| ended.is_same_history);
        let header = FileHeader {
            kind: FileKind::Snapshot,
            is_external: self.settings.is_external,
            cluster: self.host.cluster(),
            timeline,
            lineage: continued.map_or(timeline, |ended| ended.last.lineage),
            sequence: 0,
            upload: 0,
            parts: 0,
            start: Moment::default(),
            end: Moment {
                time_ms: self.time_of(&pinned),
                ..Moment::default()
            },
        };
        self.tail.set(None);
        (self.ended_timeline).set(continued.map(|ended| ended.last.timeline));
        let header = self.upload_parts(header, pinned, Duration::ZERO).await?;
        self.publish(&layout::first_snapshot(timeline), &header, &[])
            .await?;
        self.next_timeline.set(timeline + 1);
        self.ended_timeline.set(None);
        self.first_snapshot.set(Some(header));
        self.is_history_checked.set(true);
        let lost = (self.lost_end.take()).map(|end| (end, "its files are missing".to_owned()));
        self.host.report(UploadEvent::Began {
            timeline,
            start: header.end,
            gap: ended.map(|ended| (ended.last.end, ended.reason)).or(lost),
        });
        self.host.report(UploadEvent::Snapshot(header.end));
        self.host.report(UploadEvent::Restorable(header.end));
        Ok(header)
    }

    /// Returns a state that has all entries of the journal. The store is behind them until its next
    /// commit.
    async fn pin(&self) -> Result<PinnedState<H::State>, BackupError> {
        let index = self.journal.last_index();
        let pin = async || Ok(Some(self.host.pin().await?).filter(|pinned| pinned.index >= index));
        self.wait_for("a commit of the store", pin).await
    }

    /// Runs work during which a state is pinned. Fails as soon as the limit is exceeded, also
    /// during a request to the object store.
    async fn run_pinned<T>(
        &self,
        work: impl Future<Output = Result<T, BackupError>>,
    ) -> Result<T, BackupError> {
        match &self.pin_limit {
            Some(limit) => race(async { Err(limit.exceeded().await) }, work).await,
            None => work.await,
        }
    }

    /// Repeats an attempt at each tick until it has a result.
    async fn wait_for<T>(
        &self,
        subject: &str,
        attempt: impl AsyncFn() -> Result<Option<T>, BackupError>,
    ) -> Result<T, BackupError> {
        for _ in 0..WAIT_TICKS_MAX {
            if let Some(found) = attempt().await? {
                return Ok(found);
            }
            self.host.sleep(self.settings.tick()).await;
        }
        Err(BackupError::Local(format!(
            "the backup has waited too long for {subject}"
        )))
    }

    /// Returns the last time at which a state was current.
    fn time_of(&self, pinned: &PinnedState<H::State>) -> u64 {
        let now_ms = self.host.wall().as_millis();
        let next = self.journal.time_after(pinned.index);
        next.map_or(now_ms, |next| next.saturating_sub(1).min(now_ms))
    }

    /// Creates a file. Fails with `Conflict` if its name holds another one.
    async fn publish(
        &self,
        name: &str,
        header: &FileHeader,
        body: &[u8],
    ) -> Result<(), BackupError> {
        self.probe().await?;
        let (file, mut attempts) = (header.encode(body), 1);
        loop {
            let attempt = async {
                // An earlier attempt may have created the file although it seemed to fail.
                Ok(self.store.create(name, file.clone()).await?
                    || self.store.get(name).await?.as_ref() == Some(&file))
            };
            match attempt.await {
                Ok(true) => break,
                Ok(false) => {
                    let name = name.to_owned();
                    return Err(BackupError::Conflict { name });
                }
                Err(error) if attempts == CREATE_ATTEMPTS_MAX => return Err(error),
                Err(_) => attempts += 1,
            }
            self.host.sleep(self.settings.tick()).await;
        }
        self.host.report(UploadEvent::Uploaded(file.len()));
        Ok(())
    }

    /// Fails if the object store ignores the condition of a write, as some for S3's API do.
    async fn probe(&self) -> Result<(), BackupError> {
        let create = async || self.store.create(layout::PROBE, Bytes::new()).await;
        if !self.is_probed.get() && create().await? && create().await? {
            return Err(BackupError::Storage(
                "the object store ignores conditional writes (If-None-Match), so two members could \
                 overwrite each other's files; use a store or a version that supports them"
                    .to_owned(),
            ));
        }
        self.is_probed.set(true);
        Ok(())
    }
}
