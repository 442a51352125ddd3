//! Copies etcd's store into a store of fated, and applies the later entries of its log.
//!
//! Each request becomes a command that has the result that it has in etcd. That includes its
//! rejection, because etcd checks permissions and alarms when it applies an entry.

use std::{fmt, ops::ControlFlow};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use fated_core::{
    apply::{StateMachine, import::Import, import::ImportError},
    auth::User,
    backend::{Backend, Bucket, View, WriteBatch},
    bolt::Source,
    check,
    kernel::{ApiError, EntryId, Identity, Instant, LeaseId, Request, Term, UNREADABLE_HASH},
    membership::{Cluster, Version},
    raft::{Entry, EntryKind},
};
use fated_proto::{
    etcdserverpb::{
        AlarmMember, AlarmRequest, AlarmType, TxnRequest, alarm_request::AlarmAction,
        request_op::Request as Operation,
    },
    fated::{
        auth::{AuthCommand, auth_command::Action},
        command::{Command, LeaseCheckpoint, LeaseRemaining, LeaseRevoke, command::Body},
    },
};
use prost::Message;

use super::{
    EtcdDirectory, EtcdError,
    directory::bucket,
    grants::EtcdGrants,
    log::REQUEST_ENTRY,
    request::{EtcdAction, EtcdCaller, EtcdRequest},
};

/// Number of entries that are applied before a commit.
const ENTRIES_PER_COMMIT: usize = 1000;
/// Limit of the operations of a transaction. etcd has checked its own limit before the proposal.
const TXN_OPS_MAX: usize = 1 << 24;
/// First cluster version in which every release of etcd authorizes all parts of a transaction.
const STRICT_VERSION: Version = Version::new(3, 7, 0);
/// First cluster version in which every release of etcd enforces permissions and all raised alarms
/// after a change of the alarms, and accepts an old token of root for the revocation of a lease.
const UNIFORM_VERSION: Version = Version::new(3, 6, 0);

/// Settings of etcd that affect the result of an entry.
#[derive(Clone, Copy, Debug)]
pub struct ReplaySettings {
    /// Shortest TTL of a lease.
    pub min_ttl_seconds: i64,
    /// Cost of password hashes. The log of etcd 3.4 has the passwords themselves.
    pub bcrypt_cost: u32,
}

/// etcd's defaults.
impl Default for ReplaySettings {
    fn default() -> Self {
        Self {
            min_ttl_seconds: 2,
            bcrypt_cost: 10,
        }
    }
}

impl<S: Source<Error: fmt::Display>> EtcdDirectory<S> {
    /// Writes the state after the last entry into an empty store, and returns its revision. The
    /// consistent index of that store is the number of commands that were applied.
    pub fn convert<B: Backend>(
        &mut self,
        backend: &B,
        settings: ReplaySettings,
    ) -> Result<i64, EtcdError> {
        let mut machine = self.import(backend, settings)?;
        let roles = bucket(&mut self.store, Bucket::AuthRoles.name());
        let roles = roles.map_err(|error| EtcdError::unreadable(&self.store_path, error))?;
        let mut grants = EtcdGrants::new(roles);
        let mut has_mixed_alarms = self.had_other_alarm(&machine);
        for (at, entry) in self.tail.iter().enumerate() {
            let kinds = [AlarmType::Nospace, AlarmType::Corrupt];
            let [is_full, is_corrupt] = kinds.map(|kind| machine.alarms().any(kind));
            if is_full == is_corrupt {
                has_mixed_alarms = is_full;
            }
            let request = EtcdRequest::decode(&entry.data).filter(|_| entry.kind == REQUEST_ENTRY);
            let request = request.unwrap_or_default();
            let command = to_command(request, &machine, settings, self.version());
            let command = command.map_err(|error| {
                let cause = format!("entry {} is invalid ({error})", entry.index);
                EtcdError::unreadable(&self.wal_dir, cause)
            })?;
            if let Some(command) = command
                && let Some(error) = apply_logged(&mut machine, &mut grants, &command)?
                && (is_uncertain(&command, error, self.version(), &machine, has_mixed_alarms)
                    || was_once_permitted(command, error, self.version(), &machine))
            {
                return Err(EtcdError::conversion(format!(
                    "entry {} of etcd's log is a request that etcd permits or denies depending \
                     on its patch version or its earlier alarms; start etcd on all members, stop \
                     each with SIGTERM, and try again",
                    entry.index
                )));
            }
            if (at + 1) % ENTRIES_PER_COMMIT == 0 {
                machine.commit_now().map_err(EtcdError::conversion)?;
            }
        }
        machine.commit_now().map_err(EtcdError::conversion)?;
        let (revision, applied) = (machine.store().revision(), machine.applied());
        drop(machine);
        self.store_members(backend, applied)?;
        Ok(revision)
    }

