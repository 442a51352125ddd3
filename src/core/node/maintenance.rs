//! The actor that proposes periodic maintenance of the cluster: alarms about space and corruption,
//! automatic compactions, and the cluster version.
//!
//! Inputs: `MaintenanceInput`. Timers: the next sample of the automatic compaction.
//! Invariants: this actor only makes proposals, and changes take effect when the log entry is
//! applied. No call waits for these proposals, so they use request id 0. Each of them may be
//! repeated.

pub(crate) mod compaction;
mod size_compaction;
pub(crate) mod space;

use std::time::Duration;

pub use compaction::AutoCompaction;

use fated_proto::{
    etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest, alarm_request::AlarmAction},
    fated::command::{ClusterVersion, command::Body},
};

use self::{
    compaction::Compactor,
    size_compaction::{HistoryStatus, SizeCompactor},
    space::SpaceMonitor,
};
use super::{
    NodeConfig,
    applier::Applier,
    mail::{ConsensusInput, Mail, MaintenanceInput, encode_command},
};
use crate::{
    backend::Backend,
    kernel::{
        Context, Effect, Instant, MemberId, RequestId, Term,
        effect::{Caller, LogLevel, LogLine},
    },
    membership::{Cluster, version::Version},
    mutant,
    raft::{EntryKind, Role},
};

/// Interval after which a proposal without effect is repeated.
const REPROPOSE_INTERVAL: Duration = Duration::from_secs(1);

/// The actor that proposes periodic maintenance.
#[derive(Debug)]
pub struct Maintenance {
    member: MemberId,
    /// Version of this server.
    version: Option<Version>,
    /// Term in which this member is the leader.
    leader_term: Option<Term>,
    /// Whether this member has caught up with the cluster since its start.
    pub(super) is_serving: bool,
    space: SpaceMonitor,
    compactor: Option<Compactor>,
    size_compactor: Option<SizeCompactor>,
    /// Whether the states of the members differ and no majority has the same state.
    diverged: bool,
    /// Earliest time of the next proposal about corruption. `next_version_at` is the same for the
    /// cluster version.
    next_alarm_at: Instant,
    next_version_at: Instant,
}

