//! The actor that owns watch streams. It passes new revisions to the hub, lets slow watchers catch
//! up in slices, and fills in the response headers.
//!
//! While a delivery is paused, the actor holds requests and revisions in their order, and the
//! applier waits. It also holds them while a worker reads previous values; see `previous`.
//!
//! Inputs: `WatchesInput`, and the records that a read worker has fetched for a slice.
//! Timers: progress notifications, the next catch-up slice, the sweep of large responses, and the
//! end of streams that require a leader, including keep-alive streams.
//! Invariants: those of the hub. Every applied revision reaches the hub once and in order.

mod previous;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use fated_proto::{
    etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse, watch_request::RequestUnion},
    mvccpb::{Event, KeyValue},
};

use self::previous::PreviousRead;
use super::{
    NodeConfig,
    mail::{Mail, WatchesInput},
};
use crate::{
    apply::StateMachine,
    backend::Backend,
    bound,
    kernel::{
        ApiError, ClusterId, Context, DiskError, Effect, Fault, Identity, Instant, MemberId,
        StreamId, StreamItem, StreamRequest, Term, limits, reads::HistoryRead,
    },
    mutant,
    mvcc::CommittedHistory,
    raft::RoleChange,
    watch::{
        EXPIRED_TOKEN_FILTER, History, HistoryRecords, Hub, HubCounters, HubSettings,
        SWEEP_INTERVAL,
    },
};

/// Pause between two slices of catch-up or of a delivery, in which other work can run.
const CATCH_UP_PAUSE: Duration = Duration::from_micros(100);
/// Factor by which a worker must read faster than clients write. A window takes two reads, and the
/// cohort gets every second window.
const READ_SPEEDUP_MIN: i64 = 8;
/// Duration of a read that load alone explains, and the same for each revision written meanwhile.
/// A longer read has waited for the disk, as a step would.
const BUSY_READ_MAX: Duration = Duration::from_millis(50);
const BUSY_READ_PER_REVISION: Duration = Duration::from_micros(200);
/// Time for which the steps read the history after a read that was too slow, as a multiple of it.
const STEP_READS_FACTOR: u32 = 8;

/// The actor that owns watch streams.
#[derive(Debug)]
pub struct Watches {
    hub: Hub,
    cluster: ClusterId,
    member: MemberId,
    term: Term,
    /// Time after which a stream that requires a leader ends without one. Three election timeouts.
    leaderless_max: Duration,
    leaderless_since: Option<Instant>,
    has_leader: bool,
    /// Whether the states of the members differ, so that the history of this one may be wrong.
    is_corrupt: bool,
    catch_up_at: Option<Instant>,
    /// Time before which the result of a worker starts no slice.
    delayed_until: Instant,
    /// Time and revision at the start of the latest read of a worker.
    read_start: (Instant, i64),
    /// Time before which the workers get no read.
    step_reads_until: Instant,
    sweep_at: Option<Instant>,
    /// Time of the step to which the budget of the hub belongs.
    step_at: Option<Instant>,
    held: VecDeque<OrderedInput>,
    /// Number of previous values of new events from which a worker reads them.
    worker_values_min: usize,
    /// Identities of the authenticated streams.
    identities: BTreeMap<StreamId, Identity>,
    /// Streams without watches (lease keep-alives) that require a leader.
    leader_streams: BTreeSet<StreamId>,
}

/// Input that waits for a paused delivery or for a worker.
#[derive(Debug)]
enum OrderedInput {
    /// Request, and the result of its permission check.
    Request(StreamId, WatchRequest, Result<(), ApiError>),
    Read(PreviousRead),
    /// Events, and the previous value of the only one if a worker has read it.
    Revision(i64, Vec<Event>, Option<KeyValue>),
    Installed(i64),
}

impl Watches {
    /// Creates an actor without streams, at the store's current revision.
    pub fn new(config: &NodeConfig, store: &dyn History) -> Self {
        let settings = HubSettings {
            progress_interval: config.progress_interval,
            fragment_bytes: (config.request_bytes_max + limits::REQUEST_OVERHEAD_BYTES)
                .min(config.fragment_bytes_max),
            window_bytes: config.stream_window_bytes,
            windows_bytes_max: config.stream_windows_bytes_max,
            catchup_revisions: config.catchup_revisions,
            ..HubSettings::default()
        };
        Self {
            hub: Hub::new(settings, store),
            cluster: config.cluster,
            member: config.member,
            term: Term::ZERO,
            leaderless_max: config.election.saturating_mul(3),
            leaderless_since: None,
            has_leader: false,
            is_corrupt: false,
            catch_up_at: None,
            delayed_until: Instant::ZERO,
            read_start: (Instant::ZERO, 0),
            step_reads_until: Instant::ZERO,
            sweep_at: None,
            step_at: None,
            held: VecDeque::new(),
            worker_values_min: bound!("watch worker_values", usize::MAX),
            identities: BTreeMap::new(),
            leader_streams: BTreeSet::new(),
        }
    }

