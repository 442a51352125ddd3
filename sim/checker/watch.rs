//! Checks watch streams against the log of all changes.
//!
//! Order, uniqueness, atomicity, progress notifications and lifetime are checked from the stream
//! alone. Missing and invented events can only be found by comparison with the log of changes,
//! which follows from an order of the operations. Without an order these checks are skipped,
//! because the history is already known to be wrong.
//!
//! This check does not cover whether a watch eventually receives all events, because a history
//! cannot show it. The simulator requires it of active watches after all faults are healed.

use std::collections::{BTreeMap, BTreeSet};

use super::prepare::PreparedHistory;
use super::times::RevisionTimes;
use super::{CheckOptions, Guarantee, Timeline, Violation, Weakness};
use crate::history::*;
use crate::model::{Archive, KeyRange};

/// Checks all watch streams.
pub fn check(
    prepared: &PreparedHistory<'_>,
    timeline: Option<&Timeline>,
    options: &CheckOptions,
) -> Vec<Violation> {
    WatchStreams::default().check(&prepared.history.watches, prepared, timeline, options)
}

/// Progress of all watch streams, by client and stream.
#[derive(Clone, Default)]
pub(crate) struct WatchStreams(BTreeMap<(u64, u64), StreamChecker>);

impl WatchStreams {
    /// Checks the next lines of the streams.
    pub(crate) fn check<'l>(
        &mut self,
        lines: impl IntoIterator<Item = &'l WatchRecord>,
        prepared: &PreparedHistory<'_>,
        timeline: Option<&Timeline>,
        options: &CheckOptions,
    ) -> Vec<Violation> {
        let log = timeline.map(|timeline| ChangeLog {
            timeline,
            times: RevisionTimes::new(prepared, timeline),
            ops: &prepared.history.ops,
        });
        let mut violations = Vec::new();
        for line in lines {
            let key = (line.client, line.stream);
            let stream = self.0.entry(key).or_default();
            stream.time = line.time;
            stream.on_watch_record(line, log.as_ref());
            for (guarantee, text) in stream.findings.drain(..) {
                if is_guarantee_checked(guarantee, options) {
                    violations.push(Violation {
                        guarantee,
                        ops: Vec::new(),
                        time: line.time,
                        text: format!("client {} stream {}: {text}", line.client, line.stream),
                    });
                }
            }
        }
        violations
    }

    /// Removes closed streams, and notes the undelivered events up to revision `until`, so that
    /// the archive can drop them.
    pub(crate) fn release(&mut self, archive: &Archive, until: i64) {
        self.0.retain(|_, stream| !stream.is_closed);
        for watch in self.watches_mut() {
            watch.undelivered = watch.missing_until(until + 1, archive);
        }
    }

    /// Stops requiring the undelivered events that were noted up to revision `until`.
    pub(crate) fn excuse(&mut self, until: i64) {
        for watch in self.watches_mut() {
            watch.undelivered.take_if(|revision| *revision <= until);
        }
    }

    fn watches_mut(&mut self) -> impl Iterator<Item = &mut WatchChecker> {
        self.0
            .values_mut()
            .flat_map(|stream| stream.watches.values_mut())
    }

    /// Returns lines that create the open watches at their next revision, as evidence for a search.
    pub(crate) fn creations(&self) -> Vec<WatchRecord> {
        let mut lines = Vec::new();
        for (&(client, stream), checker) in &self.0 {
            for (&watch_id, watch) in &checker.watches {
                let start_revision = match watch.is_fresh {
                    true => watch.required_from,
                    false => watch.last_event + 1,
                };
                let request = WatchRequest {
                    start_revision: start_revision.max(watch.cursor),
                    ..watch.request.clone()
                };
                let item = WatchItem::Created(WatchCreated {
                    watch_id,
                    request,
                    ..WatchCreated::default()
                });
                lines.push(WatchRecord {
                    client,
                    stream,
                    time: 0,
                    endpoint: String::new(),
                    item,
                });
            }
        }
        lines
    }
}

