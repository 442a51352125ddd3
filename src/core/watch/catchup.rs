//! Catch-up of watches that are behind. Each call does a limited amount of work: it reads a window
//! of history once and serves it to all visited watches whose next revision is in the window.
//!
//! The first watch determines the window. Others whose next revision lies in the window are served
//! as well. Slices alternate between two orders:
//!
//! - The rotation serves streams round-robin, and also the watches of a stream. Its next slice
//!   begins with the first watch that was visited but not served. So every watch is served within
//!   as many such slices as there are watches behind, regardless of the positions of the others.
//! - The cohort consists of the watches with the lowest ids, and begins with the one that is
//!   furthest behind. They merge into one window and become synced, and the next ones replace them.
//!   The rotation alone advances each of many watches more slowly than clients write, so none
//!   would ever become synced.
//!
//! While the windows of streams are reduced, catch-up sends smaller responses. A revision that does
//! not fit into one is left to the module `large`, which shares its responses and has a budget.

use std::cmp::max;
use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use fated_proto::mvccpb::Event;

use super::History;
use super::batch::EventBatch;
use super::delivery::PREVIOUS_BYTES_PER_VISIT;
use super::hub::Hub;
use super::large::{EventSelection, SharedFragments};
use super::stream::ControlResponse;
use super::watcher::{RangeEnd, WatchKey, WatchPosition, WatchSpan, Watcher};
use crate::kernel::{DiskError, StreamId, WatchId};
use crate::mutant;
use crate::mvcc::{CommittedHistory, RevisionCursor};

/// Highest factor by which a slice reads less while windows are reduced.
const READ_REDUCTION_MAX: usize = 16;
/// Size of a response while windows are reduced, as a multiple of a read. It leaves space for
/// previous values.
const READS_PER_RESPONSE: usize = 4;

/// Order in which the next slice visits the watches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CatchUpOrder {
    /// From the cursors of the hub and its streams.
    Rotation,
    /// The watches with the lowest ids, sorted by their next revision.
    Cohort,
    /// From a watch of the cohort that has started work on a large revision.
    CohortJob(WatchKey),
}

/// Window of history, in memory for one slice. A large revision is a window of its own.
#[derive(Debug)]
pub(super) struct HistoryWindow {
    /// First revision of the window.
    pub from: i64,
    /// First revision after the window.
    pub end: i64,
    pub batch: EventBatch,
    /// Small shared responses that were built in this slice.
    pub built: BTreeMap<EventSelection, SharedFragments>,
    /// Whether the window has one revision whose previous values were too large for one step.
    pub is_heavy: bool,
    /// Whether the window has one revision with few events that were too large for one step, or for
    /// a reduced response.
    pub has_large_events: bool,
    /// Encoded size of the largest event in bytes if a job has read the window, otherwise zero.
    pub event_bytes_max: usize,
    /// Positions in the batch, sorted by key and then by revision.
    by_key: Vec<usize>,
}

impl Hub {
    /// Runs one slice of catch-up. Returns true if there is more to do now. Otherwise only credit,
    /// a request or an installed snapshot can create more work.
    pub fn catch_up(&mut self, store: &dyn History) -> Result<bool, DiskError> {
        self.catch_up_with(store, None)
    }

    /// Like `catch_up`, but may leave the reads of `history` to a worker; see `take_read`.
    pub(crate) fn catch_up_with(
        &mut self,
        store: &dyn History,
        history: Option<CommittedHistory<'_>>,
    ) -> Result<bool, DiskError> {
        self.compact_revision = max(self.compact_revision, store.compact_revision());
        assert!(!self.is_paused(), "catch-up waits for a delivery");
        self.remove_closed();
        let slice = match history {
            Some(history) => self.prepare_slice(store, history)?,
            None => (!self.continue_job(store)?).then(|| (self.pick(), None)),
        };
        match slice {
            Some((picked, window)) => self.run_slice(&picked, window, store),
            None => Ok(self.needs_catch_up()),
        }
    }

