//! Metrics of the disk and the links, with etcd's names.
//!
//! Clones share their metrics. Invariant: `stalled` only considers operations that writes wait for,
//! and that copy a limited amount of data. A defragmentation and a received snapshot count part by
//! part. The final sync of that snapshot and the removal of old files can take long without a
//! fault, so they never count as a stall.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use fated_core::kernel::{DiskOp, MemberId};
use fated_lmdb::DataFormat;
use prometheus::{
    Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, Opts, PullingGauge, Registry,
    core::Collector, exponential_buckets,
};

use super::load::{LoadMetrics, MaxDuration};

/// The metrics of the host.
#[derive(Clone)]
pub struct Metrics {
    collectors: Arc<HostCollectors>,
}

struct HostCollectors {
    start_time: Instant,
    /// Start of the running log write, in nanoseconds since `start_time`, or zero if idle.
    /// The next three fields are the same for the other I/O queues that write.
    write_start: AtomicU64,
    prepare_start: AtomicU64,
    backend_start: AtomicU64,
    stage_start: AtomicU64,
    wal_write: Histogram,
    wal_fsync: Histogram,
    wal_bytes: IntGauge,
    commit: Histogram,
    defragment: Histogram,
    defragment_part: Histogram,
    seal: Histogram,
    without_checksums: IntGauge,
    sent: IntCounterVec,
    received: IntCounterVec,
    send_failures: IntCounterVec,
    load: LoadMetrics,
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

impl Default for Metrics {
    /// Creates metrics that are not exported.
    fn default() -> Self {
        Self::new(&Registry::new())
    }
}

/// Determines what is measured for a disk operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DiskMeasurement {
    /// Stalls. `WalWriter` measures the duration of the write and the sync.
    Write,
    /// Stalls of the creation of a segment.
    Prepare,
    /// Duration and stalls.
    Commit,
    /// Duration and stalls of the part. `on_defragmentation` measures the whole defragmentation.
    Defragment,
    /// Stalls of another operation that commits wait for.
    Backend,
    /// Stalls of a part of a received snapshot.
    Stage,
    /// Duration.
    Seal,
    /// No measurement.
    Other,
}

impl DiskMeasurement {
    pub(super) fn for_op(op: &DiskOp) -> Self {
        match op {
            DiskOp::WalWrite { .. } => Self::Write,
            DiskOp::Commit { .. } => Self::Commit,
            DiskOp::Defragment { .. } => Self::Defragment,
            DiskOp::StageSeal { .. } => Self::Seal,
            DiskOp::WalPrepare { .. } => Self::Prepare,
            DiskOp::SnapshotOpen { .. } | DiskOp::StageInstall { .. } => Self::Backend,
            DiskOp::StageWrite { .. } => Self::Stage,
            DiskOp::WalRemove { .. }
            | DiskOp::SnapshotRead { .. }
            | DiskOp::SnapshotClose { .. }
            | DiskOp::RemoveReplaced
            | DiskOp::StageOpen { .. }
            | DiskOp::StageDrop { .. }
            | DiskOp::Read { .. } => Self::Other,
        }
    }
}

/// The metrics of one link.
#[derive(Clone, Debug)]
pub(super) struct LinkMetrics {
    pub sent: IntCounter,
    pub received: IntCounter,
    pub failures: IntCounter,
    pub delay: MaxDuration,
}

