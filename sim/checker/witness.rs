//! States and changes of single revisions, as observed by serializable reads and watches.
//!
//! These observations do not constrain the order of the operations. But if unknown outcomes leave
//! several possible orders, the search must choose one that matches the observations, because the
//! later checks compare with it.

use std::collections::BTreeMap;

use super::prepare::{PreparedHistory, is_serializable};
use super::times::seen;
use super::watch::matches_filter;
use crate::history::*;
use crate::model::{KeyRange, Model, outcome_matches};

/// Number of revisions that share a list of watches.
const REVISIONS_PER_BUCKET: i64 = 256;

/// Observations of serializable reads and watches, by revision.
#[derive(Debug, Default)]
pub struct Witness<'h> {
    observations: BTreeMap<i64, Vec<ReadObservation>>,
    spans: Vec<WatchSpan<'h>>,
    /// Indexes in `spans` of the watches that cover each bucket, by revision divided by
    /// `REVISIONS_PER_BUCKET`.
    buckets: BTreeMap<i64, Vec<usize>>,
    /// Time at which each revision or a higher one had been observed.
    seen: BTreeMap<i64, Time>,
}

/// Response that shows the state at one revision.
#[derive(Debug)]
struct ReadObservation {
    request: Request,
    outcome: Outcome,
}

/// Part of the log that a watch covers.
#[derive(Debug)]
struct WatchSpan<'h> {
    range: KeyRange,
    request: &'h WatchRequest,
    /// First and last revision covered.
    first: i64,
    last: i64,
    /// Time at which the client received the reply to the creation, if neither it nor the request
    /// has a revision. Before its first event, such a watch covers only later calls.
    since: Option<Time>,
    events: BTreeMap<i64, Vec<&'h WatchEvent>>,
    /// Events of a revision that may be incomplete.
    pending: Vec<&'h WatchEvent>,
}

