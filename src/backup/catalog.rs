//! Finds the restorable ranges of a backup, and selects the files for a restore.
//!
//! A range begins with a snapshot and extends over the segments that follow it without a hole. The
//! names of the files determine it, so only its last file is read.

mod expiry;

use std::{collections::BTreeSet, ops::RangeInclusive};

use fated_core::kernel::ClusterId;

use crate::{
    BackupError, Moment, ObjectStore,
    file::{FileHeader, time_text},
    layout::{self, SEGMENTS, SNAPSHOTS, SnapshotName, TIMELINES},
    reader::{BackupFile, FileSequence, read_files},
};

/// Overlap of the times of two consecutive timelines that is attributed to a difference between the
/// clocks of two members. A greater one means that a clock was wrong.
pub(crate) const TIME_OVERLAP_MS_MAX: u64 = 60_000;

/// The state to restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreTarget {
    /// The end of the backup.
    Latest,
    /// The state right after this revision was written.
    Revision(i64),
    /// The state at this Unix time in milliseconds.
    Time(u64),
}

/// A period in which every revision can be restored.
#[derive(Clone, Debug)]
pub struct RestorableRange {
    /// First moment.
    pub start: Moment,
    /// Snapshots in ascending order. Never empty.
    pub(crate) snapshots: Vec<SnapshotName>,
    /// Header of the last segment, or of the last snapshot if no segment follows.
    pub(crate) last: FileHeader,
}

impl RestorableRange {
    /// Returns the last moment.
    pub fn end(&self) -> Moment {
        self.last.end
    }

    /// Returns the number of the timeline.
    pub fn timeline(&self) -> u64 {
        self.last.timeline
    }

    /// Returns the cluster that was saved.
    pub fn cluster(&self) -> ClusterId {
        self.last.cluster
    }

    /// Returns the number of snapshots.
    pub fn snapshot_count(&self) -> usize {
        self.snapshots.len()
    }

    /// Returns the number of segments.
    pub fn segment_count(&self) -> u64 {
        self.last.sequence - self.snapshots[0].sequence
    }

    /// Returns true if the range continues the history of an earlier one after a gap.
    pub fn continues(&self, earlier: &Self) -> bool {
        self.last.lineage == earlier.last.lineage
    }

    /// Returns true if a later file is from the same cluster, but may have another history. The
    /// cluster has then lost its data or was set back, or another one has the same id. A member and
    /// a client never compare their histories, so their timelines count as different.
    pub(crate) fn is_abandoned_by(&self, later: &FileHeader) -> bool {
        self.last.cluster == later.cluster && self.last.lineage != later.lineage
    }

    /// Returns the distance of a target from the range, and the moment at which it is measured.
    fn distance(&self, target: RestoreTarget) -> (u64, Moment) {
        let position = |at: Moment| match target {
            RestoreTarget::Revision(revision) => i128::from(at.revision) - i128::from(revision),
            RestoreTarget::Time(time_ms) => i128::from(at.time_ms) - i128::from(time_ms),
            RestoreTarget::Latest => 0,
        };
        let distance = |ahead: i128| u64::try_from(ahead.max(0)).unwrap_or(u64::MAX);
        match position(self.start) {
            ahead @ 1.. => (distance(ahead), self.start),
            _ => (distance(-position(self.end())), self.end()),
        }
    }

    /// Returns true if two ranges may have different states for one moment.
    fn may_differ(&self, other: &Self) -> bool {
        self.cluster() != other.cluster()
            || (self.last.is_external == other.last.is_external && !self.continues(other))
    }

    /// Returns true if the clock was set back across a time between an earlier range and this one.
    /// The files do not show which of the two has the wrong times.
    fn repeats_time(&self, earlier: &Self, time_ms: u64) -> bool {
        let (start, end) = (self.start, earlier.end());
        self.continues(earlier)
            && start.index >= end.index
            && end.time_ms.saturating_sub(start.time_ms) > TIME_OVERLAP_MS_MAX
            && (start.time_ms..=end.time_ms).contains(&time_ms)
    }

