//! The actor that owns the state machine. It applies entries in order, serves reads, commits
//! batches to the backend, runs compaction in slices, and installs snapshots.
//!
//! Inputs: `ApplierInput`. Timers: the batch interval, the next slice of a compaction, the next
//! part of a defragmentation, the next slice of a large deletion, the next queued reads.
//! Invariants:
//! - Entries are applied in order, each once. An entry and its effects share a batch.
//! - `batch.consistent <= applied`: the backend is never ahead of the log.
//! - While a snapshot is being installed, nothing is applied and nothing is read.

pub mod compaction;
mod defragmentation;
mod entries;
mod hashes;
mod maintenance;
mod metrics;
mod pacing;
mod page_counts;
mod point_reads;
mod ranges;
mod reads;
mod samples;
mod snapshots;
mod step_budget;
mod transactions;
mod waiting_reads;
pub mod waste;

use std::{collections::VecDeque, time::Duration};

use fated_proto::etcdserverpb::{LeaseKeepAliveResponse, RangeRequest};

use self::{
    compaction::BatchRemovals, defragmentation::Defragmentation, entries::DeletionSlices,
    hashes::HashQueue, metrics::ApplierMetrics, pacing::ReadPacer, ranges::RangeScheduler,
    reads::ReadsInFlight, step_budget::StepBudget, waiting_reads::WaitingReads,
};
use super::{
    NodeConfig,
    log_bytes::LogBytes,
    mail::{ApplierInput, ConsensusInput, FrontendInput, LocalRead, Mail, PeersInput, RaftStatus},
    query,
    reconfigure::{MembershipChange, ReconfigureRules},
    ticket::{TicketOwner, Tickets},
};
use crate::{
    apply::{StateMachine, read_limits::is_counted_txn, split_error},
    backend::Backend,
    bound,
    kernel::{
        ApiError, BackendSize, CallId, Context, DiskError, DiskOp, DiskOutcome, Effect, Fault,
        Instant, LeaseId, LogIndex, MemberId, Request, RequestId, Response, SnapshotId, Term,
        Ticket,
    },
    lease::{Incarnation, Renewal},
    mutant,
    raft::{Entry, SnapshotMeta},
};

/// Returns true if a range can be large: it covers more than one key and returns records.
fn may_be_large_range(request: &RangeRequest) -> bool {
    !request.range_end.is_empty() && !request.count_only
}

/// Maximum number of commits in progress. Further changes collect in the open batch.
const COMMITS_INFLIGHT_MAX: usize = 2;

/// The actor that owns the state machine.
#[derive(Debug)]
pub struct Applier<B: Backend> {
    machine: StateMachine<B>,
    member: MemberId,
    /// First request id of this run of the member.
    first_request: RequestId,
    tickets: Tickets,
    settings: ApplierSettings,
    /// Commits in progress, oldest first.
    commits: VecDeque<BatchCommit>,
    /// Number of batches committed since boot.
    batch_count: u64,
    /// Position of the backend once its queue has run all operations so far.
    queued_meta: SnapshotMeta,
    /// Revision up to which the backend is known to contain all records.
    committed_revision: i64,
    removals: BatchRemovals,
    /// Latest time at which the open batch is committed.
    commit_at: Option<Instant>,
    waiting_reads: WaitingReads,
    step_budget: StepBudget,
    /// The snapshot that is being installed.
    install: Option<SnapshotInstall>,
    /// Entries committed during the installation.
    deferred_entries: VecDeque<Entry>,
    slices: DeletionSlices,
    defragmentation: Defragmentation,
    compaction_at: Option<Instant>,
    /// Revision of the latest compaction whose last removals are in the open batch.
    compaction_done: Option<i64>,
    hashes: HashQueue,
    checkpoints: samples::Checkpoints,
    ranges: RangeScheduler,
    reads: ReadsInFlight,
    pacer: ReadPacer,
    size: BackendSize,
    /// Index of the latest snapshot offered to the log.
    snapshot_at: LogIndex,
    log_bytes: LogBytes,
    committed: LogIndex,
    /// Bytes of the committed entries that wait for an installation or a deletion.
    unapplied_bytes: usize,
    /// Bytes of the entries that were applied to the open batch.
    open_entry_bytes: usize,
    /// Keep-alives of leases that have expired and are not revoked yet.
    expired_keep_alives: Vec<(CallId, Incarnation)>,
    /// Whether an entry has changed leases since the last retry of `expired_keep_alives`.
    has_lease_changes: bool,
    /// Term of the last applied entry.
    term: Term,
    metrics: ApplierMetrics,
    /// Whether a fault has interrupted the state machine. The host halts at the end of the step.
    has_failed: bool,
}

