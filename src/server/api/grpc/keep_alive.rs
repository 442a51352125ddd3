//! Fast path for keep-alive streams. It converts the bytes of a message directly to the bytes of
//! the response.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use fated_core::kernel::{ApiError, CallId, Request, Response};
use fated_http2::{
    ResponseSink, StreamCloser, StreamHandler,
    framing::{self, put_prefix},
};
use fated_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use futures_util::FutureExt;
use http::HeaderMap;
use http_body_util::Full;
use prost::Message;
use tonic::{Code, Status, Streaming};
use tonic_prost::ProstCodec;

use super::renewal_queue::RenewalQueue;
use crate::api::{
    Handle,
    handle::{CallResult, StreamRegistration},
    login::CachedCredentials,
    metrics::CallMetrics,
    shares::{ClientShare, SharedPermit},
    status,
};

/// Size in bytes above which a message waits for earlier renewals, because `try_reserve` may decode
/// it many times. A request without unknown fields has at most 11 bytes.
const PIPELINED_BYTES_MAX: usize = 64;

/// State of one stream. Dropping it cancels the running call that has no permit.
#[derive(Debug)]
pub(super) struct KeepAliveHandler {
    handle: Handle,
    credentials: CachedCredentials,
    call_metrics: CallMetrics,
    bytes_max: usize,
    /// Running call that has no permit. It belongs to the oldest unanswered message.
    call: Option<CallId>,
    /// Ids of the leases of the unanswered messages.
    leases: RenewalQueue<i64>,
    /// Permit that `try_reserve` has acquired for the next message.
    permit: Option<SharedPermit>,
    /// Ends the stream when the member stops or loses a required leader.
    registration: Option<StreamRegistration>,
}

/// Holds the permit of a renewal until the core replies.
#[derive(Debug)]
struct PermitSink {
    listener: Arc<dyn ResponseSink<Response, ApiError>>,
    _permit: SharedPermit,
}

impl ResponseSink<Response, ApiError> for PermitSink {
    fn on_response(&self, response: CallResult) {
        self.listener.on_response(response);
    }
}

/// Converts the core's response. An expired lease gives a response with a TTL of 0, not an error.
pub(super) fn to_response(response: CallResult, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
    match response {
        Ok(Response::LeaseKeepAlive(response)) => Ok(response),
        Ok(_) => Err(status::unexpected_response()),
        Err(ApiError::LeaseNotFound) => Ok(LeaseKeepAliveResponse {
            id,
            ..Default::default()
        }),
        Err(error) => Err(status::from_error(error)),
    }
}

/// Returns the status for an error on the client's request stream, and counts the failure unless
/// the client has cancelled the stream.
pub(super) fn stream_failure(handle: &Handle, error: &Status) -> Status {
    if error.code() != Code::Cancelled {
        let rpcs = handle.instruments().rpcs();
        rpcs.on_stream_failure("lease-keepalive");
    }
    status::from_request_error(error)
}

impl KeepAliveHandler {
    /// Creates a stream that uses these credentials.
    pub fn new(
        handle: Handle,
        share: &Arc<ClientShare>,
        credentials: CachedCredentials,
        call_metrics: CallMetrics,
        bytes_max: usize,
    ) -> Self {
        Self {
            handle,
            credentials,
            call_metrics,
            bytes_max,
            call: None,
            leases: RenewalQueue::new(share),
            permit: None,
            registration: None,
        }
    }

    fn end_with(&mut self, status: &Status) -> HeaderMap {
        let trailers = framing::status_trailers(status);
        self.call_metrics.end(&trailers);
        trailers
    }

    /// Returns tonic's error for bytes that are not a message, so that both paths return the same
    /// status.
    fn decode_error(&self, bytes: &[u8]) -> Option<Status> {
        let body = Full::new(Bytes::copy_from_slice(bytes));
        let decoder = ProstCodec::<LeaseKeepAliveResponse, LeaseKeepAliveRequest>::raw_decoder(
            Default::default(),
        );
        let mut messages = Streaming::new_request(decoder, body, None, Some(self.bytes_max));
        messages.message().now_or_never()?.err()
    }

    fn reject_message(&mut self, bytes: &[u8]) -> HeaderMap {
        let decode_error = self.decode_error(bytes);
        let decode_error =
            decode_error.unwrap_or_else(|| Status::internal("cannot decode the message"));
        self.end_with(&stream_failure(&self.handle, &decode_error))
    }
}

impl StreamHandler<super::FastPathPlan> for KeepAliveHandler {
    fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    fn begin(&mut self, end: Arc<dyn StreamCloser<ApiError>>) {
        self.registration = self
            .handle
            .register_stream(end, self.credentials.current().require_leader);
    }

    fn fail(&mut self, error: ApiError) -> HeaderMap {
        self.end_with(&status::from_error(error))
    }

    fn try_reserve(&mut self, message: &[u8]) -> bool {
        // An invalid message ends the stream, so it waits for the earlier responses.
        if message.len() > PIPELINED_BYTES_MAX || LeaseKeepAliveRequest::decode(message).is_err() {
            return false;
        }
        self.permit = self.leases.try_acquire(&self.handle);
        self.permit.is_some()
    }

    fn on_message(
        &mut self,
        message: &[u8],
        listener: &Arc<dyn ResponseSink<Response, ApiError>>,
    ) -> Result<(), HeaderMap> {
        self.call_metrics.received(message.len());
        let Ok(request) = LeaseKeepAliveRequest::decode(message) else {
            let mut framed = BytesMut::new();
            put_prefix(&mut framed, message.len());
            framed.extend_from_slice(message);
            return Err(self.reject_message(&framed));
        };
        self.leases.push(request.id);
        let request = Request::LeaseKeepAlive(request);
        let is_oldest = self.permit.is_none();
        let mut listener = Arc::clone(listener);
        if let Some(permit) = self.permit.take() {
            listener = Arc::new(PermitSink {
                listener,
                _permit: permit,
            });
        }
        let result = self
            .handle
            .call_with_sink(self.credentials.current(), request, listener);
        let call = result.map_err(|error| self.end_with(&status::from_error(error)))?;
        if is_oldest {
            self.call = Some(call);
        }
        Ok(())
    }

    fn encode_response(
        &mut self,
        response: CallResult,
        out: &mut BytesMut,
    ) -> Result<(), HeaderMap> {
        self.call = None;
        let lease = self.leases.pop().expect("each response has a message");
        let response = to_response(response, lease).map_err(|status| self.end_with(&status))?;
        let length = response.encoded_len();
        put_prefix(out, length);
        // Encoding into a slice is faster than into a buffer that may grow.
        let start = out.len();
        out.resize(start + length, 0);
        let mut free = &mut out[start..];
        response
            .encode(&mut free)
            .expect("the buffer has the encoded length");
        self.call_metrics.sent(length);
        Ok(())
    }

    fn end(&mut self, rest: &[u8]) -> HeaderMap {
        if !rest.is_empty() {
            return self.reject_message(rest);
        }
        let trailers = framing::ok_trailers();
        self.call_metrics.end(&trailers);
        trailers
    }
}

impl Drop for KeepAliveHandler {
    fn drop(&mut self) {
        if let Some(call) = self.call {
            self.handle.cancel(call);
        }
    }
}
