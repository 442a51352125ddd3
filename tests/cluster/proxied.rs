//! Tests of `grpc-proxy` and `gateway` with a cluster.

use std::{net::TcpStream, process::Command};

use fated::pb::etcdserverpb::{
    AlarmRequest, AlarmType, LeaseKeepAliveRequest, PutRequest, alarm_request::AlarmAction,
    lease_client::LeaseClient,
};

use super::tls::users::{enable_users, log_in, with_token};
use crate::support::{
    Client, Cluster, Process, TIMEOUT,
    ports::free_port,
    server::{command, http_get},
    wait_for,
};

/// A proxy or gateway process. It is killed on drop.
pub(super) struct ProxyProcess {
    pub process: Process,
    port: u16,
}

impl ProxyProcess {
    pub fn start(kind: &str, cluster: &Cluster, flags: &[&str]) -> Self {
        let port = free_port();
        let endpoints: Vec<String> = (cluster.members.iter())
            .map(|member| format!("127.0.0.1:{}", member.plan().client_port))
            .collect();
        let mut arguments = vec![
            kind.to_owned(),
            "start".to_owned(),
            format!("--endpoints={}", endpoints.join(",")),
            format!("--listen-addr=127.0.0.1:{port}"),
        ];
        arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let mut process = Process::new(kind);
        process.launch(&mut command(&arguments)).unwrap();
        // The message is "ready to proxy client requests" or "ready to serve client requests".
        process.wait_log("ready to ", TIMEOUT);
        Self { process, port }
    }

    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    pub fn client(&self) -> Client {
        Client::new(&self.endpoint())
    }
}

/// Goal: clients of a proxy or gateway are not affected by a crash of the leader and lose no
/// writes.
#[test]
fn proxies_survive_a_crash_of_the_leader() {
    let mut cluster = Cluster::builder(3).start();
    let gateway = ProxyProcess::start("gateway", &cluster, &["--retry-delay=1s"]);
    let proxy = ProxyProcess::start("grpc-proxy", &cluster, &[]);
    let clients = [gateway.client(), proxy.client()];
    let put = |client: &Client, key: &str| {
        let written = wait_for(TIMEOUT, || client.put(key.to_owned(), "v").ok());
        assert!(written.is_some(), "no put of {key} succeeded");
    };
    let mut watch = clients[1].watch_prefix("w/", 0).unwrap();
    put(&clients[0], "w/0");
    put(&clients[1], "w/1");
    let leader = cluster.leader();
    cluster.members[leader].kill();
    put(&clients[0], "w/2");
    put(&clients[1], "w/3");
    let mut seen = Vec::new();
    while seen.last().is_none_or(|key| key != "w/3") {
        let response = watch
            .next(TIMEOUT)
            .expect("every event is delivered")
            .unwrap();
        let keys = response.events.into_iter().filter_map(|event| event.kv);
        seen.extend(keys.map(|pair| String::from_utf8(pair.key.to_vec()).unwrap()));
    }
    // A put without a response may have been applied and is then repeated.
    seen.dedup();
    assert_eq!(seen, ["w/0", "w/1", "w/2", "w/3"]);
    for client in &clients {
        let found = client.prefix("w/", false).unwrap();
        assert_eq!(found.kvs.len(), 4);
    }
}

/// Goal: a renewal succeeds although the member of the proxy stays connected and never responds.
#[test]
fn a_proxy_leaves_a_member_that_does_not_serve() {
    let cluster = Cluster::builder(3).start();
    let proxy = ProxyProcess::start("grpc-proxy", &cluster, &["--dial-keepalive-timeout=1h"]);
    let client = proxy.client();
    let lease = client.grant(600, 0).unwrap().id;
    let member_id = |client: &Client| client.status().unwrap().header.unwrap().member_id;
    let current = member_id(&client);
    let mut members = cluster.members.iter();
    let member = members.find(|member| member_id(&member.client()) == current);
    member.expect("the proxy uses a member").pause();
    assert!(client.keep_alive(lease).unwrap().ttl > 0);
}

/// Goal: a gateway without a free descriptor does not deactivate a healthy member. Method: more
/// clients than its limit connect while it is suspended.
#[test]
fn a_gateway_recovers_from_a_lack_of_descriptors() {
    let cluster = Cluster::builder(1).start();
    let gateway = ProxyProcess::start("gateway", &cluster, &["--retry-delay=1h"]);
    let pid = format!("--pid={}", gateway.process.pid());
    let limited = Command::new("prlimit").arg(pid).arg("--nofile=64").status();
    assert!(limited.unwrap().success());
    gateway.process.pause();
    for _ in 0..64 {
        TcpStream::connect(("127.0.0.1", gateway.port)).unwrap();
    }
    gateway.process.resume();
    let client = gateway.client();
    let written = wait_for(TIMEOUT, || client.put("a", "1").ok());
    assert!(written.is_some(), "the gateway has deactivated the member");
}

