//! Connections to the members of a cluster, one at a time. If a connection is lost, the next one
//! goes to the next endpoint that accepts it.

mod error;
mod handshake;
mod probe;

use std::{
    io,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use fated_core::kernel::effect::LogLevel;
use fated_net::{ProxyRules, Socket};
use fated_tls as tls;
use fated_tls::{Protocol, Tls, TrafficKind};
use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};
use tonic::transport::{Channel, Endpoint};

use self::error::TlsFilesInUse;
use super::{
    ClientError, ClientOptions,
    connector::{Connector, TransportError},
    target::{Target, TargetAddress},
};

pub use self::error::DialError;

/// Pause between two rounds over all endpoints.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Minimum interval between pings. Servers close connections with more frequent ones. Go's clients
/// have the same minimum.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Timeout for reading a plain HTTP page. Equals Prometheus's default for a scrape.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to the endpoints of a cluster.
pub struct Dialer {
    targets: Vec<Target>,
    /// Whether endpoints without a scheme use TLS.
    is_secure: bool,
    connector: Connector,
    tls_files: TlsFilesInUse,
    limit: Duration,
    /// Position of the first endpoint of the next round: the one after the last connection.
    rounds: AtomicUsize,
    /// Established connection that is not in use yet.
    idle_socket: Mutex<Option<Box<dyn Socket>>>,
    /// Reason why the last attempt to connect failed. `None` if it succeeded.
    last_error: Mutex<Option<DialError>>,
}

impl Dialer {
    /// Parses the endpoints and reads the TLS files.
    pub fn new(options: &ClientOptions) -> Result<Self, ClientError> {
        let is_secure = options.tls.is_enabled();
        let targets = parse_targets(&options.endpoints, is_secure)?;
        let needs_tls = targets.iter().any(|target| target.is_secure);
        let tls = needs_tls.then(|| open_tls(options)).transpose()?;
        Ok(Self {
            is_secure,
            connector: Connector::new(options.dial_timeout, tls).with_proxies(proxies(&targets)),
            targets,
            tls_files: TlsFilesInUse {
                authority: options.tls.trusted_ca.is_some(),
                certificate: options.tls.key_pair.is_some(),
            },
            limit: options.dial_timeout,
            rounds: AtomicUsize::new(0),
            idle_socket: Mutex::default(),
            last_error: Mutex::default(),
        })
    }

    /// Makes reloads reject a client certificate that has a common name.
    #[doc(hidden)]
    pub fn forbid_common_name(&self) {
        if let Some(tls) = self.connector.tls() {
            tls.forbid_common_name();
        }
    }

    /// Returns a dialer for another endpoint, with the same TLS files.
    pub fn for_endpoint(&self, endpoint: &str) -> Result<Self, String> {
        let target = Target::parse(endpoint, self.is_secure)?;
        if target.is_secure && self.connector.tls().is_none() {
            return Err(format!(
                "{endpoint}: TLS is not configured because no initial endpoint uses it"
            ));
        }
        Ok(Self {
            targets: vec![target],
            is_secure: self.is_secure,
            connector: self.connector.clone(),
            tls_files: self.tls_files,
            limit: self.limit,
            rounds: AtomicUsize::new(0),
            idle_socket: Mutex::default(),
            last_error: Mutex::default(),
        })
    }

    /// Retries until one of the endpoints accepts a connection, because a member may be starting.
    pub(crate) async fn preconnect(&self, limit: Duration) -> Result<(), ClientError> {
        let connect = async {
            loop {
                match self.try_endpoints().await {
                    Ok(socket) => return Ok(socket),
                    Err(error) if error.is_permanent => {
                        return Err(ClientError::Unreachable(error));
                    }
                    Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                }
            }
        };
        let connected = timeout(limit, connect).await;
        let socket = connected.unwrap_or_else(|_| Err(self.timeout_error()))?;
        *self
            .idle_socket
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = Some(socket);
        Ok(())
    }

    /// Returns a channel that reconnects to any endpoint when its connection is lost.
    pub fn channel(self: &Arc<Self>, options: &ClientOptions) -> Channel {
        self.channel_with_window(options, None)
    }