impl Metrics {
    /// Creates metrics and registers them. Panics if called twice with the same registry.
    pub fn new(registry: &Registry) -> Self {
        let peers = |name, help, label| {
            let collector = IntCounterVec::new(Opts::new(name, help), &[label]);
            register(
                registry,
                collector.expect("the metric name and label are valid"),
            )
        };
        // Always empty, because there are no separate snapshot files. The log contains this
        // information.
        let _ = histogram(
            registry,
            "etcd_snap_fsync_duration_seconds",
            "Latency of syncing snapshot files. Always empty, because fated has none.",
            (0.001, 14),
        );
        let collectors = HostCollectors {
            start_time: Instant::now(),
            write_start: AtomicU64::new(0),
            prepare_start: AtomicU64::new(0),
            backend_start: AtomicU64::new(0),
            stage_start: AtomicU64::new(0),
            wal_write: histogram(
                registry,
                "etcd_disk_wal_write_duration_seconds",
                "Latency of WAL writes, excluding fsync.",
                (0.001, 14),
            ),
            wal_fsync: histogram(
                registry,
                "etcd_disk_wal_fsync_duration_seconds",
                "Latency of WAL fsync calls.",
                (0.001, 14),
            ),
            wal_bytes: gauge(
                registry,
                "etcd_disk_wal_write_bytes_total",
                "Bytes written to the log.",
            ),
            commit: histogram(
                registry,
                "etcd_disk_backend_commit_duration_seconds",
                "Latency of backend commits.",
                (0.001, 14),
            ),
            defragment: histogram(
                registry,
                "etcd_disk_backend_defrag_duration_seconds",
                "Duration of backend defragmentations.",
                (0.1, 13),
            ),
            defragment_part: histogram(
                registry,
                "fated_disk_backend_defrag_part_duration_seconds",
                "Duration of defragmentation steps. A commit waits for at most one step.",
                (0.001, 14),
            ),
            seal: histogram(
                registry,
                "etcd_snap_db_fsync_duration_seconds",
                "Latency of syncing a received snapshot.",
                (0.001, 14),
            ),
            without_checksums: gauge(
                registry,
                "fated_store_without_checksums",
                "1 if the store has data format 1, whose records have no checksums, else 0.",
            ),
            sent: peers(
                "etcd_network_peer_sent_bytes_total",
                "Bytes sent to other members.",
                "To",
            ),
            received: peers(
                "etcd_network_peer_received_bytes_total",
                "Bytes received from other members.",
                "From",
            ),
            send_failures: peers(
                "etcd_network_peer_sent_failures_total",
                "Messages to another member that could not be sent.",
                "To",
            ),
            load: LoadMetrics::new(registry),
        };
        let collectors = Arc::new(collectors);
        Self { collectors }.with_stall_gauge(registry)
    }

    /// Exports `stalled`. The histograms omit an operation that never ends.
    fn with_stall_gauge(self, registry: &Registry) -> Self {
        let metrics = self.clone();
        let gauge = PullingGauge::new(
            "fated_disk_write_pending_seconds",
            "Age of the oldest running write to the log or the store; 0 without one.",
            Box::new(move || metrics.stalled().as_secs_f64()),
        );
        register(registry, gauge.expect("the metric name is valid"));
        self
    }

    /// Returns the metrics of busy times and delays.
    pub(crate) fn load(&self) -> &LoadMetrics {
        &self.collectors.load
    }

    /// Returns the metrics of links to and from a member.
    pub(super) fn link(&self, peer: MemberId) -> LinkMetrics {
        let id = format!("{:x}", peer.get());
        let counter = |all: &IntCounterVec| all.with_label_values(&[&id]);
        LinkMetrics {
            sent: counter(&self.collectors.sent),
            received: counter(&self.collectors.received),
            failures: counter(&self.collectors.send_failures),
            delay: self.load().send_delay.clone(),
        }
    }

    /// Records the data format of the live store.
    pub(crate) fn set_data_format(&self, format: DataFormat) {
        let is_plain = format == DataFormat::Plain;
        self.collectors.without_checksums.set(i64::from(is_plain));
    }

    /// Records a write to the log.
    pub(super) fn on_write(&self, bytes: usize, duration: Duration) {
        self.collectors.wal_write.observe(duration.as_secs_f64());
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.collectors.wal_bytes.add(bytes);
    }

    /// Records a sync of the log.
    pub(super) fn on_fsync(&self, duration: Duration) {
        self.collectors.wal_fsync.observe(duration.as_secs_f64());
    }

    /// Runs a disk operation and records its metrics.
    pub(super) fn measure_disk_op<T>(
        &self,
        measurement: DiskMeasurement,
        run: impl FnOnce() -> T,
    ) -> T {
        let collectors = &self.collectors;
        let backend = Some(&collectors.backend_start);
        let (running, histogram) = match measurement {
            DiskMeasurement::Write => (Some(&collectors.write_start), None),
            DiskMeasurement::Prepare => (Some(&collectors.prepare_start), None),
            DiskMeasurement::Commit => (backend, Some(&collectors.commit)),
            DiskMeasurement::Defragment => (backend, Some(&collectors.defragment_part)),
            DiskMeasurement::Backend => (backend, None),
            DiskMeasurement::Stage => (Some(&collectors.stage_start), None),
            DiskMeasurement::Seal => (None, Some(&collectors.seal)),
            DiskMeasurement::Other => (None, None),
        };
        if let Some(running) = running {
            running.store(collectors.elapsed().max(1), Ordering::Relaxed);
        }
        let start_time = Instant::now();
        let result = run();
        if let Some(histogram) = histogram {
            histogram.observe(start_time.elapsed().as_secs_f64());
        }
        if let Some(running) = running {
            running.store(0, Ordering::Relaxed);
        }
        result
    }

