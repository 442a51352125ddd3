//! Plans for the replacement of leaders: members of older versions, firewalls that cause wrong
//! evidence, and drills, in which single faults hit an otherwise healthy cluster.

use fated_core::kernel::Entropy;
use serde::{Deserialize, Serialize};

use super::{
    MaintenancePlan, Plan, append_bytes_standard, draw,
    faults::{Fault, FaultKind, FirewallScope, Target},
    overload::{self, OverloadPlan},
    proxy::ProxyPlan,
    script::ClientStep,
};

/// Time between two faults of a drill. Covers a restart and the longest dial backoff.
pub(crate) const DRILL_INTERVAL_MS: u64 = 5_000;

/// Rate of all links while they are slow in a drill.
pub(crate) const DRILL_BYTES_PER_MS: u64 = 20;

/// Longest outage of the leader's proxy that must not change the term, in milliseconds.
const PROXY_OUTAGE_MS_MAX: u64 = 30;

/// Circumstances of leader changes, and whether the plan is a drill.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct FailoverPlan {
    /// Members that first start without support for resent writes, as a bit set.
    pub old_members: u64,
    /// Members whose support changes with each restart, as a bit set.
    pub alternating: u64,
    /// Whether no fault may fail a call, or leave the cluster without a leader for long.
    pub is_drill: bool,
    /// Whether TCP proxies accept and then close the dials that would be refused without them.
    pub has_tcp_proxies: bool,
    /// Whether each `MoveLeader` fault is followed by concurrent calls for all other members.
    pub has_concurrent_transfers: bool,
    /// Whether members without a leader receive bursts of writes, of which half are cancelled.
    pub has_cancelled_writes: bool,
}

impl FailoverPlan {
    /// Returns true if a member supports resent writes in its run `boot`, counted from 1.
    pub fn resends_writes(&self, at: usize, boot: u64) -> bool {
        let is_switched = self.alternating >> at & 1 == 1 && boot.is_multiple_of(2);
        (self.old_members >> at & 1 == 1) == is_switched
    }
}

/// Turns one of twelve plans into a drill. Adds old members and firewalls to some of the others.
pub(super) fn extend(plan: &mut Plan, entropy: &mut Entropy) {
    let members = plan.cluster.members;
    if members == 1 {
        return;
    }
    let mut options = entropy.fork("options");
    let has_tcp_proxies = options.one_in(2);
    plan.failover.has_tcp_proxies = has_tcp_proxies;
    plan.failover.has_concurrent_transfers = !options.one_in(3);
    // Two members have no quorum during the faults of a drill.
    if entropy.one_in(12) && members > 2 {
        return drill(plan, |entropy| {
            drill_fault(members, has_tcp_proxies, entropy)
        });
    }
    plan.failover.has_cancelled_writes = options.one_in(3) && !plan.is_undisturbed();
    if entropy.one_in(4) {
        plan.failover.old_members = entropy.below(256);
        plan.failover.alternating = entropy.below(256) | entropy.below(256);
    }
    if plan.faults.is_empty() || !entropy.one_in(3) {
        return;
    }
    for _ in 0..entropy.between(1, 8) {
        let scope = match entropy.below(4) {
            0 => FirewallScope::Inbound,
            1 => FirewallScope::Outbound,
            2 => FirewallScope::OnePeer,
            _ => FirewallScope::All,
        };
        let target = draw_target(members, entropy);
        plan.faults.push(Fault {
            at_ms: entropy.below(plan.faults_ms),
            for_ms: draw::log_uniform(10, 5_000, entropy),
            kind: FaultKind::Firewall { target, scope },
        });
    }
    plan.faults.sort_by_key(|fault| fault.at_ms);
}

/// Draws the leader in two of three cases, and a fixed member otherwise.
pub(super) fn draw_target(members: usize, entropy: &mut Entropy) -> Target {
    match entropy.one_in(3) {
        true => Target::Member(draw::index(members, entropy)),
        false => Target::Leader,
    }
}

fn drill_fault(members: usize, has_tcp_proxies: bool, entropy: &mut Entropy) -> FaultKind {
    let target = draw_target(members, entropy);
    let firewall = |scope| FaultKind::Firewall { target, scope };
    match entropy.below(9) {
        0..=2 => FaultKind::Kill { target },
        3 => FaultKind::Terminate { target },
        4 => FaultKind::MoveLeader {
            to: draw::index(members, entropy),
        },
        5 if has_tcp_proxies => firewall(FirewallScope::All),
        5 => FaultKind::Reset { target },
        6 => firewall(FirewallScope::Inbound),
        7 => firewall(FirewallScope::OnePeer),
        _ => slow_links(0),
    }
}

fn slow_links(member: usize) -> FaultKind {
    FaultKind::SlowLinks {
        target: Target::Member(member),
        bytes_per_ms: DRILL_BYTES_PER_MS,
    }
}

/// Replaces faults and clients by those of a drill, in a local network with default timeouts.
pub(crate) fn drill(plan: &mut Plan, kind: impl Fn(&mut Entropy) -> FaultKind) {
    let entropy = &mut Entropy::from_seed(plan.seed).fork("drill");
    plan.failover.is_drill = true;
    (plan.cluster.heartbeat_ms, plan.cluster.election_ms) = (100, 1_000);
    overload::remove_disturbances(plan);
    (plan.overload, plan.proxy) = (OverloadPlan::default(), ProxyPlan::default());
    plan.cluster.maintenance = MaintenancePlan::default();
    plan.cluster.append_bytes = append_bytes_standard();
    // After a snapshot, a member cannot determine the results of its earlier proposals.
    plan.cluster.catchup_entries = 100_000;
    plan.cluster.step_us = plan.cluster.step_us.min(200);
    plan.disks.sync_us = plan.disks.sync_us.min(500);
    plan.network.delay_us = plan.network.delay_us.min(2_000);
    plan.network.jitter_us = plan.network.jitter_us.min(1_000);
    // Clients wait longer than members, so that a lost call ends with an error.
    (plan.faults_ms, plan.timeout_ms) = (60_000, 15_000);
    for at_ms in (1..=10).map(|round| round * DRILL_INTERVAL_MS) {
        let kind = kind(entropy);
        let for_ms_max = match kind {
            FaultKind::Kill { .. } => 1_000,
            FaultKind::Firewall {
                scope: FirewallScope::All,
                ..
            } => PROXY_OUTAGE_MS_MAX,
            // A longer firewall would let election timers expire.
            _ => 150,
        };
        let for_ms = entropy.between(1, for_ms_max);
        let kinds = match kind {
            FaultKind::SlowLinks { .. } => (0..plan.cluster.members).map(slow_links).collect(),
            _ => vec![kind],
        };
        let faults = kinds.into_iter().map(|it| Fault::new(at_ms, for_ms, it));
        plan.faults.extend(faults);
    }
    let mut step = || ClientStep {
        wait_us: entropy.below(400_000),
        what: overload::step(20, entropy),
    };
    plan.clients = (0..6).map(|_| (0..250).map(|_| step()).collect()).collect();
}
