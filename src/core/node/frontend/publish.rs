//! Publishes a member's name and client URLs to the cluster. The member is ready once that entry is
//! applied, together with everything that was committed by then.

use fated_proto::fated::command::{MemberPublish, command::Body};

use super::Frontend;
use crate::{
    kernel::{Context, Effect, Instant, RequestId},
    node::mail::{ConsensusInput, Mail, encode_command},
    raft::EntryKind,
};

/// Number of times that the retry interval doubles, starting from one election timeout.
const TIMEOUT_DOUBLINGS: u32 = 4;

/// Publication state of this member.
#[derive(Default, Debug)]
pub(super) struct Publication {
    pub running: Option<PublicationAttempts>,
    /// Set until the log entry that forces a new cluster is applied. The member does not serve
    /// before.
    pub held: bool,
}

/// Proposals of one publication.
#[derive(Debug)]
pub(super) struct PublicationAttempts {
    /// Request ids of all attempts. If a commit takes long, an earlier attempt may be applied
    /// first.
    pub requests: Vec<RequestId>,
    /// Number of attempts with the current leader.
    attempts: u32,
    pub retry: Instant,
}

impl Frontend {
    /// Delays publication until the log entry that forces a new cluster is applied.
    pub fn hold(&mut self) {
        self.publication.held = true;
    }

    pub(super) fn maybe_publish(&mut self, cx: &mut Context<'_, Mail>) {
        let idle = !self.ready && !self.publication.held && self.publication.running.is_none();
        if idle && self.role.leader.is_some() {
            self.publish(cx);
        }
    }

    /// Publishes again under a new leader, because the earlier proposal may be lost. Resets the
    /// retry interval, since the delay of the earlier leader is irrelevant.
    pub(super) fn republish(&mut self, cx: &mut Context<'_, Mail>) {
        if let Some(publishing) = &mut self.publication.running {
            publishing.attempts = 0;
            self.publish(cx);
        } else {
            self.maybe_publish(cx);
        }
    }

    /// Proposes this member's name and client URLs.
    pub(super) fn publish(&mut self, cx: &mut Context<'_, Mail>) {
        let request = self.next_request;
        self.next_request = request.next();
        let body = Body::MemberPublish(MemberPublish {
            id: self.member.get(),
            name: self.name.clone(),
            client_urls: self.client_urls.clone(),
        });
        let data = encode_command(request, self.member, body);
        let (mut requests, attempts) = self
            .publication
            .running
            .take()
            .map_or((Vec::new(), 0), |publishing| {
                (publishing.requests, publishing.attempts)
            });
        // The interval grows so that members of a slow cluster do not fill its log.
        let timeout = 1 << attempts.min(TIMEOUT_DOUBLINGS);
        requests.push(request);
        self.publication.running = Some(PublicationAttempts {
            requests,
            attempts: attempts + 1,
            retry: cx.now.after(self.election.saturating_mul(timeout)),
        });
        cx.tell(Mail::Consensus(ConsensusInput::Propose {
            request,
            data,
            kind: EntryKind::Normal,
        }));
    }

    pub(super) fn on_published(&mut self, cx: &mut Context<'_, Mail>) {
        if !self.ready {
            self.ready = true;
            cx.emit(Effect::Ready);
            self.run_held_calls(cx);
            self.maybe_request_promotion(cx);
        }
    }
}
