//! Verifies the certificate of the other side in each handshake.

use std::{cell::RefCell, iter, net::IpAddr, sync::Arc};

use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};

use super::{
    certificate::{ClientCertificate, digits, parse, serial},
    files::Revoked,
    reason::{exclusion, refusal},
    settings::Allowed,
    signature::{self, Version},
    trust::{Purpose, Trust},
};

/// The certificate that the other side presented in a handshake.
#[derive(Clone, Debug)]
pub struct Shown {
    pub certificate: Arc<ClientCertificate>,
    /// Serial numbers of the certificate and of the other certificates in the message.
    pub serials: Vec<Vec<u8>>,
}

tokio::task_local! {
    /// Certificate presented in the handshake of the current task, also if it was rejected.
    static SHOWN: RefCell<Option<Shown>>;
}

/// Runs a handshake. Returns its result and the certificate that the other side presented.
pub async fn capture_peer_certificate<T>(handshake: impl Future<Output = T>) -> (T, Option<Shown>) {
    let watched = async {
        let outcome = handshake.await;
        (outcome, SHOWN.with(RefCell::take))
    };
    SHOWN.scope(RefCell::default(), watched).await
}

/// The certificate verifier for both sides of a connection.
#[derive(Debug)]
pub struct Checker {
    /// Trusted CAs, or `None` if every certificate is accepted (`--insecure-skip-tls-verify`).
    pub trust: Option<Arc<Trust>>,
    pub revoked: Arc<Revoked>,
    pub allowed: Allowed,
    /// Name that the certificate of a server must contain, or `None` for the host of the URL.
    pub server_name: Option<ServerName<'static>>,
    pub algorithms: WebPkiSupportedAlgorithms,
}

/// Returns the error text for a revoked certificate.
pub fn revoked_text(serial: &[u8]) -> String {
    format!("transport: certificate serial {} revoked", digits(serial))
}

impl Checker {
    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<Arc<ClientCertificate>, Error> {
        let parsed = parse(leaf)?;
        let others = others.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        let chain = iter::once(&parsed).chain(&others);
        let shown = Shown {
            certificate: Arc::new(ClientCertificate::of(&parsed)),
            serials: chain.map(|one| serial(one.raw_serial()).to_vec()).collect(),
        };
        let certificate = Arc::clone(&shown.certificate);
        let revoked = self
            .revoked
            .find(&shown.serials)
            .map(|one| revoked_text(one));
        // Fails for blocking handshakes, which do not run in `capture_peer_certificate`.
        let _ = SHOWN.try_with(|place| *place.borrow_mut() = Some(shown));
        let Some(trust) = &self.trust else {
            return Ok(certificate);
        };
        trust.check(&parsed, &others, purpose, now)?;
        if let Some(reason) = revoked {
            return Err(exclusion(reason).into());
        }
        let is_allowed = match &self.allowed {
            Allowed::Anybody => true,
            Allowed::CommonNames(names) => names.contains(&certificate.common_name),
            Allowed::Hostnames(names) => names.iter().any(|name| certificate.is_valid_for(name)),
        };
        match is_allowed {
            true => Ok(certificate),
            false => Err(exclusion("client certificate authentication failed").into()),
        }
    }
}

/// Returns the error text for a certificate that is not valid for the host, as in Go.
fn wrong_host(certificate: &ClientCertificate, host: &str) -> String {
    let addresses = certificate.ip_addresses.iter().map(ToString::to_string);
    let names = certificate.dns_names.iter().cloned();
    let names: Vec<String> = match host.parse::<IpAddr>() {
        Ok(_) => addresses.collect(),
        Err(_) => names.collect(),
    };
    let has_san = !certificate.dns_names.is_empty() || !certificate.ip_addresses.is_empty();
    if !names.is_empty() {
        return format!("certificate is valid for {}, not {host}", names.join(", "));
    }
    match certificate.common_name.as_str() {
        "" => format!("certificate is not valid for any names, but wanted to match {host}"),
        _ if has_san => {
            format!("certificate is not valid for {host}; it names other kinds of hosts")
        }
        name => format!(
            "certificate relies on legacy Common Name field ({name}), use SANs instead; issue it \
             again with {host} among its alternative names"
        ),
    }
}

impl ClientCertVerifier for Checker {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trust.as_ref().map_or(&[], |trust| trust.names())
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(leaf, others, Purpose::Client, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signature::verify_handshake_signature(
            message,
            leaf,
            signed,
            &self.algorithms,
            Version::Tls12,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signature::verify_handshake_signature(
            message,
            leaf,
            signed,
            &self.algorithms,
            Version::Tls13,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for Checker {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let certificate = self.check(leaf, others, Purpose::Server, now)?;
        if self.trust.is_some() {
            let host = self.server_name.as_ref().unwrap_or(name).to_str();
            if !certificate.is_valid_for(&host) {
                return Err(refusal(wrong_host(&certificate, &host)).into());
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signature::verify_handshake_signature(
            message,
            leaf,
            signed,
            &self.algorithms,
            Version::Tls12,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signature::verify_handshake_signature(
            message,
            leaf,
            signed,
            &self.algorithms,
            Version::Tls13,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
