//! Tests programs that use `etcd-client` against a simulated cluster with faults.
//!
//! A test runs on a single-threaded tokio runtime whose clock advances only when all tasks wait.
//! The members are the production state machines of fated on simulated disks and links. Clients
//! are values of `etcd_client::Client` whose channel is in memory. `docs/simulated-tests.md` is the
//! manual.
//!
//! Interface:
//! - [`macro@test`] runs an async function once for each seed.
//! - [`Cluster`] creates clients and injects faults.
//! - [`Simulation`] runs a test without the attribute, and [`Outcome`] describes one run.
//!
//! Invariant: the seed decides every delay and choice of the cluster, so a deterministic test has
//! the same [`Outcome::trace_hash`] in every run of a seed.

#![forbid(unsafe_code)]

// The attribute expands to paths that begin with the name of this library.
#[cfg(test)]
extern crate self as fated_sim;

mod channel;
mod cluster;
mod faults;
mod network;
mod outcome;
mod panics;
mod recipes;
mod recording;
mod rpc;
mod services;
mod simulation;
mod storage;
#[cfg(test)]
mod tests;
mod world;

pub use cluster::{ClientOptions, Cluster};
pub use fated_sim_macros::test;
pub use faults::{FaultKind, FaultTarget, InjectedFault};
pub use outcome::Outcome;
pub use simulation::{Simulation, TestResult};
