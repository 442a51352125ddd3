//! A gRPC client with little overhead, because it shares the machine with the server.
//!
//! It encodes request bodies itself, counts and discards responses unless the caller needs them,
//! and writes all pending requests of a connection together in one task. Invariant: a call succeeds
//! only if its status is OK. A truncated response is an error.

use std::{future::poll_fn, marker::PhantomData};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::{
    RecvStream, SendStream,
    client::{Builder, ResponseFuture, SendRequest},
};
use http::{HeaderMap, Request};
use prost::Message;
use tokio::net::TcpStream;

use crate::access;

/// Flow-control window of a stream. Long-lived etcd clients reach a similar size.
const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// Flow-control window of a connection.
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// Limit of concurrent streams until the server has sent its own.
const INITIAL_STREAM_LIMIT: usize = 1 << 20;
/// Length of the prefix of a gRPC message: a flag and the message length.
const PREFIX_BYTES: usize = 5;

/// A method of the API with its path and the types of request and response.
pub struct Method<Q, A> {
    path: &'static str,
    types: PhantomData<fn(Q) -> A>,
}

impl<Q, A> Method<Q, A> {
    /// Creates a method from its path.
    pub const fn new(path: &'static str) -> Self {
        Self {
            path,
            types: PhantomData,
        }
    }
}

/// Encodes a message with its gRPC prefix.
pub fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).expect("requests are short"));
    message.encode(&mut bytes).expect("there is space");
    bytes.freeze()
}

/// Handle to a connection. Clones share the connection.
#[derive(Clone)]
pub struct Conn {
    send: SendRequest<Bytes>,
    /// Template for requests. Its path is replaced for each method.
    template: Request<()>,
    origin: String,
    path: &'static str,
}

impl Conn {
    /// Connects to `http://HOST:PORT` or to an https endpoint.
    pub async fn open(endpoint: &str) -> Result<Self, String> {
        let address = endpoint.strip_prefix("http://");
        let address = address.or_else(|| endpoint.strip_prefix("https://"));
        let authority = address.unwrap_or(endpoint);
        let io = TcpStream::connect(authority).await.map_err(text)?;
        io.set_nodelay(true).map_err(text)?;
        let io = access::connect(endpoint, authority, io).await?;
        let mut builder = Builder::new();
        builder
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .initial_max_send_streams(INITIAL_STREAM_LIMIT)
            .max_send_buffer_size(CONNECTION_WINDOW_BYTES as usize);
        let (send, connection) = builder.handshake::<_, Bytes>(io).await.map_err(text)?;
        // Pending calls on this connection fail when it ends.
        tokio::spawn(async move { connection.await.ok() });
        let mut template = Request::post("/")
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .map_err(text)?;
        if let Some(token) = access::token() {
            template.headers_mut().insert("token", token.clone());
        }
        Ok(Self {
            send,
            template,
            origin: match endpoint.starts_with("https://") {
                true => endpoint.to_owned(),
                false => format!("http://{authority}"),
            },
            path: "",
        })
    }

    /// Opens another connection to the same server.
    pub async fn open_another(&self) -> Result<Self, String> {
        Self::open(&self.origin).await
    }

    /// Makes a call and decodes the response.
    pub async fn call<Q: Message, A: Message + Default>(
        &mut self,
        method: &Method<Q, A>,
        message: &Q,
    ) -> Result<A, String> {
        let mut body = self.begin(method.path, frame(message), true).await?;
        let mut buffer = BytesMut::new();
        while let Some(chunk) = body.chunk().await? {
            buffer.extend_from_slice(&chunk);
        }
        body.finish().await?;
        if buffer.len() < PREFIX_BYTES {
            return Err("the response has no message".to_owned());
        }
        A::decode(&buffer[PREFIX_BYTES..]).map_err(text)
    }

    /// Makes a call with an encoded body and returns the number of response bytes.
    pub async fn count<Q, A>(&mut self, method: &Method<Q, A>, body: Bytes) -> Result<u64, String> {
        let mut body = self.begin(method.path, body, true).await?;
        let mut bytes = 0;
        while let Some(chunk) = body.chunk().await? {
            bytes += chunk.len() as u64;
        }
        body.finish().await?;
        Ok(bytes)
    }

    /// Returns the body of the response to a plain GET request.
    pub async fn get(&mut self, path: &str) -> Result<String, String> {
        let request = Request::get(format!("{}{path}", self.origin)).body(());
        let request = request.map_err(text)?;
        poll_fn(|cx| self.send.poll_ready(cx)).await.map_err(text)?;
        let (response, send) = self.send.send_request(request, true).map_err(text)?;
        let (prefix, body) = response.await.map_err(text)?.into_parts();
        if !prefix.status.is_success() {
            return Err(format!("status {}", prefix.status));
        }
        let mut body = ResponseBody {
            send,
            prefix: None,
            body: Some(body),
            status: None,
        };
        let mut bytes = Vec::new();
        while let Some(chunk) = body.chunk().await? {
            bytes.extend_from_slice(&chunk);
        }
        String::from_utf8(bytes).map_err(text)
    }

