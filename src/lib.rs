//! A strongly consistent key-value store with etcd's v3 API, as a library.
//!
//! [`Server`] runs a member inside a program, and [`Config`] holds its settings. [`Client`] or
//! any client of etcd connects to it. [`pb`] has the messages of the API.
//!
//! ```no_run
#![cfg_attr(feature = "server", doc = include_str!("../tests/docs/embed/main.rs"))]
//! ```
//!
//! The parts of a member are packages of their own, such as `fated-core`; `docs/architecture.md`
//! lists them.

mod compat;

#[doc(hidden)]
pub use compat::*;
#[cfg(feature = "server")]
pub use fated_client::{
    Client, ClientError, ClientOptions, DialError, KeyPair, Login, ServerStreamingCall,
    StreamingCall, TlsOptions, UnaryCall, WarningSink,
};
pub use fated_proto as pb;
#[cfg(feature = "server")]
pub use fated_server::{Config, Server, ServerError};
