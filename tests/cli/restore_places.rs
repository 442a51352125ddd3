//! A member that starts after a restore serves the restored keys, or it does not start.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use super::programs::{
    Exit, FATEDUTL, WAIT_TIMEOUT, assert_no_start, lose_last_meta_page, names, plan_in, run,
    save_snapshot,
};
use crate::support::{Server, permit::Permit, server::MemberPlan, wait_for};

fn restore(dir: &Path, flags: &str) -> Exit {
    run(dir, FATEDUTL, &format!("snapshot restore saved.db {flags}"))
}

fn assert_restored(plan: MemberPlan) {
    let _permit = Permit::take(1);
    let mut server = Server::new(plan);
    server.start();
    assert!(server.client().get("saved").unwrap().is_some());
}

#[test]
fn a_start_without_a_data_directory_finds_a_restore_without_one() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    save_snapshot(dir);
    restore(dir, "").assert_success("default.etcd");
    assert_restored(plan_in(dir, "", &[]));
    assert_eq!(names(dir), ["default.etcd", "saved.db"]);
    // The server would prefer this member to a restored one.
    fs::rename(dir.join("default.etcd"), dir.join("default.fated")).unwrap();
    restore(dir, "").assert_failure("default.fated holds a member");
    restore(dir, "--skip-existing").assert_success("not restored");
    restore(dir, "--data-dir default.etcd").assert_success("restored");
    let _permit = Permit::take(1);
    let mut server = Server::new(plan_in(dir, "", &[]));
    server.spawn();
    server.wait_log("another default directory", WAIT_TIMEOUT);
}

#[test]
fn an_empty_wal_dir_selects_the_default() {
    let home = tempfile::tempdir().unwrap();
    save_snapshot(home.path());
    restore(home.path(), "--wal-dir= --data-dir a").assert_success("restored");
    assert_restored(plan_in(home.path(), "a", &[]));
}

/// Goal: a configuration file without `data-dir` does not hide the member of the systemd unit.
#[test]
fn a_start_without_a_data_directory_founds_no_member_inside_another() {
    let home = tempfile::tempdir().unwrap();
    save_snapshot(home.path());
    restore(home.path(), "--data-dir a").assert_success("restored");
    let dir = home.path().join("a");
    let before = names(&dir);
    assert_no_start(plan_in(&dir, "", &[]), "data-dir is not set");
    assert_eq!(names(&dir), before);
    assert_restored(plan_in(&dir, ".", &[]));
}

/// Goal: the member can start after root has inspected its restored directory.
#[test]
fn a_new_lock_file_belongs_to_the_owner_of_the_directory() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    save_snapshot(dir);
    restore(dir, "--data-dir a").assert_success("restored");
    // Only root can change the owner. For other users, the test passes trivially.
    let _ = std::os::unix::fs::chown(dir.join("a"), Some(65534), None);
    assert_eq!(run(dir, FATEDUTL, "log --data-dir a").code, 0);
    let owner = |path: &str| dir.join(path).metadata().unwrap().uid();
    assert_eq!(owner("a/LOCK"), owner("a"));
}

/// Goal: a directory whose store and log a repair has moved aside still counts as a member's.
#[test]
fn a_directory_with_only_an_identity_holds_a_member() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    save_snapshot(dir);
    restore(dir, "").assert_success("default.etcd");
    let member = dir.join("default.etcd/member");
    {
        let _permit = Permit::take(1);
        let mut server = Server::new(plan_in(dir, "", &[]));
        server.start();
        let recorded = || member.join("identity.json").exists().then_some(());
        wait_for(WAIT_TIMEOUT, recorded).expect("the member records its identity");
        server.kill();
    }
    for name in ["store-0000000000000001", "wal"] {
        fs::remove_dir_all(member.join(name)).unwrap();
    }
    restore(dir, "--skip-existing").assert_success("not restored");
    run(dir, FATEDUTL, "doctor --data-dir default.etcd").assert_failure("its store is missing");
    assert_no_start(plan_in(dir, "", &[]), "its store and log are missing");
}

