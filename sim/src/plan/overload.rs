//! Overload: members with small limits, and clients that send requests in bursts. Drawn before the
//! run.

use std::{collections::BTreeMap, time::Duration};

use fated_core::{
    kernel::{Entropy, bound, limits},
    mvcc::PartLimits,
    node::{NodeConfig, frontend::AdmissionLimits},
};
use serde::{Deserialize, Serialize};

use crate::plan::{
    ClockPlan, HostilePlan, NetworkPlan, Plan, draw,
    script::{ClientAction, ClientStep, LeaseIdSource, LeaseStep, MaintenanceStep},
};

mod bounds;

/// Limits of the members, and whether other faults are disabled.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OverloadPlan {
    /// Maximum number of concurrent calls, and of additional calls that keep leases alive.
    pub calls_max: usize,
    pub vital_max: usize,
    /// Maximum bytes of pending proposals.
    pub proposal_bytes_max: usize,
    /// Maximum number of committed entries that are not applied.
    pub apply_gap_max: u64,
    /// Maximum bytes that wait for the backend.
    pub overlay_bytes_max: usize,
    /// Maximum number of keys and bytes that a range reads in one step.
    pub part_keys: usize,
    pub part_bytes: usize,
    /// Bytes in flight to all watch streams above which each stream gets only a small window.
    pub windows_bytes_max: u64,
    /// Whether all other faults are disabled, so that every error is caused by the load.
    pub calm: bool,
    /// Number of operators that transfer leadership concurrently. If it is not 0, all other faults
    /// are disabled.
    #[serde(default)]
    pub movers: u64,
    /// Bounds that are not configurable, by the name that members pass to `bound!`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub bounds: BTreeMap<String, u64>,
    /// Maximum bytes of an encoded request; 0 for the default.
    #[serde(default)]
    pub request_bytes_max: usize,
    /// Pause in microseconds between two slices of a compaction. `None` for the default.
    #[serde(default)]
    pub compaction_pause_us: Option<u64>,
}

impl Default for OverloadPlan {
    /// Returns the limits of production.
    fn default() -> Self {
        let limits = AdmissionLimits::default();
        Self {
            calls_max: limits.calls_max,
            vital_max: limits.vital_max,
            proposal_bytes_max: limits.proposal_bytes_max,
            apply_gap_max: limits.apply_gap_max,
            overlay_bytes_max: limits.overlay_bytes_max,
            part_keys: limits::RANGE_PART_KEYS,
            part_bytes: limits::RANGE_PART_BYTES,
            windows_bytes_max: limits::STREAM_WINDOWS_BYTES_MAX,
            calm: false,
            movers: 0,
            bounds: BTreeMap::new(),
            request_bytes_max: 0,
            compaction_pause_us: None,
        }
    }
}

