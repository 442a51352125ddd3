//! The API layer's interface to the core: calls and streams. Clones are cheap and usable from any
//! thread.
//!
//! Each API thread has its own handle, with its own event queue, call table, ids and counters, so
//! that a call writes no memory that another thread uses.

use std::{
    collections::BTreeMap,
    fmt,
    future::Future,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use fated_core::kernel::{
    ApiError, CallId, Credentials, Event, Request, Response, StreamId, StreamItem,
    effect::LogLevel, metric::MetricValue,
};
use fated_http2::{ResponseSink, StreamCloser};
use fated_proto::etcdserverpb::WatchRequest;
use tokio::sync::{mpsc, oneshot, watch};

use super::{
    audit::{AuditGuard, AuditLog},
    backlog::ResponseBacklog,
    drain::ClientDrain,
    http::{recent::MetricHistory, v2},
    internal::InternalRequests,
    large::LargeReadPermits,
    limits::ApiLimits,
    login::Authenticator,
    memory::ClientMemory,
    metrics::ApiMetrics,
    port::{ApiSystem, OperatingSystem},
    shares::{BudgetQueue, PIPELINED_RENEWALS_MAX, SharedPermits, SharedResource},
    slow::{RequestTimer, SlowLog},
    status,
    stream_queue::{SharedResponse, StreamQueue},
    trace::{self, Span},
    upstream::UpstreamMembers,
};

/// Result of a call to the core.
pub type CallResult = Result<Response, ApiError>;

/// Position of the number of the API thread in the ids of calls and streams.
const THREAD_SHIFT: u32 = 56;

/// Returns the number of the API thread that has assigned the id of a call or a stream.
pub(crate) fn thread_of(id: u64) -> usize {
    (id >> THREAD_SHIFT) as usize
}

/// Connects the API layer to the core.
#[derive(Clone, Debug)]
pub struct Handle {
    pub(super) shared: Arc<HandleInner>,
}

/// State of one API thread.
#[derive(Debug)]
pub(super) struct HandleInner {
    events: mpsc::UnboundedSender<Event>,
    next_id: AtomicU64,
    table: Mutex<CallTable>,
    instruments: ApiMetrics,
    large_reads: LargeReadPermits,
    pub backlog: ResponseBacklog,
    common: Arc<CommonState>,
}

/// State that all API threads share.
#[derive(Debug)]
struct CommonState {
    limits: ApiLimits,
    system: Arc<dyn ApiSystem>,
    ready: watch::Sender<bool>,
    corruption: watch::Sender<bool>,
    slow: OnceLock<SlowLog>,
    metric_history: MetricHistory,
    /// Whether the core compacts history before it raises the NOSPACE alarm.
    compacts_by_size: AtomicBool,
    audit: OnceLock<Arc<AuditLog>>,
    has_origins: AtomicBool,
    log_level: OnceLock<LogLevelCallback>,
    logins: Authenticator,
    upstream: OnceLock<Arc<dyn UpstreamMembers>>,
    v2: v2::V2State,
    internal: InternalRequests,
    drain: ClientDrain,
    memory: Arc<ClientMemory>,
    renewal_permits: SharedPermits,
}

/// Callback that changes the log level.
struct LogLevelCallback(Box<dyn Fn(LogLevel) + Send + Sync>);

impl fmt::Debug for LogLevelCallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LogLevelCallback")
    }
}

/// Registration of a stream without watches for its end. Dropping it withdraws the registration.
#[derive(Debug)]
pub struct StreamRegistration {
    shared: Arc<HandleInner>,
    stream: StreamId,
    /// Whether the core tracks the stream.
    requires_leader: bool,
}

impl Drop for StreamRegistration {
    fn drop(&mut self) {
        let required = self.shared.table().registered_streams.remove(&self.stream);
        if required.is_some() && self.requires_leader {
            let stream = self.stream;
            self.shared.send_event(Event::StreamClosed { stream });
        }
    }
}

/// Receiver of the response to one call.
#[derive(Debug)]
enum CallWaiter {
    Future(oneshot::Sender<CallResult>),
    Listener(Arc<dyn ResponseSink<Response, ApiError>>),
}

