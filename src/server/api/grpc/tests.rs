//! Tests with real clients over a socket. A function replaces the core.

use std::{ops::ControlFlow, time::Duration};

use bytes::Bytes;
use fated_core::{
    backend::{Backend, Memory, WriteBatch, stream::read_chunk},
    bolt::Reader,
    kernel::{
        ApiError, Bucket, CallId, Event, Request, Response, SnapshotId, StreamItem, StreamRequest,
    },
};
use fated_net::{ListenOptions, TcpListener};
use fated_proto::{
    etcdserverpb as rpc,
    etcdserverpb::{
        kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
        watch_client::WatchClient,
    },
    mvccpb::KeyValue,
    v3electionpb::{LeaderRequest, election_client::ElectionClient},
};
use http_body_util::BodyExt;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{mpsc, watch},
};
use tonic::{Code, transport::Channel};

use crate::api::{
    ApiLimits, Handle,
    serve::{ClientListener, ClientService},
};

mod credentials;
mod keep_alive;
mod memory;
mod recipes;

type Events = mpsc::UnboundedReceiver<Event>;

struct Fixture {
    address: String,
    handle: Handle,
    events: Events,
    stop: watch::Sender<bool>,
}

async fn fixture(limits: ApiLimits) -> Fixture {
    let (sender, events) = mpsc::unbounded_channel();
    let handle = Handle::new(sender, limits);
    let listener = TcpListener::bind("127.0.0.1:0", ListenOptions::default())
        .await
        .unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (stop, stopped) = watch::channel(false);
    let service = ClientService::new(handle.clone());
    tokio::spawn(service.serve(ClientListener::Tcp(listener), stopped));
    Fixture {
        address,
        handle,
        events,
        stop,
    }
}

impl Fixture {
    async fn channel(&self) -> Channel {
        let endpoint = Channel::from_shared(format!("http://{}", self.address)).unwrap();
        endpoint.connect().await.unwrap()
    }

    /// Answers all calls with this function in place of the core.
    fn respond_with(
        self,
        mut core: impl FnMut(Request) -> Result<Response, ApiError> + Send + 'static,
    ) -> (Handle, watch::Sender<bool>) {
        let (handle, mut events) = (self.handle.clone(), self.events);
        tokio::spawn(async move {
            while let Some(event) = events.recv().await {
                if let Event::Call { call, request, .. } = event {
                    handle.reply(call, core(request));
                }
            }
        });
        (self.handle, self.stop)
    }
}

fn header(revision: i64) -> Option<rpc::ResponseHeader> {
    Some(rpc::ResponseHeader {
        revision,
        ..Default::default()
    })
}

async fn next_call(events: &mut Events) -> (CallId, fated_core::kernel::Credentials, Request) {
    match events.recv().await {
        Some(Event::Call {
            call,
            credentials,
            request,
        }) => (call, credentials, request),
        other => panic!("{other:?}"),
    }
}

/// Goal: a client cannot keep its logins out of the audit log by cancelling them.
#[tokio::test]
async fn a_cancelled_login_is_audited() {
    let mut fixture = fixture(ApiLimits::default()).await;
    let audit = std::sync::Arc::new(crate::api::audit::AuditLog::default());
    fixture.handle.set_audit_log(audit.clone());
    let mut client = rpc::auth_client::AuthClient::new(fixture.channel().await);
    let request = rpc::AuthenticateRequest {
        name: "ann".to_owned(),
        password: "guess".to_owned(),
    };
    let login = tokio::spawn(async move { client.authenticate(request).await });
    let _unanswered = next_call(&mut fixture.events).await;
    login.abort();
    let cancel = fixture.events.recv().await;
    assert!(matches!(cancel, Some(Event::Cancel { .. })));
    audit.close();
    let mut line = String::new();
    for record in audit.collect(Duration::ZERO).records {
        record.write("now", "", &mut line);
    }
    let expected = r#"Auth/Authenticate","name":"ann","outcome":"no answer"#;
    assert!(line.contains(expected), "{line}");
}

