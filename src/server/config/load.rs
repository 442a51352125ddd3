//! Turns parsed flags into the configuration of a server, and logs the ignored settings.

use fated_core::membership::parse_url;
use serde_json::json;

use super::{
    REQUEST_BYTES_LIMIT, ServerConfig, advertised, args::Args, auth_token, backup,
    gates::FeatureGates, values,
};
use crate::{host::log::Log, startup::data_dir};

/// Flags that endanger data or overload the disk if a number of seconds is read as nanoseconds.
const LONG_DURATIONS: [&str; 4] = [
    "auto-compaction-min-retention",
    "founding-timeout",
    "scrub-interval",
    "torn-write-timeout",
];
/// Smallest number of nanoseconds that causes no warning for these flags, apart from 0.
const LONG_DURATION_NANOS_MIN: i64 = 1_000_000_000;

/// Validates the flags, after completing the advertised URLs with the address of this machine.
pub(crate) fn load(args: &Args, log: &Log) -> Result<ServerConfig, String> {
    log_arguments(args, log);
    let mut args = advertised::with_default_host(args, log);
    if args.text("data-dir").is_empty()
        && let Some(restored) = data_dir::find_restored_default(args.text("name"), log)
    {
        args.replace("data-dir", restored.to_string_lossy().into_owned());
    }
    ServerConfig::from_args(&args).map_err(|reason| format!("failed to verify flags: {reason}"))
}

fn log_arguments(args: &Args, log: &Log) {
    if let Some(path) = &args.file {
        let message = "loaded server configuration, other configuration command line flags and \
                     environment variables will be ignored if provided";
        log.info(message, &[("path", json!(path))]);
    }
    if !args.overridden.is_empty() {
        let message = "flags and environment variables are ignored because of the configuration \
                       file; move these settings into the file";
        log.warn(message, &[("ignored", json!(args.overridden))]);
    }
    warn_of_ignored_keys(args, log);
    warn_of_unset_variables(args, log);
    warn_of_disabled_features(args, log);
    for key in LONG_DURATIONS {
        // The parser of the file appends this unit to a number without one.
        let is_in_nanos = args.file.is_some() && args.text(key).ends_with("ns");
        if is_in_nanos && (1..LONG_DURATION_NANOS_MIN).contains(&args.nanos(key)) {
            let message = "a duration without a unit counts in nanoseconds; write it with its \
                           unit, such as 30s";
            let fields = [("key", json!(key)), ("value", json!(args.text(key)))];
            log.warn(message, &fields);
        }
    }
    if backup::retention_lacks_unit(args) {
        let message = "a duration without a unit counts in nanoseconds, so this retention is \
                       ignored and all backup files are kept; write it with its unit, such as 72h";
        let key = "backup-retention";
        let fields = [("key", json!(key)), ("value", json!(args.text(key)))];
        log.warn(message, &fields);
    }
    for (name, value) in &args.used_variables {
        let fields = [
            ("variable-name", json!(name)),
            ("variable-value", json!(value)),
        ];
        log.info("recognized and used environment variable", &fields);
    }
    for variable in &args.unknown_variables {
        let message = "unrecognized environment variable; it has no effect";
        let name = ("environment-variable", json!(variable));
        let advice = "users and passwords are set with fatedctl user add and fatedctl auth enable";
        match variable.contains("PASSWORD") {
            true => log.warn(message, &[name, ("advice", json!(advice))]),
            false => log.warn(message, &[name]),
        }
    }
    for (flag, message) in &args.former {
        let fields = [("flag-name", json!(flag)), ("instead", json!(message))];
        log.warn("flag of a former version", &fields);
    }
    let unknown = auth_token::unknown_options(args.text("auth-token"));
    if !unknown.is_empty() {
        let fields = [
            ("options", json!(unknown)),
            ("valid", json!(auth_token::OPTIONS)),
        ];
        log.warn("unknown options of --auth-token have no effect", &fields);
    }
    let limit = REQUEST_BYTES_LIMIT;
    if usize::try_from(args.unsigned("max-request-bytes")).map_or(true, |given| given > limit) {
        let message = "--max-request-bytes exceeds the frame size between members; using the \
                       limit";
        log.warn(message, &[("limit", json!(limit))]);
    }
    let inert = args.inert();
    if !inert.is_empty() {
        let fields = [("flags", json!(inert))];
        log.warn("these flags have no effect yet", &fields);
    }
    let gates = FeatureGates::parse(args.text("feature-gates")).unwrap_or_default();
    let inert = gates.inert();
    if !inert.is_empty() {
        let fields = [("gates", json!(inert))];
        log.warn("these feature gates have no effect", &fields);
    }
}

/// Logs a warning for each part of the configuration file that has no effect.
fn warn_of_ignored_keys(args: &Args, log: &Log) {
    for key in &args.unknown_keys {
        log.warn("unknown configuration key ignored", &[("key", json!(key))]);
    }
    if let Some(line) = args.ignored_line {
        let message = "ignoring the configuration file from this line on; indent all top-level \
                       keys equally, and put none after ---, ... or a closing brace";
        log.warn(message, &[("line", json!(line))]);
    }
    for key in &args.ambiguous_keys {
        let message = "a merge does not replace this key, unlike in etcd; put a single << before \
                       the other keys of its section";
        log.warn(
            message,
            &[("key", json!(key.name)), ("line", json!(key.line))],
        );
    }
}

/// Logs a warning for each value that a template leaves if it lacks a variable.
fn warn_of_unset_variables(args: &Args, log: &Log) {
    const SOURCES: [&str; 4] = [
        "initial-cluster",
        "discovery-endpoints",
        "discovery-srv",
        "join",
    ];
    if SOURCES.iter().all(|name| args.text(name).is_empty())
        && let Some(name) = SOURCES.iter().find(|name| args.is_set_empty(name))
    {
        let message = "the source of the initial members is empty, so a new member founds a \
                       cluster of its own";
        log.warn(message, &[("flag", json!(name))]);
    }
    let advertised = values::urls(args.text("advertise-client-urls")).unwrap_or_default();
    for url in advertised.iter().filter(|url| url.is_tcp()) {
        if parse_url(&url.to_string()).is_err() {
            let message = "an advertised client URL has an invalid host; clients that use the \
                           member list may not reach this member";
            log.warn(message, &[("url", json!(url.to_string()))]);
        }
    }
}

/// Logs a warning for each setting of a feature that is disabled, although it looks configured.
fn warn_of_disabled_features(args: &Args, log: &Log) {
    let has_backup = !args.text("backup-url").is_empty();
    let has_rotation = args.bool("enable-log-rotation") || !args.text("audit-log").is_empty();
    for (flag, required, is_enabled) in [
        ("backup-interval", "backup-url", has_backup),
        ("backup-retention", "backup-url", has_backup),
        (
            "log-rotation-config-json",
            "enable-log-rotation",
            has_rotation,
        ),
    ] {
        if args.is_set(flag) && !is_enabled {
            log.warn(&format!("--{flag} has no effect without --{required}"), &[]);
        }
    }
}
