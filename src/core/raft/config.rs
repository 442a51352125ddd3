//! Configuration of a member's consensus core, fixed at boot.
//!
//! Invariant: for a `Config` that passed `check`, `0 < heartbeat_ticks < election_ticks`, and every
//! byte limit lets at least one entry through.

use crate::kernel::{EntryId, LogIndex, MemberId, limits};

use super::{ConfState, Entry, HardState};

/// Settings of the consensus core. Times are in ticks of the owner's clock.
#[derive(Clone, Debug)]
pub struct Config {
    /// Id of this member.
    pub id: MemberId,
    /// Shortest election timeout in ticks. The actual timeout is drawn at random from one to two
    /// times this value.
    pub election_ticks: u32,
    /// Interval between heartbeats of a leader, in ticks.
    pub heartbeat_ticks: u32,
    /// Whether a candidate runs a pre-vote before it increments the term (Raft thesis, 9.6).
    pub pre_vote: bool,
    /// Whether a leader steps down after an election timeout without replies from a quorum, and
    /// followers with an active leader reject vote requests (Raft thesis, 6.2, 4.2.3).
    pub check_quorum: bool,
    /// Maximum entry bytes in one append message. A single larger entry is sent alone.
    pub append_bytes_max: usize,
    /// Maximum number of unacknowledged append messages per peer.
    pub inflight_appends_max: usize,
    /// Maximum unacknowledged entry bytes per peer, or zero for no limit. The last message may
    /// exceed it.
    pub inflight_bytes_max: usize,
    /// Maximum data bytes proposed but not committed. A single larger proposal is accepted if no
    /// others are pending.
    pub uncommitted_bytes_max: usize,
    /// Maximum entry bytes to apply in one output. A single larger entry is returned alone.
    pub apply_bytes_max: usize,
}

impl Config {
    /// Returns the settings the server uses: PreVote and CheckQuorum on, limits from `limits`.
    pub fn new(id: MemberId, election_ticks: u32, heartbeat_ticks: u32) -> Self {
        Self {
            id,
            election_ticks,
            heartbeat_ticks,
            pre_vote: true,
            check_quorum: true,
            append_bytes_max: limits::APPEND_BYTES_MAX,
            inflight_appends_max: limits::INFLIGHT_APPENDS_MAX,
            inflight_bytes_max: limits::INFLIGHT_BYTES_MAX,
            uncommitted_bytes_max: limits::UNCOMMITTED_BYTES_MAX,
            apply_bytes_max: limits::APPEND_BYTES_MAX,
        }
    }

    /// Asserts the invariants the core relies on. The command line rejects invalid values earlier.
    pub fn check(&self) {
        assert!(!self.id.is_zero(), "the member id must not be zero");
        assert!(
            self.heartbeat_ticks > 0,
            "the heartbeat interval must be positive"
        );
        assert!(
            self.election_ticks > self.heartbeat_ticks,
            "an election timeout must exceed the heartbeat interval"
        );
        assert!(
            self.inflight_appends_max > 0,
            "replication needs one append in flight"
        );
    }
}

/// State recovered from disk at a restart. All of it is durable.
#[derive(Clone, Debug)]
pub struct RecoveredState {
    /// Term, vote and last written commit index.
    pub hard_state: HardState,
    /// Id of the entry just before the first retained one.
    pub first: EntryId,
    /// Retained log entries in order, starting right after `first`.
    pub entries: Vec<Entry>,
    /// Highest index applied to the state machine. Lies between `first.index` and the index of the
    /// last entry.
    pub applied: LogIndex,
    /// Configuration as of `applied`.
    pub conf_state: ConfState,
}

impl RecoveredState {
    /// Returns the state of a member with an empty disk. `conf_state` lists the initial members of
    /// a new cluster. It is empty for a member that joins an existing cluster. Such a member
    /// accepts no entries before it has received a snapshot.
    pub fn fresh(conf_state: ConfState) -> Self {
        Self {
            hard_state: HardState::default(),
            first: EntryId::ZERO,
            entries: Vec::new(),
            applied: LogIndex::ZERO,
            conf_state,
        }
    }
}
