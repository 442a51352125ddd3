//! Biases for bugs in a single module. Without the planted bug, they break no guarantee.

use fated_core::kernel::Entropy;

use crate::{
    mutants::{
        CutDirection, consensus::biases as raft, inject_frequent_faults, state::biases as state,
    },
    plan::{
        ClockPlan, HostilePlan, MaintenancePlan, Plan, draw,
        faults::{CrashPoint, Fault, FaultKind, PartitionShape, Target},
        membership::{InvalidChange, MemberChange, MemberStep},
        overload::{self, OverloadPlan},
        script::{
            ClientAction, ClientStep, FilteredReadStep, LargeTxnStep, LeaseIdSource, LeaseStep,
            MaintenanceStep, TxnStepOp,
        },
    },
};

fn bias_entropy(plan: &Plan) -> Entropy {
    Entropy::from_seed(plan.seed).fork("guide of domains")
}

fn any(members: usize, entropy: &mut Entropy) -> Target {
    Target::Member(draw::index(members, entropy))
}

fn bound(plan: &mut Plan, name: &str, value: u64) {
    plan.overload.bounds.insert(name.to_owned(), value);
}

/// Replaces every step of the clients.
fn steps(plan: &mut Plan, draw: impl Fn(&mut Entropy) -> ClientAction) {
    let mut entropy = bias_entropy(plan);
    for step in plan.clients.iter_mut().flatten() {
        step.what = draw(&mut entropy);
    }
}

/// Splits snapshots into many chunks, and interrupts their transfer.
pub fn interrupted_snapshot_transfers(plan: &mut Plan) {
    raft::snapshots(plan);
    bound(plan, "SNAPSHOT_CHUNK_BYTES", 1_000);
    bound(plan, "SNAPSHOT_CHUNKS_INFLIGHT_MAX", 4);
    plan.network.loss_ppm = plan.network.loss_ppm.max(50_000);
    inject_frequent_faults(plan, 1_500, 1_000, |members, entropy| {
        let target = any(members, entropy);
        match entropy.below(3) {
            0 => FaultKind::Isolate {
                target,
                inbound: true,
                outbound: true,
                hold: false,
            },
            1 => FaultKind::ResetSnapshot { target },
            _ => FaultKind::Kill { target },
        }
    });
}

/// Makes leaders crash or transfer leadership during membership changes with joint consensus.
pub fn faults_during_joint_changes(plan: &mut Plan) {
    raft::joint_changes(plan);
    plan.membership.strikes_one_in = 1;
}

/// Disables all faults, and adds an operator that transfers leadership during many writes.
pub fn transfers_without_faults(plan: &mut Plan) {
    leadership_transfers(plan, 1);
}

/// Same as [`transfers_without_faults`], with three concurrent operators.
pub fn concurrent_transfers_without_faults(plan: &mut Plan) {
    leadership_transfers(plan, 3);
}

fn leadership_transfers(plan: &mut Plan, movers: u64) {
    let mut entropy = bias_entropy(plan);
    raft::set_members(plan, 3);
    plan.overload = OverloadPlan::default();
    plan.clients.truncate(3);
    steps(plan, |entropy| ClientAction::Put {
        key: entropy.below(20),
        bytes: 1 + entropy.below(1000),
    });
    let writers = plan.clients.len();
    overload::move_leaders(plan, &mut entropy);
    plan.overload.movers = movers;
    let scripts = plan.clients.split_off(writers);
    let script = scripts.into_iter().next().unwrap_or_default();
    for _ in 0..movers {
        // All operators send their requests at the same times.
        plan.clients.push(script.clone());
    }
    for (number, step) in plan.clients.iter_mut().skip(writers).flatten().enumerate() {
        step.wait_us = 300_000;
        step.what = ClientAction::Maintenance(MaintenanceStep::MoveLeader { to: number % 3 });
    }
}

