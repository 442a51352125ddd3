//! Errors of the file system are reported with their cause and remedy, and only a failing disk is
//! reported as defective. A member with a full disk loses no acknowledged write.

use std::{
    fs::{self, File},
    io::{Read, Write},
    net::TcpStream,
    os::unix::fs::PermissionsExt,
    path::Path,
};

use fated::pb::etcdserverpb::CompactionRequest;

use super::programs::{FATEDUTL, names, run};
use crate::support::{
    Server, TIMEOUT, mounts::MountNamespace, permit::Permit, server::MemberPlan, wait_for,
};

/// Size of the test disk: slightly more than the log segments.
const DISK_SIZE_OPTION: &str = "size=200m";

/// Starts a member that must exit, and returns its last error.
fn last_log_line(mut server: Server) -> String {
    server.spawn();
    assert_eq!(server.wait_exit(TIMEOUT).code(), Some(1));
    let line = server.wait_log("\"level\":\"error\"", TIMEOUT);
    assert!(!line.contains("replace the disk"), "{line}");
    line
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// Goal: each of these errors is reported with its own cause and remedy. The test needs no special
/// privileges.
#[test]
fn start_errors_have_a_cause_and_a_remedy() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let plan = |name: &str| MemberPlan::new(name, home.path(), &[]);
    fs::write(home.path().join("file"), "notes").unwrap();
    let line = last_log_line(Server::new(plan("file")));
    assert!(line.contains("file is no directory"), "{line}");
    fs::create_dir(home.path().join("below")).unwrap();
    fs::write(home.path().join("below/member"), "notes").unwrap();
    let line = last_log_line(Server::new(plan("below")));
    assert!(line.contains("below/member is no directory"), "{line}");

    // Root can bypass the permissions unless it drops the capability.
    let denied = home.path().join("denied");
    fs::create_dir(&denied).unwrap();
    fs::set_permissions(&denied, fs::Permissions::from_mode(0o500)).unwrap();
    let mut of_others = plan("denied");
    if File::create(denied.join("trial")).is_ok() {
        fs::remove_file(denied.join("trial")).unwrap();
        of_others.prefix = words("setpriv --bounding-set=-dac_override,-dac_read_search");
    }
    let line = last_log_line(Server::new(of_others));
    assert!(
        line.contains("Permission denied") && line.contains("chown"),
        "{line}"
    );

    let limited = |name: &str, limit: &str| {
        let mut plan = plan(name);
        plan.prefix = words(&format!("prlimit {limit}"));
        last_log_line(Server::new(plan))
    };
    let line = limited("files", "--nofile=14");
    assert!(line.contains("ulimit -n"), "{line}");
    let line = limited("length", "--fsize=1000000");
    assert!(line.contains("ulimit -f"), "{line}");
}

/// Goal: full, inode-less and read-only file systems are reported with different remedies.
#[test]
fn unwritable_file_systems_have_distinct_errors() {
    let test = "unwritable_file_systems_have_distinct_errors";
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    for (name, options, remedy) in [
        ("full", "size=1m", "free space on this file system"),
        ("log", "size=1m", "another file system and set --wal-dir"),
        ("inodes", "size=200m,nr_inodes=3", "no inodes left"),
        ("frozen", "ro", "mount the file system for writing"),
    ] {
        let disk = home.path().join(name);
        fs::create_dir(&disk).unwrap();
        let Some(mounts) = MountNamespace::disk(test, &disk, options) else {
            return;
        };
        let mut plan = MemberPlan::new("data", &disk, &[]);
        plan.prefix = mounts.prefix();
        let line = last_log_line(Server::new(plan));
        assert!(line.contains(remedy), "{name}: {line}");
    }
}

/// Fills the disk until at most `free` bytes are left. It never takes that space in the meantime,
/// because a running member would exit if it committed or prepared a segment then.
fn fill(path: &Path, free: u64) -> File {
    let mut ballast = File::create(path).unwrap();
    let free_bytes = || {
        let stats = rustix::fs::statvfs(path).unwrap();
        stats.f_bavail * stats.f_frsize
    };
    while free_bytes() > free && ballast.write_all(&[b'x'; 65536]).is_ok() {}
    ballast
}

