//! Lets a read worker fetch the records for a slice of catch-up.
//!
//! Old records may not be in memory, and a step that waits for the disk delays all calls and the
//! heartbeats. So a slice waits for the events of its window, and then for the previous values that
//! its watches need. A slice of a large revision waits for its previous values. The step reads
//! whatever no worker has provided.
//!
//! Invariants: at most one read is open, and no slice runs meanwhile. A result is dropped if a
//! compaction has reached its first revision.

use fated_proto::mvccpb::{Event, KeyValue};

use super::{History, catchup::HistoryWindow, hub::Hub, watcher::WatchKey};
use crate::{
    kernel::{DiskError, reads::HistoryRead},
    mvcc::CommittedHistory,
};

/// Result of a `HistoryRead`.
pub(crate) type HistoryRecords = Result<Vec<KeyValue>, DiskError>;

/// Watches that a slice visits, and its window if a worker has read that.
type PreparedSlice = (Vec<WatchKey>, Option<HistoryWindow>);

/// Slice of catch-up that waits for a worker.
#[derive(Debug)]
pub(super) struct SuspendedSlice {
    /// First revision of its events.
    from: i64,
    /// Compact revision at the start of the read.
    compacted: i64,
    awaited: AwaitedRecords,
    /// `None` once the caller has taken it.
    read: Option<HistoryRead>,
    records: Option<HistoryRecords>,
}

#[derive(Debug)]
enum AwaitedRecords {
    /// Window for these watches.
    Events(Vec<WatchKey>),
    /// Previous values of the events at these positions of their window.
    Previous(Vec<WatchKey>, Box<HistoryWindow>, Vec<usize>),
    /// The same for the window of the job.
    JobPrevious(Vec<usize>),
}

impl Hub {
    /// Removes and returns the read that the caller must give to a worker.
    pub(crate) fn take_read(&mut self) -> Option<HistoryRead> {
        self.suspended.as_mut()?.read.take()
    }

