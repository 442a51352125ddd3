//! Stores states that the search may return to after a dead end.
//!
//! These states are rarely needed. Each is stored as the tree index of its last step, and rebuilt
//! by replaying its order from the last stored model.
//!
//! Invariant: the search reports a violation only if no state is set aside and none was discarded.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use super::advance::SearchLimits;
use super::{
    Model, ORDER_ROOT, OpBoundary, OrderStep, SearchAbort, SearchState, Searcher, Time,
    UnresolvedOperations, end_of,
};

/// Maximum number of states that the search continues with.
const ACTIVE_STATES_MAX: usize = 8;
/// Number of steps between two stored models of an order.
const STEPS_PER_STORED_MODEL: usize = 512;
/// Maximum number of stored models. Without a stored model, more steps are replayed.
const STORED_MODELS_MAX: usize = 2_000;
/// Number of dead ends after which the search returns one backtrack point further back.
const DEAD_ENDS_PER_POINT: usize = 4;
/// Maximum number of backtrack points. The oldest is discarded first.
const POINTS_MAX: usize = 2_000;
/// Maximum number of states in `visited`. The set is cleared when it exceeds this size.
const VISITED_STATES_MAX: usize = 2_000_000;

/// States that were set aside, and the progress of the search.
#[derive(Debug, Default)]
pub(super) struct Backtracker {
    points: VecDeque<BacktrackPoint>,
    /// Stored models, by the tree index of the last step.
    checkpoints: BTreeMap<usize, Model>,
    /// Whether states were discarded that will never be tried.
    pub(super) has_discarded_states: bool,
    /// Visited states: position in the history and hash of the state.
    visited: BTreeSet<(usize, u64)>,
    /// Whether states differ if they have different operations with unknown outcome left.
    pub(super) is_exact: bool,
    /// Dead end that got farthest.
    pub(super) deepest_dead_end: Option<DeadEnd>,
    /// Number of dead ends since the search last got farther than before.
    dead_ends: usize,
    /// Search limits for the current states.
    pub(super) bounds: SearchLimits,
}

/// States that were set aside together, with the position of the search.
#[derive(Debug)]
struct BacktrackPoint {
    /// Tree index of the last step, and placed open operations, of each state.
    states: Vec<(usize, Vec<usize>)>,
    open: Vec<usize>,
    at: usize,
    returned: usize,
    bounds: SearchLimits,
}

/// Dead end that got farthest.
#[derive(Debug)]
pub(super) struct DeadEnd {
    /// Number of processed returns.
    pub(super) returned: usize,
    /// Tree index of the last step.
    pub(super) tip: usize,
    end: SearchAbort,
}

impl Searcher<'_, '_> {
    /// Keeps the states that have placed the fewest open operations and sets the others aside.
    pub(super) fn defer_excess_states(&mut self) -> Result<(), SearchAbort> {
        if self.states.len() < 2 && self.backtracker.points.is_empty() {
            return Ok(());
        }
        let at = self.at;
        let backtracker = &mut self.backtracker;
        if backtracker.visited.len() > VISITED_STATES_MAX {
            backtracker.visited.clear();
        }
        let mut left = DefaultHasher::new();
        if backtracker.is_exact {
            self.unresolved_ops.hash(&mut left);
        }
        // A state that was visited before has led to a dead end or is set aside.
        let visited = &mut backtracker.visited;
        self.states
            .retain(|state| visited.insert((at, state.fingerprint() ^ left.finish())));
        if self.states.is_empty() {
            return Err(SearchAbort::Refuted(None, "all states were visited".into()));
        }
        if self.states.len() <= ACTIVE_STATES_MAX {
            return Ok(());
        }
        self.states.sort_by_key(|state| state.placed.len());
        let rest = self.states.split_off(ACTIVE_STATES_MAX);
        for state in &mut self.states {
            self.backtracker.store_checkpoint(state);
        }
        let deferred = rest.into_iter().map(|mut state| {
            self.backtracker.store_checkpoint(&mut state);
            (state.tip, state.placed)
        });
        let deferred = deferred.collect();
        self.push_point(deferred, at, SearchLimits::default());
        Ok(())
    }

    /// Sets the selected states aside as they were before a return, to search for more paths from
    /// them later.
    pub(super) fn defer_for_retry(
        &mut self,
        states: &mut [SearchState],
        matching_states: &[usize],
        at: usize,
        bounds: SearchLimits,
    ) {
        let mut deferred = Vec::new();
        for index in matching_states {
            let state = &mut states[*index];
            self.backtracker.store_checkpoint(state);
            deferred.push((state.tip, state.placed.clone()));
        }
        if !deferred.is_empty() {
            self.push_point(deferred, at, bounds);
        }
    }

    fn push_point(&mut self, states: Vec<(usize, Vec<usize>)>, at: usize, bounds: SearchLimits) {
        self.backtracker.points.push_back(BacktrackPoint {
            states,
            open: self.open.clone(),
            at,
            returned: self.returned,
            bounds,
        });
        if self.backtracker.points.len() > POINTS_MAX {
            self.backtracker.points.pop_front();
            self.backtracker.has_discarded_states = true;
        }
    }

