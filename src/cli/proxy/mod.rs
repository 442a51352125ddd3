//! `fated gateway` and `fated grpc-proxy`: proxies in front of members, with etcd's flags.

mod gateway;
mod grpc_proxy;
mod host;
mod listener_tls;
mod partial_responses;
mod probe;
pub(crate) mod recording;
mod registration;
pub(crate) mod upstream;

use std::{env, ffi::OsStr, process::ExitCode};

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, error::ErrorKind};
use fated_core::kernel::{Fault, effect::LogLevel, redact::without_user_info};
use fated_server::{
    host::{
        log::{Log, LogFormat, LogOutput},
        supervisor::Supervisor,
    },
    startup::srv,
};
use serde_json::json;

use crate::{
    flags::{as_etcdctl, error_text},
    output::exit_code,
    subcommands::CommandLine,
};

/// Runs a proxy in front of the members of a cluster
#[derive(Parser, Debug)]
#[command(name = "fated", bin_name = "fated")]
struct ProxyArguments {
    #[command(subcommand)]
    command: ProxyCommand,
}

#[derive(Subcommand, Debug)]
enum ProxyCommand {
    /// Forwards TCP connections to members without reading them
    Gateway {
        #[command(subcommand)]
        command: Gateway,
    },
    /// Combines the requests of many clients
    GrpcProxy {
        #[command(subcommand)]
        command: GrpcProxy,
    },
}

#[derive(Subcommand, Debug)]
enum Gateway {
    Start(gateway::GatewayFlags),
}

#[derive(Subcommand, Debug)]
enum GrpcProxy {
    Start(Box<grpc_proxy::GrpcProxyFlags>),
}

/// Returns true if the first argument selects one of the proxies.
pub fn is_proxy_command(first: Option<&OsStr>) -> bool {
    first.is_some_and(|first| first == "gateway" || first == "grpc-proxy")
}

/// Runs the command line.
pub fn main(supervisor: &Supervisor) -> ExitCode {
    let command = as_etcdctl(ProxyArguments::command());
    let line = CommandLine::read(&command, env::args_os());
    let parsed = command
        .try_get_matches_from(&line.arguments)
        .and_then(|matches| ProxyArguments::from_arg_matches(&matches));
    let subcommand = match parsed {
        Ok(ProxyArguments { command }) => command,
        Err(error) => {
            return match error.kind() {
                ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                    print!("{error}");
                    exit_code(Ok(()))
                }
                kind => {
                    let text = match kind {
                        ErrorKind::InvalidSubcommand => line.unknown_command(),
                        _ => error_text(&error),
                    };
                    eprintln!("Error: {text}\nRun '{} --help' for usage.", line.path());
                    ExitCode::FAILURE
                }
            };
        }
    };
    let level = match &subcommand {
        ProxyCommand::GrpcProxy {
            command: GrpcProxy::Start(start),
        } if start.debug => LogLevel::Debug,
        ProxyCommand::GrpcProxy { .. } | ProxyCommand::Gateway { .. } => LogLevel::Info,
    };
    let log = match Log::open(level, LogFormat::Json, &[LogOutput::Stderr]) {
        Ok(log) => log,
        Err(error) => {
            eprintln!("fated: {error}");
            return ExitCode::FAILURE;
        }
    };
    fated_server::startup::start::raise_file_limit();
    let result = match subcommand {
        ProxyCommand::Gateway {
            command: Gateway::Start(start),
        } => start.run(&log, supervisor),
        ProxyCommand::GrpcProxy {
            command: GrpcProxy::Start(start),
        } => start.run(&log, supervisor),
    };
    let code = match result {
        Ok(Fault::Stopped) => ExitCode::SUCCESS,
        Ok(fault) => {
            log.error(&fault.to_string(), &[]);
            ExitCode::FAILURE
        }
        Err(text) => {
            supervisor.status(&text);
            log.error(&text, &[]);
            ExitCode::FAILURE
        }
    };
    log.flush();
    code
}

/// Returns the endpoints of members from DNS if a domain is given, otherwise from `--endpoints`.
fn endpoints(
    domain: &str,
    service: &str,
    given: &[String],
    log: &Log,
) -> Result<Vec<srv::ClientTarget>, String> {
    if !domain.is_empty() {
        match srv::client_targets(domain, service) {
            Ok(found) => {
                let urls: Vec<&str> = found.iter().map(|target| &*target.url).collect();
                let fields = [("srv-server", json!(domain)), ("endpoints", json!(urls))];
                log.info("discovered the cluster from DNS", &fields);
                return Ok(found);
            }
            Err(reason) => return Err(format!("--discovery-srv={domain}: {reason}")),
        }
    }
    let target = |url: &String| srv::ClientTarget {
        url: without_user_info(url.trim()),
        priority: 0,
        weight: 0,
    };
    let found: Vec<srv::ClientTarget> = given.iter().map(target).collect();
    match found.iter().any(|target| !target.url.is_empty()) {
        true => Ok(found),
        false => Err("no endpoints found; name them with --endpoints".to_owned()),
    }
}
