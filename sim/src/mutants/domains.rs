//! Planted bugs derived from the code of the members, a few for each module.

use super::{
    Check::{self, Holds},
    PlantedBug, biased,
    consensus::biases as raft,
    planted, rare,
};

pub(super) mod biases;

const RESTORED: Check = Holds("a store that is saved and restored is the same");

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    rare(biased(
        planted(
            "read-answer-of-an-earlier-life",
            "review of Raft",
            "A linearizable read right after a restart is served from before the last writes.",
            &[Holds("Linearizable")],
        ),
        biases::reads_over_restarts,
    )),
    biased(
        planted(
            "failed-image-strands-the-peer",
            "review of Raft",
            "A member whose snapshot transfer failed once never catches up.",
            &[Holds("a snapshot on its way gets on")],
        ),
        biases::interrupted_snapshot_transfers,
    ),
    biased(
        planted(
            "joint-outlives-its-leader",
            "review of Raft",
            "A new leader never leaves a joint configuration, so member changes are refused.",
            &[Holds("healed members become equal")],
        ),
        biases::faults_during_joint_changes,
    ),
    rare(biased(
        planted(
            "member-of-a-later-term-stays-alone",
            "review of Raft",
            "A member with a higher term than its leader never rejoins.",
            &[Holds("a healthy majority serves")],
        ),
        biases::transfers_with_lost_replies,
    )),
    biased(
        planted(
            "transfer-before-the-log-is-there",
            "review of Raft",
            "Leadership is handed to a member whose log is behind, so the transfer fails.",
            &[Holds("a healthy leader hands over to whom it is asked to")],
        ),
        biases::transfers_without_faults,
    ),
    planted(
        "half-of-the-voters-elects",
        "review of Raft",
        "With an even number of voters two leaders can be elected in one term.",
        &[Holds("a leader has the votes of a quorum")],
    ),
    PlantedBug {
        seeds_max: 300,
        ..planted(
            "vote-reply-commits-by-index",
            "review of Raft",
            "A candidate with a diverged log applies entries that were never committed.",
            &[Holds("state-machine safety")],
        )
    },
    planted(
        "log-behind-an-image-refused",
        "review of the log",
        "A member that restarts after a snapshot was installed refuses its own log.",
        &[Holds("a member halts only for a fault of its own disk")],
    ),
    planted(
        "vote-forgotten-by-a-restart",
        "review of the log",
        "A member that restarts votes a second time in the same term.",
        &[Holds("a promise outlives a restart")],
    ),
    biased(
        planted(
            "lost-sector-taken-for-damage",
            "review of the log",
            "A write torn in its middle by a crash keeps the member from starting.",
            &[Holds("a member halts only for a fault of its own disk")],
        ),
        raft::torn_writes,
    ),
    biased(
        planted(
            "terms-of-overwritten-entries-stay",
            "review of the log",
            "A member whose entries were overwritten later stops at a mark or refuses its log.",
            &[Holds("a member halts only for a fault of its own disk")],
        ),
        biases::overwritten_terms,
    ),
    planted(
        "record-that-just-fits-waits",
        "review of the log",
        "A record that fills a segment exactly blocks all further log writes.",
        &[
            Holds("a lease that is renewed stays while a majority works"),
            Holds("a session is answered in time while a majority works"),
            Holds("a healthy majority serves"),
            Holds("a healed cluster serves"),
        ],
    ),
    planted(
        "stopped-walk-goes-on-in-the-overlay",
        "review of the backend",
        "A watch that catches up during writes misses revisions.",
        &[Holds("WatchReliable")],
    ),
    planted(
        "removed-records-still-take-space",
        "review of the backend",
        "The space of removed records never becomes free.",
        &[Holds("what is stored is what the log says")],
    ),
    biased(
        planted(
            "defragmentation-frees-nothing",
            "review of the backend",
            "Defragment succeeds and gives no space back.",
            &[Holds("a defragmentation gives back what is free")],
        ),
        biases::defragmentation_after_deletions,
    ),
    biased(
        planted(
            "sealed-image-lost-by-a-crash",
            "review of the backend",
            "A crash before a snapshot is installed leaves a member that cannot start.",
            &[Holds("a member halts only for a fault of its own disk")],
        ),
        biases::crashes_after_snapshot_reference,
    ),
    biased(
        planted(
            "image-ends-a-bucket-with-its-chunk",
            "review of the backend",
            "A snapshot of more than one chunk lacks records.",
            &[Holds("a healthy majority serves")],
        ),
        biases::interrupted_snapshot_transfers,
    ),
    planted(
        "saved-without-leases",
        "review of backups",
        "A restored snapshot has no leases.",
        &[RESTORED],
    ),
    planted(
        "saved-without-the-compaction",
        "review of backups",
        "A restored snapshot reports compacted history as available.",
        &[RESTORED],
    ),
    biased(
        planted(
            "count-includes-the-next-revision",
            "review of the store",
            "The count of a large range at a past revision includes the revision after it.",
            &[Holds("Linearizable")],
        ),
        biases::counts_at_old_revisions,
    ),
    planted(
        "deleted-keys-never-freed",
        "review of the store",
        "Compaction never frees the tombstones of deleted keys.",
        &[Holds("what is stored is what the log says")],
    ),
    planted(
        "restart-brings-an-old-lease-back",
        "review of the store",
        "After a restart a key is attached to its former lease.",
        &[Holds("one state after one index")],
    ),
    planted(
        "large-range-sees-later-writes",
        "review of the store",
        "A large range shows writes made after its revision.",
        &[Holds("Linearizable")],
    ),
    planted(
        "hash-counts-what-compaction-removes",
        "review of the store",
        "HashKV differs between members while a compaction runs.",
        &[Holds("HashKV is the hash of what the log says")],
    ),
    rare(planted(
        "same-compaction-accepted-twice",
        "review of the store",
        "A repeated compaction to the same revision is not refused.",
        &[Holds("Committed")],
    )),
    planted(
        "watch-at-the-compact-revision-refused",
        "review of watches",
        "A watch from exactly the compacted revision is cancelled.",
        &[Holds("WatchCompacted")],
    ),
    planted(
        "range-watch-misses-its-first-key",
        "review of watches",
        "A watch on a range gets no live events of the range's first key.",
        &[Holds("WatchBookmarkable")],
    ),
    rare(planted(
        "last-fragment-promises-more",
        "review of watches",
        "The last fragment of a watch response is marked as incomplete.",
        &[Holds("WatchBookmarkable")],
    )),
    biased(
        planted(
            "progress-request-drops-answers",
            "review of watches",
            "A progress request on a blocked stream drops the queued responses.",
            &[Holds("every watch that is asked for is answered")],
        ),
        biases::blocked_streams,
    ),
    planted(
        "catch-up-includes-the-range-end",
        "review of watches",
        "A watch that catches up gets events of the key at its range's end.",
        &[Holds("WatchFilter")],
    ),
    planted(
        "future-watch-hears-the-present",
        "review of watches",
        "A watch from a future revision gets earlier events.",
        &[Holds("WatchResumable")],
    ),
    rare(biased(
        planted(
            "new-lease-ends-for-the-old-one",
            "review of leases",
            "A lease granted under the id of an expired one is revoked in its place.",
            &[Holds("what is stored is what the log says")],
        ),
        biases::lease_ids_reused_during_revocation,
    )),
    rare(biased(
        planted(
            "lost-revoke-not-repeated",
            "review of leases",
            "An expired lease is never removed if its revocation is lost.",
            &[Holds("a lease that nobody renews ends")],
        ),
        biases::lease_expiry_during_transfers,
    )),
    planted(
        "checkpoint-tells-what-has-gone",
        "review of leases",
        "After a leader change an idle lease expires early.",
        &[Holds("LeaseEarly")],
    ),
    planted(
        "keyless-lease-returns-with-a-restart",
        "review of leases",
        "A revoked lease without keys reappears after a restart.",
        &[Holds("what is stored is what the log says")],
    ),
    planted(
        "renewals-add-up",
        "review of leases",
        "A renewed lease expires many TTLs after its last renewal.",
        &[Holds("a lease that nobody renews ends")],
    ),
    biased(
        planted(
            "url-of-a-learner-counts-as-free",
            "review of membership",
            "A member may take the peer URL of a learner, and then no member can restart.",
            &[Holds("a change of the members that cannot be is refused")],
        ),
        biases::invalid_changes,
    ),
    biased(
        planted(
            "last-voter-may-leave-its-learners",
            "review of membership",
            "The last voter can be removed when there are learners.",
            &[Holds("raft and stored members agree")],
        ),
        biases::last_voters,
    ),
    planted(
        "joint-returns-with-a-restart",
        "review of membership",
        "A member that restarts is in a joint configuration that was left.",
        &[Holds("raft and stored members agree")],
    ),
    biased(
        planted(
            "one-learner-too-many",
            "review of membership",
            "A learner can be added beyond the limit.",
            &[Holds("a change of the members that cannot be is refused")],
        ),
        raft::many_learners,
    ),
    biased(
        planted(
            "own-url-taken-by-itself",
            "review of membership",
            "A member update that keeps a URL is refused.",
            &[Holds(
                "a change of the members that can be is not refused for its content",
            )],
        ),
        biases::peer_url_changes,
    ),
    planted(
        "range-compare-needs-one-key",
        "review of apply",
        "A compare over a range holds as soon as one key satisfies it.",
        &[Holds("what is stored is what the log says")],
    ),
    planted(
        "keys-only-sorts-empty-values",
        "review of apply",
        "A keys-only range sorted by value is not sorted.",
        &[Holds("Linearizable")],
    ),
    planted(
        "highest-revision-left-out",
        "review of apply",
        "A range with a maximum revision omits keys of exactly that revision.",
        &[
            Holds("no two hold a lock while their leases live"),
            Holds("Linearizable"),
            Holds("Serializable"),
        ],
    ),
    planted(
        "lease-lists-deleted-keys",
        "review of apply",
        "A lease lists keys that a range deletion removed.",
        &[Holds("what is stored is what the log says")],
    ),
    planted(
        "nested-txn-follows-the-outer-compare",
        "review of apply",
        "A nested transaction takes the branch that the outer compares chose.",
        &[Holds("what is stored is what the log says")],
    ),
    rare(planted(
        "one-alarm-cleared-clears-all",
        "review of apply",
        "Clearing one member's alarm clears those of all.",
        &[Holds("what is stored is what the log says")],
    )),
    biased(
        planted(
            "else-branch-costs-nothing",
            "review of apply",
            "Space quota and alarm do not stop puts in the else branch of a transaction.",
            &[Holds("what does not fit is refused")],
        ),
        biases::small_quota,
    ),
    biased(
        planted(
            "slow-promotion-sent-again",
            "review of the node",
            "A slow promotion is requested twice and reported as failed.",
            &[Holds(
                "a change of the members that can be is not refused for its content",
            )],
        ),
        biases::slow_promotions,
    ),
    planted(
        "physical-compaction-not-awaited",
        "review of the node",
        "A physical compaction is answered before anything is removed.",
        &[Holds(
            "a compaction that is to be physical is done when it is answered",
        )],
    ),
    planted(
        "read-only-txn-answered-locally",
        "review of the node",
        "A linearizable read-only transaction is answered from local state.",
        &[Holds("Linearizable")],
    ),
    biased(
        planted(
            "abandoned-backup-stays-pinned",
            "review of the node",
            "Snapshots of cancelled downloads are never released.",
            &[Holds("a backup is refused only while others are made")],
        ),
        biases::backups_with_short_timeout,
    ),
    biased(
        planted(
            "segments-removed-only-once",
            "review of the node",
            "The log's old segments are removed once, and never again.",
            &[Holds("store and log keep up with what is applied")],
        ),
        biases::many_segments,
    ),
    biased(
        planted(
            "compaction-runs-over-a-read",
            "review of the node",
            "A compaction removes records that a large range still reads.",
            &[Holds("Linearizable")],
        ),
        biases::reads_over_compactions,
    ),
    rare(biased(
        planted(
            "compaction-in-an-image-stands-still",
            "review of the node",
            "A compaction that was under way in an installed snapshot is not finished.",
            &[Holds("healed members become equal")],
        ),
        raft::snapshots,
    )),
    rare(biased(
        planted(
            "moved-member-dialled-at-its-old-place",
            "review of the node",
            "A member that moved is dialled at its old address.",
            &[Holds("a peer is dialled where it listens")],
        ),
        biases::peer_url_changes,
    )),
    biased(
        planted(
            "backoff-grows-for-ever",
            "review of the node",
            "Reconnecting after a long outage takes as long as the outage.",
            &[Holds("a member that is back serves soon")],
        ),
        biases::long_outages,
    ),
    biased(
        planted(
            "lost-chunk-not-repeated",
            "review of the node",
            "A lost chunk of a snapshot is never sent again.",
            &[Holds("a snapshot on its way gets on")],
        ),
        biases::interrupted_snapshot_transfers,
    ),
    planted(
        "clock-compacts-the-newest-sample",
        "review of the node",
        "Periodic compaction removes history that is to be kept.",
        &[Holds("history is kept as long as it was asked for")],
    ),
    biased(
        planted(
            "hashes-of-before-an-image-stay",
            "review of the node",
            "A healthy member reports corruption after it installs a snapshot.",
            &[Holds("no false alarm about corruption")],
        ),
        raft::snapshots,
    ),
    biased(
        planted(
            "learner-ready-by-what-was-sent",
            "review of the node",
            "A learner that is behind may be promoted.",
            &[Holds("a learner votes only when it has most of the log")],
        ),
        biases::premature_promotions,
    ),
    biased(
        planted(
            "late-confirmation-ignored",
            "review of the node",
            "A member that is far from its leader never answers a linearizable read.",
            &[Holds("a new cluster comes to serve")],
        ),
        biases::distant_members,
    ),
    biased(
        planted(
            "second-move-silences-the-first",
            "review of the node",
            "A second MoveLeader leaves the first without a response.",
            &[Holds("a healthy cluster answers")],
        ),
        biases::concurrent_transfers_without_faults,
    ),
];
