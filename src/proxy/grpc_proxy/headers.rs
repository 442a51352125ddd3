//! Tracks the revision of the cluster from the headers of responses.
//!
//! A lower revision than before usually comes from a member that lags. It shows that the cluster
//! was restored or forced only with another cluster id, or in a linearizable response. Another
//! cluster id shows a restore at any revision.

use bytes::Bytes;
use fated_core::{
    apply::is_serializable,
    kernel::{Request, Response, StreamId},
    responses,
};
use fated_proto::etcdserverpb::{RangeRequest, ResponseHeader, WatchResponse, request_op};

use super::{Proxy, StepOutput};
use crate::requests::RequestPurpose;

impl Proxy {
    /// Stores the header if its revision is the highest so far, or if the cluster was set back.
    /// `floor` is the lowest revision that the response can otherwise have.
    pub(super) fn observe_header(
        &mut self,
        header: Option<&ResponseHeader>,
        floor: i64,
        out: &mut StepOutput<'_>,
    ) {
        let Some(header) = header.filter(|header| header.revision > 0) else {
            return;
        };
        let is_lower = header.revision < self.header.revision;
        // Requests that were sent before an earlier setback have a floor that no longer holds.
        let is_below = header.revision < floor && floor <= self.header.revision;
        if is_lower && !is_below && header.cluster_id == self.header.cluster_id {
            return;
        }
        let ids = [header.cluster_id, self.header.cluster_id];
        let is_other_cluster = ids[0] != ids[1] && !ids.contains(&0);
        (self.header, out.header) = (*header, *header);
        if is_lower || is_other_cluster {
            self.cache.clear();
            (self.watches).on_setback(is_other_cluster, &self.endpoints, out);
        }
    }

    /// Sends a linearizable read if a member has created a source below the highest revision.
    pub(super) fn verify_revision(
        &mut self,
        source: StreamId,
        response: &WatchResponse,
        out: &mut StepOutput<'_>,
    ) {
        let is_lower = |header: ResponseHeader| header.revision < self.header.revision;
        if response.created
            && response.header.is_some_and(is_lower)
            && let Some((credentials, key)) = self.watches.readable_key(source)
        {
            let read = Request::Range(RangeRequest {
                key: key.max(Bytes::from_static(b"\0")),
                count_only: true,
                ..RangeRequest::default()
            });
            (self.requests).send(
                RequestPurpose::Probe,
                credentials,
                read,
                &self.endpoints,
                out,
            );
        }
    }
}

/// Returns true if the response has at least the revision that the cluster had at the request.
pub(super) fn is_linearizable(request: &Request) -> bool {
    matches!(request, Request::Put(_) | Request::DeleteRange(_))
        || matches!(request, Request::Range(range) if !range.serializable)
}

/// Returns the first range of a serializable read. If it becomes linearizable, the whole read does.
pub(super) fn first_serializable_range(request: &mut Request) -> Option<&mut RangeRequest> {
    match request {
        Request::Range(range) if range.serializable => Some(range),
        Request::Txn(txn) if is_serializable(txn) => {
            let first = txn.success.iter_mut().chain(&mut txn.failure).next()?;
            match &mut first.request {
                Some(request_op::Request::RequestRange(range)) => Some(range),
                _ => None,
            }
        }
        _ => None,
    }
}

pub(super) fn response_header(response: &Response) -> Option<&ResponseHeader> {
    match response {
        Response::Range(item) => item.header.as_ref(),
        Response::Put(item) => item.header.as_ref(),
        Response::DeleteRange(item) => item.header.as_ref(),
        Response::Txn(item) => item.header.as_ref(),
        Response::Compact(item) => item.header.as_ref(),
        Response::LeaseGrant(item) => item.header.as_ref(),
        Response::LeaseRevoke(item) => item.header.as_ref(),
        Response::LeaseKeepAlive(item) => item.header.as_ref(),
        Response::LeaseTimeToLive(item) => item.header.as_ref(),
        // These responses are rare and their headers are not needed.
        Response::EncodedRange(_)
        | Response::RangeChunk(_)
        | Response::EncodedTxn(_)
        | Response::LeaseLeases(_)
        | responses!(Cluster | Maintenance | Snapshot | Auth | Internal) => None,
    }
}
