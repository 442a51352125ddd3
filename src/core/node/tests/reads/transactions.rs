//! Tests of transactions that pause, or whose lists the workers read.

use rpc::request_op::Request as Operation;

use super::*;
use crate::apply::split_error;

/// Number of keys of which five lists are too long for a step.
const MANY_KEYS: usize = 1000;

fn txn_of(operations: impl IntoIterator<Item = Operation>) -> rpc::TxnRequest {
    let op = |request| rpc::RequestOp {
        request: Some(request),
    };
    rpc::TxnRequest {
        success: operations.into_iter().map(op).collect(),
        ..Default::default()
    }
}

fn lists(count: usize) -> Request {
    Request::Txn(txn_of(vec![Operation::RequestRange(all_keys()); count]))
}

/// Writes `MANY_KEYS` keys, and returns their revision.
fn write_many(world: &mut TestCluster, value: &str) -> i64 {
    let put = |number| {
        Operation::RequestPut(rpc::PutRequest {
            key: format!("k{number:03}").into(),
            value: value.to_owned().into(),
            ..Default::default()
        })
    };
    world
        .call(0, Request::Txn(txn_of((0..MANY_KEYS).map(put))))
        .unwrap();
    world.state_machine(0).store().revision()
}

fn with_many_keys(value: &str) -> TestCluster {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    write_many(&mut world, value);
    world
}

/// Goal: a long transaction equals the one read in a step at its start. The compaction is at the
/// revision of its first list, so only the last list needs the removed records.
#[test]
fn a_long_transaction_keeps_all_its_revisions() {
    let mut world = with_many_keys("oldest");
    let revision = write_many(&mut world, "old") - 1;
    let changes: [&dyn Fn(&mut rpc::RangeRequest); 9] = [
        &|_| {},
        &|it| (it.key, it.range_end) = ("k007".into(), Bytes::new()),
        &|it| it.limit = MANY_KEYS as i64 - 1,
        &|it| it.count_only = true,
        &|it| it.limit = MANY_KEYS as i64,
        &|it| it.sort_order = SortOrder::Descend.into(),
        &|it| it.keys_only = true,
        &|it| it.key = "kz".into(),
        &|it| it.revision = revision,
    ];
    let txn = txn_of(changes.map(|change| {
        let mut range = all_keys();
        change(&mut range);
        Operation::RequestRange(range)
    }));
    let expected = world.state_machine(0).read_txn(&txn).unwrap().joined();
    let call = world.send_and_hold(0, Request::Txn(txn));
    world.compact_all(0, false);
    write_many(&mut world, "new");
    world.run_for(3 * SECOND);
    assert_eq!(world.release_reads(), 0);
    let (Ok(Response::Txn(found)), Response::Txn(expected)) = (world.response(call), expected)
    else {
        panic!("the transaction has failed");
    };
    assert_eq!(found.header.unwrap().revision, revision + 1);
    assert!(found.responses == expected.responses);
}

/// Goal: beside two long transactions, a very long one is rejected until one of them ends, and a
/// shorter one is served in the step.
#[test]
fn the_workers_have_few_long_transactions() {
    let mut world = with_many_keys("v");
    let first = world.send_and_hold(0, lists(70));
    let second = world.send(0, lists(5));
    assert_eq!(world.call(0, lists(70)), Err(ApiError::TooManyRequests));
    world.call(0, lists(5)).unwrap();
    world.step(0, vec![Event::Cancel { call: first }]);
    let third = world.send(0, lists(70));
    world.run_for(SECOND);
    assert!(!world.replies.contains_key(&second) && !world.replies.contains_key(&third));
    world.release_reads();
    assert!(world.response(second).is_ok() && world.response(third).is_ok());
}

/// Goal: a compaction continues between writes that each take several steps for their lists.
#[test]
fn a_series_of_long_entries_does_not_stop_a_compaction() {
    let mut world = with_many_keys("v");
    world.put(0, "other", "v").unwrap();
    let (revision, physical) = (world.state_machine(0).store().revision(), false);
    let compact = Request::Compact(rpc::CompactionRequest { revision, physical });
    let list = Operation::RequestRange(all_keys());
    // A nested transaction takes the path of a write.
    let write = Request::Txn(txn_of([Operation::RequestTxn(txn_of([
        list.clone(),
        list,
    ]))]));
    let requests = [compact].into_iter().chain(std::iter::repeat_n(write, 80));
    let calls = (1 << 40..).zip(requests).map(|(id, request)| Event::Call {
        call: CallId::new(id),
        credentials: Credentials::default(),
        request,
    });
    world.step(0, calls.collect());
    world.run_until("the compaction", |world| {
        world.state_machine(0).store().compaction_finished() == revision
    });
    assert!(world.replies.len() < 80 && world.replies.values().all(Result::is_ok));
}

/// Goal: the limit of a transaction applies to the sum of its lists.
#[test]
fn the_lists_of_a_transaction_share_its_limit() {
    let mut world = with_many_keys(&"v".repeat(1400));
    for (count, error) in [(85, None), (92, Some(ApiError::ResponseTooLarge))] {
        let call = world.send_and_hold(0, lists(count));
        world.release_reads();
        assert_eq!(world.response(call).err(), error);
    }
}

