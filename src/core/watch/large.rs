//! Delivers revisions with many events to many watches, without a cost of events times watches.
//!
//! The events of such a revision are sorted by key, so that the events of a watch are one slice of
//! them. Watches with the same slice and options share their responses. A watch whose responses
//! exceed the work of a step falls behind, and catch-up serves it from the same sorted events.
//! Catch-up reads such a revision and builds its large responses in `slices`.
//!
//! A revision with fewer events takes the same path once a watch finds its previous values too
//! large for one step. It is then called *heavy*. A revision whose own records are too large for
//! one step, or for a response while windows are reduced, is heavy for every watch that catches up.
//!
//! A response cannot be smaller than its revision, so the windows of streams do not limit the
//! memory of large ones. They have a common budget. A stream that needs a new one waits while the
//! budget is used up. Streams that hold large responses and consume nothing are then ended.
//!
//! Invariant: the `holders` of each response equal its entries in the lists of all streams.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};

use fated_proto::etcdserverpb as rpc;
use prost::Message;

use super::{
    History,
    batch::{header, overhead_bytes, responses, watch_id_bytes},
    catchup::HistoryWindow,
    hub::Hub,
    slices::LargeJob,
    watcher::{WatchKey, Watcher},
};
use crate::kernel::{ApiError, DiskError, StreamId, WatchId, limits};

/// Number of events above which a revision or a response is large. Their memory then exceeds that
/// of an ordinary catch-up batch.
const SMALL_EVENTS_MAX: usize = 2048;
/// Size of the previous values of one revision that a step reads for a watch, in a few
/// milliseconds.
const PREVIOUS_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Memory of the large responses of a member, in bytes. At this size, no further one is built.
const LARGE_RESPONSES_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// Interval between calls of `Hub::sweep`.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Number of sweeps without progress after which a stream is ended, if others wait for its memory.
pub(super) const STALLED_SWEEPS_MAX: u32 = 5;
/// Watch id with the longest encoding. Shared responses leave space for it.
pub(super) const LONGEST_ID: WatchId = WatchId::STREAM;

/// Everything that determines the responses of a watch for one revision.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct EventSelection {
    revision: i64,
    /// Start and end of the events in key order.
    keys: (usize, usize),
    options: [bool; 4],
    /// Compact revision, which decides whether previous values exist.
    compacted: i64,
    /// Term in the header.
    term: u64,
}

/// Selection of responses, and the revision in their header.
type ResponsesKey = (EventSelection, i64);

/// Fragments of a response, each with its encoded size without the watch id. Empty if the filters
/// remove all events.
pub(super) type SharedFragments = Arc<[(Arc<rpc::WatchResponse>, u64)]>;

/// Large revisions and responses that a hub keeps in memory.
#[derive(Debug)]
pub(super) struct LargeRevisions {
    /// Number of events above which a revision or a response is large.
    pub small_events_max: usize,
    /// Memory of `responses` at which no further one is built.
    pub bytes_max: u64,
    /// Size of its previous values from which on a revision is heavy.
    pub previous_bytes_max: usize,
    /// Size of a response at which its job is given up and its stream ends.
    pub response_bytes_max: usize,
    /// Work of catch-up that takes several slices.
    pub job: Option<Box<LargeJob>>,
    cached: Option<CachedRevision>,
    responses: BTreeMap<ResponsesKey, ChargedResponse>,
    /// Sum of the `bytes` of `responses`.
    bytes: u64,
    holders: BTreeMap<StreamId, ResponseHolder>,
    /// Streams whose catch-up waits for the budget.
    waiting: BTreeSet<StreamId>,
}

/// The large revision that was used last.
#[derive(Debug)]
struct CachedRevision {
    window: HistoryWindow,
    /// Compact revision at which its previous values were read.
    compacted: i64,
    /// Whether it was used since the last sweep.
    is_recent: bool,
}

/// Large response that counts towards the budget.
#[derive(Debug)]
struct ChargedResponse {
    fragments: SharedFragments,
    bytes: u64,
    /// Number of times that it was sent and not consumed yet.
    holders: usize,
}

