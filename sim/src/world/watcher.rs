//! Simulates watch clients: fast and slow ones, with past and future start revisions, across
//! crashes of their members. The events they receive are part of the history.
//!
//! A watcher has one stream at a time, with one or more watches on it. When the stream ends, it
//! opens another one at the next member. It then either resumes after the last received event or
//! starts at a new revision. If an additional watch ends, it is created again on the same stream.

use std::collections::{BTreeMap, VecDeque};

use fated_core::kernel::{Credentials, Entropy, Event, StreamId, StreamItem, StreamRequest};
use fated_proto::{etcdserverpb as rpc, mvccpb};
use fated_proxy::ProxyEvent;

use crate::{
    check::history as h,
    observe::Violation,
    plan::{
        Plan,
        watching::{Scope, WatchPlan, WatcherPlan},
    },
    world::{
        Item, World,
        keep_alives::KeepAliveStreams,
        record,
        work::requests::{OBJECTS, name, prefix_range_end},
    },
};

/// First client number of watchers in the history.
const FIRST_CLIENT: u64 = 1000;
/// Time for which a watcher keeps its stream open after it cancelled its watch, in nanoseconds.
const OPEN_AFTER_CANCEL_NANOS: u64 = 400_000_000;

/// Event between a watcher and a member.
#[derive(Debug)]
pub enum WatchItem {
    /// A watcher opens a stream.
    Open { watcher: usize },
    /// The watcher reads an item from the stream.
    Got {
        stream: StreamId,
        item: Box<StreamItem>,
    },
    /// The connection to the member is lost.
    Lost { stream: StreamId },
    /// The watcher requests progress.
    Progress { stream: StreamId },
    /// The watcher cancels an additional watch in order to create it again.
    Swap { stream: StreamId },
    /// The watcher ends its stream.
    End { stream: StreamId },
}

/// All watchers and the history of their streams.
#[derive(Debug)]
pub struct Watchers {
    watchers: Vec<Watcher>,
    open: BTreeMap<StreamId, usize>,
    streams: u64,
    entropy: Entropy,
    /// All received items, in chronological order.
    pub history: Vec<h::WatchRecord>,
    /// Whether watchers have stopped opening streams.
    pub stopped: bool,
    pub keep_alives: KeepAliveStreams,
    /// Members without a leader, by slot and run.
    leaderless: BTreeMap<(usize, u64), Leaderless>,
}

/// State of a member without a leader.
#[derive(Clone, Copy, Debug)]
struct Leaderless {
    /// Start of the time without a leader, by the member's own clock.
    since: u64,
    /// Number of turns that ended after the time limit for streams that require a leader.
    overdue: u32,
}

#[derive(Debug)]
struct Watcher {
    plan: WatcherPlan,
    member: usize,
    /// Highest revision received.
    revision: i64,
    /// Revision at which each planned watch resumes.
    next: Vec<i64>,
    /// Watches on its stream, by watch ID.
    watches: BTreeMap<i64, Watch>,
    /// Requested watches, oldest first. A member creates them in that order.
    asked: VecDeque<Watch>,
    last_arrival: u64,
    /// Whether it cancelled its watch and is checking that no more events arrive.
    cancelled: bool,
    /// Watches it has cancelled, and a copy of that list for each pending progress request.
    ending: Vec<i64>,
    ending_before: VecDeque<Vec<i64>>,
}

/// Watch on a stream.
#[derive(Clone, Debug)]
struct Watch {
    /// Index in the watcher's plan.
    plan: usize,
    request: h::WatchRequest,
    called: u64,
    /// Watch ID chosen by the client, or 0 to let the member choose.
    id: i64,
}

impl Watchers {
    /// Creates the watchers of a plan. None has started.
    pub fn new(plan: &Plan, entropy: Entropy) -> Self {
        let watcher = |(number, plan_of): (usize, &WatcherPlan)| Watcher {
            plan: plan_of.clone(),
            member: number % plan.cluster.members,
            revision: 1,
            next: vec![0; plan_of.more.len() + 1],
            watches: BTreeMap::new(),
            asked: VecDeque::new(),
            last_arrival: 0,
            cancelled: false,
            ending: Vec::new(),
            ending_before: VecDeque::new(),
        };
        Self {
            watchers: plan.watchers.iter().enumerate().map(watcher).collect(),
            open: BTreeMap::new(),
            streams: 0,
            entropy,
            history: Vec::new(),
            stopped: false,
            keep_alives: KeepAliveStreams::default(),
            leaderless: BTreeMap::new(),
        }
    }
}

