//! Inspect service: summarizes the stored keys by prefix.

use fated_core::kernel::Request;
use fated_proto::fated::inspect::{PrefixesRequest, PrefixesResponse, inspect_server::Inspect};
use tonic::Request as Incoming;

use super::{Answer, Api, answered};

#[tonic::async_trait]
impl Inspect for Api {
    async fn prefixes(&self, incoming: Incoming<PrefixesRequest>) -> Answer<PrefixesResponse> {
        answered!(self.call(incoming, Request::Prefixes).await, Prefixes)
    }
}
