//! A single member with a damaged store refuses with a message, the tools name the damage and save
//! the rest, and stores of data format 1 are converted.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use fated_core::{
    apply::StateMachine,
    backend::{Backend, Bucket, WriteBatch},
    kernel::Instant,
    node::boot::recover,
    raft::HardState,
    wal::{Record, read_log},
};
use fated_lmdb::Lmdb;
use fated_server::host::wal::WalDir;

use super::programs::{Exit, FATEDUTL, WAIT_TIMEOUT, assert_no_start, ctl, names, plan_in, run};
use crate::support::{Server, mounts::MountNamespace, permit::Permit, server::MemberPlan};

fn utl(dir: &Path, line: &str) -> Exit {
    run(dir, FATEDUTL, line)
}

fn start(dir: &Path, data_dir: &str) -> Server {
    let mut server = Server::new(plan_in(dir, data_dir, &[]));
    server.start();
    server
}

fn stop(mut server: Server) {
    assert!(server.terminate(WAIT_TIMEOUT).success());
}

/// Stops a member, and applies the rest of its log to its store. Both meta pages then lead to the
/// same records.
fn stop_and_commit(dir: &Path, server: Server) {
    stop(server);
    let store = Lmdb::open(&dir.join("m/member")).unwrap();
    let wal = WalDir::open_for_reading(&dir.join("m/member/wal")).unwrap();
    let log = recover(&mut wal.files(), &store).unwrap().unwrap();
    let mut machine = StateMachine::load(store.clone(), 1).unwrap();
    for entry in &log.entries {
        if entry.id.index > machine.applied().index {
            machine.apply(entry, Instant::ZERO).unwrap();
        }
    }
    machine.commit_now().unwrap();
    store.repeat_commit().unwrap();
}

/// Returns the content of all files below a directory.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in names(dir).into_iter().map(|name| dir.join(name)) {
        if path.is_dir() {
            found.extend(contents(&path));
        } else {
            found.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    found
}

fn data_file(dir: &Path) -> PathBuf {
    let member = dir.join("m/member");
    let stores = names(&member).into_iter();
    let newest = stores.filter(|name| name.starts_with("store-")).max();
    member.join(newest.unwrap()).join("data.mdb")
}

/// Changes the last byte of every copy of a text in the data file.
fn change_text(dir: &Path, text: &str) {
    let bytes = fs::read(data_file(dir)).unwrap();
    let file = File::options().write(true).open(data_file(dir)).unwrap();
    for at in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(text.as_bytes())) {
        file.write_all_at(b"?", (at + text.len() - 1) as u64)
            .unwrap();
    }
}

fn value(server: &Server, key: &'static str) -> Option<String> {
    let value = server.client().get(key).unwrap();
    value.map(|value| super::text(&value))
}

/// Goal: the log of one run is not applied to the store of another run that has the same terms,
/// and the right store is kept beside it.
#[test]
fn a_store_does_not_continue_with_the_log_of_another_run() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let write = |keys: &[&'static str]| {
        let server = start(dir, "m");
        for key in keys {
            server.client().put(*key, "v").unwrap();
        }
        stop_and_commit(dir, server);
    };
    write(&["base"]);
    let segment = dir.join("m/member/wal/0000000000000001.wal");
    let files = [data_file(dir), segment];
    let copies = files.each_ref().map(|file| fs::read(file).unwrap());
    write(&["a"]);
    let other_store = fs::read(data_file(dir)).unwrap();
    for (file, copy) in files.iter().zip(copies) {
        fs::write(file, copy).unwrap();
    }
    write(&["b", "c", "d", "e"]);
    let leftover = dir.join("m/member/store-0000000000000009");
    fs::create_dir(&leftover).unwrap();
    fs::write(leftover.join("data.mdb"), other_store).unwrap();
    assert_no_start(plan_in(dir, "m", &[]), "from different runs");
    utl(dir, "doctor --data-dir m").assert_failure("from different runs");
    let salvage = utl(dir, "salvage s.db --data-dir m");
    salvage.assert_success("it holds revision 3");
    salvage.assert_success("store-0000000000000009 was read");
    fs::remove_dir_all(leftover).unwrap();
    utl(dir, "salvage other.db --data-dir m").assert_success("it holds revision 6");
    assert_eq!(value(&start(dir, "m"), "e").as_deref(), Some("v"));
}

