//! Lets a read worker fetch the previous values of new events.
//!
//! With several API threads, the core limits the rate, and these values are its largest cost under
//! Kubernetes. So new revisions wait among the held inputs while a worker reads them. The applier
//! continues meanwhile, up to a compaction that would remove these values.
//!
//! Invariants: a read stands directly before its revisions. It only saves work: the step reads each
//! value that the worker has not provided in time, and so also finds any damage itself.

use std::time::Duration;

use fated_proto::mvccpb::{Event, KeyValue};

use super::{OrderedInput, Watches};
use crate::{
    kernel::{Context, Instant, Ticket, reads::HistoryRead},
    mvcc::CommittedHistory,
    node::mail::Mail,
    watch::History,
};

/// Number of previous values from which a worker saves the core more than the transfer costs.
const WORKER_VALUES_MIN: usize = 4;
/// Time after which events stop waiting for a worker, which has a low priority.
const WORKER_WAIT_MAX: Duration = Duration::from_millis(5);

/// Read for which the following revisions wait.
#[derive(Debug)]
pub(super) struct PreviousRead {
    ticket: Ticket,
    pub deadline: Instant,
    /// For each value, the position of its revision among the following inputs.
    positions: Vec<usize>,
}

impl Watches {
    /// Lets the workers read the previous values of new events.
    pub(in crate::node) fn read_previous_in_parallel(&mut self) {
        self.worker_values_min = WORKER_VALUES_MIN;
    }

    /// Returns the read of the previous values that synced watches need for these revisions, with
    /// the position of the revision of each value. Omits revisions with several events.
    pub(in crate::node) fn plan_previous(
        &self,
        revisions: &[(i64, Vec<Event>)],
        history: CommittedHistory<'_>,
    ) -> Option<(HistoryRead, Vec<usize>)> {
        if revisions.len() < self.worker_values_min {
            return None;
        }
        let needed = revisions.iter().enumerate().filter_map(|(position, it)| {
            let [event] = &it.1[..] else { return None };
            let kv = event.kv.as_ref()?;
            let is_needed = kv.create_revision != kv.mod_revision && self.hub.needs_previous(event);
            is_needed.then_some((position, kv))
        });
        history.new_previous(needed, self.worker_values_min)
    }

    /// Makes the revisions of the next input wait for the read that was planned for them.
    pub(in crate::node) fn await_previous(
        &mut self,
        ticket: Ticket,
        positions: Vec<usize>,
        now: Instant,
    ) {
        self.held.push_back(OrderedInput::Read(PreviousRead {
            ticket,
            deadline: now.after(WORKER_WAIT_MAX),
            positions,
        }));
    }

    /// Adds the first values of a read to their revisions, unless the wait has ended.
    pub(in crate::node) fn on_previous(
        &mut self,
        (ticket, values): (Ticket, Vec<KeyValue>),
        store: &dyn History,
        cx: &mut Context<'_, Mail>,
    ) {
        let is_own = |it: &_| matches!(it, OrderedInput::Read(read) if read.ticket == ticket);
        let Some(first) = self.held.iter().position(is_own) else {
            return;
        };
        let Some(OrderedInput::Read(read)) = self.held.remove(first) else {
            unreachable!("the read was just found")
        };
        for (position, value) in read.positions.into_iter().zip(values) {
            let OrderedInput::Revision(_, _, previous) = &mut self.held[first + position] else {
                unreachable!("a read stands directly before its revisions")
            };
            *previous = Some(value);
        }
        self.begin_step(cx.now);
        self.resume(store, cx);
        self.send(cx);
    }

    /// Stops waiting for the workers. Their results are dropped.
    pub(super) fn cancel_waits(&mut self) {
        self.held.retain(|it| !matches!(it, OrderedInput::Read(_)));
    }

    /// Returns the read for which the held inputs wait, if any.
    pub(super) fn awaited_read(&self) -> Option<&PreviousRead> {
        match self.held.front()? {
            OrderedInput::Read(read) => Some(read),
            OrderedInput::Request(..) | OrderedInput::Revision(..) | OrderedInput::Installed(_) => {
                None
            }
        }
    }
}
