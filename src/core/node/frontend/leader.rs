//! Requests that need the leader: proposals, and calls that only the leader can serve.

use std::collections::BTreeSet;

use bytes::Bytes;
use fated_proto::fated::command::{LeaseCheckpoint, LeaseRemaining, command::Body};

use super::{Behind, Frontend, PROPOSAL_RETRY_INTERVAL, forwards::Forwarded, metrics::PROMOTE};
use crate::{
    kernel::{ApiError, CallId, Context, LeaseId, MemberId, Request, RequestId, Response},
    lease::Reset,
    mutant,
    node::{
        mail::{ConsensusInput, Mail, PeerRequest, PeersInput, encode_command},
        pending::ResponseRecipient,
    },
    raft::EntryKind,
};

impl Frontend {
    // ---- proposals that wait for a leader ----

    /// Keeps a proposal that raft rejected without appending it, and schedules its retry. If raft
    /// is overloaded, the call fails at once.
    pub(super) fn on_refused(
        &mut self,
        request: RequestId,
        data: Bytes,
        kind: EntryKind,
        error: ApiError,
        cx: &mut Context<'_, Mail>,
    ) {
        if error == ApiError::TooManyRequests
            && let Some(call) = self.pending.call_of(request)
        {
            self.answer(call, Err(error), cx);
            return;
        }
        self.refused.proposals.push_back((request, data, kind));
        self.refused
            .retry
            .get_or_insert(cx.now.after(PROPOSAL_RETRY_INTERVAL));
    }

    pub(super) fn retry_rejected_proposals(&mut self, cx: &mut Context<'_, Mail>) {
        self.refused.retry = None;
        for (request, data, kind) in std::mem::take(&mut self.refused.proposals) {
            if kind == EntryKind::ConfChange && self.revalidate_change(request, &data, cx) {
                continue;
            }
            let waits = self.pending.call_of(request).is_some();
            if waits || self.resets.contains_key(&request) {
                cx.tell(Mail::Consensus(ConsensusInput::Propose {
                    request,
                    data,
                    kind,
                }));
            }
        }
    }

    // ---- calls that only the leader serves ----

    pub(super) fn send_to_leader(
        &mut self,
        call: CallId,
        request: PeerRequest,
        cx: &mut Context<'_, Mail>,
    ) {
        match self.role.leader {
            Some(_) if mutant!("follower-answers-keep-alive") => self.lead(call, request),
            Some(leader) if leader == self.member => self.lead(call, request),
            Some(leader) => {
                let to = leader;
                let id = self
                    .forwarding
                    .sent
                    .insert(Forwarded { call, request, to }, cx.now);
                cx.tell(Mail::Peers(PeersInput::Call { to, id, request }));
            }
            None => self.forwarding.leaderless.push((call, request)),
        }
    }

    /// Serves a call as the leader, behind the read barrier. A deposed leader that still considers
    /// itself leader cannot confirm a renewal this way. A leader that has not applied a grant yet
    /// does not report its lease as missing.
    fn lead(&mut self, call: CallId, request: PeerRequest) {
        if may_repeat(&request)
            && let Some(waiting) = self.pending.get_mut(call)
        {
            waiting.asks_leader = Some(request);
        }
        let behind = match request {
            PeerRequest::KeepAlive(request) => Behind::Read(Request::LeaseKeepAlive(request)),
            PeerRequest::TimeToLive(request) => Behind::Read(Request::LeaseTimeToLive(request)),
            PeerRequest::Promote(request) => Behind::Read(Request::MemberPromote(request)),
        };
        self.barrier.waiting.push((call, behind));
    }

    pub(super) fn on_peer_call(
        &mut self,
        from: MemberId,
        id: u64,
        request: PeerRequest,
        cx: &mut Context<'_, Mail>,
    ) {
        if self.pending.is_asked(from, id) && !mutant!("repeated-question-takes-room-again") {
            return;
        }
        let refusal = if self.corrupt {
            Some(ApiError::Corrupt)
        } else if self.role.leader != Some(self.member) {
            Some(ApiError::NotLeader)
        } else if !self.admits_forwarded_call() {
            Some(ApiError::TooManyRequests)
        } else {
            None
        };
        if let Some(error) = refusal {
            cx.tell(Mail::Peers(PeersInput::Reply {
                to: from,
                id,
                result: Err(error),
            }));
            return;
        }
        let call = self.pending.peer_call();
        self.wait(call, ResponseRecipient::Peer(from, id), true, cx.now);
        if matches!(request, PeerRequest::Promote(_)) {
            self.pending.time(call, Some(PROMOTE), cx.now);
        }
        self.lead(call, request);
    }

    /// Returns the leases for which a renewal waits at this member.
    pub fn renewed(&self) -> BTreeSet<LeaseId> {
        self.pending.renewed()
    }

    /// Forwards pending leader calls to the next leader. They could otherwise wait long at this
    /// member, for example if its disk is stalled. Calls forwarded by other members fail with
    /// `NotLeader`, and those members contact the next leader.
    pub(super) fn forward_pending_leader_calls(&mut self, cx: &mut Context<'_, Mail>) {
        if mutant!("deposed-leader-keeps-its-calls") {
            return;
        }
        for (call, recipient, request) in self.pending.of_leader() {
            match recipient {
                ResponseRecipient::Client
                | ResponseRecipient::Itself
                | ResponseRecipient::Refusals => {
                    self.send_to_leader(call, request, cx);
                }
                ResponseRecipient::Peer(..) => self.answer(call, Err(ApiError::NotLeader), cx),
            }
        }
        self.barrier.extract(|behind| {
            matches!(
                behind,
                Behind::Read(Request::LeaseKeepAlive(_) | Request::LeaseTimeToLive(_))
            )
        });
    }

