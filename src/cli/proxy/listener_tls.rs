//! TLS between clients and a proxy.

use std::path::PathBuf;

use clap::Args;
use fated_server::{config::security, host::log::Log};
use fated_tls::{
    SelfSignedCertificate, Tls, TrafficKind, ciphers,
    settings::{Protocol, TlsSettings},
};

#[derive(Args, Clone, Debug)]
pub(super) struct ListenerTlsFlags {
    /// Certificate to present to clients
    #[arg(long, default_value = "")]
    cert_file: String,
    /// Key of that certificate
    #[arg(long, default_value = "")]
    key_file: String,
    /// CA certificates that verify clients; clients then need a certificate
    #[arg(long, default_value = "")]
    trusted_ca_file: String,
    /// Revocation list for certificates of clients
    #[arg(long, default_value = "")]
    client_crl_file: String,
    /// Generate a certificate if none is given
    #[arg(long)]
    auto_tls: bool,
    /// Validity of a generated certificate in years
    #[arg(long, default_value = "1")]
    self_signed_cert_validity: u64,
    /// Ciphers of TLS 1.2 by Go's names; all if none is named
    #[arg(long, value_delimiter = ',')]
    listen_cipher_suites: Vec<String>,
    /// TLS1.2 or TLS1.3
    #[arg(long, default_value = "TLS1.2")]
    tls_min_version: String,
    /// TLS1.2 or TLS1.3; the newest if empty
    #[arg(long, default_value = "")]
    tls_max_version: String,
}

impl ListenerTlsFlags {
    /// Validates the flags. Returns `None` if clients connect without TLS.
    fn settings(&self, listen: &str, data_dir: &str) -> Result<Option<TlsSettings>, String> {
        let protocol = self.protocol()?;
        let path = |text: &str| (!text.is_empty()).then(|| PathBuf::from(text));
        let server = security::key_pair(&self.cert_file, &self.key_file)?;
        let own_made = match server.is_none() && self.auto_tls {
            false => None,
            true if self.self_signed_cert_validity == 0 => {
                let reason = "selfSignedCertValidity is invalid,it should be greater than 0";
                return Err(reason.to_owned());
            }
            true => Some(SelfSignedCertificate {
                directory: PathBuf::from(data_dir).join("fixtures").join("proxy"),
                hosts: Vec::from_iter(listen_host(listen).map(str::to_owned)),
                years: self.self_signed_cert_validity,
            }),
        };
        let settings = TlsSettings {
            server,
            own_made,
            trusted_ca: path(&self.trusted_ca_file),
            revoked: path(&self.client_crl_file),
            protocol,
            ..TlsSettings::default()
        };
        if !settings.can_serve() && settings.trusted_ca.is_some() {
            return Err("--trusted-ca-file needs --cert-file and --key-file".to_owned());
        }
        Ok(settings.can_serve().then_some(settings))
    }

    fn protocol(&self) -> Result<Protocol, String> {
        let names = self.listen_cipher_suites.iter().map(String::as_str);
        let names: Vec<&str> = names.filter(|name| !name.is_empty()).collect();
        ciphers::check(&names)?;
        security::parse_protocol(&self.tls_min_version, &self.tls_max_version, &names)
    }

    /// Reads the files and reloads them when they change.
    pub fn open(&self, listen: &str, data_dir: &str, log: &Log) -> Result<Option<Tls>, String> {
        if !self.client_crl_file.is_empty() && self.trusted_ca_file.is_empty() {
            let message = "without a trusted CA, incoming connections need no certificate; the \
                           flag does not restrict them";
            log.warn(message, &[("ignored-for", "--client-crl-file".into())]);
        }
        let Some(settings) = self.settings(listen, data_dir)? else {
            return Ok(None);
        };
        if listen.starts_with("http://") {
            let message = "scheme is http while key and cert files are present; clients connect \
                           without TLS and need no certificate";
            log.warn(message, &[("ignored-for", listen.into())]);
        }
        let opened = security::open(TrafficKind::Clients, &settings, log);
        opened.map(Some).map_err(|fault| fault.to_string())
    }
}

/// Returns the host of `--listen-addr`, which may have a scheme, unless it names only a port.
fn listen_host(address: &str) -> Option<&str> {
    let address = address.split_once("://").map_or(address, |it| it.1);
    let host = address.rsplit_once(':').map_or(address, |it| it.0);
    Some(host.trim_matches(['[', ']'])).filter(|host| !host.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generated_certificate_names_only_the_host() {
        let addresses = ["a:1", "https://127.0.0.1:1", "[::1]:1", ":1"];
        let hosts = [Some("a"), Some("127.0.0.1"), Some("::1"), None];
        assert_eq!(addresses.map(listen_host), hosts);
    }
}
