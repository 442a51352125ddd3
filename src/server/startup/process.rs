//! Entry point of the `fated` process: reads arguments and variables, and sets the exit code.

use std::{
    ffi::OsString,
    io::{ErrorKind, Write},
    process::ExitCode,
};

use fated_core::kernel::redact::redact;
use fated_platform::{early_stop, failpoint};

use super::start;
use crate::{
    config::{
        self,
        args::{Args, EarlyExit},
        logging::open_log,
    },
    embedded::Lifecycle,
    host::{signal, supervisor::Supervisor},
};

/// Runs the program. Reports its state to the supervisor.
pub fn main(supervisor: &Supervisor) -> ExitCode {
    // Any other process ends by the default effect of the signals until `signal::listen`.
    if std::process::id() == 1 {
        early_stop::enable();
    }
    // After a restart for a repair, the watchdog of the previous run would limit the start.
    supervisor.suspend_watchdog();
    if supervisor.is_present() {
        // `signal::listen` reports a handler that cannot be installed.
        let _ = signal::ignore_early_reloads();
    }
    let lossy = |text: OsString| text.to_string_lossy().into_owned();
    let variables = std::env::vars_os().map(|(name, value)| (lossy(name), lossy(value)));
    let arguments = std::env::args_os().skip(1).map(lossy);
    let args = match Args::parse(arguments, variables) {
        Ok(args) => args,
        Err(EarlyExit::Print(text)) => {
            return match std::io::stdout().write_all(text.as_bytes()) {
                Err(error) if error.kind() != ErrorKind::BrokenPipe => {
                    report_early_error(&format!("cannot write the output: {error}"))
                }
                Ok(()) | Err(_) => ExitCode::SUCCESS,
            };
        }
        Err(EarlyExit::Usage(text)) => {
            let _ = write!(std::io::stderr(), "{}", redact(&text));
            return ExitCode::from(2);
        }
        Err(EarlyExit::Fatal(text)) => return report_early_error(&text),
    };
    if failpoint::ENABLED
        && let Err(text) = super::failpoints::start()
    {
        return report_early_error(&text);
    }
    let log = match open_log(&args) {
        Ok(log) => log,
        Err(text) => return report_early_error(&text),
    };
    let lifecycle = Lifecycle {
        supervisor: supervisor.clone(),
        embedder: None,
        custom_loop: None,
    };
    let result = config::load(&args, &log).and_then(|config| start::run(&config, &log, lifecycle));
    let code = match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(text) => {
            supervisor.status(&redact(&text));
            log.error(&text, &[]);
            ExitCode::FAILURE
        }
    };
    log.flush();
    code
}

/// Prints an error that occurs before the log is open.
fn report_early_error(text: &str) -> ExitCode {
    let _ = writeln!(std::io::stderr(), "fated: {}", redact(text));
    ExitCode::FAILURE
}
