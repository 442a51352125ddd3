//! Required counters of members that have lost data.

use super::CounterSpec;

/// Counters with their meaning and minimum.
pub const LINES: &[CounterSpec] = &[
    (
        "divergence: one voter halted",
        "a voter whose state hash differed from the others stopped",
        20,
    ),
    (
        "divergence: all voters refused to serve",
        "no state hash had a majority",
        20,
    ),
    (
        "repair: begun with the end of the log",
        "a member discarded its data and kept term, vote and last entry",
        20,
    ),
    (
        "repair: begun without the log",
        "a member discarded a damaged log",
        50,
    ),
    (
        "repair: begun by a read of a damaged record",
        "a call, a watch, a snapshot or a compaction read a record that failed its checksum",
        10,
    ),
    (
        "fault: data directory rolled back",
        "a member started from an older copy of its directory",
        5,
    ),
    (
        "repair: damaged again before its end",
        "a member lost data while it was refilled",
        5,
    ),
    (
        "repair: completed",
        "a member that lost data was refilled",
        100,
    ),
    (
        "repair: completed in a changing cluster",
        "the same, in a run in which members are added and removed",
        50,
    ),
    (
        "fault: acknowledged write blanked",
        "the last write of a log lost its end after it was durable",
        2,
    ),
];
