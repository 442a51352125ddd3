//! Tracks the operations that the applier has given to the read workers.
//!
//! A worker reads the latest snapshot of the backend at a time that the applier cannot observe. The
//! result is therefore used only if its task still exists and no snapshot is being installed. Tasks
//! restart after an installation, with new tickets. Any other result is dropped, even an error,
//! because the records of that read may have been removed or replaced.
//!
//! Invariant: each ticket of a range is in `ReadsInFlight`.

use std::{collections::BTreeSet, sync::Arc};

use fated_proto::mvccpb::KeyValue;

use super::{Applier, Mail};
use crate::{
    backend::Backend,
    kernel::{
        CallId, Context, DiskError, DiskOp, DiskOutcome, Effect, Fault, ReadOp, ReadOutcome,
        Ticket, limits,
        reads::{HistoryRead, RecordSource, RecordsRead},
    },
    mvcc::CommittedHistory,
    watch::HistoryRecords,
};

/// Number of operations at the workers from which watches would wait too long for a further one.
const BUSY_READS_MIN: usize = 16;
/// Number of open reads for new events. Ranges get no further part while the workers have
/// `RANGE_PARTS_MAX` operations, so steady writes must not occupy all of them.
const PREVIOUS_READS_MAX: usize = limits::RANGE_PARTS_MAX / 2;

/// Operations at the read workers, including those whose task has ended.
#[derive(Debug, Default)]
pub(super) struct ReadsInFlight {
    tickets: BTreeSet<Ticket>,
    /// Those of `tickets` that may keep a replaced backend file open.
    on_replaced_file: BTreeSet<Ticket>,
    /// Read for the watches, until they have taken its result.
    history: Option<(Ticket, Option<HistoryRecords>)>,
    /// Reads of the previous values of new events, until the watches have taken their results. A
    /// dropped or failed read has no values.
    previous: Vec<(Ticket, Vec<KeyValue>)>,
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

    /// Returns the history that the workers would read soon. A hash can occupy one for seconds.
    pub(in crate::node) fn committed_history(&self) -> CommittedHistory<'_> {
        let is_busy = self.install.is_some()
            || !self.hashes.is_idle()
            || self.reads.len() >= crate::bound!("history busy_reads", BUSY_READS_MIN);
        CommittedHistory {
            store: self.machine.store(),
            revision: if is_busy { 0 } else { self.committed_revision },
        }
    }

    /// Gives a read for the watches to the workers.
    pub(in crate::node) fn read_history(&mut self, read: HistoryRead, cx: &mut Context<'_, Mail>) {
        let read = ReadOp::Records(RecordsRead(RecordSource::History(read)));
        self.reads.history = Some((self.submit_read(read, cx), None));
    }

    /// Removes that read once it has ended, and returns its result unless that was dropped.
    pub(in crate::node) fn take_history(&mut self) -> Option<Option<HistoryRecords>> {
        let ReadsInFlight {
            history, tickets, ..
        } = &mut self.reads;
        Some(history.take_if(|(own, _)| !tickets.contains(own))?.1)
    }

    /// Returns true if the workers may get a further read of the previous values of new events.
    pub(in crate::node) fn accepts_previous(&self) -> bool {
        self.reads.previous.len() < PREVIOUS_READS_MAX
    }

    /// Gives a read of the previous values of new events to the workers.
    pub(in crate::node) fn read_previous(
        &mut self,
        read: HistoryRead,
        cx: &mut Context<'_, Mail>,
    ) -> Ticket {
        let read = ReadOp::Records(RecordsRead(RecordSource::History(read)));
        let ticket = self.submit_read(read, cx);
        self.reads.previous.push((ticket, Vec::new()));
        ticket
    }

    /// Removes such a read that has ended, and returns its values.
    pub(in crate::node) fn take_previous(&mut self) -> Option<(Ticket, Vec<KeyValue>)> {
        let mut open = self.reads.previous.iter();
        let ended = open.position(|(ticket, _)| !self.reads.contains(*ticket))?;
        Some(self.reads.previous.remove(ended))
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
        let decoded = |outcome| match outcome {
            ReadOutcome::Records { decoded, .. } => decoded,
            other => panic!("the host completed a read of the history with {other:?}"),
        };
        let previous = self.reads.previous.iter_mut().find(|it| it.0 == ticket);
        match (&mut self.reads.history, previous) {
            (Some((own, records)), _) if *own == ticket => *records = Some(outcome.map(decoded)),
            (_, Some((_, values))) => *values = outcome.map(decoded).unwrap_or_default(),
            _ if self.hashes.waits_for(ticket) => self.on_hash_read(outcome, cx)?,
            _ => self.on_range_read(ticket, outcome, cx)?,
        }
        self.continue_ranges(cx);
        Ok(())
    }

    /// Returns the calls whose ranges and hashes the workers still have to read.
    pub(crate) fn calls_at_workers(&self) -> impl Iterator<Item = CallId> {
        self.ranges.calls().chain(self.hashes.calls())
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
