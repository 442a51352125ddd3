//! Test harness that starts member processes on loopback ports, controls them and sends requests to
//! them.
//!
//! Invariants: every wait has a timeout and reports the last log lines of the members when it
//! expires. Every process ends when its owner is dropped, even if a test panics. At most
//! [`permit::PERMITS`] permits are held at a time, which limits the number of concurrent tests with
//! servers.

#![allow(
    dead_code,
    unused_imports,
    reason = "each part of the test suite uses another part of the harness"
)]

pub mod client;
pub mod cluster;
pub mod dns;
pub mod log;
pub mod mounts;
pub mod namespaces;
pub mod permit;
pub mod ports;
pub mod random;
pub mod server;
pub mod tool;

pub use client::{Client, Watch};
pub use cluster::Cluster;
pub use random::Random;
pub use server::{Server, api_threads};
pub use tool::Tool;

use std::{
    thread,
    time::{Duration, Instant},
};

/// Polling interval for conditions.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls `condition` until it returns a value. Returns `None` after `limit`.
pub fn wait_for<T>(limit: Duration, mut condition: impl FnMut() -> Option<T>) -> Option<T> {
    let end = Instant::now() + limit;
    loop {
        if let Some(value) = condition() {
            return Some(value);
        }
        if Instant::now() >= end {
            return None;
        }
        thread::sleep(POLL_INTERVAL);
    }
}
