//! Global flags of `fatedctl`. Each can also be set by an environment variable, such as
//! `ETCDCTL_DIAL_TIMEOUT` for `--dial-timeout`.

use std::{env, time::Duration};

use clap::{Arg, ArgMatches, Args, Command, parser::ValueSource};
use fated_core::kernel::redact::{REDACTED, redact_url};
use fated_server::config::values::is_path;

use crate::{
    failure::Failure,
    flags::{PREFIX, connection_timeout, duration, number},
};

/// Variables that the command `watch` reads.
const WATCH_VARIABLES: [&str; 2] = ["ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];
const HEADING: &str = "Global options";

/// Options that all commands have.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = HEADING)]
pub struct Global {
    /// Client addresses of the members: host:port, http://..., https://... or unix://...
    #[arg(
        long,
        global = true,
        value_delimiter = ',',
        default_value = "127.0.0.1:2379"
    )]
    pub endpoints: Vec<String>,
    /// Print the settings in force, and why a connection fails
    #[arg(long, global = true)]
    pub debug: bool,
    /// Format of the output: fields, json, protobuf, simple, table
    #[arg(short = 'w', long, global = true, default_value = "simple")]
    pub write_out: String,
    /// Print keys, values and ids in hexadecimal
    #[arg(long, global = true)]
    pub hex: bool,
    /// Longest time to establish a connection; 0 means 20 seconds
    #[arg(long, global = true, default_value = "2s", value_parser = connection_timeout)]
    pub dial_timeout: Duration,
    /// Longest time for a short command
    #[arg(long, global = true, default_value = "5s", value_parser = duration)]
    pub command_timeout: Duration,
    /// Interval of probes on an idle connection
    #[arg(long, global = true, default_value = "2s", value_parser = duration)]
    pub keepalive_time: Duration,
    /// Timeout of such a probe; 0 means 20 seconds
    #[arg(long, global = true, default_value = "6s", value_parser = connection_timeout)]
    pub keepalive_timeout: Duration,
    /// Largest request in bytes; 0 means 2 MiB
    #[arg(long, global = true, default_value = "0", value_parser = number)]
    pub max_request_bytes: i64,
    /// Largest response in bytes; 0 means 2 GiB
    #[arg(long, global = true, default_value = "0", value_parser = number)]
    pub max_recv_bytes: i64,
    /// Connect without TLS unless an endpoint begins with https
    #[arg(long, global = true, default_value = "true")]
    pub insecure_transport: bool,
    /// Accept endpoints without TLS from DNS records
    #[arg(long, global = true, default_value = "true")]
    pub insecure_discovery: bool,
    /// Do not check the certificate of the server; for tests only
    #[arg(long, global = true)]
    pub insecure_skip_tls_verify: bool,
    /// Certificate to present to the server
    #[arg(long, global = true, default_value = "")]
    pub cert: String,
    /// Key of that certificate
    #[arg(long, global = true, default_value = "")]
    pub key: String,
    /// CA certificates that verify the server; those of the system by default
    #[arg(long, global = true, default_value = "")]
    pub cacert: String,
    /// Token to use instead of a name and a password
    #[arg(long, global = true, default_value = "")]
    pub auth_jwt_token: String,
    /// Name of the user, or name:password; a missing password is read at a prompt
    #[arg(long, global = true, default_value = "")]
    pub user: String,
    /// Password of the user
    #[arg(long, global = true, default_value = "")]
    pub password: String,
    /// Domain whose DNS records name the endpoints
    #[arg(short = 'd', long, global = true, default_value = "")]
    pub discovery_srv: String,
    /// Suffix of the service name in those records
    #[arg(long, global = true, default_value = "")]
    pub discovery_srv_name: String,
}

impl Global {
    /// Returns the options as `--debug` prints them, without passwords, tokens and keys.
    pub fn redacted(&self) -> Self {
        let hide = |secret: &str| match secret {
            "" => String::new(),
            _ => REDACTED.to_owned(),
        };
        let endpoints = self
            .endpoints
            .iter()
            .map(|url| redact_url(url).into_owned());
        let user = match self.user.split_once(':') {
            Some((name, _)) => format!("{name}:{REDACTED}"),
            None => self.user.clone(),
        };
        Self {
            endpoints: endpoints.collect(),
            user,
            password: hide(&self.password),
            auth_jwt_token: hide(&self.auth_jwt_token),
            key: match is_path(&self.key) {
                true => self.key.clone(),
                false => hide(&self.key),
            },
            ..self.clone()
        }
    }
}

/// Takes the defaults of global flags from the environment, including `endpoint --cluster`.
pub fn with_environment(command: Command) -> Command {
    let command = command.mut_subcommands(with_environment);
    command.mut_args(|arg| match variable_name(&arg).and_then(env::var_os) {
        Some(value) if !value.is_empty() => arg.default_value(value),
        Some(_) | None => arg,
    })
}

/// Hides the global flags in the help of each command.
pub fn without_global_help(command: Command, program: &str) -> Command {
    fn with_hint(command: Command, hint: &str) -> Command {
        let hint = hint.to_owned();
        let command = command.after_help(hint.clone());
        command.mut_subcommands(move |command| with_hint(command, &hint))
    }
    let hint = format!("Use '{program} options' for the options that all commands have.");
    let hidden = command.mut_args(|arg| match arg.is_global_set() {
        true => arg.hide(true),
        false => arg,
    });
    with_hint(hidden, &hint)
}

fn variable_name(arg: &Arg) -> Option<String> {
    let name = arg.get_long().filter(|_| arg.is_global_set())?;
    Some(format!("{PREFIX}{}", name.replace('-', "_").to_uppercase()))
}

/// Rejects a setting that has both a flag and a variable. Warns about unknown variables.
pub fn check_environment(command: &Command, matches: &ArgMatches) -> Result<(), Failure> {
    let nested = matches
        .subcommand()
        .and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)));
    let mut variables = Vec::new();
    for (command, matches) in [(command, matches)].into_iter().chain(nested) {
        let arguments = command.get_arguments();
        variables.extend(arguments.filter_map(|arg| Some((variable_name(arg)?, arg, matches))));
    }
    for (name, arg, matches) in &variables {
        let is_given =
            matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine);
        if is_given && env::var_os(name).is_some() {
            let text = format!(
                "conflicting environment variable {name} is shadowed by corresponding \
                 command-line flag (either unset environment variable or disable flag)"
            );
            return Err(Failure::error(text));
        }
    }
    for (name, _) in env::vars_os() {
        let name = name.to_string_lossy();
        let is_known = variables.iter().any(|(known, ..)| *known == name);
        if name.starts_with(PREFIX) && !is_known && !WATCH_VARIABLES.contains(&&*name) {
            eprintln!("Warning: unrecognized environment variable {name}");
        }
    }
    Ok(())
}
