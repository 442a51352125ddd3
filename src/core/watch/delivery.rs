//! Sends an applied revision to the synced watches, and removes the watches of closed streams.
//!
//! A client can have millions of watches, so both have a budget for each step. A delivery that has
//! used it up pauses. Streams may open, close and return credit meanwhile, but the hub must get no
//! request, revision, snapshot or deadline, and must not catch up.
//!
//! Invariant: each remaining recipient of a paused delivery is synced, or its stream is closed.

use std::collections::BTreeMap;

use fated_proto::mvccpb::{Event, KeyValue};

use super::{
    History,
    batch::EventBatch,
    catchup::HistoryWindow,
    group::first_revision,
    hub::Hub,
    watcher::{WatchKey, WatchPosition, Watcher},
};
use crate::{
    bound,
    kernel::{DiskError, StreamId, WatchId},
};

/// Number of watches that receive events in one step. They take about 3 ms.
const STEP_VISITS_MAX: u64 = 32 * 1024;
/// Number of those visits that take as long as a change of the index of watches.
const VISITS_PER_CHANGE: u64 = 16;
/// Size of a waiting request that permits one further visit.
const REQUEST_BYTES_PER_VISIT: u64 = 256;
/// Size of previous values that counts as one visit or one event, so that a step reads 4 MiB.
pub(super) const PREVIOUS_BYTES_PER_VISIT: usize = 128;

/// Work that may take several steps. It has no limit until `begin_step` is called.
#[derive(Debug)]
pub(super) struct DividedWork {
    /// Number of watches that deliveries may still visit in this step.
    visits_left: u64,
    /// Number of watches of closed streams that this step may still remove.
    removals_left: u64,
    pub paused: Option<Box<Delivery>>,
    /// Remaining watches of closed streams. The synced ones are still in the index.
    pub closed: BTreeMap<StreamId, BTreeMap<WatchId, Watcher>>,
}

/// Delivery of the hub's revision.
#[derive(Debug)]
pub(super) struct Delivery {
    source: EventSource,
    /// Recipients in order. With a batch, each is listed once for the position of each event.
    hits: Vec<(WatchKey, usize)>,
    /// Number of `hits` that are served.
    served: usize,
}

#[derive(Debug)]
enum EventSource {
    /// Few events.
    Batch(EventBatch),
    /// Many events, or several for many watches.
    Window(Box<WindowSource>),
    /// The watches read the history from this revision on.
    History(i64),
}

#[derive(Debug)]
struct WindowSource {
    window: HistoryWindow,
    /// Number of events that may still be copied into new responses.
    copies_left: usize,
    has_fallen_behind: bool,
}

impl Default for DividedWork {
    fn default() -> Self {
        Self {
            visits_left: u64::MAX,
            removals_left: u64::MAX,
            paused: None,
            closed: BTreeMap::new(),
        }
    }
}

impl DividedWork {
    fn spend(&mut self, visits: u64) {
        self.visits_left = self.visits_left.saturating_sub(visits);
    }
}

impl EventSource {
    fn previous_bytes(&self) -> usize {
        match self {
            Self::Batch(batch) => batch.previous_bytes,
            Self::Window(source) => source.window.batch.previous_bytes,
            Self::History(_) => 0,
        }
    }
}

impl Delivery {
    fn new(source: EventSource, watches: Vec<WatchKey>) -> Self {
        let hits = watches.into_iter().map(|watch| (watch, 0)).collect();
        Self {
            source,
            hits,
            served: 0,
        }
    }
}

impl Hub {
    /// Renews the budgets. The caller must continue paused deliveries from now on.
    pub(crate) fn begin_step(&mut self) {
        self.work.visits_left = bound!("watch step_visits", STEP_VISITS_MAX);
        self.work.removals_left = self.work.visits_left.div_ceil(VISITS_PER_CHANGE);
    }

    /// Raises the budget for a request that has to wait. This keeps the memory of the waiting ones
    /// proportional to the number of watches.
    pub(crate) fn on_request_held(&mut self, bytes: usize) {
        self.work.visits_left += VISITS_PER_CHANGE + bytes as u64 / REQUEST_BYTES_PER_VISIT;
    }

    /// Counts a request that has waited. Returns false if it must wait for the next step.
    pub(crate) fn admit_held_request(&mut self) -> bool {
        let has_budget = self.work.visits_left > 0;
        self.work.spend(VISITS_PER_CHANGE);
        has_budget
    }

