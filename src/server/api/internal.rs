//! State for the requests that the API layer creates itself: for locks, elections and v2 expiry.
//!
//! Invariants: at most `SCANS_MAX` reads of the keys of locks and elections are in progress. Each
//! failure of a request that no client waits for is reported.

use std::{fmt, sync::OnceLock};

use fated_core::bound;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Maximum number of concurrent reads that examine all keys of a lock or an election. Limits the
/// work in one step of the core when many waiters arrive together. Further reads wait.
const SCANS_MAX: usize = 32;

/// Called with a description of a failed request and with its error.
pub(crate) type FailureCallback = Box<dyn Fn(&str, &str) + Send + Sync>;

/// Limits the requests that the API layer creates, and reports their failures.
pub(crate) struct InternalRequests {
    scans: Semaphore,
    on_failure: OnceLock<FailureCallback>,
}

impl Default for InternalRequests {
    fn default() -> Self {
        Self {
            scans: Semaphore::new(bound!("lock scans", SCANS_MAX)),
            on_failure: OnceLock::new(),
        }
    }
}

impl fmt::Debug for InternalRequests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InternalRequests").finish_non_exhaustive()
    }
}

impl InternalRequests {
    /// Waits until the keys of a lock or an election may be read.
    pub(super) async fn scan_permit(&self) -> SemaphorePermit<'_> {
        let permit = self.scans.acquire().await;
        permit.expect("the semaphore is never closed")
    }

    /// Returns the number of such reads that may still begin.
    pub(super) fn free_scans(&self) -> usize {
        self.scans.available_permits()
    }

    /// Sets the callback for failures. Only the first call has an effect.
    pub(crate) fn set_failure_callback(&self, callback: FailureCallback) {
        let _ = self.on_failure.set(callback);
    }

    /// Reports a failure that no client receives.
    pub(super) fn report_failure(&self, message: &str, error: &str) {
        if let Some(callback) = self.on_failure.get() {
            callback(message, error);
        }
    }
}
