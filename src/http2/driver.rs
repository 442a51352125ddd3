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
    CallPlan, Rules, Serve,
    deferred::Backpressure,
    frame::{self, Reason, setting},
    frames::Reading,
    limits::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES},
    state::Shared,
};
use crate::limits;

/// Buffer size in bytes for one read.
const READ_BYTES: usize = 64 * 1024;
/// Time without data after which the connection is closed, once a client has been sent the reason
/// for its disconnection.
const LINGER: Duration = Duration::from_secs(1);
/// Maximum number of reads while waiting for a disconnected client to close the connection.
const LINGER_READS: usize = 256;

thread_local! {
    /// Read buffer shared by all connections of a thread, so that idle connections need none.
    static READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES]);
}

/// Error code and text with which the server closes a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Fatal(pub Reason, pub &'static [u8]);

/// The connection failed or was closed by the client.
struct Broken;

/// Serves a connection until it is closed. `began` contains the bytes already read, which begin
/// with the preface. Once `stop` is true, running calls are completed and new ones are rejected.
pub async fn serve<S, V>(
    socket: S,
    began: Vec<u8>,
    service: V,
    rules: Rules,
    stop: watch::Receiver<bool>,
) where
    S: AsyncRead + AsyncWrite + Unpin,
    V: Serve,
{
    Driver::new(socket, began, service, rules).run(stop).await;
}

/// Task that drives one connection.
struct Driver<S, V: Serve> {
    socket: S,
    reading: Reading<V>,
    shared: Shared<V::Plan>,
    /// Received part of an incomplete frame.
    held: Vec<u8>,
    pulse: Pulse,
    /// Set once the final GOAWAY is queued. Only queued output is still written.
    leaving: bool,
    /// Set if the final GOAWAY reports an error.
    sent_away: bool,
    /// Deadline for writing the remaining output.
    leaving_until: Option<Pin<Box<Sleep>>>,
    leaving_timeout: Duration,
}

impl<S: AsyncRead + AsyncWrite + Unpin, V: Serve> Driver<S, V> {
    pub fn new(socket: S, began: Vec<u8>, service: V, rules: Rules) -> Self {
        let shared = Shared::new(rules.deferred.clone());
        let leaving_timeout = rules.ping_timeout;
        {
            let mut state = shared.lock();
            let out = state.out.small();
            let mut settings = vec![
                (setting::INITIAL_WINDOW_SIZE, STREAM_WINDOW_BYTES),
                (
                    setting::MAX_HEADER_LIST_SIZE,
                    limits::HEADER_FIELDS_BYTES_MAX as u32,
                ),
            ];
            if rules.streams_max < u32::MAX {
                settings.push((setting::MAX_CONCURRENT_STREAMS, rules.streams_max));
            }
            frame::put_settings(out, &settings);
            let more = i64::from(CONNECTION_WINDOW_BYTES) - frame::WINDOW_DEFAULT;
            let more = u32::try_from(more).expect("more than the default");
            frame::put_window_update(out, 0, more);
        }
        Self {
            socket,
            pulse: Pulse::new(&rules),
            reading: Reading::new(service, rules, shared.clone()),
            shared,
            held: began,
            leaving: false,
            sent_away: false,
            leaving_until: None,
            leaving_timeout,
        }
    }

