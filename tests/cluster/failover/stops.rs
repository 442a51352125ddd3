//! Calls and streams during orderly stops and transfers of the leadership.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::{Duration, Instant},
};

use fated::pb::{
    etcdserverpb::{LeaseKeepAliveRequest, lease_client::LeaseClient},
    v3electionpb::CampaignRequest,
    v3lockpb::LockRequest,
};
use fated_client::ClientOptions;
use tokio::runtime::{Builder, Runtime};
use tokio_stream::StreamExt;
use tonic::Code;

use super::{
    super::proxied::ProxyProcess,
    writers::{SLOW_ELECTIONS, TIMEOUT, Writers, await_resends, counted_put},
};
use crate::support::{Cluster, Server, eventually, wait_for};

/// Returns a client of all members that is connected to the one at index `first`.
fn connect(cluster: &Cluster, first: usize) -> (Runtime, fated_client::Client) {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let mut endpoints = cluster.endpoints();
    endpoints.rotate_left(first);
    let options = ClientOptions::new(endpoints);
    let client = runtime.block_on(fated_client::Client::connect(&options));
    (runtime, client.unwrap())
}

/// Goal: fated's client and the gRPC proxy leave a stopping member without a failed call.
#[test]
fn a_rolling_restart_fails_no_call() {
    let mut cluster = Cluster::builder(3).flag(SLOW_ELECTIONS).start();
    let leader = await_resends(&cluster.members);
    let proxy = ProxyProcess::start("grpc-proxy", &cluster, &[]);
    let mut writers = Writers::default();
    writers.spawn_all_kinds(|| proxy.client());
    for first in 0..3 {
        let (runtime, client) = connect(&cluster, first);
        writers.spawn(move |key, number| {
            let response = runtime.block_on(client.call(counted_put(key))).unwrap();
            assert_eq!(response.prev_kv.map_or(0, |kv| kv.version), number);
        });
    }
    for step in 0..3 {
        writers.await_progress();
        let member = &mut cluster.members[(leader + step) % 3];
        assert!(member.terminate(TIMEOUT).success());
        member.start();
        await_resends(&cluster.members);
    }
    writers.finish();
}

/// Goal: `MoveLeader` fails no call at the old leader, the new one or the third member.
#[test]
fn moving_the_leader_fails_no_call() {
    let cluster = Cluster::builder(3).flag(SLOW_ELECTIONS).start();
    let leader = await_resends(&cluster.members);
    let clients = cluster.clients();
    let mut writers = Writers::default();
    for member in &cluster.members {
        writers.spawn_all_kinds(|| member.client());
    }
    for from in leader..leader + 3 {
        writers.await_progress();
        let target = clients[(from + 1) % 3].status().unwrap().header.unwrap();
        clients[from % 3].move_leader(target.member_id).unwrap();
    }
    writers.finish();
}

/// Goal: calls that wait for a lock or an election at a stopping member keep their keys, and
/// continue at another member with their places in the queue.
#[test]
fn waits_keep_their_keys_when_the_member_stops() {
    let mut cluster = Cluster::builder(3).flag(SLOW_ELECTIONS).start();
    let leader = await_resends(&cluster.members);
    let observer = cluster.members[(leader + 1) % 3].client();
    let [holder, waiter] = [1, 2].map(|id| observer.grant(600, id).unwrap().id);
    let (runtime, client) = connect(&cluster, leader);
    let acquire = move |lease| {
        let lock = client.call(LockRequest {
            name: "q/lock".into(),
            lease,
        });
        let campaign = client.call(CampaignRequest {
            name: "q/election".into(),
            lease,
            value: "v".into(),
        });
        runtime
            .block_on(async { tokio::try_join!(lock, campaign) })
            .unwrap();
    };
    acquire(holder);
    let waiting = std::thread::spawn(move || acquire(waiter));
    let keys = || observer.prefix("q/", false).unwrap().kvs;
    let mut queued = wait_for(TIMEOUT, || Some(keys()).filter(|kvs| kvs.len() == 4)).unwrap();
    assert!(cluster.members[leader].terminate(TIMEOUT).success());
    assert_eq!(keys(), queued);
    assert!(!waiting.is_finished());
    observer.revoke(holder).unwrap();
    wait_for(TIMEOUT, || waiting.is_finished().then_some(())).expect("the waits end");
    waiting.join().unwrap();
    queued.retain(|kv| kv.lease == waiter);
    assert_eq!(keys(), queued);
}

/// Goal: a stop completes a request whose body is still arriving, and ends idle streams with a
/// status that clients retry.
#[test]
fn a_stop_completes_requests_and_ends_streams() {
    eventually(
        "the request ends within the time of a stop",
        stop_during_a_request,
    );
}

/// Returns `None` if a busy machine has delayed the request for longer than a stop waits.
fn stop_during_a_request() -> Option<()> {
    const CALLS_TIMEOUT: Duration = Duration::from_millis(700);
    let mut server = Server::single(&[]);
    let client = server.client();
    let mut watch = client.watch_prefix("idle", 0).unwrap();
    let id = client.grant(600, 0).unwrap().id;
    let requests = tokio_stream::once(LeaseKeepAliveRequest { id }).chain(tokio_stream::pending());
    let mut leases = LeaseClient::new(client.channel());
    let mut renewals = client.run(leases.lease_keep_alive(requests)).unwrap();
    client.block_on(renewals.message()).unwrap();

    let address = ("127.0.0.1", server.plan().client_port);
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let head = "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 14\r\n\r\n";
    socket.write_all(head.as_bytes()).unwrap();
    let signaled_at = Instant::now();
    server.signal("TERM");
    wait_for(TIMEOUT, || TcpStream::connect(address).err()).expect("the listener closes");
    let mut response = String::new();
    let sent = socket.write_all(br#"{"key":"YQ=="}"#);
    let read = sent.and_then(|()| socket.read_to_string(&mut response));
    if !response.starts_with("HTTP/1.1 200") && signaled_at.elapsed() >= CALLS_TIMEOUT {
        return None;
    }
    read.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert!(response.contains("Connection: close"), "{response}");

    let watch_end = watch.next(TIMEOUT).unwrap().unwrap_err();
    for status in [watch_end, client.block_on(renewals.message()).unwrap_err()] {
        assert_eq!(status.code(), Code::Unavailable);
        assert_eq!(status.message(), "etcdserver: server stopped");
    }
    assert!(server.wait_exit(TIMEOUT).success());
    Some(())
}
