//! The actor around the raft core. It passes ticks, messages and proposals to raft, and converts
//! raft's output into mail.
//!
//! Inputs: `ConsensusInput`. Timers: one tick per heartbeat interval, and the slots of a failover.
//! Invariants: raft's own (`Raft::check`), and `applied <= min(committed, durable)`.
//!
//! Output is taken once the mailbox is empty. All input of one step therefore results in one
//! append, one message per peer and one write to the log.

mod lag;
mod retention;
mod stall;
mod succession;
mod transfers;

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;

pub use self::stall::DiskStalls;
use fated_proto::fated::command::{ConfChangeCommand, MembersSettled, command::Body};
use prost::Message;

use self::{
    lag::LogLag, retention::LogRetention, stall::TransfereeSearch, succession::Succession,
    transfers::LeaderTransfer,
};
use super::{
    NodeConfig, force_new_cluster,
    mail::{
        Append, ApplierInput, ConsensusInput, FrontendInput, IntegrityInput, JournalInput,
        LeasesInput, Mail, MaintenanceInput, PeersInput, RaftStatus, SnapshotsInput, TokensInput,
        WatchesInput, encode_command,
    },
    reconfigure::is_outdated_change,
};
use crate::{
    apply::decode_command,
    kernel::{
        ApiError, Context, Effect, Instant, LogIndex, MemberId, RequestId, SnapshotId, Term,
        effect::{Caller, LogLevel, LogLine},
    },
    mutant,
    raft::{self, EntryKind, ProposeError, Raft, Role, RoleChange},
};

/// Number of snapshots that are requested before the first commit until that causes a warning. A
/// leader with a filled majority commits within a few heartbeats.
const EARLY_SNAPSHOTS_MAX: u64 = 50;

/// The actor around the raft core.
#[derive(Debug)]
pub struct Consensus {
    raft: Raft,
    heartbeat: Duration,
    election: Duration,
    next_tick: Instant,
    late_heartbeats: u64,
    /// Number of snapshots that were not sent, because no entry was applied.
    early_snapshots: u64,
    /// `MoveLeader` calls that wait for the next leader, in the order of their deadlines.
    transfers: VecDeque<LeaderTransfer>,
    /// Snapshot accepted by raft and not yet recorded in the log.
    restored_snapshot: Option<SnapshotId>,
    reported_role: Option<RoleChange>,
    /// Latest member removal that the remaining members may not have committed durably.
    unacknowledged_removal: Option<LogIndex>,
    /// Term and removal index for which the leader last proposed `MembersSettled`.
    settlement_proposal: Option<(Term, LogIndex)>,
    /// Configuration change that forces a new cluster. Proposed once this member is leader.
    new_cluster: Option<Bytes>,
    /// Learner status last sent to the frontend.
    reported_learner: Option<bool>,
    /// Search for a leadership transferee. Set while this leader's disk is stalled or too slow.
    search: Option<TransfereeSearch>,
    lag: LogLag,
    retention: LogRetention,
    succession: Succession,
}

impl Consensus {
    /// Creates the actor around a raft core.
    pub fn new(raft: Raft, config: &NodeConfig) -> Self {
        let new_cluster = raft
            .is_forced()
            .then(|| force_new_cluster::proposal(raft.id()));
        Self {
            raft,
            heartbeat: config.heartbeat,
            election: config.election,
            next_tick: Instant::ZERO,
            late_heartbeats: 0,
            early_snapshots: 0,
            transfers: VecDeque::new(),
            restored_snapshot: None,
            reported_role: None,
            unacknowledged_removal: None,
            settlement_proposal: None,
            new_cluster,
            reported_learner: None,
            search: None,
            lag: LogLag::new(config.election / 2),
            retention: LogRetention::default(),
            succession: Succession::default(),
        }
    }

    /// Returns the raft core, read-only.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Returns the raft core for the refill actor.
    pub(super) fn raft_mut(&mut self) -> &mut Raft {
        &mut self.raft
    }

    /// Sets the used bytes of the store, which scale the log that is kept for a snapshot.
    pub(super) fn set_store_bytes(&mut self, bytes: u64) {
        self.retention.store_bytes = bytes;
    }

    /// Raises the limit of the log that is kept for a snapshot to `bytes`.
    pub(super) fn keep_log_for_transfers(&mut self, bytes: u64) {
        self.retention.configured_bytes = bytes;
    }

