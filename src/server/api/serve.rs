//! Accepts client connections and serves gRPC and plain HTTP on the same port.
//!
//! Invariants: a slow client delays neither other clients nor the accept loop. A connection
//! holds its permit and its account of memory until its socket is closed, also as a WebSocket.

use std::{
    convert::Infallible,
    future::{Future, poll_fn},
    io,
    net::SocketAddr,
    path::PathBuf,
    pin::pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use fated_core::kernel::ApiError;
use fated_http2 as http2;
use fated_http2::{
    framing::is_grpc,
    limits::{HEADER_FIELDS_BYTES_MAX, HEADER_FIELDS_MAX, STOP_NOTICE_TIMEOUT},
};
use fated_net::{TcpListener, accept_unix};
use fated_tls as tls;
use fated_tls::Transport;
use futures_util::FutureExt;
use http::{HeaderValue, Request, Response, StatusCode, Version, header::CONNECTION};
use http_body_util::BodyExt;
use hyper::{body::Incoming, server::conn::http1};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    net::UnixListener,
    sync::{OwnedSemaphorePermit, Semaphore, watch},
};
use tokio_util::io::InspectReader;
use tonic::{Status, body::Body};

use super::{
    ClientCertificate, Handle, bodies,
    client::RemoteClient,
    compression,
    drain::DrainHold,
    estimates::InputEstimate,
    grpc,
    http::{TEXT, page, paths, router, websocket::UpgradeSlot},
    lingering::{LingeringSocket, UnreadBodyFlag},
    memory::{MemoryAccount, MemoryCharge},
    placement::{ConnectionPlacement, RuntimeSocket},
    prefixed_socket::PrefixedSocket,
    read_ahead::{run_while_connected, split_socket},
    response_permits::{CallKind, PermitSlot, ResponsePermit, ResponsePermits, call_kind},
    shares::{ClientShare, SharedResource},
    status,
};

/// Buffer size in bytes for the first read of a connection.
const FIRST_READ_BYTES: usize = 1024;
/// Time that a client may take to send the headers of an HTTP/1 request.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(300);
/// File descriptors reserved for the log, the store and connections to other members.
const FILES_RESERVED: u64 = 150;
/// File descriptors of each further API thread: its runtime, and its figures of the scheduler.
const FILES_PER_THREAD: u64 = 5;
/// Pause after a failed accept, for example when no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A listening socket for clients.
#[derive(Debug)]
pub enum ClientListener {
    /// TCP.
    Tcp(TcpListener),
    /// A unix socket and its path. The file is removed when the listener stops.
    Unix(UnixListener, PathBuf),
    /// TLS over TCP or a unix socket. May also accept connections without TLS.
    Tls(tls::Listener),
}

/// Protocols served on a socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Traffic {
    /// gRPC and plain HTTP on one port.
    Both,
    /// gRPC only. Other requests are rejected with status 415.
    Grpc,
    /// Plain HTTP only.
    Http,
    /// Metrics and health only.
    Metrics,
}

/// The service on the client port. Must be created inside the runtime.
#[derive(Clone)]
pub struct ClientService {
    services: grpc::GrpcServices,
    traffic: Traffic,
    /// Whether clients use TLS.
    is_secure: bool,
    deferred: http2::DeferredBytes,
    /// Permits for further connections. Without one, connections wait in the backlog of the socket.
    connection_permits: Arc<Semaphore>,
    /// Distributes connections. `None` if there is one API thread.
    placement: Option<Arc<ConnectionPlacement>>,
}

impl ClientService {
    /// Creates the service for all APIs of the core behind the handle.
    pub fn new(handle: Handle) -> Self {
        Self {
            services: grpc::GrpcServices::new(handle),
            traffic: Traffic::Both,
            is_secure: false,
            deferred: http2::DeferredBytes::default(),
            connection_permits: Arc::new(Semaphore::new(connections_max(None))),
            placement: None,
        }
    }

    /// Returns the same service with its connections distributed over several API threads.
    pub(crate) fn with_placement(self, placement: ConnectionPlacement) -> Self {
        Self {
            connection_permits: Arc::new(Semaphore::new(connections_max(Some(&placement)))),
            placement: Some(Arc::new(placement)),
            ..self
        }
    }

