//! Serves `HashKV` and `Hash` on the read workers, one call at a time.
//!
//! Workers see only committed batches. A hash that covers uncommitted writes therefore makes the
//! open batch due and waits for its commit.
//!
//! Invariant: only the first task has an operation at the workers. A worker cannot be interrupted,
//! so the next task also waits for the operation of a call that has ended.

use std::collections::BTreeMap;

use fated_proto::etcdserverpb::{HashKvResponse, HashResponse};

use super::{Applier, Mail};
use crate::{
    apply::{ApplyError, kv::header, split_error},
    backend::Backend,
    kernel::{
        ApiError, CallId, Context, DiskError, Fault, Instant, ReadOp, ReadOutcome, Response, Ticket,
    },
    mvcc::{HashWalk, ReadError, Store},
    node::mail::FrontendInput,
};

/// Hashes in order of arrival.
#[derive(Debug, Default)]
pub(super) struct HashQueue {
    /// Tasks by their number of arrival.
    tasks: BTreeMap<u64, HashTask>,
    /// Number of the task of each call. A client can cancel thousands of calls in one step.
    numbers: BTreeMap<CallId, u64>,
    /// Progress of the first task, if it has begun.
    running: Option<RunningHash>,
    /// Ticket of the latest operation, whose task may have ended.
    last_ticket: Option<Ticket>,
}

/// One `HashKV` or `Hash` call.
#[derive(Debug)]
struct HashTask {
    call: CallId,
    started_at: Instant,
    /// Requested revision of `HashKV`. `None` for `Hash`.
    revision: Option<i64>,
}

#[derive(Debug)]
struct RunningHash {
    /// Progress of `HashKV`. `None` for `Hash`.
    walk: Option<HashWalk>,
    /// Number of the batch that must be committed before a worker reads.
    batch: u64,
}

impl HashQueue {
    /// Queues `HashKV` of a revision, or `Hash` if there is none.
    pub fn push(&mut self, call: CallId, revision: Option<i64>, started_at: Instant) {
        let number = self.tasks.last_key_value().map_or(0, |(last, _)| last + 1);
        let task = HashTask {
            call,
            started_at,
            revision,
        };
        self.tasks.insert(number, task);
        self.numbers.insert(call, number);
    }

    /// Returns true if the result of this operation belongs to the running hash.
    pub fn waits_for(&self, ticket: Ticket) -> bool {
        self.running.is_some() && self.last_ticket == Some(ticket)
    }

    /// Returns true if the hash in progress needs records that a compaction would remove.
    pub fn delays_compaction(&self, store: &Store) -> bool {
        let walk = self.running.as_ref().and_then(|it| it.walk.as_ref());
        walk.is_some_and(|walk| walk.delays_compaction(store))
    }

    pub fn remove(&mut self, call: CallId) {
        let Some(number) = self.numbers.remove(&call) else {
            return;
        };
        if self.tasks.keys().next() == Some(&number) {
            self.running = None;
        }
        self.tasks.remove(&number);
    }

    /// Discards the progress of the first task, which then begins again.
    pub fn restart(&mut self) {
        self.running = None;
    }

    /// Returns the calls of all tasks.
    pub fn calls(&self) -> impl Iterator<Item = CallId> {
        self.tasks.values().map(|task| task.call)
    }

    /// Returns true if no hash runs or waits.
    pub fn is_idle(&self) -> bool {
        self.tasks.is_empty() && self.running.is_none()
    }
}

impl<B: Backend> Applier<B> {
    /// Selects the state to hash. This happens only when a task is the first one: a compaction
    /// may pass the revision that was current when the call arrived.
    fn begin_hash(&mut self, now: Instant) -> Result<RunningHash, ReadError> {
        let (store, part) = (self.machine.store(), self.ranges.part_limits());
        let start = |revision| HashWalk::new(store, revision, part);
        let (_, task) = self.hashes.tasks.first_key_value().expect("a hash waits");
        let walk = task.revision.map(start).transpose()?;
        let is_committed = |walk: &HashWalk| walk.revision() <= self.committed_revision;
        let batch = if walk.as_ref().is_some_and(is_committed) {
            0
        } else if self.machine.view().is_open_batch_empty() {
            self.batch_count
        } else {
            self.commit_at = Some(now);
            self.batch_count + 1
        };
        Ok(RunningHash { walk, batch })
    }

