//! Selects the backend of the server and creates the workers for its disk operations.

use std::path::Path;

use fated_core::{
    backend::Backend,
    host::executor::Executor,
    kernel::{DiskError, DiskOp, DiskOutcome, Fault},
};
use fated_lmdb::Lmdb;

use crate::host::{
    io_queues::{IoWorker, IoWorkers},
    metrics::Metrics,
    wal::{SegmentWorker, WalDir, WalWriter},
};

/// Backend of the server.
pub(crate) type Store = Lmdb;

/// Opens the backend.
pub(crate) fn open_store(directory: &Path) -> Result<Store, Fault> {
    Ok(Lmdb::open(directory)?)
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
