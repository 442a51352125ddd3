//! Responses of a cluster of three members to requests at the wrong member, and after the loss of
//! the quorum.

use std::{
    net::TcpStream,
    time::{Duration, Instant},
};

use fated::pb::{
    etcdserverpb::{MemberListRequest, MoveLeaderRequest, PutRequest, RangeRequest, StatusRequest},
    v3electionpb::LeaderRequest,
};
use fated_core::kernel::limits;
use tokio::{task::JoinSet, time::timeout};
use tonic::{Code, Request, Status};

use super::{
    server::{Client, MemberPlan, Server, code_and_text},
    watches::{Stream, create_request},
};
use crate::support::{TIMEOUT, eventually, server::http_get};

fn with_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let value = "true".parse().expect("plain text");
    request.metadata_mut().insert("hasleader", value);
    request
}

fn range(serializable: bool) -> RangeRequest {
    RangeRequest {
        key: "started".into(),
        serializable,
        ..Default::default()
    }
}

fn timed_out(status: &Status) -> bool {
    let text = status.message();
    status.code() == Code::Unavailable && text.starts_with("etcdserver: request timed out")
}

/// Starts the first `count` members of a cluster of three.
fn spawn_members(count: usize, flag: &'static str) -> Vec<Server> {
    let plans = MemberPlan::for_cluster(3).into_iter().take(count);
    let spawn = |mut plan: MemberPlan| {
        plan.flags.push(flag);
        Server::spawn(&plan)
    };
    plans.map(spawn).collect()
}

/// Returns the index of the leader according to its own status, and all member ids.
async fn leader_of(servers: &[Server]) -> (usize, Vec<u64>) {
    let started_at = Instant::now();
    loop {
        let mut ids = Vec::new();
        let mut leader_index = None;
        for (at, server) in servers.iter().enumerate() {
            let mut client = server.connect().await;
            let status = client.maintenance.status(StatusRequest {}).await;
            let status = status.expect("a status").into_inner();
            let id = status.header.expect("a header").member_id;
            if status.leader == id {
                leader_index = Some(at);
            }
            ids.push(id);
        }
        if let Some(leader_index) = leader_index {
            return (leader_index, ids);
        }
        assert!(started_at.elapsed() < TIMEOUT, "nobody leads");
    }
}

/// Goal: the large requests of one connection leave room for those of another. Method: without a
/// quorum, a client sends reads that need no response permit, until one of them is refused.
#[tokio::test]
async fn one_connection_does_not_fill_the_budget_of_large_requests() {
    const KEY_BYTES: usize = 60_000;
    let mut servers = spawn_members(3, "--election-timeout=3000");
    servers[0].wait_ready().await;
    let (greedy, mut other) = (servers[0].connect().await, servers[0].connect().await);
    // A new member may complete a put before it serves local reads.
    other.kv.range(range(true)).await.expect("it serves");
    servers[1..].iter_mut().for_each(Server::kill);
    let count = RangeRequest {
        key: vec![b'k'; KEY_BYTES].into(),
        count_only: true,
        ..Default::default()
    };
    let mut calls = JoinSet::new();
    for _ in 0..limits::PROPOSAL_BYTES_MAX / KEY_BYTES * 5 / 4 {
        let (mut kv, count) = (greedy.kv.clone(), count.clone());
        calls.spawn(async move { kv.range(count).await });
        // Otherwise the client would interleave the frames of all requests.
        tokio::task::yield_now().await;
    }
    let first = timeout(TIMEOUT, calls.join_next()).await.expect("in time");
    let ended = first.unwrap().unwrap().expect_err("there is no quorum");
    // On a slow machine, the first calls end before the last ones arrive.
    assert!(
        ended.code() == Code::ResourceExhausted || timed_out(&ended),
        "{ended}"
    );
    let local = RangeRequest {
        serializable: true,
        ..count
    };
    other.kv.range(local).await.expect("the budget has room");
}

