//! Reads large ranges on the read workers, in parts, so that they block neither writes nor each
//! other.
//!
//! A step copies the next entries of the index, together with those of their records that are not
//! committed yet. A worker reads, checks and encodes the records. Ranges alternate, and each has
//! up to `PARTS_PER_RANGE_MAX` parts in progress. A worker also sorts and filters a large response.
//!
//! A page is read in the step, which is fastest for a single client. It goes to the workers if the
//! core has other calls and the workers have little to do, so that both run in parallel.
//!
//! The lists of a transaction that only reads take the same path; see `transactions`.
//!
//! Invariants: all parts of a range are read at the revision of the first one. A compaction does
//! not remove records that a range in progress still reads. If the collected records exceed
//! `RANGES_BYTES_MAX`, only one range continues until it is complete.

use std::{
    collections::{BTreeSet, VecDeque},
    mem,
    sync::Arc,
};

use bytes::Bytes;
use fated_proto::{
    etcdserverpb::{RangeRequest, RangeResponse},
    mvccpb::KeyValue,
};

use super::{
    Applier, Mail,
    page_counts::{ListRange, PageCounts},
    transactions::ListTxn,
};
use crate::{
    apply::{
        ApplyError,
        kv::{self, ChunkPlan},
        order, split_error,
    },
    backend::Backend,
    bound,
    kernel::{
        ApiError, CallId, Context, DiskError, EncodedRange, Fault, Identity, RangeChunk, ReadOp,
        ReadOutcome, Request, Response, Ticket, limits,
        reads::{IndexEntries, IndexRead, RangeSort, RecordSource, RecordsRead},
    },
    mvcc::{PartLimits, RangeWalk},
    node::mail::{FrontendInput, LocalRead},
};

/// Number of parts of one range in progress. With two, a worker finds the next part waiting when it
/// completes one.
const PARTS_PER_RANGE_MAX: usize = 2;
/// Keys of a list that are always read in the step. They take about as long as passing the list to
/// a worker.
pub(super) const SHORT_LIST_KEYS: usize = 32;
/// Keys of a page that occupies the step as long as many small calls. Workers read it from a
/// quarter of the usual number of calls on.
const LONG_PAGE_KEYS: usize = 256;
/// Size of the records after which workers continue a page even if the core has no other calls.
/// Records that are not in the processor's cache take about a millisecond for it.
const STEP_BYTES_MAX: usize = 384 * 1024;
/// Number of ranges in progress, and size of their records, from which on a page would wait longer
/// for a worker than it takes in the step.
const PAGE_TASKS_MAX: usize = 64;
const PAGE_TASKS_BYTES_MAX: usize = 8 * limits::RANGE_FIRST_BYTES;
/// Size at which the workers end a chunk of a RangeStream, however many keys were requested. Chunks
/// of equal, small records reach half of it at most.
const CHUNK_BYTES_MAX: usize = 4 * limits::RANGE_PART_BYTES;

/// Ranges in progress.
#[derive(Debug)]
pub(super) struct RangeScheduler {
    /// Size up to which a range is read in the step.
    first: PartLimits,
    /// Size of a part for the workers.
    part: PartLimits,
    /// Number of calls in flight at this member.
    calls: usize,
    /// Number of calls from which on workers read pages. `usize::MAX` if they have no processor.
    parallel_calls_min: usize,
    /// Tasks in the order in which they get their next part.
    tasks: VecDeque<RangeTask>,
    /// Calls that have ended since `tasks` was last searched for them.
    ended: BTreeSet<CallId>,
    counts: PageCounts,
}

#[derive(Debug)]
struct RangeTask {
    call: CallId,
    identity: Identity,
    kind: RangeKind,
    walk: RangeWalk,
    /// Size of all records that were read for the call.
    bytes: usize,
    /// Whether the index has entries that are in no part yet.
    has_more: bool,
    /// Parts in progress, in key order.
    parts: VecDeque<RangePart>,
    /// Maximum number of keys in the next part, estimated from the size of earlier records.
    keys_max: usize,
    /// Records of the completed parts of a chunk.
    decoded: Vec<KeyValue>,
    /// Operation that sorts the complete range.
    sort: Option<Ticket>,
    /// Result of that operation.
    sorted: Option<RangeResponse>,
}

