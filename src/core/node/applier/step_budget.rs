//! Limits the reads of one step, so that a burst of them does not delay writes and heartbeats, and
//! the API layer can count their responses before further ones are built.
//!
//! A long read visits many keys or leases at once, however small its response is. A step serves one
//! of them. Other reads are deferred once the responses of the step have `STEP_READ_BYTES`. Both
//! kinds wait in the order of their arrival. They have a budget of their own in later steps, so new
//! reads pass them while theirs lasts. A read may see any state after its barrier, so the wait does
//! not affect its consistency.
//!
//! A read counts with the records that it has looked up if they are larger than its response.
//!
//! The host can delay all these reads while it has a backlog of responses.

use fated_proto::etcdserverpb::RangeRequest;

use super::{Applier, Mail, waiting_reads::WaitingReads};
use crate::{
    apply::{is_counted, kv, order},
    backend::Backend,
    bound,
    kernel::{AuthRequest, Context, Fault, Instant, LeaseId, LogIndex, Request},
    mutant,
    mvcc::Store,
    node::mail::LocalRead,
};

/// Number of keys or leases up to which a read is not long.
const SHORT_ITEMS_MAX: usize = 1024;
/// Size of the responses after which reads wait for a later step. They take about 2 ms.
const STEP_READ_BYTES: usize = 4 * 1024 * 1024;

/// Reads of the current step, and those that wait for a later one.
#[derive(Debug, Default)]
pub(super) struct StepBudget {
    long: ReadQueue,
    deferred: ReadQueue,
    /// Time of the last step that served a long read.
    long_served_at: Option<Instant>,
    /// Time of the last step that served any read, and the size of its responses.
    served: (Instant, usize),
    /// Time before which the host takes no large responses.
    pub delayed_until: Instant,
}

/// Reads in the order of their arrival.
#[derive(Debug, Default)]
struct ReadQueue {
    /// Reads by their number of arrival, which takes the place of the index.
    waiting: WaitingReads,
    last_number: LogIndex,
}

impl ReadQueue {
    fn is_empty(&self) -> bool {
        self.waiting.first_index().is_none()
    }

    fn push(&mut self, read: LocalRead) {
        self.last_number = self.last_number.next();
        self.waiting.push(self.last_number, vec![read]);
    }

    fn pop(&mut self) -> Option<LocalRead> {
        // A list is empty if its call has ended.
        std::iter::from_fn(|| self.waiting.pop_ready(self.last_number)).find_map(|mut it| it.pop())
    }
}

impl StepBudget {
    /// Returns the size of the responses that this step may still build.
    pub fn bytes_left(&self, now: Instant) -> usize {
        if now < self.delayed_until {
            return 0;
        }
        bound!("step read_bytes", STEP_READ_BYTES).saturating_sub(self.bytes(now))
    }

    /// Adds bytes that this step has read.
    pub fn count(&mut self, bytes: usize, now: Instant) {
        self.served = (now, self.bytes(now) + bytes);
    }

    fn bytes(&self, now: Instant) -> usize {
        let (served_at, bytes) = self.served;
        if served_at == now { bytes } else { 0 }
    }

    pub fn queues(&mut self) -> [&mut WaitingReads; 2] {
        [&mut self.long.waiting, &mut self.deferred.waiting]
    }
}

impl<B: Backend> Applier<B> {
    /// Serves a read, or queues it if this step has served too much.
    pub(super) fn read_or_queue(
        &mut self,
        read: LocalRead,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let is_long = self.is_long(&read.request);
        let (budget, store) = (&mut self.step_budget, self.machine.store());
        if is_long {
            let is_used = budget.long_served_at == Some(cx.now) || cx.now < budget.delayed_until;
            if is_used || !budget.long.is_empty() {
                budget.long.push(read);
                return Ok(());
            }
            budget.long_served_at = Some(cx.now);
        } else if budget.bytes_left(cx.now) == 0
            && may_be_deferred(&read.request, store)
            && !mutant!("reads-never-deferred")
        {
            budget.deferred.push(read);
            return Ok(());
        }
        self.read_and_count(read, cx)
    }

