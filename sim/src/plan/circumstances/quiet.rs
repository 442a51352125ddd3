//! Long periods without faults or without clients. Only in such periods can the checks tell that an
//! answer is late or an election needless.

use fated_core::kernel::Entropy;

use crate::plan::{
    Plan, draw,
    faults::{Fault, FaultKind, Target},
    overload,
};

/// Maximum duration of a fault before a quiet spell, in milliseconds.
const FAULT_MS_MAX: u64 = 2_500;

/// Lets the healed cluster run without clients for longer than any timeout of the members.
pub fn add_quiet_end(plan: &mut Plan, entropy: &mut Entropy) {
    plan.circumstances.quiet_end_ms = entropy.between(10_000, 45_000);
}

/// Makes network and disks reliable and fast, and keeps only the faults and membership changes at
/// the start of each period.
pub fn add_quiet_spells(plan: &mut Plan, entropy: &mut Entropy) {
    if plan.network.is_long() {
        return;
    }
    overload::remove_frame_faults(&mut plan.network);
    overload::limit_delays(plan);
    open_gaps(plan);
    plan.overload.bounds.remove("UNCOMMITTED_BYTES_MAX");
    let period_ms = entropy.between(10_000, 25_000);
    // A single fault in a period shows whether the loss of one follower disturbs the others.
    let faults_max = if entropy.one_in(2) { 1 } else { 8 };
    let mut counts = vec![0; draw::usize(plan.faults_ms / period_ms) + 2];
    plan.faults.sort_by_key(|fault| fault.at_ms);
    plan.faults.retain_mut(|fault| {
        let period = (fault.at_ms / period_ms).min(counts.len() as u64 - 1);
        let count = &mut counts[draw::usize(period)];
        *count += 1;
        fault.at_ms = period * period_ms + 300 * *count;
        fault.for_ms = fault.for_ms.min(FAULT_MS_MAX);
        *count <= faults_max
    });
    let steps = &mut plan.membership.steps;
    steps.dedup_by_key(|step| step.at_ms / period_ms);
    // Half a period after the faults, so that changes also meet a healthy cluster.
    for step in steps {
        step.at_ms = step.at_ms / period_ms * period_ms + period_ms / 2;
    }
    if !entropy.one_in(3) {
        add_silence(plan, entropy);
    }
}

/// Stops the clients for a while. A stream behind the proxy or an API layer is checked only after
/// seconds without traffic, so streams stay open, and most get no periodic notifications.
fn add_silence(plan: &mut Plan, entropy: &mut Entropy) {
    let from_ms = entropy.below(plan.faults_ms / 2);
    let end_ms = from_ms + entropy.between(10_000, 25_000);
    plan.circumstances.silences.push((from_ms, end_ms));
    for watcher in &mut plan.watchers {
        (watcher.keep_ms, watcher.swaps_ms) = (watcher.keep_ms.max(end_ms), 0);
        if !entropy.one_in(3) {
            watcher.progress = false;
            watcher.more.iter_mut().for_each(|it| it.progress = false);
        }
    }
}

/// Cuts the power of a machine for so long that the other members must detect its loss.
pub fn add_long_outage(plan: &mut Plan, entropy: &mut Entropy) {
    // The detection is checked only with the limits of production.
    if plan.overload != overload::OverloadPlan::default() {
        return;
    }
    let target = Target::Member(draw::index(plan.cluster.members, entropy));
    plan.faults.push(Fault {
        at_ms: entropy.below(plan.faults_ms / 2),
        for_ms: (8 * plan.cluster.election_ms.max(1_000)).min(plan.faults_ms / 2),
        kind: FaultKind::PowerCut { target },
    });
}

/// Makes frames arrive once, and so soon that the network is idle between two heartbeats.
pub fn open_gaps(plan: &mut Plan) {
    let delay_us_max = plan.cluster.heartbeat_ms * 1000 / 16;
    let network = &mut plan.network;
    network.duplicate_ppm = 0;
    network.delay_us = network.delay_us.min(delay_us_max);
    network.jitter_us = network.jitter_us.min(delay_us_max);
}
