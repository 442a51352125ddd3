//! Support for RSA keys of 1,024 to 2,047 bits. Go accepts them, and some old company CAs still
//! issue them, but the cryptography library used for everything else (`aws-lc-rs`) rejects them.

use std::sync::Arc;

use rsa::{
    PrivateKey, PublicKey, pkcs1::DecodeRsaPrivateKey, pkcs1::DecodeRsaPublicKey,
    pkcs8::DecodePrivateKey, pkcs8::EncodePublicKey, traits::PublicKeyParts,
};
use rustls::{
    Error, SignatureAlgorithm, SignatureScheme,
    pki_types::{AlgorithmIdentifier, PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id},
    sign::{Signer, SigningKey},
};
use sha2::{Sha256, Sha384, Sha512};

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
pub struct ShortKey(Arc<PrivateKey>);

impl ShortKey {
    /// Parses a private key. Returns `None` if it is not an RSA key of a supported length.
    pub fn read(der: &PrivateKeyDer<'_>) -> Option<Self> {
        let key = match der {
            PrivateKeyDer::Pkcs1(key) => PrivateKey::from_pkcs1_der(key.secret_pkcs1_der()).ok(),
            PrivateKeyDer::Pkcs8(key) => PrivateKey::from_pkcs8_der(key.secret_pkcs8_der()).ok(),
            _ => None,
        }?;
        let is_short = is_short(key.as_public_key());
        (is_short && key.validate().is_ok()).then(|| Self(Arc::new(key)))
    }

    /// Returns the public key as a `SubjectPublicKeyInfo`.
    pub fn public(&self) -> Option<Vec<u8>> {
        let der = self.0.as_public_key().to_public_key_der().ok()?;
        Some(der.into_vec())
    }

    /// Signs a text. Returns `None` if the key is too short for the scheme.
    pub fn sign(&self, scheme: SignatureScheme, text: &[u8]) -> Option<Vec<u8>> {
        let key = &self.0;
        let signature = match scheme {
            SignatureScheme::RSA_PSS_SHA256 => key.pss_sign::<Sha256>(text),
            SignatureScheme::RSA_PSS_SHA384 => key.pss_sign::<Sha384>(text),
            SignatureScheme::RSA_PSS_SHA512 => key.pss_sign::<Sha512>(text),
            SignatureScheme::RSA_PKCS1_SHA256 => key.pkcs1v15_sign::<Sha256>(text),
            SignatureScheme::RSA_PKCS1_SHA384 => key.pkcs1v15_sign::<Sha384>(text),
            SignatureScheme::RSA_PKCS1_SHA512 => key.pkcs1v15_sign::<Sha512>(text),
            _ => return None,
        };
        signature.ok()
    }
}

impl SigningKey for ShortKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let mut schemes = SCHEMES.into_iter();
        let scheme = schemes
            .find(|scheme| offered.contains(scheme) && supports_scheme(self.0.size(), *scheme))?;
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
    let Some(key) = public_key(key) else {
        return false;
    };
    let verified = match scheme {
        SignatureScheme::RSA_PSS_SHA256 => key.pss_verify::<Sha256>(text, signature),
        SignatureScheme::RSA_PSS_SHA384 => key.pss_verify::<Sha384>(text, signature),
        SignatureScheme::RSA_PSS_SHA512 => key.pss_verify::<Sha512>(text, signature),
        SignatureScheme::RSA_PKCS1_SHA256 => key.pkcs1v15_verify::<Sha256>(text, signature),
        SignatureScheme::RSA_PKCS1_SHA384 => key.pkcs1v15_verify::<Sha384>(text, signature),
        SignatureScheme::RSA_PKCS1_SHA512 => key.pkcs1v15_verify::<Sha512>(text, signature),
        _ => return false,
    };
    verified.is_ok()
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

fn public_key(der: &[u8]) -> Option<PublicKey> {
    PublicKey::from_pkcs1_der(der).ok().filter(is_short)
}

fn is_short(key: &PublicKey) -> bool {
    let bits = usize::try_from(key.n().bit_width_vartime());
    bits.is_ok_and(|bits| (BITS_MIN..BITS_END).contains(&bits))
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
    use rsa::{pkcs1::EncodeRsaPrivateKey, pkcs8::EncodePrivateKey};
    use rustls::pki_types::{PrivatePkcs1KeyDer, PrivatePkcs8KeyDer};

    use super::*;

    /// Goal: keys of 1,024 bits can sign and verify with every scheme that fits their length. Keys
    /// of 2,048 bits are not handled here.
    #[test]
    fn keys_sign_and_verify_where_there_is_room() {
        let mut random = getrandom::SysRng;
        let generated = PrivateKey::new(&mut random, 1024).unwrap();
        let pkcs1 = generated.to_pkcs1_der().unwrap();
        let pkcs8 = generated.to_pkcs8_der().unwrap();
        let forms = [
            PrivateKeyDer::from(PrivatePkcs1KeyDer::from(pkcs1.as_bytes())),
            PrivateKeyDer::from(PrivatePkcs8KeyDer::from(pkcs8.as_bytes())),
        ];
        let public =
            rsa::pkcs1::EncodeRsaPublicKey::to_pkcs1_der(generated.as_public_key()).unwrap();
        for form in forms {
            let key = ShortKey::read(&form).unwrap();
            for scheme in SCHEMES {
                let Some(signer) = key.choose_scheme(&[scheme]) else {
                    assert_eq!(scheme, SignatureScheme::RSA_PSS_SHA512);
                    assert_eq!(key.sign(scheme, b"text"), None);
                    continue;
                };
                let signature = signer.sign(b"text").unwrap();
                assert!(is_signed(public.as_bytes(), scheme, b"text", &signature));
                assert!(!is_signed(public.as_bytes(), scheme, b"test", &signature));
            }
            assert!(key.choose_scheme(&[SignatureScheme::ED25519]).is_none());
        }
        let long = KeyPair::generate(KeySize::Rsa2048).unwrap();
        let long: Pkcs8V1Der<'_> = long.as_der().unwrap();
        let long = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(long.as_ref()));
        assert!(ShortKey::read(&long).is_none());
    }
}
