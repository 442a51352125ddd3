//! TLS settings from flags, validated by etcd's rules with etcd's error texts.

use std::path::{Path, PathBuf};

use fated_core::kernel::{Fault, effect::LogLevel};
use fated_tls as tls;
use fated_tls::{
    SelfSignedCertificate, Tls, TrafficKind, ciphers,
    settings::{AllowedNames, KeyPair, Protocol, TlsSettings},
};
use serde_json::{Value, json};

use super::{args::Args, urls::Url};
use crate::host::{log::Log, reverse_dns, wal::create_private};

/// TLS settings for each kind of connection. `None` if it does not use TLS.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Security {
    /// Settings for connections of clients, and for connections of this process to client URLs.
    pub clients: Option<TlsSettings>,
    /// Settings for connections between members.
    pub peers: Option<TlsSettings>,
    /// Settings for connections to the discovery service.
    pub discovery: Option<TlsSettings>,
    /// Ignored settings: the reason, and the URL or flag.
    ignored: Vec<(&'static str, String)>,
}

/// URLs that determine where TLS is used.
pub(crate) struct ConfiguredUrls<'a> {
    pub listen_peer: &'a [Url],
    pub advertise_peer: &'a [Url],
    pub initial_cluster: &'a str,
    pub listen_client: &'a [Url],
    pub listen_http: &'a [Url],
    pub listen_metrics: &'a [Url],
    pub join: &'a [Url],
}

/// TLS for each kind of connection, with loaded files.
#[derive(Clone, Default, Debug)]
pub struct LoadedTls {
    /// TLS for connections of clients, and for connections of this process to client URLs.
    pub clients: Option<Tls>,
    /// TLS for connections between members.
    pub peers: Option<Tls>,
}

/// Names of the flags for one kind of connection.
struct TlsFlagNames {
    certificate: &'static str,
    key: &'static str,
    client_certificate: &'static str,
    client_key: &'static str,
    client_cert_auth: &'static str,
    trusted_ca: &'static str,
    revoked: &'static str,
    allowed_names: &'static str,
    allowed_hostnames: &'static str,
    auto: &'static str,
}

const CLIENT_FLAG_NAMES: TlsFlagNames = TlsFlagNames {
    certificate: "cert-file",
    key: "key-file",
    client_certificate: "client-cert-file",
    client_key: "client-key-file",
    client_cert_auth: "client-cert-auth",
    trusted_ca: "trusted-ca-file",
    revoked: "client-crl-file",
    allowed_names: "client-cert-allowed-cn",
    allowed_hostnames: "client-cert-allowed-hostname",
    auto: "auto-tls",
};

const PEER_FLAG_NAMES: TlsFlagNames = TlsFlagNames {
    certificate: "peer-cert-file",
    key: "peer-key-file",
    client_certificate: "peer-client-cert-file",
    client_key: "peer-client-key-file",
    client_cert_auth: "peer-client-cert-auth",
    trusted_ca: "peer-trusted-ca-file",
    revoked: "peer-crl-file",
    allowed_names: "peer-cert-allowed-cn",
    allowed_hostnames: "peer-cert-allowed-hostname",
    auto: "peer-auto-tls",
};

impl Security {
    /// Validates the flags as far as possible without reading files.
    pub(crate) fn from_args(
        args: &Args,
        urls: &ConfiguredUrls<'_>,
        data_dir: &Path,
    ) -> Result<Self, String> {
        let protocol = protocol(args)?;
        ciphers::check(&protocol.ciphers)?;
        let mut security = Self {
            discovery: discovery(args, &protocol)?,
            ..Self::default()
        };
        security.peers = security.peer_settings(args, urls, data_dir, &protocol)?;
        security.clients = security.client_settings(args, urls, data_dir, &protocol)?;
        let client_urls = [urls.listen_client, urls.listen_http, urls.listen_metrics];
        security.report_unused_checks(args, &CLIENT_FLAG_NAMES, &client_urls.concat());
        security.report_unused_checks(args, &PEER_FLAG_NAMES, urls.listen_peer);
        Ok(security)
    }

