//! The gRPC services: decode and check requests, call the core, and encode responses.

mod audit;
mod auth;
mod call;
mod cluster;
mod election;
mod fast;
mod inspect;
mod keep_alive;
mod kv;
mod leader_loss;
mod lease;
mod lock;
mod maintenance;
mod recipe;
mod renewal_queue;
mod txn_codec;
mod unary;
mod watch;

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use fated_core::kernel::{ApiError, Credentials, Request, Response, limits};
use fated_http2::framing;
use fated_proto as pb;
use fated_proto::{
    etcdserverpb::{
        auth_server::AuthServer, cluster_server::ClusterServer, kv_server::KvServer,
        lease_server::LeaseServer, maintenance_server::MaintenanceServer,
        watch_server::WatchServer,
    },
    fated::{audit::audit_server::AuditServer, inspect::inspect_server::InspectServer},
    v3electionpb::election_server::ElectionServer,
    v3lockpb::lock_server::LockServer,
};
use futures_util::{StreamExt, stream::unfold};
use http_body_util::StreamBody;
use hyper::body::Frame;
use opentelemetry::{Context, trace::FutureExt};
use tokio::sync::mpsc;
use tonic::{Request as Incoming, Response as Outgoing, Status, body::Body};
use tonic_health::{ServingStatus, server::HealthReporter};

use super::{
    Handle, client::RemoteClient, login::CachedCredentials, memory::MemoryCharge,
    metrics::RpcMetrics, paced, status,
};

/// Names of all services, used to distinguish an unknown method from an unknown service.
const SERVICE_NAMES: &[&str] = &[
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Auth",
    "fated.audit.Audit",
    "fated.inspect.Inspect",
    "v3lockpb.Lock",
    "v3electionpb.Election",
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];

/// Number of messages of a streamed response that may wait for the client.
const STREAM_QUEUE_MAX: usize = 1;
/// Maximum size in bytes of a request for reflection, which has only a host and a name. Each
/// response repeats it twice, and the stream keeps several copies that no limit counts.
const REFLECTION_BYTES_MAX: usize = 2048;

type GrpcResult<T> = Result<Outgoing<T>, Status>;
/// Response of a server-streaming call.
type Stream<T> = futures_util::stream::BoxStream<'static, Result<T, Status>>;

/// Implements all services by calls to the core.
#[derive(Clone, Debug)]
struct CoreService {
    handle: Handle,
}

/// All services of the client port.
#[derive(Clone)]
pub struct GrpcServices {
    routes: tonic::service::Routes,
    api: CoreService,
    bytes_max: usize,
}

impl GrpcServices {
    /// Creates the services for the core behind the handle. Must be called inside the runtime.
    pub fn new(handle: Handle) -> Self {
        let bytes_max = handle.limits().request_bytes_max + limits::REQUEST_OVERHEAD_BYTES;
        Self {
            routes: routes(&handle, bytes_max),
            api: CoreService { handle },
            bytes_max,
        }
    }

    /// Returns the connection to the core.
    pub fn handle(&self) -> &Handle {
        &self.api.handle
    }

    /// Returns the maximum size of a client's message in bytes.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Returns the metrics of RPCs.
    fn rpcs(&self) -> &RpcMetrics {
        self.api.handle.instruments().rpcs()
    }
}

