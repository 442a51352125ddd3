//! gRPC connections of a proxy to members. Requests carry the credentials of the client.

use std::{
    collections::BTreeMap,
    error::Error,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

use fated_client::{ClientOptions, Dialer, StreamingCall, UnaryCall};
use fated_core::kernel::{ApiError, CallId, Credentials, Identity, Request, Response, StreamId};
use fated_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, WatchCreateRequest, WatchProgressRequest,
    WatchRequest, WatchResponse, watch_request::RequestUnion,
};
use fated_proxy::{Failure, ProxyEvent};
use fated_server::api::{behind::Behind, login::Shown, status};
use futures_util::future::BoxFuture;
use http::{Request as HttpRequest, Response as HttpResponse, uri::PathAndQuery};
use http_body_util::{BodyExt, Full, Limited};
use tokio::{
    sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    task::AbortHandle,
};
use tokio_stream::{StreamExt, wrappers::UnboundedReceiverStream};
use tonic::{
    Code, ConnectError, Request as Outgoing, Status, body::Body, client::Grpc,
    metadata::AsciiMetadataValue, transport::Channel,
};
use tonic_prost::ProstCodec;
use tower::ServiceExt;

/// Maximum size of a request body that is forwarded without decoding. Members have their own
/// limits.
const FORWARDED_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Connections to all members, shared by all requests.
pub(super) struct Members {
    dialer: Dialer,
    options: ClientOptions,
    shown: Arc<Shown>,
    /// Members by number. `None` if the address is invalid.
    all: Mutex<Vec<Option<Member>>>,
    current: AtomicUsize,
    events: UnboundedSender<ProxyEvent>,
}

#[derive(Clone)]
struct Member {
    dialer: Arc<Dialer>,
    channel: Channel,
}

impl std::fmt::Debug for Members {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Members").finish_non_exhaustive()
    }
}

impl Members {
    /// Creates an empty set of members.
    pub fn new(
        dialer: Dialer,
        options: ClientOptions,
        shown: Arc<Shown>,
        events: UnboundedSender<ProxyEvent>,
    ) -> Self {
        Self {
            dialer,
            options,
            shown,
            all: Mutex::default(),
            current: AtomicUsize::new(0),
            events,
        }
    }

    /// Adds a member, which gets the next number. An invalid address takes a number, too.
    pub fn add(&self, endpoint: &str) -> Result<(), String> {
        let dialer = self.dialer.for_endpoint(endpoint);
        let member = dialer.map(|dialer| {
            let dialer = Arc::new(dialer);
            let channel = dialer.channel(&self.options);
            Member { dialer, channel }
        });
        let (member, outcome) = match member {
            Ok(member) => (Some(member), Ok(())),
            Err(reason) => (None, Err(reason)),
        };
        self.all().push(member);
        outcome
    }

    fn all(&self) -> MutexGuard<'_, Vec<Option<Member>>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn at(&self, endpoint: usize) -> Option<Member> {
        self.all().get(endpoint).cloned().flatten()
    }

    /// Returns all members, beginning with the current one.
    fn in_turn(&self) -> Vec<(usize, Member)> {
        let all = self.all();
        let first = self.current.load(Ordering::Relaxed);
        let order = (0..all.len()).map(|step| (first + step) % all.len());
        order
            .filter_map(|at| Some((at, all[at].clone()?)))
            .collect()
    }

    fn sign<T>(&self, credentials: &Credentials, message: T) -> Result<Outgoing<T>, ApiError> {
        let mut request = Outgoing::new(message);
        if let Identity::Token(digest) = &credentials.identity {
            // The proxy no longer has the token. This error makes the client log in again.
            let token = self.shown.token(digest).ok_or(ApiError::InvalidAuthToken)?;
            let token = AsciiMetadataValue::try_from(&*token);
            let token = token.map_err(|_| ApiError::InvalidAuthToken)?;
            request.metadata_mut().insert("token", token);
        }
        Ok(request)
    }
}

impl Behind for Members {
    fn pass(&self, request: HttpRequest<Body>) -> BoxFuture<'static, HttpResponse<Body>> {
        let members = self.in_turn();
        let events = self.events.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let body = match Limited::new(body, FORWARDED_BYTES_MAX).collect().await {
                Ok(body) => body.to_bytes(),
                Err(error) => return Status::resource_exhausted(error.to_string()).into_http(),
            };
            // Only the leader can transfer leadership, so followers are skipped.
            let is_for_leader = head.uri.path().ends_with("/MoveLeader");
            let mut refused = Status::unavailable("no member can be reached");
            for (endpoint, member) in members {
                let whole = Body::new(Full::new(body.clone()));
                let request = HttpRequest::from_parts(head.clone(), whole);
                match member.channel.oneshot(request).await {
                    Ok(response) if is_for_leader && is_follower(&response) => {
                        refused = status::of(ApiError::NotLeader);
                        continue;
                    }
                    Ok(response) => return response,
                    Err(error) => refused = Status::from_error(error.into()),
                }
                // Only a request that the member has not received may go to the next member.
                if !is_connect_error(&refused) {
                    break;
                }
                let _ = events.send(ProxyEvent::Unreachable { endpoint });
            }
            refused.into_http()
        })
    }

    fn metrics(&self) -> BoxFuture<'static, Result<String, String>> {
        let members = self.in_turn();
        Box::pin(async move {
            let mut failure = "no member can be reached".to_owned();
            for (_, member) in members {
                match member.dialer.fetch_metrics().await {
                    Ok(page) => return Ok(page),
                    Err(error) => failure = error,
                }
            }
            Err(failure)
        })
    }
}

