//! Serves gRPC calls on the slow path, from clients and from the JSON gateway.

use std::{sync::Arc, time::Duration};

use fated_core::kernel::ApiError;
use fated_http2::framing::grpc_timeout;
use http::{Request, Response};
use http_body_util::BodyExt;
use tonic::body::Body;
use tower::ServiceExt;

use super::{GrpcServices, SERVICE_NAMES, recipe::with_cleanup, unary::BodyOverride};
use crate::api::{
    estimates::{SMALL_REQUEST_BYTES, charge_messages},
    memory::MemoryCharge,
    status, upstream,
};

/// Calls that work on the whole store. An orderly stop waits for them.
const LONG_CALLS: [&str; 4] = [
    "/etcdserverpb.KV/Compact",
    "/etcdserverpb.Maintenance/Defragment",
    "/etcdserverpb.Maintenance/Hash",
    "/etcdserverpb.Maintenance/HashKV",
];

impl GrpcServices {
    /// Serves one call and updates its metrics.
    pub async fn call(self, request: Request<Body>) -> Response<Body> {
        let rpcs = self.rpcs().clone();
        rpcs.count(request, |request| self.respond(request)).await
    }

    async fn respond(self, request: Request<Body>) -> Response<Body> {
        // A call holds its request after the body is dropped.
        let charge = Arc::new(MemoryCharge::current());
        let request = request.map(|it| charge_messages(it, Arc::clone(&charge), self.bytes_max));
        let timeout = grpc_timeout(request.headers());
        let uri = request.uri().clone();
        let drain = self.api.handle.drain();
        let _work = LONG_CALLS.contains(&uri.path()).then(|| drain.work());
        if let Some(members) = self.api.handle.upstream()
            && upstream::is_forwarded_path(uri.path())
        {
            return upstream::forward(&**members, &self.api.handle, request).await;
        }
        let future = self.routes.oneshot(request);
        let Some(response) = with_timeout(timeout, future).await else {
            return status::from_error(ApiError::DeadlineExceeded).into_http();
        };
        let Ok(mut response) = response;
        status::reword_headers(response.headers_mut());
        status::add_unimplemented_text(response.headers_mut(), uri.path(), SERVICE_NAMES);
        let body_override = response.extensions_mut().remove::<BodyOverride>();
        if let Some(body) = body_override.and_then(BodyOverride::into_body) {
            *response.body_mut() = body;
        }
        if charge.bytes() <= SMALL_REQUEST_BYTES {
            return response;
        }
        // The task of a streamed response keeps the request, so the body owns its charge.
        response.map(|body| {
            Body::new(body.inspect_frame(move |_| {
                let _ = &charge;
            }))
        })
    }
}

async fn with_timeout<F: Future>(timeout: Option<Duration>, future: F) -> Option<F::Output> {
    match timeout {
        None => Some(future.await),
        // `tokio::time::timeout` would start the call.
        Some(timeout) if timeout.is_zero() => None,
        Some(timeout) => {
            with_cleanup(async { tokio::time::timeout(timeout, future).await.ok() }).await
        }
    }
}
