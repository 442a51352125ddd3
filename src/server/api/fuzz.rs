//! Fuzz targets for the API layer: whole connections, gRPC calls and requests to the JSON gateway.
//! A stub replaces the core.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    task::Poll,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use http::{Request, Version, header::CONTENT_TYPE};
use http_body_util::{BodyExt, Full};
use prost::Message;
use tokio::{
    io::{AsyncRead, AsyncWriteExt, ReadBuf},
    runtime::{Builder, Runtime},
    sync::{mpsc, watch},
    task::yield_now,
};
use tonic::body::Body;

pub use super::login::fuzz::{token, token_samples};
use fated_core::kernel::{ApiError, Event, Request as CoreRequest, Response as CoreResponse};
use fated_http2 as http2;
use fated_http2::framing;
use fated_proto::etcdserverpb as rpc;

use super::{ApiLimits, Handle, descriptors, serve::ClientService};

/// Capacity in bytes of the pipe between client and server, for each direction.
const PIPE_BYTES: usize = 4 * 1024 * 1024;
/// Number of times that the client yields to the server before it disconnects.
const YIELDS: usize = 30;
/// Time within which the server must finish after the client has disconnected.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);
const GRPC: &str = "application/grpc";

struct FuzzServer {
    runtime: Runtime,
    service: ClientService,
    stop: watch::Sender<bool>,
}

thread_local! {
    static SERVER: FuzzServer = FuzzServer::start();
}

impl FuzzServer {
    fn start() -> Self {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("the runtime starts");
        let (sender, mut events) = mpsc::unbounded_channel();
        let limits = ApiLimits {
            bcrypt_cost: 4,
            v2: true,
            ..ApiLimits::default()
        };
        let handle = Handle::new(sender, limits);
        let service = runtime.block_on(async { ClientService::new(handle.clone()) });
        runtime.spawn(async move {
            while let Some(event) = events.recv().await {
                if let Event::Call { call, request, .. } = event {
                    handle.reply(call, stub_response(&request));
                }
            }
        });
        let (stop, _) = watch::channel(false);
        Self {
            runtime,
            service,
            stop,
        }
    }

    fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        let in_time = async { tokio::time::timeout(FINISH_TIMEOUT, work).await };
        let done = self.runtime.block_on(in_time);
        done.expect("the server finishes after the client disconnects")
    }

    /// Sends a request, reads part of the response, and disconnects.
    fn send(&self, request: Request<Body>) {
        let stop = self.stop.subscribe();
        let future = self.service.clone().respond(request, stop);
        self.block_on(async {
            let read = async {
                let mut body = future.await.into_body();
                while body.frame().await.is_some() {}
            };
            let disconnect = async {
                for _ in 0..YIELDS {
                    yield_now().await;
                }
            };
            tokio::select! {
                () = read => {}
                () = disconnect => {}
            }
        });
    }
}

fn stub_response(request: &CoreRequest) -> Result<CoreResponse, ApiError> {
    let header = Some(rpc::ResponseHeader::default());
    if let CoreRequest::Range(_) = request {
        let (kvs, count) = (vec![Default::default()], 1);
        return Ok(CoreResponse::Range(rpc::RangeResponse {
            header,
            kvs,
            count,
            more: false,
        }));
    }
    if let CoreRequest::Txn(_) = request {
        return Ok(CoreResponse::Txn(rpc::TxnResponse {
            header,
            succeeded: true,
            responses: Vec::new(),
        }));
    }
    if let CoreRequest::Put(_) = request {
        let prev_kv = None;
        return Ok(CoreResponse::Put(rpc::PutResponse { header, prev_kv }));
    }
    Err(ApiError::NoLeader)
}

