//! Checks that members are not only correct, but also prompt, calm and fair, and that they reject
//! nothing without a reason.
//!
//! Invariant: monitors only observe. They send nothing and draw no random numbers, so a run is the
//! same with and without them.

mod alarms;
mod calls;
mod deadlines;
mod entries;
mod health;
mod links;
mod metrics;
mod rejections;
mod streams;

use fated_core::{
    kernel::{Effect, Event, Term},
    node::Node,
    raft::Role,
};

use self::{
    alarms::AlarmMonitor, calls::CallMonitor, deadlines::LeaseMonitor, entries::EntryMonitor,
    health::Health, links::LinkMonitor, metrics::MetricMonitor, streams::StreamMonitor,
};
use super::{
    client::Clients, env::Environment, hosts::Hosts, network::Network, workload::Workload,
};
use crate::{
    device::store::Store,
    observe::guarantees::{DEADLINE_IS_ANNOUNCED, LEADER_IS_KEPT, NOTHING_WAITS},
    plan::Plan,
};

/// State of all monitors.
#[derive(Default)]
pub struct Monitors {
    health: Health,
    links: LinkMonitor,
    entries: EntryMonitor,
    leases: LeaseMonitor,
    members: Vec<MemberMonitors>,
    /// End of the activity after which the idle cluster was last checked.
    checked_idle_at: u64,
}

/// Monitors of one run of a member.
#[derive(Default)]
struct MemberMonitors {
    boot: u64,
    /// Term before the current turn, if only a timer has caused the turn.
    term_at_timer: Option<Term>,
    calls: CallMonitor,
    streams: StreamMonitor,
    alarm: AlarmMonitor,
    metrics: MetricMonitor,
}

impl Monitors {
    /// Creates the monitors for this number of machines.
    pub fn new(plan: &Plan, slots: usize) -> Self {
        Self {
            health: Health::new(plan),
            members: (0..slots).map(|_| MemberMonitors::default()).collect(),
            ..Self::default()
        }
    }

    fn member(&mut self, hosts: &Hosts, at: usize) -> &mut MemberMonitors {
        let (member, boot) = (&mut self.members[at], hosts[at].boot);
        if member.boot != boot {
            *member = MemberMonitors {
                boot,
                ..MemberMonitors::default()
            };
        }
        member
    }

    /// Records the events with which a member begins a turn.
    pub fn on_events(&mut self, env: &mut Environment, hosts: &Hosts, at: usize, events: &[Event]) {
        self.member(hosts, at).calls.read_budgets = (0, 0);
        let is_timer = events.is_empty() && hosts[at].serving;
        self.members[at].term_at_timer = is_timer.then_some(hosts[at].view.term);
        for event in events {
            if let Event::Call {
                credentials,
                request,
                ..
            } = event
            {
                self.health.on_request(env, request);
                self.leases.on_request(env, request);
                if let Some(since) = self.health.settled_since(env) {
                    self.entries.on_identity(env, since, &credentials.identity);
                }
            }
            let member = self.member(hosts, at);
            member.calls.on_event(env, hosts, at, event);
            member.streams.on_event(env, &hosts[at], event);
        }
    }

    /// Checks an effect before it is executed.
    pub fn on_effect(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        network: &Network,
        at: usize,
        effect: &Effect,
    ) {
        if hosts[at].is_woken_early {
            let text: String = format!("{effect:?}").chars().take(200).collect();
            let message = format!("m{at} has no event and no due deadline, but emits {text}");
            env.fail_guarantee(DEADLINE_IS_ANNOUNCED, message);
        }
        let member = self.member(hosts, at);
        member.metrics.on_effect(effect);
        member.calls.check_budget(env, &hosts[at], effect);
        match effect {
            Effect::Reply { call, result } => self.member(hosts, at).calls.on_reply(*call, result),
            Effect::Stream { stream, item } => {
                let streams = &mut self.member(hosts, at).streams;
                streams.on_item(env, &hosts[at], *stream, item);
            }
            Effect::Link(op) => self.health.on_link_op(env, hosts, network, at, op),
            Effect::Log(line) => self.member(hosts, at).alarm.on_log(env, &hosts[at], line),
            Effect::Disk { .. } | Effect::Ready | Effect::Halt(_) => {}
        }
    }

