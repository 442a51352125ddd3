//! Lease service: grants, revocations and keep-alives.

use bytes::Bytes;
use fated_core::kernel::Request;
use fated_http2::framing;
use fated_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, lease_server::Lease,
};
use futures_util::stream::unfold;
use http_body_util::StreamBody;
use hyper::body::Frame;
use tokio_stream::Empty;
use tonic::{Request as Incoming, Status, Streaming};

use super::{
    CoreService, GrpcResult, grpc_response, keep_alive,
    leader_loss::LeaderLoss,
    unary::{self, BodyOverride},
};
use crate::api::{login::CachedCredentials, status};

#[tonic::async_trait]
impl Lease for CoreService {
    type LeaseKeepAliveStream = Empty<Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_grant(
        &self,
        incoming: Incoming<LeaseGrantRequest>,
    ) -> GrpcResult<LeaseGrantResponse> {
        grpc_response!(self.call(incoming, Request::LeaseGrant).await, LeaseGrant)
    }

    async fn lease_revoke(
        &self,
        incoming: Incoming<LeaseRevokeRequest>,
    ) -> GrpcResult<LeaseRevokeResponse> {
        grpc_response!(self.call(incoming, Request::LeaseRevoke).await, LeaseRevoke)
    }

    async fn lease_keep_alive(
        &self,
        incoming: Incoming<Streaming<LeaseKeepAliveRequest>>,
    ) -> GrpcResult<Self::LeaseKeepAliveStream> {
        let credentials = self.cached_credentials(&incoming)?;
        let keep_alives = KeepAliveStream {
            leader_loss: LeaderLoss::new(&self.handle, &credentials.current()),
            credentials,
            api: self.clone(),
            inbound: incoming.into_inner(),
            ended: false,
        };
        // The body requests the next message when it is polled, so no response is computed before
        // the client can take it.
        let frames = unfold(keep_alives, KeepAliveStream::next);
        Ok(BodyOverride::streaming(StreamBody::new(frames)))
    }

    async fn lease_time_to_live(
        &self,
        incoming: Incoming<LeaseTimeToLiveRequest>,
    ) -> GrpcResult<LeaseTimeToLiveResponse> {
        let response = self.call(incoming, Request::LeaseTimeToLive).await;
        grpc_response!(response, LeaseTimeToLive)
    }

    async fn lease_leases(
        &self,
        incoming: Incoming<LeaseLeasesRequest>,
    ) -> GrpcResult<LeaseLeasesResponse> {
        grpc_response!(self.call(incoming, Request::LeaseLeases).await, LeaseLeases)
    }
}

/// State of a keep-alive stream on the slow path, from the JSON gateway or with tracing.
struct KeepAliveStream {
    api: CoreService,
    credentials: CachedCredentials,
    inbound: Streaming<LeaseKeepAliveRequest>,
    leader_loss: LeaderLoss,
    ended: bool,
}

impl KeepAliveStream {
    /// Returns the next response or the trailers. Messages are handled one at a time, in order.
    async fn next(mut self) -> Option<(Result<Frame<Bytes>, Status>, Self)> {
        if self.ended {
            return None;
        }
        let next = renew_next(&self.api, &self.credentials, &mut self.inbound);
        let response = tokio::select! {
            biased;
            error = self.leader_loss.error() => Err(status::from_error(error)),
            response = next => response,
        };
        let frame = match response {
            Ok(Some(response)) => Frame::data(unary::framed(&response)),
            Ok(None) => {
                self.ended = true;
                Frame::trailers(framing::ok_trailers())
            }
            Err(status) => {
                self.ended = true;
                Frame::trailers(framing::status_trailers(&status))
            }
        };
        Some((Ok(frame), self))
    }
}

/// Receives and answers the next message. Returns `None` if the client has sent its last one.
async fn renew_next(
    api: &CoreService,
    credentials: &CachedCredentials,
    inbound: &mut Streaming<LeaseKeepAliveRequest>,
) -> Result<Option<LeaseKeepAliveResponse>, Status> {
    let received = inbound.message().await;
    let received = received.map_err(|error| keep_alive::stream_failure(&api.handle, &error));
    let Some(request) = received? else {
        return Ok(None);
    };
    let id = request.id;
    let call = Request::LeaseKeepAlive(request);
    let response = api.handle.call(credentials.current(), call).await;
    keep_alive::to_response(response, id).map(Some)
}
