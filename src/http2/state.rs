//! State of one connection, shared by its driver and the tasks that send responses.
//!
//! Invariants: the queued responses are limited to `limits::CLIENT_UNSENT_BYTES_MAX` bytes plus one
//! frame for each response that found space. Including the small frames that reply to received
//! ones, the limit is `limits::CLIENT_UNREAD_BYTES_MAX`. Each processed request byte is credited to
//! the client's window exactly once.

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
    deferred::{Deferred, DeferredBytes},
    frame::{self, Reason},
    handler::HandledStream,
    hpack::Encoder,
    limits::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES},
    outbox::Outbox,
    service::Prepared,
};
use crate::limits;

/// Number of streams remembered in `cut`. Exceeds the number on which a client can send before it
/// receives the end of its stream.
const CUT_MAX: usize = 1024;

/// Minimum queue length at which ended streams are removed.
const WAITING_MIN: usize = 64;

/// Shared state of one connection. Clones refer to the same state.
#[derive(Debug)]
pub(super) struct Shared<P: CallPlan>(Arc<Mutex<State<P>>>);

impl<P: CallPlan> Clone for Shared<P> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<P: CallPlan> Shared<P> {
    /// Creates the state of a new connection. `deferred` counts the deferred calls of all
    /// connections.
    pub fn new(deferred: DeferredBytes) -> Self {
        Self(Arc::new(Mutex::new(State::new(deferred))))
    }

    pub fn lock(&self) -> MutexGuard<'_, State<P>> {
        self.0.lock().expect("no holder of the lock panics")
    }
}

/// State of one connection.
#[derive(Debug)]
pub(super) struct State<P: CallPlan> {
    pub out: Outbox,
    pub streams: BTreeMap<u32, Stream<P>>,
    pub encoder: Encoder,
    /// Send window of the connection in bytes.
    pub window: i64,
    /// Initial send window of new streams in bytes.
    pub stream_window: i64,
    /// Maximum payload in bytes of a frame to the client.
    pub frame_max: usize,
    /// Receive window of the connection in bytes.
    pub inbound_window: i64,
    /// Number of processed bytes not yet credited to the receive window.
    taken: u32,
    /// Streams that wait for space in `out` or in `window`.
    waiting: VecDeque<u32>,
    /// Calls deferred because the client does not read its responses.
    pub deferred: Deferred,
    /// Number of calls started since other tasks last ran.
    pub begun: usize,
    /// Number of unary responses that wait because the client does not read.
    pub stalled: usize,
    driver: Option<Waker>,
    /// Streams that the server ended before the client did. The client may still send on them.
    cut: BTreeSet<u32>,
    /// Whether data or headers were sent since the last ping.
    pub spoke: bool,
    /// Whether the connection is closed.
    pub over: bool,
}

/// An open stream.
#[derive(Debug)]
pub(super) struct Stream<P: CallPlan> {
    pub inbound: Inbound<P>,
    /// Whether the client has finished its request.
    pub ended: bool,
    /// Number of body bytes still expected, if the client has declared the length.
    pub length_left: Option<u64>,
    /// Send window of the stream in bytes. Negative if the client has reduced it.
    pub window: i64,
    /// Receive window of the stream in bytes.
    pub inbound_window: i64,
    /// Number of processed bytes not yet credited to the receive window.
    taken: u32,
    /// Number of buffered bytes that are already credited to the connection window.
    pub prepaid: usize,
    /// Waker of the task that sends the response.
    sender: Option<Waker>,
    is_waiting: bool,
    /// Task that serves the stream.
    pub task: Option<AbortHandle>,
    /// Size in bytes of the headers that belong to this call only.
    pub head_bytes: usize,
    /// Whether the call took the fast path. Its response is then a single message.
    pub is_short: bool,
    is_stalled: bool,
    /// Prepared call, while it is deferred.
    pub deferred: Option<Arc<Prepared<P>>>,
}

