//! The `mutants --shrink` option checks that a plan that triggers a planted bug can be shrunk to a
//! readable size.
//!
//! Which plan triggers the bug first depends on chance, and some plans need more faults or steps
//! than others. If too much of one plan is left, the next plan that triggers the bug is shrunk.
//!
//! For a bug that needs two faults, no guarantee may break if any one of the remaining faults is
//! removed. This is checked with several seeds.

use std::{fs, path::PathBuf, time::Instant};

use clap::Args;
use fated_sim::{
    mutants::PlantedBug,
    observe::trace::TraceMode,
    plan::{Plan, shrink::PlanSize},
    run,
};
use serde_json::{Value, json};

use super::{
    CommandResult, PoolArgs, file_error, plan_text,
    report::BatchTotals,
    shrink::{ShrinkLimits, ShrinkResult, check, shrink_plan},
};

/// Number of seeds with which a plan must hold all guarantees after one fault was removed.
const SEEDS: u64 = 16;

/// Maximum number of plans per bug that are shrunk until one is small enough.
const PLANS_MAX: usize = 3;

/// Maximum size of a shrunk plan.
#[derive(Args)]
pub struct SizeLimits {
    /// Maximum number of faults left by --shrink.
    #[arg(long, value_name = "FAULTS", default_value_t = 5)]
    faults_max: usize,
    /// Maximum number of client operations left by --shrink.
    #[arg(long, value_name = "OPERATIONS", default_value_t = 20)]
    operations_max: usize,
    /// Write the plans shrunk by --shrink to this directory.
    #[arg(long, value_name = "DIR")]
    save: Option<PathBuf>,
}

/// Result for one bug.
struct ShrunkMutant {
    bug: &'static PlantedBug,
    /// Seed that triggered the bug, and its shrunk plan.
    done: Option<(u64, ShrinkResult)>,
    /// Reason why the result is not acceptable, if any.
    rejection: Option<String>,
    totals: BatchTotals,
}

/// Shrinks the first plan that triggers each bug. Succeeds if all of them become small enough.
pub fn shrink_all(
    bugs: &[&'static PlantedBug],
    bounds: &SizeLimits,
    limits: ShrinkLimits,
    pool: &PoolArgs,
    json: bool,
) -> CommandResult {
    let started = Instant::now();
    if let Some(dir) = &bounds.save {
        fs::create_dir_all(dir).map_err(|error| file_error(dir, &error))?;
    }
    let rows = pool.map(bugs, |bug| {
        let row = ShrunkMutant::new(bug, bounds, limits, pool.from);
        if !json {
            println!("{}", row.line());
        }
        row
    });
    let mut totals = BatchTotals::default();
    rows.iter().for_each(|row| totals.merge(&row.totals));
    let failed = rows.iter().filter(|row| row.rejection.is_some()).count();
    for row in &rows {
        if let (Some(dir), Some((_, done))) = (&bounds.save, &row.done) {
            let file = dir.join(format!("{}.json", row.bug.name));
            fs::write(&file, plan_text(&done.shrunk)).map_err(|error| file_error(&file, &error))?;
        }
    }
    let took = started.elapsed();
    if json {
        let mut line = totals.value(took);
        line["failed"] = json!(failed);
        line["planted"] = json!(rows.len());
        line["bugs"] = rows.iter().map(ShrunkMutant::json).collect();
        println!("{line}");
    } else {
        println!(
            "{} planted bugs shrunk to at most {} faults and {} operations, {failed} failed, \
             {:.0} s",
            rows.len(),
            bounds.faults_max,
            bounds.operations_max,
            took.as_secs_f64()
        );
    }
    Ok(failed == 0)
}

impl ShrunkMutant {
    fn new(bug: &'static PlantedBug, bounds: &SizeLimits, limits: ShrinkLimits, from: u64) -> Self {
        let mut row = Self {
            bug,
            done: None,
            rejection: Some(format!("not detected in {} seeds", bug.seeds_max)),
            totals: BatchTotals::default(),
        };
        let mut plans_left = PLANS_MAX;
        for number in 0..bug.seeds_max {
            let seed = from.wrapping_add(number);
            if !row.is_detected(bug, seed) {
                continue;
            }
            let done = shrink_plan(bug.plan(seed), limits, 1, None, false);
            let done = done.expect("failures are reproducible");
            row.rejection = rejection(bug, bounds, &done);
            row.done = Some((seed, done));
            plans_left -= 1;
            if row.rejection.is_none() || plans_left == 0 {
                break;
            }
        }
        row
    }

    /// Returns true if one of the expected checks finds the bug with this seed.
    fn is_detected(&mut self, bug: &PlantedBug, seed: u64) -> bool {
        let mut report = run::run(bug.plan(seed), TraceMode::Hash);
        let violation = report.violation.take();
        self.totals.add(&report);
        violation.is_some_and(|violation| bug.is_caught_by(&violation))
    }

    fn line(&self) -> String {
        let mut line = format!(
            "{:<6} {:<32}",
            if self.rejection.is_some() {
                "LARGE"
            } else {
                "small"
            },
            self.bug.name
        );
        if let Some((seed, done)) = &self.done {
            let PlanSize {
                faults,
                operations,
                watchers,
                members,
                ..
            } = done.after;
            line += &format!(
                " seed {seed:>3}: {faults:>2} faults of {:>3}, {operations:>3} operations \
                 of {:>4}, {watchers} watchers, {members} members; {:>5} runs in {:>5.1} s",
                done.before.faults,
                done.before.operations,
                done.runs,
                done.took.as_secs_f64(),
            );
        }
        if let Some(rejection) = &self.rejection {
            line += &format!("\n         {rejection}");
        }
        line
    }

    fn json(&self) -> Value {
        json!({
            "name": self.bug.name,
            "faults_min": self.bug.faults_min,
            "seed": self.done.as_ref().map(|(seed, _)| seed),
            "shrunk": self.done.as_ref().map(|(_, done)| done.json()),
            "wrong": self.rejection,
        })
    }
}

/// Returns the reason why a shrunk plan is not acceptable, if any.
fn rejection(bug: &PlantedBug, bounds: &SizeLimits, done: &ShrinkResult) -> Option<String> {
    let after = done.after;
    if !done.reproduces_failure() {
        return Some("the shrunk plan does not reproduce the failure".to_owned());
    }
    if after.faults > bounds.faults_max || after.operations > bounds.operations_max {
        return Some("the shrunk plan exceeds the size limits".to_owned());
    }
    if after.faults < bug.faults_min {
        let needs = bug.faults_min;
        return Some(format!("expected at least {needs} faults"));
    }
    if bug.faults_min < 2 {
        return None;
    }
    let breaks = |plan: &Plan| check(plan).is_some();
    let seeds = |plan: Plan| {
        (0..SEEDS).map(move |more| Plan {
            seed: plan.seed.wrapping_add(more),
            ..plan.clone()
        })
    };
    for at in 0..done.shrunk.faults.len() {
        let mut reduced = done.shrunk.clone();
        let fault = reduced.faults.remove(at);
        if let Some(broken) = seeds(reduced).find(breaks) {
            let (seed, kind) = (broken.seed, fault.kind);
            return Some(format!("also fails without {kind:?}, with seed {seed}"));
        }
    }
    None
}