impl World {
    /// Opens the first stream of every watcher.
    pub fn start_watchers(&mut self) {
        for watcher in 0..self.watchers.watchers.len() {
            self.after(0, Item::Watch(WatchItem::Open { watcher }));
        }
    }

    /// Handles an event between a watcher and a member.
    pub fn on_watch(&mut self, item: WatchItem) {
        match item {
            WatchItem::Open { watcher } => self.open_stream(watcher),
            WatchItem::Got { stream, item } => self.on_watched(stream, *item),
            WatchItem::Lost { stream } => self.end_stream(stream),
            WatchItem::Progress { stream } => {
                if let Some(watcher) = self.watchers.open.get(&stream) {
                    self.counters.hit("watch: progress asked for");
                    let watcher = &mut self.watchers.watchers[*watcher];
                    watcher.ending_before.push_back(watcher.ending.clone());
                    let at = watcher.member;
                    let union = rpc::watch_request::RequestUnion::ProgressRequest(
                        rpc::WatchProgressRequest {},
                    );
                    self.stream_item(at, stream, union);
                }
            }
            WatchItem::Swap { stream } => self.on_swap(stream),
            WatchItem::End { stream } => self.on_end(stream),
        }
    }

    /// Closes the stream of a watcher. Some watchers cancel their watch first.
    fn on_end(&mut self, stream: StreamId) {
        let Some(number) = self.watchers.open.get(&stream).copied() else {
            return;
        };
        let watcher = &mut self.watchers.watchers[number];
        let at = watcher.member;
        if watcher.plan.cancels && !watcher.cancelled {
            watcher.cancelled = true;
            let first = watcher.watches.iter().find(|(_, watch)| watch.plan == 0);
            let first = first.map_or(0, |(id, _)| *id);
            self.cancel(at, stream, first);
            return self.after(
                OPEN_AFTER_CANCEL_NANOS,
                Item::Watch(WatchItem::End { stream }),
            );
        }
        self.send_from_watcher(number, Event::StreamClosed { stream });
        self.end_stream(stream);
    }

    /// Delivers an event to the member or proxy that serves a watcher.
    fn send_from_watcher(&mut self, number: usize, event: Event) {
        match self.proxies.shows(number) {
            true => self.proxy_event(ProxyEvent::Client(event)),
            false => self.event_now(self.watchers.watchers[number].member, event),
        }
    }

    fn open_stream(&mut self, number: usize) {
        if self.watchers.stopped {
            return;
        }
        let at = self.watchers.watchers[number].member;
        if !self.members[at].serving && !self.proxies.shows(number) {
            return self.open_later(number);
        }
        self.watchers.streams += 1;
        let stream = StreamId::new(self.watchers.streams);
        self.watchers.open.insert(stream, number);
        let watcher = &mut self.watchers.watchers[number];
        watcher.watches.clear();
        watcher.asked.clear();
        watcher.cancelled = false;
        watcher.ending.clear();
        watcher.ending_before.clear();
        watcher.last_arrival = 0;
        let count = watcher.next.len();
        let keep = watcher.plan.keep_ms * 1_000_000;
        let swaps = watcher.plan.swaps_ms * 1_000_000;
        self.counters.hit("watch: stream opened");
        let credentials = Credentials {
            require_leader: self.watchers.watchers[number].plan.requires_leader,
            ..self.clients.own_credentials()
        };
        self.send_from_watcher(
            number,
            Event::StreamOpened {
                stream,
                credentials,
            },
        );
        let requires_leader = self.watchers.watchers[number].plan.requires_leader;
        if requires_leader && !self.proxies.shows(number) {
            self.open_keep_alives(stream, at);
        }
        for plan in 0..count {
            self.create(stream, number, plan, 0);
        }
        if swaps > 0 && count > 1 {
            self.after(swaps, Item::Watch(WatchItem::Swap { stream }));
        }
        self.after(keep / 2, Item::Watch(WatchItem::Progress { stream }));
        self.after(keep, Item::Watch(WatchItem::End { stream }));
    }

    /// Requests a watch on an open stream. It starts where the plan specifies, or after a
    /// compaction.
    fn create(&mut self, stream: StreamId, number: usize, plan: usize, compacted: i64) {
        let listed = self.clients.shared.listed();
        let watcher = &mut self.watchers.watchers[number];
        let next = match watcher.plan.resumes {
            true => watcher.next[plan].max(compacted),
            false => compacted,
        };
        let watch = Watch {
            plan,
            request: request(
                &watcher.plan.watches()[plan],
                next,
                watcher.revision,
                listed,
            ),
            called: self.now,
            id: match number % 2 {
                0 => 0,
                _ => self.now.cast_signed() / 1000 * 16 + plan as i64 + 1,
            },
        };
        let mut create = create_request(&watch.request);
        create.watch_id = watch.id;
        watcher.asked.push_back(watch);
        let at = watcher.member;
        if plan > 0 {
            self.counters.hit("watch: created beside another");
        }
        let union = rpc::watch_request::RequestUnion::CreateRequest(create);
        self.stream_item(at, stream, union);
    }

