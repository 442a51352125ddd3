//! Command-line interface of the simulator.
//!
//! Invariants:
//! - The exit status is 1 if a check failed, and 2 for invalid arguments or a file that cannot be
//!   read or written.
//! - With `--json`, the last line on standard output is one JSON object, even after an error. Only
//!   invalid arguments produce none.

use std::{fs, io::Write, path::PathBuf, process::ExitCode};

use clap::{Args, Parser, Subcommand};
use fated_sim::{
    plan::{Plan, recipes},
    run,
};

mod checkers;
mod mutants;
mod pool;
mod replay;
mod report;
mod shrink;
mod shrink_mutants;
mod soak;
mod twice;

/// Result of a command: whether all checks passed, or the error that stopped the command.
type Outcome = Result<bool, String>;

/// Runs simulated clusters under injected faults, reproducibly by seed.
#[derive(Parser)]
#[command(bin_name = "cargo sim")]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Print a JSON object as the last line.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Subcommand)]
enum Command {
    /// Runs one seed.
    Run {
        /// Seed that determines the whole run.
        seed: u64,
        /// Let clients run only the recipes of `examples/`.
        #[arg(long)]
        recipes: bool,
        #[command(flatten)]
        files: Files,
    },
    /// Runs a batch of seeds and prints the counters.
    Soak(soak::Batch),
    /// Runs a thousand seeds and prints the required counters. Fails if one is below its minimum.
    Counters(soak::Counted),
    /// Runs each seed twice and prints the first step that differs.
    Twice(twice::Twice),
    /// Enables each known bug and prints the number of seeds until its check detects it.
    Mutants(mutants::Mutants),
    /// Prints the trace hash of each seed, for `twice --against`.
    Hashes(Seeds),
    /// Runs a plan from a file, either complete or reduced.
    Replay {
        /// Plan file, as written by `run --plan`.
        plan: PathBuf,
        #[command(flatten)]
        files: Files,
    },
    /// Reduces a failing plan to the faults and operations that reproduce the failure.
    Shrink(shrink::Cut),
    /// Checks a history of the simulator or of a real cluster.
    Check {
        /// History file, as JSON lines.
        history: PathBuf,
    },
    /// Writes a valid history to a file, as sample input for the checkers.
    History(checkers::Made),
    /// Verifies that the checkers reject each kind of corrupted history.
    Broken,
    /// Prints the plan of a seed.
    Plan {
        /// Seed that determines the whole run.
        seed: u64,
    },
}

/// Output files of a run.
#[derive(Args)]
struct Files {
    /// Write the trace of all steps to this file.
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Write the plan to this file.
    #[arg(long, value_name = "FILE")]
    plan: Option<PathBuf>,
    /// Write the history of client operations to this file.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
}

/// Range of consecutive seeds.
#[derive(Args)]
struct Seeds {
    /// Number of seeds.
    count: u64,
    #[command(flatten)]
    place: Place,
}

/// First seed and number of threads of a batch.
#[derive(Args)]
struct Place {
    /// First seed.
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    from: u64,
    /// Number of threads. Default: one for each core.
    #[arg(long, value_name = "THREADS")]
    jobs: Option<usize>,
}

/// Runs the command given on the command line and returns its exit status.
pub fn main() -> ExitCode {
    let Cli { command, json } = Cli::parse();
    match command {
        // These commands do not simulate, so a panic needs no failure report.
        Command::Check { .. } | Command::History(_) | Command::Broken | Command::Plan { .. } => (),
        Command::Run { .. }
        | Command::Soak(_)
        | Command::Counters(_)
        | Command::Twice(_)
        | Command::Mutants(_)
        | Command::Hashes(_)
        | Command::Shrink(_)
        | Command::Replay { .. } => run::catch_panics(),
    }
    let outcome = match command {
        Command::Run {
            seed,
            recipes: with_recipes,
            files,
        } => {
            let flag = if with_recipes { " --recipes" } else { "" };
            let command = format!("run {seed}{flag}");
            replay::one(plan_of(seed, with_recipes), &command, &files, json)
        }
        Command::Soak(batch) => soak::soak(&batch, json),
        Command::Counters(counted) => soak::soak(&counted.batch(), json),
        Command::Twice(twice) => twice::twice(&twice, json),
        Command::Mutants(options) => mutants::mutants(&options, json),
        Command::Hashes(seeds) => twice::hashes(&seeds, json),
        Command::Replay { plan, files } => {
            let command = format!("replay {}", plan.display());
            read_plan(&plan).and_then(|plan| replay::one(plan, &command, &files, json))
        }
        Command::Shrink(cut) => shrink::shrink(&cut, json),
        Command::Check { history } => checkers::check(&history, json),
        Command::History(made) => checkers::make(&made, json),
        Command::Broken => checkers::broken(json),
        Command::Plan { seed } => {
            let plan = Plan::draw(seed);
            let text = match json {
                true => serde_json::json!(plan).to_string(),
                false => plan_text(&plan),
            };
            // Ignore errors: the reader may close the pipe after the first lines.
            let _ = writeln!(std::io::stdout(), "{text}");
            Ok(true)
        }
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(why) => {
            eprintln!("{why}");
            if json {
                println!("{}", serde_json::json!({ "error": why }));
            }
            ExitCode::from(2)
        }
    }
}

fn read_plan(file: &PathBuf) -> Result<Plan, String> {
    let text = fs::read_to_string(file).map_err(|error| in_file(file, &error))?;
    serde_json::from_str(&text).map_err(|error| in_file(file, &error))
}

/// Returns the plan of a seed, or its variant with recipes.
fn plan_of(seed: u64, with_recipes: bool) -> Plan {
    match with_recipes {
        true => recipes::draw(seed),
        false => Plan::draw(seed),
    }
}

fn plan_text(plan: &Plan) -> String {
    serde_json::to_string_pretty(plan).expect("plans are serializable")
}

fn in_file(file: &std::path::Path, error: &impl std::fmt::Display) -> String {
    format!("{}: {error}", file.display())
}
