//! Authorization of requests at one position of the log, from users and roles on one side and keys
//! and leases on the other.
//!
//! Invariants: every request is checked where it takes effect, which is on apply for a write and in
//! the reading step for a read. A transaction needs the permissions for both of its branches,
//! because the response shows the caller which one ran.

use std::collections::BTreeSet;

use bytes::Bytes;
use fated_proto::{
    etcdserverpb::{
        DeleteRangeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp,
        TxnRequest, WatchCreateRequest, alarm_request::AlarmAction,
        request_op::Request as Operation,
    },
    fated::command::{Command, command::Body},
};

use super::{StateMachine, identity::identity_of, txn::is_read_only};
use crate::{
    auth::{PermissionCheck, User},
    backend::{Backend, View},
    kernel::{Access, ApiError, AuthRequest, Identity, LeaseId, Request},
    lease::Lessor,
    mutant, requests,
};

/// Work of a check for each visit to a role of the user, in bytes for `View::count_read`.
const ROLE_BYTES: usize = 128;
/// Work of a check for each permitted range with keys of a lease, in the same unit.
const LOOKUP_BYTES: usize = 1024;
/// Number of such ranges that the check on arrival visits, because it has no budget.
const ARRIVAL_LOOKUPS_MAX: usize = 64;

/// Permissions of one client.
enum Authorization<'a, B: Backend> {
    /// All permissions: authentication is disabled, or the caller is the member itself.
    All,
    /// Permissions of a user.
    User(Principal<'a, B>),
}

/// The caller of a request.
struct Principal<'a, B: Backend> {
    lessor: &'a Lessor,
    /// Counts the work of the checks towards the budgets of a step.
    view: &'a View<B>,
    /// Number of lookups in a lease after which its remaining keys pass unchecked.
    lookups_max: usize,
    /// User name. `None` without credentials.
    name: Option<&'a str>,
    /// Stored user. `None` if no user of this name exists.
    user: Option<&'a User>,
    /// Check of the keys against the permissions of that user.
    check: Option<PermissionCheck<'a>>,
    /// Whether the token was signed before the last change of users or roles.
    stale: bool,
}

type AuthResult = Result<(), ApiError>;

impl<B: Backend> StateMachine<B> {
    /// Returns an error if the client may not make this request now.
    pub fn admits(&self, identity: &Identity, request: &Request) -> AuthResult {
        self.admits_within(identity, request, usize::MAX)
    }

    fn admits_within(&self, identity: &Identity, request: &Request, lookups: usize) -> AuthResult {
        if !self.auth.is_enabled() {
            return Ok(());
        }
        let access = match request {
            Request::Alarm(alarm) if alarm.action() == AlarmAction::Get => Access::User,
            Request::Alarm(_) => Access::Root,
            // As in etcd, an unauthorized caller gets a permission error, which hides which methods
            // exist.
            Request::Invalid(ApiError::UnknownMethod, request) => request.kind().access,
            request => request.kind().access,
        };
        if access == Access::Public {
            return Ok(());
        }
        let Authorization::User(mut caller) = self.authorization(identity)? else {
            return Ok(());
        };
        caller.lookups_max = lookups;
        // The user of a stale token may have been deleted or may have a new password. Commands in
        // the log are not checked this way, because members of all versions must agree on them.
        if caller.stale && !matches!(request, Request::Auth(AuthRequest::Status(_))) {
            return Err(ApiError::AuthOldRevision);
        }
        match access {
            Access::Public => Ok(()),
            Access::User => caller.require_user(),
            Access::Root => caller.require_root(),
            Access::Content => caller.authorize_content(request),
        }
    }

