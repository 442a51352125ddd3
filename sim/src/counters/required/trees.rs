//! Required counters of the v2 API.

use super::CounterSpec;

/// Counters with their meaning and minimum.
pub const LINES: &[CounterSpec] = &[
    ("work: v2 write", "the v2 tree was changed", 2000),
    (
        "work: v2 writes made together",
        "several changes of the v2 tree were made in one transaction",
        100,
    ),
    ("work: v2 read", "a client read the v2 tree", 1200),
    ("work: v2 refusal", "the v2 tree rejected a request", 5000),
    (
        "work: v2 wait found an event",
        "a v2 wait returned a past event",
        400,
    ),
    (
        "work: v2 wait found nothing yet",
        "a v2 wait found no matching event",
        300,
    ),
    ("work: v2 node ended", "a node of the v2 tree expired", 150),
    (
        "check: v2 transactions replayed",
        "a change of the v2 tree was compared with the log",
        1500,
    ),
];
