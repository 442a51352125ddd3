//! A client of one server: calls, and watch streams whose responses are collected.

use std::{
    collections::BTreeMap,
    future::Future,
    sync::{Arc, Mutex},
    time::Duration,
};

use fated::pb::{
    etcdserverpb::{
        RangeRequest, RangeResponse, SnapshotRequest, SnapshotResponse, WatchRequest,
        WatchResponse, auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient,
        lease_client::LeaseClient, maintenance_client::MaintenanceClient,
        watch_client::WatchClient,
    },
    v3electionpb::{LeaderRequest, LeaderResponse, election_client::ElectionClient},
    v3lockpb::lock_client::LockClient,
};
use prost::Message;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{
    Request, Response, Status, metadata::AsciiMetadataValue, service::Interceptor,
    transport::Endpoint,
};

use crate::{
    ask::{ApiRequest, ApiResponse, CallResult, GrpcError},
    gateway::Connection,
};

/// Timeout of a call. Its expiry counts as the response.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout of a call that may wait for another client.
const TIMEOUT: Duration = Duration::from_millis(300);
const MESSAGE_MAX: usize = 1 << 30;

/// Responses received on a stream and its end.
#[derive(Clone, Default, Debug)]
pub struct StreamLog {
    /// The responses in order.
    pub responses: Vec<WatchResponse>,
    /// Status at the end of the stream, if it has ended.
    pub end: Option<GrpcError>,
}

/// Progress of a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// Number of responses.
    responses: usize,
    /// Whether the stream has ended.
    ended: bool,
}

struct WatchStream {
    requests: UnboundedSender<WatchRequest>,
    received: Arc<Mutex<StreamLog>>,
}

/// Client of a server with its open streams.
pub struct ServerClient {
    endpoint: Endpoint,
    /// Address of the JSON gateway, if calls use it.
    gateway: Option<String>,
    connection: Connection,
    streams: BTreeMap<usize, WatchStream>,
    /// User that sends the requests. `None` without authentication.
    pub current_user: Option<&'static str>,
    /// The last token of each user.
    tokens: BTreeMap<String, AsciiMetadataValue>,
}

macro_rules! client {
    ($side:ident, $client:ident) => {
        client!($side, $client, $side.connection.clone())
    };
    // Uses a separate connection, because a connection with many canceled calls sometimes breaks,
    // together with its watches.
    (diverged $side:ident, $client:ident) => {
        client!($side, $client, $side.connect())
    };
    ($side:ident, $client:ident, $channel:expr) => {
        $client::with_interceptor($channel, $side.token_interceptor())
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX)
    };
}

macro_rules! unary {
    ($side:ident, $client:ident, $method:ident, $request:ident, $kind:ident) => {{
        let mut client = client!($side, $client);
        with_timeout(CALL_TIMEOUT, client.$method($request))
            .await
            .map(ApiResponse::$kind)
    }};
    (patient $side:ident, $client:ident, $method:ident, $request:ident, $kind:ident) => {{
        let mut client = client!(diverged $side, $client);
        let mut request = Request::new($request);
        request.set_timeout(TIMEOUT);
        with_timeout(CALL_TIMEOUT, client.$method(request))
            .await
            .map(ApiResponse::$kind)
    }};
}

impl ServerClient {
    /// Creates a client of `endpoint`, which connects on the first call. With `gateway`, calls are
    /// sent as JSON.
    pub fn new(endpoint: &str, gateway: bool) -> Self {
        let address = endpoint.trim_start_matches("http://").to_owned();
        let gateway = gateway.then_some(address);
        let endpoint = Endpoint::from_shared(endpoint.to_owned()).expect("a URL");
        let endpoint = endpoint.tcp_nodelay(true);
        Self {
            connection: Connection::new(endpoint.connect_lazy(), gateway.clone()),
            endpoint,
            gateway,
            streams: BTreeMap::new(),
            current_user: None,
            tokens: BTreeMap::new(),
        }
    }

    fn connect(&self) -> Connection {
        Connection::new(self.endpoint.connect_lazy(), self.gateway.clone())
    }

