//! Starts a member from its configuration, and stops it.

mod audit;
pub mod boot;
mod bootstrap;
mod cluster_info;
pub mod data_dir;
mod discovery;
mod failpoints;
mod hash_check;
mod join;
mod listen;
mod process;
mod reporting;
mod resolve;
pub mod srv;
pub mod start;
mod storage;

pub use process::main;
