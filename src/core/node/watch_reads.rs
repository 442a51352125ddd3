//! Connects the watches with the read workers, whose operations the applier tracks.

use super::{
    Node,
    mail::{Mail, WatchesInput},
};
use crate::{backend::Backend, kernel::Context};

impl<B: Backend> Node<B> {
    /// Delivers an input to the watches. A worker may first read previous values for it.
    pub(super) fn deliver_to_watches(&mut self, input: WatchesInput, cx: &mut Context<'_, Mail>) {
        if let WatchesInput::Item { stream, .. } = &input
            && let Some(identity) = self.watches.identity(*stream)
        {
            self.tokens.on_use(identity, cx.now);
        } else if let WatchesInput::Revisions(revisions) = &input
            && self.applier.accepts_previous()
            && let history = self.applier.committed_history()
            && let Some((read, positions)) = self.watches.plan_previous(revisions, history)
        {
            let ticket = self.applier.read_previous(read, cx);
            self.watches.await_previous(ticket, positions, cx.now);
        }
        self.watches.on_input(input, self.applier.machine(), cx);
    }

    /// Passes the progress of the deliveries to the applier, before it applies entries.
    pub(super) fn report_watches_to_applier(&mut self) {
        let (is_paused, limit) = (
            self.watches.is_paused(),
            self.watches.compact_revision_max(),
        );
        self.applier.wait_for_watches(is_paused, limit);
    }

    /// Like `report_watches_to_applier`, for the timer of the applier. The requests of the step are
    /// still in the mailbox then, and one may create the first watch that needs previous values.
    pub(super) fn report_watches_before_mail(&mut self, cx: &Context<'_, Mail>) {
        self.report_watches_to_applier();
        if cx.has_matching_mail(|it| matches!(it, Mail::Watches(WatchesInput::Item { .. }))) {
            let (is_paused, (delivered, _)) = (self.watches.is_paused(), self.watches.revisions());
            self.applier.wait_for_watches(is_paused, delivered);
        }
    }

    /// Passes the results of the workers to the watches.
    pub(super) fn pass_records_to_watches(&mut self, cx: &mut Context<'_, Mail>) {
        while let Some(result) = self.applier.take_previous() {
            self.watches.on_previous(result, self.applier.machine(), cx);
        }
        if let Some(records) = self.applier.take_history() {
            self.watches.on_read(records, cx.now);
            self.continue_watches(cx);
        }
    }

    /// Runs the work of the watches if it is due, and passes their next read to the workers.
    pub(super) fn continue_watches(&mut self, cx: &mut Context<'_, Mail>) {
        if self.watches.deadline().is_some_and(|at| at <= cx.now) {
            let history = self.applier.committed_history();
            (self.watches).on_deadline(self.applier.machine(), history, cx);
            if let Some(read) = self.watches.take_read(cx.now) {
                self.applier.read_history(read, cx);
            }
        }
    }
}