    /// Continues with states that were set aside. Returns the reason for the failure if none are
    /// left.
    pub(super) fn backtrack(
        &mut self,
        end: SearchAbort,
        events: &[(Time, OpBoundary, usize)],
    ) -> Option<SearchAbort> {
        let deepest_dead_end = self.backtracker.deepest_dead_end.as_ref();
        let is_dead_end = !self.states.is_empty();
        self.backtracker.dead_ends += 1;
        if is_dead_end
            && deepest_dead_end
                .is_none_or(|deepest_dead_end| deepest_dead_end.returned <= self.returned)
        {
            if deepest_dead_end
                .is_none_or(|deepest_dead_end| deepest_dead_end.returned < self.returned)
            {
                self.backtracker.dead_ends = 0;
            }
            let tip = self.states.last().map_or(ORDER_ROOT, |state| state.tip);
            self.backtracker.deepest_dead_end = Some(DeadEnd {
                returned: self.returned,
                tip,
                end,
            });
        }
        let Some(mut point) = self.backtracker.take() else {
            if self.backtracker.has_discarded_states {
                return Some(SearchAbort::LimitExceeded(
                    "too many paths to search".into(),
                ));
            }
            let deepest_dead_end = self.backtracker.deepest_dead_end.as_ref();
            return Some(
                deepest_dead_end
                    .expect("backtracking follows a dead end")
                    .end
                    .clone(),
            );
        };
        let rest = point
            .states
            .split_off(point.states.len().min(ACTIVE_STATES_MAX));
        (self.at, self.returned, self.backtracker.bounds) =
            (point.at, point.returned, point.bounds);
        let taken = std::mem::replace(&mut point.states, rest);
        self.open.clone_from(&point.open);
        self.unresolved_ops = self.called_unresolved_operations(events);
        self.states = taken
            .into_iter()
            .map(|(tip, placed)| self.rebuild_state(tip, placed))
            .collect();
        if !point.states.is_empty() {
            self.backtracker.points.push_back(point);
        }
        None
    }

    /// Returns the operations with unknown outcome that were called so far.
    fn called_unresolved_operations(
        &self,
        events: &[(Time, OpBoundary, usize)],
    ) -> UnresolvedOperations {
        let mut unresolved_ops = UnresolvedOperations::default();
        for (_, moment, op_index) in &events[..self.at.min(events.len())] {
            if *moment == OpBoundary::Call && self.is_unresolved(*op_index) {
                let kind = self.prepared.ops[*op_index].kind;
                unresolved_ops.push(kind, self.equivalent.class_of(*op_index), *op_index);
            }
        }
        unresolved_ops
    }

    /// Rebuilds the state at the end of an order.
    fn rebuild_state(&self, tip: usize, mut placed: Vec<usize>) -> SearchState {
        let (mut steps, mut model) = (Vec::new(), None);
        let mut used = BTreeSet::new();
        let mut at = tip;
        for step in self.orders.ancestors(tip) {
            if model.is_none() {
                model = self.backtracker.checkpoints.get(&at).cloned();
            }
            if model.is_none() {
                steps.push(step);
            }
            if let OrderStep::Op(op_index) = step
                && self.is_unresolved(op_index)
            {
                used.insert(op_index);
            }
            at = self.orders.parent(at);
        }
        let mut model = model.unwrap_or_else(|| Model::new(&self.prepared.history.meta));
        let steps_since_checkpoint = steps.len();
        for step in steps.into_iter().rev() {
            let answer = match step {
                OrderStep::Op(op_index) => model.step(&self.prepared.ops[op_index].request),
                OrderStep::Expire(lease) => model.step(&end_of(lease)),
            };
            assert!(
                answer.is_ok() || matches!(step, OrderStep::Op(_)),
                "the step succeeded before"
            );
        }
        model.keep();
        used.extend(placed);
        placed = used.into_iter().collect();
        SearchState {
            model,
            placed,
            tip,
            steps_since_checkpoint,
        }
    }
}

impl Backtracker {
    /// Stores the model of a state if its order has no recent stored model.
    pub(super) fn store_checkpoint(&mut self, state: &mut SearchState) {
        if state.steps_since_checkpoint < STEPS_PER_STORED_MODEL {
            return;
        }
        state.steps_since_checkpoint = 0;
        self.checkpoints.insert(state.tip, state.model.clone());
        if self.checkpoints.len() > STORED_MODELS_MAX {
            self.checkpoints.pop_first();
        }
    }

    /// Removes a backtrack point, usually the latest. The longer the search makes no progress, the
    /// older the backtrack point, because the wrong assumption may have been made earlier.
    fn take(&mut self) -> Option<BacktrackPoint> {
        let last = self.points.len().checked_sub(1)?;
        self.points
            .remove(last.saturating_sub(self.dead_ends / DEAD_ENDS_PER_POINT))
    }
}
