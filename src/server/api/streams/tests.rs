//! Tests watch streams between the core and the client's connection.

use std::task::Waker;

use fated_core::kernel::{StreamItem, WatchId};
use fated_proto::mvccpb;
use prost::Message;
use tokio::sync::mpsc;

use super::*;
use crate::api::ApiLimits;

fn handle() -> (Handle, mpsc::UnboundedReceiver<Event>) {
    let (sender, events) = mpsc::unbounded_channel();
    (Handle::new(sender, ApiLimits::default()), events)
}

fn opened(handle: &Handle, events: &mut mpsc::UnboundedReceiver<Event>) -> (StreamId, StreamItems) {
    let (_, items) = handle.open_stream(Credentials::default()).unwrap();
    match events.try_recv() {
        Ok(Event::StreamOpened { stream, .. }) => (stream, items),
        other => panic!("a stream begins with its opening: {other:?}"),
    }
}

fn response(value: &[u8]) -> rpc::WatchResponse {
    let kv = mvccpb::KeyValue {
        key: "k".into(),
        value: value.to_vec().into(),
        mod_revision: 1 << 40,
        ..Default::default()
    };
    rpc::WatchResponse {
        header: Some(rpc::ResponseHeader {
            member_id: 1 << 63,
            revision: 1 << 40,
            ..Default::default()
        }),
        events: vec![mvccpb::Event {
            kv: Some(kv),
            ..Default::default()
        }],
        ..Default::default()
    }
}

/// Decodes the messages in a piece.
fn messages(mut piece: &[u8]) -> Vec<rpc::WatchResponse> {
    let mut messages = Vec::new();
    while let Some(([0, length @ ..], rest)) = piece.split_first_chunk::<5>() {
        let (message, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
        messages.push(rpc::WatchResponse::decode(message).unwrap());
        piece = rest;
    }
    assert!(piece.is_empty(), "whole messages");
    messages
}

fn take(items: &mut StreamItems) -> Poll<Option<Result<Vec<rpc::WatchResponse>, Status>>> {
    let mut piece = BytesMut::new();
    let mut cx = Context::from_waker(Waker::noop());
    let polled = items.poll_piece(&mut piece, &mut cx);
    polled.map(|taken| taken.map(|ended| ended.map(|()| messages(&piece))))
}

#[tokio::test]
async fn a_waiting_request_does_not_keep_its_message() {
    let (handle, events) = handle();
    let (requests, _items) = handle.open_stream(Credentials::default()).unwrap();
    let message = Bytes::from(b"ab and unknown fields".to_vec());
    let create = rpc::WatchCreateRequest {
        key: message.slice(..1),
        range_end: message.slice(1..2),
        ..Default::default()
    };
    requests.send(rpc::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    });
    assert_eq!(events.len(), 2);
    assert!(message.is_unique());
}

#[tokio::test]
async fn a_waiting_request_keeps_each_known_filter_once() {
    let (handle, mut events) = handle();
    let (requests, _items) = handle.open_stream(Credentials::default()).unwrap();
    let with_filters = |filters| rpc::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(rpc::WatchCreateRequest {
            filters,
            ..Default::default()
        })),
    };
    requests.send(with_filters([7, 1].repeat(1000)));
    assert!(matches!(events.try_recv(), Ok(Event::StreamOpened { .. })));
    let Ok(Event::StreamItem { item, .. }) = events.try_recv() else {
        panic!("the request is not sent");
    };
    assert_eq!(item, StreamRequest::Watch(with_filters(vec![1])));
}

