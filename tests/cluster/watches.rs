//! Watches that continue after a crash of their member.

use bytes::Bytes;

use super::{
    ledger::{COUNTERS, WRITES},
    load::Load,
};
use crate::support::{
    Client, Cluster, Random, TIMEOUT, Watch, cluster::ClusterBuilder, eventually,
};

const KILLS: usize = 4;

/// An event: revision, key and value.
pub type ReceivedEvent = (i64, Bytes, Bytes);

/// Goal: a watcher that resumes at another member after its last revision misses nothing and gets
/// no event twice.
#[test]
fn a_watch_resumes_at_another_member() {
    resume(Cluster::builder(3), 1);
}

/// The same test with the restarted member, which catches up by snapshot and is behind at first.
/// The start revision of the watch is then a future revision for it.
#[test]
fn a_watch_resumes_at_a_member_that_is_behind() {
    let short = Cluster::builder(3)
        .flag("--snapshot-count=20")
        .flag("--snapshot-catchup-entries=5");
    resume(short, 0);
}

/// Method: kills the watched member under load and resumes `step` members further. In the end,
/// compares the events with those of uninterrupted watches over the whole history.
fn resume(plan: ClusterBuilder, step: usize) {
    let seed = Random::seed();
    eprintln!("FATED_SEED={seed}");
    let mut cluster = plan.start();
    let load = Load::start(&cluster.endpoints(), 3, seed);
    let mut seen: Vec<ReceivedEvent> = Vec::new();
    let mut index = 0;
    for _ in 0..KILLS {
        {
            let client = cluster.members[index].client();
            let mut watch = client.watch_prefix(COUNTERS, next_revision(&seen)).unwrap();
            collect_new(&mut watch, &client, &mut seen);
            cluster.members[index].kill();
            drain(&mut watch, &mut seen);
        }
        // The other members keep working, and the next one has events that the killed one had not
        // received.
        let other = cluster.members[(index + 1) % 3].client();
        let mut watch = other.watch_prefix(COUNTERS, next_revision(&seen)).unwrap();
        collect_new(&mut watch, &other, &mut seen);
        drop(watch);
        cluster.members[index].start();
        index = (index + step) % cluster.members.len();
    }
    eventually("the counters have a history", || {
        (load.ledger.floor(0) > 20).then_some(())
    });
    load.finish().verify(&cluster);
    let client = cluster.members[index].client();
    let end = client.put(format!("{COUNTERS}end"), "0").unwrap();
    let end = end.header.unwrap().revision;
    let mut watch = client.watch_prefix(COUNTERS, next_revision(&seen)).unwrap();
    collect_until(&mut watch, end, &mut seen);
    assert!(
        seen.len() > 20,
        "only {} events, which shows little",
        seen.len()
    );
    for client in cluster.clients() {
        let mut whole = Vec::new();
        let mut watch = client.watch_prefix(COUNTERS, 1).unwrap();
        collect_until(&mut watch, end, &mut whole);
        assert_eq!(seen, whole);
        compare_with_keys(&client);
    }
}

/// Each of these keys is written once, so the current keys are the complete history.
fn compare_with_keys(client: &Client) {
    let kvs = client.prefix(WRITES, true).unwrap().kvs.into_iter();
    let mut expected: Vec<ReceivedEvent> =
        kvs.map(|kv| (kv.mod_revision, kv.key, kv.value)).collect();
    expected.sort();
    let end = expected.last().expect("there were writes").0;
    let mut writes = Vec::new();
    let mut watch = client.watch_prefix(WRITES, 1).unwrap();
    collect_until(&mut watch, end, &mut writes);
    assert_eq!(writes, expected);
}

/// Returns the revision after the last received one.
pub fn next_revision(seen: &[ReceivedEvent]) -> i64 {
    seen.last().map_or(1, |last| last.0 + 1)
}

/// Collects events up to 30 revisions after the current one, more than a short log keeps.
fn collect_new(watch: &mut Watch<'_>, client: &Client, seen: &mut Vec<ReceivedEvent>) {
    let read = eventually("a read", || client.prefix(COUNTERS, false).ok());
    collect_until(watch, read.header.expect("a header").revision + 30, seen);
}

/// Collects the remaining events of a killed member.
fn drain(watch: &mut Watch<'_>, seen: &mut Vec<ReceivedEvent>) {
    while let Some(Ok(response)) = watch.next(TIMEOUT) {
        take(response, seen);
    }
}

/// Collects events up to a revision.
pub fn collect_until(watch: &mut Watch<'_>, last: i64, seen: &mut Vec<ReceivedEvent>) {
    while seen.last().is_none_or(|event| event.0 < last) {
        let response = watch.next(TIMEOUT);
        let response = response.unwrap_or_else(|| panic!("{} events, then none", seen.len()));
        take(response.expect("the member is running"), seen);
    }
}

/// Appends the events of a response.
pub fn take(response: fated::pb::etcdserverpb::WatchResponse, seen: &mut Vec<ReceivedEvent>) {
    assert!(!response.canceled, "{response:?}");
    let revision = response.header.expect("a header").revision;
    for event in response.events {
        let kv = event.kv.expect("an event has a key");
        assert!(kv.mod_revision <= revision, "an event of the future");
        seen.push((kv.mod_revision, kv.key, kv.value));
    }
}
