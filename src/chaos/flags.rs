//! Flags of `fated chaos`, and the command line that repeats a run.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Parser;
use fated_checker::mistakes::Confidence;

use crate::schedule::FaultKind;

/// Runs a command against three members that have seeded faults.
///
/// The command finds the members in ETCD_ENDPOINTS and ETCDCTL_ENDPOINTS, as URLs separated by
/// commas. A correct etcd may show each of the faults. The summary goes to standard error, and the
/// exit code is that of the command, or 1 instead of 0 if the store has broken a guarantee. Without
/// a command, the variables are printed and the members serve until Ctrl-C.
///
/// With --seeds or --time, the command runs once without faults and then once for each seed, with
/// faults that are aimed at its calls. The exit code is 1 if a run fails.
#[derive(Parser)]
#[command(group(clap::ArgGroup::new("many").multiple(true).requires("command")))]
#[command(name = "fated chaos", bin_name = "fated chaos", after_help = fault_table())]
pub(crate) struct ChaosFlags {
    /// Seed of the fault schedule [default: random], or first of several seeds [default: 1]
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
    /// Inject the faults of this file and no others
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seed", "faults", "rate", "many"])]
    pub schedule: Option<PathBuf>,
    /// Exit with 1 if there is a warning
    #[arg(long)]
    pub deny_warnings: bool,
    /// Least confidence of the warnings about a command that passes: high, medium or low
    /// [default: high with several seeds or --schedule, else medium]
    #[arg(long, value_name = "CONFIDENCE", value_parser = parse_confidence)]
    pub warnings: Option<Confidence>,
    /// Omit the warnings that this file lists, in lines of the form `KIND: KEY # REASON`
    #[arg(long, value_name = "FILE")]
    pub suppressions: Option<PathBuf>,
    /// Put an `etcd` into PATH and TEST_ASSET_ETCD that starts members under the faults, for tests
    /// that start their own etcd
    #[arg(long, requires = "command", conflicts_with_all = ["env", "port", "tls", "user"])]
    pub provide_etcd: bool,
    /// Kill the command and its children after this time, such as 90s; it cannot read from the
    /// terminal then [default with several seeds: two minutes and ten times the run without faults]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub timeout: Option<Duration>,
    /// Print the first faults of the schedule and exit [default count: 20]
    #[arg(long, value_name = "COUNT", num_args = 0..=1, default_missing_value = "20")]
    #[arg(conflicts_with_all = ["many", "schedule"])]
    pub print_schedule: Option<u16>,
    /// Program to run, with its arguments
    #[arg(last = true)]
    pub command: Vec<OsString>,
    #[command(flatten)]
    pub campaign: CampaignFlags,
}

// Flags for several seeds. A doc comment would replace the description of the command.
#[derive(clap::Args)]
#[command(next_help_heading = "Several seeds")]
pub(crate) struct CampaignFlags {
    /// Number of seeds
    #[arg(long, value_name = "COUNT", group = "many", conflicts_with_all = ["report", "history"])]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub seeds: Option<u32>,
    /// Start no run after this time, such as 10m
    #[arg(long, value_name = "DURATION", group = "many", value_parser = parse_duration)]
    #[arg(conflicts_with_all = ["report", "history"])]
    pub time: Option<Duration>,
    /// Number of runs at a time, each with its own members
    #[arg(long, value_name = "COUNT", default_value = "1", requires = "many")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=64))]
    pub jobs: u16,
    /// Most runs that reduce the schedule of one kind of failure; 0 for none
    #[arg(long, value_name = "COUNT", default_value = "40", requires = "many")]
    pub shrink_runs: usize,
    /// Directory for the reports, outputs, histories and schedules of failed runs
    #[arg(
        long,
        value_name = "DIR",
        default_value = "chaos-failures",
        requires = "many"
    )]
    pub output: PathBuf,
    /// Write the results as JSON; `-` for standard output
    #[arg(long, value_name = "FILE", requires = "many")]
    pub json: Option<PathBuf>,
    /// Write the results as JUnit XML; `-` for standard output
    #[arg(long, value_name = "FILE", requires = "many")]
    pub junit: Option<PathBuf>,
}

