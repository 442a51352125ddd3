//! Restores a state: loads a snapshot into an empty backend and replays the segments after it.
//!
//! Records are written under their own revisions, as the backup has them. Leases and users stay in
//! memory until the end. Compactions are repeated at intervals, so the store and its index stay
//! near the size that they had in the cluster, however long the replay is.
//!
//! Invariant: the same target gives the same state and the same digest from every snapshot, or else
//! different digests. Members with different states therefore never form a cluster.

use std::{
    collections::BTreeMap,
    mem,
    ops::{ControlFlow, RangeInclusive},
};

use bytes::Bytes;
use fated_core::{
    apply::import::Import,
    backend::{Backend, Bucket, ReadSnapshot, View, WriteBatch},
    kernel::{ClusterId, Digest, DiskError},
    lease,
    membership::Backup,
    mvcc::{FINISHED_KEY, SliceLimits, Store},
};

use crate::{
    BackupError, Moment, ObjectStore, RestorePlan, RestoreTarget,
    change::{self, Change},
    file::{FileHeader, time_text},
    layout,
    reader::{BackupFile, FileSequence, read_files, read_parts},
};

/// Key in `Bucket::Meta` of the id of the cluster whose backup was restored.
pub(crate) const ORIGIN_KEY: &[u8] = b"restoredFrom";
/// Limits of one commit, in operations and in bytes.
const BATCH_OPERATIONS: usize = 100_000;
const BATCH_BYTES: usize = 16 << 20;
/// Amount of replayed records after which a due compaction runs. Each run loads the whole index.
const UNCOMPACTED_RECORDS_MAX: u64 = if cfg!(test) { 8 } else { 1_000_000 };
const UNCOMPACTED_BYTES_MAX: u64 = 1 << 30;
/// A lease of 60 seconds in etcd's encoding. It stands in for a lease that a key is attached to and
/// that the backup lacks. That lease ended before the uploader could read it, so it was short.
const UNKNOWN_LEASE: &[u8] = &[0x10, 60];

fn batch_operations() -> usize {
    fated_core::bound!("restore batch_operations", BATCH_OPERATIONS)
}

/// Progress of a restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreProgress {
    /// The first number of parts of a snapshot is loaded, of the second.
    Snapshot(u64, u64),
    /// The first number of segments is replayed, of at most the second.
    Segments(u64, u64),
}

/// Result of a restore.
#[derive(Clone, Debug)]
pub struct RestoredState {
    /// Input for the id of the restored cluster.
    pub backup: Backup,
    /// Timeline that was restored.
    pub timeline: u64,
    /// Moment that was restored, before a revision bump.
    pub moment: Moment,
    /// Number of changes that were replayed after the snapshot.
    pub changes: u64,
    /// Whether leases and users are exactly those of the moment. Keys and history always are.
    pub is_exact: bool,
    /// Damage of newer snapshots, because of which an older one was used.
    pub skipped: Vec<BackupError>,
}

/// Restores a state into an empty backend. `bump` is added to its revision, as by [`Import`].
pub async fn restore<B: Backend>(
    store: &impl ObjectStore,
    plan: &RestorePlan,
    backend: &B,
    bump: i64,
    mut on_progress: impl FnMut(RestoreProgress),
) -> Result<RestoredState, BackupError> {
    let mut skipped = Vec::new();
    for name in &plan.bases {
        let mut replay = Replay::new(backend, plan);
        match replay.load(store, name, &mut on_progress).await {
            Ok(base) => {
                replay.run(store, &base, plan, &mut on_progress).await?;
                return replay.finish(&base, bump, skipped);
            }
            Err(error) if error.is_unusable_file() => skipped.push(error),
            Err(error) => return Err(error),
        }
        remove_records(backend)?;
    }
    let reasons: Vec<String> = skipped.iter().map(ToString::to_string).collect();
    Err(BackupError::Unrestorable {
        reason: format!(
            "{}; no intact snapshot precedes the moment, and `fatedutl backup verify` lists the \
             ranges that remain",
            reasons.join("; ")
        ),
        nearest: None,
    })
}

