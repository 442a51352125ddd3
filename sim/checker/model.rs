//! Sequential model of etcd. The checkers compare every response with it.
//!
//! It is derived from the responses of etcd, not from fated's source, and is as simple as possible:
//! one ordered map, one revision, one set of leases. It shares no code with the server.
//!
//! Invariants:
//! - Every change goes through [`Model::set_key`], `set_lease` or `set_revisions`, which maintain
//!   the fingerprint and the undo list. A search can therefore execute a request and undo it.
//! - Requests that fail, and requests that only read, change nothing.
//! - The model has no clock. A lease ends only when it is revoked.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::history::*;

mod archive;
mod compare;
mod range;
#[cfg(test)]
mod tests;
mod txn;

pub use archive::Archive;
pub use compare::{compare_outcome, outcome_matches, with_generated_lease};
pub use range::{KeyRange, reply_matches_revision};

/// Maximum TTL that etcd grants, in seconds.
pub const LEASE_TTL_MAX: i64 = 9_000_000_000;

/// Lower bound of the lease ids that the model generates.
const GENERATED_LEASE_ID_MIN: i64 = 1 << 40;

/// Errors that follow only from the request and the state. Other errors (no leader, too many
/// requests, no space) depend on other conditions and do not constrain the order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A key is empty.
    EmptyKey,
    /// `ignore_value` or `ignore_lease` is set, but the key does not exist.
    KeyNotFound,
    /// A value is set together with `ignore_value`.
    ValueProvided,
    /// A lease is set together with `ignore_lease`.
    LeaseProvided,
    /// A transaction has too many operations.
    TooManyOps,
    /// A transaction writes a key twice.
    DuplicateKey,
    /// The lease does not exist.
    LeaseNotFound,
    /// The lease already exists.
    LeaseExist,
    /// The TTL is too long.
    LeaseTtlTooLarge,
    /// The revision is compacted.
    Compacted,
    /// The revision is higher than the current one.
    FutureRevision,
}

/// gRPC status code and message of each refusal.
const REFUSALS: [(Refusal, u32, &str); 11] = [
    (Refusal::EmptyKey, 3, "etcdserver: key is not provided"),
    (Refusal::KeyNotFound, 3, "etcdserver: key not found"),
    (Refusal::ValueProvided, 3, "etcdserver: value is provided"),
    (Refusal::LeaseProvided, 3, "etcdserver: lease is provided"),
    (
        Refusal::TooManyOps,
        3,
        "etcdserver: too many operations in txn request",
    ),
    (
        Refusal::DuplicateKey,
        3,
        "etcdserver: duplicate key given in txn request",
    ),
    (
        Refusal::LeaseNotFound,
        5,
        "etcdserver: requested lease not found",
    ),
    (Refusal::LeaseExist, 9, "etcdserver: lease already exists"),
    (
        Refusal::LeaseTtlTooLarge,
        11,
        "etcdserver: too large lease TTL",
    ),
    (
        Refusal::Compacted,
        11,
        "etcdserver: mvcc: required revision has been compacted",
    ),
    (
        Refusal::FutureRevision,
        11,
        "etcdserver: mvcc: required revision is a future revision",
    ),
];

impl Refusal {
    /// Returns the refusal with the message of `failure`, if there is one.
    pub fn of(failure: &Failure) -> Option<Refusal> {
        let found = REFUSALS.iter().find(|(_, _, text)| *text == failure.text);
        found.map(|(refusal, _, _)| *refusal)
    }

    /// Returns the error that a client receives.
    pub fn failure(self) -> Failure {
        let (_, code, text) = REFUSALS
            .iter()
            .find(|(refusal, _, _)| *refusal == self)
            .expect("the table has every refusal");
        Failure {
            code: *code,
            text: (*text).into(),
        }
    }

    /// Returns true if `failure` has the code and message of this refusal.
    pub fn is(self, failure: &Failure) -> bool {
        let entry = REFUSALS.iter().find(|(refusal, _, _)| *refusal == self);
        entry.is_some_and(|(_, code, text)| failure.code == *code && failure.text == *text)
    }

