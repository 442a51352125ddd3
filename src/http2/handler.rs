//! Fast path for streams of small messages, each of which is answered before the next one is
//! processed. Messages are read directly from frames, and responses are written directly to the
//! output queue, without a task, a body or a channel.
//!
//! Invariants: one message of a stream is processed at a time, so responses keep their order. Bytes
//! of unprocessed messages are not credited to the client's window, which therefore limits them.
//! Locks are taken in the order connection, then service. Responses are delivered with no other
//! lock held.

use std::{fmt, sync::Arc};

use bytes::{Buf, Bytes, BytesMut};
use http::HeaderMap;

use super::{
    CallPlan,
    answering::send,
    frame,
    state::{Inbound, Shared, State},
};
use crate::framing::{PLAIN, PREFIX_BYTES, read_prefix};

/// Receives responses by callback, without a task that waits for them.
pub trait ResponseSink<R, E>: fmt::Debug + Send + Sync {
    /// Receives one response. The caller must hold no lock.
    fn on_response(&self, response: Result<R, E>);
}

/// Ends a stream from outside the task that serves it.
pub trait StreamCloser<E>: fmt::Debug + Send + Sync {
    /// Ends the stream with an error. Called at most once, with no lock held.
    fn end(&self, error: E);
}

/// Processes the messages of a stream. Dropping it cancels the running call.
pub trait StreamHandler<P: CallPlan>: fmt::Debug + Send {
    /// Returns the maximum size of a message in bytes.
    fn bytes_max(&self) -> usize;

    /// Receives a callback that ends the stream from outside. Called before the first message.
    fn begin(&mut self, end: Arc<dyn StreamCloser<P::Error>>);

    /// Returns the trailers of a stream that ends because of an error of the service.
    fn fail(&mut self, error: P::Error) -> HeaderMap;

    /// Starts the call for a message. Its response is passed to `listener`. Returns trailers if the
    /// stream must end.
    fn ask(
        &mut self,
        message: &[u8],
        listener: &Arc<dyn ResponseSink<P::Response, P::Error>>,
    ) -> Result<(), HeaderMap>;

    /// Appends a response with its gRPC prefix. Returns trailers if the stream must end.
    fn tell(
        &mut self,
        answer: Result<P::Response, P::Error>,
        out: &mut BytesMut,
    ) -> Result<(), HeaderMap>;

    /// Returns the trailers of a stream that ends after its last message. `rest` contains the bytes
    /// after that message if they are invalid.
    fn end(&mut self, rest: &[u8]) -> HeaderMap;
}

/// State of one such stream.
#[derive(Debug)]
pub(super) struct HandledStream<P: CallPlan> {
    handler: Box<dyn StreamHandler<P>>,
    listener: Arc<dyn ResponseSink<P::Response, P::Error>>,
    /// Received bytes that are not yet processed.
    held: BytesMut,
    /// Number of bytes at the end of `held` that are not yet credited to the client's window.
    owed: usize,
    /// Whether a message is being processed.
    busy: bool,
}

/// Result of processing received data.
#[derive(Default, Debug)]
pub(super) struct Step {
    /// Number of bytes to credit to the client's window.
    taken: usize,
    /// Trailers, if the stream ends.
    end: Option<HeaderMap>,
}

/// Content at the start of a buffer.
enum Front {
    /// A complete message with this many bytes after its prefix.
    Message(usize),
    /// An incomplete message.
    Part,
    /// Invalid data.
    Odd,
}

impl<P: CallPlan> HandledStream<P> {
    pub fn new(mut handler: Box<dyn StreamHandler<P>>, shared: Shared<P>, stream: u32) -> Self {
        let outlet = Arc::new(HandledStreamSink { shared, stream });
        handler.begin(Arc::clone(&outlet) as Arc<dyn StreamCloser<P::Error>>);
        Self {
            handler,
            listener: outlet,
            held: BytesMut::new(),
            owed: 0,
            busy: false,
        }
    }

    /// Returns the number of bytes that are not yet credited to the client's window.
    pub fn owed(&self) -> usize {
        self.owed
    }

    /// Processes received data. `ended` is true for the last data of the stream.
    pub fn take(&mut self, mut data: &[u8], ended: bool) -> Step {
        let mut taken = 0;
        // The data is usually exactly one message and none is waiting. It is then not copied.
        if !self.busy
            && self.held.is_empty()
            && let Front::Message(length) = self.front(data)
        {
            let (message, rest) = data.split_at(PREFIX_BYTES + length);
            if let Err(trailers) = self.ask(&message[PREFIX_BYTES..]) {
                return Step {
                    taken: data.len(),
                    end: Some(trailers),
                };
            }
            taken = message.len();
            data = rest;
        }
        self.held.extend_from_slice(data);
        self.owed += data.len();
        let mut step = self.go_on(ended);
        step.taken += taken;
        step
    }

