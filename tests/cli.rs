//! Tests of the command line: output and exit codes.

mod check;
mod configured;
mod damaged_keys;
mod damaged_store;
mod data_dir;
mod disks;
mod embedded;
mod etcd_store;
mod flags;
mod leftover_keys;
mod limited_resources;
mod lines;
mod lost_locks;
mod member_arguments;
mod paths;
mod programs;
mod resolve;
mod restore_places;
mod scripts;
mod secrets;
mod signals;
mod supervised;
mod takeover;
mod text_files;

use std::{
    ffi::OsStr,
    net::Shutdown,
    os::{
        fd::OwnedFd,
        unix::{ffi::OsStrExt, net::UnixStream},
    },
    process::{Command, Output},
};

fn fated(arguments: &[&str], variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_fated"));
    command.args(arguments).env_clear();
    command.envs(variables.iter().copied());
    command
        .output()
        .expect("the binary was built with this test")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("plain text")
}

/// Tools search for the line with etcd's version and compare its numbers.
#[test]
fn the_version_is_on_standard_output() {
    let output = fated(&["--version"], &[]);
    assert_eq!(output.status.code(), Some(0));
    let text = text(&output.stdout);
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("etcd Version: "));
    let numbers: Vec<u32> = line
        .expect("the line is present")
        .split('.')
        .map(|number| number.parse().expect("a number"))
        .collect();
    assert_eq!(numbers.len(), 3);
    assert!(output.stderr.is_empty());
}

#[test]
fn help_goes_to_standard_output_and_a_wrong_flag_to_standard_error() {
    let help = fated(&["-h"], &[]);
    assert_eq!(help.status.code(), Some(0));
    assert!(text(&help.stdout).contains("--initial-cluster-token 'etcd-cluster'"));
    let wrong = fated(&["--no-such-flag"], &[]);
    assert_eq!(wrong.status.code(), Some(2));
    assert!(text(&wrong.stderr).starts_with("flag provided but not defined: -no-such-flag\n"));
    assert!(wrong.stdout.is_empty());
}

/// Goal: a reader that has exited, such as `head`, causes no panic and changes no exit code.
#[test]
fn closed_outputs_keep_the_exit_code() {
    for (program, arguments, code) in [
        (env!("CARGO_BIN_EXE_fated"), "--no-such-flag", 2),
        (env!("CARGO_BIN_EXE_fated"), "--help", 0),
        (env!("CARGO_BIN_EXE_fated"), "chaos --help", 0),
        (env!("CARGO_BIN_EXE_fated"), "gateway strat", 1),
        (env!("CARGO_BIN_EXE_fatedctl"), "no-such-command", 1),
        (env!("CARGO_BIN_EXE_fatedutl"), "no-such-command", 1),
        (env!("CARGO_BIN_EXE_fatedutl"), "version", 0),
        (env!("CARGO_BIN_EXE_fatedutl"), "completion bash", 0),
    ] {
        let (closed, _peer) = UnixStream::pair().unwrap();
        // Unlike the reader of a pipe, this state cannot be kept open by the child of another test.
        closed.shutdown(Shutdown::Write).unwrap();
        let output = || OwnedFd::from(closed.try_clone().unwrap());
        let mut command = Command::new(program);
        command.args(arguments.split(' ')).env_clear();
        let status = command.stdout(output()).stderr(output()).status().unwrap();
        assert_eq!(status.code(), Some(code), "{program} {arguments}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn an_output_on_a_full_disk_is_an_error() {
    for (program, arguments, code) in [
        (env!("CARGO_BIN_EXE_fatedutl"), "version", 1),
        (env!("CARGO_BIN_EXE_fated"), "--help", 1),
        (env!("CARGO_BIN_EXE_fated"), "gateway --help", 1),
        (env!("CARGO_BIN_EXE_fated"), "chaos --help", 125),
        (env!("CARGO_BIN_EXE_fated"), "chaos --print-schedule 1", 125),
    ] {
        let full = std::fs::File::options().write(true).open("/dev/full");
        let mut command = Command::new(program);
        command.args(arguments.split(' ')).env_clear();
        let output = command.stdout(full.unwrap()).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{arguments}");
        assert!(text(&output.stderr).contains("cannot write the output"));
    }
}

/// Goal: the variable is not ignored, which would start a member without its data or its CA.
#[test]
fn a_variable_in_another_encoding_is_an_error() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_fated"));
    // The invalid flag ends a process that accepts the variable.
    command.arg("--election-timeout=1").env_clear();
    command.env("ETCD_DATA_DIR", OsStr::from_bytes(b"donn\xe9es"));
    let error = text(&command.output().unwrap().stderr);
    assert!(error.contains("ETCD_DATA_DIR: it is not UTF-8"), "{error}");
}

/// An invalid configuration gives exit code 1, one clear line, and no files.
#[test]
fn an_invalid_configuration_creates_no_files() {
    let home = tempfile::tempdir().expect("a directory");
    let data = home.path().join("data");
    let data_dir = format!("--data-dir={}", data.display());
    let refused = fated(&[&data_dir, "--election-timeout=1"], &[]);
    assert_eq!(refused.status.code(), Some(1));
    let log = text(&refused.stderr);
    let last = log.lines().last().expect("a line");
    let last: serde_json::Value = serde_json::from_str(last).expect("one object per line");
    assert_eq!(last["level"], "error");
    assert!(
        last["msg"]
            .as_str()
            .is_some_and(|msg| msg.contains("--election-timeout"))
    );
    let conflict = fated(&[&data_dir, "--name=a"], &[("ETCD_NAME", "b")]);
    assert_eq!(conflict.status.code(), Some(1));
    assert!(text(&conflict.stderr).contains("ETCD_NAME"));
    assert!(!data.exists());
}

/// Some unit files pass the flags of a proxy before `start`.
#[test]
fn proxy_flags_may_precede_start() {
    for proxy in ["gateway", "grpc-proxy"] {
        let started = fated(&[proxy, "--endpoints=", "start"], &[]);
        assert_eq!(started.status.code(), Some(1));
        let log = text(&started.stderr);
        assert!(log.contains("no endpoints found"), "{log}");
        let mistyped = fated(&[proxy, "strat"], &[]);
        assert_eq!(mistyped.status.code(), Some(1));
        let error = text(&mistyped.stderr);
        let expected = format!(
            "Error: unknown command \"strat\" for \"fated {proxy}\"\n\n\
             Did you mean this?\n\tstart\n"
        );
        assert!(error.starts_with(&expected), "{error}");
    }
}
