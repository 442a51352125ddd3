//! Selects the backend of the server and creates the workers for its disk operations.

use std::path::Path;

use fated_core::{
    backend::Backend,
    host::executor::Executor,
    kernel::{DiskError, DiskOp, DiskOutcome, Fault},
};
use fated_lmdb::{DataFormat, Lmdb};
use fated_platform::{crash, restart};
use serde_json::json;

use crate::host::{
    io_queues::{IoWorker, IoWorkers},
    log::Log,
    metrics::Metrics,
    wal::{SegmentWorker, WalDir, WalWriter},
};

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
    let store = Lmdb::open_with_quota(directory, quota)?;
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
        Err(error) if error.is_shortage() => {
            let message = "cannot convert the store to data format 2, so its records have no \
                           checksums; the next start tries again";
            log.warn(message, &[("error", json!(error.to_string()))]);
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Creates the workers for operations on the log and the backend.
pub(crate) fn io_queues(wal: &WalDir, store: &Store, metrics: &Metrics) -> IoWorkers {
    let io_queues = Executor::new(store.clone());
    IoWorkers {
        wal: Box::new(WalWriter::new(wal.clone(), metrics.clone())),
        keep: Box::new(SegmentWorker::new(wal.clone())),
        backend: Box::new(StoreWorker(io_queues.clone())),
        snapshot: Box::new(StoreWorker(io_queues)),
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
