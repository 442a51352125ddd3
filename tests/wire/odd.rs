//! Extreme numbers and unknown enum values without a defined error: the server interprets them as
//! etcd does and keeps running.

use bytes::Bytes;
use fated::pb::etcdserverpb::{
    AlarmRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse, compare::TargetUnion,
    request_op, watch_request::RequestUnion,
};
use tonic::Code;

use super::server::{Client, Server};

async fn succeeds(client: &mut Client, compare: Compare) -> bool {
    let request = TxnRequest {
        compare: vec![compare],
        ..Default::default()
    };
    client
        .kv
        .txn(request)
        .await
        .expect("a txn")
        .into_inner()
        .succeeded
}

/// An operand of the wrong type counts as zero, an unknown target compares as equal, and an unknown
/// comparison is true.
#[tokio::test]
async fn unknown_compares_have_etcds_meaning() {
    let server = Server::start().await;
    let mut client = server.connect().await;
    client.put("cmp", "v").await.expect("a put");
    let make_compare = |result, target, operand| Compare {
        key: "cmp".into(),
        result,
        target,
        target_union: operand,
        ..Default::default()
    };
    let (equal, greater, less, unequal) = (0, 1, 2, 3);
    let (version, value) = (0, 3);
    let number = |number| Some(TargetUnion::Version(number));
    let cases = [
        (make_compare(greater, version, None), true),
        (make_compare(equal, version, None), false),
        (
            make_compare(greater, version, Some(TargetUnion::ModRevision(999))),
            true,
        ),
        (make_compare(greater, version, number(i64::MAX)), false),
        (make_compare(greater, version, number(i64::MIN)), true),
        (make_compare(greater, version, number(-1)), true),
        (make_compare(greater, value, None), true),
        (make_compare(greater, value, number(7)), true),
        (make_compare(equal, 77, number(5)), true),
        (make_compare(greater, 77, number(0)), false),
        (make_compare(less, -1, number(9)), false),
        (make_compare(unequal, i32::MAX, number(9)), false),
        (make_compare(77, version, number(12345)), true),
        (make_compare(-1, version, number(12345)), true),
        (make_compare(i32::MIN, value, None), true),
    ];
    for (compare, expected) in cases {
        let label = format!("{compare:?}");
        assert_eq!(succeeds(&mut client, compare).await, expected, "{label}");
    }
    // For a missing key, every comparison of the value is false, even an unknown one.
    let absent = Compare {
        key: "cmp/absent".into(),
        ..make_compare(77, value, None)
    };
    assert!(!succeeds(&mut client, absent).await);
}

/// Negative revision filters, and the smallest and largest limits.
#[tokio::test]
async fn extreme_numbers_in_ranges_are_taken_as_they_are() {
    let mut server = Server::start().await;
    let mut client = server.connect().await;
    for at in 0..5 {
        client.put(&format!("num/{at}"), "v").await.expect("a put");
    }
    let all = RangeRequest {
        key: "num/".into(),
        range_end: "num0".into(),
        ..Default::default()
    };
    let cases = [
        (
            RangeRequest {
                limit: i64::MIN,
                ..all.clone()
            },
            5,
            false,
        ),
        (
            RangeRequest {
                limit: i64::MAX,
                ..all.clone()
            },
            5,
            false,
        ),
        (
            RangeRequest {
                limit: 4,
                ..all.clone()
            },
            4,
            true,
        ),
        (
            RangeRequest {
                limit: 5,
                ..all.clone()
            },
            5,
            false,
        ),
        (
            RangeRequest {
                min_mod_revision: i64::MIN,
                ..all.clone()
            },
            5,
            false,
        ),
        (
            RangeRequest {
                min_mod_revision: i64::MAX,
                ..all.clone()
            },
            0,
            false,
        ),
        (
            RangeRequest {
                max_mod_revision: i64::MIN,
                ..all.clone()
            },
            0,
            false,
        ),
        (
            RangeRequest {
                max_mod_revision: -1,
                ..all.clone()
            },
            0,
            false,
        ),
        (
            RangeRequest {
                max_create_revision: i64::MAX,
                limit: i64::MAX,
                ..all.clone()
            },
            5,
            false,
        ),
        (
            RangeRequest {
                revision: i64::MIN,
                ..all.clone()
            },
            5,
            false,
        ),
    ];
    for (request, keys, more) in cases {
        let label = format!("{request:?}");
        let response = client
            .kv
            .range(request)
            .await
            .expect("a range")
            .into_inner();
        assert_eq!(
            (response.kvs.len(), response.more, response.count),
            (keys, more, 5),
            "{label}"
        );
    }
    server.assert_healthy("extreme numbers").await;
}

/// A sort target without an order sorts only the records within the limit, ascending.
#[tokio::test]
async fn a_sort_target_without_an_order_sorts_behind_the_limit() {
    let server = Server::start().await;
    let mut client = server.connect().await;
    let earlier = DeleteRangeRequest {
        key: "sort/".into(),
        range_end: "sort0".into(),
        ..Default::default()
    };
    let deleted = client.kv.delete_range(earlier).await;
    deleted.expect("keys of earlier runs are deleted");
    // Later keys are written less often, so the order by version is the reverse of the key order.
    for at in 0..10 {
        for _ in at..10 {
            let key = format!("sort/{at:02}");
            client.put(&key, &"v".repeat(10 - at)).await.expect("a put");
        }
    }
    let by_version = RangeRequest {
        key: "sort/".into(),
        range_end: "sort0".into(),
        sort_target: 1,
        limit: 2,
        ..Default::default()
    };
    let response = client
        .kv
        .range(by_version)
        .await
        .expect("a range")
        .into_inner();
    let versions: Vec<i64> = response.kvs.iter().map(|kv| kv.version).collect();
    assert_eq!(
        (versions, response.more, response.count),
        (vec![8, 9], true, 10)
    );
}

