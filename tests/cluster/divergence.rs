//! Members whose files pass all checksums, but hold other data than those of their cluster.

use std::{fs, ops::ControlFlow, path::Path, process::Command};

use fated_core::backend::{Backend, Bucket, ReadSnapshot, WriteBatch};
use fated_lmdb::Lmdb;

use super::{
    backup::await_revision,
    repair::{MOVED, assert_refilled, id, member_files, stop_and_damage, wait_until_stored},
    restoring::restore,
};
use crate::support::{Cluster, Server, TIMEOUT, tool::Tool, wait_for};

fn ctl(member: &Server, arguments: &[&str]) {
    let (code, text) = Tool::run(&[&["--endpoints", &member.endpoint()], arguments].concat());
    assert_eq!(code, 0, "{text}");
}

fn copy_directory(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-R").args([from, to]).status();
    assert!(copied.unwrap().success());
}

/// Stops a member and replaces `from` in a record, as a fault of its memory before a commit would.
fn stop_and_change(member: &mut Server, bucket: Bucket, from: &[u8], to: &[u8]) {
    wait_until_stored(member);
    member.terminate(TIMEOUT);
    let store = Lmdb::open(&member.plan().data_dir.join("member")).unwrap();
    let (mut batch, state) = (WriteBatch::default(), store.snapshot().unwrap());
    let visited = state.range(bucket, &[], None, &mut |key, value| {
        let Some(at) = value.windows(from.len()).position(|it| it == from) else {
            return ControlFlow::Continue(());
        };
        let value = [&value[..at], to, &value[at + from.len()..]].concat();
        batch.put(bucket, key.to_vec().into(), value.into());
        ControlFlow::Break(())
    });
    visited.unwrap();
    assert!(batch.bytes > 0, "no record has the bytes");
    store.commit(&batch).unwrap();
}

/// Goal: a record that no entry reads is compared and repaired, also while writes never pause.
#[test]
fn a_member_with_another_record_is_repaired() {
    let mut cluster = Cluster::builder(3).start();
    cluster.members[0].client().put("key", "value").unwrap();
    ctl(&cluster.members[0], &["lease", "grant", "5000"]);
    ctl(&cluster.members[0], &["role", "add", "app"]);
    let grant = ["role", "grant-permission", "app", "read", "/a", "/b"];
    ctl(&cluster.members[0], &grant);
    cluster.settle();
    let (ttl, longer) = (5000_i64.to_be_bytes(), 9000_i64.to_be_bytes());
    for (index, bucket, from, to) in [
        (0, Bucket::Key, &b"value"[..], &b"wrong"[..]),
        (1, Bucket::Lease, &ttl, &longer),
        (2, Bucket::AuthRoles, b"/b", b"/z"),
    ] {
        let writer = cluster.members[(index + 1) % 3].client();
        let member = &mut cluster.members[index];
        stop_and_change(member, bucket, from, to);
        member.spawn();
        // The first case is compared only after the publication of the member.
        let is_moved = || {
            let _ = (index == 0).then(|| writer.put("other", "value"));
            member_files(member, "damaged-").pop()
        };
        wait_for(TIMEOUT, is_moved).expect("the member is repaired");
        member.wait_log("the stored content at index", TIMEOUT);
        assert_refilled(member);
    }
    cluster.assert_same_hash();
    for member in &cluster.members {
        let applied = member.client().status().unwrap().raft_applied_index;
        let is_compared = || member.metric("fated_store_peer_compared_index") >= 2 * applied;
        wait_for(TIMEOUT, || is_compared().then_some(())).expect("both peers are compared");
        assert_eq!(member.metric("fated_store_peer_differs"), 0);
        assert_eq!(member_files(member, "damaged-").len(), 1);
    }
}

/// Goal: without a majority, both members report the difference, keep their files and serve.
#[test]
fn a_difference_between_two_voters_is_reported() {
    let mut cluster = Cluster::builder(2).start();
    cluster.members[0].client().put("key", "value").unwrap();
    cluster.settle();
    stop_and_change(&mut cluster.members[1], Bucket::Key, b"value", b"wrong");
    cluster.members[1].start();
    for member in &cluster.members {
        member.wait_log("the stored records of another member differ", TIMEOUT);
        assert_eq!(member.metric("fated_store_peer_differs"), 1);
        member.client().put("other", "value").unwrap();
        assert_eq!(member_files(member, "damaged-").len(), 0);
    }
}

/// Returns a cluster whose first member is stopped and has the only copy of a key, while the others
/// have founded the cluster again. Also returns the id of that member.
fn survivor_and_second_history() -> (Cluster, u64) {
    let mut cluster = Cluster::builder(3).flag("--founding-timeout=0s").start();
    let survivor = &mut cluster.members[0];
    survivor.client().put("key", "value").unwrap();
    wait_until_stored(survivor);
    wait_for(TIMEOUT, || member_files(survivor, "identity.json").pop()).unwrap();
    let id = id(survivor);
    cluster.kill_all();
    for member in &mut cluster.members[1..] {
        fs::remove_dir_all(&member.plan().data_dir).unwrap();
        member.spawn();
    }
    cluster.members[1..].iter().for_each(Server::wait_ready);
    (cluster, id)
}

