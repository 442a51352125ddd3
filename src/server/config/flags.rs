//! The table of flags, with etcd's names and defaults, and their support by this server.

/// Syntax of a flag's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FlagKind {
    /// Any text.
    Text,
    /// The path of a file.
    File,
    /// `true` or `false`; the flag alone means `true`.
    Bool,
    /// A whole number, zero or more.
    Unsigned,
    /// A whole number of 32 bits, zero or more.
    Unsigned32,
    /// A whole number.
    Signed,
    /// Numbers with units, such as `1m30s`.
    Duration,
    /// URLs, separated by commas.
    Urls,
    /// URLs, separated by commas, or `*`.
    Origins,
    /// Texts, separated by commas.
    List,
    /// `Name=true,Name=false`.
    Gates,
    /// `new` or `existing`.
    ClusterState,
    /// `exit`, or `proxy` in former versions.
    Fallback,
    /// A stage in the removal of etcd's version 2.
    Deprecation,
}

/// Support for a flag.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FlagSupport {
    /// The flag is supported.
    Supported,
    /// The flag is accepted without effect. A value other than the default causes a warning.
    Ignored,
    /// Only the default is accepted, because ignoring another value would do harm.
    Unsupported,
    /// The flag is a former name of another flag.
    Alias(&'static str),
    /// The flag of a former version has become a feature gate.
    Gate(&'static str),
    /// The flag of a former version has no effect any more.
    Removed,
}

/// A flag of the server.
#[derive(Debug)]
pub(crate) struct Flag {
    pub name: &'static str,
    pub kind: FlagKind,
    pub default: &'static str,
    pub support: FlagSupport,
    pub help: &'static str,
}

impl Flag {
    /// Returns true if only former versions have this flag.
    pub fn is_deprecated(&self) -> bool {
        matches!(
            self.support,
            FlagSupport::Alias(_) | FlagSupport::Gate(_) | FlagSupport::Removed
        )
    }

    /// Returns the help text, with a note if the flag has no effect.
    pub fn full_help(&self) -> String {
        let effect = match self.support {
            FlagSupport::Supported
            | FlagSupport::Alias(_)
            | FlagSupport::Gate(_)
            | FlagSupport::Removed => "",
            FlagSupport::Ignored => " Accepted; has no effect yet.",
            FlagSupport::Unsupported => " Not supported yet; only the default is accepted.",
        };
        format!("{}{effect}", self.help)
    }
}

use FlagKind::{
    Bool, ClusterState, Deprecation, Duration, Fallback, File, Gates, List, Origins, Signed, Text,
    Unsigned, Unsigned32, Urls,
};
use FlagSupport::{Alias, Gate, Ignored, Removed, Supported, Unsupported};

/// Defines the table, with one flag on each line.
macro_rules! table {
    ($($group:literal { $($support:expr, $kind:ident, $name:literal, $default:literal, $help:literal;)* })*) => {
        /// All flags, in groups.
        pub(crate) const GROUPS: &[(&str, &[Flag])] = &[$(($group, &[$(
            Flag { name: $name, kind: $kind, default: $default, support: $support, help: $help },
        )*])),*];
    };
}

table! {
    "Member" {
        Supported, Text, "name", "default", "Name of this member, as in --initial-cluster.";
        Supported, Text, "data-dir", "", "Path of the data directory; defaults to ${name}.fated.";
        Supported, Text, "wal-dir", "", "Path of the write-ahead log directory; defaults to member/wal in the data directory.";
        Supported, Unsigned, "snapshot-count", "10000", "Applied entries between two compactions of the log.";
        Supported, Unsigned, "snapshot-catchup-entries", "5000", "Entries kept for slow members when the log is compacted.";
        Supported, Unsigned, "snapshot-transfer-log-bytes", "0", "Log that a leader keeps for a member that catches up by a snapshot; it keeps at least 64 MiB, and 64 MiB for each full 2 GiB of the store.";
        Supported, Unsigned, "heartbeat-interval", "100", "Time between two heartbeats, in milliseconds.";
        Supported, Unsigned, "election-timeout", "1000", "Time without a leader until an election, in milliseconds.";
        Supported, Bool, "initial-election-tick-advance", "true", "Shorten the first election timeout after a start.";
        Supported, Urls, "listen-peer-urls", "http://localhost:2380", "URLs to listen on for peer traffic.";
        Supported, Urls, "listen-client-urls", "http://localhost:2379", "URLs to listen on for gRPC and HTTP client traffic.";
        Supported, Urls, "listen-client-http-urls", "", "URLs to listen on for HTTP only; --listen-client-urls then serve only gRPC.";
        Supported, Urls, "listen-metrics-urls", "", "Additional URLs to listen on for /metrics and the health checks.";
        Ignored, Unsigned, "max-wals", "5", "Maximum number of WAL files; fated removes them automatically.";
        Ignored, Unsigned, "max-snapshots", "5", "Maximum number of snapshot files; fated has none.";
        Supported, Bool, "memory-mlock", "false", "Lock the pages of the store in memory.";
    }
    "Limits" {
        Supported, Signed, "quota-backend-bytes", "0", "Maximum size of live data; 0 means 2 GiB, a negative value disables the quota.";
        Supported, Text, "quota-alarm-clear", "auto", "Clearing of the NOSPACE alarm: auto (when space is available again) or manual.";
        Supported, Unsigned, "max-txn-ops", "128", "Maximum number of operations in a transaction.";
        Supported, Unsigned, "max-request-bytes", "1572864", "Maximum size of a request in bytes.";
        Supported, Unsigned, "client-memory-bytes", "0", "Memory of all client connections beyond which the largest one is closed; 0 means a quarter of the available memory, or up to half of less than 2 GiB.";
        Supported, Unsigned, "api-threads", "0", "Number of threads that serve clients; 0 means one on up to two cores, and otherwise one less than the cores, at most 8.";
        Supported, Unsigned32, "max-concurrent-streams", "4294967295", "Maximum number of concurrent streams per client connection.";
        Supported, Duration, "grpc-keepalive-min-time", "5s", "Minimum interval between pings of a client; 0 means 5m.";
        Supported, Duration, "grpc-keepalive-interval", "2h", "Time after which an idle client is pinged, at least 1s; 0 means never.";
        Supported, Duration, "grpc-keepalive-timeout", "20s", "Time to wait for the response to a ping before closing the connection.";
        Supported, Signed, "max-learners", "1", "Maximum number of learners in the cluster.";
    }
    "Storage" {
        Supported, Duration, "backend-batch-interval", "0s", "Maximum time before the backend commits; 0 means 100ms. At most 1s with a backup.";
        Supported, Signed, "backend-batch-limit", "0", "Maximum number of operations before the backend commits; 0 means 10000.";
        Ignored, Text, "backend-bbolt-freelist-type", "map", "Freelist type of bbolt, which fated does not use.";
        Supported, Signed, "compaction-batch-limit", "1000", "Maximum number of revisions per compaction batch.";
        Supported, Duration, "compaction-sleep-interval", "10ms", "Pause between compaction batches.";
        Supported, Unsigned, "bootstrap-defrag-threshold-megabytes", "0", "Defragment at startup if that frees at least this many megabytes; 0 means never.";
        Supported, Duration, "scrub-interval", "24h", "Time between two verifications of the store and the log on the disk; 0 means only at the start.";
        Supported, Unsigned, "scrub-bytes-per-second", "16777216", "Maximum rate at which a scrub reads; 0 means no limit.";
        Supported, Bool, "auto-repair", "true", "Replace damaged data by a copy from the other members. If false, a damaged member exits.";
        Supported, Text, "auto-compaction-mode", "periodic", "Mode of automatic compaction: periodic, revision, size (when the store approaches its quota), periodic,size or revision,size.";
        Supported, Duration, "auto-compaction-min-retention", "1m", "History that the mode size keeps even if the store is full.";
        Ignored, Deprecation, "v2-deprecation", "write-only", "Deprecation stage of etcd's v2 store, which fated does not have.";
        Supported, Text, "auto-compaction-retention", "0", "History to keep: a duration (hours if it has no unit) or a number of revisions; 0 keeps all.";
    }
    "Backup" {
        Supported, Text, "backup-url", "", "Target of a continuous backup: file:///DIRECTORY, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH.";
        Supported, Duration, "backup-interval", "1h", "Time between two full snapshots of the backup.";
        Supported, Duration, "backup-retention", "72h", "Time for which each moment of the backup remains restorable; 0 keeps all files.";
        Supported, File, "backup-key-file", "", "File with an age key that encrypts the backup; `fatedutl backup key` creates one.";
    }
    "Clustering" {
        Supported, Urls, "initial-advertise-peer-urls", "http://localhost:2380", "Peer URLs of this member to advertise to the cluster.";
        Supported, Urls, "advertise-client-urls", "http://localhost:2379", "Client URLs of this member to advertise to clients.";
        Supported, Text, "initial-cluster", "", "Members of a new cluster: name=url,name=url,...";
        Supported, ClusterState, "initial-cluster-state", "new", "State of the cluster at the first start: new or existing.";
        Supported, Text, "initial-cluster-token", "etcd-cluster", "Token that distinguishes clusters whose members have the same URLs.";
        Supported, Duration, "founding-timeout", "30s", "Time for which a member without data waits for all voters before it founds or joins the cluster with a majority.";
        Supported, Bool, "from-etcd", "false", "Take over the member of etcd in the data directory, with its store and its log. Also applies beside --config-file.";
        Supported, List, "join", "", "Client URLs of a running cluster to join. This member is added as a learner and promoted once it has caught up.";
        Supported, List, "join-fallback", "", "Like --join, but beside --initial-cluster: a member without data joins if the cluster already runs without it. Only the member whose name sorts first starts while no other one responds.";
        Supported, Text, "join-user", "", "User with the role root, for joining a cluster with authentication.";
        Supported, File, "join-password-file", "", "File with the password of --join-user.";
        Supported, Bool, "pre-vote", "true", "Run Raft's pre-vote phase before each election.";
        Supported, Bool, "resend-writes", "true", "Resend writes after a change of leader. If false on one member, no member resends, and the log stays readable by versions before log format 4.";
        Supported, Bool, "strict-reconfig-check", "true", "Reject membership changes that could cause a loss of quorum.";
        Supported, Text, "discovery-token", "", "The cluster's token at the discovery service.";
        Supported, List, "discovery-endpoints", "", "Client URLs of the discovery service, which is another cluster.";
        Supported, Duration, "discovery-dial-timeout", "2s", "Timeout for connecting to the discovery service.";
        Supported, Duration, "discovery-request-timeout", "5s", "Timeout for a request to the discovery service.";
        Supported, Duration, "discovery-keepalive-time", "2s", "Time between pings to the discovery service.";
        Supported, Duration, "discovery-keepalive-timeout", "6s", "Timeout for a ping to the discovery service.";
        Supported, Bool, "discovery-insecure-transport", "true", "Connect without TLS to endpoints without a scheme, unless a TLS flag for discovery is set.";
        Supported, Bool, "discovery-insecure-skip-tls-verify", "false", "Do not verify the certificate of the discovery service.";
        Supported, File, "discovery-cert", "", "Certificate for the discovery service.";
        Supported, File, "discovery-key", "", "Key for the discovery service.";
        Supported, File, "discovery-cacert", "", "CA of the discovery service.";
        Supported, Text, "discovery-server-name", "", "Name in the certificate of the discovery service, if it is not that of the endpoint.";
        Supported, Text, "discovery-user", "", "User at the discovery service: name[:password].";
        Supported, Text, "discovery-password", "", "Password at the discovery service.";
        Supported, Fallback, "discovery-fallback", "exit", "Action if discovery fails; only exit is supported.";
        Supported, Text, "discovery-srv", "", "Domain whose SRV records name the members of a new cluster.";
        Supported, Text, "discovery-srv-name", "", "Suffix of the service's name in the SRV records.";
        Supported, Text, "discovery-srv-resolver", "", "DNS server for SRV lookups, as host:port; defaults to the system's name servers.";
    }
    "Security" {
        Supported, File, "cert-file", "", "Server certificate for client connections, followed by its intermediate CAs.";
        Supported, File, "key-file", "", "Key of --cert-file.";
        Supported, File, "client-cert-file", "", "Certificate for outgoing connections to client URLs; defaults to --cert-file.";
        Supported, File, "client-key-file", "", "Key of --client-cert-file.";
        Supported, Bool, "client-cert-auth", "false", "Require client certificates signed by a CA in --trusted-ca-file.";
        Supported, File, "client-crl-file", "", "Revocation list for client certificates, DER or PEM. Affected connections are closed within ten seconds.";
        Supported, List, "client-cert-allowed-hostname", "", "Accept only client certificates that are valid for one of these hosts.";
        Supported, List, "client-cert-allowed-cn", "", "Accept only client certificates with one of these common names.";
        Supported, File, "trusted-ca-file", "", "File with the trusted CAs for client certificates. If set, clients must present a certificate.";
        Supported, Bool, "auto-tls", "false", "Generate a self-signed certificate for client connections if --cert-file is not set.";
        Supported, File, "peer-cert-file", "", "Certificate for peer connections.";
        Supported, File, "peer-key-file", "", "Key of --peer-cert-file.";
        Supported, File, "peer-client-cert-file", "", "Certificate for outgoing peer connections; defaults to --peer-cert-file.";
        Supported, File, "peer-client-key-file", "", "Key of --peer-client-cert-file.";
        Supported, Bool, "peer-client-cert-auth", "false", "Require peer certificates signed by a CA in --peer-trusted-ca-file.";
        Supported, File, "peer-trusted-ca-file", "", "File with the trusted CAs for peer certificates.";
        Supported, File, "peer-crl-file", "", "Revocation list for peer certificates, DER or PEM.";
        Supported, List, "peer-cert-allowed-cn", "", "Accept only peer certificates with one of these common names.";
        Supported, List, "peer-cert-allowed-hostname", "", "Accept only peer certificates that are valid for one of these hosts.";
        Supported, Bool, "peer-auto-tls", "false", "Generate a self-signed certificate for peer connections if --peer-cert-file is not set. Peers are then not verified.";
        Supported, Bool, "peer-skip-client-san-verification", "false", "Accept peers whose address does not match their certificate.";
        Supported, Unsigned, "self-signed-cert-validity", "1", "Validity of self-signed certificates in years.";
        Supported, List, "cipher-suites", "", "Comma-separated TLS 1.2 cipher suites, by Go's names; defaults to all supported suites.";
        Supported, Text, "tls-min-version", "TLS1.2", "Minimum TLS version: TLS1.2 or TLS1.3.";
        Supported, Text, "tls-max-version", "", "Maximum TLS version: TLS1.2 or TLS1.3.";
        Supported, Origins, "cors", "*", "Origins allowed for cross-origin requests (CORS).";
        Supported, List, "host-whitelist", "*", "Host names accepted in the Host header of HTTP requests.";
        Supported, Text, "auth-token", "simple", "Token type: simple, or jwt,sign-method=METHOD with priv-key=FILE, pub-key=FILE, ttl=5m.";
        Supported, Unsigned, "auth-token-ttl", "300", "Seconds after its last use at which a simple token expires.";
        Supported, Unsigned, "bcrypt-cost", "10", "Cost factor of bcrypt for password hashes.";
    }
    "Logging and monitoring" {
        Supported, Text, "logger", "zap", "Logger; only zap is supported.";
        Supported, Text, "log-level", "info", "Minimum log level: debug, info, warn, error, panic or fatal.";
        Supported, Text, "log-format", "json", "Log format: json or console.";
        Supported, List, "log-outputs", "default", "Comma-separated log outputs: default, stderr, stdout, systemd/journal, or file paths.";
        Supported, Bool, "enable-log-rotation", "false", "Rotate the file in --log-outputs according to --log-rotation-config-json.";
        Supported, Text, "log-rotation-config-json", r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#, "Log rotation: file size in MiB, age in days and number of rotated files, local time in file names, gzip compression.";
        Supported, File, "audit-log", "", "File that records each client call as a JSON line with user, address, keys and result. Rotated according to --log-rotation-config-json. stdout and stderr name the standard streams.";
        Supported, Text, "metrics", "basic", "Detail of metrics: basic, or extensive to add RPC latency histograms.";
        Ignored, Bool, "enable-pprof", "false", "Serve profiles of the Go runtime, which fated does not have.";
        Supported, Bool, "enable-grpc-gateway", "true", "Serve the JSON gateway.";
        Supported, Bool, "enable-ui", "true", "Serve the page /ui, which manages the cluster in a browser; it needs the JSON gateway.";
        Supported, Bool, "enable-v2", "false", "Serve etcd's v2 API at /v2/, on top of the same store.";
        Supported, Duration, "warning-apply-duration", "100ms", "Log a warning if a step of the event loop takes longer than this.";
        Supported, Duration, "warning-unary-request-duration", "300ms", "Log a warning if a unary request takes longer than this.";
        Supported, Bool, "enable-distributed-tracing", "false", "Export traces with OpenTelemetry.";
        Supported, Text, "distributed-tracing-address", "localhost:4317", "Address of the OpenTelemetry collector.";
        Supported, Text, "distributed-tracing-service-name", "etcd", "Name of the service in traces.";
        Supported, Text, "distributed-tracing-instance-id", "", "Name of this member in traces.";
        Supported, Signed, "distributed-tracing-sampling-rate", "0", "Number of traced requests per million.";
    }
    "Features" {
        Supported, Gates, "feature-gates", "", "Feature gates to set, as Name=true,Name=false. FastLeaseKeepAlive, PriorityRequest, StopGRPCServiceOnDefrag and TxnModeWriteWithSharedBuffer have no effect.";
        Supported, Duration, "watch-progress-notify-interval", "10m", "Time between two progress notifications of a watch.";
        Supported, Duration, "corrupt-check-time", "0s", "Time between two checks of this member for corruption, if shorter than --scrub-interval; 0 adds no checks.";
        Supported, Duration, "compact-hash-check-time", "1m", "With the feature gate CompactHashCheck, interval at which the store is verified if it was compacted.";
        Ignored, Duration, "downgrade-check-time", "5s", "Time between two checks of the downgrade status.";
        Ignored, Duration, "raft-read-timeout", "5s", "Read timeout of peer connections.";
        Ignored, Duration, "raft-write-timeout", "5s", "Write timeout of peer connections.";
        Supported, Bool, "socket-reuse-port", "false", "Allow other processes to listen on the same ports (SO_REUSEPORT).";
        Supported, Bool, "socket-reuse-address", "false", "Allow binding addresses with connections in TIME_WAIT (SO_REUSEADDR); always enabled.";
    }
    "Unsafe" {
        Supported, Bool, "unsafe-no-fsync", "false", "Disable fsync; a power failure can then lose data.";
        Supported, Duration, "torn-write-timeout", "0s", "Time for which a member whose last log write is incomplete waits for the members that may have that write, before it votes with a majority only; 0 means no limit.";
        Supported, Bool, "force-new-cluster", "false", "Remove all other members and start a single-member cluster with the local data. Use only if they are permanently lost.";
    }
    "Others" {
        Supported, File, "config-file", "", "Path of a YAML configuration file. If set, other flags and variables are ignored.";
        Supported, Bool, "version", "false", "Print the version and exit.";
    }
    "Of former versions" {
        Gate("InitialCorruptCheck"), Bool, "experimental-initial-corrupt-check", "false", "";
        Gate("CompactHashCheck"), Bool, "experimental-compact-hash-check-enabled", "false", "";
        Gate("LeaseCheckpoint"), Bool, "experimental-enable-lease-checkpoint", "false", "";
        Gate("LeaseCheckpointPersist"), Bool, "experimental-enable-lease-checkpoint-persist", "false", "";
        Gate("StopGRPCServiceOnDefrag"), Bool, "experimental-stop-grpc-service-on-defrag", "false", "";
        Gate("TxnModeWriteWithSharedBuffer"), Bool, "experimental-txn-mode-write-with-shared-buffer", "true", "";
        Gate("SetMemberLocalAddr"), Bool, "experimental-set-member-localaddr", "false", "";
        Alias("corrupt-check-time"), Duration, "experimental-corrupt-check-time", "0s", "";
        Alias("compact-hash-check-time"), Duration, "experimental-compact-hash-check-time", "1m", "";
        Alias("compaction-batch-limit"), Signed, "experimental-compaction-batch-limit", "1000", "";
        Alias("compaction-sleep-interval"), Duration, "experimental-compaction-sleep-interval", "10ms", "";
        Alias("watch-progress-notify-interval"), Duration, "experimental-watch-progress-notify-interval", "10m", "";
        Alias("downgrade-check-time"), Duration, "experimental-downgrade-check-time", "5s", "";
        Alias("warning-apply-duration"), Duration, "experimental-warning-apply-duration", "100ms", "";
        Alias("warning-unary-request-duration"), Duration, "experimental-warning-unary-request-duration", "300ms", "";
        Alias("memory-mlock"), Bool, "experimental-memory-mlock", "false", "";
        Alias("bootstrap-defrag-threshold-megabytes"), Unsigned, "experimental-bootstrap-defrag-threshold-megabytes", "0", "";
        Alias("max-learners"), Signed, "experimental-max-learners", "1", "";
        Alias("snapshot-catchup-entries"), Unsigned, "experimental-snapshot-catchup-entries", "5000", "";
        Alias("peer-skip-client-san-verification"), Bool, "experimental-peer-skip-client-san-verification", "false", "";
        Alias("backend-bbolt-freelist-type"), Text, "experimental-backend-bbolt-freelist-type", "map", "";
        Alias("enable-distributed-tracing"), Bool, "experimental-enable-distributed-tracing", "false", "";
        Alias("distributed-tracing-address"), Text, "experimental-distributed-tracing-address", "localhost:4317", "";
        Alias("distributed-tracing-service-name"), Text, "experimental-distributed-tracing-service-name", "etcd", "";
        Alias("distributed-tracing-instance-id"), Text, "experimental-distributed-tracing-instance-id", "", "";
        Alias("distributed-tracing-sampling-rate"), Signed, "experimental-distributed-tracing-sampling-rate", "0", "";
        Unsupported, Text, "discovery", "", "The v2 discovery protocol has been removed.";
        Removed, Text, "experimental-enable-v2v3", "", "";
        Removed, Text, "discovery-proxy", "", "";
        Removed, Bool, "debug", "", "";
        Removed, Text, "log-output", "", "";
        Removed, Text, "log-package-levels", "", "";
        Removed, Text, "proxy", "off", "";
        Removed, Unsigned, "proxy-failure-wait", "5000", "";
        Removed, Unsigned, "proxy-refresh-interval", "30000", "";
        Removed, Unsigned, "proxy-dial-timeout", "1000", "";
        Removed, Unsigned, "proxy-write-timeout", "5000", "";
        Removed, Unsigned, "proxy-read-timeout", "0", "";
        Removed, Bool, "cluster-active-size", "", "";
        Removed, Bool, "cluster-remove-delay", "", "";
        Removed, Bool, "cluster-sync-interval", "", "";
        Removed, Bool, "config", "", "";
        Removed, Bool, "force", "", "";
        Removed, Bool, "max-result-buffer", "", "";
        Removed, Bool, "max-retry-attempts", "", "";
        Removed, Bool, "peer-heartbeat-interval", "", "";
        Removed, Bool, "peer-election-timeout", "", "";
        Removed, Bool, "retry-interval", "", "";
        Removed, Bool, "snapshot", "", "";
        Removed, Bool, "v", "", "";
        Removed, Bool, "vv", "", "";
    }
}

/// Returns the flag with this name.
pub(crate) fn find(name: &str) -> Option<&'static Flag> {
    all().find(|flag| flag.name == name)
}

/// Returns all flags.
pub(crate) fn all() -> impl Iterator<Item = &'static Flag> {
    GROUPS.iter().flat_map(|(_, flags)| flags.iter())
}