/// Goal: a lock file with holes, as after a sparse copy, does not turn a full disk into damage.
#[test]
fn a_sparse_lock_file_on_a_full_disk_is_no_damage() {
    let test = "a_sparse_lock_file_on_a_full_disk_is_no_damage";
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let disk = home.path().join("disk");
    fs::create_dir(&disk).unwrap();
    let Some(mounts) = MountNamespace::disk(test, &disk, "size=4m") else {
        return;
    };
    // The start would free space by removing an incomplete segment, so the log is elsewhere.
    let flags = [format!("--wal-dir={}", home.path().join("log").display())];
    let mut plan = MemberPlan::new("data", &disk, &flags);
    plan.prefix = mounts.prefix();
    let member = mounts.path(&plan.data_dir.join("member"));
    let mut server = Server::new(plan);
    server.start();
    server.kill();
    let lock = member.join("store-0000000000000001/lock.mdb");
    let bytes = fs::metadata(&lock).unwrap().len();
    File::create(&lock).unwrap().set_len(bytes).unwrap();
    drop(fill(&mounts.path(&disk.join("ballast")), 0));
    let line = last_log_line(server);
    assert!(line.contains("lock.mdb: No space left"), "{line}");
    assert!(!member.join("DAMAGED").exists());
}

/// Goal: a start reports a lock file that cannot be overwritten, as on a full btrfs, before a write
/// through the map crashes. Method: a file size limit also rejects writes to allocated blocks.
#[test]
fn a_lock_file_is_overwritten_before_it_is_mapped() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let mut server = Server::new(MemberPlan::new("data", home.path(), &[]));
    server.start();
    server.kill();
    let mut plan = MemberPlan::new("data", home.path(), &[]);
    plan.prefix = words("prlimit --fsize=16384");
    let line = last_log_line(Server::new(plan));
    assert!(line.contains("lock.mdb: File too large"), "{line}");
}

/// Goal: the tools report a full disk, and save the writes of the log for which the store has no
/// space.
#[test]
fn a_full_disk_is_salvaged() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let disk = home.path().join("disk");
    fs::create_dir(&disk).unwrap();
    let Some(mounts) = MountNamespace::disk("a_full_disk_is_salvaged", &disk, DISK_SIZE_OPTION)
    else {
        return;
    };
    let mut plan = MemberPlan::new("data", &disk, &words("--backend-batch-interval=1h"));
    plan.prefix = mounts.prefix();
    let data_dir = plan.data_dir.clone();
    let mut server = Server::new(plan);
    server.start();
    server.client().put("key", "x".repeat(100_000)).unwrap();
    server.kill();
    let (enter, file) = (mounts.prefix(), home.path().join("saved.db"));
    let utl = |command: &str| {
        let (flags, dir) = (enter[1..].join(" "), data_dir.display());
        let line = format!("{flags} {FATEDUTL} {command} --data-dir {dir}");
        run(home.path(), &enter[0], &line)
    };
    fill(&mounts.path(&disk.join("ballast")), 0);
    utl("doctor").assert_success("needs more space");
    utl(&format!("snapshot export {}", file.display())).assert_success("revision 2");
    utl(&format!("salvage {}", file.display())).assert_success("revision 2");
}

/// Goal: a disk that becomes full under load stops the member with an error about space. The member
/// keeps all acknowledged writes and continues after space is freed. Method: uses values of several
/// sizes, because the store writes them in different ways, and the log and the store run out of
/// space in turn.
#[test]
fn a_full_disk_costs_no_acknowledged_write() {
    let test = "a_full_disk_costs_no_acknowledged_write";
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let disk = home.path().join("disk");
    fs::create_dir(&disk).unwrap();
    let Some(mounts) = MountNamespace::disk(test, &disk, DISK_SIZE_OPTION) else {
        return;
    };
    let mut plan = MemberPlan::new("data", &disk, &[]);
    plan.prefix = mounts.prefix();
    let mut server = Server::new(plan);
    server.start();
    let mut acknowledged = 0;
    let ballast = mounts.path(&disk.join("ballast"));
    for (round, (bytes, free)) in [(200_000, 3_000_000), (1_000, 400_000), (30, 0)]
        .into_iter()
        .enumerate()
    {
        let filled = fill(&ballast, free);
        let client = server.client();
        let value = vec![b'v'; bytes];
        while client
            .put(format!("k{acknowledged:06}"), value.clone())
            .is_ok()
        {
            acknowledged += 1;
        }
        assert_eq!(server.wait_exit(TIMEOUT).code(), Some(1), "round {round}");
        let line = server.wait_log("no space is left", TIMEOUT);
        assert!(line.contains(&*disk.to_string_lossy()), "{line}");
        assert!(!line.contains("replace the disk"), "{line}");
        // A removed file would keep its space while a child of another test has its descriptor.
        filled.set_len(0).unwrap();
        server.start();
        let client = server.client();
        let kept =
            wait_for(TIMEOUT, || client.prefix("k", false).ok()).expect("the server responds");
        // The failed write may have been applied.
        let count = usize::try_from(kept.count).unwrap();
        assert!(
            count == acknowledged || count == acknowledged + 1,
            "{count} {acknowledged}"
        );
        acknowledged = count;
    }
    assert!(acknowledged > 0);
}

