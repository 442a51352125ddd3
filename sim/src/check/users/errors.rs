//! Derives the exact error or response of calls about users and roles.

use std::collections::BTreeSet;

use fated_core::kernel::{ApiError, AuthRequest, AuthResponse, Identity};

use super::{CallerKind, Demand, ROOT, Users};

/// Returns true if the error depends on users, roles or tokens.
pub fn is_auth_error(error: ApiError) -> bool {
    matches!(
        error,
        ApiError::PermissionDenied
            | ApiError::UserEmpty
            | ApiError::InvalidAuthToken
            | ApiError::AuthOldRevision
            | ApiError::AuthFailed
            | ApiError::AuthNotEnabled
            | ApiError::InvalidAuthMgmt
            | ApiError::UserAlreadyExist
            | ApiError::UserNotFound
            | ApiError::RoleAlreadyExist
            | ApiError::RoleEmpty
            | ApiError::RoleNotFound
            | ApiError::RoleNotGranted
            | ApiError::PermissionNotGranted
            | ApiError::RootUserNotExist
            | ApiError::RootRoleNotExist
    )
}

impl Users {
    /// Returns true if this state is a reason for the error, regardless of the caller.
    pub fn rejects(&self, request: &AuthRequest, error: ApiError) -> bool {
        self.refusal(request) == Some(error)
    }

    /// Returns the error for a request of a caller with all rights.
    pub fn refusal(&self, request: &AuthRequest) -> Option<ApiError> {
        use {ApiError as E, AuthRequest as R};
        let user = |name: &str| (!self.users.contains_key(name)).then_some(E::UserNotFound);
        let role = |name: &str| (!self.roles.contains_key(name)).then_some(E::RoleNotFound);
        let lacks = |user: &str, role: &str| !self.users[user].roles.contains(role);
        let root = |name: &str| (self.enabled && name == ROOT).then_some(E::InvalidAuthMgmt);
        match request {
            R::Enable(_) if user(ROOT).is_some() => Some(E::RootUserNotExist),
            R::Enable(_) => lacks(ROOT, ROOT).then_some(E::RootRoleNotExist),
            R::UserAdd(it) if it.name.is_empty() => Some(E::UserEmpty),
            R::UserAdd(it) => user(&it.name).xor(Some(E::UserAlreadyExist)),
            R::UserGet(it) => user(&it.name),
            R::UserDelete(it) => root(&it.name).or(user(&it.name)),
            R::UserChangePassword(it) => user(&it.name),
            R::UserGrantRole(it) => user(&it.user).or(role(&it.role).filter(|_| it.role != ROOT)),
            R::UserRevokeRole(it) => (root(&it.name).and(root(&it.role)).or(user(&it.name)))
                .or_else(|| lacks(&it.name, &it.role).then_some(E::RoleNotGranted)),
            R::RoleAdd(it) if it.name.is_empty() => Some(E::RoleEmpty),
            R::RoleAdd(it) => role(&it.name).xor(Some(E::RoleAlreadyExist)),
            R::RoleGet(it) => role(&it.role),
            R::RoleDelete(it) => root(&it.role).or(role(&it.role)),
            R::RoleGrantPermission(it) => {
                let perm = it.perm.as_ref()?;
                let is_empty =
                    !matches!(&*perm.range_end, b"" | b"\0") && perm.range_end <= perm.key;
                is_empty.then_some(E::InvalidAuthMgmt).or(role(&it.name))
            }
            R::RoleRevokePermission(it) => role(&it.role).or_else(|| {
                let mut grants = self.roles[&it.role].iter();
                let has = grants.any(|one| one.key == it.key && one.range_end == it.range_end);
                (!has).then_some(E::PermissionNotGranted)
            }),
            R::Password { .. } | R::Login(_) if !self.enabled => Some(E::AuthNotEnabled),
            R::Login(it) if it.revision != self.revision => Some(E::AuthOldRevision),
            R::Login(it) => user(&it.user).and(Some(E::AuthFailed)),
            _ => None,
        }
    }

    /// Returns the error for a caller that lacks a right of the demand.
    pub fn denial(&self, identity: &Identity, demand: &Demand) -> Option<ApiError> {
        let name = self.name_of(identity);
        (!self.allow(identity, demand)).then_some(match identity {
            Identity::Anonymous => ApiError::UserEmpty,
            Identity::Signed { revision, .. } if *revision < self.revision => {
                ApiError::AuthOldRevision
            }
            _ if name.is_empty() => ApiError::InvalidAuthToken,
            _ if demand.caller == CallerKind::Root && !self.users.contains_key(&name) => {
                ApiError::UserNotFound
            }
            _ => ApiError::PermissionDenied,
        })
    }

    /// Returns true if a caller without the role `root` may send a request about itself.
    pub fn is_own_lookup(&self, identity: &Identity, request: &AuthRequest) -> bool {
        let (name, is_valid) = (
            self.name_of(identity),
            self.allow(identity, &Demand::default()),
        );
        let has_role = |role| (self.users.get(&name)).is_some_and(|it| it.roles.contains(role));
        match request {
            AuthRequest::Status(_) => !name.is_empty() || *identity == Identity::Anonymous,
            AuthRequest::UserGet(it) => {
                it.name == name && (is_valid || *identity == Identity::Anonymous)
            }
            AuthRequest::RoleGet(it) => is_valid && has_role(&it.role),
            _ => false,
        }
    }

    /// Returns true if the response to a lookup shows this state.
    pub fn is_shown_by(&self, request: &AuthRequest, response: &AuthResponse) -> bool {
        match (request, response) {
            (_, AuthResponse::Status(it)) => {
                (it.enabled, it.auth_revision) == (self.enabled, self.revision)
            }
            (_, AuthResponse::UserList(it)) => self.users.keys().eq(&it.users),
            (_, AuthResponse::RoleList(it)) => self.roles.keys().eq(&it.roles),
            (AuthRequest::UserGet(user), AuthResponse::UserGet(it)) => {
                self.users[&user.name].roles.iter().eq(&it.roles)
            }
            (AuthRequest::RoleGet(role), AuthResponse::RoleGet(it)) if role.role != ROOT => {
                let granted = self.roles[&role.role].iter();
                let granted = granted.map(|it| (&*it.key, &*it.range_end, it.reads, it.writes));
                let shown = (it.perm.iter()).map(|it| {
                    (
                        &*it.key,
                        &*it.range_end,
                        it.perm_type != 1,
                        it.perm_type != 0,
                    )
                });
                it.perm.is_sorted_by_key(|it| &it.key)
                    && it.perm.len() == granted.len()
                    && BTreeSet::from_iter(granted) == BTreeSet::from_iter(shown)
            }
            (AuthRequest::Password { user }, AuthResponse::Password(it)) => {
                (it.hash.is_some(), it.revision) == (self.users.contains_key(user), self.revision)
            }
            _ => true,
        }
    }
}
