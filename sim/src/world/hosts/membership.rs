//! Relates the slots to the newest member list that the observer has recorded.

use fated_core::{
    kernel::MemberId,
    membership::{Cluster, Member as ClusterMember},
    node::InitialMember,
};

use super::{
    Hosts,
    member::{SlotState, disk_image},
};

impl Hosts {
    /// Returns the newest member list.
    pub fn membership(&self) -> &Cluster {
        self.observer.roster.cluster()
    }

    /// Returns the same as the initial members of one that joins.
    pub fn initial_members(&self) -> Vec<InitialMember> {
        let members = self.membership().members().map(|listed| InitialMember {
            id: listed.id,
            name: listed.name.clone(),
            peer_urls: listed.peer_urls.clone(),
        });
        members.collect()
    }

    /// Returns the member that considers itself leader. If there are several, returns the one with
    /// the highest term.
    pub fn leader(&self) -> Option<usize> {
        let members = self.members.iter().enumerate();
        let leading = members.filter(|(_, member)| member.up && member.is_leader);
        leading
            .max_by_key(|(_, member)| member.view.term)
            .map(|(at, _)| at)
    }

    /// Returns the highest term of the running members.
    pub fn term(&self) -> u64 {
        let alive = self.members.iter().filter(|member| member.up);
        alive
            .map(|member| member.view.term.get())
            .max()
            .unwrap_or(0)
    }

    /// Returns the entry of a slot's member in the newest member list.
    pub fn list_entry(&self, at: usize) -> Option<&ClusterMember> {
        self.membership().get(self.members[at].id)
    }

    /// Returns true if the slot's member is part of the cluster, may run and has an intact disk.
    pub fn is_active(&self, at: usize) -> bool {
        let member = &self.members[at];
        let founding = self.observer.roster.version() == 0;
        let is_listed = founding || self.list_entry(at).is_some();
        is_listed && member.slot_state.may_run() && !member.disk_damaged
    }

    /// Returns true if the member also is a voter.
    pub fn is_voter(&self, at: usize) -> bool {
        self.is_active(at) && self.list_entry(at).is_none_or(|listed| !listed.learner)
    }

    /// Returns the slots of all usable voters.
    pub fn voters(&self) -> Vec<usize> {
        (0..self.members.len())
            .filter(|at| self.is_voter(*at))
            .collect()
    }

    /// Returns true if a member started with `--join` is not a voter yet.
    pub fn awaits_promotion(&self, at: usize) -> bool {
        let waits = self.members[at].slot_state == SlotState::Reserved;
        self.members[at].self_promotes && (waits || (self.is_active(at) && !self.is_voter(at)))
    }

    /// Returns the number of voters in the member list, healthy or not.
    pub fn voter_count(&self) -> usize {
        let members = self.membership().members();
        members.filter(|member| !member.learner).count()
    }

    /// Returns the next slot to which a client may connect.
    pub fn next_slot(&self, at: usize) -> usize {
        let count = self.members.len();
        let mut next = (at + 1) % count;
        while next != at && !self.members[next].slot_state.may_run() {
            next = (next + 1) % count;
        }
        next
    }

    /// Returns the `nth` slot that fits, wrapping around.
    pub fn nth(&self, nth: usize, fits: impl Fn(&usize) -> bool) -> Option<usize> {
        let found: Vec<usize> = (0..self.members.len()).filter(fits).collect();
        (!found.is_empty()).then(|| found[nth % found.len()])
    }

    /// Returns true if the slot's member was removed and its disk still exists.
    pub fn is_removed(&self, at: usize) -> bool {
        let member = &self.members[at];
        member.slot_state.may_run() && self.membership().is_removed(member.id)
    }

    /// Returns true if a quorum has acknowledged the removal. Before that, the removed member may
    /// be the only one that has the entry.
    pub fn is_removal_acknowledged(&self, at: usize) -> bool {
        let mut acknowledged = self.membership().acknowledged();
        acknowledged.any(|id| id == self.members[at].id)
    }

    /// Returns the members that have not completed a membership change: leaders that remain in a
    /// joint configuration, and removed members that still run although a running member could
    /// inform them.
    pub fn slots_with_unfinished_change(&self) -> Vec<usize> {
        let cluster = self.membership();
        // A joint configuration that is never left blocks its leader.
        if !cluster.conf_state().voters_outgoing.is_empty() {
            return self.leader().into_iter().collect();
        }
        let slots = 0..self.members.len();
        let removed = slots.filter(|at| self.is_removed(*at) && self.members[*at].up);
        let known_peers = |at: &usize| {
            let mut known = self.members[*at].known_peers.iter();
            known.any(|(id, urls)| {
                cluster
                    .get(*id)
                    .is_some_and(|listed| listed.peer_urls == *urls)
                    && (0..self.members.len())
                        .any(|other| self.members[other].id == *id && self.is_active(other))
            })
        };
        removed.filter(known_peers).collect()
    }

    /// Returns the members that were promoted since the last call, with an earlier commit index.
    pub fn take_promotions(&mut self) -> Vec<(MemberId, u64)> {
        std::mem::take(&mut self.observer.roster.promoted)
    }

    /// Wipes all machines but one. The observer continues with the log of that member.
    pub fn keep_only(&mut self, at: usize) {
        self.observer.begin_anew(&disk_image(&self.members[at]));
        for other in (0..self.members.len()).filter(|other| *other != at) {
            let member = &mut self.members[other];
            if member.slot_state.may_run() {
                member.wipe();
                member.slot_state = SlotState::Lost;
            }
        }
    }
}
