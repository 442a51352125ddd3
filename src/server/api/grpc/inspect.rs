//! Inspect service: summarizes the stored keys by prefix.

use fated_core::kernel::Request;
use fated_proto::fated::inspect::{PrefixesRequest, PrefixesResponse, inspect_server::Inspect};
use tonic::Request as Incoming;

use super::{CoreService, GrpcResult, grpc_response};

#[tonic::async_trait]
impl Inspect for CoreService {
    async fn prefixes(&self, incoming: Incoming<PrefixesRequest>) -> GrpcResult<PrefixesResponse> {
        grpc_response!(self.call(incoming, Request::Prefixes).await, Prefixes)
    }
}
