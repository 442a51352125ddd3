//! Counters that a batch of a thousand seeds must reach, with their meaning and minimum.
//!
//! If the simulator no longer reaches a situation, it no longer tests it, and no other check would
//! notice. To require a further counter, add a line. Keep its minimum below the lowest count of
//! several batches: a few runs cause most of the events of a rare counter.
//!
//! Invariant: each name occurs once.

mod api;
mod backups;
mod circumstances;
mod failover;
mod monitors;
mod network;
mod proxies;
mod reads;
pub mod recipes;
mod repairs;
mod silence;
mod space;
mod stalls;
mod trees;
mod users;

use super::Counters;
use crate::plan::faults::{CrashPoint, DiskFault};

/// Number of seeds to which the minimum counts refer.
pub const SEEDS: u64 = 1000;

/// Counter with a required minimum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequiredCounter {
    /// Name of the counter.
    pub name: &'static str,
    /// Description of the counted event.
    pub meaning: &'static str,
    /// Minimum count per [`SEEDS`] seeds.
    pub least: u64,
}

type CounterSpec = (&'static str, &'static str, u64);

const LIMITS: &[CounterSpec] = &[
    (
        "overload: a write was refused",
        "a member was too busy for a write",
        2000,
    ),
    (
        "overload: a read was refused",
        "a member was too busy for a read",
        1000,
    ),
    (
        "overload: a vital call found a full member",
        "a vital call arrived while other calls were rejected",
        200,
    ),
    (
        "overload: nothing else was wrong",
        "a run with high load and no faults",
        40,
    ),
];

const RAFT: &[CounterSpec] = &[
    ("raft: leader elected", "a member became leader", 1000),
    (
        "raft: leader stepped down",
        "a running leader became follower",
        100,
    ),
    (
        "raft: leader lost with proposals in flight",
        "a leader stopped with uncommitted entries",
        100,
    ),
    (
        "raft: leader stepped down for want of a quorum",
        "CheckQuorum: a leader lost contact with the majority",
        10,
    ),
    (
        "raft: pre-vote refused",
        "a member rejected a pre-vote",
        100,
    ),
    (
        "raft: append refused",
        "a follower's log did not match",
        100,
    ),
    (
        "raft: uncommitted tail cut",
        "a follower dropped entries of an earlier leader",
        10,
    ),
    (
        "raft: older term committed behind a new entry",
        "an earlier leader's entry was committed by a later one",
        10,
    ),
    (
        "raft: committed before the own disk",
        "an entry was durable on a quorum before the leader",
        10,
    ),
    (
        "raft: leadership handed over",
        "a leader requested its transferee to campaign",
        10,
    ),
    (
        "read: barrier started again",
        "a read index request was resent with a new id",
        10,
    ),
    (
        "read: served after a change of leader",
        "the leader changed during a linearizable read",
        10,
    ),
];

const SNAPSHOTS: &[CounterSpec] = &[
    (
        "snapshot: sending begun",
        "a member fell behind the log of its leader",
        100,
    ),
    ("snapshot: sent", "the receiver confirmed the snapshot", 10),
    (
        "snapshot: installed",
        "a snapshot replaced the state of a member",
        100,
    ),
    (
        "snapshot: thrown away",
        "a snapshot was outdated or superseded",
        5,
    ),
    (
        "snapshot: receiving ended by a crash",
        "the receiver crashed during the transfer",
        5,
    ),
    (
        "snapshot: sending ended by a crash",
        "the sender crashed during the transfer",
        5,
    ),
];

const DISKS: &[CounterSpec] = &[
    (
        "defragmentation: part done",
        "a defragmentation yielded to other operations",
        1000,
    ),
    (
        "defragmentation: ended",
        "a store was rewritten completely",
        1000,
    ),
    (
        "power cut: sectors lost",
        "sectors that were not synced",
        100,
    ),
    (
        "power cut: write torn",
        "a write of which only some sectors were kept",
        10,
    ),
    (
        "power cut: later sector kept, earlier one lost",
        "sectors were persisted out of order",
        10,
    ),
    (
        "power cut: new name lost",
        "a created or renamed file without its name",
        5,
    ),
    (
        "power cut: removed name came back",
        "a removal that was not synced",
        1,
    ),
    (
        "boot: torn tail cut",
        "a log that ended with an unfinished write",
        5,
    ),
    (
        "boot: damaged log refused",
        "a member reported a wrong checksum or position",
        5,
    ),
    (
        "boot: half a data directory refused",
        "a log without its store, or a store without its log",
        1,
    ),
    ("disk: no space for a segment", "the log could not grow", 5),
    (
        "disk: misdirected read",
        "a read returned the wrong sector of the log",
        1,
    ),
    (
        "disk: misdirected write",
        "a log write went to the wrong sector",
        1,
    ),
    ("disk: operation slowed down", "a step of a slow disk", 100),
    (
        "disk: operation held by a stall",
        "a step that had to wait for a stall to end",
        1,
    ),
    (
        "fault: a bit of the log flipped",
        "while the member was down",
        5,
    ),
    ("fault: log lost", "the log is gone, the store is left", 1),
    ("fault: store lost", "the store is gone, the log is left", 1),
    (
        "fault: whole data directory lost",
        "nothing is left; the member stays down",
        1,
    ),
];

