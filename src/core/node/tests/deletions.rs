//! Tests of the other work of a member while it applies a large deletion in slices.

use super::*;
use crate::{
    kernel::RangeChunk,
    node::mail::{ConsensusInput, Mail},
    raft::SnapshotMeta,
};

const KEYS: i64 = 5_000;

impl TestCluster {
    fn is_deleting(&self, at: usize) -> bool {
        let node = self.members[at].node.as_ref().unwrap();
        node.machine().has_unfinished_entry()
    }

    /// Writes `KEYS` keys with lease 7, and runs until `at` has begun to apply the request.
    fn begin_deletion(&mut self, at: usize, request: Request) -> CallId {
        self.run_until("ready", Self::all_ready);
        let grant = rpc::LeaseGrantRequest { id: 7, ttl: 60 };
        self.call(at, Request::LeaseGrant(grant)).unwrap();
        // All puts share one step, because the check after each step visits every pending call.
        let puts = (0..KEYS).map(|number| {
            self.calls += 1;
            let put = put(&format!("k{number:04}"), "v");
            Event::Call {
                call: CallId::new(self.calls),
                credentials: Credentials::default(),
                request: Request::Put(rpc::PutRequest { lease: 7, ..put }),
            }
        });
        let puts = Vec::from_iter(puts);
        self.step(at, puts);
        let last = CallId::new(self.calls);
        self.run_until("the puts", |world| world.replies.contains_key(&last));
        let call = self.send(at, request);
        self.run_until("the first slice", |world| world.is_deleting(at));
        call
    }

    fn is_paused(&self) -> bool {
        self.members[0].node.as_ref().unwrap().applier.is_paused()
    }

    /// Sends writes whose results take ten steps, and runs until the first member has paused.
    fn begin_large_results(&mut self) {
        use rpc::request_op::Request::{RequestPut, RequestRange};

        self.run_until("ready", Self::all_ready);
        self.put(0, "k", &"v".repeat(1 << 20)).unwrap();
        let read = RequestRange(rpc::RangeRequest {
            key: "k".into(),
            ..Default::default()
        });
        let operations = [read, RequestPut(put("other", "v"))].map(Some);
        let txn = rpc::TxnRequest {
            success: operations.map(|request| rpc::RequestOp { request }).into(),
            ..Default::default()
        };
        self.send_burst(&Request::Txn(txn));
        self.run_until("the pause", Self::is_paused);
    }
}

fn delete_all() -> Request {
    Request::DeleteRange(rpc::DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: false,
    })
}

fn count() -> Request {
    Request::Range(rpc::RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        serializable: true,
        count_only: true,
        ..Default::default()
    })
}

/// Goal: no read sees a part of a deletion, and a kill within it loses nothing.
#[test]
fn a_deletion_is_atomic_for_reads_and_restarts() {
    let revoke = Request::LeaseRevoke(rpc::LeaseRevokeRequest { id: 7 });
    for request in [delete_all(), revoke] {
        for is_killed in [false, true] {
            let mut world = TestCluster::new(1, NodeConfig::default());
            let call = world.begin_deletion(0, request.clone());
            let status = world.call(0, Request::Status(Default::default()));
            assert!(status.is_ok() && world.is_deleting(0));
            if is_killed {
                world.kill(0);
                world.boot(0);
                world.run_until("ready", TestCluster::all_ready);
            }
            let counted = world.call(0, count());
            assert!(matches!(counted, Ok(Response::Range(it)) if it.count == 0));
            assert_eq!(
                world.replies.get(&call).is_some_and(Result::is_ok),
                !is_killed
            );
        }
    }
}

