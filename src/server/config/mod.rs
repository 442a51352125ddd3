//! The configuration of a server. It is created from flags and validated by etcd's rules, with
//! etcd's error texts.

mod advertised;
pub mod args;
mod auth_token;
pub(crate) mod backup;
pub(crate) mod bootstrap;
mod file;
mod flags;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fuzz;
mod gates;
pub(crate) mod join;
mod load;
pub(crate) mod logging;
pub(crate) mod redaction;
pub mod security;
pub(crate) mod settings;
mod yaml;

// Only for the other packages of this workspace.
#[doc(hidden)]
pub mod files;
#[doc(hidden)]
pub mod manual;
#[doc(hidden)]
pub mod urls;
#[doc(hidden)]
pub mod values;

use std::{path::PathBuf, time::Duration};

use fated_core::{
    kernel::limits,
    node::{NodeConfig, maintenance},
};

pub(crate) use self::load::load;
use crate::{
    api::ApiLimits,
    config::{
        args::Args,
        bootstrap::Bootstrap,
        security::{ConfiguredUrls, Security},
        settings::{AutoCompaction, ServerSettings, non_negative_duration},
        urls::Url,
        values::valid_values_text,
    },
    startup::data_dir::default_data_dir,
};

/// Version of etcd with which this program is compatible.
pub const ETCD_VERSION: &str = "3.7.1";
/// Version of fated itself.
pub const FATED_VERSION: &str = env!("FATED_BUILD_VERSION");
/// Commit from which this program was built, or `unknown`.
pub const FATED_COMMIT: &str = env!("FATED_BUILD_COMMIT");

/// Interval between compactions in the mode `revision`.
const REVISION_COMPACTION_INTERVAL: Duration = Duration::from_secs(300);
const ELECTION_MILLIS_MAX: u64 = 50_000;
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Timeout of a health check, without the time for two elections.
const HEALTH_TIMEOUT_BASE: Duration = Duration::from_secs(5);

/// Whether a cluster is founded or joined.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClusterState {
    /// Found a new cluster.
    New,
    /// Join an existing cluster.
    Existing,
}

/// Settings of a server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerConfig {
    /// Data directory.
    pub data_dir: PathBuf,
    /// Directory of the log.
    pub wal_dir: PathBuf,
    /// URLs to listen on for members.
    pub listen_peer: Vec<Url>,
    /// URLs to listen on for clients.
    pub listen_client: Vec<Url>,
    /// URLs at which other members reach this one.
    pub advertise_peer: Vec<Url>,
    /// URLs at which clients reach this member.
    pub advertise_client: Vec<Url>,
    /// Source of the initial members of a new cluster.
    pub bootstrap: Bootstrap,
    /// Initial members in the form `name=url,name=url`.
    pub initial_cluster: String,
    /// Whether the cluster is new or exists.
    pub cluster_state: ClusterState,
    /// Client URLs of a cluster to join. If empty, `initial_cluster` applies.
    pub join: Vec<Url>,
    /// Condition and credentials for joining at these URLs.
    pub(crate) join_options: join::JoinOptions,
    /// Token from which the ids of a new cluster are derived.
    pub token: String,
    /// Whether writes are synced to the disk.
    pub fsync: bool,
    /// Settings of the core. Ids and members are set at boot.
    pub node: NodeConfig,
    /// Settings of the API layer.
    pub api: ApiLimits,
    /// Settings of all other parts.
    pub settings: ServerSettings,
    /// TLS settings.
    pub security: Security,
}

impl ServerConfig {
    /// Returns the advertised peer URLs as texts, for comparisons with those of a member list.
    pub(crate) fn peer_urls(&self) -> Vec<String> {
        Vec::from_iter(self.advertise_peer.iter().map(ToString::to_string))
    }

    /// Returns true if `--initial-cluster-token` has its default value.
    pub(crate) fn has_default_token(&self) -> bool {
        flags::find("initial-cluster-token").is_some_and(|flag| flag.default == self.token)
    }

