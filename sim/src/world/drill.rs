//! Checks the effect of single faults on a healthy cluster; see `plan::failover`.
//!
//! - A killed leader is replaced within half an election timeout.
//! - After an orderly stop or a transfer, the next term has a leader within a heartbeat interval,
//!   and before the process of the old leader ends. Concurrent transfers have one candidate.
//! - With pre-votes, the stop and the return of a follower change no term.
//! - No call fails, except at a killed member, or at a terminated one after its signal.
//! - Resets and firewalls that leave the leader's heartbeats to a majority change no term.
//! - Neither do writes that occupy slow links for more than two election timeouts.
//!
//! Invariant: the checks end if a fault begins before the cluster has recovered from the last one.

use fated_core::kernel::{ApiError, CallId, Request, error::Code};
use fated_proto::etcdserverpb as rpc;

use super::{
    env::Environment, hosts::Hosts, network::Network, work::requests::write_without_effect,
};
use crate::{
    observe::guarantees::{
        CALLS_SURVIVE, HANDOVER_IS_PROMPT, LEADER_IS_KEPT, LEADER_IS_REPLACED,
        TRANSFER_HAS_ONE_CANDIDATE,
    },
    plan::{
        failover::DRILL_BYTES_PER_MS,
        faults::{FaultKind, Target},
    },
};

/// Time for which a large write occupies a slow link. Exceeds the longest election timer.
const LONG_FRAME_MS: u64 = 2_500;

/// Expectations for the latest fault of a drill.
#[derive(Default, Debug)]
pub struct Drill {
    has_overlap: bool,
    /// Term that must not end.
    stable_term: Option<u64>,
    /// Time at which the leader was killed, until it is replaced.
    killed_at: Option<u64>,
    /// Time at which the leader was to hand over, that member and its term, until it has a
    /// successor.
    handover: Option<(u64, usize, u64)>,
}

impl Drill {
    fn is_active(&self, env: &Environment) -> bool {
        env.plan.failover.is_drill && !env.faults_ended() && !self.has_overlap
    }

    /// Sets the expectations for a fault that is about to begin.
    pub fn on_fault(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &Network,
        number: usize,
    ) {
        if !self.is_active(env) {
            return;
        }
        aim_calls(env, hosts, number);
        let is_healthy = |at: usize| {
            let is_linked = |to| to == at || network.is_reachable(at, to, u64::MAX);
            hosts[at].serving && !hosts[at].terminating && (0..hosts.len()).all(is_linked)
        };
        let Some(leader) = hosts.leader().filter(|_| (0..hosts.len()).all(is_healthy)) else {
            self.has_overlap = true;
            return env.counters.hit("drill: ended by overlapping faults");
        };
        self.stable_term = None;
        let hits_leader = |target| [Target::Leader, Target::Member(leader)].contains(&target);
        match env.plan.faults[number].kind {
            FaultKind::Kill { target } if hits_leader(target) => self.killed_at = Some(env.now()),
            FaultKind::Kill { target } | FaultKind::Terminate { target }
                if !hits_leader(target) =>
            {
                self.stable_term = env.plan.cluster.pre_vote.then(|| hosts.term());
            }
            FaultKind::MoveLeader { to } if to == leader => self.stable_term = Some(hosts.term()),
            FaultKind::Reset { .. } | FaultKind::Firewall { .. } => {
                self.stable_term = Some(hosts.term());
                env.counters
                    .hit("drill: links closed under a running leader");
            }
            FaultKind::SlowLinks {
                target: Target::Member(at),
                ..
            } => {
                self.stable_term = Some(hosts.term());
                if hosts[at].entropy.one_in(2) {
                    env.counters.hit("drill: long frame on slow links");
                    hosts.call_at(env, env.now() + 1, at, large_write_without_effect());
                }
            }
            FaultKind::Terminate { .. } | FaultKind::MoveLeader { .. } => {
                self.handover = Some((env.now(), leader, hosts.term()));
                env.counters.hit("drill: orderly stop or transfer");
            }
            _ => {}
        }
    }

