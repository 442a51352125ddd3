//! Planted bugs in how members retry lost requests, and requests whose conditions have changed.

use super::{
    Check::{self, Asserts, Holds},
    PlantedBug, biased,
    consensus::biases::many_learners,
    planted, stalls,
};
use crate::plan::{
    Plan,
    faults::{Fault, FaultKind, PartitionShape, Target},
};

const ENDED: Check = Holds("a lease that is renewed stays while a majority works");
const UNANSWERED: Check = Holds("a session is answered in time while a majority works");
const REFUSED: Check = Holds("a change of the members that cannot be is refused");

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    biased(
        planted(
            "lost-questions-wait-for-their-retry",
            "two failing seeds",
            "Requests to the leader on a broken link are resent only after half a second.",
            &[ENDED],
        ),
        broken_links,
    ),
    planted(
        "repeated-question-takes-room-again",
        "limits for calls",
        "A slow leader counts each resent request as a new call.",
        &[Asserts("a forwarded call is pending twice")],
    ),
    biased(
        planted(
            "votes-asked-for-once",
            "failing seed",
            "A candidate whose request was lost waits for its next campaign.",
            &[UNANSWERED],
        ),
        lossy_elections,
    ),
    biased(
        planted(
            "hopeless-campaigns-hold-up-others",
            "failing seed",
            "A campaign that cannot succeed resets the timer of the only electable member.",
            &[UNANSWERED],
        ),
        single_electable_member,
    ),
    biased(
        planted(
            "change-decided-on-an-old-member-set",
            "failing seed",
            "A lagging member validates a membership change against stale state.",
            &[REFUSED],
        ),
        learners_added_during_stall,
    ),
];

/// Disables all faults except broken links, which occur often.
fn broken_links(plan: &mut Plan) {
    stalls::base_cluster(plan, 3);
    plan.network.hostile.truncated_ppm = 2_000;
}

/// Cuts the power of leaders while every sixth message is lost.
fn lossy_elections(plan: &mut Plan) {
    stalls::base_cluster(plan, 3);
    plan.network.loss_ppm = 160_000;
    for number in 0..3 {
        plan.faults.push(Fault {
            at_ms: 4_000 + number * 12_000,
            for_ms: 9_000,
            kind: FaultKind::PowerCut {
                target: Target::Leader,
            },
        });
    }
}

/// Cuts the power of leaders when only one other member has the latest entries, and all remaining
/// members are needed for a quorum.
fn single_electable_member(plan: &mut Plan) {
    stalls::base_cluster(plan, 5);
    plan.cluster.pre_vote = false;
    (plan.cluster.heartbeat_ms, plan.cluster.election_ms) = (100, 1_000);
    let mut fault = |at_ms, for_ms, kind| {
        plan.faults.push(Fault {
            at_ms,
            for_ms,
            kind,
        })
    };
    let lost_member = Target::Member(4);
    fault(
        2_000,
        38_000,
        FaultKind::Kill {
            target: lost_member,
        },
    );
    for at_ms in [5_000, 17_000, 29_000] {
        let pairs = (0..4).flat_map(|from| [(from, 2), (from, 3)]);
        let cut = FaultKind::Block {
            shape: PartitionShape::OneWay,
            pairs: pairs.filter(|(from, to)| from != to).collect(),
            hold: false,
        };
        fault(at_ms, 400, cut);
        let target = Target::Leader;
        fault(at_ms + 350, 10_000, FaultKind::PowerCut { target });
    }
}

/// Adds learners while the disk of one member stalls. The operator also sends its requests to this
/// member.
fn learners_added_during_stall(plan: &mut Plan) {
    many_learners(plan);
    plan.membership.learners_max = 1;
    plan.network.loss_ppm = 0;
    plan.faults.clear();
    for number in 0..4 {
        plan.faults.push(Fault {
            at_ms: 1_000 + number * 3_000,
            for_ms: 2_000,
            kind: FaultKind::StalledDisk {
                target: Target::Member(1),
            },
        });
    }
}
