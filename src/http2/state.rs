//! State of one connection, shared by its driver and the tasks that send responses.
//!
//! Invariants: the queued responses are limited to `limits::CLIENT_UNSENT_BYTES_MAX` bytes plus one
//! frame for each response that found space. Including the small frames that reply to received
//! ones, the limit is `limits::CLIENT_UNREAD_BYTES_MAX`. Each request byte is credited to the
//! window of the connection when it arrives, and to that of its stream when it is processed.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, Waker},
};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, StatusCode};
use tokio::task::AbortHandle;

use super::{
    CallPlan,
    deferred::{DeferredBytes, DeferredCalls},
    frame::{self, ErrorCode},
    handler::HandlerStream,
    hpack::HeaderEncoder,
    limits::{CONNECTION_CREDIT_BYTES, STREAM_WINDOW_BYTES, STREAM_WINDOW_BYTES_MIN},
    memory::StreamMemory,
    outbox::SendBuffer,
    service::PreparedCall,
};
use crate::limits;

/// Number of streams remembered in `half_closed`. Exceeds the number on which a client can send
/// before it receives the end of its stream.
const HALF_CLOSED_MAX: usize = 1024;

/// Maximum size in bytes of data that is sent before the waiting data of other streams.
const PRIORITY_BYTES_MAX: usize = 1024;

/// Bytes of waiting data whose streams are woken together, a quarter of the output queue. A stream
/// counts at most `PRIORITY_BYTES_MAX`, so tokio runs the tasks of a batch with large data between
/// two steps of a busy core (61 tasks).
const WAKE_BATCH_BYTES: usize = 32 * PRIORITY_BYTES_MAX;

/// Kind of output that a stream waits to send. Earlier variants are sent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum SendPriority {
    /// Headers, trailers or an empty frame, which need no window.
    Headers,
    /// At most `PRIORITY_BYTES_MAX` of data.
    Small,
    Large,
}

/// Shared state of one connection. Clones refer to the same state.
#[derive(Debug)]
pub(super) struct SharedConnection<P: CallPlan>(Arc<Mutex<ConnectionState<P>>>);

impl<P: CallPlan> Clone for SharedConnection<P> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<P: CallPlan> SharedConnection<P> {
    /// Creates the state of a new connection. `deferred` counts the deferred calls of all
    /// connections.
    pub fn new(deferred: DeferredBytes) -> Self {
        Self(Arc::new(Mutex::new(ConnectionState::new(deferred))))
    }

    pub fn lock(&self) -> MutexGuard<'_, ConnectionState<P>> {
        self.0.lock().expect("lock is not poisoned")
    }
}

/// State of one connection.
#[derive(Debug)]
pub(super) struct ConnectionState<P: CallPlan> {
    pub out: SendBuffer,
    pub streams: BTreeMap<u32, Box<Http2Stream<P>>>,
    pub encoder: HeaderEncoder,
    /// Send window of the connection in bytes.
    pub window: i64,
    /// Initial send window of new streams in bytes.
    pub stream_window: i64,
    /// Maximum payload in bytes of a frame to the client.
    pub frame_max: usize,
    /// Number of received bytes not yet credited to the receive window.
    pending_credit: u32,
    /// Sum of `Http2Stream::unread_bytes` over all streams.
    pub unread_bytes: usize,
    /// Sum of `Http2Stream::memory` over all streams.
    pub stream_bytes: usize,
    /// Streams that wait for space in `out` or in `window`, by `Http2Stream::ticket`, with the
    /// bytes of their data.
    blocked: BTreeMap<(SendPriority, u64), (u32, usize)>,
    /// Counter from which streams take their tickets.
    last_ticket: u64,
    /// Calls deferred because the client does not read its responses.
    pub deferred: DeferredCalls,
    /// Number of unary responses that wait because the client does not read.
    pub stalled: usize,
    driver: Option<Waker>,
    /// Streams that the server ended before the client did. The client may still send on them.
    half_closed: BTreeSet<u32>,
    /// Whether data or headers were sent since the last ping.
    pub sent_since_ping: bool,
    /// Whether the client has acknowledged the PING that follows the first GOAWAY.
    pub stop_acknowledged: bool,
}

