//! Sends transactions and deletions that may read many records, at the pace of the core.
//!
//! The core rejects such a request without any effect while it has a backlog of them. The request
//! then waits here, where it occupies no time of the core. It also waits while the client has not
//! taken its earlier large responses.

use std::time::Duration;

use bytes::Bytes;
use fated_core::{
    apply::is_counted,
    kernel::{ApiError, Credentials, Load, Request, Response},
};
use fated_proto::etcdserverpb::{RequestOp, TxnRequest, request_op::Request as Operation};
use tokio::time::{Instant, sleep};

use super::{
    Handle, no_space,
    slow::{self, WaitTimer, waits::WaitKind},
};

/// Time after which a waiting request fails. Equals the request timeout.
const WAIT_MAX: Duration = Duration::from_secs(7);
/// First and longest pause between two attempts. Each pause is twice the previous one.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(320);
/// Number of records up to which a transaction does not wait for unsent responses, so that locks
/// and elections work beside them. It waits only at the limit for the memory of clients.
const FEW_RECORDS: u64 = 32;

/// Calls the core, and retries a request that it paces or that waits for space. A proxy leaves
/// this to its members.
pub(super) async fn call(
    handle: &Handle,
    credentials: Credentials,
    request: Request,
) -> Result<Response, ApiError> {
    let may_grow = handle.compacts_by_size() && request.kind().load == Load::Write;
    let retry = may_grow.then(|| Box::new((credentials.clone(), request.clone())));
    let result = match is_counted(&request) && handle.upstream().is_none() {
        // Boxed, so that the future of every other call stays small.
        true => Box::pin(call_until_admitted(handle, credentials, request)).await,
        false => handle.call(credentials, request).await,
    };
    // Ranges are read again instead, and the response to a write cannot be repeated.
    if let Ok(list) = &result
        && let Response::LeaseTimeToLive(_) | Response::LeaseLeases(_) | Response::Auth(_) = list
        && handle.lacks_memory_for(list)
    {
        return Err(ApiError::TooManyRequests);
    }
    if !matches!(result, Err(ApiError::NoSpace)) || handle.upstream().is_some() {
        return result;
    }
    Box::pin(no_space::retry_until_alarm(handle, retry)).await
}

pub(super) async fn call_until_admitted(
    handle: &Handle,
    credentials: Credentials,
    request: Request,
) -> Result<Response, ApiError> {
    let is_small =
        matches!(&request, Request::Txn(txn) if returned_records_max(txn) <= FEW_RECORDS);
    let unsent = handle.large_reads().unsent();
    let (mut deadline, mut pause) = (None, PAUSE_MIN);
    let timer = |kind| {
        let key = Bytes::copy_from_slice(slow::first_key(&request));
        WaitTimer::start(handle, kind, request.kind().rpc.unwrap_or_default(), key)
    };
    let mut paced = None;
    loop {
        if (!is_small && !unsent.has_space()) || handle.lacks_response_memory() {
            let _waiting = timer(WaitKind::Client);
            unsent.wait_for_space().await?;
            deadline = None;
        }
        let result = handle.call(credentials.clone(), request.clone()).await;
        if !matches!(result, Err(ApiError::TooManyRequests))
            || Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + WAIT_MAX)
        {
            return result;
        }
        paced.get_or_insert_with(|| timer(WaitKind::Queue));
        sleep(pause).await;
        pause = PAUSE_MAX.min(pause * 2);
    }
}

/// Returns the highest number of records in the response to a transaction.
fn returned_records_max(txn: &TxnRequest) -> u64 {
    let in_range = |range_end: &[u8], limit: i64| match limit {
        _ if range_end.is_empty() => 1,
        1.. => limit.unsigned_abs(),
        _ => u64::MAX,
    };
    let records = |op: &RequestOp| match &op.request {
        Some(Operation::RequestRange(range)) if !range.count_only => {
            in_range(&range.range_end, range.limit)
        }
        Some(Operation::RequestDeleteRange(delete)) if delete.prev_kv => {
            in_range(&delete.range_end, 0)
        }
        Some(Operation::RequestPut(put)) => put.prev_kv.into(),
        Some(Operation::RequestTxn(nested)) => returned_records_max(nested),
        Some(_) | None => 0,
    };
    let operations = txn.success.iter().chain(&txn.failure);
    operations.map(records).fold(0, u64::saturating_add)
}
