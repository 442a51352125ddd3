//! A fated member as a server: its configuration, its host on tokio, and the gRPC and JSON API.
//!
//! [`Server`] runs a member inside a program. The modules are the parts from which it is assembled,
//! for the command-line tools and the proxies.

#![forbid(unsafe_code)]

pub mod api;
pub mod config;
mod deprecated;
mod embedded;
#[doc(hidden)]
pub mod etcd;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod host;
mod size;
pub mod startup;

pub use embedded::{Config, Server, ServerError};
pub use size::size_text;
