//! Planted bugs in the reads that workers run beside the core.

use fated_core::kernel::Entropy;

use super::{
    Check::{self, Holds},
    CutDirection, PlantedBug, biased, consensus, inject_frequent_faults, planted, rare,
};
use crate::plan::{
    Plan, draw,
    faults::Target,
    script::{ClientAction, FilteredReadStep, MaintenanceStep},
};

const NO_HALT: Check = Holds("a member halts only for a fault of its own disk");
const HASH: Check = Holds("HashKV is the hash of what the log says");

/// Number of keys that the biased plans use.
const KEYS: u64 = 40;

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    planted(
        "range-snapshot-older-than-the-read-index",
        "synthetic",
        "A worker reads a range from a snapshot that lacks the latest applied writes.",
        &[NO_HALT],
    ),
    biased(
        planted(
            "hash-snapshot-older-than-the-read-index",
            "synthetic",
            "A worker hashes a snapshot that lacks the latest applied writes.",
            &[HASH],
        ),
        hashes_over_compactions,
    ),
    biased(
        planted(
            "hash-continues-over-a-compaction",
            "synthetic",
            "HashKV omits records that a later compaction removes between two slices.",
            &[HASH],
        ),
        hashes_over_compactions,
    ),
    rare(biased(
        planted(
            "abandoned-read-halts-the-member",
            "synthetic",
            "A member halts if a read of a replaced state does not find its records.",
            &[NO_HALT],
        ),
        ranges_over_installations,
    )),
];

/// Divides reads into the smallest parts, and replaces every step of the clients by a put, a
/// compaction or `read`.
fn reads_over_compactions(plan: &mut Plan, read: &ClientAction) {
    plan.overload.part_keys = 1;
    plan.overload.part_bytes = 1;
    plan.overload.compaction_pause_us = Some(10);
    plan.cluster.compaction_slice = 50;
    let mut entropy = Entropy::from_seed(plan.seed).fork("bias of reads");
    for step in plan.clients.iter_mut().flatten() {
        step.what = match entropy.below(8) {
            0..=1 => read.clone(),
            2 => ClientAction::Compact { back: 0 },
            _ => ClientAction::Put {
                key: entropy.below(KEYS),
                bytes: 8,
            },
        };
    }
}

/// Hashes the current revision in many slices while it is compacted.
fn hashes_over_compactions(plan: &mut Plan) {
    let hash = ClientAction::Maintenance(MaintenanceStep::Hash { back: 0 });
    reads_over_compactions(plan, &hash);
}

/// Reads serializable ranges at members that fall behind and receive snapshots.
fn ranges_over_installations(plan: &mut Plan) {
    consensus::biases::snapshots(plan);
    let range = ClientAction::Look(FilteredReadStep {
        serializable: true,
        ..FilteredReadStep::default()
    });
    reads_over_compactions(plan, &range);
    plan.disks.write_us = 2_000;
    plan.disks.sync_us = 500;
    inject_frequent_faults(plan, 1_000, 1_500, |members, entropy| {
        CutDirection::Inbound.isolate(Target::Member(draw::index(members, entropy)))
    });
}
