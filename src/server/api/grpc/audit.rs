//! Audit service: returns the author of a revision.

use fated_core::kernel::Request;
use fated_proto::fated::audit::{RevisionRequest, RevisionResponse, audit_server::Audit};
use tonic::Request as Incoming;

use super::{Answer, Api, answered};

#[tonic::async_trait]
impl Audit for Api {
    async fn revision(&self, incoming: Incoming<RevisionRequest>) -> Answer<RevisionResponse> {
        answered!(self.call(incoming, Request::Revision).await, Revision)
    }
}
