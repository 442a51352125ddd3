//! Lists the planted bugs, each with the checks that must detect it.

use super::{Check::Holds, PlantedBug, biased, biases, planted, rare, requiring_two_faults};
use crate::observe::{
    guarantees::{
        BACKUP_IS_EXACT, BUDGETS_RETURN, CALLS_SURVIVE, CLIENTS_ARE_SERVED, CLUSTER_SETTLES,
        CREDENTIALS_EXPIRE, DEADLINE_IS_ANNOUNCED, DIVERGENCE_IS_FOUND, LEADER_IS_KEPT,
        LEADER_IS_REPLACED, LOCKS_KEEP_THEIR_ORDER, METRICS_ARE_TRUE, NO_NEEDLESS_RECONNECT,
        NODES_EXPIRE, NOTHING_WAITS, OLD_MEMBERS_CAN_FOLLOW, PERMITTED, PROXY_RELAYS,
        READS_ARE_LIMITED, REJECTIONS_HAVE_A_REASON, RESPONSES_ARE_WELL_FORMED, SCANS_ARE_LIMITED,
        STOPS_FINISH_CALLS, TRANSFER_HAS_ONE_CANDIDATE, WINDOWS_ARE_KEPT,
        WRITES_AWAIT_THEIR_DEADLINE,
    },
    resends::OLD_MEMBERS_READ_THE_LOG,
};

