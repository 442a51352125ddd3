//! Biases: changes to a plan that make the conditions of a planted bug frequent.
//!
//! Invariant: a biased plan depends only on its seed.

use std::cell::Cell;

use fated_core::kernel::Entropy;

use super::super::{CutDirection, inject_frequent_faults};
use crate::plan::{
    Plan, draw,
    faults::{CrashPoint, Fault, FaultKind, Target},
    membership::{ForceNewCluster, MemberChange, MemberStep, MembershipPlan, SLOTS_MAX},
    overload::OverloadPlan,
    proxy::ProxyPlan,
    restoring::RestoreMajority,
    script::ClientAction,
};

/// Sets at least three members, and limits the fault phase to the time that these bugs need.
pub fn base_cluster(plan: &mut Plan) {
    plan.faults_ms = plan.faults_ms.min(15_000);
    plan.operations_min = 0;
    if plan.cluster.members == 1 {
        set_members(plan, 3);
    }
}

/// Sets the number of members.
pub fn set_members(plan: &mut Plan, members: usize) {
    plan.cluster.members = members;
    let clock = plan.clocks[0].clone();
    plan.clocks.resize(members, clock);
    plan.core = (0..=members / 2).collect();
}

fn any(members: usize, entropy: &mut Entropy) -> Target {
    match entropy.one_in(3) {
        true => Target::Leader,
        false => Target::Member(draw::index(members, entropy)),
    }
}

/// Adds crashes of all kinds, and slows down the disks so that crashes often interrupt writes.
pub fn crashes(plan: &mut Plan) {
    base_cluster(plan);
    plan.disks.sync_us = plan.disks.sync_us.max(2_000);
    plan.cluster.segment_bytes = 4096;
    inject_frequent_faults(plan, 500, 1_000, |members, entropy| {
        let target = any(members, entropy);
        match entropy.below(6) {
            0 => FaultKind::Kill { target },
            1 => FaultKind::PowerCutAll,
            2 | 3 => FaultKind::PowerCut { target },
            _ => FaultKind::CrashAt {
                target,
                point: draw_point(entropy),
                power: true,
            },
        }
    });
}

fn draw_point(entropy: &mut Entropy) -> CrashPoint {
    let points = [
        CrashPoint::LogWritten,
        CrashPoint::LogWritten,
        CrashPoint::LogSynced,
        CrashPoint::SegmentRenamed,
        CrashPoint::SegmentDurable,
        CrashPoint::Committed,
    ];
    points[draw::index(points.len(), entropy)]
}

/// Cuts the power during writes of several sectors.
pub fn torn_writes(plan: &mut Plan) {
    crashes(plan);
    plan.cluster.segment_bytes = 65_536;
    for (number, fault) in plan.faults.iter_mut().enumerate() {
        if number % 4 > 0 {
            fault.kind = FaultKind::CrashAt {
                target: Target::Member(number % plan.cluster.members),
                point: CrashPoint::LogWritten,
                power: true,
            };
        }
    }
    for (number, step) in plan.clients.iter_mut().flatten().enumerate() {
        // A short write after a torn long one leaves the rest of the long one in place.
        let bytes = [3_000, 3_000, 10][number % 3];
        let key = number as u64 % 20;
        step.what = ClientAction::Put { key, bytes };
    }
}

/// Delays the backend, while the log keeps few entries.
pub fn lazy_backend(plan: &mut Plan) {
    crashes(plan);
    plan.cluster.snapshot_count = 1;
    plan.cluster.catchup_entries = 0;
    plan.cluster.batch_operations = plan.cluster.batch_operations.max(20);
    plan.cluster.batch_ms = plan.cluster.batch_ms.max(50);
}

/// Same as [`lazy_backend`], with large entries, so that a backend batch spans several log
/// segments, and with crashes right after the removal of segments.
pub fn lazy_backend_of_large_entries(plan: &mut Plan) {
    lazy_backend(plan);
    plan.cluster.batch_operations = 1_000;
    plan.cluster.batch_ms = 300;
    let points = [CrashPoint::SegmentUnlinked, CrashPoint::SegmentsRemoved];
    for (number, fault) in plan.faults.iter_mut().enumerate() {
        if let FaultKind::CrashAt { point, .. } = &mut fault.kind {
            *point = points[number % 2];
        }
    }
    for step in plan.clients.iter_mut().flatten() {
        if let ClientAction::Put { bytes, .. } = &mut step.what {
            *bytes = 1_500;
        }
    }
}

