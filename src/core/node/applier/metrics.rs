//! Counters of the applier: operations, keys, leases, compactions and durations.
//!
//! The clock of the core does not advance within a step. The events of a step are therefore
//! collected, and `on_stepped` then adds the duration that the host measured for the whole step.
//! This is an upper limit for each event, and the time that its caller waited. Durations of more
//! than one step are measured with the times of the steps.
//! Except for `Applier::additions`, only `/metrics` reads these counters.

use std::{collections::BTreeMap, time::Duration};

use fated_proto::{
    etcdserverpb::{AlarmMember, AlarmType, TxnResponse, response_op::Response as OpResponse},
    mvccpb::{Event, event::EventType},
};

use super::Applier;
use crate::{
    apply::{AppliedEntry, StateMachine},
    backend::Backend,
    kernel::{
        ApiError, EncodedTxn, Instant, Response, WallTime,
        metric::{Histogram, MetricReport, MetricValue, Scale},
    },
};

const APPLY: Scale = Scale::seconds(100, 20);
const HASH: Scale = Scale::seconds(10_000, 15);
const INDEX_PAUSE: Scale = Scale::milliseconds(500, 14);
const STORE_PAUSE: Scale = Scale::milliseconds(1000, 13);
const COMPACTION: Scale = Scale::milliseconds(100_000, 14);
const TTL: Scale = Scale::whole(1, 24);

/// Counters of the applier.
#[derive(Debug)]
pub(super) struct ApplierMetrics {
    puts: u64,
    put_bytes: u64,
    deletes: u64,
    ranges: u64,
    txns: u64,
    /// Number of existing keys.
    keys: u64,
    granted: u64,
    revoked: u64,
    renewed: u64,
    ttls: Histogram,
    applies: BTreeMap<(&'static str, bool), Histogram>,
    reads: BTreeMap<bool, Histogram>,
    slow_applies: u64,
    /// Step duration above which an entry counts as slow.
    slow_threshold: Duration,
    hashes: Histogram,
    revision_hashes: Histogram,
    removed: u64,
    compaction_started_at: Option<Instant>,
    compacted_at: WallTime,
    compactions: Histogram,
    index_pauses: Histogram,
    store_pauses: Histogram,
    step: StepEvents,
}

/// Events of the current step.
#[derive(Default, Debug)]
struct StepEvents {
    applies: Vec<(&'static str, bool, u64)>,
    reads: [u64; 2],
    slices: u64,
}

impl ApplierMetrics {
    pub(super) fn new<B: Backend>(machine: &StateMachine<B>, slow_threshold: Duration) -> Self {
        Self {
            puts: 0,
            put_bytes: 0,
            deletes: 0,
            ranges: 0,
            txns: 0,
            keys: key_count(machine),
            granted: 0,
            revoked: 0,
            renewed: 0,
            ttls: Histogram::new(TTL),
            applies: BTreeMap::new(),
            reads: [true, false]
                .map(|success| (success, Histogram::new(APPLY)))
                .into(),
            slow_applies: 0,
            slow_threshold,
            hashes: Histogram::new(HASH),
            revision_hashes: Histogram::new(HASH),
            removed: 0,
            compaction_started_at: None,
            compacted_at: WallTime::default(),
            compactions: Histogram::new(COMPACTION),
            index_pauses: Histogram::new(INDEX_PAUSE),
            store_pauses: Histogram::new(STORE_PAUSE),
            step: StepEvents::default(),
        }
    }

    /// Counts an applied entry, with the number of leases before and after it.
    pub(super) fn on_applied(
        &mut self,
        applied: &AppliedEntry,
        leases_before: usize,
        leases: usize,
    ) {
        let success = matches!(&applied.result, Ok(_) | Err(ApiError::Compacted));
        if let Some(op) = applied.op {
            let same = |(known, ok, _): &&mut (&str, bool, u64)| *known == op && *ok == success;
            match self.step.applies.iter_mut().find(same) {
                Some((_, _, count)) => *count += 1,
                None => self.step.applies.push((op, success, 1)),
            }
        }
        self.granted += leases.saturating_sub(leases_before) as u64;
        self.revoked += leases_before.saturating_sub(leases) as u64;
        for event in applied.revisions.iter().flat_map(|(_, events)| events) {
            self.on_event(event);
        }
        let Ok(response) = &applied.result else {
            return;
        };
        self.on_response(response);
        if let Response::LeaseGrant(grant) = response {
            self.ttls.add(grant.ttl.max(0).cast_unsigned(), 1);
        }
    }

    fn on_event(&mut self, event: &Event) {
        let Some(kv) = &event.kv else { return };
        match event.r#type() {
            EventType::Put => {
                self.puts += 1;
                self.put_bytes += (kv.key.len() + kv.value.len()) as u64;
                self.keys += u64::from(kv.version == 1);
            }
            EventType::Delete => self.keys = self.keys.saturating_sub(1),
        }
    }

