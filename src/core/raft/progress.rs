//! Replication state of one member, kept by the leader.
//!
//! Invariants: `matched < next`. In `Snapshot`, no appends are sent. In `Probe`, at most one append
//! is unacknowledged. In `Replicate`, the window limits the unacknowledged appends.

use crate::kernel::LogIndex;

use super::inflights::Inflights;

/// Number of election timeouts for which forwards and parts of a frame replace heartbeats and their
/// replies. A call times out soon after, and the other members may have faster links to each other.
pub(super) const DELAYED_TIMEOUTS_MAX: u32 = 5;

/// Replication state of one member. The leader also keeps one for itself, whose `matched` is its
/// last durable index.
#[derive(Clone, Debug)]
pub struct Progress {
    /// Highest index known to be durable on the member.
    pub matched: LogIndex,
    /// Index of the first entry of the next append.
    pub next: LogIndex,
    /// Mode in which appends are sent.
    pub state: ProgressState,
    /// Whether the member has replied or forwarded a proposal since the last quorum check.
    pub recent_active: bool,
    /// Number of quorum checks since the last reply.
    checks_since_reply: u32,
    /// Highest round of read confirmation that the member has acknowledged.
    pub read_round: u64,
    /// In `Probe`: whether an append is unacknowledged. In `Replicate`: whether the window is full.
    paused: bool,
    /// Whether to send the next append even if it is empty.
    ping: bool,
    /// Whether a timer heartbeat is unacknowledged. Its reply triggers an append if the member is
    /// behind.
    heartbeat_due: bool,
    sent_commit: LogIndex,
    inflights: Inflights,
}

/// Mode in which the leader sends appends to a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProgressState {
    /// Sends one append at a time to find the last matching entry.
    Probe,
    /// Sends appends without waiting for replies, up to the window.
    Replicate,
    /// Sends no appends until the member has received a snapshot.
    Snapshot,
}

/// Read-only copy of a member's replication state for the owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProgressView {
    /// Highest index known to be durable on the member.
    pub matched: LogIndex,
    /// Index of the first entry of the next append.
    pub next: LogIndex,
    /// Mode in which appends are sent.
    pub state: ProgressState,
    /// Whether the member has replied or forwarded a proposal since the last quorum check.
    pub recent_active: bool,
    /// Whether the member is a learner.
    pub learner: bool,
    /// Whether appends wait for a reply or a snapshot.
    pub paused: bool,
    /// Number of unacknowledged append messages.
    pub inflight: usize,
    /// Unacknowledged entry bytes.
    pub inflight_bytes: usize,
}

impl Progress {
    /// Creates the state of a member whose log is unknown. `next` is the first index to try.
    pub fn new(next: LogIndex, inflights: Inflights) -> Self {
        assert!(next > LogIndex::ZERO, "the first entry has index one");
        Self {
            matched: LogIndex::ZERO,
            next,
            state: ProgressState::Probe,
            recent_active: false,
            checks_since_reply: 0,
            read_round: 0,
            paused: false,
            ping: false,
            heartbeat_due: false,
            sent_commit: LogIndex::ZERO,
            inflights,
        }
    }

    /// Returns a copy for the owner.
    pub fn view(&self, learner: bool) -> ProgressView {
        ProgressView {
            matched: self.matched,
            next: self.next,
            state: self.state,
            recent_active: self.recent_active,
            learner,
            paused: self.is_paused(),
            inflight: self.inflights.count(),
            inflight_bytes: self.inflights.bytes(),
        }
    }

    /// Returns true if no append may be sent now.
    pub fn is_paused(&self) -> bool {
        match self.state {
            ProgressState::Probe | ProgressState::Replicate => self.paused,
            ProgressState::Snapshot => true,
        }
    }

    /// Returns true if the next append may carry entries.
    pub fn can_send_entries(&self) -> bool {
        match self.state {
            ProgressState::Probe => true,
            ProgressState::Replicate => !self.inflights.is_full(),
            ProgressState::Snapshot => false,
        }
    }

    /// Returns true if an append without entries should be sent.
    pub fn needs_empty_append(&self, committed: LogIndex) -> bool {
        // A follower cannot commit beyond the entries it has received.
        let advanced = committed > self.sent_commit && self.sent_commit < self.next.prev();
        self.ping || advanced
    }

    /// Records a sent append.
    pub fn sent(&mut self, last: Option<LogIndex>, bytes: usize, commit: LogIndex) {
        self.ping = false;
        self.sent_commit = commit;
        match self.state {
            ProgressState::Probe => self.paused = true,
            ProgressState::Replicate => {
                if let Some(last) = last {
                    assert!(last >= self.next, "an append must advance the next index");
                    self.next = last.next();
                    self.inflights.add(last, bytes);
                }
                self.paused = self.inflights.is_full();
            }
            ProgressState::Snapshot => unreachable!("an append was sent in state Snapshot"),
        }
    }