fn is_guarantee_checked(guarantee: Guarantee, options: &CheckOptions) -> bool {
    let weakness = match guarantee {
        Guarantee::WatchFilter => Weakness::NoFilter,
        Guarantee::WatchOrdered => Weakness::NoOrder,
        Guarantee::WatchUnique => Weakness::NoUnique,
        Guarantee::WatchAtomic => Weakness::NoAtomic,
        Guarantee::WatchBookmarkable => Weakness::NoBookmark,
        Guarantee::WatchResumable => Weakness::NoResume,
        Guarantee::WatchReliable => Weakness::NoReliable,
        Guarantee::WatchPrevKv => Weakness::NoPrevKv,
        Guarantee::WatchLifetime => Weakness::NoLifetime,
        Guarantee::WatchCompacted => Weakness::NoCompacted,
        Guarantee::Format
        | Guarantee::Linearizable
        | Guarantee::Undecided
        | Guarantee::Committed
        | Guarantee::Serializable
        | Guarantee::LeaseEarly
        | Guarantee::LeaseLate
        | Guarantee::LeaseAnswer => unreachable!("not a watch guarantee"),
    };
    !options.is_weak(weakness)
}

/// Log of changes, with bounds on their times.
struct ChangeLog<'t> {
    timeline: &'t Timeline,
    times: RevisionTimes,
    ops: &'t [Operation],
}

impl ChangeLog<'_> {
    /// Returns true if a member had returned this revision or a higher one before `time`.
    fn was_returned(&self, revision: i64, endpoint: &str, time: Time) -> bool {
        self.ops.iter().any(|op| {
            matches!(&op.outcome, Outcome::Ok(response) if response.header.revision >= revision)
                && op.endpoint == endpoint
                && op.ret < Some(time)
        })
    }
}

/// Watches of one stream.
#[derive(Clone, Default)]
struct StreamChecker {
    watches: BTreeMap<i64, WatchChecker>,
    /// Ids of watches that ended because of a compaction and were not canceled by the client.
    compacted: BTreeSet<i64>,
    is_closed: bool,
    time: Time,
    findings: Vec<(Guarantee, String)>,
}

/// One watch and its progress.
#[derive(Clone)]
struct WatchChecker {
    request: WatchRequest,
    /// Time at which the client sent the request.
    call: Time,
    range: KeyRange,
    /// First revision that may be delivered.
    start: i64,
    /// First revision from which all matching events must be delivered.
    required_from: i64,
    /// Next revision of the log to check. All earlier revisions are checked.
    cursor: i64,
    /// First revision with an undelivered event among those that the archive has dropped.
    undelivered: Option<i64>,
    last_event: i64,
    /// Changes received at the last revision. One transaction can put and delete the same key.
    keys: BTreeSet<(Text, EventKind)>,
    last_progress: i64,
    /// Whether the next response continues the last one.
    in_fragment: bool,
    /// Whether the watch has not received any events yet.
    is_fresh: bool,
}

impl StreamChecker {
    fn report(&mut self, guarantee: Guarantee, text: String) {
        self.findings.push((guarantee, text));
    }

    fn on_watch_record(&mut self, line: &WatchRecord, log: Option<&ChangeLog<'_>>) {
        let item = &line.item;
        if std::mem::replace(&mut self.is_closed, matches!(item, WatchItem::Closed)) {
            self.report(
                Guarantee::WatchLifetime,
                "response after the stream was closed".into(),
            );
        }
        match item {
            WatchItem::Created(created) => self.on_created(created, log),
            WatchItem::Response(response) if response.watch_id == -1 => {
                let ids: Vec<i64> = self.watches.keys().copied().collect();
                for id in ids {
                    self.on_progress(id, response.revision, log);
                }
            }
            WatchItem::Response(response) => {
                if !self.watches.contains_key(&response.watch_id) {
                    let text = format!("response for unknown watch {}", response.watch_id);
                    self.report(Guarantee::WatchLifetime, text);
                } else if response.events.is_empty() {
                    self.on_progress(response.watch_id, response.revision, log);
                } else {
                    self.on_events(response, &line.endpoint, log);
                }
            }
            WatchItem::Canceled(canceled) => self.on_canceled(canceled, log),
            WatchItem::Closed => (),
        }
    }