const MEMBERS: &[CounterSpec] = &[
    ("fault: process killed", "the page cache stayed", 1000),
    ("fault: power cut", "the page cache was lost", 1000),
    (
        "fault: power cut of all members",
        "all members lost power simultaneously",
        100,
    ),
    ("fault: pause", "a running process was suspended", 100),
    (
        "fault: pause longer than an election timeout",
        "long enough for the others to elect a leader",
        10,
    ),
    (
        "fault: asked to stop",
        "a graceful shutdown was requested",
        100,
    ),
    (
        "fault: leadership moved",
        "a leadership transfer was requested",
        100,
    ),
    ("fault: clock jump", "on a running member", 10),
    ("fault: clock rate", "on a running member", 10),
    (
        "fault: civil time to and fro",
        "the wall clock jumped back and forth",
        10,
    ),
    (
        "crash: inside a log write",
        "the running step may or may not have been done",
        100,
    ),
    ("crash: inside segment keeping", "as above", 10),
    ("crash: inside a backend operation", "as above", 100),
    ("crash: inside a snapshot operation", "as above", 5),
];

const STATE: &[CounterSpec] = &[
    (
        "work: lease granted when the one before had just ended",
        "a lease id was granted again during its revocation",
        50,
    ),
    (
        "work: downgrade begun",
        "an operator received the confirmation",
        50,
    ),
    (
        "work: downgrade refused",
        "a downgrade was in progress or complete",
        10,
    ),
    (
        "work: downgrade taken back",
        "an operator received the confirmation",
        50,
    ),
    (
        "version: a downgrade came to its end",
        "a run ended with all members at the lower version",
        20,
    ),
    (
        "version: raised again behind a downgrade",
        "a cancelled downgrade restored the version of all members",
        20,
    ),
    ("compaction: finished", "its last slice was committed", 1000),
    (
        "compaction: interrupted by the end of a run",
        "the compaction had to resume",
        10,
    ),
    ("watch: events", "events that watchers read", 1000),
    (
        "watch: caught up",
        "a watch read history and became synced",
        1000,
    ),
    (
        "watch: fell behind",
        "a synced watch whose stream was blocked (a victim)",
        10,
    ),
    (
        "watch: set back by a snapshot",
        "a synced watch that had to read history again",
        1,
    ),
    (
        "watch: ended by a compaction",
        "a watcher needed compacted revisions",
        100,
    ),
    ("watch: progress told", "a notification without events", 100),
    (
        "client: txn took its first branch",
        "its comparisons held",
        100,
    ),
    (
        "client: txn took its second branch",
        "a comparison failed",
        100,
    ),
    (
        "client: unknown outcome was applied",
        "a write without a response is in the log",
        100,
    ),
    (
        "client: unknown outcome was not applied",
        "a write without a response is not in the log",
        100,
    ),
    (
        "client: answered by the next member",
        "after the previous member did not respond",
        100,
    ),
    (
        "work: txn took its first branch of two",
        "a txn with two branches ran its success branch",
        100,
    ),
    (
        "work: txn took its second branch of two",
        "a txn with two branches ran its failure branch",
        100,
    ),
    (
        "work: lease ended by the leader that granted it",
        "a lease was not renewed",
        100,
    ),
    (
        "work: lease ended by a later leader",
        "a lease expired after a leader change",
        100,
    ),
    (
        "work: leases checkpointed",
        "a leader recorded the remaining TTLs",
        10,
    ),
    ("client: request lost", "dropped in transit", 100),
    ("client: answer lost", "dropped in transit", 100),
];

const CHECKS: &[CounterSpec] = &[
    (
        "check: a store compared with the log",
        "the records, leases and alarms of a member match a replay of its log",
        10_000,
    ),
    (
        "check: hash worked out from the log",
        "HashKV was computed independently of the members",
        1000,
    ),
    (
        "check: backup compared with the log",
        "a client downloaded a complete snapshot",
        100,
    ),
    ("run: came to its end", "all phases of a run", 900),
    (
        "check: disks read for committed entries",
        "at a kill or a power cut",
        1000,
    ),
    (
        "check: order found from what clients saw alone",
        "the search succeeded without the committed log",
        500,
    ),
    (
        "lmdb: run beside memory",
        "a run in which LMDB held every state too",
        20,
    ),
];

