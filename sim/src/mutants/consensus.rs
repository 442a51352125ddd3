//! Planted bugs in consensus and persistence: elections, replication, the log on disk, snapshots
//! and restarts.

use super::{
    Check::{self, Asserts, Holds},
    PlantedBug, biased, planted, rare,
};

pub mod biases;

const DURABLE: Check = Holds("what was committed is durable");
const ON_QUORUM: Check = Holds("committed means durable on a quorum");
const DURABLE_AFTER_RESTART: Check = Holds("what was durable comes back");
const PROMISE: Check = Holds("a promise outlives a restart");
const ONE_VOTE: Check = Holds("one vote in a term");
const VOTES: Check = Holds("a leader has the votes of a quorum");
const ELECTION: Check = Holds("election safety");
const COMPLETE: Check = Holds("leader completeness");
const SAFETY: Check = Holds("state-machine safety");
const MATCHING: Check = Holds("log matching");
const ONE_STATE: Check = Holds("one state after one index");
const NO_HALT: Check = Holds("a member halts only for a fault of its own disk");
const REFUSED: Check = Holds("a damaged log is never accepted");
const SERVES: Check = Holds("a healthy majority serves");
const EQUAL: Check = Holds("healed members become equal");
const LINEARIZABLE: Check = Holds("Linearizable");
const COMMITTED: Check = Holds("Committed");
const MAKES_PROGRESS: Check = Holds("a snapshot on its way gets on");
const CUT: Check = Asserts("a committed entry must not be truncated");

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    // Persistence.
    biased(
        planted(
            "ack-before-sync",
            "acknowledging before the sync",
            "A follower acknowledges entries before they are durable.",
            &[ON_QUORUM, DURABLE],
        ),
        biases::crashes,
    ),
    biased(
        planted(
            "count-before-sync",
            "acknowledging before the sync",
            "A member counts its own log before it is durable.",
            &[DURABLE, DURABLE_AFTER_RESTART],
        ),
        biases::crashes,
    ),
    biased(
        planted(
            "journal-releases-early",
            "acknowledging before the sync, etcd 14370",
            "The log releases replies after the write and before the sync.",
            &[DURABLE, DURABLE_AFTER_RESTART, PROMISE],
        ),
        biases::crashes,
    ),
    biased(
        planted(
            "log-write-unsynced",
            "acknowledging before the sync, etcd 14370",
            "Writes of the log are never synced.",
            &[DURABLE, DURABLE_AFTER_RESTART, PROMISE],
        ),
        biases::crashes,
    ),
    biased(
        planted(
            "segment-name-unsynced",
            "missing syncs, etcd 6368",
            "The directory is not synced after a segment is renamed.",
            &[DURABLE, DURABLE_AFTER_RESTART, PROMISE, NO_HALT],
        ),
        biases::crashes,
    ),
    biased(
        planted(
            "segments-removed-early",
            "indexes off by one",
            "Log segments are removed before the backend contains their entries.",
            &[NO_HALT, DURABLE],
        ),
        biases::lazy_backend,
    ),
    biased(
        planted(
            "mark-before-commit",
            "indexes off by one, etcd changelog 11888",
            "The log is marked and truncated before the backend has committed.",
            &[NO_HALT, DURABLE],
        ),
        biases::lazy_backend_of_large_entries,
    ),
    biased(
        planted(
            "applied-before-durable",
            "synthetic",
            "Committed entries are applied before they are durable locally.",
            &[
                Asserts("self.applying <= self.durable"),
                NO_HALT,
                Asserts("an applied entry must not be truncated"),
            ],
        ),
        biases::crashes,
    ),
    biased(
        planted(
            "applied-index-apart",
            "non-atomic state and index, etcd 13766",
            "The applied index is committed before the last write of its entry.",
            &[ONE_STATE, EQUAL, Holds("Serializable"), LINEARIZABLE],
        ),
        biases::crashes,
    ),
    biased(
        planted(
            "damage-cut-as-torn",
            "torn tail or corruption",
            "A corrupt write is truncated from the log as if it were torn.",
            &[DURABLE_AFTER_RESTART, REFUSED, PROMISE, COMPLETE],
        ),
        biases::bit_rot,
    ),
    biased(
        planted(
            "torn-write-accepted",
            "torn tail or corruption",
            "A log write with a wrong checksum is accepted.",
            &[NO_HALT, DURABLE, ONE_STATE, MATCHING, SAFETY],
        ),
        biases::torn_writes,
    ),
    biased(
        planted(
            "torn-tail-kept",
            "torn tail or corruption",
            "The rest of a torn write is not zeroed before the log continues.",
            &[NO_HALT, DURABLE, DURABLE_AFTER_RESTART],
        ),
        biases::torn_writes,
    ),
    biased(
        planted(
            "late-write-counts",
            "etcd raft: append ABA race",
            "A completed write marks the entries that replaced its own as durable.",
            &[
                DURABLE,
                DURABLE_AFTER_RESTART,
                ON_QUORUM,
                Asserts("durable before it was written"),
            ],
        ),
        biases::stalled_leaders,
    ),
    // Elections.
    biased(
        planted(
            "vote-before-sync",
            "non-durable votes",
            "A vote is sent before it is durable.",
            &[PROMISE, ONE_VOTE, ELECTION],
        ),
        biases::elections,
    ),
    biased(
        planted(
            "hard-state-unwritten",
            "non-durable votes",
            "Term and vote are written only along with entries.",
            &[PROMISE, ONE_VOTE, ELECTION],
        ),
        biases::elections,
    ),
    biased(
        planted(
            "two-votes-in-a-term",
            "non-durable votes",
            "A member votes for several candidates in one term.",
            &[
                ONE_VOTE,
                ELECTION,
                Asserts("the vote changes within term"),
                Asserts("self.vote == Some(self.config.id)"),
            ],
        ),
        biases::elections,
    ),
    biased(
        planted(
            "pre-vote-counts-as-vote",
            "synthetic",
            "A late pre-vote response counts as a vote.",
            &[VOTES, ELECTION],
        ),
        biases::elections_with_pre_vote,
    ),
    biased(
        planted(
            "votes-ignore-the-log",
            "Raft 5.4.1",
            "Votes are given to candidates whose log misses entries.",
            &[COMPLETE],
        ),
        biases::isolated_leaders,
    ),
    biased(
        planted(
            "leader-never-steps-down",
            "synthetic",
            "A leader without contact to a quorum does not step down.",
            &[SERVES],
        ),
        biases::transfer_to_member_without_inbound,
    ),
    biased(
        planted(
            "transfer-never-given-up",
            "synthetic",
            "A leadership transfer to an unreachable member blocks proposals forever.",
            &[SERVES, EQUAL],
        ),
        biases::transfer_to_unreachable_member,
    ),
    // Replication.
    biased(
        planted(
            "older-term-commit",
            "counting replicas of older terms, Raft figure 8",
            "A leader commits entries of earlier terms by counting.",
            &[ON_QUORUM, COMPLETE, SAFETY],
        ),
        biases::small_appends,
    ),
    biased(
        planted(
            "log-match-unchecked",
            "Raft 5.3",
            "An append is accepted although the entry before it differs.",
            &[
                MATCHING,
                COMPLETE,
                SAFETY,
                ON_QUORUM,
                Asserts("log terms must not decrease"),
                Asserts("has a lower term"),
            ],
        ),
        biases::deposed_leaders,
    ),
    biased(
        planted(
            "truncate-on-overlap",
            "stale messages",
            "An overlapping append truncates the log even without a conflict.",
            &[ON_QUORUM, COMPLETE, DURABLE],
        ),
        biases::repeated_frames,
    ),
    biased(
        planted(
            "heartbeat-commit-unbounded",
            "synthetic",
            "A heartbeat commits entries at a follower that were never compared.",
            &[SAFETY, CUT],
        ),
        biases::isolated_leaders,
    ),
    planted(
        "reply-counts-all-sent",
        "synthetic",
        "A reply to one append acknowledges all that were sent.",
        &[ON_QUORUM],
    ),
    planted(
        "probe-never-goes-back",
        "synthetic",
        "A leader does not lower the next index when a follower rejects an append.",
        &[EQUAL, SERVES],
    ),
    biased(
        planted(
            "forward-taken-twice",
            "synthetic",
            "A forwarded proposal that the network repeats is appended twice.",
            &[LINEARIZABLE, COMMITTED],
        ),
        super::failover::repeated_frames_without_envelopes,
    ),
    biased(
        planted(
            "frame-checksum-unchecked",
            "synthetic",
            "A corrupt peer message is accepted.",
            &[Holds("a link takes only whole frames")],
        ),
        biases::damaged_frames,
    ),
    // Reads.
    biased(
        planted(
            "read-without-quorum",
            "reads without a quorum",
            "A leader releases reads without confirmation from a quorum.",
            &[LINEARIZABLE],
        ),
        biases::deposed_leaders,
    ),
    biased(
        planted(
            "read-before-own-commit",
            "reads of a new leader, etcd 7331",
            "A new leader serves reads before it commits an entry of its term.",
            &[LINEARIZABLE],
        ),
        biases::leaders_that_cannot_send,
    ),
    rare(biased(
        planted(
            "read-joins-running-round",
            "confirmations of other reads, etcd 20418",
            "A read is confirmed by responses that are older than the read.",
            &[LINEARIZABLE],
        ),
        biases::delayed_responses_to_leaders,
    )),
    biased(
        planted(
            "follower-reads-own-commit",
            "reads without a quorum",
            "A follower serves reads at its own commit index without contacting the leader.",
            &[LINEARIZABLE],
        ),
        biases::deposed_leaders,
    ),
    // Snapshots.
    biased(
        planted(
            "image-index-off-by-one",
            "indexes off by one",
            "The index of a snapshot is one higher than its last entry.",
            &[
                Asserts("the installed snapshot does not match its metadata"),
                NO_HALT,
            ],
        ),
        biases::snapshots,
    ),
    biased(
        planted(
            "stale-image-installed",
            "etcd 18055",
            "A snapshot replaces a state that is newer.",
            &[Asserts("a snapshot must not lower the commit index")],
        ),
        biases::snapshots,
    ),
    biased(
        planted(
            "image-installed-before-mark",
            "indexes off by one, etcd changelog 11888",
            "A snapshot is installed before the log records it.",
            &[NO_HALT],
        ),
        biases::snapshots,
    ),
    biased(
        planted(
            "acknowledged-images-forgotten",
            "code review",
            "A sender stops tracking a fully acknowledged snapshot, and misses a crash of the \
             receiver before the installation.",
            &[MAKES_PROGRESS],
        ),
        biases::crashes_before_snapshot_install,
    ),
];
