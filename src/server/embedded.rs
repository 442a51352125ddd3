//! A server inside another program.
//!
//! [`Server`] runs on a thread of its own with the code of the `fated` binary. It installs no
//! handlers of signals, reads no environment variables and never ends the process.

use std::{
    ffi::OsString,
    fmt, io,
    path::{self, Path},
    sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    thread::{self, JoinHandle},
    time::Duration,
};

use fated_core::kernel::{Event, Signal, redact::redact};
use tokio::sync::mpsc::UnboundedSender;

use crate::{
    config::{
        self,
        args::{Args, EarlyExit},
        files, logging,
        redaction::redact_named,
    },
    host::{log::Log, signal, supervisor::Supervisor},
    startup::{custom_loop::CustomLoop, start},
};

/// Size of the log segments of a member with a custom loop. It runs for one test, and writing two
/// segments of the usual size would take most of its start.
const CUSTOM_LOOP_SEGMENT_BYTES: u64 = 256 * 1024;

/// Settings of a [`Server`]: the flags of the `fated` binary, by name.
#[derive(Clone, PartialEq, Eq)]
pub struct Config {
    flags: Vec<(String, OsString)>,
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Config");
        for (name, value) in &self.flags {
            fields.field(name, &redact_named(name, &value.to_string_lossy()));
        }
        fields.finish()
    }
}

impl Config {
    /// Creates the settings of a single member that stores its data in this directory. Clients
    /// connect to `127.0.0.1:2379`, and only warnings are logged, to standard error.
    /// [`Server::start`] rejects a path that is not valid UTF-8.
    pub fn new(data_dir: impl AsRef<Path>) -> Self {
        let data_dir = data_dir.as_ref().as_os_str().to_owned();
        let flags = vec![("data-dir".to_owned(), data_dir)];
        Self { flags }.set("log-level", "warn")
    }

    /// Sets a flag by its name without dashes, such as `listen-client-urls`. The last value counts.
    /// `docs/configuration.md` lists the flags. An invalid one is reported by [`Server::start`].
    #[must_use]
    pub fn set(mut self, flag: &str, value: impl ToString) -> Self {
        self.flags.retain(|(name, _)| name != flag);
        self.flags.push((flag.to_owned(), value.to_string().into()));
        self
    }

    /// Sets the URL at which clients connect, such as `http://127.0.0.1:2379`.
    #[must_use]
    pub fn client_url(self, url: &str) -> Self {
        self.set("listen-client-urls", url)
            .set("advertise-client-urls", url)
    }

    /// Sets the URL at which other members connect. A single member needs a free one as well.
    #[must_use]
    pub fn peer_url(self, url: &str) -> Self {
        self.set("listen-peer-urls", url)
            .set("initial-advertise-peer-urls", url)
    }

    /// Returns the flags as a command line.
    fn arguments(&self) -> Result<Vec<String>, ServerError> {
        let argument = |(name, value): &(String, OsString)| match value.to_str() {
            Some(value) => Ok(format!("--{name}={value}")),
            None => Err(ServerError(format!(
                "the {name} {value:?} is not valid UTF-8; choose another path"
            ))),
        };
        self.flags.iter().map(argument).collect()
    }
}

/// Reason why a server did not start, did not become ready in time, or failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerError(String);

impl ServerError {
    /// Removes secrets from a text that may quote the value of a flag.
    fn redacted(text: String) -> Self {
        Self(redact(&text).into_owned())
    }
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ServerError {}

/// A running member. Dropping it stops the member and waits until its data are closed.
#[derive(Debug)]
pub struct Server {
    events: UnboundedSender<Event>,
    ready: Receiver<()>,
    is_ready: bool,
    thread: Option<JoinHandle<Result<(), String>>>,
    /// Result of the thread once it has been joined.
    result: Result<(), ServerError>,
}

impl Server {
    /// Starts a member. Returns once it listens for clients and other members. It serves clients as
    /// soon as a quorum of its cluster runs, see [`wait_ready`](Self::wait_ready).
    ///
    /// A damaged member of a cluster blocks this call until another voter responds, so start the
    /// members of one cluster on separate threads. Set `auto-repair` to `false` to get an error
    /// instead.
    pub fn start(config: &Config) -> Result<Self, ServerError> {
        Self::start_with_loop(config, None)
    }

