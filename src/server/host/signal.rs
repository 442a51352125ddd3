//! Signal handling. The first SIGTERM or SIGINT is sent to the event loop as an event, and a second
//! one exits immediately. Under systemd, SIGHUP triggers a reload. Otherwise it has its default
//! effect and terminates the process. Unused signals are ignored.
//!
//! SIGTERM and SIGINT are received on a thread of their own, because the main thread may run a log
//! write that never returns.

use std::{io, ops::RangeInclusive, sync::mpsc::channel, thread, time::Duration};

use fated_core::kernel::{Event, Signal};
use fated_platform::{self as platform, SIGNAL_COPY_TIME};
use serde_json::json;
use tokio::{
    runtime::{Builder, Runtime},
    signal::unix::{self, SignalKind, signal},
    sync::mpsc::UnboundedSender,
    task::spawn_blocking,
    time::{Instant, timeout},
};

use super::{log::Log, supervisor::Supervisor, thread_limit::spawn_error};

/// `SIGXCPU`, `SIGXFSZ`, `SIGVTALRM` and `SIGPROF` on all systems. If `SIGXFSZ` is ignored, a write
/// above the maximum file size returns an error.
const IGNORED_SIGNAL_NUMBERS: RangeInclusive<i32> = 24..=27;
/// Time from the first signal until the process exits with status 1. It exceeds the time for long
/// calls, and ends before Kubernetes kills the process at 30 s.
const STOP_TIME_MAX: Duration = Duration::from_secs(29);

/// Installs the signal handlers. Must be called within a runtime.
pub fn listen(events: UnboundedSender<Event>, log: Log, supervisor: Supervisor) -> io::Result<()> {
    if supervisor.is_present() {
        reopen_logs_on_hangup(log.clone(), supervisor.clone())?;
    }
    let (installed, result) = channel();
    // The thread builds its runtime itself, because dropping one within a runtime panics.
    let run = move || match install_stop_handlers() {
        Ok((runtime, signals)) => {
            let _ = installed.send(Ok(()));
            runtime.block_on(supervise_stop(signals, &events, &log, &supervisor));
            log.flush();
            std::process::exit(1);
        }
        Err(error) => drop(installed.send(Err(error))),
    };
    let thread = thread::Builder::new().name("signals".to_owned());
    thread.spawn(run).map_err(spawn_error)?;
    result.recv().map_err(io::Error::other)?
}

fn install_stop_handlers() -> io::Result<(Runtime, [unix::Signal; 2])> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let context = runtime.enter();
    let signals = [
        signal(SignalKind::terminate())?,
        signal(SignalKind::interrupt())?,
    ];
    drop(context);
    platform::early_stop::disable();
    Ok((runtime, signals))
}

/// Starts the stop at the first signal. Returns if the process must exit without completing it.
async fn supervise_stop(
    mut signals: [unix::Signal; 2],
    events: &UnboundedSender<Event>,
    log: &Log,
    supervisor: &Supervisor,
) {
    let fields = [("signal", json!(next_signal(&mut signals).await))];
    platform::restart::cancel();
    supervisor.stopping();
    log.info("received signal; shutting down", &fields);
    // Fails if the event loop has ended. Then the process is already exiting.
    let _ = events.send(Event::Signal(Signal::Terminate));
    let second = skip_copies(async || next_signal(&mut signals).await);
    match timeout(STOP_TIME_MAX, second).await {
        Ok(name) => log.warn(
            "received a second signal; exiting",
            &[("signal", json!(name))],
        ),
        Err(_) => {
            let message =
                "the stop has timed out, probably on a disk that does not respond; exiting";
            log.error(message, &[("timeout", json!(format!("{STOP_TIME_MAX:?}")))]);
        }
    }
}

/// Returns the first signal that arrives after `SIGNAL_COPY_TIME`.
async fn skip_copies(mut next: impl AsyncFnMut() -> &'static str) -> &'static str {
    let start = Instant::now();
    loop {
        let name = next().await;
        if start.elapsed() >= SIGNAL_COPY_TIME {
            return name;
        }
    }
}

/// Waits for SIGTERM or SIGINT, and returns its name in etcd's log.
async fn next_signal([terminate, interrupt]: &mut [unix::Signal; 2]) -> &'static str {
    tokio::select! {
        _ = terminate.recv() => "terminated",
        _ = interrupt.recv() => "interrupt",
    }
}

/// Ignores unused signals that terminate a process by default. Go programs ignore them as well, so
/// scripts can send them to etcd. Child processes have the default handlers.
pub fn ignore_unused() -> io::Result<()> {
    let named = [
        SignalKind::user_defined1(),
        SignalKind::user_defined2(),
        SignalKind::alarm(),
        SignalKind::io(),
    ];
    let numbers = IGNORED_SIGNAL_NUMBERS.chain(platform::platform_signals());
    ignore(named.into_iter().chain(numbers.map(SignalKind::from_raw)))
}

/// Ignores SIGHUP until [`listen`] handles it. systemd does not restart a running service that this
/// signal has ended, and a member counts as running while it restarts for a repair.
pub(crate) fn ignore_early_reloads() -> io::Result<()> {
    ignore([SignalKind::hangup()].into_iter())
}

fn ignore(mut kinds: impl Iterator<Item = SignalKind>) -> io::Result<()> {
    // Installing a handler requires a runtime. The handler remains after the runtime has been
    // dropped.
    let runtime = Builder::new_current_thread().enable_io().build()?;
    let _context = runtime.enter();
    kinds.try_for_each(|kind| signal(kind).map(drop))
}

/// Reopens the log files on SIGHUP, for example after a log rotation tool has renamed them. No
/// other configuration is reloaded.
fn reopen_logs_on_hangup(log: Log, supervisor: Supervisor) -> io::Result<()> {
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            // The end of a reload would also complete the start of the unit.
            let supervisor = supervisor.was_ready().then(|| supervisor.clone());
            let (log, supervisor) = (log.clone(), supervisor.unwrap_or_default());
            let reload = spawn_blocking(move || {
                let notified = supervisor.reloading();
                let errors = log.reopen();
                if errors.is_empty() {
                    log.info("reopened the log files", &[]);
                }
                for error in errors {
                    let message = "cannot reopen a log file; keeping the previous one";
                    log.warn(message, &[("error", json!(error))]);
                }
                if let Err(error) = notified.and_then(|()| supervisor.ready()) {
                    let fields = [("error", json!(error.to_string()))];
                    log.error("failed to notify systemd of a reload", &fields);
                }
            });
            // Fails only after a panic, which is a bug. The next signal starts a new reload.
            let _ = reload.await;
        }
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn copies_of_the_first_signal_do_not_end_the_process() {
        let mut names = ["copy", "copy", "second"].into_iter();
        let next = async || {
            let name = names.next().unwrap();
            if name == "second" {
                tokio::time::sleep(SIGNAL_COPY_TIME).await;
            }
            name
        };
        assert_eq!(skip_copies(next).await, "second");
    }
}