    /// Serves a read, and counts the bytes by which its records exceed its response.
    fn read_and_count(&mut self, read: LocalRead, cx: &mut Context<'_, Mail>) -> Result<(), Fault> {
        let counted_before = self.step_budget.bytes(cx.now);
        let read_before = self.machine.view().read_bytes();
        self.read(read, cx)?;
        let counted = self.step_budget.bytes(cx.now) - counted_before;
        let bytes = self.machine.view().read_bytes().wrapping_sub(read_before);
        let uncounted = bytes.saturating_sub(counted);
        self.step_budget.count(uncounted, cx.now);
        Ok(())
    }

    /// Delays reads, costly transactions, and the entries that wait for the next slice.
    pub(crate) fn delay_responses(&mut self, until: Instant) {
        self.step_budget.delayed_until = until;
        self.slices.resume_at = self.slices.resume_at.max(until);
    }

    /// Returns true if a queued read or a paused transaction can be served.
    pub(super) fn has_queued_read(&self) -> bool {
        let StepBudget { long, deferred, .. } = &self.step_budget;
        let has_any = !long.is_empty() || !deferred.is_empty() || self.pacer.has_paused();
        has_any && self.install.is_none()
    }

    /// Serves deferred reads up to the budget, the first long read, and the paused transaction.
    pub(super) fn serve_queued_reads(&mut self, cx: &mut Context<'_, Mail>) -> Result<(), Fault> {
        if !self.has_queued_read() || cx.now < self.step_budget.delayed_until {
            return Ok(());
        }
        self.step_budget.served.1 = 0;
        while self.step_budget.bytes_left(cx.now) > 0
            && let Some(read) = self.step_budget.deferred.pop()
        {
            // Writes in the meantime may have made it long.
            self.read_or_queue(read, cx)?;
        }
        if let Some(read) = self.step_budget.long.pop() {
            self.step_budget.long_served_at = Some(cx.now);
            self.read(read, cx)?;
        }
        self.continue_paused(cx)?;
        self.step_budget.served.1 = 0;
        Ok(())
    }

    fn is_long(&self, request: &Request) -> bool {
        let lessor = self.machine.lessor();
        if let Request::Range(range) = request {
            !range.range_end.is_empty() && self.is_long_range(range)
        } else if let Request::RangeChunk(chunk) = request {
            // The workers read the later chunks, which all have a revision.
            let range = &chunk.request;
            chunk.after.is_none() && !range.range_end.is_empty() && self.is_long_range(range)
        } else if let Request::LeaseTimeToLive(lease) = request {
            let mut keys = lessor.keys(LeaseId::new(lease.id));
            lease.keys
                && keys
                    .nth(bound!("step short_items", SHORT_ITEMS_MAX))
                    .is_some()
        } else {
            matches!(request, Request::LeaseLeases(_))
                && lessor.len() > bound!("step short_items", SHORT_ITEMS_MAX)
        }
    }

    /// The index has counts only for the current revision, and only in the order of the keys.
    fn is_long_range(&self, range: &RangeRequest) -> bool {
        let store = self.machine.store();
        let keys_max = bound!("step short_items", SHORT_ITEMS_MAX);
        (1..store.revision()).contains(&range.revision)
            || !(order::is_plain(range)
                || store.visits_at_most(&range.key, &range.range_end, keys_max))
    }
}

/// Returns true if a read may involve large records or lists. The pacer rejects a counted
/// transaction instead, so that it waits in the API layer until its client has received earlier
/// responses.
/// Health checks and logins have small responses, and must not wait behind a burst.
fn may_be_deferred(request: &Request, store: &Store) -> bool {
    use AuthRequest::{RoleGet, RoleList, UserGet, UserList};
    use Request::{Auth, LeaseLeases, MemberList, Prefixes, Range, RangeChunk, Revision, Txn};
    if let Range(range) = request {
        // Only the record has the id of the lease.
        let reads_record = || {
            let meta = store.meta(&range.key);
            meta.is_some_and(|meta| meta.has_lease || !kv::query(range, 0).keys_only)
        };
        return !range.range_end.is_empty() || range.revision > 0 || reads_record();
    }
    let is_list = matches!(request, LeaseLeases(_) | MemberList(_) | Prefixes(_))
        || matches!(
            request,
            Auth(RoleGet(_) | RoleList(_) | UserGet(_) | UserList(_))
        );
    let has_keys = matches!(request, RangeChunk(_) | Revision(_) | Txn(_))
        || matches!(request, Request::LeaseTimeToLive(lease) if lease.keys);
    is_list || (has_keys && !is_counted(request))
}
