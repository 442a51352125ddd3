//! Describes a whole run as data: the cluster, the client scripts and the faults with their times.
//!
//! A plan is generated from a seed. It can be saved, reduced and run again. Each part of the plan
//! draws from a separate random stream, so that an additional draw in one part does not change the
//! others.

pub mod api;
pub mod backup;
pub mod circumstances;
pub mod connections;
pub mod failover;
pub mod faults;
pub mod membership;
pub mod overload;
pub mod proxy;
pub mod recipes;
pub mod restoring;
pub mod script;
pub mod shrink;
pub mod stalls;
pub mod triggers;
pub mod watching;

use fated_core::kernel::{Entropy, limits};
pub use fated_sim_engine::draw;
use serde::{Deserialize, Serialize};

use self::{
    api::ApiPlan,
    backup::BackupPlan,
    circumstances::Circumstances,
    connections::ConnectionPlan,
    failover::FailoverPlan,
    faults::{Fault, FaultKind},
    membership::MembershipPlan,
    overload::OverloadPlan,
    proxy::ProxyPlan,
    restoring::RestoreMajority,
    script::ClientStep,
    watching::WatcherPlan,
};

/// Minimum latency of a plan with distant members, in microseconds.
const DISTANT_LATENCY_US_MIN: u64 = 50_000;
/// Approximate number of clients in such a plan.
const DISTANT_PLAN_CLIENTS: usize = 10;

/// Complete description of a run.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Plan {
    /// Description of the failure that a saved plan reproduces.
    #[serde(rename = "story", default, skip_serializing_if = "String::is_empty")]
    pub found: String,
    /// Name of the mutant that is enabled for this run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planted: Option<String>,
    /// Seed for random values drawn during the run: latencies, losses, elections.
    pub seed: u64,
    /// Cluster and its limits.
    pub cluster: ClusterPlan,
    /// Clock of each member.
    pub clocks: Vec<ClockPlan>,
    /// Network between the members, and between clients and members.
    pub network: NetworkPlan,
    /// Disks of the members.
    pub disks: DiskPlan,
    /// Duration of the fault phase in milliseconds.
    pub faults_ms: u64,
    /// Whether the run ends after the fault phase, without healing. Used only for reduced plans,
    /// and for mutants that are detected before.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ends_early: bool,
    /// Faults in chronological order.
    pub faults: Vec<Fault>,
    /// Members without faults in the liveness phase. Always a majority.
    pub core: Vec<usize>,
    /// Whether isolated members can still send in the liveness phase, but not receive.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deaf: bool,
    /// Whether all members lose power after convergence.
    pub last_cut: bool,
    /// Script of each client.
    pub clients: Vec<Vec<ClientStep>>,
    /// Whether a client also waits before its first step. Set only in reduced plans, so that the
    /// remaining steps keep their times.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waits_first: bool,
    /// Watchers.
    pub watchers: Vec<WatcherPlan>,
    /// Membership changes.
    #[serde(default, skip_serializing_if = "MembershipPlan::is_nothing")]
    pub membership: MembershipPlan,
    /// Admission limits of the members.
    #[serde(default, skip_serializing_if = "OverloadPlan::is_off")]
    pub overload: OverloadPlan,
    /// Clients and watchers that use a proxy.
    #[serde(default, skip_serializing_if = "ProxyPlan::is_nothing")]
    pub proxy: ProxyPlan,
    /// Several threads in each API layer. Without this, it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections: Option<ConnectionPlan>,
    /// Members of older versions, and whether the faults are a drill.
    #[serde(default)]
    pub failover: FailoverPlan,
    /// Rolling changes, quiet periods and unusual clients.
    #[serde(default, skip_serializing_if = "Circumstances::is_nothing")]
    pub circumstances: Circumstances,
    /// Final phase in which a majority is restored from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_majority: Option<RestoreMajority>,
    /// Continuous backup to an object store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupPlan>,
    /// The production API layer. Without it, clients send their requests to the core.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api: Option<ApiPlan>,
    /// Request timeout of clients in milliseconds.
    #[serde(rename = "patience_ms")]
    pub timeout_ms: u64,
    /// Number of requests until which clients continue after the fault phase.
    #[serde(default)]
    pub operations_min: u64,
    /// Maximum delay of lease expiry in milliseconds, if the faults of the plan permit a bound.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease_late_ms: Option<u64>,
}

