//! Injects the faults of the plan and reverts them: at their scheduled end, or at the end of the
//! fault phase. Some members stay isolated or down during the liveness phase.

use std::collections::{BTreeMap, BTreeSet};

use fated_core::{
    backend::ReadSnapshot,
    kernel::{ApiError, CallId, EntryId, Event, MemberId, Request, Response, Signal},
};
use fated_proto::etcdserverpb as rpc;

use crate::{
    device::disk::Disk,
    plan::{
        HostilePlan,
        faults::{DiskFault, FaultKind, Part, Point, Shape, Target},
    },
    world::{Item, World, io_queues::IO_QUEUES, links::Barrier},
};

/// First ID of calls that are not part of the history.
const OWN_CALLS: u64 = 1 << 40;

const OUTSIDE_CORE: Barrier = Barrier {
    kind: "blocked: left behind",
    hold: false,
};

/// State of fault injection.
#[derive(Default, Debug)]
pub struct Nemesis {
    /// Revert action of each active fault.
    active: BTreeMap<usize, Undo>,
    calls: u64,
    /// Responses to its own calls, until the sender takes them.
    pub answers: BTreeMap<CallId, Result<Response, ApiError>>,
    /// Points at which the first member to arrive crashes, and whether by a power cut.
    crash_first: Vec<(Point, bool)>,
    /// Whether the fault phase has ended. No fault starts after that.
    pub over: bool,
    /// Blocked directions between members in the liveness phase.
    cut_off: BTreeSet<(usize, usize)>,
}

#[derive(Clone, Debug)]
enum Undo {
    Boot(Vec<usize>),
    Resume(usize),
    Unblock(Vec<(usize, usize)>, Barrier),
    Quick(usize),
    Capacity(usize),
    Fast(usize),
}

impl World {
    /// Schedules all faults of the plan.
    pub fn schedule_faults(&mut self) {
        let plan = self.plan.clone();
        self.after(0, Item::LookAround);
        for (number, fault) in plan.faults.iter().enumerate() {
            self.after(fault.at_ms * 1_000_000, Item::FaultBegins(number));
        }
    }

    /// Starts a planned fault.
    pub fn on_fault(&mut self, number: usize) {
        if self.nemesis.over {
            return;
        }
        let plan = self.plan.clone();
        let fault = &plan.faults[number];
        self.note(&format!(
            "fault {number}: {:?} for {} ms",
            fault.kind, fault.for_ms
        ));
        if let Some(undo) = self.strike(&fault.kind, fault.for_ms) {
            self.nemesis.active.insert(number, undo);
            self.after(fault.for_ms * 1_000_000, Item::FaultEnds(number));
        }
    }

    /// Reverts a fault at its scheduled end.
    pub fn on_fault_end(&mut self, number: usize) {
        if let Some(undo) = self.nemesis.active.remove(&number) {
            self.undo(undo);
        }
    }

    /// Reverts all active faults and prevents new ones.
    pub fn end_faults(&mut self) {
        self.nemesis.over = true;
        // Some members are now isolated or down, and a leader among them cannot transfer its
        // leadership.
        self.clients.shared.movers = 0;
        for (_, undo) in std::mem::take(&mut self.nemesis.active) {
            self.undo(undo);
        }
        for member in &mut self.members {
            member.failing = None;
            member.crash_at = None;
            member.miswrites = false;
            member.misreads = false;
            member
                .io_queues
                .values_mut()
                .for_each(|queue| queue.stalled_until = 0);
        }
        self.network.break_snapshot.clear();
        self.nemesis.crash_first.clear();
        let quality = &mut self.network.quality;
        quality.hostile = HostilePlan::default();
        (
            quality.loss_ppm,
            quality.corrupt_ppm,
            quality.client_loss_ppm,
        ) = (0, 0, 0);
    }

    fn target(&self, target: Target) -> Option<usize> {
        match target {
            Target::Member(at) => self.members[at].standing.runs().then_some(at),
            Target::Leader => self.leader(),
        }
    }

