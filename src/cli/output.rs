//! Replaces the printing macros of the standard library in this crate, because those panic if a
//! write fails, for example after the terminal or the reader of a pipe has closed.
//!
//! A command continues after such a failure, so that it is not cut off between two changes.

use std::{
    fmt::Arguments,
    io::{self, ErrorKind, Write},
    process::ExitCode,
    sync::{OnceLock, mpsc},
    thread,
    time::Duration,
};

use fated_core::kernel::redact::redact;
use tokio::sync::Semaphore;

use crate::failure::Failure;

/// First error of standard output, other than a closed pipe.
static STDOUT_ERROR: OnceLock<io::Error> = OnceLock::new();
/// Limits the threads that write a warning. Further warnings are dropped.
static WARNING_THREADS: Semaphore = Semaphore::const_new(8);
/// Time that the caller waits for its warning, so that lines normally keep their order. All waits
/// for a blocked standard error together are shorter than a lease.
const WARNING_WAIT_MAX: Duration = Duration::from_millis(100);

macro_rules! print {
    ($($argument:tt)+) => {{
        $crate::output::to_stdout(format_args!($($argument)+), "");
    }};
}

macro_rules! println {
    ($($argument:tt)+) => {{
        $crate::output::to_stdout(format_args!($($argument)+), "\n");
    }};
}

macro_rules! eprint {
    ($($argument:tt)+) => {{
        $crate::output::to_stderr(format_args!($($argument)+), "");
    }};
}

macro_rules! eprintln {
    ($($argument:tt)+) => {{
        $crate::output::to_stderr(format_args!($($argument)+), "\n");
    }};
}

/// Writes to standard output, and keeps an error for `exit_code`.
pub(crate) fn to_stdout(text: Arguments<'_>, end: &str) {
    if let Err(error) = write!(io::stdout(), "{text}{end}")
        && error.kind() != ErrorKind::BrokenPipe
    {
        let _ = STDOUT_ERROR.set(error);
    }
}

/// Writes to standard error without secrets, and ignores an error.
pub(crate) fn to_stderr(text: Arguments<'_>, end: &str) {
    let _ = write!(io::stderr(), "{}{end}", redact(&text.to_string()));
}

/// Prints a warning on another thread. A full pipe or a suspended terminal would otherwise stop all
/// tasks of the caller's runtime, such as those that renew a lock or report its loss.
pub(crate) fn warn(text: &str) {
    let Ok(permit) = WARNING_THREADS.try_acquire() else {
        return;
    };
    let text = text.to_owned();
    let (sender, written) = mpsc::channel::<()>();
    let _ = thread::Builder::new().spawn(move || {
        to_stderr(format_args!("Warning: {text}"), "\n");
        drop((permit, sender));
    });
    let _ = written.recv_timeout(WARNING_WAIT_MAX);
}

/// Prints the error and returns the exit code of the process. A command also fails if a part of its
/// output is lost, unless the reader has closed the pipe.
pub(crate) fn exit_code(result: Result<(), Failure>) -> ExitCode {
    let failure = match (result, STDOUT_ERROR.get()) {
        (Ok(()), None) => return ExitCode::SUCCESS,
        (Ok(()), Some(error)) => Failure::error(format!("cannot write the output: {error}")),
        (Err(failure), _) => failure,
    };
    if let Some(text) = &failure.text {
        to_stderr(format_args!("Error: {text}"), "\n");
    }
    ExitCode::from(failure.code)
}