/// Goal: the damaged keys are named, an older value is reported as such, and the writes that only
/// the log has are saved too.
#[test]
fn salvage_saves_the_intact_records_and_names_the_others() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let server = start(dir, "m");
    server.client().grant(600, 7).unwrap();
    server.client().put("a", "old-a").unwrap();
    ctl(dir, &server, "put b old-b --lease 7").assert_success("OK");
    for (key, value) in [
        ("a", "new-a"),
        ("b", "new-b"),
        ("c", "new-c"),
        ("d", "new-d"),
    ] {
        server.client().put(key, value).unwrap();
    }
    server.client().revoke(7).unwrap();
    stop_and_commit(dir, server);
    // The store of this copy lacks the next write, as after a crash.
    let before = fs::read(data_file(dir)).unwrap();
    let server = start(dir, "m");
    server.client().put("e", "logged").unwrap();
    stop(server);
    fs::write(data_file(dir), before).unwrap();
    utl(dir, "salvage whole.db --data-dir m").assert_success("all records of the store are intact");
    for text in ["old-a", "new-b", "new-c"] {
        change_text(dir, text);
    }
    let damaged = fs::read(data_file(dir)).unwrap();
    assert_no_start(plan_in(dir, "m", &[]), "revision 2 fails its checksum");
    utl(dir, "snapshot export no.db --data-dir m").assert_failure("fails its checksum");
    utl(dir, "rewrite --data-dir m --data-format 1").assert_failure("fails its checksum");
    let doctor = utl(dir, "doctor --data-dir m");
    doctor.assert_failure("revision 5 of key \"b\" fails its checksum");
    doctor.assert_failure("fatedutl salvage");
    doctor.assert_failure("compare the revisions");
    let salvage = utl(dir, "salvage rest.db --data-dir m");
    salvage.assert_success("outdated: key \"b\" has its value of revision 3");
    salvage.assert_success("lost: lease 7 of key \"b\"");
    salvage.assert_success("lost: key \"c\"");
    salvage.assert_success("table key lacks 3 of its records");
    salvage.assert_success("the log has all writes");
    assert!(
        !salvage.printed.contains(": key \"a\""),
        "{}",
        salvage.printed
    );
    assert!(fs::read(data_file(dir)).unwrap() == damaged);
    assert_eq!(names(dir), ["m", "rest.db", "whole.db"]);
    let whole = fs::read(dir.join("whole.db")).unwrap();
    utl(dir, "salvage whole.db --data-dir m").assert_success("remains as whole.db.kept-1");
    utl(dir, "salvage whole.db --data-dir m").assert_success("remains as whole.db.kept-2");
    assert!(fs::read(dir.join("whole.db.kept-1")).unwrap() == whole);

    utl(dir, "snapshot restore rest.db --data-dir new").assert_success("restored revision 8");
    let server = start(dir, "new");
    let values = ["a", "b", "c", "d", "e"].map(|key| value(&server, key).unwrap_or_default());
    assert_eq!(values, ["new-a", "old-b", "", "new-d", "logged"]);
    ctl(dir, &server, "get a --rev 4").assert_failure("compacted");
}