#[test]
fn a_gateway_serves_directly_after_a_restart_of_all_members() {
    let mut cluster = Cluster::builder(1).start();
    let gateway = ProxyProcess::start("gateway", &cluster, &["--retry-delay=1h"]);
    cluster.members[0].kill();
    let _refused = TcpStream::connect(("127.0.0.1", gateway.port)).unwrap();
    gateway.process.wait_log("deactivated endpoint", TIMEOUT);
    cluster.members[0].restart();
    let client = gateway.client();
    assert!(wait_for(TIMEOUT, || client.put("a", "1").ok()).is_some());
}

/// Goal: equal watches of many clients cause only one watch in the cluster. Method: opens each
/// watch on a separate stream through the proxy and adds up the watch metrics of the members.
#[test]
fn a_proxy_merges_equal_watches() {
    let cluster = Cluster::builder(3).start();
    let proxy = ProxyProcess::start("grpc-proxy", &cluster, &[]);
    let client = proxy.client();
    let mut watches: Vec<_> = (0..200)
        .map(|_| client.watch_prefix("k", 0).unwrap())
        .collect();
    client.put("k", "v").unwrap();
    for watch in &mut watches {
        let response = watch
            .next(TIMEOUT)
            .expect("every watcher receives the event")
            .unwrap();
        assert_eq!(response.events.len(), 1);
    }
    let name = "etcd_debugging_mvcc_watcher_total";
    let members = cluster.members.iter();
    let watchers = members.map(|member| member.metric(name));
    assert_eq!(watchers.sum::<u64>(), 1);
}

/// Goal: a write whose response the proxy discards is not reported as rejected.
#[test]
fn a_proxy_reports_the_effect_of_a_write_with_a_long_response() {
    let cluster = Cluster::builder(1).start();
    let proxy = ProxyProcess::start("grpc-proxy", &cluster, &["--max-recv-bytes=2000"]);
    let direct = cluster.members[0].client();
    direct.put("k", "x".repeat(3000)).unwrap();
    let error = proxy.client().get("k").unwrap_err();
    assert!(error.message().contains("read fewer keys"), "{error}");
    let put = PutRequest {
        key: "k".into(),
        value: "new".into(),
        prev_kv: true,
        ..Default::default()
    };
    let error = proxy.client().put_request(put).unwrap_err();
    assert!(error.message().contains("took effect"), "{error}");
    assert_eq!(direct.get("k").unwrap().as_deref(), Some(&b"new"[..]));
}

/// Goal: a keep-alive stream with a leader requirement ends when the cluster has no leader, even if
/// it is idle.
#[test]
fn keep_alives_through_a_proxy_end_without_a_leader() {
    let mut cluster = Cluster::builder(3).start();
    let proxy = ProxyProcess::start("grpc-proxy", &cluster, &[]);
    let client = proxy.client();
    let mut request = tonic::Request::new(tokio_stream::pending::<LeaseKeepAliveRequest>());
    let metadata = request.metadata_mut();
    metadata.insert("hasleader", "true".parse().unwrap());
    let mut lease = LeaseClient::new(client.channel());
    let mut answers = client.run(lease.lease_keep_alive(request)).unwrap();
    (1..3).for_each(|at| cluster.members[at].kill());
    let end = client.block_on(async { tokio::time::timeout(TIMEOUT, answers.message()).await });
    let end = end.expect("the stream ends in time").unwrap_err();
    assert_eq!(end.message(), "etcdserver: no leader");
}

