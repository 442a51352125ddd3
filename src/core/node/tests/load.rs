//! Tests of admission: the order of the checks, and the calls admitted under load.

use super::*;
use crate::{kernel::AuthRequest, node::frontend::AdmissionLimits};

/// Sends a call that requires a leader.
fn send_requiring_leader(world: &mut TestCluster, at: usize, request: Request) -> CallId {
    let credentials = Credentials {
        require_leader: true,
        ..Credentials::default()
    };
    send_with(world, at, credentials, request)
}

fn send_with(
    world: &mut TestCluster,
    at: usize,
    credentials: Credentials,
    request: Request,
) -> CallId {
    world.calls += 1;
    let call = CallId::new(world.calls);
    let event = Event::Call {
        call,
        credentials,
        request,
    };
    world.schedule(at, 1, event);
    call
}

#[test]
fn a_missing_leader_precedes_request_errors() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    let empty = || Box::new(Request::Range(rpc::RangeRequest::default()));
    let invalid = || Request::Invalid(ApiError::EmptyKey, empty());
    // No leader has been elected at this time.
    let demanded = send_requiring_leader(&mut world, 0, invalid());
    let requested = world.send(0, invalid());
    world.run_until("two answers", |world| world.replies.len() == 2);
    assert_eq!(
        world.replies.remove(&demanded),
        Some(Err(ApiError::NoLeader))
    );
    assert_eq!(
        world.replies.remove(&requested),
        Some(Err(ApiError::EmptyKey))
    );
    world.run_until("ready", TestCluster::all_ready);
    let demanded = send_requiring_leader(&mut world, 0, invalid());
    world.run_until("an answer", |world| world.replies.len() == 1);
    assert_eq!(
        world.replies.remove(&demanded),
        Some(Err(ApiError::EmptyKey))
    );
}

fn crowded(config: NodeConfig) -> TestCluster {
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    let grant = rpc::LeaseGrantRequest { ttl: 5, id: 9 };
    world.call(0, Request::LeaseGrant(grant)).expect("granted");
    world
}

/// Goal: a put with `ignore_value` counts against the limits with the value that it copies.
#[test]
fn copied_values_count_as_proposed_bytes() {
    let admission = AdmissionLimits {
        proposal_bytes_max: 1_000_000,
        ..AdmissionLimits::default()
    };
    let copy = rpc::PutRequest {
        ignore_value: true,
        ..put("large", "")
    };
    let operation = rpc::RequestOp {
        request: Some(rpc::request_op::Request::RequestPut(copy.clone())),
    };
    let txn = rpc::TxnRequest {
        failure: vec![operation],
        ..Default::default()
    };
    for (quota_bytes, error) in [
        (-1, ApiError::TooManyRequests),
        (150_000, ApiError::NoSpace),
    ] {
        for request in [Request::Put(copy.clone()), Request::Txn(txn.clone())] {
            let mut world = crowded(NodeConfig {
                admission,
                quota_bytes,
                ..NodeConfig::default()
            });
            world.put(0, "large", &"v".repeat(100_000)).unwrap();
            world.run_for(SECOND);
            (0..50).for_each(|_| _ = world.send(0, request.clone()));
            world.run_until("replies", |world| world.replies.len() == 50);
            let rejected = world.replies.values().filter(|it| **it == Err(error));
            assert!(rejected.count() >= 40, "{error:?}");
        }
    }
}

/// Goal: a burst exceeds the limits of alarms and roles by a bounded amount, and later calls pass.
#[test]
fn concurrent_alarms_and_roles_are_limited() {
    let mut world = crowded(NodeConfig::default());
    let alarm = |member_id: u64| {
        Request::Alarm(rpc::AlarmRequest {
            action: rpc::alarm_request::AlarmAction::Activate as i32,
            member_id,
            alarm: rpc::AlarmType::Nospace as i32,
        })
    };
    let role = |letter: char| {
        let name = letter.to_string().repeat(1 << 20);
        Request::Auth(AuthRequest::RoleAdd(rpc::AuthRoleAddRequest { name }))
    };
    let alarms: Vec<Request> = (1..=300).map(alarm).collect();
    let roles: Vec<Request> = ('a'..='t').map(role).collect();
    world.run_for(SECOND);
    for (burst, admitted) in [(alarms, 256), (roles, 16)] {
        let calls = burst.len();
        for request in burst {
            world.send(0, request);
        }
        world.run_until("replies", |world| world.replies.len() == calls);
        let replies = std::mem::take(&mut world.replies);
        assert_eq!(replies.values().filter(|it| it.is_ok()).count(), admitted);
    }
}

