//! Starts with a directory or a flag that would split a cluster.

use std::{
    fs, io,
    net::{Shutdown, TcpListener, TcpStream},
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use fated::pb::etcdserverpb::DefragmentRequest;

use super::{
    members::assert_voters,
    restoring::{restore, save},
};
use crate::support::{Cluster, Server, TIMEOUT, Tool, ports::free_port, wait_for};

const FORCE: &str = "--force-new-cluster";

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-R").args([from, to]).status();
    assert!(copied.unwrap().success());
}

fn grow(cluster: &mut Cluster) {
    let mut member = cluster.joining_member();
    member.start();
    member.wait_log("this member was promoted to a voter", TIMEOUT);
    cluster.members.push(member);
    assert_voters(cluster, cluster.members.len());
}

fn assert_exits(member: &mut Server, reason: &str) {
    member.spawn();
    assert!(!member.wait_exit(TIMEOUT).success());
    member.wait_log(reason, TIMEOUT);
}

/// Goal: the first member of a grown cluster does not go on alone with its old data or with none.
#[test]
fn an_outdated_first_member_stops_until_it_joins() {
    let mut cluster = Cluster::builder(1).start();
    let dir = cluster.members[0].plan().data_dir.clone();
    let old = dir.with_extension("old");
    cluster.members[0].kill();
    copy(&dir, &old);
    cluster.members[0].start();
    grow(&mut cluster);
    grow(&mut cluster);
    cluster.members[0].client().put("key", "value").unwrap();
    cluster.settle();
    let others = cluster.endpoints()[1..].join(",");
    let first = &mut cluster.members[0];
    first.kill();
    for has_old_data in [true, false] {
        fs::remove_dir_all(&dir).unwrap();
        if has_old_data {
            fs::rename(&old, &dir).unwrap();
        }
        // A ping that precedes the first election would start a refill instead.
        cluster.members[1..].iter().for_each(|other| other.pause());
        cluster.members[0].start();
        cluster.members[1..].iter().for_each(|other| other.resume());
        let first = &mut cluster.members[0];
        assert!(!first.wait_exit(TIMEOUT).success());
        first.wait_log("the data of this member are outdated", TIMEOUT);
        assert_exits(first, "an earlier run found");
    }
    // A forced member keeps its data, although the others return.
    let first = &mut cluster.members[0];
    first.plan_mut().flags.push(FORCE.to_owned());
    first.start();
    first.plan_mut().flags.pop();
    first.restart();
    first.wait_log("ignoring a member with another history", TIMEOUT);
    first.client().put("own", "value").unwrap();
    first.kill();
    fs::remove_dir_all(&dir).unwrap();
    let first = &mut cluster.members[0];
    first.plan_mut().join = Some(others);
    first.start();
    assert_eq!(first.client().get("key").unwrap(), Some("value".into()));
}

/// Goal: a forced cluster ignores a former member that was added after the forced data were copied.
#[test]
fn a_forced_member_ignores_a_member_that_its_data_do_not_list() {
    let mut cluster = Cluster::builder(2).start();
    let dir = cluster.members[0].plan().data_dir.clone();
    let old = dir.with_extension("old");
    cluster.members[0].kill();
    copy(&dir, &old);
    cluster.members[0].start();
    grow(&mut cluster);
    cluster.members[2].client().put("key", "lost").unwrap();
    cluster.settle();
    cluster.members[2].restart();
    cluster.kill_all();
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&old, &dir).unwrap();
    cluster.members[0].plan_mut().flags.push(FORCE.to_owned());
    cluster.members[0].start();
    cluster.members[0].client().put("key", "kept").unwrap();
    cluster.members[2].spawn();
    let forced = &cluster.members[0];
    forced.wait_log("ignoring a member with another history", TIMEOUT);
    assert_eq!(forced.client().get("key").unwrap(), Some("kept".into()));
}

/// Returns a stopped cluster that was restored, and has served since.
fn stopped_restored_cluster(size: usize) -> Cluster {
    let mut cluster = Cluster::builder(size).start();
    let file = cluster.members[0].plan().data_dir.with_extension("db");
    cluster.members[0].client().put("key", "value").unwrap();
    save(&cluster.members[0].client(), &file);
    cluster.kill_all();
    for member in &cluster.members {
        fs::remove_dir_all(&member.plan().data_dir).unwrap();
        assert!(restore(&file, member.plan(), &[]).status.success());
    }
    cluster.start_all();
    cluster.settle();
    // Commits each store. A member without a quorum reports only the starts that it has stored.
    for client in cluster.clients() {
        let mut maintenance = client.maintenance();
        let call = maintenance.defragment(DefragmentRequest {});
        client.block_on(call).unwrap();
    }
    for member in &mut cluster.members {
        member.terminate(TIMEOUT);
    }
    cluster
}

