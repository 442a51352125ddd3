//! Settings outside of the core: HTTP, checks, compaction, authentication and traces.

use std::{num::NonZeroU64, path::PathBuf, sync::Arc, time::Duration};

use fated_core::kernel::limits::LOG_BYTES_MAX;

use super::{
    args::Args,
    auth_token,
    backup::BackupSettings,
    gates::FeatureGates,
    logging::{audit_output, file_path},
    security,
    urls::Url,
    values::{parse_duration, urls, valid_values_text},
};
use crate::{
    api::{Signer, trace},
    host::log::LogOutput,
};

/// Minimum of `--client-memory-bytes`. A lower value is probably meant in another unit.
const CLIENT_MEMORY_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// Maximum of `--api-threads`. The core limits the throughput with far fewer threads.
const API_THREADS_MAX: u64 = 64;
const SAMPLES_PER_MILLION_MAX: i64 = 1_000_000;
/// Default of etcd, which a value of zero selects.
const TOKEN_TTL: Duration = Duration::from_secs(300);
const HOUR: Duration = Duration::from_hours(1);
/// Minimum timeout for reading from and writing to a member.
const RAFT_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// Kind of automatic compaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AutoCompaction {
    /// Disabled.
    Off,
    /// Compact revisions that are older than this.
    Periodic(Duration),
    /// Keep this number of revisions.
    Revision(u64),
}

/// Settings of HTTP.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HttpSettings {
    /// `--listen-client-http-urls`. If not empty, the client URLs serve only gRPC.
    pub listen: Vec<Url>,
    /// `--listen-metrics-urls`.
    pub listen_metrics: Vec<Url>,
    /// `--cors`: origins, or `*`.
    pub cors: Vec<String>,
    /// `--host-whitelist`: host names, or `*`; empty means all.
    pub host_whitelist: Vec<String>,
    /// `--enable-grpc-gateway`.
    pub gateway: bool,
    /// `--enable-pprof`.
    pub pprof: bool,
    /// `--metrics=extensive`.
    pub extensive_metrics: bool,
}

/// Intervals of checks between members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CheckIntervals {
    /// `--corrupt-check-time`; zero means never.
    pub corrupt: Duration,
    /// `--compact-hash-check-time`.
    pub compact_hash: Duration,
    /// `--downgrade-check-time`.
    pub downgrade: Duration,
}

/// Settings of the scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ScrubSettings {
    /// The shorter one of `--scrub-interval` and `--corrupt-check-time`. `None` if both are zero.
    pub interval: Option<Duration>,
    /// `--scrub-bytes-per-second`. `None` if the rate has no limit.
    pub bytes_per_second: Option<NonZeroU64>,
}

/// Settings of tokens and passwords.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuthSettings {
    /// Signer of `--auth-token=jwt`. `None` for simple tokens.
    pub signer: Option<Arc<Signer>>,
    /// `--auth-token-ttl`.
    pub token_ttl: Duration,
    /// `--bcrypt-cost`.
    pub bcrypt_cost: u32,
}

/// Settings outside of the core.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerSettings {
    /// `--feature-gates`.
    pub gates: FeatureGates,
    /// `--auto-compaction-mode` and `--auto-compaction-retention`.
    pub auto_compaction: AutoCompaction,
    /// Settings of HTTP.
    pub http: HttpSettings,
    /// Intervals of checks.
    pub checks: CheckIntervals,
    /// Settings of traces. `None` if they are disabled.
    pub tracing: Option<trace::TracingConfig>,
    /// `--audit-log`. `None` if it is disabled.
    pub audit: Option<LogOutput>,
    /// Settings of tokens and passwords.
    pub auth: AuthSettings,
    /// `--force-new-cluster`.
    pub force_new_cluster: bool,
    /// Settings of the scrub.
    pub(crate) scrub: ScrubSettings,
    /// Settings of the continuous backup. `None` if it is disabled.
    pub(crate) backup: Option<BackupSettings>,
    /// `--auto-repair`.
    pub(crate) auto_repair: bool,
    /// `--from-etcd`.
    pub(crate) from_etcd: bool,
    /// `--memory-mlock`.
    pub memory_lock: bool,
    /// `--bootstrap-defrag-threshold-megabytes`; zero means never.
    pub bootstrap_defrag_megabytes: u64,
    /// `--socket-reuse-port`.
    pub shared_ports: bool,
    /// `--warning-apply-duration`.
    pub slow_apply: Duration,
    /// `--warning-unary-request-duration`.
    pub slow_request: Duration,
    /// `--raft-read-timeout`, at least five seconds.
    pub raft_read_timeout: Duration,
    /// `--raft-write-timeout`, at least five seconds.
    pub raft_write_timeout: Duration,
    /// `--api-threads`. `None` if the number of cores determines it.
    pub(crate) api_threads: Option<usize>,
    /// `--client-memory-bytes`. 0 if the available memory determines it.
    pub(crate) client_memory_bytes: u64,
    /// `--snapshot-transfer-log-bytes`. 0 if only the size of the store determines it.
    pub(crate) transfer_log_bytes: u64,
    /// Whether `--data-dir` is unset, so that the directory is derived from the name.
    pub(crate) data_dir_is_default: bool,
    /// Log outputs and the configuration file, which may be inside the data directory.
    pub(crate) configured_files: Vec<PathBuf>,
}