#[test]
fn an_overloaded_member_renews_leases() {
    let limits = AdmissionLimits {
        calls_max: 20,
        ..AdmissionLimits::default()
    };
    let mut world = crowded(NodeConfig {
        admission: limits,
        ..NodeConfig::default()
    });
    for at in 0..3 {
        let flood: Vec<CallId> = (0..100)
            .map(|number| world.send(at, Request::Put(put(&format!("f{number}"), "x"))))
            .collect();
        let keep = rpc::LeaseKeepAliveRequest { id: 9 };
        let renewal = world.send(at, Request::LeaseKeepAlive(keep));
        world.run_until("all answers", |world| {
            flood
                .iter()
                .chain([&renewal])
                .all(|call| world.replies.contains_key(call))
        });
        let refused = |call: &&CallId| world.replies[call] == Err(ApiError::TooManyRequests);
        let refusals = flood.iter().filter(refused).count();
        assert!((60..=80).contains(&refusals), "{refusals} of 100");
        assert!(
            world.replies[&renewal].is_ok(),
            "{:?}",
            world.replies[&renewal]
        );
        // Every acknowledged put must be readable.
        for (number, call) in flood.iter().enumerate() {
            let there = world.get(at, &format!("f{number}")).is_some();
            let put = world.replies[call].is_ok();
            assert!(there || !put, "an acknowledged put is gone");
        }
        let end = rpc::DeleteRangeRequest {
            key: "f".into(),
            range_end: "g".into(),
            ..Default::default()
        };
        world
            .call(at, Request::DeleteRange(end))
            .expect("admitted again");
    }
}

/// Goal: the key of an abandoned Lock call is deleted while the member rejects writes of clients.
#[test]
fn an_overloaded_member_deletes_the_key_of_a_waiter() {
    let mut config = NodeConfig::default();
    config.admission.overlay_bytes_max = 5000;
    let mut world = crowded(config);
    world.stall(0, &[IoQueue::Backend], SECOND);
    world.put(0, "m/9", &"v".repeat(6000)).unwrap();
    let delete = rpc::DeleteRangeRequest {
        key: "m/9".into(),
        ..Default::default()
    };
    let operation = rpc::RequestOp {
        request: Some(rpc::request_op::Request::RequestDeleteRange(delete)),
    };
    let txn = Request::Txn(rpc::TxnRequest {
        success: vec![operation],
        ..Default::default()
    });
    assert_eq!(world.call(0, txn.clone()), Err(ApiError::TooManyRequests));
    let cleanup = send_with(&mut world, 0, Credentials::MEMBER, txn);
    world.run_until("an answer", |world| world.replies.contains_key(&cleanup));
    assert!(world.replies[&cleanup].is_ok());
    assert!(world.get(0, "m/9").is_none());
}

/// Goal: a download that ends while all slots for calls are taken leaves no pinned snapshot.
#[test]
fn a_rejected_close_releases_its_snapshot() {
    let admission = AdmissionLimits {
        calls_max: 4,
        vital_max: 0,
        ..AdmissionLimits::default()
    };
    let mut world = crowded(NodeConfig {
        admission,
        ..NodeConfig::default()
    });
    let Ok(Response::SnapshotOpened { id, .. }) = world.call(0, Request::SnapshotOpen) else {
        panic!("no snapshot is opened");
    };
    (0..4).for_each(|_| _ = world.send(0, Request::Put(put("k", "v"))));
    let closed = world.call(0, Request::SnapshotClose { id });
    assert_eq!(closed, Err(ApiError::TooManyRequests));
    world.run_for(SECOND);
    let read = world.call(0, Request::SnapshotRead { id, cursor: None });
    assert_eq!(read, Err(ApiError::Canceled));
}

#[test]
fn pending_proposal_bytes_are_limited() {
    let limits = AdmissionLimits {
        proposal_bytes_max: 3000,
        ..AdmissionLimits::default()
    };
    let mut world = crowded(NodeConfig {
        admission: limits,
        ..NodeConfig::default()
    });
    let value = "v".repeat(1000);
    let calls: Vec<CallId> = (0..10)
        .map(|number| world.send(1, Request::Put(put(&format!("k{number}"), &value))))
        .collect();
    world.run_until("all answers", |world| {
        calls.iter().all(|call| world.replies.contains_key(call))
    });
    let done = calls.iter().filter(|call| world.replies[call].is_ok());
    assert_eq!(done.count(), 3);
    world.put(1, "later", &value).expect("admitted again");
}

