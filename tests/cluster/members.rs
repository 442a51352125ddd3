//! Membership changes under load.

use std::fs;

use fated::pb::etcdserverpb::MemberListResponse;

use super::load::Load;
use crate::support::{
    Cluster, Random, TIMEOUT, cluster::SLOW_ELECTIONS, server::http_get, wait_for,
};

/// Goal: a cluster grows from one member to three and five and shrinks to three, and a member is
/// replaced after the loss of its disk. No acknowledged write is lost, and reads continue. Method:
/// records the acknowledged writes in a ledger, and waits for writes and reads after each step. The
/// term shows that no step has caused an election.
#[test]
fn a_cluster_grows_shrinks_and_replaces_a_member_under_load() {
    let seed = Random::seed();
    eprintln!("FATED_SEED={seed}");
    let mut cluster = Cluster::builder(1)
        .flag("--snapshot-count=100")
        .flag("--max-learners=2")
        .flag(SLOW_ELECTIONS)
        .start();
    let first = cluster.members[0].endpoint();
    let mut load = Load::start(std::slice::from_ref(&first), 2, seed);
    let term = |cluster: &Cluster| cluster.members[0].client().status().unwrap().raft_term;
    let first_term = term(&cluster);
    load.await_changes(20);

    cluster.add_member(false);
    let learner = cluster.add_member(true);
    cluster.promote(learner);
    assert_voters(&cluster, 3);
    load.write_through(&[cluster.members[2].endpoint()], 1, seed);
    load.await_changes(20);

    let learners = [cluster.add_member(true), cluster.add_member(true)];
    for id in learners {
        cluster.promote(id);
    }
    assert_voters(&cluster, 5);
    load.await_changes(20);

    // The writers use the first and the third member.
    cluster.remove_member(1);
    let last = cluster.members.len() - 1;
    cluster.remove_member(last);
    assert_voters(&cluster, 3);

    load.await_changes(20);
    replace_lost(&mut cluster);
    assert_voters(&cluster, 3);
    load.await_changes(20);
    load.finish().verify(&cluster);
    assert_eq!(term(&cluster), first_term);
}

/// Checks that a member without its disk cannot return without a repair, and replaces it.
fn replace_lost(cluster: &mut Cluster) {
    let index = cluster.members.len() - 1;
    let status = cluster.members[index].client().status().unwrap();
    let id = status.header.unwrap().member_id;
    let mut lost = cluster.members.remove(index);
    lost.kill();
    fs::remove_dir_all(&lost.plan().data_dir).unwrap();
    lost.plan_mut().flags.push("--auto-repair=false".to_owned());
    lost.spawn();
    let status = lost.wait_exit(TIMEOUT);
    assert!(!status.success(), "the member was bootstrapped before");
    lost.wait_log("has run before", TIMEOUT);
    cluster.retry_on_members("remove", |client| client.member_remove(id));
    let learner = cluster.add_member(true);
    cluster.promote(learner);
}

pub fn assert_voters(cluster: &Cluster, count: usize) {
    let clients = cluster.clients();
    // A member may receive its own promotion slightly later.
    let agreed = wait_for(TIMEOUT, || {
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

/// Goal: as in etcd, a learner is healthy, and only the check `non_learner` makes it unready.
#[test]
fn a_learner_is_healthy() {
    let mut cluster = Cluster::builder(1).start();
    cluster.add_member(true);
    cluster.settle();
    let get = |path| http_get(&cluster.members[1].endpoint(), path);
    // Under load, a check can time out, and the learner can lose its leader for a moment.
    let wait_for_page = |path, text: &str| {
        let page = wait_for(TIMEOUT, || Some(get(path)).filter(|it| it.contains(text)));
        page.unwrap_or_else(|| panic!("{path} lacks {text}: {}", get(path)))
    };
    wait_for_page("/health", r#""health":"true""#);
    let checks = wait_for_page("/readyz", "[+]linearizable_read ok");
    assert!(checks.contains("[-]non_learner failed"), "{checks}");
}
