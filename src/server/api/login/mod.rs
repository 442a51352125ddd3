//! Authenticates clients by password, by token or by certificate.
//!
//! Invariants: the core receives only password hashes and token digests, never passwords or tokens.
//! A slow authentication delays no other client. Credentials that serve more than one request are
//! stored as `CachedCredentials`.

#[cfg(any(test, feature = "fuzz"))]
pub(super) mod fuzz;
mod jwt;
mod passwords;
mod token_store;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, OnceLock},
    time::Duration,
};

use aws_lc_rs::digest::SHA256;
use http::HeaderMap;
use tokio::time::Instant;
use tonic::Status;

use self::{jwt::Claims, passwords::PasswordHasher};
pub use self::{jwt::Signer, token_store::TokenStore};
use fated_core::{
    kernel::{ApiError, Credentials, Identity, TokenDigest},
    mutant,
};

use super::{client::RemoteClient, port::ApiSystem, status};

/// Number of letters in a simple token. Gives at least 128 bits of entropy.
const TOKEN_LETTERS: usize = 24;
const LETTERS: &[u8] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
/// Maximum number of users whose last token is remembered.
const ISSUED_MAX: usize = 10_000;
/// Time during which a user who authenticates again receives the same token.
const TOKEN_REUSE_PERIOD: Duration = Duration::from_secs(10);

/// Authenticates clients.
#[derive(Debug)]
pub struct Authenticator {
    system: Arc<dyn ApiSystem>,
    passwords: PasswordHasher,
    /// Time during which a token is reused: `TOKEN_REUSE_PERIOD`, but at most an eighth of the
    /// token TTL.
    reuse: Duration,
    issued: Mutex<BTreeMap<String, IssuedToken>>,
    /// Creates and verifies signed tokens. `None` if the cluster stores the tokens.
    signer: Option<Arc<Signer>>,
    /// Whether client certificates authenticate users.
    by_certificate: bool,
    /// Store for the tokens of clients, used by a proxy.
    token_store: OnceLock<Arc<TokenStore>>,
}

/// Credentials for several requests: the calls that repeat a header block, or the messages of a
/// stream. The core checks tokens, users and roles for each request, but it has no wall clock. The
/// period of validity of a signed token is therefore checked here.
#[derive(Clone, Debug)]
pub(crate) struct CachedCredentials {
    credentials: Credentials,
    /// Claims of a signed token. They replace the identity in `credentials`.
    claims: Option<Claims>,
}

impl CachedCredentials {
    /// Returns the credentials for a request that is made now.
    pub(crate) fn current(&self) -> Credentials {
        let mut credentials = self.credentials.clone();
        if let Some(claims) = &self.claims {
            credentials.identity = claims.identity();
        }
        credentials
    }

    /// Returns true if the client has a signed token outside of its period of validity.
    pub(crate) fn is_expired(&self) -> bool {
        let claims = self.claims.as_ref();
        claims.is_some_and(|claims| claims.identity() == Identity::Forged)
    }
}

impl From<Credentials> for CachedCredentials {
    /// Wraps credentials that do not expire.
    fn from(credentials: Credentials) -> Self {
        let claims = None;
        Self {
            credentials,
            claims,
        }
    }
}

/// Last token issued to a user.
#[derive(Clone, Debug)]
struct IssuedToken {
    token: Token,
    /// Auth revision at which the token was issued. The token is not reused after any change.
    revision: u64,
    at: Instant,
}

/// A simple token. Its `Debug` output shows only the digest.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Token(String);

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Token({:?})", self.digest())
    }
}

impl Token {
    fn generate(system: &dyn ApiSystem) -> Self {
        let mut letters = String::with_capacity(TOKEN_LETTERS);
        let mut bytes = [0; 2 * TOKEN_LETTERS];
        while letters.len() < TOKEN_LETTERS {
            system.fill_random(&mut bytes);
            // Skip larger values, which would make some letters more frequent.
            let unbiased = bytes.iter().filter(|byte| **byte < 4 * LETTERS.len() as u8);
            let drawn =
                unbiased.map(|byte| char::from(LETTERS[usize::from(*byte) % LETTERS.len()]));
            letters.extend(drawn.take(TOKEN_LETTERS - letters.len()));
        }
        Self(letters)
    }

    /// Returns the digest under which the cluster stores the token.
    pub(crate) fn digest(&self) -> TokenDigest {
        digest(&self.0)
    }

    /// Returns the token as text for its user.
    pub(crate) fn into_text(self) -> String {
        self.0
    }
}

