//! Signals that end a command. A handler stays installed after its listener is dropped.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Installs the handlers of SIGINT and SIGTERM. Returns a future that waits for either signal, and
/// also receives one that arrives before its first poll.
pub fn listen_for_termination() -> io::Result<impl Future<Output = ()> + Send> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Returns when this process receives SIGINT or SIGTERM. The first poll installs the handlers.
pub async fn termination_signal() {
    if let Ok(termination) = listen_for_termination() {
        termination.await;
    }
}

/// Installs a handler for SIGHUP. Returns `None` if the signal is ignored, as under `nohup`.
pub fn listen_for_hangup() -> io::Result<Option<Signal>> {
    match fated_platform::is_hangup_ignored() {
        true => Ok(None),
        false => signal(SignalKind::hangup()).map(Some),
    }
}