/// Goal: after a loss in any table, the log is applied, authentication stays enabled, root exists,
/// and a logged write that fails is named.
#[test]
fn salvage_replaces_the_records_that_the_log_and_a_restore_need() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let server = start(dir, "m");
    for line in [
        "user add root:pw",
        "user grant-role root root",
        "user add lost-user:pw",
        "user grant-role lost-user root",
        "auth enable",
    ] {
        ctl(dir, &server, line).assert_success("");
    }
    stop_and_commit(dir, server);
    let before = fs::read(data_file(dir)).unwrap();
    let server = start(dir, "m");
    ctl(dir, &server, "--user lost-user:pw put a 1").assert_success("OK");
    ctl(dir, &server, "--user root:pw put b 1").assert_success("OK");
    stop(server);
    fs::write(data_file(dir), before).unwrap();
    // The last two are the records of root and of the member.
    for text in ["authEnabled", "lost-user", "\n\x04root\x12", "default"] {
        change_text(dir, text);
    }
    let salvage = utl(dir, "salvage s.db --data-dir m");
    for line in [
        "table members lacks 1",
        "lost: whether authentication is enabled",
        "lost: user \"root\"",
        "; check key \"a\"",
        "authentication is enabled in the file",
        "it holds revision 2",
    ] {
        salvage.assert_success(line);
    }
}

/// Goal: damage that only the last commit has costs nothing, and the previous commit is not used
/// without the log. Method: the last commit writes one record, which is then damaged.
#[test]
fn salvage_rebuilds_the_last_commit_from_the_previous_one() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let server = start(dir, "m");
    server.client().put("key", "value").unwrap();
    stop_and_commit(dir, server);
    let mut batch = WriteBatch::default();
    batch.put(Bucket::Meta, "name".into(), "only in the last".into());
    let store = Lmdb::open(&dir.join("m/member")).unwrap();
    store.commit(&batch).unwrap();
    drop(store);
    change_text(dir, "only in the last");
    let salvage = utl(dir, "salvage s.db --data-dir m");
    salvage.assert_success("rebuilt from the previous one");
    salvage.assert_success("it holds revision 2");
    assert!(!salvage.printed.contains("warning"), "{}", salvage.printed);
    utl(dir, "salvage t.db --data-dir m --wal-dir typo").assert_success("table meta lacks 1");
}

/// Goal: the operator does not give up the writes of a complete log because the store is unusable.
#[test]
fn salvage_names_a_complete_log_if_the_state_record_is_lost() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let server = start(dir, "m");
    server.client().put("key", "value").unwrap();
    stop_and_commit(dir, server);
    let file = File::options().write(true).open(data_file(dir)).unwrap();
    // Only meta pages remain.
    file.set_len(8192).unwrap();
    utl(dir, "salvage s.db --data-dir m").assert_failure("store-* out of m/member");
    fs::rename(data_file(dir).parent().unwrap(), dir.join("moved")).unwrap();
    utl(dir, "salvage s.db --data-dir m").assert_success("it holds revision 2");
}

/// Goal: the log in `--wal-dir` is usable after a loss of the store or of the whole data directory.
#[test]
fn a_separate_log_is_salvaged_without_its_store() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let server = start(dir, "m");
    server.client().put("key", "value").unwrap();
    stop(server);
    fs::rename(dir.join("m/member/wal"), dir.join("log")).unwrap();
    fs::remove_dir_all(data_file(dir).parent().unwrap()).unwrap();
    let with_log = |command: &str| utl(dir, &format!("{command} --data-dir m --wal-dir log"));
    with_log("doctor").assert_failure("a log but no store");
    with_log("salvage s.db").assert_success("it holds revision 2");
    fs::remove_dir_all(dir.join("m")).unwrap();
    for command in ["doctor", "salvage t.db"] {
        with_log(command).assert_failure("create the folder m/member");
    }
    fs::create_dir_all(dir.join("m/member")).unwrap();
    with_log("salvage t.db").assert_success("it holds revision 2");
}

/// Goal: the recommended commands read the log too, which has the last writes.
#[test]
fn the_advice_for_a_damaged_store_names_a_separate_log() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let server = start(dir, "m");
    server.client().put("key", "changed value").unwrap();
    stop_and_commit(dir, server);
    change_text(dir, "changed value");
    fs::rename(dir.join("m/member/wal"), dir.join("log")).unwrap();
    let plan = plan_in(dir, "m", &["--wal-dir=log".to_owned()]);
    assert_no_start(plan, "fatedutl doctor --data-dir m --wal-dir log");
    let doctor = utl(dir, "doctor --data-dir m --wal-dir log");
    doctor.assert_failure("fatedutl salvage FILE --data-dir m --wal-dir log");
}

