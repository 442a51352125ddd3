//! Runs the operations of `IoQueue::Read`. Called by the workers of a host, never in a step.

use super::kv::build_range_response;
use crate::{
    backend::{Backend, View},
    kernel::{DiskError, EncodedRange, ReadOp, ReadOutcome, reads::RecordSource},
    mvcc::{self, RangeResult, RecordCache},
};

/// Runs a read on the latest snapshot of the backend, and releases that snapshot.
pub(crate) fn execute<B: Backend>(
    backend: &B,
    op: &ReadOp,
    cache: Option<&mut RecordCache>,
) -> Result<ReadOutcome, DiskError> {
    let view = || View::new(backend.clone());
    Ok(match op {
        ReadOp::Records(read) => match &read.0 {
            RecordSource::Index(read) => mvcc::read_records(&view()?, read, cache)?,
            RecordSource::History(read) => mvcc::read_history(&view()?, read)?,
        },
        ReadOp::Sort(sort) => {
            let result = RangeResult {
                kvs: EncodedRange::records(sort.parts.clone()),
                count: sort.count,
                revision: sort.revision,
            };
            ReadOutcome::Sorted(build_range_response(&sort.request, result))
        }
        ReadOp::HashHistory(state) => ReadOutcome::HistoryHash(mvcc::hash_slice(&view()?, state)?),
        ReadOp::HashBuckets => {
            let (hash, revision) = mvcc::hash_buckets(&view()?)?;
            ReadOutcome::BucketsHash { hash, revision }
        }
    })
}