impl<'h> Witness<'h> {
    /// Collects the observations of all serializable reads and watches.
    pub fn gather(prepared: &PreparedHistory<'h>) -> Witness<'h> {
        let mut witness = Witness {
            seen: seen(prepared),
            ..Witness::default()
        };
        for op in &prepared.ops {
            let Outcome::Ok(response) = &op.source.outcome else {
                continue;
            };
            let stale = is_serializable(&op.source.request);
            let revision = response.header.revision;
            let mut observe = |at: i64, request: Request, outcome: Outcome| {
                let observations = witness.observations.entry(at).or_default();
                observations.push(ReadObservation { request, outcome });
            };
            let is_txn = matches!(op.source.request, Request::Txn(_));
            if is_txn && stale {
                let request = op.source.request.clone();
                observe(revision, request, op.source.outcome.clone());
            }
            for (request, reply) in op.source.executed() {
                let Request::Range(range) = request else {
                    continue;
                };
                let at = match range.revision {
                    1.. => range.revision,
                    _ if stale && !is_txn => revision,
                    _ => continue,
                };
                let now = RangeRequest {
                    revision: 0,
                    ..range.clone()
                };
                let response = Response {
                    header: Header::default(),
                    reply: reply.clone(),
                };
                observe(at, Request::Range(now), Outcome::Ok(response));
            }
        }
        witness.gather_spans(prepared);
        witness
    }

    fn gather_spans(&mut self, prepared: &PreparedHistory<'h>) {
        let mut open: BTreeMap<(u64, u64, i64), WatchSpan<'h>> = BTreeMap::new();
        for line in &prepared.history.watches {
            let key = |watch_id| (line.client, line.stream, watch_id);
            match &line.item {
                WatchItem::Created(created) if created.canceled || created.watch_id == -1 => (),
                WatchItem::Created(created) => {
                    open.insert(key(created.watch_id), WatchSpan::new(created, line.time));
                }
                WatchItem::Response(response) if response.watch_id == -1 => {
                    let all = (line.client, line.stream, i64::MIN)..=key(i64::MAX);
                    for (_, span) in open.range_mut(all) {
                        span.on_progress(response.revision);
                    }
                }
                WatchItem::Response(response) => {
                    let Some(span) = open.get_mut(&key(response.watch_id)) else {
                        continue;
                    };
                    if response.events.is_empty() {
                        span.on_progress(response.revision);
                    } else {
                        span.on_events(response);
                    }
                }
                WatchItem::Canceled(canceled) => {
                    self.spans.extend(open.remove(&key(canceled.watch_id)));
                }
                WatchItem::Closed => (),
            }
        }
        self.spans.extend(open.into_values());
        self.spans.retain(|it| it.first > 0 && it.last >= it.first);
        // A watch may name any revision, but each operation and each lease adds at most one.
        let meta = &prepared.history.meta;
        let end = meta.revision + (2 * prepared.ops.len() + meta.leases.len()) as i64;
        for (at, span) in self.spans.iter().enumerate() {
            let (first, last) = (span.first.max(meta.revision), span.last.min(end));
            for bucket in first / REVISIONS_PER_BUCKET..=last / REVISIONS_PER_BUCKET {
                self.buckets.entry(bucket).or_default().push(at);
            }
        }
    }

    /// Returns true if an operation was called before the revision it may have produced was
    /// observed.
    pub fn is_called_before_observation(&self, revision: i64, call: Time) -> bool {
        let seen = self.seen.range(revision..).next();
        seen.is_none_or(|(_, time)| call <= *time)
    }

    /// Returns true if the state of the model, which has just reached its revision, matches all
    /// observations of that revision.
    ///
    /// `call` is the time at which the last step was requested. It is `None` for the expiry of a
    /// lease.
    pub fn allows(&self, model: &mut Model, call: Option<Time>) -> bool {
        let revision = model.revision();
        let spans = self
            .buckets
            .get(&(revision / REVISIONS_PER_BUCKET))
            .map_or(&[][..], Vec::as_slice);
        let fits = |at: &usize| self.spans[*at].allows(revision, model.events(), call);
        if !spans.iter().all(fits) {
            return false;
        }
        let observations = self
            .observations
            .get(&revision)
            .map_or(&[][..], Vec::as_slice);
        observations
            .iter()
            .all(|observation| observation.fits(model))
    }
}

impl ReadObservation {
    fn fits(&self, model: &mut Model) -> bool {
        let answer = model.step(&self.request);
        outcome_matches(model, &self.request, &answer, &self.outcome)
    }
}

impl<'h> WatchSpan<'h> {
    fn new(created: &'h WatchCreated, time: Time) -> WatchSpan<'h> {
        let request = &created.request;
        let key = if request.key.is_empty() {
            Text::from("\0")
        } else {
            request.key.clone()
        };
        let is_from_now = request.start_revision <= 0;
        WatchSpan {
            range: KeyRange::new(&key, &request.range_end),
            request,
            first: if is_from_now {
                created.revision + 1
            } else {
                request.start_revision
            },
            last: 0,
            since: (is_from_now && created.revision == 0).then_some(time),
            events: BTreeMap::new(),
            pending: Vec::new(),
        }
    }

    fn on_progress(&mut self, revision: i64) {
        self.last = self.last.max(revision);
    }

    fn on_events(&mut self, response: &'h WatchResponse) {
        for event in &response.events {
            let revision = event.kv.mod_revision;
            if self
                .pending
                .first()
                .is_some_and(|first| first.kv.mod_revision != revision)
            {
                self.flush_pending();
            }
            self.pending.push(event);
        }
        if !response.fragment {
            self.flush_pending();
        }
    }

    fn flush_pending(&mut self) {
        let Some(first) = self.pending.first() else {
            return;
        };
        let revision = first.kv.mod_revision;
        if self.request.start_revision <= 0 {
            self.first = self.first.min(revision);
        }
        self.last = self.last.max(revision);
        self.events
            .insert(revision, std::mem::take(&mut self.pending));
    }

    fn allows(&self, revision: i64, events: &[WatchEvent], call: Option<Time>) -> bool {
        if !(self.first..=self.last).contains(&revision) {
            return true;
        }
        let is_before_all = || {
            self.events
                .keys()
                .next()
                .is_none_or(|first| revision < *first)
        };
        let is_after = |since: Time| call.is_some_and(|call| call > since);
        if self
            .since
            .is_some_and(|since| !is_after(since) && is_before_all())
        {
            return true;
        }
        let expected = events
            .iter()
            .filter(|event| matches_filter(self.request, &self.range, event));
        let seen = self.events.get(&revision).map_or(&[][..], Vec::as_slice);
        let mut expected: Vec<_> = expected.map(|event| (event.kind, &event.kv)).collect();
        let mut seen: Vec<_> = seen.iter().map(|event| (event.kind, &event.kv)).collect();
        expected.sort_by_key(|(_, kv)| &kv.key);
        seen.sort_by_key(|(_, kv)| &kv.key);
        expected == seen
    }
}
