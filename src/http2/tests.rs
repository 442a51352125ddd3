//! Tests whole connections over a pipe, with a client that writes single frames and with hyper's
//! client.

mod handled;
mod raw;
mod rules;
mod sharing;
mod unread;
mod whole;

use std::{
    convert::Infallible,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Frame;
use tokio::sync::watch;
use tonic::body::Body;

use super::{
    limits::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES_MIN},
    *,
};

/// Service that echoes requests. The path selects the behavior; see `respond` and `begin`.
#[derive(Clone, Default, Debug)]
struct Echo {
    fast_calls: Arc<AtomicUsize>,
    slow_calls: Arc<AtomicUsize>,
    /// Number of running calls.
    waiting: Arc<AtomicUsize>,
    pending: handled::PendingMessages,
    ends: handled::Closers,
    /// Reasons sent to disconnected clients.
    disconnect_reasons: Arc<Mutex<Vec<String>>>,
}

/// Increments a counter until it is dropped.
#[derive(Debug)]
struct CallGuard(Arc<AtomicUsize>);

impl CallGuard {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(count))
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn framed(message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    [&[0][..], &length, message].concat().into()
}

impl CallPlan for String {
    type Response = ();
    type Error = ();
}

impl CallService for Echo {
    type Plan = String;
    type Permit = ();

    fn plan(&self, header: &RequestHeader) -> Option<String> {
        let path = header.uri.path();
        let is_fast = path.starts_with("/short") || path.starts_with("/stream");
        is_fast.then(|| path.to_owned())
    }

    fn begin(
        &self,
        plan: &String,
        message: Bytes,
    ) -> Result<impl Future<Output = (Reply, ())> + Send + 'static, Bytes> {
        if &message[..] == b"odd" {
            return Err(message);
        }
        self.fast_calls.fetch_add(1, Ordering::Relaxed);
        let counted = CallGuard::new(&self.waiting);
        let (waits, large) = (plan == "/short/wait", plan == "/short/large");
        Ok(async move {
            let _counted = counted;
            if waits {
                std::future::pending::<()>().await;
            }
            let response = match large {
                true => framed(&vec![7; 100_000]),
                false => framed(&message),
            };
            (Reply::Message(response), ())
        })
    }

    fn stream_handler(&self, plan: &String) -> Option<Box<dyn StreamHandler<String>>> {
        let handler = || handled::EchoHandler::new(&self.waiting, &self.pending, &self.ends);
        plan.starts_with("/stream")
            .then(|| Box::new(handler()) as _)
    }

    fn respond(
        &self,
        request: Request<Body>,
    ) -> impl Future<Output = (Response<Body>, ())> + Send + 'static {
        let response = self.clone().slow_path(request);
        async { (response.await, ()) }
    }

    fn is_urgent(&self, header: &RequestHeader) -> bool {
        header.uri.path() == "/urgent"
    }

    fn on_disconnect(&self, reason: &str) {
        self.disconnect_reasons
            .lock()
            .unwrap()
            .push(reason.to_owned());
    }
}

impl Echo {
    async fn slow_path(self, request: Request<Body>) -> Response<Body> {
        self.slow_calls.fetch_add(1, Ordering::Relaxed);
        let _counted = CallGuard::new(&self.waiting);
        match request.uri().path() {
            "/wait" => std::future::pending().await,
            "/early" => Response::new(Body::new(Full::new(Bytes::from_static(b"early")))),
            "/broken" => Response::new(Body::new(FailingBody)),
            "/large" => Response::new(Body::new(Full::new(Bytes::from(vec![7; 3_000_000])))),
            _ => {
                let mut response = Response::new(Body::new(TrailerBody(request.into_body())));
                let value = http::HeaderValue::from_static("b");
                response.headers_mut().insert("a", value);
                response
            }
        }
    }
}

/// Body that appends trailers.
struct TrailerBody(Body);

impl hyper::body::Body for TrailerBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let frame = std::task::ready!(Pin::new(&mut self.0).poll_frame(cx));
        if frame.is_some() {
            return Poll::Ready(frame);
        }
        self.0 = Body::empty();
        let mut trailers = HeaderMap::new();
        trailers.insert("end", http::HeaderValue::from_static("yes"));
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}

/// Body that returns an error.
struct FailingBody;

impl hyper::body::Body for FailingBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        Poll::Ready(Some(Err(tonic::Status::internal("it broke"))))
    }
}

fn config() -> ConnectionConfig {
    ConnectionConfig {
        streams_max: 100,
        ping_interval_min: Duration::from_secs(5),
        keepalive_interval: None,
        ping_timeout: Duration::from_secs(5),
        deferred: DeferredBytes::default(),
    }
}
