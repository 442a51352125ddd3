//! Limits the reads of transactions and deletions.
//!
//! The member that receives a write estimates its reads on the local state, and rejects it before
//! the proposal if they exceed a limit. Once a write is in the log, no limit changes its outcome,
//! so members of all versions agree on it. Only the member with the caller reads the results. If
//! the state has grown since the estimate and the results exceed the limit, that member drops them.

use std::collections::{BTreeMap, BTreeSet};

use fated_proto::{
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
        request_op::Request as Operation,
    },
    fated::command::command::Body,
};

use super::{
    Origin, StateMachine,
    compare::{for_each_compare, reads_record},
    kv, ranked,
};
use crate::{
    backend::Backend,
    bound,
    kernel::{ApiError, Request, limits},
    mvcc::{KeyRange, RangeQuery, ReadBudget, ReadCost, StoreReader},
};

/// Number of single records that a request may read without being counted. Covers the
/// compare-and-swap with a read on failure, and both branches of the usual recipes.
const UNCOUNTED_RECORDS_MAX: usize = 2;
/// Number of index entries that take as long as the lookup of one record.
const KEYS_PER_LOOKUP: usize = 16;
/// Bytes of a compared record whose checksum takes as long as one index entry.
const COMPARED_BYTES_PER_KEY: usize = 256;
/// Highest number of keys as which the compared records of one request count. They delay further
/// requests, but no request is rejected for its own.
pub(crate) const COMPARED_KEYS_MAX: usize = 4 * 1024 * 1024;
/// Total size from which on the values that a request copies count as if it contained them.
const COPIED_BYTES_MIN: usize = limits::LARGE_REQUEST_BYTES;
/// Number of request ids that one run of a member can use. The first id of a run is random.
const REQUESTS_PER_RUN: u64 = 1 << 44;

/// Returns the highest cost of one request.
pub(crate) fn cost_max() -> ReadCost {
    ReadCost {
        keys: bound!(limits::TXN_KEYS_MAX),
        bytes: bound!(limits::TXN_READ_BYTES_MAX),
    }
}

/// Returns the error for a request that has exceeded the budget before it had any effect.
pub(crate) fn error_of(budget: &ReadBudget) -> ApiError {
    match budget.has_too_many_keys() {
        true => ApiError::TooManyKeys,
        false => ApiError::ResponseTooLarge,
    }
}

/// Returns true if the reads of a transaction or deletion depend on the number or size of stored
/// keys, so that a member counts them.
pub fn is_counted(request: &Request) -> bool {
    if let Request::Txn(txn) = request {
        return is_counted_txn(txn);
    }
    matches!(request, Request::DeleteRange(delete) if is_counted_delete(delete))
}

pub(crate) fn is_counted_txn(txn: &TxnRequest) -> bool {
    records_max(txn) > UNCOUNTED_RECORDS_MAX
}

fn is_counted_delete(delete: &DeleteRangeRequest) -> bool {
    delete.prev_kv && !delete.range_end.is_empty()
}

/// Returns the highest number of records that both branches can read, or `usize::MAX` for ranges.
fn records_max(txn: &TxnRequest) -> usize {
    let in_range = |range_end: &[u8]| if range_end.is_empty() { 1 } else { usize::MAX };
    if txn.compare.iter().any(|it| !it.range_end.is_empty()) {
        return usize::MAX;
    }
    let records = |op: &RequestOp| match &op.request {
        Some(Operation::RequestRange(range)) => in_range(&range.range_end),
        Some(Operation::RequestPut(put)) => usize::from(kv::reads_previous(put)),
        Some(Operation::RequestDeleteRange(delete)) if delete.prev_kv => {
            in_range(&delete.range_end)
        }
        Some(Operation::RequestTxn(nested)) => records_max(nested),
        Some(Operation::RequestDeleteRange(_)) | None => 0,
    };
    let compared = txn.compare.iter().filter(|it| reads_record(it)).count();
    let operations = txn.success.iter().chain(&txn.failure);
    operations
        .map(records)
        .fold(compared, usize::saturating_add)
}

/// Selects the entries whose results a member reads, and limits their total size. One value serves
/// the entries that are applied together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Callers {
    /// This member and the first request id of its run. `None` selects all entries.
    first: Option<Origin>,
    /// Bytes that the results of counted requests may still have.
    bytes_left: usize,
}

impl Callers {
    pub fn new(first: Option<Origin>) -> Self {
        let bytes_left = cost_max().bytes.saturating_mul(2);
        Self { first, bytes_left }
    }

