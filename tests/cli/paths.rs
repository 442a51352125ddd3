//! Arguments that look like paths but name no local file are rejected before anything is created.

use std::{fs, os::unix::fs::FileTypeExt, process::Command};

use super::programs::{
    FATED, FATEDCTL, FATEDUTL, WAIT_TIMEOUT, assert_no_start, ctl, names, plan_in, run,
};
use crate::support::{Server, ports::free_port};

const URL: &str = "store://bucket/x";

#[test]
fn no_command_takes_a_url_for_a_path() {
    let home = tempfile::tempdir().unwrap();
    let unused = format!("127.0.0.1:{}", free_port());
    let commands = [
        (FATEDCTL, "snapshot backup s3:/bucket"),
        (FATEDCTL, "snapshot save URL"),
        (FATEDCTL, "record URL --listen UNUSED"),
        (FATEDCTL, "move --from UNUSED --to UNUSED --snapshot URL"),
        (FATEDCTL, "member discard-data URL --name a"),
        (FATEDCTL, "auth apply URL"),
        (FATEDCTL, "man URL"),
        (FATEDUTL, "snapshot restore s3:/bucket"),
        (FATEDUTL, "snapshot restore a.db --data-dir URL"),
        (FATEDUTL, "snapshot restore a.db --wal-dir URL"),
        (FATEDUTL, "snapshot export URL --data-dir a"),
        (FATEDUTL, "defrag --data-dir a --wal-dir URL"),
        (FATEDUTL, "certificates --dir URL"),
        (FATEDUTL, "check a --report URL"),
        (
            FATED,
            "grpc-proxy start --endpoints UNUSED --listen-addr UNUSED --data-dir URL",
        ),
        (FATED, "chaos --history URL -- true"),
    ];
    for (program, line) in commands {
        let mut line = line.replace("URL", URL).replace("UNUSED", &unused);
        if program == FATEDCTL {
            line += &format!(" --endpoints {unused}");
        }
        run(home.path(), program, &line).assert_failure("local paths");
    }
    for (program, command) in [(FATEDCTL, "backup"), (FATEDUTL, "restore")] {
        let line = format!("snapshot {command} {URL}");
        run(home.path(), program, &line).assert_failure("invalid URL of a backup");
    }
    for flag in ["data-dir", "wal-dir", "audit-log"] {
        let mut server = Server::new(plan_in(home.path(), "a", &[format!("--{flag}={URL}")]));
        server.spawn();
        server.wait_log("only local paths", WAIT_TIMEOUT);
    }
    assert_no_start(plan_in(home.path(), "host:/a", &[]), "only local paths");
    assert_eq!(names(home.path()), [""; 0]);
    assert_eq!(run(home.path(), FATEDUTL, &format!("check {URL}")).code, 2);
}

/// Goal: a snapshot does not replace a pipe, whose reader would receive nothing. A local folder
/// with a colon remains usable.
#[test]
fn snapshots_are_saved_to_regular_files() {
    let home = tempfile::tempdir().unwrap();
    let (dir, server) = (home.path(), Server::single(&[]));
    let made = Command::new("mkfifo").arg(dir.join("pipe")).status();
    assert!(made.unwrap().success());
    for target in ["pipe", "-"] {
        ctl(dir, &server, &format!("snapshot save {target}")).assert_failure("regular file");
        let export = format!("snapshot export {target} --data-dir a");
        run(dir, FATEDUTL, &export).assert_failure("regular file");
    }
    assert!(dir.join("pipe").metadata().unwrap().file_type().is_fifo());
    ctl(dir, &server, "snapshot backup ./a:/b").assert_success("Snapshot saved");
    assert_eq!(names(dir), ["a:", "pipe"]);
}

#[test]
fn a_snapshot_does_not_replace_the_files_of_a_member() {
    let home = tempfile::tempdir().unwrap();
    let (dir, store) = (home.path(), "a/member/store-0000000000000001");
    fs::create_dir_all(dir.join(store)).unwrap();
    fs::write(dir.join(store).join("data.mdb"), "only copy").unwrap();
    std::os::unix::fs::symlink(store, dir.join("link")).unwrap();
    let (data, segment) = (format!("{store}/data.mdb"), "log/0000000000000001.wal");
    fs::create_dir(dir.join("a/member/sealed-1")).unwrap();
    let (received, identity) = ("a/member/sealed-1/data.mdb", "link/../identity.json");
    fs::write(dir.join(received), "only copy").unwrap();
    for target in [data.as_str(), "link/saved.db", segment, received, identity] {
        for command in ["salvage", "snapshot export"] {
            let line = format!("{command} {target} --data-dir a");
            run(dir, FATEDUTL, &line).assert_failure("the store or the log of a member");
        }
    }
    assert_eq!(names(&dir.join(store)), ["data.mdb"]);
}

/// Goal: the snapshot of a cluster that has lost its data does not replace the last good one.
#[test]
fn a_snapshot_with_a_higher_revision_is_kept() {
    let home = tempfile::tempdir().unwrap();
    let (dir, full) = (home.path(), Server::single(&[]));
    full.client().put("key", "value").unwrap();
    for file in ["a.db", "a.db", "b.db"] {
        ctl(dir, &full, &format!("snapshot save {file}")).assert_success("Snapshot saved");
    }
    drop(full);
    let mut empty = Server::single(&[]);
    ctl(dir, &empty, "snapshot save a.db").assert_success("with revision 2");
    empty.terminate(WAIT_TIMEOUT);
    let data_dir = empty.plan().data_dir.display();
    let export = format!("snapshot export b.db --data-dir {data_dir}");
    run(dir, FATEDUTL, &export).assert_success("with revision 2");
    assert_eq!(names(dir), ["a.db", "a.db.kept-1", "b.db", "b.db.kept-1"]);

    // A link to itself cannot be opened, also by root. A job may have encrypted a file.
    std::os::unix::fs::symlink("c.db", dir.join("c.db")).unwrap();
    fs::write(dir.join("d.db"), "encrypted").unwrap();
    let earlier_format = [&fated_core::backend::stream::MAGIC[..], &[0; 4096]].concat();
    fs::write(dir.join("e.db"), earlier_format).unwrap();
    let whole = fs::read(dir.join("a.db.kept-1")).unwrap();
    fs::write(dir.join("f.db"), &whole[..whole.len() - 8192]).unwrap();
    for file in ["c.db", "d.db", "e.db", "f.db"] {
        let export = format!("snapshot export {file} --data-dir {data_dir}");
        run(dir, FATEDUTL, &export).assert_success("");
    }
    let expected = "c.db c.db.kept-1 d.db e.db e.db.kept-1 f.db f.db.kept-1";
    assert_eq!(names(dir)[4..].join(" "), expected);
}
