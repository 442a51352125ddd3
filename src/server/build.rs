//! Passes the commit to release builds. Other builds omit it, to stay valid after a commit.

use std::{env, path::Path, process::Command};

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    if env::var("PROFILE").is_ok_and(|profile| profile == "release")
        && Path::new("../../.git").exists()
        && let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"])
        && let Some(commit) = git(&["rev-parse", "--short", "HEAD"])
    {
        println!("cargo:rerun-if-changed={log}");
        println!("cargo:rustc-env=FATED_GIT_SHA={commit}");
    }
}

/// Returns the output of git, or `None` without git or outside of a checkout.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let text = text.trim();
    (output.status.success() && !text.is_empty()).then(|| text.to_owned())
}
