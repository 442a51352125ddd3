//! Passes that simplify a plan without removing its steps: fewer members, a reliable network, fast
//! disks, large limits, shorter pauses, and crashes at exact points instead of given times.

use fated_core::kernel::limits;

use super::{PlanSize, Shrinker};
use crate::plan::{
    HostilePlan, MaintenancePlan, Plan, WatchLimits,
    faults::{CrashPoint, Fault, FaultKind, Target},
    overload::remove_frame_faults,
};

/// Number of steps up to which it is not worth searching for exact crash points.
const EXACT_CRASH_OPERATIONS_ABOVE: usize = 4;
/// Number of faults above which it is too early to search for exact crash points.
const EXACT_CRASH_FAULTS_MAX: usize = 5;

impl Shrinker<'_> {
    /// Tries smaller clusters, the smallest first.
    pub(super) fn cut_members(&mut self) {
        let sizes = [1, 2, 3, 5];
        let smaller = sizes
            .into_iter()
            .filter(|size| *size < self.plan.cluster.members);
        let candidates = smaller.map(|size| with_members(&self.plan, size)).collect();
        self.keep_first("members", candidates);
    }

    /// Removes everything that makes the environment harder without being a fault: first all at
    /// once, otherwise one after the other.
    pub(super) fn simplify_environment(&mut self) {
        let all = |plan: &mut Plan| ENVIRONMENT_SIMPLIFICATIONS.iter().for_each(|it| it(plan));
        if !self.try_change("all hardships", all) {
            self.keep_each("hardships", ENVIRONMENT_SIMPLIFICATIONS);
        }
    }

    /// Shortens pauses and faults, and ends the run earlier.
    pub(super) fn cut_times(&mut self) {
        self.try_change("time at the end", shorten_fault_phase);
        while self.try_change("half of its time", halve_times) {}
        self.try_change("pauses", |plan| {
            let steps = plan.clients.iter_mut().flatten();
            steps.for_each(|step| step.wait_us = 0);
        });
    }

    /// Replaces crashes at a given time by crashes at an exact point. The former may need
    /// additional steps that extend the critical period. The replacement is kept only if it saves
    /// steps.
    pub(super) fn use_exact_crash_points(&mut self) {
        let is_candidate = |plan: &Plan| {
            let size = PlanSize::of(plan);
            size.operations > EXACT_CRASH_OPERATIONS_ABOVE && size.faults <= EXACT_CRASH_FAULTS_MAX
        };
        for at in 0..self.plan.faults.len() {
            for point in CrashPoint::ALL {
                let Some(kind) = self
                    .plan
                    .faults
                    .get(at)
                    .and_then(|item| crash_at_point(item, point))
                else {
                    break;
                };
                if !is_candidate(&self.plan) || !self.trial.may_go_on() {
                    return;
                }
                let before = (self.plan.clone(), self.broken.clone());
                if !self.try_change("timed crashes", |plan| plan.faults[at].kind = kind) {
                    continue;
                }
                self.cut_steps();
                if PlanSize::of(&self.plan).operations < PlanSize::of(&before.0).operations {
                    break;
                }
                (self.plan, self.broken) = before;
            }
        }
    }
}

/// Returns the same crash at an exact point, or `None` if the fault is not a crash of a single
/// member.
fn crash_at_point(fault: &Fault, point: CrashPoint) -> Option<FaultKind> {
    let (target, power) = match fault.kind {
        FaultKind::Kill { target } => (target, false),
        FaultKind::PowerCut { target } => (target, true),
        _ => return None,
    };
    Some(FaultKind::CrashAt {
        target,
        point,
        power,
    })
}

