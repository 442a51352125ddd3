//! Required counters of proxies and gateways.

use super::CounterSpec;

/// Counters with their meaning and minimum.
pub const LINES: &[CounterSpec] = &[
    (
        "proxy: endpoint of a new member added",
        "the proxy followed a change of the members",
        30,
    ),
    (
        "gateway: client connected",
        "a gateway connected a client to a member",
        1000,
    ),
    (
        "gateway: went past a dead member",
        "a gateway skipped an unresponsive member",
        100,
    ),
    (
        "proxy: client answered",
        "a proxy responded to a client",
        25_000,
    ),
    (
        "proxy: watch at a member",
        "a proxy opened a watch on a member",
        1000,
    ),
    (
        "proxy: watch taken up at another member",
        "a watch resumed on another member",
        100,
    ),
];