/// Damages the log of some members, early enough that they restart during the run.
pub fn bit_rot(plan: &mut Plan) {
    base_cluster(plan);
    let mut entropy = Entropy::from_seed(plan.seed).fork("guide");
    // With long segments, the damage is in the last one, where no later segment reveals it.
    plan.cluster.segment_bytes = 65_536;
    // The backend must not contain the damaged entries. Otherwise the comparison with the log
    // reveals the gap.
    plan.cluster.batch_ms = 20_000;
    plan.cluster.batch_operations = 100_000;
    plan.faults = (0..(plan.cluster.members as u64 - 1) / 2)
        .map(|number| Fault {
            at_ms: 3_000 * (number + 1) + entropy.below(2_000),
            for_ms: 100,
            kind: FaultKind::Rot {
                member: draw::index(plan.cluster.members, &mut entropy),
            },
        })
        .collect();
}

/// Stalls the disk of a leader and isolates it, so that others overwrite its last entries before
/// their write completes.
pub fn stalled_leaders(plan: &mut Plan) {
    isolated_leaders(plan);
    let mut entropy = Entropy::from_seed(plan.seed).fork("stalls");
    let election_ms = plan.cluster.election_ms;
    let mut faults = Vec::new();
    for isolated in &plan.faults {
        let mut stall = isolated.clone();
        stall.kind = FaultKind::StalledDisk {
            target: Target::Leader,
        };
        stall.for_ms = isolated.for_ms + entropy.below(election_ms);
        let cut = Fault {
            at_ms: isolated.at_ms + stall.for_ms + entropy.below(30),
            for_ms: 100,
            kind: FaultKind::PowerCutAll,
        };
        faults.extend([stall, isolated.clone()]);
        faults.extend(entropy.one_in(2).then_some(cut));
    }
    faults.sort_by_key(|fault| fault.at_ms);
    plan.faults = faults;
}

/// Causes many elections, and crashes during them.
pub fn elections(plan: &mut Plan) {
    crashes(plan);
    plan.cluster.pre_vote = false;
    plan.disks.sync_us = 5_000;
    plan.cluster.heartbeat_ms = 10;
    plan.cluster.election_ms = 60;
}

/// Causes many elections among five members with pre-vote, on a network with varying delays.
pub fn elections_with_pre_vote(plan: &mut Plan) {
    set_members(plan, 5);
    isolated_leaders(plan);
    plan.cluster.pre_vote = true;
    plan.cluster.heartbeat_ms = 10;
    plan.cluster.election_ms = 60;
    plan.network.jitter_us = 20_000;
}

/// Isolates leaders under load for about as long as it takes to lose leadership.
pub fn isolated_leaders(plan: &mut Plan) {
    isolate(plan, CutDirection::Both);
}

/// Same as [`isolated_leaders`], but long enough that the others elect a new leader, while many
/// clients read and write few keys.
pub fn deposed_leaders(plan: &mut Plan) {
    isolated_leaders(plan);
    busy_clients(plan);
    plan.cluster.heartbeat_ms = 40;
    plan.cluster.election_ms = 400;
    for fault in &mut plan.faults {
        fault.for_ms += 500;
    }
}

/// Makes clients read and write three keys quickly until their scripts end.
pub fn busy_clients(plan: &mut Plan) {
    plan.faults_ms = 6_000;
    plan.timeout_ms = 300;
    while plan.clients.len() < 6 {
        let first = plan.clients[0].clone();
        plan.clients.push(first);
    }
    let each = plan
        .clients
        .iter()
        .map(Vec::len)
        .min()
        .expect("six clients")
        .min(200);
    for (client, steps) in plan.clients.iter_mut().enumerate() {
        steps.truncate(each);
        for (number, step) in steps.iter_mut().enumerate() {
            let key = (number / 2 + client) as u64 % 3;
            step.wait_us %= 2 * 6_000_000 / each as u64;
            step.what = match (client + number) % 2 {
                0 => ClientAction::Put { key, bytes: 8 },
                _ => ClientAction::Get {
                    key,
                    serializable: false,
                },
            };
        }
    }
}

