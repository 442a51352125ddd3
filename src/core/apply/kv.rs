//! Put, Range and Compact.

use bytes::Bytes;
use fated_proto::{
    etcdserverpb::{
        CompactionRequest, CompactionResponse, PutRequest, PutResponse, RangeRequest,
        RangeResponse, ResponseHeader, ResponseOp, range_request::SortTarget,
        response_op::Response as OpResponse,
    },
    mvccpb::{Event, KeyValue},
};

use super::{ApplyError, Notice, StateMachine, order, ranked};
use crate::{
    backend::Backend,
    kernel::{
        ApiError, EncodedRange, EncodedTxn, LeaseId, RangeChunk, RangeChunkResponse, Response,
    },
    lease::Lessor,
    mvcc::{
        PartLimits, RangeQuery, RangeResult, RangeWalk, ReadBudget, Store, StoreReader, WalkResult,
        WriteTxn,
    },
};

/// The range that one chunk of a RangeStream reads.
#[derive(Debug)]
pub(crate) struct ChunkPlan {
    /// Request for the keys of this chunk.
    pub request: RangeRequest,
    /// Number of keys that the stream may still return. Zero or less for no limit.
    stream_limit: i64,
    /// Revision at which all chunks are read.
    pub revision: i64,
    /// Store revision when the chunk began.
    current: i64,
}

impl ChunkPlan {
    /// Returns the response to the chunk from the records of its range. `count` returns the number
    /// of keys of the whole stream, which only the last chunk needs.
    pub(crate) fn response(
        &self,
        kvs: Vec<KeyValue>,
        count: impl FnOnce() -> u64,
    ) -> RangeChunkResponse {
        let result = RangeResult {
            count: 0,
            kvs,
            revision: self.current,
        };
        let mut response = build_range_response(&self.request, result);
        let sent = i64::try_from(response.kvs.len()).unwrap_or(i64::MAX);
        let last = !response.more || (self.stream_limit > 0 && sent >= self.stream_limit);
        if last {
            response.count = i64::try_from(count()).unwrap_or(i64::MAX);
        }
        RangeChunkResponse {
            response,
            revision: self.revision,
            last,
        }
    }
}

/// Returns a header with only the revision. The responding member fills in the other fields.
pub fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

/// Returns the store query for an API range request.
pub fn query(request: &RangeRequest, limit: usize) -> RangeQuery<'_> {
    RangeQuery {
        key: &request.key,
        range_end: &request.range_end,
        revision: request.revision,
        limit,
        count_only: request.count_only,
        // Keys come from the index alone, unless values decide the order.
        keys_only: request.keys_only && request.sort_target() != SortTarget::Value,
        uncounted: false,
    }
}

/// Returns the store query for all current records of a key or range.
pub(super) fn span_query<'a>(key: &'a [u8], range_end: &'a [u8]) -> RangeQuery<'a> {
    RangeQuery {
        key,
        range_end,
        ..RangeQuery::default()
    }
}

/// Returns true if a put reads the record that it replaces.
pub(super) fn reads_previous(request: &PutRequest) -> bool {
    request.prev_kv || request.ignore_value || request.ignore_lease
}

impl<B: Backend> StateMachine<B> {
    pub(super) fn put(
        &mut self,
        request: PutRequest,
        budget: &mut ReadBudget,
        revisions: &mut Vec<(i64, Vec<Event>)>,
    ) -> Result<PutResponse, ApplyError> {
        check_lease(&self.lessor, &request)?;
        let mut txn = self.store.write(&mut self.view);
        check_previous(&txn, &request)?;
        let response = put_in_txn(&mut txn, &mut self.lessor, request, budget)?;
        commit(txn, revisions);
        Ok(response)
    }

