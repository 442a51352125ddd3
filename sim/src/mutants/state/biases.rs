//! Biases for bugs in the replicated state. Without the planted bug, they break no guarantee.

use fated_core::kernel::Entropy;

use crate::{
    mutants::inject_frequent_faults,
    plan::{
        ClockPlan, Plan, WatchLimits, draw,
        faults::{Fault, FaultKind, Target},
        membership::MembershipPlan,
        script::{
            ClientAction, ClientStep, LargeTxnStep, LeaseIdSource, LeaseStep, MaintenanceStep,
            TxnStepOp,
        },
        watching::{WatchPlan, WatchScope, WatcherPlan},
    },
};

fn bias_entropy(plan: &Plan) -> Entropy {
    Entropy::from_seed(plan.seed).fork("guide of state")
}

/// Sets a cluster of three without faults, so that one member may be missing.
fn three_members_without_faults(plan: &mut Plan) {
    plan.cluster.members = 3;
    plan.clocks.resize(3, ClockPlan::EXACT);
    plan.core = draw::subset(3, 2, &mut bias_entropy(plan));
    plan.faults.clear();
    plan.membership = MembershipPlan::default();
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

/// Adds a second watch of the same keys to each stream. Only one of the two requests `prev_kv`.
pub fn duplicate_watches_per_stream(plan: &mut Plan) {
    many_watchers(plan);
    for watcher in &mut plan.watchers {
        watcher.fragment = false;
        let [first] = &watcher.watches()[..] else {
            unreachable!("the bias gives each stream one watch");
        };
        watcher.more = vec![WatchPlan {
            prev_kv: !first.prev_kv,
            ..first.clone()
        }];
    }
}

/// Adds watchers of all kinds, including slow ones, on streams with small windows.
pub fn many_watchers(plan: &mut Plan) {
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

/// Makes members miss so many entries that they need a snapshot, while clients watch through them.
pub fn snapshots(plan: &mut Plan) {
    many_watchers(plan);
    three_members_without_faults(plan);
    plan.cluster.snapshot_count = 5;
    plan.cluster.catchup_entries = 0;
    let cut = |members: usize, entropy: &mut Entropy| FaultKind::Isolate {
        target: Target::Member(draw::index(members, entropy)),
        inbound: true,
        outbound: true,
        hold: false,
    };
    inject_frequent_faults(plan, 1200, 1500, cut);
    for (number, watcher) in plan.watchers.iter_mut().enumerate() {
        watcher.slow_us = 20;
        watcher.keep_ms = 5000;
        watcher.start = (number % 2 == 0).then_some(-2);
    }
}

/// Isolates single members for a long time, with streams that require a leader.
pub fn isolated_single_members(plan: &mut Plan) {
    snapshots(plan);
    plan.cluster.heartbeat_ms = 20;
    plan.cluster.election_ms = 200;
    for fault in &mut plan.faults {
        fault.for_ms = 3000;
    }
    for watcher in &mut plan.watchers {
        watcher.requires_leader = true;
    }
}

/// Makes members miss many entries, and defragments their stores often.
pub fn snapshots_during_defragmentation(plan: &mut Plan) {
    snapshots(plan);
    plan.timeout_ms = 300;
    plan.disks.sync_us = 5000;
    busy(plan, 5, 300, |entropy| match entropy.below(3) {
        0 => ClientAction::Maintenance(MaintenanceStep::Defragment {
            member: draw::index(3, entropy),
        }),
        _ => ClientAction::Put {
            key: entropy.below(10),
            bytes: 10,
        },
    });
}

/// Starts and cancels downgrades.
pub fn downgrades(plan: &mut Plan) {
    plan.timeout_ms = 300;
    let members = plan.cluster.members;
    busy(plan, 2, 60, |entropy| {
        ClientAction::Maintenance(MaintenanceStep::Downgrade {
            member: draw::index(members, entropy),
            begins: entropy.below(3) < 2,
        })
    });
}

/// Defragments stores on LMDB repeatedly, while a few records change often.
pub fn frequent_defragmentation(plan: &mut Plan) {
    three_members_without_faults(plan);
    plan.disks.lmdb = true;
    busy(plan, 4, 400, |entropy| match entropy.below(20) {
        0 => ClientAction::Maintenance(MaintenanceStep::Defragment {
            member: draw::index(3, entropy),
        }),
        _ => ClientAction::Put {
            key: entropy.below(30),
            bytes: 1 + entropy.below(300),
        },
    });
}

/// Deletes keys and compacts up to the last deletions, with slow watchers that start there.
pub fn tombstones(plan: &mut Plan) {
    many_watchers(plan);
    for watcher in &mut plan.watchers {
        watcher.resumes = true;
        watcher.no_delete = false;
        watcher.keep_ms = 60_000;
    }
    let back = plan.seed.cast_signed() % 4;
    busy(plan, 2, 500, |entropy| {
        let key = entropy.below(4);
        match entropy.below(10) {
            0..4 => ClientAction::Put { key, bytes: 40 },
            4..9 => ClientAction::Delete { key },
            _ => ClientAction::Compact { back },
        }
    });
}

/// Makes one client delete a key and compact up to that revision, while members crash often.
pub fn compacted_deletions_and_crashes(plan: &mut Plan) {
    plan.cluster.compaction_slice = 50;
    plan.cluster.batch_ms = 5;
    let mut steps = Vec::new();
    for _ in 0..250 {
        for what in [
            ClientAction::Put { key: 1, bytes: 10 },
            ClientAction::Delete { key: 1 },
            ClientAction::Compact { back: 0 },
        ] {
            let wait_us = plan.faults_ms * 1000 / 750;
            steps.push(ClientStep { wait_us, what });
        }
    }
    plan.clients = vec![steps];
    frequent_crashes(plan, 300);
}

/// Slows down compactions, and crashes members during them.
pub fn slow_compactions(plan: &mut Plan) {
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
        let target = Target::Member(draw::index(members, entropy));
        match entropy.one_in(2) {
            true => FaultKind::Kill { target },
            false => FaultKind::PowerCut { target },
        }
    });
}

