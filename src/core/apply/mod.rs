//! The replicated state machine: takes a command and returns a result and events. Only this module
//! combines the domains store, leases, members and alarms.
//!
//! Invariants:
//! - Equal states and equal entries give equal states, outcomes and state hashes, on every member.
//! - The effects of an entry and its id are in the same write batch.
//! - The outcome of an entry depends only on the state and the entry, not on a clock or a local
//!   setting. Only the records in its response depend on the member; see `read_limits`.

pub(crate) mod alarm;
pub(crate) mod auth;
mod authorize;
pub(crate) mod cluster;
mod compare;
pub(crate) mod cost;
mod divided;
mod duplicates;
pub(crate) mod envelope;
pub mod export;
mod hash;
pub(crate) mod history;
pub(crate) mod identity;
pub mod import;
mod inspect;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod order;
mod ranked;
pub(crate) mod read_limits;
pub(crate) mod reads;
pub(crate) mod result;
pub(crate) mod txn;
mod writer;

use std::{fmt, sync::Arc};

use bytes::Bytes;

pub use alarm::Alarms;
pub use cluster::InitialMember;
pub use envelope::decode_command;
pub use identity::identity_of;
#[doc(hidden)]
pub use read_limits::is_counted;
pub use result::{AppliedEntry, ApplyError, Notice, Origin, split_error};
#[doc(hidden)]
pub use txn::{is_read_only, is_serializable};

use fated_proto::{etcdserverpb::AlarmType, fated::command::command::Body};

use self::{
    compare::CompareProgress,
    divided::{Deletion, DividedRevision, DivisibleWrite, SliceOutcome, UnfinishedEntry},
    duplicates::DuplicateFilter,
    hash::EntryHash,
    read_limits::Callers,
};
use crate::{
    auth::AuthStore,
    backend::{Backend, Bucket, View, WriteBatch, WriteObserver},
    kernel::{
        ApiError, Digest, DiskError, EntryId, Fault, Instant, LeaseId, LogIndex, MemberId,
        RequestId, Response,
    },
    lease::Lessor,
    membership::Cluster,
    mutant,
    mvcc::{ReadBudget, SliceLimits, SliceResult, Store},
    raft::{ConfChange, ConfState, Entry, EntryKind, SnapshotMeta},
};

/// Result of a command that is skipped because it may have been applied before. No applied command
/// has this result. A client receives it only if its member did not see the first result, for
/// example because that entry was part of a snapshot.
pub const SKIPPED: ApiError = ApiError::Timeout;

/// Replicated state of one member, on top of its view of the backend.
pub struct StateMachine<B: Backend> {
    pub(crate) view: View<B>,
    pub(crate) store: Store,
    pub(crate) lessor: Lessor,
    pub(crate) cluster: Cluster,
    pub(crate) alarms: Alarms,
    pub(crate) auth: AuthStore,
    duplicates: DuplicateFilter,
    history_id: Option<u64>,
    /// Set by the publication of a member that has run before, and cleared by the applier.
    pub(crate) has_restart: bool,
    /// Size of the member list that an entry has added to the state hash. Cleared by the applier.
    pub(crate) hashed_bytes: usize,
    applied: EntryId,
    hash: Digest,
    unfinished: Option<UnfinishedEntry>,
    /// Latest revision whose events were dropped.
    divided: Option<DividedRevision>,
    /// Work of the transaction in the latest slice, as a number of index entries.
    txn_visits: usize,
    min_ttl_seconds: i64,
}

impl<B: Backend> fmt::Debug for StateMachine<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateMachine")
            .field("applied", &self.applied)
            .field("revision", &self.store.revision())
            .finish_non_exhaustive()
    }
}

impl<B: Backend> StateMachine<B> {
    /// Loads the state from the backend.
    pub fn load(backend: B, min_ttl_seconds: i64) -> Result<Self, Fault> {
        let view = View::new(backend)?;
        Self::from_view(view, min_ttl_seconds)
    }