    /// Validates the flags. Uses only the arguments, so that each rule can be tested.
    pub fn from_args(args: &Args) -> Result<Self, String> {
        let listen_peer = urls(args, "listen-peer-urls")?;
        let listen_client = urls(args, "listen-client-urls")?;
        for url in listen_peer.iter().chain(&listen_client) {
            url.check_bind()?;
        }
        let advertise_peer = advertised_urls(args, "initial-advertise-peer-urls", "\"host:port\"")?;
        let form = "in the format \"host:port\", \"unix:/path/to/socket\" or \
                    \"unixs:/path/to/socket\"";
        let advertise_client = advertised_urls(args, "advertise-client-urls", form)?;
        let cluster_state = match args.text("initial-cluster-state") {
            "new" => ClusterState::New,
            "existing" => ClusterState::Existing,
            other => return Err(format!("unexpected clusterState {other:?}")),
        };
        let join = join::join_urls(args)?;
        check_timing(args)?;
        let unadvertised =
            args.is_set("listen-client-urls") && !args.is_set("advertise-client-urls");
        // With a configuration file, etcd accepts the default.
        if unadvertised && args.file.is_none() {
            return Err(
                "--advertise-client-urls is required when --listen-client-urls is set explicitly"
                    .to_owned(),
            );
        }
        let settings = ServerSettings::from_args(args)?;
        let listen_http = &settings.http.listen;
        reject_shared_addresses(&listen_client, listen_http)?;
        let name = args.text("name");
        for flag in ["data-dir", "wal-dir"] {
            let path = args.text(flag);
            files::reject_url(path).map_err(|reason| format!("--{flag} {path}: {reason}"))?;
        }
        let data_dir = match args.text("data-dir") {
            "" => default_data_dir(name),
            value => PathBuf::from(value),
        };
        let wal_dir = match args.text("wal-dir") {
            "" => data_dir.join("member").join("wal"),
            value => PathBuf::from(value),
        };
        let initial_cluster = match args.text("initial-cluster") {
            "" => single_member_cluster(name, &advertise_peer),
            // As in etcd, the default follows the name, even if it is set explicitly.
            "default=http://localhost:2380" if name != "default" => {
                single_member_cluster(name, &advertise_peer)
            }
            value => strip_userinfo(value)?,
        };
        let urls = ConfiguredUrls {
            listen_peer: &listen_peer,
            advertise_peer: &advertise_peer,
            initial_cluster: &initial_cluster,
            listen_client: &listen_client,
            listen_http,
            listen_metrics: &settings.http.listen_metrics,
            join: &join,
        };
        Ok(Self {
            security: Security::from_args(args, &urls, &data_dir)?,
            data_dir,
            wal_dir,
            node: node_config(args, &advertise_client, &settings)?,
            api: api_limits(args, &settings)?,
            listen_peer,
            listen_client,
            advertise_peer,
            advertise_client,
            bootstrap: Bootstrap::from_args(args)?,
            initial_cluster,
            cluster_state,
            join,
            join_options: join::JoinOptions::from_args(args)?,
            token: args.text("initial-cluster-token").to_owned(),
            fsync: !args.bool("unsafe-no-fsync"),
            settings,
        })
    }
}

fn urls(args: &Args, name: &str) -> Result<Vec<Url>, String> {
    values::urls(args.text(name)).map_err(|reason| format!("--{name}: {reason}"))
}

fn advertised_urls(args: &Args, name: &str, form: &str) -> Result<Vec<Url>, String> {
    let urls = urls(args, name)?;
    for url in &urls {
        url.check_advertised().map_err(|reason| {
            let value = args.text(name);
            format!("--{name} {value:?} must be {form} ({reason})")
        })?;
    }
    Ok(urls)
}

/// Returns `name=url,name=url` with this member only, which is etcd's default for the initial
/// cluster.
pub(crate) fn single_member_cluster(name: &str, advertise_peer: &[Url]) -> String {
    let parts: Vec<String> = advertise_peer
        .iter()
        .map(|url| format!("{name}={url}"))
        .collect();
    parts.join(",")
}

/// Removes user names and passwords from the URLs of `--initial-cluster`, as [`Url`] does.
fn strip_userinfo(initial_cluster: &str) -> Result<String, String> {
    if !initial_cluster.contains('@') {
        return Ok(initial_cluster.to_owned());
    }
    let clean = |part: &str| {
        let (name, url) = part.split_once('=')?;
        Some(format!("{name}={}", Url::parse(url).ok()?))
    };
    let parts: Option<Vec<String>> = initial_cluster.split(',').map(clean).collect();
    // The error omits the text of the part, which could contain half of a password.
    let parts = parts.ok_or(
        "--initial-cluster: a URL with a user name or password is malformed; remove them, they \
         have no effect",
    )?;
    Ok(parts.join(","))
}

