//! gRPC connections of a proxy to members. Requests carry the credentials of the client.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

use fated_client::{ClientOptions, Dialer, StreamingCall, UnaryCall, is_unprocessed};
use fated_core::{
    kernel::{ApiError, CallId, Credentials, Identity, Request, Response, StreamId},
    requests,
};
use fated_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, Member, RangeRequest, WatchCreateRequest,
    WatchProgressRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
};
use fated_proxy::{ProxyEvent, UpstreamError};
use fated_server::api::{
    login::TokenStore,
    response_reader::ResponseReader,
    status,
    upstream::{FORWARDED_BYTES_MAX, UpstreamMembers},
};
use futures_util::future::BoxFuture;
use http::{Request as HttpRequest, Response as HttpResponse, uri::PathAndQuery};
use http_body_util::{BodyExt, Full, Limited};
use tokio::{
    sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    task::AbortHandle,
};
use tokio_stream::{StreamExt, wrappers::UnboundedReceiverStream};
use tonic::{
    Code, ConnectError, Request as Outgoing, Status, body::Body, client::Grpc, codec::EncodeBody,
    metadata::AsciiMetadataValue, transport::Channel,
};
use tonic_prost::ProstCodec;
use tower::ServiceExt;

use super::partial_responses::PartialResponses;

/// Header of the forwarded responses of a proxy with a namespace.
pub(crate) const NAMESPACE_HEADER: &str = "fated-namespace";

/// Connections to all members, shared by all requests.
pub(super) struct MemberPool {
    dialer: Dialer,
    options: ClientOptions,
    tokens: Arc<TokenStore>,
    /// Members by number. `None` if the address is invalid.
    connections: Mutex<Vec<Option<MemberConnection>>>,
    current: AtomicUsize,
    /// Whether requests require a leader if their clients do. Otherwise only watches require one.
    has_client_leader_requirement: bool,
    has_namespace: bool,
    request_bytes_max: usize,
    /// Window of each connection for watches. `None` for the default.
    watch_window_bytes: Option<u32>,
    partial_responses: PartialResponses,
    events: UnboundedSender<ProxyEvent>,
}

#[derive(Clone)]
pub(super) struct MemberConnection {
    dialer: Arc<Dialer>,
    channel: Channel,
    /// Separate connection for watches. If the member closes it because of their memory, they
    /// resume, whereas the outcome of writes would be unknown.
    watch_channel: Channel,
    /// Address from a member list. `None` if the operator has configured it.
    discovered_url: Option<Arc<str>>,
    /// Whether the latest member list lacks that address. Another cluster may use it now.
    is_removed: bool,
}

impl std::fmt::Debug for MemberPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Members").finish_non_exhaustive()
    }
}

impl MemberPool {
    /// Creates an empty set of members.
    pub fn new(
        dialer: Dialer,
        options: ClientOptions,
        tokens: Arc<TokenStore>,
        events: UnboundedSender<ProxyEvent>,
    ) -> Self {
        Self {
            dialer,
            options,
            tokens,
            connections: Mutex::default(),
            current: AtomicUsize::new(0),
            has_client_leader_requirement: false,
            has_namespace: false,
            request_bytes_max: usize::MAX,
            watch_window_bytes: None,
            partial_responses: PartialResponses::default(),
            events,
        }
    }

    /// Sets whether the proxy adds a prefix to keys. Forwarded calls cannot do that.
    pub fn with_namespace(mut self, has_namespace: bool) -> Self {
        self.has_namespace = has_namespace;
        self
    }

    /// Limits the size of the unary requests that the proxy decodes.
    pub fn with_request_limit(mut self, bytes: Option<usize>) -> Self {
        self.request_bytes_max = bytes.unwrap_or(usize::MAX);
        self
    }

    /// Makes calls and watches require a leader exactly if their clients do.
    pub fn with_client_leader_requirement(mut self) -> Self {
        self.has_client_leader_requirement = true;
        self
    }

    /// Lets up to a thousand watch streams stay unread without blocking the others, with the
    /// largest window of HTTP/2. Each stream holds up to 2 MiB of it.
    pub fn with_unread_watches(mut self) -> Self {
        self.watch_window_bytes = Some(u32::MAX / 2);
        self
    }