    /// Returns true if a later timeline continues the history of the range with earlier times.
    pub(crate) fn is_set_back_by(&self, later: &Self) -> bool {
        later.timeline() > self.timeline() && later.repeats_time(self, self.end().time_ms)
    }

    /// Returns true if the range begins after a target.
    fn begins_after(&self, target: RestoreTarget) -> bool {
        match target {
            RestoreTarget::Latest => false,
            RestoreTarget::Revision(revision) => self.start.revision > revision,
            RestoreTarget::Time(time_ms) => self.start.time_ms > time_ms,
        }
    }

    /// Returns the plan for a target within the range. `others` may repeat some of its times.
    fn plan(&self, target: RestoreTarget, others: &[&Self]) -> RestorePlan {
        let preceding = others.iter().filter(|other| other.is_set_back_by(self));
        let following = others.iter().filter(|other| self.is_set_back_by(other));
        let first_ms = preceding.map(|other| other.end().time_ms).max();
        let last_ms = following.map(|other| other.start.time_ms).min();
        let is_before = |snapshot: &&SnapshotName| match target {
            RestoreTarget::Latest => snapshot.moment.index <= self.end().index,
            // A snapshot with this revision may have later changes of leases and users.
            RestoreTarget::Revision(revision) => snapshot.moment.revision < revision,
            RestoreTarget::Time(time_ms) => snapshot.moment.time_ms <= time_ms,
        };
        let later = self.snapshots[1..].iter().filter(is_before);
        let bases = [&self.snapshots[0]].into_iter().chain(later);
        RestorePlan {
            timeline: self.timeline(),
            target,
            bases: bases.rev().map(|base| base.name.clone()).collect(),
            last_sequence: self.last.sequence,
            unique_ms: first_ms.unwrap_or(0)..=last_ms.unwrap_or(u64::MAX),
        }
    }
}

/// The files from which a state is restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestorePlan {
    pub(crate) timeline: u64,
    pub(crate) target: RestoreTarget,
    /// Snapshots from which the target can be reached, newest first.
    pub(crate) bases: Vec<String>,
    /// Last segment that may be needed.
    pub(crate) last_sequence: u64,
    /// Times of the timeline across which the clock was not set back.
    pub(crate) unique_ms: RangeInclusive<u64>,
}

/// The files of a timeline.
#[derive(Clone, Debug)]
pub(crate) struct Timeline {
    pub number: u64,
    /// Snapshots in ascending order.
    pub snapshots: Vec<SnapshotName>,
    segments: BTreeSet<u64>,
    /// Files that cannot be read, and holes between the segments.
    pub damage: Vec<BackupError>,
    /// Highest number of a segment or snapshot that was listed.
    listed_sequence: u64,
    pub ranges: Vec<RestorableRange>,
}

/// Part of a timeline to list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ListScope {
    All,
    /// The newest snapshot and the segments after it. A takeover needs only a few requests for it.
    Recent,
}

impl Timeline {
    /// Returns the numbers of all timelines in ascending order.
    pub async fn numbers(store: &impl ObjectStore) -> Result<Vec<u64>, BackupError> {
        let names = store.list(TIMELINES, "").await?;
        let numbers = names.iter().filter_map(|name| layout::numbers(name));
        Ok(numbers.map(|[number]| number).collect())
    }

