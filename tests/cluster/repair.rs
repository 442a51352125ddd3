//! Members whose files are damaged or lost, and their repair.

use std::{fs, os::unix::fs::FileExt, path::PathBuf, process::Command};

use rustix::fs::{FlockOperation, fcntl_lock};

use crate::support::{Cluster, Server, TIMEOUT, ports::free_port, wait_for};

pub const MOVED: &str = "moved the damaged files aside";

pub fn member_files(member: &Server, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(member.plan().data_dir.join("member")).unwrap();
    let named = entries.flatten().filter(|entry| {
        let name = entry.file_name();
        name.to_string_lossy().starts_with(prefix)
    });
    named.map(|entry| entry.path()).collect()
}

/// Waits until the member has recorded its identity, stops it, and damages the start of its log.
pub fn stop_and_damage(member: &mut Server) {
    let recorded = || member_files(member, "identity.json").pop();
    wait_for(TIMEOUT, recorded).expect("the member records its identity");
    member.kill();
    let segment = member
        .plan()
        .data_dir
        .join("member/wal/0000000000000001.wal");
    let file = fs::OpenOptions::new().write(true).open(segment).unwrap();
    file.write_all_at(b"damage", 60).unwrap();
}

/// Waits until the store of a member has all entries that it has applied.
pub fn wait_until_stored(member: &Server) {
    let dir = member.plan().data_dir.join("member");
    let applied = member.client().status().unwrap().raft_applied_index;
    let stored = || fated_lmdb::inspect_applied(&dir).filter(|id| id.index.get() >= applied);
    wait_for(TIMEOUT, stored).expect("the batch is committed");
}

pub fn id(member: &Server) -> u64 {
    member.client().status().unwrap().header.unwrap().member_id
}

/// Waits until a member has the key and may vote.
pub fn assert_refilled(member: &Server) {
    member.wait_ready();
    assert_eq!(member.client().get("key").unwrap(), Some("value".into()));
    let is_done = || (member.metric("fated_member_refilling") == 0).then_some(());
    wait_for(TIMEOUT, is_done).expect("the refill ends");
}

#[test]
fn a_member_with_a_damaged_log_waits_for_the_others_and_is_refilled() {
    let mut cluster = Cluster::builder(3).start();
    cluster.members[0].client().put("key", "value").unwrap();
    cluster.settle();
    let before = id(&cluster.members[0]);
    stop_and_damage(&mut cluster.members[0]);
    // After an outage of all disks, only the member with other damage is repaired.
    for member in &mut cluster.members[1..] {
        let recorded = || member_files(member, "identity.json").pop();
        wait_for(TIMEOUT, recorded).expect("the member records its identity");
        member.kill();
    }
    for member in &cluster.members {
        let marker = member.plan().data_dir.join("member/DAMAGED");
        fs::write(marker, "log: Input/output error (os error 5)").unwrap();
    }

    // Under systemd, a reload does not end the wait.
    let member = &mut cluster.members[0];
    let socket = member.plan().data_dir.join("notify").display().to_string();
    let variable = ("NOTIFY_SOCKET".into(), socket);
    member.plan_mut().variables.push(variable);
    member.spawn();
    member.plan_mut().variables.pop();
    member.wait_log("waits for another voter to copy from", TIMEOUT);
    member.signal("HUP");
    assert_eq!(member_files(&cluster.members[0], "store-").len(), 1);
    cluster.members[1].spawn();
    cluster.members[0].wait_log(MOVED, TIMEOUT);
    // A kill during the repair does not make the member look new.
    cluster.members[0].kill();
    cluster.members[0].spawn();
    cluster.members[0].wait_log("does not vote until these members report", TIMEOUT);
    // A rejected force names the files that may be the only copy, and leaves no marker.
    let member = &mut cluster.members[0];
    member.kill();
    let force = "--force-new-cluster".to_owned();
    member.plan_mut().flags.push(force);
    member.spawn();
    assert_eq!(member.wait_exit(TIMEOUT).code(), Some(1));
    member.wait_log("if no other copy exists", TIMEOUT);
    assert_eq!(member_files(member, "FORCED").len(), 0);
    for command in ["doctor", "salvage empty.db"] {
        let mut tool = Command::new(env!("CARGO_BIN_EXE_fatedutl"));
        tool.args(command.split(' ')).arg("--data-dir=.");
        let output = tool.current_dir(&member.plan().data_dir).output().unwrap();
        assert_eq!(output.status.success(), command == "doctor");
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(printed.contains("if no other copy exists"), "{printed}");
    }
    member.plan_mut().flags.pop();
    member.spawn();
    cluster.members[2].spawn();

    assert_refilled(&cluster.members[0]);
    assert_eq!(id(&cluster.members[0]), before);
    let aside = member_files(&cluster.members[0], "damaged-");
    assert!(aside[0].join("member/wal/0000000000000001.wal").exists());
    assert!(aside[0].join("member/DAMAGED").exists());
    assert!(member_files(&cluster.members[2], "damaged-").is_empty());
    cluster.assert_same_hash();
}

