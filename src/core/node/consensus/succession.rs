//! Replaces a leader that stops: by a leadership transfer before an orderly stop, and by a failover
//! after the end of its process.

use std::cmp::Reverse;

use super::Consensus;
use crate::{
    kernel::{
        Context, Effect, Instant, MemberId, Term,
        effect::{Caller, LogLevel, LogLine},
    },
    mutant,
    node::mail::{FrontendInput, Mail},
    raft::{ProgressState, Role},
};

/// Number of failover slots per heartbeat interval.
const SLOTS_PER_HEARTBEAT: u32 = 10;

/// Timer and counter of failovers, and the state of an orderly stop.
#[derive(Default, Debug)]
pub(super) struct Succession {
    /// Time of the next slot of a failover.
    pub next_slot: Option<Instant>,
    failovers: u64,
    /// Transferees whose process has ended. Set once this member stops.
    gone_transferees: Option<Vec<MemberId>>,
}

impl Consensus {
    /// Returns the number of failovers since boot.
    pub fn failovers(&self) -> u64 {
        self.succession.failovers
    }

    /// Prepares the stop of this member. A leader transfers leadership to the reachable voter with
    /// the longest log.
    pub(super) fn transfer_before_stop(&mut self, cx: &mut Context<'_, Mail>) {
        self.raft.set_stopping();
        let gone = self.succession.gone_transferees.get_or_insert_default();
        if self.raft.role() != Role::Leader {
            return;
        }
        let (own_id, voters) = (self.raft.id(), &self.raft.conf_state().voters);
        let candidates = self.raft.progress().filter_map(|(id, view)| {
            // Each quorum check clears `recent_active`, and a lost link ends the replication.
            let replicates = view.state == ProgressState::Replicate;
            let is_eligible = id != own_id && voters.contains(&id) && !gone.contains(&id);
            let rank = (replicates, view.recent_active, view.matched, Reverse(id));
            (is_eligible && (replicates || view.recent_active)).then_some(rank)
        });
        match candidates.max() {
            Some((.., Reverse(transferee))) => self.raft.transfer_leadership(transferee),
            None => cx.send(Mail::Frontend(FrontendInput::NoTransferee)),
        }
    }

    pub(super) fn on_peer_gone(&mut self, peer: MemberId, cx: &mut Context<'_, Mail>) {
        self.start_failover(peer, cx);
        if let Some(gone) = &mut self.succession.gone_transferees
            && self.raft.transferee() == Some(peer)
        {
            gone.push(peer);
            self.raft.abort_transfer();
            self.transfer_before_stop(cx);
        }
    }

    /// Starts a failover if the leader has restarted within its term.
    pub(super) fn on_peer_started(
        &mut self,
        peer: MemberId,
        term: Term,
        cx: &mut Context<'_, Mail>,
    ) {
        if term >= self.raft.term() {
            self.start_failover(peer, cx);
        }
    }

    fn start_failover(&mut self, peer: MemberId, cx: &mut Context<'_, Mail>) {
        if mutant!("dead-leader-awaits-timeout") || !self.raft.report_leader_gone(peer) {
            return;
        }
        self.succession.failovers += 1;
        self.schedule_slot(cx.now);
        cx.emit(Effect::Log(LogLine {
            level: LogLevel::Info,
            caller: Caller::here(),
            message: "the process of the leader has ended; electing another leader".to_owned(),
            fields: vec![("leader-member-id", format!("{:x}", peer.get()))],
        }));
    }

    /// Advances a failover if its next slot is due.
    pub(super) fn continue_failover(&mut self, now: Instant) {
        if self.succession.next_slot.is_some_and(|at| at <= now) {
            self.raft.tick_failover();
            self.schedule_slot(now);
        }
    }

    fn schedule_slot(&mut self, now: Instant) {
        let next = now.after(self.heartbeat / SLOTS_PER_HEARTBEAT);
        self.succession.next_slot = self.raft.is_failing_over().then_some(next);
    }
}
