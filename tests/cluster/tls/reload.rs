//! Reloading of certificate files while a member runs.

use std::{
    fs,
    io::{ErrorKind, Read, Write},
    time::UNIX_EPOCH,
};

use super::{
    TlsMember,
    certificates::{Authority, CertificateOptions},
    visitor::TlsClient,
};
use crate::support::{TIMEOUT, wait_for};

/// Goal: a new certificate and a new CA apply to new connections. An invalid file changes nothing
/// and is logged once, and existing connections stay open.
#[test]
fn changed_certificate_files_are_reloaded() {
    let tls_member = TlsMember::start(&["--trusted-ca-file={home}/ca.crt"], |_, _| {});
    let tls_client = tls_member.tls_client("client", &CertificateOptions::default());
    let client = tls_client.client();
    let mut watch = client.watch_prefix("a", 0).unwrap();
    let first = tls_client.server_certificate();

    let options = CertificateOptions {
        serial: 2000,
        ..CertificateOptions::default()
    };
    tls_member
        .authority
        .issue(tls_member.home.path(), "server", &options);

    let seen = wait_for(TIMEOUT, || {
        Some(tls_client.server_certificate()).filter(|seen| *seen != first)
    });
    let second = seen.expect("the new certificate is shown");

    // A reload between the writes of the certificate and the key may have logged a warning.
    let log = tls_member.server.log();
    let start = log.position();
    let replace = |name, content: &str| {
        fs::write(tls_member.path("new"), content).unwrap();
        fs::rename(tls_member.path("new"), tls_member.path(name)).unwrap();
    };
    replace("server.crt", "rubbish");
    let line = log
        .wait(start, "keeping the previous content", TIMEOUT)
        .unwrap();
    assert!(line.contains("server.crt"), "{line}");
    let log_position = tls_member.server.log().position();
    assert_eq!(tls_client.server_certificate(), second);

    let other = Authority::new("the next CA");
    let next = other.issue(
        tls_member.home.path(),
        "next",
        &CertificateOptions::default(),
    );
    let next =
        TlsClient::with_certificate(tls_member.port(), &tls_member.authority.pem(), Some(&next));
    assert!(!next.is_served());
    replace("ca.crt", &other.pem());

    wait_for(TIMEOUT, || next.is_served().then_some(())).expect("the new CA is trusted");

    assert!(!tls_client.is_served(), "the old CA is no longer trusted");

    client.put("a", "1").unwrap();
    watch
        .next(TIMEOUT)
        .unwrap()
        .expect("the connection stays open");
    let again = tls_member
        .server
        .log()
        .find(log_position, "keeping the previous content");
    assert_eq!(again, None, "the message is logged once");
}

