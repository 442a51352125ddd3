//! Selects the builds with failpoints, and those without the features of Linux.

use std::env;

fn main() {
    println!("cargo:rustc-check-cfg=cfg(failpoints, portable)");
    println!("cargo:rerun-if-env-changed=FATED_WITHOUT_FAILPOINTS");
    let is_development = env::var("PROFILE").is_ok_and(|profile| profile == "debug")
        && env::var_os("FATED_WITHOUT_FAILPOINTS").is_none();
    if is_development || env::var_os("CARGO_FEATURE_FAILPOINTS").is_some() {
        println!("cargo:rustc-cfg=failpoints");
    }
    println!("cargo:rerun-if-env-changed=FATED_PORTABLE");
    if env::var_os("FATED_PORTABLE").is_some() {
        println!("cargo:rustc-cfg=portable");
    }
}