/// A batch that is being committed to the backend.
#[derive(Debug)]
struct BatchCommit {
    ticket: Ticket,
    /// Position of the log that the backend contains after this commit.
    meta: SnapshotMeta,
    /// Revision of the latest compaction whose last removals are in the batch.
    compaction_done: Option<i64>,
    /// Revision of the store after the batch.
    revision: i64,
    /// Number of bytes written by the batch.
    bytes: usize,
    /// Bytes of the entries that were applied to the batch.
    entry_bytes: usize,
    started_at: Instant,
}

#[derive(Debug)]
struct ApplierSettings {
    batch_interval: Duration,
    batch_operations_max: usize,
    overlay_bytes_max: usize,
    compaction_slice: usize,
    compaction_pause: Duration,
    snapshot_count: u64,
    catchup_entries: u64,
    version: String,
    quota_bytes: i64,
    rules: ReconfigureRules,
}

#[derive(Debug)]
struct SnapshotInstall {
    id: SnapshotId,
    meta: SnapshotMeta,
    ticket: Option<Ticket>,
}

impl<B: Backend> Applier<B> {
    /// Creates the actor around a loaded state machine.
    pub fn new(machine: StateMachine<B>, size: BackendSize, config: &NodeConfig) -> Self {
        let applied = machine.applied_index();
        let compaction_at = machine
            .store()
            .compaction_running()
            .then_some(Instant::ZERO);
        let committed_revision = match machine.view().overlay_bytes() {
            0 => machine.store().revision(),
            _ => 0,
        };
        Self {
            metrics: ApplierMetrics::new(&machine, config.slow_apply),
            queued_meta: machine.snapshot_meta(),
            machine,
            member: config.member,
            first_request: RequestId::ZERO,
            tickets: Tickets::new(TicketOwner::Applier),
            settings: ApplierSettings {
                batch_interval: config.batch_interval,
                batch_operations_max: config.batch_operations_max,
                overlay_bytes_max: config.admission.overlay_bytes_max,
                compaction_slice: config.compaction_slice,
                compaction_pause: config.compaction_pause,
                snapshot_count: config.snapshot_count,
                catchup_entries: config.catchup_entries,
                version: config.version.clone(),
                quota_bytes: config.quota_bytes,
                rules: ReconfigureRules::new(config),
            },
            commits: VecDeque::new(),
            batch_count: 0,
            committed_revision,
            removals: BatchRemovals::default(),
            commit_at: None,
            waiting_reads: WaitingReads::default(),
            step_budget: StepBudget::default(),
            install: None,
            deferred_entries: VecDeque::new(),
            slices: DeletionSlices::new(),
            defragmentation: Defragmentation::new(config.defragment),
            compaction_at,
            compaction_done: None,
            hashes: HashQueue::default(),
            checkpoints: samples::Checkpoints::default(),
            reads: ReadsInFlight::default(),
            pacer: ReadPacer::default(),
            ranges: RangeScheduler::new(config.range_first, config.range_part),
            size,
            snapshot_at: applied,
            log_bytes: LogBytes::default(),
            committed: applied,
            unapplied_bytes: 0,
            open_entry_bytes: 0,
            expired_keep_alives: Vec::new(),
            has_lease_changes: false,
            term: Term::ZERO,
            has_failed: false,
        }
    }

    /// Sets the state of the log at boot: the index of its snapshot record, and its size.
    pub fn with_log(mut self, snapshot_at: LogIndex, bytes: LogBytes) -> Self {
        (self.snapshot_at, self.log_bytes) = (snapshot_at, bytes);
        self
    }

