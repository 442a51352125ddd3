//! Searches for a linearization: an order of the operations that explains every response. The
//! search uses only what clients observed. It follows Wing and Gong, with Lowe's rule that an
//! operation is placed only when this becomes necessary.
//!
//! The search processes calls and returns in the order of time, with a set of states that are
//! possible so far. When an operation returns, each state that has not placed it is replaced by all
//! states that result from placing other open operations and then this one. If no state remains, no
//! order exists.
//!
//! Revisions limit the search. Each rule keeps at least one valid order:
//! 1. A revision is one step. If an operation claims it, no other operation can be that step.
//! 2. An unclaimed revision can be filled by an operation with unknown outcome, a revocation, or
//!    the expiry of a lease, if this matches the evidence for the revision.
//! 3. A known operation with a revision is placed before the next step, and one without effect as
//!    soon as it fits. Grants are exempt, because an operation that failed for lack of the lease
//!    may have to come first.
//! 4. Optional steps (the expiry of a lease without keys, a grant with unknown outcome) are placed
//!    only if the response of an open operation depends on them.
//! 5. Of equivalent operations with unknown outcome, only the first is tried.
//! 6. A state is dropped if another state is equal but has used fewer operations with unknown
//!    outcome. Every continuation of the first is also possible from the other.
//! 7. A compaction with unknown outcome is placed only directly before an operation that fails
//!    because of it. No other operation needs it earlier.
//!
//! One order is enough, so the search continues with a few states and sets the others aside. It
//! returns to them only if the first ones lead to a dead end.
//!
//! The number of states remains small, but the tree stores every step, so memory grows with the
//! length of the search.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use super::equivalence::Equivalence;
use super::evidence::{Evidence, EvidenceSources};
use super::prepare::{OpBoundary, OpEffect, PreparedHistory, events_by_time};
use super::witness::Witness;
use super::{CheckOptions, Guarantee, Timeline, TimelineEntry, Violation, Weakness};
use crate::history::*;
use crate::model::{Model, compare_outcome, outcome_matches};

mod advance;
mod backtrack;
mod explore;
mod unresolved;

use backtrack::Backtracker;
use unresolved::UnresolvedOperations;

/// One step of an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OrderStep {
    /// Operation, by index.
    Op(usize),
    /// Expiry of a lease, by id.
    Expire(i64),
}

/// Result of the search.
#[derive(Debug)]
pub struct SearchResult {
    /// Violation if no order exists or the search gave up.
    pub violation: Option<Violation>,
    /// Violation if an order explains all linearizable responses, but none also explains the
    /// serializable reads and the watches.
    pub doubt: Option<Violation>,
    /// Whether the search needed the committed log to determine the outcome of unknown operations.
    pub by_log: bool,
    /// Order of the operations, if one was found.
    pub timeline: Option<Timeline>,
    /// Number of returns up to which an order was found.
    pub prefix: usize,
    /// Ids of the last operations in the longest order.
    pub prefix_tail: Vec<u64>,
    /// Number of steps taken.
    pub steps: u64,
}

/// One possible state after the processed part of the history.
#[derive(Clone, Debug)]
struct SearchState {
    model: Model,
    /// Open operations that the state has placed, in ascending order of index.
    placed: Vec<usize>,
    /// Tree index of the last step of its order.
    tip: usize,
    /// Number of steps since the last stored model of this order.
    steps_since_checkpoint: usize,
}

impl SearchState {
    fn fingerprint(&self) -> u64 {
        state_fingerprint(&self.model, &self.placed)
    }
}

fn state_fingerprint(model: &Model, placed: &[usize]) -> u64 {
    let mut hasher = DefaultHasher::new();
    (model.fingerprint(), placed).hash(&mut hasher);
    hasher.finish()
}

/// Orders of all states, as a tree with shared prefixes. Each entry refers to its predecessor.
#[derive(Debug)]
struct OrderTree(Vec<(usize, OrderStep)>);

/// Predecessor of the first step of every order.
const ORDER_ROOT: usize = usize::MAX;

impl OrderTree {
    fn push(&mut self, before: usize, step: OrderStep) -> usize {
        self.0.push((before, step));
        self.0.len() - 1
    }

