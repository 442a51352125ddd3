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
        "failover: dial closed by a proxy",
        "a TCP proxy accepted a dial that no member could receive",
        5_000,
    ),
    (
        "fault: concurrent transfers",
        "a leader received MoveLeader calls for all members at once",
        50,
    ),
    (
        "resend: burst of cancelled writes",
        "a member with open writes and no leader dropped many request ids",
        50,
    ),
    (
        "resend: write in the oldest gap skipped",
        "the duplicate filter rejected a write that had not taken effect",
        10,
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
        "drill: leader behind a proxy replaced in time",
        "the dials of the followers were closed instead of refused",
        15,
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
