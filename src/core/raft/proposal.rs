//! Proposals, configuration changes, read index requests and leadership transfer.
//!
//! Invariants: at most one leader appends a proposal, at most once. A follower forwards each
//! proposal once, to the leader of its term, and never resends it. The leader accepts each numbered
//! forward once. A rejected proposal has no effect.

use bytes::Bytes;

use crate::{
    kernel::{LogIndex, MemberId, ReadId},
    mutant,
};

use super::{
    Body, ConfChange, ConfState, Entry, EntryKind, LEAVE_JOINT, ProposeError, Raft, Role,
    log::ENTRY_OVERHEAD_BYTES, progress::Progress, read_index::ReadIndexRequest,
};
use crate::kernel::EntryId;

impl Raft {
    /// Proposes a command. The leader appends it. A follower forwards it once.
    pub fn propose(&mut self, data: Bytes) -> Result<(), ProposeError> {
        self.propose_kind(EntryKind::Normal, data)
    }

    /// Proposes a configuration change. If an earlier change is not applied yet, the leader appends
    /// an empty normal entry instead.
    pub fn propose_conf_change(&mut self, data: Bytes) -> Result<(), ProposeError> {
        self.propose_kind(EntryKind::ConfChange, data)
    }

    /// Proposes an auth command.
    pub fn propose_auth(&mut self, data: Bytes) -> Result<(), ProposeError> {
        self.propose_kind(EntryKind::Auth, data)
    }

    /// Returns true if this member leads and a configuration change is in progress. A change
    /// proposed now would have no effect.
    pub fn is_changing(&self) -> bool {
        let applied = self.pending_conf <= self.log.applied();
        self.role == Role::Leader && (!applied || self.conf.is_joint())
    }

    /// Applies a configuration change and returns the resulting configuration. Every member calls
    /// this for each change entry, before `on_applied`. A change that is not valid for the current
    /// configuration has no effect.
    pub fn apply_conf_change(&mut self, change: &ConfChange) -> ConfState {
        if self.forces_new_cluster && !change.forces_new_cluster() {
            return self.conf.clone();
        }
        self.forces_new_cluster = false;
        if let Ok(next) = self.conf.changed(change) {
            self.conf = next;
            if self.role == Role::Leader {
                self.update_leader_configuration();
            }
        }
        self.conf.clone()
    }

    /// Makes this member the only voter. Called right after the start. Until a
    /// `ChangeKind::ForceNewCluster` entry is applied, other configuration changes are ignored.
    pub fn force_new_cluster(&mut self) {
        self.conf = ConfState::of_voters([self.config.id]);
        self.forces_new_cluster = true;
    }

    /// Returns true if `force_new_cluster` was called and the corresponding change is not applied
    /// yet.
    pub fn is_forced(&self) -> bool {
        self.forces_new_cluster
    }

    /// Requests a read index. `id` must be unique in this boot. The result arrives in
    /// `Output::read_states`, or never if a message is lost or the leader changes. The owner then
    /// retries with a new id.
    pub fn read_index(&mut self, id: ReadId) -> Result<(), ProposeError> {
        let (boot, from) = (self.boot, self.config.id);
        match (self.role, self.leader) {
            (Role::Leader, _) => self.reads.add(ReadIndexRequest { from, boot, id }),
            (_, Some(leader)) => self.send(leader, Body::ReadIndex { boot, id }),
            (_, None) => return Err(ProposeError::NoLeader),
        }
        Ok(())
    }

    /// Transfers leadership to a voter. The leader rejects proposals until the voter has the whole
    /// log and has received `TimeoutNow`, for at most one election timeout, and then until the
    /// voter leads, for at most another one. A follower sends the request to the leader.
    ///
    /// A request replaces a transfer whose target has not been sent `TimeoutNow`. Otherwise it
    /// waits until that transfer has failed, because two candidates could split the vote. A
    /// transfer to the leader itself cancels all others.
    pub fn transfer_leadership(&mut self, to: MemberId) {
        match (self.role, self.leader) {
            (Role::Leader, _) => self.on_transfer_leader(to),
            (_, Some(leader)) => self.send(leader, Body::TransferLeader { to }),
            (_, None) => {}
        }
    }

