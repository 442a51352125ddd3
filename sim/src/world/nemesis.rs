//! Injects the faults of the plan and reverts them: at their scheduled end, or at the end of the
//! fault phase. Some members stay isolated or down during the liveness phase.

mod clocks;
mod disks;
mod links;
mod quorums;
mod triggers;

use std::collections::{BTreeMap, BTreeSet};

use fated_core::kernel::{Effect, Event, MemberId, Request, Signal};
use fated_proto::etcdserverpb as rpc;

use self::{
    clocks::inject_clock_fault,
    disks::inject_disk_fault,
    links::inject_network_fault,
    triggers::{FiredTrigger, Triggers},
};
use crate::{
    plan::{
        Plan, draw,
        faults::{CrashPoint, Fault, FaultKind, Target},
        triggers::{MemberFault, Trigger},
    },
    world::{
        cluster::SimCluster,
        env::{Disturbance, Environment},
        event::WorldEvent,
        hosts::Hosts,
        network::Partition,
        operator::Operator,
    },
};

const OUTSIDE_CORE: Partition = Partition {
    kind: "blocked: left behind",
    hold: false,
};

/// State of fault injection.
#[derive(Default, Debug)]
pub struct Nemesis {
    /// Revert action of each active fault.
    active: BTreeMap<usize, (Undo, Disturbance)>,
    /// Points at which a member crashes, whether by a power cut, and how many arrivals come first.
    armed_crashes: Vec<(CrashPoint, bool, u64)>,
    pub triggers: Triggers,
    /// [`FaultKind::SwappedQuorum`] that waits for a change of the voters.
    armed_swap: Option<usize>,
    /// Blocked directions between members in the liveness phase.
    cut_off: BTreeSet<(usize, usize)>,
}

#[derive(Clone, Debug)]
enum Undo {
    Boot(Vec<usize>),
    Resume(usize),
    Unblock(Vec<(usize, usize)>, Partition),
    RestoreDiskSpeed(usize),
    RestoreCapacity(usize),
    /// Lets a scrub find the damaged records of a member.
    Scrub(usize),
    Unthrottle(usize),
    RemoveFirewall(Vec<(usize, usize)>),
}

impl Nemesis {
    /// Creates the state without an active fault.
    pub fn new(plan: &Plan) -> Self {
        let mut nemesis = Self::default();
        let waits_for_effect = |fault: &Fault| {
            matches!(
                fault.kind,
                FaultKind::Triggered {
                    trigger: Trigger::Effect { .. },
                    ..
                }
            )
        };
        if plan.faults.iter().any(waits_for_effect) {
            nemesis.triggers.record_effects();
        }
        nemesis
    }

    /// Returns true if a fault is active.
    pub fn has_faults(&self) -> bool {
        !self.active.is_empty() || !self.cut_off.is_empty()
    }

    /// Starts a planned fault.
    pub fn on_fault(&mut self, sim: &mut SimCluster<'_>, operator: &Operator, number: usize) {
        if sim.env.faults_ended() {
            return;
        }
        let plan = sim.env.plan.clone();
        match plan.faults[number].kind {
            FaultKind::Triggered { trigger, .. } => self.triggers.arm(number, trigger),
            FaultKind::SwappedQuorum { .. } if !self.active.contains_key(&number) => {
                self.armed_swap = Some(number)
            }
            _ => self.start(sim, operator, number, &plan.faults[number]),
        }
    }

    /// Starts the first half of an armed [`FaultKind::SwappedQuorum`], and schedules the second.
    pub fn on_voter_change(&mut self, sim: &mut SimCluster<'_>) {
        if let Some(number) = self.armed_swap.take().filter(|_| !sim.env.faults_ended())
            && let FaultKind::SwappedQuorum { after_ms } = sim.env.plan.faults[number].kind
        {
            sim.env.disturb(Disturbance::Cluster);
            let undo = quorums::tighten(sim);
            self.active.insert(number, (undo, Disturbance::Cluster));
            sim.env
                .schedule_after(after_ms * 1_000_000, WorldEvent::FaultStart(number));
        }
    }