    /// Reports the flags that restrict incoming connections, if no listen URL uses TLS.
    fn report_unused_checks(&mut self, args: &Args, names: &TlsFlagNames, listen: &[Url]) {
        // With `client_cert_auth`, each URL has a warning already.
        if listen.iter().any(Url::is_secure) || args.bool(names.client_cert_auth) {
            return;
        }
        let checks = [
            names.trusted_ca,
            names.revoked,
            names.allowed_names,
            names.allowed_hostnames,
        ];
        for name in checks
            .into_iter()
            .filter(|name| !args.text(name).is_empty())
        {
            let reason = "without TLS in the listen URLs, incoming connections need no \
                          certificate; the flag does not restrict them";
            self.ignored.push((reason, format!("--{name}")));
        }
    }

    fn peer_settings(
        &mut self,
        args: &Args,
        urls: &ConfiguredUrls<'_>,
        data_dir: &Path,
        protocol: &Protocol,
    ) -> Result<Option<TlsSettings>, String> {
        for url in urls.listen_peer {
            let reason = "scheme is HTTP while --peer-client-cert-auth is enabled; ignoring client \
                          cert auth for this URL";
            if !url.is_secure() && args.bool(PEER_FLAG_NAMES.client_cert_auth) {
                self.ignored.push((reason, url.to_string()));
            }
        }
        let is_secure = |urls: &[Url]| urls.iter().any(Url::is_secure);
        let is_configured = |names: &TlsFlagNames| {
            let files = [names.certificate, names.key, names.trusted_ca];
            files.iter().any(|name| !args.text(name).is_empty()) || args.bool(names.auto)
        };
        let others = ["https://", "unixs://"].iter();
        let uses_tls = is_secure(urls.listen_peer)
            || is_secure(urls.advertise_peer)
            || others
                .into_iter()
                .any(|scheme| urls.initial_cluster.contains(scheme));
        if !uses_tls && !is_configured(&PEER_FLAG_NAMES) {
            return Ok(None);
        }
        let self_signed = self_signed_params(
            args,
            &data_dir.join("fixtures").join("peer"),
            &[urls.listen_peer],
        );
        let mut settings = self.settings(args, &PEER_FLAG_NAMES, self_signed, protocol)?;
        settings.checks_origin = !args.bool("peer-skip-client-san-verification");
        let domain = args.text("discovery-srv");
        if !domain.is_empty() && settings.trusted_ca.is_none() {
            settings.server_name = Some(domain.to_owned());
        }
        if settings.own_made.is_some() {
            // Members that generate their certificates have no common CA to verify them.
            let verification_flags = [
                PEER_FLAG_NAMES.client_cert_auth,
                PEER_FLAG_NAMES.trusted_ca,
                PEER_FLAG_NAMES.revoked,
                PEER_FLAG_NAMES.allowed_names,
                PEER_FLAG_NAMES.allowed_hostnames,
            ];
            for name in verification_flags
                .into_iter()
                .filter(|name| args.is_set(name))
            {
                let reason = "members with self-signed certificates cannot verify each other; \
                              ignoring the flag";
                self.ignored.push((reason, format!("--{name}")));
            }
            settings = TlsSettings {
                own_made: settings.own_made,
                protocol: settings.protocol,
                insecure: true,
                ..TlsSettings::default()
            };
        }
        for url in urls.listen_peer {
            if url.is_secure() && !settings.can_serve() {
                return Err(format!(
                    "cannot listen on TLS for {}: KeyFile and CertFile are not presented",
                    url.address
                ));
            }
            let reason = "scheme is HTTP while key and cert files are present; ignoring key and \
                          cert files";
            if !url.is_secure() && settings.can_serve() {
                self.ignored.push((reason, url.to_string()));
            }
        }
        Ok(Some(settings))
    }

