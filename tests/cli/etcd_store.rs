//! Commands that read the store of a stopped member, of etcd or of fated, do not omit the writes
//! that only its log has.

use std::{fs, path::Path};

use fated_core::bolt::Writer;

use super::programs::{FATEDUTL, WAIT_TIMEOUT, names, run};
use crate::support::{Cluster, Server, permit::Permit, server::MemberPlan, wait_for};

const STORE: &str = "old/member/snap/db";
const SEGMENT: &str = "0000000000000000-0000000000000000.wal";
/// Requests in etcd's log: a put, a login, and the empty one of a new leader.
const PUT: &[u8] = b"\x08\x01\x22\x03\x0a\x01k";
const LOGIN: &[u8] = b"\x08\x01\xa2\x3f\x00";
const EMPTY: &[u8] = b"";

/// Index and request of an entry.
type Entry = (u8, &'static [u8]);

fn write(path: &Path, bytes: &[u8]) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, bytes).unwrap();
}

/// Returns a store of etcd with the consistent index 2.
fn store() -> Vec<u8> {
    let fill = |mut writer: Writer| {
        writer.begin("key");
        writer.begin("meta");
        writer.put(b"consistent_index", &2_u64.to_be_bytes());
        writer.finish()
    };
    fill(Writer::writing(fill(Writer::measuring()).0)).1
}

/// Returns a segment of etcd's log with records of the given types.
fn segment(records: impl IntoIterator<Item = (u8, Vec<u8>)>) -> Vec<u8> {
    let (mut bytes, mut crc) = (Vec::new(), u32::MAX);
    for (kind, data) in records {
        for byte in &data {
            let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82F6_3B78);
            crc = (0..8).fold(crc ^ u32::from(*byte), shift);
        }
        let mut record = vec![0x08, kind, 0x10];
        prost::encoding::encode_varint(u64::from(!crc), &mut record);
        record.extend([&[0x1A, data.len() as u8], &data[..]].concat());
        let padding = record.len().wrapping_neg() % 8;
        let marker = if padding > 0 { 0x80 | padding } else { 0 };
        bytes.extend((record.len() as u64 | (marker as u64) << 56).to_le_bytes());
        bytes.extend([record, vec![0; padding]].concat());
    }
    [bytes, vec![0; 512]].concat()
}

fn log(entries: &[Entry]) -> Vec<u8> {
    segment(entries.iter().map(|(index, request)| {
        let header = [0x18, *index, 0x22, request.len() as u8];
        (2, [&header[..], request].concat())
    }))
}

/// Goal: all commands reject etcd's store exactly if its log has a later write or is unusable.
#[test]
fn a_store_of_etcd_is_compared_with_its_log() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    write(&dir.join(STORE), &store());
    let crashed = log(&[(1, PUT), (2, PUT), (3, PUT), (4, EMPTY), (5, PUT)]);
    let mut flipped = log(&[(1, PUT), (2, PUT)]);
    let at = flipped.iter().rposition(|byte| *byte == b'k').unwrap();
    flipped[at] ^= 1;
    let cases = [
        (log(&[(1, PUT), (2, PUT)]), None),
        (log(&[(2, PUT), (3, EMPTY), (4, LOGIN)]), None),
        (log(&[(2, PUT), (3, PUT), (4, PUT), (3, EMPTY)]), None),
        (log(&[(1, PUT)]), Some("older than the file")),
        (segment([(5, vec![0x08, 9])]), Some("later snapshot")),
        (flipped, Some("torn or damaged")),
        (crashed[..crashed.len() - 520].to_vec(), Some("torn")),
        (crashed, Some("later writes (2)")),
    ];
    let restore = format!("snapshot restore {STORE} --skip-hash-check --data-dir new");
    let (status, hashkv) = (
        format!("snapshot status {STORE}"),
        format!("hashkv {STORE}"),
    );
    for (log, cause) in cases {
        write(&dir.join("old/member/wal").join(SEGMENT), &log);
        let Some(cause) = cause else {
            let exit = run(dir, FATEDUTL, &status);
            exit.assert_success("");
            assert!(!exit.printed.contains("Warning"), "{}", exit.printed);
            continue;
        };
        for command in [&restore, &status, &hashkv] {
            run(dir, FATEDUTL, command).assert_failure(cause);
        }
        assert_eq!(names(dir), ["old"]);
    }
    std::os::unix::fs::symlink(STORE, dir.join("link")).unwrap();
    run(dir, FATEDUTL, "hashkv link").assert_failure("later writes");
    let allowed = run(dir, FATEDUTL, &format!("{restore} --allow-missing-writes"));
    allowed.assert_success("Warning: old/member/snap/db may lack acknowledged writes");
}

