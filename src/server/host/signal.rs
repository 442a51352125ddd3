//! Signal handling. The first SIGTERM or SIGINT is sent to the event loop as an event, and a second
//! one exits immediately. Under systemd, SIGHUP triggers a reload. Otherwise it has its default
//! effect and terminates the process. Unused signals are ignored.

use std::{io, ops::RangeInclusive};

use fated_core::kernel::{Event, Signal};
use fated_platform as platform;
use serde_json::json;
use tokio::{
    runtime::Builder,
    signal::unix::{SignalKind, signal},
    sync::mpsc::UnboundedSender,
    task::spawn_blocking,
};

use super::{log::Log, supervisor::Supervisor};

/// `SIGXCPU`, `SIGXFSZ`, `SIGVTALRM` and `SIGPROF` on all systems. If `SIGXFSZ` is ignored, a write
/// above the maximum file size returns an error.
const IGNORED_SIGNAL_NUMBERS: RangeInclusive<i32> = 24..=27;

/// Installs the signal handlers. Must be called within a runtime.
pub fn listen(events: UnboundedSender<Event>, log: Log, supervisor: Supervisor) -> io::Result<()> {
    if supervisor.is_present() {
        reopen_logs_on_hangup(log.clone(), supervisor.clone())?;
    }
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::spawn(async move {
        for round in 0.. {
            let name = tokio::select! {
                _ = terminate.recv() => "terminated",
                _ = interrupt.recv() => "interrupt",
            };
            let fields = [("signal", json!(name))];
            if round > 0 {
                log.warn("received a second signal; exiting", &fields);
                log.flush();
                std::process::exit(1);
            }
            supervisor.stopping();
            log.info("received signal; shutting down", &fields);
            // Fails if the event loop has ended. Then the process is already exiting.
            let _ = events.send(Event::Signal(Signal::Terminate));
        }
    });
    Ok(())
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
    // Installing a handler requires a runtime. The handler remains after the runtime has been
    // dropped.
    let runtime = Builder::new_current_thread().enable_io().build()?;
    let _context = runtime.enter();
    let mut kinds = named.into_iter().chain(numbers.map(SignalKind::from_raw));
    kinds.try_for_each(|kind| signal(kind).map(drop))
}

/// Reopens the log files on SIGHUP, for example after a log rotation tool has renamed them. No
/// other configuration is reloaded.
fn reopen_logs_on_hangup(log: Log, supervisor: Supervisor) -> io::Result<()> {
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            let (log, supervisor) = (log.clone(), supervisor.clone());
            let reload = spawn_blocking(move || {
                let notified = supervisor.reloading();
                for reason in log.reopen() {
                    log.warn(&reason, &[]);
                }
                log.info("reopened the log files", &[]);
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
