//! Tests of the reads that workers run. The tests hold the operations back and run them later, so
//! that other work overtakes them.

use rpc::range_request::{SortOrder, SortTarget};

use super::*;
use crate::{
    kernel::{RangeChunk, ReadOp},
    mvcc::PartLimits,
};

mod catch_up;
mod compactions;
mod transactions;

const KEYS: usize = 20;

/// Returns a cluster with `KEYS` keys, in which a range of more than three keys is large.
fn filled(members: usize, config: NodeConfig) -> TestCluster {
    let range_part = PartLimits {
        keys_max: 3,
        bytes_max: 30,
    };
    let config = NodeConfig {
        range_first: range_part,
        range_part,
        ..config
    };
    let mut world = TestCluster::new(members, config);
    world.run_until("ready", TestCluster::all_ready);
    world.overwrite(0, "old");
    world
}

fn all_keys() -> rpc::RangeRequest {
    rpc::RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        serializable: true,
        ..Default::default()
    }
}

impl TestCluster {
    fn overwrite(&mut self, at: usize, value: &str) {
        for number in 0..KEYS {
            self.put(at, &format!("k{number:02}"), value).unwrap();
        }
    }

    fn state_machine(&self, at: usize) -> &crate::apply::StateMachine<Memory> {
        self.members[at].node.as_ref().unwrap().machine()
    }

    fn compact_all(&mut self, at: usize, physical: bool) {
        let revision = self.state_machine(at).store().revision();
        let compact = rpc::CompactionRequest { revision, physical };
        self.call(at, Request::Compact(compact)).unwrap();
    }

    /// Sends a request and runs until a worker would start to read.
    pub(super) fn send_and_hold(&mut self, at: usize, request: Request) -> CallId {
        self.held_reads = Some(Vec::new());
        let call = self.send(at, request);
        let is_held = |world: &Self| !world.held_reads.as_ref().unwrap().is_empty();
        self.run_until("a read", is_held);
        call
    }

    /// Runs the held reads, the last one first. Returns the number of those that fail.
    pub(super) fn release_reads(&mut self) -> usize {
        let mut failures = 0;
        for (at, ticket, op) in self.held_reads.take().unwrap().into_iter().rev() {
            let outcome = self.disk(at, &op);
            failures += usize::from(outcome.is_err());
            self.schedule(at, 1, Event::DiskDone { ticket, outcome });
        }
        failures
    }

    fn response(&mut self, call: CallId) -> Result<Response, ApiError> {
        self.run_until("a response", |world| world.replies.contains_key(&call));
        self.replies.remove(&call).unwrap().map(Response::joined)
    }
}

/// Goal: each kind of range equals the one read in a step at its start, although it begins with
/// uncommitted records and all keys are overwritten and compacted while it waits for a worker.
#[test]
fn a_range_keeps_its_revision() {
    let requests = [
        all_keys(),
        rpc::RangeRequest {
            limit: 7,
            keys_only: true,
            ..all_keys()
        },
        rpc::RangeRequest {
            // A smaller limit would be served from the index, in one step.
            limit: 17,
            sort_order: SortOrder::Descend as i32,
            sort_target: SortTarget::Mod as i32,
            ..all_keys()
        },
    ];
    for request in requests {
        let mut world = filled(1, NodeConfig::default());
        let expected = world.state_machine(0).range(&request).unwrap();
        let call = world.send_and_hold(0, Request::Range(request));
        let first = &world.held_reads.as_ref().unwrap()[0].2;
        assert!(matches!(first, DiskOp::Read { read } if read.has_uncommitted_records()));
        world.overwrite(0, "new");
        world.compact_all(0, false);
        world.run_for(SECOND);
        assert_eq!(world.release_reads(), 0);
        let Ok(Response::Range(mut response)) = world.response(call) else {
            panic!("the range has failed");
        };
        let revision = |range: &rpc::RangeResponse| range.header.unwrap().revision;
        assert_eq!(revision(&response), revision(&expected));
        response.header = expected.header;
        assert_eq!(response, expected);
        world.run_until("the compaction", |world| {
            !world.state_machine(0).store().compaction_running()
        });
    }
}

