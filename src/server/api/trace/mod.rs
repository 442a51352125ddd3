//! OpenTelemetry traces: one span for each client call, and within it one for each request to the
//! core, with the same attributes as in etcd.
//!
//! If the client sends a trace context (`traceparent`), its sampling decision applies. Other calls
//! are sampled at the configured rate. Invariants: for a call that is not sampled, only its headers
//! are examined. A slow or unreachable collector delays no call, because a separate thread sends
//! the spans from a bounded queue and further spans are dropped.

mod attributes;

use std::{mem::ManuallyDrop, sync::mpsc, thread, time::Duration};

use fated_core::kernel::Request;
use fated_proto::etcdserverpb::WatchCreateRequest;
use http::HeaderMap;
use opentelemetry::{
    Context, KeyValue,
    propagation::{Extractor, TextMapPropagator},
    trace::{SpanKind, Status, TraceContextExt, Tracer as _, TracerProvider},
};
use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_sdk::{
    Resource,
    propagation::TraceContextPropagator,
    resource::EnvResourceDetector,
    trace::{Sampler, SdkTracer, SdkTracerProvider},
};
use tokio::sync::oneshot;

use super::slow::waits::CallWaits;
use crate::host::thread_limit::{keep_pool_thread, spawn_error};

const PER_MILLION: f64 = 1_000_000.0;
/// Time that the process waits at exit for the last spans to be sent.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// Names of the status codes in spans, indexed by code.
const CODES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];
/// Status codes that count as errors of the server.
const SERVER_ERROR_CODES: [usize; 6] = [2, 4, 12, 13, 14, 15];

/// Configuration of tracing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TracingConfig {
    /// `--distributed-tracing-address`: `host:port` of the collector.
    pub address: String,
    /// `--distributed-tracing-service-name`.
    pub service: String,
    /// `--distributed-tracing-instance-id`. Empty for none.
    pub instance: String,
    /// `--distributed-tracing-sampling-rate`: number of traced calls per million, for calls without
    /// a trace context.
    pub samples_per_million: u32,
}

impl TracingConfig {
    /// Returns the `host:port` in the address, or `None` if its scheme is not supported.
    pub(crate) fn authority(&self) -> Option<&str> {
        let schemes = ["dns:///", "passthrough:///", "http://"];
        let bare = schemes.iter().find_map(|it| self.address.strip_prefix(it));
        Some(bare.unwrap_or(&self.address)).filter(|it| !it.contains(":/"))
    }
}

/// Creates spans and sends them to the collector.
#[derive(Debug)]
pub struct Tracer {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    propagator: TraceContextPropagator,
    /// Dropping it ends the runtime of the exporter.
    _shutdown: oneshot::Sender<()>,
}

/// Tracer in the context of a call, used to create spans within it.
#[derive(Debug)]
struct ContextTracer(SdkTracer);

/// A span. It ends with `finish`, or when it is dropped.
#[derive(Debug)]
pub struct Span(Context);

impl Tracer {
    /// Starts the exporter. The collector need not be reachable yet.
    pub fn start(settings: &TracingConfig) -> Result<Self, String> {
        let (exporter, running) = exporter(settings)?;
        let environment =
            Resource::builder_empty().with_detector(Box::new(EnvResourceDetector::new()));
        let mut resource = environment.with_service_name(settings.service.clone());
        if !settings.instance.is_empty() {
            let instance = KeyValue::new("service.instance.id", settings.instance.clone());
            resource = resource.with_attribute(instance);
        }
        let root = match settings.samples_per_million {
            0 => Sampler::AlwaysOff,
            rate => Sampler::TraceIdRatioBased(f64::from(rate) / PER_MILLION),
        };
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_resource(resource.build())
            .with_sampler(Sampler::ParentBased(Box::new(root)))
            .build();
        Ok(Self {
            tracer: provider.tracer("fated"),
            provider,
            propagator: TraceContextPropagator::new(),
            _shutdown: running,
        })
    }

