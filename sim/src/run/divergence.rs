//! Final phase of some runs: the hashes or stores of the voters differ, and they must notice it.
//!
//! The network changes the hashes in transit, so the observer can still compare the real states.

use fated_core::kernel::{ApiError, Request, Response};
use fated_proto::etcdserverpb as rpc;

use super::{CallResult, PollOutcome, Runner};
use crate::{observe::guarantees::DIVERGENCE_IS_FOUND, world::World};

impl Runner {
    /// Lets one voter differ from the others, which must halt. With `is_total` all differ, and must
    /// reject calls and raise the alarm.
    pub(super) async fn diverge(&self, is_total: bool) {
        let voters = self.shared.world().hosts.voters();
        let listed = (self.shared.world().hosts.membership().members())
            .filter(|it| !it.learner)
            .count();
        // Without the hash of a lost voter, the others may not be able to decide.
        if listed < 3 || listed != voters.len() {
            return;
        }
        // A difference in the store must show without any write.
        let (victim, in_store) = (voters[listed - 1], !is_total && self.plan.seed % 2 == 1);
        let bits = ((!in_store).into(), in_store.into());
        let boot = self.shared.world().diverge(victim, is_total, bits);
        let has_noticed = |world: &World| match is_total {
            true => voters.iter().all(|at| world.hosts[*at].is_corrupt),
            false => world.hosts[victim].boot != boot || !world.hosts[victim].up,
        };
        // Members send their hash once for each new state, and the frame may be lost.
        for _ in 0..60 {
            for at in voters.iter().filter(|_| !in_store) {
                let write = Request::LeaseRevoke(rpc::LeaseRevokeRequest { id: 7 });
                self.shared.world().send_call(*at, write);
            }
            if self.run_until(self.timeout() / 30, has_noticed).await {
                break;
            }
        }
        if !has_noticed(&self.shared.world()) {
            return self.fail(DIVERGENCE_IS_FOUND, self.cluster_summary());
        }
        let shows_it = |result: &CallResult| match result {
            Ok(Response::Status(it)) => it.errors.iter().any(|it| it.ends_with("CORRUPT")),
            other => *other == Err(ApiError::Corrupt),
        };
        let status = Request::Status(rpc::StatusRequest {});
        let requests = [Request::LeaseLeases(rpc::LeaseLeasesRequest {}), status];
        for request in requests.iter().filter(|_| is_total) {
            let outcome = self.request_until(request, |all| all.iter().all(shows_it));
            if !matches!(outcome.await, PollOutcome::Matched(_)) {
                self.fail(DIVERGENCE_IS_FOUND, format!("{request:?} does not show it"));
            }
        }
        self.count(match is_total {
            true => "divergence: all voters refused to serve",
            false if in_store => "divergence: one store was outvoted",
            false => "divergence: one voter halted",
        });
    }
}