    pub(super) fn on_transfer_leader(&mut self, to: MemberId) {
        if self.role != Role::Leader || self.transferee == Some(to) || !self.conf.is_voter(to) {
            return;
        }
        let may_have_candidate =
            self.transferee.is_some() && self.timeout_now_sent && !mutant!("transfers-overlap");
        self.next_transferee = (may_have_candidate && to != self.config.id).then_some(to);
        if self.next_transferee.is_some() {
            return;
        }
        self.abort_transfer();
        if to == self.config.id {
            return;
        }
        self.election_elapsed = 0;
        (self.transferee, self.timeout_now_sent) = (Some(to), false);
        self.sends_due = true;
        self.finish_transfer(to);
    }

    /// Sends `TimeoutNow` to the transferee once it has the whole log.
    pub(super) fn finish_transfer(&mut self, peer: MemberId) {
        let last = self.log.last().index;
        let matched = self.progress.get(&peer).map(|progress| progress.matched);
        if self.transferee == Some(peer) && matched == Some(last) {
            // The timeout restarts only with the first `TimeoutNow`. Proposals remain rejected,
            // because entries appended now would prevent the transferee from winning.
            if !std::mem::replace(&mut self.timeout_now_sent, true) {
                self.election_elapsed = 0;
            }
            self.send(peer, Body::TimeoutNow);
        }
    }

    /// Ends the current transfer, and starts the one that waits for it.
    pub(crate) fn abort_transfer(&mut self) {
        if self.transferee.take().is_some() {
            self.maybe_leave_joint();
        }
        if let Some(next) = self.next_transferee.take() {
            self.on_transfer_leader(next);
        }
    }

    pub(super) fn on_propose(
        &mut self,
        from: MemberId,
        boot: u64,
        sequence: u64,
        entries: Vec<(EntryKind, Bytes)>,
    ) {
        if self.role != Role::Leader {
            return;
        }
        if !self.forwards.accept(from, boot, sequence) {
            return;
        }
        // On a slow link, the replies of a member wait behind its proposals.
        if let Some(progress) = self.peer_mut(from) {
            progress.on_traffic();
        }
        if self.transferee.is_some() {
            // The proposals are kept for the next leader. If they were dropped, their member would
            // get no notice of it.
            let bytes = entries
                .iter()
                .map(|(_, data)| data.len() + ENTRY_OVERHEAD_BYTES);
            let waiting = self.outbound_bytes + bytes.sum::<usize>();
            if waiting <= self.config.uncommitted_bytes_max {
                self.outbound_bytes = waiting;
                self.outbound.extend(entries);
            }
            return;
        }
        for (kind, data) in entries {
            if self.admit(kind, data).is_err() {
                return;
            }
        }
    }

    pub(super) fn on_read_index(&mut self, from: MemberId, boot: u64, id: ReadId) {
        if self.role == Role::Leader {
            self.reads.add(ReadIndexRequest { from, boot, id });
        }
    }

    /// Returns true if collected proposals can be forwarded. They wait while no leader is known and
    /// during a leadership transfer.
    pub(super) fn forwards_ready(&self) -> bool {
        !self.outbound.is_empty() && self.leader.is_some() && self.transferee.is_none()
    }

    /// Sends the collected proposals to the leader. They are never resent, even if the message is
    /// lost.
    pub(super) fn flush_forwards(&mut self) {
        if !self.forwards_ready() {
            return;
        }
        self.outbound_bytes = 0;
        let collected = std::mem::take(&mut self.outbound);
        match (self.role, self.leader) {
            (Role::Leader, _) => {
                for (kind, data) in collected {
                    if self.admit(kind, data).is_err() {
                        break;
                    }
                }
            }
            (_, Some(leader)) => self.forward(leader, collected),
            (_, None) => {}
        }
    }

    /// Appends the entry that leaves a joint configuration with `auto_leave`, once no earlier
    /// change is pending.
    pub(super) fn maybe_leave_joint(&mut self) {
        let applied = self.pending_conf <= self.log.applied() && self.transferee.is_none();
        if self.role == Role::Leader && self.conf.auto_leave && applied {
            // This entry is exempt from the limit of uncommitted bytes.
            self.append_entry(EntryKind::ConfChange, Bytes::from_static(LEAVE_JOINT));
        }
    }