/// Goal: a page reports further keys exactly if there are any, in the step and at the workers.
#[test]
fn a_page_reports_further_keys() {
    let mut world = filled(1, NodeConfig::default());
    for limit in 1..=KEYS + 1 {
        let request = Request::Range(rpc::RangeRequest {
            limit: limit as i64,
            ..all_keys()
        });
        let call = world.send(0, request);
        let Ok(Response::Range(page)) = world.response(call) else {
            panic!("the range has failed");
        };
        assert_eq!((page.kvs.len(), page.more), (limit.min(KEYS), limit < KEYS));
    }
}

/// Goal: the last chunk of a stream has its records and the count of the whole range, even if its
/// revision is compacted while it is read.
#[test]
fn a_chunk_survives_a_compaction() {
    let mut world = filled(1, NodeConfig::default());
    let chunk = RangeChunk {
        request: all_keys(),
        after: Some("k04".into()),
        keys_max: 100,
    };
    let call = world.send_and_hold(0, Request::RangeChunk(chunk));
    world.overwrite(0, "new");
    world.compact_all(0, false);
    world.release_reads();
    let Ok(Response::RangeChunk(chunk)) = world.response(call) else {
        panic!("the chunk has failed");
    };
    let kvs = &chunk.response.kvs;
    assert!(chunk.last && kvs.iter().all(|kv| kv.value == "old"));
    assert_eq!((kvs.len(), chunk.response.count), (15, 20));
}

/// Goal: large records behind small ones do not enlarge a chunk without a limit.
#[test]
fn a_chunk_of_large_records_ends_early() {
    let mut world = filled(1, NodeConfig::default());
    world.overwrite(0, &"v".repeat(1 << 20));
    let (mut after, mut sizes) = (None, Vec::new());
    loop {
        let chunk = RangeChunk {
            request: all_keys(),
            after,
            keys_max: 10_000,
        };
        let Ok(Response::RangeChunk(chunk)) = world.call(0, Request::RangeChunk(chunk)) else {
            panic!("the chunk has failed");
        };
        sizes.push(chunk.response.kvs.len());
        if chunk.last {
            break;
        }
        after = Some(chunk.response.kvs.last().unwrap().key.clone());
    }
    assert!(sizes.iter().all(|size| *size <= 4), "{sizes:?}");
    assert_eq!(sizes.iter().sum::<usize>(), KEYS);
}

/// Goal: the first chunk has a limited size too, although its few keys would fit into the step.
#[test]
fn a_first_chunk_of_large_records_ends_early() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    for (bytes, keys) in [(1000, 10), (1 << 20, 1)] {
        world.overwrite(0, &"v".repeat(bytes));
        let chunk = RangeChunk {
            request: all_keys(),
            after: None,
            keys_max: 10,
        };
        let Ok(Response::RangeChunk(chunk)) = world.call(0, Request::RangeChunk(chunk)) else {
            panic!("the chunk has failed");
        };
        assert_eq!((chunk.response.kvs.len(), chunk.last), (keys, false));
    }
}

/// Goal: a cancelled range does not delay a compaction, and its failed reads are ignored.
#[test]
fn a_cancelled_range_releases_its_revision() {
    let mut world = filled(1, NodeConfig::default());
    world.run_for(SECOND);
    let call = world.send_and_hold(0, Request::Range(all_keys()));
    world.step(0, vec![Event::Cancel { call }]);
    world.overwrite(0, "new");
    world.compact_all(0, true);
    assert!(world.release_reads() > 0);
    world.run_for(SECOND);
    assert!(!world.replies.contains_key(&call));
    assert_eq!(world.get(0, "k00"), Some("new".into()));
}