    fn from_view(view: View<B>, min_ttl_seconds: i64) -> Result<Self, Fault> {
        let mut lessor = Lessor::load(&view, min_ttl_seconds)?;
        let (store, leases) = Store::load_with_leases(&view)?;
        for (key, lease) in leases {
            lessor.attach(LeaseId::new(lease), key).map_err(|_| {
                Fault::State(format!(
                    "a key belongs to lease {lease:x}, which does not exist: the store contradicts \
                     itself; move the data directory away, and let the member join again if other \
                     voters have the data, or else restore a backup"
                ))
            })?;
        }
        let base = crate::backend::ReadSnapshot::consistent(view.base())?;
        let hash = crate::backend::ReadSnapshot::state_hash(view.base())?;
        // Makes the hashes differ between members that restored different snapshots.
        let hash = match view.get(Bucket::Meta, Bucket::RESTORED_KEY)? {
            _ if base != EntryId::ZERO => Digest::resume(hash),
            Some(restored) => {
                let mut digest = Digest::EMPTY;
                digest.bytes(&restored);
                digest
            }
            None => Digest::EMPTY,
        };
        let history = view.get(Bucket::Meta, Bucket::HISTORY_KEY)?;
        Ok(Self {
            store,
            lessor,
            cluster: Cluster::load(&view)?,
            alarms: Alarms::load(&view)?,
            auth: AuthStore::load(&view)?,
            duplicates: DuplicateFilter::load(&view)?,
            history_id: history.and_then(|id| id.first_chunk().copied().map(u64::from_be_bytes)),
            has_restart: false,
            hashed_bytes: 0,
            applied: base,
            hash,
            unfinished: None,
            divided: None,
            txn_visits: 0,
            min_ttl_seconds,
            view,
        })
    }

    /// Reloads the state from the backend after a snapshot was installed. After an error, the state
    /// must not be used.
    pub fn reload(&mut self) -> Result<(), Fault> {
        self.store.drop_index();
        let view = View::new(self.view.backend().clone())?;
        let observer = self.view.observer.take();
        *self = Self::from_view(view, self.min_ttl_seconds)?;
        if let Some(observer) = observer {
            self.observe_writes(observer);
        }
        Ok(())
    }

    /// Passes the current position and all further writes to an observer.
    #[doc(hidden)]
    pub fn observe_writes(&mut self, mut observer: Box<dyn WriteObserver>) {
        observer.on_state(self.applied.index, self.hash.value(), self.store.revision());
        self.view.observer = Some(observer);
    }

    /// Returns the id of the last applied entry.
    pub fn applied(&self) -> EntryId {
        self.applied
    }

    /// Returns the running hash of all applied entries. Equal on all members at equal indexes.
    pub fn state_hash(&self) -> u64 {
        self.hash.value()
    }

    /// Returns the random number that distinguishes this history from others with the same cluster
    /// id. There is none before the first publication, or if an earlier version has applied that.
    pub fn history_id(&self) -> Option<u64> {
        self.history_id
    }

    /// Returns the key-value store, for reads.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the view of the backend, for reads.
    pub fn view(&self) -> &View<B> {
        &self.view
    }

    /// Applies the next entry. `now` only starts the expiry of leases on a leader.
    pub fn apply(&mut self, entry: &Entry, now: Instant) -> Result<AppliedEntry, Fault> {
        self.apply_for(entry, now, &mut Callers::new(None), usize::MAX)
    }

