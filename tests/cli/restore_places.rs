//! A member that starts after a restore serves the restored keys, or it does not start.

use std::{fs, path::Path};

use super::programs::{
    Exit, FATEDUTL, WAIT_TIMEOUT, assert_no_start, names, plan_in, run, save_snapshot,
};
use crate::support::{Server, permit::Permit, server::MemberPlan};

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
    restore(dir, "--data-dir d --wal-dir d/member/wal").assert_success("restored");
    assert_no_start(plan_in(dir, "d/member", &[]), "give its parent");
    restore(dir, "--data-dir e --wal-dir log").assert_failure("wal-dir \"log\" not empty");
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
        "old/restoring/member/wal",
    ] {
        fs::create_dir_all(dir.join(folder)).unwrap();
    }
    let staged = dir.join("late/restoring").join(store);
    fs::rename(dir.join("late/member").join(store), staged).unwrap();
    assert_no_start(plan_in(dir, "late/restoring", &[]), "give its parent");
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
