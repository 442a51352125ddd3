//! Bootstrap of clusters through DNS and through the discovery service.

use std::{path::Path, thread, time::Duration};

use crate::support::{
    Server, TIMEOUT, dns::name_server, permit::Permit, server::MemberPlan, wait_for,
};

fn initial_member(name: &str, home: &Path, flags: &[String]) -> Server {
    let mut plan = MemberPlan::new(name, home, flags);
    plan.initial_cluster = String::new();
    Server::new(plan)
}

fn assert_one_cluster(members: &[Server]) {
    let mut clusters = Vec::new();
    for member in members {
        member.wait_log("ready to serve client requests", TIMEOUT);
        let list = member.client().members().unwrap();
        assert_eq!(list.members.len(), members.len());
        clusters.push(list.header.unwrap().cluster_id);
    }
    clusters.dedup();
    assert_eq!(clusters.len(), 1);
    members[0].client().put("from", "here").unwrap();
    let read = members.last().unwrap().client().get("from").unwrap();
    assert_eq!(read.as_deref(), Some(&b"here"[..]));
}

/// Goal: members that are configured only with a token and the discovery service form one cluster.
/// A further member gets an error because the cluster is full, and a restart needs no service.
#[test]
fn members_bootstrap_by_the_discovery_service() {
    let mut service = Server::single(&[]);
    let home = tempfile::tempdir().unwrap();
    let address = service.endpoint().trim_start_matches("http://").to_owned();
    let flags = [
        format!("--discovery-endpoints=127.0.0.1:1,{address}"),
        // As in etcd, the slash is not part of the keys.
        "--discovery-token=t/".to_owned(),
        "--discovery-request-timeout=2s".to_owned(),
        // The service has no authentication, so the user has no effect.
        "--discovery-user=name:password".to_owned(),
    ];
    let mut with_password = flags.clone();
    with_password[0] = format!("--discovery-endpoints=user:hidden@{address}");
    let mut lost = initial_member("early", home.path(), &with_password);
    lost.spawn();
    assert_eq!(lost.wait_exit(TIMEOUT).code(), Some(1));
    let line = lost.wait_log("discovery: size key not found", TIMEOUT);
    assert!(line.contains(&format!("[\"***@{address}\"]")), "{line}");

    let client = service.client();
    client.put("/_etcd/registry/t/_config/size", "2").unwrap();
    let mut members = [
        initial_member("a", home.path(), &flags),
        initial_member("b", home.path(), &flags),
    ];
    members[0].spawn();
    members[0].wait_log("waiting for peers from discovery service", TIMEOUT);
    members[1].spawn();
    assert_one_cluster(&members);
    let registered = client.prefix("/_etcd/registry/t/members/", false).unwrap();
    assert_eq!(registered.kvs.len(), 2);
    let mut registered = registered.kvs.iter();
    assert!(registered.any(|kv| kv.value.starts_with(b"a=http://127.0.0.1:")));

    let mut late = initial_member("c", home.path(), &flags);
    late.spawn();
    assert_eq!(late.wait_exit(TIMEOUT).code(), Some(1));
    late.wait_log(
        "failed to join discovery cluster (discovery: cluster is full)",
        TIMEOUT,
    );
    drop(client);
    service.kill();
    members[1].restart();
    assert_one_cluster(&members);
}

#[test]
fn discovery_rejects_a_unix_socket() {
    let home = tempfile::tempdir().unwrap();
    let flags = [
        format!(
            "--discovery-endpoints=unix://{}/socket",
            home.path().display()
        ),
        "--discovery-token=t".to_owned(),
    ];
    let mut member = initial_member("a", home.path(), &flags);
    member.spawn();
    assert_eq!(member.wait_exit(TIMEOUT).code(), Some(1));
    member.wait_log("it must be host:port", TIMEOUT);
}

/// Goal: a name that is registered twice founds no cluster, and the token stays usable.
#[test]
fn discovery_rejects_a_name_that_another_member_has_registered() {
    let service = Server::single(&[]);
    let (client, home) = (service.client(), tempfile::tempdir().unwrap());
    client.put("/_etcd/registry/t/_config/size", "2").unwrap();
    let flags = [
        format!("--discovery-endpoints={}", service.endpoint()),
        "--discovery-token=t".to_owned(),
    ];
    let mut first = initial_member("a", home.path(), &flags);
    first.spawn();
    first.wait_log("waiting for peers from discovery service", TIMEOUT);
    let other_home = tempfile::tempdir().unwrap();
    let mut second = initial_member("a", other_home.path(), &flags);
    second.spawn();
    assert_eq!(second.wait_exit(TIMEOUT).code(), Some(1));
    second.wait_log("is already registered as a=http://", TIMEOUT);
    let registered = client.prefix("/_etcd/registry/t/members/", false).unwrap();
    assert_eq!(registered.kvs.len(), 1);

    let mut second = initial_member("b", other_home.path(), &flags);
    second.spawn();
    assert_one_cluster(&[first, second]);
}

