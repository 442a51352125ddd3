//! Processes the frames of a client and rejects invalid ones (RFC 9113 sections 5 and 6).

use std::{collections::VecDeque, sync::Arc};

use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, StatusCode};
use tonic::body::Body;

use super::{
    CallPlan, Rules, Serve,
    answering::StreamResponder,
    deferred::Backpressure,
    driver::Fatal,
    frame::{self, FrameHeader, Reason, setting},
    handler::HandledStream,
    hpack::{Decoder, Field, Fields, Name},
    inbound,
    ping_limit::{self, PingLimiter, Scene},
    request_header,
    service::Prepared,
    state::{Inbound, Shared, State, Stream},
    withdrawn::{self, RapidResetCounter},
};
use crate::{
    framing::{PLAIN, PREFIX_BYTES, read_prefix},
    limits,
};

/// Maximum size in bytes of a request on the fast path.
const GATHERED_BYTES_MAX: usize = 64 * 1024;
const PRIORITY_BYTES: usize = 5;
/// Maximum number of SETTINGS frames per read. Each may require an update of every stream.
const SETTINGS_MAX: u32 = 100;
/// Maximum size in bytes of a header block that is cached.
const KNOWN_BLOCK_BYTES_MAX: usize = 16 * 1024;
/// Reason sent to a client whose header block exceeds the limit.
const BLOCK_TOO_LONG: &[u8] = b"a header block is longer than 2 MiB";

/// An incomplete header block.
struct Block {
    stream: u32,
    ends: bool,
    bytes: Vec<u8>,
}

type Known<P> = Arc<Prepared<P>>;

/// Result of decoding a header block.
enum Asked<P> {
    /// A valid request, and the size in bytes of the headers that it shares with no other call.
    Request(Known<P>, usize),
    Malformed,
    TooLarge,
}

/// Processes the frames of one client.
pub(super) struct Reading<V: Serve> {
    service: V,
    rules: Rules,
    shared: Shared<V::Plan>,
    decoder: Decoder,
    police: PingLimiter,
    /// Number of preface bytes received.
    preface: usize,
    /// Whether the first frame has arrived, which must be SETTINGS.
    begun: bool,
    block: Option<Block>,
    /// Last header block and its decoded request. Valid until the HPACK table changes.
    last: Option<(Vec<u8>, Known<V::Plan>)>,
    /// Highest stream ID used by the client.
    highest: u32,
    /// Whether new streams are rejected.
    closing: bool,
    /// Number of SETTINGS frames in the current read.
    settings: u32,
    withdrawn: RapidResetCounter,
}

const fn fatal(reason: Reason) -> Fatal {
    Fatal(reason, b"")
}

const PROTOCOL: Fatal = fatal(Reason::Protocol);
const FRAME_SIZE: Fatal = fatal(Reason::FrameSize);
const FLOW_CONTROL: Fatal = fatal(Reason::FlowControl);

impl<V: Serve> Reading<V> {
    pub fn new(service: V, rules: Rules, shared: Shared<V::Plan>) -> Self {
        Self {
            service,
            police: PingLimiter::new(rules.ping_apart_min),
            rules,
            shared,
            decoder: Decoder::new(),
            preface: 0,
            begun: false,
            block: None,
            last: None,
            highest: 0,
            closing: false,
            settings: 0,
            withdrawn: RapidResetCounter::default(),
        }
    }

    /// Returns the highest stream ID that was processed.
    pub fn last_stream(&self) -> u32 {
        self.highest
    }

    /// Reports that the client was disconnected for this reason.
    pub fn tell_sent_away(&self, message: &[u8]) {
        self.service.on_sent_away(&String::from_utf8_lossy(message));
    }

    /// Rejects new streams from now on.
    pub fn reject_new_streams(&mut self) {
        self.closing = true;
    }

    /// Starts deferred calls. Returns true if more of them may start soon.
    pub fn begin_deferred(&self) -> bool {
        let mut state = self.shared.lock();
        while let Some((id, prepared)) = state.next_deferred() {
            let stream = state.streams.get_mut(&id).expect("it was deferred");
            match &stream.inbound {
                Inbound::Gathered(..) => self.on_gathered(&mut state, id, &prepared),
                Inbound::Pieces(..) | Inbound::Handled(_) | Inbound::Ignored => {
                    self.answer(stream, id, &prepared);
                    state.begun += 1;
                }
            }
        }
        state.backpressure() == Backpressure::Eased
    }

