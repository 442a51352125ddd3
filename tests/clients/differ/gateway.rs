//! A connection to a server that sends calls either as gRPC or as JSON to the gateway. Streams
//! always use gRPC.

use std::{
    future::Future,
    pin::Pin,
    sync::LazyLock,
    task::{Context, Poll},
};

use bytes::{BufMut, Bytes, BytesMut};
use fated::pb;
use fated_server::api::gateway_path;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, SerializeOptions};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tonic::{Status, body::Body, codegen::Service, transport::Channel};

/// Length of the prefix of a gRPC message: a compression flag and the length.
const PREFIX_BYTES: usize = 5;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(pb::DESCRIPTORS).expect("the descriptor set is valid"));

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Connection for all calls to a server.
#[derive(Clone)]
pub struct Connection {
    grpc: Channel,
    /// Host and port of the gateway, if calls use it.
    gateway: Option<String>,
}

impl Connection {
    /// Creates a connection that uses this channel, or the gateway at an address.
    pub fn new(grpc: Channel, gateway: Option<String>) -> Self {
        Self { grpc, gateway }
    }
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Body>;
    type Error = Failure;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Failure>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        self.grpc.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let method = method(request.uri().path());
        let whole = method.filter(|method| !method.is_server_streaming());
        match (&self.gateway, whole) {
            (Some(address), Some(method)) => {
                Box::pin(call_gateway(address.clone(), method, request))
            }
            (_, _) => {
                let response = self.grpc.call(request);
                Box::pin(async move { Ok(response.await?) })
            }
        }
    }
}

fn method(path: &str) -> Option<MethodDescriptor> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    let service = POOL.get_service_by_name(service)?;
    service.methods().find(|method| method.name() == name)
}

/// Translates a gRPC call to a gateway request and its result to a gRPC response.
async fn call_gateway(
    address: String,
    method: MethodDescriptor,
    request: Request<Body>,
) -> Result<Response<Body>, Failure> {
    let (head, body) = request.into_parts();
    let framed = body.collect().await?.to_bytes();
    let message = DynamicMessage::decode(method.input(), &framed[PREFIX_BYTES..])?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    let mut json = Vec::new();
    message.serialize_with_options(&mut serde_json::Serializer::new(&mut json), &options)?;
    let path = gateway_path(method.name()).ok_or("the gateway has no such call")?;
    let (code, text) = post(&address, &path, &head.headers, &json).await?;
    if code != 200 {
        return Ok(parse_error(&text)?.into_http());
    }
    let mut reader = serde_json::Deserializer::from_slice(&text);
    let response = DynamicMessage::deserialize(method.output(), &mut reader)?;
    let mut framed = BytesMut::new();
    framed.put_u8(0);
    framed.put_u32(u32::try_from(response.encoded_len())?);
    response.encode(&mut framed)?;
    let trailers = HeaderMap::from_iter([(
        http::HeaderName::from_static("grpc-status"),
        HeaderValue::from_static("0"),
    )]);
    let body = Full::new(framed.freeze()).with_trailers(async move { Some(Ok(trailers)) });
    let mut response = Response::new(Body::new(body));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert("content-type", grpc);
    Ok(response)
}

fn parse_error(text: &[u8]) -> Result<Status, Failure> {
    let error_body: Value = serde_json::from_slice(text)?;
    let code = error_body["code"].as_i64().ok_or("the error has no code")?;
    let message = error_body["message"]
        .as_str()
        .ok_or("the error has no message")?;
    Ok(Status::new(i32::try_from(code)?.into(), message))
}

/// Sends an HTTP/1.0 request. The response ends with the connection.
async fn post(
    address: &str,
    path: &str,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<(u16, Bytes), Failure> {
    let mut head = format!(
        "POST {path} HTTP/1.0\r\nHost: {address}\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n",
        body.len()
    );
    for (grpc_name, http_name) in [("token", "Authorization"), ("grpc-timeout", "Grpc-Timeout")] {
        if let Some(value) = headers.get(grpc_name) {
            head += &format!("{http_name}: {}\r\n", value.to_str()?);
        }
    }
    head += "\r\n";
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(&[head.as_bytes(), body].concat()).await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    let end = response.windows(4).position(|four| four == b"\r\n\r\n");
    let end = end.ok_or("the response is truncated")?;
    let code = std::str::from_utf8(&response[..end])?.split(' ').nth(1);
    let code = code.ok_or("the response has no status code")?.parse()?;
    Ok((code, Bytes::from(response).slice(end + 4..)))
}
