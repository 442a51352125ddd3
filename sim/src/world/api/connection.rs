//! A gRPC client on the library `h2`, which shares no code with the server's HTTP/2.

use std::{
    collections::BTreeMap,
    future::Future,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use fated_core::kernel::{ApiError, CallId, StreamId, StreamItem};
use futures_util::FutureExt;
use h2::{
    Reason, RecvStream, SendStream,
    client::{ResponseFuture, SendRequest},
};
use http::{HeaderMap, StatusCode};
use prost::Message;
use tokio::{sync::mpsc, task::AbortHandle, time::sleep};
use tonic::{Code, Status};

use super::process::{ClientPort, HOGS_MAX, ProcessStatus};
use crate::{
    observe::{
        Violation,
        guarantees::{CLIENTS_ARE_SERVED, RESPONSES_ARE_WELL_FORMED, STOPS_FINISH_CALLS},
    },
    world::event::ClientReply,
};

/// Header that sends a call through the general gRPC library.
pub(super) const SLOW_PATH: (&str, &str) = ("grpc-encoding", "identity");
/// Interval at which a waiting client compares the time with its allowance.
const POLL: Duration = Duration::from_millis(100);
const PREFIX_BYTES: usize = 5;

/// Result of the clients' tasks for the world.
pub(in crate::world) enum ClientOutput {
    Reply(CallId, ClientReply),
    Stream(StreamId, StreamItem),
    Violation(Violation),
    Counter(&'static str),
}

/// State that the tasks of all clients share with the world.
#[derive(Default)]
pub(super) struct ClientSide(Mutex<ClientSideState>);

#[derive(Default)]
pub(super) struct ClientSideState {
    /// Port of the running process of each member.
    pub ports: BTreeMap<usize, Arc<ClientPort>>,
    pub outputs: Vec<ClientOutput>,
}

impl ClientSide {
    pub fn state(&self) -> MutexGuard<'_, ClientSideState> {
        self.0.lock().expect("no task has panicked")
    }

    pub fn emit(&self, output: ClientOutput) {
        self.state().outputs.push(output);
    }
}

/// Reason why a call has no further message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum CallError {
    Status(Code, String),
    /// The server has certainly not processed the call.
    Refused,
    /// The connection ended, and the outcome is unknown.
    Broken,
}

impl CallError {
    pub fn is(&self, error: ApiError) -> bool {
        matches!(self, Self::Status(_, text) if text == error.text())
    }
}

pub(super) type CallResult<T = ()> = Result<T, CallError>;

/// Time for which a call may wait while the core has nothing to do for its member's API layer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Allowance {
    /// A few exchanges of bytes, and one timeout of a stalled request.
    Short,
    /// The same, unless enough other clients hold memory that the call needs.
    LargeResponse,
    /// Several deadlines of stalled clients.
    Long,
}

/// Settings of a new connection.
#[derive(Clone, Copy)]
pub(super) struct ConnectOptions<'a> {
    pub member: usize,
    /// Window of each stream.
    pub window_bytes: u32,
    /// Capacity of the socket in each direction.
    pub socket_bytes: usize,
    /// Port of the client.
    pub port: u16,
    /// Name in the client certificate.
    pub user: Option<&'a str>,
}

/// Ends a task when it is dropped.
pub(super) struct TaskGuard(pub AbortHandle);

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A connection to one process. Dropping its last clone closes the socket.
#[derive(Clone)]
pub(super) struct Connection {
    pub port: Arc<ClientPort>,
    clients: Arc<ClientSide>,
    member: usize,
    sender: SendRequest<Bytes>,
    freezes: mpsc::UnboundedSender<Duration>,
    driver: Arc<TaskGuard>,
}

impl Connection {
    /// Connects to the running process of a member.
    pub fn open(clients: &Arc<ClientSide>, options: ConnectOptions<'_>) -> CallResult<Self> {
        let port = clients.state().ports.get(&options.member).cloned();
        let port = port.ok_or(CallError::Refused)?;
        let socket = port.accept(options.socket_bytes, options.port, options.user);
        let handshake = h2::client::Builder::new()
            .header_table_size(4096 * (options.member as u32 % 2))
            .initial_window_size(options.window_bytes)
            .initial_connection_window_size(options.window_bytes.max(8 << 10) * 16)
            // The library measures this time on a clock that the world does not control.
            .reset_stream_duration(Duration::from_secs(1 << 20))
            .max_concurrent_reset_streams(usize::MAX)
            .handshake(socket.ok_or(CallError::Refused)?);
        let handshake = tokio::task::unconstrained(handshake).now_or_never();
        let handshake = handshake.expect("the preface fits into the socket");
        let (sender, mut driver) = handshake.expect("the socket is open");
        let (freezes, mut frozen) = mpsc::unbounded_channel();
        let driver = tokio::spawn(async move {
            loop {
                tokio::select! {
                    biased;
                    _ = &mut driver => return,
                    Some(time) = frozen.recv() => sleep(time).await,
                }
            }
        });
        Ok(Self {
            port,
            clients: Arc::clone(clients),
            member: options.member,
            sender,
            freezes,
            driver: Arc::new(TaskGuard(driver.abort_handle())),
        })
    }

