//! Connections to the members of a cluster, one at a time. If a connection is lost, the next one
//! goes to the next endpoint that accepts it.

mod handshake;
mod probe;
mod refusal;

use std::{
    io,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use fated_net::Socket;
use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::{net::UnixStream, time::timeout};
use tonic::transport::{Channel, Endpoint};

use self::refusal::GivenFiles;
pub use self::refusal::Refusal;
use fated_core::kernel::effect::LogLevel;
use fated_net as net;
use fated_net::ProxyRules;
use fated_server::startup::names;
use fated_tls as tls;
use fated_tls::{
    Party, Protocol, Tls,
    settings::{KeyPair, Settings},
};

use super::{
    failure::Failure,
    flags::Global,
    target::{Place, Target},
};

/// Pause between two rounds over all endpoints.
const PAUSE: Duration = Duration::from_millis(100);
/// Minimum interval between pings. Servers close connections with more frequent ones. Go's clients
/// have the same minimum.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// Connects to the endpoints of a cluster.
pub struct Dialer {
    targets: Vec<Target>,
    /// Whether endpoints without a scheme use TLS.
    is_secure: bool,
    tls: Option<Tls>,
    sockets: net::Dialer,
    given: GivenFiles,
    limit: Duration,
    /// Number of rounds so far. Determines the first endpoint of the next one.
    next: AtomicUsize,
    /// Established connection that is not in use yet.
    ready: Mutex<Option<Box<dyn Socket>>>,
    /// Reason why the last attempt to connect failed. `None` if it succeeded.
    last: Mutex<Option<Refusal>>,
}

impl Dialer {
    /// Parses the endpoints and reads the TLS files.
    pub fn new(global: &Global) -> Result<Self, Failure> {
        let settings = settings(global)?;
        let is_secure = settings.is_some() || !global.insecure_transport;
        let targets = targets(&global.endpoints, is_secure)?;
        let tls = match targets.iter().any(|target| target.is_secure) {
            true => Some(open(settings.unwrap_or_else(|| Settings {
                insecure: global.insecure_skip_tls_verify,
                ..Settings::default()
            }))?),
            false => None,
        };
        Ok(Self {
            is_secure,
            tls,
            sockets: net::Dialer::within(global.dial_timeout).through(proxies(&targets)),
            targets,
            given: GivenFiles {
                authority: !global.cacert.is_empty(),
                certificate: !global.cert.is_empty(),
            },
            limit: global.dial_timeout,
            next: AtomicUsize::new(0),
            ready: Mutex::default(),
            last: Mutex::default(),
        })
    }

    /// Returns a dialer for another endpoint, with the same TLS files.
    pub fn alone(&self, endpoint: &str) -> Result<Self, String> {
        let target = Target::parse(endpoint, self.is_secure)?;
        if target.is_secure && self.tls.is_none() {
            return Err(format!(
                "{endpoint}: no other endpoint speaks TLS, so no files are there"
            ));
        }
        Ok(Self {
            targets: vec![target],
            is_secure: self.is_secure,
            tls: self.tls.clone(),
            sockets: self.sockets.clone(),
            given: self.given,
            limit: self.limit,
            next: AtomicUsize::new(0),
            ready: Mutex::default(),
            last: Mutex::default(),
        })
    }

    /// Retries until one of the endpoints accepts a connection, because a member may be starting.
    pub async fn wait(&self, limit: Duration) -> Result<(), Failure> {
        let connect = async {
            loop {
                match self.round().await {
                    Ok(socket) => return Ok(socket),
                    Err(refusal) if refusal.is_final => {
                        return Err(Failure::connection_failure(&refusal));
                    }
                    Err(_) => tokio::time::sleep(PAUSE).await,
                }
            }
        };
        let connected = timeout(limit, connect).await;
        let socket = connected.unwrap_or_else(|_| Err(self.late()))?;
        *self.ready.lock().unwrap_or_else(PoisonError::into_inner) = Some(socket);
        Ok(())
    }

    /// Returns a channel that reconnects to any endpoint when its connection is lost.
    pub fn channel(self: &Arc<Self>, global: &Global) -> Channel {
        let target = &self.targets[0];
        let host = target.place.authority();
        let scheme = if target.is_secure { "https" } else { "http" };
        let origin = Uri::try_from(format!("{scheme}://{host}"));
        let endpoint = Endpoint::from_static("http://localhost")
            .origin(origin.unwrap_or_else(|_| Uri::from_static("http://localhost")))
            .http2_keep_alive_interval(global.keepalive_time.max(PING_INTERVAL_MIN))
            .keep_alive_timeout(global.keepalive_timeout);
        let dialer = Arc::clone(self);
        endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
            let dialer = Arc::clone(&dialer);
            async move { dialer.open().await.map(TokioIo::new) }
        }))
    }

    /// Returns a connection to any endpoint that replies.
    async fn open(&self) -> Result<Box<dyn Socket>, Refusal> {
        let ready = self
            .ready
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        match ready {
            Some(socket) => Ok(socket),
            None => self.round().await,
        }
    }

    fn set_last(&self, refusal: Option<Refusal>) {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner) = refusal;
    }

    /// Returns the failure of a command that took too long.
    pub fn late(&self) -> Failure {
        let last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        match &*last {
            Some(refusal) => Failure::connection_failure(refusal),
            None => Failure::late(),
        }
    }

    /// Tries each endpoint once.
    async fn round(&self) -> Result<Box<dyn Socket>, Refusal> {
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        let mut refusals = Vec::new();
        for step in 0..self.targets.len() {
            let target = &self.targets[(first + step) % self.targets.len()];
            match self.connect(target).await {
                Ok(socket) => {
                    self.set_last(None);
                    return Ok(socket);
                }
                Err(refusal) => refusals.push(refusal.at(&target.text)),
            }
        }
        let refusal = Refusal::all(refusals);
        self.set_last(Some(refusal.clone()));
        Err(refusal)
    }

    /// Connects to an endpoint and waits until it has answered in HTTP/2.
    async fn connect(&self, target: &Target) -> Result<Box<dyn Socket>, Refusal> {
        let socket = match self.dial(target, Protocol::Http2).await {
            Ok(socket) => socket,
            Err(refusal) if refusal.may_lack_tls => {
                return Err(self.explain_without_tls(target, refusal).await);
            }
            Err(refusal) => return Err(refusal),
        };
        match timeout(self.limit, handshake::verify(socket)).await {
            Ok(Ok(verified)) => Ok(Box::new(verified)),
            Ok(Err(mismatch)) => Err(self.explain(target, Some(mismatch)).await),
            Err(_) => {
                // The command may time out before the explanation is complete.
                self.set_last(Some(
                    Refusal::from_dial_timeout(self.limit).at(&target.text),
                ));
                Err(self.explain(target, None).await)
            }
        }
    }

    async fn dial(&self, target: &Target, protocol: Protocol) -> Result<Box<dyn Socket>, Refusal> {
        let failed = |error: io::Error| Refusal::of_system(&error);
        let tls = self.tls.as_ref().filter(|_| target.is_secure);
        let name = target.place.server_name();
        let shaken = match &target.place {
            Place::Tcp { .. } => {
                let address = target.place.authority();
                let socket = self.sockets.connect(&address).await.map_err(failed)?;
                match tls {
                    None => return Ok(Box::new(socket)),
                    Some(tls) => tls.connect(socket, name, protocol).await,
                }
            }
            Place::Unix(path) => {
                let socket = UnixStream::connect(path).await.map_err(failed)?;
                match tls {
                    None => return Ok(Box::new(socket)),
                    Some(tls) => tls.connect(socket, name, protocol).await,
                }
            }
        };
        match shaken {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) if error.kind() == io::ErrorKind::Other => {
                Err(Refusal::from_tls_failure(&error.to_string(), self.given))
            }
            Err(error) => Err(failed(error)),
        }
    }

    /// Opens a connection to the first endpoint for HTTP/1.
    pub async fn plain(&self) -> Result<Box<dyn Socket>, String> {
        // Without a protocol in the TLS handshake, the server uses HTTP/1.
        let dialled = self.dial(&self.targets[0], Protocol::Link).await;
        dialled.map_err(|refusal| refusal.to_string())
    }
}

