//! Ties each request message to its gRPC method and its response message.

use fated_proto::{
    etcdserverpb,
    fated::{audit, inspect},
    v3electionpb, v3lockpb,
};
use prost::Message;

/// Request of a gRPC method with a single response.
pub trait UnaryCall: Message + Clone + 'static {
    /// Response message of the method.
    type Response: Message + Default + 'static;
    /// Path of the method: `/package.Service/Method`.
    const PATH: &'static str;
    /// Whether the client may resend the request when its outcome is unknown.
    const IDEMPOTENT: bool = false;
}

/// Request of a gRPC method with a stream of responses.
pub trait ServerStreamingCall: Message + 'static {
    /// Response message of the method.
    type Response: Message + Default + 'static;
    /// Path of the method: `/package.Service/Method`.
    const PATH: &'static str;
}

/// Request of a gRPC method with streams in both directions.
pub trait StreamingCall: Message + 'static {
    /// Response message of the method.
    type Response: Message + Default + 'static;
    /// Path of the method: `/package.Service/Method`.
    const PATH: &'static str;
}

macro_rules! unary_calls {
    (
        $service:literal in $module:ident;
        $($method:ident($request:ident) -> $response:ident $(, idempotent: $idempotent:literal)?;)*
    ) => {$(
        impl UnaryCall for $module::$request {
            type Response = $module::$response;
            const PATH: &'static str = concat!("/", $service, "/", stringify!($method));
            $(const IDEMPOTENT: bool = $idempotent;)?
        }
    )*};
}

unary_calls! {
    "etcdserverpb.KV" in etcdserverpb;
    Range(RangeRequest) -> RangeResponse, idempotent: true;
    Put(PutRequest) -> PutResponse;
    DeleteRange(DeleteRangeRequest) -> DeleteRangeResponse;
    Txn(TxnRequest) -> TxnResponse;
    Compact(CompactionRequest) -> CompactionResponse;
}

unary_calls! {
    "etcdserverpb.Lease" in etcdserverpb;
    LeaseGrant(LeaseGrantRequest) -> LeaseGrantResponse;
    LeaseRevoke(LeaseRevokeRequest) -> LeaseRevokeResponse;
    LeaseTimeToLive(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse, idempotent: true;
    LeaseLeases(LeaseLeasesRequest) -> LeaseLeasesResponse, idempotent: true;
}

unary_calls! {
    "etcdserverpb.Cluster" in etcdserverpb;
    MemberAdd(MemberAddRequest) -> MemberAddResponse;
    MemberRemove(MemberRemoveRequest) -> MemberRemoveResponse;
    MemberUpdate(MemberUpdateRequest) -> MemberUpdateResponse;
    MemberList(MemberListRequest) -> MemberListResponse, idempotent: true;
    MemberPromote(MemberPromoteRequest) -> MemberPromoteResponse;
}

unary_calls! {
    "etcdserverpb.Maintenance" in etcdserverpb;
    Alarm(AlarmRequest) -> AlarmResponse;
    Status(StatusRequest) -> StatusResponse, idempotent: true;
    Defragment(DefragmentRequest) -> DefragmentResponse;
    Hash(HashRequest) -> HashResponse, idempotent: true;
    HashKV(HashKvRequest) -> HashKvResponse, idempotent: true;
    MoveLeader(MoveLeaderRequest) -> MoveLeaderResponse;
    Downgrade(DowngradeRequest) -> DowngradeResponse;
}

unary_calls! {
    "etcdserverpb.Auth" in etcdserverpb;
    AuthEnable(AuthEnableRequest) -> AuthEnableResponse;
    AuthDisable(AuthDisableRequest) -> AuthDisableResponse;
    AuthStatus(AuthStatusRequest) -> AuthStatusResponse, idempotent: true;
    Authenticate(AuthenticateRequest) -> AuthenticateResponse;
    UserAdd(AuthUserAddRequest) -> AuthUserAddResponse;
    UserGet(AuthUserGetRequest) -> AuthUserGetResponse, idempotent: true;
    UserList(AuthUserListRequest) -> AuthUserListResponse, idempotent: true;
    UserDelete(AuthUserDeleteRequest) -> AuthUserDeleteResponse;
    UserChangePassword(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse;
    UserGrantRole(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
    UserRevokeRole(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
    RoleAdd(AuthRoleAddRequest) -> AuthRoleAddResponse;
    RoleGet(AuthRoleGetRequest) -> AuthRoleGetResponse, idempotent: true;
    RoleList(AuthRoleListRequest) -> AuthRoleListResponse, idempotent: true;
    RoleDelete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
    RoleGrantPermission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse;
    RoleRevokePermission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse;
}

unary_calls! {
    "fated.inspect.Inspect" in inspect;
    Prefixes(PrefixesRequest) -> PrefixesResponse;
}

unary_calls! {
    "fated.audit.Audit" in audit;
    Revision(RevisionRequest) -> RevisionResponse, idempotent: true;
}

unary_calls! {
    "v3lockpb.Lock" in v3lockpb;
    Lock(LockRequest) -> LockResponse;
    Unlock(UnlockRequest) -> UnlockResponse;
}

unary_calls! {
    "v3electionpb.Election" in v3electionpb;
    Campaign(CampaignRequest) -> CampaignResponse;
    Proclaim(ProclaimRequest) -> ProclaimResponse;
    Leader(LeaderRequest) -> LeaderResponse, idempotent: true;
    Resign(ResignRequest) -> ResignResponse;
}

impl ServerStreamingCall for v3electionpb::LeaderRequest {
    type Response = v3electionpb::LeaderResponse;
    const PATH: &'static str = "/v3electionpb.Election/Observe";
}

impl ServerStreamingCall for etcdserverpb::RangeRequest {
    type Response = etcdserverpb::RangeStreamResponse;
    const PATH: &'static str = "/etcdserverpb.KV/RangeStream";
}

impl StreamingCall for etcdserverpb::WatchRequest {
    type Response = etcdserverpb::WatchResponse;
    const PATH: &'static str = "/etcdserverpb.Watch/Watch";
}

impl StreamingCall for etcdserverpb::LeaseKeepAliveRequest {
    type Response = etcdserverpb::LeaseKeepAliveResponse;
    const PATH: &'static str = "/etcdserverpb.Lease/LeaseKeepAlive";
}

impl ServerStreamingCall for etcdserverpb::SnapshotRequest {
    type Response = etcdserverpb::SnapshotResponse;
    const PATH: &'static str = "/etcdserverpb.Maintenance/Snapshot";
}
