//! TLS between members.

use std::{fs, time::Duration};

use tempfile::TempDir;

use super::{
    super::failover::crashes::{SLOW_ELECTIONS, kill_leader_under_load},
    TlsMember,
    certificates::{Authority, CertificateFiles, CertificateOptions},
    client_tls_flags,
    visitor::TlsClient,
};
use crate::support::{Server, TIMEOUT, permit::Permit, server::MemberPlan, tool::Tool, wait_for};

fn tcp_peer_url(plan: &MemberPlan) -> String {
    format!("https://127.0.0.1:{}", plan.peer_port)
}

/// Starts three members with TLS at their peer URLs.
fn start_three(
    home: &TempDir,
    url: impl Fn(&MemberPlan) -> String,
    flags: impl Fn(&MemberPlan) -> Vec<String>,
) -> Vec<Server> {
    let mut plans = MemberPlan::cluster(3, home.path(), &[]);
    let names = plans
        .iter()
        .map(|plan| format!("{}={}", plan.name, url(plan)));
    let initial_cluster = names.collect::<Vec<_>>().join(",");
    let mut members = Vec::new();
    for plan in &mut plans {
        plan.initial_cluster.clone_from(&initial_cluster);
        plan.flags = flags(plan);
        plan.flags.push(format!("--listen-peer-urls={}", url(plan)));
        plan.flags
            .push(format!("--initial-advertise-peer-urls={}", url(plan)));
        let mut member = Server::new(plan.clone());
        member.spawn();
        members.push(member);
    }
    members.iter().for_each(Server::wait_ready);
    members
}

fn peer_tls_flags(own: &CertificateFiles) -> Vec<String> {
    vec![
        format!("--peer-cert-file={}", own.certificate.display()),
        format!("--peer-key-file={}", own.key.display()),
    ]
}

/// Creates a CA and one certificate for all members. Returns the flags that use and require it.
fn verified_peer_flags(home: &TempDir) -> Vec<String> {
    let authority = Authority::new("the CA of the members");
    let ca = home.path().join("peers.crt");
    fs::write(&ca, authority.pem()).unwrap();
    let own = authority.issue(home.path(), "peer", &CertificateOptions::default());
    let mut flags = peer_tls_flags(&own);
    flags.push("--peer-client-cert-auth".to_owned());
    flags.push(format!("--peer-trusted-ca-file={}", ca.display()));
    flags
}

/// Goal: members that verify each other's certificates form a cluster, also after restarts. Clients
/// without a certificate, or with one for another machine, are rejected.
#[test]
fn members_verify_each_other() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let authority = Authority::new("the CA of the members");
    let ca = home.path().join("peers.crt");
    fs::write(&ca, authority.pem()).unwrap();
    let mut members = start_three(&home, tcp_peer_url, |plan| {
        let options = CertificateOptions {
            common_name: &plan.name,
            ..CertificateOptions::default()
        };
        let mut flags = peer_tls_flags(&authority.issue(home.path(), &plan.name, &options));
        flags.push("--peer-client-cert-auth".to_owned());
        flags.push(format!("--peer-trusted-ca-file={}", ca.display()));
        flags.push("--peer-cert-allowed-cn=m0,m1,m2".to_owned());
        flags
    });
    for member in &members {
        let key = member.plan().name.clone();
        member.client().put(key, "1").unwrap();
    }
    members[0].restart();
    assert_eq!(members[0].client().get("m2").unwrap().unwrap(), "1");

    let port = members[1].plan().peer_port;
    let elsewhere = CertificateOptions {
        common_name: "m0",
        hosts: &["10.9.9.9"],
        ..CertificateOptions::default()
    };
    let other_name = CertificateOptions {
        common_name: "m9",
        ..CertificateOptions::default()
    };
    for (name, options, reason) in [
        (
            "elsewhere",
            Some(elsewhere),
            "certificate is valid for 10.9.9.9, not 127.0.0.1",
        ),
        (
            "other-name",
            Some(other_name),
            "client certificate authentication failed",
        ),
        ("nobody", None, "client didn't provide a certificate"),
    ] {
        let own = options.map(|options| authority.issue(home.path(), name, &options));
        let tls_client = TlsClient::with_certificate(port, &authority.pem(), own.as_ref());
        // With TLS 1.3 the client's handshake completes before the member checks its certificate.
        drop(tls_client.connect());
        let line = members[1].wait_log(reason, TIMEOUT);
        assert!(
            line.contains("rejected connection on peer endpoint"),
            "{line}"
        );
    }

    // A member that lost its data gets the error from the others.
    members[2].kill();
    fs::remove_dir_all(&members[2].plan().data_dir).unwrap();
    members[2]
        .plan_mut()
        .flags
        .push("--auto-repair=false".to_owned());
    members[2].spawn_with_long_inquiries();
    assert_eq!(members[2].wait_exit(TIMEOUT).code(), Some(1));
    members[2].wait_log("has already been bootstrapped", TIMEOUT);
}