#[tokio::test]
async fn a_stream_credits_what_it_takes_and_closes_when_dropped() {
    let (handle, mut events) = handle();
    let (requests, items) = handle.open_stream(Credentials::default()).unwrap();
    let Some(Event::StreamOpened { stream, .. }) = events.recv().await else {
        panic!("a stream begins with its opening");
    };
    requests.send(rpc::WatchRequest::default());
    assert!(matches!(
        events.recv().await,
        Some(Event::StreamItem { .. })
    ));
    let response = Box::new(rpc::WatchResponse {
        watch_id: 5,
        ..Default::default()
    });
    handle.stream_item(
        stream,
        StreamItem::Watch {
            response,
            bytes: 77,
        },
    );
    handle.stream_item(stream, StreamItem::End(ApiError::NoLeader));
    let mut items = Box::pin(items);
    let mut next = async || std::future::poll_fn(|cx| items.as_mut().poll_next(cx)).await;
    assert_eq!(next().await.unwrap().unwrap().watch_id, 5);
    let credit = events.recv().await;
    assert!(matches!(
        credit,
        Some(Event::StreamCredit { bytes: 77, .. })
    ));
    let end = next().await.unwrap().unwrap_err();
    assert_eq!(end.message(), "etcdserver: no leader");
    assert!(next().await.is_none());
    drop(items);
    let closed = events.recv().await;
    assert!(matches!(closed, Some(Event::StreamClosed { stream: id }) if id == stream));
}

/// Goal: all waiting responses are taken as one piece and credited at once. The end of the stream
/// follows separately.
#[tokio::test]
async fn waiting_responses_are_taken_together() {
    let (handle, mut events) = handle();
    let (stream, mut items) = opened(&handle, &mut events);
    assert!(take(&mut items).is_pending());
    let shared = Arc::new(response(b"shared"));
    let mut expected = Vec::new();
    for watch in [0, 1, 127, 128, -1, i64::MAX] {
        let item = StreamItem::Shared {
            watch: WatchId::new(watch),
            response: Arc::clone(&shared),
            bytes: 10,
        };
        expected.push(rpc::WatchResponse {
            watch_id: watch,
            ..(*shared).clone()
        });
        assert_eq!(
            item.clone().single(),
            StreamItem::Watch {
                response: Box::new(expected.last().unwrap().clone()),
                bytes: 10
            }
        );
        handle.stream_item(stream, item);
    }
    let own = response(b"its own");
    expected.push(own.clone());
    let item = StreamItem::Watch {
        response: Box::new(own),
        bytes: 7,
    };
    handle.stream_item(stream, item);
    handle.stream_item(stream, StreamItem::End(ApiError::NoLeader));
    let Poll::Ready(Some(Ok(taken))) = take(&mut items) else {
        panic!("there is something");
    };
    assert_eq!(taken, expected);
    let credit = events.try_recv();
    assert!(matches!(credit, Ok(Event::StreamCredit { bytes: 67, .. })));
    let Poll::Ready(Some(Err(end))) = take(&mut items) else {
        panic!("the end is told");
    };
    assert_eq!(end.message(), "etcdserver: no leader");
    assert!(matches!(take(&mut items), Poll::Ready(None)));
    assert!(events.try_recv().is_err(), "an end is not credited");
}

/// Goal: distinct responses are not confused by the cache for shared ones, and pieces stay small
/// regardless of the queue length.
#[tokio::test]
async fn a_long_queue_is_drained_in_parts() {
    let (handle, mut events) = handle();
    let (stream, mut items) = opened(&handle, &mut events);
    let mut expected = Vec::new();
    for number in 0..100_u8 {
        let bytes = if number % 10 == 0 { 40_000 } else { 300 };
        let shared = Arc::new(response(&vec![number; bytes]));
        for watch in 1..=3 {
            handle.stream_item(
                stream,
                StreamItem::Shared {
                    watch: WatchId::new(watch),
                    response: Arc::clone(&shared),
                    bytes: 1,
                },
            );
            expected.push(rpc::WatchResponse {
                watch_id: watch,
                ..(*shared).clone()
            });
        }
    }
    let (mut got, mut pieces) = (Vec::new(), 0);
    while let Poll::Ready(Some(Ok(taken))) = take(&mut items) {
        let bytes: usize = taken.iter().map(Message::encoded_len).sum();
        assert!(bytes < PIECE_BYTES + 41_000, "{bytes}");
        got.extend(taken);
        pieces += 1;
    }
    assert_eq!(got, expected);
    assert!(pieces > 30, "{pieces}");
    let mut credit = 0;
    while let Ok(Event::StreamCredit { bytes, .. }) = events.try_recv() {
        credit += bytes;
    }
    assert_eq!(credit, 300);
}

