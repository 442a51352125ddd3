//! Passes the events of clients to members and their results back, and records both.
//!
//! Connections are assigned to the members in turn, so that the history compares their responses. A
//! connection moves to the next member when its member is unavailable.
//!
//! Invariant: a call or stream goes to a second member only if the first has not received it. The
//! history contains both attempts.

use std::{
    collections::BTreeMap,
    io::Write,
    sync::Arc,
    time::{Duration, Instant},
};

use fated_core::kernel::{
    ApiError, CallId, Credentials, Effect, Event, Request, Response, StreamId, StreamItem,
    StreamRequest, error::Code,
};
use fated_proto::etcdserverpb::WatchRequest;
use fated_proxy::UpstreamError;
use fated_record::Recorder;
use fated_server::api::Handle;
use tokio::{
    sync::{
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
        watch,
    },
    task::AbortHandle,
};

use super::tasks::RelayTargets;

/// Longest time for which a line stays in the buffer.
const FLUSH_INTERVAL: Duration = Duration::from_millis(200);
/// Error for a failed connection to a member. Its code makes clients resume their streams.
const CONNECTION_ERROR: ApiError = ApiError::TimeoutDueToConnectionLost;

/// Open calls and streams of a recording proxy.
pub(super) struct RecordingRelay<'a, W> {
    targets: Arc<RelayTargets>,
    handle: Handle,
    recorder: &'a mut Recorder<W>,
    started_at: Instant,
    /// Member by origin. It has at most one entry for each remote address and port.
    assignments: BTreeMap<Option<Arc<str>>, usize>,
    calls: BTreeMap<CallId, RelayedCall>,
    streams: BTreeMap<StreamId, RelayedStream>,
    result_sender: UnboundedSender<RelayResult>,
    results: UnboundedReceiver<RelayResult>,
}

/// Output of a task.
enum RelayResult {
    Reply(CallId, Box<Result<Response, UpstreamError>>),
    Item(StreamId, StreamItem),
    End(StreamId, UpstreamError),
}

/// Client and member of a call or stream.
#[derive(Clone)]
struct RelayRoute {
    credentials: Credentials,
    member: usize,
    /// Number of members tried, including this one.
    attempts: usize,
}

struct RelayedCall {
    route: RelayRoute,
    request: Request,
    task: AbortHandle,
}

struct RelayedStream {
    route: RelayRoute,
    /// Whether the stream has watches. Otherwise it only detects the loss of the leader.
    is_recorded: bool,
    requests: UnboundedSender<WatchRequest>,
    /// Requests for the next member if this one is unreachable. `None` after the first response.
    backlog: Option<Vec<WatchRequest>>,
    consumed_bytes: watch::Sender<u64>,
    task: AbortHandle,
}

impl<'a, W: Write> RecordingRelay<'a, W> {
    pub fn new(targets: RelayTargets, handle: Handle, recorder: &'a mut Recorder<W>) -> Self {
        let (result_sender, results) = unbounded_channel();
        Self {
            targets: Arc::new(targets),
            handle,
            recorder,
            started_at: Instant::now(),
            assignments: BTreeMap::new(),
            calls: BTreeMap::new(),
            streams: BTreeMap::new(),
            result_sender,
            results,
        }
    }

    /// Runs until a signal arrives or the recorder has a write error.
    pub async fn run(mut self, mut events: UnboundedReceiver<Event>) {
        let mut flush = tokio::time::interval(FLUSH_INTERVAL);
        loop {
            tokio::select! {
                Some(event) = events.recv() => {
                    if matches!(event, Event::Signal(_)) {
                        return;
                    }
                    self.on_event(event);
                }
                Some(result) = self.results.recv() => self.on_result(result),
                _ = flush.tick() => {
                    if self.recorder.flush().is_err() {
                        return;
                    }
                }
            }
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Call {
                call,
                credentials,
                request,
            } => {
                let route = self.route(credentials);
                self.start_call(call, route, request);
            }
            Event::Cancel { call } => {
                if let Some(open) = self.calls.remove(&call) {
                    open.task.abort();
                    self.record(open.route.member, &event);
                }
            }
            Event::StreamOpened {
                stream,
                credentials,
            } => {
                let route = self.route(credentials);
                self.start_stream(stream, route, true);
            }
            // A member ends even an empty watch stream when it loses its leader.
            Event::LeaderRequired { stream } => {
                let route = self.route(Credentials {
                    require_leader: true,
                    ..Credentials::default()
                });
                self.start_stream(stream, route, false);
            }
            Event::StreamItem {
                stream,
                item: StreamRequest::Watch(request),
            } => self.send_watch_request(stream, request),
            Event::StreamCredit { stream, bytes } => {
                if let Some(open) = self.streams.get(&stream) {
                    open.consumed_bytes.send_modify(|total| *total += bytes);
                }
            }
            Event::StreamClosed { stream } => {
                if let Some(open) = self.streams.remove(&stream) {
                    open.task.abort();
                    self.record(open.route.member, &event);
                }
            }
            Event::Signal(_) => unreachable!("the loop handles signals"),
            Event::LinkUp { .. }
            | Event::Frame { .. }
            | Event::LinkDown { .. }
            | Event::DiskDone { .. } => unreachable!("a proxy has neither links nor disks"),
        }
    }