    /// Starts the fault whose trigger a member has met.
    pub fn on_trigger(
        &mut self,
        sim: &mut SimCluster<'_>,
        operator: &Operator,
        at: usize,
        FiredTrigger { number, peer }: FiredTrigger,
    ) {
        let planned = &sim.env.plan.faults[number];
        let FaultKind::Triggered { fault, .. } = planned.kind else {
            unreachable!("only triggered faults are armed");
        };
        let fault = Fault {
            kind: fault.at(at),
            ..planned.clone()
        };
        if let Some(peer) = peer {
            let quality = sim.network.quality();
            let arrival = (quality.delay_us + quality.jitter_us) * 1000;
            let delay = arrival + draw::log_uniform(1000, 20_000_000, &mut sim.hosts[peer].entropy);
            let boot = sim.hosts[peer].boot;
            sim.env
                .schedule_after(delay, WorldEvent::PeerCrash { at: peer, boot });
        }
        self.start(sim, operator, number, &fault);
    }

    fn start(
        &mut self,
        sim: &mut SimCluster<'_>,
        operator: &Operator,
        number: usize,
        fault: &Fault,
    ) {
        sim.env.note(&format!(
            "fault {number}: {:?} for {} ms",
            fault.kind, fault.for_ms
        ));
        // The target is resolved first, because the fault may end its leadership.
        let target = fault.kind.target();
        let slot = target.and_then(|target| resolve_target(sim.hosts, target));
        let part = slot.map_or(Disturbance::Cluster, Disturbance::Member);
        sim.env.disturb(part);
        if let Some((at, fault)) = slot.zip(MemberFault::of(&fault.kind)) {
            self.triggers.on_hit(&sim.hosts[at], fault);
        }
        let undo = self.inject(sim, operator, fault);
        if target.is_none() || slot.is_some() {
            let lasts = undo.is_some() || matches!(fault.kind, FaultKind::StalledDisk { .. });
            let end = sim.env.now() + if lasts { fault.for_ms * 1_000_000 } else { 0 };
            sim.env
                .trace
                .on_fault(slot, sim.env.now(), end, &format!("{:?}", fault.kind));
        }
        if let Some(undo) = undo {
            if let Some((first_half, _)) = self.active.insert(number, (undo, part)) {
                revert(sim, first_half);
            }
            sim.env
                .schedule_after(fault.for_ms * 1_000_000, WorldEvent::FaultEnd(number));
        }
    }

    /// Reverts a fault at its scheduled end.
    pub fn on_fault_end(&mut self, sim: &mut SimCluster<'_>, number: usize) {
        if let Some((undo, part)) = self.active.remove(&number) {
            sim.env.disturb(part);
            revert(sim, undo);
        }
    }

    /// Reverts all active faults and prevents new ones.
    pub fn end_faults(&mut self, sim: &mut SimCluster<'_>) {
        sim.env.end_fault_phase();
        sim.env.trace.end_faults(sim.env.now());
        // Some members are now isolated or down, and a leader among them cannot transfer its
        // leadership.
        sim.workload.clients.shared.movers = 0;
        sim.env.disturb(Disturbance::Cluster);
        self.triggers.disarm();
        for (_, (undo, _)) in std::mem::take(&mut self.active) {
            revert(sim, undo);
        }
        for member in sim.hosts.iter_mut() {
            member.next_disk_fault = None;
            member.crash_at = None;
            member.misdirect_next_write = false;
            member.misdirect_next_read = false;
            member
                .io_queues
                .values_mut()
                .for_each(|queue| queue.stalled_until = 0);
        }
        sim.network.stop_dropping();
        self.armed_crashes.clear();
    }