    /// Returns the timelines after `newest` that a stale listing omits, or that have only lost
    /// their first file. Segments that are older than the end of `newest` are left from an emptied
    /// target, and do not count.
    async fn find_unlisted(store: &impl ObjectStore, newest: u64) -> Result<Vec<u64>, BackupError> {
        let (mut found, mut next) = (Vec::new(), newest);
        while let Some(number) = next.checked_add(1) {
            // Some policies of S3 deny the read of a file that does not exist.
            let first = BackupFile::read(store, layout::first_snapshot(number)).await;
            if matches!(first, Ok(_) | Err(BackupError::Key(_))) {
                found.push(number);
            } else if let Some(time_ms) = Self::last_segment_time(store, number).await? {
                let listed = Self::load(store, newest, ListScope::Recent).await?;
                let is_older = |range: &RestorableRange| range.end().time_ms < time_ms;
                found.extend(listed.ranges.last().is_none_or(is_older).then_some(number));
            } else {
                break;
            }
            next = number;
        }
        Ok(found)
    }

    /// Returns the time of the last segment of a timeline, or `None` if that cannot be read.
    async fn last_segment_time(
        store: &impl ObjectStore,
        number: u64,
    ) -> Result<Option<u64>, BackupError> {
        let names = store.list(&layout::folder(number, SEGMENTS), "").await?;
        let Some([sequence]) = names.iter().rev().find_map(|name| layout::numbers(name)) else {
            return Ok(None);
        };
        match BackupFile::read(store, layout::segment(number, sequence)).await {
            Err(error @ BackupError::Storage(_)) => Err(error),
            read => Ok(read.ok().map(|file| file.header.end.time_ms)),
        }
    }

    /// Lists a timeline and determines its ranges.
    pub async fn load(
        store: &impl ObjectStore,
        number: u64,
        scope: ListScope,
    ) -> Result<Self, BackupError> {
        let mut names = store.list(&layout::folder(number, SNAPSHOTS), "").await?;
        if names.is_empty() {
            // Without segments, nothing else shows that the first snapshot is not the end.
            names = store.list(&layout::folder(number, SNAPSHOTS), "").await?;
        }
        let parse = |name: &String| SnapshotName::parse(number, name);
        let mut snapshots: Vec<_> = names.iter().filter_map(parse).collect();
        if scope == ListScope::Recent {
            snapshots.drain(..snapshots.len().saturating_sub(1));
        }
        let oldest = snapshots.first().map_or(0, |snapshot| snapshot.sequence);
        let after = match scope {
            ListScope::All => String::new(),
            ListScope::Recent => format!("{oldest:012}"),
        };
        let names = store
            .list(&layout::folder(number, SEGMENTS), &after)
            .await?;
        let numbers = names.iter().filter_map(|name| layout::numbers(name));
        let segments: BTreeSet<u64> = numbers.map(|[sequence]| sequence).collect();
        let sequences = snapshots.iter().map(|snapshot| snapshot.sequence);
        let mut timeline = Self {
            number,
            listed_sequence: sequences.chain(segments.last().copied()).max().unwrap_or(0),
            snapshots,
            segments,
            damage: Vec::new(),
            ranges: Vec::new(),
        };
        // The file of the first snapshot outlasts its parts, which are deleted after segment 1.
        if timeline.snapshots.is_empty()
            || (scope == ListScope::All && (oldest == 0 || timeline.segments.contains(&1)))
        {
            let name = layout::first_snapshot(number);
            let read = match BackupFile::read(store, name.clone()).await {
                // The later snapshots may have a new key. If they lack it too, `find_ranges` fails.
                Err(BackupError::Key(_)) if !timeline.snapshots.is_empty() => {
                    Err(BackupError::damaged(&name, "the key file lacks its key"))
                }
                read => read,
            };
            if let Some(BackupFile { name, header, .. }) = timeline.note_damage(read)? {
                let (sequence, moment) = (0, header.end);
                let first = SnapshotName {
                    name,
                    sequence,
                    moment,
                };
                timeline.snapshots.insert(0, first);
            }
        }
        timeline.find_ranges(store).await?;
        Ok(timeline)
    }

