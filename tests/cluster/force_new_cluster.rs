//! Tests `--force-new-cluster` with one remaining member of three.

use super::{load::Load, members::assert_voters};
use crate::support::{Cluster, Random, TIMEOUT, wait_for};

/// Goal: after the permanent loss of two members of three, the third one starts a new cluster with
/// all acknowledged data and grows to three members again. Method: clients write until all members
/// are killed. One of the other members was down the whole time, so the remaining one was part of
/// every quorum.
#[test]
fn the_last_member_can_start_a_new_cluster() {
    let seed = Random::seed();
    eprintln!("FATED_SEED={seed}");
    let mut cluster = Cluster::builder(3).start();
    let leader = cluster.leader();
    cluster.members.rotate_left(leader);
    cluster.members[2].kill();
    let load = Load::start(&cluster.endpoints(), 2, seed);
    load.await_changes(100);
    cluster.kill_all();
    let ledger = load.finish();
    let mut members = std::mem::take(&mut cluster.members).into_iter();
    let mut beside = members.next().expect("the former leader");
    let mut last = members.next().expect("its follower");

    // Rejected while another member is running, because two clusters would result. An initial
    // member lists the members without a quorum, even if it has applied no entry.
    beside.spawn();
    wait_for(TIMEOUT, || beside.client().local_members().ok()).expect("the member has booted");
    last.plan_mut().flags.push("--force-new-cluster".to_owned());
    last.spawn();
    assert!(!last.wait_exit(TIMEOUT).success());
    last.wait_log("still runs", TIMEOUT);
    beside.kill();

    last.start();
    last.wait_log("forcing restart member", TIMEOUT);
    let members = last.client().members().unwrap().members;
    assert_eq!(members.len(), 1, "{members:?}");
    let id = members[0].id;
    cluster.members.push(last);
    ledger.verify(&cluster);
    // The member can restart with and without the flag.
    cluster.members[0].restart();
    cluster.members[0].plan_mut().flags.pop();
    cluster.members[0].restart();
    let members = cluster.members[0].client().members().unwrap().members;
    assert_eq!(members.len(), 1);
    assert_eq!(members[0].id, id);
    ledger.verify(&cluster);

    for _ in 0..2 {
        let member = cluster.joining_member();
        cluster.members.push(member);
        let member = cluster.members.last_mut().expect("just added");
        member.start();
        member.wait_log("this member was promoted to a voter", TIMEOUT);
    }
    assert_voters(&cluster, 3);
    ledger.verify(&cluster);
    cluster.assert_same_hash();

    // When the abandoned member starts again, it learns that it was removed and exits with status
    // 0.
    beside.spawn();
    assert!(beside.wait_exit(TIMEOUT).success());
    let line = "the member has been permanently removed from the cluster";
    beside.wait_log(line, TIMEOUT);
    assert_voters(&cluster, 3);
    // It could otherwise form a quorum with the third member while the new cluster is away.
    cluster.kill_all();
    beside.spawn();
    assert!(beside.wait_exit(TIMEOUT).success());
}

/// Goal: a forced member that listens at the address of a lost one does not count as that member.
#[test]
fn a_member_can_be_forced_at_the_address_of_a_lost_one() {
    let mut cluster = Cluster::builder(2).start();
    cluster.members[0].client().put("key", "value").unwrap();
    cluster.kill_all();
    let lost_url = cluster.members[1].plan().peer_url();
    let listen = format!("--listen-peer-urls={lost_url}");
    let forced = &mut cluster.members[0];
    forced.plan_mut().flags.push(listen);
    let force = "--force-new-cluster".to_owned();
    forced.plan_mut().flags.push(force);
    forced.start();
    assert_eq!(forced.client().get("key").unwrap(), Some("value".into()));
}
