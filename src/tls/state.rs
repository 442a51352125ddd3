//! The current TLS configuration for one kind of traffic, which is reloaded when files change.

use std::{
    io,
    sync::{
        Arc, Mutex, OnceLock, PoisonError, RwLock, Weak,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    time::{Duration, Instant, UNIX_EPOCH},
};

use rustls::{
    ClientConfig, ServerConfig,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::NoServerSessionStorage,
    sign::{CertifiedKey, SingleCertAndKey},
};
use serde_json::json;

use super::{
    ciphers,
    connections::ConnectionRegistry,
    expiry,
    files::{RevokedSerials, anonymous_key, authorities, certified_key, revoked},
    generate::DAY,
    origin::{OriginCache, ReverseLookup},
    reload::{ReloadOutcome, Reloadable},
    report::{LogCallback, TlsLog},
    self_signed::RENEWAL_MARGIN,
    settings::{AllowedNames, KeyPair, TlsSettings},
    system,
    thread::{HandshakeThread, StoppableThread},
    trust::TrustStore,
    verifier::{CertificateVerifier, PeerCertificate},
};

/// Interval of the checks for changed files. Unusable content is reported at the second check.
const RELOAD_INTERVAL: Duration = Duration::from_secs(3);
// A changed file must take effect within ten seconds, even if the first check finds it incomplete.
const _: () = assert!(2 * RELOAD_INTERVAL.as_secs() < 10);
/// Remaining validity below which a self-signed certificate of this process causes a warning. It is
/// larger than `RENEWAL_MARGIN`, so the warning precedes the renewal.
const SELF_SIGNED_WARNING_MARGIN: Duration = Duration::from_secs(RENEWAL_MARGIN.as_secs() * 3 / 2);
/// ALPN protocols for clients.
const ALPN_PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// The kind of traffic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TrafficKind {
    /// Connections of clients.
    Clients,
    /// Connections between members.
    Members,
}

/// TLS for one kind of traffic. Clones share their state.
#[derive(Clone, Debug)]
pub struct Tls(pub(super) Arc<TlsContext>);

/// The state shared by the clones of [`Tls`].
#[derive(Debug)]
pub struct TlsContext {
    pub party: TrafficKind,
    pub settings: TlsSettings,
    pub thread: HandshakeThread,
    pub report: TlsLog,
    pub connections: ConnectionRegistry,
    pub reverse_lookup: ReverseLookup,
    pub origins: OriginCache,
    provider: Arc<CryptoProvider>,
    current: RwLock<Arc<ActiveConfig>>,
    files: Mutex<TlsFiles>,
    /// Result of `TlsFiles::has_invalid` at the last reload, for readers that must not wait.
    has_invalid_files: AtomicBool,
    /// Thread that reloads the files.
    watcher: OnceLock<StoppableThread<mpsc::Sender<()>>>,
}

/// An immutable configuration. Each handshake uses a single one.
#[derive(Debug)]
pub struct ActiveConfig {
    /// Configuration for incoming connections, or `None` without a certificate.
    pub server: Option<Arc<ServerConfig>>,
    pub revoked: Arc<RevokedSerials>,
    client_key: Option<Arc<CertifiedKey>>,
    trust: Option<Arc<TrustStore>>,
    /// Unix time at which the first certificate of the files expires.
    earliest_expiry: Option<Duration>,
    /// Configuration for outgoing connections. Created on first use, because it may have to load
    /// the CAs of the system. A failure is not stored, because its cause may end.
    client: OnceLock<Arc<ClientConfig>>,
}

#[derive(Debug)]
struct TlsFiles {
    server: Option<Reloadable<Arc<CertifiedKey>>>,
    client: Option<Reloadable<Arc<CertifiedKey>>>,
    trusted: Option<Reloadable<Arc<Vec<CertificateDer<'static>>>>>,
    revoked: Option<Reloadable<Arc<RevokedSerials>>>,
    /// Time of the last warnings that certificates expire.
    last_warning: Option<Instant>,
    /// Whether a changed file was loaded that the current configuration lacks.
    is_changed: bool,
}