    /// Sets the first request id of this run. Entries of earlier runs have no callers.
    pub fn with_first_request(mut self, first_request: RequestId) -> Self {
        self.first_request = first_request;
        self
    }

    /// Returns the state machine, read-only.
    pub fn machine(&self) -> &StateMachine<B> {
        &self.machine
    }

    /// Returns the state machine for updates of the leader's lease clock. Callers must not change
    /// replicated state.
    pub fn machine_mut(&mut self) -> &mut StateMachine<B> {
        &mut self.machine
    }

    /// Handles one input.
    pub fn on_input(&mut self, input: ApplierInput, cx: &mut Context<'_, Mail>) {
        let outcome = match input {
            _ if self.has_failed => return,
            input if self.must_hold(&input) => return self.hold(input, cx.now),
            ApplierInput::Apply(entries) => self.on_apply(entries, cx),
            ApplierInput::Read { index, calls } => self.on_read(index, calls, cx),
            ApplierInput::Status { call, raft } => {
                self.on_status(call, raft, cx);
                Ok(())
            }
            ApplierInput::Snapshot { id } => self.on_snapshot(id, cx),
            ApplierInput::Install { id, meta } => {
                self.install = Some(SnapshotInstall {
                    id,
                    meta,
                    ticket: None,
                });
                self.cut(cx);
                self.maybe_install(cx);
                Ok(())
            }
            ApplierInput::Defragment { call } => {
                self.on_defragment(call, cx);
                Ok(())
            }
            ApplierInput::Done { ticket, outcome } => self.on_done(ticket, outcome, cx),
            ApplierInput::CallEnded { call } => {
                self.on_call_ended(call, cx);
                Ok(())
            }
            ApplierInput::Reconfigure(validation) => {
                let call = validation.call;
                let rules = &self.settings.rules;
                let outcome = rules.validate(validation, self.machine.cluster(), cx.now, cx.wall);
                cx.send(Mail::Frontend(FrontendInput::Reconfigured {
                    call,
                    outcome,
                }));
                Ok(())
            }
            ApplierInput::FinishReset { call, reset } => {
                let renewal = self.machine.lessor_mut().finish_reset(reset, cx.now);
                self.on_renewal(call, reset.lease().id.get(), renewal, cx);
                Ok(())
            }
        };
        if let Err(fault) = outcome {
            self.has_failed = true;
            cx.emit(Effect::Halt(fault));
        }
    }

    fn send_member_set(&self, cx: &mut Context<'_, Mail>) {
        let cluster = self.machine.cluster();
        cx.send(Mail::Peers(PeersInput::Members {
            members: self.machine.addresses(),
            removed: cluster.acknowledged().collect(),
        }));
        let removal = cluster.unacknowledged();
        cx.send(Mail::Consensus(ConsensusInput::UnacknowledgedRemoval {
            removal,
        }));
        if cluster.is_removed(self.member) {
            cx.send(Mail::Frontend(FrontendInput::Removed { told: false }));
        }
    }

    // ---- reads ----

    fn on_read(
        &mut self,
        index: LogIndex,
        calls: Vec<LocalRead>,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let is_behind = index > self.machine.applied_index();
        let is_busy = self.install.is_some() || self.is_paused();
        if (is_behind && !mutant!("read-before-applied")) || is_busy {
            self.waiting_reads.push(index, calls);
            return Ok(());
        }
        self.read_all(calls, cx)
    }

    fn run_ready_reads(&mut self, cx: &mut Context<'_, Mail>) -> Result<(), Fault> {
        while let Some(reads) = self.waiting_reads.pop_ready(self.machine.applied_index()) {
            self.read_all(reads, cx)?;
        }
        Ok(())
    }

