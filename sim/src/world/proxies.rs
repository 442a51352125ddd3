//! Simulates a proxy between the members and some of the clients and watchers. It runs the
//! production proxy on a simulated host. Its clients are subject to the same checks as all others.
//!
//! When a member stops, its connections to the proxy break immediately if its machine has power,
//! and otherwise after a timeout. Open connections lose no data.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
};

use fated_core::kernel::{
    ApiError, CallId, Credentials, Effect, Event, Instant, Request, Response, StreamId, StreamItem,
    StreamRequest,
};
use fated_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, watch_request,
};
use fated_proxy::{Failure, Proxy, ProxyEffect, ProxyEvent, ProxySettings};

use crate::{
    observe::Violation,
    plan::Plan,
    world::{Item, World, client::Answer, work::requests::over_the_wire},
};

/// First ID of the proxy's calls and streams at members.
const FIRST: u64 = 1 << 50;
/// Bits of a call id that hold the number of the proxy's request. Those above hold the attempt.
const ASK_BITS: u32 = 32;
/// Number of low bits of a stream ID that hold the ID of the proxy's watch. A resumed watch gets a
/// new stream, like on a new connection.
const SOURCE_BITS: u32 = 24;
/// Time until the proxy detects that a machine without power is unreachable, in nanoseconds.
const UNREACHABLE_AFTER_NANOS: u64 = 2_000_000_000;
/// Duration of a step of the proxy, in nanoseconds.
const STEP: u64 = 20_000;

const OWN_WRITES: &str = "what was written through a proxy is read there";

/// Event between the proxy and its clients or members.
#[derive(Debug)]
pub enum ProxyItem {
    /// Timer that lets the proxy run if it is due.
    Turn,
    /// Arrival of an event at a member.
    Arrive { at: usize, event: Box<Event> },
    /// Arrival of an event at the proxy.
    Event(Box<ProxyEvent>),
}

/// The proxy, its connections, and bit sets of the clients and watchers that use it.
#[derive(Debug)]
pub struct Proxies {
    proxy: Option<Proxy>,
    clients: u64,
    watchers: u64,
    inbox: VecDeque<ProxyEvent>,
    /// Time of its next turn.
    turn_at: Option<u64>,
    /// Members with pending requests of the proxy.
    asked: BTreeMap<CallId, usize>,
    /// Number of times each request was sent.
    attempts: BTreeMap<CallId, u64>,
    /// Member and stream of each watch of the proxy.
    watched: BTreeMap<StreamId, (usize, StreamId)>,
    /// Number of streams opened at members.
    opened: u64,
    /// Last arrival time for each watch, which keeps its items in order.
    last_arrival: BTreeMap<StreamId, u64>,
    /// Revision of the newest acknowledged write of each key. `wanted` is the minimum revision that
    /// pending reads must return.
    written: BTreeMap<Vec<u8>, i64>,
    wanted: BTreeMap<CallId, i64>,
}

impl Proxies {
    /// Creates the proxy, if the plan has one.
    pub fn new(plan: &Plan) -> Self {
        let settings = || ProxySettings {
            endpoints: (0..plan.cluster.members)
                .map(|at| format!("m{at}"))
                .collect(),
            sync_interval: None,
            namespace: Default::default(),
            advertised: None,
            registration: None,
            ordered: true,
        };
        let is_used = plan.proxy.clients | plan.proxy.watchers > 0;
        Self {
            proxy: is_used.then(|| Proxy::new(settings(), plan.seed)),
            clients: plan.proxy.clients,
            watchers: plan.proxy.watchers,
            inbox: VecDeque::new(),
            turn_at: None,
            asked: BTreeMap::new(),
            attempts: BTreeMap::new(),
            watched: BTreeMap::new(),
            opened: 0,
            last_arrival: BTreeMap::new(),
            written: BTreeMap::new(),
            wanted: BTreeMap::new(),
        }
    }

    /// Returns true if the client sends this request through the proxy.
    pub fn serves(&self, client: usize, request: &Request) -> bool {
        let is_served = matches!(
            request,
            Request::Range(_)
                | Request::RangeChunk(_)
                | Request::Put(_)
                | Request::DeleteRange(_)
                | Request::Txn(_)
                | Request::Compact(_)
                | Request::LeaseGrant(_)
                | Request::LeaseRevoke(_)
                | Request::LeaseKeepAlive(_)
                | Request::LeaseTimeToLive(_)
                | Request::LeaseLeases(_)
        );
        self.proxy.is_some() && client < 64 && self.clients >> client & 1 == 1 && is_served
    }

