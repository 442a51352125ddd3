//! Tests the JSON gateway with requests like those of curl: HTTP/1.1 with any content type.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, StreamBody, combinators::BoxBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt, net::TcpStream, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;

use super::server::Server;
use crate::support::{self, TIMEOUT};

type Body = BoxBody<Bytes, std::convert::Infallible>;

/// Sends a request on a new connection.
async fn send(address: &str, request: Request<Body>) -> Response<Incoming> {
    let socket = TcpStream::connect(address).await.expect("the port is open");
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await;
    let (mut sender, connection) = handshake.expect("a connection");
    tokio::spawn(connection);
    let response = tokio::time::timeout(TIMEOUT, sender.send_request(request)).await;
    response.expect("in time").expect("a response")
}

pub(super) fn request(method: Method, path: &str, body: &str) -> Request<Body> {
    let body = Full::new(Bytes::copy_from_slice(body.as_bytes())).boxed();
    let request = Request::builder().method(method).uri(path);
    // Default content type of curl for a request with a body.
    let request = request.header("content-type", "application/x-www-form-urlencoded");
    request
        .header("host", "localhost")
        .body(body)
        .expect("plain parts")
}

pub(super) async fn fetch(
    address: &str,
    request: Request<Body>,
) -> (StatusCode, HeaderMap, String) {
    let (parts, body) = send(address, request).await.into_parts();
    let body = body
        .collect()
        .await
        .expect("a complete response")
        .to_bytes();
    let text = String::from_utf8(body.to_vec()).expect("text");
    (parts.status, parts.headers, text)
}

async fn post(address: &str, path: &str, body: &str) -> (StatusCode, Value) {
    let (status, headers, text) = fetch(address, request(Method::POST, path, body)).await;
    assert_eq!(
        headers["content-type"], "application/json",
        "{path}: {text}"
    );
    (status, serde_json::from_str(&text).expect("JSON"))
}

/// Lines of a streamed response.
struct Lines {
    body: Incoming,
    buffer: Vec<u8>,
}

impl Lines {
    fn new(response: Response<Incoming>) -> Self {
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(response.headers()["content-type"], "application/json");
        Self {
            body: response.into_body(),
            buffer: Vec::new(),
        }
    }

    /// Returns the next line, or `None` at the end.
    async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).expect("JSON"));
            }
            let frame = tokio::time::timeout(TIMEOUT, self.body.frame()).await;
            let data = frame.expect("in time")?.expect("no error").into_data();
            self.buffer.extend_from_slice(&data.expect("no trailers"));
        }
    }
}

