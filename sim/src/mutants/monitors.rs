//! Planted bugs that make members late, restless or unfair, or let them reject valid requests.

use super::{
    Check::Holds,
    PlantedBug, biased,
    circumstances::{add, add_to_users},
    domains, inject_frequent_faults, planted, state,
};
use crate::plan::{
    Plan,
    circumstances::quiet::add_quiet_spells,
    failover,
    faults::{Fault, FaultKind, Target},
    membership::{MemberChange, MemberStep, MembershipPlan},
    script::{ClientAction, ClientStep, LeaseIdSource, LeaseStep},
};

// Guarantees that the monitors report.
pub const REJECTIONS_HAVE_A_REASON: &str = "each rejection has a reason";
pub const NOTHING_WAITS: &str = "nothing waits in an idle cluster";
pub const DEADLINE_IS_ANNOUNCED: &str = "a member announces its next deadline";
pub const LEASES_END_IN_TIME: &str = "a healthy leader ends leases in time";
pub const CLUSTER_SETTLES: &str = "a cluster without faults settles";
pub const NO_NEEDLESS_ELECTION: &str = "a healthy leader stays";
pub const NO_NEEDLESS_RECONNECT: &str = "a healthy link stays open";
pub const HANDOVER_IS_PROMPT: &str = "an orderly change of leader takes one quick election";
pub const ALARMS_DO_NOT_FLUTTER: &str = "an alarm is cleared only after a time with room";
pub const OWN_LINKS: &str = "each member holds its own links";
pub const FRAGMENTS_KEEP_THEIR_LIMIT: &str = "fragments keep their limit";
pub const CLIENTS_GET_THEIR_CHANCE: &str = "a client that acts in time is given its chance";
pub const WATCH_IDS_ARE_UNIQUE: &str = "the watches of a stream have different ids";
pub const CLOSED_STREAMS_END: &str = "a closed stream leaves nothing behind";
pub const OLD_MEMBERS_CAN_FOLLOW: &str = "no entry needs a feature that a member lacks";
pub const ONE_RIVAL_SUCCEEDS: &str = "one of two equal member changes fails";
pub const TRANSFERS_ARE_FINISHED: &str = "an acknowledged transfer is not aborted";
pub const LOG_IS_KEPT: &str = "the log is kept for the receiver of a snapshot";
pub const COPIES_ARE_CURRENT: &str = "the actors of a member agree on its state";
pub const PERMITTED: &str = "who may do something can, and nobody else";

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    biased(
        planted(
            "learner-refuses-local-reads",
            "rejections",
            "A learner rejects serializable reads.",
            &[Holds(REJECTIONS_HAVE_A_REASON)],
        ),
        |plan| quiet_changes(plan, MemberChange::Add { learner: true }),
    ),
    biased(
        planted(
            "healthy-members-not-counted",
            "rejections",
            "A healthy cluster rejects a new member as unhealthy.",
            &[Holds(REJECTIONS_HAVE_A_REASON)],
        ),
        |plan| quiet_changes(plan, MemberChange::Add { learner: false }),
    ),
    biased(
        planted(
            "commit-waits-for-a-heartbeat",
            "lateness",
            "Followers receive a new commit index only with the next append or heartbeat.",
            &[Holds(NOTHING_WAITS)],
        ),
        quiet,
    ),
    biased(
        planted(
            "catch-up-waits-for-an-event",
            "lateness",
            "A watch that is behind reads its next slice only after another event.",
            &[Holds(NOTHING_WAITS)],
        ),
        |plan| {
            state::biases::many_watchers(plan);
            plan.cluster.watch.catchup_revisions = 1;
            quiet(plan);
        },
    ),
    biased(
        planted(
            "batch-timer-not-announced",
            "lateness",
            "The backend batch is committed only when another event or timer wakes the member.",
            &[Holds(DEADLINE_IS_ANNOUNCED)],
        ),
        |plan| plan.circumstances.early_wakes = true,
    ),
    biased(
        planted(
            "new-lease-ends-late",
            "lateness",
            "A lease that is never renewed lasts twice its TTL.",
            &[Holds(LEASES_END_IN_TIME)],
        ),
        |plan| {
            add_idle_leases(plan, 5);
            quiet(plan);
        },
    ),
    biased(
        planted(
            "returning-follower-is-elected",
            "disturbance, Raft thesis 9.6",
            "Members grant pre-votes although they have an active leader.",
            &[Holds(NO_NEEDLESS_ELECTION)],
        ),
        deaf_followers,
    ),
    biased(
        planted(
            "quiet-peers-not-pinged",
            "disturbance",
            "Followers close their idle links to each other again and again.",
            &[Holds(NO_NEEDLESS_RECONNECT), Holds(CLUSTER_SETTLES)],
        ),
        |plan| {
            plan.clients.truncate(1);
            plan.clients[0].truncate(10);
            quiet(plan);
        },
    ),
    biased(
        planted(
            "stop-without-a-transfer",
            "disturbance",
            "A leader stops on request without a successor.",
            &[Holds(HANDOVER_IS_PROMPT)],
        ),
        |plan| {
            failover::drill(plan, |_| FaultKind::Terminate {
                target: Target::Leader,
            })
        },
    ),
    biased(
        planted(
            "alarm-cleared-at-once",
            "disturbance",
            "The NOSPACE alarm is cleared as soon as there is room.",
            &[Holds(ALARMS_DO_NOT_FLUTTER)],
        ),
        domains::biases::small_quota,
    ),
    biased(
        planted(
            "accepted-link-replaces-own",
            "links",
            "A member does not dial a peer from which it has accepted a link.",
            &[Holds(OWN_LINKS)],
        ),
        |plan| {
            quiet(plan);
            let target = Target::Leader;
            plan.faults.push(Fault {
                at_ms: 2_000,
                for_ms: 500,
                kind: FaultKind::Kill { target },
            });
        },
    ),
    biased(
        planted(
            "shared-response-not-split",
            "sizes",
            "A response that several watches share is not split into fragments.",
            &[Holds(FRAGMENTS_KEEP_THEIR_LIMIT)],
        ),
        |plan| {
            state::biases::duplicate_watches_per_stream(plan);
            plan.cluster.watch.fragment_bytes = 128;
            for watcher in &mut plan.watchers {
                watcher.fragment = true;
                watcher
                    .more
                    .iter_mut()
                    .for_each(|watch| watch.fragment = true);
            }
        },
    ),
    biased(
        planted(
            "promotion-extends-nothing",
            "fairness",
            "A new leader does not extend leases by the time of its election.",
            &[Holds(CLIENTS_GET_THEIR_CHANCE)],
        ),
        |plan| {
            (plan.cluster.heartbeat_ms, plan.cluster.election_ms) = (100, 1_500);
            plan.cluster.checkpoints = u64::MAX;
            add_idle_leases(plan, 3);
            inject_frequent_faults(plan, 4_000, 500, |_, _| FaultKind::Kill {
                target: Target::Leader,
            });
        },
    ),
    biased(
        planted(
            "token-use-not-reported",
            "fairness",
            "The leader revokes a token that is in use at a follower.",
            &[Holds(CLIENTS_GET_THEIR_CHANCE)],
        ),
        |plan| {
            add_to_users(plan);
            quiet(plan);
        },
    ),
];