    /// Returns the same service restricted to other protocols.
    pub fn with_traffic(&self, traffic: Traffic) -> Self {
        let clients_max = connections_max(self.placement.as_deref());
        let connection_permits = match traffic {
            Traffic::Both | Traffic::Grpc | Traffic::Http => Arc::clone(&self.connection_permits),
            // Probes must pass while the clients are at their limit.
            Traffic::Metrics => Arc::new(Semaphore::new(clients_max.div_ceil(4))),
        };
        Self {
            traffic,
            connection_permits,
            ..self.clone()
        }
    }

    /// Serves connections until `stop` becomes true. Connections then finish their running
    /// requests.
    pub async fn serve(self, listener: ClientListener, mut stop: watch::Receiver<bool>) {
        let listener = match listener {
            ClientListener::Tls(listener) => return self.serve_tls(listener, stop).await,
            plain @ (ClientListener::Tcp(_) | ClientListener::Unix(_, _)) => plain,
        };
        loop {
            let stopped = stop.wait_for(|stop| *stop);
            let (permit, accepted) = tokio::select! {
                // Closing the listener would reset the connections in its backlog.
                biased;
                accepted = self.accept(&listener) => accepted,
                _ = stopped => break,
            };
            let stop = stop.clone();
            match accepted {
                Ok(ClientSocket::Tcp(socket, client)) => {
                    self.clone()
                        .spawn(permit, socket, (Some(client), None), stop);
                }
                Ok(ClientSocket::Unix(socket)) => {
                    self.clone().spawn(permit, socket, (None, None), stop);
                }
                Err(_) if *stop.borrow() => break,
                Err(error) => self.on_accept_error(&error).await,
            }
        }
        if let ClientListener::Unix(_, path) = &listener {
            // The file may already have been removed.
            let _ = std::fs::remove_file(path);
        }
    }

    /// Serves a TLS listener, which performs the handshakes and acquires the connection permits.
    async fn serve_tls(self, mut listener: tls::Listener, mut stop: watch::Receiver<bool>) {
        listener = listener.with_connection_limit(Arc::clone(&self.connection_permits));
        loop {
            let accepted = tokio::select! {
                biased;
                accepted = listener.accept() => accepted,
                _ = stop.wait_for(|stop| *stop) => break,
            };
            let accepted = match accepted {
                Ok(accepted) => accepted,
                Err(_) if *stop.borrow() => break,
                Err(error) => {
                    self.on_accept_error(&error).await;
                    continue;
                }
            };
            let tls::IncomingConnection {
                transport,
                from,
                certificate,
                place: permit,
            } = accepted;
            let (permit, mut service, stop) =
                (ConnectionPermit(permit), self.clone(), stop.clone());
            match transport {
                Transport::Tls(stream) => {
                    service.is_secure = true;
                    service.spawn(permit, stream, (from, certificate), stop);
                }
                Transport::Tcp(socket) => service.spawn(permit, socket, (from, None), stop),
                Transport::Unix(socket) => service.spawn(permit, socket, (None, None), stop),
            }
        }
        if let Some(path) = listener.path() {
            // The file may already have been removed.
            let _ = std::fs::remove_file(path);
        }
    }

    /// Reports the error, and returns the pause before the next attempt.
    fn on_accept_error(&self, error: &io::Error) -> tokio::time::Sleep {
        let internal = self.services.handle().internal();
        internal.report_failure("cannot accept a client connection", &error.to_string());
        tokio::time::sleep(ACCEPT_PAUSE)
    }

    /// Accepts a connection once a permit is free.
    async fn accept(
        &self,
        listener: &ClientListener,
    ) -> (ConnectionPermit, io::Result<ClientSocket>) {
        let permit = Arc::clone(&self.connection_permits).acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");
        (ConnectionPermit(Some(permit)), accept(listener).await)
    }