    /// Returns true if a delivery waits for the next step.
    pub(crate) fn is_paused(&self) -> bool {
        self.work.paused.is_some()
    }

    /// Continues the paused delivery, if there is one.
    pub(crate) fn resume(&mut self, store: &dyn History) -> Result<(), DiskError> {
        match self.work.paused.take() {
            Some(delivery) => self.run_delivery(*delivery, store),
            None => Ok(()),
        }
    }

    /// Indexes the watches that start at the next revision. Returns false if some remain.
    pub(crate) fn start_watches(&mut self) -> bool {
        while self.synced.start_one(self.revision + 1) {
            self.work
                .spend(VISITS_PER_CHANGE * self.synced.change_cost());
            if self.work.visits_left == 0 {
                return false;
            }
        }
        true
    }

    /// Removes watches of closed streams.
    pub(super) fn remove_closed(&mut self) {
        while let Some((stream, mut watches)) = self.work.closed.pop_first() {
            while self.work.removals_left > 0
                && let Some((id, watcher)) = watches.pop_first()
            {
                let cost = self.synced.change_cost();
                self.work.removals_left = self.work.removals_left.saturating_sub(cost);
                self.unindex_watch(WatchKey { stream, id }, &watcher);
            }
            if !watches.is_empty() {
                self.work.closed.insert(stream, watches);
                return;
            }
        }
    }

    /// Finds the recipients of the events of the hub's revision.
    pub(super) fn plan_delivery(
        &mut self,
        events: &[Event],
        previous: Option<KeyValue>,
        store: &dyn History,
    ) -> Delivery {
        let revision = self.revision;
        if events.is_empty() {
            let mut watches = match store.key_bounds(revision) {
                Some(bounds) => self.synced.overlapping(bounds),
                None => self.started_watches(),
            };
            watches.sort_unstable();
            self.fell_behind += watches.len() as u64;
            return Delivery::new(EventSource::History(revision), watches);
        } else if events.len() > self.large.small_events_max {
            return self.plan_window(events);
        }
        let mut batch = EventBatch::new([(revision, events)].into_iter());
        batch.mark_as_slices();
        batch.set_previous(&[0], previous);
        batch.shared_header = self.shared_header;
        let mut hits = Vec::new();
        for (position, item) in batch.items().iter().enumerate() {
            (self.synced).visit(&item.event, &mut |watch| hits.push((watch, position)));
            if hits.len() > self.settings.catchup_events && events.len() > 1 {
                return self.plan_window(events);
            }
        }
        hits.sort_unstable();
        Delivery {
            source: EventSource::Batch(batch),
            hits,
            served: 0,
        }
    }

    /// Makes the synced watches read the revisions after `old` from the history.
    pub(super) fn set_back_watches(&mut self, old: i64, store: &dyn History) {
        if old < self.revision {
            let delivery = Delivery::new(EventSource::History(old + 1), self.started_watches());
            self.set_back += delivery.hits.len() as u64;
            self.run_delivery(delivery, store)
                .expect("no record is read");
        }
    }

    /// Serves the recipients, and pauses if the budget does not suffice.
    pub(super) fn run_delivery(
        &mut self,
        mut delivery: Delivery,
        store: &dyn History,
    ) -> Result<(), DiskError> {
        assert!(!self.is_paused(), "one delivery runs at a time");
        let Delivery {
            source,
            hits,
            served,
        } = &mut delivery;
        // A single matching watch gets a separate response.
        let many = hits.first().map(|hit| hit.0) != hits.last().map(|hit| hit.0);
        let mut positions = Vec::new();
        for hits in hits[*served..].chunk_by(|left, right| left.0 == right.0) {
            if self.work.visits_left == 0 {
                break;
            }
            self.work.spend(1);
            *served += hits.len();
            let (watch, read_before) = (hits[0].0, source.previous_bytes());
            let (is_served, next) = match source {
                EventSource::Batch(batch) => {
                    positions.clear();
                    positions.extend(hits.iter().map(|(_, position)| *position));
                    (
                        self.send_batch(watch, batch, &positions, many, store)?,
                        None,
                    )
                }
                EventSource::Window(window) => (self.send_window(watch, window, store)?, None),
                EventSource::History(next) => (false, Some(*next)),
            };
            let visits = (source.previous_bytes() - read_before) / PREVIOUS_BYTES_PER_VISIT;
            self.work.spend(visits as u64);
            if !is_served {
                let is_open = self.fall_behind(watch, next.unwrap_or(self.revision));
                self.fell_behind += u64::from(is_open && next.is_none());
            }
        }
        if *served < hits.len() {
            self.work.paused = Some(Box::new(delivery));
        } else if let EventSource::Window(source) = delivery.source
            && source.has_fallen_behind
        {
            self.large.maybe_cache(source.window, store);
        }
        Ok(())
    }

