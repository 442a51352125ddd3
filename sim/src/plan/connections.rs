//! Queues between the client connections of a member and its core, as with several API threads.

use fated_core::kernel::Entropy;
use serde::{Deserialize, Serialize};

use super::{Plan, draw};

/// Timing of the queues of client connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConnectionPlan {
    /// Maximum time between two batches in one direction, in microseconds.
    pub delay_us: u64,
    /// Requests that are followed by another call and its immediate cancellation, per million.
    pub cancelled_ppm: u64,
}

/// Adds queues to a quarter of the plans. They make a run about a sixth slower.
pub(super) fn extend(plan: &mut Plan) {
    let entropy = &mut Entropy::from_seed(plan.seed).fork("connections");
    if entropy.one_in(4) {
        // A request waits for few batches, so the time limits of the checks still apply.
        let delay_us_max = (plan.cluster.heartbeat_ms * 100).min(5_000);
        plan.connections = Some(ConnectionPlan {
            delay_us: draw::log_uniform(10, delay_us_max, entropy),
            cancelled_ppm: draw::log_uniform(2_000, 50_000, entropy),
        });
    }
}
