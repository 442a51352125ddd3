//! Loads private keys, and determines why a key cannot be used.

use std::{fmt, sync::Arc};

use rustls::{
    crypto::aws_lc_rs::sign::any_supported_type, pki_types::PrivateKeyDer, sign::SigningKey,
};

use super::{
    der::{DerReader, bits, tag},
    short_rsa::ShortKey,
    signature::unsupported_rsa_length,
};

/// Object identifier of RSA keys, 1.2.840.113549.1.1.1.
const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1];
/// Object identifier of EC keys, 1.2.840.10045.2.1.
pub(crate) const EC: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1];
/// Object identifiers of the supported curves: P-256, P-384 and P-521.
const CURVES: [&[u8]; 3] = [
    &[0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7],
    &[0x2b, 0x81, 4, 0, 0x22],
    &[0x2b, 0x81, 4, 0, 0x23],
];

/// Reason why a private key cannot be used. It cannot contain any part of the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyFault {
    /// An RSA key with this number of bits.
    RsaBits(usize),
    /// An EC key on a curve that is not supported.
    Curve,
    /// A key of an unsupported type, such as DSA.
    Kind,
    /// The key is damaged.
    Damaged,
}

impl fmt::Display for KeyFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RsaBits(bits) => {
                let weakness = unsupported_rsa_length(*bits).unwrap_or_default();
                write!(f, "the private key is {weakness}")
            }
            Self::Curve => f.write_str(
                "the private key is on a curve that is not supported; use P-256, P-384 or P-521",
            ),
            Self::Kind => f.write_str(
                "the private key is of a kind that is not supported; use RSA, ECDSA or Ed25519",
            ),
            Self::Damaged => f.write_str("the private key is damaged; copy the file again"),
        }
    }
}

/// Loads a private key for signing handshakes.
pub(crate) fn signing_key(key: &PrivateKeyDer<'_>) -> Result<Arc<dyn SigningKey>, KeyFault> {
    any_supported_type(key).or_else(|_| {
        let short = ShortKey::read(key).ok_or_else(|| diagnose(key))?;
        Ok(Arc::new(short) as Arc<dyn SigningKey>)
    })
}

/// Returns the reason why the TLS library rejected a private key.
pub fn diagnose(key: &PrivateKeyDer<'_>) -> KeyFault {
    let fault = match key {
        PrivateKeyDer::Pkcs1(key) => diagnose_rsa(key.secret_pkcs1_der()),
        PrivateKeyDer::Sec1(key) => diagnose_sec1(key.secret_sec1_der()),
        PrivateKeyDer::Pkcs8(key) => diagnose_pkcs8(key.secret_pkcs8_der()),
        _ => None,
    };
    fault.unwrap_or(KeyFault::Damaged)
}

fn diagnose_rsa(der: &[u8]) -> Option<KeyFault> {
    let mut parts = DerReader::from_sequence(der)?;
    parts.expect(tag::INTEGER)?;
    let bits = bits(parts.expect(tag::INTEGER)?);
    unsupported_rsa_length(bits).map(|_| KeyFault::RsaBits(bits))
}

fn diagnose_sec1(der: &[u8]) -> Option<KeyFault> {
    let mut parts = DerReader::from_sequence(der)?;
    parts.expect(tag::INTEGER)?;
    parts.expect(tag::OCTET_STRING)?;
    diagnose_curve(parts.expect(tag::constructed(0))?)
}

fn diagnose_pkcs8(der: &[u8]) -> Option<KeyFault> {
    let mut parts = DerReader::from_sequence(der)?;
    parts.expect(tag::INTEGER)?;
    let algorithm = parts.expect(tag::SEQUENCE)?;
    let mut algorithm = DerReader::new(algorithm);
    match algorithm.expect(tag::OBJECT_ID)? {
        RSA => diagnose_rsa(parts.expect(tag::OCTET_STRING)?),
        EC => diagnose_curve(algorithm.rest()),
        _ => Some(KeyFault::Kind),
    }
}

fn diagnose_curve(parameters: &[u8]) -> Option<KeyFault> {
    (!is_known_curve(parameters)).then_some(KeyFault::Curve)
}

/// Returns true if the parameters of an EC key name a supported curve.
pub(crate) fn is_known_curve(parameters: &[u8]) -> bool {
    let curve = DerReader::new(parameters).expect(tag::OBJECT_ID);
    curve.is_some_and(|curve| CURVES.contains(&curve))
}
