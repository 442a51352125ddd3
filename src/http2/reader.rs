//! Processes the frames of a client and rejects invalid ones (RFC 9113 sections 5 and 6).

use std::{collections::VecDeque, sync::Arc};

use bytes::BytesMut;
use http::{HeaderMap, StatusCode};
use tokio::time::Instant;
use tonic::body::Body;

use super::{
    CallService, ConnectionConfig,
    deferred::Backpressure,
    driver::ConnectionError,
    frame::{self, ErrorCode, FrameHeader, setting, stream_dependency},
    handler::HandlerStream,
    hpack::{DecodedFields, Field, FieldName, HeaderDecoder},
    inbound,
    ping_limit::{self, PingContext, PingLimiter},
    rapid_reset::{self, RapidResetCounter},
    request_header,
    responder::StreamResponder,
    service::PreparedCall,
    settings::{apply_setting, set_window},
    shutdown,
    state::{ConnectionState, Http2Stream, RequestSink, SharedConnection},
};
use crate::{
    framing::{PREFIX_BYTES, is_one_message},
    limits,
    time_budget::{is_exceeded_by, poll_time},
};

/// Maximum size in bytes of a request on the fast path.
const UNARY_BYTES_MAX: usize = 64 * 1024;
// A request that has used up its window has either left the fast path or causes a window update.
const _: () = assert!(2 * UNARY_BYTES_MAX <= limits::STREAM_WINDOW_BYTES_MIN as usize);
/// Size in bytes below which a piece of unread data is extended by the next frame. A piece for each
/// small frame would take many times the memory of its data.
const PIECE_BYTES_MIN: usize = 1024;
const PRIORITY_BYTES: usize = 5;
/// Maximum number of SETTINGS frames per read. Each may require an update of every stream.
const SETTINGS_MAX: u32 = 100;
/// Maximum size in bytes of a header block that is cached.
const CACHED_BLOCK_BYTES_MAX: usize = 16 * 1024;
/// Reason sent to a client whose header block exceeds the limit.
const BLOCK_TOO_LONG: &[u8] = b"a header block is longer than 2 MiB";

/// An incomplete header block.
struct PartialBlock {
    stream: u32,
    end_stream: bool,
    bytes: Vec<u8>,
}

type SharedCall<P> = Arc<PreparedCall<P>>;

/// Result of decoding a header block.
enum DecodedBlock<P> {
    /// A valid request, and the size in bytes of the headers that it shares with no other call.
    Request(SharedCall<P>, usize),
    Malformed,
    TooLarge,
}

/// Processes the frames of one client.
pub(super) struct FrameReader<V: CallService> {
    pub service: V,
    config: ConnectionConfig,
    shared: SharedConnection<V::Plan>,
    decoder: HeaderDecoder,
    ping_limiter: PingLimiter,
    /// Number of preface bytes received.
    preface: usize,
    /// Whether the first frame has arrived, which must be SETTINGS.
    first_frame_seen: bool,
    block: Option<PartialBlock>,
    /// Last header block and its decoded request. Valid until the HPACK table changes.
    cached_block: Option<(Vec<u8>, SharedCall<V::Plan>)>,
    /// Highest stream ID used by the client.
    last_stream_id: u32,
    /// Whether new streams are rejected.
    closing: bool,
    /// Number of SETTINGS frames in the current read.
    settings: u32,
    rapid_resets: RapidResetCounter,
    /// Whether the previous frame may have taken long. Reading the clock for all would be slow.
    may_be_slow: bool,
    /// Whether the current read has unprocessed frames, because the time budget is used up.
    pub is_paused: bool,
}

const fn connection_error(reason: ErrorCode) -> ConnectionError {
    ConnectionError(reason, b"")
}

pub(super) const PROTOCOL: ConnectionError = connection_error(ErrorCode::Protocol);
const FRAME_SIZE: ConnectionError = connection_error(ErrorCode::FrameSize);
pub(super) const FLOW_CONTROL: ConnectionError = connection_error(ErrorCode::FlowControl);

impl<V: CallService> FrameReader<V> {
    pub fn new(service: V, config: ConnectionConfig, shared: SharedConnection<V::Plan>) -> Self {
        Self {
            service,
            ping_limiter: PingLimiter::new(config.ping_interval_min),
            config,
            shared,
            decoder: HeaderDecoder::new(),
            preface: 0,
            first_frame_seen: false,
            block: None,
            cached_block: None,
            last_stream_id: 0,
            closing: false,
            settings: 0,
            rapid_resets: RapidResetCounter::default(),
            may_be_slow: false,
            is_paused: false,
        }
    }

