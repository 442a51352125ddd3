//! Planted bugs similar to real ones that remained undetected for long, because no run reached
//! them, runs reached them too rarely, or no check covered them.

use fated_core::kernel::Entropy;

use super::{
    Check::{self, Holds},
    PlantedBug, biased,
    domains::biases as domains,
    planted, rare,
};
use crate::plan::{
    MaintenancePlan, Plan, draw,
    faults::{FaultKind, Target},
    membership::{MemberChange, MemberStep, MembershipPlan},
    script::{ClientAction, ClientStep},
};

const STORED: Check = Holds("what is stored is what the log says");
const HEADER: Check = Holds("an answer names its member and its term");
const STORE_KEEPS_UP_WITH_APPLIED: Check = Holds("store and log keep up with what is applied");
const ADMISSION: Check = Holds("what does not fit is refused");
const PEERS_DIALLED_AT_CURRENT_URL: Check = Holds("a peer is dialled where it listens");
const BOOKMARK: Check = Holds("WatchBookmarkable");
const MAKES_PROGRESS: Check = Holds("a snapshot on its way gets on");
const SERVES: Check = Holds("a healthy majority serves");
const CONVERGE: Check = Holds("a healed cluster serves");
const EQUAL: Check = Holds("healed members become equal");
const DURABLE: Check = Holds("what was committed is durable");
const DURABLE_AFTER_RESTART: Check = Holds("what was durable comes back");
const PROMISE: Check = Holds("a promise outlives a restart");

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    // Not reached by any run.
    planted(
        "progress-of-the-store",
        "progress request during apply",
        "Progress reports the applied revision instead of the last one sent.",
        &[BOOKMARK],
    ),
    biased(
        planted(
            "alarm-outlives-its-member",
            "removal of a full member",
            "The alarm of a removed member is never cleared.",
            &[CONVERGE, SERVES],
        ),
        remove_full_members,
    ),
    // Reached too rarely.
    biased(
        planted(
            "later-leader-settles-nothing",
            "election during a membership change",
            "A new leader does not clean up after a member that was removed earlier.",
            &[EQUAL],
        ),
        faults_during_removal,
    ),
    rare(planted(
        "first-write-of-a-round-unsynced",
        "concurrent log writes",
        "Only the last of several writes issued together is synced.",
        &[DURABLE, DURABLE_AFTER_RESTART, PROMISE],
    )),
    // Reached, but not checked.
    planted(
        "removal-of-a-committed-record-forgotten",
        "records that a compaction leaves",
        "A compaction removes only records that are not yet in the backend.",
        &[STORED],
    ),
    biased(
        planted(
            "start-counts-the-log-anew",
            "frequent restarts",
            "The log of a member that restarts often is never truncated.",
            &[STORE_KEEPS_UP_WITH_APPLIED],
        ),
        frequent_restarts,
    ),
    biased(
        planted(
            "space-on-its-way-not-counted",
            "writes admitted despite low space",
            "Writes not yet in the backend do not count against the quota.",
            &[ADMISSION],
        ),
        long_batches,
    ),
    planted(
        "header-of-the-term-before",
        "member and term in headers",
        "A response header has the previous term.",
        &[HEADER],
    ),
    biased(
        planted(
            "moved-peer-looked-for-where-it-was",
            "stale peer addresses",
            "A peer whose address changed is dialled at the old one.",
            &[PEERS_DIALLED_AT_CURRENT_URL],
        ),
        domains::peer_url_changes,
    ),
    biased(
        planted(
            "stream-header-of-its-end",
            "revision of a streamed range",
            "The header of a RangeStream has a later revision than its records.",
            &[Holds("Linearizable"), Holds("Serializable")],
        ),
        domains::streamed_ranges_during_writes,
    ),
    biased(
        planted(
            "stream-claims-more",
            "metadata of a streamed range",
            "A chunk before the last sets `more`.",
            &[Holds("the chunks of a list say no more than its last one")],
        ),
        domains::streamed_ranges_during_writes,
    ),
    // Checked against the same wrong rule.
    planted(
        "shortest-lease-rounded-down",
        "a checker that shares a rule with the members",
        "The shortest lease is a second shorter than one and a half election timeouts.",
        &[Holds("a lease is as long as it was asked for and may be")],
    ),
    // Reachable only beyond a limit.
    biased(
        planted(
            "record-between-chunks-lost",
            "a limit that tests do not reach",
            "The first record of every further chunk of a snapshot is left out.",
            &[
                MAKES_PROGRESS,
                Holds("a snapshot is the whole of a state that was"),
            ],
        ),
        domains::interrupted_snapshot_transfers,
    ),
];

