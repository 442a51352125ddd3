//! Typical mistakes in recipes that are written from memory. They are planted in the client library
//! of the simulator, because users copy the files of the recipes.

use super::{
    Check::{self, Holds},
    PlantedBug, biased, planted,
};
use crate::plan::{
    Plan,
    recipes::{RecipeRole, with_roles},
    script::ClientAction,
};

const SOURCE: &str = "common mistakes in recipes";

const fn recipe_bug(
    name: &'static str,
    breaks: &'static str,
    checks: &'static [Check],
    bias: fn(&mut Plan),
) -> PlantedBug {
    biased(planted(name, SOURCE, breaks, checks), bias)
}

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    recipe_bug(
        "recipe-write-without-the-lock",
        "A lock holder writes without checking that it still holds the lock.",
        &[Holds("fencing tokens only grow")],
        |plan| with_roles(plan, &[RecipeRole::Locker]),
    ),
    recipe_bug(
        "recipe-renewal-taken-for-granted",
        "A leader continues although its lease was not renewed.",
        &[Holds("who works under a lease still has it")],
        |plan| with_roles(plan, &[RecipeRole::Candidate]),
    ),
    recipe_bug(
        "recipe-watch-from-now",
        "A subscriber watches from the current revision instead of the one after its read.",
        &[Holds("who follows a configuration misses no version of it")],
        |plan| with_roles(plan, &[RecipeRole::Publisher, RecipeRole::Subscriber]),
    ),
    recipe_bug(
        "recipe-table-keeps-the-dead",
        "A load balancer tracks only new instances.",
        &[Holds("a table has exactly the instances that there are")],
        |plan| with_roles(plan, &[RecipeRole::Instance, RecipeRole::Balancer]),
    ),
    recipe_bug(
        "recipe-list-from-any-member",
        "Instances are looked up on a member that may be stale.",
        &[Holds("who announces itself is found")],
        frequent_instance_lookups,
    ),
    recipe_bug(
        "recipe-heartbeat-without-a-lease",
        "The reports of a worker remain after it crashes.",
        &[Holds("what was written under a lease is gone with it")],
        |plan| with_roles(plan, &[RecipeRole::Worker, RecipeRole::Overseer]),
    ),
    recipe_bug(
        "recipe-item-taken-twice",
        "A worker takes an item without checking whether it is claimed.",
        &[Holds("a recipe lets one at a time hold what it gives out")],
        |plan| with_roles(plan, &[RecipeRole::Producer, RecipeRole::Consumer]),
    ),
    recipe_bug(
        "recipe-barrier-forgotten",
        "A worker takes items although a barrier is set.",
        &[Holds("a barrier holds items back")],
        |plan| {
            with_roles(
                plan,
                &[
                    RecipeRole::Producer,
                    RecipeRole::Consumer,
                    RecipeRole::Barrier,
                ],
            )
        },
    ),
    recipe_bug(
        "recipe-name-overwritten",
        "A process claims a key without a comparison.",
        &[Holds("of all who want their name in a key one gets it")],
        |plan| with_roles(plan, &[RecipeRole::Claimant]),
    ),
];

/// Makes clients look up instances often, because a member is behind only for a short time.
fn frequent_instance_lookups(plan: &mut Plan) {
    with_roles(plan, &[RecipeRole::Instance, RecipeRole::Finder]);
    for step in plan.clients.iter_mut().flatten() {
        if let ClientAction::Recipe(step) = &mut step.what {
            (step.times, step.pause_us) = (200, 20_000);
            // Instances must also disappear during the run.
            step.lives_ms = step.lives_ms.min(4000);
        }
    }
}
