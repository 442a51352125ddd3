//! Bounds on the time at which each revision was created, and the latest time at which it was first
//! observed.

use std::collections::BTreeMap;

use super::{PreparedHistory, Timeline, prepare::Op};
use crate::history::*;

/// Bounds on the creation times of revisions.
#[derive(Debug)]
pub struct RevisionTimes {
    /// Time of the log entry or call that created each revision, or 0.
    born: BTreeMap<i64, Time>,
    /// Revisions of linearizable responses in ascending order, each with the latest call up to it.
    /// Higher revisions were created after that call. Empty for a log.
    calls: Vec<(i64, Time)>,
    /// Time at which each revision or a higher one had been observed. Times ascend with the
    /// revisions.
    seen: BTreeMap<i64, Time>,
    /// Compactions: the revision and the earliest possible time.
    pub compactions: Vec<(i64, Time)>,
    /// Highest revision at which the cluster may have compacted without an operation.
    auto_compacted_max: Option<i64>,
}

impl RevisionTimes {
    /// Computes the bounds from an order and from all responses.
    pub fn new(prepared: &PreparedHistory<'_>, timeline: &Timeline) -> RevisionTimes {
        let (meta, mut born) = (&prepared.history.meta, BTreeMap::new());
        let (mut compactions, mut last) = (vec![(meta.compact_revision, 0)], meta.revision);
        // The archive of a segment includes revisions of earlier segments.
        if timeline.archive.first() < last {
            born.insert(last, 0);
        }
        for entry in &timeline.entries {
            let call = entry.op.map(|op_index| prepared.ops[op_index].source.call);
            let earliest = entry.time.or(call).unwrap_or(0);
            if entry.revision > last {
                born.insert(entry.revision, earliest);
                last = entry.revision;
            }
            if let Request::Compact(compact) = &entry.request {
                compactions.push((compact.revision, earliest));
            }
        }
        // A compaction with unknown outcome may have been executed even if the order does not
        // contain it.
        for op in prepared.ops.iter().filter(|op| op.source.ret.is_none()) {
            if let Request::Compact(compact) = &*op.request {
                compactions.push((compact.revision, op.source.call));
            }
        }
        let ops = prepared.ops.iter().filter(|_| !timeline.is_log);
        // Each unknown outcome and each expiry may add a revision that the order lacks.
        let may_add = |op: &&Op<'_>| op.source.ret.is_none() || !op.leases.is_empty();
        last += (ops.clone().filter(may_add).count() + meta.leases.len()) as i64;
        let calls = ops.filter_map(|op| Some((op.kind.revision()?, op.source.call)));
        let mut calls = Vec::from_iter(calls);
        calls.sort_unstable();
        for at in 1..calls.len() {
            calls[at].1 = calls[at].1.max(calls[at - 1].1);
        }
        RevisionTimes {
            born,
            calls,
            seen: seen(prepared),
            compactions,
            auto_compacted_max: meta.auto_compaction.then_some(last),
        }
    }

    /// Returns the earliest possible creation time of a revision.
    pub fn born(&self, revision: i64) -> Time {
        let own = self.born.get(&revision).copied().unwrap_or(0);
        let lower = &self.calls[..self.calls.partition_point(|(at, _)| *at < revision)];
        lower.last().map_or(own, |(_, call)| own.max(*call))
    }

    /// Returns the highest revision that can have existed at `time`, or `first` if none is known.
    pub fn last_at(&self, time: Time, first: i64) -> i64 {
        let mut born = self.born.iter().rev();
        born.find(|(_, at)| **at <= time)
            .map_or(first, |(revision, _)| *revision)
    }

    /// Returns the time at which this revision or a higher one had been observed.
    pub fn seen(&self, revision: i64) -> Option<Time> {
        self.seen.range(revision..).next().map(|(_, time)| *time)
    }

    /// Returns true if a compaction above this revision can have been executed at `time`.
    pub fn may_be_compacted(&self, revision: i64, time: Time) -> bool {
        self.compactions
            .iter()
            .any(|(to, at)| *to > revision && *at <= time)
            || self.may_be_auto_compacted(revision.saturating_add(1), time)
    }

    /// Returns true if the cluster can have compacted at this revision by itself at `time`.
    pub(crate) fn may_be_auto_compacted(&self, revision: i64, time: Time) -> bool {
        self.auto_compacted_max.is_some_and(|max| revision <= max) && self.born(revision) <= time
    }
}

/// Returns, in ascending order of revisions, the time at which each one or a higher one had been
/// observed.
pub fn seen(prepared: &PreparedHistory<'_>) -> BTreeMap<i64, Time> {
    let mut all: Vec<(i64, Time)> = Vec::new();
    for op in &prepared.ops {
        if let (Outcome::Ok(response), Some(ret)) = (&op.source.outcome, op.source.ret) {
            all.push((response.header.revision, ret));
        }
    }
    for line in &prepared.history.watches {
        let events = events_of(line).iter();
        all.extend(events.map(|event| (event.kv.mod_revision, line.time)));
    }
    // From the highest revision down, keep each time that is earlier than those of all higher
    // revisions.
    all.sort_unstable_by_key(|(revision, time)| (std::cmp::Reverse(*revision), *time));
    let mut seen = BTreeMap::new();
    let mut earliest = Time::MAX;
    for (revision, time) in all {
        if time < earliest {
            earliest = time;
            seen.insert(revision, time);
        }
    }
    seen
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::RevisionTimes as Times;
