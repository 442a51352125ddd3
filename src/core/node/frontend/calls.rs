//! The path of a client call through the frontend: admission, routing, the proposal with its
//! retries, and the response.

use bytes::Bytes;
use fated_proto::fated::command::{ConfChangeCommand, command::Body};
use prost::Message;

use super::{
    Frontend,
    barrier::BarrierAction,
    metrics::duration_label,
    proposer::Proposal,
    route::{Route, learner_can_serve, route},
};
use crate::{
    apply::SKIPPED,
    kernel::{
        ApiError, CallId, Context, Credentials, Effect, Identity, Instant, LogIndex, MemberId,
        Request, RequestId, Response,
    },
    mutant,
    node::{
        mail::{ApplierInput, ConsensusInput, Mail, PeersInput, RefusalsInput, SnapshotsInput},
        pending::{AutoIdGrant, CallWait, PendingCall, ResponseRecipient},
        reconfigure::{MembershipChange, Reconfigure},
    },
    raft::EntryKind,
};

impl Frontend {
    /// With `awaits_estimate`, the applier returns the transaction with `Decided` later.
    pub(in crate::node) fn on_call(
        &mut self,
        call: CallId,
        credentials: &Credentials,
        request: Request,
        (copied_bytes, awaits_estimate): (usize, bool),
        cx: &mut Context<'_, Mail>,
    ) {
        self.shutdown.on_activity(cx.now);
        let admission = self.admit(credentials, &request);
        // An invalid request gets its own error only after the checks of member state and quota, as
        // in etcd.
        let (validity, inner) = match &request {
            Request::Invalid(error, inner) => (Err(*error), inner.as_ref()),
            request => (Ok(()), request),
        };
        let identity = &credentials.identity;
        let admission = admission
            .and_then(|()| self.admission.check_quota(inner, copied_bytes, cx))
            .and(validity)
            .and_then(|()| self.admission.admit_addition(call, inner, &self.pending))
            .and_then(|()| {
                self.admission
                    .check_load_limits(&self.pending, identity, inner)
            });
        let read_bytes = match admission {
            Ok(read_bytes) => read_bytes,
            Err(error) => {
                if awaits_estimate {
                    cx.send(Mail::Applier(ApplierInput::CallEnded { call }));
                }
                // The API layer does not repeat this call, so the snapshot would stay pinned.
                if let Request::SnapshotClose { id } = *inner {
                    cx.send(Mail::Snapshots(SnapshotsInput::Close { call: None, id }));
                }
                let result = Err(error);
                return cx.emit(Effect::Reply { call, result });
            }
        };
        self.pending.set_identity(call, identity);
        let label = duration_label(&request);
        match route(request, &self.grants) {
            Route::Propose(body) if awaits_estimate => {
                let waiting = PendingCall {
                    bytes: body.encoded_len() + copied_bytes,
                    ..PendingCall::new(ResponseRecipient::Client, self.member.leader_changes())
                };
                self.pending.insert(call, waiting, cx.now, true);
            }
            Route::Propose(body) => self.propose(call, body, copied_bytes, cx),
            Route::Grant(ttl) => self.grant_with_auto_id(call, ttl, cx),
            Route::Barrier(action) => {
                self.register(call, ResponseRecipient::Client, true, cx.now);
                self.barrier.push(call, action);
            }
            Route::Local(request, _)
                if self.early_calls.must_wait(&credentials.identity, &request)
                    && !is_probe(credentials, &request) =>
            {
                self.register(call, ResponseRecipient::Client, false, cx.now);
                let deadline = cx.now.after(self.pending.call_timeout());
                self.early_calls.push(call, request, deadline);
            }
            Route::Local(request, has_deadline) => {
                self.register(call, ResponseRecipient::Client, has_deadline, cx.now);
                self.run_local(call, request, cx);
            }
            Route::Change(request) => {
                self.register(call, ResponseRecipient::Client, true, cx.now);
                self.validate_change(call, request, cx);
            }
            Route::Leader(request) => {
                self.register(call, ResponseRecipient::Client, true, cx.now);
                self.send_to_leader(call, request, cx);
            }
        }
        self.pending.on_admitted(call, label, read_bytes, cx.now);
    }

    /// Rejects a request that this member cannot serve in its current state.
    fn admit(&self, credentials: &Credentials, request: &Request) -> Result<(), ApiError> {
        let is_inspection = matches!(request, Request::Status(_) | Request::MemberList(_));
        if self.shutdown.is_removed() && !is_inspection {
            return Err(ApiError::Stopped);
        }
        if self.member.is_corrupt() && !is_inspection {
            return Err(ApiError::Corrupt);
        }
        // The host records the voters for a repair, lists the members to its peers, and checks the
        // health with a linearizable read.
        let is_host_inspection = (is_inspection && credentials.identity == Identity::Member)
            || is_probe(credentials, request);
        if self.member.is_learner() && !learner_can_serve(request) && !is_host_inspection {
            return Err(ApiError::NotSupportedForLearner);
        }
        if credentials.require_leader && self.member.leader().is_none() {
            return Err(ApiError::NoLeader);
        }
        Ok(())
    }

