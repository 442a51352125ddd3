//! Requests and responses as values that can be printed, compared and translated.

use fated::pb::{
    etcdserverpb::{
        AlarmRequest, AlarmResponse, AuthDisableRequest, AuthDisableResponse, AuthEnableRequest,
        AuthEnableResponse, AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest,
        AuthRoleDeleteResponse, AuthRoleGetRequest, AuthRoleGetResponse,
        AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse, AuthRoleListRequest,
        AuthRoleListResponse, AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse,
        AuthStatusRequest, AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse,
        AuthUserChangePasswordRequest, AuthUserChangePasswordResponse, AuthUserDeleteRequest,
        AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest,
        AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse,
        AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse, AuthenticateRequest,
        AuthenticateResponse, CompactionRequest, CompactionResponse, DefragmentRequest,
        DefragmentResponse, DeleteRangeRequest, DeleteRangeResponse, DowngradeRequest,
        DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
        LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
        LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, MemberAddRequest, MemberAddResponse,
        MemberListRequest, MemberListResponse, MemberPromoteRequest, MemberPromoteResponse,
        MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
        MoveLeaderRequest, MoveLeaderResponse, PutRequest, PutResponse, RangeRequest,
        RangeResponse, RequestOp, ResponseHeader, ResponseOp, SnapshotRequest, SnapshotResponse,
        StatusRequest, StatusResponse, TxnRequest, TxnResponse, WatchRequest, WatchResponse,
        compare::TargetUnion, request_op, response_op,
    },
    mvccpb::KeyValue,
    v3electionpb::{
        CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse,
        ProclaimRequest, ProclaimResponse, ResignRequest, ResignResponse,
    },
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse},
};

macro_rules! exchange {
    ($($name:ident $request:ident $response:ident)*) => {
        /// A request.
        #[derive(Clone, PartialEq, Debug)]
        pub enum ApiRequest {
            $($name($request),)*
            /// Opens a watch stream with this number.
            OpenStream(usize),
            /// Sends a message on a watch stream.
            Watch(usize, WatchRequest),
            /// Closes a watch stream.
            CloseStream(usize),
            /// Waits until both servers have sent the same on every stream.
            Settle,
            /// Like `Settle`, but waits at least until etcd has synced its unsynced watchers, which
            /// it does every 100 ms.
            SettleBehind,
        }

        /// A successful response.
        #[derive(Clone, PartialEq, Debug)]
        pub enum ApiResponse {
            $($name($response),)*
            /// The message was sent. Responses on streams are compared by `Settle`.
            Sent,
        }

        impl ApiRequest {
            /// Returns the name of the call.
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$name(_) => stringify!($name),)*
                    Self::OpenStream(_) => "OpenStream",
                    Self::Watch(..) => "Watch",
                    Self::CloseStream(_) => "CloseStream",
                    Self::Settle | Self::SettleBehind => "Settle",
                }
            }
        }

        impl ApiResponse {
            fn header(&mut self) -> Option<&mut ResponseHeader> {
                match self {
                    $(Self::$name(reply) => reply.header.as_mut(),)*
                    Self::Sent => None,
                }
            }
        }
    };
}

exchange! {
    Range RangeRequest RangeResponse
    RangeStream RangeRequest RangeResponse
    Put PutRequest PutResponse
    DeleteRange DeleteRangeRequest DeleteRangeResponse
    Txn TxnRequest TxnResponse
    Compact CompactionRequest CompactionResponse
    LeaseGrant LeaseGrantRequest LeaseGrantResponse
    LeaseRevoke LeaseRevokeRequest LeaseRevokeResponse
    LeaseKeepAlive LeaseKeepAliveRequest LeaseKeepAliveResponse
    LeaseTimeToLive LeaseTimeToLiveRequest LeaseTimeToLiveResponse
    LeaseLeases LeaseLeasesRequest LeaseLeasesResponse
    MemberAdd MemberAddRequest MemberAddResponse
    MemberRemove MemberRemoveRequest MemberRemoveResponse
    MemberUpdate MemberUpdateRequest MemberUpdateResponse
    MemberPromote MemberPromoteRequest MemberPromoteResponse
    MemberList MemberListRequest MemberListResponse
    Alarm AlarmRequest AlarmResponse
    Status StatusRequest StatusResponse
    Defragment DefragmentRequest DefragmentResponse
    Hash HashRequest HashResponse
    HashKv HashKvRequest HashKvResponse
    Snapshot SnapshotRequest SnapshotResponse
    MoveLeader MoveLeaderRequest MoveLeaderResponse
    Downgrade DowngradeRequest DowngradeResponse
    Lock LockRequest LockResponse
    Unlock UnlockRequest UnlockResponse
    Campaign CampaignRequest CampaignResponse
    Proclaim ProclaimRequest ProclaimResponse
    Leader LeaderRequest LeaderResponse
    Observe LeaderRequest LeaderResponse
    Resign ResignRequest ResignResponse
    AuthEnable AuthEnableRequest AuthEnableResponse
    AuthDisable AuthDisableRequest AuthDisableResponse
    AuthStatus AuthStatusRequest AuthStatusResponse
    Authenticate AuthenticateRequest AuthenticateResponse
    UserAdd AuthUserAddRequest AuthUserAddResponse
    UserGet AuthUserGetRequest AuthUserGetResponse
    UserList AuthUserListRequest AuthUserListResponse
    UserDelete AuthUserDeleteRequest AuthUserDeleteResponse
    UserChangePassword AuthUserChangePasswordRequest AuthUserChangePasswordResponse
    UserGrantRole AuthUserGrantRoleRequest AuthUserGrantRoleResponse
    UserRevokeRole AuthUserRevokeRoleRequest AuthUserRevokeRoleResponse
    RoleAdd AuthRoleAddRequest AuthRoleAddResponse
    RoleGet AuthRoleGetRequest AuthRoleGetResponse
    RoleList AuthRoleListRequest AuthRoleListResponse
    RoleDelete AuthRoleDeleteRequest AuthRoleDeleteResponse
    RoleGrantPermission AuthRoleGrantPermissionRequest AuthRoleGrantPermissionResponse
    RoleRevokePermission AuthRoleRevokePermissionRequest AuthRoleRevokePermissionResponse
}