    /// Returns true if the refusal depends only on the request, not on the state.
    pub fn depends_only_on_request(self) -> bool {
        match self {
            Refusal::EmptyKey
            | Refusal::ValueProvided
            | Refusal::LeaseProvided
            | Refusal::TooManyOps
            | Refusal::DuplicateKey
            | Refusal::LeaseTtlTooLarge => true,
            Refusal::KeyNotFound
            | Refusal::LeaseNotFound
            | Refusal::LeaseExist
            | Refusal::Compacted
            | Refusal::FutureRevision => false,
        }
    }
}

/// Response of the model to a successful request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModelResponse {
    /// Revision before the request.
    pub before: i64,
    /// Revision after the request, as in the response header.
    pub revision: i64,
    /// Response body.
    pub reply: Reply,
}

/// Previous value of a change.
#[derive(Clone, Debug)]
enum UndoRecord {
    Key(Text, Option<KeyValue>),
    Lease(i64, Option<i64>),
    Revisions(i64, i64),
}

/// Complete state of the model.
#[derive(Clone, Debug)]
pub struct Model {
    revision: i64,
    /// Compacted revision; -1 if nothing was compacted, as in etcd.
    compacted: i64,
    kvs: BTreeMap<Text, KeyValue>,
    /// Granted TTL of each lease, in seconds.
    leases: BTreeMap<i64, i64>,
    lease_ttl_min: i64,
    txn_ops_max: usize,
    /// XOR of the hashes of all pairs and leases.
    fingerprint: u64,
    undo: Vec<UndoRecord>,
    /// Events of the last step, in order.
    events: Vec<WatchEvent>,
    /// For each range of the last step that is sorted by a field other than the key: all pairs that
    /// may be in its reply, in sorted order.
    sorted: Vec<Vec<KeyValue>>,
    /// All reasons for which the last step could be refused. The one that a server reports depends
    /// on its version.
    refusals: Vec<Refusal>,
    /// All versions of all keys, if they are recorded.
    archive: Option<Archive>,
}

impl Model {
    /// Creates the state at the beginning of a history.
    pub fn new(meta: &Meta) -> Model {
        let mut model = Model {
            revision: meta.revision,
            compacted: meta.compact_revision,
            kvs: BTreeMap::new(),
            leases: BTreeMap::new(),
            lease_ttl_min: meta.lease_ttl_min,
            txn_ops_max: meta.txn_ops_max,
            fingerprint: 0,
            undo: Vec::new(),
            events: Vec::new(),
            sorted: Vec::new(),
            refusals: Vec::new(),
            archive: None,
        };
        for kv in &meta.kvs {
            model.set_key(&kv.key, Some(kv.clone()));
        }
        for (id, ttl) in &meta.leases {
            model.set_lease(*id, Some(*ttl));
        }
        model.keep();
        model
    }

    /// Creates a model that also records all versions, for reads at old revisions. Its steps cannot
    /// be undone.
    pub fn with_archive(meta: &Meta) -> Model {
        let mut model = Model::new(meta);
        model.archive = Some(Archive::new(meta));
        model
    }

    /// Returns the state at a revision of an archive, without its leases and compactions.
    pub fn at(archive: &Archive, revision: i64, meta: &Meta) -> Model {
        let everything = KeyRange::new(&Text::from("\0"), &Text::from("\0"));
        Model::new(&Meta {
            revision,
            compact_revision: -1,
            kvs: archive.range_at(&everything, revision),
            leases: Vec::new(),
            ..meta.clone()
        })
    }

    /// Returns the current revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the compacted revision, or -1 if nothing was compacted.
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Returns all key-value pairs.
    pub fn kvs(&self) -> &BTreeMap<Text, KeyValue> {
        &self.kvs
    }

    /// Returns all leases with their granted TTL in seconds.
    pub fn leases(&self) -> &BTreeMap<i64, i64> {
        &self.leases
    }

