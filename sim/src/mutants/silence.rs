//! Planted bugs in how members detect that the machine of a peer has disappeared or returned.

use fated_core::kernel::Entropy;

use super::{
    Check::{self, Holds},
    PlantedBug, biased,
    consensus::biases::{base_cluster, set_members},
    planted,
};
use crate::plan::{
    HostilePlan, Plan,
    faults::{Fault, FaultKind, Target, silence},
    membership::MembershipPlan,
    overload::OverloadPlan,
};

const SERVES: Check = Holds("a member that is back serves soon");
const CLOCKS: Check = Holds("only clocks that differ are reported");
const LOST_MACHINE_IS_DISCONNECTED: Check = Holds("a machine that is gone is not connected");
const LOST_MACHINE_IS_UNHEALTHY: Check = Holds("a machine that is gone is no healthy member");

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    biased(
        planted(
            "silent-links-kept",
            "a follower without power for a minute, 47 s until it served again",
            "A silent link stays open until the network closes it.",
            &[
                SERVES,
                LOST_MACHINE_IS_DISCONNECTED,
                LOST_MACHINE_IS_UNHEALTHY,
            ],
        ),
        outages,
    ),
    biased(
        planted(
            "links-to-earlier-lives-kept",
            "a restart before the outage is detected",
            "Traffic on an incoming link counts as proof that the outgoing link works.",
            &[SERVES],
        ),
        outages,
    ),
    biased(
        planted(
            "lost-peers-count-as-healthy",
            "member add 15 s after an outage, which left two of four without a quorum",
            "A peer that was connected once counts as healthy in membership changes.",
            &[LOST_MACHINE_IS_UNHEALTHY],
        ),
        outages,
    ),
    biased(
        planted(
            "lost-peers-shown-as-active",
            "etcd_network_active_peers after a loss of power",
            "The metrics show a lost peer as connected.",
            &[LOST_MACHINE_IS_DISCONNECTED],
        ),
        outages,
    ),
    biased(
        planted(
            "network-delay-counts-as-drift",
            "synthetic",
            "Response latency is reported as clock skew.",
            &[CLOCKS],
        ),
        delayed_responses,
    ),
];

/// Delays responses by one or two seconds, between members with equal clocks.
fn delayed_responses(plan: &mut Plan) {
    outages(plan);
    for clock in &mut plan.clocks {
        (clock.rate_ppm, clock.offset_ms) = (0, 0);
    }
    let members = plan.cluster.members;
    plan.faults = (1..12)
        .map(|number| Fault {
            at_ms: number * 2500,
            for_ms: 1400,
            kind: FaultKind::Isolate {
                target: Target::Member(usize::try_from(number).unwrap_or(0) % members),
                inbound: true,
                outbound: false,
                hold: true,
            },
        })
        .collect();
}

/// Disables all faults except machines and networks that disappear without closing connections.
fn outages(plan: &mut Plan) {
    base_cluster(plan);
    plan.faults_ms = 30_000;
    if plan.cluster.members > 5 {
        set_members(plan, 5);
    }
    plan.membership = MembershipPlan::default();
    plan.overload = OverloadPlan::default();
    let network = &mut plan.network;
    (network.loss_ppm, network.corrupt_ppm) = (0, 0);
    network.hostile = HostilePlan::default();
    let mut entropy = Entropy::from_seed(plan.seed).fork("outages");
    plan.faults = silence::schedule(plan.cluster.members, plan.faults_ms, &mut entropy);
}
