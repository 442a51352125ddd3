//! Compares the copies of state in the actors with their sources.
//!
//! Raft and the state machine own the role, the members and the applied state, and the frontend
//! owns the calls. Other actors keep copies that mail updates. A lost mail often has no visible
//! effect until a much later fault.
//!
//! Invariant: after each step, every copy equals its source.

use super::Node;
use crate::{backend::Backend, raft::Role, wal::Format};

impl<B: Backend> Node<B> {
    /// Returns the name of a copy that differs from its source, if any. For tests and simulations.
    #[doc(hidden)]
    pub fn stale_copy(&self) -> Option<&'static str> {
        let (raft, machine) = (self.raft(), self.machine());
        let (cluster, store) = (machine.cluster(), machine.store());
        let role = raft.current_role();
        let leader_term = (role.role == Role::Leader).then_some(role.term);
        let owns_leases = leader_term == Some(machine.applied().term);
        // A member that joins or forces a new cluster takes its peers from its configuration.
        let has_stored_peers = cluster.members().next().is_some() && !raft.is_forced();
        let stored_format = match (store.has_writers(), machine.auth().is_used()) {
            (true, _) => Format::Writers,
            (false, true) => Format::Users,
            (false, false) => Format::First,
        };
        let copies = [
            (
                "role in the frontend",
                self.frontend.has_role(role, raft.is_learner()),
            ),
            ("role in the watches", self.watches.has_role(role)),
            (
                "role in the maintenance",
                self.maintenance.leader_term() == leader_term,
            ),
            (
                "role in the tokens",
                self.tokens.leader_term() == leader_term,
            ),
            (
                "role in the lease clock",
                machine.lessor().leads() == owns_leases,
            ),
            (
                "members in the peers",
                !has_stored_peers || self.peers.has_members(cluster),
            ),
            (
                "publications in the peers",
                !has_stored_peers || self.peers.has_publications(cluster),
            ),
            (
                "calls in the applier",
                (self.applier.calls_at_workers()).all(|call| self.frontend.has_call(call)),
            ),
            (
                "voters in the integrity check",
                self.integrity.has_voters(raft.conf_state()),
            ),
            (
                "hash in the integrity check",
                self.integrity.newest() == (machine.applied_index(), Some(machine.state_hash())),
            ),
            (
                "unacknowledged removal in consensus",
                self.consensus.unacknowledged_removal() == cluster.unacknowledged(),
            ),
            (
                "term and amnesia in the log",
                !self.journal.is_idle()
                    || self.journal.promises() == (raft.term(), self.refill.recorded),
            ),
            (
                "format in the log",
                !self.journal.is_idle() || self.journal.format() >= stored_format,
            ),
            (
                "applied index in raft",
                raft.applied() >= machine.applied_index(),
            ),
            (
                "revisions in the watches",
                self.watches.has_held_work()
                    || self.watches.revisions() == (store.revision(), store.compact_revision()),
            ),
            (
                "tokens in their expiry table",
                self.tokens.tracks_all(machine.auth()),
            ),
        ];
        let stale = copies.into_iter().find(|(_, is_current)| !is_current);
        stale.map(|(name, _)| name)
    }
}
