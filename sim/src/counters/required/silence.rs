//! Required counters of connections that fall silent.

use super::CounterSpec;

/// Counters with their meaning and minimum.
pub const LINES: &[CounterSpec] = &[
    (
        "blocked: silence",
        "a frame was dropped during a silent outage of a machine",
        100,
    ),
    (
        "network: link fell silent for ever",
        "a link stopped delivering frames without closing",
        500,
    ),
    (
        "network: frame lost on a silent link",
        "a member sent a frame on a silent link",
        500,
    ),
    (
        "presence: a member served again",
        "a member served a read in time after an outage",
        1000,
    ),
    (
        "presence: a machine that is gone was noticed",
        "a member reported a lost machine as disconnected",
        40,
    ),
    (
        "presence: another member refused while one is gone",
        "adding a member was rejected because too few were healthy",
        10,
    ),
];