    fn plan_window(&self, events: &[Event]) -> Delivery {
        let (revision, watches) = (self.revision, self.synced.matching(events));
        let needed = (!watches.is_empty()).then_some((revision, events));
        let mut window = HistoryWindow::new(revision, revision + 1, needed);
        window.batch.mark_as_slices();
        let source = WindowSource {
            window,
            // Suffices for all events with and without previous values.
            copies_left: self.settings.catchup_events + 2 * events.len(),
            has_fallen_behind: false,
        };
        Delivery::new(EventSource::Window(Box::new(source)), watches)
    }

    /// Returns the synced watches that start at or before the hub's revision.
    fn started_watches(&self) -> Vec<WatchKey> {
        let mut started = Vec::new();
        for (&stream, found) in &self.streams {
            for (&id, watcher) in &found.watches {
                if let WatchPosition::Synced { from } = watcher.position
                    && from <= self.revision
                {
                    started.push(WatchKey { stream, id });
                }
            }
        }
        started
    }

    /// Sends a watch its events of a batch. Returns false if it must fall behind instead. `many` is
    /// true if other watches match as well.
    fn send_batch(
        &mut self,
        watch: WatchKey,
        batch: &mut EventBatch,
        positions: &[usize],
        many: bool,
        store: &dyn History,
    ) -> Result<bool, DiskError> {
        let Some(stream) = (self.streams.get_mut(&watch.stream)).filter(|it| !it.is_blocked())
        else {
            return Ok(false);
        };
        let watcher = stream.watches.get_mut(&watch.id).expect("it is indexed");
        let bytes_max = self.large.previous_bytes_max;
        if (watcher.prev_kv && batch.count_readable(positions, bytes_max) == 0)
            || batch.is_heavy(positions, (watcher, bytes_max), store)?
        {
            return Ok(false);
        }
        let (recipient, limit) = ((watch.id, &*watcher), self.settings.fragment_bytes);
        if many
            && let Some(response) =
                batch.shared(recipient, positions, self.revision, limit, store)?
        {
            watcher.busy = true;
            self.events_sent += positions.len() as u64;
            stream.send_shared(watch.id, response, &self.settings, &mut self.output);
            if !stream.is_blocked() {
                return Ok(true);
            }
        } else {
            self.send_events(watch, batch, positions, store)?;
        }
        self.update_ready(watch.stream);
        Ok(true)
    }

    /// Sends a watch its events of a window. Returns false if it must fall behind instead.
    fn send_window(
        &mut self,
        watch: WatchKey,
        source: &mut WindowSource,
        store: &dyn History,
    ) -> Result<bool, DiskError> {
        let events_max = if source.copies_left > 0 {
            usize::MAX
        } else {
            0
        };
        let copies = match self.streams.get(&watch.stream) {
            None => return Ok(false),
            Some(stream) if stream.is_blocked() => None,
            Some(_) => self.send_selection(watch, &mut source.window, events_max, store)?,
        };
        source.copies_left = source.copies_left.saturating_sub(copies.unwrap_or(0));
        source.has_fallen_behind |= copies.is_none();
        self.update_ready(watch.stream);
        Ok(copies.is_some())
    }

    /// Makes a synced watch read the history from `next` on, or from its start if that is later.
    /// Returns false if its stream is closed. It is then removed, so that no later event finds it.
    fn fall_behind(&mut self, watch: WatchKey, next: i64) -> bool {
        self.work.spend(VISITS_PER_CHANGE);
        let Some(stream) = self.streams.get_mut(&watch.stream) else {
            let closed = self.work.closed.get_mut(&watch.stream);
            if let Some(watcher) = closed.and_then(|watches| watches.remove(&watch.id)) {
                self.synced.remove(&watcher, watch);
            }
            return false;
        };
        let watcher = stream.watches.get_mut(&watch.id).expect("it is indexed");
        self.synced.remove(watcher, watch);
        let next = next.max(first_revision(watcher));
        watcher.position = WatchPosition::Behind { next };
        stream.behind.insert(watch.id);
        self.update_ready(watch.stream);
        true
    }
}