    fn strike(&mut self, kind: &FaultKind, for_ms: u64) -> Option<Undo> {
        match kind {
            FaultKind::Kill { target } => {
                let at = self.target(*target)?;
                self.kill(at);
                Some(self.forbid(vec![at]))
            }
            FaultKind::PowerCut { target } => {
                let at = self.target(*target)?;
                self.power_cut(at);
                Some(self.forbid(vec![at]))
            }
            FaultKind::PowerCutAll => Some(self.power_cut_all()),
            FaultKind::Pause { target } => {
                let at = self.target(*target)?;
                let now = self.now;
                let member = &mut self.members[at];
                if member.paused == 0 {
                    (member.paused_at, member.withheld) = (now, false);
                }
                member.paused += 1;
                Some(Undo::Resume(at))
            }
            FaultKind::Terminate { target } => {
                let at = self.target(*target)?;
                if self.members[at].up {
                    self.counters.hit("fault: asked to stop");
                    self.members[at].terminating = true;
                    self.event_now(at, Event::Signal(Signal::Terminate));
                }
                None
            }
            FaultKind::Block { shape, pairs, hold } => {
                let kind = shape_counter(*shape);
                if *shape == Shape::Silence {
                    for (from, to) in pairs {
                        self.silence_links(*from, *to);
                    }
                }
                Some(self.block_all(pairs.clone(), Barrier { kind, hold: *hold }))
            }
            FaultKind::Isolate {
                target,
                inbound,
                outbound,
                hold,
            } => {
                let at = self.target(*target)?;
                let others = (0..self.members.len()).filter(|other| *other != at);
                let mut pairs = Vec::new();
                for other in others {
                    pairs.extend(inbound.then_some((other, at)));
                    pairs.extend(outbound.then_some((at, other)));
                }
                let kind = "blocked: one member isolated";
                Some(self.block_all(pairs, Barrier { kind, hold: *hold }))
            }
            FaultKind::Reset { target } => {
                let at = self.target(*target)?;
                self.reset_links(at);
                None
            }
            FaultKind::MoveLeader { to } => {
                self.move_leader(*to);
                None
            }
            FaultKind::CrashAt {
                target,
                point,
                power,
            } => {
                let at = self.target(*target)?;
                if *point == Point::BootFounded {
                    return None; // Members are founded before faults begin.
                }
                self.members[at].crash_at = Some((*point, *power));
                point.is_at_boot().then(|| self.kill_temporarily(at))
            }
            FaultKind::CrashFirst { point, power } => {
                self.nemesis.crash_first.push((*point, *power));
                None
            }
            FaultKind::ResetSnapshot { target } => {
                let at = self.target(*target)?;
                self.network.break_snapshot.insert(at);
                None
            }
            FaultKind::SlowLinks {
                target,
                bytes_per_ms,
            } => {
                let at = self.target(*target)?;
                self.network.slow.insert(at, *bytes_per_ms);
                Some(Undo::Fast(at))
            }
            FaultKind::SlowDisk { .. }
            | FaultKind::StalledDisk { .. }
            | FaultKind::DiskError { .. }
            | FaultKind::FullDisk { .. }
            | FaultKind::Rot { .. }
            | FaultKind::Miswrite { .. }
            | FaultKind::Misread { .. }
            | FaultKind::LostDisk { .. } => self.strike_disk(kind, for_ms),
            FaultKind::ClockJump { target, ms } => {
                let at = self.target(*target)?;
                self.counters
                    .add("fault: clock jump", u64::from(self.members[at].up));
                let now = self.now;
                self.members[at].clock.jump(now, ms * 1_000_000);
                if let Ok(forward) = u64::try_from(*ms) {
                    self.clients.shared.jumps.push((now, forward * 1_000_000));
                }
                self.consider(at);
                None
            }
            FaultKind::WallJump { member, ms } => {
                if self.members[*member].up {
                    self.counters.hit("fault: civil time to and fro");
                }
                self.members[*member].clock.jump_wall(ms * 1_000_000);
                None
            }
            FaultKind::ClockRate { target, ppm } => {
                let at = self.target(*target)?;
                self.counters
                    .add("fault: clock rate", u64::from(self.members[at].up));
                let now = self.now;
                self.members[at].clock.set_rate(now, *ppm);
                self.consider(at);
                None
            }
        }
    }

