//! Conversion between the identity of a caller and the header of a log command.

use bytes::Bytes;
use fated_proto::fated::command::Command;

use crate::kernel::{Identity, TokenDigest};

/// Returns a command that contains only the identity. [`Identity::Member`] is encoded as a revision
/// that no token can have.
pub fn command_of(identity: &Identity) -> Command {
    let (user, auth_revision, token) = match identity {
        Identity::Anonymous => (String::new(), 0, Bytes::new()),
        Identity::Token(digest) => {
            let digest = Bytes::copy_from_slice(digest.as_bytes());
            (String::new(), 0, digest)
        }
        // Values that would decode as another identity are encoded as an invalid token.
        Identity::Signed { user, revision }
            if !user.is_empty() && (1..u64::MAX).contains(revision) =>
        {
            ((**user).to_owned(), *revision, Bytes::new())
        }
        Identity::Signed { .. } | Identity::Forged => {
            (String::new(), 0, Bytes::from_static(b"forged"))
        }
        Identity::Certificate(name) => ((**name).to_owned(), 0, Bytes::new()),
        Identity::Member => (String::new(), u64::MAX, Bytes::new()),
    };
    Command {
        user,
        auth_revision,
        token,
        ..Command::default()
    }
}

/// Returns the identity of the caller that proposed a command.
pub fn identity_of(command: &Command) -> Identity {
    if !command.token.is_empty() {
        return TokenDigest::from_slice(&command.token).map_or(Identity::Forged, Identity::Token);
    }
    match (&command.user[..], command.auth_revision) {
        ("", u64::MAX) => Identity::Member,
        ("", _) => Identity::Anonymous,
        (user, 0) => Identity::Certificate(user.into()),
        (user, revision) => Identity::Signed {
            user: user.into(),
            revision,
        },
    }
}
