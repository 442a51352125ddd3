//! `watch`: prints events, and can run a command for each event.

use std::{env, ffi::OsString, os::unix::ffi::OsStringExt};

use bytes::Bytes;
use clap::{Args, Parser};
use fated_client::Client;
use fated_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use tokio::{process::Command, sync::broadcast, task::spawn_blocking};

use super::{
    CommandContext,
    kv::bytes,
    print::{Printer, event_type, print_line},
    range::with_prefix,
    resumable_watch::{ResumableWatch, cancel_reason},
    words,
};
use crate::{
    failure::Failure,
    flags::{self, number},
    go, input,
};

/// Watches events stream on keys or prefixes
///
/// The command behind `--` is run for each event, with ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE,
/// ETCD_WATCH_KEY and ETCD_WATCH_VALUE in its environment. Key and end can also be the variables
/// ETCDCTL_WATCH_KEY and ETCDCTL_WATCH_RANGE_END.
#[derive(Args, Clone, Debug)]
pub struct Watch {
    /// Key or prefix, and the first key after the range
    #[arg(value_name = "KEY [RANGE_END]")]
    keys: Vec<OsString>,
    /// Command to run for each event
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// Read lines such as `watch KEY` and `progress` from standard input
    #[arg(short, long)]
    interactive: bool,
    /// Watch on a prefix if prefix is set
    #[arg(long)]
    prefix: bool,
    /// Revision to start watching
    #[arg(long, default_value = "0", value_parser = number)]
    rev: i64,
    /// get the previous key-value pair before the event happens
    #[arg(long)]
    prev_kv: bool,
    /// get periodic watch progress notification from server
    #[arg(long)]
    progress_notify: bool,
}

/// An input line of an interactive watch.
#[derive(Parser, Debug)]
#[command(name = "watch")]
struct WatchLine {
    #[command(flatten)]
    watch: Watch,
}

/// Key and range end from environment variables.
struct EnvironmentRange {
    key: Option<OsString>,
    end: Option<OsString>,
}

impl EnvironmentRange {
    fn read() -> Result<Self, Failure> {
        let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
        let env_range = Self {
            key: variable("ETCDCTL_WATCH_KEY"),
            end: variable("ETCDCTL_WATCH_RANGE_END"),
        };
        if let (None, Some(end)) = (&env_range.key, &env_range.end) {
            let end = go::quoted(end.as_encoded_bytes());
            let text = format!("ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={end}");
            return Err(Failure::arguments(text));
        }
        Ok(env_range)
    }
}

impl Watch {
    /// Validates the arguments and returns the request.
    fn request(&self, env_range: &EnvironmentRange) -> Result<WatchCreateRequest, Failure> {
        let (key, end) = match (&self.keys[..], &env_range.key) {
            ([], Some(key)) => (key, env_range.end.as_ref()),
            ([], None) => return Err(Failure::arguments("bad number of arguments")),
            (_, Some(_)) => {
                let text = "bad number of arguments (found conflicting environment key)";
                return Err(Failure::arguments(text));
            }
            ([key], None) => (key, None),
            // With more than two arguments, etcdctl ignores the range end.
            ([key, end, more @ ..], None) => (key, more.is_empty().then_some(end)),
        };
        let (key, range_end) = match end {
            Some(_) if self.prefix => {
                let text = "`range_end` and `--prefix` are mutually exclusive";
                return Err(Failure::arguments(text));
            }
            Some(end) => (bytes(key), bytes(end)),
            None if self.prefix => with_prefix(bytes(key)),
            None => (bytes(key), Bytes::new()),
        };
        Ok(WatchCreateRequest {
            key,
            range_end,
            start_revision: self.rev,
            progress_notify: self.progress_notify,
            prev_kv: self.prev_kv,
            ..Default::default()
        })
    }

    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let env_range = EnvironmentRange::read()?;
        if self.interactive {
            let client = context.global.connect_without_timeout().await?;
            return run_interactive(context, &client, &env_range).await;
        }
        let request = self.request(&env_range)?;
        let client = context.global.connect_without_timeout().await?;
        let mut events = ResumableWatch::new(&client, request, true);
        follow(&mut events, context.printer, &self.command, None).await?;
        Err(Failure::interrupted("watch is canceled by the server"))
    }
}

