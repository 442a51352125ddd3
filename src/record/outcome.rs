//! Classifies errors as certain failures or unknown outcomes.
//!
//! Invariant: an error is a certain failure only if that holds for both etcd and fated.

use fated_checker::history as h;
use fated_core::kernel::{ApiError, error::Code};

/// Returns true if a write that returned this error had no effect and will have none.
pub fn excludes_effect(error: ApiError) -> bool {
    match error.code() {
        Code::InvalidArgument
        | Code::NotFound
        | Code::OutOfRange
        | Code::FailedPrecondition
        | Code::PermissionDenied
        | Code::Unauthenticated => true,
        // Members return these errors before they propose the request.
        Code::Unknown | Code::Unavailable => matches!(
            error,
            ApiError::TooManyRequests | ApiError::NoLeader | ApiError::Unhealthy
        ),
        // etcd may apply the write that exceeds the quota, and then return `NoSpace`.
        Code::ResourceExhausted
        | Code::Canceled
        | Code::DeadlineExceeded
        | Code::Unimplemented
        | Code::Internal
        | Code::DataLoss => false,
    }
}

/// Returns the outcome of a request that returned an error.
pub(crate) fn from_error(request: &h::Request, error: ApiError) -> h::Outcome {
    match (request, error) {
        // The API layer converts this error to a response with TTL 0.
        (h::Request::LeaseKeepAlive(lease), ApiError::LeaseNotFound) => {
            h::Outcome::Ok(h::Response {
                header: h::Header::default(),
                reply: h::Reply::LeaseKeepAlive(h::LeaseReply {
                    id: lease.id,
                    ttl: 0,
                }),
            })
        }
        // The member may have forwarded the renewal before it lost its leader.
        (h::Request::LeaseKeepAlive(_), ApiError::NoLeader) => h::Outcome::Unknown,
        _ if excludes_effect(error) || is_read_only(request) => failure(error),
        _ => h::Outcome::Unknown,
    }
}

pub(crate) fn failure(error: ApiError) -> h::Outcome {
    h::Outcome::Failed(h::Failure {
        code: error.code() as u32,
        text: error.text().to_owned(),
    })
}

fn is_read_only(request: &h::Request) -> bool {
    match request {
        h::Request::Range(_) | h::Request::LeaseTimeToLive(_) | h::Request::LeaseLeases => true,
        h::Request::Txn(txn) => txn.success.iter().chain(&txn.failure).all(is_read_only),
        h::Request::Put(_)
        | h::Request::DeleteRange(_)
        | h::Request::Compact(_)
        | h::Request::LeaseGrant(_)
        | h::Request::LeaseRevoke(_)
        | h::Request::LeaseKeepAlive(_) => false,
    }
}
