//! Shrinks a plan to the parts that are needed to break the same guarantee, by delta debugging.
//!
//! The passes remove, in this order: everything after the failure and long before it; whole clients
//! and kinds of faults and steps; halves, quarters and finally single faults, steps, watchers and
//! membership changes. Then they simplify the environment: network faults, clock skew, slow disks,
//! small limits, members and pauses. The passes repeat until nothing more can be removed. Crashes
//! at a given time are replaced by crashes at an exact point if this saves steps.
//!
//! A shorter plan draws different latencies, so a bug that depends on chance may no longer occur.
//! Each candidate therefore runs with several seeds before it is rejected. For the same reason,
//! large parts are removed first: in a simple plan single steps are tested quickly, and chance
//! matters less.
//!
//! Invariants:
//! - A candidate is kept only if it breaks the same guarantee as the original plan. The current
//!   plan therefore always breaks it.
//! - The candidates and their order depend only on the plan and the results. If several candidates
//!   that run concurrently break, the first is kept. The result therefore does not depend on the
//!   number of threads.

use crate::plan::Plan;

mod cuts;
mod simplify;
#[cfg(test)]
mod tests;

/// Failure of a candidate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlanFailure {
    /// Identifier of the broken guarantee. Only failures with the same identifier count as equal.
    pub what: String,
    /// Time of the failure in milliseconds after the cluster began to serve, if it occurred during
    /// the fault phase.
    pub at_ms: Option<u64>,
    /// Number of requests that each client of the plan had sent by then.
    pub sent: Vec<usize>,
}

/// Size of a plan.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PlanSize {
    /// Number of faults and membership changes.
    pub faults: usize,
    /// Number of client steps.
    pub operations: usize,
    /// Number of clients with at least one step.
    pub clients: usize,
    /// Number of watchers.
    pub watchers: usize,
    /// Number of initial members.
    pub members: usize,
}

impl PlanSize {
    /// Returns the size of a plan.
    pub fn of(plan: &Plan) -> Self {
        let busy = plan.clients.iter().filter(|steps| !steps.is_empty());
        let ends = [
            plan.last_cut,
            plan.membership.force_new_cluster.is_some(),
            plan.restore_majority.is_some(),
        ];
        let ends = ends.iter().filter(|end| **end).count();
        let ends = if plan.ends_early { 0 } else { ends } + usize::from(plan.backup.is_some());
        Self {
            faults: plan.faults.len() + plan.membership.steps.len() + ends,
            operations: plan.clients.iter().map(Vec::len).sum(),
            clients: busy.count(),
            watchers: plan.watchers.len(),
            members: plan.cluster.members,
        }
    }
}

/// Runs candidate plans.
pub trait Trial {
    /// Returns the index and the failure of the first plan that breaks as described by `what`.
    fn first(&mut self, plans: Vec<Plan>, what: &str) -> Option<(usize, PlanFailure)>;

    /// Reports a smaller plan that still breaks.
    fn tell(&mut self, pass: &str, plan: &Plan);

    /// Returns true if there is time for more runs.
    fn may_go_on(&self) -> bool;
}

/// Number of candidates that run concurrently.
const CONCURRENT_CANDIDATES: usize = 2;
/// Effort levels, used one after the other: the maximum number of parts into which a list is split,
/// and the number of seeds for each candidate.
const LEVELS: [EffortLevel; 4] = [
    EffortLevel { parts: 4, seeds: 4 },
    EffortLevel {
        parts: 16,
        seeds: 4,
    },
    EffortLevel {
        parts: usize::MAX,
        seeds: 4,
    },
    EffortLevel {
        parts: usize::MAX,
        seeds: 16,
    },
];

/// Number of faults and of steps up to which a plan is easy to read, so that further seeds are not
/// worth their time.
const READABLE_SIZE: (usize, usize) = (2, 3);

/// Effort level of the passes.
#[derive(Clone, Copy, Debug)]
struct EffortLevel {
    parts: usize,
    seeds: u64,
}

/// Shrinks one plan.
pub struct Shrinker<'t> {
    plan: Plan,
    broken: PlanFailure,
    trial: &'t mut dyn Trial,
    level: EffortLevel,
}

impl<'t> Shrinker<'t> {
    /// Creates a shrinker for a plan with a known failure.
    pub fn new(plan: Plan, broken: PlanFailure, trial: &'t mut dyn Trial) -> Self {
        Self {
            plan,
            broken,
            trial,
            level: LEVELS[0],
        }
    }

    /// Shrinks the plan until nothing more can be removed or the time is over.
    pub fn run(mut self) -> Plan {
        self.add_initial_pauses();
        self.cut_after_failure();
        for level in LEVELS {
            self.level = level;
            loop {
                let before = self.plan.clone();
                self.round();
                if self.plan == before || !self.trial.may_go_on() {
                    break;
                }
            }
            let size = PlanSize::of(&self.plan);
            let is_readable = size.faults <= READABLE_SIZE.0 && size.operations <= READABLE_SIZE.1;
            if (is_readable && level.parts == usize::MAX) || !self.trial.may_go_on() {
                break;
            }
        }
        self.plan
    }

    /// Runs all passes once. Those that remove most come first.
    fn round(&mut self) {
        self.cut_sections();
        self.cut_before();
        self.cut_clients();
        self.cut_kinds();
        self.cut_list("faults", |plan| &mut plan.faults);
        self.cut_list("membership changes", |plan| &mut plan.membership.steps);
        self.cut_list("watchers", |plan| &mut plan.watchers);
        self.cut_steps();
        self.cut_members();
        self.simplify_environment();
        self.cut_times();
        self.use_exact_crash_points();
    }

    /// Tries the candidates in order and keeps the first that breaks. Returns its index.
    fn keep_first(&mut self, pass: &str, candidates: Vec<Plan>) -> Option<usize> {
        for (at, chunk) in candidates.chunks(CONCURRENT_CANDIDATES).enumerate() {
            for more in 0..self.level.seeds {
                if !self.trial.may_go_on() {
                    return None;
                }
                let reseed = |plan: &Plan| Plan {
                    seed: plan.seed.wrapping_add(more),
                    ..plan.clone()
                };
                let plans: Vec<Plan> = chunk.iter().map(reseed).collect();
                let what = self.broken.what.clone();
                if let Some((first, broken)) = self.trial.first(plans, &what) {
                    self.plan = reseed(&chunk[first]);
                    self.broken = broken;
                    self.trial.tell(pass, &self.plan);
                    return Some(at * CONCURRENT_CANDIDATES + first);
                }
            }
        }
        None
    }

    /// Tries a change, unless it has no effect on the plan. Returns true if it is kept.
    fn try_change(&mut self, pass: &str, change: impl FnOnce(&mut Plan)) -> bool {
        let mut plan = self.plan.clone();
        change(&mut plan);
        plan != self.plan && self.keep_first(pass, vec![plan]).is_some()
    }

    /// Tries the changes one after the other, each on top of those that were kept.
    fn keep_each(&mut self, pass: &str, changes: &[fn(&mut Plan)]) {
        for change in changes {
            self.try_change(pass, *change);
        }
    }
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::{PlanFailure as Broken, PlanSize as Size, Shrinker as Shrink};
