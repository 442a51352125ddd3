//! A tokio runtime that runs only when the world lets it, on a clock that the world advances.
//!
//! Invariant: the order of its tasks and the choices of `select!` depend only on its seed and on
//! the calls of [`SteppedRuntime::run`].

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::runtime::{Builder, Handle, RngSeed, Runtime, UnhandledPanic};

/// Rounds of tasks after which one of them counts as a busy loop.
const ROUNDS_MAX: u32 = 1_000_000;

/// The tasks of one process.
pub(super) struct SteppedRuntime {
    runtime: Runtime,
    /// Number of polls of its tasks.
    polls: Arc<AtomicU64>,
    /// Whether the world has scheduled its next run.
    has_turn: bool,
}

impl SteppedRuntime {
    pub fn new(seed: u64) -> Self {
        let polls = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&polls);
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
            .unhandled_panic(UnhandledPanic::ShutdownRuntime)
            .on_before_task_poll(move |_| {
                counter.fetch_add(1, Relaxed);
            })
            .build();
        Self {
            runtime: runtime.expect("a runtime without I/O needs no resources"),
            polls,
            has_turn: false,
        }
    }

    pub fn handle(&self) -> &Handle {
        self.runtime.handle()
    }

    /// Returns true once if a task has been woken since the last run, or there is other work.
    pub fn claim_turn(&mut self, has_work: bool) -> bool {
        let is_woken = || self.handle().metrics().global_queue_depth() > 0;
        let is_due = !self.has_turn && (has_work || is_woken());
        self.has_turn |= is_due;
        is_due
    }

    /// Advances the clock, and runs the tasks until all of them wait.
    pub fn run(&mut self, nanos: u64) {
        self.has_turn = false;
        self.runtime.block_on(async {
            tokio::time::advance(Duration::from_nanos(nanos)).await;
            for _ in 0..ROUNDS_MAX {
                let before = self.polls.load(Relaxed);
                tokio::task::yield_now().await;
                if self.polls.load(Relaxed) == before {
                    return;
                }
            }
            panic!("a task of the API layer never waits");
        });
    }
}