    fn on_created(&mut self, created: &WatchCreated, log: Option<&ChangeLog<'_>>) {
        if created.canceled || created.watch_id == -1 {
            return;
        }
        let request = &created.request;
        // A watch without a start revision has all events after the revision in the reply. If that
        // is absent, it has those that cannot have existed when the client received the reply.
        let (start, required_from) = match (request.start_revision, log) {
            (1.., _) => (request.start_revision, request.start_revision),
            (_, Some(log)) if created.revision == 0 => (1, log.times.last_at(self.time, 0) + 1),
            (_, _) => (created.revision + 1, created.revision + 1),
        };
        // An empty key selects all keys, as in the API.
        let key = request.key.clone().max(Text::from("\0"));
        let watch = WatchChecker {
            request: request.clone(),
            call: created.call,
            range: KeyRange::new(&key, &request.range_end),
            start,
            required_from,
            cursor: start,
            undelivered: None,
            last_event: 0,
            keys: BTreeSet::new(),
            last_progress: 0,
            in_fragment: false,
            is_fresh: true,
        };
        let id = created.watch_id;
        if self.watches.insert(id, watch).is_some() || self.compacted.contains(&id) {
            let text = format!("watch {} was created but already exists", created.watch_id);
            self.report(Guarantee::WatchLifetime, text);
        }
    }

    fn on_progress(&mut self, id: i64, revision: i64, log: Option<&ChangeLog<'_>>) {
        let watch = self.watches.get_mut(&id).expect("looked up by the caller");
        let mut mismatches = Vec::new();
        if revision < watch.last_event || revision < watch.last_progress {
            mismatches.push(format!(
                "watch {id}: progress {revision} after event {} and progress {}",
                watch.last_event, watch.last_progress
            ));
        }
        if revision < watch.start - 1 {
            mismatches.push(format!(
                "watch {id}: progress {revision} before the start at {}",
                watch.start
            ));
        }
        if watch.in_fragment {
            mismatches.push(format!(
                "watch {id}: progress {revision} between fragments of a response"
            ));
        }
        watch.last_progress = watch.last_progress.max(revision);
        if let Some(log) = log {
            let missing = watch.missing_until(revision.saturating_add(1), &log.timeline.archive);
            mismatches.extend(missing.map(|missing| {
                format!("watch {id}: progress {revision} before the events of {missing}")
            }));
        }
        for text in mismatches {
            self.report(Guarantee::WatchBookmarkable, text);
        }
    }

    fn on_canceled(&mut self, canceled: &WatchCanceled, log: Option<&ChangeLog<'_>>) {
        let to = canceled.compact_revision;
        // As in etcd, a watch that ended because of a compaction keeps its id until the client
        // cancels it.
        if to == 0 && self.compacted.remove(&canceled.watch_id) {
            return;
        }
        let Some(watch) = self.watches.remove(&canceled.watch_id) else {
            let text = format!("unknown watch {} was cancelled", canceled.watch_id);
            return self.report(Guarantee::WatchLifetime, text);
        };
        if to == 0 {
            return;
        }
        self.compacted.insert(canceled.watch_id);
        let next = watch
            .start
            .max(watch.last_event + 1)
            .max(watch.last_progress + 1);
        if next >= to {
            let text = format!(
                "watch {}: cancelled by a compaction to {to}, but had reached {next}",
                canceled.watch_id
            );
            self.report(Guarantee::WatchCompacted, text);
        }
        let is_true = log.is_none_or(|log| {
            let mut known = log.times.compactions.iter();
            log.times.may_be_auto_compacted(to, self.time)
                || known.any(|(done, at)| *done == to && *at <= self.time)
        });
        if !is_true {
            let text = format!(
                "watch {}: cancelled by a nonexistent compaction to {to}",
                canceled.watch_id
            );
            self.report(Guarantee::WatchCompacted, text);
        }
    }

