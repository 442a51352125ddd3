//! Counters of the frontend: leader changes, proposals, barriers, and the time from the arrival of
//! a call to its response. Only `/metrics` reads them.

use std::{collections::BTreeMap, time::Duration};

use super::{barrier::ReadBarrier, member::LocalMember};
use crate::{
    apply::txn,
    kernel::{
        ApiError, Instant, Request, Response,
        metric::{Histogram, MetricReport, MetricValue, Scale},
    },
    node::pending::{CallWait, PendingCall, PendingCalls},
};

const REQUEST_SCALE: Scale = Scale::seconds(1000, 14);
/// Label of promotions. Their outcomes are counted, not their durations.
pub(super) const PROMOTE_LABEL: &str = "MemberPromote";

/// The counters of the frontend.
#[derive(Default, Debug)]
pub(super) struct FrontendMetrics {
    /// Number of times a leader appeared.
    leader_changes: u64,
    proposals_failed: u64,
    /// Durations by label and success, sorted. Few labels are in use.
    durations: Vec<((&'static str, bool), Histogram)>,
    promotions: u64,
    promotion_failures: BTreeMap<&'static str, u64>,
}

impl FrontendMetrics {
    pub fn on_new_leader(&mut self) {
        self.leader_changes += 1;
    }

    /// Counts a completed call.
    pub fn on_reply(
        &mut self,
        waiting: &PendingCall,
        result: &Result<Response, ApiError>,
        member: &LocalMember,
        now: Instant,
    ) {
        if let (CallWait::Write(_), Err(error)) = (waiting.kind, result) {
            self.proposals_failed += u64::from(is_proposal_failure(*error));
        }
        let Some((kind, since)) = waiting.timing else {
            return;
        };
        if kind != PROMOTE_LABEL {
            self.add_duration((kind, result.is_ok()), now.since(since));
        } else if member.is_leader() {
            match result {
                Ok(_) => self.promotions += 1,
                Err(error) => *self.promotion_failures.entry(error.text()).or_default() += 1,
            }
        }
    }

    /// Counts a cancelled call. Without its duration, the slowest calls would be missing.
    pub fn on_cancelled(&mut self, waiting: &PendingCall, now: Instant) {
        self.proposals_failed += u64::from(matches!(waiting.kind, CallWait::Write(_)));
        if let Some((kind, since)) = waiting.timing.filter(|(kind, _)| *kind != PROMOTE_LABEL) {
            self.add_duration((kind, false), now.since(since));
        }
    }

    fn add_duration(&mut self, labels: (&'static str, bool), duration: Duration) {
        let position = self.durations.iter().position(|(own, _)| *own == labels);
        let position = position.unwrap_or_else(|| {
            let position = self.durations.partition_point(|(own, _)| *own < labels);
            let histogram = Histogram::new(REQUEST_SCALE);
            self.durations.insert(position, (labels, histogram));
            position
        });
        self.durations[position].1.took(duration);
    }

    /// Adds the metrics of the frontend to a report.
    pub fn report(
        &self,
        member: &LocalMember,
        pending: &PendingCalls,
        barrier: &ReadBarrier,
        report: &mut MetricReport,
    ) {
        let FrontendMetrics {
            leader_changes,
            proposals_failed,
            durations,
            promotions,
            promotion_failures,
        } = self;
        let has_leader = u64::from(member.leader().is_some());
        let help = "1 if this member has a leader, else 0.";
        report.gauge("etcd_server_has_leader", has_leader, help);
        let is_leader = u64::from(member.is_leader());
        report.gauge(
            "etcd_server_is_leader",
            is_leader,
            "1 if this member is the leader, else 0.",
        );
        let learner = u64::from(member.is_learner());
        report.gauge(
            "etcd_server_is_learner",
            learner,
            "1 if this member is a learner, else 0.",
        );
        let help = "Number of leader changes seen by this member.";
        report.counter(
            "etcd_server_leader_changes_seen_total",
            *leader_changes,
            help,
        );
        let help = "Proposals of this member's clients that are not applied yet.";
        let writes = pending.writes() as u64;
        report.gauge("etcd_server_proposals_pending", writes, help);
        let help =
            "Proposals of this member's clients that timed out or were rejected or cancelled.";
        report.counter(
            "etcd_server_proposals_failed_total",
            *proposals_failed,
            help,
        );
        let slow = barrier.retries() + barrier.failures();
        let help = "Read barriers that were not confirmed in half a second.";
        report.counter("etcd_server_slow_read_indexes_total", slow, help);
        let help = "Read barriers that were not confirmed before their calls ended.";
        report.counter(
            "etcd_server_read_indexes_failed_total",
            barrier.failures(),
            help,
        );
        for ((kind, success), histogram) in durations {
            let labels = vec![
                ("type", (*kind).to_owned()),
                ("success", success.to_string()),
            ];
            let value = MetricValue::Histogram(histogram.clone());
            let help =
                "Time from the arrival of a request in the core to its response or cancellation.";
            report.add("etcd_server_request_duration_seconds", labels, value, help);
        }
        let help = "Learners promoted while this member was the leader.";
        report.counter("etcd_server_learner_promote_successes", *promotions, help);
        for (reason, count) in promotion_failures {
            let labels = vec![("Reason", (*reason).to_owned())];
            let help = "Promotions rejected while this member was the leader, by reason.";
            let value = MetricValue::Counter(*count);
            report.add("etcd_server_learner_promote_failures", labels, value, help);
        }
    }
}

/// Returns true if a proposal with this error counts as failed. Other errors are results of an
/// applied proposal.
fn is_proposal_failure(error: ApiError) -> bool {
    [
        ApiError::Timeout,
        ApiError::TimeoutDueToLeaderFail,
        ApiError::TimeoutDueToConnectionLost,
        ApiError::TooManyRequests,
        ApiError::Stopped,
    ]
    .contains(&error)
}

/// Returns the etcd label under which the duration of a call is counted.
pub(super) fn duration_label(request: &Request) -> Option<&'static str> {
    if let Request::Txn(request) = request
        && txn::is_read_only(request)
    {
        return Some("ReadonlyTxn");
    }
    request.kind().timed
}
