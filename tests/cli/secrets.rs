//! Checks that passwords, tokens and keys are never printed, logged or served.
//!
//! Each secret is a unique text that is passed in every place that accepts a secret, also in
//! invalid forms. The test searches all output of the server and both tools for it: as plain text,
//! in base64, in hexadecimal and as a list of numbers, complete or in part.

use std::{
    fs,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    process::{Command, Output, Stdio},
    sync::{Arc, Mutex},
    thread,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use rcgen::{CertificateParams, KeyPair};
use serde_json::json;

use crate::support::{Server, TIMEOUT, permit::Permit, ports::free_port, server::MemberPlan};

/// No part of it occurs in the normal output of a program.
const SECRET: &str = "Zq7vXk3Wj9Qp";
/// Length of the shortest part to search for.
const FRAGMENT_LENGTH: usize = 6;

const FATED: &str = env!("CARGO_BIN_EXE_fated");
const FATEDCTL: &str = env!("CARGO_BIN_EXE_fatedctl");
const FATEDUTL: &str = env!("CARGO_BIN_EXE_fatedutl");

/// All forms of a secret to search for.
struct SecretForms(Vec<String>);

impl SecretForms {
    fn new(secret: &[u8]) -> Self {
        let mut found = Vec::new();
        for part in secret.windows(FRAGMENT_LENGTH) {
            found.push(String::from_utf8_lossy(part).to_lowercase());
            found.push(part.iter().map(|byte| format!("{byte:02x}")).collect());
            for between in [", ", ",", " "] {
                let numbers: Vec<String> = part.iter().map(u8::to_string).collect();
                found.push(numbers.join(between));
            }
        }
        // The base64 text depends on the offset of the secret within a group of three bytes.
        for before in 0..3 {
            let text = STANDARD.encode([&vec![0; before][..], secret].concat());
            found.push(text[4..text.len() - 4].to_lowercase());
        }
        Self(found)
    }

    #[track_caller]
    fn assert_absent(&self, place: &str, output: &[u8]) {
        let text = String::from_utf8_lossy(output);
        let lower = text.to_lowercase();
        let found = self.0.iter().find(|needle| lower.contains(*needle));
        assert_eq!(found, None, "{place} prints a secret:\n{text}");
    }
}

/// Runs a program until it exits, for at most five seconds.
fn run(program: &str, arguments: &[&str], variables: &[(&str, &str)], home: &Path) -> Output {
    let mut command = Command::new("timeout");
    command
        .args(["--signal=KILL", "5", program])
        .args(arguments);
    command.env_clear().envs(variables.iter().copied());
    if program == FATEDCTL && !arguments.iter().any(|it| it.starts_with("--endpoints")) {
        // The default endpoint could be a real cluster.
        command.env("ETCDCTL_ENDPOINTS", format!("127.0.0.1:{}", free_port()));
    }
    let command = command.current_dir(home).stdin(Stdio::null());
    command.output().expect("the program starts")
}

/// Asserts that a program prints no part of the secret.
#[track_caller]
fn check(program: &str, arguments: &[&str], variables: &[(&str, &str)], home: &Path) {
    let output = run(program, arguments, variables, home);
    let place = format!("{program} {arguments:?} {variables:?}");
    let printed = [output.stdout, output.stderr].concat();
    SecretForms::new(SECRET.as_bytes()).assert_absent(&place, &printed);
}

/// Goal: the error for an invalid flag or variable of the server does not repeat a value that may
/// contain a secret.
#[test]
fn flag_errors_do_not_contain_secrets() {
    let home = tempfile::tempdir().unwrap();
    let secret = |text: &str| text.replace("SECRET", SECRET);
    let (client, peer) = (free_port(), free_port());
    let ports = format!(
        "--listen-client-urls=http://127.0.0.1:{client} --listen-peer-urls=http://127.0.0.1:{peer} \
         --advertise-client-urls=http://127.0.0.1:{client} "
    );
    for arguments in [
        "--discovery-password SECRET --nope",
        "--discovery-password a SECRET",
        "--discovery-password a -SECRET",
        "--discovery-user=root:SECRET --snapshot-count=x",
        "--discovery-user=root:SECRET --discovery-endpoints=127.0.0.1:1",
        "--discovery-token=SECRET",
        "--snapshot-count --discovery-password=SECRET",
        "---discovery-password=SECRET",
        "--discovery-passwort=SECRET",
        "--discovery-password:SECRET",
        "--auth-token=SECRET",
        "--auth-token=jwt,SECRET",
        "--auth-token=jwt,sign-method=HS256,priv-key=SECRET",
        "--auth-token=jwt,sign-method=HS256,priv-key=SECRET==",
        "--auth-token=jwt,sign-method=RS256,pub-key=SECRET",
        "--listen-client-urls=http://root:SECRET@example.com:1",
        "--listen-client-urls=http://root:SECRET@127.0.0.1",
        "--listen-client-urls=http://root:SECRET/@127.0.0.1:1",
        "--listen-peer-urls=root:SECRET@127.0.0.1:1",
        "--listen-peer-urls=http://root:a,SECRET@127.0.0.1:1",
        "--initial-advertise-peer-urls=https://root:SECRET@:1",
        "--initial-cluster=a=http://root:SECRET@a:1,b",
        "--initial-cluster=a=http://root:a,SECRET@a:1",
        "--initial-cluster=a=http://root:SECRET@a:1",
        "--join=http://root:SECRET@a:b",
        "--cors=http://root:SECRET@a",
        "http://root:SECRET@127.0.0.1:1",
        "gateway start --endpoints=root:SECRET@127.0.0.1:1 --listen-addr=300.0.0.1:1",
        "grpc-proxy start --endpoints=http://root:SECRET@127.0.0.1:x",
        "grpc-proxy start -pSECRET",
        "gateway az://id:SECRET@c",
        "az://c?sig=SECRET",
    ] {
        let arguments = secret(arguments);
        let arguments = match arguments.starts_with('g') {
            true => arguments,
            false => ports.clone() + &arguments,
        };
        check(
            FATED,
            &arguments.split(' ').collect::<Vec<_>>(),
            &[],
            home.path(),
        );
    }
    let url = secret("az://id:SECRET@c");
    check(FATED, &["chaos", &url], &[], home.path());
    for (name, value) in [
        ("ETCD_ROOT_PASSWORD", "SECRET"),
        ("ETCD_DISCOVERY_PASSWORD", "SECRET"),
        ("ETCD_DISCOVERY_USER", "root:SECRET"),
        ("ETCD_DISCOVERY_TOKEN", "SECRET"),
        ("ETCD_AUTH_TOKEN", "SECRET"),
        ("ETCD_CONFIG_FILE", "name: a\ndiscovery-password: SECRET"),
        ("ETCD_CONFIG_FILE", "discovery-password: SECRET"),
        ("ETCD_INITIAL_CLUSTER_TOKEN", "SECRET"),
        ("ETCD_LISTEN_PEER_URLS", "http://root:SECRET@a"),
        ("ETCD_INITIAL_CLUSTER", "a=http://root:SECRET@a:1"),
        ("ETCD_KEY_FILE", "-----BEGIN PRIVATE KEY----- SECRET"),
        ("ETCD_EXPERIMENTAL_MAX_LEARNERS", "SECRET"),
    ] {
        // This invalid flag stops the server after it has logged the variables.
        check(
            FATED,
            &["--election-timeout=1"],
            &[(name, &secret(value))],
            home.path(),
        );
    }
}

/// Goal: the error for a configuration file with a misplaced secret does not contain the secret.
#[test]
fn configuration_errors_do_not_contain_secrets() {
    let home = tempfile::tempdir().unwrap();
    let auth = "discovery-config:\n  client:\n    auth:\n      ";
    for content in [
        "discovery-password: SECRET",
        "discovery-password SECRET",
        "discovery-password:SECRET\nname: a",
        "discovery-password: [SECRET]",
        "discovery-password: \u{201C}SECRET\u{201D}",
        "auth-token: SECRET",
        "auth-token: 'jwt,sign-method=HS256,priv-key=SECRET'",
        "listen-client-urls: http://root:SECRET@a",
        "client-transport-security: {key-file: \"-----BEGIN PRIVATE KEY-----\\nSECRET\"}",
        &format!("{auth}password: SECRET\n\t"),
        &format!("{auth}password: 'SECRET\nname: a"),
        &format!("{auth}password: \"SECRET\\q\""),
        &format!("{auth}password: SECRET: a"),
        &format!("{auth}password: *SECRET"),
        &format!("{auth}password: @SECRET"),
    ] {
        let file = home.path().join("c.yml");
        fs::write(&file, content.replace("SECRET", SECRET)).unwrap();
        let flag = format!("--config-file={}", file.display());
        check(FATED, &[&flag], &[], home.path());
    }
}

/// Returns a PEM key with damage that editors, templates and copying cause.
fn damaged_keys(pem: &str) -> Vec<(&'static str, Vec<u8>)> {
    let body: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
    let wide = pem.encode_utf16().flat_map(u16::to_le_bytes);
    let half = &pem[..pem.len() / 2];
    vec![
        ("typed line ends", pem.replace('\n', "\\n").into()),
        ("blanks for line ends", pem.replace('\n', " ").into()),
        ("no line ends", pem.replace('\n', "").into()),
        ("no first line", pem.split_once('\n').unwrap().1.into()),
        (
            "no last line",
            pem.rsplit_once("-----END").unwrap().0.into(),
        ),
        ("half of it", half.into()),
        ("the body alone", body.clone().into()),
        ("its bytes", STANDARD.decode(&body).unwrap()),
        ("UTF-16", [0xFF, 0xFE].into_iter().chain(wide).collect()),
        ("other dashes", pem.replace("-----", "\u{2014}").into()),
        ("a letter too many", pem.replacen("\nM", "\n!M", 1).into()),
        ("between quotes", format!("\"{pem}\"").into()),
        ("encoded twice", STANDARD.encode(pem).into()),
    ]
}

/// Goal: the error for a damaged key file contains no part of the key.
#[test]
fn damaged_keys_are_not_printed() {
    let home = tempfile::tempdir().unwrap();
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(vec!["localhost".to_owned()]);
    let certificate = certificate.unwrap().self_signed(&key).unwrap().pem();
    let path = |name: &str| home.path().join(name).display().to_string();
    fs::write(path("crt"), certificate).unwrap();
    let pem = key.serialize_pem();
    let body: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
    // The first bytes are the same for all keys.
    let needles = [
        SecretForms::new(&key.serialize_der()[40..]),
        SecretForms::new(&body.as_bytes()[60..]),
    ];
    let urls = "--listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://127.0.0.1:1 \
                --listen-peer-urls=http://127.0.0.1:1 --cert-file=CRT";
    for (damage, bytes) in damaged_keys(&pem) {
        fs::write(path("key"), bytes).unwrap();
        for (program, arguments) in [
            (FATED, format!("{urls} --key-file=KEY")),
            (
                FATED,
                format!("{urls} --key-file=KEY --trusted-ca-file=KEY"),
            ),
            (
                FATED,
                format!("{urls} --key-file=KEY --client-crl-file=KEY"),
            ),
            (
                FATED,
                "--auth-token=jwt,sign-method=ES256,priv-key=KEY".to_owned(),
            ),
            (
                FATED,
                "--auth-token=jwt,sign-method=ES256,pub-key=KEY".to_owned(),
            ),
            (FATED, "--config-file=KEY".to_owned()),
            (
                FATEDCTL,
                "--endpoints=https://127.0.0.1:1 --cert=CRT --key=KEY --command-timeout=1ms get a"
                    .to_owned(),
            ),
            (
                FATEDCTL,
                "--endpoints=https://127.0.0.1:1 --cacert=KEY --command-timeout=1ms get a"
                    .to_owned(),
            ),
            (FATEDUTL, "snapshot status KEY".to_owned()),
            (
                FATEDUTL,
                "snapshot restore KEY --data-dir=restored".to_owned(),
            ),
        ] {
            let arguments = arguments
                .replace("KEY", &path("key"))
                .replace("CRT", &path("crt"));
            let arguments: Vec<&str> = arguments.split_whitespace().collect();
            let output = run(program, &arguments, &[], home.path());
            let printed = [output.stdout, output.stderr].concat();
            let place = format!("{program} {arguments:?} with a key that has {damage}");
            needles
                .iter()
                .for_each(|needles| needles.assert_absent(&place, &printed));
        }
    }
}

/// Goal: the tools print no secret, neither with `--debug` nor in help texts, shell completions and
/// manuals.
#[test]
fn tools_print_no_secret() {
    let home = tempfile::tempdir().unwrap();
    let variables = [
        ("ETCDCTL_PASSWORD", SECRET),
        ("ETCDCTL_AUTH_JWT_TOKEN", SECRET),
        ("ETCDCTL_ROOT_PASSWORD", SECRET),
    ];
    for arguments in [
        "options",
        "--help",
        "get --help",
        "completion bash",
        "completion zsh",
        "completion fish",
        "man .",
        "--debug --endpoints=127.0.0.1:1 --command-timeout=1ms get a",
    ] {
        check(
            FATEDCTL,
            &arguments.split(' ').collect::<Vec<_>>(),
            &variables,
            home.path(),
        );
    }
    for file in fs::read_dir(home.path()).unwrap() {
        let text = fs::read(file.unwrap().path()).unwrap();
        SecretForms::new(SECRET.as_bytes()).assert_absent("a manual page", &text);
    }
    for arguments in [
        "--debug --user=root:SECRET get a",
        "--debug --user=root --password=SECRET get a",
        "--debug --auth-jwt-token=SECRET get a",
        "--debug --endpoints=http://root:SECRET@127.0.0.1:1 get a",
        "--endpoints=root:SECRET@127.0.0.1:1,b:SECRET@127.0.0.1:x get a",
        "--user=root:SECRET --dial-timeout=x get a",
        "--pasword=SECRET get a",
        "-pSECRET get a",
        "user add root:SECRET more",
        "user add --new-user-password=SECRET",
        "user passwd root SECRET",
        "user passwd root:SECRET",
        "make-mirror root:SECRET@127.0.0.1:1",
        "member add a --peer-urls=http://root:SECRET@a",
        "make-mirror --dest-user=root:SECRET --dest-password=SECRET http://root:SECRET@127.0.0.1:1",
    ] {
        let arguments = format!(
            "--command-timeout=1ms {}",
            arguments.replace("SECRET", SECRET)
        );
        check(
            FATEDCTL,
            &arguments.split(' ').collect::<Vec<_>>(),
            &[],
            home.path(),
        );
    }
    let proxy = [("HTTPS_PROXY", &*format!("http://u:{SECRET}@127.0.0.1:1"))];
    let elsewhere = [
        "--debug",
        "--command-timeout=1ms",
        "--endpoints=https://a.invalid:1",
        "get",
        "a",
    ];
    check(FATEDCTL, &elsewhere, &proxy, home.path());
    fs::write(home.path().join("db"), "no snapshot").unwrap();
    for arguments in [
        "snapshot restore db --name=a --initial-cluster=a=http://root:SECRET@a:1",
        "snapshot restore db --name=a --initial-advertise-peer-urls=http://root:SECRET@a:1",
        "snapshot status root:SECRET@a --pasword=SECRET",
        "snapshot status az://c/p?sv=1&sig=SECRET",
    ] {
        let arguments = arguments.replace("SECRET", SECRET);
        check(
            FATEDUTL,
            &arguments.split(' ').collect::<Vec<_>>(),
            &[],
            home.path(),
        );
    }
}

/// Starts a server that stores all received data. Returns its port and the data.
fn sink() -> (u16, Arc<Mutex<Vec<u8>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let received = Arc::new(Mutex::new(Vec::new()));
    let all = Arc::clone(&received);
    thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let mut bytes = [0; 4096];
            while let Ok(length @ 1..) = socket.read(&mut bytes) {
                all.lock().unwrap().extend_from_slice(&bytes[..length]);
            }
        }
    });
    (port, received)
}