    fn on_response(&mut self, response: &Response) {
        if let Response::Txn(txn) | Response::EncodedTxn(EncodedTxn { rest: txn, .. }) = response {
            self.txns += 1;
            self.on_txn(txn);
        }
        self.deletes += u64::from(matches!(response, Response::DeleteRange(_)));
        self.ranges += u64::from(matches!(
            response,
            Response::Range(_) | Response::EncodedRange(_) | Response::RangeChunk(_)
        ));
    }

    fn on_txn(&mut self, txn: &TxnResponse) {
        for op in &txn.responses {
            match &op.response {
                Some(OpResponse::ResponseRange(_)) => self.ranges += 1,
                Some(OpResponse::ResponseDeleteRange(_)) => self.deletes += 1,
                Some(OpResponse::ResponseTxn(nested)) => self.on_txn(nested),
                Some(OpResponse::ResponsePut(_)) | None => {}
            }
        }
    }

    /// Counts a completed read.
    pub(super) fn on_read(&mut self, result: &Result<Response, ApiError>, is_range: bool) {
        if is_range {
            self.step.reads[usize::from(result.is_ok())] += 1;
        }
        if let Ok(response) = result {
            self.on_response(response);
        }
    }

    pub(super) fn on_renewed(&mut self) {
        self.renewed += 1;
    }

    /// Counts a HashKV request. Such a request takes several steps.
    pub(super) fn on_history_hashed(&mut self, duration: Duration) {
        self.revision_hashes.took(duration);
    }

    /// Counts a Hash request.
    pub(super) fn on_buckets_hashed(&mut self, duration: Duration) {
        self.hashes.took(duration);
    }

    /// Counts a slice of a compaction.
    pub(super) fn on_slice(&mut self, removed: u64, more: bool, now: Instant, wall: WallTime) {
        self.step.slices += 1;
        self.removed += removed;
        let started_at = *self.compaction_started_at.get_or_insert(now);
        if !more {
            self.compaction_started_at = None;
            self.compacted_at = wall;
            self.compactions.took(now.since(started_at));
        }
    }

    /// Resets the counters that depend on the state, after a snapshot was installed.
    pub(super) fn on_installed<B: Backend>(&mut self, machine: &StateMachine<B>) {
        self.keys = key_count(machine);
        self.compaction_started_at = None;
    }

    /// Adds the duration of the last step to the events collected in it.
    pub(super) fn on_stepped(&mut self, duration: Duration) {
        for (op, success, count) in self.step.applies.drain(..) {
            let known = self.applies.entry((op, success));
            let histogram = known.or_insert_with(|| Histogram::new(APPLY));
            histogram.took_each(duration, count);
            if duration > self.slow_threshold {
                self.slow_applies += count;
            }
        }
        let StepEvents { reads, slices, .. } = std::mem::take(&mut self.step);
        for (success, histogram) in &mut self.reads {
            histogram.took_each(duration, reads[usize::from(*success)]);
        }
        self.index_pauses.took_each(duration, slices);
        self.store_pauses.took_each(duration, slices);
    }

    fn metrics(&self, report: &mut MetricReport) {
        let help = "Ranges read by clients of this member and by applied transactions.";
        report.counter("etcd_mvcc_range_total", self.ranges, help);
        report.counter(
            "etcd_mvcc_put_total",
            self.puts,
            "Keys put by applied requests.",
        );
        let help = "Deletions carried out by applied requests.";
        report.counter("etcd_mvcc_delete_total", self.deletes, help);
        let help = "Transactions applied or read by this member.";
        report.counter("etcd_mvcc_txn_total", self.txns, help);
        let help = "Keys that exist now.";
        report.gauge("etcd_debugging_mvcc_keys_total", self.keys, help);
        let name = "etcd_debugging_mvcc_total_put_size_in_bytes";
        report.gauge(
            name,
            self.put_bytes,
            "Bytes of keys and values put since the start.",
        );
        let help = "Leases granted.";
        report.counter("etcd_debugging_lease_granted_total", self.granted, help);
        let help = "Leases revoked by clients or on expiry.";
        report.counter("etcd_debugging_lease_revoked_total", self.revoked, help);
        let help = "Leases renewed by this member as the leader.";
        report.counter("etcd_debugging_lease_renewed_total", self.renewed, help);
        let help = "Times to live of granted leases, in seconds.";
        report.histogram("etcd_debugging_lease_ttl_total", &self.ttls, help);
        self.durations(report);
        self.compaction(report);
    }

