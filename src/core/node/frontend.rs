//! The actor that owns client calls. It admits them, places reads behind the read barrier, and
//! sends exactly one response to each call.
//!
//! Inputs: `FrontendInput`. Timers: call deadlines, and retries of the read barrier, of proposals
//! that raft rejected, and of calls that wait for a leader.
//! Invariants: those of `Pending`. A proposal is passed to raft again only if raft rejected it
//! without appending it, so that nothing is applied twice.

mod admission;
mod barrier;
mod change;
mod early_calls;
mod forwards;
mod grant;
mod leader;
mod metrics;
mod promotion;
mod publish;
mod route;
mod space;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;

use self::{
    admission::Admission,
    barrier::ReadBarrier,
    change::{Leaving, reconfigure},
    early_calls::Early,
    forwards::LeaderCalls,
    metrics::{Metrics, timed},
    promotion::Promotion,
    publish::Publication,
    route::{Behind, Route, learner_can_serve},
};
pub use self::{
    admission::{AdmissionLimits, Crowd},
    early_calls::Holds,
};
use fated_proto::{etcdserverpb::CompactionResponse, fated::command::command::Body};

use super::{
    NodeConfig,
    mail::{
        ApplierInput, Asked, ConsensusInput, FrontendInput, Mail, PeersInput, RefusalsInput,
        SnapshotsInput, WatchesInput, encode_request, entry_kind,
    },
    pending::{Kind, Pending, ResponseRecipient, Waiting},
    respond,
    writers::Writers,
};
use crate::{
    kernel::{
        ApiError, CallId, ClusterId, Context, Credentials, Effect, Fault, Identity, Instant,
        LogIndex, MemberId, ReadId, Request, RequestId, Response, Term,
    },
    lease::Reset,
    mutant,
    raft::{EntryKind, Role, RoleChange},
};

/// Time after which an unconfirmed read barrier is retried. Also the upper limit for the retry
/// interval of forwarded calls.
const RETRY: Duration = Duration::from_millis(500);
/// Interval at which rejected proposals are retried.
const PROPOSAL_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The actor that owns client calls.
#[derive(Debug)]
pub struct Frontend {
    cluster: ClusterId,
    member: MemberId,
    name: String,
    names: respond::Names,
    client_urls: Vec<String>,
    request_bytes_max: usize,
    election: Duration,
    pending: Pending,
    next_request: RequestId,
    barrier: ReadBarrier,
    refused: Refused,
    forwarding: LeaderCalls,
    /// Lease renewals that wait until the reset of the lease's recorded remaining time is applied.
    resets: BTreeMap<RequestId, (CallId, Reset)>,
    min_ttl_seconds: i64,
    last_lease_id: u64,
    pub(super) writers: Writers,
    role: RoleChange,
    leader_changes: u64,
    learner: bool,
    admission: Admission,
    corrupt: bool,
    stopping: Option<Instant>,
    /// Set once this member was removed from the cluster.
    leaving: Option<Leaving>,
    /// Responses to member removals that are applied but not yet acknowledged by a quorum.
    removals: Vec<(LogIndex, CallId, Result<Response, ApiError>)>,
    publication: Publication,
    promotion: Promotion,
    ready: bool,
    metrics: Metrics,
    early: Early,
}

/// Proposals that raft rejected without appending them. They are retried until the deadline of
/// their calls.
#[derive(Default, Debug)]
struct Refused {
    /// Request id, encoded command and entry kind.
    proposals: VecDeque<(RequestId, Bytes, EntryKind)>,
    retry: Option<Instant>,
}

impl Frontend {
    /// Creates a frontend without calls. Both numbers must be far from those of any earlier boot,
    /// because responses to requests of that boot may still arrive.
    pub fn new(config: &NodeConfig, first_request: RequestId, first_forward: u64) -> Self {
        Self {
            cluster: config.cluster,
            member: config.member,
            name: config.name.clone(),
            names: respond::Names::told(&config.initial_members),
            client_urls: config.client_urls.clone(),
            request_bytes_max: config.request_bytes_max,
            election: config.election,
            pending: Pending::new(config.call_time_to_live()),
            next_request: first_request,
            barrier: ReadBarrier::default(),
            refused: Refused::default(),
            forwarding: LeaderCalls::new(first_forward, timeout(config.election)),
            resets: BTreeMap::new(),
            min_ttl_seconds: config.min_lease_ttl_seconds(),
            last_lease_id: 0,
            writers: Writers::default(),
            role: RoleChange {
                role: Role::Follower,
                term: Term::ZERO,
                leader: None,
            },
            leader_changes: 0,
            learner: false,
            admission: Admission::new(config.admission, config.quota_bytes),
            corrupt: false,
            stopping: None,
            leaving: None,
            removals: Vec::new(),
            publication: Publication::default(),
            promotion: Promotion::new(config.promote_itself),
            ready: false,
            metrics: Metrics::default(),
            early: Early::new(),
        }
    }

