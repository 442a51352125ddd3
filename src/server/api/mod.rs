//! The API layer: serves gRPC and HTTP clients and forwards their requests to the core.
//!
//! The API layer holds no data of the store. It decodes requests, performs the checks that need
//! only the request, calls the core, and encodes the response. Invariants: each call gets exactly
//! one response or is cancelled. The items of a stream are sent in order, and their bytes are
//! credited back to the core when they are sent.

pub(crate) mod audit;
pub(crate) mod backlog;
mod bodies;
mod client;
mod compression;
mod converter;
mod estimates;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fuzz;
pub(crate) mod grpc;
pub(crate) mod handle;
pub(crate) mod http;
mod internal;
pub(crate) mod large;
mod limits;
mod lingering;
mod memory;
mod no_space;
mod paced;
mod pacer;
pub(crate) mod placement;
mod prefixed_socket;
mod read_ahead;
mod response_permits;
mod shares;
pub(crate) mod slow;
mod stream_queue;
pub(crate) mod streams;
mod tasks;
pub(crate) mod trace;
mod unsent;

// Only for the other packages of this workspace.
#[doc(hidden)]
pub mod descriptors;
#[doc(hidden)]
pub mod drain;
#[doc(hidden)]
pub mod login;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod port;
#[doc(hidden)]
pub mod response_reader;
#[doc(hidden)]
pub mod serve;
#[doc(hidden)]
pub mod status;
#[doc(hidden)]
pub mod upstream;

pub use handle::Handle;
pub use limits::ApiLimits;

pub use self::{
    http::{
        paths::path_of as gateway_path,
        v2::{dispatch_v2_events, expire_v2_nodes},
    },
    login::Signer,
};
#[doc(hidden)]
pub use slow::recent::{SlowCallGroup, SlowCallReport};

pub use fated_tls::ClientCertificate;

/// Metadata with which a call of `Status` requests the id of the history, and receives it.
#[doc(hidden)]
pub const HISTORY_HEADER: &str = "fated-history";
