//! Derives, for each key, the revisions at which it cannot have changed.
//!
//! A pair that was observed at some revision implies more than its own write. Between its last
//! modification and the observation nothing changed the key, nothing deleted it since its create
//! revision, and its version counts all puts since then. If there are as many known puts as the
//! version implies, no unknown operation put the key in between. A wrong assumption about an
//! unclaimed revision is therefore rejected at once, and not by a much later response when the
//! search has made a thousand more assumptions.

use std::collections::{BTreeMap, BTreeSet};

use super::prepare::{OpEffect, PreparedHistory};
use crate::history::*;

/// Constraints on all keys.
#[derive(Debug, Default)]
pub struct RevisionConstraints {
    keys: BTreeMap<Text, KeyConstraints>,
}

/// Constraints on one key. Each span has a first and a last revision. After `conclude`, spans are
/// in ascending order and do not overlap.
#[derive(Debug, Default)]
struct KeyConstraints {
    observations: BTreeSet<PairObservation>,
    /// Revisions of known puts.
    puts: BTreeSet<i64>,
    /// Spans in which no unclaimed revision put the key.
    no_put_spans: Vec<(i64, i64)>,
    /// Spans in which the key was not deleted.
    no_delete_spans: Vec<(i64, i64)>,
}

/// Observed revisions and version of a pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PairObservation {
    create: i64,
    modified: i64,
    version: i64,
}

impl RevisionConstraints {
    /// Records that a pair existed and did not change up to revision `until`.
    pub fn see(&mut self, kv: &KeyValue, until: i64) {
        if !self.keys.contains_key(&kv.key) {
            self.keys.insert(kv.key.clone(), KeyConstraints::default());
        }
        let key = self.keys.get_mut(&kv.key).expect("just made");
        key.observations.insert(PairObservation {
            create: kv.create_revision,
            modified: kv.mod_revision,
            version: kv.version,
        });
        if until > kv.mod_revision {
            key.no_put_spans.push((kv.mod_revision + 1, until));
        }
        if kv.mod_revision > kv.create_revision {
            key.no_delete_spans
                .push((kv.create_revision + 1, kv.mod_revision));
        }
    }

    /// Computes the spans after all pairs are recorded.
    pub fn conclude(&mut self, prepared: &PreparedHistory<'_>, claims: &BTreeMap<i64, usize>) {
        if self.keys.is_empty() {
            return;
        }
        for (revision, op_index) in claims {
            let op = &prepared.ops[*op_index];
            // An unknown operation was identified by a value that it wrote, so it took effect.
            let identified = (op.kind == OpEffect::MaybeWrite).then_some(&*op.request);
            for request in op.source.executed().map(|it| it.0).chain(identified) {
                if let Request::Put(put) = request
                    && let Some(key) = self.keys.get_mut(&put.key)
                {
                    key.puts.insert(*revision);
                }
            }
        }
        for key in self.keys.values_mut() {
            key.conclude(claims);
        }
    }

    /// Returns true if the assumed events of an unclaimed revision match all constraints.
    pub fn allow(&self, revision: i64, events: &[WatchEvent]) -> bool {
        events.iter().all(|event| {
            let key = &event.kv.key;
            let no_delete_spans = self
                .keys
                .get(key)
                .map_or(&[][..], |key| &key.no_delete_spans);
            let is_kept = event.kind == EventKind::Delete && covers(no_delete_spans, revision);
            !is_kept && self.allow_put(revision, key)
        })
    }

    /// Returns true if `key` can have been put at an unclaimed revision.
    pub fn allow_put(&self, revision: i64, key: &Text) -> bool {
        let key = self.keys.get(key);
        key.is_none_or(|key| !covers(&key.no_put_spans, revision))
    }
}

impl KeyConstraints {
    fn conclude(&mut self, claims: &BTreeMap<i64, usize>) {
        let mut before: Option<PairObservation> = None;
        for observation in std::mem::take(&mut self.observations) {
            let creation = PairObservation {
                modified: observation.create,
                version: 1,
                ..observation
            };
            let from = before.filter(|before| before.create == observation.create);
            let from = from.unwrap_or(creation);
            before = Some(observation);
            if observation.modified <= from.modified {
                continue;
            }
            let known = self
                .puts
                .range(from.modified + 1..=observation.modified)
                .count() as i64;
            let own = i64::from(!claims.contains_key(&observation.modified));
            if known + own == observation.version - from.version
                && observation.modified > from.modified + 1
            {
                self.no_put_spans
                    .push((from.modified + 1, observation.modified - 1));
            }
        }
        merge(&mut self.no_put_spans);
        merge(&mut self.no_delete_spans);
    }
}

/// Sorts spans and merges those that overlap or are adjacent.
fn merge(spans: &mut Vec<(i64, i64)>) {
    spans.sort_unstable();
    let mut merged: Vec<(i64, i64)> = Vec::new();
    for (first, last) in spans.drain(..) {
        match merged.last_mut() {
            Some(before) if first <= before.1 + 1 => before.1 = before.1.max(last),
            Some(_) | None => merged.push((first, last)),
        }
    }
    *spans = merged;
}

fn covers(spans: &[(i64, i64)], revision: i64) -> bool {
    let after = spans.partition_point(|(first, _)| *first <= revision);
    let before = after.checked_sub(1).map(|at| spans[at]);
    before.is_some_and(|(_, last)| revision <= last)
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::RevisionConstraints as Facts;

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: an observation rules out only the events that it refutes. Method: by hand, one key
    /// that was created at 10 and put by known operations at 12 and 20. Revisions 15 and 18 are
    /// unclaimed.
    #[test]
    fn observations_rule_out_impossible_events() {
        let kv = |modified, version| KeyValue {
            key: "k".into(),
            create_revision: 10,
            mod_revision: modified,
            version,
            ..KeyValue::default()
        };
        let event = |kind| WatchEvent {
            kind,
            kv: kv(0, 0),
            prev_kv: None,
        };
        let facts = |version| {
            let mut facts = RevisionConstraints::default();
            facts.see(&kv(20, version), 25);
            let key = facts.keys.get_mut(&Text::from("k")).unwrap();
            key.puts.extend([12, 20]);
            let claims = [10, 12, 20].map(|revision| (revision, 0)).into();
            key.conclude(&claims);
            facts
        };
        let put = [event(EventKind::Put)];
        let delete = [event(EventKind::Delete)];
        // Two puts since the creation, both known.
        assert!(!facts(3).allow(15, &put));
        // Three puts, one of them unknown.
        assert!(facts(4).allow(15, &put));
        assert!(!facts(4).allow(15, &delete));
        assert!(!facts(4).allow(22, &put));
        assert!(facts(4).allow(26, &put) && facts(4).allow(26, &delete));
        assert!(facts(3).allow(9, &delete));
    }
}
