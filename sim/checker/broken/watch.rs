//! Wrong histories of watches.

use super::TrialCase;
use super::recording::*;
use crate::history::*;
use crate::{Guarantee, Weakness};

pub(super) fn watch_cases() -> Vec<TrialCase> {
    use Guarantee::*;
    vec![
        (
            "an event that does not match the watch",
            |history| {
                let WatchItem::Created(created) = &mut history.watches[0].item else {
                    panic!()
                };
                (created.request.key, created.request.range_end) = ("b".into(), "z".into());
            },
            WatchFilter,
            &[Weakness::NoFilter],
        ),
        (
            "events out of order",
            |history| {
                let item = history.watches[2].item.clone();
                history.watches[2].item = history.watches[4].item.clone();
                history.watches[4].item = item;
            },
            WatchOrdered,
            &[Weakness::NoOrder],
        ),
        (
            "a duplicate event",
            |history| {
                let event = response(history, 2).events[0].clone();
                response(history, 2).events.push(event);
            },
            WatchUnique,
            &[Weakness::NoUnique],
        ),
        (
            "a revision in two parts",
            |history| {
                let second = response(history, 3).events.split_off(1);
                let mut line = history.watches[3].clone();
                let WatchItem::Response(response) = &mut line.item else {
                    panic!()
                };
                response.events = second;
                history.watches.insert(4, line);
            },
            WatchAtomic,
            &[Weakness::NoAtomic],
        ),
        (
            "progress before the events it covers",
            |history| {
                let progress = history.watches.pop().unwrap();
                history.watches.insert(5, progress);
            },
            WatchBookmarkable,
            &[Weakness::NoBookmark],
        ),
        (
            "decreasing progress",
            |history| {
                let mut progress = history.watches.last().unwrap().clone();
                let WatchItem::Response(response) = &mut progress.item else {
                    panic!()
                };
                (response.watch_id, response.revision) = (-1, 6);
                history.watches.push(progress);
            },
            WatchBookmarkable,
            &[Weakness::NoBookmark],
        ),
        (
            "the first event is missing",
            |history| {
                history.watches.remove(1);
            },
            WatchResumable,
            &[Weakness::NoResume],
        ),
        (
            "an event from before the start",
            |history| {
                let WatchItem::Created(created) = &mut history.watches[0].item else {
                    panic!()
                };
                created.request.start_revision = 3;
            },
            WatchResumable,
            &[Weakness::NoResume],
        ),
        (
            "an event in the middle is missing",
            |history| {
                history.watches.remove(4);
            },
            WatchReliable,
            &[Weakness::NoReliable],
        ),
        (
            "half of a revision is missing",
            |history| {
                response(history, 3).events.pop();
            },
            WatchReliable,
            &[Weakness::NoReliable],
        ),
        (
            "an event that never occurred",
            |history| response(history, 2).events[0].kv.value = "other".into(),
            WatchReliable,
            &[Weakness::NoReliable],
        ),
        (
            "an event before its cause",
            |history| {
                let mut recording = Recording::new();
                recording.watch(WatchRequest {
                    key: "a".into(),
                    start_revision: 2,
                    ..WatchRequest::default()
                });
                recording.execute(put("a", "a2"));
                recording.deliver(2, |_| true);
                *history = without_log(recording);
                let created = history.watches[0].time;
                history.watches[1].time = created;
                for event in &mut response(history, 1).events {
                    event.prev_kv = None;
                }
            },
            WatchReliable,
            &[Weakness::NoReliable],
        ),
        (
            "a wrong prev_kv",
            |history| {
                let before = &mut response(history, 3).events[0].prev_kv;
                before.as_mut().unwrap().value = "other".into();
            },
            WatchPrevKv,
            &[Weakness::NoPrevKv],
        ),
        (
            "prev_kv is missing without a compaction",
            |history| response(history, 3).events[0].prev_kv = None,
            WatchPrevKv,
            &[Weakness::NoPrevKv],
        ),
        (
            "a modification reported as a creation",
            |history| {
                let kv = &mut response(history, 3).events[0].kv;
                (kv.create_revision, kv.version) = (4, 1);
            },
            WatchPrevKv,
            &[Weakness::NoPrevKv],
        ),
        (
            "events after the end",
            |history| {
                let mut end = history.watches[3].clone();
                end.item = WatchItem::Canceled(WatchCanceled {
                    watch_id: 0,
                    ..WatchCanceled::default()
                });
                history.watches.insert(3, end);
            },
            WatchLifetime,
            &[Weakness::NoLifetime],
        ),
        (
            "events before the creation",
            |history| {
                history.watches.swap(0, 1);
            },
            WatchLifetime,
            &[Weakness::NoLifetime],
        ),
        (
            "cancellation by a nonexistent compaction",
            |history| {
                history.watches.truncate(2);
                let mut end = history.watches[1].clone();
                end.item = WatchItem::Canceled(WatchCanceled {
                    watch_id: 0,
                    compact_revision: 5,
                    ..WatchCanceled::default()
                });
                history.watches.push(end);
            },
            WatchCompacted,
            &[Weakness::NoCompacted],
        ),
        (
            "cancellation by a compaction of delivered events",
            |history| {
                let mut recording = with_watch();
                recording.execute(Request::Compact(CompactRequest {
                    revision: 5,
                    physical: false,
                }));
                recording.line(WatchItem::Canceled(WatchCanceled {
                    watch_id: 0,
                    compact_revision: 5,
                    ..WatchCanceled::default()
                }));
                *history = without_log(recording);
            },
            WatchCompacted,
            &[Weakness::NoCompacted],
        ),
    ]
}
