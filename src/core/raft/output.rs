//! Work that the consensus core returns to its owner through `take_output`.
//!
//! The owner must keep this order: process `install` before `append` and `apply` of the same
//! output. Send `after_append` only after `install`, `append` and `hard_state` of this and all
//! earlier outputs are durable. `messages` may be sent immediately.

use std::fmt;

use crate::kernel::{LogIndex, MemberId, ReadId, Term};

use super::{Entry, HardState, Message, SnapshotMeta};

/// Work that became due since the last `take_output`.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Output {
    /// Entries to write. If the first one has the index of an entry written before, it replaces
    /// that entry and all later ones.
    pub append: Vec<Entry>,
    /// Term, vote and commit index to write together with the entries.
    pub hard_state: Option<HardState>,
    /// Messages that may be sent immediately.
    pub messages: Vec<Message>,
    /// Messages that depend on durable state. Sent only after the writes above are durable.
    pub after_append: Vec<Message>,
    /// Next entries to apply, in order. All are committed and locally durable.
    pub apply: Vec<Entry>,
    /// Reads whose read index is confirmed.
    pub read_states: Vec<ReadState>,
    /// Peers that need a snapshot of the state machine. Each is listed once until
    /// `report_snapshot`.
    pub snapshot_wanted: Vec<MemberId>,
    /// Staged snapshot that replaces the state machine. The log restarts after it.
    pub install: Option<SnapshotMeta>,
    /// Set when role, term or leader changed.
    pub role: Option<RoleChange>,
}

impl Output {
    /// Returns true if there is no work to do.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Confirmed read index of a read. The read is linearizable once `index` is applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadState {
    /// Id that the owner gave to the read.
    pub id: ReadId,
    /// Index that must be applied before the read is served.
    pub index: LogIndex,
}

/// Role, term and leader of this member after a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RoleChange {
    /// Role of this member.
    pub role: Role,
    /// Current term.
    pub term: Term,
    /// Leader of the term, if known.
    pub leader: Option<MemberId>,
}

/// Raft role of a member. Learners are followers.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Role {
    /// Follows the leader, or waits for one.
    #[default]
    Follower,
    /// Requests pre-votes without incrementing the term.
    PreCandidate,
    /// Requests votes for the current term.
    Candidate,
    /// Leads the current term.
    Leader,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Follower => "follower",
            Self::PreCandidate => "pre-candidate",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
        })
    }
}

/// Reason for the rejection of a proposal or read. Nothing was appended or sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProposeError {
    /// An earlier configuration change is not applied yet.
    Changing,
    /// No leader is known.
    NoLeader,
    /// Leadership is being transferred.
    Transferring,
    /// The limit of proposed but uncommitted bytes is reached.
    Overloaded,
}

impl fmt::Display for ProposeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoLeader => "no leader is known",
            Self::Transferring => "leadership is being transferred",
            Self::Overloaded => "too many uncommitted bytes",
            Self::Changing => "another configuration change is in progress",
        })
    }
}

impl std::error::Error for ProposeError {}
