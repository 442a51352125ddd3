//! Planted bugs in the v2 API.

use fated_core::kernel::Entropy;

use super::{
    Check::{self, Holds},
    Planted, biased, planted,
};
use crate::plan::{
    Plan,
    script::{What, draw_v2},
};

const TREE: Check = Holds("the v2 tree is what its requests make of it");

/// Planted bugs of this table.
pub const TABLE: &[Planted] = &[
    biased(
        planted(
            "v2-head-not-compared",
            "a write that trusts what it has read",
            "Two changes of the v2 tree that meet get one index, and one of them is lost.",
            &[TREE],
        ),
        trees,
    ),
    biased(
        planted(
            "v2-ring-loses-one",
            "an off-by-one in a ring",
            "The oldest event of the v2 API that must still be known is removed.",
            &[TREE],
        ),
        trees,
    ),
    biased(
        planted(
            "v2-hint-of-an-end-decides",
            "a timer that outlives what it was set for",
            "A node of the v2 tree ends when one ended that was there before it.",
            &[TREE],
        ),
        trees,
    ),
    biased(
        planted(
            "v2-refresh-keeps-the-old-end",
            "a renewal that is answered and not written",
            "A node of the v2 tree that was given more time ends when it was to end before.",
            &[TREE],
        ),
        trees,
    ),
    biased(
        planted(
            "v2-hidden-nodes-stay",
            "a deletion that goes by what lists show",
            "What is hidden in a directory of the v2 tree outlives it.",
            &[TREE],
        ),
        trees,
    ),
    biased(
        planted(
            "v2-refusal-of-an-old-state",
            "a check on a follower that lags behind",
            "A change of the v2 tree is refused for what is no longer true.",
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
            step.what = What::V2(draw_v2(&mut entropy));
        }
    }
}
