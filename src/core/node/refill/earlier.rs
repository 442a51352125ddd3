//! Derives reports for the members of an earlier version, which do not respond to requests.
//!
//! A member with an empty directory needs them to found a mixed cluster. It may also have run
//! before, so it takes the position of such a member from its vote request, which each voter
//! without a leader repeats. If there is a leader, the others have elected it without this process,
//! and all of them count as reports without content. After a torn write, a `Pong` is enough.
//!
//! Invariant: these reports have the round 0, so they never bound a loss that is known.

use fated_proto::fated::peer::Position;

use super::Refill;
use crate::{
    kernel::{Context, EntryId, MemberId, Term},
    node::mail::Mail,
    raft::{Amnesia, Body, Message, Raft},
};

/// Warning of a member that waits without a timeout, because a report `has_entries`.
pub(super) const WAITING_TEXT: &str = "waiting for these members, because an earlier version \
                                       cannot report whether this member has run before; start \
                                       them, or upgrade the running members";

/// Returns true if the report shows entries of a member of an earlier version. The cluster has then
/// run, possibly with this member.
pub(super) fn has_entries(report: &Position) -> bool {
    report.round == 0 && report.last_index > 0
}

impl Refill {
    fn is_founding(&self, raft: &Raft) -> bool {
        self.founding_timeout.is_some() && raft.amnesia() == Some(Amnesia::Total)
    }

    /// Handles a `Pong` of an earlier version.
    pub(super) fn on_unsupported(
        &mut self,
        from: MemberId,
        raft: &mut Raft,
        cx: &mut Context<'_, Mail>,
    ) {
        let is_newcomer = self.is_newcomer();
        let Some(inquiry) = &mut self.inquiry else {
            return;
        };
        if is_newcomer {
            // Without a report, an added member has no list of the voters that it must wait for.
            if !raft.has_bounds() {
                inquiry.reports = None;
                raft.bound_amnesia(Term::ZERO, None, EntryId::ZERO);
            }
            return;
        }
        inquiry.earlier_versions.insert(from);
        if self.is_founding(raft) {
            self.earlier_peers.insert(from);
        } else {
            self.on_report(from, Position::default(), raft, cx);
        }
    }

    /// Derives the reports of the members of an earlier version from a message for Raft.
    pub(in crate::node) fn derive_earlier_reports(
        &mut self,
        message: &Message,
        raft: &mut Raft,
        cx: &mut Context<'_, Mail>,
    ) {
        if !self.is_founding(raft) {
            return;
        }
        if let Body::Heartbeat { .. } = message.body {
            for peer in self.earlier_peers.clone() {
                self.on_report(peer, Position::default(), raft, cx);
            }
        } else if let Body::PreVote { last } | Body::Vote { last, .. } = message.body
            && self.earlier_peers.contains(&message.from)
        {
            // A pre-vote has the term after that of its sender.
            let ahead = u64::from(matches!(message.body, Body::PreVote { .. }));
            let position = Position {
                term: message.term.get().saturating_sub(ahead),
                last_term: last.term.get(),
                last_index: last.index.get(),
                promised_term: last.term.get(),
                promised_index: last.index.get(),
                ..Position::default()
            };
            self.on_report(message.from, position, raft, cx);
        }
    }
}
