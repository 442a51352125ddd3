//! Checks that need only the request. Pure functions, in etcd's order of checks, so that a request
//! with two errors gets the same error as from etcd.

pub mod chunks;
mod shape;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fated_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
};

pub(crate) use self::shape::next_message;
pub use self::shape::{encoded_txn, has_more_parts};
use crate::{kernel::ApiError, mutant};

/// Rejects a Range without a key or with unknown sort options.
pub fn range(request: &RangeRequest) -> Result<(), ApiError> {
    if request.key.is_empty() {
        return Err(ApiError::EmptyKey);
    }
    if SortOrder::try_from(request.sort_order).is_err()
        || SortTarget::try_from(request.sort_target).is_err()
    {
        return Err(ApiError::InvalidSortOption);
    }
    Ok(())
}

/// Returns true if a range without a sort order must be sorted all the same, because it names a
/// sort target other than the key.
pub fn is_sorted_without_order(request: &RangeRequest) -> bool {
    let unsorted = request.sort_order == SortOrder::None as i32;
    unsorted && request.sort_target != SortTarget::Key as i32 && !request.count_only
}

/// Returns the error text for options that RangeStream does not support. Expects a request that has
/// passed `range`.
pub fn range_stream_unsupported(request: &RangeRequest) -> Option<&'static str> {
    // Ascending by key is the order of the store. A request with a sort target but no order is
    // supported. Its response is read as a whole, as for Range.
    let unsorted = request.sort_order == SortOrder::None as i32;
    let ascending = request.sort_order == SortOrder::Ascend as i32;
    let by_key = request.sort_target == SortTarget::Key as i32;
    let in_store_order = unsorted || (ascending && by_key);
    if !in_store_order {
        return Some("RangeStream does not support custom sort orders");
    }
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    if filters.iter().any(|revision| *revision != 0) && !mutant!("stream-accepts-filters") {
        return Some("RangeStream does not support revision filters");
    }
    None
}

/// Rejects a Put without a key, or with a value or lease beside `ignore_value` or `ignore_lease`.
pub fn put(request: &PutRequest) -> Result<(), ApiError> {
    if request.key.is_empty() {
        return Err(ApiError::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(ApiError::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(ApiError::LeaseProvided);
    }
    Ok(())
}

/// Rejects a DeleteRange without a key.
pub fn delete_range(request: &DeleteRangeRequest) -> Result<(), ApiError> {
    if request.key.is_empty() {
        return Err(ApiError::EmptyKey);
    }
    Ok(())
}

/// Rejects a Txn that has too many operations or levels, an invalid operation, or two changes of
/// the same key.
pub fn txn(request: &TxnRequest, ops_max: usize) -> Result<(), ApiError> {
    check_operations(request, ops_max)?;
    shape::decoded_txn(request, ops_max)?;
    collect_changes(&request.success)?;
    collect_changes(&request.failure)?;
    Ok(())
}

/// Checks the operations of a transaction. A nested transaction may have `ops_max` operations less
/// the length of the longest list of the transaction around it.
fn check_operations(request: &TxnRequest, ops_max: usize) -> Result<(), ApiError> {
    let longest = request
        .compare
        .len()
        .max(request.success.len())
        .max(request.failure.len());
    if longest > ops_max {
        return Err(ApiError::TooManyOps);
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(ApiError::EmptyKey);
    }
    let mut ops = request.success.iter().chain(&request.failure);
    ops.try_for_each(|op| match &op.request {
        Some(Request::RequestRange(request)) => range(request),
        Some(Request::RequestPut(request)) => put(request),
        Some(Request::RequestDeleteRange(request)) => delete_range(request),
        Some(Request::RequestTxn(request)) => check_operations(request, ops_max - longest),
        None => Err(ApiError::KeyNotFound),
    })
}

/// Keys changed by one branch, including nested branches.
#[derive(Default)]
struct BranchChanges<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: KeySpans<'a>,
}

/// Rejects a key that is put twice, or put and deleted, if both can happen in one execution.
///
/// The order determines which conflicts are found, and is the same as in etcd: first the deletes of
/// this level, then the nested transactions one by one, then the puts of this level. A nested put
/// is therefore not compared with the deletes of a later nested transaction.
fn collect_changes(ops: &[RequestOp]) -> Result<BranchChanges<'_>, ApiError> {
    let mut level = BranchChanges::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            level.deletes.insert(&delete.key, &delete.range_end);
        }
    }
    for op in ops {
        let Some(Request::RequestTxn(nested)) = &op.request else {
            continue;
        };
        let success = collect_changes(&nested.success)?;
        let failure = collect_changes(&nested.failure)?;
        for key in &success.puts {
            level.put(key)?;
        }
        for key in &failure.puts {
            // Only one of the two branches is executed, so both may put the same key.
            if success.puts.contains(key) {
                continue;
            }
            level.put(key)?;
        }
        level.deletes.extend(success.deletes);
        level.deletes.extend(failure.deletes);
    }
    for op in ops {
        if let Some(Request::RequestPut(put)) = &op.request {
            level.put(&put.key)?;
        }
    }
    Ok(level)
}