/// Goal: an emptied member whose flags name only itself, as after `kubeadm upgrade`, does not keep
/// serving an empty store. With another token, it is a new cluster.
#[test]
fn an_emptied_member_with_flags_for_one_stops_when_its_cluster_dials() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let flags = verified_peer_flags(&home);
    let mut members = start_three(&home, tcp_peer_url, |_| flags.clone());
    members[0].client().put("kept", "1").unwrap();
    let (first, member) = (members[0].endpoint(), &mut members[2]);
    let all = member.plan().initial_cluster.clone();
    let start_empty = |member: &mut Server, initial: &str, flag: &str| {
        member.kill();
        fs::remove_dir_all(&member.plan().data_dir).unwrap();
        initial.clone_into(&mut member.plan_mut().initial_cluster);
        member.plan_mut().flags.push(flag.to_owned());
        member.spawn();
    };
    let alone = format!("m2={}", tcp_peer_url(member.plan()));

    start_empty(member, &alone, "--initial-cluster-token=other");
    member.wait_log("cluster ID mismatch: this member belongs", TIMEOUT);
    member.wait_ready();
    member.client().put("other", "1").unwrap();
    let (status, text) = Tool::run(&["--endpoints", &first, "endpoint", "health", "--cluster"]);
    assert!(
        status == 1 && text.contains("cluster ID mismatch"),
        "{text}"
    );

    start_empty(member, &alone, "--initial-cluster-token=etcd-cluster");
    assert_eq!(member.wait_exit(TIMEOUT).code(), Some(1));
    member.wait_log("it has founded a new cluster", TIMEOUT);
    member.spawn();
    assert_eq!(member.wait_exit(TIMEOUT).code(), Some(1));
    member.wait_log("an earlier run found that", TIMEOUT);

    start_empty(member, &all, "--initial-cluster-state=existing");
    member.wait_ready();
    assert_eq!(member.client().get("kept").unwrap().unwrap(), "1");
}

/// Goal: a second member that is started as an initial one does not stop a founder with keys.
#[test]
fn a_founder_with_keys_continues_beside_a_wrong_initial_member() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let plans = MemberPlan::cluster(2, home.path(), &verified_peer_flags(&home));
    let mut initial = Vec::new();
    let mut members = Vec::from_iter(plans.into_iter().map(|mut plan| {
        let url = tcp_peer_url(&plan);
        initial.push(format!("{}={url}", plan.name));
        plan.initial_cluster = initial.join(",");
        plan.flags.extend([
            format!("--listen-peer-urls={url}"),
            format!("--initial-advertise-peer-urls={url}"),
            "--initial-cluster-token=etcd-cluster".to_owned(),
        ]);
        Server::new(plan)
    }));
    members[0].start();
    members[0].client().put("only", "copy").unwrap();
    members[1].spawn();
    members[0].wait_log("cluster ID mismatch: this member belongs", TIMEOUT);
    let has_stopped = || (!members[0].is_running()).then_some(());
    assert_eq!(wait_for(Duration::from_secs(2), has_stopped), None);
}

