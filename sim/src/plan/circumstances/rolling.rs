//! Rolling upgrades and rolling changes of settings.
//!
//! An initial member is updated by its first start after `from_ms`. Members that join later are
//! updated from the beginning. Earlier versions cannot be linked, so an old member runs the current
//! code with the feature level of its version.

use fated_core::kernel::Entropy;
use serde::{Deserialize, Serialize};

use crate::plan::{
    Plan, draw,
    faults::{Fault, FaultKind, Target},
};

/// Feature level of the current version, which resends writes.
pub const LEVEL_CURRENT: u64 = 3;
/// Lowest feature level that stores the writers of revisions.
pub const LEVEL_WRITERS: u64 = 2;
/// Lowest feature level that supports users.
pub const LEVEL_USERS: u64 = 1;

/// Change of version or settings, one member at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RollingPlan {
    /// Start of the change in milliseconds after the cluster began to serve.
    pub from_ms: u64,
    /// Feature level of members before their update. It is one less than their log format.
    pub old_level: u64,
    /// Settings that differ from those of the cluster plan.
    pub other: OtherSettings,
    /// Whether members have the other settings after their update. Otherwise they have them before.
    pub ends_with_other: bool,
}

/// Settings of a member that differ from those of the cluster plan. Limits and intervals are not
/// higher than there, so that the time limits of the checks hold for all members.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OtherSettings {
    pub election_ms: u64,
    pub snapshot_count: u64,
    pub catchup_entries: u64,
    pub segment_bytes: u64,
    pub batch_operations: usize,
    pub compaction_slice: usize,
    pub learners_max: usize,
    /// Maximum bytes of an encoded request; 0 for that of the plan.
    pub request_bytes_max: usize,
    /// Whether each of these settings is the opposite of the plan's.
    pub inverts_pre_vote: bool,
    pub inverts_checkpoints: bool,
    pub inverts_writers: bool,
    pub inverts_joint: bool,
}

/// Adds a rolling change, with an orderly restart of each member.
pub fn add_rolling_change(plan: &mut Plan, entropy: &mut Entropy) {
    let from_ms = entropy.between(plan.faults_ms / 10, plan.faults_ms / 2);
    let members = plan.cluster.members;
    let (first, pause_ms) = (draw::index(members, entropy), entropy.between(500, 6_000));
    for step in 0..members {
        let target = Target::Member((first + step) % members);
        plan.faults.push(Fault {
            at_ms: (from_ms + step as u64 * pause_ms).min(plan.faults_ms - 1),
            for_ms: 0,
            kind: FaultKind::Terminate { target },
        });
    }
    if !plan.network.is_long() && entropy.one_in(2) {
        // The minimum TTL of a lease depends on the election timeout only if that is long.
        plan.cluster.heartbeat_ms = 100;
        plan.cluster.election_ms = 100 * entropy.between(8, 15);
    }
    let other = OtherSettings::draw(plan, entropy);
    if other.election_ms != plan.cluster.election_ms {
        // The history needs the minimum TTL of the member that a grant reaches.
        plan.proxy.clients = 0;
    }
    // The feature level is that of the last member that has started.
    plan.circumstances.trial_starts_one_in = 0;
    plan.circumstances.rolling = Some(RollingPlan {
        from_ms,
        old_level: entropy.below(LEVEL_CURRENT + 1),
        other,
        ends_with_other: entropy.one_in(2),
    });
}

impl OtherSettings {
    fn draw(plan: &Plan, entropy: &mut Entropy) -> Self {
        let cluster = &plan.cluster;
        let ticks = cluster.election_ms / cluster.heartbeat_ms;
        let ticks = match plan.network.is_long() || entropy.one_in(3) {
            true => ticks,
            false => entropy.between(ticks.div_ceil(2).max(5), ticks),
        };
        let request_bytes_max = match entropy.one_in(4) {
            true => draw::usize(draw::log_uniform(256, 4096, entropy)),
            false => 0,
        };
        let mut up_to = |most: usize| 1 + draw::index(most.max(1), entropy);
        Self {
            election_ms: ticks * cluster.heartbeat_ms,
            batch_operations: up_to(cluster.batch_operations),
            compaction_slice: cluster.compaction_slice * up_to(4),
            learners_max: up_to(plan.membership.learners_max),
            snapshot_count: entropy.between(1, cluster.snapshot_count),
            catchup_entries: entropy.between(0, cluster.catchup_entries),
            segment_bytes: cluster.segment_bytes * entropy.between(1, 4),
            request_bytes_max,
            inverts_pre_vote: entropy.one_in(3),
            inverts_checkpoints: entropy.one_in(2),
            inverts_writers: entropy.one_in(2),
            inverts_joint: entropy.one_in(2),
        }
    }
}
