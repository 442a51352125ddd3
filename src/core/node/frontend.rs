//! The actor that owns client calls. It admits them, places reads behind the read barrier, and
//! sends exactly one response to each call.
//!
//! Inputs: `FrontendInput`. Timers: call deadlines, and retries of the read barrier, of proposals
//! that raft rejected, and of calls that wait for a leader.
//! Invariants: those of its parts. Each part is a type that owns its state. `Frontend` connects
//! them: here for inputs, timers and role changes, in `calls` for the path of a client call, and in
//! `leader` for calls that only the leader serves.

mod admission;
mod barrier;
mod calls;
mod early_calls;
mod forwarder;
mod grants;
mod leader;
mod member;
mod metrics;
mod promotion;
mod proposer;
mod publication;
mod resends;
mod resets;
mod route;
mod shutdown;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fated_proto::etcdserverpb::CompactionResponse;

use self::{
    admission::Admission,
    barrier::{BarrierAction, ReadBarrier},
    early_calls::EarlyCalls,
    forwarder::Forwarder,
    grants::LeaseGrants,
    member::LocalMember,
    metrics::FrontendMetrics,
    promotion::Promotion,
    proposer::{Proposal, Proposer},
    publication::Publication,
    resets::LeaseResets,
    shutdown::Shutdown,
};
use crate::{
    bound,
    kernel::{
        ApiError, CallId, Context, Effect, Fault, Instant, LeaseId, LogIndex, Request, RequestId,
        Response, metric::MetricReport,
    },
    mutant,
    node::{
        NodeConfig,
        mail::{ApplierInput, ConsensusInput, FrontendInput, Mail, WatchesInput},
        pending::{ENDED_CALLS_SPARE, PendingCalls, ResponseRecipient},
        writers::WriterTracking,
    },
    raft::RoleChange,
};

pub use self::{
    admission::{AdmissionLimits, InflightLoad},
    early_calls::StartupState,
};

/// Time after which an unconfirmed read barrier is retried. Also the upper limit for the retry
/// interval of forwarded calls.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The actor that owns client calls.
#[derive(Debug)]
pub struct Frontend {
    member: LocalMember,
    pending: PendingCalls,
    admission: Admission,
    early_calls: EarlyCalls,
    proposer: Proposer,
    barrier: ReadBarrier,
    /// Member changes that are being validated without the read barrier.
    local_changes: BTreeMap<CallId, Request>,
    forwarder: Forwarder,
    grants: LeaseGrants,
    resets: LeaseResets,
    publication: Publication,
    promotion: Promotion,
    shutdown: Shutdown,
    metrics: FrontendMetrics,
}

impl Frontend {
    /// Creates a frontend without calls. Both numbers must be far from those of any earlier boot,
    /// because responses to requests of that boot may still arrive.
    pub fn new(config: &NodeConfig, first_request: RequestId, first_forward: u64) -> Self {
        Self {
            member: LocalMember::new(config),
            pending: PendingCalls::new(config.call_time_to_live()),
            admission: Admission::new(config.admission, config.quota_bytes),
            early_calls: EarlyCalls::new(StartupState::Data),
            proposer: Proposer::new(config, first_request),
            barrier: ReadBarrier::default(),
            local_changes: BTreeMap::new(),
            forwarder: Forwarder::new(first_forward, config.election),
            grants: LeaseGrants::new(config),
            resets: LeaseResets::default(),
            publication: Publication::new(config),
            promotion: Promotion::new(config.promote_itself),
            shutdown: Shutdown::new(config.election),
            metrics: FrontendMetrics::default(),
        }
    }

    /// Sets the content of this member's state. Must be called before the first input.
    pub fn set_startup_state(&mut self, startup_state: StartupState) {
        self.early_calls = EarlyCalls::new(startup_state);
    }

    /// Delays publication until the log entry that forces a new cluster is applied.
    pub fn hold(&mut self) {
        self.publication.pause();
    }

    pub(super) fn set_writers(&mut self, writers: WriterTracking) {
        self.proposer.set_writers(writers);
    }

    pub(super) fn allow_resends(&mut self, allowed: bool) {
        self.proposer.allow_resends(allowed);
    }

