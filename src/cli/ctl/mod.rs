//! `fatedctl`: a replacement for `etcdctl` with the same commands, flags, variables, output and
//! exit codes. If it is started as `etcdctl`, it uses that name in its output.
//!
//! A command is a struct with its flags and a `run` method. `connect` creates its client from the
//! flags in `global`. `resumable_watch` survives the loss of connections, and `print` has
//! the output formats.

mod accounts;
mod auth;
mod backup;
mod check;
mod connect;
mod endpoint;
mod global;
mod kv;
mod lease;
mod maintenance;
mod member;
mod metrics;
mod mirror;
#[cfg(test)]
mod mock;
mod password;
mod print;
mod range;
mod record;
mod relocation;
mod resumable_watch;
mod retry;
mod revert;
mod scaling;
mod session;
mod snapshot;
mod top;
mod txn;
mod watch;
mod why;
mod words;

use std::{
    env,
    ffi::OsString,
    io::Write,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{
    CommandFactory, FromArgMatches, Parser, Subcommand, error::ErrorKind, parser::ValueSource,
};
use clap_complete::Shell;
use fated_client::{Client, UnaryCall};
use fated_core::kernel::redact::{redact, without_user_info};
use fated_server::{config::ETCD_VERSION, startup::srv};

pub(crate) use self::print::write_stdout;
use self::{
    connect::with_command_timeout,
    global::Global,
    print::{Printer, print_line},
};
use crate::{failure::Failure, flags, subcommands::CommandLine, utl};

const NAME: &str = "fatedctl";
/// Name under which the program reports the compatible version of etcd. Scripts derive the
/// supported features from it.
const ETCDCTL_NAME: &str = "etcdctl";

/// A command line client for etcd and fated
#[derive(Parser, Debug)]
#[command(disable_version_flag = true, subcommand_required = false)]
struct CtlArguments {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Option<CtlCommand>,
}

#[derive(Subcommand, Clone, Debug)]
enum CtlCommand {
    Get(kv::Get),
    Put(kv::Put),
    Del(kv::Del),
    Txn(txn::Txn),
    Compaction(kv::Compaction),
    Watch(watch::Watch),
    #[command(subcommand)]
    Lease(lease::Lease),
    #[command(subcommand)]
    Alarm(maintenance::Alarm),
    Defrag(endpoint::Defrag),
    Endpoint(endpoint::Endpoint),
    /// Transfers leadership to another etcd cluster node.
    MoveLeader {
        /// Name of the member, or its id in hexadecimal
        member: Vec<String>,
    },
    #[command(subcommand)]
    Member(member::Member),
    #[command(subcommand)]
    Snapshot(snapshot::Snapshot),
    #[command(subcommand)]
    Downgrade(maintenance::Downgrade),
    Lock(session::Lock),
    Elect(session::Elect),
    #[command(subcommand)]
    Auth(auth::Auth),
    #[command(subcommand)]
    User(auth::User),
    #[command(subcommand)]
    Role(auth::Role),
    MakeMirror(mirror::MakeMirror),
    Move(relocation::Move),
    Revert(revert::Revert),
    Record(record::RecordCommand),
    Top(top::Top),
    Why(why::Why),
    #[command(subcommand)]
    Check(check::Check),
    /// Generate completion script
    Completion {
        shell: Shell,
    },
    /// Writes the manual pages of all commands
    Man {
        /// Output directory
        directory: PathBuf,
    },
    /// Prints the options of all commands
    Options,
    /// Prints the version of etcdctl
    Version,
}

/// Settings that all commands share.
#[derive(Clone, Debug)]
struct CommandContext {
    global: Global,
    printer: Printer,
    /// Whether `--command-timeout` is set on the command line.
    has_command_timeout: bool,
    /// Whether the program runs under the name `etcdctl`, and so adds nothing to its output.
    is_etcdctl: bool,
}

impl CommandContext {
    async fn connect(&self) -> Result<Client, Failure> {
        self.global.connect(&self.global.login()?).await
    }

    /// Connects for a read. A serializable one does not wait for a quorum.
    async fn connect_for_read(&self, is_serializable: bool) -> Result<Client, Failure> {
        let login = self.global.login()?;
        self.global.select_endpoint(&login, !is_serializable).await
    }

    /// Sends a request, with the timeout of short commands.
    async fn call<Q: UnaryCall>(
        &self,
        client: &Client,
        request: Q,
    ) -> Result<Q::Response, Failure> {
        with_command_timeout(&self.global, client, client.call(request)).await
    }
}

/// Runs the command line.
pub fn main() -> ExitCode {
    let arguments: Vec<OsString> = env::args_os().collect();
    let program = arguments.first().map(Path::new).and_then(Path::file_stem);
    let name = if program.is_some_and(|program| program == ETCDCTL_NAME) {
        ETCDCTL_NAME
    } else {
        NAME
    };
    match run(name, &arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure { code, text, advice }) => {
            if let Some(text) = text {
                eprintln!("Error: {}", redact(&text));
            }
            if let Some(advice) = advice {
                eprintln!("{}", redact(&advice));
            }
            ExitCode::from(code)
        }
    }
}

