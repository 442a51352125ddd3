//! A suspended member that continues later.

use super::{
    ledger::COUNTERS,
    load::Load,
    watches::{ReceivedEvent, collect_until},
};
use crate::support::{Client, Cluster, Random, Server, TIMEOUT, Watch, eventually};

const WRITERS: usize = 3;
const READERS: usize = 4;

/// A suspended leader has not received the change of leader and must detect it before it serves a
/// read.
#[test]
fn a_stopped_leader_answers_no_stale_read() {
    let cluster = Cluster::builder(3).start();
    suspend_and_resume(&cluster, &cluster.members[cluster.leader()]);
}

/// A suspended follower is behind when it continues. With a short log it receives a snapshot while
/// clients read and watch through it.
#[test]
fn a_stopped_follower_answers_no_stale_read() {
    let cluster = Cluster::builder(3)
        .flag("--snapshot-count=50")
        .flag("--snapshot-catchup-entries=5")
        .start();
    let stopped = &cluster.members[cluster.follower()];
    suspend_and_resume(&cluster, stopped);
    stopped.wait_log("applied snapshot", TIMEOUT);
}

/// Goal: no acknowledged write is lost, the other members keep working, and linearizable reads and
/// watches through the suspended member are neither stale nor incomplete. Method: readers with a
/// long timeout have reads in flight when the member is suspended and resumed. Each compares the
/// result with the writes acknowledged before its start.
fn suspend_and_resume(cluster: &Cluster, stopped: &Server) {
    let seed = Random::seed();
    eprintln!("FATED_SEED={seed}");
    let mut load = Load::start(&cluster.endpoints(), WRITERS, seed);
    // Writers that use the suspended member are blocked. These use only the other members.
    let mut others = cluster.endpoints();
    others.retain(|endpoint| *endpoint != stopped.endpoint());
    load.write_through(&others, WRITERS, seed);
    let watching = stopped.client();
    let watch = watching.watch_prefix(COUNTERS, 1).unwrap();

    for _ in 0..READERS {
        load.read_through(&stopped.endpoint());
    }
    load.await_changes(50);
    stopped.pause();
    // Until the others close their links, entries for the member collect in its sockets.
    for other in cluster
        .members
        .iter()
        .filter(|it| it.pid() != stopped.pid())
    {
        eventually("the member counts as lost", || {
            (other.metric("etcd_network_active_peers") == 1).then_some(())
        });
    }
    load.await_changes(20);
    // These reads start during the suspension and complete after it.
    for _ in 0..READERS {
        load.read_through(&stopped.endpoint());
    }
    load.await_changes(150);
    stopped.resume();
    eventually("a read", || watching.get("key").ok());
    load.await_changes(50);
    load.finish().verify(cluster);
    compare_watches(cluster, watch, &watching);
}

/// Checks that the watch through the suspended member has the same events as another one.
fn compare_watches(cluster: &Cluster, mut watch: Watch<'_>, client: &Client) {
    let end = client.put(format!("{COUNTERS}end"), "0").unwrap();
    let end = end.header.unwrap().revision;
    let mut seen: Vec<ReceivedEvent> = Vec::new();
    collect_until(&mut watch, end, &mut seen);
    let other = cluster.members[cluster.leader()].client();
    let mut whole = Vec::new();
    collect_until(
        &mut other.watch_prefix(COUNTERS, 1).unwrap(),
        end,
        &mut whole,
    );
    assert_eq!(seen, whole);
}