#[derive(Debug)]
pub(super) enum RangeKind {
    Range(RangeRequest),
    Chunk(Box<(RangeChunk, ChunkPlan)>),
    Txn(Box<ListTxn>),
}

/// Consecutive keys of a range. Large values need several operations.
#[derive(Debug)]
struct RangePart {
    entries: Arc<IndexEntries>,
    /// Number of entries whose records were read.
    read: usize,
    ticket: Option<Ticket>,
    encoded: Vec<Bytes>,
    decoded: Vec<KeyValue>,
}

impl RangeScheduler {
    pub fn new(first: PartLimits, part: PartLimits) -> Self {
        Self {
            first,
            part,
            calls: 0,
            parallel_calls_min: usize::MAX,
            tasks: VecDeque::new(),
            ended: BTreeSet::new(),
            counts: PageCounts::default(),
        }
    }

    /// Returns true if no range is in progress.
    pub fn is_idle(&self) -> bool {
        self.tasks.is_empty()
    }

    pub fn part_limits(&self) -> PartLimits {
        self.part
    }

    /// Returns the number of transactions in progress that read more than a page.
    pub fn long_txns(&self) -> usize {
        let txns = self.tasks.iter().filter_map(RangeTask::txn);
        txns.filter(|txn| !txn.is_page()).count()
    }

    /// Returns true if a range in progress reads records that a compaction to this revision
    /// removes.
    pub fn reads_below(&self, compacted: i64) -> bool {
        self.tasks.iter().any(|task| {
            task.walk.revision() < compacted
                || task.txn().is_some_and(|txn| txn.reads_below(compacted))
        })
    }

    /// Removes the task of an ended call. Many tasks are searched only once for several calls,
    /// because a client can cancel thousands in one step.
    pub fn remove(&mut self, call: CallId) {
        if self.tasks.is_empty() {
            return;
        }
        self.ended.insert(call);
        if self.ended.len() * PAGE_TASKS_MAX >= self.tasks.len() {
            let ended = mem::take(&mut self.ended);
            self.tasks.retain(|task| !ended.contains(&task.call));
        }
    }

    /// Returns the calls of the tasks that are not marked for removal.
    pub fn calls(&self) -> impl Iterator<Item = CallId> {
        let calls = self.tasks.iter().map(|task| task.call);
        calls.filter(|call| !self.ended.contains(call))
    }

    /// Returns the tickets of all operations that ranges wait for.
    pub fn tickets(&self) -> impl Iterator<Item = Ticket> {
        self.tasks.iter().flat_map(RangeTask::tickets)
    }

    fn parallel_calls_min(&self) -> usize {
        bound!("range parallel_calls", self.parallel_calls_min)
    }

    /// Returns true if the workers have a processor, and would soon read a further page.
    fn accepts_pages(&self) -> bool {
        self.parallel_calls_min() < usize::MAX
            && self.tasks.len() < bound!("range page_tasks", PAGE_TASKS_MAX)
            && !self.holds(PAGE_TASKS_BYTES_MAX.min(bound!(limits::RANGES_BYTES_MAX)))
    }

    /// Returns the size up to which the next range is read in the step.
    pub fn step_limits(&self) -> PartLimits {
        let mut step = self.first;
        if self.accepts_pages() {
            step.bytes_max = step
                .bytes_max
                .min(bound!("range step_bytes", STEP_BYTES_MAX));
            if self.calls >= self.parallel_calls_min() {
                step.keys_max = (step.keys_max).min(bound!("range short_keys", SHORT_LIST_KEYS));
            } else if self.calls >= self.parallel_calls_min().div_ceil(4) {
                step.keys_max = step.keys_max.min(bound!("range long_keys", LONG_PAGE_KEYS));
            }
        }
        step
    }