impl CallWaiter {
    fn complete(self, result: CallResult) {
        match self {
            // The future may have been dropped before its cancellation reaches the core.
            Self::Future(pending) => drop(pending.send(result)),
            Self::Listener(listener) => listener.on_response(result),
        }
    }
}

/// Running calls and open streams. `open` becomes false when the core has stopped. No calls or
/// streams are added after that.
#[derive(Debug)]
struct CallTable {
    open: bool,
    calls: BTreeMap<CallId, CallWaiter>,
    streams: BTreeMap<StreamId, Arc<StreamQueue>>,
    /// Streams without watches that end when the member stops or, on request, has no leader.
    registered_streams: BTreeMap<StreamId, Arc<dyn StreamCloser<ApiError>>>,
    /// Response that was last sent to several watches.
    shared: Option<Arc<SharedResponse>>,
}

impl CallTable {
    fn open() -> Self {
        Self {
            open: true,
            calls: BTreeMap::new(),
            streams: BTreeMap::new(),
            registered_streams: BTreeMap::new(),
            shared: None,
        }
    }
}

impl Handle {
    /// Creates a handle that sends requests to this event queue.
    pub fn new(events: mpsc::UnboundedSender<Event>, limits: ApiLimits) -> Self {
        Self::with_metrics(events, limits, ApiMetrics::default())
    }

    /// Creates a handle that updates these metrics.
    pub fn with_metrics(
        events: mpsc::UnboundedSender<Event>,
        limits: ApiLimits,
        instruments: ApiMetrics,
    ) -> Self {
        Self::with_system(events, limits, instruments, Arc::new(OperatingSystem))
    }

    /// Creates a handle with another wall clock, random source and worker.
    #[doc(hidden)]
    pub fn with_system(
        events: mpsc::UnboundedSender<Event>,
        limits: ApiLimits,
        instruments: ApiMetrics,
        system: Arc<dyn ApiSystem>,
    ) -> Self {
        let (cost, ttl) = (limits.bcrypt_cost, limits.token_time_to_live);
        let common = CommonState {
            logins: Authenticator::on_system(cost, ttl, Arc::clone(&system))
                .with_signer(limits.signer.clone())
                .by_certificate(limits.by_certificate),
            limits,
            system,
            ready: watch::Sender::new(false),
            corruption: watch::Sender::new(false),
            slow: OnceLock::new(),
            metric_history: MetricHistory::default(),
            compacts_by_size: AtomicBool::new(false),
            audit: OnceLock::new(),
            has_origins: AtomicBool::new(false),
            log_level: OnceLock::new(),
            upstream: OnceLock::new(),
            v2: v2::V2State::default(),
            internal: InternalRequests::default(),
            drain: ClientDrain::default(),
            memory: ClientMemory::new(instruments.memory_gauges()),
            renewal_permits: SharedPermits::new(
                SharedResource::PipelinedRenewal,
                PIPELINED_RENEWALS_MAX,
                BudgetQueue::default(),
            ),
        };
        let shared = Arc::new(HandleInner {
            events,
            next_id: AtomicU64::new(1),
            table: Mutex::new(CallTable::open()),
            instruments,
            large_reads: LargeReadPermits::default(),
            backlog: ResponseBacklog::default(),
            common: Arc::new(common),
        });
        Self { shared }
    }

    /// Creates the handle of a further API thread, whose number is above 0.
    #[doc(hidden)]
    pub fn for_thread(&self, thread: usize, events: mpsc::UnboundedSender<Event>) -> Self {
        let shared = Arc::new(HandleInner {
            events,
            next_id: AtomicU64::new(((thread as u64) << THREAD_SHIFT) + 1),
            table: Mutex::new(CallTable::open()),
            instruments: self.shared.instruments.for_thread(),
            large_reads: self.shared.large_reads.for_thread(),
            backlog: self.shared.backlog.share(),
            common: Arc::clone(&self.shared.common),
        });
        Self { shared }
    }

    /// Returns the limits that the API layer enforces.
    pub fn limits(&self) -> &ApiLimits {
        &self.shared.common.limits
    }

    /// Returns the services of the operating system.
    pub(super) fn system(&self) -> &dyn ApiSystem {
        &*self.shared.common.system
    }