    fn client_settings(
        &mut self,
        args: &Args,
        urls: &ConfiguredUrls<'_>,
        data_dir: &Path,
        protocol: &Protocol,
    ) -> Result<Option<TlsSettings>, String> {
        let clients = || urls.listen_client.iter().chain(urls.listen_http);
        let is_configured = !args.text(CLIENT_FLAG_NAMES.certificate).is_empty()
            || args.bool(CLIENT_FLAG_NAMES.auto);
        for url in clients().filter(|url| !url.is_secure()) {
            let reason = "scheme is http or unix while key and cert files are present; ignoring \
                          key and cert files";
            if is_configured {
                self.ignored.push((reason, url.to_string()));
            }
            let reason = "scheme is http or unix while --client-cert-auth is enabled; ignoring \
                          client cert auth for this URL";
            if args.bool(CLIENT_FLAG_NAMES.client_cert_auth) {
                self.ignored.push((reason, url.to_string()));
            }
        }
        let mut all = clients().chain(urls.listen_metrics).chain(urls.join);
        if !all.any(Url::is_secure) {
            return Ok(None);
        }
        let listen_urls = [urls.listen_client, urls.listen_http];
        let self_signed = self_signed_params(
            args,
            &data_dir.join("fixtures").join("client"),
            &listen_urls,
        );
        let mut settings = self.settings(args, &CLIENT_FLAG_NAMES, self_signed, protocol)?;
        let cannot_verify = settings.own_made.is_some() && settings.trusted_ca.is_none();
        if cannot_verify && settings.client_cert_auth {
            let reason = "--auto-tls is set without --trusted-ca-file; ignoring client cert auth";
            self.ignored.push((reason, "--client-cert-auth".to_owned()));
            settings.client_cert_auth = false;
        }
        if settings.can_serve() {
            return Ok(Some(settings));
        }
        if let Some(url) = clients().find(|url| url.is_secure()) {
            return Err(format!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} \
                 with HTTPS scheme"
            ));
        }
        if urls.listen_metrics.iter().any(Url::is_secure) {
            return Err(
                "client TLS key/cert (--cert-file, --key-file) must be provided for \
                        metrics secure url"
                    .to_owned(),
            );
        }
        Ok(Some(settings))
    }

    /// Returns the settings that clients and members have in common.
    fn settings(
        &mut self,
        args: &Args,
        names: &TlsFlagNames,
        own_made: Result<SelfSignedCertificate, String>,
        protocol: &Protocol,
    ) -> Result<TlsSettings, String> {
        let path = |name: &str| {
            let path = args.text(name);
            (!path.is_empty()).then(|| PathBuf::from(path))
        };
        let server = key_pair(args.text(names.certificate), args.text(names.key))?;
        let (certificate, key) = (
            args.text(names.client_certificate),
            args.text(names.client_key),
        );
        let client = key_pair(certificate, key).map_err(|_| {
            format!(
                "ClientKeyFile and ClientCertFile must both be present or both absent: key: \
                 {key}, cert: {certificate}]"
            )
        })?;
        let auto_tls = args.bool(names.auto);
        if auto_tls && server.is_some() {
            let reason = "ignoring auto TLS since certs given";
            self.ignored.push((reason, format!("--{}", names.auto)));
        }
        if !args.bool(names.client_cert_auth) && path(names.trusted_ca).is_none() {
            let checks = [names.allowed_names, names.allowed_hostnames, names.revoked];
            for name in checks.into_iter().filter(|name| args.is_set(name)) {
                let reason = "without a trusted CA, incoming connections need no certificate; the \
                              flag does not restrict them";
                self.ignored.push((reason, format!("--{name}")));
            }
        }
        for name in [names.allowed_names, names.allowed_hostnames] {
            if args.is_set(name) && args.text(name).is_empty() {
                let reason = "the list of allowed names is empty; the flag does not restrict \
                              certificates";
                self.ignored.push((reason, format!("--{name}")));
            }
        }
        Ok(TlsSettings {
            own_made: match auto_tls && server.is_none() {
                true => Some(own_made?),
                false => None,
            },
            server,
            client,
            trusted_ca: path(names.trusted_ca),
            client_cert_auth: args.bool(names.client_cert_auth),
            revoked: path(names.revoked),
            allowed: allowed(args, names)?,
            protocol: protocol.clone(),
            ..TlsSettings::default()
        })
    }

    /// Reads all files, and generates certificates if the flags require it.
    pub(crate) fn open(&self, log: &Log) -> Result<LoadedTls, Fault> {
        for (reason, subject) in &self.ignored {
            log.warn(reason, &[("ignored-for", json!(subject))]);
        }
        let open_optional = |party, settings: &Option<TlsSettings>| {
            let Some(settings) = settings else {
                return Ok(None);
            };
            let message = match party {
                TrafficKind::Clients => "starting with client TLS",
                TrafficKind::Members => "starting with peer TLS",
            };
            log.info(message, &summary(settings));
            open(party, settings, log).map(Some)
        };
        Ok(LoadedTls {
            clients: open_optional(TrafficKind::Clients, &self.clients)?,
            peers: open_optional(TrafficKind::Members, &self.peers)?,
        })
    }
}

