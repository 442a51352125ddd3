//! Extends the states before a return to those after it.
//!
//! The search first tries paths with few assumptions, and spends limited effort on each state. If
//! twenty leases may have expired in any order, the number of paths is practically unlimited. A
//! state that may have more paths is set aside unchanged. The search returns to it with more
//! assumptions and more effort when no other state leads on.

use super::explore::{Explorer, Found};
use super::*;

/// Upper limit of `reach`. It exceeds the number of unknown operations of any history, so a larger
/// value finds nothing more.
const REACH_MAX: usize = 1 << 40;

/// Limits for the search from one state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// Maximum number of assumptions beyond those that the next revisions require.
    pub(super) reach: usize,
    /// Maximum number of steps.
    pub(super) effort: u64,
    /// Number of paths after which the search stops.
    pub(super) ways: usize,
}

/// Initial limits. If all outcomes are known, there is a single short path.
const FIRST: Bounds = Bounds {
    reach: 0,
    effort: 2_000,
    ways: 16,
};

impl Bounds {
    /// Returns limits with more assumptions, for use after all paths within `self` were found.
    fn farther(self) -> Bounds {
        Bounds {
            reach: (2 * self.reach).max(1),
            ..self
        }
    }

    /// Returns limits with more effort and more paths, for use after only some paths within `self`
    /// were found.
    fn longer(self) -> Bounds {
        Bounds {
            effort: self.effort.saturating_mul(4),
            ways: self.ways.saturating_mul(4),
            ..self
        }
    }
}

impl Default for Bounds {
    fn default() -> Bounds {
        FIRST
    }
}

/// Paths that were found from all states.
struct Ways {
    /// Result for each state.
    found: Vec<Found>,
    end: Option<End>,
}

impl Ways {
    /// Returns the indexes of the states whose result satisfies the predicate.
    fn which(&self, is_worth: impl Fn(&Found) -> bool) -> Vec<usize> {
        let found = self.found.iter().enumerate();
        let worth = found.filter(|(_, found)| is_worth(found));
        worth.map(|(place, _)| place).collect()
    }
}

impl Searcher<'_, '_> {
    /// Replaces every state that has not reached the goal by the states that follow from it and
    /// have reached it. If there may be more of them, sets the original state aside, to continue
    /// from `at`.
    pub(super) fn advance(&mut self, goal: Goal, at: usize) -> Result<(), End> {
        let mut states = std::mem::take(&mut self.states);
        let mut bounds = std::mem::take(&mut self.aside.bounds);
        let mut ways = loop {
            let ways = self.look(&mut states, goal, bounds);
            let is_none = ways.found.iter().all(|found| found.paths.is_empty());
            let is_cut_short = ways.found.iter().any(|found| found.is_cut_short);
            let is_bounded = ways.found.iter().any(|found| found.is_bounded);
            let is_over = !is_none || is_cut_short || !is_bounded;
            if ways.end.is_some() || is_over || bounds.reach > REACH_MAX {
                break ways;
            }
            bounds = bounds.farther();
        };
        if let Some(end) = ways.end {
            self.states = states;
            return Err(end);
        }
        let bounded = ways.which(|found| found.is_bounded && !found.is_cut_short);
        self.set_aside_for_retry(&mut states, &bounded, at, bounds.farther());
        let cut_short = ways.which(|found| found.is_cut_short);
        self.set_aside_for_retry(&mut states, &cut_short, at, bounds.longer());
        if ways.found.iter().all(|found| found.paths.is_empty()) {
            if !cut_short.is_empty() {
                return Err(End::Refuted(None, "no path was found yet".into()));
            }
            let why = ways.found.iter_mut().filter_map(|found| found.why.take());
            let why = why.max();
            self.states = states;
            return Err(self.refute(goal, why));
        }
        let mut seen = BTreeSet::new();
        for (state, found) in states.into_iter().zip(ways.found) {
            self.follow(state, found.paths, &mut seen);
        }
        self.drop_dominated();
        Ok(())
    }

    fn look(&mut self, states: &mut [State], goal: Goal, bounds: Bounds) -> Ways {
        let mut ways = Ways {
            found: Vec::new(),
            end: None,
        };
        for state in states {
            if goal.is_reached(state) {
                ways.found.push(Found {
                    paths: vec![Vec::new()],
                    ..Found::default()
                });
                continue;
            }
            let mut explorer = Explorer::new(self, state, goal, bounds);
            let outcome = explorer.run();
            let steps = explorer.steps;
            ways.found.push(explorer.into_found());
            self.steps += steps;
            if let Err(end) = outcome {
                ways.end = Some(end);
                break;
            }
        }
        ways
    }

    /// Applies all paths to a state. The last path reuses the state instead of a clone.
    fn follow(&mut self, state: State, paths: Vec<Vec<Move>>, seen: &mut BTreeSet<u64>) {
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
            if seen.insert(after.print()) {
                self.states.push(after);
            }
        }
    }

    /// Drops states that equal another state but have placed more operations with unknown outcome.
    fn drop_dominated(&mut self) {
        if self.states.len() < 2 {
            return;
        }
        let mut groups: BTreeMap<u64, Vec<State>> = BTreeMap::new();
        let states = std::mem::take(&mut self.states);
        let is_unresolved = |place: &usize| self.is_unresolved(*place);
        for state in states {
            let (used, fixed): (Vec<usize>, Vec<usize>) =
                state.placed.iter().copied().partition(is_unresolved);
            let group = groups
                .entry(state_fingerprint(&state.model, &fixed))
                .or_default();
            let is_within = |one: &[usize], other: &[usize]| {
                one.iter().all(|place| other.binary_search(place).is_ok())
            };
            let used_by = |other: &State| -> Vec<usize> {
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