    fn on_events(&mut self, response: &WatchResponse, endpoint: &str, log: Option<&ChangeLog<'_>>) {
        let id = response.watch_id;
        let watch = self.watches.get_mut(&id).expect("looked up by the caller");
        let mut mismatches = Vec::new();
        let first = response.events[0].kv.mod_revision;
        // etcd starts a watch before it reads the revision for its reply. Logs come from fated.
        if (watch.is_fresh && watch.request.start_revision <= 0 && first < watch.start)
            && log.is_none_or(|it| {
                !it.timeline.is_log && !it.was_returned(first, endpoint, watch.call)
            })
        {
            (watch.start, watch.required_from, watch.cursor) = (first, first, first);
        }
        if !watch.is_fresh && !watch.in_fragment && first == watch.last_event {
            mismatches.push((
                Guarantee::WatchAtomic,
                format!("revision {first} is split across responses"),
            ));
        }
        for event in &response.events {
            if let (Some(log), false) = (log, event.kv.mod_revision == watch.last_event) {
                watch.close_revision(log, &mut mismatches);
            }
            watch.on_event(event, &mut mismatches);
            if let Some(log) = log {
                watch.compare(event, self.time, log, &mut mismatches);
            }
            watch.is_fresh = false;
        }
        watch.in_fragment = response.fragment && watch.request.fragment;
        if let (Some(log), false) = (log, response.fragment) {
            watch.close_revision(log, &mut mismatches);
        }
        for (guarantee, text) in mismatches {
            self.report(guarantee, format!("watch {id}: {text}"));
        }
    }
}

/// Returns true if a watch on `range` must deliver the event.
pub(crate) fn matches_filter(request: &WatchRequest, range: &KeyRange, event: &WatchEvent) -> bool {
    let filtered = match event.kind {
        EventKind::Put => request.no_put,
        EventKind::Delete => request.no_delete,
    };
    !filtered && range.has(&event.kv.key)
}

impl WatchChecker {
    /// Checks one event on its own and against the previous events of the watch.
    fn on_event(&mut self, event: &WatchEvent, mismatches: &mut Vec<(Guarantee, String)>) {
        let (revision, key) = (event.kv.mod_revision, &event.kv.key);
        if !matches_filter(&self.request, &self.range, event) {
            let text = format!("{key:?} at {revision} does not match the watch");
            mismatches.push((Guarantee::WatchFilter, text));
        }
        if revision < self.last_event {
            let text = format!("revision {revision} after {}", self.last_event);
            mismatches.push((Guarantee::WatchOrdered, text));
        }
        if revision <= self.last_progress {
            let text = format!("revision {revision} after progress {}", self.last_progress);
            mismatches.push((Guarantee::WatchBookmarkable, text));
        }
        if revision < self.start {
            let text = format!("revision {revision} before the start at {}", self.start);
            mismatches.push((Guarantee::WatchResumable, text));
        }
        if revision != self.last_event {
            self.keys.clear();
        }
        if !self.keys.insert((key.clone(), event.kind)) {
            let text = format!("{key:?} at {revision} was delivered twice");
            mismatches.push((Guarantee::WatchUnique, text));
        }
        self.last_event = self.last_event.max(revision);
    }

