//! Adds circumstances to a drawn plan that independent random choices would hardly ever produce.
//!
//! Each circumstance has its own random stream. Plans whose checks rely on the absence of faults get
//! only those that disturb nothing.

pub mod crashes;
pub mod quiet;
pub mod repairs;
pub mod rolling;
pub mod sizes;
pub mod slow_leaders;
pub mod untidy;
pub mod users;

use fated_core::kernel::Entropy;
use serde::{Deserialize, Serialize};

use self::rolling::RollingPlan;
use super::Plan;

/// Circumstances that are not a fault, a client step or a setting of the whole cluster.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Circumstances {
    /// Change of version or settings, one member at a time.
    pub rolling: Option<RollingPlan>,
    /// Start and end of periods in which clients begin no step, in milliseconds.
    pub silences: Vec<(u64, u64)>,
    /// Time for which the healed cluster runs without clients, in milliseconds.
    pub quiet_end_ms: u64,
    /// Whether members sometimes get a turn without events before their deadline.
    pub early_wakes: bool,
    /// Whether clients cancel calls and close streams at members that are still catching up.
    pub early_cancels: bool,
    /// Whether a quarter of the clients that time out vanish without cancelling their call.
    pub lost_cancels: bool,
    /// Whether all members have calls in flight at each fault of a drill.
    pub aimed_calls: bool,
    /// Whether a second operator sends a request about the same member at the same time.
    pub rival_operator: bool,
    /// Whether damaged members repair themselves. Otherwise they stay down, and members with a torn
    /// write wait for them only for a short time.
    pub repairs: bool,
    /// Whether a member without data requests the member lists, and decides its start by them.
    pub inquiries: bool,
    /// A member is started from a copy of its disks after one in this many writes; 0 for never.
    pub trial_starts_one_in: u64,
    /// Whether operators clear the alarms that they have listed.
    pub disarms: bool,
    /// Whether, at the end, the state hash of one voter differs (false), or that of each (true).
    pub divergence: Option<bool>,
    /// Whether, at the end, all logs with the last writes are damaged.
    pub damaged_majority: bool,
    /// Whether some raft messages follow an invalid copy of themselves.
    pub invalid_copies: bool,
    /// Whether half of the scripted calls require a leader, and early calls include member changes.
    pub leader_calls: bool,
    /// Whether the proxy may return an older revision than before, as it does by default.
    pub unordered_proxy: bool,
}

impl Circumstances {
    /// Returns true if there are none, so that a saved plan can omit this part.
    pub fn is_nothing(&self) -> bool {
        *self == Self::default()
    }
}

/// Adds a circumstance to a plan.
type Extension = fn(&mut Plan, &mut Entropy);

/// Circumstances for all plans: name of the random stream, one in how many plans, and the change.
const HARMLESS: &[(&str, u64, Extension)] = &[
    ("mixed reads", 3, untidy::add_mixed_reads),
    ("lease ids", 4, untidy::add_colliding_lease_ids),
    ("cached reads", 1, untidy::add_cached_reads),
    ("watch ids", 2, untidy::mix_watch_ids),
    ("early cancels", 2, |plan, _| {
        plan.circumstances.early_cancels = true
    }),
    ("early wakes", 3, |plan, _| {
        plan.circumstances.early_wakes = true
    }),
    ("lost cancels", 2, |plan, _| {
        plan.circumstances.lost_cancels = true
    }),
    ("aimed calls", 1, |plan, _| {
        plan.circumstances.aimed_calls = true
    }),
    ("rival", 2, |plan, _| {
        plan.circumstances.rival_operator = true
    }),
    ("disarms", 2, |plan, _| plan.circumstances.disarms = true),
    ("trial starts", 3, |plan, entropy| {
        plan.circumstances.trial_starts_one_in = entropy.between(8, 64)
    }),
    ("order", 2, |it, _| it.circumstances.unordered_proxy = true),
    ("quiet end", 12, quiet::add_quiet_end),
    ("internal sizes", 2, sizes::lower_internal_sizes),
];

/// Users are refused some calls, which a drill does not permit.
const USERS: (&str, u64, Extension) = ("users", 6, users::add_users);
const GAPS: (&str, u64, Extension) = ("gaps", 2, |plan, _| quiet::open_gaps(plan));

/// The same for plans that may have faults. Quiet spells remove the faults added before them.
const DISTURBING: &[(&str, u64, Extension)] = &[
    USERS,
    ("effects", 3, crashes::add_effect_crashes),
    ("clean-ups", 12, crashes::interrupt_clean_ups),
    ("many leases", 10, sizes::add_many_leases),
    ("full containers", 5, sizes::fill_containers),
    ("long transfers", 10, sizes::prolong_transfers),
    ("uncommitted", 12, sizes::limit_uncommitted_bytes),
    ("pacing", 4, sizes::pace_reads),
    ("slow leaders", 30, slow_leaders::add_slow_leaders),
    ("rolling", 5, rolling::add_rolling_change),
    ("repairs", 2, repairs::add_repairs),
    ("swaps", 1, repairs::add_swapped_quorums),
    ("spells", 5, quiet::add_quiet_spells),
    ("inquiries", 2, |it, _| it.circumstances.inquiries = true),
    ("divergence", 2, |plan, entropy| {
        plan.circumstances.divergence = Some(entropy.one_in(3))
    }),
    ("invalid", 3, |it, _| it.circumstances.invalid_copies = true),
    ("hasleader", 2, |it, _| it.circumstances.leader_calls = true),
    ("long outage", 2, quiet::add_long_outage),
];

/// Adds the circumstances of the plan's seed.
pub(super) fn extend(plan: &mut Plan) {
    let root = Entropy::from_seed(plan.seed).fork("circumstances");
    let rest: &[(&str, u64, Extension)] = match plan.is_undisturbed() {
        true if plan.failover.is_drill => &[GAPS],
        true => &[USERS, GAPS],
        false => DISTURBING,
    };
    for (name, one_in, extension) in HARMLESS.iter().chain(rest) {
        let entropy = &mut root.fork(name);
        if entropy.one_in(*one_in) {
            extension(plan, entropy);
        }
    }
    plan.faults.sort_by_key(|fault| fault.at_ms);
}