    /// Like `admits`, for a request that is checked again when it is served. Leaves the keys of
    /// all leases, and those of one lease beyond `ARRIVAL_LOOKUPS_MAX`, to that check, which runs
    /// within the budget of a step. Checks all keys for a renewal.
    pub(crate) fn admits_on_arrival(&self, identity: &Identity, request: &Request) -> AuthResult {
        if matches!(request, Request::LeaseLeases(_)) {
            // Requires a valid user and nothing else.
            let time_to_live = Request::LeaseTimeToLive(LeaseTimeToLiveRequest::default());
            return self.admits(identity, &time_to_live);
        }
        if matches!(request, Request::LeaseKeepAlive(_)) {
            // A pending renewal already postpones the expiry, and a leader of an earlier version
            // does not check it again.
            return self.admits(identity, request);
        }
        self.admits_within(identity, request, ARRIVAL_LOOKUPS_MAX)
    }

    /// Returns an error if the client may not read this range.
    pub fn admits_range(&self, identity: &Identity, range: &RangeRequest) -> AuthResult {
        match self.authorization(identity)? {
            Authorization::All => Ok(()),
            Authorization::User(mut caller) => caller.read(&range.key, &range.range_end),
        }
    }

    /// Returns an error if the client may not watch this range.
    pub fn admits_watch(&self, identity: &Identity, create: &WatchCreateRequest) -> AuthResult {
        match self.authorization(identity)? {
            Authorization::All => Ok(()),
            // An empty key selects the range from the first key.
            Authorization::User(mut caller) if create.key.is_empty() => {
                caller.read(b"\0", &create.range_end)
            }
            Authorization::User(mut caller) => caller.read(&create.key, &create.range_end),
        }
    }

    /// Returns an error if the caller of a command may not execute it.
    pub(super) fn authorize_command(&self, command: &Command, body: &Body) -> AuthResult {
        // Request id zero marks a proposal that a member made for the cluster.
        if !self.auth.is_enabled() || command.request_id == 0 {
            return Ok(());
        }
        let identity = identity_of(command);
        let caller = match self.authorization(&identity) {
            Ok(Authorization::All) => return Ok(()),
            Ok(Authorization::User(caller)) => Ok(caller),
            Err(error) => Err(error),
        };
        match body {
            Body::Put(request) => caller.and_then(|mut caller| caller.put(request)),
            Body::DeleteRange(request) => caller.and_then(|mut caller| caller.delete(request)),
            Body::Txn(request) => caller.and_then(|mut caller| caller.txn(request)),
            Body::LeaseRevoke(request) if !request.expired => {
                let mut caller = caller?;
                let mut ids = request.ids.iter();
                ids.try_for_each(|id| caller.change_lease(*id))
            }
            Body::LeaseGrant(_) => caller.and_then(|caller| caller.require_user()),
            Body::Compact(_) | Body::Alarm(_) | Body::Downgrade(_) => {
                caller.and_then(|caller| caller.require_root())
            }
            Body::Auth(request) if super::auth::is_client_command(request) => {
                caller.and_then(|caller| caller.require_root())
            }
            Body::LeaseRevoke(_)
            | Body::LeaseCheckpoint(_)
            | Body::MemberPublish(_)
            | Body::ClusterVersion(_)
            | Body::MembersSettled(_)
            | Body::Auth(_) => Ok(()),
        }
    }

    fn authorization<'a>(
        &'a self,
        identity: &'a Identity,
    ) -> Result<Authorization<'a, B>, ApiError> {
        if !self.auth.is_enabled() {
            return Ok(Authorization::All);
        }
        let mut stale = false;
        let name = match identity {
            Identity::Member => return Ok(Authorization::All),
            Identity::Anonymous => None,
            Identity::Forged => return Err(ApiError::InvalidAuthToken),
            Identity::Token(digest) => {
                let holder = self.auth.holder(digest);
                Some(holder.ok_or(ApiError::InvalidAuthToken)?)
            }
            Identity::Signed { user, revision } => {
                stale = *revision < self.auth.revision();
                Some(&**user)
            }
            Identity::Certificate(name) => Some(&**name),
        };
        let user = name.and_then(|name| self.auth.user(name));
        Ok(Authorization::User(Principal {
            lessor: &self.lessor,
            view: &self.view,
            lookups_max: usize::MAX,
            name,
            user,
            check: user.map(|user| PermissionCheck::new(user.permissions())),
            stale,
        }))
    }
}

