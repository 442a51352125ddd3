//! Keys that sign and verify tokens.

use aws_lc_rs::{
    hmac,
    rand::SystemRandom,
    signature::{
        self, EcdsaKeyPair, EcdsaSigningAlgorithm, EcdsaVerificationAlgorithm, Ed25519KeyPair,
        KeyPair, ParsedPublicKey, RsaKeyPair, RsaParameters, RsaSignatureEncoding,
        VerificationAlgorithm,
    },
};
use fated_tls::{
    key::{KeyFault, diagnose},
    pem::{BlockKind, PemFile},
    short_rsa::{self, ShortKey},
};
use rustls::SignatureScheme;
use x509_parser::{
    prelude::{FromDer, X509Certificate},
    x509::SubjectPublicKeyInfo,
};

/// Signing method.
#[derive(Clone, Copy, Debug)]
pub enum SigningMethod {
    /// HMAC. The same secret signs and verifies.
    Hmac(hmac::Algorithm),
    /// RSA with PKCS#1 v1.5 or PSS padding.
    Rsa(
        &'static RsaParameters,
        &'static RsaSignatureEncoding,
        SignatureScheme,
    ),
    /// ECDSA on the curve that belongs to the digest.
    Ecdsa(
        &'static EcdsaVerificationAlgorithm,
        &'static EcdsaSigningAlgorithm,
    ),
    /// Ed25519.
    Ed25519,
}

impl SigningMethod {
    /// Returns the method with this name in RFC 7518.
    #[rustfmt::skip]
    pub fn from_name(name: &str) -> Option<Self> {
        use signature as s;

        use SignatureScheme as t;
        let rsa = Self::Rsa;
        Some(match name {
            "HS256" => Self::Hmac(hmac::HMAC_SHA256),
            "HS384" => Self::Hmac(hmac::HMAC_SHA384),
            "HS512" => Self::Hmac(hmac::HMAC_SHA512),
            "RS256" => rsa(
                &s::RSA_PKCS1_2048_8192_SHA256,
                &s::RSA_PKCS1_SHA256,
                t::RSA_PKCS1_SHA256,
            ),
            "RS384" => rsa(
                &s::RSA_PKCS1_2048_8192_SHA384,
                &s::RSA_PKCS1_SHA384,
                t::RSA_PKCS1_SHA384,
            ),
            "RS512" => rsa(
                &s::RSA_PKCS1_2048_8192_SHA512,
                &s::RSA_PKCS1_SHA512,
                t::RSA_PKCS1_SHA512,
            ),
            "PS256" => rsa(&s::RSA_PSS_2048_8192_SHA256, &s::RSA_PSS_SHA256, t::RSA_PSS_SHA256),
            "PS384" => rsa(&s::RSA_PSS_2048_8192_SHA384, &s::RSA_PSS_SHA384, t::RSA_PSS_SHA384),
            "PS512" => rsa(&s::RSA_PSS_2048_8192_SHA512, &s::RSA_PSS_SHA512, t::RSA_PSS_SHA512),
            "ES256" => Self::Ecdsa(
                &s::ECDSA_P256_SHA256_FIXED,
                &s::ECDSA_P256_SHA256_FIXED_SIGNING,
            ),
            "ES384" => Self::Ecdsa(
                &s::ECDSA_P384_SHA384_FIXED,
                &s::ECDSA_P384_SHA384_FIXED_SIGNING,
            ),
            "ES512" => Self::Ecdsa(
                &s::ECDSA_P521_SHA512_FIXED,
                &s::ECDSA_P521_SHA512_FIXED_SIGNING,
            ),
            "EdDSA" => Self::Ed25519,
            _ => return None,
        })
    }

    /// Returns a description of the required key for error texts.
    fn key(self) -> &'static str {
        match self {
            Self::Hmac(_) => "a secret",
            Self::Rsa(..) => "an RSA key of at least 1024 bits",
            Self::Ecdsa(..) => "an EC key on the curve of the method: P-256, P-384 or P-521",
            Self::Ed25519 => "an Ed25519 key",
        }
    }
}

/// A private key.
#[derive(Debug)]
pub enum PrivateKey {
    /// RSA key with its padding.
    Rsa(RsaKeyPair, &'static RsaSignatureEncoding),
    /// RSA key below 2,048 bits, with its padding and digest.
    ShortRsa(ShortKey, SignatureScheme),
    /// EC key for ECDSA.
    Ecdsa(EcdsaKeyPair),
    /// Ed25519 key.
    Ed25519(Ed25519KeyPair),
}

/// Keys of a member.
#[derive(Debug)]
pub enum SigningKeys {
    /// Secret that signs and verifies.
    Secret(hmac::Key),
    /// Public key, and the private key if the member can sign.
    Public(Verifier, Option<PrivateKey>),
}

/// A public key.
#[derive(Debug)]
pub enum Verifier {
    /// Key of any supported type.
    Parsed(ParsedPublicKey),
    /// RSA key below 2,048 bits in PKCS#1 format, with its padding and digest.
    ShortRsa(Vec<u8>, SignatureScheme),
}

impl Verifier {
    /// Returns true if the signature of the text is valid.
    fn verify(&self, text: &[u8], signature: &[u8]) -> bool {
        match self {
            Self::Parsed(key) => key.verify_sig(text, signature).is_ok(),
            Self::ShortRsa(key, scheme) => short_rsa::is_signed(key, *scheme, text, signature),
        }
    }
}

impl SigningKeys {
    /// Reads keys in PEM format. The secret of an HMAC is used as is.
    pub fn read(
        method: SigningMethod,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
    ) -> Result<Self, String> {
        if let SigningMethod::Hmac(algorithm) = method {
            let secret = private.filter(|secret| !secret.is_empty());
            let secret = secret.ok_or("the secret is missing; set priv-key to its file")?;
            return Ok(Self::Secret(hmac::Key::new(algorithm, secret)));
        }
        let private = private
            .map(|pem| PrivateKey::read(method, pem))
            .transpose()?;
        let own = private
            .as_ref()
            .map(|private| verifier(method, &private.public()));
        let provided = public.map(|pem| verifier(method, &public_key(pem)?));
        let (own, provided) = (own.transpose()?, provided.transpose()?);
        if let (Some(private), Some(provided)) = (&private, &provided) {
            let signature = private.sign(b"a test").unwrap_or_default();
            if !provided.verify(b"a test", &signature) {
                return Err("the public and the private key do not belong together".to_owned());
            }
        }
        let public = provided
            .or(own)
            .ok_or("a key is missing; set priv-key or pub-key")?;
        Ok(Self::Public(public, private))
    }

