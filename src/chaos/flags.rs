//! Flags of `fated chaos`, and the command line that repeats a run.

use std::{collections::BTreeSet, ffi::OsString, path::PathBuf};

use clap::Parser;

use crate::schedule::FaultKind;

/// Runs a command against three members that have seeded faults.
///
/// The command finds the members in ETCD_ENDPOINTS and ETCDCTL_ENDPOINTS, as URLs separated by
/// commas. A correct etcd may show each of the faults. The summary goes to standard error, and the
/// exit code is that of the command. Without a command, the variables are printed and the members
/// serve until Ctrl-C.
#[derive(Parser)]
#[command(name = "fated chaos", bin_name = "fated chaos", after_help = fault_table())]
pub(crate) struct ChaosFlags {
    /// Seed of the fault schedule [default: random]
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Groups or single faults, separated by commas, or `all` or `none`
    #[arg(long, value_name = "LIST", default_value = "all", value_parser = parse_faults)]
    pub faults: BTreeSet<FaultKind>,
    /// Percentage of the first calls that start a fault; faults become rarer in long runs
    #[arg(long, value_name = "PERCENT", default_value = "10", value_parser = parse_rate)]
    pub rate: f64,
    /// Further variable for the endpoints; FORM is urls (default), url, addresses, address
    /// (host:port), host or port
    #[arg(long, value_name = "NAME[=FORM]", value_parser = parse_variable)]
    pub env: Vec<(String, EndpointForm)>,
    /// Client ports of the first members, such as 2379 or 2379,22379,32379 [default: free ports]
    #[arg(long, value_name = "PORTS", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Vec<u16>,
    /// Serve clients with TLS; ETCD_CACERT and ETCDCTL_CACERT name the file of the CA
    #[arg(long)]
    pub tls: bool,
    /// Require this user, which has the role root; sets ETCD_USERNAME, ETCD_PASSWORD and
    /// ETCDCTL_USER
    #[arg(long, value_name = "NAME:PASSWORD")]
    pub user: Option<String>,
    /// Write the run as an HTML page
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// Keep the history of all calls, for `fatedutl check`
    #[arg(long, value_name = "FILE")]
    pub history: Option<PathBuf>,
    /// Print the first faults of the schedule and exit [default count: 20]
    #[arg(long, value_name = "COUNT", num_args = 0..=1, default_missing_value = "20")]
    pub print_schedule: Option<u16>,
    /// Program to run, with its arguments
    #[arg(last = true)]
    pub command: Vec<OsString>,
}

/// Notation of the endpoints in a variable. The singular forms name the first member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EndpointForm {
    Urls,
    Url,
    Addresses,
    Address,
    Host,
    Port,
}

impl ChaosFlags {
    /// Checks the rules that the parser does not. Its errors would show the password.
    pub fn validate(&self) -> Result<(), &'static str> {
        if self.user.is_some() && self.login().is_none() {
            return Err("--user lacks a name or a password; write NAME:PASSWORD");
        }
        if self.port.len() > 3 || BTreeSet::from_iter(&self.port).len() < self.port.len() {
            return Err("--port takes up to three different ports");
        }
        if self.report.is_some() && self.report == self.history {
            return Err("--report and --history name the same file; use two files");
        }
        let mut files = self.report.iter().chain(&self.history);
        match files.try_for_each(fated_server::config::files::reject_url) {
            Ok(()) => Ok(()),
            Err(_) => Err("--report and --history take local paths, not URLs"),
        }
    }

    /// Returns the name and the password of `--user`.
    pub fn login(&self) -> Option<(&str, &str)> {
        let login = self.user.as_deref()?.split_once(':');
        login.filter(|(name, password)| !name.is_empty() && !password.is_empty())
    }

    /// Returns the shell command that repeats the run, with a placeholder for the password.
    pub fn repeat_line(&self, seed: u64, arguments: &[OsString]) -> String {
        let mut line = "fated chaos".to_owned();
        if self.seed.is_none() {
            line += &format!(" --seed {seed}");
        }
        for argument in arguments {
            let mut word = argument.to_string_lossy().into_owned();
            if let (Some(user), Some((name, _))) = (&self.user, self.login()) {
                word = word.replace(user, &format!("{name}:PASSWORD"));
            }
            line += &format!(" {}", shell_word(&word));
        }
        line
    }
}

/// Quotes a word for a POSIX shell if necessary.
pub(crate) fn shell_word(word: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_./:,=@+".contains(letter);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

fn fault_table() -> String {
    let rows = FaultKind::ALL.iter().map(|kind| {
        let (group, name, text) = (kind.group(), kind.name(), kind.description());
        format!("  {group:<11} {name:<18} {text}\n")
    });
    format!("Faults, by group and name:\n{}", String::from_iter(rows))
}

fn parse_faults(list: &str) -> Result<BTreeSet<FaultKind>, String> {
    let mut kinds = BTreeSet::new();
    if list == "none" {
        return Ok(kinds);
    }
    for word in list.split(',').map(str::trim) {
        let matches = |kind: &&FaultKind| ["all", kind.group(), kind.name()].contains(&word);
        let found = Vec::from_iter(FaultKind::ALL.iter().filter(matches));
        if found.is_empty() {
            return Err(format!("unknown fault {word:?}\n\n{}", fault_table()));
        }
        kinds.extend(found);
    }
    Ok(kinds)
}

fn parse_rate(text: &str) -> Result<f64, &'static str> {
    let rate = text.parse().ok();
    rate.filter(|rate| (0.001..=100.0).contains(rate))
        .ok_or("use a number from 0.001 to 100, or --faults none")
}

fn parse_variable(text: &str) -> Result<(String, EndpointForm), &'static str> {
    let (name, form) = text.split_once('=').unwrap_or((text, "urls"));
    let is_letter = |letter: char| letter.is_ascii_alphabetic() || letter == '_';
    if !name.starts_with(is_letter) || !name.chars().all(|c| is_letter(c) || c.is_ascii_digit()) {
        return Err("a name has letters, digits and underscores, and no digit at its start");
    }
    let form = match form {
        "urls" => EndpointForm::Urls,
        "url" => EndpointForm::Url,
        "addresses" => EndpointForm::Addresses,
        "address" => EndpointForm::Address,
        "host" => EndpointForm::Host,
        "port" => EndpointForm::Port,
        _ => return Err("unknown form; use urls, url, addresses, address, host or port"),
    };
    Ok((name.to_owned(), form))
}
