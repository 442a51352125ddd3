//! Passes queued events and the effects of members to the parts of the world that handle them.

use fated_core::{
    kernel::{ApiError, Effect, Event, Fault, IoQueue, mutant},
    node::Node,
};

use crate::{
    device::store::Store,
    observe::{guarantees::COPIES_ARE_CURRENT, trace},
    plan::faults::CrashPoint,
    world::{World, event::WorldEvent, hosts::config, inquiry, operator::machines::on_switch_off},
};

/// Average number of turns between two comparisons of the copies of state in a member.
const STEPS_PER_COPY_CHECK: u64 = 7;

impl World {
    /// Advances the time to the next event and processes it.
    pub fn advance(&mut self) {
        if self.history_end.is_none() {
            self.monitors
                .check_idle(&mut self.env, &self.hosts, &mut self.workload);
        }
        let (env, hosts, network) = (&mut self.env, &mut self.hosts, &mut self.network);
        let Some(item) = env.pop_event() else {
            return;
        };
        let may_branch = env.fault_phase_ms().is_some() && !env.faults_ended();
        mutant::STEP.set(env.trace.steps() * u64::from(may_branch));
        match item {
            WorldEvent::Event { at, boot, event } => {
                if hosts[at].boot == boot {
                    hosts.deliver(env, at, event);
                }
            }
            WorldEvent::DirectCall { at, boot, event } => {
                if hosts[at].boot == boot && !env.faults_ended() {
                    hosts.deliver(env, at, event);
                }
            }
            WorldEvent::Wake { at, boot } => hosts.on_wake(env, at, boot),
            WorldEvent::Io { at, boot, queue } => self.on_io(at, boot, queue),
            WorldEvent::Dial(dial) => network.on_dial(env, hosts, dial),
            WorldEvent::Frame(frame) => network.deliver_frame(env, hosts, frame),
            WorldEvent::Replay(replay) => network.on_replay(env, hosts, replay),
            WorldEvent::Reset { at, link } => network.on_reset(env, hosts, at, link),
            WorldEvent::Boot { at } => inquiry::on_boot(env, hosts, network, at),
            WorldEvent::InquiryEnd { at, run, calls } => {
                inquiry::on_end(env, hosts, at, run, calls)
            }
            WorldEvent::MembershipStep(number) => {
                let (mut sim, _, operator, _) = self.split();
                operator.on_change(&mut sim, number)
            }
            WorldEvent::OperatorPoll => self.operator.poll(env, hosts),
            WorldEvent::SwitchOff { at, boot } => on_switch_off(&mut self.cluster(), at, boot),
            WorldEvent::CrashPoint { at, boot, point } => {
                if hosts[at].boot == boot && hosts[at].up {
                    self.survives(at, &[point]);
                }
            }
            WorldEvent::PeerCrash { at, boot } => {
                if hosts[at].boot == boot && hosts[at].up && !env.faults_ended() {
                    env.counters
                        .hit("trigger: receiver of the frame crashed next");
                    let power = hosts[at].entropy.one_in(2);
                    let (mut sim, nemesis, ..) = self.split();
                    nemesis.crash(&mut sim, at, power);
                }
            }
            WorldEvent::FaultStart(number) => {
                self.drill.on_fault(env, hosts, network, number);
                let (mut sim, nemesis, operator, _) = self.split();
                nemesis.on_fault(&mut sim, operator, number)
            }
            WorldEvent::FaultEnd(number) => {
                let (mut sim, nemesis, ..) = self.split();
                nemesis.on_fault_end(&mut sim, number)
            }
            WorldEvent::VoterChange => {
                let (mut sim, nemesis, ..) = self.split();
                nemesis.on_voter_change(&mut sim)
            }
            WorldEvent::PresencePoll => {
                let (mut sim, _, operator, probes) = self.split();
                probes.presence.poll(&mut sim, operator)
            }
            WorldEvent::Client(item) => self.cluster().on_client_event(item),
            WorldEvent::Watch(item) => self.cluster().on_watcher_event(item),
            WorldEvent::Proxy(item) => self.cluster().on_proxy_event(item),
            WorldEvent::Api(item) => self.cluster().on_api_event(item),
        }
    }