    /// Like `channel`, with the bytes that all streams together may have unread.
    #[doc(hidden)]
    pub fn channel_with_window(
        self: &Arc<Self>,
        options: &ClientOptions,
        window_bytes: Option<u32>,
    ) -> Channel {
        let target = &self.targets[0];
        let host = target.address.authority();
        let scheme = if target.is_secure { "https" } else { "http" };
        let origin = Uri::try_from(format!("{scheme}://{host}"));
        let endpoint = Endpoint::from_static("http://localhost")
            .origin(origin.unwrap_or_else(|_| Uri::from_static("http://localhost")))
            .initial_connection_window_size(window_bytes)
            // The limit counts late responses to cancelled calls, and then closes the connection.
            .http2_max_local_error_reset_streams(None)
            .http2_keep_alive_interval(options.keepalive_interval.max(PING_INTERVAL_MIN))
            .keep_alive_timeout(options.keepalive_timeout);
        let dialer = Arc::clone(self);
        endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
            let dialer = Arc::clone(&dialer);
            async move { dialer.open().await.map(TokioIo::new) }
        }))
    }

    /// Returns a connection to any endpoint that replies.
    async fn open(&self) -> Result<Box<dyn Socket>, DialError> {
        let idle_socket = self
            .idle_socket
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        match idle_socket {
            Some(socket) => Ok(socket),
            None => self.try_endpoints().await,
        }
    }

    fn set_last_error(&self, error: Option<DialError>) {
        *self
            .last_error
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = error;
    }

    /// Returns the error for an expired deadline.
    pub(crate) fn timeout_error(&self) -> ClientError {
        let last_error = self
            .last_error
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        match &*last_error {
            Some(error) => ClientError::Unreachable(error.clone()),
            None => ClientError::Timeout,
        }
    }

    /// Tries each endpoint once.
    async fn try_endpoints(&self) -> Result<Box<dyn Socket>, DialError> {
        let first = self.rounds.fetch_add(1, Ordering::Relaxed);
        let mut errors = Vec::new();
        for step in 0..self.targets.len() {
            let target = &self.targets[(first + step) % self.targets.len()];
            match self.connect(target).await {
                Ok(socket) => {
                    self.rounds.fetch_add(step, Ordering::Relaxed);
                    self.set_last_error(None);
                    return Ok(socket);
                }
                Err(error) => errors.push(error.with_endpoint(&target.text)),
            }
        }
        let error = DialError::combine(errors);
        self.set_last_error(Some(error.clone()));
        Err(error)
    }

    /// Connects to an endpoint and waits until it has answered in HTTP/2.
    async fn connect(&self, target: &Target) -> Result<Box<dyn Socket>, DialError> {
        let socket = match self.dial(target, Protocol::Http2).await {
            Ok(socket) => socket,
            Err(error) if error.may_lack_tls => {
                return Err(self.diagnose_missing_tls(target, error).await);
            }
            Err(error) => return Err(error),
        };
        match timeout(self.limit, handshake::verify(socket)).await {
            Ok(Ok(verified)) => Ok(Box::new(verified)),
            Ok(Err(mismatch)) => Err(self.diagnose(target, Some(mismatch)).await),
            Err(_) => {
                // The command may time out before the explanation is complete.
                self.set_last_error(Some(
                    DialError::from_dial_timeout(self.limit).with_endpoint(&target.text),
                ));
                Err(self.diagnose(target, None).await)
            }
        }
    }

    async fn dial(
        &self,
        target: &Target,
        protocol: Protocol,
    ) -> Result<Box<dyn Socket>, DialError> {
        let alpn = target.is_secure.then_some(protocol);
        let socket = self.connector.open(&target.address, alpn).await;
        socket.map_err(|error| match error {
            TransportError::Tls(error) if error.kind() == io::ErrorKind::Other => {
                DialError::from_tls_failure(&error.to_string(), self.tls_files)
            }
            TransportError::Tls(error) | TransportError::Socket(error) => {
                DialError::from_io(&error)
            }
        })
    }

    /// Reads the metrics page of the first endpoint.
    pub async fn fetch_metrics(&self) -> Result<String, String> {
        self.fetch_page("/metrics", "").await
    }

    /// Reads a page of the first endpoint. `headers` are whole lines.
    #[doc(hidden)]
    pub async fn fetch_page(&self, path: &str, headers: &str) -> Result<String, String> {
        let fetch_error = |error: io::Error| format!("fetch error: {error}");
        // Without a protocol in the TLS handshake, the server uses HTTP/1.
        let socket = self.dial(&self.targets[0], Protocol::Link).await;
        let mut socket = socket.map_err(|reason| format!("fetch error: {reason}"))?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n{headers}\r\n");
        socket
            .write_all(request.as_bytes())
            .await
            .map_err(fetch_error)?;
        let mut response = Vec::new();
        let read = timeout(PAGE_TIMEOUT, socket.read_to_end(&mut response)).await;
        let read = read.unwrap_or_else(|elapsed| Err(elapsed.into()));
        read.map_err(fetch_error)?;
        let response = String::from_utf8_lossy(&response);
        match response.split_once("\r\n\r\n") {
            Some((_, page)) => Ok(page.to_owned()),
            None => Err("fetch error: malformed HTTP response".to_owned()),
        }
    }
}

/// Parses the endpoints. Ignores invalid ones if at least one is valid.
fn parse_targets(endpoints: &[String], is_secure: bool) -> Result<Vec<Target>, ClientError> {
    let mut first_error = None;
    let mut targets = Vec::new();
    for text in endpoints.iter().filter(|text| !text.trim().is_empty()) {
        match Target::parse(text, is_secure) {
            Ok(target) => targets.push(target),
            Err(reason) => first_error = first_error.or(Some(reason)),
        }
    }
    if targets.is_empty() {
        return Err(match first_error {
            Some(reason) => ClientError::InvalidOptions(reason),
            None => ClientError::NoEndpoints,
        });
    }
    Ok(targets)
}

/// Returns the HTTP proxy that the environment names. As in gRPC clients of Go, no connection uses
/// it if the first endpoint is excluded from it.
fn proxies(targets: &[Target]) -> Option<ProxyRules> {
    let rules = ProxyRules::from_environment()?;
    let is_excluded = match &targets[0].address {
        address @ TargetAddress::Tcp { .. } => rules.for_address(&address.authority()).is_none(),
        TargetAddress::Unix(_) => false,
    };
    (!is_excluded).then_some(rules)
}

fn open_tls(options: &ClientOptions) -> Result<Tls, ClientError> {
    let on_warning = Arc::clone(&options.on_warning);
    let write: tls::LogCallback = Arc::new(move |level, message, fields| {
        if matches!(level, LogLevel::Warn | LogLevel::Error) {
            let fields = fields
                .iter()
                .map(|(name, value)| format!("{name}: {value}"));
            let fields: Vec<String> = fields.collect();
            on_warning(&format!("{message} ({})", fields.join(", ")));
        }
    });
    let settings = options.tls.to_settings();
    // Only listeners need reverse lookups.
    Tls::open(TrafficKind::Clients, settings, |_| Ok(Vec::new()), write)
        .map_err(ClientError::InvalidOptions)
}