    /// Returns true if the watcher uses the proxy.
    pub fn shows(&self, watcher: usize) -> bool {
        self.proxy.is_some() && watcher < 64 && self.watchers >> watcher & 1 == 1
    }
}

/// Returns the request of the proxy that a call belongs to.
fn ask_of(call: CallId) -> CallId {
    CallId::new((call.get() - FIRST) & ((1 << ASK_BITS) - 1))
}

impl World {
    /// Handles an event of the proxy, or between the proxy and a member.
    pub fn on_proxy(&mut self, item: ProxyItem) {
        match item {
            ProxyItem::Turn => {
                if self.proxies.turn_at == Some(self.now) {
                    self.proxies.turn_at = None;
                    self.proxy_turn();
                }
            }
            ProxyItem::Arrive { at, event } => self.deliver_from_proxy(at, *event),
            ProxyItem::Event(event) => self.proxy_event(*event),
        }
    }

    /// Delivers an event to the proxy.
    pub fn proxy_event(&mut self, event: ProxyEvent) {
        if let ProxyEvent::Client(Event::Call { call, request, .. }) = &event {
            self.proxies.on_call(*call, request);
        }
        self.proxies.inbox.push_back(event);
        self.schedule_proxy_turn(self.now + STEP);
    }

    fn schedule_proxy_turn(&mut self, when: u64) {
        let when = when.max(self.now + 1);
        if self.proxies.turn_at.is_none_or(|at| when < at) {
            self.proxies.turn_at = Some(when);
            self.at(when, Item::Proxy(ProxyItem::Turn));
        }
    }

    fn proxy_turn(&mut self) {
        let mut events: Vec<ProxyEvent> = self.proxies.inbox.drain(..).collect();
        let mut effects = Vec::new();
        let Some(proxy) = &mut self.proxies.proxy else {
            return;
        };
        proxy.step(Instant::from_nanos(self.now), &mut events, &mut effects);
        proxy.check();
        let deadline = proxy.deadline();
        for effect in effects {
            self.execute_proxy(effect);
        }
        if let Some(at) = deadline {
            self.schedule_proxy_turn(at.as_nanos());
        }
    }

    fn send_member(&mut self, at: usize, event: Event) {
        let delay = self.network.client_delay();
        let event = Box::new(event);
        self.after(delay, Item::Proxy(ProxyItem::Arrive { at, event }));
    }

    fn send_proxy(&mut self, delay: u64, event: ProxyEvent) {
        self.after(delay, Item::Proxy(ProxyItem::Event(Box::new(event))));
    }

    fn execute_proxy(&mut self, effect: ProxyEffect) {
        match effect {
            ProxyEffect::Client(Effect::Reply { call, result }) => self.on_proxied(call, result),
            ProxyEffect::Client(Effect::Stream { stream, item }) => {
                self.on_stream_out(stream, item);
            }
            ProxyEffect::Client(_) | ProxyEffect::Turn { .. } | ProxyEffect::Endpoint { .. } => {}
            ProxyEffect::Ask {
                ask,
                endpoint,
                credentials,
                request,
            } => {
                self.counters.hit("proxy: member asked");
                self.proxies.asked.insert(ask, endpoint);
                *self.proxies.attempts.entry(ask).or_default() += 1;
                let call = self.proxies.call_of(ask);
                let request = over_the_wire(&request);
                self.send_member(
                    endpoint,
                    Event::Call {
                        call,
                        credentials,
                        request,
                    },
                );
            }
            ProxyEffect::GiveUp { ask } => {
                if let Some(at) = self.proxies.asked.remove(&ask) {
                    let call = self.proxies.call_of(ask);
                    self.send_member(at, Event::Cancel { call });
                }
            }
            ProxyEffect::Watch {
                source,
                endpoint,
                credentials,
                create,
            } => self.open_proxy_watch(source, endpoint, credentials, *create),
            ProxyEffect::Progress { source } => {
                let progress = WatchProgressRequest {};
                let union = watch_request::RequestUnion::ProgressRequest(progress);
                self.send_proxy_stream_request(source, union);
            }
            ProxyEffect::Unwatch { source } => {
                if let Some((at, stream)) = self.proxies.watched.remove(&source) {
                    self.send_member(at, Event::StreamClosed { stream });
                }
            }
        }
    }

