//! Ignores a leader whose log contradicts the committed entries of this member.
//!
//! Raft excludes that, unless a majority has lost entries without a trace, as after a rollback of
//! its disks. Raft would acknowledge the appends of such a leader without comparing them, and this
//! member would serve linearizable reads from another history.
//!
//! This member also ignores the state hashes of the others, which would have it discard the only
//! copy of the lost entries. Entries of equal terms and snapshots show no contradiction.

use crate::{
    kernel::{
        Context, Effect, EntryId, LogIndex, Term,
        effect::{Caller, LogLevel, LogLine},
    },
    node::mail::Mail,
    raft::{Body, Message, Raft},
};

/// Filters the messages of Raft.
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
        let contradicts = |id: EntryId| {
            id.index <= raft.committed()
                && match raft.term_at(id.index) {
                    Some(term) => term != id.term,
                    // The entry is compacted, and terms never decrease along a log.
                    None => id.term > raft.first().term,
                }
        };
        let mut ids = entries.iter().map(|entry| entry.id).chain([*prev]);
        // A delayed append of an earlier leader may have entries that were replaced.
        if message.term < raft.term() || !ids.any(contradicts) {
            return true;
        }
        self.found = Some((message.term, raft.committed()));
        cx.emit(Effect::Log(LogLine {
            level: LogLevel::Error,
            caller: Caller::here(),
            message: "ignoring a leader that lacks committed entries of this member, as after a \
                      rollback of a majority; to keep the data of one side, stop all members of \
                      the other, empty their data directories and start them again"
                .to_owned(),
            fields: vec![("leader-member-id", format!("{:x}", message.from.get()))],
        }));
        false
    }
}
