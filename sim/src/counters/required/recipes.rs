//! Required counters of a thousand seeds with recipes. Plain seeds do not count them.

use super::{CounterSpec, RequiredCounter};

const LINES: &[CounterSpec] = &[
    ("recipe: held a lock", "a process held a lock", 1000),
    ("recipe: led", "a process won an election", 1000),
    (
        "recipe: saw who leads",
        "a monitor saw another leader",
        1000,
    ),
    (
        "recipe: stopped with its lease",
        "work ended because its lease was lost",
        100,
    ),
    (
        "recipe: a late write was refused",
        "a holder wrote after its lease expired",
        20,
    ),
    (
        "recipe: process stood still",
        "a process slept before it sent something",
        500,
    ),
    (
        "recipe: process died",
        "a process crashed at a random point",
        1000,
    ),
    ("recipe: watch opened", "a recipe opened a watch", 5000),
    ("recipe: did an item", "a queue item was processed", 500),
    (
        "recipe: lifted a barrier",
        "a queue was held back for a while",
        500,
    ),
    (
        "recipe: heard of a configuration",
        "a subscriber received a new version",
        1000,
    ),
    (
        "recipe: found a service",
        "a client discovered an instance",
        500,
    ),
    (
        "recipe: compared a table",
        "a table matched the range at its revision",
        100,
    ),
    ("recipe: did a task", "a worker completed its task", 200),
    (
        "recipe: heard that a worker is lost",
        "a heartbeat ended",
        50,
    ),
    (
        "recipe: got its name into a key",
        "one of several processes claimed a key",
        1000,
    ),
    (
        "recipe: found another name in a key",
        "a process read the owner of a claimed key",
        500,
    ),
    (
        "recipe: compared what is left",
        "stopped processes left no keys",
        500,
    ),
];

/// Returns all required counters of recipes.
pub fn all() -> Vec<RequiredCounter> {
    super::from_specs(LINES)
}
