//! Finishes the client scripts and checks properties that span many requests.

use fated_core::kernel::{LogIndex, Response};

use super::{Runner, SERVES, TIMEOUT_NANOS};
use crate::{
    observe::guarantees::{BUDGETS_RETURN, CREDENTIALS_EXPIRE},
    world::{World, work},
};

impl Runner {
    /// Lets clients continue without faults until the minimum number of requests of the plan is
    /// reached.
    pub(super) async fn finish_scripts(&self) {
        self.shared.world().workload.clients.skip_pauses();
        let minimum = self.plan.operations_min;
        let enough = |world: &World| {
            world.workload.clients.history().len() as u64 >= minimum
                || world.workload.clients.are_done()
        };
        // The time limit includes the election timeout, which is longer in plans with high latency.
        if minimum > 0 && !self.run_until(4 * self.timeout(), enough).await {
            self.fail(SERVES, "client scripts did not finish in time".to_owned());
        }
    }

    /// Waits until all pending requests are answered or timed out, so that the outcomes are final.
    pub(super) async fn await_responses(&self) {
        let timeout = self.plan.timeout_ms * 1_000_000;
        let none_open = |world: &World| world.workload.clients.calls_open() == 0;
        assert!(
            self.run_until(timeout + TIMEOUT_NANOS, none_open).await,
            "calls are still pending after the client timeout"
        );
    }

    /// Lets the clients of the API layers finish, checks that they leave nothing behind, and ends
    /// the API layers.
    pub(super) async fn finish_api(&self) {
        let is_done = |world: &World| world.workload.api.iter().all(|api| api.is_done());
        if !self.run_until(self.timeout(), is_done).await {
            return self.fail(SERVES, "a stop does not end".to_owned());
        }
        match &mut self.shared.world().workload.api {
            Some(api) => api.close(),
            None => return,
        }
        let used = |world: &World| world.workload.api.as_ref()?.used_budget();
        self.run_until(self.timeout(), |world| used(world).is_none())
            .await;
        let world = &mut *self.shared.world();
        match used(world) {
            Some(message) => world.env.fail_guarantee(BUDGETS_RETURN, message),
            None => (world.env.counters).hit("api: budgets checked without clients"),
        }
        world.workload.api.iter_mut().for_each(|api| api.end());
    }

    /// Checks properties that are only visible at the end: leases and tokens expire, no queue item is
    /// lost, no two clients owned a lock at the same time, and snapshots match a committed state.
    pub(super) async fn check_work(&self) {
        let has_api = self.plan.api.is_some();
        if has_api || self.shared.world().workload.clients.shared.has_leases() {
            let over = |world: &World| {
                let mut members = (0..world.hosts.len()).filter(|at| world.hosts.is_active(*at));
                members.all(|at| world.hosts[at].leases == 0)
            };
            if !self.run_until(2 * self.timeout(), over).await {
                self.fail("a lease that nobody renews ends", self.cluster_summary());
            }
        }
        let has_ended =
            |world: &World| (world.hosts.voters().iter()).all(|at| !world.hosts[*at].has_tokens);
        if !self.run_until(self.timeout(), has_ended).await {
            self.fail(CREDENTIALS_EXPIRE, "an unused token remains".to_owned());
        }
        if self.check_locks() {
            self.check_queues().await;
        }
    }

    /// Checks locks, the v2 tree and snapshots. Returns true if queues were used.
    fn check_locks(&self) -> bool {
        let world = &mut *self.shared.world();
        world.workload.clients.shared.check_locks();
        for (index, hash) in std::mem::take(&mut world.workload.clients.shared.snapshots) {
            let Some(expected) = world.hosts.observer().state_at(LogIndex::new(index)) else {
                continue;
            };
            world
                .env
                .counters
                .hit("work: snapshot compared with its state");
            if expected != hash {
                let message = format!("the state at {index} is {expected:016x}, not {hash:016x}");
                let guarantee = "a snapshot is the whole of a state that was";
                world.env.fail_guarantee(guarantee, message);
            }
        }
        world
            .workload
            .clients
            .check_trees(&mut world.env, &world.hosts);
        let violation = world.workload.clients.shared.violation.take();
        if let Some(violation) = violation {
            world.env.fail(violation);
        }
        world.workload.clients.shared.has_items()
    }

    async fn check_queues(&self) {
        let Some(leader) = self.leader() else { return };
        let prefix = work::queue_prefix();
        let request = work::requests::read(prefix.into(), work::requests::prefix_range_end(prefix));
        let range = match self.request_from(leader, &request).await {
            Some(Ok(Response::Range(range))) => range,
            other => return self.fail(SERVES, format!("the queues at m{leader}: {other:?}")),
        };
        let mut world = self.shared.world();
        let keys: Vec<Vec<u8>> = range.kvs.iter().map(|pair| pair.key.to_vec()).collect();
        world.workload.clients.shared.check_queues(&keys);
        if let Some(violation) = world.workload.clients.shared.violation.take() {
            world.env.fail(violation);
        }
    }
}
