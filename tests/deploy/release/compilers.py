"""Releases a small crate with C code in place of fated, to test the compilers without a long build."""

import os
import pathlib
import platform
import shutil

import files
from checkout import TARGET, Checkout, assert_identical, run
from releasing import binaries

VERSION = "1.2.3-rc.1"
MANIFEST = """\
[workspace]

[package]
name = "fated"
version = "0.1.0"
edition = "2024"
license = "Apache-2.0"

[dependencies]
itoa = "1"

[build-dependencies]
cc = "1"

[profile.dist]
inherits = "release"
lto = "thin"
panic = "abort"
"""
BUILD_SCRIPT = """\
fn main() {
    let out = std::env::var("OUT_DIR").unwrap();
    std::fs::write(format!("{out}/generated.rs"), "const GENERATED: &str = file!();").unwrap();
    let source = std::env::current_dir().unwrap().join("origin.c");
    cc::Build::new().file(source).flag("-Wno-error=date-time").compile("origin");
}
"""
# Contains a path, the time, an assertion, and a function that has a new symbol version in glibc 2.34.
C_SOURCE = """\
#include <pthread.h>
#ifdef NDEBUG
#error assertions are disabled
#endif
const char *origin(void) {
    pthread_key_t key;
    return pthread_key_create(&key, 0) ? "" : __FILE__ " " __DATE__ " " __TIME__;
}
"""
PROGRAM = """\
include!(concat!(env!("OUT_DIR"), "/generated.rs"));
unsafe extern "C" {
    fn origin() -> *const std::ffi::c_char;
}

pub fn main() {
    let words: Vec<_> = std::env::args().collect();
    if words[1] == "man" {
        std::fs::write(format!("{}/fated.1", words[2]), ".TH FATED 1").unwrap();
    }
    let (version, commit) = (env!("FATED_VERSION"), env!("FATED_COMMIT"));
    println!("fated Version: {version}\\nfatedutl version: {version}\\nGit SHA: {commit}");
    let origin = std::thread::spawn(|| unsafe { std::ffi::CStr::from_ptr(origin()) });
    println!("{GENERATED} {:?} {}", origin.join().unwrap(), itoa::Buffer::new().format(words.len()));
}
"""
FILES = {"Cargo.toml": MANIFEST, "build.rs": BUILD_SCRIPT, "origin.c": C_SOURCE, "src/lib.rs": PROGRAM}
FILES |= {f"src/bin/{name}.rs": "fn main() { fated::main() }\n" for name in files.PROGRAMS}
COPIED = ("deploy/", "LICENSE", ".gitignore")


def check_compilers(scratch):
    first = Checkout.create(scratch / "small", COPIED, FILES)
    second = first.clone(scratch / "another path/small")
    # The first checkout installs or reuses the tools. The second has copies at other paths, and empty caches.
    target, other_target = first.folder / "target", scratch / "other-target"
    target.mkdir()
    (TARGET / "release-tools").mkdir(parents=True, exist_ok=True)
    (target / "release-tools").symlink_to(TARGET / "release-tools")
    first.make(VERSION, CARGO_TARGET_DIR=str(target))
    other_target.mkdir()
    run("cp", "--archive", "--reflink=auto", TARGET / "release-tools", other_target)
    for cache in other_target.glob("release-tools/zig-*/cache"):
        shutil.rmtree(cache)
    cargo_home = pathlib.Path(os.environ.get("CARGO_HOME", pathlib.Path.home() / ".cargo"))
    (scratch / "cargo").symlink_to(cargo_home)
    settings = {"CARGO_HOME": str(scratch / "cargo"), "RUSTFLAGS": "-Copt-level=1", "CFLAGS": "-DNDEBUG"}
    second.make(VERSION, CARGO_TARGET_DIR=str(other_target), TZ="Asia/Tokyo", umask=0o077, **settings)
    out = target / "releases" / VERSION
    assert_identical(out, other_target / "releases" / VERSION)
    files.check_checksums(out)
    builds = files.find_builds(out, scratch, is_portable=True)
    assert [build.arch for build in builds] == ["aarch64", "x86_64"]
    for build in builds:
        files.check_packages(build)
    messages = first.make(VERSION, "--arch", platform.machine(), CARGO_TARGET_DIR=str(target))
    assert "Compiling" not in messages, f"a finished build is not reused:\n{messages}"


def check_glibc_limit(scratch):
    """This machine's compiler links against a glibc that is newer than Debian 11's."""
    folder = scratch / "too-new"
    folder.mkdir()
    run("cc", "-x", "c", "-", "-o", folder / "fated", input=C_SOURCE + "int main() { return !origin(); }")
    for name in ("fatedctl", "fatedutl"):
        shutil.copy(folder / "fated", folder / name)
    problems = binaries.portability_problems(folder)
    assert "fated needs glibc 2.34, but Debian 11 has 2.31" in problems, problems