/// Goal: responses have the format of etcd's gateway: proto field names, 64-bit numbers as strings,
/// bytes as base64, and no empty fields.
#[tokio::test]
async fn calls_answer_in_json() {
    let server = Server::start_own().await;
    let address = server.address();
    let (status, put) = post(&address, "/v3/kv/put", r#"{"key":"YQ==","value":"MQ=="}"#).await;
    assert_eq!(status, StatusCode::OK);
    let header = &put["header"];
    let revision = header["revision"].as_str().expect("text").to_owned();
    for name in ["cluster_id", "member_id", "revision", "raft_term"] {
        let number = header[name].as_str().map(str::parse::<u64>);
        assert!(matches!(number, Some(Ok(1..))), "{name}: {header}");
    }
    assert_eq!(put.as_object().expect("an object").len(), 1);

    let (_, range) = post(&address, "/v3/kv/range", r#"{"key":"YQ==","what":1}"#).await;
    let kv = json!({
        "key": "YQ==", "create_revision": revision, "mod_revision": revision, "version": "1",
        "value": "MQ==",
    });
    assert_eq!(range["kvs"], json!([kv]));
    assert_eq!(range["count"], "1");
    assert_eq!(range.get("more"), None);
    // The old path prefix, and a request without a body.
    let (status, _) = post(&address, "/v3beta/kv/range", r#"{"key":"YQ=="}"#).await;
    assert_eq!(status, StatusCode::OK);
    let (_, members) = post(&address, "/v3/cluster/member/list", "").await;
    assert_eq!(members["members"][0]["clientURLs"][0], server.endpoint);

    let txn = r#"{
        "compare": [{"key": "YQ==", "target": "VALUE", "result": 0, "value": "MQ=="}],
        "success": [{"requestPut": {"key": "Yg==", "value": "Mg=="}},
                    {"request_range": {"key": "Yg==", "countOnly": true}}],
        "failure": []}"#;
    let (status, txn) = post(&address, "/v3/kv/txn", txn).await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(txn["succeeded"], true);
    assert!(txn["responses"][0]["response_put"].is_object(), "{txn}");
    assert_eq!(txn["responses"][1]["response_range"]["count"], "1");

    let (_, granted) = post(&address, "/v3/lease/grant", r#"{"TTL":"600","ID":"77"}"#).await;
    assert_eq!(
        (&granted["ID"], &granted["TTL"]),
        (&json!("77"), &json!("600"))
    );
    let (_, locked) = post(&address, "/v3/lock/lock", r#"{"name":"bQ==","lease":77}"#).await;
    assert_eq!(locked["key"], "bS80ZA=="); // m/4d
    let (_, left) = post(
        &address,
        "/v3/kv/lease/timetolive",
        r#"{"ID":77,"keys":true}"#,
    )
    .await;
    assert_eq!(left["keys"], json!(["bS80ZA=="]));
    assert_eq!(left["grantedTTL"], "600");
    let (_, status) = post(&address, "/v3/maintenance/status", "{}").await;
    assert!(
        status["version"]
            .as_str()
            .is_some_and(|text| text.starts_with("3."))
    );
    let (_, _, text) = fetch(&address, request(Method::POST, "/v3/kv/put", "{}")).await;
    assert_eq!(
        text,
        concat!(
            r#"{"code":3,"error":"etcdserver: key is not provided","#,
            r#""message":"etcdserver: key is not provided"}"#
        )
    );
}

/// Goal: each kind of error has the status and the body of etcd 3.6 and newer.
#[tokio::test]
async fn failures_answer_in_json() {
    let server = Server::start_own().await;
    let address = server.address();
    let rows = [
        (
            "/v3/kv/range",
            "{}",
            400,
            3,
            "etcdserver: key is not provided",
        ),
        (
            "/v3/kv/put",
            r#"{"key":"YQ==","lease":9}"#,
            404,
            5,
            "etcdserver: requested lease not found",
        ),
        (
            "/v3/kv/compaction",
            r#"{"revision":"99999"}"#,
            400,
            11,
            "etcdserver: mvcc: required revision is a future revision",
        ),
        (
            "/v3/lock/lock",
            r#"{"name":"bQ==","lease":9}"#,
            500,
            2,
            "etcdserver: requested lease not found",
        ),
        (
            "/v3/election/leader",
            r#"{"name":"bQ=="}"#,
            500,
            2,
            "election: no leader",
        ),
        ("/v3/kv/range", r#"{"key":"YQ=="#, 400, 3, "unexpected EOF"),
        (
            "/v3/kv/range",
            "x",
            400,
            3,
            "invalid character 'x' looking for beginning of value",
        ),
        ("/v3/kv/nothing", "{}", 404, 5, "Not Found"),
        ("/v3/auth/nothing", "{}", 404, 5, "Not Found"),
        ("/v3/", "{}", 404, 5, "Not Found"),
    ];
    for (path, body, http, code, message) in rows {
        let (status, reported) = post(&address, path, body).await;
        assert_eq!(status.as_u16(), http, "{path} {body}: {reported}");
        assert_eq!(
            reported,
            json!({"code": code, "error": message, "message": message}),
            "{path} {body}"
        );
    }
    for body in [
        r#"{"key":"a"}"#,
        r#"{"key":1}"#,
        r#"{"key" "a"}"#,
        r#"{"limit":"x"}"#,
    ] {
        let (status, reported) = post(&address, "/v3/kv/range", body).await;
        assert_eq!(
            (status.as_u16(), &reported["code"]),
            (400, &json!(3)),
            "{body}: {reported}"
        );
    }
    let (status, _, text) = fetch(&address, request(Method::GET, "/v3/kv/range", "")).await;
    assert_eq!(status, StatusCode::NOT_IMPLEMENTED);
    assert_eq!(
        text,
        r#"{"code":12,"error":"Method Not Allowed","message":"Method Not Allowed"}"#
    );
    let (status, _, _) = fetch(&address, request(Method::POST, "/v3alpha/kv/range", "{}")).await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    let huge = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(5 << 20));
    let (status, reported) = post(&address, "/v3/kv/put", &huge).await;
    assert_eq!(
        (status.as_u16(), &reported["code"]),
        (429, &json!(8)),
        "{reported}"
    );
}

/// Goal: metadata is forwarded in both directions, and timeouts are applied.
#[tokio::test]
async fn metadata_go_through() {
    let server = Server::start_own().await;
    let mut query = request(Method::POST, "/v3/kv/range", r#"{"key":"YQ=="}"#);
    query
        .headers_mut()
        .insert("grpc-metadata-hasleader", "true".parse().expect("plain"));
    let (status, headers, _) = fetch(&server.address(), query).await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(headers["grpc-metadata-content-type"], "application/grpc");
    assert_eq!(headers["access-control-allow-origin"], "*");
    let mut odd = request(Method::POST, "/v3/kv/range", r#"{"key":"YQ=="}"#);
    let version = http::HeaderValue::from_bytes(b"\xff").expect("bytes are allowed");
    odd.headers_mut()
        .insert("grpc-metadata-client-api-version", version);
    let (status, _, text) = fetch(&server.address(), odd).await;
    assert_eq!(status, StatusCode::BAD_REQUEST, "{text}");
    let mut late = request(Method::POST, "/v3/lock/lock", r#"{"name":"bQ=="}"#);
    let (_, acquired) = post(&server.address(), "/v3/lock/lock", r#"{"name":"bQ=="}"#).await;
    assert!(acquired["key"].is_string(), "{acquired}");
    late.headers_mut()
        .insert("grpc-timeout", "200m".parse().expect("plain"));
    let (status, _, text) = fetch(&server.address(), late).await;
    assert_eq!(status, StatusCode::GATEWAY_TIMEOUT, "{text}");
}

#[tokio::test]
async fn a_zero_or_empty_timeout_sets_no_deadline() {
    let server = Server::start_own().await;
    for timeout in ["0S", ""] {
        let mut put = request(Method::POST, "/v3/kv/put", r#"{"key":"YQ=="}"#);
        let timeout = http::HeaderValue::from_static(timeout);
        put.headers_mut().insert("grpc-timeout", timeout);
        let (status, _, text) = fetch(&server.address(), put).await;
        assert_eq!(status, StatusCode::OK, "{text}");
    }
}

/// Goal: a stream ends at the client's deadline, and an invalid deadline is rejected.
#[tokio::test]
async fn streams_keep_their_deadline() {
    let server = Server::start_own().await;
    let query = |timeout: &str| {
        let mut query = request(Method::POST, "/v3/watch", r#"{"create_request":{}}"#);
        let timeout = timeout.parse().expect("plain");
        query.headers_mut().insert("grpc-timeout", timeout);
        query
    };
    // On a busy machine, the deadline can pass before the watch is created.
    let retry_until = tokio::time::Instant::now() + TIMEOUT;
    let mut lines = loop {
        let response = send(&server.address(), query("300m")).await;
        let is_late = response.status() == StatusCode::GATEWAY_TIMEOUT;
        if !is_late || tokio::time::Instant::now() >= retry_until {
            break Lines::new(response);
        }
    };
    let created = lines.next().await.expect("a line");
    assert_eq!(created["result"]["created"], true);
    let end = lines.next().await.expect("a line");
    for (field, value) in [("code", 4), ("grpc_code", 4), ("http_code", 504)] {
        assert_eq!(end["error"][field], value, "{end}");
    }
    assert_eq!(lines.next().await, None);
    let (status, _, text) = fetch(&server.address(), query("soon")).await;
    let expected =
        r#"{"code":3,"error":"invalid grpc-timeout: soon","message":"invalid grpc-timeout: soon"}"#;
    assert_eq!((status, text.as_str()), (StatusCode::BAD_REQUEST, expected));
}

/// Goal: a watch has an open request body and a streamed response, and accepts further watch
/// requests on the same stream.
#[tokio::test]
async fn a_watch_accepts_further_requests() {
    let server = Server::start_own().await;
    let address = server.address();
    let (sender, pieces) = mpsc::channel(4);
    let mut query = request(Method::POST, "/v3/watch", "");
    *query.body_mut() = StreamBody::new(ReceiverStream::new(pieces)).boxed();
    let create = |key: &str| Bytes::from(format!(r#"{{"create_request":{{"key":"{key}"}}}}"#));
    let send_data = async |data: Bytes| sender.send(Ok(Frame::data(data))).await;
    send_data(create("dw==")).await.expect("the stream is open");
    let mut lines = Lines::new(send(&address, query).await);
    assert_eq!(
        lines.next().await.expect("a line")["result"]["created"],
        true
    );
    post(&address, "/v3/kv/put", r#"{"key":"dw==","value":"MQ=="}"#).await;
    let seen = lines.next().await.expect("a line");
    let event = &seen["result"]["events"][0];
    assert_eq!(event["kv"]["value"], "MQ==");
    assert_eq!(
        event.get("type"),
        None,
        "a put is the first kind and left out"
    );
    // Messages may be split at any byte.
    let second = create("eA==");
    for piece in [second.slice(..9), second.slice(9..)] {
        send_data(piece).await.expect("the stream is open");
    }
    let created = lines.next().await.expect("a line");
    assert_eq!(created["result"]["watch_id"], "1", "{created}");
    drop(sender);
    post(&address, "/v3/kv/deleterange", r#"{"key":"dw=="}"#).await;
    let seen = lines.next().await.expect("a line");
    assert_eq!(seen["result"]["events"][0]["type"], "DELETE");
}

/// Goal: the other streaming calls also return lines, and end.
#[tokio::test]
async fn streams_return_json_lines() {
    let server = Server::start_own().await;
    let address = server.address();
    post(&address, "/v3/lease/grant", r#"{"TTL":600,"ID":5}"#).await;
    let alive = request(
        Method::POST,
        "/v3/lease/keepalive",
        r#"{"ID":"5"}{"ID":6} "#,
    );
    let mut lines = Lines::new(send(&address, alive).await);
    let first = lines.next().await.expect("a line");
    assert_eq!(
        (&first["result"]["ID"], &first["result"]["TTL"]),
        (&json!("5"), &json!("600"))
    );
    let second = lines.next().await.expect("a line");
    assert_eq!(
        (&second["result"]["ID"], second["result"].get("TTL")),
        (&json!("6"), None)
    );
    assert_eq!(lines.next().await, None);

    let snapshot = request(Method::POST, "/v3/maintenance/snapshot", "");
    let mut lines = Lines::new(send(&address, snapshot).await);
    let (mut bytes, mut count) = (0, 0);
    while let Some(line) = lines.next().await {
        let blob = line["result"]["blob"].as_str().expect("base64");
        assert_eq!(blob.len() % 4, 0);
        bytes += blob.len() / 4 * 3;
        count += 1;
    }
    assert!(count >= 2 && bytes > 512, "{count} lines of {bytes} bytes");

    let observe = request(Method::POST, "/v3/election/observe", r#"{"name":"ZQ=="}"#);
    let campaign = r#"{"name":"ZQ==","lease":5,"value":"dg=="}"#;
    let (response, _) = tokio::join!(
        send(&address, observe),
        post(&address, "/v3/election/campaign", campaign),
    );
    let leader = Lines::new(response).next().await.expect("a line");
    assert_eq!(leader["result"]["kv"]["value"], "dg==");

    // A rejected stream has the HTTP status of its error.
    let observe = request(Method::POST, "/v3/election/observe", r#"{"name":7}"#);
    let (status, _, _) = fetch(&address, observe).await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
}

/// Goal: a client that waits for a lock over HTTP and disconnects leaves no key behind.
#[tokio::test]
async fn a_closed_connection_ends_its_call() {
    let server = Server::start_own().await;
    let address = server.address();
    post(&address, "/v3/lease/grant", r#"{"TTL":600,"ID":1}"#).await;
    post(&address, "/v3/lease/grant", r#"{"TTL":600,"ID":2}"#).await;
    post(&address, "/v3/lock/lock", r#"{"name":"bQ==","lease":1}"#).await;
    let other = address.clone();
    let waiting =
        tokio::spawn(
            async move { post(&other, "/v3/lock/lock", r#"{"name":"bQ==","lease":2}"#).await },
        );
    let count = async |expected: &str| {
        // Shorter than the time that a half-closed connection has for other calls.
        let end = tokio::time::Instant::now() + Duration::from_secs(25);
        loop {
            let all = r#"{"key":"bS8=","range_end":"bTA=","count_only":true}"#;
            let (_, found) = post(&address, "/v3/kv/range", all).await;
            if found["count"] == expected {
                return;
            }
            assert!(
                tokio::time::Instant::now() < end,
                "never {expected}: {found}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    count("2").await;
    waiting.abort();
    count("1").await;
    // The end of this body is never read.
    let mut socket = TcpStream::connect(&address).await.unwrap();
    let call = "POST /v3/lock/lock HTTP/1.1\r\nHost: m\r\nTransfer-Encoding: chunked\r\n\r\n\
                19\r\n{\"name\":\"bQ==\",\"lease\":2}\r\n";
    socket.write_all(call.as_bytes()).await.unwrap();
    count("2").await;
    socket.write_all(b"1\r\n \r\n0\r\n\r\n").await.unwrap();
    drop(socket);
    count("1").await;
}

/// Goal: the gateway is also available over HTTP/2 without TLS, next to gRPC.
#[tokio::test]
async fn http2_works_too() {
    let server = Server::start_own().await;
    let socket = TcpStream::connect(server.address())
        .await
        .expect("the port is open");
    let handshake =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(socket));
    let (mut sender, connection) = handshake.await.expect("a connection");
    tokio::spawn(connection);
    let uri = format!("{}/v3/kv/range", server.endpoint);
    let body = Full::new(Bytes::from_static(br#"{"key":"YQ=="}"#));
    let request = Request::post(uri).body(body).expect("plain parts");
    let response = sender.send_request(request).await.expect("a response");
    assert_eq!(response.status(), StatusCode::OK);
    assert_eq!(response.headers()["content-type"], "application/json");
}

pub(super) fn address_of(endpoint: &str) -> &str {
    endpoint.strip_prefix("http://").expect("plain http")
}

/// Goal: only whitelisted hosts are served, and only configured origins are allowed. CORS preflight
/// requests are supported.
#[tokio::test]
async fn hosts_and_origins_are_those_that_were_named() {
    let flags = ["--host-whitelist=a.example", "--cors=http://b.example:80"];
    let server = support::Server::single(&flags);
    let endpoint = server.endpoint();
    let address = address_of(&endpoint);
    let query = |host: &str, origin: &str, method: Method| {
        let mut query = request(method, "/v3/kv/range", r#"{"key":"YQ=="}"#);
        let headers = query.headers_mut();
        headers.insert("host", host.parse().expect("plain"));
        headers.insert("origin", origin.parse().expect("plain"));
        query
    };
    let (status, headers, text) = fetch(
        address,
        query("c.example:2379", "http://b.example:80", Method::POST),
    )
    .await;
    assert_eq!(status, StatusCode::MISDIRECTED_REQUEST);
    assert!(text.contains("--host-whitelist \"c.example\""), "{text}");
    assert!(!headers.contains_key("access-control-allow-origin"));
    let host = "a.example:2379";
    let (status, headers, _) =
        fetch(address, query(host, "http://b.example:80", Method::POST)).await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(
        headers["access-control-allow-origin"],
        "http://b.example:80"
    );
    let (status, headers, _) = fetch(address, query(host, "http://x", Method::POST)).await;
    assert_eq!(status, StatusCode::OK);
    assert!(!headers.contains_key("access-control-allow-origin"));
    let asking = query(host, "http://b.example:80", Method::OPTIONS);
    let (status, headers, text) = fetch(address, asking).await;
    assert_eq!((status, text.as_str()), (StatusCode::OK, ""));
    assert_eq!(
        headers["access-control-allow-methods"],
        "POST, GET, OPTIONS, PUT, DELETE"
    );
    assert_eq!(
        headers["access-control-allow-headers"],
        "accept, content-type, authorization"
    );
}

/// Goal: a web page cannot avoid the host check or reach the gRPC services by a content type.
#[tokio::test]
async fn grpc_is_not_served_over_http1() {
    let server = support::Server::single(&["--host-whitelist=a.example"]);
    let endpoint = server.endpoint();
    for (host, expected) in [
        ("c.example", StatusCode::MISDIRECTED_REQUEST),
        ("a.example", StatusCode::NOT_FOUND),
    ] {
        let mut call = request(Method::POST, "/etcdserverpb.KV/Range", "\0\0\0\0\0");
        let headers = call.headers_mut();
        headers.insert("host", host.parse().expect("plain"));
        headers.insert("content-type", "application/grpc".parse().expect("plain"));
        let (status, _, _) = fetch(address_of(&endpoint), call).await;
        assert_eq!(status, expected, "{host}");
    }
}

/// Goal: with `--listen-client-http-urls`, HTTP is served only there, and gRPC only at the client
/// URLs.
#[tokio::test]
async fn http_can_have_a_port_of_its_own() {
    let port = support::ports::free_port();
    let own = format!("127.0.0.1:{port}");
    let server = support::Server::single(&[&format!("--listen-client-http-urls=http://{own}")]);
    let endpoint = server.endpoint();
    let (status, _) = post(&own, "/v3/kv/range", r#"{"key":"YQ=="}"#).await;
    assert_eq!(status, StatusCode::OK);
    let (status, _, _) = fetch(&own, request(Method::GET, "/version", "")).await;
    assert_eq!(status, StatusCode::OK);
    let dial = |url: String| {
        let endpoint = tonic::transport::Endpoint::from_shared(url).expect("an address");
        async move {
            let channel = endpoint.connect().await.expect("the port is open");
            let mut client = fated::pb::etcdserverpb::kv_client::KvClient::new(channel);
            let request = fated::pb::etcdserverpb::RangeRequest {
                key: "a".into(),
                ..Default::default()
            };
            client.range(request).await
        }
    };
    dial(endpoint.clone())
        .await
        .expect("gRPC is at the client port");
    dial(format!("http://{own}"))
        .await
        .expect_err("gRPC is not here");
    for path in ["/version", "/v3/kv/range"] {
        let query = request(Method::POST, path, "{}");
        let (status, _, _) = fetch(address_of(&endpoint), query).await;
        assert_eq!(status, StatusCode::UNSUPPORTED_MEDIA_TYPE, "{path}");
    }
}

#[tokio::test]
async fn the_deepest_transaction_is_accepted() {
    let server = support::Server::single(&[]);
    let put = json!({"success": [{"request_put": {"key": "YQ=="}}]});
    let wrap = |inner, _| json!({"success": [{"request_txn": inner}]});
    let txn = (0..fated_core::kernel::limits::TXN_DEPTH_MAX).fold(put, wrap);
    let query = request(Method::POST, "/v3/kv/txn", &txn.to_string());
    let (status, _, text) = fetch(address_of(&server.endpoint()), query).await;
    assert_eq!(status, StatusCode::OK, "{text}");
    assert!(text.contains("response_put"), "{text}");
}

/// Goal: without the gateway, its paths return 404 like any unknown path.
#[tokio::test]
async fn the_gateway_can_be_off() {
    let server = support::Server::single(&["--enable-grpc-gateway=false"]);
    let endpoint = server.endpoint();
    let query = request(Method::POST, "/v3/kv/range", r#"{"key":"YQ=="}"#);
    let (status, _, text) = fetch(address_of(&endpoint), query).await;
    assert_eq!(
        (status, text.as_str()),
        (StatusCode::NOT_FOUND, "404 page not found\n")
    );
}
