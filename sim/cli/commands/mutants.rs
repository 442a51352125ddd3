//! The `mutants` command measures whether and how soon the expected check finds each planted bug.
//!
//! Each batch of a bug runs a separate range of seeds until the expected check fails. The table
//! shows the median over the batches. If a batch uses up the seeds of the bug, the bug counts as
//! missed.

use std::{
    collections::BTreeMap,
    sync::Mutex,
    time::{Duration, Instant},
};

use clap::Args;
use fated_core::kernel::Entropy;
use fated_sim::{
    mutants::{self, ASSERTION, Check, PlantedBug},
    observe::trace::TraceMode,
    plan::draw,
    run,
};
use serde_json::{Value, json};

use super::{
    CommandResult, PoolArgs, plan_text,
    report::{BatchTotals, show_progress},
    shrink::ShrinkLimits,
    shrink_mutants,
};

mod blind;

/// Maximum number of seeds per batch, which is the distance between the first seeds of two batches.
const BATCH_SEEDS: u64 = 10_000;

/// Options of `mutants`.
#[derive(Args)]
pub struct MutantsArgs {
    /// Only bugs whose names contain one of these texts.
    names: Vec<String>,
    /// Number of batches per bug, each with different seeds.
    #[arg(long, default_value_t = 5)]
    batches: u64,
    /// Run only this many bugs, selected by the first seed, with one batch each.
    #[arg(long, value_name = "BUGS")]
    sample: Option<usize>,
    /// Print the table in Markdown.
    #[arg(long)]
    markdown: bool,
    /// Run this many seeds of each bug's plans without the bug. No guarantee may break.
    #[arg(long, value_name = "SEEDS")]
    clean: Option<u64>,
    /// Only the bugs of these tables: `consensus`, `state` or `clients`.
    #[arg(long, value_name = "TABLE")]
    table: Vec<String>,
    /// Run the unmodified plans of the seeds, without biases, until a guarantee breaks that holds
    /// without the bug.
    #[arg(long)]
    blind: bool,
    /// Number of seeds after which a bug counts as missed. By default 100 with --blind, otherwise
    /// the value in the bug's table.
    #[arg(long, value_name = "SEEDS")]
    seeds: Option<u64>,
    /// Print the plan of the first seed of one bug, for `replay`.
    #[arg(long)]
    plan: bool,
    /// Shrink the first plan in which each bug shows. Fails if more than --faults-max faults or
    /// --operations-max operations are left. Without names, runs the bugs that need two faults.
    #[arg(long)]
    shrink: bool,
    #[command(flatten)]
    bounds: shrink_mutants::SizeLimits,
    #[command(flatten)]
    limits: ShrinkLimits,
    #[command(flatten)]
    pool: PoolArgs,
}

/// Result of one batch.
#[derive(Default)]
struct MutantBatch {
    /// Number of seeds until the expected check failed, and name of the check.
    caught: Option<(u64, String)>,
    /// Number of seeds in which the members executed the planted bug.
    reached: u64,
    seeds: u64,
    /// Other checks that failed, with the first seed and the number of failures.
    others: BTreeMap<String, (u64, u64)>,
    took: Duration,
    /// Totals of all runs. Violations are not included, because the planted bug is supposed to
    /// cause them.
    totals: BatchTotals,
}

impl MutantBatch {
    fn verdict(&self) -> String {
        match &self.caught {
            Some((seeds, check)) => format!("caught in {seeds} by {check}"),
            None => format!("missed in {}", self.seeds),
        }
    }
}

/// Results of all batches of a bug.
struct MutantResult {
    bug: &'static PlantedBug,
    batches: Vec<MutantBatch>,
}