/// Stream that has not consumed large responses.
#[derive(Default, Debug)]
struct ResponseHolder {
    /// Each response, with the bytes that the client must consume to reach its end.
    responses: Vec<(ResponsesKey, u64)>,
    /// Number of sweeps since the client has consumed anything.
    idle_sweeps: u32,
}

impl Default for LargeRevisions {
    fn default() -> Self {
        Self {
            small_events_max: crate::bound!("watch small_events", SMALL_EVENTS_MAX),
            bytes_max: crate::bound!("watch large_bytes", LARGE_RESPONSES_BYTES_MAX),
            previous_bytes_max: crate::bound!("watch previous_bytes", PREVIOUS_BYTES_MAX),
            response_bytes_max: limits::RANGE_BYTES_MAX,
            job: None,
            cached: None,
            responses: BTreeMap::new(),
            bytes: 0,
            holders: BTreeMap::new(),
            waiting: BTreeSet::new(),
        }
    }
}

impl LargeRevisions {
    /// Returns true if the window is a single large or heavy revision.
    pub fn is_large(&self, window: &HistoryWindow) -> bool {
        let has_many = window.batch.items().len() > self.small_events_max;
        window.is_heavy || window.has_large_events || (window.end == window.from + 1 && has_many)
    }

    /// Keeps the window for later catch-up slices if it is large.
    pub fn maybe_cache(&mut self, mut window: HistoryWindow, store: &dyn History) {
        if self.is_large(&window) {
            window.built.clear();
            self.cached = Some(CachedRevision {
                window,
                compacted: store.compact_revision(),
                is_recent: true,
            });
        }
    }

    /// Returns the number of events in one slice of a job. Each takes a few microseconds.
    pub fn job_events_max(&self) -> usize {
        self.small_events_max / 2 + 1
    }

    /// Returns true if the cached window has this revision.
    pub fn has_cached(&self, revision: i64) -> bool {
        (self.cached.as_ref()).is_some_and(|it| it.window.from == revision)
    }

    /// Removes and returns the cached window if it has this revision and is still valid.
    pub fn take_cached(&mut self, revision: i64, store: &dyn History) -> Option<HistoryWindow> {
        let cached = self.cached.take_if(|it| it.window.from == revision)?;
        (cached.compacted == store.compact_revision()).then_some(cached.window)
    }

    /// Returns the memory of the large responses in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns true if a further response may be built. Frees consumed responses if necessary.
    pub fn make_space(&mut self) -> bool {
        if self.bytes() >= self.bytes_max {
            self.free_consumed();
        }
        self.bytes() < self.bytes_max
    }

    fn free_consumed(&mut self) {
        self.responses.retain(|_, response| response.holders > 0);
        self.bytes = self.responses.values().map(|it| it.bytes).sum();
    }

    /// Returns the responses for a selection whose header has at least this revision.
    fn find(&self, selection: EventSelection, header: i64) -> Option<(i64, SharedFragments)> {
        let keys = (selection, header)..=(selection, i64::MAX);
        let ((_, header), response) = self.responses.range(keys).next_back()?;
        Some((*header, Arc::clone(&response.fragments)))
    }

    /// Counts a response towards the budget, unless it is known. Without a holder, it stays until
    /// the next sweep or until its memory is needed.
    fn charge(&mut self, key: ResponsesKey, fragments: SharedFragments) -> &mut ChargedResponse {
        self.responses.entry(key).or_insert_with(|| {
            let sizes = fragments.iter();
            let sizes = sizes.map(|(response, bytes)| bytes + overhead_bytes(response));
            let bytes: u64 = sizes.sum();
            self.bytes += bytes;
            ChargedResponse {
                bytes,
                fragments,
                holders: 0,
            }
        })
    }

    /// Records that a response was sent on a stream, which now has `in_flight` unconsumed bytes.
    fn hold(&mut self, key: ResponsesKey, fragments: SharedFragments, sent: (StreamId, u64)) {
        let (stream, in_flight) = sent;
        self.charge(key, fragments).holders += 1;
        let holder = self.holders.entry(stream).or_default();
        holder.responses.push((key, in_flight));
    }

