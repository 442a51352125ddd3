//! Creates clients from the global flags, with the exit codes of `etcdctl` for failures.

use std::time::Duration;

use fated_client::{Client, ClientError, ClientOptions, Login};
use fated_proto::etcdserverpb::{MemberListRequest, MemberListResponse};
use futures_util::future::select_all;
use tonic::Status;

use super::{global::Global, password};
use crate::{
    failure::Failure,
    flags::{TlsFileFlags, client_options, size_limit},
};

/// Delay between the probes of two endpoints. A member with a quorum usually replies sooner.
const PROBE_DELAY: Duration = Duration::from_millis(500);
const LOGIN_TIMEOUT_ADVICE: &str = "the login did not finish in time, and it needs a quorum; check \
    /health of the members, or raise --command-timeout. Without a quorum, replace --user by the \
    client certificate of a user, or read /metrics";

impl Global {
    /// Returns the login of the flags. Prompts for a missing password.
    pub fn login(&self) -> Result<Login, Failure> {
        match (&*self.auth_jwt_token, &*self.user) {
            ("", "") => Ok(Login::Anonymous),
            ("", user) => read_login(user, &self.password, "Password: "),
            (token, _) => Ok(Login::Token(token.to_owned())),
        }
    }

    /// Connects and logs in. Of several endpoints, selects one that serves a linearizable read.
    ///
    /// A member without a quorum accepts a write and does not reply, and the write cannot be
    /// repeated elsewhere, so the selection precedes the command. If no probe succeeds within
    /// `--command-timeout`, the command is sent anyway, because it may not need a quorum.
    pub async fn connect(&self, login: &Login) -> Result<Client, Failure> {
        self.select_endpoint(login, true).await
    }

    /// Like [`Self::connect`], but an endpoint must serve the read only with `needs_quorum`.
    pub async fn select_endpoint(
        &self,
        login: &Login,
        needs_quorum: bool,
    ) -> Result<Client, Failure> {
        if self.endpoints.len() < 2 {
            return self.connect_without_probe(login).await;
        }
        let probe = |first| Box::pin(self.probe(first, login, needs_quorum));
        select_all((0..self.endpoints.len()).map(probe)).await.0
    }

    /// Connects after `first` delays, beginning with that endpoint.
    async fn probe(
        &self,
        first: usize,
        login: &Login,
        needs_quorum: bool,
    ) -> Result<Client, Failure> {
        let mut delay = PROBE_DELAY;
        if !needs_quorum || login.name_and_password().is_some() {
            // A serializable read prefers the first endpoint, and each login hashes a password, so
            // the probes are spread over the whole timeout.
            delay = delay.max(self.command_timeout / self.endpoints.len() as u32);
        }
        for _ in 0..first {
            tokio::time::sleep(delay).await;
        }
        let mut flags = self.clone();
        flags.endpoints.rotate_left(first);
        let client = flags.connect_without_probe(login).await?;
        if needs_quorum {
            // After a failure of the member, the client moves on by itself. Other errors, such as a
            // missing login, are left to the command.
            let _ = self.list_members(&client).await;
        }
        Ok(client)
    }

    /// Lists the members with a linearizable read, which succeeds only at a member with a quorum.
    pub async fn list_members(&self, client: &Client) -> Result<MemberListResponse, Failure> {
        let read = client.call(MemberListRequest { linearizable: true });
        with_command_timeout(self, client, read).await
    }

    /// Connects to any of the endpoints and logs in, within `--dial-timeout` and twice
    /// `--command-timeout`.
    pub async fn connect_without_probe(&self, login: &Login) -> Result<Client, Failure> {
        let limit = self.command_timeout.saturating_mul(2);
        let limit = limit.saturating_add(self.dial_timeout);
        match tokio::time::timeout(limit, self.connect_retrying_login(login)).await {
            Ok(result) => result,
            Err(_) => Err(Failure {
                code: 2,
                ..Failure::from(ClientError::Timeout).with_advice(LOGIN_TIMEOUT_ADVICE)
            }),
        }
    }