    /// Returns the index of the preceding entry.
    fn parent(&self, at: usize) -> usize {
        self.0[at].0
    }

    /// Returns the steps of an order, newest first.
    fn ancestors(&self, last: usize) -> impl Iterator<Item = OrderStep> + '_ {
        let mut at = last;
        std::iter::from_fn(move || {
            let (before, step) = *self.0.get(at)?;
            at = before;
            Some(step)
        })
    }
}

/// Searches for an order that matches all evidence. If none exists, but the linearizable responses
/// alone have one, the order is correct and the check of watches or serializable reads reports the
/// violation.
///
/// If unknown outcomes leave too many orders, the search takes them from the committed log, if
/// there is one. It still has to find the order itself.
pub fn search(
    prepared: &PreparedHistory<'_>,
    log: Option<&Timeline>,
    options: &CheckOptions,
) -> SearchResult {
    let Some(log) = log else {
        return search_by(prepared, None, options);
    };
    let ops = prepared.ops.len() as u64;
    let limited = CheckOptions {
        steps_max: options.steps_max.min(STEPS_BEFORE_LOG + STEPS_PER_OP * ops),
        ..options.clone()
    };
    let found = search_by(prepared, None, &limited);
    match &found.violation {
        Some(violation) if violation.guarantee == Guarantee::Undecided => SearchResult {
            by_log: true,
            ..search_by(prepared, Some(log), options)
        },
        Some(_) | None => found,
    }
}

/// Steps per operation before the search uses the committed log. A search without many wrong
/// assumptions takes three to six.
const STEPS_PER_OP: u64 = 15;
const STEPS_BEFORE_LOG: u64 = 20_000;

fn search_by(
    prepared: &PreparedHistory<'_>,
    log: Option<&Timeline>,
    options: &CheckOptions,
) -> SearchResult {
    let all = search_with(prepared, EvidenceSources::All, log, options);
    let is_refuted = |search: &SearchResult| {
        search
            .violation
            .as_ref()
            .is_some_and(|v| v.guarantee == Guarantee::Linearizable)
    };
    if is_refuted(&all) {
        let answers = search_with(prepared, EvidenceSources::Answers, log, options);
        if answers.violation.is_none() {
            return SearchResult {
                doubt: all.violation,
                ..answers
            };
        }
    }
    all
}

/// Skips visited states, whichever operations with unknown outcome they have used. That keeps the
/// search small but can miss an order, so an exact search of limited length checks each refutation.
fn search_with(
    prepared: &PreparedHistory<'_>,
    sources: EvidenceSources,
    log: Option<&Timeline>,
    options: &CheckOptions,
) -> SearchResult {
    let mut searcher = new_searcher(prepared, sources, log, options);
    let end = searcher.run().err();
    let is_refuted = matches!(end, Some(SearchAbort::Refuted(..)));
    let first = searcher.conclude(end);
    if !is_refuted {
        return first;
    }
    let steps = 2 * first.steps + STEPS_BEFORE_LOG + STEPS_PER_OP * prepared.ops.len() as u64;
    let mut limited = options.clone();
    limited.steps_max = options.steps_max.min(steps);
    searcher = new_searcher(prepared, sources, log, &limited);
    searcher.backtracker.is_exact = true;
    let end = searcher.run().err();
    let is_ordered = end.is_none();
    let exact = searcher.conclude(end);
    match is_ordered || exact.prefix > first.prefix {
        true => exact,
        false => first,
    }
}

/// Searches for an order that matches all evidence. Also returns its steps, including the reads,
/// and the evidence.
pub(crate) fn search_order(
    prepared: &PreparedHistory<'_>,
    options: &CheckOptions,
) -> (SearchResult, Vec<OrderStep>, Evidence) {
    let mut searcher = new_searcher(prepared, EvidenceSources::All, None, options);
    let verdict = searcher.run();
    let tip = searcher.states.last().map_or(ORDER_ROOT, |state| state.tip);
    let mut order: Vec<OrderStep> = searcher.orders.ancestors(tip).collect();
    order.reverse();
    (searcher.conclude(verdict.err()), order, searcher.evidence)
}

