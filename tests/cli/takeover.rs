//! `--from-etcd` and the commands around it, on directories that `fatedutl to-etcd` has written.
//! `tests/switch/run` tests them with etcd itself.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use super::programs::{
    Exit, FATEDUTL, WAIT_TIMEOUT, assert_no_start, ctl, lose_last_meta_page, names, run,
};
use crate::support::{Cluster, Server, wait_for};

/// Replaces the directory of a stopped member by one for etcd. Returns the former one.
fn convert(member: &mut Server, suffix: &str) -> PathBuf {
    let old = member.plan().data_dir.clone();
    let new = old.with_extension(suffix);
    let line = format!("to-etcd {} --etcd-version 3.5", new.display());
    utl(&line, &old).assert_success("for etcd 3.5");
    member.plan_mut().data_dir = new;
    old
}

fn utl(line: &str, data_dir: &Path) -> Exit {
    let line = format!("{line} --data-dir {}", data_dir.display());
    run(data_dir.parent().unwrap(), FATEDUTL, &line)
}

fn set_variables(member: &mut Server, variables: &[(&str, &str)]) {
    let variables = variables.iter();
    let variables = variables.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    member.plan_mut().variables = variables.collect();
}

const FROM_ETCD: (&str, &str) = ("ETCD_FROM_ETCD", "true");

/// Starts a member, which must end at a failpoint.
fn crash_at(member: &mut Server, failpoint: &str) {
    let terms = format!("{failpoint}=panic");
    set_variables(member, &[FROM_ETCD, ("GOFAIL_FAILPOINTS", &terms)]);
    member.spawn();
    assert!(!member.wait_exit(WAIT_TIMEOUT).success());
    member.wait_log(failpoint, WAIT_TIMEOUT);
    set_variables(member, &[FROM_ETCD]);
}

fn etcd_files(data_dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let dirs = ["member/snap", "member/wal"].map(|dir| data_dir.join(dir));
    let paths = dirs.iter().flat_map(|dir| fs::read_dir(dir).unwrap());
    let paths = paths.map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| (path.clone(), fs::read(path).unwrap());
    paths.map(read).collect()
}

fn put(member: &Server, key: &'static str) -> i64 {
    let client = member.client();
    let response = wait_for(WAIT_TIMEOUT, || client.put(key, "v").ok()).unwrap();
    response.header.unwrap().revision
}

/// Goal: the reports show a store that fills the quota only after its conversion.
#[test]
fn a_dry_run_compares_the_converted_store_with_the_quota() {
    let mut member = Server::single(&[]);
    put(&member, "key");
    member.kill();
    convert(&mut member, "etcd");
    let dir = &member.plan().data_dir;
    utl("dry-run --quota-backend-bytes=4096", dir).assert_failure("fills the quota");
    utl("dry-run", dir).assert_success("quota        about ");
    utl("doctor", dir).assert_success("used after the switch");
}

