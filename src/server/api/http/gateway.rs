//! JSON gateway: translates each path below `/v3/` to a call of a gRPC service in this process,
//! with the same checks, limits and metrics.
//!
//! Invariants: the gateway has no code for individual messages, because it uses their descriptors.
//! The messages of a stream are sent one by one as the client takes them, and its call ends when
//! the client disconnects.

use std::{
    convert::Infallible,
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use fated_core::kernel::{ApiError, limits};
use fated_http2::framing;
use futures_util::{
    StreamExt, TryStreamExt,
    stream::{BoxStream, try_unfold},
};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version,
    header::{self, Entry},
    uri::PathAndQuery,
};
use http_body_util::{BodyStream, Full, StreamBody};
use hyper::body::Frame;
use prost_reflect::MethodDescriptor;
use serde_json::json;
use tokio::{
    sync::mpsc,
    time::{Sleep, sleep, timeout},
};
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::{
    Code, Extensions, Status, body::Body, client::Grpc, codec::EncodeBody, metadata::MetadataMap,
};

use super::{
    json::{DynamicCodec, MessageReader},
    paths,
};
use crate::api::{
    Handle, bodies, client::RemoteClient, estimates::PrefixScanner, grpc::GrpcServices,
    memory::MemoryCharge, pacer::Pacer, response_reader::ResponseReader, status,
};

const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// Prefix of headers that carry gRPC metadata, in requests and in responses.
const METADATA: &str = "grpc-metadata-";
/// Maximum size of a JSON body relative to its protobuf message. Base64 and field names need less.
const JSON_FACTOR: usize = 2;
/// Estimated memory of the inner call of a stream, with its first buffers.
const STREAM_BYTES: usize = 16 * 1024;
/// Size from which a message of a stream waits for the pacer. It takes about as long as a piece.
const PACED_BYTES_MIN: usize = 32 * 1024;

/// Serves a request whose path begins with `/v3/`.
pub async fn respond(services: GrpcServices, request: Request<Body>) -> Response<Body> {
    let response = call(services, request).await;
    response.unwrap_or_else(|status| error_response(&status))
}

/// Serves such a request, but returns an error that occurs before the response as a status.
pub async fn call(
    services: GrpcServices,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let Some(method) = paths::find(request.uri().path()) else {
        return Err(Status::not_found("Not Found"));
    };
    if request.method() != Method::POST {
        return Err(Status::unimplemented("Method Not Allowed"));
    }
    let timeout = parse_timeout(request.headers())?;
    let client = request.extensions().get::<Arc<RemoteClient>>();
    let client = client.map(|client| client.without_certificate());
    let call = GatewayCall::new(services, method, timeout, (client, request.headers()));
    let limits = call.services.handle().limits();
    let bytes_max = JSON_FACTOR * (limits.request_bytes_max + limits::REQUEST_OVERHEAD_BYTES);
    let pacer = call.services.handle().large_reads().pacer().clone();
    let messages = MessageReader::new(request.into_body(), call.method.input(), bytes_max, pacer);
    match (
        call.method.is_client_streaming(),
        call.method.is_server_streaming(),
    ) {
        (true, _) => call.duplex(messages).await,
        (false, true) => call.server_streaming(messages).await,
        (false, false) => call.unary(messages).await,
    }
}

/// One gRPC call made by the gateway.
struct GatewayCall {
    services: GrpcServices,
    method: MethodDescriptor,
    timeout: Option<Duration>,
    metadata: MetadataMap,
    client: Arc<RemoteClient>,
}

impl GatewayCall {
    fn new(
        services: GrpcServices,
        method: MethodDescriptor,
        timeout: Option<Duration>,
        (client, headers): (Option<RemoteClient>, &HeaderMap),
    ) -> Self {
        let mut metadata = metadata(headers);
        if timeout.is_none() {
            metadata.remove("grpc-timeout");
        }
        Self {
            services,
            method,
            timeout,
            metadata,
            client: Arc::new(client.unwrap_or_default()),
        }
    }

    async fn unary(self, mut messages: MessageReader) -> Result<Response<Body>, Status> {
        let message = self.single_message(&mut messages).await?;
        // As in etcd, bytes after the message are ignored.
        drop(messages);
        let mut grpc = Grpc::new(LocalTransport(self.services.clone()))
            .max_decoding_message_size(usize::MAX)
            .max_encoding_message_size(usize::MAX);
        let (path, codec) = (self.path(), DynamicCodec(self.method.output()));
        let reply = grpc.unary(self.request(message), path, codec.clone());
        let (metadata, encoded, _) = reply.await?.into_parts();
        let (handle, bytes) = (self.services.handle(), encoded.len());
        let work = move || codec.to_json(encoded).map(Bytes::from).map(bodies::split);
        let parts = handle.convert(bytes, work).await;
        let parts = parts.map_err(status::from_error)??;
        let mut response = Response::new(bodies::from_parts(parts, handle));
        response.headers_mut().insert(header::CONTENT_TYPE, JSON);
        add_metadata_headers(metadata, response.headers_mut());
        Ok(response)
    }

