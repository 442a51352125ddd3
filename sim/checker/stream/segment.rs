//! Checks the lines from a checkpoint to a horizon, and derives the next checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::rc::Rc;

use super::OVERLAP_BLOCKS;
use super::ambiguity::UnclaimedStep;
use super::checkpoint::Checkpoint;
use super::observations::*;
use super::survey::Survey;
use crate::evidence::Evidence;
use crate::history::*;
use crate::lease::LeaseLifetimes;
use crate::linearizable::{self, OrderStep, end_of};
use crate::model::{Model, with_generated_lease};
use crate::prepare::{is_serializable, kind_of};
use crate::{
    CheckOptions, CheckReport, OpEffect, PreparedHistory, Timeline, TimelineEntry, Violation,
    compaction, lease, serializable, times,
};

/// Part of a history, as a recording that stopped at the horizon would show it.
pub(super) struct HistorySegment<'s> {
    survey: &'s Survey,
    /// Initial state. Its lines are those after the horizon.
    state: Checkpoint,
    history: History,
    /// Number of leading watch lines that stand for the watches of earlier segments.
    creations: usize,
    /// Ids of the operations whose outcome is hidden, because it may depend on later calls.
    open: BTreeSet<u64>,
    /// Reads that show the pairs which later lines observe.
    later_reads: Vec<Operation>,
    /// Horizon of the previous segment.
    start: Time,
    /// Time up to which the order is fixed.
    cut: Time,
}

/// Returns the highest revision that was observed up to a time.
fn revision_at(ops: &[Operation], watches: &[WatchRecord], time: Time) -> i64 {
    let ops = ops.iter().filter(|op| op.ret <= Some(time));
    let events = watches
        .iter()
        .filter(|line| line.time <= time)
        .flat_map(events_of);
    let revisions = events.map(|event| event.kv.mod_revision);
    revisions.chain(ops.map(header_revision)).fold(0, i64::max)
}

/// Splits each stream before its first line that does not satisfy the predicate.
fn split_streams<L: std::borrow::Borrow<WatchRecord>>(
    lines: impl IntoIterator<Item = L>,
    predicate: impl Fn(&WatchRecord) -> bool,
) -> (Vec<L>, Vec<L>) {
    let mut ended = BTreeSet::new();
    lines.into_iter().partition(|line| {
        let line = line.borrow();
        if !predicate(line) {
            ended.insert((line.client, line.stream));
        }
        !ended.contains(&(line.client, line.stream))
    })
}

impl<'s> HistorySegment<'s> {
    /// Selects the lines of a checkpoint that began up to the end of the first `end` blocks.
    pub(super) fn new(
        mut state: Checkpoint,
        survey: &'s Survey,
        end: usize,
        options: &CheckOptions,
    ) -> Self {
        let horizon = survey.time_after(end);
        let start = survey.time_after(std::mem::replace(&mut state.checked_blocks, end));
        let mut cut = survey.time_after(end - OVERLAP_BLOCKS);
        let mut watches = state.streams.creations();
        let creations = watches.len();
        let (within, after) = split_streams(take(&mut state.watches), |line| line.time <= horizon);
        watches.extend(within);
        state.watches = after;
        let last = revision_at(&state.ops, &watches, horizon).max(state.meta.revision);
        let mut ops = take(&mut state.ops);
        state.ops = ops.extract_if(.., |op| op.call > horizon).collect();
        ops.sort_by_cached_key(|op| (op.call, op.ret));
        let mut open = BTreeSet::new();
        for op in ops.iter_mut().filter(|op| op.ret > Some(horizon)) {
            let is_failed = matches!(op.outcome, Outcome::Failed(_));
            match kind_of(op, options).unwrap_or(OpEffect::Aside) {
                OpEffect::Aside if is_failed && !is_serializable(&op.request) => continue,
                OpEffect::Aside => (),
                OpEffect::Read(Some(at)) | OpEffect::Write(at) if at <= last => continue,
                kind => match kind.revision() {
                    Some(at) if at < last => continue,
                    Some(at) if at > last => (),
                    // Its place may be anywhere after its call.
                    Some(_) | None => cut = cut.min(op.call.saturating_sub(1)),
                },
            }
            open.insert(op.id);
            let hidden = without_outcome(op);
            state.ops.push(std::mem::replace(op, hidden));
        }
        let history = History {
            meta: take(&mut state.meta),
            ops,
            watches,
            commits: Vec::new(),
        };
        HistorySegment {
            survey,
            state,
            history,
            creations,
            open,
            later_reads: Vec::new(),
            start,
            cut,
        }
    }