/// An open stream.
#[derive(Debug)]
pub(super) struct Http2Stream<P: CallPlan> {
    pub inbound: RequestSink<P>,
    /// Whether the client has finished its request.
    pub ended: bool,
    /// Number of body bytes still expected, if the client has declared the length.
    pub length_left: Option<u64>,
    /// Send window of the stream in bytes. Negative if the client has reduced it.
    pub window: i64,
    /// Receive window of the stream in bytes.
    pub inbound_window: i64,
    /// Number of processed bytes not yet credited to the receive window.
    pending_credit: u32,
    /// Size of the receive window in bytes when all data is credited.
    inbound_window_max: u32,
    /// Number of received bytes that are not yet processed.
    pub unread_bytes: usize,
    pub memory: StreamMemory,
    /// Waker of the task that sends the response.
    sender: Option<Waker>,
    /// Position in `blocked`. The stream keeps the number until it has sent data.
    ticket: Option<(SendPriority, u64)>,
    /// Task that serves the stream.
    pub task: Option<AbortHandle>,
    /// Size in bytes of the headers that belong to this call only.
    pub header_bytes: usize,
    /// Whether the call took the fast path. Its response is then a single message.
    pub is_fast_path: bool,
    is_stalled: bool,
    /// Prepared call, while it is deferred.
    pub deferred: Option<Arc<PreparedCall<P>>>,
}

/// Destination of the request data of a stream.
#[derive(Debug)]
pub(super) enum RequestSink<P: CallPlan> {
    /// Buffer for a call that may take the fast path.
    Unary(Arc<PreparedCall<P>>, BytesMut),
    /// Data that waits for the reader of the body, and the reader's waker.
    Chunks(VecDeque<BytesMut>, Option<Waker>),
    /// Handler of a stream on the fast path.
    Handler(HandlerStream<P>),
    /// The body is no longer read, and further data is discarded.
    Discard,
}

impl<P: CallPlan> Http2Stream<P> {
    /// Creates a stream.
    pub fn new(inbound: RequestSink<P>, window: i64, length_left: Option<u64>) -> Self {
        Self {
            inbound,
            ended: false,
            length_left,
            window,
            inbound_window: i64::from(STREAM_WINDOW_BYTES_MIN),
            pending_credit: 0,
            inbound_window_max: STREAM_WINDOW_BYTES_MIN,
            unread_bytes: 0,
            memory: StreamMemory::default(),
            sender: None,
            ticket: None,
            task: None,
            header_bytes: 0,
            is_fast_path: false,
            is_stalled: false,
            deferred: None,
        }
    }

    /// Counts received body bytes. Returns false if they contradict the `content-length` header.
    pub fn count_body_bytes(&mut self, bytes: usize, end_stream: bool) -> bool {
        let Some(left) = &mut self.length_left else {
            return true;
        };
        match left.checked_sub(bytes as u64) {
            Some(rest) => {
                *left = rest;
                !end_stream || rest == 0
            }
            None => false,
        }
    }

    pub fn wake_sender(&mut self) {
        if let Some(sender) = self.sender.take() {
            sender.wake();
        }
    }

    pub fn wake_reader(&mut self) {
        if let RequestSink::Chunks(_, reader) = &mut self.inbound
            && let Some(reader) = reader.take()
        {
            reader.wake();
        }
    }
}

/// The stream has ended or was reset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct StreamClosed;

impl<P: CallPlan> ConnectionState<P> {
    pub(super) fn new(deferred: DeferredBytes) -> Self {
        Self {
            out: SendBuffer::default(),
            streams: BTreeMap::new(),
            encoder: HeaderEncoder::default(),
            window: frame::WINDOW_DEFAULT,
            stream_window: frame::WINDOW_DEFAULT,
            frame_max: frame::FRAME_BYTES_MAX,
            pending_credit: 0,
            unread_bytes: 0,
            stream_bytes: 0,
            blocked: BTreeMap::new(),
            last_ticket: 0,
            deferred: DeferredCalls::new(deferred),
            stalled: 0,
            driver: None,
            half_closed: BTreeSet::new(),
            sent_since_ping: false,
            stop_acknowledged: false,
        }
    }

    /// Stores the waker of the driver. Called each time the driver is polled.
    pub fn set_driver_waker(&mut self, waker: &Waker) {
        self.deferred.on_poll();
        match &self.driver {
            Some(known) if known.will_wake(waker) => {}
            Some(_) | None => self.driver = Some(waker.clone()),
        }
    }

    /// Wakes the driver to write output or to close the connection.
    pub fn wake_driver(&self) {
        if let Some(driver) = &self.driver {
            driver.wake_by_ref();
        }
    }

    /// Returns true if responses may be queued.
    pub fn has_capacity(&self) -> bool {
        self.out.len() < limits::CLIENT_UNSENT_BYTES_MAX
    }