    fn read(&mut self, read: LocalRead, cx: &mut Context<'_, Mail>) -> Result<(), Fault> {
        let LocalRead {
            call,
            identity,
            request,
        } = read;
        if let Err(error) = self.machine.admits(&identity, &request) {
            let result = Err(error);
            cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
            return Ok(());
        }
        if let Request::RangeChunk(chunk) = &request {
            self.count_stream(chunk);
        }
        let is_range = matches!(request, Request::Range(_) | Request::RangeChunk(_));
        let result = match request {
            Request::HashKv(request) => {
                self.hashes.push(call, Some(request.revision), cx.now);
                return Ok(());
            }
            Request::Hash(_) => {
                self.hashes.push(call, None, cx.now);
                return Ok(());
            }
            Request::LeaseKeepAlive(request) => {
                self.on_keep_alive(call, request.id, cx);
                return Ok(());
            }
            Request::Downgrade(request) => {
                self.on_downgrade(call, request, cx);
                return Ok(());
            }
            Request::MemberAdd(_)
            | Request::MemberRemove(_)
            | Request::MemberUpdate(_)
            | Request::MemberPromote(_) => {
                let change = MembershipChange::from_request(request);
                cx.send(Mail::Frontend(FrontendInput::Reconfigure { call, change }));
                return Ok(());
            }
            Request::Range(request) if may_be_large_range(&request) => {
                return self.start_range(call, identity, request, cx);
            }
            Request::RangeChunk(chunk) if !chunk.request.count_only => {
                return self.start_chunk(call, identity, chunk, cx);
            }
            Request::Txn(request) if is_counted_txn(&request) => {
                return self.start_txn(call, identity, request, cx);
            }
            Request::Txn(request) => self.machine.read_txn(&request),
            request => query::serve(&self.machine, request, cx.now),
        };
        self.reply_to_read(call, split_error(result)?, is_range, cx);
        Ok(())
    }

    /// Counts and sends the result of a read that this step has served.
    fn reply_to_read(
        &mut self,
        call: CallId,
        result: Result<Response, ApiError>,
        is_range: bool,
        cx: &mut Context<'_, Mail>,
    ) {
        let bytes = result.as_ref().map_or(0, Response::payload_bytes);
        self.step_budget.count(bytes, cx.now);
        self.metrics.on_read(&result, is_range);
        cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
    }

    fn on_status(&mut self, call: CallId, raft: RaftStatus, cx: &mut Context<'_, Mail>) {
        let inputs = query::StatusInputs {
            raft,
            size: self.size,
            version: &self.settings.version,
            quota_bytes: self.settings.quota_bytes,
        };
        let response = Response::Status(query::status(&self.machine, &inputs));
        cx.send(Mail::Frontend(FrontendInput::Answer {
            call,
            result: Ok(response),
        }));
    }

    fn on_keep_alive(&mut self, call: CallId, id: i64, cx: &mut Context<'_, Mail>) {
        let renewal = self.machine.lessor_mut().renew(LeaseId::new(id), cx.now);
        self.on_renewal(call, id, renewal, cx);
    }

    fn on_renewal(
        &mut self,
        call: CallId,
        id: i64,
        renewal: Result<Renewal, ApiError>,
        cx: &mut Context<'_, Mail>,
    ) {
        let header = crate::apply::kv::header(self.machine.store().revision());
        let reply = |ttl| Response::LeaseKeepAlive(LeaseKeepAliveResponse { header, id, ttl });
        let result = match renewal {
            Ok(Renewal::Renewed { ttl }) => {
                self.metrics.on_renewed();
                Ok(reply(ttl))
            }
            Ok(Renewal::ResetFirst(reset)) => {
                cx.send(Mail::Frontend(FrontendInput::ResetLease { call, reset }));
                return;
            }
            // The response waits until the lease is revoked and its keys are deleted.
            Ok(Renewal::Expired) => {
                let lease = self.machine.lessor().incarnation(LeaseId::new(id));
                let lease = lease.expect("an expired lease exists until its revoke");
                self.expired_keep_alives.push((call, lease));
                return;
            }
            // As in etcd, a missing lease is reported with a TTL of 0.
            Err(ApiError::LeaseNotFound) => {
                Ok(reply(i64::from(mutant!("keep-alive-of-a-gone-lease"))))
            }
            Err(error) => Err(error),
        };
        cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
    }