    /// Returns true if the tasks have at least `bytes`. Thousands of empty ones may follow those.
    fn holds(&self, bytes: usize) -> bool {
        let mut sum = 0;
        self.tasks.iter().any(|task| {
            sum += task.bytes;
            sum >= bytes
        })
    }

    /// Returns true if only the first range may continue.
    fn is_over_budget(&self) -> bool {
        self.holds(bound!(limits::RANGES_BYTES_MAX))
    }

    /// Returns the position of the task that gets the next operation.
    fn next_task(&self) -> Option<usize> {
        let position = self.tasks.iter().position(RangeTask::can_continue)?;
        (position == 0 || !self.is_over_budget()).then_some(position)
    }
}

impl RangeTask {
    fn tickets(&self) -> impl Iterator<Item = Ticket> {
        let parts = self.parts.iter().filter_map(|part| part.ticket);
        parts.chain(self.sort)
    }

    fn txn(&self) -> Option<&ListTxn> {
        match &self.kind {
            RangeKind::Txn(txn) => Some(txn),
            RangeKind::Range(_) | RangeKind::Chunk(_) => None,
        }
    }

    fn can_continue(&self) -> bool {
        self.parts.iter().any(RangePart::needs_worker)
            || (self.has_more && self.parts.len() < PARTS_PER_RANGE_MAX)
    }

    fn is_read(&self) -> bool {
        !self.has_more && self.parts.is_empty()
    }

    /// Returns true if one part has all keys of the response, and no record was read yet.
    fn is_unread_page(&self) -> bool {
        let is_chunk = matches!(self.kind, RangeKind::Chunk(_));
        !is_chunk && !self.has_more && self.parts.len() == 1 && self.bytes == 0
    }

    fn request(&self) -> &RangeRequest {
        match &self.kind {
            RangeKind::Range(request) => request,
            RangeKind::Chunk(chunk) => &chunk.0.request,
            RangeKind::Txn(txn) => txn.range(),
        }
    }

    /// Ends a chunk early whose records are much larger than its number of keys assumes.
    fn cut_large_chunk(&mut self) {
        let is_large = !self.is_read() && self.bytes > chunk_bytes_max();
        let (RangeKind::Chunk(chunk), true) = (&mut self.kind, is_large) else {
            return;
        };
        if let Some(part) = self.parts.front_mut() {
            self.decoded.append(&mut part.decoded);
        }
        if self.decoded.len() > 1 {
            // The record beyond the limit shows that the stream continues.
            chunk.1.request.limit = self.decoded.len() as i64 - 1;
            self.has_more = false;
            self.parts.clear();
        }
    }

    /// Appends the completed parts at the front to the result.
    fn collect_parts(&mut self) {
        while let Some(mut part) = self.parts.pop_front_if(|part| part.is_complete()) {
            self.walk.append_parts(part.encoded);
            match self.decoded.is_empty() {
                true => self.decoded = part.decoded,
                false => self.decoded.append(&mut part.decoded),
            }
        }
    }
}

impl RangePart {
    fn is_complete(&self) -> bool {
        self.read == self.entries.metas.len()
    }

    fn needs_worker(&self) -> bool {
        self.ticket.is_none() && !self.is_complete()
    }
}

impl<B: Backend> Applier<B> {
    /// Lets the workers read pages while this member has at least this number of calls.
    pub(crate) fn read_pages_in_parallel(&mut self, calls_min: usize) {
        self.ranges.parallel_calls_min = calls_min;
    }

    /// Records the number of calls in flight at this member.
    pub(crate) fn set_calls(&mut self, calls: usize) {
        self.ranges.calls = calls;
    }

