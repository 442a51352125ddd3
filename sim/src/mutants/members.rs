//! Planted bugs in membership changes.

use super::{
    Check::{self, Asserts, Holds},
    PlantedBug, biased,
    consensus::biases,
    planted,
};

const ON_QUORUM: Check = Holds("committed means durable on a quorum");
const VOTES: Check = Holds("a leader has the votes of a quorum");
const RAFT_AND_STORED_MEMBERS_AGREE: Check = Holds("raft and stored members agree");
const ONE_MEMBER_SET_PER_INDEX: Check = Holds("one member set after one index");
const ONE_STATE: Check = Holds("one state after one index");
const ONE_CHANGE: Check = Holds("one change of the members at a time");
const EQUAL: Check = Holds("healed members become equal");

const KEPT: Check = Holds("what a member that forces a new cluster held is kept");
const DURABLE_AFTER_RESTART: Check = Holds("what was durable comes back");
const FORCED_CLUSTER_HAS_ONE_MEMBER: Check =
    Holds("a member that forces a new cluster is its only one");
const RESTORED_CLUSTER_KEEPS_BACKUP: Check =
    Holds("a restored cluster keeps the state of its backup");
const JOINED_MEMBER_VOTES: Check = Holds("a member that joins comes to vote");

/// Planted bugs of this table.
pub const TABLE: &[PlantedBug] = &[
    biased(
        planted(
            "learner-counts",
            "non-voters in quorums",
            "A leader counts learners when it commits.",
            &[ON_QUORUM],
        ),
        biases::many_learners,
    ),
    PlantedBug {
        seeds_max: 150,
        ..biased(
            planted(
                "joint-needs-one-half",
                "overlapping configurations",
                "A joint configuration requires only a quorum of the new voters.",
                &[ON_QUORUM],
            ),
            biases::joint_changes,
        )
    },
    PlantedBug {
        seeds_max: 150,
        ..biased(
            planted(
                "second-change-let-in",
                "overlapping configurations",
                "A second membership change is accepted while one is pending.",
                &[ONE_CHANGE, ON_QUORUM, VOTES],
            ),
            biases::quick_changes,
        )
    },
    biased(
        planted(
            "learner-flag-lost-by-a-restart",
            "non-voters in quorums, etcd 19557",
            "A restarted member treats learners as voters.",
            &[
                RAFT_AND_STORED_MEMBERS_AGREE,
                ONE_MEMBER_SET_PER_INDEX,
                ONE_STATE,
                ON_QUORUM,
                VOTES,
            ],
        ),
        biases::many_learners,
    ),
    biased(
        planted(
            "moved-learner-votes",
            "non-voters in quorums, etcd 21694",
            "A learner becomes a voter when its address changes.",
            &[RAFT_AND_STORED_MEMBERS_AGREE, ONE_MEMBER_SET_PER_INDEX],
        ),
        biases::many_learners,
    ),
    biased(
        planted(
            "joiner-takes-the-log",
            "non-voters in quorums",
            "A joining member replays the log from its start, which lacks the initial members.",
            &[
                RAFT_AND_STORED_MEMBERS_AGREE,
                ONE_MEMBER_SET_PER_INDEX,
                ONE_STATE,
                Asserts("the raft configuration is inconsistent"),
            ],
        ),
        biases::members_added_before_compaction,
    ),
    biased(
        planted(
            "removed-member-heard",
            "non-voters in quorums, etcd 20995",
            "Members keep exchanging messages with a removed member.",
            &[EQUAL],
        ),
        biases::removals,
    ),
    biased(
        planted(
            "forced-drops-the-tail",
            "etcd's --force-new-cluster",
            "Forcing a new cluster drops entries after the local commit index.",
            &[KEPT, DURABLE_AFTER_RESTART],
        ),
        biases::lost_majorities,
    ),
    biased(
        planted(
            "forced-serves-at-once",
            "etcd 20009",
            "A forced new cluster serves before its log records the removal of the other members.",
            &[FORCED_CLUSTER_HAS_ONE_MEMBER],
        ),
        biases::lost_majorities,
    ),
    biased(
        planted(
            "forced-keeps-learners",
            "etcd 20009",
            "Forcing a new cluster removes the voters but not the learners.",
            &[
                FORCED_CLUSTER_HAS_ONE_MEMBER,
                Asserts("raft and the member set disagree"),
            ],
        ),
        biases::lost_majorities,
    ),
    biased(
        planted(
            "restored-cluster-keeps-its-id",
            "etcdutl snapshot restore",
            "A cluster that was restored from a backup has the id of the old one.",
            &[RESTORED_CLUSTER_KEEPS_BACKUP],
        ),
        biases::restored_majorities,
    ),
    biased(
        planted(
            "promotion-asked-once",
            "--join",
            "A learner that joined by itself does not retry its promotion.",
            &[JOINED_MEMBER_VOTES],
        ),
        biases::members_that_join,
    ),
];
