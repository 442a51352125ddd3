//! Metrics of RPCs with the names used by Go's gRPC servers: started and completed calls by method
//! and code, and messages and bytes in each direction.
//!
//! All methods are present with the value 0 from the start, because rates need an initial value.
//! Unknown paths are not counted, because clients could otherwise create any number of metrics.
//! Invariant: each started call is completed once: by its trailers, by an error in its headers, or
//! as cancelled if it is dropped.

mod body;
mod methods;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, OnceLock},
    time::Instant,
};

use http::{HeaderMap, Request, Response};
use opentelemetry::trace::FutureExt;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts, Registry,
};
use tonic::body::Body;

use self::{
    body::CountingBody,
    methods::{CODES, UNARY},
};
use super::{MetricsLevel, register};
use crate::api::trace::{Span, Tracer};

/// Maximum number of client versions that are counted by name. Further ones count as `other`.
const CLIENT_VERSIONS_MAX: usize = 64;
/// Length of such a version, which stays on the page of the metrics. Longer ones count as `other`.
const VERSION_BYTES_MAX: usize = 128;
/// Label for clients that send no version.
const CLIENT_UNKNOWN: &str = "unknown";
const OK: usize = 0;
const CANCELLED: usize = 1;
const UNKNOWN: usize = 2;

/// Metrics of the RPCs on the client port.
#[derive(Clone, Debug)]
pub(crate) struct RpcMetrics {
    shared: Arc<RpcCounters>,
}

#[derive(Debug)]
struct RpcCounters {
    methods: BTreeMap<String, Arc<MethodMetrics>>,
    received_bytes: IntCounter,
    sent_bytes: IntCounter,
    clients: IntCounterVec,
    versions: Mutex<BTreeMap<String, [IntCounter; 2]>>,
    failures: IntCounterVec,
    /// Tracer of all API threads.
    tracer: Arc<OnceLock<Tracer>>,
}

/// Metrics of one method.
#[derive(Debug)]
struct MethodMetrics {
    unary: bool,
    started: IntCounter,
    received: IntCounter,
    sent: IntCounter,
    /// Completed calls, indexed by status code. Added to `handled_family` at their first use.
    handled: [OnceLock<IntCounter>; CODES.len()],
    handled_family: IntCounterVec,
    labels: [String; 3],
    handling: Option<Histogram>,
}

impl MethodMetrics {
    /// Returns the counter of the calls that have ended with a status code.
    fn handled(&self, code: usize) -> &IntCounter {
        self.handled[code].get_or_init(|| {
            let [rpc_type, service, name] = self.labels.each_ref().map(String::as_str);
            (self.handled_family).with_label_values(&[rpc_type, service, name, CODES[code]])
        })
    }
}

/// A running call.
#[derive(Debug)]
struct ActiveCall {
    method: Arc<MethodMetrics>,
    start_time: Instant,
    ended: bool,
    span: Option<Span>,
}

impl RpcMetrics {
    pub(super) fn new(registry: &Registry, detail: MetricsLevel) -> Self {
        let metrics = Self::with_tracer(registry, detail, Arc::default());
        // As in etcd, each series exists from the start. Further threads only add to them.
        for method in metrics.shared.methods.values() {
            (0..CODES.len()).for_each(|code| _ = method.handled(code));
        }
        metrics
    }

    /// Creates the metrics of a further API thread in its registry.
    pub(super) fn for_thread(&self, registry: &Registry, detail: MetricsLevel) -> Self {
        Self::with_tracer(registry, detail, Arc::clone(&self.shared.tracer))
    }