/// Cluster and its limits.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ClusterPlan {
    /// Number of members.
    pub members: usize,
    /// Raft tick in milliseconds.
    pub heartbeat_ms: u64,
    /// Election timeout in milliseconds.
    pub election_ms: u64,
    /// Whether pre-vote is enabled.
    pub pre_vote: bool,
    /// Number of entries between two compactions of the log.
    pub snapshot_count: u64,
    /// Number of entries kept for slow members.
    pub catchup_entries: u64,
    /// Size of a WAL segment in bytes.
    pub segment_bytes: u64,
    /// Number of revisions per slice of a compaction.
    pub compaction_slice: usize,
    /// Maximum number of operations per backend commit.
    pub batch_operations: usize,
    /// Interval between backend commits in milliseconds.
    pub batch_ms: u64,
    /// Interval between progress notifications of watches in milliseconds.
    pub progress_ms: u64,
    /// Maximum duration of a turn of a member in microseconds.
    pub step_us: u64,
    /// Maximum size of the entries in one append message, in bytes.
    #[serde(default = "append_bytes_standard")]
    pub append_bytes: usize,
    /// Limits of watch streams.
    #[serde(default)]
    pub watch: WatchLimits,
    /// Space quota and automatic compaction.
    #[serde(
        rename = "upkeep",
        default,
        skip_serializing_if = "MaintenancePlan::is_off"
    )]
    pub maintenance: MaintenancePlan,
    /// Members that record the writer of their proposals, as a bit set.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub writers: u64,
    /// Members that checkpoint leases, as a bit set.
    #[serde(default = "all_members")]
    pub checkpoints: u64,
}

/// Settings for the space quota and automatic compaction.
#[derive(Clone, Copy, Default, PartialEq, Debug, Serialize, Deserialize)]
pub struct MaintenancePlan {
    /// Space quota in bytes. 0 selects a quota that is never reached.
    pub quota_bytes: i64,
    /// Retention time of periodic compaction in milliseconds. 0 disables it.
    #[serde(default)]
    pub keep_ms: u64,
    /// Number of revisions kept by revision-based compaction. 0 disables it.
    #[serde(default)]
    pub keep_revisions: i64,
    /// Interval of revision-based compaction in milliseconds.
    #[serde(default)]
    pub every_ms: u64,
    /// Minimum retention of compactions by size in milliseconds. 0 disables them.
    #[serde(default)]
    pub size_keep_ms: u64,
}

impl MaintenancePlan {
    fn is_off(&self) -> bool {
        *self == Self::default()
    }

