//! Building blocks of the deterministic simulator that do not depend on a scenario or workload.
//!
//! Interface:
//! - [`queue`] orders future events by virtual time.
//! - [`clock`], [`disk`] and [`store`] are the devices of a member, with their failure modes.
//! - [`draw`] samples random distributions.
//! - [`counters`] counts events, and [`trace`] hashes and prints the steps of a run.
//!
//! Invariant: the caller supplies virtual time and entropy, so equal inputs give equal results.

pub mod clock;
pub mod counters;
pub mod disk;
pub mod draw;
pub mod queue;
pub mod store;
pub mod trace;