    fn cancel(&mut self, at: usize, stream: StreamId, watch_id: i64) {
        self.counters.hit("watch: cancelled by its client");
        if let Some(number) = self.watchers.open.get(&stream) {
            self.watchers.watchers[*number].ending.push(watch_id);
        }
        let cancel = rpc::WatchCancelRequest { watch_id };
        let union = rpc::watch_request::RequestUnion::CancelRequest(cancel);
        self.stream_item(at, stream, union);
    }

    /// Cancels the oldest additional watch. It is created again after the cancellation is
    /// confirmed.
    fn on_swap(&mut self, stream: StreamId) {
        let Some(number) = self.watchers.open.get(&stream).copied() else {
            return;
        };
        let watcher = &self.watchers.watchers[number];
        let (at, pause) = (watcher.member, watcher.plan.swaps_ms * 1_000_000);
        let mut watches = watcher.watches.iter();
        if let Some((id, _)) = watches.find(|(_, watch)| watch.plan > 0) {
            self.cancel(at, stream, *id);
            // The cancellation must be confirmed before the progress response.
            self.after(0, Item::Watch(WatchItem::Progress { stream }));
        }
        self.after(pause, Item::Watch(WatchItem::Swap { stream }));
    }

    fn stream_item(
        &mut self,
        at: usize,
        stream: StreamId,
        union: rpc::watch_request::RequestUnion,
    ) {
        let request_union = Some(union);
        let item = StreamRequest::Watch(rpc::WatchRequest { request_union });
        let event = Event::StreamItem { stream, item };
        match self.watchers.open.get(&stream).copied() {
            Some(number) => self.send_from_watcher(number, event),
            None => self.event_now(at, event),
        }
    }

    fn open_later(&mut self, number: usize) {
        let next_slot = self.next_slot(self.watchers.watchers[number].member);
        let watcher = &mut self.watchers.watchers[number];
        watcher.member = next_slot;
        let pause = self.watchers.entropy.between(1_000_000, 300_000_000);
        self.after(pause, Item::Watch(WatchItem::Open { watcher: number }));
    }

    /// Records after a turn whether a member has a leader.
    pub fn record_leader_presence(&mut self, at: usize, has_leader: bool) {
        let member = &self.members[at];
        let key = (at, member.boot);
        if has_leader {
            self.watchers.leaderless.remove(&key);
            return;
        }
        let local = member.clock.now(self.now).as_nanos();
        let longest = 3 * 1_000_000 * self.plan.cluster.election_ms;
        let entry = self.watchers.leaderless.entry(key);
        let state = entry.or_insert(Leaderless {
            since: local,
            overdue: 0,
        });
        let is_overdue = local.saturating_sub(state.since) > longest;
        state.overdue += u32::from(is_overdue);
        if is_overdue {
            self.check_keep_alives(at);
        }
    }

    /// Checks that a member without a leader has ended the streams that require one. It ends them
    /// in the turn in which the time limit passes, so no items may follow in later turns.
    fn check_leader_lost(&mut self, number: usize, at: usize, item: &StreamItem) {
        let watcher = &self.watchers.watchers[number];
        let key = (at, self.members[at].boot);
        let state = self.watchers.leaderless.get(&key).copied();
        let is_overdue = state.is_some_and(|state| state.overdue > 1);
        if watcher.plan.requires_leader && is_overdue && matches!(item, StreamItem::Watch { .. }) {
            let message = format!("m{at} still answers watcher {number}: {state:?}");
            self.fail(Violation::new(
                "a stream that wants a leader ends without one",
                message,
            ));
        }
    }

