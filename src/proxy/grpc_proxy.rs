//! State machine of the gRPC proxy. Passes client requests to its components and responses back to
//! the clients.

mod headers;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use fated_core::kernel::{
    ApiError, CallId, Credentials, Effect, Entropy, Event, Fault, Identity, Instant, RangeChunk,
    RangeChunkResponse, Request, Response, Signal, StreamId, StreamItem, StreamRequest,
    effect::{Caller, LogLevel, LogLine},
    limits,
    metric::MetricReport,
};
use fated_proto::etcdserverpb::{
    LeaseKeepAliveRequest, MemberListRequest, RangeRequest, RangeResponse, ResponseHeader,
    watch_request::RequestUnion,
};
use prost::Message;

use self::headers::{first_serializable_range, is_linearizable, response_header};
use super::{
    ProxyEffect, ProxyEvent, ProxySettings,
    cache::{self, Cache, CacheSpan},
    endpoints::Endpoints,
    leader::{LEADER_SOURCE, LeaderMonitor},
    members,
    namespace::Namespace,
    registration::ProxyRegistrationState,
    renewals::Renewals,
    requests::{CompletedRequest, PendingRequests, RequestPurpose},
    watches::{ProxyWatches, token_digest},
};

/// State machine of the gRPC proxy.
#[derive(Debug)]
pub struct Proxy {
    settings: ProxySettings,
    namespace: Namespace,
    entropy: Entropy,
    endpoints: Endpoints,
    requests: PendingRequests,
    cache: Cache,
    watches: ProxyWatches,
    leader: LeaderMonitor,
    renewals: Renewals,
    registration_state: Option<ProxyRegistrationState>,
    /// Header with the highest revision received from any member.
    header: ResponseHeader,
    /// Time of the next request for the member list. `None` while one is running.
    sync_at: Option<Instant>,
    /// Identity of the latest client. Used to request the member list, which requires a user if
    /// authentication is enabled.
    last_identity: Credentials,
    started: bool,
}

/// Output and context of one step.
#[derive(Debug)]
pub(super) struct StepOutput<'a> {
    /// Current time. Constant within a step.
    pub now: Instant,
    /// Header with the highest revision received from any member.
    pub header: ResponseHeader,
    /// Effects for the host, in order.
    pub effects: &'a mut Vec<ProxyEffect>,
}

impl StepOutput<'_> {
    /// Responds to a call.
    pub fn reply(&mut self, call: CallId, result: Result<Response, ApiError>) {
        let reply = Effect::Reply { call, result };
        self.effects.push(ProxyEffect::Client(reply));
    }

    /// Sends an item on a watch stream.
    pub fn stream(&mut self, stream: StreamId, item: StreamItem) {
        let item = Effect::Stream { stream, item };
        self.effects.push(ProxyEffect::Client(item));
    }

    /// Announces the new current member.
    pub fn announce_endpoint(&mut self, endpoints: &Endpoints) {
        let endpoint = endpoints.current();
        self.effects.push(ProxyEffect::Turn { endpoint });
    }

    #[track_caller]
    fn log(&mut self, level: LogLevel, message: &str, fields: Vec<(&'static str, String)>) {
        let line = LogLine {
            level,
            caller: Caller::here(),
            message: message.to_owned(),
            fields,
        };
        self.effects.push(ProxyEffect::Client(Effect::Log(line)));
    }
}

impl Proxy {
    /// Creates a proxy that has not yet sent any request.
    pub fn new(settings: ProxySettings, seed: u64) -> Self {
        let mut entropy = Entropy::from_seed(seed);
        Self {
            namespace: Namespace(settings.namespace.clone()),
            endpoints: Endpoints::new(&settings.endpoints, &mut entropy),
            entropy,
            requests: PendingRequests::default(),
            cache: Cache::default(),
            watches: ProxyWatches::default(),
            leader: LeaderMonitor::default(),
            renewals: Renewals::default(),
            registration_state: None,
            header: ResponseHeader::default(),
            sync_at: None,
            last_identity: Credentials::default(),
            started: false,
            settings,
        }
    }

