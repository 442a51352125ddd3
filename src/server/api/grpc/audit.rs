//! Audit service: returns the author of a revision.

use fated_core::kernel::Request;
use fated_proto::fated::audit::{RevisionRequest, RevisionResponse, audit_server::Audit};
use tonic::Request as Incoming;

use super::{CoreService, GrpcResult, grpc_response};

#[tonic::async_trait]
impl Audit for CoreService {
    async fn revision(&self, incoming: Incoming<RevisionRequest>) -> GrpcResult<RevisionResponse> {
        grpc_response!(self.call(incoming, Request::Revision).await, Revision)
    }
}
