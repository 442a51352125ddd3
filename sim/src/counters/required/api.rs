//! Required counters of the API layer.

use super::CounterSpec;

/// Counters with their meaning and minimum.
pub const LINES: &[CounterSpec] = &[
    (
        "api: validity of a request confirmed",
        "a request was accepted or rejected as etcd's rules say",
        5000,
    ),
    (
        "api: leader of an election observed",
        "Leader and Observe returned the proclaimed value",
        500,
    ),
    (
        "api: call of a script ended",
        "a scripted call passed through HTTP/2",
        150_000,
    ),
    (
        "api: response of a watch",
        "a watcher received a response through HTTP/2",
        60_000,
    ),
    (
        "api: event overtaken",
        "an event reached the core after a later one of another thread",
        5_000,
    ),
    (
        "api: cancellation queued behind its call",
        "a call and its cancellation reached the core together",
        1_000,
    ),
    (
        "api: many large requests on one connection",
        "more request data than a connection's window was answered",
        90,
    ),
    (
        "api: client served beside a frozen one",
        "all kinds of calls were answered while another client read nothing",
        2_000,
    ),
    (
        "api: response of a frozen client dropped",
        "a client lost a response because others needed the memory",
        70,
    ),
    (
        "api: call served behind stalled requests",
        "requests without their data returned their permits",
        80,
    ),
    (
        "api: request at a limit answered",
        "a request at or beyond a limit got the expected status",
        600,
    ),
    (
        "api: own frames answered",
        "unusual or invalid frames caused the reaction of the RFC",
        2_000,
    ),
    (
        "api: call answered during a stop",
        "a call was answered after the signal to stop",
        90,
    ),
    (
        "api: lock or leadership acquired",
        "the Lock or Election service returned to the oldest candidate",
        1_300,
    ),
    (
        "api: waiter cancelled",
        "a call was cancelled while it waited for a lock",
        350,
    ),
    (
        "api: waiter lost its lease",
        "a lease was revoked while its key waited for a lock",
        400,
    ),
    (
        "api: scans of locks at their limit",
        "as many reads of locks were in the core as may be",
        2_500,
    ),
    (
        "api: expired token not accepted",
        "a signed token was used after its expiry",
        1_300,
    ),
    (
        "api: login after a change of the password",
        "a member with a cached password got the new one",
        30,
    ),
    (
        "api: event of a v2 node received",
        "a waiting v2 client received a change",
        40,
    ),
    (
        "api: large v2 nodes expired",
        "nodes that exceed one transaction together were removed",
        10,
    ),
    (
        "api: budgets checked without clients",
        "all budgets were as after the start",
        150,
    ),
];