    fn with_tracer(
        registry: &Registry,
        detail: MetricsLevel,
        tracer: Arc<OnceLock<Tracer>>,
    ) -> Self {
        let labels = ["grpc_type", "grpc_service", "grpc_method"];
        let vector = |name: &str, help: &str, labels: &[&str]| {
            let metric = IntCounterVec::new(Opts::new(name, help), labels);
            register(registry, metric.expect("valid metric and label names"))
        };
        let counter = |name, help| {
            let metric = IntCounter::new(name, help);
            register(registry, metric.expect("valid metric name"))
        };
        let started = vector("grpc_server_started_total", "RPCs started.", &labels);
        let help = "RPC messages received from clients.";
        let received = vector("grpc_server_msg_received_total", help, &labels);
        let help = "RPC messages sent to clients.";
        let sent = vector("grpc_server_msg_sent_total", help, &labels);
        let with_code = ["grpc_type", "grpc_service", "grpc_method", "grpc_code"];
        let help = "RPCs completed, by status code.";
        let handled = vector("grpc_server_handled_total", help, &with_code);
        let handling = (detail == MetricsLevel::Extensive).then(|| {
            let help = "Duration of RPCs.";
            let options = HistogramOpts::new("grpc_server_handling_seconds", help);
            let metric = HistogramVec::new(options, &labels).expect("valid metric and label names");
            register(registry, metric)
        });
        let methods = methods::all().into_iter().map(|method| {
            let (service, name) = (method.service.as_str(), method.name.as_str());
            let labels = [method.rpc_type, service, name];
            let metrics = MethodMetrics {
                unary: method.rpc_type == UNARY,
                started: started.with_label_values(&labels),
                received: received.with_label_values(&labels),
                sent: sent.with_label_values(&labels),
                handled: Default::default(),
                handled_family: handled.clone(),
                labels: labels.map(str::to_owned),
                handling: handling.as_ref().map(|all| all.with_label_values(&labels)),
            };
            (format!("/{service}/{name}"), Arc::new(metrics))
        });
        let help = "Client streams that failed.";
        let name = "etcd_network_server_stream_failures_total";
        let failures = vector(name, help, &["Type", "API"]);
        for (side, api) in [
            ("receive", "watch"),
            ("send", "watch"),
            ("receive", "lease-keepalive"),
            ("send", "lease-keepalive"),
        ] {
            failures.with_label_values(&[side, api]);
        }
        let shared = RpcCounters {
            methods: methods.collect(),
            received_bytes: counter(
                "etcd_network_client_grpc_received_bytes_total",
                "Bytes of messages that clients sent.",
            ),
            sent_bytes: counter(
                "etcd_network_client_grpc_sent_bytes_total",
                "Bytes of messages that were sent to clients.",
            ),
            clients: vector(
                "etcd_server_client_requests_total",
                "RPCs by the version of the client's library.",
                &["type", "client_api_version"],
            ),
            versions: Mutex::default(),
            failures,
            tracer,
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    /// Traces calls from now on. Only the first call has an effect.
    pub fn trace(&self, tracer: Tracer) {
        let _ = self.shared.tracer.set(tracer);
    }

    /// Returns the tracer if calls are traced.
    pub fn tracer(&self) -> Option<&Tracer> {
        self.shared.tracer.get()
    }

    /// Updates the metrics for a call that `respond` serves. The call is completed when its last
    /// message has been sent.
    pub async fn count<B, F>(
        &self,
        request: Request<B>,
        respond: impl FnOnce(Request<Body>) -> F,
    ) -> Response<Body>
    where
        B: hyper::body::Body<Data = bytes::Bytes> + Send + Unpin + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
        F: Future<Output = Response<Body>>,
    {
        let path = request.uri().path();
        let Some(method) = self.shared.methods.get(path) else {
            return respond(request.map(Body::new)).await;
        };
        method.started.inc();
        self.shared.on_client(request.headers(), method.unary);
        let tracer = self.tracer();
        let span = tracer.and_then(|tracer| tracer.on_call(path, request.headers()));
        let trace_context = span.as_ref().map(Span::context);
        let active_call = ActiveCall {
            method: Arc::clone(method),
            start_time: Instant::now(),
            ended: false,
            span,
        };
        let shared = &self.shared;
        let (messages, bytes) = (method.received.clone(), shared.received_bytes.clone());
        let request = request.map(|body| Body::new(CountingBody::inbound(body, messages, bytes)));
        let response = match trace_context {
            Some(trace_context) => respond(request).with_context(trace_context).await,
            None => respond(request).await,
        };
        shared.on_response(active_call, response)
    }

    /// Returns the metrics for calls on the fast path, or `None` if calls are traced.
    pub fn fast_path(&self, path: &str, headers: &HeaderMap) -> Option<FastPathMetrics> {
        if self.tracer().is_some() {
            return None;
        }
        let method = Arc::clone(self.shared.methods.get(path)?);
        Some(FastPathMetrics {
            client: self
                .shared
                .client(headers)
                .map(|[stream, unary]| if method.unary { unary } else { stream }),
            shared: Arc::clone(&self.shared),
            method,
        })
    }

    /// Counts a failed request stream. Streams that the client cancels do not count.
    pub fn on_stream_failure(&self, api: &'static str) {
        let failures = &self.shared.failures;
        failures.with_label_values(&["receive", api]).inc();
    }
}

impl RpcCounters {
    fn on_client(&self, headers: &HeaderMap, unary: bool) {
        if let Some(counters) = self.client(headers) {
            counters[usize::from(unary)].inc();
        }
    }

    /// Returns the request counters for the client's version: first streams, then unary calls.
    fn client(&self, headers: &HeaderMap) -> Option<[IntCounter; 2]> {
        let declared = headers.get("client-api-version");
        // A version that is not valid text is rejected elsewhere and not counted.
        let declared = declared.map_or(Ok(CLIENT_UNKNOWN), |value| {
            std::str::from_utf8(value.as_bytes())
        });
        let declared = declared.ok()?;
        let mut versions = self.versions.lock().expect("lock is not poisoned");
        let has_space = versions.len() < CLIENT_VERSIONS_MAX && declared.len() <= VERSION_BYTES_MAX;
        let known = has_space || versions.contains_key(declared);
        let version = if known { declared } else { "other" };
        if let Some(counters) = versions.get(version) {
            return Some(counters.clone());
        }
        let counters =
            ["stream", "unary"].map(|kind| self.clients.with_label_values(&[kind, version]));
        versions.insert(version.to_owned(), counters.clone());
        Some(counters)
    }
}

/// Metrics for calls of one method on the fast path.
#[derive(Debug)]
pub(crate) struct FastPathMetrics {
    shared: Arc<RpcCounters>,
    method: Arc<MethodMetrics>,
    client: Option<IntCounter>,
}

impl FastPathMetrics {
    /// Counts the start of a call with a message of this many bytes.
    pub fn begin(&self, bytes: usize) -> CallMetrics {
        let call_metrics = self.open();
        call_metrics.received(bytes);
        call_metrics
    }

    /// Counts the start of a stream.
    pub fn open(&self) -> CallMetrics {
        self.method.started.inc();
        if let Some(client) = &self.client {
            client.inc();
        }
        CallMetrics {
            shared: Arc::clone(&self.shared),
            active_call: ActiveCall {
                method: Arc::clone(&self.method),
                start_time: Instant::now(),
                ended: false,
                span: None,
            },
        }
    }
}

/// Metrics of one running call. Dropping it before its end counts the call as cancelled.
#[derive(Debug)]
pub(crate) struct CallMetrics {
    shared: Arc<RpcCounters>,
    active_call: ActiveCall,
}

impl CallMetrics {
    /// Counts a received message.
    pub fn received(&self, bytes: usize) {
        self.active_call.method.received.inc();
        self.shared.received_bytes.inc_by(bytes as u64);
    }

    /// Counts a sent message.
    pub fn sent(&self, bytes: usize) {
        self.active_call.method.sent.inc();
        self.shared.sent_bytes.inc_by(bytes as u64);
    }

    /// Completes the call with the status in its trailers.
    pub fn end(&mut self, trailers: &HeaderMap) {
        self.active_call
            .end(status_code(trailers).unwrap_or(UNKNOWN));
    }

    /// Completes the call successfully with a message of this many bytes.
    pub fn complete_ok(mut self, bytes: usize) {
        self.sent(bytes);
        self.active_call.end(OK);
    }

    /// Completes the call with a response.
    pub fn end_with(self, response: Response<Body>) -> Response<Body> {
        self.shared.on_response(self.active_call, response)
    }
}

impl RpcCounters {
    /// Completes the call with the status in the headers of the response, or else when its body has
    /// been sent.
    fn on_response(&self, mut active_call: ActiveCall, response: Response<Body>) -> Response<Body> {
        if let Some(code) = status_code(response.headers()) {
            active_call.end(code);
            return response;
        }
        let (messages, bytes) = (active_call.method.sent.clone(), self.sent_bytes.clone());
        response.map(|body| Body::new(CountingBody::outbound(body, messages, bytes, active_call)))
    }
}

impl ActiveCall {
    fn end(&mut self, code: usize) {
        if std::mem::replace(&mut self.ended, true) {
            return;
        }
        if let Some(span) = &self.span {
            span.finish(code);
        }
        let method = &self.method;
        method.handled(code.min(CODES.len() - 1)).inc();
        if let Some(handling) = &method.handling {
            handling.observe(self.start_time.elapsed().as_secs_f64());
        }
    }
}

impl Drop for ActiveCall {
    fn drop(&mut self) {
        self.end(CANCELLED);
    }
}

/// Returns the status code in headers or trailers.
fn status_code(headers: &HeaderMap) -> Option<usize> {
    let code = headers.get("grpc-status")?.to_str().ok();
    let code = code.and_then(|text| text.parse::<usize>().ok());
    Some(code.filter(|code| *code < CODES.len()).unwrap_or(UNKNOWN))
}

#[cfg(test)]
mod tests;