/// Goal: a lack of space for the entries of the log yields no file without them.
#[test]
fn salvage_fails_if_its_temporary_store_is_full() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    stop_and_commit(dir, start(dir, "m"));
    let before = fs::read(data_file(dir)).unwrap();
    let server = start(dir, "m");
    server.client().put("large", vec![b'v'; 1 << 20]).unwrap();
    stop(server);
    fs::write(data_file(dir), before).unwrap();
    let script = "trap '' XFSZ; ulimit -f 1000; exec \"$0\" salvage s.db --data-dir m";
    let mut command = std::process::Command::new("sh");
    command.args(["-c", script, FATEDUTL]).current_dir(dir);
    let output = command.output().unwrap();
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(printed.contains("the temporary store"), "{output:?}");
    assert!(!output.status.success() && !dir.join("s.db").exists());
}

/// Goal: the segments of the log after a lost one are applied if they continue the store.
#[test]
fn salvage_applies_the_intact_segments_of_the_log() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let server = start(dir, "m");
    // These fill the first segment.
    for _ in 0..10 {
        server.client().put("large", vec![b'v'; 1 << 20]).unwrap();
    }
    stop_and_commit(dir, server);
    let before = fs::read(data_file(dir)).unwrap();
    let server = start(dir, "m");
    server.client().put("last", "1").unwrap();
    stop(server);
    fs::write(data_file(dir), before).unwrap();
    fs::remove_file(dir.join("m/member/wal/0000000000000001.wal")).unwrap();
    utl(dir, "snapshot export e.db --data-dir m").assert_failure("fatedutl salvage");
    let export = utl(dir, "snapshot export e.db --data-dir m --wal-dir typo");
    export.assert_failure("correct --wal-dir");
    assert!(!export.printed.contains("salvage"), "{}", export.printed);
    utl(dir, "salvage t.db --data-dir m --wal-dir typo").assert_success("--wal-dir");
    assert!(!dir.join("typo").exists());
    let salvage = utl(dir, "salvage s.db --data-dir m");
    salvage.assert_success("the file is missing; its intact writes were applied");
    salvage.assert_success("it holds revision 12");
}

/// Goal: damage in the only segment costs no write that the store lacks, unless it hits one.
#[test]
fn salvage_applies_the_intact_writes_of_a_damaged_segment() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let server = start(dir, "m");
    server.client().put("in the store", "1").unwrap();
    server.client().put("other", "1").unwrap();
    stop_and_commit(dir, server);
    let before = fs::read(data_file(dir)).unwrap();
    let server = start(dir, "m");
    for key in ["first", "second in the log", "third"] {
        server.client().put(key, "1").unwrap();
    }
    stop(server);
    fs::write(data_file(dir), before).unwrap();
    let segment = dir.join("m/member/wal/0000000000000001.wal");
    for (key, revision) in [("in the store", 6), ("second in the log", 4)] {
        let mut bytes = fs::read(&segment).unwrap();
        let at = bytes.windows(key.len()).position(|it| it == key.as_bytes());
        bytes[at.unwrap()] ^= 1;
        fs::write(&segment, bytes).unwrap();
        let salvage = utl(dir, &format!("salvage {revision}.db --data-dir m"));
        salvage.assert_success(&format!("it holds revision {revision}"));
        salvage.assert_success("the last writes may be missing");
        salvage.assert_success("restore with --bump-revision");
        salvage.assert_success("authentication is disabled in the file");
    }
}

/// Goal: a leftover store with a higher generation does not cause the removal of the right one.
#[test]
fn an_older_store_is_kept_unless_the_newest_one_matches_the_log() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    stop(start(dir, "other"));
    let server = start(dir, "m");
    server.client().put("key", "value").unwrap();
    stop(server);
    let leftover = dir.join("m/member/store-0000000000000009");
    fs::rename(dir.join("other/member/store-0000000000000001"), &leftover).unwrap();
    assert_no_start(plan_in(dir, "m", &[]), "belongs to cluster");
    utl(dir, "doctor --data-dir m").assert_failure("belongs to cluster");
    fs::remove_dir_all(leftover).unwrap();
    assert_eq!(value(&start(dir, "m"), "key").as_deref(), Some("value"));
}

