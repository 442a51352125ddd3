//! Delays the response to a request that failed with `NoSpace` until the NOSPACE alarm is set. As
//! in etcd, a client that then queries `/health`, Status or Alarm sees the cause at once.
//!
//! If the alarm is not set, because there is no leader or because space is available again, the
//! response is sent after `ALARM_TIMEOUT` at the latest.

use std::time::Duration;

use fated_core::kernel::{Credentials, Request, Response};
use fated_proto::etcdserverpb::{AlarmType, StatusRequest};

use crate::api::Handle;

/// Maximum time to wait for the alarm. Allows for an election and a slow disk.
const ALARM_TIMEOUT: Duration = Duration::from_secs(2);
/// First interval between two checks for the alarm. It doubles with each check, up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(32);

/// Waits until this member reports a NOSPACE alarm, at most for `ALARM_TIMEOUT`.
pub(super) async fn wait_for_alarm(handle: &Handle) {
    let poll_alarm = async {
        let mut pause = PAUSE_MIN;
        while !reports_alarm(handle).await {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    };
    // The request is rejected also if the alarm is not set in time.
    let _ = tokio::time::timeout(ALARM_TIMEOUT, poll_alarm).await;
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