/// Parses the endpoints. Ignores invalid ones if at least one is valid.
fn targets(endpoints: &[String], is_secure: bool) -> Result<Vec<Target>, Failure> {
    let mut wrong = None;
    let mut targets = Vec::new();
    for text in endpoints.iter().filter(|text| !text.trim().is_empty()) {
        match Target::parse(text, is_secure) {
            Ok(target) => targets.push(target),
            Err(reason) => wrong = wrong.or(Some(reason)),
        }
    }
    if targets.is_empty() {
        return Err(match wrong {
            Some(reason) => Failure::arguments(reason),
            None => Failure::connection("etcdclient: no available endpoints"),
        });
    }
    Ok(targets)
}

/// Returns the HTTP proxy that the environment names. As in gRPC clients of Go, no connection uses
/// it if the first endpoint is excluded from it.
fn proxies(targets: &[Target]) -> Option<Arc<ProxyRules>> {
    let rules = ProxyRules::from_environment()?;
    let is_excluded = match &targets[0].place {
        place @ Place::Tcp { .. } => rules.for_address(&place.authority()).is_none(),
        Place::Unix(_) => false,
    };
    (!is_excluded).then(|| Arc::new(rules))
}

/// Returns the TLS settings of the flags. `None` if no such flag is set.
fn settings(global: &Global) -> Result<Option<Settings>, Failure> {
    let Global {
        cert, key, cacert, ..
    } = global;
    let server_name = Some(global.discovery_srv.clone());
    let server_name = server_name.filter(|name| !name.is_empty() && !global.insecure_discovery);
    if cert.is_empty() && key.is_empty() && cacert.is_empty() && server_name.is_none() {
        return Ok(None);
    }
    if cert.is_empty() != key.is_empty() {
        let text = format!("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]");
        return Err(Failure::arguments(text).with_advice("give both --cert and --key"));
    }
    Ok(Some(Settings {
        client: (!cert.is_empty()).then(|| KeyPair {
            certificate: cert.into(),
            key: key.into(),
        }),
        trusted_ca: (!cacert.is_empty()).then(|| cacert.into()),
        insecure: global.insecure_skip_tls_verify,
        server_name,
        ..Settings::default()
    }))
}

fn open(settings: Settings) -> Result<Tls, Failure> {
    let write: tls::Write = Arc::new(|level, message, fields| {
        if matches!(level, LogLevel::Warn | LogLevel::Error) {
            let fields = fields
                .iter()
                .map(|(name, value)| format!("{name}: {value}"));
            let fields: Vec<String> = fields.collect();
            eprintln!("Warning: {message} ({})", fields.join(", "));
        }
    });
    Tls::open(Party::Clients, settings, names::of, write).map_err(Failure::arguments)
}