    /// Returns the number of open calls and streams of this thread.
    pub(super) fn open_count(&self) -> usize {
        let table = self.shared.table();
        table.calls.len() + table.streams.len() + table.registered_streams.len()
    }

    /// Returns the metrics of the API layer.
    pub fn instruments(&self) -> &ApiMetrics {
        &self.shared.instruments
    }

    /// Returns the component that authenticates clients.
    pub fn logins(&self) -> &Authenticator {
        &self.shared.common.logins
    }

    /// Returns the state of the orderly stop.
    #[doc(hidden)]
    pub fn drain(&self) -> &ClientDrain {
        &self.shared.common.drain
    }

    /// Returns the state for requests that the API layer creates itself.
    pub(crate) fn internal(&self) -> &InternalRequests {
        &self.shared.common.internal
    }

    /// Returns the budget for the memory of client connections.
    pub(super) fn client_memory(&self) -> &Arc<ClientMemory> {
        &self.shared.common.memory
    }

    /// Returns the permits for renewals that run behind an unanswered one of their stream.
    pub(super) fn renewal_permits(&self) -> &SharedPermits {
        &self.shared.common.renewal_permits
    }

    /// Returns the state of the v2 API.
    pub(super) fn v2(&self) -> &v2::V2State {
        &self.shared.common.v2
    }

    /// Returns the limiter of concurrent large reads.
    pub fn large_reads(&self) -> &LargeReadPermits {
        &self.shared.large_reads
    }

