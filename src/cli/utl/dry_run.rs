//! `dry-run`: reports what a start with `--from-etcd` would do, also while etcd runs.

use std::{
    env,
    ffi::OsString,
    fs, io,
    path::Path,
    time::{Duration, Instant},
};

use clap::Args;
use fated_core::{backend::Backend, kernel::limits::SEGMENT_BYTES};
use fated_server::{
    config::{
        ServerConfig,
        args::{self, EarlyExit},
    },
    etcd::{EtcdDirectory, EtcdLock, EtcdPaths},
    size_text,
    startup::takeover::{check_certificates, etcd_dirs, member_dir, v2_conflict},
};

use super::{etcd_dir::V2_WARNING, scratch::temporary_store};

/// Size of the records whose conversion is timed.
const SAMPLE_BYTES_MAX: usize = 32 << 20;
/// Number of attempts to read the files of a running etcd, which reuses the pages of its store.
const ATTEMPTS: usize = 5;
/// Number of log segments that a new member creates soon.
const SEGMENTS: u64 = 3;
/// Assumed size of a converted store, in percent of etcd's file. Values of 4,100 bytes need 134.
const CONVERTED_PERCENT_MAX: u64 = 150;

/// Reports what a start with --from-etcd would do, and changes nothing
///
/// Give --pid, or the flags and the ETCD_ variables with which etcd is started. etcd may run.
#[derive(Args, Debug)]
pub struct DryRun {
    /// Process of etcd, whose flags, variables and working directory are used. Needs Linux.
    #[arg(long, conflicts_with = "flags")]
    pid: Option<u32>,
    /// etcd's flags, such as --data-dir=DIR or --config-file=FILE.
    #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
    flags: Vec<String>,
}

/// Expected cost of converting a directory.
struct ConversionCost {
    /// Size of the records, or an upper bound of it.
    bytes: u64,
    time: Duration,
    /// Size of the converted store, as the quota counts it.
    used_bytes: u64,
    /// Whether all records were converted. Otherwise the sizes include the free pages of etcd.
    is_exact: bool,
}

impl DryRun {
    /// Prints the report. Returns an error if the takeover would fail.
    pub fn run(&self) -> Result<(), String> {
        let config = self.config()?;
        check_certificates(&config).map_err(|fault| fault.to_string())?;
        let (data_dir, paths) = etcd_dirs(&config).map_err(|fault| fault.to_string())?;
        if member_dir(&data_dir) != data_dir {
            return Err(format!("fated has taken over {}", data_dir.display()));
        }
        let is_running = EtcdLock::acquire(&paths).is_err();
        let mut measured = measure(&paths, &config);
        for _ in (1..ATTEMPTS).filter(|_| is_running) {
            measured = measured.or_else(|_| measure(&paths, &config));
        }
        let (directory, cost) = measured?;
        let state = if is_running { "runs" } else { "is stopped" };
        fact("etcd", format!("{}, {state}", directory.version()));
        let (member, cluster) = (directory.member.get(), directory.cluster.get());
        fact("member", format!("{member:x} of cluster {cluster:x}"));
        let voters = directory.voters.last().map_or(0, |voters| voters.len());
        let majority = voters / 2 + 1;
        let voting = format!("{voters}; fated serves once {majority} are switched");
        fact("voters", voting);
        // The winner converts its data. Another member then needs about as long to receive them.
        let pause = match voters {
            0 | 1 => cost.time,
            _ => cost.time * 2 + config.node.election,
        };
        let seconds = pause.as_secs_f64().max(0.1);
        let pause = format!("about {seconds:.1} s, plus the time to replace the process");
        fact("pause", pause);
        // Pages of the store are about half empty in the worst case.
        check_space(&data_dir, cost.bytes * 2 + SEGMENTS * SEGMENT_BYTES)?;
        if let Some(warning) = check_quota(&cost, config.node.quota_bytes)? {
            println!("- {warning}");
        }
        if let Some(reason) = v2_conflict(&config, &directory) {
            return Err(reason);
        }
        if directory.has_v2_keys() {
            println!("- {V2_WARNING}");
        }
        println!(
            "No obstacle found: stop etcd, and start fated with the same flags and --from-etcd."
        );
        Ok(())
    }

    /// Validates the settings, and prints those that have no effect.
    fn config(&self) -> Result<ServerConfig, String> {
        let (flags, variables) = match self.pid {
            Some(pid) => adopt_process(pid).map_err(|error| format!("process {pid}: {error}"))?,
            None => {
                let lossy = |text: OsString| text.to_string_lossy().into_owned();
                let variables = env::vars_os().map(|(name, value)| (lossy(name), lossy(value)));
                (self.flags.clone(), variables.collect())
            }
        };
        let unsupported = |reason: &str| format!("unsupported setting: {reason}");
        let args = args::Args::parse(flags, variables);
        let args = args.map_err(|exit| match exit {
            EarlyExit::Print(_) => "give the flags with which etcd serves".to_owned(),
            EarlyExit::Usage(text) | EarlyExit::Fatal(text) => {
                unsupported(text.lines().next().unwrap_or_default())
            }
        })?;
        for name in args.inert() {
            fact("no effect", format!("--{name}"));
        }
        for name in args.unknown_keys.iter().chain(&args.unknown_variables) {
            fact("no effect", format!("{name}, which is unknown"));
        }
        for (name, remark) in &args.former {
            fact("former flag", format!("--{name}: {remark}"));
        }
        ServerConfig::from_args(&args).map_err(|reason| unsupported(&reason))
    }
}