    /// Handles one input.
    pub fn on_input(&mut self, input: FrontendInput, cx: &mut Context<'_, Mail>) {
        match input {
            FrontendInput::Call {
                call,
                credentials,
                request,
                copied_bytes,
            } => self.on_call(call, &credentials, request, (copied_bytes, false), cx),
            FrontendInput::EarlyCall(read) => self.run_local(read.call, read.request, cx),
            FrontendInput::Cancel { call } => self.on_cancel(call, cx),
            FrontendInput::Answer { call, result } => self.on_answer(call, result, cx),
            FrontendInput::Applied {
                request,
                index,
                result,
            } => self.on_applied(request, index, result, cx),
            FrontendInput::RemovalsAcknowledged { up_to } => {
                self.on_removals_acknowledged(up_to, cx);
            }
            FrontendInput::Refused {
                request,
                data,
                kind,
                error,
            } => self.on_proposal_rejected(Proposal::new(request, data, kind), error, cx),
            FrontendInput::ReadState { id, index } => {
                self.barrier.on_read_state(id, index, &self.pending, cx);
            }
            FrontendInput::ReadRefused { id } => self.barrier.on_read_rejected(id, cx.now),
            FrontendInput::Role(role) => self.on_role(role, cx),
            FrontendInput::Term(term) => self.proposer.on_term_applied(term, cx),
            FrontendInput::Learner(learner) => {
                self.member.set_learner(learner);
                self.maybe_request_promotion(cx);
            }
            FrontendInput::Load {
                applied,
                committed,
                overlay_bytes,
                live_bytes,
            } => {
                let apply_gap = applied.distance_to(committed);
                self.admission
                    .on_load(apply_gap, overlay_bytes, live_bytes, cx.now);
            }
            FrontendInput::CompactionDone { revision, current } => {
                for call in self.pending.compaction_waiters(revision) {
                    let header = crate::apply::kv::header(current);
                    let response = Response::Compact(CompactionResponse { header });
                    self.reply(call, Ok(response), cx);
                }
            }
            FrontendInput::PeerCall {
                from,
                id,
                caller,
                request,
            } => self.on_peer_call((from, id), &caller, request, cx),
            FrontendInput::PeerReply { id, result } => {
                if let Some(forwarded) = self.forwarder.on_reply(id) {
                    self.on_peer_reply(forwarded, result, cx);
                }
            }
            FrontendInput::LinkChanged { peer } => self.on_link_changed(peer, cx),
            FrontendInput::SnapshotAccepted => {
                self.proposer.on_snapshot();
                self.publication.repeat(&mut self.proposer, cx);
            }
            FrontendInput::Corrupt => self.on_corrupt(cx),
            FrontendInput::Terminate => self.on_terminate(cx),
            FrontendInput::Published => self.on_published(cx),
            FrontendInput::NoTransferee => self.shutdown.set_needs_successor(false),
            FrontendInput::ResetLease { call, reset } => {
                self.resets
                    .propose(call, reset, &self.pending, &mut self.proposer, cx);
            }
            FrontendInput::Reconfigure { call, change } => calls::reconfigure(call, change, cx),
            FrontendInput::Reconfigured { call, outcome } => {
                self.on_change_validated(call, outcome, cx);
            }
            FrontendInput::Decided { call, body } => self.on_command_validated(call, body, cx),
            FrontendInput::Removed { told } => self.on_removed(told, cx),
            FrontendInput::CatchUp => self.start_auth_barrier(cx.now),
            FrontendInput::NewClusterForced => self.on_new_cluster_forced(cx),
        }
    }

    fn on_cancel(&mut self, call: CallId, cx: &mut Context<'_, Mail>) {
        if !mutant!("cancelled-call-keeps-its-room")
            && let Some(waiting) = self.remove_call(call)
        {
            self.metrics.on_cancelled(&waiting, cx.now);
            cx.send(Mail::Applier(ApplierInput::CallEnded { call }));
        }
    }

    /// Starts a read barrier for `Refusals`. It completes once all entries committed by now are
    /// applied.
    fn start_auth_barrier(&mut self, now: Instant) {
        let call = self.pending.next_internal_id();
        self.register(call, ResponseRecipient::Refusals, true, now);
        let action = BarrierAction::Read(Request::Health);
        self.barrier.push(call, action);
    }

    /// Starts a barrier for the waiting reads. Called when the mailbox is empty. Returns true if it
    /// started one.
    pub fn flush(&mut self, cx: &mut Context<'_, Mail>) -> bool {
        self.drop_ended_calls();
        self.barrier.flush(cx)
    }

    fn drop_ended_calls(&mut self) {
        if self.queued_calls() > self.queued_calls_max() {
            self.barrier.drop_ended(&self.pending);
            self.forwarder.drop_ended(&self.pending);
            self.early_calls.drop_ended(&self.pending);
            self.pending.forget_ended();
        }
    }

    /// Returns the number of calls that wait for a barrier, a leader or data, including ended ones.
    /// An ended call with a large request counts several times.
    fn queued_calls(&self) -> usize {
        let queued = self.barrier.len() + self.forwarder.leaderless_len() + self.early_calls.len();
        queued + self.pending.ended_weight()
    }