/// Returns the SHA-256 of the bytes as an array, which can be the key of a cache.
fn sha256(bytes: &[u8]) -> [u8; 32] {
    let hash = aws_lc_rs::digest::digest(&SHA256, bytes);
    hash.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

fn digest(token: &str) -> TokenDigest {
    let whole = sha256(token.as_bytes());
    TokenDigest::from_slice(&whole[..TokenDigest::BYTES]).expect("the slice has the digest length")
}

impl Authenticator {
    /// Creates the component with a bcrypt cost and the TTL of tokens.
    #[cfg(any(test, feature = "fuzz"))]
    pub(crate) fn new(bcrypt_cost: u32, token_time_to_live: Duration) -> Self {
        let system = Arc::new(super::port::OperatingSystem);
        Self::on_system(bcrypt_cost, token_time_to_live, system)
    }

    /// Creates the component with a bcrypt cost, the TTL of tokens and a source of random bytes.
    pub(super) fn on_system(
        bcrypt_cost: u32,
        token_time_to_live: Duration,
        system: Arc<dyn ApiSystem>,
    ) -> Self {
        Self {
            passwords: PasswordHasher::new(bcrypt_cost, Arc::clone(&system)),
            system,
            reuse: TOKEN_REUSE_PERIOD.min(token_time_to_live / 8),
            issued: Mutex::default(),
            signer: None,
            by_certificate: false,
            token_store: OnceLock::new(),
        }
    }

    /// Stores the tokens of clients from now on, so that a proxy can forward them.
    pub fn set_token_store(&self, store: Arc<TokenStore>) {
        let _ = self.token_store.set(store);
    }

    /// Uses signed tokens instead of tokens stored by the cluster, if there is a signer.
    #[must_use]
    pub(crate) fn with_signer(self, signer: Option<Arc<Signer>>) -> Self {
        Self { signer, ..self }
    }

    /// Sets whether the common name of a client certificate authenticates clients without a token.
    #[must_use]
    pub(crate) fn by_certificate(self, by_certificate: bool) -> Self {
        Self {
            by_certificate,
            ..self
        }
    }

    /// Returns the signer of tokens.
    pub(crate) fn signer(&self) -> Option<&Signer> {
        self.signer.as_deref()
    }

    /// Returns the component that hashes and verifies passwords.
    pub(crate) fn passwords(&self) -> &PasswordHasher {
        &self.passwords
    }

    /// Returns a token for an authenticated user, and whether the cluster already has it. Reuses
    /// the last token if it is recent and the auth revision is unchanged.
    pub(crate) fn token_for(&self, user: &str, revision: u64) -> (Token, bool) {
        if let Some(issued) = self.issued().get(user)
            && issued.revision == revision
            && issued.at.elapsed() < self.reuse
        {
            return (issued.token.clone(), true);
        }
        (Token::generate(&*self.system), false)
    }

    /// Remembers a token after the cluster has stored it.
    pub(crate) fn on_issued(&self, user: &str, revision: u64, token: &Token) {
        let mut issued = self.issued();
        if issued.len() >= fated_core::bound!("login cache_entries", ISSUED_MAX)
            && !issued.contains_key(user)
        {
            issued.clear();
        }
        let latest = IssuedToken {
            token: token.clone(),
            revision,
            at: Instant::now(),
        };
        issued.insert(user.to_owned(), latest);
    }

    /// Returns those of the tokens that this member has last issued to a user, each with that user.
    pub(crate) fn issued_to(&self, tokens: &BTreeSet<TokenDigest>) -> Vec<(TokenDigest, String)> {
        let issued = self.issued();
        let found = issued.iter().filter_map(|(user, issued)| {
            let token = issued.token.digest();
            tokens.contains(&token).then(|| (token, user.clone()))
        });
        found.collect()
    }

    fn issued(&self) -> MutexGuard<'_, BTreeMap<String, IssuedToken>> {
        self.issued.lock().expect("lock is not poisoned")
    }

    /// Reads the credentials of a request from its headers and its connection.
    pub(crate) fn credentials(
        &self,
        headers: &HeaderMap,
        client: &RemoteClient,
    ) -> Result<Credentials, Status> {
        Ok(self.cached_credentials(headers, client)?.current())
    }

    /// Reads credentials for several requests from headers and their connection.
    pub(crate) fn cached_credentials(
        &self,
        headers: &HeaderMap,
        client: &RemoteClient,
    ) -> Result<CachedCredentials, Status> {
        if let Some(version) = headers.get("client-api-version")
            && std::str::from_utf8(version.as_bytes()).is_err()
        {
            return Err(status::from_error(ApiError::InvalidClientApiVersion));
        }
        let token = headers
            .get("token")
            .or_else(|| headers.get("authorization"));
        let (identity, claims) = match token.map(|value| std::str::from_utf8(value.as_bytes())) {
            // grpc-gateway adds this header. As in etcd, its certificate does not authenticate the
            // clients whose requests it forwards.
            None if headers.contains_key("grpcgateway-accept") => (Identity::Anonymous, None),
            None => (self.certificate_identity(client), None),
            Some(Err(_)) => (Identity::Forged, None),
            Some(Ok(text)) => {
                let token = text.strip_prefix("Bearer ").unwrap_or(text);
                match &self.signer {
                    Some(signer) if !mutant!("signed-token-checked-once") => {
                        (Identity::Forged, signer.claims(token))
                    }
                    Some(_) | None => (self.token_identity(token), None),
                }
            }
        };
        let require_leader = headers
            .get("hasleader")
            .is_some_and(|value| value.as_bytes() == b"true");
        let credentials = Credentials {
            identity,
            require_leader,
            origin: client.origin.clone(),
        };
        Ok(CachedCredentials {
            credentials,
            claims,
        })
    }

    /// Returns the identity for a token.
    pub(crate) fn token_identity(&self, token: &str) -> Identity {
        match &self.signer {
            Some(signer) => signer.identity(token),
            None => {
                let digest = digest(token);
                if let Some(token_store) = self.token_store.get() {
                    token_store.add(digest, token);
                }
                Identity::Token(digest)
            }
        }
    }

    /// Returns the digest of a simple token, or `None` if tokens are signed.
    pub(crate) fn simple_digest(&self, token: &str) -> Option<TokenDigest> {
        self.signer.is_none().then(|| digest(token))
    }

    fn certificate_identity(&self, client: &RemoteClient) -> Identity {
        match &client.certificate {
            Some(certificate) if self.by_certificate && !certificate.common_name.is_empty() => {
                Identity::Certificate(certificate.common_name.as_str().into())
            }
            Some(_) | None => Identity::Anonymous,
        }
    }
}