/// Goal: the member that lacks the last writes is not elected after both others are repaired.
/// Method: the damage follows the writes at once, so only the discarded files show them. The first
/// member keeps a damaged log or only its store, and the second one loses everything.
#[test]
fn a_repaired_majority_does_not_give_up_its_last_writes() {
    for keeps_log in [true, false] {
        let mut cluster = Cluster::builder(3).start();
        let recorded = || member_files(&cluster.members[0], "identity.json").pop();
        wait_for(TIMEOUT, recorded).expect("the member records its identity");
        cluster.settle();
        let [first, second, stale] = &mut cluster.members[..] else {
            unreachable!("three members");
        };
        // A repair waits for a member whose data show that the damaged one has run.
        wait_until_stored(stale);
        stale.kill();
        wait_for(TIMEOUT, || first.client().put("key", "value").ok()).expect("a leader");
        let dir = first.plan().data_dir.join("member");
        wait_until_stored(first);
        stop_and_damage(first);
        match keeps_log {
            true => fs::write(member_files(first, "store-")[0].join("data.mdb"), "damage"),
            false => fs::write(dir.join("wal/0000000000000001.wal"), "damage"),
        }
        .unwrap();
        second.kill();
        fs::remove_dir_all(second.plan().data_dir.join("member")).unwrap();

        stale.spawn();
        first.spawn();
        first.wait_log(MOVED, TIMEOUT);
        first.kill();
        first.spawn();
        second.spawn();
        if keeps_log {
            first.wait_log("a discarded store shows no last entry", TIMEOUT);
        }
        for member in [first, second] {
            member.wait_log("votes only for a member that has them", TIMEOUT);
        }
        assert_eq!(stale.metric("etcd_server_leader_changes_seen_total"), 0);
    }
}

/// Goal: a repair does not trust the end of a log that its damaged store has passed.
/// Method: the log loses whole writes, and the marker names only the store.
#[test]
fn a_damaged_store_still_shows_that_the_log_is_short() {
    let mut cluster = Cluster::builder(3).start();
    cluster.settle();
    let follower = cluster.follower();
    cluster.members.swap(follower, 2);
    let [damaged, intact, stale] = &mut cluster.members[..] else {
        unreachable!("three members");
    };
    let recorded = || member_files(damaged, "identity.json").pop();
    wait_for(TIMEOUT, recorded).expect("the member records its identity");
    wait_until_stored(stale);
    stale.kill();
    let dir = damaged.plan().data_dir.join("member");
    let segment = dir.join("wal/0000000000000001.wal");
    let short_log = fs::read(&segment).unwrap();
    wait_for(TIMEOUT, || damaged.client().put("key", "value").ok()).expect("a leader");
    wait_until_stored(damaged);
    damaged.kill();
    intact.kill();
    fs::write(segment, short_log).unwrap();
    fs::write(dir.join("DAMAGED"), "a page of the store is damaged").unwrap();

    stale.spawn();
    damaged.spawn();
    damaged.wait_log("does not vote until these members report", TIMEOUT);
    intact.spawn();
    cluster.members.iter().for_each(assert_refilled);
}