    /// Returns the number of queued calls above which the ended ones are dropped, because no limit
    /// counts them. They are then the majority, so this costs constant time for each call.
    fn queued_calls_max(&self) -> usize {
        2 * self.pending.len() + bound!("ended calls_spare", ENDED_CALLS_SPARE)
    }

    // ---- startup, leadership and shutdown ----

    fn on_new_cluster_forced(&mut self, cx: &mut Context<'_, Mail>) {
        self.publication.resume();
        if self.member.leader().is_some() {
            self.publication.maybe_start(&mut self.proposer, cx);
        }
    }

    fn on_published(&mut self, cx: &mut Context<'_, Mail>) {
        if self.publication.complete() {
            cx.emit(Effect::Ready);
            self.release_early_calls(cx);
            self.maybe_request_promotion(cx);
        }
    }

    /// Runs the calls that have waited until this member has data, and holds no further ones.
    pub(super) fn release_early_calls(&mut self, cx: &mut Context<'_, Mail>) {
        for (call, request) in self.early_calls.release() {
            if self.pending.contains(call) {
                let read = self.pending.local_read(call, request);
                cx.send(Mail::Frontend(FrontendInput::EarlyCall(read)));
            }
        }
    }

    fn on_role(&mut self, role: RoleChange, cx: &mut Context<'_, Mail>) {
        let was_leader = self.member.is_leader();
        let leader_changed = self.member.on_role(role);
        self.proposer.resends.set_term(role.term);
        if !leader_changed {
            return;
        }
        if role.leader.is_some() {
            self.metrics.on_new_leader();
            self.proposer.resends.on_leader_found(cx.now);
            self.retry_rejected_proposals(cx);
            // In this order, so that calls that waited for a leader are not sent twice.
            self.resend_all(cx);
            self.retry_without_leader(cx);
        }
        if was_leader {
            self.forward_pending_leader_calls(cx);
        }
        if role.leader.is_some() {
            self.barrier.retry(&self.pending, cx);
            self.publication.on_new_leader(&mut self.proposer, cx);
        } else {
            self.run_changes_without_barrier(cx);
        }
        if self.shutdown.is_terminating() && role.leader.is_some() {
            self.hand_over(cx);
        }
    }

    fn on_corrupt(&mut self, cx: &mut Context<'_, Mail>) {
        self.member.on_corrupt();
        for call in self.pending.all() {
            self.reply(call, Err(ApiError::Corrupt), cx);
        }
        cx.send(Mail::Watches(WatchesInput::End(ApiError::Corrupt)));
    }

    fn on_terminate(&mut self, cx: &mut Context<'_, Mail>) {
        if self.shutdown.is_terminating() {
            return;
        }
        self.shutdown.on_terminate(cx.now);
        cx.send(Mail::Watches(WatchesInput::End(ApiError::Stopped)));
        self.hand_over(cx);
    }

    /// Passes on the leadership of a terminated member, if it has it.
    fn hand_over(&mut self, cx: &mut Context<'_, Mail>) {
        self.shutdown.set_needs_successor(self.member.is_leader());
        cx.send(Mail::Consensus(ConsensusInput::HandOver));
    }

    fn on_removed(&mut self, confirmed: bool, cx: &mut Context<'_, Mail>) {
        for (call, result) in self.shutdown.on_removed(confirmed, cx.now) {
            self.reply(call, result, cx);
        }
    }

    fn on_removals_acknowledged(&mut self, up_to: LogIndex, cx: &mut Context<'_, Mail>) {
        for (call, result) in self.shutdown.take_acknowledged(up_to) {
            self.reply(call, result, cx);
        }
    }

    /// Fails all calls and stops the member.
    fn halt(&mut self, fault: Fault, cx: &mut Context<'_, Mail>) {
        for call in self.pending.all() {
            self.reply(call, Err(ApiError::Stopped), cx);
        }
        self.drop_ended_calls();
        cx.emit(Effect::Halt(fault));
    }

    // ---- timers ----

