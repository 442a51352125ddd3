//! Holds large responses until their clients take them, and limits their memory.
//!
//! The parts of a response belong to its connection, not to its body. They can therefore be dropped
//! while the transport is blocked and does not poll the body. This happens to all responses of a
//! connection that has taken no piece within the deadline of the [`BudgetQueue`].
//!
//! Invariant: the total is the sum over all connections of their unsent bytes, each up to
//! its share. A connection with half of `--client-memory-bytes` counts twice. One connection
//! therefore cannot exhaust the budget, and two with very large responses do. A part counts in full
//! until its last piece is taken, because the rest keeps its whole buffer in memory.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use fated_core::{bound, kernel::ApiError, mutant};
use tokio::sync::Notify;
use tonic::Status;

use super::{
    drain::Transfer,
    memory::MemoryCharge,
    shares::{BudgetQueue, ClientShare},
};

/// Number of connections that can exhaust the budget. At its share, the further large reads of a
/// connection wait.
const SHARES: usize = 4;
/// Size from which pieces are copied out of a part. A piece that waits in the transport would
/// otherwise keep the memory of the whole part.
const COPIED_PART_BYTES_MIN: usize = 4 * 1024 * 1024;
/// Bytes of each response that count for the memory of its connection. Smaller responses do not
/// wait for the budget. A single larger one must not close a connection whose client reads it.
const CHARGED_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Number of bytes for which tasks can wait to fall below a `PARTS`th of the budget.
#[derive(Default, Debug)]
struct ByteLevel<const PARTS: usize> {
    bytes: AtomicUsize,
    fell: Notify,
}

type ClientLevel = ByteLevel<SHARES>;

impl<const PARTS: usize> ByteLevel<PARTS> {
    fn limit() -> usize {
        let parts = if mutant!("one-client-fills-the-budget") {
            1
        } else {
            PARTS
        };
        bound!(limits::LARGE_READS_BYTES_MAX) / parts
    }

    fn get(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    fn has_space(&self) -> bool {
        self.get() < Self::limit()
    }

    /// Replaces a summand.
    fn replace(&self, old: usize, new: usize) {
        if new > old {
            self.bytes.fetch_add(new - old, Ordering::Relaxed);
        } else if new < old {
            let before = self.bytes.fetch_sub(old - new, Ordering::Relaxed);
            if before >= Self::limit() && before - (old - new) < Self::limit() {
                self.fell.notify_waiters();
            }
        }
    }

    async fn wait_for_space(&self) {
        loop {
            let fell = self.fell.notified();
            if self.has_space() {
                return;
            }
            fell.await;
        }
    }
}

/// Memory for the large responses of all connections.
#[derive(Default, Debug)]
pub(super) struct UnsentBudget {
    total: ByteLevel<1>,
    /// Like `total`, with the bytes that connections hold beyond their shares.
    whole: AtomicUsize,
    queue: BudgetQueue,
}

impl UnsentBudget {
    #[cfg(test)]
    pub fn with_queue(queue: BudgetQueue) -> Self {
        Self {
            queue,
            ..Self::default()
        }
    }

    /// Returns the bytes of all responses.
    pub fn bytes(&self) -> usize {
        self.whole.load(Ordering::Relaxed).max(self.total.get())
    }

    /// Returns true if the connections together have used up the budget.
    pub fn is_exhausted(&self) -> bool {
        !self.total.has_space()
    }

    /// Returns true if the current call may build a large response.
    pub fn has_space(&self) -> bool {
        !self.is_exhausted() && ClientShare::current_unsent_bytes() < ClientLevel::limit()
    }

    /// Returns true if the current call has no space, and all responses have `bytes_max` bytes.
    /// Calls that have begun together exceed the budget, because their sizes were unknown.
    pub fn is_overdrawn(&self, bytes_max: usize) -> bool {
        self.whole.load(Ordering::Relaxed) >= bytes_max && !self.has_space()
    }

