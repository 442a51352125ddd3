//! Finds watches that miss or repeat changes at a restart, or that are not restarted.
//!
//! A watch counts as the restart of one for the same range that ended shortly before. A read in
//! the range may close a gap, but it may also be the check of a test, so it only lowers the
//! confidence. A history shows the events that were sent, not those that were received, and a
//! program may skip duplicates, so repeated events have a low confidence too.

use std::collections::VecDeque;

use super::access::{KeyAccess, covers};
use super::programs::Programs;
use super::reads::{KeyChange, ReadRules};
use super::{Confidence, SECOND, Warning, WarningKind, WarningList, push_bounded};
use crate::history::*;

/// Longest pause between two watches that counts as a restart.
const RESTART_WINDOW: Time = 10 * SECOND;
/// Time after a restart in which a read of the range closes the gap.
const READ_WINDOW: Time = 5 * SECOND;
/// Number of open watches, of ended watches and of gaps that are tracked.
const WATCHES_MAX: usize = 256;

#[derive(Debug)]
struct TrackedWatch {
    client: u64,
    stream: u64,
    watch_id: i64,
    request: WatchRequest,
    /// Revision up to which all changes were sent.
    revision: i64,
    /// Revision of the last event; 0 without one.
    last_event: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum EndCause {
    /// The client has ended the watch.
    Client,
    /// The history does not show which side has closed the stream.
    Unknown,
    Error,
    Compaction,
}

#[derive(Debug)]
struct EndedWatch {
    watch: TrackedWatch,
    time: Time,
    cause: EndCause,
    /// Highest revision of a later read in the range.
    read_revision: i64,
}

/// Missed change, for which a later read or watch may still make up.
#[derive(Debug)]
struct PendingGap {
    request: WatchRequest,
    missed_revision: i64,
    warning: Warning,
}

/// Tracks watches across their restarts.
#[derive(Debug, Default)]
pub(super) struct WatchRules {
    open: VecDeque<TrackedWatch>,
    ended: VecDeque<EndedWatch>,
    gaps: VecDeque<PendingGap>,
}

impl WatchRules {
    pub fn on_op(&mut self, access: &KeyAccess, programs: &Programs, found: &mut WarningList) {
        let is_due =
            |gap: &mut PendingGap| access.op.call.saturating_sub(gap.warning.time) > READ_WINDOW;
        while let Some(gap) = self.gaps.pop_front_if(is_due) {
            found.add(&gap.request.key, gap.warning);
        }
        let reads = access.reads.iter().map(|(it, _)| (&it.key, &it.range_end));
        for (start, end) in reads.chain(access.compares.iter().map(|it| (&it.key, &it.range_end))) {
            let overlaps = |watch: &WatchRequest| {
                covers(start, end, &watch.key) || covers(&watch.key, &watch.range_end, start)
            };
            for gap in &mut self.gaps {
                if access.revision >= gap.missed_revision && overlaps(&gap.request) {
                    gap.warning.confidence = Confidence::Low;
                }
            }
            for ended in &mut self.ended {
                let is_reader = || programs.is_related(ended.watch.client, access.op.client);
                if overlaps(&ended.watch.request) && (!programs.has_facts() || is_reader()) {
                    ended.read_revision = ended.read_revision.max(access.revision);
                }
            }
        }
    }

