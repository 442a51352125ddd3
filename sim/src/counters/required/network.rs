//! Required counters of the network between members.

use super::CounterSpec;

/// Counters with their meaning and minimum.
pub const LINES: &[CounterSpec] = &[
    (
        "blocked: one direction",
        "frames that a one-way partition stopped",
        100,
    ),
    (
        "blocked: one pair",
        "frames between two disconnected members",
        100,
    ),
    ("blocked: split", "frames between two halves", 100),
    ("blocked: ring", "frames blocked by a ring partition", 100),
    (
        "blocked: bridge",
        "frames blocked by a bridge partition",
        100,
    ),
    (
        "blocked: one member isolated",
        "frames from or to a member that is cut off",
        100,
    ),
    (
        "blocked: swizzle",
        "frames of members cut off one by one",
        100,
    ),
    (
        "blocked: left behind",
        "frames of members that the liveness phase leaves cut off",
        10,
    ),
    (
        "network: frame blocked one way only",
        "while the other direction was open",
        100,
    ),
    (
        "network: held frame delivered late",
        "delivered after a partition healed",
        100,
    ),
    ("network: frame lost", "dropped silently", 1000),
    (
        "network: frame delivered twice",
        "the duplicate arrived",
        1000,
    ),
    (
        "network: frame overtaken",
        "a frame arrived after a later one",
        1000,
    ),
    (
        "network: frame slowed down",
        "on a link with low capacity",
        100,
    ),
    (
        "network: frame dropped by a full queue",
        "on a link with low capacity",
        1,
    ),
    ("network: link reset", "both ends were notified", 100),
    (
        "network: link reset within a snapshot",
        "between two snapshot chunks",
        1,
    ),
    ("network: damaged frame refused", "one bit was wrong", 100),
    (
        "network: frame cut short refused",
        "the link closed within a frame",
        10,
    ),
    (
        "network: oversized frame refused",
        "the length in the header exceeded the limit",
        10,
    ),
    (
        "network: frame under another header refused",
        "the checksum was that of another frame",
        10,
    ),
    (
        "network: link from another cluster refused",
        "by its handshake",
        1,
    ),
    (
        "network: link to another member refused",
        "by its handshake",
        1,
    ),
    (
        "network: old frame delivered once more",
        "a stale frame was replayed",
        100,
    ),
    (
        "network: frame of an earlier run delivered",
        "after a restart of either side",
        10,
    ),
];