    /// Draws a small quota for a quarter of the seeds, and independently automatic compaction for a
    /// quarter. Half of the seeds with a quota also compact by size.
    fn draw(entropy: &mut Entropy) -> Self {
        let mut plan = Self::default();
        if entropy.one_in(4) {
            plan.quota_bytes = draw::log_uniform(8 << 10, 64 << 10, entropy).cast_signed();
        }
        match entropy.below(8) {
            0 => plan.keep_ms = draw::log_uniform(500, 20_000, entropy),
            1 => {
                plan.keep_revisions = draw::log_uniform(1, 200, entropy).cast_signed();
                plan.every_ms = draw::log_uniform(500, 20_000, entropy);
            }
            _ => {}
        }
        if plan.quota_bytes > 0 && entropy.one_in(2) {
            plan.size_keep_ms = draw::log_uniform(20, 5000, entropy);
        }
        plan
    }
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Returns all members. Default for plans saved before this field existed.
fn all_members() -> u64 {
    u64::MAX
}

/// Draws all members, none, or a random subset, as in a cluster during a change of its
/// configuration.
fn draw_checkpoints(entropy: &mut Entropy) -> u64 {
    match entropy.below(3) {
        0 => all_members(),
        1 => 0,
        _ => entropy.below(256),
    }
}

/// Draws no members for half of the seeds, and a random subset otherwise.
fn draw_writers(entropy: &mut Entropy) -> u64 {
    match entropy.one_in(2) {
        true => 0,
        false => entropy.below(256),
    }
}

fn append_bytes_standard() -> usize {
    limits::APPEND_BYTES_MAX
}

/// Limits of watch streams.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct WatchLimits {
    /// Maximum number of unacknowledged bytes per stream.
    pub window_bytes: u64,
    /// Number of revisions read from history at a time.
    pub catchup_revisions: usize,
    /// Size in bytes at which responses are split, if the watch requests fragments.
    pub fragment_bytes: usize,
}

impl Default for WatchLimits {
    /// Returns the limits of production.
    fn default() -> Self {
        Self {
            window_bytes: limits::STREAM_WINDOW_BYTES,
            catchup_revisions: limits::CATCHUP_REVISIONS_MAX,
            fragment_bytes: limits::REQUEST_BYTES_MAX + limits::REQUEST_OVERHEAD_BYTES,
        }
    }
}

impl WatchLimits {
    /// Draws limits that a few events reach for half of the seeds.
    fn draw(entropy: &mut Entropy) -> Self {
        if entropy.one_in(2) {
            return Self::default();
        }
        Self {
            window_bytes: draw::log_uniform(256, 64 << 10, entropy),
            catchup_revisions: draw::usize(draw::log_uniform(1, 64, entropy)),
            fragment_bytes: draw::usize(draw::log_uniform(128, 16 << 10, entropy)),
        }
    }
}

/// Clock of one member.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ClockPlan {
    /// Rate error in parts per million. Positive if the clock is fast.
    pub rate_ppm: i64,
    /// Offset of the wall time in milliseconds.
    pub offset_ms: i64,
}

/// Network properties in the absence of faults.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct NetworkPlan {
    /// Minimum latency of a frame in microseconds.
    pub delay_us: u64,
    /// Maximum random additional latency in microseconds.
    pub jitter_us: u64,
    /// Lost frames, per million.
    pub loss_ppm: u64,
    /// Duplicated frames, per million.
    pub duplicate_ppm: u64,
    /// Frames that later ones may overtake, per million.
    pub reorder_ppm: u64,
    /// Corrupted frames, per million.
    pub corrupt_ppm: u64,
    /// Lost client requests and responses, per million.
    pub client_loss_ppm: u64,
    /// Malformed and foreign traffic.
    #[serde(default)]
    pub hostile: HostilePlan,
}

/// Malformed and foreign traffic on links, per million frames or dials.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub struct HostilePlan {
    /// Truncated frames.
    pub truncated_ppm: u64,
    /// Frames whose header declares an excessive length.
    pub oversized_ppm: u64,
    /// Frames with the header of another frame.
    pub mismatched_ppm: u64,
    /// Frames that are delivered again much later, on the link that is open then.
    pub replayed_ppm: u64,
    /// Dials from another cluster, or to the wrong member.
    pub foreign_ppm: u64,
}

/// Disk properties in the absence of faults.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct DiskPlan {
    /// Duration of a write to the page cache in microseconds.
    pub write_us: u64,
    /// Duration of a sync or a backend step in microseconds. The slowest takes eight times as long.
    pub sync_us: u64,
    /// Whether a failed sync drops the pages from the cache.
    pub failed_sync_reverts: bool,
    /// Whether LMDB runs in addition to the memory backend. Does not change the run.
    #[serde(default)]
    pub lmdb: bool,
}

