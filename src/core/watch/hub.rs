//! Hub of all watches: manages streams, handles requests and reports progress. `delivery`
//! sends each applied revision to the synced watches, and `catchup` serves the others from history.
//!
//! Inputs are streams and their requests, credit, every applied revision once and in order,
//! installed snapshots and deadlines. The output is returned by `take_output`. Each stream has one
//! progress timer.
//!
//! Invariants: `revision` never decreases. Between calls, `ready` contains exactly the streams that
//! catch-up can serve.

use std::{
    cmp::max,
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use fated_proto::{
    etcdserverpb as rpc,
    etcdserverpb::watch_request::RequestUnion,
    mvccpb::{Event, KeyValue},
};

use super::{
    History, HubSettings,
    batch::{EventBatch, responses},
    catchup::CatchUpOrder,
    delivery::DividedWork,
    group::SyncedWatches,
    large::LargeRevisions,
    stream::{ControlResponse, CreateRejection, HubOutput, HubStream},
    watcher::{WatchKey, WatchPosition, WatchSpan, Watcher},
    workers::SuspendedSlice,
};
use crate::{
    bound,
    kernel::{ApiError, Credentials, DiskError, Entropy, Instant, StreamId, StreamItem, WatchId},
    mutant,
};

/// Minimum interval between progress notifications.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Number of items for which the output always keeps its memory.
const OUTPUT_ITEMS_KEPT: usize = 4096;

/// Manages all watches of a member.
#[derive(Debug)]
pub struct Hub {
    pub(super) settings: HubSettings,
    /// Last revision that was sent to the synced watches.
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    pub(super) streams: BTreeMap<StreamId, HubStream>,
    pub(super) synced: SyncedWatches,
    pub(super) ready: BTreeSet<StreamId>,
    /// Stream with which the next catch-up slice of the rotation begins.
    pub(super) next_stream: StreamId,
    pub(super) catch_up_order: CatchUpOrder,
    pub(super) suspended: Option<Box<SuspendedSlice>>,
    pub(super) output: HubOutput,
    pub(super) events_sent: u64,
    pub(super) caught_up: u64,
    pub(super) large: LargeRevisions,
    pub(super) work: DividedWork,
    pub(super) fell_behind: u64,
    pub(super) set_back: u64,
    ticks: BTreeSet<(Instant, StreamId)>,
    /// Header for shared responses, except for its revision.
    pub(super) shared_header: rpc::ResponseHeader,
}

/// Counters of the hub for metrics.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct HubCounters {
    /// Number of open streams.
    pub streams: usize,
    /// Number of watches.
    pub watchers: usize,
    /// Number of watches that have to read history.
    pub watchers_behind: usize,
    /// Number of responses waiting for a blocked stream.
    pub answers_waiting: usize,
    /// Unacknowledged bytes of all streams.
    pub in_flight: u64,
    /// Number of events sent since boot.
    pub events_sent: u64,
    /// Number of times a watch caught up with the history since boot.
    pub caught_up: u64,
    /// Number of times a synced watch fell behind, for example on a blocked stream, since boot.
    pub fell_behind: u64,
    /// Number of times an installed snapshot made a synced watch read history, since boot.
    pub set_back: u64,
}

impl Hub {
    /// Creates a hub without streams at the store's revision.
    pub fn new(settings: HubSettings, store: &dyn History) -> Self {
        Self {
            settings,
            revision: store.revision(),
            compact_revision: store.compact_revision(),
            streams: BTreeMap::new(),
            synced: SyncedWatches::default(),
            ready: BTreeSet::new(),
            next_stream: StreamId::ZERO,
            catch_up_order: CatchUpOrder::Rotation,
            suspended: None,
            output: HubOutput::default(),
            events_sent: 0,
            caught_up: 0,
            large: LargeRevisions::default(),
            work: DividedWork::default(),
            fell_behind: 0,
            set_back: 0,
            ticks: BTreeSet::new(),
            shared_header: rpc::ResponseHeader::default(),
        }
    }

    /// Opens a stream.
    pub fn open(
        &mut self,
        stream: StreamId,
        credentials: &Credentials,
        now: Instant,
        entropy: &mut Entropy,
    ) {
        let tick_at = self.next_tick(now, entropy);
        let opened = HubStream::new(stream, credentials.require_leader, tick_at);
        let replaced = self.streams.insert(stream, opened);
        assert!(replaced.is_none(), "a stream is opened once");
        self.ticks.insert((tick_at, stream));
    }