    /// Returns true if `continue_hash` has work.
    pub(super) fn can_continue_hash(&self) -> bool {
        let hashes = &self.hashes;
        let committed_batches = self.batch_count - self.commits.len() as u64;
        self.install.is_none()
            && !hashes.tasks.is_empty()
            && !hashes.last_ticket.is_some_and(|it| self.reads.contains(it))
            && (hashes.running.as_ref()).is_none_or(|it| it.batch <= committed_batches)
    }

    /// Advances the first hash: begins it, lists one part of the index, submits a slice, or
    /// responds.
    pub(super) fn continue_hash(&mut self, cx: &mut Context<'_, Mail>) -> Result<(), Fault> {
        if !self.can_continue_hash() {
            return Ok(());
        }
        let Some(running) = &mut self.hashes.running else {
            match split_error(self.begin_hash(cx.now).map_err(ApplyError::from))? {
                Ok(running) => self.hashes.running = Some(running),
                Err(error) => self.finish_hash(Err(error), cx),
            }
            return Ok(());
        };
        let store = self.machine.store();
        let read = match &mut running.walk {
            None => ReadOp::HashBuckets,
            Some(walk) => match split_error(walk.refresh(store).map_err(ApplyError::from))? {
                Ok(None) => {
                    walk.list_part(store);
                    if walk.is_listing() {
                        return Ok(());
                    }
                    ReadOp::HashHistory(walk.next_slice())
                }
                Ok(Some(done)) => {
                    let response = HashKvResponse {
                        header: header(store.revision()),
                        hash: done.hash,
                        compact_revision: done.compact_revision,
                        hash_revision: done.hash_revision,
                    };
                    self.finish_hash(Ok(Response::HashKv(response)), cx);
                    return Ok(());
                }
                Err(error) => {
                    self.finish_hash(Err(error), cx);
                    return Ok(());
                }
            },
        };
        self.hashes.last_ticket = Some(self.submit_read(read, cx));
        Ok(())
    }

    /// Handles the result of the operation of the first hash.
    pub(super) fn on_hash_read(
        &mut self,
        outcome: Result<ReadOutcome, DiskError>,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let running = self.hashes.running.as_mut().expect("a hash is in progress");
        match (&mut running.walk, outcome?) {
            (Some(walk), ReadOutcome::HistoryHash(state)) => walk.on_slice(state),
            (None, ReadOutcome::BucketsHash { hash, revision }) => {
                let header = header(revision);
                self.finish_hash(Ok(Response::Hash(HashResponse { header, hash })), cx);
            }
            (_, other) => panic!("the host completed a hash with {other:?}"),
        }
        self.continue_hash(cx)
    }

    fn finish_hash(&mut self, result: Result<Response, ApiError>, cx: &mut Context<'_, Mail>) {
        let first = self.hashes.tasks.pop_first();
        let (_, task) = first.expect("a hash is in progress");
        self.hashes.numbers.remove(&task.call);
        self.hashes.running = None;
        if result.is_ok() {
            let duration = cx.now.since(task.started_at);
            match task.revision {
                Some(_) => self.metrics.on_history_hashed(duration),
                None => self.metrics.on_buckets_hashed(duration),
            }
        }
        let call = task.call;
        cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: a removal keeps the order and the running hash, and does not search the queue. With a
    /// search for each call, this test takes minutes.
    #[test]
    fn many_queued_calls_can_end() {
        const CALLS: u64 = 200_000;
        let mut queue = HashQueue::default();
        for id in (1..=CALLS).rev() {
            queue.push(CallId::new(id), None, Instant::ZERO);
        }
        queue.running = Some(RunningHash {
            walk: None,
            batch: 0,
        });
        (2..CALLS).for_each(|id| queue.remove(CallId::new(id)));
        assert!(queue.calls().map(CallId::get).eq([CALLS, 1]));
        assert!(queue.running.is_some());
        queue.remove(CallId::new(CALLS));
        assert!(queue.running.is_none());
        queue.remove(CallId::new(1));
        assert!(queue.is_idle() && queue.numbers.is_empty());
    }
}
