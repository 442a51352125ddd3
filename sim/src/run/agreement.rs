//! Checks that all voters of a healed cluster return the same hashes and member lists, and true
//! metrics.

use std::fmt::Debug;

use fated_core::kernel::{Request, Response, metric::MetricValue};
use fated_proto::etcdserverpb as rpc;

use super::{CallResult, PollOutcome, Runner};
use crate::{observe::guarantees::METRICS_ARE_TRUE, world::World};

/// Time for all members to apply a membership change of a healed cluster, in nanoseconds.
const SETTLE_NANOS: u64 = 5_000_000_000;

impl Runner {
    /// Compares the `HashKV` hashes of the whole history.
    pub(super) async fn compare_hashes(&self) {
        let hash = |response: &CallResult| match response {
            Ok(Response::HashKv(hash)) => Some((
                hash.header.as_ref().map(|header| header.revision),
                hash.compact_revision,
                hash.hash,
            )),
            _ => None,
        };
        let request = Request::HashKv(rpc::HashKvRequest { revision: 0 });
        self.compare(&request, "HashKV", hash).await;
    }

    /// Checks that every voter returns the applied member list, for both linearizable and local
    /// requests.
    pub(super) async fn compare_members(&self) {
        // Each learner changes the list at most once, by its own promotion.
        let attempts = self.shared.world().hosts.len() + 1;
        for _ in 0..attempts {
            let applied = self.applied_members();
            let Some(responses) = self.request_member_lists().await else {
                let message = "no response to MemberList".to_owned();
                return self.fail("a healed cluster serves", message);
            };
            if self.applied_members() != applied {
                self.run_until(SETTLE_NANOS, |_| false).await;
                continue;
            }
            let agrees = |response: &CallResult| match response {
                Ok(Response::MemberList(list)) => list.members == applied,
                _ => false,
            };
            if let Some(other) = responses.iter().find(|response| !agrees(response)) {
                let message = format!("expected {applied:?}, but a member returned {other:?}");
                self.fail("every member lists the members that were applied", message);
            }
            return;
        }
        self.fail(
            "healed members become equal",
            "the member list keeps changing".to_owned(),
        );
    }

    fn applied_members(&self) -> Vec<rpc::Member> {
        let world = self.shared.world();
        let members = world.hosts.membership().members();
        members.map(|member| member.to_wire()).collect()
    }

    /// Returns the responses of all voters to a linearizable and then to a local `MemberList`.
    async fn request_member_lists(&self) -> Option<Vec<CallResult>> {
        let mut responses = Vec::new();
        for linearizable in [true, false] {
            let request = Request::MemberList(rpc::MemberListRequest { linearizable });
            responses.extend(self.request_from_voters(&request).await?);
        }
        Some(responses)
    }

    /// Compares the `Hash` responses of all voters, to detect records that a finished compaction
    /// has not removed everywhere.
    pub(super) async fn compare_contents(&self) {
        let hash = |response: &CallResult| match response {
            Ok(Response::Hash(hash)) => Some((
                hash.header.as_ref().map(|header| header.revision),
                hash.hash,
            )),
            _ => None,
        };
        self.compare(&Request::Hash(rpc::HashRequest {}), "Hash", hash)
            .await;
    }

    /// Checks that the metrics of each voter show its state.
    pub(super) async fn compare_metrics(&self) {
        let show_state = |responses: &[CallResult]| {
            let world = self.shared.world();
            let mut pairs = world.hosts.voters().into_iter().zip(responses);
            pairs.all(|(at, response)| wrong_metric(&world, at, response).is_none())
        };
        if let PollOutcome::Mismatched(all) =
            self.request_until(&Request::Metrics, show_state).await
        {
            let world = self.shared.world();
            let mut pairs = world.hosts.voters().into_iter().zip(&all);
            let message = pairs.find_map(|(at, response)| wrong_metric(&world, at, response));
            drop(world);
            self.fail(METRICS_ARE_TRUE, message.unwrap_or_default());
        }
    }

    /// Repeats a request until all voters return the same result. A lease may expire between two
    /// responses.
    async fn compare<T: PartialEq + Debug>(
        &self,
        request: &Request,
        name: &str,
        extract: impl Fn(&CallResult) -> Option<T>,
    ) {
        let equal = |responses: &[CallResult]| {
            let first = responses.first().and_then(&extract);
            first.is_some() && responses.iter().all(|response| extract(response) == first)
        };
        match self.request_until(request, equal).await {
            PollOutcome::Matched(_) => {}
            PollOutcome::Mismatched(responses) => {
                let extract: Vec<_> = responses.iter().map(&extract).collect();
                self.fail(
                    "healed members become equal",
                    format!("{name}: {extract:?}"),
                );
            }
            PollOutcome::TimedOut => {
                self.fail("a healed cluster serves", format!("no response to {name}"))
            }
        }
    }
}

/// Describes a metric of an idle voter that differs from its observed state.
fn wrong_metric(world: &World, at: usize, response: &CallResult) -> Option<String> {
    let Ok(Response::Metrics(metrics)) = response else {
        return Some(format!("m{at} returns {response:?}"));
    };
    let member = &world.hosts[at];
    let expected = [
        ("server_has_leader", member.leader.is_some().into()),
        ("server_is_leader", member.is_leader.into()),
        ("server_is_learner", 0),
        ("server_proposals_pending", 0),
        ("server_proposals_committed_total", member.view.commit.get()),
        ("server_proposals_applied_total", member.view.applied.get()),
        (
            "debugging_mvcc_current_revision",
            member.view.revision.cast_unsigned(),
        ),
        ("server_snapshot_apply_in_progress_total", 0),
    ];
    expected.into_iter().find_map(|(name, expected)| {
        let metric = metrics
            .iter()
            .find(|it| it.name.strip_prefix("etcd_") == Some(name));
        match metric.map(|metric| &metric.value) {
            Some(MetricValue::Gauge(it) | MetricValue::Counter(it)) if *it == expected => None,
            other => Some(format!("m{at} has {other:?} for {name}, not {expected}")),
        }
    })
}