    /// Starts a range. A small one is completed at once.
    pub(super) fn start_range(
        &mut self,
        call: CallId,
        identity: Identity,
        request: RangeRequest,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        if let Some(response) = self.machine.ranked_range(&request) {
            let result = split_error(response)?.map(Response::Range);
            self.reply_to_read(call, result, true, cx);
            return Ok(());
        }
        let first = self.ranges.step_limits();
        let mut begin = || {
            let mut walk = self.counted_walk(&request)?;
            let has_more = !walk.ends_within(first.keys_max, self.machine.store())
                || self.machine.continue_walk(&mut walk, first)?;
            if has_more && walk.bytes() > 0 {
                self.step_budget.count(walk.bytes(), cx.now);
                // Otherwise each waiting range would keep its first records beyond the budget.
                if self.ranges.is_over_budget() {
                    walk = self.counted_walk(&request)?;
                }
            }
            Ok::<_, ApplyError>((walk, has_more))
        };
        match split_error(begin())? {
            Ok((walk, true)) => self.add_range(call, identity, RangeKind::Range(request), walk, cx),
            Ok((walk, false)) => {
                let response = self.machine.range_answer(&request, walk);
                self.reply_to_read(call, Ok(response), true, cx);
            }
            Err(error) => self.reply_to_read(call, Err(error), true, cx),
        }
        Ok(())
    }

    /// Begins the walk of a range. A page gets its count from the previous page.
    fn counted_walk(&mut self, request: &RangeRequest) -> Result<RangeWalk, ApplyError> {
        let mut walk = self.machine.range_walk(request)?;
        if let Ok(limit @ 1..) = u64::try_from(request.limit) {
            let range = list_range(request, walk.revision());
            walk.set_count(self.ranges.counts.count(self.machine.store(), range, limit));
            if order::is_plain(request) {
                // The count shows a further key. Removing its record from the response would need
                // a pass over all encoded ones.
                walk.set_limit(usize::try_from(limit).unwrap_or(usize::MAX));
            }
        }
        Ok(walk)
    }

    /// Counts the keys of a RangeStream at its first chunk, when that is cheap, and keeps the
    /// result for the last one.
    pub(super) fn count_stream(&mut self, chunk: &RangeChunk) {
        let (request, store) = (&chunk.request, self.machine.store());
        if chunk.after.is_some() {
            let range = list_range(request, request.revision);
            self.ranges.counts.keep(range);
        } else if request.revision <= 0 && !request.range_end.is_empty() {
            let range = list_range(request, store.revision());
            self.ranges.counts.count(store, range, chunk.keys_max);
        }
    }

    /// Starts a chunk of a RangeStream with records. A small first chunk is completed at once, so
    /// that a small stream needs no worker.
    pub(super) fn start_chunk(
        &mut self,
        call: CallId,
        identity: Identity,
        chunk: RangeChunk,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let plan = self.machine.plan_chunk(&chunk);
        let is_small = chunk.after.is_none()
            && chunk.keys_max <= self.ranges.step_limits().keys_max as u64
            && self.machine.reads_at_most(&plan.request, chunk_bytes_max());
        if is_small {
            let result = split_error(self.machine.range_chunk(&chunk))?;
            self.reply_to_read(call, result.map(Response::RangeChunk), true, cx);
            return Ok(());
        }
        match split_error(self.machine.range_walk(&plan.request))? {
            Ok(walk) => {
                let kind = RangeKind::Chunk(Box::new((chunk, plan)));
                self.add_range(call, identity, kind, walk, cx);
            }
            Err(error) => self.reply_to_read(call, Err(error), true, cx),
        }
        Ok(())
    }

    fn chunk_response(
        &mut self,
        chunk: &RangeChunk,
        plan: &ChunkPlan,
        records: Vec<KeyValue>,
    ) -> Response {
        let range = list_range(&chunk.request, plan.revision);
        let count = || (self.ranges.counts).count(self.machine.store(), range, u64::MAX);
        Response::RangeChunk(plan.response(records, count))
    }

    pub(super) fn add_range(
        &mut self,
        call: CallId,
        identity: Identity,
        kind: RangeKind,
        walk: RangeWalk,
        cx: &mut Context<'_, Mail>,
    ) {
        let bytes = match &kind {
            RangeKind::Txn(txn) => txn.step_bytes,
            RangeKind::Range(_) | RangeKind::Chunk(_) => walk.bytes(),
        };
        let mut task = RangeTask {
            call,
            identity,
            kind,
            walk,
            bytes,
            has_more: true,
            parts: VecDeque::new(),
            keys_max: self.ranges.part.keys_max,
            decoded: Vec::new(),
            sort: None,
            sorted: None,
        };
        // `RANGE_PARTS_MAX` would leave the workers idle for most of a step with many short lists.
        if self.ranges.accepts_pages() && self.reads.len() < PAGE_TASKS_MAX {
            self.submit_part(&mut task, cx);
        }
        let task = self.finish_if_read(task, cx);
        self.ranges.tasks.extend(task);
        self.continue_ranges(cx);
    }