    /// Responds to waiting keep-alives whose lease has been revoked, or extended after a stall.
    pub(super) fn retry_expired_keep_alives(&mut self, cx: &mut Context<'_, Mail>) {
        for (call, lease) in std::mem::take(&mut self.expired_keep_alives) {
            let (lessor, id) = (self.machine.lessor(), lease.id.get());
            // A later entry may have granted the id again.
            match lessor.leads() && lessor.incarnation(lease.id) != Some(lease) {
                true => self.on_renewal(call, id, Err(ApiError::LeaseNotFound), cx),
                false => self.on_keep_alive(call, id, cx),
            }
        }
    }

    // ---- batches ----

    fn commit_or_schedule_batch(&mut self, cx: &mut Context<'_, Mail>) {
        let (operations, bytes) = self.machine.view().open_size();
        // The log keeps an entry until its batch is committed, even if it writes nothing.
        let full = operations >= self.settings.batch_operations_max
            || bytes.max(self.open_entry_bytes) >= bound!(limits::BATCH_BYTES_MAX);
        if full && self.commits.len() < COMMITS_INFLIGHT_MAX {
            self.cut(cx);
        } else if full {
            // Admission may reject all further writes until this batch is committed.
            self.commit_at = Some(cx.now);
        } else {
            let commit_at = cx.now.after(self.settings.batch_interval);
            self.commit_at.get_or_insert(commit_at);
        }
        self.report_load(cx);
    }

    fn cut(&mut self, cx: &mut Context<'_, Mail>) {
        self.commit_at = None;
        self.removals.quarters = 0;
        let entry_bytes = std::mem::take(&mut self.open_entry_bytes);
        let meta = self.machine.snapshot_meta();
        if let Some(batch) = self.machine.cut() {
            let ticket = self.tickets.issue();
            self.batch_count += 1;
            self.queued_meta.clone_from(&meta);
            self.commits.push_back(BatchCommit {
                ticket,
                meta,
                compaction_done: self.compaction_done.take(),
                revision: self.machine.store().revision(),
                bytes: batch.bytes,
                entry_bytes,
                started_at: cx.now,
            });
            cx.emit(Effect::Disk {
                ticket,
                op: DiskOp::Commit { batch },
            });
        }
    }

    fn on_done(
        &mut self,
        ticket: Ticket,
        outcome: Result<DiskOutcome, DiskError>,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        if self.reads.contains(ticket) {
            return self.on_read_done(ticket, outcome, cx);
        }
        if self.on_defragmentation_done(ticket, &outcome, cx)? {
            return Ok(());
        }
        if let DiskOutcome::Backend(size) = outcome?
            && size != BackendSize::default()
        {
            self.size = size;
        }
        if self
            .install
            .as_ref()
            .is_some_and(|install| install.ticket == Some(ticket))
        {
            return self.on_installed(cx);
        }
        let commit = self
            .commits
            .pop_front()
            .expect("completion of an unknown commit");
        assert_eq!(commit.ticket, ticket, "commits complete in order");
        self.machine.committed()?;
        self.committed_revision = commit.revision;
        self.sample_checkpoint();
        self.removals
            .on_committed(cx.now.since(commit.started_at), cx.now);
        self.defragmentation.waste.on_written(commit.bytes);
        self.update_required_defragmentation();
        self.defragmentation.waste.update(self.size, cx.now);
        self.after_commit(commit, cx);
        self.maybe_install(cx);
        if self.commit_at.is_some_and(|commit_at| commit_at <= cx.now) {
            self.commit_or_schedule_batch(cx);
        }
        Ok(())
    }

    fn after_commit(&mut self, commit: BatchCommit, cx: &mut Context<'_, Mail>) {
        if let Some(revision) = commit.compaction_done {
            let current = self.machine.store().revision();
            cx.send(Mail::Frontend(FrontendInput::CompactionDone {
                revision,
                current,
            }));
        }
        self.request_log_compaction(commit.meta, cx);
        self.report_load(cx);
    }