    /// Adds a configured member, which gets the next number. An invalid address takes a number,
    /// too.
    pub fn add(&self, endpoint: &str) -> Result<(), String> {
        self.push(endpoint, None)
    }

    fn push(&self, endpoint: &str, discovered_url: Option<Arc<str>>) -> Result<(), String> {
        let dialer = self.dialer.for_endpoint(endpoint);
        let member = dialer.map(|dialer| {
            let dialer = Arc::new(dialer);
            MemberConnection {
                channel: dialer.channel(&self.options),
                watch_channel: dialer.channel_with_window(&self.options, self.watch_window_bytes),
                dialer,
                discovered_url,
                is_removed: false,
            }
        });
        let (member, outcome) = match member {
            Ok(member) => (Some(member), Ok(())),
            Err(reason) => (None, Err(reason)),
        };
        self.connections().push(member);
        outcome
    }

    fn connections(&self) -> MutexGuard<'_, Vec<Option<MemberConnection>>> {
        self.connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub fn get(&self, endpoint: usize) -> Option<MemberConnection> {
        self.connections().get(endpoint).cloned().flatten()
    }

    /// Marks the discovered addresses that belong to no voter of a current member list.
    fn on_member_list(&self, members: &[Member]) {
        let voters = members.iter().filter(|member| !member.is_learner);
        let urls = voters.flat_map(|member| &member.client_ur_ls);
        let urls: BTreeSet<&str> = urls.map(String::as_str).collect();
        for member in self.connections().iter_mut().flatten() {
            let url = member.discovered_url.as_deref();
            member.is_removed = url.is_some_and(|url| !urls.contains(url));
        }
    }

    /// Returns all members that are not removed, beginning with the current one.
    pub fn in_failover_order(&self) -> Vec<(usize, MemberConnection)> {
        let connections = self.connections();
        let first = self.current.load(Ordering::Relaxed);
        let order = (0..connections.len()).map(|step| (first + step) % connections.len());
        order
            .filter_map(|index| Some((index, connections[index].clone()?)))
            .filter(|(_, member)| !member.is_removed)
            .collect()
    }

    fn with_token<T>(
        &self,
        credentials: &Credentials,
        message: T,
    ) -> Result<Outgoing<T>, ApiError> {
        let mut request = Outgoing::new(message);
        if let Identity::Token(digest) = &credentials.identity {
            // The proxy no longer has the token. This error makes the client log in again.
            let token = self
                .tokens
                .token(digest)
                .ok_or(ApiError::InvalidAuthToken)?;
            let token = AsciiMetadataValue::try_from(&*token);
            let token = token.map_err(|_| ApiError::InvalidAuthToken)?;
            request.metadata_mut().insert("token", token);
        }
        if self.has_client_leader_requirement && credentials.require_leader {
            require_leader(&mut request);
        }
        Ok(request)
    }
}

