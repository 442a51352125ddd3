//! Seeds for random number generators.

use std::hash::{BuildHasher, RandomState};

use super::clock::Clock;

/// Returns a different seed for each call. The standard library seeds its hashers from the system's
/// random number generator.
pub(crate) fn random_seed() -> u64 {
    let wall = Clock::wall().as_nanos();
    RandomState::new().hash_one((wall, std::process::id()))
}