    /// Processes events and appends effects. `events` is empty afterwards.
    pub fn step(
        &mut self,
        now: Instant,
        events: &mut Vec<ProxyEvent>,
        effects: &mut Vec<ProxyEffect>,
    ) {
        let mut out = StepOutput {
            now,
            header: self.header,
            effects,
        };
        if !self.started {
            self.start(&mut out);
        }
        let previous_member = self.endpoints.current();
        for event in events.drain(..) {
            match event {
                ProxyEvent::Client(event) => self.on_client(event, &mut out),
                ProxyEvent::Answered { ask, outcome } => {
                    let (requests, endpoints) = (&mut self.requests, &mut self.endpoints);
                    let answer = requests.on_response(ask, outcome, endpoints, &mut out);
                    if let Some(answer) = answer {
                        self.on_response(answer, &mut out);
                    }
                }
                ProxyEvent::Watched { source, response } if source == LEADER_SOURCE => {
                    self.observe_header(response.header.as_ref(), 0, &mut out);
                    self.leader.on_response();
                }
                ProxyEvent::Unwatched { source, failure } if source == LEADER_SOURCE => {
                    let (leader, endpoints) = (&mut self.leader, &mut self.endpoints);
                    leader.on_end(failure, endpoints, &mut out);
                }
                ProxyEvent::Watched { source, response } => {
                    let mut response = *response;
                    self.observe_header(response.header.as_ref(), 0, &mut out);
                    self.verify_revision(source, &response, &mut out);
                    self.namespace.strip_watch_prefix(&mut response);
                    let (watches, endpoints) = (&mut self.watches, &self.endpoints);
                    watches.on_response(source, response, endpoints, &mut out);
                }
                ProxyEvent::Unwatched { source, failure } => {
                    let (watches, endpoints) = (&mut self.watches, &mut self.endpoints);
                    watches.on_end(source, failure, endpoints, &mut out);
                }
                ProxyEvent::Unreachable { endpoint } => {
                    if self.endpoints.on_failure(endpoint, now) {
                        out.announce_endpoint(&self.endpoints);
                    }
                    self.requests.resend_renewals(&self.endpoints, &mut out);
                }
            }
        }
        if self.endpoints.current() != previous_member {
            self.requests.on_member_change(&self.endpoints, now);
        }
        self.fire_deadlines(&mut out);
    }

    fn start(&mut self, out: &mut StepOutput<'_>) {
        self.started = true;
        out.announce_endpoint(&self.endpoints);
        let config = self.settings.registration.clone();
        self.registration_state = config.map(|config| ProxyRegistrationState::new(config, out.now));
        self.sync_at = self.settings.sync_interval.map(|_| out.now);
        out.effects.push(ProxyEffect::Client(Effect::Ready));
    }

    /// Returns the time at which `step` must be called even without events.
    pub fn deadline(&self) -> Option<Instant> {
        let registration_state = self
            .registration_state
            .as_ref()
            .and_then(ProxyRegistrationState::deadline);
        let (requests, watches) = (self.requests.deadline(), self.watches.deadline());
        let leader = self.leader.deadline();
        let all = [registration_state, self.sync_at, requests, watches, leader];
        all.into_iter().flatten().min()
    }

    fn fire_deadlines(&mut self, out: &mut StepOutput<'_>) {
        let now = out.now;
        let due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        if due(self
            .registration_state
            .as_ref()
            .and_then(ProxyRegistrationState::deadline))
        {
            self.register(out);
        }
        if due(self.sync_at) {
            self.sync_at = None;
            // A member that has missed its removal would return an outdated list.
            let request = Request::MemberList(MemberListRequest { linearizable: true });
            let last_identity = self.last_identity.clone();
            // Each use of a stored token postpones its expiry.
            if token_digest(&last_identity.identity).is_some() {
                self.last_identity = Credentials::default();
            }
            let endpoints = &self.endpoints;
            self.requests
                .send(RequestPurpose::Sync, last_identity, request, endpoints, out);
        }
        self.requests.on_deadline(&self.endpoints, out);
        self.watches.on_deadline(&self.endpoints, out);
        self.leader.on_deadline(&self.endpoints, out);
    }

    fn register(&mut self, out: &mut StepOutput<'_>) {
        let Some(registration_state) = &mut self.registration_state else {
            return;
        };
        let mut request = registration_state.next();
        self.namespace.add_prefix(&mut request);
        let (purpose, anonymous) = (RequestPurpose::Registration, Credentials::default());
        self.requests
            .send(purpose, anonymous, request, &self.endpoints, out);
    }

