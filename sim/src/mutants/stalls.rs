//! Planted bugs in members whose disk stalls or is slow, and in the responses of new members
//! without data.

use fated_core::kernel::Entropy;

use super::{
    Check::{self, Holds},
    PlantedBug, biased,
    consensus::biases,
    planted,
};
use crate::plan::{
    HostilePlan, Plan, draw,
    faults::{Fault, FaultKind, Target},
    membership::MembershipPlan,
    overload::OverloadPlan,
    script::{ClientAction, ClientStep},
};

const STAYED: Check = Holds("a leader that cannot write hands leadership over");
const CAMPAIGNED: Check = Holds("a member that cannot write does not campaign");
const ENDED: Check = Holds("a lease that is renewed stays while a majority works");
const UNANSWERED: Check = Holds("a session is answered in time while a majority works");
const OLDER: Check = Holds("no member answers from a state older than its joining");

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    biased(
        planted(
            "stalled-leader-stays",
            "stalled disks",
            "A leader with a stalled log keeps its leadership.",
            &[STAYED, ENDED, UNANSWERED],
        ),
        one_stall,
    ),
    biased(
        planted(
            "lagging-leader-stays",
            "failing seed",
            "A leader whose log falls ever further behind its commit index keeps its leadership.",
            &[UNANSWERED],
        ),
        slow_leader,
    ),
    biased(
        planted(
            "leadership-to-a-stalled-disk",
            "stalled disks",
            "A leader with a stalled disk transfers leadership to another stalled member.",
            &[STAYED, UNANSWERED],
        ),
        two_stalls,
    ),
    biased(
        planted(
            "nobody-votes-who-needs-an-image",
            "failing seed",
            "A leader with a stalled disk waits for a member that needs a snapshot from it.",
            &[STAYED, UNANSWERED],
        ),
        stall_during_snapshot_catch_up,
    ),
    biased(
        planted(
            "stalled-member-campaigns",
            "stalled disks",
            "A member campaigns although it cannot persist its own vote.",
            &[CAMPAIGNED],
        ),
        stalls_and_kills,
    ),
    biased(
        planted(
            "leases-end-during-a-stall",
            "stalled disks",
            "A leader expires leases while it cannot process renewals.",
            &[ENDED],
        ),
        one_stall,
    ),
    biased(
        planted(
            "lease-ends-beside-its-renewal",
            "stalled disks",
            "A lease expires while a timely renewal waits for the log.",
            &[ENDED],
        ),
        short_leader_stalls,
    ),
    biased(
        planted(
            "deposed-leader-keeps-its-calls",
            "stalled disks",
            "Renewals pending at a leader are not resent to the next leader.",
            &[ENDED, UNANSWERED],
        ),
        one_stall,
    ),
    planted(
        "newcomer-shows-its-empty-store",
        "clients before a member is ready",
        "A joining member serves reads from its empty store.",
        &[OLDER],
    ),
];

/// Sets a cluster of this size without faults, to which callers add disk stalls.
pub fn base_cluster(plan: &mut Plan, members: usize) -> Entropy {
    biases::base_cluster(plan);
    biases::set_members(plan, members);
    plan.faults_ms = 40_000;
    plan.ends_early = true;
    plan.faults.clear();
    plan.membership = MembershipPlan::default();
    plan.disks.sync_us = plan.disks.sync_us.min(1_000);
    plan.network.loss_ppm = 0;
    plan.network.corrupt_ppm = 0;
    plan.network.hostile = HostilePlan::default();
    Entropy::from_seed(plan.seed).fork("guide of stalls")
}

fn stall(at_ms: u64, for_ms: u64, target: Target) -> Fault {
    Fault {
        at_ms,
        for_ms,
        kind: FaultKind::StalledDisk { target },
    }
}

/// Stalls the disk of the leader for a long time.
fn one_stall(plan: &mut Plan) {
    let mut entropy = base_cluster(plan, 3);
    // The shortest lease lasts only slightly longer than a transfer of leadership.
    (plan.cluster.heartbeat_ms, plan.cluster.election_ms) = (132, 660);
    let at_ms = entropy.between(8_000, 12_000);
    plan.faults.push(stall(at_ms, 25_000, Target::Leader));
}

