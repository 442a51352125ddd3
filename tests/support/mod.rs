//! Test harness that starts member processes on loopback ports, controls them and sends requests to
//! them.
//!
//! Invariants: tests wait for conditions and assert no upper bound on time. Every wait has a
//! timeout and reports the last log lines of the members when it expires. Every process ends when
//! its owner is dropped, even if a test panics.

#![allow(
    dead_code,
    unused_imports,
    reason = "each part of the test suite uses another part of the harness"
)]

pub mod client;
pub mod cluster;
pub mod dns;
pub mod launcher;
pub mod mounts;
pub mod namespaces;
pub mod permit;

pub mod random;
pub mod server;
pub mod tool;

pub use client::{Client, Watch};
pub use cluster::Cluster;
pub use launcher::{Process, TIMEOUT, log, ports, wait_for};
pub use random::Random;
pub use server::{Server, api_threads};
pub use tool::{Tool, enable_hangups};

/// Polls `condition` until it returns a value. Panics with `expectation` after [`TIMEOUT`].
#[track_caller]
pub fn eventually<T>(expectation: &str, condition: impl FnMut() -> Option<T>) -> T {
    wait_for(TIMEOUT, condition).expect(expectation)
}

/// Reports that the system lacks a feature that a test needs. With the variable `CI`, the test
/// fails. Otherwise the line goes directly to standard error, which the runner does not capture.
pub fn report_skipped(test: &str, reason: &str) {
    use std::io::Write;
    let is_required = std::env::var("CI").is_ok_and(|value| !["", "false"].contains(&&*value));
    assert!(!is_required, "{test} cannot run: {reason}");
    let _ = writeln!(std::io::stderr(), "SKIPPED: {test}: {reason}");
}
