//! Leader side of replication: appends, heartbeats, commit index and read confirmation.
//!
//! Appends are sent when the owner takes the output (`flush_appends`), not on each event, so one
//! message carries all new entries of a step. Invariants: by counting replies, a leader commits
//! only entries of its own term. A read is confirmed only at a commit index of the leader's own
//! term and by a heartbeat round that began after the read.

use crate::kernel::{EntryId, LogIndex, MemberId, Term};

use super::{
    Body, ProgressState, Raft, ReadState, Role,
    log::entry_bytes,
    progress::{DELAYED_TIMEOUTS_MAX, Progress},
    quorum,
    read_index::{ReadIndexRequest, ReadRound},
};

impl Raft {
    /// Records that the peer is unreachable. Unacknowledged appends are probably lost, so the
    /// leader probes the peer's log again.
    pub fn report_unreachable(&mut self, peer: MemberId) {
        if let Some(progress) = self.peer_mut(peer)
            && progress.state == ProgressState::Replicate
        {
            progress.become_probe();
            self.sends_due = true;
        }
    }

    /// Records that a snapshot up to `index` was staged on the peer, or that the transfer failed.
    /// Must be called for every `snapshot_wanted`. Otherwise the peer may receive no further
    /// appends.
    pub fn report_snapshot(&mut self, peer: MemberId, index: LogIndex, ok: bool) {
        let last = self.log.last().index;
        if let Some(progress) = self.peer_mut(peer)
            && progress.state == ProgressState::Snapshot
        {
            progress.snapshot_done((ok && index <= last).then_some(index));
        }
    }

    /// Records a chunk or an acknowledgment of a snapshot that the leader of `term` transfers.
    /// Heartbeats wait behind the chunks on a slow link, so these messages count in their place for
    /// the quorum check and the election timer. They confirm no read.
    pub(crate) fn report_snapshot_traffic(&mut self, from: MemberId, term: Term) {
        if term != self.term {
            return;
        }
        if let Some(progress) = self.peer_mut(from) {
            progress.on_reply();
        } else if self.role == Role::Follower && self.leader == Some(from) {
            (self.partial_ticks, self.election_elapsed) = (0, 0);
        }
    }

    /// Records a part of a frame, behind which heartbeats or their replies wait. It counts for the
    /// quorum check and the election timer. A follower replies with an empty forward, because a
    /// heartbeat reply would make the leader repeat a probe that is still arriving.
    pub(crate) fn report_partial_frame(&mut self, from: MemberId) {
        if let Some(progress) = self.peer_mut(from) {
            progress.on_traffic();
        } else if self.role == Role::Follower && self.leader == Some(from) {
            let ticks = self.partial_ticks + self.election_elapsed;
            if ticks <= DELAYED_TIMEOUTS_MAX * self.config.election_ticks {
                (self.partial_ticks, self.election_elapsed) = (ticks, 0);
                self.send_forward(from, Vec::new());
            }
        }
    }

    pub(super) fn on_append_reply(&mut self, from: MemberId, matched: EntryId) {
        let last = self.log.last().index;
        let term = self.log.term_at(matched.index);
        let first = self.log.first().index;
        let Some(progress) = self.peer_mut(from) else {
            return;
        };
        progress.on_reply();
        // Entries below `first` are committed and equal on all members. Above it, the terms must
        // match.
        let matches_log = matched.index < first || term == Some(matched.term);
        if matched.index > last || !matches_log {
            return;
        }
        let probed = progress.state == ProgressState::Probe && progress.matched == matched.index;
        if !progress.advance(matched.index) && !probed {
            return;
        }
        match progress.state {
            ProgressState::Probe => progress.become_replicate(),
            ProgressState::Replicate => progress.free_inflights(matched.index),
            // The peer has reached the retained log, by the snapshot or otherwise.
            ProgressState::Snapshot if matched.index >= first => progress.become_replicate(),
            ProgressState::Snapshot => {}
        }
        self.sends_due = true;
        if matched.index > self.log.committed() {
            self.maybe_commit();
        }
        self.finish_transfer(from);
    }

    pub(super) fn on_append_reject(&mut self, from: MemberId, rejected: LogIndex, hint: EntryId) {
        // At or below the hint, the logs can match only at entries whose term does not exceed the
        // hint's.
        let agreed = self.log.conflict_hint(hint.index, hint.term);
        let Some(progress) = self.peer_mut(from) else {
            return;
        };
        progress.on_reply();
        if !progress.decrease_next(rejected, agreed.index.min(hint.index)) {
            return;
        }
        match progress.state {
            ProgressState::Replicate => progress.become_probe(),
            ProgressState::Probe | ProgressState::Snapshot => {}
        }
        if rejected.is_zero() {
            // A new member without a configuration rejects even the first entry. It needs a
            // snapshot.
            progress.become_snapshot();
            self.output.snapshot_wanted.push(from);
        }
        self.sends_due = true;
    }

