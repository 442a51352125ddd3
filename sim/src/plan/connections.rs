//! Several threads in the API layer of each member, whose events reach the core in batches.

use fated_core::kernel::Entropy;
use serde::{Deserialize, Serialize};

use super::{Plan, draw};

/// Timing of the API threads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConnectionPlan {
    /// Maximum time between two batches of events, in microseconds.
    pub delay_us: u64,
    /// Requests that are followed by another call and its immediate cancellation, per million.
    pub cancelled_ppm: u64,
}

/// Adds further threads to three of four API layers.
pub(super) fn extend(plan: &mut Plan) {
    let entropy = &mut Entropy::from_seed(plan.seed).fork("connections");
    if plan.api.is_some() && !entropy.one_in(4) {
        // A request waits for few batches, so the time limits of the checks still apply.
        let delay_us_max = (plan.cluster.heartbeat_ms * 100).min(5_000);
        plan.connections = Some(ConnectionPlan {
            delay_us: draw::log_uniform(10, delay_us_max, entropy),
            cancelled_ppm: draw::log_uniform(2_000, 50_000, entropy),
        });
    }
}
