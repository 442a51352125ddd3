//! Transactions: evaluates the compares on the state before the transaction, checks the chosen
//! branches, then runs the operations.

use std::cmp::Ordering;

use fated_proto::{
    etcdserverpb::{
        Compare, RangeRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::{Event, KeyValue},
};

use super::{
    ApplyError, StateMachine,
    kv::{self, header},
};
use crate::{
    backend::Backend,
    kernel::{ApiError, EncodedTxn, Response as Answer},
    lease::Lessor,
    mvcc::{RangeQuery, WriteTxn},
};

/// The branches that the compares chose: one for the transaction itself and, depth first, one for
/// each nested transaction that will run. All compares see the state before the first write.
struct BranchPath {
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
    /// Runs a transaction that writes.
    pub(super) fn txn(
        &mut self,
        mut request: TxnRequest,
        revisions: &mut Vec<(i64, Vec<Event>)>,
    ) -> Result<EncodedTxn, ApplyError> {
        let mut path = self.checked_path(&request)?;
        let mut txn = self.store.write(&mut self.view);
        let outcome = execute(&mut txn, &mut self.lessor, &mut request, &mut path);
        if outcome.is_ok() {
            kv::commit(txn, revisions);
        }
        outcome
    }

    /// Runs a transaction of ranges only.
    pub fn read_txn(&self, request: &TxnRequest) -> Result<Answer, ApplyError> {
        let mut path = self.checked_path(request)?;
        let succeeded = path.next_branch();
        let branch = if succeeded {
            &request.success
        } else {
            &request.failure
        };
        let mut answer = empty_response(branch.len());
        for op in branch {
            let Some(Request::RequestRange(range)) = &op.request else {
                unreachable!("a transaction with another operation is not read-only")
            };
            if kv::is_encoded(range) {
                let read =
                    |query: &RangeQuery<'_>| Ok(self.store.range_encoded(&self.view, query)?);
                answer.push_range(kv::serve_encoded_range(range, read)?);
                continue;
            }
            answer.push(ResponseOp {
                response: Some(Response::ResponseRange(self.range(range)?)),
            });
        }
        answer.rest.header = header(self.store.revision());
        answer.rest.succeeded = succeeded;
        Ok(into_response(answer))
    }

    /// Chooses the branches, then rejects the transaction if an operation in them would fail,
    /// before anything is written.
    fn checked_path(&self, request: &TxnRequest) -> Result<BranchPath, ApplyError> {
        let mut branches = Vec::new();
        self.choose_branches(request, &mut branches)?;
        let mut path = BranchPath { branches, next: 0 };
        self.check(request, &mut path)?;
        path.next = 0;
        Ok(path)
    }

    fn choose_branches(
        &self,
        request: &TxnRequest,
        branches: &mut Vec<bool>,
    ) -> Result<(), ApplyError> {
        let mut succeeded = true;
        for compare in &request.compare {
            if !self.holds(compare)? {
                succeeded = false;
                break;
            }
        }
        branches.push(succeeded);
        let branch = if succeeded {
            &request.success
        } else {
            &request.failure
        };
        for op in branch {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                self.choose_branches(nested, branches)?;
            }
        }
        Ok(())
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

    /// Returns true if every key in the range of the compare satisfies it. A missing key compares
    /// as zeros, except that a comparison with a missing value is always false.
    fn holds(&self, compare: &Compare) -> Result<bool, ApplyError> {
        let query = RangeQuery {
            key: &compare.key,
            range_end: &compare.range_end,
            ..RangeQuery::default()
        };
        let kvs = self.store.range(&self.view, &query)?.kvs;
        if kvs.is_empty() {
            let missing = KeyValue::default();
            return Ok(compare.target() != CompareTarget::Value && satisfies(compare, &missing));
        }
        Ok(kvs.iter().all(|kv| satisfies(compare, kv)))
    }
}

/// Evaluates one comparison. An operand of another kind than the target counts as zero.
fn satisfies(compare: &Compare, kv: &KeyValue) -> bool {
    let operand = compare.target_union.as_ref();
    let number = |extract: fn(&TargetUnion) -> Option<i64>| operand.and_then(extract).unwrap_or(0);
    let Ok(target) = CompareTarget::try_from(compare.target) else {
        // An unknown target compares as equal, as in etcd.
        return matches!(
            CompareResult::try_from(compare.result),
            Ok(CompareResult::Equal) | Err(_)
        );
    };
    let order = match target {
        CompareTarget::Version => kv.version.cmp(&number(|operand| match operand {
            TargetUnion::Version(value) => Some(*value),
            _ => None,
        })),
        CompareTarget::Create => kv.create_revision.cmp(&number(|operand| match operand {
            TargetUnion::CreateRevision(value) => Some(*value),
            _ => None,
        })),
        CompareTarget::Mod => kv.mod_revision.cmp(&number(|operand| match operand {
            TargetUnion::ModRevision(value) => Some(*value),
            _ => None,
        })),
        CompareTarget::Lease => kv.lease.cmp(&number(|operand| match operand {
            TargetUnion::Lease(value) => Some(*value),
            _ => None,
        })),
        CompareTarget::Value => match operand {
            Some(TargetUnion::Value(value)) => kv.value.cmp(value),
            _ => kv.value[..].cmp(&[]),
        },
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order == Ordering::Equal,
        Ok(CompareResult::NotEqual) => order != Ordering::Equal,
        Ok(CompareResult::Greater) => order == Ordering::Greater,
        Ok(CompareResult::Less) => order == Ordering::Less,
        // An unknown comparison is true, as in etcd.
        Err(_) => true,
    }
}

fn execute<B: Backend>(
    txn: &mut WriteTxn<'_, B>,
    lessor: &mut Lessor,
    request: &mut TxnRequest,
    path: &mut BranchPath,
) -> Result<EncodedTxn, ApplyError> {
    let succeeded = path.next_branch();
    let branch = if succeeded {
        &mut request.success
    } else {
        &mut request.failure
    };
    let mut answer = empty_response(branch.len());
    for op in branch.drain(..) {
        let response = match op.request {
            Some(Request::RequestRange(range)) if kv::is_encoded(&range) => {
                let read = |query: &RangeQuery<'_>| Ok(txn.range_encoded(query)?);
                answer.push_range(kv::serve_encoded_range(&range, read)?);
                continue;
            }
            Some(Request::RequestRange(range)) => {
                let read = |query: &RangeQuery<'_>| Ok(txn.range(query)?);
                Some(Response::ResponseRange(kv::serve_range(&range, read)?))
            }
            Some(Request::RequestPut(put)) => {
                Some(Response::ResponsePut(kv::put_in_txn(txn, lessor, put)?))
            }
            Some(Request::RequestDeleteRange(delete)) => Some(Response::ResponseDeleteRange(
                kv::delete_in_txn(txn, lessor, &delete)?,
            )),
            Some(Request::RequestTxn(mut nested)) => {
                let mut response = execute(txn, lessor, &mut nested, path)?.joined();
                // Only the outermost response carries a revision.
                response.header = header(0);
                Some(Response::ResponseTxn(response))
            }
            None => None,
        };
        answer.push(ResponseOp { response });
    }
    answer.rest.header = header(txn.revision_seen());
    answer.rest.succeeded = succeeded;
    Ok(answer)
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
pub(super) fn into_response(answer: EncodedTxn) -> Answer {
    match answer.is_encoded() {
        true => Answer::EncodedTxn(answer),
        false => Answer::Txn(answer.rest),
    }
}
