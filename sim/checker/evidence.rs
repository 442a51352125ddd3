//! Collects evidence about revisions that no known operation claims.
//!
//! Each key-value pair in a response names the revision that wrote it, and a watch event shows what
//! its revision changed. If an operation with unknown outcome wrote a unique value, any observation
//! of this value reveals its revision.

use std::collections::{BTreeMap, BTreeSet};

use super::Timeline;
use super::absent::{AbsentKeys, is_complete_range};
use super::facts::RevisionConstraints;
use super::prepare::{OpEffect, PreparedHistory};
use crate::history::*;
use crate::model::KeyRange;

/// One change that a revision is known to have made.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObservedChange {
    /// Changed key.
    pub key: Text,
    /// Whether the key was put or deleted.
    pub kind: EventKind,
    /// Written value, if it was observed.
    pub value: Option<Text>,
    /// Create revision and version of the pair, if they were observed.
    pub creation: Option<(i64, i64)>,
}

/// All evidence of a history.
#[derive(Debug, Default)]
pub struct Evidence {
    /// Index of the operation that produced each revision.
    pub claims: BTreeMap<i64, usize>,
    /// Revisions of operations with unknown outcome that were identified by the values they wrote.
    pub found: BTreeMap<usize, i64>,
    /// Operations with unknown outcome that had no effect.
    pub absent: BTreeSet<usize>,
    /// Leases revoked in the committed log, by the revision that this produced. `None` without a
    /// log.
    pub ends: Option<BTreeMap<i64, i64>>,
    /// Known changes of unclaimed revisions.
    pub traces: BTreeMap<i64, BTreeSet<ObservedChange>>,
    /// Constraints on the revisions between two observations of a key.
    pub facts: RevisionConstraints,
    /// Constraints from keys that were absent.
    pub absences: AbsentKeys,
    /// Pairs of watch events, by revision and key. A known write does not determine its pair: the
    /// version, and a kept value or lease, follow from earlier assumptions.
    pairs: BTreeMap<i64, BTreeMap<Text, KeyValue>>,
    /// Last revision at which a put or revocation found each lease whose id has only one grant.
    lease_uses: BTreeMap<i64, i64>,
    /// Ranges of unclaimed revisions, as first and last revision, in ascending order.
    holes: Vec<(i64, i64)>,
    /// Revision at which the history begins.
    first_revision: i64,
    /// Highest revision that any operation or event mentions.
    pub last_revision: i64,
    /// Two contradictory operations, with the reason.
    pub first_contradiction: Option<(usize, usize, String)>,
}

/// Returns true if any branch of a request may change a key, in the observed way if there is one.
pub(crate) fn may_change(request: &Request, key: &Text, change: Option<&ObservedChange>) -> bool {
    let has_kind = |kind| change.is_none_or(|it| it.kind == kind);
    request.parts().any(|part| match part {
        Request::Put(put) => {
            let value = change.and_then(|it| it.value.as_ref());
            has_kind(EventKind::Put)
                && put.key == *key
                && (put.ignore_value || value.is_none_or(|value| *value == put.value))
        }
        Request::DeleteRange(delete) => {
            has_kind(EventKind::Delete) && KeyRange::new(&delete.key, &delete.range_end).has(key)
        }
        _ => false,
    })
}

/// Sources of evidence to use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvidenceSources {
    /// All responses and watch events.
    All,
    /// Only responses that have a place in the linearization. This separates a wrong watch event or
    /// serializable read from a wrong order.
    Answers,
}