/// Returns the files that two flags name, or `None` if both are empty. Rejects a single file.
#[doc(hidden)]
pub fn key_pair(certificate: &str, key: &str) -> Result<Option<KeyPair>, String> {
    if certificate.is_empty() != key.is_empty() {
        return Err(format!(
            "KeyFile and CertFile must both be present[key: {key}, cert: {certificate}]"
        ));
    }
    Ok((!key.is_empty()).then(|| KeyPair {
        certificate: certificate.into(),
        key: key.into(),
    }))
}

/// Returns the fields of a log line that helps to diagnose failed connections.
fn summary(settings: &TlsSettings) -> [(&'static str, Value); 2] {
    let self_signed = settings.own_made.as_ref().map(SelfSignedCertificate::files);
    let server = settings.server.clone().or(self_signed);
    let files = |pair: Option<KeyPair>| {
        let files = pair.map(|pair| (pair.certificate, pair.key));
        let (certificate, key) = files.unwrap_or_default();
        (certificate.display().to_string(), key.display().to_string())
    };
    let path = |path: &Option<PathBuf>| path.clone().unwrap_or_default().display().to_string();
    let (certificate, key) = files(server);
    let (client_certificate, client_key) = files(settings.client.clone());
    let info = format!(
        "cert = {certificate}, key = {key}, client-cert={client_certificate}, \
         client-key={client_key}, trusted-ca = {}, client-cert-auth = {}, crl-file = {}",
        path(&settings.trusted_ca),
        settings.client_cert_auth,
        path(&settings.revoked)
    );
    let ciphers = &settings.protocol.ciphers;
    [("tls-info", json!(info)), ("cipher-suites", json!(ciphers))]
}

/// Reads the files of these settings, and reloads them when they change.
pub fn open(party: TrafficKind, settings: &TlsSettings, log: &Log) -> Result<Tls, Fault> {
    if let Some(self_signed) = &settings.own_made {
        create_private(&self_signed.directory)?;
    }
    let logger = log.clone();
    let write: tls::LogCallback = std::sync::Arc::new(move |level, message, fields| match level {
        LogLevel::Debug => logger.debug(message, fields),
        LogLevel::Info => logger.info(message, fields),
        LogLevel::Warn => logger.warn(message, fields),
        LogLevel::Error => logger.error(message, fields),
    });
    if settings.client_cert_auth && settings.trusted_ca.is_none() {
        let message = "client certificates are required but no trusted CA file is set; accepting \
                       certificates of all CAs that the system trusts";
        log.warn(message, &[]);
    }
    Tls::open(party, settings.clone(), reverse_dns::lookup, write).map_err(Fault::State)
}

/// Returns the settings for generating a certificate, with the hosts of the listen URLs.
fn self_signed_params(
    args: &Args,
    directory: &Path,
    listen_urls: &[&[Url]],
) -> Result<SelfSignedCertificate, String> {
    let years = match args.unsigned("self-signed-cert-validity") {
        // In a configuration file, zero selects the default, as in etcd.
        0 if args.file.is_some() => 1,
        0 => {
            let reason = "selfSignedCertValidity is invalid,it should be greater than 0";
            return Err(reason.to_owned());
        }
        years => years,
    };
    let hosts = listen_urls.iter().copied().flatten();
    let mut hosts: Vec<String> = hosts.map(|url| url.host().to_owned()).collect();
    hosts.retain(|host| !host.is_empty());
    hosts.dedup();
    Ok(SelfSignedCertificate {
        directory: directory.to_owned(),
        hosts,
        years,
    })
}

fn allowed(args: &Args, names: &TlsFlagNames) -> Result<AllowedNames, String> {
    let list = |name: &str| -> Vec<String> {
        let mut names = args.entries(name);
        // A list of empty names, as from a template with unset values, still restricts, as in etcd.
        if names.iter().any(|name| !name.is_empty()) {
            names.retain(|name| !name.is_empty());
        }
        names.into_iter().map(str::to_owned).collect()
    };
    let common_names = list(names.allowed_names);
    let hostnames = list(names.allowed_hostnames);
    match (common_names.is_empty(), hostnames.is_empty()) {
        (true, true) => Ok(AllowedNames::Anybody),
        (false, true) => Ok(AllowedNames::CommonNames(common_names)),
        (true, false) => Ok(AllowedNames::Hostnames(hostnames)),
        (false, false) => Err(format!(
            "AllowedCNs and AllowedHostnames are mutually exclusive (cns={}, hostnames={})",
            quote_list(&common_names),
            quote_list(&hostnames)
        )),
    }
}

/// Formats a list like Go.
fn quote_list(texts: &[String]) -> String {
    let texts: Vec<String> = texts.iter().map(|text| format!("{text:?}")).collect();
    format!("[{}]", texts.join(" "))
}

/// Returns the settings for the discovery service. `None` if no TLS flag for it is set and plain
/// text is allowed.
fn discovery(args: &Args, protocol: &Protocol) -> Result<Option<TlsSettings>, String> {
    let client = key_pair(args.text("discovery-cert"), args.text("discovery-key"))?;
    let file = |name: &str| Some(args.text(name)).filter(|path| !path.is_empty());
    let (trusted_ca, name) = (file("discovery-cacert"), file("discovery-server-name"));
    let insecure = args.bool("discovery-insecure-skip-tls-verify");
    let has_tls_flags = client.is_some() || trusted_ca.is_some() || name.is_some();
    if !has_tls_flags && !insecure && args.bool("discovery-insecure-transport") {
        return Ok(None);
    }
    Ok(Some(TlsSettings {
        client,
        trusted_ca: trusted_ca.map(PathBuf::from),
        server_name: name.map(str::to_owned),
        insecure,
        protocol: protocol.clone(),
        ..TlsSettings::default()
    }))
}

/// Returns TLS versions and ciphers. Does not check the names of the ciphers.
pub(crate) fn protocol(args: &Args) -> Result<Protocol, String> {
    let (min, max) = (args.text("tls-min-version"), args.text("tls-max-version"));
    parse_protocol(min, max, &args.list("cipher-suites"))
}

/// Returns TLS versions and ciphers from the values of flags. Does not check the names of the
/// ciphers.
pub fn parse_protocol(
    min_text: &str,
    max_text: &str,
    ciphers: &[&str],
) -> Result<Protocol, String> {
    let version = |text: &str| match text {
        "" => Ok(0),
        "TLS1.2" => Ok(12),
        "TLS1.3" => Ok(13),
        other => Err(format!(
            "unexpected TLS version {other:?} (must be one of: TLS1.2, TLS1.3)"
        )),
    };
    let (min, max) = (version(min_text)?, version(max_text)?);
    if max != 0 && min > max {
        return Err(format!(
            "min version ({min_text}) is greater than max version ({max_text})"
        ));
    }
    if min == 13 && !ciphers.is_empty() {
        return Err("cipher suites cannot be configured when only TLS1.3 is enabled".to_owned());
    }
    Ok(Protocol {
        ciphers: ciphers.iter().map(|name| (*name).to_owned()).collect(),
        tls12: min != 13,
        tls13: max != 12,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ServerConfig;

    const SECURE: &str = "--listen-client-urls=https://127.0.0.1:1";
    const ADVERTISED_URL_FLAG: &str = "--advertise-client-urls=https://127.0.0.1:1";

    fn security(arguments: &[&str]) -> Result<Security, String> {
        let arguments = arguments.iter().map(|text| (*text).to_owned());
        let args = Args::parse(arguments, []).expect("the forms are right");
        ServerConfig::from_args(&args).map(|config| config.security)
    }

    /// Goal: without a URL that uses TLS, there are no TLS settings, regardless of other flags.
    #[test]
    fn tls_flags_without_tls_urls_are_ignored() {
        assert_eq!(security(&[]), Ok(Security::default()));
        let ignored = security(&["--cert-file=c", "--client-cert-auth"]).unwrap();
        assert_eq!(ignored.clients, None);
        assert_eq!(ignored.ignored.len(), 2);
        assert_eq!(security(&["--auto-tls"]).unwrap().ignored.len(), 1);
    }

    #[test]
    fn checks_of_certificates_without_tls_urls_are_reported() {
        for (flag, subject) in [
            ("--peer-client-cert-auth", "http://localhost:2380"),
            ("--peer-trusted-ca-file=ca", "--peer-trusted-ca-file"),
            ("--peer-cert-allowed-cn=a", "--peer-cert-allowed-cn"),
            ("--trusted-ca-file=ca", "--trusted-ca-file"),
            ("--client-crl-file=crl", "--client-crl-file"),
        ] {
            let ignored = security(&[flag]).unwrap().ignored;
            assert_eq!(ignored.len(), 1, "{flag}");
            assert_eq!(ignored[0].1, subject);
        }
    }

    #[test]
    fn allowed_names_without_a_ca_are_reported() {
        let flags = [
            "--cert-file=c",
            "--key-file=k",
            "--client-cert-allowed-cn=a",
        ];
        let open = [&[SECURE, ADVERTISED_URL_FLAG], &flags[..]].concat();
        assert_eq!(
            security(&open).unwrap().ignored[0].1,
            "--client-cert-allowed-cn"
        );
        let closed = [&open[..], &["--trusted-ca-file=ca"]].concat();
        assert_eq!(security(&closed).unwrap().ignored, []);
    }

    /// Goal: a list of allowed names admits no name that etcd rejects.
    #[test]
    fn allowed_names_are_neither_split_nor_dropped() {
        let from_file = |list: &str| {
            let text = format!("peer-transport-security:\n  allowed-cn: {list}\n");
            let args = Args::from_content("file".to_owned(), text.as_bytes()).unwrap();
            allowed(&args, &PEER_FLAG_NAMES).unwrap()
        };
        let only = |name: &str| AllowedNames::CommonNames(vec![name.to_owned()]);
        assert_eq!(from_file("['Acme, Inc.']"), only("Acme, Inc."));
        assert_eq!(from_file("['']"), only(""));
        assert_eq!(from_file("[a, '']"), only("a"));
        assert_ne!(from_file("','"), AllowedNames::Anybody);
        assert_eq!(from_file("[]"), AllowedNames::Anybody);
        let empty = security(&["--peer-trusted-ca-file=ca", "--peer-cert-allowed-cn="]);
        assert_eq!(empty.unwrap().ignored[0].1, "--peer-cert-allowed-cn");
    }

    #[test]
    fn flags_reach_the_settings() {
        let is_configured = security(&[
            SECURE,
            ADVERTISED_URL_FLAG,
            "--cert-file=c",
            "--key-file=k",
            "--client-cert-file=cc",
            "--client-key-file=ck",
            "--trusted-ca-file=ca",
            "--client-crl-file=crl",
            "--client-cert-allowed-cn=a,b",
            "--tls-max-version=TLS1.2",
            "--initial-cluster=default=https://localhost:2380",
            "--discovery-cacert=d",
        ]);
        let is_configured = is_configured.unwrap();
        let clients = is_configured.clients.unwrap();
        let pair = |certificate: &str, key: &str| {
            let (certificate, key) = (certificate.into(), key.into());
            Some(KeyPair { certificate, key })
        };
        assert_eq!(clients.server, pair("c", "k"));
        assert_eq!(clients.client, pair("cc", "ck"));
        assert_eq!(clients.trusted_ca, Some("ca".into()));
        assert_eq!(clients.revoked, Some("crl".into()));
        let names = vec!["a".to_owned(), "b".to_owned()];
        assert_eq!(clients.allowed, AllowedNames::CommonNames(names));
        assert!(clients.protocol.tls12 && !clients.protocol.tls13);
        let peers = is_configured.peers.expect("others speak TLS");
        assert!(peers.checks_origin && !peers.can_serve());
        assert_eq!(
            is_configured.discovery.unwrap().trusted_ca,
            Some("d".into())
        );
    }

    /// Goal: the sections of etcd's configuration file have the same effect as the flags.
    #[test]
    fn a_file_gives_the_same_settings_as_flags() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.yml");
        let text = "listen-client-urls: https://127.0.0.1:1\n\
                    listen-peer-urls: https://127.0.0.1:2\n\
                    client-transport-security:\n  \
                      auto-tls: true\n  \
                      allowed-cn: [a]\n\
                    peer-transport-security:\n  \
                      cert-file: c\n  \
                      key-file: k\n  \
                      client-cert-auth: true\n  \
                      allowed-hostname: [h]\n  \
                      skip-client-san-verification: true\n";
        std::fs::write(&path, text).unwrap();
        let is_configured = security(&[&format!("--config-file={}", path.display())]).unwrap();
        let clients = is_configured.clients.unwrap();
        assert_eq!(clients.own_made.unwrap().hosts, ["127.0.0.1"]);
        assert_eq!(
            clients.allowed,
            AllowedNames::CommonNames(vec!["a".to_owned()])
        );
        let peers = is_configured.peers.unwrap();
        assert!(peers.client_cert_auth && !peers.checks_origin);
        assert_eq!(peers.allowed, AllowedNames::Hostnames(vec!["h".to_owned()]));
    }
}