#[test]
fn a_learner_with_a_damaged_log_is_refilled() {
    let mut cluster = Cluster::builder(1).start();
    cluster.members[0].client().put("key", "value").unwrap();
    let before = cluster.add_member(true);
    cluster.settle();
    let learner = &mut cluster.members[1];
    stop_and_damage(learner);
    learner.spawn();
    learner.wait_log(MOVED, TIMEOUT);
    learner.wait_ready();
    assert_eq!(id(learner), before);
    cluster.members[0].client().put("later", "value").unwrap();
    cluster.settle();
    let promote = || cluster.members[0].client().member_promote(before).ok();
    wait_for(TIMEOUT, promote).expect("the learner catches up");
    let is_voter = || cluster.members[1].client().get("later").ok();
    wait_for(TIMEOUT, is_voter).expect("the learner applies its promotion");
    assert_refilled(&cluster.members[1]);
    cluster.assert_same_hash();
}

/// Goal: a crash while a start replaces a torn tail does not make the log look whole.
#[cfg(any(debug_assertions, feature = "failpoints"))]
#[test]
fn a_torn_tail_is_not_forgotten_in_a_second_crash() {
    let mut cluster = Cluster::builder(3).start();
    cluster.members[0].client().put("key", "value").unwrap();
    cluster.settle();
    cluster.kill_all();
    let member = &mut cluster.members[0];
    let segment = member
        .plan()
        .data_dir
        .join("member/wal/0000000000000001.wal");
    let bytes = fs::read(&segment).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() as u64;
    let file = fs::OpenOptions::new().write(true).open(segment).unwrap();
    file.write_all_at(b"torn", end + 2048).unwrap();

    let failpoint = ("GOFAIL_FAILPOINTS".into(), "walAfterSync=panic".into());
    member.plan_mut().variables.push(failpoint);
    member.spawn();
    assert_eq!(member.wait_exit(TIMEOUT).code(), Some(2));
    member.plan_mut().variables.pop();
    member.spawn();
    member.wait_log("does not vote until these members report", TIMEOUT);
    member.kill();
    let mut doctor = Command::new(env!("CARGO_BIN_EXE_fatedutl"));
    let doctor = doctor.args(["doctor", "--data-dir"]);
    let output = doctor.arg(&member.plan().data_dir).output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(printed.contains("members that may have it"), "{printed}");
    assert!(printed.contains("last entry   term "), "{printed}");
    cluster.members.iter_mut().for_each(Server::spawn);
    assert_refilled(&cluster.members[0]);
}

/// Goal: a command without the `--wal-dir` of a member keeps a snapshot that its log has recorded.
#[cfg(any(debug_assertions, feature = "failpoints"))]
#[test]
fn a_missing_log_does_not_drop_a_received_snapshot() {
    let builder = Cluster::builder(3).flag("--snapshot-count=3");
    let mut cluster = builder.flag("--snapshot-catchup-entries=1").start();
    let behind = cluster.follower();
    let member = &mut cluster.members[behind];
    let recorded = || member_files(member, "identity.json").pop();
    wait_for(TIMEOUT, recorded).expect("the member records its identity");
    member.kill();
    // A leader keeps its log for a member that has needed a snapshot at its start.
    for step in [1, 2] {
        let other = &mut cluster.members[(behind + step) % 3];
        if other.log().whole().contains("sending database snapshot") {
            other.restart();
        }
    }
    let others = [1, 2].map(|step| &cluster.members[(behind + step) % 3]);
    let client = others[0].client();
    client.put("key", "value").unwrap();
    let missed = client.status().unwrap().raft_index;
    let has_discarded = |other: &&Server| other.compacted_index() >= Some(missed);
    let revision = wait_for(TIMEOUT, || {
        let revision = client.put("key", "value").unwrap().header?.revision;
        let is_done = others.iter().all(has_discarded);
        is_done.then_some(revision)
    });
    let revision = revision.expect("both possible leaders discard the missed entry");
    // A snapshot has only the entries that are applied and committed to the store.
    for client in others.map(Server::client) {
        client.get("key").unwrap();
        client.defragment().unwrap();
    }
    let member = &mut cluster.members[behind];
    let failpoint = "raftBeforeApplySnap=panic".into();
    (member.plan_mut().variables).push(("GOFAIL_FAILPOINTS".into(), failpoint));
    member.spawn();
    assert!(!member.wait_exit(TIMEOUT).success());
    let dir = member.plan().data_dir.clone();
    fs::rename(dir.join("member/wal"), dir.join("log")).unwrap();
    let doctor = |flags: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_fatedutl"));
        command.args(["doctor", "--data-dir=."]).args(flags);
        command.current_dir(&dir).output().unwrap().status.success()
    };
    assert!(!doctor(&[]));
    let mut salvage = Command::new(env!("CARGO_BIN_EXE_fatedutl"));
    salvage.args(["salvage", "s.db", "--data-dir=.", "--wal-dir=log"]);
    let output = salvage.current_dir(&dir).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let expected = format!("it holds revision {revision}\n");
    assert!(printed.contains(&expected), "{printed}");
    assert!(doctor(&["--wal-dir=log"]));
}