/// Destination of the request data of a stream.
#[derive(Debug)]
pub(super) enum Inbound<P: CallPlan> {
    /// Buffer for a call that may take the fast path.
    Gathered(Arc<Prepared<P>>, BytesMut),
    /// Data that waits for the reader of the body, and the reader's waker.
    Pieces(VecDeque<Bytes>, Option<Waker>),
    /// Handler of a stream on the fast path.
    Handled(HandledStream<P>),
    /// The body is no longer read, and further data is discarded.
    Ignored,
}

impl<P: CallPlan> Stream<P> {
    /// Creates a stream.
    pub fn new(inbound: Inbound<P>, window: i64, length_left: Option<u64>) -> Self {
        Self {
            inbound,
            ended: false,
            length_left,
            window,
            inbound_window: i64::from(STREAM_WINDOW_BYTES),
            taken: 0,
            prepaid: 0,
            sender: None,
            is_waiting: false,
            task: None,
            head_bytes: 0,
            is_short: false,
            is_stalled: false,
            deferred: None,
        }
    }

    /// Returns how many of `bytes` processed bytes are not yet credited to the connection window.
    pub fn owed(&mut self, bytes: usize) -> usize {
        let prepaid = bytes.min(self.prepaid);
        self.prepaid -= prepaid;
        bytes - prepaid
    }

    pub fn wake_sender(&mut self) {
        if let Some(sender) = self.sender.take() {
            sender.wake();
        }
    }

    pub fn wake_reader(&mut self) {
        if let Inbound::Pieces(_, reader) = &mut self.inbound
            && let Some(reader) = reader.take()
        {
            reader.wake();
        }
    }
}

/// The stream has ended or was reset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Gone;

impl<P: CallPlan> State<P> {
    fn new(deferred: DeferredBytes) -> Self {
        Self {
            out: Outbox::default(),
            streams: BTreeMap::new(),
            encoder: Encoder::default(),
            window: frame::WINDOW_DEFAULT,
            stream_window: frame::WINDOW_DEFAULT,
            frame_max: frame::FRAME_BYTES_MAX,
            inbound_window: i64::from(CONNECTION_WINDOW_BYTES),
            taken: 0,
            waiting: VecDeque::new(),
            deferred: Deferred::new(deferred),
            begun: 0,
            stalled: 0,
            driver: None,
            cut: BTreeSet::new(),
            spoke: false,
            over: false,
        }
    }