/// Goal: reads with large requests cannot fill the memory of a member without a leader, whether
/// they wait or are cancelled, and do not displace small ones.
#[test]
fn large_requests_of_reads_are_limited() {
    let admission = AdmissionLimits {
        proposal_bytes_max: 300_000,
        ..AdmissionLimits::default()
    };
    let mut world = crowded(NodeConfig {
        admission,
        ..NodeConfig::default()
    });
    (1..3).for_each(|other| world.kill(other));
    world.run_for(5 * SECOND);
    let keys = [100_000, 100_000, 100_000, 100_000, 10].map(|bytes| Bytes::from(vec![1; bytes]));
    let range = |key: &Bytes| {
        Request::Range(rpc::RangeRequest {
            key: key.clone(),
            ..Default::default()
        })
    };
    for _ in 0..2 {
        let calls = keys.each_ref().map(|key| world.send(0, range(key)));
        world.run_for(SECOND / 10);
        let errors = calls.map(|call| world.replies.get(&call).cloned());
        let rejected = Some(Err(ApiError::TooManyRequests));
        assert_eq!(errors, [None, None, None, rejected, None]);
        for call in &calls[..3] {
            world.schedule(0, 1_000, Event::Cancel { call: *call });
        }
        world.run_for(2_000);
        assert!(keys[..4].iter().all(Bytes::is_unique));
    }
}

/// Goal: a physical compaction times out if its entry is not applied, and only then.
#[test]
fn a_physical_compaction_has_a_deadline_until_it_is_applied() {
    for is_applied in [true, false] {
        let mut world = crowded(NodeConfig::default());
        world.put(0, "a", "1").expect("written");
        if is_applied {
            let until = world.now + 20 * SECOND;
            world.stalled_until.insert((0, IoQueue::Backend), until);
        } else {
            (1..3).for_each(|other| world.kill(other));
        }
        let compact = rpc::CompactionRequest {
            revision: 2,
            physical: true,
        };
        let call = world.send(0, Request::Compact(compact));
        world.run_for(15 * SECOND);
        assert_eq!(world.replies.contains_key(&call), !is_applied);
        world.run_for(10 * SECOND);
        assert_eq!(world.replies[&call].is_ok(), is_applied);
    }
}

#[test]
fn a_range_read_in_parts_is_complete() {
    let range_part = crate::mvcc::PartLimits {
        keys_max: 3,
        bytes_max: usize::MAX,
    };
    let config = NodeConfig {
        range_first: range_part,
        range_part,
        ..NodeConfig::default()
    };
    let mut world = TestCluster::new(1, config);
    world.run_until("ready", TestCluster::all_ready);
    for number in 0..40 {
        world
            .put(0, &format!("k{number:02}"), "x")
            .expect("written");
    }
    let range = |limit| {
        Request::Range(rpc::RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            limit,
            ..Default::default()
        })
    };
    let calls = [0, 10, 40].map(|limit| world.send(0, range(limit)));
    world.run_until("all answers", |world| {
        calls.iter().all(|call| world.replies.contains_key(call))
    });
    for (call, (keys, more)) in calls.iter().zip([(40, false), (10, true), (40, false)]) {
        let Ok(Response::Range(answer)) = world.replies[call].clone().map(Response::joined) else {
            panic!("{:?}", world.replies[call]);
        };
        assert_eq!(
            (answer.kvs.len(), answer.more, answer.count),
            (keys, more, 40)
        );
        assert!(answer.kvs.is_sorted_by(|one, two| one.key < two.key));
    }
}

/// Goal: a burst of requests that read or copy a large value without returning it takes many steps.
#[test]
fn each_step_reads_a_limited_size() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let grant = rpc::LeaseGrantRequest { id: 7, ttl: 600 };
    world.call(0, Request::LeaseGrant(grant)).unwrap();
    let large = put("k", &"v".repeat(1 << 20));
    let large = rpc::PutRequest { lease: 7, ..large };
    world.call(0, Request::Put(large)).unwrap();
    let keys_only = rpc::RangeRequest {
        key: "k".into(),
        keys_only: true,
        ..Default::default()
    };
    let compare = rpc::TxnRequest {
        compare: vec![rpc::Compare {
            key: "k".into(),
            target: rpc::compare::CompareTarget::Value.into(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let request = Some(rpc::request_op::Request::RequestPut(put("other", "v")));
    let write = rpc::TxnRequest {
        failure: vec![rpc::RequestOp { request }],
        ..compare.clone()
    };
    let rewrite = rpc::PutRequest {
        ignore_value: true,
        ..put("k", "")
    };
    for request in [
        Request::Range(keys_only),
        Request::Txn(compare),
        Request::Txn(write),
        Request::Put(rewrite),
    ] {
        world.run_burst(&request);
        assert!(world.replies.values().all(Result::is_ok));
    }
}
