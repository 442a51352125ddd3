//! Selects the backend of the server and creates the workers for its disk operations.

use std::{path::Path, pin::Pin};

use fated_backup::{BackupError, PinLimit};
use fated_core::{
    backend::Backend,
    host::executor::Executor,
    kernel::{DiskError, DiskOp, DiskOutcome, Fault},
};
use fated_lmdb::{DataFormat, Lmdb, available_bytes};
use fated_platform::{crash, restart};
use serde_json::json;
use tokio::sync::watch;

use crate::host::{
    io_queues::{IoWorker, IoWorkers},
    log::Log,
    metrics::Metrics,
    wal::{SegmentWorker, WalDir, WalWriter},
};

/// Free space below which pinned snapshots may be released. Leaves room for several commits and log
/// segments.
const LOW_SPACE_BYTES: u64 = 128 << 20;
/// Divisor for the share of the free space that may be lost beside pinned snapshots even below
/// `LOW_SPACE_BYTES`, so that a member with a nearly full disk can still provide a backup.
const TOLERATED_LOSS_SHARE: u64 = 8;
/// Divisor for the share of the free space at a release that later snapshots must leave free. A few
/// more attempts fit above it.
const RESERVED_SHARE: u64 = 2;

/// Backend of the server.
pub(crate) type Store = Lmdb;

/// Opens the backend, and converts it to the current data format. Warns if it cannot grow to the
/// quota, which a negative value disables.
///
/// Opening checks all pages. The node verifies the records of the keys and their digest while it
/// loads them.
pub(crate) fn open_store(directory: &Path, quota_bytes: i64, log: &Log) -> Result<Store, Fault> {
    let quota = u64::try_from(quota_bytes).ok();
    // The signal handlers of a program that embeds the server are its own.
    if restart::is_prepared() {
        crash::install(Some(&directory.join("DAMAGED")));
    }
    let store = Lmdb::open_keeping_older(directory, quota)?;
    add_checksums(&store, log)?;
    if quota.is_some_and(|quota| store.capacity_bytes() < quota) {
        let message = "the address space of the process limits the store to less than the quota, \
                       and the member stops if the store reaches that size; raise the limit \
                       (ulimit -v or -l), or lower --quota-backend-bytes";
        let fields = [
            ("store-bytes-max", json!(store.capacity_bytes())),
            ("quota-backend-bytes", json!(quota_bytes)),
        ];
        log.warn(message, &fields);
    }
    Ok(store)
}

