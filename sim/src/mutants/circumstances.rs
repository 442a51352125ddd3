//! Planted bugs that have an effect only in one of the circumstances of `plan::circumstances`.

use fated_core::kernel::Entropy;

use super::{
    Check::{Asserts, Holds},
    PlantedBug, biased,
    monitors::{
        CLOSED_STREAMS_END, COPIES_ARE_CURRENT, LOG_IS_KEPT, OLD_MEMBERS_CAN_FOLLOW,
        ONE_RIVAL_SUCCEEDS, PERMITTED, TRANSFERS_ARE_FINISHED, WATCH_IDS_ARE_UNIQUE, quiet,
        quiet_changes,
    },
    planted, state,
};
use crate::plan::{
    Plan,
    circumstances::{crashes, rolling, sizes, untidy, users},
    membership::{MemberChange, MemberStep},
    overload::OverloadPlan,
    script::ClientAction,
    watching::WatchScope,
};

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    biased(
        planted(
            "role-change-misses-a-user",
            "users with rights",
            "A change of a role's permissions does not reach the first of its users.",
            &[Holds(PERMITTED)],
        ),
        add_to_users,
    ),
    biased(
        planted(
            "lease-changed-without-rights",
            "users with rights",
            "A user renews or revokes a lease without the permission to write its keys.",
            &[Holds(PERMITTED)],
        ),
        |plan| {
            state::biases::short_leases(plan);
            add_to_users(plan);
        },
    ),
    biased(
        planted(
            "watch-without-rights",
            "users with rights",
            "A user watches keys without the permission to read them.",
            &[Holds(PERMITTED)],
        ),
        add_to_users,
    ),
    biased(
        planted(
            "proxy-cache-shared-by-users",
            "users with rights",
            "The proxy returns a cached response to a user for whom it was not read.",
            &[Holds(PERMITTED)],
        ),
        cached_reads_of_users,
    ),
    biased(
        planted(
            "users-despite-old-members",
            "rolling upgrades",
            "Users are added while a member runs a version without them.",
            &[Holds(OLD_MEMBERS_CAN_FOLLOW)],
        ),
        |plan| {
            add_to_users(plan);
            upgrade_from(plan, 0);
        },
    ),
    biased(
        planted(
            "writers-despite-old-members",
            "rolling upgrades",
            "Writers are recorded while a member runs a version that cannot store them.",
            &[Holds(OLD_MEMBERS_CAN_FOLLOW)],
        ),
        |plan| upgrade_from(plan, 1),
    ),
    biased(
        planted(
            "minimum-ttl-decided-when-applied",
            "rolling changes of settings",
            "Each member raises a TTL to its own minimum when it applies the grant.",
            &[Holds("what is stored is what the log says")],
        ),
        |plan| {
            state::biases::short_leases(plan);
            add(plan, rolling::add_rolling_change);
        },
    ),
    biased(
        planted(
            "first-read-decides-consistency",
            "untidy clients",
            "A read-only transaction is served locally if its first read is serializable.",
            &[Holds("Linearizable")],
        ),
        |plan| add(plan, untidy::add_mixed_reads),
    ),
    biased(
        planted(
            "taken-watch-id-generated",
            "untidy clients",
            "A member generates a watch id that the client has chosen for another watch.",
            &[Holds(WATCH_IDS_ARE_UNIQUE), Asserts("watch")],
        ),
        |plan| {
            state::biases::duplicate_watches_per_stream(plan);
            for watcher in &mut plan.watchers {
                watcher.scope = WatchScope::Everything;
                watcher.more.extend_from_within(..);
            }
            add(plan, untidy::mix_watch_ids);
        },
    ),
    biased(
        planted(
            "closed-early-stream-opens",
            "untidy clients",
            "A stream that was closed before the member had data is opened afterwards.",
            &[Holds(CLOSED_STREAMS_END)],
        ),
        |plan| plan.circumstances.early_cancels = true,
    ),
    biased(
        planted(
            "gap-in-old-segments-refused",
            "interrupted clean-ups",
            "A member does not start if an interrupted removal has left a gap in its old segments.",
            &[Holds("a member halts only for a fault of its own disk")],
        ),
        |plan| add(plan, crashes::interrupt_clean_ups),
    ),
    biased(
        planted(
            "voter-promoted-again",
            "two operators",
            "Both of two concurrent promotions of a learner succeed.",
            &[Holds(ONE_RIVAL_SUCCEEDS)],
        ),
        |plan| {
            quiet_changes(plan, MemberChange::Add { learner: true });
            let what = MemberChange::Promote { nth: 0 };
            plan.membership.steps.push(MemberStep {
                at_ms: 25_000,
                what,
            });
            plan.circumstances.rival_operator = true;
        },
    ),
    biased(
        planted(
            "spreading-shortens-leases",
            "sizes",
            "A new leader with many leases moves late deadlines forward when it spreads them.",
            &[Holds("LeaseEarly")],
        ),
        |plan| add(plan, sizes::add_many_leases),
    ),
    biased(
        planted(
            "long-transfer-aborted",
            "sizes",
            "The timeout of a snapshot transfer is not restarted by acknowledgements.",
            &[Holds(TRANSFERS_ARE_FINISHED)],
        ),
        |plan| add(plan, sizes::prolong_transfers),
    ),
    biased(
        planted(
            "log-compacted-during-a-transfer",
            "sizes",
            "The leader compacts the entries that the receiver of a snapshot needs next.",
            &[Holds(LOG_IS_KEPT)],
        ),
        |plan| add(plan, sizes::prolong_transfers),
    ),
    biased(
        planted(
            "hashes-compared-among-old-voters",
            "lost mail between actors",
            "The comparison of state hashes keeps the voters that the member had at its start.",
            &[Holds(COPIES_ARE_CURRENT)],
        ),
        |plan| quiet_changes(plan, MemberChange::Add { learner: false }),
    ),
];

/// Adds a circumstance to a plan.
pub(super) fn add(plan: &mut Plan, circumstance: fn(&mut Plan, &mut Entropy)) {
    circumstance(plan, &mut Entropy::from_seed(plan.seed).fork("bias"));
    plan.faults.sort_by_key(|fault| fault.at_ms);
}

/// Lets users with rights send the requests of a plan.
pub(super) fn add_to_users(plan: &mut Plan) {
    add(plan, users::add_users);
}

fn cached_reads_of_users(plan: &mut Plan) {
    quiet(plan);
    plan.overload = OverloadPlan::default();
    for step in plan.clients.iter_mut().flatten() {
        step.what = ClientAction::Get {
            key: 3,
            serializable: true,
        };
    }
    add_to_users(plan);
    plan.proxy.clients = u64::MAX;
}

/// Adds a rolling upgrade from a feature level to members that record writers.
fn upgrade_from(plan: &mut Plan, old_level: u64) {
    add(plan, rolling::add_rolling_change);
    plan.cluster.writers = u64::MAX;
    if let Some(rolling) = &mut plan.circumstances.rolling {
        rolling.old_level = old_level;
    }
}