    /// Waits until the connection of the current call, and then all connections, are below their
    /// limits. Fails if the connection loses its responses meanwhile, because its client would not
    /// read this one either.
    pub async fn wait_for_space(&self) -> Result<(), ApiError> {
        let own = Arc::clone(&ClientShare::current().unsent);
        let evictions = own.lock().evictions;
        own.level.wait_for_space().await;
        self.queue.wait(self.total.wait_for_space()).await?;
        match own.lock().evictions == evictions {
            true => Ok(()),
            false => Err(ApiError::TooManyRequests),
        }
    }

    /// Stores a response for the client of `share`.
    pub fn hold(self: &Arc<Self>, share: &ClientShare, parts: Vec<Bytes>) -> UnsentResponse {
        let bytes = parts.iter().map(Bytes::len).sum();
        let copies_pieces = parts
            .iter()
            .any(|part| part.len() >= bound!("unsent part_bytes", COPIED_PART_BYTES_MIN));
        let owner = Arc::clone(&share.unsent);
        let mut table = owner.lock();
        // The time without progress starts with the first response.
        table.progress += u64::from(table.responses.is_empty());
        table.last_id += 1;
        let id = table.last_id;
        let parts = parts.into_iter().filter(|part| !part.is_empty());
        table.responses.insert(id, parts.collect());
        self.set_bytes(&owner, &table, owner.bytes() + bytes);
        if !std::mem::replace(&mut table.is_monitored, true) {
            tokio::spawn(Arc::clone(self).monitor(Arc::clone(&owner)));
        }
        drop(table);
        UnsentResponse {
            budget: Arc::clone(self),
            owner,
            id,
            left: bytes,
            counted: bytes,
            copies_pieces,
            transfer: Transfer::response(&share.activity),
        }
    }

    /// Sets the unsent bytes of a connection, whose table must be locked.
    fn set_bytes(&self, owner: &UnsentResponses, table: &ResponseTable, new: usize) {
        let old = owner.bytes();
        self.total.replace(owner.summand(old), owner.summand(new));
        (self.whole).fetch_add(new.wrapping_sub(old), Ordering::Relaxed);
        owner.level.replace(old, new);
        (owner.charge).set(new.min(table.responses.len() * CHARGED_BYTES_MAX));
    }

    /// Drops the responses of a connection if it stalls. Ends when it has none.
    async fn monitor(self: Arc<Self>, owner: Arc<UnsentResponses>) {
        let progress = || {
            let mut table = owner.lock();
            table.is_monitored = !table.responses.is_empty();
            table.is_monitored.then_some(table.progress)
        };
        if self.queue.stalls(progress).await {
            let mut table = owner.lock();
            table.is_monitored = false;
            table.evictions += 1;
            table.responses.clear();
            self.set_bytes(&owner, &table, 0);
        }
    }
}

/// Large responses of one connection.
#[derive(Default, Debug)]
pub(super) struct UnsentResponses {
    /// Bytes of all parts in `table`. Changed only while it is locked.
    level: ClientLevel,
    table: Mutex<ResponseTable>,
    /// Changed only while `table` is locked.
    charge: MemoryCharge,
    /// Bytes from which the connection counts twice. `None` for a call without a connection.
    doubled_bytes_min: Option<usize>,
}

#[derive(Default, Debug)]
struct ResponseTable {
    /// Remaining parts of each response. No part is empty.
    responses: BTreeMap<u64, VecDeque<Bytes>>,
    last_id: u64,
    /// Incremented for each piece that is taken.
    progress: u64,
    /// Number of times that the responses were dropped.
    evictions: u64,
    /// Whether a task runs `UnsentBudget::monitor`.
    is_monitored: bool,
}

impl UnsentResponses {
    pub fn new(charge: MemoryCharge) -> Self {
        Self {
            doubled_bytes_min: charge.limit().map(|limit| limit / 2),
            charge,
            ..Self::default()
        }
    }

    pub fn bytes(&self) -> usize {
        self.level.get()
    }