/// Goal: a read of a truncated file does not end the member with a signal. It restarts, finds the
/// damage without LMDB, and exits with a message.
#[test]
fn a_crash_in_the_store_ends_with_a_message() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let server = start(dir, "m");
    server.client().put("key", "value").unwrap();
    stop_and_commit(dir, server);
    // A concurrent commit could extend the file again, so that the read finds zeros.
    let flags = ["--backend-batch-interval=1h".to_owned()];
    let mut server = Server::new(plan_in(dir, "m", &flags));
    server.start();
    let file = File::options().write(true).open(data_file(dir)).unwrap();
    file.set_len(0).unwrap();
    assert!(server.client().get("key").is_err());
    assert_eq!(server.wait_exit(WAIT_TIMEOUT).code(), Some(1));
    server.wait_log("crashed with SIGBUS", WAIT_TIMEOUT);
    server.wait_log("has no meta page", WAIT_TIMEOUT);
    assert!(dir.join("m/member/DAMAGED").exists());
    utl(dir, "doctor --data-dir m").assert_failure("has no meta page");
    let salvage = utl(dir, "salvage rest.db --data-dir m");
    salvage.assert_success("has no meta page");
    salvage.assert_success("only the writes of the log");
    salvage.assert_success("it holds revision 2");
}

/// Goal: the operator does not skip a member with a damaged log when choosing one to force.
#[test]
fn doctor_names_salvage_for_a_damaged_log() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let server = start(dir, "m");
    server.client().put("key", "value").unwrap();
    stop(server);
    let segment = dir.join("m/member/wal/0000000000000001.wal");
    let mut bytes = fs::read(&segment).unwrap();
    // This byte is in the first record of the first write.
    bytes[60] ^= 0xFF;
    fs::write(segment, bytes).unwrap();
    utl(dir, "doctor --data-dir m").assert_failure("compare the revisions");
}

/// Goal: no command presents files as complete that an earlier run has found to be wrong.
#[test]
fn the_markers_of_an_earlier_run_are_reported() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    stop(start(dir, "m"));
    for (name, text) in [
        ("DAMAGED", "differs from the majority's"),
        ("OUTDATED", "the data of this member are outdated"),
        ("REMOVED", "has removed this member"),
    ] {
        let marker = dir.join("m/member").join(name);
        fs::write(&marker, text).unwrap();
        assert!(utl(dir, "doctor --data-dir m").printed.contains(text));
        utl(dir, "salvage s.db --data-dir m").assert_success(text);
        utl(dir, "snapshot export e.db --data-dir m").assert_failure(text);
        utl(dir, "to-etcd e --etcd-version 3.6 --data-dir m").assert_failure(text);
        utl(dir, "rewrite --data-dir m --data-format 1").assert_failure(text);
        if name == "DAMAGED" {
            let force = ["--force-new-cluster".to_owned()];
            assert_no_start(plan_in(dir, "m", &force), text);
        }
        fs::remove_file(marker).unwrap();
    }
}

/// Goal: `doctor` reports a marker that delays the start, even if the files are intact again.
#[test]
fn doctor_reports_a_marker_without_visible_damage() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    stop(start(dir, "m"));
    fs::write(dir.join("m/member/DAMAGED"), "a wrong checksum").unwrap();
    utl(dir, "doctor --data-dir m").assert_success("found damage (a wrong checksum)");
}