    /// Returns the highest stream ID that was processed.
    pub fn last_stream(&self) -> u32 {
        self.last_stream_id
    }

    /// Reports that the client was disconnected for this reason.
    pub fn report_disconnect(&self, message: &[u8]) {
        self.service
            .on_disconnect(&String::from_utf8_lossy(message));
    }

    /// Rejects new streams from now on.
    pub fn reject_new_streams(&mut self) {
        self.closing = true;
    }

    /// Starts deferred calls. Returns true if more of them may start soon.
    pub fn start_deferred(&self) -> bool {
        let mut state = self.shared.lock();
        while let Some((id, prepared)) = state.next_deferred() {
            let stream = state
                .streams
                .get_mut(&id)
                .expect("a deferred call has a stream");
            match &stream.inbound {
                RequestSink::Unary(..) => self.start_unary(&mut state, id, &prepared),
                RequestSink::Chunks(..) | RequestSink::Handler(_) | RequestSink::Discard => {
                    self.spawn_slow_path(&mut state, id, &prepared);
                }
            }
        }
        state.backpressure() == Backpressure::Resume
    }

    /// Returns the estimated memory of the incomplete and of the cached header block in bytes.
    pub fn memory_bytes(&self) -> usize {
        let cached = self.cached_block.as_ref();
        self.block.as_ref().map_or(0, |it| it.bytes.capacity())
            + cached.map_or(0, |(block, call)| block.len() + call.memory_bytes)
    }

    /// Frees these blocks, because no further frame is processed.
    pub fn release_blocks(&mut self) {
        (self.block, self.cached_block) = (None, None);
    }

    /// Returns true if the server is stopping and all streams have ended.
    pub fn is_done(&self) -> bool {
        self.closing && self.shared.lock().streams.is_empty()
    }

