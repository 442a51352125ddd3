//! Checks lease guarantees while the disks of a majority work.
//!
//! Each session renews its leases like a client library: sequentially and through one member, whose
//! own disk may be stalled. While a majority of voters works and all running members reach each
//! other:
//! - No renewed lease expires.
//! - No session waits longer for a renewal than the TTL of its lease, because the library would
//!   give up. Grants are excluded: they may be lost on the way to the leader, and writes are not
//!   retried. A leader with a slow disk may delay a late renewal beyond the TTL, but not for longer
//!   than `slow_leader_delay`.
//! - A leader that cannot write its log does not stay leader, and such a member does not campaign.
//!
//! Invariant: any other fault restarts the time limits, so that it is never attributed to the
//! members.

use std::collections::{BTreeMap, BTreeSet};

use fated_core::{
    kernel::{ApiError, CallId, IoQueue, LeaseId, Request, Response},
    node::Node,
    raft::Role,
};
use fated_proto::etcdserverpb as rpc;

use crate::{
    device::store::Store,
    plan::faults::{Fault, FaultKind},
    world::{
        cluster::SimCluster, env::Environment, hosts::Hosts, network::Network, operator::Operator,
    },
};

const RENEWED_LEASE_SURVIVES: &str = "a lease that is renewed stays while a majority works";
const RENEWALS_ARE_TIMELY: &str = "a session is answered in time while a majority works";
const STALLED_LEADER_STEPS_DOWN: &str = "a leader that cannot write hands leadership over";
const STALLED_MEMBER_DOES_NOT_CAMPAIGN: &str = "a member that cannot write does not campaign";

/// Interval between checks of the cluster, in nanoseconds.
const POLL_NANOS: u64 = 10_000_000;
/// Maximum backlog of an I/O queue or link after a fault has ended, in nanoseconds.
const BACKLOG_NANOS_MAX: u64 = 500_000_000;
const SECOND: u64 = 1_000_000_000;
/// Maximum number of sessions. More would only slow down the simulation.
const SESSIONS_MAX: usize = 3;
/// Minimum TTL in seconds that tolerates a few lost messages and, with low latency, a change of
/// leader.
const LONG_SECONDS: i64 = 5;
/// First lease ID. Does not overlap with the IDs that clients choose.
const FIRST_ID: i64 = 1 << 50;

/// Sessions of a run, and the observed health of the cluster.
#[derive(Default, Debug)]
pub struct Sessions {
    sessions: Vec<Session>,
    granted: i64,
    /// Earliest time for a new session after one has ended.
    begin_at: u64,
    poll_at: u64,
    /// Start of the current period in which a majority works.
    majority_healthy_since: Option<u64>,
    /// Start of the period in which the set of members with working disks is unchanged.
    working_set_unchanged_since: u64,
    conditions: SessionConditions,
    working: Vec<usize>,
    /// Start of the current log stall of each member.
    log_stalled_since: BTreeMap<usize, u64>,
    /// Time since which a member has been both stalled and leader.
    stalled_leader_since: BTreeMap<usize, u64>,
    campaigning: BTreeSet<usize>,
    /// Latest time at which a leader had a slow disk.
    slow_leader_at: Option<u64>,
}

/// Conditions whose change restarts the time limits.
#[derive(Default, PartialEq, Debug)]
struct SessionConditions {
    voters: Vec<usize>,
    /// Running members, each with its run number and the start of its last pause.
    incarnations: Vec<(usize, u64, u64)>,
    clock_jumps: usize,
}

#[derive(Default, Debug)]
struct Session {
    /// Member that the client uses, and the run of that member.
    at: usize,
    boot: u64,
    /// Leases, which are renewed sequentially, as on one stream.
    leases: Vec<i64>,
    /// Number of answered grants and renewals.
    confirmations: usize,
    /// Time of the first grant request, and the time until the last grant was answered.
    began_at: u64,
    grants_took: u64,
    ttl: u64,
    /// Time for three renewals in nanoseconds. Each takes four network delays.
    retry_margin: u64,
    /// Pending grant or renewal, and the time it was sent.
    open: Option<(CallId, u64)>,
    /// Time of the last response that confirmed a lease. `None` before the first grant.
    confirmed_at: Option<u64>,
    /// Leases seen at members: lease ID, member and run of the member.
    observed_leases: BTreeSet<(i64, usize, u64)>,
    is_over: bool,
}

impl Sessions {
    /// Checks the leases and the role of a member after its turn.
    pub fn check_member(&mut self, sim: &mut SimCluster<'_>, at: usize, node: &Node<Store>) {
        if sim.env.faults_ended() {
            self.sessions.clear();
            return;
        }
        self.check_lease_removals(sim, at, node);
        self.check_stalled_campaigns(sim, at, node);
    }