#[tokio::test]
async fn a_put_returns_the_response_or_the_error() {
    let mut fixture = fixture(ApiLimits::default()).await;
    let mut client = KvClient::new(fixture.channel().await);
    let put = rpc::PutRequest {
        key: Bytes::from_static(b"k"),
        ..Default::default()
    };
    let mut request = tonic::Request::new(put.clone());
    let metadata = request.metadata_mut();
    metadata.insert("authorization", "Bearer abc".parse().unwrap());
    metadata.insert("hasleader", "true".parse().unwrap());
    let pending_call = tokio::spawn(async move {
        let first = client.put(request).await;
        (first, client.put(put).await)
    });
    let (call, credentials, request) = next_call(&mut fixture.events).await;
    assert_eq!(
        credentials.identity,
        crate::api::login::simple_token_identity("abc")
    );
    assert!(credentials.require_leader);
    assert!(matches!(request, Request::Put(put) if put.key == "k"));
    let response = rpc::PutResponse {
        header: header(7),
        prev_kv: None,
    };
    fixture.handle.reply(call, Ok(Response::Put(response)));
    let (call, credentials, _) = next_call(&mut fixture.events).await;
    assert_eq!(credentials, Default::default());
    fixture.handle.reply(call, Err(ApiError::NoSpace));
    // The put fails only once the alarm is set.
    for errors in [vec![], vec!["memberID:1 alarm:NOSPACE".to_owned()]] {
        assert!(!pending_call.is_finished());
        let (call, _, request) = next_call(&mut fixture.events).await;
        assert!(matches!(request, Request::Status(_)), "{request:?}");
        let status = rpc::StatusResponse {
            errors,
            ..Default::default()
        };
        fixture.handle.reply(call, Ok(Response::Status(status)));
    }
    let (first, second) = pending_call.await.unwrap();
    assert_eq!(first.unwrap().into_inner().header, header(7));
    let rejection = second.unwrap_err();
    assert_eq!(rejection.code(), Code::ResourceExhausted);
    assert_eq!(rejection.message(), ApiError::NoSpace.text());
}

#[tokio::test]
async fn bad_requests_do_not_reach_the_core() {
    let mut fixture = fixture(ApiLimits {
        request_bytes_max: 1000,
        ..Default::default()
    })
    .await;
    let mut client = KvClient::new(fixture.channel().await);
    let large = rpc::PutRequest {
        key: Bytes::from_static(b"k"),
        value: Bytes::from(vec![0; 600 * 1024]),
        ..Default::default()
    };
    let rejection = client.put(large).await.unwrap_err();
    assert_eq!(rejection.code(), Code::ResourceExhausted);
    let text = rejection.message();
    assert!(
        text.starts_with("grpc: received message larger than max ("),
        "{text}"
    );
    assert!(
        text.ends_with(&format!("vs. {})", 1000 + 512 * 1024)),
        "{text}"
    );
    let sorted = rpc::RangeRequest {
        key: Bytes::from_static(b"k"),
        sort_order: 2,
        ..Default::default()
    };
    let rejection = client.range_stream(sorted).await.unwrap_err();
    assert_eq!(rejection.code(), Code::Unimplemented);
    assert!(fixture.events.try_recv().is_err());
}

#[tokio::test]
async fn core_errors_precede_validation_errors() {
    let fixture = fixture(ApiLimits::default()).await;
    let mut client = KvClient::new(fixture.channel().await);
    let mut maintenance = MaintenanceClient::new(fixture.channel().await);
    let (requested, mut seen) = mpsc::unbounded_channel();
    let _core = fixture.respond_with(move |request| {
        requested.send(request).unwrap();
        Err(ApiError::NoLeader)
    });
    let empty = rpc::RangeRequest::default();
    let inner = Box::new(Request::Range(empty.clone()));
    let expected = Request::Invalid(ApiError::EmptyKey, inner);
    let rejection = client.range(empty.clone()).await.unwrap_err();
    assert_eq!(rejection.message(), ApiError::NoLeader.text());
    assert_eq!(seen.recv().await, Some(expected.clone()));
    let rejection = client.range_stream(empty).await.unwrap_err();
    assert_eq!(rejection.message(), ApiError::NoLeader.text());
    assert_eq!(seen.recv().await, Some(expected));
    let invalid = rpc::DowngradeRequest {
        action: 99,
        ..Default::default()
    };
    let inner = Box::new(Request::Downgrade(invalid.clone()));
    let expected = Request::Invalid(ApiError::UnknownMethod, inner);
    assert!(maintenance.downgrade(invalid).await.is_err());
    assert_eq!(seen.recv().await, Some(expected));
}