impl Plan {
    /// Generates the plan of a seed.
    pub fn draw(seed: u64) -> Self {
        let mut plan = Self::draw_base(seed);
        failover::extend(&mut plan, &mut Entropy::from_seed(seed).fork("failover"));
        circumstances::extend(&mut plan);
        plan.backup =
            BackupPlan::draw(plan.faults_ms, &mut Entropy::from_seed(seed).fork("backup"));
        api::extend(&mut plan);
        connections::extend(&mut plan);
        plan
    }

    /// Generates a plan without drills, firewalls, old members, an API layer and
    /// circumstances, for callers that change it.
    pub(crate) fn draw_base(seed: u64) -> Self {
        let root = Entropy::from_seed(seed).fork("plan");
        let mut cluster = ClusterPlan::draw(&mut root.fork("cluster"));
        cluster.watch = WatchLimits::draw(&mut root.fork("watch limits"));
        let mut network = NetworkPlan::draw(&mut root.fork("network"));
        let mut distance = root.fork("distance");
        if distance.one_in(10) {
            network.delay_us = draw::log_uniform(DISTANT_LATENCY_US_MIN, 250_000, &mut distance);
            cluster.fit_to(&network);
        }
        let is_distant = network.is_long();
        let members = cluster.members;
        let mut clocks = root.fork("clocks");
        let skewed = clocks.one_in(2);
        let clocks = (0..members).map(|_| ClockPlan::draw(skewed, &mut clocks));
        let clocks = clocks.collect();
        let mut phases = root.fork("phases");
        let faults_ms = phases.between(60_000, 70_000);
        let core = draw::subset(members, members / 2 + 1, &mut phases);
        let last_cut = phases.one_in(2);
        let mut clients = root.fork("clients");
        let timeout_ms = match draw::log_uniform(200, 4000, &mut clients) {
            short if is_distant => short.max(network.delay_us / 1000 * 10),
            any => any,
        };
        let mut scripts = crate::plan::script::draw(faults_ms, members, &mut clients);
        if is_distant {
            // A step takes at least four network delays: to the leader, one round of replication,
            // and back. More concurrent clients would create more possible orders of operations
            // than the checkers can search.
            let steps = draw::usize(faults_ms / (4 * network.delay_us / 1000));
            let all: usize = scripts.iter().map(Vec::len).sum();
            let steps = steps.max(all / DISTANT_PLAN_CLIENTS);
            scripts = scripts
                .into_iter()
                .flat_map(|script| distribute_steps(script, steps))
                .collect();
        }
        let changes = &mut root.fork("membership");
        let membership = MembershipPlan::draw(&cluster, faults_ms, changes);
        let mut plan = Self {
            found: String::new(),
            planted: None,
            seed,
            clocks,
            network,
            disks: DiskPlan::draw(&mut root.fork("disks")),
            faults: crate::plan::faults::draw(&cluster, faults_ms, &mut root.fork("faults")),
            cluster,
            faults_ms,
            ends_early: false,
            core,
            deaf: root.fork("deaf").one_in(2),
            last_cut,
            clients: scripts,
            waits_first: false,
            watchers: crate::plan::watching::draw(&mut root.fork("watchers")),
            membership,
            overload: OverloadPlan::default(),
            proxy: ProxyPlan::default(),
            connections: None,
            failover: FailoverPlan::default(),
            circumstances: Circumstances::default(),
            restore_majority: None,
            backup: None,
            api: None,
            timeout_ms,
            operations_min: crate::plan::script::STEPS_MIN,
            lease_late_ms: None,
        };
        overload::overload(&mut plan, &mut root.fork("overload"));
        plan.proxy = ProxyPlan::draw(&plan, &mut root.fork("proxy"));
        plan.restore_majority = RestoreMajority::draw(&plan, &mut root.fork("restored"));
        plan
    }