    /// Gives parts to the workers until they have `RANGE_PARTS_MAX` operations.
    pub(super) fn continue_ranges(&mut self, cx: &mut Context<'_, Mail>) {
        while self.install.is_none()
            && self.reads.len() < bound!(limits::RANGE_PARTS_MAX)
            && let Some(position) = self.ranges.next_task()
        {
            let stays_first = self.ranges.is_over_budget();
            let mut task = self.ranges.tasks.remove(position).expect("found above");
            self.submit_part(&mut task, cx);
            match self.finish_if_read(task, cx) {
                Some(task) if stays_first => self.ranges.tasks.push_front(task),
                Some(task) => self.ranges.tasks.push_back(task),
                None => {}
            }
        }
    }

    /// Submits the rest of a part, or else the next part.
    fn submit_part(&mut self, task: &mut RangeTask, cx: &mut Context<'_, Mail>) {
        if !task.parts.iter().any(RangePart::needs_worker) {
            let (store, view) = (self.machine.store(), self.machine.view());
            let committed = self.committed_revision;
            let (entries, has_more) = task.walk.resolve(store, view, task.keys_max, committed);
            task.has_more = has_more;
            task.parts.push_back(RangePart {
                entries: Arc::new(entries),
                read: 0,
                ticket: None,
                encoded: Vec::new(),
                decoded: Vec::new(),
            });
            // The part is empty, and so complete, if the range has no keys.
            task.collect_parts();
        }
        let is_page = task.is_unread_page();
        // One operation reads as much of a page as a step would. With several, each would wait for
        // a worker while the records of the earlier ones count towards `PAGE_TASKS_BYTES_MAX`.
        let bytes_max = match is_page {
            true => self.ranges.first.bytes_max.max(self.ranges.part.bytes_max),
            false => self.ranges.part.bytes_max,
        };
        if let Some(part) = task.parts.iter_mut().find(|part| part.needs_worker()) {
            let read = IndexRead {
                entries: Arc::clone(&part.entries),
                skip: part.read,
                keys_only: task.walk.is_keys_only(),
                decode: matches!(task.kind, RangeKind::Chunk(_)),
                is_bulk: task.walk.bytes() > limits::RANGE_FIRST_BYTES,
                is_page,
                bytes_max,
            };
            let read = RecordsRead(RecordSource::Index(read));
            part.ticket = Some(self.submit_read(ReadOp::Records(read), cx));
        }
    }

    /// Handles the result of an operation. Drops it if no range waits for it.
    pub(super) fn on_range_read(
        &mut self,
        ticket: Ticket,
        outcome: Result<ReadOutcome, DiskError>,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let waits = |task: &RangeTask| task.tickets().any(|own| own == ticket);
        let Some(position) = self.ranges.tasks.iter().rposition(waits) else {
            return Ok(());
        };
        let mut task = self.ranges.tasks.remove(position).expect("found above");
        match outcome? {
            ReadOutcome::Records {
                count,
                encoded,
                mut decoded,
            } => {
                task.keys_max = keys_per_part(self.ranges.part, count, encoded.len());
                let mut parts = task.parts.iter_mut();
                let part = parts.find(|part| part.ticket == Some(ticket));
                let part = part.expect("records are the result of a part");
                part.ticket = None;
                part.read += count;
                task.bytes += encoded.len();
                part.encoded.push(encoded);
                match part.decoded.is_empty() {
                    true => part.decoded = decoded,
                    false => part.decoded.append(&mut decoded),
                }
                task.collect_parts();
                task.cut_large_chunk();
            }
            ReadOutcome::Sorted(response) => (task.sort, task.sorted) = (None, Some(response)),
            other => panic!("the host completed a range with {other:?}"),
        }
        if let Some(txn) = task.txn().filter(|txn| task.bytes > txn.bytes_max()) {
            self.end_large_txn(task.call, &task.identity, txn, cx)?;
        } else if task.bytes > limits::RANGE_BYTES_MAX {
            self.reply_to_read(task.call, Err(ApiError::ResponseTooLarge), true, cx);
        } else if let Some(task) = self.finish_if_read(task, cx) {
            self.ranges.tasks.insert(position, task);
        }
        Ok(())
    }

