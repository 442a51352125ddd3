//! The `shrink` command reduces a plan to the parts that are needed to break the same guarantee.
//!
//! Invariant: the output file always contains a plan that breaks the same guarantee, even if the
//! command is interrupted or reaches a limit.

use std::{
    fs,
    io::{IsTerminal, stderr},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use clap::Args;
use fated_sim::{
    mutants::ASSERTION,
    observe::trace::TraceMode,
    plan::{
        Plan,
        faults::Fault,
        shrink::{PlanFailure, PlanSize, Shrinker, Trial},
    },
    run::{self, Report},
};
use serde_json::{Value, json};

use super::{
    CommandResult, PoolArgs, file_error, plan_text, read_plan,
    report::{self, BatchTotals},
};

/// Maximum number of client steps in the report.
const STEPS_SHOWN: usize = 40;

/// Options of `shrink`.
#[derive(Args)]
pub struct ShrinkArgs {
    /// The plan, as `run --plan` writes it.
    plan: PathBuf,
    /// Output file for the smallest plan. By default `NAME.small.json` beside the plan.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    limits: ShrinkLimits,
    /// Number of threads. More than two have no effect.
    #[arg(long, value_name = "THREADS", default_value_t = 2)]
    jobs: usize,
}

/// Limits after which shrinking stops, even if the plan could become smaller.
#[derive(Args, Clone, Copy)]
pub struct ShrinkLimits {
    /// Maximum number of runs per plan.
    #[arg(long, default_value_t = 20_000)]
    runs: usize,
    /// Maximum time per plan, in seconds.
    #[arg(long, default_value_t = 300)]
    seconds: u64,
}

/// Result of shrinking a plan.
pub struct ShrinkResult {
    pub shrunk: Plan,
    pub broken: PlanFailure,
    pub before: PlanSize,
    pub after: PlanSize,
    pub runs: usize,
    pub took: Duration,
    /// Whether shrinking stopped because of a limit.
    pub unfinished: bool,
    /// Report of a final run of the smallest plan.
    pub report: Report,
}

impl ShrinkResult {
    /// Returns true if the smallest plan breaks the same guarantee as the original one.
    pub fn reproduces_failure(&self) -> bool {
        broken_by(&self.shrunk, &self.report).is_some_and(|rerun| rerun.what == self.broken.what)
    }

    pub fn json(&self) -> Value {
        let size = |size: PlanSize| {
            json!({ "faults": size.faults, "operations": size.operations,
                    "clients": size.clients, "watchers": size.watchers,
                    "members": size.members })
        };
        json!({
            "broken": self.broken.what,
            "before": size(self.before),
            "after": size(self.after),
            "runs": self.runs,
            "unfinished": self.unfinished,
            "breaks_still": self.reproduces_failure(),
        })
    }
}

/// Shrinks a plan. Succeeds if the original plan breaks a guarantee and the smallest one breaks the
/// same.
pub fn shrink(args: &ShrinkArgs, json: bool) -> CommandResult {
    let started = Instant::now();
    let plan = read_plan(&args.plan)?;
    let out = args.out.clone();
    let out = out.unwrap_or_else(|| args.plan.with_extension("small.json"));
    let done = shrink_plan(plan, args.limits, args.jobs, Some(&out), !json);
    if !json {
        report::clear_progress();
    }
    let Some(done) = done else {
        if json {
            let mut line = BatchTotals::default().value(started.elapsed());
            line["failed"] = json!(1);
            line["shrunk"] = Value::Null;
            println!("{line}");
        }
        eprintln!("the plan violates no guarantee; pass a failing plan");
        return Ok(false);
    };
    fs::write(&out, plan_text(&done.shrunk)).map_err(|error| file_error(&out, &error))?;
    let holds = done.reproduces_failure();
    if json {
        let mut totals = BatchTotals::default();
        totals.add(&done.report);
        let mut line = totals.value(started.elapsed());
        // The plan is supposed to break. It is a failure if the smallest plan does not.
        line["failed"] = json!(u64::from(!holds));
        line["shrunk"] = done.json();
        line["plan"] = json!(out.display().to_string());
        println!("{line}");
    } else {
        print!("{}", message(&done));
        println!("view:   cargo sim view {}", out.display());
        println!("replay: cargo sim replay {}", out.display());
    }
    Ok(holds)
}

/// Returns a readable description of the smallest plan.
fn message(done: &ShrinkResult) -> String {
    let (before, after) = (done.before, done.after);
    let mut text = String::new();
    for (number, fault) in done.shrunk.faults.iter().enumerate() {
        let Fault {
            at_ms,
            for_ms,
            kind,
        } = fault;
        text += &format!("fault {number}: at {at_ms} ms for {for_ms} ms: {kind:?}\n");
    }
    for step in &done.shrunk.membership.steps {
        text += &format!("change: at {} ms: {:?}\n", step.at_ms, step.what);
    }
    let clients = done.shrunk.clients.iter().enumerate();
    let mut steps =
        clients.flat_map(|(client, steps)| steps.iter().map(move |step| (client, step)));
    for (client, step) in steps.by_ref().take(STEPS_SHOWN) {
        let (wait_us, what) = (step.wait_us, &step.what);
        text += &format!("client {client}: after {wait_us} us: {what:?}\n");
    }
    match steps.count() {
        0 => (),
        more => text += &format!("and {more} more steps\n"),
    }
    text += &format!("broken: {}\n", done.broken.what);
    text += &format!("commit: {}\n", report::commit());
    text += &format!(
        "{} faults of {}, {} operations of {}, {} watchers of {}, {} members of {}; \
         {} runs in {:.1} s{}\n",
        after.faults,
        before.faults,
        after.operations,
        before.operations,
        after.watchers,
        before.watchers,
        after.members,
        before.members,
        done.runs,
        done.took.as_secs_f64(),
        match done.unfinished {
            true => "; stopped at a limit, raise --runs or --seconds to shrink further",
            false => "",
        },
    );
    text
}

/// Shrinks a plan within the limits. Returns `None` if it breaks no guarantee. Each smaller plan is
/// saved to `out`.
pub fn shrink_plan(
    plan: Plan,
    limits: ShrinkLimits,
    jobs: usize,
    out: Option<&Path>,
    shows_progress: bool,
) -> Option<ShrinkResult> {
    let started = Instant::now();
    let broken = check(&plan)?;
    let before = PlanSize::of(&plan);
    let mut runs = CandidateRunner {
        used: 0,
        limits,
        is_parallel: jobs > 1,
        // If the plan also breaks without the planted bug, the bug is not the cause.
        requires_mutant: plan.planted.is_some() && check(&without_mutant(&plan)).is_none(),
        started,
        out,
        shows_progress,
        shown_size: None,
    };
    runs.tell("nothing yet", &plan);
    let shrunk = Shrinker::new(plan, broken.clone(), &mut runs).run();
    let (unfinished, runs) = (!runs.may_go_on(), runs.used);
    let report = run::run(shrunk.clone(), TraceMode::Hash);
    Some(ShrinkResult {
        before,
        after: PlanSize::of(&shrunk),
        broken,
        runs,
        took: started.elapsed(),
        unfinished,
        report,
        shrunk,
    })
}

/// Runs candidates on up to two threads, and reports the progress.
struct CandidateRunner<'p> {
    used: usize,
    limits: ShrinkLimits,
    is_parallel: bool,
    /// Whether a candidate must hold all guarantees without its planted bug.
    requires_mutant: bool,
    started: Instant,
    /// File for the smallest plan so far.
    out: Option<&'p Path>,
    /// Whether to print a line for each smaller plan.
    shows_progress: bool,
    shown_size: Option<PlanSize>,
}