/// Prints events until the server cancels the watch.
async fn follow(
    events: &mut ResumableWatch,
    printer: Printer,
    command: &[OsString],
    mut progress_requests: Option<broadcast::Receiver<()>>,
) -> Result<(), Failure> {
    loop {
        let next = match &mut progress_requests {
            None => events.next().await,
            Some(progress_requests) => loop {
                let request = tokio::select! {
                    next = events.next() => break next,
                    request = progress_requests.recv() => request,
                };
                if request.is_ok() {
                    events.send_progress_request();
                }
            },
        };
        let response = match next {
            Ok(response) => response,
            Err(status) => {
                eprintln!(
                    "watch was canceled ({})",
                    crate::failure::status_text(&status)
                );
                return Ok(());
            }
        };
        if response.canceled {
            eprintln!("watch was canceled ({})", cancel_reason(&response));
        } else if response.events.is_empty() {
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            print_line(&format!("progress notify: {revision}"))?;
        }
        printer.print(&response)?;
        if !command.is_empty() {
            run(command, &response).await?;
        }
        if response.canceled {
            return Ok(());
        }
    }
}

/// Runs the command for each event, one after the other.
async fn run(command: &[OsString], response: &WatchResponse) -> Result<(), Failure> {
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    for event in &response.events {
        let pair = event.kv.clone().unwrap_or_default();
        let child = Command::new(&command[0])
            .args(&command[1..])
            .env("ETCD_WATCH_REVISION", revision.to_string())
            .env(
                "ETCD_WATCH_EVENT_TYPE",
                format!("\"{}\"", event_type(event.r#type())),
            )
            .env("ETCD_WATCH_KEY", go::quoted(&pair.key))
            .env("ETCD_WATCH_VALUE", go::quoted(&pair.value))
            .status()
            .await;
        let reason = match child {
            Ok(status) if status.success() => continue,
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        let arguments: Vec<String> = command
            .iter()
            .map(|text| go::quoted(text.as_encoded_bytes()))
            .collect();
        eprintln!("command [{}] error ({reason})", arguments.join(" "));
        return Err(Failure::silent(1));
    }
    Ok(())
}

/// Reads `watch` and `progress` commands from standard input.
async fn run_interactive(
    context: &CommandContext,
    client: &Client,
    env_range: &EnvironmentRange,
) -> Result<(), Failure> {
    let mut next_line = spawn_blocking(input::read_line);
    let (progress, _) = broadcast::channel(16);
    let mut watches = tokio::task::JoinSet::new();
    loop {
        let line = tokio::select! {
            line = &mut next_line => line.map_err(Failure::error)?.map_err(Failure::input)?,
            Some(result) = watches.join_next() => {
                result.map_err(Failure::error)??;
                continue;
            }
        };
        if line.is_empty() {
            return Err(Failure::input("error reading watch request line: EOF"));
        }
        next_line = spawn_blocking(input::read_line);
        let line = line.trim_end_matches(['\r', '\n']);
        let words = words::split(line)?;
        match words.first().map(Vec::as_slice) {
            None => eprintln!("Invalid command: {line} (watch and progress supported)"),
            Some(b"watch") if words.len() < 2 && env_range.key.is_none() => {
                eprintln!("Invalid command {line} (command type or key is not provided)");
            }
            Some(b"watch") => {
                let watch = parse(words)?;
                let request = match watch.request(env_range) {
                    Ok(request) => request,
                    Err(failure)
                        if failure
                            .text
                            .as_deref()
                            .is_some_and(|text| text.starts_with('`')) =>
                    {
                        let reason = failure.text.unwrap_or_default();
                        eprintln!("Invalid command {line} ({reason})");
                        continue;
                    }
                    Err(failure) => return Err(failure),
                };
                let mut events = ResumableWatch::new(client, request, true);
                let (printer, progress_requests) = (context.printer, progress.subscribe());
                watches.spawn(async move {
                    follow(
                        &mut events,
                        printer,
                        &watch.command,
                        Some(progress_requests),
                    )
                    .await
                });
            }
            Some(b"progress") => drop(progress.send(())), // fails if there is no watch
            Some(_) => eprintln!("Invalid command {line} (only support watch)"),
        }
    }
}

fn parse(words: Vec<Vec<u8>>) -> Result<Watch, Failure> {
    let command = flags::as_etcdctl(<WatchLine as clap::CommandFactory>::command());
    let words = words.into_iter().map(OsString::from_vec);
    let to_failure = |error: clap::Error| Failure::arguments(flags::error_text(&error));
    let matches = command.try_get_matches_from(words).map_err(to_failure)?;
    let line =
        <WatchLine as clap::FromArgMatches>::from_arg_matches(&matches).map_err(to_failure)?;
    Ok(line.watch)
}
