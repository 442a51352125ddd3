//! Requests and responses of the Auth service.

use bytes::Bytes;
use fated_proto::etcdserverpb as messages;
use prost::Message;

use super::{
    TokenDigest,
    request::{Access, Load, RequestProperties},
};

/// Defines the requests, one row for each RPC: variant name, request message, response message, RPC
/// name, name in etcd's request duration metric, load class and required access.
macro_rules! calls {
    ($($name:ident $request:ident $response:ident $rpc:literal $timed:literal
        $load:ident $access:ident;)*) => {
        /// A request that reads or changes users and roles.
        #[derive(Clone, PartialEq, Debug)]
        pub enum AuthRequest {
            $($name(messages::$request),)*
            /// Reads the stored password hash of a user, which the API layer compares.
            Password {
                /// Name of the user.
                user: String,
            },
            /// Returns the user of a token, for the audit log.
            Holder(TokenDigest),
            /// Creates a token for a user whose password has been verified.
            Login(Login),
        }

        /// The response to an [`AuthRequest`].
        #[derive(Clone, PartialEq, Debug)]
        pub enum AuthResponse {
            $($name(messages::$response),)*
            Password(StoredPassword),
            Holder {
                /// User of the token, or `None` if there is no such token.
                user: Option<String>,
                header: Option<messages::ResponseHeader>,
            },
            Login(messages::AuthenticateResponse),
        }

        impl AuthRequest {
            /// Returns true if the request is a write, which goes through the log.
            pub fn changes(&self) -> bool {
                self.kind().load == Load::Write
            }

            /// Returns the size of the fields that a client can enlarge.
            pub(super) fn payload_bytes(&self) -> usize {
                match self {
                    $(Self::$name(request) => request.encoded_len(),)*
                    Self::Password { user } => user.len(),
                    // A login has the name of an existing user.
                    Self::Holder(_) | Self::Login(_) => 0,
                }
            }

            /// Returns the properties of this kind of request.
            pub(super) fn kind(&self) -> RequestProperties {
                match self {
                    $(Self::$name(_) => RequestProperties {
                        load: Load::$load,
                        rpc: Some(concat!("/etcdserverpb.Auth/", $rpc)),
                        timed: Some($timed),
                        access: Access::$access,
                        by_learners: false,
                        shows_state: true,
                    },)*
                    Self::Holder(_) => RequestProperties {
                        load: Load::Vital,
                        rpc: None,
                        timed: None,
                        access: Access::Public,
                        by_learners: true,
                        shows_state: false,
                    },
                    Self::Password { .. } => RequestProperties {
                        load: Load::Read,
                        rpc: None,
                        timed: None,
                        access: Access::Public,
                        by_learners: false,
                        shows_state: true,
                    },
                    Self::Login(_) => RequestProperties {
                        load: Load::Write,
                        rpc: Some("/etcdserverpb.Auth/Authenticate"),
                        timed: Some("Authenticate"),
                        access: Access::Public,
                        by_learners: false,
                        shows_state: true,
                    },
                }
            }
        }

        impl AuthResponse {
            /// Returns the header, which the responding member fills in.
            pub fn header(&mut self) -> &mut Option<messages::ResponseHeader> {
                match self {
                    $(Self::$name(response) => &mut response.header,)*
                    Self::Password(response) => &mut response.header,
                    Self::Holder { header, .. } => header,
                    Self::Login(response) => &mut response.header,
                }
            }

            /// Returns the size of the fields that a client can enlarge.
            pub(super) fn payload_bytes(&self) -> usize {
                match self {
                    $(Self::$name(response) => response.encoded_len(),)*
                    Self::Password(_) | Self::Holder { .. } | Self::Login(_) => 0,
                }
            }
        }
    };
}

calls! {
    Enable AuthEnableRequest AuthEnableResponse "AuthEnable" "AuthEnable" Write Root;
    Disable AuthDisableRequest AuthDisableResponse "AuthDisable" "AuthDisable" Write Root;
    Status AuthStatusRequest AuthStatusResponse "AuthStatus" "AuthStatus" Vital Content;
    UserAdd AuthUserAddRequest AuthUserAddResponse "UserAdd" "AuthUserAdd" Write Root;
    UserGet AuthUserGetRequest AuthUserGetResponse "UserGet" "AuthUserGet" Read Content;
    UserList AuthUserListRequest AuthUserListResponse "UserList" "AuthUserList" Read Root;
    UserDelete AuthUserDeleteRequest AuthUserDeleteResponse "UserDelete" "AuthUserDelete"
        Write Root;
    UserChangePassword AuthUserChangePasswordRequest AuthUserChangePasswordResponse
        "UserChangePassword" "AuthUserChangePassword" Write Root;
    UserGrantRole AuthUserGrantRoleRequest AuthUserGrantRoleResponse
        "UserGrantRole" "AuthUserGrantRole" Write Root;
    UserRevokeRole AuthUserRevokeRoleRequest AuthUserRevokeRoleResponse
        "UserRevokeRole" "AuthUserRevokeRole" Write Root;
    RoleAdd AuthRoleAddRequest AuthRoleAddResponse "RoleAdd" "AuthRoleAdd" Write Root;
    RoleGet AuthRoleGetRequest AuthRoleGetResponse "RoleGet" "AuthRoleGet" Read Content;
    RoleList AuthRoleListRequest AuthRoleListResponse "RoleList" "AuthRoleList" Read Root;
    RoleDelete AuthRoleDeleteRequest AuthRoleDeleteResponse "RoleDelete" "AuthRoleDelete"
        Write Root;
    RoleGrantPermission AuthRoleGrantPermissionRequest AuthRoleGrantPermissionResponse
        "RoleGrantPermission" "AuthRoleGrantPermission" Write Root;
    RoleRevokePermission AuthRoleRevokePermissionRequest AuthRoleRevokePermissionResponse
        "RoleRevokePermission" "AuthRoleRevokePermission" Write Root;
}

/// Stored in place of a client-supplied password hash that is not a valid hash.
pub const UNREADABLE_HASH: &str = "?";

/// A user whose password has been verified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Login {
    /// Name of the user.
    pub user: String,
    /// Digest of the new token.
    pub token: TokenDigest,
    /// Auth revision at which the compared password hash was read.
    pub revision: u64,
}

/// The stored password hash of a user.
#[derive(Clone, PartialEq)]
pub struct StoredPassword {
    /// The hash, or `None` if the user does not exist.
    pub hash: Option<Bytes>,
    /// Auth revision at which the hash was read.
    pub revision: u64,
    /// Response header.
    pub header: Option<messages::ResponseHeader>,
}

impl std::fmt::Debug for StoredPassword {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "StoredPassword({})", self.revision)
    }
}