    fn durations(&self, report: &mut MetricReport) {
        for ((op, success), histogram) in &self.applies {
            let labels = vec![
                ("version", "v3".to_owned()),
                ("op", (*op).to_owned()),
                ("success", success.to_string()),
            ];
            let value = MetricValue::Histogram(histogram.clone());
            let help = "Duration of the step in which a request was applied.";
            report.add("etcd_server_apply_duration_seconds", labels, value, help);
        }
        for (success, histogram) in &self.reads {
            let labels = vec![("success", success.to_string())];
            let value = MetricValue::Histogram(histogram.clone());
            let help = "Duration of the step in which a range was read.";
            report.add("etcd_server_range_duration_seconds", labels, value, help);
        }
        let help = "Requests whose application took longer than --warning-apply-duration.";
        report.counter("etcd_server_slow_apply_total", self.slow_applies, help);
        let help = "Time to hash the whole store.";
        report.histogram("etcd_mvcc_hash_duration_seconds", &self.hashes, help);
        let help = "Time to hash the history up to a revision.";
        report.histogram(
            "etcd_mvcc_hash_rev_duration_seconds",
            &self.revision_hashes,
            help,
        );
    }

    fn compaction(&self, report: &mut MetricReport) {
        let name = "etcd_debugging_mvcc_db_compaction_keys_total";
        report.counter(name, self.removed, "Records removed by compactions.");
        let name = "etcd_debugging_mvcc_db_compaction_last";
        let help = "End of the last compaction, in seconds since 1970; 0 before the first.";
        report.gauge(name, self.compacted_at.as_secs(), help);
        let name = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds";
        let help = "Duration of compactions from their first slice to their last.";
        report.histogram(name, &self.compactions, help);
        let name = "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds";
        let help = "Time that other work waited for a slice of a compaction.";
        report.histogram(name, &self.store_pauses, help);
        let name = "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds";
        report.histogram(name, &self.index_pauses, help);
    }
}

fn key_count<B: Backend>(machine: &StateMachine<B>) -> u64 {
    // A zero byte as start and end selects all keys. The current revision is never compacted.
    machine.store().count(b"\0", b"\0", 0).unwrap_or_default()
}

impl<B: Backend> Applier<B> {
    /// Records the duration of the last step, as measured by the host.
    pub fn on_stepped(&mut self, duration: Duration) {
        self.metrics.on_stepped(duration);
    }

    /// Returns the number of puts and lease grants that were applied since the start.
    pub(in crate::node) fn additions(&self) -> u64 {
        self.metrics.puts + self.metrics.granted
    }

    /// Adds the metrics of the applier and of the state machine to a report.
    pub fn metrics(&self, report: &mut MetricReport) {
        self.metrics.metrics(report);
        let machine = &self.machine;
        let applied = machine.applied_index().get();
        let applied = applied + u64::from(crate::mutant!("applied-metric-is-the-next-index"));
        let help = "Index of the last log entry that was applied.";
        report.gauge("etcd_server_proposals_applied_total", applied, help);
        let help = "Bytes of the store's file, free pages included.";
        report.gauge(
            "etcd_mvcc_db_total_size_in_bytes",
            self.size.file_bytes,
            help,
        );
        let name = "etcd_mvcc_db_total_size_in_use_in_bytes";
        report.gauge(
            name,
            self.size.used_bytes,
            "Bytes of the store's pages that hold data.",
        );
        let help = "The space quota in bytes; 0 is none.";
        let quota = u64::try_from(self.settings.quota_bytes).unwrap_or(0);
        report.gauge("etcd_server_quota_backend_bytes", quota, help);
        let revision = machine.store().revision().cast_unsigned();
        let help = "The store's revision.";
        report.gauge("etcd_debugging_mvcc_current_revision", revision, help);
        let compacted = machine.store().compact_revision().max(0).cast_unsigned();
        let help = "The revision of the last compaction; 0 before the first.";
        report.gauge("etcd_debugging_mvcc_compact_revision", compacted, help);
        let help = "1 while a snapshot from the leader is being installed, else 0.";
        let install = u64::from(self.install.is_some());
        report.gauge(
            "etcd_server_snapshot_apply_in_progress_total",
            install,
            help,
        );
        let help = "1 while the store's file is being rewritten, else 0.";
        let defragmenting = u64::from(self.defragmentation.is_running());
        report.gauge("etcd_disk_defrag_inflight", defragmenting, help);
        if let Some(version) = machine.cluster().cluster_version() {
            // The cluster version is shown without its patch level.
            let version = version.to_string();
            let major_minor = version
                .rsplit_once('.')
                .map_or("", |(major_minor, _)| major_minor);
            let labels = vec![("cluster_version", major_minor.to_owned())];
            let help = "1 for the version of the cluster.";
            report.add("etcd_cluster_version", labels, MetricValue::Gauge(1), help);
        }
        for AlarmMember { member_id, alarm } in machine.alarms().list(AlarmType::None as i32) {
            let kind = AlarmType::try_from(alarm).map_or("UNKNOWN", |kind| kind.as_str_name());
            let labels = vec![
                ("server_id", format!("{member_id:x}")),
                ("alarm_type", kind.to_owned()),
            ];
            let help = "1 for each alarm of a member.";
            report.add(
                "etcd_debugging_server_alarms",
                labels,
                MetricValue::Gauge(1),
                help,
            );
        }
    }
}