impl OverloadPlan {
    /// Returns true if members have the limits of production.
    pub fn is_off(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the admission limits of a member.
    pub fn admission(&self) -> AdmissionLimits {
        AdmissionLimits {
            calls_max: self.calls_max,
            vital_max: self.vital_max,
            proposal_bytes_max: self.proposal_bytes_max,
            apply_gap_max: self.apply_gap_max,
            overlay_bytes_max: self.overlay_bytes_max,
        }
    }

    /// Applies the limits to the configuration of a member that starts, and to the bounds of its
    /// run.
    pub fn settle(&self, config: &mut NodeConfig) {
        config.admission = self.admission();
        config.range_part = PartLimits {
            keys_max: self.part_keys,
            bytes_max: self.part_bytes,
        };
        config.range_first = config.range_part;
        config.stream_windows_bytes_max = self.windows_bytes_max;
        if self.request_bytes_max > 0 {
            config.request_bytes_max = self.request_bytes_max;
        }
        if let Some(pause) = self.compaction_pause_us {
            config.compaction_pause = Duration::from_micros(pause);
        }
        bound::draw(self.bounds.clone().into_iter().collect());
    }

    fn draw(entropy: &mut Entropy) -> Self {
        // Each bound keeps its default in half of the draws, so that members often reach only one
        // of them.
        let mut bound = |least: u64, most: u64, standard: usize| match entropy.one_in(2) {
            true => standard,
            false => draw::usize(draw::log_uniform(least, most, entropy)),
        };
        let standard = Self::default();
        let proposal_bytes_max = bound(256, 16 << 10, standard.proposal_bytes_max);
        let overlay_bytes_max = bound(1 << 10, 64 << 10, standard.overlay_bytes_max);
        let apply_gap_max = bound(1, 64, draw::usize(standard.apply_gap_max)) as u64;
        let windows_bytes_max = bound(1, 64 << 10, draw::usize(standard.windows_bytes_max)) as u64;
        Self {
            calls_max: draw::usize(draw::log_uniform(1, 16, entropy)),
            vital_max: 64,
            proposal_bytes_max,
            apply_gap_max,
            overlay_bytes_max,
            part_keys: draw::usize(draw::log_uniform(1, 16, entropy)),
            part_bytes: draw::usize(draw::log_uniform(1, 4096, entropy)),
            windows_bytes_max,
            calm: entropy.one_in(2),
            ..standard
        }
    }

    /// Draws the limits that are independent of overload.
    fn draw_limits(&mut self, entropy: &mut Entropy) {
        self.bounds = bounds::draw(&mut entropy.fork("bounds"));
        if self.calm || self.movers > 0 {
            // After a snapshot, a member cannot determine the outcome of its earlier proposals. A
            // transfer to a member that needs one may time out.
            self.bounds.remove("LOG_BYTES_MAX");
        }
        if self.part_keys == limits::RANGE_PART_KEYS && entropy.one_in(2) {
            self.part_keys = draw::usize(draw::log_uniform(1, 16, entropy));
            self.part_bytes = draw::usize(draw::log_uniform(1, 4096, entropy));
        }
        if entropy.one_in(8) {
            self.request_bytes_max = draw::usize(draw::log_uniform(256, 4096, entropy));
        }
        if entropy.one_in(2) {
            self.compaction_pause_us = Some(draw::log_uniform(1, 15_000, entropy));
        }
    }
}

/// Adds overload to one of four plans. In half of these, and in a few others, all other faults are
/// disabled. The remaining limits are drawn independently.
pub fn overload(plan: &mut Plan, entropy: &mut Entropy) {
    let mut limits = entropy.fork("limits");
    if entropy.one_in(4) {
        flood(plan, entropy);
    } else if limits.one_in(12) {
        plan.overload.calm = true;
        plan.cluster.catchup_entries = 100_000;
        remove_disturbances(plan);
    } else if limits.one_in(12) {
        move_leaders(plan, &mut limits);
    }
    plan.overload.draw_limits(&mut limits);
    let is_undisturbed = plan.overload.calm || plan.overload.movers > 0;
    if is_undisturbed {
        limit_delays(plan);
    }
    if plan.network.is_long() {
        // With one entry or chunk per round trip, replication would take longer than the run.
        let bounds = &mut plan.overload.bounds;
        bounds.retain(|name, _| !name.contains("INFLIGHT"));
    }
}

/// Disables all faults and adds operators that transfer leadership back and forth.
pub fn move_leaders(plan: &mut Plan, entropy: &mut Entropy) {
    remove_disturbances(plan);
    plan.cluster.catchup_entries = 100_000;
    plan.overload.movers = entropy.between(1, 3);
    let each_us = 2 * draw::log_uniform(100_000, 4_000_000, entropy);
    // Leaves enough time between two transfers for a response to a session.
    let each_us = each_us.max(40 * plan.network.delay_us);
    for _ in 0..plan.overload.movers {
        let count = draw::usize(plan.faults_ms * 2000 / each_us);
        let step = |_| ClientStep {
            wait_us: entropy.below(each_us),
            what: ClientAction::Maintenance(MaintenanceStep::MoveLeader {
                to: draw::index(plan.cluster.members, entropy),
            }),
        };
        plan.clients.push((0..count).map(step).collect());
    }
}

/// Gives the members small limits and adds clients that send requests in bursts.
pub fn flood(plan: &mut Plan, entropy: &mut Entropy) {
    plan.overload = OverloadPlan::draw(entropy);
    if plan.overload.calm {
        remove_disturbances(plan);
    }
    let span_us = plan.faults_ms * 1000;
    let bursts = entropy.between(3, 6);
    let rounds = entropy.between(2, 5);
    let keys = draw::log_uniform(1, 20, entropy);
    let clients = entropy.between(8, 24);
    for _ in 0..clients {
        let mut steps = Vec::new();
        for _ in 0..bursts {
            for round in 0..rounds {
                steps.push(ClientStep {
                    wait_us: if round == 0 { span_us / bursts } else { 0 },
                    what: step(keys, entropy),
                });
            }
        }
        plan.clients.push(steps);
    }
}

pub(super) fn step(keys: u64, entropy: &mut Entropy) -> ClientAction {
    let key = entropy.below(keys);
    match entropy.below(8) {
        0 => ClientAction::Get {
            key,
            serializable: entropy.one_in(2),
        },
        1 | 2 => ClientAction::Range {
            from: 0,
            to: keys,
            back: 0,
        },
        3 if entropy.one_in(4) => ClientAction::Lease(LeaseStep::Grant {
            ttl: 1 + entropy.below(8).cast_signed(),
            naming: LeaseIdSource::Fresh,
        }),
        3 => ClientAction::Lease(LeaseStep::KeepAlive {
            pick: entropy.below(8),
        }),
        _ => ClientAction::Put {
            key,
            bytes: 1 + entropy.below(2000),
        },
    }
}

/// Minimum client timeout in plans without faults. A request must be answered within this time.
const CALM_TIMEOUT_MS: u64 = 4_000;

/// Minimum segment size in plans without faults. The next segment is then ready before the log
/// needs it.
const CALM_SEGMENT_BYTES: u64 = 64 << 10;

/// Disables all faults, and limits the delays of network and disks to a small part of the election
/// timeout.
pub(super) fn remove_disturbances(plan: &mut Plan) {
    plan.faults.clear();
    plan.membership = crate::plan::membership::MembershipPlan::default();
    plan.clocks.fill(ClockPlan::EXACT);
    remove_frame_faults(&mut plan.network);
    plan.network.client_loss_ppm = 0;
    limit_delays(plan);
    // Clients must not time out before their request does. A leadership transfer is abandoned after
    // two election timeouts.
    let longest_ms = CALM_TIMEOUT_MS.max(2 * plan.cluster.election_ms + 1_000);
    plan.timeout_ms = plan.timeout_ms.max(longest_ms);
}

/// Makes the links between members deliver each frame intact and in order.
pub(crate) fn remove_frame_faults(network: &mut NetworkPlan) {
    network.hostile = HostilePlan::default();
    network.loss_ppm = 0;
    network.reorder_ppm = 0;
    network.corrupt_ppm = 0;
}

/// Limits the delays of network, disks and turns to a small part of the election timeout.
pub(super) fn limit_delays(plan: &mut Plan) {
    let twentieth = plan.election_ms_min() * 1000 / 20;
    plan.network.delay_us = plan.network.delay_us.min(twentieth);
    plan.network.jitter_us = plan.network.jitter_us.min(twentieth);
    // The creation of a segment takes five steps, each as long as up to eight syncs, and the
    // removal of old segments may come first. A leader whose log waits for this transfers
    // leadership, as it should.
    plan.disks.sync_us = plan.disks.sync_us.min(twentieth / 2);
    plan.cluster.segment_bytes = plan.cluster.segment_bytes.max(CALM_SEGMENT_BYTES);
    if let Some(rolling) = &mut plan.circumstances.rolling {
        rolling.other.segment_bytes = rolling.other.segment_bytes.max(plan.cluster.segment_bytes);
    }
    plan.cluster.step_us = plan.cluster.step_us.min(twentieth / 10);
    if plan.overload.bounds.contains_key("WAL_WRITE_BYTES_MAX") {
        // A leader then syncs each entry of a burst separately, while followers may receive many in
        // one append. A leader that falls behind this way transfers leadership, as it should. A
        // hundred syncs must therefore take much less than an election timeout.
        plan.disks.sync_us = plan.disks.sync_us.min(plan.election_ms_min());
    }
}

/// Returns true if the delays of a plan are too short to cause an election.
pub fn has_limited_delays(plan: &Plan) -> bool {
    let mut limited = plan.clone();
    limit_delays(&mut limited);
    limited == *plan
}
