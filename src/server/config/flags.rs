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
        Supported, Text, "data-dir", "", "Where data is kept; ${name}.fated when not given.";
        Supported, Text, "wal-dir", "", "Where the log is kept, if not within the data directory.";
        Supported, Unsigned, "snapshot-count", "10000", "Applied entries between two compactions of the log.";
        Supported, Unsigned, "snapshot-catchup-entries", "5000", "Entries kept for slow members when the log is compacted.";
        Supported, Unsigned, "heartbeat-interval", "100", "Time between two heartbeats, in milliseconds.";
        Supported, Unsigned, "election-timeout", "1000", "Time without a leader until an election, in milliseconds.";
        Supported, Bool, "initial-election-tick-advance", "true", "Shorten the first election timeout after a start.";
        Supported, Urls, "listen-peer-urls", "http://localhost:2380", "Where to listen for other members.";
        Supported, Urls, "listen-client-urls", "http://localhost:2379", "Where to listen for clients, gRPC and HTTP.";
        Supported, Urls, "listen-client-http-urls", "", "Where to listen for HTTP alone; --listen-client-urls then speak gRPC only.";
        Supported, Urls, "listen-metrics-urls", "", "Where else to listen for /metrics and the health checks.";
        Ignored, Unsigned, "max-wals", "5", "Log files to keep; here the log keeps what it needs.";
        Ignored, Unsigned, "max-snapshots", "5", "Snapshot files to keep; here there is one store and no such files.";
        Supported, Bool, "memory-mlock", "false", "Keep the store's pages in memory.";
    }
    "Limits" {
        Supported, Signed, "quota-backend-bytes", "0", "Largest size of live data; 0 means 2 GiB, less than 0 no limit.";
        Supported, Text, "quota-alarm-clear", "auto", "Who clears the NOSPACE alarm: auto (when there is space again) or manual.";
        Supported, Unsigned, "max-txn-ops", "128", "Operations in one transaction.";
        Supported, Unsigned, "max-request-bytes", "1572864", "Bytes of one request.";
        Supported, Unsigned32, "max-concurrent-streams", "4294967295", "Streams one client connection may hold open.";
        Supported, Duration, "grpc-keepalive-min-time", "5s", "Shortest time between two pings of a client; 0 means 5m.";
        Supported, Duration, "grpc-keepalive-interval", "2h", "Time after which an idle client is pinged; 0 means never.";
        Supported, Duration, "grpc-keepalive-timeout", "20s", "Time a pinged client has to answer.";
        Supported, Signed, "max-learners", "1", "Learners the cluster may have at one time.";
    }
    "Storage" {
        Supported, Duration, "backend-batch-interval", "0s", "Longest time until the backend commits; 0 means 100ms.";
        Supported, Signed, "backend-batch-limit", "0", "Operations until the backend commits; 0 means 10000.";
        Ignored, Text, "backend-bbolt-freelist-type", "map", "There is no bbolt here.";
        Supported, Signed, "compaction-batch-limit", "1000", "Revisions one slice of a compaction looks at.";
        Supported, Duration, "compaction-sleep-interval", "10ms", "Pause between two slices of a compaction.";
        Supported, Unsigned, "bootstrap-defrag-threshold-megabytes", "0", "Defragment at the start if this much would be freed.";
        Supported, Text, "auto-compaction-mode", "periodic", "periodic or revision.";
        Ignored, Deprecation, "v2-deprecation", "write-only", "How far etcd is with the removal of its version 2, of which there is nothing here.";
        Supported, Text, "auto-compaction-retention", "0", "History to keep: a time (a bare number counts hours) or revisions; 0 means all.";
    }
    "Clustering" {
        Supported, Urls, "initial-advertise-peer-urls", "http://localhost:2380", "Where other members reach this one.";
        Supported, Urls, "advertise-client-urls", "http://localhost:2379", "Where clients reach this member.";
        Supported, Text, "initial-cluster", "", "Members of a new cluster: name=url,name=url,...";
        Supported, ClusterState, "initial-cluster-state", "new", "new or existing.";
        Supported, Text, "initial-cluster-token", "etcd-cluster", "Sets clusters apart whose members have the same URLs.";
        Supported, List, "join", "", "Client URLs of members of a running cluster: has this member added as a learner, which votes once it has caught up.";
        Supported, Bool, "pre-vote", "true", "Ask whether an election could be won before holding it.";
        Supported, Bool, "strict-reconfig-check", "true", "Refuse changes of the members that could cost the quorum.";
        Supported, Text, "discovery-token", "", "The cluster's token at the discovery service.";
        Supported, List, "discovery-endpoints", "", "Client URLs of the discovery service, which is another cluster.";
        Supported, Duration, "discovery-dial-timeout", "2s", "Time to connect to the discovery service.";
        Supported, Duration, "discovery-request-timeout", "5s", "Time for a request to the discovery service.";
        Supported, Duration, "discovery-keepalive-time", "2s", "Time between pings to the discovery service.";
        Supported, Duration, "discovery-keepalive-timeout", "6s", "Time the discovery service has to answer a ping.";
        Supported, Bool, "discovery-insecure-transport", "true", "Speak plain text to endpoints without a scheme, unless one of the next flags is given.";
        Supported, Bool, "discovery-insecure-skip-tls-verify", "false", "Do not verify the discovery service.";
        Supported, File, "discovery-cert", "", "Certificate for the discovery service.";
        Supported, File, "discovery-key", "", "Key for the discovery service.";
        Supported, File, "discovery-cacert", "", "CA of the discovery service.";
        Supported, Text, "discovery-server-name", "", "Name in the certificate of the discovery service, if it is not that of the endpoint.";
        Supported, Text, "discovery-user", "", "User at the discovery service: name[:password].";
        Supported, Text, "discovery-password", "", "Password at the discovery service.";
        Supported, Fallback, "discovery-fallback", "exit", "exit.";
        Supported, Text, "discovery-srv", "", "Domain whose SRV records name the members of a new cluster.";
        Supported, Text, "discovery-srv-name", "", "Suffix of the service's name in the SRV records.";
        Supported, Text, "discovery-srv-resolver", "", "DNS server to ask, host:port; those of the system when not given.";
    }
    "Security" {
        Supported, File, "cert-file", "", "Certificate shown to clients, with those that lead to its CA.";
        Supported, File, "key-file", "", "Key of --cert-file.";
        Supported, File, "client-cert-file", "", "Certificate shown where this member is a client itself; --cert-file when not given.";
        Supported, File, "client-key-file", "", "Key of --client-cert-file.";
        Supported, Bool, "client-cert-auth", "false", "Let only clients in that have a certificate of --trusted-ca-file.";
        Supported, File, "client-crl-file", "", "Revoked certificates of clients, DER or PEM. Whoever uses one is sent away within ten seconds.";
        Supported, List, "client-cert-allowed-hostname", "", "Hosts for one of which certificates of clients must be valid.";
        Supported, List, "client-cert-allowed-cn", "", "Common names of which certificates of clients must have one.";
        Supported, File, "trusted-ca-file", "", "CAs of the clients; one file, which may hold several. Clients then need a certificate.";
        Supported, Bool, "auto-tls", "false", "Make a certificate to show to clients, if there is no --cert-file.";
        Supported, File, "peer-cert-file", "", "Certificate shown to members.";
        Supported, File, "peer-key-file", "", "Key of --peer-cert-file.";
        Supported, File, "peer-client-cert-file", "", "Certificate shown to members that are dialled; --peer-cert-file when not given.";
        Supported, File, "peer-client-key-file", "", "Key of --peer-client-cert-file.";
        Supported, Bool, "peer-client-cert-auth", "false", "Let only members in that have a certificate of --peer-trusted-ca-file.";
        Supported, File, "peer-trusted-ca-file", "", "CAs of the members; one file, which may hold several.";
        Supported, File, "peer-crl-file", "", "Revoked certificates of members, DER or PEM.";
        Supported, List, "peer-cert-allowed-cn", "", "Common names of which certificates of members must have one.";
        Supported, List, "peer-cert-allowed-hostname", "", "Hosts for one of which certificates of members must be valid.";
        Supported, Bool, "peer-auto-tls", "false", "Make a certificate to show to members, if there is no --peer-cert-file. Nobody is verified then.";
        Supported, Bool, "peer-skip-client-san-verification", "false", "Let members in whose address does not belong to their certificate.";
        Supported, Unsigned, "self-signed-cert-validity", "1", "Years a certificate made here is valid.";
        Supported, List, "cipher-suites", "", "Ciphers of TLS 1.2 by Go's names, separated by commas; all safe ones when not given.";
        Supported, Text, "tls-min-version", "TLS1.2", "TLS1.2 or TLS1.3.";
        Supported, Text, "tls-max-version", "", "TLS1.2 or TLS1.3.";
        Supported, Origins, "cors", "*", "Origins whose pages may read answers.";
        Supported, List, "host-whitelist", "*", "Host names by which HTTP clients may call.";
        Supported, Text, "auth-token", "simple", "simple, or jwt,sign-method=METHOD with priv-key=FILE, pub-key=FILE, ttl=5m.";
        Supported, Unsigned, "auth-token-ttl", "300", "Seconds a simple token lives after its last use.";
        Supported, Unsigned, "bcrypt-cost", "10", "Cost of hashing a password.";
    }
    "Logging and monitoring" {
        Supported, Text, "logger", "zap", "zap.";
        Supported, Text, "log-level", "info", "debug, info, warn, error, panic or fatal.";
        Supported, Text, "log-format", "json", "json or console.";
        Supported, List, "log-outputs", "default", "default, stderr, stdout, systemd/journal, or files, separated by commas.";
        Supported, Bool, "enable-log-rotation", "false", "Begin the file of --log-outputs anew as --log-rotation-config-json says.";
        Supported, Text, "log-rotation-config-json", r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#, "MiB of a file, days and number of old ones, local time in their names, gzip.";
        Supported, File, "audit-log", "", "File for a line of JSON about each call of a client: who, from where, which keys, how it ended. Begun anew as --log-rotation-config-json says.";
        Supported, Text, "metrics", "basic", "basic, or extensive for the durations of RPCs as well.";
        Ignored, Bool, "enable-pprof", "false", "There is no Go runtime to profile here.";
        Supported, Bool, "enable-grpc-gateway", "true", "Serve the JSON gateway.";
        Supported, Bool, "enable-ui", "true", "Serve the page /ui, which shows the cluster in a browser; it needs the JSON gateway.";
        Supported, Bool, "enable-v2", "false", "Serve etcd's v2 API at /v2/, on top of the same store.";
        Supported, Duration, "warning-apply-duration", "100ms", "Steps that take longer to apply what they bring are logged.";
        Supported, Duration, "warning-unary-request-duration", "300ms", "Requests that take longer to answer are logged.";
        Supported, Bool, "enable-distributed-tracing", "false", "Send traces by OpenTelemetry.";
        Supported, Text, "distributed-tracing-address", "localhost:4317", "Where traces go.";
        Supported, Text, "distributed-tracing-service-name", "etcd", "Name of the service in traces.";
        Supported, Text, "distributed-tracing-instance-id", "", "Name of this member in traces.";
        Supported, Signed, "distributed-tracing-sampling-rate", "0", "Requests traced out of a million.";
    }
    "Features" {
        Supported, Gates, "feature-gates", "", "Name=true,Name=false,...";
        Supported, Duration, "watch-progress-notify-interval", "10m", "Time between two progress notifications of a watch.";
        Ignored, Duration, "corrupt-check-time", "0s", "Time between two checks of all members for corruption.";
        Ignored, Duration, "compact-hash-check-time", "1m", "Time between two comparisons of the members' hashes.";
        Ignored, Duration, "downgrade-check-time", "5s", "Time between two looks at a downgrade.";
        Ignored, Duration, "raft-read-timeout", "5s", "Time to read from a member.";
        Ignored, Duration, "raft-write-timeout", "5s", "Time to write to a member.";
        Supported, Bool, "socket-reuse-port", "false", "Let other processes listen on the same ports.";
        Supported, Bool, "socket-reuse-address", "false", "Listen on addresses whose connections are not forgotten yet.";
    }
    "Unsafe" {
        Supported, Bool, "unsafe-no-fsync", "false", "Do not wait for the disk; a power failure then loses data.";
        Supported, Bool, "force-new-cluster", "false", "Be a cluster of one with the data of this member: all others are removed. Only when they are lost for ever.";
    }
    "Others" {
        Supported, File, "config-file", "", "Read all this from a file; other flags and variables are ignored then.";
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
        Unsupported, Text, "discovery", "", "Discovery of version 2 is gone.";
        Removed, Text, "discovery-proxy", "", "";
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
