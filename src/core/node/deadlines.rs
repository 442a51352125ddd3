//! Fires the timers of the actors, and reports the earliest one to the host.

use std::collections::BTreeSet;

use super::{Node, consensus::DiskStalls, leases::PendingRenewals, mail::Mail};
use crate::{
    backend::Backend,
    kernel::{Context, Instant},
    mutant,
};

impl<B: Backend> Node<B> {
    /// Fires expired deadlines, in a fixed order of actors.
    pub(super) fn fire_deadlines(&mut self, cx: &mut Context<'_, Mail>) {
        let due = |deadline: Option<Instant>, now| deadline.is_some_and(|at| at <= now);
        // A long deletion has its own pause, which includes this delay.
        if let (Some(tick), None) = (self.consensus.deadline(), self.applier.unfinished_since()) {
            let (delay, machine) = (cx.now.since(tick), self.applier.machine_mut());
            self.leases.on_step_delay(delay, machine, cx.now);
        }
        if due(self.consensus.deadline(), cx.now) {
            let disk = DiskStalls {
                log_since: self.journal.pending_since(),
                is_writing_vote: self.journal.is_writing_vote(),
                // An unfinished batch waits for its timer, not for the disk.
                store_since: (self.frontend.full_since())
                    .zip(self.applier.commits_since())
                    .map(|(full, commits)| full.max(commits)),
            };
            self.consensus.on_deadline(disk, cx);
        }
        if due(self.refill.deadline(), cx.now) {
            // Restored members have data, and replace a cluster whose members may still run.
            let is_empty =
                self.applier.machine().state_hash() == crate::kernel::Digest::EMPTY.value();
            self.refill.has_foreign_peer = is_empty && self.peers.reaches_other_cluster();
            self.refill.on_deadline(self.consensus.raft_mut(), cx);
        }
        if due(self.frontend.deadline(), cx.now) {
            self.frontend.on_deadline(cx);
        }
        if due(self.peers.deadline(), cx.now) {
            self.peers.on_deadline(cx);
        }
        if due(self.leases.promote_at, cx.now) {
            let lessor = self.applier.machine_mut().lessor_mut();
            self.leases.continue_promotion(lessor, cx.now);
        }
        if due(self.leases.deadline(self.applier.machine()), cx.now) {
            let expiry = self.applier.machine().lessor().next_expiry();
            let log_waits = [
                self.journal.pending_since(),
                self.consensus.lagging_since(),
                self.consensus.quorum_delayed_since(cx.now),
                self.applier.unfinished_since(),
            ];
            let pending_renewals = PendingRenewals {
                log_pending_since: log_waits.into_iter().flatten().min(),
                held_since: self.applier.held_since(),
                leases: match due(expiry, cx.now) {
                    true => self.frontend.renewed(),
                    false => BTreeSet::new(),
                },
            };
            self.leases
                .on_deadline(&pending_renewals, self.applier.machine_mut(), cx);
            self.applier
                .drop_ended_keep_alives(|call| self.frontend.has_call(call));
            // A stall extends the deadlines only now, after the renewals that it has delayed.
            self.applier.retry_expired_keep_alives(cx);
        }
        if due(self.snapshots.deadline(), cx.now) {
            self.snapshots.on_deadline(cx);
        }
        if due(self.applier.deadline(), cx.now) {
            self.report_watches_before_mail(cx);
            self.applier.on_deadline(cx);
        }
        self.continue_watches(cx);
        if due(self.maintenance.deadline(), cx.now) {
            self.maintenance.on_deadline(&self.applier, cx);
        }
        if due(self.early_streams.deadline(), cx.now) {
            self.early_streams.on_deadline(cx);
        }
        if due(self.advisories.deadline(), cx.now) {
            self.log_missing_members(cx);
        }
        if due(self.tokens.deadline(), cx.now) {
            self.tokens.on_deadline(self.applier.machine().auth(), cx);
        }
    }

    /// Returns the time of the next step if no event arrives before.
    pub fn deadline(&self) -> Option<Instant> {
        [
            self.consensus.deadline(),
            self.refill.deadline(),
            self.frontend.deadline(),
            self.peers.deadline(),
            self.leases.deadline(self.applier.machine()),
            self.leases.promote_at,
            self.snapshots.deadline(),
            self.applier
                .deadline()
                .filter(|_| !mutant!("batch-timer-not-announced")),
            self.watches.deadline(),
            self.maintenance.deadline(),
            self.early_streams.deadline(),
            self.leader_wait.deadline(),
            self.tokens.deadline(),
            self.advisories.deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }
}