/// Uses many keys, and counts them at recent revisions.
pub fn counts_at_old_revisions(plan: &mut Plan) {
    steps(plan, |entropy| {
        let key = entropy.below(300);
        match entropy.below(4) {
            0 => ClientAction::Look(FilteredReadStep {
                from: 0,
                to: 280 + entropy.below(20),
                back: 1 + entropy.below(4).cast_signed(),
                serializable: entropy.one_in(2),
                count_only: true,
                ..FilteredReadStep::default()
            }),
            1 => ClientAction::Delete { key },
            _ => ClientAction::Put { key, bytes: 8 },
        }
    });
    plan.cluster.maintenance = MaintenancePlan::default();
}

/// Reads streamed ranges with many chunks during writes.
pub fn streamed_ranges_during_writes(plan: &mut Plan) {
    plan.cluster.maintenance = MaintenancePlan::default();
    steps(plan, |entropy| match entropy.below(4) {
        0 => ClientAction::Look(FilteredReadStep {
            from: 0,
            to: 40,
            streamed: true,
            ..FilteredReadStep::default()
        }),
        _ => ClientAction::Put {
            key: entropy.below(40),
            bytes: 20,
        },
    });
}

/// Lets leases expire while leadership is transferred to an isolated member, which cannot take
/// over.
pub fn lease_expiry_during_transfers(plan: &mut Plan) {
    raft::set_members(plan, 3);
    state::short_leases(plan);
    plan.faults.clear();
    let duration_ms = 2 * plan.cluster.election_ms;
    let mut at_ms = 1_000;
    for to in (0..3).cycle() {
        if at_ms + duration_ms > plan.faults_ms {
            return;
        }
        let kind = FaultKind::Isolate {
            target: Target::Member(to),
            inbound: true,
            outbound: true,
            hold: false,
        };
        let for_ms = duration_ms;
        plan.faults.push(Fault {
            at_ms,
            for_ms,
            kind,
        });
        let kind = FaultKind::MoveLeader { to };
        plan.faults.push(Fault {
            at_ms: at_ms + 50,
            for_ms: 0,
            kind,
        });
        at_ms += 2 * duration_ms;
    }
}

/// Isolates one member for a long time, on a network without losses afterwards.
pub fn long_outages(plan: &mut Plan) {
    raft::set_members(plan, 3);
    plan.overload = OverloadPlan::default();
    plan.faults_ms = 45_000;
    plan.operations_min = 0;
    (plan.network.loss_ppm, plan.network.corrupt_ppm) = (0, 0);
    plan.network.hostile = HostilePlan::default();
    let target = any(3, &mut bias_entropy(plan));
    plan.faults = vec![isolation(1_000, 25_000, target, CutDirection::Both)];
}

/// Isolates a member in the given directions. Messages are lost.
fn isolation(at_ms: u64, for_ms: u64, target: Target, direction: CutDirection) -> Fault {
    Fault {
        at_ms,
        for_ms,
        kind: direction.isolate(target),
    }
}

/// Places members far from each other, while clients read through all of them.
pub fn distant_members(plan: &mut Plan) {
    constant_long_delays(plan);
    plan.cluster.heartbeat_ms = 300;
    plan.cluster.election_ms = 3_000;
    plan.network.delay_us = 140_000;
    plan.timeout_ms = 3_000;
}

/// Transfers leadership to members that receive the request and start a term, but whose messages
/// are lost.
pub fn transfers_with_lost_replies(plan: &mut Plan) {
    constant_long_delays(plan);
    // Leadership is not transferred to a member that lacks recent entries, so there must be few
    // writes.
    plan.clients.truncate(1);
    plan.clients[0].truncate(20);
    for (at_ms, to) in (2_000..plan.faults_ms).step_by(3_000).zip((0..3).cycle()) {
        plan.faults.push(Fault {
            at_ms,
            for_ms: 0,
            kind: FaultKind::MoveLeader { to },
        });
        // The response to the leader arrives, but the vote requests do not.
        let cut = isolation(at_ms + 30, 400, Target::Member(to), CutDirection::Outbound);
        plan.faults.push(cut);
    }
}

/// Sets three members with a constant message delay that is much longer than all other delays.
fn constant_long_delays(plan: &mut Plan) {
    raft::base_cluster(plan);
    raft::set_members(plan, 3);
    plan.overload = OverloadPlan::default();
    plan.cluster.heartbeat_ms = 50;
    plan.cluster.election_ms = 500;
    plan.network.delay_us = 40_000;
    plan.network.jitter_us = 0;
    plan.network.loss_ppm = 0;
    plan.disks.sync_us = 200;
    plan.faults.clear();
}

