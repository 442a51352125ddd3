//! Cluster service: lists and changes the members.

use fated_core::kernel::Request;
use fated_proto::etcdserverpb::{
    MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, cluster_server::Cluster,
};
use tonic::Request as Incoming;

use super::{CoreService, GrpcResult, grpc_response};

#[tonic::async_trait]
impl Cluster for CoreService {
    async fn member_add(
        &self,
        incoming: Incoming<MemberAddRequest>,
    ) -> GrpcResult<MemberAddResponse> {
        grpc_response!(self.call(incoming, Request::MemberAdd).await, MemberAdd)
    }

    async fn member_remove(
        &self,
        incoming: Incoming<MemberRemoveRequest>,
    ) -> GrpcResult<MemberRemoveResponse> {
        grpc_response!(
            self.call(incoming, Request::MemberRemove).await,
            MemberRemove
        )
    }

    async fn member_update(
        &self,
        incoming: Incoming<MemberUpdateRequest>,
    ) -> GrpcResult<MemberUpdateResponse> {
        grpc_response!(
            self.call(incoming, Request::MemberUpdate).await,
            MemberUpdate
        )
    }

    async fn member_list(
        &self,
        incoming: Incoming<MemberListRequest>,
    ) -> GrpcResult<MemberListResponse> {
        grpc_response!(self.call(incoming, Request::MemberList).await, MemberList)
    }

    async fn member_promote(
        &self,
        incoming: Incoming<MemberPromoteRequest>,
    ) -> GrpcResult<MemberPromoteResponse> {
        grpc_response!(
            self.call(incoming, Request::MemberPromote).await,
            MemberPromote
        )
    }
}
