//! Checks that an entry is durable only with the commit index that its leader had before it.
//! Changes of membership take the acknowledgment of an entry as proof of that index.

use std::collections::BTreeMap;

use fated_core::{
    kernel::{EntryId, LogIndex},
    raft::Raft,
};

use super::{Verdict, Violation};

/// Commit index of a leader before each turn that appended entries, by the last of them.
#[derive(Default, Debug)]
pub(super) struct CommitFloors(pub(super) BTreeMap<EntryId, LogIndex>);

impl CommitFloors {
    /// Checks the commit index of a member that has just read its log.
    pub(super) fn check(&self, raft: &Raft) -> Verdict {
        let (member, last, commit) = (raft.id(), raft.last(), raft.committed());
        match self.0.range(last..).next() {
            Some((id, floor)) if id.term == last.term && commit < *floor => {
                let message = format!("{member:x?} has {last:?} with commit {commit} < {floor}");
                Err(Violation::new("a promise outlives a restart", message))
            }
            _ => Ok(()),
        }
    }
}