    /// Adds a call that does not wait for a proposal yet.
    pub(super) fn register(
        &mut self,
        call: CallId,
        recipient: ResponseRecipient,
        has_deadline: bool,
        now: Instant,
    ) {
        let waiting = PendingCall::new(recipient, self.member.leader_changes());
        self.pending.insert(call, waiting, now, has_deadline);
    }

    pub(super) fn run_local(&mut self, call: CallId, request: Request, cx: &mut Context<'_, Mail>) {
        match request {
            Request::Status(_) => cx.send(Mail::Consensus(ConsensusInput::Status { call })),
            Request::Defragment(_) => cx.send(Mail::Applier(ApplierInput::Defragment { call })),
            Request::MoveLeader(request) => {
                let to = MemberId::new(request.target_id);
                cx.send(Mail::Consensus(ConsensusInput::MoveLeader { call, to }));
            }
            Request::SnapshotOpen => cx.send(Mail::Snapshots(SnapshotsInput::Open { call })),
            Request::SnapshotRead { id, cursor } => {
                cx.send(Mail::Snapshots(SnapshotsInput::Read { call, id, cursor }));
            }
            Request::SnapshotClose { id } => {
                cx.send(Mail::Snapshots(SnapshotsInput::Close {
                    call: Some(call),
                    id,
                }));
            }
            request => cx.send(Mail::Applier(ApplierInput::Read {
                index: LogIndex::ZERO,
                calls: vec![self.pending.local_read(call, request)],
            })),
        }
    }

    // ---- proposals ----

    fn propose(
        &mut self,
        call: CallId,
        body: Body,
        copied_bytes: usize,
        cx: &mut Context<'_, Mail>,
    ) {
        let physical = if let Body::Compact(request) = &body {
            request.physical.then_some(request.revision)
        } else {
            None
        };
        let identity = self.pending.identity(call);
        match self.proposer.propose_write(&identity, body, cx) {
            Ok(receipt) => {
                let waiting = PendingCall {
                    bytes: receipt.bytes + copied_bytes,
                    kind: CallWait::Write(receipt.request),
                    physical,
                    ..PendingCall::new(ResponseRecipient::Client, self.member.leader_changes())
                };
                self.pending.insert(call, waiting, cx.now, true);
            }
            Err(error) => {
                self.pending.remove(call);
                let result = Err(error);
                cx.emit(Effect::Reply { call, result });
            }
        }
    }

    /// Proposes the command of a call that was validated behind the read barrier, or estimated.
    pub(super) fn on_command_validated(
        &mut self,
        call: CallId,
        body: Body,
        cx: &mut Context<'_, Mail>,
    ) {
        if !self.pending.contains(call) {
            return;
        }
        let identity = self.pending.identity(call);
        let proposed = if !matches!(body, Body::Txn(_)) {
            Ok(self.proposer.propose_command(&identity, body, cx))
        } else if self.shutdown.is_removed() {
            Err(ApiError::Stopped)
        } else {
            self.proposer.propose_write(&identity, body, cx)
        };
        match proposed {
            Ok(receipt) => self.pending.assign(call, receipt.request),
            Err(error) => self.reply(call, Err(error), cx),
        }
    }

    /// Proposes a grant with an id chosen by this member.
    fn grant_with_auto_id(&mut self, call: CallId, ttl: i64, cx: &mut Context<'_, Mail>) {
        let body = self.grants.command(ttl, cx.wall);
        self.propose(call, body, 0, cx);
        if let Some(waiting) = self.pending.get_mut(call) {
            waiting.auto_id = Some(AutoIdGrant { ttl, collisions: 0 });
        }
    }

    /// Proposes a grant again if its chosen id was in use. Returns true if the current result must
    /// not be sent to the client.
    fn retry_grant_with_auto_id(
        &mut self,
        call: CallId,
        result: &Result<Response, ApiError>,
        cx: &mut Context<'_, Mail>,
    ) -> bool {
        if *result != Err(ApiError::LeaseExist) {
            return false;
        }
        let Some(waiting) = self.pending.get_mut(call) else {
            return false;
        };
        let Some(auto_id) = &mut waiting.auto_id else {
            return false;
        };
        if self.shutdown.is_removed() {
            // A removed member proposes nothing. The call fails when the member stops.
            return true;
        }
        let body = self.grants.retry_command(auto_id, cx.wall);
        let identity = self.pending.identity(call);
        match self.proposer.propose_write(&identity, body, cx) {
            Ok(receipt) => self.pending.reassign(call, receipt.request, receipt.bytes),
            Err(error) => self.reply(call, Err(error), cx),
        }
        true
    }