    /// Returns true if checks of this plan rely on the absence of further faults.
    pub fn is_undisturbed(&self) -> bool {
        self.overload.calm || self.overload.movers > 0 || self.failover.is_drill
    }

    /// Returns the shortest election timeout of any member, in milliseconds.
    pub fn election_ms_min(&self) -> u64 {
        let other = self
            .circumstances
            .rolling
            .map(|rolling| rolling.other.election_ms);
        other.map_or(self.cluster.election_ms, |other| {
            other.min(self.cluster.election_ms)
        })
    }

    /// Returns the maximum rate error of all clocks, in parts per million.
    pub fn drift_ppm(&self) -> u64 {
        let clocks = self.clocks.iter().chain(&self.membership.clocks);
        let clocks = clocks.map(|clock| clock.rate_ppm);
        let faults = self.faults.iter().filter_map(|fault| match fault.kind {
            FaultKind::ClockRate { ppm, .. } => Some(ppm),
            _ => None,
        });
        let worst = clocks.chain(faults).map(i64::unsigned_abs).max();
        worst.unwrap_or(0)
    }
}

/// Distributes the steps of one client to several clients with at most `steps` each.
fn distribute_steps(script: Vec<ClientStep>, steps: usize) -> Vec<Vec<ClientStep>> {
    let clients = script.len().div_ceil(steps) as u64;
    let mut parts: Vec<Vec<ClientStep>> =
        script.chunks(steps).map(<[ClientStep]>::to_vec).collect();
    for step in parts.iter_mut().flatten() {
        step.wait_us *= clients;
    }
    parts
}

/// Draws the maximum duration of a turn. For a quarter of the seeds it is so long that many events
/// accumulate between turns.
fn draw_step(heartbeat_ms: u64, entropy: &mut Entropy) -> u64 {
    let quick = draw::log_uniform(5, 500, entropy);
    let mut slow = entropy.fork("slow steps");
    // Elections must finish before the next timeout.
    let most = (heartbeat_ms * 100).max(600);
    match slow.one_in(4) {
        true => draw::log_uniform(500, most, &mut slow),
        false => quick,
    }
}

impl ClusterPlan {
    /// Returns the minimum TTL of a lease in seconds: one and a half election timeouts, rounded up.
    pub fn lease_ttl_min(&self) -> i64 {
        self.lease_ttl_min_with(self.election_ms)
    }

    /// Returns the same for a member with another election timeout.
    pub fn lease_ttl_min_with(&self, election_ms: u64) -> i64 {
        let ticks = election_ms / self.heartbeat_ms;
        let shortest_ms = ticks * 3 / 2 * self.heartbeat_ms;
        shortest_ms.div_ceil(1000).cast_signed()
    }

    /// Sets timeouts as recommended by etcd's documentation for distant members: a heartbeat
    /// interval of one round trip, and an election timeout of ten heartbeats.
    fn fit_to(&mut self, network: &NetworkPlan) {
        let round_ms = (2 * network.delay_us + network.jitter_us).div_ceil(1000);
        self.heartbeat_ms = self.heartbeat_ms.max(round_ms);
        self.election_ms = 10 * self.heartbeat_ms;
        self.append_bytes = append_bytes_standard();
    }