    /// Lists a whole timeline. Counts its end as damaged if the listing is stale or cut off,
    /// because a restore would otherwise end early without an error.
    async fn load_to_end(store: &impl ObjectStore, number: u64) -> Result<Self, BackupError> {
        let timeline = Self::load(store, number, ListScope::All).await?;
        let next = timeline.listed_sequence.saturating_add(1);
        let name = layout::segment(number, next);
        // Some policies of S3 deny the read of a file that does not exist.
        if !matches!(store.get(&name).await, Ok(Some(_))) {
            return Ok(timeline);
        }
        // The uploader may have created the segment after the listing.
        let mut timeline = Self::load(store, number, ListScope::All).await?;
        if timeline.listed_sequence < next {
            timeline.listed_sequence = next;
            let reason = "it exists, but the listing of the target ends before it; try again \
                          later, or restore from a complete copy of the files";
            timeline.note(BackupError::damaged(&name, reason));
        }
        Ok(timeline)
    }

    /// Returns the reason if there are files after the end of the last range.
    pub fn damage_at_end(&self) -> Option<&BackupError> {
        let last = self.ranges.last().map(|range| range.last.sequence);
        let is_complete = last == Some(self.listed_sequence);
        self.damage.last().filter(|_| !is_complete)
    }

    /// Records a damaged file, which is then left out. Returns other errors.
    fn note_damage<T>(&mut self, result: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error @ BackupError::Damaged { .. }) => {
                self.note(error);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Like [`Self::note_damage`], but also leaves out a file that cannot be decrypted.
    fn note_unusable<T>(
        &mut self,
        result: Result<T, BackupError>,
    ) -> Result<Option<T>, BackupError> {
        match result {
            Err(error @ BackupError::Key(_)) => {
                self.note(error);
                Ok(None)
            }
            result => self.note_damage(result),
        }
    }

    fn note(&mut self, error: BackupError) {
        let name = |error: &BackupError| match error {
            BackupError::Damaged { name, .. } => name.clone(),
            other => other.to_string(),
        };
        // The text of a key error contains the name. That file must not also count as missing.
        let new = name(&error);
        if !self.damage.iter().any(|known| name(known).contains(&new)) {
            self.damage.push(error);
        }
    }

    async fn find_ranges(&mut self, store: &impl ObjectStore) -> Result<(), BackupError> {
        self.ranges.clear();
        let mut first = 0;
        while let Some(oldest) = self.snapshots.get(first).cloned() {
            let mut last = oldest.sequence;
            if !self.segments.contains(&(last + 1)) && self.segments.contains(&(last + 2)) {
                let [lost, next] = [1, 2].map(|step| layout::segment(self.number, last + step));
                let next = BackupFile::read(store, next).await;
                if next.is_ok_and(|file| file.starts_at(&oldest.moment)) {
                    self.note(BackupError::missing(&lost));
                    last += 2;
                }
            }
            while self.segments.contains(&(last + 1)) {
                last += 1;
            }
            let end = (self.snapshots).partition_point(|snapshot| snapshot.sequence <= last);
            let name = match last > oldest.sequence {
                true => layout::segment(self.number, last),
                false => self.snapshots[end - 1].name.clone(),
            };
            match self.note_damage(BackupFile::read(store, name).await)? {
                Some(file) => {
                    // The segments that reach a snapshot may be lost.
                    let is_reached = |at: &SnapshotName| at.moment.index <= file.header.end.index;
                    let count = self.snapshots[first..end].partition_point(is_reached);
                    if count == 0 {
                        let read = BackupFile::read(store, oldest.name.clone()).await;
                        let range = self.note_damage(read)?.map(|file| RestorableRange {
                            start: oldest.moment,
                            snapshots: vec![oldest],
                            last: file.header,
                        });
                        self.ranges.extend(range);
                    } else {
                        self.ranges.push(RestorableRange {
                            start: oldest.moment,
                            snapshots: self.snapshots[first..first + count].to_vec(),
                            last: file.header,
                        });
                    }
                    first += count.max(1);
                    if last < self.listed_sequence {
                        let name = layout::segment(self.number, last + 1);
                        self.note(BackupError::missing(&name));
                    }
                }
                None if last > oldest.sequence => drop(self.segments.remove(&last)),
                None => drop(self.snapshots.remove(end - 1)),
            }
        }
        Ok(())
    }

    /// Reads every file, and leaves the damaged ones out of the ranges.
    async fn verify(
        &mut self,
        store: &impl ObjectStore,
        on_file: &mut impl FnMut(),
    ) -> Result<(), BackupError> {
        let mut states = Vec::<Moment>::new();
        for snapshot in std::mem::take(&mut self.snapshots) {
            let name = snapshot.name.clone();
            let checked = async {
                let file = BackupFile::read(store, name).await?;
                file.check_cluster(store).await?;
                let end = file.header.end;
                file.verify(store).await.map(|()| end)
            };
            if let Some(end) = self.note_unusable(checked.await)? {
                states.push(end);
                self.snapshots.push(snapshot);
            }
            on_file();
        }
        let (number, sequences) = (self.number, self.segments.clone());
        let names = sequences.iter().map(|at| layout::segment(number, *at));
        let (mut files, mut previous) = (read_files(store, names), None::<FileHeader>);
        for sequence in &sequences {
            let file = files.next().await.expect("each name gives a result");
            let before = previous.filter(|header| header.sequence + 1 == *sequence);
            let checked = async {
                let file = file?;
                before.map_or(Ok(()), |before| file.check_follows(&before.end))?;
                states.iter().try_for_each(|at| file.check_history(at))?;
                let header = file.header;
                file.verify(store).await.map(|()| header)
            };
            previous = self.note_unusable(checked.await)?;
            if previous.is_none() {
                self.segments.remove(sequence);
            }
            on_file();
        }
        self.omit_expired(store).await;
        self.find_ranges(store).await
    }
}

/// The timelines of a backup.
#[derive(Clone, Debug)]
pub struct Catalog {
    timelines: Vec<Timeline>,
}

impl Catalog {
    /// Lists a backup, or only one timeline of it. Fails if the target refuses a timeline, because
    /// any of them may have the requested state.
    pub async fn load(store: &impl ObjectStore, only: Option<u64>) -> Result<Self, BackupError> {
        let (catalog, refusals) = Self::load_readable(store, only).await?;
        match refusals.last() {
            None => Ok(catalog),
            Some(refusal) if catalog.ranges().next().is_some() => Err(BackupError::Storage(
                format!("{refusal}; make it readable, or select another one with --timeline"),
            )),
            Some(refusal) => Err(refusal.clone()),
        }
    }