    /// Starts the task of a connection, on the API thread that the placement selects.
    fn spawn<S: RuntimeSocket>(
        mut self,
        permit: ConnectionPermit,
        socket: S,
        (client, certificate): (Option<SocketAddr>, Option<Arc<ClientCertificate>>),
        stop: watch::Receiver<bool>,
    ) {
        if self.connection_permits.available_permits() == 0 {
            let internal = self.services.handle().internal();
            internal.report_failure("reached the limit of connections", "further clients wait");
        }
        let Some(placement) = self.placement.take() else {
            tokio::spawn(permit.during(self.connection(socket, client, certificate, stop)));
            return;
        };
        // An orderly stop waits for the connection while it moves.
        let hold = self.services.handle().drain().hold();
        placement.spawn(socket, |socket, services| {
            self.services = services;
            let connection = self.held_connection(hold, socket, client, certificate, stop);
            permit.during(connection)
        });
    }

    /// Serves one connection until it is closed.
    pub async fn connection<S>(
        self,
        socket: S,
        client: Option<SocketAddr>,
        certificate: Option<Arc<ClientCertificate>>,
        stop: watch::Receiver<bool>,
    ) where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let hold = self.services.handle().drain().hold();
        let connection = self.held_connection(hold, socket, client, certificate, stop);
        connection.await;
    }

    async fn held_connection<S>(
        self,
        hold: DrainHold,
        mut socket: S,
        client: Option<SocketAddr>,
        certificate: Option<Arc<ClientCertificate>>,
        mut stop: watch::Receiver<bool>,
    ) where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let initial_bytes = tokio::select! {
            read = tokio::time::timeout(HEADERS_TIMEOUT, read_preface(&mut socket)) => read,
            () = stop_notice_expired(&mut stop) => return,
        };
        let Ok(Ok(initial_bytes)) = initial_bytes else {
            return; // The client has disconnected or has sent nothing in time.
        };
        let account = self.services.handle().client_memory().open_account();
        let share = ClientShare::with_account(Some(Arc::clone(&account)));
        let drain = self.services.handle().drain();
        drain.add_connection(&share.activity);
        if initial_bytes.starts_with(http2::PREFACE) {
            let limits = self.services.handle().limits();
            let config = http2::ConnectionConfig {
                streams_max: limits.streams_max,
                ping_interval_min: limits.keepalive_min_time,
                // grpc-go has the same minimum.
                keepalive_interval: (limits.keepalive_interval)
                    .map(|interval| interval.max(Duration::from_secs(1))),
                ping_timeout: limits.keepalive_timeout,
                deferred: self.deferred.clone(),
            };
            let connection = Connection(Arc::new(ConnectionContext {
                client: Arc::new(RemoteClient::new(
                    self.services.handle(),
                    client,
                    certificate,
                )),
                address: client,
                permits: ResponsePermits::default(),
                share,
                transport: account.charge(),
                account,
                hold: Mutex::new(Some(hold)),
                service: self,
                stop: stop.clone(),
            }));
            http2::serve(socket, initial_bytes, connection, config, stop).await;
            return;
        }
        let socket = PrefixedSocket::new(socket, initial_bytes);
        let handle = self.services.handle().clone();
        let remote = Arc::new(RemoteClient::new(&handle, client, certificate));
        let input = Arc::new(InputEstimate::new(account.charge()));
        let serving = Box::pin(self.serve_http1(socket, (remote, share, input), hold, stop));
        tokio::select! {
            biased;
            reason = poll_fn(|cx| account.poll_eviction(cx)) => {
                report_disconnect(&handle, client, reason);
            }
            () = http2::throttle(serving) => {}
        }
    }

    /// Serves an HTTP/1 connection until it is closed.
    async fn serve_http1<S>(
        self,
        socket: S,
        (client, share, input): (Arc<RemoteClient>, Arc<ClientShare>, Arc<InputEstimate>),
        hold: DrainHold,
        mut stop: watch::Receiver<bool>,
    ) where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(HEADERS_TIMEOUT)
            .max_headers(HEADER_FIELDS_MAX)
            .max_buf_size(HEADER_FIELDS_BYTES_MAX)
            .title_case_headers(true);
        let stopping = stop.clone();
        let unread = UnreadBodyFlag::default();
        let complete = unread.clone();
        let socket = LingeringSocket::new(socket, unread.clone());
        let (read, upgrade) = (Arc::clone(&input), UpgradeSlot::new(Arc::clone(&input)));
        let slot = upgrade.clone();
        let (is_lock_call, mut lock_calls) = watch::channel(false);
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            let (service, stop) = (self.clone(), stopping.clone());
            input.on_request(request.headers());
            is_lock_call.send_replace(paths::waits_for_lock(request.uri().path()));
            let input = Arc::clone(&input);
            let (parts, body) = request.into_parts();
            let body = Body::new(body.inspect_frame(move |_| input.on_delivered(usize::MAX)));
            let (body, rest) = unread.observe(body);
            let request = Request::from_parts(parts, Body::new(body));
            let mut request = with_client_extension(&client, request);
            request.extensions_mut().insert(slot.clone());
            let hold = service.services.handle().drain().hold();
            Arc::clone(&share).during(hold.during(async move {
                let kind = call_kind(request.uri());
                let response = service.respond_tracked(request, kind, None, stop.clone());
                let mut response = response.await;
                let is_last = !rest.discard().await || *stop.borrow();
                if is_last && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                    let close = HeaderValue::from_static("close");
                    response.headers_mut().insert(CONNECTION, close);
                }
                Ok::<_, Infallible>(response)
            }))
        });
        let (socket, disconnect_detector) = split_socket(socket);
        let socket = InspectReader::new(socket, move |data: &[u8]| read.on_read(data.len()));
        let connection = builder.serve_connection(TokioIo::new(socket), service);
        // Errors of the connection are ignored. Its calls are cancelled when they are dropped.
        let serving = async move {
            let mut connection = pin!(connection.with_upgrades());
            tokio::select! {
                _ = connection.as_mut() => return,
                () = stop_notice_expired(&mut stop) => {
                    drop(hold);
                    complete.clear();
                    connection.as_mut().graceful_shutdown();
                }
            }
            let _ = connection.await;
        };
        let lock_call = lock_calls.wait_for(|is_lock_call| *is_lock_call).map(drop);
        run_while_connected(disconnect_detector, serving, lock_call).await;
        upgrade.serve().await;
    }

    /// Handles one request of the current connection, with deadlines for its client.
    async fn respond_tracked(
        self,
        request: Request<Body>,
        kind: CallKind,
        permit: Option<PermitSlot>,
        stop: watch::Receiver<bool>,
    ) -> Response<Body> {
        let (share, handle) = (ClientShare::current(), self.services.handle().clone());
        let request = request.map(|body| bodies::track_request(body, kind, &share, permit));
        let response = self.respond(request, stop).await;
        response.map(|body| bodies::track_response(body, kind, &share, &handle))
    }

    /// Handles one request.
    pub(super) async fn respond(
        self,
        request: Request<Body>,
        stop: watch::Receiver<bool>,
    ) -> Response<Body> {
        // A web page can send gRPC's content type over HTTP/1, and gRPC has no host check.
        let is_call = request.version() == Version::HTTP_2 && is_grpc(request.headers());
        match (self.traffic, is_call) {
            (Traffic::Both | Traffic::Grpc, true) => {
                let bytes_max = self.services.bytes_max();
                let pacer = self.services.handle().large_reads().pacer().clone();
                let handler = |request| self.services.call(request);
                compression::respond(request, bytes_max, pacer, handler).await
            }
            (Traffic::Metrics, _) => router::metrics(self.services.handle(), request).await,
            (Traffic::Both | Traffic::Http, _) => {
                router::respond(self.services, request, self.is_secure, stop).await
            }
            (Traffic::Grpc, false) => unsupported(),
        }
    }
}