    /// Returns the keys attached to a lease.
    pub fn keys_of(&self, lease: i64) -> Vec<Text> {
        let attached = self.kvs.values().filter(|kv| kv.lease == lease);
        attached.map(|kv| kv.key.clone()).collect()
    }

    /// Returns the events of the last step.
    pub fn events(&self) -> &[WatchEvent] {
        &self.events
    }

    /// Returns the recorded versions, if any.
    pub fn archive(&self) -> Option<&Archive> {
        self.archive.as_ref()
    }

    /// Converts the model into its recorded versions, if any.
    pub fn into_archive(self) -> Option<Archive> {
        self.archive
    }

    /// Returns a 64-bit hash of the state.
    pub fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.fingerprint, self.revision, self.compacted).hash(&mut hasher);
        hasher.finish()
    }

    /// Returns a savepoint for [`Model::take_back`].
    pub fn savepoint(&self) -> usize {
        self.undo.len()
    }

    /// Undoes all changes since the savepoint.
    pub fn take_back(&mut self, savepoint: usize) {
        assert!(self.archive.is_none(), "archived steps cannot be undone");
        assert!(
            savepoint <= self.undo.len(),
            "savepoints are rolled back newest first"
        );
        while self.undo.len() > savepoint {
            match self
                .undo
                .pop()
                .expect("the undo log extends past the savepoint")
            {
                UndoRecord::Key(key, before) => {
                    self.replace_key(key, before);
                }
                UndoRecord::Lease(id, before) => {
                    self.replace_lease(id, before);
                }
                UndoRecord::Revisions(revision, compacted) => {
                    self.revision = revision;
                    self.compacted = compacted;
                }
            }
        }
    }

    /// Makes all changes permanent. Earlier savepoints become invalid.
    pub fn keep(&mut self) {
        self.undo.clear();
    }

    /// Executes one request and returns the response.
    pub fn step(&mut self, request: &Request) -> Result<ModelResponse, Refusal> {
        self.events.clear();
        self.sorted.clear();
        self.refusals.clear();
        self.check(request)?;
        let next = self.revision + 1;
        let reply = match request {
            Request::Range(range) => {
                self.check_revision(range.revision)?;
                Reply::Range(self.range(range))
            }
            Request::Put(put) => {
                self.check_put(put)?;
                Reply::Put(self.put(put, next))
            }
            Request::DeleteRange(delete) => Reply::DeleteRange(self.delete_range(delete, next)),
            Request::Txn(txn) => Reply::Txn(self.txn(txn)?),
            Request::Compact(compact) => self.compact(compact.revision)?,
            Request::LeaseGrant(grant) => Reply::LeaseGrant(self.lease_grant(grant)?),
            Request::LeaseRevoke(lease) => self.lease_revoke(lease.id)?,
            Request::LeaseKeepAlive(lease) => Reply::LeaseKeepAlive(LeaseReply {
                id: lease.id,
                ttl: self.leases.get(&lease.id).copied().unwrap_or(0),
            }),
            Request::LeaseTimeToLive(lease) => Reply::LeaseTimeToLive(self.time_to_live(lease)),
            Request::LeaseLeases => Reply::LeaseLeases(LeaseLeasesReply {
                leases: self.leases.keys().copied().collect(),
            }),
        };
        self.advance_revision();
        Ok(ModelResponse {
            before: next - 1,
            revision: self.revision,
            reply,
        })
    }

    /// Increments the revision if the step changed a key.
    fn advance_revision(&mut self) {
        if self.events.is_empty() {
            return;
        }
        self.set_revisions(self.revision + 1, self.compacted);
        if let Some(archive) = &mut self.archive {
            archive.push(self.revision, self.events.clone());
        }
    }

    /// Checks the conditions that depend only on the request.
    fn check(&self, request: &Request) -> Result<(), Refusal> {
        match request {
            Request::Range(range) => reject_empty_key(&range.key),
            Request::Put(put) => {
                reject_empty_key(&put.key)?;
                if put.ignore_value && !put.value.is_empty() {
                    return Err(Refusal::ValueProvided);
                }
                if put.ignore_lease && put.lease != 0 {
                    return Err(Refusal::LeaseProvided);
                }
                Ok(())
            }
            Request::DeleteRange(delete) => reject_empty_key(&delete.key),
            Request::Txn(txn) => txn::check(self, txn),
            Request::LeaseGrant(grant) if grant.ttl > LEASE_TTL_MAX => {
                Err(Refusal::LeaseTtlTooLarge)
            }
            Request::Compact(_)
            | Request::LeaseGrant(_)
            | Request::LeaseRevoke(_)
            | Request::LeaseKeepAlive(_)
            | Request::LeaseTimeToLive(_)
            | Request::LeaseLeases => Ok(()),
        }
    }

    fn check_revision(&self, revision: i64) -> Result<(), Refusal> {
        match revision {
            ..=0 => Ok(()),
            _ if revision > self.revision => Err(Refusal::FutureRevision),
            _ if revision < self.compacted => Err(Refusal::Compacted),
            _ => Ok(()),
        }
    }

    fn check_put(&mut self, put: &PutRequest) -> Result<(), Refusal> {
        let lease_missing = put.lease != 0 && !self.leases.contains_key(&put.lease);
        let needs_key = put.ignore_value || put.ignore_lease;
        let key_missing = needs_key && !self.kvs.contains_key(&put.key);
        self.refusals
            .extend(lease_missing.then_some(Refusal::LeaseNotFound));
        self.refusals
            .extend(key_missing.then_some(Refusal::KeyNotFound));
        self.first_refusal()
    }

    fn first_refusal(&self) -> Result<(), Refusal> {
        self.refusals
            .first()
            .map_or(Ok(()), |refusal| Err(*refusal))
    }

    fn put(&mut self, put: &PutRequest, revision: i64) -> PutReply {
        let before = self.kvs.get(&put.key).cloned();
        let mut kv = KeyValue {
            key: put.key.clone(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            value: put.value.clone(),
            lease: put.lease,
        };
        if let Some(before) = &before {
            kv.create_revision = before.create_revision;
            kv.version = before.version + 1;
            if put.ignore_value {
                kv.value = before.value.clone();
            }
            if put.ignore_lease {
                kv.lease = before.lease;
            }
        }
        self.events.push(WatchEvent {
            kind: EventKind::Put,
            kv: kv.clone(),
            prev_kv: before.clone(),
        });
        self.set_key(&put.key, Some(kv));
        PutReply {
            prev_kv: before.filter(|_| put.prev_kv),
        }
    }

    fn delete_range(&mut self, delete: &DeleteRangeRequest, revision: i64) -> DeleteRangeReply {
        let range = KeyRange::new(&delete.key, &delete.range_end);
        let removed: Vec<KeyValue> = range.of(&self.kvs).map(|(_, kv)| kv.clone()).collect();
        for kv in &removed {
            self.delete(kv, revision);
        }
        DeleteRangeReply {
            deleted: removed.len() as i64,
            prev_kvs: if delete.prev_kv { removed } else { Vec::new() },
        }
    }

    fn delete(&mut self, before: &KeyValue, revision: i64) {
        self.set_key(&before.key, None);
        self.events.push(WatchEvent {
            kind: EventKind::Delete,
            kv: KeyValue {
                key: before.key.clone(),
                mod_revision: revision,
                ..KeyValue::default()
            },
            prev_kv: Some(before.clone()),
        });
    }

    fn compact(&mut self, revision: i64) -> Result<Reply, Refusal> {
        if revision <= self.compacted {
            return Err(Refusal::Compacted);
        }
        if revision > self.revision {
            return Err(Refusal::FutureRevision);
        }
        self.set_revisions(self.revision, revision);
        Ok(Reply::Compact)
    }

    fn lease_grant(&mut self, grant: &LeaseGrantRequest) -> Result<LeaseReply, Refusal> {
        let mut id = grant.id;
        if id == 0 {
            // The cluster generates the id. A replay of the log replaces it with the actual id.
            // Otherwise any id works that no client requests.
            let last = self.leases.last_key_value().map_or(0, |(last, _)| *last);
            id = last.max(GENERATED_LEASE_ID_MIN).saturating_add(1);
        }
        if self.leases.contains_key(&id) {
            return Err(Refusal::LeaseExist);
        }
        let ttl = grant.ttl.max(self.lease_ttl_min);
        self.set_lease(id, Some(ttl));
        Ok(LeaseReply { id, ttl })
    }

    fn lease_revoke(&mut self, id: i64) -> Result<Reply, Refusal> {
        if !self.leases.contains_key(&id) {
            return Err(Refusal::LeaseNotFound);
        }
        let next = self.revision + 1;
        let attached: Vec<KeyValue> = self
            .kvs
            .values()
            .filter(|kv| kv.lease == id)
            .cloned()
            .collect();
        for kv in &attached {
            self.delete(kv, next);
        }
        self.set_lease(id, None);
        Ok(Reply::LeaseRevoke)
    }

    fn time_to_live(&self, request: &LeaseTimeToLiveRequest) -> LeaseTimeToLiveReply {
        let Some(&granted_ttl) = self.leases.get(&request.id) else {
            return LeaseTimeToLiveReply {
                id: request.id,
                ttl: -1,
                ..LeaseTimeToLiveReply::default()
            };
        };
        LeaseTimeToLiveReply {
            id: request.id,
            ttl: granted_ttl,
            granted_ttl,
            keys: if request.keys {
                self.keys_of(request.id)
            } else {
                Vec::new()
            },
        }
    }

    fn set_key(&mut self, key: &Text, after: Option<KeyValue>) {
        let before = self.replace_key(key.clone(), after);
        if self.archive.is_none() {
            self.undo.push(UndoRecord::Key(key.clone(), before));
        }
    }

    fn set_lease(&mut self, id: i64, after: Option<i64>) {
        let before = self.replace_lease(id, after);
        if self.archive.is_none() {
            self.undo.push(UndoRecord::Lease(id, before));
        }
    }

    fn set_revisions(&mut self, revision: i64, compacted: i64) {
        if self.archive.is_none() {
            self.undo
                .push(UndoRecord::Revisions(self.revision, self.compacted));
        }
        self.revision = revision;
        self.compacted = compacted;
    }

    fn replace_key(&mut self, key: Text, after: Option<KeyValue>) -> Option<KeyValue> {
        if let Some(after) = &after {
            self.fingerprint ^= hash_of(after);
        }
        let before = match after {
            Some(after) => self.kvs.insert(key, after),
            None => self.kvs.remove(&key),
        };
        if let Some(before) = &before {
            self.fingerprint ^= hash_of(before);
        }
        before
    }

    fn replace_lease(&mut self, id: i64, after: Option<i64>) -> Option<i64> {
        let before = match after {
            Some(ttl) => self.leases.insert(id, ttl),
            None => self.leases.remove(&id),
        };
        for ttl in [before, after].into_iter().flatten() {
            self.fingerprint ^= hash_of(&(id, ttl));
        }
        before
    }
}

fn reject_empty_key(key: &Text) -> Result<(), Refusal> {
    if key.is_empty() {
        Err(Refusal::EmptyKey)
    } else {
        Ok(())
    }
}

fn hash_of(value: &impl Hash) -> u64 {
    // `DefaultHasher` has fixed keys, so a state has the same hash in every run.
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Collects the leases that a request refers to, including nested transactions.
pub fn leases_of(request: &Request, into: &mut BTreeSet<i64>) {
    into.extend(request.parts().filter_map(|part| match part {
        Request::Put(put) if put.lease != 0 => Some(put.lease),
        Request::LeaseGrant(grant) => Some(grant.id),
        Request::LeaseRevoke(lease) | Request::LeaseKeepAlive(lease) => Some(lease.id),
        Request::LeaseTimeToLive(lease) => Some(lease.id),
        _ => None,
    }));
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::{ModelResponse as Answer, compare_outcome as agree, outcome_matches as agrees};