#[tokio::test]
async fn a_deadline_cancels_the_call() {
    let mut fixture = fixture(ApiLimits::default()).await;
    let mut client = KvClient::new(fixture.channel().await);
    let mut request = tonic::Request::new(rpc::RangeRequest {
        key: Bytes::from_static(b"k"),
        ..Default::default()
    });
    // Long enough that the call reaches the core on a busy machine.
    request.set_timeout(Duration::from_secs(2));
    let pending_call = tokio::spawn(async move { client.range(request).await });
    let (waiting, _, _) = next_call(&mut fixture.events).await;
    let cancelled = fixture.events.recv().await;
    assert!(matches!(cancelled, Some(Event::Cancel { call }) if call == waiting));
    assert!(pending_call.await.unwrap().is_err());
}

/// Reads one chunk from the keys `0000` to `0099` as the core would.
fn chunk(chunk: &fated_core::kernel::RangeChunk, chunks: &mut Vec<u64>) -> Response {
    chunks.push(chunk.keys_max);
    let first = chunk.after.is_none();
    assert_eq!(chunk.request.revision, if first { 0 } else { 42 });
    assert_eq!(chunk.request.serializable, !first);
    let after = chunk.after.clone().unwrap_or_default();
    let limit = match chunk.request.limit {
        0 => usize::MAX,
        limit => usize::try_from(limit).unwrap(),
    };
    let keys: Vec<String> = (0..100)
        .map(|i| format!("{i:04}"))
        .filter(|key| key.as_bytes() > &after[..])
        .collect();
    let take = limit.min(usize::try_from(chunk.keys_max).unwrap());
    let last = take >= keys.len() || take == limit;
    let kvs = keys.iter().take(take).map(|key| KeyValue {
        key: Bytes::copy_from_slice(key.as_bytes()),
        ..Default::default()
    });
    Response::RangeChunk(fated_core::kernel::effect::RangeChunkResponse {
        response: rpc::RangeResponse {
            kvs: kvs.collect(),
            header: if last { header(42) } else { None },
            more: last && take < keys.len(),
            count: if last { 100 } else { 0 },
        },
        revision: 42,
        last,
    })
}

#[tokio::test]
async fn a_range_stream_is_the_range_in_growing_chunks() {
    for (limit, expected, more) in [(0, 100, false), (10, 10, true), (37, 37, true)] {
        let fixture = fixture(ApiLimits::default()).await;
        let mut client = KvClient::new(fixture.channel().await);
        let (sizes, mut seen) = mpsc::unbounded_channel();
        let _core = fixture.respond_with(move |request| match request {
            Request::RangeChunk(request) => {
                let mut chunks = Vec::new();
                let response = chunk(&request, &mut chunks);
                sizes.send(chunks[0]).unwrap();
                Ok(response)
            }
            other => panic!("{other:?}"),
        });
        let request = rpc::RangeRequest {
            key: Bytes::from_static(b"0"),
            range_end: Bytes::from_static(b"1"),
            limit,
            ..Default::default()
        };
        let mut stream = client.range_stream(request).await.unwrap().into_inner();
        let (mut keys, mut last) = (Vec::new(), None);
        while let Some(message) = stream.message().await.unwrap() {
            assert!(last.is_none(), "only the last chunk has a header");
            let response = message.range_response.unwrap();
            keys.extend(response.kvs.iter().map(|kv| kv.key.clone()));
            last = response.header.map(|_| (response.more, response.count));
        }
        assert_eq!(keys.len(), expected);
        assert!(keys.is_sorted());
        assert_eq!(last, Some((more, 100)));
        assert_eq!(seen.recv().await, Some(10));
        if expected > 10 {
            assert_eq!(seen.recv().await, Some(20));
        }
    }
}

#[tokio::test]
async fn keep_alives_of_missing_leases_return_ttl_0() {
    let fixture = fixture(ApiLimits::default()).await;
    let mut client = LeaseClient::new(fixture.channel().await);
    let _core = fixture.respond_with(|request| match request {
        Request::LeaseKeepAlive(request) if request.id == 2 => Err(ApiError::LeaseNotFound),
        Request::LeaseKeepAlive(request) if request.id == 4 => Err(ApiError::NoLeader),
        Request::LeaseKeepAlive(request) => {
            Ok(Response::LeaseKeepAlive(rpc::LeaseKeepAliveResponse {
                header: None,
                id: request.id,
                ttl: 9,
            }))
        }
        other => panic!("{other:?}"),
    });
    let requests = [1, 2, 3, 4, 5].map(|id| rpc::LeaseKeepAliveRequest { id });
    let requests = tokio_stream::iter(requests);
    let mut responses = client
        .lease_keep_alive(requests)
        .await
        .unwrap()
        .into_inner();
    for (id, ttl) in [(1, 9), (2, 0), (3, 9)] {
        let response = responses.message().await.unwrap().unwrap();
        assert_eq!((response.id, response.ttl), (id, ttl));
    }
    let end = responses.message().await.unwrap_err();
    assert_eq!(end.message(), ApiError::NoLeader.text());
}

