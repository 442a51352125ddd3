//! A rolling restart with SIGTERM under load.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use super::{
    ledger::{COUNTERS, WRITES},
    load::Load,
    watches::{ReceivedEvent, collect_until, next_revision, take},
};
use crate::support::{
    Client, Cluster, Random, Server, TIMEOUT, cluster::SLOW_ELECTIONS, eventually,
};

const ROUNDS: usize = 2;

/// Goal: a full rolling restart loses no acknowledged write and no watch event, delivers no event
/// twice, and never waits for an election timeout, because a leader transfers its leadership before
/// it stops. Method: writers with a ledger, and watchers that continue at the next member after
/// their last revision. A successor must exist when the leader exits, and must not have been
/// elected in a failover.
#[test]
fn a_rolling_restart_loses_no_write_or_event() {
    let seed = Random::seed();
    eprintln!("FATED_SEED={seed}");
    let mut cluster = Cluster::builder(3).flag(SLOW_ELECTIONS).start();
    let urls = cluster.endpoints();
    let load = Load::start(&urls, 3, seed);

    let end = Arc::new(AtomicI64::new(i64::MAX));
    let watchers = [
        watch_with_failover(&urls, 0, COUNTERS, &end),
        watch_with_failover(&urls, 1, COUNTERS, &end),
    ];
    let mut handed_over = 0;
    for round in 0..ROUNDS {
        for index in 0..cluster.members.len() {
            // The leader restarts first in the first round.
            let index = match round {
                0 if index == 0 => cluster.leader(),
                _ => index,
            };
            handed_over += usize::from(stop_and_check_successor(&mut cluster, index));
            cluster.members[index].start();
            load.await_changes(20);
        }
    }
    assert!(handed_over > 0, "no leader was restarted");
    eventually("the counters have a history", || {
        (load.ledger.floor(0) > 20).then_some(())
    });
    let ledger = load.finish();
    ledger.verify(&cluster);
    let client = cluster.members[0].client();
    let last = client.put(format!("{COUNTERS}end"), "0").unwrap();
    let last = last.header.unwrap().revision;
    end.store(last, Ordering::Relaxed);
    let mut whole: Vec<ReceivedEvent> = Vec::new();
    let mut watch = client.watch_prefix(COUNTERS, 1).unwrap();
    collect_until(&mut watch, last, &mut whole);
    assert!(whole.len() > 20, "only {} events", whole.len());
    for watcher in watchers {
        let (seen, moves) = watcher.join().expect("watching does not panic");
        assert!(moves > 0, "its member was never restarted");
        assert_eq!(seen, whole);
    }
    assert!(ledger.acknowledged() > 20, "hardly any load on {WRITES}");
    cluster.assert_same_hash();
}

/// Stops a member. Returns true if it was the leader.
fn stop_and_check_successor(cluster: &mut Cluster, index: usize) -> bool {
    let was_leader = cluster.leader() == index;
    let failovers = |member: &Server| member.metric("fated_server_failovers_total");
    let before: Vec<u64> = cluster.members.iter().map(failovers).collect();
    assert!(cluster.members[index].terminate(TIMEOUT).success());
    let mut others = [1, 2].map(|step| (index + step) % 3).into_iter();
    let leads = |other: &usize| cluster.members[*other].metric("etcd_server_is_leader") == 1;
    let leader = others.find(leads).expect("there is a successor");
    assert_eq!(failovers(&cluster.members[leader]), before[leader]);
    was_leader
}

/// Watches until revision `end`, switching to the next member when a watch ends. Returns the events
/// and the number of switches.
fn watch_with_failover(
    urls: &[String],
    first: usize,
    prefix: &'static str,
    end: &Arc<AtomicI64>,
) -> JoinHandle<(Vec<ReceivedEvent>, usize)> {
    let (urls, end) = (urls.to_vec(), Arc::clone(end));
    thread::spawn(move || {
        let (mut seen, mut moves) = (Vec::<ReceivedEvent>::new(), 0);
        loop {
            let client = Client::new(&urls[(first + moves) % urls.len()]);
            let client = client.with_timeout(Duration::from_secs(2));
            if let Ok(mut watch) = client.watch_prefix(prefix, next_revision(&seen)) {
                loop {
                    if seen
                        .last()
                        .is_some_and(|last| last.0 >= end.load(Ordering::Relaxed))
                    {
                        return (seen, moves);
                    }
                    match watch.next(Duration::from_millis(200)) {
                        None => {}
                        // The member cancels the watch because it stops.
                        Some(Ok(response)) if response.canceled => break,
                        Some(Ok(response)) => take(response, &mut seen),
                        Some(Err(_)) => break,
                    }
                }
            }
            moves += 1;
            thread::sleep(Duration::from_millis(20));
        }
    })
}