    /// Returns true if the store has one kind of alarm, and the entries that it has applied mention
    /// the other kind. etcd 3.5 commits its store with each change of the alarms.
    fn had_other_alarm<B: Backend>(&self, machine: &StateMachine<B>) -> bool {
        let alarms = machine.alarms();
        let requests = (self.stored_entries.iter()).filter(|entry| entry.kind == REQUEST_ENTRY);
        let mut kinds = requests.filter_map(|it| match EtcdRequest::decode(&it.data)?.action? {
            EtcdAction::Alarm(change) if change.action() != AlarmAction::Get => {
                Some(change.alarm())
            }
            _ => None,
        });
        !alarms.list(0).is_empty() && kinds.any(|kind| kind != AlarmType::None && !alarms.any(kind))
    }

    /// Copies the store with its alarms.
    fn import<B: Backend>(
        &mut self,
        backend: &B,
        settings: ReplaySettings,
    ) -> Result<StateMachine<B>, EtcdError> {
        let damaged = |cause: &dyn fmt::Display| EtcdError::unreadable(&self.store_path, cause);
        // A damaged page would hide records.
        let damage = self
            .store
            .check_buckets()
            .map_err(|error| damaged(&error))?;
        if let Some(text) = damage.texts.first() {
            return Err(damaged(&format!("the file is damaged: {text}")));
        }
        // Without the consistent index, the whole log would be applied a second time.
        let names = self.store.buckets().map_err(|error| damaged(&error))?;
        if !names.iter().any(|name| name == b"meta") {
            return Err(damaged(&"the file is damaged: it lacks the bucket meta"));
        }
        let mut import = Import::new(backend);
        import.read(&mut self.store).map_err(|error| match error {
            ImportError::Store(error) if error.is_shortage() => EtcdError::conversion(error),
            ImportError::Store(error) => damaged(&error.detail),
            ImportError::File(error) => damaged(&error),
        })?;
        self.check_revisions(&import)?;
        import.finish(0).map_err(EtcdError::conversion)?;
        let machine = StateMachine::load(backend.clone(), settings.min_ttl_seconds);
        let mut machine = machine.map_err(EtcdError::conversion)?;
        let alarms = bucket(&mut self.store, "alarm").map_err(|error| damaged(&error))?;
        for key in alarms.keys() {
            let alarm = AlarmMember::decode(&key[..]).map_err(|error| damaged(&error))?;
            raise(&mut machine, &alarm)?;
        }
        Ok(machine)
    }

    /// Returns an error if the imported records lack a revision.
    fn check_revisions<B: Backend>(&self, import: &Import<'_, B>) -> Result<(), EtcdError> {
        // `etcdctl migrate` stores each key of the v2 store at its v2 index, which leaves gaps.
        if !self.members.has_v2_keys
            && let Some(revision) = import.lost_revision()
        {
            let cause = format!(
                "it lacks revision {revision}, so it is damaged unless `etcdctl migrate` wrote the \
                 next one; only in that case, run `etcdctl compaction {revision}` on etcd"
            );
            return Err(EtcdError::unreadable(&self.store_path, cause));
        }
        Ok(())
    }

    fn store_members<B: Backend>(&self, backend: &B, applied: EntryId) -> Result<(), EtcdError> {
        let mut view = View::new(backend.clone()).map_err(EtcdError::conversion)?;
        view.advance(applied, 0);
        let stored = Cluster::default().bootstrap(&mut view, self.cluster, self.members());
        stored.map_err(EtcdError::conversion)?;
        for id in &self.members.removed {
            let key = Bytes::copy_from_slice(&id.to_be_bytes());
            view.put(Bucket::MembersRemoved, key, Bytes::new());
        }
        Cluster::load(&view).map_err(EtcdError::conversion)?;
        let batch = view.cut().expect("the members were written");
        backend.commit(&batch).map_err(EtcdError::conversion)?;
        Ok(())
    }

