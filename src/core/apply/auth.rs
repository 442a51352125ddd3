//! Users, roles and logins as replicated commands, and reads of the auth state.

use bytes::Bytes;
use fated_proto::{
    authpb::{Permission, permission::Type},
    etcdserverpb as rpc,
    fated::auth::{AuthCommand, Tokens, auth_command::Action},
};
use prost::Message;

use super::{ApplyError, Notice, StateMachine, kv::header};
use crate::{
    auth::{ROOT, User},
    backend::Backend,
    kernel::{
        ApiError, AuthRequest, AuthResponse, LogIndex, Login, StoredPassword, TokenDigest,
        UNREADABLE_HASH, limits,
    },
};

/// Size of the records of all users and roles from which on clients cannot add to them. Members
/// hold them in memory, and the quota does not apply to them.
const AUTH_BYTES_MAX: usize = 4 * limits::GRANTS_BYTES_MAX;

/// Returns true if the command comes from a client request. Members create the others after
/// checking a password or from the recorded use of tokens.
pub(super) fn is_client_command(command: &AuthCommand) -> bool {
    !matches!(
        command.action,
        Some(Action::Login(_) | Action::TokensUsed(_) | Action::TokensEnded(_)) | None
    )
}

/// Returns a notice with the tokens that a command issued or marked as used. The leader tracks
/// their expiry.
pub(super) fn token_notice(command: &AuthCommand) -> Option<Notice> {
    let tokens = match &command.action {
        Some(Action::Login(login)) => TokenDigest::from_slice(&login.token).into_iter().collect(),
        Some(Action::TokensUsed(tokens)) => digests(tokens),
        _ => return None,
    };
    Some(Notice::TokensUsed(tokens))
}

/// Returns the name of a command in etcd's metrics.
pub(super) fn op_name(command: &AuthCommand) -> &'static str {
    match &command.action {
        Some(Action::Enable(_)) => "AuthEnable",
        Some(Action::Disable(_)) => "AuthDisable",
        Some(Action::UserAdd(_)) => "AuthUserAdd",
        Some(Action::UserDelete(_)) => "AuthUserDelete",
        Some(Action::UserChangePassword(_)) => "AuthUserChangePassword",
        Some(Action::UserGrantRole(_)) => "AuthUserGrantRole",
        Some(Action::UserRevokeRole(_)) => "AuthUserRevokeRole",
        Some(Action::RoleAdd(_)) => "AuthRoleAdd",
        Some(Action::RoleDelete(_)) => "AuthRoleDelete",
        Some(Action::RoleGrantPermission(_)) => "AuthRoleGrantPermission",
        Some(Action::RoleRevokePermission(_)) => "AuthRoleRevokePermission",
        Some(Action::Login(_)) => "Authenticate",
        Some(Action::TokensUsed(_)) => "TokensUsed",
        Some(Action::TokensEnded(_)) | None => "TokensEnded",
    }
}

/// Returns the command for a request that changes the auth state, or gives back a request that only
/// reads.
pub fn command_of(request: AuthRequest) -> Result<AuthCommand, AuthRequest> {
    let action = match request {
        AuthRequest::Enable(request) => Action::Enable(request),
        AuthRequest::Disable(request) => Action::Disable(request),
        AuthRequest::UserAdd(request) => Action::UserAdd(request),
        AuthRequest::UserDelete(request) => Action::UserDelete(request),
        AuthRequest::UserChangePassword(request) => Action::UserChangePassword(request),
        AuthRequest::UserGrantRole(request) => Action::UserGrantRole(request),
        AuthRequest::UserRevokeRole(request) => Action::UserRevokeRole(request),
        AuthRequest::RoleAdd(request) => Action::RoleAdd(request),
        AuthRequest::RoleDelete(request) => Action::RoleDelete(request),
        AuthRequest::RoleGrantPermission(request) => Action::RoleGrantPermission(request),
        AuthRequest::RoleRevokePermission(request) => Action::RoleRevokePermission(request),
        AuthRequest::Login(login) => Action::Login(fated_proto::fated::auth::Login {
            user: login.user,
            token: Bytes::copy_from_slice(login.token.as_bytes()),
            revision: login.revision,
        }),
        request @ (AuthRequest::Status(_)
        | AuthRequest::UserGet(_)
        | AuthRequest::UserList(_)
        | AuthRequest::RoleGet(_)
        | AuthRequest::RoleList(_)
        | AuthRequest::Password { .. }
        | AuthRequest::Holder(_)) => return Err(request),
    };
    Ok(AuthCommand {
        action: Some(action),
    })
}

