//! Combines concurrent v2 writes of this member into one transaction.
//!
//! A separate task executes the writes, so that a write that has begun completes even if its client
//! disconnects. Writes whose client disconnected earlier are skipped.

use std::{collections::VecDeque, sync::Mutex};

use fated_core::kernel::{ApiError, Credentials, limits};
use fated_v2::{Write, WriteExchange, WriteKind, WriteResult};
use tokio::sync::{Mutex as AsyncMutex, oneshot};

use super::{ExchangeError, claim::run_with_claim, now};
use crate::api::Handle;

/// Maximum number of writes in one transaction.
pub(super) const BATCH_WRITES_MAX: usize = 64;
/// Size up to which only the number of pending writes limits a write. All of them take 40 MiB.
const SMALL_WRITE_BYTES_MAX: usize = 4096;

type WriteOutcome = Result<WriteResult, ExchangeError>;

/// Queue of the pending writes of this member.
#[derive(Debug, Default)]
pub(super) struct WriteBatcher {
    queue: Mutex<WriteQueue>,
    /// Held during each transaction, including those that delete expired nodes.
    pub txn_lock: AsyncMutex<()>,
}

#[derive(Debug, Default)]
struct WriteQueue {
    pending: VecDeque<PendingWrite>,
    /// Whether the task is running.
    task_running: bool,
}

#[derive(Debug)]
struct PendingWrite {
    credentials: Credentials,
    write: Write,
    reply: oneshot::Sender<WriteOutcome>,
}

impl WriteQueue {
    /// Returns true if the write fits the limits for the number and the size of pending writes.
    fn has_space(&self, write: &Write) -> bool {
        let bytes = write_bytes(write);
        let queued = self.pending.iter().map(|it| write_bytes(&it.write));
        let fits = bytes <= SMALL_WRITE_BYTES_MAX
            || bytes + queued.sum::<usize>() <= limits::HELD_BYTES_MAX;
        fits && self.pending.len() < limits::V2_WRITES_MAX
    }
}

impl WriteBatcher {
    /// Returns the next consecutive writes with equal credentials, which can share a transaction.
    /// Returns `None` if the queue is empty, and the task then ends.
    fn next(&self) -> Option<Vec<PendingWrite>> {
        let mut queue = self.queue.lock().expect("lock is not poisoned");
        queue.pending.retain(|pending| !pending.reply.is_closed());
        let Some(first) = queue.pending.front() else {
            queue.task_running = false;
            return None;
        };
        let fits = |pending: &&PendingWrite| pending.credentials == first.credentials;
        let next = queue.pending.iter().take(BATCH_WRITES_MAX);
        let count = next.take_while(fits).count();
        Some(queue.pending.drain(..count).collect())
    }

    /// Returns unprocessed writes to the front of the queue.
    fn requeue_writes(&self, rest: Vec<PendingWrite>) {
        let mut queue = self.queue.lock().expect("lock is not poisoned");
        rest.into_iter()
            .rev()
            .for_each(|pending| queue.pending.push_front(pending));
    }
}

/// Queues a write and waits for its result.
pub(super) async fn write(
    handle: &Handle,
    credentials: &Credentials,
    write: Write,
) -> WriteOutcome {
    let (reply, receiver) = oneshot::channel();
    let needs_task = {
        let queue = &handle.v2().writes.queue;
        let mut queue = queue.lock().expect("lock is not poisoned");
        if !queue.has_space(&write) {
            return Err(ExchangeError::Store(ApiError::TooManyRequests));
        }
        queue.pending.push_back(PendingWrite {
            credentials: credentials.clone(),
            write,
            reply,
        });
        !std::mem::replace(&mut queue.task_running, true)
    };
    if needs_task {
        tokio::spawn(serve(handle.clone()));
    }
    receiver
        .await
        .unwrap_or(Err(ExchangeError::Store(ApiError::Stopped)))
}

async fn serve(handle: Handle) {
    let writes = &handle.v2().writes;
    while let Some(pending) = writes.next() {
        let _guard = writes.txn_lock.lock().await;
        let rest = execute_batch(&handle, pending).await;
        writes.requeue_writes(rest);
    }
}

/// Executes writes in one transaction. Returns those that were not processed.
async fn execute_batch(handle: &Handle, mut pending: Vec<PendingWrite>) -> Vec<PendingWrite> {
    let Some(credentials) = pending.first().map(|first| first.credentials.clone()) else {
        return pending;
    };
    let create = || {
        let writes = pending.iter().map(|pending| pending.write.clone());
        WriteExchange::new(writes.collect(), now(handle))
    };
    let outcome = run_with_claim(handle, &credentials, create).await;
    let results = match outcome {
        Ok(results) => results,
        // One of the writes may be too large or depend on a damaged node. None was applied, so
        // execute each in its own transaction.
        Err(
            ExchangeError::Store(ApiError::RequestTooLarge | ApiError::ResponseTooLarge)
            | ExchangeError::Damaged(_),
        ) if pending.len() > 1 => {
            for entry in pending {
                Box::pin(execute_batch(handle, vec![entry])).await;
            }
            return Vec::new();
        }
        Err(failure) => {
            for entry in pending {
                // The client may have disconnected.
                let _ = entry.reply.send(Err(failure.clone()));
            }
            return Vec::new();
        }
    };
    let rest = pending.split_off(results.len());
    for (entry, reply) in pending.into_iter().zip(results) {
        // The client may have disconnected.
        let _ = entry.reply.send(reply.map_err(ExchangeError::Tree));
    }
    rest
}

/// Returns the size of the fields that a client can enlarge.
fn write_bytes(write: &Write) -> usize {
    let compared = match &write.kind {
        WriteKind::CompareAndSwap(it) | WriteKind::CompareAndDelete(it) => it.value.len(),
        _ => 0,
    };
    write.path.bytes().len() + write.value.len() + compared
}

#[cfg(test)]
mod tests {
    use fated_v2::Path;

    use super::*;

    /// Goal: large writes are limited by their size, and do not lock out small ones.
    #[test]
    fn pending_writes_are_limited_by_size() {
        let write = |bytes| Write {
            path: Path::default(),
            kind: WriteKind::Update,
            value: vec![0_u8; bytes].into(),
            expiration: None,
            refresh: false,
        };
        let (mut queue, large) = (WriteQueue::default(), write(1 << 20));
        while queue.has_space(&large) {
            queue.pending.push_back(PendingWrite {
                credentials: Credentials::default(),
                write: large.clone(),
                reply: oneshot::channel().0,
            });
        }
        assert!((63..=64).contains(&queue.pending.len()));
        assert!(queue.has_space(&write(100)));
    }
}
