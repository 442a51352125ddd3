//! Divides the resources of the API layer among client connections.
//!
//! Each connection has a [`ClientShare`], which the tasks of its calls find in a task-local
//! variable. A call first takes a permit of its connection and then one of the whole process, so a
//! connection cannot fill a shared queue. A resource whose release depends on the client has a
//! [`BudgetQueue`], which takes it from holders that make no progress.
//!
//! Invariant: a call that waits for its client holds no resource without such a deadline.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use fated_core::{
    bound,
    kernel::{ApiError, limits},
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError},
    time::{sleep, timeout},
};

use super::{
    drain::TransferActivity,
    memory::{MemoryAccount, MemoryCharge},
    unsent::UnsentResponses,
};

/// Time without progress after which a client loses a resource for which others wait. Shorter than
/// `WAIT_TIMEOUT`, so that their calls succeed.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time without progress after which a client loses a resource in any case.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that a call may wait for a resource of the whole process. Equals the default request
/// timeout.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(7);
/// Number of progress checks within `STALL_TIMEOUT`.
const STALL_CHECKS: u32 = 20;
/// Running calls of one connection. Further unary calls are rejected with TooManyRequests.
const CLIENT_CALLS_MAX: usize = limits::CALLS_MAX / 4;
/// Bytes of the large requests of one connection that run on the fast path. Further ones take the
/// slow path, where they wait for a permit before they are read.
const CLIENT_FAST_PATH_BYTES_MAX: usize = limits::PROPOSAL_BYTES_MAX / 8;
/// Renewals of all connections that run behind an unanswered one of their stream. Further ones wait
/// for those of their stream. The leader has vital slots for those of seven members.
pub(super) const PIPELINED_RENEWALS_MAX: usize = limits::VITAL_CALLS_MAX / 8;
/// Share of one connection in `PIPELINED_RENEWALS_MAX`.
pub(super) const CLIENT_PIPELINED_RENEWALS_MAX: usize = 1000;
/// Wide transactions that are decoded at a time. Each takes up to about 10 MiB.
pub(super) const WIDE_TXNS_MAX: usize = 8;

tokio::task_local! {
    /// Share of the connection whose call the current task serves.
    static CURRENT_SHARE: Arc<ClientShare>;
}

/// Resource of which each connection may hold a fixed number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SharedResource {
    /// Large range that is being read.
    LargeRead,
    /// Snapshot download.
    Snapshot,
    /// Password that is being hashed or waits for it.
    PasswordHash,
    /// Call that a proxy has forwarded unchanged and whose response has not begun.
    ForwardedCall,
    /// v2 request with `wait=true`.
    LongPoll,
    /// Chunk of a `RangeStream` that is being read.
    ChunkRead,
    /// Renewal that runs behind an unanswered one of its stream.
    PipelinedRenewal,
    /// Paced request that is retried after the shortest pause.
    QuickRetry,
    /// Decoded transaction with many compares and operations.
    WideTxn,
}

/// Returns the number that one connection may hold, in the order of [`SharedResource`].
fn shares() -> [usize; 9] {
    let large_reads = bound!(limits::LARGE_READS_MAX) * 3 / 4;
    let snapshots = limits::SNAPSHOTS_OPEN_MAX / 4;
    let chunks = bound!(limits::CLIENT_RESPONSES_MAX);
    [
        large_reads,
        snapshots,
        1,
        8,
        limits::V2_WAITS_MAX / 4,
        chunks,
        CLIENT_PIPELINED_RENEWALS_MAX,
        1,
        WIDE_TXNS_MAX / 2,
    ]
}

/// Resources that one connection holds.
#[derive(Debug)]
pub(super) struct ClientShare {
    permits: [Arc<Semaphore>; 9],
    /// One permit for each byte of `CLIENT_FAST_PATH_BYTES_MAX`.
    fast_path_bytes: Arc<Semaphore>,
    pub unsent: Arc<UnsentResponses>,
    pub activity: Arc<TransferActivity>,
    /// `None` for a call without a connection.
    account: Option<Arc<MemoryAccount>>,
}

impl ClientShare {
    /// Creates the share of a call without a connection.
    pub fn new() -> Arc<Self> {
        Self::with_account(None)
    }