    /// Handles one input.
    pub fn on_input<B: Backend>(
        &mut self,
        input: WatchesInput,
        store: &StateMachine<B>,
        cx: &mut Context<'_, Mail>,
    ) {
        self.begin_step(cx.now);
        match input {
            WatchesInput::Opened { stream, .. } if self.is_corrupt => {
                let item = StreamItem::End(ApiError::Corrupt);
                cx.emit(Effect::Stream { stream, item });
            }
            WatchesInput::Opened {
                stream,
                credentials,
            } => {
                // The leaderless timer may already have fired, so it would not end this stream
                // later.
                if credentials.require_leader && !self.has_leader {
                    end_without_leader(stream, cx);
                } else {
                    self.hub.open(stream, &credentials, cx.now, cx.entropy);
                    if credentials.identity != Identity::Anonymous {
                        self.identities.insert(stream, credentials.identity);
                    }
                }
            }
            WatchesInput::Item { stream, item } => {
                let bytes = item.held_bytes();
                let StreamRequest::Watch(request) = item;
                let permitted = match &request.request_union {
                    Some(RequestUnion::CreateRequest(create)) => {
                        let identity = self.identities.get(&stream).unwrap_or(&Identity::Anonymous);
                        match create.filters.contains(&EXPIRED_TOKEN_FILTER) {
                            true => store.admits_watch(&Identity::Forged, create),
                            false => store.admits_watch(identity, create),
                        }
                    }
                    Some(_) | None => Ok(()),
                };
                if self.has_held_work() {
                    self.hub.on_request_held(bytes);
                    let input = OrderedInput::Request(stream, request, permitted);
                    self.held.push_back(input);
                } else {
                    self.on_request(stream, request, permitted);
                }
            }
            WatchesInput::Credit { stream, bytes } => self.hub.credit(stream, bytes),
            WatchesInput::Closed { stream } => {
                self.identities.remove(&stream);
                self.leader_streams.remove(&stream);
                self.hub.close(stream);
            }
            WatchesInput::LeaderRequired { stream } if self.has_leader => {
                self.leader_streams.insert(stream);
            }
            WatchesInput::LeaderRequired { stream } => end_without_leader(stream, cx),
            WatchesInput::Revisions(revisions) => {
                // The store has the key bounds of a divided revision only until the next one.
                if revisions.iter().any(|(_, events)| events.is_empty()) {
                    self.cancel_waits();
                }
                let input = |(revision, events)| OrderedInput::Revision(revision, events, None);
                self.held.extend(revisions.into_iter().map(input));
            }
            WatchesInput::Compacted => self.hub.on_compacted(store),
            WatchesInput::Installed { revision } => {
                // No catch-up may read the new store before the hub has received this input.
                self.cancel_waits();
                self.held.push_back(OrderedInput::Installed(revision));
            }
            WatchesInput::Role(role) => self.on_role(role, cx.now),
            WatchesInput::End(error) => {
                self.is_corrupt |= error == ApiError::Corrupt;
                // The writes of the held events may be acknowledged.
                if !self.is_corrupt {
                    self.cancel_waits();
                    self.resume(store, cx);
                }
                self.hub.cancel_all(error);
            }
        }
        match self.is_paused() {
            true => self.resume(store, cx),
            false => self.schedule(cx.now),
        }
        self.send(cx);
    }

    /// Handles a request at the last delivered revision, so that no header passes a held event.
    /// The store may be ahead, but only by writes that were not acknowledged before the request.
    fn on_request(
        &mut self,
        stream: StreamId,
        request: WatchRequest,
        permitted: Result<(), ApiError>,
    ) {
        let (revision, _) = self.revisions();
        self.hub.request_at(stream, request, permitted, revision);
    }

    /// Renews the budget of the hub, once for each step.
    fn begin_step(&mut self, now: Instant) {
        if self.step_at.replace(now) != Some(now) {
            self.hub.begin_step();
        }
    }

    /// Returns true if events of applied revisions, or requests, wait for the next step.
    pub(super) fn is_paused(&self) -> bool {
        self.hub.is_paused() || (!self.held.is_empty() && self.awaited_read().is_none())
    }

    /// Returns true if they wait for the next step or for a worker.
    pub(super) fn has_held_work(&self) -> bool {
        self.hub.is_paused() || !self.held.is_empty()
    }