impl UpstreamMembers for MemberPool {
    fn forward(&self, request: HttpRequest<Body>) -> BoxFuture<'static, HttpResponse<Body>> {
        use ApiError::{NotLeader, NotSupportedForLearner};
        let has_namespace = self.has_namespace;
        if has_namespace && request.uri().path().starts_with("/fated.inspect.") {
            let status = Status::unimplemented("a proxy with --namespace does not count prefixes");
            return Box::pin(std::future::ready(status.into_http()));
        }
        let mut members = self.in_failover_order();
        // A download has a connection of its own. If its client stalls, it would otherwise use up
        // the flow-control window that the calls of all clients share. Other responses are read at
        // once for that reason.
        let is_download = request.uri().path().ends_with("/Snapshot");
        if is_download {
            for (_, member) in &mut members {
                member.channel = member.dialer.channel(&self.options);
            }
        }
        let events = self.events.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let body = match Limited::new(body, FORWARDED_BYTES_MAX).collect().await {
                Ok(body) => body.to_bytes(),
                Err(error) => return Status::resource_exhausted(error.to_string()).into_http(),
            };
            // Only the leader can transfer leadership, so followers are skipped.
            let is_for_leader = head.uri.path().ends_with("/MoveLeader");
            let mut last_status = Status::unavailable("no member can be reached");
            for (endpoint, member) in members {
                let full_body = Body::new(Full::new(body.clone()));
                let request = HttpRequest::from_parts(head.clone(), full_body);
                match member.channel.oneshot(request).await {
                    Ok(response) if is_for_leader && has_error(&response, NotLeader) => {
                        last_status = status::from_error(NotLeader);
                        continue;
                    }
                    Ok(response) if has_error(&response, NotSupportedForLearner) => {
                        last_status = status::from_error(NotSupportedForLearner);
                        continue;
                    }
                    Ok(mut response) => {
                        if has_namespace {
                            let value = http::HeaderValue::from_static("true");
                            response.headers_mut().insert(NAMESPACE_HEADER, value);
                        }
                        return match is_download {
                            true => response,
                            false => read_whole(response).await,
                        };
                    }
                    Err(error) => last_status = Status::from_error(error.into()),
                }
                // Only a request that the member has not received may go to the next member.
                if !is_undelivered(&last_status) {
                    return status::from_error(ApiError::TimeoutDueToConnectionLost).into_http();
                }
                let _ = events.send(ProxyEvent::Unreachable { endpoint });
            }
            last_status.into_http()
        })
    }

    fn metrics(&self) -> BoxFuture<'static, Result<String, String>> {
        self.page("/metrics")
    }

    fn page(&self, path: &'static str) -> BoxFuture<'static, Result<String, String>> {
        let members = self.in_failover_order();
        Box::pin(async move {
            let mut failure = "no member can be reached".to_owned();
            for (_, member) in members {
                match member.dialer.fetch_page(path, "").await {
                    Ok(page) => return Ok(page),
                    Err(error) => failure = error,
                }
            }
            Err(failure)
        })
    }
}

/// Reads a unary response into one buffer, which the API layer counts until the client has read it.
async fn read_whole(response: HttpResponse<Body>) -> HttpResponse<Body> {
    if response.headers().contains_key(Status::GRPC_STATUS) {
        return response; // An error without a body must end with its headers.
    }
    let (head, body) = response.into_parts();
    let collected = match body.collect().await {
        Ok(collected) => collected,
        Err(status) => return Status::unavailable(status.message()).into_http(),
    };
    let trailers = std::future::ready(collected.trailers().cloned().map(Ok));
    let body = Full::new(collected.to_bytes()).with_trailers(trailers);
    HttpResponse::from_parts(head, Body::new(body))
}

/// Pending requests and open watches at members.
pub(super) struct Upstream {
    members: Arc<MemberPool>,
    events: UnboundedSender<ProxyEvent>,
    calls: BTreeMap<CallId, AbortHandle>,
    watches: BTreeMap<StreamId, (UnboundedSender<WatchRequest>, AbortHandle)>,
}

impl Upstream {
    /// Creates an instance without requests. Responses go to `events`.
    pub fn new(members: Arc<MemberPool>, events: UnboundedSender<ProxyEvent>) -> Self {
        Self {
            members,
            events,
            calls: BTreeMap::new(),
            watches: BTreeMap::new(),
        }
    }

    /// Adds an address from a member list, see `MemberPool::add`.
    pub fn add(&self, endpoint: &str) -> Result<(), String> {
        self.members.push(endpoint, Some(endpoint.into()))
    }

    /// Selects the member that receives forwarded requests first.
    pub fn select_endpoint(&self, endpoint: usize) {
        self.members.current.store(endpoint, Ordering::Relaxed);
    }

    /// Removes the tasks of completed requests and watches.
    pub fn on_event(&mut self, event: &ProxyEvent) {
        match event {
            ProxyEvent::Answered { ask: call_id, .. } => drop(self.calls.remove(call_id)),
            ProxyEvent::Unwatched { source, .. } => drop(self.watches.remove(source)),
            ProxyEvent::Client(_) | ProxyEvent::Watched { .. } | ProxyEvent::Unreachable { .. } => {
            }
        }
    }

