//! Passes hand-written events to the recorder and reads the history back.

use std::sync::Arc;

use fated_checker::{CheckOptions, check, history as h};
use fated_core::kernel::{
    ApiError, CallId, Credentials, Effect, EncodedRange, EncodedTxn, Event, RangeChunk,
    RangeChunkResponse, Request, Response, StreamId, StreamItem, StreamRequest, WatchId,
};
use fated_proto::{etcdserverpb as rpc, mvccpb};

use crate::{Recorder, convert};

/// Recorder of a cluster with the keys `a`, `b` and `c` at revision 2.
struct Recording(Recorder<Vec<u8>>);

impl Recording {
    fn new() -> Self {
        let kvs = pairs("abc").iter().map(convert::pair).collect();
        let meta = h::Meta {
            revision: 2,
            kvs,
            ..h::Meta::default()
        };
        Self(Recorder::new(Vec::new(), meta).unwrap())
    }

    fn call(&mut self, id: u64, origin: &str, request: Request) {
        let credentials = Credentials {
            origin: Some(origin.into()),
            ..Credentials::default()
        };
        let call = CallId::new(id);
        self.0.on_event(
            "m",
            id,
            &Event::Call {
                call,
                credentials,
                request,
            },
        );
    }

    fn reply(&mut self, id: u64, result: Result<Response, ApiError>) {
        let call = CallId::new(id);
        self.0.on_effect("m", id, &Effect::Reply { call, result });
    }

    /// Returns the history, which must pass the check.
    fn finish(self) -> h::History {
        let history = h::History::read(&self.0.finish().unwrap()[..]).unwrap();
        let report = check(&history, &CheckOptions::default());
        assert!(report.is_ok(), "{report}");
        history
    }
}

fn pairs(keys: &str) -> Vec<mvccpb::KeyValue> {
    let pair = |key| mvccpb::KeyValue {
        key: vec![key].into(),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        ..Default::default()
    };
    keys.bytes().map(pair).collect()
}

fn header() -> Option<rpc::ResponseHeader> {
    Some(rpc::ResponseHeader {
        revision: 2,
        ..Default::default()
    })
}

fn put(key: &'static str) -> Request {
    Request::Put(rpc::PutRequest {
        key: key.into(),
        ..Default::default()
    })
}

fn range() -> rpc::RangeRequest {
    rpc::RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        ..Default::default()
    }
}

#[test]
fn only_errors_without_effect_are_failures() {
    let renewal = || Request::LeaseKeepAlive(rpc::LeaseKeepAliveRequest { id: 7 });
    let invalid = || Request::Invalid(ApiError::EmptyKey, Box::new(put("")));
    for (request, error, expected) in [
        (put("a"), ApiError::NoLeader, "Failed"),
        (put("a"), ApiError::TooManyRequests, "Failed"),
        (put("a"), ApiError::PermissionDenied, "Failed"),
        (put("a"), ApiError::Timeout, "Unknown"),
        (put("a"), ApiError::LeaderChanged, "Unknown"),
        (put("a"), ApiError::Stopped, "Unknown"),
        (put("a"), ApiError::NoSpace, "Unknown"),
        (invalid(), ApiError::EmptyKey, "Failed"),
        (invalid(), ApiError::Stopped, "Failed"),
        (Request::Range(range()), ApiError::Timeout, "Failed"),
        (renewal(), ApiError::NoLeader, "Unknown"),
        (renewal(), ApiError::LeaseNotFound, "Ok"),
    ] {
        let mut recording = Recording::new();
        recording.call(1, "x", request);
        recording.reply(1, Err(error));
        let outcome = format!("{:?}", recording.finish().ops[0].outcome);
        assert!(outcome.starts_with(expected), "{error}: {outcome}");
    }
}

#[test]
fn a_response_beyond_the_limit_of_a_line_has_an_unknown_outcome() {
    let mut kvs = pairs("a");
    kvs[0].value = vec![b'x'; h::LINE_BYTES_MAX].into();
    let response = rpc::RangeResponse {
        header: header(),
        kvs,
        ..Default::default()
    };
    let mut recording = Recording::new();
    recording.call(1, "x", Request::Range(range()));
    recording.reply(1, Ok(Response::Range(response)));
    assert_eq!(recording.finish().ops[0].outcome, h::Outcome::Unknown);
}

#[test]
fn a_watch_response_beyond_the_limit_of_a_line_ends_the_recording_of_its_stream() {
    let mut recording = Recording::new();
    let (stream, credentials) = (StreamId::new(1), Credentials::default());
    let opened = Event::StreamOpened {
        stream,
        credentials,
    };
    recording.0.on_event("m", 1, &opened);
    let mut kvs = pairs("a");
    kvs[0].value = vec![b'x'; h::LINE_BYTES_MAX].into();
    let event = mvccpb::Event {
        kv: kvs.pop(),
        ..Default::default()
    };
    for (created, events) in [(true, vec![]), (false, vec![event]), (false, vec![])] {
        let response = Box::new(rpc::WatchResponse {
            header: header(),
            created,
            events,
            ..Default::default()
        });
        let item = StreamItem::Watch { response, bytes: 0 };
        let effect = Effect::Stream { stream, item };
        recording.0.on_effect("m", 2, &effect);
    }
    assert_eq!(recording.finish().watches.len(), 1);
}