    /// Converts the first records of the keys, up to about `bytes_max`, to measure the cost of a
    /// conversion. Returns their size, and whether they are all. Also converts users and roles.
    pub fn convert_sample<B: Backend>(
        &mut self,
        backend: &B,
        bytes_max: usize,
    ) -> Result<(usize, bool), EtcdError> {
        let mut sample = WriteBatch::default();
        let visited = self.store.visit(b"key", &mut |key, value| {
            let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            if !key.is_empty() {
                sample.put(Bucket::Key, key, value);
            }
            match sample.bytes < bytes_max {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        });
        visited.map_err(|error| EtcdError::unreadable(&self.store_path, error))?;
        let bytes = sample.bytes;
        for small in [Bucket::Meta, Bucket::AuthUsers, Bucket::AuthRoles] {
            let records = bucket(&mut self.store, small.name());
            let records =
                records.map_err(|error| EtcdError::unreadable(&self.store_path, error))?;
            for (key, value) in records.into_iter().filter(|(key, _)| !key.is_empty()) {
                sample.put(small, Bytes::from(key), Bytes::from(value));
            }
        }
        let mut import = Import::new(backend);
        import.add(&sample).map_err(EtcdError::conversion)?;
        self.check_revisions(&import)?;
        import.finish(0).map_err(EtcdError::conversion)?;
        StateMachine::load(backend.clone(), 1).map_err(EtcdError::conversion)?;
        Ok((bytes, bytes < bytes_max))
    }
}

/// Like `apply`, for a command from etcd's log.
fn apply_logged<B: Backend>(
    machine: &mut StateMachine<B>,
    grants: &mut EtcdGrants,
    command: &Command,
) -> Result<Option<ApiError>, EtcdError> {
    let error = apply(machine, &grants.merged(command))?;
    if error.is_none() {
        grants.record(command);
    }
    Ok(error)
}

/// Applies a command, and returns the error that its client would receive.
fn apply<B: Backend>(
    machine: &mut StateMachine<B>,
    command: &Command,
) -> Result<Option<ApiError>, EtcdError> {
    let entry = Entry {
        id: EntryId::new(Term::new(1), machine.applied_index().next()),
        kind: EntryKind::Normal,
        data: command.encode_to_vec().into(),
    };
    // In a deactivation, member 0 selects all members in fated, and only that id in etcd.
    let kept = match &command.body {
        Some(Body::Alarm(request))
            if request.member_id == 0 && request.action() == AlarmAction::Deactivate =>
        {
            machine.alarms().list(request.alarm)
        }
        _ => Vec::new(),
    };
    let applied = machine.apply(&entry, Instant::ZERO);
    let error = applied.map_err(EtcdError::conversion)?.result.err();
    for alarm in kept.iter().filter(|alarm| alarm.member_id != 0) {
        raise(machine, alarm)?;
    }
    Ok(error)
}

fn raise<B: Backend>(machine: &mut StateMachine<B>, alarm: &AlarmMember) -> Result<(), EtcdError> {
    let request = AlarmRequest {
        action: AlarmAction::Activate as i32,
        member_id: alarm.member_id,
        alarm: alarm.alarm,
    };
    apply(machine, &command(Body::Alarm(request), None)).map(drop)
}

/// Returns true if the cluster version is lower than `first`, or was never set.
fn is_before(version: &str, first: Version) -> bool {
    !Version::parse_target(version).is_ok_and(|it| it >= first)
}

/// Returns true if etcd before `UNIFORM_VERSION` may have applied the rejected command.
///
/// Until its next start, it enforces only the kind of alarm that it has raised last, and none after
/// it has cleared one kind. `has_mixed_alarms` is true if both were raised since the last state
/// without alarms. Early releases also stop checking permissions when they raise an alarm.
fn is_uncertain<B: Backend>(
    command: &Command,
    error: ApiError,
    version: &str,
    machine: &StateMachine<B>,
    has_mixed_alarms: bool,
) -> bool {
    if !is_before(version, UNIFORM_VERSION) {
        return false;
    }
    if matches!(error, ApiError::NoSpace | ApiError::Corrupt) {
        return has_mixed_alarms;
    }
    let auth = machine.auth();
    let is_root = auth.user(&command.user).is_some_and(User::is_root);
    if matches!(command.body, Some(Body::LeaseRevoke(_))) && is_root {
        return error == ApiError::AuthOldRevision;
    }
    // For root, the last two errors refer to the user in the request.
    let is_denied = matches!(
        error,
        ApiError::PermissionDenied | ApiError::AuthOldRevision
    ) || (matches!(error, ApiError::UserEmpty | ApiError::UserNotFound)
        && !is_root);
    is_denied && auth.is_enabled() && !machine.alarms().list(0).is_empty()
}

/// Returns true if early releases of a cluster version permit the rejected command. They do not
/// authorize nested transactions, nor the lease and the previous value of a put, and they grant
/// invalid ranges. Even etcd 3.7.0 applies nested puts during the NOSPACE alarm.
fn was_once_permitted<B: Backend>(
    command: Command,
    error: ApiError,
    version: &str,
    machine: &StateMachine<B>,
) -> bool {
    let is_strict = !is_before(version, STRICT_VERSION);
    if let Some(Body::Auth(auth)) = &command.body
        && let Some(Action::RoleGrantPermission(grant)) = &auth.action
    {
        let has_role = machine.auth().role(&grant.name).is_some();
        return error == ApiError::InvalidAuthMgmt && has_role && !is_strict;
    }
    let Some(Body::Txn(mut txn)) = command.body else {
        return false;
    };
    if error == ApiError::NoSpace {
        let mut operations = txn.success.iter().chain(&txn.failure);
        return !operations.any(|it| matches!(it.request, Some(Operation::RequestPut(_))));
    }
    if matches!(error, ApiError::UserEmpty | ApiError::AuthOldRevision) {
        // etcd checks the credentials only as part of the permission for a key.
        let mut operations = txn.success.iter().chain(&txn.failure);
        let is_nested = operations.all(|it| matches!(it.request, Some(Operation::RequestTxn(_))));
        return is_nested && txn.compare.is_empty() && !is_strict;
    }
    if error != ApiError::PermissionDenied || is_strict {
        return false;
    }
    for operation in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut operation.request {
            Some(Operation::RequestPut(put)) => (put.lease, put.prev_kv) = (0, false),
            Some(Operation::RequestTxn(nested)) => *nested = Default::default(),
            Some(Operation::RequestRange(_) | Operation::RequestDeleteRange(_)) | None => {}
        }
    }
    let caller = Identity::Certificate(command.user.into());
    machine.admits(&caller, &Request::Txn(txn)).is_ok()
}

