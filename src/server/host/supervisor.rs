//! Notifications to systemd with the `sd_notify` protocol. Each notification is a datagram with
//! lines `NAME=value`, sent to the socket in `NOTIFY_SOCKET`. A unit with `Type=notify` counts as
//! started after `READY=1`. A unit with a watchdog is restarted if `WATCHDOG=1` is missing for too
//! long.
//!
//! Invariants: the variables are removed from the environment at startup, so child processes cannot
//! send notifications for this process. Only the event loop sends watchdog notifications.

use std::{
    env, io,
    os::unix::{
        ffi::OsStrExt,
        net::{SocketAddr, UnixDatagram},
    },
    process,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use fated_core::kernel::{DiskOp, Effect, Event, Ticket};
use tokio::time::Instant;

/// Time limit for sending a notification if the supervisor does not read.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// Environment variables that systemd sets for this process only.
pub const VARIABLES: [&str; 3] = ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"];

/// Connection to the supervisor, if there is one. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Supervisor {
    sockets: Option<Arc<NotifySockets>>,
    /// Maximum interval between watchdog notifications, or `None` if the watchdog is disabled.
    watchdog: Option<Duration>,
    /// Error if the address of the supervisor is invalid.
    address_error: Option<String>,
}

#[derive(Debug)]
struct NotifySockets {
    address: SocketAddr,
    /// Socket for state notifications. Sending blocks for at most `WRITE_TIMEOUT`.
    states: UnixDatagram,
    /// Non-blocking socket for watchdog notifications.
    pings: UnixDatagram,
    was_ready: AtomicBool,
    is_stopping: AtomicBool,
}

impl Supervisor {
    /// Reads the environment variables. The caller removes them afterwards, so that child processes
    /// do not inherit them.
    pub fn from_environment() -> Self {
        let [socket, interval, pid] = VARIABLES.map(env::var_os);
        let Some(socket) = socket.filter(|socket| !socket.is_empty()) else {
            return Self::default();
        };
        let number = |text: Option<std::ffi::OsString>| text?.to_str()?.parse::<u64>().ok();
        let pid_matches = pid.is_none() || number(pid) == Some(u64::from(process::id()));
        let interval = number(interval).filter(|micros| pid_matches && *micros > 0);
        match address(socket.as_bytes()).and_then(NotifySockets::new) {
            Ok(sockets) => Self {
                sockets: Some(Arc::new(sockets)),
                watchdog: interval.map(Duration::from_micros),
                address_error: None,
            },
            Err(error) => Self {
                address_error: Some(format!(
                    "NOTIFY_SOCKET={}: {error}",
                    socket.to_string_lossy()
                )),
                ..Self::default()
            },
        }
    }

    /// Returns true if there is a supervisor.
    pub fn is_present(&self) -> bool {
        self.sockets.is_some()
    }

    /// Reports that the member can serve requests, or that a reload is complete.
    pub fn ready(&self) -> io::Result<()> {
        if let Some(sockets) = &self.sockets {
            sockets.was_ready.store(true, Ordering::Relaxed);
        }
        self.notify("READY=1\nSTATUS=ready to serve client requests")
    }

    /// Returns true after the first call of `ready`.
    pub(crate) fn was_ready(&self) -> bool {
        (self.sockets.as_ref()).is_some_and(|sockets| sockets.was_ready.load(Ordering::Relaxed))
    }

    /// Reports the start of a reload. A call of `ready` must follow.
    pub fn reloading(&self) -> io::Result<()> {
        let now = monotonic_micros().map(|now| format!("\nMONOTONIC_USEC={now}"));
        self.notify(&format!("RELOADING=1{}", now.unwrap_or_default()))
    }

    /// Reports that the process is stopping. Only the first call sends a notification.
    pub fn stopping(&self) {
        let first =
            |sockets: &Arc<NotifySockets>| !sockets.is_stopping.swap(true, Ordering::Relaxed);
        if self.sockets.as_ref().is_some_and(first) {
            // An error does not delay the shutdown.
            let _ = self.notify("STOPPING=1\nSTATUS=shutting down");
        }
    }

    /// Stops the watchdog until the next notification of the event loop.
    pub(crate) fn suspend_watchdog(&self) {
        if self.watchdog.is_some() {
            // After an error, the usual interval applies.
            let _ = self.notify("WATCHDOG_USEC=0");
        }
    }

    /// Sets the text shown by `systemctl status`.
    pub fn status(&self, text: &str) {
        let line = text.replace('\n', " ");
        // Errors are ignored, because the text is only informative.
        let _ = self.notify(&format!("STATUS={line}"));
    }

    fn notify(&self, state: &str) -> io::Result<()> {
        if let Some(address_error) = &self.address_error {
            return Err(io::Error::other(address_error.clone()));
        }
        match &self.sockets {
            Some(sockets) => {
                let sent = sockets
                    .states
                    .send_to_addr(state.as_bytes(), &sockets.address);
                sent.map(drop)
            }
            None => Ok(()),
        }
    }
}