/// Returns when the server stops and requests that were already sent have had time to arrive.
async fn stop_notice_expired(stop: &mut watch::Receiver<bool>) {
    // A dropped sender also means that the server stops.
    let _ = stop.wait_for(|stop| *stop).await;
    tokio::time::sleep(STOP_NOTICE_TIMEOUT).await;
}

/// Permit for one connection, held while it is open.
struct ConnectionPermit(Option<OwnedSemaphorePermit>);

impl ConnectionPermit {
    async fn during(self, connection: impl Future<Output = ()>) {
        let _permit = self.0;
        connection.await;
    }
}

/// Returns the maximum number of client connections. It leaves enough file descriptors for the
/// member itself.
fn connections_max(placement: Option<&ConnectionPlacement>) -> usize {
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let files = files.current.unwrap_or(u64::MAX);
    let threads = placement.map_or(1, ConnectionPlacement::thread_count) as u64;
    let reserved = FILES_RESERVED + FILES_PER_THREAD * (threads - 1);
    let limit = files - reserved.min(files / 2);
    usize::try_from(limit).map_or(Semaphore::MAX_PERMITS, |limit| {
        limit.clamp(1, Semaphore::MAX_PERMITS)
    })
}

/// The service and the state of one HTTP/2 connection.
#[derive(Clone)]
struct Connection(Arc<ConnectionContext>);