/// Returns the identity for a simple token.
#[cfg(test)]
pub(crate) fn simple_token_identity(token: &str) -> Identity {
    Identity::Token(digest(token))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::ClientCertificate;

    #[test]
    fn tokens_are_letters_and_no_two_are_the_same() {
        let tokens: Vec<String> = (0..100)
            .map(|_| Token::generate(&crate::api::port::OperatingSystem).into_text())
            .collect();
        for token in &tokens {
            assert_eq!(token.len(), TOKEN_LETTERS);
            assert!(token.bytes().all(|letter| letter.is_ascii_alphabetic()));
        }
        let different: BTreeSet<&String> = tokens.iter().collect();
        assert_eq!(different.len(), tokens.len());
    }

    #[test]
    fn repeated_logins_reuse_the_recent_token() {
        let logins = Authenticator::new(4, Duration::from_secs(300));
        let (token, known) = logins.token_for("a", 5);
        assert!(!known);
        logins.on_issued("a", 5, &token);
        assert_eq!(logins.token_for("a", 5), (token.clone(), true));
        assert!(!logins.token_for("a", 6).1);
        assert!(!logins.token_for("b", 5).1);
        let brief = Authenticator::new(4, Duration::ZERO);
        brief.on_issued("a", 5, &token);
        assert!(!brief.token_for("a", 5).1);
    }

    #[test]
    fn a_bearer_prefix_does_not_change_the_token() {
        let logins = Authenticator::new(4, Duration::from_secs(300));
        let read = |name, value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().unwrap());
            logins
                .credentials(&headers, &RemoteClient::default())
                .unwrap()
                .identity
        };
        let token = Token("abc".to_owned());
        let known = Identity::Token(token.digest());
        assert_eq!(read("token", "abc"), known);
        assert_eq!(read("authorization", "Bearer abc"), known);
        assert_ne!(read("authorization", "abd"), known);
        assert!(!format!("{token:?}").contains("abc"));
    }

    #[test]
    fn a_certificate_authenticates_without_a_token() {
        let logins = Authenticator::new(4, Duration::from_secs(300));
        let certificate_identity = |name: &str| RemoteClient {
            certificate: Some(Arc::new(ClientCertificate {
                common_name: name.to_owned(),
                ..ClientCertificate::default()
            })),
            origin: None,
        };
        let mut headers = HeaderMap::new();
        let identity = |logins: &Authenticator, headers: &HeaderMap, name| {
            let credentials = logins.credentials(headers, &certificate_identity(name));
            credentials.unwrap().identity
        };
        assert_eq!(identity(&logins, &headers, "ann"), Identity::Anonymous);
        let logins = logins.by_certificate(true);
        assert_eq!(
            identity(&logins, &headers, "ann"),
            Identity::Certificate("ann".into())
        );
        assert_eq!(identity(&logins, &headers, ""), Identity::Anonymous);
        headers.insert("grpcgateway-accept", "*/*".parse().unwrap());
        assert_eq!(identity(&logins, &headers, "ann"), Identity::Anonymous);
        headers.insert("token", "abc".parse().unwrap());
        assert_eq!(
            identity(&logins, &headers, "ann"),
            simple_token_identity("abc")
        );
    }
}
