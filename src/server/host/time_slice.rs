//! Makes a busy thread yield its CPU core regularly.
//!
//! While large responses are read and sent, the read workers and the event loop never wait. A
//! client process or the thread of the log that the scheduler has assigned to the same core would
//! then run only after the next scheduler tick, several milliseconds later.
//!
//! A thread that never waits keeps a yielded core until that tick. Beside such threads, yields are
//! therefore rare, so that the member keeps its share of the machine.

use std::{
    cell::Cell,
    thread,
    time::{Duration, Instant},
};

/// Time after which a thread yields. Long enough to make the cost of the system call negligible.
const TIME_SLICE: Duration = Duration::from_micros(200);
/// Average duration of yields above which the other threads of the core count as busy.
const AVERAGE_DURATION_MAX: Duration = Duration::from_millis(1);
/// Divisor for the weight of one yield in the moving average.
const AVERAGE_WEIGHT: u32 = 16;
/// Longest duration that counts for a yield: one tick. A stopped process would report any time.
const DURATION_MAX: Duration = Duration::from_millis(4);
/// Time slice beside busy threads, as a multiple of the duration of the last yield.
const BUSY_FACTOR: u32 = 8;

thread_local! {
    static CURRENT: Cell<TimeSlice> = Cell::new(TimeSlice::start(Instant::now()));
}

/// Time for which a thread keeps its core.
#[derive(Clone, Copy, Debug)]
struct TimeSlice {
    end: Instant,
    /// Moving average of the duration of the thread's yields.
    average: Duration,
}

impl TimeSlice {
    fn start(now: Instant) -> Self {
        let (end, average) = (now + TIME_SLICE, Duration::ZERO);
        Self { end, average }
    }

    /// Returns the slice after a yield that has ended `now`.
    fn after_yield(self, duration: Duration, now: Instant) -> Self {
        let duration = duration.min(DURATION_MAX);
        let average = self.average - self.average / AVERAGE_WEIGHT + duration / AVERAGE_WEIGHT;
        let end = match average > AVERAGE_DURATION_MAX {
            true => now + TIME_SLICE.max(duration * BUSY_FACTOR),
            false => now + TIME_SLICE,
        };
        Self { end, average }
    }
}

/// Yields the core if this thread has used up its time slice.
pub(crate) fn maybe_yield() {
    let (slice, start) = (CURRENT.get(), Instant::now());
    if start >= slice.end {
        thread::yield_now();
        let now = Instant::now();
        CURRENT.set(slice.after_yield(now - start, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_long_yields_lengthen_the_slice() {
        let now = Instant::now();
        let mut slice = TimeSlice::start(now);
        let mut length_after = |yields, micros| {
            for _ in 0..yields {
                slice = slice.after_yield(Duration::from_micros(micros), now);
            }
            slice.end - now
        };
        assert_eq!(length_after(1, 60_000_000), TIME_SLICE);
        assert_eq!(length_after(10, 3000), Duration::from_millis(24));
        assert_eq!(length_after(1, 1), TIME_SLICE);
        assert_eq!(length_after(20, 100), TIME_SLICE);
    }
}