    fn inject(
        &mut self,
        sim: &mut SimCluster<'_>,
        operator: &Operator,
        fault: &Fault,
    ) -> Option<Undo> {
        let kind = &fault.kind;
        match kind {
            FaultKind::Kill { target } => {
                let at = resolve_target(sim.hosts, *target)?;
                Some(kill_temporarily(sim, at))
            }
            FaultKind::PowerCut { target } => {
                let at = resolve_target(sim.hosts, *target)?;
                sim.power_cut(at);
                Some(block_start(sim.hosts, vec![at]))
            }
            FaultKind::PowerCutAll => Some(power_cut_all(sim)),
            FaultKind::SwappedQuorum { .. } => Some(quorums::damage_quorum(sim, operator, fault)),
            FaultKind::Pause { target } => {
                let at = resolve_target(sim.hosts, *target)?;
                let now = sim.env.now();
                let member = &mut sim.hosts[at];
                if member.paused == 0 {
                    (member.paused_at, member.missed_turn) = (now, false);
                }
                member.paused += 1;
                Some(Undo::Resume(at))
            }
            FaultKind::Terminate { target } => {
                let at = resolve_target(sim.hosts, *target)?;
                if sim.hosts[at].up {
                    sim.env.counters.hit("fault: asked to stop");
                    if !(sim.workload.api.as_mut()).is_some_and(|api| api.terminate(sim.env, at)) {
                        sim.hosts[at].terminating = true;
                        sim.hosts
                            .deliver(sim.env, at, Event::Signal(Signal::Terminate));
                    }
                }
                None
            }
            FaultKind::MoveLeader { to } => {
                move_leader(sim.env, sim.hosts, *to);
                None
            }
            FaultKind::CrashAt {
                target,
                point,
                power,
            } => {
                let at = resolve_target(sim.hosts, *target)?;
                if *point == CrashPoint::BootFounded {
                    return None; // Members are founded before faults begin.
                }
                sim.hosts[at].crash_at = Some((*point, *power));
                point.is_at_boot().then(|| kill_temporarily(sim, at))
            }
            FaultKind::CrashFirst { point, power } => {
                self.armed_crashes.push((*point, *power, 0));
                None
            }
            FaultKind::CrashAfter {
                point,
                skipped,
                power,
            } => {
                self.armed_crashes.push((*point, *power, *skipped));
                None
            }
            FaultKind::Triggered { .. } => unreachable!("a trigger starts the fault itself"),
            FaultKind::Block { .. }
            | FaultKind::Isolate { .. }
            | FaultKind::Reset { .. }
            | FaultKind::Firewall { .. }
            | FaultKind::ResetSnapshot { .. }
            | FaultKind::SlowLinks { .. } => inject_network_fault(sim, kind),
            FaultKind::ClockJump { .. }
            | FaultKind::WallJump { .. }
            | FaultKind::ClockRate { .. } => inject_clock_fault(sim, kind),
            FaultKind::SlowDisk { .. }
            | FaultKind::StalledDisk { .. }
            | FaultKind::DiskError { .. }
            | FaultKind::FullDisk { .. }
            | FaultKind::Rot { .. }
            | FaultKind::Miswrite { .. }
            | FaultKind::Misread { .. }
            | FaultKind::DamagedStore { .. }
            | FaultKind::DamagedRecords { .. }
            | FaultKind::CopiedDisk { .. }
            | FaultKind::RolledBackDisk { .. }
            | FaultKind::BlankedWrite { .. }
            | FaultKind::LostDisk { .. } => inject_disk_fault(sim, operator, fault),
        }
    }

    /// Crashes a member if a crash is armed for one of these points.
    pub fn maybe_crash(&mut self, sim: &mut SimCluster<'_>, at: usize, points: &[CrashPoint]) {
        let is_reached = |armed: &mut (CrashPoint, bool)| points.contains(&armed.0);
        let mut armed = sim.hosts[at].crash_at.take_if(is_reached);
        if armed.is_none() {
            armed = self.take_armed_crash(points);
        }
        let Some((point, power)) = armed else {
            return;
        };
        sim.env.counters.hit(point.counter());
        sim.env
            .note(&format!("member {at} crashes at {point:?}, power: {power}"));
        self.crash(sim, at, power);
    }

