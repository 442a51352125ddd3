//! Commands for the checkers: check a history, generate a correct history, and test weakened
//! checkers.

use std::{
    fs::File,
    io::{BufReader, BufWriter},
    path::{Path, PathBuf},
    time::Instant,
};

use clap::Args;
use fated_sim::check::{
    self,
    broken::{self, generate},
};
use serde_json::json;

use super::{CommandResult, file_error, report::BatchTotals};

/// Checks a history of the simulator or of a real cluster.
pub fn check(file: &Path, json: bool) -> CommandResult {
    let started = Instant::now();
    let input = File::open(file).map_err(|error| file_error(file, &error))?;
    let report = check::run(BufReader::new(input)).map_err(|error| file_error(file, &error))?;
    let took = started.elapsed();
    if json {
        println!("{}", BatchTotals::from_check(&report).value(took));
    } else {
        println!("{report}");
        println!(
            "checked in {:.2} s, {:.2} million operations a minute",
            took.as_secs_f64(),
            report.ops as f64 * 60.0 / took.as_secs_f64() / 1e6
        );
    }
    Ok(report.is_ok())
}

/// Parameters of a generated history.
#[derive(Args)]
pub struct HistoryArgs {
    /// Number of operations.
    count: usize,
    /// File to write.
    file: PathBuf,
    /// Seed of the history.
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    from: u64,
    /// Percentage of requests, and of responses, that are lost.
    #[arg(long, default_value_t = 0)]
    unknown: u64,
    /// Number of concurrent watches.
    #[arg(long, default_value_t = 0)]
    watches: usize,
    /// Include the committed log.
    #[arg(long)]
    log: bool,
}

/// Writes a correct history with overlapping requests and lost responses, as input for the
/// checkers.
pub fn write_history(args: &HistoryArgs, json: bool) -> CommandResult {
    let shape = generate::HistoryParams {
        seed: args.from,
        ops: args.count,
        clients: 10,
        unknown: args.unknown,
        keys: 100,
        watches: args.watches,
        commits: args.log,
        ..generate::HistoryParams::default()
    };
    let history = generate::history(&shape);
    File::create(&args.file)
        .and_then(|file| history.write(BufWriter::with_capacity(1 << 20, file)))
        .map_err(|error| file_error(&args.file, &error))?;
    if json {
        let file = args.file.display().to_string();
        println!(
            "{}",
            json!({ "history": file, "operations": history.ops.len() })
        );
    }
    Ok(true)
}

/// Weakens the checkers one way after the other. Succeeds if the proof detects each weakness.
pub fn broken(json: bool) -> CommandResult {
    let proof = broken::proof();
    if json {
        let rows: serde_json::Map<_, _> = proof
            .rows
            .iter()
            .map(|row| (format!("{:?}", row.weakness), json!(row.missed.len())))
            .collect();
        let line = json!({
            "trials": proof.trials,
            "judged_wrong_by_intact_checkers": proof.failed,
            "missed_by_broken_checkers": rows,
            "holds": proof.holds(),
        });
        println!("{line}");
        return Ok(proof.holds());
    }
    println!(
        "{} trials, {} with the expected verdict from the intact checkers",
        proof.trials,
        proof.trials - proof.failed.len()
    );
    for name in &proof.failed {
        println!("  WRONG VERDICT: {name}");
    }
    println!(
        "{:<22} {:>6}  {:<10} for example",
        "broken checker", "missed", "proof"
    );
    for row in &proof.rows {
        let verdict = if row.missed.is_empty() {
            "UNNOTICED"
        } else {
            "red"
        };
        let example = row.missed.first().map_or("", String::as_str);
        let name = format!("{:?}", row.weakness);
        println!(
            "{name:<22} {:>6}  {verdict:<10} {example}",
            row.missed.len()
        );
    }
    Ok(proof.holds())
}