fn run(name: &'static str, arguments: &[OsString]) -> Result<(), Failure> {
    let plain = flags::as_etcdctl(CtlArguments::command().name(name).bin_name(name));
    let command = global::with_environment(plain.clone());
    let line = CommandLine::read(&command, arguments.iter().cloned());
    let advice = || line.advice(&utl::command());
    if line.is_unknown() {
        return Err(Failure::error(line.unknown_command()).with_advice(advice()));
    }
    let to_failure = |error: clap::Error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            match write_stdout(error.render().to_string().as_bytes()) {
                Ok(()) => Failure::silent(0),
                Err(failure) => failure,
            }
        }
        ErrorKind::InvalidSubcommand => {
            Failure::error(line.unknown_command()).with_advice(advice())
        }
        _ => Failure::error(flags::error_text(&error)).with_advice(advice()),
    };
    let terse = global::without_global_help(command.clone(), name);
    let matches = terse
        .clone()
        .try_get_matches_from(&line.arguments)
        .map_err(to_failure)?;
    let parsed = CtlArguments::from_arg_matches(&matches).map_err(to_failure)?;
    let mut global = parsed.global;
    for url in &mut global.endpoints {
        // etcdctl reads the list as CSV, and files of variables may keep the quotes of a value.
        *url = without_user_info(url.trim_matches('"'));
    }
    match parsed.command {
        None => write_stdout(terse.clone().render_help().to_string().as_bytes()),
        Some(CtlCommand::Completion { shell }) => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut plain.clone(), name, &mut script);
            write_stdout(&script)
        }
        Some(CtlCommand::Man { directory }) => {
            let result = clap_mangen::generate_to(plain, &directory);
            result.map_err(|error| Failure::error(format!("{}: {error}", directory.display())))
        }
        Some(CtlCommand::Options) => print_options(&plain),
        Some(CtlCommand::Version) => {
            let version = if name == ETCDCTL_NAME {
                ETCD_VERSION
            } else {
                fated_server::config::FATED_VERSION
            };
            let api = ETCD_VERSION.rsplit_once('.').map_or("", |it| it.0);
            print_line(&format!("{name} version: {version}\nAPI version: {api}"))
        }
        Some(subcommand) => {
            global::check_environment(&command, &matches)?;
            if global.debug {
                let _ = writeln!(std::io::stderr(), "{:#?}", global.redacted());
            }
            if !global.discovery_srv.is_empty() {
                global.endpoints = discover_endpoints(&global)?;
            }
            let context = CommandContext {
                printer: Printer::new(&global)?,
                has_command_timeout: matches.value_source("command_timeout")
                    == Some(ValueSource::CommandLine),
                is_etcdctl: name == ETCDCTL_NAME,
                global,
            };
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            let result = runtime.block_on(subcommand.run(&context));
            // A thread may still be reading standard input. Do not wait for it.
            runtime.shutdown_background();
            result
        }
    }
}