/// Sends a request and returns the complete response.
fn http_request(port: u16, head: &str, body: &str) -> Vec<u8> {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let length = body.len();
    let text = format!(
        "{head} HTTP/1.1\r\nHost: a\r\nConnection: close\r\nAuthorization: {SECRET}\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    );
    socket.write_all(text.as_bytes()).unwrap();
    let mut response = Vec::new();
    socket.read_to_end(&mut response).unwrap();
    response
}

/// Goal: a member that received secrets in every possible way, with all logs, traces and audits
/// enabled, neither serves nor writes them.
#[test]
fn a_running_member_shows_no_secret() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let path = |name: &str| home.path().join(name).display().to_string();
    fs::write(path("jwt.key"), SECRET).unwrap();
    let (collector, traces) = sink();
    let flags = [
        "--log-level=debug".to_owned(),
        "--metrics=extensive".to_owned(),
        "--warning-unary-request-duration=1ns".to_owned(),
        "--enable-v2".to_owned(),
        format!("--audit-log={}", path("audit")),
        format!(
            "--auth-token=jwt,sign-method=HS256,priv-key={}",
            path("jwt.key")
        ),
        "--enable-distributed-tracing".to_owned(),
        "--distributed-tracing-sampling-rate=1000000".to_owned(),
        format!("--distributed-tracing-address=127.0.0.1:{collector}"),
    ];
    let mut plan = MemberPlan::new("m0", home.path(), &flags);
    let client = format!("http://root:{SECRET}@127.0.0.1:{}", plan.client_port);
    let again = [
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
    ];
    plan.flags.extend(again);
    plan.initial_cluster = plan
        .initial_cluster
        .replace("http://", &format!("http://m:{SECRET}@"));
    let unknown = ["ETCD_ROOT_PASSWORD", "ETCD_CLIENT_KEY"];
    plan.variables = unknown
        .map(|name| (name.to_owned(), SECRET.to_owned()))
        .to_vec();
    let port = plan.client_port;
    let mut server = Server::new(plan);
    server.start();
    let needles = SecretForms::new(SECRET.as_bytes());
    let password = json!({ "name": "root", "password": SECRET }).to_string();
    let url = format!("http://u:{SECRET}@a:1");
    for (path, body) in [
        ("auth/user/add", password.clone()),
        ("auth/user/add", password.clone()),
        ("auth/user/changepw", password.clone()),
        (
            "auth/user/changepw",
            password.replace("\"password\"", "\"hashedPassword\""),
        ),
        ("auth/authenticate", password.replace("root", "nobody")),
        ("auth/user/add", password.replace("\"}", "}")),
        ("auth/user/add", password.replace(":\"Z", ":Z")),
        (
            "auth/authenticate",
            format!("{{\"password\":{{\"{SECRET}\":1}}}}"),
        ),
        (
            "auth/authenticate",
            format!("{{\"password\":[\"{SECRET}\"]}}"),
        ),
        ("auth/authenticate", format!("{{\"name\":\"a\"}} {SECRET}")),
        (
            "cluster/member/add",
            json!({ "peerURLs": [url] }).to_string(),
        ),
        ("kv/range", json!({ "key": "YQ==" }).to_string()),
    ] {
        let response = http_request(port, &format!("POST /v3/{path}"), &body);
        needles.assert_absent(&format!("/v3/{path} {body}"), &response);
    }
    for page in [
        "/debug/vars",
        "/metrics",
        "/health",
        "/readyz?verbose",
        "/version",
        "/ui",
        "/v2/keys/a",
        "/v2/members",
        "/v2/stats/self",
        "/config/local/log",
    ] {
        needles.assert_absent(page, &http_request(port, &format!("GET {page}"), ""));
    }
    let members = http_request(port, "POST /v3/cluster/member/list", "{}");
    needles.assert_absent("the list of members", &members);
    server.terminate(TIMEOUT);
    needles.assert_absent("the log", server.log().whole().as_bytes());
    needles.assert_absent("the audit log", &fs::read(path("audit")).unwrap());
    needles.assert_absent("a trace", &traces.lock().unwrap());
    let warned = server
        .log()
        .find(0, "ETCD_ROOT_PASSWORD")
        .expect("it is named");
    assert!(warned.contains("no effect"), "{warned}");
}