    /// Handles one input.
    pub fn on_input(&mut self, input: FrontendInput, cx: &mut Context<'_, Mail>) {
        match input {
            FrontendInput::Call {
                call,
                credentials,
                request,
            } => {
                self.on_call(call, &credentials, request, cx);
            }
            FrontendInput::Cancel { call } => {
                if mutant!("cancelled-call-keeps-its-room") {
                    return;
                }
                if let Some(waiting) = self.pending.remove(call) {
                    self.metrics.on_cancelled(&waiting);
                }
            }
            FrontendInput::Answer { call, result } => self.on_answer(call, result, cx),
            FrontendInput::Applied {
                request,
                index,
                result,
            } => self.on_applied(request, index, result, cx),
            FrontendInput::RemovalsAcknowledged { up_to } => {
                self.on_removals_acknowledged(up_to, cx)
            }
            FrontendInput::Refused {
                request,
                data,
                kind,
                error,
            } => {
                self.on_refused(request, data, kind, error, cx);
            }
            FrontendInput::ReadState { id, index } => self.on_read_state(id, index, cx),
            FrontendInput::ReadRefused { id } => self.on_read_refused(id, cx.now),
            FrontendInput::Role(role) => self.on_role(role, cx),
            FrontendInput::Learner(learner) => {
                self.learner = learner;
                self.maybe_request_promotion(cx);
            }
            FrontendInput::Load {
                applied,
                committed,
                overlay_bytes,
                live_bytes,
            } => {
                self.update_store_stall(overlay_bytes, cx.now);
                self.admission.apply_gap = applied.distance_to(committed);
                self.admission.overlay_bytes = overlay_bytes;
                self.admission.live_bytes = live_bytes;
            }
            FrontendInput::CompactionDone { revision, current } => {
                for call in self.pending.compacted(revision) {
                    let header = crate::apply::kv::header(current);
                    let response = Response::Compact(CompactionResponse { header });
                    self.answer(call, Ok(response), cx);
                }
            }
            FrontendInput::PeerCall { from, id, request } => {
                self.on_peer_call(from, id, request, cx);
            }
            FrontendInput::PeerReply { id, result } => {
                if let Some(forwarded) = self.forwarding.sent.remove(id) {
                    self.on_peer_reply(forwarded, result, cx);
                }
            }
            FrontendInput::LinkChanged { peer } => self.on_link_changed(peer, cx),
            FrontendInput::Corrupt => self.on_corrupt(cx),
            FrontendInput::Terminate => self.on_terminate(cx),
            FrontendInput::Published => self.on_published(cx),
            FrontendInput::NoTransferee => self.stop(cx),
            FrontendInput::ResetLease { call, reset } => self.reset_lease(call, reset, cx),
            FrontendInput::Reconfigure { call, change } => reconfigure(call, change, cx),
            FrontendInput::Reconfigured { call, outcome } => {
                self.on_reconfigured(call, outcome, cx);
            }
            FrontendInput::Decided { call, body } => self.on_decided(call, body, cx),
            FrontendInput::Removed { told } => self.on_removed(told, cx),
            FrontendInput::CatchUp => self.catch_up(cx.now),
            FrontendInput::NewClusterForced => {
                self.publication.held = false;
                self.maybe_publish(cx);
            }
        }
    }

    /// Schedules a retry of the read barrier. A new leader triggers it earlier.
    fn on_read_refused(&mut self, id: ReadId, now: Instant) {
        if let Some(round) = self.barrier.round.as_mut().filter(|round| round.id == id) {
            round.retry = now.after(RETRY);
        }
    }

    /// Starts a read barrier for `Refusals`. It completes once all entries committed by now are
    /// applied.
    fn catch_up(&mut self, now: Instant) {
        let call = self.pending.peer_call();
        self.wait(call, ResponseRecipient::Refusals, true, now);
        let behind = Behind::Read(Request::Health);
        self.barrier.waiting.push((call, behind));
    }

    // ---- calls ----

