//! Selects the backend of the server and creates the workers for its disk operations.

use std::path::Path;

use fated_core::{
    backend::Backend,
    host::executor::Executor,
    kernel::{DiskError, DiskOp, DiskOutcome, Fault},
};
use fated_lmdb::Lmdb;
use serde_json::json;

use crate::host::{
    io_queues::{IoWorker, IoWorkers},
    log::Log,
    metrics::Metrics,
    wal::{SegmentWorker, WalDir, WalWriter},
};

/// Backend of the server.
pub(crate) type Store = Lmdb;

/// Opens the backend. Warns if it cannot grow to the quota, which a negative value disables.
pub(crate) fn open_store(directory: &Path, quota_bytes: i64, log: &Log) -> Result<Store, Fault> {
    let quota = u64::try_from(quota_bytes).ok();
    let store = Lmdb::open_with_quota(directory, quota)?;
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