/// Forwards each connection to `port`, 400 ms after it was accepted.
fn relay_late(listener: &TcpListener, port: u16) {
    for near in listener.incoming().flatten() {
        thread::spawn(move || -> io::Result<()> {
            thread::sleep(Duration::from_millis(400));
            let far = TcpStream::connect(("127.0.0.1", port))?;
            thread::scope(|scope| {
                for (mut from, mut to) in [(&near, &far), (&far, &near)] {
                    scope.spawn(move || {
                        let _ = io::copy(&mut from, &mut to);
                        let _ = to.shutdown(Shutdown::Write);
                    });
                }
            });
            Ok(())
        });
    }
}

/// Goal: an empty member does not restart in a loop if each reply comes too late for the inquiry of
/// a first start.
#[test]
fn an_empty_member_returns_to_a_restored_cluster_that_replies_late() {
    let mut cluster = stopped_restored_cluster(2);
    let (plan, port) = (cluster.members[0].plan_mut(), free_port());
    let listener = TcpListener::bind(("127.0.0.1", plan.peer_port)).unwrap();
    plan.flags
        .push(format!("--listen-peer-urls=http://127.0.0.1:{port}"));
    thread::spawn(move || relay_late(&listener, port));
    fs::remove_dir_all(&cluster.members[1].plan().data_dir).unwrap();
    cluster.members.iter_mut().for_each(Server::spawn);
    cluster.members[1].wait_log("this member has run before and has no data", TIMEOUT);
}

/// Goal: empty members return to a restored cluster, whose id their flags do not define. The first
/// one starts before the member with the data.
#[test]
fn empty_members_of_a_restored_cluster_are_refilled() {
    let mut cluster = stopped_restored_cluster(3);
    for member in &cluster.members[..2] {
        fs::remove_dir_all(&member.plan().data_dir).unwrap();
    }
    cluster.members[0].spawn();
    cluster.members[0].wait_log("lost TCP streaming connection", TIMEOUT);
    cluster.members[2].spawn();
    cluster.members[0].wait_log("had begun to found", TIMEOUT);
    cluster.members[1].spawn();
    for member in &cluster.members {
        member.wait_ready();
        assert_eq!(member.client().get("key").unwrap(), Some("value".into()));
    }
}

/// Goal: empty members found no cluster beside a running member, whatever ids their flags define.
#[test]
fn no_cluster_is_founded_beside_a_member_of_another() {
    let mut cluster = Cluster::builder(3).flag("--founding-timeout=1s").start();
    for member in &mut cluster.members[..2] {
        member.kill();
        fs::remove_dir_all(&member.plan().data_dir).unwrap();
        member
            .plan_mut()
            .flags
            .push("--initial-cluster-token=other".to_owned());
        member.spawn();
    }
    cluster.members[0].wait_log("not founding a cluster while", TIMEOUT);
    cluster.members[0].wait_log("move the data directory away", TIMEOUT);
    cluster.members[2].kill();
    cluster.members[0].wait_ready();
}

