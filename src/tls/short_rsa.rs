//! Support for RSA keys of 1,024 to 2,047 bits. Go accepts them, and some old company CAs still
//! issue them, but the cryptography library used for everything else (`aws-lc-rs`) rejects them.

use std::sync::Arc;

use aws_lc_rs::digest::{self, Digest};
use fated_platform::rsa::{RsaKey, RsaPadding};
use rustls::{
    Error, SignatureAlgorithm, SignatureScheme,
    pki_types::{AlgorithmIdentifier, PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id},
    sign::{Signer, SigningKey, public_key_to_spki},
};

/// Minimum length of a key in bits, as in Go.
pub(crate) const BITS_MIN: usize = 1024;
/// Minimum length of the keys that `aws-lc-rs` supports.
const BITS_END: usize = 2048;

/// Signature schemes in order of preference.
const SCHEMES: [SignatureScheme; 6] = [
    SignatureScheme::RSA_PSS_SHA256,
    SignatureScheme::RSA_PSS_SHA384,
    SignatureScheme::RSA_PSS_SHA512,
    SignatureScheme::RSA_PKCS1_SHA256,
    SignatureScheme::RSA_PKCS1_SHA384,
    SignatureScheme::RSA_PKCS1_SHA512,
];
/// Bytes that RSA-PSS needs in addition to the digest and the salt, which have the same length.
const PSS_BYTES: usize = 2;

/// A short private RSA key.
#[derive(Clone, Debug)]
pub struct ShortKey(Arc<RsaKey>);

impl ShortKey {
    /// Parses a private key. Returns `None` if it is not an RSA key of a supported length.
    pub fn read(der: &PrivateKeyDer<'_>) -> Option<Self> {
        let key = match der {
            PrivateKeyDer::Pkcs1(key) => RsaKey::from_private_pkcs1(key.secret_pkcs1_der()),
            PrivateKeyDer::Pkcs8(key) => RsaKey::from_private_pkcs8(key.secret_pkcs8_der()),
            _ => None,
        }?;
        is_short(&key).then(|| Self(Arc::new(key)))
    }

    /// Returns the public key as a `SubjectPublicKeyInfo`.
    pub fn public(&self) -> Option<Vec<u8>> {
        let key = self.0.public_pkcs1()?;
        Some(public_key_to_spki(&alg_id::RSA_ENCRYPTION, key).to_vec())
    }

    /// Signs a text. Returns `None` if the key is too short for the scheme.
    pub fn sign(&self, scheme: SignatureScheme, text: &[u8]) -> Option<Vec<u8>> {
        let (padding, digest) = padding_and_digest(scheme, text)?;
        self.0.sign(padding, digest.as_ref())
    }
}

impl SigningKey for ShortKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let mut schemes = SCHEMES.into_iter();
        let scheme = schemes.find(|scheme| {
            offered.contains(scheme) && supports_scheme(self.0.bits().div_ceil(8), *scheme)
        })?;
        let key = self.clone();
        Some(Box::new(ShortSigner { key, scheme }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        self.public().map(SubjectPublicKeyInfoDer::from)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::RSA
    }
}

/// A private key with the signature scheme negotiated in a handshake.
#[derive(Debug)]
struct ShortSigner {
    key: ShortKey,
    scheme: SignatureScheme,
}