/// Goal: a single member keeps its state through crashes at each step, etcd's files stay as they
/// are, and their later use is noticed.
#[test]
fn a_single_member_is_taken_over() {
    let mut member = Server::single(&[]);
    let lease = member.client().put_with_new_lease("leased", 600).id;
    let before = member.client().members().unwrap();
    member.kill();
    convert(&mut member, "etcd");
    let dir = member.plan().data_dir.clone();
    let files = etcd_files(&dir);
    assert_no_start(member.plan().clone(), "--from-etcd");
    utl("dry-run --max-wals=9", &dir).assert_success("no effect    --max-wals");
    utl("dry-run --debug --log-output stdout", &dir).assert_success("former flag  --debug");
    utl("dry-run --frobnicate", &dir).assert_failure("unsupported setting");
    let doctor = utl("doctor", &dir);
    doctor.assert_success("leases       1");
    doctor.assert_success("last entry   term ");
    let restore = format!("snapshot restore {}", dir.display());
    utl(&restore, &dir.with_extension("restored")).assert_success("restored revision 2");
    assert_eq!(names(&dir), ["member"]);

    set_variables(&mut member, &[FROM_ETCD]);
    let running = fs::File::open(dir.join("member/snap/db")).unwrap();
    running.lock().unwrap();
    assert_no_start(member.plan().clone(), "etcd still runs");
    utl("dry-run", &dir).assert_success("runs");
    running.unlock().unwrap();
    for step in ["AfterConversion", "BeforeRecord", "AfterRecord"] {
        crash_at(&mut member, &format!("takeover{step}"));
    }
    lose_last_meta_page(&dir.join("fated"));
    member.start();
    member.wait_log("--from-etcd is still set", WAIT_TIMEOUT);
    member.kill();
    set_variables(&mut member, &[]);
    member.start();
    assert!(running.try_lock().is_err(), "etcd could start beside it");
    assert_eq!(put(&member, "later"), 3);
    let after = member.client().members().unwrap();
    assert_eq!(after.members, before.members);
    let (before, after) = (before.header.unwrap(), after.header.unwrap());
    assert_eq!(after.cluster_id, before.cluster_id);
    assert!(after.raft_term > before.raft_term);
    assert_eq!(
        member.client().time_to_live(lease).unwrap().granted_ttl,
        600
    );
    member.kill();
    utl("snapshot restore unread.db --skip-existing", &dir).assert_success("not restored");
    assert!(etcd_files(&dir) == files);

    // The files of etcd are outdated, also if the record of the takeover is damaged.
    let record = dir.join("fated/member/takeover.json");
    let intact = fs::read(&record).unwrap();
    fs::write(&record, "{").unwrap();
    utl("snapshot export x.db", &dir).assert_success("revision 3");
    fs::remove_file(&record).unwrap();
    set_variables(&mut member, &[FROM_ETCD]);
    assert_no_start(member.plan().clone(), "etcd's files lack its writes");
    fs::write(&record, intact).unwrap();
    let outdated = format!("snapshot restore {}/member/snap/db", dir.display());
    let target = dir.with_extension("outdated");
    utl(&format!("{outdated} --skip-hash-check"), &target).assert_failure("has taken over");

    let back = dir.with_extension("back");
    let to_etcd = format!("to-etcd {}", back.display());
    utl(&to_etcd, &dir).assert_success("at revision 3");
    utl(&to_etcd, &dir).assert_failure("is not empty");
    utl(&format!("to-etcd {}", record.display()), &dir).assert_failure("cannot list");
    // This path passes the check for an empty directory, as does that of a concurrent run.
    utl(&format!("{to_etcd}/missing/.."), &dir).assert_failure("cannot create");
    fs::remove_dir_all(dir.join("member")).unwrap();
    fs::rename(back.join("member"), dir.join("member")).unwrap();
    assert_no_start(member.plan().clone(), "etcd has used this directory again");
    utl("to-etcd again", &dir).assert_failure("etcd has used this directory again");
    utl("snapshot export x.db", &dir).assert_failure("etcd has used this directory again");
    utl("doctor", &dir).assert_success("etcd has used this directory again");
    fs::remove_dir_all(dir.join("member")).unwrap();
    fs::rename(
        dir.with_extension("restored").join("member"),
        dir.join("member"),
    )
    .unwrap();
    assert_no_start(member.plan().clone(), "holds two members");
    utl("doctor", &dir).assert_failure("holds two members");
    fs::remove_dir_all(dir.join("member")).unwrap();
    member.start();
    ctl(&dir, &member, "get later").assert_success("later");
}

/// Goal: the log can be moved after a takeover, as the error for a full disk advises.
#[test]
fn a_moved_log_is_found_after_a_takeover() {
    let mut member = Server::single(&[]);
    put(&member, "earlier");
    member.kill();
    convert(&mut member, "etcd");
    set_variables(&mut member, &[FROM_ETCD]);
    member.start();
    let revision = put(&member, "taken-over");
    member.kill();
    let dir = member.plan().data_dir.clone();
    let log = dir.with_extension("log");
    fs::rename(dir.join("fated/member/wal"), &log).unwrap();
    let flag = format!("--wal-dir={}", log.display());
    member.plan_mut().flags.push(flag);
    member.start();
    assert_eq!(put(&member, "moved"), revision + 1);
}

