//! Makes a busy thread yield its CPU core regularly.
//!
//! While large responses are read and sent, the read workers and the event loop never wait. A
//! client process or the thread of the log that the scheduler has assigned to the same core would
//! then run only after the next scheduler tick, several milliseconds later.

use std::{
    cell::Cell,
    thread,
    time::{Duration, Instant},
};

/// Time after which a thread yields. Long enough to make the cost of the system call negligible.
const TIME_SLICE: Duration = Duration::from_micros(200);

thread_local! {
    static LAST_YIELD: Cell<Instant> = Cell::new(Instant::now());
}

/// Yields the core if this thread has used up its time slice.
pub(crate) fn maybe_yield() {
    if LAST_YIELD.get().elapsed() >= TIME_SLICE {
        thread::yield_now();
        LAST_YIELD.set(Instant::now());
    }
}
