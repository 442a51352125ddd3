//! Log entries, hard state and snapshot metadata.

use bytes::Bytes;

use crate::kernel::{EntryId, LogIndex, MemberId, Term};

pub use crate::kernel::ConfState;

/// Type of a log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum EntryKind {
    /// Command for the state machine. The first entry of a new leader has empty data.
    Normal = 0,
    /// Configuration change.
    ConfChange = 1,
    /// Auth command for the state machine. A separate kind, because versions without auth support
    /// stop at an unknown kind. They would apply a normal entry as an empty command and continue
    /// without users.
    Auth = 2,
}

/// Log entry. The data is shared, not copied, between the WAL, peers and the state machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// Term and index.
    pub id: EntryId,
    /// Type of the entry.
    pub kind: EntryKind,
    /// Encoded command.
    pub data: Bytes,
}

/// State that a member must persist before it replies to any message that depends on it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct HardState {
    /// Latest term the member has seen.
    pub term: Term,
    /// Candidate the member voted for in that term.
    pub vote: Option<MemberId>,
    /// Highest index known to be committed. May be lower than the actual commit index after a
    /// restart.
    pub commit: LogIndex,
}

/// Log position and configuration of a snapshot.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct SnapshotMeta {
    /// Last entry included in the snapshot.
    pub id: EntryId,
    /// Configuration as of that entry.
    pub conf_state: ConfState,
}
