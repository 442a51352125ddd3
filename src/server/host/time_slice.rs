//! Makes the event loop yield its CPU core to other processes regularly.
//!
//! While large responses are sent, the event loop never waits. A client process that the scheduler
//! has assigned to the same core would then receive its response only after the next scheduler
//! tick, several milliseconds later.

use std::{
    thread,
    time::{Duration, Instant},
};

/// Time after which the event loop yields. Long enough to make the cost of the system call
/// negligible.
const TIME_SLICE: Duration = Duration::from_micros(200);

/// Time of the last yield of this thread.
#[derive(Debug)]
pub(super) struct TimeSlice(Instant);

impl TimeSlice {
    pub(super) fn start() -> Self {
        Self(Instant::now())
    }

    /// Yields the core if the time slice has been used up.
    pub(super) fn maybe_yield(&mut self) {
        if self.0.elapsed() >= TIME_SLICE {
            thread::yield_now();
            *self = Self::start();
        }
    }
}
