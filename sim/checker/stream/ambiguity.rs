//! Tracks the keys whose state depends on an assumption of the search.
//!
//! If several unknown writes or lease expiries can have produced a revision, all keys that any of
//! them changes are ambiguous until a client observes or deletes them.
//!
//! Invariant: every other key has the same pair in all orders that explain the history.

use std::collections::BTreeMap;

use super::observations::*;
use crate::evidence::{Evidence, ObservedChange, may_change};
use crate::history::*;
use crate::model::{KeyRange, Model};

/// Keys that may differ between the orders of a history.
#[derive(Clone, Default)]
pub(super) struct Ambiguity {
    /// Last revision that made each key ambiguous.
    keys: BTreeMap<Text, i64>,
    /// Revision from which all other keys are certain.
    certain_from: i64,
    /// Whether all keys count as ambiguous for the rest of the history.
    is_abandoned: bool,
}

/// Step that may produce a revision which no acknowledged write claims.
pub(super) struct UnclaimedStep<'s> {
    pub(super) request: &'s Request,
    /// Operation of the step. `None` for an expiry.
    pub(super) op: Option<&'s Operation>,
    /// Time at which the revision had been observed.
    pub(super) seen: Time,
    pub(super) evidence: &'s Evidence,
}

impl Ambiguity {
    /// Returns true if all current keys are certain.
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.is_abandoned
    }

    pub(super) fn certain_from(&self) -> i64 {
        self.certain_from
    }

    pub(super) fn abandon(&mut self) {
        self.is_abandoned = true;
        self.keys.clear();
    }

    /// Compares the next step of the model with its alternatives: the `candidates` with unknown
    /// outcome, and expiries. Returns true if there is none.
    pub(super) fn add(
        &mut self,
        step: &UnclaimedStep<'_>,
        candidates: &[&Operation],
        model: &mut Model,
    ) -> bool {
        let revision = model.revision() + 1;
        let events = try_step(model, step.request).unwrap_or_default();
        if events.is_empty() || self.is_abandoned {
            return false;
        }
        let traces = step.evidence.traces.get(&revision);
        let traces: Vec<&ObservedChange> = traces.into_iter().flatten().collect();
        // After an acknowledged revocation, the keys of the lease have changed in every order.
        let is_known = step.op.is_some_and(|op| op.ret.is_some());
        let mut changed = events.iter().map(|event| &event.kv.key);
        let revoked = changed.find(|key| is_known && !self.keys.contains_key(key));
        let mut keys = Vec::new();
        let mut is_unique =
            revoked.is_some() || !self.add_expiries(step, &traces, model, &mut keys);
        let mut is_same_state = is_unique;
        for other in candidates {
            let request = &other.request;
            let is_possible = traces
                .iter()
                .all(|it| may_change(request, &it.key, Some(it)))
                && revoked.is_none_or(|key| may_change(request, key, None))
                && other.call <= step.seen
                && step.op.is_none_or(|op| op.id != other.id)
                && matches!(
                    request,
                    Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_)
                )
                && step.evidence.allows_request(revision, request);
            if !is_possible {
                continue;
            }
            // An error may follow from an assumption about a lease or a compaction.
            let effect = (!self.affects(request)).then(|| try_step(model, request));
            match effect.flatten() {
                Some(effect) if effect.is_empty() || !step.evidence.allows(revision, &effect) => (),
                Some(effect) if effect == events => is_unique = false,
                Some(_) | None => {
                    (is_unique, is_same_state) = (false, false);
                    self.add_written_keys(request, model, &mut keys);
                }
            }
        }
        if !is_same_state || self.affects(step.request) {
            keys.extend(events.into_iter().map(|event| event.kv.key));
            self.add_written_keys(step.request, model, &mut keys);
        }
        if !is_unique && are_deletions(&traces) {
            // The alternatives may also end a lease of a key that is already ambiguous.
            self.keys.values_mut().for_each(|since| *since = revision);
        }
        self.keys
            .extend(keys.into_iter().map(|key| (key, revision)));
        is_unique
    }

    /// Collects the keys of the other leases whose expiry matches the evidence. Returns true if
    /// there may be such a lease.
    fn add_expiries(
        &self,
        step: &UnclaimedStep<'_>,
        traces: &[&ObservedChange],
        model: &Model,
        keys: &mut Vec<Text>,
    ) -> bool {
        if !are_deletions(traces) {
            return false;
        }
        let is_certain = |key: &Text| !self.keys.contains_key(key);
        let mut leases: BTreeMap<i64, Vec<WatchEvent>> = BTreeMap::new();
        for kv in model
            .kvs()
            .values()
            .filter(|kv| kv.lease != 0 && is_certain(&kv.key))
        {
            leases.entry(kv.lease).or_default().push(WatchEvent {
                kind: EventKind::Delete,
                kv: kv.clone(),
                prev_kv: None,
            });
        }
        if let Request::LeaseRevoke(lease) = step.request {
            leases.remove(&lease.id);
        }
        let deleted = || {
            traces
                .iter()
                .map(|it| &it.key)
                .filter(|key| is_certain(key))
        };
        for events in leases.into_values() {
            if deleted().all(|key| events.iter().any(|event| event.kv.key == *key))
                && step.evidence.facts.allow(model.revision() + 1, &events)
            {
                keys.extend(events.into_iter().map(|event| event.kv.key));
            }
        }
        // An ambiguous key may be attached to any lease.
        !keys.is_empty() || (!self.keys.is_empty() && deleted().next().is_none())
    }

    /// Returns true if the effect of a write depends on an ambiguous key.
    fn affects(&self, request: &Request) -> bool {
        let overlaps = |key, end| KeyRange::new(key, end).of(&self.keys).next().is_some();
        request.parts().any(|part| match part {
            Request::Put(put) => self.keys.contains_key(&put.key),
            Request::DeleteRange(delete) => overlaps(&delete.key, &delete.range_end),
            Request::Txn(txn) => (txn.compare.iter()).any(|it| overlaps(&it.key, &it.range_end)),
            _ => false,
        })
    }

    /// Collects the keys that any branch of a request may change.
    fn add_written_keys(&self, request: &Request, model: &Model, keys: &mut Vec<Text>) {
        for part in request.parts() {
            match part {
                Request::Put(put) => keys.push(put.key.clone()),
                Request::DeleteRange(delete) => {
                    let range = KeyRange::new(&delete.key, &delete.range_end);
                    keys.extend(range.of(model.kvs()).map(|(key, _)| key.clone()));
                    keys.extend(range.of(&self.keys).map(|(key, _)| key.clone()));
                }
                _ => (),
            }
        }
    }

    /// Removes the keys whose state a checked history shows at a revision up to `last`.
    pub(super) fn resolve(&mut self, history: &History, last: i64) {
        for op in &history.ops {
            if self.keys.is_empty() {
                return;
            }
            let header = header_revision(op);
            // A part of a transaction may show the state before or after its revision.
            let before = header.saturating_sub(i64::from(!matches!(op.request, Request::Range(_))));
            for (request, reply) in op.executed() {
                let (from, at) = match request {
                    Request::Range(range) if range.revision > 0 => (range.revision, range.revision),
                    _ => (before, header),
                };
                for kv in pairs_of(request, reply)
                    .iter()
                    .filter(|kv| kv.mod_revision <= last)
                {
                    self.resolve_key(&kv.key, from, kv.mod_revision);
                }
                let (range, present) = match (request, reply) {
                    _ if at > last => continue,
                    (Request::Range(range), Reply::Range(reply))
                        if reply.count == reply.kvs.len() as i64 =>
                    {
                        (KeyRange::new(&range.key, &range.range_end), &reply.kvs[..])
                    }
                    (Request::DeleteRange(delete), _) => {
                        (KeyRange::new(&delete.key, &delete.range_end), &[][..])
                    }
                    (_, _) => continue,
                };
                let keys: Vec<Text> = range.of(&self.keys).map(|(key, _)| key.clone()).collect();
                for key in keys
                    .iter()
                    .filter(|key| present.iter().all(|kv| kv.key != **key))
                {
                    self.resolve_key(key, from, at);
                }
            }
        }
        let events = history.watches.iter().flat_map(events_of);
        for kv in events
            .map(|event| &event.kv)
            .filter(|kv| kv.mod_revision <= last)
        {
            self.resolve_key(&kv.key, kv.mod_revision, kv.mod_revision);
        }
    }

    /// Notes that a key was observed at revision `at` in the state that it has had from `since` on.
    fn resolve_key(&mut self, key: &Text, at: i64, since: i64) {
        if let Some(&ambiguous_at) = self.keys.get(key).filter(|revision| **revision <= at) {
            self.certain_from = self.certain_from.max(since).max(ambiguous_at);
            self.keys.remove(key);
        }
    }
}

/// Returns true if the end of a lease can have made the observed changes.
fn are_deletions(traces: &[&ObservedChange]) -> bool {
    traces.iter().all(|it| it.kind == EventKind::Delete)
}

/// Returns the events that a request would cause, or `None` if it would fail.
fn try_step(model: &mut Model, request: &Request) -> Option<Vec<WatchEvent>> {
    let savepoint = model.savepoint();
    let events = model.step(request).ok().map(|_| model.events().to_vec());
    model.take_back(savepoint);
    events
}