/// Records in a restored store which cluster it was saved from. That lets the new cluster continue
/// at the URL of the old one.
pub fn mark_origin<B: Backend>(backend: &B, backup: &Backup) -> Result<(), DiskError> {
    let mut batch = WriteBatch::default();
    let origin = backup.saved_from.get();
    for (key, number) in [(ORIGIN_KEY, origin), (Bucket::RESTORED_KEY, backup.digest)] {
        let value = Bytes::copy_from_slice(&number.to_be_bytes());
        batch.put(Bucket::Meta, Bytes::from_static(key), value);
    }
    backend.commit(&batch).map(drop)
}

/// Returns the cluster from whose backup a state was restored.
pub(crate) fn origin<S: ReadSnapshot>(state: &S) -> Result<Option<ClusterId>, DiskError> {
    let value = state.find(Bucket::Meta, ORIGIN_KEY)?;
    let id = value.and_then(|value| value.try_into().ok());
    Ok(id.map(|id| ClusterId::new(u64::from_be_bytes(id))))
}

/// Removes the records of a snapshot that could not be loaded completely.
fn remove_records<B: Backend>(backend: &B) -> Result<(), DiskError> {
    loop {
        let mut batch = WriteBatch::default();
        (backend.snapshot()?).range(Bucket::Key, &[], None, &mut |key, _| {
            batch.delete(Bucket::Key, Bytes::copy_from_slice(key));
            match batch.operations < batch_operations() {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        })?;
        if batch.is_empty() {
            return Ok(());
        }
        backend.commit(&batch)?;
    }
}

struct Replay<'b, B> {
    backend: &'b B,
    target: RestoreTarget,
    /// Times across which the clock was not set back.
    unique_ms: RangeInclusive<u64>,
    /// Records that are not committed yet.
    records: WriteBatch,
    /// Content of the other buckets.
    tables: BTreeMap<Bucket, BTreeMap<Bytes, Bytes>>,
    /// Moment that the replay has reached.
    at: Moment,
    /// Entry and revision of the snapshot. The first segments may repeat changes up to it.
    base: Moment,
    changes: u64,
    is_exact: bool,
    /// Number and bytes of the records since the last compaction.
    uncompacted: (u64, u64),
    is_compaction_due: bool,
}

impl<'b, B: Backend> Replay<'b, B> {
    fn new(backend: &'b B, plan: &RestorePlan) -> Self {
        Self {
            backend,
            target: plan.target,
            unique_ms: plan.unique_ms.clone(),
            records: WriteBatch::default(),
            tables: BTreeMap::new(),
            at: Moment::default(),
            base: Moment::default(),
            changes: 0,
            is_exact: true,
            uncompacted: (0, 0),
            is_compaction_due: false,
        }
    }

    /// Loads a snapshot and returns its header.
    async fn load(
        &mut self,
        store: &impl ObjectStore,
        name: &str,
        on_progress: &mut impl FnMut(RestoreProgress),
    ) -> Result<FileHeader, BackupError> {
        let file = BackupFile::read(store, name.to_owned()).await?;
        file.check_cluster(store).await?;
        let header = file.header;
        let mut parts = read_parts(store, header);
        while let Some(part) = parts.next().await {
            let mut part = part?;
            while let Some(change) = part.next_change()? {
                self.apply(&part, change)?;
            }
            let loaded = part.header.parts + 1;
            on_progress(RestoreProgress::Snapshot(loaded, header.parts));
        }
        (self.at, self.base) = (header.end, header.end);
        (self.changes, self.uncompacted) = (0, (0, 0));
        self.is_exact = !header.is_external;
        Ok(header)
    }

