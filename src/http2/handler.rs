//! Fast path for streams of small messages, each of which has one response. Messages are read
//! directly from frames, and responses are written directly to the output queue, without a task, a
//! body or a channel. The handler limits the number of messages that are processed concurrently.
//!
//! Invariants: responses are sent in the order of their messages. No message starts while a
//! response waits for the client. Bytes of unprocessed messages are not credited to the client's
//! window, which therefore limits them.
//! Locks are taken in the order connection, then service. Responses are delivered with no other
//! lock held.

use std::{collections::VecDeque, fmt, sync::Arc};

use bytes::{Buf, Bytes, BytesMut};
use http::HeaderMap;

use super::{
    CallPlan, frame,
    responder::send,
    state::{ConnectionState, RequestSink, SharedConnection},
};
use crate::framing::{PREFIX_BYTES, UNCOMPRESSED, read_prefix};

/// Number of slots for responses that an idle stream keeps allocated.
const IDLE_SLOTS_MAX: usize = 4;

/// Response to one message, before its handler encodes it.
type MessageResult<P> = Result<<P as CallPlan>::Response, <P as CallPlan>::Error>;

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

    /// Returns true if a message may start although earlier ones are unanswered. `on_message` then
    /// receives it next.
    fn try_reserve(&mut self, _message: &[u8]) -> bool {
        false
    }

    /// Starts the call for a message. Its response is passed to `listener`. Returns trailers if the
    /// stream must end at once, without the responses to earlier messages.
    fn on_message(
        &mut self,
        message: &[u8],
        listener: &Arc<dyn ResponseSink<P::Response, P::Error>>,
    ) -> Result<(), HeaderMap>;

    /// Appends the response to the oldest unanswered message, with its gRPC prefix. Returns
    /// trailers if the stream must end.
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
    /// Sink of a message that starts while no other one is unanswered.
    sink: Arc<HandlerSink<P>>,
    /// Received bytes that are not yet processed.
    buffer: BytesMut,
    /// Number of bytes at the end of `buffer` that are not yet credited to the client's window.
    uncredited: usize,
    /// One slot for each unanswered message, oldest first, with its response once that has arrived.
    responses: VecDeque<Option<Box<MessageResult<P>>>>,
    /// Number of answered messages. Equals the number of the oldest unanswered one.
    answered: u64,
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
        let sink = Arc::new(HandlerSink {
            shared,
            stream,
            message: None,
        });
        handler.begin(Arc::clone(&sink) as Arc<dyn StreamCloser<P::Error>>);
        Self {
            handler,
            sink,
            buffer: BytesMut::new(),
            uncredited: 0,
            responses: VecDeque::new(),
            answered: 0,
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
        if !self.is_busy()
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
        let mut progress = self.process_buffer(ended);
        progress.credit += credit;
        progress
    }

    /// Starts as many buffered messages as the handler accepts. The end of the stream and invalid
    /// data take effect after the responses to all earlier messages.
    fn process_buffer(&mut self, ended: bool) -> HandlerProgress {
        let mut buffer = std::mem::take(&mut self.buffer);
        let end = loop {
            let length = match self.peek(&buffer) {
                BufferHead::Message(length) => length,
                BufferHead::Incomplete | BufferHead::Invalid if self.is_busy() => break None,
                BufferHead::Incomplete if !ended => break None,
                BufferHead::Incomplete | BufferHead::Invalid => {
                    break Some(self.handler.end(&buffer));
                }
            };
            let message = &buffer[PREFIX_BYTES..][..length];
            if self.is_sending || (self.is_busy() && !self.handler.try_reserve(message)) {
                break None;
            }
            if let Err(trailers) = self.on_message(message) {
                break Some(trailers);
            }
            buffer.advance(PREFIX_BYTES + length);
        };
        self.buffer = buffer;
        if end.is_some() {
            self.buffer.clear();
        }
        let uncredited = match self.is_busy() {
            true => self.uncredited.min(self.buffer.len()),
            false => 0, // Nothing is left to credit later.
        };
        HandlerProgress {
            credit: std::mem::replace(&mut self.uncredited, uncredited) - uncredited,
            end,
        }
    }

    fn on_message(&mut self, message: &[u8]) -> Result<(), HeaderMap> {
        let sink = match self.responses.len() {
            0 => Arc::clone(&self.sink),
            earlier => Arc::new(HandlerSink {
                shared: self.sink.shared.clone(),
                stream: self.sink.stream,
                message: Some(self.answered + earlier as u64),
            }),
        };
        let listener: Arc<dyn ResponseSink<P::Response, P::Error>> = sink;
        self.handler.on_message(message, &listener)?;
        self.responses.push_back(None);
        Ok(())
    }

    /// Removes the response to the oldest unanswered message if it has arrived.
    fn take_response(&mut self) -> Option<MessageResult<P>> {
        let response = self.responses.front_mut()?.take()?;
        self.remove_oldest_slot();
        Some(*response)
    }

    fn remove_oldest_slot(&mut self) {
        let slot = self.responses.pop_front();
        assert!(matches!(slot, Some(None)), "each message has one response");
        self.answered += 1;
        if self.responses.is_empty() {
            self.responses.shrink_to(IDLE_SLOTS_MAX);
        }
    }

    /// Returns true if a message is being processed or its response is being sent.
    fn is_busy(&self) -> bool {
        self.is_sending || !self.responses.is_empty()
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

    /// Returns the state of a stream with a handler, or `None` if the stream has ended.
    fn handler_stream(&mut self, id: u32) -> Option<&mut HandlerStream<P>> {
        match &mut self.streams.get_mut(&id)?.inbound {
            RequestSink::Handler(handled) => Some(handled),
            RequestSink::Unary(..) | RequestSink::Chunks(..) | RequestSink::Discard => None,
        }
    }

    /// Ends a stream because of an error of the service, also while messages are being processed.
    fn fail(&mut self, id: u32, error: P::Error) {
        if let Some(handled) = self.handler_stream(id) {
            handled.failure = Some(handled.handler.fail(error));
            let overflow = self.continue_stream(id);
            assert!(overflow.is_none(), "no response follows a failure");
        }
    }

    /// Stores a response until the earlier ones are queued, and continues the stream.
    fn store_response(
        &mut self,
        id: u32,
        message: Option<u64>,
        response: MessageResult<P>,
    ) -> Option<Bytes> {
        let handled = self.handler_stream(id)?;
        let position = message.map_or(0, |number| number - handled.answered);
        // Most responses are due at once, and need no allocation.
        if position == 0 && !handled.is_sending {
            handled.remove_oldest_slot();
            let overflow = self.queue_response(id, response);
            return overflow.or_else(|| self.continue_stream(id));
        }
        let slot = handled.responses.get_mut(position as usize);
        *slot.expect("each response has a pending message") = Some(Box::new(response));
        self.continue_stream(id)
    }

    /// Continues a stream after a task has sent a response.
    fn on_response_sent(&mut self, id: u32) -> Option<Bytes> {
        self.handler_stream(id)?.is_sending = false;
        self.continue_stream(id)
    }

    /// Continues with the failure, or with the responses that are due and then the next messages.
    /// Returns a response that a task must send.
    fn continue_stream(&mut self, id: u32) -> Option<Bytes> {
        let ended = self.streams.get(&id)?.ended;
        let progress = loop {
            let handled = self.handler_stream(id)?;
            if handled.is_sending {
                return None;
            }
            if let Some(trailers) = handled.failure.take() {
                let credit = std::mem::take(&mut handled.uncredited);
                let end = Some(trailers);
                break HandlerProgress { credit, end };
            }
            let Some(response) = handled.take_response() else {
                break handled.process_buffer(ended);
            };
            let overflow = self.queue_response(id, response);
            if overflow.is_some() {
                return overflow;
            }
        };
        self.apply_progress(id, progress);
        None
    }

    /// Queues a response. Returns it if the windows or the queue have no space for it.
    fn queue_response(&mut self, id: u32, response: MessageResult<P>) -> Option<Bytes> {
        let has_capacity = self.has_capacity();
        let stream = self.streams.get_mut(&id)?;
        let RequestSink::Handler(handled) = &mut stream.inbound else {
            unreachable!("a stream keeps its handler until it ends");
        };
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
        None
    }
}

/// Delivers responses and errors to a stream.
struct HandlerSink<P: CallPlan> {
    shared: SharedConnection<P>,
    stream: u32,
    /// Number of the message in its stream. `None` for the oldest unanswered one.
    message: Option<u64>,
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
        let (stream, message) = (self.stream, self.message);
        let overflow = self.shared.lock().store_response(stream, message, response);
        let Some(mut overflow) = overflow else { return };
        let shared = self.shared.clone();
        tokio::spawn(async move {
            // Fails if the stream has ended meanwhile.
            while send(&shared, stream, overflow, false).await.is_ok() {
                let next = shared.lock().on_response_sent(stream);
                let Some(next) = next else { break };
                overflow = next;
            }
        });
    }
}
