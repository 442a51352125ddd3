//! Checks that recovered members serve again and that lost members are detected.
//!
//! - A running, reachable voter with a working disk must answer a linearizable read within a time
//!   limit.
//! - After a time limit, a lost machine must not count as connected, nor as a healthy member when a
//!   member is added.
//!
//! The number of elections until a leader emerges is random, so each election restarts the time
//! limit. A starting member is ready only after the cluster has committed its name. It retries that
//! with growing intervals, so its limit is longer than that of a member that has served before.
//!
//! Invariants:
//! - Any fault of a running voter, or between two of them, restarts the time limit. An injected
//!   fault is therefore never attributed to the members.
//! - A machine counts as lost only by the faults that the plan injected, never by reports of
//!   members.

use std::collections::BTreeMap;

use fated_core::kernel::{
    ApiError, CallId, Event, Request, Response,
    metric::{Metric, MetricValue},
};
use fated_proto::etcdserverpb as rpc;

use crate::{
    plan::{HostilePlan, overload::OverloadPlan},
    world::{
        cluster::SimCluster, env::Environment, event::WorldEvent, hosts::Hosts, operator::Operator,
        work::requests,
    },
};

/// Interval between checks.
const POLL_NANOS: u64 = 50_000_000;
/// Time limit until a recovered member serves, in election timeouts of at least one second.
const RECOVERY_TIMEOUTS_MAX: u64 = 3;
/// Same limit on networks that lose or corrupt frames permanently, unlike production connections.
/// Members resend lost data only after a delay.
const LOSSY_NETWORK_TIMEOUTS_MAX: u64 = 10;
/// Same limit for a member that has not been ready since its start.
const START_TIMEOUTS_MAX: u64 = 35;
/// Time limit until a lost machine is detected, in the same unit.
const DETECTION_TIMEOUTS_MAX: u64 = 5;
/// Minimum election timeout for these limits. Shorter timeouts do not speed up recovery.
const ELECTION_NANOS_MIN: u64 = 1_000_000_000;
/// Limits with which a member may catch up more slowly than clients write.
const THROTTLES: [&str; 6] = [
    "INFLIGHT_APPENDS_MAX",
    "INFLIGHT_BYTES_MAX",
    "SNAPSHOT_CHUNK_BYTES",
    "SNAPSHOT_CHUNKS_INFLIGHT_MAX",
    "SNAPSHOT_READ_BYTES",
    "WAL_WRITE_BYTES_MAX",
];

/// Progress of the checks for recovered and lost members.
#[derive(Default, Debug)]
pub struct Presence {
    /// Members that may have been unavailable.
    recoveries: BTreeMap<usize, Recovery>,
    /// Lost machines, by observing and lost member.
    losses: BTreeMap<(usize, usize), Loss>,
}

#[derive(Debug)]
struct Recovery {
    /// Start of the current time limit.
    since: u64,
    /// Values that restart the time limit when they change: run of the member, whether it is ready,
    /// highest term, and a checksum of the runs of all members.
    stage: (u64, bool, u64, u64),
    probe: Option<CallId>,
}

#[derive(Debug)]
struct Loss {
    since: u64,
    incarnations: (u64, u64),
    probe: LossProbe,
}

/// Requests sent to the member that must have detected the loss.
#[derive(Clone, Copy, Debug)]
enum LossProbe {
    Unsent,
    /// Metrics request, and a request to add a member if it must be rejected.
    Pending(CallId, Option<CallId>),
    Complete,
}

impl Presence {
    /// Checks all members and schedules the next check.
    pub fn poll(&mut self, sim: &mut SimCluster<'_>, operator: &Operator) {
        if sim.env.faults_ended()
            || sim.env.plan.overload.calls_max < OverloadPlan::default().calls_max
        {
            return;
        }
        let has_limit = |name: &&str| sim.env.plan.overload.bounds.contains_key(*name);
        let is_throttled = THROTTLES.iter().any(has_limit);
        for at in (0..sim.hosts.len()).filter(|_| !is_throttled) {
            self.check_recovered_member(sim, operator, at);
        }
        for from in 0..sim.hosts.len() {
            for to in (0..sim.hosts.len()).filter(|to| *to != from) {
                self.check_lost_member(sim, (from, to));
            }
        }
        sim.env.schedule_after(POLL_NANOS, WorldEvent::PresencePoll);
    }

