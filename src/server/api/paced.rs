//! Sends transactions and deletions that may read many records, at the pace of the core.
//!
//! The core rejects such a request without any effect while it has a backlog of them. The request
//! then waits here, where it occupies no time of the core. It also waits while the client has not
//! taken its earlier large responses.
//!
//! The pauses between attempts grow, except for one request of each connection. So a connection
//! with many requests does not take most of the places that become free.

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
    shares::ClientShare,
    slow::{self, WaitTimer, waits::WaitKind},
};

/// Time after which a waiting request fails, unless the request timeout is longer.
const WAIT_MIN: Duration = Duration::from_secs(7);
/// First and longest pause between two attempts. Each pause is twice the previous one.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(320);
/// Number of records up to which a transaction does not wait for unsent responses, so that locks
/// and elections work beside them. It waits only at the limit for the memory of clients.
const FEW_RECORDS: u64 = 32;

/// Calls the core, and retries a request that it paces or that waits for space. A proxy leaves
/// this to its members. The audit log gets one line, with the result for the client.
pub(super) async fn call(
    handle: &Handle,
    credentials: Credentials,
    request: Request,
) -> Result<Response, ApiError> {
    let audit = handle.audit();
    let audited = audit.and_then(|audit| audit.begin(&credentials, &request).map(Box::new));
    let may_grow = handle.compacts_by_size() && request.kind().load == Load::Write;
    let retry = may_grow.then(|| Box::new((credentials.clone(), request.clone())));
    let mut result = match is_counted(&request) && handle.upstream().is_none() {
        // Boxed, so that the future of every other call stays small.
        true => Box::pin(call_until_admitted(handle, credentials, request)).await,
        false => handle.attempt((credentials, request), None).await,
    };
    // Ranges are read again instead, and the response to a write cannot be repeated.
    if let Ok(list) = &result
        && let Response::LeaseTimeToLive(_) | Response::LeaseLeases(_) | Response::Auth(_) = list
        && handle.lacks_memory_for(list)
    {
        result = Err(ApiError::TooManyRequests);
    }
    if matches!(result, Err(ApiError::NoSpace)) && handle.upstream().is_none() {
        result = Box::pin(no_space::retry_until_alarm(handle, retry)).await;
    }
    if let Some(audited) = audited {
        audited.end(&result);
    }
    result
}

/// Repeats a request until the core admits it, without lines in the audit log.
pub(super) async fn call_until_admitted(
    handle: &Handle,
    credentials: Credentials,
    request: Request,
) -> Result<Response, ApiError> {
    let is_small =
        matches!(&request, Request::Txn(txn) if returned_records_max(txn) <= FEW_RECORDS);
    let unsent = handle.large_reads().unsent();
    let wait = WAIT_MIN.max(handle.limits().health_timeout);
    let (mut deadline, mut pause) = (None, PAUSE_MIN);
    let timer = |kind| {
        let key = Bytes::copy_from_slice(slow::first_key(&request));
        WaitTimer::start(handle, kind, request.kind().rpc.unwrap_or_default(), key)
    };
    let (mut paced, mut quick) = (None, None);
    loop {
        if (!is_small && !unsent.has_space()) || handle.lacks_response_memory() {
            let _waiting = timer(WaitKind::Client);
            quick = None;
            unsent.wait_for_space().await?;
            deadline = None;
        }
        let call = (credentials.clone(), request.clone());
        let result = handle.attempt(call, None).await;
        if !matches!(result, Err(ApiError::TooManyRequests))
            || Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + wait)
        {
            return result;
        }
        paced.get_or_insert_with(|| timer(WaitKind::Queue));
        let permits = handle.large_reads().quick_retries();
        quick = quick.or_else(|| permits.try_acquire(&ClientShare::current()));
        sleep(if quick.is_some() { PAUSE_MIN } else { pause }).await;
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use fated_core::kernel::Event;
    use fated_proto::etcdserverpb::DeleteRangeRequest;

    use super::*;
    use crate::api::ApiLimits;

    /// Goal: of the rejected requests of each connection, one has the shortest pause until it ends.
    #[tokio::test]
    async fn each_connection_has_one_quick_retry() {
        let (sender, mut events) = tokio::sync::mpsc::unbounded_channel();
        let handle = Handle::new(sender, ApiLimits::default());
        let free = || handle.large_reads().quick_retries().free();
        let (all, greedy, other) = (free(), ClientShare::new(), ClientShare::new());
        let calls = [&greedy, &greedy, &greedy, &other].map(|share| {
            let request = Request::DeleteRange(DeleteRangeRequest::default());
            Arc::clone(share).during(call_until_admitted(
                &handle,
                Credentials::default(),
                request,
            ))
        });
        let core = async {
            for (error, held) in [(ApiError::TooManyRequests, 0), (ApiError::Stopped, 2)] {
                let mut waiting = Vec::new();
                while waiting.len() < 4
                    && let Some(Event::Call { call, .. }) = events.recv().await
                {
                    waiting.push(call);
                }
                assert_eq!(all - free(), held);
                for call in waiting {
                    handle.reply(call, Err(error));
                }
            }
        };
        let (results, ()) = tokio::join!(futures_util::future::join_all(calls), core);
        assert_eq!((results, free()), (vec![Err(ApiError::Stopped); 4], all));
    }
}
