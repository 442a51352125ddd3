//! Tests of `--join`.

use std::{fs, io::Write};

use super::{members::assert_voters, tls::users::enable_users};
use crate::support::{Cluster, TIMEOUT, permit::Permit, ports::free_port, wait_for};

/// Goal: `--join` makes an empty member a voter of a running cluster, also for several members
/// while the cluster allows only one learner at a time. With the same flag a member restarts
/// normally. Method: starts the second and the third member at the same time.
#[test]
fn one_flag_adds_a_member_that_becomes_a_voter() {
    let mut cluster = Cluster::builder(1).start();
    let client = cluster.members[0].client();
    client.put("before", "1").unwrap();
    let mut joining = [cluster.joining_member(), cluster.joining_member()];
    for server in &mut joining {
        server.spawn();
    }
    for server in joining {
        server.wait_ready();
        server.wait_log("this member was promoted to a voter", TIMEOUT);
        cluster.members.push(server);
    }
    assert_voters(&cluster, 3);
    for member in &cluster.members[1..] {
        let client = member.client();
        assert_eq!(client.get("before").unwrap(), Some("1".into()));
        client.put(member.plan().name.clone(), "2").unwrap();
    }
    cluster.members[2].restart();
    cluster.members[2].wait_log("restarting local member", TIMEOUT);
    cluster.members[1].kill();
    cluster.members[2].client().put("two", "of three").unwrap();
    cluster.members[1].start();
    assert_voters(&cluster, 3);
    cluster.assert_same_hash();

    // Without a repair, a member that lost its data directory can rejoin neither with its old
    // identity nor with a new one.
    let mut lost = cluster.members.pop().expect("three members");
    lost.kill();
    fs::remove_dir_all(&lost.plan().data_dir).unwrap();
    lost.plan_mut().flags.push("--auto-repair=false".to_owned());
    lost.spawn();
    assert!(!lost.wait_exit(TIMEOUT).success());
    let line = lost.wait_log("cannot join", TIMEOUT);
    assert!(line.contains("remove it first"), "{line}");
    assert_eq!(client.members().unwrap().members.len(), 3);
}

/// Goal: an empty member with `--join-fallback` that has started with a removed id, because no
/// other member responded, joins at its next start.
#[test]
fn an_empty_member_with_a_removed_initial_id_joins() {
    let mut cluster = Cluster::builder(3).start();
    let mut plan = cluster.members[0].plan().clone();
    cluster.remove_member(0);
    cluster.settle();
    let urls = cluster.endpoints().join(",");
    for member in &mut cluster.members {
        member.terminate(TIMEOUT);
    }
    fs::remove_dir_all(&plan.data_dir).unwrap();
    plan.flags.push(format!("--join-fallback={urls}"));
    let mut first = crate::support::Server::new(plan);
    first.spawn();
    first.wait_log("lost TCP streaming connection", TIMEOUT);
    cluster.start_all();
    assert!(!first.wait_exit(TIMEOUT).success());
    first.wait_log("start this member again", TIMEOUT);
    first.spawn_with_long_inquiries();
    first.wait_log("this member was promoted to a voter", TIMEOUT * 2);
}

/// Goal: such a member joins at once if only its first inquiry fails. Method: holds the connection
/// of that inquiry until the other members run.
#[test]
fn a_member_with_a_removed_initial_id_joins_after_a_failed_inquiry() {
    let mut cluster = Cluster::builder(3).start();
    let mut plan = cluster.members[0].plan().clone();
    cluster.remove_member(0);
    cluster.settle();
    let urls = cluster.endpoints().join(",");
    for member in &mut cluster.members {
        member.terminate(TIMEOUT);
    }
    fs::remove_dir_all(&plan.data_dir).unwrap();
    plan.flags.push(format!("--join-fallback={urls}"));
    let ports = cluster.members.iter().map(|it| it.plan().peer_port);
    let bind = |port: u16| std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
    let listeners = Vec::from_iter(ports.map(bind));
    let mut first = crate::support::Server::new(plan);
    first.spawn_with_long_inquiries();
    let held = Vec::from_iter(listeners.iter().map(|it| it.accept().unwrap()));
    for listener in listeners {
        // A child process of another test holds a copy until its `exec`, so a socket that is only
        // closed would keep the port. Systems other than Linux may reject the call.
        let _ = rustix::net::shutdown(&listener, rustix::net::Shutdown::Read);
    }
    cluster.start_all();
    drop(held);
    first.wait_log("this member was promoted to a voter", TIMEOUT * 2);
}

