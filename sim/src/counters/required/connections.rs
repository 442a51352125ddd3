//! Required counters of the queues of client connections.

use super::CounterSpec;

/// Counters with their meaning and minimum.
pub const LINES: &[CounterSpec] = &[
    (
        "connection: event overtaken",
        "an event reached the core after a later one of another connection",
        5000,
    ),
    (
        "connection: events split into batches",
        "the queued events of a connection reached the core in several batches",
        2000,
    ),
    (
        "connection: response overtaken",
        "a response was sent after a later one of another connection",
        5000,
    ),
    (
        "connection: responses split into batches",
        "the queued responses of a connection were sent in several batches",
        2000,
    ),
    (
        "connection: cancellation queued behind its call",
        "a call and its cancellation waited in the same queue",
        1000,
    ),
    (
        "connection: responses of a stream queued together",
        "two responses of a stream waited in the same queue",
        5000,
    ),
    (
        "connection: responses lost in a crash",
        "a process ended with responses in its queues",
        10,
    ),
];
