//! Derives the node configuration of a member from the plan and its current membership.

use std::time::Duration;

use fated_core::{
    kernel::bound,
    node::{DefragmentRules, InitialMember, Node, NodeConfig, maintenance::AutoCompaction},
};

use super::{
    Hosts,
    member::{SlotState, initial_id, peer_url},
};
use crate::{
    device::store::Store,
    plan::{
        MaintenancePlan,
        circumstances::rolling::{LEVEL_CURRENT, LEVEL_WRITERS, OtherSettings},
        membership::MemberChange,
    },
    world::env::Environment,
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
pub const TOKEN_TTL: Duration = Duration::from_secs(8);

impl Hosts {
    /// Returns the configuration with which a member starts, and sets the limits of its run.
    pub fn configure(&mut self, env: &mut Environment, at: usize) -> NodeConfig {
        let mut config = self.planned_config(env, at);
        if let Some(rolling) = env.plan.circumstances.rolling {
            let member = &mut self.members[at];
            let is_due = env.fault_phase_ms().is_some_and(|ms| ms >= rolling.from_ms);
            if is_due && !std::mem::replace(&mut member.is_updated, true) {
                env.counters.hit(match rolling.old_level < LEVEL_CURRENT {
                    true => "rolling: member upgraded",
                    false => "rolling: member restarted with other settings",
                });
            }
            member.level = if member.is_updated {
                LEVEL_CURRENT
            } else {
                rolling.old_level
            };
            if member.is_updated == rolling.ends_with_other {
                apply_other_settings(&rolling.other, &mut config);
            }
            config.resends_writes &= member.level >= LEVEL_CURRENT;
            config.keeps_writers &= member.level >= LEVEL_WRITERS;
            // A member reads its level only while it starts.
            let level = ("feature level".to_owned(), member.level.min(LEVEL_WRITERS));
            let bounds = env.plan.overload.bounds.clone().into_iter();
            bound::draw(bounds.chain([level]).collect());
        }
        self.members[at].config = config.clone();
        config
    }

    fn planned_config(&self, env: &Environment, at: usize) -> NodeConfig {
        let cluster = &env.plan.cluster;
        let changes = &env.plan.membership;
        let member = &self.members[at];
        let unnamed = |(id, peer_urls)| InitialMember {
            id,
            name: String::new(),
            peer_urls,
        };
        let joined = match &member.slot_state {
            _ if member.has_identity_file && !member.identity_peers.is_empty() => {
                Some(member.identity_peers.iter().cloned().map(unnamed).collect())
            }
            SlotState::Joined(peers) => Some(peers.clone()),
            SlotState::Initial | SlotState::Free | SlotState::Reserved | SlotState::Lost => None,
        };
        // Every member uses its own names for the others. Only its own name is authoritative.
        let initial = |other| InitialMember {
            id: initial_id(other),
            name: format!("m{other} as m{at} calls it"),
            peer_urls: vec![peer_url(other, 0)],
        };
        // With repairs, every member returns unless the operator replaces it. Otherwise a minority
        // may be lost for good. The timeout loses no acknowledged write of an undamaged member.
        let election = Duration::from_millis(cluster.election_ms);
        let repairs = env.plan.circumstances.repairs && member.restored.is_none();
        let timeout = (!repairs).then_some(election);
        let mut steps = changes.steps.iter();
        let replaces = steps.any(|step| matches!(step.what, MemberChange::Replace { .. }));
        let mut config = NodeConfig {
            founding_timeout: timeout.unwrap_or(Duration::MAX),
            torn_write_timeout: timeout.or((replaces && !member.is_damaged()).then_some(election)),
            cluster: self.cluster_id(at),
            member: self.members[at].id,
            name: format!("m{at}"),
            client_urls: vec![format!("http://m{at}:2379")],
            joining: joined.is_some() || self.members[at].has_identity_file,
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
            election,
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
            size_compaction_keep: (cluster.maintenance.size_keep_ms > 0)
                .then_some(Duration::from_millis(cluster.maintenance.size_keep_ms)),
            defragment: DEFRAGMENT,
            keeps_writers: cluster.writers >> at & 1 == 1,
            lease_checkpoints: cluster.checkpoints >> at & 1 == 1,
            resends_writes: env.plan.failover.resends_writes(at, self.members[at].boot),
            token_time_to_live: TOKEN_TTL,
            ..NodeConfig::default()
        };
        env.plan.overload.settle(&mut config);
        config
    }
}

fn apply_other_settings(other: &OtherSettings, config: &mut NodeConfig) {
    config.election = Duration::from_millis(other.election_ms);
    config.snapshot_count = other.snapshot_count;
    config.catchup_entries = other.catchup_entries;
    config.segment_bytes = other.segment_bytes;
    config.batch_operations_max = other.batch_operations;
    config.compaction_slice = other.compaction_slice;
    config.learners_max = other.learners_max;
    if other.request_bytes_max > 0 {
        config.request_bytes_max = other.request_bytes_max;
    }
    config.pre_vote ^= other.inverts_pre_vote;
    config.lease_checkpoints ^= other.inverts_checkpoints;
    config.keeps_writers ^= other.inverts_writers;
    config.joint_changes ^= other.inverts_joint;
}

/// Checks that a member without lease checkpoints does not schedule one.
pub fn check_checkpoints(env: &mut Environment, hosts: &Hosts, at: usize, node: &Node<Store>) {
    let planned = node.machine().lessor().next_checkpoint();
    if let Some(due) = planned.filter(|_| !hosts[at].config.lease_checkpoints) {
        let message = format!("m{at} plans a checkpoint for {due:?}");
        env.fail_guarantee("only members with LeaseCheckpoint record leases", message);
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
