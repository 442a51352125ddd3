//! The login of a client and the token that the cluster has issued for it.

use std::{
    fmt,
    sync::{Mutex, MutexGuard, PoisonError},
};

use tonic::metadata::AsciiMetadataValue;

use super::ClientError;

/// Errors that a new token can resolve: the token has expired, the member has restarted, users were
/// changed, or authentication was enabled after this client had connected.
const TOKEN_ERRORS: [&str; 3] = [
    "etcdserver: invalid auth token",
    "etcdserver: revision of auth store is old",
    "etcdserver: user name is empty",
];

/// Identity with which a client authenticates.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Login {
    /// No token is sent. A client certificate may still identify a user.
    #[default]
    Anonymous,
    /// The client requests a token, and a new one whenever the cluster rejects it.
    Password {
        /// Name of the user.
        name: String,
        /// Password of the user.
        password: String,
    },
    /// A token that was issued elsewhere. It is never renewed.
    Token(String),
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The name is omitted too, because it may have been given as `name:password`.
        f.write_str(match self {
            Self::Anonymous => "Anonymous",
            Self::Password { .. } => "Password { .. }",
            Self::Token(_) => "Token(..)",
        })
    }
}

impl Login {
    /// Returns name and password if tokens can be requested with them. As in etcd's client, an
    /// empty name or password means that there is no user.
    pub fn name_and_password(&self) -> Option<(&str, &str)> {
        match self {
            Self::Password { name, password } if !name.is_empty() && !password.is_empty() => {
                Some((name, password))
            }
            Self::Password { .. } | Self::Anonymous | Self::Token(_) => None,
        }
    }
}

/// Token of a client.
#[derive(Clone, Default)]
pub struct ClientToken {
    /// Number of tokens before this one.
    pub number: u64,
    pub value: Option<AsciiMetadataValue>,
}

/// Login of a client and its current token.
pub struct LoginState {
    pub login: Login,
    token: Mutex<ClientToken>,
}

impl LoginState {
    /// Starts with the token of the login, or without one.
    pub fn new(login: &Login) -> Result<Self, ClientError> {
        let token = ClientToken {
            number: 0,
            value: match login {
                Login::Token(token) => {
                    Some(to_header_value(token).map_err(ClientError::InvalidOptions)?)
                }
                Login::Anonymous | Login::Password { .. } => None,
            },
        };
        Ok(Self {
            login: login.clone(),
            token: Mutex::new(token),
        })
    }

    fn lock(&self) -> MutexGuard<'_, ClientToken> {
        self.token.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the current token.
    pub fn token(&self) -> ClientToken {
        self.lock().clone()
    }

    /// Replaces the token.
    pub fn set(&self, value: Option<AsciiMetadataValue>) {
        let mut token = self.lock();
        token.number += 1;
        token.value = value;
    }
}

/// Converts a token to the value of a header.
pub fn to_header_value(token: &str) -> Result<AsciiMetadataValue, String> {
    let value = token.parse();
    value.map_err(|_| "the token contains characters that are invalid in a header".to_owned())
}

/// Returns true if a new token can resolve an error with this text.
pub fn is_token_error(text: &str) -> bool {
    TOKEN_ERRORS.iter().any(|suffix| text.ends_with(suffix))
}