/// Goal: a store with users gets data format 1 only beside a log that a version without users
/// rejects. Method: a new log replaces that of a restore, like the log before an installation.
#[test]
fn a_rewrite_needs_the_format_of_users_in_the_log() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let server = start(dir, "old");
    ctl(dir, &server, "role add reader").assert_success("created");
    ctl(dir, &server, "snapshot save saved.db").assert_success("Snapshot saved");
    stop(server);
    utl(dir, "snapshot restore saved.db --data-dir m").assert_success("restored");
    let rewrite = || utl(dir, "rewrite --data-dir m --data-format 1");
    rewrite().assert_success("has data format 1");
    let path = dir.join("m/member/wal");
    let wal = WalDir::open_for_reading(&path).unwrap();
    let owner = read_log(&mut wal.files()).unwrap().owner().unwrap();
    fs::remove_dir_all(&path).unwrap();
    let wal = WalDir::open(&path, true).unwrap();
    let records = [Record::HardState(&HardState::default())];
    wal.create_log(owner, &records).unwrap();
    rewrite().assert_failure("start the member once");
    stop(start(dir, "m"));
    rewrite().assert_success("has data format 1");
}

/// Goal: only a start and `rewrite` change the data format, and the history stays the same.
#[test]
fn a_start_converts_data_format_1() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let server = start(dir, "m");
    server.client().put("key", "value").unwrap();
    stop_and_commit(dir, server);
    let hash = utl(dir, "hashkv m").printed;
    utl(dir, "rewrite --data-dir m --data-format 3").assert_failure("expected 1 or 2");
    utl(dir, "rewrite --data-dir m --data-format 1").assert_success("has data format 1");
    utl(dir, "hashkv m").assert_success(&hash);
    utl(dir, "defrag --data-dir m").assert_success("finished");
    utl(dir, "salvage plain.db --data-dir m").assert_success("go undetected");
    let intact = fs::read(data_file(dir)).unwrap();
    // The version of the key, and the length of its value.
    change_text(dir, "\x20\x01\x2a\x05");
    utl(dir, "salvage plain.db --data-dir m").assert_success("table key may differ");
    fs::write(data_file(dir), intact).unwrap();
    utl(dir, "doctor --data-dir m").assert_success("1, without checksums");
    let server = start(dir, "m");
    server.wait_log("converted the store to data format 2", WAIT_TIMEOUT);
    assert_eq!(server.metric("fated_store_without_checksums"), 0);
    assert_eq!(value(&server, "key").as_deref(), Some("value"));
    stop(server);
    utl(dir, "doctor --data-dir m").assert_success("2, all checksums");
    utl(dir, "hashkv m").assert_success(&hash);
}

/// Goal: a lost sector of the last write, which looks like a torn write, does not go unreported.
#[test]
fn the_tools_warn_of_an_incomplete_last_write() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let server = start(dir, "m");
    server.client().put("key", "value").unwrap();
    stop(server);
    let segment = dir.join("m/member/wal/0000000000000001.wal");
    let bytes = fs::read(&segment).unwrap();
    let last = bytes.chunks(512).rposition(|sector| sector != [0; 512]);
    // Data after a blank sector is the rest of a write whose beginning is lost.
    let offset = (last.unwrap() as u64 + 5) * 512;
    let file = File::options().write(true).open(&segment).unwrap();
    file.write_all_at(b"torn", offset).unwrap();
    for command in [
        "salvage s.db",
        "snapshot export x.db",
        "to-etcd e --etcd-version 3.7",
    ] {
        utl(dir, &format!("{command} --data-dir m")).assert_success("the log is incomplete");
    }
}

/// Goal: the commands have the writes that only the log has, and change no file of the member.
#[test]
fn an_inspection_changes_no_file() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let server = start(dir, "m");
    server.client().put("stored", "1").unwrap();
    stop_and_commit(dir, server);
    let earlier = fs::read(data_file(dir)).unwrap();
    let server = start(dir, "m");
    server.client().put("logged", "1").unwrap();
    stop_and_commit(dir, server);
    let hash = utl(dir, "hashkv m").printed;
    fs::write(data_file(dir), earlier).unwrap();
    fs::remove_file(data_file(dir).with_file_name("lock.mdb")).unwrap();
    fs::create_dir(dir.join("m/member/fresh")).unwrap();
    for unfinished in ["fresh/data.mdb", "wal/0000000000000009.wal.tmp"] {
        fs::write(dir.join("m/member").join(unfinished), "").unwrap();
    }
    let before = contents(&dir.join("m"));
    for (line, expected) in [
        ("doctor --data-dir m", "keys         2"),
        ("snapshot export x.db --data-dir m", "it holds revision 3"),
        ("hashkv m", &hash[..]),
        ("hashkv x.db", &hash[..]),
        ("to-etcd e --etcd-version 3.7 --data-dir m", "at revision 3"),
        ("log --data-dir m", "\"index\":1,"),
        ("store --data-dir m", "the log has later entries"),
        ("migrate --target-version 3.6 --data-dir m", "nothing to"),
    ] {
        utl(dir, line).assert_success(expected);
        assert!(contents(&dir.join("m")) == before, "{line}");
    }
}