    /// Runs the checks after a turn. `has_faults` is true while an injected fault is active.
    pub fn on_turn(
        &mut self,
        env: &mut Environment,
        (hosts, network, clients): (&Hosts, &Network, &mut Clients),
        has_faults: bool,
        at: usize,
        node: &Node<Store>,
    ) {
        self.health.on_turn(env, hosts, at, node);
        self.health.poll(env, hosts, network, has_faults);
        self.links.poll(env, hosts, network);
        let settled_since = self.health.settled_since(env);
        self.entries.is_settled = settled_since.is_some();
        self.entries.scan(env, hosts, &clients.shared.clock_jumps);
        if let Some(since) = settled_since.filter(|_| hosts[at].is_leader) {
            let leader = (at, hosts[at].config.lease_checkpoints);
            self.leases.check_leader(env, since, leader, node);
        }
        self.member(hosts, at);
        let member = &mut self.members[at];
        let raft = node.raft();
        if member.term_at_timer.is_some_and(|term| term < raft.term())
            && (raft.role(), hosts[at].config.pre_vote) == (Role::Candidate, true)
            && raft.conf_state().voters.len() > 1
        {
            let message = format!("m{at} campaigns in term {} without pre-votes", raft.term());
            env.fail_guarantee(LEADER_IS_KEPT, message);
        }
        member.calls.on_turn(env, &hosts[at], node);
        member.calls.check_stop(env, &hosts[at], node);
        let connected_since = self.health.connected_since(env, hosts, network);
        member.calls.check_times(env, &hosts[at], connected_since);
        member.metrics.on_turn(env, hosts, clients, at, node);
        for (call, error) in member.calls.take_rejected() {
            if error == fated_core::kernel::ApiError::NoSpace {
                member.alarm.on_no_space(&call.request);
            }
            let context = rejections::RejectionContext {
                hosts,
                at,
                node,
                calls: &member.calls,
                entries: &self.entries,
                replicating_since: self.health.replicating_since(env),
            };
            context.check(env, &call, error);
        }
        member
            .streams
            .on_turn(env, &member.calls, (at, &hosts[at]), node);
        member.alarm.on_turn(env, &hosts[at], node);
        member.alarm.check_raised(env, at, settled_since);
    }

    /// Checks the state in which a member ends an orderly stop.
    pub fn on_stop(&mut self, env: &mut Environment, hosts: &Hosts, at: usize, node: &Node<Store>) {
        (self.member(hosts, at).calls).check_last_commit(env, &hosts[at], node);
    }

    /// Checks that nothing waits in a healthy cluster in which nothing is in flight. Whatever is
    /// still open then could only be completed by a timer or by a later event.
    pub fn check_idle(&mut self, env: &mut Environment, hosts: &Hosts, workload: &mut Workload) {
        let Some(since) = self.health.replicating_since(env) else {
            return;
        };
        let Some(idle_since) = env.idle_since().filter(|at| *at > self.checked_idle_at) else {
            return;
        };
        if hosts.iter().any(|member| member.has_work(env.now()))
            || env.plan.network.duplicate_ppm > 0
        {
            return;
        }
        self.checked_idle_at = idle_since;
        env.counters.hit("lateness: idle cluster checked");
        let committed = hosts.observer().committed();
        for at in (0..hosts.len()).filter(|at| hosts.is_active(*at)) {
            let applied = hosts[at].view.applied;
            let dropped = self.entries.last_drop(hosts[at].id);
            let message = match self.members[at].calls.prompt_call_since(since, dropped) {
                Some(call) => format!("m{at} has not answered {call}"),
                None if applied < committed => format!("m{at} applied {applied} of {committed}"),
                None => continue,
            };
            return env.fail_guarantee(NOTHING_WAITS, message);
        }
        let Workload {
            clients, watchers, ..
        } = workload;
        watchers.check_idle(env, (hosts, since), clients.expected_state(hosts));
    }
}