/// Goal: the reason is not that of an absent log. A member of a cluster would remove such a marker
/// because its segments exist, and restart forever.
#[test]
fn a_blank_log_beside_an_unwritten_store_is_damage() {
    let mut member = Server::single(&["--backend-batch-interval=1h"]);
    let recorded = || member_files(&member, "identity.json").pop();
    wait_for(TIMEOUT, recorded).expect("the member records its identity");
    member.kill();
    let dir = member.plan().data_dir.join("member");
    let segment = dir.join("wal/0000000000000001.wal");
    let length = segment.metadata().unwrap().len();
    fs::File::create(&segment).unwrap().set_len(length).unwrap();
    member.spawn();
    assert_eq!(member.wait_exit(TIMEOUT).code(), Some(1));
    let reason = fs::read_to_string(dir.join("DAMAGED")).unwrap();
    assert!(!reason.contains("a store but no log"), "{reason}");
}

/// Deletes the store of a stopped member, and checks the revision that its log alone restores.
fn assert_log_is_salvaged(member: &Server, revision: i64) {
    for store in member_files(member, "store-") {
        fs::remove_dir_all(store).unwrap();
    }
    let mut salvage = Command::new(env!("CARGO_BIN_EXE_fatedutl"));
    salvage.args(["salvage", "s.db", "--data-dir=."]);
    let dir = &member.plan().data_dir;
    let output = salvage.current_dir(dir).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let expected = format!("it holds revision {revision}\n");
    assert!(printed.contains(&expected), "{printed}");
}

#[test]
fn a_member_that_lost_its_volume_returns_under_its_id() {
    let mut cluster = Cluster::builder(3).start();
    cluster.members[0].client().put("key", "value").unwrap();
    let joined = cluster.joining_member();
    cluster.members.push(joined);
    cluster.members[3].start();
    cluster.members[3].wait_log("this member was promoted to a voter", TIMEOUT);
    cluster.settle();
    let mut revision = 0;
    for client in cluster.clients() {
        let response = client.put("key", "value").unwrap();
        revision = response.header.unwrap().revision;
    }
    // A member with `--join`, and an initial member, whose flags do not list the fourth one. That
    // one comes last, because it must not lead with the heartbeat interval of long inquiries.
    for at in [3, cluster.leader()] {
        cluster.settle();
        let member = &mut cluster.members[at];
        let before = id(member);
        member.kill();
        // The log of a member that has started from a snapshot lacks the first entries.
        if !member.log().whole().contains("receiving database snapshot") {
            assert_log_is_salvaged(member, revision);
        }
        fs::remove_dir_all(&member.plan().data_dir).unwrap();
        match member.plan().join.is_some() {
            true => member.spawn(),
            false => member.spawn_with_long_inquiries(),
        }
        member.wait_log("this member has run before and has no data", TIMEOUT);
        assert_refilled(member);
        assert_eq!(id(member), before);
    }
    cluster.assert_same_hash();
}

/// Goal: `--join` returns an empty member to a cluster that has no quorum without it.
#[test]
fn one_of_two_voters_returns_with_join() {
    let mut cluster = Cluster::builder(1).start();
    let mut joined = cluster.joining_member();
    joined.start();
    joined.wait_log("this member was promoted to a voter", TIMEOUT);
    cluster.members[0].client().put("key", "value").unwrap();
    let before = id(&joined);
    joined.kill();
    fs::remove_dir_all(&joined.plan().data_dir).unwrap();
    joined.spawn();
    joined.wait_log("this member has run before and has no data", TIMEOUT);
    assert_refilled(&joined);
    assert_eq!(id(&joined), before);
}