impl TlsFiles {
    fn open(settings: &TlsSettings) -> Result<Self, String> {
        let pair =
            |pair: KeyPair| Reloadable::open(vec![pair.certificate, pair.key], certified_key);
        let own_made = settings
            .own_made
            .as_ref()
            .map(super::SelfSignedCertificate::files);
        let trusted = settings.trusted_ca.clone();
        let list = settings.revoked.clone();
        Ok(Self {
            server: settings.server.clone().or(own_made).map(pair).transpose()?,
            client: settings.client.clone().map(pair).transpose()?,
            trusted: trusted
                .map(|path| Reloadable::open(vec![path], authorities))
                .transpose()?,
            revoked: list
                .map(|path| Reloadable::open(vec![path], revoked))
                .transpose()?,
            last_warning: None,
            is_changed: false,
        })
    }

    /// Returns the damaged parts that were ignored at the start, each with its reason.
    fn ignored(&self) -> impl Iterator<Item = &String> {
        let pairs = self.server.iter().chain(&self.client);
        let pairs = pairs.flat_map(|pair| &pair.ignored);
        let trusted = self.trusted.iter().flat_map(|trusted| &trusted.ignored);
        pairs.chain(trusted)
    }

    /// Returns the certificates of both chains and the trusted CAs.
    fn certificates(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        let pairs = self.server.iter().chain(&self.client);
        let chains = pairs.flat_map(|pair| &pair.value.cert);
        chains.chain(self.trusted.iter().flat_map(|trusted| trusted.value.iter()))
    }

    /// Returns true if a file has changed and cannot be loaded.
    fn has_invalid(&self) -> bool {
        (self.server.iter().chain(&self.client)).any(Reloadable::is_invalid)
            || self.trusted.as_ref().is_some_and(Reloadable::is_invalid)
            || self.revoked.as_ref().is_some_and(Reloadable::is_invalid)
    }

    /// Checks all files, and loads those that have changed.
    fn reload(&mut self, report: &TlsLog) {
        let outcomes = [
            ("certificate", self.server.as_mut().map(Reloadable::reload)),
            (
                "client certificate",
                self.client.as_mut().map(Reloadable::reload),
            ),
            ("trusted CA", self.trusted.as_mut().map(Reloadable::reload)),
            (
                "certificate revocation list",
                self.revoked.as_mut().map(Reloadable::reload),
            ),
        ];
        for (file_kind, outcome) in outcomes {
            match outcome {
                None | Some(ReloadOutcome::Unchanged) => {}
                Some(ReloadOutcome::Reloaded) => {
                    self.is_changed = true;
                    self.last_warning = None;
                    report.info("reloaded a changed TLS file", &[("what", json!(file_kind))]);
                }
                Some(ReloadOutcome::Invalid(reason)) => {
                    let fields = [("what", json!(file_kind)), ("error", json!(reason))];
                    let message = "cannot load a changed TLS file; keeping the previous content";
                    report.warn(message, &fields);
                }
            }
        }
    }
}