#[test]
fn calls_are_written_once_in_order_of_completion() {
    let mut recording = Recording::new();
    for (id, origin) in [(1, "x"), (2, "x"), (3, "y")] {
        recording.call(id, origin, put("a"));
    }
    let call = CallId::new(2);
    assert_eq!(recording.0.operation_id("m", call), Some(2));
    recording.0.on_event("m", 3, &Event::Cancel { call });
    recording.reply(2, Err(ApiError::NoLeader));
    recording.call(4, "x", put("a"));
    recording.call(5, "x", Request::Health);
    recording.0.on_endpoint_lost("m", 6);
    recording.call(1, "x", put("a"));
    let ops = recording.finish().ops;
    let found: Vec<_> = ops
        .iter()
        .map(|op| (op.id, op.client, op.process))
        .collect();
    assert_eq!(
        found,
        [(2, 1, 1), (1, 1, 0), (3, 2, 0), (4, 1, 1), (5, 1, 0)]
    );
    assert!(ops.iter().all(|op| op.outcome == h::Outcome::Unknown));
}

#[test]
fn chunks_and_encoded_responses_are_valid_reads() {
    let mut recording = Recording::new();
    for (id, after, keys, count) in [(1, None, "ab", 0), (2, Some("b".into()), "c", 3)] {
        let chunk = RangeChunk {
            request: range(),
            after,
            keys_max: 2,
        };
        recording.call(id, "x", Request::RangeChunk(chunk));
        let last = count > 0;
        let response = rpc::RangeResponse {
            header: header(),
            kvs: pairs(keys),
            more: !last,
            count,
        };
        recording.reply(
            id,
            Ok(Response::RangeChunk(RangeChunkResponse {
                response,
                revision: 2,
                last,
            })),
        );
    }
    let encoded = EncodedRange {
        rest: rpc::RangeResponse {
            header: header(),
            count: 3,
            ..Default::default()
        },
        parts: vec![EncodedRange::part_of(&pairs("abc"))],
    };
    recording.call(3, "x", Request::Range(range()));
    recording.reply(3, Ok(Response::EncodedRange(encoded.clone())));
    let request = Some(rpc::request_op::Request::RequestRange(range()));
    let txn = rpc::TxnRequest {
        // A comparison without an operand is true for an absent key.
        compare: vec![rpc::Compare {
            key: "absent".into(),
            ..Default::default()
        }],
        success: vec![rpc::RequestOp { request }],
        failure: Vec::new(),
    };
    recording.call(4, "x", Request::Txn(txn));
    let mut reply = EncodedTxn::default();
    reply.push_range(encoded);
    (reply.rest.header, reply.rest.succeeded) = (header(), true);
    recording.reply(4, Ok(Response::EncodedTxn(reply)));
    let ops = recording.finish().ops;
    assert_eq!(ops.iter().filter(|op| op.ret.is_some()).count(), 4);
}

#[test]
fn watches_with_automatic_ids_match_their_requests() {
    let mut recording = Recording::new();
    let (stream, credentials) = (StreamId::new(1), Credentials::default());
    recording.0.on_event(
        "m",
        1,
        &Event::StreamOpened {
            stream,
            credentials,
        },
    );
    for key in ["a", "b"] {
        let create = rpc::WatchCreateRequest {
            key: key.into(),
            start_revision: 2,
            fragment: true,
            ..Default::default()
        };
        let request_union = Some(rpc::watch_request::RequestUnion::CreateRequest(create));
        let item = StreamRequest::Watch(rpc::WatchRequest { request_union });
        recording
            .0
            .on_event("m", 2, &Event::StreamItem { stream, item });
    }
    let created = |watch_id| StreamItem::Watch {
        response: Box::new(rpc::WatchResponse {
            header: header(),
            watch_id,
            created: true,
            ..Default::default()
        }),
        bytes: 0,
    };
    let events = vec![mvccpb::Event {
        kv: pairs("b").pop(),
        ..Default::default()
    }];
    let shared = StreamItem::Shared {
        watch: WatchId::new(1),
        response: Arc::new(rpc::WatchResponse {
            header: header(),
            events,
            fragment: true,
            ..Default::default()
        }),
        bytes: 0,
    };
    for item in [
        created(0),
        created(1),
        shared,
        StreamItem::End(ApiError::NoLeader),
    ] {
        recording
            .0
            .on_effect("m", 3, &Effect::Stream { stream, item });
    }
    recording
        .0
        .on_event("m", 4, &Event::StreamClosed { stream });
    let items: Vec<_> = recording
        .finish()
        .watches
        .into_iter()
        .map(|line| line.item)
        .collect();
    let [
        _,
        h::WatchItem::Created(second),
        h::WatchItem::Response(events),
        h::WatchItem::Closed,
    ] = &items[..]
    else {
        panic!("{items:?}");
    };
    assert_eq!((second.call, second.request.key.bytes()), (2, &b"b"[..]));
    assert_eq!((events.watch_id, events.fragment), (1, true));
}

#[test]
fn a_write_error_is_reported_until_the_end() {
    let mut space = [0; 300];
    let mut recorder = Recorder::new(&mut space[..], h::Meta::default()).unwrap();
    for id in 1..10 {
        let (call, credentials) = (CallId::new(id), Credentials::default());
        recorder.on_event(
            "m",
            id,
            &Event::Call {
                call,
                credentials,
                request: put("a"),
            },
        );
        recorder.on_event("m", id, &Event::Cancel { call });
    }
    assert!(recorder.flush().is_err());
    assert!(recorder.finish().is_err());
}