    /// Applies the next entry, and reads the records for its response only if a caller waits.
    ///
    /// Deletes or lists at most `keys_max` keys. If `has_unfinished_entry` is true afterwards, the
    /// result has only the events so far, and the caller must pass the same entry again.
    pub(crate) fn apply_for(
        &mut self,
        entry: &Entry,
        now: Instant,
        callers: &mut Callers,
        keys_max: usize,
    ) -> Result<AppliedEntry, Fault> {
        assert_eq!(
            entry.id.index,
            self.applied.index.next(),
            "entries are applied in order"
        );
        let mut applied = AppliedEntry {
            id: entry.id,
            origin: None,
            op: None,
            result: Err(ApiError::Stopped),
            revisions: Vec::new(),
            conf_change: None,
            notices: Vec::new(),
        };
        let changes = entry.kind == EntryKind::ConfChange;
        let before = changes.then(|| self.conf_state());
        let (mut budget, mut begun) = (None, None);
        self.txn_visits = 0;
        let outcome = match (self.unfinished.take(), entry.kind) {
            (Some(rest), _) => {
                (applied.origin, applied.op) = (rest.origin, rest.op);
                (budget, begun) = (rest.budget, rest.hash);
                let mut closed = ReadBudget::CLOSED;
                let limits = (budget.as_mut().unwrap_or(&mut closed), keys_max);
                Some(self.write_slice(*rest.write, limits, &mut applied))
            }
            (None, EntryKind::Normal) if entry.data.is_empty() => None,
            (None, EntryKind::Normal | EntryKind::Auth) => {
                let limits = (&mut budget, keys_max);
                Some(self.apply_command(&entry.data, now, callers, limits, &mut applied)?)
            }
            (None, EntryKind::ConfChange) => {
                self.apply_conf_change(&entry.data, &mut applied)?;
                None
            }
        };
        match outcome {
            None => {}
            Some(Ok(SliceOutcome::Done(response))) => applied.result = Ok(response),
            Some(Ok(SliceOutcome::Paused(write))) => {
                if !matches!(*write, DivisibleWrite::Compare(..)) {
                    let begin = || EntryHash::new(self.hash, entry.id, None);
                    begun.get_or_insert_with(begin).add(&applied.revisions);
                }
                self.unfinished = Some(UnfinishedEntry {
                    write,
                    origin: applied.origin.take(),
                    op: applied.op.take(),
                    budget,
                    hash: begun,
                });
                return Ok(applied);
            }
            Some(Err(error)) => applied.result = split_error(Err::<Response, _>(error))?,
        }
        if let (Some(change), Some(before)) = (&applied.conf_change, &before) {
            self.reconfigure(before, change);
        }
        assert!(
            !self.store.is_writing(),
            "a transaction ends with its entry"
        );
        self.applied = entry.id;
        let error = applied.result.as_ref().err().copied();
        assert!(
            begun.is_none() || error.is_none(),
            "an entry with a divided write succeeds"
        );
        let hash = begun.unwrap_or_else(|| EntryHash::new(self.hash, entry.id, error));
        self.fold(hash, &applied);
        self.view.advance(entry.id, self.hash.value());
        // Follows the hash, because this error exists only at this member.
        if let Some(budget) = budget {
            callers.on_read(&budget);
            if budget.is_exceeded() {
                applied.result = Err(ApiError::ResponseDropped);
            }
        }
        Ok(applied)
    }

    /// Applies the first slice of a command. Sets `awaited` to the budget of its results if a
    /// caller waits for them.
    fn apply_command(
        &mut self,
        data: &Bytes,
        now: Instant,
        callers: &Callers,
        (awaited, keys_max): (&mut Option<ReadBudget>, usize),
        applied: &mut AppliedEntry,
    ) -> Result<Result<SliceOutcome, ApplyError>, Fault> {
        let (mut command, session) = decode_command(data).map_err(|error| {
            Fault::State(format!(
                "entry {} of the log cannot be decoded ({error}); it was written by a newer \
                 version: start that version again, or restore a backup",
                applied.id.index
            ))
        })?;
        let origin = Origin {
            proposer: MemberId::new(command.proposer),
            request: RequestId::new(command.request_id),
        };
        applied.origin = Some(origin);
        let is_member = |id| self.cluster.get(id).is_some();
        if session.is_some_and(|session| !self.duplicates.admit(origin, session, is_member)) {
            return Ok(Err(SKIPPED.into()));
        }
        *awaited = callers.budget(origin, command.body.as_ref());
        let mut closed = ReadBudget::CLOSED;
        let limits = (awaited.as_mut().unwrap_or(&mut closed), keys_max);
        applied.op = command.body.as_ref().map(op_name);
        Ok(match command.body.take() {
            Some(body) => {
                let permitted = self.check_alarms(&body);
                match permitted.and_then(|()| self.authorize_command(&command, &body)) {
                    Ok(()) => {
                        self.record_writer(&command, &body);
                        self.run(body, now, limits, applied)
                    }
                    Err(error) => Err(error.into()),
                }
            }
            None => Err(ApiError::NotCapable.into()),
        })
    }

