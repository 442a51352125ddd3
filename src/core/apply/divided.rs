//! Applies an entry that compares, deletes or reads many keys in slices, so that the member stays
//! responsive.
//!
//! Between two slices, the write transaction of the store is suspended. The events of each slice
//! are hashed and then dropped, so their memory does not grow with the entry. Watches read them
//! from the store.
//!
//! Invariants:
//! - Records, response and state hash do not depend on the size of the slices. Neither does the
//!   order of the writes, from which a restore finds the end of a revision.
//! - All checks that can reject an entry precede its first write.
//! - The write batch is not cut before the last slice.

use bytes::Bytes;
use fated_proto::{
    etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, TxnRequest, request_op::Request},
    fated::command::LeaseRevoke,
    mvccpb::Event,
};

use super::{
    AppliedEntry, ApplyError, Origin, StateMachine,
    compare::CompareProgress,
    hash::EntryHash,
    kv::{self, header},
    txn::{self, BranchPath, BranchRun},
};
use crate::{
    backend::Backend,
    kernel::{EncodedRange, Response},
    lease::Lessor,
    mvcc::{ReadBudget, SliceStart, WriteTxn, visits_per_key},
};

/// Number of operations or compares that count as one key of a slice, which so runs 4,096 of them.
const PARTS_PER_KEY: usize = 4;

/// Remaining work of a command that compares, deletes or reads keys.
pub(super) enum DivisibleWrite {
    Compare(TxnRequest, CompareProgress),
    Delete(Deletion),
    Txn(BranchRun, BranchPath),
    Revoke(LeaseRevoke),
}

/// Entry between two of its slices.
pub(super) struct UnfinishedEntry {
    pub write: Box<DivisibleWrite>,
    pub origin: Option<Origin>,
    pub op: Option<&'static str>,
    /// Budget of the results, if a caller waits for them.
    pub budget: Option<ReadBudget>,
    /// `None` during the compares, because the hash begins with the outcome of the entry.
    pub hash: Option<EntryHash>,
}

/// Revision that spans several slices, with the lowest and the highest key that it changes.
pub(super) struct DividedRevision {
    pub revision: i64,
    pub keys: [Bytes; 2],
}

/// Result of one slice of a command.
pub(super) enum SliceOutcome {
    Done(Response),
    Paused(Box<DivisibleWrite>),
}

/// State that the operations of one slice share.
pub(super) struct WriteSlice<'a, B: Backend> {
    pub txn: WriteTxn<'a, B>,
    pub lessor: &'a mut Lessor,
    pub budget: &'a mut ReadBudget,
    /// Number of keys that the slice may still delete or list. A large one counts as several.
    pub keys_left: usize,
    /// Number of operations that the slice has begun.
    pub operations: usize,
    /// Number of keys of the whole slice.
    keys_max: usize,
    start: SliceStart,
}

impl<B: Backend> WriteSlice<'_, B> {
    /// Returns true if the operations so far have done enough work for one slice.
    pub fn is_used_up(&self) -> bool {
        let visits = self.start.visits_since(self.budget, self.txn.reader().view);
        visits / visits_per_key() + self.operations / PARTS_PER_KEY >= self.keys_max
    }
}

/// Deletion of a range, and its response so far.
pub(super) struct Deletion {
    request: DeleteRangeRequest,
    response: DeleteRangeResponse,
}

impl Deletion {
    pub fn new(request: DeleteRangeRequest) -> Self {
        let response = DeleteRangeResponse::default();
        Self { request, response }
    }

    /// Deletes keys until the slice is used up. Returns the response after the last one. It has the
    /// previous records only if the budget permits it.
    pub fn advance<B: Backend>(
        &mut self,
        slice: &mut WriteSlice<'_, B>,
    ) -> Result<Option<DeleteRangeResponse>, ApplyError> {
        let (key, range_end) = (&self.request.key, &self.request.range_end);
        let reads_values = self.request.prev_kv && !slice.budget.is_exceeded();
        let (deleted, weight) =
            (slice.txn).first_keys(key, range_end, slice.keys_left, reads_values);
        if let Some(last) = deleted.last().filter(|_| self.request.prev_kv) {
            let end = [last, &b"\0"[..]].concat();
            let query = kv::span_query(&deleted[0], &end);
            match slice.txn.reader().read_encoded(&query, slice.budget)? {
                Some(walked) => {
                    (self.response.prev_kvs).extend(EncodedRange::records(walked.parts))
                }
                None => self.response.prev_kvs = Vec::new(),
            }
        }
        slice.txn.delete_keys(&deleted);
        deleted.iter().for_each(|key| slice.lessor.detach(key));
        self.response.deleted += deleted.len() as i64;
        slice.keys_left = slice.keys_left.saturating_sub(weight);
        if slice.keys_left == 0 {
            return Ok(None);
        }
        self.response.header = header(slice.txn.revision_seen());
        Ok(Some(std::mem::take(&mut self.response)))
    }
}

impl<B: Backend> StateMachine<B> {
    /// Returns true if an entry has been applied in part. Its deletions are then in the view and
    /// missing from the leases, but reads at the revision of the store do not see them.
    #[doc(hidden)]
    pub fn has_unfinished_entry(&self) -> bool {
        self.unfinished.is_some()
    }