/// Goal: a burst of reads that each visit all keys or leases does not make one step long, and does
/// not delay other reads.
#[test]
fn each_step_serves_one_long_read() {
    let mut world = filled(1, NodeConfig::default());
    for id in 1..1100 {
        let grant = rpc::LeaseGrantRequest { ttl: 600, id };
        world.send(0, Request::LeaseGrant(grant));
        let put = rpc::PutRequest {
            key: format!("k{id}").into(),
            lease: 1,
            ..Default::default()
        };
        world.call(0, Request::Put(put)).unwrap();
    }
    let count = |revision| {
        Request::Range(rpc::RangeRequest {
            revision,
            count_only: true,
            ..all_keys()
        })
    };
    let newest = rpc::RangeRequest {
        limit: 1,
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Mod.into(),
        ..all_keys()
    };
    let chunk = RangeChunk {
        request: rpc::RangeRequest {
            revision: 2,
            count_only: true,
            ..all_keys()
        },
        after: None,
        keys_max: 1,
    };
    for request in [
        count(2),
        Request::RangeChunk(chunk),
        Request::Range(newest),
        Request::LeaseLeases(rpc::LeaseLeasesRequest {}),
        Request::LeaseTimeToLive(rpc::LeaseTimeToLiveRequest { id: 1, keys: true }),
    ] {
        world.run_for(SECOND);
        world.replies.clear();
        let requests = std::iter::repeat_n(request, 10).chain([count(0)]);
        let calls = (1 << 40..).zip(requests).map(|(id, request)| Event::Call {
            call: CallId::new(id),
            credentials: Credentials::default(),
            request,
        });
        world.step(0, calls.collect());
        let call = CallId::new((1 << 40) + 9);
        world.step(0, vec![Event::Cancel { call }]);
        assert!(world.replies.contains_key(&call.next()) && world.replies.len() <= 3);
        while world.replies.len() < 10 {
            let before = world.replies.len();
            world.advance();
            assert!(world.replies.len() <= before + 1);
        }
        world.run_for(SECOND);
        assert!(world.replies.values().all(Result::is_ok) && !world.replies.contains_key(&call));
    }
}

/// Goal: a burst of small requests for a large value builds only a few responses in each step.
#[test]
fn each_step_returns_a_limited_size() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.put(0, "k", &"v".repeat(1 << 20)).unwrap();
    let key = rpc::RangeRequest {
        key: "k".into(),
        ..Default::default()
    };
    let op = |request| rpc::RequestOp {
        request: Some(request),
    };
    let read = rpc::TxnRequest {
        success: vec![op(rpc::request_op::Request::RequestRange(key.clone()))],
        ..Default::default()
    };
    let put = rpc::request_op::Request::RequestPut(rpc::PutRequest {
        key: "other".into(),
        ..Default::default()
    });
    let write = rpc::TxnRequest {
        failure: vec![op(put)],
        ..read.clone()
    };
    let [key, list] = [key, all_keys()].map(Request::Range);
    for request in [key, list, Request::Txn(read), Request::Txn(write)] {
        world.run_burst(&request);
        let size = |reply: &Result<Response, _>| reply.as_ref().map_or(0, Response::payload_bytes);
        assert!(world.replies.values().all(|reply| size(reply) > 1 << 20));
    }
}

/// Goal: while the host has a backlog of responses, reads wait. Writes, health checks and
/// logins do not.
#[test]
fn the_host_can_delay_reads() {
    let mut world = filled(1, NodeConfig::default());
    let until = Instant::ZERO.after(std::time::Duration::from_nanos(world.now + SECOND));
    let node = world.members[0].node.as_mut().unwrap();
    node.delay_responses(until);
    let read = world.send(0, Request::Range(all_keys()));
    world.put(0, "other", "v").unwrap();
    assert_eq!(world.get(0, "health"), None);
    let probe = rpc::RangeRequest {
        key: "other".into(),
        keys_only: true,
        ..Default::default()
    };
    world.call(0, Request::Range(probe)).unwrap();
    let user = "user".to_owned();
    let password = crate::kernel::AuthRequest::Password { user };
    let _ = world.call(0, Request::Auth(password));
    world.run_for(SECOND / 2);
    assert!(!world.replies.contains_key(&read));
    world.run_for(SECOND / 2 + 1000);
    assert!(world.replies[&read].is_ok());
}

/// Goal: a member that catches up does not serve the ranges whose clients have given up.
#[test]
fn a_cancelled_range_stops_waiting_for_its_index() {
    // The first cancellation arrives before the barrier is confirmed, and the second one later.
    for cancel_after in [None, Some(1_000), Some(SECOND / 4)] {
        let mut world = filled(3, NodeConfig::default());
        let leader = world.leader().unwrap();
        let follower = (leader + 1) % 3;
        let stall = ((follower, IoQueue::Wal), world.now + SECOND / 2);
        world.stalled_until.extend([stall]);
        world.put(leader, "other", "v").unwrap();
        let range = rpc::RangeRequest {
            serializable: false,
            ..all_keys()
        };
        world.held_reads = Some(Vec::new());
        let call = world.send(follower, Request::Range(range));
        if let Some(nanos) = cancel_after {
            world.schedule(follower, nanos, Event::Cancel { call });
        }
        world.run_for(SECOND);
        assert_eq!(
            world.held_reads.as_ref().unwrap().is_empty(),
            cancel_after.is_some()
        );
    }
}

