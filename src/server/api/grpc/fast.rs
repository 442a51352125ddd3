//! Fast path for calls of the KV and Lease services. It converts the bytes of a message directly to
//! the bytes of the response, without an HTTP request or response. Keep-alive streams use a similar
//! path.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use fated_core::kernel::{ApiError, Credentials, Request};
use fated_http2::{
    Reply, RequestHeader, StreamHandler,
    framing::{PREFIX_BYTES, grpc_timeout},
};
use fated_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, TxnRequest,
};
use http::Method;
use prost::Message;
use tonic::Status;

use super::{
    CoreService, GrpcServices, keep_alive::KeepAliveHandler, kv::ReadResponse, message,
    txn_codec::is_wide, unary,
};
use crate::api::{
    Handle,
    client::RemoteClient,
    estimates,
    large::EncodedMessage,
    login::CachedCredentials,
    metrics::{CallMetrics, FastPathMetrics},
    response_permits::{self, PermitClass, ResponsePermit, ResponsePermits},
    shares::ClientShare,
    slow::{self, WaitTimer, waits::WaitKind},
    status,
};

/// Properties of a call on the fast path, read from its headers. A connection reuses the plan for
/// all calls that repeat the header block.
#[derive(Debug)]
pub struct FastPathPlan {
    action: FastPathMethod,
    credentials: CachedCredentials,
    timeout: Option<Duration>,
    metrics: FastPathMetrics,
}

impl fated_http2::CallPlan for FastPathPlan {
    type Response = fated_core::kernel::Response;
    type Error = fated_core::kernel::ApiError;
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FastPathMethod {
    Range,
    Put,
    Txn,
    DeleteRange,
    LeaseGrant,
    LeaseRevoke,
    KeepAlive,
}

impl GrpcServices {
    /// Returns a plan if a call with these headers may take the fast path.
    pub fn plan(&self, header: &RequestHeader, client: &RemoteClient) -> Option<FastPathPlan> {
        let path = header.uri.path();
        let action = match path {
            "/etcdserverpb.KV/Range" => FastPathMethod::Range,
            "/etcdserverpb.KV/Put" => FastPathMethod::Put,
            "/etcdserverpb.KV/Txn" => FastPathMethod::Txn,
            "/etcdserverpb.KV/DeleteRange" => FastPathMethod::DeleteRange,
            "/etcdserverpb.Lease/LeaseGrant" => FastPathMethod::LeaseGrant,
            "/etcdserverpb.Lease/LeaseRevoke" => FastPathMethod::LeaseRevoke,
            "/etcdserverpb.Lease/LeaseKeepAlive" => FastPathMethod::KeepAlive,
            _ => return None,
        };
        if header.method != Method::POST || header.headers.contains_key("grpc-encoding") {
            return None;
        }
        let timeout = grpc_timeout(&header.headers);
        if timeout == Some(Duration::ZERO) {
            return None; // The slow path rejects the call.
        }
        let logins = self.api.handle.logins();
        Some(FastPathPlan {
            action,
            credentials: logins.cached_credentials(&header.headers, client).ok()?,
            timeout,
            metrics: self.rpcs().fast_path(path, &header.headers)?,
        })
    }

    /// Returns the handler for a keep-alive stream, or `None` for other calls. The timeout of the
    /// call is ignored, as on the slow path, where it applies only to the response headers, which
    /// are sent at once.
    pub(in crate::api) fn stream_handler(
        &self,
        plan: &FastPathPlan,
        share: &Arc<ClientShare>,
    ) -> Option<Box<dyn StreamHandler<FastPathPlan>>> {
        match plan.action {
            FastPathMethod::Range
            | FastPathMethod::Put
            | FastPathMethod::Txn
            | FastPathMethod::DeleteRange
            | FastPathMethod::LeaseGrant
            | FastPathMethod::LeaseRevoke => None,
            FastPathMethod::KeepAlive => Some(Box::new(KeepAliveHandler::new(
                self.api.handle.clone(),
                share,
                plan.credentials.clone(),
                plan.metrics.open(),
                self.bytes_max,
            ))),
        }
    }