/// Goal: a restart with TLS that `member update` has not preceded causes a warning.
#[test]
fn a_peer_url_with_another_scheme_causes_a_warning() {
    let mut member = Server::single(&[]);
    let url = tcp_peer_url(member.plan());
    member.plan_mut().initial_cluster = format!("{}={url}", member.plan().name);
    member.plan_mut().flags = vec![
        "--peer-auto-tls".to_owned(),
        format!("--listen-peer-urls={url}"),
        format!("--initial-advertise-peer-urls={url}"),
    ];
    member.restart();
    member.wait_log("with another scheme", TIMEOUT);
}

/// Goal: `--auto-tls` and `--peer-auto-tls` enable TLS without certificate files, and the generated
/// certificates are kept.
#[test]
fn members_make_their_own_certificates() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let mut members = start_three(&home, tcp_peer_url, |plan| {
        let url = format!("https://127.0.0.1:{}", plan.client_port);
        vec![
            "--peer-auto-tls".to_owned(),
            "--auto-tls".to_owned(),
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
        ]
    });
    let created = members[0]
        .plan()
        .data_dir
        .join("fixtures")
        .join("client")
        .join("cert.pem");
    let before = fs::read_to_string(&created).unwrap();
    let tls_client = TlsClient::new(members[0].plan().client_port, &before);
    tls_client.client().put("a", "1").unwrap();
    members[0].restart();
    assert_eq!(fs::read_to_string(&created).unwrap(), before);
    let client = tls_client.client();
    let read = wait_for(TIMEOUT, || client.get("a").ok().flatten());
    assert_eq!(read.expect("the member has rejoined"), "1");
}

/// Goal: `--force-new-cluster` without the TLS flags is rejected until the other members stop.
#[test]
fn a_force_without_tls_flags_does_not_split_the_cluster() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let mut members = start_three(&home, tcp_peer_url, |_| vec!["--peer-auto-tls".to_owned()]);
    let mut forced = members.remove(0);
    assert!(forced.terminate(TIMEOUT).success());
    let plan = forced.plan_mut();
    plan.initial_cluster = format!("{}={}", plan.name, plan.peer_url());
    plan.flags = vec!["--force-new-cluster".to_owned()];
    forced.spawn();
    assert_eq!(forced.wait_exit(TIMEOUT).code(), Some(1));
    forced.wait_log("cannot check whether member", TIMEOUT);
    drop(members);
    forced.start();
}

/// Goal: `--join` works with TLS and client certificates at both client and peer URLs.
#[test]
fn a_member_joins_by_tls() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let authority = Authority::new("the CA");
    let ca = home.path().join("ca.crt");
    fs::write(&ca, authority.pem()).unwrap();
    let plan = |name: &str| {
        let mut plan = MemberPlan::new(name, home.path(), &[]);
        let own = authority.issue(home.path(), name, &CertificateOptions::default());
        let peer = format!("https://127.0.0.1:{}", plan.peer_port);
        plan.initial_cluster = format!("{name}={peer}");
        plan.flags = client_tls_flags(&plan, &own);
        plan.flags.extend(peer_tls_flags(&own));
        plan.flags.extend([
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            "--client-cert-auth".to_owned(),
            "--peer-client-cert-auth".to_owned(),
            format!("--trusted-ca-file={}", ca.display()),
            format!("--peer-trusted-ca-file={}", ca.display()),
        ]);
        plan
    };
    let mut first = Server::new(plan("first"));
    first.start();
    let mut second = plan("second");
    second.join = Some(format!("https://127.0.0.1:{}", first.plan().client_port));
    let mut second = Server::new(second);
    second.start();
    let own = authority.issue(home.path(), "client", &CertificateOptions::default());
    let tls_client =
        TlsClient::with_certificate(second.plan().client_port, &authority.pem(), Some(&own));
    let client = tls_client.client();
    let votes = wait_for(TIMEOUT, || {
        let members = client.members().ok()?.members;
        (members.len() == 2 && members.iter().all(|member| !member.is_learner)).then_some(())
    });
    votes.expect("the learner was promoted");
    client.put("a", "1").unwrap();
}