fn new_searcher<'p, 'h>(
    prepared: &'p PreparedHistory<'h>,
    sources: EvidenceSources,
    log: Option<&Timeline>,
    options: &'p CheckOptions,
) -> Searcher<'p, 'h> {
    let mut evidence = Evidence::gather(prepared, sources);
    if let Some(log) = log {
        evidence.believe(prepared, log);
    }
    let witness = match sources {
        EvidenceSources::All => Witness::gather(prepared),
        EvidenceSources::Answers => Witness::default(),
    };
    Searcher {
        witness,
        prepared,
        options,
        open: Vec::new(),
        unresolved_ops: UnresolvedOperations::default(),
        equivalent: Equivalence::new(prepared),
        states: vec![SearchState {
            model: Model::new(&prepared.history.meta),
            placed: Vec::new(),
            tip: ORDER_ROOT,
            steps_since_checkpoint: 0,
        }],
        orders: OrderTree(Vec::new()),
        steps: 0,
        at: 0,
        returned: 0,
        backtracker: Backtracker::default(),
        claimed: evidence.claims.keys().copied().collect(),
        evidence,
    }
}

/// Reason why a search ends early.
#[derive(Clone, Debug)]
enum SearchAbort {
    /// This operation cannot be placed. `None` stands for a revision that cannot be explained.
    Refuted(Option<usize>, String),
    /// Too many steps or states.
    LimitExceeded(String),
}

struct Searcher<'p, 'h> {
    prepared: &'p PreparedHistory<'h>,
    options: &'p CheckOptions,
    evidence: Evidence,
    /// Claimed revisions, in ascending order.
    claimed: Vec<i64>,
    witness: Witness<'h>,
    /// Operations that were called, have not returned, and have a place in every order. Operations
    /// with unknown outcome are included only if their revision is known.
    open: Vec<usize>,
    /// Operations with unknown outcome that were called and may have taken effect.
    unresolved_ops: UnresolvedOperations,
    equivalent: Equivalence,
    states: Vec<SearchState>,
    orders: OrderTree,
    steps: u64,
    /// Number of processed calls and returns.
    at: usize,
    returned: usize,
    backtracker: Backtracker,
}

impl Searcher<'_, '_> {
    fn run(&mut self) -> Result<(), SearchAbort> {
        if let Some((_, op_index, text)) = self.evidence.first_contradiction.clone() {
            return Err(SearchAbort::Refuted(Some(op_index), text));
        }
        let ops = self.prepared.ops.iter().enumerate();
        let known = ops.filter(|(op_index, op)| {
            op.kind != OpEffect::Aside && !self.evidence.absent.contains(op_index)
        });
        let sources = known.map(|(op_index, op)| (op_index, op.source));
        let events = events_by_time(sources, self.options);
        loop {
            match self.walk(&events) {
                Err(SearchAbort::Refuted(op_index, text)) => {
                    if let Some(end) = self.backtrack(SearchAbort::Refuted(op_index, text), &events)
                    {
                        return Err(end);
                    }
                }
                outcome @ (Ok(()) | Err(SearchAbort::LimitExceeded(_))) => return outcome,
            }
        }
    }

    /// Processes the rest of the history from the current states.
    fn walk(&mut self, events: &[(Time, OpBoundary, usize)]) -> Result<(), SearchAbort> {
        while let Some((_, moment, op_index)) = events.get(self.at).copied() {
            self.at += 1;
            match moment {
                OpBoundary::Call if self.is_unresolved(op_index) => {
                    let kind = self.prepared.ops[op_index].kind;
                    self.unresolved_ops
                        .push(kind, self.equivalent.class_of(op_index), op_index);
                }
                OpBoundary::Call => self.open.push(op_index),
                OpBoundary::Return => self.on_return(op_index)?,
            }
        }
        self.finish()
    }

    fn is_unresolved(&self, op_index: usize) -> bool {
        let known = self.prepared.ops[op_index].source.ret.is_some();
        !known && !self.evidence.found.contains_key(&op_index)
    }