    /// Stores the waker of the driver. Called each time the driver is polled.
    pub fn set_driver_waker(&mut self, waker: &Waker) {
        self.begun = 0;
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
    pub fn has_room(&self) -> bool {
        self.out.len() < limits::CLIENT_UNSENT_BYTES_MAX
    }

    /// Wakes all streams that wait for space or for the connection window, in order.
    pub fn wake_waiting(&mut self) {
        while let Some(stream) = self.waiting.pop_front() {
            if let Some(stream) = self.streams.get_mut(&stream) {
                stream.is_waiting = false;
                stream.wake_sender();
            }
        }
    }

    /// Returns how many of `bytes` bytes may be sent on a stream now. Waits until at least one may
    /// be sent.
    pub fn poll_send_capacity(
        &mut self,
        id: u32,
        bytes: usize,
        cx: &mut Context<'_>,
    ) -> Poll<Result<usize, Gone>> {
        let has_room = self.has_room();
        let window = self.window;
        let Some(stream) = self.streams.get_mut(&id) else {
            return Poll::Ready(Err(Gone));
        };
        let open = usize::try_from(window.min(stream.window)).unwrap_or(0);
        let some = bytes.min(open).min(self.frame_max);
        if has_room && (some > 0 || bytes == 0) {
            return Poll::Ready(Ok(some));
        }
        stream.sender = Some(cx.waker().clone());
        // A stream that waits only for its own window is woken by its window update.
        if has_room && window > 0 {
            return Poll::Pending;
        }
        if stream.is_short && !std::mem::replace(&mut stream.is_stalled, true) {
            self.stalled += 1;
        }
        if !std::mem::replace(&mut stream.is_waiting, true) {
            self.waiting.push_back(id);
            self.remove_ended_waiters();
        }
        Poll::Pending
    }

    /// Removes ended streams from the queue. Without this, a client that opens no window could
    /// start and reset streams without limit.
    fn remove_ended_waiters(&mut self) {
        if self.waiting.len() > 2 * self.streams.len() + WAITING_MIN {
            let streams = &self.streams;
            self.waiting.retain(|id| streams.contains_key(id));
        }
    }

    /// Appends the headers of a response.
    pub fn put_header(&mut self, id: u32, status: StatusCode, headers: &HeaderMap, ends: bool) {
        let mut block = BytesMut::new();
        self.encoder.put_header(&mut block, status, headers);
        self.put_block(id, &block, ends);
    }

    /// Appends the trailers of a response.
    pub fn put_trailers(&mut self, id: u32, trailers: &HeaderMap) {
        let mut block = BytesMut::new();
        self.encoder.put_trailers(&mut block, trailers);
        self.put_block(id, &block, true);
    }

    fn put_block(&mut self, id: u32, block: &[u8], ends: bool) {
        self.spoke = true;
        let stream_flag = if ends { frame::END_STREAM } else { 0 };
        let mut pieces = block.chunks(self.frame_max).peekable();
        let mut kind = (frame::HEADERS, stream_flag);
        while let Some(piece) = pieces.next() {
            let last = if pieces.peek().is_none() {
                frame::END_HEADERS
            } else {
                0
            };
            let out = self.out.small();
            frame::put_header(out, piece.len(), kind.0, kind.1 | last, id);
            out.extend_from_slice(piece);
            kind = (frame::CONTINUATION, 0);
        }
    }

    /// Appends data for which `poll_send_capacity` has returned space.
    pub fn put_data(&mut self, id: u32, data: Bytes, ends: bool) {
        let bytes = i64::try_from(data.len()).expect("a frame is small");
        self.window -= bytes;
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.window -= bytes;
        }
        self.spoke = true;
        let flags = if ends { frame::END_STREAM } else { 0 };
        frame::put_header(self.out.small(), data.len(), frame::DATA, flags, id);
        self.out.put(data);
    }

    /// Appends a complete response with one message if the windows and the queue have space for it.
    /// Returns false otherwise.
    pub fn try_put_response(&mut self, id: u32, message: &[u8]) -> Result<bool, Gone> {
        let has_room = self.has_room();
        let stream = self.streams.get(&id).ok_or(Gone)?;
        let bytes = i64::try_from(message.len()).unwrap_or(i64::MAX);
        let open = self.window.min(stream.window);
        if !has_room || bytes > open || message.len() > self.frame_max {
            return Ok(false);
        }
        self.window -= bytes;
        self.put_well_header(id);
        let out = self.out.small();
        frame::put_header(out, message.len(), frame::DATA, 0, id);
        out.extend_from_slice(message);
        self.put_well_trailers(id);
        Ok(true)
    }

    /// Appends the headers of a successful gRPC response.
    pub fn put_well_header(&mut self, id: u32) {
        self.framed(id, frame::END_HEADERS, Encoder::put_well_header);
    }

    /// Appends the trailers of a successful gRPC response.
    pub fn put_well_trailers(&mut self, id: u32) {
        let flags = frame::END_HEADERS | frame::END_STREAM;
        self.framed(id, flags, Encoder::put_well_trailers);
    }

