//! Determines when the cluster is healthy, and checks that it then stays undisturbed.
//!
//! The cluster is *calm* if no fault is active, all its members run, and network and disks are
//! reliable and fast. It is *settled* once all members have had the same leader and their own links
//! for a few election timeouts.
//!
//! - A calm cluster settles.
//! - A settled cluster has no election and closes no link.
//! - With pre-votes, faults of a single follower cause no election either.
//!
//! Invariant: only the world ends a settled period, never an action of a member.

use fated_core::{
    kernel::{LinkOp, Request, Term},
    node::Node,
    raft::ProgressState,
};

use crate::{
    device::store::Store,
    observe::guarantees::{
        CLUSTER_SETTLES, LEADER_IS_REPLACED, NO_NEEDLESS_ELECTION, NO_NEEDLESS_RECONNECT,
    },
    plan::{HostilePlan, Plan, overload::has_limited_delays},
    world::{
        env::{Disturbance, Environment},
        hosts::Hosts,
        network::Network,
    },
};

const POLL_NANOS: u64 = 50_000_000;
/// Time for which a cluster must be whole to count as settled, in addition to election timeouts.
/// Covers the checks of links that were open during a fault.
const SETTLE_NANOS: u64 = 1_500_000_000;
const SETTLE_TIMEOUTS: u64 = 2;
/// Time in which a calm cluster must settle, in addition to election timeouts.
const UNSETTLED_NANOS_MAX: u64 = 12_000_000_000;
const UNSETTLED_TIMEOUTS_MAX: u64 = 20;
/// Maximum backlog of a link in a calm cluster. Slow links leave a longer one behind.
const BACKLOG_NANOS_MAX: u64 = 200_000_000;

/// Round trips with a sync that an election may need, including competing candidates.
const ROUNDS_MAX: u64 = 12;
/// Time by which a TCP proxy delays the detection of an ended process; see `docs/guarantees.md`.
const PROXY_DELAY_US: u64 = 60_000;

/// Health of the cluster.
#[derive(Default)]
pub(super) struct Health {
    has_limited_delays: bool,
    poll_at: u64,
    roster_version: u64,
    calm_since: u64,
    /// Last time at which a link was missing or the members disagreed about the leader.
    whole_since: u64,
    whole_term: u64,
    /// Latest settled period. It has ended if the environment reports a disturbance.
    settled: Option<SettledPeriod>,
    /// Last time at which the leader probed a follower or sent it a snapshot.
    probed_at: u64,
    /// Time since which the running members of a drill have had their links and one leader.
    connected_since: Option<u64>,
}

#[derive(Clone, Copy)]
struct SettledPeriod {
    since: u64,
    leader: usize,
    term: Term,
    /// Whether the leader keeps its quorum and its term if any one follower fails.
    tolerates_follower: bool,
    /// Whether another member has led since.
    is_replaced: bool,
}

impl Health {
    pub fn new(plan: &Plan) -> Self {
        Self {
            has_limited_delays: has_limited_delays(plan),
            ..Self::default()
        }
    }

    /// Returns the start of the current settled period.
    pub fn settled_since(&self, env: &Environment) -> Option<u64> {
        let settled = self.settled.filter(|_| env.disturbance.is_none())?;
        Some(settled.since)
    }

    /// Returns the time since which the cluster is settled and all followers receive the log.
    pub fn replicating_since(&self, env: &Environment) -> Option<u64> {
        let since = self.settled_since(env)?.max(self.probed_at);
        (since < env.now()).then_some(since)
    }

    /// Updates and returns the time since which no fault of a drill has had an effect.
    pub fn connected_since(
        &mut self,
        env: &Environment,
        hosts: &Hosts,
        network: &Network,
    ) -> Option<u64> {
        let is_drill = env.plan.failover.is_drill && !env.faults_ended();
        let is_idle = is_drill && !network.has_backlog(env.now());
        let leader = hosts.leader().filter(|at| is_idle && hosts[*at].up);
        let running = || Vec::from_iter((0..hosts.len()).filter(|at| hosts[*at].up));
        let leader = leader.filter(|at| is_whole(env, hosts, network, &running(), *at));
        self.connected_since = leader.and(self.connected_since.or(Some(env.now())));
        Some(self.connected_since?.max(env.disturbed_at))
    }

