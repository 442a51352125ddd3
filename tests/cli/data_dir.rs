//! Data directories in which no new member may be created: those with data of etcd or of other
//! programs.

use std::{fs, ops::Range, path::Path};

use super::programs::{FATEDUTL, assert_no_start, run};
use crate::support::{Server, TIMEOUT, permit::Permit, server::MemberPlan};

/// Writes the first page of an etcd store.
fn write_bolt_page(path: &Path) {
    let mut page = vec![0; 4096];
    page[16..20].copy_from_slice(&0xED0C_DAED_u32.to_le_bytes());
    write(path, &page);
}

fn write(path: &Path, bytes: &[u8]) {
    fs::create_dir_all(path.parent().expect("a file in a directory")).unwrap();
    fs::write(path, bytes).unwrap();
}

fn write_etcd_log(dir: &Path) {
    write(
        &dir.join("0000000000000000-0000000000000000.wal"),
        &[0; 4096],
    );
}

/// Returns all files below a directory.
fn files(dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let path = entry.unwrap().path();
        found.push(path.display().to_string());
        found.extend(files(&path));
    }
    found.sort();
    found
}

/// Goal: if a new empty store would look like a loss of all data or is probably a mistake, the
/// member exits with an error that names the directory, and changes nothing.
#[test]
fn no_empty_store_replaces_existing_data() {
    let _permit = Permit::take(1);
    type CreateFiles = fn(&Path);
    let cases: [(&str, CreateFiles, &str, &str); 14] = [
        (
            "store",
            |dir| write_bolt_page(&dir.join("member/snap/db")),
            "",
            "member/snap/db",
        ),
        (
            "log",
            |dir| write_etcd_log(&dir.join("member/wal")),
            "",
            "make-mirror",
        ),
        (
            "snapshots",
            |dir| {
                write(
                    &dir.join("member/snap/0000000000000002-00000000000186a5.snap"),
                    b"x",
                )
            },
            "",
            "make-mirror",
        ),
        (
            "elsewhere",
            |dir| write_etcd_log(&dir.join("../log")),
            "--wal-dir=log",
            "make-mirror",
        ),
        (
            "inner",
            |dir| write_bolt_page(&dir.join("snap/db")),
            "",
            "make-mirror",
        ),
        (
            "innermost",
            |dir| write_bolt_page(&dir.join("db")),
            "",
            "make-mirror",
        ),
        (
            "parent",
            |dir| write_bolt_page(&dir.join("default.etcd/member/snap/db")),
            "",
            "default.etcd",
        ),
        (
            "ours",
            |dir| write(&dir.join("m1/member/wal/0000000000000001.wal"), b"x"),
            "",
            "ours/m1 does",
        ),
        (
            "copy",
            |dir| write(&dir.join("member/member/identity.json"), b"x"),
            "",
            "copy/member does",
        ),
        (
            "moved",
            |dir| write_bolt_page(&dir.join("member/member/snap/db")),
            "",
            "member/member/snap/db",
        ),
        (
            "database",
            |dir| {
                write(&dir.join("base/1/1259"), b"x");
                write(&dir.join("PG_VERSION"), b"15");
            },
            "",
            "PG_VERSION",
        ),
        (
            "keys",
            |dir| write(&dir.join("dump.rdb"), b"x"),
            "",
            "dump.rdb",
        ),
        (
            "backup",
            |dir| write(&dir.join("timelines/00000001"), b"x"),
            "",
            "continuous backup",
        ),
        ("file", |dir| write_bolt_page(dir), "", "make-mirror"),
    ];
    for (name, make, flag, expected) in cases {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join(name);
        make(&dir);
        let before = files(home.path());
        let mut plan = MemberPlan::new(name, home.path(), &[]);
        if let Some((flag, place)) = flag.split_once('=') {
            let place = home.path().join(place).display().to_string();
            plan.flags = vec![format!("{flag}={place}")];
        }
        let mut server = Server::new(plan);
        server.spawn();
        let status = server.wait_exit(TIMEOUT);
        assert_eq!(status.code(), Some(1), "{name}");
        let line = server.wait_log("\"level\":\"error\"", TIMEOUT);
        let contains_path = line.contains(&*home.path().to_string_lossy());
        assert!(contains_path && line.contains(expected), "{name}: {line}");
        assert_eq!(files(home.path()), before, "{name}");
    }
}

