//! Planted bugs in the proxy and the gateway.

use super::{
    Check::{self, Holds},
    PlantedBug, biased, inject_frequent_faults, planted,
    state::biases,
};
use crate::plan::{
    Plan, draw,
    faults::{FaultKind, Target},
    membership::MembershipPlan,
    overload::OverloadPlan,
    proxy::ProxyPlan,
    script::ClientAction,
};

const OWN_WRITES: Check = Holds("what was written through a proxy is read there");
const FINDS: Check = Holds("a gateway leads to whoever serves");
const ONCE: Check = Holds("Committed");
const UNIQUE: Check = Holds("WatchUnique");
const ATOMIC: Check = Holds("WatchAtomic");
const RELIABLE: Check = Holds("WatchReliable");
const RESUMABLE: Check = Holds("WatchResumable");

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    biased(
        planted(
            "gateway-never-looks-again",
            "permanently excluded endpoints",
            "A gateway never retries a member that failed once.",
            &[FINDS],
        ),
        gateway,
    ),
    biased(
        planted(
            "proxy-forgets-its-own-writes",
            "missing cache invalidation",
            "A serializable read returns the value from before the preceding write.",
            &[OWN_WRITES],
        ),
        proxied,
    ),
    biased(
        planted(
            "proxy-repeats-a-write",
            "retries of etcd's Java client",
            "A write whose connection broke is sent to another member as well.",
            &[ONCE],
        ),
        lost_members,
    ),
    biased(
        planted(
            "proxy-shows-events-twice",
            "coalesced watches",
            "A coalesced watch receives events twice.",
            &[UNIQUE, RESUMABLE],
        ),
        lost_members,
    ),
    biased(
        planted(
            "proxy-resumes-a-watch-too-late",
            "revision off by one",
            "A watch that resumes on another member misses the next event.",
            &[RELIABLE, RESUMABLE],
        ),
        lost_members,
    ),
    biased(
        planted(
            "proxy-shows-a-part-as-the-whole",
            "fragments",
            "A fragmented response counts as delivered after its first fragment.",
            &[RELIABLE, RESUMABLE, ATOMIC, UNIQUE],
        ),
        fragmented_responses,
    ),
    biased(
        planted(
            "proxy-counts-watches-only-once",
            "watches created during a progress request",
            "The progress of a stream ignores watches created after the request.",
            &[Holds("WatchBookmarkable")],
        ),
        replaced_watches,
    ),
    biased(
        planted(
            "proxy-cancels-a-watch-at-the-compacted-revision",
            "coalesced watches at different revisions",
            "A compaction cancels a watch that has received everything before the compacted \
             revision.",
            &[Holds("WatchCompacted")],
        ),
        compacted_watches,
    ),
];

/// Connects all clients through the proxy, and makes their reads serializable.
fn proxied(plan: &mut Plan) {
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

/// Kills members often, while all clients connect through the gateway.
fn gateway(plan: &mut Plan) {
    lost_members(plan);
    plan.proxy = ProxyPlan {
        gateway: u64::MAX,
        ..ProxyPlan::default()
    };
}

/// Same as [`proxied`], and kills members often.
fn lost_members(plan: &mut Plan) {
    proxied(plan);
    inject_frequent_faults(plan, 2_000, 1_000, |members, entropy| FaultKind::Kill {
        target: Target::Member(draw::index(members, entropy)),
    });
}

/// Same as [`lost_members`], with fragmented watch responses.
fn fragmented_responses(plan: &mut Plan) {
    lost_members(plan);
    plan.cluster.watch.fragment_bytes = 128;
    for watcher in &mut plan.watchers {
        watcher.fragment = true;
    }
}

/// Replaces watches of a stream often, while clients often request progress notifications.
fn replaced_watches(plan: &mut Plan) {
    proxied(plan);
    for watcher in &mut plan.watchers {
        watcher.more = watcher.watches();
        watcher.more.truncate(4);
        watcher.keep_ms = 500;
        watcher.swaps_ms = 5;
    }
}

/// Starts many watches of one range a few revisions apart, and compacts up to those revisions while
/// members still read history for the first watch.
fn compacted_watches(plan: &mut Plan) {
    biases::tombstones(plan);
    proxied(plan);
    plan.cluster.watch.window_bytes = 256;
    plan.cluster.watch.catchup_revisions = 1;
    for (start, watcher) in (-8..).zip(&mut plan.watchers) {
        watcher.start = Some(start);
        watcher.resumes = false;
        watcher.fragment = false;
        watcher.slow_us = 200;
        watcher.keep_ms = 30;
    }
    for step in plan.clients.iter_mut().flatten() {
        step.wait_us = 10_000;
    }
    plan.operations_min = 0;
}
