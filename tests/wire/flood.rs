//! Clients that request much data and never read it.
//!
//! Goal: other clients are not affected. A healthy watcher receives every event once and in order,
//! puts complete, and the server's memory for the blocked client is bounded. Method: each test has
//! one client that never reads and stays connected, and one healthy client. The memory is read from
//! /proc.

use bytes::Bytes;
use fated::pb::etcdserverpb::{
    PutRequest, RangeRequest, SnapshotRequest, TxnRequest, WatchCreateRequest,
    request_op::Request as Operation,
};

use super::{
    server::{Client, MemberPlan, Server},
    watches::{Stream, create_request},
};
use crate::support::TIMEOUT;

const MIB: u64 = 1024 * 1024;

/// Writes `rounds` values of this size to one key.
async fn write(client: &mut Client, key: &str, rounds: usize, bytes: usize) {
    for round in 0..rounds {
        let mut value = vec![b'x'; bytes];
        value[..8].copy_from_slice(&u64::try_from(round).expect("few").to_be_bytes());
        let request = PutRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: value.into(),
            ..Default::default()
        };

        client.kv.put(request).await.expect("a put");
    }
}

/// Reads the events of `rounds` writes. Each must occur once and in order.
async fn read(watch: &mut Stream, rounds: usize) {
    let mut expected = 0;
    while expected < u64::try_from(rounds).expect("few") {
        for event in watch.next().await.events {
            let value = event.kv.expect("a key").value;
            let round = u64::from_be_bytes(value[..8].try_into().expect("eight bytes"));
            assert_eq!(round, expected, "an event is missing, or came twice");
            expected += 1;
        }
    }
}

async fn healthy_watch(server: &Server, key: &str) -> Stream {
    let mut stream = Stream::open(&server.connect().await);
    stream.create(create_request(key)).await;
    assert!(stream.next().await.created);
    stream
}

/// Writes and watches while other clients block, and asserts that all events arrive.
/// `growth_max` limits the memory that the process may use in addition to `before`.
async fn assert_others_unaffected(server: &mut Server, key: &str, before: u64, growth_max: u64) {
    const ROUNDS: usize = 150;
    let mut healthy = healthy_watch(server, key).await;
    let mut client = server.connect().await;
    let work = async {
        tokio::join!(
            write(&mut client, key, ROUNDS, 4096),
            read(&mut healthy, ROUNDS)
        )
    };
    let done = tokio::time::timeout(TIMEOUT, work).await;
    done.expect("the healthy watcher gets everything in time");
    let growth = server.memory_bytes().saturating_sub(before);
    println!("{key}:  {} MiB more", growth / MIB);

    assert!(growth < growth_max, "{} MiB more", growth / MIB);
    server.assert_healthy(key).await;
}

/// One stream with ten thousand watches of the written key that is never read. Each write would
/// cause ten thousand responses of 4 KiB, which is 40 MiB, and 6 GiB in total. The flow-control
/// window of the stream stops that.
#[tokio::test]
async fn ten_thousand_silent_watches_on_one_stream() {
    let mut server = Server::start_own().await;
    let before = server.memory_bytes();
    let mut silent = Stream::open(&server.connect().await);
    for _ in 0..10_000 {
        silent.create(create_request("flood/one")).await;
    }
    assert_others_unaffected(&mut server, "flood/one", before, 256 * MIB).await;
    // The stream is still open, and all its watches were created.
    let mut created = 0;
    while created < 10_000 {
        created += usize::from(silent.next().await.created);
    }
}

/// A thousand streams with one watch each. Streams share the values, so each one may hold only a
/// few hundred bytes per event and what HTTP/2 has already buffered.
#[tokio::test]
async fn a_thousand_silent_streams() {
    let mut server = Server::start_own().await;
    let before = server.memory_bytes();
    let client = server.connect().await;
    let mut silent = Vec::new();
    for _ in 0..1000 {
        let stream = Stream::open(&client);
        stream.create(create_request("flood/many")).await;
        silent.push(stream);
        tokio::task::yield_now().await;
    }
    assert_others_unaffected(&mut server, "flood/many", before, 512 * MIB).await;
    assert_eq!(silent.len(), 1000);
}