/// Goal: the gauges of expiry and of disk space follow changes while the member runs.
#[test]
fn gauges_follow_certificates_and_disk_space() {
    const DAY_SECONDS: u64 = 24 * 60 * 60;
    let member = TlsMember::start(&["--trusted-ca-file={home}/ca.crt"], |_, _| {});
    let client = member.tls_client("client", &CertificateOptions::default());
    let gauge = |series: &str| -> u64 {
        let page = client.get("/metrics", "localhost").unwrap();
        let value = page.lines().find_map(|line| line.strip_prefix(series));
        value.expect(series).trim().parse().unwrap()
    };
    let expiry = |listener: &str| {
        let name = "fated_certificate_expiry_timestamp_seconds";
        gauge(&format!("{name}{{listener=\"{listener}\"}}"))
    };
    let wait_for_days = |days: u64| {
        let expected = UNIX_EPOCH.elapsed().unwrap().as_secs() + days * DAY_SECONDS;
        let is_shown = || expiry("client").abs_diff(expected) < DAY_SECONDS / 2;
        let shown = wait_for(TIMEOUT, || is_shown().then_some(()));
        assert!(shown.is_some(), "the expiry is not in {days} days");
    };
    let issue = |name: &str, days: i32| {
        let options = CertificateOptions {
            days: (-1, days),
            ..CertificateOptions::default()
        };
        member.authority.issue(member.home.path(), name, &options)
    };
    assert_eq!(expiry("peer"), 0);
    wait_for_days(30);
    issue("server", 60);
    wait_for_days(60);
    let second_ca = fs::read_to_string(issue("second-ca", 40).certificate).unwrap();
    fs::write(member.path("ca.crt"), member.authority.pem() + &second_ca).unwrap();
    wait_for_days(40);
    let key = fs::read(member.path("server.key")).unwrap();
    for (content, expected) in [(&key[..20], 1), (&key[..], 0)] {
        fs::write(member.path("server.key"), content).unwrap();
        let is_shown = || gauge("fated_certificate_files_invalid{listener=\"client\"}") == expected;
        wait_for(TIMEOUT, || is_shown().then_some(())).expect("the gauge follows the key");
    }

    // Other tests use the same file system, so the exact value is unknown.
    let stats = rustix::fs::statvfs(member.home.path()).unwrap();
    for directory in ["store", "log"] {
        let series = format!("fated_disk_available_bytes{{directory=\"{directory}\"}}");
        let before = gauge(&series);
        assert!((1..stats.f_blocks * stats.f_frsize).contains(&before));
        fs::write(member.path(directory), vec![1_u8; 4 << 20]).unwrap();
        let changed = wait_for(TIMEOUT, || (gauge(&series) != before).then_some(()));
        changed.expect("the space is measured again");
    }
}

/// Goal: a client with a revoked certificate is disconnected, also on existing connections, and
/// other clients are not affected.
#[test]
fn revoked_clients_are_out_at_once() {
    let flags = [
        "--trusted-ca-file={home}/ca.crt",
        "--client-crl-file={home}/revoked.crl",
    ];
    let tls_member = TlsMember::start(&flags, |authority, home| {
        fs::write(home.join("revoked.crl"), authority.revoke(&[]).0).unwrap();
    });
    let tls_client = |name, serial| {
        let options = CertificateOptions {
            common_name: name,
            serial,
            ..CertificateOptions::default()
        };
        tls_member.tls_client(name, &options)
    };
    let (good, bad) = (tls_client("good", 1), tls_client("bad", 2));
    let (good, bad_again) = (good.client(), bad.clone());
    let bad = bad.client();
    let mut open_watch = good.watch_prefix("a", 0).unwrap();
    let mut ends = bad.watch_prefix("a", 0).unwrap();
    let mut idle = bad_again.connect().unwrap();
    // The member does not read from an HTTP/1 connection while bytes follow the running request.
    let mut pipelined = bad_again.connect().unwrap();
    let body = r#"{"create_request":{"key":"YQ=="}}"#;
    let request = format!(
        "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}\r\n",
        body.len()
    );
    pipelined.write_all(request.as_bytes()).unwrap();
    let mut status_line = [0; 12];
    pipelined.read_exact(&mut status_line).unwrap();
    assert_eq!(&status_line, b"HTTP/1.1 200");

    fs::write(
        tls_member.path("revoked.crl"),
        tls_member.authority.revoke(&[2]).0,
    )
    .unwrap();

    let ended = ends.next(TIMEOUT).expect("the watch ends");
    assert!(ended.is_err(), "{ended:?}");
    let read = idle.read(&mut [0; 8]);
    let is_closed = read.map_or_else(
        |error| error.kind() != ErrorKind::WouldBlock,
        |length| length == 0,
    );
    assert!(is_closed, "the idle connection is still open");
    let rest = pipelined.read_to_end(&mut Vec::new());
    let is_open = rest.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
    assert!(!is_open, "the watch over HTTP/1 is still open");

    assert!(!bad_again.is_served());
    let line = tls_member
        .server
        .wait_log("closed a connection whose certificate was revoked", TIMEOUT);
    assert!(line.contains("\"common-name\":\"bad\""), "{line}");

    good.put("a", "1").unwrap();
    open_watch
        .next(TIMEOUT)
        .unwrap()
        .expect("the watch stays open");
}