    /// Reports the sender of a snapshot chunk or acknowledgment to raft as active.
    pub(super) fn on_snapshots_input(&mut self, input: &SnapshotsInput) {
        let (from, term) = if let SnapshotsInput::Chunk { from, chunk } = input {
            (*from, chunk.term)
        } else if let SnapshotsInput::Ack { from, ack } = input {
            (*from, ack.term)
        } else {
            return;
        };
        self.raft.report_snapshot_traffic(from, Term::new(term));
    }

    /// Returns the latest member removal that no quorum has acknowledged.
    pub(super) fn unacknowledged_removal(&self) -> Option<LogIndex> {
        self.unacknowledged_removal
    }

    /// Returns the number of heartbeat rounds since boot that a busy event loop delayed by more
    /// than one interval.
    pub fn late_heartbeats(&self) -> u64 {
        self.late_heartbeats
    }

    /// Returns raft's current term, leader, commit index and learner status.
    pub fn status(&self) -> RaftStatus {
        RaftStatus {
            term: self.raft.term(),
            leader: self.raft.leader(),
            committed: self.raft.committed(),
            is_learner: self.raft.is_learner(),
        }
    }

    /// Starts the tick timer. A single voter campaigns at once instead of waiting for an election
    /// timeout.
    pub fn start(&mut self, advance_ticks: u32, cx: &mut Context<'_, Mail>) {
        self.next_tick = cx.now.after(self.heartbeat);
        self.report_learner_role(cx);
        // Raft reports only changes, and responses need the stored term before the first one.
        let role = self.raft.current_role();
        cx.send(Mail::Frontend(FrontendInput::Role(role)));
        cx.send(Mail::Watches(WatchesInput::Role(role)));
        for _ in 0..advance_ticks {
            self.raft.tick();
        }
        let conf = self.raft.conf_state();
        if conf.voters.len() == 1 && conf.voters_outgoing.is_empty() && !self.raft.is_learner() {
            self.raft.campaign();
        }
    }

    /// Handles one input.
    pub fn on_input(&mut self, input: ConsensusInput, cx: &mut Context<'_, Mail>) {
        match input {
            ConsensusInput::Step(mut message) => {
                if let raft::Body::Propose { entries, .. } = &mut message.body {
                    drop_undecodable(entries, message.from, cx);
                    entries.retain(|(kind, data)| !is_outdated_change(*kind, data, &self.raft));
                }
                self.raft.step(message);
            }
            ConsensusInput::Propose {
                request,
                data,
                kind,
            } => self.propose(request, data, kind, cx),
            ConsensusInput::ProposeAsLeader { term, data } => {
                if self.raft.role() == Role::Leader && self.raft.term() == term {
                    // A rejection is ignored because the sender proposes again later.
                    let _ = self.raft.propose(data);
                }
            }
            ConsensusInput::ReadIndex { id } => {
                if self.raft.read_index(id).is_err() {
                    cx.send(Mail::Frontend(FrontendInput::ReadRefused { id }));
                }
            }
            ConsensusInput::Durable(id) => self.raft.on_durable(id),
            ConsensusInput::Applied { index } => self.raft.on_applied(index),
            ConsensusInput::ConfChange(change) => {
                let conf_state = self.raft.apply_conf_change(&change);
                if change.forces_new_cluster() {
                    cx.send(Mail::Frontend(FrontendInput::NewClusterForced));
                }
                self.report_learner_role(cx);
                cx.send(Mail::Integrity(IntegrityInput::Voters(conf_state)));
            }
            ConsensusInput::UnacknowledgedRemoval { removal } => {
                self.unacknowledged_removal = removal
            }
            ConsensusInput::HandOver => self.transfer_before_stop(cx),
            ConsensusInput::Compact { snapshot, compact } => self.compact(snapshot, compact, cx),
            ConsensusInput::Restore {
                snapshot,
                meta,
                from,
                term,
            } => {
                if self.raft.restore(meta, from, term) {
                    self.restored_snapshot = Some(snapshot);
                    cx.send(Mail::Frontend(FrontendInput::SnapshotAccepted));
                } else {
                    cx.send(Mail::Snapshots(SnapshotsInput::Stale { snapshot }));
                }
            }
            ConsensusInput::Unreachable { peer } => self.raft.report_unreachable(peer),
            ConsensusInput::PeerGone { peer } => self.on_peer_gone(peer, cx),
            ConsensusInput::PeerStarted { peer, term } => self.on_peer_started(peer, term, cx),
            ConsensusInput::SnapshotDone { peer, index, ok } => {
                self.raft.report_snapshot(peer, index, ok);
            }
            ConsensusInput::Status { call } => {
                let raft = self.status();
                cx.send(Mail::Applier(ApplierInput::Status { call, raft }));
            }
            ConsensusInput::MoveLeader { call, to } => self.move_leader(call, to, cx),
            ConsensusInput::Reconfigure(mut pending) => {
                if self.raft.role() == Role::Leader {
                    let progress = self.raft.progress().map(|(id, view)| (id, view.matched));
                    pending.matched = Some(progress.collect());
                    let probed = self.raft.progress().filter(|(_, view)| {
                        view.learner && view.state != raft::ProgressState::Replicate
                    });
                    pending.probed_learners = probed.map(|(id, _)| id).collect();
                }
                cx.send(Mail::Applier(ApplierInput::Reconfigure(pending)));
            }
        }
    }

