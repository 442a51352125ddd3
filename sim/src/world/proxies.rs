//! Simulates a proxy between the members and some of the clients and watchers. It runs the
//! production proxy on a simulated host. Its clients are subject to the same checks as all others.
//!
//! When a member stops, its connections to the proxy break immediately if its machine has power,
//! and otherwise after a timeout. Open connections lose no data.

mod monitor;
mod namespace;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use fated_core::{
    apply::is_serializable,
    kernel::{
        ApiError, CallId, Credentials, Effect, Event, Instant, Request, Response, StreamId,
        StreamItem,
    },
    mvcc::KeyRange,
    requests,
};
use fated_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, TxnRequest, TxnResponse, WatchCreateRequest,
    WatchProgressRequest, request_op, response_op, watch_request,
};
use fated_proxy::{Proxy, ProxyEffect, ProxyEvent, ProxySettings, UpstreamError};

use self::monitor::ProxyMonitor;
use crate::{
    observe::guarantees::PROXY_RELAYS,
    plan::Plan,
    world::{
        env::Environment,
        event::{ClientReply, ProxyHostEvent, WorldEvent},
        hosts::Hosts,
        network::Network,
        work::requests::{round_trip, watch_request_event},
    },
};

/// First ID of the proxy's calls and streams at members.
const FIRST_ID: u64 = 1 << 50;
/// Bits of a call id that hold the number of the proxy's request. Those above hold the attempt.
const REQUEST_BITS: u32 = 32;
/// Number of low bits of a stream ID that hold the ID of the proxy's watch. A resumed watch gets a
/// new stream, like on a new connection.
const SOURCE_BITS: u32 = 24;
/// Duration of a step of the proxy, in nanoseconds.
const STEP_NANOS: u64 = 20_000;

/// Interval at which the proxy follows the changes of the members.
const SYNC_INTERVAL: Duration = Duration::from_secs(2);

const OWN_WRITES: &str = "what was written through a proxy is read there";

/// The proxy and its connections to the members.
#[derive(Debug, Default)]
pub struct ProxyHost {
    proxy: Option<Proxy>,
    monitor: ProxyMonitor,
    /// Slot of each of its endpoints.
    slots: Vec<usize>,
    inbox: VecDeque<ProxyEvent>,
    /// Time of its next turn.
    turn_at: Option<u64>,
    /// Members with pending requests of the proxy.
    pending: BTreeMap<CallId, usize>,
    /// Number of times each request was sent.
    attempts: BTreeMap<CallId, u64>,
    /// Member and stream of each watch of the proxy.
    watches: BTreeMap<StreamId, (usize, StreamId)>,
    /// Number of streams opened at members.
    opened: u64,
    /// Last arrival time for each watch, which keeps its items in order.
    last_arrival: BTreeMap<StreamId, u64>,
    /// Last arrival time of an event at each member.
    last_sent: BTreeMap<usize, u64>,
    /// Revision of the newest acknowledged write of each key and range end.
    written: BTreeMap<(Bytes, Bytes), i64>,
    /// Minimum revision that each pending read must return.
    min_revision: BTreeMap<CallId, i64>,
}

impl ProxyHost {
    /// Creates the proxy, if the plan has one.
    pub fn new(plan: &Plan) -> Self {
        let settings = || ProxySettings {
            endpoints: (0..plan.cluster.members)
                .map(|at| format!("http://m{at}:2379"))
                .collect(),
            sync_interval: (!plan.membership.has_fixed_members()).then_some(SYNC_INTERVAL),
            namespace: if has_namespace(plan) {
                namespace::PREFIX
            } else {
                b""
            }
            .into(),
            advertised: None,
            registration: None,
            ordered: !plan.circumstances.unordered_proxy,
        };
        let is_used = plan.proxy.clients | plan.proxy.watchers > 0;
        Self {
            proxy: is_used.then(|| Proxy::new(settings(), plan.seed)),
            slots: (0..plan.cluster.members).collect(),
            ..Self::default()
        }
    }
}

fn has_namespace(plan: &Plan) -> bool {
    plan.seed.is_multiple_of(2)
}

/// Returns the request of the proxy that a call belongs to.
fn request_id(call: CallId) -> CallId {
    CallId::new((call.get() - FIRST_ID) & ((1 << REQUEST_BITS) - 1))
}