/// A gRPC error.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GrpcError {
    /// gRPC status code.
    pub code: i32,
    /// Error text, which clients may match.
    pub text: String,
}

impl GrpcError {
    /// Returns true if the client's deadline expired or the call was canceled.
    pub fn is_timeout_or_cancel(&self) -> bool {
        const CANCELED: i32 = 1;
        const DEADLINE_EXCEEDED: i32 = 4;
        [CANCELED, DEADLINE_EXCEEDED].contains(&self.code)
    }
}

/// Result of a request.
pub type CallResult = Result<ApiResponse, GrpcError>;

/// Pairs of ids that each server generated itself: etcd's and fated's.
#[derive(Default)]
pub struct IdMap {
    leases: Vec<(i64, i64)>,
    members: Vec<(u64, u64)>,
}

impl IdMap {
    /// Records a lease that the servers granted with different ids.
    pub fn lease(&mut self, reference: i64, subject: i64) {
        if reference != subject {
            self.leases.push((reference, subject));
        }
    }

    /// Records a member that the servers added with different ids.
    pub fn member(&mut self, reference: u64, subject: u64) {
        if reference != subject {
            self.members.push((reference, subject));
        }
    }

    fn lease_to_subject(&self, id: &mut i64) {
        if let Some((_, subject)) = self.leases.iter().find(|(reference, _)| reference == id) {
            *id = *subject;
        }
    }

    fn lease_to_reference(&self, id: &mut i64) {
        if let Some((reference, _)) = self.leases.iter().find(|(_, subject)| subject == id) {
            *id = *reference;
        }
    }

    fn member_to_subject(&self, id: &mut u64) {
        if let Some((_, subject)) = self.members.iter().find(|(reference, _)| reference == id) {
            *id = *subject;
        }
    }

    fn member_to_reference(&self, id: &mut u64) {
        if let Some((reference, _)) = self.members.iter().find(|(_, subject)| subject == id) {
            *id = *reference;
        }
    }

    /// Translates the ids of a request for fated.
    pub fn translate_request(&self, api_request: &ApiRequest) -> ApiRequest {
        let mut api_request = api_request.clone();
        match &mut api_request {
            ApiRequest::Put(put) => self.lease_to_subject(&mut put.lease),
            ApiRequest::Txn(txn) => self.txn_to_subject(txn),
            ApiRequest::LeaseGrant(request) => self.lease_to_subject(&mut request.id),
            ApiRequest::LeaseRevoke(request) => self.lease_to_subject(&mut request.id),
            ApiRequest::LeaseKeepAlive(request) => self.lease_to_subject(&mut request.id),
            ApiRequest::LeaseTimeToLive(request) => self.lease_to_subject(&mut request.id),
            ApiRequest::Lock(request) => self.lease_to_subject(&mut request.lease),
            ApiRequest::Campaign(request) => self.lease_to_subject(&mut request.lease),
            ApiRequest::Proclaim(ProclaimRequest { leader, .. })
            | ApiRequest::Resign(ResignRequest { leader }) => {
                if let Some(LeaderKey { lease, .. }) = leader {
                    self.lease_to_subject(lease);
                }
            }
            ApiRequest::MemberRemove(request) => self.member_to_subject(&mut request.id),
            ApiRequest::MemberUpdate(request) => self.member_to_subject(&mut request.id),
            ApiRequest::MemberPromote(request) => self.member_to_subject(&mut request.id),
            ApiRequest::Alarm(request) => self.member_to_subject(&mut request.member_id),
            ApiRequest::MoveLeader(request) => self.member_to_subject(&mut request.target_id),
            _ => {}
        }
        api_request
    }

