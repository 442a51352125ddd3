//! Transactions: evaluates the compares on the state before the transaction, checks the chosen
//! branches, then runs the operations. A run can pause within the compares, a deletion or a list,
//! and between two operations; see `divided`.

use std::vec;

use fated_proto::etcdserverpb::{
    RangeRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse, request_op::Request,
    response_op::Response,
};

use super::{
    ApplyError, StateMachine,
    compare::{CompareProgress, Compares},
    divided::{Deletion, WriteSlice},
    kv::{self, header},
    read_limits,
};
use crate::{
    backend::Backend,
    kernel::{ApiError, EncodedTxn, Response as Answer},
    mvcc::{RangeWalk, ReadBudget, SliceStart, Store, StoreReader, visits_per_key},
};

/// The branches that the compares chose: one for the transaction itself and, depth first, one for
/// each nested transaction that will run. All compares see the state before the first write.
pub(super) struct BranchPath {
    branches: Vec<bool>,
    next: usize,
}

impl BranchPath {
    fn next_branch(&mut self) -> bool {
        let branch = self.branches[self.next];
        self.next += 1;
        branch
    }
}

/// Returns true if a transaction consists of ranges only. Nested transactions always count as
/// writes.
pub fn is_read_only(txn: &TxnRequest) -> bool {
    operations(txn).all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Returns true if a read-only transaction may be served from local state: it has ranges, and all
/// of them are serializable. A transaction with compares and no operation is linearizable here,
/// unlike in etcd, where its compares may be stale.
pub fn is_serializable(txn: &TxnRequest) -> bool {
    let all = operations(txn)
        .all(|op| matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable));
    all && operations(txn).next().is_some()
}

fn operations(txn: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    txn.success.iter().chain(&txn.failure)
}

impl<B: Backend> StateMachine<B> {
    /// Runs a transaction of ranges only, without a limit.
    pub fn read_txn(&self, request: &TxnRequest) -> Result<Answer, ApplyError> {
        let mut budget = ReadBudget::UNLIMITED;
        self.read_txn_within(request, &mut budget)
    }

    /// Runs a transaction of ranges only. The response is incomplete if the budget is exceeded.
    pub(crate) fn read_txn_within(
        &self,
        request: &TxnRequest,
        budget: &mut ReadBudget,
    ) -> Result<Answer, ApplyError> {
        let mut read = TxnRead::new(self, request, budget)?;
        let is_complete = read.choose_branch(self, request, usize::MAX)?
            && read.read_ranges(self, request, |_| false, (budget, usize::MAX))?;
        assert!(is_complete, "the slices have no limit");
        Ok(into_response(read.answer))
    }

    /// Chooses the branches, then rejects the transaction if an operation in them would fail,
    /// before anything is written. Returns `None` if the compares need a further slice.
    pub(super) fn checked_path(
        &self,
        reader: StoreReader<'_, B>,
        request: &TxnRequest,
        progress: &mut CompareProgress,
        visits_max: usize,
    ) -> Result<Option<BranchPath>, ApplyError> {
        let Some(compares) = Compares::evaluate(reader, request, progress, visits_max)? else {
            return Ok(None);
        };
        let mut branches = Vec::new();
        choose_branches(&compares, request, &mut branches);
        let mut path = BranchPath { branches, next: 0 };
        self.check(request, &mut path)?;
        path.next = 0;
        Ok(Some(path))
    }

    fn check(&self, request: &TxnRequest, path: &mut BranchPath) -> Result<(), ApplyError> {
        let branch = if path.next_branch() {
            &request.success
        } else {
            &request.failure
        };
        for op in branch {
            match &op.request {
                Some(Request::RequestRange(range)) => self.check_range(range)?,
                Some(Request::RequestPut(put)) => {
                    kv::check_lease(&self.lessor, put)?;
                    kv::check_previous_in_store(&self.store, put)?;
                }
                Some(Request::RequestTxn(nested)) => self.check(nested, path)?,
                Some(Request::RequestDeleteRange(_)) | None => {}
            }
        }
        Ok(())
    }

    fn check_range(&self, range: &RangeRequest) -> Result<(), ApiError> {
        if range.revision == 0 {
            Ok(())
        } else if range.revision > self.store.revision() {
            Err(ApiError::FutureRev)
        } else if range.revision < self.store.readable_from() {
            Err(ApiError::Compacted)
        } else {
            Ok(())
        }
    }
}

