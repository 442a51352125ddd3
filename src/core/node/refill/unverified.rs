//! Restricts the votes of a member that has founded a cluster with members of an earlier version.
//!
//! These members cannot report whether this one has run before. A candidate with entries may
//! therefore lack writes that this member has acknowledged and lost. The member ignores such
//! candidates until it has entries itself, or has voted for a candidate without any. The other
//! voters can still elect a leader, which then has all committed entries.

use super::{WARNING_INTERVAL, log};
use crate::{
    kernel::{Context, EntryId, Instant, effect::LogLevel},
    node::mail::Mail,
    raft::{Body, Message, Raft},
};

/// State of a founding for which a member of an earlier version has counted as a report.
#[derive(Debug)]
pub(super) struct UnverifiedFounding {
    warn_at: Instant,
}

impl UnverifiedFounding {
    pub fn new(now: Instant) -> Self {
        Self { warn_at: now }
    }

    /// Returns true if the member takes part in a history, so that it may vote as usual.
    pub fn has_ended(raft: &Raft) -> bool {
        raft.last() != EntryId::ZERO || raft.vote().is_some_and(|vote| vote != raft.id())
    }

    /// Returns false for a vote request of a candidate with entries.
    pub fn admits(&mut self, message: &Message, cx: &mut Context<'_, Mail>) -> bool {
        let (Body::PreVote { last } | Body::Vote { last, .. }) = message.body else {
            return true;
        };
        if last == EntryId::ZERO {
            return true;
        }
        if cx.now >= self.warn_at {
            self.warn_at = cx.now.after(WARNING_INTERVAL);
            let text = "not voting without entries, because members of an earlier version cannot \
                        report whether this member has lost writes; start all other members, or \
                        upgrade them and restart this one";
            log(LogLevel::Warn, text, &[], cx);
        }
        false
    }
}