    /// Like [`Self::load`], but leaves out the timelines that the target refuses, such as archived
    /// ones, and returns an error for each. The catalog is not suitable for a restore then.
    pub async fn load_readable(
        store: &impl ObjectStore,
        only: Option<u64>,
    ) -> Result<(Self, Vec<BackupError>), BackupError> {
        let mut numbers = Timeline::numbers(store).await?;
        if let Some(only) = only {
            let exists = numbers.contains(&only)
                || Timeline::last_segment_time(store, only).await?.is_some();
            numbers = Vec::from_iter(exists.then_some(only));
        } else if let Some(&newest) = numbers.last() {
            numbers.extend(Timeline::find_unlisted(store, newest).await?);
        }
        let Some(&newest) = numbers.last() else {
            let reason = only.map_or("there is no backup at this URL".to_owned(), |number| {
                format!("the backup has no timeline {number}")
            });
            let nearest = None;
            return Err(BackupError::Unrestorable { reason, nearest });
        };
        let (mut timelines, mut refusals) = (Vec::new(), Vec::new());
        for number in numbers {
            timelines.push(match Timeline::load_to_end(store, number).await {
                // An earlier cluster may have had another key.
                Err(error @ BackupError::Key(_)) if number != newest => Timeline {
                    number,
                    snapshots: Vec::new(),
                    segments: BTreeSet::new(),
                    damage: vec![error],
                    listed_sequence: 0,
                    ranges: Vec::new(),
                },
                Err(BackupError::Storage(cause)) => {
                    let text = format!("timeline {number} cannot be read: {cause}");
                    refusals.push(BackupError::Storage(text));
                    continue;
                }
                loaded => loaded?,
            });
        }
        Ok((Self { timelines }, refusals))
    }

