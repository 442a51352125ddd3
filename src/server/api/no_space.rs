//! Delays the response to a request that failed with `NoSpace` until the NOSPACE alarm is set. As
//! in etcd, a client that then queries `/health`, Status or Alarm sees the cause at once.
//!
//! If the alarm is not set, because there is no leader or because space is available again, the
//! response is sent after `ALARM_TIMEOUT` at the latest.
//!
//! With compactions by size, the core sets no alarm while it frees space. The request had no
//! effect, so it is sent again until it fits or the alarm is set.

use std::time::Duration;

use fated_core::{
    apply::is_counted,
    kernel::{ApiError, Credentials, Request, Response},
};
use fated_proto::etcdserverpb::{AlarmType, StatusRequest};
use tokio::time::{Instant, sleep, timeout};

use crate::api::{Handle, handle::CallResult, paced};

/// Maximum time to wait for the alarm. Allows for an election and a slow disk.
const ALARM_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a request waits for compactions. Equals the default request timeout.
const RETRY_TIMEOUT: Duration = Duration::from_secs(7);
/// First interval between two checks for the alarm. It doubles with each check, up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(32);

/// Waits until this member reports a NOSPACE alarm, and meanwhile repeats the request `retry` if
/// there is one. Returns the result for the client.
pub(super) async fn retry_until_alarm(
    handle: &Handle,
    retry: Option<Box<(Credentials, Request)>>,
) -> CallResult {
    let (start, mut pause) = (Instant::now(), PAUSE_MIN);
    while timeout(ALARM_TIMEOUT, reports_alarm(handle)).await == Ok(false) {
        sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
        match retry.as_deref() {
            None if start.elapsed() >= ALARM_TIMEOUT => break,
            None => {}
            Some(_) if start.elapsed() >= RETRY_TIMEOUT => return Err(ApiError::TooManyRequests),
            Some((credentials, request)) => {
                let (credentials, request) = (credentials.clone(), request.clone());
                let result = match is_counted(&request) {
                    true => paced::call_until_admitted(handle, credentials, request).await,
                    false => handle.attempt((credentials, request), None).await,
                };
                if !matches!(result, Err(ApiError::NoSpace)) {
                    return result;
                }
            }
        }
    }
    Err(ApiError::NoSpace)
}

/// Returns true if the member reports the alarm, or if its status cannot be read.
async fn reports_alarm(handle: &Handle) -> bool {
    let request = Request::Status(StatusRequest {});
    let response = handle.call(Credentials::MEMBER, request).await;
    let Ok(Response::Status(status)) = response else {
        return true;
    };
    let alarm = AlarmType::Nospace.as_str_name();
    status.errors.iter().any(|error| error.ends_with(alarm))
}
