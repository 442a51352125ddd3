//! Injects the faults of the plan and reverts them: at their scheduled end, or at the end of the
//! fault phase. Some members stay isolated or down during the liveness phase.

mod disks;

use std::collections::{BTreeMap, BTreeSet};

use fated_core::kernel::{Event, MemberId, Request, Signal};
use fated_proto::etcdserverpb as rpc;

use self::disks::inject_disk_fault;
use crate::{
    plan::faults::{CrashPoint, Fault, FaultKind, FirewallScope, PartitionShape, Target},
    world::{
        client::Clients,
        crash,
        env::Environment,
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
    active: BTreeMap<usize, Undo>,
    /// Points at which the first member to arrive crashes, and whether by a power cut.
    armed_crashes: Vec<(CrashPoint, bool)>,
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
    Unthrottle(usize),
    RemoveFirewall(Vec<(usize, usize)>),
}

impl Nemesis {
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
        let fault = &plan.faults[number];
        env.note(&format!(
            "fault {number}: {:?} for {} ms",
            fault.kind, fault.for_ms
        ));
        // The target is resolved first, because the fault may end its leadership.
        let target = fault.kind.target().filter(|_| env.trace.has_lines());
        let slot = target.and_then(|target| resolve_target(hosts, target));
        let undo = self.inject(env, hosts, network, workload, operator, fault);
        if target.is_none() || slot.is_some() {
            let lasts = undo.is_some() || matches!(fault.kind, FaultKind::StalledDisk { .. });
            let end = env.now() + if lasts { fault.for_ms * 1_000_000 } else { 0 };
            env.trace
                .on_fault(slot, env.now(), end, &format!("{:?}", fault.kind));
        }
        if let Some(undo) = undo {
            self.active.insert(number, undo);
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
        if let Some(undo) = self.active.remove(&number) {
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
        for (_, undo) in std::mem::take(&mut self.active) {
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
                    hosts[at].terminating = true;
                    hosts.deliver(env, at, Event::Signal(Signal::Terminate));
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
                self.armed_crashes.push((*point, *power));
                None
            }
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
            let mut first = self.armed_crashes.iter();
            let position = first.position(|(point, _)| points.contains(point));
            armed = position.map(|position| self.armed_crashes.remove(position));
        }
        let Some((point, power)) = armed else {
            return;
        };
        env.counters.hit(point.counter());
        env.note(&format!("member {at} crashes at {point:?}, power: {power}"));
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
                    self.active.insert(usize::MAX - at, Undo::Boot(vec![at]));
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
                    self.active
                        .insert(usize::MAX - at, Undo::RestoreDiskSpeed(at));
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

fn inject_network_fault(
    env: &mut Environment,
    hosts: &Hosts,
    network: &mut Network,
    kind: &FaultKind,
) -> Option<Undo> {
    match kind {
        FaultKind::Block { shape, pairs, hold } => {
            let kind = shape_counter(*shape);
            if *shape == PartitionShape::Silence {
                for (from, to) in pairs {
                    network.silence_links(env, *from, *to);
                }
            }
            Some(block_all(
                network,
                pairs.clone(),
                Partition { kind, hold: *hold },
            ))
        }
        FaultKind::Isolate {
            target,
            inbound,
            outbound,
            hold,
        } => {
            let at = resolve_target(hosts, *target)?;
            let others = (0..hosts.len()).filter(|other| *other != at);
            let mut pairs = Vec::new();
            for other in others {
                pairs.extend(inbound.then_some((other, at)));
                pairs.extend(outbound.then_some((at, other)));
            }
            let kind = "blocked: one member isolated";
            Some(block_all(network, pairs, Partition { kind, hold: *hold }))
        }
        FaultKind::Reset { target } => {
            let at = resolve_target(hosts, *target)?;
            network.reset_links(env, at);
            None
        }
        FaultKind::Firewall { target, scope } => {
            let at = resolve_target(hosts, *target)?;
            let others = (0..hosts.len()).filter(|other| *other != at);
            let pairs = others.flat_map(|other| [(other, at), (at, other)]);
            let pairs = pairs.filter(|&(from, to)| match scope {
                FirewallScope::Inbound => to == at,
                FirewallScope::Outbound => from == at,
                FirewallScope::OnePeer => [from, to].contains(&((at + 1) % hosts.len())),
                FirewallScope::All => true,
            });
            let pairs: Vec<_> = pairs.collect();
            network.add_firewall(env, &pairs);
            Some(Undo::RemoveFirewall(pairs))
        }
        FaultKind::ResetSnapshot { target } => {
            let at = resolve_target(hosts, *target)?;
            network.break_next_snapshot(at);
            None
        }
        FaultKind::SlowLinks {
            target,
            bytes_per_ms,
        } => {
            let at = resolve_target(hosts, *target)?;
            network.throttle(at, *bytes_per_ms);
            Some(Undo::Unthrottle(at))
        }
        _ => unreachable!("not a network fault: {kind:?}"),
    }
}

fn inject_clock_fault(
    env: &mut Environment,
    hosts: &mut Hosts,
    clients: &mut Clients,
    kind: &FaultKind,
) -> Option<Undo> {
    match kind {
        FaultKind::ClockJump { target, ms } => {
            let at = resolve_target(hosts, *target)?;
            env.counters
                .add("fault: clock jump", u64::from(hosts[at].up));
            let now = env.now();
            hosts[at].clock.jump(now, ms * 1_000_000);
            if let Ok(forward) = u64::try_from(*ms) {
                clients.shared.clock_jumps.push((now, forward * 1_000_000));
            }
            hosts.schedule_turn(env, at);
            None
        }
        FaultKind::WallJump { member, ms } => {
            if hosts[*member].up {
                env.counters.hit("fault: civil time to and fro");
            }
            hosts[*member].clock.jump_wall(ms * 1_000_000);
            None
        }
        FaultKind::ClockRate { target, ppm } => {
            let at = resolve_target(hosts, *target)?;
            env.counters
                .add("fault: clock rate", u64::from(hosts[at].up));
            let now = env.now();
            hosts[at].clock.set_rate(now, *ppm);
            hosts.schedule_turn(env, at);
            None
        }
        _ => unreachable!("not a clock fault: {kind:?}"),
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

fn block_all(network: &mut Network, pairs: Vec<(usize, usize)>, partition: Partition) -> Undo {
    for (from, to) in &pairs {
        network.block(*from, *to, partition);
    }
    Undo::Unblock(pairs, partition)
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
        Undo::RemoveFirewall(pairs) => network.remove_firewall(&pairs),
        Undo::Unthrottle(at) => network.unthrottle(at),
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
    let request = Request::MoveLeader(rpc::MoveLeaderRequest {
        target_id: MemberId::get(hosts[to].id),
    });
    hosts.call(env, at, request);
}

fn shape_counter(shape: PartitionShape) -> &'static str {
    match shape {
        PartitionShape::OneWay => "blocked: one direction",
        PartitionShape::Pair => "blocked: one pair",
        PartitionShape::Split => "blocked: split",
        PartitionShape::Ring => "blocked: ring",
        PartitionShape::Bridge => "blocked: bridge",
        PartitionShape::Swizzle => "blocked: swizzle",
        PartitionShape::Silence => super::network::SILENCE_COUNTER,
    }
}