#[test]
fn a_restarted_member_reveals_the_older_directory_of_another() {
    let mut cluster = Cluster::builder(3).start();
    let dir = cluster.members[0].plan().data_dir.clone();
    let older = dir.with_extension("older");
    cluster.members[0].kill();
    let copied = Command::new("cp").arg("-R").args([&dir, &older]).status();
    assert!(copied.unwrap().success());
    cluster.members[0].start();
    cluster.members[0].client().put("key", "value").unwrap();
    let status = cluster.members[0].client().status().unwrap();
    let id = status.header.unwrap().member_id.to_string();
    let recorded = || {
        let text = fs::read(member_files(&cluster.members[1], "identity.json").pop()?).ok()?;
        let file: serde_json::Value = serde_json::from_slice(&text).ok()?;
        (file["identity"]["applied"][&id].as_u64()? >= status.raft_applied_index).then_some(())
    };
    wait_for(TIMEOUT, recorded).expect("the progress is recorded");
    cluster.kill_all();
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&older, &dir).unwrap();

    cluster.members[..2].iter_mut().for_each(Server::spawn);
    cluster.members[0].wait_log("does not vote until these members report", TIMEOUT);
    cluster.members[2].spawn();
    assert_refilled(&cluster.members[0]);
}

/// Goal: the only member with the data keeps them, and mixes nothing into a cluster that the others
/// have founded again. The operator can then choose its history.
#[test]
fn a_survivor_and_a_second_history_ignore_each_other() {
    let mut cluster = Cluster::builder(3).flag("--founding-timeout=0s").start();
    for key in ["a", "b", "c", "d", "e", "f", "key"] {
        cluster.members[0].client().put(key, "value").unwrap();
    }
    cluster.members[0].terminate(TIMEOUT);
    cluster.kill_all();
    let empty = |member: &mut Server| {
        member.kill();
        fs::remove_dir_all(&member.plan().data_dir).unwrap();
    };
    cluster.members[1..].iter_mut().for_each(empty);
    cluster.members[1..].iter_mut().for_each(Server::spawn);
    cluster.members[1..].iter().for_each(Server::wait_ready);
    cluster.members[1].client().put("new", "value").unwrap();

    cluster.members[0].spawn();
    let keys = |member: &Server, is_serializable| {
        member.wait_log("ignoring a member with another history", TIMEOUT);
        let counts = ["new", "a"].map(|key| member.client().prefix(key, is_serializable));
        counts.map(|range| range.unwrap().count)
    };
    assert_eq!(keys(&cluster.members[1], false), [1, 0]);
    assert_eq!(keys(&cluster.members[2], false), [1, 0]);
    assert_eq!(keys(&cluster.members[0], true), [0, 1]);
    assert_eq!(cluster.members[1].metric("fated_network_peer_foreign"), 1);
    assert_eq!(member_files(&cluster.members[0], "damaged-").len(), 0);
    assert_eq!(cluster.members[1].metric("etcd_network_active_peers"), 1);

    // With the default timeout, the emptied members wait for a survivor that responds late.
    cluster.members[0].pause();
    for member in &mut cluster.members[1..] {
        empty(member);
        member.plan_mut().flags.clear();
    }
    cluster.members[1..].iter_mut().for_each(Server::spawn);
    cluster.members[1].wait_log("waiting for the other initial members", TIMEOUT);
    cluster.members[0].resume();
    cluster.members.iter().for_each(assert_refilled);
    cluster.assert_same_hash();
}

/// Goal: the alert for two histories also covers a survivor that the new cluster does not list,
/// and ends when that survivor stops.
#[test]
fn an_added_survivor_is_reported_while_it_runs() {
    let mut cluster = Cluster::builder(3).flag("--founding-timeout=0s").start();
    cluster.add_member(false);
    cluster.members[3].client().put("key", "value").unwrap();
    cluster.members[3].terminate(TIMEOUT);
    cluster.kill_all();
    let (founders, survivor) = cluster.members.split_at_mut(3);
    for member in &mut *founders {
        fs::remove_dir_all(&member.plan().data_dir).unwrap();
        member.spawn();
    }
    founders.iter().for_each(Server::wait_ready);

    let reports = |count| (founders[0].metric("fated_network_peer_foreign") == count).then_some(());
    survivor[0].spawn();
    wait_for(TIMEOUT, || reports(1)).expect("the survivor is reported");
    survivor[0].kill();
    wait_for(TIMEOUT, || reports(0)).expect("the report ends");
}

