//! Planted bugs in the v2 API.

use fated_core::kernel::Entropy;

use super::{
    Check::{self, Holds},
    PlantedBug, biased, planted,
};
use crate::plan::{
    Plan,
    script::{ClientAction, draw_v2},
};

const TREE: Check = Holds("the v2 tree is what its requests make of it");

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    biased(
        planted(
            "v2-head-not-compared",
            "unguarded read-modify-write",
            "Two concurrent changes of the v2 tree get the same index, and one is lost.",
            &[TREE],
        ),
        trees,
    ),
    biased(
        planted(
            "v2-ring-loses-one",
            "an off-by-one in a ring",
            "The v2 event history drops its oldest event too early.",
            &[TREE],
        ),
        trees,
    ),
    biased(
        planted(
            "v2-hint-of-an-end-decides",
            "stale timers",
            "A v2 node expires at the deadline of the node that it replaced.",
            &[TREE],
        ),
        trees,
    ),
    biased(
        planted(
            "v2-refresh-keeps-the-old-end",
            "a renewal that is acknowledged but not stored",
            "A refreshed v2 node expires at its old deadline.",
            &[TREE],
        ),
        trees,
    ),
    biased(
        planted(
            "v2-hidden-nodes-stay",
            "deletion based on a listing",
            "Hidden v2 nodes remain after their directory is deleted.",
            &[TREE],
        ),
        trees,
    ),
    biased(
        planted(
            "v2-refusal-of-an-old-state",
            "a check on a follower that lags behind",
            "A change of the v2 tree is rejected based on stale state.",
            &[TREE],
        ),
        trees,
    ),
];

/// Replaces two of three client steps by steps with the v2 API.
fn trees(plan: &mut Plan) {
    let mut entropy = Entropy::from_seed(plan.seed).fork("trees");
    for step in plan.clients.iter_mut().flatten() {
        if !entropy.one_in(3) {
            step.what = ClientAction::V2(draw_v2(&mut entropy));
        }
    }
}
