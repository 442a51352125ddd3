//! Planted bugs in admission control.

use fated_core::kernel::Entropy;

use super::{
    Check::{self, Holds},
    PlantedBug, biased, planted,
};
use crate::plan::{
    ClockPlan, Plan, draw,
    overload::{self, OverloadPlan},
};

const LIMITS: Check = Holds("a call is refused only where a limit is reached");
const ALIVE: Check = Holds("what keeps leases alive has a limit of its own");
const SLOTS_RELEASED: Check = Holds("a call counts until it ends and no longer");

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    planted(
        "cancelled-call-keeps-its-room",
        "overload",
        "A cancelled call keeps its admission slot until it times out.",
        &[SLOTS_RELEASED],
    ),
    biased(
        planted(
            "keep-alive-admitted-behind-writes",
            "overload",
            "A flood of writes keeps leases from being renewed.",
            &[ALIVE],
        ),
        overload_with_bursts,
    ),
    biased(
        planted(
            "forwarded-keep-alive-without-its-room",
            "overload",
            "A busy leader refuses the renewals that other members forward.",
            &[ALIVE],
        ),
        overload_with_bursts,
    ),
    biased(
        planted(
            "refused-though-there-is-room",
            "overload",
            "Half of the admission capacity is never used.",
            &[LIMITS],
        ),
        overload_with_bursts,
    ),
];

/// Gives members very low limits for concurrent calls, and adds clients that send requests in
/// bursts.
fn overload_with_bursts(plan: &mut Plan) {
    let mut entropy = Entropy::from_seed(plan.seed).fork("guide of room");
    if plan.cluster.members == 1 {
        // A cluster with one member forwards no calls.
        plan.cluster.members = 3;
        plan.clocks.resize(3, ClockPlan::EXACT);
        plan.core = draw::subset(3, 2, &mut entropy);
    }
    overload::flood(plan, &mut entropy);
    plan.overload = OverloadPlan {
        calls_max: draw::usize(entropy.between(2, 4)),
        vital_max: 64,
        ..OverloadPlan::default()
    };
    plan.faults.clear();
    plan.membership = crate::plan::membership::MembershipPlan::default();
}