    /// Replays the segments up to the target.
    async fn run(
        &mut self,
        store: &impl ObjectStore,
        base: &FileHeader,
        plan: &RestorePlan,
        on_progress: &mut impl FnMut(RestoreProgress),
    ) -> Result<(), BackupError> {
        let sequences = base.sequence.saturating_add(1)..=plan.last_sequence;
        let names = sequences.map(|sequence| layout::segment(plan.timeline, sequence));
        let (mut files, mut previous) = (read_files(store, names), None);
        while !self.has_reached_target(previous)
            && let Some(mut file) = files.next().await
        {
            if previous.is_none()
                && file.as_ref().is_err_and(BackupError::is_unusable_file)
                && let Some(Ok(next)) = files.next().await
                && next.starts_at(&base.end)
            {
                file = Ok(next);
            }
            let nearest = Some((plan.timeline, self.at));
            let replayed = async {
                let file = file?;
                previous.map_or(Ok(()), |end| file.check_follows(&end))?;
                file.check_history(&base.end)?;
                let header = file.header;
                if header.cluster != base.cluster || header.start.index > self.at.index {
                    return Err(file.invalid());
                }
                Ok((header, self.replay_segment(store, file).await?))
            };
            let (header, flow) = replayed.await.map_err(|error| match error {
                BackupError::Damaged { .. } => BackupError::Unrestorable {
                    reason: format!(
                        "{error}; move it away, and `fatedutl backup list` shows what can be \
                         restored without it"
                    ),
                    nearest,
                },
                error => error,
            })?;
            if flow.is_break() {
                break;
            }
            previous = Some(header.end);
            let counts = [header.sequence, plan.last_sequence].map(|at| at - base.sequence);
            on_progress(RestoreProgress::Segments(counts[0], counts[1]));
            let (records, bytes) = self.uncompacted;
            if self.is_compaction_due
                && (records >= fated_core::bound!("restore uncompacted", UNCOMPACTED_RECORDS_MAX)
                    || bytes >= UNCOMPACTED_BYTES_MAX)
            {
                self.compact()?;
            }
        }
        Ok(())
    }

    /// Returns true if no segment after the one that ends at `replayed` is needed.
    fn has_reached_target(&self, replayed: Option<Moment>) -> bool {
        match self.target {
            RestoreTarget::Latest => false,
            RestoreTarget::Revision(revision) => self.at.revision >= revision,
            // The segment that reaches a snapshot may have later entries with the same time.
            RestoreTarget::Time(time_ms) => {
                replayed.is_some_and(|end| end.time_ms >= time_ms && end.index >= self.base.index)
            }
        }
    }

    /// Replays a segment. Breaks if the target is within it.
    async fn replay_segment(
        &mut self,
        store: &impl ObjectStore,
        mut file: BackupFile,
    ) -> Result<ControlFlow<()>, BackupError> {
        let header = file.header;
        if header.end.index <= self.base.index && header.end.time_ms <= self.base.time_ms {
            return Ok(ControlFlow::Continue(()));
        }
        let flow = match header.parts {
            0 => self.replay_entries(&mut file)?,
            _ => self.replay_parts(store, &header).await?,
        };
        if flow.is_continue() {
            if self.at.revision != header.end.revision {
                return Err(file.invalid());
            }
            self.at.time_ms = header.end.time_ms;
            self.at.index = header.end.index;
        }
        Ok(flow)
    }