impl Tls {
    /// Loads the files and starts watching them for changes. Fails if a file is unusable.
    pub fn open(
        party: TrafficKind,
        settings: TlsSettings,
        reverse_lookup: ReverseLookup,
        log: LogCallback,
    ) -> Result<Self, String> {
        let report = TlsLog::new(log);
        // If the previous certificate is usable, `reload` repeats a failed renewal and reports it.
        let renewal = renew(&settings, &report);
        let files = TlsFiles::open(&settings).map_err(|reason| renewal.err().unwrap_or(reason))?;
        for reason in files.ignored() {
            let message = "ignored a damaged part of a TLS file";
            report.warn(message, &[("error", json!(reason))]);
        }
        let provider = ciphers::provider(&settings.protocol);
        let current = ActiveConfig::new(party, &settings, &files, &provider)?;
        let thread = HandshakeThread::start().map_err(spawn_error)?;
        if settings.checks_origin {
            thread.start_lookups().map_err(spawn_error)?;
        }
        let context = Arc::new(TlsContext {
            party,
            settings,
            thread,
            report,
            connections: ConnectionRegistry::default(),
            reverse_lookup,
            origins: OriginCache::default(),
            provider,
            current: RwLock::new(Arc::new(current)),
            files: Mutex::new(files),
            has_invalid_files: AtomicBool::new(false),
            watcher: OnceLock::new(),
        });
        let weak = Arc::downgrade(&context);
        let (running, ended) = mpsc::channel();
        let watch = move || watch_files(&weak, &ended);
        let watcher = StoppableThread::spawn("tls-files", running, watch).map_err(spawn_error)?;
        context.watcher.get_or_init(|| watcher);
        Ok(Self(context))
    }

    /// Ends the threads of all clones and waits for them. Listeners that have started accepting are
    /// closed when this returns, and further handshakes fail.
    #[doc(hidden)]
    pub fn stop(&self) {
        self.0.thread.stop();
        if let Some(watcher) = self.0.watcher.get() {
            watcher.stop();
        }
    }

    /// Makes reloads reject a certificate for outgoing connections that has a common name. See
    /// [`check_no_common_name`](crate::check_no_common_name).
    #[doc(hidden)]
    pub fn forbid_common_name(&self) {
        let mut files = self.0.files.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = &mut files.client {
            client.read = anonymous_key;
        }
    }

    /// Returns true if incoming connections can use TLS.
    pub fn can_serve(&self) -> bool {
        self.0.settings.can_serve()
    }

    /// Returns the Unix time at which the first certificate in use expires, including the CAs of
    /// the trusted file, but not those of the system. Does not wait for a reload.
    #[doc(hidden)]
    pub fn earliest_expiry(&self) -> Option<Duration> {
        self.0.current().earliest_expiry
    }

    /// Returns true if a changed file cannot be loaded. Does not wait for a reload.
    #[doc(hidden)]
    pub fn has_invalid_files(&self) -> bool {
        self.0.has_invalid_files.load(Ordering::Relaxed)
    }
}

impl TlsContext {
    /// Returns the current configuration.
    pub fn current(&self) -> Arc<ActiveConfig> {
        let current = self.current.read().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(&current)
    }

    /// Returns the current configuration for outgoing connections.
    pub fn client(&self) -> Result<Arc<ClientConfig>, String> {
        let current = self.current();
        if let Some(config) = current.client.get() {
            return Ok(Arc::clone(config));
        }
        let config = current.client_config(self.party, &self.settings, &self.provider)?;
        Ok(Arc::clone(current.client.get_or_init(|| config)))
    }

    /// Loads changed files, and closes connections with revoked or expired certificates.
    fn reload(&self) {
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        if let Err(reason) = renew(&self.settings, &self.report) {
            let fields = [("error", json!(reason))];
            self.report.warn("cannot renew the certificate", &fields);
        }
        files.reload(&self.report);
        (self.has_invalid_files).store(files.has_invalid(), Ordering::Relaxed);
        self.warn_about_expiry(&mut files);
        // Links between members stay open, so that an overdue renewal does not stop the cluster.
        if self.party == TrafficKind::Clients && self.settings.can_serve() {
            let now = UnixTime::now().as_secs();
            let message = "closed a connection whose certificate has expired";
            self.close_connections(message, |peer| peer.not_after < now);
        }
        if !files.is_changed {
            return;
        }
        match ActiveConfig::new(self.party, &self.settings, &files, &self.provider) {
            Ok(current) => {
                files.is_changed = false;
                let revoked = Arc::clone(&current.revoked);
                let mut slot = self.current.write().unwrap_or_else(PoisonError::into_inner);
                *slot = Arc::new(current);
                drop(slot);
                let message = "closed a connection whose certificate was revoked";
                self.close_connections(message, |peer| revoked.find(&peer.serials).is_some());
            }
            Err(reason) => {
                let fields = [("error", json!(reason))];
                self.report
                    .warn("cannot apply the changed TLS files", &fields);
            }
        }
    }

