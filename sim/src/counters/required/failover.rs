//! Required counters of failovers and resent writes.

use super::CounterSpec;

/// Counters with their meaning and minimum.
pub const LINES: &[CounterSpec] = &[
    (
        "failover: started",
        "a follower had evidence that its leader had ended",
        500,
    ),
    (
        "failover: started on wrong evidence",
        "the leader of that follower was still running",
        50,
    ),
    (
        "resend: write sent again",
        "a proposal may have been lost with a leader or link",
        500,
    ),
    (
        "resend: duplicate skipped",
        "a command was committed twice",
        100,
    ),
    (
        "resend: duplicate skipped after a restart",
        "the first occurrence was applied in an earlier run",
        2,
    ),
    (
        "resend: duplicate skipped after a snapshot",
        "the first occurrence was part of a snapshot",
        2,
    ),
    (
        "resend: member started without support",
        "a member reported the previous feature level",
        100,
    ),
    (
        "drill: killed leader replaced in time",
        "a healthy cluster needed less than half an election timeout",
        50,
    ),
    (
        "drill: links closed under a running leader",
        "the term had to stay the same",
        50,
    ),
    (
        "drill: orderly stop or transfer",
        "all accepted calls had to succeed",
        50,
    ),
];
