//! Required counters of members with stalled disks.

use super::CounterSpec;

/// Counters with their meaning and minimum.
pub const LINES: &[CounterSpec] = &[
    (
        "stall: leadership left a member whose disk stands still",
        "a leader could not write, and another one took over",
        50,
    ),
    (
        "stall: leader fell behind",
        "a leader with a slow disk searched for a transferee",
        10,
    ),
    (
        "stall: renewed through a member whose disk stands still",
        "a lease was renewed through a member that could not write",
        200,
    ),
    (
        "newcomer: asked before it served, answered when it did",
        "a member received a request before it had any state",
        100,
    ),
];
