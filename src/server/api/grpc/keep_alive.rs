//! Fast path for keep-alive streams. It converts the bytes of a message directly to the bytes of
//! the response.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use fated_core::kernel::{ApiError, CallId, Credentials, Request, Response};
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

use crate::api::{
    Handle,
    handle::{Answer, LeaderRequirement},
    metrics::Counted,
    status,
};

/// State of one stream. Dropping it cancels the running call.
#[derive(Debug)]
pub(super) struct KeepAlives {
    handle: Handle,
    credentials: Credentials,
    counted: Counted,
    bytes_max: usize,
    /// Running call, and the lease that it renews.
    call: Option<CallId>,
    lease: i64,
    /// Present if the client requires a leader.
    leader: Option<LeaderRequirement>,
}

/// Converts the core's response. An expired lease gives a response with a TTL of 0, not an error.
pub(super) fn answer_of(answer: Answer, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
    match answer {
        Ok(Response::LeaseKeepAlive(answer)) => Ok(answer),
        Ok(_) => Err(status::mismatch()),
        Err(ApiError::LeaseNotFound) => Ok(LeaseKeepAliveResponse {
            id,
            ..Default::default()
        }),
        Err(error) => Err(status::of(error)),
    }
}

/// Returns the status for an error on the client's request stream, and counts the failure unless
/// the client has cancelled the stream.
pub(super) fn broken(handle: &Handle, error: &Status) -> Status {
    if error.code() != Code::Cancelled {
        let rpcs = handle.instruments().rpcs();
        rpcs.on_broken_stream("lease-keepalive");
    }
    status::of_inbound(error)
}

impl KeepAlives {
    /// Creates a stream that uses these credentials.
    pub fn new(
        handle: Handle,
        credentials: Credentials,
        counted: Counted,
        bytes_max: usize,
    ) -> Self {
        Self {
            handle,
            credentials,
            counted,
            bytes_max,
            call: None,
            lease: 0,
            leader: None,
        }
    }

    fn end_with(&mut self, status: &Status) -> HeaderMap {
        let trailers = framing::ended(status);
        self.counted.end(&trailers);
        trailers
    }

    /// Returns tonic's error for bytes that are not a message, so that both paths return the same
    /// status.
    fn fault(&self, bytes: &[u8]) -> Option<Status> {
        let body = Full::new(Bytes::copy_from_slice(bytes));
        let decoder = ProstCodec::<LeaseKeepAliveResponse, LeaseKeepAliveRequest>::raw_decoder(
            Default::default(),
        );
        let mut messages = Streaming::new_request(decoder, body, None, Some(self.bytes_max));
        messages.message().now_or_never()?.err()
    }

    fn odd(&mut self, bytes: &[u8]) -> HeaderMap {
        let fault = self.fault(bytes);
        let fault = fault.unwrap_or_else(|| Status::internal("a message that cannot be read"));
        self.end_with(&broken(&self.handle, &fault))
    }
}

impl StreamHandler<super::Plan> for KeepAlives {
    fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    fn begin(&mut self, end: Arc<dyn StreamCloser<ApiError>>) {
        if self.credentials.require_leader {
            self.leader = self.handle.require_leader(end);
        }
    }

    fn fail(&mut self, error: ApiError) -> HeaderMap {
        self.end_with(&status::of(error))
    }

    fn ask(
        &mut self,
        message: &[u8],
        listener: &Arc<dyn ResponseSink<Response, ApiError>>,
    ) -> Result<(), HeaderMap> {
        self.counted.received(message.len());
        let Ok(request) = LeaseKeepAliveRequest::decode(message) else {
            let mut framed = BytesMut::new();
            put_prefix(&mut framed, message.len());
            framed.extend_from_slice(message);
            return Err(self.odd(&framed));
        };
        self.lease = request.id;
        let request = Request::LeaseKeepAlive(request);
        let listener = Arc::clone(listener);
        let asked = self.handle.ask(self.credentials.clone(), request, listener);
        self.call = Some(asked.map_err(|error| self.end_with(&status::of(error)))?);
        Ok(())
    }

    fn tell(&mut self, answer: Answer, out: &mut BytesMut) -> Result<(), HeaderMap> {
        self.call = None;
        let answer = answer_of(answer, self.lease).map_err(|status| self.end_with(&status))?;
        let length = answer.encoded_len();
        put_prefix(out, length);
        // Encoding into a slice is faster than into a buffer that may grow.
        let start = out.len();
        out.resize(start + length, 0);
        let mut free = &mut out[start..];
        answer.encode(&mut free).expect("there is as much free");
        self.counted.sent(length);
        Ok(())
    }

    fn end(&mut self, rest: &[u8]) -> HeaderMap {
        if !rest.is_empty() {
            return self.odd(rest);
        }
        let trailers = framing::well();
        self.counted.end(&trailers);
        trailers
    }
}

impl Drop for KeepAlives {
    fn drop(&mut self) {
        if let Some(call) = self.call {
            self.handle.cancel(call);
        }
    }
}
