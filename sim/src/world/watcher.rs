//! Simulates watch clients: fast and slow ones, with past and future start revisions, across
//! crashes of their members. The events they receive are part of the history.
//!
//! A watcher has one stream at a time, with one or more watches on it. When the stream ends, it
//! opens another one at the next member. It then either resumes after the last received event or
//! starts at a new revision. If an additional watch ends, it is created again on the same stream.

mod convert;
mod keep_alives;
mod lateness;
mod responses;

use std::collections::{BTreeMap, VecDeque};

use fated_core::kernel::{Credentials, Entropy, Event, Identity, LogIndex, StreamId, StreamItem};
use fated_proto::{etcdserverpb as rpc, etcdserverpb::watch_request::RequestUnion};
use fated_proxy::ProxyEvent;

use self::{
    convert::{create_request, request},
    keep_alives::KeepAliveStreams,
};
use crate::{
    check::{history as h, users::Demand},
    plan::{Plan, watching::WatcherPlan},
    world::{
        api::carries_watcher,
        client::Clients,
        env::Environment,
        event::{ApiEvent, WatcherEvent, WorldEvent},
        hosts::Hosts,
        network::Network,
        proxies::is_watcher_proxied,
        work::requests::watch_request_event,
        workload::ClientIo,
    },
};

/// First client number of watchers in the history.
const FIRST_CLIENT: u64 = 1000;
/// Time for which a watcher keeps its stream open after it cancelled its watch, in nanoseconds.
const OPEN_AFTER_CANCEL_NANOS: u64 = 400_000_000;

/// All watchers and the history of their streams.
#[derive(Debug)]
pub struct Watchers {
    watchers: Vec<WatchClient>,
    open: BTreeMap<StreamId, usize>,
    streams: u64,
    entropy: Entropy,
    /// All received items, in chronological order.
    history: Vec<h::WatchRecord>,
    /// Whether watchers have stopped opening streams.
    stopped: bool,
    pub keep_alives: KeepAliveStreams,
    /// Recent time at which the cluster was idle, with its revision.
    mark: Option<(u64, i64)>,
    /// Members without a leader, by slot and run.
    leaderless: BTreeMap<(usize, u64), LeaderlessPeriod>,
}

/// State of a member without a leader.
#[derive(Clone, Copy, Debug)]
struct LeaderlessPeriod {
    /// Start of the time without a leader, by the member's own clock.
    since: u64,
    /// Number of turns that ended after the time limit for streams that require a leader.
    overdue: u32,
}

#[derive(Default, Debug)]
struct WatchClient {
    plan: WatcherPlan,
    member: usize,
    /// Run of the member that has its stream.
    boot: u64,
    /// Number of watches that it has requested on its stream.
    requested: i64,
    /// Highest revision received.
    revision: i64,
    /// Revision at which each planned watch resumes.
    next: Vec<i64>,
    /// Watches on its stream, by watch ID.
    watches: BTreeMap<i64, SimWatch>,
    /// Requested watches, oldest first. A member creates them in that order.
    pending_creates: VecDeque<SimWatch>,
    /// Time of its last request for a watch or a cancellation, and of the last response.
    sent_at: u64,
    last_arrival: u64,
    /// Last time at which the cluster was idle, so that no catch-up was running.
    idle_at: u64,
    /// Whether it cancelled its watch and is checking that no more events arrive.
    cancelled: bool,
    /// Watches it has cancelled, and a copy of that list for each pending progress request.
    pending_cancels: Vec<i64>,
    cancels_before_progress: VecDeque<Vec<i64>>,
    /// Time of a progress request that must be answered, unless another response follows.
    progress_due: Option<u64>,
}

/// Watch on a stream.
#[derive(Clone, Debug)]
struct SimWatch {
    /// Index in the watcher's plan.
    plan: usize,
    request: h::WatchRequest,
    sent_at: u64,
    /// Watch ID chosen by the client, or 0 to let the member choose.
    id: i64,
    /// First revision whose events may not have been received.
    next: i64,
    /// Highest revision in the headers of its responses.
    seen: i64,
    /// Applied index of the member when the watch was requested.
    applied: LogIndex,
}