    pub fn with_account(account: Option<Arc<MemoryAccount>>) -> Arc<Self> {
        let charge = account.as_ref().map(MemoryAccount::charge);
        Arc::new(Self {
            permits: shares().map(|count| Arc::new(Semaphore::new(count))),
            fast_path_bytes: Arc::new(Semaphore::new(bound!(
                "fast path bytes",
                CLIENT_FAST_PATH_BYTES_MAX
            ))),
            unsent: Arc::new(UnsentResponses::new(charge.unwrap_or_default())),
            activity: Arc::default(),
            account,
        })
    }

    /// Returns the share of the current call. A call without a connection gets a share of its own.
    pub fn current() -> Arc<Self> {
        (CURRENT_SHARE.try_with(Arc::clone)).unwrap_or_else(|_| Self::new())
    }

    /// Returns the account for the memory of the current call.
    pub fn current_account() -> Option<Arc<MemoryAccount>> {
        CURRENT_SHARE.try_with(|share| share.account.clone()).ok()?
    }

    /// Returns a charge of 0 bytes for the memory of this connection.
    pub fn charge(&self) -> MemoryCharge {
        let charge = self.account.as_ref().map(MemoryAccount::charge);
        charge.unwrap_or_default()
    }

    /// Returns the bytes of large responses that the client of the current call has not taken.
    pub fn current_unsent_bytes() -> usize {
        (CURRENT_SHARE.try_with(|share| share.unsent.bytes())).unwrap_or(0)
    }

    /// Runs a call with this share as the current one.
    pub fn during<F: Future>(self: Arc<Self>, call: F) -> impl Future<Output = F::Output> {
        CURRENT_SHARE.scope(self, call)
    }

    /// Returns true if the connection may start a further call. Each running call holds a reference
    /// to the share, so no other counter is needed.
    pub fn admits_call(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) <= CLIENT_CALLS_MAX
    }

    /// Counts an encoded request of the fast path until the result is dropped. Small ones need no
    /// permit. Fails if the call must take the slow path.
    pub fn reserve_fast_path(
        &self,
        message: &[u8],
    ) -> Result<Option<OwnedSemaphorePermit>, TryAcquireError> {
        if message.len() < bound!(limits::LARGE_REQUEST_BYTES) {
            return Ok(None);
        }
        let bytes = u32::try_from(message.len()).unwrap_or(u32::MAX);
        let permits = Arc::clone(&self.fast_path_bytes);
        permits.try_acquire_many_owned(bytes).map(Some)
    }

    /// Waits until the connection may hold one more of the resource.
    pub async fn acquire(&self, resource: SharedResource) -> OwnedSemaphorePermit {
        let permit = Arc::clone(&self.permits[resource as usize]).acquire_owned();
        permit.await.expect("the semaphore is never closed")
    }

    /// Returns a permit unless the connection holds its whole share of the resource.
    pub fn try_acquire(&self, resource: SharedResource) -> Option<OwnedSemaphorePermit> {
        let semaphore = Arc::clone(&self.permits[resource as usize]);
        semaphore.try_acquire_owned().ok()
    }
}

/// Deadlines for the calls that wait for a resource of the whole process, and for its holders.
#[derive(Debug)]
pub(super) struct BudgetQueue {
    waiting: AtomicUsize,
    /// Divisor of all timeouts. Above 1 only in tests.
    speedup: u32,
}

impl Default for BudgetQueue {
    fn default() -> Self {
        Self::with_speedup(1)
    }
}

/// Counts one waiting call until it is dropped.
struct QueueEntry<'a>(&'a AtomicUsize);

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl BudgetQueue {
    pub fn with_speedup(speedup: u32) -> Self {
        let waiting = AtomicUsize::new(0);
        Self { waiting, speedup }
    }

    /// Waits for the resource. Fails with TooManyRequests after `WAIT_TIMEOUT`.
    pub async fn wait<F: Future>(&self, resource: F) -> Result<F::Output, ApiError> {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _entry = QueueEntry(&self.waiting);
        let acquired = timeout(WAIT_TIMEOUT / self.speedup, resource).await;
        acquired.map_err(|_| ApiError::TooManyRequests)
    }

    /// Returns true once `progress` has not changed for `STALL_TIMEOUT` and a call waits, or has
    /// not changed for `IDLE_TIMEOUT`. Returns false once `progress` is `None`.
    ///
    /// Time is counted in checks, so a pause of this process is not attributed to the client.
    pub async fn stalls(&self, mut progress: impl FnMut() -> Option<u64>) -> bool {
        let interval = STALL_TIMEOUT / STALL_CHECKS;
        let (mut last, mut idle) = (None, Duration::ZERO);
        while let Some(current) = progress() {
            if last.replace(current) != Some(current) {
                idle = Duration::ZERO;
            }
            let is_needed = self.waiting.load(Ordering::Relaxed) > 0;
            if idle >= IDLE_TIMEOUT || is_needed && idle >= STALL_TIMEOUT {
                return true;
            }
            sleep(interval / self.speedup).await;
            idle += interval;
        }
        false
    }
}