    /// Connects to any of the endpoints. A login without a quorum is repeated for minutes.
    pub async fn connect_retrying_login(&self, login: &Login) -> Result<Client, Failure> {
        let result = Client::connect(&self.client_options(login)?).await;
        result.map_err(|error| {
            let is_invalid = matches!(error, ClientError::InvalidOptions(_));
            let mut failure = Failure::from(error);
            // `etcdctl` logs in while it connects, so it reports a connection failure.
            if !is_invalid && login.name_and_password().is_some() {
                failure.code = 2;
            }
            failure
        })
    }

    /// Like [`Self::connect`], but fails after twice `--command-timeout`, with exit code 1.
    pub async fn connect_with_deadline(&self, login: &Login) -> Result<Client, Failure> {
        let limit = self.command_timeout.saturating_mul(2);
        let connected = tokio::time::timeout(limit, self.connect(login)).await;
        connected.map_err(|_| ClientError::Timeout)?
    }

    /// Connects to the given endpoint instead of those of the flags.
    pub async fn connect_endpoint(&self, endpoint: &str, login: &Login) -> Result<Client, Failure> {
        let flags = Self {
            endpoints: vec![endpoint.to_owned()],
            ..self.clone()
        };
        flags.connect(login).await
    }

    /// Connects for a command that waits for the cluster without limit. As in etcd's client, the
    /// timeout still applies if a login is required first.
    pub async fn connect_without_timeout(&self) -> Result<Client, Failure> {
        let login = self.login()?;
        let client = match login.name_and_password() {
            Some(_) => self.connect(&login).await?,
            None => Client::connect_lazy(&self.client_options(&login)?)?,
        };
        Ok(client.wait_for_ready())
    }

    /// Returns the connection settings of the flags.
    pub fn client_options(&self, login: &Login) -> Result<ClientOptions, Failure> {
        let files = TlsFileFlags {
            cert: &self.cert,
            key: &self.key,
            cacert: &self.cacert,
        };
        let mut options = client_options(&self.endpoints, &files)?;
        options.tls.secure_by_default = !self.insecure_transport;
        options.tls.insecure_skip_verify = self.insecure_skip_tls_verify;
        if !self.discovery_srv.is_empty() && !self.insecure_discovery {
            options.tls.server_name = Some(self.discovery_srv.clone());
        }
        let limit = |value, default| size_limit(value).unwrap_or(default);
        Ok(ClientOptions {
            login: login.clone(),
            dial_timeout: self.dial_timeout,
            connect_timeout: self.command_timeout,
            keepalive_interval: self.keepalive_time,
            keepalive_timeout: self.keepalive_timeout,
            request_bytes_max: limit(self.max_request_bytes, options.request_bytes_max),
            response_bytes_max: limit(self.max_recv_bytes, options.response_bytes_max),
            ..options
        })
    }
}

/// Reads a user as `name` or `name:password`. Prompts for a missing password.
pub fn read_login(user: &str, password: &str, prompt: &str) -> Result<Login, Failure> {
    let (name, password) = match (password, user.split_once(':')) {
        ("", Some((name, password))) => (name, password.to_owned()),
        ("", None) => (user, password::prompt_password(prompt)?),
        (password, _) => (user, password.to_owned()),
    };
    Ok(Login::Password {
        name: name.to_owned(),
        password,
    })
}

/// Limits the duration of a command to `--command-timeout`.
pub async fn with_command_timeout<T>(
    global: &Global,
    client: &Client,
    command: impl Future<Output = Result<T, Status>>,
) -> Result<T, Failure> {
    match tokio::time::timeout(global.command_timeout, command).await {
        Ok(result) => Ok(result?),
        Err(_) => Err(client.timeout_error().into()),
    }
}