impl Watchers {
    /// Creates the watchers of a plan. None has started.
    pub fn new(plan: &Plan, entropy: Entropy) -> Self {
        let watcher = |(number, watcher_plan): (usize, &WatcherPlan)| WatchClient {
            plan: watcher_plan.clone(),
            member: number % plan.cluster.members,
            revision: 1,
            next: vec![0; watcher_plan.more.len() + 1],
            ..WatchClient::default()
        };
        Self {
            watchers: plan.watchers.iter().enumerate().map(watcher).collect(),
            open: BTreeMap::new(),
            streams: 0,
            entropy,
            history: Vec::new(),
            stopped: false,
            keep_alives: KeepAliveStreams::default(),
            mark: None,
            leaderless: BTreeMap::new(),
        }
    }

    /// Returns all received items in chronological order.
    pub fn history(&self) -> &[h::WatchRecord] {
        &self.history
    }

    /// Stops opening streams.
    pub fn stop(&mut self) {
        self.stopped = true;
    }

    /// Opens the first stream of every watcher.
    pub fn start_watchers(&self, env: &mut Environment) {
        for watcher in 0..self.watchers.len() {
            schedule(env, 0, WatcherEvent::Open { watcher });
        }
    }

    /// Handles an event between a watcher and a member.
    pub fn on_watch(&mut self, io: &mut ClientIo<'_>, clients: &mut Clients, item: WatcherEvent) {
        match item {
            WatcherEvent::Open { watcher } => self.open_stream(io, clients, watcher),
            WatcherEvent::Receive { stream, item } => self.on_receive(io, clients, stream, *item),
            WatcherEvent::Lost { stream } => self.end_stream(io, stream),
            WatcherEvent::Progress { stream } => {
                if let Some(&number) = self.open.get(&stream) {
                    io.env.counters.hit("watch: progress asked for");
                    let watcher = &mut self.watchers[number];
                    watcher
                        .cancels_before_progress
                        .push_back(watcher.pending_cancels.clone());
                    watcher.on_progress_request(io.env.now());
                    let union = RequestUnion::ProgressRequest(rpc::WatchProgressRequest {});
                    let event = watch_request_event(stream, union);
                    self.send_from_watcher(io, number, event);
                }
            }
            WatcherEvent::Recreate { stream } => self.recreate_watch(io, stream),
            WatcherEvent::End { stream } => self.on_end(io, stream),
        }
    }

    /// Closes the stream of a watcher. Some watchers cancel their watch first.
    fn on_end(&mut self, io: &mut ClientIo<'_>, stream: StreamId) {
        let Some(number) = self.open.get(&stream).copied() else {
            return;
        };
        let watcher = &mut self.watchers[number];
        if watcher.plan.cancels && !watcher.cancelled {
            watcher.cancelled = true;
            let first = watcher.watches.iter().find(|(_, watch)| watch.plan == 0);
            let first = first.map_or(0, |(id, _)| *id);
            self.cancel(io, number, stream, first);
            let end = WatcherEvent::End { stream };
            return schedule(io.env, OPEN_AFTER_CANCEL_NANOS, end);
        }
        self.send_from_watcher(io, number, Event::StreamClosed { stream });
        self.end_stream(io, stream);
    }

    /// Delivers an event to the member or proxy that serves a watcher.
    fn send_from_watcher(&self, io: &mut ClientIo<'_>, number: usize, event: Event) {
        let at = self.watchers[number].member;
        if is_watcher_proxied(&io.env.plan, number) {
            io.proxies.proxy_event(io.env, ProxyEvent::Client(event));
        } else if carries_watcher(&io.env.plan, number) {
            io.env
                .schedule_after(0, ApiEvent::from_client(at, number, event));
        } else {
            io.hosts.deliver(io.env, at, event);
        }
    }