    /// Asserts the invariants.
    pub fn check(&self) {
        let bytes: u64 = self.responses.values().map(|it| it.bytes).sum();
        assert_eq!(self.bytes, bytes);
        let held = self.holders.values().flat_map(|holder| &holder.responses);
        for (key, response) in &self.responses {
            let count = held.clone().filter(|(own, _)| own == key).count();
            assert_eq!(response.holders, count);
        }
        assert!(
            self.waiting.is_empty() || !self.holders.is_empty(),
            "a stream waits only for memory that another response holds"
        );
    }
}

impl Hub {
    /// Sends a watch its events of a window with one revision. Returns the number of events that
    /// were copied, or `None` if nothing was sent because the responses may not be built now:
    /// they have more than `events_max` events, are heavy, or the budget is used up.
    pub(super) fn send_selection(
        &mut self,
        watch: WatchKey,
        window: &mut HistoryWindow,
        events_max: usize,
        store: &dyn History,
    ) -> Result<Option<usize>, DiskError> {
        let watcher = &self.streams[&watch.stream].watches[&watch.id];
        let selection = self.selection(watcher, window, store);
        let keys = selection.keys.0..selection.keys.1;
        let mut is_large = keys.len() > self.large.small_events_max;
        let is_heavy = window.has_large_events || (window.is_heavy && watcher.prev_kv);
        // A few events of a revision with many can be large as well.
        let bytes_max = keys.len().saturating_mul(window.event_bytes_max);
        let is_heavy = (is_heavy || bytes_max > self.large.previous_bytes_max) && keys.len() > 1;
        let built = window.built.get(&selection).cloned();
        let known = built
            .map(|fragments| (self.revision, fragments))
            .or_else(|| {
                let charged = self.large.find(selection, watcher.header_revision);
                is_large |= charged.is_some();
                charged
            });
        let ((header, fragments), work) = match known {
            Some(known) => (known, 0),
            None if is_heavy
                || keys.len() > events_max
                || (is_large && !self.large.make_space()) =>
            {
                return Ok(None);
            }
            None => {
                let Some(fragments) = self.build_fragments(watcher, window, store)? else {
                    window.is_heavy = true;
                    return Ok(None);
                };
                // A small event does not wait for the budget because of the others in its revision.
                let bytes: u64 = fragments.iter().map(|(_, bytes)| bytes).sum();
                if window.has_large_events && bytes > self.reduced_response_bytes() as u64 {
                    if !self.large.make_space() {
                        return Ok(None);
                    }
                    is_large = true;
                }
                if !is_large || fragments.is_empty() {
                    window.built.insert(selection, Arc::clone(&fragments));
                }
                ((self.revision, fragments), keys.len())
            }
        };
        if fragments.is_empty() {
            return Ok(Some(work));
        }
        let stream = self.streams.get_mut(&watch.stream).expect("found above");
        let watcher = stream.watches.get_mut(&watch.id).expect("found above");
        (watcher.busy, watcher.header_revision) = (true, header);
        for (response, bytes) in fragments.iter() {
            self.events_sent += response.events.len() as u64;
            let bytes = bytes + watch_id_bytes(watch.id) as u64;
            let response = (Arc::clone(response), bytes);
            stream.send_shared(watch.id, response, &self.settings, &mut self.output);
        }
        if is_large {
            let sent = (watch.stream, stream.in_flight());
            self.large.hold((selection, header), fragments, sent);
        }
        Ok(Some(work))
    }

    fn selection(
        &self,
        watcher: &Watcher,
        window: &HistoryWindow,
        store: &dyn History,
    ) -> EventSelection {
        let keys = window.key_range(&watcher.span);
        EventSelection {
            revision: window.from,
            keys: (keys.start, keys.end),
            options: watcher.options(),
            compacted: store.compact_revision(),
            term: self.shared_header.raft_term,
        }
    }

    /// Stores the responses that a job has built, where `send_selection` finds them.
    pub(super) fn keep_fragments(
        &mut self,
        (watcher, window): (&Watcher, &HistoryWindow),
        fragments: Vec<(rpc::WatchResponse, u64)>,
        store: &dyn History,
    ) {
        let key = (self.selection(watcher, window, store), self.revision);
        self.large.charge(key, self.share(fragments));
    }