    /// Starts a member that runs `custom_loop`, if given, as its event loop.
    #[doc(hidden)]
    pub fn start_with_loop(
        config: &Config,
        custom_loop: Option<CustomLoop>,
    ) -> Result<Self, ServerError> {
        let flags = config.arguments()?;
        let mut args = Args::parse(flags, []).map_err(|stop| match stop {
            EarlyExit::Print(text) | EarlyExit::Usage(text) | EarlyExit::Fatal(text) => {
                ServerError::redacted(text)
            }
        })?;
        make_dirs_absolute(&mut args);
        let log = logging::open_log(&args).map_err(ServerError::redacted)?;
        let ((start_sender, start_receiver), (ready_sender, ready)) = (channel(), channel());
        let lifecycle = Lifecycle {
            supervisor: Supervisor::default(),
            embedder: Some(EmbedderChannels {
                start_sender,
                ready_sender,
            }),
            custom_loop,
        };
        let thread = thread::Builder::new().name("fated".to_owned());
        let thread = thread.spawn(move || {
            let result = config::load(&args, &log).and_then(|mut config| {
                if lifecycle.custom_loop.is_some() {
                    config.node.segment_bytes = CUSTOM_LOOP_SEGMENT_BYTES;
                }
                start::run(&config, &log, lifecycle)
            });
            // A program that drops the server does not receive the error.
            if let Err(text) = &result {
                log.error(text, &[]);
            }
            log.flush();
            result
        });
        let thread = thread.map_err(|error| ServerError(format!("cannot start: {error}")))?;
        match start_receiver.recv() {
            Ok(events) => Ok(Self {
                events,
                ready,
                is_ready: false,
                thread: Some(thread),
                result: Ok(()),
            }),
            // The thread has ended and dropped the sender.
            Err(_) => Err(join_thread(thread).err().unwrap_or_else(stopped_error)),
        }
    }

    /// Waits until the member serves clients. Returns an error if it does not within `limit`, for
    /// example because the cluster has no quorum, or if it has failed.
    pub fn wait_ready(&mut self, limit: Duration) -> Result<(), ServerError> {
        // The channel may still hold the message of a member that was ready before it ended.
        if self.thread.as_ref().is_none_or(JoinHandle::is_finished) {
            return Err(self.join().err().unwrap_or_else(stopped_error));
        }
        if self.is_ready {
            return Ok(());
        }
        match self.ready.recv_timeout(limit) {
            Ok(()) => {
                self.is_ready = true;
                Ok(())
            }
            Err(RecvTimeoutError::Timeout) => Err(ServerError(format!(
                "the member is not ready after {limit:?}; check that a quorum of its cluster runs"
            ))),
            Err(RecvTimeoutError::Disconnected) => {
                Err(self.join().err().unwrap_or_else(stopped_error))
            }
        }
    }

    /// Stops the member and waits until its data are closed. Returns the error if it has failed.
    pub fn stop(mut self) -> Result<(), ServerError> {
        self.shut_down()
    }

    fn shut_down(&mut self) -> Result<(), ServerError> {
        // Fails if the member has ended already.
        let _ = self.events.send(Event::Signal(Signal::Terminate));
        self.join()
    }