    /// Serves the picked watches from the given window, or else from that of the first one.
    fn run_slice(
        &mut self,
        picked: &[WatchKey],
        mut window: Option<HistoryWindow>,
        store: &dyn History,
    ) -> Result<bool, DiskError> {
        let mut skipped = BTreeMap::new();
        let (mut examined, mut has_visited) = (0, false);
        for watch in picked {
            let (next, blocked) = self.catch_up_state(*watch);
            let refused =
                next == self.compact_revision && mutant!("watch-at-the-compact-revision-refused");
            if !blocked && (next < self.compact_revision || refused) {
                self.cancel_compacted(*watch);
                continue;
            }
            if blocked || examined >= self.settings.catchup_events {
                skipped.entry(watch.stream).or_insert(watch.id);
                continue;
            }
            if window.is_none() {
                window = self.read_window(next, store)?;
            }
            let Some(current) = &mut window else {
                self.begin_next_slice_with(*watch);
                return Ok(true);
            };
            // The watch for which a worker has read the window may have ended.
            let is_first = !std::mem::replace(&mut has_visited, true) && next == current.from;
            let (small, read_before) = (self.large.small_events_max, current.batch.previous_bytes);
            if !(current.from..current.end).contains(&next) {
                skipped.entry(watch.stream).or_insert(watch.id);
            } else if !self.large.is_large(current) {
                let (work, end) = self.serve(*watch, next, current, store)?;
                examined += work;
                if end == next && is_first {
                    let mut heavy = current.heavy_start();
                    heavy.has_large_events = self.has_reduced_windows();
                    self.large.maybe_cache(heavy, store);
                    self.begin_next_slice_with(*watch);
                    return Ok(true);
                } else if end == next {
                    skipped.entry(watch.stream).or_insert(watch.id);
                }
            } else if let Some(work) = self.send_selection(*watch, current, small, store)? {
                self.advance(*watch, current.end);
                let read = current.batch.previous_bytes - read_before;
                examined += work + read / PREVIOUS_BYTES_PER_VISIT;
            } else if !self.large.make_space() {
                self.wait_for_memory(watch.stream);
                skipped.entry(watch.stream).or_insert(watch.id);
            } else if let Some(window) = window.take_if(|_| is_first) {
                self.start_response(*watch, window, store);
                self.begin_next_slice_with(*watch);
                return Ok(true);
            } else {
                skipped.entry(watch.stream).or_insert(watch.id);
            }
        }
        let is_small = window.as_ref().is_some_and(|it| !self.large.is_large(it));
        if let Some(window) = window {
            self.large.maybe_cache(window, store);
        }
        let is_rotation = self.catch_up_order == CatchUpOrder::Rotation;
        if is_rotation {
            self.advance_catch_up_cursors(picked, &skipped);
        }
        // The cohort could evict the large revision that the rotation is using from the cache.
        self.catch_up_order = match is_rotation && is_small {
            true => CatchUpOrder::Cohort,
            false => CatchUpOrder::Rotation,
        };
        Ok(self.needs_catch_up())
    }

    fn has_reduced_windows(&self) -> bool {
        self.output.in_flight >= self.settings.windows_bytes_max
    }

    /// Returns the size of a read while windows are reduced. It depends on the number of streams,
    /// so that a few stalled ones do not slow down the others.
    fn reduced_read_bytes(&self) -> usize {
        let full = self.settings.catchup_bytes;
        let share = self.settings.windows_bytes_max / self.streams.len() as u64;
        (share.min(full as u64) as usize).max(full.div_ceil(READ_REDUCTION_MAX))
    }

    /// Returns the maximum size of a response of catch-up while windows are reduced.
    pub(super) fn reduced_response_bytes(&self) -> usize {
        self.reduced_read_bytes().saturating_mul(READS_PER_RESPONSE)
    }

    /// Makes a watch the first one after its job, so that no other one replaces the result.
    fn begin_next_slice_with(&mut self, watch: WatchKey) {
        if self.catch_up_order != CatchUpOrder::Rotation {
            self.catch_up_order = CatchUpOrder::CohortJob(watch);
            return;
        }
        let stream = self.streams.get_mut(&watch.stream).expect("it was picked");
        (self.next_stream, stream.cursor) = (watch.stream, watch.id);
    }

    /// Returns the watches to visit, in the order of this slice.
    pub(super) fn pick(&self) -> Vec<WatchKey> {
        let first = match self.catch_up_order {
            CatchUpOrder::Rotation => self.next_stream,
            CatchUpOrder::Cohort => StreamId::ZERO,
            CatchUpOrder::CohortJob(watch) => watch.stream,
        };
        let turns = self.ready.range(first..).chain(self.ready.range(..first));
        let mut picked = Vec::new();
        for stream in turns {
            let found = &self.streams[stream];
            let cursor = match self.catch_up_order {
                CatchUpOrder::Rotation => found.cursor,
                CatchUpOrder::Cohort => WatchId::new(i64::MIN),
                CatchUpOrder::CohortJob(watch) => watch.id,
            };
            let ids = found.behind.range(cursor..);
            let ids = ids.chain(found.behind.range(..cursor));
            let free = self.settings.catchup_watches - picked.len();
            picked.extend(ids.take(free).map(|id| WatchKey {
                stream: *stream,
                id: *id,
            }));
            if picked.len() >= self.settings.catchup_watches {
                break;
            }
        }
        if self.catch_up_order == CatchUpOrder::Cohort {
            picked.sort_by_cached_key(|watch| self.catch_up_state(*watch).0);
        }
        picked
    }