impl<B: Backend> StateMachine<B> {
    /// Rejects a grant to a role or user whose record is at its limit, and a new role or user whose
    /// list is. Unlike other records, these grow with each request, and are read as a whole.
    /// Also rejects these requests, and a longer password hash, beyond `AUTH_BYTES_MAX`, and a
    /// login for whose token there is no room.
    pub(crate) fn check_grant(&self, request: &AuthRequest) -> Result<(), ApiError> {
        if matches!(request, AuthRequest::Login(it) if !self.auth.has_room_for_token(&it.user)) {
            return Err(ApiError::TooManyRequests);
        }
        let bytes: usize = if let AuthRequest::RoleGrantPermission(grant) = request {
            let permissions = self.auth.role(&grant.name).unwrap_or_default().iter();
            let permissions = permissions.chain(&grant.perm);
            permissions.map(Message::encoded_len).sum()
        } else if let AuthRequest::UserGrantRole(grant) = request {
            let roles = self
                .auth
                .user(&grant.user)
                .into_iter()
                .flat_map(User::roles);
            roles.chain([&grant.role]).map(String::len).sum()
        } else if let AuthRequest::UserAdd(add) = request {
            self.auth.users().chain([&add.name]).map(String::len).sum()
        } else if let AuthRequest::RoleAdd(add) = request {
            self.auth.roles().chain([&add.name]).map(String::len).sum()
        } else if let AuthRequest::UserChangePassword(change) = request {
            let hash = self.auth.user(&change.name).and_then(User::password);
            let stored_bytes = hash.map_or(0, Bytes::len);
            change.hashed_password.len().saturating_sub(stored_bytes)
        } else {
            0
        };
        let is_full = bytes > 0 && self.auth.record_bytes() >= AUTH_BYTES_MAX;
        match is_full || bytes > limits::GRANTS_BYTES_MAX {
            true => Err(ApiError::RequestTooLarge),
            false => Ok(()),
        }
    }

    /// Applies a change of users, roles or tokens.
    pub(super) fn change_auth(
        &mut self,
        command: AuthCommand,
        index: LogIndex,
    ) -> Result<AuthResponse, ApplyError> {
        let (auth, view) = (&mut self.auth, &mut self.view);
        let header = header(self.store.revision());
        Ok(match command.action {
            Some(Action::Enable(_)) => {
                auth.enable(view)?;
                AuthResponse::Enable(rpc::AuthEnableResponse { header })
            }
            Some(Action::Disable(_)) => {
                auth.disable(view);
                AuthResponse::Disable(rpc::AuthDisableResponse { header })
            }
            Some(Action::UserAdd(request)) => {
                auth.add_user(view, request)?;
                AuthResponse::UserAdd(rpc::AuthUserAddResponse { header })
            }
            Some(Action::UserDelete(request)) => {
                auth.delete_user(view, &request.name)?;
                AuthResponse::UserDelete(rpc::AuthUserDeleteResponse { header })
            }
            Some(Action::UserChangePassword(request)) => {
                let hash = (request.hashed_password != UNREADABLE_HASH)
                    .then(|| request.hashed_password.into());
                auth.change_password(view, &request.name, hash)?;
                AuthResponse::UserChangePassword(rpc::AuthUserChangePasswordResponse { header })
            }
            Some(Action::UserGrantRole(request)) => {
                auth.grant_role(view, &request.user, &request.role)?;
                AuthResponse::UserGrantRole(rpc::AuthUserGrantRoleResponse { header })
            }
            Some(Action::UserRevokeRole(request)) => {
                auth.revoke_role(view, &request.name, &request.role)?;
                AuthResponse::UserRevokeRole(rpc::AuthUserRevokeRoleResponse { header })
            }
            Some(Action::RoleAdd(request)) => {
                auth.add_role(view, request.name)?;
                AuthResponse::RoleAdd(rpc::AuthRoleAddResponse { header })
            }
            Some(Action::RoleDelete(request)) => {
                auth.delete_role(view, &request.role)?;
                AuthResponse::RoleDelete(rpc::AuthRoleDeleteResponse { header })
            }
            Some(Action::RoleGrantPermission(request)) => {
                auth.grant_permission(view, &request.name, request.perm)?;
                AuthResponse::RoleGrantPermission(rpc::AuthRoleGrantPermissionResponse { header })
            }
            Some(Action::RoleRevokePermission(request)) => {
                let range = (&request.key, &request.range_end);
                auth.revoke_permission(view, &request.role, range)?;
                AuthResponse::RoleRevokePermission(rpc::AuthRoleRevokePermissionResponse { header })
            }
            Some(Action::Login(login)) => {
                let token = TokenDigest::from_slice(&login.token).ok_or(ApiError::AuthFailed)?;
                let login = Login {
                    user: login.user,
                    token,
                    revision: login.revision,
                };
                auth.login(view, login, index)?;
                AuthResponse::Login(rpc::AuthenticateResponse {
                    header,
                    token: String::new(),
                })
            }
            Some(Action::TokensEnded(tokens)) => {
                auth.end_tokens(view, &digests(&tokens));
                AuthResponse::Status(rpc::AuthStatusResponse::default())
            }
            // Changes no replicated state: only the expiry of tokens depends on it.
            Some(Action::TokensUsed(_)) => AuthResponse::Status(rpc::AuthStatusResponse::default()),
            // An action of a newer version, which proposes it only if every member supports it.
            None => return Err(ApiError::NotCapable.into()),
        })
    }