    fn close_connections(&self, message: &str, is_invalid: impl Fn(&PeerCertificate) -> bool) {
        for (peer, from) in self.connections.close_invalid(is_invalid) {
            let fields = [
                ("remote-addr", json!(from)),
                ("common-name", json!(peer.certificate.common_name)),
                ("serial", json!(peer.certificate.serial)),
            ];
            self.report.warn(message, &fields);
        }
    }

    /// Logs warnings once a day about certificates that expire soon or have expired.
    fn warn_about_expiry(&self, files: &mut TlsFiles) {
        if files
            .last_warning
            .is_some_and(|last_warning| last_warning.elapsed() < DAY)
        {
            return;
        }
        let self_signed_margin = self
            .settings
            .own_made
            .as_ref()
            .map(|_| SELF_SIGNED_WARNING_MARGIN);
        let mut warnings = Vec::new();
        for (pair, margin) in [(&files.server, self_signed_margin), (&files.client, None)] {
            let Some(pair) = pair else {
                continue;
            };
            warnings.extend(expiry::find_expiring(pair.path(), &pair.value.cert, margin));
        }
        if let Some(trusted) = &files.trusted {
            warnings.extend(expiry::find_expiring(trusted.path(), &trusted.value, None));
        }
        if warnings.is_empty() {
            return;
        }
        files.last_warning = Some(Instant::now());
        for warning in warnings.iter().take(expiry::WARNINGS_MAX) {
            self.report.warn(warning.message(), &warning.fields());
        }
    }
}

