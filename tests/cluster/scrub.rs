//! Tests the scrub of running members. `tests/server/damage` covers all kinds of damage.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use crate::support::{Server, TIMEOUT, wait_for};

const FAST: [&str; 2] = ["--scrub-interval=50ms", "--scrub-bytes-per-second=0"];
const FINDING: &str = "the scrub found damage";
const VALUE: &str = "a value that no client reads";

/// Flips a bit in each copy of `VALUE` in a file, once it has one.
fn damage(path: &Path) {
    let offsets = wait_for(TIMEOUT, || {
        let mut content = fs::read(path).unwrap();
        content.truncate(1024 * 1024);
        let windows = (0..).zip(content.windows(VALUE.len()));
        let found = windows.filter(|(_, window)| *window == VALUE.as_bytes());
        let offsets: Vec<u64> = found.map(|(offset, _)| offset).collect();
        (!offsets.is_empty()).then_some(offsets)
    });
    let file = OpenOptions::new().write(true).open(path).unwrap();
    for offset in offsets.expect("the value is written") {
        file.write_all_at(b"c", offset).unwrap();
    }
}

fn member_file(server: &Server, name: &str) -> PathBuf {
    server.plan().data_dir.join("member").join(name)
}

/// Goal: damage that no request reads is found, named and marked, and a single member exits.
#[test]
fn unread_damage_is_found_in_the_log_and_in_the_store() {
    for (file, flags) in [
        ("wal/0000000000000001.wal", FAST),
        (
            "store-0000000000000001/data.mdb",
            ["--corrupt-check-time=50ms", FAST[1]],
        ),
    ] {
        let mut server = Server::single(&flags);
        server.client().put("key", VALUE).unwrap();
        server.wait_log("the scrub found no damage", TIMEOUT);
        assert!(server.metric("fated_scrub_read_bytes_total") > 0);
        damage(&member_file(&server, file));
        let line = server.wait_log(FINDING, TIMEOUT);
        assert_eq!(server.wait_exit(TIMEOUT).code(), Some(1));
        assert!(line.contains(file.split('/').next().unwrap()), "{line}");
        assert!(member_file(&server, "DAMAGED").exists());
    }
}

/// Goal: an error of the system counts as damage only if it recurs. Method: a symbolic link to
/// itself replaces a segment that the member has open.
#[test]
fn a_failed_read_is_repeated_before_it_counts_as_damage() {
    let server = Server::single(&FAST);
    server.client().put("key", VALUE).unwrap();
    let segment = member_file(&server, "wal/0000000000000001.wal");
    let link = member_file(&server, "link");
    std::os::unix::fs::symlink(&segment, &link).unwrap();
    fs::rename(link, segment).unwrap();
    server.wait_log("repeating the scrub", TIMEOUT);
    server.wait_log(FINDING, TIMEOUT);
}

/// Goal: a restart does not hide a loss of acknowledged writes that only the scrub can see. Method:
/// replaces the segment by an earlier copy, while the store has not committed the later write.
#[test]
fn a_single_member_starts_without_lost_writes_only_on_request() {
    let mut server = Server::single(&[FAST[0], FAST[1], "--backend-batch-interval=1h"]);
    server.client().put("kept", VALUE).unwrap();
    let segment = member_file(&server, "wal/0000000000000001.wal");
    let earlier = fs::read(&segment).unwrap();
    server.client().put("lost", VALUE).unwrap();
    let file = OpenOptions::new().write(true).open(segment).unwrap();
    file.write_all_at(&earlier, 0).unwrap();
    server.wait_log(FINDING, TIMEOUT);
    assert_eq!(server.wait_exit(TIMEOUT).code(), Some(1));
    server.spawn();
    assert_eq!(server.wait_exit(TIMEOUT).code(), Some(1));
    server.wait_log("to start without these writes", TIMEOUT);
    let (dir, home) = (&server.plan().data_dir, tempfile::tempdir().unwrap());
    for command in ["doctor", "snapshot export x", "salvage y", "to-etcd z"] {
        let output = std::process::Command::new(env!("CARGO_BIN_EXE_fatedutl"))
            .args(command.split(' '))
            .args(["--data-dir".as_ref(), dir.as_os_str()])
            .current_dir(home.path())
            .output()
            .unwrap();
        assert_eq!(output.status.success(), command == "salvage y");
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(printed.contains("may include acknowledged"), "{printed}");
    }
    fs::remove_file(member_file(&server, "DAMAGED")).unwrap();
    server.start();
    assert!(server.client().get("kept").unwrap().is_some());
}

/// Goal: `CompactHashCheck` reads the store after a compaction, also without a regular scrub.
/// Method: the damaged record is newer than those that the compaction reads for its own hash.
#[test]
fn the_compact_hash_check_finds_damage() {
    let server = Server::single(&[
        "--scrub-interval=0",
        "--feature-gates=CompactHashCheck=true,InitialCorruptCheck=true",
        "--compact-hash-check-time=50ms",
    ]);
    server.wait_log("initial corruption checking passed", TIMEOUT);
    let client = server.client();
    let revision = client.put("old", "").unwrap().header.unwrap().revision;
    client.put("newer", "").unwrap();
    client.put("key", VALUE).unwrap();
    damage(&member_file(&server, "store-0000000000000001/data.mdb"));
    // The member may halt before it responds.
    let _ = client.compact(revision);
    server.wait_log(FINDING, TIMEOUT);
}

/// Goal: the rate is limited, and a stop interrupts the pause. Method: a rate at which the first
/// read uses up several hours.
#[test]
fn a_slow_scrub_does_not_delay_a_stop() {
    let mut server = Server::single(&[FAST[0], "--scrub-bytes-per-second=1"]);
    let has_read = || (server.metric("fated_scrub_read_bytes_total") > 0).then_some(());
    wait_for(TIMEOUT, has_read).expect("the scrub begins");
    server.client().put("key", VALUE).unwrap();
    assert!(server.metric("fated_scrub_read_bytes_total") <= 256 * 1024);
    assert!(server.terminate(TIMEOUT).success());
    assert!(!server.log().whole().contains("the scrub found"));
}

/// Goal: new and removed segments, compactions and replaced stores cause no finding.
#[test]
fn a_busy_member_has_no_findings() {
    let short_log = ["--snapshot-count=3", "--snapshot-catchup-entries=1"];
    let server = Server::single(&[FAST, short_log].concat());
    let client = server.client();
    for round in 0..24 {
        let put = client.put("key", vec![round; 1_000_000]).unwrap();
        if round % 6 == 5 {
            client.compact(put.header.unwrap().revision).unwrap();
            client.defragment().unwrap();
        }
    }
    let intact = || server.metric("fated_scrub_runs_total{result=\"intact\"}");
    let before = intact();
    wait_for(TIMEOUT, || (intact() > before + 2).then_some(())).expect("the scrub goes on");
    assert!(!member_file(&server, "wal/0000000000000001.wal").exists());
}
