//! Tests the gateway over WebSocket, as used by browsers, and server reflection, as used by
//! grpcurl.

use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::{
    WebSocketStream, client_async,
    tungstenite::{Error, Message, client::IntoClientRequest},
};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

use super::server::Server;
use crate::support::TIMEOUT;

type Socket = WebSocketStream<TcpStream>;

async fn open(server: &Server, path: &str, protocol: Option<&str>) -> (Socket, Option<String>) {
    let mut request = format!("ws://{}{path}", server.address())
        .into_client_request()
        .expect("an address");
    if let Some(protocol) = protocol {
        let protocol = protocol.parse().expect("plain");
        request
            .headers_mut()
            .insert("sec-websocket-protocol", protocol);
    }
    let socket = TcpStream::connect(server.address())
        .await
        .expect("the port is open");
    let (socket, response) = client_async(request, socket).await.expect("an upgrade");
    let agreed = response.headers().get("sec-websocket-protocol");
    (
        socket,
        agreed.map(|value| value.to_str().expect("text").to_owned()),
    )
}

/// Returns the next message, or `None` at the end.
async fn next(socket: &mut Socket) -> Option<Value> {
    let message = tokio::time::timeout(TIMEOUT, socket.next()).await;
    match message.expect("in time") {
        Some(Ok(Message::Text(text))) => Some(serde_json::from_str(&text).expect("JSON")),
        Some(Ok(Message::Close(_))) | None => None,
        other => panic!("{other:?}"),
    }
}

async fn send_json(socket: &mut Socket, request: Value) {
    let message = Message::text(request.to_string());
    socket.send(message).await.expect("the stream is open");
}

/// Goal: a watch is bidirectional: each client message is a request, and each server message a
/// response.
#[tokio::test]
async fn a_watch_goes_both_ways() {
    let server = Server::start_own().await;
    let (mut socket, _) = open(&server, "/v3/watch", None).await;
    send_json(&mut socket, json!({"create_request": {"key": "dw=="}})).await;
    let created = next(&mut socket).await.expect("a response");
    assert_eq!(created["result"]["created"], true);
    server.connect().await.put("w", "1").await.expect("a put");
    let seen = next(&mut socket).await.expect("an event");
    assert_eq!(seen["result"]["events"][0]["kv"]["value"], "MQ==");
    socket
        .send(Message::Ping("p".into()))
        .await
        .expect("the stream is open");
    let pong = tokio::time::timeout(TIMEOUT, socket.next())
        .await
        .expect("in time");
    assert!(matches!(pong, Some(Ok(Message::Pong(_)))), "{pong:?}");
    send_json(&mut socket, json!({"cancel_request": {}})).await;
    let canceled = next(&mut socket).await.expect("a response");
    assert_eq!(canceled["result"]["canceled"], true);
    socket.close(None).await.expect("the stream is open");
    assert_eq!(next(&mut socket).await, None);
}

/// Goal: a unary call sends one response and closes the socket. A token in the subprotocol header
/// is accepted.
#[tokio::test]
async fn a_unary_call_closes_the_socket() {
    let server = Server::start_own().await;
    let (mut socket, agreed) = open(&server, "/v3beta/kv/put", Some("Bearer, abc")).await;
    assert_eq!(agreed.as_deref(), Some("Bearer"));
    send_json(&mut socket, json!({"key": "YQ==", "value": "MQ=="})).await;
    let put = next(&mut socket).await.expect("a response");
    assert!(put["header"]["revision"].is_string(), "{put}");
    assert_eq!(next(&mut socket).await, None);
    let (mut socket, _) = open(&server, "/v3/kv/nothing", None).await;
    let refused = next(&mut socket).await.expect("a response");
    assert_eq!(refused, json!({"code": 5, "message": "Not Found"}));
}

/// Goal: a socket is still read while its call waits, so a client that sends surplus messages and
/// closes it does not keep the connection.
#[tokio::test]
async fn surplus_messages_do_not_keep_a_socket() {
    let server = Server::start_own().await;
    let (mut socket, _) = open(&server, "/v3/election/observe", None).await;
    for _ in 0..5 {
        send_json(&mut socket, json!({"name": "bm9ib2R5"})).await;
    }
    socket.close(None).await.expect("the stream is open");
    assert_eq!(next(&mut socket).await, None);
}

/// Goal: upgrades with another WebSocket version are rejected, and paths outside the gateway are
/// not upgraded.
#[tokio::test]
async fn odd_upgrades_are_refused() {
    let mut server = Server::start_own().await;
    for (path, version, code) in [("/v3/watch", "12", 400), ("/health", "13", 200)] {
        let mut request = format!("ws://{}{path}", server.address())
            .into_client_request()
            .expect("an address");
        let version = version.parse().expect("plain");
        request
            .headers_mut()
            .insert("sec-websocket-version", version);
        let socket = TcpStream::connect(server.address())
            .await
            .expect("the port is open");
        match client_async(request, socket).await {
            Err(Error::Http(response)) => assert_eq!(response.status().as_u16(), code),
            other => panic!("{path}: {:?}", other.map(|_| ())),
        }
    }
    // A client that disconnects in the middle of a message.
    let (mut socket, _) = open(&server, "/v3/watch", None).await;
    send_json(&mut socket, json!({"create_request": {"key": "dw=="}})).await;
    next(&mut socket).await.expect("a response");
    socket
        .send(Message::text("{\"create_request\":"))
        .await
        .expect("the stream is open");
    drop(socket);
    server.assert_healthy("a vanished socket").await;
}

/// Goal: tools can list the services and read their message types.
#[tokio::test]
async fn tools_can_list_services_and_messages() {
    let server = Server::start_own().await;
    let channel = tonic::transport::Endpoint::from_shared(server.endpoint.clone());
    let channel = channel
        .expect("an address")
        .connect()
        .await
        .expect("the port is open");
    let mut client = ServerReflectionClient::new(channel);
    let ask = |request| ServerReflectionRequest {
        host: String::new(),
        message_request: Some(request),
    };
    let requests = tokio_stream::iter([
        ask(MessageRequest::ListServices(String::new())),
        ask(MessageRequest::FileContainingSymbol(
            "etcdserverpb.KV".to_owned(),
        )),
    ]);
    let mut responses = client
        .server_reflection_info(requests)
        .await
        .expect("reflection is served")
        .into_inner();
    let first = responses
        .message()
        .await
        .expect("no error")
        .expect("no end");
    let Some(MessageResponse::ListServicesResponse(list)) = first.message_response else {
        panic!("{first:?}");
    };
    let names: Vec<String> = list
        .service
        .into_iter()
        .map(|service| service.name)
        .collect();
    for name in [
        "etcdserverpb.KV",
        "etcdserverpb.Watch",
        "v3lockpb.Lock",
        "v3electionpb.Election",
        "grpc.health.v1.Health",
    ] {
        assert!(
            names.iter().any(|found| found == name),
            "{name} in {names:?}"
        );
    }
    let second = responses
        .message()
        .await
        .expect("no error")
        .expect("no end");
    let Some(MessageResponse::FileDescriptorResponse(file)) = second.message_response else {
        panic!("{second:?}");
    };
    assert!(!file.file_descriptor_proto.is_empty());
}
