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

use super::PoolArgs;

impl PoolArgs {
    /// Returns the number of threads.
    pub fn threads(&self) -> usize {
        let cores = || thread::available_parallelism().map_or(1, usize::from);
        self.jobs.unwrap_or_else(cores).max(1)
    }

    /// Runs `work` for each seed and passes the result to `consume`. Ends after `count` seeds, or
    /// when `should_continue` returns false.
    pub fn for_each_seed<T: Send>(
        &self,
        count: u64,
        should_continue: impl Fn() -> bool + Sync,
        work: impl Fn(u64) -> T + Sync,
        consume: impl FnMut(u64, T) + Send,
    ) {
        let next = AtomicU64::new(0);
        let consume = Mutex::new(consume);
        thread::scope(|scope| {
            for _ in 0..self.threads() {
                scope.spawn(|| {
                    while should_continue() {
                        let number = next.fetch_add(1, Ordering::Relaxed);
                        if number >= count {
                            return;
                        }
                        let seed = self.from.wrapping_add(number);
                        let result = work(seed);
                        (consume.lock().expect("the lock is not poisoned"))(seed, result);
                    }
                });
            }
        });
    }
}