fn check_timing(args: &Args) -> Result<(), String> {
    let heartbeat = args.unsigned("heartbeat-interval");
    let election = args.unsigned("election-timeout");
    for (name, value) in [
        ("heartbeat-interval", heartbeat),
        ("election-timeout", election),
    ] {
        if value == 0 {
            return Err(format!("--{name} must be >0 (set to {value}ms)"));
        }
    }
    if heartbeat.saturating_mul(5) > election {
        return Err(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as \
             --heartbeat-interval[{heartbeat}ms]"
        ));
    }
    if election > ELECTION_MILLIS_MAX {
        return Err(format!(
            "--election-timeout[{election}ms] is too long, and should be set less than \
             {ELECTION_MILLIS_MAX}ms"
        ));
    }
    Ok(())
}

/// Rejects URLs that are in both lists, because a socket serves either all protocols or only HTTP.
fn reject_shared_addresses(clients: &[Url], http: &[Url]) -> Result<(), String> {
    let same = |url: &&Url| clients.iter().any(|client| client.address == url.address);
    match http.iter().find(same) {
        None => Ok(()),
        Some(url) => Err(format!(
            "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url \
             {url}"
        )),
    }
}

/// Longest batch interval of a member with a continuous backup, which waits for a commit before it
/// takes a snapshot or catches up.
const BACKUP_BATCH_INTERVAL_MAX: Duration = Duration::from_secs(1);

fn node_config(
    args: &Args,
    advertise_client: &[Url],
    settings: &ServerSettings,
) -> Result<NodeConfig, String> {
    let defaults = NodeConfig::default();
    let batch_interval = match args.duration("backend-batch-interval") {
        Duration::ZERO => defaults.batch_interval,
        value if settings.backup.is_some() => value.min(BACKUP_BATCH_INTERVAL_MAX),
        value => value,
    };
    let batch_operations_max = match args.signed("backend-batch-limit") {
        0 => defaults.batch_operations_max,
        // etcd commits after each operation in this case.
        value => usize::try_from(value).unwrap_or(1),
    };
    let compaction_slice = match usize::try_from(args.signed("compaction-batch-limit")) {
        Ok(0) | Err(_) => defaults.compaction_slice,
        Ok(value) => value,
    };
    let compaction_pause = match args.nanos("compaction-sleep-interval") {
        0 => defaults.compaction_pause,
        _ => args.duration("compaction-sleep-interval"),
    };
    let or_default = |name: &str, default| match args.unsigned(name) {
        0 => default,
        value => value,
    };
    let quota_bytes = match args.signed("quota-backend-bytes") {
        0 => defaults.quota_bytes,
        value => value,
    };
    Ok(NodeConfig {
        name: args.text("name").to_owned(),
        client_urls: advertise_client.iter().map(Url::to_string).collect(),
        heartbeat: Duration::from_millis(args.unsigned("heartbeat-interval")),
        election: Duration::from_millis(args.unsigned("election-timeout")),
        founding_timeout: non_negative_duration(args, "founding-timeout")?,
        torn_write_timeout: Some(non_negative_duration(args, "torn-write-timeout")?)
            .filter(|timeout| !timeout.is_zero()),
        pre_vote: args.bool("pre-vote"),
        strict_reconfig: args.bool("strict-reconfig-check"),
        force_new_cluster: args.bool("force-new-cluster"),
        promote_itself: !args.text("join").is_empty() || !args.text("join-fallback").is_empty(),
        learners_max: learners_max(args)?,
        advance_ticks: args.bool("initial-election-tick-advance"),
        snapshot_count: or_default("snapshot-count", defaults.snapshot_count),
        catchup_entries: or_default("snapshot-catchup-entries", defaults.catchup_entries),
        request_bytes_max: request_bytes(args),
        txn_ops_max: size("max-txn-ops", args.unsigned("max-txn-ops"))?,
        batch_interval,
        batch_operations_max,
        compaction_slice,
        compaction_pause,
        slow_apply: args.duration("warning-apply-duration"),
        progress_interval: progress_interval(args.duration("watch-progress-notify-interval")),
        quota_bytes,
        quota_alarm_clears: quota_alarm_clears(args)?,
        auto_compaction: auto_compaction(settings.auto_compaction),
        size_compaction_keep: settings::auto_compaction(args)?.1,
        resends_writes: args.bool("resend-writes"),
        keeps_writers: settings.audit.is_some(),
        lease_checkpoints: settings.gates.enabled("LeaseCheckpoint"),
        token_time_to_live: settings.auth.token_ttl,
        version: ETCD_VERSION.to_owned(),
        ..defaults
    })
}

