//! Crashes and pauses between two effects of a turn, and between two steps of a clean-up.

use fated_core::kernel::Entropy;

use crate::plan::{
    Plan, draw,
    faults::{CrashPoint, Fault, FaultKind},
    triggers::{MemberFault, Trigger},
};

/// Points after which a clean-up has further steps.
const CLEAN_UP_POINTS: [CrashPoint; 5] = [
    CrashPoint::SegmentUnlinked,
    CrashPoint::SegmentUnlinked,
    CrashPoint::CompactionSlice,
    CrashPoint::RewritePart,
    CrashPoint::StageDropped,
];

/// Adds crashes and pauses at effects of random kinds.
pub fn add_effect_crashes(plan: &mut Plan, entropy: &mut Entropy) {
    for _ in 0..draw::log_uniform(2, 40, entropy) {
        let fault = [MemberFault::Kill, MemberFault::PowerCut, MemberFault::Pause];
        let trigger = Trigger::Effect {
            pick: entropy.below(1 << 16),
            then_peer: entropy.one_in(3),
        };
        let fault = fault[draw::index(fault.len(), entropy)];
        plan.faults.push(Fault {
            at_ms: entropy.below(plan.faults_ms),
            for_ms: draw::log_uniform(1, 2_000, entropy),
            kind: FaultKind::Triggered { trigger, fault },
        });
    }
}

/// Lets members remove many segments at a time, and crashes them in the middle of clean-ups.
pub fn interrupt_clean_ups(plan: &mut Plan, entropy: &mut Entropy) {
    plan.cluster.segment_bytes = 4096;
    plan.cluster.snapshot_count = entropy.between(40, 100);
    for _ in 0..entropy.between(6, 20) {
        let point = CLEAN_UP_POINTS[draw::index(CLEAN_UP_POINTS.len(), entropy)];
        let power = !entropy.one_in(4);
        plan.faults.push(Fault {
            at_ms: entropy.below(plan.faults_ms),
            for_ms: 0,
            kind: FaultKind::CrashAfter {
                point,
                skipped: entropy.below(4),
                power,
            },
        });
    }
}
