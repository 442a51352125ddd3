//! Follows the keys with leases while a run lasts, in order to find the holders of locks.
//!
//! A lock is a key with a lease that a transaction has written. If it ends in the id of the lease,
//! it is a place in a queue, and only the oldest key of its directory holds the lock.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use fated_checker::mistakes::{is_queue_key, key_pattern};
use fated_core::kernel::{LeaseId, Request};

use crate::{
    member::FaultContext,
    requests::{CallClass, CallContent},
    script::Moment,
    source::LeasedPattern,
};

/// Number of keys, of renewed leases and of patterns that are tracked.
const KEYS_MAX: usize = 256;

/// Key that a client has attached to a lease.
#[derive(Clone)]
pub(crate) struct LeasedKey {
    pub key: Bytes,
    pub lease: LeaseId,
    /// Revision of the write.
    pub revision: i64,
    /// Connection of the write.
    pub origin: Arc<str>,
}

impl LeasedKey {
    /// Returns true unless the member has applied the deletion of the key or a change of its lease.
    pub fn exists(&self, cx: &FaultContext<'_>) -> bool {
        cx.store.revision() < self.revision || cx.lessor.lease_of(&self.key) == self.lease
    }

    fn is_queued(&self) -> bool {
        is_queue_key(&self.key, self.lease.get())
    }

    fn lock_name(&self) -> &[u8] {
        let slash = self.key.iter().rposition(|byte| *byte == b'/');
        &self.key[..slash.filter(|_| self.is_queued()).unwrap_or(self.key.len())]
    }
}

/// The recent keys with leases, oldest first, each with whether it is a lock.
#[derive(Default)]
pub(crate) struct LeaseUses {
    keys: VecDeque<(LeasedKey, bool)>,
    renewed: BTreeSet<LeaseId>,
}

impl LeaseUses {
    /// Adds a key that a put or a transaction has written.
    pub fn on_put(&mut self, new: LeasedKey, moment: Moment) {
        // A leader that changes its value keeps its place.
        if self
            .keys
            .iter()
            .any(|(old, _)| (&old.key, old.lease) == (&new.key, new.lease))
            && !new.is_queued()
        {
            return;
        }
        self.keys.retain(|(old, _)| old.key != new.key);
        if self.keys.len() == KEYS_MAX {
            self.keys.pop_front();
        }
        self.keys.push_back((new, moment == Moment::Txn));
    }

    pub fn on_renewal(&mut self, lease: LeaseId) {
        if self.renewed.len() == KEYS_MAX {
            self.renewed.pop_first();
        }
        self.renewed.insert(lease);
    }

    /// Returns the latest key of a lease.
    pub fn key_of(&self, lease: LeaseId) -> Option<LeasedKey> {
        let found = self.keys.iter().rfind(|(key, _)| key.lease == lease);
        found.map(|(key, _)| key.clone())
    }
}

/// Adds the keys of a lease to those that faults are aimed at, if they are locks or renewed.
pub(crate) fn publish(lease: LeaseId, cx: &FaultContext<'_>) {
    let (uses, mut source) = (&cx.run.leases, cx.run.source.lock());
    for &(ref key, is_lock) in uses.keys.iter().filter(|(key, _)| key.lease == lease) {
        if let Some(ttl) = cx.lessor.granted_ttl(lease)
            && (is_lock || uses.renewed.contains(&lease))
            && source.leased.len() < KEYS_MAX
        {
            source
                .leased
                .insert(key_pattern(&key.key), LeasedPattern { ttl, is_lock });
        }
    }
}

/// Returns the lease whose use shows which client has sent a request.
pub(crate) fn lease_of_call(
    call: &CallContent,
    request: &Request,
    cx: &FaultContext<'_>,
) -> Option<LeaseId> {
    if let CallClass::Renewal(lease) = call.class {
        return Some(lease);
    }
    if let Request::LeaseRevoke(revoke) = request {
        return Some(LeaseId::new(revoke.id));
    }
    let place = Some(cx.lessor.lease_of(&call.key));
    let place =
        place.filter(|it| call.moment == Moment::Delete && is_queue_key(&call.key, it.get()));
    call.leased.as_ref().map(|(_, lease)| *lease).or(place)
}

/// Returns the locks that the client of a connection holds, or else those of its process.
pub(crate) fn held_locks(origin: &str, cx: &FaultContext<'_>) -> Vec<LeasedKey> {
    let mut holders = BTreeMap::new();
    for (lock, _) in cx
        .run
        .leases
        .keys
        .iter()
        .filter(|(key, is_lock)| *is_lock && key.exists(cx))
    {
        let created = |lock: &LeasedKey| {
            let meta = cx
                .store
                .meta(&lock.key)
                .filter(|_| cx.store.revision() >= lock.revision);
            meta.map_or(lock.revision, |meta| meta.create)
        };
        let holder = holders.entry(lock.lock_name()).or_insert(lock);
        if created(lock) < created(holder) {
            *holder = lock;
        }
    }
    let connections = cx.run.connections.lock();
    let mut held = Vec::from_iter(holders.into_values().cloned());
    held.retain(|lock| connections.is_same_process(origin, &lock.origin));
    if held
        .iter()
        .any(|lock| connections.is_same_client(origin, &lock.origin))
    {
        held.retain(|lock| connections.is_same_client(origin, &lock.origin));
    }
    held
}

/// Returns true if a call changes data while its process holds a lock. The release of a lock
/// counts if it could delete the key of the next holder.
pub(crate) fn is_write_under_lock(call: &CallContent, origin: &str, cx: &FaultContext<'_>) -> bool {
    let mut locks = cx.run.leases.keys.iter().filter(|(_, is_lock)| *is_lock);
    let lock = locks.find(|(lock, _)| lock.key == call.key);
    (call.class == CallClass::Write && !call.key.is_empty() && call.leased.is_none())
        && lock.is_none_or(|(lock, _)| call.moment == Moment::Delete && !lock.is_queued())
        && !held_locks(origin, cx).is_empty()
}