    /// Wakes streams that wait for space or for the connection window: all without data, and a
    /// batch of the others, by priority and then in the order in which they began to wait. The
    /// first may take all the space, so waking thousands for each write would only delay the next.
    pub fn wake_waiting(&mut self) {
        let mut batch_bytes = 0;
        while batch_bytes < WAKE_BATCH_BYTES
            && let Some((_, (id, bytes))) = self.blocked.pop_first()
        {
            batch_bytes += bytes.min(PRIORITY_BYTES_MAX);
            if let Some(stream) = self.streams.get_mut(&id) {
                stream.wake_sender();
            }
        }
        // The driver wakes the next batch if space is left, even if this one sends nothing.
        if !self.blocked.is_empty() {
            self.wake_driver();
        }
    }

    /// Returns how many of `bytes` bytes may be sent on a stream now. Waits until at least one may
    /// be sent.
    pub fn poll_send_capacity(
        &mut self,
        id: u32,
        bytes: usize,
        cx: &mut Context<'_>,
    ) -> Poll<Result<usize, StreamClosed>> {
        let has_capacity = self.has_capacity();
        let window = self.window;
        let Some(stream) = self.streams.get_mut(&id) else {
            return Poll::Ready(Err(StreamClosed));
        };
        let open = usize::try_from(window.min(stream.window)).unwrap_or(0);
        let capacity = bytes.min(open).min(self.frame_max);
        if has_capacity && (capacity > 0 || bytes == 0) {
            return Poll::Ready(Ok(capacity));
        }
        stream.sender = Some(cx.waker().clone());
        // A stream that waits only for its own window is woken by its window update.
        if has_capacity && window > 0 {
            return Poll::Pending;
        }
        if stream.is_fast_path && !std::mem::replace(&mut stream.is_stalled, true) {
            self.stalled += 1;
        }
        let priority = match bytes {
            0 => SendPriority::Headers,
            1..=PRIORITY_BYTES_MAX => SendPriority::Small,
            _ => SendPriority::Large,
        };
        self.last_ticket += 1;
        let number = stream.ticket.map_or(self.last_ticket, |(_, number)| number);
        if let Some(previous) = stream.ticket.replace((priority, number)) {
            self.blocked.remove(&previous);
        }
        self.blocked.insert((priority, number), (id, bytes));
        Poll::Pending
    }

    /// Appends the headers of a response.
    pub fn put_header(
        &mut self,
        id: u32,
        status: StatusCode,
        headers: &HeaderMap,
        end_stream: bool,
    ) {
        let mut block = BytesMut::new();
        self.encoder.put_header(&mut block, status, headers);
        self.put_block(id, &block, end_stream);
    }

    /// Appends the trailers of a response.
    pub fn put_trailers(&mut self, id: u32, trailers: &HeaderMap) {
        let mut block = BytesMut::new();
        self.encoder.put_trailers(&mut block, trailers);
        self.put_block(id, &block, true);
    }

    fn put_block(&mut self, id: u32, block: &[u8], end_stream: bool) {
        self.sent_since_ping = true;
        let stream_flag = if end_stream { frame::END_STREAM } else { 0 };
        let mut pieces = block.chunks(self.frame_max).peekable();
        let mut kind = (frame::HEADERS, stream_flag);
        while let Some(piece) = pieces.next() {
            let last = if pieces.peek().is_none() {
                frame::END_HEADERS
            } else {
                0
            };
            let out = self.out.frame_buffer();
            frame::put_header(out, piece.len(), kind.0, kind.1 | last, id);
            out.extend_from_slice(piece);
            kind = (frame::CONTINUATION, 0);
        }
    }

