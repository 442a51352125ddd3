//! Simulates a fated cluster under injected faults and checks its behaviour.
//!
//! This package contains the scenarios, workloads and planted bugs. Devices, the event queue and
//! traces come from [`fated_sim_engine`], and histories are checked by [`fated_checker`].
//!
//! Each module depends only on earlier ones. Only `world` and `run` need a simulation build. The
//! other modules have unit tests of their own.

pub mod check;
pub mod plan;

pub mod counters;
pub mod device;
pub mod observe;

pub mod mutants;
pub mod search;

#[cfg(madsim)]
mod world;

#[cfg(madsim)]
pub mod run;