/// Goal: a member leaves the files alone that have taken the place of its own, and keeps serving
/// from deleted ones.
#[test]
fn a_member_stops_when_its_directory_is_replaced() {
    let mut member = Server::single(&[]);
    member.client().put("key", "value").unwrap();
    let dir = member.plan().data_dir.clone();
    let (moved, other) = (dir.with_extension("moved"), dir.with_extension("other"));
    let store = Path::new("member/store-0000000000000001/data.mdb");
    fs::create_dir_all(other.join(store).parent().unwrap()).unwrap();
    fs::write(other.join(store), "other data").unwrap();
    let (client, identity) = (member.client(), dir.join("member/identity.json"));
    // The member would stop for another cause if its directory were moved while it creates these.
    for file in [identity, dir.join("member/wal/0000000000000002.wal")] {
        wait_for(TIMEOUT, || file.exists().then_some(())).unwrap();
    }
    fs::rename(&dir, &moved).unwrap();
    fs::rename(&other, &dir).unwrap();
    let request = DefragmentRequest {};
    assert!(
        client
            .block_on(client.maintenance().defragment(request))
            .is_err()
    );
    assert!(!member.wait_exit(TIMEOUT).success());
    member.wait_log("was replaced while this member ran", TIMEOUT);
    assert_eq!(fs::read(dir.join(store)).unwrap(), b"other data");
    assert_exits(&mut member, "may include acknowledged writes");
    fs::rename(&dir, &other).unwrap();
    fs::rename(&moved, &dir).unwrap();
    member.start();
    // The member would stop if its directory were deleted while it creates these files.
    for name in ["wal/0000000000000002.wal", "identity.json"] {
        let file = dir.join("member").join(name);
        wait_for(TIMEOUT, || file.exists().then_some(())).unwrap();
    }
    member.client().put("key", "value").unwrap();
    wait_for(TIMEOUT, || fs::remove_dir_all(&dir).ok()).unwrap();
    member.wait_log("the directory of this member was deleted", TIMEOUT);
    assert_eq!(member.metric("fated_disk_files_lost"), 1);
    save(&member.client(), &moved);
    member.kill();
    assert!(restore(&moved, member.plan(), &[]).status.success());
    member.start();
    assert_eq!(member.client().get("key").unwrap(), Some("value".into()));
}

/// Goal: no write goes to a segment that a copy has replaced without the next start reporting it.
#[test]
fn a_member_stops_when_its_segment_is_replaced() {
    let mut member = Server::single(&[]);
    member.client().put("key", "value").unwrap();
    let dir = member.plan().data_dir.join("member");
    wait_for(TIMEOUT, || dir.join("identity.json").exists().then_some(())).unwrap();
    let (segment, twin) = (dir.join("wal/0000000000000001.wal"), dir.join("twin"));
    copy(&segment, &twin);
    fs::rename(twin, segment).unwrap();
    assert!(!member.wait_exit(TIMEOUT).success());
    assert_exits(&mut member, "may include acknowledged writes");
}

/// Goal: a member whose open files are the only copy keeps them until it is stopped.
#[test]
fn a_member_continues_when_its_store_and_its_segment_are_replaced() {
    let mut member = Server::single(&[]);
    member.client().put("key", "value").unwrap();
    let dir = member.plan().data_dir.join("member");
    wait_for(TIMEOUT, || dir.join("identity.json").exists().then_some(())).unwrap();
    for name in [
        "store-0000000000000001/data.mdb",
        "wal/0000000000000001.wal",
    ] {
        copy(&dir.join(name), &dir.join("twin"));
        fs::rename(dir.join("twin"), dir.join(name)).unwrap();
    }
    member.wait_log("a file of this member was deleted", TIMEOUT);
    save(
        &member.client(),
        &member.plan().data_dir.with_extension("saved"),
    );
    assert!(!member.terminate(TIMEOUT).success());
    assert_exits(&mut member, "may include acknowledged writes");
}

#[test]
fn a_deleted_file_is_logged_while_a_snapshot_can_be_saved() {
    let store = "store-0000000000000001/data.mdb";
    let segment = "wal/0000000000000001.wal";
    for (name, is_replaced) in [(segment, false), (store, false), (store, true)] {
        let member = Server::single(&[]);
        member.client().put("key", "value").unwrap();
        let dir = &member.plan().data_dir;
        let (file, twin) = (dir.join("member").join(name), dir.join("twin"));
        copy(&file, &twin);
        assert_eq!(member.metric("fated_disk_files_lost"), 0);
        match is_replaced {
            true => fs::rename(twin, file).unwrap(),
            false => fs::remove_file(file).unwrap(),
        }
        let line = member.wait_log("a file of this member was deleted", TIMEOUT);
        assert!(line.contains(name), "{line}");
        assert_eq!(member.metric("fated_disk_files_lost"), 1);
        save(&member.client(), &dir.with_extension("saved"));
    }
}

#[test]
fn a_truncated_segment_is_logged_while_a_snapshot_can_be_saved() {
    let member = Server::single(&[]);
    member.client().put("key", "value").unwrap();
    let dir = &member.plan().data_dir;
    fs::write(dir.join("member/wal/0000000000000001.wal"), "").unwrap();
    member.wait_log("the current segment of the log was truncated", TIMEOUT);
    assert_eq!(member.metric("fated_disk_files_lost"), 1);
    save(&member.client(), &dir.with_extension("saved"));
}