    /// Returns the budget for the results of an entry, or `None` if no call waits for them. This
    /// includes the entries of this member that it applies again after a restart.
    pub(super) fn budget(&self, origin: Origin, body: Option<&Body>) -> Option<ReadBudget> {
        let is_awaited = self.first.is_none_or(|first| {
            let number = origin.request.get().wrapping_sub(first.request.get());
            origin.proposer == first.proposer && number < REQUESTS_PER_RUN
        });
        let limited = || {
            let max = cost_max();
            let bytes = max.bytes.min(self.bytes_left);
            // The estimate cannot cover all keys: a count also examines each leaf of the index that
            // the earlier operations of its transaction have changed.
            let keys = max.keys.saturating_mul(2);
            ReadBudget::new(ReadCost { keys, bytes })
        };
        is_awaited.then(|| match body {
            Some(Body::Txn(txn)) if is_counted_txn(txn) => limited(),
            Some(Body::DeleteRange(delete)) if is_counted_delete(delete) => limited(),
            Some(_) | None => ReadBudget::UNLIMITED,
        })
    }

    pub(super) fn on_read(&mut self, budget: &ReadBudget) {
        self.bytes_left = self.bytes_left.saturating_sub(budget.used.bytes);
    }
}

impl<B: Backend> StateMachine<B> {
    /// Counts the reads of a write on the current state. Both branches of a transaction count,
    /// because the compares can have another result when the write is applied.
    pub(crate) fn estimate_write(&self, request: &Request, budget: &mut ReadBudget) {
        self.estimate_slice(request, &mut 0, (budget, usize::MAX));
    }

    /// Continues `estimate_write` after `counted` operations, until further ones have examined
    /// `visits_max` keys. Returns true after the last one.
    pub(crate) fn estimate_slice(
        &self,
        request: &Request,
        counted: &mut usize,
        (budget, visits_max): (&mut ReadBudget, usize),
    ) -> bool {
        let reader = self.store.reader(&self.view);
        if let (Request::Txn(txn), 0) = (request, *counted) {
            estimate_compares(&reader, txn, budget);
        }
        let mut estimate = WriteEstimate {
            reader,
            written: BTreeMap::new(),
            skipped: *counted,
            counted,
            keys_end: budget.used.keys.saturating_add(visits_max),
            budget,
        };
        if let Request::Txn(txn) = request {
            return estimate.add_txn(txn);
        } else if let Request::DeleteRange(delete) = request {
            estimate.add_range(&kv::span_query(&delete.key, &delete.range_end));
        }
        true
    }

    /// Returns the size of the stored values that the puts with `ignore_value` of a request write
    /// again, on the current state. A transaction counts with its larger branch.
    #[doc(hidden)]
    pub fn copied_bytes(&self, request: &Request) -> usize {
        let bytes = if let Request::Txn(txn) = request {
            self.copied_by_txn(txn)
        } else if let Request::Put(put) = request {
            self.copied_by_put(put)
        } else {
            0
        };
        // The number of calls already limits requests that copy less.
        if bytes < bound!("copied bytes_min", COPIED_BYTES_MIN) {
            0
        } else {
            bytes
        }
    }

    /// Returns true if the records of a Range, with their values, have at most about this size.
    pub(crate) fn reads_at_most(&self, request: &RangeRequest, bytes_max: usize) -> bool {
        let query = RangeQuery {
            keys_only: false,
            uncounted: true,
            ..kv::query(request, kv::read_limit(request))
        };
        stored_bytes(&self.store.reader(&self.view), &query, bytes_max) <= bytes_max
    }

    fn copied_by_put(&self, put: &PutRequest) -> usize {
        if !put.ignore_value {
            return 0;
        }
        let query = kv::span_query(&put.key, b"");
        stored_bytes(&self.store.reader(&self.view), &query, usize::MAX)
    }

    fn copied_by_txn(&self, txn: &TxnRequest) -> usize {
        let copied = |op: &RequestOp| match &op.request {
            Some(Operation::RequestPut(put)) => self.copied_by_put(put),
            Some(Operation::RequestTxn(nested)) => self.copied_by_txn(nested),
            Some(Operation::RequestRange(_) | Operation::RequestDeleteRange(_)) | None => 0,
        };
        let success: usize = txn.success.iter().map(copied).sum();
        success.max(txn.failure.iter().map(copied).sum())
    }
}

/// Counts the keys of each compare over a range in all branches, and the size of the compared
/// records.
pub(super) fn estimate_compares<B: Backend>(
    reader: &StoreReader<'_, B>,
    txn: &TxnRequest,
    budget: &mut ReadBudget,
) {
    let mut compared = BTreeSet::new();
    for_each_compare(txn, &mut |compare| {
        let times = match reads_record(compare) {
            true => {
                compared.insert((&compare.key, &compare.range_end));
                KEYS_PER_LOOKUP
            }
            false => 1,
        };
        if !compare.range_end.is_empty() {
            let query = kv::span_query(&compare.key, &compare.range_end);
            let counted = reader.add_keys(&query, times, budget);
            counted.expect("the current revision is readable");
        }
    });
    if budget.is_exceeded() {
        return;
    }
    let keys_max = budget.compared_keys_max().min(COMPARED_KEYS_MAX);
    // The compares read each record once, so the keys before `counted_to` are left out.
    let (mut keys, mut counted_to) = (0, Some(&b""[..]));
    for (key, range_end) in compared {
        let Some(from) = counted_to.filter(|_| keys < keys_max) else {
            break;
        };
        let from = from.max(&key[..]);
        match KeyRange::new(key, range_end) {
            KeyRange::One(key) if key == from => {}
            KeyRange::Span { to, .. } if to.is_none_or(|to| from < to) => counted_to = to,
            KeyRange::One(_) | KeyRange::Span { .. } => continue,
        }
        let bytes_max = (keys_max - keys) * COMPARED_BYTES_PER_KEY;
        keys += stored_bytes(reader, &kv::span_query(from, range_end), bytes_max)
            / COMPARED_BYTES_PER_KEY;
    }
    budget.add_compared(keys.min(COMPARED_KEYS_MAX));
}