    fn open_stream(&mut self, io: &mut ClientIo<'_>, clients: &Clients, number: usize) {
        if self.stopped {
            return;
        }
        let at = self.watchers[number].member;
        if !io.hosts[at].serving && !is_watcher_proxied(&io.env.plan, number) {
            return self.open_later(io.env, io.hosts, number);
        }
        self.streams += 1;
        let stream = StreamId::new(self.streams);
        self.open.insert(stream, number);
        let watcher = &mut self.watchers[number];
        (watcher.boot, watcher.requested) = (io.hosts[at].boot, 0);
        watcher.watches.clear();
        watcher.pending_creates.clear();
        watcher.cancelled = false;
        watcher.pending_cancels.clear();
        watcher.cancels_before_progress.clear();
        watcher.last_arrival = 0;
        let count = watcher.next.len();
        let keep = watcher.plan.keep_ms * 1_000_000;
        let swaps = watcher.plan.swaps_ms * 1_000_000;
        io.env.counters.hit("watch: stream opened");
        let credentials = Credentials {
            require_leader: self.watchers[number].plan.requires_leader,
            identity: self
                .user_of(io.env, number)
                .unwrap_or(clients.direct_credentials().identity),
            ..clients.direct_credentials()
        };
        let opened = Event::StreamOpened {
            stream,
            credentials,
        };
        self.send_from_watcher(io, number, opened);
        let requires_leader = self.watchers[number].plan.requires_leader;
        if requires_leader && !is_watcher_proxied(&io.env.plan, number) {
            self.keep_alives.open_keep_alives(io, stream, at);
        }
        for plan in 0..count {
            let create = self.add_watch(io, clients, number, plan, 0);
            let event = watch_request_event(stream, create);
            self.send_from_watcher(io, number, event);
        }
        if swaps > 0 && count > 1 {
            schedule(io.env, swaps, WatcherEvent::Recreate { stream });
        }
        schedule(io.env, keep / 2, WatcherEvent::Progress { stream });
        schedule(io.env, keep, WatcherEvent::End { stream });
    }

    /// Returns the identity of a watcher that connects as a user.
    fn user_of(&self, env: &Environment, number: usize) -> Option<Identity> {
        let user = self.watchers[number].plan.user;
        let user = user.filter(|_| !is_watcher_proxied(&env.plan, number))?;
        Some(Identity::Certificate(format!("u{user}").into()))
    }

    /// Registers a watch and returns the request that creates it. It starts where the plan
    /// specifies, or after a compaction.
    fn add_watch(
        &mut self,
        io: &mut ClientIo<'_>,
        clients: &Clients,
        number: usize,
        plan: usize,
        compacted: i64,
    ) -> RequestUnion {
        let listed = clients.shared.listed();
        let watcher = &mut self.watchers[number];
        let member = &io.hosts[watcher.member];
        let next = match watcher.plan.resumes {
            true => watcher.next[plan].max(compacted),
            false => compacted,
        };
        let watch = SimWatch {
            plan,
            request: request(
                &watcher.plan.watches()[plan],
                next,
                watcher.revision,
                listed,
            ),
            sent_at: io.env.now(),
            id: match number % 2 {
                // No id that the member has generated so far is as high as the number of requests.
                _ if watcher.plan.mixes_ids => watcher.requested * (watcher.requested % 2),
                0 => 0,
                _ => io.env.now().cast_signed() / 1000 * 16 + plan as i64 + 1,
            },
            next: 0,
            seen: 0,
            applied: member.view.applied.max(member.committed_at_boot),
        };
        (watcher.requested, watcher.sent_at) = (watcher.requested + 1, io.env.now());
        let mut create = create_request(&watch.request);
        create.watch_id = watch.id;
        watcher.pending_creates.push_back(watch);
        if plan > 0 {
            io.env.counters.hit("watch: created beside another");
        }
        RequestUnion::CreateRequest(create)
    }

