//! Tests that no call and no limit depends on a short batch interval.

use super::*;
use crate::kernel::limits;

/// Starts a single member whose batch timer does not expire within a test.
fn start(mut config: NodeConfig) -> TestCluster {
    config.batch_interval = Duration::from_hours(1);
    let mut world = TestCluster::new(1, config);
    world.run_until("ready", TestCluster::all_ready);
    world
}

#[test]
fn a_physical_compaction_commits_its_last_batch() {
    let mut world = start(NodeConfig::default());
    world.put(0, "k", "1").unwrap();
    world.put(0, "k", "2").unwrap();
    let (revision, physical) = (3, true);
    let request = Request::Compact(rpc::CompactionRequest { revision, physical });
    let call = world.send(0, request);
    world.run_for(SECOND);
    assert!(world.replies.get(&call).is_some_and(Result::is_ok));
}

#[test]
fn a_batch_that_fills_during_a_stall_is_committed_after_it() {
    let mut config = NodeConfig::default();
    config.admission.overlay_bytes_max = 5000;
    config.batch_operations_max = 1;
    let mut world = start(config);
    world.stall(0, &[IoQueue::Backend], SECOND);
    for bytes in [1, 1, 1, 1, 6000] {
        world.put(0, "k", &"v".repeat(bytes)).unwrap();
    }
    assert_eq!(world.put(0, "k", "v"), Err(ApiError::TooManyRequests));
    world.run_for(2 * SECOND);
    world.put(0, "k", "v").unwrap();
}

/// Goal: the log can discard entries that write nothing.
#[test]
fn failed_writes_fill_a_batch() {
    const VALUE_BYTES: usize = 1024 * 1024;
    let mut world = start(NodeConfig::default());
    let before = world.raft(0).applied();
    let request = rpc::PutRequest {
        lease: 1,
        ..put("k", &"v".repeat(VALUE_BYTES))
    };
    for _ in 0..limits::BATCH_BYTES_MAX / VALUE_BYTES {
        let result = world.call(0, Request::Put(request.clone()));
        assert_eq!(result, Err(ApiError::LeaseNotFound));
    }
    world.run_for(SECOND);
    let backend = world.members[0].disk.backend.clone();
    let stored = crate::apply::StateMachine::load(backend, 1).unwrap();
    assert!(stored.applied_index() > before);
}
