//! Ignores a leader whose log contradicts the committed entries of this member.
//!
//! Raft excludes that, unless a majority has lost entries without a trace, as after a rollback of
//! its disks. Raft would acknowledge the appends of such a leader without comparing them, and this
//! member would serve linearizable reads from another history.
//!
//! This member then also ignores the state hashes and snapshots of the others, which would replace
//! the only copy of the lost entries. Entries of equal terms show no contradiction, and neither
//! does a later snapshot of a later term.

use crate::{
    kernel::{
        Context, Effect, EntryId, LogIndex, MemberId, Term,
        effect::{Caller, LogLevel, LogLine},
    },
    node::mail::{ConsensusInput, Mail, SnapshotsInput},
    raft::{Body, Message, Raft},
};

/// Filters the messages and snapshots of Raft.
#[derive(Default, Debug)]
pub(super) struct Divergence {
    /// Term of the last leader that has contradicted this member, and the commit index then.
    found: Option<(Term, LogIndex)>,
}

impl Divergence {
    /// Returns true until this member commits an entry after a contradiction.
    pub fn persists(&self, raft: &Raft) -> bool {
        self.found
            .is_some_and(|(_, commit)| commit == raft.committed())
    }

    /// Returns true if Raft may receive the message.
    pub fn admits(&mut self, message: &Message, raft: &Raft, cx: &mut Context<'_, Mail>) -> bool {
        if self.found.is_some_and(|(term, _)| term == message.term) {
            // A pre-vote carries a term that has not begun.
            return matches!(
                message.body,
                Body::PreVote { .. } | Body::PreVoteReply { .. }
            );
        }
        let Body::Append { prev, entries, .. } = &message.body else {
            return true;
        };
        let mut ids = entries.iter().map(|entry| entry.id).chain([*prev]);
        // A delayed append of an earlier leader may have entries that were replaced.
        if message.term < raft.term() || !ids.any(|id| contradicts(id, raft)) {
            return true;
        }
        self.ignore_leader(message.from, message.term, raft, cx);
        false
    }

    /// Drops the snapshot of an input if it may belong to another history. Returns true if so.
    pub fn drops_snapshot(
        &mut self,
        input: &ConsensusInput,
        raft: &Raft,
        cx: &mut Context<'_, Mail>,
    ) -> bool {
        let ConsensusInput::Restore {
            snapshot,
            meta,
            from,
            term,
        } = input
        else {
            return false;
        };
        // Raft rejects an invalid snapshot, and that of an earlier leader.
        let is_rejected = *term < raft.term() || raft.is_invalid_snapshot(meta, *from, *term);
        if is_rejected || !(self.persists(raft) || contradicts(meta.id, raft)) {
            return false;
        }
        // Without replies, the leader sends no further snapshot.
        self.ignore_leader(*from, *term, raft, cx);
        let snapshot = *snapshot;
        cx.send(Mail::Snapshots(SnapshotsInput::Stale { snapshot }));
        true
    }

    fn ignore_leader(
        &mut self,
        from: MemberId,
        term: Term,
        raft: &Raft,
        cx: &mut Context<'_, Mail>,
    ) {
        self.found = Some((term, raft.committed()));
        cx.emit(Effect::Log(LogLine {
            level: LogLevel::Error,
            caller: Caller::here(),
            message: "ignoring a leader that lacks committed entries of this member, as after a \
                      rollback of a majority; to keep the data of one side, stop all members of \
                      the other, move their data directories away and start them again. To keep \
                      the data of a learner, stop all members and start it with --force-new-cluster"
                .to_owned(),
            fields: vec![("leader-member-id", format!("{:x}", from.get()))],
        }));
    }
}

/// Returns true if a log with this entry lacks a committed entry of this member. Terms never
/// decrease along a log.
fn contradicts(id: EntryId, raft: &Raft) -> bool {
    match raft.term_at(id.index.min(raft.committed())) {
        Some(term) if id.index > raft.committed() => id.term < term,
        Some(term) => id.term != term,
        // The entry is compacted.
        None => id.term > raft.first().term,
    }
}