impl Evidence {
    /// Collects the evidence of a history.
    pub fn gather(prepared: &PreparedHistory<'_>, sources: EvidenceSources) -> Evidence {
        let mut evidence = Evidence {
            first_revision: prepared.history.meta.revision,
            last_revision: prepared.history.meta.revision,
            ..Evidence::default()
        };
        evidence.claim(prepared);
        evidence.find_unclaimed_revisions();
        for op in &prepared.ops {
            let is_trusted = sources == EvidenceSources::All || op.kind != OpEffect::Aside;
            if let (Outcome::Ok(response), true) = (&op.source.outcome, is_trusted) {
                let moved = matches!(op.kind, OpEffect::Write(_) | OpEffect::Revoke(_));
                let until = response.header.revision - i64::from(moved);
                evidence.last_revision = evidence.last_revision.max(response.header.revision);
                evidence.record_replies(op.source, until);
                evidence.record_absent_keys(&op.request, &response.reply, until);
                for (request, _) in op.source.executed() {
                    if let Request::Put(PutRequest { lease: id, .. })
                    | Request::LeaseRevoke(LeaseRequest { id }) = request
                    {
                        let last = evidence.lease_uses.entry(*id).or_default();
                        *last = until.max(*last);
                    }
                }
            }
        }
        let mut granted = BTreeSet::from_iter(prepared.history.meta.leases.iter().map(|it| it.0));
        for op in &prepared.ops {
            if let Request::LeaseGrant(grant) = &*op.request
                && !granted.insert(grant.id)
            {
                evidence.lease_uses.remove(&grant.id);
            }
        }
        if sources == EvidenceSources::All {
            let events = prepared.history.watches.iter().flat_map(events_of);
            events.for_each(|event| evidence.record_event(event));
        }
        evidence.assign_unique_writers(prepared);
        evidence.facts.conclude(prepared, &evidence.claims);
        evidence.absences.conclude(prepared, &evidence.claims);
        evidence
    }

    fn find_unclaimed_revisions(&mut self) {
        let mut next = self.first_revision + 1;
        for revision in self.claims.keys() {
            if *revision > next {
                self.holes.push((next, *revision - 1));
            }
            next = next.max(*revision + 1);
        }
        self.holes.push((next, i64::MAX));
    }

    /// Returns true if at least one revision from `first` to `last` is unclaimed.
    fn has_unclaimed_revision(&self, first: i64, last: i64) -> bool {
        let at = self.holes.partition_point(|(_, end)| *end < first);
        self.holes.get(at).is_some_and(|(start, _)| *start <= last)
    }

    fn claim(&mut self, prepared: &PreparedHistory<'_>) {
        for (op_index, op) in prepared.ops.iter().enumerate() {
            let revision = op.kind.revision().unwrap_or(0);
            self.last_revision = self.last_revision.max(revision);
            let OpEffect::Write(revision) = op.kind else {
                continue;
            };
            let Some(other) = self.claims.insert(revision, op_index) else {
                continue;
            };
            let text = format!("both produced revision {revision}");
            self.first_contradiction
                .get_or_insert((other, op_index, text));
        }
    }

    /// Records the pairs of a response, which were current up to revision `until`.
    fn record_replies(&mut self, op: &Operation, until: i64) {
        for (request, reply) in op.executed() {
            let (keys_only, until) = match request {
                Request::Range(range) if range.revision > 0 => (range.keys_only, range.revision),
                Request::Range(range) => (range.keys_only, until),
                _ => (false, until),
            };
            for kv in reply.pairs() {
                self.record_pair(kv, keys_only, until);
            }
        }
    }

    /// Records the keys missing from a complete range read or from the result of a deletion. Reads
    /// inside a transaction are ignored.
    fn record_absent_keys(&mut self, request: &Request, reply: &Reply, until: i64) {
        let (range, at, kvs) = match (request, reply) {
            (Request::Range(range), Reply::Range(reply)) if is_complete_range(range, reply) => {
                let at = if range.revision > 0 {
                    range.revision
                } else {
                    until
                };
                (KeyRange::new(&range.key, &range.range_end), at, &reply.kvs)
            }
            (Request::DeleteRange(delete), Reply::DeleteRange(reply))
                if delete.prev_kv && reply.prev_kvs.len() as i64 == reply.deleted =>
            {
                let range = KeyRange::new(&delete.key, &delete.range_end);
                (range, until, &reply.prev_kvs)
            }
            (_, _) => return,
        };
        let before = self.holes.partition_point(|(first, _)| *first <= at);
        if let Some((_, last)) = before.checked_sub(1).map(|index| self.holes[index]) {
            self.absences.see(last.min(at), at, range, kvs);
        }
    }