    /// Serves a Range from the current state.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, ApplyError> {
        let query = query(request, read_limit(request));
        let result = self.store.range(&self.view, &query)?;
        Ok(build_range_response(request, result))
    }

    /// Starts a stepwise read of a range that may be large.
    pub fn range_walk(&self, request: &RangeRequest) -> Result<RangeWalk, ApplyError> {
        Ok(self.store.walk(&query(request, read_limit(request)))?)
    }

    /// Returns true if the walk is known to read at most `keys` keys.
    pub fn walk_is_within(&self, walk: &RangeWalk, keys: usize) -> bool {
        walk.is_within(keys, &self.store)
    }

    /// Reads the next part of the walk. Returns true if more parts remain.
    pub fn continue_walk(
        &self,
        walk: &mut RangeWalk,
        part: PartLimits,
    ) -> Result<bool, ApplyError> {
        Ok(walk.step(&self.store, &self.view, part)?)
    }

    /// Returns the response to a finished walk. The records stay encoded unless they must be sorted
    /// or filtered.
    pub fn range_answer(&self, request: &RangeRequest, walk: RangeWalk) -> Response {
        let walked = walk.finish(&self.store);
        match order::is_plain(request) {
            true => Response::EncodedRange(encoded_response(request, walked)),
            false => Response::Range(sorted_response(request, walked)),
        }
    }

    /// Serves one chunk of a RangeStream. The first chunk pins the revision.
    pub fn range_chunk(&self, chunk: &RangeChunk) -> Result<RangeChunkResponse, ApplyError> {
        let plan = self.plan_chunk(chunk);
        if plan.request.count_only {
            let mut response = self.range(&plan.request)?;
            response.kvs.clear();
            return Ok(RangeChunkResponse {
                response,
                revision: plan.revision,
                last: true,
            });
        }
        // Counting the whole range for every chunk would make a long stream quadratic.
        let query = RangeQuery {
            uncounted: true,
            ..query(&plan.request, read_limit(&plan.request))
        };
        let records = self.store.range(&self.view, &query)?.kvs;
        let (key, range_end) = (&chunk.request.key, &chunk.request.range_end);
        Ok(plan.response(records, || {
            self.store.count_at(key, range_end, plan.revision)
        }))
    }

    /// Returns the range that a chunk reads from the current state.
    pub(crate) fn plan_chunk(&self, chunk: &RangeChunk) -> ChunkPlan {
        let mut request = chunk.range_request();
        let current = self.store.revision();
        let revision = if request.revision > 0 {
            request.revision
        } else {
            current
        };
        if chunk.after.is_some() {
            request.revision = revision;
        }
        ChunkPlan {
            request,
            stream_limit: chunk.request.limit,
            revision,
            current,
        }
    }

    pub(super) fn compact(
        &mut self,
        request: &CompactionRequest,
        notices: &mut Vec<Notice>,
    ) -> Result<CompactionResponse, ApplyError> {
        self.store.compact(&mut self.view, request.revision)?;
        notices.push(Notice::Compacted {
            revision: request.revision,
            physical: request.physical,
        });
        Ok(CompactionResponse {
            header: header(self.store.revision()),
        })
    }
}

/// Finishes a transaction and appends its events if it changed anything.
pub(super) fn commit<B: Backend>(txn: WriteTxn<'_, B>, revisions: &mut Vec<(i64, Vec<Event>)>) {
    let has_changes = txn.has_changes();
    let committed = txn.finish();
    if has_changes {
        revisions.push((committed.revision, committed.events));
    }
}

/// Rejects a put with a lease that does not exist.
pub(super) fn check_lease(lessor: &Lessor, request: &PutRequest) -> Result<(), ApiError> {
    let lease = LeaseId::new(request.lease);
    if lease.is_none() || lessor.exists(lease) {
        Ok(())
    } else {
        Err(ApiError::LeaseNotFound)
    }
}

/// Rejects `ignore_value` and `ignore_lease` if the key does not exist.
fn check_previous<B: Backend>(txn: &WriteTxn<'_, B>, request: &PutRequest) -> Result<(), ApiError> {
    let needed = request.ignore_value || request.ignore_lease;
    if needed && txn.meta(&request.key).is_none() {
        return Err(ApiError::KeyNotFound);
    }
    Ok(())
}

/// Performs the check of `check_previous` on the store, before a transaction has begun.
pub(super) fn check_previous_in_store(store: &Store, request: &PutRequest) -> Result<(), ApiError> {
    let needed = request.ignore_value || request.ignore_lease;
    if needed && store.meta(&request.key).is_none() {
        return Err(ApiError::KeyNotFound);
    }
    Ok(())
}

/// Puts a key within a transaction whose checks have passed. Returns the previous record only while
/// the budget permits it.
pub(super) fn put_in_txn<B: Backend>(
    txn: &mut WriteTxn<'_, B>,
    lessor: &mut Lessor,
    mut request: PutRequest,
    budget: &mut ReadBudget,
) -> Result<PutResponse, ApplyError> {
    request.prev_kv &= !budget.is_exceeded();
    let previous = match reads_previous(&request) {
        true => txn.get(&request.key)?,
        false => None,
    };
    if let Some(previous) = previous.as_ref().filter(|_| request.prev_kv) {
        budget.add_record(previous.key.len() + previous.value.len());
    }
    let mut value = request.value;
    let mut lease = LeaseId::new(request.lease);
    if let Some(previous) = &previous {
        if request.ignore_value {
            value = previous.value.clone();
        }
        if request.ignore_lease {
            lease = LeaseId::new(previous.lease);
        }
    }
    // A transaction may delete a key before a put of the same key with `ignore_value` or
    // `ignore_lease`. The checks passed earlier, so the put proceeds with an empty value or no
    // lease.
    if !lease.is_none() {
        // Copied because the bytes of the request are a slice of a whole log frame.
        lessor.attach(lease, Bytes::copy_from_slice(&request.key))?;
    }
    if let Some(key) = txn.replace(request.key, value, lease.get()) {
        lessor.detach(key);
    }
    Ok(PutResponse {
        header: header(txn.revision_seen()),
        prev_kv: if request.prev_kv { previous } else { None },
    })
}