    /// Returns the span of an incoming call, or `None` if it is not sampled.
    pub fn on_call(&self, path: &str, headers: &HeaderMap) -> Option<Span> {
        let parent = self
            .propagator
            .extract_with_context(&Context::new(), &HeaderExtractor(headers));
        let method = path.trim_start_matches('/').to_owned();
        let attributes = [
            KeyValue::new("rpc.system.name", "grpc"),
            KeyValue::new("rpc.method", method.clone()),
        ];
        let span = self
            .tracer
            .span_builder(method)
            .with_kind(SpanKind::Server)
            .with_attributes(attributes)
            .start_with_context(&self.tracer, &parent);
        let trace_context = parent
            .with_value(ContextTracer(self.tracer.clone()))
            .with_span(span);
        let sampled = trace_context.span().is_recording();
        sampled.then_some(Span(trace_context))
    }

    /// Sends the remaining spans, for at most `SHUTDOWN_TIMEOUT`. Blocks.
    pub fn stop(&self) {
        // Fails if the collector is unreachable. The spans are then lost.
        let _ = self.provider.shutdown_with_timeout(SHUTDOWN_TIMEOUT);
    }
}

/// Returns the exporter and a handle that keeps its runtime alive. The exporter has a separate
/// runtime, so that it does not use that of the client connections.
fn exporter(settings: &TracingConfig) -> Result<(SpanExporter, oneshot::Sender<()>), String> {
    let endpoint = format!(
        "http://{}",
        settings.authority().unwrap_or(&settings.address)
    );
    let (running, ended) = oneshot::channel::<()>();
    let (sender, built) = mpsc::channel();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    // A failed spawn drops the closure. tokio panics if a runtime is dropped in a task.
    let runtime = ManuallyDrop::new(runtime);
    let work = move || {
        ManuallyDrop::into_inner(runtime).block_on(async {
            // The pool looks up the name of the collector.
            keep_pool_thread();
            let exporter = SpanExporter::builder()
                .with_tonic()
                .with_endpoint(endpoint)
                .build();
            // The caller waits for this message.
            let _ = sender.send(exporter.map_err(|error| error.to_string()));
            // An error means that the tracer was dropped.
            let _ = ended.await;
        });
    };
    let thread = thread::Builder::new().name("traces".to_owned());
    thread
        .spawn(work)
        .map_err(|error| spawn_error(error).to_string())?;
    let built = built.recv().map_err(|error| error.to_string())?;
    Ok((built?, running))
}

impl Span {
    /// Returns the context in which this span is the current one.
    pub fn context(&self) -> Context {
        self.0.clone()
    }

    /// Adds the time of each wait in seconds, and the longest one.
    pub(super) fn set_waits(&self, waits: &CallWaits) {
        let span = self.0.span();
        for (kind, time) in waits.iter() {
            let name = format!("fated.wait.{}", kind.name());
            span.set_attribute(KeyValue::new(name, time.as_secs_f64()));
        }
        span.set_attribute(KeyValue::new("fated.cause", waits.cause().name()));
        if let Some(member) = waits.slowest_member() {
            span.set_attribute(KeyValue::new("fated.slowest_member", member));
        }
    }

    /// Ends the span with the status code of the call.
    pub fn finish(&self, code: usize) {
        let span = self.0.span();
        let name = CODES.get(code).copied().unwrap_or("UNKNOWN");
        span.set_attribute(KeyValue::new("rpc.response.status_code", name));
        if SERVER_ERROR_CODES.contains(&code) {
            span.set_status(Status::error(name));
        }
        span.end();
    }
}

/// Creates a span for a request to the core within the current span. Returns `None` if the call is
/// not sampled.
pub fn request_span(request: &Request) -> Option<Span> {
    let parent = Context::current();
    let ContextTracer(tracer) = parent.get::<ContextTracer>()?;
    let (name, attributes) = attributes::for_request(request)?;
    Some(start_span(tracer, &parent, name, attributes))
}

/// Creates a span for a new watch within that of its stream. The span ends at once.
pub fn watch(stream: &Context, create: &WatchCreateRequest) {
    if let Some(ContextTracer(tracer)) = stream.get::<ContextTracer>() {
        start_span(tracer, stream, "watch", attributes::watch(create));
    }
}

fn start_span(
    tracer: &SdkTracer,
    parent: &Context,
    name: &'static str,
    attributes: Vec<KeyValue>,
) -> Span {
    let builder = tracer.span_builder(name).with_attributes(attributes);
    let span = builder.start_with_context(tracer, parent);
    Span(parent.with_span(span))
}

struct HeaderExtractor<'a>(&'a HeaderMap);

impl Extractor for HeaderExtractor<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(http::HeaderName::as_str).collect()
    }
}