    /// Compares one event with the log.
    fn compare(
        &mut self,
        event: &WatchEvent,
        time: Time,
        log: &ChangeLog<'_>,
        mismatches: &mut Vec<(Guarantee, String)>,
    ) {
        let (revision, key) = (event.kv.mod_revision, &event.kv.key);
        let archive = &log.timeline.archive;
        if revision <= archive.first() && revision != 1 {
            // The log does not cover this revision. Revision 1 has no events in any store.
            self.cursor = self.cursor.max(revision);
            return;
        }
        let was_fresh = self.is_fresh;
        if let Some(missing) = self.missing_until(revision, archive) {
            let guarantee = if was_fresh {
                Guarantee::WatchResumable
            } else {
                Guarantee::WatchReliable
            };
            let text = format!("revision {missing} is missing before {revision}");
            mismatches.push((guarantee, text));
        }
        let events = archive.events_at(revision).iter();
        let of_key = events.filter(|real| real.kv.key == *key);
        let Some(real) = of_key.min_by_key(|real| real.kind != event.kind) else {
            let text = format!("{key:?} did not change at {revision}");
            return mismatches.push((Guarantee::WatchReliable, text));
        };
        if time < log.times.born(revision) {
            let text = format!("revision {revision} arrived before its write was called");
            mismatches.push((Guarantee::WatchReliable, text));
        }
        let same_grant = |kv: &KeyValue| KeyValue {
            create_revision: real.kv.create_revision,
            version: real.kv.version,
            ..kv.clone()
        };
        if (event.kind, same_grant(&event.kv)) != (real.kind, real.kv.clone()) {
            let text = format!("{:?} at {revision} is not {:?}", event.kv, real.kv);
            mismatches.push((Guarantee::WatchReliable, text));
        } else if event.kv != real.kv {
            let text = format!("{key:?} at {revision}: wrong creation or version");
            mismatches.push((Guarantee::WatchPrevKv, text));
        }
        self.compare_before(event, real, time, log, mismatches);
    }

    fn compare_before(
        &self,
        event: &WatchEvent,
        real: &WatchEvent,
        time: Time,
        log: &ChangeLog<'_>,
        mismatches: &mut Vec<(Guarantee, String)>,
    ) {
        let revision = event.kv.mod_revision;
        let before = log.timeline.archive.key_at(&event.kv.key, revision - 1);
        let expected = before.filter(|_| self.request.prev_kv && real.prev_kv.is_some());
        if event.prev_kv.as_ref() == expected {
            return;
        }
        // The previous pair may be compacted.
        if event.prev_kv.is_none() && log.times.may_be_compacted(revision - 1, time) {
            return;
        }
        let text = format!(
            "{:?} at {revision}: wrong prev_kv {:?}",
            event.kv.key, event.prev_kv
        );
        mismatches.push((Guarantee::WatchPrevKv, text));
    }

    /// Returns the first revision before `until` with an event that should have been delivered but
    /// was not. Moves the cursor to `until`.
    fn missing_until(&mut self, until: i64, archive: &Archive) -> Option<i64> {
        let from = self.cursor.max(archive.first() + 1);
        let until = until.min(archive.last() + 1);
        let mut missing = self.undelivered.take_if(|revision| *revision < until);
        for revision in from..until {
            if missing.is_some() {
                break;
            }
            let is_due = revision >= self.required_from && revision != self.last_event;
            if is_due
                && archive
                    .events_at(revision)
                    .iter()
                    .any(|event| matches_filter(&self.request, &self.range, event))
            {
                missing = Some(revision);
            }
        }
        self.cursor = self.cursor.max(until);
        missing
    }

    /// Checks that a complete response contains all matching events of its last revision.
    fn close_revision(&mut self, log: &ChangeLog<'_>, mismatches: &mut Vec<(Guarantee, String)>) {
        let revision = self.last_event;
        if revision == 0 {
            return;
        }
        let events = log.timeline.archive.events_at(revision).iter();
        let mut due = events.filter(|event| matches_filter(&self.request, &self.range, event));
        if let Some(absent) = due.find(|it| !self.keys.contains(&(it.kv.key.clone(), it.kind))) {
            let text = format!("{:?} at {revision} is missing", absent.kv.key);
            mismatches.push((Guarantee::WatchReliable, text));
        }
        self.cursor = self.cursor.max(revision + 1);
    }
}