    /// Returns true if the server is stopping and all streams have ended.
    pub fn is_done(&self) -> bool {
        self.closing && self.shared.lock().streams.is_empty()
    }

    /// Processes received data. Returns the part that belongs to an incomplete frame.
    pub fn take<'a>(&mut self, mut bytes: &'a [u8]) -> Result<&'a [u8], Fatal> {
        self.settings = 0;
        self.withdrawn.on_read(self.highest);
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
            bytes = rest;
            self.on_frame(header, &frame[frame::HEADER_BYTES..])?;
        }
        Ok(bytes)
    }

    fn on_frame(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), Fatal> {
        if !std::mem::replace(&mut self.begun, true)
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
    fn verify_used_stream_id(&self, stream: u32) -> Result<(), Fatal> {
        match stream == 0 || stream.is_multiple_of(2) || stream > self.highest {
            true => Err(PROTOCOL),
            false => Ok(()),
        }
    }

    fn on_data(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), Fatal> {
        self.verify_used_stream_id(header.stream)?;
        let data = frame::unpadded(header, payload).ok_or(PROTOCOL)?;
        let shared = self.shared.clone();
        let mut guard = shared.lock();
        let state = &mut *guard;
        // Padding counts towards the window too.
        let bytes = payload.len();
        state.inbound_window -= bytes as i64;
        if state.inbound_window < 0 {
            return Err(FLOW_CONTROL);
        }
        let stream = match state.streams.get_mut(&header.stream) {
            Some(stream) if !stream.ended => stream,
            Some(_) | None => {
                if !state.accepts_late_frame(header.stream, header.has(frame::END_STREAM)) {
                    state.reset(header.stream, Reason::StreamClosed);
                }
                state.take(bytes);
                return Ok(());
            }
        };
        stream.inbound_window -= bytes as i64;
        let ends = header.has(frame::END_STREAM);
        let odd = if stream.inbound_window < 0 {
            Some(Reason::FlowControl)
        } else if !stream.counts(data.len(), ends) {
            Some(Reason::Protocol)
        } else {
            None
        };
        if let Some(reason) = odd {
            state.reset(header.stream, reason);
            state.take(bytes);
            return Ok(());
        }
        stream.ended = ends;
        let padding = bytes - data.len();
        match &mut stream.inbound {
            Inbound::Pieces(pieces, _) => {
                if !data.is_empty() {
                    pieces.push_back(Bytes::copy_from_slice(data));
                }
                stream.wake_reader();
            }
            Inbound::Ignored => state.credit_receive_windows(header.stream, data.len()),
            Inbound::Handled(handled) => {
                let step = handled.take(data, ends);
                state.on_step(header.stream, step);
            }
            Inbound::Gathered(prepared, gathered) => {
                gathered.extend_from_slice(data);
                if ends || gathered.len() > GATHERED_BYTES_MAX {
                    let prepared = Arc::clone(prepared);
                    self.on_gathered(state, header.stream, &prepared);
                } else {
                    // Credit the connection window at once. Otherwise, many incomplete calls could
                    // exhaust it and none of them could complete.
                    stream.prepaid += data.len();
                    state.take(data.len());
                }
            }
        }
        if padding > 0 {
            state.credit_receive_windows(header.stream, padding);
        }
        Ok(())
    }

    /// Starts a call that is complete or too large for the fast path.
    fn on_gathered(&self, state: &mut State<V::Plan>, id: u32, prepared: &Known<V::Plan>) {
        if !state.may_begin() {
            return state.defer(id, prepared);
        }
        let stream = state.streams.get_mut(&id).expect("it was gathered on it");
        if stream.deferred.is_some() {
            return; // The call is already deferred.
        }
        state.begun += 1;
        let Inbound::Gathered(_, gathered) = &mut stream.inbound else {
            unreachable!("only what is gathered comes here");
        };
        let whole = std::mem::take(gathered).freeze();
        if stream.ended
            && is_one_message(&whole)
            && let Some(plan) = &prepared.plan
            && let Ok(answer) = self.service.begin(plan, whole.slice(PREFIX_BYTES..))
        {
            let answering = StreamResponder::new(self.shared.clone(), id);
            let task = tokio::spawn(async move {
                let (reply, _held) = answer.await;
                answering.reply(reply).await;
            });
            stream.inbound = Inbound::Ignored;
            stream.is_short = true;
            stream.task = Some(task.abort_handle());
            let owed = stream.owed(whole.len());
            state.take(owed);
            return;
        }
        let pieces = match whole.is_empty() {
            true => VecDeque::new(),
            false => VecDeque::from([whole]),
        };
        stream.inbound = Inbound::Pieces(pieces, None);
        self.answer(stream, id, prepared);
    }

    /// Serves a request on the slow path.
    fn answer(&self, stream: &mut Stream<V::Plan>, id: u32, prepared: &Prepared<V::Plan>) {
        let body = Body::new(inbound::Body::new(self.shared.clone(), id));
        let method = prepared.header.method.clone();
        let response = Box::pin(self.service.answer(prepared.header.request(body)));
        let answering = StreamResponder::new(self.shared.clone(), id);
        let task = tokio::spawn(async move {
            let (response, _held) = response.await;
            answering.response(response, &method).await;
        });
        stream.task = Some(task.abort_handle());
    }

    fn on_headers(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), Fatal> {
        if header.stream == 0 || header.stream.is_multiple_of(2) {
            return Err(PROTOCOL);
        }
        let mut block = frame::unpadded(header, payload).ok_or(PROTOCOL)?;
        if header.has(frame::PRIORITIZED) {
            let (priority, rest) = block.split_at_checked(PRIORITY_BYTES).ok_or(FRAME_SIZE)?;
            if depends_on(priority) == header.stream {
                return Err(PROTOCOL);
            }
            block = rest;
        }
        let ends = header.has(frame::END_STREAM);
        if header.has(frame::END_HEADERS) {
            return self.on_block(header.stream, ends, block);
        }
        self.block = Some(Block {
            stream: header.stream,
            ends,
            bytes: block.to_vec(),
        });
        Ok(())
    }

    fn on_continuation(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), Fatal> {
        let mut block = self.block.take().ok_or(PROTOCOL)?;
        if block.bytes.len() + payload.len() > limits::HEADER_BLOCK_BYTES_MAX {
            return Err(Fatal(Reason::EnhanceYourCalm, BLOCK_TOO_LONG));
        }
        block.bytes.extend_from_slice(payload);
        if header.has(frame::END_HEADERS) {
            return self.on_block(block.stream, block.ends, &block.bytes);
        }
        // Without this check, empty frames could continue forever.
        if payload.is_empty() {
            return Err(fatal(Reason::EnhanceYourCalm));
        }
        self.block = Some(block);
        Ok(())
    }

    fn on_block(&mut self, id: u32, ends: bool, block: &[u8]) -> Result<(), Fatal> {
        let shared = self.shared.clone();
        if id <= self.highest {
            let fields = self.decode(block)?;
            return self.on_trailers(&mut shared.lock(), id, ends, &fields);
        }
        self.highest = id;
        let prepared = self.prepare(block)?;
        let mut state = shared.lock();
        if self.closing || state.streams.len() >= self.rules.streams_max as usize {
            state.reset(id, Reason::Refused);
            return Ok(());
        }
        match prepared {
            Asked::Request(prepared, own) => self.begin(&mut state, (id, ends), prepared, own),
            Asked::Malformed => state.reset(id, Reason::Protocol),
            Asked::TooLarge => {
                let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
                state.put_header(id, status, &HeaderMap::new(), true);
                if !ends {
                    state.reset(id, Reason::NoError);
                }
            }
        }
        Ok(())
    }

    fn begin(
        &self,
        state: &mut State<V::Plan>,
        (id, ends): (u32, bool),
        prepared: Known<V::Plan>,
        head_bytes: usize,
    ) {
        let length = prepared.header.length;
        if ends && length.is_some_and(|length| length > 0) {
            return state.reset(id, Reason::Protocol);
        }
        let plan = prepared.plan.as_ref().filter(|_| !ends);
        let inbound = match plan.map(|plan| self.service.stream_handler(plan)) {
            Some(Some(handler)) => {
                // Some clients wait for the response headers before they send a message.
                state.put_well_header(id);
                Inbound::Handled(HandledStream::new(handler, self.shared.clone(), id))
            }
            Some(None) => Inbound::Gathered(Arc::clone(&prepared), BytesMut::new()),
            None => Inbound::Pieces(VecDeque::new(), None),
        };
        let mut stream = Stream::new(inbound, state.stream_window, length);
        stream.ended = ends;
        stream.head_bytes = head_bytes;
        let begins = plan.is_none();
        let defers = begins && !state.may_begin();
        if begins && !defers {
            self.answer(&mut stream, id, &prepared);
            state.begun += 1;
        }
        state.streams.insert(id, stream);
        if defers {
            state.defer(id, &prepared);
        }
    }

    /// Decodes a header block, unless it equals the previous one.
    fn prepare(&mut self, block: &[u8]) -> Result<Asked<V::Plan>, Fatal> {
        if let Some((bytes, prepared)) = &self.last
            && bytes == block
        {
            return Ok(Asked::Request(Arc::clone(prepared), 0));
        }
        let fields = self.decode(block)?;
        if fields.over {
            return Ok(Asked::TooLarge);
        }
        let Ok(header) = request_header::RequestHeader::of(fields.list) else {
            return Ok(Asked::Malformed);
        };
        let plan = self.service.plan(&header);
        let prepared = Arc::new(Prepared { header, plan });
        if !fields.changed && block.len() <= KNOWN_BLOCK_BYTES_MAX {
            self.last = Some((block.to_vec(), Arc::clone(&prepared)));
        }
        Ok(Asked::Request(prepared, fields.bytes))
    }

    fn decode(&mut self, block: &[u8]) -> Result<Fields, Fatal> {
        let read = self.decoder.read(block, limits::HEADER_FIELDS_BYTES_MAX);
        let fields = read.map_err(|_| fatal(Reason::Compression))?;
        if fields.changed {
            self.last = None;
        }
        Ok(fields)
    }

    /// Processes trailers, which are a header block on an existing stream. They must not
    /// contain pseudo-headers.
    fn on_trailers(
        &self,
        state: &mut State<V::Plan>,
        id: u32,
        ends: bool,
        fields: &Fields,
    ) -> Result<(), Fatal> {
        let Some(stream) = state.streams.get_mut(&id) else {
            return match state.accepts_late_frame(id, ends) {
                true => Ok(()),
                false => Err(fatal(Reason::StreamClosed)),
            };
        };
        if stream.ended {
            state.reset(id, Reason::StreamClosed);
            return Ok(());
        }
        let is_regular = |field: &Field| matches!(field.name, Name::Header(_));
        if !ends || !fields.list.iter().all(is_regular) || !stream.counts(0, true) {
            state.reset(id, Reason::Protocol);
            return Ok(());
        }
        stream.ended = true;
        match &mut stream.inbound {
            Inbound::Gathered(prepared, _) => {
                let prepared = Arc::clone(prepared);
                self.on_gathered(state, id, &prepared);
            }
            Inbound::Handled(handled) => {
                let step = handled.take(&[], true);
                state.on_step(id, step);
            }
            Inbound::Pieces(..) | Inbound::Ignored => stream.wake_reader(),
        }
        Ok(())
    }

    fn on_priority(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), Fatal> {
        if header.stream == 0 {
            return Err(PROTOCOL);
        }
        let mut state = self.shared.lock();
        if payload.len() != PRIORITY_BYTES {
            state.reset(header.stream, Reason::FrameSize);
        } else if depends_on(payload) == header.stream {
            state.reset(header.stream, Reason::Protocol);
        }
        Ok(())
    }

    fn on_reset(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), Fatal> {
        self.verify_used_stream_id(header.stream)?;
        if payload.len() != 4 {
            return Err(FRAME_SIZE);
        }
        if self.withdrawn.is_too_many(header.stream) {
            return Err(Fatal(Reason::EnhanceYourCalm, withdrawn::MESSAGE));
        }
        let mut state = self.shared.lock();
        state.accepts_late_frame(header.stream, true);
        state.abandon(header.stream);
        Ok(())
    }

    fn on_settings(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), Fatal> {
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
            return Err(fatal(Reason::EnhanceYourCalm));
        }
        let mut state = self.shared.lock();
        let mut window = None;
        for mut setting in payload.chunks_exact(6) {
            let (name, value) = (setting.get_u16(), setting.get_u32());
            match name {
                setting::INITIAL_WINDOW_SIZE => window = Some(value),
                _ => set(&mut state, name, value)?,
            }
        }
        // Each change updates all streams, so only the last value is applied.
        if let Some(window) = window {
            set_window(&mut state, i64::from(window))?;
        }
        frame::put_settings_ack(state.out.small());
        Ok(())
    }

    fn on_ping(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), Fatal> {
        if header.stream != 0 {
            return Err(PROTOCOL);
        }
        let payload = <[u8; 8]>::try_from(payload).map_err(|_| FRAME_SIZE)?;
        if header.has(frame::ACK) {
            return Ok(());
        }
        let mut state = self.shared.lock();
        let scene = Scene {
            now: std::time::Instant::now(),
            spoke: std::mem::take(&mut state.spoke),
            busy: !state.streams.is_empty(),
        };
        if self.police.is_too_many(scene) {
            return Err(Fatal(Reason::EnhanceYourCalm, ping_limit::MESSAGE));
        }
        frame::put_ping(state.out.small(), frame::ACK, payload);
        Ok(())
    }

    fn on_window_update(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), Fatal> {
        let more = <[u8; 4]>::try_from(payload).map_err(|_| FRAME_SIZE)?;
        let more = i64::from(u32::from_be_bytes(more) & (u32::MAX >> 1));
        let mut state = self.shared.lock();
        if header.stream == 0 {
            state.window += more;
            if more == 0 {
                return Err(PROTOCOL);
            }
            if state.window > frame::WINDOW_MAX {
                return Err(FLOW_CONTROL);
            }
            // If the output queue is full, the streams would only wait again.
            if state.has_room() {
                state.wake_waiting();
            }
            return Ok(());
        }
        self.verify_used_stream_id(header.stream)?;
        let Some(stream) = state.streams.get_mut(&header.stream) else {
            return Ok(()); // The stream ended before the client received the notification.
        };
        stream.window += more;
        if more == 0 {
            state.reset(header.stream, Reason::Protocol);
        } else if stream.window > frame::WINDOW_MAX {
            state.reset(header.stream, Reason::FlowControl);
        } else {
            stream.wake_sender();
        }
        Ok(())
    }
}