/// Goal: with a namespace, clients of the proxy can access only the keys below it, including those
/// of locks.
#[test]
fn a_namespace_limits_clients_to_its_prefix() {
    let cluster = Cluster::builder(1).start();
    let proxy = ProxyProcess::start("grpc-proxy", &cluster, &["--namespace=tenant/"]);
    let (inside, outside) = (proxy.client(), cluster.members[0].client());
    outside.put("other", "hidden").unwrap();
    inside.put("a", "1").unwrap();
    assert_eq!(outside.get("tenant/a").unwrap().as_deref(), Some(&b"1"[..]));
    assert_eq!(inside.get("a").unwrap().as_deref(), Some(&b"1"[..]));
    let all = inside.prefix("\0", false).unwrap();
    assert!(all.kvs.is_empty(), "{all:?}");
    assert_eq!(inside.prefix("a", false).unwrap().kvs.len(), 1);
    inside.delete("other").unwrap();
    assert!(outside.get("other").unwrap().is_some());

    let lease = inside.put_with_new_lease("leased", 600).id;
    let cached = || inside.prefix("leased", true).unwrap().kvs.len();
    assert_eq!(cached(), 1);
    inside.revoke(lease).unwrap();
    assert_eq!(cached(), 0);

    // These commands would mix names with and without the prefix.
    let home = tempfile::tempdir().unwrap();
    let url = format!("file://{}", home.path().display());
    outside.compact(3).unwrap();
    let proxy_address = format!("127.0.0.1:{}", proxy.port);
    let member = cluster.members[0].endpoint();
    for command in [
        format!("snapshot backup --continuous {url}"),
        format!("revert --prefix a --to-revision 2 --yes --backup-url {url}"),
        format!("move --from {proxy_address} --to {member}"),
        format!("move --from {member} --to {proxy_address}"),
    ] {
        let line = format!("--endpoints=127.0.0.1:{} {command}", proxy.port);
        let (code, text) = crate::support::Tool::run(&Vec::from_iter(line.split(' ')));
        assert!(code != 0 && text.contains("with --namespace"), "{text}");
    }
}

/// Goal: clients that list the members get the proxies, and a proxy that has ended is removed.
#[test]
fn proxies_are_listed_as_members() {
    let cluster = Cluster::builder(1).start();
    let port = free_port();
    let other = format!("--advertise-client-url=127.0.0.1:{port}");
    let flags = ["--resolver-prefix=/proxies", "--resolver-ttl=2"];
    let proxy =
        |own: &str| ProxyProcess::start("grpc-proxy", &cluster, &[&flags[..], &[own]].concat());
    let first = proxy("--advertise-client-url=127.0.0.1:1");
    let second = proxy(&other);
    let client = first.client();
    let listed = |count| {
        wait_for(TIMEOUT, || {
            let members = client.members().ok()?.members;
            (members.len() == count).then_some(members)
        })
    };
    let both = listed(2).expect("both are registered");
    let urls: Vec<&String> = both
        .iter()
        .flat_map(|member| &member.client_ur_ls)
        .collect();
    assert!(urls.contains(&&format!("127.0.0.1:{port}")), "{urls:?}");
    drop(second);
    listed(1).expect("the proxy's lease expires");
}

/// Goal: a proxy that was started with one endpoint keeps working after the permanent loss of that
/// member.
#[test]
fn a_proxy_discovers_all_members() {
    let mut cluster = Cluster::builder(3).start();
    let rest = cluster.members.split_off(1);
    let proxy = ProxyProcess::start(
        "grpc-proxy",
        &cluster,
        &["--endpoints-auto-sync-interval=200ms"],
    );
    cluster.members.extend(rest);
    let client = proxy.client();
    client.put("a", "1").unwrap();
    proxy.process.wait_log("discovered an endpoint", TIMEOUT);
    cluster.members[0].kill();
    let written = wait_for(TIMEOUT, || client.put("a", "2").ok());
    assert!(written.is_some(), "the proxy has no other endpoint");
}