    /// Requires the order to produce the pairs that later lines observe.
    pub(super) fn add_later_observations(&mut self) {
        let last = revision_at(&self.history.ops, &self.history.watches, Time::MAX);
        let time = self.survey.time_after(self.state.checked_blocks);
        let pairs = self
            .survey
            .unclaimed_pairs
            .range(self.history.meta.revision + 1..);
        for (&revision, kv) in pairs.take_while(|(revision, _)| **revision <= last) {
            let request = Request::Range(RangeRequest {
                key: kv.key.clone(),
                serializable: true,
                ..RangeRequest::default()
            });
            let outcome = Outcome::Ok(Response {
                header: Header {
                    revision,
                    ..Header::default()
                },
                reply: Reply::Range(RangeReply {
                    kvs: vec![kv.clone()],
                    more: false,
                    count: 1,
                }),
            });
            self.later_reads.push(Operation {
                id: 0,
                client: 0,
                process: 0,
                call: time,
                ret: Some(time),
                endpoint: String::new(),
                request,
                outcome,
            });
        }
    }

    /// Returns all violations, in the order of [`crate::check`].
    pub(super) fn violations(&self, options: &CheckOptions) -> Vec<Violation> {
        let compactions = compaction::implied_by(&self.history);
        let mut prepared = match PreparedHistory::new(&self.history, options) {
            Ok(prepared) => prepared,
            Err(violation) => return vec![violation],
        };
        prepared.add_implied(&compactions, OpEffect::MaybeCompact);
        let mut violations = prepared.unjustified_refusals();
        let search = linearizable::search(&prepared, None, options);
        violations.extend(search.violation);
        if let Some(mut timeline) = search.timeline {
            violations.extend(self.compare(&prepared, &mut timeline, options).0);
        }
        if violations.is_empty() {
            violations.extend(search.doubt);
        }
        violations
    }

    /// Extends a timeline by the earlier segments, and compares watches, reads and leases with it.
    fn compare(
        &self,
        prepared: &PreparedHistory<'_>,
        timeline: &mut Timeline,
        options: &CheckOptions,
    ) -> (Vec<Violation>, LeaseLifetimes) {
        let own = std::mem::replace(&mut timeline.archive, self.state.archive.clone());
        timeline.archive.append(own);
        let compactions = self
            .state
            .compactions
            .iter()
            .map(|&revision| TimelineEntry {
                op: None,
                request: Request::Compact(CompactRequest {
                    revision,
                    physical: false,
                }),
                revision: prepared.history.meta.revision,
                time: None,
            });
        timeline.entries.splice(..0, compactions);
        timeline
            .unresolved
            .retain(|at| !self.open.contains(&prepared.ops[*at].source.id));
        let lines = &prepared.history.watches[self.creations..];
        let mut violations =
            self.state
                .streams
                .clone()
                .check(lines, prepared, Some(timeline), options);
        violations.extend(serializable::check(prepared, timeline, options));
        let (found, lifetimes) =
            lease::check_after(&self.state.lifetimes, prepared, timeline, options);
        violations.extend(found);
        (violations, lifetimes)
    }

    /// Returns the next checkpoint, or the first obstacle. Notes the progress in `report`.
    pub(super) fn advance(
        mut self,
        options: &CheckOptions,
        report: &mut CheckReport,
    ) -> Result<Checkpoint, Violation> {
        let (history, later_reads) = (take(&mut self.history), take(&mut self.later_reads));
        let compactions = compaction::implied_by(&history);
        let mut prepared = PreparedHistory::new(&history, options)?;
        prepared.add_implied(&compactions, OpEffect::MaybeCompact);
        prepared.add_implied(&later_reads, OpEffect::Aside);
        let (search, order, evidence) = linearizable::search_order(&prepared, options);
        report.steps += search.steps;
        report.linearizable_prefix = self.state.fixed_ops + search.prefix;
        report.prefix_tail = search.prefix_tail;
        let Some(mut timeline) = search.timeline else {
            return Err(search.violation.expect("a search without an order fails"));
        };
        let (found, mut lifetimes) = self.compare(&prepared, &mut timeline, options);
        if let Some(first) = prepared
            .unjustified_refusals()
            .into_iter()
            .chain(found)
            .next()
        {
            return Err(first);
        }

        let fixed = self.fix(&prepared, &order, &evidence);
        lifetimes.rewind(&self.state.lifetimes, &fixed.grants, fixed.model.leases());
        let revision = fixed.model.revision();
        let (done, rest) = split_streams(&history.watches[self.creations..], |line| {
            line.time <= self.cut && newest_watched(line) <= revision
        });
        let state = &mut self.state;
        state
            .streams
            .check(done, &prepared, Some(&timeline), options);
        state.watches.splice(..0, rest.into_iter().cloned());
        state.ambiguity.resolve(&history, revision);
        state.lifetimes = lifetimes;
        state.archive = timeline.archive;
        let kinds: Vec<OpEffect> = prepared.ops.iter().map(|op| op.kind).collect();
        state.meta = Meta {
            revision,
            compact_revision: fixed.model.compacted(),
            kvs: fixed.model.kvs().values().cloned().collect(),
            leases: fixed.model.leases().clone().into_iter().collect(),
            ..history.meta
        };
        self.carry_ops(history.ops, &kinds, &fixed.has_op);
        Ok(self.state)
    }

