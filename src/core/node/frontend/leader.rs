//! Serves the calls that need the leader: at this member if it is the leader, and otherwise through
//! the `Forwarder`. For the keys of a lease, only the remaining TTL comes from the leader. This
//! member then authorizes the call and lists the keys behind its own read barrier.
//!
//! Invariant: the leader authorizes each such call behind its read barrier, because the users and
//! roles of the member that has received it may be outdated.

use fated_proto::etcdserverpb::MemberPromoteRequest;

use super::{
    Frontend,
    barrier::BarrierAction,
    forwarder::{ForwardedCall, is_idempotent, without_keys},
    metrics::PROMOTE_LABEL,
};
use crate::{
    kernel::{ApiError, CallId, Context, Identity, MemberId, Request, Response},
    node::{
        mail::{Mail, PeerRequest, PeersInput},
        pending::ResponseRecipient,
        query::TTL_UNKNOWN,
    },
};

impl Frontend {
    pub(super) fn send_to_leader(
        &mut self,
        call: CallId,
        request: PeerRequest,
        cx: &mut Context<'_, Mail>,
    ) {
        match self.member.leader() {
            Some(leader) if leader == self.member.id() => self.serve_locally(call, request),
            Some(leader) => {
                let caller = self.pending.identity(call);
                self.forwarder.send((call, caller), request, leader, cx);
            }
            None => self.forwarder.wait_for_leader(call, request),
        }
    }

    /// Serves a call behind the read barrier. A deposed leader that still considers itself leader
    /// cannot confirm a renewal this way. A member that has not applied a grant yet does not report
    /// its lease as missing.
    fn serve_locally(&mut self, call: CallId, request: PeerRequest) {
        if let Some(waiting) = self.pending.get_mut(call) {
            waiting.leader_request = Some(request);
        }
        let action = match request {
            PeerRequest::KeepAlive(request) => {
                BarrierAction::Read(Request::LeaseKeepAlive(request))
            }
            PeerRequest::TimeToLive(request) => {
                BarrierAction::Read(Request::LeaseTimeToLive(request))
            }
            PeerRequest::Promote(request) => BarrierAction::Read(Request::MemberPromote(request)),
        };
        self.barrier.push(call, action);
    }

    pub(super) fn on_peer_call(
        &mut self,
        (from, id): (MemberId, u64),
        caller: &Identity,
        request: PeerRequest,
        cx: &mut Context<'_, Mail>,
    ) {
        if self.pending.contains_peer_call(from, id) {
            return;
        }
        let rejection = if self.member.is_corrupt() {
            Some(ApiError::Corrupt)
        } else if self.member.leader() != Some(self.member.id()) {
            Some(ApiError::NotLeader)
        } else if !self.admission.admits_forwarded_call(&self.pending) {
            Some(ApiError::TooManyRequests)
        } else {
            None
        };
        if let Some(error) = rejection {
            cx.send(Mail::Peers(PeersInput::Reply {
                to: from,
                id,
                result: Err(error),
            }));
            return;
        }
        let call = self.pending.next_internal_id();
        self.pending.set_identity(call, caller);
        self.register(call, ResponseRecipient::Peer(from, id), true, cx.now);
        if matches!(request, PeerRequest::Promote(_)) {
            self.pending
                .on_admitted(call, Some(PROMOTE_LABEL), 0, cx.now);
        }
        self.serve_locally(call, request);
    }

    /// Forwards pending leader calls to the next leader. They could otherwise wait long at this
    /// member, for example if its disk is stalled. Calls forwarded by other members fail with
    /// `NotLeader`, and those members contact the next leader.
    pub(super) fn forward_pending_leader_calls(&mut self, cx: &mut Context<'_, Mail>) {
        let calls = self.pending.leader_calls().into_iter();
        // A promotion may be in the log already. If not, its validation forwards it.
        for (call, recipient, request) in calls.filter(|(.., request)| is_idempotent(request)) {
            match recipient {
                ResponseRecipient::Client
                | ResponseRecipient::Promotion
                | ResponseRecipient::Refusals => {
                    self.send_to_leader(call, request, cx);
                }
                ResponseRecipient::Peer(..) => self.reply(call, Err(ApiError::NotLeader), cx),
            }
        }
        self.barrier.extract(|action| {
            matches!(
                action,
                BarrierAction::Read(Request::LeaseKeepAlive(_) | Request::LeaseTimeToLive(_))
            )
        });
    }

