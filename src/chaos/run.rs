//! The state that the members of one cluster and their supervisor share: faults and history.
//!
//! Invariants: at most one outage is active. Times are read under the lock, so the history has the
//! real order of calls and responses.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::BufWriter,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant as SystemInstant},
};

use fated_core::kernel::{Instant, LeaseId, MemberId};
use fated_record::Recorder;
use fated_report::Timeline;
use fated_server::api::Handle;
use tokio::sync::Notify;

use crate::{
    connections::SharedConnections,
    layout::MEMBER_NAMES,
    leases::LeaseUses,
    schedule::{FaultKind, MEMBERS},
    script::TargetedFault,
    source::SharedSource,
};

/// Time without an outage after each one, in which a busy client makes progress.
const OUTAGE_GAP: Duration = Duration::from_secs(1);
/// Number of affected calls that are described for each fault. Further ones are only counted.
const EXAMPLES_MAX: usize = 3;

/// Reference to the state of the run.
#[derive(Clone)]
pub(crate) struct SharedRun(Arc<Mutex<ChaosRun>>);

impl SharedRun {
    pub fn new(
        start: SystemInstant,
        source: SharedSource,
        recorder: Recorder<BufWriter<File>>,
        timeline: Option<Timeline>,
    ) -> Self {
        Self(Arc::new(Mutex::new(ChaosRun {
            start,
            phase: RunPhase::Running,
            source,
            recorder,
            timeline,
            messages: 0,
            members: Default::default(),
            outage: None,
            next_outage: Instant::ZERO,
            blocked_leases: BTreeMap::new(),
            connections: SharedConnections::default(),
            leases: LeaseUses::default(),
            own_calls: 0,
            failed_ops: BTreeMap::new(),
            late_ops: BTreeSet::new(),
            broken_streams: BTreeSet::new(),
            faults: Vec::new(),
            skipped: 0,
            problems: Vec::new(),
        })))
    }

    pub fn lock(&self) -> MutexGuard<'_, ChaosRun> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the state if this is the last reference.
    pub fn into_inner(self) -> Option<ChaosRun> {
        Arc::into_inner(self.0)?.into_inner().ok()
    }
}

/// Progress of a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RunPhase {
    Running,
    /// The supervisor is to return. The members still serve its calls.
    Stopping,
    /// The members are to end.
    Stopped,
}

/// State of one run. Its instants count from the start of the run.
pub(crate) struct ChaosRun {
    start: SystemInstant,
    pub phase: RunPhase,
    pub source: SharedSource,
    pub recorder: Recorder<BufWriter<File>>,
    /// Content of the report, if one is requested.
    pub timeline: Option<Timeline>,
    /// Number of Raft messages that were offered to the timeline.
    pub messages: usize,
    pub members: [MemberSlot; MEMBERS],
    pub outage: Option<Outage>,
    /// Earliest start of the next outage.
    next_outage: Instant,
    /// Leases whose renewals are delayed, with the fault and its latest end.
    pub blocked_leases: BTreeMap<LeaseId, (FaultId, Instant)>,
    pub connections: SharedConnections,
    pub leases: LeaseUses,
    /// Number of calls that faults have made.
    pub own_calls: u64,
    /// Operations that faults have made fail, each with whether it was certainly applied.
    pub failed_ops: BTreeMap<u64, bool>,
    /// Writes that were held until their client had lost its lock.
    pub late_ops: BTreeSet<u64>,
    /// Numbers of the watch streams that have ended with an error.
    pub broken_streams: BTreeSet<u64>,
    pub faults: Vec<InjectedFault>,
    /// Number of scheduled faults that could not start.
    pub skipped: usize,
    /// Failures of members or repairs that are not part of the schedule.
    pub problems: Vec<String>,
}

/// Last published state of a member.
#[derive(Default)]
pub(crate) struct MemberSlot {
    pub id: MemberId,
    /// `None` while the member is stopped.
    pub handle: Option<Handle>,
    /// Interrupts the wait of the event loop.
    pub wake: Arc<Notify>,
    /// Leader of the member. `None` also while it does not accept clients.
    pub leader: Option<MemberId>,
    role: &'static str,
    term: u64,
    revision: i64,
}

/// A fault of a whole member, or of all disks.
#[derive(Clone, Copy)]
pub(crate) struct Outage {
    pub fault: FaultId,
    pub kind: FaultKind,
    pub member: usize,
    pub start: Instant,
    /// Start of the repair.
    pub until: Instant,
}

impl Outage {
    pub fn stops_member(&self) -> bool {
        matches!(self.kind, FaultKind::LeaderKill | FaultKind::MemberReplace)
    }
}