    fn open_proxy_watch(
        &mut self,
        source: StreamId,
        at: usize,
        credentials: Credentials,
        create: WatchCreateRequest,
    ) {
        self.counters.hit("proxy: watch at a member");
        let resumes = self.proxies.last_arrival.contains_key(&source);
        self.counters.add(
            "proxy: watch taken up at another member",
            u64::from(resumes),
        );
        self.proxies.opened += 1;
        let stream = StreamId::new(FIRST + (self.proxies.opened << SOURCE_BITS) + source.get());
        self.proxies.watched.insert(source, (at, stream));
        self.proxies.last_arrival.entry(source).or_insert(self.now);
        let credentials = Credentials {
            require_leader: true,
            ..credentials
        };
        // Events of one stream arrive in order.
        let delay = self.network.client_delay();
        let opened = Event::StreamOpened {
            stream,
            credentials,
        };
        let union = watch_request::RequestUnion::CreateRequest(create);
        for event in [opened, stream_item(stream, union)] {
            let event = Box::new(event);
            self.after(delay, Item::Proxy(ProxyItem::Arrive { at, event }));
        }
    }

    fn send_proxy_stream_request(&mut self, source: StreamId, union: watch_request::RequestUnion) {
        if let Some((at, stream)) = self.proxies.watched.get(&source).copied() {
            self.send_member(at, stream_item(stream, union));
        }
    }

    /// Handles the arrival of an event from the proxy at a member's machine.
    fn deliver_from_proxy(&mut self, at: usize, event: Event) {
        if let Event::StreamOpened { stream, .. } = &event
            && !self.proxies.is_open(*stream)
        {
            return; // the connection broke before the event arrived
        }
        if self.members[at].serving {
            return self.event_now(at, event);
        }
        let delay = match self.members[at].powered {
            true => self.network.client_delay(),
            false => UNREACHABLE_AFTER_NANOS,
        };
        let failure = Failure::Unreachable;
        match event {
            Event::Call { call, .. } => {
                let ask = ask_of(call);
                if self.proxies.call_of(ask) == call && self.proxies.asked.remove(&ask).is_some() {
                    let outcome = Err(failure);
                    self.send_proxy(delay, ProxyEvent::Answered { ask, outcome });
                }
            }
            Event::StreamOpened { stream, .. } => {
                let source = source_of(stream);
                if self.proxies.watched.remove(&source).is_some() {
                    self.send_proxy(delay, ProxyEvent::Unwatched { source, failure });
                }
            }
            _ => {}
        }
    }

    /// Forwards a response to the proxy. Returns false if the call is not from the proxy.
    pub fn forward_response_to_proxy(
        &mut self,
        call: CallId,
        result: &Result<Response, ApiError>,
    ) -> bool {
        if call.get() < FIRST {
            return false;
        }
        let ask = ask_of(call);
        if self.proxies.call_of(ask) == call && self.proxies.asked.remove(&ask).is_some() {
            let outcome = result.clone().map(Response::joined).map_err(Failure::Said);
            let delay = self.network.client_delay();
            self.send_proxy(delay, ProxyEvent::Answered { ask, outcome });
        }
        true
    }

    /// Forwards a stream item to the proxy. Returns false if the stream is not from the proxy.
    pub fn forward_item_to_proxy(&mut self, stream: StreamId, item: &StreamItem) -> bool {
        if stream.get() < FIRST {
            return false;
        }
        if !self.proxies.is_open(stream) {
            return true;
        }
        let source = source_of(stream);
        let (at, _) = self.proxies.watched[&source];
        let event = match item.clone().single() {
            StreamItem::Watch { response, bytes } => {
                self.event_now(at, Event::StreamCredit { stream, bytes });
                ProxyEvent::Watched { source, response }
            }
            StreamItem::End(error) => {
                self.proxies.watched.remove(&source);
                let failure = Failure::Said(error);
                ProxyEvent::Unwatched { source, failure }
            }
            StreamItem::Shared { .. } => unreachable!("it was made single"),
        };
        let delay = self.network.client_delay();
        let last = self.proxies.last_arrival.entry(source).or_default();
        *last = (self.now + delay).max(*last + 1);
        let (when, event) = (*last, Box::new(event));
        self.at(when, Item::Proxy(ProxyItem::Event(event)));
        true
    }