    /// Executes the next step of an I/O queue. The member may crash before or after it.
    fn on_io(&mut self, at: usize, boot: u64, queue: IoQueue) {
        if self.hosts[at].boot != boot
            || !self.hosts[at].up
            || self.hosts.defer_stalled_io(&mut self.env, at, queue)
        {
            return;
        }
        if let Some(point) = self.hosts.crash_point_before_io(at, queue)
            && !self.survives(at, &[point])
        {
            return;
        }
        let step = self.hosts.begin_io_step(&mut self.env, at, queue);
        if queue != IoQueue::Read {
            self.try_start_from_copy(at);
        }
        if self.survives(at, &step.crash_points()) {
            self.hosts.finish_io_step(&mut self.env, at, queue, step);
        } else if step.is_within_removal() {
            self.env
                .counters
                .hit("crash: between the removals of two segments");
        }
    }

    /// Crashes a member if a crash is armed for one of these points. Returns true if it still runs.
    pub(super) fn survives(&mut self, at: usize, points: &[CrashPoint]) -> bool {
        let (mut sim, nemesis, ..) = self.split();
        nemesis.maybe_crash(&mut sim, at, points);
        self.hosts[at].up
    }

    /// Records the events with which a member begins a turn.
    pub fn on_events(&mut self, at: usize, events: &[Event]) {
        if self.history_end.is_none() {
            self.monitors
                .on_events(&mut self.env, &self.hosts, at, events);
        }
    }

    /// Executes one effect of a member.
    pub fn execute(&mut self, at: usize, effect: Effect) {
        let (env, hosts) = (&mut self.env, &mut self.hosts);
        let (network, workload) = (&mut self.network, &mut self.workload);
        let digest = trace::digest_effect(&effect);
        env.trace.note(env.now(), at as u64, digest);
        if env.trace.has_lines() {
            hosts.trace_record(env, at, trace::TraceRecord::of_effect(&effect));
        }
        if self.history_end.is_none() {
            self.monitors.on_effect(env, hosts, network, at, &effect);
        }
        let Some(effect) = self
            .nemesis
            .triggers
            .intercept(env, (hosts, network), at, effect)
        else {
            return;
        };
        match effect {
            Effect::Disk { ticket, op } => hosts.execute_disk(env, at, ticket, op),
            Effect::Link(op) => network.execute_link(env, hosts, at, op),
            Effect::Reply { call, result } => {
                if result == Err(ApiError::TooManyRequests) {
                    hosts.check_overload_rejection(env, at, call);
                }
                if let Err(error) = &result {
                    self.drill.check_error(env, hosts, at, call, *error);
                }
                hosts[at].calls.on_reply(call);
                self.cluster().route_reply(at, call, result);
            }
            Effect::Stream { stream, item } => self.cluster().route_stream_item(at, stream, item),
            Effect::Log(line) => {
                hosts[at].on_log(&line.message);
                hosts.check_clock_report(env, at, &line);
                if let Some(counter) = log_counter(&line.message) {
                    env.counters.hit(counter);
                }
            }
            Effect::Ready => {
                hosts[at].serving = true;
                workload.api.iter_mut().for_each(|api| api.on_ready(at));
            }
            Effect::Halt(fault) => unreachable!("the event loop does not pass on a halt: {fault}"),
        }
    }

    /// Records the turn in which a member halts without a fault. It can have acknowledged and
    /// committed entries in that turn.
    pub fn observe_last_turn(&mut self, at: usize, node: &Node<Store>) {
        node.check();
        self.hosts.observe_turn(&mut self.env, at, node);
        (self.workload.clients).check_reported_status(&mut self.env, &self.hosts, at, node);
        self.monitors.on_stop(&mut self.env, &self.hosts, at, node);
    }

    /// Records the turn in which a member halts for a fault. Only the state of Raft is complete.
    pub fn observe_failed_turn(&mut self, at: usize, node: &Node<Store>, fault: &Fault) {
        self.workload.clients.drop_unchecked_reports();
        let observer = self.hosts.observer_mut(at);
        observer.now = self.env.now();
        if fault.is_damage() {
            observer.on_damage(node.raft());
        }
        if let Err(violation) = observer.on_failed_turn(node, &mut self.env.counters) {
            self.env.fail(violation);
        }
    }