/// Goal: many small operations take several steps, in many transactions and in a single one.
#[test]
fn many_operations_are_applied_in_slices() {
    use rpc::request_op::Request::{RequestPut, RequestTxn};

    let txn_of = |operations: Vec<_>| rpc::TxnRequest {
        success: Vec::from_iter(
            operations
                .into_iter()
                .map(|it| rpc::RequestOp { request: it }),
        ),
        ..Default::default()
    };
    let puts = |prefix: usize, count: usize| {
        let keys = (0..count).map(|number| format!("k{prefix}/{number}"));
        txn_of(keys.map(|key| Some(RequestPut(put(&key, "v")))).collect())
    };
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.send_burst(&Request::Txn(puts(0, 128)));
    world.run_until("the pause", TestCluster::is_paused);
    assert!(!world.is_deleting(0));
    world.run_for(SECOND);
    let nested = (0..64).map(|prefix| Some(RequestTxn(puts(prefix, 64))));
    world.send(0, Request::Txn(txn_of(nested.collect())));
    world.run_until("the first slice", |world| world.is_deleting(0));
    let counted = world.call(0, count());
    assert!(matches!(counted, Ok(Response::Range(it)) if it.count == 64 * 64 + 64));
}

/// Goal: a deletion of a few long keys takes several steps.
#[test]
fn long_keys_are_deleted_in_slices() {
    let revoke = Request::LeaseRevoke(rpc::LeaseRevokeRequest { id: 7 });
    for request in [delete_all(), revoke] {
        let mut world = TestCluster::new(1, NodeConfig::default());
        world.run_until("ready", TestCluster::all_ready);
        let grant = rpc::LeaseGrantRequest { id: 7, ttl: 60 };
        world.call(0, Request::LeaseGrant(grant)).unwrap();
        for number in 0..5 {
            let put = put(&format!("k{number}{}", "x".repeat(1 << 20)), "v");
            let put = Request::Put(rpc::PutRequest { lease: 7, ..put });
            world.call(0, put).unwrap();
        }
        world.send(0, request);
        world.run_until("the first slice", |world| world.is_deleting(0));
        let counted = world.call(0, count());
        assert!(matches!(counted, Ok(Response::Range(it)) if it.count == 0));
    }
}

/// Goal: a single member that stops during a deletion without a caller first commits the write that
/// it has applied together with the first slice.
#[test]
fn a_stop_during_a_deletion_commits_the_store() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    let first_keys = rpc::DeleteRangeRequest {
        key: "k".into(),
        range_end: "k2".into(),
        prev_kv: false,
    };
    world.begin_deletion(0, Request::DeleteRange(first_keys));
    world.run_for(SECOND);
    let (write, call) = (CallId::new(1 << 20), CallId::new(1 << 21));
    let requests = [(write, Request::Put(put("a", "v"))), (call, delete_all())];
    let events = requests.map(|(call, request)| Event::Call {
        call,
        credentials: Credentials::default(),
        request,
    });
    world.step(0, Vec::from(events));
    world.run_until("the first slice", |world| world.is_deleting(0));
    assert!(world.replies[&write].is_ok());
    let node = world.members[0].node.as_ref().unwrap();
    let applied = node.machine().applied_index();
    let terminate = Event::Signal(Signal::Terminate);
    world.step(0, vec![Event::Cancel { call }, terminate]);
    world.now += SECOND / 50;
    world.run_until("the stop", |world| world.members[0].stopped.is_some());
    let backend = world.members[0].disk.backend.clone();
    let stored = crate::apply::StateMachine::load(backend, 1).unwrap();
    assert!(stored.applied_index() >= applied);
}

/// Goal: the requests of cancelled reads do not pile up behind a deletion.
#[test]
fn a_cancelled_read_leaves_during_a_deletion() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.begin_deletion(0, delete_all());
    let key = Bytes::from(vec![1; 100_000]);
    let range = rpc::RangeRequest {
        key: key.clone(),
        serializable: true,
        ..Default::default()
    };
    let call = world.send(0, Request::Range(range));
    world.schedule(0, 1_000, Event::Cancel { call });
    world.run_until("the cancellation", |_| key.is_unique());
    assert!(world.is_deleting(0));
}

