//! Machines that disappear without closing their connections, because their power or network fails.
//! Their connections never report an error, not even after the machine is back at its address.

use fated_core::kernel::Entropy;

use super::{Fault, FaultKind, PartitionShape, Target};
use crate::plan::{ClusterPlan, draw};

/// Draws the schedule of these faults, in one of three seeds.
pub(super) fn draw(cluster: &ClusterPlan, faults_ms: u64, entropy: &mut Entropy) -> Vec<Fault> {
    match cluster.members > 1 && entropy.one_in(3) {
        true => schedule(cluster.members, faults_ms, entropy),
        false => Vec::new(),
    }
}

/// Draws a sequence of outages, with pauses in which all members can recover.
pub fn schedule(members: usize, faults_ms: u64, entropy: &mut Entropy) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut at_ms = entropy.between(100, 5_000);
    while at_ms < faults_ms {
        let for_ms = draw::log_uniform(100, 12_000, entropy);
        let power = entropy.one_in(2);
        let lost_member = match entropy.one_in(3) {
            true => None,
            false => Some(draw::index(members, entropy)),
        };
        faults.extend(outage(members, lost_member, power, (at_ms, for_ms)));
        at_ms += for_ms + entropy.between(1_000, 10_000);
    }
    faults
}

/// Returns the faults of one outage of a single machine, or of all machines if `lost_member` is
/// `None`. The last parameter is the start and the duration in milliseconds.
fn outage(
    members: usize,
    lost_member: Option<usize>,
    power: bool,
    (at_ms, for_ms): (u64, u64),
) -> Vec<Fault> {
    let all = (0..members).flat_map(|from| (0..members).map(move |to| (from, to)));
    let is_affected =
        |from, to| lost_member.is_none_or(|lost_member| from == lost_member || to == lost_member);
    let pairs = all.filter(|(from, to)| from != to && is_affected(*from, *to));
    let silence = FaultKind::Block {
        shape: PartitionShape::Silence,
        pairs: pairs.collect(),
        hold: false,
    };
    let cut = power.then_some(match lost_member {
        Some(lost_member) => FaultKind::PowerCut {
            target: Target::Member(lost_member),
        },
        None => FaultKind::PowerCutAll,
    });
    // The links must be silent before the machine loses power.
    let kinds = [Some(silence), cut].into_iter().flatten();
    kinds.map(|kind| Fault::new(at_ms, for_ms, kind)).collect()
}