#[tokio::test]
async fn a_watch_stream_goes_both_ways_and_closes_with_its_client() {
    let mut fixture = fixture(ApiLimits::default()).await;
    let mut client = WatchClient::new(fixture.channel().await);
    let (requests, inbound) = mpsc::channel(4);
    let inbound = tokio_stream::wrappers::ReceiverStream::new(inbound);
    requests.send(rpc::WatchRequest::default()).await.unwrap();
    let mut responses = client.watch(inbound).await.unwrap().into_inner();
    let Some(Event::StreamOpened { stream, .. }) = fixture.events.recv().await else {
        panic!("a watch begins with its stream");
    };
    let Some(Event::StreamItem { item, .. }) = fixture.events.recv().await else {
        panic!("the request follows");
    };
    assert_eq!(item, StreamRequest::Watch(rpc::WatchRequest::default()));
    for watch_id in 0..3 {
        let response = Box::new(rpc::WatchResponse {
            watch_id,
            ..Default::default()
        });
        let item = StreamItem::Watch {
            response,
            bytes: 10,
        };
        fixture.handle.stream_item(stream, item);
    }
    for watch_id in 0..3 {
        let response = responses.message().await.unwrap().unwrap();
        assert_eq!(response.watch_id, watch_id);
    }
    let mut credit = 0;
    while credit < 30 {
        let Some(Event::StreamCredit { bytes, .. }) = fixture.events.recv().await else {
            panic!("what is taken is credited");
        };
        credit += bytes;
    }
    assert_eq!(credit, 30);
    drop((responses, requests, client));
    let closed = fixture.events.recv().await;
    assert!(matches!(closed, Some(Event::StreamClosed { stream: id }) if id == stream));
}

#[tokio::test]
async fn a_snapshot_is_closed_after_its_download() {
    use aws_lc_rs::digest::{SHA256, digest};
    let fixture = fixture(ApiLimits::default()).await;
    let mut client = MaintenanceClient::new(fixture.channel().await);
    let (closed, mut was_closed) = mpsc::unbounded_channel();
    let mut batch = WriteBatch::default();
    for number in 0..1000_u32 {
        let key = Bytes::copy_from_slice(&number.to_be_bytes());
        batch.put(Bucket::Key, key, vec![7; 100].into());
    }
    let memory = Memory::default();
    memory.commit(&batch).unwrap();
    let _core = fixture.respond_with(move |request| match request {
        Request::SnapshotOpen => Ok(Response::SnapshotOpened {
            id: SnapshotId::new(3),
            bytes_estimate: 1000,
        }),
        Request::SnapshotRead { id, cursor } => {
            assert_eq!(id, SnapshotId::new(3));
            let (data, next) = read_chunk(&memory.contents(), cursor.as_ref(), 10_000).unwrap();
            Ok(Response::SnapshotChunk { data, next })
        }
        Request::SnapshotClose { id } => {
            closed.send(id).unwrap();
            Ok(Response::SnapshotClosed)
        }
        other => panic!("{other:?}"),
    });
    let request = rpc::SnapshotRequest::default();
    let mut stream = client.snapshot(request).await.unwrap().into_inner();
    let mut messages = Vec::new();
    while let Some(message) = stream.message().await.unwrap() {
        messages.push(message);
    }
    let sum = messages.pop().unwrap();
    assert_eq!(messages[0].version, "3.7.0");
    let snapshot: Vec<u8> = messages.iter().flat_map(|m| m.blob.to_vec()).collect();
    let mut reader = Reader::open(&snapshot[..], snapshot.len() as u64).unwrap();
    let mut records = 0;
    let mut count = |_: &[u8], value: &[u8]| {
        records += usize::from(value == [7; 100]);
        ControlFlow::Continue(())
    };
    reader.visit(b"key", &mut count).unwrap();
    assert_eq!(records, 1000);
    assert_eq!(sum.blob, digest(&SHA256, &snapshot).as_ref());
    let left: Vec<u64> = messages.iter().map(|m| m.remaining_bytes).collect();
    assert_eq!(left.iter().filter(|left| **left == 0).count(), 1);
    assert_eq!(was_closed.recv().await, Some(SnapshotId::new(3)));
}

