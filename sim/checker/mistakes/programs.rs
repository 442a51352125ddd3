//! Groups connections into programs, and tracks the renewals of their leases.
//!
//! A client library spreads calls over several connections and replaces broken ones. Connections
//! that grant, renew or attach keys to the same lease count as one program, and so do those that
//! the facts of the run assign to one client. Several threads may share a client, so the rules also
//! compare the content of calls.

use std::collections::BTreeMap;

use super::access::KeyAccess;
use super::{RunFacts, SECOND};
use crate::history::{Reply, Text, Time};

/// Number of entries in each generation of a [`RecentMap`].
const GENERATION_LEN: usize = 4096;

/// Map that keeps the most recently inserted entries, in two generations.
#[derive(Debug, Default)]
pub(super) struct RecentMap<K, V> {
    new: BTreeMap<K, V>,
    old: BTreeMap<K, V>,
}

impl<K: Ord, V> RecentMap<K, V> {
    pub fn insert(&mut self, key: K, value: V) {
        if self.new.len() >= GENERATION_LEN {
            self.old = std::mem::take(&mut self.new);
        }
        self.new.insert(key, value);
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        self.new.get(key).or_else(|| self.old.get(key))
    }
}

/// Groups of connections, and the deadlines of leases.
#[derive(Debug, Default)]
pub(super) struct Programs {
    pub facts: RunFacts,
    /// Connection of the same program with a lower number, so that there are no cycles.
    parents: RecentMap<u64, u64>,
    /// Last connection that used each lease.
    users: RecentMap<i64, u64>,
    deadlines: RecentMap<i64, Time>,
    /// Keys that a transaction has attached to a lease.
    locks: RecentMap<Text, ()>,
}

impl Programs {
    pub fn on_op(&mut self, access: &KeyAccess) {
        self.facts.end = self.facts.end.max(access.end());
        let (op, Some(reply)) = (access.op, access.reply) else {
            return;
        };
        if let Reply::LeaseGrant(lease) = reply {
            // An id may be granted again to another program.
            self.users.insert(lease.id, op.client);
        }
        if let Reply::LeaseGrant(lease) | Reply::LeaseKeepAlive(lease) = reply {
            self.join(lease.id, op.client);
            if lease.ttl > 0 {
                let ttl = lease.ttl.unsigned_abs().saturating_mul(SECOND);
                self.deadlines
                    .insert(lease.id, op.ret.unwrap_or(op.call).saturating_add(ttl));
            }
        }
        for put in access.puts.iter().filter(|put| put.lease != 0) {
            self.join(put.lease, op.client);
            if !access.compares.is_empty() {
                self.locks.insert(put.key.clone(), ());
            }
        }
    }

    fn join(&mut self, lease: i64, client: u64) {
        let other = self.users.get(&lease).map_or(client, |user| *user);
        let (one, two) = (self.root(client), self.root(other));
        if one != two {
            self.parents.insert(one.max(two), one.min(two));
        }
        self.users.insert(lease, client);
    }

    fn root(&self, mut client: u64) -> u64 {
        while let Some(parent) = self.parents.get(&client) {
            client = *parent;
        }
        client
    }

    /// Returns true if the history shows that two connections belong to one program.
    pub fn is_same(&self, one: u64, two: u64) -> bool {
        let owner = |client| self.facts.owners.get(&client);
        self.root(one) == self.root(two) || (owner(one).is_some() && owner(one) == owner(two))
    }

    /// Returns true if two connections belong to one program, or at least to one process.
    pub fn is_related(&self, one: u64, two: u64) -> bool {
        let process = |client| self.facts.owners.get(&client).map(|(process, _)| process);
        self.is_same(one, two) || (process(one).is_some() && process(one) == process(two))
    }

    /// Returns true if a key has served as a lock.
    pub fn is_lock(&self, key: &Text) -> bool {
        self.locks.get(key).is_some()
    }

    /// Returns true if a harness has observed the run.
    pub fn has_facts(&self) -> bool {
        !self.facts.owners.is_empty()
    }

    /// Returns the time at which the TTL of the last acknowledged renewal ends.
    pub fn deadline(&self, lease: i64) -> Time {
        self.deadlines.get(&lease).map_or(Time::MAX, |time| *time)
    }
}
