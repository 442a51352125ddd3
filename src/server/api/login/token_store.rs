//! Stores the tokens of clients for a proxy, which forwards requests with them.
//!
//! Invariants: tokens are never printed. If there are too many, the most recent ones are kept.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, PoisonError},
};

use fated_core::kernel::TokenDigest;

/// Maximum number of tokens in each of the two generations. Clients whose token is evicted must
/// authenticate again.
const GENERATION_MAX: usize = 50_000;

type Tokens = BTreeMap<TokenDigest, Arc<str>>;

/// Tokens of the clients of a proxy, by digest.
#[derive(Default)]
pub struct TokenStore(Mutex<(Tokens, Tokens)>);

impl fmt::Debug for TokenStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Shown")
    }
}

impl TokenStore {
    /// Stores the token of a client.
    pub(crate) fn add(&self, digest: TokenDigest, token: &str) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (young, old) = &mut *all;
        if young.contains_key(&digest) {
            return;
        }
        if young.len() >= GENERATION_MAX {
            *old = std::mem::take(young);
        }
        young.insert(digest, token.into());
    }

    /// Returns the token with this digest, if it is still stored.
    pub fn token(&self, digest: &TokenDigest) -> Option<Arc<str>> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.0.get(digest).or_else(|| all.1.get(digest)).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_tokens_are_cached() {
        let store = TokenStore::default();
        let digest = |number: usize| {
            let mut bytes = [0; TokenDigest::BYTES];
            bytes[..8].copy_from_slice(&number.to_le_bytes());
            TokenDigest::new(bytes)
        };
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
}
