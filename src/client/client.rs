//! Calls to a cluster.
//!
//! A call waits for a connection. If the server rejects its token, the client requests a new one
//! and repeats the call. After other failures, it repeats the call only if that cannot apply a
//! change twice: the call is a read, was never processed, or waited for a lock or an election at a
//! member that stopped.
//!
//! A learner or a member without a quorum keeps its connections open. After an error that shows
//! such a member, later calls therefore use a new connection, to the next endpoint.

use std::{
    fmt::Debug,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use fated_core::kernel::ApiError;
use fated_proto::{
    etcdserverpb::{AuthenticateRequest, AuthenticateResponse},
    v3electionpb::CampaignRequest,
    v3lockpb::LockRequest,
};
use http::uri::PathAndQuery;
use prost::Message;
use tokio::{runtime::Handle, sync::oneshot};
use tokio_stream::Stream;
use tonic::{
    Code, Request, Status, Streaming, client::Grpc, metadata::AsciiMetadataValue,
    transport::Channel,
};
use tonic_prost::ProstCodec;

use super::{
    ClientError, ClientOptions, DialError, ServerStreamingCall, StreamingCall, UnaryCall,
    credentials::{LoginState, is_token_error, to_header_value},
    dial::Dialer,
    error::{is_member_failure, is_unprocessed, normalize_status},
    outage::OutageReport,
};

/// Number of times that a call is repeated, and the pause before each.
const RETRIES_MAX: usize = 50;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Connection to a cluster. Clones share the connection and the token.
#[derive(Clone)]
pub struct Client {
    channel: Arc<Mutex<NumberedChannel>>,
    /// Runtime of the tasks of all channels. That of a caller may end before the client.
    runtime: Handle,
    options: Arc<ClientOptions>,
    dialer: Arc<Dialer>,
    credentials: Arc<LoginState>,
    /// Whether calls wait for a connection without limit, with warnings.
    wait_for_ready: bool,
    /// Name of a metadata entry that is sent with each unary call.
    marker: Option<&'static str>,
}

/// Channel for new calls, with the number of its predecessors.
struct NumberedChannel {
    channel: Channel,
    number: u64,
    /// Held while a new token is requested, so that concurrent calls request only one. Each channel
    /// has its own, because a login at a frozen member lasts until the keep-alive fails.
    login_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Client {
    /// Connects to one of the endpoints, and logs in if the options contain a password.
    pub async fn connect(options: &ClientOptions) -> Result<Self, ClientError> {
        let client = Self::connect_lazy(options)?;
        client.dialer.preconnect(options.connect_timeout).await?;
        client.renew_token(client.token_number()).await?;
        Ok(client)
    }

    /// Returns a client that connects at its first call, and logs in when the cluster requires it.
    ///
    /// # Panics
    ///
    /// Panics outside of a tokio runtime.
    pub fn connect_lazy(options: &ClientOptions) -> Result<Self, ClientError> {
        let dialer = Arc::new(Dialer::new(options)?);
        Ok(Self {
            channel: Arc::new(Mutex::new(NumberedChannel {
                channel: dialer.channel(options),
                number: 0,
                login_lock: Arc::default(),
            })),
            runtime: Handle::current(),
            options: Arc::new(options.clone()),
            dialer,
            credentials: Arc::new(LoginState::new(&options.login)?),
            wait_for_ready: false,
            marker: None,
        })
    }

    /// Makes unary calls wait for a connection without limit, with warnings.
    #[must_use]
    pub fn wait_for_ready(mut self) -> Self {
        self.wait_for_ready = true;
        self
    }

    /// Adds the metadata entry `name: true` to unary calls. The name must be in lower case.
    #[doc(hidden)]
    #[must_use]
    pub fn with_marker(mut self, name: &'static str) -> Self {
        self.marker = Some(name);
        self
    }

    /// Reads the metrics page of the first endpoint.
    pub async fn fetch_metrics(&self) -> Result<String, String> {
        self.dialer.fetch_metrics().await
    }

    /// Reads a page of the first endpoint with the token of this client.
    #[doc(hidden)]
    pub async fn fetch_page(&self, path: &str) -> Result<String, String> {
        let token = self.credentials.token().value;
        let token = token.as_ref().and_then(|token| token.to_str().ok());
        let header = token.map(|token| format!("Authorization: {token}\r\n"));
        (self.dialer.fetch_page(path, &header.unwrap_or_default())).await
    }

    /// Returns the error for an expired deadline of the caller: that of the last connection attempt
    /// if it failed, otherwise [`ClientError::Timeout`].
    pub fn timeout_error(&self) -> ClientError {
        self.dialer.timeout_error()
    }

    /// Returns a report for a retry loop, which sends its warnings to this client's callback.
    pub fn outage_report(&self) -> OutageReport {
        OutageReport::new(Arc::clone(&self.options.on_warning))
    }

    /// Sends a request and returns the response. The call has no deadline of its own.
    pub async fn call<Q: UnaryCall>(&self, request: Q) -> Result<Q::Response, Status> {
        let response = self.call_with_metadata(request).await;
        response.map(tonic::Response::into_inner)
    }

    /// Sends a request like [`Client::call`], and returns the response with its metadata.
    pub async fn call_with_metadata<Q: UnaryCall>(
        &self,
        request: Q,
    ) -> Result<tonic::Response<Q::Response>, Status> {
        self.check_size(&request)?;
        let mut retries_left = RETRIES_MAX;
        let mut outage = self.outage_report();
        loop {
            let token = self.credentials.token();
            let status = match self.attempt(request.clone(), token.value).await {
                Ok(response) => return Ok(response),
                Err(status) => status,
            };
            let cause = DialError::from_status(&status);
            match cause {
                Some(cause) if self.wait_for_ready => outage.on_failure(&cause.to_string()),
                Some(cause) if cause.is_permanent => return Err(status),
                Some(_) | None => {}
            }
            let is_unsent = cause.is_some();
            if !(is_unsent && self.wait_for_ready) {
                if retries_left == 0 {
                    return Err(status);
                }
                retries_left -= 1;
            }
            if self.reauthenticate(token.number, status.message()).await? {
                continue;
            }
            let must_move = is_unprocessed(&status)
                || is_interrupted_wait::<Q>(&status)
                || self.must_skip_learner(&status);
            // The first repetition goes to the next member without a pause.
            if must_move && retries_left + 1 == RETRIES_MAX {
                continue;
            }
            let may_retry =
                is_unsent || must_move || (Q::IDEMPOTENT && status.code() == Code::Unavailable);
            if !may_retry {
                return Err(status);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn attempt<Q: UnaryCall>(
        &self,
        request: Q,
        token: Option<AsciiMetadataValue>,
    ) -> Result<tonic::Response<Q::Response>, Status> {
        let path = PathAndQuery::from_static(Q::PATH);
        let codec = ProstCodec::<Q, Q::Response>::default();
        let channel = self.channel_number();
        let mut request = with_token(request, token);
        if let Some(name) = self.marker {
            let value = AsciiMetadataValue::from_static("true");
            request.metadata_mut().insert(name, value);
        }
        let response = self.grpc().await?.unary(request, path, codec).await;
        if response.as_ref().is_err_and(is_member_failure) {
            self.replace_channel(channel);
        }
        response.map_err(normalize_status)
    }

    /// Identifies the channel that a stream begins with, for [`Client::replace_channel`].
    #[doc(hidden)]
    pub fn channel_number(&self) -> u64 {
        self.current_channel().number
    }

    /// Sends later calls to the next endpoint, unless the failed channel is replaced already. A
    /// single endpoint is dialed again, because it may be a load balancer. Open calls continue.
    #[doc(hidden)]
    pub fn replace_channel(&self, failed_channel: u64) {
        let mut current = self.current_channel();
        if current.number == failed_channel {
            let _entered = self.runtime.enter();
            current.channel = self.dialer.channel(&self.options);
            current.number += 1;
            current.login_lock = Arc::default();
        }
    }

    /// Returns true if a learner has rejected a call, and there is another endpoint for it.
    #[doc(hidden)]
    pub fn must_skip_learner(&self, status: &Status) -> bool {
        status.message() == ApiError::NotSupportedForLearner.text()
            && self.options.endpoints.len() > 1
    }

    fn current_channel(&self) -> MutexGuard<'_, NumberedChannel> {
        self.channel.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Identifies the token that a stream begins with, for [`Client::reauthenticate`].
    pub fn token_number(&self) -> u64 {
        self.credentials.token().number
    }

    /// Logs in again if a call or stream was rejected because of its token. Returns true if the
    /// caller should repeat it.
    pub async fn reauthenticate(&self, token: u64, cause: &str) -> Result<bool, Status> {
        match is_token_error(cause) {
            true => self.renew_token(token).await,
            false => Ok(false),
        }
    }

    /// Replaces the rejected token, unless another call has done so. Returns false if the login
    /// has no password.
    ///
    /// The login runs in a task. A caller with a short timeout would otherwise restart it each
    /// time, and a caller that is not polled would hold the lock that all others need.
    async fn renew_token(&self, rejected_token: u64) -> Result<bool, Status> {
        let Some((name, password)) = self.credentials.login.name_and_password() else {
            return Ok(false);
        };
        let request = AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        };
        let (client, (caller, result)) = (self.clone(), oneshot::channel::<Result<(), Status>>());
        self.runtime.spawn(async move {
            let result = client.log_in(request, rejected_token, &caller).await;
            let _ = caller.send(result); // the call may have been cancelled
        });
        let stopped = |_| Status::cancelled("the runtime of the client has stopped");
        result.await.map_err(stopped)?.map(|()| true)
    }

    /// Requests a token and stores it. Begins no further attempt once the caller is cancelled.
    async fn log_in(
        &self,
        request: AuthenticateRequest,
        rejected_token: u64,
        caller: &oneshot::Sender<Result<(), Status>>,
    ) -> Result<(), Status> {
        let login_lock = Arc::clone(&self.current_channel().login_lock);
        let _guard = login_lock.lock().await;
        for retries_left in (0..=RETRIES_MAX).rev() {
            if self.token_number() != rejected_token || caller.is_closed() {
                break;
            }
            let response = self.attempt(request.clone(), None).await;
            match response.map(tonic::Response::into_inner) {
                Ok(AuthenticateResponse { token, .. }) => {
                    let token = to_header_value(&token).map_err(Status::internal)?;
                    self.credentials.set(Some(token));
                    break;
                }
                Err(status) if status.message().ends_with("authentication is not enabled") => {
                    self.credentials.set(None);
                    break;
                }
                Err(status)
                    if (status.code() == Code::Unavailable || self.must_skip_learner(&status))
                        && retries_left > 0 =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(status) => return Err(status),
            }
        }
        Ok(())
    }

    /// Sends a request and returns the stream of its responses.
    pub async fn server_streaming<Q: ServerStreamingCall>(
        &self,
        request: Q,
    ) -> Result<Streaming<Q::Response>, Status> {
        self.check_size(&request)?;
        let path = PathAndQuery::from_static(Q::PATH);
        let codec = ProstCodec::<Q, Q::Response>::default();
        let response = self
            .grpc()
            .await?
            .server_streaming(self.with_current_token(request), path, codec)
            .await;
        response
            .map(tonic::Response::into_inner)
            .map_err(normalize_status)
    }

    /// Opens a stream in both directions. With `needs_leader`, the server ends it if it has no
    /// leader.
    pub async fn streaming<Q: StreamingCall>(
        &self,
        requests: impl Stream<Item = Q> + Send + 'static,
        needs_leader: bool,
    ) -> Result<Streaming<Q::Response>, Status> {
        let mut request = self.with_current_token(requests);
        if needs_leader {
            let has_leader = AsciiMetadataValue::from_static("true");
            request.metadata_mut().insert("hasleader", has_leader);
        }
        let path = PathAndQuery::from_static(Q::PATH);
        let codec = ProstCodec::<Q, Q::Response>::default();
        let response = self.grpc().await?.streaming(request, path, codec).await;
        response
            .map(tonic::Response::into_inner)
            .map_err(normalize_status)
    }

    async fn grpc(&self) -> Result<Grpc<Channel>, Status> {
        let grpc = Grpc::new(self.current_channel().channel.clone());
        let mut grpc = grpc.max_decoding_message_size(self.options.response_bytes_max);
        let ready = grpc.ready().await;
        ready.map_err(|error| normalize_status(Status::from_error(Box::new(error))))?;
        Ok(grpc)
    }

    fn with_current_token<T>(&self, message: T) -> Request<T> {
        with_token(message, self.credentials.token().value)
    }

    fn check_size(&self, request: &impl Message) -> Result<(), Status> {
        let (size, max) = (request.encoded_len(), self.options.request_bytes_max);
        if size <= max {
            return Ok(());
        }
        let text = format!("trying to send message larger than max ({size} vs. {max})");
        Err(Status::resource_exhausted(text))
    }
}

/// Returns true if the stop of a member has ended a wait for a lock or an election. A repeated call
/// continues with the key of the same lease.
fn is_interrupted_wait<Q: UnaryCall>(status: &Status) -> bool {
    [LockRequest::PATH, CampaignRequest::PATH].contains(&Q::PATH)
        && status.message() == ApiError::Stopped.text()
}

fn with_token<T>(message: T, token: Option<AsciiMetadataValue>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token);
    }
    request
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Goal: a new channel does not depend on the runtime of the call that has failed. Method: this
    /// thread has none. The test opens no connection.
    #[test]
    fn a_new_channel_uses_the_runtime_of_the_client() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let options = ClientOptions::new(["http://127.0.0.1:1"]);
        let client = runtime.block_on(async { Client::connect_lazy(&options).unwrap() });
        client.replace_channel(0);
        assert_eq!(client.channel_number(), 1);
    }

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Returns a listener, and a client of it that has a password.
    async fn client_with_password() -> (TcpListener, Client) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut options = ClientOptions::new([listener.local_addr().unwrap().to_string()]);
        let (name, password) = ("root".to_owned(), "secret".to_owned());
        options.login = crate::Login::Password { name, password };
        options.dial_timeout = TIMEOUT;
        options.keepalive_timeout = 2 * TIMEOUT;
        (listener, Client::connect_lazy(&options).unwrap())
    }

    /// Goal: a login at a frozen member does not delay one at the next member. Method: the server
    /// never replies, and must receive a login on each channel.
    #[tokio::test]
    async fn a_login_does_not_wait_for_one_on_a_replaced_channel() {
        let (listener, client) = client_with_password().await;
        let mut unanswered = Vec::new();
        for channel in 0..2 {
            let accept = async {
                let (socket, _) = listener.accept().await.unwrap();
                let mut connection = h2::server::handshake(socket).await.unwrap();
                let call = connection.accept().await.unwrap().unwrap();
                (connection, call)
            };
            tokio::select! {
                accepted = accept => unanswered.push(accepted),
                result = client.renew_token(0) => panic!("the login has ended: {result:?}"),
                () = tokio::time::sleep(TIMEOUT) => panic!("the first login holds the lock"),
            }
            client.replace_channel(channel);
        }
    }

    /// Goal: a login completes although its caller is no longer polled, or is cancelled. Method:
    /// the server replies only to the first request, and only after that moment.
    #[tokio::test]
    async fn a_login_does_not_depend_on_its_caller() {
        for is_cancelled in [false, true] {
            let (listener, client) = client_with_password().await;
            let accept = async {
                let (socket, _) = listener.accept().await.unwrap();
                let mut connection = h2::server::handshake(socket).await.unwrap();
                let call = connection.accept().await.unwrap().unwrap();
                (connection, call)
            };
            let mut first = Box::pin(client.renew_token(0));
            let (mut connection, (_request, mut reply)) = tokio::select! {
                accepted = accept => accepted,
                result = &mut first => panic!("the login has ended: {result:?}"),
            };
            if is_cancelled {
                drop(first);
            }
            let status = Status::failed_precondition("etcdserver: authentication is not enabled");
            reply.send_response(status.into_http::<()>(), true).unwrap();
            tokio::select! {
                result = client.renew_token(0) => assert!(result.unwrap()),
                _ = connection.accept() => panic!("the login was started anew"),
                () = tokio::time::sleep(TIMEOUT) => panic!("the first caller holds the lock"),
            }
            assert_eq!(client.token_number(), 1);
        }
    }
}