impl ProxyHost {
    /// Delivers an event to the proxy.
    pub fn proxy_event(&mut self, env: &mut Environment, event: ProxyEvent) {
        if let ProxyEvent::Client(Event::Call { call, request, .. }) = &event {
            self.on_call(&env.plan, *call, request);
        }
        // Such a client also has a stream of keep-alives, which ends together with this one.
        if let ProxyEvent::Client(Event::StreamOpened {
            stream,
            credentials,
        }) = &event
            && credentials.require_leader
        {
            let stream = *stream;
            (self.inbox).push_back(ProxyEvent::Client(Event::LeaderRequired { stream }));
        }
        self.inbox.push_back(event);
        self.schedule_proxy_turn(env, env.now() + STEP_NANOS);
    }

    /// Schedules a turn, unless an earlier one is scheduled.
    pub fn schedule_proxy_turn(&mut self, env: &mut Environment, when: u64) {
        let when = when.max(env.now() + 1);
        if self.turn_at.is_none_or(|at| when < at) {
            self.turn_at = Some(when);
            env.schedule_at(when, WorldEvent::Proxy(ProxyHostEvent::Turn));
        }
    }

    /// Runs the proxy if its turn is due. Returns its effects and its next deadline.
    pub fn run_turn(
        &mut self,
        env: &mut Environment,
    ) -> Option<(Vec<ProxyEffect>, Option<Instant>)> {
        let now = self.turn_at.take_if(|at| *at == env.now())?;
        let mut events: Vec<ProxyEvent> = self.inbox.drain(..).collect();
        let mut effects = Vec::new();
        let (proxy, monitor) = (self.proxy.as_mut()?, &mut self.monitor);
        for event in &mut events {
            monitor.on_event(now, event);
            match event {
                _ if !has_namespace(&env.plan) => {}
                ProxyEvent::Answered {
                    outcome: Ok(it), ..
                } => namespace::prefix_response(it),
                ProxyEvent::Watched { response, .. } => {
                    let events = response.events.iter_mut();
                    namespace::prefix_pairs(
                        events.flat_map(|it| it.kv.iter_mut().chain(&mut it.prev_kv)),
                    );
                }
                _ => {}
            }
        }
        proxy.step(Instant::from_nanos(now), &mut events, &mut effects);
        proxy.check();
        for effect in effects.iter_mut().filter(|_| has_namespace(&env.plan)) {
            match effect {
                ProxyEffect::Ask { request, .. } => namespace::strip_request(request),
                ProxyEffect::Watch { create, .. } => {
                    namespace::strip_range(&mut create.key, &mut create.range_end)
                }
                _ => {}
            }
        }
        let fault = effects.iter().find_map(|it| monitor.on_effect(now, it));
        if env.plan.circumstances.unordered_proxy {
            // Only a response from the cache must show earlier writes, because a member may lag.
            self.min_revision
                .retain(|call, _| !monitor.calls.contains(call));
        }
        let endpoints = env.plan.cluster.members;
        if let Some(fault) = fault.or(monitor.on_step_end(now, proxy.deadline(), endpoints)) {
            env.fail_guarantee(PROXY_RELAYS, format!("the proxy {fault}"));
        }
        Some((effects, proxy.deadline()))
    }

    /// Executes an effect of the proxy, except stream items, which the caller passes to watchers.
    pub fn execute_proxy(
        &mut self,
        env: &mut Environment,
        network: &mut Network,
        effect: ProxyEffect,
    ) {
        match effect {
            ProxyEffect::Client(Effect::Reply { call, result }) => {
                self.on_proxy_reply(env, network, call, result)
            }
            ProxyEffect::Client(_) | ProxyEffect::Turn { .. } => {}
            ProxyEffect::Endpoint { url } => {
                env.counters.hit("proxy: endpoint of a new member added");
                let slot = url.trim_start_matches("http://m").trim_end_matches(":2379");
                self.slots
                    .push(slot.parse().expect("members have such URLs"));
            }
            ProxyEffect::Ask {
                ask,
                endpoint,
                credentials,
                request,
            } => {
                env.counters.hit("proxy: member asked");
                let endpoint = self.slots[endpoint];
                self.pending.insert(ask, endpoint);
                *self.attempts.entry(ask).or_default() += 1;
                let event = Event::Call {
                    call: self.attempt_id(ask),
                    credentials,
                    request: round_trip(&request),
                };
                self.send_to_member(env, network, endpoint, event);
            }
            ProxyEffect::GiveUp { ask } => {
                if let Some(at) = self.pending.remove(&ask) {
                    let call = self.attempt_id(ask);
                    self.send_to_member(env, network, at, Event::Cancel { call });
                }
            }
            ProxyEffect::Watch {
                source,
                endpoint,
                credentials,
                create,
            } => {
                let at = self.slots[endpoint];
                self.open_proxy_watch(env, network, source, at, credentials, *create);
            }
            ProxyEffect::Progress { source } => {
                let progress = WatchProgressRequest {};
                let union = watch_request::RequestUnion::ProgressRequest(progress);
                if let Some((at, stream)) = self.watches.get(&source).copied() {
                    self.send_to_member(env, network, at, watch_request_event(stream, union));
                }
            }
            ProxyEffect::Unwatch { source } => {
                if let Some((at, stream)) = self.watches.remove(&source) {
                    self.send_to_member(env, network, at, Event::StreamClosed { stream });
                }
            }
        }
    }