    /// Returns true if an entry has paused within its compares.
    pub(crate) fn is_comparing(&self) -> bool {
        self.unfinished.as_ref().is_some_and(|it| it.hash.is_none())
    }

    /// Returns the work of the transaction in the latest slice, as a number of keys.
    pub(crate) fn txn_keys(&self) -> usize {
        self.txn_visits / visits_per_key()
    }

    /// Drops the events of the latest slice that belong to a revision with several slices. The
    /// last slice leaves that revision in the list, without events.
    pub(crate) fn drop_divided_events(&mut self, revisions: &mut Vec<(i64, Vec<Event>)>) {
        // A slice that begins or continues such a revision has no events before those of it.
        let Some((revision, events)) = revisions.first_mut() else {
            return;
        };
        let earlier = self.divided.as_ref().filter(|it| it.revision == *revision);
        let is_open = *revision > self.store.revision();
        if earlier.is_none() && !is_open {
            return;
        }
        let keys = events.iter().filter_map(|it| Some(&it.kv.as_ref()?.key));
        let keys = keys.chain(earlier.into_iter().flat_map(|it| &it.keys));
        let keys = [keys.clone().min(), keys.max()];
        self.divided = Some(DividedRevision {
            revision: *revision,
            keys: keys.map(|key| key.expect("the first slice has events").clone()),
        });
        *events = Vec::new();
        if is_open {
            revisions.clear();
        }
    }

    /// Runs one slice of a write, which takes about as long as deleting `keys_max` keys.
    pub(super) fn write_slice(
        &mut self,
        mut write: DivisibleWrite,
        (budget, keys_max): (&mut ReadBudget, usize),
        applied: &mut AppliedEntry,
    ) -> Result<SliceOutcome, ApplyError> {
        assert!(keys_max > 0, "each slice makes progress");
        let revisions = &mut applied.revisions;
        let response = match &mut write {
            DivisibleWrite::Compare(request, progress) => {
                let (reader, visits_max) = (
                    self.store.reader(&self.view),
                    keys_max.saturating_mul(visits_per_key()),
                );
                let path = self.checked_path(reader, request, progress, visits_max);
                self.txn_visits += progress.visits;
                if let Some(mut path) = path? {
                    let run = BranchRun::new(std::mem::take(request), &mut path);
                    let write = DivisibleWrite::Txn(run, path);
                    return self.write_slice(write, (budget, keys_max), applied);
                }
                None
            }
            DivisibleWrite::Delete(deletion) => self
                .in_txn(budget, keys_max, revisions, |it| deletion.advance(it))?
                .map(Response::DeleteRange),
            DivisibleWrite::Txn(run, path) => self
                .in_txn(budget, keys_max, revisions, |it| run.advance(path, it))?
                .map(txn::into_response),
            DivisibleWrite::Revoke(request) => self
                .lease_revoke(request, keys_max, applied)?
                .map(Response::LeaseRevoke),
        };
        Ok(match response {
            Some(response) => SliceOutcome::Done(response),
            None => SliceOutcome::Paused(Box::new(write)),
        })
    }

    /// Runs `advance` in the write transaction, and finishes that if there is a response.
    fn in_txn<T>(
        &mut self,
        budget: &mut ReadBudget,
        keys_max: usize,
        revisions: &mut Vec<(i64, Vec<Event>)>,
        advance: impl FnOnce(&mut WriteSlice<'_, B>) -> Result<Option<T>, ApplyError>,
    ) -> Result<Option<T>, ApplyError> {
        let visits_before = budget.used.keys;
        let mut slice = WriteSlice {
            start: SliceStart::new(budget, &self.view),
            txn: self.store.resume(&mut self.view),
            lessor: &mut self.lessor,
            budget,
            keys_left: keys_max,
            operations: 0,
            keys_max,
        };
        let response = advance(&mut slice)?;
        self.txn_visits += slice.budget.used.keys - visits_before;
        match response {
            Some(_) => kv::commit(slice.txn, revisions),
            None => suspend(slice.txn, revisions),
        }
        Ok(response)
    }
}

/// Returns the work of the compares and operations in all branches, as a number of index entries.
/// Those that do not run are still decoded and checked.
pub(super) fn part_visits(txn: &TxnRequest) -> usize {
    let parts = txn.compare.len() + txn.success.len() + txn.failure.len();
    let operations = txn.success.iter().chain(&txn.failure);
    let nested = operations.map(|op| match &op.request {
        Some(Request::RequestTxn(nested)) => part_visits(nested),
        Some(_) | None => 0,
    });
    parts * visits_per_key() / PARTS_PER_KEY + nested.sum::<usize>()
}

/// Suspends a transaction and appends the events of its slice, unless that has only read.
pub(super) fn suspend<B: Backend>(txn: WriteTxn<'_, B>, revisions: &mut Vec<(i64, Vec<Event>)>) {
    let part = txn.suspend();
    if !part.events.is_empty() {
        revisions.push((part.revision, part.events));
    }
}

#[cfg(test)]
mod tests;