    /// Closes a stream that the client closed or lost. Ignores unknown streams, because the hub may
    /// have ended them.
    pub fn close(&mut self, stream: StreamId) {
        let Some(closed) = self.streams.remove(&stream) else {
            return;
        };
        self.output.in_flight -= closed.in_flight();
        let earlier = self.work.closed.insert(stream, closed.watches);
        assert!(earlier.is_none(), "a stream is closed once");
        self.remove_closed();
        let ticked = self.ticks.remove(&(closed.tick_at, stream));
        assert!(ticked, "every stream has its tick");
        self.release_large(stream, u64::MAX);
        self.ready.remove(&stream);
    }

    /// Handles a request on a stream. `permitted` is the result of the permission check for the
    /// range of a create request. It is ignored for other requests.
    pub fn request(
        &mut self,
        stream: StreamId,
        request: rpc::WatchRequest,
        permitted: Result<(), ApiError>,
        store: &dyn History,
    ) {
        self.request_at(stream, request, permitted, store.revision());
    }

    /// Like `request`, for a request that arrived when the store had the revision `arrival`.
    pub(crate) fn request_at(
        &mut self,
        stream: StreamId,
        request: rpc::WatchRequest,
        permitted: Result<(), ApiError>,
        arrival: i64,
    ) {
        assert!(!self.is_paused(), "requests wait for a delivery");
        let revision = max(self.revision, arrival);
        if !self.streams.contains_key(&stream) {
            return;
        }
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                self.create(stream, &request, permitted, revision);
            }
            Some(RequestUnion::CancelRequest(request)) => {
                let id = WatchId::new(request.watch_id);
                let key = WatchKey { stream, id };
                if self.drop_watch(key) || self.drop_ended(key) {
                    self.respond(stream, ControlResponse::Canceled { id, revision });
                }
            }
            Some(RequestUnion::ProgressRequest(_)) => self.on_progress_request(stream),
            // Like etcd, ignores requests of an unknown kind.
            None => {}
        }
    }

    /// Records that the client has consumed `bytes` of the stream.
    pub fn credit(&mut self, stream: StreamId, bytes: u64) {
        if let Some(found) = self.streams.get_mut(&stream) {
            found.credit(bytes, &self.settings, &mut self.output);
            self.release_large(stream, bytes);
            self.update_ready(stream);
        }
    }

    /// Sends the events of an applied revision to the synced watches. Must be called exactly once
    /// for every revision, in order, after the store has applied it. `events` contains all events
    /// of the revision, or none if the watches must read them from the store.
    pub fn on_revision(
        &mut self,
        revision: i64,
        events: &[Event],
        store: &dyn History,
    ) -> Result<(), DiskError> {
        self.deliver(revision, events, None, store)
    }

    /// Returns true if a synced watch would receive this event with its previous value.
    pub(crate) fn needs_previous(&self, event: &Event) -> bool {
        self.synced.needs_previous(event)
    }

    /// Returns true if a synced watch may receive any event with its previous value.
    pub(crate) fn may_need_previous(&self) -> bool {
        self.synced.may_need_previous()
    }

    /// Like `on_revision`, with the previous value of the first event if the caller has read it.
    pub(crate) fn deliver(
        &mut self,
        revision: i64,
        events: &[Event],
        previous: Option<KeyValue>,
        store: &dyn History,
    ) -> Result<(), DiskError> {
        assert_eq!(
            revision,
            self.revision + 1,
            "revisions come in order, each once"
        );
        assert!(
            store.revision() >= revision,
            "the store is never behind the hub"
        );
        let has_started = self.start_watches();
        assert!(
            has_started,
            "a caller with a budget starts the watches first"
        );
        self.revision = revision;
        if self.streams.is_empty() {
            return Ok(());
        }
        let delivery = self.plan_delivery(events, previous, store);
        self.run_delivery(delivery, store)
    }

    /// Records a compaction. `catch_up` cancels the watches that need compacted revisions.
    pub fn on_compacted(&mut self, store: &dyn History) {
        let compacted = store.compact_revision();
        assert!(
            compacted >= self.compact_revision,
            "the compact revision must not decrease"
        );
        self.compact_revision = compacted;
    }

    /// Records that the store was replaced by a newer snapshot at `revision`. Every watch continues
    /// from its position. Later revisions are still reported by `on_revision`, although the store
    /// may already contain them.
    pub fn on_installed(&mut self, revision: i64, store: &dyn History) {
        assert!(
            store.revision() >= revision,
            "the store is never behind its snapshot"
        );
        let old = mem::replace(&mut self.revision, revision);
        assert!(revision >= old, "an installed snapshot is never older");
        self.compact_revision = max(self.compact_revision, store.compact_revision());
        self.set_back_watches(old, store);
    }

    /// Returns the time of the next call of `on_deadline`.
    pub fn deadline(&self) -> Option<Instant> {
        self.ticks.first().map(|(at, _)| *at)
    }

    /// Reports progress on every stream whose tick is due. A watch that received events since its
    /// last tick is skipped once. A watch that is behind or on a blocked stream waits for the next
    /// tick, which begins at the first watch that the window has excluded.
    pub fn on_deadline(&mut self, now: Instant, entropy: &mut Entropy) {
        while let Some((at, stream)) = self.ticks.first().copied() {
            if at > now {
                break;
            }
            self.ticks.pop_first();
            let tick_at = self.next_tick(now, entropy);
            self.ticks.insert((tick_at, stream));
            let found = self
                .streams
                .get_mut(&stream)
                .expect("ticks refer to open streams");
            found.tick_at = tick_at;
            self.tick(stream);
        }
    }

    /// Ends every stream with an error.
    pub fn cancel_all(&mut self, error: ApiError) {
        let streams: Vec<StreamId> = self.streams.keys().copied().collect();
        streams
            .into_iter()
            .for_each(|stream| self.end(stream, error));
    }

    /// Ends the streams that require a leader. Called when there has been no leader for too long.
    pub fn no_leader(&mut self) {
        let affected = self
            .streams
            .iter()
            .filter(|(_, stream)| stream.require_leader && !mutant!("stream-outlives-its-leader"));
        let affected: Vec<StreamId> = affected.map(|(stream, _)| *stream).collect();
        affected
            .into_iter()
            .for_each(|stream| self.end(stream, ApiError::NoLeader));
    }

    /// Returns the items to send, in order. Headers contain only the revision. The caller sets the
    /// other fields.
    #[must_use]
    pub fn take_output(&mut self) -> Vec<(StreamId, StreamItem)> {
        mem::take(&mut self.output.items)
    }

    /// Like `take_output`, but keeps the memory for the next items.
    pub(crate) fn drain_output(&mut self) -> impl Iterator<Item = (StreamId, StreamItem)> {
        // The memory of a rare burst is freed by the next, smaller output.
        let items = &mut self.output.items;
        items.shrink_to(OUTPUT_ITEMS_KEPT.max(2 * items.len()));
        items.drain(..)
    }

    /// Sets the header of the responses that synced watches share, except for its revision. The
    /// caller then need not replace the response of each watch.
    pub(crate) fn set_shared_header(&mut self, header: rpc::ResponseHeader) {
        self.shared_header = header;
    }

    /// Returns true if `catch_up` has work to do. Requests, credit and installed snapshots can
    /// create work, so the caller checks this after each of them.
    pub fn needs_catch_up(&self) -> bool {
        let has_slice =
            !self.ready.is_empty() || self.large.job.is_some() || self.suspended.is_some();
        (has_slice && self.awaited_records().is_none()) || !self.work.closed.is_empty()
    }

    /// Returns the counters for metrics.
    pub fn counters(&self) -> HubCounters {
        let streams = self.streams.values();
        let zero = HubCounters {
            streams: self.streams.len(),
            in_flight: self.output.in_flight,
            events_sent: self.events_sent,
            caught_up: self.caught_up,
            fell_behind: self.fell_behind,
            set_back: self.set_back,
            ..HubCounters::default()
        };
        streams.fold(zero, |sum, stream| HubCounters {
            watchers: sum.watchers + stream.watches.len(),
            watchers_behind: sum.watchers_behind + stream.behind.len(),
            answers_waiting: sum.answers_waiting + stream.pending_responses(),
            ..sum
        })
    }

    /// Asserts the hub's invariants.
    pub fn check(&self) {
        self.large.check();
        let counters = self.counters();
        let closed = self.work.closed.values().flat_map(BTreeMap::values);
        let closed = closed.filter(|it| matches!(it.position, WatchPosition::Synced { .. }));
        assert_eq!(
            self.synced.check() - closed.count(),
            counters.watchers - counters.watchers_behind
        );
        assert_eq!(
            self.ticks.len(),
            self.streams.len(),
            "every stream has one tick"
        );
        for (id, stream) in &self.streams {
            stream.check(self.revision);
            assert_eq!(stream.is_ready(), self.ready.contains(id));
            assert!(self.ticks.contains(&(stream.tick_at, *id)));
        }
        assert!(self.ready.iter().all(|id| self.streams.contains_key(id)));
        let in_flight = self.streams.values().map(HubStream::in_flight).sum::<u64>();
        assert_eq!(
            in_flight, self.output.in_flight,
            "in-flight bytes must equal the sum over all streams"
        );
    }

    /// Returns the last delivered revision and the compacted revision.
    pub(crate) fn revisions(&self) -> (i64, i64) {
        (self.revision, self.compact_revision)
    }

    fn create(
        &mut self,
        stream: StreamId,
        request: &rpc::WatchCreateRequest,
        permitted: Result<(), ApiError>,
        revision: i64,
    ) {
        let respond = match self.admit(stream, request, permitted) {
            Ok((id, span)) => {
                self.respond(stream, ControlResponse::Created { id, revision });
                // The stream may just have ended because of too many pending responses.
                if self.streams.contains_key(&stream) {
                    self.add(WatchKey { stream, id }, request, span, revision);
                    self.update_ready(stream);
                }
                return;
            }
            Err(reason) => ControlResponse::Refused { reason, revision },
        };
        self.respond(stream, respond);
    }

    /// Validates a create request, in the same order as etcd.
    fn admit(
        &mut self,
        stream: StreamId,
        request: &rpc::WatchCreateRequest,
        permitted: Result<(), ApiError>,
    ) -> Result<(WatchId, WatchSpan), CreateRejection> {
        if request.start_revision < 0 {
            return Err(CreateRejection::NegativeStart);
        }
        permitted.map_err(CreateRejection::NotPermitted)?;
        let span = WatchSpan::parse(&request.key, &request.range_end)
            .ok_or(CreateRejection::EmptyRange)?;
        let stream = self
            .streams
            .get_mut(&stream)
            .expect("the caller checked that the entry exists");
        if stream.watches.len() + stream.ended.len() >= bound!(limits::WATCHES_PER_STREAM_MAX)
            || stream.key_bytes + span.bytes() > self.settings.key_bytes_max
        {
            return Err(CreateRejection::TooMany);
        }
        let id = stream.allocate_id(WatchId::new(request.watch_id))?;
        Ok((id, span))
    }

    /// Adds a watch. `revision` is the revision in the create response.
    fn add(
        &mut self,
        watch: WatchKey,
        request: &rpc::WatchCreateRequest,
        span: WatchSpan,
        revision: i64,
    ) {
        assert!(
            revision >= self.revision,
            "a response is never older than the hub"
        );
        let start = request.start_revision;
        let (position, progress_floor) = if start == 0 {
            (WatchPosition::Synced { from: revision + 1 }, revision)
        } else if start > self.revision {
            (WatchPosition::Synced { from: start }, start)
        } else {
            (WatchPosition::Behind { next: start }, start)
        };
        let stream = self
            .streams
            .get_mut(&watch.stream)
            .expect("the caller checked that the entry exists");
        if progress_floor > self.revision {
            stream.waiting.insert((progress_floor, watch.id));
        }
        if request.progress_notify {
            stream.notified.insert(watch.id);
        }
        stream.key_bytes += span.bytes();
        let mut watcher = Watcher::new(request, span, position, progress_floor);
        watcher.header_revision = revision;
        match position {
            WatchPosition::Synced { .. } => self.synced.insert(&watcher, watch, self.revision),
            WatchPosition::Behind { .. } => {
                stream.behind.insert(watch.id);
            }
        }
        let replaced = stream.watches.insert(watch.id, watcher);
        assert!(replaced.is_none(), "the id was free");
    }

    /// Removes a watch from its stream and all lists. Returns false if there is none. The caller
    /// sends the response, which also updates `ready`.
    pub(super) fn drop_watch(&mut self, watch: WatchKey) -> bool {
        let Some(stream) = self.streams.get_mut(&watch.stream) else {
            return false;
        };
        let Some(watcher) = stream.watches.remove(&watch.id) else {
            return false;
        };
        stream.behind.remove(&watch.id);
        stream.notified.remove(&watch.id);
        stream.waiting.remove(&(watcher.progress_floor, watch.id));
        stream.key_bytes -= watcher.span.bytes();
        self.unindex_watch(watch, &watcher);
        true
    }

    /// Frees the id of a watch that was cancelled by a compaction. Returns false if there is none.
    fn drop_ended(&mut self, watch: WatchKey) -> bool {
        let stream = self.streams.get_mut(&watch.stream);
        stream.is_some_and(|stream| stream.ended.remove(&watch.id))
    }

    pub(super) fn unindex_watch(&mut self, watch: WatchKey, watcher: &Watcher) {
        match watcher.position {
            WatchPosition::Synced { .. } => self.synced.remove(watcher, watch),
            WatchPosition::Behind { .. } => {}
        }
    }

    /// Sends events of a batch to a watch whose stream is not blocked.
    pub(super) fn send_events(
        &mut self,
        watch: WatchKey,
        batch: &mut EventBatch,
        positions: &[usize],
        store: &dyn History,
    ) -> Result<(), DiskError> {
        let stream = self
            .streams
            .get_mut(&watch.stream)
            .expect("the caller checked that the entry exists");
        assert!(!stream.is_blocked(), "a blocked stream gets no events");
        let watcher = stream
            .watches
            .get_mut(&watch.id)
            .expect("the caller checked that the entry exists");
        (watcher.busy, watcher.header_revision) = (true, self.revision);
        let fragment_bytes = watcher.fragment.then_some(self.settings.fragment_bytes);
        let events = batch.take(positions, watcher, store)?;
        self.events_sent += events.len() as u64;
        for (response, bytes) in responses(watch.id, self.revision, events, fragment_bytes) {
            stream.send(response, bytes, &self.settings, &mut self.output);
        }
        Ok(())
    }

    /// Sends or queues a response. Ends the stream if too many are queued.
    pub(super) fn respond(&mut self, stream: StreamId, control: ControlResponse) {
        let found = self
            .streams
            .get_mut(&stream)
            .expect("the caller checked that the entry exists");
        match found.respond(control, &self.settings, &mut self.output) {
            Ok(()) => self.update_ready(stream),
            Err(error) => self.end(stream, error),
        }
    }

    /// Replies to a progress request once for the whole stream. Like etcd, ignores the request if a
    /// watch is behind or has not reached its start, or if the stream has no watches.
    fn on_progress_request(&mut self, stream: StreamId) {
        let revision = self.revision;
        let found = self
            .streams
            .get_mut(&stream)
            .expect("the caller checked that the entry exists");
        if found.can_report_progress(revision) {
            let id = WatchId::STREAM;
            self.respond(stream, ControlResponse::Progress { id, revision });
        }
    }

    fn tick(&mut self, stream: StreamId) {
        let revision = self.revision;
        let found = self
            .streams
            .get_mut(&stream)
            .expect("ticks refer to open streams");
        let mut recipients = Vec::new();
        for id in &found.notified {
            let watcher = found.watches.get_mut(id).expect("lists refer to watches");
            if !mem::replace(&mut watcher.busy, false) && watcher.can_report_progress(revision) {
                recipients.push(*id);
            }
        }
        let first = recipients.partition_point(|id| *id < found.progress_cursor);
        recipients.rotate_left(first);
        for id in recipients {
            let found = self
                .streams
                .get_mut(&stream)
                .expect("progress never ends a stream");
            if found.is_blocked() {
                found.progress_cursor = id;
                return;
            }
            self.respond(stream, ControlResponse::Progress { id, revision });
        }
    }

    /// Closes a stream and sends the error to its client.
    pub(super) fn end(&mut self, stream: StreamId, error: ApiError) {
        self.close(stream);
        self.output.items.push((stream, StreamItem::End(error)));
    }

    /// Updates `ready` after a change of a stream.
    pub(super) fn update_ready(&mut self, stream: StreamId) {
        if self.streams.get(&stream).is_some_and(HubStream::is_ready) {
            self.ready.insert(stream);
        } else {
            self.ready.remove(&stream);
        }
    }

    fn next_tick(&self, now: Instant, entropy: &mut Entropy) -> Instant {
        let interval = max(self.settings.progress_interval, PROGRESS_INTERVAL_MIN);
        let tenth = u64::try_from(interval.as_nanos() / 10).unwrap_or(u64::MAX);
        now.after(interval)
            .after(Duration::from_nanos(entropy.below(tenth)))
    }
}