    pub fn on_request(&self, env: &mut Environment, request: &Request) {
        if matches!(request, Request::MoveLeader(_)) {
            env.disturb(Disturbance::Cluster);
        }
    }

    /// Checks that a settled cluster keeps its links.
    pub fn on_link_op(
        &self,
        env: &mut Environment,
        hosts: &Hosts,
        network: &Network,
        at: usize,
        op: &LinkOp,
    ) {
        if let LinkOp::Close { link } = op
            && self.settled_since(env).is_some()
            && let Some(to) = network.peer_of(at, *link)
            && hosts.is_active(at)
            && hosts.is_active(to)
            && network.is_own_link(at, *link)
            // The turn in which a member applies a removal closes the link to the removed member.
            && env.plan.membership.has_fixed_members()
        {
            let message = format!("m{at} closes its link to m{to}");
            env.fail_guarantee(NO_NEEDLESS_RECONNECT, message);
        }
    }

    /// Checks that the leader of a settled cluster stays.
    pub fn on_turn(&mut self, env: &mut Environment, hosts: &Hosts, at: usize, node: &Node<Store>) {
        let version = hosts.observer().roster.version();
        // A leader that applies its own removal does not change the newest member list.
        let has_left = hosts[at].is_leader && node.machine().cluster().is_removed(node.member());
        if std::mem::replace(&mut self.roster_version, version) != version || has_left {
            env.disturb(Disturbance::Cluster);
        }
        self.check_failover(env, hosts);
        let Some(settled) = self.settled.filter(|settled| settled.leader == at) else {
            return;
        };
        let mut progress = node.raft().progress();
        if progress.any(|(_, view)| view.state != ProgressState::Replicate) {
            self.probed_at = u64::MAX;
        } else {
            self.probed_at = self.probed_at.min(env.now());
        }
        let must_stay = match env.disturbance {
            None => true,
            Some(Disturbance::Member(other)) => other != at && settled.tolerates_follower,
            Some(Disturbance::Cluster) => false,
        };
        let has_left = has_left || node.machine().cluster().is_removed(node.member());
        if must_stay && !has_left && (!hosts[at].is_leader || node.raft().term() != settled.term) {
            let message = format!(
                "m{at} no longer leads term {}; settled since {}, then {:?}",
                settled.term, settled.since, env.disturbance
            );
            env.fail_guarantee(NO_NEEDLESS_ELECTION, message);
        }
        if has_left {
            env.disturb(Disturbance::Cluster);
        }
    }

    /// Checks that the only fault of a settled cluster, the end of its leader, is followed by an
    /// election. If its machine refuses dials, the others do not wait for their timeout.
    fn check_failover(&mut self, env: &mut Environment, hosts: &Hosts) {
        let Some(settled) = self.settled.as_mut().filter(|it| it.tolerates_follower) else {
            return;
        };
        let leader = &hosts[settled.leader];
        if env.disturbance != Some(Disturbance::Member(settled.leader))
            || leader.up
            || settled.is_replaced
        {
            return;
        }
        let (plan, waited) = (&env.plan, env.now() - env.disturbed_at);
        let round_us = round_us(plan);
        let timeout_us = hosts
            .iter()
            .map(|it| it.config.election)
            .max()
            .unwrap_or_default()
            .as_micros() as u64;
        let proxy_us = PROXY_DELAY_US * u64::from(plan.failover.has_tcp_proxies);
        // The address of a member that the operator replaces is unreachable.
        let limit_us = match leader.powered && leader.slot_state.may_run() {
            true => ROUNDS_MAX * round_us + proxy_us + timeout_us / 2,
            false => ROUNDS_MAX * round_us + 12 * timeout_us,
        };
        settled.is_replaced = hosts
            .iter()
            .any(|it| it.is_leader && it.view.term > settled.term);
        if settled.is_replaced {
            env.counters.hit("health: lost leader replaced in time");
        } else if waited > limit_us * 1000 {
            let message = format!("m{} has had no successor for {waited} ns", settled.leader);
            env.fail_guarantee(LEADER_IS_REPLACED, message);
        }
    }