/// Goal: TLS also works over unix sockets, for members and clients.
#[test]
fn unix_sockets_support_tls() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let authority = Authority::new("the CA");
    let ca = home.path().join("ca.crt");
    fs::write(&ca, authority.pem()).unwrap();
    let own = authority.issue(home.path(), "own", &CertificateOptions::default());
    let socket = |name: &str| home.path().join(format!("{name}.sock"));
    let url = |plan: &MemberPlan| format!("unixs://{}", socket(&plan.name).display());
    let members = start_three(&home, url, |plan| {
        let mut flags = peer_tls_flags(&own);
        flags.push("--peer-client-cert-auth".to_owned());
        flags.push(format!("--peer-trusted-ca-file={}", ca.display()));
        let name = format!("clients-of-{}", plan.name);
        let clients = format!("unixs://{}", socket(&name).display());
        let plain = format!("http://127.0.0.1:{}", plan.client_port);
        flags.push(format!("--listen-client-urls={plain},{clients}"));
        flags.push(format!("--cert-file={}", own.certificate.display()));
        flags.push(format!("--key-file={}", own.key.display()));
        flags
    });
    members[0].client().put("a", "1").unwrap();
    assert_eq!(members[2].client().get("a").unwrap().unwrap(), "1");
    let tls_client = TlsClient::new(0, &authority.pem());
    let healthy = wait_for(TIMEOUT, || {
        let response = tls_client.get_over_unix_socket(&socket("clients-of-m1"), "/health");
        response.unwrap().find("\"health\":\"true\"")
    });
    healthy.expect("the member is healthy outside of an election");
}

/// Goal: bootstrap through a discovery service works if the service requires client certificates.
#[test]
fn the_discovery_service_supports_tls() {
    let tls_member = TlsMember::start(&["--trusted-ca-file={home}/ca.crt"], |_, _| {});
    let path = |name: &str| tls_member.path(name).display().to_string();
    let own = tls_member.authority.issue(
        tls_member.home.path(),
        "finder",
        &CertificateOptions::default(),
    );
    let tls_client =
        TlsClient::with_certificate(tls_member.port(), &tls_member.authority.pem(), Some(&own));
    let service = tls_client.client();
    service.put("/_etcd/registry/t/_config/size", "2").unwrap();
    let flags = [
        format!("--discovery-endpoints=127.0.0.1:{}", tls_member.port()),
        "--discovery-token=t".to_owned(),
        format!("--discovery-cacert={}", path("ca.crt")),
        format!("--discovery-cert={}", own.certificate.display()),
        format!("--discovery-key={}", own.key.display()),
    ];
    let members = ["a", "b"].map(|name| {
        let mut plan = MemberPlan::new(name, tls_member.home.path(), &flags);
        plan.initial_cluster = String::new();
        let mut member = Server::new(plan);
        member.spawn();
        member
    });
    members.iter().for_each(Server::wait_ready);
    assert_eq!(members[0].client().members().unwrap().members.len(), 2);
}

/// Goal: members with TLS replace a killed leader without a timeout or a failed call.
#[test]
fn a_failover_with_tls_fails_no_call() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let flags = ["--peer-auto-tls", SLOW_ELECTIONS].map(str::to_owned);
    kill_leader_under_load(&mut start_three(&home, tcp_peer_url, |_| flags.to_vec()));
}
