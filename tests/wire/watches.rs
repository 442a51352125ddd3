//! Watches that are rejected or canceled, with etcd's exact texts in the stream.

use bytes::Bytes;
use fated::pb::etcdserverpb::{
    CompactionRequest, WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
};
use tokio::{sync::mpsc, task::JoinHandle};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, metadata::MetadataMap};

use super::server::{Client, Server};

/// Both directions of a watch stream.
pub struct Stream {
    pub requests: mpsc::Sender<WatchRequest>,
    responses: ResponseStream,
}

/// Responses of a stream. Opening does not wait for the response headers, which a server may send
/// only with the first response.
enum ResponseStream {
    Pending(JoinHandle<Result<Response<Streaming<WatchResponse>>, Status>>),
    Open(Box<Streaming<WatchResponse>>),
}

impl Stream {
    /// Opens a stream.
    pub fn open(client: &Client) -> Self {
        Self::open_with(client, |_| {})
    }

    /// Opens a stream with additional metadata.
    pub fn open_with(client: &Client, set_metadata: impl FnOnce(&mut MetadataMap)) -> Self {
        let (requests, receiver) = mpsc::channel(1024);
        let mut request = Request::new(ReceiverStream::new(receiver));
        set_metadata(request.metadata_mut());
        let mut client = client.watch.clone();
        let responses = tokio::spawn(async move { client.watch(request).await });
        Self {
            requests,
            responses: ResponseStream::Pending(responses),
        }
    }

    /// Sends a create request.
    pub async fn create(&self, create: WatchCreateRequest) {
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        self.requests.send(request).await.expect("an open stream");
    }

    /// Returns the next response.
    pub async fn next(&mut self) -> WatchResponse {
        self.message().await.expect("no error").expect("no end")
    }

    /// Returns the next response, or the status of the stream at its end.
    pub async fn message(&mut self) -> Result<Option<WatchResponse>, Status> {
        if let ResponseStream::Pending(pending) = &mut self.responses {
            let opened = pending.await.expect("no panic")?;
            self.responses = ResponseStream::Open(Box::new(opened.into_inner()));
        }
        match &mut self.responses {
            ResponseStream::Open(responses) => responses.message().await,
            ResponseStream::Pending(_) => unreachable!("the stream was opened above"),
        }
    }
}

/// Returns a create request for one key.
pub fn create_request(key: &str) -> WatchCreateRequest {
    WatchCreateRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        ..Default::default()
    }
}

/// Goal: an invalid create request is rejected in the stream with the watch id -1, and the stream
/// stays open. Method: one row per reason, then a valid watch on the same stream.
#[tokio::test]
async fn refused_watches_are_created_and_canceled_at_once() {
    let server = Server::start().await;
    let rejects_negative = server.version().await >= (3, 6);
    let mut client = server.connect().await;
    let mut stream = Stream::open(&client);
    stream
        .create(WatchCreateRequest {
            watch_id: 7,
            ..create_request("w")
        })
        .await;
    assert_eq!(stream.next().await.watch_id, 7);

    let empty = "mvcc: watcher range is empty";
    let duplicate = "mvcc: duplicate watch ID provided on the WatchStream";
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    let end = |key: &str, end: &str| WatchCreateRequest {
        range_end: Bytes::copy_from_slice(end.as_bytes()),
        ..create_request(key)
    };
    let mut rows = vec![
        (end("b", "a"), empty),
        (end("b", "b"), empty),
        (
            WatchCreateRequest {
                watch_id: 7,
                ..create_request("x")
            },
            duplicate,
        ),
        (
            WatchCreateRequest {
                watch_id: 7,
                ..end("b", "a")
            },
            empty,
        ),
    ];
    if rejects_negative {
        rows.push((
            WatchCreateRequest {
                start_revision: -1,
                ..create_request("w")
            },
            compacted,
        ));
        rows.push((
            WatchCreateRequest {
                start_revision: i64::MIN,
                ..end("b", "a")
            },
            compacted,
        ));
    }
    for (create, reason) in rows {
        let label = format!("{create:?}");
        stream.create(create).await;
        let response = stream.next().await;
        let reported = (
            response.watch_id,
            response.created,
            response.canceled,
            &response.cancel_reason[..],
        );
        assert_eq!(reported, (-1, true, true, reason), "{label}");
        assert_eq!(response.compact_revision, 0, "{label}");
        assert!(
            response.header.is_some_and(|header| header.revision > 0),
            "{label}"
        );
    }

    let legal = [
        WatchCreateRequest {
            start_revision: i64::MAX,
            ..create_request("w")
        },
        WatchCreateRequest {
            watch_id: -5,
            ..create_request("w")
        },
        end("a", "\0"),
        end("", "\0"),
        create_request(""),
    ];
    for create in legal {
        let label = format!("{create:?}");
        stream.create(create).await;
        let response = stream.next().await;
        assert!(
            response.created && !response.canceled,
            "{label}: {response:?}"
        );
    }
    client.put("w", "v").await.expect("a put");
    let mut seen = Vec::new();
    // The write matches four watches: the first one, the one with a negative id, and two ranges.
    for _ in 0..4 {
        let response = stream.next().await;
        assert_eq!(response.events.len(), 1, "{response:?}");
        seen.push(response.watch_id);
    }
    assert!(seen.contains(&7) && seen.contains(&-5), "{seen:?}");
}

/// Goal: a watch from a compacted revision is created and then canceled with the compact revision.
#[tokio::test]
async fn a_compacted_watch_gets_the_compact_revision() {
    let server = Server::start().await;
    let mut client = server.connect().await;
    for at in 0..6 {
        client.put("gone", &at.to_string()).await.expect("a put");
    }
    let revision = client.revision().await;
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    client.kv.compact(request).await.expect("a compaction");
    let mut stream = Stream::open(&client);
    for start_revision in [1, revision - 1] {
        stream
            .create(WatchCreateRequest {
                start_revision,
                ..create_request("gone")
            })
            .await;
        let created = stream.next().await;
        assert!(created.created && !created.canceled, "{created:?}");
        let canceled = stream.next().await;
        assert_eq!(canceled.watch_id, created.watch_id);
        assert!(canceled.canceled && !canceled.created);
        assert_eq!(canceled.compact_revision, revision);
        assert!(canceled.events.is_empty());
    }
    // All events from the compacted revision on are available.
    stream
        .create(WatchCreateRequest {
            start_revision: revision,
            ..create_request("gone")
        })
        .await;
    assert!(stream.next().await.created);
    let first = stream.next().await;
    assert_eq!(
        first.events[0].kv.as_ref().expect("a key").mod_revision,
        revision
    );
}

/// Goal: an invalid message ends only its own stream, with an error.
#[tokio::test]
async fn one_broken_stream_does_not_touch_another() {
    let mut server = Server::start().await;
    let mut client = server.connect().await;
    let mut healthy = Stream::open(&client);
    healthy.create(create_request("beside")).await;
    assert!(healthy.next().await.created);
    let mut broken = super::raw::Connection::open(&server.address()).await;
    let (code, text) = broken
        .call("/etcdserverpb.Watch/Watch", &[0x0a, 0xff])
        .await;
    assert_eq!(code, tonic::Code::Internal, "{text}");
    client.put("beside", "v").await.expect("a put");
    assert_eq!(healthy.next().await.events.len(), 1);
    server.assert_healthy("a broken stream").await;
}