/// Goal: a restore needs the log that etcd keeps in another directory. A running etcd is detected,
/// and a copy of the store alone is accepted with a warning.
#[test]
fn a_store_of_etcd_without_its_log_is_not_taken_for_complete() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    write(&dir.join(STORE), &store());
    write(&dir.join("copy.db"), &store());
    write(&dir.join("crashed").join(SEGMENT), &log(&[(3, PUT)]));
    write(&dir.join("stopped").join(SEGMENT), &log(&[(2, PUT)]));
    let restore = |flags: &str| {
        let line = format!("snapshot restore {STORE} --skip-hash-check {flags}");
        run(dir, FATEDUTL, &line)
    };
    restore("").assert_failure("--etcd-wal-dir");
    restore("--etcd-wal-dir crashed").assert_failure("later writes (1)");
    restore("--etcd-wal-dir missing").assert_failure("cannot be read");
    let running = fs::File::open(dir.join(STORE)).unwrap();
    running.lock().unwrap();
    restore("--etcd-wal-dir stopped").assert_failure("still runs");
    running.unlock().unwrap();
    restore("--etcd-wal-dir stopped").assert_success("restored revision");
    let line = "snapshot restore copy.db --skip-hash-check --data-dir copy";
    run(dir, FATEDUTL, line).assert_success("may lack acknowledged writes");
}

#[test]
fn a_restore_warns_of_a_lost_revision() {
    let key = [&3_u64.to_be_bytes()[..], b"_", &[0; 8]].concat();
    let fill = |mut writer: Writer| {
        writer.begin("key");
        writer.put(&key, &[10, 1, b'k', 16, 3, 24, 3, 32, 1]);
        writer.begin("meta");
        writer.finish()
    };
    let (_, file) = fill(Writer::writing(fill(Writer::measuring()).0));
    let home = tempfile::tempdir().unwrap();
    write(&home.path().join("copy.db"), &file);
    let line = "snapshot restore copy.db --skip-hash-check --data-dir copy";
    for line in [line, "hashkv copy.db"] {
        run(home.path(), FATEDUTL, line).assert_success("copy.db lacks revision 2");
    }
}

/// Goal: an export of a member whose log is elsewhere fails until `--wal-dir` names the log.
#[test]
fn an_export_needs_the_log() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let flags = [
        format!("--wal-dir={}", dir.join("log").display()),
        "--backend-batch-interval=1h".to_owned(),
    ];
    let mut server = Server::new(MemberPlan::new("m0", dir, &flags));
    server.start();
    server.client().put("k", "v").unwrap();
    server.kill();
    let export = "snapshot export out.db --data-dir m0";
    run(dir, FATEDUTL, export).assert_failure("--wal-dir");
    run(dir, FATEDUTL, "hashkv m0").assert_success("may lack acknowledged writes");
    run(dir, FATEDUTL, &format!("{export} --wal-dir log")).assert_success("revision 2");
    run(dir, FATEDUTL, "hashkv m0 --wal-dir log").assert_success(", 2, ");
}

/// Goal: after a crash of all members, an export contains the last write or fails.
#[test]
fn a_member_without_data_is_not_exported() {
    let home = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::builder(3).start();
    // The remaining member must report that the empty one has run.
    cluster.settle();
    let [empty, others @ ..] = &mut cluster.members[..] else {
        unreachable!("the cluster has three members");
    };
    empty.kill();
    others[0].kill();
    std::fs::remove_dir_all(&empty.plan().data_dir).unwrap();
    empty.spawn_with_long_inquiries();
    empty.wait_log("does not vote until these members report", WAIT_TIMEOUT);
    empty.kill();
    let data_dir = empty.plan().data_dir.display();
    let export = format!("snapshot export out.db --allow-missing-writes --data-dir {data_dir}");
    run(home.path(), FATEDUTL, &export).assert_failure("has not received the data");
    let rewrite = format!("rewrite --data-format 1 --data-dir {data_dir}");
    run(home.path(), FATEDUTL, &rewrite).assert_failure("may have lost writes");
    // Only the log records the pending refill.
    let log = empty.plan().data_dir.join("member/wal");
    fs::rename(log, home.path().join("log")).unwrap();
    run(home.path(), FATEDUTL, &rewrite).assert_failure("give its --wal-dir");
    let rewrite = format!("{rewrite} --wal-dir log");
    run(home.path(), FATEDUTL, &rewrite).assert_failure("until it is refilled");
}