impl ServerSettings {
    /// Validates the flags. Errors have etcd's texts.
    pub fn from_args(args: &Args) -> Result<Self, String> {
        if args.text("discovery-fallback") == "proxy" {
            return Err(
                "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\""
                    .to_owned(),
            );
        }
        security::protocol(args)?;
        let slow_request = match args.nanos("warning-unary-request-duration") {
            0 => Duration::from_millis(300),
            _ => args.duration("warning-unary-request-duration"),
        };
        let outputs = args.list("log-outputs").into_iter();
        let outputs = outputs.filter_map(|output| file_path(output).ok());
        let files = outputs.chain(args.file.as_deref().map(str::to_owned));
        Ok(Self {
            data_dir_is_default: args.text("data-dir").is_empty(),
            configured_files: files.map(PathBuf::from).collect(),
            api_threads: api_threads(args)?,
            client_memory_bytes: client_memory_bytes(args)?,
            transfer_log_bytes: transfer_log_bytes(args)?,
            gates: gates(args)?,
            auto_compaction: auto_compaction(args)?.0,
            http: http(args)?,
            checks: checks(args)?,
            tracing: tracing(args)?,
            audit: audit_output(args)?,
            auth: auth(args)?,
            force_new_cluster: args.bool("force-new-cluster"),
            scrub: scrub(args)?,
            backup: BackupSettings::from_args(args)?,
            auto_repair: args.bool("auto-repair"),
            from_etcd: args.bool("from-etcd"),
            memory_lock: args.bool("memory-mlock"),
            bootstrap_defrag_megabytes: args.unsigned("bootstrap-defrag-threshold-megabytes"),
            shared_ports: args.bool("socket-reuse-port"),
            slow_apply: args.duration("warning-apply-duration"),
            slow_request,
            raft_read_timeout: args.duration("raft-read-timeout").max(RAFT_TIMEOUT_MIN),
            raft_write_timeout: args.duration("raft-write-timeout").max(RAFT_TIMEOUT_MIN),
        })
    }
}

fn api_threads(args: &Args) -> Result<Option<usize>, String> {
    match args.unsigned("api-threads") {
        0 => Ok(None),
        threads @ 1..=API_THREADS_MAX => Ok(Some(threads as usize)),
        threads => Err(format!(
            "--api-threads={threads} is too large; set at most {API_THREADS_MAX}, or 0 for the \
             default"
        )),
    }
}

fn client_memory_bytes(args: &Args) -> Result<u64, String> {
    // A request is held in its encoded and in its decoded form, and as JSON it is twice as long.
    let request_bytes = args.unsigned("max-request-bytes");
    let least = request_bytes.saturating_mul(8).max(CLIENT_MEMORY_BYTES_MIN);
    match args.unsigned("client-memory-bytes") {
        bytes if bytes == 0 || bytes >= least => Ok(bytes),
        bytes => Err(format!(
            "--client-memory-bytes={bytes} is too small for one large request; set at least \
             {least}, or 0 for the default"
        )),
    }
}

fn transfer_log_bytes(args: &Args) -> Result<u64, String> {
    match args.unsigned("snapshot-transfer-log-bytes") {
        bytes @ 1..LOG_BYTES_MAX => Err(format!(
            "--snapshot-transfer-log-bytes={bytes} is less than every leader keeps; set at least \
             {LOG_BYTES_MAX}, or 0 for the default"
        )),
        bytes => Ok(bytes),
    }
}

fn gates(args: &Args) -> Result<FeatureGates, String> {
    let gates = FeatureGates::parse(args.text("feature-gates"))?;
    if gates.enabled("LeaseCheckpointPersist") && !gates.enabled("LeaseCheckpoint") {
        return Err(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
             LeaseCheckpoint"
                .to_owned(),
        );
    }
    Ok(gates)
}