    fn take_armed_crash(&mut self, points: &[CrashPoint]) -> Option<(CrashPoint, bool)> {
        let mut armed = self.armed_crashes.iter();
        let position = armed.position(|(point, ..)| points.contains(point))?;
        if let (_, _, skipped @ 1..) = &mut self.armed_crashes[position] {
            *skipped -= 1;
            return None;
        }
        let (point, power, _) = self.armed_crashes.remove(position);
        Some((point, power))
    }

    /// Kills a member or cuts its power, and restarts it after a pause.
    pub fn crash(&mut self, sim: &mut SimCluster<'_>, at: usize, power: bool) {
        let fault = if power {
            MemberFault::PowerCut
        } else {
            MemberFault::Kill
        };
        self.triggers.on_hit(&sim.hosts[at], fault);
        match power {
            true => sim.power_cut(at),
            false => sim.kill(at),
        }
        let pause = sim.hosts[at].entropy.between(1_000_000, 2_000_000_000);
        sim.env.schedule_after(pause, WorldEvent::Boot { at });
    }

    /// Kills, isolates or slows down the members outside the core.
    pub fn disable_members_outside_core(&mut self, sim: &mut SimCluster<'_>, core: &[usize]) {
        let others: Vec<usize> = (0..sim.hosts.len())
            .filter(|at| !core.contains(at) && sim.hosts[*at].slot_state.may_run())
            .collect();
        for at in others {
            let choice = sim.hosts[at].entropy.below(3);
            let name = ["Kill", "Isolate", "SlowDisk"][choice as usize];
            sim.env
                .trace
                .on_fault(Some(at), sim.env.now(), u64::MAX, name);
            match choice {
                0 => {
                    let fault = (kill_temporarily(sim, at), Disturbance::Cluster);
                    self.active.insert(usize::MAX - at, fault);
                }
                1 => {
                    for other in 0..sim.hosts.len() {
                        if other != at {
                            if !sim.env.plan.deaf {
                                self.cut_off.insert((at, other));
                            }
                            self.cut_off.insert((other, at));
                        }
                    }
                }
                _ => {
                    sim.hosts[at].disk_slowdown = 50;
                    self.active.insert(
                        usize::MAX - at,
                        (Undo::RestoreDiskSpeed(at), Disturbance::Cluster),
                    );
                }
            }
        }
        for (from, to) in self.cut_off.clone() {
            sim.network.block(from, to, OUTSIDE_CORE);
        }
    }

    /// Reverts all faults except damaged disks.
    pub fn heal(&mut self, sim: &mut SimCluster<'_>) {
        self.end_faults(sim);
        for (from, to) in std::mem::take(&mut self.cut_off) {
            sim.network.unblock(sim.env, from, to, OUTSIDE_CORE);
        }
    }
}

/// Schedules all faults of the plan.
pub fn schedule_faults(env: &mut Environment) {
    let plan = env.plan.clone();
    env.schedule_after(0, WorldEvent::PresencePoll);
    for (number, fault) in plan.faults.iter().enumerate() {
        env.schedule_after(fault.at_ms * 1_000_000, WorldEvent::FaultStart(number));
    }
}

fn resolve_target(hosts: &Hosts, target: Target) -> Option<usize> {
    match target {
        Target::Member(at) => hosts[at].slot_state.may_run().then_some(at),
        Target::Leader => hosts.leader(),
    }
}

/// Arms the planned crashes during the first boot of members. Must be called before any member
/// starts.
pub fn arm_initial_members(env: &Environment, hosts: &mut Hosts) {
    for fault in &env.plan.clone().faults {
        if let FaultKind::CrashAt {
            target,
            point: CrashPoint::BootFounded,
            power,
        } = fault.kind
        {
            let at = match target {
                Target::Member(at) => at,
                Target::Leader => 0,
            };
            hosts[at].crash_at = Some((CrashPoint::BootFounded, power));
        }
    }
}

fn kill_temporarily(sim: &mut SimCluster<'_>, at: usize) -> Undo {
    sim.kill(at);
    block_start(sim.hosts, vec![at])
}