    fn cancel(&mut self, io: &mut ClientIo<'_>, number: usize, stream: StreamId, watch_id: i64) {
        io.env.counters.hit("watch: cancelled by its client");
        self.watchers[number].pending_cancels.push(watch_id);
        self.watchers[number].sent_at = io.env.now();
        let cancel = RequestUnion::CancelRequest(rpc::WatchCancelRequest { watch_id });
        let event = watch_request_event(stream, cancel);
        self.send_from_watcher(io, number, event);
    }

    /// Cancels the oldest additional watch. It is created again after the cancellation is
    /// confirmed.
    fn recreate_watch(&mut self, io: &mut ClientIo<'_>, stream: StreamId) {
        let Some(number) = self.open.get(&stream).copied() else {
            return;
        };
        let watcher = &self.watchers[number];
        let pause = watcher.plan.swaps_ms * 1_000_000;
        let mut watches = watcher.watches.iter();
        if let Some((id, _)) = watches.find(|(_, watch)| watch.plan > 0) {
            self.cancel(io, number, stream, *id);
            // The cancellation must be confirmed before the progress response.
            schedule(io.env, 0, WatcherEvent::Progress { stream });
        }
        schedule(io.env, pause, WatcherEvent::Recreate { stream });
    }

    fn open_later(&mut self, env: &mut Environment, hosts: &Hosts, number: usize) {
        let next_slot = hosts.next_slot(self.watchers[number].member);
        let watcher = &mut self.watchers[number];
        watcher.member = next_slot;
        let pause = self.entropy.between(1_000_000, 300_000_000);
        schedule(env, pause, WatcherEvent::Open { watcher: number });
    }

    /// Checks a stream item against the current state of the member that emits it.
    pub fn check_stream_item(
        &self,
        env: &mut Environment,
        hosts: &Hosts,
        clients: &mut Clients,
        stream: StreamId,
        item: &StreamItem,
    ) {
        let Some(&number) = self.open.get(&stream) else {
            return;
        };
        let at = self.watchers[number].member;
        self.check_leader_lost(env, hosts, number, at, item);
        if let StreamItem::Watch { response, .. } = item
            && let Some(header) = &response.header
        {
            clients.check_header(env, hosts, at, header);
        }
    }

    /// Sends a stream item to its reader. Items arrive in order and are read at the reader's speed.
    pub fn on_stream_item(
        &mut self,
        env: &mut Environment,
        network: &mut Network,
        clients: &mut Clients,
        stream: StreamId,
        item: StreamItem,
    ) {
        let Some(number) = self.open.get(&stream).copied() else {
            let recipes = &mut clients.shared.recipes;
            return recipes.on_recipe_stream(env, network, stream, item);
        };
        let delay = network.client_delay();
        let slow = self
            .entropy
            .below(self.watchers[number].plan.slow_us * 1000);
        let watcher = &mut self.watchers[number];
        let arrival = (env.now() + delay).max(watcher.last_arrival + slow);
        watcher.last_arrival = arrival;
        let item = Box::new(item);
        let receive = WorldEvent::Watch(WatcherEvent::Receive { stream, item });
        env.schedule_at(arrival, receive);
    }