/// Goal: the requests of cancelled calls do not pile up at a member without a leader.
#[test]
fn cancelled_calls_leave_a_member_without_a_leader() {
    let mut world = filled(3, NodeConfig::default());
    (1..3).for_each(|other| world.kill(other));
    world.run_for(5 * SECOND);
    let keys = Vec::from_iter((0..200).map(|number| Bytes::from(format!("key {number}"))));
    for key in &keys {
        let range = rpc::RangeRequest {
            key: key.clone(),
            ..Default::default()
        };
        let renewal = rpc::LeaseKeepAliveRequest { id: 1 };
        for request in [Request::Range(range), Request::LeaseKeepAlive(renewal)] {
            let call = world.send(0, request);
            world.schedule(0, 1_000, Event::Cancel { call });
        }
    }
    world.run_for(2_000);
    let held = keys.iter().filter(|key| !key.is_unique()).count();
    assert!(
        held <= pending::ENDED_CALLS_SPARE,
        "{held} requests are held"
    );
}

/// Goal: a failed read of a range in progress halts the member.
#[test]
fn a_read_error_halts_the_member() {
    use crate::kernel::{DiskError, DiskErrorKind};
    let mut world = filled(1, NodeConfig::default());
    world.send_and_hold(0, Request::Range(all_keys()));
    let ticket = world.held_reads.take().unwrap()[0].1;
    let outcome = Err(DiskError::new(DiskErrorKind::Io, "bad sector"));
    world.step(0, vec![Event::DiskDone { ticket, outcome }]);
    assert!(matches!(world.members[0].stopped, Some(Fault::Disk(_))));
}

/// Goal: a range whose caller loses its permission in the meantime returns no records.
#[test]
fn a_range_is_authorized_again_at_its_end() {
    let mut world = filled(1, NodeConfig::default());
    let call = world.send_and_hold(0, Request::Range(all_keys()));
    world.enable_authentication(0);
    world.release_reads();
    assert_eq!(world.response(call), Err(ApiError::UserEmpty));
}

/// Returns a cluster in which a member that lags needs a snapshot, its leader and a follower.
fn cluster_with_a_short_log() -> (TestCluster, usize, usize) {
    let config = NodeConfig {
        snapshot_count: 5,
        catchup_entries: 0,
        ..NodeConfig::default()
    };
    let mut world = filled(3, config);
    world.run_for(SECOND);
    let leader = world.leader().unwrap();
    (world, leader, (leader + 1) % 3)
}

/// Goal: a range whose records are replaced by a snapshot returns the new state as a whole.
#[test]
fn a_range_restarts_after_an_installation() {
    let (mut world, leader, behind) = cluster_with_a_short_log();
    let call = world.send_and_hold(behind, Request::Range(all_keys()));
    world.cut_off.insert(behind);
    world.reset_links(leader, behind);
    world.overwrite(leader, "new");
    world.compact_all(leader, true);
    world.run_for(SECOND / 2);
    world.cut_off.clear();
    world.run_until("the snapshot", |world| world.state_hashes().len() == 1);
    assert!(world.release_reads() > 0);
    let Ok(Response::Range(response)) = world.response(call) else {
        panic!("the range has failed");
    };
    assert_eq!(response.kvs.len(), KEYS);
    assert!(response.kvs.iter().all(|kv| kv.value == "new"));
}