/// Goal: if the binary replaces etcd in its working directory without `--data-dir`, no empty store
/// is created either. With an explicit data directory it is.
#[test]
fn etcds_default_directory_is_noticed() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    write_bolt_page(&home.path().join("m1.etcd/member/snap/db"));
    let mut plan = MemberPlan::new("m1", home.path(), &[]);
    plan.data_dir = "".into();
    // Only the member changes its working directory, not the test.
    let script = format!("cd '{}' && exec \"$0\" \"$@\"", home.path().display());
    plan.prefix = ["sh", "-c", &script].map(str::to_owned).to_vec();
    let mut server = Server::new(plan);
    server.spawn();
    assert_eq!(server.wait_exit(TIMEOUT).code(), Some(1));
    server.wait_log("m1.etcd holds the data of etcd", TIMEOUT);
    assert!(!home.path().join("m1.fated").exists());
    server.plan_mut().data_dir = "m1.fated".into();
    server.start();
    server.kill();
    // A member exists now, so the explicit directory is no longer needed.
    server.plan_mut().data_dir = "".into();
    server.start();
}

/// Goal: files of file systems, images and administrators do not prevent a start, and neither does
/// a member that an earlier version created next to the data of etcd.
#[test]
fn unrelated_files_do_not_prevent_a_start() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("m1");
    fs::create_dir_all(dir.join("lost+found")).unwrap();
    fs::create_dir_all(dir.join("member/snap")).unwrap();
    write(&dir.join(".snapshots/1/info"), b"x");
    write(&dir.join("logs/old.log"), b"x");
    write(&dir.join("member_id"), b"x");
    write(&dir.join("backups/monday.db"), b"x");
    let log = format!("--log-outputs=stderr,{}", dir.join("logs/m1.log").display());
    let mut server = Server::new(MemberPlan::new("m1", home.path(), &[log]));
    server.start();
    server.wait_log("found invalid file under data directory", TIMEOUT);
    server.client().put("k", "v").unwrap();
    server.kill();
    write_bolt_page(&dir.join("member/snap/db"));
    server.start();
    server.wait_log("ignoring etcd data next to", TIMEOUT);
    assert!(server.client().get("k").unwrap().is_some());
}