    fn on_return(&mut self, op_index: usize) -> Result<(), SearchAbort> {
        if self
            .states
            .iter()
            .any(|state| !state.placed.contains(&op_index))
        {
            self.advance(SearchGoal::Place(op_index), self.at - 1)?;
        }
        self.returned += 1;
        self.close(op_index);
        self.defer_excess_states()?;
        self.close_common();
        Ok(())
    }

    /// Closes the operations with unknown outcome that every state has placed.
    fn close_common(&mut self) {
        let Some((first, rest)) = self.states.split_first() else {
            return;
        };
        let unknown = |op_index: &usize| self.prepared.ops[*op_index].source.ret.is_none();
        let is_placed_in_all =
            |op_index: &usize| rest.iter().all(|state| state.placed.contains(op_index));
        let placed = first.placed.iter().copied();
        let common: Vec<usize> = placed
            .filter(|p| unknown(p) && is_placed_in_all(p))
            .collect();
        for op_index in common {
            self.close(op_index);
        }
    }

    fn close(&mut self, op_index: usize) {
        self.open.retain(|open| *open != op_index);
        if self.prepared.ops[op_index].source.ret.is_none() {
            let class = self.equivalent.class_of(op_index);
            self.unresolved_ops
                .remove(self.prepared.ops[op_index].kind, class, op_index);
        }
        for state in &mut self.states {
            state.placed.retain(|placed| *placed != op_index);
        }
    }

    /// Extends the states until they explain the revisions that only watches observed.
    fn finish(&mut self) -> Result<(), SearchAbort> {
        while let Some(lowest) = self.states.iter().map(|state| state.model.revision()).min() {
            if lowest >= self.evidence.last_revision {
                break;
            }
            self.advance(SearchGoal::Revision(lowest + 1), self.at)?;
            self.at += 1;
            self.defer_excess_states()?;
            self.close_common();
        }
        Ok(())
    }

    fn take(&mut self, state: &mut SearchState, step: OrderStep) {
        let answer = match step {
            OrderStep::Op(op_index) => {
                state.placed.push(op_index);
                state.model.step(&self.prepared.ops[op_index].request)
            }
            OrderStep::Expire(lease) => state.model.step(&end_of(lease)),
        };
        assert!(
            answer.is_ok() || matches!(step, OrderStep::Op(_)),
            "the search has validated this expiry"
        );
        state.tip = self.orders.push(state.tip, step);
        state.steps_since_checkpoint += 1;
    }

    fn refute(&self, goal: SearchGoal, blocker: Option<Blocker>) -> SearchAbort {
        let op_index = match goal {
            SearchGoal::Place(op_index) => Some(op_index),
            SearchGoal::Revision(_) => None,
        };
        if let Some(blocker) = blocker {
            return SearchAbort::Refuted(Some(blocker.op_index), blocker.text);
        }
        let state = self.states.last().expect("a search always has a state");
        let revision = state.model.revision();
        let target_revision = match goal {
            SearchGoal::Place(op_index) => self.prepared.ops[op_index].kind.revision(),
            SearchGoal::Revision(revision) => Some(revision),
        };
        let text = match target_revision {
            Some(target_revision) if target_revision < revision => {
                format!("returned revision {target_revision}, but {revision} already existed")
            }
            Some(target_revision) if target_revision > revision + 1 || op_index.is_none() => {
                format!(
                    "no operation explains revision {} (of {target_revision})",
                    revision + 1
                )
            }
            Some(_) | None => {
                let op_index = op_index.expect("revision goals are handled above");
                let op = &self.prepared.ops[op_index];
                let mut model = state.model.clone();
                let answer = model.step(&op.request);
                let verdict = compare_outcome(&model, &op.request, &answer, &op.source.outcome);
                verdict
                    .err()
                    .unwrap_or("cannot be placed in any order".into())
            }
        };
        SearchAbort::Refuted(op_index, text)
    }