    fn on_receive(
        &mut self,
        io: &mut ClientIo<'_>,
        clients: &mut Clients,
        stream: StreamId,
        item: StreamItem,
    ) {
        let Some(number) = self.open.get(&stream).copied() else {
            return;
        };
        let StreamItem::Watch { response, bytes } = item else {
            io.env.counters.hit("watch: stream ended by the member");
            return self.end_stream(io, stream);
        };
        let credit = Event::StreamCredit { stream, bytes };
        self.send_from_watcher(io, number, credit);
        let watcher = &mut self.watchers[number];
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        watcher.revision = watcher.revision.max(revision);
        if response.canceled && response.compact_revision > 0 {
            io.env.counters.hit("watch: ended by a compaction");
        } else if !response.events.is_empty() {
            let count = response.events.len() as u64;
            io.env.counters.add("watch: events", count);
        } else if !response.created && !response.canceled {
            io.env.counters.hit("watch: progress told");
        }
        let skipped = watcher.skipped(&response).map(|watch| watch.id);
        let skipped = skipped.or_else(|| watcher.unconfirmed_cancellation(&response));
        let watch = watcher.record_response(&response, revision);
        let is_cancelled = watcher.cancelled;
        if let Some(skipped) = skipped {
            let message = format!("watcher {number} received {response:?} before {skipped:?}");
            let guarantee = "every watch that is asked for is answered";
            io.env.fail_guarantee(guarantee, message);
        }
        if let Some(watch) = watch.as_ref().filter(|_| response.created) {
            self.check_permission(io.env, clients, number, watch, &response);
        }
        let create = watch.as_ref().map(|watch| (watch.sent_at, &watch.request));
        let item = fated_record::convert::watch_item(&response, create);
        self.record_item(io.env, stream, number, item);
        let Some(watch) = watch.filter(|_| response.canceled) else {
            return;
        };
        if watch.plan > 0 && response.created {
            io.env.counters.hit("watch: refused beside another");
        } else if watch.plan > 0 {
            io.env.counters.hit("watch: created anew on its stream");
            let compacted = response.compact_revision;
            let create = self.add_watch(io, clients, number, watch.plan, compacted);
            let event = watch_request_event(stream, create);
            self.send_from_watcher(io, number, event);
        } else if !is_cancelled {
            self.send_from_watcher(io, number, Event::StreamClosed { stream });
            self.end_stream(io, stream);
        }
    }

    fn check_permission(
        &self,
        env: &Environment,
        clients: &mut Clients,
        number: usize,
        watch: &SimWatch,
        response: &rpc::WatchResponse,
    ) {
        // Only permission errors have a gRPC code.
        let is_denied = response.cancel_reason.starts_with("rpc error");
        let identity = self.user_of(env, number);
        if is_denied || (identity.is_some() && !response.canceled) {
            let request = &watch.request;
            clients.check_watch_permission(
                (self.watchers[number].member, watch.applied),
                identity.unwrap_or(Identity::Member),
                Demand::of_watch(request.key.bytes(), request.range_end.bytes()),
                is_denied,
            );
        }
    }

    /// Ends the streams of a stopped member. Watchers are notified at once if its machine has
    /// power, and otherwise after a timeout.
    pub fn drop_streams(&self, io: &mut ClientIo<'_>, at: usize) {
        let env = &mut *io.env;
        for (&stream, &number) in &self.open {
            let is_relayed =
                is_watcher_proxied(&env.plan, number) || carries_watcher(&env.plan, number);
            if self.watchers[number].member == at && !is_relayed {
                let delay = io.network.detection_delay(&io.hosts[at]);
                schedule(env, delay, WatcherEvent::Lost { stream });
            }
        }
    }

    fn end_stream(&mut self, io: &mut ClientIo<'_>, stream: StreamId) {
        self.keep_alives.close_keep_alives(io, stream);
        if let Some(number) = self.open.remove(&stream) {
            self.record_item(io.env, stream, number, h::WatchItem::Closed);
            self.open_later(io.env, io.hosts, number);
        }
    }

    fn record_item(
        &mut self,
        env: &Environment,
        stream: StreamId,
        number: usize,
        item: h::WatchItem,
    ) {
        let member = self.watchers[number].member;
        self.history.push(h::WatchRecord {
            client: FIRST_CLIENT + number as u64,
            stream: stream.get(),
            time: env.now(),
            endpoint: format!("m{member}"),
            item,
        });
    }
}

fn schedule(env: &mut Environment, delay: u64, event: WatcherEvent) {
    env.schedule_after(delay, WorldEvent::Watch(event));
}
