//! Reads a large revision and builds its large responses over several slices of catch-up.
//!
//! A hub has at most one such job, and serves no other watch from the history meanwhile. The result
//! goes to the caches of `large`, so it does not matter whether its watch still exists.
//!
//! Invariant: either all events of a response were built while their previous values existed, or
//! none. A job is dropped when a compaction reaches its revision.

use std::vec;

use prost::Message;

use super::{
    History,
    batch::Fragments,
    catchup::HistoryWindow,
    hub::Hub,
    large::LONGEST_ID,
    watcher::{WatchKey, WatchPosition, Watcher},
};
use crate::{
    kernel::{ApiError, DiskError},
    mvcc::RevisionCursor,
};

/// Work on one large revision.
#[derive(Debug)]
pub(super) struct LargeJob {
    pub window: HistoryWindow,
    /// Compact revision at the start of the job.
    compacted: i64,
    progress: JobProgress,
}

#[derive(Debug)]
enum JobProgress {
    /// Events are added to the window.
    Reading(RevisionCursor),
    /// Events of the window are added to the responses of a watch.
    Building(Box<ResponseJob>),
}

#[derive(Debug)]
struct ResponseJob {
    watch: WatchKey,
    watcher: Watcher,
    /// Events of the watched keys that are not added yet.
    positions: vec::IntoIter<usize>,
    fragments: Fragments,
}

impl Hub {
    /// Starts to read a large revision.
    pub(super) fn start_reading(&mut self, cursor: RevisionCursor, store: &dyn History) {
        let mut window = HistoryWindow::new(cursor.next.main, cursor.next.main + 1, []);
        window.has_large_events = cursor.left <= self.large.small_events_max;
        window.batch.reserve(cursor.left);
        self.start_job(window, JobProgress::Reading(cursor), store);
    }

    /// Starts to build the responses of a watch for a large revision.
    pub(super) fn start_response(
        &mut self,
        watch: WatchKey,
        window: HistoryWindow,
        store: &dyn History,
    ) {
        let watcher = self.streams[&watch.stream].watches[&watch.id].clone();
        let positions = window.positions(&watcher.span).into_iter();
        let limit = watcher.fragment.then_some(self.settings.fragment_bytes);
        // The revision of the header is set at the end, and may be longer by then.
        let mut fragments = Fragments::new(LONGEST_ID, i64::MAX, limit);
        fragments.reserve(positions.len());
        let job = ResponseJob {
            watch,
            watcher,
            positions,
            fragments,
        };
        self.start_job(window, JobProgress::Building(Box::new(job)), store);
    }

    fn start_job(&mut self, window: HistoryWindow, progress: JobProgress, store: &dyn History) {
        let earlier = self.large.job.replace(Box::new(LargeJob {
            window,
            compacted: store.compact_revision(),
            progress,
        }));
        assert!(earlier.is_none(), "one job runs at a time");
    }

    /// Runs one slice of the job, if there is one. Returns true if it needs further slices.
    pub(super) fn continue_job(&mut self, store: &dyn History) -> Result<bool, DiskError> {
        let compacted = store.compact_revision();
        let is_valid = |job: &LargeJob| compacted == job.compacted || compacted < job.window.from;
        let Some(mut job) = self.large.job.take().filter(|job| is_valid(job)) else {
            return Ok(false);
        };
        let events_max = self.large.job_events_max();
        let window = &mut job.window;
        let has_more = match &mut job.progress {
            JobProgress::Reading(cursor) => {
                let events = store.part(cursor, events_max)?;
                assert!(!events.is_empty(), "reading a revision makes progress");
                window.batch.extend(window.from, &events);
                let sizes = events.iter().map(Message::encoded_len);
                window.event_bytes_max = sizes.fold(window.event_bytes_max, usize::max);
                cursor.left > 0
            }
            JobProgress::Building(response) => {
                let limits = (events_max, self.settings.catchup_bytes);
                let has_more = response.add(window, limits, store)?;
                if response.fragments.last_bytes() > self.large.response_bytes_max {
                    self.reject_response(response, window.from);
                    return Ok(false);
                }
                has_more
            }
        };
        if has_more {
            self.large.job = Some(job);
            return Ok(true);
        }
        let mut window = job.window;
        match job.progress {
            JobProgress::Reading(_) => window.sort(),
            JobProgress::Building(response) => {
                let fragments = response.fragments.finish();
                self.keep_fragments((&response.watcher, &window), fragments, store);
            }
        }
        self.large.maybe_cache(window, store);
        Ok(false)
    }

    /// Ends the stream of a watch whose response no client could receive, as in etcd.
    fn reject_response(&mut self, job: &ResponseJob, next: i64) {
        let WatchKey { stream, id } = job.watch;
        let watcher = self.streams.get(&stream).and_then(|it| it.watches.get(&id));
        // The client may have given the id to another watch meanwhile.
        let is_same =
            |it: &Watcher| (&it.span, it.options()) == (&job.watcher.span, job.watcher.options());
        let watcher = watcher.filter(|it| it.position == WatchPosition::Behind { next });
        if watcher.is_some_and(is_same) {
            self.end(stream, ApiError::ResponseTooLarge);
        }
    }
}

impl LargeJob {
    /// Returns those of the next `count` events whose previous values the job needs.
    pub fn positions_with_previous(&self, count: usize) -> Vec<usize> {
        let JobProgress::Building(job) = &self.progress else {
            return Vec::new();
        };
        let (items, watcher) = (self.window.batch.items(), &job.watcher);
        let next = job.positions.as_slice().iter().copied().take(count);
        Vec::from_iter(next.filter(|it| watcher.prev_kv && watcher.matches(&items[*it].event)))
    }
}

impl ResponseJob {
    /// Adds events until one of the limits is reached. Returns true if more remain.
    fn add(
        &mut self,
        window: &mut HistoryWindow,
        (events_max, bytes_max): (usize, usize),
        store: &dyn History,
    ) -> Result<bool, DiskError> {
        let mut bytes = 0;
        for position in self.positions.by_ref().take(events_max) {
            let item = &window.batch.items()[position];
            if self.watcher.matches(&item.event) {
                let event = item.for_watch(&self.watcher, store)?;
                // The budget counts the previous values only while a response has them.
                window.batch.drop_previous(position);
                bytes += event.1;
                self.fragments.push(event);
            }
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(self.positions.len() > 0)
    }
}
