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
mod search;
mod shrink;
mod shrink_mutants;
mod soak;
mod twice;
mod view;

/// Result of a command: whether all checks passed, or the error that stopped the command.
type CommandResult = Result<bool, String>;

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
        files: OutputArgs,
    },
    /// Runs a batch of seeds and prints the counters.
    Soak(soak::SoakArgs),
    /// Runs a thousand seeds and prints the required counters. Fails if one is below its minimum.
    Counters(soak::CountersArgs),
    /// Runs plans whose faults aim at the least covered situations of members.
    Search(search::SearchArgs),
    /// Repeats a seed up to a step, and continues with each kind of fault.
    Branch(search::BranchArgs),
    /// Runs each seed twice and prints the first step that differs.
    Twice(twice::TwiceArgs),
    /// Enables each known bug and prints the number of seeds until its check detects it.
    Mutants(mutants::MutantsArgs),
    /// Prints the trace hash of each seed, for `twice --against`.
    Hashes(SeedArgs),
    /// Runs a plan from a file, either complete or reduced.
    Replay {
        /// Plan file, as written by `run --plan`.
        plan: PathBuf,
        #[command(flatten)]
        files: OutputArgs,
    },
    /// Writes a run, or two side by side, as an HTML page.
    View(view::ViewArgs),
    /// Reduces a failing plan to the faults and operations that reproduce the failure.
    Shrink(shrink::ShrinkArgs),
    /// Checks a history of the simulator or of a real cluster.
    Check {
        /// History file, as JSON lines.
        history: PathBuf,
    },
    /// Writes a valid history to a file, as sample input for the checkers.
    History(checkers::HistoryArgs),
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
struct OutputArgs {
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
struct SeedArgs {
    /// Number of seeds.
    count: u64,
    #[command(flatten)]
    pool: PoolArgs,
}

/// First seed and number of threads of a batch.
#[derive(Args)]
struct PoolArgs {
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
        _ => run::catch_panics(),
    }
    let outcome = match command {
        Command::Run {
            seed,
            recipes: with_recipes,
            files,
        } => {
            let flag = if with_recipes { " --recipes" } else { "" };
            let command = format!("run {seed}{flag}");
            replay::run_plan(plan_for_seed(seed, with_recipes), &command, &files, json)
        }
        Command::Soak(batch) => soak::soak(&batch, json),
        Command::Counters(args) => soak::soak(&args.batch(), json),
        Command::Search(args) => search::search(&args, json),
        Command::Branch(args) => search::branch(&args, json),
        Command::Twice(twice) => twice::twice(&twice, json),
        Command::Mutants(options) => mutants::mutants(&options, json),
        Command::Hashes(seeds) => twice::hashes(&seeds, json),
        Command::Replay { plan, files } => {
            let command = format!("replay {}", plan.display());
            read_plan(&plan).and_then(|plan| replay::run_plan(plan, &command, &files, json))
        }
        Command::View(args) => view::view(&args, json),
        Command::Shrink(args) => shrink::shrink(&args, json),
        Command::Check { history } => checkers::check(&history, json),
        Command::History(args) => checkers::write_history(&args, json),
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
        Err(reason) => {
            eprintln!("{reason}");
            if json {
                println!("{}", serde_json::json!({ "error": reason }));
            }
            ExitCode::from(2)
        }
    }
}

fn read_plan(file: &PathBuf) -> Result<Plan, String> {
    let text = fs::read_to_string(file).map_err(|error| file_error(file, &error))?;
    let plan: Plan = serde_json::from_str(&text).map_err(|error| file_error(file, &error))?;
    if let Some(name) = &plan.planted {
        fated_sim::mutants::find(name).map_err(|error| file_error(file, &error))?;
    }
    Ok(plan)
}

/// Returns the plan of a seed, or its variant with recipes.
fn plan_for_seed(seed: u64, with_recipes: bool) -> Plan {
    match with_recipes {
        true => recipes::draw(seed),
        false => Plan::draw(seed),
    }
}

fn plan_text(plan: &Plan) -> String {
    serde_json::to_string_pretty(plan).expect("plans are serializable")
}

fn file_error(file: &std::path::Path, error: &impl std::fmt::Display) -> String {
    format!("{}: {error}", file.display())
}
