//! Events and effects that the gRPC proxy exchanges with its host.

use std::sync::Arc;

use fated_core::kernel::{
    ApiError, CallId, Credentials, Effect, Event, Request, Response, StreamId,
};
use fated_proto::etcdserverpb as rpc;

/// Input of a proxy.
#[derive(Clone, Debug)]
pub enum ProxyEvent {
    /// Event from a client.
    Client(Event),
    /// Result of a request to a member.
    Answered {
        ask: CallId,
        outcome: Result<Response, UpstreamError>,
    },
    /// Response of a member on a watch stream.
    Watched {
        source: StreamId,
        response: Box<rpc::WatchResponse>,
    },
    /// End of the stream of such a watch. A host without memory for a response ends the stream
    /// with `TooManyRequests`, and the watch resumes later.
    Unwatched {
        source: StreamId,
        failure: UpstreamError,
    },
    /// A member was unreachable for a forwarded call, or has failed a probe of the host.
    Unreachable { endpoint: usize },
}

/// Output of a proxy.
#[derive(Clone, Debug)]
pub enum ProxyEffect {
    /// Effect for clients or for the log.
    Client(Effect),
    /// Send a request to a member. Exactly one `ProxyEvent::Answered` follows, unless the request
    /// is cancelled.
    Ask {
        ask: CallId,
        endpoint: usize,
        credentials: Credentials,
        request: Request,
    },
    /// Cancel a request.
    GiveUp { ask: CallId },
    /// Open a watch at a member on a separate stream.
    Watch {
        source: StreamId,
        endpoint: usize,
        credentials: Credentials,
        create: Box<rpc::WatchCreateRequest>,
    },
    /// Request a progress notification on the stream.
    Progress { source: StreamId },
    /// Close the stream. No further events follow.
    Unwatch { source: StreamId },
    /// Add an endpoint with the next index.
    Endpoint { url: Arc<str> },
    /// Send forwarded calls to this endpoint from now on.
    Turn { endpoint: usize },
}

/// Reason why a member has not responded successfully.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UpstreamError {
    /// The member was not reached, so it has not received the request.
    Unreachable,
    /// The connection failed. The member may have executed the request.
    Lost,
    /// The member returned this error.
    Said(ApiError),
}

impl UpstreamError {
    /// Returns the error for the client.
    pub(super) fn error(self) -> ApiError {
        match self {
            Self::Unreachable | Self::Lost => ApiError::TimeoutDueToConnectionLost,
            Self::Said(error) => error,
        }
    }

    /// Returns true if every member would return the same error, because it is caused by the
    /// client's credentials.
    pub(super) fn is_credential_error(self) -> bool {
        match self {
            Self::Unreachable | Self::Lost => false,
            Self::Said(error) => matches!(
                error,
                ApiError::InvalidAuthToken
                    | ApiError::AuthOldRevision
                    | ApiError::PermissionDenied
                    | ApiError::UserEmpty
            ),
        }
    }

    /// Returns true if another member may succeed.
    #[doc(hidden)]
    pub fn is_member_failure(self) -> bool {
        match self {
            Self::Unreachable | Self::Lost => true,
            Self::Said(error) => error.is_member_failure(),
        }
    }
}