    /// Starts the next message if none is being processed.
    fn go_on(&mut self, ended: bool) -> Step {
        if self.busy {
            return Step::default();
        }
        let end = match self.front(&self.held) {
            Front::Message(length) => {
                let held = std::mem::take(&mut self.held);
                let asked = self.ask(&held[PREFIX_BYTES..][..length]);
                self.held = held;
                self.held.advance(PREFIX_BYTES + length);
                asked.err()
            }
            Front::Part if !ended => None,
            Front::Part | Front::Odd => Some(self.handler.end(&self.held)),
        };
        if end.is_some() {
            self.held.clear();
        }
        let owed = match self.busy {
            true => self.owed.min(self.held.len()),
            false => 0, // Nothing is left to credit later.
        };
        Step {
            taken: std::mem::replace(&mut self.owed, owed) - owed,
            end,
        }
    }

    fn ask(&mut self, message: &[u8]) -> Result<(), HeaderMap> {
        self.handler.ask(message, &self.listener)?;
        self.busy = true;
        Ok(())
    }

    fn front(&self, bytes: &[u8]) -> Front {
        let Some((prefix, message)) = bytes.split_first_chunk() else {
            return Front::Part;
        };
        let (flag, length) = read_prefix(prefix);
        if flag != PLAIN || length > self.handler.bytes_max() {
            Front::Odd
        } else if message.len() < length {
            Front::Part
        } else {
            Front::Message(length)
        }
    }
}

impl<P: CallPlan> State<P> {
    /// Applies the result of processing received data.
    pub fn on_step(&mut self, id: u32, step: Step) {
        self.credit_receive_windows(id, step.taken);
        if let Some(trailers) = step.end {
            self.put_trailers(id, &trailers);
            self.finish(id);
        }
    }

    /// Ends a stream because of an error of the service, also while a message is being processed.
    fn fail(&mut self, id: u32, error: P::Error) {
        if let Some(stream) = self.streams.get_mut(&id)
            && let Inbound::Handled(handled) = &mut stream.inbound
        {
            let end = Some(handled.handler.fail(error));
            let taken = std::mem::take(&mut handled.owed);
            self.on_step(id, Step { taken, end });
        }
    }

    /// Continues with the next message after a response has been queued.
    fn on_told(&mut self, id: u32) {
        if let Some(stream) = self.streams.get_mut(&id)
            && let Inbound::Handled(handled) = &mut stream.inbound
        {
            handled.busy = false;
            let step = handled.go_on(stream.ended);
            self.on_step(id, step);
        }
    }

    /// Queues a response. Returns it if the windows or the queue have no space for it.
    fn tell(&mut self, id: u32, answer: Result<P::Response, P::Error>) -> Option<Bytes> {
        let has_room = self.has_room();
        let stream = self.streams.get_mut(&id)?;
        let Inbound::Handled(handled) = &mut stream.inbound else {
            unreachable!("a stream that is handled is so to its end");
        };
        assert!(handled.busy, "an answer belongs to a question");
        let out = self.out.small();
        let start = out.len();
        frame::put_header(out, 0, frame::DATA, 0, id);
        let data = out.len();
        if let Err(trailers) = handled.handler.tell(answer, out) {
            out.truncate(start);
            let taken = std::mem::take(&mut handled.owed);
            let end = Some(trailers);
            self.on_step(id, Step { taken, end });
            return None;
        }
        let length = out.len() - data;
        let bytes = i64::try_from(length).expect("an answer is small");
        if !has_room || bytes > self.window.min(stream.window) || length > frame::FRAME_BYTES_MAX {
            let late = out.split_off(data).freeze();
            out.truncate(start);
            return Some(late);
        }
        frame::put_length(&mut out[start..], length);
        self.window -= bytes;
        stream.window -= bytes;
        self.spoke = true;
        self.wake_driver();
        self.on_told(id);
        None
    }
}

/// Delivers responses and errors to a stream.
struct HandledStreamSink<P: CallPlan> {
    shared: Shared<P>,
    stream: u32,
}

impl<P: CallPlan> fmt::Debug for HandledStreamSink<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Outlet({})", self.stream)
    }
}

impl<P: CallPlan> StreamCloser<P::Error> for HandledStreamSink<P> {
    fn end(&self, error: P::Error) {
        self.shared.lock().fail(self.stream, error);
    }
}

impl<P: CallPlan> ResponseSink<P::Response, P::Error> for HandledStreamSink<P> {
    fn on_response(&self, answer: Result<P::Response, P::Error>) {
        let late = self.shared.lock().tell(self.stream, answer);
        let Some(late) = late else { return };
        let (shared, stream) = (self.shared.clone(), self.stream);
        tokio::spawn(async move {
            // Fails if the stream has ended meanwhile.
            if send(&shared, stream, late, false).await.is_ok() {
                shared.lock().on_told(stream);
            }
        });
    }
}