    fn join(&mut self) -> Result<(), ServerError> {
        if let Some(thread) = self.thread.take() {
            self.result = join_thread(thread);
        }
        self.result.clone()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The member has logged its error.
        let _ = self.shut_down();
    }
}

/// Resolves relative directories. The member opens its files by path, and the program may change
/// its working directory.
fn make_dirs_absolute(args: &mut Args) {
    for flag in ["data-dir", "wal-dir"] {
        // A URL is rejected later. `absolute` fails for an unset flag.
        if files::reject_url(args.text(flag)).is_ok()
            && let Ok(dir) = path::absolute(args.text(flag))
            && let Some(dir) = dir.to_str()
        {
            args.replace(flag, dir.to_owned());
        }
    }
}

fn join_thread(thread: JoinHandle<Result<(), String>>) -> Result<(), ServerError> {
    let result = thread.join();
    let result = result.unwrap_or_else(|_| Err("the member has panicked".to_owned()));
    result.map_err(ServerError::redacted)
}

fn stopped_error() -> ServerError {
    ServerError("the member has stopped".to_owned())
}

/// Recipients of the state of a server.
pub(crate) struct Lifecycle {
    /// Service manager of the process, absent for an embedded server.
    pub supervisor: Supervisor,
    /// Program that embeds the server.
    pub embedder: Option<EmbedderChannels>,
    /// Replacement of the event loop.
    pub custom_loop: Option<CustomLoop>,
}

impl Lifecycle {
    /// Passes the queue for requests to stop to the signal handlers or to the program.
    pub fn on_started(&self, events: &UnboundedSender<Event>, log: &Log) -> io::Result<()> {
        match &self.embedder {
            Some(embedder) => {
                // The program waits for it.
                let _ = embedder.start_sender.send(events.clone());
                Ok(())
            }
            None => signal::listen(events.clone(), log.clone(), self.supervisor.clone()),
        }
    }
}

/// Channels to a [`Server`].
pub(crate) struct EmbedderChannels {
    start_sender: Sender<UnboundedSender<Event>>,
    ready_sender: Sender<()>,
}

impl EmbedderChannels {
    /// Reports that the member serves clients.
    pub fn on_ready(&self) {
        let _ = self.ready_sender.send(());
    }
}

#[cfg(test)]
mod tests {
    use std::{ffi::OsStr, os::unix::ffi::OsStrExt};

    use super::*;

    /// Goal: two paths that differ in an invalid byte do not select the same directory.
    #[test]
    fn a_data_directory_must_be_utf8() {
        let config = Config::new(OsStr::from_bytes(b"data-\xff"));
        assert!(config.arguments().unwrap_err().0.contains("UTF-8"));
        let replaced = config.set("data-dir", "data").arguments().unwrap();
        assert_eq!(replaced, ["--log-level=warn", "--data-dir=data"]);
    }

    /// Goal: the first `wait_ready` returns the error of a member that was ready and has failed.
    #[test]
    fn a_failed_member_is_not_ready() {
        let (ready_sender, ready) = channel();
        let thread = thread::spawn(move || {
            ready_sender.send(()).unwrap();
            Err("the disk has failed".to_owned())
        });
        while !thread.is_finished() {
            thread::yield_now();
        }
        let mut server = Server {
            events: tokio::sync::mpsc::unbounded_channel().0,
            ready,
            is_ready: false,
            thread: Some(thread),
            result: Ok(()),
        };
        let error = server.wait_ready(Duration::ZERO).unwrap_err();
        assert_eq!(error.0, "the disk has failed");
    }

    #[test]
    fn only_relative_directories_are_resolved() {
        let inside = std::env::current_dir().unwrap().join("data");
        let inside = inside.to_str().unwrap();
        for (given, expected) in [
            ("data", inside),
            ("/d", "/d"),
            ("", ""),
            ("s3://d", "s3://d"),
        ] {
            for flag in ["data-dir", "wal-dir"] {
                let mut args = Args::default();
                args.replace(flag, given.to_owned());
                make_dirs_absolute(&mut args);
                assert_eq!(args.text(flag), expected);
            }
        }
    }

    #[test]
    fn debug_output_omits_secrets() {
        let config = Config::new("data")
            .set("discovery-password", "hunter2")
            .set("discovery-pasword", "hunter2")
            .client_url("http://u:hunter2@a:1");
        let text = format!("{config:?}");
        assert!(text.contains(r#"data-dir: "data""#), "{text}");
        assert!(!text.contains("hunter2"), "{text}");
    }
}
