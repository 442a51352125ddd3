//! Disks that stall for longer than any client or member waits.

use fated_core::kernel::Entropy;

use crate::plan::{
    ClusterPlan, draw,
    failover::draw_target,
    faults::{Fault, FaultKind},
};

/// Draws a sequence of stalls that last longer than any client or member waits. They do not
/// overlap, so they leave a majority with working disks.
pub fn draw(cluster: &ClusterPlan, faults_ms: u64, entropy: &mut Entropy) -> Vec<Fault> {
    if cluster.members < 3 || !entropy.one_in(4) {
        return Vec::new();
    }
    let mut faults = Vec::new();
    let mut at_ms = entropy.below(faults_ms / 2);
    while at_ms < faults_ms {
        let for_ms = draw::log_uniform(5_000, 60_000, entropy);
        let target = draw_target(cluster.members, entropy);
        let kind = FaultKind::StalledDisk { target };
        faults.push(Fault::new(at_ms, for_ms, kind));
        at_ms += for_ms + entropy.between(500, 10_000);
    }
    faults
}
