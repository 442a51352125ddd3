//! Chooses plans by coverage, so that faults hit members in situations that they have rarely hit.
//!
//! A *case* is a situation of a member together with a fault that hits it there. Runs report the
//! situations that they reached and the cases that they covered. The next plans get faults that are
//! triggered by the situations of the least covered cases. Half of the plans are those of new seeds.
//! The others continue a plan that reached a rare situation, which a deterministic run reaches
//! again.
//!
//! Invariant: the plans depend only on the first seed and on the reports, in the order of their
//! plans.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use fated_core::kernel::Entropy;

use crate::plan::{
    Plan, draw,
    faults::{Fault, FaultKind},
    triggers::{MemberFault, MemberState, Situation, Trigger},
};

/// Number of triggered faults that one plan gets.
const TRIGGERS_PER_PLAN: usize = 24;
/// Number of faults from which on a plan is not continued.
const FAULTS_MAX: usize = 400;

/// A situation and the fault that hits a member in it.
pub type Case = (Situation, MemberFault);

/// States that the members of one run reached during its fault phase.
#[derive(Clone, Default, Debug)]
pub struct Coverage {
    /// Time of the first turn that ended in each state, in milliseconds of the fault phase.
    pub states: BTreeMap<MemberState, u64>,
    /// States in which a fault hit a member.
    pub hits: BTreeSet<(MemberState, MemberFault)>,
}

impl Coverage {
    /// Returns the first time of each situation.
    fn situations(&self) -> BTreeMap<Situation, u64> {
        let mut situations = BTreeMap::new();
        for (state, at_ms) in &self.states {
            for situation in state.situations() {
                let first = situations.entry(situation).or_insert(*at_ms);
                *first = (*first).min(*at_ms);
            }
        }
        situations
    }

    fn cases(&self) -> BTreeSet<Case> {
        let hits = self.hits.iter();
        hits.flat_map(|(state, fault)| state.situations().map(|situation| (situation, *fault)))
            .collect()
    }
}

/// Returns a plan for each kind of fault that equals `plan` up to a step, and then hits the member
/// of that step. Returns none if the checks of the plan rely on the absence of faults.
pub fn branches(plan: &Plan, step: u64) -> Vec<Plan> {
    let entropy = &mut Entropy::from_seed(plan.seed ^ step).fork("branches");
    let branch = |fault| {
        let (mut plan, trigger) = (plan.clone(), Trigger::Step(step));
        // At the end of the list, it changes the number of no other fault.
        plan.faults.push(Fault {
            at_ms: 0,
            for_ms: draw::log_uniform(10, 3_000, entropy),
            kind: FaultKind::Triggered { trigger, fault },
        });
        plan
    };
    let faults = MemberFault::ALL.into_iter();
    faults
        .filter(|_| !plan.is_undisturbed())
        .map(branch)
        .collect()
}

/// Plan that can be continued, with the first time of each situation in its run.
#[derive(Debug)]
struct Parent {
    plan: Plan,
    situations: BTreeMap<Situation, u64>,
}

/// Coverage of all runs so far.
#[derive(Debug)]
pub struct Search {
    entropy: Entropy,
    next_seed: u64,
    /// Number of runs that covered each case.
    covered: BTreeMap<Case, u64>,
    /// Number of continued plans that got a trigger for each case.
    attempts: BTreeMap<Case, u64>,
    /// Number of runs that reached each situation, and the last of them that can be continued.
    reached: BTreeMap<Situation, (u64, Option<Arc<Parent>>)>,
}

impl Search {
    /// Starts a search whose new plans are those of the seeds from `first_seed` on.
    pub fn new(first_seed: u64) -> Self {
        Self {
            entropy: Entropy::from_seed(first_seed).fork("search"),
            next_seed: first_seed,
            covered: BTreeMap::new(),
            attempts: BTreeMap::new(),
            reached: BTreeMap::new(),
        }
    }

    /// Returns the number of situations that any run has reached.
    pub fn situations(&self) -> usize {
        self.reached.len()
    }

    /// Returns the number of cases that any run has covered.
    pub fn cases(&self) -> usize {
        self.covered.len()
    }

    /// Adds the coverage of a run.
    pub fn record(&mut self, plan: Plan, coverage: &Coverage) {
        for case in coverage.cases() {
            *self.covered.entry(case).or_default() += 1;
        }
        let may_continue = !plan.is_undisturbed() && plan.faults.len() < FAULTS_MAX;
        let situations = coverage.situations();
        let parent = Arc::new(Parent { plan, situations });
        for situation in parent.situations.keys() {
            let (runs, last) = self.reached.entry(*situation).or_default();
            *runs += 1;
            if may_continue {
                *last = Some(parent.clone());
            }
        }
    }

