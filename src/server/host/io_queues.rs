//! I/O queues. Each has its own thread, which runs the operations in order and reports each ticket
//! exactly once.

use std::{
    fmt, io,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
        mpsc::{Sender, channel},
    },
    thread,
};

use fated_core::kernel::{DiskError, DiskErrorKind, DiskOp, DiskOutcome, Event, IoQueue, Ticket};
use tokio::sync::mpsc::UnboundedSender;

use super::metrics::{DiskMeasurement, Metrics};

/// Runs the operations of an I/O queue on its thread.
pub trait IoWorker: Send {
    /// Runs one operation to completion.
    fn run(&mut self, op: DiskOp) -> Result<DiskOutcome, DiskError>;
}

/// The workers of the four I/O queues.
pub struct IoWorkers {
    /// Appends to the log.
    pub wal: Box<dyn IoWorker>,
    /// Creates and removes log segments.
    pub keep: Box<dyn IoWorker>,
    /// Commits to the live backend.
    pub backend: Box<dyn IoWorker>,
    /// Reads and stages snapshots.
    pub snapshot: Box<dyn IoWorker>,
}

/// Handles to the running I/O queues.
#[derive(Debug)]
pub(super) struct IoQueues {
    wal: IoQueueHandle,
    segments: IoQueueHandle,
    backend: IoQueueHandle,
    snapshot: IoQueueHandle,
}

/// Handle to one running I/O queue.
#[derive(Debug)]
struct IoQueueHandle {
    operations: Sender<(Ticket, DiskOp)>,
    worker: Arc<Mutex<QueueWorker>>,
    /// Number of submitted operations whose completion has not been reported yet.
    in_flight: Arc<AtomicUsize>,
}

/// The worker of an I/O queue, with the error that stopped it.
struct QueueWorker {
    inner: Box<dyn IoWorker>,
    failure: Option<DiskError>,
    metrics: Metrics,
}

impl IoQueues {
    /// Starts the threads. They end when the returned value is dropped.
    pub(super) fn start(
        workers: IoWorkers,
        events: &UnboundedSender<Event>,
        metrics: &Metrics,
    ) -> io::Result<Self> {
        let start = |name, inner| start(name, inner, events.clone(), metrics.clone());
        Ok(Self {
            wal: start("wal", workers.wal)?,
            segments: start("keep", workers.keep)?,
            backend: start("backend", workers.backend)?,
            snapshot: start("snapshot", workers.snapshot)?,
        })
    }

    pub(super) fn submit(&self, ticket: Ticket, op: DiskOp) {
        let queue = match op.queue() {
            IoQueue::Wal => &self.wal,
            IoQueue::Segments => &self.segments,
            IoQueue::Backend => &self.backend,
            IoQueue::Snapshot => &self.snapshot,
        };
        queue.submit(ticket, op);
    }

    /// Returns true if the completion of all operations on the log's queue has been reported.
    pub(super) fn wal_is_idle(&self) -> bool {
        self.wal.in_flight.load(Ordering::Acquire) == 0
    }

    /// Runs a log write on the calling thread. The queue of the log must be idle.
    pub(super) fn write_inline(&self, op: DiskOp) -> Result<DiskOutcome, DiskError> {
        assert!(
            self.wal_is_idle(),
            "inline write while the WAL queue is busy"
        );
        lock(&self.wal.worker).run(op)
    }
}

impl IoQueueHandle {
    fn submit(&self, ticket: Ticket, op: DiskOp) {
        self.in_flight.fetch_add(1, Ordering::AcqRel);
        // The thread of an I/O queue ends only with the process or after a panic, which is a bug.
        self.operations
            .send((ticket, op))
            .expect("the I/O thread runs until the host is dropped");
    }
}