    fn record_event(&mut self, event: &WatchEvent) {
        let written = (event.kind == EventKind::Put).then_some(&event.kv);
        for kv in written.into_iter().chain(&event.prev_kv) {
            if self.has_unclaimed_revision(self.first_revision, kv.mod_revision) {
                let pairs = self.pairs.entry(kv.mod_revision).or_default();
                pairs.entry(kv.key.clone()).or_insert_with(|| kv.clone());
            }
        }
        match event.kind {
            EventKind::Put => self.record_pair(&event.kv, false, event.kv.mod_revision),
            EventKind::Delete => {
                self.see(
                    event.kv.mod_revision,
                    &event.kv.key,
                    EventKind::Delete,
                    None,
                    None,
                );
            }
        }
        if let Some(before) = &event.prev_kv {
            self.record_pair(before, false, event.kv.mod_revision - 1);
        }
    }

    fn record_pair(&mut self, kv: &KeyValue, keys_only: bool, until: i64) {
        let last = until.max(kv.mod_revision);
        self.last_revision = self.last_revision.max(kv.mod_revision);
        if !self.has_unclaimed_revision(kv.create_revision, last) {
            return;
        }
        let value = if keys_only { None } else { Some(&kv.value) };
        let creation = Some((kv.create_revision, kv.version));
        self.see(kv.mod_revision, &kv.key, EventKind::Put, value, creation);
        if kv.create_revision != kv.mod_revision {
            let creation = Some((kv.create_revision, 1));
            self.see(kv.create_revision, &kv.key, EventKind::Put, None, creation);
        }
        self.facts.see(kv, until);
    }

    fn see(
        &mut self,
        revision: i64,
        key: &Text,
        kind: EventKind,
        value: Option<&Text>,
        creation: Option<(i64, i64)>,
    ) {
        self.last_revision = self.last_revision.max(revision);
        if revision <= self.first_revision || self.claims.contains_key(&revision) {
            return;
        }
        let trace = ObservedChange {
            key: key.clone(),
            kind,
            value: value.cloned(),
            creation,
        };
        self.traces.entry(revision).or_default().insert(trace);
    }

    /// Assigns a revision to each operation with unknown outcome that is the only possible writer
    /// of an observed value.
    fn assign_unique_writers(&mut self, prepared: &PreparedHistory<'_>) {
        let mut writers: BTreeMap<(Text, Text), Vec<usize>> = BTreeMap::new();
        let mut ignore_value_keys = BTreeSet::new();
        for (op_index, op) in prepared.ops.iter().enumerate() {
            if op.kind == OpEffect::MaybeWrite {
                for part in op.request.parts() {
                    let Request::Put(put) = part else { continue };
                    if put.ignore_value {
                        ignore_value_keys.insert(put.key.clone());
                        continue;
                    }
                    let pair = (put.key.clone(), put.value.clone());
                    let op_indexes = writers.entry(pair).or_default();
                    if op_indexes.last() != Some(&op_index) {
                        op_indexes.push(op_index);
                    }
                }
            }
        }
        for (revision, traces) in &self.traces {
            for trace in traces
                .iter()
                .filter(|trace| !ignore_value_keys.contains(&trace.key))
            {
                let Some(value) = &trace.value else { continue };
                let pair = (trace.key.clone(), value.clone());
                let Some([writer]) = writers.get(&pair).map(Vec::as_slice) else {
                    continue;
                };
                let before = self.found.insert(*writer, *revision);
                if before.is_some_and(|before| before != *revision) {
                    let text = format!("took effect twice, last at revision {revision}");
                    self.first_contradiction
                        .get_or_insert((*writer, *writer, text));
                }
                let other = self.claims.insert(*revision, *writer);
                if let Some(other) = other.filter(|other| other != writer) {
                    let text = format!("both wrote the value of revision {revision}");
                    self.first_contradiction
                        .get_or_insert((other, *writer, text));
                }
            }
        }
    }