    fn txn_to_subject(&self, txn: &mut TxnRequest) {
        for compare in &mut txn.compare {
            if let Some(TargetUnion::Lease(lease)) = &mut compare.target_union {
                self.lease_to_subject(lease);
            }
        }
        for RequestOp { request } in txn.success.iter_mut().chain(&mut txn.failure) {
            match request {
                Some(request_op::Request::RequestPut(put)) => self.lease_to_subject(&mut put.lease),
                Some(request_op::Request::RequestTxn(nested)) => self.txn_to_subject(nested),
                _ => {}
            }
        }
    }

    /// Replaces fated's ids by etcd's.
    pub fn translate_reply(&self, reply: &mut ApiResponse) {
        reply.each_kv(&mut |kv| self.lease_to_reference(&mut kv.lease));
        match reply {
            ApiResponse::LeaseGrant(reply) => self.lease_to_reference(&mut reply.id),
            ApiResponse::LeaseKeepAlive(reply) => self.lease_to_reference(&mut reply.id),
            ApiResponse::LeaseTimeToLive(reply) => self.lease_to_reference(&mut reply.id),
            ApiResponse::LeaseLeases(reply) => {
                for lease in &mut reply.leases {
                    self.lease_to_reference(&mut lease.id);
                }
            }
            ApiResponse::Campaign(reply) => {
                if let Some(leader) = &mut reply.leader {
                    self.lease_to_reference(&mut leader.lease);
                }
            }
            ApiResponse::MemberAdd(reply) => {
                if let Some(member) = &mut reply.member {
                    self.member_to_reference(&mut member.id);
                }
            }
            ApiResponse::Alarm(reply) => {
                for alarm in &mut reply.alarms {
                    self.member_to_reference(&mut alarm.member_id);
                }
            }
            _ => {}
        }
        let members = reply.members();
        let in_order = members.is_sorted_by_key(|member| member.id);
        for member in &mut *members {
            self.member_to_reference(&mut member.id);
        }
        // Both servers sort by id, so translated ids must be sorted again.
        if in_order {
            members.sort_by_key(|member| member.id);
        }
    }

    /// Replaces fated's ids by etcd's in a watch response.
    pub fn translate_watch_response(&self, response: &mut WatchResponse) {
        for event in &mut response.events {
            for kv in event.kv.iter_mut().chain(&mut event.prev_kv) {
                self.lease_to_reference(&mut kv.lease);
            }
        }
    }
}

impl ApiResponse {
    /// Visits every header, nested ones included.
    pub fn each_header(&mut self, visit: &mut dyn FnMut(&mut ResponseHeader)) {
        if let Some(header) = self.header() {
            visit(header);
        }
        if let Self::Txn(txn) = self {
            txn_headers(txn, visit);
        }
    }

    /// Visits every record.
    pub fn each_kv(&mut self, visit: &mut dyn FnMut(&mut KeyValue)) {
        match self {
            Self::Range(reply) | Self::RangeStream(reply) => reply.kvs.iter_mut().for_each(visit),
            Self::Put(reply) => reply.prev_kv.iter_mut().for_each(visit),
            Self::DeleteRange(reply) => reply.prev_kvs.iter_mut().for_each(visit),
            Self::Leader(reply) | Self::Observe(reply) => reply.kv.iter_mut().for_each(visit),
            Self::Txn(reply) => txn_kvs(reply, visit),
            _ => {}
        }
    }

    /// Returns the listed members.
    pub fn members(&mut self) -> &mut [fated::pb::etcdserverpb::Member] {
        match self {
            Self::MemberAdd(reply) => &mut reply.members,
            Self::MemberRemove(reply) => &mut reply.members,
            Self::MemberUpdate(reply) => &mut reply.members,
            Self::MemberPromote(reply) => &mut reply.members,
            Self::MemberList(reply) => &mut reply.members,
            _ => &mut [],
        }
    }
}

fn txn_headers(txn: &mut TxnResponse, visit: &mut dyn FnMut(&mut ResponseHeader)) {
    for ResponseOp { response } in &mut txn.responses {
        let header = match response {
            Some(response_op::Response::ResponseRange(reply)) => reply.header.as_mut(),
            Some(response_op::Response::ResponsePut(reply)) => reply.header.as_mut(),
            Some(response_op::Response::ResponseDeleteRange(reply)) => reply.header.as_mut(),
            Some(response_op::Response::ResponseTxn(nested)) => {
                txn_headers(nested, visit);
                nested.header.as_mut()
            }
            None => None,
        };
        header.into_iter().for_each(&mut *visit);
    }
}

fn txn_kvs(txn: &mut TxnResponse, visit: &mut dyn FnMut(&mut KeyValue)) {
    for ResponseOp { response } in &mut txn.responses {
        match response {
            Some(response_op::Response::ResponseRange(reply)) => {
                reply.kvs.iter_mut().for_each(&mut *visit);
            }
            Some(response_op::Response::ResponsePut(reply)) => {
                reply.prev_kv.iter_mut().for_each(&mut *visit);
            }
            Some(response_op::Response::ResponseDeleteRange(reply)) => {
                reply.prev_kvs.iter_mut().for_each(&mut *visit);
            }
            Some(response_op::Response::ResponseTxn(nested)) => txn_kvs(nested, visit),
            None => {}
        }
    }
}