/// Server reflection, in both versions that tools use. All API threads share the descriptors.
static REFLECTION: LazyLock<tonic::service::Routes> = LazyLock::new(|| {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(pb::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let reason = "generated descriptors are valid";
    let v1 = builder().build_v1().expect(reason);
    let v1alpha = builder().build_v1alpha().expect(reason);
    tonic::service::Routes::new(v1.max_decoding_message_size(REFLECTION_BYTES_MAX))
        .add_service(v1alpha.max_decoding_message_size(REFLECTION_BYTES_MAX))
});

fn routes(handle: &Handle, bytes_max: usize) -> tonic::service::Routes {
    let api = || CoreService {
        handle: handle.clone(),
    };
    // As in etcd, the size of responses is not limited here. The core limits how much a range
    // reads.
    macro_rules! bounded {
        ($server:ident) => {
            $server::new(api())
                .max_decoding_message_size(bytes_max)
                .max_encoding_message_size(usize::MAX)
        };
    }
    let health = HealthReporter::new();
    tokio::spawn(follow_readiness(handle.clone(), health.clone()));
    let health = tonic_health::pb::health_server::HealthServer::new(
        tonic_health::server::HealthService::from_health_reporter(health),
    );
    let kv = txn_codec::KvService {
        generated: bounded!(KvServer),
        api: api(),
        bytes_max,
    };
    (REFLECTION.clone())
        .add_service(kv)
        .add_service(bounded!(WatchServer))
        .add_service(bounded!(LeaseServer))
        .add_service(bounded!(ClusterServer))
        .add_service(bounded!(MaintenanceServer))
        .add_service(bounded!(AuthServer))
        .add_service(bounded!(AuditServer))
        .add_service(bounded!(InspectServer))
        .add_service(bounded!(LockServer))
        .add_service(bounded!(ElectionServer))
        .add_service(health)
        .prepare()
}

/// Updates the health service when the member's readiness changes, or when it refuses to serve its
/// state. The empty service name stands for the whole member.
async fn follow_readiness(handle: Handle, health: HealthReporter) {
    let mut readiness = handle.readiness();
    let mut corruption = handle.corruption().subscribe();
    loop {
        let ready = *readiness.borrow_and_update();
        let is_corrupt = *corruption.borrow_and_update();
        let serving = if ready && !is_corrupt {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        health.set_service_status("", serving).await;
        let changed = tokio::select! {
            biased;
            changed = readiness.changed() => changed,
            changed = corruption.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

impl CoreService {
    async fn call<T>(
        &self,
        incoming: Incoming<T>,
        wrap: fn(T) -> Request,
    ) -> Result<Response, Status> {
        let credentials = self.credentials(&incoming)?;
        self.execute(credentials, wrap(incoming.into_inner())).await
    }

    /// Returns the credentials of a request.
    fn credentials<T>(&self, incoming: &Incoming<T>) -> Result<Credentials, Status> {
        Ok(self.cached_credentials(incoming)?.current())
    }

    /// Returns the credentials for the requests of a stream.
    fn cached_credentials<T>(&self, incoming: &Incoming<T>) -> Result<CachedCredentials, Status> {
        let headers = incoming.metadata().as_ref();
        let logins = self.handle.logins();
        match incoming.extensions().get::<Arc<RemoteClient>>() {
            Some(client) => logins.cached_credentials(headers, client),
            None => logins.cached_credentials(headers, &RemoteClient::default()),
        }
    }

    async fn execute(
        &self,
        credentials: Credentials,
        request: Request,
    ) -> Result<Response, Status> {
        let response = paced::call(&self.handle, credentials, request).await;
        response.map_err(status::from_error)
    }
}

/// Wraps an invalid request with its error. The core returns that error, unless it currently
/// rejects all requests, for example as a learner.
fn wrap_if_invalid(checked: Result<(), ApiError>, request: Request) -> Request {
    match checked {
        Ok(()) => request,
        Err(error) => Request::Invalid(error, Box::new(request)),
    }
}

/// Message of a streamed response. It counts for its connection until the transport takes it.
type QueuedMessage<T> = Result<(T, MemoryCharge), Status>;
type MessageReceiver<T> = mpsc::Receiver<QueuedMessage<T>>;

/// Queues the messages of a streamed response.
struct MessageSender<T> {
    queue: mpsc::Sender<QueuedMessage<T>>,
}

impl<T: prost::Message> MessageSender<T> {
    /// Waits for space in the queue. Fails if the client has disconnected.
    async fn send(&self, message: T) -> Result<(), ApiError> {
        let charge = MemoryCharge::current();
        charge.raise_to_response(message.encoded_len());
        let sent = self.queue.send(Ok((message, charge))).await;
        sent.map_err(|_| ApiError::Canceled)
    }

    /// Waits until the queue has space or the client has disconnected.
    async fn wait_for_space(&self) {
        drop(self.queue.reserve().await);
    }
}

/// Returns the next frame of a streamed response, and the queue unless the frame is the last one.
/// The encoder of tonic would keep a buffer of the largest message until the stream ends.
async fn next_frame<T: prost::Message>(
    queue: Option<MessageReceiver<T>>,
) -> Option<(Frame<Bytes>, Option<MessageReceiver<T>>)> {
    let mut queue = queue?;
    Some(match queue.recv().await {
        Some(Ok((message, _))) => (Frame::data(unary::framed(&message)), Some(queue)),
        Some(Err(status)) => (Frame::trailers(framing::status_trailers(&status)), None),
        None => (Frame::trailers(framing::ok_trailers()), None),
    })
}

/// Runs `work` in a task that sends the messages of a streamed response. The task is dropped when
/// the client disconnects. An error ends the stream.
fn stream<T, F, W>(work: W) -> Outgoing<Stream<T>>
where
    T: prost::Message + 'static,
    F: Future<Output = Result<(), Status>> + Send,
    W: FnOnce(MessageSender<T>) -> F + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(STREAM_QUEUE_MAX);
    let message_sender = MessageSender {
        queue: sender.clone(),
    };
    let trace_context = Context::current();
    tokio::spawn(super::shares::ClientShare::current().during(async move {
        tokio::select! {
            result = work(message_sender).with_context(trace_context) => {
                if let Err(error) = result {
                    // The client may have disconnected.
                    let _ = sender.send(Err(error)).await;
                }
            }
            () = sender.closed() => {}
        }
    }));
    let frames = unfold(Some(receiver), next_frame::<T>).fuse();
    let body = Body::new(StreamBody::new(frames.map(Ok::<_, Status>)));
    let empty: Stream<T> = Box::pin(tokio_stream::empty());
    unary::BodyOverride::attach(empty, body)
}

pub use self::fast::FastPathPlan;
pub(super) use self::unary::response as unary_response;

/// Extracts the expected kind of response from an answer of the core.
macro_rules! message {
    ($reply:expr, $kind:ident) => {
        match $reply? {
            fated_core::kernel::Response::$kind(response) => Ok(response),
            _ => Err($crate::api::status::unexpected_response()),
        }
    };
}
use message;

/// Extracts the expected kind of response and wraps it in a `tonic::Response`.
macro_rules! grpc_response {
    ($reply:expr, $kind:ident) => {
        $crate::api::grpc::message!($reply, $kind).map(tonic::Response::new)
    };
}
use grpc_response;

#[cfg(test)]
mod tests;
