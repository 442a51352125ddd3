//! Output of the simulator: one line per run, totals of a batch, and reports of failures.

use std::{
    env,
    io::{IsTerminal, Write, stderr},
    process::Command,
    sync::OnceLock,
    time::Duration,
};

use fated_sim::{
    check,
    counters::{
        Counters,
        required::{self, RequiredCounter},
    },
    observe::{relevant::relevant_lines, trace::TraceMode},
    plan::Plan,
    run::{self, Report},
};
use serde_json::json;

/// Maximum number of trace lines in the report of a failure.
const LINES_SHOWN: usize = 40;
/// Maximum length of a failure message in the totals of a batch, in characters.
const MESSAGE_CHARS_MAX: usize = 1000;

/// Totals of several runs. Its size does not depend on their number, except for the failures.
#[derive(Default)]
pub struct BatchTotals {
    pub seeds: u64,
    pub failures: Vec<SeedFailure>,
    pub counters: Counters,
    simulated: Duration,
    operations: usize,
    steps: u64,
    hash: u64,
}

/// Seed that broke a guarantee.
pub struct SeedFailure {
    pub seed: u64,
    guarantee: String,
    message: String,
}

impl BatchTotals {
    /// Adds a run. The order of the runs does not matter.
    pub fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.counters.merge(&report.counters);
        self.simulated += report.simulated;
        self.operations += report.operations;
        self.steps += report.steps;
        // A sum does not depend on the order of the runs, but still differs if one hash differs.
        self.hash = self.hash.wrapping_add(report.hash);
        if let Some(violation) = &report.violation {
            self.failures.push(SeedFailure {
                seed: report.seed,
                guarantee: violation.guarantee.clone(),
                message: violation.message.chars().take(MESSAGE_CHARS_MAX).collect(),
            });
            self.failures.sort_by_key(|failure| failure.seed);
        }
    }

    /// Adds the totals of another tally, without its failures.
    pub fn merge(&mut self, other: &Self) {
        self.seeds += other.seeds;
        self.counters.merge(&other.counters);
        self.simulated += other.simulated;
        self.operations += other.operations;
        self.steps += other.steps;
        self.hash = self.hash.wrapping_add(other.hash);
    }

    /// Adds a seed that gave different results in two runs.
    pub fn add_difference(&mut self, seed: u64, message: String) {
        let guarantee = "the same seed, the same run".to_owned();
        self.failures.push(SeedFailure {
            seed,
            guarantee,
            message,
        });
        self.failures.sort_by_key(|failure| failure.seed);
    }

    /// Returns the totals of a checked history.
    pub fn from_check(report: &check::CheckReport) -> Self {
        let failures = report.violations.iter().map(|violation| SeedFailure {
            seed: 0,
            guarantee: format!("{:?}", violation.guarantee),
            message: violation.to_string(),
        });
        Self {
            failures: failures.collect(),
            operations: report.ops,
            steps: report.steps,
            ..Self::default()
        }
    }

    /// Returns the totals as a JSON object, which is displayed on one line.
    pub fn value(&self, real: Duration) -> serde_json::Value {
        let counters: serde_json::Map<String, serde_json::Value> = self
            .counters
            .iter()
            .map(|(name, count)| (name.to_owned(), json!(count)))
            .collect();
        let failures = self.failures.iter().map(|failure| {
            json!({
                "seed": failure.seed,
                "guarantee": failure.guarantee,
                "story": failure.message,
            })
        });
        json!({
            "commit": commit(),
            "seeds": self.seeds,
            "failed": self.failures.len(),
            "failures": failures.collect::<Vec<_>>(),
            "simulated_seconds": self.simulated.as_secs_f64(),
            "real_seconds": real.as_secs_f64(),
            "operations": self.operations,
            "steps": self.steps,
            "trace_hash": format!("{:016x}", self.hash),
            "counters": counters,
        })
    }

    /// Returns the totals as one readable line.
    pub fn line(&self, real: Duration) -> String {
        let seconds = real.as_secs_f64().max(0.001);
        format!(
            "{} seeds in {seconds:.1} s ({:.0} a minute), {} operations, {:.0} simulated seconds \
             ({:.0} a second), {} failed",
            self.seeds,
            self.seeds as f64 * 60.0 / seconds,
            self.operations,
            self.simulated.as_secs_f64(),
            self.simulated.as_secs_f64() / seconds,
            self.failures.len(),
        )
    }
}

