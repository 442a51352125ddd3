//! Auth service: users, roles and authentication.

use base64::{Engine, engine::general_purpose::STANDARD};
use fated_core::kernel::{
    ApiError, AuthRequest, AuthResponse, Credentials, Identity, Login, Request, Response,
    UNREADABLE_HASH,
};
use fated_proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse,
    AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
    AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
    AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
    AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
    AuthUserChangePasswordResponse, AuthUserDeleteRequest, AuthUserDeleteResponse,
    AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse,
    AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, auth_server::Auth,
};
use tonic::{Request as Incoming, Response as Outgoing, Status};

use super::{CoreService, GrpcResult, GrpcServices};
use crate::api::{
    audit::{LoginGuard, LoginOutcome},
    status,
};

/// Maximum number of attempts to log in while users or roles change concurrently.
const LOGIN_ATTEMPTS_MAX: usize = 20;

/// Implements the service. Each row describes a method whose request is forwarded to the core
/// unchanged.
macro_rules! service {
    ($($method:ident $kind:ident $request:ident $response:ident;)*) => {
        #[tonic::async_trait]
        impl Auth for CoreService {
            $(async fn $method(&self, incoming: Incoming<$request>) -> GrpcResult<$response> {
                let credentials = self.credentials(&incoming)?;
                let request = AuthRequest::$kind(incoming.into_inner());
                match self.call_auth(credentials, request).await? {
                    AuthResponse::$kind(response) => Ok(Outgoing::new(response)),
                    _ => Err(status::unexpected_response()),
                }
            })*

            async fn user_add(
                &self,
                incoming: Incoming<AuthUserAddRequest>,
            ) -> GrpcResult<AuthUserAddResponse> {
                let credentials = self.credentials(&incoming)?;
                let request = self.hash_password(incoming.into_inner()).await?;
                match self.call_auth(credentials, AuthRequest::UserAdd(request)).await? {
                    AuthResponse::UserAdd(response) => Ok(Outgoing::new(response)),
                    _ => Err(status::unexpected_response()),
                }
            }

            async fn user_change_password(
                &self,
                incoming: Incoming<AuthUserChangePasswordRequest>,
            ) -> GrpcResult<AuthUserChangePasswordResponse> {
                let credentials = self.credentials(&incoming)?;
                let changed = self.change_password_request(incoming.into_inner()).await?;
                self.audit_token_user(&credentials).await;
                match self.execute(credentials, changed).await? {
                    Response::Auth(AuthResponse::UserChangePassword(response)) => {
                        Ok(Outgoing::new(response))
                    }
                    _ => Err(status::unexpected_response()),
                }
            }

            async fn authenticate(
                &self,
                incoming: Incoming<AuthenticateRequest>,
            ) -> GrpcResult<AuthenticateResponse> {
                let credentials = self.credentials(&incoming)?;
                let request = incoming.into_inner();
                let audit = self.handle.audit();
                let guard = audit.map(|audit| LoginGuard::new(audit, &credentials, &request.name));
                let answer = self.log_in(credentials, request).await;
                if let Some(guard) = guard {
                    guard.end(self.login_outcome(&answer));
                }
                answer.map(Outgoing::new)
            }
        }
    };
}

service! {
    auth_enable Enable AuthEnableRequest AuthEnableResponse;
    auth_disable Disable AuthDisableRequest AuthDisableResponse;
    auth_status Status AuthStatusRequest AuthStatusResponse;
    user_get UserGet AuthUserGetRequest AuthUserGetResponse;
    user_list UserList AuthUserListRequest AuthUserListResponse;
    user_delete UserDelete AuthUserDeleteRequest AuthUserDeleteResponse;
    user_grant_role UserGrantRole AuthUserGrantRoleRequest AuthUserGrantRoleResponse;
    user_revoke_role UserRevokeRole AuthUserRevokeRoleRequest AuthUserRevokeRoleResponse;
    role_add RoleAdd AuthRoleAddRequest AuthRoleAddResponse;
    role_get RoleGet AuthRoleGetRequest AuthRoleGetResponse;
    role_list RoleList AuthRoleListRequest AuthRoleListResponse;
    role_delete RoleDelete AuthRoleDeleteRequest AuthRoleDeleteResponse;
    role_grant_permission RoleGrantPermission
        AuthRoleGrantPermissionRequest AuthRoleGrantPermissionResponse;
    role_revoke_permission RoleRevokePermission
        AuthRoleRevokePermissionRequest AuthRoleRevokePermissionResponse;
}

impl CoreService {
    async fn call_auth(
        &self,
        credentials: Credentials,
        request: AuthRequest,
    ) -> Result<AuthResponse, Status> {
        if matches!(
            request,
            AuthRequest::Disable(_) | AuthRequest::UserDelete(_)
        ) {
            self.audit_token_user(&credentials).await;
        }
        match self.execute(credentials, Request::Auth(request)).await? {
            Response::Auth(response) => Ok(response),
            _ => Err(status::unexpected_response()),
        }
    }

