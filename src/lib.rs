//! A strongly consistent key-value store with etcd's v3 API, as a library.
//!
//! [`Server`] runs a member inside a program, and [`Config`] holds its settings. Any client of etcd
//! connects to it. [`pb`] has the messages and the gRPC clients of the API.
//!
//! The parts of a member are packages of their own, such as `fated-core`; `docs/architecture.md`
//! lists them.

mod compat;

#[doc(hidden)]
pub use compat::*;
pub use fated_proto as pb;
#[cfg(feature = "server")]
pub use fated_server::{Config, Server, ServerError};
