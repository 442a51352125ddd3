//! Serves the reads of single keys that pass a read barrier together.
//!
//! All keys are looked up in the index first, then all records in revision order, and then all are
//! copied. Each of these loops keeps its code and the upper pages of its tree in the cache.

use fated_proto::etcdserverpb::RangeRequest;

use super::{Applier, Mail};
use crate::{
    apply::kv::build_range_response,
    backend::Backend,
    kernel::{Context, Fault, Request, Response},
    mvcc::RangeResult,
    node::mail::LocalRead,
};

/// Number of reads from which on a common lookup saves more than its lists cost.
const READS_MIN: usize = 4;

impl<B: Backend> Applier<B> {
    /// Serves reads whose index is applied.
    pub(super) fn read_all(
        &mut self,
        mut reads: Vec<LocalRead>,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        if reads.len() >= READS_MIN {
            self.serve_point_reads(&mut reads, cx)?;
        }
        reads
            .into_iter()
            .try_for_each(|read| self.read_or_queue(read, cx))
    }

    /// Serves and removes the permitted reads of one key at the current revision, as far as the
    /// budget of the step allows.
    fn serve_point_reads(
        &mut self,
        reads: &mut Vec<LocalRead>,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let (machine, revision) = (&self.machine, self.machine.store().revision());
        let mut keys = Vec::with_capacity(reads.len());
        let is_selected = Vec::from_iter(reads.iter().map(|read| {
            let is_permitted = |_: &_| machine.admits(&read.identity, &read.request).is_ok();
            let request = point_read(&read.request).filter(is_permitted);
            keys.extend(request.map(|request| &request.key[..]));
            request.is_some()
        }));
        let bytes_max = self.step_budget.bytes_left(cx.now);
        let records = (machine.store()).get_many(machine.view(), &keys, bytes_max)?;
        let mut records = records.into_iter();
        let mut results = is_selected.iter().map(|it| it.then(|| records.next())?);
        reads.retain_mut(|read| {
            let (Some(mut kv), Request::Range(request)) =
                (results.next().flatten(), &mut read.request)
            else {
                return true;
            };
            if let Some(kv) = &mut kv {
                kv.key = std::mem::take(&mut request.key);
            }
            let kvs = Vec::from_iter(kv);
            let count = kvs.len() as u64;
            let found = RangeResult {
                kvs,
                count,
                revision,
            };
            let result = Ok(Response::Range(build_range_response(request, found)));
            self.reply_to_read(read.call, result, true, cx);
            false
        });
        Ok(())
    }
}

/// Returns the request if it reads the current record of one key.
fn point_read(request: &Request) -> Option<&RangeRequest> {
    let Request::Range(range) = request else {
        return None;
    };
    let needs_record = !range.count_only && !range.keys_only;
    (range.range_end.is_empty() && range.revision <= 0 && needs_record).then_some(range)
}
