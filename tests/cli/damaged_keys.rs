//! Damaged files with private keys, which must not appear in any output.

use std::{
    fs,
    net::TcpListener,
    path::Path,
    process::{Command, Stdio},
};

use rcgen::KeyPair;

/// Function that damages the text of a PEM file.
type Damage = fn(&str) -> String;

const DAMAGES: [(&str, Damage); 11] = [
    ("typed line ends", |text| text.replace('\n', "\\n")),
    ("typed line ends of Windows", |text| {
        text.replace('\n', "\\r\\n")
    }),
    ("typed and real line ends", |text| {
        text.replace('\n', "\\n\n")
    }),
    ("blanks for line ends", |text| text.replace('\n', " ")),
    ("no line ends", |text| text.replace('\n', "")),
    ("no last line", |text| {
        text[..text.rfind("-----END").unwrap()].to_owned()
    }),
    ("no first line", |text| {
        text[text.find('\n').unwrap()..].to_owned()
    }),
    ("a dash less", |text| text.replacen("-----\n", "----\n", 1)),
    ("a colon in each line", |text| text.replace('\n', ":\n")),
    ("a wrong letter", |text| text.replace('\n', "\n?")),
    ("other labels", |text| {
        text.replace("PRIVATE KEY", "CERTIFICATE")
    }),
];

/// Goal: no program prints a part of a private key, however its file is damaged and whichever flag
/// refers to it. Method: searches the output for a known key as base64, and as the numbers of its
/// bytes and of its characters.
#[test]
fn no_private_key_is_printed() {
    let home = tempfile::tempdir().expect("a directory");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let used_port = listener.local_addr().expect("the listener is bound").port();
    let key = KeyPair::generate().expect("a key");
    let pem = key.serialize_pem();
    let generated = rcgen::CertificateParams::default().self_signed(&key);
    let certificate = generated.expect("a certificate").pem();
    let secret = key.serialize_der();
    // All keys of one type start with the same bytes, so the search uses later ones.
    let lines: Vec<&str> = pem.lines().collect();
    let texts = [&lines[1][48..60], &lines[2][..12]];
    let bytes = [&secret[40..48], texts[0].as_bytes(), texts[1].as_bytes()];
    let numbers = bytes.map(|part| format!("{part:?}").replace(['[', ']'], ""));
    let digits = bytes.map(|part| part.iter().map(|byte| format!("{byte:02x}")).collect());
    let parts: Vec<String> = texts
        .map(str::to_owned)
        .into_iter()
        .chain(numbers)
        .chain(digits)
        .collect();
    let printed = |text: &str| parts.iter().any(|part| text.contains(part.as_str()));
    assert!(printed(&pem) && printed(&format!("{secret:?}{:?}", pem.as_bytes())));
    for (label, damage) in DAMAGES {
        let both = format!("{certificate}{pem}");
        for (file, content) in [("key", &pem), ("both", &both)] {
            fs::write(home.path().join(file), damage(content)).expect("written");
        }
        fs::write(home.path().join("crt"), &certificate).expect("written");
        for (program, arguments) in commands_reading_keys(home.path(), used_port) {
            let output = Command::new(program)
                .args(&arguments)
                .env_clear()
                .current_dir(home.path())
                .stdin(Stdio::null())
                .output()
                .expect("the binary was built with this test");
            let text = [output.stdout, output.stderr].concat();
            let text = String::from_utf8_lossy(&text);
            assert!(!printed(&text), "{label}, {arguments:?}:\n{text}");
            assert!(!output.status.success(), "{label}, {arguments:?}:\n{text}");
        }
    }
}

/// Returns commands that read the files `key` and `both` of a directory and exit immediately.
fn commands_reading_keys(home: &Path, used_port: u16) -> Vec<(&'static str, Vec<String>)> {
    let server = env!("CARGO_BIN_EXE_fated");
    let tool = env!("CARGO_BIN_EXE_fatedctl");
    let data = format!("--data-dir={}", home.join("data").display());
    let of_server = |flags: &str| {
        // The port is in use, so a server that accepts the file exits as well.
        let url = format!("https://127.0.0.1:{used_port}");
        let urls = format!("--listen-client-urls={url} --advertise-client-urls={url}");
        let peers = format!("--listen-peer-urls=http://127.0.0.1:{used_port}");
        let flags = format!("{data} {urls} {peers} {flags}");
        (
            server,
            flags.split_whitespace().map(str::to_owned).collect(),
        )
    };
    let of_tool = |flags: &str| {
        let flags =
            format!("--endpoints=https://127.0.0.1:1 --command-timeout=100ms {flags} get a");
        (tool, flags.split_whitespace().map(str::to_owned).collect())
    };
    // The utility reads the key of a CA.
    for (from, to) in [("key", "ca.key"), ("crt", "ca.crt")] {
        fs::copy(home.join(from), home.join(to)).expect("copied");
    }
    vec![
        of_server("--cert-file=crt --key-file=key"),
        of_server("--cert-file=both --key-file=both"),
        of_server("--cert-file=key --key-file=crt"),
        of_server("--cert-file=crt --key-file=both --trusted-ca-file=key"),
        of_server("--cert-file=crt --key-file=both --client-crl-file=key"),
        of_server(
            "--auth-token=jwt,sign-method=ES256,priv-key=key --cert-file=both --key-file=key",
        ),
        of_server("--auth-token=jwt,sign-method=ES256,pub-key=key --cert-file=both --key-file=key"),
        of_tool("--cert=both --key=both"),
        of_tool("--cert=key --key=crt"),
        of_tool("--cacert=key"),
        (
            env!("CARGO_BIN_EXE_fatedutl"),
            ["certificates", "--dir=."].map(str::to_owned).to_vec(),
        ),
    ]
}