/// Goal: new volumes are accepted at each place of the data and the log, and keep their files also
/// if a restore fails.
#[test]
fn a_restore_accepts_mounted_volumes() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    save_snapshot(dir);
    fs::write(dir.join("bad.db"), "no snapshot").unwrap();
    for (data_dir, wal_dir) in [("a", "./a/member/wal"), ("b", "b/wal"), ("c", "log")] {
        for volume in [data_dir, wal_dir] {
            fs::create_dir_all(dir.join(volume).join("lost+found")).unwrap();
        }
        let flags = format!("--data-dir {data_dir} --wal-dir {wal_dir}");
        let before = [data_dir, wal_dir].map(|volume| names(&dir.join(volume)));
        run(dir, FATEDUTL, &format!("snapshot restore bad.db {flags}")).assert_failure("hash");
        assert_eq!([data_dir, wal_dir].map(|it| names(&dir.join(it))), before);
        restore(dir, &flags).assert_success("restored");
        restore(dir, &flags).assert_failure("not empty");
        assert_restored(plan_in(dir, data_dir, &[format!("--wal-dir={wal_dir}")]));
    }
    // A store cannot be renamed to another file system.
    let volume = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let volume = volume.unwrap();
    fs::create_dir(dir.join("f")).unwrap();
    std::os::unix::fs::symlink(volume.path(), dir.join("f/member")).unwrap();
    restore(dir, "--data-dir f --wal-dir f/wal").assert_success("restored");
    let expected = ["log-location", "store-0000000000000001"];
    assert_eq!(names(volume.path()), expected);
    restore(dir, "--data-dir d --wal-dir d/member/wal").assert_success("restored");
    assert_no_start(plan_in(dir, "d/member", &[]), "give its parent");
    let swapped = ["--wal-dir=c".to_owned()];
    assert_no_start(plan_in(dir, "log", &swapped), "are swapped");
    restore(dir, "--data-dir e --wal-dir log").assert_failure("wal-dir \"log\" not empty");
    fs::create_dir(dir.join("used")).unwrap();
    let used = fs::File::open(dir.join("used")).unwrap();
    used.lock().unwrap();
    restore(dir, "--data-dir e --wal-dir used").assert_failure("already uses the log");
    // The volumes of these links are not mounted.
    for (link, wal_dir) in [("link", "link"), ("e/member", "e/wal")] {
        std::os::unix::fs::symlink("unmounted/volume", dir.join(link)).unwrap();
        restore(dir, &format!("--data-dir e --wal-dir {wal_dir}")).assert_failure(link);
        assert!(dir.join(link).is_symlink());
    }
}

#[test]
fn a_restored_store_starts_without_its_last_meta_page() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    save_snapshot(dir);
    restore(dir, "--data-dir new").assert_success("restored");
    lose_last_meta_page(&dir.join("new"));
    assert_restored(plan_in(dir, "new", &[]));
}

/// Goal: the log that remains on its own volume does not undo a restore.
#[test]
fn the_log_from_before_a_restore_is_rejected() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    save_snapshot(dir);
    let plan = |data_dir| plan_in(dir, data_dir, &["--wal-dir=log".to_owned()]);
    {
        let _permit = Permit::take(1);
        let mut old = Server::new(plan("old"));
        // A restore that was killed before it wrote a segment has left its claim.
        fs::create_dir(dir.join("log")).unwrap();
        fs::write(dir.join("log/.restoring"), "").unwrap();
        old.start();
        assert!(!dir.join("log/.restoring").exists());
        old.client().put("unwanted", "value").unwrap();
    }
    restore(dir, "--data-dir new").assert_success("restored");
    assert_no_start(plan("new"), "belongs to cluster");
    for command in ["doctor", "snapshot export x.db"] {
        let line = format!("{command} --data-dir new --wal-dir log");
        run(dir, FATEDUTL, &line).assert_failure("belongs to cluster");
    }
    assert_restored(plan_in(dir, "new", &[]));
}

