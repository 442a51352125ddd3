//! Builds range requests with filters, sort orders and limits, and transactions with many
//! operations: nested ones, ones that read old revisions, and ones with operations in both
//! branches.

use fated_core::kernel::Request;
use fated_proto::{etcdserverpb as rpc, etcdserverpb::compare::TargetUnion};

use super::{
    Job, JobAction, JobContext,
    requests::{self, WriteId, name, relative_revision},
    streams,
};
use crate::{
    plan::script::{Condition, ConditionTarget, FilteredReadStep, LargeTxnStep, TxnStepOp},
    world::operation::CallOutcome,
};

/// Job of a filtered read or a large transaction. Only the history checkers use its response.
#[derive(Debug)]
pub(super) enum WideJob {
    Read(FilteredReadStep),
    Txn(LargeTxnStep),
    /// Read in chunks that has begun.
    Streaming(Box<dyn Job>),
    Done,
}

impl Job for WideJob {
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction {
        let request = match self {
            Self::Read(step) if step.streamed => {
                *self = Self::Streaming(streams::job(streamed_range(step, context.revision)));
                return self.next(context);
            }
            Self::Read(step) => {
                context.counters.hit("work: filtered read");
                Request::Range(range_of(step, context.revision))
            }
            Self::Txn(step) => txn_request(step, context),
            Self::Streaming(job) => return job.next(context),
            Self::Done => return JobAction::Done,
        };
        *self = Self::Done;
        JobAction::Send(request)
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        if let Self::Streaming(job) = self {
            job.on_outcome(context, outcome);
        }
    }
}

/// Returns the range for a read in chunks, which are in key order and do not support filters.
fn streamed_range(step: &FilteredReadStep, revision: i64) -> rpc::RangeRequest {
    let step = FilteredReadStep {
        sort_order: 0,
        sort_target: 0,
        mod_from: 0,
        mod_to: 0,
        create_from: 0,
        create_to: 0,
        ..step.clone()
    };
    let mut range = range_of(&step, revision);
    // Negative numbers mean the same as zero.
    for number in [&mut range.revision, &mut range.limit] {
        *number -= i64::from(*number == 0 && revision % 2 == 1);
    }
    range
}

fn txn_request(step: &LargeTxnStep, context: &mut JobContext<'_>) -> Request {
    context.counters.hit("work: wide txn");
    let is_serializable = |op: &TxnStepOp| matches!(op, TxnStepOp::SerializableRead { .. });
    let is_mixed = step.success.iter().any(is_serializable);
    context
        .counters
        .add("untidy: txn with both kinds of reads", u64::from(is_mixed));
    let mut request = TxnBuilder { context, puts: 0 }.txn(step);
    if let Request::Txn(txn) = &mut request {
        txn.compare.push(requests::unique_compare(context.write_id));
    }
    request
}

fn range_of(step: &FilteredReadStep, revision: i64) -> rpc::RangeRequest {
    let (key, end) = match step.from == step.to {
        true => (b"\0".to_vec(), b"\0".to_vec()),
        false => (name(step.from).into_bytes(), name(step.to).into_bytes()),
    };
    rpc::RangeRequest {
        limit: step.limit,
        revision: relative_revision(revision, step.back),
        sort_order: step.sort_order,
        sort_target: step.sort_target,
        serializable: step.serializable,
        keys_only: step.keys_only,
        count_only: step.count_only,
        min_mod_revision: relative_revision(revision, step.mod_from),
        max_mod_revision: relative_revision(revision, step.mod_to),
        min_create_revision: relative_revision(revision, step.create_from),
        max_create_revision: relative_revision(revision, step.create_to),
        ..requests::range(key, end)
    }
}

struct TxnBuilder<'b, 'd> {
    context: &'b JobContext<'d>,
    /// Number of puts so far, which makes the values of nested transactions different.
    puts: u64,
}

impl TxnBuilder<'_, '_> {
    fn txn(&mut self, step: &LargeTxnStep) -> Request {
        let compare = step.compare.iter().map(|one| self.condition(one)).collect();
        let success = self.parts(&step.success);
        let failure = self.parts(&step.failure);
        requests::txn_of(compare, success, failure)
    }

    fn parts(&mut self, parts: &[TxnStepOp]) -> Vec<Request> {
        parts.iter().map(|part| self.part(part)).collect()
    }

    fn part(&mut self, part: &TxnStepOp) -> Request {
        let write_id: WriteId = self.context.write_id;
        match part {
            TxnStepOp::Put {
                key,
                prev_kv,
                lease,
            } => {
                self.puts += 1;
                let mut put = requests::put(name(*key), write_id, self.puts);
                put.prev_kv = *prev_kv;
                put.lease = lease
                    .and_then(|pick| self.context.shared.leases.pick(pick))
                    .unwrap_or(0);
                Request::Put(put)
            }
            TxnStepOp::Touch { key } => Request::Put(rpc::PutRequest {
                ignore_value: true,
                ignore_lease: true,
                ..requests::put_value(name(*key), "")
            }),
            TxnStepOp::Delete { key } => requests::unique_delete(&name(*key), write_id),
            TxnStepOp::Read {
                from,
                to,
                back,
                limit,
            } => {
                let end = match from == to {
                    true => Vec::new(),
                    false => name(*to).into_bytes(),
                };
                Request::Range(rpc::RangeRequest {
                    revision: relative_revision(self.context.revision, *back),
                    limit: *limit,
                    ..requests::range(name(*from), end)
                })
            }
            TxnStepOp::SerializableRead { key } => Request::Range(rpc::RangeRequest {
                serializable: true,
                ..requests::range(name(*key), Vec::new())
            }),
            TxnStepOp::Txn(step) => self.txn(step),
        }
    }

    fn condition(&self, condition: &Condition) -> rpc::Compare {
        let context = self.context;
        let union = match condition.of {
            ConditionTarget::Version(version) => TargetUnion::Version(version),
            ConditionTarget::Create(back) => {
                TargetUnion::CreateRevision(relative_revision(context.revision, back))
            }
            ConditionTarget::Seen => {
                let seen = context.seen.get(&condition.key).copied();
                TargetUnion::ModRevision(seen.unwrap_or(0))
            }
            ConditionTarget::Lease(pick) => {
                TargetUnion::Lease(context.shared.leases.pick(pick).unwrap_or(0))
            }
            ConditionTarget::Value => TargetUnion::Value("never".into()),
        };
        let result = rpc::compare::CompareResult::try_from(condition.result);
        let result = result.unwrap_or(rpc::compare::CompareResult::Equal);
        let mut compare = requests::compare_by(name(condition.key), result, union);
        if let Some(to) = condition.to {
            compare.range_end = name(to).into();
        }
        compare
    }
}
