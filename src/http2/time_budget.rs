//! Limits the processor time that clients take from a thread before its other tasks run.
//!
//! A few bytes can take milliseconds, for example to verify a token or to decompress a message.
//! Hundreds of such tasks in a row would delay the heartbeats of the core. The durations of slow
//! polls are therefore summed for each thread. Once they reach `BUDGET`, throttled tasks wait until
//! all other ready tasks have run and the sockets have been polled.
//!
//! Invariants: waiting tasks continue in the order in which they began to wait. No task waits while
//! tokio's clock is paused, so simulated runs stay deterministic.

use std::{
    future::poll_fn,
    mem,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use tokio::time::Instant;

/// Duration from which a poll counts. An ordinary call takes a small fraction of it.
const SLOW_POLL_TIME: Duration = Duration::from_micros(200);
/// Time of slow polls after which other tasks run. A heartbeat passes through several tasks.
const BUDGET: Duration = Duration::from_millis(10);

thread_local! {
    /// In an `Arc`, because a runtime with several threads may renew it on another one.
    static USAGE: Arc<Mutex<BudgetUsage>> = Arc::default();
}

#[cfg(test)]
thread_local! {
    /// Replaces the measured time of each poll, which depends on the load of the machine.
    pub(super) static FIXED_POLL_TIME: std::cell::Cell<Option<Duration>> =
        const { std::cell::Cell::new(None) };
}

#[derive(Default)]
struct BudgetUsage {
    spent: Duration,
    waiting: Vec<Waker>,
}

fn lock(usage: &Mutex<BudgetUsage>) -> MutexGuard<'_, BudgetUsage> {
    usage.lock().expect("lock is not poisoned")
}

/// Returns a future that polls `future` only while the thread has time left for its clients.
pub fn throttle<F: Future + Unpin>(mut future: F) -> impl Future<Output = F::Output> {
    poll_fn(move |cx| {
        ready!(poll_ready(cx));
        let started = Instant::now();
        let output = Pin::new(&mut future).poll(cx);
        charge(poll_time(started));
        output
    })
}

/// Returns the time for which the current poll has run.
pub(super) fn poll_time(started: Instant) -> Duration {
    #[cfg(test)]
    if let Some(time) = FIXED_POLL_TIME.get() {
        return time;
    }
    started.elapsed()
}

/// Ready while the budget is not used up.
pub(super) fn poll_ready(cx: &mut Context<'_>) -> Poll<()> {
    USAGE.with(|usage| {
        let mut usage = lock(usage);
        if usage.spent < BUDGET {
            return Poll::Ready(());
        }
        usage.waiting.push(cx.waker().clone());
        Poll::Pending
    })
}

/// Returns true if a poll that has run for `elapsed` is slow and uses up the budget.
pub(super) fn is_exceeded_by(elapsed: Duration) -> bool {
    elapsed >= SLOW_POLL_TIME && USAGE.with(|usage| lock(usage).spent) + elapsed >= BUDGET
}

/// Counts a poll that has taken `elapsed`. Returns true if it was slow.
pub(super) fn charge(elapsed: Duration) -> bool {
    if elapsed < SLOW_POLL_TIME {
        return false;
    }
    let usage = USAGE.with(Arc::clone);
    let mut locked = lock(&usage);
    let before = locked.spent;
    locked.spent += elapsed;
    drop(locked);
    if before < BUDGET && before + elapsed >= BUDGET {
        tokio::spawn(BudgetRenewal(usage).run());
    }
    true
}

/// Renews the budget when it is dropped, and therefore also when its runtime shuts down.
struct BudgetRenewal(Arc<Mutex<BudgetUsage>>);

impl BudgetRenewal {
    async fn run(self) {
        tokio::task::yield_now().await;
        let waiting = mem::take(&mut lock(&self.0).waiting);
        // The renewal runs directly before the waiting tasks, so that no other task overtakes them.
        tokio::spawn(async move { drop(self) });
        waiting.into_iter().for_each(Waker::wake);
    }
}

impl Drop for BudgetRenewal {
    fn drop(&mut self) {
        let usage = mem::take(&mut *lock(&self.0));
        usage.waiting.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: another task runs between two tasks that use up the budget, which keep their order.
    #[tokio::test]
    async fn other_tasks_run_between_slow_ones() {
        let (sender, mut log) = tokio::sync::mpsc::unbounded_channel();
        for number in 0..5 {
            let sender = sender.clone();
            tokio::spawn(throttle(Box::pin(async move {
                charge(BUDGET);
                sender.send((number, true)).unwrap();
                tokio::spawn(async move { sender.send((number, false)).unwrap() });
            })));
        }
        for number in 0..5 {
            assert_eq!(log.recv().await, Some((number, true)));
            assert_eq!(log.recv().await, Some((number, false)));
        }
    }
}