    fn propose(
        &mut self,
        request: RequestId,
        data: Bytes,
        kind: EntryKind,
        cx: &mut Context<'_, Mail>,
    ) {
        let outcome = match kind {
            // The frontend validates the change again.
            _ if is_outdated_change(kind, &data, &self.raft) => Err(ProposeError::Changing),
            EntryKind::ConfChange => self.raft.propose_conf_change(data.clone()),
            EntryKind::Normal => self.raft.propose(data.clone()),
            EntryKind::Auth => self.raft.propose_auth(data.clone()),
        };
        if let Err(error) = outcome {
            let error = match error {
                ProposeError::NoLeader => ApiError::NoLeader,
                ProposeError::Transferring => ApiError::LeaderChanged,
                ProposeError::Overloaded => ApiError::TooManyRequests,
                ProposeError::Changing => ApiError::Unhealthy,
            };
            cx.send(Mail::Frontend(FrontendInput::Refused {
                request,
                data,
                kind,
                error,
            }));
        }
    }

    fn report_learner_role(&mut self, cx: &mut Context<'_, Mail>) {
        let learner = self.raft.is_learner();
        let before = self.reported_learner.replace(learner);
        if before != Some(learner) {
            cx.send(Mail::Frontend(FrontendInput::Learner(learner)));
        }
        if before == Some(true) && self.raft.conf_state().is_voter(self.raft.id()) {
            cx.emit(Effect::Log(LogLine {
                level: LogLevel::Info,
                caller: Caller::here(),
                message: "this member was promoted to a voter".to_owned(),
                fields: Vec::new(),
            }));
        }
    }

    /// Records a snapshot of the backend in the log and discards the log entries before it.
    fn compact(
        &mut self,
        snapshot: raft::SnapshotMeta,
        compact: LogIndex,
        cx: &mut Context<'_, Mail>,
    ) {
        // A backend commit that started before a snapshot was received may end after it. The log
        // then already starts behind that snapshot, and the snapshot record must not move
        // backwards.
        if snapshot.id.index < self.raft.first().index {
            return;
        }
        let compact = compact.min(self.raft.applied());
        // etcd's texts. Its test suites and operators match them.
        log_index(
            "saved snapshot to disk",
            "snapshot-index",
            snapshot.id.index,
            cx,
        );
        if compact > self.raft.first().index {
            let index = self.retention.compact_index(&self.raft, compact, cx);
            self.raft.compact(index);
            let message = if index < compact {
                "skip compaction since there is an inflight snapshot"
            } else {
                "compacted Raft logs"
            };
            log_index(message, "compact-index", compact, cx);
        }
        cx.send(Mail::Journal(JournalInput::Snapshot {
            meta: snapshot,
            keep_after: self.raft.first().index,
            then: Vec::new(),
        }));
    }

    /// Returns the time of the next tick, failover slot or attempt to find a transferee.
    pub fn deadline(&self) -> Option<Instant> {
        let retry_at = self.search.as_ref().and_then(|search| search.retry_at);
        let deadlines = [Some(self.next_tick), self.succession.next_slot, retry_at];
        deadlines.into_iter().flatten().min()
    }

    /// Ticks raft once, even after a long stall. Time in which this member could not send
    /// heartbeats must not count towards the timeouts of the others.
    pub fn on_deadline(&mut self, disk: DiskStalls, cx: &mut Context<'_, Mail>) {
        self.continue_failover(cx.now);
        if cx.now < self.next_tick {
            return;
        }
        let late = cx.now.since(self.next_tick) > self.heartbeat;
        self.late_heartbeats += u64::from(late && self.raft.role() == Role::Leader);
        self.next_tick = cx.now.after(self.heartbeat);
        self.tick_raft(disk, cx.now);
        self.check_disk_stall(disk, cx);
        cx.send(Mail::Integrity(IntegrityInput::Tick));
        let silent = self.inactive_members();
        cx.send(Mail::Maintenance(MaintenanceInput::Tick { silent }));
        self.retry_transfer(cx.now);
        self.expire_transfers(cx);
    }

