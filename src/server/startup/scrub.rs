//! Verifies the log and the store on the disk in the background, so that damage in data that no
//! request reads is repaired while the other members still have a good copy.
//!
//! One thread with a low priority reads both at a limited rate. The start of a member verifies both
//! too, so the first scrub follows one interval after it. etcd's checks for corruption run here:
//! `--corrupt-check-time` shortens the interval, and `CompactHashCheck` adds a verification of the
//! store after compactions. A finding halts the node, which starts the repair.
//!
//! Invariant: a stop waits for at most one read and its repetition.

mod metrics;

use std::{
    ops::ControlFlow,
    path::PathBuf,
    sync::{Arc, Condvar, Mutex, MutexGuard},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use fated_core::kernel::{DiskError, DiskErrorKind, Event, Fault, MemberId, Signal};
use fated_lmdb::REREAD_PAUSE;
use prometheus::Registry;
use serde_json::{Value, json};
use tokio::sync::mpsc::UnboundedSender;

pub(super) use self::metrics::register_repairs;
use self::metrics::{ScrubMetrics, unix_seconds};
use super::{repair, start::thread_error, storage::Store};
use crate::{
    api::Handle,
    config::{ServerConfig, settings::ScrubSettings},
    host::{log::Log, wal::WalDir},
};

/// The data that a scrub verifies, and their member.
pub(super) struct ScrubTarget {
    pub member: MemberId,
    pub store: Store,
    pub wal: WalDir,
    /// Queue of the node.
    pub events: UnboundedSender<Event>,
}

/// The thread of the scrub. Dropping it stops the thread and waits for it.
pub(super) struct Scrub {
    control: Arc<ScrubControl>,
    thread: Option<JoinHandle<()>>,
}

impl Scrub {
    /// Starts the thread. The start of the member must have verified the data. The runtime must be
    /// running, and the I/O workers must not.
    pub(super) fn start(
        target: ScrubTarget,
        config: &ServerConfig,
        handle: &Handle,
        registry: &Registry,
        log: &Log,
    ) -> Result<Self, Fault> {
        target.wal.record_segments()?;
        let settings = &config.settings;
        let member = (
            "local-member-id",
            json!(format!("{:x}", target.member.get())),
        );
        if settings.gates.enabled("InitialCorruptCheck") {
            let message = "initial corruption checking passed; no corruption";
            log.info(message, std::slice::from_ref(&member));
        }
        if let Some(interval) = settings.scrub.interval
            && !settings.checks.corrupt.is_zero()
        {
            let interval = ("interval", json!(format!("{interval:?}")));
            log.info("enabled corruption checking", &[member.clone(), interval]);
        }
        let control = Arc::new(ScrubControl::default());
        if settings.gates.enabled("CompactHashCheck") {
            let (control, interval) = (Arc::clone(&control), settings.checks.compact_hash);
            tokio::spawn(request_compaction_checks(handle.clone(), interval, control));
        }
        let worker = ScrubWorker {
            target,
            member,
            settings: settings.scrub,
            data_dir: config.data_dir.clone(),
            control: Arc::clone(&control),
            metrics: ScrubMetrics::new(registry, settings.scrub.interval),
            log: log.clone(),
        };
        let thread = thread::Builder::new().name("scrub".to_owned());
        let thread = thread.spawn(move || worker.run());
        let thread = Some(thread.map_err(|error| thread_error("the scrub", &error))?);
        Ok(Self { control, thread })
    }
}

impl Drop for Scrub {
    fn drop(&mut self) {
        self.control.update(|requests| requests.is_stopping = true);
        if let Some(thread) = self.thread.take() {
            // The thread has reported a panic itself.
            let _ = thread.join();
        }
    }
}

/// Passes the compact revision to the thread at each interval.
async fn request_compaction_checks(handle: Handle, interval: Duration, control: Arc<ScrubControl>) {
    loop {
        tokio::time::sleep(interval).await;
        let revision = handle.gauge("etcd_debugging_mvcc_compact_revision").await;
        control.update(|requests| requests.compact_revision = revision);
    }
}

/// Passes requests to the thread, and interrupts its waits.
#[derive(Default)]
struct ScrubControl {
    requests: Mutex<ScrubRequests>,
    changed: Condvar,
}

#[derive(Default)]
struct ScrubRequests {
    is_stopping: bool,
    /// Set if a check of `CompactHashCheck` is due.
    compact_revision: Option<u64>,
}

impl ScrubControl {
    fn update(&self, change: impl FnOnce(&mut ScrubRequests)) {
        change(&mut self.requests.lock().expect("the lock is not poisoned"));
        self.changed.notify_one();
    }

    /// Waits until `is_due` holds or `limit` has passed. Breaks if the member stops.
    fn wait(
        &self,
        limit: Duration,
        is_due: impl Fn(&ScrubRequests) -> bool,
    ) -> ControlFlow<(), MutexGuard<'_, ScrubRequests>> {
        let requests = self.requests.lock().expect("the lock is not poisoned");
        let is_idle = |requests: &mut ScrubRequests| !requests.is_stopping && !is_due(requests);
        let waited = self.changed.wait_timeout_while(requests, limit, is_idle);
        let (requests, _) = waited.expect("the lock is not poisoned");
        match requests.is_stopping {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(requests),
        }
    }

    fn sleep(&self, duration: Duration) -> ControlFlow<()> {
        self.wait(duration, |_| false).map_continue(drop)
    }
}