/// Removes all faults and changes, and makes network and disks fast.
pub(super) fn quiet(plan: &mut Plan) {
    plan.faults.clear();
    plan.membership = MembershipPlan::default();
    plan.network.delay_us = plan.network.delay_us.min(1_000);
    add(plan, add_quiet_spells);
    plan.circumstances.silences.clear();
}

/// Same as [`quiet`], with a change after the cluster has settled.
pub(super) fn quiet_changes(plan: &mut Plan, what: MemberChange) {
    quiet(plan);
    plan.proxy = Default::default();
    plan.restore_majority = None;
    plan.membership = MembershipPlan {
        clocks: vec![plan.clocks[0].clone(); 2],
        strict: true,
        learners_max: 1,
        health_ms: 100,
        steps: vec![MemberStep {
            at_ms: 10_000,
            what,
        }],
        ..MembershipPlan::default()
    };
}

/// Adds a client that grants leases and never renews them.
fn add_idle_leases(plan: &mut Plan, ttl: i64) {
    let naming = LeaseIdSource::Fresh;
    let grant = ClientStep {
        wait_us: 300_000,
        what: ClientAction::Lease(LeaseStep::Grant { ttl, naming }),
    };
    plan.clients.push(vec![grant; 150]);
}

/// Keeps the leader's frames from one follower at a time, in an idle cluster.
fn deaf_followers(plan: &mut Plan) {
    plan.clients.truncate(1);
    plan.clients[0].truncate(10);
    plan.cluster.pre_vote = true;
    quiet(plan);
    let fault = |round: u64| Fault {
        at_ms: round * 10_000,
        for_ms: 3 * plan.cluster.election_ms,
        kind: FaultKind::Pause {
            target: Target::Member(round as usize % plan.cluster.members),
        },
    };
    plan.faults = (1..6).map(fault).collect();
    for fault in plan.faults.iter_mut().step_by(2) {
        let target = fault.kind.target().expect("a pause has a target");
        fault.kind = super::CutDirection::Both.isolate(target);
    }
}
