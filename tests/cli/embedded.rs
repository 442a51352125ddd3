//! Members inside the process of another program.

use std::{net::TcpStream, time::Duration};

use fated::{
    ClientError, ClientOptions, Config, Server,
    pb::{
        etcdserverpb::RangeRequest,
        v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest},
        v3lockpb::{LockRequest, UnlockRequest},
    },
};

use crate::support::{Client, TIMEOUT, ports::free_port, wait_for};

fn url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}

/// Goal: a program starts a member, uses it with a normal client, stops it, and finds its data
/// after the next start. Two members run in one process.
#[test]
fn a_program_runs_members_of_its_own() {
    let directory = tempfile::tempdir().unwrap();
    let config = |name: &str| {
        let (client, peer) = (url(), url());
        let config = Config::new(directory.path().join(name))
            .client_url(&client)
            .peer_url(&peer);
        (config.set("unsafe-no-fsync", true), client)
    };
    let (first, endpoint) = config("first");
    let (second, other) = config("second");
    let mut servers = [&first, &second].map(|config| Server::start(config).unwrap());
    for server in &mut servers {
        server.wait_ready(TIMEOUT).unwrap();
    }
    Client::new(&endpoint).put("key", "first").unwrap();
    assert_eq!(Client::new(&other).get("key").unwrap(), None);
    for server in servers {
        server.stop().unwrap();
    }
    let mut again = Server::start(&first).unwrap();
    again.wait_ready(TIMEOUT).unwrap();
    again.wait_ready(TIMEOUT).unwrap();
    let found = Client::new(&endpoint).get("key").unwrap();
    assert_eq!(found.as_deref(), Some(&b"first"[..]));
    let twice = first.clone().client_url(&url()).peer_url(&url());
    let refused = Server::start(&twice).unwrap_err().to_string();
    assert!(
        refused.contains("another process already uses"),
        "{refused}"
    );
    drop(again);
    Server::start(&first).unwrap().stop().unwrap();
}

/// Goal: the TLS ports are free when `stop` returns.
#[test]
fn a_member_with_tls_starts_again_at_once() {
    let directory = tempfile::tempdir().unwrap();
    let addresses = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let config = Config::new(directory.path())
        .client_url(&format!("https://{}", addresses[0]))
        .peer_url(&format!("https://{}", addresses[1]))
        .set("auto-tls", true)
        .set("peer-auto-tls", true)
        .set("unsafe-no-fsync", true);
    for _ in 0..3 {
        let mut server = Server::start(&config).unwrap();
        server.wait_ready(TIMEOUT).unwrap();
        server.stop().unwrap();
        for address in &addresses {
            assert!(TcpStream::connect(address).is_err(), "{address}");
        }
    }
}

/// Goal: a finding of the scrub stops the member with an error, and does not end the program.
#[test]
fn damage_is_returned_to_the_program() {
    let directory = tempfile::tempdir().unwrap();
    let log = tempfile::NamedTempFile::new().unwrap();
    let config = Config::new(directory.path())
        .set("scrub-interval", "50ms")
        .set("log-outputs", log.path().display());
    let endpoint = url();
    let mut server = Server::start(&config.client_url(&endpoint).peer_url(&url())).unwrap();
    server.wait_ready(TIMEOUT).unwrap();
    let member = directory.path().join("member");
    std::fs::remove_file(member.join("wal/0000000000000001.wal")).unwrap();
    let address = endpoint.trim_start_matches("http://");
    wait_for(TIMEOUT, || TcpStream::connect(address).err()).expect("the member stops serving");
    assert!(member.join("DAMAGED").exists());
    wait_for(TIMEOUT, || server.wait_ready(TIMEOUT).err()).expect("the member ends");
    let error = server.stop().unwrap_err().to_string();
    assert!(error.contains("salvage"), "{error}");
    let logged = || std::fs::read_to_string(log.path()).ok()?.find("salvage");
    wait_for(TIMEOUT, logged).expect("the error is logged");
}

