//! Converts large responses to JSON on a worker thread.
//!
//! The core runs on the API threads, and a million records take seconds to convert. A leader that
//! converted them there would send no heartbeats meanwhile.
//!
//! Invariant: responses of at most `QUEUED_BYTES_MAX`, and one more for each API thread, wait for
//! the worker.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicUsize, Ordering},
};

use fated_core::kernel::ApiError;
use tokio::sync::{mpsc, oneshot};

use super::{Handle, port::BlockingJob};

/// Size from which the worker converts a response. Smaller ones take a few milliseconds.
const WORKER_BYTES_MIN: usize = 256 * 1024;
/// Size of the waiting responses from which the caller converts its own. That delays further reads,
/// whose responses no other budget would count.
const QUEUED_BYTES_MAX: usize = 128 * 1024 * 1024;

/// Queue of the worker, which starts with the first large response.
#[derive(Debug, Default)]
pub(super) struct JsonConverter {
    jobs: OnceLock<mpsc::Sender<BlockingJob>>,
    queued_bytes: AtomicUsize,
}

#[cfg(test)]
impl JsonConverter {
    /// Returns true if a response has started the worker.
    pub(super) fn has_started(&self) -> bool {
        self.jobs.get().is_some()
    }
}

impl Handle {
    /// Runs the conversion of a response of `bytes` bytes, on the worker if it is large.
    pub(super) async fn convert<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let converter = self.large_reads().converter();
        let queued_bytes = &converter.queued_bytes;
        if bytes < WORKER_BYTES_MIN || queued_bytes.load(Ordering::Relaxed) >= QUEUED_BYTES_MAX {
            return Ok(work());
        }
        let jobs = converter.jobs.get_or_init(|| {
            let (sender, jobs) = mpsc::channel(QUEUED_BYTES_MAX / WORKER_BYTES_MIN);
            self.system().spawn_worker(jobs);
            sender
        });
        // The queue is closed if the system has refused the thread.
        let Ok(slot) = jobs.try_reserve() else {
            return Ok(work());
        };
        queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        let (converter, (sender, converted)) = (Arc::clone(converter), oneshot::channel());
        let job: BlockingJob = Box::new(move || {
            if !sender.is_closed() {
                // The client may disconnect during the conversion.
                let _ = sender.send(work());
            }
            converter.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        });
        slot.send(job);
        converted.await.map_err(|_| ApiError::Stopped)
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;
    use crate::api::ApiLimits;

    #[tokio::test]
    async fn large_responses_are_converted_on_another_thread() {
        let (events, _queue) = mpsc::unbounded_channel();
        let handle = Handle::new(events, ApiLimits::default());
        let (large, full) = (WORKER_BYTES_MIN, 2 * QUEUED_BYTES_MAX);
        let queued_bytes = &handle.large_reads().converter().queued_bytes;
        for (bytes, queued, moves) in [(1, 0, false), (large, 0, true), (large, full, false)] {
            queued_bytes.fetch_add(queued, Ordering::Relaxed);
            let id = handle.convert(bytes, || thread::current().id()).await;
            assert_eq!(id.unwrap() != thread::current().id(), moves);
        }
    }
}
