//! Replays the committed log. Each response must match the model at its position, and the positions
//! must respect the order of time.
//!
//! Entry `i` of the log has the odd position `2i + 1`. Operations that are not in the log have even
//! positions, between the entries, at which their response is correct. Each operation gets the
//! lowest possible position that is not before those of the operations that returned before its
//! call. If this greedy choice fails, every order fails.

use std::collections::BTreeMap;

use super::prepare::{
    Op, OpBoundary, OpEffect, PreparedHistory, Timeline, TimelineEntry, events_by_time,
    op_violation,
};
use super::{CheckOptions, Guarantee, Violation, Weakness};
use crate::history::*;
use crate::model::{Model, Refusal, compare_outcome};

/// Result of a replay.
#[derive(Debug)]
pub struct Replay {
    /// All violations.
    pub violations: Vec<Violation>,
    /// The committed log as an order.
    pub timeline: Timeline,
}

/// Replays the committed log of the history.
pub fn replay(prepared: &PreparedHistory<'_>, options: &CheckOptions) -> Replay {
    let mut replayer = Replayer {
        prepared,
        options,
        model: Model::with_archive(&prepared.history.meta),
        probe: Model::new(&prepared.history.meta),
        at: BTreeMap::new(),
        valid_positions: BTreeMap::new(),
        reads: BTreeMap::new(),
        refusals: Vec::new(),
        violations: Vec::new(),
        entries: Vec::new(),
    };
    replayer.index();
    replayer.walk();
    replayer.order();
    replayer.violations.sort_by_key(|violation| violation.time);
    Replay {
        timeline: Timeline {
            entries: replayer.entries,
            archive: replayer
                .model
                .into_archive()
                .expect("the model has an archive"),
            unresolved: Vec::new(),
            is_log: true,
        },
        violations: replayer.violations,
    }
}

struct Replayer<'p, 'h> {
    prepared: &'p PreparedHistory<'h>,
    options: &'p CheckOptions,
    model: Model,
    /// Copy of the model whose steps can be undone.
    probe: Model,
    /// Log entry of each operation.
    at: BTreeMap<usize, usize>,
    /// Even positions at which an operation outside the log is correct, as inclusive ranges.
    valid_positions: BTreeMap<usize, Vec<(usize, usize)>>,
    /// Reads by the revision of their response.
    reads: BTreeMap<i64, Vec<usize>>,
    /// Refused operations outside the log: first and last slot between log entries that their times
    /// allow, and the operation. Sorted by the first slot.
    refusals: Vec<(usize, usize, usize)>,
    violations: Vec<Violation>,
    entries: Vec<TimelineEntry>,
}