    fn strike_disk(&mut self, kind: &FaultKind, for_ms: u64) -> Option<Undo> {
        match kind {
            FaultKind::SlowDisk { target, times } => {
                let at = self.target(*target)?;
                self.members[at].slow_times = *times;
                Some(Undo::Quick(at))
            }
            FaultKind::StalledDisk { target } => {
                let at = self.target(*target)?;
                let until = self.now + for_ms * 1_000_000;
                for queue in IO_QUEUES {
                    let state = self.members[at].io_queues.entry(queue).or_default();
                    state.stalled_until = until;
                }
                None
            }
            FaultKind::DiskError { target, on } => {
                let at = self.target(*target)?;
                self.members[at].failing = Some(*on);
                (*on == DiskFault::Read).then(|| self.kill_temporarily(at))
            }
            FaultKind::FullDisk { target } => {
                let at = self.target(*target)?;
                let disk = &mut self.members[at].disk;
                disk.capacity = Some(disk.used_bytes());
                Some(Undo::Capacity(at))
            }
            FaultKind::Miswrite { member }
            | FaultKind::Misread { member }
            | FaultKind::LostDisk { member, .. }
            | FaultKind::Rot { member }
                if !self.may_damage_disk(*member) =>
            {
                None
            }
            FaultKind::Miswrite { member } => {
                self.members[*member].miswrites = true;
                None
            }
            FaultKind::Misread { member } => {
                self.members[*member].misreads = true;
                Some(self.kill_temporarily(*member))
            }
            FaultKind::LostDisk { member, part } => Some(self.lose_disk(*member, *part)),
            FaultKind::Rot { member } => {
                let at = *member;
                self.kill(at);
                let member = &mut self.members[at];
                if let Some((name, offset)) = member.disk.rot(&mut member.entropy) {
                    member.rotten = true;
                    self.counters.hit("fault: a bit of the log flipped");
                    self.note(&format!("a bit flips in {name} at {offset} of member {at}"));
                }
                Some(self.forbid(vec![at]))
            }
            FaultKind::Kill { .. }
            | FaultKind::PowerCut { .. }
            | FaultKind::PowerCutAll
            | FaultKind::Pause { .. }
            | FaultKind::Terminate { .. }
            | FaultKind::Block { .. }
            | FaultKind::Isolate { .. }
            | FaultKind::Reset { .. }
            | FaultKind::ResetSnapshot { .. }
            | FaultKind::SlowLinks { .. }
            | FaultKind::ClockJump { .. }
            | FaultKind::WallJump { .. }
            | FaultKind::ClockRate { .. }
            | FaultKind::CrashAt { .. }
            | FaultKind::CrashFirst { .. }
            | FaultKind::MoveLeader { .. } => unreachable!("no fault of a disk: {kind:?}"),
        }
    }

    /// Arms the planned crashes during the first boot of members. Must be called before any member
    /// starts.
    pub fn arm_initial_members(&mut self) {
        for fault in &self.plan.clone().faults {
            if let FaultKind::CrashAt {
                target,
                point: Point::BootFounded,
                power,
            } = fault.kind
            {
                let at = match target {
                    Target::Member(at) => at,
                    Target::Leader => 0,
                };
                self.members[at].crash_at = Some((Point::BootFounded, power));
            }
        }
    }

    fn kill_temporarily(&mut self, at: usize) -> Undo {
        self.kill(at);
        self.forbid(vec![at])
    }