    /// Checks the invariants of a member after its turn.
    pub fn observe(&mut self, at: usize, node: &Node<Store>) {
        let (env, hosts) = (&mut self.env, &mut self.hosts);
        let (network, workload) = (&mut self.network, &mut self.workload);
        node.check();
        // A stale copy stays stale, so a sample of the turns finds it.
        if env.trace.steps().is_multiple_of(STEPS_PER_COPY_CHECK)
            && let Some(copy) = node.stale_copy()
        {
            let message = format!("m{at} has a stale copy: {copy}");
            env.fail_guarantee(COPIES_ARE_CURRENT, message);
        }
        hosts.observe_turn(env, at, node);
        // The client history of the old cluster does not apply to a restored member.
        if hosts[at].restored.is_some() {
            return workload.clients.drop_unchecked_reports();
        }
        self.drill.check_leader(env, hosts);
        workload.clients.check_permissions(env, hosts);
        workload.clients.check_turn(env, hosts, at, node);
        self.operator.maybe_disrupt_change(env, hosts, at, node);
        hosts.check_call_counts(env, at, node);
        network.check_transfers(env, hosts, at, node);
        workload
            .watchers
            .record_leader_presence(env, hosts, at, node.raft().leader().is_some());
        config::check_checkpoints(env, hosts, at, node);
        if self.history_end.is_none() {
            let parts = (&*hosts, &*network, &mut workload.clients);
            self.monitors
                .on_turn(env, parts, self.nemesis.has_faults(), at, node);
        }
        self.apply_membership(at, node);
        self.run_probes(at, node);
        self.fire_trigger(at, node);
    }

    /// Starts the fault whose trigger the turn has met, if any.
    fn fire_trigger(&mut self, at: usize, node: &Node<Store>) {
        let (env, hosts) = (&mut self.env, &mut self.hosts);
        if !hosts[at].up {
            return self.nemesis.triggers.on_halt();
        }
        if let Some(fired) = self.nemesis.triggers.on_turn(env, &mut hosts[at], node) {
            let (mut sim, nemesis, operator, _) = self.split();
            nemesis.on_trigger(&mut sim, operator, at, fired);
        }
    }

    fn run_probes(&mut self, at: usize, node: &Node<Store>) {
        let (mut sim, _, operator, probes) = self.split();
        probes.sessions.check_member(&mut sim, at, node);
        probes.sessions.poll_sessions(&mut sim, operator);
        probes.newcomers.poll_member(&mut sim, at, node);
        probes.cancels.poll_member(&mut sim, at);
        probes.cancelled_writes.poll_member(&mut sim, at, node);
    }

    /// Applies membership changes to the simulated machines after a turn.
    fn apply_membership(&mut self, at: usize, node: &Node<Store>) {
        if self.env.plan.membership.has_fixed_members() {
            return;
        }
        if self.hosts[at].known_peers.is_empty() || self.hosts.observer().change_applied {
            let member = &mut self.hosts[at];
            member.known_peers = node.machine().addresses();
            if !member.known_peers.is_empty() {
                member.identity_peers.clone_from(&member.known_peers);
            }
        }
        if self.hosts.observer().change_applied {
            let (boot, point) = (self.hosts[at].boot, CrashPoint::ChangeApplied);
            self.env
                .schedule_after(0, WorldEvent::CrashPoint { at, boot, point });
        }
        let (mut sim, _, operator, _) = self.split();
        if operator.update_machines(&mut sim) {
            sim.env.schedule_after(0, WorldEvent::VoterChange);
        }
    }
}

/// Returns the counter that belongs to a log message, if any.
fn log_counter(message: &str) -> Option<&'static str> {
    Some(match message {
        "sending database snapshot" => "snapshot: sending begun",
        "sent database snapshot" => "snapshot: sent",
        "receiving database snapshot" => "snapshot: receiving begun",
        "applied snapshot" => "snapshot: installed",
        "refused a damaged snapshot" => "snapshot: refused as damaged",
        "skip compaction since there is an inflight snapshot" => "sizes: log kept for a receiver",
        "finished scheduled compaction" => "compaction: finished",
        "proposing a compaction, because the store approaches its quota" => {
            "compaction: proposed for space"
        }
        "starting auto compaction" => "compaction: begun by the clock",
        "the disk is too slow; looking for another leader" => "stall: leader fell behind",
        "raising alarm" => "space: alarm proposed",
        "clearing alarm" => "space: its end proposed",
        _ if message.starts_with("skipping terms") => "repair: terms skipped",
        _ => return None,
    })
}
