//! The `soak` command runs many seeds and reports each failure immediately.

use std::{
    fs,
    io::{IsTerminal, stderr},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use clap::Args;
use fated_sim::{
    check::history::History, counters::required, observe::trace::TraceMode, plan::Plan, run,
};

use super::{
    CommandResult, PoolArgs, file_error, plan_for_seed, plan_text,
    report::{self, BatchTotals},
};

/// Interval between progress lines if standard error is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
const BAR_COLUMNS: usize = 24;

/// Options of `soak`.
#[derive(Args)]
pub struct SoakArgs {
    /// Number of seeds.
    #[arg(required_unless_present = "minutes")]
    count: Option<u64>,
    /// Start no further seed after this many minutes.
    #[arg(long)]
    minutes: Option<f64>,
    #[command(flatten)]
    pool: PoolArgs,
    /// Write the plans of failing seeds to this directory.
    #[arg(long, value_name = "DIR")]
    save: Option<PathBuf>,
    /// Also fail if a required counter is below its minimum. Always on for batches of at least a
    /// thousand seeds.
    #[arg(long)]
    demands: bool,
    /// Have clients do the recipes of `examples/` and nothing else.
    #[arg(long)]
    recipes: bool,
}

/// Options of `counters`.
#[derive(Args)]
pub struct CountersArgs {
    /// Number of seeds.
    #[arg(default_value_t = required::SEEDS)]
    count: u64,
    #[command(flatten)]
    pool: PoolArgs,
}

impl CountersArgs {
    pub fn batch(self) -> SoakArgs {
        SoakArgs {
            count: Some(self.count),
            minutes: None,
            pool: self.pool,
            save: None,
            demands: true,
            recipes: false,
        }
    }
}

pub fn soak(batch: &SoakArgs, json: bool) -> CommandResult {
    if let Some(dir) = &batch.save {
        fs::create_dir_all(dir).map_err(|error| file_error(dir, &error))?;
    }
    let started = Instant::now();
    let minutes = batch.minutes.map(|minutes| minutes.max(0.0) * 60.0);
    let count = batch.count.unwrap_or(u64::MAX);
    let mut totals = BatchTotals::default();
    let mut progress = SoakProgress {
        started,
        count: batch.count,
        seconds: minutes,
        shown: Duration::ZERO,
    };
    let mut unsaved = None;
    let plan = |seed| plan_for_seed(seed, batch.recipes);
    let flag = if batch.recipes { " --recipes" } else { "" };
    batch.pool.for_each_seed(
        count,
        || minutes.is_none_or(|seconds| started.elapsed().as_secs_f64() < seconds),
        |seed| {
            let mut report = run::run(plan(seed), TraceMode::Hash);
            report.history = History::default();
            let failure_report = report
                .violation
                .is_some()
                .then(|| report::failure(&plan(seed), &report, &format!("run {seed}{flag}")));
            (report, failure_report)
        },
        |seed, (report, failure_report)| {
            totals.add(&report);
            if let Some(failure_report) = failure_report {
                report::clear_progress();
                eprintln!("{failure_report}\n");
                if let Some(dir) = &batch.save {
                    unsaved = save(dir, &plan(seed)).err().or(unsaved.take());
                }
            }
            progress.show(&totals);
        },
    );
    report::clear_progress();
    let real = started.elapsed();
    let demands = batch.demands || totals.seeds >= required::SEEDS;
    let required = match batch.recipes {
        true => required::recipes::all(),
        false => required::all(),
    };
    let missing = match demands {
        true => required::missing(required.clone(), &totals.counters, totals.seeds),
        false => Vec::new(),
    };
    if json {
        let mut line = totals.value(real);
        line["missing"] = missing.iter().map(|item| item.name).collect();
        println!("{line}");
    } else {
        match demands {
            true => print!(
                "{}",
                report::required(&required, &totals.counters, totals.seeds)
            ),
            false => print!("{}", report::table(&totals.counters)),
        }
        println!("{}", totals.line(real));
        for failure in &totals.failures {
            println!("view:   cargo sim view {}{flag}", failure.seed);
            println!("replay: cargo sim run {}{flag}", failure.seed);
        }
    }
    match unsaved {
        Some(reason) => Err(reason),
        None => Ok(totals.failures.is_empty() && missing.is_empty()),
    }
}

fn save(dir: &Path, plan: &Plan) -> Result<(), String> {
    let file = dir.join(format!("seed-{}.json", plan.seed));
    fs::write(&file, plan_text(plan)).map_err(|error| file_error(&file, &error))
}

/// Prints the progress of a batch to standard error.
struct SoakProgress {
    started: Instant,
    count: Option<u64>,
    seconds: Option<f64>,
    shown: Duration,
}

impl SoakProgress {
    fn show(&mut self, totals: &BatchTotals) {
        let passed = self.started.elapsed();
        if !stderr().is_terminal() && passed < self.shown + PROGRESS_INTERVAL {
            return;
        }
        self.shown = passed;
        let seconds = passed.as_secs_f64().max(0.001);
        let by_count = self.count.map(|count| totals.seeds as f64 / count as f64);
        let by_time = self.seconds.map(|limit| seconds / limit.max(0.001));
        let done = by_count.unwrap_or(0.0).max(by_time.unwrap_or(0.0)).min(1.0);
        let left = Duration::from_secs_f64((seconds / done.max(1e-6) - seconds).min(1e7));
        let full = (done * BAR_COLUMNS as f64) as usize;
        let line = format!(
            "[{}{}] {:>5.1} %  {} seeds  {:.0} a minute  {} failed  {} left",
            "#".repeat(full),
            ".".repeat(BAR_COLUMNS - full),
            done * 100.0,
            totals.seeds,
            totals.seeds as f64 * 60.0 / seconds,
            totals.failures.len(),
            format_duration(left),
        );
        report::show_progress(&line);
    }
}

fn format_duration(time: Duration) -> String {
    let seconds = time.as_secs();
    format!(
        "{}:{:02}:{:02}",
        seconds / 3600,
        seconds / 60 % 60,
        seconds % 60
    )
}