/// Goal: a member that has started alone on an empty mount point does not mark the volume of its
/// cluster for a repair.
#[test]
fn the_late_volume_of_a_cluster_is_not_marked() {
    let mut cluster = Cluster::builder(1).start();
    grow(&mut cluster);
    cluster.members[0].client().put("key", "value").unwrap();
    let dir = cluster.members[0].plan().data_dir.clone();
    let (volume, identity) = (
        dir.with_extension("volume"),
        dir.join("member/identity.json"),
    );
    let voter = cluster.members[1].plan().peer_url();
    let has_voter = || fs::read_to_string(&identity).is_ok_and(|text| text.contains(&voter));
    wait_for(TIMEOUT, || has_voter().then_some(())).unwrap();
    cluster.kill_all();
    fs::rename(&dir, &volume).unwrap();
    let first = &mut cluster.members[0];
    first.start();
    wait_for(TIMEOUT, || identity.exists().then_some(())).unwrap();
    // The member would stop for another cause if its directory were moved while it creates this.
    let segment = dir.join("member/wal/0000000000000002.wal");
    wait_for(TIMEOUT, || segment.exists().then_some(())).unwrap();
    fs::rename(&dir, dir.with_extension("covered")).unwrap();
    fs::rename(&volume, &dir).unwrap();
    assert!(!first.wait_exit(TIMEOUT).success());
    assert!(!dir.join("member/DAMAGED").exists());
    first.wait_log("belongs to a cluster with other voters", TIMEOUT);
    cluster.start_all();
    let value = cluster.members[0].client().get("key").unwrap();
    assert_eq!(value, Some("value".into()));
}

/// Goal: the mark of a start without the log does not outlast its cause, also if a minority runs.
#[test]
fn a_log_that_appears_late_is_used() {
    let mut cluster = Cluster::builder(3).start();
    cluster.members[0].client().put("key", "value").unwrap();
    for member in &mut cluster.members {
        let identity = member.plan().data_dir.join("member/identity.json");
        wait_for(TIMEOUT, || identity.exists().then_some(())).unwrap();
    }
    cluster.settle();
    for member in &mut cluster.members[..2] {
        member.terminate(TIMEOUT);
    }
    for member in &mut cluster.members[..2] {
        let log = member.plan().data_dir.join("member/wal");
        fs::rename(&log, log.with_extension("late")).unwrap();
        member.spawn();
        member.wait_log("waits for another voter", TIMEOUT);
        fs::rename(&log, log.with_extension("covered")).unwrap();
        fs::rename(log.with_extension("late"), &log).unwrap();
        assert_eq!(member.wait_exit(TIMEOUT).code(), Some(1));
        member.wait_log("was replaced during the start", TIMEOUT);
    }
    cluster.members[2].kill();
    cluster.start_all();
    let value = cluster.members[1].client().get("key").unwrap();
    assert_eq!(value, Some("value".into()));
}

#[test]
fn a_copy_of_a_running_member_does_not_start() {
    let mut cluster = Cluster::builder(2).start();
    let mut second = cluster.joining_member();
    let original = &mut cluster.members[1];
    assert!(original.terminate(TIMEOUT).success());
    copy(&original.plan().data_dir, &second.plan().data_dir);
    original.start();
    second.spawn_with_long_inquiries();
    assert!(!second.wait_exit(TIMEOUT).success());
    second.wait_log("keep this directory until you have checked", TIMEOUT);
}

/// Goal: the search for a copy at the stored peer URLs does not delay a start for minutes. Method:
/// the URLs lead to a listener that never replies.
#[test]
fn a_member_with_many_silent_peer_urls_starts() {
    let mut member = Server::single(&[]);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let urls = vec![format!("http://{}", silent.local_addr().unwrap()); 1000].join(",");
    let update = ["member", "update", "m0", "--peer-urls", &urls];
    let (code, text) = Tool::run(&[&["--endpoints", &member.endpoint()], &update[..]].concat());
    assert_eq!(code, 0, "{text}");
    member.restart();
}