/// Makes the other members overwrite entries of two terms of member 0. While member 0 leads, its
/// messages are blocked. It is elected again because the other two cannot reach each other, and is
/// blocked again before its entries arrive. Finally it restarts with a log that contains the
/// entries of both terms.
pub fn overwritten_terms(plan: &mut Plan) {
    constant_long_delays(plan);
    let mut entropy = bias_entropy(plan);
    plan.cluster.segment_bytes = 65_536;
    plan.cluster.snapshot_count = 100_000;
    plan.cluster.catchup_entries = 100_000;
    let first = Target::Member(0);
    for at_ms in (1_500..plan.faults_ms).step_by(6_000) {
        let others = FaultKind::Block {
            shape: PartitionShape::Pair,
            pairs: vec![(1, 2), (2, 1)],
            hold: false,
        };
        let second_ms = at_ms + 1_600 + entropy.below(600);
        let fault_sequence = [
            (0, 0, FaultKind::MoveLeader { to: 0 }),
            (500, 2_000, others),
        ];
        let fault_sequence = fault_sequence.map(|(later, for_ms, kind)| Fault {
            at_ms: at_ms + later,
            for_ms,
            kind,
        });
        plan.faults.extend(fault_sequence);
        plan.faults
            .push(isolation(at_ms + 500, 900, first, CutDirection::Outbound));
        plan.faults
            .push(isolation(second_ms, 2_000, first, CutDirection::Outbound));
        plan.faults.push(Fault {
            at_ms: second_ms + 2_800,
            for_ms: 10,
            kind: FaultKind::Kill { target: first },
        });
    }
    plan.faults.sort_by_key(|fault| fault.at_ms);
}

/// Crashes members after the log refers to a snapshot and before the snapshot is installed.
pub fn crashes_after_snapshot_reference(plan: &mut Plan) {
    raft::snapshots(plan);
    for (number, fault) in plan.faults.iter_mut().enumerate() {
        if number % 2 == 0 {
            fault.kind = FaultKind::CrashFirst {
                point: CrashPoint::InstallBegins,
                power: true,
            };
        }
    }
}

/// Grants lease ids again while the revocation of the old lease waits for a majority, for so long
/// that the revocation is proposed again.
pub fn lease_ids_reused_during_revocation(plan: &mut Plan) {
    lease_ids_reused_at_expiry(plan);
    raft::set_members(plan, 3);
    plan.overload = OverloadPlan::default();
    plan.clients.truncate(4);
    plan.clients
        .iter_mut()
        .for_each(|steps| steps.truncate(200));
    plan.operations_min = 0;
    plan.timeout_ms = 8_000;
    plan.cluster.heartbeat_ms = 100;
    plan.cluster.election_ms = 10_000;
    // With this delay, a client observes the start of a lease late, and requests its id that much
    // after the actual end.
    plan.network.delay_us = 30_000;
    plan.network.jitter_us = 0;
    plan.network.loss_ppm = 0;
    let held = |at_ms| Fault {
        at_ms,
        for_ms: 4_500,
        kind: FaultKind::Isolate {
            target: Target::Leader,
            inbound: true,
            outbound: false,
            hold: true,
        },
    };
    plan.faults = (2_000..plan.faults_ms).step_by(6_500).map(held).collect();
}

/// Grants the ids of leases again as soon as they start to expire.
pub fn lease_ids_reused_at_expiry(plan: &mut Plan) {
    steps(plan, |entropy| {
        let pick = entropy.below(8);
        let ttl = 1 + entropy.below(2).cast_signed();
        match entropy.below(6) {
            0 => ClientAction::Lease(LeaseStep::Grant {
                ttl,
                naming: LeaseIdSource::Fresh,
            }),
            1 | 2 => ClientAction::Lease(LeaseStep::Grant {
                ttl: 5 + ttl,
                naming: LeaseIdSource::Ending { pick },
            }),
            3 => ClientAction::Lease(LeaseStep::Put {
                key: pick,
                pick,
                bytes: 10,
            }),
            _ => ClientAction::Put {
                key: pick,
                bytes: 10,
            },
        }
    });
}

