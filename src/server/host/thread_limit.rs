//! Handles threads that the system refuses, for example at the pids limit of a container.
//!
//! tokio panics if it cannot start a thread for an empty blocking pool, and OpenTelemetry if it
//! cannot start its only thread. Neither has a function that returns the error, so the programs
//! convert these panics to an exit. A serving process keeps a thread in each pool, for which
//! further work waits.

use std::{
    fmt::Display,
    io::{self, Write},
    panic, process,
    time::Duration,
};

use fated_platform::crash::abort_if_stderr_is_blocked;
use tokio::task::spawn_blocking;

/// Beginnings of the panic messages of tokio and OpenTelemetry. The cause follows.
const PANIC_PREFIXES: [&str; 2] = ["OS can't spawn worker thread: ", "Failed to spawn thread: "];
/// Time between two uses of a pool. tokio ends a thread that has been idle for 10 s.
const POOL_USE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the error of a refused thread with its remedy.
pub(crate) fn spawn_error(cause: impl Display) -> io::Error {
    io::Error::other(format!(
        "cannot start a thread: {cause}; raise the limit of threads (ulimit -u, or TasksMax=)"
    ))
}

/// Makes the process exit with status 1 if a dependency panics because of a refused thread.
/// Any panic aborts the process without a message if standard error is blocked.
pub fn install_panic_hook() {
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        abort_if_stderr_is_blocked();
        let payload = info.payload().downcast_ref::<String>();
        let mut prefixes = PANIC_PREFIXES.into_iter();
        if let Some(cause) = prefixes.find_map(|prefix| payload?.strip_prefix(prefix)) {
            let _ = writeln!(io::stderr(), "Error: {}", spawn_error(cause));
            process::exit(1);
        }
        previous(info);
    }));
}

/// Starts a thread in the blocking pool of the current runtime, and keeps one there. Unlike an
/// unlimited idle time, this lets the further threads of a burst end.
pub fn keep_pool_thread() {
    drop(spawn_blocking(|| ()));
    tokio::spawn(async {
        loop {
            tokio::time::sleep(POOL_USE_INTERVAL).await;
            let _ = spawn_blocking(|| ()).await;
        }
    });
}
