//! Runs a command against a cluster with seeded faults: `fated chaos`. The interface is [`main`].
//!
//! Three members run in this process, each with the event loop of `member`. It records the traffic
//! of the clients, and injects the faults that `schedule` assigns to `calls` and `watches`.
//! `cluster` restarts and replaces members, and `summary` checks the history at the end.
//!
//! Invariant: clients observe only behavior that a correct etcd may show.

#![forbid(unsafe_code)]

mod calls;
mod cluster;
mod command;
mod flags;
mod layout;
mod member;
mod relay;
mod requests;
mod run;
mod schedule;
mod summary;
mod watches;

use std::{
    ffi::OsString,
    fs::{File, Permissions},
    hash::{BuildHasher, RandomState},
    io::{self, BufWriter, ErrorKind, Write},
    os::unix::fs::PermissionsExt,
    path::Path,
    process::ExitCode,
    sync::Arc,
};

use clap::Parser;
use fated_checker::history::Meta;
use fated_record::Recorder;
use fated_report::Timeline;
use tokio::{sync::oneshot, task::spawn_blocking};

use crate::{
    cluster::ChaosCluster,
    command::{StopSignals, signal_code},
    flags::{ChaosFlags, EndpointForm, shell_word},
    layout::ClusterLayout,
    run::SharedRun,
    schedule::FaultSchedule,
};

/// Exit code for a failure of `fated chaos` itself, as with `env` and `timeout`.
const FAILURE_CODE: u8 = 125;
/// Bound of random seeds, which keeps them easy to type.
const RANDOM_SEEDS: u64 = 1_000_000;

/// Runs `fated chaos` with the arguments of the process.
pub fn main() -> ExitCode {
    let arguments = Vec::from_iter(std::env::args_os().skip(1));
    let flags = ChaosFlags::parse_from(&arguments);
    if let Err(reason) = flags.validate() {
        print_line(&format!("error: {reason}"));
        return ExitCode::from(2);
    }
    let random = || RandomState::new().hash_one(0) % RANDOM_SEEDS;
    let seed = flags.seed.unwrap_or_else(random);
    if let Some(count) = flags.print_schedule {
        let faults = FaultSchedule::new(seed, &flags.faults, flags.rate).first(count.into());
        print_line(&format!("fated chaos: seed {seed}"));
        print_output(faults.iter().map(ToString::to_string));
        return ExitCode::SUCCESS;
    }
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start the runtime: {error}"));
    let code = runtime.and_then(|runtime| {
        let code = runtime.block_on(run_and_summarize(&flags, seed, &arguments[1..]));
        // An interrupted check may still run.
        runtime.shutdown_background();
        code
    });
    ExitCode::from(code.unwrap_or_else(|reason| {
        print_line(&format!("fated chaos: {reason}"));
        FAILURE_CODE
    }))
}

