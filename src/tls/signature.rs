//! Verifies the signatures of certificates and handshakes.
//!
//! The functions of `rustls` parse the whole certificate first and reject many that Go accepts.
//! This module only uses its public key.

use rustls::{
    DigitallySignedStruct, Error, PeerMisbehaved, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{CertificateDer, SignatureVerificationAlgorithm},
};
use x509_parser::{certificate::X509Certificate, x509::SubjectPublicKeyInfo};

use super::{
    certificate::{parse, subject_text},
    der::{DerReader, bits, tag},
    key::{EC, is_known_curve},
    reason::verification_error,
    short_rsa,
};

/// Maximum length in bits of the RSA keys that the TLS library supports.
const RSA_BITS_MAX: usize = 8192;

/// 1.2.840.113549.1.1, the prefix of all RSA algorithms. One more number follows.
const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1];
/// Last number of RSA-PSS, whose parameters contain the digest algorithm.
const RSA_PSS: u8 = 10;
/// Object identifier of ECDSA with SHA-1, 1.2.840.10045.4.1.
const ECDSA_SHA1: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 1];

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// Verifies that a certificate is signed with a key. The error contains a reason if the signature
/// cannot be verified at all, and `None` if it was made with another key.
pub fn verify_certificate_signature(
    certificate: &X509Certificate<'_>,
    key: &SubjectPublicKeyInfo<'_>,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<(), Option<String>> {
    let name = signature_algorithm(certificate).ok_or(None)?;
    let mut candidates = algorithms.all.iter().copied().filter(|algorithm| {
        let candidate_id = algorithm.signature_alg_id();
        match algorithm_oid(name) {
            Some(id) if id.starts_with(RSA) && id.ends_with(&[RSA_PSS]) => {
                candidate_id.as_ref() == name
            }
            id => algorithm_oid(&candidate_id) == id,
        }
    });
    let message = certificate.tbs_certificate.as_ref();
    let signature = &certificate.signature_value.data;
    if is_valid(candidates.clone(), key, message, signature) {
        return Ok(());
    }
    let subject = subject_text(certificate);
    if let Some(digest) = weak_digest(name) {
        return Err(Some(format!(
            "the certificate of {subject} is signed with {digest}; issue it again with SHA-256"
        )));
    }
    if candidates.next().is_none() {
        return Err(Some(format!(
            "the certificate of {subject} is signed by an algorithm that is not supported"
        )));
    }
    Err(key_problem(key).map(|key_problem| format!("the CA of {subject} has {key_problem}")))
}

/// Verifies the handshake signature, which proves that the other side has the private key of its
/// certificate.
pub fn verify_handshake_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
    version: TlsVersion,
) -> Result<HandshakeSignatureValid, Error> {
    let parsed = parse(certificate)?;
    let unknown = || Error::from(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme);
    let mapping = algorithms.mapping.iter();
    let mut mapping = mapping.filter(|(scheme, _)| *scheme == signed.scheme);
    let (scheme, candidates) = mapping.next().ok_or_else(unknown)?;
    let candidates = match version {
        TlsVersion::Tls12 => *candidates,
        TlsVersion::Tls13 if is_tls12_only(*scheme) => return Err(unknown()),
        TlsVersion::Tls13 => &candidates[..1],
    };
    let candidates = candidates.iter().copied();
    let key = parsed.public_key();
    if is_valid(candidates, key, message, signed.signature()) {
        return Ok(HandshakeSignatureValid::assertion());
    }
    let key_problem = key_problem(key);
    let key_problem =
        key_problem.map(|key_problem| format!("{} has {key_problem}", subject_text(&parsed)));
    Err(key_problem
        .map_or(rustls::CertificateError::BadSignature, verification_error)
        .into())
}

/// TLS versions. They interpret signature scheme identifiers differently.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TlsVersion {
    /// TLS 1.2.
    Tls12,
    /// TLS 1.3.
    Tls13,
}

/// Returns true if TLS 1.3 does not allow the scheme in handshakes.
fn is_tls12_only(scheme: SignatureScheme) -> bool {
    matches!(
        scheme,
        SignatureScheme::RSA_PKCS1_SHA1
            | SignatureScheme::RSA_PKCS1_SHA256
            | SignatureScheme::RSA_PKCS1_SHA384
            | SignatureScheme::RSA_PKCS1_SHA512
            | SignatureScheme::ECDSA_SHA1_Legacy
    )
}

fn is_valid(
    mut algorithms: impl Iterator<Item = Algorithm>,
    key: &SubjectPublicKeyInfo<'_>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let kind = DerReader::from_sequence(key.raw).and_then(|mut parts| parts.expect(tag::SEQUENCE));
    let Some(kind) = kind else {
        return false;
    };
    algorithms.any(|algorithm| {
        let bits = &key.subject_public_key.data;
        let is_short = || {
            short_rsa::signature_scheme(algorithm.signature_alg_id())
                .is_some_and(|scheme| short_rsa::is_signed(bits, scheme, message, signature))
        };
        algorithm.public_key_alg_id().as_ref() == kind
            && (algorithm.verify_signature(bits, message, signature).is_ok() || is_short())
    })
}

/// Returns the reason why the TLS library does not support a public key, or `None` if it does.
pub fn key_problem(key: &SubjectPublicKeyInfo<'_>) -> Option<String> {
    let mut algorithm = DerReader::from_sequence(key.raw)?.sequence()?;
    let id = algorithm.expect(tag::OBJECT_ID)?;
    if id == EC {
        let is_unknown = !is_known_curve(algorithm.rest());
        return is_unknown.then(|| "a key on a curve that is not supported; use P-256".to_owned());
    }
    if !id.starts_with(RSA) {
        return None;
    }
    let modulus = DerReader::from_sequence(&key.subject_public_key.data)?.expect(tag::INTEGER)?;
    unsupported_rsa_length(bits(modulus))
}

/// Returns the reason why an RSA key with this number of bits is not supported, or `None` if it is.
pub fn unsupported_rsa_length(bits: usize) -> Option<String> {
    match bits {
        short_rsa::BITS_MIN..=RSA_BITS_MAX => None,
        _ => Some(format!(
            "an RSA key of {bits} bits; use one of 2048 to {RSA_BITS_MAX} bits"
        )),
    }
}

fn weak_digest(name: &[u8]) -> Option<&'static str> {
    let id = algorithm_oid(name)?;
    match id.strip_prefix(RSA) {
        Some([2]) => Some("MD2"),
        Some([4]) => Some("MD5"),
        Some([5]) => Some("SHA-1"),
        _ if id == ECDSA_SHA1 => Some("SHA-1"),
        _ => None,
    }
}

/// Returns the signature algorithm of a certificate, with its parameters.
fn signature_algorithm<'a>(certificate: &X509Certificate<'a>) -> Option<&'a [u8]> {
    let mut parts = DerReader::from_sequence(certificate.as_raw())?;
    parts.sequence()?;
    parts.expect(tag::SEQUENCE)
}

/// Returns the object identifier of an algorithm.
fn algorithm_oid(algorithm: &[u8]) -> Option<&[u8]> {
    DerReader::new(algorithm).expect(tag::OBJECT_ID)
}