fn learners_max(args: &Args) -> Result<usize, String> {
    let value = args.signed("max-learners");
    usize::try_from(value).map_err(|_| format!("--max-learners must be >=0 (set to {value})"))
}

/// Returns true if this member clears the NOSPACE alarm itself when space is available again, false
/// if an operator has to.
fn quota_alarm_clears(args: &Args) -> Result<bool, String> {
    match args.text("quota-alarm-clear") {
        "auto" => Ok(true),
        "manual" => Ok(false),
        other => Err(format!(
            "--quota-alarm-clear is {other:?}; {}",
            valid_values_text(&["auto", "manual"])
        )),
    }
}

fn auto_compaction(value: AutoCompaction) -> Option<maintenance::AutoCompaction> {
    match value {
        AutoCompaction::Off => None,
        AutoCompaction::Periodic(keep) => Some(maintenance::AutoCompaction::Periodic { keep }),
        AutoCompaction::Revision(keep) => Some(maintenance::AutoCompaction::Revision {
            keep: i64::try_from(keep).unwrap_or(i64::MAX),
            every: REVISION_COMPACTION_INTERVAL,
        }),
    }
}

/// Returns the interval that etcd would use: it raises short ones to a minimum, and replaces zero
/// by its default.
fn progress_interval(value: Duration) -> Duration {
    match value {
        Duration::ZERO => Duration::from_secs(600),
        value => value.max(PROGRESS_INTERVAL_MIN),
    }
}

fn api_limits(args: &Args, settings: &ServerSettings) -> Result<ApiLimits, String> {
    let http = &settings.http;
    let election = Duration::from_millis(args.unsigned("election-timeout"));
    let streams = args.unsigned("max-concurrent-streams");
    let interval = args.duration("grpc-keepalive-interval");
    let timeout = args.duration("grpc-keepalive-timeout");
    let pings = !interval.is_zero() && !timeout.is_zero();
    Ok(ApiLimits {
        request_bytes_max: request_bytes(args),
        txn_ops_max: size("max-txn-ops", args.unsigned("max-txn-ops"))?,
        streams_max: match u32::try_from(streams).expect("the value was validated during parsing") {
            0 => u32::MAX,
            value => value,
        },
        keepalive_min_time: match args.duration("grpc-keepalive-min-time") {
            Duration::ZERO => Duration::from_mins(5),
            value => value,
        },
        keepalive_interval: pings.then_some(interval),
        keepalive_timeout: timeout,
        health_timeout: HEALTH_TIMEOUT_BASE + 2 * election,
        version: ETCD_VERSION.to_owned(),
        bcrypt_cost: settings.auth.bcrypt_cost,
        token_time_to_live: settings.auth.token_ttl,
        signer: settings.auth.signer.clone(),
        by_certificate: args.bool("client-cert-auth"),
        gateway: http.gateway,
        ui: args.bool("enable-ui"),
        v2: args.bool("enable-v2"),
        cors: http.cors.clone(),
        host_whitelist: http.host_whitelist.clone(),
    })
}

/// Upper limit of `--max-request-bytes`. A request must fit into one frame between members.
const REQUEST_BYTES_LIMIT: usize = limits::FRAME_BYTES_MAX - limits::REQUEST_OVERHEAD_BYTES - 1;

fn request_bytes(args: &Args) -> usize {
    let value = usize::try_from(args.unsigned("max-request-bytes")).unwrap_or(usize::MAX);
    value.min(REQUEST_BYTES_LIMIT)
}