    /// Returns the signature of a text, or `None` without a private key.
    pub fn sign(&self, text: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Secret(secret) => Some(hmac::sign(secret, text).as_ref().to_vec()),
            Self::Public(_, private) => private.as_ref()?.sign(text),
        }
    }

    /// Returns true if the signature of the text is valid.
    pub fn verify(&self, text: &[u8], signature: &[u8]) -> bool {
        match self {
            Self::Secret(secret) => hmac::verify(secret, text, signature).is_ok(),
            Self::Public(public, _) => public.verify(text, signature),
        }
    }
}

impl PrivateKey {
    /// Reads a private key in PKCS#8, PKCS#1 or SEC1 format.
    fn read(method: SigningMethod, pem: &[u8]) -> Result<Self, String> {
        let found = PemFile::read(pem).private_key();
        let found = found.map_err(|error| format!("the file of priv-key: {error}"))?;
        let der = found.secret_der();
        let key = match method {
            SigningMethod::Hmac(_) => unreachable!("HMAC uses no key pair"),
            SigningMethod::Rsa(_, encoding, scheme) => RsaKeyPair::from_pkcs8(der)
                .or_else(|_| RsaKeyPair::from_der(der))
                .map(|key| Self::Rsa(key, encoding))
                .or_else(|error| {
                    let short = ShortKey::read(&found).ok_or(error)?;
                    Ok(Self::ShortRsa(short, scheme))
                }),
            SigningMethod::Ecdsa(_, signs) => {
                EcdsaKeyPair::from_private_key_der(signs, der).map(Self::Ecdsa)
            }
            SigningMethod::Ed25519 => Ed25519KeyPair::from_pkcs8(der).map(Self::Ed25519),
        };
        key.map_err(|_| match diagnose(&found) {
            fault @ KeyFault::RsaBits(_) => format!("the file of priv-key: {fault}"),
            _ => format!(
                "the private key does not match the signing method; priv-key needs {}",
                method.key()
            ),
        })
    }

    fn public(&self) -> Vec<u8> {
        match self {
            Self::Rsa(key, _) => key.public_key().as_ref().to_vec(),
            Self::ShortRsa(key, _) => key.public().unwrap_or_default(),
            Self::Ecdsa(key) => key.public_key().as_ref().to_vec(),
            Self::Ed25519(key) => key.public_key().as_ref().to_vec(),
        }
    }

    fn sign(&self, text: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        match self {
            Self::Rsa(key, encoding) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(*encoding, &random, text, &mut signature).ok()?;
                Some(signature)
            }
            Self::ShortRsa(key, scheme) => key.sign(*scheme, text),
            Self::Ecdsa(key) => Some(key.sign(&random, text).ok()?.as_ref().to_vec()),
            Self::Ed25519(key) => Some(key.sign(text).as_ref().to_vec()),
        }
    }
}

fn verifier(method: SigningMethod, der: &[u8]) -> Result<Verifier, String> {
    let algorithm: &'static dyn VerificationAlgorithm = match method {
        SigningMethod::Hmac(_) => unreachable!("HMAC uses no key pair"),
        SigningMethod::Rsa(verifies, _, scheme) => {
            let key = SubjectPublicKeyInfo::from_der(der);
            let key = key.map(|(_, key)| key.subject_public_key.data.into_owned());
            let key = key.unwrap_or_else(|_| der.to_vec());
            if short_rsa::is_key(&key) {
                return Ok(Verifier::ShortRsa(key, scheme));
            }
            verifies
        }
        SigningMethod::Ecdsa(verifies, _) => verifies,
        SigningMethod::Ed25519 => &signature::ED25519,
    };
    let parsed = ParsedPublicKey::new(algorithm, der).map(Verifier::Parsed);
    parsed.map_err(|_| {
        format!(
            "the public key does not match the signing method; pub-key needs {}",
            method.key()
        )
    })
}

/// Reads a public key, which may be contained in a certificate.
fn public_key(pem: &[u8]) -> Result<Vec<u8>, String> {
    let found = PemFile::read(pem).public_key();
    let found = found.map_err(|error| format!("the file of pub-key: {error}"))?;
    if found.kind != BlockKind::Certificate {
        return Ok(found.der);
    }
    let (_, certificate) = X509Certificate::from_der(&found.der)
        .map_err(|_| "the certificate in the file of pub-key is damaged")?;
    Ok(certificate.public_key().raw.to_vec())
}