    fn on_call(
        &mut self,
        call: CallId,
        credentials: &Credentials,
        request: Request,
        cx: &mut Context<'_, Mail>,
    ) {
        let admitted = self.admit(credentials, &request);
        // An invalid request gets its own error only after the checks of member state and quota, as
        // in etcd.
        let (fault, asked) = match &request {
            Request::Invalid(error, asked) => (Err(*error), asked.as_ref()),
            request => (Ok(()), request),
        };
        let admitted = admitted
            .and_then(|()| self.check_quota(asked, cx))
            .and(fault)
            .and_then(|()| self.check_load_limits(asked));
        if let Err(error) = admitted {
            cx.emit(Effect::Reply {
                call,
                result: Err(error),
            });
            return;
        }
        self.pending.identify(call, &credentials.identity);
        let timed = timed(&request);
        match self.route(request) {
            Route::Propose(body) => self.propose(call, ResponseRecipient::Client, body, cx),
            Route::Grant(ttl) => self.grant_with_chosen_id(call, ttl, cx),
            Route::Barrier(behind) => {
                self.wait(call, ResponseRecipient::Client, true, cx.now);
                self.barrier.waiting.push((call, behind));
            }
            Route::Local(request, _)
                if self.is_early(&request) && !is_probe(credentials, &request) =>
            {
                self.wait(call, ResponseRecipient::Client, false, cx.now);
                self.hold_call(call, request, cx.now);
            }
            Route::Local(request, timed) => {
                self.wait(call, ResponseRecipient::Client, timed, cx.now);
                self.run_local(call, request, cx);
            }
            Route::Change(request) => {
                self.wait(call, ResponseRecipient::Client, true, cx.now);
                self.change(call, request, cx);
            }
            Route::Leader(request) => {
                self.wait(call, ResponseRecipient::Client, true, cx.now);
                self.send_to_leader(call, request, cx);
            }
        }
        self.pending.time(call, timed, cx.now);
    }

    /// Rejects a request that this member cannot serve in its current state.
    fn admit(&self, credentials: &Credentials, request: &Request) -> Result<(), ApiError> {
        let looks_only = matches!(request, Request::Status(_) | Request::MemberList(_));
        if (self.stopping.is_some() || self.leaving.is_some()) && !looks_only {
            return Err(ApiError::Stopped);
        }
        if self.corrupt && !looks_only {
            return Err(ApiError::Corrupt);
        }
        if self.learner && !learner_can_serve(request) {
            return Err(ApiError::NotSupportedForLearner);
        }
        if credentials.require_leader && self.role.leader.is_none() {
            return Err(ApiError::NoLeader);
        }
        Ok(())
    }

    fn wait(&mut self, call: CallId, recipient: ResponseRecipient, timed: bool, now: Instant) {
        let leader_changes = self.leader_changes;
        let waiting = Waiting {
            bytes: 0,
            kind: Kind::Other,
            recipient,
            leader_changes,
            physical: None,
            compaction: None,
            chosen: None,
            timed: None,
            asks_leader: None,
        };
        self.pending.insert(call, waiting, now, timed);
    }

    fn propose(
        &mut self,
        call: CallId,
        recipient: ResponseRecipient,
        body: Body,
        cx: &mut Context<'_, Mail>,
    ) {
        let physical = if let Body::Compact(request) = &body {
            request.physical.then_some(request.revision)
        } else {
            None
        };
        let request = self.next_request;
        let kind = entry_kind(&body);
        let identity = self.pending.identity(call);
        let written_at = self.writers.written_at(cx.wall);
        let data = encode_request(request, self.member, &identity, written_at, body);
        if data.len() > self.request_bytes_max {
            self.pending.remove(call);
            cx.emit(Effect::Reply {
                call,
                result: Err(ApiError::RequestTooLarge),
            });
            return;
        }
        self.next_request = request.next();
        let waiting = Waiting {
            bytes: data.len(),
            kind: Kind::Write(request),
            recipient,
            leader_changes: self.leader_changes,
            physical,
            compaction: None,
            chosen: None,
            timed: None,
            asks_leader: None,
        };
        self.pending
            .insert(call, waiting, cx.now, physical.is_none());
        if mutant!("proposal-offered-again") {
            self.refused
                .proposals
                .push_back((request, data.clone(), kind));
        }
        cx.tell(Mail::Consensus(ConsensusInput::Propose {
            request,
            data,
            kind,
        }));
    }

