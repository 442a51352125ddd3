//! Builds the response of a unary call: the message with its prefix, encoded once into a buffer of
//! the exact size.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use fated_http2::{
    Reply,
    framing::{PREFIX_BYTES, check_length, put_prefix},
};
use http::{HeaderValue, Version, header::CONTENT_TYPE};
use prost::Message;
use tonic::{Status, body::Body};

/// Encodes a message as a reply for the fast path.
pub(super) fn reply(message: &impl Message) -> Result<Reply, Status> {
    let length = message.encoded_len();
    check_length(length)?;
    Ok(Reply::Message(frame_with_length(message, length)))
}

/// Encodes a message of less than 4 GiB with its gRPC prefix.
pub(super) fn framed(message: &impl Message) -> Bytes {
    frame_with_length(message, message.encoded_len())
}

fn frame_with_length(message: &impl Message, length: usize) -> Bytes {
    let mut out = Vec::with_capacity(PREFIX_BYTES + length);
    put_prefix(&mut out, length);
    message.encode_raw(&mut out);
    out.into()
}

/// Returns a gRPC response with this body.
pub fn response(body: Body) -> http::Response<Body> {
    let mut response = http::Response::new(body);
    *response.version_mut() = Version::HTTP_2;
    let kind = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}

/// Response extension with a body that replaces the one built by tonic.
#[derive(Clone)]
pub(super) struct BodyOverride(Arc<Mutex<Option<Body>>>);

impl BodyOverride {
    /// Returns a streaming response with this body.
    pub fn streaming<T>(
        body: impl hyper::body::Body<Data = Bytes, Error = Status> + Send + 'static,
    ) -> tonic::Response<tokio_stream::Empty<T>> {
        Self::attach(tokio_stream::empty(), Body::new(body))
    }

    /// Returns a response that has this body instead of the encoded `empty`.
    pub fn attach<T>(empty: T, body: Body) -> tonic::Response<T> {
        let mut response = tonic::Response::new(empty);
        let body_override = Self(Arc::new(Mutex::new(Some(body))));
        response.extensions_mut().insert(body_override);
        response
    }

    /// Returns the body, or `None` if it was already taken.
    pub fn into_body(self) -> Option<Body> {
        self.0.lock().expect("lock is not poisoned").take()
    }
}