    /// Sends a request to the core and returns the response. Dropping the future cancels the call.
    pub fn call(
        &self,
        credentials: Credentials,
        request: Request,
    ) -> impl Future<Output = CallResult> + Send + 'static {
        let audited = self.audit().and_then(|it| it.begin(&credentials, &request));
        self.attempt((credentials, request), audited)
    }

    /// Like [`Handle::call`], for a caller that may repeat the request and audits it only once.
    pub(super) fn attempt(
        &self,
        (credentials, request): (Credentials, Request),
        audited: Option<AuditGuard>,
    ) -> impl Future<Output = CallResult> + Send + 'static {
        let timer = self.slow_log().and_then(|log| log.begin(&request));
        let span = trace::request_span(&request);
        let mut pending = self.start_pending_call(credentials, request, timer);
        async move {
            let Some(call) = &mut pending else {
                return Err(ApiError::Stopped);
            };
            let result = call.wait().await;
            call.end_timer(&result, span.as_ref());
            drop(span);
            if let Some(started) = audited {
                started.end(&result);
            }
            result
        }
    }

    /// Sends a request to the core and passes the response to `listener`. Such calls are neither
    /// traced nor reported as slow.
    pub fn call_with_sink(
        &self,
        credentials: Credentials,
        request: Request,
        listener: Arc<dyn ResponseSink<Response, ApiError>>,
    ) -> Result<CallId, ApiError> {
        let started = self.begin_call(credentials, request, CallWaiter::Listener(listener));
        started.ok_or(ApiError::Stopped)
    }

    /// Ends a stream when the member has lost its leader, as the core ends watch streams. Returns
    /// `None` if the core has stopped.
    pub fn require_leader(
        &self,
        end: Arc<dyn StreamCloser<ApiError>>,
    ) -> Option<StreamRegistration> {
        self.register_stream(end, true)
    }

    /// Ends a stream when the core stops, and with `requires_leader` also when the member has lost
    /// its leader. Returns `None` if the core has stopped.
    pub(super) fn register_stream(
        &self,
        end: Arc<dyn StreamCloser<ApiError>>,
        requires_leader: bool,
    ) -> Option<StreamRegistration> {
        let stream = StreamId::new(self.shared.next_id.fetch_add(1, Ordering::Relaxed));
        {
            let mut table = self.shared.table();
            if !table.open {
                return None;
            }
            table.registered_streams.insert(stream, end);
        }
        if requires_leader {
            self.shared.send_event(Event::LeaderRequired { stream });
        }
        Some(StreamRegistration {
            requires_leader,
            shared: Arc::clone(&self.shared),
            stream,
        })
    }

    /// Cancels a call. Does nothing if the response has already arrived.
    pub fn cancel(&self, call: CallId) {
        self.shared.cancel(call);
    }

    /// Reports slow requests to `log` from now on. Only the first call has an effect.
    pub fn set_slow_log(&self, log: SlowLog) {
        let _ = self.shared.common.slow.set(log);
    }

    /// Returns the log of slow requests, if there is one.
    pub(super) fn slow_log(&self) -> Option<&SlowLog> {
        self.shared.common.slow.get()
    }

    /// Returns the samples of the metrics that `/ui` plots.
    pub(super) fn metric_history(&self) -> &MetricHistory {
        &self.shared.common.metric_history
    }

    /// Sets whether the core compacts history before it raises the NOSPACE alarm.
    pub(super) fn set_compacts_by_size(&self, compacts: bool) {
        (self.shared.common.compacts_by_size).store(compacts, Ordering::Relaxed);
    }

    /// Returns true if a request that finds no space may succeed after a compaction.
    pub(super) fn compacts_by_size(&self) -> bool {
        self.shared.common.compacts_by_size.load(Ordering::Relaxed)
    }

    /// Records calls in the audit log from now on. Only the first call has an effect. Entries for
    /// connections that are already open lack the address of the client.
    pub fn set_audit_log(&self, audit: Arc<AuditLog>) {
        let _ = self.shared.common.audit.set(audit);
        self.enable_origins();
    }

    /// Sets `Credentials::origin` in the requests of connections that are opened from now on.
    #[doc(hidden)]
    pub fn enable_origins(&self) {
        self.shared
            .common
            .has_origins
            .store(true, Ordering::Relaxed);
    }

    /// Returns true if requests carry the origin of their connection.
    pub(super) fn has_origins(&self) -> bool {
        self.shared.common.has_origins.load(Ordering::Relaxed)
    }

    /// Returns the audit log if it is enabled.
    pub fn audit(&self) -> Option<&Arc<AuditLog>> {
        self.shared.common.audit.get()
    }

    /// Calls `listener` when a client changes the log level. Only the first call has an effect.
    pub fn on_log_level_change(&self, listener: impl Fn(LogLevel) + Send + Sync + 'static) {
        let _ = self
            .shared
            .common
            .log_level
            .set(LogLevelCallback(Box::new(listener)));
    }

    /// Changes the log level at the request of a client.
    pub fn set_log_level(&self, level: LogLevel) {
        if let Some(LogLevelCallback(listener)) = self.shared.common.log_level.get() {
            listener(level);
        }
    }

    /// Makes this process a proxy in front of `members`. Only the first call has an effect.
    pub fn set_upstream(&self, members: Arc<dyn UpstreamMembers>) {
        let _ = self.shared.common.upstream.set(members);
    }

    /// Returns the members behind this process if it is a proxy.
    pub fn upstream(&self) -> Option<&Arc<dyn UpstreamMembers>> {
        self.shared.common.upstream.get()
    }

    /// Returns a gauge of the core. `None` if the core lacks it or has stopped.
    pub(crate) async fn gauge(&self, name: &str) -> Option<u64> {
        let Ok(Response::Metrics(all)) = self.call(Credentials::MEMBER, Request::Metrics).await
        else {
            return None;
        };
        match all.iter().find(|metric| metric.name == name)?.value {
            MetricValue::Gauge(value) => Some(value),
            MetricValue::Counter(_) | MetricValue::Histogram(_) => None,
        }
    }

    /// Sends a request and discards the response.
    pub fn call_detached(&self, credentials: Credentials, request: Request) {
        if let Some(mut call) = self.start_pending_call(credentials, request, None) {
            call.completed = true; // Prevents the cancellation on drop.
        }
    }

    /// Delivers the core's response to a call. Ignores calls that were cancelled.
    pub fn reply(&self, call: CallId, result: CallResult) {
        let pending = self.shared.table().calls.remove(&call);
        if let Some(pending) = pending {
            let bytes = result.as_ref().map_or(0, Response::payload_bytes);
            pending.complete(result);
            self.shared.backlog.add(bytes);
        }
    }

    /// Delivers an item that the core sends on a stream. Ignores streams that are closed.
    pub fn stream_item(&self, stream: StreamId, item: StreamItem) {
        if let StreamItem::End(error) = item {
            let ended = self.shared.table().registered_streams.remove(&stream);
            if let Some(ended) = ended {
                return ended.end(error);
            }
        }
        if let Some(audit) = self.audit() {
            audit.on_stream_item(stream, &item);
        }
        let mut table = self.shared.table();
        let table = &mut *table;
        if let Some(queue) = table.streams.get(&stream) {
            match &item {
                StreamItem::Watch { response, .. } => {
                    self.instruments().watch().on_queued(response)
                }
                StreamItem::Shared { response, .. } => {
                    self.instruments().watch().on_queued(response)
                }
                // The core ends a stalled stream in order to free its responses.
                StreamItem::End(ApiError::Timeout) => queue.discard(self.instruments().watch()),
                StreamItem::End(_) => {}
            }
            self.shared.backlog.add(queue.send(item, &mut table.shared));
        }
    }

    /// Marks the member as ready to serve requests.
    pub fn set_ready(&self) {
        self.shared.common.ready.send_replace(true);
    }

    /// Returns a receiver that is true while the member is ready to serve requests.
    pub fn readiness(&self) -> watch::Receiver<bool> {
        self.shared.common.ready.subscribe()
    }

    /// Returns the channel that is true once the member refuses to serve a state that may be wrong.
    pub(crate) fn corruption(&self) -> watch::Sender<bool> {
        self.shared.common.corruption.clone()
    }

    /// Ends all calls and streams with `ApiError::Stopped` because the core has stopped. Later
    /// calls and streams fail with the same error.
    pub fn close(&self) {
        let (calls, streams, registered_streams) = {
            let mut table = self.shared.table();
            table.open = false;
            (
                std::mem::take(&mut table.calls),
                std::mem::take(&mut table.streams),
                std::mem::take(&mut table.registered_streams),
            )
        };
        for pending in calls.into_values() {
            pending.complete(Err(ApiError::Stopped));
        }
        for queue in streams.into_values() {
            queue.fail(status::from_error(ApiError::Stopped));
        }
        for stream in registered_streams.into_values() {
            stream.end(ApiError::Stopped);
        }
        self.shared.common.ready.send_replace(false);
    }

    /// Returns after [`Handle::close`].
    pub(super) async fn closed(&self) {
        let mut ready = self.shared.common.ready.subscribe();
        while self.shared.table().open && ready.changed().await.is_ok() {}
    }

    fn start_pending_call(
        &self,
        credentials: Credentials,
        request: Request,
        timer: Option<RequestTimer>,
    ) -> Option<PendingCall> {
        let (sender, result) = oneshot::channel();
        let call = self.begin_call(credentials, request, CallWaiter::Future(sender))?;
        Some(PendingCall {
            shared: Arc::clone(&self.shared),
            call,
            result,
            completed: false,
            timer,
        })
    }

    fn begin_call(
        &self,
        credentials: Credentials,
        request: Request,
        waiter: CallWaiter,
    ) -> Option<CallId> {
        let call = CallId::new(self.shared.next_id.fetch_add(1, Ordering::Relaxed));
        {
            let mut table = self.shared.table();
            if !table.open {
                return None;
            }
            table.calls.insert(call, waiter);
        }
        self.shared.send_event(Event::Call {
            call,
            credentials,
            request,
        });
        Some(call)
    }
}

