//! Combines concurrent v2 writes of this member into one transaction.
//!
//! A separate task executes the writes, so that a write that has begun completes even if its client
//! disconnects. Writes whose client disconnected earlier are skipped.

use std::{collections::VecDeque, sync::Mutex};

use fated_core::kernel::{ApiError, Credentials, limits};
use fated_v2::{Write, Writing, Written};
use tokio::sync::{Mutex as Turns, oneshot};

use super::{Failure, now, run};
use crate::api::Handle;

/// Maximum number of writes in one transaction.
const TOGETHER_MAX: usize = 64;

type Answer = Result<Written, Failure>;

/// Queue of the pending writes of this member.
#[derive(Debug, Default)]
pub(super) struct Writes {
    queue: Mutex<Queue>,
    /// Held during each transaction, including those that delete expired nodes.
    pub turns: Turns<()>,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    /// Whether the task is running.
    served: bool,
}

#[derive(Debug)]
struct Waiting {
    credentials: Credentials,
    write: Write,
    answer: oneshot::Sender<Answer>,
}

impl Writes {
    /// Returns the next consecutive writes with equal credentials, which can share a transaction.
    /// Returns `None` if the queue is empty, and the task then ends.
    fn next(&self) -> Option<Vec<Waiting>> {
        let mut queue = self.queue.lock().expect("no holder of the lock panics");
        queue.waiting.retain(|waiting| !waiting.answer.is_closed());
        let Some(first) = queue.waiting.front() else {
            queue.served = false;
            return None;
        };
        let fits = |waiting: &&Waiting| waiting.credentials == first.credentials;
        let next = queue.waiting.iter().take(TOGETHER_MAX);
        let count = next.take_while(fits).count();
        Some(queue.waiting.drain(..count).collect())
    }

    /// Returns unprocessed writes to the front of the queue.
    fn requeue_writes(&self, rest: Vec<Waiting>) {
        let mut queue = self.queue.lock().expect("no holder of the lock panics");
        rest.into_iter()
            .rev()
            .for_each(|waiting| queue.waiting.push_front(waiting));
    }
}

/// Queues a write and waits for its result.
pub(super) async fn write(handle: &Handle, credentials: &Credentials, write: Write) -> Answer {
    let (answer, answered) = oneshot::channel();
    let begins = {
        let queue = &handle.v2().writes.queue;
        let mut queue = queue.lock().expect("no holder of the lock panics");
        if queue.waiting.len() >= limits::V2_WRITES_MAX {
            return Err(Failure::Store(ApiError::TooManyRequests));
        }
        queue.waiting.push_back(Waiting {
            credentials: credentials.clone(),
            write,
            answer,
        });
        !std::mem::replace(&mut queue.served, true)
    };
    if begins {
        tokio::spawn(serve(handle.clone()));
    }
    answered
        .await
        .unwrap_or(Err(Failure::Store(ApiError::Stopped)))
}

async fn serve(handle: Handle) {
    let writes = &handle.v2().writes;
    while let Some(waiting) = writes.next() {
        let _turn = writes.turns.lock().await;
        let rest = together(&handle, waiting).await;
        writes.requeue_writes(rest);
    }
}

/// Executes writes in one transaction. Returns those that were not processed.
async fn together(handle: &Handle, mut waiting: Vec<Waiting>) -> Vec<Waiting> {
    let Some(credentials) = waiting.first().map(|first| first.credentials.clone()) else {
        return waiting;
    };
    let writes = waiting
        .iter()
        .map(|waiting| waiting.write.clone())
        .collect();
    let made = run(handle, &credentials, &mut Writing::new(writes, now())).await;
    let answers = match made {
        Ok(answers) => answers,
        // One of the writes may be too large. Execute each in its own transaction.
        Err(Failure::Store(ApiError::RequestTooLarge)) if waiting.len() > 1 => {
            for one in waiting {
                Box::pin(together(handle, vec![one])).await;
            }
            return Vec::new();
        }
        Err(failure) => {
            for one in waiting {
                // The client may have disconnected.
                let _ = one.answer.send(Err(failure.clone()));
            }
            return Vec::new();
        }
    };
    let rest = waiting.split_off(answers.len());
    for (one, answer) in waiting.into_iter().zip(answers) {
        // The client may have disconnected.
        let _ = one.answer.send(answer.map_err(Failure::Tree));
    }
    rest
}