impl Maintenance {
    /// Creates the actor in its initial state.
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            member: config.member,
            version: config.version.parse().ok(),
            leader_term: None,
            is_serving: false,
            space: SpaceMonitor::new(config),
            compactor: config.auto_compaction.map(Compactor::new),
            size_compactor: config.size_compaction_keep.map(SizeCompactor::new),
            diverged: false,
            next_alarm_at: Instant::ZERO,
            next_version_at: Instant::ZERO,
        }
    }

    /// Returns the term in which this member is the leader.
    pub(super) fn leader_term(&self) -> Option<Term> {
        self.leader_term
    }

    /// Handles one input.
    pub fn on_input<B: Backend>(
        &mut self,
        input: MaintenanceInput,
        applier: &Applier<B>,
        cx: &mut Context<'_, Mail>,
    ) {
        match input {
            MaintenanceInput::Role(role) => {
                self.leader_term = (role.role == Role::Leader).then_some(role.term);
                self.space.clear_silent_members();
            }
            MaintenanceInput::Term(term) if self.leader_term == Some(term) => {
                self.maybe_propose_first_version(term, applier.machine().cluster(), cx);
            }
            MaintenanceInput::Term(_) => {}
            MaintenanceInput::Refused { cost } => {
                self.space.on_rejected(cost);
                self.check_space(applier, cx);
            }
            MaintenanceInput::Divided => self.diverged = true,
            MaintenanceInput::Tick { silent } => {
                self.space.update_silent_members(&silent, cx.now);
                self.check_space(applier, cx);
                self.check_corruption(applier, cx);
                self.update_cluster_version(applier.machine().cluster(), cx);
            }
        }
    }

    fn check_space<B: Backend>(&mut self, applier: &Applier<B>, cx: &mut Context<'_, Mail>) {
        let machine = applier.machine();
        let can_free_space = self.compact_by_size(applier, cx);
        let proposal = self.space.poll(space::SpaceStatus {
            now: cx.now,
            can_free_space: can_free_space && !mutant!("alarm-before-compaction"),
            live_bytes: applier.live_bytes(),
            is_size_outdated: !self.is_serving || applier.is_compacting(),
            additions: applier.additions(),
            alarms: machine.alarms(),
            cluster: machine.cluster(),
            is_leader: self.leader_term.is_some(),
        });
        if let Some(request) = proposal {
            self.propose_alarm(request, cx);
        }
    }

    /// Proposes a compaction if the store approaches its quota. Returns true if compactions may
    /// free space.
    fn compact_by_size<B: Backend>(
        &mut self,
        applier: &Applier<B>,
        cx: &mut Context<'_, Mail>,
    ) -> bool {
        let Some(compactor) = &mut self.size_compactor else {
            return false;
        };
        let store = applier.machine().store();
        let status = HistoryStatus {
            revision: store.revision(),
            compacted: store.compact_revision(),
            is_compacting: applier.is_compacting(),
            used_percent: self.space.used_percent(applier.live_bytes()),
            is_leader: self.leader_term.is_some(),
        };
        let proposal = compactor.poll(cx.now, status);
        let can_free_space = compactor.can_free_space(status);
        if let Some(revision) = proposal {
            let fields = vec![
                ("revision", revision.to_string()),
                ("quota-used-percent", status.used_percent.to_string()),
            ];
            let message = "proposing a compaction, because the store approaches its quota";
            log(cx, LogLevel::Info, message, fields);
            let physical = false;
            self.propose(Body::Compact(CompactionRequest { revision, physical }), cx);
        }
        can_free_space
    }

    /// Raises the CORRUPT alarm if no majority of the members has the same state. This blocks
    /// writes until an operator has decided which state is right. A single corrupt member needs no
    /// alarm, because it refuses to serve.
    fn check_corruption<B: Backend>(&mut self, applier: &Applier<B>, cx: &mut Context<'_, Mail>) {
        if !self.diverged || cx.now < self.next_alarm_at {
            return;
        }
        let alarms = applier.machine().alarms();
        if alarms.is_raised(MemberId::ZERO, AlarmType::Corrupt) {
            self.diverged = false;
            return;
        }
        self.next_alarm_at = cx.now.after(REPROPOSE_INTERVAL);
        let request = AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id: MemberId::ZERO.get(),
            alarm: AlarmType::Corrupt as i32,
        };
        self.propose_alarm(request, cx);
    }

    /// Proposes the version of a new cluster. This is done by its first leader.
    fn maybe_propose_first_version(
        &self,
        term: Term,
        cluster: &Cluster,
        cx: &mut Context<'_, Mail>,
    ) {
        if cluster.cluster_version().is_none()
            && let Some(own) = self.version
        {
            let version = own.to_string();
            self.propose_as_leader(term, Body::ClusterVersion(ClusterVersion { version }), cx);
        }
    }

    /// Proposes a new cluster version: a lower one for a requested downgrade, and the version of
    /// this server if there is none.
    fn update_cluster_version(&mut self, cluster: &Cluster, cx: &mut Context<'_, Mail>) {
        let (Some(term), Some(own), Some(current)) =
            (self.leader_term, self.version, cluster.cluster_version())
        else {
            return;
        };
        let next = match cluster.downgrade() {
            Some(target) => [current, own]
                .iter()
                .all(|from| from.one_below() == Some(target))
                .then_some(target),
            None => (current < own.cluster()
                && current.may_move_to(own)
                && !mutant!("version-stays-low"))
            .then(|| own.cluster()),
        };
        if let Some(next) = next
            && cx.now >= self.next_version_at
        {
            self.next_version_at = cx.now.after(REPROPOSE_INTERVAL);
            let version = next.to_string();
            let fields = vec![("from", current.short()), ("to", next.short())];
            log(
                cx,
                LogLevel::Info,
                "updating the version of the cluster",
                fields,
            );
            let body = Body::ClusterVersion(ClusterVersion { version });
            self.propose_as_leader(term, body, cx);
        }
    }

    /// Returns the time of the next sample of the automatic compaction.
    pub fn deadline(&self) -> Option<Instant> {
        self.compactor.as_ref().map(Compactor::deadline)
    }

    /// Takes a sample of the revision. The leader also proposes a compaction if one is due.
    pub fn on_deadline<B: Backend>(&mut self, applier: &Applier<B>, cx: &mut Context<'_, Mail>) {
        let Some(compactor) = &mut self.compactor else {
            return;
        };
        let is_leader = self.leader_term.is_some();
        let proposal = compactor.sample_if_due(cx.now, applier.machine().store(), is_leader);
        let Some(revision) = proposal else { return };
        let fields = vec![("revision", revision.to_string())];
        log(cx, LogLevel::Info, "starting auto compaction", fields);
        let body = Body::Compact(CompactionRequest {
            revision,
            physical: false,
        });
        if let Some(term) = self.leader_term {
            self.propose_as_leader(term, body, cx);
        }
    }

    /// Asserts every invariant. `revision` is the current revision of the store.
    pub fn check(&self, revision: i64) {
        self.space.check();
        if let Some(compactor) = &self.compactor {
            compactor.check(revision);
        }
        if let Some(compactor) = &self.size_compactor {
            compactor.check(revision);
        }
    }

    fn propose_alarm(&self, request: AlarmRequest, cx: &mut Context<'_, Mail>) {
        let (level, message) = match request.action() {
            AlarmAction::Activate => (LogLevel::Warn, "raising alarm"),
            AlarmAction::Deactivate | AlarmAction::Get => (LogLevel::Info, "clearing alarm"),
        };
        let mut fields = vec![
            ("alarm", request.alarm().as_str_name().to_owned()),
            ("member-id", format!("{:x}", request.member_id)),
        ];
        if request.action() == AlarmAction::Activate && request.alarm() == AlarmType::Nospace {
            let remedy = "the quota is full: delete keys with `fatedctl del` and free their \
                          history with `fatedctl compaction REVISION` or \
                          --auto-compaction-mode=size, or raise \
                          --quota-backend-bytes; with --quota-alarm-clear=manual, then run \
                          `fatedctl alarm disarm`";
            fields.push(("remedy", remedy.to_owned()));
        }
        log(cx, level, message, fields);
        self.propose(Body::Alarm(request), cx);
    }

    fn propose(&self, body: Body, cx: &mut Context<'_, Mail>) {
        cx.send(Mail::Consensus(ConsensusInput::Propose {
            request: RequestId::ZERO,
            data: encode_command(RequestId::ZERO, self.member, body),
            kind: EntryKind::Normal,
        }));
    }

    fn propose_as_leader(&self, term: Term, body: Body, cx: &mut Context<'_, Mail>) {
        let data = encode_command(RequestId::ZERO, self.member, body);
        cx.send(Mail::Consensus(ConsensusInput::ProposeAsLeader {
            term,
            data,
        }));
    }
}

#[track_caller]
fn log(
    cx: &mut Context<'_, Mail>,
    level: LogLevel,
    message: &str,
    fields: Vec<(&'static str, String)>,
) {
    cx.emit(Effect::Log(LogLine {
        level,
        caller: Caller::here(),
        message: message.to_owned(),
        fields,
    }));
}
