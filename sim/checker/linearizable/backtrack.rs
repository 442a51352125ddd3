//! Stores states that the search may return to after a dead end.
//!
//! These states are rarely needed. Each is stored as the tape index of its last step, and rebuilt
//! by replaying its order from the last stored model.
//!
//! Invariant: the search reports a violation only if no state is set aside and none was discarded.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::advance::Bounds;
use super::{
    End, Model, Moment, Move, Searcher, State, TAPE_START, Time, UnresolvedOperations, end_of,
};

/// Maximum number of states that the search continues with.
const KEPT: usize = 8;
/// Number of steps between two stored models of an order.
const STEPS_PER_STORED_MODEL: usize = 512;
/// Maximum number of stored models. Without a stored model, more steps are replayed.
const STORED_MODELS_MAX: usize = 2_000;
/// Number of dead ends after which the search returns one heap further back.
const DEAD_ENDS_PER_HEAP: usize = 4;
/// Maximum number of heaps. The oldest is discarded first.
const HEAPS_MAX: usize = 2_000;
/// Maximum number of states in `been`. The set is cleared when it exceeds this size.
const VISITED_STATES_MAX: usize = 2_000_000;

/// States that were set aside, and the progress of the search.
#[derive(Debug, Default)]
pub(super) struct Aside {
    heaps: VecDeque<Heap>,
    /// Stored models, by the tape index of the last step.
    whole: BTreeMap<usize, Model>,
    /// Whether states were discarded that will never be tried.
    pub(super) has_discarded_states: bool,
    /// Visited states: position in the history and hash of the state.
    been: BTreeSet<(usize, u64)>,
    /// Dead end that got farthest.
    pub(super) farthest: Option<Farthest>,
    /// Number of dead ends since the search last got farther than before.
    dead_ends: usize,
    /// Search limits for the current states.
    pub(super) bounds: Bounds,
}

/// States that were set aside together, with the position of the search.
#[derive(Debug)]
struct Heap {
    /// Tape index of the last step, and placed open operations, of each state.
    states: Vec<(usize, Vec<usize>)>,
    open: Vec<usize>,
    at: usize,
    returned: usize,
    bounds: Bounds,
}

/// Dead end that got farthest.
#[derive(Debug)]
pub(super) struct Farthest {
    /// Number of processed returns.
    pub(super) returned: usize,
    /// Tape index of the last step.
    pub(super) tape: usize,
    end: End,
}

impl Searcher<'_, '_> {
    /// Keeps the states that have placed the fewest open operations and sets the others aside.
    pub(super) fn set_aside(&mut self) -> Result<(), End> {
        if self.states.len() < 2 && self.aside.heaps.is_empty() {
            return Ok(());
        }
        let at = self.at;
        let aside = &mut self.aside;
        if aside.been.len() > VISITED_STATES_MAX {
            aside.been.clear();
        }
        // A state that was visited before has led to a dead end or is set aside.
        self.states
            .retain(|state| aside.been.insert((at, state.print())));
        if self.states.is_empty() {
            return Err(End::Refuted(None, "all states were visited".into()));
        }
        if self.states.len() <= KEPT {
            return Ok(());
        }
        self.states.sort_by_key(|state| state.placed.len());
        let rest = self.states.split_off(KEPT);
        for state in &mut self.states {
            self.aside.keep_whole(state);
        }
        let lean = rest.into_iter().map(|mut state| {
            self.aside.keep_whole(&mut state);
            (state.tape, state.placed)
        });
        let lean = lean.collect();
        self.set_heap_aside(lean, at, Bounds::default());
        Ok(())
    }

    /// Sets the selected states aside as they were before a return, to search for more paths from
    /// them later.
    pub(super) fn set_aside_for_retry(
        &mut self,
        states: &mut [State],
        which: &[usize],
        at: usize,
        bounds: Bounds,
    ) {
        let mut lean = Vec::new();
        for index in which {
            let state = &mut states[*index];
            self.aside.keep_whole(state);
            lean.push((state.tape, state.placed.clone()));
        }
        if !lean.is_empty() {
            self.set_heap_aside(lean, at, bounds);
        }
    }

    fn set_heap_aside(&mut self, states: Vec<(usize, Vec<usize>)>, at: usize, bounds: Bounds) {
        self.aside.heaps.push_back(Heap {
            states,
            open: self.open.clone(),
            at,
            returned: self.returned,
            bounds,
        });
        if self.aside.heaps.len() > HEAPS_MAX {
            self.aside.heaps.pop_front();
            self.aside.has_discarded_states = true;
        }
    }

