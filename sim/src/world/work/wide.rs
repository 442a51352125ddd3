//! Builds range requests with filters, sort orders and limits, and transactions with many
//! operations: nested ones, ones that read old revisions, and ones with operations in both
//! branches.

use fated_core::kernel::Request;
use fated_proto::{etcdserverpb as rpc, etcdserverpb::compare::TargetUnion};

use super::{
    Job, JobAction, JobContext, SingleRequestJob,
    requests::{self, WriteId, name},
    streams,
};
use crate::{
    plan::script::{Condition, ConditionTarget, FilteredReadStep, LargeTxnStep, TxnStepOp},
    world::operation::CallOutcome,
};

/// Creates the job of a filtered read.
pub(super) fn range_job(step: &FilteredReadStep) -> Box<dyn Job> {
    let step = step.clone();
    if step.streamed {
        return Box::new(StreamedReadJob { step, job: None });
    }
    let build_request = move |context: &mut JobContext<'_>| {
        context.counters.hit("work: filtered read");
        JobAction::Send(range_request(&step, context.revision))
    };
    Box::new(SingleRequestJob::new(build_request))
}

/// Reads the same range in chunks, which are in key order and do not support filters.
#[derive(Debug)]
struct StreamedReadJob {
    step: FilteredReadStep,
    job: Option<Box<dyn Job>>,
}

impl Job for StreamedReadJob {
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction {
        let job = self.job.get_or_insert_with(|| {
            let step = FilteredReadStep {
                sort_order: 0,
                sort_target: 0,
                mod_from: 0,
                mod_to: 0,
                create_from: 0,
                create_to: 0,
                ..self.step.clone()
            };
            let mut range = range_of(&step, context.revision);
            // Negative numbers mean the same as zero.
            for number in [&mut range.revision, &mut range.limit] {
                *number -= i64::from(*number == 0 && context.revision % 2 == 1);
            }
            streams::job(range)
        });
        job.next(context)
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        if let Some(job) = &mut self.job {
            job.on_outcome(context, outcome);
        }
    }
}

/// Creates the job of a large transaction.
pub(super) fn txn_job(step: &LargeTxnStep) -> Box<dyn Job> {
    let step = step.clone();
    let build_request = move |context: &mut JobContext<'_>| {
        context.counters.hit("work: wide txn");
        let is_serializable = |op: &TxnStepOp| matches!(op, TxnStepOp::SerializableRead { .. });
        let is_mixed = step.success.iter().any(is_serializable);
        context
            .counters
            .add("untidy: txn with both kinds of reads", u64::from(is_mixed));
        let mut builder = TxnBuilder { context, puts: 0 };
        let tag = builder.tag();
        let mut request = builder.txn(&step);
        if let Request::Txn(txn) = &mut request {
            txn.compare.push(tag);
        }
        JobAction::Send(request)
    };
    Box::new(SingleRequestJob::new(build_request))
}

/// Returns a revision relative to the last known one. Zero stays zero.
fn relative_revision(revision: i64, back: i64) -> i64 {
    match back {
        0 => 0,
        back => (revision - back).max(1),
    }
}

fn range_request(step: &FilteredReadStep, revision: i64) -> Request {
    Request::Range(range_of(step, revision))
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
    /// Returns a unique comparison that is always true. It identifies transactions that write no
    /// unique value.
    fn tag(&self) -> rpc::Compare {
        let WriteId { client, serial } = self.context.write_id;
        let key = format!("{}{client}.{serial}", requests::NEVER_PREFIX);
        requests::compare(key, TargetUnion::Version(0))
    }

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
