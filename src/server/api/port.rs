//! The services of the operating system on which responses of the API layer depend.
//!
//! Invariant: apart from these, a response depends only on the bytes of the clients, on the core,
//! and on the tasks and timers of the tokio runtime. The simulator can therefore run this layer.

use std::{fmt::Debug, thread, time::SystemTime};

use tokio::sync::mpsc;

/// Work that would block an API thread for many milliseconds.
pub type BlockingJob = Box<dyn FnOnce() + Send>;

/// Provides the wall clock, random bytes and a worker to the API layer.
pub trait ApiSystem: Debug + Send + Sync {
    /// Returns the wall time, by which signed tokens and v2 nodes expire.
    fn wall(&self) -> SystemTime;

    /// Fills `bytes` with values that clients cannot predict.
    fn fill_random(&self, bytes: &mut [u8]);

    /// Runs the jobs in order until their sender is dropped. Drops `jobs` if it cannot run them.
    fn spawn_worker(&self, jobs: mpsc::Receiver<BlockingJob>);
}

/// The [`ApiSystem`] of production.
#[derive(Debug)]
pub(super) struct OperatingSystem;

impl ApiSystem for OperatingSystem {
    fn wall(&self) -> SystemTime {
        SystemTime::now()
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        getrandom::fill(bytes).expect("the operating system provides random bytes");
    }

    fn spawn_worker(&self, mut jobs: mpsc::Receiver<BlockingJob>) {
        let run = move || std::iter::from_fn(|| jobs.blocking_recv()).for_each(|job| job());
        // A failure drops the receiver, and the callers reject their requests.
        let _ = thread::Builder::new()
            .name("api-worker".to_owned())
            .spawn(run);
    }
}
