//! Changes the plan of a seed so that the conditions of a planted bug occur more often.

use fated_core::kernel::Entropy;

use crate::plan::{
    ClockPlan, HostilePlan, MaintenancePlan, Plan,
    circumstances::{rolling, users},
    draw,
    faults::{CrashPoint, DiskFault, Fault, FaultKind, Target, silence},
    membership::{ForceNewCluster, MemberChange, MemberStep, MembershipPlan, SLOTS_MAX},
    overload::{OverloadPlan, remove_frame_faults},
    recipes::{RecipeRole, with_roles},
    script::{
        ClientAction, ClientStep, LargeTxnStep, LeaseIdSource, LeaseStep, MaintenanceStep,
        TxnStepOp, draw_v2,
    },
};

/// Makes members miss more entries than the log keeps, and crashes them while they receive
/// snapshots.
pub(super) fn snapshots(plan: &mut Plan) {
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
        let target = Target::draw(members, entropy);
        match entropy.below(4) {
            0 => isolate(target),
            1 => FaultKind::Kill { target },
            _ => FaultKind::CrashAt {
                target,
                point: points[draw::index(points.len(), entropy)],
                power: entropy.one_in(2),
            },
        }
    });
}

/// Sets at least three members, and limits the fault phase to the time that these bugs need.
fn base_cluster(plan: &mut Plan) {
    plan.faults_ms = plan.faults_ms.min(15_000);
    plan.operations_min = 0;
    if plan.cluster.members < 3 {
        set_members(plan, 3);
    }
}

/// Sets the number of members.
fn set_members(plan: &mut Plan, members: usize) {
    plan.cluster.members = members;
    let clock = plan.clocks[0].clone();
    plan.clocks.resize(members, clock);
    plan.core = (0..=members / 2).collect();
}

/// Isolates leaders under load for about as long as it takes to lose leadership.
fn isolated_leaders(plan: &mut Plan) {
    base_cluster(plan);
    plan.cluster.heartbeat_ms = 20;
    plan.cluster.election_ms = 160;
    let longest_ms = 4 * plan.cluster.election_ms;
    inject_frequent_faults(plan, longest_ms, longest_ms, |_, _| isolate(Target::Leader));
    for fault in &mut plan.faults {
        fault.for_ms = fault.for_ms.max(200);
    }
}