async fn get(address: &str, target: &str) -> String {
    let mut socket = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {target} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn plain_http_and_health_checks_share_the_port() {
    let fixture = fixture(ApiLimits::default()).await;
    let (address, channel) = (fixture.address.clone(), fixture.channel().await);
    let (handle, stop) = fixture.respond_with(|request| match request {
        Request::Status(_) => Ok(Response::Status(rpc::StatusResponse {
            storage_version: "3.7.0".to_owned(),
            ..Default::default()
        })),
        Request::Range(range) if range.serializable => Ok(Response::Range(Default::default())),
        Request::Metrics => Ok(Response::Metrics(Vec::new())),
        other => panic!("{other:?}"),
    });
    let metrics = get(&address, "/metrics").await;
    assert!(metrics.starts_with("HTTP/1.1 200"), "{metrics}");
    let header = metrics.split("\r\n\r\n").next().unwrap();
    assert!(
        header.contains("Content-Type: text/plain; version=0.0.4"),
        "{header}"
    );
    assert!(
        metrics.contains("\netcd_server_health_success 0\n"),
        "{metrics}"
    );
    let mut health = tonic_health::pb::health_client::HealthClient::new(channel.clone());
    let check = tonic_health::pb::HealthCheckRequest::default();
    let serving = async |health: &mut tonic_health::pb::health_client::HealthClient<Channel>| {
        let response = health.check(check.clone()).await.unwrap();
        response.into_inner().status == 1
    };
    assert!(!serving(&mut health).await);
    handle.set_ready();
    while !serving(&mut health).await {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let version = get(&address, "/version").await;
    assert!(
        version.contains(r#""etcdserver":"3.7.1","etcdcluster":"3.7.0","storage":"3.7.0""#),
        "{version}"
    );
    let unhealthy = get(&address, "/health").await;
    assert!(unhealthy.starts_with("HTTP/1.1 503"), "{unhealthy}");
    assert!(unhealthy.ends_with("{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n"));
    let ok = get(&address, "/health?serializable=true").await;
    assert!(ok.starts_with("HTTP/1.1 200"), "{ok}");
    assert!(ok.ends_with(r#"{"health":"true","reason":""}"#));
    assert!(get(&address, "/nothing").await.starts_with("HTTP/1.1 404"));
    stop.send_replace(true);
    while TcpStream::connect(&address).await.is_ok() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn a_member_that_refuses_its_state_is_not_serving() {
    use tonic_health::pb::{
        HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
    };

    let fixture = fixture(ApiLimits::default()).await;
    fixture.handle.set_ready();
    let mut health = HealthClient::new(fixture.channel().await);
    let response = health.watch(HealthCheckRequest::default()).await;
    let mut updates = response.unwrap().into_inner();
    for (is_corrupt, expected) in [
        (false, ServingStatus::Serving),
        (true, ServingStatus::NotServing),
    ] {
        fixture.handle.corruption().send_replace(is_corrupt);
        let update =
            async { while updates.message().await.unwrap().unwrap().status() != expected {} };
        tokio::time::timeout(Duration::from_secs(60), update)
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn invalid_protobuf_returns_an_internal_error() {
    let fixture = fixture(ApiLimits::default()).await;
    let services = super::GrpcServices::new(fixture.handle.clone());
    let garbage = Bytes::from_static(&[0, 0, 0, 0, 4, 0x0a, 0xff, 0xff, 0xff]);
    let request = http::Request::post("/etcdserverpb.KV/Put")
        .header("content-type", "application/grpc")
        .body(tonic::body::Body::new(http_body_util::Full::new(garbage)))
        .unwrap();
    let response = services.call(request).await;
    let status = tonic::Status::from_header_map(response.headers()).unwrap();
    assert_eq!(status.code(), Code::Internal);
    let body = response.into_body().collect().await.unwrap();
    assert!(body.to_bytes().is_empty());
}

#[tokio::test]
async fn a_learner_rejects_an_observer_with_an_error() {
    let fixture = fixture(ApiLimits::default()).await;
    let mut client = ElectionClient::new(fixture.channel().await);
    let _core = fixture.respond_with(|_| Err(ApiError::NotSupportedForLearner));
    let leaders = client.observe(LeaderRequest::default()).await.unwrap();
    let end = leaders.into_inner().message().await.unwrap_err();
    assert_eq!(end.message(), ApiError::NotSupportedForLearner.text());
}
