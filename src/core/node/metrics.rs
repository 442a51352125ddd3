//! Collects the metrics of a member's actors into one report for `/metrics`.
//!
//! The report contains only current local values, so it needs no request to another member.

use std::time::Duration;

use super::{HISTORY_METRIC, Node, mail::Mail};
use crate::{
    backend::Backend,
    kernel::{
        CallId, Context, Effect, Response,
        metric::{Metric, MetricReport, MetricValue},
    },
};

impl<B: Backend> Node<B> {
    /// Records the duration of the last step. The host measures it, because a step has no clock.
    pub fn stepped(&mut self, took: Duration) {
        self.applier.on_stepped(took);
    }

    pub(super) fn reply_with_metrics(&self, call: CallId, cx: &mut Context<'_, Mail>) {
        let result = Ok(Response::Metrics(self.metrics()));
        cx.emit(Effect::Reply { call, result });
    }

    /// Returns every metric of this member.
    pub fn metrics(&self) -> Vec<Metric> {
        let mut report = MetricReport::default();
        self.frontend.metrics(&mut report);
        self.applier.metrics(&mut report);
        self.peers.metrics(&mut report);
        self.snapshots.metrics(&mut report);
        let committed = self.consensus.raft().committed().get();
        let help = "Index of the last log entry that is known to be committed.";
        report.gauge("etcd_server_proposals_committed_total", committed, help);
        let late = self.consensus.late_heartbeats();
        let help = "Heartbeat rounds that were sent late because this leader was busy.";
        report.counter("etcd_server_heartbeat_send_failures_total", late, help);
        let help = "Expired leases that this member proposed to revoke as the leader.";
        let expired = self.leases.expired();
        report.counter("etcd_debugging_server_lease_expired_total", expired, help);
        let help = "Failovers that this member started because the leader's process had ended.";
        report.counter("fated_server_failovers_total", self.failovers(), help);
        let help = "Writes that this member proposed again after a change of leader or link.";
        report.counter(
            "fated_server_proposals_resent_total",
            self.proposals_resent(),
            help,
        );
        let help = "1 if all members accept resent writes.";
        report.gauge(
            "fated_server_resends_writes",
            u64::from(self.peers.allow_resends()),
            help,
        );
        let help = "1 while this member may lack acknowledged writes and cannot lead.";
        let is_refilling = self.consensus.raft().amnesia().is_some();
        report.gauge("fated_member_refilling", u64::from(is_refilling), help);
        let watches = self.watches.counters();
        let streams = watches.streams as u64;
        let name = "etcd_debugging_mvcc_watch_stream_total";
        report.gauge(name, streams, "Watch streams that are open.");
        let watchers = watches.watchers as u64;
        report.gauge(
            "etcd_debugging_mvcc_watcher_total",
            watchers,
            "Watches on all open streams.",
        );
        let behind = watches.watchers_behind as u64;
        let help = "Watches that have history to read.";
        report.gauge("etcd_debugging_mvcc_slow_watcher_total", behind, help);
        let revision = self.applier.machine().auth().revision();
        let help = "The revision of users and roles.";
        report.gauge("etcd_debugging_auth_revision", revision, help);
        let history = self.applier.machine().history_id().unwrap_or(0);
        let help = "Random id that differs if the cluster is founded again, rounded; 0 is none.";
        report.gauge(HISTORY_METRIC, history, help);
        let labels = vec![("server_id", format!("{:x}", self.member.get()))];
        let help = "1 for the id of this member.";
        report.add("etcd_server_id", labels, MetricValue::Gauge(1), help);
        report.finish()
    }
}