/// Cuts the power of all machines at the same time.
fn power_cut_all(sim: &mut SimCluster<'_>) -> Undo {
    let any = sim.hosts.iter().any(|member| member.up);
    let name = "fault: power cut of all members";
    sim.env.counters.add(name, u64::from(any));
    let runs = |at: &usize| sim.hosts[*at].slot_state.may_run();
    let all: Vec<usize> = (0..sim.hosts.len()).filter(runs).collect();
    for at in &all {
        sim.power_cut(*at);
    }
    block_start(sim.hosts, all)
}

/// Cuts the power of all machines and restarts them. Used after all other phases.
pub fn power_cycle(sim: &mut SimCluster<'_>) {
    let undo = power_cut_all(sim);
    revert(sim, undo);
}

fn block_start(hosts: &mut Hosts, members: Vec<usize>) -> Undo {
    for at in &members {
        hosts[*at].start_blocks += 1;
    }
    Undo::Boot(members)
}

fn revert(sim: &mut SimCluster<'_>, undo: Undo) {
    match undo {
        Undo::Boot(members) => {
            for at in members {
                sim.hosts[at].start_blocks -= 1;
                let delay = sim.hosts[at].entropy.below(50_000_000);
                sim.env.schedule_after(delay, WorldEvent::Boot { at });
            }
        }
        Undo::Resume(at) => {
            sim.hosts[at].paused -= 1;
            if sim.hosts[at].paused == 0 {
                count_pause(sim.env, sim.hosts, at);
                sim.network.restart_transfer_timeouts(at, sim.env.now());
                release_effects(sim, at);
            }
            sim.hosts.schedule_turn(sim.env, at);
        }
        Undo::Unblock(pairs, partition) => {
            for (from, to) in pairs {
                sim.network.unblock(sim.env, from, to, partition);
            }
        }
        Undo::RestoreDiskSpeed(at) => sim.hosts[at].disk_slowdown = 1,
        Undo::RestoreCapacity(at) => sim.hosts[at].disk.capacity = None,
        Undo::Scrub(at) => {
            if sim.hosts[at].store.damage().replace(0) > 0 {
                disks::report_damage(sim.env, sim.hosts, at);
            }
        }
        Undo::RemoveFirewall(pairs) => sim.network.remove_firewall(&pairs),
        Undo::Unthrottle(at) => sim.network.unthrottle(at),
    }
}

/// Starts the operations that a member emitted before its pause.
fn release_effects(sim: &mut SimCluster<'_>, at: usize) {
    for effect in std::mem::take(&mut sim.hosts[at].held_effects) {
        if let Effect::Disk { ticket, op } = effect {
            sim.hosts.execute_disk(sim.env, at, ticket, op);
        } else if let Effect::Link(op) = effect {
            sim.network.execute_link(sim.env, sim.hosts, at, op);
        }
    }
}

/// Counts a finished pause, but only if the member was due to run during it. Counts long pauses
/// separately.
fn count_pause(env: &mut Environment, hosts: &mut Hosts, at: usize) {
    let member = &mut hosts[at];
    if !std::mem::take(&mut member.missed_turn) || !member.up {
        return;
    }
    env.counters.hit("fault: pause");
    let long = env.now() - member.paused_at > env.plan.cluster.election_ms * 1_000_000;
    let name = "fault: pause longer than an election timeout";
    env.counters.add(name, u64::from(long));
}

fn move_leader(env: &mut Environment, hosts: &mut Hosts, to: usize) {
    let Some(at) = hosts.leader().filter(|at| hosts[*at].serving) else {
        return;
    };
    let moves = u64::from(at != to);
    env.counters.add("fault: leadership moved", moves);
    let mut targets = vec![to];
    if at != to && env.plan.failover.has_concurrent_transfers {
        env.counters.hit("fault: concurrent transfers");
        targets.extend((0..hosts.len()).filter(|other| hosts.is_voter(*other)));
    }
    for to in targets {
        let target_id = MemberId::get(hosts[to].id);
        hosts.call(
            env,
            at,
            Request::MoveLeader(rpc::MoveLeaderRequest { target_id }),
        );
    }
}