    /// Opens a bidirectional stream and sends the first message.
    pub async fn stream<Q, A>(
        &mut self,
        method: &Method<Q, A>,
        first: Bytes,
    ) -> Result<Stream<Q, A>, String> {
        let body = self.begin(method.path, first, false).await?;
        Ok(Stream {
            body,
            buffer: BytesMut::new(),
            types: PhantomData,
        })
    }

    async fn begin(
        &mut self,
        path: &'static str,
        body: Bytes,
        last: bool,
    ) -> Result<ResponseBody, String> {
        if !std::ptr::eq(self.path, path) {
            let uri = format!("{}{path}", self.origin);
            *self.template.uri_mut() = uri.parse().map_err(text)?;
            self.path = path;
        }
        poll_fn(|cx| self.send.poll_ready(cx)).await.map_err(text)?;
        let request = self.template.clone();
        let (response, mut send) = self.send.send_request(request, false).map_err(text)?;
        send.send_data(body, last).map_err(text)?;
        Ok(ResponseBody {
            send,
            prefix: Some(response),
            body: None,
            status: None,
        })
    }
}

/// A response that is being received.
struct ResponseBody {
    /// Kept because dropping the sending half resets the stream.
    send: SendStream<Bytes>,
    prefix: Option<ResponseFuture>,
    body: Option<RecvStream>,
    /// Status of a response without a body.
    status: Option<Result<(), String>>,
}

impl ResponseBody {
    async fn chunk(&mut self) -> Result<Option<Bytes>, String> {
        if let Some(prefix) = self.prefix.take() {
            let (prefix, body) = prefix.await.map_err(text)?.into_parts();
            self.status = status(&prefix.headers);
            self.body = Some(body);
        }
        let body = self.body.as_mut().expect("the prefix is present");
        match body.data().await {
            None => Ok(None),
            Some(Err(error)) => Err(text(error)),
            Some(Ok(chunk)) => {
                let flow = body.flow_control();
                flow.release_capacity(chunk.len()).map_err(text)?;
                Ok(Some(chunk))
            }
        }
    }

    /// Returns the status that follows the last chunk.
    async fn finish(mut self) -> Result<(), String> {
        if let Some(status) = self.status.take() {
            return status;
        }
        let body = self.body.as_mut().expect("the body was read");
        let trailers = body.trailers().await.map_err(text)?;
        trailers
            .as_ref()
            .and_then(status)
            .unwrap_or_else(|| Err("the response has no gRPC status".to_owned()))
    }
}

/// Returns the gRPC status in these headers, if any.
fn status(headers: &HeaderMap) -> Option<Result<(), String>> {
    let code = headers.get("grpc-status")?;
    if code == "0" {
        return Some(Ok(()));
    }
    let message = headers.get("grpc-message").map(|value| value.as_bytes());
    let message = String::from_utf8_lossy(message.unwrap_or_default()).into_owned();
    Some(Err(format!("status {code:?}: {message}")))
}

/// A bidirectional stream.
pub struct Stream<Q, A> {
    body: ResponseBody,
    buffer: BytesMut,
    types: PhantomData<fn(Q) -> A>,
}

impl<Q: Message, A: Message + Default> Stream<Q, A> {
    /// Sends a message.
    pub fn send(&mut self, message: &Q) -> Result<(), String> {
        let framed = frame(message);
        self.body.send.send_data(framed, false).map_err(text)
    }

    /// Receives and decodes the next message.
    pub async fn next(&mut self) -> Result<A, String> {
        A::decode(self.raw().await?).map_err(text)
    }

    /// Receives the next message without decoding it.
    pub async fn raw(&mut self) -> Result<Bytes, String> {
        loop {
            if let Some(message) = split_message(&mut self.buffer) {
                return Ok(message);
            }
            match self.body.chunk().await? {
                Some(chunk) => self.buffer.extend_from_slice(&chunk),
                None => return Err("the stream ended".to_owned()),
            }
        }
    }
}

/// Removes a complete message from the front of the buffer.
fn split_message(buffer: &mut BytesMut) -> Option<Bytes> {
    let prefix = buffer.get(1..PREFIX_BYTES)?;
    let length = u32::from_be_bytes(prefix.try_into().expect("four bytes")) as usize;
    if buffer.len() < PREFIX_BYTES + length {
        return None;
    }
    buffer.advance(PREFIX_BYTES);
    Some(buffer.split_to(length).freeze())
}

/// Converts an error to text.
pub fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