    /// Deletes a part of a data directory, or all of it. A member that finds only the other part
    /// refuses to start. A member with an empty directory cannot detect that it has voted before,
    /// so it must not start with its old ID: it stays down until the operator replaces it.
    fn lose_disk(&mut self, at: usize, part: Part) -> Undo {
        let undo = self.kill_temporarily(at);
        let member = &mut self.members[at];
        member.rotten = true;
        let applied = member.store.contents().consistent();
        let applied = applied.expect("a snapshot does not fail") != EntryId::ZERO;
        let logged = !member.disk.names().is_empty();
        if part != Part::Store {
            member.disk = Disk::default();
        }
        if part != Part::Log {
            member.store = member.store.after_loss();
        }
        let left = match part {
            Part::Log => applied,
            Part::Store => logged,
            Part::All => false,
        };
        member.must_refuse = left;
        member.halved = left;
        if !left {
            member.given_up = true;
        }
        self.counters.hit(match part {
            _ if !left => "fault: whole data directory lost",
            Part::Log => "fault: log lost",
            Part::Store | Part::All => "fault: store lost",
        });
        self.note(&format!("member {at} loses {part:?} of its disk"));
        undo
    }

    /// Crashes a member if a crash is armed for one of these points.
    pub fn maybe_crash(&mut self, at: usize, points: &[Point]) {
        let wanted = |armed: &mut (Point, bool)| points.contains(&armed.0);
        let mut armed = self.members[at].crash_at.take_if(wanted);
        if armed.is_none() {
            let mut first = self.nemesis.crash_first.iter();
            let place = first.position(|(point, _)| points.contains(point));
            armed = place.map(|place| self.nemesis.crash_first.remove(place));
        }
        let Some((point, power)) = armed else {
            return;
        };
        self.counters.hit(point.counter());
        self.note(&format!("member {at} crashes at {point:?}, power: {power}"));
        match power {
            true => self.power_cut(at),
            false => self.kill(at),
        }
        let pause = self.members[at].entropy.between(1_000_000, 2_000_000_000);
        self.after(pause, Item::Boot { at });
    }

    /// Cuts the power of all machines at the same time.
    fn power_cut_all(&mut self) -> Undo {
        let any = self.members.iter().any(|member| member.up);
        let name = "fault: power cut of all members";
        self.counters.add(name, u64::from(any));
        let runs = |at: &usize| self.members[*at].standing.runs();
        let all: Vec<usize> = (0..self.members.len()).filter(runs).collect();
        for at in &all {
            self.power_cut(*at);
        }
        self.forbid(all)
    }

    /// Cuts the power of all machines and restarts them. Used after all other phases.
    pub fn cut_all_and_boot(&mut self) {
        let undo = self.power_cut_all();
        self.undo(undo);
    }

    fn forbid(&mut self, members: Vec<usize>) -> Undo {
        for at in &members {
            self.members[*at].forbidden += 1;
        }
        Undo::Boot(members)
    }

    fn block_all(&mut self, pairs: Vec<(usize, usize)>, barrier: Barrier) -> Undo {
        for (from, to) in &pairs {
            self.block(*from, *to, barrier);
        }
        Undo::Unblock(pairs, barrier)
    }

    fn undo(&mut self, undo: Undo) {
        match undo {
            Undo::Boot(members) => {
                for at in members {
                    self.members[at].forbidden -= 1;
                    let delay = self.members[at].entropy.below(50_000_000);
                    self.after(delay, Item::Boot { at });
                }
            }
            Undo::Resume(at) => {
                self.members[at].paused -= 1;
                if self.members[at].paused == 0 {
                    self.count_pause(at);
                    self.transfers.restart_transfer_timeouts(at, self.now);
                }
                self.consider(at);
            }
            Undo::Unblock(pairs, barrier) => {
                for (from, to) in pairs {
                    self.unblock(from, to, barrier);
                }
            }
            Undo::Quick(at) => self.members[at].slow_times = 1,
            Undo::Capacity(at) => self.members[at].disk.capacity = None,
            Undo::Fast(at) => drop(self.network.slow.remove(&at)),
        }
    }

