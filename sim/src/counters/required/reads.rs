//! Required counters of the reads that workers run beside the core.
//!
//! The counter `reads: beside an installation` is too rare in regular seeds to be required.

use super::CounterSpec;

/// Counters with their meaning and minimum.
pub const LINES: &[CounterSpec] = &[
    (
        "reads: part of a range",
        "a worker read records of a range",
        10000,
    ),
    (
        "reads: with uncommitted records",
        "a read carried records that were not committed",
        1000,
    ),
    (
        "reads: range sorted",
        "a worker sorted or filtered a range",
        200,
    ),
    (
        "reads: slice of HashKV",
        "a worker hashed a slice of the history",
        1000,
    ),
    ("reads: Hash", "a worker hashed all buckets", 500),
    (
        "reads: completed out of order",
        "a read overtook an earlier one",
        1000,
    ),
    (
        "reads: beside a commit",
        "a commit completed during a read",
        500,
    ),
    (
        "reads: beside an accepted compaction",
        "a compaction was applied during a read",
        30,
    ),
    (
        "reads: beside the removal of records",
        "a compaction removed records during a read",
        50,
    ),
    (
        "reads: beside a defragmentation",
        "a defragmentation replaced the file during a read",
        5,
    ),
    (
        "reads: beside a permission change",
        "users or roles changed during a read",
        2,
    ),
];