    /// Checks term and leader after a turn.
    pub fn check_leader(&mut self, env: &mut Environment, hosts: &Hosts) {
        if !self.is_active(env) {
            return;
        }
        if let Some(term) = self.stable_term.take_if(|term| *term != hosts.term()) {
            let message = format!("term {term} became {}", hosts.term());
            env.fail_guarantee(LEADER_IS_KEPT, message);
        }
        if let Some((at, from, term)) = self.handover {
            let leader_term = hosts.leader().map(|leader| hosts[leader].view.term.get());
            if hosts
                .iter()
                .filter(|one| one.view.role == "candidate")
                .count()
                > 1
            {
                let message = format!("several members campaign after the leader of term {term}");
                env.fail_guarantee(TRANSFER_HAS_ONE_CANDIDATE, message);
            } else if leader_term == Some(term + 1) {
                self.handover = None;
                env.counters.hit("drill: leadership handed over in time");
            } else if !hosts[from].up || env.now() > at + env.plan.cluster.heartbeat_ms * 1_000_000
            {
                let message =
                    format!("term {term} was to end at {at}, and {leader_term:?} has a leader");
                env.fail_guarantee(HANDOVER_IS_PROMPT, message);
            }
        }
        let limit = env.plan.cluster.election_ms * 1_000_000 / 2;
        if let Some(at) = self.killed_at.take_if(|at| env.now() > *at + limit) {
            let message = format!("no leader since the kill at {at}");
            env.fail_guarantee(LEADER_IS_REPLACED, message);
        }
        if hosts.leader().is_some() && self.killed_at.take().is_some() {
            env.counters.hit("drill: killed leader replaced in time");
            let is_proxied = u64::from(env.plan.failover.has_tcp_proxies);
            env.counters
                .add("drill: leader behind a proxy replaced in time", is_proxied);
        }
    }

    /// Checks the error with which a member ends a call.
    pub fn check_error(
        &self,
        env: &mut Environment,
        hosts: &Hosts,
        at: usize,
        call: CallId,
        error: ApiError,
    ) {
        let is_outage = error == ApiError::Stopped
            || matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded);
        if self.is_active(env) && is_outage && hosts[at].calls.before_stop().any(|one| one == call)
        {
            let message = format!("m{at} ends call {} with {error:?}", call.get());
            env.fail_guarantee(CALLS_SURVIVE, message);
        }
    }

    /// Checks that a member that halts has finished its calls.
    pub fn check_halt(&self, env: &mut Environment, hosts: &Hosts, at: usize) {
        if let Some(call) = hosts[at].calls.before_stop().next() {
            self.check_error(env, hosts, at, call, ApiError::Stopped);
        }
    }
}

fn large_write_without_effect() -> Request {
    Request::DeleteRange(rpc::DeleteRangeRequest {
        key: vec![b'~'; (LONG_FRAME_MS * DRILL_BYTES_PER_MS) as usize].into(),
        ..Default::default()
    })
}

/// Schedules a write, a read and a forwarded call for each member, at several moments of the last
/// round trip before the next fault.
fn aim_calls(env: &mut Environment, hosts: &mut Hosts, number: usize) {
    let plan = env.plan.clone();
    let Some(next) = plan
        .faults
        .get(number + 1)
        .filter(|_| plan.circumstances.aimed_calls)
    else {
        return;
    };
    let begins_at = env.now() + (next.at_ms - plan.faults[number].at_ms) * 1_000_000;
    for (at, step) in (0..hosts.len()).flat_map(|at| (0..4).map(move |step| (at, step))) {
        let when = begins_at - step * plan.network.delay_us * 700;
        let read = Request::MemberList(rpc::MemberListRequest { linearizable: true });
        let forwarded = Request::LeaseTimeToLive(rpc::LeaseTimeToLiveRequest::default());
        for request in [write_without_effect(), read, forwarded] {
            hosts.call_at(env, when, at, request);
        }
    }
}
