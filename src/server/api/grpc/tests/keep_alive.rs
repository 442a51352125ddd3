//! Tests that keep-alive streams behave the same on the fast path and on the slow path.

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::TcpStream;
use tokio_stream::StreamExt;

use super::{super::unary, *};
use crate::api::shares::{CLIENT_PIPELINED_RENEWALS_MAX, PIPELINED_RENEWALS_MAX};

/// Response received by a client, and the metrics afterwards.
#[derive(PartialEq, Debug)]
struct StreamOutcome {
    responses: Bytes,
    status: Option<String>,
    message: Option<String>,
    metrics: Vec<String>,
}

fn core(request: Request) -> Result<Response, ApiError> {
    match request {
        Request::LeaseKeepAlive(request) if request.id == 2 => Err(ApiError::LeaseNotFound),
        Request::LeaseKeepAlive(request) if request.id == 4 => Err(ApiError::NoLeader),
        Request::LeaseKeepAlive(request) if request.id == 5 => Ok(Response::Health),
        Request::LeaseKeepAlive(request) => {
            Ok(Response::LeaseKeepAlive(rpc::LeaseKeepAliveResponse {
                header: header(7),
                id: request.id,
                ttl: 9,
            }))
        }
        other => panic!("{other:?}"),
    }
}

/// Sends these bytes on a new stream.
async fn send_message(sent: &[u8], more: Option<(&'static str, &'static str)>) -> StreamOutcome {
    let fixture = fixture(ApiLimits::default()).await;
    let socket = TcpStream::connect(&fixture.address).await.unwrap();
    let (handle, _stop) = fixture.respond_with(core);
    let started =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(socket)).await;
    let (mut sender, connection) = started.unwrap();
    tokio::spawn(connection);
    let mut request = http::Request::post("http://x/etcdserverpb.Lease/LeaseKeepAlive")
        .header("content-type", "application/grpc")
        .header("client-api-version", "3.6");
    if let Some((name, value)) = more {
        request = request.header(name, value);
    }
    let request = request.body(Full::new(Bytes::copy_from_slice(sent)));
    let response = sender.send_request(request.unwrap()).await.unwrap();
    assert_eq!(response.headers()["content-type"], "application/grpc");
    let body = response.into_body().collect().await.unwrap();
    let trailers = body.trailers().cloned().unwrap_or_default();
    let text = |name| Some(trailers.get(name)?.to_str().unwrap().to_owned());
    let counted = |line: &&str| {
        let names = ["LeaseKeepAlive", "client_requests", "stream_failures"];
        !line.ends_with(" 0") && names.iter().any(|name| line.contains(name))
    };
    let metrics = handle.instruments().text(&[]);
    let status = text("grpc-status");
    let completed_ok = status.as_deref() == Some("0");
    StreamOutcome {
        status,
        message: text("grpc-message"),
        responses: body.to_bytes(),
        // After an error, the paths differ in whether they count later messages as received.
        metrics: metrics
            .lines()
            .filter(counted)
            .filter(|line| completed_ok || !line.contains("received"))
            .map(str::to_owned)
            .collect(),
    }
}

fn encode_requests(ids: &[i64]) -> Vec<u8> {
    let framed = |id: &i64| unary::framed(&rpc::LeaseKeepAliveRequest { id: *id });
    ids.iter().flat_map(framed).collect()
}

/// Byte sequences that are not valid messages.
const INVALID: [&[u8]; 4] = [
    &[1, 0, 0, 0, 2, 8, 1],
    &[0, 255, 0, 0, 0, 1],
    &[0, 0, 0, 0, 2, 8],
    &[0, 0],
];

/// Goal: responses and metrics do not depend on the path. Method: send the same bytes on both. A
/// `grpc-encoding` header selects the slow path.
#[tokio::test]
async fn both_paths_return_equal_results() {
    let valid = [
        encode_requests(&[]),
        encode_requests(&[1]),
        encode_requests(&[1, 2, 3]),
        encode_requests(&[1, 4, 3]),
        encode_requests(&[1, 5, 3]),
        [&encode_requests(&[1])[..], &[0, 0, 0, 0, 0]].concat(),
        [&encode_requests(&[1])[..], &[0, 0, 0, 0, 2, 0xff, 0xff]].concat(),
        // A message with an unknown field.
        vec![0, 0, 0, 0, 4, 8, 3, 16, 1],
    ];
    let invalid = INVALID.map(|invalid| [&encode_requests(&[1]), invalid].concat());
    for text in valid.iter().chain(&invalid) {
        let short = send_message(text, None).await;
        let general = send_message(text, Some(("grpc-encoding", "identity"))).await;
        assert_eq!(short, general, "{text:?}");
        assert!(short.status.is_some());
    }
    let three = send_message(&valid[2], None).await;
    let (status, metrics) = (three.status.as_deref(), three.metrics.join("\n"));
    assert_eq!(status, Some("0"));
    let mut responses = &three.responses[..];
    for (id, ttl) in [(1, 9), (2, 0), (3, 9)] {
        let length = usize::from(responses[4]);
        let response = rpc::LeaseKeepAliveResponse::decode(&responses[5..5 + length]).unwrap();
        assert_eq!((response.id, response.ttl), (id, ttl));
        responses = &responses[5 + length..];
    }
    let labels = "{grpc_method=\"LeaseKeepAlive\",grpc_service=\"etcdserverpb.Lease\",\
                  grpc_type=\"bidi_stream\"}";
    for (name, count) in [("started", 1), ("msg_received", 3), ("msg_sent", 3)] {
        let line = format!("grpc_server_{name}_total{labels} {count}");
        assert!(metrics.contains(&line), "{line} in {metrics}");
    }
}

