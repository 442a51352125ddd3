//! Clients that compress their messages with gzip, for every kind of call.
//!
//! Goal: the calls have the same effect as uncompressed ones, the responses are compressed, and
//! damaged messages or unknown encodings cause etcd's errors. `FATED_WIRE_ENDPOINT` selects a real
//! etcd as the server.

use std::io::{Read, Write};

use bytes::Bytes;
use fated::pb::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, RangeRequest,
        RangeResponse, WatchCreateRequest, WatchRequest, WatchResponse,
        watch_request::RequestUnion,
    },
    v3electionpb::LeaderRequest,
    v3lockpb::{LockRequest, LockResponse},
};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use http_body_util::{BodyExt, StreamBody, combinators::BoxBody};
use hyper::body::Frame;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::TcpStream;
use tonic::Code;

use super::{
    raw::{Connection, RawResponse, framed},
    server::Server,
};
use crate::support::TIMEOUT;

const GZIP: &[(&str, &[u8])] = &[("grpc-encoding", b"gzip")];

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes).expect("memory");
    encoder.finish().expect("memory")
}

fn compress(message: &impl Message) -> Bytes {
    framed(1, &gzip(&message.encode_to_vec()))
}

/// Decodes the messages of a body, which must all be compressed.
fn decompress<M: Message + Default>(mut body: &[u8]) -> Vec<M> {
    let mut messages = Vec::new();
    while let Some((prefix, rest)) = body.split_first_chunk::<5>() {
        assert_eq!(prefix[0], 1, "the message is compressed");
        let length = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]);
        let (message, rest) = rest.split_at(length as usize);
        body = rest;
        let mut plain = Vec::new();
        GzDecoder::new(message)
            .read_to_end(&mut plain)
            .expect("the message is valid gzip");
        messages.push(M::decode(&plain[..]).expect("a message"));
    }
    messages
}

async fn call_gzip(connection: &mut Connection, path: &str, body: Bytes) -> RawResponse {
    let request = connection.grpc(path, GZIP, body);
    let response = connection.send(request).await.expect("a response");
    let (code, text) = response.grpc();
    if code == Code::Ok {
        assert_eq!(response.headers["grpc-encoding"], "gzip", "{path}");
    } else {
        println!("{path}: {code:?} {text}");
    }
    response
}

#[tokio::test]
async fn compressed_requests_are_accepted() {
    let mut server = Server::start().await;
    let mut connection = Connection::open(&server.address()).await;
    let put = PutRequest {
        key: "compressed/a".into(),
        value: vec![b'v'; 100_000].into(),
        ..Default::default()
    };
    let response = call_gzip(&mut connection, "/etcdserverpb.KV/Put", compress(&put)).await;
    assert_eq!(response.grpc().0, Code::Ok);
    let range = RangeRequest {
        key: "compressed/a".into(),
        ..Default::default()
    };
    // One response with a single record, and one that is sent in chunks.
    for range in [
        range.clone(),
        RangeRequest {
            range_end: "compressed/b".into(),
            ..range
        },
    ] {
        let response = call_gzip(&mut connection, "/etcdserverpb.KV/Range", compress(&range)).await;
        assert!(
            response.body.len() < 10_000,
            "{} bytes",
            response.body.len()
        );
        let found: Vec<RangeResponse> = decompress(&response.body);
        assert_eq!(found[0].kvs[0].value, put.value);
    }
    let grant = LeaseGrantRequest { ttl: 600, id: 77 };
    let path = "/etcdserverpb.Lease/LeaseGrant";
    call_gzip(&mut connection, path, compress(&grant)).await;
    let alive = compress(&LeaseKeepAliveRequest { id: 77 }).repeat(3);
    let path = "/etcdserverpb.Lease/LeaseKeepAlive";
    let response = call_gzip(&mut connection, path, alive.into()).await;
    let renewed: Vec<LeaseKeepAliveResponse> = decompress(&response.body);
    assert_eq!(renewed.iter().filter(|one| one.ttl == 600).count(), 3);
    let lock = LockRequest {
        name: "locked".into(),
        lease: 77,
    };
    let response = call_gzip(&mut connection, "/v3lockpb.Lock/Lock", compress(&lock)).await;
    let acquired: Vec<LockResponse> = decompress(&response.body);
    assert_eq!(&acquired[0].key[..], b"locked/4d");
    let leader = LeaderRequest {
        name: "nobody".into(),
    };
    let response = call_gzip(
        &mut connection,
        "/v3electionpb.Election/Leader",
        compress(&leader),
    )
    .await;
    assert_eq!(response.grpc().1, "election: no leader");
    for path in [
        "/etcdserverpb.Maintenance/Status",
        "/etcdserverpb.Cluster/MemberList",
        "/grpc.health.v1.Health/Check",
    ] {
        // A message without fields is empty and is not compressed.
        let response = call_gzip(&mut connection, path, framed(0, b"")).await;
        assert_eq!(
            (response.grpc().0, response.body[0]),
            (Code::Ok, 1),
            "{path}"
        );
    }
    if !server.is_external() {
        let path = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
        // list_services: ""
        let response = call_gzip(&mut connection, path, framed(1, &gzip(b"\x3a\0"))).await;
        assert_eq!((response.grpc().0, response.body[0]), (Code::Ok, 1));
    }
    server.assert_healthy("compressed calls").await;
}

