//! TLS at client URLs: authentication of clients, and the served endpoints.

use std::fs;

use super::{
    TlsMember,
    certificates::{Authority, CertificateOptions, HOSTS},
    visitor::TlsClient,
};
use crate::support::TIMEOUT;

/// Goal: TLS needs only a server certificate, and all endpoints are available over HTTP/1 and
/// HTTP/2 and with any host name.
#[test]
fn everything_is_served_behind_tls() {
    let tls_member = TlsMember::start(&["--host-whitelist=known.example"], |_, _| {});
    tls_member
        .server
        .wait_log("serving client traffic securely", TIMEOUT);
    let tls_client = TlsClient::new(tls_member.port(), &tls_member.authority.pem());
    let client = tls_client.client();
    client.put("a", "1").unwrap();
    assert_eq!(client.get("a").unwrap().unwrap(), "1");
    let mut watch = client.watch_prefix("a", 0).unwrap();
    let large = "x".repeat(1_000_000);
    client.put("a", large.clone()).unwrap();
    let seen = watch.next(TIMEOUT).unwrap().unwrap();
    assert_eq!(seen.events[0].kv.as_ref().unwrap().value, large);
    for (path, part) in [
        ("/health", "\"health\":\"true\""),
        ("/metrics", "etcd_server_has_leader 1"),
        ("/version", "etcdserver"),
    ] {
        let response = tls_client.get(path, "unknown.example").unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
        assert!(response.contains(part), "{path}: {response}");
    }
    let outsider = TlsClient::new(tls_member.port(), &Authority::new("another CA").pem());
    assert!(!outsider.is_served(), "the client must verify the server");
}

/// Goal: with `--client-cert-auth` only clients with a currently valid certificate of a trusted CA
/// are accepted, and the log names the others. Method: uses certificates with a single defect each.
#[test]
fn only_valid_client_certificates_are_accepted() {
    let other = Authority::new("the other CA");
    let flags = [
        "--client-cert-auth",
        "--trusted-ca-file={home}/trusted.crt",
        "--client-crl-file={home}/revoked.crl",
    ];
    let tls_member = TlsMember::start(&flags, |authority, home| {
        let both = format!("{}{}", authority.pem(), other.pem());
        fs::write(home.join("trusted.crt"), both).unwrap();
        fs::write(home.join("revoked.crl"), authority.revoke(&[7, 8]).1).unwrap();
    });
    let home = tls_member.home.path();
    let trusted = tls_member.authority.pem();
    let between = tls_member.authority.intermediate("between");
    let outsider = Authority::new("a stranger");
    let options = CertificateOptions::default();
    let cases = [
        ("good", &tls_member.authority, options, None),
        ("of the second CA", &other, options, None),
        ("by way of another CA", &between, options, None),
        (
            "made as a CA by accident",
            &tls_member.authority,
            CertificateOptions {
                is_ca: true,
                ..options
            },
            None,
        ),
        (
            "without names",
            &tls_member.authority,
            CertificateOptions {
                hosts: &[],
                ..options
            },
            None,
        ),
        (
            "of a stranger",
            &outsider,
            options,
            Some("certificate signed by unknown authority"),
        ),
        (
            "run out",
            &tls_member.authority,
            CertificateOptions {
                days: (-9, -1),
                ..options
            },
            Some("certificate has expired or is not yet valid"),
        ),
        (
            "of tomorrow",
            &tls_member.authority,
            CertificateOptions {
                days: (1, 9),
                ..options
            },
            Some("certificate has expired or is not yet valid"),
        ),
        (
            "revoked",
            &tls_member.authority,
            CertificateOptions {
                serial: 7,
                ..options
            },
            Some("certificate serial 07 revoked"),
        ),
    ];
    for (name, authority, options, error) in cases {
        let file = name.replace(' ', "-");
        let own = authority.issue(
            home,
            &file,
            &CertificateOptions {
                common_name: name,
                ..options
            },
        );
        let tls_client = TlsClient::with_certificate(tls_member.port(), &trusted, Some(&own));
        assert_eq!(tls_client.is_served(), error.is_none(), "{name} by gRPC");
        let response = tls_client.get("/health", "localhost").unwrap_or_default();
        assert_eq!(
            response.contains("\"true\""),
            error.is_none(),
            "{name}: {response}"
        );
        if let Some(reason) = error {
            let line = tls_member
                .server
                .wait_log(&format!("\"common-name\":\"{name}\""), TIMEOUT);
            assert!(
                line.contains("rejected connection on client endpoint"),
                "{line}"
            );
            assert!(
                line.contains("127.0.0.1") && line.contains(reason),
                "{line}"
            );
        }
    }
    assert!(!TlsClient::new(tls_member.port(), &trusted).is_served());
    tls_member
        .server
        .wait_log("client didn't provide a certificate", TIMEOUT);
}

/// Goal: clients with a valid certificate can be restricted to certain names.
#[test]
fn clients_can_be_chosen_by_name() {
    for (flag, names) in [
        ("--client-cert-allowed-cn=anna,otto", ["anna", "berta"]),
        (
            "--client-cert-allowed-hostname=anna.example",
            ["anna", "berta"],
        ),
    ] {
        let flags = ["--trusted-ca-file={home}/ca.crt", flag];
        let tls_member = TlsMember::start(&flags, |_, _| {});
        let is_served = names.map(|name| {
            let host = format!("{name}.example");
            let options = CertificateOptions {
                common_name: name,
                hosts: &[&host],
                ..CertificateOptions::default()
            };
            tls_member.tls_client(name, &options).is_served()
        });
        assert_eq!(is_served, [true, false], "{flag}");
        tls_member
            .server
            .wait_log("client certificate authentication failed", TIMEOUT);
    }
}

/// Goal: a separate metrics URL supports TLS and also requires client certificates.
#[test]
fn metrics_are_served_by_tls() {
    let port = crate::support::ports::free_port();
    let url = format!("--listen-metrics-urls=https://127.0.0.1:{port}");
    let tls_member = TlsMember::start(&[&url, "--trusted-ca-file={home}/ca.crt"], |_, _| {});
    let trusted = tls_member.authority.pem();
    let own = tls_member.authority.issue(
        tls_member.home.path(),
        "scraper",
        &CertificateOptions::default(),
    );
    let scraper = TlsClient::with_certificate(port, &trusted, Some(&own));
    let response = scraper.get("/metrics", HOSTS[0]).unwrap();
    assert!(response.contains("etcd_server_has_leader"), "{response}");
    assert!(
        TlsClient::new(port, &trusted)
            .get("/metrics", HOSTS[0])
            .is_err()
    );
}