    /// Handles the local result of a call. If this member is not the leader, or not yet, the call
    /// is forwarded to the leader instead.
    pub(super) fn on_answer(
        &mut self,
        call: CallId,
        result: Result<Response, ApiError>,
        cx: &mut Context<'_, Mail>,
    ) {
        let refused = matches!(result, Err(ApiError::NotLeader | ApiError::LeaderChanged));
        let waiting = self.pending.get_mut(call);
        let again = waiting.and_then(|waiting| Some((waiting.recipient, waiting.asks_leader?)));
        match again {
            Some((ResponseRecipient::Client | ResponseRecipient::Itself, request))
                if refused && !mutant!("deposed-leader-keeps-its-calls") =>
            {
                self.forwarding.leaderless.push((call, request));
                self.refused
                    .retry
                    .get_or_insert(cx.now.after(PROPOSAL_RETRY_INTERVAL));
            }
            Some(_) | None => self.answer(call, result, cx),
        }
    }

    pub(super) fn on_peer_reply(
        &mut self,
        forwarded: Forwarded,
        result: Result<Response, ApiError>,
        cx: &mut Context<'_, Mail>,
    ) {
        // The leader has changed, so the call is sent to the next one.
        let changed = result == Err(ApiError::LeaderChanged) && may_repeat(&forwarded.request);
        if result == Err(ApiError::NotLeader) || changed {
            if self.pending.contains(forwarded.call) {
                self.forwarding
                    .leaderless
                    .push((forwarded.call, forwarded.request));
                self.refused
                    .retry
                    .get_or_insert(cx.now.after(PROPOSAL_RETRY_INTERVAL));
            }
            return;
        }
        self.answer(forwarded.call, result, cx);
    }

    pub(super) fn retry_without_leader(&mut self, cx: &mut Context<'_, Mail>) {
        for (call, request) in std::mem::take(&mut self.forwarding.leaderless) {
            if self.pending.contains(call) {
                self.send_to_leader(call, request, cx);
            }
        }
    }

    /// Resends the requests whose retry is due.
    pub(super) fn resend_overdue(&mut self, cx: &mut Context<'_, Mail>) {
        for (id, forwarded) in self.forwarding.sent.take_overdue(cx.now) {
            if self.repeat(id, forwarded, cx) {
                self.forwarding.sent.wait(id, cx.now);
            }
        }
    }

    /// Resends all requests without a reply.
    pub(super) fn resend_all(&mut self, cx: &mut Context<'_, Mail>) {
        for (id, forwarded) in self.forwarding.sent.all() {
            self.repeat(id, forwarded, cx);
        }
    }

    /// Resends a request if it is idempotent. It keeps its number if the leader is the same.
    /// Returns true if the call still waits under that number.
    fn repeat(&mut self, id: u64, forwarded: Forwarded, cx: &mut Context<'_, Mail>) -> bool {
        let Forwarded { call, request, to } = forwarded;
        if !self.pending.contains(call) {
            self.forwarding.sent.remove(id);
            return false;
        }
        if !may_repeat(&request) {
            return true;
        }
        if self.role.leader == Some(to) {
            cx.tell(Mail::Peers(PeersInput::Call { to, id, request }));
            return true;
        }
        self.forwarding.sent.remove(id);
        self.send_to_leader(call, request, cx);
        false
    }

    /// Resends requests when the link to the leader changes, because requests and replies may have
    /// been lost with it. A short lease could expire before the usual retry.
    pub(super) fn on_link_changed(&mut self, peer: MemberId, cx: &mut Context<'_, Mail>) {
        if self.role.leader == Some(peer) && !mutant!("lost-questions-wait-for-their-retry") {
            self.resend_all(cx);
            self.retry_round(cx);
        }
    }

    /// Clears the recorded remaining time of a lease, so that a later leader does not shorten the
    /// renewal that waits for it.
    pub(super) fn reset_lease(&mut self, call: CallId, reset: Reset, cx: &mut Context<'_, Mail>) {
        let pending = &self.pending;
        self.resets.retain(|_, (call, _)| pending.contains(*call));
        let request = self.next_request;
        self.next_request = request.next();
        let lease = reset.lease();
        let leases = vec![LeaseRemaining {
            id: lease.id.get(),
            remaining_ms: 0,
            grant_index: lease.grant_index.get(),
        }];
        let body = Body::LeaseCheckpoint(LeaseCheckpoint { leases });
        let data = encode_command(request, self.member, body);
        self.resets.insert(request, (call, reset));
        cx.tell(Mail::Consensus(ConsensusInput::Propose {
            request,
            data,
            kind: EntryKind::Normal,
        }));
    }
}

/// Returns true if a request is idempotent. A second promotion would fail because of the first one.
fn may_repeat(request: &PeerRequest) -> bool {
    match request {
        PeerRequest::KeepAlive(_) | PeerRequest::TimeToLive(_) => true,
        PeerRequest::Promote(_) => mutant!("slow-promotion-sent-again"),
    }
}