    fn check_recovered_member(&mut self, sim: &mut SimCluster<'_>, operator: &Operator, at: usize) {
        let is_free = may_serve(sim, operator, at);
        let (env, hosts, network) = (&mut *sim.env, &mut *sim.hosts, &*sim.network);
        let (incarnation, ready) = (hosts[at].boot, hosts[at].serving);
        let others = hosts.iter();
        let others = others.map(|member| 2 * member.boot + u64::from(member.up));
        let stage = (incarnation, ready, hosts.term(), others.sum::<u64>());
        let now = env.now();
        let begin = |probe| Recovery {
            since: now,
            stage,
            probe,
        };
        let wait = match self.recoveries.get_mut(&at) {
            Some(wait) if is_free && wait.stage == stage => wait,
            Some(wait) if is_free && wait.stage.0 == incarnation => {
                *wait = begin(wait.probe);
                wait
            }
            None if is_free => return,
            Some(_) | None => {
                self.recoveries.insert(at, begin(None));
                return;
            }
        };
        // Frames sent while a link was slow are still queued and delay all later ones.
        if network.is_congested(&running_voters(hosts), now) {
            wait.since = now;
        }
        let (since, probe) = (wait.since, wait.probe);
        let response = probe.and_then(|call| hosts.take_response(call));
        if let Some(Ok(_)) = response {
            self.recoveries.remove(&at);
            return env.counters.hit("presence: a member served again");
        }
        let times = match ready {
            true if is_reliable_network(env) => RECOVERY_TIMEOUTS_MAX,
            true => LOSSY_NETWORK_TIMEOUTS_MAX,
            false => START_TIMEOUTS_MAX,
        };
        if env.now() > since + time_limit(env, times) {
            let message = format!("member {at} is reachable since {since} but does not serve");
            return env.fail_guarantee("a member that is back serves soon", message);
        }
        if (probe.is_none() || response.is_some()) && ready {
            let read = requests::read("a".to_owned(), Vec::new());
            let call = hosts.call(env, at, read);
            if let Some(wait) = self.recoveries.get_mut(&at) {
                wait.probe = Some(call);
            }
        }
    }

    /// Ends the checks of lost machines, which return with the end of the faults.
    pub fn end_losses(&mut self, sim: &mut SimCluster<'_>) {
        while let Some((&pair, _)) = self.losses.first_key_value() {
            self.end_loss(sim, pair);
        }
    }

    /// Cancels the request for a new voter, which the member may accept once the machine is back.
    fn end_loss(&mut self, sim: &mut SimCluster<'_>, (from, to): (usize, usize)) {
        let probe = self.losses.remove(&(from, to)).map(|loss| loss.probe);
        if let Some(LossProbe::Pending(_, Some(call))) = probe {
            sim.hosts.deliver(sim.env, from, Event::Cancel { call });
        }
    }

    fn check_lost_member(&mut self, sim: &mut SimCluster<'_>, (from, to): (usize, usize)) {
        let (env, hosts, network) = (&mut *sim.env, &mut *sim.hosts, &*sim.network);
        let member = &hosts[to];
        let incarnations = (hosts[from].boot, member.boot);
        let cut_off = !network.is_unblocked(to, from) && !network.is_unblocked(from, to);
        let is_gone = hosts.list_entry(to).is_some() && (!member.up || cut_off);
        let can_detect = hosts[from].serving && network.is_unimpaired(env, hosts, from);
        // Every received frame marks its sender as connected, also a replayed one.
        let is_over = |at, loss: &Loss| network.last_received(from, at) > Some(loss.since);
        let known = self.losses.get(&(from, to));
        let is_back = known.is_some_and(|it| is_over(to, it) || it.incarnations != incarnations);
        if !is_gone || !can_detect || is_back {
            return self.end_loss(sim, (from, to));
        }
        let (now, detection_nanos) = (env.now(), time_limit(env, DETECTION_TIMEOUTS_MAX));
        let loss = self.losses.entry((from, to)).or_insert(Loss {
            since: now,
            incarnations,
            probe: LossProbe::Unsent,
        });
        if now <= loss.since + detection_nanos {
            return;
        }
        let probe = loss.probe;
        // Otherwise another machine may return and become healthy before a poll cancels the call.
        let counts_others = env.plan.membership.health_ms * 1_000_000 > 2 * POLL_NANOS;
        let lost = self.losses.iter().filter(|&(&(one, other), loss)| {
            let is_detected = !is_over(other, loss) && now > loss.since + detection_nanos;
            one == from && (other == to || counts_others) && is_detected
        });
        let must_reject = must_reject_new_voter(env, hosts, lost.map(|(&(_, other), _)| other));
        let probe = match probe {
            LossProbe::Unsent => {
                let metrics = hosts.call(env, from, Request::Metrics);
                let add = must_reject.then(|| {
                    let peer_ur_ls = vec!["http://nobody:2380".to_owned()];
                    let request = rpc::MemberAddRequest {
                        peer_ur_ls,
                        is_learner: false,
                    };
                    hosts.call(env, from, Request::MemberAdd(request))
                });
                LossProbe::Pending(metrics, add)
            }
            // Another machine is back, and the call may still wait for a quorum.
            LossProbe::Pending(metrics, Some(call))
                if !must_reject && !hosts.has_response(call) =>
            {
                hosts.deliver(env, from, Event::Cancel { call });
                LossProbe::Pending(metrics, None)
            }
            LossProbe::Pending(metrics, add) => check_loss(env, hosts, (from, to), metrics, add),
            LossProbe::Complete => return,
        };
        if let Some(loss) = self.losses.get_mut(&(from, to)) {
            loss.probe = probe;
        }
    }
}

