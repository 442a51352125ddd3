//! `fatedctl` with wrong TLS settings: the error contains the cause and the remedy, and the log of
//! the member contains the address and the cause.

use std::fs;

use super::{
    TlsMember,
    certificates::{Authority, CertificateOptions},
};
use crate::support::{Server, TIMEOUT, Tool};

/// Returns the TLS flags for files in the directory of the member.
fn files(home: &str, ca: &str, pair: &str) -> Vec<String> {
    let mut flags = Vec::new();
    if !ca.is_empty() {
        flags.push(format!("--cacert={home}/{ca}.crt"));
    }
    if let [certificate, key] = pair.split('+').collect::<Vec<_>>()[..] {
        flags.push(format!("--cert={home}/{certificate}.crt"));
        flags.push(format!("--key={home}/{key}.key"));
    }
    flags
}

/// Runs `get` and checks its exit code and error.
fn check(endpoint: &str, flags: &[String], expected: &str) {
    let mut arguments = vec!["--endpoints", endpoint, "--command-timeout=20s"];
    arguments.extend(flags.iter().map(String::as_str));
    arguments.extend(["get", "a"]);
    let (code, printed) = Tool::run(&arguments);
    assert_ne!(code, 0, "{endpoint} {flags:?}");
    assert!(printed.contains("Error: "), "{printed}");
    assert!(
        printed.contains(expected),
        "{endpoint} {flags:?}, not {expected:?}:\n{printed}"
    );
}

#[test]
fn connection_errors_have_a_cause_and_a_remedy() {
    let other = Authority::new("another CA");
    let tls_member = TlsMember::start(
        &["--client-cert-auth", "--trusted-ca-file={home}/ca.crt"],
        |own, home| {
            fs::write(home.join("other.crt"), other.pem()).unwrap();
            other.issue(home, "stranger", &CertificateOptions::default());
            own.issue(home, "good", &CertificateOptions::default());
            own.issue(
                home,
                "late",
                &CertificateOptions {
                    days: (-9, -1),
                    ..CertificateOptions::default()
                },
            );
        },
    );
    let home = tls_member.home.path().display().to_string();
    let port = tls_member.port();
    let https = format!("https://127.0.0.1:{port}");
    let refused = "remote error: tls: ";
    let own = "refuses the certificate in --cert";
    for (ca, pair, expected) in [
        ("ca", "stranger+stranger", refused),
        ("ca", "stranger+stranger", own),
        ("ca", "late+late", own),
        ("ca", "", "requires a certificate: set --cert and --key"),
        ("other", "good+good", "the CA in --cacert did not sign"),
        ("", "good+good", "set --cacert to the CA"),
        ("ca", "good+late", "private key does not match public key"),
        ("nowhere", "good+good", "nowhere.crt"),
    ] {
        check(&https, &files(&home, ca, pair), expected);
    }
    check(
        &format!("http://127.0.0.1:{port}"),
        &[],
        &format!("the port speaks TLS; use {https}"),
    );
    check(
        &format!("127.0.0.1:{port}"),
        &[],
        &format!("the port speaks TLS; use {https}"),
    );
    for cause in [
        "unknown authority",
        "expired",
        "didn't provide a certificate",
        "first record",
    ] {
        let line = tls_member.server.wait_log(cause, TIMEOUT);
        assert!(
            line.contains("rejected connection on client endpoint"),
            "{line}"
        );
        assert!(line.contains("127.0.0.1:"), "{line}");
    }
}

#[test]
fn connections_to_wrong_ports_are_explained() {
    let server = Server::single(&[]);
    let plan = server.plan();
    let http = format!("http://127.0.0.1:{}", plan.client_port);
    let https = http.replace("http", "https");
    check(
        &https,
        &[],
        &format!("the port does not speak TLS; use {http}"),
    );
    for scheme in ["http://", ""] {
        let peer = format!("{scheme}127.0.0.1:{}", plan.peer_port);
        check(
            &peer,
            &[],
            "the port for other members (--listen-peer-urls); use a client URL",
        );
    }
    // These errors may be temporary, so the command retries until its timeout.
    let short_timeouts = ["--command-timeout=1s", "--dial-timeout=300ms"].map(str::to_owned);
    let port = crate::support::ports::free_port();
    let refused = "connection refused; start the member";
    check(&format!("127.0.0.1:{port}"), &short_timeouts, refused);
    let missing = "no such file or directory; start the member";
    check("unix:///nowhere/socket", &short_timeouts, missing);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let late = "no answer within 300ms; check that the member runs";
    check(&address, &short_timeouts, late);
}
