//! Clusters restored from a snapshot.

use std::{
    fs,
    path::Path,
    process::{Command, Output},
};

use fated::pb::etcdserverpb::SnapshotRequest;

use crate::support::{Client, Cluster, Server, TIMEOUT, server::MemberPlan, wait_for};

/// Log message of members of different clusters.
const MISMATCH: &str = "cluster ID mismatch";

/// Saves a snapshot.
pub fn save(client: &Client, file: &Path) {
    let saved = client.block_on(async {
        let mut messages = client.maintenance().snapshot(SnapshotRequest {}).await?;
        let mut whole = Vec::new();
        while let Some(message) = messages.get_mut().message().await? {
            whole.extend_from_slice(&message.blob);
        }
        Ok::<_, tonic::Status>(whole)
    });
    fs::write(file, saved.unwrap()).unwrap();
}

/// Runs `fatedutl snapshot restore` for a member.
pub fn restore(file: &Path, plan: &MemberPlan, more: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_fatedutl"));
    command.args(["snapshot", "restore"]).arg(file);
    command.arg("--data-dir").arg(&plan.data_dir);
    command.args(["--name", &plan.name, "--initial-cluster-token", "test"]);
    command.args(["--initial-cluster", &plan.initial_cluster]);
    command.args(["--initial-advertise-peer-urls", &plan.peer_url()]);
    command.args(more).output().unwrap()
}

fn assert_rejected(output: &Output, reason: &str) {
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && text.contains(reason), "{text}");
}

/// Goal: three members continue from the snapshot, and a new member can join them.
#[test]
fn a_cluster_is_restored_from_a_snapshot() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("saved.db");
    let mut cluster = Cluster::builder(3).start();
    let client = cluster.members[0].client();
    for number in 0..60 {
        client.put(format!("k{}", number % 15), "v").unwrap();
    }
    let last = client.delete("k7").unwrap().header.unwrap().revision;
    client.compact(last - 20).unwrap();
    save(&client, &file);
    let before = (
        client.prefix("k", false).unwrap().kvs,
        client.hash_kv(last).unwrap(),
    );
    cluster.kill_all();
    for member in &mut cluster.members {
        let plan = member.plan_mut();
        assert_rejected(&restore(&file, plan, &[]), "not empty");
        fs::remove_dir_all(&plan.data_dir).unwrap();
        let output = restore(&file, plan, &[]);
        assert!(output.status.success(), "{output:?}");
        assert_rejected(&restore(&file, plan, &[]), "not empty");
    }
    cluster.start_all();
    let client = cluster.members[1].client();
    let hash = client.hash_kv(last).unwrap();
    assert_eq!(client.prefix("k", false).unwrap().kvs, before.0);
    assert_eq!(
        (hash.hash, hash.compact_revision),
        (before.1.hash, before.1.compact_revision)
    );
    assert_eq!(
        client.put("new", "1").unwrap().header.unwrap().revision,
        last + 1
    );
    cluster.add_member(false);
    cluster.settle();
    cluster.assert_same_hash();
}

/// Goal: members that are restored while an old member still runs keep the state of the backup, and
/// both sides log why they do not connect. The id of the new cluster is kept regardless of the
/// flags, and members added later receive it.
#[test]
fn a_forgotten_member_cannot_join_a_restored_cluster() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("saved.db");
    let mut cluster = Cluster::builder(3).start();
    let client = cluster.members[0].client();
    let old = client.put("precious", "yes").unwrap().header.unwrap();
    save(&client, &file);
    for _ in 0..20 {
        client.put("later", "1").unwrap();
    }
    client.delete("precious").unwrap();
    let (restored, forgotten) = cluster.members.split_at_mut(2);
    restored.iter_mut().for_each(|member| member.kill());
    for member in &mut *restored {
        let plan = member.plan_mut();
        fs::remove_dir_all(&plan.data_dir).unwrap();
        assert!(restore(&file, plan, &[]).status.success());
        let ignored = [
            "--initial-cluster-state=existing",
            "--initial-cluster-token=x",
        ];
        plan.flags.extend(ignored.map(str::to_owned));
        member.spawn();
    }
    let holds = |member: &Server| {
        let client = member.client();
        let restored_value = client.get("precious").unwrap();
        assert_eq!(
            restored_value.as_deref(),
            Some(&b"yes"[..]),
            "{}",
            member.plan().name
        );
        assert_eq!(client.get("later").unwrap(), None, "{}", member.plan().name);
    };
    for member in &*restored {
        member.wait_ready();
        member.wait_log(MISMATCH, TIMEOUT);
    }
    forgotten[0].wait_log(MISMATCH, TIMEOUT);
    restored.iter().for_each(holds);
    let new = restored[0]
        .client()
        .put("new", "1")
        .unwrap()
        .header
        .unwrap();
    assert_ne!(new.cluster_id, old.cluster_id);
    assert_eq!(new.revision, old.revision + 1);
    // Applies the remedy that the log suggests.
    forgotten[0].kill();
    let plan = forgotten[0].plan_mut();
    fs::remove_dir_all(&plan.data_dir).unwrap();
    assert!(restore(&file, plan, &[]).status.success());
    forgotten[0].start();
    cluster.add_member(false);
    cluster.settle();
    cluster.assert_same_hash();
    for client in cluster.clients() {
        let put = client.put("new", "2").unwrap().header.unwrap();
        assert_eq!(put.cluster_id, new.cluster_id);
    }
}