    /// Serves a unary call. Returns the message if it is invalid or too large, and the call then
    /// takes the slow path.
    pub fn begin(
        &self,
        plan: &FastPathPlan,
        message: Bytes,
        permits: &ResponsePermits,
    ) -> Result<impl Future<Output = (Reply, Option<ResponsePermit>)> + Send + use<>, Bytes> {
        if message.len() > self.bytes_max {
            return Err(message);
        }
        let call = match plan.action {
            FastPathMethod::Range => RangeRequest::decode(message.clone()).map(UnaryRequest::Range),
            FastPathMethod::Put => PutRequest::decode(message.clone()).map(UnaryRequest::Put),
            FastPathMethod::Txn if is_wide(&message) => return Err(message),
            FastPathMethod::Txn => TxnRequest::decode(message.clone()).map(UnaryRequest::Txn),
            FastPathMethod::DeleteRange => {
                DeleteRangeRequest::decode(message.clone()).map(UnaryRequest::DeleteRange)
            }
            FastPathMethod::LeaseGrant => {
                LeaseGrantRequest::decode(message.clone()).map(UnaryRequest::LeaseGrant)
            }
            FastPathMethod::LeaseRevoke => {
                LeaseRevokeRequest::decode(message.clone()).map(UnaryRequest::LeaseRevoke)
            }
            FastPathMethod::KeepAlive => return Err(message), // Served by `stream_handler`.
        };
        let Ok(call) = call else { return Err(message) };
        let call_metrics = plan.metrics.begin(message.len());
        let (api, credentials, timeout) =
            (self.api.clone(), plan.credentials.current(), plan.timeout);
        let permits = permits.clone();
        let memory_bytes = match &call {
            UnaryRequest::Txn(txn) => message.len() + estimates::txn_parts_bytes(txn),
            _ => message.len(),
        };
        // Boxed here, because each caller that wraps the future would copy its 3 KB.
        Ok(Box::pin(async move {
            let _charge = estimates::charge_request(memory_bytes);
            // Pinned in place, so that this future contains it only once.
            let future = pin!(async {
                let class = call.permit_class();
                let is_waiting = class.is_some_and(|class| permits.is_exhausted(class));
                let timer = is_waiting.then(|| Box::new(call.wait_timer(&api.handle)));
                let permit = permits.wait(class, api.handle.large_reads()).await;
                if let Some(timer) = timer {
                    timer.end_behind_calls();
                }
                (api.respond(credentials, call).await, permit)
            });
            let (response, permit) = match timeout {
                None => future.await,
                Some(timeout) => tokio::time::timeout(timeout, future)
                    .await
                    .unwrap_or_else(|_| {
                        (Err(status::from_error(ApiError::DeadlineExceeded)), None)
                    }),
            };
            (reply(call_metrics, response), permit)
        }))
    }
}

enum UnaryRequest {
    Range(RangeRequest),
    Put(PutRequest),
    Txn(TxnRequest),
    DeleteRange(DeleteRangeRequest),
    LeaseGrant(LeaseGrantRequest),
    LeaseRevoke(LeaseRevokeRequest),
}

impl UnaryRequest {
    /// Starts to measure the wait for the earlier responses of the connection.
    fn wait_timer(&self, handle: &Handle) -> WaitTimer {
        let (method, key) = match self {
            Self::Range(range) => (slow::RANGE, &range.key),
            Self::Put(put) => ("/etcdserverpb.KV/Put", &put.key),
            Self::DeleteRange(delete) => ("/etcdserverpb.KV/DeleteRange", &delete.key),
            // The calls for leases need no permit.
            Self::Txn(_) | Self::LeaseGrant(_) | Self::LeaseRevoke(_) => {
                ("/etcdserverpb.KV/Txn", &Bytes::new())
            }
        };
        WaitTimer::start(handle, WaitKind::Client, method, key.clone())
    }

    fn permit_class(&self) -> Option<PermitClass> {
        match self {
            Self::Range(request) => response_permits::range_class(request),
            Self::Put(request) => response_permits::put_class(request),
            Self::Txn(request) => response_permits::txn_class(request),
            Self::DeleteRange(request) => response_permits::delete_range_class(request),
            Self::LeaseGrant(_) | Self::LeaseRevoke(_) => None,
        }
    }
}

impl CoreService {
    async fn respond(&self, credentials: Credentials, call: UnaryRequest) -> Result<Reply, Status> {
        match call {
            UnaryRequest::Range(request) => {
                read_reply(self.execute_range(credentials, request).await?)
            }
            UnaryRequest::Put(request) => {
                unary::reply(&self.execute_put(credentials, request).await?)
            }
            UnaryRequest::Txn(request) => read_reply(self.execute_txn(credentials, request).await?),
            UnaryRequest::DeleteRange(request) => {
                unary::reply(&self.execute_delete_range(credentials, request).await?)
            }
            UnaryRequest::LeaseGrant(request) => {
                let response = self
                    .execute(credentials, Request::LeaseGrant(request))
                    .await;
                unary::reply(&message!(response, LeaseGrant)?)
            }
            UnaryRequest::LeaseRevoke(request) => {
                let response = self
                    .execute(credentials, Request::LeaseRevoke(request))
                    .await;
                unary::reply(&message!(response, LeaseRevoke)?)
            }
        }
    }
}

fn read_reply<T: Message + Default>(response: ReadResponse<T>) -> Result<Reply, Status> {
    match response {
        ReadResponse::Message(message) => unary::reply(&message),
        ReadResponse::Encoded(EncodedMessage::Whole(framed)) => Ok(Reply::Message(framed)),
        ReadResponse::Encoded(EncodedMessage::Pieces(body)) => {
            Ok(Reply::Response(Box::new(unary::response(body))))
        }
    }
}

fn reply(call_metrics: CallMetrics, reply: Result<Reply, Status>) -> Reply {
    match reply {
        Ok(Reply::Message(message)) => {
            call_metrics.complete_ok(message.len() - PREFIX_BYTES);
            Reply::Message(message)
        }
        Ok(Reply::Response(response)) => {
            Reply::Response(Box::new(call_metrics.end_with(*response)))
        }
        Err(status) => Reply::Response(Box::new(call_metrics.end_with(status.into_http()))),
    }
}