/// Goal: a transaction of one list returns the branch and the records of its start, although the
/// compared key and all records are overwritten and compacted while it waits for a worker.
#[test]
fn a_list_in_a_transaction_keeps_its_revision() {
    let list = |limit| rpc::RequestOp {
        request: Some(rpc::request_op::Request::RequestRange(rpc::RangeRequest {
            limit,
            ..all_keys()
        })),
    };
    for (version, succeeded, keys) in [(1, true, KEYS), (2, false, 7)] {
        let mut world = filled(1, NodeConfig::default());
        let compare = rpc::Compare {
            key: "k00".into(),
            target_union: Some(rpc::compare::TargetUnion::Version(version)),
            ..Default::default()
        };
        let txn = rpc::TxnRequest {
            compare: vec![compare],
            success: vec![list(0)],
            failure: vec![list(7)],
        };
        let Response::Txn(expected) = world.state_machine(0).read_txn(&txn).unwrap().joined()
        else {
            panic!("not a transaction");
        };
        let call = world.send_and_hold(0, Request::Txn(txn));
        world.overwrite(0, "new");
        world.compact_all(0, false);
        world.run_for(SECOND);
        assert_eq!(world.release_reads(), 0);
        let Ok(Response::Txn(response)) = world.response(call) else {
            panic!("the transaction has failed");
        };
        assert_eq!(response.succeeded, succeeded);
        assert_eq!(response.responses, expected.responses);
        let revision = |txn: &rpc::TxnResponse| txn.header.unwrap().revision;
        assert_eq!(revision(&response), revision(&expected));
        assert_eq!(format!("{response:?}").matches("old").count(), keys);
    }
}

/// Goal: transactions with large lists cannot bypass the pacer through the workers. Method: of many
/// concurrent ones, some must be rejected, and the others must be complete.
#[test]
fn large_lists_in_transactions_are_paced() {
    let mut world = filled(1, NodeConfig::default());
    world.overwrite(0, &"v".repeat(1 << 20));
    let request = Some(rpc::request_op::Request::RequestRange(all_keys()));
    let txn = rpc::TxnRequest {
        success: vec![rpc::RequestOp { request }],
        ..Default::default()
    };
    let calls = [(); 12].map(|()| world.send(0, Request::Txn(txn.clone())));
    let mut rejected = 0;
    for call in calls {
        match world.response(call) {
            Ok(response) => assert!(matches!(response, Response::Txn(txn)
                if prost::Message::encoded_len(&txn) > KEYS << 20)),
            Err(error) => rejected += usize::from(error == ApiError::TooManyRequests),
        }
    }
    assert!((1..12).contains(&rejected), "{rejected} were rejected");
}

/// Goal: the workers begin no long transaction while the host has a backlog of responses.
#[test]
fn a_long_transaction_waits_for_the_host() {
    let mut world = with_many_keys("v");
    let until = Instant::from_nanos(world.now + SECOND);
    world.members[0]
        .node
        .as_mut()
        .unwrap()
        .delay_responses(until);
    assert_eq!(world.call(0, lists(5)), Err(ApiError::TooManyRequests));
    world.run_for(2 * SECOND);
    world.call(0, lists(5)).unwrap();
}

/// Returns ranges that each visit all keys. A step has time for 132 of them.
fn scans(count: usize) -> Vec<Operation> {
    let range = rpc::RangeRequest {
        limit: 1,
        min_mod_revision: 1,
        serializable: true,
        ..all_keys()
    };
    vec![Operation::RequestRange(range); count]
}

/// Starts a call that pauses, and keeps it paused for a second.
fn send_and_pause(world: &mut TestCluster, txn: rpc::TxnRequest) -> CallId {
    let call = world.send(0, Request::Txn(txn));
    world.run_until("the call", |world| {
        !(world.queue.values()).any(|(.., event)| matches!(event, Event::Call { .. }))
    });
    let until = Instant::from_nanos(world.now + SECOND);
    world.members[0]
        .node
        .as_mut()
        .unwrap()
        .delay_responses(until);
    world.run_for(SECOND / 10);
    assert!(!world.replies.contains_key(&call));
    call
}