/// Sends these bytes on one connection.
pub fn connection(bytes: &[u8]) {
    SERVER.with(|server| {
        let (mut client, socket) = tokio::io::duplex(PIPE_BYTES);
        let stop = server.stop.subscribe();
        let serving = server.service.clone().connection(socket, None, None, stop);
        let client_task = async move {
            // The server may have closed the connection after an invalid frame.
            let _ = client.write_all(bytes).await;
            let mut response = vec![0; 64 * 1024];
            for _ in 0..YIELDS {
                yield_now().await;
                poll_fn(|cx| {
                    let mut response = ReadBuf::new(&mut response);
                    let _ = pin!(&mut client).as_mut().poll_read(cx, &mut response);
                    Poll::Ready(())
                })
                .await;
            }
        };
        server.block_on(async { tokio::join!(serving, client_task) });
    });
}

/// Sends the HTTP/2 preface and then these bytes on one connection.
pub fn http2(frames: &[u8]) {
    connection(&[http2::PREFACE, frames].concat());
}

pub fn http1_samples() -> Vec<Vec<u8>> {
    let put = "POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nAuthorization: abc\r\nContent-Type: \
               application/json\r\nContent-Length: 28\r\n\r\n{\"key\":\"YQ==\",\"value\":\"YQ==\"}";
    let health = "GET /health?serializable=true&exclude=NOSPACE HTTP/1.1\r\nHost: a\r\n\
                  Origin: http://b\r\nConnection: close\r\n\r\n";
    let watch = "GET /v3/watch HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                 Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n\
                 \u{1}\u{2}{}";
    let chunked = "POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nGrpc-Timeout: 1S\r\n\
                   Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n";
    let v2 = "PUT /v2/keys/a%20b/_c?prevExist=false&dir=0 HTTP/1.1\r\nHost: a\r\n\
              Authorization: Basic YTpi\r\nContent-Length: 17\r\nContent-Type: \
              application/x-www-form-urlencoded\r\n\r\nvalue=%ff+a&ttl=5";
    let waits = "GET /v2/keys/?wait=true&waitIndex=1&recursive=1&stream=1 HTTP/1.1\r\nHost: a\r\n\
                 Connection: close\r\n\r\n";
    let samples = [put, health, watch, chunked, v2, waits];
    samples.map(Into::into).to_vec()
}

/// Returns two HTTP/2 connections: a put followed by a ping, and a stream of keep-alives followed
/// by a reset.
pub fn http2_samples() -> Vec<Vec<u8>> {
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        let length = u32::try_from(payload.len())
            .expect("the sample is short")
            .to_be_bytes();
        let head = [
            length[1], length[2], length[3], kind, flags, 0, 0, 0, stream,
        ];
        [&head[..], payload].concat()
    };
    let text = |text: &str| {
        let length = u8::try_from(text.len()).expect("the sample is short");
        [&[length][..], text.as_bytes()].concat()
    };
    let header = |path: &str| {
        // `:method POST` and `:scheme http`, then names from the static table with literal values.
        let fields = [
            &[0x83, 0x86, 0x44][..],
            &text(path),
            &[0x41],
            &text("a"),
            &[0x5f],
            &text(GRPC),
            &[0x40],
            &text("te"),
            &text("trailers"),
        ];
        fields.concat()
    };
    let message = |message: &[u8]| {
        let length = u8::try_from(message.len()).expect("the sample is short");
        [&[0, 0, 0, 0, length][..], message].concat()
    };
    let put = rpc::PutRequest {
        key: "k".into(),
        value: "v".into(),
        ..Default::default()
    };
    let begin = frame(4, 0, 0, &[0, 3, 0, 0, 0, 100]);
    let call = [
        begin.clone(),
        frame(1, 4, 1, &header("/etcdserverpb.KV/Put")),
        frame(0, 1, 1, &message(&put.encode_to_vec())),
        frame(6, 0, 0, &[7; 8]),
    ];
    let stream = [
        begin,
        frame(1, 4, 1, &header("/etcdserverpb.Lease/LeaseKeepAlive")),
        frame(0, 0, 1, &message(&[8, 7])),
        frame(8, 0, 0, &[0, 0, 1, 0]),
        frame(3, 0, 1, &[0, 0, 0, 8]),
    ];
    vec![call.concat(), stream.concat()]
}