fn reads_and_writes(plan: &mut Plan) {
    busy(plan, 8, 300, |entropy| {
        let key = entropy.below(3);
        match entropy.one_in(2) {
            true => ClientAction::Put { key, bytes: 10 },
            false => ClientAction::Get {
                key,
                serializable: false,
            },
        }
    });
    plan.network.client_loss_ppm = 0;
    plan.timeout_ms = 6000;
}

/// Pauses or isolates leaders while others lead.
pub fn deposed_leaders(plan: &mut Plan) {
    three_members_without_faults(plan);
    reads_and_writes(plan);
    plan.timeout_ms = 2000;
    let longest_ms = 4 * plan.cluster.election_ms;
    inject_frequent_faults(plan, 1500, longest_ms, |_, entropy| {
        let target = Target::Leader;
        match entropy.one_in(2) {
            true => FaultKind::Pause { target },
            false => FaultKind::Isolate {
                target,
                inbound: true,
                outbound: true,
                hold: true,
            },
        }
    });
}

/// Crashes members that then have many entries to replay.
pub fn replays(plan: &mut Plan) {
    three_members_without_faults(plan);
    reads_and_writes(plan);
    plan.timeout_ms = 500;
    plan.cluster.batch_ms = 200;
    plan.cluster.batch_operations = 1000;
    frequent_crashes(plan, 700);
}

