//! Final phase of some runs: a majority of the members is restored from a backup, while the others
//! continue with their current data.

use fated_core::kernel::Entropy;
use serde::{Deserialize, Serialize};

use crate::plan::{Plan, draw, overload::OverloadPlan};

/// Restoration of a majority of the members from a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestoreMajority {
    /// Number of the first restored member, modulo the number of members.
    pub nth: usize,
    /// Number of writes after the backup.
    pub writes: u64,
}

impl RestoreMajority {
    /// Draws a restoration if the members do not change, and no other part of the plan depends on
    /// the final state. About one plan in fifty qualifies.
    pub fn draw(plan: &Plan, entropy: &mut Entropy) -> Option<Self> {
        let fits = plan.cluster.members > 2
            && plan.membership.has_fixed_members()
            && plan.cluster.maintenance.quota_bytes == 0
            && plan.overload == OverloadPlan::default()
            && plan.proxy.is_nothing();
        fits.then(|| Self::any(entropy))
    }

    /// Draws the parameters of a restoration.
    pub fn any(entropy: &mut Entropy) -> Self {
        Self {
            nth: draw::usize(entropy.below(64)),
            writes: entropy.between(1, 24),
        }
    }
}
