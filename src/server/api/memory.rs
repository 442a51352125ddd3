//! Limits the memory that all client connections hold together.
//!
//! Streams, watches, incomplete requests and unread responses stay in memory for as long as their
//! client chooses. Each holder of such memory has a [`MemoryCharge`] on the [`MemoryAccount`] of
//! its connection. If the sum of all accounts exceeds the limit, the connection with the largest
//! one is closed. Rejecting new calls instead would let one client lock out all others.
//!
//! Invariants: the sum over the connections that stay open never exceeds the limit. A connection is
//! closed only if no other one holds more.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
};

use bytes::Bytes;
use fated_core::{bound, kernel::Response};
use futures_util::task::AtomicWaker;
use prometheus::IntGauge;

use super::{Handle, shares::ClientShare};

/// Accounts are rounded down to a multiple of this many bytes, so that most changes take no lock.
const STEP_BYTES: usize = 16 * 1024;
/// Default of the limit on a machine with 1 to 2 GiB, or with an unknown amount of memory.
const LIMIT_BYTES: u64 = 512 * 1024 * 1024;
/// Number of streams with large responses that fill the limit.
const LARGE_STREAMS_MAX: usize = 16;
/// Reason sent to the client of a closed connection, and written to the log.
const EVICTION_REASON: &str =
    "client connections exceed --client-memory-bytes, and this one holds the most";

/// Memory of all client connections of the process.
#[derive(Debug)]
pub(super) struct ClientMemory {
    accounts: Mutex<AccountTable>,
    next_id: AtomicU64,
    gauges: MemoryGauges,
}

/// Metrics of [`ClientMemory`] in bytes.
#[derive(Clone, Debug)]
pub(super) struct MemoryGauges {
    pub used: IntGauge,
    pub limit: IntGauge,
}

#[derive(Default, Debug)]
struct AccountTable {
    /// Accounts that hold memory, by their rounded size and their id. Evicted ones are removed.
    by_size: BTreeMap<(usize, u64), Arc<MemoryAccount>>,
    /// Sum of these sizes.
    bytes: usize,
    bytes_max: usize,
}

impl ClientMemory {
    pub fn new(gauges: MemoryGauges) -> Arc<Self> {
        let memory = Arc::new(Self {
            accounts: Mutex::default(),
            next_id: AtomicU64::new(0),
            gauges,
        });
        memory.set_limit(bound!("client memory", LIMIT_BYTES));
        memory
    }

    fn set_limit(&self, bytes: u64) {
        self.lock().bytes_max = usize::try_from(bytes).unwrap_or(usize::MAX);
        (self.gauges.limit).set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }

    fn limit(&self) -> usize {
        usize::try_from(self.gauges.limit.get()).unwrap_or(usize::MAX)
    }

    /// Returns true if three quarters of the limit are used. The rest is left for the responses
    /// that are already built. Takes no lock, because every range calls it.
    fn is_nearly_full(&self) -> bool {
        self.gauges.used.get() >= self.gauges.limit.get() / 4 * 3
    }

    /// Returns the bytes that count against the limit.
    pub fn bytes(&self) -> usize {
        self.lock().bytes
    }

    /// Returns the account of a new connection.
    pub fn open_account(self: &Arc<Self>) -> Arc<MemoryAccount> {
        Arc::new(MemoryAccount {
            memory: Arc::clone(self),
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            bytes: AtomicUsize::new(0),
            listed_bytes: AtomicUsize::new(0),
            is_evicted: AtomicBool::new(false),
            task: AtomicWaker::new(),
        })
    }

    /// Lists an account with its current size, and evicts the largest ones beyond the limit.
    fn update(&self, account: &Arc<MemoryAccount>) {
        let mut table = self.lock();
        if account.is_evicted.load(Ordering::Acquire) {
            return;
        }
        let bytes = account.bytes.load(Ordering::Relaxed) / STEP_BYTES * STEP_BYTES;
        let listed = account.listed_bytes.swap(bytes, Ordering::Relaxed);
        table.by_size.remove(&(listed, account.id));
        if bytes > 0 {
            (table.by_size).insert((bytes, account.id), Arc::clone(account));
        }
        table.bytes = table.bytes - listed + bytes;
        while table.bytes > table.bytes_max {
            let largest = table.by_size.pop_last();
            let ((bytes, _), largest) = largest.expect("the sum consists of the listed accounts");
            table.bytes -= bytes;
            largest.is_evicted.store(true, Ordering::Release);
            largest.task.wake();
        }
        (self.gauges.used).set(i64::try_from(table.bytes).unwrap_or(i64::MAX));
    }

    fn lock(&self) -> MutexGuard<'_, AccountTable> {
        self.accounts.lock().expect("lock is not poisoned")
    }
}