    /// Reads every file, and leaves the damaged ones out of the ranges. Calls `on_file` after each
    /// snapshot and segment.
    pub async fn verify(
        &mut self,
        store: &impl ObjectStore,
        mut on_file: impl FnMut(),
    ) -> Result<(), BackupError> {
        for timeline in &mut self.timelines {
            timeline.verify(store, &mut on_file).await?;
        }
        Ok(())
    }

    /// Returns the restorable ranges, oldest first.
    pub fn ranges(&self) -> impl DoubleEndedIterator<Item = &RestorableRange> {
        self.timelines.iter().flat_map(|timeline| &timeline.ranges)
    }

    /// Returns the missing and damaged files that were found.
    pub fn damage(&self) -> impl Iterator<Item = &BackupError> {
        self.timelines.iter().flat_map(|timeline| &timeline.damage)
    }

    /// Leaves out the timelines after the last one of a cluster. Returns false if it has none.
    pub fn end_with(&mut self, cluster: ClusterId) -> bool {
        let last = self.ranges().rfind(|range| range.cluster() == cluster);
        let last = last.map(RestorableRange::timeline);
        self.timelines
            .retain(|timeline| Some(timeline.number) <= last);
        last.is_some()
    }

    /// Selects the files for a target. Of several ranges that contain it, the newest one is used.
    /// Fails for a time at which two clusters have written to the backup.
    pub fn plan(&self, target: RestoreTarget) -> Result<RestorePlan, BackupError> {
        let ranges: Vec<_> = self.ranges().collect();
        self.select(&ranges, target, matches!(target, RestoreTarget::Time(_)))
    }

    /// Selects the files for a target in the past of a cluster. Other clusters count only for the
    /// time before its first timeline. Fails if two histories contain the target.
    pub fn plan_for(
        &self,
        cluster: ClusterId,
        target: RestoreTarget,
    ) -> Result<RestorePlan, BackupError> {
        let is_usable = |range: &&RestorableRange| {
            let mut own = self.ranges().filter(|own| own.cluster() == cluster);
            range.cluster() == cluster
                || own.all(|own| range.timeline() < own.last.lineage && own.begins_after(target))
        };
        let ranges: Vec<_> = self.ranges().filter(is_usable).collect();
        self.select(&ranges, target, true)
    }

    fn select(
        &self,
        ranges: &[&RestorableRange],
        target: RestoreTarget,
        requires_one_history: bool,
    ) -> Result<RestorePlan, BackupError> {
        let wanted = match target {
            RestoreTarget::Latest => return Ok(self.latest()?.plan(target, &[])),
            RestoreTarget::Revision(revision) => format!("revision {revision}"),
            RestoreTarget::Time(time_ms) => {
                reject_repeated_time(ranges, time_ms)?;
                time_text(time_ms)
            }
        };
        let mut containing = ranges
            .iter()
            .rev()
            .filter(|one| one.distance(target).0 == 0);
        let Some(range) = containing.next() else {
            let nearest = ranges.iter().rev().min_by_key(|one| one.distance(target).0);
            return Err(BackupError::Unrestorable {
                reason: format!("{wanted} is outside of the restorable ranges of the backup"),
                nearest: nearest.map(|range| (range.timeline(), range.distance(target).1)),
            });
        };
        match containing.find(|other| requires_one_history && range.may_differ(other)) {
            None => Ok(range.plan(target, ranges)),
            Some(other) => Err(BackupError::Unrestorable {
                reason: format!(
                    "timelines {} and {} both contain {wanted}, but have different histories; \
                     choose one with --timeline",
                    other.timeline(),
                    range.timeline()
                ),
                nearest: None,
            }),
        }
    }

