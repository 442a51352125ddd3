//! Serves at most one long read in each step, so that a burst of them does not delay writes and
//! heartbeats.
//!
//! A long read visits many keys or leases at once, however small its response is. Further ones wait
//! in the order of their arrival. A read may see any state after its barrier, so the wait does not
//! affect its consistency.

use fated_proto::etcdserverpb::RangeRequest;

use super::{Applier, Mail, waiting_reads::WaitingReads};
use crate::{
    apply::order,
    backend::Backend,
    kernel::{Context, Fault, Instant, LeaseId, LogIndex, Request},
    node::mail::LocalRead,
};

/// Number of keys or leases up to which a read never waits.
const SHORT_ITEMS_MAX: usize = 1024;

/// Long reads that wait for a later step.
#[derive(Debug, Default)]
pub(super) struct LongReads {
    /// Reads by their number of arrival, which takes the place of the index.
    pub waiting: WaitingReads,
    last_number: LogIndex,
    /// Time of the last step that served one.
    served_at: Option<Instant>,
}

impl<B: Backend> Applier<B> {
    /// Serves a read, or queues it if it is long and not the first such read of this step.
    pub(super) fn read_or_queue(
        &mut self,
        read: LocalRead,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        if self.is_long(&read.request) {
            let reads = &mut self.long_reads;
            if reads.served_at == Some(cx.now) || reads.waiting.first_index().is_some() {
                reads.last_number = reads.last_number.next();
                reads.waiting.push(reads.last_number, vec![read]);
                return Ok(());
            }
            reads.served_at = Some(cx.now);
        }
        self.read(read, cx)
    }

    /// Returns true if a queued read can be served.
    pub(super) fn has_long_read(&self) -> bool {
        self.install.is_none() && self.long_reads.waiting.first_index().is_some()
    }

    /// Serves the first queued read.
    pub(super) fn serve_long_read(&mut self, cx: &mut Context<'_, Mail>) -> Result<(), Fault> {
        while self.has_long_read() {
            let reads = &mut self.long_reads;
            let next = reads.waiting.pop_ready(reads.last_number);
            // The list is empty if the call has ended.
            if let Some(read) = next.and_then(|mut next| next.pop()) {
                reads.served_at = Some(cx.now);
                return self.read(read, cx);
            }
        }
        Ok(())
    }

    fn is_long(&self, request: &Request) -> bool {
        let lessor = self.machine.lessor();
        if let Request::Range(range) = request {
            !range.range_end.is_empty() && self.is_long_range(range)
        } else if let Request::LeaseTimeToLive(lease) = request {
            let mut keys = lessor.keys(LeaseId::new(lease.id));
            lease.keys && keys.nth(SHORT_ITEMS_MAX).is_some()
        } else {
            matches!(request, Request::LeaseLeases(_)) && lessor.len() > SHORT_ITEMS_MAX
        }
    }

    /// The index has counts only for the current revision, and only in the order of the keys.
    fn is_long_range(&self, range: &RangeRequest) -> bool {
        let store = self.machine.store();
        let count = || store.count_at(&range.key, &range.range_end, store.revision());
        (1..store.revision()).contains(&range.revision)
            || (!order::is_plain(range) && count() > SHORT_ITEMS_MAX as u64)
    }
}