/// Goal: a restored store without its log neither founds nor joins a cluster.
#[test]
fn a_restored_store_does_not_start_with_another_log_directory() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    save_snapshot(dir);
    restore(dir, "--data-dir new").assert_success("restored");
    let plan = plan_in(dir, "new", &["--wal-dir=log".to_owned()]);
    assert_no_start(plan, "give the --wal-dir of the restore");
    assert_restored(plan_in(dir, "new", &[]));
}

/// Goal: a restored single member without its store exits at each start, until the store returns.
#[test]
fn a_restored_log_does_not_start_without_its_store() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    save_snapshot(dir);
    restore(dir, "--data-dir new").assert_success("restored");
    let store = dir.join("new/member/store-0000000000000001");
    fs::rename(&store, dir.join("away")).unwrap();
    for _ in 0..2 {
        assert_no_start(plan_in(dir, "new", &[]), "has a log but no store in");
    }
    fs::rename(dir.join("away"), &store).unwrap();
    assert_restored(plan_in(dir, "new", &[]));
}

/// Goal: two commands never write into one snapshot or temporary store. Method: holds the lock of
/// the first one, and leaves its store.
#[test]
fn a_snapshot_that_is_being_written_is_left_unchanged() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    save_snapshot(dir);
    restore(dir, "--data-dir d").assert_success("restored");
    fs::write(dir.join("x.db.part"), vec![1; 1 << 20]).unwrap();
    let first = fs::File::open(dir.join("x.db.part")).unwrap();
    first.lock().unwrap();
    let export = || run(dir, FATEDUTL, "snapshot export x.db --data-dir d");
    export().assert_failure("another process writes");
    assert_eq!(first.metadata().unwrap().len(), 1 << 20);
    first.unlock().unwrap();
    export().assert_success("saved");
    run(dir, FATEDUTL, "snapshot restore x.db --data-dir e").assert_success("restored");
    fs::rename(dir.join("e/member"), dir.join("x.db.hashing")).unwrap();
    let before = names(dir);
    run(dir, FATEDUTL, "hashkv x.db").assert_success(", 2, ");
    assert_eq!(names(dir), before);
}

/// Goal: no member starts from an interrupted restore, and the same command completes it. Method:
/// recreates the files at its start, before its last rename, and of an earlier version.
#[test]
fn an_interrupted_restore_is_repeated() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    save_snapshot(dir);
    restore(dir, "--data-dir late").assert_success("restored");
    let store = "store-0000000000000001";
    for folder in [
        "early/restoring",
        "late/restoring",
        "late/member/restoring",
        "old/restoring/member/wal",
    ] {
        fs::create_dir_all(dir.join(folder)).unwrap();
    }
    let staged = dir.join("late/member/restoring").join(store);
    fs::rename(dir.join("late/member").join(store), staged).unwrap();
    assert_no_start(
        plan_in(dir, "late/member/restoring", &[]),
        "give its parent",
    );
    for data_dir in ["early", "late", "old"] {
        assert_no_start(plan_in(dir, data_dir, &[]), "snapshot restore again");
        run(dir, FATEDUTL, &format!("doctor --data-dir {data_dir}")).assert_failure("interrupted");
        let flags = format!("--data-dir {data_dir} --skip-existing");
        restore(dir, &flags).assert_success("restored revision");
        assert_eq!(names(&dir.join(data_dir)), ["member"]);
    }
    assert_restored(plan_in(dir, "late", &[]));
    fs::create_dir_all(dir.join("own/restoring/notes")).unwrap();
    restore(dir, "--data-dir own").assert_failure("not empty");
    assert!(dir.join("own/restoring/notes").exists());
}