/// Transaction of ranges only that may take several slices. All of them see the same revision.
#[derive(Debug)]
pub(crate) struct TxnRead {
    /// Revision of the store at the start.
    pub revision: i64,
    /// Oldest readable revision at the start.
    readable_from: i64,
    /// `None` once the branch is chosen.
    compares: Option<CompareProgress>,
    /// List within which the last slice has ended.
    list: Option<RangeWalk>,
    /// Responses to the ranges so far.
    pub answer: EncodedTxn,
}

impl TxnRead {
    /// Counts the compares. Returns an error if they exceed the budget.
    pub fn new<B: Backend>(
        machine: &StateMachine<B>,
        request: &TxnRequest,
        budget: &mut ReadBudget,
    ) -> Result<Self, ApiError> {
        read_limits::estimate_compares(&machine.store.reader(&machine.view), request, budget);
        if budget.is_exceeded() {
            return Err(read_limits::error_of(budget));
        }
        Ok(Self {
            revision: machine.store.revision(),
            readable_from: machine.store.readable_from(),
            compares: Some(CompareProgress::default()),
            list: None,
            answer: EncodedTxn::default(),
        })
    }

    /// Returns true if a compaction since the start has passed a revision that it may read.
    pub fn is_compacted(&self, store: &Store, request: &TxnRequest) -> bool {
        let all = ranges(request, true).chain(ranges(request, false));
        let revisions = all.map(|range| range.revision).filter(|it| *it != 0);
        let removed = self.readable_from..store.readable_from();
        revisions
            .chain([self.revision])
            .any(|it| removed.contains(&it))
    }

    /// Runs a slice of the compares. Returns true once `answer` has their result.
    pub fn choose_branch<B: Backend>(
        &mut self,
        machine: &StateMachine<B>,
        request: &TxnRequest,
        visits_max: usize,
    ) -> Result<bool, ApplyError> {
        let reader = self.reader(machine);
        if let Some(progress) = &mut self.compares
            && let Some(mut path) = machine.checked_path(reader, request, progress, visits_max)?
        {
            let succeeded = path.next_branch();
            self.answer = empty_response(ranges(request, succeeded).len());
            self.answer.rest.header = header(self.revision);
            self.answer.rest.succeeded = succeeded;
            self.compares = None;
        }
        Ok(self.compares.is_none())
    }

    /// Reads ranges of the chosen branch until their work reaches `visits_max`. Returns true
    /// after the last one. The responses at omitted positions stay empty.
    pub fn read_ranges<B: Backend>(
        &mut self,
        machine: &StateMachine<B>,
        request: &TxnRequest,
        is_omitted: impl Fn(usize) -> bool,
        (budget, visits_max): (&mut ReadBudget, usize),
    ) -> Result<bool, ApplyError> {
        let (reader, answer) = (self.reader(machine), &mut self.answer);
        let start = SliceStart::new(budget, reader.view);
        let branch = ranges(request, answer.rest.succeeded).enumerate();
        for (position, range) in branch.skip(answer.records.len()) {
            if is_omitted(position) {
                answer.push(ResponseOp { response: None });
            }
            while answer.records.len() == position {
                if start.visits_since(budget, reader.view) >= visits_max && !budget.is_exceeded() {
                    return Ok(false);
                }
                let limits = (&mut *budget, &mut visits_max.div_ceil(visits_per_key()));
                self.list = kv::range_in_txn(&reader, range, self.list.take(), limits, answer)?;
            }
        }
        Ok(true)
    }

    fn reader<'a, B: Backend>(&self, machine: &'a StateMachine<B>) -> StoreReader<'a, B> {
        StoreReader {
            current: self.revision,
            ..machine.store.reader(&machine.view)
        }
    }
}

/// Returns the operations of one branch of a transaction of ranges only.
pub(crate) fn ranges(
    txn: &TxnRequest,
    succeeded: bool,
) -> impl ExactSizeIterator<Item = &RangeRequest> {
    let branch = match succeeded {
        true => &txn.success,
        false => &txn.failure,
    };
    branch.iter().map(|op| {
        let Some(Request::RequestRange(range)) = &op.request else {
            unreachable!("a transaction with another operation is not read-only")
        };
        range
    })
}

fn choose_branches<'a, B: Backend>(
    compares: &Compares<'a, B>,
    request: &'a TxnRequest,
    branches: &mut Vec<bool>,
) {
    let succeeded = request.compare.iter().all(|it| compares.holds(it));
    branches.push(succeeded);
    let branch = if succeeded {
        &request.success
    } else {
        &request.failure
    };
    for op in branch {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            choose_branches(compares, nested, branches);
        }
    }
}