impl<'p> Replayer<'p, '_> {
    fn op(&self, op_index: usize) -> &'p Op<'p> {
        &self.prepared.ops[op_index]
    }

    fn report(&mut self, guarantee: Guarantee, op_index: usize, text: String) {
        self.violations
            .push(op_violation(guarantee, self.op(op_index), text));
    }

    fn report_uncommitted(&mut self, op_index: usize, text: String) {
        if !self.options.is_weak(Weakness::NoCommitted) {
            self.report(Guarantee::Committed, op_index, text);
        }
    }

    /// Finds the log entry of each operation, and classifies the operations without one.
    fn index(&mut self) {
        for (entry, commit) in self.prepared.history.commits.iter().enumerate() {
            let Some(id) = commit.op else { continue };
            let op_index = self.prepared.by_id[&id];
            if let Some(first) = self.at.insert(op_index, entry) {
                let first = self.prepared.history.commits[first].index;
                let text = format!("is in the log twice, at {first} and {}", commit.index);
                self.report_uncommitted(op_index, text);
            }
        }
        let mut windows = None;
        for (op_index, op) in self.prepared.ops.iter().enumerate() {
            if self.at.contains_key(&op_index) {
                continue;
            }
            match op.kind {
                OpEffect::Read(Some(revision)) => {
                    self.reads.entry(revision).or_default().push(op_index)
                }
                OpEffect::Read(None) => {
                    let windows = windows.get_or_insert_with(|| self.windows());
                    let (first, last) = windows[&op_index];
                    self.refusals.push((first, last, op_index));
                }
                OpEffect::Write(_)
                | OpEffect::Grant(_)
                | OpEffect::Revoke(_)
                | OpEffect::Compact => {
                    let text = "was acknowledged, but is not in the log".into();
                    self.report_uncommitted(op_index, text);
                }
                OpEffect::Aside
                | OpEffect::MaybeWrite
                | OpEffect::MaybeGrant
                | OpEffect::MaybeCompact => (),
            }
        }
        self.refusals.sort_unstable();
    }

    /// Returns the slots between log entries that the times of each operation allow: after all
    /// entries that had returned before its call, and before all entries that were called after its
    /// return.
    fn windows(&self) -> BTreeMap<usize, (usize, usize)> {
        let ops = self.prepared.ops.iter().map(|op| op.source).enumerate();
        let events = events_by_time(ops, self.options);
        let mut windows = BTreeMap::new();
        let mut first = 0;
        for (_, moment, op_index) in &events {
            match (moment, self.at.get(op_index)) {
                (OpBoundary::Return, Some(entry)) => first = first.max(entry + 1),
                (OpBoundary::Call, None) => {
                    windows.insert(*op_index, (first, usize::MAX));
                }
                (OpBoundary::Return, None) | (OpBoundary::Call, Some(_)) => (),
            }
        }
        let mut last = self.prepared.history.commits.len();
        for (_, moment, op_index) in events.iter().rev() {
            match (moment, self.at.get(op_index)) {
                (OpBoundary::Call, Some(entry)) => last = last.min(*entry),
                (OpBoundary::Return, None) => {
                    let window = windows
                        .get_mut(op_index)
                        .expect("called before it returned");
                    window.1 = last;
                }
                (OpBoundary::Call, None) | (OpBoundary::Return, Some(_)) => (),
            }
        }
        windows
    }

    /// Replays the log and tries the operations outside the log between its entries.
    fn walk(&mut self) {
        let mut active: Vec<(usize, usize)> = Vec::new();
        let mut upcoming = std::mem::take(&mut self.refusals).into_iter().peekable();
        let all: Vec<usize> = upcoming.clone().map(|(_, _, op_index)| op_index).collect();
        let entries = self.prepared.history.commits.len();
        for slot in 0..=entries {
            self.try_reads(slot);
            while let Some((_, last, op_index)) = upcoming.next_if(|(first, _, _)| *first <= slot) {
                active.push((last, op_index));
            }
            active.retain(|(last, _)| *last >= slot);
            for (_, op_index) in &active {
                self.try_refusal(*op_index, slot);
            }
            if let Some(commit) = self.prepared.history.commits.get(slot) {
                self.apply(commit);
            }
        }
        for op_index in all {
            if !self.valid_positions.contains_key(&op_index) {
                self.report(
                    Guarantee::Linearizable,
                    op_index,
                    "failed for no reason".into(),
                );
                self.valid_positions.insert(op_index, Vec::new());
            }
        }
        for (revision, op_indexes) in std::mem::take(&mut self.reads) {
            for op_index in op_indexes {
                let text = format!("returned revision {revision}, which never existed");
                self.report(Guarantee::Linearizable, op_index, text);
            }
        }
    }

    /// Checks the reads of the current revision and records the first position at which they are
    /// correct.
    fn try_reads(&mut self, slot: usize) {
        let revision = self.model.revision();
        for op_index in self.reads.remove(&revision).unwrap_or_default() {
            if let Err(text) = self.probe_operation(op_index) {
                self.report(Guarantee::Linearizable, op_index, text);
            }
            self.valid_positions
                .insert(op_index, vec![(2 * slot, usize::MAX)]);
        }
    }

    fn try_refusal(&mut self, op_index: usize, slot: usize) {
        if self.probe_operation(op_index).is_err() {
            return;
        }
        let valid_positions = self.valid_positions.entry(op_index).or_default();
        match valid_positions.last_mut() {
            Some((_, last)) if *last + 2 == 2 * slot => *last = 2 * slot,
            Some(_) | None => valid_positions.push((2 * slot, 2 * slot)),
        }
    }

    /// Compares the response of an operation with the model in its current state, which does not
    /// change.
    fn probe_operation(&mut self, op_index: usize) -> Result<(), String> {
        let op = self.op(op_index);
        let outcome = super::weak::outcome_if_weak(self.options, &self.probe, op);
        let outcome = outcome.as_ref().unwrap_or(&op.source.outcome);
        if let Request::Range(_) = &*op.request {
            // Only this model has the archive for old revisions. A range does not change it.
            let answer = self.model.step(&op.request);
            return compare_outcome(&self.model, &op.request, &answer, outcome);
        }
        let savepoint = self.probe.savepoint();
        let answer = self.probe.step(&op.request);
        let verdict = compare_outcome(&self.probe, &op.request, &answer, outcome);
        self.probe.take_back(savepoint);
        verdict
    }

    fn apply(&mut self, commit: &Commit) {
        let answer = self.model.step(&commit.request);
        let probe_result = self.probe.step(&commit.request);
        self.probe.keep();
        assert_eq!(answer.is_ok(), probe_result.is_ok(), "two models agree");
        let op_index = commit.op.map(|id| self.prepared.by_id[&id]);
        if answer.is_ok() {
            self.entries.push(TimelineEntry {
                op: op_index,
                request: commit.request.clone(),
                revision: self.model.revision(),
                time: commit.time,
            });
        }
        let Some(op_index) = op_index else { return };
        let op = self.op(op_index);
        if !is_same_request(&op.request, &commit.request, &self.prepared.history.meta) {
            let text = format!("differs from the request in the log at {}", commit.index);
            self.report_uncommitted(op_index, text);
            return;
        }
        match &op.source.outcome {
            Outcome::Failed(failure) if Refusal::of(failure).is_none() => {
                if answer.is_ok() {
                    let text = format!("was rejected ({}), but took effect", failure.text);
                    self.report_uncommitted(op_index, text);
                }
            }
            outcome @ (Outcome::Ok(_) | Outcome::Failed(_) | Outcome::Unknown) => {
                let weak = super::weak::outcome_if_weak(self.options, &self.model, op);
                let outcome = weak.as_ref().unwrap_or(outcome);
                if let Err(text) = compare_outcome(&self.model, &op.request, &answer, outcome) {
                    self.report(Guarantee::Linearizable, op_index, text);
                }
            }
        }
        self.check_times(op_index, commit);
    }

    fn check_times(&mut self, op_index: usize, commit: &Commit) {
        let Some(time) = commit.time else { return };
        let source = self.op(op_index).source;
        if time < source.call {
            self.report(
                Guarantee::Linearizable,
                op_index,
                "was applied before it was called".into(),
            );
        }
        let is_ok = matches!(source.outcome, Outcome::Ok(_));
        if is_ok && source.ret.is_some_and(|ret| ret < time) {
            self.report_uncommitted(op_index, "was acknowledged before it was applied".into());
        }
    }

    /// Processes calls and returns in the order of time and assigns each operation the lowest
    /// position.
    fn order(&mut self) {
        self.close_reads();
        let ops = self.prepared.ops.iter().map(|op| op.source).enumerate();
        let placed = ops.filter(|(op_index, _)| {
            self.at.contains_key(op_index)
                || self
                    .valid_positions
                    .get(op_index)
                    .is_some_and(|s| !s.is_empty())
        });
        let events = events_by_time(placed, self.options);
        let mut bounds = BTreeMap::new();
        let mut highest = (0, None);
        for (_, moment, op_index) in events {
            match moment {
                OpBoundary::Call => {
                    bounds.insert(op_index, highest);
                }
                OpBoundary::Return => {
                    let bound = bounds.remove(&op_index).expect("called before it returned");
                    match self.earliest_position(op_index, bound.0) {
                        Some(least) => highest = highest.max((least, Some(op_index))),
                        None => self.report_order(op_index, bound.1),
                    }
                }
            }
        }
    }

    fn report_order(&mut self, op_index: usize, after: Option<usize>) {
        let mut text = "took effect before an operation that preceded it".to_string();
        let after = after.map(|after| self.op(after).source.id);
        if let Some(after) = after {
            text.push_str(&format!(": operation {after}"));
        }
        self.report(Guarantee::Linearizable, op_index, text);
        let violation = self.violations.last_mut().expect("just reported");
        violation.ops.extend(after);
    }

    fn earliest_position(&self, op_index: usize, bound: usize) -> Option<usize> {
        if let Some(entry) = self.at.get(&op_index) {
            let at = 2 * entry + 1;
            return (at >= bound).then_some(at);
        }
        let even_bound = bound + bound % 2;
        let valid_positions = self.valid_positions.get(&op_index)?;
        let range = valid_positions
            .iter()
            .find(|(_, last)| *last >= even_bound)?;
        Some(range.0.max(even_bound))
    }

    /// Sets the last position of each read. A read is correct until the revision changes, and a
    /// read at an old revision until that revision is compacted.
    fn close_reads(&mut self) {
        let mut ends: BTreeMap<i64, usize> = BTreeMap::new();
        let mut compactions: Vec<(i64, usize)> = Vec::new();
        let mut probe = Model::new(&self.prepared.history.meta);
        ends.insert(probe.revision(), 0);
        for (entry, commit) in self.prepared.history.commits.iter().enumerate() {
            let compacted = probe.compacted();
            let _ = probe.step(&commit.request);
            probe.keep();
            ends.insert(probe.revision(), 2 * (entry + 1));
            if probe.compacted() != compacted {
                compactions.push((probe.compacted(), 2 * entry));
            }
        }
        for (op_index, valid_positions) in &mut self.valid_positions {
            let op = &self.prepared.ops[*op_index];
            let OpEffect::Read(Some(revision)) = op.kind else {
                continue;
            };
            let mut end = ends.get(&revision).copied().unwrap_or(0);
            if let Request::Range(range) = &*op.request
                && range.revision > 0
            {
                // The first compaction above the requested revision. Compactions ascend.
                let at = compactions.partition_point(|(to, _)| *to <= range.revision);
                end = compactions.get(at).map_or(end, |(_, last)| end.min(*last));
            }
            for (_, last) in valid_positions.iter_mut() {
                *last = end;
            }
        }
    }
}

/// Returns true if the requests are equal, except for the parts that the cluster decides: a
/// generated lease id and the minimum TTL.
fn is_same_request(requested: &Request, logged: &Request, meta: &Meta) -> bool {
    match (requested, logged) {
        (Request::LeaseGrant(requested), Request::LeaseGrant(logged)) => {
            let ttl = |grant: &LeaseGrantRequest| grant.ttl.max(meta.lease_ttl_min);
            (requested.id == 0 || requested.id == logged.id) && ttl(requested) == ttl(logged)
        }
        (requested, logged) => requested == logged,
    }
}