impl<'a> BranchChanges<'a> {
    fn put(&mut self, key: &'a [u8]) -> Result<(), ApiError> {
        if self.deletes.contains(key) || !self.puts.insert(key) {
            return Err(ApiError::DuplicateKey);
        }
        Ok(())
    }
}

/// Half-open spans of keys. Spans that touch are merged, so that a lookup takes one step regardless
/// of the number of nested deletes.
///
/// Invariant: the ends ascend in the order of the begins, and no two spans touch.
#[derive(Default)]
struct KeySpans<'a> {
    ends: BTreeMap<&'a [u8], SpanEnd<'a>>,
}

/// End of a span: before a key (exclusive) or directly after it (inclusive).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SpanEnd<'a> {
    Before(&'a [u8]),
    After(&'a [u8]),
}

impl SpanEnd<'_> {
    /// Returns true if the key is before the end.
    fn covers(self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < end,
            Self::After(end) => key <= end,
        }
    }

    /// Returns true if there is no gap between this end and a span that begins at `key`.
    fn touches(self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key <= end,
            Self::After(end) => key <= end || is_successor(end, key),
        }
    }

    fn ends_after(self, other: Self) -> bool {
        match (self, other) {
            (Self::Before(one), Self::Before(two)) | (Self::After(one), Self::After(two)) => {
                one > two
            }
            (Self::Before(one), Self::After(two)) => one > two && !is_successor(two, one),
            (Self::After(one), Self::Before(two)) => one >= two,
        }
    }
}

/// Returns true if `next` is the immediate successor of `key` in byte order.
fn is_successor(key: &[u8], next: &[u8]) -> bool {
    next.len() == key.len() + 1 && next.starts_with(key) && next[key.len()] == 0
}

impl<'a> KeySpans<'a> {
    /// Adds the keys of a delete request. When a request is executed, a `range_end` of one zero
    /// byte means all keys from `key` on. etcd's check instead compares it literally, which gives
    /// an empty span, and this function does the same.
    fn insert(&mut self, key: &'a Bytes, range_end: &'a Bytes) {
        if range_end.is_empty() {
            self.join(key, SpanEnd::After(key));
        } else if key < range_end {
            self.join(key, SpanEnd::Before(range_end));
        }
    }

    fn extend(&mut self, other: Self) {
        for (begin, end) in other.ends {
            self.join(begin, end);
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.ends
            .range(..=key)
            .next_back()
            .is_some_and(|(_, end)| end.covers(key))
    }

    fn join(&mut self, mut begin: &'a [u8], mut end: SpanEnd<'a>) {
        let before = self.ends.range(..=begin).next_back();
        if let Some((earlier, span_end)) = before.map(|(key, cut)| (*key, *cut))
            && span_end.touches(begin)
        {
            begin = earlier;
            if span_end.ends_after(end) {
                end = span_end;
            }
        }
        while let Some((later, span_end)) = self.ends.range(begin..).next()
            && end.touches(later)
        {
            let (later, span_end) = (*later, *span_end);
            self.ends.remove(later);
            if span_end.ends_after(end) {
                end = span_end;
            }
        }
        self.ends.insert(begin, end);
    }
}

#[cfg(test)]
mod tests;