/// Blocks outgoing messages of leaders, so that no other member learns what they commit.
pub fn leaders_that_cannot_send(plan: &mut Plan) {
    isolate(plan, CutDirection::Outbound);
    busy_clients(plan);
    plan.disks.sync_us = 5_000;
    plan.network.delay_us = plan.network.delay_us.max(1_000);
}

fn isolate(plan: &mut Plan, direction: CutDirection) {
    base_cluster(plan);
    plan.cluster.heartbeat_ms = 20;
    plan.cluster.election_ms = 160;
    let longest_ms = 4 * plan.cluster.election_ms;
    inject_frequent_faults(plan, longest_ms, longest_ms, |_, _| {
        direction.isolate(Target::Leader)
    });
    for fault in &mut plan.faults {
        fault.for_ms = fault.for_ms.max(200);
    }
}

/// Sends one entry per append, so that a follower often has only a part of what its leader sent.
pub fn small_appends(plan: &mut Plan) {
    isolated_leaders(plan);
    plan.cluster.append_bytes = 1;
    plan.network.jitter_us = plan.network.jitter_us.max(5_000);
}

/// Makes the network duplicate and reorder many frames.
pub fn repeated_frames(plan: &mut Plan) {
    base_cluster(plan);
    plan.network.duplicate_ppm = 200_000;
    plan.network.reorder_ppm = 200_000;
    plan.network.jitter_us = 10_000;
}

/// Makes the network damage many frames.
pub fn damaged_frames(plan: &mut Plan) {
    base_cluster(plan);
    plan.network.corrupt_ppm = 5_000;
}

/// Holds the responses to a leader until the others have elected a new leader and committed
/// entries.
pub fn delayed_responses_to_leaders(plan: &mut Plan) {
    base_cluster(plan);
    set_members(plan, 3);
    busy_clients(plan);
    let mut entropy = Entropy::from_seed(plan.seed).fork("guide");
    plan.cluster.heartbeat_ms = 20;
    plan.cluster.election_ms = 300;
    plan.cluster.step_us = plan.cluster.step_us.min(50);
    plan.network.delay_us = 300;
    plan.network.jitter_us = 100;
    plan.network.loss_ppm = 0;
    plan.disks.sync_us = plan.disks.sync_us.min(300);
    // A client that receives no response continues with another member, and later returns with a
    // new read.
    plan.timeout_ms = 100;
    plan.clients.extend(plan.clients.clone());
    let isolate = |at_ms, for_ms, inbound, hold| Fault {
        at_ms,
        for_ms,
        kind: FaultKind::Isolate {
            target: Target::Leader,
            inbound,
            outbound: !inbound,
            hold,
        },
    };
    plan.faults.clear();
    let mut at_ms = 200;
    while at_ms < plan.faults_ms {
        let for_ms = entropy.between(380, 620);
        let later = entropy.between(10, 40);
        // Responses from the first milliseconds are held. Later messages of the other members are
        // lost.
        plan.faults.extend([
            isolate(at_ms, for_ms, true, true),
            isolate(at_ms + later, for_ms, false, false),
            isolate(at_ms + later + 3, for_ms - later - 5, true, false),
        ]);
        at_ms += for_ms + entropy.between(600, 1_000);
    }
}

/// Transfers leadership to a member that cannot receive, but can send, during the liveness phase.
pub fn transfer_to_member_without_inbound(plan: &mut Plan) {
    base_cluster(plan);
    plan.faults_ms = 3_000;
    plan.deaf = true;
    let outside = (0..plan.cluster.members).find(|at| !plan.core.contains(at));
    let outside = outside.expect("some member is outside the majority");
    plan.faults = (0..10)
        .map(|number| Fault {
            at_ms: 1_000 + 190 * number,
            for_ms: 10,
            kind: FaultKind::MoveLeader { to: outside },
        })
        .collect();
}