/// Goal: the skip of terms leaves a cluster that serves, and that the absent voter can enter.
#[test]
fn a_member_is_refilled_while_another_voter_is_away() {
    let mut cluster = Cluster::builder(5).start();
    cluster.members[0].client().put("key", "value").unwrap();
    cluster.settle();
    let leader = cluster.leader();
    let [absent, emptied] = [1, 2].map(|step| (leader + step) % 5);
    cluster.members[absent].kill();
    cluster.members[emptied].kill();
    fs::remove_dir_all(&cluster.members[emptied].plan().data_dir).unwrap();
    cluster.members[emptied].spawn();
    cluster.members[emptied].wait_log("skipping terms", TIMEOUT);
    assert_refilled(&cluster.members[emptied]);

    cluster.members[absent].spawn();
    assert_refilled(&cluster.members[absent]);
    assert!(cluster.members[absent].client().status().unwrap().raft_term > 1_000_000);
    cluster.assert_same_hash();
}

/// Method: locks all of `lock.mdb` during a restart. A reader of LMDB locks its first byte.
#[test]
fn another_reader_of_the_store_causes_no_damage() {
    let mut member = Server::single(&[]);
    member.client().put("key", "value").unwrap();
    member.terminate(TIMEOUT);
    let lock_file = fs::File::open(member_files(&member, "store-")[0].join("lock.mdb")).unwrap();
    fcntl_lock(&lock_file, FlockOperation::LockShared).unwrap();
    member.start();
    member.client().put("key", "later").unwrap();
    assert!(member.terminate(TIMEOUT).success());
    member.start();
    assert_eq!(member.client().get("key").unwrap(), Some("later".into()));
}

#[test]
fn without_a_repair_the_member_exits_and_keeps_its_files() {
    let mut single = Server::single(&[]);
    let mut cluster = Cluster::builder(2).flag("--auto-repair=false").start();
    for member in [&mut single, &mut cluster.members[0]] {
        stop_and_damage(member);
        for _ in 0..2 {
            member.spawn();
            assert_eq!(member.wait_exit(TIMEOUT).code(), Some(1));
            let line = member.wait_log("fatedutl salvage", TIMEOUT);
            assert!(line.contains("0000000000000001.wal"), "{line}");
            assert!(line.contains("If the cluster has only learners"), "{line}");
        }
        assert_eq!(member_files(member, "store-").len(), 1);
        assert_eq!(member_files(member, "damaged-").len(), 0);
    }
}

#[test]
fn a_single_member_without_store_and_log_founds_no_empty_cluster() {
    let mut member = Server::single(&[]);
    stop_and_damage(&mut member);
    for path in [
        member_files(&member, "store-"),
        member_files(&member, "wal"),
    ]
    .concat()
    {
        fs::remove_dir_all(path).unwrap();
    }
    member.spawn();
    assert_eq!(member.wait_exit(TIMEOUT).code(), Some(1));
    member.wait_log("its store and log are missing", TIMEOUT);
}

/// Goal: a damaged member finds the voters by its flags if all of them have moved since it ran.
#[test]
fn a_repair_uses_the_urls_of_the_flags() {
    let mut cluster = Cluster::builder(3).start();
    cluster.members[0].client().put("key", "value").unwrap();
    cluster.settle();
    let mut damaged = cluster.members.remove(2);
    stop_and_damage(&mut damaged);
    let plan = damaged.plan();
    let mut initial = vec![format!("{}={}", plan.name, plan.peer_url())];
    for member in &mut cluster.members {
        wait_for(TIMEOUT, || member.client().get("key").ok()).expect("a leader is elected");
        member.plan_mut().peer_port = free_port();
        let (name, url) = (member.plan().name.clone(), member.plan().peer_url());
        let mut tool = Command::new(env!("CARGO_BIN_EXE_fatedctl"));
        tool.arg(format!("--endpoints={}", member.endpoint()));
        tool.args(["member", "update", &name, "--peer-urls", &url]);
        assert!(tool.output().unwrap().status.success());
        member.restart();
        initial.push(format!("{name}={url}"));
    }
    damaged.plan_mut().initial_cluster = initial.join(",");
    damaged.spawn();
    damaged.wait_log(MOVED, TIMEOUT);
    assert_refilled(&damaged);
}
