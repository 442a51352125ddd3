//! Tracks the operations that the applier has given to the read workers.
//!
//! A worker reads the latest snapshot of the backend at a time that the applier cannot observe. The
//! result is therefore used only if its task still exists and no snapshot is being installed. Tasks
//! restart after an installation, with new tickets. Any other result is dropped, even an error,
//! because the records of that read may have been removed or replaced.
//!
//! Invariant: each ticket of a range is in `ReadsInFlight`.

use std::{collections::BTreeSet, sync::Arc};

use super::{Applier, Mail};
use crate::{
    backend::Backend,
    kernel::{CallId, Context, DiskError, DiskOp, DiskOutcome, Effect, Fault, ReadOp, Ticket},
};

/// Operations at the read workers, including those whose task has ended.
#[derive(Debug, Default)]
pub(super) struct ReadsInFlight {
    tickets: BTreeSet<Ticket>,
    /// Those of `tickets` that may keep a replaced backend file open.
    on_replaced_file: BTreeSet<Ticket>,
}

impl ReadsInFlight {
    pub fn len(&self) -> usize {
        self.tickets.len()
    }

    pub fn contains(&self, ticket: Ticket) -> bool {
        self.tickets.contains(&ticket)
    }

    /// Records that the backend file was replaced.
    pub fn on_file_replaced(&mut self) {
        self.on_replaced_file.clone_from(&self.tickets);
    }
}

impl<B: Backend> Applier<B> {
    /// Gives an operation to the read workers.
    pub(super) fn submit_read(&mut self, read: ReadOp, cx: &mut Context<'_, Mail>) -> Ticket {
        let ticket = self.tickets.issue();
        self.reads.tickets.insert(ticket);
        let read = Arc::new(read);
        let op = DiskOp::Read { read };
        cx.emit(Effect::Disk { ticket, op });
        ticket
    }

    /// Passes the result of a read to its task.
    pub(super) fn on_read_done(
        &mut self,
        ticket: Ticket,
        outcome: Result<DiskOutcome, DiskError>,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        self.reads.tickets.remove(&ticket);
        let on_replaced_file = &mut self.reads.on_replaced_file;
        if on_replaced_file.remove(&ticket) && on_replaced_file.is_empty() {
            self.remove_replaced(cx);
        }
        if self.install.is_some() {
            return Ok(());
        }
        let outcome = outcome.map(|outcome| match outcome {
            DiskOutcome::Read(outcome) => *outcome,
            other => panic!("the host completed a read with {other:?}"),
        });
        match self.hashes.waits_for(ticket) {
            true => self.on_hash_read(outcome, cx)?,
            false => self.on_range_read(ticket, outcome, cx)?,
        }
        self.continue_ranges(cx);
        Ok(())
    }

    /// Drops the task of a call that was cancelled or has expired.
    pub(super) fn on_call_ended(&mut self, call: CallId, cx: &mut Context<'_, Mail>) {
        self.ranges.remove(call);
        self.hashes.remove(call);
        self.pacer.on_call_ended(call);
        let [long, deferred] = self.step_budget.queues();
        for reads in [&mut self.waiting_reads, long, deferred] {
            reads.on_call_ended(call, self.machine.lessor());
        }
        // The budget may have been exceeded because of this range.
        if !self.is_paused() {
            self.continue_ranges(cx);
        }
    }

    /// Restarts all tasks, because the state was replaced.
    pub(super) fn restart_reads(&mut self, cx: &mut Context<'_, Mail>) -> Result<(), Fault> {
        self.hashes.restart();
        self.restart_ranges(cx)
    }

    /// Asserts that no task waits for an operation that has completed.
    pub(super) fn check_reads(&self) {
        let mut tickets = self.ranges.tickets();
        assert!(
            self.install.is_some() || tickets.all(|ticket| self.reads.contains(ticket)),
            "a read waits for an operation that has completed"
        );
    }
}