    fn open_proxy_watch(
        &mut self,
        env: &mut Environment,
        network: &mut Network,
        source: StreamId,
        at: usize,
        credentials: Credentials,
        create: WatchCreateRequest,
    ) {
        env.counters.hit("proxy: watch at a member");
        let resumes = self.last_arrival.contains_key(&source);
        env.counters.add(
            "proxy: watch taken up at another member",
            u64::from(resumes),
        );
        self.opened += 1;
        let stream = StreamId::new(FIRST_ID + (self.opened << SOURCE_BITS) + source.get());
        self.watches.insert(source, (at, stream));
        self.last_arrival.entry(source).or_insert(env.now());
        let credentials = Credentials {
            require_leader: true,
            ..credentials
        };
        // Events of one stream arrive in order.
        let delay = network.client_delay();
        let opened = Event::StreamOpened {
            stream,
            credentials,
        };
        let union = watch_request::RequestUnion::CreateRequest(create);
        for event in [opened, watch_request_event(stream, union)] {
            self.schedule_arrival(env, delay, at, event);
        }
    }

    fn send_to_member(
        &mut self,
        env: &mut Environment,
        network: &mut Network,
        at: usize,
        event: Event,
    ) {
        self.schedule_arrival(env, network.client_delay(), at, event);
    }

    /// Schedules the arrival of an event at a member. With several API threads it does not
    /// overtake earlier events, so that their order can be checked.
    fn schedule_arrival(&mut self, env: &mut Environment, delay: u64, at: usize, event: Event) {
        let mut when = env.now() + delay;
        if env.plan.connections.is_some() {
            let last = self.last_sent.entry(at).or_default();
            when = when.max(*last);
            *last = when;
        }
        let event = Box::new(event);
        env.schedule_at(
            when,
            WorldEvent::Proxy(ProxyHostEvent::ToMember { at, event }),
        );
    }

    /// Handles the arrival of an event from the proxy at a member's machine.
    pub fn deliver_from_proxy(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        at: usize,
        event: Event,
    ) {
        if let Event::StreamOpened { stream, .. } = &event
            && !self.is_open(*stream)
        {
            return; // the connection broke before the event arrived
        }
        // If all voters were replaced between two member lists, the operator moves an address.
        if env.faults_ended() && !self.slots.iter().any(|at| hosts.is_voter(*at)) {
            self.slots[0] = hosts.voters().first().copied().unwrap_or(at);
        }
        if hosts[at].serving {
            return hosts.deliver(env, at, event);
        }
        let delay = network.detection_delay(&hosts[at]);
        let failure = UpstreamError::Unreachable;
        match event {
            Event::Call { call, .. } => {
                let ask = request_id(call);
                if self.attempt_id(ask) == call && self.pending.remove(&ask).is_some() {
                    let outcome = Err(failure);
                    send_to_proxy(env, delay, ProxyEvent::Answered { ask, outcome });
                }
            }
            Event::StreamOpened { stream, .. } => {
                let source = source_of(stream);
                if self.watches.remove(&source).is_some() {
                    send_to_proxy(env, delay, ProxyEvent::Unwatched { source, failure });
                }
            }
            _ => {}
        }
    }