/// Goal: the limit on unapplied entries covers those that wait for a deletion.
#[test]
fn entries_behind_a_deletion_count_as_unapplied() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.begin_deletion(0, delete_all());
    let load = |world: &TestCluster| world.members[0].node.as_ref().unwrap().inflight_load();
    assert_eq!(load(&world).apply_gap, 1);
    let call = world.send(0, Request::Put(put("later", "v")));
    world.run_until("the commit", |world| load(world).apply_gap == 2);
    assert!(world.is_deleting(0));
    world.run_until("the put", |world| world.replies.contains_key(&call));
    assert_eq!(load(&world).apply_gap, 0);
}

/// Goal: a deletion that delays all renewals lets no lease expire.
#[test]
fn no_lease_expires_during_a_long_deletion() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.begin_deletion(0, delete_all());
    let expired = |world: &TestCluster| world.members[0].node.as_ref().unwrap().leases.expired();
    world.now += 61_000_000_000;
    world.run_until("the last slice", |world| !world.is_deleting(0));
    // The lease keeps the time that it had when the deletion began.
    world.run_for(40 * SECOND);
    assert_eq!(expired(&world), 0);
    world.run_until("the expiry", |world| expired(world) == 1);
}

/// Goal: a renewal that arrives in time succeeds, although a deletion delays it past the deadline.
#[test]
fn a_renewal_behind_a_long_deletion_succeeds() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let grant = rpc::LeaseGrantRequest { id: 9, ttl: 2 };
    world.call(0, Request::LeaseGrant(grant)).unwrap();
    world.begin_deletion(0, delete_all());
    let renewal = rpc::LeaseKeepAliveRequest { id: 9 };
    let call = world.send(0, Request::LeaseKeepAlive(renewal));
    world.run_for(1_000);
    assert!(world.is_deleting(0));
    world.now += 3 * SECOND;
    world.run_until("the renewal", |world| world.replies.contains_key(&call));
    match world.replies.remove(&call) {
        Some(Ok(Response::LeaseKeepAlive(response))) => assert_eq!(response.ttl, 2),
        other => panic!("a renewal answers {other:?}"),
    }
}

/// Goal: held entries delay an expiry, because a stream sends its renewals one by one. The delay
/// ends although the entries still wait.
#[test]
fn a_pause_between_entries_delays_an_expiry_for_a_limited_time() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let grant = rpc::LeaseGrantRequest { id: 9, ttl: 2 };
    world.call(0, Request::LeaseGrant(grant)).unwrap();
    world.begin_large_results();
    let until = Instant::from_nanos(world.now + 20 * SECOND);
    let node = world.members[0].node.as_mut().unwrap();
    node.delay_responses(until);
    let expired = |world: &TestCluster| world.members[0].node.as_ref().unwrap().leases.expired();
    world.run_for(8 * SECOND);
    assert_eq!(expired(&world), 0);
    world.run_for(2 * SECOND);
    assert_eq!(expired(&world), 1);
    assert!(world.is_paused());
}

/// Goal: the hashes of a large member list count for the work of a step.
#[test]
fn lease_grants_pause_beside_long_peer_urls() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let update = rpc::MemberUpdateRequest {
        id: world.members[0].id.get(),
        peer_ur_ls: vec![format!("unix://{}", "a".repeat(1 << 20))],
    };
    world.call(0, Request::MemberUpdate(update)).unwrap();
    for id in 1..=12 {
        let grant = rpc::LeaseGrantRequest { id, ttl: 60 };
        world.send(0, Request::LeaseGrant(grant));
    }
    world.run_until("a pause", TestCluster::is_paused);
}

/// Goal: queued reads do not wait for the end of a pause that further writes can extend forever.
#[test]
fn queued_reads_are_served_between_entries() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.begin_large_results();
    let long = rpc::RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        revision: 1,
        serializable: true,
        ..Default::default()
    };
    let [_, queued] = [(); 2].map(|()| world.send(0, Request::Range(long.clone())));
    world.run_until("the read", |world| world.replies.contains_key(&queued));
    assert!(world.is_paused());
}