    /// Handles a stream item sent by a member. Items arrive in order and are read at the watcher's
    /// speed.
    pub fn on_stream_out(&mut self, stream: StreamId, item: StreamItem) {
        // Convert a response shared by several streams into one for this stream.
        let item = item.single();
        let Some(number) = self.watchers.open.get(&stream).copied() else {
            return self.on_recipe_stream(stream, item);
        };
        let proxied = self.proxies.shows(number);
        if !proxied {
            self.check_leader_lost(number, self.watchers.watchers[number].member, &item);
        }
        if !proxied
            && let StreamItem::Watch { response, .. } = &item
            && let Some(header) = &response.header
        {
            self.check_header(self.watchers.watchers[number].member, header);
        }
        let delay = self.network.client_delay();
        let slow = self
            .watchers
            .entropy
            .below(self.watchers.watchers[number].plan.slow_us * 1000);
        let watcher = &mut self.watchers.watchers[number];
        let arrival = (self.now + delay).max(watcher.last_arrival + slow);
        watcher.last_arrival = arrival;
        let item = Box::new(item);
        self.at(arrival, Item::Watch(WatchItem::Got { stream, item }));
    }

    fn on_watched(&mut self, stream: StreamId, item: StreamItem) {
        let Some(number) = self.watchers.open.get(&stream).copied() else {
            return;
        };
        let StreamItem::Watch { response, bytes } = item else {
            self.counters.hit("watch: stream ended by the member");
            return self.end_stream(stream);
        };
        self.send_from_watcher(number, Event::StreamCredit { stream, bytes });
        let watcher = &mut self.watchers.watchers[number];
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        watcher.revision = watcher.revision.max(revision);
        if response.canceled && response.compact_revision > 0 {
            self.counters.hit("watch: ended by a compaction");
        } else if !response.events.is_empty() {
            let count = response.events.len() as u64;
            self.counters.add("watch: events", count);
        } else if !response.created && !response.canceled {
            self.counters.hit("watch: progress told");
        }
        let skipped = watcher.skipped(&response).map(|watch| watch.id);
        let skipped = skipped.or_else(|| watcher.unconfirmed_cancellation(&response));
        let watch = watcher.learn(&response, revision);
        let is_cancelled = watcher.cancelled;
        if let Some(skipped) = skipped {
            let message = format!("watcher {number} is told of {response:?} before {skipped:?}");
            self.fail(Violation::new(
                "every watch that is asked for is answered",
                message,
            ));
        }
        let item = show(&response, revision, watch.as_ref());
        self.note_watch(stream, number, item);
        let Some(watch) = watch.filter(|_| response.canceled) else {
            return;
        };
        if watch.plan > 0 && response.created {
            self.counters.hit("watch: refused beside another");
        } else if watch.plan > 0 {
            self.counters.hit("watch: created anew on its stream");
            self.create(stream, number, watch.plan, response.compact_revision);
        } else if !is_cancelled {
            self.send_from_watcher(number, Event::StreamClosed { stream });
            self.end_stream(stream);
        }
    }

    /// Ends the streams of a stopped member. Watchers are notified at once if its machine has
    /// power, and otherwise after a timeout.
    pub fn drop_streams(&mut self, at: usize) {
        let open = self.watchers.open.iter();
        let gone = open.filter(|(_, number)| {
            self.watchers.watchers[**number].member == at && !self.proxies.shows(**number)
        });
        let gone: Vec<StreamId> = gone.map(|(stream, _)| *stream).collect();
        for stream in gone {
            let delay = match self.members[at].powered {
                true => self.network.client_delay(),
                false => 2_000_000_000,
            };
            self.after(delay, Item::Watch(WatchItem::Lost { stream }));
        }
    }

    fn end_stream(&mut self, stream: StreamId) {
        self.close_keep_alives(stream);
        if let Some(number) = self.watchers.open.remove(&stream) {
            self.note_watch(stream, number, h::WatchItem::Closed);
            self.open_later(number);
        }
    }

    fn note_watch(&mut self, stream: StreamId, number: usize, item: h::WatchItem) {
        let member = self.watchers.watchers[number].member;
        self.watchers.history.push(h::WatchRecord {
            client: FIRST_CLIENT + number as u64,
            stream: stream.get(),
            time: self.now,
            endpoint: format!("m{member}"),
            item,
        });
    }
}

impl Watcher {
    /// Returns a watch that was cancelled before the answered progress request, if the cancellation
    /// was not confirmed first.
    fn unconfirmed_cancellation(&mut self, response: &rpc::WatchResponse) -> Option<i64> {
        if response.canceled {
            let id = response.watch_id;
            self.ending.retain(|ending| *ending != id);
            let before = self.ending_before.iter_mut();
            before.for_each(|ending| ending.retain(|ending| *ending != id));
            return None;
        }
        let is_progress = response.watch_id == -1 && response.events.is_empty();
        if !is_progress || response.created {
            return None;
        }
        // One response may answer several requests, so it covers at least the oldest one.
        let before = self.ending_before.pop_front()?;
        before.into_iter().find(|id| self.watches.contains_key(id))
    }