/// Keys with unusual content: long ones, zero bytes, and invalid UTF-8.
#[tokio::test]
async fn keys_may_be_any_bytes() {
    let mut server = Server::start().await;
    let mut client = server.connect().await;
    let keys: [Vec<u8>; 8] = [
        vec![0],
        vec![0, 0],
        vec![0xff],
        vec![0xff; 300],
        vec![b'k'; 511],
        vec![b'k'; 512],
        vec![b'k'; 70_000],
        vec![0xc3, 0x28],
    ];
    for (at, key) in keys.iter().enumerate() {
        let request = PutRequest {
            key: Bytes::from(key.clone()),
            value: vec![u8::try_from(at).expect("few")].into(),
            ..Default::default()
        };
        client.kv.put(request).await.expect("a put");
    }
    for (at, key) in keys.iter().enumerate() {
        let request = RangeRequest {
            key: Bytes::from(key.clone()),
            ..Default::default()
        };
        let response = client
            .kv
            .range(request)
            .await
            .expect("a range")
            .into_inner();
        assert_eq!(response.kvs.len(), 1);
        assert_eq!(response.kvs[0].key, &key[..]);
        assert_eq!(usize::from(response.kvs[0].value[0]), at);
    }
    server.assert_healthy("odd keys").await;
}

/// An unknown alarm action changes nothing and returns a valid response.
#[tokio::test]
async fn unknown_alarm_actions_are_answered() {
    let mut server = Server::start_own().await;
    let mut client = server.connect().await;
    for (action, alarm) in [
        (77, 1),
        (-1, 0),
        (0, 77),
        (0, -1),
        (0, i32::MAX),
        (i32::MIN, 2),
    ] {
        let request = AlarmRequest {
            action,
            member_id: u64::MAX,
            alarm,
        };
        match client.maintenance.alarm(request).await {
            Ok(response) => assert!(response.into_inner().alarms.is_empty()),
            Err(status) => assert_eq!(status.message(), "etcdserver: unknown method"),
        }
    }
    let undefined = AlarmRequest {
        action: 1,
        member_id: 1,
        alarm: 9,
    };
    let status = client.maintenance.alarm(undefined).await.unwrap_err();
    assert_eq!(status.message(), "etcdserver: unknown alarm type");
    let list = client.maintenance.alarm(AlarmRequest::default()).await;
    assert!(list.expect("a list").into_inner().alarms.is_empty());
    server.assert_healthy("unknown alarms").await;
}

/// Unusual watch ids and unknown filters. Unknown ids in cancel requests are ignored.
#[tokio::test]
async fn odd_watches_are_answered_in_order() {
    let mut server = Server::start().await;
    let mut client = server.connect().await;
    let create = |watch_id, filters: &[i32]| WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "odd".into(),
            watch_id,
            filters: filters.to_vec(),
            ..Default::default()
        })),
    };
    let cancel = |watch_id| WatchRequest {
        request_union: Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })),
    };
    let requests = vec![
        WatchRequest::default(),
        cancel(0),
        cancel(-1),
        cancel(i64::MIN),
        cancel(i64::MAX),
        create(i64::MAX, &[77, -1]),
        create(0, &[0, 0, 1, 1, 9]),
        create(5, &[]),
        cancel(5),
        cancel(5),
        create(0, &[]),
    ];
    let (sender, receiver) = tokio::sync::mpsc::channel(requests.len());
    for request in requests {
        sender.try_send(request).expect("space");
    }
    let stream = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let mut responses = client
        .watch
        .watch(stream)
        .await
        .expect("a stream")
        .into_inner();
    let mut reported = Vec::new();
    for _ in 0..5 {
        let WatchResponse {
            watch_id,
            created,
            canceled,
            ..
        } = responses
            .message()
            .await
            .expect("a response")
            .expect("more");
        reported.push((watch_id, created, canceled));
    }
    let expected = [
        (i64::MAX, true, false),
        (0, true, false),
        (5, true, false),
        (5, false, true),
        (1, true, false),
    ];
    assert_eq!(reported, expected);
    client.put("odd", "v").await.expect("a put");
    let mut seen = Vec::new();
    for _ in 0..2 {
        let response = responses.message().await.expect("an event").expect("more");
        assert_eq!(response.events.len(), 1);
        seen.push(response.watch_id);
    }
    seen.sort_unstable();
    assert_eq!(
        seen,
        [1, i64::MAX],
        "the one that filters both kinds sees nothing"
    );
    drop(sender);
    server.assert_healthy("odd watches").await;
}

/// An excessively nested transaction is rejected and does not overflow the stack.
#[tokio::test]
async fn deeply_nested_transactions_are_rejected() {
    let mut server = Server::start_own().await;
    let mut client = server.connect().await;
    let nest = |txn: TxnRequest| TxnRequest {
        success: vec![RequestOp {
            request: Some(request_op::Request::RequestTxn(txn)),
        }],
        ..Default::default()
    };
    for depth in [60, 127, 200, 1000] {
        let txn = (0..depth).fold(TxnRequest::default(), |txn, _| nest(txn));
        if let Err(status) = client.kv.txn(txn).await {
            let code = status.code();
            assert!(
                matches!(code, Code::InvalidArgument | Code::Internal),
                "{depth}: {status}"
            );
        } else {
            assert!(depth <= 127, "more levels than operations are allowed");
        }
    }
    server.assert_healthy("bottomless transactions").await;
}