/// Index in [`ChaosRun::faults`].
#[derive(Clone, Copy)]
pub(crate) struct FaultId(pub usize);

/// A fault that has started, with the calls and streams that it has affected.
pub(crate) struct InjectedFault {
    pub scheduled: TargetedFault,
    /// `None` for all members.
    pub member: Option<&'static str>,
    pub start: Instant,
    pub end: Instant,
    pub affected: usize,
    pub examples: Vec<String>,
}

impl ChaosRun {
    pub fn now(&self) -> Instant {
        Instant::ZERO.after(self.start.elapsed())
    }

    /// Adds a fault to the list of those that have started.
    pub fn begin_fault(&mut self, scheduled: &TargetedFault, member: usize) -> FaultId {
        let now = self.now();
        self.faults.push(InjectedFault {
            scheduled: scheduled.clone(),
            member: (scheduled.kind != FaultKind::DiskSlow).then_some(MEMBER_NAMES[member]),
            start: now,
            end: now,
            affected: 0,
            examples: Vec::new(),
        });
        FaultId(self.faults.len() - 1)
    }

    /// Counts a call or stream that a fault has affected until now.
    pub fn add_affected(&mut self, fault: FaultId, describe: impl FnOnce() -> String) {
        let now = self.now();
        let fault = &mut self.faults[fault.0];
        fault.end = now;
        fault.affected += 1;
        if fault.examples.len() < EXAMPLES_MAX {
            fault.examples.push(describe());
        }
    }

    /// Starts an outage, unless the cluster is still recovering from the last one.
    pub fn maybe_begin_outage(&mut self, scheduled: &TargetedFault) -> Option<FaultId> {
        let start = self.now();
        let is_free = self.outage.is_none() && start >= self.next_outage;
        let Some(leader) = self.common_leader().filter(|_| is_free) else {
            self.skipped += 1;
            return None;
        };
        let member = match scheduled.kind == FaultKind::MemberReplace {
            true => scheduled.member,
            false => leader,
        };
        let fault = self.begin_fault(scheduled, member);
        self.outage = Some(Outage {
            fault,
            kind: scheduled.kind,
            member,
            start,
            until: start.after(scheduled.duration),
        });
        self.wake_members();
        Some(fault)
    }

    pub fn end_outage(&mut self) {
        if let Some(outage) = self.outage.take() {
            self.faults[outage.fault.0].end = self.now();
            self.next_outage = self.now().after(OUTAGE_GAP);
        }
    }

    /// Returns the end of the outage of this kind if the member has one now.
    pub fn outage_end(&self, member: usize, kind: FaultKind) -> Option<Instant> {
        let outage = self.outage.filter(|outage| outage.kind == kind)?;
        let is_target = outage.member == member || kind == FaultKind::DiskSlow;
        let is_active = self.phase == RunPhase::Running && self.now() < outage.until;
        (is_target && is_active).then_some(outage.until)
    }

    pub fn request_stop(&mut self) {
        if self.phase == RunPhase::Running {
            self.phase = RunPhase::Stopping;
        }
    }

    pub fn wake_members(&self) {
        self.members.iter().for_each(|slot| slot.wake.notify_one());
    }

    /// Adds the state of a member to the report if it has changed.
    pub fn set_state(&mut self, member: usize, role: &'static str, term: u64, revision: i64) {
        let time = self.now().as_nanos();
        let slot = &mut self.members[member];
        if let Some(timeline) = &mut self.timeline
            && (slot.role, slot.term, slot.revision) != (role, term, revision)
        {
            (slot.role, slot.term, slot.revision) = (role, term, revision);
            timeline.add_member_state(MEMBER_NAMES[member], time, role, term, revision);
        }
    }

    /// Records the end of a member and of its open calls and streams.
    pub fn on_member_end(&mut self, member: usize) {
        let time = self.now().as_nanos();
        self.recorder.on_endpoint_lost(MEMBER_NAMES[member], time);
        self.connections.lock().on_member_end(member);
        let slot = &mut self.members[member];
        (slot.handle, slot.leader) = (None, None);
        let (term, revision) = (slot.term, slot.revision);
        self.set_state(member, "down", term, revision);
    }

    /// Returns true if all members accept clients and have the same leader.
    pub fn is_healthy(&self) -> bool {
        self.common_leader().is_some()
    }

    pub fn index_of(&self, id: MemberId) -> Option<usize> {
        self.members.iter().position(|slot| slot.id == id)
    }

    fn common_leader(&self) -> Option<usize> {
        let leader = self.members[0].leader?;
        let is_common = self.members.iter().all(|slot| slot.leader == Some(leader));
        self.index_of(leader).filter(|_| is_common)
    }
}