/// Goal: the result of a read worker waits for an unfinished entry, but not for held entries.
#[test]
fn workers_complete_reads_between_entries() {
    let chunk = Request::RangeChunk(RangeChunk {
        request: rpc::RangeRequest {
            key: "a".into(),
            range_end: "l".into(),
            serializable: true,
            ..Default::default()
        },
        // The workers read all chunks but the first.
        after: Some("a".into()),
        keys_max: 10,
    });
    let receive_chunk = |world: &mut TestCluster, call: CallId| {
        world.run_until("the chunk", |world| world.replies.contains_key(&call));
        let reply = &world.replies[&call];
        assert!(matches!(reply, Ok(Response::RangeChunk(it)) if it.response.kvs.len() == 1));
    };

    let mut world = TestCluster::new(1, NodeConfig::default());
    world.begin_large_results();
    let call = world.send(0, chunk.clone());
    receive_chunk(&mut world, call);
    assert!(world.is_paused());

    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.put(0, "k", "v").unwrap();
    let call = world.send_and_hold(0, chunk);
    world.begin_deletion(0, delete_all());
    assert_eq!(world.release_reads(), 0);
    receive_chunk(&mut world, call);
    assert!(!world.is_deleting(0));
}

/// Goal: raft sees a snapshot only after the entries that it has released are applied.
#[test]
fn a_received_snapshot_waits_for_the_deletion() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.begin_deletion(0, delete_all());
    let node = world.members[0].node.as_mut().unwrap();
    let restore = Mail::Consensus(ConsensusInput::Restore {
        snapshot: crate::kernel::SnapshotId::new(1),
        meta: SnapshotMeta::default(),
        from: id_of(1),
        term: crate::kernel::Term::new(9),
    });
    let now = Instant::from_nanos(world.now);
    let outbox = Outbox::of(now, |cx| node.deliver(restore, cx));
    assert!(!node.machine().has_unfinished_entry());
    let last = outbox.mail.back();
    assert!(matches!(
        last,
        Some(Mail::Consensus(ConsensusInput::Restore { .. }))
    ));
}

/// Goal: a snapshot for a member has the position that its chunks name, although a further batch is
/// committed before it is pinned. The receiver would abort otherwise.
#[test]
fn a_snapshot_behind_a_deletion_has_its_own_position() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.begin_deletion(0, delete_all());
    let node = world.members[0].node.as_mut().unwrap();
    let (peer, term) = (id_of(1), node.raft().term());
    let wanted = Mail::Snapshots(SnapshotsInput::Wanted { peer, term });
    node.outbox.mail.push_back(wanted);
    world.send(0, Request::Put(put("later", "v")));
    let load = |world: &TestCluster| world.members[0].node.as_ref().unwrap().inflight_load();
    world.run_until("the commit", |world| load(world).apply_gap == 2);
    let backup = world.send(0, Request::SnapshotOpen);
    world.run_until("the backup", |world| world.replies.contains_key(&backup));

    let read = DiskOp::SnapshotRead {
        id: crate::kernel::SnapshotId::new(1),
        cursor: None,
        bytes_max: usize::MAX,
    };
    let Ok(DiskOutcome::SnapshotChunk { data, next: None }) = world.disk(0, &read) else {
        panic!("the snapshot is not pinned");
    };
    let mut decoder = crate::backend::stream::Decoder::new();
    decoder.push(&data).unwrap();
    decoder.take();
    let pinned = decoder.finish().unwrap().consistent.index.to_string();
    let mut lines = world.logs.iter().map(|(_, line)| line);
    let line = lines.find(|line| line.message == "sending database snapshot");
    assert_eq!(line.unwrap().fields[1], ("snapshot-index", pinned));
}
