//! Text that users write has the same effect in each form in which editors and shells save it.

use std::{fs, path::Path};

use super::programs::{FATED, FATEDCTL, FATEDUTL, WAIT_TIMEOUT, ctl, run, run_with_input};
use crate::support::{Server, permit::Permit, server::MemberPlan};

/// Returns a text as saved by Unix, Notepad and PowerShell, and in UTF-16 without a mark.
fn forms(text: &str) -> [Vec<u8>; 4] {
    let windows = format!("\u{FEFF}{}", text.replace('\n', "\r\n"));
    [
        text.into(),
        windows.clone().into(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ]
}

const ACCOUNTS: &str = r#"{
"users": {"root": {"passwordFile": "password"}},
"roles": {"app": []}
}"#;

#[test]
fn accounts_and_passwords_are_read_in_each_form() {
    let home = tempfile::tempdir().unwrap();
    let (dir, server) = (home.path(), Server::single(&["--bcrypt-cost=4"]));
    let apply = |accounts: &[u8], password: &[u8]| {
        fs::write(dir.join("accounts"), accounts).unwrap();
        fs::write(dir.join("password"), password).unwrap();
        ctl(dir, &server, "auth apply accounts")
    };
    let as_root = |line: &str, input: &[u8]| {
        let line = format!("--endpoints {} {line}", server.endpoint());
        run_with_input(dir, FATEDCTL, &line, input)
    };
    let (passwords, lines) = (forms("pä"), forms("pä\n"));
    for (at, accounts) in forms(ACCOUNTS).iter().enumerate().rev() {
        apply(accounts, &passwords[at]).assert_success("match the file");
        apply(accounts, &lines[at]).assert_failure("line break");
        as_root("--user root:pä get a", b"").assert_success("");
        as_root("--user root get a", &lines[at]).assert_success("");
        let add = format!("--user root:pä user add u{at} --interactive=false");
        as_root(&add, &lines[at]).assert_success("created");
        as_root(&format!("--user u{at}:pä user get u{at}"), b"").assert_success("User");
    }
    for (name, twice) in [
        ("app", r#""app": [], "app""#),
        ("root", r#""root": {}, "root""#),
    ] {
        let accounts = ACCOUNTS.replace(&format!("{name:?}"), twice);
        apply(accounts.as_bytes(), &passwords[0])
            .assert_failure(&format!("duplicate name {name:?}"));
    }
    apply(ACCOUNTS.as_bytes(), b"p\xE4").assert_failure("save the file as UTF-8");
}

#[test]
fn a_member_joins_with_a_password_from_powershell() {
    let _permit = Permit::take(2);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let mut first = Server::new(MemberPlan::new("a", dir, &["--bcrypt-cost=4".to_owned()]));
    first.start();
    ctl(dir, &first, "user add root:secret").assert_success("created");
    ctl(dir, &first, "auth enable").assert_success("Enabled");
    fs::write(dir.join("password"), &forms("secret\n")[2]).unwrap();
    let file = format!("--join-password-file={}", dir.join("password").display());
    let mut plan = MemberPlan::new("b", dir, &["--join-user=root".to_owned(), file]);
    plan.join = Some(first.endpoint());
    let mut second = Server::new(plan);
    second.spawn();
    second.wait_log("the cluster has added this member", WAIT_TIMEOUT);
}

#[test]
fn transactions_and_histories_are_read_in_each_form() {
    let home = tempfile::tempdir().unwrap();
    let (dir, server) = (home.path(), Server::single(&[]));
    let txn = format!("--endpoints {} txn", server.endpoint());
    for input in forms("\nput k ü\nget k\n\n\n") {
        run_with_input(dir, FATEDCTL, &txn, &input).assert_success("k\nü\n");
    }
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/histories/examples");
    let history = fs::read_to_string(examples.join("linearizable.stale-read.jsonl")).unwrap();
    for input in forms(history.trim_end()) {
        run_with_input(dir, FATEDUTL, "check -", &input).assert_failure("A GUARANTEE IS BROKEN");
    }
}

/// Goal: the warning names each flag and variable that the file replaces, and none of their values.
#[test]
fn settings_beside_a_configuration_file_are_named() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("member.yml");
    let mut plan = MemberPlan::new("m0", home.path(), &[]);
    let line = |flag: &String| flag[2..].replacen('=', ":\t", 1) + "\n";
    let file: String = plan.arguments().iter().map(line).collect();
    fs::write(&path, &forms(&file)[2]).unwrap();
    plan.flags = vec![
        format!("--config-file={}", path.display()),
        "--discovery-password=first-secret".to_owned(),
    ];
    let variables = [
        ("ETCD_DISCOVERY_TOKEN", "second-secret"),
        ("ETCD_VERSION", "3"),
    ];
    plan.variables = variables
        .map(|(name, value)| (name.into(), value.into()))
        .to_vec();
    let mut server = Server::new(plan);
    server.start();
    let line = server.wait_log(
        "are ignored because of the configuration file",
        WAIT_TIMEOUT,
    );
    for name in [
        "\"warn\"",
        "--data-dir",
        "--discovery-password",
        "ETCD_DISCOVERY_TOKEN",
    ] {
        assert!(line.contains(name), "{line}");
    }
    assert!(!line.contains("ETCD_VERSION") && !line.contains("--config-file"));
    assert!(!server.log().whole().contains("-secret"));
}

/// Goal: a file of many keys is checked to its end, and a larger one is not read.
#[test]
fn the_size_of_a_configuration_file_is_limited() {
    let home = tempfile::tempdir().unwrap();
    for (keys, cause) in [
        (50_000, "already defined in line 1"),
        (150_000, "too large"),
    ] {
        let file: String = (0..keys)
            .chain([0])
            .map(|at| format!("k{at}: 1\n"))
            .collect();
        fs::write(home.path().join("large.yml"), file).unwrap();
        run(home.path(), FATED, "--config-file large.yml").assert_failure(cause);
    }
}