/// Bugs of Raft, the log, the links between members and membership.
pub(super) const CONSENSUS: &[PlantedBug] = &[
    biased(
        planted(
            "users-despite-old-members",
            "rolling upgrades",
            "Users are added while a member runs a version without them.",
            &[Holds(OLD_MEMBERS_CAN_FOLLOW)],
        ),
        biases::users_during_an_upgrade,
    ),
    planted(
        "ack-before-sync",
        "acknowledging before the sync",
        "A follower acknowledges entries before they are durable.",
        &[
            Holds("committed means durable on a quorum"),
            Holds("what was committed is durable"),
        ],
    ),
    rare(planted(
        "refill-without-reports",
        "lost volumes, etcd 14102",
        "A member that has lost data votes without waiting for the reports of the others.",
        &[Holds("leader completeness")],
    )),
    planted(
        "frame-checksum-unchecked",
        "synthetic",
        "A corrupt peer message is accepted.",
        &[Holds("a link takes only whole frames")],
    ),
    planted(
        "half-of-the-voters-elects",
        "review of Raft",
        "With an even number of voters two leaders can be elected in one term.",
        &[Holds("a leader has the votes of a quorum")],
    ),
    planted(
        "vote-forgotten-by-a-restart",
        "review of the log",
        "A member that restarts votes a second time in the same term.",
        &[Holds("a promise outlives a restart")],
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
    rare(planted(
        "url-of-a-learner-counts-as-free",
        "review of membership",
        "A member may take the peer URL of a learner, and then no member can restart.",
        &[Holds("a change of the members that cannot be is refused")],
    )),
    biased(
        planted(
            "segments-removed-only-once",
            "review of the node",
            "The log's old segments are removed once, and never again.",
            &[Holds("store and log keep up with what is applied")],
        ),
        biases::many_segments,
    ),
    rare(biased(
        planted(
            "moved-member-dialled-at-its-old-place",
            "review of the node",
            "A member that moved is dialled at its old address.",
            &[Holds("a peer is dialled where it listens")],
        ),
        biases::peer_url_changes,
    )),
    rare(planted(
        "closed-link-is-evidence",
        "failover",
        "Closed links start a failover without a refused dial.",
        &[Holds(LEADER_IS_KEPT)],
    )),
    rare(planted(
        "dead-leader-awaits-timeout",
        "failover",
        "A killed leader is replaced only after the election timeout.",
        &[Holds(LEADER_IS_REPLACED)],
    )),
    rare(planted(
        "resends-despite-old-members",
        "failover",
        "Writes have an envelope that an older member cannot read.",
        &[Holds(OLD_MEMBERS_READ_THE_LOG)],
    )),
    planted(
        "learner-flag-lost-by-a-restart",
        "non-voters in quorums, etcd 19557",
        "A restarted member treats learners as voters.",
        &[
            Holds("raft and stored members agree"),
            Holds("one member set after one index"),
            Holds("one state after one index"),
            Holds("committed means durable on a quorum"),
            Holds("a leader has the votes of a quorum"),
        ],
    ),
    biased(
        planted(
            "forced-serves-at-once",
            "etcd 20009",
            "A forced new cluster serves before its log records the removal of the other members.",
            &[Holds("a member that forces a new cluster is its only one")],
        ),
        biases::lost_majorities,
    ),
    rare(planted(
        "restored-cluster-keeps-its-id",
        "etcdutl snapshot restore",
        "A cluster that was restored from a backup has the id of the old one.",
        &[Holds("a restored cluster keeps the state of its backup")],
    )),
    rare(planted(
        "healthy-members-not-counted",
        "rejections",
        "A healthy cluster rejects a new member as unhealthy.",
        &[Holds(REJECTIONS_HAVE_A_REASON)],
    )),
    planted(
        "batch-timer-not-announced",
        "lateness",
        "The backend batch is committed only when another event or timer wakes the member.",
        &[Holds(DEADLINE_IS_ANNOUNCED)],
    ),
    rare(planted(
        "quiet-peers-not-pinged",
        "disturbance",
        "Followers close their idle links to each other again and again.",
        &[Holds(NO_NEEDLESS_RECONNECT), Holds(CLUSTER_SETTLES)],
    )),
    requiring_two_faults(biased(
        planted(
            "failed-sync-ignored",
            "missing syncs; a failed sync, then power cut",
            "A failed log operation is treated as successful.",
            &[
                Holds("what was committed is durable"),
                Holds("what was durable comes back"),
                Holds("a promise outlives a restart"),
                Holds("a member halts only for a fault of its own disk"),
            ],
        ),
        biases::failed_syncs_and_power_cuts,
    )),
    requiring_two_faults(biased(
        planted(
            "first-write-of-an-index-wins",
            "stale messages; a partition, then a kill",
            "Recovery uses the first entry written at an index instead of the last.",
            &[
                Holds("what was durable comes back"),
                Holds("state-machine safety"),
                Holds("a member halts only for a fault of its own disk"),
            ],
        ),
        biases::partitions_and_kills,
    )),
    biased(
        planted(
            "silent-links-kept",
            "a follower without power for a minute, 47 s until it served again",
            "A silent link stays open until the network closes it.",
            &[
                Holds("a member that is back serves soon"),
                Holds("a machine that is gone is not connected"),
                Holds("a machine that is gone is no healthy member"),
            ],
        ),
        biases::outages,
    ),
    biased(
        planted(
            "lost-peers-count-as-healthy",
            "member add 15 s after an outage, which left two of four without a quorum",
            "A peer that was connected once counts as healthy in membership changes.",
            &[Holds("a machine that is gone is no healthy member")],
        ),
        biases::outages,
    ),
    biased(
        planted(
            "stalled-leader-stays",
            "stalled disks",
            "A leader with a stalled log keeps its leadership.",
            &[
                Holds("a leader that cannot write hands leadership over"),
                Holds("a lease that is renewed stays while a majority works"),
                Holds("a session is answered in time while a majority works"),
            ],
        ),
        biases::one_stall,
    ),
];

/// Bugs of the state machine, the backend, leases and watches.
pub(super) const STATE: &[PlantedBug] = &[
    planted(
        "shortest-lease-rounded-down",
        "a checker that shares a rule with the members",
        "The shortest lease is a second shorter than one and a half election timeouts.",
        &[Holds("a lease is as long as it was asked for and may be")],
    ),
    biased(
        planted(
            "record-between-chunks-lost",
            "a limit that tests do not reach",
            "The first record of every further chunk of a snapshot is left out.",
            &[
                Holds("a snapshot on its way gets on"),
                Holds("a snapshot is the whole of a state that was"),
            ],
        ),
        biases::interrupted_snapshot_transfers,
    ),
    rare(planted(
        "defragmentation-frees-nothing",
        "review of the backend",
        "Defragment succeeds and gives no space back.",
        &[Holds("a defragmentation gives back what is free")],
    )),
    planted(
        "saved-without-leases",
        "review of backups",
        "A restored snapshot has no leases.",
        &[Holds("a store that is saved and restored is the same")],
    ),
    planted(
        "hash-counts-what-compaction-removes",
        "review of the store",
        "HashKV differs between members while a compaction runs.",
        &[Holds("HashKV is the hash of what the log says")],
    ),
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
        "progress-request-drops-answers",
        "review of watches",
        "A progress request on a blocked stream drops the queued responses.",
        &[Holds("every watch that is asked for is answered")],
    )),
    rare(planted(
        "outvoted-member-serves",
        "synthetic",
        "A member whose state differs from the majority's keeps serving.",
        &[Holds(DIVERGENCE_IS_FOUND)],
    )),
    planted(
        "applied-metric-is-the-next-index",
        "synthetic",
        "The metric of the applied index is one too high.",
        &[Holds(METRICS_ARE_TRUE)],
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
    planted(
        "keyless-lease-returns-with-a-restart",
        "review of leases",
        "A revoked lease without keys reappears after a restart.",
        &[Holds("what is stored is what the log says")],
    ),
    biased(
        planted(
            "else-branch-costs-nothing",
            "review of apply",
            "Space quota and alarm do not stop puts in the else branch of a transaction.",
            &[Holds("what does not fit is refused")],
        ),
        biases::small_quota_with_txns,
    ),
    biased(
        planted(
            "alarm-before-compaction",
            "review of the node",
            "A member raises the NOSPACE alarm although it can compact old history.",
            &[Holds("old history raises no alarm")],
        ),
        biases::tiny_quota_compacted_by_size,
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
        biases::snapshots,
    ),
    rare(planted(
        "catch-up-waits-for-an-event",
        "lateness",
        "A watch that is behind reads its next slice only after another event.",
        &[Holds(NOTHING_WAITS)],
    )),
    planted(
        "no-space-refuses-deletes",
        "etcd 9992",
        "A full cluster refuses deletes, and so can never be emptied.",
        &[Holds("only what grows is refused for want of space")],
    ),
    planted(
        "alarm-never-cleared",
        "etcd 16779",
        "The alarm stays active after space is freed.",
        &[Holds("a healed cluster serves")],
    ),
    planted(
        "read-before-applied",
        "synthetic",
        "A read does not wait until its index is applied.",
        &[Holds("Linearizable")],
    ),
    rare(planted(
        "reads-never-deferred",
        "bursts of reads",
        "A step serves all reads, whatever its budget and the backlog of the host.",
        &[Holds(READS_ARE_LIMITED)],
    )),
    rare(planted(
        "window-never-full",
        "watchers that stop reading",
        "A watch stream sends beyond its window.",
        &[Holds(WINDOWS_ARE_KEPT)],
    )),
    rare(planted(
        "interrupted-compaction-never-ends",
        "compactions that a crash interrupts",
        "A compaction that a crash interrupts counts as done.",
        &[Holds("healed members become equal")],
    )),
    rare(planted(
        "stream-outlives-its-leader",
        "synthetic",
        "A stream that requires a leader stays open without one.",
        &[Holds("a stream that wants a leader ends without one")],
    )),
    planted(
        "promotion-takes-unknown-for-over",
        "leases across leader changes",
        "A new leader expires every lease that has no checkpoint.",
        &[Holds("LeaseEarly")],
    ),
    biased(
        planted(
            "checkpoint-lost",
            "leases across leader changes, etcd 13491",
            "Lease checkpoints are not persisted.",
            &[Holds("LeaseLate")],
        ),
        biases::unrenewed_leases_during_transfers,
    ),
    planted(
        "keep-alive-of-a-gone-lease",
        "renewals of expired leases",
        "A keep-alive of a nonexistent lease succeeds.",
        &[Holds("LeaseAnswer")],
    ),
    planted(
        "version-stays-low",
        "synthetic",
        "The leader does not raise the version after a downgrade is cancelled.",
        &[Holds("the version of the cluster follows its downgrade")],
    ),
    rare(planted(
        "else-branch-not-checked",
        "etcd's first check of transactions",
        "A transaction needs no permission for the branch that it does not take.",
        &[Holds(PERMITTED)],
    )),
];

