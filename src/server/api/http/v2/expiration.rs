//! Task that deletes expired nodes.
//!
//! Every member that serves the v2 API runs this task. The leader deletes nodes as soon as they
//! expire. The other members delete only nodes that expired more than `EXPIRATION_GRACE_NANOS` ago,
//! because the leader may not serve the v2 API.

use std::time::Duration;

use fated_core::kernel::Credentials;
use fated_v2::ExpiryExchange;

use super::{health, now, run};
use crate::api::Handle;

/// Interval between two checks. Same as in etcd.
const EXPIRATION_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time in nanoseconds after which any member deletes an expired node.
const EXPIRATION_GRACE_NANOS: i64 = 5_000_000_000;

/// Deletes expired nodes while the member runs.
pub async fn expire_v2_nodes(handle: Handle) {
    let mut readiness = handle.readiness();
    if readiness.wait_for(|ready| *ready).await.is_err() {
        return;
    }
    while *readiness.borrow() {
        tokio::time::sleep(EXPIRATION_CHECK_INTERVAL).await;
        let Ok(status) = health::status(&handle).await else {
            continue;
        };
        handle.v2().observe_leader(status.leader);
        let id = status.header.as_ref().map_or(0, |header| header.member_id);
        let grace = match status.leader == id {
            true => 0,
            false => EXPIRATION_GRACE_NANOS,
        };
        // Repeat until no expired node is left or the core returns an error.
        while let Ok(Some(ended)) = expire_nodes(&handle, grace).await {
            handle.v2().counts.record_expired(ended);
        }
    }
}

async fn expire_nodes(handle: &Handle, grace: i64) -> Result<Option<u64>, super::ExchangeError> {
    let _guard = handle.v2().writes.txn_lock.lock().await;
    let now = now();
    let mut expiring = ExpiryExchange::new(now.saturating_sub(grace), now);
    run(handle, &Credentials::MEMBER, &mut expiring).await
}