    fn draw(entropy: &mut Entropy) -> Self {
        let members = [1, 2, 3, 3, 3, 5, 5, 7][draw::index(8, entropy)];
        let heartbeat_ms = draw::log_uniform(10, 100, entropy);
        Self {
            members,
            heartbeat_ms,
            election_ms: heartbeat_ms * entropy.between(5, 15),
            pre_vote: !entropy.one_in(4),
            snapshot_count: draw::log_uniform(1, 100, entropy),
            catchup_entries: entropy.below(51),
            segment_bytes: 4096 * draw::log_uniform(1, 16, entropy),
            compaction_slice: draw::usize(draw::log_uniform(1, 50, entropy)),
            batch_operations: draw::usize(draw::log_uniform(1, 1000, entropy)),
            batch_ms: draw::log_uniform(1, 200, entropy),
            progress_ms: draw::log_uniform(50, 20_000, entropy),
            step_us: draw_step(heartbeat_ms, entropy),
            // Drawn last, so that existing seeds keep their other values.
            append_bytes: match entropy.one_in(4) {
                true => draw::usize(draw::log_uniform(1, 4096, entropy)),
                false => append_bytes_standard(),
            },
            watch: WatchLimits::default(),
            maintenance: MaintenancePlan::draw(&mut entropy.fork("upkeep")),
            writers: draw_writers(&mut entropy.fork("writers")),
            checkpoints: draw_checkpoints(&mut entropy.fork("checkpoints")),
        }
    }
}

impl ClockPlan {
    /// Clock without drift or offset.
    pub(crate) const EXACT: Self = Self {
        rate_ppm: 0,
        offset_ms: 0,
    };

    /// Draws a clock, with errors if `skewed`.
    pub fn draw(skewed: bool, entropy: &mut Entropy) -> Self {
        if !skewed {
            return Self::EXACT;
        }
        Self {
            rate_ppm: draw::signed(draw::log_uniform(1, 20_000, entropy), entropy),
            offset_ms: draw::signed(draw::log_uniform(1, 3_600_000, entropy), entropy),
        }
    }
}

impl NetworkPlan {
    /// Returns true if the latency is that of members on different continents.
    pub fn is_long(&self) -> bool {
        self.delay_us >= DISTANT_LATENCY_US_MIN
    }

    fn draw(entropy: &mut Entropy) -> Self {
        let mut rate = |most: u64| {
            let on = entropy.one_in(2);
            let value = draw::log_uniform(100, most, entropy);
            if on { value } else { 0 }
        };
        let (loss_ppm, duplicate_ppm) = (rate(100_000), rate(200_000));
        let (reorder_ppm, corrupt_ppm) = (rate(200_000), rate(5_000));
        let client_loss_ppm = rate(30_000);
        Self {
            delay_us: draw::log_uniform(50, 5_000, entropy),
            jitter_us: draw::log_uniform(10, 20_000, entropy),
            loss_ppm,
            duplicate_ppm,
            reorder_ppm,
            corrupt_ppm,
            client_loss_ppm,
            hostile: HostilePlan::draw(&mut entropy.fork("hostile")),
        }
    }
}

impl HostilePlan {
    fn draw(entropy: &mut Entropy) -> Self {
        if !entropy.one_in(3) {
            return Self::default();
        }
        let mut rate = |most: u64| draw::log_uniform(10, most, entropy);
        Self {
            truncated_ppm: rate(2_000),
            oversized_ppm: rate(2_000),
            mismatched_ppm: rate(2_000),
            replayed_ppm: rate(50_000),
            foreign_ppm: rate(200_000),
        }
    }
}

impl DiskPlan {
    fn draw(entropy: &mut Entropy) -> Self {
        Self {
            write_us: draw::log_uniform(5, 200, entropy),
            sync_us: draw::log_uniform(50, 5_000, entropy),
            failed_sync_reverts: entropy.one_in(2),
            lmdb: entropy.fork("lmdb").one_in(16),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Plan;

    /// Goal: a plan is complete and reproducible. Method: a serialized plan is read back unchanged,
    /// and a seed generates the same plan again.
    #[test]
    fn plans_are_serializable_and_reproducible() {
        for seed in 0..200 {
            let plan = Plan::draw(seed);
            let text = serde_json::to_string(&plan).unwrap();
            assert_eq!(serde_json::from_str::<Plan>(&text).unwrap(), plan);
            assert_eq!(Plan::draw(seed), plan);
            assert!(plan.core.len() > plan.cluster.members / 2);
            assert!(plan.faults.is_sorted_by_key(|fault| fault.at_ms));
        }
    }
}