impl QueueWorker {
    fn run(&mut self, op: DiskOp) -> Result<DiskOutcome, DiskError> {
        let queue = op.queue();
        let is_defragment = matches!(op, DiskOp::Defragment { .. });
        let start_time = self.metrics.uptime();
        let outcome = match &self.failure {
            // Operations after a failed one do not run, because they would leave a gap.
            Some(error) => Err(DiskError::clone(error)),
            None => self
                .metrics
                .measure_disk_op(DiskMeasurement::for_op(&op), || self.inner.run(op)),
        };
        if is_defragment {
            let is_complete = !matches!(outcome, Ok(DiskOutcome::Defragmentation));
            self.metrics.on_defragmentation(start_time, is_complete);
        }
        // A defragmentation without space for its copy has not changed the store.
        if let Err(error) = &outcome
            && queue != IoQueue::Snapshot
            && !(is_defragment && error.kind == DiskErrorKind::Full)
        {
            self.failure = Some(error.clone());
        }
        outcome
    }
}

impl fmt::Debug for QueueWorker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker")
            .field("failed", &self.failure)
            .finish_non_exhaustive()
    }
}

fn start(
    name: &str,
    inner: Box<dyn IoWorker>,
    events: UnboundedSender<Event>,
    metrics: Metrics,
) -> io::Result<IoQueueHandle> {
    let (operations, receiver) = channel::<(Ticket, DiskOp)>();
    let failure = None;
    let worker = QueueWorker {
        inner,
        failure,
        metrics,
    };
    let queue = IoQueueHandle {
        operations,
        worker: Arc::new(Mutex::new(worker)),
        in_flight: Arc::default(),
    };
    let (worker, in_flight) = (Arc::clone(&queue.worker), Arc::clone(&queue.in_flight));
    thread::Builder::new()
        .name(format!("io-{name}"))
        .spawn(move || {
            while let Ok((ticket, op)) = receiver.recv() {
                let outcome = lock(&worker).run(op);
                if events.send(Event::DiskDone { ticket, outcome }).is_err() {
                    return; // the event loop has ended
                }
                // Decremented after the event is sent, so that `write_inline` cannot report a later
                // write first.
                in_flight.fetch_sub(1, Ordering::AcqRel);
            }
        })?;
    Ok(queue)
}

fn lock(worker: &Mutex<QueueWorker>) -> MutexGuard<'_, QueueWorker> {
    worker.lock().expect("the lock is not poisoned")
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    };

    use fated_core::kernel::{DiskErrorKind, SegmentId};
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;

    /// A worker that fails only its second operation.
    struct FailsSecondOperation(Arc<AtomicU32>);

    impl IoWorker for FailsSecondOperation {
        fn run(&mut self, _op: DiskOp) -> Result<DiskOutcome, DiskError> {
            match self.0.fetch_add(1, Ordering::Relaxed) {
                1 => Err(DiskError::new(DiskErrorKind::Io, "hiccup")),
                _ => Ok(DiskOutcome::Done),
            }
        }
    }

    /// Goal: no operation runs after a failed one. Method: submit four operations of which the
    /// second fails, and count the calls of the worker.
    #[test]
    fn an_io_queue_stops_after_a_failure() {
        let runs = Arc::new(AtomicU32::new(0));
        let (events, mut done) = unbounded_channel();
        let queue = start(
            "test",
            Box::new(FailsSecondOperation(Arc::clone(&runs))),
            events,
            Metrics::default(),
        );
        let queue = queue.unwrap();
        for number in 1..=4 {
            let before = SegmentId::new(number);
            queue.submit(Ticket::new(number), DiskOp::WalRemove { before });
        }
        let outcomes: Vec<bool> = (0..4)
            .map(|_| match done.blocking_recv() {
                Some(Event::DiskDone { outcome, .. }) => outcome.is_ok(),
                other => panic!("a queue answers {other:?}"),
            })
            .collect();
        assert_eq!(outcomes, [true, false, false, false]);
        assert_eq!(runs.load(Ordering::Relaxed), 2);
    }
}