    /// Returns the name of the records that a worker is reading, if any.
    pub(crate) fn awaited_records(&self) -> Option<&'static str> {
        let slice = self.suspended.as_ref().filter(|it| it.records.is_none())?;
        Some(match slice.awaited {
            AwaitedRecords::Events(_) => "divided: events at a worker",
            AwaitedRecords::Previous(..) => "divided: previous values at a worker",
            AwaitedRecords::JobPrevious(_) => "divided: large revision at a worker",
        })
    }

    /// Returns true if a slice has begun, and continues after its read.
    pub(crate) fn has_suspended_slice(&self) -> bool {
        self.suspended.is_some()
    }

    /// Stores the result of the read for the next slice, which begins again without one. Returns
    /// the number of revisions that it serves, or of events within a large revision.
    pub(crate) fn on_read(&mut self, records: Option<HistoryRecords>) -> i64 {
        let mut slice = self.suspended.take().expect("a slice waits for the read");
        let Some(records) = records else { return 0 };
        let found = records.as_deref().unwrap_or_default();
        let served = match &slice.awaited {
            AwaitedRecords::Events(_) => {
                (found.last()).map_or(0, |last| last.mod_revision + 1 - slice.from)
            }
            AwaitedRecords::Previous(_, window, positions) => {
                covered_end(window, positions, found.len()) - slice.from
            }
            AwaitedRecords::JobPrevious(_) => found.len() as i64,
        };
        slice.records = Some(records);
        self.suspended = Some(slice);
        served
    }

    /// Continues the read or the job. Returns the next slice, unless one of them needs more time.
    pub(super) fn prepare_slice(
        &mut self,
        store: &dyn History,
        history: CommittedHistory<'_>,
    ) -> Result<Option<PreparedSlice>, DiskError> {
        if self.awaited_records().is_some() {
            return Ok(None);
        }
        let compacted = self.compact_revision;
        let slice =
            (self.suspended.take()).filter(|it| compacted == it.compacted || compacted < it.from);
        if let Some(slice) = slice {
            let records = slice.records.expect("checked above")?;
            match slice.awaited {
                AwaitedRecords::Events(picked) => {
                    let (events, end) = history.replay(slice.from, records)?;
                    let revision = |it: &Event| it.kv.as_ref().map_or(0, |kv| kv.mod_revision);
                    let revisions = events.chunk_by(|one, next| revision(one) == revision(next));
                    let revisions = revisions.map(|events| (revision(&events[0]), events));
                    let window = HistoryWindow::new(slice.from, end, revisions);
                    return Ok(self.read_previous(self.still_behind(picked), window, history));
                }
                AwaitedRecords::Previous(picked, mut window, positions) => {
                    window.batch.set_previous(&positions, records);
                    return Ok(Some((self.still_behind(picked), Some(*window))));
                }
                AwaitedRecords::JobPrevious(positions) => {
                    let job = self.large.job.as_mut().expect("only a slice ends a job");
                    job.window.batch.set_previous(&positions, records);
                }
            }
        } else if let Some(job) = &self.large.job
            && let next = job.positions_with_previous(self.large.job_events_max())
            && let events = job.window.batch.without_previous(next)
            && let Some((read, positions)) =
                history.previous(events, (self.settings.catchup_bytes, 0))
        {
            self.suspend(
                job.window.from,
                read,
                AwaitedRecords::JobPrevious(positions),
            );
            return Ok(None);
        }
        Ok(match self.continue_job(store)? {
            true => None,
            false => self.read_events(store, history),
        })
    }

    /// Picks the watches of a slice. Returns `None` if a worker reads the window of the first one.
    fn read_events(
        &mut self,
        store: &dyn History,
        history: CommittedHistory<'_>,
    ) -> Option<PreparedSlice> {
        let picked = self.pick();
        let mut starts = picked.iter().map(|watch| self.catch_up_state(*watch).0);
        if let Some(from) = starts.find(|next| *next >= self.compact_revision)
            && !self.large.has_cached(from)
            && let Ok(to) = self.window_last(from, store)
            && let Some(read) = history.events(from, to, self.read_bytes_max())
        {
            self.suspend(from, read, AwaitedRecords::Events(picked));
            return None;
        }
        Some((picked, None))
    }

    /// Returns the slice, or `None` if a worker reads the previous values for its watches.
    fn read_previous(
        &mut self,
        picked: Vec<WatchKey>,
        window: HistoryWindow,
        history: CommittedHistory<'_>,
    ) -> Option<PreparedSlice> {
        let (mut is_needed, mut examined) = (vec![false; window.batch.items().len()], 0);
        for watch in &picked {
            let (next, is_blocked) = self.catch_up_state(*watch);
            let watcher = &self.streams[&watch.stream].watches[&watch.id];
            let is_served = !is_blocked && (window.from..window.end).contains(&next);
            if is_served && watcher.prev_kv && examined < self.settings.catchup_events {
                let (positions, count) = window.unsent_positions(watcher, next);
                positions.into_iter().for_each(|it| is_needed[it] = true);
                examined += count;
            }
        }
        let needed = (0..is_needed.len()).filter(|position| is_needed[*position]);
        let limits = (self.settings.catchup_bytes, self.large.previous_bytes_max);
        let Some((read, positions)) =
            history.previous(window.batch.without_previous(needed), limits)
        else {
            return Some((picked, Some(window)));
        };
        let (from, window) = (window.from, Box::new(window));
        self.suspend(
            from,
            read,
            AwaitedRecords::Previous(picked, window, positions),
        );
        None
    }

    fn suspend(&mut self, from: i64, read: HistoryRead, awaited: AwaitedRecords) {
        let earlier = self.suspended.replace(Box::new(SuspendedSlice {
            from,
            compacted: self.compact_revision,
            awaited,
            read: Some(read),
            records: None,
        }));
        assert!(earlier.is_none(), "one read is open at a time");
    }

    /// Removes the watches that have ended during a read.
    fn still_behind(&self, mut picked: Vec<WatchKey>) -> Vec<WatchKey> {
        picked.retain(|watch| {
            (self.streams.get(&watch.stream)).is_some_and(|it| it.behind.contains(&watch.id))
        });
        picked
    }
}

/// Returns the first revision of a window after those that `count` previous values serve.
fn covered_end(window: &HistoryWindow, positions: &[usize], count: usize) -> i64 {
    match positions[..count].last() {
        Some(last) if count < positions.len() => window.batch.items()[*last].revision + 1,
        Some(_) | None => window.end,
    }
}