/// Adds, removes and moves learners, and restarts members.
fn many_learners(plan: &mut Plan) {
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

/// Ends the run with the loss of all members but one, in a cluster with learners and writes in
/// flight.
pub(super) fn lost_majorities(plan: &mut Plan) {
    continuous_changes(plan, 800, |_| MemberChange::Add { learner: true });
    let mut entropy = Entropy::from_seed(plan.seed).fork("guided end");
    plan.membership.force_new_cluster = Some(ForceNewCluster {
        writes: 20,
        in_flight_us: 20_000 + entropy.below(40_000),
        dies: None,
        ..ForceNewCluster::draw(&mut entropy)
    });
}

/// Adds members that join by themselves, while leaders change.
pub(super) fn members_that_join(plan: &mut Plan) {
    continuous_changes(plan, 600, |entropy| match entropy.below(4) {
        0 | 1 => MemberChange::Join,
        2 => MemberChange::RemoveLeader,
        _ => MemberChange::Replace {
            nth: nth(entropy),
            learner: false,
        },
    });
    inject_frequent_faults(plan, 500, 2_000, |members, entropy| {
        isolate(Target::draw(members, entropy))
    });
}

/// Makes clients read and write three keys quickly until their scripts end.
fn busy_clients(plan: &mut Plan) {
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

/// Makes a sync fail, and cuts the power of the member before the file is synced again.
pub(super) fn failed_syncs_and_power_cuts(plan: &mut Plan) {
    disable_background_faults(plan);
    let mut entropy = Entropy::from_seed(plan.seed).fork("pairs of faults");
    let mut at_ms = 500;
    while at_ms < plan.faults_ms {
        let target = any_member(plan.cluster.members, &mut entropy);
        let cut_ms = at_ms + entropy.between(5, 200);
        let on = DiskFault::Sync;
        plan.faults.extend([
            Fault::new(at_ms, 100, FaultKind::DiskError { target, on }),
            Fault::new(cut_ms, 100, FaultKind::PowerCut { target }),
        ]);
        at_ms = cut_ms + entropy.between(300, 1_500);
    }
}

/// Disables everything that goes wrong except the planned faults, and ends the run after the fault
/// phase.
fn disable_background_faults(plan: &mut Plan) {
    base_cluster(plan);
    busy_clients(plan);
    plan.faults_ms = 10_000;
    remove_frame_faults(&mut plan.network);
    plan.network.duplicate_ppm = 0;
    plan.clocks.fill(ClockPlan::EXACT);
    plan.membership = MembershipPlan::default();
    plan.watchers.clear();
    plan.faults.clear();
    (plan.last_cut, plan.ends_early) = (false, true);
}

/// Isolates leaders whose entries others then overwrite, and kills all members afterwards. There
/// are five members, so that an entry that one of them loses is still on a majority.
pub(super) fn partitions_and_kills(plan: &mut Plan) {
    set_members(plan, 5);
    isolated_leaders(plan);
    let isolated = std::mem::take(&mut plan.faults);
    disable_background_faults(plan);
    let mut entropy = Entropy::from_seed(plan.seed).fork("pairs of faults");
    for fault in isolated {
        let healed_ms = fault.at_ms + fault.for_ms;
        plan.faults.push(fault);
        for member in 0..plan.cluster.members {
            let target = Target::Member(member);
            plan.faults.push(Fault {
                at_ms: healed_ms + entropy.between(50, 1_000),
                for_ms: 50,
                kind: FaultKind::Kill { target },
            });
        }
    }
    plan.faults.sort_by_key(|fault| fault.at_ms);
}

/// Stalls the disk of the leader for a long time, in a cluster without other faults.
pub(super) fn one_stall(plan: &mut Plan) {
    base_cluster(plan);
    set_members(plan, 3);
    plan.faults_ms = 40_000;
    plan.ends_early = true;
    plan.faults.clear();
    plan.membership = MembershipPlan::default();
    plan.disks.sync_us = plan.disks.sync_us.min(1_000);
    plan.network.loss_ppm = 0;
    plan.network.corrupt_ppm = 0;
    plan.network.hostile = HostilePlan::default();
    let mut entropy = Entropy::from_seed(plan.seed).fork("guide of stalls");
    // The shortest lease lasts only slightly longer than a transfer of leadership.
    (plan.cluster.heartbeat_ms, plan.cluster.election_ms) = (132, 660);
    let at_ms = entropy.between(8_000, 12_000);
    let target = Target::Leader;
    let stall = FaultKind::StalledDisk { target };
    plan.faults.push(Fault::new(at_ms, 25_000, stall));
}

/// Disables all faults except machines and networks that disappear without closing connections.
pub(super) fn outages(plan: &mut Plan) {
    base_cluster(plan);
    plan.faults_ms = 30_000;
    if plan.cluster.members > 5 {
        set_members(plan, 5);
    }
    plan.membership = MembershipPlan::default();
    plan.overload = OverloadPlan::default();
    let network = &mut plan.network;
    (network.loss_ppm, network.corrupt_ppm) = (0, 0);
    network.hostile = HostilePlan::default();
    let mut entropy = Entropy::from_seed(plan.seed).fork("outages");
    plan.faults = silence::schedule(plan.cluster.members, plan.faults_ms, &mut entropy);
}

fn bias_entropy(plan: &Plan) -> Entropy {
    Entropy::from_seed(plan.seed).fork("bias")
}

/// Makes every client repeat the steps that `step` draws, with short pauses.
fn busy(plan: &mut Plan, clients: usize, steps: u64, step: impl Fn(&mut Entropy) -> ClientAction) {
    let mut entropy = bias_entropy(plan);
    let pause_us = (plan.faults_ms * 1000 / steps).max(2);
    let script = |_| {
        let step = |_| ClientStep {
            wait_us: entropy.below(pause_us),
            what: step(&mut entropy),
        };
        (0..steps).map(step).collect()
    };
    plan.clients = (0..clients).map(script).collect();
}

/// Sets a cluster of three without faults, so that one member may be missing.
fn three_members_without_faults(plan: &mut Plan) {
    plan.cluster.members = 3;
    plan.clocks.resize(3, ClockPlan::EXACT);
    plan.core = draw::subset(3, 2, &mut bias_entropy(plan));
    plan.faults.clear();
    plan.membership = MembershipPlan::default();
}

/// Uses leases that are never renewed, while leadership moves more often than a TTL passes. With
/// each change, a lease may regain the time since its last checkpoint, at most three eighths of the
/// TTL, and the duration of the change. Of eight seconds, these are at most about five per change,
/// so the leases still expire.
pub(super) fn unrenewed_leases_during_transfers(plan: &mut Plan) {
    const TTL: i64 = 8;
    three_members_without_faults(plan);
    (plan.cluster.heartbeat_ms, plan.cluster.election_ms) = (20, 200);
    (plan.cluster.checkpoints, plan.timeout_ms) = (u64::MAX, 4000);
    let network = &mut plan.network;
    network.client_loss_ppm = 0;
    (network.delay_us, network.jitter_us) = (500, 500);
    (network.loss_ppm, network.corrupt_ppm) = (0, 0);
    (network.duplicate_ppm, network.reorder_ppm) = (0, 0);
    plan.faults_ms = 50_000;
    plan.lease_late_ms = Some(16_000);
    busy(plan, 3, 300, |entropy| match entropy.below(30) {
        0 => ClientAction::Lease(LeaseStep::Grant {
            ttl: TTL,
            naming: LeaseIdSource::Fresh,
        }),
        1..5 => ClientAction::Lease(LeaseStep::Put {
            key: entropy.below(10),
            pick: entropy.below(8),
            bytes: 5,
        }),
        _ => ClientAction::Put {
            key: 10 + entropy.below(10),
            bytes: 5,
        },
    });
    plan.faults = (1..10)
        .map(|number| Fault {
            at_ms: number * 5000,
            for_ms: 0,
            kind: FaultKind::MoveLeader {
                to: draw::usize(number % 3),
            },
        })
        .collect();
}

/// Replaces every step of the clients.
fn steps(plan: &mut Plan, draw: impl Fn(&mut Entropy) -> ClientAction) {
    let mut entropy = bias_entropy(plan);
    for step in plan.clients.iter_mut().flatten() {
        step.what = draw(&mut entropy);
    }
}

/// Splits snapshots into many chunks, and interrupts their transfer.
pub(super) fn interrupted_snapshot_transfers(plan: &mut Plan) {
    snapshots(plan);
    bound(plan, "SNAPSHOT_CHUNK_BYTES", 1_000);
    bound(plan, "SNAPSHOT_CHUNKS_INFLIGHT_MAX", 4);
    plan.network.loss_ppm = plan.network.loss_ppm.max(50_000);
    inject_frequent_faults(plan, 1_500, 1_000, |members, entropy| {
        let target = any_member(members, entropy);
        match entropy.below(3) {
            0 => isolate(target),
            1 => FaultKind::ResetSnapshot { target },
            _ => FaultKind::Kill { target },
        }
    });
}

fn bound(plan: &mut Plan, name: &str, value: u64) {
    plan.overload.bounds.insert(name.to_owned(), value);
}

fn any_member(members: usize, entropy: &mut Entropy) -> Target {
    Target::Member(draw::index(members, entropy))
}

/// Defragments stores after most of their content was deleted.
fn defragmentation_after_deletions(plan: &mut Plan) {
    set_members(plan, 3);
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

/// The plan of `small_quota_with_txns`, with a quota that fills faster than compactions free it.
pub(super) fn tiny_quota_compacted_by_size(plan: &mut Plan) {
    small_quota_with_txns(plan);
    plan.cluster.maintenance.quota_bytes = 8000;
    plan.cluster.maintenance.size_keep_ms = 100;
}

/// Sets a small quota that several members reach at the same time.
pub(super) fn small_quota_with_txns(plan: &mut Plan) {
    set_members(plan, 3);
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

/// Makes much of the log removable repeatedly, without restarts that would remove it at once.
pub(super) fn many_segments(plan: &mut Plan) {
    defragmentation_after_deletions(plan);
    plan.cluster.segment_bytes = 4096;
    plan.cluster.snapshot_count = 10;
    plan.cluster.catchup_entries = 5;
}

/// Changes the peer URLs of members, which keep their old address for a while.
pub(super) fn peer_url_changes(plan: &mut Plan) {
    many_learners(plan);
    let mut entropy = bias_entropy(plan);
    for step in &mut plan.membership.steps {
        let nth = nth(&mut entropy);
        step.what = MemberChange::Move { nth };
    }
    inject_frequent_faults(plan, 2_000, 300, |members, entropy| FaultKind::Reset {
        target: any_member(members, entropy),
    });
}

/// Adds a circumstance to a plan.
fn add(plan: &mut Plan, circumstance: fn(&mut Plan, &mut Entropy)) {
    circumstance(plan, &mut bias_entropy(plan));
    plan.faults.sort_by_key(|fault| fault.at_ms);
}

/// Replaces two of three client steps by steps with the v2 API.
pub(super) fn trees(plan: &mut Plan) {
    let mut entropy = Entropy::from_seed(plan.seed).fork("trees");
    for step in plan.clients.iter_mut().flatten() {
        if !entropy.one_in(3) {
            step.what = ClientAction::V2(draw_v2(&mut entropy));
        }
    }
}

/// Lets users with rights send requests during a rolling upgrade from a version without users.
pub(super) fn users_during_an_upgrade(plan: &mut Plan) {
    add(plan, users::add_users);
    add(plan, rolling::add_rolling_change);
    plan.cluster.writers = u64::MAX;
    if let Some(rolling) = &mut plan.circumstances.rolling {
        rolling.old_level = 0;
    }
}

/// Makes all clients compete for locks.
pub(super) fn lockers(plan: &mut Plan) {
    with_roles(plan, &[RecipeRole::Locker]);
}

/// Replaces the faults of a plan by new ones at an average interval of `mean_ms`. `kind` receives
/// the number of members.
fn inject_frequent_faults(
    plan: &mut Plan,
    mean_ms: u64,
    longest_ms: u64,
    kind: impl Fn(usize, &mut Entropy) -> FaultKind,
) {
    let mut entropy = Entropy::from_seed(plan.seed).fork("guide");
    plan.faults.clear();
    let mut at_ms = entropy.below(2 * mean_ms);
    while at_ms < plan.faults_ms {
        plan.faults.push(Fault {
            at_ms,
            for_ms: draw::log_uniform(10, longest_ms, &mut entropy),
            kind: kind(plan.cluster.members, &mut entropy),
        });
        at_ms += 1 + entropy.below(2 * mean_ms);
    }
}

/// Returns the fault that drops all messages from and to `target`.
fn isolate(target: Target) -> FaultKind {
    FaultKind::Isolate {
        target,
        inbound: true,
        outbound: true,
        hold: false,
    }
}

/// Adds the API layer, as a third of the regular plans do.
pub(super) fn api(plan: &mut Plan) {
    crate::plan::api::add(plan, &mut Entropy::from_seed(plan.seed).fork("api"));
}
