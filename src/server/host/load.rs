//! Measures how busy the threads and the core are, and how late timers and frames are.
//!
//! A thread is busy while it does not wait for work. The core is busy during a step and the start
//! of its effects, whichever thread runs them, so that time also counts for that thread.

use std::{
    cell::Cell,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU8, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use fated_core::kernel::{DiskError, DiskOp, DiskOutcome};
use prometheus::{Counter, CounterVec, Gauge, Histogram, Opts, Registry, core::Collector};
use serde_json::{Value, json};
use tokio::{runtime::RuntimeMetrics, task::AbortHandle};

use super::{
    io_queues::{IoWorker, IoWorkers},
    log::Log,
    metrics::{Metrics, histogram, register},
};

/// Interval over which the busy share of a thread is measured for the placement of connections.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval of the log line with the busy shares.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Busy share in percent below which no line is logged, so that the log of an idle member is quiet.
const REPORT_PERCENT_MIN: u8 = 10;
/// Busy share in percent from which the line is a warning.
const WARNING_PERCENT_MIN: u8 = 90;
/// Name of the core among the threads in the log.
const CORE: &str = "core";

/// Metrics of busy times and delays.
#[derive(Debug)]
pub(crate) struct LoadMetrics {
    core_busy: Counter,
    steps: Histogram,
    thread_busy: CounterVec,
    api_threads: ApiThreadCollector,
    timer_delay: Histogram,
    timer_delay_max: MaxDuration,
    /// Longest time that a frame has waited for the task of its link.
    pub(super) send_delay: MaxDuration,
}

/// A gauge with the longest recorded duration. One thread at a time records.
#[derive(Clone, Debug)]
pub(super) struct MaxDuration(Gauge);

impl MaxDuration {
    fn new(registry: &Registry, name: &str, help: &str) -> Self {
        let gauge = Gauge::new(name, help).expect("the metric name is valid");
        Self(register(registry, gauge))
    }

    pub(super) fn record(&self, duration: Duration) {
        if duration.as_secs_f64() > self.0.get() {
            self.0.set(duration.as_secs_f64());
        }
    }
}

/// Recent busy share of one API thread. Clones share it.
#[derive(Clone, Default, Debug)]
pub(crate) struct BusyShare {
    percent: Arc<AtomicU8>,
    new_connections: Arc<AtomicUsize>,
}

impl BusyShare {
    /// Returns the share in percent.
    pub(crate) fn percent(&self) -> u8 {
        self.percent.load(Ordering::Relaxed)
    }

    /// Returns the number of connections that the thread has received since that was measured.
    pub(crate) fn new_connections(&self) -> usize {
        self.new_connections.load(Ordering::Relaxed)
    }

    /// Counts a new connection of the thread.
    pub(crate) fn add_connection(&self) {
        self.new_connections.fetch_add(1, Ordering::Relaxed);
    }

    fn set(&self, percent: u8) {
        self.percent.store(percent, Ordering::Relaxed);
        self.new_connections.store(0, Ordering::Relaxed);
    }
}

/// Exports the busy time of all threads. The runtimes measure that of the API threads.
#[derive(Clone, Debug)]
struct ApiThreadCollector {
    all: CounterVec,
    threads: Arc<Mutex<Vec<MeasuredThread>>>,
}

#[derive(Debug)]
struct MeasuredThread {
    runtime: RuntimeMetrics,
    counter: Counter,
    /// Busy time that `counter` contains.
    counted: Duration,
    /// Busy time at the last sample.
    sampled: Duration,
    share: BusyShare,
}

impl ApiThreadCollector {
    /// Updates the counters and returns the threads.
    fn update(&self) -> MutexGuard<'_, Vec<MeasuredThread>> {
        let mut threads = self.threads.lock().expect("the lock is not poisoned");
        for thread in threads.iter_mut() {
            let busy = thread.runtime.worker_total_busy_duration(0);
            let added = busy.saturating_sub(thread.counted);
            thread.counter.inc_by(added.as_secs_f64());
            thread.counted += added;
        }
        threads
    }
}

impl Collector for ApiThreadCollector {
    fn desc(&self) -> Vec<&prometheus::core::Desc> {
        self.all.desc()
    }

    fn collect(&self) -> Vec<prometheus::proto::MetricFamily> {
        drop(self.update());
        self.all.collect()
    }
}

/// A worker that counts the duration of its operations, including the waits for the disk.
struct TimedWorker {
    inner: Box<dyn IoWorker>,
    busy: Counter,
    all: CounterVec,
    /// Number of read workers that this worker has provided.
    read_workers: Cell<usize>,
}

impl TimedWorker {
    fn boxed(inner: Box<dyn IoWorker>, thread: &str, all: &CounterVec) -> Box<dyn IoWorker> {
        Box::new(Self {
            inner,
            busy: all.with_label_values(&[thread]),
            all: all.clone(),
            read_workers: Cell::new(0),
        })
    }
}