    /// Returns the time one election timeout before `now` if this leader has lacked the replies of
    /// a quorum for at least that long.
    pub(super) fn quorum_delayed_since(&self, now: Instant) -> Option<Instant> {
        let uptime = now.since(Instant::ZERO);
        let since = Instant::ZERO.after(uptime.saturating_sub(self.election));
        self.raft.is_quorum_delayed().then_some(since)
    }

    /// Returns the members that did not respond to this leader since its last quorum check. Empty
    /// on other members.
    fn inactive_members(&self) -> BTreeSet<MemberId> {
        if self.raft.role() != Role::Leader {
            return BTreeSet::new();
        }
        let own_id = self.raft.id();
        let progress = self.raft.progress();
        progress
            .filter(|(id, view)| *id != own_id && !view.recent_active)
            .map(|(id, _)| id)
            .collect()
    }

    /// Converts raft's output into mail. Called when the mailbox is empty. Returns true if there
    /// was any output.
    pub fn flush(&mut self, cx: &mut Context<'_, Mail>) -> bool {
        self.propose_new_cluster();
        self.propose_members_settled();
        self.update_lag(cx.now);
        self.continue_search(cx);
        if !self.raft.has_output() {
            return false;
        }
        let mut output = self.raft.take_output();
        if let Some(role) = output.role.take() {
            self.on_role(role, cx);
        }
        for message in output.messages {
            cx.send(Mail::Peers(PeersInput::Raft(message)));
        }
        let mut then: Vec<Mail> = Vec::with_capacity(output.after_append.len() + 1);
        for message in output.after_append {
            let mail = Mail::Peers(PeersInput::Raft(message));
            match mutant!("ack-before-sync") {
                true => cx.send(mail),
                false => then.push(mail),
            }
        }
        if let Some(meta) = output.install {
            self.report_learner_role(cx);
            let snapshot = self
                .restored_snapshot
                .take()
                .expect("raft installs only a restored snapshot");
            let keep_after = meta.id.index;
            let install = ApplierInput::Install {
                id: snapshot,
                meta: meta.clone(),
            };
            cx.send(Mail::Integrity(IntegrityInput::Voters(
                meta.conf_state.clone(),
            )));
            then.push(Mail::Consensus(ConsensusInput::Durable(meta.id)));
            cx.send(Mail::Journal(JournalInput::Snapshot {
                meta,
                keep_after,
                then: vec![Mail::Applier(install)],
            }));
        }
        if let Some(last) = output.append.last() {
            then.push(Mail::Consensus(ConsensusInput::Durable(last.id)));
        }
        if !output.append.is_empty() || output.hard_state.is_some() || !then.is_empty() {
            cx.send(Mail::Journal(JournalInput::Append(Append {
                entries: output.append,
                hard_state: output.hard_state,
                then,
            })));
        }
        if !output.apply.is_empty() {
            cx.send(Mail::Applier(ApplierInput::Apply(output.apply)));
        }
        for state in output.read_states {
            let (id, index) = (state.id, state.index);
            cx.send(Mail::Frontend(FrontendInput::ReadState { id, index }));
        }
        for peer in output.snapshot_wanted {
            self.start_snapshot(peer, cx);
        }
        true
    }

    /// Starts a transfer, unless no entry is applied: its receiver would reject such a snapshot.
    /// Raft then requests it again after the next heartbeat.
    fn start_snapshot(&mut self, peer: MemberId, cx: &mut Context<'_, Mail>) {
        let (applied, term) = (self.raft.applied(), self.raft.term());
        if !applied.is_zero() {
            self.retention.on_snapshot(peer, applied);
            return cx.send(Mail::Snapshots(SnapshotsInput::Wanted { peer, term }));
        }
        self.raft.report_snapshot(peer, applied, false);
        self.early_snapshots += 1;
        if self.early_snapshots == EARLY_SNAPSHOTS_MAX {
            let message = "cannot fill an empty member before a majority has the data; after a \
                           restore, stop the empty members and restore them too";
            cx.emit(Effect::Log(LogLine {
                level: LogLevel::Warn,
                caller: Caller::here(),
                message: message.to_owned(),
                fields: vec![("remote-peer-id", format!("{:x}", peer.get()))],
            }));
        }
    }