struct ConnectionContext {
    service: ClientService,
    /// `None` for a unix socket.
    address: Option<SocketAddr>,
    client: Arc<RemoteClient>,
    permits: ResponsePermits,
    share: Arc<ClientShare>,
    account: Arc<MemoryAccount>,
    /// Memory that the HTTP/2 server holds for the connection.
    transport: MemoryCharge,
    /// Delays a stop until the connection is drained.
    hold: Mutex<Option<DrainHold>>,
    stop: watch::Receiver<bool>,
}

impl ConnectionContext {
    /// Serves a request on the slow path once the connection has a permit for it.
    async fn respond(&self, request: Request<Body>) -> (Response<Body>, Option<ResponsePermit>) {
        let kind = call_kind(request.uri());
        let (mut slot, mut permit) = (None, None);
        match kind {
            CallKind::Unary(_) | CallKind::Download if !self.share.admits_call() => {
                return (too_many_requests(request.headers()), None);
            }
            CallKind::Unary(class) => {
                let handle = self.service.services.handle();
                let empty = PermitSlot::new(&self.permits, class, handle);
                empty.fill().await;
                slot = Some(empty);
            }
            CallKind::LongPoll => match self.share.try_acquire(SharedResource::LongPoll) {
                None => return (too_many_requests(request.headers()), None),
                acquired => permit = acquired,
            },
            CallKind::Download | CallKind::Renewals | CallKind::Unlimited => {}
        }
        let request = with_client_extension(&self.client, request);
        let service = self.service.clone();
        let response = service.respond_tracked(request, kind, slot.clone(), self.stop.clone());
        let response = response.await;
        (response, permit.or_else(|| slot?.take()))
    }

    /// Makes a large message of the fast path count as unsent bytes.
    fn hold_if_large(&self, reply: http2::Reply) -> http2::Reply {
        match reply {
            http2::Reply::Message(message) if bodies::is_held(&message) => {
                let large_reads = self.service.services.handle().large_reads();
                let body = large_reads.paced(&self.share, vec![message]);
                http2::Reply::Response(Box::new(grpc::unary_response(body)))
            }
            reply => reply,
        }
    }
}

impl http2::CallService for Connection {
    type Plan = grpc::FastPathPlan;
    type Permit = Option<ResponsePermit>;

    fn plan(&self, header: &http2::RequestHeader) -> Option<grpc::FastPathPlan> {
        let service = &self.0.service;
        let takes_grpc = matches!(service.traffic, Traffic::Both | Traffic::Grpc);
        match takes_grpc && is_grpc(&header.headers) {
            true => service.services.plan(header, &self.0.client),
            false => None,
        }
    }