    /// Appends a short header block. Its length is filled in afterwards.
    fn framed(&mut self, id: u32, flags: u8, block: fn(&mut Encoder, &mut BytesMut)) {
        self.spoke = true;
        let out = self.out.small();
        let start = out.len();
        frame::put_header(out, 0, frame::HEADERS, flags, id);
        block(&mut self.encoder, out);
        let length = out.len() - start - frame::HEADER_BYTES;
        out[start + 2] = u8::try_from(length).expect("two short fields");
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
        let sends = !stream.ended;
        if sends {
            self.cut(id);
        }
        self.release_stream(stream);
        sends
    }

    /// Resets a stream on which the client still sends although the response is complete.
    pub fn reset_unread_request(&mut self, id: u32) {
        if self.awaits_request_end(id) {
            frame::put_reset(self.out.small(), id, Reason::NoError);
        }
    }

    fn cut(&mut self, id: u32) {
        self.cut.insert(id);
        if self.cut.len() > CUT_MAX {
            self.cut.pop_first();
        }
    }

    /// Returns true if a stream has ended although the client still sends on it.
    pub fn awaits_request_end(&self, id: u32) -> bool {
        self.cut.contains(&id)
    }

    /// Returns true if the client may still send on an ended stream. `ends` is true for the last
    /// frame of the request.
    pub fn accepts_late_frame(&mut self, id: u32, ends: bool) -> bool {
        match ends {
            true => self.cut.remove(&id),
            false => self.cut.contains(&id),
        }
    }

    /// Resets a stream with this error code.
    pub fn reset(&mut self, id: u32, reason: Reason) {
        frame::put_reset(self.out.small(), id, reason);
        self.cut(id);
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

    fn release_stream(&mut self, mut stream: Stream<P>) {
        stream.wake_reader();
        stream.wake_sender();
        self.forget_deferred(&mut stream);
        self.stalled -= usize::from(stream.is_stalled);
        let held = match &stream.inbound {
            Inbound::Pieces(pieces, _) => pieces.iter().map(Bytes::len).sum(),
            Inbound::Gathered(_, gathered) => gathered.len(),
            Inbound::Handled(handled) => handled.owed(),
            Inbound::Ignored => 0,
        };
        self.take(stream.owed(held));
        self.wake_driver();
    }

    /// Ends all streams because the connection is closed.
    pub fn end(&mut self) {
        self.over = true;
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

    /// Credits processed bytes to the receive window of the connection.
    pub fn take(&mut self, bytes: usize) {
        self.taken += u32::try_from(bytes).expect("not more than the window");
        if self.taken >= CONNECTION_WINDOW_BYTES / 2 {
            let taken = std::mem::take(&mut self.taken);
            self.inbound_window += i64::from(taken);
            frame::put_window_update(self.out.small(), 0, taken);
            self.wake_driver();
        }
    }

    /// Credits processed bytes to the receive windows of a stream and of the connection.
    pub fn credit_receive_windows(&mut self, id: u32, bytes: usize) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return self.take(bytes);
        };
        let owed = stream.owed(bytes);
        stream.taken += u32::try_from(bytes).expect("not more than the window");
        if stream.taken >= STREAM_WINDOW_BYTES / 2 && !stream.ended {
            let taken = std::mem::take(&mut stream.taken);
            stream.inbound_window += i64::from(taken);
            frame::put_window_update(self.out.small(), id, taken);
            self.wake_driver();
        }
        self.take(owed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: streams that a client starts and resets leave no state behind, whatever they were
    /// waiting for.
    #[test]
    fn reset_streams_leave_no_state() {
        let mut state: State<String> = State::new(DeferredBytes::default());
        state.window = 0;
        let mut cx = Context::from_waker(Waker::noop());
        for id in (1..100_000).step_by(2) {
            let inbound = Inbound::Pieces(VecDeque::new(), None);
            state.streams.insert(id, Stream::new(inbound, 100, None));
            assert!(state.poll_send_capacity(id, 10, &mut cx).is_pending());
            state.reset(id, Reason::Refused);
        }
        assert!(state.waiting.len() <= WAITING_MIN + 1);
        assert!(state.cut.len() <= CUT_MAX);
    }
}
