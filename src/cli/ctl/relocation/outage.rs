//! Lets a move continue after an election or the restart of a member. The leases of the new cluster
//! expire once the command has ended, and the move then needs a new snapshot.

use std::time::{Duration, Instant};

use tonic::{Code, Status};

/// Pause after a lost response.
pub const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time after which a call is not repeated again.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// Returns true if the cause of a failure may be temporary. The call may have taken effect.
pub fn may_retry(status: &Status) -> bool {
    let codes = [
        Code::Unavailable,
        Code::DeadlineExceeded,
        Code::Cancelled,
        Code::Internal,
    ];
    codes.contains(&status.code()) || status.message().contains("too many requests")
}

/// Repeats an idempotent call after temporary failures.
pub async fn retry<T, F>(call: impl Fn() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    let started_at = Instant::now();
    loop {
        match call().await {
            Err(status) if may_retry(&status) && started_at.elapsed() < OUTAGE_MAX => {}
            result => return result,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