    fn begin(
        &self,
        plan: &grpc::FastPathPlan,
        message: Bytes,
    ) -> Result<impl Future<Output = (http2::Reply, Self::Permit)> + Send + 'static, Bytes> {
        let context = Arc::clone(&self.0);
        if !context.share.admits_call() {
            return Err(message); // The slow path rejects the call.
        }
        let Ok(reserved) = context.share.reserve_fast_path(&message) else {
            return Err(message);
        };
        let call = (context.service.services).begin(plan, message, &context.permits)?;
        let call = Arc::clone(&context.share).during(call);
        Ok(call.map(move |(reply, permit)| {
            drop(reserved);
            (context.hold_if_large(reply), permit)
        }))
    }

    fn stream_handler(
        &self,
        plan: &grpc::FastPathPlan,
    ) -> Option<Box<dyn http2::StreamHandler<grpc::FastPathPlan>>> {
        self.0.service.services.stream_handler(plan, &self.0.share)
    }

    fn respond(
        &self,
        request: Request<Body>,
    ) -> impl Future<Output = (Response<Body>, Self::Permit)> + Send + 'static {
        let context = Arc::clone(&self.0);
        let hold = context.service.services.handle().drain().hold();
        let share = Arc::clone(&context.share);
        share.during(hold.during(async move { context.respond(request).await }))
    }

    fn is_urgent(&self, header: &http2::RequestHeader) -> bool {
        call_kind(&header.uri) == CallKind::Renewals
    }

    /// On a TLS port that also serves HTTP, etcd uses Go's HTTP server, which has no such limit.
    fn limits_pings(&self) -> bool {
        !self.0.service.is_secure || self.0.service.traffic == Traffic::Grpc
    }

    fn delivery_time_left(&self) -> Duration {
        self.0.share.activity.delivery_time_left()
    }

    fn on_delivery_progress(&self) {
        self.0.share.activity.on_delivery_progress();
    }

    fn on_drained(&self) {
        *self.0.hold.lock().expect("lock is not poisoned") = None;
    }

    fn poll_memory(&self, bytes: usize, cx: &mut Context<'_>) -> Poll<&'static str> {
        self.0.transport.set(bytes);
        self.0.account.poll_eviction(cx)
    }

    fn on_disconnect(&self, reason: &str) {
        // The streams have ended, although the socket stays open until the reason is sent.
        self.0.transport.set(0);
        report_disconnect(self.0.service.services.handle(), self.0.address, reason);
    }
}

fn report_disconnect(handle: &Handle, client: Option<SocketAddr>, reason: &str) {
    let client = client.map(|client| client.to_string());
    (handle.instruments()).on_disconnect(client.as_deref().unwrap_or("unix socket"), reason);
}

/// Reads until the bytes match the HTTP/2 preface or differ from it.
async fn read_preface(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut initial_bytes = Vec::with_capacity(FIRST_READ_BYTES);
    loop {
        let seen = initial_bytes.len().min(http2::PREFACE.len());
        if seen == http2::PREFACE.len() || initial_bytes[..seen] != http2::PREFACE[..seen] {
            return Ok(initial_bytes);
        }
        if socket.read_buf(&mut initial_bytes).await? == 0 {
            return Ok(initial_bytes); // Incomplete preface: hyper reports the error for HTTP/1.
        }
    }
}

/// Adds the client to the extensions of a request.
fn with_client_extension(client: &Arc<RemoteClient>, mut request: Request<Body>) -> Request<Body> {
    request.extensions_mut().insert(Arc::clone(client));
    request
}

/// Returns gRPC's response to a request with another content type.
fn unsupported() -> Response<Body> {
    let mut response = Status::unknown("invalid gRPC request content-type").into_http();
    *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
    response
}

/// Returns the response to a request beyond the share of its connection.
fn too_many_requests(request_headers: &http::HeaderMap) -> Response<Body> {
    let error = ApiError::TooManyRequests;
    match is_grpc(request_headers) {
        true => status::from_error(error).into_http(),
        false => page(StatusCode::TOO_MANY_REQUESTS, TEXT, format!("{error}\n")).map(Body::new),
    }
}

enum ClientSocket {
    Tcp(tokio::net::TcpStream, SocketAddr),
    Unix(tokio::net::UnixStream),
}

async fn accept(listener: &ClientListener) -> io::Result<ClientSocket> {
    match listener {
        ClientListener::Tcp(listener) => {
            let (socket, client) = listener.accept().await?;
            Ok(ClientSocket::Tcp(socket, client))
        }
        ClientListener::Unix(listener, _) => Ok(ClientSocket::Unix(accept_unix(listener).await?)),
        ClientListener::Tls(_) => unreachable!("TLS listeners are served by serve_tls"),
    }
}
