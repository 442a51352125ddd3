//! Finds work that an actor has begun and not finished.
//!
//! A request that stays in a queue, or a timer that is never stopped, changes no response. It costs
//! memory or processor time until the member restarts.
//!
//! Invariant: in a healthy cluster without calls, all actors become idle at the same time.

use super::Node;
use crate::backend::Backend;

impl<B: Backend> Node<B> {
    /// Returns the names of the work that continues in the next step. For simulations.
    #[doc(hidden)]
    pub fn divided_work(&self) -> impl Iterator<Item = &'static str> {
        let work = [
            ("divided: compares", self.machine().is_comparing()),
            ("divided: transaction", self.applier.has_paused_txn()),
            ("divided: delivery", self.watches.is_paused()),
            ("divided: promotion", self.leases.promote_at.is_some()),
        ];
        let open = (work.into_iter()).filter_map(|(name, is_open)| is_open.then_some(name));
        open.chain(self.watches.awaited_records())
    }

    /// Returns the name of an actor that has open work, if any. For tests and simulations.
    #[doc(hidden)]
    pub fn busy_actor(&self) -> Option<&'static str> {
        let actors = [
            ("frontend", self.frontend.is_idle()),
            ("consensus", self.consensus.is_idle()),
            ("raft", self.raft().is_idle() && self.held_append.is_none()),
            ("journal", self.journal.is_idle()),
            ("applier", self.applier.is_idle()),
            ("watches", !self.watches.has_held_work()),
            ("snapshots", self.snapshots.is_idle()),
            ("integrity", self.integrity.is_idle()),
            ("refusals", self.refusals.is_idle()),
            ("refill", self.refill.deadline().is_none()),
            ("tokens", self.tokens.deadline().is_none()),
            ("leader wait", self.leader_wait.deadline().is_none()),
            ("early streams", self.early_streams.deadline().is_none()),
        ];
        let busy = actors.into_iter().find(|(_, is_idle)| !is_idle);
        busy.map(|(name, _)| name)
    }
}