/// Returns a command of a client. Without a caller, it has all permissions.
fn command(body: Body, caller: Option<EtcdCaller>) -> Command {
    let (user, auth_revision) = caller.map_or((String::new(), u64::MAX), |caller| {
        (caller.user, caller.auth_revision)
    });
    Command {
        request_id: 1,
        user,
        auth_revision,
        body: Some(body),
        ..Command::default()
    }
}

/// Returns the command with the effect of a request, or `None` if it has none. Returns an error for
/// a request that etcd would not have proposed.
fn to_command<B: Backend>(
    request: EtcdRequest,
    machine: &StateMachine<B>,
    settings: ReplaySettings,
    version: &str,
) -> Result<Option<Command>, ApiError> {
    let (Some(action), caller) = (request.action, request.caller.unwrap_or_default()) else {
        return Ok(None);
    };
    let lessor = machine.lessor();
    let (body, caller) = match action {
        EtcdAction::Put(put) => (check::put(&put).map(|()| Body::Put(put))?, Some(caller)),
        EtcdAction::DeleteRange(delete) => {
            check::delete_range(&delete)?;
            (Body::DeleteRange(delete), Some(caller))
        }
        EtcdAction::Txn(mut txn) => {
            clear_sort_options(&mut txn);
            check::txn(&txn, TXN_OPS_MAX)?;
            (Body::Txn(txn), Some(caller))
        }
        EtcdAction::Compact(compact) => (Body::Compact(compact), None),
        EtcdAction::Alarm(alarm) => (Body::Alarm(alarm), None),
        EtcdAction::LeaseGrant(mut grant) => {
            grant.ttl = grant.ttl.max(settings.min_ttl_seconds);
            (Body::LeaseGrant(grant), None)
        }
        EtcdAction::LeaseRevoke(revoke) => {
            // etcd checks only the keys of the lease. Early releases do so for root too, which
            // fails with an old token; see `is_uncertain`.
            let has_keys = lessor.keys(LeaseId::new(revoke.id)).next().is_some();
            let is_root = machine.auth().user(&caller.user).is_some_and(User::is_root);
            let is_checked = !is_root || is_before(version, UNIFORM_VERSION);
            let revoke = LeaseRevoke {
                ids: vec![revoke.id],
                ..LeaseRevoke::default()
            };
            let caller = (has_keys && is_checked).then_some(caller);
            (Body::LeaseRevoke(revoke), caller)
        }
        EtcdAction::LeaseCheckpoint(request) => {
            let leases = request.checkpoints.iter().filter_map(|checkpoint| {
                let lease = lessor.incarnation(LeaseId::new(checkpoint.id))?;
                let seconds = u64::try_from(checkpoint.remaining_ttl).unwrap_or(0);
                Some(LeaseRemaining {
                    id: checkpoint.id,
                    remaining_ms: seconds.saturating_mul(1000),
                    grant_index: lease.grant_index.get(),
                })
            });
            let leases = leases.collect();
            (Body::LeaseCheckpoint(LeaseCheckpoint { leases }), None)
        }
        action => {
            let action = to_auth_action(action, settings.bcrypt_cost, version);
            if action.is_none() {
                return Ok(None);
            }
            // etcd does not compare the auth revision of an administrator.
            let caller = EtcdCaller {
                auth_revision: 0,
                ..caller
            };
            (Body::Auth(AuthCommand { action }), Some(caller))
        }
    };
    Ok(Some(command(body, caller)))
}