/// Goal: such a member also joins if it has written a log with the removed id. Method: a member
/// that has missed the removal reports that the id has run before.
#[test]
fn a_member_with_a_removed_initial_id_and_an_empty_log_joins() {
    let builder = Cluster::builder(4).flag("--strict-reconfig-check=false");
    let mut cluster = builder.start();
    cluster.settle();
    let mut plan = cluster.members[0].plan().clone();
    let mut outdated = stop_last_member(&mut cluster);
    cluster.remove_member(0);
    cluster.settle();
    let urls = cluster.endpoints().join(",");
    for member in &mut cluster.members {
        member.terminate(TIMEOUT);
    }
    fs::remove_dir_all(&plan.data_dir).unwrap();
    plan.flags.push(format!("--join-fallback={urls}"));
    let mut first = crate::support::Server::new(plan);
    first.spawn();
    first.wait_log("lost TCP streaming connection", TIMEOUT);
    outdated.spawn();
    first.wait_log("this member may have lost writes", TIMEOUT);
    cluster.members.push(outdated);
    cluster.start_all();
    assert!(!first.wait_exit(TIMEOUT).success());
    cluster.settle();
    first.spawn_with_long_inquiries();
    first.wait_log("this member was promoted to a voter", TIMEOUT * 2);
}

/// Stops and returns the last member of a settled cluster. It has the names of all members after a
/// restart, because a later entry has written their commit index to its log.
fn stop_last_member(cluster: &mut Cluster) -> crate::support::Server {
    let mut last = cluster.members.pop().unwrap();
    last.client().put("after", "publications").unwrap();
    last.terminate(TIMEOUT);
    cluster.settle();
    last
}

/// Goal: such a member also joins if it has waited for a refill under the removed id. Method: its
/// name does not sort first, so it waits for the report of a member that has missed the removal.
#[test]
fn a_member_that_has_returned_with_a_removed_initial_id_joins() {
    let builder = Cluster::builder(4).flag("--strict-reconfig-check=false");
    let mut cluster = builder.start();
    cluster.settle();
    let mut plan = cluster.members[1].plan().clone();
    let mut outdated = stop_last_member(&mut cluster);
    cluster.remove_member(1);
    cluster.settle();
    let urls = cluster.endpoints().join(",");
    for member in &mut cluster.members {
        member.terminate(TIMEOUT);
    }
    fs::remove_dir_all(&plan.data_dir).unwrap();
    plan.flags.push(format!("--join-fallback={urls}"));
    let mut second = crate::support::Server::new(plan);
    outdated.spawn();
    second.spawn();
    second.wait_log("this member may have lost writes", TIMEOUT);
    cluster.members.push(outdated);
    cluster.start_all();
    assert!(!second.wait_exit(TIMEOUT).success());
    cluster.settle();
    second.spawn_with_long_inquiries();
    second.wait_log("this member was promoted to a voter", TIMEOUT * 2);
}

/// Goal: an empty member starts although its own peer URL still leads to another member.
#[test]
fn another_member_at_the_own_url_is_no_duplicate() {
    let mut cluster = Cluster::builder(3).start();
    cluster.settle();
    cluster.members[0].kill();
    let former = cluster.members[0].plan().peer_url();
    let plan = cluster.members[1].plan_mut();
    let flag = format!("--listen-peer-urls={},{former}", plan.peer_url());
    plan.flags.push(flag);
    cluster.members[1].restart();
    let plan = cluster.members[0].plan_mut();
    fs::remove_dir_all(&plan.data_dir).unwrap();
    let port = crate::support::ports::free_port();
    let flag = format!("--listen-peer-urls=http://127.0.0.1:{port}");
    plan.flags.push(flag);
    cluster.members[0].spawn_with_long_inquiries();
    cluster.members[0].wait_log("the leader will refill it", TIMEOUT);
}