    /// Returns `None` if the previous values are too large for one step.
    fn build_fragments(
        &self,
        watcher: &Watcher,
        window: &mut HistoryWindow,
        store: &dyn History,
    ) -> Result<Option<SharedFragments>, DiskError> {
        let mut positions = window.positions(&watcher.span);
        positions.retain(|position| watcher.matches(&window.batch.items()[*position].event));
        if positions.is_empty() {
            return Ok(Some(Arc::new([])));
        }
        let limit = (watcher, self.large.previous_bytes_max);
        if window.batch.is_heavy(&positions, limit, store)? {
            return Ok(None);
        }
        let events = window.batch.take(&positions, watcher, store)?;
        let fragment_bytes = watcher.fragment.then_some(self.settings.fragment_bytes);
        let fragments = responses(LONGEST_ID, self.revision, events, fragment_bytes);
        Ok(Some(self.share(fragments)))
    }

    /// Completes the headers of responses that were built for `LONGEST_ID`.
    fn share(&self, fragments: Vec<(rpc::WatchResponse, u64)>) -> SharedFragments {
        let share = |(mut response, bytes): (rpc::WatchResponse, u64)| {
            let built_bytes = response.header.unwrap_or_default().encoded_len();
            let bytes = bytes + header(self.revision).encoded_len() as u64 - built_bytes as u64;
            response.watch_id = 0;
            response.header = Some(rpc::ResponseHeader {
                revision: self.revision,
                ..self.shared_header
            });
            response.events.shrink_to_fit();
            let bytes = bytes - watch_id_bytes(LONGEST_ID) as u64;
            (Arc::new(response), bytes)
        };
        fragments.into_iter().map(share).collect()
    }

    /// Suspends the catch-up of a stream until a large response is consumed.
    pub(super) fn wait_for_memory(&mut self, stream: StreamId) {
        self.large.waiting.insert(stream);
        self.set_waits_for_memory(stream, true);
    }

    fn set_waits_for_memory(&mut self, stream: StreamId, waits: bool) {
        if let Some(found) = self.streams.get_mut(&stream) {
            found.waits_for_memory = waits;
            self.update_ready(stream);
        }
    }

    /// Records that a stream has consumed `bytes`, and releases the large responses among them.
    pub(super) fn release_large(&mut self, stream: StreamId, bytes: u64) {
        let Some(holder) = self.large.holders.get_mut(&stream) else {
            return;
        };
        holder.idle_sweeps = 0;
        let mut has_freed = false;
        holder.responses.retain_mut(|(key, left)| {
            *left = left.saturating_sub(bytes);
            if *left == 0 {
                let response = self.large.responses.get_mut(key);
                let response = response.expect("held responses are kept");
                response.holders -= 1;
                has_freed |= response.holders == 0;
            }
            *left > 0
        });
        if holder.responses.is_empty() {
            self.large.holders.remove(&stream);
        }
        if has_freed {
            for stream in mem::take(&mut self.large.waiting) {
                self.set_waits_for_memory(stream, false);
            }
        }
    }

    /// Returns true if `sweep` must be called every `SWEEP_INTERVAL`.
    pub(crate) fn needs_sweep(&self) -> bool {
        self.large.cached.is_some() || !self.large.responses.is_empty()
    }

    /// Frees the large revisions and responses that are no longer used, and ends the stalled
    /// streams for whose memory others wait. Their clients can resume on a new stream.
    pub(crate) fn sweep(&mut self) {
        let large = &mut self.large;
        large.cached.take_if(|it| !mem::take(&mut it.is_recent));
        large.waiting.retain(|it| self.streams.contains_key(it));
        let mut stalled = Vec::new();
        for (stream, holder) in &mut large.holders {
            holder.idle_sweeps = holder.idle_sweeps.saturating_add(1);
            if holder.idle_sweeps > STALLED_SWEEPS_MAX && !large.waiting.is_empty() {
                stalled.push(*stream);
            }
        }
        for stream in stalled {
            self.end(stream, ApiError::Timeout);
        }
        self.large.free_consumed();
    }
}