    /// Returns the range with the end of the newest history.
    fn latest(&self) -> Result<&RestorableRange, BackupError> {
        let newest = self.ranges().next_back();
        // A leader that was being replaced may have begun a timeline behind that of its successor.
        let history = self
            .ranges()
            .filter(|range| newest.is_some_and(|newest| newest.continues(range)));
        let latest = history.max_by_key(|range| range.end().index);
        let unrestorable = |reason| BackupError::Unrestorable {
            reason,
            nearest: latest.map(|range| (range.timeline(), range.end())),
        };
        let first = latest.map_or(0, RestorableRange::timeline);
        let mut later = self.timelines.iter().filter(|one| one.number >= first);
        if let Some(damage) = later.find_map(Timeline::damage_at_end) {
            return Err(unrestorable(damage.to_string()));
        }
        let latest = latest.ok_or_else(|| unrestorable("the backup is empty".to_owned()))?;
        let is_own = |range: &RestorableRange| range.cluster() == latest.cluster();
        let own_ranges = self.ranges().filter(|range| is_own(range));
        let first_own = own_ranges.fold(u64::MAX, |first, it| first.min(it.last.lineage));
        let has_more = |range: &&RestorableRange| {
            // A replaced cluster that runs again may begin a timeline after that of its successor.
            // So does a restored cluster that has lost its data, and has the id of its flags again.
            let is_successor = !is_own(range) && range.timeline() > first_own;
            (is_successor || range.is_abandoned_by(&latest.last))
                && range.end().revision > latest.end().revision
        };
        if let Some(fuller) = self.ranges().rfind(has_more) {
            return Err(BackupError::Unrestorable {
                reason: format!(
                    "timeline {} ends with {}, but timeline {} with {}, so the cluster has lost \
                     data, or was set back or replaced; choose one with --timeline, or give \
                     --to-revision",
                    latest.timeline(),
                    latest.end(),
                    fuller.timeline(),
                    fuller.end()
                ),
                nearest: None,
            });
        }
        let is_rival = |range: &&RestorableRange| {
            let writer = |range: &RestorableRange| (range.cluster(), range.last.is_external);
            (writer(range) != writer(latest) || !range.continues(latest))
                && range.end().time_ms > latest.end().time_ms
                && !self.ranges().any(|later| range.is_set_back_by(later))
        };
        match self.ranges().rfind(is_rival) {
            None => Ok(latest),
            Some(rival) => Err(BackupError::Unrestorable {
                reason: format!(
                    "timeline {} ends with {} and the older timeline {} with {}, so two clusters \
                     uploaded at the same time, or a clock was wrong; choose one with --timeline",
                    latest.timeline(),
                    latest.end(),
                    rival.timeline(),
                    rival.end()
                ),
                nearest: None,
            }),
        }
    }
}

/// Fails for a time across which the clock was set back between two ranges, given oldest first.
fn reject_repeated_time(ranges: &[&RestorableRange], time_ms: u64) -> Result<(), BackupError> {
    for (position, later) in ranges.iter().enumerate() {
        let mut before = ranges[..position].iter();
        if let Some(earlier) = before.rfind(|earlier| later.repeats_time(earlier, time_ms)) {
            return Err(BackupError::Unrestorable {
                reason: format!(
                    "timeline {} ends with {}, but the later timeline {} begins with {}, so a \
                     clock was wrong; choose the one whose clock was right with --timeline, or \
                     give --to-revision",
                    earlier.timeline(),
                    earlier.end(),
                    later.timeline(),
                    later.start
                ),
                nearest: None,
            });
        }
    }
    Ok(())
}
