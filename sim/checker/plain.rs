//! Searches for an order without guidance, by trying every open operation everywhere. This search
//! shares only the model with the guided one, so an error in either shows as a difference. It runs
//! only for short histories, because the number of orders grows with every unknown outcome.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use serde::Serialize;

use super::prepare::{Op, OpEffect, PreparedHistory, op_violation};
use super::{CheckOptions, Guarantee, Violation};
use crate::history::*;
use crate::model::{Model, outcome_matches};

/// Number of steps after which this search gives up.
const STEPS_MAX: u64 = 1_000_000;

/// Result of the search without guidance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The search did not run.
    #[default]
    NotRun,
    /// An order exists.
    Ordered,
    /// No order exists.
    Refuted,
    /// The search gave up. The guided search has to decide alone.
    GaveUp,
}

/// Searches for an order. Returns a violation if none exists.
pub fn search(
    prepared: &PreparedHistory<'_>,
    options: &CheckOptions,
) -> (Verdict, Option<Violation>) {
    let ops: Vec<&Op<'_>> = prepared
        .ops
        .iter()
        .filter(|op| op.kind != OpEffect::Aside)
        .collect();
    let mut search = PlainSearch {
        model: Model::new(&prepared.history.meta),
        unplaced: (0..ops.len()).collect(),
        ops,
        visited: BTreeSet::new(),
        steps_left: STEPS_MAX.min(options.steps_max),
        deepest_dead_end: None,
    };
    let rank = |op: &Op<'_>| (op.source.ret.is_none(), op.source.ret);
    search.unplaced.sort_by_key(|at| rank(search.ops[*at]));
    match search.place_all() {
        Some(true) => (Verdict::Ordered, None),
        Some(false) => {
            let at = search.deepest_dead_end.map_or(0, |(_, at)| at);
            let text = "cannot be placed in any order".into();
            let violation = op_violation(Guarantee::Linearizable, search.ops[at], text);
            (Verdict::Refuted, Some(violation))
        }
        None => (Verdict::GaveUp, None),
    }
}

struct PlainSearch<'p, 'h> {
    ops: Vec<&'p Op<'h>>,
    model: Model,
    /// Operations that are not placed, in the order of their returns.
    unplaced: Vec<usize>,
    visited: BTreeSet<u64>,
    steps_left: u64,
    /// Lowest number of known operations left, with the operation that had to be placed next at
    /// that point.
    deepest_dead_end: Option<(usize, usize)>,
}

impl PlainSearch<'_, '_> {
    /// Returns true if all remaining known operations can be placed, or `None` if the search gave
    /// up.
    fn place_all(&mut self) -> Option<bool> {
        let known = self
            .unplaced
            .iter()
            .filter(|at| self.ops[**at].source.ret.is_some())
            .count();
        if known == 0 {
            return Some(true);
        }
        let mut hasher = DefaultHasher::new();
        (self.model.fingerprint(), &self.unplaced).hash(&mut hasher);
        if !self.visited.insert(hasher.finish()) {
            return Some(false);
        }
        let first = self.unplaced[0];
        if self
            .deepest_dead_end
            .is_none_or(|(fewest, _)| known < fewest)
        {
            self.deepest_dead_end = Some((known, first));
        }
        // An operation that was called after the first return cannot come first.
        let due = self.ops[first]
            .source
            .ret
            .expect("known operations come first");
        for index in 0..self.unplaced.len() {
            let op = self.ops[self.unplaced[index]];
            if op.source.call > due {
                continue;
            }
            let savepoint = self.model.savepoint();
            let answer = self.model.step(&op.request);
            let refused = answer.is_err() && op.source.outcome == Outcome::Unknown;
            if !refused && outcome_matches(&self.model, &op.request, &answer, &op.source.outcome) {
                let at = self.unplaced.remove(index);
                let found = self.place_all();
                self.unplaced.insert(index, at);
                if found != Some(false) {
                    return found;
                }
            }
            self.model.take_back(savepoint);
            self.steps_left = self.steps_left.checked_sub(1)?;
        }
        self.try_expiries()
    }

    /// Tries the expiry of each lease, which is possible at any time.
    fn try_expiries(&mut self) -> Option<bool> {
        let leases: Vec<i64> = self.model.leases().keys().copied().collect();
        for id in leases {
            let savepoint = self.model.savepoint();
            let answer = self.model.step(&Request::LeaseRevoke(LeaseRequest { id }));
            assert!(answer.is_ok(), "the lease exists");
            let found = self.place_all();
            if found != Some(false) {
                return found;
            }
            self.model.take_back(savepoint);
            self.steps_left = self.steps_left.checked_sub(1)?;
        }
        Some(false)
    }
}
