//! Changes the plan of a seed so that the conditions of a planted bug occur more often.

use fated_core::kernel::Entropy;

use crate::plan::{
    ClockPlan, HostilePlan, MaintenancePlan, Plan, WatchLimits,
    circumstances::{quiet::add_quiet_spells, repairs::add_repairs, rolling, users},
    draw, failover,
    faults::{CrashPoint, DiskFault, Fault, FaultKind, Target, silence},
    membership::{
        ForceNewCluster, InvalidChange, MemberChange, MemberStep, MembershipPlan, SLOTS_MAX,
    },
    overload::{self, OverloadPlan},
    proxy::ProxyPlan,
    recipes::{RecipeRole, with_roles},
    restoring::RestoreMajority,
    script::{
        ClientAction, ClientStep, LargeTxnStep, LeaseIdSource, LeaseStep, MaintenanceStep,
        TxnStepOp, draw_user, draw_v2,
    },
    watching::{WatchScope, WatcherPlan},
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
        let target = any_target(members, entropy);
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

/// Adds the repairs that about a fifth of the regular seeds have.
pub(super) fn repairs(plan: &mut Plan) {
    add_repairs(plan, &mut Entropy::from_seed(plan.seed).fork("repairs"));
    plan.faults.sort_by_key(|fault| fault.at_ms);
}

/// Sets at least three members, and limits the fault phase to the time that these bugs need.
fn base_cluster(plan: &mut Plan) {
    plan.faults_ms = plan.faults_ms.min(15_000);
    plan.operations_min = 0;
    if plan.cluster.members == 1 {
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

fn any_target(members: usize, entropy: &mut Entropy) -> Target {
    match entropy.one_in(3) {
        true => Target::Leader,
        false => any_member(members, entropy),
    }
}

/// Adds crashes of all kinds, and slows down the disks so that crashes often interrupt writes.
pub(super) fn crashes(plan: &mut Plan) {
    base_cluster(plan);
    plan.disks.sync_us = plan.disks.sync_us.max(2_000);
    plan.cluster.segment_bytes = 4096;
    inject_frequent_faults(plan, 500, 1_000, |members, entropy| {
        let target = any_target(members, entropy);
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

/// Isolates leaders under load for about as long as it takes to lose leadership.
pub(super) fn isolated_leaders(plan: &mut Plan) {
    base_cluster(plan);
    plan.cluster.heartbeat_ms = 20;
    plan.cluster.election_ms = 160;
    let longest_ms = 4 * plan.cluster.election_ms;
    inject_frequent_faults(plan, longest_ms, longest_ms, |_, _| isolate(Target::Leader));
    for fault in &mut plan.faults {
        fault.for_ms = fault.for_ms.max(200);
    }
}

/// Makes the network damage many frames.
pub(super) fn damaged_frames(plan: &mut Plan) {
    base_cluster(plan);
    plan.network.corrupt_ppm = 5_000;
}

/// Adds, removes and moves learners, and restarts members.
pub(super) fn many_learners(plan: &mut Plan) {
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

/// Ends the run with a majority that is restored from a backup, while the others continue.
pub(super) fn restored_majorities(plan: &mut Plan) {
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
        isolate(any_target(members, entropy))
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
    let failure = |target| FaultKind::DiskError {
        target,
        on: DiskFault::Sync,
    };
    pairs(plan, (5, 200), failure, |target| FaultKind::PowerCut {
        target,
    });
}

/// Disables everything that goes wrong except the planned faults, and ends the run after the fault
/// phase.
fn disable_background_faults(plan: &mut Plan) {
    base_cluster(plan);
    busy_clients(plan);
    plan.faults_ms = 10_000;
    let network = &mut plan.network;
    (network.loss_ppm, network.corrupt_ppm) = (0, 0);
    (network.duplicate_ppm, network.reorder_ppm) = (0, 0);
    network.hostile = HostilePlan::default();
    plan.clocks.fill(ClockPlan::EXACT);
    plan.membership = MembershipPlan::default();
    plan.watchers.clear();
    plan.faults.clear();
    (plan.last_cut, plan.ends_early) = (false, true);
}

/// Adds pairs of faults of the same member. `apart_ms` is the range of the time between them, in
/// milliseconds.
fn pairs(
    plan: &mut Plan,
    apart_ms: (u64, u64),
    first: impl Fn(Target) -> FaultKind,
    second: impl Fn(Target) -> FaultKind,
) {
    let mut entropy = Entropy::from_seed(plan.seed).fork("pairs of faults");
    let mut at_ms = 500;
    while at_ms < plan.faults_ms {
        let target = Target::Member(draw::index(plan.cluster.members, &mut entropy));
        let gap_ms = entropy.between(apart_ms.0, apart_ms.1);
        let mut fault = |at_ms, kind| {
            plan.faults.push(Fault {
                at_ms,
                for_ms: 100,
                kind,
            });
        };
        fault(at_ms, first(target));
        fault(at_ms + gap_ms, second(target));
        at_ms += gap_ms + entropy.between(300, 1_500);
    }
    plan.faults.sort_by_key(|fault| fault.at_ms);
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

/// Sets a cluster of this size without faults, to which callers add disk stalls.
fn cluster_without_faults(plan: &mut Plan, members: usize) -> Entropy {
    base_cluster(plan);
    set_members(plan, members);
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

/// Stalls the disk of the leader for a long time.
pub(super) fn one_stall(plan: &mut Plan) {
    let mut entropy = cluster_without_faults(plan, 3);
    // The shortest lease lasts only slightly longer than a transfer of leadership.
    (plan.cluster.heartbeat_ms, plan.cluster.election_ms) = (132, 660);
    let at_ms = entropy.between(8_000, 12_000);
    plan.faults.push(stall(at_ms, 25_000, Target::Leader));
}

fn stall(at_ms: u64, for_ms: u64, target: Target) -> Fault {
    Fault {
        at_ms,
        for_ms,
        kind: FaultKind::StalledDisk { target },
    }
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

pub(super) fn leader_resets(plan: &mut Plan) {
    let target = Target::Leader;
    short_drill(plan, 1_000, |_| FaultKind::Reset { target });
}

/// Sets a drill of three members with this network delay.
fn short_drill(plan: &mut Plan, delay_us: u64, kind: impl Fn(&mut Entropy) -> FaultKind) {
    cluster_without_faults(plan, 3);
    failover::drill(plan, kind);
    plan.network.delay_us = delay_us;
}

pub(super) fn leader_kills(plan: &mut Plan) {
    let target = Target::Leader;
    short_drill(plan, 1_000, |_| FaultKind::Kill { target });
}

pub(super) fn transfers(plan: &mut Plan) {
    short_drill(plan, 15_000, |entropy| FaultKind::MoveLeader {
        to: draw::index(3, entropy),
    });
}

pub(super) fn concurrent_transfers(plan: &mut Plan) {
    transfers(plan);
    plan.failover.has_concurrent_transfers = true;
}

/// Isolates single members until they lose their leader, while their clients wait for writes.
pub(super) fn cancelled_writes(plan: &mut Plan) {
    short_drill(plan, 1_000, |entropy| FaultKind::Isolate {
        target: Target::Member(draw::index(3, entropy)),
        inbound: true,
        outbound: true,
        hold: false,
    });
    plan.faults.iter_mut().for_each(|one| one.for_ms = 2_500);
    (plan.failover.is_drill, plan.failover.has_cancelled_writes) = (false, true);
}

/// Disables envelopes, so that the state machine applies each duplicate in the log.
pub(super) fn one_old_member(plan: &mut Plan) {
    plan.failover.old_members = 1;
}

/// Makes members miss so many entries that they need a snapshot, while clients watch through them.
fn watches_across_snapshots(plan: &mut Plan) {
    many_watchers(plan);
    three_members_without_faults(plan);
    plan.cluster.snapshot_count = 5;
    plan.cluster.catchup_entries = 0;
    let cut = |members: usize, entropy: &mut Entropy| isolate(any_member(members, entropy));
    inject_frequent_faults(plan, 1200, 1500, cut);
    for (number, watcher) in plan.watchers.iter_mut().enumerate() {
        watcher.slow_us = 20;
        watcher.keep_ms = 5000;
        watcher.start = (number % 2 == 0).then_some(-2);
    }
}

/// Adds watchers of all kinds, including slow ones, on streams with small windows.
pub(super) fn many_watchers(plan: &mut Plan) {
    let mut entropy = bias_entropy(plan);
    plan.cluster.watch = WatchLimits {
        window_bytes: draw::log_uniform(256, 4096, &mut entropy),
        catchup_revisions: draw::usize(draw::log_uniform(1, 16, &mut entropy)),
        fragment_bytes: draw::usize(draw::log_uniform(128, 1024, &mut entropy)),
    };
    plan.cluster.progress_ms = 100;
    let starts = [None, Some(0), Some(-20), Some(-3), Some(6)];
    plan.watchers = (0..6)
        .map(|number| WatcherPlan {
            start: starts[number % starts.len()],
            resumes: number % 2 == 0,
            slow_us: draw::log_uniform(100, 400_000, &mut entropy),
            keep_ms: draw::log_uniform(300, 6000, &mut entropy),
            fragment: number % 3 != 0,
            cancels: number % 3 == 1,
            no_put: number == 4,
            no_delete: number == 5,
            ..watcher()
        })
        .collect();
    busy(plan, 4, 300, |entropy| {
        let key = entropy.below(12);
        match entropy.below(8) {
            0 => ClientAction::Delete { key },
            1 => ClientAction::DeleteRange {
                from: key,
                to: key + 4,
            },
            2 => ClientAction::Txn {
                keys: vec![key, key + 1, key + 2],
            },
            _ => ClientAction::Put {
                key,
                bytes: 1 + entropy.below(200),
            },
        }
    });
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

/// Returns a watcher of all keys that reads without delay and does not stop.
fn watcher() -> WatcherPlan {
    WatcherPlan {
        from: 0,
        to: 40,
        start: None,
        resumes: true,
        prev_kv: true,
        no_put: false,
        no_delete: false,
        progress: true,
        slow_us: 20,
        keep_ms: 60_000,
        fragment: false,
        cancels: false,
        requires_leader: false,
        scope: WatchScope::Keys,
        more: Vec::new(),
        mixes_ids: false,
        user: None,
        swaps_ms: 0,
    }
}

/// Slows down compactions, and crashes members during them.
pub(super) fn slow_compactions(plan: &mut Plan) {
    plan.cluster.compaction_slice = 1;
    plan.cluster.batch_ms = 5;
    busy(plan, 4, 300, |entropy| {
        let key = entropy.below(40);
        match entropy.below(20) {
            0 => ClientAction::Compact {
                back: entropy.below(10).cast_signed(),
            },
            1..3 => ClientAction::Delete { key },
            3..6 => ClientAction::Range {
                from: 0,
                to: 40,
                back: entropy.below(60).cast_signed(),
            },
            _ => ClientAction::Put { key, bytes: 10 },
        }
    });
    frequent_crashes(plan, 1000);
}

fn frequent_crashes(plan: &mut Plan, mean_ms: u64) {
    inject_frequent_faults(plan, mean_ms, 600, |members, entropy| {
        let target = any_member(members, entropy);
        match entropy.one_in(2) {
            true => FaultKind::Kill { target },
            false => FaultKind::PowerCut { target },
        }
    });
}

/// Isolates single members for a long time, with streams that require a leader.
pub(super) fn isolated_single_members(plan: &mut Plan) {
    watches_across_snapshots(plan);
    plan.cluster.heartbeat_ms = 20;
    plan.cluster.election_ms = 200;
    for fault in &mut plan.faults {
        fault.for_ms = 3000;
    }
    for watcher in &mut plan.watchers {
        watcher.requires_leader = true;
    }
}

/// Uses short leases while leadership moves often.
pub(super) fn short_leases_during_transfers(plan: &mut Plan) {
    short_leases(plan);
    plan.cluster.checkpoints = u64::MAX;
    inject_frequent_faults(plan, 1500, 10, |members, entropy| FaultKind::MoveLeader {
        to: draw::index(members, entropy),
    });
}

/// Uses short leases that are renewed, or not, shortly before they expire, on a slow network.
pub(super) fn short_leases(plan: &mut Plan) {
    three_members_without_faults(plan);
    plan.cluster.heartbeat_ms = 20;
    plan.cluster.election_ms = 200;
    plan.network.delay_us = 5_000;
    plan.network.jitter_us = 40_000;
    plan.network.client_loss_ppm = 0;
    plan.timeout_ms = 4000;
    busy(plan, 8, 200, |entropy| {
        ClientAction::Lease(lease_step(entropy))
    });
}

/// Draws a step of a client that may renew its leases.
fn lease_step(entropy: &mut Entropy) -> LeaseStep {
    let pick = entropy.below(8);
    match entropy.below(16) {
        0..4 => LeaseStep::Grant {
            ttl: 1 + entropy.below(3).cast_signed(),
            naming: match entropy.one_in(4) {
                true => LeaseIdSource::Again { pick },
                false => LeaseIdSource::Fresh,
            },
        },
        4..12 => LeaseStep::KeepAlive { pick },
        12 => LeaseStep::TimeToLive { pick, keys: true },
        _ => LeaseStep::Put {
            key: entropy.below(10),
            pick,
            bytes: 5,
        },
    }
}

/// Uses leases that are never renewed, while leadership moves more often than a TTL passes. With
/// each change, a lease may regain the time since its last checkpoint, at most three eighths of the
/// TTL, and the duration of the change. Of eight seconds, these are at most about five per change,
/// so the leases still expire.
pub(super) fn unrenewed_leases_during_transfers(plan: &mut Plan) {
    const TTL: i64 = 8;
    short_leases(plan);
    plan.cluster.checkpoints = u64::MAX;
    let network = &mut plan.network;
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

/// Starts and cancels downgrades.
pub(super) fn downgrades(plan: &mut Plan) {
    plan.timeout_ms = 300;
    let members = plan.cluster.members;
    busy(plan, 2, 60, |entropy| {
        ClientAction::Maintenance(MaintenanceStep::Downgrade {
            member: draw::index(members, entropy),
            begins: entropy.below(3) < 2,
        })
    });
}

fn space_step(entropy: &mut Entropy) -> ClientAction {
    let key = entropy.below(12);
    match entropy.below(12) {
        0 | 1 => ClientAction::Delete { key },
        2 => ClientAction::DeleteRange { from: 0, to: 12 },
        3 => ClientAction::Compact { back: 1 },
        _ => ClientAction::Put {
            key,
            bytes: 500 + entropy.below(1000),
        },
    }
}

/// Sets a small quota, with many writes and deletions.
pub(super) fn small_quota(plan: &mut Plan) {
    let mut entropy = Entropy::from_seed(plan.seed).fork("guide of space");
    plan.cluster.members = 3;
    plan.clocks.resize(3, ClockPlan::EXACT);
    plan.core = draw::subset(3, 2, &mut entropy);
    plan.faults.clear();
    plan.membership = MembershipPlan::default();
    plan.cluster.maintenance = MaintenancePlan {
        quota_bytes: 30_000,
        ..MaintenancePlan::default()
    };
    let steps = 300;
    let pause_us = (plan.faults_ms * 1000 / steps).max(2);
    let script = |_| {
        let step = |_| ClientStep {
            wait_us: entropy.below(pause_us),
            what: space_step(&mut entropy),
        };
        (0..steps).map(step).collect()
    };
    plan.clients = (0..4).map(script).collect();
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
pub(super) fn defragmentation_after_deletions(plan: &mut Plan) {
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

/// Creates and cancels watches on the streams of slow clients.
pub(super) fn blocked_streams(plan: &mut Plan) {
    many_watchers(plan);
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

/// Makes every second membership change invalid.
pub(super) fn invalid_changes(plan: &mut Plan) {
    many_learners(plan);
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
        let nth = draw::usize(entropy.below(64));
        step.what = MemberChange::Move { nth };
    }
    inject_frequent_faults(plan, 2_000, 300, |members, entropy| FaultKind::Reset {
        target: any_member(members, entropy),
    });
}

/// Gives members very low limits for concurrent calls, and adds clients that send requests in
/// bursts.
pub(super) fn overload_with_bursts(plan: &mut Plan) {
    let mut entropy = Entropy::from_seed(plan.seed).fork("guide of room");
    if plan.cluster.members == 1 {
        // A cluster with one member forwards no calls.
        plan.cluster.members = 3;
        plan.clocks.resize(3, ClockPlan::EXACT);
        plan.core = draw::subset(3, 2, &mut entropy);
    }
    overload::flood(plan, &mut entropy);
    plan.overload = OverloadPlan {
        calls_max: draw::usize(entropy.between(2, 4)),
        vital_max: 64,
        ..OverloadPlan::default()
    };
    plan.faults.clear();
    plan.membership = MembershipPlan::default();
}

/// Adds a circumstance to a plan.
fn add(plan: &mut Plan, circumstance: fn(&mut Plan, &mut Entropy)) {
    circumstance(plan, &mut bias_entropy(plan));
    plan.faults.sort_by_key(|fault| fault.at_ms);
}

/// Removes all faults and changes, and makes network and disks fast.
fn quiet(plan: &mut Plan) {
    plan.faults.clear();
    plan.membership = MembershipPlan::default();
    plan.network.delay_us = plan.network.delay_us.min(1_000);
    add(plan, add_quiet_spells);
    plan.circumstances.silences.clear();
}

/// Adds many watchers, which all use the API layer.
pub(super) fn queued_watches(plan: &mut Plan) {
    many_watchers(plan);
    api(plan);
    plan.api.iter_mut().for_each(|api| api.watchers = u64::MAX);
}

/// Kills members often, while all clients connect through the gateway.
pub(super) fn gateway(plan: &mut Plan) {
    lost_members(plan);
    plan.proxy = ProxyPlan {
        gateway: u64::MAX,
        ..ProxyPlan::default()
    };
}

/// Same as [`proxied`], and kills members often.
pub(super) fn lost_members(plan: &mut Plan) {
    proxied(plan);
    inject_frequent_faults(plan, 2_000, 1_000, |members, entropy| FaultKind::Kill {
        target: any_member(members, entropy),
    });
}

/// Connects all clients through the proxy, and makes their reads serializable.
pub(super) fn proxied(plan: &mut Plan) {
    plan.membership = MembershipPlan::default();
    plan.overload = OverloadPlan::default();
    for step in plan.clients.iter_mut().flatten() {
        if let ClientAction::User(_) = step.what {
            step.what = ClientAction::Get {
                key: 1,
                serializable: true,
            };
        }
        if let ClientAction::Get { serializable, .. } = &mut step.what {
            *serializable = true;
        }
    }
    plan.proxy = ProxyPlan {
        clients: u64::MAX,
        watchers: u64::MAX,
        gateway: 0,
    };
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

/// Makes most requests authenticated, with frequent changes of users and roles.
pub(super) fn users(plan: &mut Plan) {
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

/// Lets users with rights send requests during a rolling upgrade from a version without users.
pub(super) fn users_during_an_upgrade(plan: &mut Plan) {
    add(plan, users::add_users);
    add(plan, rolling::add_rolling_change);
    plan.cluster.writers = u64::MAX;
    if let Some(rolling) = &mut plan.circumstances.rolling {
        rolling.old_level = 0;
    }
}

/// Same as [`quiet`], and adds a voter after the cluster has settled.
pub(super) fn quiet_addition(plan: &mut Plan) {
    quiet(plan);
    plan.proxy = ProxyPlan::default();
    plan.restore_majority = None;
    plan.membership = MembershipPlan {
        clocks: vec![plan.clocks[0].clone(); 2],
        strict: true,
        learners_max: 1,
        health_ms: 100,
        steps: vec![MemberStep {
            at_ms: 10_000,
            what: MemberChange::Add { learner: false },
        }],
        ..MembershipPlan::default()
    };
}

/// Same as [`quiet`], with watches that catch up by one revision at a time.
pub(super) fn quiet_catch_up(plan: &mut Plan) {
    many_watchers(plan);
    plan.cluster.watch.catchup_revisions = 1;
    quiet(plan);
}

/// Same as [`quiet`], with so few requests that the links between followers are idle.
pub(super) fn idle_links(plan: &mut Plan) {
    plan.clients.truncate(1);
    plan.clients[0].truncate(10);
    quiet(plan);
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

/// Adds a continuous backup.
pub(super) fn backups(plan: &mut Plan) {
    let entropy = &mut Entropy::from_seed(plan.seed).fork("backup");
    plan.backup = Some(crate::plan::backup::BackupPlan::any(
        plan.faults_ms,
        entropy,
    ));
}

/// Adds the API layer, as a third of the regular plans do.
pub(super) fn api(plan: &mut Plan) {
    crate::plan::api::add(plan, &mut Entropy::from_seed(plan.seed).fork("api"));
}

/// Lets one voter differ from the others at the end.
pub(super) fn divergence(plan: &mut Plan) {
    plan.circumstances.divergence = Some(false);
}