impl HandleInner {
    fn table(&self) -> MutexGuard<'_, CallTable> {
        self.table.lock().expect("lock is not poisoned")
    }

    pub fn send_event(&self, event: Event) {
        // The queue is closed only when the process exits.
        let _ = self.events.send(event);
    }

    pub fn instruments(&self) -> &ApiMetrics {
        &self.instruments
    }

    /// Passes a request on a watch stream to the audit log.
    pub fn on_stream_request(&self, stream: StreamId, request: &WatchRequest) {
        if let Some(audit) = self.common.audit.get() {
            audit.on_stream_request(stream, request);
        }
    }

    fn cancel(&self, call: CallId) {
        let waited = self.table().calls.remove(&call);
        if waited.is_some() {
            self.send_event(Event::Cancel { call });
        }
    }

    /// Opens a watch stream. The core's items go to the returned queue.
    pub fn open_stream(
        &self,
        credentials: Credentials,
    ) -> Result<(StreamId, Arc<StreamQueue>), ApiError> {
        let stream = StreamId::new(self.next_id.fetch_add(1, Ordering::Relaxed));
        let queue = Arc::new(StreamQueue::new(self.common.upstream.get().is_some()));
        {
            let mut table = self.table();
            if !table.open {
                return Err(ApiError::Stopped);
            }
            table.streams.insert(stream, Arc::clone(&queue));
        }
        if let Some(audit) = self.common.audit.get() {
            audit.on_stream(stream, &credentials);
        }
        self.send_event(Event::StreamOpened {
            stream,
            credentials,
        });
        Ok((stream, queue))
    }

    /// Closes a watch stream from which no more items are taken.
    pub fn close_stream(&self, stream: StreamId) {
        if self.table().streams.remove(&stream).is_some() {
            if let Some(audit) = self.common.audit.get() {
                audit.on_stream_end(stream);
            }
            self.send_event(Event::StreamClosed { stream });
        }
    }
}

