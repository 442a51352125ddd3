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
        client::Clients,
        crash,
        env::{Disturbance, Environment},
        event::WorldEvent,
        hosts::Hosts,
        network::{Network, Partition},
        operator::Operator,
        workload::Workload,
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
    pub fn on_fault(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        workload: &mut Workload,
        operator: &Operator,
        number: usize,
    ) {
        if env.faults_ended() {
            return;
        }
        let plan = env.plan.clone();
        match plan.faults[number].kind {
            FaultKind::Triggered { trigger, .. } => self.triggers.arm(number, trigger),
            FaultKind::SwappedQuorum { .. } if !self.active.contains_key(&number) => {
                self.armed_swap = Some(number)
            }
            _ => self.start(
                env,
                hosts,
                (network, workload, operator),
                number,
                &plan.faults[number],
            ),
        }
    }

    /// Starts the first half of an armed [`FaultKind::SwappedQuorum`], and schedules the second.
    pub fn on_voter_change(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        parts: (&mut Network, &mut Workload),
    ) {
        if let Some(number) = self.armed_swap.take().filter(|_| !env.faults_ended())
            && let FaultKind::SwappedQuorum { after_ms } = env.plan.faults[number].kind
        {
            env.disturb(Disturbance::Cluster);
            let undo = quorums::tighten(env, hosts, parts);
            self.active.insert(number, (undo, Disturbance::Cluster));
            env.schedule_after(after_ms * 1_000_000, WorldEvent::FaultStart(number));
        }
    }

    /// Starts the fault whose trigger a member has met.
    pub fn on_trigger(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        parts: (&mut Network, &mut Workload, &Operator),
        at: usize,
        FiredTrigger { number, peer }: FiredTrigger,
    ) {
        let planned = &env.plan.faults[number];
        let FaultKind::Triggered { fault, .. } = planned.kind else {
            unreachable!("only triggered faults are armed");
        };
        let fault = Fault {
            kind: fault.at(at),
            ..planned.clone()
        };
        if let Some(peer) = peer {
            let quality = parts.0.quality();
            let arrival = (quality.delay_us + quality.jitter_us) * 1000;
            let delay = arrival + draw::log_uniform(1000, 20_000_000, &mut hosts[peer].entropy);
            let boot = hosts[peer].boot;
            env.schedule_after(delay, WorldEvent::PeerCrash { at: peer, boot });
        }
        self.start(env, hosts, parts, number, &fault);
    }

    fn start(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        (network, workload, operator): (&mut Network, &mut Workload, &Operator),
        number: usize,
        fault: &Fault,
    ) {
        env.note(&format!(
            "fault {number}: {:?} for {} ms",
            fault.kind, fault.for_ms
        ));
        // The target is resolved first, because the fault may end its leadership.
        let target = fault.kind.target();
        let slot = target.and_then(|target| resolve_target(hosts, target));
        let part = slot.map_or(Disturbance::Cluster, Disturbance::Member);
        env.disturb(part);
        if let Some((at, fault)) = slot.zip(MemberFault::of(&fault.kind)) {
            self.triggers.on_hit(&hosts[at], fault);
        }
        let undo = self.inject(env, hosts, network, workload, operator, fault);
        if target.is_none() || slot.is_some() {
            let lasts = undo.is_some() || matches!(fault.kind, FaultKind::StalledDisk { .. });
            let end = env.now() + if lasts { fault.for_ms * 1_000_000 } else { 0 };
            env.trace
                .on_fault(slot, env.now(), end, &format!("{:?}", fault.kind));
        }
        if let Some(undo) = undo {
            if let Some((first_half, _)) = self.active.insert(number, (undo, part)) {
                revert(env, hosts, network, first_half);
            }
            env.schedule_after(fault.for_ms * 1_000_000, WorldEvent::FaultEnd(number));
        }
    }

    /// Reverts a fault at its scheduled end.
    pub fn on_fault_end(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        number: usize,
    ) {
        if let Some((undo, part)) = self.active.remove(&number) {
            env.disturb(part);
            revert(env, hosts, network, undo);
        }
    }

    /// Reverts all active faults and prevents new ones.
    pub fn end_faults(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        clients: &mut Clients,
    ) {
        env.end_fault_phase();
        env.trace.end_faults(env.now());
        // Some members are now isolated or down, and a leader among them cannot transfer its
        // leadership.
        clients.shared.movers = 0;
        env.disturb(Disturbance::Cluster);
        self.triggers.disarm();
        for (_, (undo, _)) in std::mem::take(&mut self.active) {
            revert(env, hosts, network, undo);
        }
        for member in hosts.iter_mut() {
            member.next_disk_fault = None;
            member.crash_at = None;
            member.misdirect_next_write = false;
            member.misdirect_next_read = false;
            member
                .io_queues
                .values_mut()
                .for_each(|queue| queue.stalled_until = 0);
        }
        network.stop_dropping();
        self.armed_crashes.clear();
    }

    fn inject(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        workload: &mut Workload,
        operator: &Operator,
        fault: &Fault,
    ) -> Option<Undo> {
        let kind = &fault.kind;
        match kind {
            FaultKind::Kill { target } => {
                let at = resolve_target(hosts, *target)?;
                Some(kill_temporarily(env, hosts, network, workload, at))
            }
            FaultKind::PowerCut { target } => {
                let at = resolve_target(hosts, *target)?;
                crash::power_cut(env, hosts, network, workload, at);
                Some(block_start(hosts, vec![at]))
            }
            FaultKind::PowerCutAll => Some(power_cut_all(env, hosts, network, workload)),
            FaultKind::SwappedQuorum { .. } => {
                let parts = (network, workload, operator);
                Some(quorums::damage_quorum(env, hosts, parts, fault))
            }
            FaultKind::Pause { target } => {
                let at = resolve_target(hosts, *target)?;
                let now = env.now();
                let member = &mut hosts[at];
                if member.paused == 0 {
                    (member.paused_at, member.missed_turn) = (now, false);
                }
                member.paused += 1;
                Some(Undo::Resume(at))
            }
            FaultKind::Terminate { target } => {
                let at = resolve_target(hosts, *target)?;
                if hosts[at].up {
                    env.counters.hit("fault: asked to stop");
                    if !(workload.api.as_mut()).is_some_and(|api| api.terminate(env, at)) {
                        hosts[at].terminating = true;
                        hosts.deliver(env, at, Event::Signal(Signal::Terminate));
                    }
                }
                None
            }
            FaultKind::MoveLeader { to } => {
                move_leader(env, hosts, *to);
                None
            }
            FaultKind::CrashAt {
                target,
                point,
                power,
            } => {
                let at = resolve_target(hosts, *target)?;
                if *point == CrashPoint::BootFounded {
                    return None; // Members are founded before faults begin.
                }
                hosts[at].crash_at = Some((*point, *power));
                point
                    .is_at_boot()
                    .then(|| kill_temporarily(env, hosts, network, workload, at))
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
            | FaultKind::SlowLinks { .. } => inject_network_fault(env, hosts, network, kind),
            FaultKind::ClockJump { .. }
            | FaultKind::WallJump { .. }
            | FaultKind::ClockRate { .. } => {
                inject_clock_fault(env, hosts, &mut workload.clients, kind)
            }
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
            | FaultKind::LostDisk { .. } => {
                inject_disk_fault(env, hosts, network, workload, operator, fault)
            }
        }
    }

    /// Crashes a member if a crash is armed for one of these points.
    pub fn maybe_crash(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        workload: &mut Workload,
        at: usize,
        points: &[CrashPoint],
    ) {
        let is_reached = |armed: &mut (CrashPoint, bool)| points.contains(&armed.0);
        let mut armed = hosts[at].crash_at.take_if(is_reached);
        if armed.is_none() {
            armed = self.take_armed_crash(points);
        }
        let Some((point, power)) = armed else {
            return;
        };
        env.counters.hit(point.counter());
        env.note(&format!("member {at} crashes at {point:?}, power: {power}"));
        self.crash(env, hosts, network, workload, at, power);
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
    pub fn crash(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        workload: &mut Workload,
        at: usize,
        power: bool,
    ) {
        let fault = if power {
            MemberFault::PowerCut
        } else {
            MemberFault::Kill
        };
        self.triggers.on_hit(&hosts[at], fault);
        match power {
            true => crash::power_cut(env, hosts, network, workload, at),
            false => crash::kill(env, hosts, network, workload, at),
        }
        let pause = hosts[at].entropy.between(1_000_000, 2_000_000_000);
        env.schedule_after(pause, WorldEvent::Boot { at });
    }

    /// Kills, isolates or slows down the members outside the core.
    pub fn disable_members_outside_core(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        workload: &mut Workload,
        core: &[usize],
    ) {
        let others: Vec<usize> = (0..hosts.len())
            .filter(|at| !core.contains(at) && hosts[*at].slot_state.may_run())
            .collect();
        for at in others {
            let choice = hosts[at].entropy.below(3);
            let name = ["Kill", "Isolate", "SlowDisk"][choice as usize];
            env.trace.on_fault(Some(at), env.now(), u64::MAX, name);
            match choice {
                0 => {
                    crash::kill(env, hosts, network, workload, at);
                    hosts[at].start_blocks += 1;
                    self.active.insert(
                        usize::MAX - at,
                        (Undo::Boot(vec![at]), Disturbance::Cluster),
                    );
                }
                1 => {
                    for other in 0..hosts.len() {
                        if other != at {
                            if !env.plan.deaf {
                                self.cut_off.insert((at, other));
                            }
                            self.cut_off.insert((other, at));
                        }
                    }
                }
                _ => {
                    hosts[at].disk_slowdown = 50;
                    self.active.insert(
                        usize::MAX - at,
                        (Undo::RestoreDiskSpeed(at), Disturbance::Cluster),
                    );
                }
            }
        }
        for (from, to) in self.cut_off.clone() {
            network.block(from, to, OUTSIDE_CORE);
        }
    }

    /// Reverts all faults except damaged disks.
    pub fn heal(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        clients: &mut Clients,
    ) {
        self.end_faults(env, hosts, network, clients);
        for (from, to) in std::mem::take(&mut self.cut_off) {
            network.unblock(env, from, to, OUTSIDE_CORE);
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

fn kill_temporarily(
    env: &mut Environment,
    hosts: &mut Hosts,
    network: &mut Network,
    workload: &mut Workload,
    at: usize,
) -> Undo {
    crash::kill(env, hosts, network, workload, at);
    block_start(hosts, vec![at])
}

/// Cuts the power of all machines at the same time.
fn power_cut_all(
    env: &mut Environment,
    hosts: &mut Hosts,
    network: &mut Network,
    workload: &mut Workload,
) -> Undo {
    let any = hosts.iter().any(|member| member.up);
    let name = "fault: power cut of all members";
    env.counters.add(name, u64::from(any));
    let runs = |at: &usize| hosts[*at].slot_state.may_run();
    let all: Vec<usize> = (0..hosts.len()).filter(runs).collect();
    for at in &all {
        crash::power_cut(env, hosts, network, workload, *at);
    }
    block_start(hosts, all)
}

/// Cuts the power of all machines and restarts them. Used after all other phases.
pub fn power_cycle(
    env: &mut Environment,
    hosts: &mut Hosts,
    network: &mut Network,
    workload: &mut Workload,
) {
    let undo = power_cut_all(env, hosts, network, workload);
    revert(env, hosts, network, undo);
}

fn block_start(hosts: &mut Hosts, members: Vec<usize>) -> Undo {
    for at in &members {
        hosts[*at].start_blocks += 1;
    }
    Undo::Boot(members)
}

fn revert(env: &mut Environment, hosts: &mut Hosts, network: &mut Network, undo: Undo) {
    match undo {
        Undo::Boot(members) => {
            for at in members {
                hosts[at].start_blocks -= 1;
                let delay = hosts[at].entropy.below(50_000_000);
                env.schedule_after(delay, WorldEvent::Boot { at });
            }
        }
        Undo::Resume(at) => {
            hosts[at].paused -= 1;
            if hosts[at].paused == 0 {
                count_pause(env, hosts, at);
                network.restart_transfer_timeouts(at, env.now());
                release_effects(env, hosts, network, at);
            }
            hosts.schedule_turn(env, at);
        }
        Undo::Unblock(pairs, partition) => {
            for (from, to) in pairs {
                network.unblock(env, from, to, partition);
            }
        }
        Undo::RestoreDiskSpeed(at) => hosts[at].disk_slowdown = 1,
        Undo::RestoreCapacity(at) => hosts[at].disk.capacity = None,
        Undo::Scrub(at) => {
            if hosts[at].store.damage().replace(0) > 0 {
                disks::report_damage(env, hosts, at);
            }
        }
        Undo::RemoveFirewall(pairs) => network.remove_firewall(&pairs),
        Undo::Unthrottle(at) => network.unthrottle(at),
    }
}

/// Starts the operations that a member emitted before its pause.
fn release_effects(env: &mut Environment, hosts: &mut Hosts, network: &mut Network, at: usize) {
    for effect in std::mem::take(&mut hosts[at].held_effects) {
        if let Effect::Disk { ticket, op } = effect {
            hosts.execute_disk(env, at, ticket, op);
        } else if let Effect::Link(op) = effect {
            network.execute_link(env, hosts, at, op);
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