/// Goal: a transaction that pauses in its compares, its counts or its ranges sees one state. That
/// is the one of its start, unless a compaction has removed it.
#[test]
fn a_paused_transaction_sees_one_state() {
    let value = "v".repeat(9000);
    let compare = rpc::Compare {
        key: "k".into(),
        range_end: "l".into(),
        target: rpc::compare::CompareTarget::Value.into(),
        target_union: Some(rpc::compare::TargetUnion::Value(value.clone().into())),
        ..Default::default()
    };
    let compares = rpc::TxnRequest {
        compare: vec![compare],
        ..txn_of(scans(1))
    };
    let empty = rpc::RangeRequest {
        revision: 1,
        serializable: true,
        ..all_keys()
    };
    let counts = txn_of([vec![Operation::RequestRange(empty); 140], scans(1)].concat());
    for txn in [compares, counts, txn_of(scans(140))] {
        for compacts in [false, true] {
            let mut world = with_many_keys("v");
            for first in (0..MANY_KEYS * txn.compare.len()).step_by(100) {
                let put = |number| Operation::RequestPut(put(&format!("k{number:03}"), &value));
                let puts = txn_of((first..first + 100).map(put));
                world.call(0, Request::Txn(puts)).unwrap();
            }
            let read = |world: &TestCluster| split_error(world.state_machine(0).read_txn(&txn));
            let before = read(&world);
            let call = send_and_pause(&mut world, txn.clone());
            write_many(&mut world, "new");
            if compacts {
                world.compact_all(0, false);
            }
            let content = |response: Response| {
                let Response::Txn(txn) = response.joined() else {
                    panic!("not a transaction")
                };
                (txn.header.unwrap().revision, txn.succeeded, txn.responses)
            };
            let expected = if compacts { read(&world) } else { before };
            assert!(world.response(call).map(content) == expected.unwrap().map(content));
        }
    }
}

#[test]
fn a_transaction_pauses_between_large_values() {
    let mut world = with_many_keys("v");
    world.put(0, "large", &"v".repeat(256 << 10)).unwrap();
    // Before its commit, the record would be shared instead of read.
    world.run_for(SECOND);
    let range = rpc::RangeRequest {
        key: "large".into(),
        serializable: true,
        ..Default::default()
    };
    let call = send_and_pause(&mut world, txn_of(vec![Operation::RequestRange(range); 40]));
    assert!(world.response(call).is_ok());
}

/// Goal: a list with too few records for the workers pauses, and does not see a later write.
#[test]
fn a_transaction_pauses_within_a_list_of_large_values() {
    let mut world = with_many_keys("v");
    for number in 0..40 {
        let key = format!("k{number:03}");
        world.put(0, &key, &"v".repeat(256 << 10)).unwrap();
    }
    let range = rpc::RangeRequest {
        limit: 50,
        serializable: true,
        ..all_keys()
    };
    let empty = rpc::RangeRequest {
        key: "kz".into(),
        ..range.clone()
    };
    let txn = txn_of([empty, range].map(Operation::RequestRange));
    let expected = world.state_machine(0).read_txn(&txn).unwrap().joined();
    let call = send_and_pause(&mut world, txn);
    world.put(0, "k045a", "later").unwrap();
    let both = (world.response(call).unwrap().joined(), expected);
    assert!(matches!(both, (Response::Txn(a), Response::Txn(b)) if a.responses == b.responses));
}

/// Goal: a rejected write does not keep the only place for a paused transaction.
#[test]
fn the_estimate_of_a_rejected_write_ends() {
    let config = NodeConfig {
        quota_bytes: 1 << 20,
        ..NodeConfig::default()
    };
    let mut world = TestCluster::new(1, config);
    world.run_until("ready", TestCluster::all_ready);
    write_many(&mut world, "v");
    let large = Operation::RequestPut(put("large", &"v".repeat(1 << 20)));
    let write = Request::Txn(txn_of([scans(400), vec![large]].concat()));
    assert_eq!(world.call(0, write), Err(ApiError::NoSpace));
    let node = world.members[0].node.as_ref().unwrap();
    assert!(!node.applier.has_paused_txn());
}

/// Goal: a write whose estimate pauses has no effect before its end, and none at all if it is
/// cancelled or too large.
#[test]
fn a_write_waits_for_its_estimate() {
    let mut world = with_many_keys(&"v".repeat(1400));
    let write = |key, lists| {
        let lists = vec![Operation::RequestRange(all_keys()); lists];
        txn_of(
            [
                vec![Operation::RequestPut(put(key, "v"))],
                scans(140),
                lists,
            ]
            .concat(),
        )
    };
    let call = send_and_pause(&mut world, write("cancelled", 0));
    world.step(0, vec![Event::Cancel { call }]);
    for (key, lists, error) in [
        ("large", 92, Some(ApiError::ResponseTooLarge)),
        ("small", 0, None),
    ] {
        world.run_for(2 * SECOND);
        let call = send_and_pause(&mut world, write(key, lists));
        assert_eq!(world.get(0, key), None);
        assert_eq!(world.response(call).err(), error);
        assert_eq!(world.get(0, key).is_some(), error.is_none());
    }
    assert_eq!(world.get(0, "cancelled"), None);
}

/// Goal: costly writes that take longer than their estimate cannot build up a queue of entries.
#[test]
fn a_costly_write_waits_for_an_overdue_one() {
    let mut world = with_many_keys("v");
    let lists = txn_of(vec![Operation::RequestRange(all_keys()); 20]);
    let write = Request::Txn(txn_of([Operation::RequestTxn(lists)]));
    let first = world.send(0, write.clone());
    world.run_until("a slice", |it| it.state_machine(0).has_unfinished_entry());
    world.now += SECOND / 5;
    assert_eq!(world.call(0, write.clone()), Err(ApiError::TooManyRequests));
    world.put(0, "cheap", "v").unwrap();
    assert!(world.response(first).is_ok() && world.call(0, write).is_ok());
}
