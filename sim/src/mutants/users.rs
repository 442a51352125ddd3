//! Planted bugs in authentication and permissions.

use fated_core::kernel::Entropy;

use super::{
    Check::{self, Holds},
    PlantedBug, biased, inject_frequent_faults, planted,
};
use crate::plan::{
    Plan, draw,
    faults::{FaultKind, Target},
    script::{ClientAction, ClientStep, draw_user},
};

const PERMITTED: Check = Holds(super::monitors::PERMITTED);
const ONE_STATE: Check = Holds("one state after one index");

const STORED: Check = Holds("what is stored is what the log says");
const HASH: Check = Holds("HashKV is the hash of what the log says");

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    biased(
        planted(
            "else-branch-not-checked",
            "etcd's first check of transactions",
            "A transaction needs no permission for the branch that it does not take.",
            &[PERMITTED],
        ),
        users,
    ),
    biased(
        planted(
            "nested-txn-not-checked",
            "CVE-2026-33343",
            "Operations of a nested transaction need no permission.",
            &[PERMITTED],
        ),
        users,
    ),
    biased(
        planted(
            "previous-pair-shown-to-writers",
            "etcd 3.6.11",
            "A user with only write permission receives the previous value.",
            &[PERMITTED],
        ),
        users,
    ),
    biased(
        planted(
            "merged-permission-one-key-too-wide",
            "inclusive range end",
            "A permission also covers the first key after its range.",
            &[PERMITTED],
        ),
        users,
    ),
    biased(
        planted(
            "revoked-role-still-permits",
            "stale permission cache",
            "A revoked role still grants its permissions.",
            &[PERMITTED],
        ),
        users,
    ),
    biased(
        planted(
            "stale-token-still-works",
            "a signed token outlives a change of roles",
            "A token signed before a change of permissions remains valid.",
            &[PERMITTED],
        ),
        users,
    ),
    biased(
        planted(
            "old-password-leaves-its-tokens",
            "a stolen password that was changed",
            "Tokens remain valid after the password changes.",
            &[PERMITTED],
        ),
        users,
    ),
    biased(
        planted(
            "login-with-the-password-of-before",
            "etcd 9475",
            "A password that changes during its verification still yields a token.",
            &[PERMITTED],
        ),
        users,
    ),
    biased(
        planted(
            "auth-off-after-a-restart",
            "a setting that is kept in memory only",
            "Authentication is disabled after a restart.",
            &[PERMITTED, ONE_STATE],
        ),
        users_and_restarts,
    ),
    biased(
        planted(
            "writer-of-the-write-before",
            "a field that is set and never cleared",
            "A revision without a recorded writer reports the previous writer.",
            &[STORED, ONE_STATE],
        ),
        writers_recorded_by_some_members,
    ),
    biased(
        planted(
            "hash-counts-who-wrote",
            "a hash over stored bytes",
            "HashKV differs from etcd's for revisions with a recorded writer.",
            &[HASH],
        ),
        writers_recorded_by_some_members,
    ),
];

/// Makes most requests authenticated, with frequent changes of users and roles.
fn users(plan: &mut Plan) {
    let mut entropy = Entropy::from_seed(plan.seed).fork("guide of users");
    plan.faults.clear();
    let steps = 400;
    let pause_us = (plan.faults_ms * 1000 / steps).max(2);
    let script = |_| {
        let step = |_| ClientStep {
            wait_us: entropy.below(pause_us),
            what: ClientAction::User(draw_user(&mut entropy)),
        };
        (0..steps).map(step).collect()
    };
    plan.clients = (0..4).map(script).collect();
}

/// Makes every second member record the writer of each revision.
fn writers_recorded_by_some_members(plan: &mut Plan) {
    plan.cluster.writers = 0b101_0101;
}

/// Same as [`users`], and kills members.
fn users_and_restarts(plan: &mut Plan) {
    users(plan);
    inject_frequent_faults(plan, 3000, 300, |members, entropy| FaultKind::Kill {
        target: Target::Member(draw::index(members, entropy)),
    });
}