    /// Continues the paused delivery and handles the held inputs, within the budget of the step.
    fn resume(&mut self, store: &dyn History, cx: &mut Context<'_, Mail>) {
        self.hub.set_shared_header(self.header());
        let outcome = self.hub.resume(store);
        self.halt_on_error(outcome, cx);
        while !self.hub.is_paused()
            && let Some(input) = self.held.pop_front()
        {
            match input {
                OrderedInput::Request(stream, request, permitted)
                    if self.hub.admit_held_request() =>
                {
                    self.on_request(stream, request, permitted);
                }
                OrderedInput::Read(read) if read.deadline <= cx.now => {}
                OrderedInput::Revision(revision, events, previous) if self.hub.start_watches() => {
                    let outcome = self.hub.deliver(revision, &events, previous, store);
                    self.halt_on_error(outcome, cx);
                }
                OrderedInput::Installed(revision) => self.hub.on_installed(revision, store),
                OrderedInput::Request(..) | OrderedInput::Read(_) | OrderedInput::Revision(..) => {
                    self.held.push_front(input);
                    break;
                }
            }
        }
        if self.held.is_empty() {
            self.held.shrink_to(limits::EVENTS_PER_STEP_MAX);
        }
        self.schedule(cx.now);
    }

    /// Starts the timers for work that the hub has gained.
    fn schedule(&mut self, now: Instant) {
        if self.hub.needs_catch_up() && self.catch_up_at.is_none() {
            self.catch_up_at = Some(now);
        }
        self.schedule_sweep(now);
    }

    fn schedule_sweep(&mut self, now: Instant) {
        if self.hub.needs_sweep() && self.sweep_at.is_none() {
            self.sweep_at = Some(now.after(SWEEP_INTERVAL));
        }
    }

    /// Returns the identity that authorizes the requests of a stream, unless it is anonymous.
    pub(super) fn identity(&self, stream: StreamId) -> Option<&Identity> {
        self.identities.get(&stream)
    }

    /// Returns true if the term and the presence of a leader match this role.
    pub(super) fn has_role(&self, role: RoleChange) -> bool {
        self.term == role.term && self.has_leader == role.leader.is_some()
    }

    /// Returns the last delivered revision and the compacted revision.
    pub(super) fn revisions(&self) -> (i64, i64) {
        self.hub.revisions()
    }

    /// Returns the highest revision to which a compaction removes no previous value that a watch
    /// may need.
    pub(super) fn compact_revision_max(&self) -> i64 {
        match self.hub.may_need_previous() || self.has_held_work() {
            true => self.revisions().0,
            false => i64::MAX,
        }
    }

    fn on_role(&mut self, role: RoleChange, now: Instant) {
        self.term = role.term;
        self.has_leader = role.leader.is_some();
        self.leaderless_since = match role.leader {
            Some(_) => None,
            None => Some(self.leaderless_since.unwrap_or(now)),
        };
    }

    fn halt_on_error(&mut self, outcome: Result<(), DiskError>, cx: &mut Context<'_, Mail>) {
        if let Err(error) = outcome {
            cx.emit(Effect::Halt(Fault::Disk(error)));
        }
    }

    /// Sends the output of the hub.
    fn send(&mut self, cx: &mut Context<'_, Mail>) {
        // The latest shared response, before and after its header was filled in.
        let mut shared: Option<(Arc<WatchResponse>, Arc<WatchResponse>)> = None;
        let own = self.header();
        let header = |response: &WatchResponse| {
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            Some(ResponseHeader { revision, ..own })
        };
        for (stream, mut item) in self.hub.drain_output() {
            match &mut item {
                StreamItem::Watch { response, .. } => response.header = header(response),
                StreamItem::Shared { response, .. } if response.header == header(response) => {}
                StreamItem::Shared { response, .. } => match &shared {
                    Some((bare, filled)) if Arc::ptr_eq(bare, response) => {
                        *response = Arc::clone(filled);
                    }
                    Some(_) | None => {
                        let filled = Arc::new(WatchResponse {
                            header: header(response),
                            ..(**response).clone()
                        });
                        let bare = std::mem::replace(response, Arc::clone(&filled));
                        shared = Some((bare, filled));
                    }
                },
                StreamItem::End(_) => {}
            }
            cx.emit(Effect::Stream { stream, item });
        }
    }

