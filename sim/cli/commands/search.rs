//! The `search` command runs plans that are chosen by coverage, or plain seeds for comparison.
//! `branch` runs the variants of one seed with a further fault.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Instant,
};

use clap::Args;
use fated_sim::{
    check::history::History,
    mutants,
    observe::trace::TraceMode,
    plan::Plan,
    run,
    search::{self, Search},
};

use super::{
    CommandResult, PoolArgs, file_error, plan_text,
    report::{self, BatchTotals},
};

/// Number of plans that are chosen before any of them runs. It does not depend on the number of
/// threads, so that a search is reproducible.
const ROUND_PLANS: u64 = 16;
/// Number of rounds between two lines of progress.
const ROUNDS_PER_LINE: u64 = 4;

/// Options of `search`.
#[derive(Args)]
pub struct SearchArgs {
    /// Number of runs.
    count: u64,
    #[command(flatten)]
    pool: PoolArgs,
    /// Run the unchanged plans of consecutive seeds, for comparison.
    #[arg(long)]
    plain: bool,
    /// Enable this planted bug, and stop at the first run that finds it.
    #[arg(long, value_name = "NAME")]
    planted: Option<String>,
    /// Directory for the plans of failing runs.
    #[arg(long, value_name = "DIR", default_value = "target/search")]
    save: PathBuf,
}

/// Options of `branch`.
#[derive(Args)]
pub struct BranchArgs {
    /// Seed whose run is repeated.
    seed: u64,
    /// Step of its trace after which the faults begin.
    step: u64,
    /// Directory for the plans of failing runs.
    #[arg(long, value_name = "DIR", default_value = "target/search")]
    save: PathBuf,
}

pub fn branch(args: &BranchArgs, json: bool) -> CommandResult {
    let (started, mut totals, mut passed) = (Instant::now(), BatchTotals::default(), true);
    for plan in search::branches(&Plan::draw(args.seed), args.step) {
        let report = run::run(plan.clone(), TraceMode::Hash);
        totals.add(&report);
        if report.violation.is_some() {
            let name = format!("branch-{}-{}-{}", args.seed, args.step, totals.seeds);
            save_failure(&args.save, &name, &plan, &report)?;
            passed = false;
        }
    }
    match json {
        true => println!("{}", totals.value(started.elapsed())),
        false => println!("{}", totals.line(started.elapsed())),
    }
    Ok(passed)
}

pub fn search(args: &SearchArgs, json: bool) -> CommandResult {
    if let Some(name) = &args.planted {
        mutants::find(name)?;
    }
    let started = Instant::now();
    let mut search = Search::new(args.pool.from);
    let mut totals = BatchTotals::default();
    let mut first_failure = None;
    while totals.seeds < args.count && (args.planted.is_none() || first_failure.is_none()) {
        let next_plan = |_| Plan {
            planted: args.planted.clone(),
            ..match args.plain {
                true => search.next_plain_plan(),
                false => search.next_plan(),
            }
        };
        let size = ROUND_PLANS.min(args.count - totals.seeds);
        let plans: Vec<Plan> = (0..size).map(next_plan).collect();
        let reports = args.pool.map(&plans, |plan| run::Report {
            history: History::default(),
            ..run::run(plan.clone(), TraceMode::Hash)
        });
        for (plan, report) in plans.into_iter().zip(reports) {
            totals.add(&report);
            if report.violation.is_some() {
                first_failure.get_or_insert(totals.seeds);
                let name = format!("run-{}-{}", args.pool.from, totals.seeds);
                save_failure(&args.save, &name, &plan, &report)?;
            }
            search.record(plan, &report.coverage);
        }
        if totals.seeds.is_multiple_of(ROUNDS_PER_LINE * ROUND_PLANS) {
            eprintln!("{}", coverage_line(&search, totals.seeds));
        }
    }
    if json {
        let mut line = totals.value(started.elapsed());
        line["situations"] = search.situations().into();
        line["cases"] = search.cases().into();
        line["first_failure"] = first_failure.into();
        println!("{line}");
    } else {
        println!("{}", totals.line(started.elapsed()));
        println!("{}", coverage_line(&search, totals.seeds));
        if let Some(run) = first_failure {
            println!("first failure in run {run}");
        }
    }
    Ok(first_failure.is_none())
}

fn save_failure(
    folder: &Path,
    name: &str,
    plan: &Plan,
    report: &run::Report,
) -> Result<(), String> {
    let file = folder.join(format!("{name}.json"));
    let written = fs::create_dir_all(folder).and_then(|()| fs::write(&file, plan_text(plan)));
    written.map_err(|error| file_error(&file, &error))?;
    let command = format!("replay {}", file.display());
    eprintln!("{}\n", report::failure(plan, report, &command));
    Ok(())
}

fn coverage_line(search: &Search, runs: u64) -> String {
    let (situations, cases) = (search.situations(), search.cases());
    format!("{runs} runs reached {situations} situations and covered {cases} cases")
}