fn size(name: &str, value: u64) -> Result<usize, String> {
    usize::try_from(value).map_err(|_| format!("--{name} is too large (set to {value})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(arguments: &[&str]) -> Result<ServerConfig, String> {
        let arguments = arguments.iter().map(|text| (*text).to_owned());
        ServerConfig::from_args(&Args::parse(arguments, []).unwrap())
    }

    #[test]
    fn join_rejects_conflicting_flags() {
        let joins = config(&["--join=http://a:1,http://b:2"]).unwrap();
        assert_eq!(joins.join.len(), 2);
        assert!(joins.node.promote_itself);
        assert!(!config(&[]).unwrap().node.promote_itself);
        for (arguments, reason) in [
            (
                &["--join=http://a:1", "--initial-cluster=default=http://h:1"][..],
                "--join and --initial-cluster exclude each other",
            ),
            (
                &["--join=http://a:1", "--initial-cluster-state=existing"],
                "--join and --initial-cluster-state exclude each other",
            ),
            (
                &["--join=http://a:1", "--force-new-cluster"],
                "--join and --force-new-cluster exclude each other",
            ),
            (
                &["--join=http://a:1", "--join-fallback=http://a:1"],
                "--join and --join-fallback exclude each other",
            ),
            (
                &["--join-fallback=http://a:1"],
                "--join-fallback requires --initial-cluster",
            ),
            (
                &["--join=http://a:1", "--join-user=root"],
                "both --join-user and --join-password-file must be set",
            ),
            (&["--join=a:1"], "--join: URL scheme must be"),
            (&["--join=unix:///s"], "use http:// or https://"),
        ] {
            let refused = config(arguments).unwrap_err();
            assert!(refused.contains(reason), "{arguments:?}: {refused}");
        }
    }

    #[test]
    fn defaults_are_etcds() {
        let config = config(&[]).unwrap();
        assert_eq!(config.data_dir, PathBuf::from("default.fated"));
        assert_eq!(config.wal_dir, PathBuf::from("default.fated/member/wal"));
        assert_eq!(config.initial_cluster, "default=http://localhost:2380");
        assert_eq!(config.node.client_urls, ["http://localhost:2379"]);
        assert!(config.fsync);
        let defaults = NodeConfig {
            client_urls: vec!["http://localhost:2379".to_owned()],
            ..Default::default()
        };
        assert_eq!(config.node, defaults);
        assert_eq!(config.api, ApiLimits::default());
    }

    #[test]
    fn the_default_initial_cluster_follows_the_name() {
        let config = config(&[
            "--name=a",
            "--initial-advertise-peer-urls=http://h:1",
            "--initial-cluster=default=http://localhost:2380",
        ]);
        assert_eq!(config.unwrap().initial_cluster, "a=http://h:1");
    }

    #[test]
    fn flags_reach_the_settings() {
        let config = config(&[
            "--name=a",
            "--data-dir=/d",
            "--initial-advertise-peer-urls=http://h1:1,http://h2:2",
            "--listen-client-urls=unix:///s,http://0.0.0.0:9",
            "--advertise-client-urls=http://h1:9",
            "--quota-backend-bytes=-1",
            "--quota-alarm-clear=manual",
            "--auto-compaction-mode=revision",
            "--auto-compaction-retention=1000",
            "--heartbeat-interval=10",
            "--election-timeout=50",
            "--founding-timeout=2s",
            "--torn-write-timeout=3s",
            "--watch-progress-notify-interval=10ms",
            "--grpc-keepalive-timeout=0",
            "--max-request-bytes=10485760",
            "--unsafe-no-fsync",
            "--initial-cluster-state=existing",
        ])
        .unwrap();
        assert_eq!(config.initial_cluster, "a=http://h1:1,a=http://h2:2");
        assert_eq!(config.wal_dir, PathBuf::from("/d/member/wal"));
        assert_eq!(config.node.quota_bytes, -1);
        assert!(!config.node.quota_alarm_clears);
        let every = REVISION_COMPACTION_INTERVAL;
        let kept = maintenance::AutoCompaction::Revision { keep: 1000, every };
        assert_eq!(config.node.auto_compaction, Some(kept));
        assert_eq!(config.node.election, Duration::from_millis(50));
        assert_eq!(config.node.torn_write_timeout, Some(Duration::from_secs(3)));
        assert_eq!(config.node.founding_timeout, Duration::from_secs(2));
        assert_eq!(config.node.progress_interval, PROGRESS_INTERVAL_MIN);
        assert_eq!(config.api.keepalive_interval, None);
        assert_eq!(config.api.request_bytes_max, 10 * 1024 * 1024);
        assert!(!config.fsync);
        assert_eq!(config.cluster_state, ClusterState::Existing);
    }

    /// Goal: values that etcd replaces do not cause errors.
    #[test]
    fn values_outside_of_their_range_are_replaced() {
        let defaults = NodeConfig::default();
        let value = config(&[
            "--backend-batch-limit=-3",
            "--compaction-batch-limit=0",
            "--compaction-sleep-interval=0",
            "--max-concurrent-streams=0",
            "--max-learners=0",
            "--max-request-bytes=104857600",
            "--snapshot-count=0",
            "--snapshot-catchup-entries=0",
            "--grpc-keepalive-interval=-1s",
            "--watch-progress-notify-interval=-1s",
            "--initial-cluster=default=http://u:p@localhost:2380",
        ]);
        let value = value.unwrap();
        assert_eq!(value.node.batch_operations_max, 1);
        assert_eq!(value.node.compaction_slice, defaults.compaction_slice);
        assert_eq!(value.node.compaction_pause, defaults.compaction_pause);
        assert_eq!(value.api.streams_max, u32::MAX);
        assert_eq!(value.node.learners_max, 0);
        assert_eq!(value.node.request_bytes_max, REQUEST_BYTES_LIMIT);
        assert_eq!(value.node.snapshot_count, defaults.snapshot_count);
        assert_eq!(value.node.catchup_entries, defaults.catchup_entries);
        assert_eq!(value.api.keepalive_interval, None);
        assert_eq!(value.node.progress_interval, defaults.progress_interval);
        assert_eq!(value.initial_cluster, "default=http://localhost:2380");
    }

    #[test]
    fn client_memory_must_hold_a_large_request() {
        let memory = "--client-memory-bytes=16777216";
        let value = config(&[memory]).unwrap();
        assert_eq!(value.settings.client_memory_bytes, 16 << 20);
        let error = config(&[memory, "--max-request-bytes=10000000"]).unwrap_err();
        assert!(error.contains("set at least 80000000"), "{error}");
        assert!(config(&["--client-memory-bytes=512"]).is_err());
    }

    #[test]
    fn the_log_for_transfers_can_only_be_raised() {
        let value = config(&["--snapshot-transfer-log-bytes=67108864"]).unwrap();
        assert_eq!(value.settings.transfer_log_bytes, 64 << 20);
        let error = config(&["--snapshot-transfer-log-bytes=512"]).unwrap_err();
        assert!(error.contains("set at least 67108864"), "{error}");
    }

    #[test]
    fn invalid_settings_are_rejected_with_a_reason() {
        let cases: [(&[&str], &str); 13] = [
            (
                &["--founding-timeout=-1s"],
                "--founding-timeout must be >=0 (set to -1s)",
            ),
            (
                &["--heartbeat-interval=0"],
                "--heartbeat-interval must be >0 (set to 0ms)",
            ),
            (
                &["--election-timeout=0"],
                "--election-timeout must be >0 (set to 0ms)",
            ),
            (
                &["--heartbeat-interval=201"],
                "--election-timeout[1000ms] should be at least as 5 times as \
                 --heartbeat-interval[201ms]",
            ),
            (
                &["--election-timeout=50001"],
                "should be set less than 50000ms",
            ),
            (
                &["--listen-client-urls=http://localhost:1"],
                "--advertise-client-urls is required when --listen-client-urls is set explicitly",
            ),
            (
                &["--listen-peer-urls=http://example.com:1"],
                "expected IP in URL for binding",
            ),
            (
                &["--listen-peer-urls=https://localhost:1"],
                "cannot listen on TLS for localhost:1: KeyFile and CertFile are not presented",
            ),
            (
                &["--listen-peer-urls=unixs:///s"],
                "cannot listen on TLS for /s",
            ),
            (
                &["--advertise-client-urls=http://:1"],
                "unexpected empty host",
            ),
            (&["--max-learners=-1"], "--max-learners must be >=0"),
            (
                &["--quota-alarm-clear=never"],
                "valid values are \"auto\", \"manual\"",
            ),
            (
                &["--initial-cluster=default=http://u:hid,den@a:1"],
                "a URL with a user name or password is malformed",
            ),
        ];
        for (arguments, expected) in cases {
            let refused = config(arguments).unwrap_err();
            assert!(refused.contains(expected), "{arguments:?}: {refused}");
        }
    }
}
