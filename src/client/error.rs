//! Errors of a client, and the classification of gRPC statuses.

use std::{error::Error, fmt};

use tonic::{Code, Status};

use crate::DialError;

/// Error of a client. The `?` operator converts the [`Status`] of a failed call to it.
#[derive(Clone, Debug)]
pub enum ClientError {
    /// An endpoint, a token or a TLS file is invalid.
    InvalidOptions(String),
    /// The list of endpoints is empty.
    NoEndpoints,
    /// No endpoint accepted a connection.
    Unreachable(DialError),
    /// The cluster did not reply in time.
    Timeout,
    /// The cluster rejected a call, or the connection was lost during it.
    Status(Status),
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidOptions(reason) => f.write_str(reason),
            Self::NoEndpoints => f.write_str("etcdclient: no available endpoints"),
            Self::Unreachable(error) => error.fmt(f),
            Self::Timeout => f.write_str("the cluster did not reply in time"),
            Self::Status(status) => status.fmt(f),
        }
    }
}

impl Error for ClientError {}

impl From<Status> for ClientError {
    fn from(status: Status) -> Self {
        match DialError::from_status(&status) {
            Some(error) => Self::Unreachable(error.clone()),
            None => Self::Status(status),
        }
    }
}

/// Converts the loss of a connection to the code and text of etcd's client, with the cause.
/// Apply it to errors that are read from a response stream.
pub fn normalize_status(status: Status) -> Status {
    let is_lost = matches!(
        status.code(),
        Code::Unknown | Code::Cancelled | Code::Internal | Code::Unavailable
    );
    let is_normalized =
        sources(&status).any(|error| error.is::<DialError>() || error.is::<Status>());
    match sources(&status).last() {
        Some(cause) if is_lost && !is_normalized => {
            Status::unavailable(format!("error reading from server: {cause}"))
        }
        Some(_) | None => status,
    }
}

pub(crate) fn sources(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |error| (*error).source())
}