/// Reads at future revisions.
pub fn future_reads(plan: &mut Plan) {
    busy(plan, 4, 300, |entropy| match entropy.below(4) {
        0 => ClientAction::Range {
            from: 0,
            to: 10,
            back: -entropy.between(1, 100).cast_signed(),
        },
        _ => ClientAction::Put {
            key: entropy.below(10),
            bytes: 5,
        },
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

/// Uses short leases that are renewed, or not, shortly before they expire, on a slow network.
pub fn short_leases(plan: &mut Plan) {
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

/// Uses short leases through members that restart before a leader with a slow disk has responded.
pub fn quick_restarts(plan: &mut Plan) {
    short_leases(plan);
    (plan.network.delay_us, plan.network.jitter_us) = (500, 500);
    // The leader's writes outlast a restart, but rarely put it so far behind that it steps down.
    (plan.cluster.heartbeat_ms, plan.cluster.election_ms) = (60, 660);
    plan.disks.sync_us = 400;
    inject_frequent_faults(plan, 300, 30, |members, entropy| FaultKind::Kill {
        target: Target::Member(draw::index(members, entropy)),
    });
    let slow = FaultKind::SlowDisk {
        target: Target::Leader,
        times: 100,
    };
    let slow = (0..plan.faults_ms / 1000).map(|second| Fault {
        at_ms: second * 1000,
        for_ms: 900,
        kind: slow.clone(),
    });
    plan.faults.extend(slow);
    plan.faults.sort_by_key(|fault| fault.at_ms);
}

/// Grants many leases whose ids the members generate, and restarts members with a clock that was
/// set back to a time when they generated earlier ids.
pub fn clocks_set_back(plan: &mut Plan) {
    three_members_without_faults(plan);
    plan.network.client_loss_ppm = 0;
    plan.timeout_ms = 4000;
    busy(plan, 8, 300, |entropy| match entropy.one_in(8) {
        true => ClientAction::Lease(lease_step(entropy)),
        false => ClientAction::Lease(LeaseStep::Grant {
            ttl: 20,
            naming: LeaseIdSource::Cluster,
        }),
    });
    let mut entropy = bias_entropy(plan).fork("clocks");
    for second in 1..plan.faults_ms / 1000 {
        let member = draw::index(3, &mut entropy);
        let target = Target::Member(member);
        let ms = -entropy.between(500, 5000).cast_signed();
        for kind in [
            FaultKind::WallJump { member, ms },
            FaultKind::Kill { target },
        ] {
            plan.faults.push(Fault {
                at_ms: second * 1000,
                for_ms: 20,
                kind,
            });
        }
    }
}

/// Uses short leases while leadership moves often.
pub fn short_leases_during_transfers(plan: &mut Plan) {
    short_leases(plan);
    plan.cluster.checkpoints = u64::MAX;
    inject_frequent_faults(plan, 1500, 10, |members, entropy| FaultKind::MoveLeader {
        to: draw::index(members, entropy),
    });
}

/// Uses leases that are never renewed, while leadership moves more often than a TTL passes. With
/// each change, a lease may regain the time since its last checkpoint, at most three eighths of the
/// TTL, and the duration of the change. Of eight seconds, these are at most about five per change,
/// so the leases still expire.
pub fn unrenewed_leases_during_transfers(plan: &mut Plan) {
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

/// Attaches many keys to leases, and writes them again with their value and lease unchanged.
pub fn unchanged_rewrites_of_leased_keys(plan: &mut Plan) {
    busy(plan, 4, 300, |entropy| {
        let key = entropy.below(4);
        match entropy.below(4) {
            0 => ClientAction::Lease(lease_step(entropy)),
            1 => ClientAction::Lease(LeaseStep::Put {
                key,
                pick: entropy.below(8),
                bytes: 5,
            }),
            2 => ClientAction::Get {
                key,
                serializable: false,
            },
            _ => ClientAction::Wide(LargeTxnStep {
                compare: Vec::new(),
                success: vec![TxnStepOp::Touch { key }],
                failure: Vec::new(),
            }),
        }
    });
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::{
    frequent_defragmentation as rewritten, many_watchers as watched,
    snapshots_during_defragmentation as rewritten_snapshots,
};
