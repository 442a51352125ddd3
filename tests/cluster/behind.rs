//! A member that was down for longer than the log reaches back.

use std::{thread, time::Duration};

use bytes::Bytes;
use fated::pb::etcdserverpb::RangeRequest;

use crate::support::{
    Client, Cluster, Random, TIMEOUT, cluster::SLOW_ELECTIONS, eventually, server::READY_LINE,
};

/// Goal: the member catches up by snapshot, has the same state as the others, and its watches miss
/// nothing.
#[test]
fn a_member_far_behind_catches_up_by_snapshot() {
    let mut cluster = short_log();
    let lagging = cluster.follower();
    let clients = cluster.clients();
    let first = clients[lagging]
        .put("k/0", "before")
        .unwrap()
        .header
        .unwrap()
        .revision;
    cluster.members[lagging].kill();
    let writer = &clients[(lagging + 1) % 3];
    for number in 1..=60 {
        writer.put(format!("k/{number}"), "meanwhile").unwrap();
    }
    await_log_compaction(&cluster, lagging);
    cluster.members[lagging].start();
    cluster.members[lagging].wait_log("applied snapshot", TIMEOUT);
    cluster.assert_same_hash();

    // A watch with a past start revision returns the events of the snapshot and then new ones.
    let client = cluster.members[lagging].client();
    let mut watch = client.watch_prefix("k/", first).unwrap();
    for number in 61..=70 {
        writer.put(format!("k/{number}"), "afterwards").unwrap();
    }
    let mut seen = Vec::new();
    while seen.len() < 71 {
        let response = watch.next(TIMEOUT).unwrap_or_else(|| {
            panic!("only {} events:\n{}", seen.len(), cluster.log_tails());
        });
        let events = response.unwrap().events;
        seen.extend(events.into_iter().map(|event| event.kv.unwrap().key));
    }
    let expected: Vec<Bytes> = (0..=70)
        .map(|number| format!("k/{number}").into())
        .collect();
    assert_eq!(seen, expected);
}

/// Goal: a partly received snapshot has no effect. Method: uses large values and kills the member
/// at several points of the transfer. In the end it has the same state as the others.
#[test]
fn a_member_recovers_from_a_partial_snapshot() {
    let seed = Random::seed();
    eprintln!("FATED_SEED={seed}");
    let mut random = Random::new(seed);
    let mut cluster = short_log();
    let lagging = cluster.follower();
    let clients = cluster.clients();
    cluster.members[lagging].kill();
    let writer = &clients[(lagging + 1) % 3];
    write_large(writer, &mut random);
    for delay in [0, 15, 40, 80, random.below(300)] {
        let member = &mut cluster.members[lagging];
        member.spawn();
        // After a complete transfer, the leader keeps its log, so no further one may be needed.
        eventually("a transfer, or a start without one", || {
            let line = member.try_wait_log("receiving database snapshot", Duration::from_secs(1));
            line.or_else(|_| member.try_wait_log(READY_LINE, Duration::ZERO))
                .ok()
        });
        thread::sleep(Duration::from_millis(delay));
        member.kill();
        for number in 0..ENTRIES {
            writer.put(format!("round/{delay}/{number}"), "x").unwrap();
        }
    }
    cluster.members[lagging].start();
    cluster.assert_same_hash();
    cluster.members[lagging].restart();
    cluster.assert_same_hash();
    let client = cluster.members[lagging].client();
    assert_eq!(count_large(&client), LARGE_VALUES);
}

/// Goal: the snapshot transfer recovers from a crash of the sender.
#[test]
fn a_snapshot_survives_a_crash_of_its_sender() {
    let seed = Random::seed();
    eprintln!("FATED_SEED={seed}");
    let mut random = Random::new(seed);
    let mut cluster = short_log();
    let leader = cluster.leader();
    let lagging = (leader + 1) % 3;
    cluster.members[lagging].kill();
    write_large(&cluster.members[leader].client(), &mut random);
    await_log_compaction(&cluster, lagging);
    cluster.members[lagging].spawn();
    cluster.members[lagging].wait_log("receiving database snapshot", TIMEOUT);
    cluster.members[leader].kill();
    cluster.members[lagging].wait_ready();
    cluster.members[leader].start();
    cluster.assert_same_hash();
    let client = cluster.members[lagging].client();
    assert_eq!(count_large(&client), LARGE_VALUES);
}

/// Goal: the flag sets the log that the leader keeps for the receiver of a snapshot, and the leader
/// reports that limit. Method: the receiver is killed before it counts as caught up.
#[test]
fn the_log_for_the_receiver_of_a_snapshot_has_the_configured_limit() {
    let mut cluster = Cluster::builder(3)
        .flag("--snapshot-count=20")
        .flag("--snapshot-catchup-entries=5")
        .flag("--snapshot-transfer-log-bytes=70000000")
        // Only the leader that has sent the snapshot keeps the log.
        .flag(SLOW_ELECTIONS)
        .start();
    let leader = cluster.leader();
    let lagging = (leader + 1) % 3;
    let client = cluster.members[leader].client();
    let write = |count: usize, bytes: usize| {
        (0..count).for_each(|_| drop(client.put("key", vec![0; bytes]).unwrap()));
    };
    cluster.members[lagging].kill();
    write(2 * ENTRIES, 1);
    await_log_compaction(&cluster, lagging);
    cluster.members[lagging].start();
    cluster.members[leader].wait_log("sent database snapshot", TIMEOUT);
    cluster.members[lagging].kill();
    write(70, 1 << 20);
    write(ENTRIES, 1);
    let line = cluster.members[leader].wait_log("the receiver of a snapshot lags", TIMEOUT);
    assert!(line.contains("70000000"), "{line}");
}

const LARGE_VALUES: i64 = 40;
/// Number of entries that causes a log compaction.
const ENTRIES: usize = 30;

fn short_log() -> Cluster {
    Cluster::builder(3)
        .flag("--snapshot-count=20")
        .flag("--snapshot-catchup-entries=5")
        .start()
}

/// Waits until the logs of both other members hold at most `ENTRIES` of the present entries. A log
/// is compacted only after the commit of the store, which follows the responses.
fn await_log_compaction(cluster: &Cluster, lagging: usize) {
    for other in [1, 2].map(|step| &cluster.members[(lagging + step) % 3]) {
        let client = other.client();
        eventually("the member has all entries", || client.get("key").ok());
        let last = client.status().unwrap().raft_index;
        eventually("the log is compacted", || {
            (other.compacted_index()? + ENTRIES as u64 >= last).then_some(())
        });
    }
}

fn count_large(client: &Client) -> i64 {
    let request = RangeRequest {
        key: "large/".into(),
        range_end: "large0".into(),
        serializable: true,
        count_only: true,
        ..Default::default()
    };
    client.range(request).unwrap().count
}

/// Writes 10 MiB of incompressible values, and enough entries to compact the log.
fn write_large(client: &Client, random: &mut Random) {
    for number in 0..LARGE_VALUES {
        let value: Vec<u8> = (0..32 * 1024)
            .flat_map(|_| random.next().to_le_bytes())
            .collect();
        client.put(format!("large/{number:04}"), value).unwrap();
    }
    for number in 0..ENTRIES {
        client.put(format!("small/{number}"), "x").unwrap();
    }
}
