//! Client operations and their outcomes, as shared by clients, jobs and the history.

use bytes::Bytes;
use fated_core::kernel::{ApiError, Request, Response, error::Code};

/// Request of a client and its outcome.
#[derive(Clone, Debug)]
pub struct ClientOperation {
    /// Index of the client.
    pub client: usize,
    /// Slot of the member that received the request. For proxied requests, the member that the
    /// client would use directly.
    pub member: usize,
    /// Whether the request went through a proxy.
    pub proxied: bool,
    /// Time at which the request was sent.
    pub call_at: u64,
    /// Time at which the response arrived.
    pub return_at: Option<u64>,
    /// The request.
    pub request: Request,
    /// Outcome of the request.
    pub outcome: CallOutcome,
}

/// Outcome of a request.
#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are answers")]
pub enum CallOutcome {
    /// Not answered yet.
    Open,
    /// Successful response.
    Ok(Response),
    /// Error that guarantees that the request had no effect.
    Failed(ApiError),
    /// The request did not reach a member.
    Refused,
    /// The request may or may not have taken effect.
    Unknown,
}

/// Completely read backup.
#[derive(Clone, Debug)]
pub struct BackupResult {
    /// Index of the last log entry it contains.
    pub index: u64,
    /// Records of the key bucket.
    pub records: Vec<(Bytes, Bytes)>,
}

/// Returns true if the error guarantees that the request had no effect and never will.
pub fn is_definite_failure(error: ApiError) -> bool {
    match error.code() {
        Code::InvalidArgument
        | Code::NotFound
        | Code::OutOfRange
        | Code::FailedPrecondition
        | Code::ResourceExhausted
        | Code::PermissionDenied
        | Code::Unauthenticated => true,
        Code::Unknown => matches!(
            error,
            ApiError::TooManyRequests | ApiError::MemberNotEnoughStarted
        ),
        Code::Unavailable => error == ApiError::Unhealthy,
        Code::Canceled
        | Code::DeadlineExceeded
        | Code::Unimplemented
        | Code::Internal
        | Code::DataLoss => false,
    }
}
