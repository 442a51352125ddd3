//! HTTP/2 server (RFC 9113), optimized for many small calls.
//!
//! A general HTTP/2 library spends about half of the CPU time of a read request on features that
//! such calls do not need: header maps, streaming bodies, and several tasks and buffers for each
//! call. This implementation processes the frames of a connection directly in the read buffer. A
//! header block equal to the previous one is not decoded again. A unary call (`Serve::plan`) is
//! served without an HTTP request. A stream of small messages (`Serve::stream_handler`) needs no
//! task. All responses that are ready are sent with one write. Everything else becomes a `Request`
//! with a body and takes the slow path. General libraries also hide two things that this server
//! needs: header fields that they reject although etcd's clients send them, and the pings of a
//! client.
//!
//! `driver` reads frames and writes output. `frames` processes each frame. `state` is shared by the
//! driver and the response tasks. `answering` sends responses. `inbound` is the body of a request.
//! `handler` serves streams on the fast path. `deferred` stores calls of clients that do not read
//! their responses.
//!
//! Invariants:
//! - An invalid frame ends its stream or the connection with the error code of the RFC. No input
//!   causes a panic.
//! - Frames are always read. The memory used by one connection is bounded by its windows, by the
//!   length of a header block, and by the limits for clients that do not read (`CLIENT_*` in
//!   `limits`). Beyond them, the connection is closed with the reason.
//! - All other ready tasks run between two reads of one connection.

mod answering;
mod deferred;
mod driver;
mod frame;
mod frames;
pub mod framing;
mod handler;
mod hpack;
mod huffman;
mod inbound;
pub mod limits;
mod outbox;
mod ping_limit;
mod request_header;
mod state;
mod withdrawn;

use std::{fmt, future::Future, time::Duration};

use bytes::Bytes;
use http::{Request, Response};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::watch,
};
use tonic::body::Body;

pub use self::{
    deferred::DeferredBytes,
    handler::{ResponseSink, StreamCloser, StreamHandler},
    request_header::RequestHeader,
};

/// Connection preface sent by the client.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Flow-control window of one stream in bytes.
pub const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// Flow-control window of one connection in bytes.
pub const CONNECTION_WINDOW_BYTES: u32 = 4 * 1024 * 1024;

/// Information that a service derives once from the header of a call on the fast path.
pub trait CallPlan: Send + Sync + 'static {
    /// Response to one message of a stream, before its handler encodes it.
    type Response: fmt::Debug;
    /// Error that ends a stream.
    type Error: fmt::Debug;
}

/// Serves the requests of a connection.
pub trait Serve: Clone + Send + 'static {
    /// Prepared information for a call on the fast path.
    type Plan: CallPlan;
    /// Resource held until the response is sent or dropped.
    type Held: Send + 'static;

    /// Returns a plan if a call with this header may take the fast path. Equal headers must give
    /// equal plans during a connection.
    fn plan(&self, header: &RequestHeader) -> Option<Self::Plan>;

    /// Starts a unary call. Returns the message if the call must take the slow path.
    fn begin(
        &self,
        plan: &Self::Plan,
        message: Bytes,
    ) -> Result<impl Future<Output = (Reply, Self::Held)> + Send + 'static, Bytes>;

    /// Returns the handler of a streaming call on the fast path, or `None` for other calls.
    fn stream_handler(&self, plan: &Self::Plan) -> Option<Box<dyn StreamHandler<Self::Plan>>>;

    /// Serves a request on the slow path.
    fn answer(
        &self,
        request: Request<Body>,
    ) -> impl Future<Output = (Response<Body>, Self::Held)> + Send + 'static;

    /// Called when a client is disconnected with this reason.
    fn on_sent_away(&self, reason: &str);
}

/// Response to a call on the fast path.
#[derive(Debug)]
pub enum Reply {
    /// One message with its gRPC prefix. The status is OK.
    Message(Bytes),
    /// Any other response.
    Response(Box<Response<Body>>),
}

/// Limits and timeouts for connections.
#[derive(Clone, Debug)]
pub struct Rules {
    /// Maximum number of open calls per connection.
    pub streams_max: u32,
    /// Minimum interval between pings of a client.
    pub ping_apart_min: Duration,
    /// Idle time after which the server pings a client. `None` to send no pings.
    pub ping_after: Option<Duration>,
    /// Time that a client has to respond to a ping.
    pub ping_timeout: Duration,
    /// Size of the deferred calls of all connections.
    pub deferred: DeferredBytes,
}

/// A decoded request header and its plan.
#[derive(Debug)]
struct Prepared<P> {
    header: RequestHeader,
    plan: Option<P>,
}

/// Serves a connection until it is closed. `began` contains the bytes already read, which begin
/// with the preface. Once `stop` is true, running calls are completed and new ones are rejected.
pub async fn serve<S, V>(
    socket: S,
    began: Vec<u8>,
    service: V,
    rules: Rules,
    stop: watch::Receiver<bool>,
) where
    S: AsyncRead + AsyncWrite + Unpin,
    V: Serve,
{
    driver::Driver::new(socket, began, service, rules)
        .run(stop)
        .await;
}

#[cfg(test)]
mod tests;