    /// Counts a finished pause, but only if the member was due to run during it. Counts long pauses
    /// separately.
    fn count_pause(&mut self, at: usize) {
        let member = &mut self.members[at];
        if !std::mem::take(&mut member.withheld) || !member.up {
            return;
        }
        self.counters.hit("fault: pause");
        let long = self.now - member.paused_at > self.plan.cluster.election_ms * 1_000_000;
        let name = "fault: pause longer than an election timeout";
        self.counters.add(name, u64::from(long));
    }

    /// Kills, isolates or slows down the members outside the core.
    pub fn disable_members_outside_core(&mut self, core: &[usize]) {
        let others: Vec<usize> = (0..self.members.len())
            .filter(|at| !core.contains(at) && self.members[*at].standing.runs())
            .collect();
        for at in others {
            match self.members[at].entropy.below(3) {
                0 => {
                    self.kill(at);
                    self.members[at].forbidden += 1;
                    self.nemesis
                        .active
                        .insert(usize::MAX - at, Undo::Boot(vec![at]));
                }
                1 => {
                    for other in 0..self.members.len() {
                        if other != at {
                            if !self.plan.deaf {
                                self.nemesis.cut_off.insert((at, other));
                            }
                            self.nemesis.cut_off.insert((other, at));
                        }
                    }
                }
                _ => {
                    self.members[at].slow_times = 50;
                    self.nemesis.active.insert(usize::MAX - at, Undo::Quick(at));
                }
            }
        }
        for (from, to) in self.nemesis.cut_off.clone() {
            self.block(from, to, OUTSIDE_CORE);
        }
    }

    /// Reverts all faults except damaged disks.
    pub fn heal(&mut self) {
        self.end_faults();
        for (from, to) in std::mem::take(&mut self.nemesis.cut_off) {
            self.unblock(from, to, OUTSIDE_CORE);
        }
    }

    fn move_leader(&mut self, to: usize) {
        let Some(at) = self.leader().filter(|at| self.members[*at].serving) else {
            return;
        };
        let moves = u64::from(at != to);
        self.counters.add("fault: leadership moved", moves);
        let request = Request::MoveLeader(rpc::MoveLeaderRequest {
            target_id: MemberId::get(self.members[to].id),
        });
        self.own_call(at, request);
    }

    /// Sends a call that is not part of the history.
    pub fn own_call(&mut self, at: usize, request: Request) -> CallId {
        let (call, event) = self.make_call(request);
        self.event_now(at, event);
        call
    }

    /// Schedules such a call. It is dropped if the member restarts or the fault phase ends before.
    pub fn own_call_at(&mut self, when: u64, at: usize, request: Request) -> CallId {
        let (call, event) = self.make_call(request);
        let boot = self.members[at].boot;
        self.at(when, Item::OwnCall { at, boot, event });
        call
    }

    fn make_call(&mut self, request: Request) -> (CallId, Event) {
        self.nemesis.calls += 1;
        let call = CallId::new(OWN_CALLS + self.nemesis.calls);
        let event = Event::Call {
            call,
            credentials: self.clients.own_credentials(),
            request,
        };
        (call, event)
    }

    /// Stores the response to one of its own calls. Ignores responses to calls that clients have
    /// abandoned.
    pub fn on_nemesis_reply(
        &mut self,
        at: usize,
        call: CallId,
        result: Result<Response, ApiError>,
    ) {
        assert!(
            at < self.members.len(),
            "a member that does not exist answers"
        );
        if call.get() >= OWN_CALLS {
            self.nemesis.answers.insert(call, result);
        }
    }
}

fn shape_counter(shape: Shape) -> &'static str {
    match shape {
        Shape::OneWay => "blocked: one direction",
        Shape::Pair => "blocked: one pair",
        Shape::Split => "blocked: split",
        Shape::Ring => "blocked: ring",
        Shape::Bridge => "blocked: bridge",
        Shape::Swizzle => "blocked: swizzle",
        Shape::Silence => "blocked: silence",
    }
}
