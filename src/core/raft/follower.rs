//! Follower side of replication: appends, heartbeats and snapshots.
//!
//! Invariants: an append truncates the log only at a conflicting entry, so a delayed or duplicated
//! append removes nothing. Entries at or below the commit index are never changed.

use crate::kernel::{EntryId, LogIndex, MemberId, ReadId, Term};

use super::{
    Amnesia, Body, Entry, Raft, ReadState, Role, SnapshotMeta, election::TERM_OR_INDEX_MAX,
};

impl Raft {
    /// Returns true if no leader of `term` can have sent this snapshot.
    pub(crate) fn is_invalid_snapshot(
        &self,
        meta: &SnapshotMeta,
        from: MemberId,
        term: Term,
    ) -> bool {
        from == self.config.id
            || !meta.conf_state.is_sound()
            || meta.conf_state.voters.is_empty()
            || meta.id.term > term
            || meta.id.term.is_zero()
            || term.get().max(meta.id.index.get()) >= TERM_OR_INDEX_MAX
    }

    /// Handles a staged snapshot up to `meta.id`, sent by `from` as leader of `term`. Returns true
    /// if the owner must install it (`Output::install`). The log then restarts after it. Returns
    /// false if the snapshot is invalid, outdated or not needed. If it is not needed, the sender
    /// receives this member's commit index.
    pub fn restore(&mut self, meta: SnapshotMeta, from: MemberId, term: Term) -> bool {
        let is_invalid = self.is_invalid_snapshot(&meta, from, term);
        if is_invalid || term < self.term || self.amnesia == Some(Amnesia::Total) {
            return false;
        }
        if term > self.term {
            self.become_follower(term, Some(from));
        }
        if !self.follow(from) {
            return false;
        }
        let known = meta.id.index <= self.log.committed();
        if known || self.log.contains(meta.id) {
            // The log already contains the snapshot's last entry. Only the commit index may
            // advance.
            self.log.commit_to(meta.id.index);
            self.acknowledge_committed(from);
            return false;
        }
        self.log.restart_after(meta.id);
        self.conf = meta.conf_state.clone();
        self.send(from, Body::AppendReply { matched: meta.id });
        self.output.install = Some(meta);
        true
    }

    pub(super) fn on_append(
        &mut self,
        from: MemberId,
        prev: EntryId,
        entries: Vec<Entry>,
        commit: LogIndex,
    ) {
        if !self.follow(from) {
            return;
        }
        // Known entries count too, because a heartbeat reply can make the leader repeat its probe.
        if !entries.is_empty() {
            self.partial_ticks = 0;
        }
        if self.conf.voters.is_empty() {
            // A new member has no configuration and cannot derive it from the log alone. Rejecting
            // even the first entry makes the leader send a snapshot.
            let (rejected, hint) = (prev.index, EntryId::ZERO);
            self.send(from, Body::AppendReject { rejected, hint });
        } else if prev.index < self.log.committed() {
            self.acknowledge_committed(from);
        } else if self.log.contains(prev) {
            let matched = entries.last().map_or(prev, |entry| entry.id);
            self.accept_entries(entries);
            self.log.commit_to(commit.min(matched.index));
            self.acknowledge(from, matched);
        } else {
            let hint = self.log.conflict_hint(prev.index, prev.term);
            let rejected = prev.index;
            self.send(from, Body::AppendReject { rejected, hint });
        }
    }

    pub(super) fn on_heartbeat(&mut self, from: MemberId, commit: LogIndex, round: u64) {
        if self.follow(from) {
            self.log.commit_to(commit);
            self.send(from, Body::HeartbeatReply { round });
        }
    }

    pub(super) fn on_read_index_reply(&mut self, boot: u64, id: ReadId, index: LogIndex) {
        if boot == self.boot {
            self.output.read_states.push(ReadState { id, index });
        }
    }

    /// Accepts the sender as leader of the current term. Returns false if this member itself leads
    /// the term. The message is then ignored.
    fn follow(&mut self, from: MemberId) -> bool {
        match self.role {
            Role::Leader => return false,
            Role::PreCandidate | Role::Candidate => self.become_follower(self.term, Some(from)),
            Role::Follower => {
                self.election_elapsed = 0;
                self.leader = Some(from);
                self.failover = None;
            }
        }
        true
    }

    /// Appends new entries and truncates conflicting ones. The entry before them matches and is not
    /// below the commit index, so no committed entry can be truncated. `truncate` asserts it.
    fn accept_entries(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            if self.log.contains(entry.id) {
                continue;
            }
            if entry.id.index <= self.log.last().index {
                self.log.truncate(entry.id.index);
            }
            self.log.push(entry);
        }
    }

    fn acknowledge_committed(&mut self, to: MemberId) {
        self.acknowledge(to, self.committed_id());
    }

    /// Sends an append reply. Replies that wait for the same write are merged into the one with the
    /// highest entry.
    fn acknowledge(&mut self, to: MemberId, matched: EntryId) {
        let term = self.term;
        if let Some(last) = self.output.after_append.last_mut()
            && (last.to, last.term) == (to, term)
            && let Body::AppendReply { matched: earlier } = &mut last.body
        {
            *earlier = matched.max(*earlier);
        } else {
            self.send(to, Body::AppendReply { matched });
        }
    }
}