impl Handle {
    /// Sets the limit for the memory of all client connections. With 0, the limit depends on the
    /// memory that the process may use.
    #[doc(hidden)]
    pub fn limit_client_memory(&self, bytes: u64) {
        self.client_memory().set_limit(match bytes {
            0 => fated_platform::memory_bytes().map_or(LIMIT_BYTES, default_limit),
            configured => configured,
        });
    }

    /// Returns true if the current call may not add a large response. The accounts omit most bytes
    /// of very large responses, so the limit applies to those separately. Smaller ones count in
    /// full, and must stop before the limit closes a connection.
    pub(super) fn lacks_response_memory(&self) -> bool {
        let (memory, unsent) = (self.client_memory(), self.large_reads().unsent());
        unsent.is_overdrawn(bound!("unsent bytes", memory.limit()))
            || (memory.is_nearly_full() && !unsent.has_space())
    }

    /// Returns true if the current call must drop this response.
    pub(super) fn lacks_memory_for(&self, response: &Response) -> bool {
        self.lacks_response_memory() && response.payload_bytes() > bound!(limits::RANGE_FIRST_BYTES)
    }
}

/// Returns the limit for a process that may use `available` bytes.
fn default_limit(available: u64) -> u64 {
    LIMIT_BYTES.clamp(available / 4, available / 2)
}

/// Memory of one connection.
pub(super) struct MemoryAccount {
    memory: Arc<ClientMemory>,
    id: u64,
    /// Sum of the charges.
    bytes: AtomicUsize,
    /// Size in `AccountTable::by_size`. Changes only under the lock of the table.
    listed_bytes: AtomicUsize,
    is_evicted: AtomicBool,
    /// Task of the connection.
    task: AtomicWaker,
}

impl std::fmt::Debug for MemoryAccount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "MemoryAccount({:?})", self.bytes)
    }
}

impl MemoryAccount {
    /// Returns the reason once the connection must be closed. Only its task may call this.
    pub fn poll_eviction(&self, cx: &Context<'_>) -> Poll<&'static str> {
        self.task.register(cx.waker());
        match self.is_evicted.load(Ordering::Acquire) {
            true => Poll::Ready(EVICTION_REASON),
            false => Poll::Pending,
        }
    }

    /// Returns a charge of 0 bytes.
    pub fn charge(self: &Arc<Self>) -> MemoryCharge {
        MemoryCharge {
            account: Some(Arc::clone(self)),
            bytes: AtomicUsize::new(0),
        }
    }

    fn replace(self: &Arc<Self>, old: usize, new: usize) {
        let change = new.wrapping_sub(old);
        let before = self.bytes.fetch_add(change, Ordering::Relaxed);
        if before / STEP_BYTES != before.wrapping_add(change) / STEP_BYTES {
            self.memory.update(self);
        }
    }
}

/// Bytes that count for a connection until the charge is dropped. One thread at a time may change
/// them.
#[derive(Default, Debug)]
pub(super) struct MemoryCharge {
    /// `None` for work that belongs to no connection.
    account: Option<Arc<MemoryAccount>>,
    bytes: AtomicUsize,
}

impl MemoryCharge {
    /// Returns a charge of 0 bytes for the connection of the current call.
    pub fn current() -> Self {
        ClientShare::current_account().map_or_else(Self::default, |account| account.charge())
    }

    /// Returns a further charge of 0 bytes for the same connection.
    pub fn sibling(&self) -> Self {
        (self.account.as_ref()).map_or_else(Self::default, MemoryAccount::charge)
    }

    pub fn set(&self, bytes: usize) {
        let old = self.bytes();
        if let Some(account) = self.account.as_ref().filter(|_| old != bytes) {
            account.replace(old, bytes);
        }
        self.bytes.store(bytes, Ordering::Relaxed);
    }

    pub fn add(&self, bytes: usize) {
        self.set(self.bytes() + bytes);
    }

    pub fn release(&self, bytes: usize) {
        let left = self.bytes().checked_sub(bytes);
        self.set(left.expect("only charged bytes are released"));
    }

    /// Counts a buffer that keeps its largest size.
    pub fn raise_to(&self, bytes: usize) {
        self.set(self.bytes().max(bytes));
    }

    /// Like `raise_to`, for the responses of a stream. Their size depends on the stored data, so a
    /// few streams must not close the connection of a client that reads them.
    pub fn raise_to_response(&self, bytes: usize) {
        self.raise_to(bytes.min(self.response_bytes_max()));
    }

    /// Returns the bytes of one response that count at most.
    pub fn response_bytes_max(&self) -> usize {
        self.limit().unwrap_or(0) / LARGE_STREAMS_MAX
    }

    /// Counts a response for the connection of this charge until its last slice is dropped.
    pub fn count_until_dropped(&self, response: Bytes) -> Bytes {
        let charge = self.sibling();
        charge.raise_to_response(response.len());
        Bytes::from_owner(ChargedResponse {
            response,
            _charge: charge,
        })
    }