    /// Returns the oldest unanswered watch if the response creates a later one.
    fn skipped(&self, response: &rpc::WatchResponse) -> Option<Watch> {
        let asked = self.asked.front().filter(|watch| watch.id != 0)?;
        let is_next = response.watch_id == asked.id || response.watch_id == -1;
        (response.created && !is_next).then(|| asked.clone())
    }

    /// Updates the resume revisions of the watches. Returns the watch that the response belongs to.
    fn learn(&mut self, response: &rpc::WatchResponse, revision: i64) -> Option<Watch> {
        let id = response.watch_id;
        if response.created {
            let watch = self.asked.pop_front()?;
            if response.compact_revision > 0 {
                self.next[watch.plan] = response.compact_revision;
            }
            if !response.canceled {
                self.watches.insert(id, watch.clone());
            }
            return Some(watch);
        }
        if response.canceled {
            let watch = self.watches.remove(&id)?;
            if response.compact_revision > 0 {
                self.next[watch.plan] = response.compact_revision;
            }
            return Some(watch);
        }
        let last = response.events.iter().filter_map(|event| event.kv.as_ref());
        let last = last.map(|kv| kv.mod_revision).max().unwrap_or(revision);
        let told = self.watches.iter().filter(|(of, _)| id == -1 || **of == id);
        for (_, watch) in told {
            let next = &mut self.next[watch.plan];
            *next = (*next).max(last + 1);
        }
        self.watches.get(&id).cloned()
    }
}

/// Builds a watch request that resumes at `next`, or else starts where the plan specifies.
fn request(plan: &WatchPlan, next: i64, revision: i64, listed: i64) -> h::WatchRequest {
    let (key, range_end) = match plan.scope {
        Scope::Keys => (name(plan.from).into_bytes(), name(plan.to).into_bytes()),
        Scope::Everything => (b"\0".to_vec(), b"\0".to_vec()),
        Scope::Objects => (OBJECTS.as_bytes().to_vec(), prefix_range_end(OBJECTS)),
    };
    let start_revision = match (plan.scope, plan.start) {
        _ if next > 0 => next,
        (Scope::Objects, _) if listed > 0 => listed + 1,
        (_, None) => 0,
        (_, Some(distance)) => (revision + distance).max(1),
    };
    h::WatchRequest {
        key: key.into(),
        range_end: range_end.into(),
        start_revision,
        no_put: plan.no_put,
        no_delete: plan.no_delete,
        prev_kv: plan.prev_kv,
        progress_notify: plan.progress,
        fragment: plan.fragment,
    }
}

fn create_request(request: &h::WatchRequest) -> rpc::WatchCreateRequest {
    use rpc::watch_create_request::FilterType;
    let mut filters = Vec::new();
    filters.extend(request.no_put.then_some(FilterType::Noput as i32));
    filters.extend(request.no_delete.then_some(FilterType::Nodelete as i32));
    rpc::WatchCreateRequest {
        key: request.key.bytes().to_vec().into(),
        range_end: request.range_end.bytes().to_vec().into(),
        start_revision: request.start_revision,
        progress_notify: request.progress_notify,
        filters,
        prev_kv: request.prev_kv,
        fragment: request.fragment,
        ..Default::default()
    }
}

fn show(response: &rpc::WatchResponse, revision: i64, watch: Option<&Watch>) -> h::WatchItem {
    if response.created {
        return h::WatchItem::Created(h::WatchCreated {
            call: watch.map_or(0, |watch| watch.called),
            watch_id: response.watch_id,
            revision,
            request: watch.map(|watch| watch.request.clone()).unwrap_or_default(),
            canceled: response.canceled,
            cancel_reason: response.cancel_reason.clone(),
            compact_revision: response.compact_revision,
        });
    }
    if response.canceled {
        return h::WatchItem::Canceled(h::WatchCanceled {
            watch_id: response.watch_id,
            revision,
            compact_revision: response.compact_revision,
            cancel_reason: response.cancel_reason.clone(),
        });
    }
    h::WatchItem::Response(h::WatchResponse {
        watch_id: response.watch_id,
        revision,
        fragment: response.fragment,
        events: response.events.iter().filter_map(event).collect(),
    })
}

fn event(event: &mvccpb::Event) -> Option<h::WatchEvent> {
    Some(h::WatchEvent {
        kind: match event.r#type() {
            mvccpb::event::EventType::Put => h::EventKind::Put,
            mvccpb::event::EventType::Delete => h::EventKind::Delete,
        },
        kv: record::pair(event.kv.as_ref()?),
        prev_kv: event.prev_kv.as_ref().map(record::pair),
    })
}