    /// Responds, submits the sort or selects the next list, if all records are read. Returns the
    /// task unless it has ended.
    fn finish_if_read(
        &mut self,
        mut task: RangeTask,
        cx: &mut Context<'_, Mail>,
    ) -> Option<RangeTask> {
        if !task.is_read() {
            return Some(task);
        }
        // Permissions may have changed since the range started.
        let permitted = self.machine.admits_range(&task.identity, task.request());
        let needs_sort = task.sorted.is_none() && !order::is_plain(task.request());
        let result = match (permitted, &mut task.kind) {
            (Err(error), _) => Err(error),
            (Ok(()), RangeKind::Chunk(chunk)) => {
                Ok(self.chunk_response(&chunk.0, &chunk.1, task.decoded))
            }
            (Ok(()), _) if needs_sort => {
                // The task keeps its walk, so that the records still count towards the budget.
                let walked = task.walk.clone().finish(self.machine.store());
                let sort = RangeSort {
                    request: task.request().clone(),
                    parts: walked.parts,
                    count: walked.count,
                    revision: walked.revision,
                };
                task.sort = Some(self.submit_read(ReadOp::Sort(sort), cx));
                return Some(task);
            }
            (Ok(()), RangeKind::Txn(txn)) => {
                let list = match task.sorted.take() {
                    Some(rest) => EncodedRange {
                        rest,
                        parts: Vec::new(),
                    },
                    None => {
                        kv::encoded_response(txn.range(), task.walk.finish(self.machine.store()))
                    }
                };
                if let Some(next) = txn.next_list(list) {
                    task.walk = next;
                    task.has_more = true;
                    return Some(task);
                }
                Ok(txn.take_response())
            }
            (Ok(()), RangeKind::Range(request)) => Ok(match task.sorted {
                Some(sorted) => Response::Range(sorted),
                None => self.machine.range_answer(request, task.walk),
            }),
        };
        let (call, is_range) = (task.call, !matches!(task.kind, RangeKind::Txn(_)));
        self.metrics.on_read(&result, is_range);
        cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
        None
    }

    /// Restarts every range in progress, because the state was replaced.
    pub(super) fn restart_ranges(&mut self, cx: &mut Context<'_, Mail>) -> Result<(), Fault> {
        for task in mem::take(&mut self.ranges.tasks) {
            let request = match task.kind {
                RangeKind::Range(request) => Request::Range(request),
                RangeKind::Chunk(chunk) => Request::RangeChunk(chunk.0),
                RangeKind::Txn(txn) => Request::Txn(txn.request),
            };
            // The new state may have other permissions, which `read` checks.
            let read = LocalRead {
                call: task.call,
                identity: task.identity,
                request,
            };
            self.read(read, cx)?;
        }
        Ok(())
    }
}

fn chunk_bytes_max() -> usize {
    bound!("range chunk_bytes", CHUNK_BYTES_MAX)
}

fn list_range(request: &RangeRequest, revision: i64) -> ListRange<'_> {
    ListRange {
        key: &request.key,
        range_end: &request.range_end,
        revision,
    }
}

/// Returns the number of keys whose records probably fit into one operation, if they resemble
/// `records` earlier ones with a total size of `bytes`. Aims at three quarters of the limit, so
/// that few parts need a second operation.
fn keys_per_part(limits: PartLimits, records: usize, bytes: usize) -> usize {
    let record_bytes = bytes.div_ceil(records).max(1);
    (limits.bytes_max / 4 * 3 / record_bytes).clamp(1, limits.keys_max)
}
