//! The Lock and Election services during a change of leader.

use std::{
    io::{Read, Write},
    net::TcpStream,
    thread,
    time::Duration,
};

use fated::pb::{
    v3electionpb::{CampaignRequest, LeaderRequest, election_client::ElectionClient},
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};

use crate::support::{Client, Cluster, Server, TIMEOUT, wait_for};

fn lock_request(lease: i64) -> LockRequest {
    LockRequest {
        name: "m".into(),
        lease,
    }
}

/// Waits until `expected` keys exist with a prefix.
fn count(client: &Client, prefix: &str, expected: usize) {
    let found = wait_for(TIMEOUT, || {
        let response = client.prefix(prefix, false).ok()?;
        (response.kvs.len() == expected).then_some(())
    });
    assert!(found.is_some(), "never {expected} keys below {prefix}");
}

/// Goal: a client that waits for a lock or an election through one member keeps waiting when the
/// leader crashes, does not acquire it prematurely, and acquires it when the holder releases it.
#[test]
fn lock_waits_survive_a_leader_crash() {
    let mut cluster = Cluster::builder(3).start();
    let leader = cluster.leader();
    let (first_follower, second_follower) = ((leader + 1) % 3, (leader + 2) % 3);
    let client = cluster.members[first_follower].client();
    let leases = [1, 2].map(|id| client.grant(600, id).expect("a lease").id);
    let mut service = LockClient::new(client.channel());
    let acquired = client
        .run(service.lock(lock_request(leases[0])))
        .expect("the lock is free");
    let mut election = ElectionClient::new(client.channel());
    let campaign = |lease: i64| CampaignRequest {
        name: "e".into(),
        lease,
        value: lease.to_string().into(),
    };
    let elected = client
        .run(election.campaign(campaign(leases[0])))
        .expect("the only candidate is elected");

    let waiting = |name: &'static str| {
        let client = cluster.members[second_follower]
            .client()
            .with_timeout(2 * TIMEOUT);
        let lease = leases[1];
        let campaign = campaign(lease);
        thread::spawn(move || match name {
            "m" => {
                let mut service = LockClient::new(client.channel());
                client
                    .run(service.lock(lock_request(lease)))
                    .map(|acquired| acquired.key)
            }
            _ => {
                let mut service = ElectionClient::new(client.channel());
                let elected = client.run(service.campaign(campaign));
                elected.map(|elected| elected.leader.expect("a key").key)
            }
        })
    };
    let (locker, candidate) = (waiting("m"), waiting("e"));
    count(&client, "m/", 2);
    count(&client, "e/", 2);
    cluster.members[leader].kill();
    // A successful write shows that there is a new leader.
    let written = wait_for(TIMEOUT, || client.put("after", "it").ok());
    assert!(
        written.is_some(),
        "no leader again:\n{}",
        cluster.log_tails()
    );
    assert!(!locker.is_finished(), "two clients hold the lock");
    assert!(!candidate.is_finished(), "two lead");

    let unlock = UnlockRequest { key: acquired.key };
    client
        .run(service.unlock(unlock))
        .expect("the lock was held");
    let next = locker.join().expect("no panic").expect("its turn");
    assert_eq!(next, "m/2");
    // The elected candidate loses its lease.
    client.revoke(leases[0]).expect("the lease exists");
    let next = candidate.join().expect("no panic").expect("its turn");
    assert_eq!(next, "e/2");
    let name = LeaderRequest { name: "e".into() };
    let now = client.run(election.leader(name)).expect("a leader");
    assert_eq!(now.kv.expect("a leader").key, next);
    assert_ne!(elected.leader.expect("a key").key, next);
}

/// Takes the lock, and sends a second request for it over HTTP/1. `end` is the rest of that
/// request after its first header.
fn request_held_lock(server: &Server, method: &str, end: &[u8]) -> TcpStream {
    let client = server.client();
    let [holder, _] = [1, 2].map(|id| client.grant(600, id).unwrap().id);
    let mut locks = LockClient::new(client.channel());
    client.run(locks.lock(lock_request(holder))).unwrap();
    let mut socket = TcpStream::connect(server.endpoint().replace("http://", "")).unwrap();
    let head = format!("{method} /v3/lock/lock HTTP/1.1\r\nHost: a\r\n");
    socket.write_all(&[head.as_bytes(), end].concat()).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

const WAITER_JSON: &str = r#"{"name":"bQ==","lease":2}"#;

/// Goal: a late deletion cannot release the lock that a repeated call has acquired.
#[cfg(any(debug_assertions, feature = "failpoints"))]
#[test]
fn a_deadline_is_reported_after_the_deletion_of_the_key() {
    let (_permit, home) = (
        crate::support::permit::Permit::take(1),
        tempfile::tempdir().unwrap(),
    );
    let member = super::failpoints::FailpointMember::cluster(1, home.path(), &[]).remove(0);
    let length = WAITER_JSON.len();
    let end = format!(
        "Grpc-Timeout: 2S\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{WAITER_JSON}"
    );
    let mut socket = request_held_lock(&member.server, "POST", end.as_bytes());
    let client = member.client();
    count(&client, "m/", 2);
    member.set("walBeforeSync", "sleep(500)");
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 504"), "{response}");
    assert_eq!(client.prefix("m/", true).unwrap().count, 1);
}

/// Goal: the call of a WebSocket runs while its pongs wait for a client that does not read.
/// Method: only a call that runs ends its watch when the lock is free.
#[test]
fn unread_pongs_do_not_suspend_a_call() {
    let server = Server::single(&[]);
    let upgrade = b"Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
        Sec-WebSocket-Key: a2V5\r\n\r\n";
    let mut socket = request_held_lock(&server, "GET", upgrade);
    socket.read_exact(&mut [0]).unwrap();
    let frame =
        |kind: u8, data: &[u8]| [&[kind, 0x80 | data.len() as u8, 0, 0, 0, 0], data].concat();
    socket
        .write_all(&frame(0x81, WAITER_JSON.as_bytes()))
        .unwrap();
    let client = server.client();
    count(&client, "m/", 2);
    socket
        .set_write_timeout(Some(Duration::from_millis(500)))
        .unwrap();
    let pings = frame(0x89, &[0; 125]).repeat(1_000);
    assert!((0..1_000).any(|_| socket.write_all(&pings).is_err()));
    let watches = || server.metric("etcd_debugging_mvcc_watcher_total");
    assert_eq!(watches(), 1);
    client.revoke(1).unwrap();
    assert!(wait_for(TIMEOUT, || (watches() == 0).then_some(())).is_some());
}
