//! Measures the responses that the core has built and that no connection counts yet.
//!
//! A response counts for its connection once its task has run, and a connection beyond the limit
//! frees its memory once further tasks have run. The core can build responses much faster than a
//! long queue of tasks advances. So each batch of responses counts here until a task that is queued
//! behind theirs has run, and the host delays large responses while the sum is high.
//!
//! Invariant: the sum returns to zero without an action of any client.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use fated_core::bound;
use tokio::{runtime, task::yield_now};

use super::Handle;

/// Number of batches that fill the backlog. The responses of one batch count together.
const BATCHES_MAX: usize = 16;
/// Size of all batches from which on the core waits. Equals the responses of two full steps.
const BACKLOG_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Passes through the queue of tasks for which a batch counts: the call encodes its response, the
/// connection counts it, the largest connection closes, and its calls end.
const PASSES: usize = 4;
/// Time after which the core checks again whether the API layer takes further large responses.
const DELAY: Duration = Duration::from_millis(1);

/// Responses on their way to the connections.
#[derive(Default, Debug)]
pub(crate) struct ResponseBacklog {
    /// Bytes of this thread that are in no batch yet.
    recent: AtomicUsize,
    /// Bytes in the batches of all threads.
    total: Arc<AtomicUsize>,
}

impl ResponseBacklog {
    /// Returns the counter of a further thread.
    pub fn share(&self) -> Self {
        Self {
            recent: AtomicUsize::new(0),
            total: Arc::clone(&self.total),
        }
    }

    /// Returns the time for which the core should delay further large responses.
    pub fn delay(&self) -> Option<Duration> {
        (self.total.load(Ordering::Relaxed) >= bytes_max()).then_some(DELAY)
    }

    /// Counts a response whose task has been woken.
    pub fn add(&self, bytes: usize) {
        // One large list alone must not delay other reads.
        let (bytes, batch_bytes) = (bytes.min(bytes_max() / 2), bytes_max() / BATCHES_MAX);
        if bytes == 0 || self.recent.fetch_add(bytes, Ordering::Relaxed) + bytes < batch_bytes {
            return;
        }
        let batch = self.recent.swap(0, Ordering::Relaxed);
        // An embedding program may deliver responses outside of a runtime.
        let Ok(runtime) = runtime::Handle::try_current() else {
            return;
        };
        let total = Arc::clone(&self.total);
        total.fetch_add(batch, Ordering::Relaxed);
        runtime.spawn(async move {
            // The tasks of the responses may wait for the time budget for many passes.
            fated_http2::throttle(std::future::ready(())).await;
            for _ in 1..PASSES {
                yield_now().await;
            }
            total.fetch_sub(batch, Ordering::Relaxed);
        });
    }
}

fn bytes_max() -> usize {
    bound!("backlog bytes", BACKLOG_BYTES_MAX)
}

impl Handle {
    /// Returns the time for which the host should delay further large responses of the core.
    #[doc(hidden)]
    pub fn response_delay(&self) -> Option<Duration> {
        self.shared.backlog.delay()
    }

    /// Returns the backlog of all API threads.
    pub(crate) fn backlog(&self) -> ResponseBacklog {
        self.shared.backlog.share()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: the responses of all threads count until the tasks that were woken for them have run.
    #[tokio::test]
    async fn the_backlog_ends_after_the_earlier_tasks() {
        let backlog = ResponseBacklog::default();
        let mut calls = Vec::new();
        for _ in 0..1000 {
            let other = backlog.share();
            calls.push(tokio::spawn(async move { other.delay().is_some() }));
        }
        let other = backlog.share();
        (0..32).for_each(|_| other.add(BACKLOG_BYTES_MAX / 32));
        for call in calls {
            assert!(call.await.unwrap());
        }
        for _ in 0..10 * PASSES {
            yield_now().await;
        }
        assert_eq!(backlog.total.load(Ordering::Relaxed), 0);
    }

    /// Goal: a response also counts while its task waits behind tasks that use up the time budget.
    #[tokio::test]
    async fn the_backlog_ends_after_throttled_tasks() {
        for _ in 0..2 * PASSES {
            let slow = async { std::thread::sleep(Duration::from_millis(10)) };
            tokio::spawn(fated_http2::throttle(Box::pin(slow)));
        }
        let backlog = ResponseBacklog::default();
        let other = backlog.share();
        let call = Box::pin(async move { other.delay().is_some() });
        let call = tokio::spawn(fated_http2::throttle(call));
        (0..2).for_each(|_| backlog.add(BACKLOG_BYTES_MAX / 2));
        assert!(call.await.unwrap());
    }
}
