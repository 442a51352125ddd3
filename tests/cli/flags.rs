//! Checks that every flag and every configuration key of etcd is supported.
//!
//! `ETCD=<binary> cargo test flags` reads the flags from that etcd instead of from the list below.

use std::process::Command;

use super::{fated, text};
use crate::support::Server;

/// Flags in `etcd --help`, version 3.7, except two that etcd lists but does not accept.
const FLAGS: &str = "\
    advertise-client-urls auth-token auth-token-ttl auto-compaction-mode \
    auto-compaction-retention auto-tls backend-batch-interval backend-batch-limit \
    backend-bbolt-freelist-type bcrypt-cost bootstrap-defrag-threshold-megabytes cert-file \
    cipher-suites client-cert-allowed-hostname client-cert-auth client-cert-file client-crl-file \
    client-key-file compact-hash-check-time compaction-batch-limit compaction-sleep-interval \
    corrupt-check-time cors data-dir discovery-cacert discovery-cert discovery-dial-timeout \
    discovery-endpoints discovery-fallback discovery-insecure-skip-tls-verify \
    discovery-insecure-transport discovery-keepalive-time discovery-keepalive-timeout \
    discovery-key discovery-password discovery-request-timeout discovery-srv discovery-srv-name \
    discovery-token discovery-user distributed-tracing-address distributed-tracing-instance-id \
    distributed-tracing-sampling-rate distributed-tracing-service-name downgrade-check-time \
    election-timeout enable-distributed-tracing enable-grpc-gateway enable-log-rotation \
    enable-pprof feature-gates force-new-cluster grpc-keepalive-interval grpc-keepalive-min-time \
    grpc-keepalive-timeout heartbeat-interval host-whitelist initial-advertise-peer-urls \
    initial-cluster initial-cluster-state initial-cluster-token initial-election-tick-advance \
    key-file listen-client-http-urls listen-client-urls listen-metrics-urls listen-peer-urls \
    log-format log-level log-outputs log-rotation-config-json logger max-concurrent-streams \
    max-learners max-request-bytes max-snapshots max-txn-ops max-wals memory-mlock metrics name \
    peer-auto-tls peer-cert-allowed-cn peer-cert-allowed-hostname peer-cert-file \
    peer-client-cert-auth peer-client-cert-file peer-client-key-file peer-crl-file peer-key-file \
    peer-skip-client-san-verification peer-trusted-ca-file pre-vote quota-backend-bytes \
    raft-read-timeout raft-write-timeout self-signed-cert-validity snapshot-catchup-entries \
    snapshot-count socket-reuse-address socket-reuse-port strict-reconfig-check tls-max-version \
    tls-min-version trusted-ca-file unsafe-no-fsync v2-deprecation wal-dir \
    warning-apply-duration warning-unary-request-duration watch-progress-notify-interval";

/// Top-level keys of etcd's configuration file, version 3.7.
const KEYS: &str = "\
    advertise-client-urls auth-token auth-token-ttl auto-compaction-mode \
    auto-compaction-retention backend-batch-interval backend-batch-limit \
    backend-bbolt-freelist-type bcrypt-cost bootstrap-defrag-threshold-megabytes cipher-suites \
    compact-hash-check-time compaction-batch-limit compaction-sleep-interval corrupt-check-time \
    cors data-dir discovery-srv discovery-srv-name distributed-tracing-address \
    distributed-tracing-instance-id distributed-tracing-sampling-rate \
    distributed-tracing-service-name downgrade-check-time election-timeout \
    enable-distributed-tracing enable-grpc-gateway enable-log-rotation enable-pprof \
    feature-gates force-new-cluster grpc-keepalive-interval grpc-keepalive-min-time \
    grpc-keepalive-timeout heartbeat-interval host-whitelist initial-advertise-peer-urls \
    initial-cluster initial-cluster-state initial-cluster-token initial-election-tick-advance \
    listen-client-http-urls listen-client-urls listen-metrics-urls listen-peer-urls log-format \
    log-level log-outputs log-rotation-config-json logger max-concurrent-streams max-learners \
    max-request-bytes max-snapshots max-txn-ops max-wals memory-mlock metrics name pre-vote \
    quota-backend-bytes self-signed-cert-validity snapshot-catchup-entries snapshot-count \
    strict-reconfig-check tls-max-version tls-min-version unsafe-no-fsync v2-deprecation wal-dir \
    warning-apply-duration warning-unary-request-duration watch-progress-notify-interval";

