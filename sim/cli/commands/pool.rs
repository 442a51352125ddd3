//! Runs a range of seeds on several threads.
//!
//! Invariant: a seed's result goes to the consumer as soon as it is available, one at a time, and is
//! not stored elsewhere. A batch of any length therefore needs only the memory of the current runs.

use std::{
    collections::BTreeMap,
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

    /// Runs `work` for each job, and returns the results in the order of the jobs.
    pub fn map<J: Sync, T: Send>(&self, jobs: &[J], work: impl Fn(&J) -> T + Sync) -> Vec<T> {
        let (positions, mut results) = (Self { from: 0, ..*self }, BTreeMap::new());
        let store = |at, result| drop(results.insert(at, result));
        positions.for_each_seed(
            jobs.len() as u64,
            || true,
            |at| work(&jobs[at as usize]),
            store,
        );
        results.into_values().collect()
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