/// Changes that each remove one difficulty. Limits become so large that a shrunk plan does not
/// reach them.
const ENVIRONMENT_SIMPLIFICATIONS: &[fn(&mut Plan)] = &[
    |plan| {
        remove_frame_faults(&mut plan.network);
        (plan.network.duplicate_ppm, plan.network.client_loss_ppm) = (0, 0);
    },
    |plan| plan.network.loss_ppm = 0,
    |plan| plan.network.duplicate_ppm = 0,
    |plan| plan.network.reorder_ppm = 0,
    |plan| plan.network.corrupt_ppm = 0,
    |plan| plan.network.client_loss_ppm = 0,
    |plan| plan.network.hostile = HostilePlan::default(),
    |plan| plan.network.jitter_us = 0,
    |plan| plan.network.delay_us = plan.network.delay_us.min(200),
    |plan| {
        let clocks = plan.clocks.iter_mut().chain(&mut plan.membership.clocks);
        clocks.for_each(|clock| (clock.rate_ppm, clock.offset_ms) = (0, 0));
    },
    |plan| plan.connections = None,
    |plan| plan.backup = None,
    |plan| plan.api = None,
    |plan| plan.api.iter_mut().for_each(|api| api.clients = 0),
    |plan| plan.api.iter_mut().for_each(|api| api.watchers = 0),
    |plan| plan.circumstances.rolling = None,
    |plan| plan.circumstances.silences.clear(),
    |plan| plan.circumstances.quiet_end_ms = 0,
    |plan| plan.circumstances.early_wakes = false,
    |plan| plan.circumstances.early_cancels = false,
    |plan| plan.circumstances.rival_operator = false,
    |plan| plan.circumstances.inquiries = false,
    |plan| plan.circumstances.invalid_copies = false,
    |plan| plan.disks.lmdb = false,
    |plan| plan.disks.failed_sync_reverts = false,
    |plan| plan.disks.write_us = plan.disks.write_us.min(10),
    |plan| plan.disks.sync_us = plan.disks.sync_us.min(100),
    |plan| plan.cluster.pre_vote = true,
    |plan| plan.cluster.step_us = plan.cluster.step_us.min(5),
    |plan| plan.cluster.append_bytes = limits::APPEND_BYTES_MAX,
    |plan| plan.cluster.watch = WatchLimits::default(),
    |plan| plan.cluster.maintenance = MaintenancePlan::default(),
    |plan| plan.cluster.writers = 0,
    |plan| plan.cluster.checkpoints = 0,
    |plan| plan.cluster.snapshot_count = 10_000,
    |plan| plan.cluster.catchup_entries = 5_000,
    |plan| plan.cluster.segment_bytes = 64 << 10,
    |plan| plan.cluster.compaction_slice = 1_000,
    |plan| plan.cluster.batch_operations = 10_000,
    |plan| plan.cluster.progress_ms = 600_000,
];

/// Ends the fault phase one second after its last planned event.
fn shorten_fault_phase(plan: &mut Plan) {
    let faults = plan.faults.iter().map(|item| item.at_ms + item.for_ms);
    let changes = plan.membership.steps.iter().map(|item| item.at_ms);
    let scripts = plan.clients.iter().map(|steps| {
        let waits: u64 = steps.iter().map(|step| step.wait_us).sum();
        waits / 1000
    });
    let last = faults.chain(changes).chain(scripts).max().unwrap_or(0);
    plan.faults_ms = plan.faults_ms.min(last + 1_000);
}

/// Halves all times.
fn halve_times(plan: &mut Plan) {
    plan.faults_ms /= 2;
    for fault in &mut plan.faults {
        (fault.at_ms, fault.for_ms) = (fault.at_ms / 2, fault.for_ms / 2);
    }
    plan.membership
        .steps
        .iter_mut()
        .for_each(|item| item.at_ms /= 2);
    let steps = plan.clients.iter_mut().flatten();
    steps.for_each(|step| step.wait_us /= 2);
}

/// Returns the plan with only the first `members` members. Faults of other members affect the
/// remaining ones.
fn with_members(plan: &Plan, members: usize) -> Plan {
    let mut plan = plan.clone();
    plan.cluster.members = members;
    plan.clocks.truncate(members);
    plan.core = (0..=members / 2).collect();
    plan.faults
        .retain_mut(|fault| restrict_to_members(fault, members));
    plan
}

/// Adapts a fault to the number of members. Returns false if it has no effect any more.
pub(super) fn restrict_to_members(fault: &mut Fault, members: usize) -> bool {
    match &mut fault.kind {
        FaultKind::Kill { target }
        | FaultKind::PowerCut { target }
        | FaultKind::Pause { target }
        | FaultKind::Terminate { target }
        | FaultKind::Isolate { target, .. }
        | FaultKind::Reset { target }
        | FaultKind::Firewall { target, .. }
        | FaultKind::ResetSnapshot { target }
        | FaultKind::SlowLinks { target, .. }
        | FaultKind::SlowDisk { target, .. }
        | FaultKind::StalledDisk { target }
        | FaultKind::DiskError { target, .. }
        | FaultKind::FullDisk { target }
        | FaultKind::ClockJump { target, .. }
        | FaultKind::ClockRate { target, .. }
        | FaultKind::CrashAt { target, .. } => {
            if let Target::Member(at) = target {
                *at %= members;
            }
            true
        }
        FaultKind::Block { pairs, .. } => {
            pairs.retain(|(from, to)| *from < members && *to < members);
            !pairs.is_empty()
        }
        FaultKind::Rot { member }
        | FaultKind::Miswrite { member }
        | FaultKind::Misread { member }
        | FaultKind::LostDisk { member, .. }
        | FaultKind::DamagedStore { member }
        | FaultKind::DamagedRecords { member, .. }
        | FaultKind::CopiedDisk { member }
        | FaultKind::RolledBackDisk { member }
        | FaultKind::BlankedWrite { member }
        | FaultKind::WallJump { member, .. } => {
            *member %= members;
            true
        }
        FaultKind::MoveLeader { to } => {
            *to %= members;
            true
        }
        FaultKind::PowerCutAll
        | FaultKind::CrashFirst { .. }
        | FaultKind::CrashAfter { .. }
        | FaultKind::SwappedQuorum { .. }
        | FaultKind::Triggered { .. } => true,
    }
}