/// Goal: the id of a restored cluster depends only on the restored state and the source cluster.
/// Method: saves snapshots from two members with equal state, restores both, saves again without a
/// change, and restores that.
#[test]
fn equal_backups_make_one_cluster() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::builder(3).start();
    cluster.members[0].client().put("k", "v").unwrap();
    cluster.settle();
    let restored = |from: &Path, name: &str, more: &[&str]| {
        let plan = MemberPlan::new("m0", &home.path().join(name), &[]);
        let plan = MemberPlan {
            peer_port: 1,
            initial_cluster: "m0=http://127.0.0.1:1".to_owned(),
            ..plan
        };
        let output = restore(from, &plan, more);
        let text = String::from_utf8(output.stderr).unwrap();
        let id = text
            .trim()
            .rsplit_once("cluster ")
            .map(|(_, id)| id.to_owned());
        (plan, id.unwrap_or_else(|| panic!("{text}")))
    };
    let files = [0, 1].map(|number| {
        let file = home.path().join(format!("{number}.db"));
        save(&cluster.members[number].client(), &file);
        file
    });
    let (plan, first) = restored(&files[0], "first", &[]);
    assert_eq!(restored(&files[1], "second", &[]).1, first);
    let raised = ["--bump-revision", "5", "--mark-compacted"];
    assert_ne!(restored(&files[0], "raised", &raised).1, first);
    let again = home.path().join("again.db");
    let mut export = Command::new(env!("CARGO_BIN_EXE_fatedutl"));
    export.args(["snapshot", "export"]).arg(&again);
    export.arg("--data-dir").arg(&plan.data_dir);
    assert!(export.status().unwrap().success());
    assert_ne!(restored(&again, "again", &[]).1, first);
}

/// Goal: a member that was started without the snapshot is detected.
#[test]
fn a_member_without_the_snapshot_is_detected() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("saved.db");
    let mut cluster = Cluster::builder(3).start();
    let client = cluster.members[0].client();
    client.put("k", "v").unwrap();
    save(&client, &file);
    cluster.kill_all();
    for (number, member) in cluster.members.iter_mut().enumerate() {
        let plan = member.plan_mut();
        fs::remove_dir_all(&plan.data_dir).unwrap();
        if number < 2 {
            assert!(restore(&file, plan, &[]).status.success());
        }
    }
    for member in &mut cluster.members {
        member.spawn();
    }
    cluster.members[2].wait_log(MISMATCH, TIMEOUT);
    let client = cluster.members[0].client();
    let read = wait_for(TIMEOUT, || client.get("k").ok());
    assert_eq!(read.flatten().as_deref(), Some(&b"v"[..]));
}

/// Goal: an incomplete or invalid snapshot is rejected with its reason, and leaves no files behind.
#[test]
fn damaged_snapshots_are_not_restored() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("saved.db");
    let server = crate::support::Server::single(&[]);
    let client = server.client();
    client.put("k", "v").unwrap();
    save(&client, &file);
    let whole = fs::read(&file).unwrap();
    let mut flipped = whole.clone();
    flipped[9000] ^= 1;
    let plan = MemberPlan::new("m0", home.path(), &[]);
    let cases: [(&[u8], &[&str], &str); 7] = [
        (&flipped, &[], "expected sha256 ["),
        (&whole[..whole.len() - 32], &[], "snapshot missing hash"),
        (
            &whole[..4096],
            &["--skip-hash-check"],
            "the file is too short",
        ),
        (
            b"no snapshot",
            &["--skip-hash-check"],
            "the file is not a snapshot",
        ),
        (b"", &["--skip-hash-check"], "the file is not a snapshot"),
        (
            &whole,
            &["--bump-revision", "5"],
            "--mark-compacted required",
        ),
        (&whole, &["--name", "other"], "other"),
    ];
    for (bytes, flags, reason) in cases {
        fs::write(&file, bytes).unwrap();
        assert_rejected(&restore(&file, &plan, flags), reason);
        let left: Vec<_> = fs::read_dir(home.path()).unwrap().collect();
        assert_eq!(left.len(), 1, "{left:?} after {reason}");
    }
    fs::write(&file, &whole).unwrap();
    let raised = restore(
        &file,
        &plan,
        &["--bump-revision", "1000", "--mark-compacted"],
    );
    let text = String::from_utf8_lossy(&raised.stderr);
    assert!(text.contains("restored revision 1002"), "{text}");
}