/// Goal: long-lived streams are compressed in both directions, message by message.
#[tokio::test]
async fn watches_support_compression() {
    let server = Server::start().await;
    let socket = TcpStream::connect(server.address())
        .await
        .expect("the port is open");
    let first_frame =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(socket));
    let (mut sender, connection) = first_frame.await.expect("a connection");
    tokio::spawn(connection);
    let create = WatchCreateRequest {
        key: "watched".into(),
        ..Default::default()
    };
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let (messages, pieces) = tokio::sync::mpsc::channel(1);
    let body = StreamBody::new(tokio_stream::wrappers::ReceiverStream::new(pieces));
    let body: BoxBody<Bytes, std::convert::Infallible> = body.boxed();
    let request = http::Request::post(format!("{}/etcdserverpb.Watch/Watch", server.endpoint))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("grpc-encoding", "gzip")
        .body(body)
        .expect("plain parts");
    let first_frame = Frame::data(compress(&create));
    messages
        .send(Ok(first_frame))
        .await
        .expect("the stream is open");
    let work = async {
        let response = sender.send_request(request).await.expect("a response");
        assert_eq!(response.headers()["grpc-encoding"], "gzip");
        let mut body = response.into_body();
        let mut next = async || {
            let frame = body.frame().await.expect("more").expect("no error");
            let mut reported: Vec<WatchResponse> = decompress(&frame.into_data().expect("data"));
            reported.remove(0)
        };
        assert!(next().await.created);
        let mut client = server.connect().await;
        client.put("watched", "value").await.expect("a put");
        let events = next().await.events;
        assert_eq!(
            &events[0].kv.as_ref().expect("a record").value[..],
            b"value"
        );
    };
    let done = tokio::time::timeout(TIMEOUT, work).await;
    done.expect("in time");
}

#[tokio::test]
async fn invalid_compression_is_rejected() {
    let mut server = Server::start().await;
    let mut connection = Connection::open(&server.address()).await;
    let put = |bytes: usize| {
        let put = PutRequest {
            key: "compressed/b".into(),
            value: vec![0; bytes].into(),
            ..Default::default()
        };
        put.encode_to_vec()
    };
    let whole = gzip(&put(1000));
    let receive = 1_572_864 + 512 * 1024;
    let begin = "grpc: failed to decompress the message:";
    let middle = "grpc: failed to read decompressed data:";
    let limit = "grpc: received message after decompression larger than max";
    let missing = "grpc: Decompressor is not installed for grpc-encoding \"zstd\"";
    for (encoding, flag, message, code, reported) in [
        (
            "gzip",
            1,
            put(1000),
            Code::Internal,
            format!("{begin} gzip: invalid header"),
        ),
        ("gzip", 1, vec![], Code::Internal, format!("{begin} EOF")),
        (
            "gzip",
            1,
            whole[..20].to_vec(),
            Code::Internal,
            format!("{middle} unexpected EOF"),
        ),
        (
            "gzip",
            1,
            gzip(&put(20 << 20)),
            Code::ResourceExhausted,
            format!("{limit} {receive}"),
        ),
        (
            "zstd",
            1,
            whole.clone(),
            Code::Unimplemented,
            missing.to_owned(),
        ),
        (
            "zstd",
            0,
            put(1000),
            Code::Unimplemented,
            missing.to_owned(),
        ),
        (
            "identity",
            1,
            whole.clone(),
            Code::Internal,
            "grpc: compressed flag set with identity or empty encoding".to_owned(),
        ),
        (
            "gzip",
            1,
            gzip(&put(1_572_864)),
            Code::InvalidArgument,
            "etcdserver: request is too large".to_owned(),
        ),
    ] {
        let headers = [("grpc-encoding", encoding.as_bytes())];
        let request = connection.grpc("/etcdserverpb.KV/Put", &headers, framed(flag, &message));
        let response = connection.send(request).await.expect("a response");
        assert_eq!(response.grpc(), (code, reported));
        if code == Code::Unimplemented && !server.is_external() {
            assert_eq!(response.headers["grpc-accept-encoding"], "identity,gzip");
        }
    }
    let read = server.connect().await.get("compressed/b").await;
    assert_eq!(read.expect("a read"), None, "nothing was put");
    server.assert_healthy("damaged messages").await;
}
