//! Required counters of the space quota and of compaction.

use super::CounterSpec;

/// Counters with their meaning and minimum.
pub const LINES: &[CounterSpec] = &[
    (
        "space: alarm disarmed by an operator",
        "a client cleared the alarm of a member",
        50,
    ),
    (
        "space: a write was refused",
        "a client received a no-space error",
        200,
    ),
    (
        "space: refused when applied",
        "an entry was rejected because the alarm was active",
        100,
    ),
    (
        "space: alarm proposed",
        "a member found too little space",
        40,
    ),
    (
        "space: its end proposed",
        "a member found enough space again",
        20,
    ),
    (
        "space: written again after it was short",
        "all voters accepted a write after earlier rejections",
        5,
    ),
    (
        "compaction: proposed for space",
        "a member proposed a compaction because its store approached the quota",
        100,
    ),
    (
        "compaction: begun by the clock",
        "a leader started an automatic compaction",
        200,
    ),
];