impl IoWorker for TimedWorker {
    fn run(&mut self, op: DiskOp) -> Result<DiskOutcome, DiskError> {
        let start = Instant::now();
        let outcome = self.inner.run(op);
        self.busy.inc_by(start.elapsed().as_secs_f64());
        outcome
    }

    fn read_worker(&self) -> Option<Box<dyn IoWorker>> {
        let inner = self.inner.read_worker()?;
        let number = self.read_workers.replace(self.read_workers.get() + 1);
        Some(Self::boxed(inner, &format!("io-read-{number}"), &self.all))
    }
}

impl LoadMetrics {
    pub(super) fn new(registry: &Registry) -> Self {
        let help = "Time in steps of the core and in starting their effects.";
        let core_busy = Counter::new("fated_core_busy_seconds_total", help);
        let help = "Time in which a thread did not wait for work.";
        let options = Opts::new("fated_thread_busy_seconds_total", help);
        let thread_busy = CounterVec::new(options, &["thread"]).expect("the names are valid");
        let api_threads = ApiThreadCollector {
            all: thread_busy.clone(),
            threads: Arc::default(),
        };
        Self {
            core_busy: register(registry, core_busy.expect("the metric name is valid")),
            steps: histogram(
                registry,
                "fated_core_step_duration_seconds",
                "Duration of a step of the core with the start of its effects.",
                (0.000_625, 10),
            ),
            thread_busy,
            api_threads: register(registry, api_threads),
            timer_delay: histogram(
                registry,
                "fated_heartbeat_delay_seconds",
                "Time by which a step began after a timer of the core, such as a heartbeat.",
                (0.001, 14),
            ),
            timer_delay_max: MaxDuration::new(
                registry,
                "fated_heartbeat_delay_max_seconds",
                "Longest time by which a step began after a timer of the core.",
            ),
            send_delay: MaxDuration::new(
                registry,
                "fated_peer_send_delay_max_seconds",
                "Longest time between a step and the write of its message to an idle link.",
            ),
        }
    }

    /// Wraps the workers of the I/O queues, so that they count their busy time.
    pub(super) fn timed(&self, workers: IoWorkers) -> IoWorkers {
        let timed = |inner, name| TimedWorker::boxed(inner, name, &self.thread_busy);
        IoWorkers {
            wal: timed(workers.wal, "io-wal"),
            keep: timed(workers.keep, "io-keep"),
            backend: timed(workers.backend, "io-backend"),
            snapshot: timed(workers.snapshot, "io-snapshot"),
        }
    }

    /// Adds the next API thread, and returns its recent busy share.
    pub(crate) fn add_api_thread(&self, runtime: RuntimeMetrics) -> BusyShare {
        let mut threads = self.api_threads.update();
        let (share, busy) = (BusyShare::default(), runtime.worker_total_busy_duration(0));
        let name = format!("api-{}", threads.len());
        let counter = self.thread_busy.with_label_values(&[name]);
        threads.push(MeasuredThread {
            runtime,
            counter,
            counted: busy,
            sampled: busy,
            share: share.clone(),
        });
        share
    }

    /// Records the duration of a step with its effects.
    pub(super) fn on_step(&self, duration: Duration) {
        self.core_busy.inc_by(duration.as_secs_f64());
        self.steps.observe(duration.as_secs_f64());
    }

    /// Records the time by which a step began after its deadline.
    pub(super) fn on_timer(&self, delay: Duration) {
        self.timer_delay.observe(delay.as_secs_f64());
        self.timer_delay_max.record(delay);
    }

    /// Returns the busy times up to now.
    fn busy_times(&self) -> BusyTimes {
        let families = self.api_threads.collect();
        let rows = families.iter().flat_map(|family| family.get_metric());
        let threads = rows.filter_map(|row| {
            let name = row.get_label().first()?.value().to_owned();
            Some((name, row.get_counter().get_value()))
        });
        let core = (CORE.to_owned(), self.core_busy.get());
        let mut seconds: Vec<_> = threads.chain([core]).collect();
        seconds.sort_by(|one, other| one.0.cmp(&other.0));
        BusyTimes {
            at: Instant::now(),
            seconds,
        }
    }

    /// Updates the busy shares of the API threads and logs all shares regularly. Never returns.
    async fn monitor(&self, log: &Log) {
        let (mut sampled_at, mut reported) = (Instant::now(), self.busy_times());
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let interval = std::mem::replace(&mut sampled_at, Instant::now()).elapsed();
            for thread in self.api_threads.update().iter_mut() {
                let busy = thread.counted - std::mem::replace(&mut thread.sampled, thread.counted);
                thread.share.set(percent(busy.as_secs_f64(), interval));
            }
            if reported.at.elapsed() >= REPORT_INTERVAL {
                let times = self.busy_times();
                report(&times.shares_since(&reported), log);
                reported = times;
            }
        }
    }
}

