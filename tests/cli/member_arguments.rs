//! Commands that select a member: by its name, or among several endpoints.

use super::programs::{FATEDCTL, FATEDUTL, WAIT_TIMEOUT, ctl, names, run};
use crate::support::{Cluster, Server, permit::Permit, server::MemberPlan, wait_for};

/// Goal: names select members, also those that are hexadecimal numbers. The rejected promotion of
/// an unreachable learner refers to its peer URLs.
#[test]
fn members_are_selected_by_name() {
    let _permit = Permit::take(2);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let mut plans = ["first", "db1"].map(|name| MemberPlan::new(name, dir, &[]));
    let initial = plans.each_ref().map(|plan| plan.initial_cluster.clone());
    for plan in &mut plans {
        plan.initial_cluster = initial.join(",");
    }
    let mut members = plans.map(Server::new);
    members.iter_mut().for_each(Server::spawn);
    members.iter().for_each(Server::wait_ready);
    let [first, second] = &members;
    let id = second.client().status().unwrap().header.unwrap().member_id;
    let listed = first.client().members().unwrap().members;
    assert!(listed.iter().all(|member| !member.name.is_empty()));
    let unknown = ctl(dir, first, "member remove third");
    unknown.assert_failure(&format!("{id:x} (db1)"));
    ctl(dir, first, "member remove db2").assert_failure("member not found");
    ctl(dir, first, "member promote db1").assert_failure("can only promote a learner");
    let update = format!("member update db1 --peer-urls {}", second.plan().peer_url());
    ctl(dir, first, &update).assert_success(&format!("{id:x} updated"));
    let both = format!("--endpoints {},{}", first.endpoint(), second.endpoint());
    run(dir, FATEDCTL, &format!("{both} move-leader first")).assert_success("transferred");
    // A removal is rejected until the members have been connected for some time.
    let remove = || Some(ctl(dir, first, "member remove db1")).filter(|exit| exit.code == 0);
    let removed = wait_for(WAIT_TIMEOUT, remove).expect("the member is removed");
    removed.assert_success(&format!("{id:x} removed"));
    let url = second.plan().peer_url();
    let add = format!("member add third --learner --peer-urls {url}");
    ctl(dir, first, &add).assert_success("added");
    let listed = first.client().members().unwrap().members;
    let learner = listed.iter().find(|member| member.is_learner).unwrap().id;
    ctl(dir, first, &format!("member promote {learner:x}")).assert_failure("peer URLs");
}

/// Goal: of several endpoints, `snapshot save` uses one that has all writes.
#[test]
fn a_snapshot_comes_from_a_member_with_a_quorum() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let mut cluster = Cluster::builder(3).start();
    let endpoints: Vec<String> = cluster.members.iter().map(Server::endpoint).collect();
    let save = |file: &str| {
        let flags = format!("--endpoints {} --command-timeout=3s", endpoints.join(","));
        run(dir, FATEDCTL, &format!("{flags} snapshot save {file}"))
    };
    cluster.members[0].kill();
    let client = cluster.members[1].client();
    let put = wait_for(WAIT_TIMEOUT, || client.put("k", "v").ok()).unwrap();
    let saved = wait_for(WAIT_TIMEOUT, || {
        Some(save("a.db")).filter(|it| it.code == 0)
    });
    saved
        .unwrap()
        .assert_success(&format!("skipped {}", endpoints[0]));
    let revision = format!(", {}, 1, ", put.header.unwrap().revision);
    run(dir, FATEDUTL, "snapshot status a.db").assert_success(&revision);
    cluster.members[1].kill();
    save("b.db").assert_failure("no endpoint has a quorum");
    assert_eq!(names(dir), ["a.db"]);
}

#[test]
fn endpoints_of_different_clusters_are_rejected() {
    let _permit = Permit::take(2);
    let home = tempfile::tempdir().unwrap();
    let mut members = ["a", "b"].map(|name| Server::new(MemberPlan::new(name, home.path(), &[])));
    members.iter_mut().for_each(Server::start);
    let line = format!("--endpoints {} snapshot save c", members[1].endpoint());
    ctl(home.path(), &members[0], &line).assert_failure("different clusters");
}
