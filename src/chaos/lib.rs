//! Runs a command against a cluster with seeded faults: `fated chaos`. The interface is [`main`].
//!
//! A `trial` runs the command once against a `store`, or against those that `provider` starts for
//! it. The three members of a store run in this process, each with the event loop of `member`. It
//! records the traffic of the clients, and injects the faults that `source` assigns to `calls` and
//! `watches`. `cluster` restarts and replaces members, and `outcome` checks the history at the end.
//!
//! A `campaign` runs many seeds. `aim` derives their faults from a run without faults, `shrink`
//! reduces those of a failure, and `results` writes the verdicts for CI.
//!
//! Invariant: clients observe only what a correct etcd may show to a client that can pause.

#![forbid(unsafe_code)]

mod aim;
mod calls;
mod campaign;
mod cluster;
mod command;
mod connections;
mod flags;
mod layout;
mod leases;
mod member;
mod outcome;
mod process;
mod provider;
mod relay;
mod requests;
mod results;
mod run;
mod schedule;
mod script;
mod shrink;
mod source;
mod store;
mod summary;
mod suppressions;
mod trial;
mod watches;

use std::{
    ffi::OsString,
    fs::File,
    hash::{BuildHasher, RandomState},
    io::{self, Write},
    path::Path,
    process::ExitCode,
    sync::Arc,
};

use clap::Parser;
use fated_core::kernel::redact::redact;

use crate::{
    flags::ChaosFlags,
    schedule::FaultSchedule,
    source::FaultSource,
    trial::{TrialError, TrialRunner},
};

/// Exit code for a failure of `fated chaos` itself, as with `env` and `timeout`.
const FAILURE_CODE: u8 = 125;
/// Bound of random seeds, which keeps them easy to type.
const RANDOM_SEEDS: u64 = 1_000_000;

/// Runs `fated chaos` with the arguments of the process.
pub fn main() -> ExitCode {
    let arguments = Vec::from_iter(std::env::args_os().skip(1));
    if let [_, first, socket, rest @ ..] = &arguments[..]
        && first == provider::ETCD_ARGUMENT
    {
        return provider::run_etcd(Path::new(socket), rest);
    }
    let flags = match ChaosFlags::try_parse_from(&arguments) {
        Ok(flags) => flags,
        Err(error) if error.use_stderr() => {
            print_line(redact(&error.to_string()).trim_end());
            return ExitCode::from(2);
        }
        Err(help) => return output_code(help.print()),
    };
    if let Err(reason) = flags.validate() {
        print_line(&format!("error: {reason}"));
        return ExitCode::from(2);
    }
    let random = || RandomState::new().hash_one(0) % RANDOM_SEEDS;
    let seed = flags.seed.unwrap_or_else(random);
    if let Some(count) = flags.print_schedule {
        let faults = FaultSchedule::new(seed, &flags.faults, flags.rate).first(count.into());
        print_line(&format!("fated chaos: seed {seed}"));
        let text = String::from_iter(faults.iter().map(|fault| format!("{fault}\n")));
        return output_code(io::stdout().write_all(text.as_bytes()));
    }
    let (code, reason) = match run(flags, seed, &arguments[1..]) {
        Ok(code) | Err(TrialError::Exit(code)) => return ExitCode::from(code),
        Err(TrialError::Internal(reason) | TrialError::Unchecked(0, reason)) => {
            (FAILURE_CODE, reason)
        }
        Err(TrialError::Unchecked(code, reason)) => (code, reason),
    };
    print_line(&format!("fated chaos: {reason}"));
    ExitCode::from(code)
}

fn run(flags: ChaosFlags, seed: u64, arguments: &[OsString]) -> Result<u8, TrialError> {
    let suppressions = flags.suppressions.as_deref().map(suppressions::read);
    let runner = TrialRunner {
        suppressions: suppressions.transpose()?.unwrap_or_default().into(),
        timeout: flags.timeout,
        flags: Arc::new(flags),
    };
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start the runtime: {error}"))?;
    let code = match runner.flags.campaign.is_enabled() {
        true => runtime.block_on(campaign::run(runner)),
        false => runtime.block_on(run_once(&runner, seed, arguments)),
    };
    // An interrupted check may still run.
    runtime.shutdown_background();
    code
}

async fn run_once(
    runner: &TrialRunner,
    seed: u64,
    arguments: &[OsString],
) -> Result<u8, TrialError> {
    let flags = &runner.flags;
    let (title, source) = match &flags.schedule {
        Some(path) => (
            format!("schedule {}", path.display()),
            FaultSource::aimed(&script::read(path)?),
        ),
        None => (
            format!("seed {seed}"),
            FaultSource::random(FaultSchedule::new(seed, &flags.faults, flags.rate)),
        ),
    };
    if let Some(path) = &flags.report {
        File::create(path).map_err(|error| write_error(path, error))?;
    }
    let mut outcome = runner.run(source, &title).await?;
    let (code, repeat) = (outcome.end.code, flags.repeat_line(seed, arguments));
    print_line(&format!(
        "\nfated chaos: {title}, {}",
        outcome.end.describe()
    ));
    summary::print(&outcome, runner);
    if let Some(path) = &flags.report {
        let written = outcome.write_report(path, &title, &repeat);
        written.map_err(|reason| TrialError::Unchecked(code, reason))?;
        print_line(&format!("report: {}", path.display()));
    }
    print_line(&format!("repeat: {repeat}"));
    Ok(outcome.exit_code(flags.deny_warnings))
}

/// Returns the exit code of a command that only prints. Its reader may have closed the pipe.
fn output_code(written: io::Result<()>) -> ExitCode {
    match written {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            print_line(&format!("fated chaos: cannot write the output: {error}"));
            ExitCode::from(FAILURE_CODE)
        }
        Ok(()) | Err(_) => ExitCode::SUCCESS,
    }
}

/// Prints to standard error, whose reader may have closed the pipe.
fn print_line(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// Prints to standard output in one write. Its reader may have closed the pipe.
fn print_output(lines: impl Iterator<Item = String>) {
    let text = String::from_iter(lines.map(|line| line + "\n"));
    let _ = io::stdout().write_all(text.as_bytes());
}

fn write_error(path: &Path, error: io::Error) -> String {
    format!("cannot write {}: {error}", path.display())
}
