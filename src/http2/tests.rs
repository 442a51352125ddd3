//! Tests whole connections over a pipe, with a client that writes single frames and with hyper's
//! client.

mod handled;
mod raw;
mod rules;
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
};

use http::HeaderMap;
use http_body_util::{BodyExt, Full};
use hyper::body::Frame;

use super::{
    limits::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES},
    *,
};

/// Service that echoes requests. The path selects the behavior; see `answer` and `begin`.
#[derive(Clone, Default, Debug)]
struct Echo {
    short: Arc<AtomicUsize>,
    general: Arc<AtomicUsize>,
    /// Number of running calls.
    waiting: Arc<AtomicUsize>,
    asked: handled::Asked,
    ends: handled::Ends,
    /// Reasons sent to disconnected clients.
    sent_away: Arc<Mutex<Vec<String>>>,
}

/// Increments a counter until it is dropped.
#[derive(Debug)]
struct Counted(Arc<AtomicUsize>);

impl Counted {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(count))
    }
}

impl Drop for Counted {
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

impl Serve for Echo {
    type Plan = String;
    type Held = ();

    fn plan(&self, header: &RequestHeader) -> Option<String> {
        let path = header.uri.path();
        let short = path.starts_with("/short") || path.starts_with("/stream");
        short.then(|| path.to_owned())
    }

    fn begin(
        &self,
        plan: &String,
        message: Bytes,
    ) -> Result<impl Future<Output = (Reply, ())> + Send + 'static, Bytes> {
        if &message[..] == b"odd" {
            return Err(message);
        }
        self.short.fetch_add(1, Ordering::Relaxed);
        let counted = Counted::new(&self.waiting);
        let (waits, large) = (plan == "/short/wait", plan == "/short/large");
        Ok(async move {
            let _counted = counted;
            if waits {
                std::future::pending::<()>().await;
            }
            let answer = match large {
                true => framed(&vec![7; 100_000]),
                false => framed(&message),
            };
            (Reply::Message(answer), ())
        })
    }

    fn stream_handler(&self, plan: &String) -> Option<Box<dyn StreamHandler<String>>> {
        let handler = || handled::EchoHandler::new(&self.waiting, &self.asked, &self.ends);
        plan.starts_with("/stream")
            .then(|| Box::new(handler()) as _)
    }

    fn answer(
        &self,
        request: Request<Body>,
    ) -> impl Future<Output = (Response<Body>, ())> + Send + 'static {
        let answer = self.clone().general(request);
        async { (answer.await, ()) }
    }

    fn on_sent_away(&self, reason: &str) {
        self.sent_away.lock().unwrap().push(reason.to_owned());
    }
}

impl Echo {
    async fn general(self, request: Request<Body>) -> Response<Body> {
        self.general.fetch_add(1, Ordering::Relaxed);
        let _counted = Counted::new(&self.waiting);
        match request.uri().path() {
            "/wait" => std::future::pending().await,
            "/early" => Response::new(Body::new(Full::new(Bytes::from_static(b"early")))),
            "/broken" => Response::new(Body::new(Breaks)),
            "/large" => Response::new(Body::new(Full::new(Bytes::from(vec![7; 3_000_000])))),
            _ => {
                let mut response = Response::new(Body::new(Trailing(request.into_body())));
                let value = http::HeaderValue::from_static("b");
                response.headers_mut().insert("a", value);
                response
            }
        }
    }
}

/// Body that appends trailers.
struct Trailing(Body);

impl hyper::body::Body for Trailing {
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
struct Breaks;

impl hyper::body::Body for Breaks {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        Poll::Ready(Some(Err(tonic::Status::internal("it broke"))))
    }
}

fn rules() -> Rules {
    Rules {
        streams_max: 100,
        ping_apart_min: Duration::from_secs(5),
        ping_after: None,
        ping_timeout: Duration::from_secs(5),
        deferred: DeferredBytes::default(),
    }
}