    fn login_outcome<'a>(
        &self,
        result: &'a Result<AuthenticateResponse, Status>,
    ) -> LoginOutcome<'a> {
        let response = result.as_ref().map_err(Status::message)?;
        Ok(self.handle.logins().simple_digest(&response.token))
    }

    /// Passes the user of a token to the audit log, before a call that may end this token.
    async fn audit_token_user(&self, credentials: &Credentials) {
        let (Some(audit), Identity::Token(token)) = (self.handle.audit(), &credentials.identity)
        else {
            return;
        };
        let lookup = Request::Auth(AuthRequest::Holder(*token));
        if let Ok(Response::Auth(response)) = self.handle.call(Credentials::MEMBER, lookup).await
            && let AuthResponse::Holder {
                user: Some(user), ..
            } = response
        {
            audit.add_token_user(*token, user);
        }
    }

    /// Replaces the password of a new user by its hash.
    async fn hash_password(
        &self,
        request: AuthUserAddRequest,
    ) -> Result<AuthUserAddRequest, Status> {
        let has_none = request.options.is_some_and(|options| options.no_password);
        let hashed_password = match has_none {
            true => String::new(),
            false => {
                self.handle
                    .logins()
                    .passwords()
                    .hash(request.password)
                    .await?
            }
        };
        Ok(AuthUserAddRequest {
            name: request.name,
            password: String::new(),
            options: request.options,
            hashed_password,
        })
    }

    /// Replaces the new password of a user by its hash. A client may also send the hash itself.
    async fn change_password_request(
        &self,
        request: AuthUserChangePasswordRequest,
    ) -> Result<Request, Status> {
        let changed = |hashed_password| {
            Request::Auth(AuthRequest::UserChangePassword(
                AuthUserChangePasswordRequest {
                    name: request.name.clone(),
                    password: String::new(),
                    hashed_password,
                },
            ))
        };
        if !request.password.is_empty() {
            let hash = self
                .handle
                .logins()
                .passwords()
                .hash(request.password)
                .await?;
            return Ok(changed(hash));
        }
        let hash = STANDARD.decode(&request.hashed_password).ok();
        let hash = hash.and_then(|hash| String::from_utf8(hash).ok());
        Ok(changed(hash.unwrap_or_else(|| UNREADABLE_HASH.to_owned())))
    }

    /// Verifies the password, then registers a token with the cluster. If the auth revision changes
    /// between the two steps, both are repeated.
    async fn log_in(
        &self,
        credentials: Credentials,
        request: AuthenticateRequest,
    ) -> Result<AuthenticateResponse, Status> {
        let logins = self.handle.logins();
        let AuthenticateRequest { name, password } = request;
        for _ in 0..LOGIN_ATTEMPTS_MAX {
            let user = name.clone();
            let requested = AuthRequest::Password { user };
            let stored = match self.call_auth(credentials.clone(), requested).await? {
                AuthResponse::Password(stored) => stored,
                _ => return Err(status::unexpected_response()),
            };
            let passwords = logins.passwords();
            if !passwords
                .verify(password.clone(), stored.hash.as_deref())
                .await?
            {
                return Err(status::from_error(ApiError::AuthFailed));
            }
            if let Some(signer) = logins.signer() {
                signer.wait_to_sign(self.handle.large_reads().pacer()).await;
                let token = signer.sign(&name, stored.revision);
                return Ok(AuthenticateResponse {
                    header: stored.header,
                    token: token.map_err(|_| cannot_sign())?,
                });
            }
            let (token, known) = logins.token_for(&name, stored.revision);
            if known {
                return Ok(AuthenticateResponse {
                    header: stored.header,
                    token: token.into_text(),
                });
            }
            let login = AuthRequest::Login(Login {
                user: name.clone(),
                token: token.digest(),
                revision: stored.revision,
            });
            match self
                .handle
                .call(credentials.clone(), Request::Auth(login))
                .await
            {
                Ok(Response::Auth(AuthResponse::Login(response))) => {
                    logins.on_issued(&name, stored.revision, &token);
                    return Ok(AuthenticateResponse {
                        token: token.into_text(),
                        ..response
                    });
                }
                Ok(_) => return Err(status::unexpected_response()),
                Err(ApiError::AuthOldRevision) => {}
                Err(error) => return Err(status::from_error(error)),
            }
        }
        Err(status::from_error(ApiError::AuthOldRevision))
    }
}

impl GrpcServices {
    /// Authenticates a request that has a user name and password instead of a token. Only failed
    /// and abandoned attempts are written to the audit log, because the request is logged anyway.
    pub async fn log_in(
        &self,
        credentials: Credentials,
        name: String,
        password: String,
    ) -> Result<Identity, Status> {
        let audit = self.handle().audit();
        let guard = audit.map(|audit| LoginGuard::new(audit, &credentials, &name));
        let request = AuthenticateRequest { name, password };
        let response = self.api.log_in(credentials, request).await;
        if let Some(guard) = guard {
            match response.as_ref().err().map(Status::message) {
                Some(error) if error != ApiError::AuthNotEnabled.text() => guard.end(Err(error)),
                Some(_) | None => guard.discard(),
            }
        }
        Ok(self.handle().logins().token_identity(&response?.token))
    }
}

/// Returns etcd's error for a key that can only verify tokens.
fn cannot_sign() -> Status {
    Status::unknown("auth: token signing attempted with verify-only key")
}
