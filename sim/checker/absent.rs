//! Finds keys that were absent at unclaimed revisions, which no known operation produced.
//!
//! A range read without limit or filters also shows which keys were missing. If the search assumes
//! that an operation with unknown outcome put a key at an unclaimed revision, but a later read
//! misses that key, something must have deleted it in between. If no known operation can have done
//! that, the assumption is rejected at once.

use std::collections::BTreeMap;

use super::prepare::{OpEffect, PreparedHistory};
use crate::history::*;
use crate::model::KeyRange;

/// Maximum number of reads stored per revision. The reads nearest to the revision refute the most.
const READS_PER_REVISION_MAX: usize = 64;

/// Complete range reads, used to show that keys were absent at given revisions.
#[derive(Debug, Default)]
pub struct AbsentKeys {
    /// Complete range reads, by the last unclaimed revision before each read.
    observations: BTreeMap<i64, Vec<RangeObservation>>,
    /// Ranges that known operations can have deleted, by revision.
    deleted_ranges: BTreeMap<i64, Vec<KeyRange>>,
}

/// All keys of a range at one revision.
#[derive(Debug)]
struct RangeObservation {
    range: KeyRange,
    at: i64,
    /// Keys present in the range, in ascending order.
    keys: Vec<Text>,
}

impl AbsentKeys {
    /// Records a complete range read at revision `at`. `hole` is the last unclaimed revision up to
    /// `at`.
    pub fn see(&mut self, hole: i64, at: i64, range: KeyRange, kvs: &[KeyValue]) {
        let observations = self.observations.entry(hole).or_default();
        if observations.len() < READS_PER_REVISION_MAX {
            let mut keys: Vec<Text> = kvs.iter().map(|kv| kv.key.clone()).collect();
            keys.sort_unstable();
            observations.push(RangeObservation { range, at, keys });
        }
    }

    /// Records the ranges that known operations can have deleted.
    pub fn conclude(&mut self, prepared: &PreparedHistory<'_>, claims: &BTreeMap<i64, usize>) {
        if self.observations.is_empty() {
            return;
        }
        for (revision, op_index) in claims {
            let op = &prepared.ops[*op_index];
            let mut ranges = Vec::new();
            match op.kind {
                OpEffect::Write(_) | OpEffect::MaybeWrite => {
                    for part in op.request.parts() {
                        if let Request::DeleteRange(delete) = part {
                            ranges.push(KeyRange::new(&delete.key, &delete.range_end));
                        }
                    }
                }
                OpEffect::Aside
                | OpEffect::Read(_)
                | OpEffect::Grant(_)
                | OpEffect::Revoke(_)
                | OpEffect::Compact
                | OpEffect::MaybeGrant
                | OpEffect::MaybeCompact => {
                    ranges.push(KeyRange::new(&Text::from("\0"), &Text::from("\0")));
                }
            }
            if !ranges.is_empty() {
                self.deleted_ranges.insert(*revision, ranges);
            }
        }
    }

    /// Returns true if `key` can have been put at an unclaimed revision.
    pub fn allow_put(&self, revision: i64, key: &Text) -> bool {
        let observations = self
            .observations
            .get(&revision)
            .map_or(&[][..], Vec::as_slice);
        let contradicts = |observation: &RangeObservation| {
            observation.range.has(key)
                && observation.keys.binary_search(key).is_err()
                && !self.can_be_deleted(key, revision, observation.at)
        };
        !observations.iter().any(contradicts)
    }

    fn can_be_deleted(&self, key: &Text, after: i64, until: i64) -> bool {
        if until <= after {
            return false;
        }
        let mut deleted_ranges = self.deleted_ranges.range(after + 1..=until);
        deleted_ranges.any(|(_, ranges)| ranges.iter().any(|range| range.has(key)))
    }
}

/// Returns true if the reply contains every key of the requested range.
pub fn is_complete_range(range: &RangeRequest, reply: &RangeReply) -> bool {
    let is_filtered = [
        range.min_mod_revision,
        range.max_mod_revision,
        range.min_create_revision,
        range.max_create_revision,
    ];
    let is_filtered = is_filtered.iter().any(|bound| *bound != 0);
    !is_filtered && !reply.more && reply.kvs.len() as i64 == reply.count
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::{AbsentKeys as Absences, is_complete_range as is_whole};

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: a read refutes only the puts that no later operation can have deleted. Method: by
    /// hand; revision 5 is unclaimed, the read is at revision 9, and "b" may have been deleted at
    /// 7.
    #[test]
    fn complete_reads_rule_out_puts() {
        let kv = KeyValue {
            key: "a".into(),
            ..KeyValue::default()
        };
        let mut absences = AbsentKeys::default();
        absences.see(5, 9, KeyRange::new(&"a".into(), &"d".into()), &[kv]);
        absences
            .deleted_ranges
            .insert(7, vec![KeyRange::new(&"b".into(), &Text::default())]);
        assert!(absences.allow_put(5, &"a".into()));
        assert!(absences.allow_put(5, &"b".into()));
        assert!(!absences.allow_put(5, &"c".into()));
        assert!(absences.allow_put(5, &"d".into()));
        assert!(absences.allow_put(4, &"c".into()));
    }
}