/// Goal: a member joins a cluster with authentication, but only as a user with the role `root`.
#[test]
fn joining_with_authentication_requires_root() {
    let mut cluster = Cluster::builder(1).flag("--bcrypt-cost=4").start();
    enable_users(&cluster.members[0].client()).unwrap();
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("password");
    let mut spawn = |user: &str, password: &str| {
        fs::write(&file, password).unwrap();
        let mut server = cluster.joining_member();
        if !user.is_empty() {
            let flags = &mut server.plan_mut().flags;
            flags.push(format!("--join-user={user}"));
            flags.push(format!("--join-password-file={}", file.display()));
        }
        server.spawn();
        server
    };
    for (user, password, reason) in [
        ("", "", "user name is empty"),
        ("root", "wrong", "authentication failed"),
        ("ann", "secret of ann", "permission denied"),
    ] {
        let mut server = spawn(user, password);
        assert!(!server.wait_exit(TIMEOUT).success());
        let line = server.wait_log("cannot join", TIMEOUT);
        assert!(line.contains(reason), "{line}");
        assert!(line.contains("--join-password-file"), "{line}");
    }
    let server = spawn("root", "secret of root\n");
    server.wait_log("this member was promoted to a voter", TIMEOUT);
}

/// Goal: initial members with `--join-fallback` do not found a second cluster while the first
/// member is down, and join its cluster when it returns. Method: grows a cluster of one member by
/// two members whose `--initial-cluster` names all three.
#[test]
fn initial_members_join_a_cluster_that_runs_without_them() {
    let mut cluster = Cluster::builder(1).start();
    cluster.members[0].client().put("before", "1").unwrap();
    let mut late = [cluster.joining_member(), cluster.joining_member()];
    let all = cluster.members.iter().chain(&late);
    let all = all.map(|server| format!("{}={}", server.plan().name, server.plan().peer_url()));
    let all = all.collect::<Vec<_>>().join(",");
    cluster.members[0].kill();
    for server in &mut late {
        let plan = server.plan_mut();
        let urls = plan.join.take().expect("the member joins");
        plan.flags.push(format!("--join-fallback={urls}"));
        plan.initial_cluster.clone_from(&all);
        server.spawn();
    }
    for server in &late {
        server.wait_log("no initial member responds", TIMEOUT);
    }
    cluster.members[0].start();
    for server in late {
        server.wait_log("this member was promoted to a voter", TIMEOUT);
        assert_eq!(server.client().get("before").unwrap(), Some("1".into()));
        cluster.members.push(server);
    }
    assert_voters(&cluster, 3);

    // Two empty members have begun to found a cluster when the member with the data starts.
    cluster.settle();
    for member in &mut cluster.members {
        member.terminate(TIMEOUT);
    }
    let flag = format!("--join-fallback={}", cluster.members[2].endpoint());
    let plan = cluster.members[0].plan_mut();
    plan.flags.push(flag);
    plan.initial_cluster = all;
    for member in &mut cluster.members[..2] {
        std::fs::remove_dir_all(&member.plan().data_dir).unwrap();
        member.spawn();
    }
    cluster.members[1].wait_log("waiting for the other initial members", TIMEOUT);
    cluster.members[2].start();
    for member in &cluster.members {
        member.wait_ready();
        assert_eq!(member.client().get("before").unwrap(), Some("1".into()));
    }
}

/// Returns a cluster that has grown from one member to three, and has the key `before`.
fn grown_cluster() -> Cluster {
    let mut cluster = Cluster::builder(1).start();
    cluster.members[0].client().put("before", "1").unwrap();
    for _ in 0..2 {
        let mut server = cluster.joining_member();
        server.start();
        server.wait_log("this member was promoted to a voter", TIMEOUT);
        cluster.members.push(server);
    }
    cluster.settle();
    cluster
}

/// Restarts a member of a grown cluster before its first snapshot, and checks that it is refilled.
/// Method: stops the third member, so that no leader can send the snapshot.
fn interrupt_refill(at: usize, flags: &[&str]) {
    let mut cluster = grown_cluster();
    let all = cluster.members.iter().map(|server| server.plan());
    let all = all.map(|plan| format!("{}={}", plan.name, plan.peer_url()));
    let all = all.collect::<Vec<_>>().join(",");
    cluster.members[2].kill();
    let emptied = &mut cluster.members[at];
    emptied.kill();
    fs::remove_dir_all(&emptied.plan().data_dir).unwrap();
    let plan = emptied.plan_mut();
    (plan.initial_cluster, plan.join) = (all, None);
    plan.flags.extend(flags.iter().map(|flag| flag.to_string()));
    // Lengthens the inquiry at the start, which must not time out on a busy machine.
    plan.flags.push("--heartbeat-interval=400".to_owned());
    plan.flags.push("--election-timeout=4000".to_owned());
    emptied.spawn();
    emptied.wait_log("established TCP streaming connection", TIMEOUT);
    emptied.terminate(TIMEOUT);
    emptied.spawn();
    cluster.members[2].start();
    cluster.members[at].wait_ready();
    let value = cluster.members[at].client().get("before").unwrap();
    assert_eq!(value, Some("1".into()));
}