/// Names and values of environment variables.
type ProcessVariables = Vec<(String, String)>;

/// Returns the flags and the variables of a process, and changes to its working directory.
fn adopt_process(pid: u32) -> io::Result<(Vec<String>, ProcessVariables)> {
    let words = |name: &str| -> io::Result<Vec<String>> {
        let bytes = fs::read(format!("/proc/{pid}/{name}"))?;
        let text = String::from_utf8_lossy(&bytes);
        Ok(text.split_terminator('\0').map(str::to_owned).collect())
    };
    let variables = words("environ")?;
    let variables = variables.iter().filter_map(|word| word.split_once('='));
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
    env::set_current_dir(format!("/proc/{pid}/cwd"))?;
    let flags = words("cmdline")?.into_iter().skip(1);
    Ok((flags.collect(), variables.collect()))
}

fn fact(name: &str, value: String) {
    println!("{name:<12} {value}");
}

/// Reads the directory, and times the conversion of its first records.
fn measure(
    paths: &EtcdPaths,
    config: &ServerConfig,
) -> Result<(EtcdDirectory, ConversionCost), String> {
    let (_scratch, store) = temporary_store(&env::temp_dir())?;
    let started = Instant::now();
    let directory = EtcdDirectory::open(paths, config.node.learners_max);
    let mut directory = directory.map_err(|error| error.to_string())?;
    let reading = started.elapsed();
    let sample = directory.convert_sample(&store, SAMPLE_BYTES_MAX);
    let (sampled, is_all) = sample.map_err(|error| error.to_string())?;
    let bytes = match is_all {
        true => sampled as u64,
        false => directory.store_bytes(),
    };
    let factor = bytes.max(1) as f64 / sampled.max(1) as f64;
    let time = reading + (started.elapsed() - reading).mul_f64(factor);
    // The first records say nothing about the size of later values.
    let used_bytes = match is_all {
        true => store.size().map_err(|error| error.to_string())?.used_bytes,
        false => directory.store_bytes() / 100 * CONVERTED_PERCENT_MAX,
    };
    let cost = ConversionCost {
        bytes,
        time,
        used_bytes,
        is_exact: is_all,
    };
    Ok((directory, cost))
}

/// Prints the share of the quota that the converted store needs, which can be larger than in etcd.
/// Returns an error if it leaves no space for writes, and a warning if that is possible.
fn check_quota(cost: &ConversionCost, quota_bytes: i64) -> Result<Option<String>, String> {
    let Ok(quota @ 1..) = u64::try_from(quota_bytes) else {
        return Ok(None);
    };
    let precision = if cost.is_exact { "about" } else { "up to" };
    let (used, limit) = (size_text(cost.used_bytes), size_text(quota));
    fact("quota", format!("{precision} {used} of {limit} used"));
    let remedy = "raise --quota-backend-bytes for fated, or compact and defragment etcd";
    match (cost.used_bytes >= quota, cost.is_exact) {
        (false, _) => Ok(None),
        (true, true) => Err(format!(
            "the converted store fills the quota, so fated would reject writes; {remedy}"
        )),
        (true, false) => Ok(Some(format!(
            "The converted store may fill the quota; {remedy}. `fatedutl doctor` shows the exact \
             size once etcd is stopped."
        ))),
    }
}

/// Prints the needed and the available space. Returns an error if it does not suffice.
fn check_space(data_dir: &Path, needed: u64) -> Result<(), String> {
    let free = fated_lmdb::available_bytes(data_dir);
    let Some(free) = free.map_err(|error| format!("{}: {error}", data_dir.display()))? else {
        fact("disk space", format!("up to {} needed", size_text(needed)));
        return Ok(());
    };
    let sizes = format!(
        "up to {} needed, {} free",
        size_text(needed),
        size_text(free)
    );
    fact("disk space", sizes);
    match free >= needed {
        true => Ok(()),
        false => Err(format!(
            "{} may be too small for the files of both systems; free some space, or compact and \
             defragment etcd",
            data_dir.display()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_estimate_beyond_the_quota_only_causes_a_warning() {
        let cost = ConversionCost {
            bytes: 50,
            time: Duration::ZERO,
            used_bytes: 100,
            is_exact: false,
        };
        assert!(matches!(check_quota(&cost, 100), Ok(Some(_))));
        assert_eq!(check_quota(&cost, 101), Ok(None));
        assert_eq!(check_quota(&cost, -1), Ok(None));
    }
}