/// Goal: a physical compaction ends if a snapshot completes it. Method: a range delays its slices.
#[test]
fn an_installation_completes_a_physical_compaction() {
    let (mut world, leader, behind) = cluster_with_a_short_log();
    world.send_and_hold(behind, Request::Range(all_keys()));
    world.put(leader, "other", "v").unwrap();
    let (revision, physical) = (world.state_machine(leader).store().revision(), true);
    let call = world.send(
        behind,
        Request::Compact(rpc::CompactionRequest { revision, physical }),
    );
    world.run_for(SECOND);
    world.cut_off.insert(behind);
    world.reset_links(leader, behind);
    world.overwrite(leader, "new");
    world.run_for(SECOND / 2);
    assert!(!world.replies.contains_key(&call));
    world.cut_off.clear();
    assert!(world.response(call).is_ok());
}

/// Goal: `Hash` covers uncommitted writes, and its header has the revision of the hashed state.
#[test]
fn a_hash_waits_for_the_commit() {
    let mut world = filled(1, NodeConfig::default());
    let machine = world.state_machine(0);
    assert!(machine.view().overlay_bytes() > 0);
    let expected = (machine.hash_backend().unwrap(), machine.store().revision());
    let call = world.send_and_hold(0, Request::Hash(rpc::HashRequest {}));
    let first = &world.held_reads.as_ref().unwrap()[0].2;
    assert!(matches!(first, DiskOp::Read { read } if matches!(**read, ReadOp::HashBuckets)));
    world.put(0, "uncommitted", "x").unwrap();
    world.release_reads();
    let Ok(Response::Hash(response)) = world.response(call) else {
        panic!("the hash has failed");
    };
    assert_eq!((response.hash, response.header.unwrap().revision), expected);
}

/// Goal: a client that repeats `Hash` after each timeout cannot fill the queue of the workers.
#[test]
fn a_hash_waits_for_the_read_of_a_cancelled_one() {
    let mut world = filled(1, NodeConfig::default());
    let request = Request::Hash(rpc::HashRequest {});
    let call = world.send_and_hold(0, request.clone());
    world.step(0, vec![Event::Cancel { call }]);
    let next = world.send(0, request);
    world.run_for(SECOND);
    assert_eq!(world.held_reads.as_ref().unwrap().len(), 1);
    world.release_reads();
    assert!(world.response(next).is_ok());
}

/// Goal: as in etcd, `HashKV` returns the hash of its start, although all keys are overwritten and
/// compacted while it waits for a worker. The compaction ends afterwards.
#[test]
fn a_hash_keeps_its_compact_revision() {
    let mut world = filled(1, NodeConfig::default());
    world.compact_all(0, true);
    let machine = world.state_machine(0);
    let mut hash = machine.store().hash_kv(0).unwrap();
    let expected = hash.step(machine.store(), machine.view(), usize::MAX);
    let expected = expected.unwrap().unwrap();
    let call = world.send_and_hold(0, Request::HashKv(rpc::HashKvRequest { revision: 0 }));
    world.overwrite(0, "new");
    world.compact_all(0, false);
    world.run_for(SECOND);
    world.release_reads();
    let Ok(Response::HashKv(response)) = world.response(call) else {
        panic!("the hash has failed");
    };
    assert_eq!(response.hash, expected.hash);
    assert_eq!(response.compact_revision, expected.compact_revision);
    world.run_until("the compaction", |world| {
        !world.state_machine(0).store().compaction_running()
    });
}

/// Goal: `HashKV` of the current revision succeeds, although a compaction passes the revision of
/// its arrival while it waits for another hash.
#[test]
fn a_queued_hash_selects_its_revision_when_it_begins() {
    let mut world = filled(1, NodeConfig::default());
    let request = Request::HashKv(rpc::HashKvRequest { revision: 0 });
    world.send_and_hold(0, request.clone());
    let queued = world.send(0, request);
    world.overwrite(0, "new");
    world.compact_all(0, false);
    world.release_reads();
    let Ok(Response::HashKv(response)) = world.response(queued) else {
        panic!("the hash has failed");
    };
    let revision = world.state_machine(0).store().revision();
    assert_eq!(response.hash_revision, revision);
}