#[test]
fn members_bootstrap_by_dns_records() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let plan = |name: &str, flags: &[String]| initial_member(name, home.path(), flags);
    let ports = ["a", "b"].map(|name| plan(name, &[]).plan().peer_port);
    let resolver = name_server("_etcd-server-blue._tcp.cluster.example", ports.to_vec());
    let flags = [
        "--discovery-srv=cluster.example".to_owned(),
        "--discovery-srv-name=blue".to_owned(),
        format!("--discovery-srv-resolver={resolver}"),
    ];
    let mut members = ["a", "b"].map(|name| plan(name, &flags));
    for (member, port) in members.iter_mut().zip(ports) {
        member.plan_mut().peer_port = port;
        member.spawn();
    }
    assert_one_cluster(&members);
    let names = || {
        let list = members[1].client().members().unwrap().members;
        let mut names: Vec<String> = list.into_iter().map(|member| member.name).collect();
        names.sort();
        (names == ["a", "b"]).then_some(())
    };
    wait_for(TIMEOUT, names).expect("each member publishes its name");

    let mut outsider = plan("c", &flags);
    outsider.spawn();
    assert_eq!(outsider.wait_exit(TIMEOUT).code(), Some(1));
    outsider.wait_log(
        "cannot find local etcd member \\\"c\\\" in SRV records",
        TIMEOUT,
    );
}

/// Goal: a member with an id and no data finds its peers in DNS. Method: stops a second member, so
/// that no leader can send the snapshot before the restart.
#[test]
fn an_interrupted_refill_continues_with_dns_records() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let mut members = ["a", "b", "c"].map(|name| initial_member(name, home.path(), &[]));
    let ports = members.iter().map(|member| member.plan().peer_port);
    let resolver = name_server("_etcd-server._tcp.cluster.example", ports.collect());
    for member in &mut members {
        member.plan_mut().flags.extend([
            "--discovery-srv=cluster.example".to_owned(),
            format!("--discovery-srv-resolver={resolver}"),
        ]);
        member.spawn();
    }
    assert_one_cluster(&members);
    let [first, stopped, emptied] = &mut members;
    assert!(first.client().get("from").unwrap().is_some());
    stopped.kill();
    emptied.kill();
    std::fs::remove_dir_all(&emptied.plan().data_dir).unwrap();
    emptied.plan_mut().joins = true;
    emptied.spawn();
    emptied.wait_log("established TCP streaming connection", TIMEOUT);
    emptied.terminate(TIMEOUT);
    emptied.spawn();
    stopped.start();
    emptied.wait_ready();
    assert!(emptied.client().get("from").unwrap().is_some());
}

/// Goal: initial members may have different names in each other's configuration. Each gets the name
/// that it publishes. Until then it is shown with the name in the configuration of the responding
/// member.
#[test]
fn initial_members_may_know_each_other_by_other_names() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let flags = ["--founding-timeout=1s".to_owned()];
    let plans = ["a", "b", "c"].map(|name| MemberPlan::new(name, home.path(), &flags));
    let calls = |own: &str, other: &MemberPlan| match other.name == own {
        true => format!("{own}={}", other.peer_url()),
        false => format!("{}-says-{own}={}", other.name, other.peer_url()),
    };
    let mut members = ["a", "b", "c"].map(|name| {
        let known: Vec<String> = plans.iter().map(|other| calls(name, other)).collect();
        let mut plan = plans.iter().find(|plan| plan.name == name).unwrap().clone();
        plan.initial_cluster = known.join(",");
        Server::new(plan)
    });
    let names = |member: &Server| {
        let list = member.client().members().ok()?.members;
        let mut names: Vec<String> = list.into_iter().map(|member| member.name).collect();
        names.sort();
        Some(names)
    };
    members[0].spawn();
    members[1].spawn();
    for (member, unstarted) in members[..2].iter().zip(["c-says-a", "c-says-b"]) {
        let names_match = || (names(member)? == ["a", "b", unstarted]).then_some(());
        wait_for(TIMEOUT, names_match).expect("started members are listed by their own names");
    }
    members[1].restart();
    let names_match = || (names(&members[1])? == ["a", "b", "c-says-b"]).then_some(());
    wait_for(TIMEOUT, names_match).expect("the names survive a restart");
    members[2].spawn();
    for member in &members {
        let names_match = || (names(member)? == ["a", "b", "c"]).then_some(());
        wait_for(TIMEOUT, names_match).expect("all members have published their names");
        member
            .client()
            .put(member.plan().name.clone(), "x")
            .unwrap();
    }
    // Members compare their state hashes every tick, and a difference would block writes.
    for member in members.iter().cycle().take(30) {
        member.client().put("all", "agree").unwrap();
        thread::sleep(Duration::from_millis(50));
    }
}