    /// Returns true if new calls may reach the current process of the member.
    pub fn is_open(&self) -> bool {
        let status = self.status();
        !self.driver.0.is_finished() && !status.is_cut
    }

    /// Sends what is queued, and then leaves the socket alone for a time.
    pub fn freeze(&self, time: Duration) {
        // A connection that has ended needs no pause.
        let _ = self.freezes.send(time);
    }

    pub fn status(&self) -> ProcessStatus {
        *self.port.machine.status()
    }

    pub fn fail(&self, guarantee: &'static str, message: String) {
        let violation = Violation::new(guarantee, format!("m{}: {message}", self.member));
        self.clients.emit(ClientOutput::Violation(violation));
    }

    pub fn count(&self, counter: &'static str) {
        self.clients.emit(ClientOutput::Counter(counter));
    }

    fn request(&self, method: &str, path: &str, headers: &[(&str, &str)]) -> CallResult<Call> {
        let mut request = http::Request::builder().method(method);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.uri(format!("http://member/{path}")).body(());
        let sent = (self.sender.clone()).send_request(request.expect("a valid request"), false);
        let (response, request) = sent.map_err(|_| CallError::Refused)?;
        Ok(Call {
            connection: self.clone(),
            request,
            response,
            body: None,
            buffer: BytesMut::new(),
            pause: Duration::ZERO,
        })
    }

    /// Sends the headers of a gRPC call.
    pub fn begin(&self, method: &str, headers: &[(&str, &str)]) -> CallResult<Call> {
        // The last field has long Huffman codes.
        let grpc = [
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            ("x-text", "~<[^]>"),
        ];
        self.request("POST", method, &[&grpc, headers].concat())
    }

    /// Sends a gRPC call with one request.
    pub fn send(&self, method: &str, headers: &[(&str, &str)], framed: Bytes) -> CallResult<Call> {
        let mut call = self.begin(method, headers)?;
        call.send(framed, true);
        Ok(call)
    }

    /// Sends a gRPC call with one request and one response.
    pub async fn unary<R: Message + Default>(
        &self,
        method: &str,
        headers: &[(&str, &str)],
        request: &impl Message,
    ) -> CallResult<R> {
        self.send(method, headers, framed(request))?.only().await
    }

    /// Sends a plain HTTP request with a form or JSON.
    pub async fn http(
        &self,
        method: &str,
        path: &str,
        body: &str,
    ) -> CallResult<(StatusCode, Bytes)> {
        let form = [("content-type", "application/x-www-form-urlencoded")];
        let mut call = self.request(method, path, &form)?;
        call.send(Bytes::copy_from_slice(body.as_bytes()), true);
        let head = call.head().await?;
        while call.fill().await? {}
        Ok((head.status, call.buffer.split().freeze()))
    }

    /// Waits until the API layer has been idle for this time.
    pub async fn await_idle(&self, time: Duration) {
        let until = self.status().idle_nanos + time.as_nanos() as u64;
        while self.status().idle_nanos < until && self.is_open() {
            sleep(POLL / 2).await;
        }
    }

    /// Waits for `work`, and reports it if the API layer delays it beyond the allowance.
    pub async fn within<F: Future>(
        &self,
        mut allowance: Allowance,
        what: &str,
        work: F,
    ) -> F::Output {
        let (mut work, mut start, mut long_seconds) = (pin!(work), self.status(), 25);
        loop {
            let now = self.status();
            if allowance == Allowance::LargeResponse && now.hogs >= HOGS_MAX {
                allowance = Allowance::Long;
            }
            // Each group of hogs can hold the budget for five seconds before it is detected.
            long_seconds = long_seconds.max(6 * (1 + (now.hogs / HOGS_MAX) as u64));
            let is_long = allowance == Allowance::Long;
            let seconds = if is_long { long_seconds } else { 3 };
            if now.excuses != start.excuses {
                start = now;
            } else if now.idle_nanos > start.idle_nanos + seconds * 1_000_000_000 {
                self.fail(CLIENTS_ARE_SERVED, format!("{what} has waited {seconds} s"));
            }
            if let Ok(result) = tokio::time::timeout(POLL, &mut work).await {
                return result;
            }
        }
    }

    /// Makes a call as a well-behaved client, which repeats it while the member is overloaded. It
    /// must be answered in time, and only a crash may break it.
    pub async fn served<T, F: Future<Output = CallResult<T>>>(
        &self,
        allowance: Allowance,
        what: &str,
        call: impl Fn() -> F,
    ) -> CallResult<T> {
        let before = self.status();
        let repeated = async {
            loop {
                match call().await {
                    Err(error) if error.is(ApiError::TooManyRequests) => sleep(2 * POLL).await,
                    result => return result,
                }
            }
        };
        let result = self.within(allowance, what, repeated).await;
        let after = self.status();
        match result {
            Err(CallError::Broken) if !after.is_cut && after.excuses == before.excuses => {
                self.fail(STOPS_FINISH_CALLS, format!("{what} was cut off"));
            }
            Ok(_) if after.is_stopping => self.count("api: call answered during a stop"),
            _ => {}
        }
        result
    }