/// Returns the schedule of automatic compactions, and the minimum retention of compactions by size.
/// In the mode `size` alone, `--auto-compaction-retention` sets that minimum.
pub(super) fn auto_compaction(args: &Args) -> Result<(AutoCompaction, Option<Duration>), String> {
    const MINIMUM: &str = "auto-compaction-min-retention";
    let (mode, retention) = (args.text("auto-compaction-mode"), retention(args)?);
    let minimum = non_negative_duration(args, MINIMUM)?;
    match (mode, retention) {
        ("size", AutoCompaction::Periodic(_)) if args.is_set(MINIMUM) => Err(format!(
            "--auto-compaction-retention and --{MINIMUM} are the same setting in the mode size; \
             remove one, or set --auto-compaction-mode=periodic,size"
        )),
        ("size", AutoCompaction::Periodic(keep)) => Ok((AutoCompaction::Off, Some(keep))),
        _ if mode.contains("size") => Ok((retention, Some(minimum))),
        _ if args.is_set(MINIMUM) => Err(format!(
            "--{MINIMUM} has no effect in the mode {mode}; set --auto-compaction-mode={mode},size"
        )),
        _ => Ok((retention, None)),
    }
}

/// Parses the retention of automatic compaction. A number without a unit means hours, or revisions
/// in the mode `revision`. A duration in the mode `revision` means as many revisions as it has
/// nanoseconds, as in etcd.
fn retention(args: &Args) -> Result<AutoCompaction, String> {
    let retention = match args.text("auto-compaction-retention") {
        "" => "0",
        value => value,
    };
    let bare = bare_number(retention);
    let modes = [
        "periodic",
        "revision",
        "size",
        "periodic,size",
        "revision,size",
    ];
    let modes = valid_values_text(&modes);
    let by_revisions = match args.text("auto-compaction-mode") {
        "periodic" | "size" | "periodic,size" | "size,periodic" => false,
        "revision" | "revision,size" | "size,revision" => true,
        "" => return Err(format!("undefined auto-compaction-mode; {modes}")),
        other => return Err(format!("unknown auto-compaction-mode {other:?}; {modes}")),
    };
    let value = match bare {
        Some(count) if by_revisions => Duration::from_nanos(count),
        Some(count) => u32::try_from(count)
            .ok()
            .and_then(|hours| HOUR.checked_mul(hours))
            .ok_or_else(|| format!("error parsing CompactionRetention: {retention} is too long"))?,
        None => parse_duration(retention).ok_or_else(|| {
            format!("error parsing CompactionRetention: time: invalid duration {retention:?}")
        })?,
    };
    Ok(match (value, by_revisions) {
        (Duration::ZERO, _) => AutoCompaction::Off,
        (value, true) => {
            AutoCompaction::Revision(u64::try_from(value.as_nanos()).unwrap_or(u64::MAX))
        }
        (value, false) => AutoCompaction::Periodic(value),
    })
}

/// Returns the value of a flag for a duration. Rejects a negative one.
pub(super) fn non_negative_duration(args: &Args, name: &str) -> Result<Duration, String> {
    match args.nanos(name) {
        0.. => Ok(args.duration(name)),
        _ => Err(format!("--{name} must be >=0 (set to {})", args.text(name))),
    }
}

/// Parses a number without a prefix or unit.
fn bare_number(text: &str) -> Option<u64> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    let decimal = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    decimal.then(|| text.parse().ok()).flatten()
}

fn http(args: &Args) -> Result<HttpSettings, String> {
    let listen = optional_urls(args, "listen-client-http-urls")?;
    let listen_metrics = optional_urls(args, "listen-metrics-urls")?;
    for url in listen.iter().chain(&listen_metrics) {
        url.check_bind()?;
    }
    let owned = |name: &str| args.list(name).into_iter().map(str::to_owned).collect();
    Ok(HttpSettings {
        listen,
        listen_metrics,
        cors: owned("cors"),
        host_whitelist: owned("host-whitelist"),
        gateway: args.bool("enable-grpc-gateway"),
        pprof: args.bool("enable-pprof"),
        extensive_metrics: args.text("metrics") == "extensive",
    })
}

fn optional_urls(args: &Args, name: &str) -> Result<Vec<Url>, String> {
    match args.text(name) {
        "" => Ok(Vec::new()),
        value => urls(value).map_err(|reason| format!("--{name}: {reason}")),
    }
}

