//! WebSocket interface of the gateway, for streams in browsers. Messages from the client form the
//! request body, and each line of the response is sent as a message.
//!
//! A long line, or one that arrives in pieces, is sent as the fragments of one message.
//!
//! Invariants: at most one message is queued in each direction. The call ends when the connection
//! is closed.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use futures_util::{
    FutureExt, SinkExt, StreamExt,
    future::{BoxFuture, Fuse},
};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::{
    body::{Body as _, Frame},
    upgrade::Upgraded,
};
use hyper_util::rt::TokioIo;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        handshake::derive_accept_key,
        protocol::{
            Role, WebSocketConfig,
            frame::{
                Frame as Fragment,
                coding::{Data, OpCode},
            },
        },
    },
};
use tonic::body::Body;

use super::{TEXT, gateway, page};
use crate::api::{
    bodies, client::RemoteClient, estimates::InputEstimate, grpc::GrpcServices,
    response_permits::call_kind, shares::ClientShare,
};

const BEARER: &str = "Bearer";
const VERSION: &str = "13";
/// Maximum size of a JSON message relative to its protobuf form.
const JSON_FACTOR: usize = 2;
/// Initial size of the read buffer, which each idle connection keeps.
const READ_BUFFER_BYTES: usize = 4096;
/// Maximum size of a fragment. The write buffer keeps the size of the largest one.
const FRAGMENT_BYTES: usize = 32 * 1024;
/// Bytes of a client's control frame without its payload.
const CONTROL_FRAME_BYTES: usize = 6;

type WebSocket = WebSocketStream<TokioIo<Upgraded>>;

/// Passes an upgraded connection back to its task, which holds its permit and its account of
/// memory. Each HTTP/1 request has it as an extension.
#[derive(Clone)]
pub(in crate::api) struct UpgradeSlot {
    input: Arc<InputEstimate>,
    session: Arc<Mutex<Option<BoxFuture<'static, ()>>>>,
}

impl UpgradeSlot {
    pub fn new(input: Arc<InputEstimate>) -> Self {
        let session = Arc::default();
        Self { input, session }
    }

    /// Serves the WebSocket, if the connection was upgraded.
    pub async fn serve(self) {
        let session = self.session.lock().expect("lock is not poisoned").take();
        if let Some(session) = session {
            session.await;
        }
    }
}

/// Returns true if the client requests an upgrade to WebSocket.
pub fn is_upgrade(headers: &HeaderMap) -> bool {
    has_token(headers, &header::CONNECTION, "upgrade")
        && has_token(headers, &header::UPGRADE, "websocket")
}

fn has_token(headers: &HeaderMap, name: &header::HeaderName, token: &str) -> bool {
    let values = headers.get_all(name).iter();
    values
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .any(|found| found.trim().eq_ignore_ascii_case(token))
}

/// Accepts an upgrade to WebSocket and serves the connection after the response is sent.
pub fn upgrade<B>(
    services: GrpcServices,
    mut request: Request<B>,
    stop: watch::Receiver<bool>,
) -> Response<Body>
where
    B: Send + 'static,
{
    let slot = request.extensions_mut().remove::<UpgradeSlot>();
    let Some((accept, UpgradeSlot { input, session })) = accept_key(&request).zip(slot) else {
        let rejection = page(StatusCode::BAD_REQUEST, TEXT, "Bad Request\n".to_owned());
        let mut rejection = rejection.map(Body::new);
        let version = HeaderValue::from_static(VERSION);
        let headers = rejection.headers_mut();
        headers.insert(header::SEC_WEBSOCKET_VERSION, version);
        return rejection;
    };
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accept);
    if protocol(request.headers()).starts_with(BEARER) {
        let bearer = HeaderValue::from_static(BEARER);
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, bearer);
    }
    let upgraded = hyper::upgrade::on(&mut request);
    let head = call_head(&request);
    let serving = ClientShare::current().during(async move {
        let Ok(upgraded) = upgraded.await else {
            return; // The client has disconnected before the upgrade.
        };
        let bytes_max = services.bytes_max();
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BUFFER_BYTES)
            .max_frame_size(Some(JSON_FACTOR * bytes_max))
            .max_message_size(Some(JSON_FACTOR * bytes_max));
        let socket = TokioIo::new(upgraded);
        let socket = WebSocketStream::from_raw_socket(socket, Role::Server, Some(config)).await;
        serve_socket(services, (socket, &input), head, stop).await;
    });
    *session.lock().expect("lock is not poisoned") = Some(Box::pin(serving));
    response
}

