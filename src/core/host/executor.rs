//! Runs the disk operations of the backend, for production threads and for the simulated disk.
//!
//! Clones share their state. One clone runs on the thread of the backend queue, one on that of the
//! snapshot queue, and one on each read worker. A long read of a pinned snapshot locks only that
//! snapshot, so the queues do not block each other.
//!
//! Invariant: `stage` is the decoder of the staged snapshot, from its `StageOpen` until it is
//! sealed or dropped, or a write has failed. A staged snapshot with a failed write cannot be
//! sealed.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;

use crate::{
    apply::reads,
    backend::{
        Backend,
        stream::{self, Decoder},
    },
    kernel::{DiskError, DiskErrorKind, DiskOp, DiskOutcome, SnapshotId, StoreCursor},
    mvcc::RecordCache,
};

/// Executes the operations of `IoQueue::Backend`, `IoQueue::Snapshot` and `IoQueue::Read`.
#[derive(Clone)]
pub struct Executor<B: Backend> {
    backend: B,
    open: Arc<Mutex<BTreeMap<SnapshotId, PinnedSnapshot<B>>>>,
    stage: Arc<Mutex<Option<(SnapshotId, Decoder)>>>,
    /// Locked from before a read takes its snapshot, so that it never gets a replaced record. A
    /// worker that finds it locked reads without it.
    cache: Arc<Mutex<RecordCache>>,
}

type PinnedSnapshot<B> = Arc<Mutex<<B as Backend>::Snapshot>>;

impl<B: Backend> Executor<B> {
    /// Creates an executor without pinned or staged snapshots.
    pub fn new(backend: B) -> Self {
        Self {
            backend,
            open: Arc::default(),
            stage: Arc::default(),
            cache: Arc::default(),
        }
    }

    /// Returns the backend.
    pub fn backend(&self) -> &B {
        &self.backend
    }

    /// Returns true if a snapshot is pinned for a download or a transfer.
    #[doc(hidden)]
    pub fn has_pinned_snapshots(&self) -> bool {
        !lock(&self.open).is_empty()
    }

    /// Releases all pinned snapshots. Their further reads fail with `Missing`, which ends the
    /// download or the transfer.
    #[doc(hidden)]
    pub fn release_snapshots(&self) -> Result<(), DiskError> {
        lock(&self.open).clear();
        self.backend.remove_replaced()
    }

    /// Runs one operation to completion. The caller preserves the order of submission within each
    /// I/O queue.
    pub fn execute(&self, op: &DiskOp) -> Result<DiskOutcome, DiskError> {
        match op {
            DiskOp::WalPrepare { .. } | DiskOp::WalWrite { .. } | DiskOp::WalRemove { .. } => {
                Err(DiskError::new(
                    DiskErrorKind::Io,
                    format!("the backend cannot execute queue {:?}", op.queue()),
                ))
            }
            DiskOp::Commit { batch } => self.backend.commit(batch).map(DiskOutcome::Backend),
            DiskOp::Defragment { bytes_max } => {
                let done = self.backend.defragment_part(*bytes_max)?;
                Ok(done.map_or(DiskOutcome::Defragmentation, DiskOutcome::Backend))
            }
            DiskOp::RemoveReplaced => self.remove_replaced(),
            DiskOp::SnapshotOpen { id } => self.snapshot_open(*id),
            DiskOp::SnapshotRead {
                id,
                cursor,
                bytes_max,
            } => self.snapshot_read(*id, cursor.as_ref(), *bytes_max),
            DiskOp::SnapshotClose { id } => {
                lock(&self.open).remove(id);
                // This may have been the last reader of a replaced file.
                self.remove_replaced()
            }
            DiskOp::StageOpen { id } => self.drop_if_full(*id, self.stage_open(*id)),
            DiskOp::StageWrite { id, data } => self.drop_if_full(*id, self.stage_write(*id, data)),
            DiskOp::StageSeal { id } => self.drop_if_full(*id, self.stage_seal(*id)),
            DiskOp::StageInstall { id } => {
                let mut cache = lock(&self.cache);
                *cache = RecordCache::default();
                self.backend.stage_install(*id).map(DiskOutcome::Backend)
            }
            DiskOp::StageDrop { id } => {
                lock(&self.stage).take_if(|(staged, _)| staged == id);
                self.backend.stage_drop(*id).map(|()| DiskOutcome::Done)
            }
            DiskOp::Read { read } => {
                let mut cache = read
                    .uses_cache()
                    .then(|| self.cache.try_lock().ok())
                    .flatten();
                let outcome = reads::execute(&self.backend, read, cache.as_deref_mut())?;
                Ok(DiskOutcome::Read(Box::new(outcome)))
            }
        }
    }