pub fn mutants(options: &MutantsArgs, json: bool) -> CommandResult {
    let bugs = options.selected_bugs()?;
    if options.plan {
        let [bug] = bugs[..] else {
            return Err("--plan requires exactly one bug; pass its name".to_owned());
        };
        println!("{}", plan_text(&bug.plan(options.pool.from)));
        return Ok(true);
    }
    let started = Instant::now();
    if options.shrink {
        return shrink_mutants::shrink_all(
            &bugs,
            &options.bounds,
            options.limits,
            &options.pool,
            json,
        );
    }
    if let Some(seeds) = options.clean {
        return options.clean(&bugs, seeds, json);
    }
    if options.blind {
        return blind::blind(&bugs, options.seeds.unwrap_or(100), &options.pool, json);
    }
    let batches = match options.sample {
        Some(_) => 1,
        None => options.batches.max(1),
    };
    let jobs: Vec<(usize, u64)> = (0..bugs.len())
        .flat_map(|bug| (0..batches).map(move |batch| (bug, batch)))
        .collect();
    let from = options.pool.from;
    let (finished, total) = (Mutex::new(0_usize), jobs.len());
    let done = options.pool.map(&jobs, |&(bug, batch)| {
        let first = from.wrapping_add(batch * BATCH_SEEDS);
        let most = options.seeds.unwrap_or(bugs[bug].seeds_max);
        let done = run_batch(bugs[bug], first, most);
        let mut count = finished.lock().expect("the lock is not poisoned");
        *count += 1;
        let (name, verdict, took) = (bugs[bug].name, done.verdict(), done.took);
        show_progress(&format!("{count}/{total} {name}: {verdict}, {took:.1?}"));
        done
    });
    let mut done = done.into_iter();
    let row = |bug: &'static PlantedBug| MutantResult {
        bug,
        batches: done.by_ref().take(draw::usize(batches)).collect(),
    };
    let rows: Vec<MutantResult> = bugs.iter().copied().map(row).collect();
    let missed = rows.iter().filter(|row| row.is_missed()).count();
    let took = started.elapsed();
    if options.markdown {
        print!("{}", markdown_table(&rows, batches));
    } else if !json {
        rows.iter().for_each(|row| println!("{}", row.line()));
        println!(
            "{} planted bugs, {batches} batches each, {missed} missed, {:.0} s",
            rows.len(),
            took.as_secs_f64()
        );
    }
    if json {
        let mut totals = BatchTotals::default();
        let batches = rows.iter().flat_map(|row| &row.batches);
        batches.for_each(|batch| totals.merge(&batch.totals));
        let mut line = totals.value(took);
        line["failed"] = json!(missed);
        line["planted"] = json!(rows.len());
        line["bugs"] = rows.iter().map(MutantResult::json).collect();
        println!("{line}");
    }
    Ok(missed == 0)
}

