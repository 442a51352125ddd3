//! Runs a range of seeds on several threads.
//!
//! Invariant: each result goes to the consumer as soon as it is available, one at a time, and is
//! not stored elsewhere. A batch of any length therefore needs only the memory of the current runs.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use super::Place;

impl Place {
    /// Returns the number of threads.
    pub fn threads(&self) -> usize {
        let cores = || thread::available_parallelism().map_or(1, usize::from);
        self.jobs.unwrap_or_else(cores).max(1)
    }

    /// Runs `work` for each seed and passes the result to `take`. Ends after `count` seeds, or when
    /// `more` returns false.
    pub fn each<T: Send>(
        &self,
        count: u64,
        more: impl Fn() -> bool + Sync,
        work: impl Fn(u64) -> T + Sync,
        take: impl FnMut(u64, T) + Send,
    ) {
        let next = AtomicU64::new(0);
        let take = Mutex::new(take);
        thread::scope(|scope| {
            for _ in 0..self.threads() {
                scope.spawn(|| {
                    while more() {
                        let number = next.fetch_add(1, Ordering::Relaxed);
                        if number >= count {
                            return;
                        }
                        let seed = self.from.wrapping_add(number);
                        let result = work(seed);
                        (take.lock().expect("the lock is not poisoned"))(seed, result);
                    }
                });
            }
        });
    }
}