fn checks(args: &Args) -> Result<CheckIntervals, String> {
    let compact_hash = args.duration("compact-hash-check-time");
    if compact_hash.is_zero() {
        let value = match args.nanos("compact-hash-check-time") {
            0 => "0s",
            _ => args.text("compact-hash-check-time"),
        };
        return Err(format!(
            "--compact-hash-check-time must be >0 (set to {value})"
        ));
    }
    Ok(CheckIntervals {
        corrupt: args.duration("corrupt-check-time"),
        compact_hash,
        downgrade: args.duration("downgrade-check-time"),
    })
}

fn scrub(args: &Args) -> Result<ScrubSettings, String> {
    let intervals = [
        non_negative_duration(args, "scrub-interval")?,
        args.duration("corrupt-check-time"),
    ];
    Ok(ScrubSettings {
        interval: intervals.into_iter().filter(|time| !time.is_zero()).min(),
        bytes_per_second: NonZeroU64::new(args.unsigned("scrub-bytes-per-second")),
    })
}

fn tracing(args: &Args) -> Result<Option<trace::TracingConfig>, String> {
    if !args.bool("enable-distributed-tracing") {
        return Ok(None);
    }
    let rate = args.signed("distributed-tracing-sampling-rate");
    let invalid =
        |reason: &str| format!("distributed tracing configurition is not valid: ({reason})");
    if rate < 0 {
        return Err(invalid("tracing sampling rate must be positive"));
    }
    if rate > SAMPLES_PER_MILLION_MAX {
        return Err(invalid("tracing sampling rate must be less than 1000000"));
    }
    Ok(Some(trace::TracingConfig {
        address: args.text("distributed-tracing-address").to_owned(),
        service: args.text("distributed-tracing-service-name").to_owned(),
        instance: args.text("distributed-tracing-instance-id").to_owned(),
        samples_per_million: u32::try_from(rate).expect("the range was checked above"),
    }))
}