    /// Checks the cluster and continues the sessions. Called after each turn of a member.
    pub fn poll_sessions(&mut self, sim: &mut SimCluster<'_>, operator: &Operator) {
        if sim.env.faults_ended() {
            return;
        }
        // Process responses immediately, because a single member may have no other turn for a long
        // time.
        let is_answered = |session: &Session| {
            let open = session.open.as_ref();
            open.is_some_and(|(call, _)| sim.hosts.has_response(*call))
        };
        if sim.env.now() < self.poll_at && !self.sessions.iter().any(is_answered) {
            return;
        }
        self.poll_at = sim.env.now() + POLL_NANOS;
        self.update_health(sim, operator);
        self.check_stalled_leaders(sim.env, sim.hosts);
        self.advance_sessions(sim.env, sim.hosts, sim.network);
    }

    /// Detects leases that a member has removed, and reports those that must not have expired.
    fn check_lease_removals(&mut self, sim: &mut SimCluster<'_>, at: usize, node: &Node<Store>) {
        let (env, hosts) = (&mut *sim.env, &*sim.hosts);
        let clients = &sim.workload.clients;
        let incarnation = (at, hosts[at].boot);
        let lessor = node.machine().lessor();
        for session in &mut self.sessions {
            let mut gone = None;
            for lease in &session.leases {
                let held = (*lease, incarnation.0, incarnation.1);
                if lessor.exists(LeaseId::new(*lease)) {
                    session.observed_leases.insert(held);
                } else if session.observed_leases.contains(&held) {
                    // Report the first lease, which was granted first.
                    gone.get_or_insert(*lease);
                }
            }
            let Some(lease) = gone.filter(|_| !session.is_over) else {
                continue;
            };
            session.is_over = true;
            // A session renews nothing until all its grants are answered. A grant may be lost on
            // the way to the leader, or wait for a stalled disk. Its TTL runs meanwhile, so after a
            // late response the first renewals may come too late.
            let rounds = 1 + usize::from(session.grants_took > session.ttl / 3);
            if session.confirmations < rounds * session.leases.len() {
                continue;
            }
            let grace = session.ttl + 6 * election(env) + 2 * SECOND;
            // A clock may have jumped since the last check.
            let jumped = clients.shared.clock_jumps.len() != self.conditions.clock_jumps;
            if !jumped
                && self
                    .majority_healthy_since
                    .is_some_and(|since| env.now() > since + grace)
            {
                let message = format!(
                    "lease {lease} of {} s, renewed through m{}, is gone at m{at}; its client was \
                     last confirmed at {:?}; pending call: {:?}; healthy since {:?}",
                    session.ttl / SECOND,
                    session.at,
                    session.confirmed_at,
                    session.open,
                    self.majority_healthy_since,
                );
                return env.fail_guarantee(RENEWED_LEASE_SURVIVES, message);
            }
        }
    }

    /// Checks that a member with a stalled log does not campaign, which would only disrupt the
    /// current leader.
    fn check_stalled_campaigns(&mut self, sim: &mut SimCluster<'_>, at: usize, node: &Node<Store>) {
        let (env, hosts) = (&mut *sim.env, &*sim.hosts);
        let campaigns = matches!(node.raft().role(), Role::PreCandidate | Role::Candidate);
        if !campaigns {
            self.campaigning.remove(&at);
            return;
        }
        let begins = self.campaigning.insert(at);
        let timeout = 2 * election(env) + BACKLOG_NANOS_MAX;
        // The stall may have ended since the last check.
        let held = self
            .log_stalled_since
            .get(&at)
            .filter(|_| is_stalled(env, hosts, at));
        if begins && held.is_some_and(|since| env.now() > since + timeout) {
            let message = format!("m{at} campaigns, and its log waits since {held:?}");
            env.fail_guarantee(STALLED_MEMBER_DOES_NOT_CAMPAIGN, message);
        }
    }

    fn update_health(&mut self, sim: &SimCluster<'_>, operator: &Operator) {
        let (env, hosts, network) = (&*sim.env, &*sim.hosts, &*sim.network);
        let running = (0..hosts.len()).filter(|at| is_running(hosts, *at));
        let running: Vec<usize> = running.collect();
        let voters = hosts.voters();
        let works = |at: &usize| voters.contains(at) && has_working_disk(env, hosts, *at);
        let working: Vec<usize> = running.iter().copied().filter(works).collect();
        let limit = env.now() + BACKLOG_NANOS_MAX;
        let is_reachable = |from: &usize| {
            let mut others = running.iter().filter(|to| *to != from);
            others.all(|to| network.is_reachable(*from, *to, limit))
        };
        let healthy = working.len() >= operator.core_size(hosts)
            && !operator.voters_may_change(hosts)
            && !network.is_throttled()
            && running.iter().all(|at| hosts[*at].paused == 0)
            && running.iter().all(is_reachable);
        let incarnations = running.iter().map(|at| {
            let member = &hosts[*at];
            (*at, member.boot, member.paused_at)
        });
        let conditions = SessionConditions {
            incarnations: incarnations.collect(),
            voters,
            clock_jumps: sim.workload.clients.shared.clock_jumps.len(),
        };
        if working != self.working {
            self.working = working;
            self.working_set_unchanged_since = env.now();
        }
        if !healthy || conditions != self.conditions {
            self.conditions = conditions;
            self.majority_healthy_since = None;
        }
        if healthy {
            self.majority_healthy_since.get_or_insert(env.now());
        }
    }