    /// Makes a server-streaming call.
    async fn server_streaming(self, mut messages: MessageReader) -> Result<Response<Body>, Status> {
        let message = self.single_message(&mut messages).await?;
        // A WebSocket with unread messages would not detect that its client has closed it.
        drop(messages);
        Ok(self.stream_response(tokio_stream::once(message)).await)
    }

    /// Makes a bidirectional call. The client still receives responses after it has closed its
    /// sending side, or after it has sent an invalid message.
    async fn duplex(self, mut messages: MessageReader) -> Result<Response<Body>, Status> {
        // Wait for the first message before the response starts, so that an error in it can be
        // returned as a status.
        let first = match self.timeout {
            Some(limit) => timeout(limit, messages.next()).await,
            None => Ok(messages.next().await),
        };
        let mut first = Some(first.unwrap_or_else(|_| Err(deadline_exceeded()))?);
        let (sender, requests) = mpsc::channel(1);
        tokio::spawn(fated_http2::throttle(Box::pin(async move {
            loop {
                let message = match first.take() {
                    Some(first) => Ok(first),
                    None => tokio::select! {
                        message = messages.next() => message,
                        () = sender.closed() => return,
                    },
                };
                let Ok(Some(message)) = message else { return };
                if sender.send(message).await.is_err() {
                    return;
                }
            }
        })));
        Ok(self.stream_response(ReceiverStream::new(requests)).await)
    }

