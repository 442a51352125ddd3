//! Makes a busy thread yield its CPU core regularly.
//!
//! While large responses are read and sent, the read workers and the event loop never wait. A
//! client process or the thread of the log that the scheduler has assigned to the same core would
//! then run only after the next scheduler tick, several milliseconds later.

use std::{
    thread,
    time::{Duration, Instant},
};

/// Time after which a thread yields. Long enough to make the cost of the system call negligible.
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
