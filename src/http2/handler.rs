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
    CallPlan, frame,
    responder::send,
    state::{ConnectionState, RequestSink, SharedConnection},
};
use crate::framing::{PREFIX_BYTES, UNCOMPRESSED, read_prefix};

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
    fn on_message(
        &mut self,
        message: &[u8],
        listener: &Arc<dyn ResponseSink<P::Response, P::Error>>,
    ) -> Result<(), HeaderMap>;

    /// Appends a response with its gRPC prefix. Returns trailers if the stream must end.
    fn encode_response(
        &mut self,
        response: Result<P::Response, P::Error>,
        out: &mut BytesMut,
    ) -> Result<(), HeaderMap>;

    /// Returns the trailers of a stream that ends after its last message. `rest` contains the bytes
    /// after that message if they are invalid.
    fn end(&mut self, rest: &[u8]) -> HeaderMap;
}

/// State of one such stream.
#[derive(Debug)]
pub(super) struct HandlerStream<P: CallPlan> {
    handler: Box<dyn StreamHandler<P>>,
    listener: Arc<dyn ResponseSink<P::Response, P::Error>>,
    /// Received bytes that are not yet processed.
    buffer: BytesMut,
    /// Number of bytes at the end of `buffer` that are not yet credited to the client's window.
    uncredited: usize,
    /// Whether a message is being processed.
    busy: bool,
    /// Whether a task sends its response in parts. Trailers would cut that message.
    is_sending: bool,
    /// Trailers of an error that has occurred meanwhile.
    failure: Option<HeaderMap>,
}

/// Result of processing received data.
#[derive(Default, Debug)]
pub(super) struct HandlerProgress {
    /// Number of bytes to credit to the client's window.
    credit: usize,
    /// Trailers, if the stream ends.
    end: Option<HeaderMap>,
}

/// Content at the start of a buffer.
enum BufferHead {
    /// A complete message with this many bytes after its prefix.
    Message(usize),
    /// An incomplete message.
    Incomplete,
    /// Invalid data.
    Invalid,
}

impl<P: CallPlan> HandlerStream<P> {
    pub fn new(
        mut handler: Box<dyn StreamHandler<P>>,
        shared: SharedConnection<P>,
        stream: u32,
    ) -> Self {
        let sink = Arc::new(HandlerSink { shared, stream });
        handler.begin(Arc::clone(&sink) as Arc<dyn StreamCloser<P::Error>>);
        Self {
            handler,
            listener: sink,
            buffer: BytesMut::new(),
            uncredited: 0,
            busy: false,
            is_sending: false,
            failure: None,
        }
    }

    /// Returns the number of received bytes that are not yet processed.
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Processes received data. `ended` is true for the last data of the stream.
    pub fn on_data(&mut self, mut data: &[u8], ended: bool) -> HandlerProgress {
        let mut credit = 0;
        // The data is usually exactly one message and none is waiting. It is then not copied.
        if !self.busy
            && self.buffer.is_empty()
            && let BufferHead::Message(length) = self.peek(data)
        {
            let (message, rest) = data.split_at(PREFIX_BYTES + length);
            if let Err(trailers) = self.on_message(&message[PREFIX_BYTES..]) {
                return HandlerProgress {
                    credit: data.len(),
                    end: Some(trailers),
                };
            }
            credit = message.len();
            data = rest;
        }
        self.buffer.extend_from_slice(data);
        self.uncredited += data.len();
        let mut progress = self.process_next(ended);
        progress.credit += credit;
        progress
    }

    /// Starts the next message if none is being processed.
    fn process_next(&mut self, ended: bool) -> HandlerProgress {
        if self.busy {
            return HandlerProgress::default();
        }
        let end = match self.peek(&self.buffer) {
            BufferHead::Message(length) => {
                let buffer = std::mem::take(&mut self.buffer);
                let result = self.on_message(&buffer[PREFIX_BYTES..][..length]);
                self.buffer = buffer;
                self.buffer.advance(PREFIX_BYTES + length);
                result.err()
            }
            BufferHead::Incomplete if !ended => None,
            BufferHead::Incomplete | BufferHead::Invalid => Some(self.handler.end(&self.buffer)),
        };
        if end.is_some() {
            self.buffer.clear();
        }
        let uncredited = match self.busy {
            true => self.uncredited.min(self.buffer.len()),
            false => 0, // Nothing is left to credit later.
        };
        HandlerProgress {
            credit: std::mem::replace(&mut self.uncredited, uncredited) - uncredited,
            end,
        }
    }