/// Converts a store or a sealed snapshot of data format 1. If there is no space for the copy, the
/// member runs without checksums, so that an operator can free space by a compaction.
fn add_checksums(store: &Store, log: &Log) -> Result<(), Fault> {
    let is_plain = store.data_format() == DataFormat::Plain;
    if is_plain {
        log.info("converting the store to data format 2", &[]);
    }
    match store.convert(DataFormat::Checksummed) {
        Ok(()) if is_plain => log.info("converted the store to data format 2", &[]),
        Ok(()) => {}
        Err(error) if error.is_shortage() && (is_plain || store.sealed()?.is_some()) => {
            let message = "cannot convert the store to data format 2, so its records have no \
                           checksums; the next start tries again";
            log.warn(message, &[("error", json!(error.to_string()))]);
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Creates the workers for operations on the log and the backend, and the limit for the backup.
pub(crate) fn io_queues(
    wal: &WalDir,
    store: &Store,
    metrics: &Metrics,
    log: &Log,
) -> (IoWorkers, UploadPins) {
    metrics.set_data_format(store.data_format());
    let io_queues = Executor::new(store.clone());
    let pins = UploadPins {
        released: watch::Sender::new(false),
        store: store.clone(),
    };
    let workers = IoWorkers {
        wal: Box::new(WalWriter::new(wal.clone(), metrics.clone())),
        keep: Box::new(SegmentWorker::new(wal.clone())),
        backend: Box::new(CommitWorker {
            executor: io_queues.clone(),
            uploads: pins.clone(),
            budget: PinBudget::default(),
            metrics: metrics.clone(),
            log: log.clone(),
        }),
        snapshot: Box::new(StoreWorker(io_queues)),
    };
    (workers, pins)
}

/// Lets `CommitWorker` count and release the snapshots that the backup has pinned.
#[derive(Clone, Debug)]
pub(crate) struct UploadPins {
    /// Whether an upload has ever been cancelled. Each pinned snapshot has a receiver.
    released: watch::Sender<bool>,
    store: Store,
}

impl PinLimit for UploadPins {
    fn exceeded(&self) -> Pin<Box<dyn Future<Output = BackupError>>> {
        let mut released = self.released.subscribe();
        // The uploader repeats its attempts, and each one would take its share of the free space.
        let was_released = *released.borrow();
        let is_refused =
            was_released && growth_bytes(&self.store).is_some_and(|free| free < LOW_SPACE_BYTES);
        Box::pin(async move {
            if !is_refused {
                let _ = released.changed().await;
            }
            let reason = "the disk of the member is nearly full, so the store cannot be uploaded; \
                          free space on this file system, or enlarge it";
            BackupError::Local(reason.to_owned())
        })
    }
}

/// Returns the bytes by which the file of the store can grow, unless its disk has failed. Under
/// `ulimit -v`, the memory map can be full before the file system.
fn growth_bytes(store: &Store) -> Option<u64> {
    let file_bytes = store.size().ok()?.file_bytes;
    let unused_map_bytes = store.capacity_bytes().saturating_sub(file_bytes);
    let free_bytes = available_bytes(store.dir()).ok()?;
    Some(free_bytes.unwrap_or(u64::MAX).min(unused_map_bytes))
}

/// Limits the free space that is lost while snapshots are pinned.
#[derive(Default)]
struct PinBudget {
    /// Most free space at a commit since the last one without pinned snapshots.
    free_bytes_max: u64,
    /// Free space below which no snapshot stays pinned across a commit. A release does not shrink
    /// the file, so repeated attempts would otherwise fill the disk.
    reserved_bytes: u64,
}

impl PinBudget {
    /// Records a commit without pinned snapshots. Reads the free space only while a reserve is set.
    fn on_unpinned(&mut self, free_bytes: impl FnOnce() -> Option<u64>) {
        self.free_bytes_max = 0;
        if self.reserved_bytes > 0 && free_bytes().is_some_and(|free| free >= LOW_SPACE_BYTES) {
            self.reserved_bytes = 0;
        }
    }

    /// Records the free space before a commit. Returns true if the snapshots must be released.
    fn on_pinned(&mut self, free_bytes: u64) -> bool {
        self.free_bytes_max = self.free_bytes_max.max(free_bytes);
        if free_bytes >= LOW_SPACE_BYTES {
            self.reserved_bytes = 0;
            return false;
        }
        let tolerated = self.free_bytes_max / TOLERATED_LOSS_SHARE;
        if free_bytes >= self.reserved_bytes && self.free_bytes_max - free_bytes <= tolerated {
            return false;
        }
        self.reserved_bytes = self.reserved_bytes.max(free_bytes / RESERVED_SHARE);
        self.free_bytes_max = 0;
        true
    }
}

/// Runs the backend queue, and releases pinned snapshots before they fill the disk.
///
/// A pinned snapshot keeps commits from reusing pages, and keeps a replaced file on the disk. The
/// quota counts neither, and a slow reader can hold its snapshot for any time.
struct CommitWorker {
    executor: Executor<Store>,
    uploads: UploadPins,
    budget: PinBudget,
    metrics: Metrics,
    log: Log,
}

impl CommitWorker {
    fn maybe_release_snapshots(&mut self) -> Result<(), DiskError> {
        if !self.executor.has_pinned_snapshots() && self.uploads.released.is_closed() {
            let store = self.executor.backend();
            self.budget.on_unpinned(|| growth_bytes(store));
            return Ok(());
        }
        // The commit reports a file system that has failed.
        let Some(free) = growth_bytes(self.executor.backend()) else {
            return Ok(());
        };
        if !self.budget.on_pinned(free) {
            return Ok(());
        }
        let message = "the disk is nearly full, so snapshot downloads and transfers are \
                       cancelled; free space on this file system, enlarge it, or raise ulimit -v";
        self.log.warn(message, &[("free-bytes", json!(free))]);
        // Has no effect without an upload.
        let _ = self.uploads.released.send(true);
        self.executor.release_snapshots()
    }
}

impl IoWorker for CommitWorker {
    fn run(&mut self, op: DiskOp) -> Result<DiskOutcome, DiskError> {
        if matches!(op, DiskOp::Commit { .. }) {
            self.maybe_release_snapshots()?;
        }
        let outcome = self.executor.execute(&op);
        // A snapshot replaces the store by one with checksums, here or during the boot.
        let format = self.executor.backend().data_format();
        self.metrics.set_data_format(format);
        outcome
    }
}

struct StoreWorker<B: Backend>(Executor<B>);

impl<B: Backend> IoWorker for StoreWorker<B>
where
    Executor<B>: Send,
{
    fn run(&mut self, op: DiskOp) -> Result<DiskOutcome, DiskError> {
        self.0.execute(&op)
    }

    fn read_worker(&self) -> Option<Box<dyn IoWorker>> {
        Some(Box::new(Self(self.0.clone())))
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    /// Goal: any number of stalled downloads leaves a reserve, which ends when space is freed.
    /// Method: each commit beside a pinned snapshot takes 1 MiB.
    #[test]
    fn repeated_attempts_leave_a_reserve() {
        let (mut budget, mut free_mib) = (PinBudget::default(), 80_u64);
        for _ in 0..100 {
            while !budget.on_pinned(free_mib << 20) {
                free_mib = free_mib.checked_sub(1).expect("the disk has space");
            }
            budget.on_unpinned(|| Some(free_mib << 20));
        }
        // The first release is at 69 MiB.
        assert_eq!(free_mib, 34);
        for free_bytes in [40 << 20, LOW_SPACE_BYTES, 10 << 20] {
            assert!(!budget.on_pinned(free_bytes), "{free_bytes}");
            budget.on_unpinned(|| Some(free_bytes));
        }
        // The reserve also ends if nothing is pinned while the space is free.
        assert!(!budget.on_pinned(80 << 20) && budget.on_pinned(60 << 20));
        budget.on_unpinned(|| Some(LOW_SPACE_BYTES));
        assert!(!budget.on_pinned(10 << 20));
    }

    /// Goal: an upload counts as pinned until it ends, and a release ends it.
    #[test]
    fn an_upload_is_counted_and_released() {
        let home = tempfile::tempdir().unwrap();
        let pins = UploadPins {
            released: watch::Sender::new(false),
            store: Store::open(home.path()).unwrap(),
        };
        let mut context = Context::from_waker(Waker::noop());
        let mut exceeded = pins.exceeded();
        assert!(exceeded.as_mut().poll(&mut context).is_pending());
        pins.released.send(true).expect("the upload is counted");
        assert!(exceeded.as_mut().poll(&mut context).is_ready());
        drop(exceeded);
        assert!(pins.released.is_closed());
    }
}
