//! State for the requests that the API layer creates itself: for locks, elections and v2 expiry.
//!
//! Invariants: at most `SCANS_MAX` reads of the keys of locks and elections are in progress. Each
//! failure of a request that no client waits for is reported.

use std::{
    fmt,
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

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
    /// Number of scans that have succeeded.
    successful_scans: AtomicU64,
    on_failure: OnceLock<FailureCallback>,
}

impl Default for InternalRequests {
    fn default() -> Self {
        Self {
            scans: Semaphore::new(bound!("lock scans", SCANS_MAX)),
            successful_scans: AtomicU64::new(0),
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

    /// Returns a permit for such a read if one is free.
    pub(super) fn try_scan_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.scans.try_acquire().ok()
    }

    /// Counts a successful scan, which extends the time of those that are queued.
    pub(super) fn on_successful_scan(&self) {
        self.successful_scans.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns after the first interval of this length in which no scan succeeds.
    pub(super) async fn wait_for_scan_stall(&self, interval: Duration) {
        loop {
            let before = self.successful_scans.load(Ordering::Relaxed);
            tokio::time::sleep(interval).await;
            if self.successful_scans.load(Ordering::Relaxed) == before {
                return;
            }
        }
    }

    /// Returns the number of scans that may still begin.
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