impl CampaignFlags {
    /// Returns true if the command is to run with several seeds.
    pub fn is_enabled(&self) -> bool {
        self.seeds.is_some() || self.time.is_some()
    }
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
        let many = &self.campaign;
        if many.jobs > 1 && !self.port.is_empty() {
            return Err("parallel runs cannot share --port; remove it or --jobs");
        }
        let files = [
            &self.report,
            &self.history,
            &self.schedule,
            &self.suppressions,
            &many.json,
            &many.junit,
        ];
        let mut seen = BTreeSet::new();
        for path in files.into_iter().flatten() {
            let resolved = path.canonicalize().or_else(|_| std::path::absolute(path));
            let is_device = path.metadata().is_ok_and(|found| !found.is_file());
            if !is_device && resolved.is_ok_and(|resolved| !seen.insert(resolved)) {
                return Err("two flags name the same file; use a separate file for each");
            }
        }
        let mut files = files.into_iter().flatten().chain([&many.output]);
        match files.try_for_each(fated_server::config::files::reject_url) {
            Ok(()) => Ok(()),
            Err(_) => Err("the flags for files take local paths, not URLs"),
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
        if self.seed.is_none() && self.schedule.is_none() {
            line += &format!(" --seed {seed}");
        }
        self.append_words(line, arguments)
    }

    /// Returns the shell command that runs the command with the faults of a file.
    pub fn replay_line(&self, schedule: &Path, timeout: Option<Duration>) -> String {
        let mut words = vec!["--schedule".into(), schedule.into()];
        let mut add = |flag: &str, value: OsString| words.extend([flag.into(), value]);
        for (name, form) in &self.env {
            add(
                "--env",
                format!("{name}={}", format!("{form:?}").to_lowercase()).into(),
            );
        }
        self.port
            .iter()
            .for_each(|port| add("--port", port.to_string().into()));
        self.user.iter().for_each(|user| add("--user", user.into()));
        self.suppressions
            .iter()
            .for_each(|path| add("--suppressions", path.into()));
        timeout
            .iter()
            .for_each(|time| add("--timeout", format!("{}ms", time.as_millis()).into()));
        self.warnings
            .iter()
            .for_each(|least| add("--warnings", format!("{least:?}").to_lowercase().into()));
        let switches = [
            ("--tls", self.tls),
            ("--provide-etcd", self.provide_etcd),
            ("--deny-warnings", self.deny_warnings),
            ("--", true),
        ];
        words.extend(
            switches
                .iter()
                .filter(|(_, is_set)| *is_set)
                .map(|(flag, _)| flag.into()),
        );
        words.extend_from_slice(&self.command);
        self.append_words("fated chaos".to_owned(), &words)
    }

    fn append_words(&self, mut line: String, arguments: &[OsString]) -> String {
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

fn parse_confidence(text: &str) -> Result<Confidence, &'static str> {
    match text {
        "high" => Ok(Confidence::High),
        "medium" => Ok(Confidence::Medium),
        "low" => Ok(Confidence::Low),
        _ => Err("use high, medium or low"),
    }
}

fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let units = [
        ("ms", 0.001),
        ("", 1.0),
        ("s", 1.0),
        ("m", 60.0),
        ("h", 3600.0),
    ];
    let unit = units.iter().find(|(name, _)| *name == unit);
    let seconds = number
        .parse()
        .ok()
        .zip(unit)
        .map(|(count, (_, unit)): (f64, _)| count * unit);
    let seconds = seconds.filter(|seconds| (0.001..1e8).contains(seconds));
    seconds
        .map(Duration::from_secs_f64)
        .ok_or("use a positive number with ms, s, m or h, such as 90s")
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
