//! The `twice` and `hashes` commands check that a seed always gives the same run. They compare each
//! step within one process, and the trace hash with another process or an earlier build.

use std::{collections::BTreeMap, env, fs, path::PathBuf, process::Command, time::Instant};

use clap::Args;
use fated_sim::{
    observe::trace::TraceMode,
    plan::Plan,
    run::{self, Report},
};

use super::{
    CommandResult, SeedArgs, file_error,
    report::{self, BatchTotals},
};

/// Options of `twice`.
#[derive(Args)]
pub struct TwiceArgs {
    #[command(flatten)]
    seeds: SeedArgs,
    /// Use LMDB in one of the two runs only.
    #[arg(long)]
    lmdb: bool,
    /// Also compare with a run of the same seed in another process.
    #[arg(long)]
    processes: bool,
    /// Compare with the output of `hashes`, for example from an earlier build.
    #[arg(long, value_name = "FILE")]
    against: Option<PathBuf>,
}

pub fn twice(options: &TwiceArgs, json: bool) -> CommandResult {
    let started = Instant::now();
    let known = match &options.against {
        Some(file) => {
            let text = fs::read_to_string(file).map_err(|error| file_error(file, &error))?;
            parse_hashes(&text).map_err(|error| file_error(file, &error))?
        }
        None => BTreeMap::new(),
    };
    let mut totals = BatchTotals::default();
    options.seeds.pool.for_each_seed(
        options.seeds.count,
        || true,
        |seed| {
            let (report, mut difference) = compare(seed, options.lmdb);
            if difference.is_none() && options.processes {
                difference = compare_with_process(seed, report.hash);
            }
            if difference.is_none() && options.against.is_some() {
                difference = compare_with_saved(seed, report.hash, &known);
            }
            (report, difference)
        },
        |seed, (report, difference)| {
            totals.add(&report);
            if !json {
                let word = match (&difference, &report.violation) {
                    (Some(_), _) => "DIFFERENT",
                    (None, None) => "the same, twice",
                    (None, Some(_)) => "BROKEN, twice",
                };
                let (steps, hash) = (report.steps, report.hash);
                println!("seed {seed:<8} {word:<16} {steps:>8} steps  {hash:016x}");
            }
            if report.violation.is_some() {
                let failure_report =
                    report::failure(&Plan::draw(seed), &report, &format!("run {seed}"));
                eprintln!("{failure_report}\n");
            }
            if let Some(message) = difference {
                eprintln!("{message}");
                totals.add_difference(seed, message);
            }
        },
    );
    let real = started.elapsed();
    if json {
        println!("{}", totals.value(real));
    } else {
        println!("{}", totals.line(real));
    }
    Ok(totals.failures.is_empty())
}

/// Prints the trace hash of each seed, in ascending order.
pub fn hashes(seeds: &SeedArgs, json: bool) -> CommandResult {
    let started = Instant::now();
    let mut totals = BatchTotals::default();
    let mut lines = BTreeMap::new();
    let mut next = seeds.pool.from;
    seeds.pool.for_each_seed(
        seeds.count,
        || true,
        |seed| run::run(Plan::draw(seed), TraceMode::Hash),
        |seed, report| {
            // Seeds that break a guarantee have a hash too.
            lines.insert(seed, report.hash);
            totals.add(&report);
            if let Some(violation) = &report.violation {
                let guarantee = &violation.guarantee;
                eprintln!("broken: {guarantee}\nreplay: cargo sim run {seed}");
            }
            while let Some(hash) = lines.remove(&next) {
                println!("{next} {hash:016x}");
                next += 1;
            }
        },
    );
    if json {
        println!("{}", totals.value(started.elapsed()));
    }
    Ok(totals.failures.is_empty())
}

fn parse_hashes(text: &str) -> Result<BTreeMap<u64, u64>, String> {
    let line = |line: &str| {
        let (seed, hash) = line.split_once(' ')?;
        Some((seed.parse().ok()?, u64::from_str_radix(hash, 16).ok()?))
    };
    let lines = text.lines().filter(|text| !text.is_empty());
    lines
        .map(|text| line(text).ok_or_else(|| format!("expected a seed and its hash: {text}")))
        .collect()
}

/// Runs a seed twice in this process and returns the first difference. The second run changes
/// conditions that must not affect the result, and with `lmdb` the type of the store.
fn compare(seed: u64, lmdb: bool) -> (Report, Option<String>) {
    let plan = |flips| {
        let mut plan = Plan::draw(seed);
        plan.disks.lmdb ^= flips;
        plan
    };
    let both = |keep: TraceMode| {
        let first = run::run(plan(false), keep.clone());
        (first, run::run_with_other_runtime_seed(plan(lmdb), keep))
    };
    let (mut first, second) = both(TraceMode::Marks);
    let marks = std::mem::take(&mut first.marks);
    if marks == second.marks && first.violation == second.violation {
        return (first, None);
    }
    let pairs = marks.iter().zip(&second.marks);
    let step = pairs.take_while(|(one, other)| one == other).count();
    let mut message = format!("seed {seed} differs from step {} on", step + 1);
    let (one, other) = both(TraceMode::Lines);
    let mut lines = one.lines.iter().zip(&other.lines);
    if let Some((one, other)) = lines.find(|(one, other)| one != other) {
        message += &format!("\n  {one}\n  {other}");
    }
    (first, Some(message))
}

/// Runs the seed in another process and returns the difference, if any.
fn compare_with_process(seed: u64, hash: u64) -> Option<String> {
    let run = || {
        let program = env::current_exe()?;
        let from = seed.to_string();
        let words = ["hashes", "1", "--jobs", "1", "--from", from.as_str()];
        Command::new(program).args(words).output()
    };
    let other = match run() {
        Ok(output) => parse_hashes(&String::from_utf8_lossy(&output.stdout)),
        Err(error) => Err(error.to_string()),
    };
    match other.map(|hashes| hashes.get(&seed).copied()) {
        Ok(Some(other)) if other == hash => None,
        Ok(other) => Some(format!(
            "seed {seed} is {hash:016x} here and {other:016x?} in another process"
        )),
        Err(error) => Some(format!("seed {seed} in another process: {error}")),
    }
}

/// Compares the hash of a seed with a known one and returns the difference, if any.
fn compare_with_saved(seed: u64, hash: u64, known: &BTreeMap<u64, u64>) -> Option<String> {
    match known.get(&seed) {
        Some(before) if *before == hash => None,
        Some(before) => Some(format!("seed {seed} was {before:016x} and is {hash:016x}")),
        None => Some(format!("seed {seed} is not in the file to compare with")),
    }
}
