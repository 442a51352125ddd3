//! Calls to a cluster.
//!
//! A call waits for a connection. If the server rejects its token, the client requests a new one
//! and repeats the call. After other failures, it repeats the call only if that cannot apply a
//! change twice: the call is a read, or was never sent.

use std::{error::Error, fmt::Debug, sync::Arc, time::Duration};

use http::uri::PathAndQuery;
use prost::Message;
use tokio_stream::Stream;
use tonic::{
    Code, Request, Status, Streaming, client::Grpc, metadata::AsciiMetadataValue,
    transport::Channel,
};
use tonic_prost::ProstCodec;

pub use super::credentials::Login;
use fated_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};

use super::{
    credentials::{Credentials, is_token_refused, value_of},
    dial::{Dialer, Refusal},
    failure::Failure,
    flags::Global,
    outage::OutageReport,
};

const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
const SENT_BYTES_MAX: usize = 2 * 1024 * 1024;
const RECEIVED_BYTES_MAX: usize = i32::MAX as usize;
/// Number of times that a call is repeated, and the pause before each.
const REPEATS: usize = 50;
const REPEAT_PAUSE: Duration = Duration::from_millis(100);

/// Calls that change nothing, by the ends of their names.
const READS: [&str; 11] = [
    "/Range",
    "/LeaseTimeToLive",
    "/LeaseLeases",
    "/MemberList",
    "/Status",
    "/HashKV",
    "/AuthStatus",
    "/UserGet",
    "/UserList",
    "/RoleGet",
    "/RoleList",
];

/// Connection to a cluster, with the login and the limits of the flags.
#[derive(Clone)]
pub struct Client {
    channel: Channel,
    dialer: Arc<Dialer>,
    credentials: Arc<Credentials>,
    /// Whether calls wait for a connection without limit, with warnings.
    waits_for_cluster: bool,
    sent_bytes_max: usize,
    received_bytes_max: usize,
}

impl Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Client {
    /// Connects with the settings and the login of the flags.
    pub async fn open(global: &Global) -> Result<Self, Failure> {
        let login = Login::of(global)?;
        Self::connect_with_login(global, &login).await
    }

    /// Connects to one of several endpoints.
    pub async fn connect_endpoint(
        global: &Global,
        endpoint: &str,
        login: &Login,
    ) -> Result<Self, Failure> {
        let one = Global {
            endpoints: vec![endpoint.to_owned()],
            ..global.clone()
        };
        Self::connect_with_login(&one, login).await
    }

    /// Connects with the given login.
    pub async fn connect_with_login(global: &Global, login: &Login) -> Result<Self, Failure> {
        let client = Self::without_connection(global, login)?;
        let is_user = login.pair().is_some();
        let code = if is_user { 2 } else { 1 };
        let told = |failure| Failure { code, ..failure };
        client
            .dialer
            .wait(global.command_timeout)
            .await
            .map_err(told)?;
        if is_user {
            let renewed = client.renew_token(client.token_number()).await;
            renewed.map_err(|status| told(status.into()))?;
        }
        Ok(client)
    }

    /// Connects for a command that waits for the cluster without limit. A user who has to log in
    /// first waits no longer than with other commands, as with etcd's client.
    pub async fn connect_without_timeout(global: &Global) -> Result<Self, Failure> {
        let login = Login::of(global)?;
        let client = match login.pair() {
            Some(_) => Self::connect_with_login(global, &login).await?,
            None => Self::without_connection(global, &login)?,
        };
        Ok(client.waiting())
    }

    /// Makes all calls wait for a connection without limit.
    #[must_use]
    pub fn waiting(mut self) -> Self {
        self.waits_for_cluster = true;
        self
    }

    fn without_connection(global: &Global, login: &Login) -> Result<Self, Failure> {
        let dialer = Arc::new(Dialer::new(global)?);
        let limit = |value: i64, default| match usize::try_from(value) {
            Ok(0) | Err(_) => default,
            Ok(value) => value,
        };
        Ok(Self {
            channel: dialer.channel(global),
            dialer,
            credentials: Arc::new(Credentials::new(login)?),
            waits_for_cluster: false,
            sent_bytes_max: limit(global.max_request_bytes, SENT_BYTES_MAX),
            received_bytes_max: limit(global.max_recv_bytes, RECEIVED_BYTES_MAX),
        })
    }

    /// Returns the dialer, for connections with other protocols.
    pub fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Returns the failure of a command that took too long.
    pub fn late(&self) -> Failure {
        self.dialer.late()
    }

    /// Sends a request and returns the response.
    pub async fn call<Q, A>(&self, path: &'static str, request: Q) -> Result<A, Status>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        self.check_size(&request)?;
        let is_read = READS.iter().any(|end| path.ends_with(end));
        let mut repeats = REPEATS;
        let mut outage = OutageReport::default();
        loop {
            let token = self.credentials.token();
            let status = match self.attempt(path, request.clone(), token.value).await {
                Ok(answer) => return Ok(answer),
                Err(status) => status,
            };
            let refusal = refusal_of(&status);
            match refusal {
                Some(refusal) if self.waits_for_cluster => outage.on_failure(&refusal.to_string()),
                Some(refusal) if refusal.is_final => return Err(status),
                Some(_) | None => {}
            }
            let is_unsent = refusal.is_some();
            if !(is_unsent && self.waits_for_cluster) {
                if repeats == 0 {
                    return Err(status);
                }
                repeats -= 1;
            }
            if self.recover(token.number, status.message()).await? {
                continue;
            }
            let may_repeat = is_unsent || (is_read && status.code() == Code::Unavailable);
            if !may_repeat {
                return Err(status);
            }
            tokio::time::sleep(REPEAT_PAUSE).await;
        }
    }