#[test]
fn a_survivor_ignores_its_removal_from_a_second_history() {
    let (mut cluster, id) = survivor_and_second_history();
    let (endpoint, id) = (cluster.members[1].endpoint(), format!("{id:x}"));
    let remove = || Tool::run(&["--endpoints", &endpoint, "member", "remove", &id]).0 == 0;
    wait_for(TIMEOUT, || remove().then_some(())).expect("the absent member is removed");
    let survivor = &mut cluster.members[0];
    survivor.spawn();
    survivor.wait_log("ignoring a member with another history", TIMEOUT);
    assert!(survivor.metric("fated_network_peer_foreign") > 0);
    assert_eq!(survivor.client().prefix("key", true).unwrap().count, 1);
}

/// Goal: if the volume of the store is mounted before that of the log, the empty cluster of the
/// start without volumes does not replace that store.
#[test]
fn a_second_history_does_not_refill_a_store_without_its_log() {
    let (mut cluster, _) = survivor_and_second_history();
    let survivor = &mut cluster.members[0];
    let data_dir = survivor.plan().data_dir.clone();
    let volume = data_dir.with_extension("volume");
    fs::rename(&data_dir, &volume).unwrap();
    survivor.start();
    survivor.kill();
    fs::remove_dir_all(&data_dir).unwrap();
    fs::rename(&volume, &data_dir).unwrap();
    fs::rename(data_dir.join("member/wal"), &volume).unwrap();
    survivor.spawn();
    survivor.wait_log("has another history than the store", TIMEOUT);
    assert_eq!(member_files(survivor, "damaged-").len(), 0);

    survivor.kill();
    fs::rename(&volume, data_dir.join("member/wal")).unwrap();
    survivor.spawn();
    survivor.wait_log("ignoring a member with another history", TIMEOUT);
    assert_eq!(survivor.client().prefix("key", true).unwrap().count, 1);
}

#[test]
fn a_damaged_copy_is_not_repaired_under_the_id_of_its_original() {
    let mut cluster = Cluster::builder(3).start();
    cluster.members[0].client().put("key", "value").unwrap();
    stop_and_damage(&mut cluster.members[0]);
    cluster.members[2].kill();
    let [original, copy] = [0, 2].map(|index| cluster.members[index].plan().data_dir.clone());
    fs::remove_dir_all(&copy).unwrap();
    copy_directory(&original, &copy);
    cluster.members[2].spawn();
    cluster.members[2].wait_log("move this copy away", TIMEOUT);
    assert_eq!(member_files(&cluster.members[2], "damaged-").len(), 0);
    cluster.members[0].spawn();
    cluster.members[0].wait_log(MOVED, TIMEOUT);
}

/// Goal: the log of a first restore does not repeat its writes on a second one of the same file.
#[test]
fn the_log_of_an_earlier_restore_is_rejected() {
    let home = tempfile::tempdir().unwrap();
    let path = |name: &str| format!("{}/{name}", home.path().display());
    let mut member = Server::single(&[]);
    member.client().put("key", "value").unwrap();
    ctl(&member, &["snapshot", "save", &path("saved.db")]);
    let restore_with = |member: &mut Server, log: &str| {
        member.kill();
        fs::remove_dir_all(&member.plan().data_dir).unwrap();
        let (file, log) = (path("saved.db"), path(log));
        let output = restore(Path::new(&file), member.plan(), &["--wal-dir", &log]);
        assert!(output.status.success(), "{output:?}");
    };
    restore_with(&mut member, "first");
    // A copy of the unused log is the same log.
    copy_directory(Path::new(&path("first")), Path::new(&path("copy")));
    member.plan_mut().flags = vec![format!("--wal-dir={}", path("copy"))];
    member.start();
    ctl(&member, &["del", "key"]);
    restore_with(&mut member, "second");
    member.spawn();
    assert_eq!(member.wait_exit(TIMEOUT).code(), Some(1));
    member.wait_log("whose writes would undo the restore", TIMEOUT);
    member.plan_mut().flags = vec![format!("--wal-dir={}", path("second"))];
    member.start();
    assert_eq!(member.client().get("key").unwrap(), Some("value".into()));
}

/// Goal: after a start without the volume, a restore does not join the keys of the real data with
/// the missing users of the empty store.
#[test]
fn the_timeline_of_an_empty_start_is_not_continued() {
    let home = tempfile::tempdir().unwrap();
    let url = format!("file://{}/backup", home.path().display());
    let mut member = Server::single(&[&format!("--backup-url={url}")]);
    // A later first snapshot would not have revision 2.
    await_revision(&[&url], 1);
    ctl(&member, &["role", "add", "app"]);
    member.client().put("key", "first").unwrap();
    member.client().put("key", "second").unwrap();
    await_revision(&[&url], 3);
    member.terminate(TIMEOUT);
    let data_dir = member.plan().data_dir.clone();
    let volume = data_dir.with_extension("volume");
    fs::rename(&data_dir, &volume).unwrap();
    member.start();
    await_revision(&[&url], 1);
    member.terminate(TIMEOUT);
    fs::remove_dir_all(&data_dir).unwrap();
    fs::rename(&volume, &data_dir).unwrap();
    member.start();
    await_revision(&[&url], 3);

    let mut restored = Server::prepare_single(&[]);
    let output = restore(Path::new(&url), restored.plan(), &["--to-revision=2"]);
    assert!(output.status.success(), "{output:?}");
    restored.start();
    assert_eq!(restored.client().get("key").unwrap(), Some("first".into()));
    ctl(&restored, &["role", "get", "app"]);
}
