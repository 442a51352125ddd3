//! Large responses that arrive after others have taken the memory for clients.

use std::sync::Arc;

use fated_core::kernel::{Credentials, EncodedRange};

use super::*;
use crate::api::{
    grpc::CoreService,
    shares::{ClientShare, WAIT_TIMEOUT},
};

static MEBIBYTE: [u8; 1 << 20] = [0; 1 << 20];

fn large_response(request: Request) -> Response {
    let parts = vec![Bytes::from_static(&MEBIBYTE); 40];
    match request {
        Request::Range(_) => Response::EncodedRange(EncodedRange {
            rest: rpc::RangeResponse::default(),
            parts,
        }),
        _ => Response::LeaseTimeToLive(rpc::LeaseTimeToLiveResponse {
            keys: parts,
            ..Default::default()
        }),
    }
}

/// Goal: a list that is dropped for lack of memory waits for its own client without delaying a
/// stop, and fails if it is dropped again after its deadline. Method: another response of its
/// connection is stored each time the list is read.
#[tokio::test]
async fn a_dropped_list_has_a_deadline_and_delays_no_stop() {
    let mut fixture = fixture(ApiLimits::default()).await;
    let (handle, share) = (fixture.handle.clone(), ClientShare::new());
    handle.limit_client_memory(16 << 20);
    let service = CoreService { handle };
    let (handle, idle_holds) = (&service.handle, service.handle.drain().hold_count());
    let list = rpc::RangeRequest {
        key: "a".into(),
        range_end: "b".into(),
        ..Default::default()
    };
    let read = service.execute_range(Credentials::default(), list);
    let mut read = Box::pin(Arc::clone(&share).during(read));
    assert!(futures_util::FutureExt::now_or_never(&mut read).is_none());
    assert_eq!(handle.drain().hold_count(), idle_holds + 1);
    let parts = vec![Bytes::from_static(&MEBIBYTE); 40];
    let earlier = handle.large_reads().unsent().hold(&share, parts.clone());
    let (call, _, request) = next_call(&mut fixture.events).await;
    handle.reply(call, Ok(large_response(request)));
    assert!(futures_util::FutureExt::now_or_never(&mut read).is_none());
    assert_eq!(handle.drain().hold_count(), idle_holds);
    let waited = tokio::time::timeout(WAIT_TIMEOUT + Duration::from_millis(100), &mut read);
    assert!(waited.await.is_err());
    drop(earlier);
    assert!(futures_util::FutureExt::now_or_never(&mut read).is_none());
    let _later = handle.large_reads().unsent().hold(&share, parts);
    let (call, _, request) = next_call(&mut fixture.events).await;
    handle.reply(call, Ok(large_response(request)));
    let ended = tokio::time::timeout(Duration::from_secs(30), read).await;
    let error = ended.unwrap().err().unwrap();
    assert_eq!(error.message(), "etcdserver: too many requests");
}

/// Goal: a large page waits until its client has taken the earlier one, and a large list of a lease
/// is rejected meanwhile. Another client is served.
#[tokio::test]
async fn a_large_page_waits_for_its_client() {
    let fixture = fixture(ApiLimits::default()).await;
    let (handle, _stop) = fixture.respond_with(|request| Ok(large_response(request)));
    handle.limit_client_memory(16 << 20);
    let (service, late) = (CoreService { handle }, ClientShare::new());
    let page = rpc::RangeRequest {
        key: "a".into(),
        range_end: "b".into(),
        limit: 500,
        ..Default::default()
    };
    let read = |share: &Arc<ClientShare>| {
        let call = service.execute_range(Credentials::default(), page.clone());
        Box::pin(Arc::clone(share).during(call))
    };
    let first = read(&late).await.unwrap();
    let mut second = read(&late);
    let early = tokio::time::timeout(Duration::from_millis(100), &mut second).await;
    assert!(early.is_err() && late.unsent.bytes() < 41 << 20);
    drop(read(&ClientShare::new()).await.unwrap());
    let keys = Request::LeaseTimeToLive(rpc::LeaseTimeToLiveRequest { id: 1, keys: true });
    let keys = Arc::clone(&late).during(service.execute(Credentials::default(), keys));
    assert_eq!(
        keys.await.unwrap_err().message(),
        "etcdserver: too many requests"
    );
    drop(first);
    assert!(second.await.is_ok());
}