/// Returns the bytes of a connection that opens a stream with one header field and a body.
fn stream_of(sent: &[u8], (name, value): (&str, &str)) -> Vec<u8> {
    let string = |text: &str| [&[text.len() as u8][..], text.as_bytes()].concat();
    let field = |name, value| [vec![0], string(name), string(value)].concat();
    let block = [
        vec![0x83, 0x86, 0x04],
        string("/etcdserverpb.Lease/LeaseKeepAlive"),
        field("content-type", "application/grpc"),
        field(name, value),
    ]
    .concat();
    let frame = |payload: &[u8], kind, flags, stream| {
        let header = [0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream];
        [&header[..], payload].concat()
    };
    [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(&[], 4, 0, 0),
        frame(&block, 1, 4, 1),
        frame(sent, 0, 0, 1),
    ]
    .concat()
}

/// Goal: the oldest call is cancelled in the core when its client disconnects, and calls carry the
/// client's credentials.
#[tokio::test]
async fn a_disconnect_cancels_the_running_call() {
    let mut fixture = fixture(ApiLimits::default()).await;
    let mut socket = TcpStream::connect(&fixture.address).await.unwrap();
    let text = stream_of(&encode_requests(&[1, 2]), ("token", "abc"));
    socket.write_all(&text).await.unwrap();
    let mut calls = Vec::new();
    for id in [1, 2] {
        let (call, credentials, request) = next_call(&mut fixture.events).await;
        assert_eq!(
            credentials.identity,
            crate::api::login::simple_token_identity("abc")
        );
        assert!(matches!(&request, Request::LeaseKeepAlive(request) if request.id == id));
        calls.push(call);
    }
    drop(socket);
    let next = fixture.events.recv().await;
    assert!(matches!(next, Some(Event::Cancel { call }) if call == calls[0]));
    // The other call keeps its permit until the core replies.
    let permits = fixture.handle.renewal_permits();
    assert_eq!(permits.free(), PIPELINED_RENEWALS_MAX - 1);
    fixture.handle.reply(calls[1], Err(ApiError::Timeout));
    assert_eq!(permits.free(), PIPELINED_RENEWALS_MAX);
}

/// Opens a stream that renews these leases and closes its sending side.
async fn renew_all(
    channel: Channel,
    ids: Vec<i64>,
    slow: bool,
) -> tonic::Streaming<rpc::LeaseKeepAliveResponse> {
    let requests = tokio_stream::iter(ids).map(|id| rpc::LeaseKeepAliveRequest { id });
    let mut request = tonic::Request::new(requests);
    if slow {
        let encoding = "identity".parse().unwrap();
        request.metadata_mut().insert("grpc-encoding", encoding);
    }
    let mut client = LeaseClient::new(channel);
    client.lease_keep_alive(request).await.unwrap().into_inner()
}

/// Waits for this number of calls.
async fn next_calls(events: &mut Events, count: usize) -> Vec<(CallId, Request)> {
    let mut calls = Vec::new();
    for _ in 0..count {
        let next = tokio::time::timeout(Duration::from_secs(30), next_call(events)).await;
        let (call, _, request) = next.expect("a further renewal starts");
        calls.push((call, request));
    }
    calls
}

/// Goal: renewals do not wait for each other, and responses, errors and the end of the stream keep
/// their order. Method: the core replies in reverse order, once all renewals have arrived.
#[tokio::test]
async fn concurrent_renewals_are_answered_in_order() {
    for (slow, third) in [(false, 3), (false, 4), (true, 3), (true, 4)] {
        let mut fixture = fixture(ApiLimits::default()).await;
        let mut responses = renew_all(fixture.channel().await, vec![1, 2, third, 6], slow).await;
        for (call, request) in next_calls(&mut fixture.events, 4).await.into_iter().rev() {
            fixture.handle.reply(call, core(request));
        }
        let mut answered = Vec::new();
        let end = loop {
            match responses.message().await {
                Ok(Some(response)) => answered.push((response.id, response.ttl)),
                end => break end.map_err(|status| status.code()),
            }
        };
        let expected = match third {
            3 => (vec![(1, 9), (2, 0), (3, 9), (6, 9)], Ok(None)),
            _ => (vec![(1, 9), (2, 0)], Err(Code::Unavailable)),
        };
        assert_eq!((answered, end), expected);
    }
}