    /// Returns the next revision of a picked watch, and whether its stream was blocked since.
    pub(super) fn catch_up_state(&self, watch: WatchKey) -> (i64, bool) {
        let stream = &self.streams[&watch.stream];
        match stream.watches[&watch.id].position {
            WatchPosition::Synced { .. } => {
                unreachable!("a watch is picked once, while it is behind")
            }
            WatchPosition::Behind { next } => (next, stream.is_blocked()),
        }
    }

    fn cancel_compacted(&mut self, watch: WatchKey) {
        let dropped = self.drop_watch(watch);
        assert!(dropped, "the selected watch exists");
        if let Some(stream) = self.streams.get_mut(&watch.stream) {
            stream.ended.insert(watch.id);
        }
        let answer = ControlResponse::Compacted {
            id: watch.id,
            compact_revision: self.compact_revision,
        };
        self.respond(watch.stream, answer);
    }

    /// Returns the size in bytes after which a window gets no further revision.
    pub(super) fn read_bytes_max(&self) -> usize {
        match self.has_reduced_windows() {
            true => self.reduced_read_bytes(),
            false => self.settings.catchup_bytes,
        }
    }

    /// Returns the last revision that a window may have, or the start of `from` if that is large.
    pub(super) fn window_last(
        &self,
        from: i64,
        store: &dyn History,
    ) -> Result<i64, RevisionCursor> {
        let ahead = i64::try_from(self.settings.catchup_revisions.max(1)).unwrap_or(i64::MAX);
        let end = from.saturating_add(ahead).min(self.revision + 1);
        match store.first_large(from..end, self.large.small_events_max) {
            Some(cursor) if cursor.next.main == from => Err(cursor),
            Some(cursor) => Ok(cursor.next.main - 1),
            None => Ok(end - 1),
        }
    }

    /// Returns the window that begins at `from`, or `None` after starting a job that reads it.
    fn read_window(
        &mut self,
        from: i64,
        store: &dyn History,
    ) -> Result<Option<HistoryWindow>, DiskError> {
        assert!(
            from <= self.revision,
            "catch-up must not start after the hub's revision"
        );
        assert!(
            from >= self.compact_revision,
            "catch-up must not read compacted revisions"
        );
        if let Some(window) = self.large.take_cached(from, store) {
            return Ok(Some(window));
        }
        let to = match self.window_last(from, store) {
            Ok(to) => to,
            Err(cursor) => {
                self.start_reading(cursor, store);
                return Ok(None);
            }
        };
        let revisions_max = self.settings.catchup_revisions;
        let (revisions, end) = store.events(from, to, revisions_max, self.read_bytes_max())?;
        assert!(end > from, "reading history makes progress");
        assert!(
            end <= self.revision + 1,
            "the store reads no further than requested"
        );
        let revisions = revisions.iter().map(|(at, events)| (*at, &events[..]));
        Ok(Some(HistoryWindow::new(from, end, revisions)))
    }

    /// Sends a watch its events of the window, or only the first revisions if the response would be
    /// too large. Returns the number of events that were checked, and the next revision of the
    /// watch. That is unchanged if it is heavy.
    fn serve(
        &mut self,
        watch: WatchKey,
        next: i64,
        window: &mut HistoryWindow,
        store: &dyn History,
    ) -> Result<(usize, i64), DiskError> {
        let watcher = &self.streams[&watch.stream].watches[&watch.id];
        let (positions, examined) = window.unsent_positions(watcher, next);
        let (batch, mut count) = (&mut window.batch, positions.len());
        if watcher.prev_kv {
            let limits = (self.settings.catchup_bytes, self.large.previous_bytes_max);
            count = batch.count_readable(&positions, self.large.previous_bytes_max);
            count = batch.count_within(&positions[..count], limits, store)?;
        }
        if self.has_reduced_windows() {
            let bytes_max = self.reduced_response_bytes();
            count = batch.count_fitting(&positions[..count], watcher, bytes_max);
        }
        let rest = positions.get(count);
        let end = rest.map_or(window.end, |rest| batch.items()[*rest].revision);
        if count > 0 {
            self.send_events(watch, batch, &positions[..count], store)?;
        }
        self.advance(watch, end);
        Ok((examined, end))
    }