/// Transfers leadership to a member that is unreachable for the rest of the run.
pub fn transfer_to_unreachable_member(plan: &mut Plan) {
    transfer_to_member_without_inbound(plan);
    plan.deaf = false;
    let outside = (0..plan.cluster.members).find(|at| !plan.core.contains(at));
    let target = Target::Member(outside.expect("some member is outside the majority"));
    plan.faults.insert(
        0,
        Fault {
            at_ms: 500,
            for_ms: 10_000,
            kind: FaultKind::Isolate {
                target,
                inbound: true,
                outbound: true,
                hold: false,
            },
        },
    );
}

/// Makes members miss more entries than the log keeps, and crashes them while they receive
/// snapshots.
pub fn snapshots(plan: &mut Plan) {
    base_cluster(plan);
    plan.cluster.snapshot_count = 1;
    plan.cluster.catchup_entries = 0;
    plan.cluster.batch_ms = plan.cluster.batch_ms.min(20);
    plan.network.duplicate_ppm = 100_000;
    let points = [
        CrashPoint::StageSealed,
        CrashPoint::StageInstalled,
        CrashPoint::StageInstalled,
        CrashPoint::LogWritten,
    ];
    inject_frequent_faults(plan, 400, 1_000, |members, entropy| {
        let target = any(members, entropy);
        match entropy.below(4) {
            0 => FaultKind::Isolate {
                target,
                inbound: true,
                outbound: true,
                hold: false,
            },
            1 => FaultKind::Kill { target },
            _ => FaultKind::CrashAt {
                target,
                point: points[draw::index(points.len(), entropy)],
                power: entropy.one_in(2),
            },
        }
    });
}

/// Crashes members that have received a complete snapshot before they install it, then leaves them
/// enough time to recover.
pub fn crashes_before_snapshot_install(plan: &mut Plan) {
    snapshots(plan);
    plan.faults_ms = 40_000;
    plan.faults.clear();
    let mut entropy = Entropy::from_seed(plan.seed).fork("guided deaths");
    let members = plan.cluster.members;
    for round in 0..4 {
        let target = Target::Member(draw::index(members, &mut entropy));
        let point = match entropy.one_in(2) {
            true => CrashPoint::StageSealed,
            false => CrashPoint::InstallBegins,
        };
        let cut = FaultKind::Isolate {
            target,
            inbound: true,
            outbound: true,
            hold: false,
        };
        let power = entropy.one_in(2);
        let crash = FaultKind::CrashAt {
            target,
            point,
            power,
        };
        plan.faults.extend([cut, crash].map(|kind| Fault {
            at_ms: 1_000 + round * 10_000,
            for_ms: 1_500,
            kind,
        }));
    }
}

/// Changes the members continuously.
fn continuous_changes(
    plan: &mut Plan,
    mean_ms: u64,
    change: impl Fn(&mut Entropy) -> MemberChange,
) {
    base_cluster(plan);
    let clock = plan.clocks[0].clone();
    let membership = &mut plan.membership;
    membership
        .clocks
        .resize(SLOTS_MAX - plan.clocks.len(), clock);
    membership.strict = false;
    membership.learners_max = 3;
    membership.health_ms = 50;
    membership.steps.clear();
    let mut entropy = Entropy::from_seed(plan.seed).fork("guided changes");
    let mut at_ms = 200;
    while at_ms < plan.faults_ms {
        let what = change(&mut entropy);
        membership.steps.push(MemberStep { at_ms, what });
        at_ms += 1 + entropy.below(2 * mean_ms);
    }
    plan.faults.clear();
}

fn nth(entropy: &mut Entropy) -> usize {
    draw::usize(entropy.below(64))
}

