//! Finds watches that are restarted without a revision and miss a change.
//!
//! A watch counts as restarted if one for the same range ended shortly before, other than by a
//! cancel request. It is reported if another program changed the range between the two watches,
//! and no read of the range returned that change before or shortly after the restart.

use std::collections::VecDeque;

use super::access::{KeyAccess, covers};
use super::programs::Programs;
use super::{MistakeKind, MistakeList, SECOND, push_bounded};
use crate::history::*;

/// Longest pause between two watches that counts as a restart.
const RESTART_WINDOW: Time = 10 * SECOND;
/// Time after a restart in which a read of the range closes the gap.
const READ_WINDOW: Time = 5 * SECOND;
/// Number of open watches, of interrupted watches and of gaps that are tracked.
const WATCHES_MAX: usize = 256;
/// Number of recent changes in which a missed one is searched.
const CHANGES_MAX: usize = 4096;

#[derive(Debug)]
struct TrackedWatch {
    /// Client and stream number.
    stream: (u64, u64),
    watch_id: i64,
    request: WatchRequest,
    /// Revision up to which the program has received all changes.
    revision: i64,
}

#[derive(Clone, Debug)]
struct KeyChange {
    id: u64,
    client: u64,
    key: Text,
    revision: i64,
}

/// Tracks watches and the changes between their end and their restart.
#[derive(Debug, Default)]
pub(super) struct WatchRule {
    open: VecDeque<TrackedWatch>,
    /// Watches with the time of their end.
    interrupted: VecDeque<(Time, TrackedWatch)>,
    changes: VecDeque<KeyChange>,
    /// Time and request of each restart, with the last change that it missed.
    gaps: VecDeque<(Time, WatchRequest, KeyChange)>,
}

impl WatchRule {
    pub fn on_op(&mut self, access: &KeyAccess, found: &mut MistakeList) {
        let (op, revision) = (access.op, access.revision);
        self.report_until(op.call.saturating_sub(READ_WINDOW), found);
        for key in access.changed_keys() {
            let change = KeyChange {
                id: op.id,
                client: op.client,
                key: key.clone(),
                revision,
            };
            push_bounded(&mut self.changes, change, CHANGES_MAX);
        }
        for (range, _) in access.reads.iter().filter(|(range, _)| range.revision == 0) {
            let is_read = |watch: &WatchRequest| {
                covers(&range.key, &range.range_end, &watch.key)
                    && (range.range_end >= watch.range_end || range.range_end.bytes() == [0])
            };
            self.gaps
                .retain(|(_, watch, missed)| revision < missed.revision || !is_read(watch));
            for (_, watch) in &mut self.interrupted {
                if is_read(&watch.request) {
                    watch.revision = watch.revision.max(revision);
                }
            }
        }
    }

    pub fn on_watch(&mut self, record: &WatchRecord, programs: &Programs) {
        let stream = (record.client, record.stream);
        match &record.item {
            WatchItem::Created(created) if created.canceled => (),
            WatchItem::Created(created) => {
                self.maybe_add_gap(record, created, programs);
                let revision = match created.request.start_revision {
                    0 => created.revision,
                    start => start.saturating_sub(1),
                };
                let (watch_id, request) = (created.watch_id, created.request.clone());
                let watch = TrackedWatch {
                    stream,
                    watch_id,
                    request,
                    revision,
                };
                push_bounded(&mut self.open, watch, WATCHES_MAX);
            }
            WatchItem::Response(response) => {
                if let Some(index) = self.position(stream, response.watch_id)
                    && let Some(event) = response.events.last()
                {
                    self.open[index].revision = event.kv.mod_revision;
                }
            }
            WatchItem::Canceled(end) => {
                if let Some(index) = self.position(stream, end.watch_id)
                    && let Some(watch) = self.open.remove(index)
                    && (end.compact_revision > 0 || !end.cancel_reason.is_empty())
                {
                    push_bounded(&mut self.interrupted, (record.time, watch), WATCHES_MAX);
                }
            }
            WatchItem::Closed => {
                while let Some(index) = self.open.iter().position(|watch| watch.stream == stream)
                    && let Some(watch) = self.open.remove(index)
                {
                    push_bounded(&mut self.interrupted, (record.time, watch), WATCHES_MAX);
                }
            }
        }
    }

    fn position(&self, stream: (u64, u64), watch_id: i64) -> Option<usize> {
        self.open
            .iter()
            .position(|watch| watch.stream == stream && watch.watch_id == watch_id)
    }

    fn maybe_add_gap(&mut self, record: &WatchRecord, created: &WatchCreated, programs: &Programs) {
        let new = &created.request;
        self.interrupted
            .retain(|(end, _)| record.time.saturating_sub(*end) <= RESTART_WINDOW);
        let index = self.interrupted.iter().rposition(|(_, old)| {
            old.request.key == new.key && old.request.range_end == new.range_end
        });
        let Some((_, old)) = index.and_then(|index| self.interrupted.remove(index)) else {
            return;
        };
        // A filter may have excluded the change anyway.
        if new.start_revision != 0 || new.no_put || new.no_delete {
            return;
        }
        let missed = self.changes.iter().rfind(|change| {
            old.revision < change.revision
                && change.revision <= created.revision
                && covers(&new.key, &new.range_end, &change.key)
                && !programs.is_same(change.client, old.stream.0)
                && !programs.is_same(change.client, record.client)
        });
        if let Some(missed) = missed {
            push_bounded(
                &mut self.gaps,
                (record.time, new.clone(), missed.clone()),
                WATCHES_MAX,
            );
        }
    }

    /// Reports the gaps of the restarts before this time.
    pub fn report_until(&mut self, until: Time, found: &mut MistakeList) {
        while self.gaps.front().is_some_and(|(time, ..)| *time < until)
            && let Some((time, watch, missed)) = self.gaps.pop_front()
        {
            let text = format!(
                "a watch of {:?} was restarted without a revision and missed the change of {:?} \
                 at revision {}",
                watch.key, missed.key, missed.revision
            );
            found.add(MistakeKind::WatchGap, &watch.key, time, &[missed.id], text);
        }
    }
}