    /// Records the time from the first part of a defragmentation to the end of its last one.
    pub(super) fn on_defragmentation(&self, duration: Duration) {
        self.collectors.defragment.observe(duration.as_secs_f64());
    }

    /// Returns the longest time for which an operation that can count as a stall has been running,
    /// or zero if there is none.
    pub fn stalled(&self) -> Duration {
        let collectors = &self.collectors;
        let starts = [
            &collectors.write_start,
            &collectors.prepare_start,
            &collectors.backend_start,
            &collectors.stage_start,
        ];
        let longest = starts
            .map(|running| running.load(Ordering::Relaxed))
            .into_iter()
            .filter(|since| *since > 0)
            .map(|since| collectors.elapsed().saturating_sub(since))
            .max();
        Duration::from_nanos(longest.unwrap_or(0))
    }
}

impl HostCollectors {
    fn elapsed(&self) -> u64 {
        u64::try_from(self.start_time.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

pub(super) fn histogram(
    registry: &Registry,
    name: &str,
    help: &str,
    scale: (f64, usize),
) -> Histogram {
    let buckets = exponential_buckets(scale.0, 2.0, scale.1);
    let options =
        HistogramOpts::new(name, help).buckets(buckets.expect("the bucket bounds increase"));
    let collector = Histogram::with_opts(options);
    register(registry, collector.expect("the metric name is valid"))
}

pub(crate) fn register<C: Collector + Clone + 'static>(registry: &Registry, collector: C) -> C {
    let registered = registry.register(Box::new(collector.clone()));
    registered.expect("each metric is registered once");
    collector
}

fn gauge(registry: &Registry, name: &str, help: &str) -> IntGauge {
    let gauge = IntGauge::new(name, help);
    register(registry, gauge.expect("the metric name is valid"))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fated_core::kernel::{SegmentId, SnapshotId};

    use super::*;

    /// Goal: a hanging operation counts as a stall until it ends, unless it may take long without a
    /// fault. Method: read the metrics during the operation.
    #[test]
    fn only_a_running_limited_operation_is_a_stall() {
        let metrics = Metrics::default();
        let (segment, id, data) = (SegmentId::new(1), SnapshotId::new(1), Bytes::new());
        let write = DiskOp::WalWrite {
            segment,
            offset: 0,
            bytes: Bytes::new(),
            sync: true,
        };
        for (op, is_stall) in [
            (write, true),
            (DiskOp::WalPrepare { segment, bytes: 1 }, true),
            (DiskOp::Defragment { bytes_max: 1 }, true),
            (DiskOp::StageWrite { id, data }, true),
            (DiskOp::StageInstall { id }, true),
            (DiskOp::StageSeal { id }, false),
            (DiskOp::RemoveReplaced, false),
        ] {
            let within = metrics.measure_disk_op(DiskMeasurement::for_op(&op), || {
                std::thread::sleep(Duration::from_millis(2));
                metrics.stalled()
            });
            assert_eq!(!within.is_zero(), is_stall, "{op:?}");
            assert_eq!(metrics.stalled(), Duration::ZERO, "{op:?}");
        }
    }

    #[test]
    fn a_running_commit_is_exported() {
        let registry = Registry::new();
        let metrics = Metrics::new(&registry);
        let pending = || {
            let name = "fated_disk_write_pending_seconds";
            let family = registry.gather().into_iter().find(|it| it.name() == name);
            family.unwrap().get_metric()[0].get_gauge().get_value()
        };
        let within = metrics.measure_disk_op(DiskMeasurement::Commit, || {
            std::thread::sleep(Duration::from_millis(2));
            pending()
        });
        assert!(within > 0.001, "{within}");
        assert_eq!(pending(), 0.0);
    }
}
