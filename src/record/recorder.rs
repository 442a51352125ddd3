//! Matches events with effects, and writes one line for each completed call and watch response.
//!
//! Invariants: lines are written in order of completion, and each call exactly once. Recorded times
//! never decrease.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    io::{self, Write},
};

use fated_checker::history::{self as h, Meta, Time};
use fated_core::kernel::{
    ApiError, CallId, Credentials, Effect, Event, Request, Response, StreamId, StreamItem,
    StreamRequest,
};
use fated_proto::etcdserverpb::{WatchRequest, watch_request::RequestUnion};

use crate::{clients::ClientNumbers, convert, outcome};

/// Writes the KV, lease and watch traffic of named endpoints as a history.
///
/// Pass each event before the endpoint processes it, and each effect before the client receives it.
/// Times are nanoseconds of one clock for all endpoints. The first write error ends the output, and
/// [`flush`](Self::flush) and [`finish`](Self::finish) return it. Use a buffered writer.
pub struct Recorder<W> {
    output: W,
    write_error: Option<io::Error>,
    /// Reason for the first omission of a line that the format cannot express.
    format_error: Option<String>,
    endpoints: BTreeMap<String, RecordedEndpoint>,
    clients: ClientNumbers,
    operations: u64,
    streams: u64,
    now: Time,
}

/// Open calls and streams of one endpoint.
#[derive(Default)]
struct RecordedEndpoint {
    calls: BTreeMap<CallId, RecordedCall>,
    streams: BTreeMap<StreamId, RecordedStream>,
}

struct RecordedCall {
    /// Operation with the outcome that it has if no reply follows.
    operation: h::Operation,
    /// Whether the call reads a chunk of a RangeStream other than the first.
    is_later_chunk: bool,
}

struct RecordedStream {
    client: u64,
    number: u64,
    /// Create requests without a reply. Members reply in order, so this also matches watches whose
    /// ids they assign.
    creates: VecDeque<(Time, h::WatchRequest)>,
}

impl<W: Write> Recorder<W> {
    /// Starts a history with the state of the cluster before the first recorded call.
    pub fn new(mut output: W, meta: Meta) -> io::Result<Self> {
        h::Writer::new(&mut output).write(&h::Record::Meta(meta))?;
        Ok(Self {
            output,
            write_error: None,
            format_error: None,
            endpoints: BTreeMap::new(),
            clients: ClientNumbers::default(),
            operations: 0,
            streams: 0,
            now: 0,
        })
    }

    /// Records an input of an endpoint. A cancelled call is written with an unknown outcome.
    pub fn on_event(&mut self, endpoint: &str, time: Time, event: &Event) {
        self.now = self.now.max(time);
        match event {
            Event::Call {
                call,
                credentials,
                request,
            } => self.on_call(endpoint, *call, credentials, request),
            Event::Cancel { call } => {
                if let Some(open) = self.endpoint(endpoint).calls.remove(call) {
                    self.complete(open.operation);
                }
            }
            Event::StreamOpened {
                stream,
                credentials,
            } => {
                self.streams += 1;
                let open = RecordedStream {
                    client: self.clients.client(credentials.origin.as_ref()),
                    number: self.streams,
                    creates: VecDeque::new(),
                };
                self.endpoint(endpoint).streams.insert(*stream, open);
            }
            Event::StreamItem {
                stream,
                item: StreamRequest::Watch(request),
            } => self.on_watch_request(endpoint, *stream, request),
            Event::StreamClosed { stream } => self.close_stream(endpoint, *stream),
            Event::StreamCredit { .. }
            | Event::LeaderRequired { .. }
            | Event::LinkUp { .. }
            | Event::Frame { .. }
            | Event::LinkDown { .. }
            | Event::DiskDone { .. }
            | Event::Signal(_) => {}
        }
    }