    fn on_client(&mut self, event: Event, out: &mut StepOutput<'_>) {
        match event {
            Event::Call {
                call,
                credentials,
                request,
            } => self.on_call(call, credentials, request, out),
            Event::Cancel { call } => {
                if !self.requests.cancel(call, &self.endpoints, out) {
                    self.renewals.cancel(call);
                }
            }
            Event::StreamOpened {
                stream,
                credentials,
            } => self.watches.open(stream, credentials),
            Event::StreamItem {
                stream,
                item: StreamRequest::Watch(mut request),
            } => {
                if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union {
                    self.namespace.add_watch_prefix(create);
                }
                self.watches.request(stream, request, &self.endpoints, out);
            }
            Event::StreamCredit { stream, bytes } => self.watches.credit(stream, bytes),
            Event::StreamClosed { stream } => {
                self.leader.release(stream, out);
                self.watches.close(stream, out);
            }
            Event::LeaderRequired { stream } => {
                self.leader.require(stream, &self.endpoints, out);
            }
            Event::Signal(Signal::Terminate | Signal::Damage) => {
                let halt = Effect::Halt(Fault::Stopped);
                out.effects.push(ProxyEffect::Client(halt));
            }
            Event::LinkUp { .. }
            | Event::Frame { .. }
            | Event::LinkDown { .. }
            | Event::DiskDone { .. } => unreachable!("a proxy has neither links nor disks"),
        }
    }

    fn on_call(
        &mut self,
        call: CallId,
        credentials: Credentials,
        request: Request,
        out: &mut StepOutput<'_>,
    ) {
        if credentials.identity != Identity::Member {
            self.last_identity.identity = credentials.identity.clone();
        }
        let token = token_digest(&credentials.identity);
        let (purpose, mut request) = match request {
            Request::Invalid(error, _) => return out.reply(call, Err(error)),
            Request::Metrics => return out.reply(call, Ok(self.metrics())),
            Request::Health => (
                RequestPurpose::Health(call),
                Request::Range(probe_request()),
            ),
            Request::Range(range) => {
                let key = cache::cache_key(token, &range);
                if range.serializable
                    && let Some(response) = self.cache.get(&key, self.revision_min(), out.now)
                {
                    return out.reply(call, Ok(Response::Range(response)));
                }
                (RequestPurpose::Read(call, key), Request::Range(range))
            }
            Request::RangeChunk(chunk) => {
                // Older members do not support RangeStream.
                let range = Request::Range(chunk.range_request());
                (RequestPurpose::Chunk(call, Box::new(chunk)), range)
            }
            Request::LeaseKeepAlive(LeaseKeepAliveRequest { id }) => {
                if !self.renewals.add((token, id), call) {
                    return;
                }
                (RequestPurpose::Renewal((token, id)), request)
            }
            Request::MemberList(list) => {
                match (&self.settings.advertised, &self.registration_state) {
                    (None, _) => (RequestPurpose::Call(call), Request::MemberList(list)),
                    (Some(single_member), None) => {
                        return out.reply(
                            call,
                            Ok(members::single_member(single_member, &self.header)),
                        );
                    }
                    (Some(_), Some(registration_state)) => {
                        let prefix = &registration_state.config().prefix;
                        (
                            RequestPurpose::Members(call),
                            Request::Range(prefix_range(prefix)),
                        )
                    }
                }
            }
            other => (RequestPurpose::Call(call), other),
        };
        self.namespace.add_prefix(&mut request);
        self.requests
            .send(purpose, credentials, request, &self.endpoints, out);
    }

    fn on_response(&mut self, answer: CompletedRequest, out: &mut StepOutput<'_>) {
        let CompletedRequest {
            purpose,
            credentials,
            mut request,
            mut result,
            revision,
            sent_at,
        } = answer;
        if matches!(result, Err(ApiError::ResponseDropped)) {
            self.cache.on_unknown_write(out.now);
        }
        let header = result.as_ref().ok().and_then(response_header);
        // After a failover, the member may lack the revision that the first chunk has fixed.
        let is_outdated = header.is_some_and(|header| header.revision < self.revision_min())
            || (matches!(result, Err(ApiError::FutureRev)) && purpose.continues_range());
        if is_outdated && let Some(range) = first_serializable_range(&mut request) {
            range.serializable = false;
            let endpoints = &self.endpoints;
            return (self.requests).send(purpose, credentials, request, endpoints, out);
        }
        if let Ok(response) = &mut result {
            let floor = if is_linearizable(&request) {
                revision
            } else {
                0
            };
            self.observe_header(response_header(response), floor, out);
            self.invalidate_cache(&request, response);
            self.namespace.strip_prefix(response);
        }
        match purpose {
            RequestPurpose::Call(call) => out.reply(call, result),
            RequestPurpose::Read(call, key) => {
                if let (Request::Range(range), Ok(Response::Range(response))) = (&request, &result)
                    && self.cache.follows_unknown_writes(sent_at)
                {
                    self.cache.add(key, range, response, out.now);
                }
                out.reply(call, result);
            }
            RequestPurpose::Chunk(call, chunk) => {
                self.on_chunk(call, (*chunk, credentials), result, out)
            }
            RequestPurpose::Count(call, mut chunk) => {
                let counted = match result {
                    Ok(Response::Range(counted)) => Ok(counted.count),
                    Ok(_) => Err(ApiError::Canceled),
                    Err(error) => Err(error),
                };
                let counted = counted.map(|count| {
                    chunk.response.count = count;
                    Response::RangeChunk(*chunk)
                });
                out.reply(call, counted);
            }
            RequestPurpose::Renewal(key) => {
                let (calls, more) = self.renewals.on_response(key);
                for call in calls {
                    out.reply(call, result.clone());
                }
                if more {
                    let (purpose, endpoints) = (RequestPurpose::Renewal(key), &self.endpoints);
                    (self.requests).send(purpose, credentials, request, endpoints, out);
                }
            }
            RequestPurpose::Members(call) => out.reply(call, Ok(self.member_list(result))),
            RequestPurpose::Health(call) => {
                let serves = match result {
                    // A permission error proves that the member serves requests.
                    Ok(_) | Err(ApiError::PermissionDenied | ApiError::UserEmpty) => {
                        Ok(Response::Health)
                    }
                    Err(error) => Err(error),
                };
                out.reply(call, serves);
            }
            RequestPurpose::Registration => self.on_registered(result, out),
            RequestPurpose::Sync => self.on_synced(result, out),
            RequestPurpose::Probe => {}
        }
    }