    fn on_result(&mut self, result: RelayResult) {
        match result {
            RelayResult::Reply(call, result) => self.on_reply(call, *result),
            RelayResult::Item(stream, item) => {
                if let Some(open) = self.streams.get_mut(&stream) {
                    open.backlog = None;
                    let member = open.route.member;
                    self.deliver(member, Effect::Stream { stream, item });
                }
            }
            RelayResult::End(stream, error) => self.on_stream_end(stream, error),
        }
    }

    fn start_call(&mut self, call: CallId, route: RelayRoute, request: Request) {
        let event = Event::Call {
            call,
            credentials: route.credentials.clone(),
            request: request.clone(),
        };
        self.record(route.member, &event);
        let (targets, results) = (Arc::clone(&self.targets), self.result_sender.clone());
        let (to, sent) = (route.clone(), request.clone());
        let task = tokio::spawn(async move {
            let result = targets.call(to.member, &to.credentials, sent).await;
            let _ = results.send(RelayResult::Reply(call, Box::new(result)));
        });
        let task = task.abort_handle();
        self.calls.insert(
            call,
            RelayedCall {
                route,
                request,
                task,
            },
        );
    }

    fn on_reply(&mut self, call: CallId, result: Result<Response, UpstreamError>) {
        let Some(open) = self.calls.remove(&call) else {
            return;
        };
        let member = open.route.member;
        if let Err(error) = result {
            if error == UpstreamError::Unreachable {
                let (name, now) = (&self.targets.names[member], self.now());
                self.recorder
                    .on_undelivered(name, now, call, CONNECTION_ERROR);
            }
            if let Some(route) = self.fail_over(open.route, error) {
                return self.start_call(call, route, open.request);
            }
        }
        let result = result.map_err(client_error);
        self.deliver(member, Effect::Reply { call, result });
    }

    fn start_stream(&mut self, stream: StreamId, route: RelayRoute, is_recorded: bool) {
        if is_recorded {
            let credentials = route.credentials.clone();
            self.record(
                route.member,
                &Event::StreamOpened {
                    stream,
                    credentials,
                },
            );
        }
        let (targets, results) = (Arc::clone(&self.targets), self.result_sender.clone());
        let (requests, queue) = unbounded_channel();
        let (consumed_bytes, consumed) = watch::channel(0);
        let to = route.clone();
        let task = tokio::spawn(async move {
            let on_item = |item| drop(results.send(RelayResult::Item(stream, item)));
            let end = targets.watch(to.member, &to.credentials, queue, consumed, on_item);
            let _ = results.send(RelayResult::End(stream, end.await));
        });
        let open = RelayedStream {
            route,
            is_recorded,
            requests,
            backlog: Some(Vec::new()),
            consumed_bytes,
            task: task.abort_handle(),
        };
        self.streams.insert(stream, open);
    }

    fn send_watch_request(&mut self, stream: StreamId, request: WatchRequest) {
        let Some(open) = self.streams.get_mut(&stream) else {
            return;
        };
        if let Some(backlog) = &mut open.backlog {
            backlog.push(request.clone());
        }
        let (member, requests) = (open.route.member, open.requests.clone());
        let item = StreamRequest::Watch(request.clone());
        self.record(member, &Event::StreamItem { stream, item });
        // The stream may have just ended.
        let _ = requests.send(request);
    }

    fn on_stream_end(&mut self, stream: StreamId, error: UpstreamError) {
        let Some(open) = self.streams.remove(&stream) else {
            return;
        };
        self.record(open.route.member, &Event::StreamClosed { stream });
        let Some((route, backlog)) = self.fail_over(open.route, error).zip(open.backlog) else {
            return self
                .handle
                .stream_item(stream, StreamItem::End(client_error(error)));
        };
        self.start_stream(stream, route, open.is_recorded);
        for request in backlog {
            self.send_watch_request(stream, request);
        }
    }

    fn route(&mut self, credentials: Credentials) -> RelayRoute {
        let next = self.assignments.len() % self.targets.names.len();
        let member = *self
            .assignments
            .entry(credentials.origin.clone())
            .or_insert(next);
        RelayRoute {
            credentials,
            member,
            attempts: 1,
        }
    }

    /// Moves the connection away from an unavailable member. Returns the next route if the member
    /// has received nothing and another one is left.
    fn fail_over(&mut self, mut route: RelayRoute, error: UpstreamError) -> Option<RelayRoute> {
        if client_error(error).code() != Code::Unavailable {
            return None;
        }
        let count = self.targets.names.len();
        route.member = (route.member + 1) % count;
        route.attempts += 1;
        self.assignments
            .insert(route.credentials.origin.clone(), route.member);
        (error == UpstreamError::Unreachable && route.attempts <= count).then_some(route)
    }

    fn record(&mut self, member: usize, event: &Event) {
        let now = self.now();
        self.recorder
            .on_event(&self.targets.names[member], now, event);
    }

    /// Records a response and passes it to the client.
    fn deliver(&mut self, member: usize, effect: Effect) {
        let now = self.now();
        self.recorder
            .on_effect(&self.targets.names[member], now, &effect);
        match effect {
            Effect::Reply { call, result } => self.handle.reply(call, result),
            Effect::Stream { stream, item } => self.handle.stream_item(stream, item),
            Effect::Disk { .. }
            | Effect::Link(_)
            | Effect::Log(_)
            | Effect::Ready
            | Effect::Halt(_) => unreachable!("the relay emits only responses"),
        }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

fn client_error(error: UpstreamError) -> ApiError {
    match error {
        UpstreamError::Unreachable | UpstreamError::Lost => CONNECTION_ERROR,
        UpstreamError::Said(error) => error,
    }
}