/// Returns the estimated size of the records of a range. Stops counting beyond `bytes_max`.
fn stored_bytes<B: Backend>(
    reader: &StoreReader<'_, B>,
    query: &RangeQuery<'_>,
    bytes_max: usize,
) -> usize {
    let mut budget = ReadBudget::new(ReadCost {
        keys: usize::MAX,
        bytes: bytes_max,
    });
    // A range that cannot be read has no records.
    reader
        .estimate(query, &mut budget)
        .map_or(0, |()| budget.used.bytes)
}

/// Cost of the operations of a write so far.
struct WriteEstimate<'a, B: Backend> {
    reader: StoreReader<'a, B>,
    /// Sizes of the values that earlier operations put. Later reads return them.
    written: BTreeMap<&'a [u8], usize>,
    budget: &'a mut ReadBudget,
    /// Number of operations in the budget.
    counted: &'a mut usize,
    /// Number of the next operations that earlier slices have counted.
    skipped: usize,
    /// Keys in the budget at which the slice ends.
    keys_end: usize,
}

impl<'a, B: Backend> WriteEstimate<'a, B> {
    /// Returns false if the slice has ended before the last operation.
    fn add_txn(&mut self, txn: &'a TxnRequest) -> bool {
        for op in txn.success.iter().chain(&txn.failure) {
            if self.skipped > 0 {
                self.skipped -= 1;
            } else if self.budget.pauses_at(self.keys_end) {
                return false;
            } else {
                self.add_reads(op);
                *self.counted += 1;
            }
            if let Some(Operation::RequestPut(put)) = &op.request {
                let bytes = self.written.entry(&put.key).or_default();
                *bytes = put.value.len().max(*bytes);
            } else if let Some(Operation::RequestTxn(nested)) = &op.request
                && !self.add_txn(nested)
            {
                return false;
            }
        }
        true
    }

    fn add_reads(&mut self, op: &RequestOp) {
        match &op.request {
            Some(Operation::RequestRange(range)) if ranked::is_ranked(range) => {
                // Its few records are known only after the selection.
                if ranked::serve_within(&self.reader, range, self.budget).is_ok() {
                    let records_max = usize::try_from(range.limit).unwrap_or(0) + 1;
                    self.add_written(&kv::query(range, 0), records_max);
                }
            }
            Some(Operation::RequestRange(range)) => {
                self.add_range(&kv::query(range, kv::read_limit(range)));
            }
            Some(Operation::RequestPut(put)) if kv::reads_previous(put) => {
                self.add_range(&kv::span_query(&put.key, b""));
            }
            Some(Operation::RequestDeleteRange(delete)) if delete.prev_kv => {
                self.add_range(&kv::span_query(&delete.key, &delete.range_end));
            }
            Some(_) | None => {}
        }
    }

    fn add_range(&mut self, query: &RangeQuery<'_>) {
        // A range that cannot be read costs nothing. Its error is reported when it is applied.
        if self.reader.estimate(query, self.budget).is_ok() && !query.count_only {
            self.add_written(query, usize::MAX);
        }
    }

    /// Counts the keys that earlier operations put into a range, and their largest records.
    fn add_written(&mut self, query: &RangeQuery<'_>, records_max: usize) {
        if self.budget.is_exceeded() {
            return;
        }
        let range = KeyRange::new(query.key, query.range_end);
        let written = self.written.range::<&[u8], _>(query.key..);
        let mut sizes: Vec<usize> = written
            .take_while(|(key, _)| range.contains(key))
            .map(|(key, value_bytes)| (*key, if query.keys_only { 0 } else { *value_bytes }))
            .map(|(key, value_bytes)| self.reader.put_bytes(key, value_bytes))
            .collect();
        self.budget.used.keys += sizes.len();
        // A range with a revision examines these keys, but returns none of their new records.
        let records_max = if query.revision > 0 { 0 } else { records_max };
        if sizes.len() > records_max {
            sizes.select_nth_unstable_by(records_max, |a, b| b.cmp(a));
        }
        for bytes in sizes.into_iter().take(records_max) {
            self.budget.add_record(bytes);
        }
    }
}

#[cfg(test)]
mod tests;