/// Goal: invalid settings and a missing quorum are errors, and do not end the program.
#[test]
fn errors_are_returned_to_the_program() {
    let directory = tempfile::tempdir().unwrap();
    let config = Config::new(directory.path());
    for (flag, value, cause) in [
        ("no-such-flag", "1", "no-such-flag"),
        ("heartbeat-interval", "soon", "heartbeat-interval"),
        ("listen-client-urls", "ftp://127.0.0.1:1", "ftp"),
        ("heartbeat-interval", "http://u:secret@h", "http://***@h"),
        ("wal-dir", "s3://u:secret@h/x", "s3://***@h"),
    ] {
        let error = Server::start(&config.clone().set(flag, value)).unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
    let (peer, absent) = (url(), url());
    let alone = config.client_url(&url()).peer_url(&peer).set("name", "a");
    let alone = alone.set("initial-cluster", format!("a={peer},b={absent}"));
    let mut server = Server::start(&alone).unwrap();
    let error = server.wait_ready(Duration::from_millis(300)).unwrap_err();
    assert!(error.to_string().contains("a quorum"), "{error}");
    server.stop().unwrap();
}

/// Goal: a member that has begun to found a second cluster ends with an error, and its next start
/// returns to the first one.
#[test]
fn a_member_of_another_cluster_stops() {
    let directory = tempfile::tempdir().unwrap();
    let (clients, peers) = ([url(), url()], [url(), url()]);
    let [a, b] = [(0, "a"), (1, "b")].map(|(at, name): (usize, &str)| {
        Config::new(directory.path().join(name))
            .client_url(&clients[at])
            .peer_url(&peers[at])
            .set("name", name)
            .set("initial-cluster", format!("a={},b={}", peers[0], peers[1]))
    });
    let mut servers = [&a, &b].map(|config| Server::start(config).unwrap());
    for server in &mut servers {
        server.wait_ready(TIMEOUT).unwrap();
    }
    // After this read, `b` has applied the entry in which `a` publishes its name.
    wait_for(TIMEOUT, || Client::new(&clients[1]).get("key").ok()).expect("a read");
    drop(servers);
    std::fs::remove_dir_all(directory.path().join("a")).unwrap();
    let a = a.set("initial-cluster-token", "other");
    let a = a.set("join-fallback", &clients[1]);
    let [mut misplaced, _other] = [&a, &b].map(|config| Server::start(config).unwrap());
    let error = misplaced.wait_ready(TIMEOUT).unwrap_err().to_string();
    assert!(error.contains("start it again"), "{error}");
    Server::start(&a).unwrap().wait_ready(TIMEOUT).unwrap();
}

/// Goal: a start that fails late leaves no thread that keeps the audit log open.
#[test]
fn a_failed_start_closes_the_audit_log() {
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path().canonicalize().unwrap();
    let config = Config::new(home.join("data"))
        .client_url(&url())
        .peer_url(&url())
        .set("audit-log", home.join("audit").display())
        .set("backup-url", format!("file://{}/backup", home.display()))
        .set("backup-key-file", home.join("missing").display());
    let result = Server::start(&config).and_then(|mut server| server.wait_ready(TIMEOUT));
    let error = result.unwrap_err().to_string();
    assert!(error.contains("--backup-key-file"), "{error}");
    let is_closed = || {
        let descriptors = std::fs::read_dir("/dev/fd").unwrap().flatten();
        let mut files = descriptors.filter_map(|entry| std::fs::read_link(entry.path()).ok());
        files.all(|file| !file.starts_with(&home)).then_some(())
    };
    wait_for(TIMEOUT, is_closed).expect("all files of the member are closed");
}

/// Goal: the client of the root package skips an endpoint that is down, reaches the services that
/// no tool uses, and reports a stopped member as unreachable.
#[tokio::test]
async fn the_exported_client_calls_an_embedded_member() {
    let (directory, endpoint) = (tempfile::tempdir().unwrap(), url());
    let config = Config::new(directory.path()).client_url(&endpoint);
    let mut server = Server::start(&config.peer_url(&url())).unwrap();
    server.wait_ready(TIMEOUT).unwrap();
    let mut options = ClientOptions::new([url(), endpoint]);
    let client = fated::Client::connect(&options).await.unwrap();

    let lock = LockRequest {
        name: "lock".into(),
        lease: 0,
    };
    let key = client.call(lock).await.unwrap().key;
    let range = RangeRequest {
        key: key.clone(),
        ..Default::default()
    };
    assert_eq!(client.call(range.clone()).await.unwrap().count, 1);
    client.call(UnlockRequest { key }).await.unwrap();
    assert_eq!(client.call(range).await.unwrap().count, 0);

    let campaign = CampaignRequest {
        name: "election".into(),
        ..Default::default()
    };
    let leader = client.call(campaign).await.unwrap().leader;
    let proclaim = ProclaimRequest {
        leader: leader.clone(),
        value: "new".into(),
    };
    client.call(proclaim).await.unwrap();
    let request = LeaderRequest {
        name: "election".into(),
    };
    let mut leaders = client.server_streaming(request.clone()).await.unwrap();
    let observed = leaders.message().await.unwrap().unwrap();
    assert_eq!(observed.kv.unwrap().value, "new");
    client.call(ResignRequest { leader }).await.unwrap();
    let error = client.call(request).await.unwrap_err();
    assert_eq!(error.message(), "election: no leader");

    server.stop().unwrap();
    options.connect_timeout = Duration::from_secs(2);
    let error = fated::Client::connect(&options).await.unwrap_err();
    assert!(matches!(error, ClientError::Unreachable(_)), "{error}");
}
