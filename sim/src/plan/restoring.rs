//! Final phase of some runs: a majority of the members is restored from a backup, while the others
//! continue with their current data.

use fated_core::kernel::Entropy;
use serde::{Deserialize, Serialize};

use crate::plan::{Plan, draw};

/// Restoration of a majority of the members from a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestoreMajority {
    /// Number of the first restored member, modulo the number of members.
    pub nth: usize,
    /// Number of writes after the backup.
    pub writes: u64,
}

impl RestoreMajority {
    /// Draws a restoration for one of eight plans with fixed members and without a quota.
    pub fn draw(plan: &Plan, entropy: &mut Entropy) -> Option<Self> {
        let fits = plan.cluster.members > 2
            && plan.membership.has_fixed_members()
            && plan.cluster.maintenance.quota_bytes == 0
            && entropy.one_in(8);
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