#[test]
fn configured_logs_cause_no_warning() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("m1");
    // Names are checked in order, so the warning for `notes` is the last one.
    for name in ["audit.log", "m1.log", "notes"] {
        write(&dir.join(name), b"");
    }
    let flags = [
        format!("--audit-log={}/audit.log", dir.display()),
        format!("--log-outputs=stderr,file://{}/m1.log", dir.display()),
    ];
    let mut server = Server::new(MemberPlan::new("m1", home.path(), &flags));
    server.start();
    let line = server.wait_log("found invalid file under data directory", TIMEOUT);
    assert!(line.contains(r#""filename":"notes""#), "{line}");
}

/// Goal: a member that is given the `--wal-dir` of another one leaves that log unchanged.
#[test]
fn the_log_of_another_member_is_rejected() {
    use crate::support::{Server, TIMEOUT};

    let logs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let flags = logs
        .each_ref()
        .map(|log| format!("--wal-dir={}", log.path().display()));
    let [mut owner, mut other] = flags.each_ref().map(|flag| Server::single(&[flag]));
    for server in [&owner, &other] {
        let identity = server.plan().data_dir.join("member/identity.json");
        crate::support::wait_for(TIMEOUT, || identity.exists().then_some(())).expect("written");
    }
    owner.client().put("key", "value").unwrap();
    other.kill();
    other.plan_mut().flags = vec![flags[0].clone()];
    for reason in ["another process already uses the log", "belongs to member"] {
        other.spawn();
        assert_eq!(other.wait_exit(TIMEOUT).code(), Some(1));
        other.wait_log(reason, TIMEOUT);
        owner.kill();
    }
    assert!(!other.plan().data_dir.join("member/DAMAGED").exists());
    // A wrong data directory leaves the log unchanged too.
    let dir = owner.plan().data_dir.clone();
    owner.plan_mut().data_dir = dir.with_extension("wrong");
    owner.spawn();
    assert_eq!(owner.wait_exit(TIMEOUT).code(), Some(1));
    owner.wait_log("check that --data-dir is correct", TIMEOUT);
    owner.plan_mut().data_dir = dir;
    owner.start();
    assert!(owner.client().get("key").unwrap().is_some());
}

/// Goal: a changed `--wal-dir` needs the newest log, also while the store lacks the last writes.
#[test]
fn a_log_that_was_left_behind_is_rejected() {
    let home = tempfile::tempdir().unwrap();
    let mut server = Server::single(&[]);
    let member = server.plan().data_dir.join("member");
    let moved = vec![
        format!("--wal-dir={}", home.path().display()),
        "--backend-batch-interval=1h".to_owned(),
    ];
    server.kill();
    for entry in fs::read_dir(member.join("wal")).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), home.path().join(entry.file_name())).unwrap();
    }
    server.plan_mut().flags = moved.clone();
    server.start();
    server.client().put("key", "value").unwrap();
    server.client().put("torn", "value").unwrap();
    server.kill();
    let name = "0000000000000001.wal";
    let (segment, left) = (home.path().join(name), member.join("wal").join(name));
    let log = fs::read(&segment).unwrap();
    let write_with = |key: &[u8]| {
        let end = log.windows(key.len()).position(|it| it == key).unwrap();
        log[..end].windows(4).rposition(|it| it == b"fWAL").unwrap()
    };
    let (first, last) = (write_with(b"\x03key"), write_with(b"\x04torn"));
    let without = |blank: Range<usize>| {
        let mut log = log.clone();
        log[blank].fill(0);
        log
    };
    server.plan_mut().flags.clear();
    // Each copy has the same term. The newest log is damaged, or has an incomplete last write.
    for (copy_end, blank, error) in [
        (first, first + 64..last, "the two logs cannot be compared"),
        (first, last + 64..log.len(), "the newest log of this member"),
        (last, last + 64..log.len(), "move the remaining ones"),
    ] {
        fs::write(&left, without(copy_end..log.len())).unwrap();
        fs::write(&segment, without(blank)).unwrap();
        assert_no_start(server.plan().clone(), error);
        assert!(!member.join("DAMAGED").exists());
        for command in ["doctor --data-dir .", "hashkv ."] {
            let printed = run(&server.plan().data_dir, FATEDUTL, command).printed;
            assert!(printed.contains(error), "{printed}");
            assert!(!printed.contains("No problems"), "{printed}");
        }
    }
    let doctor = format!("doctor --data-dir . {}", moved[0]);
    let printed = run(&server.plan().data_dir, FATEDUTL, &doctor).printed;
    assert!(!printed.contains("the newest log"), "{printed}");
    server.plan_mut().flags = moved;
    server.start();
    assert!(server.client().get("key").unwrap().is_some());
}

/// Goal: a file that would prevent the start does not count as missing if it is unreadable or
/// damaged. Method: a symbolic link to itself is unreadable, also for root.
#[test]
fn an_unreadable_file_does_not_count_as_missing() {
    let mut server = Server::single(&[]);
    server.client().put("key", "value").unwrap();
    server.kill();
    let own = server.plan().data_dir.clone();
    let new = own.with_extension("new");
    let mut assert_refused = |dir: &Path, reason: &str| {
        server.plan_mut().data_dir = dir.to_owned();
        server.spawn();
        assert_eq!(server.wait_exit(TIMEOUT).code(), Some(1));
        server.wait_log(reason, TIMEOUT);
    };
    for (dir, name) in [
        (&own, "member/REMOVED"),
        (&own, "member/OUTDATED"),
        (&own, "member/DAMAGED"),
        (&new, "restoring"),
        (&new, "member/identity.json"),
        (&new, "member/snap/db"),
        (&new, "inner/member"),
    ] {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(&path, &path).unwrap();
        assert_refused(dir, name);
        fs::remove_file(path).unwrap();
    }
    write_etcd_log(&new.join("inner/wal"));
    std::os::unix::fs::symlink("db", new.join("inner/db")).unwrap();
    assert_refused(&new, "holds the data of etcd");
    write(&new.join("member/identity.json"), b"damaged");
    assert_refused(&new, "has run before");
    server.plan_mut().data_dir = own;
    server.start();
    assert!(server.client().get("key").unwrap().is_some());
}