/// Permits of the whole process for one resource.
#[derive(Debug)]
pub(super) struct SharedPermits {
    resource: SharedResource,
    free: Arc<Semaphore>,
    pub queue: BudgetQueue,
}

/// Permit of a connection and of the process. Dropping it admits the next call.
#[derive(Debug)]
pub struct SharedPermit {
    _permits: [OwnedSemaphorePermit; 2],
}

impl SharedPermits {
    pub fn new(resource: SharedResource, count: usize, queue: BudgetQueue) -> Self {
        let free = Arc::new(Semaphore::new(count));
        Self {
            resource,
            free,
            queue,
        }
    }

    /// Returns the number of permits that no call holds.
    pub fn free(&self) -> usize {
        self.free.available_permits()
    }

    /// Returns a permit if both the connection and the process have a free one.
    pub fn try_acquire(&self, share: &ClientShare) -> Option<SharedPermit> {
        let own = share.try_acquire(self.resource)?;
        let shared = Arc::clone(&self.free).try_acquire_owned().ok()?;
        Some(SharedPermit {
            _permits: [shared, own],
        })
    }

    /// Waits for a permit for the current call. Only the wait for other connections has a timeout.
    pub async fn acquire(&self) -> Result<SharedPermit, ApiError> {
        let own = ClientShare::current().acquire(self.resource).await;
        let shared = self.queue.wait(Arc::clone(&self.free).acquire_owned());
        let shared = shared.await?.expect("the semaphore is never closed");
        Ok(SharedPermit {
            _permits: [shared, own],
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Goal: a connection that requests every permit leaves some to the others, and a call that
    /// finds none fails with a clear error.
    #[tokio::test]
    async fn a_connection_holds_only_its_share() {
        let resource = SharedResource::Snapshot;
        let share = shares()[resource as usize];
        let permits = SharedPermits::new(resource, share + 1, BudgetQueue::with_speedup(1000));
        let acquire = |client: &Arc<ClientShare>| Arc::clone(client).during(permits.acquire());
        let (greedy, other) = (ClientShare::new(), ClientShare::new());
        let mut held = Vec::new();
        for _ in 0..share {
            held.push(acquire(&greedy).await.unwrap());
        }
        assert!(acquire(&greedy).now_or_never().is_none());
        let _last = acquire(&other).await.unwrap();
        assert_eq!(acquire(&other).await.err(), Some(ApiError::TooManyRequests));
        held.pop();
        assert!(acquire(&greedy).await.is_ok());
    }

    /// Goal: a holder without progress has the short deadline only while a call waits, and one with
    /// progress has none.
    #[tokio::test]
    async fn the_deadline_of_a_holder_depends_on_waiting_calls() {
        let queue = BudgetQueue::with_speedup(1000);
        let checks_until_stall = async |step: u64| {
            let mut checks = 0;
            let progress = || {
                checks += 1;
                (checks < 300).then_some(checks * step)
            };
            queue.stalls(progress).await.then_some(checks - 1)
        };
        let short = u64::from(STALL_CHECKS);
        let long = short * IDLE_TIMEOUT.as_secs() / STALL_TIMEOUT.as_secs();
        assert_eq!(checks_until_stall(0).await, Some(long));
        let mut waiting = Box::pin(queue.wait(std::future::pending::<()>()));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert_eq!(checks_until_stall(0).await, Some(short));
        assert_eq!(checks_until_stall(1).await, None);
    }

    #[test]
    fn running_calls_are_limited_per_connection() {
        let share = ClientShare::new();
        let call = || Arc::clone(&share).during(async {});
        let mut calls: Vec<_> = (0..CLIENT_CALLS_MAX).map(|_| call()).collect();
        assert!(!share.admits_call());
        calls.pop();
        assert!(share.admits_call());
    }
}
