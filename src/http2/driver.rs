//! Task of one connection: reads and processes frames, and writes the queued output.

use std::{
    cell::RefCell,
    future::{Future, poll_fn},
    ops::ControlFlow,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::watch,
    time::{Instant, Sleep, sleep_until},
};

use super::{
    CallPlan, CallService, ConnectionConfig,
    deferred::Backpressure,
    frame::{self, ErrorCode, setting},
    limits::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES_MIN},
    reader::FrameReader,
    shutdown::GoAwayPhase,
    state::SharedConnection,
    time_budget,
};
use crate::limits;

/// Buffer size in bytes for one read.
const READ_BYTES: usize = 64 * 1024;
// A read continues behind the incomplete frame, and one without space would end the connection.
const _: () = assert!(READ_BYTES >= 2 * frame::FRAME_BYTES_MAX);
/// Time without data after which the connection is closed, once a client has been sent the reason
/// for its disconnection.
const LINGER: Duration = Duration::from_secs(1);
/// The same time after an orderly stop that the client has acknowledged.
const STOP_LINGER: Duration = Duration::from_millis(50);
/// Maximum number of bytes discarded while waiting for a disconnected client to close the
/// connection.
const LINGER_BYTES: usize = 16 << 20;
/// Time from the detection of an overdue ping to the close of the connection. After a stall of the
/// process, the runtime fires timers before it reports the sockets that have received data.
pub(super) const PING_GRACE: Duration = Duration::from_millis(100);

thread_local! {
    /// Read buffer shared by all connections of a thread, so that idle connections need none.
    static READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES]);
}

/// Error code and text with which the server closes a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ConnectionError(pub ErrorCode, pub &'static [u8]);

/// The connection failed or was closed by the client.
struct ConnectionLost;

/// Serves a connection until it is closed. `initial_bytes` contains the bytes already read, which
/// begin with the preface. Once `stop` is true, the client receives GOAWAY. Calls that it has sent
/// until then are completed, and later ones are rejected.
pub async fn serve<S, V>(
    socket: S,
    initial_bytes: Vec<u8>,
    service: V,
    config: ConnectionConfig,
    stop: watch::Receiver<bool>,
) where
    S: AsyncRead + AsyncWrite + Unpin,
    V: CallService,
{
    Driver::new(socket, initial_bytes, service, config)
        .run(stop)
        .await;
}

/// Task that drives one connection.
struct Driver<S, V: CallService> {
    socket: S,
    reader: FrameReader<V>,
    shared: SharedConnection<V::Plan>,
    /// Received part of an incomplete frame, or the rest of a paused read.
    partial_frame: Vec<u8>,
    /// Start of the current run of the task.
    poll_started: Instant,
    keepalive: KeepAliveTimer,
    phase: GoAwayPhase,
    /// Set once the final GOAWAY is queued. Only queued output is still written.
    closing: bool,
    /// Set if the final GOAWAY reports an error.
    closed_with_error: bool,
    /// Deadline for writing the remaining output.
    close_deadline: Option<Pin<Box<Sleep>>>,
    close_timeout: Duration,
}

impl<S: AsyncRead + AsyncWrite + Unpin, V: CallService> Driver<S, V> {
    pub fn new(socket: S, initial_bytes: Vec<u8>, service: V, config: ConnectionConfig) -> Self {
        let shared = SharedConnection::new(config.deferred.clone());
        let close_timeout = config.ping_timeout;
        {
            let mut state = shared.lock();
            let out = state.out.frame_buffer();
            let mut settings = vec![
                (setting::INITIAL_WINDOW_SIZE, STREAM_WINDOW_BYTES_MIN),
                (
                    setting::MAX_HEADER_LIST_SIZE,
                    limits::HEADER_FIELDS_BYTES_MAX as u32,
                ),
            ];
            if config.streams_max < u32::MAX {
                settings.push((setting::MAX_CONCURRENT_STREAMS, config.streams_max));
            }
            frame::put_settings(out, &settings);
            let increment = i64::from(CONNECTION_WINDOW_BYTES) - frame::WINDOW_DEFAULT;
            let increment = u32::try_from(increment).expect("the window exceeds the default");
            frame::put_window_update(out, 0, increment);
        }
        Self {
            socket,
            keepalive: KeepAliveTimer::new(&config),
            reader: FrameReader::new(service, config, shared.clone()),
            shared,
            partial_frame: initial_bytes,
            poll_started: Instant::now(),
            phase: GoAwayPhase::Serving,
            closing: false,
            closed_with_error: false,
            close_deadline: None,
            close_timeout,
        }
    }