impl ActiveConfig {
    fn new(
        party: TrafficKind,
        settings: &TlsSettings,
        files: &TlsFiles,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, String> {
        let server_key = files.server.as_ref().map(|pair| Arc::clone(&pair.value));
        let client_key = files.client.as_ref().map(|pair| Arc::clone(&pair.value));
        let revoked = files.revoked.as_ref().map(|list| Arc::clone(&list.value));
        let algorithms = provider.signature_verification_algorithms;
        let trust = match &files.trusted {
            Some(trusted) => Some(TrustStore::new(&trusted.value, algorithms)),
            None if settings.client_cert_auth && server_key.is_some() => {
                Some(TrustStore::new(&system::authorities()?, algorithms))
            }
            None => None,
        };
        let mut current = Self {
            server: None,
            revoked: revoked.unwrap_or_default(),
            client_key: client_key.or_else(|| server_key.clone()),
            trust: trust.map(Arc::new),
            earliest_expiry: expiry::earliest(files.certificates()),
            client: OnceLock::new(),
        };
        if let Some(key) = server_key {
            let config = current.server_config(settings, key, provider);
            let mut config = config.map_err(config_error)?;
            // Links between members have no ALPN identifier.
            if party == TrafficKind::Clients {
                config.alpn_protocols = ALPN_PROTOCOLS.map(<[u8]>::to_vec).to_vec();
            }
            current.server = Some(Arc::new(config));
        }
        Ok(current)
    }

    fn server_config(
        &self,
        settings: &TlsSettings,
        key: Arc<CertifiedKey>,
        provider: &Arc<CryptoProvider>,
    ) -> Result<ServerConfig, rustls::Error> {
        let versions = ciphers::versions(&settings.protocol);
        let builder = ServerConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(&versions)?;
        let builder = match settings.requires_client_certificate() {
            true => {
                let verifier = self.verifier(settings, provider, self.trust.clone())?;
                builder.with_client_cert_verifier(Arc::new(verifier))
            }
            false => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
        // Disables session resumption: a resumed session presents no certificate, which may have
        // been revoked.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    fn client_config(
        &self,
        party: TrafficKind,
        settings: &TlsSettings,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Arc<ClientConfig>, String> {
        let trust = match &self.trust {
            _ if settings.insecure => None,
            Some(trust) => Some(Arc::clone(trust)),
            None => {
                let algorithms = provider.signature_verification_algorithms;
                Some(Arc::new(TrustStore::new(
                    &system::authorities()?,
                    algorithms,
                )))
            }
        };
        let verifier = self.verifier(settings, provider, trust);
        let mut verifier = verifier.map_err(config_error)?;
        // The allowed names are those of clients, and the other side is a server.
        if party == TrafficKind::Clients {
            verifier.allowed = AllowedNames::Anybody;
        }
        let versions = ciphers::versions(&settings.protocol);
        let builder = ClientConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(&versions)
            .map_err(config_error)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &self.client_key {
            Some(key) => {
                let key = SingleCertAndKey::from(Arc::clone(key));
                builder.with_client_cert_resolver(Arc::new(key))
            }
            None => builder.with_no_client_auth(),
        };
        config.resumption = rustls::client::Resumption::disabled();
        Ok(Arc::new(config))
    }

    fn verifier(
        &self,
        settings: &TlsSettings,
        provider: &CryptoProvider,
        trust: Option<Arc<TrustStore>>,
    ) -> Result<CertificateVerifier, rustls::Error> {
        let name = settings.server_name.clone().map(ServerName::try_from);
        let name = name.transpose();
        Ok(CertificateVerifier {
            trust,
            revoked: Arc::clone(&self.revoked),
            allowed: settings.allowed.clone(),
            server_name: name.map_err(|error| rustls::Error::General(error.to_string()))?,
            algorithms: provider.signature_verification_algorithms,
        })
    }
}

/// Checks the files regularly until the [`TlsContext`] state is stopped or dropped.
fn watch_files(context: &Weak<TlsContext>, ended: &mpsc::Receiver<()>) {
    while ended.recv_timeout(RELOAD_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
        match context.upgrade() {
            Some(context) => context.reload(),
            None => return,
        }
    }
}

/// Creates or renews the self-signed certificate, if it is configured and due.
fn renew(settings: &TlsSettings, report: &TlsLog) -> Result<(), String> {
    let result = settings
        .own_made
        .as_ref()
        .map(super::SelfSignedCertificate::renew);
    if let Some(expiry) = result.transpose()?.flatten() {
        let expiry = expiry.duration_since(UNIX_EPOCH).unwrap_or_default();
        let fields = [("not-after-unix-seconds", json!(expiry.as_secs()))];
        report.warn("automatically generate certificates", &fields);
    }
    Ok(())
}

#[allow(clippy::needless_pass_by_value, reason = "passed to map_err")]
fn config_error(error: rustls::Error) -> String {
    format!("conflicting TLS settings: {error}")
}

#[allow(clippy::needless_pass_by_value, reason = "passed to map_err")]
fn spawn_error(error: io::Error) -> String {
    format!("cannot start the TLS thread: {error}")
}

#[cfg(test)]
mod tests {
    use std::{env, fs, process::Command};

    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    use super::*;
    use crate::SelfSignedCertificate;

    fn open(settings: TlsSettings) -> Result<Tls, String> {
        let log: LogCallback = Arc::new(|_, _, _| {});
        Tls::open(TrafficKind::Members, settings, |_| Ok(Vec::new()), log)
    }

    fn self_signed(dir: &tempfile::TempDir) -> SelfSignedCertificate {
        SelfSignedCertificate {
            directory: dir.path().to_owned(),
            hosts: vec!["localhost".to_owned()],
            years: 1,
        }
    }

    /// Goal: a renewed certificate does not make the clients of a proxy act as a user.
    #[test]
    fn a_forbidden_common_name_is_not_reloaded() {
        let dir = tempfile::tempdir().unwrap();
        let made = self_signed(&dir);
        made.renew().unwrap();
        let settings = TlsSettings {
            client: Some(made.files()),
            ..TlsSettings::default()
        };
        let tls = open(settings).unwrap();
        tls.forbid_common_name();
        let reloaded = || {
            tls.0.reload();
            tls.0.current().client_key.clone().unwrap().cert.clone()
        };
        let first = reloaded();
        // The default subject of `rcgen` has a common name.
        let key = rcgen::KeyPair::generate().unwrap();
        let named = rcgen::CertificateParams::default().self_signed(&key);
        fs::write(made.files().key, key.serialize_pem()).unwrap();
        fs::write(made.files().certificate, named.unwrap().pem()).unwrap();
        assert_eq!(reloaded(), first);
        fs::remove_file(made.files().certificate).unwrap();
        made.renew().unwrap();
        assert_ne!(reloaded(), first);
    }

    /// Goal: allowed names apply to the members to which a member connects, but not to the client
    /// URLs of `--join`.
    #[test]
    fn allowed_names_of_clients_do_not_apply_to_servers() {
        let dir = tempfile::tempdir().unwrap();
        let made = self_signed(&dir);
        let server = open(TlsSettings {
            own_made: Some(made.clone()),
            ..TlsSettings::default()
        });
        let config = server.unwrap().0.current().server.clone().unwrap();
        for party in [TrafficKind::Clients, TrafficKind::Members] {
            let settings = TlsSettings {
                trusted_ca: Some(made.files().certificate),
                allowed: AllowedNames::CommonNames(vec!["app".to_owned()]),
                ..TlsSettings::default()
            };
            let log: LogCallback = Arc::new(|_, _, _| {});
            let tls = Tls::open(party, settings, |_| Ok(Vec::new()), log).unwrap();
            let (near, mut far) = std::os::unix::net::UnixStream::pair().unwrap();
            let mut server = rustls::ServerConnection::new(Arc::clone(&config)).unwrap();
            let serving = std::thread::spawn(move || server.complete_io(&mut far).is_ok());
            let connected = tls.connect_blocking(near, "localhost");
            serving.join().unwrap();
            assert_eq!(connected.is_ok(), party == TrafficKind::Clients);
        }
    }

    /// Goal: a failed renewal prevents the start only if there is no certificate.
    #[test]
    fn a_failed_renewal_keeps_the_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let mut made = self_signed(&dir);
        made.years = 0;
        made.renew().unwrap();
        fs::create_dir(dir.path().join("key.new")).unwrap();
        let settings = TlsSettings {
            own_made: Some(made.clone()),
            ..TlsSettings::default()
        };
        assert!(open(settings.clone()).is_ok());
        fs::remove_file(made.files().key).unwrap();
        assert!(open(settings).unwrap_err().starts_with("cannot write"));
    }

    /// Goal: a lack of descriptors counts neither as a system without CAs nor as a damaged
    /// certificate. Method: the test runs again in a child process, which lowers its limit.
    #[test]
    fn a_lack_of_descriptors_is_temporary() {
        if env::var_os("FATED_TEST_CHILD").is_none() {
            let mut child = Command::new(env::current_exe().unwrap());
            child.arg("a_lack_of_descriptors_is_temporary");
            let output = child.env("FATED_TEST_CHILD", "1").output().unwrap();
            assert!(output.status.success(), "{output:?}");
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let made = self_signed(&dir);
        made.renew().unwrap();
        let tls = open(TlsSettings::default()).unwrap();
        let (limit, current) = (getrlimit(Resource::Nofile), Some(3));
        let lowered = Rlimit { current, ..limit };
        setrlimit(Resource::Nofile, lowered).unwrap();
        let (config, renewal) = (tls.0.client(), made.renew());
        setrlimit(Resource::Nofile, limit).unwrap();
        assert!(config.is_err());
        assert!(renewal.unwrap_err().starts_with("cannot read"));
        assert!(tls.0.client().is_ok());
        assert_eq!(made.renew(), Ok(None));
    }
}
