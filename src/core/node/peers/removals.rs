//! Notifies removed members that still connect, and handles such a notice for this member.
//!
//! Invariant: a notified member takes part in no election during the time until it halts. The
//! former members of a forced cluster would otherwise acknowledge writes as a quorum of their own.

use std::time::Duration;

use fated_proto::fated::peer::{Removed, Trailer, peer_message::Body};

use super::Peers;
use crate::{
    kernel::{Context, Effect, LinkId, LinkOp, MemberId},
    node::{
        mail::{FrontendInput, Mail},
        wire,
    },
    raft,
};

/// Interval at which a removed member is notified again.
pub(super) const REMOVAL_NOTICE_INTERVAL: Duration = Duration::from_secs(1);

impl Peers {
    /// Notifies a member of its removal, on its incoming link.
    pub(super) fn send_removal_notice(
        &self,
        link: LinkId,
        peer: MemberId,
        cx: &mut Context<'_, Mail>,
    ) {
        let trailer = Trailer {
            history: self.histories.id.unwrap_or(0),
            ..Trailer::default()
        };
        let body = Body::Removed(Removed { member: peer.get() });
        let bytes = wire::encode_with_trailer(body, &trailer);
        cx.emit(Effect::Link(LinkOp::Send { link, bytes }));
    }

    /// Notifies removed members that are still connected. This repeats because links may lose
    /// messages, and a removed member could otherwise wait forever.
    pub(super) fn notify_removed_members(&mut self, cx: &mut Context<'_, Mail>) {
        let removed = &self.removed;
        let connected = self.incoming.iter();
        let connected = connected.filter(|(_, peer)| removed.contains(peer));
        self.removal_notice_at = None;
        for (link, peer) in connected {
            self.send_removal_notice(*link, *peer, cx);
            self.removal_notice_at = Some(cx.now.after(REMOVAL_NOTICE_INTERVAL));
        }
    }

    /// Handles a notice for this member. A cluster that was founded again in empty directories may
    /// have removed the member with the only copy of the data, so its notice is ignored.
    pub(super) fn on_removal_notice(
        &mut self,
        from: MemberId,
        trailer: &Trailer,
        cx: &mut Context<'_, Mail>,
    ) {
        if self.histories.is_other_id(trailer.history) {
            return self.mark_foreign(from, cx);
        }
        self.is_removed = true;
        cx.send(Mail::Frontend(FrontendInput::Removed { told: true }));
    }
}

/// Returns true for a vote request or a reply to one.
pub(super) fn is_election(message: &raft::Message) -> bool {
    use raft::Body::{PreVoteReply, VoteReply};
    super::is_vote_request(message)
        || matches!(message.body, PreVoteReply { .. } | VoteReply { .. })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        kernel::{EntryId, Instant, Outbox, Term},
        node::mail::PeersInput,
    };

    /// Method: member 2 has removed member 1, and member 3 is a former member too.
    #[test]
    fn a_notified_member_receives_no_vote() {
        let [own, forced, former] = [1, 2, 3].map(MemberId::new);
        let mut peers = Peers::new(own);
        peers.incoming.insert(LinkId::new(1), forced);
        peers.incoming.insert(LinkId::new(3), former);
        let mut is_delivered = |link, bytes| {
            let link = LinkId::new(link);
            let input = PeersInput::Frame { link, bytes };
            let outbox = Outbox::of(Instant::ZERO, |cx| peers.on_input(input, cx));
            !outbox.mail.is_empty()
        };
        let vote = wire::encode_raft(&raft::Message {
            from: former,
            to: own,
            term: Term::new(2),
            body: raft::Body::VoteReply {
                granted: true,
                commit: EntryId::ZERO,
            },
        });
        assert!(is_delivered(3, vote.clone()));
        let notice = Body::Removed(Removed { member: own.get() });
        assert!(is_delivered(
            1,
            wire::encode_with_trailer(notice, &Trailer::default())
        ));
        assert!(!is_delivered(3, vote));
    }
}