/// Returns the head of the gateway's request: the URI, the token and the client of the upgrade.
fn call_head<B>(upgrade: &Request<B>) -> Request<()> {
    let mut head = Request::new(());
    *head.method_mut() = Method::POST;
    *head.uri_mut() = upgrade.uri().clone();
    if let Some(token) = token(upgrade.headers()) {
        head.headers_mut().insert(header::AUTHORIZATION, token);
    }
    if let Some(client) = upgrade.extensions().get::<Arc<RemoteClient>>() {
        head.extensions_mut().insert(Arc::clone(client));
    }
    head
}

/// Returns the value of `Sec-WebSocket-Accept`, or `None` for an invalid request.
fn accept_key<B>(request: &Request<B>) -> Option<HeaderValue> {
    let headers = request.headers();
    let version = headers.get(header::SEC_WEBSOCKET_VERSION)?;
    let key = headers.get(header::SEC_WEBSOCKET_KEY)?;
    if request.method() != Method::GET || version != VERSION || key.is_empty() {
        return None;
    }
    HeaderValue::from_str(&derive_accept_key(key.as_bytes())).ok()
}

fn protocol(headers: &HeaderMap) -> &str {
    let protocol = headers.get(header::SEC_WEBSOCKET_PROTOCOL);
    let protocol = protocol.and_then(|value| value.to_str().ok());
    protocol.unwrap_or_default()
}

/// Returns the token of the client. Browsers cannot set an `Authorization` header for WebSocket, so
/// the token is sent as a subprotocol or in a cookie. The cookie comes second, because every
/// application on the same host can set it.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let cookies = headers.get_all(header::COOKIE).iter();
    let cookie = cookies
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(';'))
        .find_map(|pair| pair.trim().strip_prefix("token="))
        .map(|value| value.trim_matches('"'));
    let named = protocol(headers).split_once("Bearer,");
    let token = named.map(|(_, token)| token.trim_matches(' ')).or(cookie)?;
    HeaderValue::from_str(&format!("{BEARER} {token}")).ok()
}

/// Serves one call of the gateway over a WebSocket connection.
async fn serve_socket(
    services: GrpcServices,
    (mut socket, input): (WebSocket, &InputEstimate),
    head: Request<()>,
    mut stop: watch::Receiver<bool>,
) {
    let mut ready = services.handle().readiness();
    let (sender, pieces) = mpsc::channel(1);
    let (fragments, mut responses) = mpsc::channel(1);
    let mut call_future = pin!(call(services, head, pieces, fragments).fuse());
    let mut piece: Option<Bytes> = None;
    loop {
        tokio::select! {
            permit = sender.reserve(), if piece.is_some() => {
                let piece = piece.take().expect("the branch is guarded");
                // Fails if the call no longer reads requests.
                if let Ok(permit) = permit {
                    permit.send(piece);
                }
            }
            message = socket.next(), if piece.is_none() => match message {
                Some(Ok(message @ (Message::Text(_) | Message::Binary(_)))) => {
                    input.on_delivered(usize::MAX);
                    piece = Some(message.into_data());
                }
                // These may arrive between the fragments of a message.
                Some(Ok(control @ (Message::Ping(_) | Message::Pong(_) | Message::Frame(_)))) => {
                    input.on_delivered(CONTROL_FRAME_BYTES + control.len());
                    // The pongs for a client that does not read would otherwise pile up.
                    if beside_call(call_future.as_mut(), socket.flush()).await.is_err() {
                        return;
                    }
                }
                // Without the queued reply, the client reports an abnormal closure. There is one
                // attempt, so that a client that does not read cannot keep its call.
                Some(Ok(Message::Close(_))) => return drop(socket.flush().now_or_never()),
                Some(Err(_)) | None => return,
            },
            fragment = next_fragment(call_future.as_mut(), &mut responses) => match fragment {
                Some(fragment) => {
                    let sent = socket.send(Message::Frame(fragment));
                    if beside_call(call_future.as_mut(), sent).await.is_err() {
                        return;
                    }
                }
                None => break,
            },
            () = stopped(&mut stop, &mut ready) => break,
        }
    }
    // Failing to send the close frame has no consequences.
    let _ = socket.close(None).await;
}