    /// Rejects commands that a raised alarm forbids.
    fn check_alarms(&self, body: &Body) -> Result<(), ApiError> {
        let grows = match body {
            Body::Put(_) | Body::LeaseGrant(_) => true,
            Body::Txn(txn) => cost::txn(txn) > 0,
            Body::DeleteRange(_) => mutant!("no-space-refuses-deletes"),
            Body::Compact(_)
            | Body::LeaseRevoke(_)
            | Body::LeaseCheckpoint(_)
            | Body::Alarm(_)
            | Body::MemberPublish(_)
            | Body::ClusterVersion(_)
            | Body::MembersSettled(_)
            | Body::Downgrade(_)
            | Body::Auth(_) => false,
        };
        let changes_data = match body {
            Body::Put(_)
            | Body::LeaseGrant(_)
            | Body::Txn(_)
            | Body::DeleteRange(_)
            | Body::Compact(_)
            | Body::LeaseRevoke(_) => true,
            Body::LeaseCheckpoint(_)
            | Body::Alarm(_)
            | Body::MemberPublish(_)
            | Body::ClusterVersion(_)
            | Body::MembersSettled(_)
            | Body::Downgrade(_)
            | Body::Auth(_) => false,
        };
        if changes_data && self.alarms.any(AlarmType::Corrupt) {
            return Err(ApiError::Corrupt);
        }
        if grows && self.alarms.any(AlarmType::Nospace) {
            return Err(ApiError::NoSpace);
        }
        Ok(())
    }

    fn run(
        &mut self,
        body: Body,
        now: Instant,
        limits: (&mut ReadBudget, usize),
        applied: &mut AppliedEntry,
    ) -> Result<SliceOutcome, ApplyError> {
        let grant_index = applied.id.index;
        let AppliedEntry {
            revisions,
            notices,
            origin,
            ..
        } = applied;
        Ok(SliceOutcome::Done(match body {
            Body::Put(request) => Response::Put(self.put(request, limits.0, revisions)?),
            Body::DeleteRange(request) => {
                let write = DivisibleWrite::Delete(Deletion::new(request));
                return self.write_slice(write, limits, applied);
            }
            Body::Txn(request) => {
                self.txn_visits += divided::part_visits(&request);
                let write = DivisibleWrite::Compare(request, CompareProgress::default());
                return self.write_slice(write, limits, applied);
            }
            Body::Compact(request) => Response::Compact(self.compact(&request, notices)?),
            Body::LeaseGrant(request) => {
                Response::LeaseGrant(self.lease_grant(&request, grant_index, now, notices)?)
            }
            Body::LeaseRevoke(request) => {
                return self.write_slice(DivisibleWrite::Revoke(request), limits, applied);
            }
            Body::LeaseCheckpoint(request) => {
                self.lease_checkpoint(&request, notices);
                Response::Health
            }
            Body::Alarm(request) => {
                let request_id = origin.map_or(RequestId::ZERO, |origin| origin.request);
                Response::Alarm(self.alarm(&request, request_id, notices))
            }
            Body::MemberPublish(request) => {
                let request_id = origin.map_or(RequestId::ZERO, |origin| origin.request);
                self.member_publish(&request, request_id, notices)?;
                Response::Health
            }
            Body::MembersSettled(request) => {
                let up_to = LogIndex::new(request.index);
                self.cluster.acknowledge(&mut self.view, up_to);
                notices.push(Notice::RemovalsAcknowledged { up_to });
                Response::Health
            }
            Body::ClusterVersion(request) => {
                self.set_cluster_version(&request.version, notices)?;
                Response::Health
            }
            Body::Downgrade(request) => Response::Downgrade(self.downgrade(&request, notices)?),
            Body::Auth(command) => {
                notices.extend(auth::token_notice(&command));
                Response::Auth(self.change_auth(command, grant_index)?)
            }
        }))
    }
}

