//! The identity of a client, as determined by the API layer without access to the store.

use std::{fmt, sync::Arc};

/// The digest of a simple token. The token cannot be derived from it, so logs, snapshots and traces
/// may contain it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenDigest([u8; Self::BYTES]);

impl TokenDigest {
    /// Length of a digest in bytes.
    pub const BYTES: usize = 16;

    /// Wraps a digest.
    pub const fn new(bytes: [u8; Self::BYTES]) -> Self {
        Self(bytes)
    }

    /// Converts stored or received bytes to a digest. Returns `None` if their length is wrong.
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// Returns the bytes of the digest.
    pub fn as_bytes(&self) -> &[u8; Self::BYTES] {
        &self.0
    }
}

impl fmt::Debug for TokenDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..6]
            .iter()
            .try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// The identity of a client.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub enum Identity {
    /// An anonymous client: no token, and no certificate that names a user.
    #[default]
    Anonymous,
    /// The holder of the token with this digest.
    Token(TokenDigest),
    /// The user of a token with a valid signature of this cluster.
    Signed {
        /// Name of the user.
        user: Arc<str>,
        /// Auth revision at which the token was created.
        revision: u64,
    },
    /// A token that could not be verified.
    Forged,
    /// The common name of a verified certificate.
    Certificate(Arc<str>),
    /// This member itself, which has all permissions.
    Member,
}