    /// Appends data for which `poll_send_capacity` has returned space.
    pub fn put_data(&mut self, id: u32, data: Bytes, end_stream: bool) {
        let bytes = i64::try_from(data.len()).expect("frame length fits in 24 bits");
        self.window -= bytes;
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.window -= bytes;
            if let Some(ticket) = stream.ticket.take() {
                self.blocked.remove(&ticket);
            }
        }
        self.sent_since_ping = true;
        let flags = if end_stream { frame::END_STREAM } else { 0 };
        frame::put_header(self.out.frame_buffer(), data.len(), frame::DATA, flags, id);
        self.out.put(data);
    }

    /// Appends a complete response with one message if the windows and the queue have space for it.
    /// Returns false otherwise.
    pub fn try_put_response(&mut self, id: u32, message: &[u8]) -> Result<bool, StreamClosed> {
        let has_capacity = self.has_capacity();
        let stream = self.streams.get(&id).ok_or(StreamClosed)?;
        let bytes = i64::try_from(message.len()).unwrap_or(i64::MAX);
        let open = self.window.min(stream.window);
        if !has_capacity || bytes > open || message.len() > self.frame_max {
            return Ok(false);
        }
        self.window -= bytes;
        self.put_ok_header(id);
        let out = self.out.frame_buffer();
        frame::put_header(out, message.len(), frame::DATA, 0, id);
        out.extend_from_slice(message);
        self.put_ok_trailers(id);
        Ok(true)
    }

    /// Appends the headers of a successful gRPC response.
    pub fn put_ok_header(&mut self, id: u32) {
        self.put_short_block(id, frame::END_HEADERS, HeaderEncoder::put_ok_header);
    }

    /// Appends the trailers of a successful gRPC response.
    pub fn put_ok_trailers(&mut self, id: u32) {
        let flags = frame::END_HEADERS | frame::END_STREAM;
        self.put_short_block(id, flags, HeaderEncoder::put_ok_trailers);
    }

    /// Appends a short header block. Its length is filled in afterwards.
    fn put_short_block(
        &mut self,
        id: u32,
        flags: u8,
        block: fn(&mut HeaderEncoder, &mut BytesMut),
    ) {
        self.sent_since_ping = true;
        let out = self.out.frame_buffer();
        let start = out.len();
        frame::put_header(out, 0, frame::HEADERS, flags, id);
        block(&mut self.encoder, out);
        let length = out.len() - start - frame::HEADER_BYTES;
        out[start + 2] = u8::try_from(length).expect("the block is shorter than 256 bytes");
    }

    /// Ends a stream after its complete response.
    pub fn finish(&mut self, id: u32) {
        if self.finish_reply(id) {
            self.reset_unread_request(id);
        }
    }

    /// Ends a stream after its complete response, but lets the client continue to send its request,
    /// which is discarded. Returns true if the request is incomplete.
    pub fn finish_reply(&mut self, id: u32) -> bool {
        let Some(stream) = self.streams.remove(&id) else {
            return false;
        };
        let is_incomplete = !stream.ended;
        if is_incomplete {
            self.mark_half_closed(id);
        }
        self.release_stream(stream);
        is_incomplete
    }

    /// Resets a stream on which the client still sends although the response is complete.
    pub fn reset_unread_request(&mut self, id: u32) {
        if self.awaits_request_end(id) {
            frame::put_reset(self.out.frame_buffer(), id, ErrorCode::NoError);
        }
    }

    fn mark_half_closed(&mut self, id: u32) {
        self.half_closed.insert(id);
        if self.half_closed.len() > HALF_CLOSED_MAX {
            self.half_closed.pop_first();
        }
    }

    /// Returns true if a stream has ended although the client still sends on it.
    pub fn awaits_request_end(&self, id: u32) -> bool {
        self.half_closed.contains(&id)
    }

    /// Returns true if the client may still send on an ended stream. `end_stream` is true for the
    /// last frame of the request.
    pub fn accepts_late_frame(&mut self, id: u32, end_stream: bool) -> bool {
        match end_stream {
            true => self.half_closed.remove(&id),
            false => self.half_closed.contains(&id),
        }
    }

    /// Resets a stream with this error code.
    pub fn reset(&mut self, id: u32, reason: ErrorCode) {
        frame::put_reset(self.out.frame_buffer(), id, reason);
        self.mark_half_closed(id);
        self.abandon(id);
    }

    /// Ends a stream without notifying the client.
    pub fn abandon(&mut self, id: u32) {
        if let Some(mut stream) = self.streams.remove(&id) {
            if let Some(task) = stream.task.take() {
                task.abort();
            }
            self.release_stream(stream);
        }
    }

    fn release_stream(&mut self, mut stream: Box<Http2Stream<P>>) {
        stream.wake_reader();
        stream.wake_sender();
        if let Some(ticket) = stream.ticket {
            self.blocked.remove(&ticket);
        }
        self.release_deferred(&mut stream);
        self.stalled -= usize::from(stream.is_stalled);
        self.unread_bytes -= stream.unread_bytes;
        self.stream_bytes -= stream.memory.bytes();
        self.wake_driver();
    }

    /// Ends all streams because the connection is closed.
    pub fn end(&mut self) {
        self.out.clear();
        self.end_streams();
    }

    /// Ends all streams.
    pub fn end_streams(&mut self) {
        while let Some((id, _)) = self.streams.first_key_value() {
            let id = *id;
            self.abandon(id);
        }
    }

    /// Credits received bytes to the receive window of the connection.
    pub fn credit_connection_window(&mut self, bytes: usize) {
        self.pending_credit += u32::try_from(bytes).expect("credit is bounded by the window");
        if self.pending_credit >= CONNECTION_CREDIT_BYTES {
            let pending_credit = std::mem::take(&mut self.pending_credit);
            frame::put_window_update(self.out.frame_buffer(), 0, pending_credit);
            self.wake_driver();
        }
    }

    /// Credits processed bytes to the receive window of a stream. The first update also widens it.
    pub fn credit_stream_window(&mut self, id: u32, bytes: usize) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        stream.unread_bytes -= bytes;
        self.unread_bytes -= bytes;
        stream.pending_credit += u32::try_from(bytes).expect("credit is bounded by the window");
        if stream.pending_credit >= stream.inbound_window_max / 2 && !stream.ended {
            let growth = STREAM_WINDOW_BYTES - stream.inbound_window_max;
            let increment = std::mem::take(&mut stream.pending_credit) + growth;
            stream.inbound_window_max = STREAM_WINDOW_BYTES;
            stream.inbound_window += i64::from(increment);
            frame::put_window_update(self.out.frame_buffer(), id, increment);
            self.wake_driver();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicUsize, Ordering},
        task::Wake,
    };

    use super::*;

    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Goal: streams that a client starts and resets leave no state behind, whatever they were
    /// waiting for.
    #[test]
    fn reset_streams_leave_no_state() {
        let mut state: ConnectionState<String> = ConnectionState::new(DeferredBytes::default());
        state.window = 0;
        let mut cx = Context::from_waker(Waker::noop());
        for id in (1..100_000).step_by(2) {
            let inbound = RequestSink::Chunks(VecDeque::new(), None);
            state
                .streams
                .insert(id, Box::new(Http2Stream::new(inbound, 100, None)));
            for bytes in [10, 10_000] {
                assert!(state.poll_send_capacity(id, bytes, &mut cx).is_pending());
            }
            state.reset(id, ErrorCode::Refused);
        }
        assert!(state.blocked.is_empty());
        assert!(state.half_closed.len() <= HALF_CLOSED_MAX);
    }

    /// Goal: space for one stream wakes few of many, and the streams send in turn. Method: each
    /// stream always has more data, and the window opens for one frame at a time.
    #[test]
    fn many_waiting_streams_are_woken_in_batches() {
        check_wake_batches(900);
        check_wake_batches(2000);
    }

    fn check_wake_batches(bytes: usize) {
        let mut state: ConnectionState<String> = ConnectionState::new(DeferredBytes::default());
        state.window = 0;
        let mut cx = Context::from_waker(Waker::noop());
        let data = Bytes::from(vec![0; bytes]);
        let ids = Vec::from_iter((1..400).step_by(2));
        for &id in &ids {
            let stream = Http2Stream::new(RequestSink::Discard, 1 << 20, None);
            state.streams.insert(id, Box::new(stream));
            assert!(state.poll_send_capacity(id, bytes, &mut cx).is_pending());
        }
        let driver = Arc::new(WakeCounter(AtomicUsize::new(0)));
        state.set_driver_waker(&Waker::from(Arc::clone(&driver)));
        let mut senders = Vec::new();
        for round in 0..ids.len() {
            state.window = i64::try_from(bytes).unwrap();
            state.out.clear();
            state.wake_waiting();
            let mut woken = ids.clone();
            woken.rotate_left(round);
            woken.retain(|id| state.streams[id].sender.is_none());
            assert!(woken.len() <= ids.len() / 4, "{} woken", woken.len());
            assert_eq!(driver.0.load(Ordering::Relaxed), round + 1);
            for id in woken {
                while state.poll_send_capacity(id, bytes, &mut cx).is_ready() {
                    state.put_data(id, data.clone(), false);
                    senders.push(id);
                }
            }
        }
        assert_eq!(senders, ids);
    }

    /// Goal: trailers need no window, so they never wait behind data that does.
    #[test]
    fn all_streams_without_data_are_woken() {
        let mut state: ConnectionState<String> = ConnectionState::new(DeferredBytes::default());
        state.window = 0;
        let unsent = vec![0; limits::CLIENT_UNSENT_BYTES_MAX];
        state.out.put(Bytes::from(unsent));
        let mut cx = Context::from_waker(Waker::noop());
        for (ids, bytes) in [(1..200, 900), (201..400, 0)] {
            for id in ids.step_by(2) {
                let stream = Http2Stream::new(RequestSink::Discard, 1 << 20, None);
                state.streams.insert(id, Box::new(stream));
                assert!(state.poll_send_capacity(id, bytes, &mut cx).is_pending());
            }
        }
        state.out.clear();
        state.wake_waiting();
        let mut without_data = state.streams.range(201..);
        assert!(without_data.all(|(_, stream)| stream.sender.is_none()));
    }
}