    /// Keeps a proposal that raft rejected without appending it, and schedules its retry. If raft
    /// is overloaded, the call fails at once, unless an earlier attempt may still take effect.
    pub(super) fn on_proposal_rejected(
        &mut self,
        proposal: Proposal,
        error: ApiError,
        cx: &mut Context<'_, Mail>,
    ) {
        if error == ApiError::TooManyRequests
            && !self.proposer.resends.was_resent(proposal.request)
            && let Some(call) = self.pending.call_for_request(proposal.request)
        {
            self.reply(call, Err(error), cx);
            return;
        }
        self.proposer.on_rejected(proposal, cx.now);
    }

    pub(super) fn retry_rejected_proposals(&mut self, cx: &mut Context<'_, Mail>) {
        for proposal in self.proposer.take_rejected() {
            let request = proposal.request;
            if proposal.kind == EntryKind::ConfChange
                && self.revalidate_change(request, &proposal.data, cx)
            {
                continue;
            }
            if self.pending.call_for_request(request).is_some() || self.resets.contains(request) {
                self.proposer.retry(proposal, cx);
            }
        }
    }

    pub(super) fn on_applied(
        &mut self,
        request: RequestId,
        index: LogIndex,
        result: Result<Response, ApiError>,
        cx: &mut Context<'_, Mail>,
    ) {
        if matches!(result, Err(SKIPPED)) {
            return self.on_skipped(request, index, cx);
        }
        self.proposer.on_applied(request);
        if self.publication.on_applied(request) {
            self.proposer.start_session(index);
            // This member serves once it has applied everything that is committed by now.
            let call = self.pending.next_internal_id();
            self.barrier.push(call, BarrierAction::Publish);
            return;
        }
        if self.resets.on_applied(request, cx) {
            return;
        }
        let Some(call) = self.pending.call_for_request(request) else {
            return;
        };
        if self.retry_grant_with_auto_id(call, &result, cx) {
            return;
        }
        if self.shutdown.must_defer(&result) {
            self.shutdown.defer(index, (call, result));
            return;
        }
        if let Ok(Response::Compact(_)) = &result
            && let Some(waiting) = self.pending.get_mut(call)
            && waiting.physical.is_some()
            && !mutant!("physical-compaction-not-awaited")
        {
            // The deletion runs in slices. `CompactionDone` triggers the response.
            waiting.compaction = waiting.physical;
            return;
        }
        self.reply(call, result, cx);
    }

    /// Handles a command of this member that the duplicate filter has skipped.
    fn on_skipped(&mut self, request: RequestId, index: LogIndex, cx: &mut Context<'_, Mail>) {
        // A call can still wait after its first result, for example for a physical compaction.
        let open = self.proposer.resends.remove(request);
        let Some((proposal, call)) = open.zip(self.pending.call_for_request(request)) else {
            return;
        };
        if self.shutdown.must_defer(&Err(SKIPPED)) {
            return self.shutdown.defer(index, (call, Err(SKIPPED)));
        }
        match self.proposer.renumber(&proposal, cx) {
            Some(receipt) => self.pending.reassign(call, receipt.request, receipt.bytes),
            None => {
                self.proposer.replace_session(&proposal, index);
                self.reply(call, Err(SKIPPED), cx);
            }
        }
    }

    // ---- member changes ----

    /// Validates a member change. Behind the read barrier, this uses the member set at the time of
    /// the call, even if this member lags behind. Without a leader, the change is first
    /// validated on local state, so that an unhealthy cluster is reported at once.
    fn validate_change(&mut self, call: CallId, request: Request, cx: &mut Context<'_, Mail>) {
        if self.member.leader().is_some() {
            self.barrier.push(call, BarrierAction::Read(request));
        } else if self.pending.contains(call) {
            self.local_changes.insert(call, request.clone());
            reconfigure(call, MembershipChange::from_request(request), cx);
        }
    }

    /// Continues without the barrier for waiting member changes, because the leader is lost.
    pub(super) fn run_changes_without_barrier(&mut self, cx: &mut Context<'_, Mail>) {
        let changes = self.barrier.extract(|action| {
            matches!(
                action,
                BarrierAction::Read(
                    Request::MemberAdd(_) | Request::MemberRemove(_) | Request::MemberUpdate(_)
                )
            )
        });
        for (call, action) in changes {
            if let BarrierAction::Read(request) = action {
                self.validate_change(call, request, cx);
            }
        }
    }

