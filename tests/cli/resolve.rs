//! Members with host names in one setting and addresses in another.

use std::fs;

use crate::support::{
    Server, TIMEOUT, dns::name_server, mounts::MountNamespace, permit::Permit, server::MemberPlan,
    wait_for,
};

/// Goal: `--initial-cluster` and `--initial-advertise-peer-urls` may refer to a host by name and by
/// address, for new and for joining members. Different hosts are still distinguished. Method:
/// mounts a hosts file that only the members see.
#[test]
fn a_name_and_an_address_can_be_one_host() {
    let test = "a_name_and_an_address_can_be_one_host";
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let hosts = home.path().join("hosts");
    let known = "127.0.0.1 localhost\n127.0.0.1 node-1\n127.0.0.1 node-2\n127.0.0.9 node-3\n";
    fs::write(&hosts, known).unwrap();
    let hosts = hosts.to_str().unwrap();
    let Some(mounts) = MountNamespace::new(test, "mount --bind \"$0\" /etc/hosts", &[hosts]) else {
        return;
    };
    let plan = |name: &str| {
        let mut plan = MemberPlan::new(name, home.path(), &[]);
        plan.prefix = mounts.prefix();
        plan
    };
    let mut first = plan("m1");
    let port = first.peer_port;
    first.initial_cluster = format!("m1=http://node-1:{port}");
    let mut first = Server::new(first);
    first.start();
    first.wait_log("resolved URL Host", TIMEOUT);
    let client = first.client();

    let mut joiner = plan("m2");
    let own = joiner.peer_port;
    client
        .member_add(&format!("http://node-2:{own}"), false)
        .unwrap();
    joiner.initial_cluster = format!("m1=http://127.0.0.1:{port},m2=http://127.0.0.1:{own}");
    joiner.joins = true;
    let mut joiner = Server::new(joiner);
    joiner.start();
    let shared = || joiner.client().put("k", "v").ok();
    assert!(wait_for(TIMEOUT, shared).is_some());
    assert_eq!(joiner.client().members().unwrap().members.len(), 2);

    let mut outsider = plan("m3");
    outsider.initial_cluster = format!("m3=http://node-3:{}", outsider.peer_port);
    let mut outsider = Server::new(outsider);
    outsider.spawn();
    assert_eq!(outsider.wait_exit(TIMEOUT).code(), Some(1));
    outsider.wait_log("but missing from --initial-advertise-peer-urls", TIMEOUT);
    outsider.wait_log("resolved urls: ", TIMEOUT);
}

/// Goal: a short domain is resolved with the search domains of the machine, as in Go's resolver.
#[test]
fn a_short_domain_is_searched_for() {
    let test = "a_short_domain_is_searched_for";
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let conf = home.path().join("resolv.conf");
    fs::write(
        &conf,
        "nameserver 127.0.0.1\nsearch nowhere.example svc.example\n",
    )
    .unwrap();
    let conf = conf.to_str().unwrap();
    let Some(mounts) = MountNamespace::new(test, "mount --bind \"$0\" /etc/resolv.conf", &[conf])
    else {
        return;
    };
    let mut plan = MemberPlan::new("m1", home.path(), &[]);
    let server = name_server("_etcd-server._tcp.blue.svc.example", vec![plan.peer_port]);
    plan.initial_cluster = String::new();
    plan.prefix = mounts.prefix();
    plan.flags = vec![
        "--discovery-srv=blue".to_owned(),
        format!("--discovery-srv-resolver={server}"),
    ];
    let mut server = Server::new(plan);
    server.start();
    server.client().put("k", "v").unwrap();
}