impl NotifySockets {
    /// Creates the sockets. They are not connected, because the supervisor can restart and create a
    /// new socket at the same address.
    fn new(address: SocketAddr) -> io::Result<Self> {
        let (states, pings) = (UnixDatagram::unbound()?, UnixDatagram::unbound()?);
        states.set_write_timeout(Some(WRITE_TIMEOUT))?;
        pings.set_nonblocking(true)?;
        Ok(Self {
            address,
            states,
            pings,
            was_ready: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
        })
    }
}

/// Parses a socket address: a path, or `@` and a name in the abstract namespace of Linux.
fn address(text: &[u8]) -> io::Result<SocketAddr> {
    match text {
        #[cfg(any(target_os = "linux", target_os = "android"))]
        [b'@', name @ ..] => {
            use std::os::linux::net::SocketAddrExt;
            SocketAddr::from_abstract_name(name)
        }
        [b'/', ..] => SocketAddr::from_pathname(std::ffi::OsStr::from_bytes(text)),
        _ => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "only a path and @name are supported",
        )),
    }
}

/// Sends watchdog notifications from the event loop, twice in each interval.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    supervisor: Supervisor,
    due: Option<Instant>,
    /// Whether the next notification must set the interval again.
    is_suspended: bool,
    /// Ticket of the last installation of a snapshot.
    install: Option<Ticket>,
}

impl Watchdog {
    /// Creates the watchdog. It sends nothing if the supervisor has no watchdog interval.
    pub(super) fn new(supervisor: Supervisor) -> Self {
        let due = supervisor.watchdog.map(|_| Instant::now());
        Self {
            supervisor,
            due,
            is_suspended: true,
            install: None,
        }
    }

    /// Records the start of the installation of a snapshot.
    pub(super) fn on_effect(&mut self, effect: &Effect) {
        if let Effect::Disk { ticket, op } = effect
            && matches!(op, DiskOp::StageInstall { .. })
        {
            self.install = Some(*ticket);
        }
    }

    /// Suspends the watchdog for the step that loads an installed snapshot. This step reads the
    /// whole store, which can take many minutes.
    pub(super) fn on_event(&mut self, event: &Event) {
        if matches!(event, Event::DiskDone { ticket, .. } if self.install == Some(*ticket)) {
            self.supervisor.suspend_watchdog();
            self.is_suspended = true;
        }
    }

    /// Sends a notification if it is due. Returns the time of the next one, or `None` if the
    /// watchdog is disabled.
    pub(super) fn maybe_notify(&mut self) -> Option<Instant> {
        let (due, interval) = (self.due?, self.supervisor.watchdog?);
        let now = Instant::now();
        if now >= due {
            if let Some(sockets) = &self.supervisor.sockets {
                let ping = match self.is_suspended {
                    true => format!("WATCHDOG=1\nWATCHDOG_USEC={}", interval.as_micros()),
                    false => "WATCHDOG=1".to_owned(),
                };
                // If this notification is lost, the next one is still in time.
                let sent = (sockets.pings).send_to_addr(ping.as_bytes(), &sockets.address);
                self.is_suspended &= sent.is_err();
            }
            self.due = Some(now + interval / 2);
        }
        self.due
    }
}

/// Returns the value of the monotonic clock, which systemd uses to match a reload with its signal.
/// The standard library does not expose this value, so it is read from `/proc/uptime`, which has a
/// resolution of 10 ms. The value is rounded up, so that it is not before the signal.
fn monotonic_micros() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/uptime").ok()?;
    let (seconds, hundredths) = text.split_whitespace().next()?.split_once('.')?;
    let hundredths: u64 = hundredths.parse().ok()?;
    Some(seconds.parse::<u64>().ok()? * 1_000_000 + (hundredths + 1) * 10_000)
}

#[cfg(test)]
mod tests {
    use fated_core::kernel::{DiskOutcome, SnapshotId};

    use super::*;

    #[test]
    fn the_watchdog_is_suspended_while_a_snapshot_is_loaded() {
        let home = tempfile::tempdir().unwrap();
        let socket = UnixDatagram::bind(home.path().join("notify")).unwrap();
        socket.set_nonblocking(true).unwrap();
        let sockets = NotifySockets::new(socket.local_addr().unwrap()).unwrap();
        let mut watchdog = Watchdog::new(Supervisor {
            sockets: Some(Arc::new(sockets)),
            // Every notification is due at once.
            watchdog: Some(Duration::ZERO),
            address_error: None,
        });
        let receive = || {
            let mut buffer = [0; 64];
            let length = socket.recv(&mut buffer).unwrap();
            String::from_utf8_lossy(&buffer[..length]).into_owned()
        };
        let (ticket, id) = (Ticket::new(2), SnapshotId::new(1));
        let op = DiskOp::StageInstall { id };
        watchdog.on_effect(&Effect::Disk { ticket, op });
        for number in 0..4 {
            let (ticket, outcome) = (Ticket::new(number), Ok(DiskOutcome::Done));
            watchdog.on_event(&Event::DiskDone { ticket, outcome });
            if number == 2 {
                assert_eq!(receive(), "WATCHDOG_USEC=0");
            }
            watchdog.maybe_notify();
            let sets_interval = receive().starts_with("WATCHDOG=1\nWATCHDOG_USEC=");
            assert_eq!(sets_interval, [0, 2].contains(&number));
        }
    }
}