/// Adds, removes and moves learners, and restarts members.
pub fn many_learners(plan: &mut Plan) {
    continuous_changes(plan, 400, |entropy| {
        let nth = nth(entropy);
        match entropy.below(6) {
            0 | 1 => MemberChange::Add { learner: true },
            2 => MemberChange::Remove { nth },
            3 => MemberChange::Move { nth },
            _ => MemberChange::CrashAtChange { nth, power: true },
        }
    });
    plan.network.loss_ppm = plan.network.loss_ppm.max(50_000);
}

/// Adds and removes voters with joint consensus, on a network with varying delays.
pub fn joint_changes(plan: &mut Plan) {
    // With a change from four voters to five, three of the five may include only two of the four.
    set_members(plan, 4);
    let turn = Cell::new(0);
    continuous_changes(plan, 250, |entropy| {
        turn.set(turn.get() + 1);
        let nth = nth(entropy);
        match turn.get() % 3 {
            1 => MemberChange::Add { learner: true },
            // The learner has the log by then, so it responds as quickly as the other members.
            2 => MemberChange::Promote { nth },
            _ => MemberChange::Remove { nth },
        }
    });
    plan.membership.joint = true;
    plan.network.jitter_us = 20_000;
}

/// Adds and removes members as fast as possible, with concurrent operators if the members allow it.
pub fn quick_changes(plan: &mut Plan) {
    continuous_changes(plan, 20, |entropy| {
        let nth = nth(entropy);
        match entropy.below(4) {
            0 => MemberChange::Add { learner: true },
            1 => MemberChange::Add { learner: false },
            2 => MemberChange::Promote { nth },
            _ => MemberChange::Remove { nth },
        }
    });
    plan.network.jitter_us = 20_000;
}

/// Adds members while the log still contains its first entries.
pub fn members_added_before_compaction(plan: &mut Plan) {
    continuous_changes(plan, 500, |entropy| MemberChange::Add {
        learner: entropy.one_in(2),
    });
    plan.cluster.snapshot_count = 100_000;
    plan.cluster.catchup_entries = 100_000;
}

/// Removes members repeatedly, and restarts some of them with their old disk.
pub fn removals(plan: &mut Plan) {
    continuous_changes(plan, 500, |entropy| {
        let nth = nth(entropy);
        match entropy.below(6) {
            0 => MemberChange::Add { learner: true },
            1 => MemberChange::Add { learner: false },
            2 | 3 => MemberChange::Remove { nth },
            4 => MemberChange::RemoveLeader,
            _ => MemberChange::Zombie { nth },
        }
    });
}

/// Ends the run with the loss of all members but one, in a cluster with learners and writes in
/// flight.
pub fn lost_majorities(plan: &mut Plan) {
    continuous_changes(plan, 800, |_| MemberChange::Add { learner: true });
    let mut entropy = Entropy::from_seed(plan.seed).fork("guided end");
    plan.membership.force_new_cluster = Some(ForceNewCluster {
        writes: 20,
        in_flight_us: 20_000 + entropy.below(40_000),
        dies: None,
        ..ForceNewCluster::draw(&mut entropy)
    });
}

/// Ends the run with a majority that is restored from a backup, while the others continue.
pub fn restored_majorities(plan: &mut Plan) {
    base_cluster(plan);
    plan.membership = MembershipPlan::default();
    plan.proxy = ProxyPlan::default();
    plan.overload = OverloadPlan::default();
    plan.cluster.maintenance.quota_bytes = 0;
    plan.last_cut = false;
    let mut entropy = Entropy::from_seed(plan.seed).fork("guided restore");
    plan.restore_majority = Some(RestoreMajority::any(&mut entropy));
}

/// Adds members that join by themselves, while leaders change.
pub fn members_that_join(plan: &mut Plan) {
    continuous_changes(plan, 600, |entropy| match entropy.below(4) {
        0 | 1 => MemberChange::Join,
        2 => MemberChange::RemoveLeader,
        _ => MemberChange::Replace {
            nth: nth(entropy),
            learner: false,
        },
    });
    inject_frequent_faults(plan, 500, 2_000, |members, entropy| FaultKind::Isolate {
        target: any(members, entropy),
        inbound: true,
        outbound: true,
        hold: false,
    });
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::{base_cluster as begin, bit_rot as rot, busy_clients as busy};