    /// Lets the log discard entries that the backend holds, every `snapshot_count` entries or
    /// earlier if the log is too large.
    fn request_log_compaction(&mut self, meta: SnapshotMeta, cx: &mut Context<'_, Mail>) {
        let index = meta.id.index;
        let entries = self.snapshot_at.distance_to(index);
        let bytes_due = self.log_bytes.is_due();
        if entries == 0 || (entries < self.settings.snapshot_count && !bytes_due) {
            return;
        }
        self.snapshot_at = index;
        // Keeps `catchup_entries` entries for slow members, but limits their total size.
        let by_count = index.back(self.settings.catchup_entries);
        let compact = by_count.max(self.log_bytes.snapshot()).min(index);
        self.log_bytes.compacted(compact);
        cx.send(Mail::Consensus(ConsensusInput::Compact {
            snapshot: meta,
            compact,
        }));
    }

    // ---- timers ----

    /// Returns the time at which `on_deadline` is due.
    pub fn deadline(&self) -> Option<Instant> {
        if self.is_paused() {
            return Some(self.slices.resume_at);
        }
        let hash = self.can_continue_hash().then_some(Instant::ZERO);
        let reads = (self.has_queued_read()).then_some(self.step_budget.delayed_until);
        let commit_at = self
            .commit_at
            .filter(|_| self.commits.len() < COMMITS_INFLIGHT_MAX);
        let compaction = self.slice_at();
        let defragmentation = self.defragmentation.deadline();
        let defragmentation = defragmentation.filter(|_| self.install.is_none());
        [hash, reads, commit_at, compaction, defragmentation]
            .into_iter()
            .flatten()
            .min()
    }

    /// Commits the open batch if it is due, serves queued reads, and continues hashing, compaction
    /// and defragmentation.
    pub fn on_deadline(&mut self, cx: &mut Context<'_, Mail>) {
        self.resume(cx);
        if self.machine.has_unfinished_entry() || self.has_failed {
            return;
        }
        self.continue_defragmentation(cx);
        let outcome = self
            .continue_hash(cx)
            .and_then(|()| self.serve_queued_reads(cx))
            .and_then(|()| self.compaction_slice(cx));
        if let Err(fault) = outcome {
            self.has_failed = true;
            cx.emit(Effect::Halt(fault));
            return;
        }
        if self.commit_at.is_some_and(|commit_at| commit_at <= cx.now)
            && self.commits.len() < COMMITS_INFLIGHT_MAX
        {
            self.cut(cx);
        }
    }

    /// Returns true if the backend has all applied entries, and no read or maintenance is open.
    pub(super) fn is_idle(&self) -> bool {
        let is_stored = self.commits.is_empty()
            && self.commit_at.is_none()
            && self.open_entry_bytes + self.machine.view().overlay_bytes() == 0;
        let has_reads = self.waiting_reads.first_index().is_some()
            || self.has_queued_read()
            || self.reads.len() > 0
            || !self.expired_keep_alives.is_empty();
        let is_compacted = self.compaction_at.is_none()
            && self.compaction_done.is_none()
            && !self.machine.store().compaction_running();
        is_stored
            && !has_reads
            && is_compacted
            && self.install.is_none()
            && self.ranges.is_idle()
            && self.hashes.is_idle()
            && self.defragmentation.is_idle()
    }

    /// Asserts every invariant.
    pub fn check(&self) {
        self.check_reads();
        assert!(
            self.is_paused() || self.has_failed || !self.machine.has_unfinished_entry(),
            "an unfinished entry is not continued"
        );
        assert!(
            self.waiting_reads.first_index().is_none_or(|index| {
                index > self.machine.applied_index() || self.install.is_some() || self.is_paused()
            }),
            "a read waits for an index that is applied"
        );
        let revisions = self.commits.iter().map(|commit| commit.revision);
        let revisions = [self.committed_revision].into_iter().chain(revisions);
        assert!(
            revisions
                .chain([self.machine.store().revision()])
                .is_sorted(),
            "the revisions of the batches do not ascend to the current one"
        );
        assert!(
            self.deferred_entries.is_empty() || self.install.is_some(),
            "entries are held although nothing is being installed"
        );
        assert!(
            self.unapplied_bytes == 0 || self.holds_entries() || self.has_failed,
            "bytes count as unapplied although no entry waits"
        );
    }
}