    /// Returns an interceptor that adds the token of the current user.
    fn token_interceptor(&self) -> impl Interceptor + Clone + use<> {
        let token = self
            .current_user
            .and_then(|current_user| self.tokens.get(current_user));
        let token = token.cloned();
        move |mut request: Request<()>| {
            if let Some(token) = &token {
                request.metadata_mut().insert("token", token.clone());
            }
            Ok(request)
        }
    }

    /// Sends a request and waits for the response.
    pub async fn execute(&mut self, api_request: ApiRequest) -> CallResult {
        let user = match &api_request {
            ApiRequest::Authenticate(request) => Some(request.name.clone()),
            _ => None,
        };
        match self.call(api_request).await {
            Ok(reply) => {
                if let (Some(user), ApiResponse::Authenticate(reply)) = (user, &reply) {
                    let token = reply.token.parse().expect("a token is plain text");
                    self.tokens.insert(user, token);
                }
                Ok(reply)
            }
            Err(status) => Err(GrpcError {
                code: status.code() as i32,
                text: status.message().to_owned(),
            }),
        }
    }

    async fn call(&mut self, api_request: ApiRequest) -> Result<ApiResponse, Status> {
        match api_request {
            ApiRequest::Range(r) => unary!(self, KvClient, range, r, Range),
            ApiRequest::RangeStream(r) => self.range_stream(r).await.map(ApiResponse::RangeStream),
            ApiRequest::Put(r) => unary!(self, KvClient, put, r, Put),
            ApiRequest::DeleteRange(r) => unary!(self, KvClient, delete_range, r, DeleteRange),
            ApiRequest::Txn(r) => unary!(self, KvClient, txn, r, Txn),
            ApiRequest::Compact(r) => unary!(self, KvClient, compact, r, Compact),
            ApiRequest::LeaseGrant(r) => unary!(self, LeaseClient, lease_grant, r, LeaseGrant),
            ApiRequest::LeaseRevoke(r) => unary!(self, LeaseClient, lease_revoke, r, LeaseRevoke),
            ApiRequest::LeaseTimeToLive(r) => {
                unary!(self, LeaseClient, lease_time_to_live, r, LeaseTimeToLive)
            }
            ApiRequest::LeaseLeases(r) => unary!(self, LeaseClient, lease_leases, r, LeaseLeases),
            ApiRequest::LeaseKeepAlive(r) => {
                let requests = tokio_stream::iter([r]);
                let mut client = client!(self, LeaseClient);
                let responses =
                    with_timeout(CALL_TIMEOUT, client.lease_keep_alive(requests)).await?;
                first(responses).await.map(ApiResponse::LeaseKeepAlive)
            }
            ApiRequest::MemberAdd(r) => unary!(self, ClusterClient, member_add, r, MemberAdd),
            ApiRequest::MemberRemove(r) => {
                unary!(self, ClusterClient, member_remove, r, MemberRemove)
            }
            ApiRequest::MemberUpdate(r) => {
                unary!(self, ClusterClient, member_update, r, MemberUpdate)
            }
            ApiRequest::MemberPromote(r) => {
                unary!(self, ClusterClient, member_promote, r, MemberPromote)
            }
            ApiRequest::MemberList(r) => unary!(self, ClusterClient, member_list, r, MemberList),
            ApiRequest::Alarm(r) => unary!(self, MaintenanceClient, alarm, r, Alarm),
            ApiRequest::Status(r) => unary!(self, MaintenanceClient, status, r, Status),
            ApiRequest::Defragment(r) => unary!(self, MaintenanceClient, defragment, r, Defragment),
            ApiRequest::Hash(r) => unary!(self, MaintenanceClient, hash, r, Hash),
            ApiRequest::HashKv(r) => unary!(self, MaintenanceClient, hash_kv, r, HashKv),
            ApiRequest::Snapshot(r) => self.snapshot(r).await.map(ApiResponse::Snapshot),
            ApiRequest::MoveLeader(r) => {
                unary!(self, MaintenanceClient, move_leader, r, MoveLeader)
            }
            ApiRequest::Downgrade(r) => unary!(self, MaintenanceClient, downgrade, r, Downgrade),
            ApiRequest::Lock(r) => unary!(patient self, LockClient, lock, r, Lock),
            ApiRequest::Unlock(r) => unary!(self, LockClient, unlock, r, Unlock),
            ApiRequest::Campaign(r) => unary!(patient self, ElectionClient, campaign, r, Campaign),
            ApiRequest::Proclaim(r) => unary!(self, ElectionClient, proclaim, r, Proclaim),
            ApiRequest::Leader(r) => unary!(self, ElectionClient, leader, r, Leader),
            ApiRequest::Observe(r) => self.observe(r).await.map(ApiResponse::Observe),
            ApiRequest::Resign(r) => unary!(self, ElectionClient, resign, r, Resign),
            ApiRequest::AuthEnable(r) => unary!(self, AuthClient, auth_enable, r, AuthEnable),
            ApiRequest::AuthDisable(r) => unary!(self, AuthClient, auth_disable, r, AuthDisable),
            ApiRequest::AuthStatus(r) => unary!(self, AuthClient, auth_status, r, AuthStatus),
            ApiRequest::Authenticate(r) => unary!(self, AuthClient, authenticate, r, Authenticate),
            ApiRequest::UserAdd(r) => unary!(self, AuthClient, user_add, r, UserAdd),
            ApiRequest::UserGet(r) => unary!(self, AuthClient, user_get, r, UserGet),
            ApiRequest::UserList(r) => unary!(self, AuthClient, user_list, r, UserList),
            ApiRequest::UserDelete(r) => unary!(self, AuthClient, user_delete, r, UserDelete),
            ApiRequest::UserChangePassword(r) => unary!(
                self,
                AuthClient,
                user_change_password,
                r,
                UserChangePassword
            ),
            ApiRequest::UserGrantRole(r) => {
                unary!(self, AuthClient, user_grant_role, r, UserGrantRole)
            }
            ApiRequest::UserRevokeRole(r) => {
                unary!(self, AuthClient, user_revoke_role, r, UserRevokeRole)
            }
            ApiRequest::RoleAdd(r) => unary!(self, AuthClient, role_add, r, RoleAdd),
            ApiRequest::RoleGet(r) => unary!(self, AuthClient, role_get, r, RoleGet),
            ApiRequest::RoleList(r) => unary!(self, AuthClient, role_list, r, RoleList),
            ApiRequest::RoleDelete(r) => unary!(self, AuthClient, role_delete, r, RoleDelete),
            ApiRequest::RoleGrantPermission(r) => unary!(
                self,
                AuthClient,
                role_grant_permission,
                r,
                RoleGrantPermission
            ),
            ApiRequest::RoleRevokePermission(r) => unary!(
                self,
                AuthClient,
                role_revoke_permission,
                r,
                RoleRevokePermission
            ),
            ApiRequest::OpenStream(number) => self.open_stream(number).await,
            ApiRequest::Watch(number, request) => {
                if let Some(stream) = self.streams.get(&number) {
                    // An error means that the stream has ended, which the comparison reports.
                    let _ = stream.requests.send(request);
                }
                Ok(ApiResponse::Sent)
            }
            ApiRequest::CloseStream(number) => {
                self.streams.remove(&number);
                Ok(ApiResponse::Sent)
            }
            ApiRequest::Settle | ApiRequest::SettleBehind => Ok(ApiResponse::Sent),
        }
    }