#[derive(Clone, Copy)]
enum ScrubPart {
    Log,
    Store,
}

struct ScrubWorker {
    target: ScrubTarget,
    /// Log field with the id of the member.
    member: (&'static str, Value),
    settings: ScrubSettings,
    data_dir: PathBuf,
    control: Arc<ScrubControl>,
    metrics: ScrubMetrics,
    log: Log,
}

impl ScrubWorker {
    /// Runs until the member stops or damage is found.
    fn run(self) {
        fated_platform::lower_thread_priority();
        let (mut scrubbed_at, mut checked_revision) = (Instant::now(), 0);
        while (self.run_next(&mut scrubbed_at, &mut checked_revision)).is_continue() {}
    }

    /// Waits until a verification is due, and runs it.
    fn run_next(&self, scrubbed_at: &mut Instant, checked_revision: &mut u64) -> ControlFlow<()> {
        let interval = self.settings.interval.unwrap_or(Duration::MAX);
        let left = interval.saturating_sub(scrubbed_at.elapsed());
        let is_requested = |requests: &ScrubRequests| requests.compact_revision.is_some();
        let requested = self
            .control
            .wait(left, is_requested)?
            .compact_revision
            .take();
        if let Some(revision) = requested {
            self.check_compaction(revision, checked_revision)?;
        }
        if scrubbed_at.elapsed() >= interval {
            self.scrub()?;
            *scrubbed_at = Instant::now();
        }
        ControlFlow::Continue(())
    }

    fn scrub(&self) -> ControlFlow<()> {
        let (started_at, start_time) = (Instant::now(), unix_seconds());
        let log_bytes = self.verify(ScrubPart::Log)?;
        let store_bytes = self.verify(ScrubPart::Store)?;
        if let Some((log_bytes, store_bytes)) = log_bytes.zip(store_bytes) {
            self.metrics.last_success.set(start_time);
            let took = json!(format!("{:?}", started_at.elapsed()));
            let fields = [
                ("log-bytes", json!(log_bytes)),
                ("store-bytes", json!(store_bytes)),
                ("took", took),
            ];
            self.log.info("the scrub found no damage", &fields);
        }
        ControlFlow::Continue(())
    }

    /// Verifies the store if it was compacted since the last check, and logs etcd's lines.
    fn check_compaction(&self, revision: u64, checked_revision: &mut u64) -> ControlFlow<()> {
        let member = std::slice::from_ref(&self.member);
        self.log.info("starting compact hash check", member);
        let is_new = revision > *checked_revision;
        if !is_new || self.verify(ScrubPart::Store)?.is_some() {
            *checked_revision = revision;
            // The latest compaction covers all earlier ones, as in etcd.
            let fields = [("number-of-hashes-checked", json!(u8::from(is_new)))];
            self.log.info("finished compaction hash check", &fields);
        }
        ControlFlow::Continue(())
    }

    /// Runs a verification at the limited rate. Returns the bytes read, or `None` if a lack of
    /// resources has prevented it. Breaks after a finding or a stop.
    fn verify(&self, part: ScrubPart) -> ControlFlow<(), Option<u64>> {
        let (mut total, mut resumed_at) = (0, Instant::now());
        let mut pace = |bytes: u64| {
            total += bytes;
            self.metrics.bytes.inc_by(bytes);
            // Time that was lost earlier gives no credit, so that reads never come in bursts.
            let rate = self.settings.bytes_per_second;
            let seconds = rate.map_or(0.0, |rate| bytes as f64 / rate.get() as f64);
            let pause = Duration::from_secs_f64(seconds).saturating_sub(resumed_at.elapsed());
            let flow = self.control.sleep(pause);
            resumed_at = Instant::now();
            flow
        };
        let mut run = || match part {
            ScrubPart::Log => self.target.wal.verify(&mut pace),
            ScrubPart::Store => self.target.store.verify(&mut pace).map(drop),
        };
        let mut result = run();
        // An error of the device shows damage only if it recurs.
        if let Err(error) = &result
            && error.kind == DiskErrorKind::Io
        {
            let fields = [("error", json!(error.to_string()))];
            self.log
                .warn("repeating the scrub after an error of the disk", &fields);
            self.control.sleep(REREAD_PAUSE)?;
            result = run();
        }
        self.control.sleep(Duration::ZERO)?;
        match result {
            Ok(()) => {
                self.metrics.intact.inc();
                ControlFlow::Continue(Some(total))
            }
            Err(error) if error.is_shortage() => {
                self.metrics.failed.inc();
                let fields = [("error", json!(error.to_string()))];
                self.log.warn("cannot complete the scrub", &fields);
                ControlFlow::Continue(None)
            }
            Err(error) => {
                self.report(part, &error);
                ControlFlow::Break(())
            }
        }
    }

    fn report(&self, part: ScrubPart, error: &DiskError) {
        self.metrics.damaged.inc();
        let reason = match part {
            ScrubPart::Log => format!("{}{error}", repair::LOG_PREFIX),
            ScrubPart::Store => error.to_string(),
        };
        let fields = [("data-dir", json!(self.data_dir)), ("error", json!(reason))];
        self.log.error("the scrub found damage", &fields);
        if let Err(error) = repair::mark(&self.data_dir, &reason) {
            let fields = [("error", json!(error.to_string()))];
            self.log
                .error("cannot mark the member for a repair", &fields);
        }
        // Fails if the node has halted already. The next start finds the marker.
        let _ = self.target.events.send(Event::Signal(Signal::Damage));
    }
}