    async fn stream_response(
        self,
        requests: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Response<Body> {
        let charge = Arc::new(MemoryCharge::current());
        charge.set(STREAM_BYTES);
        let handle = self.services.handle().clone();
        let pacer = handle.large_reads().pacer().clone();
        let mut deadline = self.timeout.map(|timeout| Box::pin(sleep(timeout)));
        let request = self.stream_request(requests);
        let reply = self.services.call(request).await;
        let metadata = MetadataMap::from_headers(reply.headers().clone());
        let reply = reply.map(|body| pace_messages(body, Arc::clone(&charge), pacer));
        let mut messages = match ResponseReader::new(reply, usize::MAX).await {
            Ok(reader) => message_lines(reader, DynamicCodec(self.method.output()), charge, handle),
            Err(status) => return stream_error_response(&status),
        };
        // The status code of the response depends on whether the stream begins with an error.
        let first = tokio::select! {
            first = messages.try_next() => first,
            () = wait_for_deadline(&mut deadline) => Err(deadline_exceeded()),
        };
        let first = match first {
            Ok(first) => first,
            Err(status) => return stream_error_response(&status),
        };
        let lines = JsonLines {
            first,
            messages: Some(messages),
            deadline,
        };
        let mut response = Response::new(Body::new(StreamBody::new(lines)));
        response.headers_mut().insert(header::CONTENT_TYPE, JSON);
        add_metadata_headers(metadata, response.headers_mut());
        response
    }

    /// Returns the only message of a request. An empty body is an empty message.
    async fn single_message(&self, messages: &mut MessageReader) -> Result<Bytes, Status> {
        let message = messages.next().await?;
        Ok(message.unwrap_or_default())
    }

    fn request(&self, message: Bytes) -> tonic::Request<Bytes> {
        let mut extensions = Extensions::default();
        extensions.insert(Arc::clone(&self.client));
        tonic::Request::from_parts(self.metadata.clone(), extensions, message)
    }

    /// Returns the gRPC request of a stream.
    fn stream_request(
        &self,
        requests: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Request<Body> {
        let codec = DynamicCodec(self.method.output());
        let body = EncodeBody::new_client(codec, requests.map(Ok::<_, Status>), None, None);
        let mut request = Request::post(self.path())
            .version(Version::HTTP_2)
            .header(header::TE, "trailers")
            .header(header::CONTENT_TYPE, "application/grpc")
            .extension(Arc::clone(&self.client))
            .body(Body::new(body))
            .expect("the path and the headers are valid");
        let metadata = self.metadata.clone().into_headers();
        request.headers_mut().extend(metadata);
        request
    }

    fn path(&self) -> PathAndQuery {
        let path = format!(
            "/{}/{}",
            self.method.parent_service().full_name(),
            self.method.name()
        );
        PathAndQuery::try_from(path).expect("service names are valid in a path")
    }
}

/// Transport that calls the gRPC services of this process directly.
#[derive(Clone)]
struct LocalTransport(GrpcServices);

impl tower::Service<Request<Body>> for LocalTransport {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let services = self.0.clone();
        Box::pin(async move { Ok(services.call(request).await) })
    }
}

/// Waits for the pacer at the prefix of each large message. One event can reach thousands of
/// streams. They would otherwise all copy and convert it before the core runs again, and before a
/// connection beyond the memory limit is closed. A stream that waits holds and counts one frame.
fn pace_messages(body: Body, charge: Arc<MemoryCharge>, pacer: Pacer) -> Body {
    let mut scanner = PrefixScanner::default();
    let frames = BodyStream::new(body).and_then(move |mut frame: Frame<Bytes>| {
        let bytes = frame
            .data_ref()
            .map_or(0, |data| scanner.longest_message(data));
        let grant = (bytes >= PACED_BYTES_MIN).then(|| pacer.enqueue());
        if grant.is_some() {
            frame = frame.map_data(|data| charge.count_until_dropped(data));
        }
        async move {
            if let Some(grant) = grant {
                // Fails only when the runtime shuts down.
                let _ = grant.await;
            }
            Ok::<_, Status>(frame)
        }
    });
    Body::new(StreamBody::new(frames))
}

/// Converts each message to a line, which counts until the connection has written it.
fn message_lines(
    reader: ResponseReader,
    codec: DynamicCodec,
    charge: Arc<MemoryCharge>,
    handle: Handle,
) -> LineStream {
    let messages = try_unfold(reader, |mut reader: ResponseReader| async move {
        let message = reader.encoded().await?;
        Ok::<_, Status>(message.map(|message| (message, reader)))
    });
    Box::pin(messages.and_then(move |message: Bytes| {
        let (codec, charge, handle) = (codec.clone(), Arc::clone(&charge), handle.clone());
        async move {
            let bytes = message.len();
            let work = move || codec.to_json(message).map(|json| line(&json));
            let converted = handle.convert(bytes, work).await;
            let converted = converted.map_err(status::from_error)??;
            Ok::<_, Status>(charge.count_until_dropped(converted))
        }
    }))
}

type LineStream = BoxStream<'static, Result<Bytes, Status>>;

/// Response body with one line of JSON for each message, and a last line for an error.
struct JsonLines {
    first: Option<Bytes>,
    /// `None` after the end of the stream.
    messages: Option<LineStream>,
    deadline: Deadline,
}

impl Stream for JsonLines {
    type Item = Result<Frame<Bytes>, Infallible>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(Frame::data(first))));
        }
        let Some(messages) = &mut self.messages else {
            return Poll::Ready(None);
        };
        let line = match messages.poll_next_unpin(cx) {
            Poll::Ready(Some(Ok(line))) => line,
            Poll::Ready(Some(Err(status))) => {
                self.messages = None;
                error_line(&status)
            }
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Pending => {
                let deadline = self.deadline.as_mut().map(|at| at.as_mut().poll(cx));
                if !matches!(deadline, Some(Poll::Ready(()))) {
                    return Poll::Pending;
                }
                // Dropping the stream cancels its call.
                self.messages = None;
                error_line(&deadline_exceeded())
            }
        };
        Poll::Ready(Some(Ok(Frame::data(line))))
    }
}

/// Time at which a stream must end. `None` without a timeout.
type Deadline = Option<Pin<Box<Sleep>>>;

async fn wait_for_deadline(deadline: &mut Deadline) {
    match deadline {
        Some(at) => at.as_mut().await,
        None => std::future::pending().await,
    }
}

fn deadline_exceeded() -> Status {
    status::from_error(ApiError::DeadlineExceeded)
}

/// Returns the timeout set by the client. As in etcd's gateway, and unlike in gRPC, a value that is
/// zero or empty sets none.
fn parse_timeout(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(provided) = headers.get("grpc-timeout").filter(|it| !it.is_empty()) else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(provided.as_bytes());
    let error_response = || Status::invalid_argument(format!("invalid grpc-timeout: {text}"));
    framing::grpc_timeout(headers)
        .map(|timeout| (!timeout.is_zero()).then_some(timeout))
        .ok_or_else(error_response)
}