/// Makes every second membership change invalid.
pub fn invalid_changes(plan: &mut Plan) {
    raft::many_learners(plan);
    let mut entropy = bias_entropy(plan);
    let mut steps = std::mem::take(&mut plan.membership.steps);
    for step in steps.iter_mut().skip(1).step_by(2) {
        let what = match entropy.below(4) {
            0 | 1 => InvalidChange::TakenUrl,
            2 => InvalidChange::LastVoter,
            _ => InvalidChange::Voter,
        };
        let nth = draw::usize(entropy.below(64));
        step.what = MemberChange::Wrong { what, nth };
    }
    plan.membership.steps = steps;
}

/// Sets one voter and some learners, with an operator that tries to remove the voter.
pub fn last_voters(plan: &mut Plan) {
    raft::many_learners(plan);
    raft::set_members(plan, 1);
    plan.faults.clear();
    let steps = (0..30).map(|number: u64| MemberStep {
        at_ms: 500 + number * 1_500,
        what: match number % 3 {
            0 => MemberChange::Add { learner: true },
            _ => MemberChange::Wrong {
                what: InvalidChange::LastVoter,
                nth: 0,
            },
        },
    });
    plan.membership.steps = steps.collect();
    plan.membership.force_new_cluster = None;
}

/// Changes the peer URLs of members, which keep their old address for a while.
pub fn peer_url_changes(plan: &mut Plan) {
    raft::many_learners(plan);
    let mut entropy = bias_entropy(plan);
    for step in &mut plan.membership.steps {
        let nth = draw::usize(entropy.below(64));
        step.what = MemberChange::Move { nth };
    }
    inject_frequent_faults(plan, 2_000, 300, |members, entropy| FaultKind::Reset {
        target: any(members, entropy),
    });
}

/// Promotes learners on a slow network, through members that do not lead.
pub fn slow_promotions(plan: &mut Plan) {
    raft::joint_changes(plan);
    plan.membership.strikes_one_in = 2;
    plan.membership.joint = false;
    plan.network.delay_us = 40_000;
    plan.network.jitter_us = 80_000;
    plan.network.duplicate_ppm = 0;
    plan.network.hostile.replayed_ppm = 0;
    plan.cluster.heartbeat_ms = 100;
    plan.cluster.election_ms = 1_500;
}

/// Requests backups with a timeout that is too short for them.
pub fn backups_with_short_timeout(plan: &mut Plan) {
    let members = plan.cluster.members;
    bound(plan, "SNAPSHOTS_OPEN_MAX", 2);
    plan.timeout_ms = 200;
    plan.disks.sync_us = 5_000;
    inject_frequent_faults(plan, 1_000, 1_500, |members, entropy| FaultKind::SlowDisk {
        target: any(members, entropy),
        times: 200,
    });
    steps(plan, |entropy| match entropy.below(3) {
        0 => ClientAction::Maintenance(MaintenanceStep::Snapshot {
            member: draw::index(members, entropy),
        }),
        _ => ClientAction::Put {
            key: entropy.below(20),
            bytes: 100,
        },
    });
}

/// Sets a small quota that several members reach at the same time.
pub fn small_quota(plan: &mut Plan) {
    raft::set_members(plan, 3);
    plan.faults.clear();
    plan.cluster.maintenance = MaintenancePlan {
        quota_bytes: 30_000,
        ..MaintenancePlan::default()
    };
    let put = |key| TxnStepOp::Put {
        key,
        prev_kv: false,
        lease: None,
    };
    steps(plan, |entropy| match entropy.below(10) {
        0 => ClientAction::DeleteRange { from: 0, to: 20 },
        1 => ClientAction::Compact { back: 1 },
        // This transaction has no comparisons, so the branch with its puts is never executed.
        2 | 3 => ClientAction::Wide(LargeTxnStep {
            compare: Vec::new(),
            success: Vec::new(),
            failure: (0..16).map(put).collect(),
        }),
        _ => ClientAction::Put {
            key: entropy.below(20),
            bytes: 500 + entropy.below(1000),
        },
    });
}