    /// Records that a watch has received its events before the revision `end`.
    fn advance(&mut self, watch: WatchKey, end: i64) {
        let stream = self
            .streams
            .get_mut(&watch.stream)
            .expect("the entry was found above");
        let watcher = stream
            .watches
            .get_mut(&watch.id)
            .expect("the entry was found above");
        if end > self.revision {
            watcher.position = WatchPosition::Synced { from: end };
            stream.behind.remove(&watch.id);
            self.synced.insert(watcher, watch, self.revision);
            self.caught_up += 1;
        } else {
            watcher.position = WatchPosition::Behind { next: end };
        }
        self.update_ready(watch.stream);
    }

    /// Advances the cursor of each visited stream, and the stream with which the next slice begins.
    fn advance_catch_up_cursors(
        &mut self,
        picked: &[WatchKey],
        skipped: &BTreeMap<StreamId, WatchId>,
    ) {
        let (Some(first), Some(last)) = (picked.first(), picked.last()) else {
            return;
        };
        for watch in picked {
            // The last iteration for a stream determines its cursor: the first skipped watch, or
            // the position after the last visited one.
            let after = WatchId::new(watch.id.get().wrapping_add(1));
            let stream = self
                .streams
                .get_mut(&watch.stream)
                .expect("catch-up ends no stream");
            stream.cursor = skipped.get(&watch.stream).copied().unwrap_or(after);
        }
        // The first stream is not served first again, even if some of its watches were skipped.
        let others = picked.iter().map(|watch| watch.stream);
        let mut others = others.filter(|stream| *stream != first.stream);
        let unserved = others.find(|stream| skipped.contains_key(stream));
        self.next_stream = unserved.unwrap_or_else(|| last.stream.next());
    }
}

impl HistoryWindow {
    /// Creates a window with the events of the revisions in `from..end`.
    pub fn new<'a>(
        from: i64,
        end: i64,
        revisions: impl IntoIterator<Item = (i64, &'a [Event])>,
    ) -> Self {
        let batch = EventBatch::new(revisions.into_iter());
        let items = batch.items();
        assert!(items.first().is_none_or(|first| first.revision >= from));
        assert!(items.last().is_none_or(|last| last.revision < end));
        let mut window = Self {
            from,
            end,
            batch,
            built: BTreeMap::new(),
            is_heavy: false,
            has_large_events: false,
            event_bytes_max: 0,
            by_key: Vec::new(),
        };
        window.sort();
        window
    }

    /// Returns a window with only the first revision, which is heavy.
    fn heavy_start(&self) -> Self {
        let items = self.batch.items().iter();
        let first = items.take_while(|item| item.revision == self.from);
        let events = Vec::from_iter(first.map(|item| item.event.clone()));
        Self {
            is_heavy: true,
            ..Self::new(self.from, self.from + 1, [(self.from, &events[..])])
        }
    }

    /// Orders the events by key. Must be called after events were added to the batch.
    pub fn sort(&mut self) {
        let items = self.batch.items();
        self.by_key = (0..items.len()).collect();
        (self.by_key).sort_by(|left, right| items[*left].key().cmp(items[*right].key()));
    }

    /// Returns the positions of the events for a watch from the revision `next` on, and the number
    /// of events that were checked.
    pub fn unsent_positions(&self, watcher: &Watcher, next: i64) -> (Vec<usize>, usize) {
        let mut positions = self.positions(&watcher.span);
        let examined = positions.len();
        positions.retain(|position| {
            let item = &self.batch.items()[*position];
            item.revision >= next && watcher.matches(&item.event)
        });
        (positions, examined)
    }

    /// Returns the positions of the events on these keys, in revision order.
    pub fn positions(&self, span: &WatchSpan) -> Vec<usize> {
        let mut positions = self.by_key[self.key_range(span)].to_vec();
        positions.sort_unstable();
        positions
    }

    /// Returns the place of the events on these keys in key order.
    pub fn key_range(&self, span: &WatchSpan) -> Range<usize> {
        let key = |position: &usize| self.batch.items()[*position].key();
        let (start, end) = match span {
            WatchSpan::Key(key) => (key, Bound::Included(key)),
            WatchSpan::Range { start, end } => match end {
                RangeEnd::Key(end) => (start, Bound::Excluded(end)),
                RangeEnd::Infinite => (start, Bound::Unbounded),
            },
        };
        let low = self
            .by_key
            .partition_point(|position| key(position) < &start[..]);
        let high = self.by_key.partition_point(|position| match end {
            Bound::Included(end) => key(position) <= &end[..],
            Bound::Excluded(end) => {
                key(position) < &end[..]
                    || (key(position) == &end[..] && mutant!("catch-up-includes-the-range-end"))
            }
            Bound::Unbounded => true,
        });
        low..high
    }
}