fn auth(args: &Args) -> Result<AuthSettings, String> {
    let cost = args.unsigned("bcrypt-cost");
    Ok(AuthSettings {
        signer: auth_token::signer(args.text("auth-token"))?,
        token_ttl: match args.unsigned("auth-token-ttl") {
            0 => TOKEN_TTL,
            value => Duration::from_secs(value),
        },
        // etcd uses its default if bcrypt does not support the cost.
        bcrypt_cost: match u32::try_from(cost) {
            Ok(cost @ 4..=31) => cost,
            Ok(_) | Err(_) => 10,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(arguments: &[&str]) -> Result<ServerSettings, String> {
        let arguments = arguments.iter().map(|text| (*text).to_owned());
        ServerSettings::from_args(&Args::parse(arguments, []).unwrap())
    }

    #[test]
    fn the_mode_size_has_a_minimum_retention() {
        let parse = |line: &str| {
            let arguments = line
                .split(' ')
                .map(|flag| format!("--auto-compaction-{flag}"));
            auto_compaction(&Args::parse(arguments, []).unwrap())
        };
        let (off, minute) = (AutoCompaction::Off, Some(Duration::from_secs(60)));
        for (line, expected) in [
            ("mode=size", (off, minute)),
            ("mode=size retention=2", (off, Some(2 * HOUR))),
            ("mode=size min-retention=0s", (off, Some(Duration::ZERO))),
            (
                "mode=periodic,size retention=1",
                (AutoCompaction::Periodic(HOUR), minute),
            ),
            (
                "mode=revision,size retention=9",
                (AutoCompaction::Revision(9), minute),
            ),
            ("mode=revision", (off, None)),
        ] {
            assert_eq!(parse(line), Ok(expected), "{line}");
        }
        for line in [
            "mode=size retention=1h min-retention=1m",
            "mode=size min-retention=-1s",
            "mode=periodic,revision",
            "min-retention=1m",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn retention_is_read_by_etcds_rules() {
        let cases: [(&[&str], AutoCompaction); 9] = [
            (&[], AutoCompaction::Off),
            (&["--auto-compaction-retention=0"], AutoCompaction::Off),
            (
                &["--auto-compaction-retention=5"],
                AutoCompaction::Periodic(5 * HOUR),
            ),
            (
                &["--auto-compaction-retention=90m"],
                AutoCompaction::Periodic(Duration::from_secs(5400)),
            ),
            (
                &[
                    "--auto-compaction-mode=revision",
                    "--auto-compaction-retention=1000",
                ],
                AutoCompaction::Revision(1000),
            ),
            (
                &[
                    "--auto-compaction-mode=revision",
                    "--auto-compaction-retention=1us",
                ],
                AutoCompaction::Revision(1000),
            ),
            (&["--auto-compaction-mode=revision"], AutoCompaction::Off),
            (&["--auto-compaction-retention=0s"], AutoCompaction::Off),
            (&["--auto-compaction-retention="], AutoCompaction::Off),
        ];
        for (arguments, expected) in cases {
            let value = settings(arguments).unwrap().auto_compaction;
            assert_eq!(value, expected, "{arguments:?}");
        }
    }

    #[test]
    fn the_shorter_interval_determines_the_scrub() {
        let cases: [(&[&str], Option<Duration>); 5] = [
            (&[], Some(24 * HOUR)),
            (&["--scrub-interval=0"], None),
            (&["--corrupt-check-time=48h"], Some(24 * HOUR)),
            (&["--experimental-corrupt-check-time=1h"], Some(HOUR)),
            (
                &["--scrub-interval=0", "--corrupt-check-time=1h"],
                Some(HOUR),
            ),
        ];
        for (arguments, expected) in cases {
            let interval = settings(arguments).unwrap().scrub.interval;
            assert_eq!(interval, expected, "{arguments:?}");
        }
        let refused = settings(&["--scrub-interval=-1h"]).unwrap_err();
        assert_eq!(refused, "--scrub-interval must be >=0 (set to -1h)");
    }

    #[test]
    fn wrong_settings_are_refused_in_etcds_words() {
        let cases: [(&[&str], &str); 12] = [
            (
                &["--auto-compaction-mode=never"],
                "unknown auto-compaction-mode \"never\"",
            ),
            (
                &["--auto-compaction-mode="],
                "undefined auto-compaction-mode",
            ),
            (
                &["--auto-compaction-retention=x"],
                "error parsing CompactionRetention: time: invalid duration \"x\"",
            ),
            (
                &["--compact-hash-check-time=0"],
                "--compact-hash-check-time must be >0 (set to 0s)",
            ),
            (
                &["--compact-hash-check-time=-1m"],
                "--compact-hash-check-time must be >0 (set to -1m)",
            ),
            (
                &[
                    "--enable-distributed-tracing",
                    "--distributed-tracing-sampling-rate=-1",
                ],
                "distributed tracing configurition is not valid: (tracing sampling rate must be \
                 positive)",
            ),
            (
                &[
                    "--enable-distributed-tracing",
                    "--distributed-tracing-sampling-rate=1000001",
                ],
                "distributed tracing configurition is not valid: (tracing sampling rate must be \
                 less than 1000000)",
            ),
            (
                &["--feature-gates=LeaseCheckpointPersist=true"],
                "enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
                 LeaseCheckpoint",
            ),
            (
                &["--discovery-fallback=proxy"],
                "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"",
            ),
            (
                &["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
                "min version (TLS1.3) is greater than max version (TLS1.2)",
            ),
            (
                &["--tls-min-version=TLS1.3", "--cipher-suites=X"],
                "cipher suites cannot be configured when only TLS1.3 is enabled",
            ),
            (
                &["--listen-metrics-urls=http://example.com:1"],
                "expected IP in URL for binding (http://example.com:1)",
            ),
        ];
        for (arguments, expected) in cases {
            let refused = settings(arguments).unwrap_err();
            assert!(refused.starts_with(expected), "{arguments:?}: {refused}");
        }
    }

    #[test]
    fn flags_reach_the_settings() {
        let value = settings(&[
            "--listen-client-http-urls=http://127.0.0.1:8080",
            "--cors=http://a:1,http://b:2",
            "--host-whitelist=x,y,x",
            "--metrics=extensive",
            "--enable-grpc-gateway=false",
            "--bcrypt-cost=99",
            "--auto-repair=false",
            "--raft-read-timeout=1s",
            "--warning-unary-request-duration=0",
            "--enable-distributed-tracing",
            "--distributed-tracing-sampling-rate=7",
        ]);
        let value = value.unwrap();
        assert_eq!(value.http.listen.len(), 1);
        assert_eq!(value.http.cors, ["http://a:1", "http://b:2"]);
        assert_eq!(value.http.host_whitelist, ["x", "y"]);
        assert!(value.http.extensive_metrics && !value.http.gateway);
        assert_eq!(value.auth.bcrypt_cost, 10);
        assert!(!value.auto_repair && settings(&[]).unwrap().auto_repair);
        assert_eq!(value.raft_read_timeout, RAFT_TIMEOUT_MIN);
        assert_eq!(value.slow_request, Duration::from_millis(300));
        assert_eq!(value.tracing.unwrap().samples_per_million, 7);
    }
}
