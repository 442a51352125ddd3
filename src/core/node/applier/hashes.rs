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
    mvcc::{HashWalk, Store},
    node::mail::FrontendInput,
};

/// Hashes in order of arrival.
#[derive(Debug, Default)]
pub(super) struct HashQueue {
    tasks: VecDeque<HashTask>,
    /// Ticket of the latest operation, whose task may have ended.
    last_ticket: Option<Ticket>,
}

/// One `HashKV` or `Hash` call.
#[derive(Debug)]
pub(super) struct HashTask {
    call: CallId,
    started_at: Instant,
    /// Requested revision and progress of `HashKV`. `None` for `Hash`.
    history: Option<(i64, HashWalk)>,
    /// Number of the batch that must be committed before a worker reads.
    batch: u64,
    ticket: Option<Ticket>,
}

impl HashQueue {
    /// Returns the ticket of the operation in progress.
    pub fn ticket(&self) -> Option<Ticket> {
        self.tasks.front()?.ticket
    }

    pub fn waits_for(&self, ticket: Ticket) -> bool {
        self.ticket() == Some(ticket)
    }

    /// Returns true if the hash in progress needs records that a compaction would remove.
    pub fn delays_compaction(&self, store: &Store) -> bool {
        let history = self.tasks.front().and_then(|task| task.history.as_ref());
        history.is_some_and(|(_, walk)| walk.delays_compaction(store))
    }

    pub fn remove(&mut self, call: CallId) {
        self.tasks.retain(|task| task.call != call);
    }

    pub fn into_tasks(self) -> VecDeque<HashTask> {
        self.tasks
    }
}

impl<B: Backend> Applier<B> {
    /// Queues `HashKV` of a revision, or `Hash` if there is none.
    pub(super) fn start_hash(
        &mut self,
        call: CallId,
        revision: Option<i64>,
        started_at: Instant,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let (store, part) = (self.machine.store(), self.ranges.part_limits());
        let start = |revision| Ok((revision, HashWalk::new(store, revision, part)?));
        let history = match split_error(revision.map(start).transpose())? {
            Ok(history) => history,
            Err(error) => {
                let result = Err(error);
                cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
                return Ok(());
            }
        };
        let is_committed = history
            .as_ref()
            .is_some_and(|(_, walk)| walk.revision() <= self.committed_revision);
        let batch = if is_committed {
            0
        } else if self.machine.view().is_open_batch_empty() {
            self.batch_count
        } else {
            self.commit_at = Some(cx.now);
            self.batch_count + 1
        };
        self.hashes.tasks.push_back(HashTask {
            call,
            started_at,
            history,
            batch,
            ticket: None,
        });
        Ok(())
    }

    /// Queues a hash again from its beginning.
    pub(super) fn restart_hash(
        &mut self,
        task: HashTask,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let revision = task.history.map(|(requested, _)| requested);
        self.start_hash(task.call, revision, task.started_at, cx)
    }

    /// Returns true if `continue_hash` has work.
    pub(super) fn can_continue_hash(&self) -> bool {
        let is_ready = |task: &HashTask| {
            let committed_batches = self.batch_count - self.commits.len() as u64;
            let is_reading = (self.hashes.last_ticket).is_some_and(|it| self.reads.contains(it));
            !is_reading && task.batch <= committed_batches
        };
        self.install.is_none() && self.hashes.tasks.front().is_some_and(is_ready)
    }

    /// Advances the first hash: lists one part of the index, submits a slice, or responds.
    pub(super) fn continue_hash(&mut self, cx: &mut Context<'_, Mail>) -> Result<(), Fault> {
        if !self.can_continue_hash() {
            return Ok(());
        }
        let store = self.machine.store();
        let read = match &mut self.hashes.tasks[0].history {
            None => ReadOp::HashBuckets,
            Some((_, walk)) => match split_error(walk.refresh(store).map_err(ApplyError::from))? {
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
        self.hashes.tasks[0].ticket = self.hashes.last_ticket;
        Ok(())
    }

    /// Handles the result of the operation of the first hash.
    pub(super) fn on_hash_read(
        &mut self,
        outcome: Result<ReadOutcome, DiskError>,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let task = &mut self.hashes.tasks[0];
        task.ticket = None;
        match (&mut task.history, outcome?) {
            (Some((_, walk)), ReadOutcome::HistoryHash(state)) => walk.on_slice(state),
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
        if result.is_ok() {
            let duration = cx.now.since(task.started_at);
            match task.history {
                Some(_) => self.metrics.on_history_hashed(duration),
                None => self.metrics.on_buckets_hashed(duration),
            }
        }
        let call = task.call;
        cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
    }
}