    fn on_message(&mut self, message: &[u8]) -> Result<(), HeaderMap> {
        self.handler.on_message(message, &self.listener)?;
        self.busy = true;
        Ok(())
    }

    fn peek(&self, bytes: &[u8]) -> BufferHead {
        let Some((prefix, message)) = bytes.split_first_chunk() else {
            return BufferHead::Incomplete;
        };
        let (flag, length) = read_prefix(prefix);
        if flag != UNCOMPRESSED || length > self.handler.bytes_max() {
            BufferHead::Invalid
        } else if message.len() < length {
            BufferHead::Incomplete
        } else {
            BufferHead::Message(length)
        }
    }
}

impl<P: CallPlan> ConnectionState<P> {
    /// Applies the result of processing received data.
    pub fn apply_progress(&mut self, id: u32, progress: HandlerProgress) {
        self.credit_stream_window(id, progress.credit);
        if let Some(trailers) = progress.end {
            self.put_trailers(id, &trailers);
            self.finish(id);
        }
    }

    /// Ends a stream because of an error of the service, also while a message is being processed.
    fn fail(&mut self, id: u32, error: P::Error) {
        if let Some(stream) = self.streams.get_mut(&id)
            && let RequestSink::Handler(handled) = &mut stream.inbound
        {
            handled.failure = Some(handled.handler.fail(error));
            if !handled.is_sending {
                self.continue_stream(id);
            }
        }
    }

    /// Continues after a response has been queued: with the next message, or with the failure.
    fn continue_stream(&mut self, id: u32) {
        if let Some(stream) = self.streams.get_mut(&id)
            && let RequestSink::Handler(handled) = &mut stream.inbound
        {
            (handled.busy, handled.is_sending) = (false, false);
            let progress = match handled.failure.take() {
                None => handled.process_next(stream.ended),
                end => HandlerProgress {
                    credit: std::mem::take(&mut handled.uncredited),
                    end,
                },
            };
            self.apply_progress(id, progress);
        }
    }

    /// Queues a response. Returns it if the windows or the queue have no space for it.
    fn queue_response(
        &mut self,
        id: u32,
        response: Result<P::Response, P::Error>,
    ) -> Option<Bytes> {
        let has_capacity = self.has_capacity();
        let stream = self.streams.get_mut(&id)?;
        let RequestSink::Handler(handled) = &mut stream.inbound else {
            unreachable!("a stream keeps its handler until it ends");
        };
        assert!(handled.busy, "response without a pending message");
        let out = self.out.frame_buffer();
        let start = out.len();
        frame::put_header(out, 0, frame::DATA, 0, id);
        let data = out.len();
        if let Err(trailers) = handled.handler.encode_response(response, out) {
            out.truncate(start);
            let credit = std::mem::take(&mut handled.uncredited);
            let end = Some(trailers);
            self.apply_progress(id, HandlerProgress { credit, end });
            return None;
        }
        let length = out.len() - data;
        let bytes = i64::try_from(length).expect("response length fits in i64");
        if !has_capacity
            || bytes > self.window.min(stream.window)
            || length > frame::FRAME_BYTES_MAX
        {
            let overflow = out.split_off(data).freeze();
            out.truncate(start);
            handled.is_sending = true;
            return Some(overflow);
        }
        frame::put_length(&mut out[start..], length);
        self.window -= bytes;
        stream.window -= bytes;
        self.sent_since_ping = true;
        self.wake_driver();
        self.continue_stream(id);
        None
    }
}

/// Delivers responses and errors to a stream.
struct HandlerSink<P: CallPlan> {
    shared: SharedConnection<P>,
    stream: u32,
}

impl<P: CallPlan> fmt::Debug for HandlerSink<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HandlerSink({})", self.stream)
    }
}

impl<P: CallPlan> StreamCloser<P::Error> for HandlerSink<P> {
    fn end(&self, error: P::Error) {
        self.shared.lock().fail(self.stream, error);
    }
}

impl<P: CallPlan> ResponseSink<P::Response, P::Error> for HandlerSink<P> {
    fn on_response(&self, response: Result<P::Response, P::Error>) {
        let overflow = self.shared.lock().queue_response(self.stream, response);
        let Some(overflow) = overflow else { return };
        let (shared, stream) = (self.shared.clone(), self.stream);
        tokio::spawn(async move {
            // Fails if the stream has ended meanwhile.
            if send(&shared, stream, overflow, false).await.is_ok() {
                shared.lock().continue_stream(stream);
            }
        });
    }
}
