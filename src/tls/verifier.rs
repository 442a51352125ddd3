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
    certificate::{ClientCertificate, parse, serial, to_hex},
    files::RevokedSerials,
    reason::{exclusion_error, verification_error},
    settings::AllowedNames,
    signature::{TlsVersion, verify_handshake_signature},
    trust::{KeyPurpose, TrustStore},
};

/// The certificate that the other side presented in a handshake.
#[derive(Clone, Debug)]
pub struct PeerCertificate {
    pub certificate: Arc<ClientCertificate>,
    /// Serial numbers of the certificate and of the other certificates in the message.
    pub serials: Vec<Vec<u8>>,
    /// End of the validity of the first of these certificates that expires, in seconds since 1970.
    pub not_after: u64,
}

tokio::task_local! {
    /// Certificate presented in the handshake of the current task, also if it was rejected.
    static PEER_CERTIFICATE: RefCell<Option<PeerCertificate>>;
}

/// Runs a handshake. Returns its result and the certificate that the other side presented.
pub async fn capture_peer_certificate<T>(
    handshake: impl Future<Output = T>,
) -> (T, Option<PeerCertificate>) {
    let capture = async {
        let outcome = handshake.await;
        (outcome, PEER_CERTIFICATE.with(RefCell::take))
    };
    PEER_CERTIFICATE.scope(RefCell::default(), capture).await
}

/// The certificate verifier for both sides of a connection.
#[derive(Debug)]
pub struct CertificateVerifier {
    /// Trusted CAs, or `None` if every certificate is accepted (`--insecure-skip-tls-verify`).
    pub trust: Option<Arc<TrustStore>>,
    pub revoked: Arc<RevokedSerials>,
    pub allowed: AllowedNames,
    /// Name that the certificate of a server must contain, or `None` for the host of the URL.
    pub server_name: Option<ServerName<'static>>,
    pub algorithms: WebPkiSupportedAlgorithms,
}

/// Returns the error text for a revoked certificate.
pub fn revoked_text(serial: &[u8]) -> String {
    format!("transport: certificate serial {} revoked", to_hex(serial))
}

impl CertificateVerifier {
    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: KeyPurpose,
        now: UnixTime,
    ) -> Result<Arc<ClientCertificate>, Error> {
        let parsed = parse(leaf)?;
        let intermediates = intermediates
            .iter()
            .map(parse)
            .collect::<Result<Vec<_>, _>>()?;
        let chain = iter::once(&parsed).chain(&intermediates);
        // A message may contain expired certificates that are not part of the verified chain.
        let ends = chain
            .clone()
            .map(|entry| entry.validity().not_after.timestamp());
        let ends = ends.filter_map(|end| u64::try_from(end).ok());
        let peer = PeerCertificate {
            not_after: ends.filter(|end| *end >= now.as_secs()).min().unwrap_or(0),
            certificate: Arc::new(ClientCertificate::from_x509(&parsed)),
            serials: chain
                .map(|entry| serial(entry.raw_serial()).to_vec())
                .collect(),
        };
        let certificate = Arc::clone(&peer.certificate);
        let revoked = self
            .revoked
            .find(&peer.serials)
            .map(|entry| revoked_text(entry));
        // Fails for blocking handshakes, which do not run in `capture_peer_certificate`.
        let _ = PEER_CERTIFICATE.try_with(|slot| *slot.borrow_mut() = Some(peer));
        let Some(trust) = &self.trust else {
            return Ok(certificate);
        };
        trust.check(&parsed, &intermediates, purpose, now)?;
        if let Some(reason) = revoked {
            return Err(exclusion_error(reason).into());
        }
        let is_allowed = match &self.allowed {
            AllowedNames::Anybody => true,
            AllowedNames::CommonNames(names) => names.contains(&certificate.common_name),
            AllowedNames::Hostnames(names) => {
                names.iter().any(|name| certificate.is_valid_for(name))
            }
        };
        match is_allowed {
            true => Ok(certificate),
            false => Err(exclusion_error("client certificate authentication failed").into()),
        }
    }
}

/// Returns the error text for a certificate that is not valid for the host, as in Go.
fn host_mismatch_text(certificate: &ClientCertificate, host: &str) -> String {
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

impl ClientCertVerifier for CertificateVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trust.as_ref().map_or(&[], |trust| trust.names())
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(leaf, intermediates, KeyPurpose::Client, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake_signature(message, leaf, signed, &self.algorithms, TlsVersion::Tls12)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake_signature(message, leaf, signed, &self.algorithms, TlsVersion::Tls13)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for CertificateVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let certificate = self.check(leaf, intermediates, KeyPurpose::Server, now)?;
        if self.trust.is_some() {
            let host = self.server_name.as_ref().unwrap_or(name).to_str();
            if !certificate.is_valid_for(&host) {
                return Err(verification_error(host_mismatch_text(&certificate, &host)).into());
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
        verify_handshake_signature(message, leaf, signed, &self.algorithms, TlsVersion::Tls12)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake_signature(message, leaf, signed, &self.algorithms, TlsVersion::Tls13)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
