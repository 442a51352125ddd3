//! Planted bugs in the replacement of a leader and in the resending of its writes.

use fated_core::kernel::Entropy;

use super::{
    Check::{self, Holds},
    PlantedBug, biased,
    consensus::biases,
    inject_frequent_faults, planted, stalls,
};
use crate::{
    observe::resends::OLD_MEMBERS_READ_THE_LOG,
    plan::{
        Plan, draw, failover,
        faults::{FaultKind, FirewallScope, Target},
    },
};

pub(crate) const LEADER_IS_KEPT: &str = "wrong evidence changes no leader";
pub(crate) const LEADER_IS_REPLACED: &str = "a killed leader is replaced before the timeout";
pub(crate) const CALLS_SURVIVE: &str = "calls survive a change of leader and an orderly stop";
const STORED: Check = Holds("what is stored is what the log says");

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    biased(
        planted(
            "applied-ids-forgotten",
            "failover",
            "Only the latest of consecutive request ids is recorded.",
            &[STORED, Holds("Committed")],
        ),
        duplicates,
    ),
    biased(
        planted(
            "applied-ids-not-loaded",
            "failover",
            "A restart or a snapshot clears the applied request ids of one member.",
            &[STORED, Holds("one state after one index")],
        ),
        duplicates,
    ),
    biased(
        planted(
            "closed-link-is-evidence",
            "failover",
            "Closed links start a failover without a refused dial.",
            &[Holds(LEADER_IS_KEPT)],
        ),
        leader_resets,
    ),
    biased(
        planted(
            "refused-dial-is-evidence",
            "failover",
            "A refused dial starts a failover although the leader's link is open.",
            &[Holds(LEADER_IS_KEPT)],
        ),
        inbound_firewalls,
    ),
    biased(
        planted(
            "failover-without-pre-vote",
            "failover",
            "One member with wrong evidence starts a new term.",
            &[Holds(LEADER_IS_KEPT)],
        ),
        peer_firewalls,
    ),
    biased(
        planted(
            "dead-leader-awaits-timeout",
            "failover",
            "A killed leader is replaced only after the election timeout.",
            &[Holds(LEADER_IS_REPLACED)],
        ),
        leader_kills,
    ),
    biased(
        planted(
            "failover-campaigns-cross",
            "failover",
            "Two simultaneous campaigns of a failover split the votes.",
            &[Holds(LEADER_IS_REPLACED)],
        ),
        distant_leader_kills,
    ),
    biased(
        planted(
            "writes-not-resent",
            "failover",
            "Writes that the previous leader dropped time out.",
            &[Holds(CALLS_SURVIVE)],
        ),
        transfers,
    ),
    biased(
        planted(
            "stop-fails-open-calls",
            "failover",
            "A terminated member halts before its calls are finished.",
            &[Holds(CALLS_SURVIVE)],
        ),
        stops,
    ),
    biased(
        planted(
            "resends-despite-old-members",
            "failover",
            "Writes have an envelope that an older member cannot read.",
            &[Holds(OLD_MEMBERS_READ_THE_LOG)],
        ),
        one_old_member,
    ),
];

/// Disables envelopes, so that the state machine applies each duplicate in the log.
pub(super) fn one_old_member(plan: &mut Plan) {
    plan.failover.old_members = 1;
}

/// Duplicates frames with proposals that have no envelope.
pub(super) fn repeated_frames_without_envelopes(plan: &mut Plan) {
    biases::repeated_frames(plan);
    one_old_member(plan);
}

/// Resets links and restarts members while commits take longer than the delay of a resend.
fn duplicates(plan: &mut Plan) {
    stalls::base_cluster(plan, 3);
    biases::busy_clients(plan);
    (plan.faults_ms, plan.timeout_ms) = (20_000, 2_000);
    (plan.cluster.heartbeat_ms, plan.cluster.election_ms) = (100, 1_000);
    (plan.cluster.snapshot_count, plan.cluster.catchup_entries) = (1, 2);
    (plan.cluster.batch_operations, plan.network.delay_us) = (1, 10_000);
    inject_frequent_faults(plan, 200, 50, |members, entropy| {
        let target = Target::Member(draw::index(members, entropy));
        match entropy.one_in(3) {
            true => FaultKind::Kill { target },
            false => FaultKind::Reset { target },
        }
    });
}

/// Sets a drill of three members with this network delay.
fn short_drill(plan: &mut Plan, delay_us: u64, kind: impl Fn(&mut Entropy) -> FaultKind) {
    stalls::base_cluster(plan, 3);
    failover::drill(plan, kind);
    plan.network.delay_us = delay_us;
}

fn leader_resets(plan: &mut Plan) {
    let target = Target::Leader;
    short_drill(plan, 1_000, |_| FaultKind::Reset { target });
}

fn inbound_firewalls(plan: &mut Plan) {
    let (target, scope) = (Target::Leader, FirewallScope::Inbound);
    short_drill(plan, 1_000, |_| FaultKind::Firewall { target, scope });
}

fn peer_firewalls(plan: &mut Plan) {
    let (target, scope) = (Target::Leader, FirewallScope::OnePeer);
    short_drill(plan, 1_000, |_| FaultKind::Firewall { target, scope });
}

fn leader_kills(plan: &mut Plan) {
    let target = Target::Leader;
    short_drill(plan, 1_000, |_| FaultKind::Kill { target });
}

/// Kills leaders in a network whose delay exceeds the time between two campaigns.
fn distant_leader_kills(plan: &mut Plan) {
    leader_kills(plan);
    plan.network.delay_us = 35_000;
    plan.faults.iter_mut().for_each(|kill| kill.for_ms = 1_000);
}

fn transfers(plan: &mut Plan) {
    short_drill(plan, 15_000, |entropy| FaultKind::MoveLeader {
        to: draw::index(3, entropy),
    });
}

/// Terminates members whose calls take longer than the idle time before a halt.
fn stops(plan: &mut Plan) {
    short_drill(plan, 10_000, |entropy| FaultKind::Terminate {
        target: Target::Member(draw::index(3, entropy)),
    });
}