    fn remove_replaced(&self) -> Result<DiskOutcome, DiskError> {
        self.backend.remove_replaced().map(|()| DiskOutcome::Done)
    }

    fn snapshot_open(&self, id: SnapshotId) -> Result<DiskOutcome, DiskError> {
        let snapshot = self.backend.snapshot()?;
        let bytes_estimate = stream::bytes_estimate(&snapshot)?;
        let before = lock(&self.open).insert(id, Arc::new(Mutex::new(snapshot)));
        assert!(before.is_none(), "snapshot {id} was opened twice");
        Ok(DiskOutcome::SnapshotOpened { bytes_estimate })
    }

    fn snapshot_read(
        &self,
        id: SnapshotId,
        cursor: Option<&StoreCursor>,
        bytes_max: usize,
    ) -> Result<DiskOutcome, DiskError> {
        let pinned = lock(&self.open).get(&id).cloned();
        let pinned = pinned.ok_or_else(|| missing("pinned", id))?;
        let (data, next) = stream::read_chunk(&*lock(&pinned), cursor, bytes_max)?;
        Ok(DiskOutcome::SnapshotChunk { data, next })
    }

    /// Discards a staged snapshot that has filled the disk. The error halts the member, so no
    /// `StageDrop` follows.
    fn drop_if_full(
        &self,
        id: SnapshotId,
        result: Result<DiskOutcome, DiskError>,
    ) -> Result<DiskOutcome, DiskError> {
        if matches!(&result, Err(error) if error.kind == DiskErrorKind::Full) {
            // After a failure, the next start removes it.
            let _ = self.backend.stage_drop(id);
        }
        result
    }

    fn stage_open(&self, id: SnapshotId) -> Result<DiskOutcome, DiskError> {
        let mut stage = lock(&self.stage);
        *stage = None;
        self.backend.stage_open(id)?;
        *stage = Some((id, Decoder::new()));
        Ok(DiskOutcome::Done)
    }

    fn stage_write(&self, id: SnapshotId, data: &Bytes) -> Result<DiskOutcome, DiskError> {
        let mut stage = lock(&self.stage);
        let decoder = match &mut *stage {
            Some((staged, decoder)) if *staged == id => decoder,
            Some(_) | None => return Err(missing("staged", id)),
        };
        decoder.push(data)?;
        let batch = decoder.take();
        let written = if batch.is_empty() {
            Ok(())
        } else {
            self.backend.stage_write(id, &batch)
        };
        if written.is_err() {
            // The snapshot is incomplete, so it must not be sealed.
            *stage = None;
        }
        written.map(|()| DiskOutcome::Done)
    }

    fn stage_seal(&self, id: SnapshotId) -> Result<DiskOutcome, DiskError> {
        let (_, decoder) = lock(&self.stage)
            .take_if(|(staged, _)| *staged == id)
            .ok_or_else(|| missing("staged", id))?;
        decoder.finish()?;
        self.backend.stage_seal(id)?;
        Ok(DiskOutcome::Done)
    }
}

impl<B: Backend> fmt::Debug for Executor<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let open: Vec<SnapshotId> = lock(&self.open).keys().copied().collect();
        f.debug_struct("Executor")
            .field("open", &open)
            .finish_non_exhaustive()
    }
}

fn missing(what: &str, id: SnapshotId) -> DiskError {
    DiskError::new(
        DiskErrorKind::Missing,
        format!("no snapshot {id} is {what}"),
    )
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder of the lock panics")
}