const CHANGES: &[CounterSpec] = &[
    (
        "members: one without space is to leave",
        "a member to be removed had an active alarm",
        1,
    ),
    (
        "members: leader struck amid a change",
        "a leader crashed or transferred leadership with an uncommitted membership change",
        100,
    ),
    (
        "members: learner added",
        "a member joined without a vote",
        400,
    ),
    ("members: voter added", "a member joined with a vote", 150),
    ("members: learner promoted", "a learner became a voter", 300),
    ("members: removed", "a member left the cluster", 400),
    (
        "members: run ended with a change in the log, not committed",
        "a member crashed with an uncommitted change",
        100,
    ),
    (
        "members: run ended with a change committed, not applied",
        "a member crashed between committing and applying a change",
        1,
    ),
    (
        "crash at: change of members applied",
        "a member crashed before its backend stored the change",
        100,
    ),
    ("members: moved", "a member changed its address", 200),
    (
        "members: removed member stopped",
        "a removed member stopped itself",
        400,
    ),
    (
        "members: removed member started again",
        "with its old disk",
        50,
    ),
    (
        "members: machine lost for good",
        "a member with a lost disk was replaced",
        40,
    ),
    (
        "members: joint configuration entered",
        "two quorums were needed at once",
        100,
    ),
    (
        "members: joint configuration left",
        "one quorum was enough again",
        100,
    ),
    (
        "members: joined with one flag and came to vote",
        "a learner requested and received its promotion",
        150,
    ),
    (
        "members: all lost but one",
        "a run ended with one member that forced a new cluster",
        80,
    ),
    (
        "members: last write to be kept",
        "a write acknowledged just before the loss was durable on the survivor",
        100,
    ),
    (
        "members: forced a new cluster, and died before it served",
        "a member crashed while forcing a new cluster",
        10,
    ),
    (
        "members: forced a new cluster, and died when it served",
        "a member crashed right after forcing a new cluster",
        10,
    ),
    (
        "members: majority restored beside an old member",
        "a run ended with a restored cluster that an old member could reach",
        5,
    ),
];

/// Returns all required counters, in the order of the report.
pub fn all() -> Vec<RequiredCounter> {
    let lines = [
        RAFT,
        SNAPSHOTS,
        DISKS,
        MEMBERS,
        CHANGES,
        network::LINES,
        STATE,
        CHECKS,
        space::LINES,
        reads::LINES,
        repairs::LINES,
        api::LINES,
        backups::LINES,
        LIMITS,
        silence::LINES,
        stalls::LINES,
        trees::LINES,
        users::LINES,
        proxies::LINES,
        failover::LINES,
        circumstances::LINES,
        monitors::LINES,
    ]
    .concat();
    let mut all = from_specs(&lines);
    all.extend(DiskFault::ALL.iter().map(|on| RequiredCounter {
        name: on.counter(),
        meaning: "an operation of a disk failed, and the member halted",
        least: 5,
    }));
    all.extend(CrashPoint::ALL.iter().map(|point| RequiredCounter {
        name: point.counter(),
        meaning: "a member crashed at exactly this point",
        least: 1,
    }));
    all
}

fn from_specs(lines: &[CounterSpec]) -> Vec<RequiredCounter> {
    let required = |(name, meaning, least): &CounterSpec| RequiredCounter {
        name,
        meaning,
        least: *least,
    };
    lines.iter().map(required).collect()
}

/// Returns the counters below their minimum, which is scaled to the number of seeds but never less
/// than 1.
pub fn missing(all: Vec<RequiredCounter>, counters: &Counters, seeds: u64) -> Vec<RequiredCounter> {
    let scaled = |required: RequiredCounter| RequiredCounter {
        least: (required.least * seeds / SEEDS).max(1),
        ..required
    };
    let short = |required: &RequiredCounter| counters.get(required.name) < required.least;
    all.into_iter().map(scaled).filter(short).collect()
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::RequiredCounter as Required;

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn counter_names_are_unique() {
        let names: Vec<&str> = all().iter().map(|required| required.name).collect();
        let once: BTreeSet<&str> = names.iter().copied().collect();
        assert_eq!(once.len(), names.len());
        assert!(all().iter().all(|required| required.least > 0));
    }

    /// Goal: exactly the counters below their minimum are reported.
    #[test]
    fn counters_below_their_minimum_are_reported() {
        let mut counters = Counters::default();
        for required in all() {
            counters.add(required.name, required.least);
        }
        assert_eq!(missing(all(), &counters, SEEDS), []);
        let mut short = Counters::default();
        for required in all().iter().skip(1) {
            short.add(required.name, required.least);
        }
        assert_eq!(missing(all(), &short, SEEDS), all()[..1]);
        assert_eq!(
            missing(all(), &short, 1).len(),
            1,
            "zero is too few for any batch"
        );
    }
}