/// Returns true if a member that has detected the `lost` machines must reject another voter for
/// lack of healthy members. Like etcd, it counts the new voter as down.
fn must_reject_new_voter(
    env: &Environment,
    hosts: &Hosts,
    lost: impl Iterator<Item = usize>,
) -> bool {
    let votes = |at: &usize| hosts.list_entry(*at).is_some_and(|listed| !listed.learner);
    let (voters, lost) = (hosts.voter_count(), lost.filter(votes).count());
    let quorum = voters.div_ceil(2) + 1;
    env.plan.membership.has_fixed_members() && voters > 1 && voters - lost < quorum
}

fn time_limit(env: &Environment, times: u64) -> u64 {
    let election = env.plan.cluster.election_ms * 1_000_000;
    times * election.max(ELECTION_NANOS_MIN)
}

/// Returns true if the network loses, corrupts and manipulates no frames.
fn is_reliable_network(env: &Environment) -> bool {
    let network = &env.plan.network;
    let calm = network.hostile == HostilePlan::default();
    calm && (network.loss_ppm, network.corrupt_ppm) == (0, 0)
}

fn running_voters(hosts: &Hosts) -> Vec<usize> {
    let voters = hosts.voters().into_iter();
    voters.filter(|at| hosts[*at].up).collect()
}

/// Returns true if a voter must be able to serve: all running voters have working disks, reach
/// each other, and form a majority.
fn may_serve(sim: &SimCluster<'_>, operator: &Operator, at: usize) -> bool {
    let (env, hosts, network) = (&*sim.env, &*sim.hosts, &*sim.network);
    let running = running_voters(hosts);
    let reached = |one: usize| {
        let mut others = running.iter().filter(|other| **other != one);
        others.all(|other| network.is_unblocked(one, *other))
    };
    let healthy = |one: &usize| network.is_unimpaired(env, hosts, *one) && reached(*one);
    // A member that has lost its log elects no leader before all voters have reported.
    let needs_reports = hosts.leader().is_none() && running.len() < hosts.voter_count();
    let counts = |one: &&usize| !(needs_reports && hosts[**one].awaits_refill);
    !operator.voters_may_change(hosts)
        && running.contains(&at)
        && running.iter().filter(counts).count() >= operator.core_size(hosts)
        && running.iter().all(healthy)
}

fn check_loss(
    env: &mut Environment,
    hosts: &mut Hosts,
    (from, to): (usize, usize),
    metrics: CallId,
    add: Option<CallId>,
) -> LossProbe {
    if add.is_some_and(|call| !hosts.has_response(call)) {
        return LossProbe::Pending(metrics, add);
    }
    let added = add.and_then(|call| hosts.take_response(call));
    if let Some(Ok(_)) = &added {
        let message = format!("member {from} added a voter while member {to} is down");
        env.fail_guarantee("a machine that is gone is no healthy member", message);
    }
    let refused = matches!(added, Some(Err(ApiError::Unhealthy)));
    let name = "presence: another member refused while one is gone";
    env.counters.add(name, u64::from(refused));
    let Some(Ok(Response::Metrics(metrics))) = hosts.take_response(metrics) else {
        return LossProbe::Pending(metrics, None);
    };
    let remote = format!("{:x}", hosts[to].id.get());
    let counts = |metric: &Metric| {
        let is_remote = |(name, value): &(&str, String)| *name == "Remote" && *value == remote;
        metric.name == "etcd_network_active_peers"
            && metric.labels.iter().any(is_remote)
            && metric.value != MetricValue::Gauge(0)
    };
    if metrics.iter().any(counts) {
        let message = format!("member {from} counts member {to} as connected");
        env.fail_guarantee("a machine that is gone is not connected", message);
    }
    env.counters
        .hit("presence: a machine that is gone was noticed");
    LossProbe::Complete
}
