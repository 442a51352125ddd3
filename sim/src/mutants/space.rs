//! Planted bugs in the handling of the space quota.

use fated_core::kernel::Entropy;

use super::{
    Check::{self, Holds},
    PlantedBug, biased, inject_frequent_faults, planted,
};
use crate::plan::{
    ClockPlan, MaintenancePlan, Plan, draw,
    faults::{FaultKind, Target},
    membership::MembershipPlan,
    script::{ClientAction, ClientStep},
};

const ONE_STATE: Check = Holds("one state after one index");
const GROWS: Check = Holds("only what grows is refused for want of space");
const NOSPACE_ONLY_WHEN_FULL: Check = Holds("a write is refused only where space is short");
const SERVES: Check = Holds("a healed cluster serves");
const EQUAL: Check = Holds("healed members become equal");

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    biased(
        planted(
            "no-space-refuses-deletes",
            "etcd 9992",
            "A full cluster refuses deletes, and so can never be emptied.",
            &[GROWS],
        ),
        small_quota,
    ),
    biased(
        planted(
            "quota-decided-when-applied",
            "etcd's quota applier",
            "Each member rejects entries based on the size of its own store.",
            &[ONE_STATE, NOSPACE_ONLY_WHEN_FULL],
        ),
        small_quota,
    ),
    biased(
        planted(
            "alarm-never-cleared",
            "etcd 16779",
            "The alarm stays active after space is freed.",
            &[SERVES],
        ),
        small_quota,
    ),
    biased(
        planted(
            "alarm-cleared-in-memory-only",
            "synthetic",
            "A cleared alarm is active again after a restart.",
            &[ONE_STATE, NOSPACE_ONLY_WHEN_FULL, SERVES, EQUAL],
        ),
        small_quota_and_restarts,
    ),
];

/// Sets a small quota, with many writes and deletions.
fn small_quota(plan: &mut Plan) {
    let mut entropy = Entropy::from_seed(plan.seed).fork("guide of space");
    plan.cluster.members = 3;
    plan.clocks.resize(3, ClockPlan::EXACT);
    plan.core = draw::subset(3, 2, &mut entropy);
    plan.faults.clear();
    plan.membership = MembershipPlan::default();
    plan.cluster.maintenance = MaintenancePlan {
        quota_bytes: 30_000,
        ..MaintenancePlan::default()
    };
    let steps = 300;
    let pause_us = (plan.faults_ms * 1000 / steps).max(2);
    let script = |_| {
        let step = |_| ClientStep {
            wait_us: entropy.below(pause_us),
            what: step(&mut entropy),
        };
        (0..steps).map(step).collect()
    };
    plan.clients = (0..4).map(script).collect();
}

fn step(entropy: &mut Entropy) -> ClientAction {
    let key = entropy.below(12);
    match entropy.below(12) {
        0 | 1 => ClientAction::Delete { key },
        2 => ClientAction::DeleteRange { from: 0, to: 12 },
        3 => ClientAction::Compact { back: 1 },
        _ => ClientAction::Put {
            key,
            bytes: 500 + entropy.below(1000),
        },
    }
}

/// Same as [`small_quota`], and kills members one at a time.
fn small_quota_and_restarts(plan: &mut Plan) {
    small_quota(plan);
    inject_frequent_faults(plan, 3000, 300, |members, entropy| FaultKind::Kill {
        target: Target::Member(draw::index(members, entropy)),
    });
}