/// Clears the sort options of all ranges. They affect only the response, and etcd 3.4 and 3.5
/// accept undefined ones.
fn clear_sort_options(txn: &mut TxnRequest) {
    for operation in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut operation.request {
            Some(Operation::RequestRange(range)) => (range.sort_order, range.sort_target) = (0, 0),
            Some(Operation::RequestTxn(nested)) => clear_sort_options(nested),
            Some(Operation::RequestPut(_) | Operation::RequestDeleteRange(_)) | None => {}
        }
    }
}

/// Returns the change of users or roles that an action makes, if it makes one.
fn to_auth_action(action: EtcdAction, cost: u32, version: &str) -> Option<Action> {
    // etcd 3.4 also hashes an empty password. Later versions store no hash, so no login succeeds.
    let hashes_empty = version.starts_with("3.4.");
    let hash = |password: String, hashed: &str| match (password.as_str(), hashed) {
        (password, "") if hashes_empty || !password.is_empty() => bcrypt::hash(password, cost).ok(),
        _ => Some(String::from_utf8_lossy(&STANDARD.decode(hashed).ok()?).into_owned()),
    };
    Some(match action {
        EtcdAction::AuthEnable(request) => Action::Enable(request),
        EtcdAction::AuthDisable(request) => Action::Disable(request),
        EtcdAction::UserAdd(mut request) => {
            let password = std::mem::take(&mut request.password);
            request.hashed_password = match &request.options {
                // etcd ignores the hash of such a user, so it may be invalid.
                Some(options) if options.no_password => String::new(),
                Some(_) | None => hash(password, &request.hashed_password)?,
            };
            Action::UserAdd(request)
        }
        EtcdAction::UserChangePassword(mut request) => {
            let password = std::mem::take(&mut request.password);
            // An invalid hash fails the change, except for a user without a password.
            let hashed = hash(password, &request.hashed_password);
            request.hashed_password = hashed.unwrap_or_else(|| UNREADABLE_HASH.to_owned());
            Action::UserChangePassword(request)
        }
        EtcdAction::UserDelete(request) => Action::UserDelete(request),
        EtcdAction::UserGrantRole(request) => Action::UserGrantRole(request),
        EtcdAction::UserRevokeRole(request) => Action::UserRevokeRole(request),
        EtcdAction::RoleAdd(request) => Action::RoleAdd(request),
        EtcdAction::RoleDelete(request) => Action::RoleDelete(request),
        EtcdAction::RoleGrantPermission(request) => Action::RoleGrantPermission(request),
        EtcdAction::RoleRevokePermission(request) => Action::RoleRevokePermission(request),
        _ => return None,
    })
}