    /// Returns the header of responses, without a revision.
    fn header(&self) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster.get(),
            member_id: self.member.get(),
            revision: 0,
            raft_term: self.term.get(),
        }
    }

    /// Returns the time at which `on_deadline` is due.
    pub fn deadline(&self) -> Option<Instant> {
        if self.is_paused() {
            return self.step_at.map(|at| at.after(CATCH_UP_PAUSE));
        }
        let leaderless = self
            .leaderless_since
            .map(|since| since.after(self.leaderless_max));
        [
            self.hub.deadline(),
            self.catch_up_at,
            self.sweep_at,
            self.awaited_read().map(|read| read.deadline),
            leaderless,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Moves the next slice of catch-up to `until`, unless it is later.
    pub fn delay_catch_up(&mut self, until: Instant) {
        self.catch_up_at = self.catch_up_at.map(|at| at.max(until));
        self.delayed_until = until;
    }

    /// Removes and returns the read that the caller must give to a worker.
    pub(super) fn take_read(&mut self, now: Instant) -> Option<HistoryRead> {
        let read = self.hub.take_read()?;
        self.read_start = (now, self.revisions().0);
        Some(read)
    }

    /// Schedules the slice that waits for this result. A worker does not slow down the writers as
    /// a step does, so the steps take over for a while if the watches would not catch up.
    pub(super) fn on_read(&mut self, records: Option<HistoryRecords>, now: Instant) {
        let (served, (since, revision)) = (self.hub.on_read(records), self.read_start);
        let written = u32::try_from(self.revisions().0 - revision).unwrap_or(u32::MAX);
        let duration = now.since(since);
        if served < i64::from(written) * READ_SPEEDUP_MIN
            && duration < BUSY_READ_MAX + BUSY_READ_PER_REVISION * written
        {
            self.step_reads_until = now.after(duration * STEP_READS_FACTOR);
        }
        self.catch_up_at = Some(now.max(self.delayed_until));
    }

    /// Returns the name of the records that a worker is reading, if any.
    pub(super) fn awaited_records(&self) -> Option<&'static str> {
        let new = self
            .awaited_read()
            .map(|_| "divided: new events at a worker");
        self.hub.awaited_records().or(new)
    }

    /// Runs a slice of catch-up. Returns true if there is more to do now.
    fn catch_up(
        &mut self,
        store: &dyn History,
        mut history: CommittedHistory<'_>,
        now: Instant,
    ) -> Result<bool, DiskError> {
        if now < self.step_reads_until {
            history.revision = 0;
        }
        // The slice that has waited for a worker has had its pause, so the next one begins at once.
        if self.hub.has_suspended_slice() && !self.hub.catch_up_with(store, Some(history))? {
            return Ok(false);
        }
        self.hub.catch_up_with(store, Some(history))
    }

    /// Continues a delivery. After its end, sends progress notifications, runs a catch-up slice,
    /// and ends the streams that waited too long for a leader.
    pub(super) fn on_deadline(
        &mut self,
        store: &dyn History,
        history: CommittedHistory<'_>,
        cx: &mut Context<'_, Mail>,
    ) {
        self.step_at = Some(cx.now);
        self.hub.begin_step();
        self.resume(store, cx);
        if self.is_paused() {
            return self.send(cx);
        }
        if self
            .hub
            .deadline()
            .is_some_and(|deadline| deadline <= cx.now)
        {
            self.hub.on_deadline(cx.now, cx.entropy);
        }
        if self.sweep_at.take_if(|at| *at <= cx.now).is_some() {
            self.hub.sweep();
            self.schedule(cx.now);
        }
        if self.catch_up_at.is_some_and(|at| at <= cx.now) {
            match self.catch_up(store, history, cx.now) {
                Ok(more) => {
                    let goes_on = more && !mutant!("catch-up-waits-for-an-event");
                    self.catch_up_at = goes_on.then(|| cx.now.after(CATCH_UP_PAUSE));
                }
                Err(error) => cx.emit(Effect::Halt(Fault::Disk(error))),
            }
            self.schedule_sweep(cx.now);
        }
        if self
            .leaderless_since
            .is_some_and(|since| since.after(self.leaderless_max) <= cx.now)
        {
            self.leaderless_since = None;
            self.hub.no_leader();
            self.schedule(cx.now);
            for stream in std::mem::take(&mut self.leader_streams) {
                end_without_leader(stream, cx);
            }
        }
        self.send(cx);
    }

    /// Returns the counters of the hub.
    pub fn counters(&self) -> HubCounters {
        self.hub.counters()
    }

    /// Asserts every invariant.
    pub fn check(&self) {
        self.hub.check();
        // The planted bug tests the simulator's own check, which a panic would precede.
        assert!(
            self.catch_up_at.is_some()
                || !self.hub.needs_catch_up()
                || mutant!("catch-up-waits-for-an-event"),
            "a watch is behind, and no catch-up is scheduled"
        );
        assert!(
            self.sweep_at.is_some() || !self.hub.needs_sweep(),
            "streams wait for memory, and no sweep is scheduled"
        );
    }
}

/// Ends a stream that requires a leader.
pub(super) fn end_without_leader(stream: StreamId, cx: &mut Context<'_, Mail>) {
    let item = StreamItem::End(ApiError::NoLeader);
    cx.emit(Effect::Stream { stream, item });
}
