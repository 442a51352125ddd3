//! TLS configuration.

use std::path::PathBuf;

use super::self_signed::SelfSignedCertificate;

/// The TLS configuration for one kind of traffic, with etcd's semantics.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct TlsSettings {
    /// Certificate for incoming connections.
    pub server: Option<KeyPair>,
    /// Certificate for outgoing connections. If `None`, that of `server` is used.
    pub client: Option<KeyPair>,
    /// Parameters of a self-signed certificate for incoming connections, if this process creates
    /// it.
    pub own_made: Option<SelfSignedCertificate>,
    /// File with trusted CAs. If `None`, those of the system are used.
    pub trusted_ca: Option<PathBuf>,
    /// Whether clients must present a certificate.
    pub client_cert_auth: bool,
    /// File with revocation lists.
    pub revoked: Option<PathBuf>,
    /// Restricts the accepted certificates.
    pub allowed: AllowedNames,
    /// Whether the remote address must match the certificate. See `origin`.
    pub checks_origin: bool,
    /// Whether outgoing connections accept any certificate.
    pub insecure: bool,
    /// Name that the certificates of all servers must contain, instead of the host of the URL.
    pub server_name: Option<String>,
    /// TLS versions and cipher suites.
    pub protocol: Protocol,
}

/// The files of a certificate and its key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyPair {
    /// PEM file with the certificate chain.
    pub certificate: PathBuf,
    /// PEM file with the private key.
    pub key: PathBuf,
}

/// Restricts the accepted certificates, in addition to the trusted CAs.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub enum AllowedNames {
    /// Accepts all certificates.
    #[default]
    Anybody,
    /// Accepts certificates with one of these common names.
    CommonNames(Vec<String>),
    /// Accepts certificates that are valid for one of these hosts.
    Hostnames(Vec<String>),
}

/// The enabled TLS versions and cipher suites.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Protocol {
    /// Cipher suites of TLS 1.2, by Go's names. If empty, all supported ones are enabled.
    pub ciphers: Vec<String>,
    /// Whether TLS 1.2 is enabled.
    pub tls12: bool,
    /// Whether TLS 1.3 is enabled.
    pub tls13: bool,
}

impl Default for Protocol {
    fn default() -> Self {
        Self {
            ciphers: Vec::new(),
            tls12: true,
            tls13: true,
        }
    }
}

impl TlsSettings {
    /// Returns true if there is a certificate for incoming connections.
    pub fn can_serve(&self) -> bool {
        self.server.is_some() || self.own_made.is_some()
    }

    /// Returns true if clients must present a certificate. This is the case with `client_cert_auth`
    /// or a trusted CA.
    pub fn requires_client_certificate(&self) -> bool {
        self.client_cert_auth || self.trusted_ca.is_some()
    }
}