    /// Returns the registered proxies, or only this one if they could not be read.
    fn member_list(&self, result: Result<Response, ApiError>) -> Response {
        let state = self.registration_state.as_ref();
        let list = match (result, state.map(|state| state.config().read)) {
            (Ok(Response::Range(range)), Some(read)) => members::registered(&range, read),
            (Ok(_) | Err(_), _) => None,
        };
        let single_member = self.settings.advertised.clone().unwrap_or_default();
        list.unwrap_or_else(|| members::single_member(&single_member, &self.header))
    }

    /// Removes cached responses that are affected by a write through this proxy.
    fn invalidate_cache(&mut self, request: &Request, response: &Response) {
        let revision = response_header(response).map_or(0, |header| header.revision);
        match (request, response) {
            (Request::Put(put), _) => {
                let span = CacheSpan::new(&put.key, &bytes::Bytes::new());
                self.cache.on_written(span, revision);
            }
            (Request::DeleteRange(delete), _) => {
                let span = CacheSpan::new(&delete.key, &delete.range_end);
                self.cache.on_written(span, revision);
            }
            (Request::Txn(txn), Response::Txn(answer)) => self.cache.on_txn(txn, answer, revision),
            (Request::LeaseRevoke(_) | Request::Compact(_), _) => {
                self.cache.on_written(CacheSpan::ALL, revision);
            }
            (_, _) => {}
        }
    }

    /// Returns the lowest revision that a serializable read may have.
    fn revision_min(&self) -> i64 {
        match self.settings.ordered {
            true => self.header.revision,
            false => 0,
        }
    }

    fn on_chunk(
        &mut self,
        call: CallId,
        (chunk, credentials): (RangeChunk, Credentials),
        result: Result<Response, ApiError>,
        out: &mut StepOutput<'_>,
    ) {
        let mut response = match result {
            Ok(Response::Range(response)) => response,
            Ok(_) => return out.reply(call, Err(ApiError::Canceled)),
            Err(error) => return out.reply(call, Err(error)),
        };
        truncate_chunk(&mut response);
        let current = response.header.as_ref().map_or(0, |header| header.revision);
        let revision = match chunk.request.revision {
            ..=0 => current,
            pinned => pinned,
        };
        let sent = i64::try_from(response.kvs.len()).unwrap_or(i64::MAX);
        let total_limit = chunk.request.limit;
        let last =
            chunk.request.count_only || !response.more || (total_limit > 0 && sent >= total_limit);
        let counts_all = chunk.after.is_none();
        if !last {
            response.count = 0;
        }
        let answer = RangeChunkResponse {
            response,
            revision,
            last,
        };
        if !last || counts_all {
            return out.reply(call, Ok(Response::RangeChunk(answer)));
        }
        // The member counted only the remaining keys. Request the total number.
        let mut count = Request::Range(RangeRequest {
            revision,
            count_only: true,
            serializable: true,
            limit: 0,
            ..chunk.request
        });
        self.namespace.add_prefix(&mut count);
        let purpose = RequestPurpose::Count(call, Box::new(answer));
        let endpoints = &self.endpoints;
        self.requests
            .send(purpose, credentials, count, endpoints, out);
    }