/// Defragments stores after most of their content was deleted.
pub fn defragmentation_after_deletions(plan: &mut Plan) {
    raft::set_members(plan, 3);
    plan.faults.clear();
    plan.cluster.maintenance = MaintenancePlan::default();
    steps(plan, |entropy| match entropy.below(12) {
        0 => ClientAction::DeleteRange { from: 0, to: 40 },
        1 => ClientAction::Compact { back: 0 },
        2 => ClientAction::Maintenance(MaintenanceStep::Defragment {
            member: draw::index(3, entropy),
        }),
        _ => ClientAction::Put {
            key: entropy.below(40),
            bytes: 500 + entropy.below(1000),
        },
    });
}

/// Makes much of the log removable repeatedly, without restarts that would remove it at once.
pub fn many_segments(plan: &mut Plan) {
    defragmentation_after_deletions(plan);
    plan.cluster.segment_bytes = 4096;
    plan.cluster.snapshot_count = 10;
    plan.cluster.catchup_entries = 5;
}

/// Compacts while reads of old revisions are executed in many steps.
pub fn reads_over_compactions(plan: &mut Plan) {
    plan.overload.part_keys = 1;
    plan.overload.part_bytes = 1;
    plan.overload.compaction_pause_us = Some(10);
    bound(plan, "RANGE_PARTS_MAX", 1);
    plan.cluster.compaction_slice = 50;
    steps(plan, |entropy| match entropy.below(8) {
        0..=2 => ClientAction::Range {
            from: 0,
            to: 40,
            back: 1 + entropy.below(5).cast_signed(),
        },
        3 => ClientAction::Compact { back: 0 },
        _ => ClientAction::Put {
            key: entropy.below(40),
            bytes: 8,
        },
    });
}

/// Creates and cancels watches on the streams of slow clients.
pub fn blocked_streams(plan: &mut Plan) {
    state::many_watchers(plan);
    plan.cluster.watch.window_bytes = 256;
    for watcher in &mut plan.watchers {
        watcher.slow_us = 400_000;
        watcher.keep_ms = 20_000;
        watcher.swaps_ms = 150;
        let more = watcher.watches();
        watcher
            .more
            .extend(more.into_iter().take(1).cycle().take(4));
    }
}

/// Promotes learners that are far behind.
pub fn premature_promotions(plan: &mut Plan) {
    raft::joint_changes(plan);
    plan.membership.joint = false;
    plan.cluster.snapshot_count = 100_000;
    plan.cluster.catchup_entries = 100_000;
    plan.cluster.append_bytes = 50;
    plan.disks.sync_us = 5_000;
    plan.clocks.iter_mut().for_each(|clock| {
        *clock = ClockPlan::EXACT;
    });
}

/// Reads through a follower that restarts often, then receives no new messages for a while, and
/// receives old ones again. Its runs are short, so that they use the same few read IDs.
pub fn reads_over_restarts(plan: &mut Plan) {
    constant_long_delays(plan);
    plan.cluster.election_ms = 2_000;
    plan.network.delay_us = 2_000;
    plan.network.hostile = HostilePlan {
        replayed_ppm: 1_000_000,
        ..HostilePlan::default()
    };
    // Lost requests move the clients to the next member, and so back to the restarted one.
    plan.network.client_loss_ppm = 150_000;
    plan.timeout_ms = 100;
    let target = Target::Member(0);
    for at_ms in (1_000..plan.faults_ms).step_by(800) {
        plan.faults.push(Fault {
            at_ms,
            for_ms: 10,
            kind: FaultKind::Kill { target },
        });
        plan.faults
            .push(isolation(at_ms + 300, 400, target, CutDirection::Inbound));
    }
    let mut entropy = bias_entropy(plan);
    plan.clients.resize(8, plan.clients[0].clone());
    for ClientStep { what, wait_us } in plan.clients.iter_mut().flatten() {
        *wait_us = entropy.below(200_000);
        *what = match entropy.one_in(2) {
            true => ClientAction::Put { key: 0, bytes: 1 },
            false => ClientAction::Get {
                key: 0,
                serializable: false,
            },
        };
    }
}