    /// Merges the chunks of a RangeStream by protobuf's rules, as etcd's client does, so that a
    /// field set in any chunk is kept. Only the last chunk may contain more than records.
    async fn range_stream(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let mut client = client!(self, KvClient);
        let mut chunks = with_timeout(CALL_TIMEOUT, client.range_stream(request)).await?;
        let mut whole = RangeResponse::default();
        while let Some(chunk) = with_call_timeout(chunks.message()).await? {
            if whole.header.is_some() || whole.more || whole.count != 0 {
                return Err(Status::data_loss(
                    "a chunk before the last says more than its records",
                ));
            }
            let chunk = chunk.range_response.unwrap_or_default().encode_to_vec();
            let merged = whole.merge(&chunk[..]);
            merged.map_err(|error| Status::data_loss(error.to_string()))?;
        }
        Ok(whole)
    }

    /// Reads a snapshot and returns the first header, and the version and the remaining bytes of
    /// the last message.
    async fn snapshot(&self, request: SnapshotRequest) -> Result<SnapshotResponse, Status> {
        let mut client = client!(self, MaintenanceClient);
        let mut messages = with_timeout(CALL_TIMEOUT, client.snapshot(request)).await?;
        let mut summary = SnapshotResponse::default();
        while let Some(message) = with_call_timeout(messages.message()).await? {
            summary.header = summary.header.or(message.header);
            summary.version = message.version;
            summary.remaining_bytes = message.remaining_bytes;
        }
        Ok(summary)
    }