/// Goal: a warning prevents a start of etcd with the new store and its old log, which loses writes.
#[test]
fn a_separate_log_without_an_output_directory_gives_a_warning() {
    let mut member = Server::single(&[]);
    put(&member, "key");
    member.terminate(WAIT_TIMEOUT);
    let dir = member.plan().data_dir.clone();
    let log = dir.with_extension("log");
    fs::rename(dir.join("member/wal"), &log).unwrap();
    let to_etcd = format!("to-etcd --etcd-version 3.5 --wal-dir {}", log.display());
    utl(&format!("{to_etcd} joined"), &dir).assert_success("--output-wal-dir");
    let exit = utl(&format!("{to_etcd} split --output-wal-dir new-log"), &dir);
    exit.assert_success("for etcd 3.5");
    assert!(!exit.printed.contains("--output-wal-dir"));
}

/// Goal: etcd receives no name that is longer than a key of its store. Backups are still written.
#[test]
fn a_name_that_etcd_cannot_store_is_rejected() {
    let mut member = Server::single(&[]);
    let dir = member.plan().data_dir.clone();
    let longest = "n".repeat(32 * 1024);
    ctl(&dir, &member, &format!("role add {longest}")).assert_success("created");
    for (kind, flag) in [("user", "--no-password"), ("role", "")] {
        ctl(&dir, &member, &format!("{kind} add {longest}n {flag}")).assert_success("created");
        member.terminate(WAIT_TIMEOUT);
        utl("to-etcd back --etcd-version 3.5", &dir).assert_failure(&format!("name of {kind}"));
        utl(&format!("snapshot export {kind}.db"), &dir).assert_success("revision");
        member.start();
        ctl(&dir, &member, &format!("{kind} delete {longest}n")).assert_success("deleted");
    }
    member.terminate(WAIT_TIMEOUT);
    convert(&mut member, "etcd");
}

/// Goal: a damaged store gives an error and leaves no file, also with a configuration file.
#[test]
fn a_damaged_store_changes_nothing() {
    let mut member = Server::single(&[]);
    member.client().put("key", vec![7; 9000]).unwrap();
    member.kill();
    convert(&mut member, "etcd");
    let dir = member.plan().data_dir.clone();
    let mut store = fs::read(dir.join("member/snap/db")).unwrap();
    store[2 * 4096..3 * 4096].fill(0xFF);
    fs::write(dir.join("member/snap/db"), store).unwrap();
    let file = dir.with_extension("yaml");
    let (client, peer) = (member.plan().client_url(), member.plan().peer_url());
    let urls = format!("listen-client-urls: {client}\nlisten-peer-urls: {peer}");
    fs::write(&file, format!("data-dir: {}\n{urls}", dir.display())).unwrap();
    let file = ("ETCD_CONFIG_FILE", file.to_str().unwrap());
    set_variables(&mut member, &[FROM_ETCD, file]);
    assert_no_start(member.plan().clone(), "the file is damaged");
    utl("doctor", &dir).assert_failure("the file is damaged");
    assert_eq!(names(&dir), ["member"]);
    fs::create_dir_all(dir.join("fated/backups")).unwrap();
    assert_no_start(member.plan().clone(), "the file is damaged");
    assert_eq!(names(&dir.join("fated")), ["backups"]);
}

/// Returns a stopped cluster of etcd whose first member lacks the key `late`, and its revision.
fn with_a_lagging_member() -> (Cluster, i64) {
    let mut cluster = Cluster::builder(3).start();
    put(&cluster.members[0], "early");
    cluster.settle();
    cluster.members[0].terminate(WAIT_TIMEOUT);
    let revision = put(&cluster.members[1], "late");
    cluster.kill_all();
    for member in &mut cluster.members {
        convert(member, "etcd");
        set_variables(member, &[FROM_ETCD]);
    }
    (cluster, revision)
}

