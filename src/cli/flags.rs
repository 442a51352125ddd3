//! The rules by which etcd's tools parse flags.
//!
//! Any value may begin with a dash. The last occurrence of a flag applies. A switch accepts
//! `=false`. Unlike etcd's tools, all arguments that are paths reject URLs.

use std::{env, error::Error, path::PathBuf, sync::Arc, time::Duration};

use clap::{
    Arg, ArgAction, Command,
    builder::{PathBufValueParser, TypedValueParser, ValueParser},
    error::{ContextKind, ContextValue, ErrorKind},
};
use fated_client::ClientOptions;
use fated_server::config::{
    files::reject_url,
    security,
    values::{parse_bool, parse_duration},
};

use super::{failure::Failure, go, output};

/// Prefix of the environment variables that set global flags of `fatedctl`.
pub const PREFIX: &str = "ETCDCTL_";

/// Parses a duration in Go's format.
pub fn duration(text: &str) -> Result<Duration, String> {
    let is_bare = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let reason = if is_bare {
        "missing unit in duration"
    } else {
        "invalid duration"
    };
    let error_text = || format!("time: {reason} {}", go::quoted(text.as_bytes()));
    parse_duration(text).ok_or_else(error_text)
}

/// Parses the timeout of a connection attempt or of a ping. As in Go's gRPC, 0 means 20 seconds.
pub fn connection_timeout(text: &str) -> Result<Duration, String> {
    duration(text).map(|timeout| match timeout {
        Duration::ZERO => Duration::from_secs(20),
        timeout => timeout,
    })
}

/// Returns the limit that a flag sets. As in etcd, a value below 1 selects the default.
pub fn size_limit(value: i64) -> Option<usize> {
    usize::try_from(value).ok().filter(|bytes| *bytes > 0)
}

/// Parses a signed number.
pub fn number(text: &str) -> Result<i64, String> {
    go::parse_int(text, 10)
}

/// Accepts a path that is kept as text, because it may be empty.
pub fn local_path(text: &str) -> Result<String, &'static str> {
    reject_url(text).map(|()| text.to_owned())
}

fn parse_switch(text: &str) -> Result<bool, String> {
    let syntax = "invalid syntax";
    let error_text = || {
        format!(
            "strconv.ParseBool: parsing {}: {syntax}",
            go::quoted(text.as_bytes())
        )
    };
    parse_bool(text).ok_or_else(error_text)
}

/// Makes a command and its subcommands parse flags as `etcdctl` does.
pub fn as_etcdctl(command: Command) -> Command {
    let has_positionals = command.get_positionals().next().is_some() || command.has_subcommands();
    let command = match has_positionals {
        true => command,
        // Superfluous arguments are ignored.
        false => command.arg(Arg::new("ignored").num_args(0..).hide(true)),
    };
    command
        .args_override_self(true)
        .infer_subcommands(true)
        .disable_help_subcommand(false)
        .mut_args(|arg| match arg.get_action() {
            _ if arg.is_positional() => arg,
            ArgAction::SetTrue => {
                let arg = match arg.get_default_values().is_empty() {
                    true => arg.default_value("false"),
                    false => arg,
                };
                let arg = arg
                    .action(ArgAction::Set)
                    .num_args(0..=1)
                    .require_equals(true);
                let arg = arg.default_missing_value("true").hide_default_value(true);
                arg.value_name("BOOL")
                    .value_parser(ValueParser::from(parse_switch))
            }
            ArgAction::Set | ArgAction::Append => arg.allow_hyphen_values(true),
            _ => arg,
        })
        .mut_args(without_urls)
        .mut_subcommands(as_etcdctl)
}

/// Makes an argument reject URLs if it is a path.
fn without_urls(arg: Arg) -> Arg {
    let check = |path: PathBuf| reject_url(&path).map(|()| path);
    match arg.get_value_parser().type_id() == ValueParser::path_buf().type_id() {
        true => arg.value_parser(PathBufValueParser::new().try_map(check)),
        false => arg,
    }
}

/// Formats an error of the flags like `etcdctl`.
pub fn error_text(error: &clap::Error) -> String {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.as_str(),
        _ => "",
    };
    let argument = context(ContextKind::InvalidArg);
    let flag = argument.split([' ', '=', '[']).next().unwrap_or_default();
    match error.kind() {
        ErrorKind::UnknownArgument if argument.starts_with("--") => format!("unknown flag: {flag}"),
        ErrorKind::UnknownArgument if argument.starts_with('-') => {
            let letter: String = argument.chars().skip(1).take(1).collect();
            // The letter may be followed by a password, because other tools accept that.
            format!("unknown shorthand flag: '{letter}' in -{letter}")
        }
        ErrorKind::ValueValidation => {
            let value = go::quoted(context(ContextKind::InvalidValue).as_bytes());
            let reason = error.source().map(ToString::to_string).unwrap_or_default();
            let name = flag
                .trim_start_matches('-')
                .replace('-', "_")
                .to_uppercase();
            let name = format!("{PREFIX}{name}");
            match env::var(&name).is_ok_and(|set| go::quoted(set.as_bytes()) == value) {
                true => format!("invalid value {value} for {name}: {reason}"),
                false if !flag.starts_with('-') => format!("invalid argument {value}: {reason}"),
                false => format!("invalid argument {value} for \"{flag}\" flag: {reason}"),
            }
        }
        ErrorKind::InvalidValue if !context(ContextKind::InvalidValue).is_empty() => {
            let value = go::quoted(context(ContextKind::InvalidValue).as_bytes());
            format!("invalid argument {value} for \"{flag}\" flag")
        }
        ErrorKind::MissingRequiredArgument => {
            let missing = match error.get(ContextKind::InvalidArg) {
                Some(ContextValue::Strings(missing)) => missing.join(", "),
                _ => String::new(),
            };
            format!("missing {missing}")
        }
        ErrorKind::InvalidValue | ErrorKind::NoEquals | ErrorKind::TooFewValues
            if flag.starts_with('-') =>
        {
            format!("flag needs an argument: {flag}")
        }
        ErrorKind::InvalidSubcommand => {
            let command = go::quoted(context(ContextKind::InvalidSubcommand).as_bytes());
            format!("unknown command {command}")
        }
        _ => {
            let message = error.to_string();
            let first = message.lines().next().unwrap_or_default();
            first.trim_start_matches("error: ").to_owned()
        }
    }
}

/// Values of the flags that name the TLS files of a client. Empty if a flag is not set.
pub struct TlsFileFlags<'a> {
    pub cert: &'a str,
    pub key: &'a str,
    pub cacert: &'a str,
}

/// Returns the default options of a client that uses these files and prints its warnings.
pub fn client_options(
    endpoints: &[String],
    files: &TlsFileFlags<'_>,
) -> Result<ClientOptions, Failure> {
    let TlsFileFlags { cert, key, cacert } = *files;
    let mut options = ClientOptions::new(endpoints);
    options.tls.key_pair = security::key_pair(cert, key)
        .map_err(|text| Failure::arguments(text).with_advice("give both --cert and --key"))?;
    options.tls.trusted_ca = (!cacert.is_empty()).then(|| cacert.into());
    options.on_warning = Arc::new(output::warn);
    Ok(options)
}
