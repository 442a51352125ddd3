//! Starts a member from its configuration, and stops it.

mod api_layer;
mod aside;
mod audit;
mod backup;
pub mod boot;
mod bootstrap;
mod claimed;
mod cluster_info;
mod discovery;
mod displacement;
mod duplicates;
mod failpoints;
mod fallback;
mod gauges;
mod identity;
mod join;
mod listen;
mod log_location;
mod member_ids;
mod outage;
mod process;
mod repair;
mod reporting;
mod resolve;
mod scrub;
mod storage;

// Only for the other packages of this workspace.
#[doc(hidden)]
pub mod admission;
#[doc(hidden)]
pub mod custom_loop;
#[doc(hidden)]
pub mod data_dir;
#[doc(hidden)]
pub mod srv;
#[doc(hidden)]
pub mod start;
#[doc(hidden)]
pub mod takeover;

pub use process::main;
