//! Sizes and durations that reach the fixed limits of members.

use fated_core::kernel::Entropy;

use crate::plan::{
    Plan, draw,
    faults::{Fault, FaultKind, Target},
    script::{ClientAction, ClientStep, LeaseIdSource, LeaseStep},
};

/// Name of the limit on the expiries per second after a change of leader.
pub const EXPIRY_RATE: &str = "lease expiries_per_second";
/// Name of the time without an acknowledgement after which a snapshot transfer is aborted.
pub const TRANSFER_TIMEOUT_MS: &str = "snapshot timeout_ms";

/// Name of the memory for large watch responses. A stream waits while slow ones hold all of it.
pub const LARGE_EVENTS_BYTES: &str = "watch large_bytes";

/// Name of the number of keys above which transactions and deletions are paced.
pub const PACED_KEYS: &str = "pacing cheap_keys";

/// Largest container that a value fills. Larger values would slow down the run.
const CONTAINER_BYTES_MAX: u64 = 20 << 10;
/// Upper bound on the bytes that a container needs in addition to the value.
const OVERHEAD_BYTES_MAX: u64 = 200;

/// Limits that a run would not reach otherwise, with the range from which each is drawn.
const INTERNAL_SIZES: &[(&str, u64, u64)] = &[
    ("index node_items", 4, 16),
    ("id slots", 16, 16),
    ("table leaf_pairs", 4, 16),
    ("history scanned_max", 4, 64),
    ("ranked spare_candidates", 1, 4),
    ("read batch_records", 1, 8),
    ("hash slice_bytes", 1 << 10, 16 << 10),
    ("stream block_bytes", 256, 4 << 10),
    ("page lists", 1, 2),
    ("tokens per_entry", 1, 2),
    ("watch small_events", 1, 4),
    ("watch step_visits", 1, 32),
    ("watch shared_bytes", 256, 2 << 10),
    ("watch piece_bytes", 64, 2 << 10),
    ("records per_yield", 1, 8),
    ("PROXY_CACHE_RESPONSES_MAX", 1, 8),
    ("PROXY_CACHE_BYTES_MAX", 2 << 10, 64 << 10),
    ("PROXY_WRITES_MAX", 1, 4),
    ("STREAM_WINDOW_BYTES", 512, 8 << 10),
    ("apply slice_keys", 1, 6),
    ("apply checkpoint_entries", 8, 64),
    ("slice visits", 1, 4),
    ("range chunk_bytes", 64, 4 << 10),
    ("watch previous_bytes", 16, 4 << 10),
    ("ended calls_spare", 1, 2),
    ("LARGE_REQUEST_BYTES", 8, 64),
    ("ranked keys_max", 1, 32),
    ("copied bytes_min", 1, 256),
    ("history small_bytes", 16, 4 << 10),
    ("history part_bytes", 16, 4 << 10),
    ("key weight_bytes", 2, 64),
    ("walk key_bytes", 4, 256),
    ("apply result_bytes", 32, 4 << 10),
    ("range step_bytes", 16, 4 << 10),
    ("step short_items", 1, 8),
    ("forward probe_calls", 2, 8),
    ("integrity hashes", 64, 512),
    ("integrity reports", 8, 64),
    ("range short_keys", 1, 2),
    ("txn step_records", 1, 8),
    ("txn long_max", 1, 2),
    ("lease promotions", 1, 2),
    ("txn step_visits", 1, 8),
    ("history worker_records", 1, 3),
    ("proxy resuming_watches", 1, 4),
    ("cache ring_bytes", 512, 32 << 10),
    ("prefixes keys", 2, 32),
    ("restore batch_operations", 2, 64),
    ("restore uncompacted", 16, 256),
    ("range copied_bytes", 16, 1 << 10),
    ("range long_keys", 1, 8),
    ("compaction walks", 1, 4),
    ("hash records", 8, 512),
    ("hash kept", 1, 2),
    ("history busy_reads", 1, 4),
    ("tokens revocations", 2, 4),
    ("proxy key_bytes", 4, 64),
    ("v2 page_items", 2, 8),
    ("v2 lookups", 2, 16),
    ("login cache_entries", 1, 4),
    ("unsent part_bytes", 16, 1 << 10),
    ("watch worker_values", 1, 2),
];

fn set_bound(plan: &mut Plan, name: &str, value: u64) {
    plan.overload.bounds.insert(name.to_owned(), value);
}

/// Lowers the sizes of pages, batches and pieces, and the limits of the proxy. Plans with the limits of
/// production keep them, so that some seeds run exactly those.
pub fn lower_internal_sizes(plan: &mut Plan, entropy: &mut Entropy) {
    if plan.overload.is_off() {
        return;
    }
    // A low limit can keep a run from reaching another one, so some plans lower only half of them.
    let lowers_all = entropy.one_in(2);
    for (name, least, most) in INTERNAL_SIZES {
        if lowers_all || entropy.one_in(2) {
            set_bound(plan, name, draw::log_uniform(*least, *most, entropy));
        }
    }
    if entropy.one_in(4) {
        let bytes = draw::log_uniform(1 << 10, 16 << 10, entropy);
        set_bound(plan, LARGE_EVENTS_BYTES, bytes);
    }
    // Only its size then truncates the log.
    if (plan.overload.bounds.get("LOG_BYTES_MAX")).is_some_and(|bytes| *bytes < 16 << 10) {
        (plan.cluster.snapshot_count, plan.cluster.catchup_entries) = (10_000, 5_000);
    }
}

