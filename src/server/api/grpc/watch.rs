//! Watch service. Each client stream corresponds to one stream of the core.

use fated_core::{kernel::ApiError, watch::EXPIRED_TOKEN_FILTER};
use fated_proto::etcdserverpb::{
    WatchRequest, WatchResponse, watch_request::RequestUnion, watch_server::Watch,
};
use opentelemetry::Context;
use tokio_stream::Empty;
use tonic::{Code, Request as Incoming, Status, Streaming};

use super::{CoreService, GrpcResult, unary::BodyOverride};
use crate::api::{
    login::CachedCredentials,
    metrics::RpcMetrics,
    status,
    streams::{StreamBody, StreamRequests},
    trace,
};

#[tonic::async_trait]
impl Watch for CoreService {
    type WatchStream = Empty<Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        incoming: Incoming<Streaming<WatchRequest>>,
    ) -> GrpcResult<Self::WatchStream> {
        let credentials = self.cached_credentials(&incoming)?;
        let opened = self.handle.open_stream(credentials.current());
        let (requests, items) = opened.map_err(status::from_error)?;
        let rpcs = self.handle.instruments().rpcs().clone();
        let trace_context = Context::current();
        tokio::spawn(fated_http2::throttle(Box::pin(forward(
            incoming.into_inner(),
            requests,
            credentials,
            rpcs,
            trace_context,
        ))));
        Ok(BodyOverride::streaming(StreamBody::new(items)))
    }
}

/// Forwards requests to the core until the client closes its sending side. The client may still
/// receive events after that. If it disconnects, the response body is dropped, which closes the
/// stream.
async fn forward(
    mut inbound: Streaming<WatchRequest>,
    requests: StreamRequests,
    credentials: CachedCredentials,
    rpcs: RpcMetrics,
    trace_context: Context,
) {
    loop {
        match inbound.message().await {
            Ok(Some(mut request)) => {
                if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union {
                    trace::watch(&trace_context, create);
                    // From a client, this number is an unknown filter, which has no effect.
                    create
                        .filters
                        .retain(|filter| *filter != EXPIRED_TOKEN_FILTER);
                    if credentials.is_expired() {
                        create.filters.push(EXPIRED_TOKEN_FILTER);
                    }
                }
                requests.send(request);
            }
            Ok(None) => return,
            Err(error) if error.code() == Code::Cancelled => {
                return requests.fail(status::from_error(ApiError::WatchCanceled));
            }
            Err(error) => {
                rpcs.on_stream_failure("watch");
                return requests.fail(status::from_request_error(&error));
            }
        }
        // Yield after each request, so that a fast client cannot fill the event queue.
        tokio::task::yield_now().await;
    }
}