/// Sets a small quota, and removes members as soon as they have no space.
fn remove_full_members(plan: &mut Plan) {
    let mut entropy = Entropy::from_seed(plan.seed).fork("guide of full members");
    super::consensus::biases::set_members(plan, 5);
    plan.faults.clear();
    plan.cluster.maintenance = MaintenancePlan {
        quota_bytes: 30_000,
        ..MaintenancePlan::default()
    };
    let mut changes = MembershipPlan {
        learners_max: 1,
        health_ms: 50,
        ..plan.membership.clone()
    };
    changes.force_new_cluster = None;
    changes.steps.clear();
    if changes.clocks.is_empty() {
        changes.clocks = vec![plan.clocks[0].clone(); 4];
    }
    let mut at_ms = 2_000;
    while at_ms < plan.faults_ms {
        let nth = draw::usize(entropy.below(64));
        let what = match entropy.one_in(2) {
            true => MemberChange::RemoveFull { nth },
            false => MemberChange::Add { learner: false },
        };
        changes.steps.push(MemberStep { at_ms, what });
        at_ms += 1_000 + entropy.below(5_000);
    }
    plan.membership = changes;
    fill_quota(plan, &mut entropy);
}

/// Removes one member, while the leader crashes or transfers leadership.
fn faults_during_removal(plan: &mut Plan) {
    domains::faults_during_joint_changes(plan);
    plan.membership.joint = false;
    let removes = |step: &MemberStep| matches!(step.what, MemberChange::Remove { .. });
    let first = plan.membership.steps.iter().position(removes);
    plan.membership.steps.truncate(first.map_or(0, |at| at + 1));
}

/// Sets a small quota, and makes the backend commit rarely and in large batches.
fn long_batches(plan: &mut Plan) {
    let mut entropy = Entropy::from_seed(plan.seed).fork("guide of long batches");
    plan.faults.clear();
    plan.cluster.maintenance = MaintenancePlan {
        quota_bytes: 30_000,
        ..MaintenancePlan::default()
    };
    plan.cluster.batch_ms = 2_000;
    plan.cluster.batch_operations = 10_000;
    fill_quota(plan, &mut entropy);
}

/// Makes clients write more than the quota allows, and sometimes delete keys.
fn fill_quota(plan: &mut Plan, entropy: &mut Entropy) {
    let pause_us = plan.faults_ms * 1000 / 300;
    let step = |entropy: &mut Entropy| ClientStep {
        wait_us: entropy.below(2 * pause_us),
        what: match entropy.below(10) {
            0 => ClientAction::DeleteRange { from: 0, to: 12 },
            1 => ClientAction::Compact { back: 1 },
            _ => ClientAction::Put {
                key: entropy.below(12),
                bytes: 500 + entropy.below(1000),
            },
        },
    };
    plan.clients = (0..4)
        .map(|_| (0..300).map(|_| step(entropy)).collect())
        .collect();
}

/// Restarts members often, and compacts the log often.
fn frequent_restarts(plan: &mut Plan) {
    plan.cluster.snapshot_count = 100;
    plan.cluster.catchup_entries = 5;
    super::inject_frequent_faults(plan, 1_000, 50, |members, entropy| FaultKind::Kill {
        target: Target::Member(draw::index(members, entropy)),
    });
}