/// Lowers the limit on the bytes that a leader has appended and not committed, and adds clients
/// whose puts exceed it together.
pub fn limit_uncommitted_bytes(plan: &mut Plan, entropy: &mut Entropy) {
    let bytes = draw::log_uniform(2 << 10, 32 << 10, entropy);
    set_bound(plan, "UNCOMMITTED_BYTES_MAX", bytes);
    let put = ClientStep {
        wait_us: plan.faults_ms * 1000 / 8,
        what: ClientAction::Put {
            key: 0,
            bytes: bytes / 2,
        },
    };
    plan.clients.extend(vec![vec![put; 4]; 3]);
}

/// Lets a few transactions fill the backlog of costly requests, unless limits are as in production.
pub fn pace_reads(plan: &mut Plan, entropy: &mut Entropy) {
    if !plan.overload.is_off() {
        set_bound(plan, PACED_KEYS, draw::log_uniform(1, 16, entropy));
        let nanos = entropy.between(1, 8) * 1_000_000;
        set_bound(plan, "pacing nanos_per_key", nanos);
        set_bound(plan, "txn busy_records", entropy.between(1, 16));
    }
}

/// Adds a client that grants more leases than a new leader lets expire in a second, and kills the
/// leader while they exist.
pub fn add_many_leases(plan: &mut Plan, entropy: &mut Entropy) {
    let rate = entropy.between(6, 16);
    set_bound(plan, EXPIRY_RATE, rate);
    set_bound(plan, "lease checkpoints_per_second", entropy.between(1, 16));
    let start_ms = entropy.below(plan.faults_ms / 2);
    let mut grant = |wait_us| ClientStep {
        wait_us,
        what: ClientAction::Lease(LeaseStep::Grant {
            ttl: [6, 6, 7, 10][draw::index(4, entropy)],
            naming: LeaseIdSource::Fresh,
        }),
    };
    // A client does not wait before its first step.
    let mut steps = vec![grant(0), grant(start_ms * 1000)];
    steps.extend((0..5 * rate).map(|_| grant(0)));
    plan.clients.push(steps);
    plan.faults.push(Fault {
        at_ms: start_ms + entropy.between(2_000, 5_000),
        for_ms: 500,
        kind: FaultKind::Kill {
            target: Target::Leader,
        },
    });
}

/// Adds a client whose values are about as large as a segment, a message or another container.
pub fn fill_containers(plan: &mut Plan, entropy: &mut Entropy) {
    let (cluster, overload) = (&plan.cluster, &plan.overload);
    let mut containers = vec![
        cluster.segment_bytes,
        cluster.segment_bytes - 512,
        2 * cluster.segment_bytes,
        cluster.append_bytes as u64,
        cluster.watch.fragment_bytes as u64,
        cluster.watch.window_bytes,
        overload.request_bytes_max as u64,
        overload.part_bytes as u64,
        4096,
    ];
    let is_size = |(name, _): &(&String, &u64)| name.to_lowercase().contains("bytes");
    containers.extend(
        overload
            .bounds
            .iter()
            .filter(is_size)
            .map(|(_, bytes)| *bytes),
    );
    containers.retain(|bytes| (OVERHEAD_BYTES_MAX..=CONTAINER_BYTES_MAX).contains(bytes));
    let count = 40;
    let step = |_| {
        let container = containers[draw::index(containers.len(), entropy)];
        ClientStep {
            wait_us: entropy.below(plan.faults_ms * 2000 / count),
            what: ClientAction::Put {
                key: entropy.below(4),
                bytes: container - entropy.below(OVERHEAD_BYTES_MAX),
            },
        }
    };
    let steps = (0..count).map(step).collect();
    plan.clients.push(steps);
}

/// Lets snapshot transfers last longer than their timeout, by a slow disk of the receiver.
pub fn prolong_transfers(plan: &mut Plan, entropy: &mut Entropy) {
    if plan.cluster.members == 1 || plan.network.is_long() {
        return;
    }
    set_bound(plan, TRANSFER_TIMEOUT_MS, 2_000);
    // After its snapshot, the member must receive the log faster than clients write.
    plan.overload.bounds.remove("INFLIGHT_APPENDS_MAX");
    set_bound(plan, "SNAPSHOT_CHUNK_BYTES", 1 << 10);
    plan.cluster.snapshot_count = plan.cluster.snapshot_count.min(10);
    plan.cluster.catchup_entries = plan.cluster.catchup_entries.min(5);
    // One step of the slow disk takes about a fifth of a second.
    let times = (50_000 / plan.disks.sync_us).max(2);
    for at_ms in [10_000, 35_000] {
        let target = Target::Member(draw::index(plan.cluster.members, entropy));
        plan.faults.extend([
            Fault::new(at_ms, 4_000, FaultKind::Kill { target }),
            Fault::new(at_ms + 3_000, 12_000, FaultKind::SlowDisk { target, times }),
        ]);
    }
}