/// Goal: a waiting connection is woken, and a dropped connection closes its stream.
#[tokio::test]
async fn new_items_wake_a_waiting_body() {
    let (handle, mut events) = handle();
    let (stream, items) = opened(&handle, &mut events);
    let mut body = StreamBody::new(items);
    let backlog = tokio::spawn(async move {
        let mut frames = Vec::new();
        while let Some(frame) = http_body_util::BodyExt::frame(&mut body).await {
            frames.push(frame.unwrap());
        }
        frames
    });
    tokio::task::yield_now().await;
    let item = StreamItem::Watch {
        response: Box::new(response(b"late")),
        bytes: 1,
    };
    handle.stream_item(stream, item);
    tokio::task::yield_now().await;
    handle.stream_item(stream, StreamItem::End(ApiError::Compacted));
    let frames = backlog.await.unwrap();
    let data = frames[0].data_ref().expect("a piece comes first");
    assert_eq!(messages(data), [response(b"late")]);
    let trailers = frames[1].trailers_ref().expect("then the end");
    assert_eq!(trailers["grpc-status"], "11");
    assert_eq!(frames.len(), 2);
    assert!(matches!(
        events.recv().await,
        Some(Event::StreamCredit { .. })
    ));
    assert!(matches!(
        events.recv().await,
        Some(Event::StreamClosed { .. })
    ));
}

/// Queues a large shared response for watch 3. Returns it and its size in the flow control.
fn queue_large(handle: &Handle, stream: StreamId) -> (Arc<rpc::WatchResponse>, u64) {
    let mut large = response(&[7; 100]);
    large.events = vec![large.events[0].clone(); 2000];
    let long = response(&[8; 100_000]).events.remove(0).kv;
    (large.events[0].kv, large.events[1999].prev_kv) = (long.clone(), long);
    large.fragment = true;
    let (response, bytes) = (Arc::new(large), 1_000_000);
    let item = StreamItem::Shared {
        watch: WatchId::new(3),
        response: Arc::clone(&response),
        bytes,
    };
    handle.stream_item(stream, item);
    (response, bytes)
}

/// Goal: a stream holds no copy of a large shared response, and each piece is credited.
#[tokio::test]
async fn a_large_shared_response_is_encoded_in_pieces() {
    let (handle, mut events) = handle();
    let (stream, mut items) = opened(&handle, &mut events);
    let (large, mut uncredited) = queue_large(&handle, stream);
    let mut cx = Context::from_waker(Waker::noop());
    let (mut encoded, mut piece) = (Vec::new(), BytesMut::new());
    while uncredited > 0 {
        assert_eq!(Arc::strong_count(&large), 2);
        assert!(items.poll_piece(&mut piece, &mut cx).is_ready());
        assert!(piece.len() < PIECE_BYTES + 200, "{}", piece.len());
        encoded.extend_from_slice(&piece.split());
        match events.try_recv() {
            Ok(Event::StreamCredit { bytes, .. }) if bytes > 0 => uncredited -= bytes,
            other => panic!("{other:?}"),
        }
    }
    let mut expected = Arc::into_inner(large).expect("the last credit frees the response");
    expected.watch_id = 3;
    assert_eq!(messages(&encoded), [expected]);
}

#[tokio::test]
async fn the_end_of_a_stalled_stream_frees_its_responses() {
    let (handle, mut events) = handle();
    let (stream, mut items) = opened(&handle, &mut events);
    let (large, _) = queue_large(&handle, stream);
    handle.stream_item(stream, StreamItem::End(ApiError::Timeout));
    assert_eq!(Arc::strong_count(&large), 1);
    assert!(matches!(take(&mut items), Poll::Ready(Some(Err(_)))));
}

#[tokio::test]
async fn an_emptied_queue_frees_its_memory() {
    let (handle, mut events) = handle();
    let (stream, mut items) = opened(&handle, &mut events);
    for _ in 0..10 * QUEUE_ITEMS_KEPT {
        let (response, bytes) = (Box::new(response(b"v")), 50);
        handle.stream_item(stream, StreamItem::Watch { response, bytes });
    }
    while take(&mut items).is_ready() {}
    assert!(items.queue.lock().items.capacity() <= QUEUE_ITEMS_KEPT);
}
