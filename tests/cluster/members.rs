//! Membership changes under load.

use std::{fs, time::Duration};

use fated::pb::etcdserverpb::MemberListResponse;

use super::{load::Load, reader::Reader};
use crate::support::{Cluster, Random, wait_for};

/// Maximum time without a successful linearizable read: an election on a machine that runs many
/// debug builds.
const GAP_MAX: Duration = Duration::from_secs(6);

/// Goal: a cluster grows from one member to three and five and shrinks to three, and a member is
/// replaced after the loss of its disk. No acknowledged write is lost, and reads continue. Method:
/// records the acknowledged writes in a ledger, and measures the longest time without a successful
/// read from any member.
#[test]
fn a_cluster_grows_shrinks_and_replaces_a_member_under_load() {
    let seed = Random::seed();
    eprintln!("FATED_SEED={seed}");
    let mut cluster = Cluster::builder(1)
        .flag("--snapshot-count=300")
        .flag("--max-learners=2")
        .start();
    let first = cluster.members[0].endpoint();
    let mut load = Load::start(std::slice::from_ref(&first), 2, seed);
    let reader = Reader::start(vec![first]);

    cluster.add_member(false);
    let learner = cluster.add_member(true);
    cluster.promote(learner);
    assert_voters(&cluster, 3);
    load.write_through(&[cluster.members[2].endpoint()], 1, seed);
    reader.add_endpoints(&cluster);

    let learners = [cluster.add_member(true), cluster.add_member(true)];
    for id in learners {
        cluster.promote(id);
    }
    assert_voters(&cluster, 5);
    reader.add_endpoints(&cluster);

    // Removes the leader, except if the writers use it, and another member.
    let leaving = match cluster.leader() {
        0 | 2 => 1,
        leader => leader,
    };
    cluster.remove_member(leaving);
    let last = cluster.members.len() - 1;
    cluster.remove_member(last);
    assert_voters(&cluster, 3);

    replace_lost(&mut cluster);
    assert_voters(&cluster, 3);
    let gap = reader.finish();
    load.finish().verify(&cluster);
    cluster.assert_same_hash();
    assert!(gap < GAP_MAX, "no linearizable read for {gap:?}");
}

/// Checks that a member without its disk cannot return with its old identity, and replaces it.
fn replace_lost(cluster: &mut Cluster) {
    let index = cluster.members.len() - 1;
    let status = cluster.members[index].client().status().unwrap();
    let id = status.header.unwrap().member_id;
    let mut lost = cluster.members.remove(index);
    lost.kill();
    fs::remove_dir_all(&lost.plan().data_dir).unwrap();
    lost.spawn();
    let status = lost.wait_exit(Duration::from_secs(10));
    assert!(!status.success(), "the member was bootstrapped before");
    lost.wait_log("has run before", Duration::from_secs(1));
    cluster.retry_on_members("remove", |client| client.member_remove(id));
    let learner = cluster.add_member(true);
    cluster.promote(learner);
}

pub fn assert_voters(cluster: &Cluster, count: usize) {
    let clients = cluster.clients();
    // A member may receive its own promotion slightly later.
    let agreed = wait_for(Duration::from_secs(5), || {
        let lists = clients.iter().map(|client| client.members().ok());
        let lists: Option<Vec<_>> = lists.collect();
        let all = |list: &MemberListResponse| {
            let voters = list.members.iter().filter(|member| !member.is_learner);
            list.members.len() == count && voters.count() == count
        };
        lists?.iter().all(all).then_some(())
    });
    agreed.unwrap_or_else(|| panic!("not {count} voters:\n{}", cluster.log_tails()));
}
