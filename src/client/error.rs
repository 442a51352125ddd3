//! Errors of a client, and the classification of gRPC statuses.

use std::{error::Error, fmt, sync::Arc};

use fated_core::kernel::ApiError;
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
            let mut normalized = Status::unavailable(format!("error reading from server: {cause}"));
            if is_unprocessed(&status) {
                normalized.set_source(Arc::new(status));
            }
            normalized
        }
        Some(_) | None => status,
    }
}

/// Returns true if a call failed because its connection was ending, and the server has certainly
/// not processed it. Such a call can be repeated even if it changes data.
pub fn is_unprocessed(status: &Status) -> bool {
    // A GOAWAY without an error fails only the streams after the last one that the server accepted.
    let is_refused = |error: &h2::Error| match error.reason() {
        Some(h2::Reason::NO_ERROR) => error.is_remote() && error.is_go_away(),
        Some(h2::Reason::REFUSED_STREAM) => error.is_remote() && error.is_reset(),
        Some(_) | None => false,
    };
    sources(status).any(|error| {
        // hyper cancels only requests that it has not passed to the connection.
        let is_unsent = error.downcast_ref().is_some_and(hyper::Error::is_canceled);
        is_unsent || error.downcast_ref().is_some_and(is_refused)
    })
}

/// Returns true if the member is connected but may be unable to serve calls that others serve.
pub(crate) fn is_member_failure(status: &Status) -> bool {
    // etcd has further timeouts, whose texts begin with that of `Timeout`.
    let mut failures = ApiError::ALL.iter().filter(|it| it.is_member_failure());
    failures.any(|error| status.message().starts_with(error.text()))
}

pub(crate) fn sources(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |error| (*error).source())
}