    /// Checks that a leader with a stalled log steps down in time.
    fn check_stalled_leaders(&mut self, env: &mut Environment, hosts: &Hosts) {
        let now = env.now();
        for at in 0..hosts.len() {
            let member = &hosts[at];
            if member.is_leader && member.disk_slowdown > 1 {
                self.slow_leader_at = Some(now);
            }
            if !is_stalled(env, hosts, at) {
                self.log_stalled_since.remove(&at);
                self.stalled_leader_since.remove(&at);
                continue;
            }
            self.log_stalled_since.entry(at).or_insert(now);
            if !member.is_leader {
                let led = self.stalled_leader_since.remove(&at).is_some();
                let name = "stall: leadership left a member whose disk stands still";
                env.counters.add(name, u64::from(led));
                continue;
            }
            let since = *self.stalled_leader_since.entry(at).or_insert(now);
            // Allow for lost messages and several elections for each transfer attempt.
            let bound = 24 * election(env) + 2 * SECOND;
            if self
                .majority_healthy_since
                .is_some_and(|healthy| now > since.max(healthy) + bound)
            {
                let message = format!("m{at} leads, and its log was not written since {since}");
                return env.fail_guarantee(STALLED_LEADER_STEPS_DOWN, message);
            }
        }
    }

    fn advance_sessions(&mut self, env: &mut Environment, hosts: &mut Hosts, network: &Network) {
        for at in 0..env.plan.cluster.members.min(SESSIONS_MAX) {
            let served = self.sessions.iter().any(|session| session.at == at);
            let is_free = env.now() >= self.begin_at && !served;
            if is_free && hosts[at].serving && hosts.is_voter(at) {
                self.begin(env, hosts, network, at);
            }
        }
        let since = self
            .majority_healthy_since
            .map(|healthy| healthy.max(self.working_set_unchanged_since));
        for session in &mut self.sessions {
            session.renew(env, hosts);
            let renews = session.confirmations >= session.leases.len();
            let confirmed_at = session.confirmed_at.filter(|_| renews && !session.is_over);
            let limit = match self.slow_leader_at > confirmed_at {
                true => session.ttl.max(session.pause() + slow_leader_delay(env)),
                false => session.ttl,
            };
            if let (Some(confirmed), Some(since)) = (confirmed_at, since)
                && session.ttl >= long_ttl(env).cast_unsigned() * SECOND
                && env.now() > (confirmed + limit).max(since + session.ttl)
            {
                let message = format!(
                    "m{} has confirmed no renewal since {confirmed}; pending call: {:?}",
                    session.at, session.open
                );
                return env.fail_guarantee(RENEWALS_ARE_TIMELY, message);
            }
        }
        // Replace sessions that have lost their member or lease, after a pause.
        let sessions = self.sessions.len();
        self.sessions.retain(|session| !session.is_over);
        if self.sessions.len() < sessions {
            self.begin_at = env.now() + 5 * POLL_NANOS;
        }
    }

    fn begin(&mut self, env: &Environment, hosts: &Hosts, network: &Network, at: usize) {
        // This client renews late and has a single lease, because another renewal ahead of it would
        // delay it too much.
        let count = if at == 1 { 1 } else { 2 };
        let first = FIRST_ID + self.granted;
        self.granted += count;
        // A lease of one second outlives a change of leader only without lost messages and slow
        // writes that delay renewals.
        let quality = network.quality();
        let slow = |fault: &Fault| matches!(fault.kind, FaultKind::SlowDisk { .. });
        let clean =
            quality.loss_ppm == 0 && quality.corrupt_ppm == 0 && !env.plan.faults.iter().any(slow);
        let ttl = match clean && at > 0 {
            true => 1,
            false => long_ttl(env),
        };
        self.sessions.push(Session {
            at,
            boot: hosts[at].boot,
            leases: (first..first + count).collect(),
            began_at: env.now(),
            ttl: ttl.cast_unsigned() * SECOND,
            retry_margin: 3 * 4 * quality.delay_us * 1000,
            ..Session::default()
        });
    }
}

