//! Signed tokens (JSON Web Tokens). The members of a cluster share the key.
//!
//! Members do not store these tokens. A token contains the auth revision at which it was issued and
//! is valid until that revision changes. Anyone who has the key can create tokens.
//!
//! Invariant: a token is valid only if it uses the configured signing method, whatever its header
//! contains.

mod keys;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, UNIX_EPOCH},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use fated_core::kernel::Identity;
use serde_json::{Value, json};

use self::keys::{SigningKeys, SigningMethod};
use crate::api::{
    pacer::Pacer,
    port::{ApiSystem, OperatingSystem},
};

/// Maximum number of verified tokens in the cache.
const CACHE_ENTRIES_MAX: usize = 10_000;

/// Creates and verifies signed tokens.
#[derive(Debug)]
pub struct Signer {
    /// Signing method as named in token headers.
    name: String,
    keys: SigningKeys,
    time_to_live: Duration,
    system: Arc<dyn ApiSystem>,
    /// Claims by the digest of their token, or `None` for an invalid token. HTTP/2 repeats a header
    /// in one byte, so a single read can contain thousands of calls with the same token.
    verified: Mutex<BTreeMap<[u8; 32], Option<Claims>>>,
}

/// Signers are equal only if they are the same instance, because each has its own keys.
impl PartialEq for Signer {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Signer {}

/// Claims of a verified token.
#[derive(Clone, Debug)]
pub(super) struct Claims {
    identity: Identity,
    /// Period of validity in seconds since 1970.
    from: f64,
    until: f64,
    system: Arc<dyn ApiSystem>,
}

impl Claims {
    /// Returns the identity of the token's user, or `Identity::Forged` outside of the period of
    /// validity.
    pub(super) fn identity(&self) -> Identity {
        match (self.from..self.until).contains(&now(&*self.system)) {
            true => self.identity.clone(),
            false => Identity::Forged,
        }
    }
}

/// No private key is available.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MissingPrivateKey;

impl Signer {
    /// Creates a signer for a signing method of RFC 7518. It signs with the private key and
    /// verifies with the public one. One of them is sufficient, but without the private key tokens
    /// can only be verified. Keys are in PEM format, except the secret of an HMAC, which is used as
    /// is.
    pub fn new(
        method: &str,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
        time_to_live: Duration,
    ) -> Result<Self, String> {
        let known = SigningMethod::from_name(method).ok_or_else(|| {
            format!(
                "there is no signing method {method:?}; there are RS256, PS256, ES256 and HS256, \
                 each with 384 and 512 too, and EdDSA"
            )
        })?;
        Ok(Self {
            name: method.to_owned(),
            keys: SigningKeys::read(known, private, public)?,
            time_to_live,
            system: Arc::new(OperatingSystem),
            verified: Mutex::default(),
        })
    }

    /// Returns the same signer with another wall clock.
    #[doc(hidden)]
    #[must_use]
    pub fn with_system(self, system: Arc<dyn ApiSystem>) -> Self {
        Self { system, ..self }
    }

    /// Returns a token for an authenticated user.
    pub fn sign(&self, user: &str, revision: u64) -> Result<String, MissingPrivateKey> {
        let until = now(&*self.system) + self.time_to_live.as_secs_f64();
        let header = json!({ "alg": self.name, "typ": "JWT" });
        // Some JWT libraries accept only whole seconds.
        let claims = json!({ "username": user, "revision": revision, "exp": until as u64 });
        self.encode_signed(header.to_string().as_bytes(), claims.to_string().as_bytes())
    }

    /// Waits for a round of the pacer if the method is slow. An RSA signature with 4,096 bits takes
    /// up to 10 ms, and a burst of logins with a cached password would otherwise stop the core.
    pub(in crate::api) async fn wait_to_sign(&self, pacer: &Pacer) {
        if !matches!(&*self.name, "HS256" | "HS384" | "HS512" | "ES256" | "EdDSA") {
            // Fails only when the runtime shuts down.
            let _ = pacer.enqueue_for_round().await;
        }
    }

    /// Returns a token with this header and these claims and a valid signature.
    pub(super) fn encode_signed(
        &self,
        header: &[u8],
        claims: &[u8],
    ) -> Result<String, MissingPrivateKey> {
        let signed = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
        let signature = self.keys.sign(signed.as_bytes()).ok_or(MissingPrivateKey)?;
        Ok(format!("{signed}.{}", BASE64.encode(signature)))
    }

    /// Returns the identity of the token's user, or `Identity::Forged` if the token is invalid.
    pub fn identity(&self, token: &str) -> Identity {
        let claims = self.claims(token);
        claims.map_or(Identity::Forged, |claims| claims.identity())
    }

    /// Returns the claims of a token with a valid signature, even if it has expired.
    pub(super) fn claims(&self, token: &str) -> Option<Claims> {
        let digest = super::sha256(token.as_bytes());
        let known = self.verified().get(&digest).cloned();
        known.unwrap_or_else(|| self.cache_claims(digest, self.verify(token)))
    }

    fn verify(&self, token: &str) -> Option<Claims> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let header: Value = serde_json::from_slice(&BASE64.decode(header).ok()?).ok()?;
        if header.get("alg")?.as_str()? != self.name {
            return None;
        }
        let signature = BASE64.decode(signature).ok()?;
        if !self.keys.verify(signed.as_bytes(), &signature) {
            return None;
        }
        let claims: Value = serde_json::from_slice(&BASE64.decode(claims).ok()?).ok()?;
        let time = |name: &str, missing: f64| match claims.get(name) {
            None | Some(Value::Null) => Some(missing),
            Some(time) => time.as_f64(),
        };
        let revision = claims.get("revision")?.as_f64()?;
        let user = claims.get("username")?.as_str()?;
        // User names are not empty, and the first revision is 1.
        if user.is_empty() || revision < 1.0 {
            return None;
        }
        Some(Claims {
            identity: Identity::Signed {
                user: user.into(),
                revision: revision as u64,
            },
            from: time("nbf", 0.0)?,
            until: time("exp", f64::INFINITY)?,
            system: Arc::clone(&self.system),
        })
    }

    fn cache_claims(&self, digest: [u8; 32], claims: Option<Claims>) -> Option<Claims> {
        let mut verified = self.verified();
        let entries_max = fated_core::bound!("login cache_entries", CACHE_ENTRIES_MAX);
        if verified.len() >= entries_max {
            // Invalid tokens need no login, so they go first. Each pass frees half of the cache.
            verified.retain(|_, claims| claims.is_some());
            if verified.len() > entries_max / 2 {
                verified.clear();
            }
        }
        verified.insert(digest, claims.clone());
        claims
    }

    fn verified(&self) -> MutexGuard<'_, BTreeMap<[u8; 32], Option<Claims>>> {
        self.verified.lock().expect("lock is not poisoned")
    }
}

fn now(system: &dyn ApiSystem) -> f64 {
    let since = system.wall().duration_since(UNIX_EPOCH);
    since.map_or(0.0, |since| since.as_secs_f64())
}

#[cfg(test)]
mod tests;