/// Runs the call until it has queued a fragment. Returns `None` after the last one.
///
/// The call is polled before the queue, so that the task does not yield between the fragments of a
/// line. The pacer would meanwhile let further streams convert their lines, which all take memory.
async fn next_fragment<T>(
    mut call: Pin<&mut Fuse<impl Future<Output = ()>>>,
    queue: &mut mpsc::Receiver<T>,
) -> Option<T> {
    poll_fn(|cx| {
        let _ = call.as_mut().poll(cx); // Its end closes the queue.
        queue.poll_recv(cx)
    })
    .await
}

/// Runs the call while a write waits for the client. A suspended call would keep its permits.
async fn beside_call<T>(
    mut call: Pin<&mut Fuse<impl Future<Output = ()>>>,
    write: impl Future<Output = T>,
) -> T {
    let mut write = pin!(write);
    poll_fn(|cx| {
        let written = write.as_mut().poll(cx);
        if written.is_pending() {
            let _ = call.as_mut().poll(cx); // Its end closes the queue.
        }
        written
    })
    .await
}

async fn stopped(stop: &mut watch::Receiver<bool>, ready: &mut watch::Receiver<bool>) {
    // Fails if the sender is dropped, which also means that the server stops.
    let _ = stop.wait_for(|stop| *stop).await;
    // A running call can complete until the core halts.
    let _ = ready.wait_for(|ready| !ready).await;
}

/// Makes the call and forwards the lines of the response.
async fn call(
    services: GrpcServices,
    head: Request<()>,
    pieces: mpsc::Receiver<Bytes>,
    fragments: mpsc::Sender<Fragment>,
) {
    let pieces = ReceiverStream::new(pieces);
    let pieces = pieces.map(|piece| Ok::<_, std::convert::Infallible>(Frame::data(piece)));
    let (kind, handle) = (call_kind(head.uri()), services.handle().clone());
    let request = head.map(|()| Body::new(StreamBody::new(pieces)));
    let body = match gateway::call(services, request).await {
        Ok(response) => response.into_body(),
        Err(status) => Body::new(gateway::status_json(&status).to_string()),
    };
    let mut body = bodies::track_response(body, kind, &ClientShare::current(), &handle);
    let mut opcode = Data::Text;
    while let Some(Ok(frame)) = body.frame().await {
        let mut data = frame.into_data().unwrap_or_default();
        while !data.is_empty() {
            let limit = data.len().min(FRAGMENT_BYTES);
            let end = data[..limit].iter().position(|byte| *byte == b'\n');
            let piece = data.split_to(end.map_or(limit, |end| end + 1));
            let piece = piece.slice(..end.unwrap_or(piece.len()));
            // The response of a unary call has no newline.
            let is_last = end.is_some() || (data.is_empty() && body.is_end_stream());
            let fragment = Fragment::message(piece, OpCode::Data(opcode), is_last);
            if fragments.send(fragment).await.is_err() {
                return; // The client has disconnected.
            }
            opcode = if is_last { Data::Text } else { Data::Continue };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fragments_follow_each_other_without_a_yield() {
        let (sender, mut queue) = mpsc::channel(1);
        let call = async move {
            for fragment in 0..20 {
                sender.send(fragment).await.unwrap();
            }
        };
        let mut call = pin!(call.fuse());
        for expected in (0..20).map(Some).chain([None, None]) {
            let next = next_fragment(call.as_mut(), &mut queue).now_or_never();
            assert_eq!(next, Some(expected));
        }
    }

    #[test]
    fn tokens_come_as_a_protocol_or_in_a_cookie() {
        let found = |name: &'static str, value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, HeaderValue::from_static(value));
            token(&headers).map(|token| token.to_str().unwrap().to_owned())
        };
        let bearer = Some("Bearer abc".to_owned());
        assert_eq!(found("sec-websocket-protocol", "Bearer, abc"), bearer);
        assert_eq!(found("cookie", "a=b; token=abc"), bearer);
        assert_eq!(found("cookie", r#"token="abc""#), bearer);
        assert_eq!(found("sec-websocket-protocol", "chat"), None);
        assert_eq!(found("cookie", "a=b"), None);
        let both = HeaderMap::from_iter([
            (header::COOKIE, "token=other".parse().unwrap()),
            (
                header::SEC_WEBSOCKET_PROTOCOL,
                "Bearer, abc".parse().unwrap(),
            ),
        ]);
        assert_eq!(token(&both).unwrap(), "Bearer abc");
    }
}
