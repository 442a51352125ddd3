//! Proxies in front of members: a gRPC proxy, and a gateway that forwards TCP connections.
//!
//! A [`Proxy`] has the same interface to the API layer as a member: it accepts the same events and
//! returns the same effects, and sends requests to members. All services of the API layer are
//! therefore available in front of it, including the JSON gateway, locks and elections.
//!
//! `questions` contains the running requests to members, and `endpoints` selects the member that
//! receives them. `watches` contains the clients' watches on their `streams`, and `sources` the
//! fewer watches at members that serve them. `leader` ends streams that require a leader.
//! `renewals` combines keep-alives. `cache` stores responses for serializable reads. `namespace`
//! adds a prefix to keys. `registration` publishes the address of this proxy.
//!
//! Invariants:
//! - A write is repeated only if no member can have received it.
//! - A watch receives each event once and in order, regardless of the member that serves it and of
//!   the clients that share it.
//! - A write through a proxy is visible to later reads through it, including those from the cache.
//! - A keep-alive is answered by a renewal that was sent after the keep-alive arrived.

mod cache;
mod endpoints;
mod gateway;
mod grpc_proxy;
mod leader;
mod machines;
mod members;
mod namespace;
mod questions;
mod registration;
mod renewals;
mod sources;
mod streams;
mod watches;

#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

pub use self::{
    gateway::{Gateway, GatewayEffect, GatewayEvent, Target},
    grpc_proxy::Proxy,
};
use fated_core::kernel::{
    ApiError, CallId, Credentials, Effect, Event, Request, Response, StreamId,
};
use fated_proto::{etcdserverpb as rpc, mvccpb::KeyValue};

/// Configuration of a gRPC proxy.
#[derive(Clone, Debug)]
pub struct ProxySettings {
    /// Client URLs of the members.
    pub endpoints: Vec<String>,
    /// Interval between requests for the member list. `None` to send none.
    pub sync_interval: Option<Duration>,
    /// Prefix of all keys at the members.
    pub namespace: Bytes,
    /// Address that clients receive as the member list. `None` to return the actual members.
    pub advertised: Option<Member>,
    /// Registration of this proxy, so that other proxies can find it.
    pub registration: Option<Registration>,
    /// Whether serializable reads never return an older revision than earlier ones.
    pub ordered: bool,
}

/// Entry for a proxy in the member list.
pub type Member = rpc::Member;

/// Key that is stored so that other proxies find this one.
#[derive(Clone, Debug)]
pub struct Registration {
    /// Common prefix of the keys of all proxies.
    pub prefix: Bytes,
    /// Key of this proxy.
    pub key: Bytes,
    /// Value of the key.
    pub value: Bytes,
    /// TTL of the key in seconds. The key expires if the proxy stops renewing it.
    pub ttl: i64,
    /// Decodes the value stored by another proxy.
    pub read: fn(&KeyValue) -> Option<Member>,
}

/// Input of a proxy.
#[derive(Clone, Debug)]
pub enum ProxyEvent {
    /// Event from a client.
    Client(Event),
    /// Result of a request to a member.
    Answered {
        ask: CallId,
        outcome: Result<Response, Failure>,
    },
    /// Response of a member on a watch stream.
    Watched {
        source: StreamId,
        response: Box<rpc::WatchResponse>,
    },
    /// End of the stream of such a watch.
    Unwatched { source: StreamId, failure: Failure },
    /// A member was unreachable for a forwarded call.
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
pub enum Failure {
    /// The member was not reached, so it has not received the request.
    Unreachable,
    /// The connection failed. The member may have executed the request.
    Lost,
    /// The member returned this error.
    Said(ApiError),
}

impl Failure {
    /// Returns the error for the client.
    fn error(self) -> ApiError {
        match self {
            Self::Unreachable | Self::Lost => ApiError::TimeoutDueToConnectionLost,
            Self::Said(error) => error,
        }
    }

    /// Returns true if every member would return the same error, because it is caused by the
    /// client's credentials.
    fn is_credential_error(self) -> bool {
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
    fn is_member_failure(self) -> bool {
        match self {
            Self::Unreachable | Self::Lost => true,
            Self::Said(error) => matches!(
                error,
                ApiError::NoLeader
                    | ApiError::Stopped
                    | ApiError::Timeout
                    | ApiError::TimeoutDueToLeaderFail
                    | ApiError::TimeoutDueToConnectionLost
                    | ApiError::TimeoutWaitAppliedIndex
                    | ApiError::Corrupt
                    | ApiError::NotSupportedForLearner
            ),
        }
    }
}