/// Goal: a download that stalls is cancelled before it fills the disk. Method: the disk has no
/// space for a defragmentation, and clients overwrite more data than it has free.
#[test]
fn a_stalled_download_does_not_fill_the_disk() {
    let test = "a_stalled_download_does_not_fill_the_disk";
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let disk = home.path().join("disk");
    fs::create_dir(&disk).unwrap();
    let Some(mounts) = MountNamespace::disk(test, &disk, DISK_SIZE_OPTION) else {
        return;
    };
    let flags = words("--snapshot-count=10 --snapshot-catchup-entries=1");
    let mut plan = MemberPlan::new("data", &disk, &flags);
    plan.prefix = mounts.prefix();
    let mut server = Server::new(plan);
    server.start();
    let client = server.client();
    let overwrite_all = || {
        for number in 0..8 {
            let mut revision = 0;
            for part in 0..3 {
                let put = client.put(format!("k{number}/{part}"), vec![b'v'; 1_000_000]);
                revision = put.unwrap().header.unwrap().revision;
            }
            let request = CompactionRequest {
                revision,
                physical: true,
            };
            client.run(client.kv().compact(request)).unwrap();
        }
    };
    overwrite_all();
    drop(fill(&mounts.path(&disk.join("ballast")), 80_000_000));
    let address = server.endpoint().replace("http://", "");
    let mut download = TcpStream::connect(&address).unwrap();
    let request = format!(
        "POST /v3/maintenance/snapshot HTTP/1.1\r\nHost: {address}\r\nContent-Length: 2\r\n\r\n{{}}"
    );
    download.write_all(request.as_bytes()).unwrap();
    download.read_exact(&mut [0; 1000]).unwrap();
    for _ in 0..5 {
        overwrite_all();
    }
    server.wait_log("the disk is nearly full", TIMEOUT);
}

/// Goal: lack of space for a copy of the store is reported, for a defragmentation as well as for a
/// snapshot of another member. The defragmentation fails without consequences, and the snapshot is
/// installed after space is freed.
#[test]
fn lack_of_space_for_a_copy_is_reported() {
    let test = "lack_of_space_for_a_copy_is_reported";
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let disk = home.path().join("disk");
    fs::create_dir(&disk).unwrap();
    let Some(mounts) = MountNamespace::disk(test, &disk, DISK_SIZE_OPTION) else {
        return;
    };
    let flags = ["--snapshot-count=10", "--snapshot-catchup-entries=1"].map(str::to_owned);
    let mut first = Server::new(MemberPlan::new("first", home.path(), &flags));
    first.start();
    let client = first.client();
    for number in 0..40 {
        client
            .put(format!("k{number}"), vec![b'v'; 1_000_000])
            .unwrap();
    }
    let mut plan = MemberPlan::new("second", &disk, &[]);
    plan.join = Some(first.endpoint());
    plan.prefix = mounts.prefix();
    let ballast = mounts.path(&disk.join("ballast"));
    let filled = fill(&ballast, 40_000_000);
    let mut second = Server::new(plan);
    second.spawn();
    assert_eq!(second.wait_exit(TIMEOUT).code(), Some(1));
    let line = second.wait_log("no space is left", TIMEOUT);
    assert!(!line.contains("replace the disk"), "{line}");
    let left = names(&mounts.path(&second.plan().data_dir.join("member")));
    let is_staged = |name: &String| name.starts_with("stage-");
    assert!(!left.iter().any(is_staged), "{left:?}");
    filled.set_len(0).unwrap();
    second.start();
    let kept = || second.client().get("k39").ok().flatten();
    assert!(wait_for(TIMEOUT, kept).is_some());

    drop(fill(&ballast, 5_000_000));
    let refused = second.client().defragment().unwrap_err();
    assert_eq!(refused.code(), tonic::Code::ResourceExhausted, "{refused}");
    assert!(second.client().get("k1").unwrap().is_some());
}

/// Goal: a failed write leaves no incomplete key, which the next run would refuse to replace.
#[test]
fn a_key_is_created_after_a_failed_write() {
    let home = tempfile::tempdir().unwrap();
    for line in ["certificates", "backup key backup.key"] {
        let succeeds = |limit: &str| {
            let script = format!("trap '' XFSZ; {limit} exec \"$0\" {line}");
            let mut command = std::process::Command::new("sh");
            command.args(["-c", &script, super::programs::FATEDUTL]);
            let output = command.current_dir(home.path()).output().unwrap();
            output.status.success()
        };
        assert!(!succeeds("ulimit -f 0;") && succeeds(""), "{line}");
    }
}