    /// Validates a change again that raft rejected, since another change may have been applied
    /// first. A former leader forwards a promotion. Returns false if `data` is no change that a
    /// client can request.
    fn revalidate_change(
        &mut self,
        request: RequestId,
        data: &Bytes,
        cx: &mut Context<'_, Mail>,
    ) -> bool {
        let command = ConfChangeCommand::decode(data.clone()).ok();
        let Some(member_change) = command.and_then(MembershipChange::request_of) else {
            return false;
        };
        if let Some(call) = self.pending.release(request) {
            self.validate_change(call, member_change, cx);
        }
        true
    }

    /// Proposes a validated change, or returns its error to the client.
    pub(super) fn on_change_validated(
        &mut self,
        call: CallId,
        outcome: Result<ConfChangeCommand, ApiError>,
        cx: &mut Context<'_, Mail>,
    ) {
        use ApiError::{MemberBadUrls, MemberNotEnoughStarted, Unhealthy};
        let local_change = self.local_changes.remove(&call);
        if !self.pending.contains(call) {
            return;
        }
        // The entry is not authorized when it is applied, so outdated users must not permit it. An
        // outdated member list must not reject it: clients take `MemberNotFound` for a removal.
        if let Some(request) = local_change
            && !matches!(
                outcome,
                Err(MemberBadUrls | MemberNotEnoughStarted | Unhealthy)
            )
        {
            return self.barrier.push(call, BarrierAction::Read(request));
        }
        match outcome.and_then(|change| self.proposer.propose_change(change, cx)) {
            Ok(receipt) => self.pending.assign(call, receipt.request),
            Err(error) => self.on_answer(call, Err(error), cx),
        }
    }

    // ---- responses ----

    /// Sends the response of a call, unless the call was cancelled or has expired.
    pub(super) fn reply(
        &mut self,
        call: CallId,
        mut result: Result<Response, ApiError>,
        cx: &mut Context<'_, Mail>,
    ) {
        self.shutdown.on_activity(cx.now);
        let Some(waiting) = &self.remove_call(call) else {
            // The call is gone, so the snapshot pinned for it is released.
            if let Ok(Response::SnapshotOpened { id, .. }) = result {
                cx.send(Mail::Snapshots(SnapshotsInput::Close { call: None, id }));
            }
            return;
        };
        self.metrics
            .on_reply(waiting, &result, &self.member, cx.now);
        match waiting.recipient {
            ResponseRecipient::Client => {
                if let Ok(response) = &mut result {
                    self.member.fill_response(response);
                }
                cx.emit(Effect::Reply { call, result });
            }
            ResponseRecipient::Peer(to, id) => {
                cx.send(Mail::Peers(PeersInput::Reply { to, id, result }))
            }
            ResponseRecipient::Promotion => {
                let is_learner = self.member.is_learner();
                self.promotion.on_response(result, is_learner, cx);
            }
            ResponseRecipient::Refusals => {
                let outcome = result.map(|_| ());
                cx.send(Mail::Refusals(RefusalsInput::CaughtUp(outcome)));
            }
        }
    }

    /// Removes a call. Its proposal is not resent anymore.
    pub(super) fn remove_call(&mut self, call: CallId) -> Option<PendingCall> {
        let waiting = self.pending.remove(call);
        if let Some(CallWait::Write(request)) = waiting.as_ref().map(|it| it.kind) {
            self.proposer.resends.remove(request);
        }
        waiting
    }

    /// Fails a call whose deadline has passed.
    pub(super) fn expire(&mut self, call: CallId, cx: &mut Context<'_, Mail>) {
        let changes = self.member.leader_changes();
        let error = match self.pending.get_mut(call) {
            Some(waiting) if waiting.leader_changes != changes => ApiError::TimeoutDueToLeaderFail,
            Some(_) | None => ApiError::Timeout,
        };
        self.reply(call, Err(error), cx);
        cx.send(Mail::Applier(ApplierInput::CallEnded { call }));
    }
}

/// Sends a change to the other actors for validation.
pub(super) fn reconfigure(call: CallId, change: MembershipChange, cx: &mut Context<'_, Mail>) {
    let member_change = Reconfigure::new(call, change);
    cx.send(Mail::Peers(PeersInput::Reconfigure(member_change)));
}

/// Returns true if a member checks its own health. The response shows that the process is alive, so
/// it must not wait until the member serves, which needs a quorum.
fn is_probe(credentials: &Credentials, request: &Request) -> bool {
    let checks_health = matches!(request, Request::Status(_) | Request::Range(_));
    credentials.identity == Identity::Member && checks_health
}
