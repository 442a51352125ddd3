//! Measures the responses that the core has built and that no connection counts yet.
//!
//! A response counts for its connection once its task has run, and a connection beyond the limit
//! frees its memory once further tasks have run. The core can build responses much faster than a
//! long queue of tasks advances. So each batch of responses counts here until a task that is queued
//! behind theirs has run, and the host delays large responses while the sum is high.
//!
//! Invariant: the sum returns to zero without an action of any client.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use tokio::{runtime, task::yield_now};

use super::Handle;

/// Size of the responses of one thread that count together.
const BATCH_BYTES: usize = 1024 * 1024;
/// Size of all batches from which on the core waits. Equals the responses of two full steps.
const BACKLOG_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Passes through the queue of tasks for which a batch counts: the call encodes its response, the
/// connection counts it, the largest connection closes, and its calls end.
const PASSES: usize = 4;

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

    /// Returns true if the core should delay further large responses.
    pub fn is_full(&self) -> bool {
        self.total.load(Ordering::Relaxed) >= BACKLOG_BYTES_MAX
    }

    /// Counts a response whose task has been woken.
    pub fn add(&self, bytes: usize) {
        // One large list alone must not delay other reads.
        let bytes = bytes.min(BACKLOG_BYTES_MAX / 2);
        if bytes == 0 || self.recent.fetch_add(bytes, Ordering::Relaxed) + bytes < BATCH_BYTES {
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
            for _ in 1..PASSES {
                yield_now().await;
            }
            total.fetch_sub(batch, Ordering::Relaxed);
        });
    }
}

impl Handle {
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
            calls.push(tokio::spawn(async move { other.is_full() }));
        }
        let other = backlog.share();
        (0..32).for_each(|_| other.add(BATCH_BYTES / 2));
        for call in calls {
            assert!(call.await.unwrap());
        }
        for _ in 0..10 * PASSES {
            yield_now().await;
        }
        assert_eq!(backlog.total.load(Ordering::Relaxed), 0);
    }
}