/// Five thousand streams on one connection without any request.
#[tokio::test]
async fn five_thousand_idle_streams() {
    let mut server = Server::start_own().await;
    let before = server.memory_bytes();
    let client = server.connect().await;
    let mut silent = Vec::new();
    for _ in 0..5000 {
        silent.push(Stream::open(&client));
        tokio::task::yield_now().await;
    }
    assert_others_unaffected(&mut server, "flood/idle", before, 256 * MIB).await;
    assert_eq!(silent.len(), 5000);
}

/// Ten downloads of 50 MiB that are started and never read. Each may buffer a few chunks.
#[tokio::test]
async fn ten_silent_downloads() {
    let mut server = Server::start_own().await;
    let mut client = server.connect().await;
    for batch in 0..50 {
        let put = |at| PutRequest {
            key: format!("bulk/{batch:02}{at:02}").into(),
            value: vec![b'x'; 64 * 1024].into(),
            ..Default::default()
        };
        let request = TxnRequest {
            success: (0..16)
                .map(|at| Operation::RequestPut(put(at)).into())
                .collect(),
            ..Default::default()
        };
        client.kv.txn(request).await.expect("the puts");
    }
    let before = server.memory_bytes();
    let mut ranges = Vec::new();
    let mut snapshots = Vec::new();
    for _ in 0..5 {
        let mut client = server.connect().await;
        let request = RangeRequest {
            key: "bulk/".into(),
            range_end: "bulk0".into(),
            ..Default::default()
        };
        ranges.push(client.kv.range_stream(request).await.expect("a stream"));
        let snapshot = client.maintenance.snapshot(SnapshotRequest {}).await;
        snapshots.push(snapshot.expect("a stream"));
    }
    assert_others_unaffected(&mut server, "flood/bulk", before, 160 * MIB).await;
    // One of the clients then reads everything without loss.
    let mut late = ranges.remove(0).into_inner();
    let mut keys = 0;
    while let Some(chunk) = late.message().await.expect("no error") {
        keys += chunk.range_response.expect("a range").kvs.len();
    }
    assert_eq!(keys, 800);
    let mut snapshot = snapshots.remove(0).into_inner();
    let mut bytes = 0;
    while let Some(part) = snapshot.message().await.expect("no error") {
        bytes += part.blob.len();
    }
    assert!(bytes > 50_000_000, "{bytes}");
}

/// Opens as many connections as the process may have open files. The member reserves files for its
/// log and its store, and serves further clients after others have disconnected.
#[tokio::test]
async fn idle_connections_do_not_exhaust_files() {
    let mut plan = MemberPlan::for_cluster(1).remove(0);
    plan.files_max = Some(200);
    let mut server = Server::spawn(&plan);
    server.wait_ready().await;
    let mut client = server.connect().await;
    let mut idle = Vec::new();
    // Some are accepted, and the others wait in the listen queue.
    for _ in 0..200 {
        let socket = tokio::net::TcpStream::connect(server.address()).await;
        idle.push(socket.expect("the kernel accepts the connection"));
    }
    // Enough data for several log segments and commits of the store.
    write(&mut client, "flood/files", 300, 100_000).await;
    drop(idle);
    server.assert_healthy("idle connections").await;
}

/// A client that repeatedly opens watches and disconnects must not cause a memory leak.
#[tokio::test]
async fn repeated_watches_do_not_leak_memory() {
    let mut server = Server::start_own().await;
    let before = server.memory_bytes();
    for _ in 0..20 {
        let client = server.connect().await;
        let mut streams = Vec::new();
        for _ in 0..50 {
            let mut stream = Stream::open(&client);
            for _ in 0..20 {
                let prefix = WatchCreateRequest {
                    range_end: "\0".into(),
                    ..create_request("a")
                };
                stream.create(prefix).await;
            }
            assert!(stream.next().await.created);
            streams.push(stream);
        }
    }
    assert_others_unaffected(&mut server, "flood/gone", before, 128 * MIB).await;
}