    /// Breaks the proxy's connections to a stopped member.
    pub fn drop_proxied(&mut self, at: usize) {
        if self.proxies.proxy.is_none() {
            return; // without a proxy, draw no random numbers
        }
        let delay = match self.members[at].powered {
            true => self.network.client_delay(),
            false => UNREACHABLE_AFTER_NANOS,
        };
        let failure = Failure::Lost;
        let asked = self.proxies.asked.iter().filter(|(_, asked)| **asked == at);
        let asked: Vec<CallId> = asked.map(|(ask, _)| *ask).collect();
        for ask in asked {
            self.proxies.asked.remove(&ask);
            let outcome = Err(failure);
            self.send_proxy(delay, ProxyEvent::Answered { ask, outcome });
        }
        let watched = self.proxies.watched.iter();
        let watched = watched.filter(|(_, watched)| watched.0 == at);
        let watched: Vec<StreamId> = watched.map(|(source, _)| *source).collect();
        for source in watched {
            self.proxies.watched.remove(&source);
            // Deliver the failure after all items that the member sent before.
            let last = self.proxies.last_arrival.get(&source).copied();
            let when = (self.now + delay).max(last.unwrap_or_default() + 1);
            let event = Box::new(ProxyEvent::Unwatched { source, failure });
            self.at(when, Item::Proxy(ProxyItem::Event(event)));
        }
    }

    /// Handles a response of the proxy to a client.
    fn on_proxied(&mut self, call: CallId, result: Result<Response, ApiError>) {
        self.counters.hit("proxy: client answered");
        if let Some(message) = self.proxies.on_reply(call, &result) {
            self.fail(Violation::new(OWN_WRITES, message));
        }
        match self.network.loses_client() {
            true => self.counters.hit("client: answer lost"),
            false => self.answer(call, Answer::Said(result)),
        }
    }
}

/// Returns the watch of the proxy that a stream at a member serves.
fn source_of(stream: StreamId) -> StreamId {
    StreamId::new(stream.get() & ((1 << SOURCE_BITS) - 1))
}

impl Proxies {
    /// Returns the id of the last attempt to send a request. A member may still hold earlier ones
    /// whose connection has broken, so each has an id of its own.
    fn call_of(&self, ask: CallId) -> CallId {
        let repeated = self.attempts.get(&ask).map_or(0, |attempts| attempts - 1);
        CallId::new(FIRST + (repeated << ASK_BITS) + ask.get())
    }

    /// Returns true if the proxy has not closed the stream.
    fn is_open(&self, stream: StreamId) -> bool {
        let found = self.watched.get(&source_of(stream));
        found.is_some_and(|(_, open)| *open == stream)
    }

    /// Records the minimum revision for a serializable read: that of the newest write acknowledged
    /// before it.
    fn on_call(&mut self, call: CallId, request: &Request) {
        let Request::Range(range) = request else {
            return;
        };
        if !range.serializable || range.revision > 0 {
            return;
        }
        let key = range.key.to_vec();
        let end = match &range.range_end[..] {
            b"" => Bound::Included(key.clone()),
            b"\0" => Bound::Unbounded,
            end => Bound::Excluded(end.to_vec()),
        };
        if matches!(&end, Bound::Excluded(end) if *end <= key) {
            return;
        }
        let written = self.written.range((Bound::Included(key), end));
        if let Some(revision) = written.map(|(_, revision)| *revision).max() {
            self.wanted.insert(call, revision);
        }
    }

    /// Returns an error message if a read returned a revision that is too low.
    fn on_reply(&mut self, call: CallId, result: &Result<Response, ApiError>) -> Option<String> {
        let wanted = self.wanted.remove(&call)?;
        let Ok(Response::Range(range)) = result else {
            return None;
        };
        let shown = range.header.as_ref().map_or(0, |header| header.revision);
        (shown < wanted).then(|| format!("{call:?} shows revision {shown}, not {wanted}"))
    }

    /// Records a write that was acknowledged through the proxy.
    pub fn on_written(&mut self, request: &Request, response: &Response) {
        if let (Request::Put(put), Response::Put(answer)) = (request, response) {
            let revision = answer.header.as_ref().map_or(0, |header| header.revision);
            let newest = self.written.entry(put.key.to_vec()).or_default();
            *newest = revision.max(*newest);
        }
    }
}

fn stream_item(stream: StreamId, union: watch_request::RequestUnion) -> Event {
    let request_union = Some(union);
    let item = StreamRequest::Watch(WatchRequest { request_union });
    Event::StreamItem { stream, item }
}