    /// Serves a request that only reads the auth state.
    pub fn read_auth(&self, request: AuthRequest) -> Result<AuthResponse, ApiError> {
        let (auth, header) = (&self.auth, header(self.store.revision()));
        Ok(match request {
            AuthRequest::Status(_) => AuthResponse::Status(rpc::AuthStatusResponse {
                header,
                enabled: auth.is_enabled(),
                auth_revision: auth.revision(),
            }),
            AuthRequest::UserGet(request) => {
                let user = auth.user(&request.name).ok_or(ApiError::UserNotFound)?;
                AuthResponse::UserGet(rpc::AuthUserGetResponse {
                    header,
                    roles: user.roles().to_vec(),
                })
            }
            AuthRequest::UserList(_) => AuthResponse::UserList(rpc::AuthUserListResponse {
                header,
                users: auth.users().cloned().collect(),
            }),
            AuthRequest::RoleGet(request) => {
                let granted = auth.role(&request.role).ok_or(ApiError::RoleNotFound)?;
                let perm = match &request.role[..] {
                    ROOT => vec![root_permission()],
                    _ => granted.to_vec(),
                };
                AuthResponse::RoleGet(rpc::AuthRoleGetResponse { header, perm })
            }
            AuthRequest::RoleList(_) => AuthResponse::RoleList(rpc::AuthRoleListResponse {
                header,
                roles: auth.roles().cloned().collect(),
            }),
            AuthRequest::Holder(token) => AuthResponse::Holder {
                user: auth.holder(&token).map(str::to_owned),
                header,
            },
            AuthRequest::Password { user } => {
                if !auth.is_enabled() {
                    return Err(ApiError::AuthNotEnabled);
                }
                let hash = match auth.user(&user) {
                    Some(user) => Some(user.password().ok_or(ApiError::NoPasswordUser)?.clone()),
                    None => None,
                };
                AuthResponse::Password(StoredPassword {
                    hash,
                    revision: auth.revision(),
                    header,
                })
            }
            request => unreachable!("{request:?} goes through the log"),
        })
    }
}

/// Returns the permission of the role `root`, which covers all keys regardless of its grants.
fn root_permission() -> Permission {
    Permission {
        perm_type: Type::Readwrite as i32,
        key: Bytes::new(),
        range_end: Bytes::from_static(b"\0"),
    }
}

/// Returns the valid digests in a list of tokens.
pub fn digests(tokens: &Tokens) -> Vec<TokenDigest> {
    let tokens = tokens.tokens.iter();
    tokens
        .filter_map(|token| TokenDigest::from_slice(token))
        .collect()
}