    /// Serves the connection until it is closed.
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let initial_bytes = std::mem::take(&mut self.partial_frame);
        let mut first = Some(initial_bytes);
        let mut stopped = pin!(async move {
            // A dropped sender also means that the server stops.
            let _ = stop.wait_for(|stop| *stop).await;
        });
        let mut was_slow = false;
        poll_fn(|cx| {
            // Other connections never wait, so that their calls on the fast path are not delayed.
            // A long header block is decoded at once when it ends.
            if was_slow || self.reader.memory_bytes() > READ_BYTES {
                ready!(time_budget::poll_ready(cx));
            }
            self.poll_started = Instant::now();
            if let Some(initial_bytes) = first.take() {
                self.process(&initial_bytes);
            }
            let is_serving = matches!(self.phase, GoAwayPhase::Serving) && !self.closing;
            if is_serving && stopped.as_mut().poll(cx).is_ready() {
                self.phase = GoAwayPhase::announce(&self.shared);
            }
            let closed = self.poll(cx);
            if !self.closing && !self.reader.is_paused {
                self.phase.advance(&mut self.reader, &self.shared, cx);
            }
            was_slow = time_budget::charge(time_budget::poll_time(self.poll_started));
            closed
        })
        .await;
        self.shared.lock().end();
        if self.closing {
            let mut socket = self.socket;
            // TLS first writes its buffer, which waits for a client that does not read.
            let shutdown = poll_fn(|cx| Pin::new(&mut socket).poll_shutdown(cx));
            if tokio::time::timeout(self.close_timeout, shutdown)
                .await
                .is_err()
            {
                return;
            }
            let linger = if self.closed_with_error {
                LINGER
            } else if self.shared.lock().stop_acknowledged {
                STOP_LINGER
            } else {
                Duration::ZERO
            };
            let until = Instant::now() + self.close_timeout;
            // If a socket is closed with unread data, the kernel resets the connection and the
            // client may lose the GOAWAY.
            let mut discarded = 0;
            while discarded < LINGER_BYTES && Instant::now() <= until {
                let unread = poll_fn(|cx| poll_discard(&mut socket, cx));
                // A window update for a closed socket would reset the connection, too.
                let linger = linger.max(self.reader.service.delivery_time_left());
                match tokio::time::timeout(linger, unread).await {
                    Ok(ControlFlow::Continue(bytes)) => discarded += bytes,
                    Ok(ControlFlow::Break(())) | Err(_) => break,
                }
                self.reader.service.on_delivery_progress();
                // More data may follow, but other tasks run first.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Ready when the connection is closed.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.shared.lock().set_driver_waker(cx.waker());
        match self.poll_fallible(cx) {
            Poll::Ready(Ok(()) | Err(ConnectionLost)) => Poll::Ready(()),
            // The socket is read first, because it may hold the reply to the ping.
            Poll::Pending if !self.closing && self.keepalive.poll_expired(&self.shared, cx) => {
                Poll::Ready(())
            }
            Poll::Pending => Poll::Pending,
        }
    }

    fn poll_fallible(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ConnectionLost>> {
        loop {
            let wrote = self.poll_write(cx)?;
            if self.closing || self.reader.is_done() {
                self.closing = true;
                return match wrote {
                    Poll::Ready(()) => Poll::Ready(Ok(())),
                    Poll::Pending => self.poll_close(cx),
                };
            }
            match self.backpressure(cx) {
                Backpressure::None => {}
                Backpressure::Resume if self.reader.start_deferred() => cx.waker().wake_by_ref(),
                Backpressure::Resume => {}
                Backpressure::Disconnect(error) => {
                    self.close_with_goaway(error);
                    continue;
                }
            }
            let full = ready!(self.poll_read(cx))?;
            if full {
                // More data is available, but other tasks run first.
                cx.waker().wake_by_ref();
                let _ = self.poll_write(cx)?;
                return Poll::Pending;
            }
        }
    }

    /// Reports the memory of the connection, and returns the action that its limits require.
    fn backpressure(&self, cx: &mut Context<'_>) -> Backpressure {
        let mut state = self.shared.lock();
        let bytes = state.memory_bytes() + self.reader.memory_bytes() + self.partial_frame.len();
        if let Poll::Ready(reason) = self.reader.service.poll_memory(bytes, cx) {
            let error = ConnectionError(ErrorCode::EnhanceYourCalm, reason.as_bytes());
            return Backpressure::Disconnect(error);
        }
        let stall = state.deferred.check_stall(self.close_timeout, cx);
        stall.map_or_else(Backpressure::Disconnect, |()| state.backpressure())
    }

    /// Waits until the remaining output is written. Discards received data meanwhile, because the
    /// client may only start to read after it has sent everything.
    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ConnectionLost>> {
        let until = self
            .close_deadline
            .get_or_insert_with(|| Box::pin(sleep_until(Instant::now() + self.close_timeout)));
        if until.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(ConnectionLost));
        }
        // A client that has closed its sending side may still read.
        if let Poll::Ready(ControlFlow::Continue(_)) = poll_discard(&mut self.socket, cx) {
            // More data may follow, but other tasks run first.
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Writes queued output. Ready when the queue is empty.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Result<Poll<()>, ConnectionLost> {
        let mut state = self.shared.lock();
        let had_capacity = state.has_capacity();
        let queued = state.out.len();
        let wrote = state.out.poll_write(&mut self.socket, cx);
        if !had_capacity && state.out.len() < queued {
            state.deferred.on_progress();
        }
        // Streams without data to send wait only for space in the queue.
        if state.has_capacity() && (!had_capacity || state.window > 0) {
            state.wake_waiting();
        }
        match wrote {
            Poll::Ready(Ok(())) => Ok(Poll::Ready(())),
            Poll::Ready(Err(_)) => Err(ConnectionLost),
            Poll::Pending => Ok(Poll::Pending),
        }
    }

    /// Reads once and processes the data. Returns true if more data may be available at once.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, ConnectionLost>> {
        if self.reader.is_paused {
            let rest = std::mem::take(&mut self.partial_frame);
            self.keepalive.on_data();
            self.process(&rest);
            // The socket is read before a stop advances, because it may hold further calls.
            return Poll::Ready(Ok(self.reader.is_paused));
        }
        READ_BUFFER.with_borrow_mut(|buffer| {
            let start = self.partial_frame.len();
            buffer[..start].copy_from_slice(&self.partial_frame);
            let mut buf = ReadBuf::new(&mut buffer[start..]);
            let read = ready!(Pin::new(&mut self.socket).poll_read(cx, &mut buf));
            let received = buf.filled().len();
            if read.is_err() || received == 0 {
                return Poll::Ready(Err(ConnectionLost));
            }
            self.partial_frame.clear();
            self.keepalive.on_data();
            let full = buf.remaining() == 0;
            self.process(&buffer[..start + received]);
            Poll::Ready(Ok(full || self.reader.is_paused))
        })
    }

    fn process(&mut self, bytes: &[u8]) {
        match self.reader.process(bytes, self.poll_started) {
            Ok(rest) => self.partial_frame.extend_from_slice(rest),
            Err(error) => self.close_with_goaway(error),
        }
    }

    /// Closes the connection with a GOAWAY.
    fn close_with_goaway(&mut self, ConnectionError(reason, message): ConnectionError) {
        let last = self.reader.last_stream();
        let mut state = self.shared.lock();
        // The client will not read the responses to its calls.
        state.end_streams();
        frame::put_goaway(state.out.frame_buffer(), last, reason, message);
        drop(state);
        self.reader.release_blocks();
        self.closing = true;
        self.closed_with_error = true;
        if !message.is_empty() {
            self.reader.report_disconnect(message);
        }
    }
}

/// Reads and discards data. Returns the number of bytes, or `Break` when the connection is closed.
fn poll_discard(
    socket: &mut (impl AsyncRead + Unpin),
    cx: &mut Context<'_>,
) -> Poll<ControlFlow<(), usize>> {
    READ_BUFFER.with_borrow_mut(|buffer| {
        let mut buf = ReadBuf::new(buffer);
        let read = ready!(Pin::new(socket).poll_read(cx, &mut buf));
        match read.is_err() || buf.filled().is_empty() {
            true => Poll::Ready(ControlFlow::Break(())),
            false => Poll::Ready(ControlFlow::Continue(buf.filled().len())),
        }
    })
}

/// State of the ping that was sent since data last arrived.
#[derive(Clone, Copy)]
enum PingState {
    Unsent,
    Pending,
    /// The timeout has ended, and [`PING_GRACE`] has begun.
    Overdue,
}

/// Detects dead connections with pings.
struct KeepAliveTimer {
    interval: Option<Duration>,
    timeout: Duration,
    /// Time at which data last arrived.
    last_received: Instant,
    ping: PingState,
    timer: Option<Pin<Box<Sleep>>>,
}

impl KeepAliveTimer {
    fn new(config: &ConnectionConfig) -> Self {
        let now = Instant::now();
        Self {
            interval: config.keepalive_interval,
            timeout: config.ping_timeout,
            last_received: now,
            ping: PingState::Unsent,
            timer: config
                .keepalive_interval
                .map(|interval| Box::pin(sleep_until(now + interval))),
        }
    }

