//! Passes the version and the commit to the programs.
//!
//! `FATED_VERSION` and `FATED_COMMIT` override them. Only release builds read the commit from git,
//! so that other builds stay valid after a commit.

use std::{env, fs, path::Path, process::Command};

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let version = variable("FATED_VERSION").or_else(|| env::var("CARGO_PKG_VERSION").ok());
    let commit = variable("FATED_COMMIT")
        .or_else(packaged_commit)
        .or_else(checkout_commit);
    for (name, value) in [
        ("FATED_BUILD_VERSION", version),
        ("FATED_BUILD_COMMIT", commit),
    ] {
        println!(
            "cargo:rustc-env={name}={}",
            value.as_deref().unwrap_or("unknown")
        );
    }
}

/// Returns a variable that is set. Its value must be valid in headers, labels and file names.
fn variable(name: &str) -> Option<String> {
    println!("cargo:rerun-if-env-changed={name}");
    let value = env::var(name).ok().filter(|value| !value.is_empty())?;
    assert!(
        (value.chars()).all(|it| it.is_ascii_alphanumeric() || ".+-~_".contains(it)),
        "{name} is {value:?}; use only letters, digits and the characters .+-~_"
    );
    Some(value)
}

/// Returns the commit that `cargo package` has recorded.
fn packaged_commit() -> Option<String> {
    let text = fs::read_to_string(".cargo_vcs_info.json").ok()?;
    let (_, rest) = text.split_once(r#""sha1": ""#)?;
    rest.get(..8).map(str::to_owned)
}

fn checkout_commit() -> Option<String> {
    if env::var("PROFILE").ok()? != "release" || !Path::new("../../.git").try_exists().ok()? {
        return None;
    }
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    println!("cargo:rerun-if-changed={log}");
    git(&["rev-parse", "--short", "HEAD"])
}

/// Returns the output of git, or `None` without git or outside of a checkout.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let text = text.trim();
    (output.status.success() && !text.is_empty()).then(|| text.to_owned())
}
