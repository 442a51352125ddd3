//! Proxies in front of members: a gRPC proxy, and a gateway that forwards TCP connections.
//!
//! A [`Proxy`] has the same interface to the API layer as a member: it accepts the same events and
//! returns the same effects, and sends requests to members. All services of the API layer are
//! therefore available in front of it, including the JSON gateway, locks and elections.
//!
//! `requests` contains the running requests to members, and `endpoints` selects the member that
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
mod event;
mod gateway;
mod grpc_proxy;
mod leader;
mod machines;
mod members;
mod namespace;
mod registration;
mod renewals;
mod requests;
mod settings;
mod sources;
mod streams;
mod watches;

#[cfg(test)]
mod tests;

pub use event::{ProxyEffect, ProxyEvent, UpstreamError};
pub use gateway::{Gateway, GatewayEffect, GatewayEvent, Target};
pub use grpc_proxy::Proxy;
pub use settings::{Member, ProxySettings, Registration};
