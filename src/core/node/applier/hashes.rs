//! Serves `HashKV` and `Hash` on the read workers, one call at a time.
//!
//! Workers see only committed batches. A hash that covers uncommitted writes therefore makes the
//! open batch due and waits for its commit.
//!
//! Invariant: only the first task has an operation at the workers. A worker cannot be interrupted,
//! so the next task also waits for the operation of a call that has ended.

use std::collections::VecDeque;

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
    tasks: VecDeque<HashTask>,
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
        self.tasks.push_back(HashTask {
            call,
            started_at,
            revision,
        });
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
        if self.tasks.front().is_some_and(|task| task.call == call) {
            self.running = None;
        }
        self.tasks.retain(|task| task.call != call);
    }

    /// Discards the progress of the first task, which then begins again.
    pub fn restart(&mut self) {
        self.running = None;
    }

    /// Returns the calls of all tasks.
    pub fn calls(&self) -> impl Iterator<Item = CallId> {
        self.tasks.iter().map(|task| task.call)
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
        let walk = self.hashes.tasks[0].revision.map(start).transpose()?;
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
        let task = self
            .hashes
            .tasks
            .pop_front()
            .expect("a hash is in progress");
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