fn line(message: &[u8]) -> Bytes {
    [&br#"{"result":"#[..], message, b"}\n"].concat().into()
}

fn error_line(status: &Status) -> Bytes {
    let mut error = status_json(status);
    // Clients of etcd up to 3.5 read these. Without them, Patroni demotes its primary at once.
    error["grpc_code"] = json!(status.code() as i32);
    error["http_code"] = json!(http_code(status.code()).as_u16());
    let error = json!({ "error": error });
    format!("{error}\n").into()
}

/// Converts a status to JSON. Empty fields are omitted, as in every message.
pub fn status_json(status: &Status) -> serde_json::Value {
    let mut status_json = json!({ "code": status.code() as i32 });
    if !status.message().is_empty() {
        status_json["message"] = json!(status.message());
    }
    status_json
}

/// Returns the response for a failed call.
fn error_response(status: &Status) -> Response<Body> {
    let mut status_json = status_json(status);
    // The gateways of etcd up to 3.5 return the text in this field, and their clients read it from
    // there.
    if let Some(message) = status_json.get("message").cloned() {
        status_json["error"] = message;
    }
    let mut response = json_response(status, status_json.to_string().into());
    if status.code() == Code::Unauthenticated
        && let Ok(text) = HeaderValue::from_str(status.message())
    {
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, text);
    }
    response
}

/// Returns the response for a stream that failed before its first message.
fn stream_error_response(status: &Status) -> Response<Body> {
    json_response(status, error_line(status))
}

fn json_response(status: &Status, body: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(body)));
    *response.status_mut() = http_code(status.code());
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    response
}

fn http_code(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::from_u16(499).expect("three digits"),
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
    }
}

/// Returns the request headers that are passed to the call: the authorization, the timeout, and
/// metadata set by the client.
fn metadata(headers: &HeaderMap) -> MetadataMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA) {
            Some(name) => HeaderName::try_from(name).ok().filter(is_unreserved),
            None if *name == header::AUTHORIZATION || *name == "grpc-timeout" => Some(name.clone()),
            None => None,
        };
        if let Some(name) = name
            && let Entry::Vacant(entry) = metadata.entry(name)
        {
            entry.insert(value.clone());
        }
    }
    MetadataMap::from_headers(metadata)
}

/// Returns true if neither gRPC nor HTTP reserves the header name.
fn is_unreserved(name: &HeaderName) -> bool {
    let reserved = ["content-type", "te", "user-agent", "host", "connection"];
    let name = name.as_str();
    !reserved.contains(&name) && !name.starts_with("grpc-") && !name.ends_with("-bin")
}

fn add_metadata_headers(metadata: MetadataMap, headers: &mut HeaderMap) {
    for (name, value) in &metadata.into_headers() {
        let name = name.as_str();
        if name.starts_with("grpc-") {
            continue;
        }
        if let Ok(name) = HeaderName::try_from(format!("{METADATA}{name}")) {
            headers.append(name, value.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use fated_proto::etcdserverpb::WatchResponse;
    use futures_util::FutureExt;
    use prost::Message;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;
    use crate::api::{ApiLimits, memory::ClientMemory, metrics::ApiMetrics};

    /// Goal: a small message passes at once. Other tasks run before a large one is converted, and
    /// it counts only while the stream holds its frame or the connection its line.
    #[tokio::test]
    async fn large_messages_count_while_they_are_held() {
        const MIB: usize = 1 << 20;
        let memory = ClientMemory::new(ApiMetrics::default().memory_gauges());
        let charge = Arc::new(memory.open_account().charge());
        let (sender, frames) = mpsc::unbounded_channel::<Result<Frame<Bytes>, Status>>();
        let body = Body::new(StreamBody::new(UnboundedReceiverStream::new(frames)));
        let body = pace_messages(body, Arc::clone(&charge), Pacer::default());
        let reader = ResponseReader::new(Response::new(body), usize::MAX).await;
        let codec = DynamicCodec(paths::find("/v3/watch").unwrap().output());
        let (events, _queue) = mpsc::unbounded_channel();
        let handle = Handle::new(events, ApiLimits::default());
        let mut lines = message_lines(reader.unwrap(), codec, charge, handle.clone());
        // Sends a message in two frames. The first has `first_bytes` after the prefix.
        let send = |text_bytes: usize, first_bytes: usize| {
            let message = WatchResponse {
                cancel_reason: "a".repeat(text_bytes),
                ..Default::default()
            };
            let prefix = framing::encode_prefix(framing::UNCOMPRESSED, message.encoded_len());
            let mut rest = Bytes::from([prefix.to_vec(), message.encode_to_vec()].concat());
            let first = rest.split_to(framing::PREFIX_BYTES + first_bytes);
            for data in [first, rest] {
                sender.send(Ok(Frame::data(data))).unwrap();
            }
        };
        send(100, 0);
        assert!(lines.next().now_or_never().is_some());
        for first_bytes in [0, MIB] {
            send(MIB, first_bytes);
            assert!(lines.next().now_or_never().is_none());
            assert_eq!(memory.bytes(), first_bytes);
            let line = lines.next().await.unwrap().unwrap();
            assert_eq!(memory.bytes(), MIB);
            drop(line);
            assert_eq!(memory.bytes(), 0);
        }
        assert!(handle.large_reads().converter().has_started());
    }
}