    /// Returns the time at which `on_deadline` is due.
    pub fn deadline(&self) -> Option<Instant> {
        [
            self.barrier.deadline(),
            self.publication.deadline(),
            self.forwarder.deadline(),
            self.proposer.deadline(),
            self.proposer.resends.deadline(),
            self.shutdown.termination_deadline(),
            self.shutdown.removal_deadline(),
            self.promotion.deadline(),
            self.pending.deadline(),
            self.early_calls.deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Fails expired calls and runs the retries that are due.
    pub fn on_deadline(&mut self, cx: &mut Context<'_, Mail>) {
        let now = cx.now;
        let is_due = |deadline: Option<Instant>| deadline.is_some_and(|at| at <= now);
        while let Some(call) = self.pending.next_expired(now) {
            self.expire(call, cx);
        }
        while let Some(call) = self.early_calls.next_expired(now) {
            self.expire(call, cx);
        }
        if is_due(self.barrier.deadline()) {
            self.barrier.retry(&self.pending, cx);
        }
        if is_due(self.proposer.deadline()) {
            self.retry_rejected_proposals(cx);
            self.retry_without_leader(cx);
        }
        self.proposer.resend_due(cx);
        self.resend_overdue(cx);
        if is_due(self.publication.deadline()) {
            self.publication.propose(&mut self.proposer, cx);
        }
        if is_due(self.promotion.deadline()) {
            self.promotion.on_deadline();
            self.maybe_request_promotion(cx);
        }
        if is_due(self.shutdown.removal_deadline()) {
            self.halt(Fault::Removed, cx);
        }
    }

    /// Halts a terminated member if that is due. Called at the end of a step, so that the calls of
    /// that step count. `has_work` is true if other actors hold calls or writes that it waits for.
    pub(super) fn halt_if_done(&mut self, has_work: bool, cx: &mut Context<'_, Mail>) {
        if self
            .shutdown
            .must_halt(has_work || self.pending.len() > 0, cx.now)
        {
            self.halt(Fault::Stopped, cx);
        }
    }

    // ---- queries ----

    /// Returns true if this member has received the signal to stop.
    pub(super) fn is_terminating(&self) -> bool {
        self.shutdown.is_terminating()
    }

    /// Returns true if the state of this member may be shown to clients.
    pub fn has_data(&self) -> bool {
        self.early_calls.has_data()
    }

    /// Returns true if this member has applied everything that was committed at its start.
    pub fn is_published(&self) -> bool {
        self.publication.is_complete()
    }

    /// Returns true if these are the role and the learner status that were last reported.
    pub(super) fn has_role(&self, role: RoleChange, is_learner: bool) -> bool {
        self.member.role() == role && self.member.is_learner() == is_learner
    }

    /// Returns true if the call waits for its response.
    pub(super) fn has_call(&self, call: CallId) -> bool {
        self.pending.contains(call)
    }

    /// Returns the leases for which a renewal waits at this member.
    pub fn renewed(&self) -> BTreeSet<LeaseId> {
        self.pending.renewed()
    }

    /// Returns the time since which writes have been rejected because of the backend's backlog,
    /// without any progress. The backlog may still wait for the batch timer.
    pub fn full_since(&self) -> Option<Instant> {
        self.admission.full_since()
    }

    /// Returns the number and size of the requests in flight, for observers.
    pub fn inflight_load(&self) -> InflightLoad {
        self.admission.inflight_load(&self.pending)
    }

    /// Returns the number of calls in flight.
    pub(super) fn calls(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn set_apply_gap(&mut self, apply_gap: u64) {
        self.admission.set_apply_gap(apply_gap);
    }

    /// Returns the number of barriers retried since boot.
    pub fn barriers_repeated(&self) -> u64 {
        self.barrier.retries()
    }

    pub(super) fn barrier_progress(&self) -> (u64, u64) {
        self.barrier.progress()
    }

    /// Returns the number of proposals resent since boot.
    pub fn proposals_resent(&self) -> u64 {
        self.proposer.resends.count()
    }

    /// Adds the metrics of the frontend to a report.
    pub fn metrics(&self, report: &mut MetricReport) {
        self.metrics
            .report(&self.member, &self.pending, &self.barrier, report);
    }

    /// Returns true if no call is open or queued, and no timer runs for one.
    pub(super) fn is_idle(&self) -> bool {
        let timers = [
            self.barrier.deadline(),
            self.forwarder.deadline(),
            self.proposer.deadline(),
            self.proposer.resends.deadline(),
            self.publication.deadline(),
        ];
        self.pending.len() == 0
            && self.queued_calls() == self.pending.ended_weight()
            && self.forwarder.all().is_empty()
            && self.local_changes.is_empty()
            && timers.iter().all(Option::is_none)
    }

    /// Asserts every invariant.
    pub fn check(&self) {
        self.pending.check();
        self.barrier.check();
        assert!(
            self.queued_calls() - self.barrier.publications() <= self.queued_calls_max(),
            "the requests of ended calls pile up"
        );
        let mut kept = self.proposer.resends.requests();
        assert!(
            kept.all(|request| self.pending.call_for_request(request).is_some()),
            "a proposal is kept without a call"
        );
    }
}
