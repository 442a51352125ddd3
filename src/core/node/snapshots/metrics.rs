//! Counters of snapshot transfers. Only `/metrics` reads them.

use std::{collections::BTreeMap, time::Duration};

use super::Snapshots;
use crate::kernel::{
    Instant, MemberId,
    metric::{Histogram, MetricReport, MetricValue, Scale},
};

const TRANSFER: Scale = Scale::seconds(100_000, 10);
const BACKUP: Scale = Scale::seconds(10_000, 17);

/// Counters of transfers and backups.
#[derive(Debug)]
pub(super) struct SnapshotMetrics {
    sent: BTreeMap<MemberId, TransferCounters>,
    received: BTreeMap<MemberId, TransferCounters>,
    saved: Histogram,
    backups: Histogram,
}

/// Counters of the transfers to one member, or from one member.
#[derive(Debug)]
struct TransferCounters {
    done: u64,
    failed: u64,
    took: Histogram,
    /// Start time of the current transfer.
    since: Option<Instant>,
}

impl Default for TransferCounters {
    fn default() -> Self {
        Self {
            done: 0,
            failed: 0,
            took: Histogram::new(TRANSFER),
            since: None,
        }
    }
}

impl TransferCounters {
    /// Counts the end of the current transfer. Returns its duration if it succeeded.
    fn end(&mut self, ok: bool, now: Instant) -> Option<Duration> {
        let took = now.since(self.since.take()?);
        if !ok {
            self.failed += 1;
            return None;
        }
        self.done += 1;
        self.took.took(took);
        Some(took)
    }
}

impl Default for SnapshotMetrics {
    fn default() -> Self {
        Self {
            sent: BTreeMap::new(),
            received: BTreeMap::new(),
            saved: Histogram::new(TRANSFER),
            backups: Histogram::new(BACKUP),
        }
    }
}

impl SnapshotMetrics {
    pub(super) fn on_send(&mut self, to: MemberId, now: Instant) {
        self.sent.entry(to).or_default().since = Some(now);
    }

    pub(super) fn on_sent(&mut self, to: MemberId, ok: bool, now: Instant) {
        self.sent.entry(to).or_default().end(ok, now);
    }

    pub(super) fn on_receive(&mut self, from: MemberId, now: Instant) {
        self.received.entry(from).or_default().since = Some(now);
    }

    /// Counts an incoming snapshot that is complete and durable, or was aborted.
    pub(super) fn on_received(&mut self, from: MemberId, ok: bool, now: Instant) {
        if let Some(took) = self.received.entry(from).or_default().end(ok, now) {
            self.saved.took(took);
        }
    }

    /// Counts a backup that a client has finished or cancelled.
    pub(super) fn on_backup(&mut self, took: Duration) {
        self.backups.took(took);
    }
}

impl Snapshots {
    /// Adds the metrics of snapshots to a report.
    pub fn metrics(&self, report: &mut MetricReport) {
        let help = "Time that clients took to read a backup of the store.";
        let name = "etcd_disk_backend_snapshot_duration_seconds";
        report.histogram(name, &self.metrics.backups, help);
        let help = "Time to receive a snapshot from the leader and make it durable.";
        let name = "etcd_snap_db_save_total_duration_seconds";
        report.histogram(name, &self.metrics.saved, help);
        // One transaction reads the current state, and each pinned snapshot has another.
        let help = "Read transactions of the store that are open.";
        let open = 1 + self.pinned.len() as u64 + self.outgoing.len() as u64;
        report.gauge("etcd_mvcc_db_open_read_transactions", open, help);
        transfers(report, &self.metrics.sent, "To", &SEND);
        transfers(report, &self.metrics.received, "From", &RECEIVE);
    }
}

/// Metric names of one direction: successes, failures, transfers in progress, duration.
type MetricNames = [&'static str; 4];

const SEND: MetricNames = [
    "etcd_network_snapshot_send_success",
    "etcd_network_snapshot_send_failures",
    "etcd_network_snapshot_send_inflights_total",
    "etcd_network_snapshot_send_total_duration_seconds",
];
const RECEIVE: MetricNames = [
    "etcd_network_snapshot_receive_success",
    "etcd_network_snapshot_receive_failures",
    "etcd_network_snapshot_receive_inflights_total",
    "etcd_network_snapshot_receive_total_duration_seconds",
];

fn transfers(
    report: &mut MetricReport,
    all: &BTreeMap<MemberId, TransferCounters>,
    label: &'static str,
    names: &MetricNames,
) {
    for (id, transfers) in all {
        let labels = || vec![(label, format!("{:x}", id.get()))];
        let [success, failures, inflight, duration] = *names;
        let done = MetricValue::Counter(transfers.done);
        report.add(success, labels(), done, "Completed snapshot transfers.");
        let failed = MetricValue::Counter(transfers.failed);
        report.add(failures, labels(), failed, "Failed snapshot transfers.");
        let in_progress = MetricValue::Gauge(u64::from(transfers.since.is_some()));
        report.add(
            inflight,
            labels(),
            in_progress,
            "Snapshot transfers in progress.",
        );
        let took = MetricValue::Histogram(transfers.took.clone());
        report.add(duration, labels(), took, "Duration of snapshot transfers.");
    }
}