/// Goal: the first member is refilled although its flags define other ids for the later members.
#[test]
fn an_interrupted_refill_continues_in_a_grown_cluster() {
    interrupt_refill(0, &[]);
}

/// Goal: a later member does not need the URL of `--join-fallback`, at which a service of
/// Kubernetes has no endpoint without a quorum.
#[test]
fn an_interrupted_refill_continues_without_the_fallback_url() {
    let port = free_port();
    interrupt_refill(1, &[&format!("--join-fallback=http://127.0.0.1:{port}")]);
}

/// Goal: nor does it need a login there, which its first start did not need either.
#[test]
fn an_interrupted_refill_continues_without_a_login() {
    let guarded = crate::support::Server::single(&["--bcrypt-cost=4"]);
    enable_users(&guarded.client()).unwrap();
    interrupt_refill(1, &[&format!("--join-fallback={}", guarded.endpoint())]);
}

/// Returns a cluster that has grown from one member to three, whose first member has lost its
/// directory. The others cannot dial that member, so no ping shows that it is outdated.
fn with_emptied_first_member() -> Cluster {
    let mut cluster = grown_cluster();
    let first = &mut cluster.members[0];
    first.kill();
    fs::remove_dir_all(&first.plan().data_dir).unwrap();
    let flag = format!("--listen-peer-urls=http://127.0.0.1:{}", free_port());
    first.plan_mut().flags.push(flag);
    cluster
}

/// Checks that the first member dials the others, unlike a single voter, and is then refilled.
fn assert_first_member_returns(cluster: &mut Cluster) {
    let first = &mut cluster.members[0];
    first.spawn();
    first.wait_log("established TCP streaming connection", TIMEOUT);
    first.kill();
    let flags = &mut first.plan_mut().flags;
    flags.retain(|flag| !flag.starts_with("--listen-peer-urls"));
    first.start();
    assert_eq!(first.client().get("before").unwrap(), Some("1".into()));
}

/// Goal: the store of an interrupted founding does not make a member with `--join` the only voter.
/// Method: that start fails at the audit log, which is opened after the store.
#[test]
fn a_member_joins_after_an_interrupted_founding() {
    let mut cluster = with_emptied_first_member();
    let others = cluster.members[1].endpoint();
    let first = &mut cluster.members[0];
    let flags = &mut first.plan_mut().flags;
    flags.push("--audit-log=/dev/null/audit.log".to_owned());
    first.spawn();
    assert!(!first.wait_exit(TIMEOUT).success());
    let plan = first.plan_mut();
    plan.flags.pop();
    plan.join = Some(others);
    assert_first_member_returns(&mut cluster);
}

#[test]
fn a_single_initial_member_joins_the_cluster_at_its_fallback_url() {
    let mut cluster = with_emptied_first_member();
    let flag = format!("--join-fallback={}", cluster.members[1].endpoint());
    cluster.members[0].plan_mut().flags.push(flag);
    assert_first_member_returns(&mut cluster);
}

/// Goal: such a member founds no cluster while its login waits for a quorum.
#[test]
fn a_single_initial_member_waits_for_a_cluster_without_a_quorum() {
    let mut cluster = with_emptied_first_member();
    cluster.members[2].kill();
    let mut password = tempfile::NamedTempFile::new().unwrap();
    password.write_all(b"secret").unwrap();
    let flags = [
        format!("--join-fallback={}", cluster.members[1].endpoint()),
        "--join-user=root".to_owned(),
        format!("--join-password-file={}", password.path().display()),
    ];
    let first = &mut cluster.members[0];
    first.plan_mut().flags.extend(flags);
    first.spawn();
    first.wait_log("waiting to be added to the cluster", TIMEOUT);
}

/// Goal: an empty member with `--join-fallback` returns to its cluster although the address of
/// another initial member leads to an unrelated cluster.
#[test]
fn an_empty_member_ignores_an_unrelated_cluster() {
    let mut cluster = Cluster::builder(3).start();
    cluster.settle();
    cluster.members[0].kill();
    cluster.members[2].kill();
    let home = tempfile::tempdir().unwrap();
    let flag = format!(
        "--listen-peer-urls={}",
        cluster.members[0].plan().peer_url()
    );
    let plan = crate::support::launcher::MemberPlan::new("other", home.path(), &[flag]);
    let mut other = crate::support::Server::new(plan);
    other.start();
    let empty = &mut cluster.members[2];
    fs::remove_dir_all(&empty.plan().data_dir).unwrap();
    let flag = format!("--join-fallback={}", other.endpoint());
    empty.plan_mut().flags.push(flag);
    empty.spawn_with_long_inquiries();
    empty.wait_log("the leader will refill it", TIMEOUT);
    assert_eq!(other.client().members().unwrap().members.len(), 1);
}

