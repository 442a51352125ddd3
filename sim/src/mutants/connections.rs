//! Planted bugs in the order of the events and responses of one client connection.

use super::{Check::Holds, PlantedBug, biased, planted, state::biases};
use crate::plan::{Plan, connections::ConnectionPlan};

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    biased(
        planted(
            "stream-responses-swapped",
            "batches of API threads",
            "A response of a stream overtakes the previous one in the queue of its connection.",
            &[Holds("WatchOrdered"), Holds("WatchReliable")],
        ),
        queued_watches,
    ),
    biased(
        planted(
            "cancel-overtakes-its-call",
            "batches of API threads",
            "A cancellation reaches the core before its call, which then stays in flight.",
            &[Holds("a cancelled call leaves nothing behind")],
        ),
        queues,
    ),
];

/// Adds slow queues to all connections.
fn queues(plan: &mut Plan) {
    plan.connections = Some(ConnectionPlan {
        delay_us: 1_000,
        cancelled_ppm: 50_000,
    });
}

/// Same as [`queues`], with many watchers.
fn queued_watches(plan: &mut Plan) {
    biases::many_watchers(plan);
    queues(plan);
}