    /// Proposes a `MembersSettled` entry after a member removal.
    ///
    /// A removal takes effect when it is applied, but a member may lose the commit index in a power
    /// failure and then count the removed member as a voter again. Every member writes the new
    /// entry together with a commit index behind the removal. Once a majority of the remaining
    /// members has written it, they never need the removed member again. Only then is the removal
    /// reported as complete.
    fn propose_members_settled(&mut self) {
        let Some(removal) = self.unacknowledged_removal else {
            return;
        };
        let pending = Some((self.raft.term(), removal));
        if self.raft.role() != Role::Leader || self.settlement_proposal == pending {
            return;
        }
        let index = removal.get();
        let body = Body::MembersSettled(MembersSettled { index });
        let data = encode_command(RequestId::ZERO, self.raft.id(), body);
        if self.raft.propose(data).is_ok() {
            self.settlement_proposal = pending;
        }
    }

    /// Proposes the new cluster configuration once all earlier configuration changes are applied,
    /// so that it overrides them.
    fn propose_new_cluster(&mut self) {
        let is_leader = self.raft.role() == Role::Leader && !self.raft.is_changing();
        if let Some(data) = self.new_cluster.take_if(|_| is_leader)
            && self.raft.propose_conf_change(data.clone()).is_err()
        {
            self.new_cluster = Some(data);
        }
    }

    fn on_role(&mut self, role: RoleChange, cx: &mut Context<'_, Mail>) {
        let before = self.reported_role.replace(role);
        if before.map(|before| before.leader) != Some(role.leader) {
            log_leader(before.and_then(|before| before.leader), &role, cx);
        }
        self.complete_transfers(cx);
        cx.send(Mail::Frontend(FrontendInput::Role(role)));
        cx.send(Mail::Leases(LeasesInput::Role(role)));
        cx.send(Mail::Maintenance(MaintenanceInput::Role(role)));
        cx.send(Mail::Tokens(TokensInput::Role(role)));
        cx.send(Mail::Watches(WatchesInput::Role(role)));
        cx.send(Mail::Snapshots(SnapshotsInput::Role(role)));
    }

    /// Returns true if no change of leader and no installation is in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.transfers.is_empty()
            && self.search.is_none()
            && self.succession.next_slot.is_none()
            && self.restored_snapshot.is_none()
            && self.lagging_since().is_none()
    }

    /// Asserts every invariant.
    pub fn check(&self) {
        self.raft.check();
    }
}

/// Removes the forwarded proposals that cannot be decoded. In the log, they would halt every member
/// at each start. For the proposer, they count as lost messages.
fn drop_undecodable(
    proposals: &mut Vec<(EntryKind, Bytes)>,
    from: MemberId,
    cx: &mut Context<'_, Mail>,
) {
    let count = proposals.len();
    proposals.retain(|(kind, data)| match kind {
        EntryKind::Normal | EntryKind::Auth => decode_command(data).is_ok(),
        EntryKind::ConfChange => ConfChangeCommand::decode(data.clone()).is_ok(),
    });
    if proposals.len() < count {
        let message = "dropped a proposal that cannot be decoded; check the memory of its sender";
        cx.emit(Effect::Log(LogLine {
            level: LogLevel::Warn,
            caller: Caller::here(),
            message: message.to_owned(),
            fields: vec![("remote-peer-id", format!("{:x}", from.get()))],
        }));
    }
}

#[track_caller]
fn log_index(message: &str, name: &'static str, index: LogIndex, cx: &mut Context<'_, Mail>) {
    cx.emit(Effect::Log(LogLine {
        level: LogLevel::Info,
        caller: Caller::here(),
        message: message.to_owned(),
        fields: vec![(name, index.to_string())],
    }));
}

fn log_leader(before: Option<MemberId>, role: &RoleChange, cx: &mut Context<'_, Mail>) {
    let message = match (before, role.leader) {
        (_, Some(_)) if role.role == Role::Leader => "became leader",
        (None, Some(_)) => "elected leader",
        (Some(_), Some(_)) => "changed leader",
        (Some(_), None) => "lost leader",
        // A member that never had a leader has lost none.
        (None, None) => return,
    };
    let name = |id: Option<MemberId>| id.map_or(String::new(), |id| format!("{:x}", id.get()));
    cx.emit(Effect::Log(LogLine {
        level: LogLevel::Info,
        caller: Caller::here(),
        message: message.to_owned(),
        fields: vec![
            ("term", role.term.get().to_string()),
            ("leader-member-id", name(role.leader)),
            ("previous-leader-member-id", name(before)),
        ],
    }));
}