/// Returns the result of a run as one readable line.
pub fn line(report: &Report) -> String {
    format!(
        "seed {:<8} {} {:>6} operations {:>8} steps {:>7.1} s simulated {:>6.2} s real  {:016x}",
        report.seed,
        match report.violation {
            None => "ok    ",
            Some(_) => "BROKEN",
        },
        report.operations,
        report.steps,
        report.simulated.as_secs_f64(),
        report.real.as_secs_f64(),
        report.hash,
    )
}

/// Returns all counters, one per line.
pub fn table(counters: &Counters) -> String {
    let line = |(name, count): (&str, u64)| format!("{count:>12}  {name}\n");
    counters.iter().map(line).collect()
}

/// Returns the required counters with their minimum, then all other counters, then those below
/// their minimum.
pub fn required(all: &[RequiredCounter], counters: &Counters, seeds: u64) -> String {
    let missing = required::missing(all.to_vec(), counters, seeds);
    let mut text = format!("{:>12} {:>10} {:>8}\n", "count", "per seed", "in 1000");
    let mut line = |name: &str, least: &str, meaning: &str| {
        let count = counters.get(name);
        let each = count as f64 / seeds.max(1) as f64;
        text += &format!("{count:>12} {each:>10.3} {least:>8}  {name}{meaning}\n");
    };
    for item in all {
        line(
            item.name,
            &item.least.to_string(),
            &format!(": {}", item.meaning),
        );
    }
    for (name, _) in counters.iter() {
        if all.iter().all(|item| item.name != name) {
            line(name, "", "");
        }
    }
    for item in missing {
        let (name, count, least) = (item.name, counters.get(item.name), item.least);
        text += &format!("MISSING: {name}: {count} times, not {least}\n");
    }
    text
}

/// Returns the report of a failure. It runs the plan again to record the trace, which works because
/// a plan always gives the same run.
pub fn failure(plan: &Plan, report: &Report, command: &str) -> String {
    let Some(violation) = &report.violation else {
        return String::new();
    };
    let rerun = run::run(
        plan.clone(),
        violation.at.map_or(TraceMode::Lines, TraceMode::Until),
    );
    let mut text = String::new();
    for line in relevant_lines(&rerun.lines, &violation.message, LINES_SHOWN) {
        text += line;
        text.push('\n');
    }
    text += &format!("seed:   {}\n", plan.seed);
    text += &format!("commit: {}\n", commit());
    text += &format!("broken: {}\n  {}\n", violation.guarantee, violation.message);
    if rerun.hash != report.hash {
        text += &format!(
            "the second run differed: {:016x}, then {:016x}\n",
            report.hash, rerun.hash
        );
    }
    if let Some((_, arguments)) = command.split_once(' ') {
        text += &format!("view:   cargo sim view {arguments}\n");
    }
    text += &format!("replay: cargo sim {command} --trace trace.txt");
    text
}

/// Prints a line of progress to standard error. On a terminal, it replaces the previous one.
pub fn show_progress(line: &str) {
    if stderr().is_terminal() {
        eprint!("\r{line}\x1b[K");
        // Errors of the flush are ignored.
        drop(stderr().flush());
    } else {
        eprintln!("{line}");
    }
}

/// Erases the line of progress from a terminal.
pub fn clear_progress() {
    if stderr().is_terminal() {
        eprint!("\r\x1b[K");
    }
}

/// Returns the commit of the source tree, with a `+` if tracked files are modified.
pub fn commit() -> &'static str {
    static COMMIT: OnceLock<String> = OnceLock::new();
    COMMIT.get_or_init(|| {
        // Cargo sets the directory of the package. Without it, use the current directory.
        let at = env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| ".".into());
        let git = |words: &[&str]| {
            let output = Command::new("git").arg("-C").arg(&at).args(words).output();
            let output = output.ok().filter(|output| output.status.success())?;
            String::from_utf8(output.stdout).ok()
        };
        let Some(hash) = git(&["rev-parse", "--short=12", "HEAD"]) else {
            return "unknown".to_owned();
        };
        let changes = git(&["status", "--porcelain", "--untracked-files=no"]);
        let changed = changes.is_none_or(|changes| !changes.is_empty());
        format!("{}{}", hash.trim(), if changed { "+" } else { "" })
    })
}
