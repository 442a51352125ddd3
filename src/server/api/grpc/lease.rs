//! Lease service: grants, revocations and keep-alives.

use std::{
    future::poll_fn,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use fated_core::kernel::{ApiError, Request};
use fated_http2::framing;
use fated_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, lease_server::Lease,
};
use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::unfold};
use http_body_util::StreamBody;
use hyper::body::Frame;
use tokio_stream::Empty;
use tonic::{Request as Incoming, Status, Streaming};

use super::{
    CoreService, GrpcResult, grpc_response, keep_alive,
    leader_loss::LeaderLoss,
    renewal_queue::RenewalQueue,
    unary::{self, BodyOverride},
};
use crate::api::{
    Handle,
    handle::CallResult,
    login::CachedCredentials,
    shares::{ClientShare, SharedPermit},
    status,
};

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
            pipeline: RenewalPipeline {
                handle: self.handle.clone(),
                credentials,
                inbound: incoming.into_inner(),
                received: Poll::Pending,
                calls: RenewalQueue::new(&ClientShare::current()),
            },
            ended: false,
        };
        // The body requests messages when it is polled, so no renewal starts while a response waits
        // for the client.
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
    pipeline: RenewalPipeline,
    leader_loss: LeaderLoss,
    ended: bool,
}

impl KeepAliveStream {
    /// Returns the next response or the trailers.
    async fn next(mut self) -> Option<(Result<Frame<Bytes>, Status>, Self)> {
        if self.ended {
            return None;
        }
        let next = poll_fn(|cx| self.pipeline.poll_response(cx));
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

/// Runs the renewals of a stream concurrently, and returns their responses in order.
struct RenewalPipeline {
    handle: Handle,
    credentials: CachedCredentials,
    inbound: Streaming<LeaseKeepAliveRequest>,
    /// Message, error or end of `inbound` that waits for earlier renewals.
    received: Poll<Option<Result<LeaseKeepAliveRequest, Status>>>,
    /// Unanswered calls with the ids of their leases.
    calls: RenewalQueue<(i64, BoxFuture<'static, CallResult>)>,
}

impl RenewalPipeline {
    /// Returns the next response, or `None` if the client's last message has been answered.
    fn poll_response(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<LeaseKeepAliveResponse>, Status>> {
        loop {
            if self.received.is_pending() {
                self.received = self.inbound.poll_next_unpin(cx);
            }
            let Poll::Ready(Some(Ok(request))) = self.received else {
                break;
            };
            let permit = if self.calls.is_empty() {
                None
            } else if let Some(permit) = self.calls.try_acquire(&self.handle) {
                Some(permit)
            } else {
                break;
            };
            self.received = Poll::Pending;
            self.start_renewal(request, permit);
        }
        if let Some((id, call)) = self.calls.oldest_mut() {
            let result = ready!(call.poll_unpin(cx));
            let response = keep_alive::to_response(result, *id);
            self.calls.pop();
            return Poll::Ready(response.map(Some));
        }
        match &self.received {
            Poll::Ready(Some(Err(error))) => {
                Poll::Ready(Err(keep_alive::stream_failure(&self.handle, error)))
            }
            Poll::Ready(Some(Ok(_))) => unreachable!("an idle stream starts its next renewal"),
            Poll::Ready(None) => Poll::Ready(Ok(None)),
            Poll::Pending => Poll::Pending,
        }
    }

    fn start_renewal(&mut self, request: LeaseKeepAliveRequest, permit: Option<SharedPermit>) {
        let renewal = Request::LeaseKeepAlive(request);
        let mut call: BoxFuture<'static, CallResult> =
            Box::pin(self.handle.call(self.credentials.current(), renewal));
        if let Some(permit) = permit {
            // The task releases the permit also if the stream has ended or is not polled.
            let task = tokio::spawn(call.inspect(move |_| drop(permit)));
            call = Box::pin(task.map(|result| result.unwrap_or(Err(ApiError::Stopped))));
        }
        self.calls.push((request.id, call));
    }
}
