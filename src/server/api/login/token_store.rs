//! Stores the tokens of clients for a proxy, which forwards requests with them.
//!
//! Invariants: tokens are never printed. If there are too many, the most recent ones are kept.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, PoisonError},
};

use fated_core::kernel::TokenDigest;

use crate::api::upstream::FORWARDED_HEADER_BYTES_MAX;

/// Maximum number of tokens in each of the two generations. Clients whose token is evicted must
/// authenticate again.
const GENERATION_MAX: usize = 50_000;
/// Maximum size of the tokens in each generation. A client may send any header as its token.
const GENERATION_BYTES_MAX: usize = 64 * 1024 * 1024;

#[derive(Default)]
struct TokenGeneration {
    tokens: BTreeMap<TokenDigest, Arc<str>>,
    bytes: usize,
}

/// Tokens of the clients of a proxy, by digest.
#[derive(Default)]
pub struct TokenStore(Mutex<(TokenGeneration, TokenGeneration)>);

impl fmt::Debug for TokenStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Shown")
    }
}

impl TokenStore {
    /// Stores the token of a client, unless it is too long to forward. It then counts as invalid.
    pub(crate) fn add(&self, digest: TokenDigest, token: &str) {
        if token.len() > FORWARDED_HEADER_BYTES_MAX {
            return;
        }
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (young, old) = &mut *all;
        if young.tokens.contains_key(&digest) {
            return;
        }
        if young.tokens.len() >= GENERATION_MAX || young.bytes >= GENERATION_BYTES_MAX {
            *old = std::mem::take(young);
        }
        young.bytes += token.len();
        young.tokens.insert(digest, token.into());
    }

    /// Returns the token with this digest, if it is still stored.
    pub fn token(&self, digest: &TokenDigest) -> Option<Arc<str>> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let young = all.0.tokens.get(digest);
        young.or_else(|| all.1.tokens.get(digest)).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(number: usize) -> TokenDigest {
        let mut bytes = [0; TokenDigest::BYTES];
        bytes[..8].copy_from_slice(&number.to_le_bytes());
        TokenDigest::new(bytes)
    }

    #[test]
    fn recent_tokens_are_cached() {
        let store = TokenStore::default();
        for number in 0..3 * GENERATION_MAX {
            store.add(digest(number), &number.to_string());
        }
        let last = 3 * GENERATION_MAX - 1;
        assert_eq!(
            store.token(&digest(last)).as_deref(),
            Some(&*last.to_string())
        );
        assert!(store.token(&digest(last - GENERATION_MAX)).is_some());
        assert_eq!(store.token(&digest(0)), None);
        assert!(!format!("{store:?}").contains(&last.to_string()));
    }

    #[test]
    fn large_tokens_are_evicted_by_their_size() {
        let (store, token) = (
            TokenStore::default(),
            "t".repeat(FORWARDED_HEADER_BYTES_MAX),
        );
        let generation = GENERATION_BYTES_MAX / token.len();
        (0..=2 * generation).for_each(|number| store.add(digest(number), &token));
        let kept = [generation - 1, generation].map(|it| store.token(&digest(it)).is_some());
        assert_eq!(kept, [false, true]);
    }

    #[test]
    fn a_token_that_is_too_long_to_forward_is_not_stored() {
        let store = TokenStore::default();
        store.add(digest(1), &"t".repeat(FORWARDED_HEADER_BYTES_MAX + 1));
        assert_eq!(store.token(&digest(1)), None);
    }
}