    /// Records an output of an endpoint. Ignores effects for calls and streams that have ended.
    pub fn on_effect(&mut self, endpoint: &str, time: Time, effect: &Effect) {
        self.now = self.now.max(time);
        match effect {
            Effect::Reply { call, result } => self.on_reply(endpoint, *call, result),
            Effect::Stream { stream, item } => self.on_stream_item(endpoint, *stream, item),
            Effect::Halt(_) => self.on_endpoint_lost(endpoint, time),
            Effect::Disk { .. } | Effect::Link(_) | Effect::Log(_) | Effect::Ready => {}
        }
    }

    /// Records a certain failure with any error, for a call that never reached a member.
    pub fn on_undelivered(&mut self, endpoint: &str, time: Time, call: CallId, error: ApiError) {
        self.now = self.now.max(time);
        if let Some(mut open) = self.endpoint(endpoint).calls.remove(&call) {
            open.operation.outcome = outcome::failure(error);
            self.complete(open.operation);
        }
    }

    /// Writes the open calls of an endpoint with unknown outcomes and closes its streams. The
    /// endpoint may then reuse their ids.
    pub fn on_endpoint_lost(&mut self, endpoint: &str, time: Time) {
        self.now = self.now.max(time);
        let lost = self.endpoints.remove(endpoint).unwrap_or_default();
        for open in lost.calls.into_values() {
            self.complete(open.operation);
        }
        for open in lost.streams.into_values() {
            self.write(&open.record(endpoint, self.now, h::WatchItem::Closed));
        }
    }

    /// Flushes the output. Returns the first write error since the start.
    pub fn flush(&mut self) -> io::Result<()> {
        if self.write_error.is_none() {
            self.write_error = self.output.flush().err();
        }
        match &self.write_error {
            Some(error) => Err(io::Error::new(error.kind(), error.to_string())),
            None => Ok(()),
        }
    }

    /// Treats all endpoints as lost, and returns the flushed output. Returns an error if any line
    /// is missing from the history.
    pub fn finish(mut self) -> io::Result<W> {
        while let Some(endpoint) = self.endpoints.keys().next().cloned() {
            self.on_endpoint_lost(&endpoint, self.now);
        }
        self.flush()?;
        match self.format_error {
            Some(reason) => Err(io::Error::other(format!("a call was omitted: {reason}"))),
            None => Ok(self.output),
        }
    }

    /// Returns the id that an open call has in the history. Returns `None` after its completion,
    /// and for calls that are not recorded.
    pub fn operation_id(&self, endpoint: &str, call: CallId) -> Option<u64> {
        let open = self.endpoints.get(endpoint)?.calls.get(&call)?;
        Some(open.operation.id)
    }

    /// Returns the number that an open watch stream has in the history.
    pub fn stream_number(&self, endpoint: &str, stream: StreamId) -> Option<u64> {
        Some(self.endpoints.get(endpoint)?.streams.get(&stream)?.number)
    }

    /// Returns the `client` that the calls with this origin have in the history.
    pub fn client_number(&self, origin: &str) -> Option<u64> {
        self.clients.find(origin)
    }

    /// Returns the number of recorded calls, including open ones.
    pub fn operations(&self) -> u64 {
        self.operations
    }

    fn on_call(
        &mut self,
        endpoint: &str,
        call: CallId,
        credentials: &Credentials,
        request: &Request,
    ) {
        let Some(converted) = convert::request(request) else {
            return;
        };
        self.operations += 1;
        let client = self.clients.client(credentials.origin.as_ref());
        let mut operation = h::Operation {
            id: self.operations,
            client,
            process: self.clients.acquire_process(client),
            call: self.now,
            ret: None,
            endpoint: endpoint.to_owned(),
            request: converted,
            outcome: h::Outcome::Unknown,
        };
        if let Request::Invalid(error, _) = request {
            operation.outcome = outcome::failure(*error);
        }
        let is_later_chunk = matches!(request, Request::RangeChunk(chunk) if chunk.after.is_some());
        let open = RecordedCall {
            operation,
            is_later_chunk,
        };
        if let Some(replaced) = self.endpoint(endpoint).calls.insert(call, open) {
            self.complete(replaced.operation);
        }
    }