/// Chosen branch of a transaction that writes, and the responses to its completed operations.
pub(super) struct BranchRun {
    operations: vec::IntoIter<RequestOp>,
    answer: EncodedTxn,
    /// Operation at which the last slice has ended.
    paused: Option<Box<LongOperation>>,
}

/// Operation that may take several slices.
enum LongOperation {
    Delete(Deletion),
    List(RangeRequest, RangeWalk),
    Txn(BranchRun),
}

impl BranchRun {
    /// Begins the next branch of the path.
    pub fn new(request: TxnRequest, path: &mut BranchPath) -> Self {
        let succeeded = path.next_branch();
        let branch = match succeeded {
            true => request.success,
            false => request.failure,
        };
        let mut answer = empty_response(branch.len());
        answer.rest.succeeded = succeeded;
        Self {
            operations: branch.into_iter(),
            answer,
            paused: None,
        }
    }

    /// Runs operations until the slice is used up. Returns the response after the last one. The
    /// budget of the slice limits the results, never the writes.
    pub fn advance<B: Backend>(
        &mut self,
        path: &mut BranchPath,
        slice: &mut WriteSlice<'_, B>,
    ) -> Result<Option<EncodedTxn>, ApplyError> {
        if let Some(paused) = self.paused.take() {
            self.advance_operation(*paused, path, slice)?;
        }
        while self.paused.is_none() && (self.operations.len() == 0 || !slice.is_used_up()) {
            let Some(operation) = self.operations.next() else {
                self.answer.rest.header = header(slice.txn.revision_seen());
                return Ok(Some(std::mem::replace(&mut self.answer, empty_response(0))));
            };
            slice.operations += 1;
            match operation.request {
                Some(Request::RequestRange(range)) => self.advance_range(range, None, slice)?,
                Some(Request::RequestPut(put)) => {
                    let put = kv::put_in_txn(&mut slice.txn, slice.lessor, put, slice.budget)?;
                    let response = Some(Response::ResponsePut(put));
                    self.answer.push(ResponseOp { response });
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    let deletion = LongOperation::Delete(Deletion::new(delete));
                    self.advance_operation(deletion, path, slice)?;
                }
                Some(Request::RequestTxn(nested)) => {
                    let nested = LongOperation::Txn(Self::new(nested, path));
                    self.advance_operation(nested, path, slice)?;
                }
                None => self.answer.push(ResponseOp { response: None }),
            }
        }
        Ok(None)
    }

    fn advance_range<B: Backend>(
        &mut self,
        range: RangeRequest,
        walk: Option<RangeWalk>,
        slice: &mut WriteSlice<'_, B>,
    ) -> Result<(), ApplyError> {
        let limits = (&mut *slice.budget, &mut slice.keys_left);
        let walk = kv::range_in_txn(&slice.txn.reader(), &range, walk, limits, &mut self.answer)?;
        self.paused = walk.map(|walk| Box::new(LongOperation::List(range, walk)));
        Ok(())
    }

    /// Adds the response to an operation, or keeps the operation for the next slice.
    fn advance_operation<B: Backend>(
        &mut self,
        mut operation: LongOperation,
        path: &mut BranchPath,
        slice: &mut WriteSlice<'_, B>,
    ) -> Result<(), ApplyError> {
        let response = match operation {
            LongOperation::List(range, walk) => {
                return self.advance_range(range, Some(walk), slice);
            }
            LongOperation::Delete(ref mut it) => {
                it.advance(slice)?.map(Response::ResponseDeleteRange)
            }
            LongOperation::Txn(ref mut nested) => nested.advance(path, slice)?.map(|answer| {
                // Only the outermost response carries a revision.
                Response::ResponseTxn(TxnResponse {
                    header: header(0),
                    ..answer.joined()
                })
            }),
        };
        match response {
            Some(_) => self.answer.push(ResponseOp { response }),
            None => self.paused = Some(Box::new(operation)),
        }
        Ok(())
    }
}

/// Returns an empty response with capacity for this number of operations.
fn empty_response(responses: usize) -> EncodedTxn {
    EncodedTxn {
        rest: TxnResponse {
            responses: Vec::with_capacity(responses),
            ..TxnResponse::default()
        },
        records: Vec::with_capacity(responses),
    }
}

/// Returns the response in the form that is sent: decoded, unless a range in it is encoded.
pub(crate) fn into_response(answer: EncodedTxn) -> Answer {
    match answer.is_encoded() {
        true => Answer::EncodedTxn(answer),
        false => Answer::Txn(answer.rest),
    }
}
