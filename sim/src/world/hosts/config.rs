//! Derives the node configuration of a member from the plan and its current membership.

use std::time::Duration;

use fated_core::node::{
    DefragmentRules, InitialMember, Node, NodeConfig, maintenance::AutoCompaction,
};

use super::{
    Hosts,
    member::{SlotState, initial_id, peer_url},
};
use crate::{
    device::store::Store, observe::Violation, plan::MaintenancePlan, world::env::Environment,
};

/// Rules for small stores: defragmentation runs often and in many parts, so that it overlaps with
/// other operations.
const DEFRAGMENT: DefragmentRules = DefragmentRules {
    part_bytes: 2048,
    free_bytes_min: Some(4096),
    settle: Duration::from_millis(200),
    rest: Duration::from_millis(1000),
    rest_unpaid: Duration::from_millis(3000),
};

/// Lifetime of auth tokens. Short enough that unused tokens expire within a run.
const TOKEN_TTL: Duration = Duration::from_secs(8);

impl Hosts {
    /// Returns the configuration with which a member starts.
    pub fn node_config(&self, env: &Environment, at: usize) -> NodeConfig {
        let cluster = &env.plan.cluster;
        let changes = &env.plan.membership;
        let joined = match &self.members[at].slot_state {
            SlotState::Joined(peers) => Some(peers.clone()),
            SlotState::Initial | SlotState::Free | SlotState::Reserved | SlotState::Lost => None,
        };
        // Every member uses its own names for the others. Only its own name is authoritative.
        let initial = |other| InitialMember {
            id: initial_id(other),
            name: format!("m{other} as m{at} calls it"),
            peer_urls: vec![peer_url(other, 0)],
        };
        let mut config = NodeConfig {
            cluster: self.cluster_id(at),
            member: self.members[at].id,
            name: format!("m{at}"),
            client_urls: vec![format!("http://m{at}:2379")],
            joining: joined.is_some(),
            promote_itself: self.members[at].self_promotes,
            force_new_cluster: self.members[at].forces_new_cluster,
            initial_members: joined.unwrap_or_else(|| (0..cluster.members).map(initial).collect()),
            // Without planned membership changes, only `presence` requests one, and it must be
            // rejected.
            strict_reconfig: changes.strict || changes.has_fixed_members(),
            learners_max: changes.learners_max,
            health_interval: Duration::from_millis(changes.health_ms),
            joint_changes: changes.joint,
            heartbeat: Duration::from_millis(cluster.heartbeat_ms),
            election: Duration::from_millis(cluster.election_ms),
            pre_vote: cluster.pre_vote,
            snapshot_count: cluster.snapshot_count,
            catchup_entries: cluster.catchup_entries,
            segment_bytes: cluster.segment_bytes,
            append_bytes_max: cluster.append_bytes,
            compaction_slice: cluster.compaction_slice,
            batch_operations_max: cluster.batch_operations,
            batch_interval: Duration::from_millis(cluster.batch_ms),
            progress_interval: Duration::from_millis(cluster.progress_ms),
            stream_window_bytes: cluster.watch.window_bytes,
            catchup_revisions: cluster.watch.catchup_revisions,
            fragment_bytes_max: cluster.watch.fragment_bytes,
            quota_bytes: cluster.maintenance.quota_bytes,
            auto_compaction: auto_compaction(&cluster.maintenance),
            defragment: DEFRAGMENT,
            keeps_writers: cluster.writers >> at & 1 == 1,
            lease_checkpoints: has_lease_checkpoints(env, at),
            resends_writes: env.plan.failover.resends_writes(at, self.members[at].boot),
            token_time_to_live: TOKEN_TTL,
            ..NodeConfig::default()
        };
        env.plan.overload.settle(&mut config);
        config
    }
}

/// Returns true if the member is configured to checkpoint leases.
fn has_lease_checkpoints(env: &Environment, at: usize) -> bool {
    env.plan.cluster.checkpoints >> at & 1 == 1
}

/// Checks that a member without lease checkpoints does not schedule one.
pub fn check_checkpoints(env: &mut Environment, at: usize, node: &Node<Store>) {
    let planned = node.machine().lessor().next_checkpoint();
    if let Some(due) = planned.filter(|_| !has_lease_checkpoints(env, at)) {
        let message = format!("m{at} plans a checkpoint for {due:?}");
        env.fail(Violation::new(
            "only members with LeaseCheckpoint record leases",
            message,
        ));
    }
}

fn auto_compaction(plan: &MaintenancePlan) -> Option<AutoCompaction> {
    if plan.keep_ms > 0 {
        let keep = Duration::from_millis(plan.keep_ms);
        return Some(AutoCompaction::Periodic { keep });
    }
    (plan.keep_revisions > 0).then_some(AutoCompaction::Revision {
        keep: plan.keep_revisions,
        every: Duration::from_millis(plan.every_ms),
    })
}