    fn replay_entries(&mut self, file: &mut BackupFile) -> Result<ControlFlow<()>, BackupError> {
        let Moment {
            mut index,
            mut time_ms,
            ..
        } = file.header.start;
        while let Some(change) = file.next_change()? {
            if let Change::Entry(entries, millis) = change {
                index = index.saturating_add(entries);
                time_ms = time_ms.saturating_add(millis);
            }
            if index <= self.base.index {
                continue;
            }
            let is_past = match (self.target, &change) {
                (RestoreTarget::Latest, _) => false,
                (RestoreTarget::Time(target), _) => self.is_after(time_ms, target)?,
                (RestoreTarget::Revision(target), Change::Put(Bucket::Key, key, _)) => {
                    file.revision_of(key)? > target
                }
                // The mark of recorded writers follows the first revision that has one. A client
                // saves a lease within a revision, before the first key that is attached to it.
                (RestoreTarget::Revision(_), Change::Put(Bucket::Meta | Bucket::Lease, ..)) => {
                    false
                }
                (RestoreTarget::Revision(target), _) => self.at.revision >= target,
            };
            if is_past {
                return Ok(ControlFlow::Break(()));
            }
            (self.at.index, self.at.time_ms) = (index, time_ms);
            self.apply(file, change)?;
        }
        Ok(match self.target {
            RestoreTarget::Revision(target) if self.at.revision >= target => ControlFlow::Break(()),
            RestoreTarget::Time(target) if self.is_after(file.header.end.time_ms, target)? => {
                ControlFlow::Break(())
            }
            _ => ControlFlow::Continue(()),
        })
    }

    /// Returns true if the next moment is after the target. Fails if the target lies in a jump of
    /// the clock, because the changes with wrong times may have been made on either side of it.
    fn is_after(&self, next_ms: u64, target_ms: u64) -> Result<bool, BackupError> {
        let is_unique = |time_ms: u64| self.unique_ms.contains(&time_ms);
        if next_ms <= target_ms || (is_unique(self.at.time_ms) && is_unique(next_ms)) {
            return Ok(next_ms > target_ms);
        }
        Err(BackupError::Unrestorable {
            reason: format!(
                "the revision at {} is unknown, because a clock was wrong: the backup jumps from \
                 {} to {}, and another timeline repeats one of these times; give --to-revision",
                time_text(target_ms),
                self.at,
                time_text(next_ms)
            ),
            nearest: None,
        })
    }

    /// Replays changes that were read from the store. They have no times, and the leases and users
    /// are those of their end.
    async fn replay_parts(
        &mut self,
        store: &impl ObjectStore,
        header: &FileHeader,
    ) -> Result<ControlFlow<()>, BackupError> {
        let (start, end) = (self.at, header.end);
        if let RestoreTarget::Time(target) = self.target
            && target < end.time_ms
        {
            self.is_exact = false;
            if start.revision == end.revision {
                return Ok(ControlFlow::Break(()));
            }
            let is_start_nearer = target - start.time_ms <= end.time_ms - target;
            return Err(BackupError::Unrestorable {
                reason: format!(
                    "the revision at {} is unknown, because the changes between {start} and {end} \
                     were uploaded afterwards; --to-revision restores each of them",
                    time_text(target)
                ),
                nearest: Some((header.timeline, if is_start_nearer { start } else { end })),
            });
        }
        let mut parts = read_parts(store, *header);
        while let Some(part) = parts.next().await {
            let mut part = part?;
            while let Some(change) = part.next_change()? {
                if let Change::Put(Bucket::Key, key, _) = &change {
                    let revision = part.revision_of(key)?;
                    if revision <= start.revision {
                        continue;
                    }
                    if matches!(self.target, RestoreTarget::Revision(last) if revision > last) {
                        self.is_exact = false;
                        return Ok(ControlFlow::Break(()));
                    }
                }
                self.apply(&part, change)?;
            }
        }
        // Leases and users may have changed between the last revision and the end.
        self.is_exact &= self.target != RestoreTarget::Revision(end.revision);
        Ok(ControlFlow::Continue(()))
    }