async fn run_and_summarize(
    flags: &ChaosFlags,
    seed: u64,
    arguments: &[OsString],
) -> Result<u8, String> {
    let signals = StopSignals::install();
    let mut signals = signals.map_err(|error| format!("cannot listen for signals: {error}"))?;
    let directory = tempfile::Builder::new()
        .prefix("fated-chaos-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir()
        .map_err(|error| format!("cannot create a directory: {error}; set TMPDIR"))?;
    let layout = Arc::new(ClusterLayout::new(flags, directory.path())?);
    let create = |path: &Path| File::create(path).map_err(|error| write_error(path, error));
    let report = flags.report.as_deref().map(create).transpose()?;
    let report = flags.report.clone().zip(report);
    let history = flags.history.clone();
    let history = history.unwrap_or_else(|| directory.path().join("history.jsonl"));
    if history.exists() && !history.is_file() {
        let path = history.display();
        return Err(format!("{path} is not a regular file; change --history"));
    }
    let recorder = Recorder::new(BufWriter::new(create(&history)?), Meta::default());
    let recorder = recorder.map_err(|error| write_error(&history, error))?;
    let (title, repeat) = (format!("seed {seed}"), flags.repeat_line(seed, arguments));
    let timeline = report.is_some().then(|| {
        let mut timeline = Timeline::new(format!("fated chaos, {title}"));
        timeline.add_fact("repeat", &repeat);
        timeline
    });
    let schedule = FaultSchedule::new(seed, &flags.faults, flags.rate);
    let run = SharedRun::new(schedule, recorder, timeline);
    let endpoints = layout.endpoints(EndpointForm::Urls);
    print_line(&format!("fated chaos: {title}, members at {endpoints}"));

    let code = match run_cluster(flags, layout, &run, &mut signals).await? {
        RunEnd::Completed(code) => code,
        RunEnd::NotStarted(code) => return Ok(code),
    };
    print_line(&format!("\nfated chaos: {title}, exit code {code}"));
    let run = run.into_inner().ok_or("a member has panicked")?;
    let summary = spawn_blocking(move || summary::summarize(run, &history, report));
    let own_code = tokio::select! {
        result = summary => match result.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(()) => 0,
            Err(reason) => {
                print_line(&format!("fated chaos: {reason}"));
                FAILURE_CODE
            }
        },
        signal = signals.next() => signal_code(signal.as_raw()),
    };
    print_line(&format!("repeat: {repeat}"));
    Ok(if code == 0 { own_code } else { code })
}

/// End of a run, with its exit code.
enum RunEnd {
    Completed(u8),
    /// No client has run, so there is no summary.
    NotStarted(u8),
}

/// Runs the members until the command has ended.
async fn run_cluster(
    flags: &ChaosFlags,
    layout: Arc<ClusterLayout>,
    run: &SharedRun,
    signals: &mut StopSignals,
) -> Result<RunEnd, String> {
    let variables = layout.variables(flags);
    let login = flags
        .login()
        .map(|(name, password)| [name, password].map(String::from));
    let ((started, ready), shared) = (oneshot::channel(), run.clone());
    let supervisor = spawn_blocking(move || {
        let cluster = ChaosCluster::start(layout, shared)?;
        if let Some([name, password]) = login {
            cluster.require_user(&name, &password)?;
        }
        // Fails after a signal.
        let _ = started.send(());
        cluster.supervise();
        Ok::<(), String>(())
    });
    let end = tokio::select! {
        ready = ready => match ready {
            Ok(()) => Some(serve_clients(flags, variables, signals).await),
            Err(_) => None,
        },
        signal = signals.next() => Some(RunEnd::NotStarted(signal_code(signal.as_raw()))),
    };
    run.lock().request_stop();
    let failure = supervisor.await.map_err(|error| error.to_string())?.err();
    end.ok_or_else(|| run.lock().problems.pop().or(failure).unwrap_or_default())
}

async fn serve_clients(
    flags: &ChaosFlags,
    variables: Vec<(String, String)>,
    signals: &mut StopSignals,
) -> RunEnd {
    let Some((program, arguments)) = flags.command.split_first() else {
        let has_password = |name: &str| matches!(name, "ETCD_PASSWORD" | "ETCDCTL_USER");
        print_output(
            variables
                .iter()
                .map(|(name, value)| match has_password(name) {
                    true => format!("# set {name} from --user"),
                    false => format!("export {name}={}", shell_word(value)),
                }),
        );
        print_line("fated chaos: serving until Ctrl-C");
        signals.next().await;
        return RunEnd::Completed(0);
    };
    match command::run(program, arguments, variables, signals).await {
        Ok(code) => RunEnd::Completed(code),
        Err(error) => {
            print_line(&format!("fated chaos: cannot run {program:?}: {error}"));
            // The codes are those of a shell.
            RunEnd::NotStarted(match error.kind() {
                ErrorKind::NotFound => 127,
                _ => 126,
            })
        }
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