    fn on_registered(&mut self, result: Result<Response, ApiError>, out: &mut StepOutput<'_>) {
        let Some(registration_state) = &mut self.registration_state else {
            return;
        };
        if let Err(error) = registration_state.on_response(result, out.now) {
            let fields = vec![("error", error.text().to_owned())];
            let message = "failed to register this proxy for discovery; retrying";
            out.log(LogLevel::Warn, message, fields);
        }
    }

    fn on_synced(&mut self, result: Result<Response, ApiError>, out: &mut StepOutput<'_>) {
        let interval = self.settings.sync_interval.unwrap_or(Duration::MAX);
        // Random jitter prevents proxies that start together from sending their requests at the
        // same time.
        let part = u64::try_from(interval.as_millis() / 10).unwrap_or(1).max(1);
        let more = Duration::from_millis(self.entropy.below(part));
        self.sync_at = Some(out.now.after(interval.saturating_add(more)));
        if let Err(error) = &result {
            let fields = vec![("error", error.text().to_owned())];
            let message = "failed to read the member list; keeping the current endpoints";
            out.log(LogLevel::Warn, message, fields);
        }
        let Ok(Response::MemberList(list)) = result else {
            return;
        };
        let own = self.settings.advertised.as_ref();
        let own: BTreeSet<&str> = (own.iter())
            .flat_map(|member| &member.client_ur_ls)
            .map(|url| without_scheme(url))
            .collect();
        let urls = list.members.iter().filter(|member| !member.is_learner);
        let urls = urls.flat_map(|member| &member.client_ur_ls);
        let urls: BTreeSet<&str> = (urls.map(String::as_str))
            .filter(|url| !own.contains(without_scheme(url)))
            .collect();
        if urls.is_empty() {
            return;
        }
        let before = self.endpoints.current();
        for url in self.endpoints.update(&urls) {
            out.effects.push(ProxyEffect::Endpoint {
                url: Arc::clone(&url),
            });
        }
        if self.endpoints.current() != before {
            out.announce_endpoint(&self.endpoints);
        }
    }

    fn metrics(&self) -> Response {
        let (watches, sources) = self.watches.counts();
        let mut report = MetricReport::default();
        let whole = |count: usize| count as u64;
        report.gauge(
            "etcd_grpc_proxy_watchers_coalescing_total",
            whole(watches.saturating_sub(sources)),
            "Total number of current watchers coalescing",
        );
        report.counter(
            "etcd_grpc_proxy_events_coalescing_total",
            self.watches.joined,
            "Total number of watches that joined an existing watch.",
        );
        report.counter(
            "etcd_grpc_proxy_renewals_coalescing_total",
            self.renewals.joined,
            "Total number of keep-alives served by a shared renewal",
        );
        report.gauge(
            "etcd_grpc_proxy_cache_keys_total",
            whole(self.cache.len()),
            "Total number of keys/ranges cached",
        );
        report.gauge(
            "etcd_grpc_proxy_cache_hits_total",
            self.cache.hits,
            "Total number of cache hits",
        );
        report.gauge(
            "etcd_grpc_proxy_cache_misses_total",
            self.cache.misses,
            "Total number of cache misses",
        );
        Response::Metrics(report.finish())
    }

    /// Returns the number of watches at members, for observers.
    pub fn sources(&self) -> usize {
        self.watches.counts().1
    }

    /// Asserts all invariants. The simulator calls this after each step.
    pub fn check(&self) {
        self.watches.check();
        self.leader.check();
        self.cache.check();
    }
}

/// Ends a chunk with the record that reaches the size of a member's chunks. The member has limited
/// only the number of keys, which follows from the values of earlier chunks.
fn truncate_chunk(response: &mut RangeResponse) {
    let (count, mut bytes) = (response.kvs.len(), 0);
    response.kvs.retain(|kv| {
        let fits = bytes < limits::RANGE_FIRST_BYTES;
        bytes += kv.encoded_len();
        fits
    });
    response.more |= response.kvs.len() < count;
}

/// Removes the scheme of a URL. It is optional in `--advertise-client-url`, but members have one.
fn without_scheme(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, rest)| rest)
}

/// Returns a read that tests whether members serve requests.
fn probe_request() -> RangeRequest {
    RangeRequest {
        key: bytes::Bytes::from_static(b"a"),
        keys_only: true,
        ..RangeRequest::default()
    }
}

fn prefix_range(prefix: &bytes::Bytes) -> RangeRequest {
    let end = Namespace(prefix.clone()).end();
    RangeRequest {
        key: prefix.clone(),
        range_end: end,
        ..RangeRequest::default()
    }
}