/// Sections of the configuration file, with a value for each key.
const SECTIONS: &str = "
client-transport-security: &tls
  cert-file: ''
  key-file: ''
  client-cert-file: ''
  client-key-file: ''
  client-cert-auth: false
  trusted-ca-file: ''
  auto-tls: false
  allowed-cn: []
  allowed-hostname: []
  skip-client-san-verification: false
peer-transport-security: *tls
socket-options: {reuse-port: false, reuse-address: false}
discovery-config:
  token: ''
  client:
    endpoints: []
    request-timeout: 5000000000
    dial-timeout: 2000000000
    keepalive-time: 2000000000
    keepalive-timeout: 6000000000
    max-request-bytes: 0
    max-recv-bytes: 0
    secure:
      cert: ''
      key: ''
      cacert: ''
      server-name: ''
      insecure-transport: true
      insecure-skip-tls-verify: false
    auth: {username: '', password: ''}
";

/// Returns the flags of a help text with their default values, in the format that etcd and fated
/// share.
fn flags(help: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for line in help.lines() {
        let Some(flag) = line.strip_prefix("  --") else {
            continue;
        };
        let (name, value) = flag.split_once(' ').unwrap_or((flag, ""));
        found.push((name.to_owned(), value.trim_matches('\'').to_owned()));
    }
    found
}

fn fated_flags() -> Vec<(String, String)> {
    flags(&text(&fated(&["--help"], &[]).stdout))
}

/// Goal: fated's help lists each flag of etcd, and each flag accepts the listed value.
#[test]
fn every_flag_of_etcd_is_known() {
    let names: Vec<String> = match std::env::var_os("ETCD") {
        None => FLAGS.split_whitespace().map(str::to_owned).collect(),
        Some(etcd) => {
            let help = Command::new(etcd)
                .arg("--help")
                .output()
                .expect("etcd starts");
            let flags = flags(&text(&help.stdout)).into_iter().map(|flag| flag.0);
            let accepted =
                flags.filter(|name| !["discovery", "discovery-proxy"].contains(&&**name));
            accepted.collect()
        }
    };
    assert!(names.len() > 90, "{names:?}");
    let fated_flags = fated_flags();
    let mut arguments = Vec::new();
    for name in &names {
        let (_, value) = fated_flags
            .iter()
            .find(|flag| flag.0 == *name)
            .unwrap_or_else(|| panic!("--{name} is not known"));
        arguments.push(format!("--{name}={value}"));
    }
    arguments.push("--version".to_owned());
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let accepted = fated(&arguments, &[]);
    assert_eq!(
        accepted.status.code(),
        Some(0),
        "{}",
        text(&accepted.stderr)
    );
}

/// Goal: each key of etcd's file has a meaning. Method: uses a file with all keys and one invalid
/// value, which is rejected after the whole file was read.
#[test]
fn every_key_of_etcds_file_is_known() {
    let home = tempfile::tempdir().expect("a directory");
    let path = home.path().join("etcd.yml");
    let fated_flags = fated_flags();
    let mut file = SECTIONS.to_owned();
    for key in KEYS.split_whitespace() {
        let (_, value) = fated_flags
            .iter()
            .find(|flag| flag.0 == key)
            .unwrap_or_else(|| panic!("{key} is not known"));
        let value = match key {
            "election-timeout" => "1",
            _ => value,
        };
        file += &format!("{key}: '{value}'\n");
    }
    std::fs::write(&path, file).expect("written");
    let refused = fated(&[&format!("--config-file={}", path.display())], &[]);
    let log = text(&refused.stderr);
    assert_eq!(refused.status.code(), Some(1));
    assert!(log.contains("--election-timeout[1ms]"), "{log}");
    assert!(!log.contains("unknown configuration key ignored"), "{log}");
}