/// Returns the name of a command in etcd's metrics.
fn op_name(body: &Body) -> &'static str {
    match body {
        Body::Put(_) => "Put",
        Body::DeleteRange(_) => "DeleteRange",
        Body::Txn(_) => "Txn",
        Body::Compact(_) => "Compaction",
        Body::LeaseGrant(_) => "LeaseGrant",
        Body::LeaseRevoke(_) => "LeaseRevoke",
        Body::LeaseCheckpoint(_) => "LeaseCheckpoint",
        Body::Alarm(_) => "Alarm",
        Body::MemberPublish(_) => "ClusterMemberAttrSet",
        Body::ClusterVersion(_) => "ClusterVersionSet",
        Body::Downgrade(_) => "DowngradeInfoSet",
        Body::MembersSettled(_) => "MembersSettled",
        Body::Auth(command) => auth::op_name(command),
    }
}

/// Accessors and maintenance for the node.
impl<B: Backend> StateMachine<B> {
    /// Returns the voters and learners as of the last applied entry.
    pub fn conf_state(&self) -> ConfState {
        self.cluster.conf_state()
    }

    /// Stores the configuration that results from a change, in the write batch of its entry.
    fn reconfigure(&mut self, before: &ConfState, change: &ConfChange) {
        // Raft computes the same step. A change that it rejects has no effect here either.
        if let Ok(next) = before.changed(change) {
            self.cluster.set_conf_state(&mut self.view, &next);
        }
    }

    /// Returns the index of the last applied entry.
    pub fn applied_index(&self) -> LogIndex {
        self.applied.index
    }

    /// Returns the metadata of a snapshot of the current state.
    pub fn snapshot_meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            id: self.applied,
            conf_state: self.conf_state(),
        }
    }

    /// Closes the open write batch and returns it for the commit to disk.
    pub fn cut(&mut self) -> Option<Arc<WriteBatch>> {
        assert!(self.unfinished.is_none(), "a batch holds whole entries");
        self.duplicates.store(&mut self.view);
        self.view.cut()
    }

    /// Drops the oldest pending batch after it became durable.
    pub fn committed(&mut self) -> Result<(), DiskError> {
        self.view.committed()
    }

    /// Switches reads to the current backend after it was rewritten.
    pub fn refresh(&mut self) -> Result<(), DiskError> {
        self.view.refresh()
    }

    /// Commits the open batch immediately. Only for the start, when nothing else uses the backend.
    pub fn commit_now(&mut self) -> Result<(), DiskError> {
        if let Some(batch) = self.cut() {
            self.view.backend().commit(&batch)?;
            self.view.committed()?;
        }
        Ok(())
    }

    /// Continues a running compaction by one slice.
    pub fn compact_slice(&mut self, max: SliceLimits) -> SliceResult {
        self.store.compact_slice(&mut self.view, max)
    }

    /// Returns the leases.
    pub fn lessor(&self) -> &Lessor {
        &self.lessor
    }

    /// Returns the leases for the leader's expiry timers. Callers must not change replicated state.
    pub fn lessor_mut(&mut self) -> &mut Lessor {
        &mut self.lessor
    }

    /// Returns the raised alarms.
    pub fn alarms(&self) -> &Alarms {
        &self.alarms
    }

    /// Returns the users, roles and tokens.
    pub fn auth(&self) -> &AuthStore {
        &self.auth
    }

    /// Returns the member set.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Asserts the invariants of all parts, and that a start would load the same state from the
    /// view. Reads every record, so it is only for tests and simulations. No entry may be
    /// unfinished.
    #[doc(hidden)]
    pub fn check_loaded(&self) -> Result<(), Fault> {
        self.lessor.check();
        self.cluster.check();
        self.store.check_loaded(&self.view)?;
        assert_eq!(Cluster::load(&self.view)?, self.cluster);
        assert_eq!(Alarms::load(&self.view)?, self.alarms);
        assert_eq!(AuthStore::load(&self.view)?, self.auth);
        self.duplicates.check_loaded(&self.view)
    }

    /// Returns the CRC-32C of every bucket except `meta`, for the Hash call.
    pub fn hash_backend(&self) -> Result<u32, DiskError> {
        let (hash, _) = crate::mvcc::hash_buckets(&self.view)?;
        Ok(hash)
    }
}
