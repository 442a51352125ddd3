//! Compares the merged chunks of a RangeStream with the Range at its start revision.
//!
//! Method: merges the chunks by protobuf's rules, as etcd's client does: records are appended, and
//! a number or a flag that any chunk contains is kept. The result must equal the Range, including
//! the header and the counters.

use fated::pb::etcdserverpb::{
    DeleteRangeRequest, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest,
    watch_request::RequestUnion,
};
use prost::Message;

use super::super::server::{Client, Server};

/// Number of records in a stream. Too many for the buffers of a connection.
const RECORDS: usize = 300;

async fn fill(client: &mut Client) {
    let earlier = DeleteRangeRequest {
        key: "stream/".into(),
        range_end: "stream0".into(),
        ..Default::default()
    };
    let deleted = client.kv.delete_range(earlier).await;
    deleted.expect("keys of earlier runs are deleted");
    for at in 0..RECORDS {
        let value = format!("{:03}", RECORDS - at).repeat(4000);
        let put = client.put(&format!("stream/{at:03}"), &value).await;
        put.expect("a put");
    }
}

fn all() -> RangeRequest {
    RangeRequest {
        key: "stream/".into(),
        range_end: "stream0".into(),
        ..Default::default()
    }
}

async fn range(client: &mut Client, request: &RangeRequest) -> RangeResponse {
    let response = client.kv.range(request.clone()).await;
    response.expect("a range").into_inner()
}

/// Returns the merged chunks and their number. `between` runs after the first chunk.
async fn merged(
    client: &mut Client,
    request: &RangeRequest,
    between: impl AsyncFnOnce(),
) -> (RangeResponse, usize) {
    let stream = client.kv.range_stream(request.clone()).await;
    let mut stream = stream.expect("a stream").into_inner();
    let (mut whole, mut chunks, mut between) = (RangeResponse::default(), 0, Some(between));
    while let Some(chunk) = stream.message().await.expect("no error") {
        assert!(whole.header.is_none(), "only the last chunk has a header");
        let chunk = chunk.range_response.expect("a range");
        let bytes = chunk.encode_to_vec();
        whole.merge(&bytes[..]).expect("an encoded chunk decodes");
        chunks += 1;
        if let Some(between) = between.take() {
            between().await;
        }
    }
    (whole, chunks)
}

#[tokio::test]
async fn merged_chunks_are_the_range() {
    let server = Server::start().await;
    let mut client = server.connect().await;
    if server.version().await < (3, 7) {
        return; // the call does not exist in this version
    }
    fill(&mut client).await;
    let now = range(&mut client, &all()).await;
    let revision = now.header.expect("a header").revision;
    for limit in [0, 1, 10, 11, 100, 299, 300, 301, -1] {
        let plain = RangeRequest { limit, ..all() };
        let requests = [
            RangeRequest {
                keys_only: true,
                ..plain.clone()
            },
            RangeRequest {
                count_only: true,
                ..plain.clone()
            },
            RangeRequest {
                revision: revision - 150,
                serializable: true,
                ..plain.clone()
            },
            plain,
        ];
        for request in requests {
            let expected = range(&mut client, &request).await;
            let (whole, _) = merged(&mut client, &request, async || {}).await;
            assert_eq!(whole.count, expected.count, "{request:?}");
            assert_eq!(whole.more, expected.more, "{request:?}");
            assert!(whole == expected, "{request:?}");
        }
    }
}

/// A sort target without an order sorts a Range, so it must sort a stream as well. etcd sorts each
/// chunk separately and omits keys, so this test runs only with fated.
#[tokio::test]
async fn a_sorted_stream_is_the_sorted_range() {
    let server = Server::start().await;
    if server.is_external() {
        return;
    }
    let mut client = server.connect().await;
    fill(&mut client).await;
    for limit in [0, 120] {
        let by_value = RangeRequest {
            sort_target: 4,
            limit,
            ..all()
        };
        let expected = range(&mut client, &by_value).await;
        assert!(expected.kvs.is_sorted_by_key(|kv| kv.value.clone()));
        let (whole, chunks) = merged(&mut client, &by_value, async || {}).await;
        assert!(whole == expected, "limit {limit}");
        assert!(chunks > 1, "the response has several chunks");
    }
}

/// A client that lists keys and then watches from the next revision misses nothing, even if it
/// reads the list slowly.
#[tokio::test]
async fn a_watch_behind_a_list_misses_nothing() {
    let server = Server::start().await;
    let mut client = server.connect().await;
    if server.version().await < (3, 7) {
        return;
    }
    fill(&mut client).await;
    let expected = range(&mut client, &all()).await;
    let mut writer = server.connect().await;
    let (whole, chunks) = merged(&mut client, &all(), async || {
        for key in ["stream/000", "stream/299", "stream/new"] {
            writer.put(key, "meanwhile").await.expect("a put");
        }
    })
    .await;
    assert!(chunks > 2, "the rest was read behind the writes");
    assert!(whole == expected, "nothing of the writes is in the list");
    let create = WatchCreateRequest {
        key: all().key,
        range_end: all().range_end,
        start_revision: whole.header.expect("a header").revision + 1,
        ..Default::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let query = tokio_stream::StreamExt::chain(
        tokio_stream::once(request),
        tokio_stream::pending::<WatchRequest>(),
    );
    let watch = client.watch.watch(query).await.expect("a watch");
    let mut watch = watch.into_inner();
    let mut keys = Vec::new();
    while keys.len() < 3 {
        let reported = watch.message().await.expect("no error").expect("no end");
        let kvs = reported.events.into_iter().filter_map(|event| event.kv);
        keys.extend(kvs.map(|kv| kv.key));
    }
    assert_eq!(keys, ["stream/000", "stream/299", "stream/new"]);
}