/// Appends the response to a range of a transaction. It is empty if the budget is exceeded.
/// A list that exceeds `keys_left` returns its walk instead, to be passed as `paused` later.
pub(super) fn range_in_txn<B: Backend>(
    reader: &StoreReader<'_, B>,
    request: &RangeRequest,
    paused: Option<RangeWalk>,
    (budget, keys_left): (&mut ReadBudget, &mut usize),
    answer: &mut EncodedTxn,
) -> Result<Option<RangeWalk>, ApplyError> {
    let query = query(request, read_limit(request));
    if is_list(request) {
        let mut walk = paused.map_or_else(|| reader.begin_walk(&query, budget), Ok)?;
        if reader.continue_walk(&mut walk, keys_left, budget)? {
            return Ok(Some(walk));
        }
        push_list(request, reader.finish_walk(walk, budget), answer);
    } else if request.count_only || request.range_end.is_empty() {
        let result = reader.read_decoded(&query, budget)?;
        push_decoded(result.map(|it| build_range_response(request, it)), answer);
    } else {
        push_decoded(ranked::serve_within(reader, request, budget)?, answer);
    }
    Ok(None)
}

/// Returns true if a range of a transaction may read any number of records.
pub(crate) fn is_list(request: &RangeRequest) -> bool {
    !request.range_end.is_empty() && !request.count_only && !ranked::is_ranked(request)
}

/// Appends the response to a list of a transaction. `walked` is `None` if the budget is exceeded.
fn push_list(request: &RangeRequest, walked: Option<WalkResult>, answer: &mut EncodedTxn) {
    match walked {
        Some(walked) if order::is_plain(request) => {
            answer.push_range(encoded_response(request, walked))
        }
        walked => push_decoded(walked.map(|it| sorted_response(request, it)), answer),
    }
}

fn push_decoded(response: Option<RangeResponse>, answer: &mut EncodedTxn) {
    let response = Some(OpResponse::ResponseRange(response.unwrap_or_default()));
    answer.push(ResponseOp { response });
}

/// Returns the number of records to read. Zero means all.
pub(crate) fn read_limit(request: &RangeRequest) -> usize {
    let requested_limit = usize::try_from(request.limit).unwrap_or(0);
    // A read in key order without filters can stop early. One extra record shows whether more
    // exist.
    let early = order::reads_by_key(request) && !order::has_filters(request);
    if early && requested_limit > 0 {
        requested_limit.saturating_add(1)
    } else {
        0
    }
}

/// Filters, sorts, truncates and strips the records that were read.
pub(crate) fn build_range_response(request: &RangeRequest, result: RangeResult) -> RangeResponse {
    let mut kvs = result.kvs;
    order::filter(&mut kvs, request);
    order::sort(&mut kvs, request);
    let (mut answer, keys) =
        response_without_records(request, kvs.len(), result.count, result.revision);
    kvs.truncate(keys);
    // A waiting response must not hold memory for the records that were removed.
    kvs.shrink_to(2 * keys);
    if request.keys_only {
        kvs.iter_mut().for_each(strip_value);
    }
    answer.kvs = kvs;
    answer
}

/// Returns the response for records that need filters or sorting.
fn sorted_response(request: &RangeRequest, walked: WalkResult) -> RangeResponse {
    let result = RangeResult {
        kvs: EncodedRange::records(walked.parts),
        count: walked.count,
        revision: walked.revision,
    };
    build_range_response(request, result)
}

/// Returns the response for records that need neither filters nor sorting. Only truncates them.
pub(crate) fn encoded_response(request: &RangeRequest, walked: WalkResult) -> EncodedRange {
    // Without filters, the count shows whether the range has further keys.
    let found = usize::try_from(walked.count).unwrap_or(usize::MAX);
    let (rest, keys) = response_without_records(request, found, walked.count, walked.revision);
    let parts = walked.parts;
    let mut answer = EncodedRange { rest, parts };
    (keys..walked.records).for_each(|_| answer.pop());
    answer
}

/// Returns a response without records for `found` records, and the number of records to keep.
fn response_without_records(
    request: &RangeRequest,
    found: usize,
    count: u64,
    revision: i64,
) -> (RangeResponse, usize) {
    let requested_limit = usize::try_from(request.limit).unwrap_or(0);
    let more = requested_limit > 0 && found > requested_limit;
    let keys = if more { requested_limit } else { found };
    let answer = RangeResponse {
        header: header(revision),
        kvs: Vec::new(),
        more,
        count: i64::try_from(count).unwrap_or(i64::MAX),
    };
    (answer, keys)
}

fn strip_value(kv: &mut KeyValue) {
    kv.value = Bytes::new();
}