/// Goal: a copy does not take the id of a member that starts later.
#[test]
fn a_member_does_not_start_with_the_directory_of_another() {
    for has_stored_names in [false, true] {
        let builder = Cluster::builder(2).flag("--backend-batch-interval=1h");
        let mut cluster = builder.start();
        cluster.settle();
        if has_stored_names {
            // A defragmentation commits the open batch, which has the publications.
            let client = cluster.members[0].client();
            client.defragment().unwrap();
        }
        cluster.kill_all();
        let [from, to] = [0, 1].map(|at| cluster.members[at].plan().data_dir.clone());
        fs::remove_dir_all(&to).unwrap();
        copy(&from, &to);
        assert_exits(&mut cluster.members[1], "holds the data of member m0");
    }
}

/// Goal: a directory that was forced on the machine of a lost member starts without the flag, even
/// if the store has not committed the removal of that member.
#[test]
fn a_forced_directory_keeps_the_flags_of_a_lost_member() {
    let builder = Cluster::builder(2).flag("--backend-batch-interval=1h");
    let mut cluster = builder.start();
    cluster.settle();
    cluster.kill_all();
    let [from, to] = [0, 1].map(|at| cluster.members[at].plan().data_dir.clone());
    fs::remove_dir_all(&to).unwrap();
    copy(&from, &to);
    let member = &mut cluster.members[1];
    member.plan_mut().flags.push(FORCE.to_owned());
    member.start();
    member.client().put("key", "value").unwrap();
    member.plan_mut().flags.pop();
    // The first of these starts renames `FORCED`.
    for _ in 0..2 {
        member.kill();
        member.start();
        assert_eq!(member.client().get("key").unwrap(), Some("value".into()));
    }
}

/// Goal: the flag neither splits the members that have it together, nor removes later members.
#[test]
fn a_forgotten_force_removes_no_member() {
    let mut cluster = Cluster::builder(2).start();
    for member in &mut cluster.members {
        member.terminate(TIMEOUT);
        member.plan_mut().flags.push(FORCE.to_owned());
    }
    cluster.members.iter_mut().for_each(Server::spawn);
    let has_refused = |member: &Server| member.log().find(0, "still runs").is_some();
    let refused = wait_for(TIMEOUT, || cluster.members.iter().position(has_refused));
    cluster.members.remove(refused.expect("one member refuses"));

    cluster.members[0].restart();
    grow(&mut cluster);
    for member in &mut cluster.members {
        member.terminate(TIMEOUT);
    }
    assert_exits(&mut cluster.members[0], "is still set");
    cluster.members[0].plan_mut().flags.pop();
    cluster.start_all();
    assert_voters(&cluster, 2);
    cluster.kill_all();
    cluster.members[0].plan_mut().flags.push(FORCE.to_owned());
    cluster.members[0].start();
}

/// Goal: the flag removes no later member whose addition is only in the log.
#[test]
fn a_forgotten_force_removes_no_member_of_the_log() {
    let builder = Cluster::builder(1).flag("--backend-batch-interval=1h");
    let mut cluster = builder.start();
    // A member that never starts needs no snapshot, which would commit the store.
    let url = cluster.joining_member().plan().peer_url();
    let member = &mut cluster.members[0];
    member.kill();
    member.plan_mut().flags.push(FORCE.to_owned());
    member.start();
    wait_for(TIMEOUT, || member.client().member_add(&url, true).ok()).unwrap();
    member.kill();
    assert_exits(member, "is still set");
}

/// Goal: the flag removes no later member if it has been set since a start without data.
#[test]
fn a_force_without_data_removes_no_later_member() {
    let mut cluster = Cluster::builder(1).start();
    cluster.members[0].plan_mut().flags.push(FORCE.to_owned());
    let start_empty = |member: &mut Server| {
        member.kill();
        fs::remove_dir_all(&member.plan().data_dir).unwrap();
        member.start();
    };
    start_empty(&mut cluster.members[0]);
    cluster.members[0].restart();
    start_empty(&mut cluster.members[0]);
    grow(&mut cluster);
    for member in &mut cluster.members {
        member.terminate(TIMEOUT);
    }
    assert_exits(&mut cluster.members[0], "is still set");
    cluster.members[0].plan_mut().flags.pop();
    cluster.start_all();
    let dir = cluster.members[0].plan().data_dir.join("member");
    assert!(!dir.join("FORCED").exists() && !dir.join("FORCED.earlier").exists());
}