/// Pending requests and open watches at members.
pub(super) struct Upstream {
    members: Arc<Members>,
    events: UnboundedSender<ProxyEvent>,
    asks: BTreeMap<CallId, AbortHandle>,
    watches: BTreeMap<StreamId, (UnboundedSender<WatchRequest>, AbortHandle)>,
}

impl Upstream {
    /// Creates an instance without requests. Responses go to `events`.
    pub fn new(members: Arc<Members>, events: UnboundedSender<ProxyEvent>) -> Self {
        Self {
            members,
            events,
            asks: BTreeMap::new(),
            watches: BTreeMap::new(),
        }
    }

    /// Adds a member, see `Members::add`.
    pub fn add(&self, endpoint: &str) -> Result<(), String> {
        self.members.add(endpoint)
    }

    /// Selects the member that receives forwarded requests first.
    pub fn turn(&self, endpoint: usize) {
        self.members.current.store(endpoint, Ordering::Relaxed);
    }

    /// Removes the tasks of completed requests and watches.
    pub fn on_event(&mut self, event: &ProxyEvent) {
        match event {
            ProxyEvent::Answered { ask, .. } => drop(self.asks.remove(ask)),
            ProxyEvent::Unwatched { source, .. } => drop(self.watches.remove(source)),
            ProxyEvent::Client(_) | ProxyEvent::Watched { .. } | ProxyEvent::Unreachable { .. } => {
            }
        }
    }

    /// Sends a request to a member. The response arrives as an event.
    pub fn ask(
        &mut self,
        ask: CallId,
        endpoint: usize,
        credentials: &Credentials,
        request: Request,
    ) {
        let (members, events) = (Arc::clone(&self.members), self.events.clone());
        let credentials = credentials.clone();
        let task = tokio::spawn(async move {
            let outcome = match members.at(endpoint) {
                Some(member) => answer(&members, &member, &credentials, request).await,
                None => Err(Failure::Unreachable),
            };
            let _ = events.send(ProxyEvent::Answered { ask, outcome });
        });
        self.asks.insert(ask, task.abort_handle());
    }

    /// Cancels a request.
    pub fn give_up(&mut self, ask: CallId) {
        if let Some(task) = self.asks.remove(&ask) {
            task.abort();
        }
    }

    /// Opens a watch at a member. Its responses arrive as events.
    pub fn watch(
        &mut self,
        source: StreamId,
        endpoint: usize,
        credentials: &Credentials,
        create: WatchCreateRequest,
    ) {
        let (members, events) = (Arc::clone(&self.members), self.events.clone());
        let (requests, asked) = unbounded_channel();
        let create = RequestUnion::CreateRequest(create);
        let _ = requests.send(WatchRequest {
            request_union: Some(create),
        });
        let credentials = credentials.clone();
        let task = tokio::spawn(async move {
            let watching = watch(&members, endpoint, &credentials, asked, |response| {
                let response = Box::new(response);
                let _ = events.send(ProxyEvent::Watched { source, response });
            });
            let failure = watching.await;
            let _ = events.send(ProxyEvent::Unwatched { source, failure });
        });
        self.watches.insert(source, (requests, task.abort_handle()));
    }

    /// Requests a progress notification for a watch.
    pub fn ask_progress(&self, source: StreamId) {
        if let Some((requests, _)) = self.watches.get(&source) {
            let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
            // The stream may have just ended.
            let _ = requests.send(WatchRequest {
                request_union: Some(request),
            });
        }
    }

    /// Closes a watch.
    pub fn unwatch(&mut self, source: StreamId) {
        if let Some((_, task)) = self.watches.remove(&source) {
            task.abort();
        }
    }
}

/// Passes on the responses of a watch until its stream ends. Returns the reason.
async fn watch(
    members: &Members,
    endpoint: usize,
    credentials: &Credentials,
    asked: UnboundedReceiver<WatchRequest>,
    tell: impl Fn(WatchResponse),
) -> Failure {
    let Some(member) = members.at(endpoint) else {
        return Failure::Unreachable;
    };
    let request = members.sign(credentials, UnboundedReceiverStream::new(asked));
    let mut request = match request {
        Ok(request) => request,
        Err(error) => return Failure::Said(error),
    };
    // Makes a member without a leader end the stream, so that another member can serve the watch.
    let has_leader = AsciiMetadataValue::from_static("true");
    request.metadata_mut().insert("hasleader", has_leader);
    let mut grpc = grpc(&member, members);
    if let Err(error) = grpc.ready().await {
        return failure(&Status::from_error(error.into()));
    }
    let path = PathAndQuery::from_static(WatchRequest::PATH);
    let codec = ProstCodec::<WatchRequest, WatchResponse>::default();
    let mut responses = match grpc.streaming(request, path, codec).await {
        Ok(responses) => responses.into_inner(),
        Err(status) => return failure(&status),
    };
    loop {
        match responses.message().await {
            Ok(Some(response)) => tell(response),
            Ok(None) => return Failure::Lost,
            Err(status) => return failure(&status),
        }
    }
}