impl<'a, B: Backend> Principal<'a, B> {
    fn require_user(&self) -> AuthResult {
        self.name.map(|_| ()).ok_or(ApiError::UserEmpty)
    }

    fn require_current_token(&self) -> AuthResult {
        match self.stale {
            true => Err(ApiError::AuthOldRevision),
            false => self.require_user(),
        }
    }

    fn require_root(&self) -> AuthResult {
        self.require_current_token()?;
        match self.user {
            None => Err(ApiError::UserNotFound),
            Some(user) if user.is_root() => Ok(()),
            Some(_) => Err(ApiError::PermissionDenied),
        }
    }

    fn is_root(&self) -> bool {
        self.require_root().is_ok()
    }

    fn keys(&mut self, may: impl FnOnce(&mut PermissionCheck<'a>) -> bool) -> AuthResult {
        self.require_current_token()?;
        let is_root = self.is_root();
        let check = self.check.as_mut().ok_or(ApiError::PermissionDenied)?;
        let before = check.visits();
        let is_permitted = is_root || may(check);
        self.view.count_read((check.visits() - before) * ROLE_BYTES);
        is_permitted.ok_or(ApiError::PermissionDenied)
    }

    fn read(&mut self, key: &[u8], range_end: &[u8]) -> AuthResult {
        self.keys(|check| check.may_read(key, range_end))
    }

    fn write(&mut self, key: &[u8], range_end: &[u8]) -> AuthResult {
        self.keys(|check| check.may_write(key, range_end))
    }

    fn put(&mut self, request: &PutRequest) -> AuthResult {
        self.put_with_leases(request, &mut BTreeSet::new())
    }

    /// Checks a put. `leases` are those that earlier puts of the request have used. Each is checked
    /// only once, because that visits one of its keys in each permitted range.
    fn put_with_leases(&mut self, request: &PutRequest, leases: &mut BTreeSet<i64>) -> AuthResult {
        self.write(&request.key, &[])?;
        // Attaching a key to a lease requires the permission to revoke the lease.
        if request.lease != 0 && leases.insert(request.lease) {
            self.write_lease(LeaseId::new(request.lease))?;
        }
        match request.prev_kv {
            true => self.read(&request.key, &[]),
            false => Ok(()),
        }
    }

    fn delete(&mut self, request: &DeleteRangeRequest) -> AuthResult {
        self.write(&request.key, &request.range_end)?;
        match request.prev_kv {
            true => self.read(&request.key, &request.range_end),
            false => Ok(()),
        }
    }

    fn txn(&mut self, request: &TxnRequest) -> AuthResult {
        self.txn_with_leases(request, &mut BTreeSet::new())
    }

    fn txn_with_leases(&mut self, request: &TxnRequest, leases: &mut BTreeSet<i64>) -> AuthResult {
        for compare in &request.compare {
            self.read(&compare.key, &compare.range_end)?;
        }
        self.operations(&request.success, leases)?;
        if !mutant!("else-branch-not-checked") {
            self.operations(&request.failure, leases)?;
        }
        Ok(())
    }

    fn operations(&mut self, operations: &[RequestOp], leases: &mut BTreeSet<i64>) -> AuthResult {
        operations
            .iter()
            .try_for_each(|operation| match &operation.request {
                Some(Operation::RequestRange(range)) => self.read(&range.key, &range.range_end),
                Some(Operation::RequestPut(put)) => self.put_with_leases(put, leases),
                Some(Operation::RequestDeleteRange(delete)) => self.delete(delete),
                Some(Operation::RequestTxn(nested)) => self.txn_with_leases(nested, leases),
                None => Ok(()),
            })
    }

    /// Returns a function that finds the first key of a lease from a bound on.
    fn lease_seeker(&self, lease: LeaseId) -> impl FnMut(Bytes) -> Option<&'a Bytes> + use<'a, B> {
        let (lessor, view, mut lookups_left) = (self.lessor, self.view, self.lookups_max);
        move |from| {
            lookups_left = lookups_left.checked_sub(1)?;
            view.count_read(LOOKUP_BYTES);
            lessor.keys_from(lease, from).next()
        }
    }

    /// Returns an error if the user may not write every key of the lease.
    fn write_lease(&mut self, lease: LeaseId) -> AuthResult {
        if self.is_root() || self.lessor.keys(lease).next().is_none() {
            return Ok(());
        }
        let seek = self.lease_seeker(lease);
        self.keys(|check| check.may_write_all(seek))
    }

    /// Returns an error if the user may not revoke or renew the lease.
    fn change_lease(&mut self, lease: i64) -> AuthResult {
        self.require_user()?;
        self.write_lease(LeaseId::new(lease))
    }

    /// Returns an error if the user may not read every key of the lease.
    fn read_lease(&mut self, lease: LeaseId) -> AuthResult {
        if self.is_root() || self.lessor.keys(lease).next().is_none() {
            return Ok(());
        }
        let seek = self.lease_seeker(lease);
        self.keys(|check| check.may_read_all(seek))
    }

    /// Checks requests whose permission depends on their content.
    fn authorize_content(&mut self, request: &Request) -> AuthResult {
        match request {
            Request::Range(range) => self.read(&range.key, &range.range_end),
            Request::RangeChunk(chunk) => self.read(&chunk.request.key, &chunk.request.range_end),
            Request::Put(request) => self.put(request),
            Request::DeleteRange(request) => self.delete(request),
            Request::Txn(request) if is_read_only(request) => self.txn(request),
            // Empty nested transactions have no key to check, but would enter the log.
            Request::Txn(request) => self.require_user().and_then(|()| self.txn(request)),
            Request::LeaseRevoke(request) => self.change_lease(request.id),
            Request::LeaseKeepAlive(request) => self.change_lease(request.id),
            // The remaining time of a lease is public, the names of its keys are not.
            Request::LeaseTimeToLive(request) if !request.keys => self.require_user(),
            Request::LeaseTimeToLive(request) => {
                self.require_user()?;
                self.read_lease(LeaseId::new(request.id))
            }
            Request::LeaseLeases(_) => {
                self.require_user()?;
                let mut leases = self.lessor.list().into_iter();
                leases.try_for_each(|lease| self.read_lease(lease))
            }
            Request::Auth(request) => self.check_self_lookup(request),
            Request::Compact(_)
            | Request::LeaseGrant(_)
            | requests!(Cluster | Maintenance | Snapshot | Internal) => {
                unreachable!("this request is authorized by its kind alone")
            }
        }
    }

    /// Allows users to read themselves and their own roles, and every caller without an invalid
    /// token to read whether authentication is enabled.
    fn check_self_lookup(&self, request: &AuthRequest) -> AuthResult {
        let own = match request {
            // A caller without credentials may request the user with the empty name, which does not
            // exist.
            AuthRequest::UserGet(request) => self.name.unwrap_or_default() == request.name,
            AuthRequest::RoleGet(request) => {
                self.user.is_some_and(|user| user.has_role(&request.role))
            }
            AuthRequest::Status(_) => true,
            AuthRequest::Enable(_)
            | AuthRequest::Disable(_)
            | AuthRequest::UserAdd(_)
            | AuthRequest::UserList(_)
            | AuthRequest::UserDelete(_)
            | AuthRequest::UserChangePassword(_)
            | AuthRequest::UserGrantRole(_)
            | AuthRequest::UserRevokeRole(_)
            | AuthRequest::RoleAdd(_)
            | AuthRequest::RoleList(_)
            | AuthRequest::RoleDelete(_)
            | AuthRequest::RoleGrantPermission(_)
            | AuthRequest::RoleRevokePermission(_)
            | AuthRequest::Password { .. }
            | AuthRequest::Holder(_)
            | AuthRequest::Login(_) => false,
        };
        match own {
            true => Ok(()),
            false => self.require_root(),
        }
    }
}