/// Returns true if the bytes are exactly one uncompressed message.
fn is_one_message(bytes: &[u8]) -> bool {
    bytes
        .split_first_chunk()
        .is_some_and(|(prefix, message)| read_prefix(prefix) == (PLAIN, message.len()))
}

fn depends_on(priority: &[u8]) -> u32 {
    let [a, b, c, d, ..] = *priority else {
        return 0;
    };
    u32::from_be_bytes([a, b, c, d]) & (u32::MAX >> 1)
}

fn set<P: CallPlan>(state: &mut State<P>, name: u16, value: u32) -> Result<(), Fatal> {
    match name {
        setting::HEADER_TABLE_SIZE => state.encoder.on_table_size(value),
        setting::ENABLE_PUSH if value > 1 => return Err(PROTOCOL),
        setting::MAX_FRAME_SIZE => {
            let allowed = frame::FRAME_BYTES_MAX..1 << 24;
            if !allowed.contains(&(value as usize)) {
                return Err(PROTOCOL);
            }
            // Longer frames would delay the data of other streams.
            state.frame_max = (value as usize).min(4 * frame::FRAME_BYTES_MAX);
        }
        _ => {}
    }
    Ok(())
}

/// Sets the initial window of new streams and adjusts existing streams by the difference.
fn set_window<P: CallPlan>(state: &mut State<P>, window: i64) -> Result<(), Fatal> {
    if window > frame::WINDOW_MAX {
        return Err(FLOW_CONTROL);
    }
    let more = window - std::mem::replace(&mut state.stream_window, window);
    for stream in state.streams.values_mut() {
        stream.window += more;
        if stream.window > frame::WINDOW_MAX {
            return Err(FLOW_CONTROL);
        }
        stream.wake_sender();
    }
    Ok(())
}

impl<P: CallPlan> Stream<P> {
    /// Counts received body bytes. Returns false if they contradict the `content-length` header.
    fn counts(&mut self, bytes: usize, ends: bool) -> bool {
        let Some(left) = &mut self.length_left else {
            return true;
        };
        match left.checked_sub(bytes as u64) {
            Some(rest) => {
                *left = rest;
                !ends || rest == 0
            }
            None => false,
        }
    }
}