fn grpc(member: &Member, members: &Members) -> Grpc<Channel> {
    Grpc::new(member.channel.clone())
        .max_decoding_message_size(members.options.response_bytes_max)
        .max_encoding_message_size(usize::MAX)
}

async fn answer(
    members: &Members,
    member: &Member,
    credentials: &Credentials,
    request: Request,
) -> Result<Response, Failure> {
    macro_rules! asked {
        ($($kind:ident)*) => {
            match request {
                $(Request::$kind(message) => {
                    let answer = call(members, member, credentials, message).await;
                    answer.map(Response::$kind)
                })*
                Request::LeaseKeepAlive(message) => {
                    renew(members, member, credentials, message).await
                }
                // The proxy answers these itself or forwards them without decoding.
                Request::RangeChunk(_)
                | Request::Revision(_)
                | Request::Prefixes(_)
                | Request::Auth(_)
                | Request::SnapshotOpen
                | Request::SnapshotRead { .. }
                | Request::SnapshotClose { .. }
                | Request::Invalid(..)
                | Request::Health
                | Request::Metrics => Err(Failure::Said(ApiError::NotCapable)),
            }
        };
    }
    asked! {
        Range Put DeleteRange Txn Compact LeaseGrant LeaseRevoke LeaseTimeToLive LeaseLeases
        MemberList MemberAdd MemberRemove MemberUpdate MemberPromote Alarm Status Defragment Hash
        HashKv MoveLeader Downgrade
    }
}

async fn call<Q: UnaryCall>(
    members: &Members,
    member: &Member,
    credentials: &Credentials,
    message: Q,
) -> Result<Q::Response, Failure> {
    let request = members.sign(credentials, message).map_err(Failure::Said)?;
    let mut grpc = grpc(member, members);
    let ready = grpc.ready().await;
    ready.map_err(|error| failure(&Status::from_error(error.into())))?;
    let path = PathAndQuery::from_static(Q::PATH);
    let codec = ProstCodec::<Q, Q::Response>::default();
    let answer = grpc.unary(request, path, codec).await;
    answer
        .map(tonic::Response::into_inner)
        .map_err(|status| failure(&status))
}

/// Sends one keep-alive. Each has a separate stream.
async fn renew(
    members: &Members,
    member: &Member,
    credentials: &Credentials,
    message: LeaseKeepAliveRequest,
) -> Result<Response, Failure> {
    let id = message.id;
    let messages = tokio_stream::once(message);
    let request = members.sign(credentials, messages).map_err(Failure::Said)?;
    let mut grpc = grpc(member, members);
    let ready = grpc.ready().await;
    ready.map_err(|error| failure(&Status::from_error(error.into())))?;
    let path = PathAndQuery::from_static(LeaseKeepAliveRequest::PATH);
    let answers = grpc.streaming(request, path, ProstCodec::default()).await;
    let answers = answers.map_err(|status| failure(&status))?;
    match answers.into_inner().next().await {
        Some(Ok(answer)) => {
            let answer: LeaseKeepAliveResponse = answer;
            assert_eq!(answer.id, id, "a stream answers what was asked on it");
            Ok(Response::LeaseKeepAlive(answer))
        }
        Some(Err(status)) => Err(failure(&status)),
        None => Err(Failure::Lost),
    }
}

/// Returns true if the response is the error of a member that does not lead.
fn is_follower(response: &HttpResponse<Body>) -> bool {
    let status = Status::from_header_map(response.headers());
    status.is_some_and(|status| status.message() == ApiError::NotLeader.text())
}

fn is_connect_error(status: &Status) -> bool {
    let mut cause: Option<&(dyn Error + 'static)> = status.source();
    while let Some(error) = cause {
        if error.is::<ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Converts a status to a failure. Errors of etcd are identified by their texts.
fn failure(status: &Status) -> Failure {
    if is_connect_error(status) {
        return Failure::Unreachable;
    }
    let known = ApiError::ALL
        .iter()
        .find(|error| error.text() == status.message());
    if let Some(error) = known {
        return Failure::Said(*error);
    }
    match status.code() {
        Code::PermissionDenied => Failure::Said(ApiError::PermissionDenied),
        Code::Unauthenticated => Failure::Said(ApiError::InvalidAuthToken),
        // For example, a response that is longer than `--max-recv-bytes`.
        Code::ResourceExhausted | Code::OutOfRange => Failure::Said(ApiError::RequestTooLarge),
        Code::DeadlineExceeded => Failure::Said(ApiError::DeadlineExceeded),
        Code::Unimplemented => Failure::Said(ApiError::NotCapable),
        _ => Failure::Lost,
    }
}