    /// Returns the part of the total that the connection takes with this many unsent bytes.
    fn summand(&self, bytes: usize) -> usize {
        let is_doubled = self.doubled_bytes_min.is_some_and(|min| bytes >= min);
        bytes.min(ClientLevel::limit()) * (1 + usize::from(is_doubled))
    }

    fn lock(&self) -> MutexGuard<'_, ResponseTable> {
        self.table.lock().expect("lock is not poisoned")
    }
}

/// Handle of one stored response. Dropping it frees the response.
#[derive(Debug)]
pub(super) struct UnsentResponse {
    budget: Arc<UnsentBudget>,
    owner: Arc<UnsentResponses>,
    id: u64,
    left: usize,
    /// Bytes of the parts that are still stored, including the taken pieces of the first one.
    counted: usize,
    copies_pieces: bool,
    transfer: Transfer,
}

impl UnsentResponse {
    /// Returns the number of bytes that were not taken yet.
    pub fn left(&self) -> usize {
        self.left
    }

    /// Takes the next piece, which has at most `bytes_max` bytes of one part. Returns `None` after
    /// the last one, and an error if the response was dropped because its client stalled.
    pub fn take(&mut self, bytes_max: usize) -> Result<Option<Bytes>, Status> {
        if self.left == 0 {
            return Ok(None);
        }
        let mut table = self.owner.lock();
        let parts = table.responses.get_mut(&self.id).ok_or_else(stall_error)?;
        let part = parts.front_mut().expect("bytes are left");
        let piece = part.split_to(part.len().min(bytes_max));
        self.left -= piece.len();
        let mut freed = 0;
        if part.is_empty() {
            parts.pop_front();
            freed = std::mem::replace(&mut self.counted, self.left) - self.left;
        }
        if self.left == 0 {
            table.responses.remove(&self.id);
        }
        table.progress += 1;
        (self.budget).set_bytes(&self.owner, &table, self.owner.bytes() - freed);
        drop(table);
        self.transfer.advance(piece.len());
        Ok(Some(match self.copies_pieces {
            true => Bytes::copy_from_slice(&piece),
            false => piece,
        }))
    }
}

impl Drop for UnsentResponse {
    fn drop(&mut self) {
        let mut table = self.owner.lock();
        if table.responses.remove(&self.id).is_some() && !mutant!("dropped-response-stays-counted")
        {
            (self.budget).set_bytes(&self.owner, &table, self.owner.bytes() - self.counted);
        }
    }
}

/// Returns the status of a response that was cancelled because its client stalled.
pub(super) fn stall_error() -> Status {
    Status::unavailable("the response was cancelled because the client stopped reading it")
}