impl Signer for ShortSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature = self.key.sign(self.scheme, message);
        signature.ok_or_else(|| Error::General("signing failed".to_owned()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}

/// Returns true if `der` is a short public key in PKCS#1 format.
pub fn is_key(der: &[u8]) -> bool {
    public_key(der).is_some()
}

/// Verifies a signature with a short public key in PKCS#1 format.
pub fn is_signed(key: &[u8], scheme: SignatureScheme, text: &[u8], signature: &[u8]) -> bool {
    let parts = public_key(key).zip(padding_and_digest(scheme, text));
    parts.is_some_and(|(key, (padding, digest))| key.verifies(padding, digest.as_ref(), signature))
}

fn padding_and_digest(scheme: SignatureScheme, text: &[u8]) -> Option<(RsaPadding, Digest)> {
    let (padding, algorithm) = match scheme {
        SignatureScheme::RSA_PSS_SHA256 => (RsaPadding::Pss, &digest::SHA256),
        SignatureScheme::RSA_PSS_SHA384 => (RsaPadding::Pss, &digest::SHA384),
        SignatureScheme::RSA_PSS_SHA512 => (RsaPadding::Pss, &digest::SHA512),
        SignatureScheme::RSA_PKCS1_SHA256 => (RsaPadding::Pkcs1, &digest::SHA256),
        SignatureScheme::RSA_PKCS1_SHA384 => (RsaPadding::Pkcs1, &digest::SHA384),
        SignatureScheme::RSA_PKCS1_SHA512 => (RsaPadding::Pkcs1, &digest::SHA512),
        _ => return None,
    };
    Some((padding, digest::digest(algorithm, text)))
}

/// Returns the signature scheme of an algorithm identifier.
pub(crate) fn signature_scheme(algorithm: AlgorithmIdentifier) -> Option<SignatureScheme> {
    let known = [
        (alg_id::RSA_PSS_SHA256, SignatureScheme::RSA_PSS_SHA256),
        (alg_id::RSA_PSS_SHA384, SignatureScheme::RSA_PSS_SHA384),
        (alg_id::RSA_PSS_SHA512, SignatureScheme::RSA_PSS_SHA512),
        (alg_id::RSA_PKCS1_SHA256, SignatureScheme::RSA_PKCS1_SHA256),
        (alg_id::RSA_PKCS1_SHA384, SignatureScheme::RSA_PKCS1_SHA384),
        (alg_id::RSA_PKCS1_SHA512, SignatureScheme::RSA_PKCS1_SHA512),
    ];
    let mut known = known.into_iter();
    known
        .find(|(id, _)| *id == algorithm)
        .map(|(_, scheme)| scheme)
}

fn public_key(der: &[u8]) -> Option<RsaKey> {
    RsaKey::from_public_pkcs1(der).filter(is_short)
}

fn is_short(key: &RsaKey) -> bool {
    (BITS_MIN..BITS_END).contains(&key.bits())
}

/// Returns true if a key of this length in bytes can be used with the scheme. For example, 1,024
/// bits are too short for a digest and a salt of 64 bytes each.
fn supports_scheme(bytes: usize, scheme: SignatureScheme) -> bool {
    let digest = match scheme {
        SignatureScheme::RSA_PSS_SHA384 => 48,
        SignatureScheme::RSA_PSS_SHA512 => 64,
        _ => 32,
    };
    bytes >= 2 * digest + PSS_BYTES
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::{
        encoding::{AsDer, Pkcs8V1Der},
        rsa::{KeyPair, KeySize},
    };
    use base64::{Engine, engine::general_purpose::STANDARD};
    use rustls::pki_types::{PrivatePkcs1KeyDer, PrivatePkcs8KeyDer};

    use super::*;

    /// A key of 1,024 bits in PKCS #8 format, and two of OpenSSL's signatures of `text` with it.
    const KEY: &str = "\
        MIICdgIBADANBgkqhkiG9w0BAQEFAASCAmAwggJcAgEAAoGBAKcLaGzB5oplUzt1oTbod+xunmlgthmR/QNfC5ba\
        yWnu3uE1evRQrjCO3qn3s9iYNeltlEj6bmi7ydkxpmfNiyHe2cU+p2FMrazD1DXnO7rgeFNxLb/ue67d3OrGGJDo\
        7y4ixfFFbgJItbXAoR17vma3gqDFDsTv1ITgZFftEAxTAgMBAAECgYAc6rOkCBjxokK7S0yiJbIE4s1Xbp93Y7dJ\
        6x0lezBcvzYkBE8JliHhVAoloDSo7QiAJTEDRR7x0HhLufWViJZp+f2d7jAK6d7PcghzBo3x04zBzfJVtbI0b73F\
        MNqGqcG2WnuuTvStO/AKaF0AdO9T0HWf5umTfUo9tfy7NCfeSQJBANOGEw0HiUlRdQW7WlL6m37K/T2kVDWViGC3\
        HMPl3KY3yeikwa6+JV5ORkVd9APNrh3IRTEhOpOZTrXTBi+kQ48CQQDKKxp4nVBxzLJ6J/9d/HijNxxUKaPdAUU/\
        BYQGwziqaqsCU1pEalA1foL9uVbHzYC2N7iC0BWFjcyrcvFG7jj9AkEAhaVw5Aqe83REPBrkNwmgtbwLxabOjgys\
        3m7T/fJ+N4eISzXOKlp5wdwzCiESzFRobujazu/v0tJKqRdsES34gQJARrNSO5IQWuvSEsRAGxc6/SE9x/UT+CsE\
        k2iTZmYJQBeznEmYDMr9J+gJWT/iqFcmxxKvdRfeHumbBO5akIqo5QJACdRbRbYpDQGDdFRo+6k5Z7XDt9b761go\
        TAcasm/SMwmVsIpG+PvrBFZJ6s7ZAvSDGnULO538UxoZrsAoZ0+KWw==";
    const PSS_SHA384: &str = "\
        Rq+aXujv5UbRW0shUqDizxWpt5M0nbWB6PDcRWNzv5JYxOtaa8vZLYWZp92Y9newmuTwQFRmhHWoGxMo4ftQE4cr\
        P1fSlXTr6z9RFjFYhbT8LXAGABVPyuaOX4IQLmYe4Nc9bn/ZvlKiS0CCEyGf0iCrK3M/hLauusMCzi7F7DA=";
    const PKCS1_SHA512: &str = "\
        DFC9DwpvZ/WduDN+fS+5c4pbtiUHfnf10qdWg27VoyraywsR9ZZPWsA6g3dQIypVzLv0qSqq8T3kfjMCD2baLNkU\
        CfA0GGofqr5ytV8+oRcEQyvhZ5XrjUoQotR2vUAGQMvkMOEJI+OisN2lYeZ+EfqvJIXihq7+3K+jgmiidIw=";
    /// Position of the key in PKCS #1 format within `KEY`.
    const PKCS1_START: usize = 26;

    fn read_pkcs8(der: &[u8]) -> Option<ShortKey> {
        ShortKey::read(&PrivatePkcs8KeyDer::from(der).into())
    }

    #[test]
    fn signatures_agree_with_openssl() {
        let key = read_pkcs8(&STANDARD.decode(KEY).unwrap()).unwrap();
        let public = key.0.public_pkcs1().unwrap();
        assert!(key.public().unwrap().ends_with(&public));
        let signature = key.sign(SignatureScheme::RSA_PKCS1_SHA512, b"text");
        assert_eq!(signature, STANDARD.decode(PKCS1_SHA512).ok());
        let signature = STANDARD.decode(PSS_SHA384).unwrap();
        for scheme in SCHEMES {
            let is_right = scheme == SignatureScheme::RSA_PSS_SHA384;
            assert_eq!(is_signed(&public, scheme, b"text", &signature), is_right);
            for wrong in [&[], &signature[1..], &signature.repeat(2)[..], &[0xff; 128]] {
                assert!(!is_signed(&public, scheme, b"text", wrong));
            }
        }
    }

    #[test]
    fn damaged_keys_are_rejected() {
        let der = STANDARD.decode(KEY).unwrap();
        for at in 0..der.len() {
            assert!(read_pkcs8(&der[..at]).is_none(), "{at}");
            assert!(!is_key(&der[..at]), "{at}");
            let mut damaged = der.clone();
            damaged[at] ^= 0x10;
            assert!(read_pkcs8(&damaged).is_none(), "{at}");
        }
    }

    /// Goal: keys of 1,024 bits can sign and verify with every scheme that fits their length. Keys
    /// of 2,048 bits are not handled here.
    #[test]
    fn keys_sign_and_verify_where_there_is_room() {
        let pkcs8 = STANDARD.decode(KEY).unwrap();
        let forms = [
            PrivateKeyDer::from(PrivatePkcs1KeyDer::from(&pkcs8[PKCS1_START..])),
            PrivateKeyDer::from(PrivatePkcs8KeyDer::from(&pkcs8[..])),
        ];
        let public = read_pkcs8(&pkcs8).unwrap().0.public_pkcs1().unwrap();
        for form in forms {
            let key = ShortKey::read(&form).unwrap();
            for scheme in SCHEMES {
                let Some(signer) = key.choose_scheme(&[scheme]) else {
                    assert_eq!(scheme, SignatureScheme::RSA_PSS_SHA512);
                    assert_eq!(key.sign(scheme, b"text"), None);
                    continue;
                };
                let signature = signer.sign(b"text").unwrap();
                assert!(is_signed(&public, scheme, b"text", &signature));
                assert!(!is_signed(&public, scheme, b"test", &signature));
            }
            assert!(key.choose_scheme(&[SignatureScheme::ED25519]).is_none());
        }
        let long = KeyPair::generate(KeySize::Rsa2048).unwrap();
        let long: Pkcs8V1Der<'_> = long.as_der().unwrap();
        let long = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(long.as_ref()));
        assert!(ShortKey::read(&long).is_none());
    }
}