impl CtlCommand {
    async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        match self {
            Self::Get(get) => get.run(context).await,
            Self::Put(put) => put.run(context).await,
            Self::Del(del) => del.run(context).await,
            Self::Txn(txn) => txn.run(context).await,
            Self::Compaction(compaction) => compaction.run(context).await,
            Self::Watch(watch) => watch.run(context).await,
            Self::Lease(lease) => lease.run(context).await,
            Self::Alarm(alarm) => alarm.run(context).await,
            Self::Defrag(defrag) => defrag.run(context).await,
            Self::Endpoint(endpoint) => endpoint.run(context).await,
            Self::MoveLeader { member } => maintenance::move_leader(context, &member).await,
            Self::Member(member) => member.run(context).await,
            Self::Snapshot(snapshot) => snapshot.run(context).await,
            Self::Downgrade(downgrade) => downgrade.run(context).await,
            Self::Lock(lock) => lock.run(context).await,
            Self::Elect(elect) => elect.run(context).await,
            Self::Auth(auth) => auth.run(context).await,
            Self::User(user) => user.run(context).await,
            Self::Role(role) => role.run(context).await,
            Self::MakeMirror(mirror) => mirror.run(context).await,
            Self::Move(relocation) => relocation.run(context).await,
            Self::Revert(revert) => revert.run(context).await,
            Self::Record(record) => record.run(context).await,
            Self::Top(top) => top.run(context).await,
            Self::Why(why) => why.run(context).await,
            Self::Check(check) => check.run(context).await,
            // These commands need no cluster and are handled by the caller.
            Self::Completion { .. } | Self::Man { .. } | Self::Options | Self::Version => Ok(()),
        }
    }
}

/// Returns the endpoints that DNS names.
fn discover_endpoints(global: &Global) -> Result<Vec<String>, Failure> {
    let found = srv::client_endpoints(&global.discovery_srv, &global.discovery_srv_name);
    let mut endpoints = found.map_err(Failure::error)?;
    if !global.insecure_discovery {
        endpoints.retain(|endpoint| {
            let is_secure = !endpoint.starts_with("http://");
            if !is_secure {
                eprintln!("ignoring discovered insecure endpoint {:?}", endpoint);
            }
            is_secure
        });
    }
    Ok(endpoints)
}

/// Prints the global options.
fn print_options(command: &clap::Command) -> Result<(), Failure> {
    let mut text = "The following options can be passed to any command:\n\n".to_owned();
    for arg in command.get_arguments().filter(|arg| arg.is_global_set()) {
        let long = arg.get_long().unwrap_or_default();
        let short = arg
            .get_short()
            .map_or("    ".to_owned(), |short| format!("-{short}, "));
        let value = arg
            .get_default_values()
            .first()
            .map(|it| it.to_string_lossy());
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        text += &format!(
            "  {short}--{long}={}\n        {help}\n",
            value.unwrap_or_default()
        );
    }
    write_stdout(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// clap stores a single value for arguments with the same id.
    #[test]
    fn no_command_has_an_argument_of_all_commands() {
        fn check(command: &clap::Command, global: &[String]) {
            for argument in command.get_arguments() {
                let id = argument.get_id().to_string();
                let name = command.get_name();
                assert!(
                    argument.is_global_set() || !global.contains(&id),
                    "{name}: {id}"
                );
            }
            command
                .get_subcommands()
                .for_each(|command| check(command, global));
        }
        let command = CtlArguments::command();
        let global = command
            .get_arguments()
            .map(|argument| argument.get_id().to_string());
        check(&command, &global.collect::<Vec<_>>());
        flags::as_etcdctl(command).debug_assert();
    }
}