    pub(super) fn append_entry(&mut self, kind: EntryKind, data: Bytes) {
        assert!(
            self.role == Role::Leader,
            "only leaders append on their own"
        );
        let id = EntryId::new(self.term, self.log.last().index.next());
        if kind == EntryKind::ConfChange {
            assert!(
                self.pending_conf <= self.log.applied(),
                "two configuration changes are pending"
            );
            self.pending_conf = id.index;
        }
        self.uncommitted_bytes += data.len();
        self.log.push(Entry { id, kind, data });
        self.sends_due = true;
    }

    /// Subtracts the entries committed after `before` from the uncommitted bytes.
    pub(super) fn release_uncommitted(&mut self, before: LogIndex) {
        let mut index = before.next();
        while index <= self.log.committed() {
            let entry = self.log.entry(index).expect("just committed, so retained");
            if entry.id.term == self.term {
                assert!(
                    entry.data.len() <= self.uncommitted_bytes,
                    "an entry was committed that was never counted"
                );
                self.uncommitted_bytes -= entry.data.len();
            }
            index = index.next();
        }
    }

    fn propose_kind(&mut self, kind: EntryKind, data: Bytes) -> Result<(), ProposeError> {
        match (self.role, self.leader) {
            (Role::Leader, _) => self.admit(kind, data),
            (_, Some(_)) => {
                let waiting = self.outbound_bytes + data.len() + ENTRY_OVERHEAD_BYTES;
                if !self.outbound.is_empty() && waiting > self.config.uncommitted_bytes_max {
                    return Err(ProposeError::Overloaded);
                }
                self.outbound_bytes = waiting;
                self.outbound.push((kind, data));
                Ok(())
            }
            (_, None) => Err(ProposeError::NoLeader),
        }
    }

    fn admit(&mut self, kind: EntryKind, data: Bytes) -> Result<(), ProposeError> {
        if self.transferee.is_some() {
            return Err(ProposeError::Transferring);
        }
        if kind == EntryKind::ConfChange && !self.admits_conf_change(&data) {
            self.append_entry(EntryKind::Normal, Bytes::new());
            return Ok(());
        }
        let bytes = self.uncommitted_bytes + data.len();
        let some = self.uncommitted_bytes > 0 && !data.is_empty();
        if some && bytes > self.config.uncommitted_bytes_max {
            return Err(ProposeError::Overloaded);
        }
        self.append_entry(kind, data);
        Ok(())
    }

    /// Returns true if the leader may append the change. Data that only the owner can decode is
    /// validated when it is applied.
    fn admits_conf_change(&self, data: &[u8]) -> bool {
        let applied = self.pending_conf <= self.log.applied();
        let fits = ConfChange::decode(data)
            .is_none_or(|change| change.is_leave_joint() == self.conf.is_joint());
        applied && fits
    }

    /// Updates the leader's state for a configuration that just took effect.
    fn update_leader_configuration(&mut self) {
        if !self.conf.is_voter(self.config.id) {
            self.become_follower(self.term, None);
            return;
        }
        let members = self.conf.members();
        self.progress.retain(|id, _| members.contains(id));
        let next = self.log.last().index.max(LogIndex::new(1));
        for id in members {
            if !self.progress.contains_key(&id) {
                let mut progress = Progress::new(next, self.new_inflights());
                // Otherwise the next quorum check could count the member as inactive before it had
                // time to reply.
                progress.recent_active = true;
                self.progress.insert(id, progress);
            }
        }
        self.sends_due = true;
        if self.transferee.is_some_and(|to| !self.conf.is_voter(to)) {
            self.abort_transfer();
        }
        // The new configuration may have a smaller quorum that is already reached.
        self.maybe_commit();
        self.confirm_reads();
    }

    fn forward(&mut self, leader: MemberId, collected: Vec<(EntryKind, Bytes)>) {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for (kind, data) in collected {
            let size = data.len() + ENTRY_OVERHEAD_BYTES;
            if !entries.is_empty() && bytes + size > self.config.append_bytes_max {
                self.send_forward(leader, std::mem::take(&mut entries));
                bytes = 0;
            }
            bytes += size;
            entries.push((kind, data));
        }
        self.send_forward(leader, entries);
    }

    pub(super) fn send_forward(&mut self, leader: MemberId, entries: Vec<(EntryKind, Bytes)>) {
        self.outbound_sequence += 1;
        let (boot, sequence) = (self.boot, self.outbound_sequence);
        self.send(
            leader,
            Body::Propose {
                boot,
                sequence,
                entries,
            },
        );
    }
}
