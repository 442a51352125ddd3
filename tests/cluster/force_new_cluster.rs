//! Tests `--force-new-cluster` with one remaining member of three.

use std::time::Duration;

use super::{chaos::endpoints, load::Load, members::assert_voters};
use crate::support::{Cluster, Random, wait_for};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Goal: after the permanent loss of two members of three, the third one starts a new cluster with
/// all acknowledged data and grows to three members again. Method: clients write until all members
/// are killed. One of the other members was down the whole time, so the remaining one was part of
/// every quorum.
#[test]
fn the_last_member_can_start_a_new_cluster() {
    let seed = Random::seed();
    eprintln!("FATED_SEED={seed}");
    let mut cluster = Cluster::builder(3).start();
    let survivor_index = cluster.follower();
    let lost = (0..3).find(|at| *at != survivor_index && *at != cluster.leader());
    cluster.members[lost.expect("three members")].kill();
    let load = Load::start(&endpoints(&cluster), 2, seed);
    std::thread::sleep(Duration::from_secs(2));
    cluster.kill_all();
    let ledger = load.finish();
    assert!(ledger.acknowledged() > 20, "there was hardly any load");
    let mut last = cluster.members.swap_remove(survivor_index);
    let others = std::mem::take(&mut cluster.members);

    // Rejected while another member is running, because two clusters would result.
    let mut others = others.into_iter();
    let mut beside = others.next().expect("two others");
    beside.spawn();
    wait_for(WAIT_TIMEOUT, || beside.client().status().ok()).expect("the member has booted");
    last.plan_mut().flags.push("--force-new-cluster".to_owned());
    last.spawn();
    assert!(!last.wait_exit(WAIT_TIMEOUT).success());
    last.wait_log("still runs", WAIT_TIMEOUT);
    beside.kill();

    last.start();
    last.wait_log("forcing restart member", WAIT_TIMEOUT);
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
        member.wait_log("this member was promoted to a voter", WAIT_TIMEOUT);
    }
    assert_voters(&cluster, 3);
    ledger.verify(&cluster);
    cluster.assert_same_hash();

    // When the abandoned member starts again, it learns that it was removed and exits with status
    // 0.
    beside.spawn();
    assert!(beside.wait_exit(WAIT_TIMEOUT).success());
    let line = "the member has been permanently removed from the cluster";
    beside.wait_log(line, WAIT_TIMEOUT);
    assert_voters(&cluster, 3);
}