/// Goal: the part of a list in JSON that its client has taken no longer counts.
#[tokio::test]
async fn a_json_list_counts_until_it_is_taken() {
    use crate::api::{grpc::GrpcServices, http::gateway};

    let fixture = fixture(ApiLimits::default()).await;
    let (handle, _stop) = fixture.respond_with(|_| {
        let record = KeyValue {
            value: Bytes::from_static(&MEBIBYTE),
            ..Default::default()
        };
        Ok(Response::EncodedRange(EncodedRange {
            rest: rpc::RangeResponse::default(),
            parts: vec![EncodedRange::part_of(&[record]); 2],
        }))
    });
    let list = r#"{"key":"YQ==","range_end":"Yg==","limit":500}"#.to_owned();
    let request = http::Request::post("/v3/kv/range").body(tonic::body::Body::new(list));
    let share = ClientShare::new();
    let response = gateway::respond(GrpcServices::new(handle), request.unwrap());
    let mut body = Arc::clone(&share).during(response).await.into_body();
    let whole = share.unsent.bytes();
    let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
    assert_eq!(share.unsent.bytes() + first.len(), whole);
    let rest = body.collect().await.unwrap().to_bytes();
    let list: serde_json::Value = serde_json::from_slice(&[first, rest].concat()).unwrap();
    assert_eq!(list["kvs"].as_array().unwrap().len(), 2);
    assert_eq!(share.unsent.bytes(), 0);
}

/// Goal: a message of a stream counts from the time it is queued until the response is dropped,
/// even if the connection never takes it.
#[tokio::test]
async fn a_queued_message_counts_for_its_connection() {
    use crate::api::grpc::{MessageSender, stream};

    let fixture = fixture(ApiLimits::default()).await;
    let memory = fixture.handle.client_memory();
    let (report, reported) = tokio::sync::oneshot::channel();
    let work = move |sender: MessageSender<KeyValue>| async move {
        let message = KeyValue {
            value: Bytes::from_static(&MEBIBYTE),
            ..Default::default()
        };
        sender.send(message).await.unwrap();
        drop(sender);
        report.send(()).unwrap();
        Ok(())
    };
    let share = ClientShare::with_account(Some(memory.open_account()));
    let response = share.during(async move { stream(work) }).await;
    reported.await.unwrap();
    assert!(memory.bytes() >= MEBIBYTE.len());
    drop(response);
    assert_eq!(memory.bytes(), 0);
}

/// Goal: a stream that stays open holds nothing of a message that its connection has taken.
#[tokio::test]
async fn a_taken_message_does_not_count() {
    use crate::api::grpc::{MessageSender, stream, unary::BodyOverride};

    let fixture = fixture(ApiLimits::default()).await;
    let memory = fixture.handle.client_memory();
    let work = |sender: MessageSender<Bytes>| async move {
        sender.send(Bytes::from_static(&MEBIBYTE)).await.unwrap();
        std::future::pending::<Result<(), tonic::Status>>().await
    };
    let share = ClientShare::with_account(Some(memory.open_account()));
    let mut response = share.during(async move { stream(work) }).await;
    let body = response.extensions_mut().remove::<BodyOverride>();
    let mut body = body.and_then(BodyOverride::into_body).unwrap();
    let frame = body.frame().await.unwrap().unwrap();
    assert!(frame.into_data().unwrap().len() > MEBIBYTE.len());
    assert_eq!(memory.bytes(), 0);
}

#[tokio::test]
async fn a_large_request_for_reflection_is_not_repeated() {
    use tonic_reflection::pb::v1::{
        ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
        server_reflection_request::MessageRequest,
    };

    let fixture = fixture(ApiLimits::default()).await;
    let mut client = ServerReflectionClient::new(fixture.channel().await);
    for (host_bytes, is_served) in [(1000, true), (10_000, false)] {
        let requests = tokio_stream::once(ServerReflectionRequest {
            host: "h".repeat(host_bytes),
            message_request: Some(MessageRequest::ListServices(String::new())),
        });
        let first = match client.server_reflection_info(requests).await {
            Ok(responses) => responses.into_inner().message().await,
            Err(status) => Err(status),
        };
        assert_eq!(matches!(first, Ok(Some(_))), is_served);
    }
}