/// Goal: a member that lags is switched first and the writes of the others are kept, although
/// voter and candidate crash. The last member catches up.
#[test]
fn the_most_complete_member_of_a_majority_is_elected() {
    let (mut cluster, revision) = with_a_lagging_member();
    let [behind, ahead, last] = &mut cluster.members[..] else {
        unreachable!("the cluster has three members");
    };
    ahead.spawn();
    ahead.wait_log("taking over from etcd", WAIT_TIMEOUT);
    assert!(ahead.client().status().is_err());
    crash_at(behind, "takeoverAfterVote");
    ahead.kill();
    behind.spawn();
    crash_at(ahead, "takeoverBeforeRecord");
    ahead.start();
    behind.wait_ready();
    assert_eq!(put(behind, "switched"), revision + 1);
    ahead.kill();
    last.start();
    assert!(last.client().get("late").unwrap().is_some());
    assert!(last.log().find(0, "converted etcd's store").is_none());
    cluster.start_all();
    cluster.assert_same_hash();
}

/// Goal: a cluster that all members have founded in empty directories, as after a late mount, does
/// not replace the data that were taken over.
#[test]
fn a_cluster_that_was_taken_over_has_its_own_history() {
    let (mut cluster, _) = with_a_lagging_member();
    cluster.start_all();
    cluster.settle();
    cluster.kill_all();
    let real = cluster.members[0].plan().data_dir.clone();
    for member in &mut cluster.members {
        member.plan_mut().data_dir.set_extension("empty");
    }
    cluster.start_all();
    cluster.settle();
    let member = &mut cluster.members[0];
    member.kill();
    member.plan_mut().data_dir = real;
    member.spawn();
    member.wait_log("ignoring a member with another history", WAIT_TIMEOUT);
}

/// Goal: a member that lags cannot be forced beside one that waits or serves, and the attempt
/// leaves nothing that would keep it from joining.
#[test]
fn a_force_beside_a_running_member_is_rejected() {
    let (mut cluster, _) = with_a_lagging_member();
    let [behind, ahead, last] = &mut cluster.members[..] else {
        unreachable!("the cluster has three members");
    };
    set_variables(behind, &[FROM_ETCD, ("ETCD_FORCE_NEW_CLUSTER", "true")]);
    ahead.spawn();
    ahead.wait_log("taking over from etcd", WAIT_TIMEOUT);
    assert_no_start(behind.plan().clone(), "is switched; remove the flag");
    last.start();
    ahead.wait_ready();
    assert_no_start(behind.plan().clone(), "serves; remove the flag");
    assert_eq!(names(&behind.plan().data_dir), ["member"]);
    set_variables(behind, &[FROM_ETCD]);
    behind.start();
    assert!(behind.client().get("late").unwrap().is_some());
    cluster.assert_same_hash();
}

/// Goal: a member does not join if etcd has committed writes that the switched members lack.
#[test]
fn writes_of_etcd_after_the_switch_are_noticed() {
    let mut cluster = Cluster::builder(3).start();
    put(&cluster.members[0], "early");
    cluster.settle();
    cluster.kill_all();
    let mut converted = Vec::new();
    for member in &mut cluster.members[..2] {
        let old = convert(member, "etcd");
        converted.push(std::mem::replace(&mut member.plan_mut().data_dir, old));
    }
    cluster.start_all();
    put(&cluster.members[2], "late");
    cluster.kill_all();
    for (member, dir) in cluster.members.iter_mut().zip(converted) {
        member.plan_mut().data_dir = dir;
        set_variables(member, &[FROM_ETCD]);
        member.spawn();
    }
    let last = &mut cluster.members[2];
    convert(last, "etcd");
    set_variables(last, &[FROM_ETCD]);
    let plan = last.plan().clone();
    cluster.members[0].wait_ready();
    assert_no_start(plan, "etcd has continued after its cluster was switched");
}