/// Goal: a conflicting name or URL is rejected with the remedy, and no member is added. A member
/// that an interrupted attempt has added is reused.
#[test]
fn joins_reject_conflicting_names_and_urls() {
    let mut cluster = Cluster::builder(1).start();
    let mut twin = cluster.joining_member();
    twin.plan_mut().name = "m0".to_owned();
    twin.spawn();
    assert!(!twin.wait_exit(TIMEOUT).success());
    let line = twin.wait_log("has the name", TIMEOUT);
    assert!(line.contains("another --name"), "{line}");

    let mut conflicting = cluster.joining_member();
    let taken = cluster.members[0].plan().peer_url();
    conflicting
        .plan_mut()
        .flags
        .push(format!("--initial-advertise-peer-urls={taken}"));
    conflicting.spawn();
    assert!(!conflicting.wait_exit(TIMEOUT).success());
    let line = conflicting.wait_log("has the peer URL", TIMEOUT);
    assert!(
        line.contains("another --initial-advertise-peer-urls"),
        "{line}"
    );
    let client = cluster.members[0].client();
    assert_eq!(client.members().unwrap().members.len(), 1);

    let mut joining = cluster.joining_member();
    let slot = client.member_add(&joining.plan().peer_url(), true).unwrap();
    joining.start();
    joining.wait_log("this member was promoted to a voter", TIMEOUT);
    let members = client.members().unwrap().members;
    assert_eq!(members.len(), 2, "the slot was taken, and no other added");
    assert!(
        members
            .iter()
            .any(|member| member.id == slot.member.as_ref().unwrap().id)
    );
    cluster.members.push(joining);
    assert_voters(&cluster, 2);
}

/// Goal: a member that has first run without `--join` reports that it remains a separate cluster.
#[test]
fn a_single_member_with_data_warns_of_join() {
    let mut cluster = Cluster::builder(1).start();
    let mut single = cluster.joining_member();
    let urls = single.plan_mut().join.take();
    single.start();
    single.plan_mut().join = urls;
    single.restart();
    single.wait_log("--join has no effect", TIMEOUT);
}

/// Goal: a member that has just joined does not return its empty store. Method: sends requests that
/// need no quorum from its start on, as tools that read the status and health checks do.
#[test]
fn a_joining_member_serves_no_empty_store() {
    let mut cluster = Cluster::builder(1).start();
    let client = cluster.members[0].client();
    let mut revision = 0;
    for number in 0..50 {
        let put = client.put(format!("key/{number:03}"), "x".repeat(4000));
        revision = put.unwrap().header.unwrap().revision;
    }
    let mut joining = cluster.joining_member();
    joining.spawn();
    let joiner_client = joining.client();
    let status = wait_for(TIMEOUT, || joiner_client.status().ok()).expect("the server responds");
    let reported = status.header.unwrap().revision;
    assert!(reported >= revision, "its status shows revision {reported}");
    let found = joiner_client.prefix("key/", true).unwrap().kvs.len();
    assert_eq!(found, 50, "a serializable read");
    joining.wait_ready();
    cluster.members.push(joining);
}

/// Goal: a member joins although the member list exceeds the default limit of a gRPC client. No
/// member logs the whole URL, which would stall its event loop.
#[test]
fn a_member_joins_a_cluster_with_long_peer_urls() {
    let _permit = Permit::take_all();
    let flags = Cluster::builder(1).flag("--max-request-bytes=8000000");
    let mut cluster = flags.flag("--max-learners=2").start();
    let url = format!("unix:///{}", "a".repeat(5_000_000));
    // The response exceeds the limit of this client.
    let added = cluster.members[0].client().member_add(&url, true);
    assert_eq!(added.unwrap_err().code(), tonic::Code::OutOfRange);
    let mut second = cluster.joining_member();
    second.start();
    second.wait_log("this member was promoted to a voter", TIMEOUT);
    for member in [&cluster.members[0], &second] {
        let bytes = member.log().whole().len();
        assert!(bytes < url.len(), "the log has {bytes} bytes");
    }
}