    /// Takes the outcome of unknown operations from the committed log.
    pub fn believe(&mut self, prepared: &PreparedHistory<'_>, log: &Timeline) {
        let mut before = prepared.history.meta.revision;
        let mut effective = BTreeSet::new();
        let mut ends = BTreeMap::new();
        for entry in &log.entries {
            let moved = entry.revision > before;
            before = entry.revision;
            if let (Request::LeaseRevoke(lease), true) = (&entry.request, moved) {
                ends.insert(entry.revision, lease.id);
            }
            let Some(op_index) = entry.op else { continue };
            effective.insert(op_index);
            if moved && prepared.ops[op_index].kind == OpEffect::MaybeWrite {
                self.found.insert(op_index, entry.revision);
                self.claims.entry(entry.revision).or_insert(op_index);
            }
        }
        self.ends = Some(ends);
        for (op_index, op) in prepared.ops.iter().enumerate() {
            let is_write = op.kind == OpEffect::MaybeWrite;
            let keeps_revision = matches!(op.kind, OpEffect::MaybeGrant | OpEffect::MaybeCompact);
            let is_unapplied_write = is_write && !self.found.contains_key(&op_index);
            if is_unapplied_write || keeps_revision && !effective.contains(&op_index) {
                self.absent.insert(op_index);
            }
        }
    }

    /// Returns true if the request may have produced an unclaimed revision, as far as this can be
    /// decided without executing it.
    pub fn allows_request(&self, revision: i64, request: &Request) -> bool {
        let Request::Put(put) = request else {
            return true;
        };
        let is_seen_elsewhere = |trace: &ObservedChange| {
            trace.key != put.key
                || trace
                    .value
                    .as_ref()
                    .is_some_and(|value| *value != put.value)
        };
        let mut traces = self.traces.get(&revision).into_iter().flatten();
        let fits = put.ignore_value || !traces.any(is_seen_elsewhere);
        fits && self.facts.allow_put(revision, &put.key)
            && self.absences.allow_put(revision, &put.key)
    }

    /// Returns true if the expiry of a lease can have produced an unclaimed revision.
    pub fn allows_end(&self, revision: i64, lease: i64) -> bool {
        let ends = self.ends.as_ref();
        let is_unused = self.lease_uses.get(&lease) < Some(&revision);
        ends.map_or(is_unused, |ends| ends.get(&revision) == Some(&lease))
    }

    /// Returns true if the events of an operation match the evidence for the revision it produced.
    pub fn allows(&self, revision: i64, events: &[WatchEvent]) -> bool {
        let is_guess = !self.claims.contains_key(&revision);
        if is_guess && !self.facts.allow(revision, events) {
            return false;
        }
        let is_absent = |event: &WatchEvent| {
            event.kind == EventKind::Put && !self.absences.allow_put(revision, &event.kv.key)
        };
        if is_guess && events.iter().any(is_absent) {
            return false;
        }
        let pairs = self.pairs.get(&revision);
        let differs = |kv: &KeyValue| Some(pairs?.get(&kv.key)? != kv);
        let mut puts = events.iter().filter(|it| it.kind == EventKind::Put);
        if puts.any(|it| differs(&it.kv) == Some(true)) {
            return false;
        }
        let Some(traces) = self.traces.get(&revision) else {
            return true;
        };
        traces.iter().all(|trace| {
            events.iter().any(|event| {
                event.kv.key == trace.key
                    && event.kind == trace.kind
                    && (trace.value.as_ref()).is_none_or(|value| *value == event.kv.value)
                    && (trace.creation).is_none_or(|creation| {
                        creation == (event.kv.create_revision, event.kv.version)
                    })
            })
        })
    }
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::{EvidenceSources as Sources, ObservedChange as Trace};
