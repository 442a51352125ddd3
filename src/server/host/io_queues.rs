//! I/O queues. Each has its own thread, which runs the operations in order and reports each ticket
//! exactly once. The read queue has several threads, of which any idle one runs the next operation.

mod channel;

use std::{
    fmt, io,
    num::NonZero,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    task::Waker,
    thread,
    time::{Duration, Instant},
};

use fated_core::kernel::{DiskError, DiskErrorKind, DiskOp, DiskOutcome, Event, IoQueue, Ticket};
use tokio::sync::mpsc::UnboundedSender;

use self::channel::OperationChannel;
use super::{
    metrics::{DiskMeasurement, Metrics},
    time_slice,
};

/// Maximum number of read workers. The event loop copies the index entries for all of them.
const READ_WORKERS_MAX: usize = 4;
/// Time for which the exit of the process waits for a log write. Suffices for the largest round on
/// a disk with 2 MB/s that also creates a segment and commits the store.
const LAST_WRITE_TIME_MAX: Duration = Duration::from_secs(10);

/// Runs the operations of an I/O queue on its thread.
pub trait IoWorker: Send {
    /// Runs one operation to completion.
    fn run(&mut self, op: DiskOp) -> Result<DiskOutcome, DiskError>;

    /// Returns a further worker for `IoQueue::Read` on the same backend. Called on the worker of
    /// the snapshot queue. If it returns `None`, that worker runs the reads itself.
    fn read_worker(&self) -> Option<Box<dyn IoWorker>> {
        None
    }
}

/// The workers of the I/O queues.
pub struct IoWorkers {
    /// Appends to the log.
    pub wal: Box<dyn IoWorker>,
    /// Creates and removes log segments.
    pub keep: Box<dyn IoWorker>,
    /// Commits to the live backend.
    pub backend: Box<dyn IoWorker>,
    /// Reads and stages snapshots, and provides the read workers.
    pub snapshot: Box<dyn IoWorker>,
}

/// Handles to the running I/O queues.
#[derive(Debug)]
pub(super) struct IoQueues {
    wal: IoQueueHandle,
    segments: IoQueueHandle,
    backend: IoQueueHandle,
    snapshot: IoQueueHandle,
    reads: ReadWorkers,
}

/// Threads of `IoQueue::Read`. Dropping it waits for them, because a read of a cancelled call may
/// still run and would keep the store open after the member has stopped.
#[derive(Debug, Default)]
struct ReadWorkers {
    /// Common queue of the threads. `None` if there are none.
    operations: Option<OperationChannel>,
    threads: Vec<IoThread>,
}

/// Joins the thread of a queue when dropped, unless the thread was detached. A struct must declare
/// it after the channel, because only the drop of the channel ends the thread.
#[derive(Debug)]
struct IoThread(Option<thread::JoinHandle<()>>);

impl Drop for IoThread {
    fn drop(&mut self) {
        if let Some(thread) = self.0.take() {
            // The thread has already reported its panic.
            let _ = thread.join();
        }
    }
}

/// Handle to one running I/O queue.
#[derive(Debug)]
struct IoQueueHandle {
    operations: OperationChannel,
    worker: Arc<Mutex<QueueWorker>>,
    /// Number of submitted operations whose completion has not been reported yet.
    in_flight: Arc<AtomicUsize>,
    thread: IoThread,
}

/// The worker of an I/O queue, with the error that stopped it.
struct QueueWorker {
    inner: Box<dyn IoWorker>,
    failure: Option<DiskError>,
    metrics: Metrics,
    /// Start of the first part of the running defragmentation.
    defragmenting_since: Option<Instant>,
}

impl IoQueues {
    /// Starts the threads. Dropping the returned value ends them and waits for them.
    pub(super) fn start(
        workers: IoWorkers,
        events: &UnboundedSender<Event>,
        metrics: &Metrics,
    ) -> io::Result<Self> {
        let start = |name, inner| start(name, inner, events.clone(), metrics.clone());
        let cores = thread::available_parallelism().map_or(1, NonZero::get);
        let readers = (0..read_worker_count(cores)).map_while(|_| workers.snapshot.read_worker());
        Ok(Self {
            reads: start_read_workers(readers.collect(), events)?,
            wal: start("wal", workers.wal)?,
            segments: start("keep", workers.keep)?,
            backend: start("backend", workers.backend)?,
            snapshot: start("snapshot", workers.snapshot)?,
        })
    }

