//! Confirms the errors of calls that change users and roles.

use fated_core::kernel::{ApiError, AuthRequest};

use super::{ROOT, Users};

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
        let (user, role) = match request {
            AuthRequest::UserAdd(request) => (&*request.name, ""),
            AuthRequest::UserDelete(request) => (&*request.name, ""),
            AuthRequest::UserChangePassword(request) => (&*request.name, ""),
            AuthRequest::UserGrantRole(request) => (&*request.user, &*request.role),
            AuthRequest::UserRevokeRole(request) => (&*request.name, &*request.role),
            AuthRequest::RoleAdd(request) => ("", &*request.name),
            AuthRequest::RoleDelete(request) => ("", &*request.role),
            AuthRequest::RoleGrantPermission(request) => ("", &*request.name),
            AuthRequest::RoleRevokePermission(request) => ("", &*request.role),
            AuthRequest::Password { user } => (&**user, ""),
            AuthRequest::Login(login) => (&*login.user, ""),
            AuthRequest::Enable(_) => (ROOT, ROOT),
            _ => ("", ""),
        };
        let (stored, grants) = (self.users.get(user), self.roles.get(role));
        let lacks_role = stored.is_some_and(|stored| !stored.roles.contains(role));
        match (error, request) {
            (ApiError::UserAlreadyExist, AuthRequest::UserAdd(_)) => stored.is_some(),
            (ApiError::RoleAlreadyExist, AuthRequest::RoleAdd(_)) => grants.is_some(),
            (ApiError::UserNotFound, _) => !user.is_empty() && stored.is_none(),
            (ApiError::RoleNotFound, _) => !role.is_empty() && grants.is_none(),
            (ApiError::RoleNotGranted, AuthRequest::UserRevokeRole(_))
            | (ApiError::RootRoleNotExist, AuthRequest::Enable(_)) => lacks_role,
            (ApiError::RootUserNotExist, AuthRequest::Enable(_))
            | (ApiError::AuthFailed, AuthRequest::Password { .. } | AuthRequest::Login(_)) => {
                stored.is_none()
            }
            (ApiError::AuthNotEnabled, AuthRequest::Password { .. } | AuthRequest::Login(_)) => {
                !self.enabled
            }
            (ApiError::AuthOldRevision, AuthRequest::Login(login)) => {
                login.revision != self.revision
            }
            (ApiError::PermissionNotGranted, AuthRequest::RoleRevokePermission(request)) => {
                let mut grants = grants.into_iter().flatten();
                !grants.any(|one| one.key == request.key && one.range_end == request.range_end)
            }
            (_, _) => false,
        }
    }
}