    fn apply(&mut self, file: &BackupFile, change: Change) -> Result<(), BackupError> {
        self.changes += u64::from(!matches!(change, Change::Entry(..)));
        match change {
            Change::Put(Bucket::Key, key, record) => {
                self.at.revision = file.revision_of(&key)?;
                self.uncompacted.0 += 1;
                self.uncompacted.1 += record.len() as u64;
                self.records.put(Bucket::Key, key, record);
                if self.records.operations >= batch_operations()
                    || self.records.bytes >= BATCH_BYTES
                {
                    self.backend.commit(&mem::take(&mut self.records))?;
                }
            }
            Change::Put(bucket, key, value) => {
                self.is_compaction_due |= bucket == Bucket::Meta;
                // A slice would keep the whole file in memory.
                let [key, value] = [key, value].map(|bytes| Bytes::copy_from_slice(&bytes));
                self.table(bucket).insert(key, value);
            }
            Change::Delete(bucket, key) => drop(self.table(bucket).remove(&key)),
            Change::Clear(bucket) => self.table(bucket).clear(),
            Change::Entry(..) => {}
        }
        Ok(())
    }

    fn table(&mut self, bucket: Bucket) -> &mut BTreeMap<Bytes, Bytes> {
        self.tables.entry(bucket).or_default()
    }

    /// Commits the records and completes the latest compaction. Returns the lease of each key.
    fn compact(&mut self) -> Result<BTreeMap<Bytes, i64>, DiskError> {
        let mut batch = mem::take(&mut self.records);
        for (key, value) in self.table(Bucket::Meta) {
            batch.put(Bucket::Meta, key.clone(), value.clone());
        }
        self.backend.commit(&batch)?;
        drop(batch);
        let mut view = View::new(self.backend.clone())?;
        let (mut store, leases) = Store::load_with_leases(&view)?;
        let limits = SliceLimits {
            records: batch_operations(),
            quarters: usize::MAX,
        };
        while store.compaction_running() {
            store.compact_slice(&mut view, limits);
            if let Some(batch) = view.cut() {
                self.backend.commit(&batch)?;
                view.committed()?;
            }
        }
        if let Some(finished) = view.get(Bucket::Meta, FINISHED_KEY)? {
            self.table(Bucket::Meta)
                .insert(FINISHED_KEY.into(), finished);
        }
        (self.uncompacted, self.is_compaction_due) = ((0, 0), false);
        Ok(leases)
    }

    fn finish(
        mut self,
        base: &FileHeader,
        bump: i64,
        skipped: Vec<BackupError>,
    ) -> Result<RestoredState, BackupError> {
        for id in self.compact()?.into_values() {
            let key = Bytes::copy_from_slice(&id.to_be_bytes());
            if !self.table(Bucket::Lease).contains_key(&key)
                && let Some((_, record)) = lease::from_etcd(&key, UNKNOWN_LEASE)
            {
                self.table(Bucket::Lease).insert(key, record);
                self.is_exact = false;
            }
        }
        // The history is the same from every snapshot of the timeline. The rest may not be.
        let mut digest = Digest::EMPTY;
        for number in [base.timeline, self.at.revision.cast_unsigned()] {
            digest.number(number);
        }
        let mut batch = WriteBatch::default();
        for (bucket, table) in mem::take(&mut self.tables) {
            for (key, value) in table {
                digest.number(u64::from(bucket.number()));
                digest.bytes(&key);
                digest.bytes(&value);
                batch.put(bucket, key, value);
            }
        }
        // The import derives the revision from the last record.
        let last = change::last_record(&self.backend.snapshot()?, self.at.revision)?;
        if let Some((key, record)) = last {
            digest.bytes(&record);
            batch.put(Bucket::Key, key, record);
        }
        digest.number(bump.cast_unsigned());
        let mut import = Import::new(self.backend);
        import.add(&batch)?;
        let mut backup = import.finish(bump)?;
        (backup.digest, backup.saved_from) = (digest.value(), base.cluster);
        mark_origin(self.backend, &backup)?;
        Ok(RestoredState {
            backup,
            timeline: base.timeline,
            moment: self.at,
            changes: self.changes,
            is_exact: self.is_exact,
            skipped,
        })
    }
}