    fn run_local(&mut self, call: CallId, request: Request, cx: &mut Context<'_, Mail>) {
        match request {
            Request::Status(_) => cx.tell(Mail::Consensus(ConsensusInput::Status { call })),
            Request::Defragment(_) => cx.tell(Mail::Applier(ApplierInput::Defragment { call })),
            Request::MoveLeader(request) => {
                let to = MemberId::new(request.target_id);
                cx.tell(Mail::Consensus(ConsensusInput::MoveLeader { call, to }));
            }
            Request::SnapshotOpen => cx.tell(Mail::Snapshots(SnapshotsInput::Open { call })),
            Request::SnapshotRead { id, cursor } => {
                cx.tell(Mail::Snapshots(SnapshotsInput::Read { call, id, cursor }));
            }
            Request::SnapshotClose { id } => {
                cx.tell(Mail::Snapshots(SnapshotsInput::Close {
                    call: Some(call),
                    id,
                }));
            }
            request => cx.tell(Mail::Applier(ApplierInput::Read {
                index: LogIndex::ZERO,
                calls: vec![self.asked(call, request)],
            })),
        }
    }

    /// Adds the identity of the caller to a request.
    fn asked(&self, call: CallId, request: Request) -> Asked {
        Asked {
            call,
            identity: self.pending.identity(call),
            request,
        }
    }

    /// Sends the response of a call, unless the call was cancelled or has expired.
    fn answer(
        &mut self,
        call: CallId,
        result: Result<Response, ApiError>,
        cx: &mut Context<'_, Mail>,
    ) {
        let Some(waiting) = self.pending.remove(call) else {
            // The call is gone, so the snapshot pinned for it is released.
            if let Ok(Response::SnapshotOpened { id, .. }) = result
                && !mutant!("abandoned-backup-stays-pinned")
            {
                cx.tell(Mail::Snapshots(SnapshotsInput::Close { call: None, id }));
            }
            return;
        };
        self.metrics
            .on_answered(&waiting, &result, self.role.role, cx.now);
        match waiting.recipient {
            ResponseRecipient::Client => {
                let result = result.map(|mut response| {
                    let term = self.role.term;
                    respond::fill(&mut response, &self.names, self.cluster, self.member, term);
                    response
                });
                cx.emit(Effect::Reply { call, result });
            }
            ResponseRecipient::Peer(to, id) => {
                cx.tell(Mail::Peers(PeersInput::Reply { to, id, result }))
            }
            ResponseRecipient::Itself => self.on_promotion_response(result, cx),
            ResponseRecipient::Refusals => {
                let outcome = result.map(|_| ());
                cx.tell(Mail::Refusals(RefusalsInput::CaughtUp(outcome)));
            }
        }
    }

