//! Task that deletes expired nodes.
//!
//! Every member that serves the v2 API runs this task. The leader deletes nodes as soon as they
//! expire. The other members delete only nodes that expired more than `EXPIRATION_GRACE_NANOS` ago,
//! because the leader may not serve the v2 API. A learner rejects writes and deletes none.

use std::time::Duration;

use fated_core::kernel::{ApiError, Credentials};
use fated_v2::{EXPIRATIONS_PER_TXN_MAX, ExpiryExchange};

use super::{
    ExchangeError, claim::run_with_claim, health, now, to_v2_error, writes::BATCH_WRITES_MAX,
};
use crate::api::Handle;

/// Interval between two checks. Same as in etcd.
const EXPIRATION_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time in nanoseconds after which any member deletes an expired node.
const EXPIRATION_GRACE_NANOS: i64 = 5_000_000_000;
/// Maximum number of transactions that expire nodes between two transactions of clients. Together
/// they delete more nodes than one of those creates, so the expiry cannot fall behind for good.
const CONSECUTIVE_TXNS_MAX: usize = BATCH_WRITES_MAX / EXPIRATIONS_PER_TXN_MAX as usize + 1;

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
        if status.is_learner {
            continue;
        }
        let id = status.header.as_ref().map_or(0, |header| header.member_id);
        let grace = match status.leader == id {
            true => 0,
            false => EXPIRATION_GRACE_NANOS,
        };
        loop {
            match expire_nodes(&handle, grace).await {
                Ok(true) => {}
                Ok(false) | Err(ExchangeError::Store(ApiError::Stopped)) => break,
                Err(failure) => {
                    let cause = to_v2_error(failure).cause;
                    let message = "cannot remove expired keys of the v2 API; retrying";
                    let error = cause.escape_ascii().to_string();
                    handle.internal().report_failure(message, &error);
                    break;
                }
            }
        }
    }
}

/// Deletes a limited number of expired nodes. Returns true if more may be due.
async fn expire_nodes(handle: &Handle, grace: i64) -> Result<bool, ExchangeError> {
    let _guard = handle.v2().writes.txn_lock.lock().await;
    let now = now(handle);
    for _ in 0..CONSECUTIVE_TXNS_MAX {
        let create = || ExpiryExchange::new(now.saturating_sub(grace), now);
        let Some(expired) = run_with_claim(handle, &Credentials::MEMBER, create).await? else {
            return Ok(false);
        };
        handle.v2().counts.record_expired(expired);
    }
    Ok(true)
}