    /// Returns the limit for all connections, or `None` if the charge belongs to no connection.
    pub fn limit(&self) -> Option<usize> {
        self.account.as_ref().map(|it| it.memory.limit())
    }

    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Bytes that several holders share in equal parts. The parts grow as others are dropped, so that
/// more than half of the bytes count until the last one is dropped.
#[derive(Debug)]
pub(super) struct SharedCharge {
    bytes: usize,
    parts: Mutex<ChargeParts>,
}

#[derive(Default, Debug)]
struct ChargeParts {
    /// Charges by `ChargePart::position`. `None` once a part is dropped.
    charges: Vec<Option<MemoryCharge>>,
    holders: usize,
    /// Number of holders at the last division.
    divisor: usize,
}

impl SharedCharge {
    pub fn new(bytes: usize) -> Arc<Self> {
        let parts = Mutex::default();
        Arc::new(Self { bytes, parts })
    }

    /// Returns a part for the connection of a charge. It counts from the next `divide` on.
    pub fn add_part(self: &Arc<Self>, connection: &MemoryCharge) -> ChargePart {
        let mut parts = self.lock();
        parts.charges.push(Some(connection.sibling()));
        parts.holders += 1;
        ChargePart {
            shared: Arc::clone(self),
            position: parts.charges.len() - 1,
        }
    }

    /// Divides the bytes among the current parts.
    pub fn divide(&self) {
        let mut parts = self.lock();
        parts.divisor = parts.holders;
        for charge in parts.charges.iter().flatten() {
            charge.set(self.bytes / parts.divisor);
        }
    }

    fn lock(&self) -> MutexGuard<'_, ChargeParts> {
        self.parts.lock().expect("lock is not poisoned")
    }
}

/// Part of a [`SharedCharge`] that counts for one connection until it is dropped.
#[derive(Debug)]
pub(super) struct ChargePart {
    shared: Arc<SharedCharge>,
    position: usize,
}

impl ChargePart {
    /// Keeps this part until the last slice of a response is dropped.
    pub fn keep_until_dropped(self, response: Bytes) -> Bytes {
        Bytes::from_owner(ChargedResponse {
            response,
            _charge: self,
        })
    }
}

impl Drop for ChargePart {
    fn drop(&mut self) {
        let mut parts = self.shared.lock();
        parts.charges[self.position] = None;
        parts.holders -= 1;
        if parts.holders * 2 <= parts.divisor {
            drop(parts);
            self.shared.divide();
        }
    }
}

/// Buffer that owns its charge.
struct ChargedResponse<C> {
    response: Bytes,
    _charge: C,
}

impl<C> AsRef<[u8]> for ChargedResponse<C> {
    fn as_ref(&self) -> &[u8] {
        &self.response
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Goal: a connection is evicted exactly when the sum exceeds the limit and it is the
        /// largest, and dropped charges leave nothing. Method: compares with a list of sizes.
        #[test]
        fn the_largest_connection_is_evicted(
            changes in prop::collection::vec((0..8usize, 0..6 * STEP_BYTES), 0..60),
        ) {
            let [used, limit] = ["used", "limit"].map(|name| IntGauge::new(name, name).unwrap());
            let memory = ClientMemory::new(MemoryGauges { used, limit });
            memory.set_limit(20 * STEP_BYTES as u64);
            let accounts = [(); 4].map(|()| memory.open_account());
            let charges = Vec::from_iter((0..8).map(|at| accounts[at / 2].charge()));
            let (mut sizes, mut is_open) = ([0; 8], [true; 4]);
            for (at, bytes) in changes {
                charges[at].set(bytes);
                sizes[at] = bytes;
                let steps = |of: &usize| (sizes[2 * of] + sizes[2 * of + 1]) / STEP_BYTES;
                let mut open = Vec::from_iter((0..4).filter(|of| is_open[*of]));
                open.sort_by_key(steps);
                while open.iter().map(steps).sum::<usize>() > 20 {
                    is_open[open.pop().unwrap()] = false;
                }
                let cx = Context::from_waker(Waker::noop());
                let found = accounts.each_ref().map(|it| it.poll_eviction(&cx).is_pending());
                prop_assert_eq!(found, is_open);
                prop_assert_eq!(memory.bytes(), open.iter().map(steps).sum::<usize>() * STEP_BYTES);
            }
            drop(charges);
            prop_assert!(memory.bytes() == 0 && memory.lock().by_size.is_empty());
        }
    }

    #[test]
    fn the_default_leaves_half_of_the_memory() {
        let limits = [256, 1024, 2048, 16_384].map(|mebibytes| default_limit(mebibytes << 20));
        assert_eq!(limits.map(|bytes| bytes >> 20), [128, 512, 512, 4096]);
    }
}