    async fn attempt<Q, A>(
        &self,
        path: &'static str,
        request: Q,
        token: Option<AsciiMetadataValue>,
    ) -> Result<A, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let (path, codec) = (
            PathAndQuery::from_static(path),
            ProstCodec::<Q, A>::default(),
        );
        let answer = self
            .grpc()
            .await?
            .unary(signed(request, token), path, codec)
            .await;
        answer.map(tonic::Response::into_inner).map_err(named)
    }

    /// Identifies the token that a stream begins with, for [`Client::recover`].
    pub fn token_number(&self) -> u64 {
        self.credentials.token().number
    }

    /// Logs in again if a call or stream was rejected because of its token. Returns true if the
    /// caller should repeat it.
    pub async fn recover(&self, token: u64, refusal: &str) -> Result<bool, Status> {
        match is_token_refused(refusal) {
            true => self.renew_token(token).await,
            false => Ok(false),
        }
    }

    /// Replaces the rejected token, unless another call has done so. Returns false if the flags
    /// have no password.
    async fn renew_token(&self, refused: u64) -> Result<bool, Status> {
        let Some((name, password)) = self.credentials.login.pair() else {
            return Ok(false);
        };
        let _alone = self.credentials.renewal.lock().await;
        if self.token_number() != refused {
            return Ok(true);
        }
        let request = AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        };
        for repeats in (0..=REPEATS).rev() {
            match self.attempt(AUTHENTICATE, request.clone(), None).await {
                Ok(AuthenticateResponse { token, .. }) => {
                    let token = value_of(&token).map_err(Status::internal)?;
                    self.credentials.set(Some(token));
                    break;
                }
                Err(status) if status.message().ends_with("authentication is not enabled") => {
                    self.credentials.set(None);
                    break;
                }
                Err(status) if status.code() == Code::Unavailable && repeats > 0 => {
                    tokio::time::sleep(REPEAT_PAUSE).await;
                }
                Err(status) => return Err(status),
            }
        }
        Ok(true)
    }

    /// Sends a request and returns the stream of its responses.
    pub async fn download<Q, A>(
        &self,
        path: &'static str,
        request: Q,
    ) -> Result<Streaming<A>, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        self.check_size(&request)?;
        let (path, codec) = (
            PathAndQuery::from_static(path),
            ProstCodec::<Q, A>::default(),
        );
        let answer = self
            .grpc()
            .await?
            .server_streaming(self.signed(request), path, codec)
            .await;
        answer.map(tonic::Response::into_inner).map_err(named)
    }

    /// Opens a stream in both directions. With `needs_leader`, the server ends it if it has no
    /// leader.
    pub async fn streaming<Q, A>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = Q> + Send + 'static,
        needs_leader: bool,
    ) -> Result<Streaming<A>, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let mut request = self.signed(requests);
        if needs_leader {
            let has_leader = AsciiMetadataValue::from_static("true");
            request.metadata_mut().insert("hasleader", has_leader);
        }
        let (path, codec) = (
            PathAndQuery::from_static(path),
            ProstCodec::<Q, A>::default(),
        );
        let answer = self.grpc().await?.streaming(request, path, codec).await;
        answer.map(tonic::Response::into_inner).map_err(named)
    }

    async fn grpc(&self) -> Result<Grpc<Channel>, Status> {
        let grpc = Grpc::new(self.channel.clone());
        let mut grpc = grpc.max_decoding_message_size(self.received_bytes_max);
        let ready = grpc.ready().await;
        ready.map_err(|error| named(Status::from_error(Box::new(error))))?;
        Ok(grpc)
    }

    fn signed<T>(&self, message: T) -> Request<T> {
        signed(message, self.credentials.token().value)
    }

    fn check_size(&self, request: &impl Message) -> Result<(), Status> {
        let (size, max) = (request.encoded_len(), self.sent_bytes_max);
        if size <= max {
            return Ok(());
        }
        let text = format!("trying to send message larger than max ({size} vs. {max})");
        Err(Status::resource_exhausted(text))
    }
}

fn signed<T>(message: T, token: Option<AsciiMetadataValue>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token);
    }
    request
}

fn sources(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |error| (*error).source())
}

/// Returns the reason why a call was not sent, if there was no connection.
pub fn refusal_of(status: &Status) -> Option<&Refusal> {
    sources(status).find_map(|error| error.downcast_ref())
}

/// Converts the loss of a connection to the code and text of etcd's client, with the cause.
pub fn named(status: Status) -> Status {
    let is_lost = matches!(
        status.code(),
        Code::Unknown | Code::Cancelled | Code::Internal | Code::Unavailable
    );
    let is_named = sources(&status).any(|error| error.is::<Refusal>() || error.is::<Status>());
    match sources(&status).last() {
        Some(cause) if is_lost && !is_named => {
            Status::unavailable(format!("error reading from server: {cause}"))
        }
        Some(_) | None => status,
    }
}

/// Limits the duration of a command to `--command-timeout`.
pub async fn with_command_timeout<T>(
    global: &Global,
    client: &Client,
    work: impl Future<Output = Result<T, Status>>,
) -> Result<T, Failure> {
    match tokio::time::timeout(global.command_timeout, work).await {
        Ok(done) => Ok(done?),
        Err(_) => Err(client.late()),
    }
}
