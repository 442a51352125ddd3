//! Interface between a connection and the application that serves its calls.

use std::{
    fmt,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response};
use tonic::body::Body;

use super::{DeferredBytes, RequestHeader, StreamHandler};

/// Information that a service derives once from the header of a call on the fast path.
pub trait CallPlan: Send + Sync + 'static {
    /// Response to one message of a stream, before its handler encodes it.
    type Response: fmt::Debug + Send;
    /// Error that ends a stream.
    type Error: fmt::Debug + Send;
}

/// Serves the requests of a connection.
pub trait CallService: Clone + Send + 'static {
    /// Prepared information for a call on the fast path.
    type Plan: CallPlan;
    /// Resource held until the response is sent or dropped.
    type Permit: Send + 'static;

    /// Returns a plan if a call with this header may take the fast path. Equal headers must give
    /// equal plans during a connection.
    fn plan(&self, header: &RequestHeader) -> Option<Self::Plan>;

    /// Starts a unary call. Returns the message if the call must take the slow path. The future is
    /// copied several times, so a large one should be boxed.
    fn begin(
        &self,
        plan: &Self::Plan,
        message: Bytes,
    ) -> Result<impl Future<Output = (Reply, Self::Permit)> + Send + 'static, Bytes>;

    /// Returns the handler of a streaming call on the fast path, or `None` for other calls.
    fn stream_handler(&self, plan: &Self::Plan) -> Option<Box<dyn StreamHandler<Self::Plan>>>;

    /// Serves a request on the slow path.
    fn respond(
        &self,
        request: Request<Body>,
    ) -> impl Future<Output = (Response<Body>, Self::Permit)> + Send + 'static;

    /// Returns true if a call on the slow path must start even while other calls are deferred.
    fn is_urgent(&self, _header: &RequestHeader) -> bool {
        false
    }

    /// Returns true if a client that pings too often is disconnected.
    fn limits_pings(&self) -> bool {
        true
    }

    /// Returns the time for which responses that are written may still be in transit. During a
    /// stop, the connection stays open that long unless the client closes it.
    fn delivery_time_left(&self) -> Duration {
        Duration::ZERO
    }

    /// Called when the client sends data during that time, such as a window update.
    fn on_delivery_progress(&self) {}

    /// Receives the estimated memory of the connection in bytes, before each read from the client
    /// and after responses have changed it. Returns a reason to close the connection.
    fn poll_memory(&self, _bytes: usize, _cx: &mut Context<'_>) -> Poll<&'static str> {
        Poll::Pending
    }

    /// Called when a client is disconnected with this reason.
    fn on_disconnect(&self, reason: &str);

    /// Called at most once during a stop, when the connection accepts no more calls, all its calls
    /// have started, and the unary ones on the fast path have ended.
    fn on_drained(&self) {}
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
pub struct ConnectionConfig {
    /// Maximum number of open calls per connection.
    pub streams_max: u32,
    /// Minimum interval between pings of a client.
    pub ping_interval_min: Duration,
    /// Idle time after which the server pings a client. `None` to send no pings.
    pub keepalive_interval: Option<Duration>,
    /// Time that a client has to respond to a ping.
    pub ping_timeout: Duration,
    /// Size of the deferred calls of all connections.
    pub deferred: DeferredBytes,
}

/// A decoded request header and its plan.
#[derive(Debug)]
pub(super) struct PreparedCall<P> {
    pub header: RequestHeader,
    pub plan: Option<P>,
    /// Estimated memory of `header` in bytes.
    pub memory_bytes: usize,
}