    pub(super) fn on_heartbeat_reply(&mut self, from: MemberId, round: u64) {
        let last = self.log.last().index;
        let newest = self.reads.round();
        let Some(progress) = self.peer_mut(from) else {
            return;
        };
        progress.on_reply();
        let needs_append = progress.on_heartbeat_reply(last);
        // Ignores a round number that this leader has not used yet.
        if round <= newest && round > progress.read_round {
            progress.read_round = round;
            self.confirm_reads();
        }
        self.sends_due |= needs_append;
        // A transferee ignores `TimeoutNow` until it has applied the last configuration change.
        self.finish_transfer(from);
    }

    pub(super) fn send_timer_heartbeats(&mut self) {
        for progress in self.progress.values_mut() {
            progress.heartbeat_sent();
        }
        self.send_heartbeats();
    }

    /// Advances the commit index to the highest entry that is durable on a quorum. Entries of
    /// earlier terms are not committed by counting replies (Raft thesis, 3.6.2), only together with
    /// an entry of the current term.
    pub(super) fn maybe_commit(&mut self) {
        assert!(
            self.role == Role::Leader,
            "only a leader computes the commit index"
        );
        let matched = |id| {
            let progress = self.progress.get(&id);
            progress.map_or(0, |progress| progress.matched.get())
        };
        let index = LogIndex::new(quorum::reached(&self.conf, matched));
        let before = self.log.committed();
        let is_own = self.log.term_at(index) == Some(self.term);
        if index <= before || !is_own {
            return;
        }
        assert!(index <= self.log.last().index, "committed beyond the log");
        self.log.commit_to(index);
        self.release_uncommitted(before);
        self.sends_due = true;
    }

    pub(super) fn flush_appends(&mut self) {
        if !std::mem::take(&mut self.sends_due) {
            return;
        }
        // Moved out, so that each entry can be borrowed together with the log and the output.
        let mut peers = std::mem::take(&mut self.progress);
        for (&id, progress) in &mut peers {
            if id != self.config.id {
                self.send_appends(id, progress);
            }
        }
        self.progress = peers;
    }

    /// Returns true if reads are pending and a round may begin. The leader's commit index is
    /// current only after an entry of its own term is committed (Raft thesis, 6.4).
    pub(super) fn reads_ready(&self) -> bool {
        let committed_term = self.log.term_at(self.log.committed());
        self.reads.is_ready() && committed_term == Some(self.term)
    }

    pub(super) fn flush_reads(&mut self) {
        if !self.reads_ready() {
            return;
        }
        let round = self.reads.begin(self.log.committed());
        if let Some(own) = self.progress.get_mut(&self.config.id) {
            own.read_round = round;
        }
        self.send_heartbeats();
        self.confirm_reads();
    }

    /// Replies to the reads of every round that a quorum has confirmed.
    pub(super) fn confirm_reads(&mut self) {
        let (own, newest) = (self.config.id, self.reads.round());
        let confirmed = quorum::reached(&self.conf, |id| {
            let peer = self.progress.get(&id);
            let answered = peer.map_or(0, |progress| progress.read_round);
            if id == own { newest } else { answered }
        });
        while let Some(round) = self.reads.take_confirmed(confirmed) {
            self.reply_to_reads(round);
        }
    }

    fn reply_to_reads(&mut self, round: ReadRound) {
        let index = round.index;
        assert!(
            index <= self.log.committed(),
            "a read index exceeds the commit index"
        );
        for ReadIndexRequest { from, boot, id } in round.reads {
            if from == self.config.id {
                self.output.read_states.push(ReadState { id, index });
            } else {
                self.send(from, Body::ReadIndexReply { boot, id, index });
            }
        }
    }

    fn send_heartbeats(&mut self) {
        let peers = std::mem::take(&mut self.progress);
        let round = self.reads.round();
        for (&id, progress) in &peers {
            if id != self.config.id {
                let commit = self.log.committed().min(progress.matched);
                self.send(id, Body::Heartbeat { commit, round });
            }
        }
        self.progress = peers;
    }

    fn send_appends(&mut self, to: MemberId, progress: &mut Progress) {
        let (last, commit) = (self.log.last().index, self.log.committed());
        while !progress.is_paused() {
            let Some(prev) = self.log.id_at(progress.next.prev()) else {
                self.request_snapshot(to, progress);
                return;
            };
            let has_entries = progress.can_send_entries() && progress.next <= last;
            if !has_entries && !progress.needs_empty_append(commit) {
                return;
            }
            let entries = if has_entries {
                let bytes_max = self.config.append_bytes_max;
                self.log.slice(progress.next, last, bytes_max)
            } else {
                Vec::new()
            };
            let bytes = entries.iter().map(entry_bytes).sum();
            progress.sent(entries.last().map(|entry| entry.id.index), bytes, commit);
            self.send(
                to,
                Body::Append {
                    prev,
                    entries,
                    commit,
                },
            );
        }
    }

    /// Requests a snapshot for a peer whose next entry is compacted. An inactive peer gets no
    /// snapshot, because it could not receive it.
    fn request_snapshot(&mut self, peer: MemberId, progress: &mut Progress) {
        if progress.recent_active {
            progress.become_snapshot();
            self.output.snapshot_wanted.push(peer);
        }
    }

    pub(super) fn peer_mut(&mut self, peer: MemberId) -> Option<&mut Progress> {
        if self.role != Role::Leader || peer == self.config.id {
            return None;
        }
        self.progress.get_mut(&peer)
    }
}
