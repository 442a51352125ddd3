//! Low-level clients: plain HTTP/2 requests and plain sockets.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tonic::{Code, Status};

use crate::support::TIMEOUT;

/// Error of [`Connection::send`] for a timeout.
pub const NO_RESPONSE: &str = "no response before the timeout";

/// An HTTP/2 connection.
pub struct Connection {
    sender: SendRequest<Full<Bytes>>,
    address: String,
}

/// A response: the HTTP status, the combined headers and trailers, and the body.
#[derive(Debug)]
pub struct RawResponse {
    pub http: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Connection {
    /// Opens a connection.
    pub async fn open(address: &str) -> Self {
        let socket = TcpStream::connect(address).await.expect("a connection");
        let handshake = http2::Builder::new(TokioExecutor::new()).handshake(TokioIo::new(socket));
        let (sender, connection) = handshake.await.expect("a handshake");
        tokio::spawn(connection);
        Self {
            sender,
            address: address.to_owned(),
        }
    }

    /// Sends a complete request and waits for the complete response. Returns only transport errors.
    pub async fn send(&mut self, request: Request<Full<Bytes>>) -> Result<RawResponse, String> {
        let work = async {
            self.sender
                .ready()
                .await
                .map_err(|error| error.to_string())?;
            let response = self.sender.send_request(request).await;
            let response = response.map_err(|error| format!("{error:?}"))?;
            let (header, body) = response.into_parts();
            let body = body.collect().await.map_err(|error| format!("{error:?}"))?;
            let mut headers = header.headers;
            if let Some(trailers) = body.trailers() {
                headers.extend(trailers.clone());
            }
            Ok(RawResponse {
                http: header.status,
                headers,
                body: body.to_bytes(),
            })
        };
        let reply = tokio::time::timeout(TIMEOUT, work).await;
        reply.unwrap_or_else(|_| Err(NO_RESPONSE.to_owned()))
    }

    /// Creates a gRPC request with this framed body and additional headers.
    pub fn grpc(&self, path: &str, headers: &[(&str, &[u8])], body: Bytes) -> Request<Full<Bytes>> {
        let mut request = Request::builder()
            .method(Method::POST)
            .uri(format!("http://{}{path}", self.address))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        for (name, value) in headers {
            let value = http::HeaderValue::from_bytes(value).expect("bytes of a header");
            request = request.header(*name, value);
        }
        request.body(Full::new(body)).expect("a request")
    }

    /// Makes a call with one message of these bytes. Returns the gRPC status.
    pub async fn call(&mut self, path: &str, message: &[u8]) -> (Code, String) {
        let request = self.grpc(path, &[], framed(0, message));
        self.send(request).await.expect("a response").grpc()
    }
}

impl RawResponse {
    /// Returns the code and the text of the gRPC status.
    pub fn grpc(&self) -> (Code, String) {
        let status = Status::from_header_map(&self.headers);
        let status = status.unwrap_or_else(|| panic!("no gRPC status: {self:?}"));
        (status.code(), status.message().to_owned())
    }

    /// Returns the number of messages in the body.
    pub fn messages(&self) -> usize {
        let mut rest = &self.body[..];
        let mut count = 0;
        while let Some((header, tail)) = rest.split_first_chunk::<5>() {
            let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]);
            rest = &tail[length as usize..];
            count += 1;
        }
        count
    }
}

/// Returns a message with its gRPC prefix.
pub fn framed(flags: u8, message: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(message.len() + 5);
    out.put_u8(flags);
    out.put_u32(u32::try_from(message.len()).expect("a small message"));
    out.put_slice(message);
    out.freeze()
}

/// Writes bytes to a new socket and returns the first part of the response.
pub async fn first_raw_response(address: &str, bytes: &[u8]) -> Vec<u8> {
    let mut socket = TcpStream::connect(address).await.expect("a connection");
    socket.write_all(bytes).await.expect("the server reads");
    let mut response = Vec::with_capacity(4096);
    let read = tokio::time::timeout(TIMEOUT, socket.read_buf(&mut response)).await;
    read.expect(NO_RESPONSE).expect("a response");
    response
}

/// Writes bytes to a new socket and reads until the server closes it or sends nothing for 200 ms.
/// Ignores errors of the socket, because callers check only the server.
pub async fn send_raw_bytes(address: &str, bytes: &[u8]) -> Vec<u8> {
    let mut response = Vec::new();
    let work = async {
        let mut socket = TcpStream::connect(address).await?;
        socket.write_all(bytes).await?;
        let mut buffer = [0; 4096];
        loop {
            let silence = Duration::from_millis(200);
            let Ok(read) = tokio::time::timeout(silence, socket.read(&mut buffer)).await else {
                return Ok(());
            };
            match read? {
                0 => return std::io::Result::Ok(()),
                length => response.extend_from_slice(&buffer[..length]),
            }
        }
    };
    // A connection reset is a valid reaction to invalid data.
    let _ = work.await;
    response
}