    /// Sends a request to a member. The response arrives as an event.
    pub fn send_request(
        &mut self,
        call_id: CallId,
        endpoint: usize,
        credentials: &Credentials,
        request: Request,
    ) {
        let (members, events) = (Arc::clone(&self.members), self.events.clone());
        let credentials = credentials.clone();
        let reads_members = matches!(&request, Request::MemberList(list) if list.linearizable);
        let task = tokio::spawn(async move {
            let outcome = match members.get(endpoint) {
                Some(member) => forward(&members, &member, &credentials, request).await,
                None => Err(UpstreamError::Unreachable),
            };
            if reads_members && let Ok(Response::MemberList(list)) = &outcome {
                members.on_member_list(&list.members);
            }
            let _ = events.send(ProxyEvent::Answered {
                ask: call_id,
                outcome,
            });
        });
        self.calls.insert(call_id, task.abort_handle());
    }

    /// Cancels a request.
    pub fn cancel_request(&mut self, call_id: CallId) {
        if let Some(task) = self.calls.remove(&call_id) {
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
        let (requests, request_queue) = unbounded_channel();
        let _ = requests.send(RequestUnion::CreateRequest(create).into());
        let credentials = credentials.clone();
        let task = tokio::spawn(async move {
            let stream_task = watch(
                &members,
                endpoint,
                &credentials,
                request_queue,
                |response| {
                    let response = Box::new(response);
                    let _ = events.send(ProxyEvent::Watched { source, response });
                },
            );
            let failure = stream_task.await;
            let _ = events.send(ProxyEvent::Unwatched { source, failure });
        });
        self.watches.insert(source, (requests, task.abort_handle()));
    }

    /// Requests a progress notification for a watch.
    pub fn request_progress(&self, source: StreamId) {
        if let Some((requests, _)) = self.watches.get(&source) {
            let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
            // The stream may have just ended.
            let _ = requests.send(request.into());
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
    members: &MemberPool,
    endpoint: usize,
    credentials: &Credentials,
    request_queue: UnboundedReceiver<WatchRequest>,
    on_response: impl Fn(WatchResponse),
) -> UpstreamError {
    let mut responses = match open_watch(members, endpoint, credentials, request_queue).await {
        Ok(responses) => responses,
        Err(error) => return error,
    };
    let mut partial = members.partial_responses.begin();
    loop {
        let response = match responses.next_length().await {
            Ok(Some(bytes)) if !partial.try_add(bytes) => {
                return UpstreamError::Said(ApiError::TooManyRequests);
            }
            Ok(Some(_)) => responses.message::<WatchResponse>().await,
            end => end.map(|_| None),
        };
        match response {
            Ok(Some(response)) => {
                if !response.fragment {
                    partial = members.partial_responses.begin();
                }
                on_response(response);
            }
            Ok(None) => return UpstreamError::Lost,
            Err(status) => return classify_status(&status),
        }
    }
}

/// Opens a watch stream that sends the queued requests.
pub(super) async fn open_watch(
    members: &MemberPool,
    endpoint: usize,
    credentials: &Credentials,
    request_queue: UnboundedReceiver<WatchRequest>,
) -> Result<ResponseReader, UpstreamError> {
    let member = members.get(endpoint).ok_or(UpstreamError::Unreachable)?;
    let request = members.with_token(credentials, UnboundedReceiverStream::new(request_queue));
    let mut request = request.map_err(UpstreamError::Said)?;
    // Makes a member without a leader end the stream, so that another member can serve the watch.
    if !members.has_client_leader_requirement {
        require_leader(&mut request);
    }
    let (metadata, _, requests) = request.into_parts();
    let encoder = ProstCodec::<WatchRequest, WatchResponse>::raw_encoder(Default::default());
    let body = EncodeBody::new_client(encoder, requests.map(Ok::<_, Status>), None, None);
    let mut request = HttpRequest::post(WatchRequest::PATH)
        .version(http::Version::HTTP_2)
        .header("te", "trailers")
        .header("content-type", "application/grpc")
        .body(Body::new(body))
        .expect("the path and the headers are valid");
    request.headers_mut().extend(metadata.into_headers());
    let response = member.watch_channel.oneshot(request).await;
    let response = response.map_err(|error| classify_status(&Status::from_error(error.into())))?;
    let reader = ResponseReader::new(response, members.options.response_bytes_max).await;
    reader.map_err(|status| classify_status(&status))
}

fn require_leader<T>(request: &mut Outgoing<T>) {
    let has_leader = AsciiMetadataValue::from_static("true");
    request.metadata_mut().insert("hasleader", has_leader);
}

fn grpc(member: &MemberConnection, members: &MemberPool) -> Grpc<Channel> {
    Grpc::new(member.channel.clone())
        .max_decoding_message_size(members.options.response_bytes_max)
        .max_encoding_message_size(usize::MAX)
}

pub(super) async fn forward(
    members: &MemberPool,
    member: &MemberConnection,
    credentials: &Credentials,
    request: Request,
) -> Result<Response, UpstreamError> {
    macro_rules! dispatch {
        ($($kind:ident)*) => {
            match request {
                $(Request::$kind(message) => {
                    let response = call(members, member, credentials, message).await;
                    response.map(Response::$kind)
                })*
                Request::LeaseKeepAlive(message) => {
                    renew(members, member, credentials, message).await
                }
                // The proxy answers these itself or forwards them without decoding.
                Request::RangeChunk(_) | requests!(Snapshot | Auth | Internal) => {
                    Err(UpstreamError::Said(ApiError::NotCapable))
                }
            }
        };
    }
    dispatch! {
        Range Put DeleteRange Txn Compact LeaseGrant LeaseRevoke LeaseTimeToLive LeaseLeases
        MemberList MemberAdd MemberRemove MemberUpdate MemberPromote Alarm Status Defragment Hash
        HashKv MoveLeader Downgrade
    }
}

pub(super) async fn call<Q: UnaryCall>(
    members: &MemberPool,
    member: &MemberConnection,
    credentials: &Credentials,
    message: Q,
) -> Result<Q::Response, UpstreamError> {
    if message.encoded_len() > members.request_bytes_max {
        return Err(UpstreamError::Said(ApiError::RequestTooLarge));
    }
    let request = members
        .with_token(credentials, message)
        .map_err(UpstreamError::Said)?;
    let mut grpc = grpc(member, members);
    let ready = grpc.ready().await;
    ready.map_err(|error| classify_status(&Status::from_error(error.into())))?;
    let path = PathAndQuery::from_static(Q::PATH);
    let codec = ProstCodec::<Q, Q::Response>::default();
    let response = grpc.unary(request, path, codec).await;
    response.map(tonic::Response::into_inner).map_err(|status| {
        match classify_status(&status) {
            // A range has no effect, and the client can read fewer keys.
            UpstreamError::Said(ApiError::ResponseDropped) if Q::PATH == RangeRequest::PATH => {
                UpstreamError::Said(ApiError::ResponseTooLarge)
            }
            error => error,
        }
    })
}

/// Sends one keep-alive. Each has a separate stream.
async fn renew(
    members: &MemberPool,
    member: &MemberConnection,
    credentials: &Credentials,
    message: LeaseKeepAliveRequest,
) -> Result<Response, UpstreamError> {
    let id = message.id;
    let messages = tokio_stream::once(message);
    let request = members
        .with_token(credentials, messages)
        .map_err(UpstreamError::Said)?;
    let mut grpc = grpc(member, members);
    let ready = grpc.ready().await;
    ready.map_err(|error| classify_status(&Status::from_error(error.into())))?;
    let path = PathAndQuery::from_static(LeaseKeepAliveRequest::PATH);
    let codec = ProstCodec::<LeaseKeepAliveRequest, LeaseKeepAliveResponse>::default();
    let responses = grpc.streaming(request, path, codec).await;
    let responses = responses.map_err(|status| classify_status(&status))?;
    match responses.into_inner().next().await {
        Some(Ok(response)) if response.id == id => Ok(Response::LeaseKeepAlive(response)),
        Some(Err(status)) => Err(classify_status(&status)),
        Some(Ok(_)) | None => Err(UpstreamError::Lost),
    }
}

/// Returns true if the response consists only of this error.
fn has_error(response: &HttpResponse<Body>, error: ApiError) -> bool {
    let status = Status::from_header_map(response.headers());
    status.is_some_and(|status| status.message() == error.text())
}

/// Returns true if there was no connection, or the member refused the call because it stops.
fn is_undelivered(status: &Status) -> bool {
    let mut causes = std::iter::successors(status.source(), |error| (*error).source());
    causes.any(|error| error.is::<ConnectError>()) || is_unprocessed(status)
}

/// Converts a status to a failure. Errors of etcd are identified by their texts.
pub(super) fn classify_status(status: &Status) -> UpstreamError {
    if is_undelivered(status) {
        return UpstreamError::Unreachable;
    }
    // Only errors of the transport have a source. Their codes resemble rejections: the HTTP/2 error
    // ENHANCE_YOUR_CALM becomes `ResourceExhausted`, also after the member has executed the call.
    if status.source().is_some() {
        return UpstreamError::Lost;
    }
    let known = ApiError::ALL
        .iter()
        .find(|error| error.text() == status.message());
    if let Some(error) = known {
        return UpstreamError::Said(*error);
    }
    match status.code() {
        Code::PermissionDenied => UpstreamError::Said(ApiError::PermissionDenied),
        Code::Unauthenticated => UpstreamError::Said(ApiError::InvalidAuthToken),
        Code::ResourceExhausted => UpstreamError::Said(ApiError::RequestTooLarge),
        // The response is longer than `--max-recv-bytes`, so the member has executed the request.
        Code::OutOfRange => UpstreamError::Said(ApiError::ResponseDropped),
        Code::DeadlineExceeded => UpstreamError::Said(ApiError::DeadlineExceeded),
        Code::Unimplemented => UpstreamError::Said(ApiError::NotCapable),
        _ => UpstreamError::Lost,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: a call that the transport has ended is not reported as rejected.
    #[test]
    fn an_error_of_the_transport_leaves_the_outcome_unknown() {
        let mut status = Status::resource_exhausted("too much");
        let rejection = UpstreamError::Said(ApiError::RequestTooLarge);
        assert_eq!(classify_status(&status), rejection);
        status.set_source(Arc::new(std::io::Error::other("ENHANCE_YOUR_CALM")));
        assert_eq!(classify_status(&status), UpstreamError::Lost);
    }

    /// Goal: a forwarded call whose connection is lost has the error of an unknown outcome.
    #[tokio::test]
    async fn a_lost_forwarded_call_is_unavailable() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let options = ClientOptions::new([listener.local_addr().unwrap().to_string()]);
        let (dialer, endpoint) = (Dialer::new(&options).unwrap(), options.endpoints[0].clone());
        let pool = MemberPool::new(dialer, options, Arc::default(), unbounded_channel().0);
        pool.add(&endpoint).unwrap();
        tokio::spawn(async move {
            let (mut socket, mut received) = (listener.accept().await.unwrap().0, Vec::new());
            let settings_and_ack = b"\0\0\0\x04\0\0\0\0\0\0\0\0\x04\x01\0\0\0\0";
            socket.write_all(settings_and_ack).await.unwrap();
            while !received.ends_with(b"body") {
                received.push(socket.read_u8().await.unwrap());
            }
        });
        let request = HttpRequest::post("/a/b").body(Body::new("body".to_owned()));
        let response = pool.forward(request.unwrap()).await;
        assert!(has_error(&response, ApiError::TimeoutDueToConnectionLost));
    }

    /// Goal: forwarded calls fail over to a discovered address only while a voter has it, and to a
    /// configured one always. The test opens no connection.
    #[tokio::test]
    async fn forwarded_calls_skip_removed_members() {
        let urls = [1, 2, 3].map(|port| format!("http://127.0.0.1:{port}"));
        let options = ClientOptions::new([urls[0].clone()]);
        let dialer = Dialer::new(&options).unwrap();
        let events = unbounded_channel().0;
        let pool = Arc::new(MemberPool::new(
            dialer,
            options,
            Arc::default(),
            events.clone(),
        ));
        pool.add(&urls[0]).unwrap();
        let upstream = Upstream::new(Arc::clone(&pool), events);
        upstream.add(&urls[1]).unwrap();
        upstream.add(&urls[2]).unwrap();
        let order_with = |listed: &[String]| -> Vec<usize> {
            pool.on_member_list(&[Member {
                client_ur_ls: listed.to_vec(),
                ..Member::default()
            }]);
            let order = pool.in_failover_order().into_iter();
            order.map(|(endpoint, _)| endpoint).collect()
        };
        assert_eq!(order_with(&urls[2..]), [0, 2]);
        assert_eq!(order_with(&urls), [0, 1, 2]);
    }
}
