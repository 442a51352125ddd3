//! Checks that all voters of a healed cluster return the same hashes and member lists, and
//! compact their history.

use fated_core::kernel::{ApiError, Request, Response};
use fated_proto::etcdserverpb as rpc;

use super::{CONVERGES, CallResult, PollOutcome, Runner, SERVES};
use crate::observe::guarantees::NOTHING_WAITS;

impl Runner {
    /// Checks that every voter returns the applied member list, for both linearizable and local
    /// requests.
    pub(super) async fn compare_members(&self) {
        // Each learner changes the list at most once, by its own promotion.
        let attempts = self.shared.world().hosts.len() + 1;
        for _ in 0..attempts {
            self.converge().await;
            let applied = self.applied_members();
            let Some(responses) = self.request_member_lists().await else {
                let message = "no response to MemberList".to_owned();
                return self.fail(SERVES, message);
            };
            if self.applied_members() != applied {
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
        self.fail(CONVERGES, "the member list keeps changing".to_owned());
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

    /// Checks that automatic compaction has removed the history that it need not keep.
    pub(super) async fn await_compaction(&self) {
        let (plan, revisions) = {
            let world = self.shared.world();
            let voters = world.hosts.voters().into_iter();
            let revisions = voters.map(|at| world.hosts[at].view.revision).min();
            (world.env.plan.cluster.maintenance, revisions.unwrap_or(0))
        };
        let (key, revision) = ("probe".into(), revisions - plan.keep_revisions - 1);
        // Longer periods would slow down the run.
        if revision < 1 || !(1..=8_000).contains(&(plan.keep_ms + plan.every_ms)) {
            return;
        }
        let request = Request::Range(rpc::RangeRequest {
            key,
            revision,
            ..Default::default()
        });
        let is_gone = |all: &[CallResult]| all.iter().all(|it| *it == Err(ApiError::Compacted));
        if let PollOutcome::Mismatched(all) = self.request_until(&request, is_gone).await {
            self.fail(
                NOTHING_WAITS,
                format!("revision {revision} is not compacted: {all:?}"),
            );
        }
    }

    /// Repeats a `HashKV` or a `Hash` until all voters return the same result. A lease may expire
    /// between two responses. `Hash` also covers records that a compaction has left behind.
    pub(super) async fn compare_hashes(&self, request: Request) {
        let hash = |response: &CallResult| match response {
            Ok(Response::HashKv(it)) => Some((it.header?.revision, it.compact_revision, it.hash)),
            Ok(Response::Hash(it)) => Some((it.header?.revision, 0, it.hash)),
            _ => None,
        };
        let equal = |all: &[CallResult]| {
            let first = all.first().and_then(hash);
            first.is_some() && all.iter().all(|response| hash(response) == first)
        };
        match self.request_until(&request, equal).await {
            PollOutcome::Matched(_) => {}
            PollOutcome::Mismatched(all) => {
                let hashes = Vec::from_iter(all.iter().map(hash));
                self.fail(CONVERGES, format!("{request:?}: {hashes:?}"));
            }
            PollOutcome::TimedOut => self.fail(SERVES, format!("no response to {request:?}")),
        }
    }
}