    /// Lets the threads that write outlive this value. Waits for the log first, because a member
    /// whose last write is incomplete cannot lead until other members have reported their logs.
    pub(super) fn detach_writers(&mut self) {
        self.wal.finish(LAST_WRITE_TIME_MAX);
        for queue in [
            &mut self.wal,
            &mut self.segments,
            &mut self.backend,
            &mut self.snapshot,
        ] {
            drop(queue.thread.0.take());
        }
    }

    /// Queues an operation. If a waker is returned, the operation may not start before its use.
    #[must_use]
    pub(super) fn submit(&self, ticket: Ticket, op: DiskOp) -> Option<Waker> {
        let queue = match op.queue() {
            IoQueue::Wal => &self.wal,
            IoQueue::Segments => &self.segments,
            IoQueue::Backend => &self.backend,
            IoQueue::Snapshot => &self.snapshot,
            IoQueue::Read => match &self.reads.operations {
                Some(reads) => return reads.send(ticket, op),
                None => &self.snapshot,
            },
        };
        queue.submit(ticket, op)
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
    fn submit(&self, ticket: Ticket, op: DiskOp) -> Option<Waker> {
        self.in_flight.fetch_add(1, Ordering::AcqRel);
        self.operations.send(ticket, op)
    }

    /// Closes the queue, and waits at most `limit` for the end of its thread.
    fn finish(&self, limit: Duration) {
        drop(self.operations.clone());
        let start_time = Instant::now();
        let is_running = || self.thread.0.as_ref().is_some_and(|it| !it.is_finished());
        while is_running() && start_time.elapsed() < limit {
            thread::sleep(Duration::from_millis(1));
        }
    }
}

impl QueueWorker {
    fn run(&mut self, op: DiskOp) -> Result<DiskOutcome, DiskError> {
        let queue = op.queue();
        let is_defragment = matches!(op, DiskOp::Defragment { .. });
        if is_defragment {
            self.defragmenting_since.get_or_insert_with(Instant::now);
        } else if matches!(op, DiskOp::StageInstall { .. }) {
            self.defragmenting_since = None; // An installation ends a defragmentation early.
        }
        let outcome = match &self.failure {
            // Operations after a failed one do not run, because they would leave a gap.
            Some(error) => Err(DiskError::clone(error)),
            None => self
                .metrics
                .measure_disk_op(DiskMeasurement::for_op(&op), || {
                    run_op(&mut *self.inner, op)
                }),
        };
        let is_last_part = is_defragment && !matches!(outcome, Ok(DiskOutcome::Defragmentation));
        if let Some(start_time) = self.defragmenting_since.take_if(|_| is_last_part) {
            self.metrics.on_defragmentation(start_time.elapsed());
        }
        // A defragmentation without resources for its copy has not changed the store.
        if let Err(error) = &outcome
            && queue != IoQueue::Snapshot
            && queue != IoQueue::Read
            && !(is_defragment && error.is_shortage())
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

/// Runs an operation. In a program that unwinds, a panic becomes an error that halts the member,
/// which would otherwise wait forever for the ticket.
fn run_op(worker: &mut dyn IoWorker, op: DiskOp) -> Result<DiskOutcome, DiskError> {
    catch_unwind(AssertUnwindSafe(|| worker.run(op))).unwrap_or_else(|_| {
        let detail = "a disk operation has panicked, which may be a bug and no fault of the disk";
        Err(DiskError::new(DiskErrorKind::Io, detail))
    })
}

fn start(
    name: &str,
    inner: Box<dyn IoWorker>,
    events: UnboundedSender<Event>,
    metrics: Metrics,
) -> io::Result<IoQueueHandle> {
    let receiver = OperationChannel::default();
    let failure = None;
    let worker = QueueWorker {
        inner,
        failure,
        metrics,
        defragmenting_since: None,
    };
    let mut queue = IoQueueHandle {
        operations: receiver.clone(),
        worker: Arc::new(Mutex::new(worker)),
        in_flight: Arc::default(),
        thread: IoThread(None),
    };
    let (worker, in_flight) = (Arc::clone(&queue.worker), Arc::clone(&queue.in_flight));
    let thread = thread::Builder::new()
        .name(format!("io-{name}"))
        .spawn(move || {
            while let Some((ticket, op)) = receiver.receive() {
                let outcome = lock(&worker).run(op);
                if events.send(Event::DiskDone { ticket, outcome }).is_err() {
                    return; // the event loop has ended
                }
                // Decremented after the event is sent, so that `write_inline` cannot report a later
                // write first.
                in_flight.fetch_sub(1, Ordering::AcqRel);
            }
        })?;
    queue.thread.0 = Some(thread);
    Ok(queue)
}

/// Returns the number of read workers. Half of the cores remain for the other threads.
fn read_worker_count(cores: usize) -> usize {
    (cores / 2).clamp(1, READ_WORKERS_MAX)
}

/// Starts a thread for each worker.
fn start_read_workers(
    workers: Vec<Box<dyn IoWorker>>,
    events: &UnboundedSender<Event>,
) -> io::Result<ReadWorkers> {
    let mut started = ReadWorkers::default();
    for (number, mut worker) in workers.into_iter().enumerate() {
        let receiver = started.operations.get_or_insert_default().clone();
        let events = events.clone();
        let thread = thread::Builder::new()
            .name(format!("io-read-{number}"))
            .spawn(move || {
                // Writes and small reads go first if the cores are busy.
                fated_platform::lower_thread_priority();
                while let Some((ticket, op)) = receiver.receive() {
                    // Before pages, this would raise the 99th percentile of Kubernetes' lists.
                    if matches!(&op, DiskOp::Read { read } if read.is_bulk()) {
                        time_slice::maybe_yield();
                    }
                    let outcome = run_op(&mut *worker, op);
                    if events.send(Event::DiskDone { ticket, outcome }).is_err() {
                        return; // the event loop has ended
                    }
                }
            })?;
        started.threads.push(IoThread(Some(thread)));
    }
    Ok(started)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the lock is not poisoned")
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    };

    use fated_core::kernel::{SegmentId, SnapshotId};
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

    /// A worker that fails each operation, but only once a second worker runs one too.
    struct FailsInPairs(Arc<std::sync::Barrier>);

    impl IoWorker for FailsInPairs {
        fn run(&mut self, _op: DiskOp) -> Result<DiskOutcome, DiskError> {
            self.0.wait();
            Err(DiskError::new(DiskErrorKind::Corrupt, "removed"))
        }
    }

    /// Goal: read workers run concurrently, continue after a failure, report each ticket once, and
    /// end with their queue.
    #[tokio::test]
    async fn read_workers_run_concurrently() {
        let barrier = Arc::new(std::sync::Barrier::new(2));
        let worker = |_| Box::new(FailsInPairs(Arc::clone(&barrier))) as Box<dyn IoWorker>;
        let (events, mut done) = unbounded_channel();
        let workers = start_read_workers((0..2).map(worker).collect(), &events);
        // A failed test must not wait for blocked workers.
        let workers = std::mem::ManuallyDrop::new(workers.unwrap());
        let queue = workers.operations.as_ref().expect("there are workers");
        let submitted: Vec<Ticket> = (1..=6).map(Ticket::new).collect();
        for ticket in &submitted {
            let read = Arc::new(fated_core::kernel::ReadOp::HashBuckets);
            let waker = queue.send(*ticket, DiskOp::Read { read });
            waker.into_iter().for_each(Waker::wake);
        }
        let mut reported = Vec::new();
        let collect = async {
            while reported.len() < submitted.len()
                && let Some(Event::DiskDone { ticket, .. }) = done.recv().await
            {
                reported.push(ticket);
            }
        };
        let ended = tokio::time::timeout(Duration::from_secs(60), collect).await;
        ended.expect("the workers run concurrently");
        drop(std::mem::ManuallyDrop::into_inner(workers));
        assert_eq!(Arc::strong_count(&barrier), 1, "a worker is still running");
        reported.sort();
        assert_eq!(reported, submitted);
        assert_eq!([1, 2, 4, 8, 64].map(read_worker_count), [1, 1, 2, 4, 4]);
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
            let waker = queue.submit(Ticket::new(number), DiskOp::WalRemove { before });
            waker.into_iter().for_each(Waker::wake);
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

    /// A worker that completes a defragmentation only with a part of one byte.
    struct Defragmenter;

    impl IoWorker for Defragmenter {
        fn run(&mut self, op: DiskOp) -> Result<DiskOutcome, DiskError> {
            Ok(match matches!(op, DiskOp::Defragment { bytes_max: 0 }) {
                true => DiskOutcome::Defragmentation,
                false => DiskOutcome::Done,
            })
        }
    }

    /// Goal: the duration of a defragmentation does not begin with one that a snapshot has ended.
    #[test]
    fn an_aborted_defragmentation_is_not_measured() {
        let registry = prometheus::Registry::new();
        let metrics = Metrics::new(&registry);
        let queue = start(
            "test",
            Box::new(Defragmenter),
            unbounded_channel().0,
            metrics,
        )
        .unwrap();
        let run = |op| lock(&queue.worker).run(op).unwrap();
        run(DiskOp::Defragment { bytes_max: 0 });
        run(DiskOp::StageInstall {
            id: SnapshotId::new(1),
        });
        thread::sleep(Duration::from_millis(10));
        let start_time = Instant::now();
        run(DiskOp::Defragment { bytes_max: 1 });
        let seconds_max = start_time.elapsed().as_secs_f64();
        let mut families = registry.gather().into_iter();
        let family = families
            .find(|it| it.name().ends_with("defrag_duration_seconds"))
            .unwrap();
        let durations = family.get_metric()[0].get_histogram();
        assert_eq!(durations.get_sample_count(), 1);
        assert!(durations.get_sample_sum() <= seconds_max);
    }

    struct Panics;

    impl IoWorker for Panics {
        fn run(&mut self, _op: DiskOp) -> Result<DiskOutcome, DiskError> {
            panic!("a bug");
        }
    }

    #[test]
    fn a_panic_is_reported_as_a_failure() {
        let (events, mut done) = unbounded_channel();
        let queue = start("test", Box::new(Panics), events, Metrics::default()).unwrap();
        let waker = queue.submit(Ticket::new(1), DiskOp::RemoveReplaced);
        waker.into_iter().for_each(Waker::wake);
        let Some(Event::DiskDone { outcome, .. }) = done.blocking_recv() else {
            panic!("the ticket is not reported");
        };
        assert_eq!(outcome.unwrap_err().kind, DiskErrorKind::Io);
    }

    /// A worker that counts its operations at the end of a slow write.
    struct SlowWriter(Arc<AtomicU32>);

    impl IoWorker for SlowWriter {
        fn run(&mut self, _op: DiskOp) -> Result<DiskOutcome, DiskError> {
            thread::sleep(Duration::from_millis(200));
            self.0.fetch_add(1, Ordering::Relaxed);
            Ok(DiskOutcome::Done)
        }
    }

    /// Goal: a dropped queue writes nothing more, and its worker no longer keeps the store open.
    #[test]
    fn dropping_a_queue_waits_for_its_operation() {
        let runs = Arc::new(AtomicU32::new(0));
        let worker = Box::new(SlowWriter(Arc::clone(&runs)));
        let queue = start("test", worker, unbounded_channel().0, Metrics::default()).unwrap();
        let waker = queue.submit(Ticket::new(1), DiskOp::RemoveReplaced);
        waker.into_iter().for_each(Waker::wake);
        drop(queue);
        assert_eq!(runs.load(Ordering::Relaxed), 1);
        assert_eq!(Arc::strong_count(&runs), 1);
    }

    /// Goal: the exit of the process interrupts no log write, and waits for no other queue. Method:
    /// the commit blocks until the test ends.
    #[test]
    fn detaching_waits_only_for_the_log() {
        let (runs, barrier) = (
            Arc::new(AtomicU32::new(0)),
            Arc::new(std::sync::Barrier::new(2)),
        );
        let workers = IoWorkers {
            wal: Box::new(SlowWriter(Arc::clone(&runs))),
            keep: Box::new(Panics),
            backend: Box::new(FailsInPairs(Arc::clone(&barrier))),
            snapshot: Box::new(Panics),
        };
        let (events, _done) = unbounded_channel();
        let mut queues = IoQueues::start(workers, &events, &Metrics::default()).unwrap();
        for queue in [&queues.wal, &queues.backend] {
            let waker = queue.submit(Ticket::new(1), DiskOp::RemoveReplaced);
            waker.into_iter().for_each(Waker::wake);
        }
        // The wait for a queue that hangs is limited.
        queues.backend.finish(Duration::from_millis(1));
        queues.detach_writers();
        assert_eq!(runs.load(Ordering::Relaxed), 1);
        barrier.wait();
    }
}