/// Bugs of the handling of calls, the proxies, the v2 API and the recipes.
pub(super) const CLIENTS: &[PlantedBug] = &[
    planted(
        "cancelled-call-keeps-its-room",
        "overload",
        "A cancelled call keeps its admission slot until it times out.",
        &[Holds("a call counts until it ends and no longer")],
    ),
    rare(planted(
        "forwarded-keep-alive-without-its-room",
        "overload",
        "A busy leader refuses the renewals that other members forward.",
        &[Holds("what keeps leases alive has a limit of its own")],
    )),
    rare(planted(
        "refused-though-there-is-room",
        "overload",
        "Half of the admission capacity is never used.",
        &[Holds("a call is refused only where a limit is reached")],
    )),
    planted(
        "header-of-the-term-before",
        "member and term in headers",
        "A response header has the previous term.",
        &[Holds("an answer names its member and its term")],
    ),
    biased(
        planted(
            "stream-responses-swapped",
            "queues of the API layer",
            "A response of a stream overtakes the previous one in its queue.",
            &[Holds("WatchOrdered"), Holds("WatchReliable")],
        ),
        biases::api,
    ),
    planted(
        "physical-compaction-not-awaited",
        "review of the node",
        "A physical compaction is answered before anything is removed.",
        &[Holds(
            "a compaction that is to be physical is done when it is answered",
        )],
    ),
    rare(planted(
        "writes-not-resent",
        "failover",
        "Writes that the previous leader dropped time out.",
        &[Holds(CALLS_SURVIVE)],
    )),
    rare(planted(
        "transfers-overlap",
        "failover",
        "A second transfer starts although the first target already campaigns.",
        &[Holds(TRANSFER_HAS_ONE_CANDIDATE)],
    )),
    rare(planted(
        "skipped-write-fails",
        "failover",
        "A write that the duplicate filter skips without a duplicate is not proposed again.",
        &[Holds(WRITES_AWAIT_THEIR_DEADLINE)],
    )),
    biased(
        planted(
            "promotion-asked-once",
            "--join",
            "A learner that joined by itself does not retry its promotion.",
            &[Holds("a member that joins comes to vote")],
        ),
        biases::members_that_join,
    ),
    rare(planted(
        "gateway-never-looks-again",
        "permanently excluded endpoints",
        "A gateway never retries a member that failed once.",
        &[Holds("a gateway leads to whoever serves")],
    )),
    rare(planted(
        "proxy-forgets-its-own-writes",
        "missing cache invalidation",
        "A serializable read returns the value from before the preceding write.",
        &[Holds("what was written through a proxy is read there")],
    )),
    rare(planted(
        "proxy-repeats-a-write",
        "retries of etcd's Java client",
        "A write whose connection broke is sent to another member as well.",
        &[Holds("Committed")],
    )),
    biased(
        planted(
            "recipe-write-without-the-lock",
            "common mistakes in recipes",
            "A lock holder writes without checking that it still holds the lock.",
            &[Holds("fencing tokens only grow")],
        ),
        biases::lockers,
    ),
    rare(planted(
        "backup-without-deletions",
        "backups from a watch",
        "A continuous backup lacks the removal of leases, users and roles.",
        &[Holds(BACKUP_IS_EXACT)],
    )),
    planted(
        "newcomer-shows-its-empty-store",
        "clients before a member is ready",
        "A joining member serves reads from its empty store.",
        &[Holds(
            "no member answers from a state older than its joining",
        )],
    ),
    biased(
        planted(
            "v2-head-not-compared",
            "unguarded read-modify-write",
            "Two concurrent changes of the v2 tree get the same index, and one is lost.",
            &[Holds("the v2 tree is what its requests make of it")],
        ),
        biases::trees,
    ),
    rare(planted(
        "proxy-serves-expired-responses",
        "caches without a timer",
        "The proxy serves cached reads beyond their second.",
        &[Holds(PROXY_RELAYS)],
    )),
    rare(planted(
        "stream-accepts-filters",
        "synthetic",
        "A RangeStream accepts filters that it cannot apply.",
        &[Holds(RESPONSES_ARE_WELL_FORMED)],
    )),
    rare(planted(
        "one-client-fills-the-budget",
        "clients that stop reading",
        "One connection may use all memory for large responses.",
        &[Holds(CLIENTS_ARE_SERVED)],
    )),
    rare(planted(
        "dropped-response-stays-counted",
        "leaked budgets",
        "A response whose client has gone still counts as unsent bytes.",
        &[Holds(BUDGETS_RETURN)],
    )),
    rare(planted(
        "signed-token-checked-once",
        "caches of identities",
        "A signed token stays valid on a connection that repeats its headers.",
        &[Holds(CREDENTIALS_EXPIRE)],
    )),
    biased(
        planted(
            "stop-cuts-long-calls",
            "orderly stops",
            "A stop does not wait for a list that its client still reads.",
            &[Holds(STOPS_FINISH_CALLS)],
        ),
        biases::api,
    ),
    rare(planted(
        "campaign-without-its-key",
        "etcd's election",
        "A candidate whose lease has ended while it waited wins the election.",
        &[Holds(LOCKS_KEEP_THEIR_ORDER)],
    )),
    rare(planted(
        "lock-scans-unlimited",
        "costs that multiply",
        "All waiters for a lock examine its keys at the same time.",
        &[Holds(SCANS_ARE_LIMITED)],
    )),
    biased(
        planted(
            "v2-expiry-stops-at-large-nodes",
            "requests that the server creates",
            "Nodes that exceed one transaction together stop all v2 expiry.",
            &[Holds(NODES_EXPIRE)],
        ),
        biases::api,
    ),
];
