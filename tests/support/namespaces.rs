//! Reruns a test in its own network, mount and process namespaces. The system's network stays
//! unchanged, and all processes end with the first one in the namespace.

use std::{
    env,
    io::{self, Read},
    process::{Command, Stdio},
    thread,
};

use super::{permit::Permit, report_skipped};

/// Arguments of `unshare` for the test.
const NAMESPACES: [&str; 6] = [
    "--net",
    "--mount",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
];
/// Environment variable that marks the process inside the namespaces.
const INSIDE_VARIABLE: &str = "FATED_TEST_INSIDE";

/// Runs `inside` in new namespaces by starting the test `name` again there. `trial` is a shell
/// command that checks the required features. If it fails, the test is skipped.
pub fn run(name: &str, trial: &str, permits: usize, inside: impl FnOnce()) {
    if env::var_os(INSIDE_VARIABLE).is_some() {
        exit_with_parent();
        return inside();
    }
    if let Err(reason) = check_permitted(trial) {
        return report_skipped(name, &format!("no network namespaces here: {reason}"));
    }
    let _permit = Permit::take(permits);
    let test = env::current_exe().expect("this test has a file");
    let mut child = Command::new("unshare")
        .args(NAMESPACES)
        .arg(test)
        .args([name, "--exact", "--nocapture"])
        .env(INSIDE_VARIABLE, "1")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the probe for namespaces succeeded");
    let alive = child.stdin.take();
    let output = child
        .wait_with_output()
        .expect("the child's status is readable");
    drop(alive);
    for text in [&output.stdout, &output.stderr] {
        println!("{}", String::from_utf8_lossy(text));
    }
    assert!(output.status.success(), "see above: {}", output.status);
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains(" 1 passed"), "there is no test {name}");
}

/// Exits this process, and with it all others in its namespace, when the parent test has ended.
fn exit_with_parent() {
    thread::spawn(|| {
        let _ = io::stdin().read(&mut [0]);
        std::process::exit(1);
    });
}

/// Returns an error with the reason if the system does not allow these namespaces.
fn check_permitted(trial: &str) -> Result<(), String> {
    let mut command = Command::new("unshare");
    command.args(NAMESPACES).args(["sh", "-c", trial]);
    let output = command
        .output()
        .map_err(|error| format!("unshare: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
    }
}

/// Runs a system command. The words are separated by spaces.
pub fn command(line: &str) {
    let mut words = line.split(' ');
    let program = words.next().expect("a line begins with its command");
    let output = Command::new(program).args(words).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}"));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{line}: {errors}");
}