/// Goal: every page has the count of its revision, although keys are created and deleted between
/// the pages, and a page that skips keys or begins after the end is counted correctly.
#[test]
fn later_pages_have_the_count_of_their_revision() {
    let mut world = filled(1, NodeConfig::default());
    let revision = world.state_machine(0).store().revision();
    for (key, count) in [
        ("k", 20),
        ("k02\0", 17),
        ("k02\0", 17),
        ("k09", 11),
        ("m", 0),
    ] {
        let page = rpc::RangeRequest {
            key: key.into(),
            limit: 3,
            revision,
            ..all_keys()
        };
        let call = world.send(0, Request::Range(page));
        let Ok(Response::Range(response)) = world.response(call) else {
            panic!("the page has failed");
        };
        assert_eq!(response.count, count, "from {key:?}");
        world.put(0, &format!("k02-{count}"), "new").unwrap();
        let delete = rpc::DeleteRangeRequest {
            key: format!("k{count:02}").into(),
            ..Default::default()
        };
        world.call(0, Request::DeleteRange(delete)).unwrap();
    }
}

/// Sends copies of a request in one step, and checks that each response has all keys. Returns the
/// number of operations that the workers receive in that step.
fn parts_of_concurrent(world: &mut TestCluster, request: &Request, copies: u64) -> usize {
    world.held_reads = Some(Vec::new());
    let calls: Vec<_> = (0..copies).map(|n| CallId::new(1 << 40 | n)).collect();
    let event = |call: &CallId| Event::Call {
        call: *call,
        credentials: Default::default(),
        request: request.clone(),
    };
    world.step(0, calls.iter().map(event).collect());
    let parts = world.held_reads.as_ref().unwrap().len();
    world.release_reads();
    let node = world.members[0].node.as_ref().unwrap();
    let store = node.machine().store();
    let keys = store.count_at(b"k", b"l", store.revision()) as usize;
    for call in calls {
        let response = format!("{:?}", world.response(call).unwrap());
        assert_eq!(response.matches("KeyValue").count(), keys);
    }
    parts
}

/// Goal: workers read a page only if they have a processor, if the core has other calls or the page
/// has many bytes, and if few pages wait for them.
#[test]
fn workers_read_pages_under_load() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let fill = |world: &mut TestCluster, bytes| {
        for number in 0..2 * KEYS {
            let (key, value) = (format!("k{number:02}"), "v".repeat(bytes));
            world.put(0, &key, &value).unwrap();
        }
    };
    fill(&mut world, 10);
    let range = Request::Range(all_keys());
    let request = Some(rpc::request_op::Request::RequestRange(all_keys()));
    let txn = Request::Txn(rpc::TxnRequest {
        success: vec![rpc::RequestOp { request }],
        ..Default::default()
    });
    assert_eq!(parts_of_concurrent(&mut world, &range, 10), 0);
    let node = world.members[0].node.as_mut().unwrap();
    node.read_pages_in_parallel(4);
    for request in [&range, &txn] {
        let parts = [3, 10, 100].map(|copies| parts_of_concurrent(&mut world, request, copies));
        assert_eq!(parts, [0, 10, 64]);
    }
    fill(&mut world, 15_000);
    assert_eq!(parts_of_concurrent(&mut world, &range, 1), 1);
}

#[test]
fn workers_read_long_pages_under_less_load() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    for number in 0..300 {
        world.put(0, &format!("k{number}"), "v").unwrap();
    }
    let node = world.members[0].node.as_mut().unwrap();
    node.read_pages_in_parallel(16);
    let range = Request::Range(all_keys());
    let parts = [3, 4].map(|copies| parts_of_concurrent(&mut world, &range, copies));
    assert_eq!(parts, [0, 4]);
}

/// Goal: a page that is larger than a part waits for a worker only once.
#[test]
fn a_page_takes_one_operation() {
    use crate::kernel::ReadOutcome;

    let config = NodeConfig {
        range_first: PartLimits {
            keys_max: 3,
            bytes_max: 10_000,
        },
        range_part: PartLimits {
            keys_max: KEYS,
            bytes_max: 30,
        },
        ..NodeConfig::default()
    };
    let mut world = TestCluster::new(1, config);
    world.run_until("ready", TestCluster::all_ready);
    world.overwrite(0, "old");
    world.send_and_hold(0, Request::Range(all_keys()));
    let (at, _, op) = world.held_reads.take().unwrap().remove(0);
    let Ok(DiskOutcome::Read(outcome)) = world.disk(at, &op) else {
        panic!("the read has failed");
    };
    assert!(matches!(*outcome, ReadOutcome::Records { count: KEYS, .. }));
}
