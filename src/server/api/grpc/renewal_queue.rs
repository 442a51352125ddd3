//! Limits the concurrent renewals of a keep-alive stream.
//!
//! Clients renew all their leases on one stream. If each renewal waited for the previous one, the
//! delays of a slow leader would add up and leases would expire. A renewal therefore starts behind
//! unanswered ones if its connection and the process have a permit. Otherwise it waits for them.
//!
//! Invariants: a stream without unanswered renewals needs no permit, so other clients cannot block
//! it. A permit is held exactly until the core replies, so a client that does not read holds none.
//! A call with a permit is never cancelled, because the leader would still hold it if it was
//! forwarded, and a client could exceed the limits there by resetting its streams.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
};

use crate::api::{
    Handle,
    memory::MemoryCharge,
    shares::{CLIENT_PIPELINED_RENEWALS_MAX, ClientShare, SharedPermit},
};

/// Estimated memory of an unanswered renewal in bytes. The estimate of a stream includes one.
const RENEWAL_BYTES: usize = 1024;
/// Number of entries that an idle stream keeps allocated.
const IDLE_ENTRIES_MAX: usize = 4;

/// Unanswered renewals of one stream, oldest first.
#[derive(Debug)]
pub(super) struct RenewalQueue<T> {
    renewals: VecDeque<T>,
    /// Weak, because a strong reference counts as a running call of the connection.
    share: Weak<ClientShare>,
    charge: MemoryCharge,
}

impl<T> RenewalQueue<T> {
    pub fn new(share: &Arc<ClientShare>) -> Self {
        Self {
            renewals: VecDeque::new(),
            share: Arc::downgrade(share),
            charge: share.charge(),
        }
    }

    /// Returns a permit if a further renewal may start behind the unanswered ones.
    pub fn try_acquire(&self, handle: &Handle) -> Option<SharedPermit> {
        // Responses that wait for an earlier one or for the client hold no permit.
        if self.renewals.len() > CLIENT_PIPELINED_RENEWALS_MAX {
            return None;
        }
        let share = self.share.upgrade()?;
        handle.renewal_permits().try_acquire(&share)
    }

    pub fn push(&mut self, renewal: T) {
        if !self.is_empty() {
            self.charge.add(RENEWAL_BYTES);
        }
        self.renewals.push_back(renewal);
    }

    pub fn pop(&mut self) -> Option<T> {
        let renewal = self.renewals.pop_front();
        match self.is_empty() {
            true => self.renewals.shrink_to(IDLE_ENTRIES_MAX),
            false => self.charge.release(RENEWAL_BYTES),
        }
        renewal
    }

    pub fn oldest_mut(&mut self) -> Option<&mut T> {
        self.renewals.front_mut()
    }

    pub fn is_empty(&self) -> bool {
        self.renewals.is_empty()
    }
}