    pub fn on_watch(
        &mut self,
        record: &WatchRecord,
        programs: &Programs,
        reads: &ReadRules,
        found: &mut WarningList,
    ) {
        let is_in_stream =
            |watch: &TrackedWatch| (watch.client, watch.stream) == (record.client, record.stream);
        let (watch_id, cause) = match &record.item {
            WatchItem::Created(created) if created.canceled => return,
            WatchItem::Created(created) => {
                return self.on_created(record, created, programs, reads, found);
            }
            WatchItem::Response(response) => {
                for watch in self.open.iter_mut().filter(|watch| is_in_stream(watch)) {
                    match response.events.last() {
                        _ if ![watch.watch_id, -1].contains(&response.watch_id) => {}
                        Some(event) => {
                            watch.revision = event.kv.mod_revision;
                            watch.last_event = event.kv.mod_revision;
                        }
                        None => watch.revision = watch.revision.max(response.revision),
                    }
                }
                return;
            }
            WatchItem::Canceled(end) if end.compact_revision > 0 => {
                (Some(end.watch_id), EndCause::Compaction)
            }
            WatchItem::Canceled(end) if end.cancel_reason.is_empty() => {
                (Some(end.watch_id), EndCause::Client)
            }
            WatchItem::Canceled(end) => (Some(end.watch_id), EndCause::Error),
            WatchItem::Closed if programs.facts.broken_streams.contains(&record.stream) => {
                (None, EndCause::Error)
            }
            WatchItem::Closed if programs.has_facts() => (None, EndCause::Client),
            WatchItem::Closed => (None, EndCause::Unknown),
        };
        let has_ended =
            |it: &TrackedWatch| is_in_stream(it) && watch_id.is_none_or(|id| id == it.watch_id);
        while let Some(index) = self.open.iter().position(has_ended)
            && let Some(watch) = self.open.remove(index)
        {
            let ended = EndedWatch {
                watch,
                time: record.time,
                cause,
                read_revision: 0,
            };
            push_bounded(&mut self.ended, ended, WATCHES_MAX);
        }
    }

    fn on_created(
        &mut self,
        record: &WatchRecord,
        created: &WatchCreated,
        programs: &Programs,
        reads: &ReadRules,
        found: &mut WarningList,
    ) {
        let start = created.request.start_revision;
        let new = TrackedWatch {
            client: record.client,
            stream: record.stream,
            watch_id: created.watch_id,
            request: created.request.clone(),
            revision: if start == 0 {
                created.revision
            } else {
                start.saturating_sub(1)
            },
            last_event: 0,
        };
        // The earlier watch with the gap was not the restart, if this one has the missed change.
        self.gaps.retain(|gap| {
            !has_same_range(&gap.request, &new.request) || new.revision >= gap.missed_revision
        });
        let old = self.take_predecessor(&new, programs);
        let old = old.filter(|old| record.time.saturating_sub(old.time) <= RESTART_WINDOW);
        if let Some(old) = &old
            && (start != 0 && start == old.watch.last_event)
        {
            let text = format!(
                "a watch of {:?} was resumed at revision {start}, whose event it had received",
                new.request.key
            );
            let warning = WarningKind::RepeatedEvent.at(record.time, Confidence::Low, &[], text);
            found.add(&new.request.key, warning);
        }
        // A library waits for a lock with short watches, and tries the lock again after each.
        let is_wait = programs.is_lock(&new.request.key);
        let gap = match old {
            Some(old) if is_wait && old.cause == EndCause::Client => None,
            Some(old) => restart_gap(&old, &new, record.time, programs, reads),
            None if is_wait => None,
            None => read_gap(&new, created, record.time, programs, reads),
        };
        if let Some(gap) = gap {
            push_bounded(&mut self.gaps, gap, WATCHES_MAX);
        }
        push_bounded(&mut self.open, new, WATCHES_MAX);
    }

    /// Removes the ended watch that a new one continues most plausibly.
    fn take_predecessor(&mut self, new: &TrackedWatch, programs: &Programs) -> Option<EndedWatch> {
        let ended = self.ended.iter().enumerate();
        let ended = ended.filter(|(_, old)| has_same_range(&old.watch.request, &new.request));
        let (index, _) = ended.max_by_key(|(_, old)| {
            let is_related = programs.is_related(old.watch.client, new.client);
            let is_same = programs.is_same(old.watch.client, new.client);
            (
                is_related,
                old.watch.revision == new.revision,
                old.cause,
                is_same,
            )
        })?;
        self.ended.remove(index)
    }

