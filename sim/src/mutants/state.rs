//! Planted bugs in the replicated state: revisions, watches, leases, reads and the application of
//! entries.

use super::{
    Check::{self, Asserts, Holds},
    PlantedBug, biased, planted,
};

pub mod biases;

const LINEARIZABLE: Check = Holds("Linearizable");
const COMMITTED: Check = Holds("Committed");
const SERIALIZABLE: Check = Holds("Serializable");
const ONE_STATE: Check = Holds("one state after one index");
const EQUAL: Check = Holds("healed members become equal");
const FILTER: Check = Holds("WatchFilter");
const ORDERED: Check = Holds("WatchOrdered");
const UNIQUE: Check = Holds("WatchUnique");
const ATOMIC: Check = Holds("WatchAtomic");
const BOOKMARK: Check = Holds("WatchBookmarkable");
const RESUMABLE: Check = Holds("WatchResumable");
const RELIABLE: Check = Holds("WatchReliable");
const PREV_KV: Check = Holds("WatchPrevKv");
const LIFETIME: Check = Holds("WatchLifetime");
const CHECKPOINTS: Check = Holds("only members with LeaseCheckpoint record leases");
const LEADER: Check = Holds("a stream that wants a leader ends without one");
const SERVES: Check = Holds("a healthy majority serves");
const CONVERGE: Check = Holds("a healed cluster serves");
const EARLY: Check = Holds("LeaseEarly");
const LATE: Check = Holds("LeaseLate");
const NO_HALT: Check = Holds("a member halts only for a fault of its own disk");
const LEASE_ANSWER: Check = Holds("LeaseAnswer");
const VERSION: Check = Holds("the version of the cluster follows its downgrade");

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    // Reads and application of entries.
    planted(
        "compare-at-propose",
        "compares evaluated early",
        "The compares of a transaction are decided when it is proposed.",
        &[LINEARIZABLE],
    ),
    planted(
        "else-runs-then",
        "synthetic",
        "A transaction whose compares fail runs its first branch.",
        &[LINEARIZABLE],
    ),
    planted(
        "compare-of-nothing-holds",
        "synthetic",
        "Every compare holds for a key that does not exist.",
        &[LINEARIZABLE],
    ),
    planted(
        "failed-txn-keeps-its-start",
        "nondeterministic apply",
        "A failed operation does not undo the earlier ones of its transaction.",
        &[LINEARIZABLE, COMMITTED],
    ),
    biased(
        planted(
            "answers-by-how-far-compaction-got",
            "nondeterministic apply, etcd 18667",
            "The readable revisions depend on the local progress of a compaction.",
            &[LINEARIZABLE, ONE_STATE],
        ),
        biases::slow_compactions,
    ),
    planted(
        "compacted-revision-served",
        "synthetic",
        "A read at a compacted revision succeeds.",
        &[LINEARIZABLE, SERIALIZABLE],
    ),
    biased(
        planted(
            "future-revision-served",
            "synthetic",
            "A read at a future revision succeeds.",
            &[LINEARIZABLE],
        ),
        biases::future_reads,
    ),
    planted(
        "count-of-now",
        "synthetic",
        "A count at an old revision counts the current keys.",
        &[SERIALIZABLE, LINEARIZABLE],
    ),
    planted(
        "keys-only-range-without-leases",
        "etcd 3.7",
        "A range without values leaves out the leases of its keys, too.",
        &[LINEARIZABLE, SERIALIZABLE],
    ),
    planted(
        "count-of-what-is-returned",
        "synthetic",
        "The count of a range ends at the limit.",
        &[LINEARIZABLE, SERIALIZABLE],
    ),
    planted(
        "more-at-the-exact-limit",
        "synthetic",
        "A range that fits its limit exactly sets `more`.",
        &[LINEARIZABLE, SERIALIZABLE],
    ),
    planted(
        "limit-before-sort",
        "synthetic",
        "The limit counts keys before they are sorted.",
        &[LINEARIZABLE, SERIALIZABLE],
    ),
    planted(
        "header-of-the-whole-batch",
        "synthetic",
        "A response has the last revision of its apply batch.",
        &[LINEARIZABLE],
    ),
    planted(
        "delete-in-several-revisions",
        "synthetic",
        "Each key of a range is deleted in a separate revision.",
        &[LINEARIZABLE],
    ),
    planted(
        "previous-pair-of-the-new-revision",
        "synthetic",
        "A put returns the new pair as `prev_kv`.",
        &[LINEARIZABLE],
    ),
    biased(
        planted(
            "ignore-value-ignored",
            "synthetic",
            "A put with `ignore_value` clears the value.",
            &[LINEARIZABLE],
        ),
        biases::unchanged_rewrites_of_leased_keys,
    ),
    biased(
        planted(
            "ignore-lease-ignored",
            "synthetic",
            "A put with `ignore_lease` detaches the lease.",
            &[LINEARIZABLE, LEASE_ANSWER],
        ),
        biases::unchanged_rewrites_of_leased_keys,
    ),
    planted(
        "version-goes-on-after-delete",
        "synthetic",
        "A recreated key continues its old version count.",
        &[LINEARIZABLE, ONE_STATE],
    ),
    planted(
        "created-before-the-delete",
        "synthetic",
        "A recreated key keeps its old create revision.",
        &[LINEARIZABLE, ONE_STATE],
    ),
    planted(
        "read-before-applied",
        "synthetic",
        "A read does not wait until its index is applied.",
        &[LINEARIZABLE],
    ),
    biased(
        planted(
            "reads-before-the-replay-ends",
            "synthetic",
            "A member serves reads before it has replayed its log.",
            &[LINEARIZABLE],
        ),
        biases::replays,
    ),
    biased(
        planted(
            "leader-reads-without-a-round",
            "reads without a heartbeat round",
            "A leader serves reads without confirming its leadership.",
            &[LINEARIZABLE],
        ),
        biases::deposed_leaders,
    ),
    biased(
        planted(
            "reads-served-after-stepping-down",
            "reads without a heartbeat round",
            "A leader that steps down serves pending reads from local state.",
            &[LINEARIZABLE],
        ),
        biases::deposed_leaders,
    ),
    biased(
        planted(
            "proposal-offered-again",
            "synthetic, Jepsen 14890",
            "A write that was not answered is proposed again.",
            &[COMMITTED, LINEARIZABLE],
        ),
        super::failover::one_old_member,
    ),
    planted(
        "request-ids-shared-by-members",
        "synthetic",
        "Members use the same request ids and ignore the proposer of an entry.",
        &[COMMITTED, LINEARIZABLE],
    ),
    biased(
        planted(
            "compaction-drops-the-tombstone",
            "compaction at a deletion, etcd 18089, 19179",
            "A compaction removes the deletion at its own revision.",
            &[RESUMABLE, RELIABLE],
        ),
        biases::tombstones,
    ),
    planted(
        "compaction-drops-the-last-put",
        "compaction at a deletion",
        "A compaction removes a pair written at its own revision.",
        &[LINEARIZABLE, ONE_STATE, SERIALIZABLE],
    ),
    biased(
        planted(
            "revision-falls-to-the-last-record",
            "compactions that a crash interrupts, etcd 17780",
            "After a restart the revision is that of the last record left.",
            &[ONE_STATE],
        ),
        biases::compacted_deletions_and_crashes,
    ),
    biased(
        planted(
            "compaction-forgotten-by-a-crash",
            "compactions that a crash interrupts",
            "A compaction is persisted only when it is complete.",
            &[ONE_STATE, SERIALIZABLE, LINEARIZABLE],
        ),
        biases::slow_compactions,
    ),
    biased(
        planted(
            "interrupted-compaction-never-ends",
            "compactions that a crash interrupts",
            "A compaction that a crash interrupts counts as done.",
            &[EQUAL],
        ),
        biases::slow_compactions,
    ),
    biased(
        planted(
            "defragmentation-forgets-the-image",
            "failing seed, etcd 20271",
            "A snapshot that waits for a defragmentation never resumes.",
            &[SERVES, CONVERGE, EQUAL],
        ),
        biases::snapshots_during_defragmentation,
    ),
    biased(
        planted(
            "rewriting-forgets-commits",
            "defragmentation in parts",
            "Commits during a defragmentation are missing from the new file.",
            &[Asserts("LMDB reads")],
        ),
        biases::frequent_defragmentation,
    ),
    // Watches.
    biased(
        planted(
            "synced-after-an-empty-window",
            "watches that catch up",
            "A watch counts as synced after a batch of history without matching events.",
            &[RESUMABLE, RELIABLE, BOOKMARK],
        ),
        biases::many_watchers,
    ),
    biased(
        planted(
            "catch-up-skips-its-first-revision",
            "watches that catch up",
            "Catch-up starts one revision late.",
            &[RESUMABLE, RELIABLE, BOOKMARK],
        ),
        biases::many_watchers,
    ),
    biased(
        planted(
            "blocked-watch-loses-events",
            "etcd 17529",
            "Events that a blocked stream cannot accept are dropped.",
            &[RESUMABLE, RELIABLE, BOOKMARK],
        ),
        biases::many_watchers,
    ),
    biased(
        planted(
            "watch-splits-a-revision",
            "split revisions",
            "A response contains one event and is not marked as a fragment.",
            &[ATOMIC, RELIABLE, RESUMABLE],
        ),
        biases::many_watchers,
    ),
    biased(
        planted(
            "watch-loses-a-fragment",
            "synthetic",
            "Only the last fragment of a large response is sent.",
            &[RESUMABLE, RELIABLE, BOOKMARK],
        ),
        biases::many_watchers,
    ),
    biased(
        planted(
            "watch-misses-what-an-image-holds",
            "watches across snapshots",
            "Watches miss the events that a snapshot contains.",
            &[RESUMABLE, RELIABLE, BOOKMARK],
        ),
        biases::snapshots,
    ),
    biased(
        planted(
            "watch-starts-over-after-an-image",
            "watches across snapshots, etcd 15271",
            "After a snapshot a watch begins again at its start.",
            &[ORDERED, UNIQUE, BOOKMARK, ATOMIC],
        ),
        biases::snapshots,
    ),
    biased(
        planted(
            "progress-while-behind",
            "progress ahead of events, etcd 15220",
            "Progress is reported while older events are pending.",
            &[BOOKMARK],
        ),
        biases::many_watchers,
    ),
    biased(
        planted(
            "progress-before-the-start",
            "progress ahead of events, etcd 20221",
            "Progress is reported for a watch that has not reached its start.",
            &[BOOKMARK],
        ),
        biases::many_watchers,
    ),
    biased(
        planted(
            "watch-from-now-takes-now-for-past",
            "synthetic",
            "A watch from the current revision starts after it.",
            &[RESUMABLE, RELIABLE, BOOKMARK],
        ),
        biases::many_watchers,
    ),
    biased(
        planted(
            "watch-resumes-one-early",
            "synthetic, etcd 17247",
            "A resumed watch repeats the previous revision.",
            &[RESUMABLE],
        ),
        biases::many_watchers,
    ),
    biased(
        planted(
            "compacted-watch-not-told",
            "synthetic",
            "A watch skips compacted revisions instead of being cancelled.",
            &[RESUMABLE, RELIABLE, BOOKMARK],
        ),
        biases::tombstones,
    ),
    biased(
        planted(
            "cancelled-watch-goes-on",
            "synthetic",
            "A watch that is cancelled still gets events.",
            &[LIFETIME],
        ),
        biases::many_watchers,
    ),
    biased(
        planted(
            "watch-filter-ignored",
            "synthetic",
            "A watch that filters out puts receives them.",
            &[FILTER],
        ),
        biases::many_watchers,
    ),
    biased(
        planted(
            "watch-gets-anothers-flavour",
            "synthetic",
            "Watches with equal events share one `prev_kv` setting.",
            &[PREV_KV],
        ),
        biases::duplicate_watches_per_stream,
    ),
    biased(
        planted(
            "watch-shows-the-new-pair-as-old",
            "synthetic",
            "The `prev_kv` of an event is the new pair.",
            &[PREV_KV],
        ),
        biases::many_watchers,
    ),
    biased(
        planted(
            "stream-outlives-its-leader",
            "synthetic",
            "A stream that requires a leader stays open without one.",
            &[LEADER],
        ),
        biases::isolated_single_members,
    ),
    biased(
        planted(
            "keep-alive-stream-outlives-its-leader",
            "etcd's robustness tests",
            "A stream of keep-alives that requires a leader stays open without one.",
            &[LEADER],
        ),
        biases::isolated_single_members,
    ),
    // Leases.
    biased(
        planted(
            "promotion-takes-unknown-for-over",
            "leases across leader changes",
            "A new leader expires every lease that has no checkpoint.",
            &[EARLY],
        ),
        biases::short_leases_during_transfers,
    ),
    biased(
        planted(
            "promotion-starts-in-full",
            "leases across leader changes, etcd 9888",
            "A new leader resets every lease to its full TTL.",
            &[LATE],
        ),
        biases::unrenewed_leases_during_transfers,
    ),
    planted(
        "checkpoints-without-their-gate",
        "leases across leader changes",
        "A leader checkpoints leases although checkpoints are disabled.",
        &[CHECKPOINTS],
    ),
    biased(
        planted(
            "checkpoint-lost",
            "leases across leader changes, etcd 13491",
            "Lease checkpoints are not persisted.",
            &[LATE],
        ),
        biases::unrenewed_leases_during_transfers,
    ),
    biased(
        planted(
            "renewal-leaves-the-checkpoint",
            "leases across leader changes",
            "A renewal is answered although a checkpoint can still shorten it.",
            &[EARLY],
        ),
        biases::short_leases_during_transfers,
    ),
    planted(
        "deposed-leader-ends-leases",
        "clocks of deposed leaders, etcd 15247",
        "A deposed leader keeps expiring leases.",
        &[EARLY],
    ),
    biased(
        planted(
            "keep-alive-of-a-gone-lease",
            "renewals of expired leases",
            "A keep-alive of a nonexistent lease succeeds.",
            &[LEASE_ANSWER],
        ),
        biases::short_leases,
    ),
    biased(
        planted(
            "keep-alive-of-an-ended-lease",
            "renewals of expired leases, etcd 20616",
            "A keep-alive succeeds while the lease is being revoked.",
            &[EARLY, LEASE_ANSWER],
        ),
        biases::short_leases,
    ),
    biased(
        planted(
            "follower-answers-keep-alive",
            "renewals of expired leases",
            "Members acknowledge keep-alives without forwarding them to the leader.",
            &[EARLY, LEASE_ANSWER],
        ),
        biases::short_leases,
    ),
    biased(
        planted(
            "living-lease-granted-again",
            "synthetic",
            "An id that is in use is granted again.",
            &[LINEARIZABLE, LEASE_ANSWER, COMMITTED],
        ),
        biases::short_leases,
    ),
    biased(
        planted(
            "forwards-numbered-from-one",
            "failing seed",
            "A leader's response from before a member's restart completes an unrelated call.",
            &[LEASE_ANSWER],
        ),
        biases::quick_restarts,
    ),
    biased(
        planted(
            "taken-lease-id-told",
            "failing seed",
            "A grant without an id fails if the generated id is in use.",
            &[LINEARIZABLE],
        ),
        biases::clocks_set_back,
    ),
    planted(
        "overwritten-key-keeps-lease",
        "synthetic",
        "A key that is written without a lease keeps the one it had.",
        &[LINEARIZABLE, ONE_STATE],
    ),
    biased(
        planted(
            "revoke-leaves-a-key",
            "synthetic",
            "Revoking a lease leaves one of its keys.",
            &[LINEARIZABLE, NO_HALT],
        ),
        biases::short_leases,
    ),
    biased(
        planted(
            "revoke-in-several-revisions",
            "synthetic",
            "Each key of a revoked lease is deleted in a separate revision.",
            &[LINEARIZABLE],
        ),
        biases::short_leases,
    ),
    biased(
        planted(
            "revoke-without-events",
            "synthetic",
            "Watches miss the deletion of the keys of a revoked lease.",
            &[RESUMABLE, RELIABLE, BOOKMARK],
        ),
        biases::unchanged_rewrites_of_leased_keys,
    ),
    planted(
        "leases-of-before-the-image",
        "synthetic",
        "A member keeps its old leases after it installs a snapshot.",
        &[ONE_STATE],
    ),
    // Cluster version.
    biased(
        planted(
            "downgrade-without-effect",
            "synthetic",
            "The leader does not lower the version of a cluster that is to be downgraded.",
            &[VERSION],
        ),
        biases::downgrades,
    ),
    biased(
        planted(
            "version-stays-low",
            "synthetic",
            "The leader does not raise the version after a downgrade is cancelled.",
            &[VERSION],
        ),
        biases::downgrades,
    ),
];
