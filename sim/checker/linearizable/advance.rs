//! Extends the states before a return to those after it.
//!
//! The search first tries paths with few assumptions, and spends limited effort on each state. If
//! twenty leases may have expired in any order, the number of paths is practically unlimited. A
//! state that may have more paths is set aside unchanged. The search returns to it with more
//! assumptions and more effort when no other state leads on.

use super::explore::{Exploration, Explorer};
use super::*;

/// Upper limit of `extra_assumptions`. It exceeds the number of unknown operations of any history,
/// so a larger value finds nothing more.
const EXTRA_ASSUMPTIONS_MAX: usize = 1 << 40;

/// Limits for the search from one state.
#[derive(Clone, Copy, Debug)]
pub(super) struct SearchLimits {
    /// Maximum number of assumptions beyond those that the next revisions require.
    pub(super) extra_assumptions: usize,
    /// Maximum number of steps.
    pub(super) steps_max: u64,
    /// Number of paths after which the search stops.
    pub(super) paths_max: usize,
}

/// Initial limits. If all outcomes are known, there is a single short path.
const INITIAL_LIMITS: SearchLimits = SearchLimits {
    extra_assumptions: 0,
    steps_max: 2_000,
    paths_max: 16,
};

impl SearchLimits {
    /// Returns limits with more assumptions, for use after all paths within `self` were found.
    fn with_more_assumptions(self) -> SearchLimits {
        SearchLimits {
            extra_assumptions: (2 * self.extra_assumptions).max(1),
            ..self
        }
    }

    /// Returns limits with more effort and more paths, for use after only some paths within `self`
    /// were found.
    fn with_more_effort(self) -> SearchLimits {
        SearchLimits {
            steps_max: self.steps_max.saturating_mul(4),
            paths_max: self.paths_max.saturating_mul(4),
            ..self
        }
    }
}

impl Default for SearchLimits {
    fn default() -> SearchLimits {
        INITIAL_LIMITS
    }
}

/// Paths that were found from all states.
struct FoundPaths {
    /// Result for each state.
    found: Vec<Exploration>,
    end: Option<SearchAbort>,
}

impl FoundPaths {
    /// Returns the indexes of the states whose result satisfies the predicate.
    fn matching_states(&self, predicate: impl Fn(&Exploration) -> bool) -> Vec<usize> {
        let found = self.found.iter().enumerate();
        let matching = found.filter(|(_, found)| predicate(found));
        matching.map(|(state_index, _)| state_index).collect()
    }
}

impl Searcher<'_, '_> {
    /// Replaces every state that has not reached the goal by the states that follow from it and
    /// have reached it. If there may be more of them, sets the original state aside, to continue
    /// from `at`.
    pub(super) fn advance(&mut self, goal: SearchGoal, at: usize) -> Result<(), SearchAbort> {
        let mut states = std::mem::take(&mut self.states);
        let mut bounds = std::mem::take(&mut self.backtracker.bounds);
        let mut results = loop {
            let results = self.explore_state(&mut states, goal, bounds);
            let is_none = results.found.iter().all(|found| found.paths.is_empty());
            let is_truncated = results.found.iter().any(|found| found.is_truncated);
            let is_bounded = results.found.iter().any(|found| found.is_bounded);
            let is_finished = !is_none || is_truncated || !is_bounded;
            if results.end.is_some()
                || is_finished
                || bounds.extra_assumptions > EXTRA_ASSUMPTIONS_MAX
            {
                break results;
            }
            bounds = bounds.with_more_assumptions();
        };
        if let Some(end) = results.end {
            self.states = states;
            return Err(end);
        }
        let bounded = results.matching_states(|found| found.is_bounded && !found.is_truncated);
        self.defer_for_retry(&mut states, &bounded, at, bounds.with_more_assumptions());
        let truncated = results.matching_states(|found| found.is_truncated);
        self.defer_for_retry(&mut states, &truncated, at, bounds.with_more_effort());
        if results.found.iter().all(|found| found.paths.is_empty()) {
            if !truncated.is_empty() {
                return Err(SearchAbort::Refuted(None, "no path was found yet".into()));
            }
            let blocker = results
                .found
                .iter_mut()
                .filter_map(|found| found.blocker.take());
            let blocker = blocker.max();
            self.states = states;
            return Err(self.refute(goal, blocker));
        }
        let mut seen = BTreeSet::new();
        for (state, found) in states.into_iter().zip(results.found) {
            self.follow(state, found.paths, &mut seen);
        }
        self.drop_dominated();
        Ok(())
    }

    fn explore_state(
        &mut self,
        states: &mut [SearchState],
        goal: SearchGoal,
        bounds: SearchLimits,
    ) -> FoundPaths {
        let mut results = FoundPaths {
            found: Vec::new(),
            end: None,
        };
        for state in states {
            if goal.is_reached(state) {
                results.found.push(Exploration {
                    paths: vec![Vec::new()],
                    ..Exploration::default()
                });
                continue;
            }
            let mut explorer = Explorer::new(self, state, goal, bounds);
            let outcome = explorer.run();
            let steps = explorer.steps;
            results.found.push(explorer.into_found());
            self.steps += steps;
            if let Err(end) = outcome {
                results.end = Some(end);
                break;
            }
        }
        results
    }

    /// Applies all paths to a state. The last path reuses the state instead of a clone.
    fn follow(&mut self, state: SearchState, paths: Vec<Vec<OrderStep>>, seen: &mut BTreeSet<u64>) {
        let mut rest = paths.len();
        let mut state = Some(state);
        for path in paths {
            rest -= 1;
            let taken = if rest == 0 {
                state.take()
            } else {
                state.clone()
            };
            let mut after = taken.expect("only the last path takes the state");
            for step in path {
                self.take(&mut after, step);
            }
            after.placed.sort_unstable();
            after.model.keep();
            if seen.insert(after.fingerprint()) {
                self.states.push(after);
            }
        }
    }

    /// Drops states that equal another state but have placed more operations with unknown outcome.
    fn drop_dominated(&mut self) {
        if self.states.len() < 2 {
            return;
        }
        let mut groups: BTreeMap<u64, Vec<SearchState>> = BTreeMap::new();
        let states = std::mem::take(&mut self.states);
        let is_unresolved = |op_index: &usize| self.is_unresolved(*op_index);
        for state in states {
            let (used, fixed): (Vec<usize>, Vec<usize>) =
                state.placed.iter().copied().partition(is_unresolved);
            let group = groups
                .entry(state_fingerprint(&state.model, &fixed))
                .or_default();
            let is_within = |one: &[usize], other: &[usize]| {
                one.iter()
                    .all(|op_index| other.binary_search(op_index).is_ok())
            };
            let used_by = |other: &SearchState| -> Vec<usize> {
                other.placed.iter().copied().filter(is_unresolved).collect()
            };
            if group.iter().any(|other| is_within(&used_by(other), &used)) {
                continue;
            }
            group.retain(|other| !is_within(&used, &used_by(other)));
            group.push(state);
        }
        self.states = groups.into_values().flatten().collect();
    }
}