    fn on_reply(&mut self, endpoint: &str, call: CallId, result: &Result<Response, ApiError>) {
        let Some(open) = self.endpoint(endpoint).calls.remove(&call) else {
            return;
        };
        let mut operation = open.operation;
        operation.outcome = match result {
            Ok(response) => convert::response(response).map_or(h::Outcome::Unknown, h::Outcome::Ok),
            Err(error) if operation.outcome != h::Outcome::Unknown => outcome::failure(*error),
            Err(error) => outcome::from_error(&operation.request, *error),
        };
        if let Ok(Response::RangeChunk(chunk)) = result
            && (open.is_later_chunk || !chunk.last)
            && let h::Request::Range(request) = &mut operation.request
            && let h::Outcome::Ok(response) = &mut operation.outcome
            && let h::Reply::Range(reply) = &mut response.reply
        {
            convert::narrow_chunk(request, reply);
        }
        self.complete(operation);
    }

    fn complete(&mut self, mut operation: h::Operation) {
        operation.ret = (operation.outcome != h::Outcome::Unknown).then_some(self.now);
        self.clients
            .release_process(operation.client, operation.process);
        self.write(&h::Record::Op(operation));
    }

    fn on_watch_request(&mut self, endpoint: &str, stream: StreamId, request: &WatchRequest) {
        let now = self.now;
        if let Some(RequestUnion::CreateRequest(create)) = &request.request_union
            && let Some(open) = self.endpoint(endpoint).streams.get_mut(&stream)
        {
            open.creates
                .push_back((now, convert::watch_request(create)));
        }
    }

    fn on_stream_item(&mut self, endpoint: &str, stream: StreamId, item: &StreamItem) {
        let response = match item {
            StreamItem::Watch { response, .. } => response,
            StreamItem::Shared { .. } => {
                return self.on_stream_item(endpoint, stream, &item.clone().single());
            }
            StreamItem::End(_) => return self.close_stream(endpoint, stream),
        };
        let now = self.now;
        let Some(open) = self.endpoint(endpoint).streams.get_mut(&stream) else {
            return;
        };
        let create = response.created.then(|| open.creates.pop_front()).flatten();
        let create = create.as_ref().map(|(call, request)| (*call, request));
        let record = open.record(endpoint, now, convert::watch_item(response, create));
        self.write(&record);
    }

    fn close_stream(&mut self, endpoint: &str, stream: StreamId) {
        if let Some(open) = self.endpoint(endpoint).streams.remove(&stream) {
            self.write(&open.record(endpoint, self.now, h::WatchItem::Closed));
        }
    }

    fn endpoint(&mut self, name: &str) -> &mut RecordedEndpoint {
        self.endpoints.entry(name.to_owned()).or_default()
    }

    fn write(&mut self, record: &h::Record) {
        let mut line = Vec::new();
        if let Err(error) = h::Writer::new(&mut line).write(record) {
            self.format_error.get_or_insert(error.to_string());
        } else if let h::Record::Op(operation) = record
            && operation.ret.is_some()
            && line.len() > h::LINE_BYTES_MAX
        {
            // The checker would reject the whole file. An unknown outcome is true of every call.
            self.write(&h::Record::Op(h::Operation {
                ret: None,
                endpoint: operation.endpoint.clone(),
                request: operation.request.clone(),
                outcome: h::Outcome::Unknown,
                ..*operation
            }));
        } else if let h::Record::Watch(watch) = record
            && line.len() > h::LINE_BYTES_MAX
        {
            // Later lines of the stream would show a gap, so its recording ends here.
            let streams = &mut self.endpoint(&watch.endpoint).streams;
            streams.retain(|_, open| open.number != watch.stream);
        } else if self.write_error.is_none() {
            self.write_error = self.output.write_all(&line).err();
        }
    }
}

impl<W> fmt::Debug for Recorder<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recorder")
            .field("operations", &self.operations)
            .finish_non_exhaustive()
    }
}

impl RecordedStream {
    fn record(&self, endpoint: &str, time: Time, item: h::WatchItem) -> h::Record {
        h::Record::Watch(h::WatchRecord {
            client: self.client,
            stream: self.number,
            time,
            endpoint: endpoint.to_owned(),
            item,
        })
    }
}
