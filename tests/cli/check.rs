//! Tests `fatedutl check`. The name of each example begins with its expected result.

use std::{
    fs,
    io::Write,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde_json::{Value, json};

use super::text;

fn examples() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/histories/examples")
}

fn example(name: &str) -> String {
    fs::read_to_string(examples().join(format!("{name}.jsonl"))).unwrap()
}

/// Runs the command in a directory. Returns its exit code and both outputs.
fn check(directory: &Path, arguments: &[&str], input: &[u8]) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_fatedutl"));
    command.arg("check").args(arguments).current_dir(directory);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    let output = child.wait_with_output().unwrap();
    let printed = text(&output.stdout) + &text(&output.stderr);
    (output.status.code().unwrap(), printed)
}

#[test]
fn each_example_has_the_result_of_its_name() {
    let files: Vec<_> = fs::read_dir(examples()).unwrap().flatten().collect();
    assert!(files.len() >= 16);
    for file in files {
        let name = file.file_name().into_string().unwrap();
        let (code, printed) = check(&examples(), &[&name, "-w", "json"], b"");
        let line: Value = serde_json::from_str(&printed).unwrap();
        let first = line["violations"][0]["guarantee"].as_str().unwrap_or("ok");
        assert_eq!(Some(first), name.split('.').next(), "{printed}");
        assert_eq!(code, i32::from(first != "ok"), "{name}");
        assert_eq!(line["result"] == "ok", code == 0, "{name}");
    }
}

/// Goal: the search does not try each subset of the leases. Method: half of the leases expire
/// without a watch, and later puts show that the others remain.
#[test]
fn many_unobserved_expiries_are_decided() {
    let key = |id: i64| format!("k{id}");
    let pair = |id| {
        let key = key(id);
        json!({"key": key, "create_revision": 1, "mod_revision": 1, "version": 1, "lease": id})
    };
    let leases = Vec::from_iter((1..=40).map(|id| [id, 5]));
    let kvs = Vec::from_iter((1..=40).map(pair));
    let mut history = json!({"meta": {"version": 1, "kvs": kvs, "leases": leases}}).to_string();
    for id in 1..=20 {
        let time = 10_000_000_000 + 10 * id;
        let request = json!({"put": {"key": key(id), "lease": id}});
        let response = json!({"header": {"revision": 21 + id}, "reply": {"put": {}}});
        let op = json!({"id": id, "client": 1, "call": time, "ret": time + 1,
            "request": request, "outcome": {"ok": response}});
        history += &format!("\n{}", json!({"op": op}));
    }
    let (code, printed) = check(&examples(), &["-"], history.as_bytes());
    assert_eq!(code, 0, "{printed}");
}

/// Goal: the memory for a watch does not depend on the revisions that it names.
#[test]
fn a_huge_revision_of_many_watches_needs_little_memory() {
    let line = |item: Value| json!({"watch": {"client": 1, "stream": 1, "time": 2, "item": item}});
    let created = |id| json!({"call": 1, "watch_id": id, "revision": 1, "request": {"key": "a"}});
    let mut lines = Vec::from_iter((0..300).map(|id| line(json!({"created": created(id)}))));
    lines.push(line(
        json!({"response": {"watch_id": -1, "revision": 1_i64 << 40}}),
    ));
    let mut file = tempfile::NamedTempFile::new().unwrap();
    lines
        .iter()
        .for_each(|line| writeln!(file, "{line}").unwrap());
    let output = Command::new("/bin/sh")
        .args(["-c", "ulimit -d 1000000; exec \"$0\" check \"$1\""])
        .arg(env!("CARGO_BIN_EXE_fatedutl"))
        .arg(file.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn warnings_need_the_order_of_completion_and_keep_the_exit_code() {
    let history = example("ok.write-under-an-expired-lock");
    let (code, printed) = check(&examples(), &["-"], history.as_bytes());
    assert!(
        code == 0 && printed.contains("warning: expired lock"),
        "{printed}"
    );
    let reversed: Vec<_> = history.lines().skip(1).collect();
    let reversed: Vec<_> = reversed.into_iter().rev().collect();
    let (code, printed) = check(&examples(), &["/dev/stdin"], reversed.join("\n").as_bytes());
    assert!(code == 0 && printed.contains("not examined"), "{printed}");
}

#[test]
fn files_of_other_editors_are_read_or_rejected_with_the_cause() {
    let history = example("linearizable.stale-read");
    let windows = format!("\u{feff}{}\r\n", history.replace('\n', "\r\n"));
    let misspelt = history.replace("\"client\"", "\"clinet\"");
    for (input, expected_code, expected) in [
        (windows.as_bytes(), 1, "A GUARANTEE IS BROKEN"),
        (b"", 2, "the file is empty"),
        (b"\xff\xfe{", 2, "UTF-16"),
        (
            &history.as_bytes()[..history.len() - 9],
            2,
            "line 4: the last line is truncated",
        ),
        (misspelt.as_bytes(), 2, "line 2: unknown field `clinet`"),
        (
            br#"{"meta":{"version":2}}"#,
            2,
            "format version 2 is unknown",
        ),
    ] {
        let (code, printed) = check(&examples(), &["-"], input);
        assert!(
            code == expected_code && printed.contains(expected),
            "{printed}"
        );
    }
    let (code, printed) = check(&examples(), &["missing", "ok.lease-expires.jsonl"], b"");
    assert_eq!(code, 2);
    assert!(printed.contains("cannot read missing") && printed.contains("no guarantee is broken"));
}

#[test]
fn a_report_never_replaces_a_history() {
    let directory = tempfile::tempdir().unwrap();
    let (path, history) = (directory.path(), example("linearizable.stale-read"));
    fs::write(path.join("a"), &history).unwrap();
    let (code, printed) = check(path, &["a", "--report", "./a"], b"");
    assert!(
        code == 128 && printed.contains("would replace"),
        "{printed}"
    );
    fs::write(path.join("first.jsonl"), &history).unwrap();
    assert_eq!(check(path, &["--report", "first.jsonl", "a"], b"").0, 128);
    assert_eq!(check(path, &["a", "a", "a", "--report", "b"], b"").0, 128);
    assert_eq!(check(path, &["a", "--report", "missing/b"], b"").0, 2);
    fs::set_permissions(path.join("a"), fs::Permissions::from_mode(0o600)).unwrap();
    assert_eq!(check(path, &["a", "a", "--report", "b"], b"").0, 1);
    let mode = fs::metadata(path.join("b")).unwrap().permissions().mode();
    assert_eq!(
        mode & 0o777,
        0o600,
        "the report is as private as its history"
    );
    assert!(
        fs::read(path.join("b"))
            .unwrap()
            .starts_with(b"<!doctype html>")
    );
    assert_eq!(fs::read_to_string(path.join("a")).unwrap(), history);
}
