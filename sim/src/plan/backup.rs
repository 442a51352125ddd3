//! Continuous backup of some runs, and the faults of its object store.

use fated_core::kernel::Entropy;
use serde::{Deserialize, Serialize};

use crate::plan::draw;

/// Settings of the uploaders, scaled to the length of a run, and faults of their target.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupPlan {
    /// Longest time for which changes are collected.
    pub period_ms: u64,
    /// Time between two snapshots.
    pub interval_ms: u64,
    /// Time for which moments remain restorable. Zero keeps all files.
    pub retention_ms: u64,
    /// Size at which a segment or a part ends.
    pub file_bytes: usize,
    /// Size limit of each journal.
    pub journal_bytes: usize,
    /// Maximum latency of a request.
    pub latency_ms: u64,
    /// Share of the requests that fail in the fault phase, before, after or long before their effect.
    pub failure_ppm: u64,
    /// Share of the files that are damaged when they are created in the fault phase.
    pub damage_ppm: u64,
    /// Periods of the fault phase in which all requests fail: start and end in milliseconds.
    pub outages_ms: Vec<(u64, u64)>,
}

impl BackupPlan {
    /// Draws a backup for one plan in four.
    pub fn draw(faults_ms: u64, entropy: &mut Entropy) -> Option<Self> {
        entropy.one_in(4).then(|| Self::any(faults_ms, entropy))
    }

    /// Draws the parameters of a backup.
    pub fn any(faults_ms: u64, entropy: &mut Entropy) -> Self {
        let period_ms = draw::log_uniform(50, 1000, entropy);
        let sometimes = |low, high, entropy: &mut Entropy| match entropy.one_in(3) {
            true => draw::log_uniform(low, high, entropy),
            false => 0,
        };
        let outage = |entropy: &mut Entropy| {
            let start = entropy.below(faults_ms + 1);
            (start, start + entropy.below(faults_ms / 2 + 1))
        };
        Self {
            period_ms,
            interval_ms: period_ms * entropy.between(2, 30),
            retention_ms: period_ms * sometimes(1, 30, entropy),
            file_bytes: draw::usize(draw::log_uniform(2 << 10, 256 << 10, entropy)),
            journal_bytes: draw::usize(draw::log_uniform(2 << 10, 4 << 20, entropy)),
            latency_ms: draw::log_uniform(1, period_ms / 4, entropy),
            failure_ppm: draw::log_uniform(1000, 300_000, entropy),
            damage_ppm: sometimes(10_000, 100_000, entropy),
            outages_ms: (0..entropy.below(3)).map(|_| outage(entropy)).collect(),
        }
    }
}