#[cfg(test)]
pub(super) mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Returns parts of `shares` times the share of a connection, which use little memory.
    pub fn parts_of(shares: usize) -> Vec<Bytes> {
        static PART: [u8; 1 << 20] = [0; 1 << 20];
        vec![Bytes::from_static(&PART); shares * ClientLevel::limit() / PART.len()]
    }

    #[tokio::test]
    async fn a_part_counts_until_its_last_piece_is_taken() {
        let (budget, share) = (Arc::new(UnsentBudget::default()), ClientShare::new());
        let mut response = budget.hold(&share, vec![Bytes::from_static(&[0; 100]); 2]);
        for counted in [200, 100, 100] {
            assert!(response.take(99).unwrap().is_some());
            assert_eq!((budget.bytes(), share.unsent.bytes()), (counted, counted));
        }
        drop(response);
        assert_eq!((budget.bytes(), share.unsent.bytes()), (0, 0));
    }

    /// Goal: one connection with more than the whole budget blocks only its own large reads.
    #[tokio::test]
    async fn one_connection_cannot_exhaust_the_budget() {
        let budget = Arc::new(UnsentBudget::default());
        let frozen = ClientShare::new();
        let response = budget.hold(&frozen, parts_of(10));
        assert!(budget.has_space());
        let mut own = Box::pin(Arc::clone(&frozen).during(budget.wait_for_space()));
        assert!(own.as_mut().now_or_never().is_none());
        drop(response);
        assert_eq!(own.await, Ok(()));
        assert_eq!((budget.total.get(), frozen.unsent.bytes()), (0, 0));
    }

    /// Goal: two connections exhaust the budget only if their responses are large in relation to
    /// the memory for clients, and one never does.
    #[tokio::test]
    async fn two_very_large_responses_exhaust_the_budget() {
        use crate::api::{ApiLimits, Handle};

        for (limit, is_overdrawn) in [(64 << 20, true), (1 << 30, false)] {
            let (events, _) = tokio::sync::mpsc::unbounded_channel();
            let handle = Handle::new(events, ApiLimits::default());
            handle.limit_client_memory(limit);
            let budget = handle.large_reads().unsent();
            let hold = || {
                let account = handle.client_memory().open_account();
                budget.hold(&ClientShare::with_account(Some(account)), parts_of(10))
            };
            let first = hold();
            assert!(budget.has_space());
            let second = hold();
            assert_eq!(budget.is_exhausted(), is_overdrawn);
            assert_eq!(handle.lacks_response_memory(), is_overdrawn);
            drop((first, second));
            assert_eq!(budget.bytes(), 0);
        }
    }

    /// Goal: responses that count in full for their connections stop further ones before the limit
    /// closes a connection.
    #[tokio::test]
    async fn responses_stop_before_a_connection_is_closed() {
        use crate::api::{ApiLimits, Handle};

        let (events, _) = tokio::sync::mpsc::unbounded_channel();
        let handle = Handle::new(events, ApiLimits::default());
        handle.limit_client_memory(256 << 20);
        let (memory, budget) = (handle.client_memory(), handle.large_reads().unsent());
        let shares = [(); 8].map(|()| ClientShare::with_account(Some(memory.open_account())));
        let hold = |at: usize| budget.hold(&shares[at % 8], parts_of(1)[..2].to_vec());
        let _earlier = Vec::from_iter((0..95).map(hold));
        assert!(budget.is_exhausted() && !handle.lacks_response_memory());
        let _last = hold(95);
        assert!(handle.lacks_response_memory());
        assert_eq!(memory.bytes(), 192 << 20);
    }

    /// Goal: frozen connections lose their responses and their waiting reads to a call that waits,
    /// and a slow connection keeps its response.
    #[tokio::test]
    async fn frozen_connections_lose_their_responses() {
        let budget = Arc::new(UnsentBudget::with_queue(BudgetQueue::with_speedup(100)));
        let clients: Vec<_> = (0..4).map(|_| ClientShare::new()).collect();
        let mut slow = budget.hold(&ClientShare::new(), parts_of(2));
        let hold = |client: &Arc<ClientShare>| budget.hold(client, parts_of(1));
        let mut frozen: Vec<_> = clients.iter().map(hold).collect();
        assert!(budget.is_exhausted());
        let mut own = Box::pin(Arc::clone(&clients[0]).during(budget.wait_for_space()));
        assert!(own.as_mut().now_or_never().is_none());
        // This call stays in the queue however long the test takes.
        let mut other = Box::pin(budget.queue.wait(std::future::pending::<()>()));
        assert!(other.as_mut().now_or_never().is_none());
        while clients.iter().any(|client| client.unsent.bytes() > 0) {
            assert!(slow.take(1000).unwrap().is_some());
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        assert_eq!(budget.wait_for_space().await, Ok(()));
        assert_eq!(own.await, Err(ApiError::TooManyRequests));
        for response in &mut frozen {
            assert_eq!(
                response.take(1).unwrap_err().code(),
                tonic::Code::Unavailable
            );
        }
        while slow.take(usize::MAX).unwrap().is_some() {}
        drop(frozen);
        assert_eq!(budget.total.get(), 0);
    }
}