    /// Forwards the response to one of its calls to the proxy.
    pub fn forward_response_to_proxy(
        &mut self,
        env: &mut Environment,
        network: &mut Network,
        call: CallId,
        result: Result<Response, ApiError>,
    ) {
        let ask = request_id(call);
        if self.attempt_id(ask) == call && self.pending.remove(&ask).is_some() {
            let outcome = result.map_err(UpstreamError::Said);
            let delay = network.client_delay();
            send_to_proxy(env, delay, ProxyEvent::Answered { ask, outcome });
        }
    }

    /// Forwards a stream item to the proxy. Returns false if the stream is not from the proxy.
    pub fn forward_item_to_proxy(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        stream: StreamId,
        item: &StreamItem,
    ) -> bool {
        if stream.get() < FIRST_ID {
            return false;
        }
        if !self.is_open(stream) {
            return true;
        }
        let source = source_of(stream);
        let (at, _) = self.watches[&source];
        let event = match item.clone().single() {
            StreamItem::Watch { response, .. }
                if !response.events.is_empty() && network.loses_client() =>
            {
                env.counters.hit("proxy: no memory for a response");
                self.execute_proxy(env, network, ProxyEffect::Unwatch { source });
                let failure = UpstreamError::Said(ApiError::TooManyRequests);
                ProxyEvent::Unwatched { source, failure }
            }
            StreamItem::Watch { response, bytes } => {
                let credit = Event::StreamCredit { stream, bytes };
                hosts.deliver(env, at, credit);
                ProxyEvent::Watched { source, response }
            }
            StreamItem::End(error) => {
                self.watches.remove(&source);
                let failure = UpstreamError::Said(error);
                ProxyEvent::Unwatched { source, failure }
            }
            StreamItem::Shared { .. } => unreachable!("`single` converts shared items"),
        };
        let delay = network.client_delay();
        let last = self.last_arrival.entry(source).or_default();
        *last = (env.now() + delay).max(*last + 1);
        let (when, event) = (*last, Box::new(event));
        env.schedule_at(when, WorldEvent::Proxy(ProxyHostEvent::ToProxy(event)));
        true
    }

    /// Breaks the proxy's connections to a stopped member.
    pub fn drop_proxied(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        network: &mut Network,
        at: usize,
    ) {
        if self.proxy.is_none() {
            return; // without a proxy, draw no random numbers
        }
        let delay = network.detection_delay(&hosts[at]);
        let failure = UpstreamError::Lost;
        for (&ask, _) in self.pending.iter().filter(|(_, member)| **member == at) {
            let outcome = Err(failure);
            send_to_proxy(env, delay, ProxyEvent::Answered { ask, outcome });
        }
        for (&source, _) in self.watches.iter().filter(|(_, watch)| watch.0 == at) {
            // Deliver the failure after all items that the member sent before.
            let last = self.last_arrival.get(&source).copied();
            let when = (env.now() + delay).max(last.unwrap_or_default() + 1);
            let event = Box::new(ProxyEvent::Unwatched { source, failure });
            env.schedule_at(when, WorldEvent::Proxy(ProxyHostEvent::ToProxy(event)));
        }
        self.pending.retain(|_, member| *member != at);
        self.watches.retain(|_, watch| watch.0 != at);
    }

    /// Handles a response of the proxy to a client.
    fn on_proxy_reply(
        &mut self,
        env: &mut Environment,
        network: &mut Network,
        call: CallId,
        result: Result<Response, ApiError>,
    ) {
        env.counters.hit("proxy: client answered");
        if let Some(message) = self.on_reply(call, &result) {
            env.fail_guarantee(OWN_WRITES, message);
        }
        match network.loses_client() {
            true => env.counters.hit("client: answer lost"),
            false => network.reply_to_client(env, call, ClientReply::Reply(result)),
        }
    }
}

fn send_to_proxy(env: &mut Environment, delay: u64, event: ProxyEvent) {
    let event = ProxyHostEvent::ToProxy(Box::new(event));
    env.schedule_after(delay, WorldEvent::Proxy(event));
}

/// Returns the watch of the proxy that a stream at a member serves.
fn source_of(stream: StreamId) -> StreamId {
    StreamId::new(stream.get() & ((1 << SOURCE_BITS) - 1))
}