/// A running call. Dropping it without a response cancels the call.
struct PendingCall {
    shared: Arc<HandleInner>,
    call: CallId,
    result: oneshot::Receiver<CallResult>,
    completed: bool,
    timer: Option<RequestTimer>,
}

impl PendingCall {
    async fn wait(&mut self) -> CallResult {
        let result = (&mut self.result).await;
        self.completed = true;
        result.unwrap_or(Err(ApiError::Stopped))
    }

    fn end_timer(&self, result: &CallResult, span: Option<&Span>) {
        if let Some((timer, log)) = self.timer.as_ref().zip(self.shared.common.slow.get()) {
            log.end(timer, result, span);
        }
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if self.completed {
            return;
        }
        // The slowest calls end this way, at the deadline of their client.
        self.end_timer(&Err(ApiError::Canceled), None);
        self.shared.cancel(self.call);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handle() -> (Handle, mpsc::UnboundedReceiver<Event>) {
        let (sender, events) = mpsc::unbounded_channel();
        (Handle::new(sender, ApiLimits::default()), events)
    }

    fn call_id(event: Option<Event>) -> CallId {
        match event {
            Some(Event::Call { call, .. }) => call,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn responses_are_matched_to_their_calls() {
        let (handle, mut events) = handle();
        let first = handle.call(Credentials::default(), Request::Health);
        let second = handle.call(Credentials::default(), Request::Metrics);
        let (one, two) = (call_id(events.recv().await), call_id(events.recv().await));
        assert_ne!(one, two);
        handle.reply(two, Ok(Response::Metrics(Vec::new())));
        handle.reply(one, Err(ApiError::NoLeader));
        handle.reply(one, Ok(Response::Health)); // The second response to a call is ignored.
        assert_eq!(first.await, Err(ApiError::NoLeader));
        assert_eq!(second.await, Ok(Response::Metrics(Vec::new())));
        assert!(
            events.try_recv().is_err(),
            "answered calls are not cancelled"
        );
    }

    #[tokio::test]
    async fn a_dropped_call_is_cancelled_once() {
        let (handle, mut events) = handle();
        let call = handle.call(Credentials::default(), Request::Health);
        let id = call_id(events.recv().await);
        drop(call);
        assert!(matches!(events.recv().await, Some(Event::Cancel { call }) if call == id));
        handle.reply(id, Ok(Response::Health));
        assert!(events.try_recv().is_err());
    }

    #[tokio::test]
    async fn a_closed_handle_rejects_all_calls() {
        let (handle, _events) = handle();
        let pending = handle.call(Credentials::default(), Request::Health);
        handle.close();
        assert_eq!(pending.await, Err(ApiError::Stopped));
        let late = handle.call(Credentials::default(), Request::Health);
        assert_eq!(late.await, Err(ApiError::Stopped));
        let stream = handle.open_stream(Credentials::default());
        assert_eq!(stream.err(), Some(ApiError::Stopped));
    }
}