    /// Continues with states that were set aside. Returns the reason for the failure if none are
    /// left.
    pub(super) fn backtrack(&mut self, end: End, events: &[(Time, Moment, usize)]) -> Option<End> {
        let farthest = self.aside.farthest.as_ref();
        let is_dead_end = !self.states.is_empty();
        self.aside.dead_ends += 1;
        if is_dead_end && farthest.is_none_or(|farthest| farthest.returned <= self.returned) {
            if farthest.is_none_or(|farthest| farthest.returned < self.returned) {
                self.aside.dead_ends = 0;
            }
            let tape = self.states.last().map_or(TAPE_START, |state| state.tape);
            self.aside.farthest = Some(Farthest {
                returned: self.returned,
                tape,
                end,
            });
        }
        let Some(mut heap) = self.aside.take() else {
            if self.aside.has_discarded_states {
                return Some(End::GaveUp("too many paths to search".into()));
            }
            let farthest = self.aside.farthest.as_ref();
            return Some(
                farthest
                    .expect("backtracking follows a dead end")
                    .end
                    .clone(),
            );
        };
        let rest = heap.states.split_off(heap.states.len().min(KEPT));
        (self.at, self.returned, self.aside.bounds) = (heap.at, heap.returned, heap.bounds);
        let taken = std::mem::replace(&mut heap.states, rest);
        self.open.clone_from(&heap.open);
        self.maybes = self.called_unresolved_operations(events);
        self.states = taken
            .into_iter()
            .map(|(tape, placed)| self.rebuild_state(tape, placed))
            .collect();
        if !heap.states.is_empty() {
            self.aside.heaps.push_back(heap);
        }
        None
    }

    /// Returns the operations with unknown outcome that were called so far.
    fn called_unresolved_operations(
        &self,
        events: &[(Time, Moment, usize)],
    ) -> UnresolvedOperations {
        let mut maybes = UnresolvedOperations::default();
        for (_, moment, place) in &events[..self.at.min(events.len())] {
            if *moment == Moment::Call && self.is_unresolved(*place) {
                let kind = self.prepared.ops[*place].kind;
                maybes.push(kind, self.equivalent.class_of(*place), *place);
            }
        }
        maybes
    }

    /// Rebuilds the state at the end of an order.
    fn rebuild_state(&self, tape: usize, mut placed: Vec<usize>) -> State {
        let (mut steps, mut model) = (Vec::new(), None);
        let mut used = BTreeSet::new();
        let mut at = tape;
        for step in self.tape.back_from(tape) {
            if model.is_none() {
                model = self.aside.whole.get(&at).cloned();
            }
            if model.is_none() {
                steps.push(step);
            }
            if let Move::Op(place) = step
                && self.is_unresolved(place)
            {
                used.insert(place);
            }
            at = self.tape.before(at);
        }
        let mut model = model.unwrap_or_else(|| Model::new(&self.prepared.history.meta));
        let since = steps.len();
        for step in steps.into_iter().rev() {
            let answer = match step {
                Move::Op(place) => model.step(&self.prepared.ops[place].request),
                Move::Expire(lease) => model.step(&end_of(lease)),
            };
            assert!(
                answer.is_ok() || matches!(step, Move::Op(_)),
                "the step succeeded before"
            );
        }
        model.keep();
        used.extend(placed);
        placed = used.into_iter().collect();
        State {
            model,
            placed,
            tape,
            since,
        }
    }
}

impl Aside {
    /// Stores the model of a state if its order has no recent stored model.
    pub(super) fn keep_whole(&mut self, state: &mut State) {
        if state.since < STEPS_PER_STORED_MODEL {
            return;
        }
        state.since = 0;
        self.whole.insert(state.tape, state.model.clone());
        if self.whole.len() > STORED_MODELS_MAX {
            self.whole.pop_first();
        }
    }

    /// Removes a heap, usually the latest. The longer the search makes no progress, the older the
    /// heap, because the wrong assumption may have been made earlier.
    fn take(&mut self) -> Option<Heap> {
        let last = self.heaps.len().checked_sub(1)?;
        self.heaps
            .remove(last.saturating_sub(self.dead_ends / DEAD_ENDS_PER_HEAP))
    }
}