    /// Starts a settled period if one is due, and checks that it is not overdue.
    pub fn poll(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        network: &Network,
        has_faults: bool,
    ) {
        let now = env.now();
        if !self.has_limited_delays || now < self.poll_at || self.settled_since(env).is_some() {
            return;
        }
        self.poll_at = now + POLL_NANOS;
        self.calm_since = self.calm_since.max(env.disturbed_at);
        let members: Vec<usize> = (0..hosts.len()).filter(|at| hosts.is_active(*at)).collect();
        if has_faults || !is_calm(env, hosts, network, &members) {
            self.calm_since = now;
            return;
        }
        let leader = hosts.leader().filter(|at| hosts.is_active(*at));
        let leader = leader.filter(|leader| is_whole(env, hosts, network, &members, *leader));
        let term = leader.map_or(0, |leader| hosts[leader].view.term.get());
        if leader.is_none() || std::mem::replace(&mut self.whole_term, term) != term {
            self.whole_since = now;
        }
        let election = env.plan.cluster.election_ms * 1_000_000;
        let since = self.whole_since.max(self.calm_since);
        if let Some(leader) =
            leader.filter(|_| now > since + SETTLE_NANOS + SETTLE_TIMEOUTS * election)
        {
            self.settle(env, hosts, &members, leader);
        } else if now > self.calm_since + UNSETTLED_NANOS_MAX + UNSETTLED_TIMEOUTS_MAX * election {
            let message = format!(
                "no fault since {}, but whole only since {since}",
                self.calm_since
            );
            env.fail_guarantee(CLUSTER_SETTLES, message);
        }
    }

    fn settle(&mut self, env: &mut Environment, hosts: &Hosts, members: &[usize], leader: usize) {
        if let (Some(Disturbance::Member(other)), Some(before)) = (env.disturbance, self.settled)
            && before.tolerates_follower
            && before.leader != other
        {
            env.counters
                .hit("health: leader outlasted a fault of a follower");
        }
        env.counters.hit("health: cluster settled");
        env.disturbance = None;
        // A restart can change the setting.
        let has_pre_votes = members.iter().all(|at| hosts[*at].config.pre_vote);
        let rolling = env.plan.circumstances.rolling;
        let keeps_pre_votes = rolling.is_none_or(|rolling| !rolling.other.inverts_pre_vote);
        self.settled = Some(SettledPeriod {
            since: env.now(),
            leader,
            is_replaced: false,
            term: hosts[leader].view.term,
            tolerates_follower: has_pre_votes && keeps_pre_votes && hosts.voter_count() >= 3,
        });
    }
}

/// Returns the longest time for a round trip with a sync.
pub(super) fn round_us(plan: &Plan) -> u64 {
    let latency_us = plan.network.delay_us + plan.network.jitter_us;
    2 * (latency_us + plan.cluster.step_us) + 8 * plan.disks.sync_us
}

/// Returns true if nothing outside the members keeps the cluster from working.
fn is_calm(env: &Environment, hosts: &Hosts, network: &Network, members: &[usize]) -> bool {
    let (quality, cluster) = (network.quality(), hosts.membership());
    let runs = |at: &usize| hosts[*at].serving && network.is_unimpaired(env, hosts, *at);
    (quality.loss_ppm, quality.corrupt_ppm, quality.reorder_ppm) == (0, 0, 0)
        && quality.hostile == HostilePlan::default()
        && !network.has_backlog(env.now() + BACKLOG_NANOS_MAX)
        && members.len() == cluster.members().count()
        && members.iter().all(runs)
}

/// Returns true if all members follow the leader and have their own links.
fn is_whole(
    env: &Environment,
    hosts: &Hosts,
    network: &Network,
    members: &[usize],
    leader: usize,
) -> bool {
    let is_linked = |from: usize| {
        let mut others = members.iter().filter(|to| **to != from);
        let limit = env.now() + BACKLOG_NANOS_MAX;
        others.all(|to| network.has_own_link(from, *to) && network.is_reachable(from, *to, limit))
    };
    let follows = |at: usize| {
        hosts[at].leader == Some(hosts[leader].id) && hosts[at].view.term == hosts[leader].view.term
    };
    members.iter().all(|at| follows(*at) && is_linked(*at))
}