    async fn observe(&self, request: LeaderRequest) -> Result<LeaderResponse, Status> {
        let mut client = client!(diverged self, ElectionClient);
        let waiting = async move { first(client.observe(request).await?.into_inner()).await };
        // etcd sends the response headers only with the first leader, so the timeout covers the
        // whole call.
        let seen = tokio::time::timeout(TIMEOUT, waiting).await;
        seen.unwrap_or_else(|_| Err(Status::deadline_exceeded("nobody leads")))
    }

    async fn open_stream(&mut self, number: usize) -> Result<ApiResponse, Status> {
        let (requests, queue) = unbounded_channel();
        let mut client = client!(self, WatchClient);
        let outgoing = UnboundedReceiverStream::new(queue);
        let opening = async move { client.watch(outgoing).await };
        let received = Arc::new(Mutex::new(StreamLog::default()));
        let stream_log = Arc::clone(&received);
        // etcd sends the response headers only with the first response, so this does not wait for
        // them.
        tokio::spawn(async move {
            let end = match opening.await {
                Ok(responses) => collect(responses.into_inner(), &stream_log).await,
                Err(status) => status,
            };
            let end = GrpcError {
                code: end.code() as i32,
                text: end.message().to_owned(),
            };
            stream_log.lock().expect("the lock is not poisoned").end = Some(end);
        });
        self.streams
            .insert(number, WatchStream { requests, received });
        Ok(ApiResponse::Sent)
    }

    /// Returns everything received on this stream.
    pub fn received(&self, stream: usize) -> StreamLog {
        let received = self.streams[&stream].received.lock();
        received.expect("the lock is not poisoned").clone()
    }

    /// Returns the progress of each open stream.
    pub fn progress(&self) -> BTreeMap<usize, Progress> {
        let streams = self.streams.iter().map(|(number, stream)| {
            let received = stream.received.lock().expect("the lock is not poisoned");
            let progress = Progress {
                responses: received.responses.len(),
                ended: received.end.is_some(),
            };
            (*number, progress)
        });
        streams.collect()
    }
}

async fn collect(
    mut responses: tonic::Streaming<WatchResponse>,
    stream_log: &Mutex<StreamLog>,
) -> Status {
    loop {
        match responses.message().await {
            Ok(Some(response)) => {
                stream_log
                    .lock()
                    .expect("the lock is not poisoned")
                    .responses
                    .push(response);
            }
            Ok(None) => return Status::ok("the stream ended"),
            Err(status) => return status,
        }
    }
}

async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(limit, call).await {
        Ok(response) => response.map(Response::into_inner),
        Err(_) => Err(Status::aborted("no answer in time")),
    }
}

async fn with_call_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(response) => response,
        Err(_) => Err(Status::aborted("no answer in time")),
    }
}

async fn first<T>(mut responses: tonic::Streaming<T>) -> Result<T, Status> {
    let response = with_call_timeout(responses.message()).await?;
    response.ok_or_else(|| Status::aborted("the stream ended without an answer"))
}