    fn conclude(&self, end: Option<SearchAbort>) -> SearchResult {
        let state = self.states.last();
        let mut tip = state.map_or(ORDER_ROOT, |state| state.tip);
        let mut prefix = self.returned;
        if let (Some(_), Some(deepest_dead_end)) = (&end, &self.backtracker.deepest_dead_end) {
            (tip, prefix) = (deepest_dead_end.tip, deepest_dead_end.returned);
        }
        let tail = self.orders.ancestors(tip).filter_map(|step| match step {
            OrderStep::Op(op_index) => Some(self.prepared.ops[op_index].source.id),
            OrderStep::Expire(_) => None,
        });
        let mut prefix_tail: Vec<u64> = tail.take(PREFIX_TAIL).collect();
        prefix_tail.reverse();
        let violation = match end {
            None => None,
            Some(SearchAbort::LimitExceeded(_))
                if self.options.is_weak(Weakness::GivingUpPasses) =>
            {
                None
            }
            Some(end) => Some(self.violation(end)),
        };
        SearchResult {
            timeline: violation.is_none().then(|| self.timeline(tip)),
            violation,
            doubt: None,
            by_log: false,
            prefix,
            prefix_tail,
            steps: self.steps,
        }
    }

    fn violation(&self, end: SearchAbort) -> Violation {
        let (guarantee, op_index, text) = match end {
            SearchAbort::Refuted(op_index, text) => (Guarantee::Linearizable, op_index, text),
            SearchAbort::LimitExceeded(text) => {
                (Guarantee::Undecided, None, format!("gave up: {text}"))
            }
        };
        if let Some(op_index) = op_index {
            return super::prepare::op_violation(guarantee, &self.prepared.ops[op_index], text);
        }
        let last = self
            .prepared
            .ops
            .iter()
            .filter_map(|op| op.source.ret)
            .max();
        Violation {
            guarantee,
            ops: Vec::new(),
            time: last.unwrap_or(0),
            text,
        }
    }

    /// Returns the writes with unknown outcome whose revision is not known.
    fn unresolved(&self) -> Vec<usize> {
        let ops = self.prepared.ops.iter().enumerate();
        let unresolved_ops = ops
            .filter(|(_, op)| op.kind == OpEffect::MaybeWrite)
            .map(|(op_index, _)| op_index);
        unresolved_ops
            .filter(|op_index| !self.evidence.found.contains_key(op_index))
            .collect()
    }

    /// Replays an order and keeps every revision.
    fn timeline(&self, tip: usize) -> Timeline {
        let mut steps: Vec<OrderStep> = self.orders.ancestors(tip).collect();
        steps.reverse();
        let mut model = Model::with_archive(&self.prepared.history.meta);
        let mut entries = Vec::with_capacity(steps.len());
        for step in steps {
            let (op, request) = match step {
                OrderStep::Op(op_index) => {
                    let op = &self.prepared.ops[op_index];
                    if matches!(op.kind, OpEffect::Read(_)) {
                        continue;
                    }
                    (Some(op_index), op.request.clone().into_owned())
                }
                OrderStep::Expire(lease) => (None, end_of(lease)),
            };
            if model.step(&request).is_ok() {
                entries.push(TimelineEntry {
                    op,
                    request,
                    revision: model.revision(),
                    time: None,
                });
            }
        }
        let archive = model.into_archive().expect("the model has an archive");
        Timeline {
            entries,
            archive,
            unresolved: self.unresolved(),
            is_log: false,
        }
    }
}

/// Maximum number of operations in [`SearchResult::prefix_tail`].
const PREFIX_TAIL: usize = 8;

pub(crate) fn end_of(lease: i64) -> Request {
    Request::LeaseRevoke(LeaseRequest { id: lease })
}

/// Next target of the search.
#[derive(Clone, Copy, Debug)]
enum SearchGoal {
    /// The operation is placed.
    Place(usize),
    /// The revision is reached.
    Revision(i64),
}

impl SearchGoal {
    fn is_reached(self, state: &SearchState) -> bool {
        match self {
            SearchGoal::Place(op_index) => state.placed.contains(&op_index),
            SearchGoal::Revision(revision) => state.model.revision() >= revision,
        }
    }
}

/// Operation that blocked the search, with the highest revision reached.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Blocker {
    revision: i64,
    op_index: usize,
    text: String,
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::SearchResult as Search;