    fn to_call_error(&self, error: &h2::Error) -> CallError {
        match error.reason() {
            Some(Reason::REFUSED_STREAM) => CallError::Refused,
            Some(Reason::NO_ERROR) if error.is_go_away() => CallError::Refused,
            None | Some(Reason::NO_ERROR | Reason::CANCEL) => CallError::Broken,
            Some(_) => self.malformed(format!("HTTP/2 fails: {error}")),
        }
    }

    pub fn malformed(&self, message: String) -> CallError {
        self.fail(RESPONSES_ARE_WELL_FORMED, message);
        CallError::Broken
    }
}

/// Returns a message with the prefix of gRPC.
pub(super) fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).expect("requests are small"));
    message.encode(&mut bytes).expect("the buffer grows");
    bytes.freeze()
}

/// A running call. Dropping it cancels the call.
pub(super) struct Call {
    connection: Connection,
    request: SendStream<Bytes>,
    response: ResponseFuture,
    body: Option<RecvStream>,
    buffer: BytesMut,
    /// Time that the reader takes for each byte. A narrow window splits frames ever further.
    pub pause: Duration,
}

impl Call {
    /// Queues request data.
    pub fn send(&mut self, data: Bytes, is_last: bool) {
        // The response shows why a stream has ended.
        let _ = self.request.send_data(data, is_last);
    }

    async fn head(&mut self) -> CallResult<http::response::Parts> {
        let response = (&mut self.response).await;
        let response = response.map_err(|error| self.connection.to_call_error(&error))?;
        let (head, body) = response.into_parts();
        self.body = Some(body);
        Ok(head)
    }

    /// Reads one piece of the body. Returns false at its end.
    async fn fill(&mut self) -> CallResult<bool> {
        let body = self.body.as_mut().expect("the headers have arrived");
        let Some(data) = body.data().await else {
            return Ok(false);
        };
        let data = data.map_err(|error| self.connection.to_call_error(&error))?;
        self.buffer.extend_from_slice(&data);
        if !self.pause.is_zero() {
            sleep(self.pause * data.len() as u32).await;
        }
        // The next read shows why a stream has ended.
        let _ = body.flow_control().release_capacity(data.len());
        Ok(true)
    }

    /// Returns the next message, or `None` after a successful end. Without a pause, dropping the
    /// future loses no data.
    pub async fn next<R: Message + Default>(&mut self) -> CallResult<Option<R>> {
        if self.body.is_none() {
            let headers = self.head().await?.headers;
            if headers
                .get("content-type")
                .is_none_or(|it| it != "application/grpc")
            {
                return Err(self.connection.malformed(format!("not gRPC: {headers:?}")));
            }
            if headers.contains_key("grpc-status") {
                return self.end(&headers);
            }
        }
        loop {
            // No response is compressed or has 16 MiB.
            if self.buffer.iter().take(2).any(|byte| *byte != 0) {
                return Err(self
                    .connection
                    .malformed("a message has no prefix".to_owned()));
            }
            if let Some(mut prefix) = self.buffer.get(1..PREFIX_BYTES)
                && let length = PREFIX_BYTES + prefix.get_u32() as usize
                && length <= self.buffer.len()
            {
                let message =
                    R::decode(self.buffer.split_to(length).freeze().slice(PREFIX_BYTES..));
                return (message.map(Some)).map_err(|it| self.connection.malformed(it.to_string()));
            }
            if !self.fill().await? {
                let trailers = self.body.as_mut().expect("it was read").trailers().await;
                let trailers = trailers.map_err(|error| self.connection.to_call_error(&error))?;
                return self.end(&trailers.unwrap_or_default());
            }
        }
    }

    fn end<R>(&self, headers: &HeaderMap) -> CallResult<Option<R>> {
        match Status::from_header_map(headers) {
            Some(status) if status.code() != Code::Ok => Err(CallError::Status(
                status.code(),
                status.message().to_owned(),
            )),
            Some(_) if self.buffer.is_empty() => Ok(None),
            _ => Err((self.connection).malformed(format!("a response ends early: {headers:?}"))),
        }
    }

    /// Returns the only message of the response.
    pub async fn only<R: Message + Default>(mut self) -> CallResult<R> {
        let Some(response) = self.next().await? else {
            return Err(self.connection.malformed("a response is empty".to_owned()));
        };
        match self.next::<R>().await? {
            None => Ok(response),
            Some(_) => Err(self.connection.malformed("a second response".to_owned())),
        }
    }
}