    fn on_data(&mut self) {
        let ping = std::mem::replace(&mut self.ping, PingState::Unsent);
        if let (Some(interval), Some(timer)) = (self.interval, &mut self.timer) {
            self.last_received = Instant::now();
            // The timer has the deadline of the reply, which may be later than the next ping.
            if matches!(ping, PingState::Pending) {
                timer.as_mut().reset(self.last_received + interval);
            }
        }
    }

    /// Sends a ping to an idle client. Returns true if the client has not responded in time.
    fn poll_expired<P: CallPlan>(
        &mut self,
        shared: &SharedConnection<P>,
        cx: &mut Context<'_>,
    ) -> bool {
        let (Some(interval), Some(timer)) = (self.interval, &mut self.timer) else {
            return false;
        };
        while timer.as_mut().poll(cx).is_ready() {
            let (now, next) = (Instant::now(), self.last_received + interval);
            let (ping, deadline) = match self.ping {
                PingState::Unsent if next > now => (PingState::Unsent, next),
                PingState::Unsent => {
                    frame::put_ping(shared.lock().out.frame_buffer(), 0, *b"thereyet");
                    // The next poll writes the ping.
                    cx.waker().wake_by_ref();
                    (PingState::Pending, now + self.timeout)
                }
                PingState::Pending => (PingState::Overdue, now + PING_GRACE),
                PingState::Overdue => return true,
            };
            self.ping = ping;
            timer.as_mut().reset(deadline);
        }
        false
    }
}