    /// Records any reply for the quorum check.
    pub fn on_reply(&mut self) {
        (self.recent_active, self.checks_since_reply) = (true, 0);
    }

    /// Records a forward or a part of a frame, behind which replies may wait.
    pub fn on_traffic(&mut self) {
        self.recent_active |= self.checks_since_reply <= DELAYED_TIMEOUTS_MAX;
    }

    /// Returns true if the whole period of a quorum check has passed since the last reply.
    pub(super) fn is_reply_overdue(&self) -> bool {
        self.checks_since_reply > 1
    }

    /// Starts the period of the next quorum check. The leader itself is always active.
    pub fn on_quorum_check(&mut self, is_leader: bool) {
        self.recent_active = is_leader;
        self.checks_since_reply = self.checks_since_reply.saturating_add(1);
    }

    /// Records a sent timer heartbeat.
    pub fn heartbeat_sent(&mut self) {
        self.heartbeat_due = true;
    }

    /// Records a heartbeat reply and returns true if the member is behind and needs an append. The
    /// member is reachable, so sending resumes in case an append was lost. Only the first reply
    /// after a timer heartbeat counts, because replies to read rounds are too frequent.
    pub fn on_heartbeat_reply(&mut self, last: LogIndex) -> bool {
        if !std::mem::take(&mut self.heartbeat_due) {
            return false;
        }
        self.paused = false;
        let behind = self.matched < last || self.state == ProgressState::Probe;
        self.ping |= behind;
        behind
    }

    /// Records that the member's log is durable up to `index`. Returns true if `matched` advanced.
    pub fn advance(&mut self, index: LogIndex) -> bool {
        let advanced = index > self.matched;
        if advanced {
            self.matched = index;
            self.paused = false;
        }
        self.next = self.next.max(self.matched.next());
        advanced
    }

    /// Removes the appends up to `index` from the window.
    pub fn free_inflights(&mut self, index: LogIndex) {
        self.inflights.free_to(index);
    }

    /// Moves `next` back after a rejected append. Returns false if the rejection is stale.
    pub fn decrease_next(&mut self, rejected: LogIndex, hint: LogIndex) -> bool {
        match self.state {
            ProgressState::Replicate => {
                if rejected <= self.matched {
                    return false;
                }
                self.next = self.matched.next();
            }
            ProgressState::Snapshot => return false,
            ProgressState::Probe => {
                if self.next.prev() != rejected {
                    return false;
                }
                let guess = rejected.min(hint.next());
                self.next = guess.max(self.matched.next());
                self.paused = false;
            }
        }
        self.sent_commit = self.sent_commit.min(self.next.prev());
        true
    }

    /// Switches to `Probe`, starting after the last matching entry.
    pub fn become_probe(&mut self) {
        self.reset(ProgressState::Probe);
        self.next = self.matched.next();
        self.sent_commit = self.sent_commit.min(self.matched);
    }

    /// Discards the acknowledgments of a member whose log now ends at `last`.
    pub fn forget_after(&mut self, last: LogIndex) {
        // The remaining entries may be those of an older log.
        self.matched = LogIndex::ZERO;
        if self.state != ProgressState::Snapshot {
            self.become_probe();
            self.next = last.next();
        }
    }

    /// Initializes the leader's own state. Nothing is sent to it, and `matched` is its durable
    /// index.
    pub fn initialize_as_leader(&mut self, durable: LogIndex) {
        self.become_replicate();
        self.advance(durable);
        self.recent_active = true;
    }

    /// Switches to `Replicate`.
    pub fn become_replicate(&mut self) {
        self.reset(ProgressState::Replicate);
        self.next = self.matched.next();
    }

    /// Switches to `Snapshot`.
    pub fn become_snapshot(&mut self) {
        self.reset(ProgressState::Snapshot);
        self.next = self.matched.next();
        self.sent_commit = LogIndex::ZERO;
    }

    /// Ends `Snapshot` after the member has received the snapshot up to `index`, or after a
    /// failure. Probing starts with the member's next reply.
    pub fn snapshot_done(&mut self, index: Option<LogIndex>) {
        assert!(
            self.state == ProgressState::Snapshot,
            "no snapshot was sent"
        );
        self.become_probe();
        if let Some(index) = index {
            self.next = self.next.max(index.next());
        }
        self.paused = true;
    }

    /// Asserts the invariants.
    pub fn check(&self) {
        assert!(self.matched < self.next, "next must lie after matched");
        if self.state != ProgressState::Replicate {
            assert!(
                self.inflights.count() == 0,
                "appends are in flight outside state Replicate"
            );
        }
    }

    fn reset(&mut self, state: ProgressState) {
        self.state = state;
        self.paused = false;
        self.inflights.clear();
    }
}