/// The task that samples and logs the busy shares.
#[derive(Debug)]
pub(crate) struct LoadMonitor {
    task: AbortHandle,
    start: BusyTimes,
    metrics: Metrics,
    log: Log,
}

impl LoadMonitor {
    /// Starts the task in the current runtime.
    pub(crate) fn start(metrics: &Metrics, log: &Log) -> Self {
        let (task_metrics, task_log) = (metrics.clone(), log.clone());
        let task = tokio::spawn(async move { task_metrics.load().monitor(&task_log).await });
        Self {
            task: task.abort_handle(),
            start: metrics.load().busy_times(),
            metrics: metrics.clone(),
            log: log.clone(),
        }
    }

    /// Ends the task, and logs the busy shares since its start.
    pub(crate) fn stop(self) {
        self.task.abort();
        let end = self.metrics.load().busy_times();
        let fields = [("busy-percent", to_json(&end.shares_since(&self.start)))];
        self.log.info("busy shares since the start", &fields);
    }
}

/// Busy time of each thread and of the core at one moment.
#[derive(Debug)]
struct BusyTimes {
    at: Instant,
    /// Names in alphabetical order, with seconds.
    seconds: Vec<(String, f64)>,
}

impl BusyTimes {
    /// Returns the busy shares in percent.
    fn shares_since(&self, earlier: &Self) -> Vec<(&str, u8)> {
        let share = |name: &String, seconds: f64| {
            let before = earlier.seconds.iter().find(|(known, _)| known == name);
            let before = before.map_or(0.0, |(_, seconds)| *seconds);
            percent(seconds - before, self.at - earlier.at)
        };
        let all = self.seconds.iter();
        all.map(|(name, seconds)| (name.as_str(), share(name, *seconds)))
            .collect()
    }
}

fn percent(seconds: f64, interval: Duration) -> u8 {
    (100.0 * seconds / interval.as_secs_f64())
        .round()
        .min(100.0) as u8
}

fn to_json(shares: &[(&str, u8)]) -> Value {
    let shares = shares.iter();
    let shares = shares.map(|(name, share)| ((*name).to_owned(), json!(share)));
    Value::Object(shares.collect())
}

/// Logs the busy shares of the last minute, unless the member was idle.
fn report(shares: &[(&str, u8)], log: &Log) {
    let fields = [("busy-percent", to_json(shares))];
    match warning(shares) {
        Some(message) => log.warn(message, &fields),
        None if shares.iter().any(|(_, share)| *share >= REPORT_PERCENT_MIN) => {
            log.info("busy shares of the last minute", &fields);
        }
        None => {}
    }
}

/// Returns the limit that the member has reached, with the remedy.
fn warning(shares: &[(&str, u8)]) -> Option<&'static str> {
    let is_full = |prefix: &str| {
        let mut named = shares.iter().filter(|(name, _)| name.starts_with(prefix));
        named.any(|(_, share)| *share >= WARNING_PERCENT_MIN)
    };
    if is_full(CORE) {
        return Some("the core is fully busy; reduce the load, or send reads to other members");
    }
    is_full("api-").then_some(
        "an API thread is fully busy; raise --api-threads if processors are free, or use more \
         connections",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(at: Instant, seconds: &[(&str, f64)]) -> BusyTimes {
        let seconds = seconds.iter().map(|(name, it)| ((*name).to_owned(), *it));
        let seconds = seconds.collect();
        BusyTimes { at, seconds }
    }

    #[test]
    fn shares_cover_the_time_between_two_samples() {
        let start = Instant::now();
        let earlier = times(start, &[("api-0", 5.0), ("core", 1.0)]);
        let seconds = [("api-0", 65.5), ("core", 31.0), ("io-wal", 6.0)];
        let later = times(start + Duration::from_secs(60), &seconds);
        let shares = later.shares_since(&earlier);
        assert_eq!(shares, [("api-0", 100), ("core", 50), ("io-wal", 10)]);
    }

    /// Goal: a warning names the remedy for the part that is at its limit. A log that is always
    /// being written is normal under load.
    #[test]
    fn only_a_full_core_or_api_thread_causes_a_warning() {
        assert_eq!(warning(&[("api-0", 89), ("io-wal", 100)]), None);
        let api = warning(&[("api-0", 10), ("api-1", 95), ("core", 50)]);
        assert!(api.unwrap().contains("--api-threads"));
        let core = warning(&[("api-0", 95), ("core", 90)]);
        assert!(core.unwrap().starts_with("the core"));
    }
}