impl MutantsArgs {
    fn selected_bugs(&self) -> Result<Vec<&'static PlantedBug>, String> {
        for table in &self.table {
            if !mutants::TABLES.iter().any(|(name, _)| name == table) {
                let names: Vec<&str> = mutants::TABLES.iter().map(|(name, _)| *name).collect();
                return Err(format!("unknown table {table:?}; use one of {names:?}"));
            }
        }
        let is_table_selected =
            |name: &str| self.table.is_empty() || self.table.iter().any(|item| item == name);
        let tables = mutants::TABLES
            .iter()
            .filter(|(name, _)| is_table_selected(name));
        let mut bugs: Vec<&PlantedBug> = tables.flat_map(|(_, table)| table.iter()).collect();
        for name in &self.names {
            if !bugs.iter().any(|bug| bug.name.contains(name.as_str())) {
                return Err(format!("no planted bug matches {name:?}"));
            }
        }
        let is_exact_name = |name: &String| mutants::all().any(|bug| bug.name == name);
        let fits = |bug: &&PlantedBug, name: &String| match is_exact_name(name) {
            true => bug.name == name,
            false => bug.name.contains(name.as_str()),
        };
        let all = |bug: &PlantedBug| !self.shrink || bug.faults_min >= 2;
        bugs.retain(|bug| match self.names.is_empty() {
            true => all(bug),
            false => self.names.iter().any(|name| fits(bug, name)),
        });
        if let Some(count) = self.sample {
            let mut entropy = Entropy::from_seed(self.pool.from).fork("sample of mutants");
            while bugs.len() > count.max(1) {
                bugs.remove(draw::index(bugs.len(), &mut entropy));
            }
        }
        Ok(bugs)
    }

    /// Runs the biased plans without the bug. Any violation is a false alarm or an unplanted bug.
    fn clean(&self, bugs: &[&'static PlantedBug], seeds: u64, json: bool) -> CommandResult {
        let started = Instant::now();
        let jobs: Vec<(&PlantedBug, u64)> = bugs
            .iter()
            .flat_map(|bug| (0..seeds).map(move |number| (*bug, number)))
            .collect();
        let runs = self.pool.map(&jobs, |(bug, number)| {
            let seed = self.pool.from.wrapping_add(*number);
            let report = run::run(bug.clean_plan(seed), TraceMode::Hash);
            if let Some(violation) = &report.violation {
                let message: String = violation.message.chars().take(600).collect();
                eprintln!(
                    "{} seed {seed}: {}: {message}",
                    bug.name, violation.guarantee
                );
            }
            let mut totals = BatchTotals::default();
            totals.add(&report);
            let broken = report.violation.map(|violation| violation.guarantee);
            (totals, broken.map(|broken| (bug.name, seed, broken)))
        });
        let mut totals = BatchTotals::default();
        runs.iter().for_each(|(run, _)| totals.merge(run));
        let broken: Vec<_> = runs.into_iter().filter_map(|(_, broken)| broken).collect();
        if json {
            let mut line = totals.value(started.elapsed());
            line["failed"] = json!(broken.len());
            line["failures"] = json!(broken);
            println!("{line}");
        } else {
            let (seeds, broken) = (totals.seeds, broken.len());
            let seconds = started.elapsed().as_secs_f64();
            println!("{seeds} biased seeds without a bug in {seconds:.0} s, {broken} failed");
        }
        Ok(broken.is_empty())
    }
}

/// Runs seeds until the expected check fails.
fn run_batch(bug: &PlantedBug, first: u64, most: u64) -> MutantBatch {
    let started = Instant::now();
    let mut batch = MutantBatch::default();
    while batch.caught.is_none() && batch.seeds < most {
        let seed = first.wrapping_add(batch.seeds);
        let mut report = run::run(bug.plan(seed), TraceMode::Hash);
        batch.seeds += 1;
        let violation = report.violation.take();
        batch.totals.add(&report);
        batch.reached += u64::from(report.planted_reached > 0);
        let Some(violation) = violation else {
            continue;
        };
        let name = match violation.guarantee == ASSERTION {
            true => format!("{ASSERTION}: {}", assertion_text(&violation.message)),
            false => violation.guarantee.clone(),
        };
        if bug.is_caught_by(&violation) {
            batch.caught = Some((batch.seeds, name));
        } else {
            batch.others.entry(name).or_insert((seed, 0)).1 += 1;
        }
    }
    batch.took = started.elapsed();
    batch
}

/// Returns the text of a failed assertion. The first line of a panic message is its source
/// location.
fn assertion_text(message: &str) -> String {
    let text = message.split_once('\n').map_or(message, |(_, text)| text);
    text.lines()
        .next()
        .unwrap_or_default()
        .chars()
        .take(100)
        .collect()
}

impl MutantResult {
    fn caught(&self) -> impl Iterator<Item = &(u64, String)> {
        self.batches.iter().flat_map(|batch| &batch.caught)
    }

    fn is_missed(&self) -> bool {
        self.batches.iter().any(|batch| batch.caught.is_none())
    }

    /// Returns the numbers of seeds until the bug was found, in ascending order, without the
    /// batches that missed it.
    fn counts(&self) -> Vec<u64> {
        let mut counts: Vec<u64> = self.caught().map(|(seeds, _)| *seeds).collect();
        counts.sort_unstable();
        counts
    }

    /// Returns the median over all batches, or `None` if the median batch missed the bug.
    fn median(&self) -> Option<u64> {
        self.counts().get(self.batches.len() / 2).copied()
    }

    fn seconds(&self) -> f64 {
        let took: Duration = self.batches.iter().map(|batch| batch.took).sum();
        took.as_secs_f64() / self.batches.len() as f64
    }