#[test]
fn values_that_etcd_reads_differently_cause_a_warning() {
    let home = tempfile::tempdir().expect("a directory");
    let path = home.path().join("etcd.yml");
    for (content, warning, is_expected) in [
        ("initial-cluster: ''", "a cluster of its own", true),
        ("initial-cluster:", "a cluster of its own", false),
        (
            "initial-cluster: ''\ndiscovery-srv: a",
            "a cluster of its own",
            false,
        ),
        ("name: a\n<<: {name: b}", "does not replace this key", true),
        (
            "advertise-client-urls: http://${IP}:1",
            "invalid host",
            true,
        ),
        (
            "advertise-client-urls: http://[::1]:1",
            "invalid host",
            false,
        ),
    ] {
        std::fs::write(&path, format!("election-timeout: 1\n{content}")).expect("written");
        let log = text(&fated(&[&format!("--config-file={}", path.display())], &[]).stderr);
        assert!(log.contains("--election-timeout[1ms]"), "{log}");
        assert_eq!(log.contains(warning), is_expected, "{content}: {log}");
    }
    let log = text(&fated(&["--election-timeout=1", "--initial-cluster="], &[]).stderr);
    assert!(log.contains("a cluster of its own"), "{log}");
}

#[test]
fn a_long_duration_without_a_unit_causes_a_warning() {
    let home = tempfile::tempdir().expect("a directory");
    let path = home.path().join("etcd.yml");
    // The election timeout is invalid, so that no member starts.
    let file = "election-timeout: 1\nfounding-timeout: 300\ntorn-write-timeout: 1ms\n\
                backup-retention: 15552000\nscrub-interval: 1000000000\n";
    std::fs::write(&path, file).expect("written");
    let log = text(&fated(&[&format!("--config-file={}", path.display())], &[]).stderr);
    assert_eq!(log.matches("counts in nanoseconds").count(), 2, "{log}");
    assert!(log.contains("300ns") && log.contains("15552000ns"), "{log}");
    assert!(log.contains("all backup files are kept"), "{log}");
}

#[test]
fn a_feature_gate_without_effect_causes_a_warning() {
    // The election timeout is invalid, so that no member starts.
    let gates = "--feature-gates=PriorityRequest=true,LeaseCheckpoint=true,FastLeaseKeepAlive=true";
    let log = text(&fated(&["--election-timeout=1", gates], &[]).stderr);
    assert!(log.contains(r#""gates":["PriorityRequest"]"#), "{log}");
}

#[test]
fn a_setting_of_a_disabled_feature_causes_a_warning() {
    // The election timeout is invalid, so that no member starts.
    let flags = ["--election-timeout=1", "--backup-interval=1h"];
    let log = text(&fated(&flags, &[]).stderr);
    assert!(log.contains("--backup-interval has no effect"), "{log}");
    assert_eq!(log.matches("has no effect without").count(), 1, "{log}");
}

/// Goal: `ETCDCTL_CLUSTER` sets `endpoint --cluster`. Method: only the member list has the scheme.
#[test]
fn a_variable_selects_all_members() {
    let server = Server::single(&[]);
    let url = server.endpoint();
    let output = Command::new(env!("CARGO_BIN_EXE_fatedctl"))
        .args(["--endpoints", url.trim_start_matches("http://")])
        .args(["--dial-timeout=60s", "--command-timeout=60s"])
        .args(["endpoint", "status"])
        .env_clear()
        .env("ETCDCTL_CLUSTER", "true")
        .output()
        .expect("the binary was built with this test");
    assert_eq!(text(&output.stderr), "");
    assert!(text(&output.stdout).starts_with(&url));
}