impl ProxyHost {
    /// Returns the id of the last attempt to send a request. A member may still hold earlier ones
    /// whose connection has broken, so each has an id of its own.
    fn attempt_id(&self, ask: CallId) -> CallId {
        let repeated = self.attempts.get(&ask).map_or(0, |attempts| attempts - 1);
        CallId::new(FIRST_ID + (repeated << REQUEST_BITS) + ask.get())
    }

    /// Returns true if the proxy has not closed the stream.
    fn is_open(&self, stream: StreamId) -> bool {
        let found = self.watches.get(&source_of(stream));
        found.is_some_and(|(_, open)| *open == stream)
    }

    /// Records the minimum revision for a serializable read: that of the newest write acknowledged
    /// before it, and in ordered mode that of the newest read.
    fn on_call(&mut self, plan: &Plan, call: CallId, request: &Request) {
        let written = match request {
            Request::Range(range) if range.serializable => {
                let keys = KeyRange::new(&range.key, &range.range_end);
                let written = self.written.iter().filter(|((key, end), _)| {
                    let first = key.max(&range.key);
                    keys.contains(first) && KeyRange::new(key, end).contains(first)
                });
                written.map(|(_, revision)| *revision).max()
            }
            Request::Txn(txn) if is_serializable(txn) => None,
            _ => return,
        };
        let read = (!plan.circumstances.unordered_proxy).then_some(self.monitor.header.revision);
        (self.min_revision).insert(call, written.max(read).unwrap_or(0));
    }

    /// Returns an error message if a read returned a revision that is too low.
    fn on_reply(&mut self, call: CallId, result: &Result<Response, ApiError>) -> Option<String> {
        let min_revision = self.min_revision.remove(&call)?;
        let returned = match result {
            Ok(Response::Range(range)) => range.header.unwrap_or_default().revision,
            Ok(Response::Txn(txn)) => txn.header.unwrap_or_default().revision,
            _ => return None,
        };
        (returned < min_revision)
            .then(|| format!("{call:?} shows revision {returned}, not {min_revision}"))
    }

    /// Records a write that was acknowledged through the proxy.
    pub fn on_written(&mut self, request: &Request, response: &Response) {
        let (header, ranges) = match (request, response) {
            (Request::Put(it), Response::Put(done)) => (done.header, vec![key_of(it)]),
            (Request::DeleteRange(it), Response::DeleteRange(done)) => {
                (done.header, vec![range_of(it)])
            }
            (Request::Txn(it), Response::Txn(done)) => (done.header, written_ranges(it, done)),
            _ => return,
        };
        for range in ranges {
            let newest = self.written.entry(range).or_default();
            *newest = header.unwrap_or_default().revision.max(*newest);
        }
    }
}

fn key_of(put: &PutRequest) -> (Bytes, Bytes) {
    (put.key.clone(), Bytes::new())
}

fn range_of(delete: &DeleteRangeRequest) -> (Bytes, Bytes) {
    (delete.key.clone(), delete.range_end.clone())
}

/// Returns the key and range end of each write that a transaction has executed.
fn written_ranges(txn: &TxnRequest, response: &TxnResponse) -> Vec<(Bytes, Bytes)> {
    use {request_op::Request::*, response_op::Response::ResponseTxn};
    let branch = [&txn.failure, &txn.success][usize::from(response.succeeded)];
    let ops = branch.iter().zip(&response.responses);
    ops.flat_map(|(op, done)| match (&op.request, &done.response) {
        (Some(RequestPut(put)), _) => vec![key_of(put)],
        (Some(RequestDeleteRange(delete)), _) => vec![range_of(delete)],
        (Some(RequestTxn(inner)), Some(ResponseTxn(done))) => written_ranges(inner, done),
        _ => Vec::new(),
    })
    .collect()
}

/// Returns true if the proxy has sent this call to a member.
pub fn is_proxy_call(call: CallId) -> bool {
    call.get() >= FIRST_ID
}

/// Returns true if the client sends this request through the proxy.
pub fn is_request_proxied(plan: &Plan, client: usize, request: &Request) -> bool {
    let is_served = matches!(request, requests!(Kv | Lease));
    client < 64 && plan.proxy.clients >> client & 1 == 1 && is_served
}

/// Returns true if the watcher uses the proxy.
pub fn is_watcher_proxied(plan: &Plan, watcher: usize) -> bool {
    watcher < 64 && plan.proxy.watchers >> watcher & 1 == 1
}