/// Goal: a connection holds only its share of the permits, a stream without a permit still runs one
/// renewal, and responses that are not sent yet hold no permit.
#[tokio::test]
async fn concurrent_renewals_are_limited() {
    let limit = CLIENT_PIPELINED_RENEWALS_MAX;
    for slow in [false, true] {
        let mut fixture = fixture(ApiLimits::default()).await;
        let channel = fixture.channel().await;
        let _flood = renew_all(channel.clone(), vec![1; 2 * limit], slow).await;
        let calls = next_calls(&mut fixture.events, 1 + limit).await;
        let _second = renew_all(channel, vec![3, 3], slow).await;
        let mut others = next_calls(&mut fixture.events, 1).await;
        let _third = renew_all(fixture.channel().await, vec![6, 6], slow).await;
        others.extend(next_calls(&mut fixture.events, 2).await);
        for ((_, request), id) in others.iter().zip([3, 6, 6]) {
            assert!(matches!(request, Request::LeaseKeepAlive(request) if request.id == id));
        }
        for (call, request) in calls.into_iter().skip(1) {
            fixture.handle.reply(call, core(request));
        }
        while fixture.handle.renewal_permits().free() < PIPELINED_RENEWALS_MAX - 2 {
            tokio::task::yield_now().await;
        }
    }
}

/// Goal: both open and new streams end with an error once the core has stopped.
#[tokio::test]
async fn a_stopped_core_ends_streams() {
    let mut fixture = fixture(ApiLimits::default()).await;
    let mut client = LeaseClient::new(fixture.channel().await);
    for at in 0..2 {
        let ids = tokio_stream::iter([1]).chain(tokio_stream::pending());
        let requests = ids.map(|id| rpc::LeaseKeepAliveRequest { id });
        let responses = client.lease_keep_alive(requests).await.unwrap();
        if at == 0 {
            next_call(&mut fixture.events).await;
        }
        fixture.handle.close();
        let end = responses.into_inner().message().await.unwrap_err();
        assert_eq!(end.message(), ApiError::Stopped.text());
    }
}

/// Goal: a stream whose client requires a leader ends when the core reports that there is none, on
/// both paths, also while a message waits for its response. Streams of other clients stay open.
#[tokio::test]
async fn streams_end_when_the_leader_is_lost() {
    for (slow, busy) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut fixture = fixture(ApiLimits::default()).await;
        let mut client = LeaseClient::new(fixture.channel().await);
        let ids = tokio_stream::iter([1]).chain(tokio_stream::pending());
        let requests = ids.map(|id| rpc::LeaseKeepAliveRequest { id });
        let mut request = tonic::Request::new(requests);
        let metadata = request.metadata_mut();
        metadata.insert("hasleader", "true".parse().unwrap());
        if slow {
            metadata.insert("grpc-encoding", "identity".parse().unwrap());
        }
        let mut responses = client.lease_keep_alive(request).await.unwrap().into_inner();
        let Some(Event::LeaderRequired { stream }) = fixture.events.recv().await else {
            panic!("the core is told first");
        };
        let (call, _, request) = next_call(&mut fixture.events).await;
        if !busy {
            fixture.handle.reply(call, core(request));
            assert_eq!(responses.message().await.unwrap().unwrap().ttl, 9);
        }
        let item = StreamItem::End(ApiError::NoLeader);
        fixture.handle.stream_item(stream, item);
        let end = responses.message().await.unwrap_err();
        assert_eq!(end.code(), Code::Unavailable);
        assert_eq!(end.message(), ApiError::NoLeader.text());
        if busy {
            let next = fixture.events.recv().await;
            assert!(matches!(next, Some(Event::Cancel { call: given_up }) if given_up == call));
        }
    }
}

/// Goal: the core is notified when a client that required a leader has disconnected.
#[tokio::test]
async fn a_disconnect_ends_the_leader_requirement() {
    let mut fixture = fixture(ApiLimits::default()).await;
    let mut socket = TcpStream::connect(&fixture.address).await.unwrap();
    let text = stream_of(&[], ("hasleader", "true"));
    socket.write_all(&text).await.unwrap();
    let Some(Event::LeaderRequired { stream }) = fixture.events.recv().await else {
        panic!("a leader is required");
    };
    drop(socket);
    let next = fixture.events.recv().await;
    assert!(matches!(next, Some(Event::StreamClosed { stream: closed }) if closed == stream));
}
