//! Tests that shrinking keeps exactly what an artificial bug needs.

use super::{PlanFailure, PlanSize, Shrinker, Trial};
use crate::plan::{
    Plan,
    faults::{Fault, FaultKind, Target},
    script::{ClientAction, ClientStep},
};

/// Artificial bug that needs two kills, one of them of the leader, a put of key 3 and a compaction.
struct FakeRunner {
    runs: usize,
    runs_max: usize,
}

impl FakeRunner {
    fn breaks(plan: &Plan) -> bool {
        let kill = |fault: &&Fault| matches!(fault.kind, FaultKind::Kill { .. });
        let leader = |fault: &Fault| {
            matches!(
                fault.kind,
                FaultKind::Kill {
                    target: Target::Leader
                }
            )
        };
        let steps = || plan.clients.iter().flatten();
        plan.faults.iter().filter(kill).count() >= 2
            && plan.faults.iter().any(leader)
            && steps().any(|step| matches!(step.what, ClientAction::Put { key: 3, .. }))
            && steps().any(|step| matches!(step.what, ClientAction::Compact { .. }))
    }
}

fn hits_added_machine(plan: &Plan) -> bool {
    let (first, mut kinds) = (plan.cluster.members, plan.faults.iter().map(|it| &it.kind));
    kinds.any(|it| matches!(it, FaultKind::LostDisk { member, .. } if *member >= first))
}

impl Trial for FakeRunner {
    fn first(&mut self, plans: Vec<Plan>, _: &str) -> Option<(usize, PlanFailure)> {
        self.runs += plans.len();
        let mut fixed = plans.iter().filter(|it| it.membership.clocks.is_empty());
        assert!(!fixed.any(hits_added_machine));
        let first = plans.iter().position(Self::breaks)?;
        Some((first, broken()))
    }

    fn tell(&mut self, _: &str, plan: &Plan) {
        assert!(Self::breaks(plan), "what is told of must break");
    }

    fn may_go_on(&self) -> bool {
        self.runs < self.runs_max
    }
}

fn broken() -> PlanFailure {
    PlanFailure {
        what: "made up".into(),
        at_ms: None,
        sent: Vec::new(),
    }
}

/// Goal: the result contains only what the bug needs, and is the same each time. Method: an
/// artificial bug, on random plans that trigger it.
#[test]
fn shrinking_keeps_only_what_the_bug_needs() {
    let mut plans = (0..400).map(Plan::draw);
    for _ in 0..3 {
        let plan = plans
            .find(FakeRunner::breaks)
            .expect("many plans have all of it");
        let shrink = || cut(&plan, usize::MAX);
        let (small, runs) = shrink();
        let size = PlanSize::of(&small);
        let left = (size.faults, size.operations, size.watchers);
        assert_eq!(left, (2, 2, 0), "{size:?}");
        assert_eq!((size.members, small.network.loss_ppm), (1, 0));
        assert!(small.ends_early && small.faults_ms == 0, "{small:?}");
        let mut steps = small.clients.iter().flatten();
        assert!(steps.all(|step| step.wait_us == 0));
        assert!(runs < 2_000, "{runs}");
        assert_eq!(shrink(), (small, runs));
    }
}

/// Goal: the result still breaks if the time runs out. Method: every seventh limit up to the number
/// of runs that a complete search needs.
#[test]
fn an_interrupted_shrink_returns_a_breaking_plan() {
    let mut plans = (0..400).map(Plan::draw);
    let plan = plans
        .find(|plan| FakeRunner::breaks(plan) && hits_added_machine(plan))
        .expect("many plans have all of it");
    let (_, runs) = cut(&plan, usize::MAX);
    let mut least = PlanSize::of(&plan);
    for runs_max in (0..runs).step_by(7) {
        let (small, used) = cut(&plan, runs_max);
        assert!(
            FakeRunner::breaks(&small) && used <= runs_max + 1,
            "{used} of {runs_max}"
        );
        let size = PlanSize::of(&small);
        assert!(size.faults <= least.faults && size.operations <= least.operations);
        least = size;
    }
}

/// Goal: the remaining steps keep their times. Method: the pause before the last step includes
/// those of the removed steps.
#[test]
fn pauses_of_removed_steps_are_kept() {
    let mut plan = Plan::draw(1);
    plan.clients = vec![(1..=4).map(|key| step(key, 10 * key)).collect()];
    let broken = PlanFailure {
        sent: vec![4],
        ..broken()
    };
    let mut only = Only;
    let small = Shrinker::new(plan, broken, &mut only).run();
    // The first step has no pause. The second, third and last have 20, 30 and 40.
    assert_eq!(small.clients, [vec![step(4, 90)]]);
}

fn step(key: u64, wait_us: u64) -> ClientStep {
    let what = ClientAction::Put { key, bytes: 1 };
    ClientStep { wait_us, what }
}

/// Artificial bug that needs the put of key 4 after all pauses of the plan.
struct Only;

impl Trial for Only {
    fn first(&mut self, plans: Vec<Plan>, _: &str) -> Option<(usize, PlanFailure)> {
        let breaks = |plan: &Plan| {
            let mut time = 0;
            let mut steps = plan.clients.iter().flatten().enumerate();
            steps.any(|(number, step)| {
                time += if number == 0 && !plan.waits_first {
                    0
                } else {
                    step.wait_us
                };
                time == 90 && matches!(step.what, ClientAction::Put { key: 4, .. })
            })
        };
        let first = plans.iter().position(breaks)?;
        Some((first, broken()))
    }

    fn tell(&mut self, _: &str, _: &Plan) {}

    fn may_go_on(&self) -> bool {
        true
    }
}

fn cut(plan: &Plan, runs_max: usize) -> (Plan, usize) {
    let mut runner = FakeRunner { runs: 0, runs_max };
    let small = Shrinker::new(plan.clone(), broken(), &mut runner).run();
    (small, runner.runs)
}
