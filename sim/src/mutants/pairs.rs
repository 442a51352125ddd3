//! Planted bugs that need two faults in sequence. Neither fault is enough alone. The biases add
//! such pairs to plans without other faults, so the pair causes every violation, and `cargo sim
//! mutants --shrink` can check that both faults are needed.

use fated_core::kernel::Entropy;

use super::{
    Check::{self, Holds},
    PlantedBug, biased,
    consensus::biases::{base_cluster, busy_clients, isolated_leaders, set_members},
    planted, requiring_two_faults,
};
use crate::plan::{
    ClockPlan, HostilePlan, Plan, draw,
    faults::{CrashPoint, DiskFault, Fault, FaultKind, Target},
    membership::MembershipPlan,
    script::ClientAction,
};

const DURABLE: Check = Holds("what was committed is durable");
const DURABLE_AFTER_RESTART: Check = Holds("what was durable comes back");
const PROMISE: Check = Holds("a promise outlives a restart");
const SAFETY: Check = Holds("state-machine safety");
const NO_HALT: Check = Holds("a member halts only for a fault of its own disk");

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    requiring_two_faults(biased(
        planted(
            "failed-sync-ignored",
            "missing syncs; a failed sync, then power cut",
            "A failed log operation is treated as successful.",
            &[DURABLE, DURABLE_AFTER_RESTART, PROMISE, NO_HALT],
        ),
        failed_syncs_and_power_cuts,
    )),
    requiring_two_faults(biased(
        planted(
            "boot-trusts-names",
            "failing seed; a kill before the directory is synced, then power cut",
            "Recovery assumes that existing file names are durable.",
            &[DURABLE, DURABLE_AFTER_RESTART, PROMISE, NO_HALT],
        ),
        kills_after_rename_and_power_cuts,
    )),
    requiring_two_faults(biased(
        planted(
            "boot-trusts-the-cache",
            "acknowledging before the sync; a kill before a write is synced, then power cut",
            "Recovery assumes that the data it reads is durable.",
            &[DURABLE, DURABLE_AFTER_RESTART, PROMISE, NO_HALT],
        ),
        kills_after_write_and_power_cuts,
    )),
    requiring_two_faults(biased(
        planted(
            "first-write-of-an-index-wins",
            "stale messages; a partition, then a kill",
            "Recovery uses the first entry written at an index instead of the last.",
            &[DURABLE_AFTER_RESTART, SAFETY, NO_HALT],
        ),
        partitions_and_kills,
    )),
];

/// Disables everything that goes wrong except the planned faults, and ends the run after the fault
/// phase.
fn disable_background_faults(plan: &mut Plan) {
    base_cluster(plan);
    busy_clients(plan);
    plan.faults_ms = 10_000;
    let network = &mut plan.network;
    (network.loss_ppm, network.corrupt_ppm) = (0, 0);
    (network.duplicate_ppm, network.reorder_ppm) = (0, 0);
    network.hostile = HostilePlan::default();
    plan.clocks.fill(ClockPlan::EXACT);
    plan.membership = MembershipPlan::default();
    plan.watchers.clear();
    plan.faults.clear();
    (plan.last_cut, plan.ends_early) = (false, true);
}

/// Adds pairs of faults of the same member. `apart_ms` is the range of the time between them, in
/// milliseconds.
fn pairs(
    plan: &mut Plan,
    apart_ms: (u64, u64),
    first: impl Fn(Target) -> FaultKind,
    second: impl Fn(Target) -> FaultKind,
) {
    let mut entropy = Entropy::from_seed(plan.seed).fork("pairs of faults");
    let mut at_ms = 500;
    while at_ms < plan.faults_ms {
        let target = Target::Member(draw::index(plan.cluster.members, &mut entropy));
        let gap_ms = entropy.between(apart_ms.0, apart_ms.1);
        let mut fault = |at_ms, kind| {
            plan.faults.push(Fault {
                at_ms,
                for_ms: 100,
                kind,
            });
        };
        fault(at_ms, first(target));
        fault(at_ms + gap_ms, second(target));
        at_ms += gap_ms + entropy.between(300, 1_500);
    }
    plan.faults.sort_by_key(|fault| fault.at_ms);
}

/// Makes a sync fail, and cuts the power of the member before the file is synced again.
fn failed_syncs_and_power_cuts(plan: &mut Plan) {
    disable_background_faults(plan);
    let failure = |target| FaultKind::DiskError {
        target,
        on: DiskFault::Sync,
    };
    pairs(plan, (5, 200), failure, |target| FaultKind::PowerCut {
        target,
    });
}

/// Kills a member right after it renamed a segment, and cuts its power at the next such point. The
/// member catches up with small writes, which fit into the segment that it finds.
fn kills_after_rename_and_power_cuts(plan: &mut Plan) {
    disable_background_faults(plan);
    plan.cluster.segment_bytes = 16_384;
    plan.cluster.append_bytes = 500;
    plan.disks.sync_us = plan.disks.sync_us.max(2_000);
    for step in plan.clients.iter_mut().flatten() {
        if let ClientAction::Put { bytes, .. } = &mut step.what {
            *bytes = 3_500;
        }
    }
    let at = |power| move |target| crash_at_point(target, CrashPoint::SegmentRenamed, power);
    pairs(plan, (200, 900), at(false), at(true));
}

/// Kills a member after a write that is not synced, and cuts its power at the next such point.
fn kills_after_write_and_power_cuts(plan: &mut Plan) {
    disable_background_faults(plan);
    let at = |power| move |target| crash_at_point(target, CrashPoint::LogWritten, power);
    pairs(plan, (300, 900), at(false), at(true));
}

fn crash_at_point(target: Target, point: CrashPoint, power: bool) -> FaultKind {
    FaultKind::CrashAt {
        target,
        point,
        power,
    }
}

/// Isolates leaders whose entries others then overwrite, and kills all members afterwards. There
/// are five members, so that an entry that one of them loses is still on a majority.
fn partitions_and_kills(plan: &mut Plan) {
    set_members(plan, 5);
    isolated_leaders(plan);
    let isolated = std::mem::take(&mut plan.faults);
    disable_background_faults(plan);
    let mut entropy = Entropy::from_seed(plan.seed).fork("pairs of faults");
    for fault in isolated {
        let healed_ms = fault.at_ms + fault.for_ms;
        plan.faults.push(fault);
        for member in 0..plan.cluster.members {
            let target = Target::Member(member);
            plan.faults.push(Fault {
                at_ms: healed_ms + entropy.between(50, 1_000),
                for_ms: 50,
                kind: FaultKind::Kill { target },
            });
        }
    }
    plan.faults.sort_by_key(|fault| fault.at_ms);
}