impl CandidateRunner<'_> {
    fn check(&self, plan: &Plan, what: &str) -> Option<PlanFailure> {
        let broken = check(plan).filter(|broken| broken.what == what)?;
        (!self.requires_mutant || check(&without_mutant(plan)).is_none()).then_some(broken)
    }
}

impl Trial for CandidateRunner<'_> {
    fn first(&mut self, plans: Vec<Plan>, what: &str) -> Option<(usize, PlanFailure)> {
        self.used += plans.len();
        if self.shows_progress && stderr().is_terminal() {
            let (seconds, runs) = (self.started.elapsed().as_secs_f64(), self.used);
            report::show_progress(&format!("{seconds:>7.1} s {runs:>6} runs"));
        }
        if !self.is_parallel {
            let mut plans = plans.iter().enumerate();
            return plans.find_map(|(at, plan)| Some((at, self.check(plan, what)?)));
        }
        let jobs = Some(plans.len());
        let verdicts = PoolArgs { from: 0, jobs }.map(&plans, |plan| self.check(plan, what));
        let mut verdicts = verdicts.into_iter().enumerate();
        verdicts.find_map(|(at, broken)| Some((at, broken?)))
    }

    fn tell(&mut self, pass: &str, plan: &Plan) {
        let (size, runs) = (PlanSize::of(plan), self.used);
        if let Some(out) = self.out {
            // Saves the plan in case the command is interrupted. Errors are ignored, because the
            // file is written again at the end.
            drop(fs::write(out, plan_text(plan)));
        }
        if !self.shows_progress || self.shown_size.replace(size) == Some(size) {
            return;
        }
        report::clear_progress();
        eprintln!(
            "{:>7.1} s {runs:>6} runs  {:>3} faults {:>5} operations {:>2} clients \
             {:>2} watchers {:>2} members  without {pass}",
            self.started.elapsed().as_secs_f64(),
            size.faults,
            size.operations,
            size.clients,
            size.watchers,
            size.members,
        );
    }

    fn may_go_on(&self) -> bool {
        self.used < self.limits.runs && self.started.elapsed().as_secs() < self.limits.seconds
    }
}

/// Returns the plan without its planted bug.
pub fn without_mutant(plan: &Plan) -> Plan {
    Plan {
        planted: None,
        ..plan.clone()
    }
}

/// Runs a plan. Returns how it breaks, or `None` if all guarantees hold.
pub fn check(plan: &Plan) -> Option<PlanFailure> {
    broken_by(plan, &run::run(plan.clone(), TraceMode::Hash))
}

fn broken_by(plan: &Plan, report: &Report) -> Option<PlanFailure> {
    let violation = report.violation.as_ref()?;
    let mut what = violation.guarantee.clone();
    if what == ASSERTION {
        // The source location in the panic message identifies the assertion.
        what = violation
            .message
            .lines()
            .next()
            .unwrap_or_default()
            .to_owned();
    }
    let at = violation.at.unwrap_or(report.simulated.as_nanos() as u64);
    let sent = |client: usize| {
        let ops = report.history.ops.iter();
        ops.filter(|op| op.client == client as u64 && op.call <= at)
            .count()
    };
    Some(PlanFailure {
        what,
        at_ms: Some(at / 1_000_000),
        sent: (0..plan.clients.len()).map(sent).collect(),
    })
}