/// Slows down the disk of the leader, so that it writes fewer entries than the clients send. No
/// single write takes long enough to count as a stall.
fn slow_leader(plan: &mut Plan) {
    let mut entropy = base_cluster(plan, 3);
    (plan.cluster.heartbeat_ms, plan.cluster.election_ms) = (100, 1_000);
    (plan.disks.write_us, plan.disks.sync_us) = (10, 300);
    plan.cluster.segment_bytes = 64 << 10;
    plan.network.delay_us = plan.network.delay_us.min(2_000);
    plan.network.jitter_us = plan.network.jitter_us.min(2_000);
    plan.overload = OverloadPlan::default();
    let bounds = &mut plan.overload.bounds;
    bounds.insert("WAL_WRITE_BYTES_MAX".to_owned(), 1);
    (plan.faults_ms, plan.timeout_ms) = (20_000, 500);
    let mut put = |_| ClientStep {
        wait_us: entropy.below(200_000),
        what: ClientAction::Put { key: 1, bytes: 10 },
    };
    plan.clients = (0..4).map(|_| (0..200).map(&mut put).collect()).collect();
    plan.faults.push(Fault {
        at_ms: entropy.between(2_000, 5_000),
        for_ms: 15_000,
        kind: FaultKind::SlowDisk {
            target: Target::Leader,
            times: 150,
        },
    });
}

/// Stalls the disks of the leader and of another member.
fn two_stalls(plan: &mut Plan) {
    let mut entropy = base_cluster(plan, 5);
    plan.cluster.heartbeat_ms = plan.cluster.heartbeat_ms.min(20);
    plan.cluster.election_ms = plan.cluster.heartbeat_ms * 10;
    let at_ms = entropy.between(5_000, 8_000);
    let other = Target::Member(draw::index(5, &mut entropy));
    plan.faults.push(stall(at_ms, 30_000, other));
    plan.faults.push(stall(at_ms + 500, 30_000, Target::Leader));
}

/// Stalls the disk of the leader when a member returns that needs a snapshot.
fn stall_during_snapshot_catch_up(plan: &mut Plan) {
    let mut entropy = base_cluster(plan, 3);
    (plan.cluster.heartbeat_ms, plan.cluster.election_ms) = (20, 200);
    (plan.cluster.snapshot_count, plan.cluster.catchup_entries) = (1, 0);
    let target = Target::Member(draw::index(3, &mut entropy));
    plan.faults.push(Fault {
        at_ms: 3_000,
        for_ms: 5_000,
        kind: FaultKind::Pause { target },
    });
    plan.faults.push(stall(7_900, 30_000, Target::Leader));
}

/// Stalls one disk for a long time, and kills leaders.
fn stalls_and_kills(plan: &mut Plan) {
    let mut entropy = base_cluster(plan, 5);
    let at_ms = entropy.between(3_000, 5_000);
    let other = Target::Member(draw::index(5, &mut entropy));
    plan.faults.push(stall(at_ms, 30_000, other));
    for number in 1..4 {
        plan.faults.push(Fault {
            at_ms: at_ms + number * 8_000,
            for_ms: 6_000,
            kind: FaultKind::Kill {
                target: Target::Leader,
            },
        });
    }
}

/// Stalls the disk of the leader repeatedly, for less than the time after which it transfers
/// leadership.
fn short_leader_stalls(plan: &mut Plan) {
    let mut entropy = base_cluster(plan, 3);
    (plan.cluster.heartbeat_ms, plan.cluster.election_ms) = (65, 650);
    let mut at_ms = 8_000;
    while at_ms < plan.faults_ms {
        let for_ms = entropy.between(260, 310);
        plan.faults.push(stall(at_ms, for_ms, Target::Leader));
        at_ms += for_ms + entropy.between(50, 200);
    }
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::base_cluster as begin;