    fn on_applied(
        &mut self,
        request: RequestId,
        index: LogIndex,
        result: Result<Response, ApiError>,
        cx: &mut Context<'_, Mail>,
    ) {
        if self
            .publication
            .running
            .as_ref()
            .is_some_and(|publishing| publishing.requests.contains(&request))
        {
            self.publication.running = None;
            // This member serves once it has applied everything that is committed by now.
            let call = self.pending.peer_call();
            self.barrier.waiting.push((call, Behind::Publish));
            return;
        }
        if let Some((call, reset)) = self.resets.remove(&request) {
            cx.tell(Mail::Applier(ApplierInput::FinishReset { call, reset }));
            return;
        }
        let Some(call) = self.pending.call_of(request) else {
            return;
        };
        if self.retry_grant_with_chosen_id(call, &result, cx) {
            return;
        }
        if let Some(leaving) = self.leaving.as_mut()
            && leaving.until.is_none()
        {
            leaving.last_words.push((call, result));
            return;
        }
        if matches!(result, Ok(Response::MemberRemove(_))) {
            self.removals.push((index, call, result));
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
        self.answer(call, result, cx);
    }

    // ---- leadership and shutdown ----

    fn on_role(&mut self, role: RoleChange, cx: &mut Context<'_, Mail>) {
        let leader_changed = role.leader != self.role.leader;
        let was_leader = self.role.role == Role::Leader;
        self.role = role;
        if mutant!("reads-served-after-stepping-down") && was_leader && role.role != Role::Leader {
            if self.barrier.round.is_none() {
                self.flush(cx);
            }
            self.on_read_state(self.barrier.last_id, LogIndex::ZERO, cx);
        }
        if !leader_changed {
            return;
        }
        self.leader_changes += 1;
        if role.leader.is_some() {
            self.metrics.leaders_seen += 1;
            self.retry_rejected_proposals(cx);
            // In this order, so that calls that waited for a leader are not sent twice.
            self.resend_all(cx);
            self.retry_without_leader(cx);
        }
        if was_leader {
            self.forward_pending_leader_calls(cx);
        }
        if role.leader.is_some() {
            self.retry_round(cx);
            self.republish(cx);
        } else {
            self.run_changes_without_barrier(cx);
        }
        if self.stopping.is_some() && role.role != Role::Leader {
            self.stop(cx);
        }
    }

    fn on_corrupt(&mut self, cx: &mut Context<'_, Mail>) {
        self.corrupt = true;
        for call in self.pending.all() {
            self.answer(call, Err(ApiError::Corrupt), cx);
        }
        cx.tell(Mail::Watches(WatchesInput::End(ApiError::Corrupt)));
    }

    fn on_terminate(&mut self, cx: &mut Context<'_, Mail>) {
        if self.stopping.is_some() {
            return;
        }
        self.stopping = Some(cx.now.after(self.election));
        cx.tell(Mail::Watches(WatchesInput::End(ApiError::Stopped)));
        if self.role.role == Role::Leader {
            cx.tell(Mail::Consensus(ConsensusInput::HandOver));
        } else {
            self.stop(cx);
        }
    }

    fn stop(&mut self, cx: &mut Context<'_, Mail>) {
        for call in self.pending.all() {
            self.answer(call, Err(ApiError::Stopped), cx);
        }
        cx.emit(Effect::Halt(Fault::Stopped));
    }

    /// Returns the time at which `on_deadline` is due.
    pub fn deadline(&self) -> Option<Instant> {
        let round = self.barrier.round.as_ref().map(|round| round.retry);
        let publishing = self
            .publication
            .running
            .as_ref()
            .map(|publishing| publishing.retry);
        [
            round,
            publishing,
            self.forwarding.sent.deadline(),
            self.refused.retry,
            self.stopping,
            self.leaving.as_ref().and_then(|leaving| leaving.until),
            self.promotion.retry,
            self.pending.deadline(),
            self.early.deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Fails expired calls and runs the retries that are due.
    pub fn on_deadline(&mut self, cx: &mut Context<'_, Mail>) {
        while let Some(call) = self.pending.next_expired(cx.now) {
            let error = self.timeout_of(call);
            self.answer(call, Err(error), cx);
        }
        self.expire_held_calls(cx);
        if self
            .barrier
            .round
            .as_ref()
            .is_some_and(|round| round.retry <= cx.now)
        {
            self.retry_round(cx);
        }
        if self.refused.retry.is_some_and(|retry| retry <= cx.now) {
            self.retry_rejected_proposals(cx);
            self.retry_without_leader(cx);
        }
        self.resend_overdue(cx);
        if self
            .publication
            .running
            .as_ref()
            .is_some_and(|publishing| publishing.retry <= cx.now)
        {
            self.publish(cx);
        }
        if self.stopping.is_some_and(|deadline| deadline <= cx.now) {
            self.stop(cx);
        }
        if self
            .promotion
            .retry
            .take_if(|retry| *retry <= cx.now)
            .is_some()
        {
            self.maybe_request_promotion(cx);
        }
        let over = |leaving: &Leaving| leaving.until.is_some_and(|until| until <= cx.now);
        if self.leaving.as_ref().is_some_and(over) {
            self.leave(cx);
        }
    }

    fn timeout_of(&mut self, call: CallId) -> ApiError {
        let changes = self.leader_changes;
        match self.pending.get_mut(call) {
            Some(waiting) if waiting.leader_changes != changes => ApiError::TimeoutDueToLeaderFail,
            Some(_) | None => ApiError::Timeout,
        }
    }

    /// Asserts every invariant.
    pub fn check(&self) {
        self.pending.check();
        assert!(
            self.barrier
                .round
                .as_ref()
                .is_none_or(|round| !round.calls.is_empty()),
            "a barrier is on its way for nobody"
        );
    }
}

/// Returns true if a member checks its own health. The response shows that the process is alive, so
/// it must not wait until the member serves, which needs a quorum.
fn is_probe(credentials: &Credentials, request: &Request) -> bool {
    let checks_health = matches!(request, Request::Status(_) | Request::Range(_));
    credentials.identity == Identity::Member && checks_health
}

/// Returns the time after which a forwarded call is retried. A healthy leader replies sooner, and a
/// short lease could expire during a longer wait.
fn timeout(election: Duration) -> Duration {
    match mutant!("lost-questions-wait-for-their-retry") {
        true => RETRY,
        false => (election / 5).min(RETRY),
    }
}