/// Goal: followers, and a member without a quorum, return the exact errors. Method: sends leader
/// requests to a follower of three members, kills the other two, and sends requests to the
/// remaining one.
#[tokio::test]
async fn errors_without_leader_or_quorum_are_exact() {
    // Long enough for the leader to stay on a busy machine. The test waits for five such timeouts.
    let mut servers = spawn_members(3, "--election-timeout=3000");
    for server in &servers {
        server.wait_ready().await;
    }
    let (leader_index, ids) = leader_of(&servers).await;
    let follows = (leader_index + 1) % 3;
    let mut client = servers[follows].connect().await;
    for target_id in [ids[follows], ids[leader_index], 0, 12345] {
        let request = MoveLeaderRequest { target_id };
        let refused = client.maintenance.move_leader(request).await;
        let refused = code_and_text(&refused.expect_err("only the leader moves leadership"));
        let expected = (
            Code::FailedPrecondition,
            "etcdserver: not leader".to_owned(),
        );
        assert_eq!(refused, expected);
    }
    let mut leader = servers[leader_index].connect().await;
    let refused = leader
        .maintenance
        .move_leader(MoveLeaderRequest { target_id: 12345 })
        .await;
    let refused = code_and_text(&refused.expect_err("no member has this id"));
    assert_eq!(refused.1, "etcdserver: bad leader transferee");
    let response = client.kv.range(with_leader(range(false))).await;
    response.expect("there is a leader");

    let candidate = PutRequest {
        key: "election/1".into(),
        ..PutRequest::default()
    };
    client.kv.put(candidate).await.expect("there is a leader");
    let mut require_leader = open_watch(&client, true).await;
    let mut plain_watch = open_watch(&client, false).await;
    let requests = with_leader(tokio_stream::pending());
    let renewing = client.lease.lease_keep_alive(requests).await;
    let mut renewing = renewing.expect("there is a leader").into_inner();
    let name = "election".into();
    let observing = client.election.observe(with_leader(LeaderRequest { name }));
    let mut observing = observing.await.expect("there is a leader").into_inner();
    // As in etcd, the stream would end without an error if its first read failed.
    let elected = observing.message().await.expect("there is a leader");
    assert!(elected.is_some());
    for (at, server) in servers.iter_mut().enumerate() {
        if at != follows {
            server.kill();
        }
    }
    let ended = tokio::time::timeout(TIMEOUT, require_leader.message()).await;
    let ended = ended
        .expect("the watch is notified in time")
        .expect_err("and ends");
    let no_leader = (Code::Unavailable, "etcdserver: no leader".to_owned());
    assert_eq!(code_and_text(&ended), no_leader);
    let ended = tokio::time::timeout(TIMEOUT, renewing.message()).await;
    let ended = ended.expect("keep-alives end as watches do");
    assert_eq!(code_and_text(&ended.expect_err("no leader")), no_leader);
    let ended = tokio::time::timeout(TIMEOUT, observing.message()).await;
    let ended = ended.expect("an observer is notified too");
    assert_eq!(code_and_text(&ended.expect_err("no leader")), no_leader);

    let refused = client.kv.range(with_leader(range(true))).await;
    assert_eq!(code_and_text(&refused.expect_err("no leader")), no_leader);
    let refused = client
        .watch
        .watch(with_leader(tokio_stream::pending()))
        .await;
    let refused = match refused {
        Err(status) => status,
        Ok(stream) => stream.into_inner().message().await.expect_err("no leader"),
    };
    assert_eq!(code_and_text(&refused), no_leader);
    client
        .kv
        .range(range(true))
        .await
        .expect("a serializable read needs no quorum");
    let local = MemberListRequest {
        linearizable: false,
    };
    client
        .cluster
        .member_list(local)
        .await
        .expect("a local list needs no quorum");
    let status = client
        .maintenance
        .status(StatusRequest {})
        .await
        .expect("a status");
    let status = status.into_inner();
    assert_eq!(status.leader, 0);
    assert!(
        status.errors.contains(&"etcdserver: no leader".to_owned()),
        "{status:?}"
    );

    // The other requests wait for a leader until they time out. They run concurrently.
    let (mut reading, mut listing) = (client.clone(), client.clone());
    let lists = MemberListRequest { linearizable: true };
    let (put, read, list) = tokio::join!(
        client.put("late", "v"),
        reading.kv.range(range(false)),
        listing.cluster.member_list(lists),
    );
    for status in [
        put.expect_err("a put"),
        read.expect_err("a read"),
        list.expect_err("a list"),
    ] {
        assert!(timed_out(&status), "{status}");
    }
    let nothing = tokio::time::timeout(Duration::from_millis(1), plain_watch.message()).await;
    assert!(
        nothing.is_err(),
        "a watch that demands no leader stays: {nothing:?}"
    );
}

async fn open_watch(client: &Client, require_leader: bool) -> Stream {
    let mut stream = Stream::open_with(client, |metadata| {
        if require_leader {
            metadata.insert("hasleader", "true".parse().expect("plain text"));
        }
    });
    stream.create(create_request("watched")).await;
    assert!(stream.next().await.created);
    stream
}

/// Goal: the probes report that a new member is alive although its peers have not started, and that
/// it is not ready. Method: a probe that waited for a quorum would outlast the timeout of the test.
#[test]
fn a_member_is_alive_before_its_first_quorum() {
    let server = spawn_members(1, "--election-timeout=50000").remove(0);
    eventually("the member listens", || {
        TcpStream::connect(server.address()).ok()
    });
    for (path, status) in [
        ("/livez", "200 OK"),
        ("/health?serializable=true", "200 OK"),
        ("/health", "503 Service Unavailable"),
        ("/readyz/serializable_read", "200 OK"),
    ] {
        let response = http_get(&server.endpoint, path);
        let line = response.lines().next().expect("a status line");
        assert!(line.ends_with(status), "{path} answers {line}");
    }
}
