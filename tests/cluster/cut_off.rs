//! `fatedctl` with several endpoints, of which the first is connected but cannot serve.

use crate::support::{
    Cluster, Server, TIMEOUT, Tool, eventually, launcher::MemberPlan, ports::free_port,
};

#[test]
fn calls_skip_a_learner() {
    let mut cluster = Cluster::builder(1).start();
    cluster.add_member(true);
    let mut endpoints = cluster.endpoints();
    endpoints.reverse();
    let (code, output) = Tool::run(&["--endpoints", &endpoints.join(","), "put", "a", "1"]);
    assert_eq!(code, 0, "{output}");
}

/// Goal: a write and a linearizable read skip a first endpoint without a quorum, and a serializable
/// read does not. Method: a separate member stands for the rest of the cluster.
#[test]
fn a_command_selects_an_endpoint_with_a_quorum() {
    let mut cluster = Cluster::builder(2).start();
    let home = tempfile::tempdir().unwrap();
    let mut healthy = Server::new(MemberPlan::new("healthy", home.path(), &[]));
    healthy.start();
    cluster.members[0].client().put("a", "stale").unwrap();
    cluster.members[1].kill();
    let endpoints = [cluster.members[0].endpoint(), healthy.endpoint()].join(",");
    let endpoints = format!("--endpoints={endpoints}");
    // After a dial timeout, the serializable read would also go to the second endpoint.
    let global = [&*endpoints, "--command-timeout=15s", "--dial-timeout=15s"];
    for (command, expected) in [
        (["put", "a", "current"], "OK"),
        (["get", "a", "--consistency=l"], "current"),
        (["get", "a", "--consistency=s"], "stale"),
        (["member", "drop", "absent"], ""),
    ] {
        let (code, output) = Tool::run(&[&global[..], &command[..]].concat());
        assert!(code == 0 && output.contains(expected), "{output}");
    }
}

/// Goal: a holder releases its lock if its member has frozen since the last renewal.
#[test]
fn a_lock_is_released_at_the_next_endpoint() {
    let cluster = Cluster::builder(3).start();
    let leader = cluster.leader();
    let (frozen, healthy) = (&cluster.members[(leader + 1) % 3], &cluster.members[leader]);
    let endpoints = format!("--endpoints={},{}", frozen.endpoint(), healthy.endpoint());
    let job = [
        "sh",
        "-c",
        "trap 'exit 0' TERM; echo started; while sleep 0.1; do :; done",
    ];
    let lock = [
        &*endpoints,
        "--command-timeout=15s",
        "lock",
        "--ttl=600",
        "a",
        "--",
    ];
    let mut holder = Tool::start(&[&lock[..], &job[..]].concat());
    holder.wait_line("started", TIMEOUT);
    // The first renewal has the shortest timeout. The next one follows after 200 seconds.
    let renewals = r#"grpc_server_msg_sent_total{grpc_method="LeaseKeepAlive""#;
    eventually("the first renewal", || {
        (frozen.metric(renewals) + healthy.metric(renewals) > 0).then_some(())
    });
    frozen.pause();
    assert!(holder.terminate().success(), "{}", holder.printed());
    assert_eq!(healthy.client().prefix("a/", false).unwrap().count, 0);
}

/// Goal: the connections of `check` do not each wait for a probe. Method: an existing key ends the
/// command before its load.
#[test]
fn a_check_sends_no_probes() {
    let server = Server::single(&[]);
    server.client().put("a/1", "1").unwrap();
    let endpoints = format!("--endpoints={0},{0}", server.endpoint());
    let (_, output) = Tool::run(&[&endpoints, "check", "perf", "--prefix=a/"]);
    assert!(output.contains("has keys"), "{output}");
    let probes = r#"grpc_server_started_total{grpc_method="MemberList""#;
    assert_eq!(server.metric(probes), 0);
}

/// Goal: `--retry-for` leaves a first endpoint without a quorum. Method: a separate member stands
/// for the rest of the cluster, and the first attempt times out before it probes that member.
#[test]
fn a_repeated_command_tries_the_next_endpoint() {
    let mut cluster = Cluster::builder(2).start();
    let home = tempfile::tempdir().unwrap();
    let mut healthy = Server::new(MemberPlan::new("healthy", home.path(), &[]));
    healthy.start();
    cluster.members[1].kill();
    let endpoints = format!(
        "{0},{0},{1}",
        cluster.members[0].endpoint(),
        healthy.endpoint()
    );
    let global = ["--endpoints", &endpoints, "--command-timeout=1s"];
    let command = ["member", "drop", "absent", "--retry-for=15s"];
    let (code, output) = Tool::run(&[&global[..], &command[..]].concat());
    assert_eq!(code, 0, "{output}");
}

/// Goal: a mirror and a lease renewal leave a member that is cut off. Method: the second member
/// continues alone, on a peer port that the first one does not dial.
#[test]
fn commands_leave_a_member_without_a_quorum() {
    let mut cluster = Cluster::builder(2).start();
    let home = tempfile::tempdir().unwrap();
    let mut copy = Server::new(MemberPlan::new("copy", home.path(), &[]));
    copy.start();
    let endpoints = cluster.endpoints().join(",");
    let client = cluster.members[1].client();
    // The second renewal follows the change of the members, and has 40 s even on a slow machine.
    let lease = format!("{:x}", client.grant(60, 0).unwrap().id);
    client.put("before", "1").unwrap();
    let renewal = Tool::start(&["--endpoints", &endpoints, "lease", "keep-alive", &lease]);
    let _mirror = Tool::start(&["--endpoints", &endpoints, "make-mirror", &copy.endpoint()]);
    renewal.wait_line("keepalived", TIMEOUT);
    eventually("the first key", || copy.client().get("before").ok()?);

    // A member is not forced while another one responds.
    cluster.members[0].pause();
    let survivor = &mut cluster.members[1];
    survivor.kill();
    let renewals = || renewal.printed().matches("keepalived").count();
    let renewals_before = renewals();
    let plan = survivor.plan_mut();
    let moved = format!("--listen-peer-urls=http://127.0.0.1:{}", free_port());
    plan.flags.extend([moved, "--force-new-cluster".to_owned()]);
    survivor.start();
    survivor.client().put("after", "1").unwrap();
    cluster.members[0].resume();
    eventually("the second key", || copy.client().get("after").ok()?);
    eventually("a renewal", || (renewals() > renewals_before).then_some(()));
}