    /// Handles the local result of a call. If this member is not the leader, or not yet, the call
    /// is forwarded to the leader instead.
    pub(in crate::node) fn on_answer(
        &mut self,
        call: CallId,
        mut result: Result<Response, ApiError>,
        cx: &mut Context<'_, Mail>,
    ) {
        let waiting = self.pending.get_mut(call);
        if let Ok(Response::LeaseTimeToLive(lease)) = &mut result
            && lease.ttl == TTL_UNKNOWN
        {
            match waiting.as_ref().and_then(|waiting| waiting.leader_ttl) {
                // The id may have been granted again with a shorter TTL since the leader's reply.
                Some(ttl) => lease.ttl = ttl.min(lease.granted_ttl),
                None => result = Err(ApiError::LeaderChanged),
            }
        }
        let retry = waiting.and_then(|waiting| Some((waiting.recipient, waiting.leader_request?)));
        match retry {
            Some((ResponseRecipient::Client | ResponseRecipient::Promotion, request))
                if is_for_next_leader(&request, &result) =>
            {
                self.forwarder.wait_for_leader(call, request);
                self.proposer.schedule_retry(cx.now);
            }
            Some(_) | None => self.reply(call, result, cx),
        }
    }

    pub(super) fn on_peer_reply(
        &mut self,
        forwarded: ForwardedCall,
        result: Result<Response, ApiError>,
        cx: &mut Context<'_, Mail>,
    ) {
        if is_for_next_leader(&forwarded.request, &result) {
            if self.pending.contains(forwarded.call) {
                self.forwarder
                    .wait_for_leader(forwarded.call, forwarded.request);
                self.proposer.schedule_retry(cx.now);
            }
            return;
        }
        if matches!(forwarded.request, PeerRequest::TimeToLive(request) if request.keys)
            && let Ok(Response::LeaseTimeToLive(lease)) = &result
            && lease.ttl >= 0
            && let Some(waiting) = self.pending.get_mut(forwarded.call)
        {
            waiting.leader_ttl = Some(lease.ttl);
            return self.serve_locally(forwarded.call, forwarded.request);
        }
        self.reply(forwarded.call, result, cx);
    }

    pub(super) fn retry_without_leader(&mut self, cx: &mut Context<'_, Mail>) {
        for (call, request) in self.forwarder.take_leaderless() {
            if self.pending.contains(call) {
                self.send_to_leader(call, request, cx);
            }
        }
    }

    /// Resends the requests whose retry is due, unless they may still be queued.
    pub(super) fn resend_overdue(&mut self, cx: &mut Context<'_, Mail>) {
        for (id, forwarded) in self.forwarder.take_overdue(cx.now) {
            let is_deferred =
                self.pending.contains(forwarded.call) && !self.forwarder.admit_resend(id);
            if is_deferred || self.resend(id, forwarded, cx) {
                self.forwarder.schedule_retry(id, cx.now);
            }
        }
    }

    /// Resends all requests without a reply.
    pub(super) fn resend_all(&mut self, cx: &mut Context<'_, Mail>) {
        for (id, forwarded) in self.forwarder.all() {
            self.resend(id, forwarded, cx);
        }
    }

    /// Resends a request if it is idempotent. It keeps its number if the leader is the same.
    /// Returns true if the call still waits under that number.
    fn resend(&mut self, id: u64, forwarded: ForwardedCall, cx: &mut Context<'_, Mail>) -> bool {
        let (call, request, to) = (forwarded.call, forwarded.request, forwarded.to);
        if !self.pending.contains(call) {
            self.forwarder.remove(id);
            return false;
        }
        if !is_idempotent(&request) {
            return true;
        }
        if self.member.leader() == Some(to) {
            let caller = self.pending.identity(call);
            cx.send(Mail::Peers(PeersInput::Call {
                to,
                id,
                caller,
                request: without_keys(request),
            }));
            return true;
        }
        self.forwarder.remove(id);
        self.send_to_leader(call, request, cx);
        false
    }

    /// Resends requests when the link to the leader changes, because requests and replies may have
    /// been lost with it. A short lease could expire before the usual retry.
    pub(super) fn on_link_changed(&mut self, peer: MemberId, cx: &mut Context<'_, Mail>) {
        if self.member.leader() == Some(peer) {
            self.proposer.resends.on_link_changed(cx.now);
            self.resend_all(cx);
            self.barrier.retry(&self.pending, cx);
        }
    }

    /// Requests promotion if it is configured and this member is a serving learner.
    pub(super) fn maybe_request_promotion(&mut self, cx: &mut Context<'_, Mail>) {
        let is_serving = self.publication.is_complete()
            && !self.shutdown.has_started()
            && !self.member.is_corrupt();
        if !is_serving || !self.member.is_learner() || !self.promotion.try_start(cx.now) {
            return;
        }
        let call = self.pending.next_internal_id();
        self.register(call, ResponseRecipient::Promotion, true, cx.now);
        let id = self.member.id().get();
        self.send_to_leader(call, PeerRequest::Promote(MemberPromoteRequest { id }), cx);
    }
}

/// Returns true if the result shows a change of leader, and the request can be sent again.
fn is_for_next_leader(request: &PeerRequest, result: &Result<Response, ApiError>) -> bool {
    *result == Err(ApiError::NotLeader)
        || (*result == Err(ApiError::LeaderChanged) && is_idempotent(request))
}