#[test]
fn an_export_does_not_omit_entries_that_may_be_committed() {
    let home = tempfile::tempdir().unwrap();
    let builder = Cluster::builder(2).flag("--backend-batch-interval=1h");
    let mut cluster = builder.start();
    let client = cluster.members[0].client();
    let put = wait_for(WAIT_TIMEOUT, || client.put("k", "v").ok()).unwrap();
    cluster.kill_all();
    for member in &cluster.members {
        let data_dir = member.plan().data_dir.display();
        let export = format!("snapshot export out.db --data-dir {data_dir}");
        let exit = run(home.path(), FATEDUTL, &export);
        let complete = format!("revision {}", put.header.unwrap().revision);
        match exit.code {
            0 => exit.assert_success(&complete),
            _ => exit.assert_failure("the log has later entries"),
        }
        let allowed = format!("{export} --allow-missing-writes");
        run(home.path(), FATEDUTL, &allowed).assert_success("Snapshot saved");
        let salvage = format!("salvage out.db --data-dir {data_dir}");
        run(home.path(), FATEDUTL, &salvage).assert_success(&complete);
    }
}

/// Goal: the entries of a learner do not count as committed because its cluster has one voter.
#[test]
fn a_learner_of_a_single_voter_keeps_its_open_entries_in_the_log() {
    // The log usually records the commit of an entry with a later write. A learner that lags
    // receives both at once, and its export is then complete.
    for _ in 0..10 {
        let builder = Cluster::builder(1).flag("--backend-batch-interval=1h");
        let mut cluster = builder.start();
        cluster.add_member(true);
        cluster.settle();
        cluster.members[0].client().put("k", "v").unwrap();
        cluster.settle();
        cluster.kill_all();
        let dir = &cluster.members[1].plan().data_dir;
        let exit = run(dir, FATEDUTL, "snapshot export out.db --data-dir .");
        if exit.code != 0 {
            return exit.assert_failure("has later entries");
        }
        exit.assert_success("it holds revision 2");
    }
    panic!("each export applied the last entry of the learner");
}

/// Goal: a command applies no uncommitted entry to a store that lacks the addition of a voter.
#[test]
fn a_new_voter_in_the_log_ends_the_entries_that_count_as_committed() {
    let home = tempfile::tempdir().unwrap();
    let mut member = Server::single(&["--backend-batch-interval=1h"]);
    let absent = MemberPlan::new("absent", home.path(), &[]).peer_url();
    member.client().member_add(&absent, false).unwrap();
    let client = member.client().with_timeout(WAIT_TIMEOUT / 60);
    assert!(client.put("uncommitted", "v").is_err());
    member.kill();
    let data_dir = member.plan().data_dir.display();
    let export = format!("snapshot export out.db --allow-missing-writes --data-dir {data_dir}");
    run(home.path(), FATEDUTL, &export).assert_success("it holds revision 1");
}

/// Goal: if a store is lost, no command rebuilds it in place, and `salvage` saves the logged keys.
#[test]
fn a_log_is_not_applied_without_its_store() {
    let mut member = Server::single(&[]);
    // The log records the commit of an entry with a later write.
    for key in ["a", "b", "c"] {
        member.client().put(key, "v").unwrap();
    }
    member.kill();
    let dir = &member.plan().data_dir;
    fs::remove_dir_all(dir.join("member/store-0000000000000001")).unwrap();
    let salvage = || {
        let exit = run(dir, FATEDUTL, "salvage s.db --data-dir .");
        assert!(!exit.printed.contains("are intact"), "{}", exit.printed);
        exit
    };
    salvage().assert_success("only the writes of the log");
    salvage().assert_success("it holds revision 4");
    let files = names(&dir.join("member"));
    for line in [
        "doctor --data-dir .",
        "snapshot export e.db --data-dir .",
        "hashkv .",
        "to-etcd e --etcd-version 3.6 --data-dir .",
    ] {
        run(dir, FATEDUTL, line).assert_failure("a log but no store");
    }
    run(dir, FATEDUTL, "log --data-dir .").assert_success("\"index\":1,");
    assert_eq!(names(&dir.join("member")), files);
    // A start without a repair leaves an empty store.
    drop(fated_lmdb::Lmdb::open(&dir.join("member")).unwrap());
    run(dir, FATEDUTL, "doctor --data-dir .").assert_failure("a log but no store");
    salvage().assert_success("only the writes of the log");
    fs::remove_dir_all(dir.join("member/wal")).unwrap();
    salvage().assert_failure("no intact keys");
}