/// Goal: members that were forced one after the other, or that were each restored as the only
/// member, do not serve side by side under one cluster id.
#[test]
fn a_second_cluster_with_the_same_id_does_not_start() {
    let mut cluster = Cluster::builder(2).start();
    let file = cluster.members[0].plan().data_dir.with_extension("db");
    cluster.settle();
    save(&cluster.members[0].client(), &file);
    cluster.kill_all();
    for member in &mut cluster.members {
        member.plan_mut().flags.push(FORCE.to_owned());
        member.start();
        member.client().put("key", "value").unwrap();
        member.plan_mut().flags.pop();
        member.terminate(TIMEOUT);
    }
    cluster.members[0].start();
    cluster.members[0].client().put("key", "value").unwrap();
    let second = &mut cluster.members[1];
    second.spawn_with_long_inquiries();
    assert!(!second.wait_exit(TIMEOUT).success());
    second.wait_log("a separate cluster", TIMEOUT);

    cluster.members[0].kill();
    restore_each_as_single(&mut cluster, &file);
    cluster.members[0].start();
    assert_exits(&mut cluster.members[1], "a separate cluster");
}

/// Restores the directory of each member with the same flags, which name only one member.
fn restore_each_as_single(cluster: &mut Cluster, file: &Path) {
    let mut single = cluster.joining_member().plan().clone();
    single.initial_cluster = format!("{}={}", single.name, single.peer_url());
    for member in &cluster.members {
        single.data_dir = member.plan().data_dir.clone();
        fs::remove_dir_all(&single.data_dir).unwrap();
        assert!(restore(file, &single, &[]).status.success());
    }
}

/// Goal: single members with one cluster id detect each other although none replies during its
/// boot.
#[test]
fn of_clusters_with_the_same_id_that_start_together_only_one_serves() {
    let mut cluster = Cluster::builder(3).start();
    let file = cluster.members[0].plan().data_dir.with_extension("db");
    save(&cluster.members[0].client(), &file);
    cluster.kill_all();
    restore_each_as_single(&mut cluster, &file);
    cluster.members.iter_mut().for_each(Server::spawn);
    crate::support::eventually("two members exit", || {
        let mut running = 0;
        for member in &mut cluster.members {
            running += usize::from(member.is_running());
        }
        (running == 1).then_some(())
    });
    for member in &mut cluster.members {
        match member.is_running() {
            true => member.wait_ready(),
            false => {
                member.wait_log("a separate cluster", TIMEOUT);
            }
        }
    }
}

/// Goal: a single member does not miss a separate cluster that replies late, and reports that it
/// remains alone. Method: a listener never replies, so the start must last for the timeout of 3 s.
#[test]
fn a_single_member_waits_for_the_reply_of_another_initial_member() {
    let mut member = Server::single(&[]);
    assert!(member.terminate(TIMEOUT).success());
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let other = format!(",other=http://{}", silent.local_addr().unwrap());
    member.plan_mut().initial_cluster.push_str(&other);
    let start = Instant::now();
    member.start();
    assert!(start.elapsed().as_secs() >= 2);
    member.wait_log("--initial-cluster has no effect", TIMEOUT);
}

/// Goal: an empty member at the earlier address of another one does not keep the id of that one,
/// whether the cluster responds after its start or before. The owner of the id can then serve.
#[test]
fn an_empty_member_does_not_take_the_id_of_an_exchanged_address() {
    let mut cluster = Cluster::builder(3).start();
    cluster.members[0].client().put("key", "value").unwrap();
    cluster.settle();
    for member in &mut cluster.members {
        assert!(member.terminate(TIMEOUT).success());
    }
    let [empty, moved, third] = &mut cluster.members[..] else {
        unreachable!("the cluster has three members");
    };
    fs::remove_dir_all(&empty.plan().data_dir).unwrap();
    std::mem::swap(
        &mut empty.plan_mut().peer_port,
        &mut moved.plan_mut().peer_port,
    );
    let plans = [empty.plan(), moved.plan(), third.plan()];
    let initial = plans.map(|plan| format!("{}={}", plan.name, plan.peer_url()));
    empty.plan_mut().initial_cluster = initial.join(",");

    let refusal = "the cluster has this peer URL for member";
    empty.spawn();
    empty.wait_log("lost TCP streaming connection", TIMEOUT);
    third.spawn();
    assert!(!empty.wait_exit(TIMEOUT).success());
    empty.wait_log(refusal, TIMEOUT);
    assert_exits(empty, refusal);

    moved.start();
    assert_eq!(moved.client().get("key").unwrap(), Some("value".into()));
}