    /// Serves the connection until it is closed.
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let began = std::mem::take(&mut self.held);
        let mut first = Some(began);
        let mut stopped = pin!(async move {
            // A dropped sender also means that the server stops.
            let _ = stop.wait_for(|stop| *stop).await;
        });
        let mut stopping = false;
        poll_fn(|cx| {
            if let Some(began) = first.take() {
                self.look_at(&began);
            }
            if !stopping && stopped.as_mut().poll(cx).is_ready() {
                stopping = true;
                self.stop();
            }
            self.poll(cx)
        })
        .await;
        self.shared.lock().end();
        if self.leaving {
            let mut socket = self.socket;
            poll_fn(|cx| Pin::new(&mut socket).poll_shutdown(cx))
                .await
                .ok();
            let linger = if self.sent_away {
                LINGER
            } else {
                Duration::ZERO
            };
            let until = Instant::now() + self.leaving_timeout;
            // If a socket is closed with unread data, the kernel resets the connection and the
            // client may lose the GOAWAY.
            for _ in 0..LINGER_READS {
                let unread = poll_fn(|cx| poll_discard(&mut socket, cx));
                let read = tokio::time::timeout(linger, unread).await;
                if !matches!(read, Ok(ControlFlow::Continue(()))) || Instant::now() > until {
                    break;
                }
                // More data may follow, but other tasks run first.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Rejects new calls from now on.
    fn stop(&mut self) {
        if self.leaving {
            return;
        }
        let mut state = self.shared.lock();
        frame::put_goaway(
            state.out.small(),
            self.reading.last_stream(),
            Reason::NoError,
            b"",
        );
        self.reading.reject_new_streams();
    }

    /// Ready when the connection is closed.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.shared.lock().set_driver_waker(cx.waker());
        match self.poll_fallible(cx) {
            Poll::Ready(Ok(()) | Err(Broken)) => Poll::Ready(()),
            Poll::Pending => Poll::Pending,
        }
    }

    fn poll_fallible(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Broken>> {
        if !self.leaving && self.pulse.is_lost(&self.shared, cx) {
            return Poll::Ready(Err(Broken));
        }
        loop {
            let wrote = self.poll_write(cx)?;
            if self.leaving || self.reading.is_done() {
                self.leaving = true;
                return match wrote {
                    Poll::Ready(()) => Poll::Ready(Ok(())),
                    Poll::Pending => self.poll_leaving(cx),
                };
            }
            let backpressure = self.shared.lock().backpressure();
            match backpressure {
                Backpressure::None => {}
                Backpressure::Eased if self.reading.begin_deferred() => cx.waker().wake_by_ref(),
                Backpressure::Eased => {}
                Backpressure::Over(fatal) => {
                    self.close_with_goaway(fatal);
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

    /// Waits until the remaining output is written. Discards received data meanwhile, because the
    /// client may only start to read after it has sent everything.
    fn poll_leaving(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Broken>> {
        let until = self
            .leaving_until
            .get_or_insert_with(|| Box::pin(sleep_until(Instant::now() + self.leaving_timeout)));
        if until.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(Broken));
        }
        // A client that has closed its sending side may still read.
        if let Poll::Ready(ControlFlow::Continue(())) = poll_discard(&mut self.socket, cx) {
            // More data may follow, but other tasks run first.
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Writes queued output. Ready when the queue is empty.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Result<Poll<()>, Broken> {
        let mut state = self.shared.lock();
        let had_room = state.has_room();
        let wrote = state.out.poll_write(&mut self.socket, cx);
        // Streams without data to send wait only for space in the queue.
        if state.has_room() && (!had_room || state.window > 0) {
            state.wake_waiting();
        }
        match wrote {
            Poll::Ready(Ok(())) => Ok(Poll::Ready(())),
            Poll::Ready(Err(_)) => Err(Broken),
            Poll::Pending => Ok(Poll::Pending),
        }
    }

    /// Reads once and processes the data. Returns true if more data may be available at once.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, Broken>> {
        READ_BUFFER.with_borrow_mut(|landing| {
            let start = self.held.len();
            landing[..start].copy_from_slice(&self.held);
            let mut buf = ReadBuf::new(&mut landing[start..]);
            let read = ready!(Pin::new(&mut self.socket).poll_read(cx, &mut buf));
            let came = buf.filled().len();
            if read.is_err() || came == 0 {
                return Poll::Ready(Err(Broken));
            }
            self.held.clear();
            self.pulse.beat();
            let full = buf.remaining() == 0;
            self.look_at(&landing[..start + came]);
            Poll::Ready(Ok(full))
        })
    }

    fn look_at(&mut self, bytes: &[u8]) {
        match self.reading.take(bytes) {
            Ok(rest) => self.held.extend_from_slice(rest),
            Err(fatal) => self.close_with_goaway(fatal),
        }
    }

    /// Closes the connection with a GOAWAY.
    fn close_with_goaway(&mut self, Fatal(reason, message): Fatal) {
        let last = self.reading.last_stream();
        let mut state = self.shared.lock();
        // The client will not read the responses to its calls.
        state.end_streams();
        frame::put_goaway(state.out.small(), last, reason, message);
        drop(state);
        self.leaving = true;
        self.sent_away = true;
        if !message.is_empty() {
            self.reading.tell_sent_away(message);
        }
    }
}

/// Reads and discards data. Returns `Break` when the connection is closed.
fn poll_discard(
    socket: &mut (impl AsyncRead + Unpin),
    cx: &mut Context<'_>,
) -> Poll<ControlFlow<()>> {
    READ_BUFFER.with_borrow_mut(|landing| {
        let mut buf = ReadBuf::new(landing);
        let read = ready!(Pin::new(socket).poll_read(cx, &mut buf));
        match read.is_err() || buf.filled().is_empty() {
            true => Poll::Ready(ControlFlow::Break(())),
            false => Poll::Ready(ControlFlow::Continue(())),
        }
    })
}

/// Detects dead connections with pings.
struct Pulse {
    after: Option<Duration>,
    timeout: Duration,
    /// Time at which data last arrived.
    heard: Instant,
    /// Whether a ping was sent and no data has arrived since.
    asked: bool,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Pulse {
    fn new(rules: &Rules) -> Self {
        let now = Instant::now();
        Self {
            after: rules.ping_after,
            timeout: rules.ping_timeout,
            heard: now,
            asked: false,
            timer: rules
                .ping_after
                .map(|after| Box::pin(sleep_until(now + after))),
        }
    }

    fn beat(&mut self) {
        self.asked = false;
        if self.after.is_some() {
            self.heard = Instant::now();
        }
    }

    /// Sends a ping to an idle client. Returns true if the client has not responded in time.
    fn is_lost<P: CallPlan>(&mut self, shared: &Shared<P>, cx: &mut Context<'_>) -> bool {
        let (Some(after), Some(timer)) = (self.after, &mut self.timer) else {
            return false;
        };
        while timer.as_mut().poll(cx).is_ready() {
            let next = self.heard + after;
            if self.asked {
                return true;
            }
            if next > Instant::now() {
                timer.as_mut().reset(next);
                continue;
            }
            self.asked = true;
            frame::put_ping(shared.lock().out.small(), 0, *b"thereyet");
            timer.as_mut().reset(Instant::now() + self.timeout);
        }
        false
    }
}