    /// Processes received data in a poll that has begun at `started`. Returns the unprocessed part.
    pub fn process<'a>(
        &mut self,
        mut bytes: &'a [u8],
        started: Instant,
    ) -> Result<&'a [u8], ConnectionError> {
        if !std::mem::take(&mut self.is_paused) {
            self.settings = 0;
            self.rapid_resets.on_read(self.last_stream_id);
        }
        let expected = &super::PREFACE[self.preface..];
        if !expected.is_empty() {
            let count = expected.len().min(bytes.len());
            if bytes[..count] != expected[..count] {
                return Err(PROTOCOL);
            }
            self.preface += count;
            bytes = &bytes[count..];
        }
        while let Some(header) = FrameHeader::read(bytes) {
            if header.length > frame::FRAME_BYTES_MAX {
                return Err(FRAME_SIZE);
            }
            let Some((frame, rest)) = bytes.split_at_checked(frame::HEADER_BYTES + header.length)
            else {
                break;
            };
            if std::mem::take(&mut self.may_be_slow) && is_exceeded_by(poll_time(started)) {
                self.is_paused = true;
                break;
            }
            bytes = rest;
            self.on_frame(header, &frame[frame::HEADER_BYTES..])?;
        }
        Ok(bytes)
    }

    fn on_frame(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), ConnectionError> {
        if !std::mem::replace(&mut self.first_frame_seen, true)
            && (header.kind != frame::SETTINGS || header.has(frame::ACK))
        {
            return Err(PROTOCOL);
        }
        if let Some(block) = &self.block
            && (header.kind != frame::CONTINUATION || header.stream != block.stream)
        {
            return Err(PROTOCOL);
        }
        match header.kind {
            frame::DATA => self.on_data(header, payload),
            frame::HEADERS => self.on_headers(header, payload),
            frame::CONTINUATION => self.on_continuation(header, payload),
            frame::PRIORITY => self.on_priority(header, payload),
            frame::RST_STREAM => self.on_reset(header, payload),
            frame::SETTINGS => self.on_settings(header, payload),
            frame::PING => self.on_ping(header, payload),
            frame::WINDOW_UPDATE => self.on_window_update(header, payload),
            frame::GOAWAY if header.stream != 0 => Err(PROTOCOL),
            frame::GOAWAY if payload.len() < 8 => Err(FRAME_SIZE),
            frame::PUSH_PROMISE => Err(PROTOCOL),
            // Calls of a client that sends GOAWAY are still completed. Unknown frame types are
            // ignored.
            _ => Ok(()),
        }
    }

    /// Returns an error unless the client has used this stream ID before.
    fn verify_used_stream_id(&self, stream: u32) -> Result<(), ConnectionError> {
        match stream == 0 || stream.is_multiple_of(2) || stream > self.last_stream_id {
            true => Err(PROTOCOL),
            false => Ok(()),
        }
    }

    fn on_data(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), ConnectionError> {
        self.verify_used_stream_id(header.stream)?;
        let data = frame::unpadded(header, payload).ok_or(PROTOCOL)?;
        let shared = self.shared.clone();
        let mut guard = shared.lock();
        let state = &mut *guard;
        // Padding counts towards the window too.
        let bytes = payload.len();
        state.credit_connection_window(bytes);
        let stream = match state.streams.get_mut(&header.stream) {
            Some(stream) if !stream.ended => stream,
            Some(_) | None => {
                if !state.accepts_late_frame(header.stream, header.has(frame::END_STREAM)) {
                    state.reset(header.stream, ErrorCode::StreamClosed);
                }
                return Ok(());
            }
        };
        stream.inbound_window -= bytes as i64;
        stream.unread_bytes += bytes;
        state.unread_bytes += bytes;
        let end_stream = header.has(frame::END_STREAM);
        let violation = if stream.inbound_window < 0 {
            Some(ErrorCode::FlowControl)
        } else if !stream.count_body_bytes(data.len(), end_stream) {
            Some(ErrorCode::Protocol)
        } else if state.unread_bytes > limits::CLIENT_REQUEST_BYTES_MAX
            && stream.unread_bytes > limits::SMALL_REQUEST_BYTES
        {
            Some(ErrorCode::EnhanceYourCalm)
        } else {
            None
        };
        if let Some(reason) = violation {
            state.reset(header.stream, reason);
            return Ok(());
        }
        stream.ended = end_stream;
        match &mut stream.inbound {
            RequestSink::Chunks(pieces, _) => {
                match pieces.back_mut() {
                    Some(last) if last.len() < PIECE_BYTES_MIN => last.extend_from_slice(data),
                    Some(_) | None => pieces.extend((!data.is_empty()).then(|| data.into())),
                }
                stream.wake_reader();
            }
            RequestSink::Discard => state.credit_stream_window(header.stream, data.len()),
            RequestSink::Handler(handled) => {
                let buffered = handled.buffered_bytes() + data.len();
                stream.memory.on_buffered(&mut state.stream_bytes, buffered);
                let progress = handled.on_data(data, end_stream);
                state.apply_progress(header.stream, progress);
            }
            RequestSink::Unary(prepared, buffer) => {
                buffer.extend_from_slice(data);
                if end_stream || buffer.len() > UNARY_BYTES_MAX {
                    let prepared = Arc::clone(prepared);
                    self.start_unary(state, header.stream, &prepared);
                }
            }
        }
        if bytes > data.len() {
            state.credit_stream_window(header.stream, bytes - data.len());
        }
        Ok(())
    }

    /// Starts a call that is complete or too large for the fast path.
    fn start_unary(
        &self,
        state: &mut ConnectionState<V::Plan>,
        id: u32,
        prepared: &SharedCall<V::Plan>,
    ) {
        if !state.can_start_call() {
            return state.defer(id, prepared);
        }
        let stream = state.streams.get_mut(&id).expect("the stream is open");
        if stream.deferred.is_some() {
            return; // The call is already deferred.
        }
        let RequestSink::Unary(_, buffer) = &mut stream.inbound else {
            unreachable!("the stream buffers a unary request");
        };
        let body = std::mem::take(buffer).freeze();
        if stream.ended
            && is_one_message(&body)
            && let Some(plan) = &prepared.plan
            && let Ok(response) = self.service.begin(plan, body.slice(PREFIX_BYTES..))
        {
            let responder = StreamResponder::new(self.shared.clone(), id);
            let task = tokio::spawn(async move {
                let (reply, _permit) = response.await;
                responder.reply(reply).await;
            });
            stream.inbound = RequestSink::Discard;
            stream.is_fast_path = true;
            (stream.memory).on_fast_path(&mut state.stream_bytes, prepared);
            stream.task = Some(task.abort_handle());
            stream.unread_bytes -= body.len();
            state.unread_bytes -= body.len();
            return state.on_call_started();
        }
        let pieces = match body.is_empty() {
            true => VecDeque::new(),
            false => VecDeque::from([body.into()]),
        };
        stream.inbound = RequestSink::Chunks(pieces, None);
        self.spawn_slow_path(state, id, prepared);
    }

    /// Serves a request on the slow path.
    fn spawn_slow_path(
        &self,
        state: &mut ConnectionState<V::Plan>,
        id: u32,
        prepared: &PreparedCall<V::Plan>,
    ) {
        state.on_call_started();
        let stream = state.streams.get_mut(&id).expect("the stream is open");
        (stream.memory).on_slow_path(&mut state.stream_bytes, prepared);
        let body = Body::new(inbound::RequestBody::new(self.shared.clone(), id));
        let method = prepared.header.method.clone();
        let response = Box::pin(self.service.respond(prepared.header.request(body)));
        let responder = StreamResponder::new(self.shared.clone(), id);
        let task = tokio::spawn(crate::throttle(Box::pin(async move {
            let (response, _permit) = response.await;
            responder.response(response, &method).await;
        })));
        stream.task = Some(task.abort_handle());
    }

    fn on_headers(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), ConnectionError> {
        if header.stream == 0 || header.stream.is_multiple_of(2) {
            return Err(PROTOCOL);
        }
        let mut block = frame::unpadded(header, payload).ok_or(PROTOCOL)?;
        if header.has(frame::PRIORITIZED) {
            let (priority, rest) = block.split_at_checked(PRIORITY_BYTES).ok_or(FRAME_SIZE)?;
            if stream_dependency(priority) == header.stream {
                return Err(PROTOCOL);
            }
            block = rest;
        }
        let end_stream = header.has(frame::END_STREAM);
        if header.has(frame::END_HEADERS) {
            return self.on_block(header.stream, end_stream, block);
        }
        self.block = Some(PartialBlock {
            stream: header.stream,
            end_stream,
            bytes: block.to_vec(),
        });
        Ok(())
    }

    fn on_continuation(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
    ) -> Result<(), ConnectionError> {
        let mut block = self.block.take().ok_or(PROTOCOL)?;
        if block.bytes.len() + payload.len() > limits::HEADER_BLOCK_BYTES_MAX {
            return Err(ConnectionError(ErrorCode::EnhanceYourCalm, BLOCK_TOO_LONG));
        }
        block.bytes.extend_from_slice(payload);
        if header.has(frame::END_HEADERS) {
            return self.on_block(block.stream, block.end_stream, &block.bytes);
        }
        // Without this check, empty frames could continue forever.
        if payload.is_empty() {
            return Err(connection_error(ErrorCode::EnhanceYourCalm));
        }
        self.block = Some(block);
        Ok(())
    }

    fn on_block(&mut self, id: u32, end_stream: bool, block: &[u8]) -> Result<(), ConnectionError> {
        let shared = self.shared.clone();
        if id <= self.last_stream_id {
            let fields = self.decode(block)?;
            return self.on_trailers(&mut shared.lock(), id, end_stream, &fields);
        }
        self.last_stream_id = id;
        self.rapid_resets.on_call();
        let prepared = self.prepare(block)?;
        let mut state = shared.lock();
        if self.closing || state.streams.len() >= self.config.streams_max as usize {
            state.reset(id, ErrorCode::Refused);
            return Ok(());
        }
        match prepared {
            DecodedBlock::Request(prepared, header_bytes) => {
                self.open_stream(&mut state, (id, end_stream), prepared, header_bytes)
            }
            DecodedBlock::Malformed => state.reset(id, ErrorCode::Protocol),
            DecodedBlock::TooLarge => {
                let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
                state.put_header(id, status, &HeaderMap::new(), true);
                if !end_stream {
                    state.reset(id, ErrorCode::NoError);
                }
            }
        }
        Ok(())
    }

    fn open_stream(
        &self,
        state: &mut ConnectionState<V::Plan>,
        (id, end_stream): (u32, bool),
        prepared: SharedCall<V::Plan>,
        header_bytes: usize,
    ) {
        let length = prepared.header.length;
        if end_stream && length.is_some_and(|length| length > 0) {
            return state.reset(id, ErrorCode::Protocol);
        }
        let plan = prepared.plan.as_ref().filter(|_| !end_stream);
        let inbound = match plan.map(|plan| self.service.stream_handler(plan)) {
            Some(Some(handler)) => {
                // Some clients wait for the response headers before they send a message.
                state.put_ok_header(id);
                RequestSink::Handler(HandlerStream::new(handler, self.shared.clone(), id))
            }
            Some(None) => RequestSink::Unary(Arc::clone(&prepared), BytesMut::new()),
            None => RequestSink::Chunks(VecDeque::new(), None),
        };
        let mut stream = Http2Stream::new(inbound, state.stream_window, length);
        stream.ended = end_stream;
        stream.header_bytes = header_bytes;
        let total = &mut state.stream_bytes;
        match stream.inbound {
            RequestSink::Handler(_) => stream.memory.on_fast_path(total, &prepared),
            _ => stream.memory.on_open(total, &prepared),
        }
        state.streams.insert(id, Box::new(stream));
        if plan.is_some() {
            return;
        }
        if state.can_start_call() || self.service.is_urgent(&prepared.header) {
            self.spawn_slow_path(state, id, &prepared);
        } else {
            state.defer(id, &prepared);
        }
    }

    /// Decodes a header block, unless it equals the previous one.
    fn prepare(&mut self, block: &[u8]) -> Result<DecodedBlock<V::Plan>, ConnectionError> {
        if let Some((bytes, prepared)) = &self.cached_block
            && bytes == block
        {
            return Ok(DecodedBlock::Request(Arc::clone(prepared), 0));
        }
        let fields = self.decode(block)?;
        if fields.truncated {
            return Ok(DecodedBlock::TooLarge);
        }
        let memory_bytes = fields.bytes + fields.list.len() * limits::HEADER_FIELD_BYTES;
        let Ok(header) = request_header::RequestHeader::from_fields(fields.list) else {
            return Ok(DecodedBlock::Malformed);
        };
        let plan = self.service.plan(&header);
        let prepared = Arc::new(PreparedCall {
            header,
            plan,
            memory_bytes,
        });
        if !fields.changed && block.len() <= CACHED_BLOCK_BYTES_MAX {
            self.cached_block = Some((block.to_vec(), Arc::clone(&prepared)));
        }
        Ok(DecodedBlock::Request(prepared, fields.bytes))
    }

    fn decode(&mut self, block: &[u8]) -> Result<DecodedFields, ConnectionError> {
        self.may_be_slow = true;
        let read = self.decoder.read(block, limits::HEADER_FIELDS_BYTES_MAX);
        let fields = read.map_err(|_| connection_error(ErrorCode::Compression))?;
        if fields.changed {
            self.cached_block = None;
        }
        Ok(fields)
    }

    /// Processes trailers, which are a header block on an existing stream. They must not
    /// contain pseudo-headers.
    fn on_trailers(
        &self,
        state: &mut ConnectionState<V::Plan>,
        id: u32,
        end_stream: bool,
        fields: &DecodedFields,
    ) -> Result<(), ConnectionError> {
        let Some(stream) = state.streams.get_mut(&id) else {
            return match state.accepts_late_frame(id, end_stream) {
                true => Ok(()),
                false => Err(connection_error(ErrorCode::StreamClosed)),
            };
        };
        if stream.ended {
            state.reset(id, ErrorCode::StreamClosed);
            return Ok(());
        }
        let is_regular = |field: &Field| matches!(field.name, FieldName::Header(_));
        if !end_stream || !fields.list.iter().all(is_regular) || !stream.count_body_bytes(0, true) {
            state.reset(id, ErrorCode::Protocol);
            return Ok(());
        }
        stream.ended = true;
        match &mut stream.inbound {
            RequestSink::Unary(prepared, _) => {
                let prepared = Arc::clone(prepared);
                self.start_unary(state, id, &prepared);
            }
            RequestSink::Handler(handled) => {
                let progress = handled.on_data(&[], true);
                state.apply_progress(id, progress);
            }
            RequestSink::Chunks(..) | RequestSink::Discard => stream.wake_reader(),
        }
        Ok(())
    }

    fn on_priority(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), ConnectionError> {
        if header.stream == 0 {
            return Err(PROTOCOL);
        }
        let mut state = self.shared.lock();
        if payload.len() != PRIORITY_BYTES {
            state.reset(header.stream, ErrorCode::FrameSize);
        } else if stream_dependency(payload) == header.stream {
            state.reset(header.stream, ErrorCode::Protocol);
        }
        Ok(())
    }

    /// Ends a stream. Ignores an idle one like grpc-go, and unlike RFC 9113: gRPC's C core, Envoy
    /// and `h2` may reset a call that is cancelled before its headers are written.
    fn on_reset(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), ConnectionError> {
        if header.stream.is_multiple_of(2) {
            return Err(PROTOCOL);
        }
        if payload.len() != 4 {
            return Err(FRAME_SIZE);
        }
        if header.stream <= self.last_stream_id && self.rapid_resets.exceeds_limit(header.stream) {
            let text = rapid_reset::GOAWAY_TEXT;
            return Err(ConnectionError(ErrorCode::EnhanceYourCalm, text));
        }
        let mut state = self.shared.lock();
        state.accepts_late_frame(header.stream, true);
        state.abandon(header.stream);
        Ok(())
    }

    fn on_settings(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), ConnectionError> {
        if header.stream != 0 {
            return Err(PROTOCOL);
        }
        if header.has(frame::ACK) {
            return if payload.is_empty() {
                Ok(())
            } else {
                Err(FRAME_SIZE)
            };
        }
        if !payload.len().is_multiple_of(6) {
            return Err(FRAME_SIZE);
        }
        self.settings += 1;
        if self.settings > SETTINGS_MAX {
            return Err(connection_error(ErrorCode::EnhanceYourCalm));
        }
        let mut state = self.shared.lock();
        let mut window = None;
        for &[high, low, value @ ..] in payload.as_chunks::<6>().0 {
            let (name, value) = (u16::from_be_bytes([high, low]), u32::from_be_bytes(value));
            match name {
                setting::INITIAL_WINDOW_SIZE => window = Some(value),
                _ => apply_setting(&mut state, name, value)?,
            }
        }
        // Each change updates all streams, so only the last value is applied.
        if let Some(window) = window {
            self.may_be_slow = true;
            set_window(&mut state, i64::from(window))?;
        }
        frame::put_settings_ack(state.out.frame_buffer());
        Ok(())
    }

    fn on_ping(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), ConnectionError> {
        if header.stream != 0 {
            return Err(PROTOCOL);
        }
        let payload = <[u8; 8]>::try_from(payload).map_err(|_| FRAME_SIZE)?;
        if header.has(frame::ACK) {
            self.shared.lock().stop_acknowledged |= payload == shutdown::PING_PAYLOAD;
            return Ok(());
        }
        let mut state = self.shared.lock();
        let context = PingContext {
            now: Instant::now(),
            sent_since_ping: std::mem::take(&mut state.sent_since_ping),
            busy: !state.streams.is_empty(),
        };
        if self.service.limits_pings() && self.ping_limiter.exceeds_limit(context) {
            return Err(ConnectionError(
                ErrorCode::EnhanceYourCalm,
                ping_limit::GOAWAY_TEXT,
            ));
        }
        frame::put_ping(state.out.frame_buffer(), frame::ACK, payload);
        Ok(())
    }

    fn on_window_update(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
    ) -> Result<(), ConnectionError> {
        let increment = <[u8; 4]>::try_from(payload).map_err(|_| FRAME_SIZE)?;
        let increment = i64::from(u32::from_be_bytes(increment) & (u32::MAX >> 1));
        let mut state = self.shared.lock();
        if header.stream == 0 {
            state.window += increment;
            if increment == 0 {
                return Err(PROTOCOL);
            }
            if state.window > frame::WINDOW_MAX {
                return Err(FLOW_CONTROL);
            }
            // If the output queue is full, the streams would only wait again.
            if state.has_capacity() {
                state.wake_waiting();
            }
            return Ok(());
        }
        self.verify_used_stream_id(header.stream)?;
        let Some(stream) = state.streams.get_mut(&header.stream) else {
            return Ok(()); // The stream ended before the client received the notification.
        };
        stream.window += increment;
        if increment == 0 {
            state.reset(header.stream, ErrorCode::Protocol);
        } else if stream.window > frame::WINDOW_MAX {
            state.reset(header.stream, ErrorCode::FlowControl);
        } else {
            stream.wake_sender();
        }
        Ok(())
    }
}
