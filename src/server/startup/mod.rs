//! Starts a member from its configuration, and stops it.

mod audit;
pub mod boot;
pub(crate) mod bootstrap;
mod channel;
mod cluster_info;
pub mod data_dir;
pub(crate) mod discovery;
mod failpoints;
mod hashes;
mod join;
pub(crate) mod listen;
pub mod names;
mod reporting;
mod resolve;
pub mod srv;
pub mod start;
mod storage;
pub(crate) mod tokens;

pub use start::main;