/// Sends one message to any method. The first byte selects the method, the second whether the
/// message is marked as compressed, and the rest is the message.
pub fn call(bytes: &[u8]) {
    let [method, compressed, message @ ..] = bytes else {
        return;
    };
    let methods: Vec<_> = descriptors::methods().collect();
    let method = &methods[usize::from(*method) % methods.len()];
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let request = Request::post(path).version(Version::HTTP_2);
    let mut request = request.header(CONTENT_TYPE, GRPC);
    let mut body = BytesMut::new();
    if compressed % 2 == 1 {
        request = request.header("grpc-encoding", "gzip");
        body.extend_from_slice(&framing::encode_prefix(framing::COMPRESSED, message.len()));
    } else {
        body.extend_from_slice(&framing::encode_prefix(
            framing::UNCOMPRESSED,
            message.len(),
        ));
    }
    body.extend_from_slice(message);
    let request = request.body(Body::new(Full::new(body.freeze())));
    SERVER.with(|server| server.send(request.expect("the request is valid")));
}

pub fn call_samples() -> Vec<Vec<u8>> {
    let key = Bytes::from_static(b"key");
    let put = rpc::PutRequest {
        key: key.clone(),
        value: key.clone(),
        lease: 7,
        ..Default::default()
    };
    let operation = rpc::request_op::Request::RequestPut(put.clone());
    let txn = rpc::TxnRequest {
        compare: vec![rpc::Compare {
            key,
            target_union: Some(rpc::compare::TargetUnion::Version(1)),
            ..Default::default()
        }],
        success: vec![rpc::RequestOp {
            request: Some(operation),
        }],
        failure: Vec::new(),
    };
    let (put, txn) = (put.encode_to_vec(), txn.encode_to_vec());
    let count = u8::try_from(descriptors::methods().count()).expect("fewer than 256 methods");
    let put_samples = (0..count).map(|method| [&[method, 0][..], &put].concat());
    let txn_samples = (0..count).map(|method| [&[method, 0][..], &txn].concat());
    put_samples.chain(txn_samples).collect()
}

/// Sends a request to the JSON gateway: the part of the path after `/v3/`, a line feed, and the
/// body.
pub fn gateway(bytes: &[u8]) {
    let mut parts = bytes.splitn(2, |byte| *byte == b'\n');
    let (path, body) = (parts.next().unwrap_or_default(), parts.next());
    let path = [b"/v3/", path].concat();
    let body = Bytes::copy_from_slice(body.unwrap_or_default());
    let request = Request::post(&path[..]).body(Body::new(Full::new(body)));
    if let Ok(request) = request {
        SERVER.with(|server| server.send(request));
    }
}

pub fn gateway_samples() -> Vec<Vec<u8>> {
    let samples = [
        "kv/range\n{\"key\":\"YQ==\",\"range_end\":\"AA==\",\"limit\":\"5\",\
         \"sort_order\":\"DESCEND\"}",
        "kv/txn\n{\"compare\":[{\"target\":\"VALUE\",\"key\":\"YQ==\",\"value\":\"YQ==\"}],\
         \"success\":[{\"requestPut\":{\"key\":\"YQ==\",\"value\":\"YQ==\",\"lease\":1e1}}]}",
        "watch\n{\"create_request\":{\"key\":\"YQ==\",\"filters\":[\"NOPUT\",1]}}\n\
         {\"cancel_request\":{}}",
        "auth/authenticate\n{\"name\":\"\\u0061\",\"password\":\"b\"}",
        "lease/grant\n{\"TTL\":\"10\",\"ID\":null}",
        "auth/role/grant\n{\"name\":\"r\",\"perm\":{\"permType\":\"READWRITE\",\"key\":\"YQ\"}}",
    ];
    samples.map(Into::into).to_vec()
}
