//! Options of a client. The defaults are those of `etcdctl`.

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use fated_core::kernel::redact::REDACTED;
use fated_tls::settings::{KeyPair, TlsSettings};

use crate::{Login, target::Target};

/// Receives warnings about outages and TLS files, one line per call.
pub type WarningSink = Arc<dyn Fn(&str) + Send + Sync>;

/// Endpoints, login and limits of a client.
#[derive(Clone)]
pub struct ClientOptions {
    /// Client addresses of members: `host:port`, or URLs with the scheme `http`, `https`, `unix` or
    /// `unixs`. Invalid ones are ignored if at least one is valid.
    pub endpoints: Vec<String>,
    /// Identity of the client. Anonymous by default.
    pub login: Login,
    /// Options for endpoints that use TLS.
    pub tls: TlsOptions,
    /// Timeout of one connection attempt at one endpoint. 2 s by default.
    pub dial_timeout: Duration,
    /// Timeout of all attempts to establish the first connection. 5 s by default.
    pub connect_timeout: Duration,
    /// Interval of pings on a silent connection. 10 s by default, which is also the minimum.
    pub keepalive_interval: Duration,
    /// Timeout of a ping. 6 s by default.
    pub keepalive_timeout: Duration,
    /// Maximum size of a request. 2 MiB by default.
    pub request_bytes_max: usize,
    /// Maximum size of a response. 2 GiB by default.
    pub response_bytes_max: usize,
    /// Callback for warnings. They are discarded by default.
    pub on_warning: WarningSink,
}

impl ClientOptions {
    /// Returns the default options for the given endpoints.
    pub fn new(endpoints: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            login: Login::Anonymous,
            tls: TlsOptions::default(),
            dial_timeout: Duration::from_secs(2),
            connect_timeout: Duration::from_secs(5),
            keepalive_interval: Duration::from_secs(10),
            keepalive_timeout: Duration::from_secs(6),
            request_bytes_max: 2 * 1024 * 1024,
            response_bytes_max: i32::MAX as usize,
            on_warning: Arc::new(|_| {}),
        }
    }
}

impl fmt::Debug for ClientOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Parsing removes the user name and password from a URL.
        let redact = |endpoint: &String| match Target::parse(endpoint, false) {
            Ok(target) => target.text,
            Err(_) => "(invalid)".to_owned(),
        };
        let endpoints: Vec<String> = self.endpoints.iter().map(redact).collect();
        f.debug_struct("ClientOptions")
            .field("endpoints", &endpoints)
            .field("login", &self.login)
            .field("tls", &self.tls)
            .field("dial_timeout", &self.dial_timeout)
            .field("connect_timeout", &self.connect_timeout)
            .field("keepalive_interval", &self.keepalive_interval)
            .field("keepalive_timeout", &self.keepalive_timeout)
            .field("request_bytes_max", &self.request_bytes_max)
            .field("response_bytes_max", &self.response_bytes_max)
            .finish_non_exhaustive()
    }
}

/// TLS options of a client.
#[derive(Clone, Default)]
pub struct TlsOptions {
    /// Whether endpoints without a scheme use TLS. Implied by `key_pair`, `trusted_ca` and
    /// `server_name`.
    pub secure_by_default: bool,
    /// PEM files with the certificate and the private key of the client.
    pub key_pair: Option<KeyPair>,
    /// PEM file with the CA certificates that verify members. Those of the system if `None`.
    pub trusted_ca: Option<PathBuf>,
    /// Name that the certificates of members must contain. The host of the endpoint if `None`.
    pub server_name: Option<String>,
    /// Whether the certificates of members are accepted without verification. For tests only.
    pub insecure_skip_verify: bool,
}

impl TlsOptions {
    /// Returns true if endpoints without a scheme use TLS.
    pub(crate) fn is_enabled(&self) -> bool {
        self.secure_by_default
            || self.key_pair.is_some()
            || self.trusted_ca.is_some()
            || self.server_name.is_some()
    }

    pub(crate) fn to_settings(&self) -> TlsSettings {
        TlsSettings {
            client: self.key_pair.clone(),
            trusted_ca: self.trusted_ca.clone(),
            insecure: self.insecure_skip_verify,
            server_name: self.server_name.clone(),
            ..TlsSettings::default()
        }
    }
}

impl fmt::Debug for TlsOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A private key is sometimes passed in place of its path.
        let key_pair = self.key_pair.as_ref().map(|_| REDACTED);
        f.debug_struct("TlsOptions")
            .field("key_pair", &key_pair)
            .field("secure_by_default", &self.secure_by_default)
            .field("trusted_ca", &self.trusted_ca)
            .field("server_name", &self.server_name)
            .field("insecure_skip_verify", &self.insecure_skip_verify)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_omits_secrets() {
        let mut options = ClientOptions::new(["http://u:hunter2@a:1", "ftp://u:hunter2@b"]);
        options.tls.key_pair = Some(KeyPair {
            certificate: "client.crt".into(),
            key: "hunter2".into(),
        });
        let password = Login::Password {
            name: "root".into(),
            password: "hunter2".into(),
        };
        for login in [password, Login::Token("hunter2".into())] {
            options.login = login;
            let text = format!("{options:?}");
            assert!(text.contains("http://a:1"), "{text}");
            assert!(!text.contains("hunter2"), "{text}");
        }
    }
}