    pub fn finish(&mut self, programs: &Programs, reads: &ReadRules, found: &mut WarningList) {
        for mut gap in self.gaps.drain(..) {
            // The program may have ended before its read.
            if programs.facts.end.saturating_sub(gap.warning.time) < SECOND {
                gap.warning.confidence = gap.warning.confidence.min(Confidence::Medium);
            }
            found.add(&gap.request.key, gap.warning);
        }
        for old in self.ended.iter().filter(|old| old.cause >= EndCause::Error) {
            let request = &old.watch.request;
            let mut missed = reads.changes_in(&request.key, &request.range_end, old.watch.revision);
            let missed = Vec::from_iter(missed.next().map(|change| change.id));
            if programs.is_lock(&request.key) && old.read_revision > 0 {
                continue;
            }
            let cause = match old.cause == EndCause::Compaction {
                true => "was canceled by a compaction",
                false => "ended with an error",
            };
            let text = format!("a watch of {:?} {cause} and was not restarted", request.key);
            let warning = WarningKind::AbandonedWatch.at(old.time, Confidence::Low, &missed, text);
            found.add(&request.key, warning);
        }
    }
}

fn has_same_range(one: &WatchRequest, other: &WatchRequest) -> bool {
    (&one.key, &one.range_end) == (&other.key, &other.range_end)
}

/// Returns the changes after a revision that a watch selects but starts too late for.
fn missed_changes<'a>(
    new: &'a TrackedWatch,
    after: i64,
    reads: &'a ReadRules,
) -> impl Iterator<Item = &'a KeyChange> {
    let request = &new.request;
    let changes = reads.changes_in(&request.key, &request.range_end, after);
    changes.filter(|change| {
        let is_filtered = if change.is_deletion {
            request.no_delete
        } else {
            request.no_put
        };
        change.revision <= new.revision && !is_filtered
    })
}

fn restart_gap(
    old: &EndedWatch,
    new: &TrackedWatch,
    time: Time,
    programs: &Programs,
    reads: &ReadRules,
) -> Option<PendingGap> {
    let (request, start) = (&new.request, new.request.start_revision);
    let mut missed = missed_changes(new, old.watch.revision, reads);
    let mut listings = reads.reads_of(request, time);
    let is_compacted = old.cause == EndCause::Compaction;
    let (missed, how) = if start != 0 && listings.any(|read| read.revision == new.revision) {
        // The program may have merged the read into its old state.
        let how = "after a read, which does not report the deletion";
        (
            missed.find(|it| is_compacted && it.is_deletion)?,
            how.to_owned(),
        )
    } else if start == 0 {
        (
            missed.next()?,
            "without a revision and missed the change".to_owned(),
        )
    } else {
        (
            missed.next()?,
            format!("at revision {start} and missed the change"),
        )
    };
    let is_own = [old.watch.client, new.client].map(|it| programs.is_same(missed.client, it));
    let confidence = match old.cause {
        _ if old.read_revision >= missed.revision || is_own.contains(&true) => Confidence::Low,
        EndCause::Client => Confidence::Low,
        EndCause::Error | EndCause::Compaction
            if programs.is_same(old.watch.client, new.client) =>
        {
            Confidence::High
        }
        EndCause::Unknown | EndCause::Error | EndCause::Compaction => Confidence::Medium,
    };
    let (kind, cause) = match is_compacted {
        true => (
            WarningKind::SkippedCompaction,
            "canceled by a compaction and ",
        ),
        false => (WarningKind::WatchGap, ""),
    };
    let text = format!(
        "a watch of {:?} was {cause}restarted {how} of {:?} at revision {}",
        request.key, missed.key, missed.revision
    );
    Some(PendingGap {
        request: request.clone(),
        missed_revision: missed.revision,
        warning: kind.at(time, confidence, &[missed.id], text),
    })
}

/// Returns the gap between a read of a range and a watch that starts later than its revision.
fn read_gap(
    new: &TrackedWatch,
    created: &WatchCreated,
    time: Time,
    programs: &Programs,
    reads: &ReadRules,
) -> Option<PendingGap> {
    let mut listings = reads.reads_of(&new.request, created.call);
    let read = listings.find(|read| programs.is_related(read.client, new.client))?;
    let missed = missed_changes(new, read.revision, reads).next()?;
    let text = format!(
        "a watch of {:?} did not start at the revision of the read before it, and missed the \
         change of {:?} at revision {}",
        new.request.key, missed.key, missed.revision
    );
    Some(PendingGap {
        request: new.request.clone(),
        missed_revision: missed.revision,
        warning: WarningKind::WatchGap.at(time, Confidence::Low, &[read.id, missed.id], text),
    })
}
