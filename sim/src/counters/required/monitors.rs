//! Required counters of the monitors.

use super::CounterSpec;

/// Counters with their meaning and minimum.
pub const LINES: &[CounterSpec] = &[
    (
        "health: lost leader replaced in time",
        "the leader of a settled cluster ended, and another one followed",
        10,
    ),
    (
        "space: alarm followed a rejection",
        "a member without space raised its alarm",
        20,
    ),
    (
        "lateness: relayed stream checked",
        "a watcher behind the proxy or an API layer had all older events",
        50,
    ),
    (
        "rejection: reason of a member change confirmed",
        "a member change was rejected for a reason",
        1000,
    ),
    (
        "rejection: reason of another call confirmed",
        "another call was rejected for a reason",
        5000,
    ),
    (
        "rejection: reason of a stream's end confirmed",
        "a member ended a watch stream for a reason",
        500,
    ),
    (
        "users: error of a change confirmed",
        "a call about users or roles failed for a reason",
        1000,
    ),
    (
        "lateness: idle cluster checked",
        "nothing was in flight in a healthy cluster",
        50000,
    ),
    (
        "lateness: idle stream checked",
        "a watch stream had no item in transit then",
        50000,
    ),
    (
        "lateness: turn before the deadline",
        "a member ran without an event or a due timer",
        50000,
    ),
    (
        "lateness: lease ended in time",
        "a lease ended under a healthy leader",
        2000,
    ),
    (
        "health: cluster settled",
        "all members had one leader and their links for a while",
        500,
    ),
    (
        "health: leader outlasted a fault of a follower",
        "a follower failed and returned without an election",
        30,
    ),
    (
        "drill: leadership handed over in time",
        "an orderly change of leader took one quick election",
        30,
    ),
    (
        "space: own alarm cleared after a time with room",
        "a member cleared its own NOSPACE alarm",
        50,
    ),
    (
        "links: own link found",
        "a member held a link that it had dialled",
        100000,
    ),
    (
        "sizes: fragment with several events",
        "a response was split into fragments of several events",
        100,
    ),
    (
        "fairness: lease expired soon after an election",
        "a lease expired within four timeouts of a new leader",
        100,
    ),
    (
        "fairness: used token expired",
        "a token that clients had used was revoked",
        5,
    ),
];
