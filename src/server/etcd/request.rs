//! The requests in the entries of etcd's log.
//!
//! An entry holds a request of the v3 API, or one to the v2 store. The latter is either wrapped in
//! the former, or stands alone with its method in field 2.

use bytes::Bytes;
use fated_proto::etcdserverpb as rpc;
use prost::{Message, Oneof};

const V2_METHODS: [&str; 7] = ["PUT", "POST", "DELETE", "GET", "QGET", "HEAD", "SYNC"];

/// A request with its caller. It has no action if the entry is empty.
#[derive(Clone, Message)]
pub(super) struct EtcdRequest {
    #[prost(message, optional, tag = "100")]
    pub caller: Option<EtcdCaller>,
    #[prost(
        oneof = "EtcdAction",
        tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 1000, 1011, 1012, 1013, 1100, 1101, 1102, 1103, \
                1104, 1105, 1106, 1107, 1200, 1201, 1202, 1203, 1204, 1300, 1301, 1302, 9900"
    )]
    pub action: Option<EtcdAction>,
}

#[derive(Clone, Message)]
pub(super) struct EtcdCaller {
    #[prost(uint64, tag = "1")]
    pub request_id: u64,
    #[prost(string, tag = "2")]
    pub user: String,
    #[prost(uint64, tag = "3")]
    pub auth_revision: u64,
}

/// The operations. Those with the content `()` change nothing that a takeover keeps.
#[derive(Clone, Oneof)]
pub(super) enum EtcdAction {
    #[prost(message, tag = "2")]
    V2(V2Request),
    #[prost(message, tag = "3")]
    Range(()),
    #[prost(message, tag = "4")]
    Put(rpc::PutRequest),
    #[prost(message, tag = "5")]
    DeleteRange(rpc::DeleteRangeRequest),
    #[prost(message, tag = "6")]
    Txn(rpc::TxnRequest),
    #[prost(message, tag = "7")]
    Compact(rpc::CompactionRequest),
    #[prost(message, tag = "8")]
    LeaseGrant(rpc::LeaseGrantRequest),
    #[prost(message, tag = "9")]
    LeaseRevoke(rpc::LeaseRevokeRequest),
    #[prost(message, tag = "10")]
    Alarm(rpc::AlarmRequest),
    #[prost(message, tag = "11")]
    LeaseCheckpoint(rpc::LeaseCheckpointRequest),
    #[prost(message, tag = "1000")]
    AuthEnable(rpc::AuthEnableRequest),
    #[prost(message, tag = "1011")]
    AuthDisable(rpc::AuthDisableRequest),
    #[prost(message, tag = "1012")]
    Login(()),
    #[prost(message, tag = "1013")]
    AuthStatus(()),
    #[prost(message, tag = "1100")]
    UserAdd(rpc::AuthUserAddRequest),
    #[prost(message, tag = "1101")]
    UserDelete(rpc::AuthUserDeleteRequest),
    #[prost(message, tag = "1102")]
    UserGet(()),
    #[prost(message, tag = "1103")]
    UserChangePassword(rpc::AuthUserChangePasswordRequest),
    #[prost(message, tag = "1104")]
    UserGrantRole(rpc::AuthUserGrantRoleRequest),
    #[prost(message, tag = "1105")]
    UserRevokeRole(rpc::AuthUserRevokeRoleRequest),
    #[prost(message, tag = "1106")]
    UserList(()),
    #[prost(message, tag = "1107")]
    RoleList(()),
    #[prost(message, tag = "1200")]
    RoleAdd(rpc::AuthRoleAddRequest),
    #[prost(message, tag = "1201")]
    RoleDelete(rpc::AuthRoleDeleteRequest),
    #[prost(message, tag = "1202")]
    RoleGet(()),
    #[prost(message, tag = "1203")]
    RoleGrantPermission(rpc::AuthRoleGrantPermissionRequest),
    #[prost(message, tag = "1204")]
    RoleRevokePermission(rpc::AuthRoleRevokePermissionRequest),
    #[prost(message, tag = "1300")]
    Version(VersionRequest),
    #[prost(message, tag = "1301")]
    Publish(PublishRequest),
    #[prost(message, tag = "1302")]
    Downgrade(()),
    #[prost(message, tag = "9900")]
    DowngradeTest(()),
}

#[derive(Clone, Message)]
pub(super) struct V2Request {
    #[prost(bytes = "bytes", tag = "2")]
    pub method: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub path: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    pub value: Bytes,
}

#[derive(Clone, Message)]
pub(super) struct VersionRequest {
    #[prost(string, tag = "1")]
    pub version: String,
}

#[derive(Clone, Message)]
pub(super) struct PublishRequest {
    #[prost(uint64, tag = "1")]
    pub member: u64,
    #[prost(message, optional, tag = "2")]
    pub attributes: Option<PublishedAttributes>,
}

#[derive(Clone, Message)]
pub(super) struct PublishedAttributes {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, repeated, tag = "2")]
    pub client_urls: Vec<String>,
}

impl EtcdRequest {
    /// Decodes the data of an entry. Returns `None` if the request is malformed or unknown.
    pub fn decode(data: &Bytes) -> Option<Self> {
        let is_v2 = |v2: &V2Request| V2_METHODS.iter().any(|method| v2.method == *method);
        if let Some(v2) = V2Request::decode(data.clone()).ok().filter(is_v2) {
            return Some(Self {
                caller: None,
                action: Some(EtcdAction::V2(v2)),
            });
        }
        let request = <Self as Message>::decode(data.clone()).ok()?;
        (request.action.is_some() || data.is_empty()).then_some(request)
    }

    /// Returns true if the request may change keys, leases, users or roles.
    pub fn is_write(&self) -> bool {
        use EtcdAction as Action;
        !matches!(
            self.action,
            None | Some(
                Action::V2(_)
                    | Action::Range(())
                    | Action::Alarm(_)
                    | Action::LeaseCheckpoint(_)
                    | Action::Login(())
                    | Action::AuthStatus(())
                    | Action::UserGet(())
                    | Action::UserList(())
                    | Action::RoleList(())
                    | Action::RoleGet(())
                    | Action::Version(_)
                    | Action::Publish(_)
                    | Action::Downgrade(())
                    | Action::DowngradeTest(())
            )
        )
    }
}