    /// Executes the steps of the order that took effect before the cut.
    fn fix(
        &mut self,
        prepared: &PreparedHistory<'_>,
        order: &[OrderStep],
        evidence: &Evidence,
    ) -> FixedOrder {
        let (history, state) = (prepared.history, &mut self.state);
        let op_of = |step: &OrderStep| match step {
            OrderStep::Op(at) => Some((*at, &prepared.ops[*at])),
            OrderStep::Expire(_) => None,
        };
        let ret_of = |step| op_of(step).and_then(|(_, op)| op.source.ret);
        let last_step = order
            .iter()
            .rposition(|step| ret_of(step).is_some_and(|ret| ret <= self.cut));
        let last_revision = revision_at(&history.ops, &history.watches, self.cut);
        let seen = times::seen(prepared);
        let earlier = [&state.dormant[..], &state.assumed].concat();
        let unknown = prepared
            .ops
            .iter()
            .filter(|op| op.kind == OpEffect::MaybeWrite);
        let unknown = unknown
            .map(|op| op.source)
            .filter(|op| !self.open.contains(&op.id));
        let mut candidates: Vec<&Operation> =
            unknown.chain(earlier.iter().map(Rc::as_ref)).collect();
        let mut fixed = FixedOrder {
            model: Model::new(&history.meta),
            has_op: vec![false; prepared.ops.len()],
            grants: BTreeMap::new(),
        };
        for (position, step) in order.iter().enumerate() {
            let op = op_of(step).map(|(_, op)| op);
            let is_past_cut = Some(position) > last_step && fixed.model.revision() >= last_revision;
            if is_past_cut || op.is_some_and(|op| self.open.contains(&op.source.id)) {
                break;
            }
            let request = match *step {
                OrderStep::Op(at) => {
                    fixed.has_op[at] = true;
                    &*prepared.ops[at].request
                }
                OrderStep::Expire(lease) => &end_of(lease),
            };
            let is_certain = match op.map(|op| op.kind) {
                Some(OpEffect::Read(_)) => continue,
                None | Some(OpEffect::MaybeWrite | OpEffect::Revoke(_)) => {
                    let seen = seen.range(fixed.model.revision() + 1..).next();
                    let step = UnclaimedStep {
                        request,
                        op: op.map(|op| op.source),
                        seen: seen.map_or(Time::MAX, |(_, time)| *time),
                        evidence,
                    };
                    state.ambiguity.add(&step, &candidates, &mut fixed.model)
                }
                Some(_) => ret_of(step).is_some(),
            };
            match op_of(step).and_then(|(at, _)| history.ops.get(at)) {
                Some(op) if op.ret.is_none() && is_certain => {
                    candidates.retain(|other| other.id != op.id)
                }
                Some(op) if op.ret.is_none() => state.assumed.push(Rc::new(op.clone())),
                Some(_) | None => (),
            }
            match (fixed.model.step(request), request) {
                (Ok(_), Request::LeaseGrant(grant)) => {
                    *fixed.grants.entry(grant.id).or_default() += 1
                }
                (Ok(_), Request::Compact(compact)) => {
                    state.compactions.insert(compact.revision);
                    if is_certain {
                        state.known_compaction = compact.revision;
                    }
                }
                (_, _) => (),
            }
            fixed.model.keep();
        }
        fixed
    }

    /// Moves the operations that later segments need into the checkpoint.
    fn carry_ops(&mut self, ops: Vec<Operation>, kinds: &[OpEffect], is_fixed: &[bool]) {
        let state = &mut self.state;
        let mut finished = Vec::new();
        for (at, mut op) in ops.into_iter().enumerate() {
            if self.open.contains(&op.id) {
                continue;
            }
            if is_fixed[at] {
                state.fixed_ops += usize::from(op.ret.is_some());
                state.fixed_until = state.fixed_until.max(op.ret);
                op.request = with_generated_lease(&op.request, &op.outcome).unwrap_or(op.request);
                op.ret = op.ret.or(Some(op.call));
                op.outcome = Outcome::Failed(Failure::default());
            }
            let is_past = op.ret.unwrap_or(op.call) <= self.cut
                && header_revision(&op) <= state.meta.revision;
            if is_past && (is_fixed[at] || kinds[at] == OpEffect::Aside) {
                finished.push(op);
            } else if is_past && op.ret.is_none() && op.call < self.start {
                state.dormant.push(Rc::new(op));
            } else {
                state.ops.push(op);
            }
        }
        state.release(finished, self.survey, self.cut);
    }
}

/// Part of an order that later segments do not change.
struct FixedOrder {
    /// State at its end.
    model: Model,
    /// Whether it contains an operation, by index.
    has_op: Vec<bool>,
    /// Number of grants of each lease id.
    grants: BTreeMap<i64, usize>,
}