#[test]
fn a_read_only_disk_is_salvaged() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let server = start(dir, "m");
    server.client().put("key", "value").unwrap();
    stop(server);
    // The stop may have interrupted the creation of a segment.
    fs::write(dir.join("m/member/wal/0000000000000009.wal.tmp"), "").unwrap();
    let script = "mount --bind \"$0\" \"$0\" && mount -o remount,bind,ro \"$0\"";
    let (test, member) = ("a_read_only_disk_is_salvaged", dir.join("m"));
    let Some(namespace) = MountNamespace::new(test, script, &[member.to_str().unwrap()]) else {
        return;
    };
    let inside = namespace.path(&member);
    assert!(fs::write(inside.join("file"), "").is_err());
    // LMDB resolves the path, which would lead out of the namespace.
    let enter = namespace.prefix();
    let flags = enter[1..].join(" ");
    let utl_inside = |command: &str| {
        let member = member.display();
        let line = format!("{flags} {FATEDUTL} {command} --data-dir {member}");
        run(dir, &enter[0], &line)
    };
    utl_inside("doctor").assert_failure("mount the file system for writing");
    utl_inside("log").assert_success("\"index\":1,");
    utl_inside("defrag").assert_failure("`fatedutl salvage FILE");
    let export = format!("snapshot export {}", dir.join("x.db").display());
    utl_inside(&export).assert_success("revision 2");
    fs::copy(dir.join("x.db"), member.join("x.db")).unwrap();
    let hashkv = format!("{flags} {FATEDUTL} hashkv {}/x.db", member.display());
    run(dir, &enter[0], &hashkv).assert_success(", 2, ");
    fs::remove_file(member.join("x.db")).unwrap();
    let salvage = utl(
        dir,
        &format!("salvage s.db --data-dir {}", inside.display()),
    );
    salvage.assert_success("revision 2");
    assert!(!salvage.printed.contains("warning"), "{}", salvage.printed);
}

/// Goal: a member whose disk has no space for the conversion serves in data format 1.
#[test]
fn a_member_without_space_keeps_data_format_1() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let (dir, disk) = (home.path(), home.path().join("disk"));
    let test = "a_member_without_space_keeps_data_format_1";
    fs::create_dir(&disk).unwrap();
    let Some(namespace) = MountNamespace::disk(test, &disk, "size=8m") else {
        return;
    };
    let server = start(dir, "m");
    server.client().put("key", "value").unwrap();
    stop(server);
    utl(dir, "rewrite --data-dir m --data-format 1").assert_success("has data format 1");
    let store = namespace.path(&disk).join("member/store-0000000000000002");
    fs::create_dir_all(&store).unwrap();
    fs::copy(data_file(dir), store.join("data.mdb")).unwrap();
    let flags = [format!("--wal-dir={}", dir.join("m/member/wal").display())];
    let mut server = Server::new(MemberPlan {
        data_dir: disk,
        prefix: namespace.prefix(),
        ..MemberPlan::new("default", dir, &flags)
    });
    server.start();
    server.wait_log("cannot convert the store to data format 2", WAIT_TIMEOUT);
    assert_eq!(server.metric("fated_store_without_checksums"), 1);
    server.client().put("other", "1").unwrap();
    assert_eq!(value(&server, "key").as_deref(), Some("value"));
    stop(server);
}
