//! Sends transactions and deletions that may read many records, at the pace of the core.
//!
//! The core rejects such a request without any effect while it has a backlog of them. The request
//! then waits here, where it occupies no time of the core.

use std::time::Duration;

use fated_core::kernel::{ApiError, Credentials, Request, Response};
use tokio::time::{Instant, sleep};

use crate::api::Handle;

/// Time after which a waiting request fails. Equals the request timeout.
const WAIT_MAX: Duration = Duration::from_secs(7);
/// First and longest pause between two attempts. Each pause is twice the previous one.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(320);

/// Calls the core until it admits the request. A proxy leaves the retries to its members.
pub(super) async fn call(
    handle: &Handle,
    credentials: Credentials,
    request: Request,
) -> Result<Response, ApiError> {
    if handle.upstream().is_some() {
        return handle.call(credentials, request).await;
    }
    let (deadline, mut pause) = (Instant::now() + WAIT_MAX, PAUSE_MIN);
    loop {
        match handle.call(credentials.clone(), request.clone()).await {
            Err(ApiError::TooManyRequests) if Instant::now() + pause < deadline => {
                sleep(pause).await;
                pause = PAUSE_MAX.min(pause * 2);
            }
            result => return result,
        }
    }
}
