//! Configuration files and variables as users, editors, charts and images create them.

use std::{fs, path::Path};

use super::{fated, text};
use crate::support::{Server, TIMEOUT, permit::Permit, server::MemberPlan};

/// Returns a file with the keys of etcd's sample, including obsolete ones.
fn sample(plan: &MemberPlan) -> String {
    let client = format!("http://127.0.0.1:{}", plan.client_port);
    let peer = plan.peer_url();
    format!(
        "# A member.\n\
         name: '{}'\n\
         data-dir: {}\n\
         wal-dir:\n\
         snapshot-count: 10000\n\
         heartbeat-interval: 100\n\
         election-timeout: 1000\n\
         quota-backend-bytes: 8.589934592e+09\n\
         listen-peer-urls: {peer}\n\
         listen-client-urls: {client}\n\
         max-snapshots: 5\n\
         max-wals: 5\n\
         cors:\n\
         initial-advertise-peer-urls: {peer}\n\
         advertise-client-urls: {client}\n\
         discovery:\n\
         discovery-fallback: 'proxy'\n\
         discovery-proxy:\n\
         discovery-srv:\n\
         initial-cluster:\n\
         initial-cluster-token: 'test'\n\
         initial-cluster-state: 'new'\n\
         strict-reconfig-check: false\n\
         enable-v2: true\n\
         enable-pprof: true\n\
         proxy: 'off'\n\
         proxy-failure-wait: 5000\n\
         client-transport-security: &plain\n  \
           cert-file:\n  \
           client-cert-auth: false\n  \
           auto-tls: false\n\
         peer-transport-security:\n  \
           <<: *plain\n  \
           allowed-cn:\n\
         self-signed-cert-validity: 1\n\
         log-level: WARN\n\
         logger: zap\n\
         log-outputs: [stderr]\n\
         force-new-cluster: false\n\
         auto-compaction-mode: periodic\n\
         auto-compaction-retention: \"1\"\n\
         cipher-suites: [\n  \
           TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256\n\
         ]\n\
         tls-min-version: 'TLS1.2'\n\
         tls-max-version: 'TLS1.3'\n",
        plan.name,
        plan.data_dir.display(),
    )
}

fn configured_server(home: &Path, name: &str, save: fn(&str) -> Vec<u8>) -> Server {
    let mut plan = MemberPlan::new(name, home, &[]);
    let path = home.join(format!("{name}.yml"));
    fs::write(&path, save(&sample(&plan))).unwrap();
    plan.flags = vec![format!("--config-file={}", path.display())];
    Server::new(plan)
}

/// Goal: a member starts with etcd's complete sample file, also in the encoding that Windows
/// editors use.
#[test]
fn etcds_sample_file_is_accepted_in_any_encoding() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let wide = |text: &str| {
        let text = format!("\u{FEFF}{}", text.replace('\n', "\r\n"));
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    };
    let plain = |text: &str| text.as_bytes().to_vec();
    for (name, save) in [("plain", plain as fn(&str) -> Vec<u8>), ("wide", wide)] {
        let mut server = configured_server(home.path(), name, save);
        server.spawn();
        // The log has no ready message, because the file sets the level to warnings.
        let client = server.client();
        let served = crate::support::wait_for(TIMEOUT, || client.put("k", "v").ok());
        assert!(served.is_some(), "{}", server.log().tail());
        let members = client.members().unwrap().members;
        assert_eq!(members[0].name, name);
        assert_eq!(client.status().unwrap().db_size_quota, 8_589_934_592);
    }
}

/// Goal: the error for an invalid file contains the line and the cause.
#[test]
fn file_errors_contain_the_line_and_the_cause() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("wrong.yml");
    let flag = format!("--config-file={}", path.display());
    for (text_of_file, line, cause) in [
        (
            &b"name: m1\nsocket-options:\n\treuse-port: true\n"[..],
            "line 3",
            "tab",
        ),
        (
            b"name: m1\nsnapshot-count: many\n",
            "line 2",
            "whole number",
        ),
        (b"name: m1\n\nname: m2\n", "line 3", "line 1"),
        (b"name: m1\npre-vote: maybe\n", "line 2", "true or false"),
        (b"name: m1\ndata-dir: /\xFC\n", "line 2", "UTF-8"),
        ("name: \u{201C}m1\u{201D}\n".as_bytes(), "line 1", "quote"),
        (b"listen-peer-urls: ftp://x:1\n", "line 1", "URL scheme"),
    ] {
        fs::write(&path, text_of_file).unwrap();
        let refused = fated(&[&flag], &[]);
        let log = text(&refused.stderr);
        assert_eq!(refused.status.code(), Some(1), "{log}");
        assert!(log.contains(line) && log.contains(cause), "{log}");
        assert!(log.contains("wrong.yml"), "{log}");
    }
}

/// Goal: variables that images and Compose files set for etcd do not prevent the start.
#[test]
fn variables_for_etcd_do_not_prevent_the_start() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let mut server = Server::new(MemberPlan::new("m1", home.path(), &[]));
    server.plan_mut().variables = [
        ("ETCD_VERSION", "3.5.1"),
        ("ETCD_ENABLE_V2", "true"),
        ("ETCD_DISCOVERY", "https://discovery.invalid/1"),
        ("ETCD_PROXY", "off"),
        ("ETCD_DEBUG", "false"),
        ("ETCD_MAX_SNAPSHOTS", "5"),
        ("ETCD_V2_DEPRECATION", "not-yet"),
        ("ETCD_LOG_LEVEL", "INFO\r"),
        ("ETCD_PORT", "tcp://10.0.0.1:2379"),
        ("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", "soon"),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()))
    .to_vec();
    server.start();
    server.client().put("k", "v").unwrap();
}