impl Session {
    fn renew(&mut self, env: &mut Environment, hosts: &mut Hosts) {
        let member = &hosts[self.at];
        if !member.serving || member.boot != self.boot || !hosts.is_voter(self.at) {
            self.is_over = true;
            return;
        }
        let mut send_at = env.now();
        if let Some((call, sent_at)) = self.open {
            let Some(response) = hosts.take_response(call) else {
                return;
            };
            self.open = None;
            match self.remaining_ttl(env, hosts, &response) {
                Some(ttl) if ttl > 0 => {
                    self.ttl = ttl.cast_unsigned() * SECOND;
                    self.confirmed_at = Some(env.now());
                    self.confirmations += 1;
                    if self.confirmations == self.leases.len() {
                        self.grants_took = env.now() - self.began_at;
                    }
                    send_at = env.now().max(sent_at + self.pause());
                }
                // The lease has expired. `check_lease_removals` checks whether that was permitted.
                Some(_) => {
                    self.is_over = true;
                    return;
                }
                None => send_at += 5 * POLL_NANOS,
            }
        }
        let id = self.leases[self.confirmations % self.leases.len()];
        let request = match self.confirmations < self.leases.len() {
            true => Request::LeaseGrant(rpc::LeaseGrantRequest {
                ttl: (self.ttl / SECOND).cast_signed(),
                id,
            }),
            false => Request::LeaseKeepAlive(rpc::LeaseKeepAliveRequest { id }),
        };
        self.open = Some((hosts.call_at(env, send_at, self.at, request), send_at));
    }

    /// Returns the remaining TTL from a response, or `None` to retry the renewal.
    fn remaining_ttl(
        &self,
        env: &mut Environment,
        hosts: &Hosts,
        response: &Result<Response, ApiError>,
    ) -> Option<i64> {
        match response {
            Ok(Response::LeaseGrant(lease)) => Some(lease.ttl),
            Ok(Response::LeaseKeepAlive(lease)) => {
                let stalled = !has_working_disk(env, hosts, self.at);
                let name = "stall: renewed through a member whose disk stands still";
                env.counters.add(name, u64::from(stalled));
                Some(lease.ttl)
            }
            Err(_) if self.confirmations >= self.leases.len() => None,
            Ok(_) | Err(_) => Some(0),
        }
    }

    /// Returns the time between two renewals, in nanoseconds.
    fn pause(&self) -> u64 {
        let is_short = self.ttl < LONG_SECONDS.cast_unsigned() * SECOND;
        match self.leases.len() {
            all if self.confirmations < all => 0,
            1 => (self.ttl * 4 / 5).min(self.ttl.saturating_sub(self.retry_margin)),
            _ if is_short => self.ttl * 3 / 10,
            _ => self.ttl / 6,
        }
    }
}

/// Returns a TTL in seconds that outlives a stalled leader: its election timeout, and as much again
/// for the election of the next leader and lost renewals. With high latency, several elections may
/// fail first.
fn long_ttl(env: &Environment) -> i64 {
    let elections = if env.plan.network.is_long() { 8 } else { 3 };
    let elections_ms = elections * env.plan.cluster.election_ms;
    LONG_SECONDS.max(elections_ms.div_ceil(1000).cast_signed())
}

/// Returns the time in nanoseconds for which a leader with a slow disk may delay a renewal. It may
/// need almost an election timeout for an entry without losing its leadership, and a renewal waits
/// for two: the read index, and the reset of its lease's checkpoint. The detection and the transfer
/// take a few heartbeat intervals.
fn slow_leader_delay(env: &Environment) -> u64 {
    2 * election(env) + 3 * env.plan.cluster.heartbeat_ms * 1_000_000
}

fn election(env: &Environment) -> u64 {
    env.plan.cluster.election_ms * 1_000_000
}

/// Returns true if log writes of a member are stalled.
fn is_stalled(env: &Environment, hosts: &Hosts, at: usize) -> bool {
    let queue = hosts[at].io_queues.get(&IoQueue::Wal);
    queue.is_some_and(|queue| queue.is_stalled(env.now()))
}

/// Returns true if a member is running and belongs to the cluster.
fn is_running(hosts: &Hosts, at: usize) -> bool {
    hosts[at].up && hosts.is_active(at)
}

/// Returns true if a member serves, and its disk completes writes well within an election timeout.
fn has_working_disk(env: &Environment, hosts: &Hosts, at: usize) -> bool {
    let member = &hosts[at];
    let plan = &env.plan;
    let slowest_us = 8 * (plan.disks.write_us + plan.disks.sync_us) * member.disk_slowdown;
    4 * slowest_us <= plan.cluster.election_ms * 1000
        && member.serving
        && member.paused == 0
        && !member.terminating
        && member.is_disk_ready_by(env.now() + POLL_NANOS)
}