    /// Returns the unchanged plan of the next seed.
    pub fn next_plain_plan(&mut self) -> Plan {
        let seed = self.next_seed;
        self.next_seed = seed.wrapping_add(1);
        Plan::draw(seed)
    }

    /// Returns a plan that is likely to cover new cases.
    pub fn next_plan(&mut self) -> Plan {
        let cases = self.cases_by_need();
        let parent_of = |case: &Case| Some((*case, self.reached[&case.0].1.clone()?));
        let target = cases.iter().find_map(parent_of);
        let mut plan = match target.filter(|_| self.entropy.one_in(2)) {
            Some((case, parent)) => self.continue_plan(case, &parent, &cases),
            None => self.extend_new_plan(&cases),
        };
        plan.faults.sort_by_key(|fault| fault.at_ms);
        plan
    }

    /// Returns the cases of all reached situations, the least covered and least tried first.
    fn cases_by_need(&mut self) -> Vec<Case> {
        let mut cases = Vec::new();
        for situation in self.reached.keys() {
            for case in MemberFault::ALL.map(|fault| (*situation, fault)) {
                let count = |counts: &BTreeMap<Case, u64>| counts.get(&case).copied().unwrap_or(0);
                let tries = 4 * count(&self.covered) + count(&self.attempts);
                cases.push((tries, self.entropy.next_u64(), case));
            }
        }
        cases.sort_unstable();
        cases.into_iter().map(|(.., case)| case).collect()
    }

    /// Returns a plan that equals its parent until the situation of `target` occurs.
    fn continue_plan(&mut self, target: Case, parent: &Parent, cases: &[Case]) -> Plan {
        let mut plan = parent.plan.clone();
        let target_ms = parent.situations[&target.0];
        self.add_trigger(&mut plan, target, target_ms.saturating_sub(1));
        *self.attempts.entry(target).or_default() += 1;
        let is_likely = |case: &&Case| **case != target && parent.situations.contains_key(&case.0);
        for case in cases.iter().filter(is_likely).take(TRIGGERS_PER_PLAN - 1) {
            let at_ms = self
                .entropy
                .between(target_ms, plan.faults_ms.max(target_ms));
            self.add_trigger(&mut plan, *case, at_ms + 1);
        }
        plan
    }

    fn extend_new_plan(&mut self, cases: &[Case]) -> Plan {
        let mut plan = self.next_plain_plan();
        if plan.is_undisturbed() {
            return plan;
        }
        // A trigger costs nothing unless it fires, and most rare situations do not occur.
        for case in cases.iter().take(4 * TRIGGERS_PER_PLAN) {
            let at_ms = self.entropy.below(plan.faults_ms / 2);
            self.add_trigger(&mut plan, *case, at_ms);
        }
        plan
    }

    fn add_trigger(&mut self, plan: &mut Plan, (situation, fault): Case, at_ms: u64) {
        let trigger = Trigger::Situation(situation);
        plan.faults.push(Fault {
            at_ms,
            for_ms: draw::log_uniform(10, 3_000, &mut self.entropy),
            kind: FaultKind::Triggered { trigger, fault },
        });
    }
}

#[cfg(test)]
mod tests {
    use super::{Coverage, Search};
    use crate::plan::{
        Plan,
        faults::FaultKind,
        triggers::{Activity, MemberFault, MemberRole, MemberState},
    };

    /// Goal: a continued plan aims at the one case that is not covered, just before its situation.
    #[test]
    fn a_plan_is_continued_at_the_uncovered_case() {
        let state = MemberState {
            role: MemberRole::Learner,
            activities: Activity::Compacts.bit(),
        };
        let mut coverage = Coverage::default();
        coverage.states.insert(state, 1234);
        let covered = MemberFault::ALL
            .into_iter()
            .filter(|fault| *fault != MemberFault::Pause);
        coverage.hits.extend(covered.map(|fault| (state, fault)));
        let mut parent = (1..)
            .map(Plan::draw)
            .find(|plan| !plan.is_undisturbed())
            .unwrap();
        parent.faults.clear();
        let mut search = Search::new(1000);
        search.record(parent.clone(), &coverage);
        assert_eq!((search.situations(), search.cases()), (1, 6));

        let mut plans = std::iter::repeat_with(|| search.next_plan()).take(20);
        let continued = plans.find(|plan| plan.seed == parent.seed).unwrap();
        let first = &continued.faults[0];
        assert_eq!(first.at_ms, 1233);
        let pause = MemberFault::Pause;
        assert!(matches!(first.kind, FaultKind::Triggered { fault, .. } if fault == pause));
    }
}