#[test]
fn conflicting_proxy_flags_are_rejected() {
    let refused = |arguments: &[&str]| {
        let arguments: Vec<String> = arguments.iter().map(|word| (*word).to_owned()).collect();
        let output = command(&arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{arguments:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let proxy = |flag| refused(&["grpc-proxy", "start", flag]);
    assert!(proxy("--resolver-prefix=/p").contains("invalid resolver-ttl 0"));
    assert!(proxy("--resolver-ttl=5").contains("invalid resolver-prefix"));
    assert!(proxy("--cert-file=c").contains("KeyFile and CertFile must both be present"));
    assert!(proxy("--nonsense").contains("--nonsense"));
    let address = "--listen-addr=127.0.0.1:2";
    let loop_error = refused(&[
        "gateway",
        "start",
        address,
        "--endpoints=http://127.0.0.1:2",
    ]);
    assert!(loop_error.contains("should not resolve to the gateway listen addr"));
    let port = free_port();
    let address = format!("--listen-addr=127.0.0.1:{port}");
    let alias = format!("--endpoints=0.0.0.0:{port}");
    let alias_error = refused(&["gateway", "start", &address, &alias]);
    assert!(alias_error.contains("each endpoint is the address of this gateway"));
    let wrong = refused(&["gateway", "start", "--endpoints=nowhere"]);
    assert!(wrong.contains("error parsing endpoint"));
}

/// Goal: a learner among the endpoints fails no call. Method: a new proxy selects a random
/// endpoint, and leaves a learner only after its first probe.
#[test]
fn a_proxy_skips_a_learner() {
    let mut cluster = Cluster::builder(1).start();
    cluster.add_member(true);
    for _ in 0..6 {
        let proxy = ProxyProcess::start("grpc-proxy", &cluster, &[]);
        proxy.client().hash_kv(0).unwrap();
        proxy.client().put("k", "v").unwrap();
    }
}

/// Goal: the probes and the version of a proxy need no credentials, like those of a member.
#[test]
fn the_pages_of_a_proxy_work_with_authentication() {
    let cluster = Cluster::builder(1).flag("--bcrypt-cost=4").start();
    let member = cluster.members[0].endpoint();
    let client = cluster.members[0].client();
    enable_users(&client).unwrap();
    let proxy = ProxyProcess::start("grpc-proxy", &cluster, &[]);
    let assert_equal_pages = |path| {
        let pages = [&member, &proxy.endpoint()].map(|endpoint| http_get(endpoint, path));
        let [direct, proxied] = pages.each_ref().map(|page| page.split("\r\n\r\n").nth(1));
        assert_eq!(proxied, direct);
    };
    ["/livez", "/readyz?verbose", "/version"]
        .into_iter()
        .for_each(assert_equal_pages);
    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: 0,
        alarm: AlarmType::Corrupt.into(),
    };
    let alarm = with_token(alarm, &log_in(&client, "root").unwrap());
    client.run(client.maintenance().alarm(alarm)).unwrap();
    assert!(http_get(&member, "/readyz/data_corruption").contains("CORRUPT"));
    assert_equal_pages("/readyz/data_corruption");
}

/// Goal: as in etcd, 0 selects the default of a limit, and any other size is exact.
#[test]
fn the_limits_of_a_proxy_follow_its_flags() {
    let cluster = Cluster::builder(1).start();
    let put = |proxy: &ProxyProcess, bytes| proxy.client().put("k", "v".repeat(bytes));
    let zeros = [
        "--max-send-bytes=0",
        "--max-recv-bytes=0",
        "--max-concurrent-streams=0",
    ];
    put(
        &ProxyProcess::start("grpc-proxy", &cluster, &zeros),
        600_000,
    )
    .unwrap();
    let limited = ProxyProcess::start("grpc-proxy", &cluster, &["--max-send-bytes=1000"]);
    put(&limited, 994).unwrap();
    let error = put(&limited, 995).unwrap_err();
    assert_eq!(error.message(), "etcdserver: request is too large");
}

#[test]
fn a_proxy_rejects_an_empty_address() {
    let cluster = Cluster::builder(1).start();
    let endpoints = format!("--endpoints={}", cluster.members[0].endpoint());
    let arguments = ["grpc-proxy", "start", "--listen-addr=", endpoints.as_str()];
    let mut proxy = Process::new("grpc-proxy");
    proxy
        .launch(&mut command(&arguments.map(str::to_owned)))
        .unwrap();
    proxy.wait_log("--listen-addr is empty", TIMEOUT);
    assert!(!proxy.wait_exit(TIMEOUT).success());
}

#[test]
fn a_proxy_rejects_an_https_address_without_a_certificate() {
    let cluster = Cluster::builder(1).start();
    for scheme in ["https", "HTTPS", "unixs"] {
        let line = format!(
            "grpc-proxy start --listen-addr=127.0.0.1:0 --metrics-addr={scheme}://127.0.0.1:0 \
             --endpoints={}",
            cluster.members[0].endpoint()
        );
        let arguments = Vec::from_iter(line.split(' ').map(str::to_owned));
        let mut proxy = Process::new("grpc-proxy");
        proxy.launch(&mut command(&arguments)).unwrap();
        proxy.wait_log("set --cert-file and --key-file", TIMEOUT);
        assert!(!proxy.wait_exit(TIMEOUT).success());
    }
}

#[test]
fn a_proxy_warns_of_tls_flags_that_do_not_protect_its_address() {
    let cluster = Cluster::builder(1).start();
    let home = tempfile::tempdir().unwrap();
    let data_dir = format!("--data-dir={}", home.path().display());
    let plain = ["--listen-addr=http://127.0.0.1:0", "--auto-tls", &data_dir];
    let proxy = ProxyProcess::start("grpc-proxy", &cluster, &plain);
    proxy
        .process
        .wait_log("clients connect without TLS", TIMEOUT);
    let proxy = ProxyProcess::start("grpc-proxy", &cluster, &["--client-crl-file=crl"]);
    proxy
        .process
        .wait_log("the flag does not restrict them", TIMEOUT);
}
