//! Final phase of some runs: all members lose power at the same time, and all but one lose their
//! disks. The remaining member forces a new cluster (`--force-new-cluster`). It must keep all
//! acknowledged data that reached its disk, and must contain no data that was never written.
//!
//! The observer continues with the log of the remaining member. It therefore still detects
//! diverging states, entries that were never proposed, and broken votes. The last acknowledged
//! writes are read back here.

use std::collections::BTreeMap;

use fated_core::kernel::{ApiError, CallId, LogIndex, Request, Response};
use fated_proto::fated::command::{Command, command::Body};
use prost::Message as _;

use super::{CallResult, PollOutcome, Runner, restore_majority::keys};
use crate::{
    observe::Observer,
    plan::membership::ForceNewCluster,
    world::{World, event::WorldEvent, work::requests},
};

const FORCED_SERVES: &str = "a member that forces a new cluster serves";
/// Key prefix of the last writes.
const PREFIX: &str = "forced/";

impl Runner {
    /// Waits until all members that were started with `--join` are voters.
    pub(super) async fn await_votes(&self) {
        let all = |world: &World| {
            let mut slots = 0..world.hosts.len();
            slots.all(|at| !world.hosts.is_active(at) || !world.hosts.awaits_promotion(at))
        };
        self.require("a member that joins comes to vote", all).await;
    }

    /// Destroys all members but one and forces a new cluster with it.
    pub(super) async fn force_new_cluster(&self, force: &ForceNewCluster) {
        let (at, calls) = {
            let mut world = self.shared.world();
            let voters = world.hosts.voters();
            let Some(leader) = world.hosts.leader().filter(|_| voters.len() > 1) else {
                return;
            };
            // The checked client history ends here.
            world.history_end = Some(world.current_history_end());
            let mut put = |number| {
                let put = requests::put_value(format!("{PREFIX}{number}"), "kept");
                world.send_call(leader, Request::Put(put))
            };
            let calls: Vec<CallId> = (0..force.writes).map(&mut put).collect();
            (voters[force.nth % voters.len()], calls)
        };
        self.run_until(force.in_flight_us * 1000, |_| false).await;
        let kept = self.destroy_all_but(at, &calls);
        self.force(at, force).await;
        self.check_is_only_member(at, &kept).await;
        // Restart without the flag. Everything that was acknowledged must be stored.
        {
            let mut world = self.shared.world();
            world.hosts[at].forces_new_cluster = false;
            world.cut_power(at);
            world.env.schedule_after(0, WorldEvent::Boot { at });
        }
        self.expect_serving(at).await;
        self.check_is_only_member(at, &kept).await;
    }

    /// Starts the member with the flag, and again if the plan crashes it.
    async fn force(&self, at: usize, force: &ForceNewCluster) {
        {
            let mut world = self.shared.world();
            world.hosts[at].forces_new_cluster = true;
            world.env.schedule_after(0, WorldEvent::Boot { at });
        }
        if let Some((after_us, power)) = force.dies {
            self.run_until(after_us * 1000, |_| false).await;
            let mut world = self.shared.world();
            let serves = world.hosts[at].serving;
            world.env.counters.hit(match serves {
                true => "members: forced a new cluster, and died when it served",
                false => "members: forced a new cluster, and died before it served",
            });
            match power {
                true => world.cut_power(at),
                false => world.kill_member(at),
            }
            world.env.schedule_after(0, WorldEvent::Boot { at });
        }
        self.expect_serving(at).await;
    }

    async fn expect_serving(&self, at: usize) {
        let serving = move |world: &World| world.hosts[at].serving;
        self.require(FORCED_SERVES, serving).await;
    }

    /// Checks that the serving member is the only one of its cluster and has lost no data.
    async fn check_is_only_member(&self, at: usize, kept: &[String]) {
        {
            let world = self.shared.world();
            let members = world.hosts.membership().members();
            let ids: Vec<_> = members.map(|member| member.id).collect();
            let own = world.hosts[at].id;
            drop(world);
            if ids != [own] {
                let message = format!("{own:x?} serves, and the members are {ids:x?}");
                self.fail(
                    "a member that forces a new cluster is its only one",
                    message,
                );
            }
        }
        let range = requests::read(PREFIX.into(), requests::prefix_range_end(PREFIX));
        let Some(responses) = self.request_from_voters(&range).await else {
            return self.fail(FORCED_SERVES, "no response to a read".to_owned());
        };
        let found = Vec::from_iter(responses.iter().filter_map(keys).flatten());
        if let Some(lost) = kept.iter().find(|key| !found.contains(key)) {
            let message = format!("{lost} was acknowledged and on its disk; found is {found:?}");
            self.fail(
                "what a member that forces a new cluster held is kept",
                message,
            );
        }
        // It must also accept writes, unless it was out of space before.
        let put = requests::put_value("single", "");
        // After the start, admission may reject writes until pending entries are stored.
        let has_space =
            |responses: &[CallResult]| !matches!(responses, [Err(ApiError::TooManyRequests)]);
        let written = match self.request_until(&Request::Put(put), has_space).await {
            PollOutcome::Matched(responses) | PollOutcome::Mismatched(responses) => Some(responses),
            PollOutcome::TimedOut => None,
        };
        let may_be_full = self.plan.cluster.maintenance.quota_bytes > 0
            && !self.shared.world().workload.clients.requires_free_space();
        let is_valid = match written.as_deref() {
            Some([Ok(Response::Put(_))]) => true,
            Some([Err(ApiError::NoSpace)]) => may_be_full,
            _ => false,
        };
        if !is_valid {
            let message = format!("a write returned {written:?}");
            self.fail(FORCED_SERVES, message);
        }
        self.compare_members().await;
    }

    /// Cuts the power of all members and deletes the disks of all but one. Returns the keys of the
    /// last writes that were acknowledged and durable on the remaining member.
    fn destroy_all_but(&self, at: usize, calls: &[CallId]) -> Vec<String> {
        let mut world = self.shared.world();
        let own = world.hosts[at].id;
        let durable = world.hosts.observer().durable_of(own);
        let written = last_writes(world.hosts.observer());
        let acknowledged = |call: &CallId| matches!(world.hosts.response(*call), Some(Ok(_)));
        let mut kept = Vec::new();
        let mut lost = 0;
        for (number, _) in calls
            .iter()
            .enumerate()
            .filter(|(_, call)| acknowledged(call))
        {
            let key = format!("{PREFIX}{number}");
            match written.get(&key) {
                Some(index) if *index <= durable.index => kept.push(key),
                Some(_) | None => lost += 1,
            }
        }
        world.env.counters.hit("members: all lost but one");
        world
            .env
            .counters
            .add("members: write lost with those who held it", lost);
        world
            .env
            .counters
            .add("members: last write to be kept", kept.len() as u64);
        for other in 0..world.hosts.len() {
            if world.hosts[other].up {
                world.cut_power(other);
            }
        }
        world.hosts.keep_only(at);
        kept
    }
}

/// Returns the log indexes of the last writes.
fn last_writes(observer: &Observer) -> BTreeMap<String, LogIndex> {
    let entries = observer.log.values().map(|(_, entry)| entry);
    let puts = entries.filter_map(|entry| {
        let command = Command::decode(entry.data.clone()).ok()?;
        let Some(Body::Put(put)) = command.body else {
            return None;
        };
        let key = String::from_utf8(put.key.to_vec()).ok()?;
        key.starts_with(PREFIX).then_some((key, entry.id.index))
    });
    puts.collect()
}