    fn caught_by(&self) -> BTreeMap<&str, u64> {
        let mut checks = BTreeMap::new();
        for (_, check) in self.caught() {
            *checks.entry(check.as_str()).or_default() += 1;
        }
        checks
    }

    fn others(&self) -> BTreeMap<&str, (u64, u64)> {
        let mut others = BTreeMap::new();
        for (check, (seed, times)) in self.batches.iter().flat_map(|batch| &batch.others) {
            others.entry(check.as_str()).or_insert((*seed, 0)).1 += times;
        }
        others
    }

    fn reached(&self) -> (u64, u64) {
        let sum = |field: fn(&MutantBatch) -> u64| self.batches.iter().map(field).sum();
        (sum(|batch| batch.reached), sum(|batch| batch.seeds))
    }

    fn line(&self) -> String {
        let counts = self.counts();
        let shown = |count: Option<&u64>| count.map_or("-".to_owned(), u64::to_string);
        let (reached, seeds) = self.reached();
        let mut line = format!(
            "{:<6} {:<32} median {:>4} (min {:>3}, max {:>3})  {:>6.1} s  \
             reached {reached}/{seeds}",
            if self.is_missed() { "MISSED" } else { "caught" },
            self.bug.name,
            shown(self.median().as_ref()),
            shown(counts.first()),
            shown(counts.last()),
            self.seconds(),
        );
        for (check, times) in self.caught_by() {
            line += &format!("\n         {times} x {check}");
        }
        for (check, (seed, times)) in self.others() {
            line += &format!("\n         {times} x only: {check} (first in seed {seed})");
        }
        line
    }

    fn json(&self) -> Value {
        let (reached, seeds) = self.reached();
        json!({
            "name": self.bug.name,
            "missed": self.is_missed(),
            "median": self.median(),
            "seeds_to_catch": self.counts(),
            "seconds": self.seconds(),
            "caught_by": self.caught_by(),
            "only_others": self.others(),
            "reached": reached,
            "seeds": seeds,
        })
    }
}

fn markdown_table(rows: &[MutantResult], batches: u64) -> String {
    let seeds = match batches {
        1 => "the number of seeds until the expected check failed".to_owned(),
        _ => format!(
            "the median of {batches} batches until the expected check failed, with minimum and \
             maximum"
        ),
    };
    let mut text = format!(
        "# Planted bugs\n\nWritten by `cargo sim mutants --markdown`.\nSeeds is {seeds}.\nSeconds \
         is the mean of a batch on one core.\n\n| bug | what it breaks | from | seeds | seconds | \
         found by |\n|---|---|---|---|---|---|\n"
    );
    for row in rows {
        let counts = row.counts();
        let seeds = match (row.median(), row.is_missed()) {
            (Some(median), false) if counts.len() == 1 => median.to_string(),
            (Some(median), false) => {
                let (least, most) = (counts[0], counts[counts.len() - 1]);
                format!("{median} ({least} to {most})")
            }
            (_, true) | (None, _) => format!("missed, over {}", row.bug.seeds_max),
        };
        let found: Vec<&str> = row.caught_by().into_keys().collect();
        let found = match found.is_empty() {
            true => expected_check(row.bug.checks),
            false => found.join("; "),
        };
        text += &format!(
            "| `{}`{} | {} | {} | {seeds} | {:.1} | {} |\n",
            row.bug.name,
            match (row.bug.faults_min >= 2, row.bug.bias.is_some()) {
                (true, _) => " (biased, two faults)",
                (false, true) => " (biased)",
                (false, false) => "",
            },
            row.bug.breaks,
            row.bug.source,
            row.seconds(),
            found.replace('|', "\\|"),
        );
    }
    text
}

fn expected_check(checks: &[Check]) -> String {
    let named = checks.iter().map(|check| match check {
        Check::Holds(guarantee) => format!("nothing, expected: {guarantee}"),
        Check::Asserts(text) => format!("nothing, expected: assertion \"{text}\""),
    });
    named.collect::<Vec<_>>().join("; ")
}
